"""The one table through which the core reaches extensions.

Each name is imported when it is first used.

The core reads a name as an attribute of this module, as in ``lazy_names.plot_metric``. Nothing else
in the core may import an extension, not even inside a function.
"""

from __future__ import annotations

import importlib
from typing import Any

NAMES = {
    # decentral.problem.mlp, Problem.from_torch and the like.
    "data.datasets": ("Dataset",),
    "data.partitions": ("partition",),
    "data.problems": ("breast_cancer", "csv", "digits", "libsvm"),
    "data.tokens": ("Tokens",),
    "model.adapters": (
        "Reversible",
        "from_equinox",
        "from_flax",
        "from_loss",
        "from_torch",
        "load_into",
        "own_step",
    ),
    "model.base": ("Model",),
    "model.conventions": ("classification_metrics",),
    "model.flops": ("Operations",),
    "model.builtin.language": ("language_model",),
    "model.losses": ("WeightedMean",),
    "model.builtin.networks": ("mlp", "moe", "transformer"),
    "model.jax_models.stage_functions": ("Stage", "reversible"),
    "model.jax_models.staged_problems": ("from_stages",),
    "model.stages.base": ("StageOutput", "Stages"),
    "model.stages.pipelines": ("pipelined", "with_cuts"),
    "model.training": ("ModelProblem",),
    "model.builtin.vision": ("image_classifier",),
    "model.zoo.convnet": ("ConvNet",),
    "model.zoo.transformer": ("CausalTransformer",),
    "problem.finite_sum": ("from_sample_loss",),
    # The kinds of feedback and of compressor that use random projections.
    "optical.feedback": ("as_feedback",),
    "optical.sketch": ("Sketch",),
    # result.plot()
    "plotting.metrics": ("curves_figure", "plot_metric"),
    "plotting.pivot": ("pivot_figure",),
    "plotting.report.document": ("report",),
    # Clusters that name devices or a model.
    "cost.trust": ("evidence_of",),
    "workload.config": ("read_model",),
    "workload.of_problem": ("product_flops",),
    "workload.step.layout": ("Layout",),
    "workload.step.worker": ("Performance",),
    "workload.timing": ("ModeledSteps", "with_gradient_time"),
}
"""The names by their modules."""


def __getattr__(name: str) -> Any:
    for module, names in NAMES.items():
        if name in names:
            return getattr(importlib.import_module(f"decentral.{module}"), name)
    raise AttributeError(f"{name!r} is not a name of an extension")
