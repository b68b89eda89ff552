"""The computation of metrics at an evaluation point, on the device and at bounded cost."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from decentral.executor.program import KEPT_PROGRAMS, ExecutionContext, Program
from decentral.metrics import better_direction
from decentral.model.pipeline import pipeline_state

AT_ONCE = 256
"""The approximate number of samples that a deep model evaluates in one batch, which bounds the memory of its activations."""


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

    mean: Any
    recorded: Any
    is_up: Any = None


@lru_cache(maxsize=KEPT_PROGRAMS)
def state_recorder(program: Program, bank: str, per_problem: bool, evaluate: bool):
    """Return a compiled function that computes the metrics which need no loss evaluation, such as the consensus distance.

    Args:
        program: The static configuration of the run.
        bank: The kind of node that stores the models: ``"worker"``, ``"server"`` or ``"stage"`` (of a pipeline).
        per_problem: Whether each seed has its own data.
        evaluate: Whether the caller will go on to compute losses, and therefore needs the models' parameters.

    Returns:
        A function ``f(states, elapsed, context, targets)``. Its arguments are the states of all nodes, the time since each model
        was last updated, the data and hyperparameters, and reference values such as the optimum. It returns a pair of the metrics
        and the parameters for the loss evaluation. The parameters are None if ``evaluate`` is false.
    """
    of_states, dtype = _of_states(program, bank, per_problem, evaluate), program.problem.dtype

    @jax.jit
    def states(*arguments) -> tuple[Metrics, Models]:
        metrics, models = of_states(*arguments)
        return _packed(metrics, dtype), models

    return states


@lru_cache(maxsize=KEPT_PROGRAMS)
def recorder(program: Program, bank: str, per_problem: bool, evaluate: bool, norm: bool = False):
    """Return a compiled function that computes all metrics of a run from the current states of its workers.

    That function is ``record(banks, elapsed, context, targets) -> Metrics``. The losses are compiled separately from the other
    metrics, so that all algorithms on the same problem share their compiled code.

    Args:
        program: The static configuration of the run.
        bank: The name of the state array that holds the models: ``"worker"``, ``"server"`` or ``"stage"``.
        per_problem: Whether each seed has its own data.
        evaluate: Whether to compute losses and accuracies in addition to the distances.
        norm: Whether to add ``squared_gradient_norm``, the squared norm of the objective's gradient at the average model.
    """
    states, losses = (
        state_recorder(program, bank, per_problem, evaluate),
        loss_recorder(program.problem, per_problem, norm),
    )

    def record(banks, elapsed, context: ExecutionContext, targets) -> Metrics:
        own, models = states(banks, elapsed, context, targets)
        if not evaluate:
            return own
        others = losses(models, context.shards, targets.validation, targets.optimal_value)
        return Metrics(own.values + others.values, own.names + others.names)

    return record


@lru_cache(maxsize=KEPT_PROGRAMS)
def loss_recorder(problem: Any, per_problem: bool, norm: bool):
    """Return a compiled function that evaluates models on a problem's data, which gives their losses and accuracies.

    It is ``losses(models, shards, validation, optimal_value) -> Metrics``. ``per_problem`` is true if each seed has its
    own data, and ``norm`` adds the squared norm of the gradient at the average model.
    """
    of_models = _of_models(problem, per_problem, norm)
    return jax.jit(lambda *arguments: _packed(of_models(*arguments), problem.dtype))


def _packed(metrics: dict[str, jax.Array], dtype) -> Metrics:
    return Metrics((jnp.stack([m.astype(dtype) for m in metrics.values()]),), tuple(metrics))


def measures(program: Program, bank: str, per_problem: bool, evaluate: bool):
    """Return a pure, differentiable function that computes a run's metrics from the current states of its workers.

    The function is called as ``measure(banks, elapsed, context, targets)``, with these arguments:

    * ``banks`` holds the state arrays.
    * ``elapsed`` is the time since the last event of each model.
    * ``context`` holds the data and the hyperparameters.
    * ``targets`` holds the held-out data, the known optima, and the *recorded workers*, whose models are evaluated individually.

    Let x_i be the parameters of worker i at the evaluation time. They include the algorithm's continuous dynamics
    (``Algorithm.flow``) since the worker's last event. Metrics that end in ``_stored`` leave out these dynamics.
    Means and maxima over workers include only those in ``targets.members``.

    The function returns a dictionary with the following metrics, each with one value per replica (seed):

    * ``consensus_distance`` and ``consensus_distance_stored`` are mean_i ||x_i - mean x||^2.
    * ``distance_to_optimum`` and ``distance_to_optimum_stored`` are mean_i ||x_i - x*||^2, if the minimizer x* is known.
    * ``distance_to_weighted_optimum`` is the same distance to the minimizer of sum_i r_i w_i f_i. Here w_i are the weights of the
      objective, and r_i is the rate at which worker i's gradients were applied in this run. Asynchronous methods converge to
      this point if the workers' speeds differ.
    * ``mean_distance_to_optimum`` and ``mean_distance_to_weighted_optimum`` are ||mean x - x*||^2 for these two minimizers.
    * ``messages_sent`` is the number of messages sent, for algorithms that may skip messages.
    * Each entry of ``Algorithm.metrics`` gives its mean over all workers and, as ``..._worst``, its maximum. Both use the stored
      states.
    * ``loss`` is the objective f at the average model, and ``suboptimality`` is that value minus f(x*).
    * ``loss_workers`` and ``loss_worst`` are the mean and the maximum of f over the recorded workers.
    * Each score of the problem, such as ``accuracy``, gives ``train_accuracy`` and ``validation_accuracy`` of the average model.
      ``..._workers`` is the mean over the recorded workers, and ``..._worst`` is their worst value if the better direction is
      known. For deep models (``is_deep``) with held-out data, the recorded workers get only the ``validation_`` scores.
    * ``alignment_0``, ``alignment_1``, ... exist for algorithms with random feedback, one for each layer except the last. Each is
      the cosine between the feedback's gradient estimate and the exact gradient at the average model. Every evaluation uses the
      same samples, about ``AT_ONCE`` in total, from the start of the data shards. If each worker has its own random feedback
      matrices, the cosine is averaged over the recorded workers.
    * ``finite`` is 1.0 as long as every value in the state is finite.

    Args:
        program: The static configuration of the run.
        bank: The state array that holds the models. It is ``"worker"``, ``"server"`` for algorithms with a single global model,
            or ``"stage"`` for pipelines.
        per_problem: Whether each replica has its own data. Otherwise all replicas share the data of one problem.
        evaluate: Whether to compute losses and accuracies in addition to the distances.
    """
    of_states = _of_states(program, bank, per_problem, evaluate)
    of_models = _of_models(program.problem, per_problem)

    def measure(banks, elapsed, context: ExecutionContext, targets) -> dict[str, jax.Array]:
        metrics, models = of_states(banks, elapsed, context, targets)
        if not evaluate:
            return metrics
        return metrics | of_models(models, context.shards, targets.validation, targets.optimal_value)

    return measure


def _of_models(problem: Any, per_problem: bool, norm: bool = False):
    """Return a function that computes the metrics that need data, such as losses and accuracies.

    The function is ``losses(models, shards, validation, optimal_value)``. It evaluates ``models`` on the training data ``shards``
    and on the test data ``validation``. ``optimal_value`` is the minimum of the objective, or None if it is unknown.
    """

    def of_replica(models: Models, shards, validation, optimal_value):
        # Deep models evaluate a few shards at a time, to avoid storing the activations of the whole data set.
        samples = max((leaf.shape[1] for leaf in jax.tree.leaves(shards) if leaf.ndim > 1), default=1)
        at_once = max(1, AT_ONCE // samples) if problem.is_deep else 0

        def each_shard(function, shards):
            return (
                jax.lax.map(function, shards, batch_size=at_once) if at_once else jax.vmap(function)(shards)
            )

        def measured(model, of_one):
            values, scores = {}, {}
            if not (of_one and problem.is_deep and validation is not None):
                losses = each_shard(lambda shard: problem.loss(model, shard), shards)
                values["loss"] = problem.mean(losses, shards)
                parts = each_shard(lambda shard: problem.train_metrics(model, shard), shards)
                scores["train"] = _weighed(parts, problem.worker_weights(shards))
            if validation is not None:
                scores["validation"] = problem.evaluate(model, validation)
            return values | {f"{split}_{name}": v for split, of in scores.items() for name, v in of.items()}

        # The map over workers encloses the map over shards, so that both fuse into one matrix product for a linear model.
        # The average model is evaluated separately, because 16 columns fill whole SIMD vectors and 17 cost a third more.
        # Deep models are evaluated one at a time, because their activations do not fuse.
        every = jax.lax.map if problem.is_deep else lambda function, models: jax.vmap(function)(models)
        any_recorded = len(jax.tree.leaves(models.recorded)[0]) > 0
        of_workers = every(lambda model: measured(model, True), models.recorded) if any_recorded else {}
        metrics = with_worker_metrics(measured(models.mean, False), of_workers, models.is_up)
        if optimal_value is not None:
            metrics["suboptimality"] = metrics["loss"] - optimal_value
        if norm:
            gradients = jax.tree.leaves(jax.grad(lambda model: measured(model, False)["loss"])(models.mean))
            metrics["squared_gradient_norm"] = sum(jnp.sum(leaf**2) for leaf in gradients)
        return metrics

    def losses(models: Models, shards, validation, optimal_value):
        replicas = len(jax.tree.leaves(models)[0])
        shared = 0 if per_problem else None
        if per_problem:
            shards = jax.tree.map(lambda leaf: leaf.reshape(replicas, -1, *leaf.shape[1:]), shards)
        return jax.vmap(of_replica, (0, shared, shared, shared))(models, shards, validation, optimal_value)

    return losses


def with_worker_metrics(
    of_mean: dict[str, Any], of_workers: dict[str, Any], is_up: Any = None
) -> dict[str, Any]:
    """Combine the metrics of the average model with summaries of the same metrics over individual workers.

    For each metric in ``of_workers``, the result also has ``NAME_workers``, the mean over the workers. If the metric's name shows
    whether higher or lower is better, the result also has ``NAME_worst``, the value of the worst worker.
    If the mask ``is_up`` is given, only the workers in it count.
    """
    metrics = {}
    for name, value in of_mean.items():
        metrics[name] = value
        if name not in of_workers:
            continue
        values = of_workers[name]
        metrics[f"{name}_workers"] = values.mean() if is_up is None else values.mean(where=is_up)
        if side := better_direction(name):
            sign = -1 if side == "above" else 1
            metrics[f"{name}_worst"] = sign * _largest(sign * values, is_up)
    return metrics


def _largest(values: Any, mask: Any) -> Any:
    """Return the maximum along the last axis, over the entries in ``mask`` unless it is None."""
    return values.max(-1) if mask is None else values.max(-1, where=mask, initial=-np.inf)


class _Stacked:
    """The models of all workers of one seed, stacked along the first axis.

    The class provides their mean and their squared distances to a given point, over the workers in the mask
    ``members`` unless it is None.
    """

    def __init__(self, models: Any, members: jax.Array | None) -> None:
        self.models = models
        self.members = members
        self.mean = _mean(models, members)

    def distance_to(self, center: Any) -> Any:
        first = jax.tree.leaves(self.models)[0]
        if center is self.mean and len(first) == 1 and self.members is None:
            # A single model is its own mean. For a deep pipeline, the sums over all tensors would take seconds to compile.
            return jnp.zeros((), first.dtype)
        return _spread(self.models, center, self.members)

    def mean_distance_to(self, center: Any) -> Any:
        return _spread(jax.tree.map(lambda leaf: leaf[None], self.mean), center)


def distance_metrics(stored: Any, flowed: Any, optimum: Any, weighted_optimum: Any) -> dict[str, Any]:
    """Compute how far the workers' models are from each other and from the optimum, and return these metrics by name.

    Some algorithms change a model continuously between its updates (``Algorithm.flow``). The models are therefore given in two
    versions, which are equal for all other algorithms.

    Args:
        stored: The models of one seed, each as it was after its last update.
        flowed: The same models, advanced to the time of the evaluation. Like ``stored``, this is an object that provides the
            average model (``mean``) and squared distances to a point (``distance_to`` and ``mean_distance_to``).
        optimum: The minimizer of the objective, or None if it is unknown.
        weighted_optimum: The minimizer of the objective in which each worker is weighted by its rate of gradients, or None.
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


def model_view(algorithm: Any, state: Any, elapsed: jax.Array) -> tuple[Any, Any, Any, dict[str, Any]]:
    """Extract from one worker's state everything that the metrics need.

    Returns:
        A tuple of the following four items.

        * The parameters after the worker's last event.
        * The parameters ``elapsed`` time units later, as the algorithm's continuous dynamics (``Algorithm.flow``) change them.
        * The number of messages that the worker has sent, or None if the algorithm does not count them.
        * The algorithm's own metrics, by name.
    """
    flowed = algorithm.eval_params(algorithm.flow(state, elapsed))
    return algorithm.eval_params(state), flowed, algorithm.messages_sent(state), algorithm.metrics(state)


def algorithm_metrics(sent: Any, own: dict[str, Any], members: Any) -> dict[str, Any]:
    """Aggregate the metrics that an algorithm reports for each worker, and return the aggregates by name.

    Args:
        sent: The number of messages that each worker has sent, shape ``(seeds, workers)``, or None. The sum over the workers is
            returned as ``messages_sent``.
        own: The algorithm's other metrics by name, each of shape ``(seeds, workers)``. For a metric ``NAME``, the mean over the
            workers is returned as ``NAME`` and the maximum as ``NAME_worst``.
        members: A mask of the same shape that selects the workers for the mean and the maximum, or None for all.
    """
    metrics = {} if sent is None else {"messages_sent": sent.sum(1)}
    for name, values in own.items():
        metrics[name] = values.mean(1) if members is None else values.mean(1, where=members)
        metrics[f"{name}_worst"] = _largest(values, members)
    return metrics


def _of_states(program: Program, bank: str, per_problem: bool, evaluate: bool):
    """Return an uncompiled function that computes the metrics which need no loss evaluation, such as the consensus distance.

    The arguments and the returned function are those of :func:`state_recorder`, except that the metrics are returned as a plain
    dictionary. :func:`state_recorder` and :func:`recorder` both compile it.
    """

    def of_replica(stored, flowed, recorded, optimum, weighted_optimum, members):
        stored = _Stacked(stored, members)
        flowed = _Stacked(flowed, members)
        is_up = None if members is None else members[recorded]
        models: Any = (
            Models(flowed.mean, jax.tree.map(lambda x: x[recorded], flowed.models), is_up)
            if evaluate
            else None
        )
        return distance_metrics(stored, flowed, optimum, weighted_optimum), models

    def measure(banks, elapsed, context: ExecutionContext, targets) -> tuple[dict[str, jax.Array], Any]:
        states = held(program, context, banks, bank, elapsed.shape[0])
        replicas = context.replica_of.shape[0] // program.n_workers

        def estimates(state, elapsed, replica):
            return model_view(program.algorithm_of(context, replica), state, elapsed)

        replica = jnp.repeat(jnp.arange(replicas), elapsed.shape[0] // replicas)
        stored, flowed, sent, own = jax.vmap(estimates)(states, elapsed, replica)
        by_replica = lambda leaf: _split(leaf, replicas)  # noqa: E731
        stored, flowed = jax.tree.map(by_replica, stored), jax.tree.map(by_replica, flowed)
        metrics, models = jax.vmap(of_replica, (0, 0, 0, 0 if per_problem else None, 0, 0))(
            stored, flowed, targets.recorded, targets.optimum, targets.weighted_optimum, targets.members
        )
        own = {name: values.astype(elapsed.dtype) for name, values in own.items()}
        metrics |= algorithm_metrics(
            None if sent is None else by_replica(sent),
            {k: by_replica(v) for k, v in own.items()},
            targets.members,
        )
        finite = jnp.stack(
            [
                jnp.isfinite(leaf).reshape(replicas, leaf.size // replicas).all(1)
                for leaf in jax.tree.leaves(states)
                if jnp.issubdtype(leaf.dtype, jnp.inexact)
            ]
        )
        metrics["finite"] = finite.all(0)
        return metrics, models

    return measure


def held(program: Program, context: ExecutionContext, banks, holder: str, count: int):
    """Return the optimizer states of the models that a run trains, stacked along the first axis.

    Where the models are stored depends on the training method. This function finds them, for example to evaluate them.

    Args:
        program: The static configuration of the run.
        context: The read-only inputs of the run.
        banks: All states of the run, as a dictionary with keys such as ``"worker"`` and ``"server"``. Each value is a pytree
            whose first axis lists the nodes of the first seed, then those of the second seed, and so on.
        holder: The kind of node that stores the models. It is ``"worker"`` if every worker has its own model, ``"server"`` if
            each seed has one global model, and ``"stage"`` if the models are split into pipeline stages.
        count: The number of models in one seed, multiplied by the number of seeds.

    Returns:
        A pytree whose leaves have the shape ``(count, ...)``. For pipelines, the algorithm's state has one entry per kind of
        stage, such as ``"block"``, whose leaves have a second axis that lists a model's stages of that kind.
    """
    if holder != "stage":
        # If a seed has several servers, the first of them is selected.
        each = len(jax.tree.leaves(banks[holder])[0]) // count
        return banks[holder] if each == 1 else jax.tree.map(lambda leaf: leaf[::each], banks[holder])
    stages = {name: bank for name, bank in banks.items() if name.startswith("stage:")}
    return _pipeline_states(program.problem.stages, count, context.model_state, stages)


@partial(jax.jit, static_argnums=(0, 1))
def _pipeline_states(stages, count: int, initial_model_states, banks):
    initial = jax.tree.map(lambda leaf: jnp.repeat(leaf, count // len(leaf), axis=0), initial_model_states)
    return jax.vmap(partial(pipeline_state, stages))(
        initial, jax.tree.map(lambda leaf: _split(leaf, count), banks)
    )


def _split(leaf, parts: int):
    """Reshape an array's first axis into ``parts`` equal parts. Unlike a reshape with -1, this works for empty arrays."""
    return leaf.reshape(parts, len(leaf) // parts, *leaf.shape[1:])


def _weighed(parts, weights):
    """Average each training metric over the workers, and return the averages by name.

    ``weights`` holds each worker's weight in the global objective, or is None for equal weights.
    """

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
    """Return the mean squared distance mean_i ||x_i - center||^2 of stacked pytrees from a center, summed over all leaves."""
    parts = jax.tree.map(
        lambda leaf, c: ((leaf - c) ** 2).reshape(leaf.shape[0], -1).sum(1).mean(where=members), x, center
    )
    return sum(jax.tree.leaves(parts))
