"""The evaluation of parameters on a problem's data.

An executor supplies the average model and the models of single workers, and the problem's
:class:`Evaluator` computes all metrics that need data.
"""

from __future__ import annotations

import abc
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import DTypeLike

from decentral._internal.arrays import tree_stack
from decentral._internal.memoization import cached_per_call
from decentral._internal.metrics import better_direction
from decentral._internal.placement import on_default_device
from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict


class Models(NamedTuple):
    """The models to evaluate. All arrays have a leading seed axis.

    Attributes:
        mean: The average of the parameters of the workers that are up.
        workers: The stacked parameters of the workers that were selected for individual evaluation.
        is_up: A mask of the selected workers that are up, or None if no worker can fail.
        mean_state: The non-trainable state that goes with ``mean``, if any.
        worker_states: The non-trainable states that go with ``workers``, if any.
    """

    mean: PyTree
    workers: PyTree
    is_up: jax.Array | np.ndarray | None = None
    mean_state: PyTree = None
    worker_states: PyTree = None

    def without_workers(self) -> Models:
        """Return only the average model."""
        return self._replace(workers=None, worker_states=None)

    @property
    def has_workers(self) -> bool:
        """Whether any worker's own model is to be evaluated."""
        return any(leaf.size for leaf in jax.tree.leaves(self.workers))


class Evaluator(abc.ABC):
    """The computation of losses and scores for the ``problems`` of a run's seeds.

    The norm of the gradient and the scores on the test set are optional.
    """

    def __init__(self, problems: Sequence[Any], gradient_norm: bool, with_test: bool) -> None:
        self.with_test = with_test
        self.problems = problems
        self.gradient_norm = gradient_norm
        self.findings: list[str] = []

    def check_scores(
        self, params: PyTree, state: PyTree, metrics: Mapping[str, Any], device: jax.Device
    ) -> None:
        """Set ``findings`` to the warnings about the metrics of the first seed's final model."""
        self.findings = []

    @abc.abstractmethod
    def of_seeds(
        self, models: Models, shards: PyTree, *, is_traced: bool = False
    ) -> dict[str, Any]:
        """Return the metrics of all models, each of shape ``(seeds,)``.

        ``shards`` has the training data of all seeds. With ``is_traced``, JAX can
        differentiate the result.
        """

    @abc.abstractmethod
    def of_model(
        self, seed: int, params: PyTree, state: PyTree, device: jax.Device, *, is_worker: bool
    ) -> dict[str, Any]:
        """Return the metrics of a worker's model, or of the average, on all ranks together."""


class ObjectiveEvaluator(Evaluator):
    """The evaluation of ``Problem.loss`` for all seeds and workers in one compiled call."""

    def __init__(self, problems: Sequence[Any], gradient_norm: bool, with_test: bool) -> None:
        super().__init__(problems, gradient_norm, with_test)
        self._per_problem = len(set(map(id, problems))) > 1
        distinct = shortest_cycle(problems)
        held_out = [problem.held_out(with_test=with_test) for problem in distinct]
        self._held_out = {
            split: over_seeds([sets[split] for sets in held_out], self._per_problem)
            for split in held_out[0]
            if all(split in sets for sets in held_out)
        }
        optimal_values = [problem.optimal_value for problem in distinct]
        self._optimal_value = over_seeds(optimal_values, self._per_problem, problems[0].dtype)
        self._of_seeds = _seeds_program(problems[0], len(distinct), gradient_norm)
        self._of_mean = _model_program(problems[0], gradient_norm)
        self._of_worker = _model_program(problems[0], False)
        self._data_of: dict[Any, tuple[PyTree, PyTree]] = {}

    def of_seeds(self, models, shards, *, is_traced=False):
        metrics = self._of_seeds(models, shards, self._held_out, self._optimal_value)
        return metrics.traced() if is_traced else metrics.as_dict()

    def of_model(self, seed, params, state, device, *, is_worker):
        problem = self.problems[seed]
        evaluate = self._of_worker if is_worker else self._of_mean
        if problem not in self._data_of:
            data = problem.device_shards, problem.held_out(with_test=self.with_test)
            self._data_of[problem] = on_default_device(data)
        return evaluate(*self._data_of[problem], params, problem.optimal_value).as_dict()


def shortest_cycle(problems: Sequence[Any]) -> Sequence[Any]:
    """Return the first problems that all later seeds repeat, as the trials of a search do."""
    identities = list(map(id, problems))
    length = len(set(identities))
    repeats = identities == identities[:length] * (len(problems) // length)
    return problems[:length] if repeats else problems


def over_seeds(items: Sequence[PyTree], per_seed: bool, dtype: DTypeLike | None = None) -> PyTree:
    """Stack one pytree per seed on the device, or take the first unless ``per_seed``.

    Any None gives None.
    """
    if any(item is None for item in items):
        return None
    items = on_default_device(list(items))
    cast = [jax.tree.map(lambda leaf: jnp.asarray(leaf, dtype), item) for item in items]
    return tree_stack(cast) if per_seed else cast[0]


def _objective_metrics(
    problem: Any,
    has_norm: bool,
    shards: PyTree,
    held_out: Mapping[str, PyTree],
    params: PyTree,
    optimal_value: jax.Array | None = None,
) -> dict[str, jax.Array]:
    """Return the loss and the scores of one model."""

    def loss(params: PyTree) -> jax.Array:
        return problem.mean(jax.vmap(partial(problem.loss, params))(shards), shards)

    metrics = {"loss": loss(params)}
    totals_and_counts = jax.vmap(partial(problem.train_metrics, params))(shards)
    scores_by_split = {"train": _weighed(totals_and_counts, problem.worker_weights(shards))}
    for split, samples in held_out.items():
        scores_by_split[split] = problem.evaluate(params, samples)
    for split, scores in scores_by_split.items():
        metrics |= {f"{split}_{name}": score for name, score in scores.items()}
    if optimal_value is not None:
        metrics["suboptimality"] = metrics["loss"] - optimal_value
    if has_norm:
        gradient = jax.grad(loss)(params)
        if problem.l1:  # Unlike the gradient, the proximal gradient step vanishes at the optimum.
            gradient = optax.tree.sub(
                params, problem.proximal(optax.tree.sub(params, gradient), 1.0)
            )
        metrics["squared_gradient_norm"] = optax.tree.norm(gradient, squared=True)
    return metrics


@cached_per_call
def _model_program(problem: Any, has_norm: bool):
    return jax.jit(
        lambda *arguments: packed(_objective_metrics(problem, has_norm, *arguments), problem.dtype)
    )


@cached_per_call
def _seeds_program(problem: Any, n_problems: int, has_norm: bool):
    """Return the compiled evaluation of :class:`Models`, which all algorithms share."""

    def of_seed(models: Models, shards, held_out, optimal_value):
        # The map over workers encloses the map over shards, so that both fuse into one matrix
        # product for a linear model. The average model is evaluated separately, because 16 columns
        # fill whole SIMD vectors and 17 cost a third more.
        of_workers = {}
        if models.has_workers:
            of_worker = partial(_objective_metrics, problem, False, shards, held_out)
            of_workers = jax.vmap(of_worker, (0, None))(models.workers, optimal_value)
        of_mean = _objective_metrics(
            problem, has_norm, shards, held_out, models.mean, optimal_value
        )
        return with_worker_metrics(of_mean, of_workers, models.is_up)

    @jax.jit
    def losses(models: Models, shards, held_out, optimal_value) -> Metrics:
        if n_problems == 1:
            metrics = jax.vmap(of_seed, (0, None, None, None))(
                models, shards, held_out, optimal_value
            )
            return packed(metrics, problem.dtype)
        shards = jax.tree.map(lambda leaf: leaf.reshape(n_problems, -1, *leaf.shape[1:]), shards)
        # The outer map is over the repetitions of the same problems.
        models = jax.tree.map(
            lambda leaf: leaf.reshape(len(leaf) // n_problems, n_problems, *leaf.shape[1:]), models
        )
        metrics = jax.vmap(jax.vmap(of_seed), (0, None, None, None))(
            models, shards, held_out, optimal_value
        )
        return packed(jax.tree.map(jnp.ravel, metrics), problem.dtype)

    return losses


@jax.tree_util.register_dataclass
@dataclass(frozen=True)
class Metrics:
    """Metrics in one array, because transferring many small arrays would be slow.

    Attributes:
        values: The array, of shape ``(metrics, ...)``.
        names: The name of each metric.
    """

    values: jax.Array
    names: tuple[str, ...] = field(metadata={"static": True})

    def traced(self) -> dict[str, jax.Array]:
        """Return the metrics by name, on the device."""
        return dict(zip(self.names, self.values, strict=True))

    def as_dict(self) -> dict[str, np.ndarray]:
        """Return the metrics by name, as float64 arrays on the host."""
        return dict(zip(self.names, np.array(self.values, np.float64), strict=True))


def packed(metrics: dict[str, jax.Array], dtype) -> Metrics:
    """Stack metrics of equal shapes."""
    return Metrics(jnp.stack([values.astype(dtype) for values in metrics.values()]), tuple(metrics))


def with_worker_metrics(
    of_mean: dict[str, Any], of_workers: dict[str, Any], is_up: jax.Array | np.ndarray | None = None
) -> dict[str, Any]:
    """Add ``NAME_workers`` and ``NAME_worst``, over the workers that are up, to the metrics."""
    metrics = {}
    for name, value in of_mean.items():
        metrics[name] = value
        if name not in of_workers:
            continue
        values = of_workers[name]
        metrics[f"{name}_workers"] = values.mean() if is_up is None else values.mean(where=is_up)
        if better_direction(name):
            metrics[f"{name}_worst"] = worst(name, values, is_up)
    return metrics


def worst(name: str, values: jax.Array | np.ndarray, mask: jax.Array | np.ndarray | None) -> Any:
    """Return the workers' minimum if higher is better for the metric, and else the maximum."""
    if better_direction(name) == "above":
        return -_largest(-values, mask)
    return _largest(values, mask)


def _largest(values: jax.Array | np.ndarray, mask: jax.Array | np.ndarray | None) -> Any:
    """Return the maximum along the last axis, over the entries in ``mask`` unless it is None."""
    return values.max(-1) if mask is None else values.max(-1, where=mask, initial=-np.inf)


def _weighed(parts, weights):
    """Average each training metric, given as totals and counts, with the workers' weights."""

    def mean(total, number):
        # The factor is 1 for equal shards, so that sums of integers stay exact.
        share = number.max() / number * (1 if weights is None else weights.astype(number.dtype))
        return (share * total).sum() / (share * number).sum()

    return {name: mean(*part) for name, part in parts.items()}


def stacked_metrics(of_seeds: Sequence[Mapping[str, Any]]) -> dict[str, np.ndarray]:
    """Convert one dictionary of metrics per seed to float64 arrays of shape ``(seeds,)``."""
    names = of_seeds[0].keys()
    for metrics in of_seeds:
        differing = metrics.keys() ^ names
        if differing:
            message = (
                f"The problems of some seeds have the metric {min(differing)} and others do not, "
                "but all need the same metrics. Simulate them in separate runs."
            )
            raise Conflict("problem", message)
    return {name: np.array([metrics[name] for metrics in of_seeds], np.float64) for name in names}
