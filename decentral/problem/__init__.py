"""Optimization problems: the objectives that the workers minimize, their data and its partition, and exact solutions."""

from __future__ import annotations

from decentral.data.datasets import Dataset
from decentral.data.partitions import partition
from decentral.data.problems import breast_cancer, digits
from decentral.data.tokens import Tokens
from decentral.model.adapters import Reversible, from_equinox, from_flax, from_loss, from_torch
from decentral.model.base import Model
from decentral.model.conventions import classification_metrics
from decentral.model.flops import Operations
from decentral.model.language import language_model
from decentral.model.losses import WeightedMean
from decentral.model.networks import mlp, moe, revnet, transformer
from decentral.model.stage_functions import Stage, reversible
from decentral.model.staged_problems import from_stages
from decentral.model.stages import StageOutput, Stages
from decentral.model.training import ModelProblem
from decentral.model.vision import image_classifier
from decentral.model.zoo.convnet import ConvNet
from decentral.model.zoo.transformer import CausalTransformer
from decentral.problem.base import PROBLEMS, Problem, stack_shards
from decentral.problem.finite_sum import FiniteSum, from_sample_loss
from decentral.problem.linear import least_squares_from_arrays, logistic_from_arrays, softmax_from_arrays
from decentral.problem.measure import gradient_noise, heterogeneity
from decentral.problem.quadratics import Quadratic, quadratic
from decentral.problem.roles import Role
from decentral.problem.synthetic import least_squares, logistic

PROBLEMS |= {
    "quadratic": quadratic,
    "least_squares": least_squares,
    "logistic": logistic,
    "breast_cancer": breast_cancer,
    "digits": digits,
    "language_model": language_model,
    "image_classifier": image_classifier,
    "mlp": mlp,
    "transformer": transformer,
    "moe": moe,
    "revnet": revnet,
}

__all__ = [
    "PROBLEMS",
    "CausalTransformer",
    "ConvNet",
    "Dataset",
    "FiniteSum",
    "Model",
    "ModelProblem",
    "Operations",
    "Problem",
    "Quadratic",
    "Reversible",
    "Role",
    "Stage",
    "StageOutput",
    "Stages",
    "Tokens",
    "WeightedMean",
    "breast_cancer",
    "classification_metrics",
    "digits",
    "from_equinox",
    "from_flax",
    "from_loss",
    "from_sample_loss",
    "from_stages",
    "from_torch",
    "gradient_noise",
    "heterogeneity",
    "image_classifier",
    "language_model",
    "least_squares",
    "least_squares_from_arrays",
    "logistic",
    "logistic_from_arrays",
    "mlp",
    "moe",
    "partition",
    "quadratic",
    "reversible",
    "revnet",
    "softmax_from_arrays",
    "stack_shards",
    "transformer",
]
