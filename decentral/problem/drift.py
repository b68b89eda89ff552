"""Data drift: problems in which the data of one worker change during training."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.config.kinds import made
from decentral.data.checks import random_generator
from decentral.data.datasets import Arrays
from decentral.data.shards import Shard
from decentral.data.stacked import check_samples, pad, stack_padded
from decentral.errors import Conflict, InvalidInput, check_choice, check_integer
from decentral.model.losses import IGNORED_LABEL
from decentral.problem.base import PROBLEMS, Problem, take
from decentral.problem.finite_sum import FiniteSum
from decentral.problem.training import ModelProblem
from decentral.pytrees import PyTree

CHANGES = ("labels", "features", "noise")


class Drifting(FiniteSum):
    """A finite-sum problem in which one worker's samples change during training. Create it with :func:`drifting`.

    This change is called a data drift. The problem is built from an existing problem without drift, the *original problem*. It is
    an instance of the original problem's class, and has the same attributes.

    Gradients are computed on the changed samples once the change has happened. Losses, accuracies and the optimum always refer to
    the original samples, so they show how much the drift harms the original task.

    The attribute ``shards`` is a dict with two entries, each with the workers along the first axis:

    - ``shards["data"]`` holds two versions of each worker's data along its second axis: the original one and the changed one.
    - ``shards["since"]`` holds the number of gradients after which each worker switches to the changed data, as uint32.

    Attributes:
        inner: The original problem, without drift.
    """

    inner: FiniteSum

    @property
    def n_workers(self) -> int:
        return self.inner.n_workers

    @property
    def samples_of_workers(self) -> np.ndarray:
        return self.inner.samples_of_workers

    @property
    def gradient_bytes(self) -> float:
        return self.inner.gradient_bytes

    def weighted_optimum(self, rates: np.ndarray) -> PyTree | None:
        return self.inner.weighted_optimum(rates)

    def measured(self, shards: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: leaf[:, 0], shards["data"])

    def loss(self, params: PyTree, shard: PyTree) -> jax.Array:
        return super().loss(params, _before(shard))

    def train_metrics(self, params: PyTree, shard: PyTree) -> dict[str, tuple[jax.Array, jax.Array]]:
        return super().train_metrics(params, _before(shard))

    def dual_gradient(self, dual: PyTree, shard: PyTree) -> PyTree:
        return super().dual_gradient(dual, _before(shard))

    def _now(self, shards: PyTree, worker: jax.Array, count: jax.Array) -> tuple[PyTree, jax.Array]:
        # A worker's old and new samples are adjacent in memory, so selecting one of the two copies no data.
        rows = jax.tree.map(lambda leaf: leaf.reshape(-1, *leaf.shape[2:]), shards["data"])
        worker = jnp.minimum(worker, shards["since"].shape[0] - 1)
        return rows, 2 * worker + (jnp.asarray(count, jnp.uint32) >= shards["since"][worker])


def _before(shard: PyTree) -> PyTree:
    """Return a worker's original data, whether or not ``shard`` also holds the changed data."""
    return take(shard["data"], jnp.int32(0)) if "data" in shard else shard


@cache
def _drifting(kind: type[FiniteSum]) -> type:
    return type("Drifting", (Drifting, kind), {})


def drifting(
    inner: Problem | Mapping[str, Any],
    *,
    worker: int = 0,
    after: int = 0,
    change: str | Callable[[PyTree, np.random.Generator], PyTree] = "labels",
    seed: int = 0,
) -> Problem:
    """Create a problem in which the data of one worker change during training.

    Args:
        inner: The original problem, in which each worker must have its own samples. It may also be a dict with the problem's
            settings, as in an experiment's TOML file. The dict must include the number of workers ``n``.
        worker: The index of the worker whose data change.
        after: The number of gradients that this worker computes before the change.
        change: How the samples change: ``"labels"``, ``"features"``, ``"noise"`` or a function.

            - ``"labels"`` replaces every class with a different class. If the targets are real numbers or the binary labels -1
              and 1, it flips their sign instead. In token sequences, labels that the loss ignores stay unchanged.
            - ``"features"`` adds a constant random offset to each feature. The offsets are drawn from N(0, s^2), where s is the
              standard deviation of all feature values.
            - ``"noise"`` replaces all feature values with independent draws from N(0, s^2), like a broken sensor.
            - A function ``(samples, rng) -> samples`` defines a custom change. It receives a NumPy random generator, and must
              keep the shapes of the samples.

        seed: The seed of the random change.

    Returns:
        A problem that trains on the changing data, but is evaluated on the original data.

    Raises:
        InvalidInput: ``inner`` has no separate samples per worker or already drifts, ``worker`` is out of range, or the change
            does not apply to these samples.
    """
    inner = _check_can_drift(made("problem.inner", inner, PROBLEMS, Problem))
    if check_integer("problem.worker", worker, 0) >= inner.n_workers:
        raise InvalidInput("problem.worker", worker, f"a worker index from 0 to {inner.n_workers - 1}")
    check_integer("problem.after", after, 0)
    drift = _Drift(worker, inner.n_workers, after, change, seed, inner.dtype)
    if isinstance(inner, ModelProblem):
        problem = inner.with_data(drift(inner.data))
        problem.drift = drift
        problem.name = f"drifting_{inner.name}"
        return problem
    return _drifting_finite_sum(inner, drift)


def _check_can_drift(inner: Problem) -> FiniteSum | ModelProblem:
    has_samples = isinstance(inner, FiniteSum | ModelProblem)
    if not has_samples or len(jax.tree.leaves(inner.shards)[0]) < inner.n_workers // inner.workers_per_model:
        if has_samples:
            reason = "all workers share their data"
        else:
            reason = f"the given problem is a {type(inner).__name__}"
        raise Conflict(
            "problem.inner",
            "A data drift changes the samples of one worker during training. Each worker must therefore have its own "
            f"samples, but {reason}. "
            "Create the problem with digits, logistic, mlp or your own model, with separate data for each worker.",
            got=type(inner).__name__,
        )
    if isinstance(inner, Drifting) or (isinstance(inner, ModelProblem) and inner.drift is not None):
        raise Conflict(
            "problem.inner",
            "The given problem was already created by drifting(), and a second data drift cannot be added to it. "
            "Pass a problem without drift.",
        )
    return inner


def _drifting_finite_sum(inner: FiniteSum, drift: _Drift) -> Drifting:
    """Return a copy of ``inner`` that stores each shard in two versions: before and after the drift."""
    # The workers of one pipeline train one model, and share a shard.
    shard = drift.worker // inner.workers_per_model
    samples = inner.shards["samples"]
    count = int(inner.shards["count"][shard])
    original = jax.tree.map(lambda leaf: np.asarray(leaf[shard, :count]), samples)
    changed = drift.applied_to(original, samples)

    def stack_versions(leaf, changed_leaf):
        """Turn ``(shards, samples, ...)`` into ``(shards, 2, samples, ...)``, with the drift in version 1."""
        versions = np.repeat(np.asarray(leaf)[:, None], 2, axis=1)
        versions[shard, 1] = pad(changed_leaf, versions.shape[2])
        return jnp.asarray(versions)

    data = {
        "samples": jax.tree.map(stack_versions, samples, changed),
        "count": jnp.repeat(inner.shards["count"][:, None], 2, axis=1),
    }
    # The number of gradients after which each shard switches versions. Only one ever does.
    since = np.full(len(inner.shards["count"]), np.iinfo(np.uint32).max, np.uint32)
    since[shard] = drift.after
    shards = {"data": data, "since": jnp.asarray(since)}
    # _drifting creates a subclass of Drifting and of inner's class. The fields are copied without __init__.
    problem = object.__new__(_drifting(type(inner)))
    fields = {field.name: getattr(inner, field.name) for field in dataclasses.fields(inner)}
    vars(problem).update(fields, name=f"drifting_{inner.name}", shards=shards, inner=inner)
    return problem


@dataclasses.dataclass(frozen=True)
class _Drift:
    """A change of one worker's samples. The attributes are described in :func:`drifting`."""

    worker: int
    n_workers: int
    after: int
    change: str | Callable[[PyTree, np.random.Generator], PyTree]
    seed: int
    dtype: np.dtype

    def __call__(self, data: Sequence[Shard]) -> list[Shard]:
        """Add the drift to the data of the worker, or of the pipeline to which it belongs."""
        if any(shard.dataset.array_bytes is None for shard in data):
            message = "A data drift rewrites samples in memory, but these are read on demand. Pass the data as arrays."
            raise Conflict("problem.inner", message)
        row = self.worker * len(data) // self.n_workers
        parts = [shard.read_all() for shard in data]
        all_samples = stack_padded(parts, max(map(len, data)))
        changed = Arrays(self.applied_to(parts[row], all_samples), "problem.change")
        shards = [Shard(shard.dataset, shard.indices) for shard in data]
        shards[row] = Shard(
            data[row].dataset, data[row].indices, Shard(changed, range(len(changed))), self.after
        )
        return shards

    def applied_to(self, before: PyTree, samples: PyTree) -> PyTree:
        """Return the changed version of a worker's samples, given the ``samples`` of all workers."""
        rng = random_generator(self.seed, "drift", self.worker)
        if callable(self.change):
            changed = self.change(before, rng)
        else:
            changed = _changed(before, check_choice("problem.change", self.change, CHANGES), samples, rng)
        if jax.tree.map(np.shape, changed) != jax.tree.map(np.shape, before):
            got = jax.tree.map(np.shape, changed)
            message = (
                f"The function that changes the worker's samples must keep their shapes, {jax.tree.map(np.shape, before)}, "
                f"but it returned the shapes {got}."
            )
            raise Conflict("problem.change", message, got=got)
        return check_samples("problem.change", changed, self.dtype, n_axes=1)


def _changed(samples: PyTree, change: str, all_samples: PyTree, rng: np.random.Generator) -> PyTree:
    """Return one worker's samples with changed labels or features.

    ``all_samples`` determines the classes and the scale of the features.
    """
    if isinstance(samples, tuple) and len(samples) == 2:
        # A pair (inputs, labels) is handled as a dictionary, and then converted back.
        named_samples = dict(zip(("x", "y"), samples, strict=True))
        all_named_samples = dict(zip(("x", "y"), all_samples, strict=True))
        changed = _changed(named_samples, change, all_named_samples, rng)
        return jax.tree.structure(samples).unflatten(jax.tree.leaves(changed))
    candidate_fields = ("target", "y", "labels", "label") if change == "labels" else ("features", "x")
    # If no candidate exists, the first one serves for the error message.
    field = next(
        (name for name in candidate_fields if isinstance(samples, dict) and name in samples),
        candidate_fields[0],
    )
    if not isinstance(samples, dict) or field not in samples:
        contents = sorted(samples) if isinstance(samples, dict) else type(samples).__name__
        raise Conflict(
            "problem.change",
            f"A data drift with change = {change!r} modifies the field {field!r} of each sample, but these samples have no such "
            f"field. They consist of {contents}. Set change to a function (samples, rng) -> samples instead.",
            got=change,
        )
    all_values = np.asarray(all_samples[field])
    if change == "labels":
        return samples | {field: _changed_labels(samples[field], all_values, rng)}
    return samples | {field: _changed_features(samples[field], change, all_values, rng)}


def _changed_features(
    values: np.ndarray, change: str, all_values: np.ndarray, rng: np.random.Generator
) -> np.ndarray:
    """Shift all samples by one random vector, or replace them with noise."""
    if not np.issubdtype(values.dtype, np.floating):
        message = (
            f"A data drift with change = {change!r} needs floating-point features, but the features have the dtype "
            f"{values.dtype}. Set change to 'labels' instead."
        )
        raise Conflict("problem.change", message, got=change)
    if change == "features":
        return values + rng.standard_normal(values.shape[1:]) * all_values.std()
    return rng.standard_normal(values.shape) * all_values.std()


def _changed_labels(values: np.ndarray, all_values: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Return one worker's targets ``values`` with permuted classes, or negated if they are not classes.

    ``all_values`` holds the targets of all workers, which show what kind they are.
    """
    if np.issubdtype(values.dtype, np.floating):
        return -values
    labels = all_values[all_values != IGNORED_LABEL]
    # The only other negative class label is -1, which also marks an ignored position.
    is_regression = labels.min() < -1
    if is_regression:
        return -values
    are_signs = labels.min() == -1 and np.isin(labels, (-1, 1)).all()
    if are_signs:
        return np.where(values == IGNORED_LABEL, values, -values)
    classes = int(labels.max()) + 1
    if classes < 2:
        message = (
            "A data drift with change = 'labels' permutes the classes, so it needs at least 2, but the data have only one. "
            "Set change to 'features' or 'noise'."
        )
        raise Conflict("problem.change", message, got="labels")
    # A random cyclic permutation maps every class to a different one.
    order = rng.permutation(classes)
    new_label = np.empty(classes, values.dtype)
    new_label[order] = np.roll(order, 1)
    # A negative label marks an ignored position.
    return np.where(values < 0, values, new_label[np.maximum(values, 0)])
