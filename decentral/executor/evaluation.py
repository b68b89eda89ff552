"""The computation of metrics at an evaluation point, on the device and at bounded cost.

``docs/metrics.md`` defines the metrics. To add one for both executors, put it into :data:`WORKER_METRICS` or
:func:`distance_metrics`, and give it a direction and a title in :mod:`decentral.metrics`.

A *recorder* is called with ``(banks, elapsed, context, targets)``, where ``elapsed`` is the time since each model's last update.
It is built for the ``bank`` that holds the models. ``per_problem`` is true if each seed has its own data, ``evaluate`` adds
losses and accuracies, and ``norm`` adds the squared gradient norm.

A *replica* is the workers of one seed, and a *shard* is one worker's training data. ``members`` is a mask of the workers
that are up, and ``recorded`` selects those that are evaluated individually. *Stored* parameters are those after the
last update, and *flowed* ones have been advanced to the time of the evaluation by the algorithm's ``flow``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np

from decentral.executor.program import KEPT_PROGRAMS, ExecutionContext, Program
from decentral.metrics import better_direction
from decentral.model.pipeline import pipeline_state
from decentral.pytrees import PyTree

AT_ONCE = 256
"""The approximate number of samples that a deep model evaluates in one batch, which bounds the memory of its activations."""

WORKER_METRICS: dict[str, Callable[[PyTree, PyTree], jax.Array]] = {}
"""Scalar functions of one worker's flowed parameters and of the average parameters, by the name of the metric.

``NAME`` is recorded as the mean over the workers that are up, and ``NAME_worst`` as the worst of their values.
"""


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Metrics:
    """The values of all metrics at one moment of a run, packed into at most two arrays.

    They are packed because transferring a dozen small arrays to the host would take longer than computing some of them.

    Attributes:
        values: The arrays, each of shape ``(metrics, replicas)``.
        names: The name of each metric, in the order of the concatenated arrays.
    """

    values: tuple[jax.Array, ...]
    names: tuple[str, ...] = field(metadata={"static": True})

    def as_dict(self) -> dict[str, np.ndarray]:
        """Copy the metrics to the host, and return them by name as float64 arrays of shape ``(replicas,)``."""
        values = np.concatenate([np.asarray(part) for part in self.values])
        return dict(zip(self.names, values.astype(np.float64), strict=True))


class Models(NamedTuple):
    """The parameters on which the losses are evaluated, for each seed.

    Attributes:
        mean: The average of the parameters of the workers that are up.
        recorded: The stacked parameters of the workers that were selected for individual evaluation.
        is_up: A mask of the selected workers that are up, or None if no worker can fail.
    """

    mean: PyTree
    recorded: PyTree
    is_up: Any = None


@lru_cache(maxsize=KEPT_PROGRAMS)
def state_recorder(program: Program, bank: str, per_problem: bool, evaluate: bool):
    """Return a compiled recorder of the metrics that need no data.

    It also returns the :class:`Models` for the losses, or None unless ``evaluate`` is true.
    """
    of_states = _of_states(program, bank, per_problem, evaluate)
    dtype = program.problem.dtype

    @jax.jit
    def states(*arguments) -> tuple[Metrics, Models]:
        metrics, models = of_states(*arguments)
        return _packed(metrics, dtype), models

    return states


@lru_cache(maxsize=KEPT_PROGRAMS)
def recorder(program: Program, bank: str, per_problem: bool, evaluate: bool, norm: bool = False):
    """Return a compiled recorder of all metrics.

    The losses are compiled separately, so that all algorithms on a problem share that code.
    """
    states = state_recorder(program, bank, per_problem, evaluate)
    losses = loss_recorder(program.problem, per_problem, norm)

    def record(banks, elapsed, context: ExecutionContext, targets) -> Metrics:
        of_states, models = states(banks, elapsed, context, targets)
        if not evaluate:
            return of_states
        of_models = losses(models, context.shards, targets.validation, targets.optimal_value)
        return Metrics(of_states.values + of_models.values, of_states.names + of_models.names)

    return record


@lru_cache(maxsize=KEPT_PROGRAMS)
def loss_recorder(problem: Any, per_problem: bool, norm: bool):
    """Return the compiled ``losses(models, shards, validation, optimal_value) -> Metrics``."""
    of_models = _of_models(problem, per_problem, norm)
    return jax.jit(lambda *arguments: _packed(of_models(*arguments), problem.dtype))


def _packed(metrics: dict[str, jax.Array], dtype) -> Metrics:
    return Metrics((jnp.stack([m.astype(dtype) for m in metrics.values()]),), tuple(metrics))


def measures(program: Program, bank: str, per_problem: bool, evaluate: bool):
    """Return a differentiable recorder of a dictionary of metrics, each with one value per seed."""
    of_states = _of_states(program, bank, per_problem, evaluate)
    of_models = _of_models(program.problem, per_problem)

    def measure(banks, elapsed, context: ExecutionContext, targets) -> dict[str, jax.Array]:
        metrics, models = of_states(banks, elapsed, context, targets)
        if not evaluate:
            return metrics
        return metrics | of_models(models, context.shards, targets.validation, targets.optimal_value)

    return measure


def _data_metrics(
    problem: Any, shards: PyTree, validation: PyTree, params: PyTree, is_worker: bool = False
) -> dict[str, jax.Array]:
    """Return the loss and the training and validation metrics of one worker's model or of the average model."""
    samples_per_shard = max((leaf.shape[1] for leaf in jax.tree.leaves(shards) if leaf.ndim > 1), default=1)

    def map_shards(function):
        if problem.is_deep:
            # Evaluating a few shards at a time avoids storing the activations of the whole data set.
            return jax.lax.map(function, shards, batch_size=max(1, AT_ONCE // samples_per_shard))
        return jax.vmap(function)(shards)

    metrics = {}
    scores_by_split = {}
    only_validates = is_worker and problem.is_deep and validation is not None
    if not only_validates:
        losses = map_shards(lambda shard: problem.loss(params, shard))
        metrics["loss"] = problem.mean(losses, shards)
        totals_and_counts = map_shards(lambda shard: problem.train_metrics(params, shard))
        scores_by_split["train"] = _weighed(totals_and_counts, problem.worker_weights(shards))
    if validation is not None:
        scores_by_split["validation"] = problem.evaluate(params, validation)
    for split, scores in scores_by_split.items():
        metrics |= {f"{split}_{name}": score for name, score in scores.items()}
    return metrics


def _of_models(problem: Any, per_problem: bool, norm: bool = False):
    """Return an uncompiled function that evaluates each seed's :class:`Models` on the data."""

    def of_replica(models: Models, shards, validation, optimal_value):
        measured = partial(_data_metrics, problem, shards, validation)
        # The map over workers encloses the map over shards, so that both fuse into one matrix product for a linear model.
        # The average model is evaluated separately, because 16 columns fill whole SIMD vectors and 17 cost a third more.
        # Deep models are evaluated one at a time, because their activations do not fuse.
        measure_worker = partial(measured, is_worker=True)
        n_recorded = len(jax.tree.leaves(models.recorded)[0])
        if not n_recorded:
            of_workers = {}
        elif problem.is_deep:
            of_workers = jax.lax.map(measure_worker, models.recorded)
        else:
            of_workers = jax.vmap(measure_worker)(models.recorded)
        metrics = with_worker_metrics(measured(models.mean), of_workers, models.is_up)
        if optimal_value is not None:
            metrics["suboptimality"] = metrics["loss"] - optimal_value
        if norm:
            gradients = jax.tree.leaves(jax.grad(lambda model: measured(model)["loss"])(models.mean))
            metrics["squared_gradient_norm"] = sum(jnp.sum(leaf**2) for leaf in gradients)
        return metrics

    def losses(models: Models, shards, validation, optimal_value):
        replicas = len(jax.tree.leaves(models)[0])
        data_axis = 0 if per_problem else None
        if per_problem:
            shards = jax.tree.map(lambda leaf: leaf.reshape(replicas, -1, *leaf.shape[1:]), shards)
        return jax.vmap(of_replica, (0, data_axis, data_axis, data_axis))(
            models, shards, validation, optimal_value
        )

    return losses


def with_worker_metrics(
    of_mean: dict[str, Any], of_workers: dict[str, Any], is_up: Any = None
) -> dict[str, Any]:
    """Add ``NAME_workers`` and ``NAME_worst``, over the workers that are up, to the mean's metrics."""
    metrics = {}
    for name, value in of_mean.items():
        metrics[name] = value
        if name not in of_workers:
            continue
        values = of_workers[name]
        metrics[f"{name}_workers"] = values.mean() if is_up is None else values.mean(where=is_up)
        if better_direction(name):
            metrics[f"{name}_worst"] = _worst(name, values, is_up)
    return metrics


def _worst(name: str, values: Any, mask: Any) -> Any:
    """Return the minimum over the workers if the metric's name says that higher is better, and otherwise the maximum."""
    if better_direction(name) == "above":
        return -_largest(-values, mask)
    return _largest(values, mask)


def _largest(values: Any, mask: Any) -> Any:
    """Return the maximum along the last axis, over the entries in ``mask`` unless it is None."""
    return values.max(-1) if mask is None else values.max(-1, where=mask, initial=-np.inf)


class ModelStatistics(Protocol):
    """What both executors can tell about the models of one seed, whose average is ``mean``."""

    mean: PyTree

    def distance_to(self, center: PyTree) -> Any:
        """Return the mean squared distance of the models from ``center``."""

    def mean_distance_to(self, center: PyTree) -> Any:
        """Return the squared distance of the average model from ``center``."""


class _Stacked:
    """The stacked models of one seed, of which those in the mask ``members`` count."""

    def __init__(self, models: PyTree, members: jax.Array | None) -> None:
        self.models = models
        self.members = members
        self.mean = _mean(models, members)

    def distance_to(self, center: PyTree) -> Any:
        first = jax.tree.leaves(self.models)[0]
        if center is self.mean and len(first) == 1 and self.members is None:
            # A single model is its own mean. For a deep pipeline, the sums over all tensors would take seconds to compile.
            return jnp.zeros((), first.dtype)
        return _spread(self.models, center, self.members)

    def mean_distance_to(self, center: PyTree) -> Any:
        return _spread(jax.tree.map(lambda leaf: leaf[None], self.mean), center)


def distance_metrics(
    stored: ModelStatistics, flowed: ModelStatistics, optimum: PyTree, weighted_optimum: PyTree
) -> dict[str, Any]:
    """Return how far one seed's models are from each other and from the known optima.

    ``stored`` has the models after their last updates, and ``flowed`` has them at the time of the evaluation.
    """
    metrics = {
        "consensus_distance": flowed.distance_to(flowed.mean),
        "consensus_distance_stored": stored.distance_to(stored.mean),
    }
    if optimum is not None:
        metrics["distance_to_optimum"] = flowed.distance_to(optimum)
        metrics["distance_to_optimum_stored"] = stored.distance_to(optimum)
    if weighted_optimum is not None:
        metrics["distance_to_weighted_optimum"] = flowed.distance_to(weighted_optimum)
        metrics["mean_distance_to_weighted_optimum"] = flowed.mean_distance_to(weighted_optimum)
        if optimum is not None:
            metrics["mean_distance_to_optimum"] = flowed.mean_distance_to(optimum)
    return metrics


def model_view(algorithm: Any, state: PyTree, elapsed: jax.Array) -> tuple[Any, Any, dict[str, Any]]:
    """Return a state's stored and flowed parameters and its algorithm's metrics."""
    flowed = algorithm.eval_params(algorithm.flow(state, elapsed))
    return algorithm.eval_params(state), flowed, algorithm.metrics(state)


def worker_metrics(params: PyTree, mean: PyTree) -> dict[str, jax.Array]:
    """Evaluate :data:`WORKER_METRICS` for one worker."""
    return {name: metric(params, mean) for name, metric in WORKER_METRICS.items()}


def over_workers(reported: dict[str, Any], members: Any) -> dict[str, Any]:
    """Aggregate the metrics of single workers. All arrays are ``(seeds, workers)``."""
    metrics = {}
    for name, values in reported.items():
        metrics[name] = values.mean(1) if members is None else values.mean(1, where=members)
        metrics[f"{name}_worst"] = _worst(name, values, members)
    return metrics


def _of_states(program: Program, bank: str, per_problem: bool, evaluate: bool):
    """Return an uncompiled recorder of the metrics that need no data, and of the :class:`Models` to evaluate."""

    def of_replica(stored, flowed, recorded, optimum, weighted_optimum, members):
        stored = _Stacked(stored, members)
        flowed = _Stacked(flowed, members)
        is_up = None if members is None else members[recorded]
        models = None
        if evaluate:
            models = Models(flowed.mean, jax.tree.map(lambda leaf: leaf[recorded], flowed.models), is_up)
        of_workers = jax.vmap(worker_metrics, in_axes=(0, None))(flowed.models, flowed.mean)
        return distance_metrics(stored, flowed, optimum, weighted_optimum), of_workers, models

    def measure(banks, elapsed, context: ExecutionContext, targets) -> tuple[dict[str, jax.Array], Any]:
        n_models = elapsed.shape[0]
        states = held(program, context, banks, bank, n_models)
        replicas = context.replica_of.shape[0] // program.n_workers

        def estimates(state, elapsed, replica):
            return model_view(program.algorithm_of(context, replica), state, elapsed)

        replica = jnp.repeat(jnp.arange(replicas), n_models // replicas)
        views = jax.vmap(estimates)(states, elapsed, replica)
        stored, flowed, algorithm_values = jax.tree.map(lambda leaf: _split(leaf, replicas), views)
        optimum_axis = 0 if per_problem else None
        metrics, of_workers, models = jax.vmap(of_replica, in_axes=(0, 0, 0, optimum_axis, 0, 0))(
            stored, flowed, targets.recorded, targets.optimum, targets.weighted_optimum, targets.members
        )
        of_workers |= algorithm_values
        of_workers = {name: values.astype(elapsed.dtype) for name, values in of_workers.items()}
        metrics |= over_workers(of_workers, targets.members)
        metrics["finite"] = _are_finite(states, replicas)
        return metrics, models

    return measure


def _are_finite(states: PyTree, replicas: int) -> jax.Array:
    leaves = [leaf for leaf in jax.tree.leaves(states) if jnp.issubdtype(leaf.dtype, jnp.inexact)]
    of_leaves = [jnp.isfinite(leaf).reshape(replicas, leaf.size // replicas).all(1) for leaf in leaves]
    return jnp.stack(of_leaves).all(0)


def held(program: Program, context: ExecutionContext, banks, holder: str, count: int):
    """Return the states of the ``count`` trained models of all seeds, stacked along the first axis.

    A pipeline's state has one entry per kind of stage, whose second axis lists the stages of that kind.
    """
    if holder != "stage":
        # If a seed has several servers, the first of them is selected.
        stride = len(jax.tree.leaves(banks[holder])[0]) // count
        return banks[holder] if stride == 1 else jax.tree.map(lambda leaf: leaf[::stride], banks[holder])
    stages = {name: bank for name, bank in banks.items() if name.startswith("stage:")}
    return _pipeline_states(program.problem.stages, count, context.model_state, stages)


@partial(jax.jit, static_argnums=(0, 1))
def _pipeline_states(stages, count: int, initial_model_states, banks):
    initial = jax.tree.map(lambda leaf: jnp.repeat(leaf, count // len(leaf), axis=0), initial_model_states)
    return jax.vmap(partial(pipeline_state, stages))(
        initial, jax.tree.map(lambda leaf: _split(leaf, count), banks)
    )


def _split(leaf, parts: int):
    """Split the first axis into equal parts, even if the array is empty."""
    return leaf.reshape(parts, len(leaf) // parts, *leaf.shape[1:])


def _weighed(parts, weights):
    """Average each training metric, given as totals and counts, with the workers' weights."""

    def mean(total, number):
        # The factor is 1 for equal shards, so that sums of integers stay exact.
        share = number.max() / number * (1 if weights is None else weights.astype(number.dtype))
        return (share * total).sum() / (share * number).sum()

    return {name: mean(*part) for name, part in parts.items()}


def _mean(x, members):
    def mean(leaf):
        mask = None if members is None else members.reshape(-1, *(1,) * (leaf.ndim - 1))
        return leaf.mean(0, where=mask)

    return jax.tree.map(mean, x)


def _spread(x, center, members=None):
    """Return mean_i ||x_i - center||^2 for stacked pytrees."""
    parts = jax.tree.map(
        lambda leaf, c: ((leaf - c) ** 2).reshape(leaf.shape[0], -1).sum(1).mean(where=members), x, center
    )
    return sum(jax.tree.leaves(parts))
