"""The assembly of a problem from a built-in network and a built-in data set."""

from __future__ import annotations

import dataclasses
import functools
from typing import Any

from decentral.data.builtin import DataSet
from decentral.data.partitions import PARTITIONS, partition_for
from decentral.errors import check_choice, check_integer
from decentral.model.training import ModelProblem
from decentral.model.zoo.adapter import shared_model
from decentral.model.zoo.network import Network
from decentral.problem.base import Weighting
from decentral.problem.sampling import Sampling

EVAL_BATCH_SIZE = 256
"""The number of samples that are evaluated at once. Their activations fit in the cache of a CPU."""


@dataclasses.dataclass(frozen=True)
class TrainingOptions:
    """The arguments that all small built-in networks accept.

    They are described in :func:`~decentral.problem.mlp`.
    """

    n: int
    partition: str
    alpha: float
    weights: Weighting
    batch_size: int | None
    sampling: Sampling
    initial: str
    seed: int
    dtype: str

    def __post_init__(self) -> None:
        check_integer("problem.n", self.n)
        check_choice("problem.partition", self.partition, (*PARTITIONS, "shared"))
        object.__setattr__(self, "partition", partition_for(self.partition, self.alpha))
        check_choice("problem.initial", self.initial, ("common", "per_worker"))
        if self.batch_size is not None:
            check_integer("problem.batch_size", self.batch_size)


def network_problem(
    kind: str, network: Network, dataset: DataSet, options: TrainingOptions
) -> ModelProblem:
    """Create the problem of training ``network`` on ``dataset``."""
    model = shared_model(network, dtype=options.dtype)
    dataset = dataset.astype(model.dtype)
    data, partition = _data_and_partition(dataset, options)
    problem = ModelProblem(
        model,
        data,
        n=options.n,
        partition=partition,
        batch_size=options.batch_size or "full",
        validation=dataset.validation,
        test=dataset.test,
        sampling=options.sampling,
        weights=options.weights,
        eval_batch_size=EVAL_BATCH_SIZE,
        exact_loss=True,
        transposed_activations=False,
        initial_per_worker=options.initial == "per_worker",
        tokens_per_sample=dataset.shape[0] if dataset.language else None,
        best_loss=dataset.language.entropy_rate if dataset.language else None,
        name=f"{kind}_{dataset.name}" if dataset.name else kind,
    )
    problem.notes = dataset.notes
    return problem


def _data_and_partition(dataset: DataSet, options: TrainingOptions) -> tuple[Any, Any]:
    """Return the arguments ``data`` and ``partition`` of the problem."""
    if options.partition == "shared":
        return dataset.training, "shared"
    # A worker that cannot fill a shuffled batch would rule out the batched executor.
    at_least = options.batch_size if options.sampling == "shuffle" and options.batch_size else 1
    # The partition is a function of the number of shards, because a pipeline has fewer
    # shards than workers.
    return dataset.training, functools.partial(
        dataset.partition_indices,
        kind=options.partition,
        seed=options.seed,
        alpha=options.alpha,
        at_least=at_least,
    )
