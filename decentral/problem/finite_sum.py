"""Finite-sum problems, in which each worker's objective is the mean of a loss over its samples."""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.typing import DTypeLike

from decentral._internal.arrays import is_floating, program_digest, shapes_from, tree_index
from decentral._internal.calls import within_call
from decentral._internal.placement import on_host
from decentral._internal.pytrees import PyTree
from decentral.errors import (
    Conflict,
    InvalidInput,
    check_choice,
    check_integer,
    check_number,
    checks_keywords,
)
from decentral.problem.base import (
    PROBED_SAMPLES,
    WEIGHTS,
    Problem,
    Weighting,
    forget,
    fresh_traces,
    take,
)
from decentral.problem.checks import check_dtype
from decentral.problem.conversion import (
    as_columns,
    check_single_set,
    with_same_column_order,
    without_users,
)
from decentral.problem.optimum import LARGEST, Minimizer, Minimum
from decentral.problem.roles import check_roles
from decentral.problem.sampling import SAMPLINGS, Sampling, batch_indices
from decentral.problem.stacked import check_samples, stacked_shards

SampleValue = Callable[[PyTree, PyTree], jax.Array]
"""A function ``(params, sample) -> scalar``."""
NamedValues = Callable[[PyTree, PyTree], dict[str, jax.Array]]
"""A function ``(params, sample) -> {name: value}``."""


@dataclass(frozen=True, eq=False)
class FiniteSum(Problem):
    """A problem in which each worker's objective is a mean over its samples.

    That is, ``f_i(x) = (1/m_i) sum_j loss(x, sample_ij)``.

    Here ``m_i`` is the number of samples of worker ``i``. Create such a problem with
    :func:`from_sample_loss` or with a built-in function such as :func:`digits`.

    The attribute ``shards`` is a dict that holds the training data of all ``n`` workers:

    - ``shards["samples"]`` is a pytree of arrays ``(n, m, ...)``, where ``m`` is the largest
      ``m_i``. The data of a worker with fewer samples are padded with copies of its last sample,
      which do not count in the loss.
    - ``shards["count"]`` holds each worker's true number of samples, ``m_i``.

    If all workers share one data set, the first axis of these arrays has length 1 instead of ``n``.

    A stochastic gradient reads only the samples of its mini-batch. Runs in float32 and in float64
    draw the same mini-batches.

    In addition to the attributes below, the problem stores arguments of :func:`from_sample_loss`,
    such as ``batch_size``.

    Attributes:
        sample_loss: The function ``(params, sample) -> scalar``, which includes any regularization.
        start: The function ``key -> params`` that draws the initial parameters.
        sample_scores: A function ``(params, sample) -> {name: value}`` for further metrics such as
            the accuracy, or None.
        constants: A function that returns the strong convexity and smoothness constants
            ``(mu, L)``. Each is a float, an array with one value per worker, or None. It is called
            once, when the constants are first needed.
        convex: Whether the loss is convex, so that the optimum can be computed with
            Newton's method.
    """

    name: str
    shards: PyTree
    dtype: np.dtype
    sample_loss: SampleValue
    start: Callable[[jax.Array], PyTree]
    initial_per_worker: bool = False
    batch_size: int | None = None
    weights: Weighting = "workers"
    validation: PyTree | None = None
    test: PyTree | None = None
    sampling: Sampling = "replacement"
    sharing: int | None = None
    sample_scores: NamedValues | None = None
    roles: PyTree | None = None
    activations: NamedValues | None = None
    constants: Callable[[], tuple[float | None, float | None]] = lambda: (None, None)
    convex: bool = False
    dual: Callable[[PyTree, PyTree], PyTree] | None = None
    l1: float = 0.0
    notes: tuple[str, ...] = ()
    has_default_dtype: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "l1", check_number("problem.l1", self.l1))

    @property
    def n_workers(self) -> int:
        return self.sharing or self.shards["count"].shape[0]

    @property
    def is_stochastic(self) -> bool:
        """Whether gradients are computed on mini-batches instead of all of a worker's samples."""
        return self.batch_size is not None

    @property
    def samples_of_workers(self) -> np.ndarray:
        """The number of samples in a gradient of each worker, shape ``(n_workers,)``.

        This is the batch size, or the size of the worker's data set if gradients use all samples.
        """
        samples = np.asarray(self.batch_size or self.shards["count"], np.float64)
        return np.broadcast_to(samples, self.n_workers)

    @property
    def shard_sizes(self) -> np.ndarray:
        return np.broadcast_to(self.shards["count"], self.n_workers)

    @property
    def samples_per_epoch(self) -> int:
        """The number of training samples of all workers together.

        Data that the workers share count once.
        """
        return int(np.sum(self.shards["count"]))

    def layer_outputs(self, params: PyTree) -> Mapping[str, Any]:
        activations = self.activations
        if activations is None:
            return {}
        samples = self.validation
        if samples is None:
            samples = take(self.shards, jnp.int32(0))["samples"]
        samples = jax.tree.map(lambda leaf: leaf[:PROBED_SAMPLES], samples)
        # JAX would sort the keys of a plain dictionary.
        return jax.vmap(lambda sample: OrderedDict(activations(params, sample)))(samples)

    def worker_weights(self, shards: PyTree) -> jax.Array | None:
        """Return each worker's weight in the objective, or None if all weights are equal.

        With ``weights="samples"``, a worker's weight is its number of samples divided by the mean
        number over the workers.
        """
        if self.weights == "workers":
            return None
        count = shards["count"].astype(float)
        return count / count.mean()

    @property
    def reads_in_place(self) -> bool:
        # The gradient of a subclass may read other workers' data.
        return type(self) is FiniteSum and not self.is_stochastic and self.sharing is None

    @property
    def gradient_bytes(self) -> float:
        """The number of bytes of training data that one gradient reads.

        This is the size of a mini-batch. For full gradients it is the size of the largest worker's
        data set, because the data of all workers are padded to that size.
        """
        samples = jax.tree.leaves(self.shards["samples"])
        per_sample = sum(leaf.nbytes / (leaf.shape[0] * leaf.shape[1]) for leaf in samples)
        return per_sample * (self.batch_size or samples[0].shape[1])

    def initial(self, key: jax.Array) -> PyTree:
        return self.start(key)

    def loss(self, params: PyTree, shard: PyTree) -> jax.Array:
        """Return the mean loss over all training samples of one worker, plus the L1 term."""
        losses = self._per_sample(self._current_loss, params, shard["samples"])
        total = jnp.vdot(present(losses, shard["count"]), losses, precision="highest")
        mean = total / shard["count"].astype(losses.dtype)
        if not self.l1:
            return mean
        # Algorithms treat the L1 term by a proximal step, so it must not enter the gradient.
        return mean + self.l1 * optax.tree.norm(jax.lax.stop_gradient(params), ord=1)

    def gradient(
        self, params: PyTree, shards: PyTree, worker: jax.Array, key: jax.Array, count: jax.Array
    ) -> PyTree:
        return jax.grad(self._batch_loss(shards, worker, key, count))(params)

    def value_and_gradient(
        self, params: PyTree, shards: PyTree, worker: jax.Array, key: jax.Array, count: jax.Array
    ) -> tuple[jax.Array, PyTree]:
        return jax.value_and_grad(self._batch_loss(shards, worker, key, count))(params)

    def _batch_loss(
        self, shards: PyTree, worker: jax.Array, key: jax.Array, count: jax.Array
    ) -> Callable:
        """Return the function ``params -> loss`` on the samples of a worker's next gradient."""
        if self.batch_size is None:
            shard = take(shards, worker)
            return lambda x: self.loss(x, shard)
        batch = self._mini_batch(shards, worker, key, count)
        return lambda x: jnp.mean(jax.vmap(self._current_loss, (None, 0))(x, batch))

    def _mini_batch(
        self, shards: PyTree, worker: jax.Array, key: jax.Array, count: jax.Array
    ) -> PyTree:
        """Return the mini-batch that a worker uses after ``count`` gradients."""
        assert self.batch_size is not None
        indices = batch_indices(
            self.sampling, self.batch_size, key, count, take(shards["count"], worker)
        )
        return jax.tree.map(
            lambda leaf: leaf.at[worker, indices].get(mode="clip"), shards["samples"]
        )

    @property
    def has_dual(self) -> bool:
        return self.dual is not None

    def dual_gradient(self, dual: PyTree, shard: PyTree) -> PyTree:
        return super().dual_gradient(dual, shard) if self.dual is None else self.dual(dual, shard)

    def evaluate(self, params: PyTree, samples: PyTree | None) -> dict[str, jax.Array]:
        if samples is None:
            return {}

        def values(params: PyTree, sample: PyTree) -> dict[str, jax.Array]:
            return {"loss": self._current_loss(params, sample)} | self._scores(params, sample)

        return {
            name: jnp.mean(value.astype(self.dtype))
            for name, value in self._per_sample(values, params, samples).items()
        }

    def _current_loss(self, params: PyTree, sample: PyTree) -> jax.Array:
        with contextlib.nullcontext() if self._has_builtin_loss else fresh_traces():
            return self.sample_loss(params, sample)

    @property
    def _has_builtin_loss(self) -> bool:
        """Whether the code of the loss is ours, and so cannot have been edited."""
        loss = self.sample_loss.func if isinstance(self.sample_loss, partial) else self.sample_loss
        return (
            getattr(loss, "__module__", None) == "decentral.problem.linear"
            and type(self) is FiniteSum
        )

    def _scores(self, params: PyTree, sample: PyTree) -> dict[str, jax.Array]:
        return {} if self.sample_scores is None else self.sample_scores(params, sample)

    def _per_sample(
        self, function: Callable[[PyTree, PyTree], Any], params: PyTree, samples: PyTree
    ) -> Any:
        """Return ``function(params, sample)`` for every sample, stacked along the first axis."""
        return jax.vmap(partial(function, params))(samples)

    def train_metrics(
        self, params: PyTree, shard: PyTree
    ) -> dict[str, tuple[jax.Array, jax.Array]]:
        count = shard["count"].astype(self.dtype)
        metrics = {}
        for name, scores in self._per_sample(self._scores, params, shard["samples"]).items():
            values = scores.astype(self.dtype)
            total = jnp.vdot(present(values, shard["count"]), values, precision="highest")
            metrics[name] = (total, count)
        return metrics

    @cached_property
    def _constants(self) -> tuple[float | None, float | None]:
        weights = self._sample_weights(np.ones(self.n_workers))
        mu, L = self.constants()
        if mu is not None:
            mu = float(np.min(weights * mu))
        if L is not None:
            L = float(np.max(weights * L))
        return mu, L

    @property
    def mu(self) -> float | None:
        return self._constants[0]

    @property
    def L(self) -> float | None:
        return self._constants[1]

    @cached_property
    def computation_digest(self) -> str:
        settings = self.batch_size, self.sampling, self.weights, self.l1
        if self._has_builtin_loss and isinstance(self.sample_loss, partial):
            return str((self.sample_loss.func.__name__, self.sample_loss.keywords, settings))
        params = shapes_from(self.initial)
        sample = jax.tree.map(
            lambda leaf: jax.ShapeDtypeStruct(leaf.shape[2:], leaf.dtype), self.shards["samples"]
        )
        program = jax.make_jaxpr(partial(self._current_loss))(params, sample)
        return program_digest(program) + str(settings)

    def _forget(self) -> None:
        forget(self, "digest", "_data_digest", "computation_digest", "_workload")
        # An optimum can take seconds, so it is kept as long as the traced loss is the same.
        if "_solved_digest" in vars(self) and vars(self)["_solved_digest"] != self.digest:
            forget(self, "_minimizer", "_at_equal_rates", "_solved_digest")

    @property
    def optimum(self) -> PyTree | None:
        """The minimizer from Newton's method, or None if it is not available.

        It is available if the loss is declared convex, there are at most 2,000 parameters, and the
        minimum is attained and unique. Without regularization, for example, the minimum is not
        attained if the classes are separable, and it is not unique if there are fewer
        samples than features.
        """
        self.refresh()
        return None if self._at_equal_rates is None else self._at_equal_rates.params

    def weighted_optimum(self, rates: np.ndarray) -> PyTree | None:
        """Return the minimizer of the objective with each ``f_i`` multiplied by ``rates[i]``.

        Returns:
            The minimizer, or None if the loss is not declared convex, the model has more than 2,000
            parameters, or there is no unique minimizer.
        """
        if np.ptp(rates) == 0:
            return self.optimum
        minimum = self._minimum(rates)
        return None if minimum is None else minimum.params

    @within_call()
    @on_host()  # The cached optimum then does not depend on the device of its first reader.
    def _minimum(self, rates: np.ndarray) -> Minimum | None:
        # Unequal rates move the minimizer only a little, so the unweighted optimum is a
        # good starting point.
        start = None if np.ptp(rates) == 0 else self.optimum
        if self._minimizer is None:
            return None
        if start is None:
            zeros = jax.tree.map(np.zeros_like, self.start(jax.random.key(0)))
            return self._minimizer.minimum(zeros, self._sample_weights(rates))
        # The faster method is exact in float32, but not to the last digits of float64. It needs a
        # unique minimizer, which remains if no worker drops out or if every f_i is strongly convex.
        is_fast = self.dtype == np.float32 and (np.min(rates) > 0 or bool(self.mu))
        start_weights = self._sample_weights(np.ones(self.n_workers)) if is_fast else None
        return self._minimizer.minimum(start, self._sample_weights(rates), start_weights)

    @cached_property
    def _minimizer(self) -> Minimizer | None:
        if not self.convex:
            return None
        params = self.start(jax.random.key(0))
        if sum(leaf.size for leaf in jax.tree.leaves(params)) > LARGEST:
            return None
        if not self._has_builtin_loss:
            vars(self)["_solved_digest"] = self.digest
        return Minimizer(self.loss, params, self.shards, self.l1)

    @property
    def optimal_value(self) -> float | None:  # type: ignore[override]
        self.refresh()
        return None if self._at_equal_rates is None else self._at_equal_rates.value

    @cached_property
    def _at_equal_rates(self) -> Minimum | None:
        return self._minimum(np.ones(self.n_workers))

    def _sample_weights(self, rates: np.ndarray) -> np.ndarray:
        """Return each shard's weight in the objective, multiplied by its worker's rate."""
        # Data that all workers share are stored as a single shard, which has the whole weight.
        weights = np.asarray(rates, np.float64) if self.sharing is None else np.ones(1)
        of_objective = self.worker_weights(self.shards)
        return weights if of_objective is None else weights * np.asarray(of_objective, np.float64)


def present(values: jax.Array, count: jax.Array) -> jax.Array:
    """Return a mask like ``values`` that is 1 for ``count`` real samples and 0 for padding."""
    # A dot product with this mask is faster than a sum with ``where``. The padding cannot add NaN
    # to the product, because it consists of copies of a real sample.
    return (jnp.arange(values.shape[0], dtype=jnp.int32) < count).astype(values.dtype)


@checks_keywords
@within_call()
@on_host()
def from_sample_loss(
    loss: SampleValue,
    params: PyTree,
    data: PyTree,
    *,
    batch_size: int | None = None,
    weights: Weighting = "workers",
    sampling: Sampling = "replacement",
    sharing: int | None = None,
    validation: PyTree | None = None,
    test: PyTree | None = None,
    accuracy: SampleValue | None = None,
    scores: NamedValues | None = None,
    roles: PyTree | None = None,
    activations: NamedValues | None = None,
    l1: float = 0.0,
    mu: float | None = None,
    L: float | None = None,
    dual: Callable[[PyTree, PyTree], PyTree] | None = None,
    dtype: DTypeLike | None = None,
    initial_per_worker: bool = False,
    name: str = "custom",
) -> FiniteSum:
    """Create a problem from the loss of a single sample.

    This function is also available as ``Problem.from_sample_loss``.

    Each worker's objective is the mean of this loss over its samples. The objective can be computed
    exactly, which suits convex problems. For a model that processes whole batches, or that has
    BatchNorm, dropout or other state, use :func:`from_loss` instead.

    Args:
        loss: The function ``(params, sample) -> scalar``, including any regularization.
        params: The initial parameters of all workers, as a pytree of floating-point arrays, or a
            function ``key -> params``.
        data: The training data, already split among the workers. It has one of these forms, in
            which nested lists may replace arrays:

            - A dict or tuple of arrays ``(n_workers, m, ...)``, if every worker has ``m`` samples.
              A sample consists of one entry of each array.
            - A *list* with one data set per worker. Each data set is a pytree of arrays whose first
              axis counts the samples, or a list of single samples. The data sets
              may differ in size.

        batch_size: The number of samples per gradient. None uses all of the worker's samples.
        weights: ``"workers"`` makes the objective the mean of the workers' mean losses.
            ``"samples"`` makes it the mean loss over all samples, which weights each worker by its
            fraction of the data, as in FedAvg.
        sampling: ``"replacement"`` draws each mini-batch with replacement. ``"shuffle"`` goes
            through a worker's samples in a new random order in every epoch.
        sharing: The number of workers, if they all train on the same data set. ``data`` must then
            hold the data of a single worker. By default, each worker has its own data.
        validation: The validation samples, in the format of ``data`` without the worker axis.
        test: The test samples, in the same format. Tuning never evaluates them.
        accuracy: A function ``(params, sample) -> scalar`` whose mean is reported as the accuracy.
        scores: A function ``(params, sample) -> {name: scalar}`` for further metrics, whose
            means are reported.
        roles: A pytree like ``params`` with one :class:`Role` per array, for a model in the maximal
            update parametrization (µP). Optimizers with ``parametrization="mup"`` use it to
            scale their updates.
        activations: A function ``(params, sample) -> {layer: pre-activations}`` for µP coordinate
            checks, which test that the activations keep their scale as the width grows.
        l1: The coefficient of a further term ``l1 ||x||_1``, which needs an algorithm with a
            :class:`Proximal` step.
        mu: The strong convexity constant of all local objectives, if known, or 0 if they are only
            convex. Setting it declares that the loss is convex, and the problem then
            computes its minimizer.
        L: The smoothness constant of all local objectives, if known.
        dual: The gradient of the convex conjugate of a worker's objective ``f_i``, for algorithms
            that solve the dual problem. It is a function
            ``(dual, shard) -> argmin_x f_i(x) - <dual, x>``, where ``shard`` is a dict with the
            worker's data. ``shard["samples"]`` holds the samples, padded to the same length for all
            workers, and ``shard["count"]`` is their number without the padding.
        dtype: ``"float32"`` or ``"float64"``, for the parameters and the floating-point data. The
            default is that of ``params``, or float32 if JAX's x64 mode is disabled.
        initial_per_worker: Whether each worker draws its own initial parameters. This needs
            ``params`` to be a function.
        name: The name of the problem in tables and file names.

    Returns:
        A problem with one worker per entry of ``data``, or with ``sharing`` workers.

    Raises:
        InvalidInput: The shapes do not match, a worker has no samples, a value is not finite, the
            loss is not a scalar, ``roles`` does not match ``params``, or float64 is requested while
            JAX's x64 mode is disabled.

    Example:
        >>> import numpy as np
        >>> from decentral.problem import from_sample_loss
        >>> def loss(params, sample):
        ...     return (sample["x"] @ params - sample["y"]) ** 2
        >>> x = np.random.default_rng(0).normal(size=(4, 20, 2))  # 4 workers with 20 samples each.
        >>> data = {"x": x, "y": x @ np.array([1.0, -2.0])}
        >>> problem = from_sample_loss(loss, np.zeros(2, np.float32), data, batch_size=5, mu=0.0)
        >>> problem.n_workers, problem.optimum.round(3).tolist()
        (4, [1.0, -2.0])
    """
    # Equinox models are callable pytrees. A plain function differs from them in
    # being a single leaf.
    is_function = callable(params) and jax.tree_util.treedef_is_leaf(jax.tree.structure(params))
    if initial_per_worker and not is_function:
        raise Conflict(
            "initial_per_worker",
            "initial_per_worker is True, but params holds fixed values, so the workers cannot draw "
            "their own. Pass a function key -> params, or set initial_per_worker to False.",
            got=True,
        )
    draw_params = params if is_function else lambda key: params
    has_default_dtype = dtype is None
    dtype = _checked_parameter_dtype(params, dtype, is_function=is_function)
    if roles is not None:
        check_roles(roles, jax.eval_shape(draw_params, jax.random.key(0)))
    if mu is not None:
        check_number("mu", mu)
    if L is not None:
        check_number("L", L, low=mu or 0.0)
    problem = FiniteSum(
        **data_fields(data, validation, test, dtype, batch_size, weights, sampling),
        name=name,
        sample_loss=loss,
        start=lambda key: jax.tree.map(lambda leaf: jnp.asarray(leaf, dtype), draw_params(key)),
        initial_per_worker=initial_per_worker,
        sharing=sharing,
        sample_scores=named_scores(accuracy, scores),
        roles=roles,
        activations=activations,
        constants=lambda: (mu, L),
        convex=mu is not None,
        dual=dual,
        l1=l1,
        has_default_dtype=has_default_dtype,
    )
    rows = len(problem.shards["count"])
    if sharing is not None and check_integer("sharing", sharing) and rows != 1:
        raise Conflict(
            "sharing",
            f"sharing = {sharing} gives all workers the same data, but data has separate entries "
            f"for {rows} workers. Pass the data of a single worker, or remove sharing.",
            got=sharing,
        )
    shapes = jax.eval_shape(problem.start, jax.random.key(0))
    sample = jax.tree.map(
        lambda leaf: jax.ShapeDtypeStruct(leaf.shape[2:], leaf.dtype), problem.shards["samples"]
    )
    for what, function in (("loss", loss), ("accuracy", accuracy)):
        if function is not None:
            _check_scalar(what, jax.eval_shape(function, shapes, sample))
    return problem


def _checked_parameter_dtype(
    params: PyTree, dtype: DTypeLike | None, *, is_function: bool
) -> np.dtype:
    """Validate the initial parameters, and return the dtype in which they are stored."""
    if is_function:
        leaves = jax.tree.leaves(jax.eval_shape(params, jax.random.key(0)))
    else:
        leaves = [np.asarray(leaf) for leaf in jax.tree.leaves(params)]
    if not leaves or not all(is_floating(leaf) for leaf in leaves):
        raise InvalidInput(
            "params", [str(leaf.dtype) for leaf in leaves], "a pytree of floating-point arrays"
        )
    widest = np.result_type(*(leaf.dtype for leaf in leaves))
    dtype = check_dtype(dtype or jax.dtypes.canonicalize_dtype(widest))
    if not is_function and not all(np.isfinite(leaf).all() for leaf in leaves):
        raise Conflict(
            "params", "The initial parameters contain NaN or infinity. All values must be finite."
        )
    return dtype


def _check_scalar(name: str, returned: PyTree) -> None:
    """Check that the user's function ``name`` has returned a scalar."""
    scalar = getattr(returned, "shape", None) == ()
    if not scalar or (name == "loss" and not is_floating(returned)):
        expected = "floating-point scalar" if name == "loss" else "scalar"
        raise Conflict(
            name,
            f"The {name} function must return one {expected} per sample, but it "
            f"returns {returned}.",
        )


def named_scores(accuracy: Callable | None, scores: Callable | None = None) -> Callable | None:
    """Combine ``accuracy`` and ``scores`` into one function that returns a dict."""
    if accuracy is None:
        return scores

    def all_scores(params: PyTree, sample: PyTree) -> dict[str, jax.Array]:
        others = scores(params, sample) if scores else {}
        return others | {"accuracy": accuracy(params, sample)}

    return all_scores


def data_fields(
    data: PyTree,
    validation: PyTree,
    test: PyTree,
    dtype: np.dtype,
    batch_size: int | None,
    weights: Weighting,
    sampling: Sampling,
) -> dict[str, Any]:
    """Validate a problem's data arguments, and return them as fields of ``FiniteSum``."""
    data, validation, test = with_same_column_order(data, validation, test)
    shards = stacked_shards(data, dtype)

    def held_out(name: str, samples: PyTree) -> PyTree:
        if samples is None:
            return None
        samples = without_users(samples)
        if isinstance(samples, list | tuple):
            check_single_set(name, samples, tree_index(shards["samples"], 0))
        return jax.tree.map(jnp.asarray, check_samples(name, as_columns(name, samples), dtype, 1))

    if batch_size is not None:
        # Shuffling draws without replacement, so every worker must be able to fill a batch.
        if sampling == "shuffle":
            limiting_worker = "smallest"
            max_batch_size = int(np.min(shards["count"]))
        else:
            limiting_worker = "largest"
            max_batch_size = int(np.max(shards["count"]))
        if check_integer("problem.batch_size", batch_size) > max_batch_size:
            allowed = (
                f"an integer from 1 to {max_batch_size}, "
                f"which is the size of the {limiting_worker} worker's data set"
            )
            raise InvalidInput(
                "problem.batch_size", batch_size, allowed, "Use a smaller batch size."
            )
    return {
        "shards": shards,
        "validation": held_out("validation", validation),
        "test": held_out("test", test),
        "dtype": dtype,
        "batch_size": batch_size,
        "weights": check_choice("problem.weights", weights, WEIGHTS),
        "sampling": check_choice("problem.sampling", sampling, SAMPLINGS),
    }
