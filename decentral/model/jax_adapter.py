"""Models that are given as pure JAX functions."""

from __future__ import annotations

import hashlib
import inspect
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import SingleDeviceSharding

from decentral.data.checks import check_dtype
from decentral.engine.arrays import is_key
from decentral.engine.kernel import Kernel, shapes_like
from decentral.errors import Conflict, InvalidInput
from decentral.model import jax_observation
from decentral.model.base import ADDRESS, Model, array_digest, check_compute_dtype, micro_batch_key, scaled
from decentral.model.flops import Operations, gradient_operations
from decentral.model.layouts import Observation
from decentral.model.stages import Stages
from decentral.pytrees import PyTree


class JaxModel(Model):
    """A model that is given as pure JAX functions. The arguments are those of :func:`~decentral.problem.from_loss`."""

    is_traceable = True
    find_stages: Callable[[PyTree], Stages | None] | None = None
    """The function that builds the model's stages for an example batch, if it has any."""

    def __init__(
        self,
        loss: Callable,
        params: PyTree | Callable[[jax.Array], PyTree],
        *,
        state: PyTree = None,
        frozen: PyTree = None,
        evaluate: Callable | None = None,
        dtype: Any = None,
        compute_dtype: Any = None,
    ) -> None:
        if state is None and frozen is None:
            loss = _with_state_and_key(loss)
        _check_signature("loss", loss, ("params", "state", "batch", "key"), frozen)
        if evaluate is not None:
            _check_signature("evaluate", evaluate, ("params", "state", "batch"), frozen)
        self._loss, self._evaluate = loss, evaluate
        # A model that is a pytree may be callable too, as in Equinox.
        self._draw = params if callable(params) and jax.tree.leaves(params) == [params] else None
        shapes = (
            jax.eval_shape(self._draw, jax.random.key(0)) if self._draw else jax.tree.map(_as_array, params)
        )
        found = [leaf.dtype for leaf in jax.tree.leaves(shapes)]
        if not found or not all(jnp.issubdtype(each, jnp.floating) for each in found):
            advice = "Move values that are not trained, such as counters, from params to the argument state or frozen."
            raise InvalidInput("params", sorted(set(map(str, found))), "floating-point arrays", advice)
        widest = max(found, key=lambda each: each.itemsize)
        if compute_dtype is None and widest == jnp.bfloat16:
            compute_dtype = "bfloat16"
        # Small updates would vanish in 16-bit parameters, so the master copy has at least 32 bits.
        default = jax.dtypes.canonicalize_dtype(widest) if widest.itemsize > 2 else np.float32
        self.dtype, self.compute_dtype = check_dtype(dtype or default), check_compute_dtype(compute_dtype)
        self._params = None if self._draw else _cast(shapes, self.dtype)
        if not all(jnp.isfinite(leaf).all() for leaf in jax.tree.leaves(self._params)):
            raise Conflict(
                "params", "The initial parameters contain NaN or infinity. All values must be finite."
            )
        self._state = _cast(jax.tree.map(_as_array, state), self.dtype)
        self.frozen = _cast(jax.tree.map(_as_array, frozen), self.compute_dtype or self.dtype)
        self.frozen_parameters = sum(leaf.size for leaf in jax.tree.leaves(self.frozen))
        self._compiled: dict[Any, Any] = {}
        self._frozen_on: dict[Any, PyTree] = {}
        self._jitted_gradient, self._jitted_metrics = jax.jit(self.traced_gradient), jax.jit(self._metrics)

    def initial_params(self, key: jax.Array) -> PyTree:  # noqa: D102
        return self._params if self._draw is None else _cast(self._draw(key), self.dtype)

    def stages(self, batch: PyTree) -> Stages | None:  # noqa: D102
        return self.find_stages(self.as_input(batch)) if self.find_stages else None

    def initial_state(self) -> PyTree:  # noqa: D102
        return self._state

    def traced_gradient(
        self, params: PyTree, state: PyTree, batches: PyTree, key: jax.Array, frozen: PyTree
    ) -> tuple[jax.Array, PyTree, PyTree]:
        """Return the mean loss over the micro-batches, its gradient and the new non-trainable state. JAX can trace this method.

        The first axis of every leaf of ``batches`` runs over the micro-batches.
        """
        count = len(jax.tree.leaves(batches)[0])
        differentiated = jax.value_and_grad(self._training_loss, has_aux=True)
        if count == 1:
            (loss, state), gradient = differentiated(params, state, _first(batches), key, frozen)
            return loss, gradient, state

        def accumulate(carry, micro_batch):
            (total, state), (batch, index) = carry, micro_batch
            (loss, state), gradient = differentiated(
                params, state, batch, micro_batch_key(key, index), frozen
            )
            return (
                jax.tree.map(lambda so_far, new: so_far + new / count, total, (loss, gradient)),
                state,
            ), None

        zeros = jnp.zeros((), self.dtype), jax.tree.map(jnp.zeros_like, params)
        indices = jnp.arange(count, dtype=jnp.uint32)
        ((loss, gradient), state), _ = jax.lax.scan(accumulate, (zeros, state), (batches, indices))
        return loss, gradient, state

    def _call(self, function: Callable, params: PyTree, state: PyTree, batch: PyTree, *rest: Any) -> Any:
        """Call the user's loss or evaluation function as ``function(params, state, batch, *rest)``, and return its result.

        The parameters and the batch are first cast to the model's ``compute_dtype``. The last entry of ``rest`` must be the
        frozen (untrained) parameters. It is dropped if the model has none, because the user's function then does not expect it.
        """
        params, batch = _cast((params, batch), self.compute_dtype or self.dtype)
        return function(params, state, batch, *(rest[:-1] if self.frozen is None else rest))

    def _training_loss(
        self, params: PyTree, state: PyTree, batch: PyTree, key: jax.Array, frozen: PyTree
    ) -> tuple[jax.Array, PyTree]:
        returned = self._call(self._loss, params, state, batch, key, frozen)
        if not isinstance(returned, tuple | list) or len(returned) != 2:
            advice = "Even for a model without state, end the function with: return loss, state."
            raise Conflict(
                "loss",
                f"The loss function must return (loss, state), but it returns {_described(returned)}. {advice}",
            )
        loss, new = returned
        if jnp.shape(loss) != () or not jnp.issubdtype(jnp.result_type(loss), jnp.floating):
            advice = "Return the mean over the batch."
            raise Conflict(
                "loss", f"The loss must be a floating-point scalar, but it is {_described(loss)}. {advice}"
            )
        if jax.tree.map(jnp.shape, new) != jax.tree.map(jnp.shape, state) and (
            jax.tree.leaves(new) or jax.tree.leaves(state)
        ):
            raise Conflict(
                "state",
                f"The loss receives the state {_described(state)}, but returns the state {_described(new)}. "
                "Both must have the same structure and shapes. Pass the initial state as state=.",
            )
        stored = [
            value if is_key(old) else jnp.asarray(value, old.dtype)
            for value, old in zip(jax.tree.leaves(new), jax.tree.leaves(state), strict=True)
        ]
        return jnp.asarray(loss, self.dtype), jax.tree.structure(state).unflatten(stored)

    def _metrics(self, params: PyTree, state: PyTree, batch: PyTree, frozen: PyTree) -> dict[str, jax.Array]:
        if self._evaluate is None:
            return {"loss": self._training_loss(params, state, batch, jax.random.key(0), frozen)[0]}
        returned = self._call(self._evaluate, params, state, batch, frozen)
        metrics = dict(returned) if isinstance(returned, Mapping) else {"loss": returned}
        if "loss" not in metrics or any(_described(value)[-2:] != "[]" for value in metrics.values()):
            expected = 'the mean loss of the batch, or a dictionary of batch means that includes "loss"'
            raise Conflict(
                "evaluate",
                f"The evaluate function returns {_described(returned)}, but it must return {expected}.",
            )
        return {name: jnp.asarray(value, self.dtype) for name, value in metrics.items()}

    def _executable(self, function: Any, arguments: tuple, device: Any) -> Any:
        """Compile a jitted function for the shapes of ``arguments`` on ``device``, and return the cached executable.

        Because of the cache, estimating a gradient's memory and computing the gradient need only one compilation.
        """
        shapes = shapes_like((*arguments, self.frozen), SingleDeviceSharding(device))
        leaves, structure = jax.tree.flatten(shapes)
        key = function, structure, tuple(leaves), bool(jax.config.read("jax_enable_x64"))
        if key not in self._compiled:
            self._compiled[key] = function.lower(*shapes).compile()
        return self._compiled[key]

    def _run(self, function: Any, params: PyTree, state: PyTree, rest: tuple, device: Any) -> Any:
        # The parameters and the state always have the same shapes, and describing them at every call would be slow.
        leaves, structure = jax.tree.flatten(rest)
        key = function, device, structure, tuple((leaf.shape, leaf.dtype) for leaf in leaves)
        if key not in self._compiled:
            self._compiled[key] = self._executable(function, (params, state, *rest), device)
        if device not in self._frozen_on:
            self._frozen_on[device] = jax.device_put(self.frozen, device)
        return self._compiled[key](params, state, *rest, self._frozen_on[device])

    def gradient(  # noqa: D102
        self, params: PyTree, state: PyTree, batches: Sequence[PyTree], key: jax.Array, device: Any
    ) -> tuple[Any, PyTree, PyTree]:
        return self._run(self._jitted_gradient, params, state, (self._stacked(batches), key), device)

    def evaluate(self, params: PyTree, state: PyTree, batch: PyTree, device: Any) -> Mapping[str, Any]:  # noqa: D102
        return self._run(self._jitted_metrics, params, state, (self.as_input(batch),), device)

    def as_input(self, batch: PyTree) -> PyTree:
        """Return a batch with its floats cast to the parameters' dtype and its 64-bit integers cast to int32.

        The result does not depend on whether JAX's x64 mode is enabled.
        """

        def converted(leaf: np.ndarray) -> np.ndarray:
            if jnp.issubdtype(leaf.dtype, jnp.floating):
                return leaf.astype(self.dtype, copy=False)
            return leaf.astype(np.int32) if leaf.dtype.kind in "iu" and leaf.dtype.itemsize > 4 else leaf

        return jax.tree.map(converted, batch)

    def _stacked(self, batches: Sequence[PyTree]) -> PyTree:
        try:
            return self.as_input(jax.tree.map(lambda *leaves: np.stack(leaves), *batches))
        except ValueError:
            shapes = [_described(batch) for batch in batches]
            message = f"Accumulated micro-batches must have equal shapes, but they have {shapes}. Pad all samples to one length."
            raise Conflict("data", message) from None

    def _abstract_arguments(self, batches: Sequence[PyTree]) -> tuple:
        key = jax.eval_shape(lambda: jax.random.key(0))
        return shapes_like(
            (jax.eval_shape(self.initial_params, key), self._state, self._stacked(batches), key)
        )

    def _gradient_jaxpr(self, batch: PyTree) -> Any:
        return self._jitted_gradient.trace(*self._abstract_arguments([batch]), shapes_like(self.frozen)).jaxpr

    def check(self, batch: PyTree) -> None:  # noqa: D102
        params, state, batches, key = self._abstract_arguments([batch])
        batch, frozen = jax.eval_shape(_first, batches), shapes_like(self.frozen)
        if self._evaluate is not None:
            self._gradient_jaxpr(jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), batch))
            self._jitted_metrics.trace(params, state, batch, frozen)
            return
        kernel = Kernel(self._training_loss, params, state, batch, key, frozen)
        if kernel.reads(3) or not kernel.forwards(1):
            warnings.warn(
                "The loss draws random numbers or updates a state, but no evaluate function was given. The model is therefore "
                "evaluated in training mode, with dropout and batch statistics. Pass evaluate(params, state, batch).",
                stacklevel=5,
            )

    def observe(self, params: PyTree, batch: PyTree) -> Observation:  # noqa: D102
        return self._observe(params, self.as_input(batch), self.frozen)

    def outline(self, batch: PyTree) -> Observation:  # noqa: D102
        params = jax.eval_shape(self.initial_params, jax.random.key(0))
        return jax.eval_shape(self._observe, params, self.as_input(batch), self.frozen)

    @cached_property
    def _observe(self) -> Callable:
        def observe(params: PyTree, batch: PyTree, frozen: PyTree) -> Observation:
            return jax_observation.observe(
                lambda params: self._metrics(params, self._state, batch, frozen), params
            )

        return jax.jit(observe)

    def scale_initial_params(self, factors: PyTree) -> None:  # noqa: D102
        if draw := self._draw:
            self._draw = lambda key: scaled(draw(key), factors)
        else:
            self._params = scaled(self._params, factors)

    def working_bytes(self, batches: Sequence[PyTree], device: Any) -> float:  # noqa: D102
        executable = self._executable(self._jitted_gradient, self._abstract_arguments(batches), device)
        analysis = executable.memory_analysis()
        return 0.0 if analysis is None else float(analysis.temp_size_in_bytes + analysis.output_size_in_bytes)

    def operations(self, batch: PyTree) -> Operations:  # noqa: D102
        # The last inputs are the batch, the key and the frozen parameters.
        is_data = [True] * len(jax.tree.leaves(batch)) + [False] * (1 + len(jax.tree.leaves(self.frozen)))
        return gradient_operations(self._gradient_jaxpr(batch).jaxpr, is_data)

    def digest(self, batch: PyTree) -> str:  # noqa: D102
        params, state, batches, key = self._abstract_arguments([batch])
        one, frozen = jax.eval_shape(_first, batches), shapes_like(self.frozen)
        programs = (
            self._jitted_metrics.trace(params, state, one, frozen).jaxpr,
            jax.make_jaxpr(self.initial_params)(key),
        )
        return self.gradient_digest(batch) + _program_digest(programs, (self._params, self._state))

    def gradient_digest(self, batch: PyTree) -> str:
        """Return a hash that identifies how the model computes its gradient.

        The hash covers the frozen parameters and the JAX program that is traced for batches with the shapes of ``batch``.
        """
        return _program_digest([self._gradient_jaxpr(batch)], self.frozen)


def _program_digest(programs: Sequence[Any], values: PyTree) -> str:
    text = ADDRESS.sub("", "".join(str(program.jaxpr) for program in programs))
    return hashlib.sha256(
        (text + array_digest(([each.consts for each in programs], values))).encode()
    ).hexdigest()


def _with_state_and_key(loss: Callable) -> Callable:
    """Give a ``loss(params, batch)`` the full signature, and return any other value unchanged."""
    try:
        parameters = inspect.signature(loss).parameters.values()
    except (TypeError, ValueError):
        return loss
    if [parameter.kind for parameter in parameters] != [inspect.Parameter.POSITIONAL_OR_KEYWORD] * 2:
        return loss

    def stateless_loss(params, state, batch, key):
        return loss(params, batch), state

    return stateless_loss


def _check_signature(name: str, function: Any, arguments: tuple[str, ...], frozen: PyTree) -> None:
    arguments += () if frozen is None else ("frozen",)
    expected = f"a function {name}({', '.join(arguments)})"
    if not callable(function):
        raise InvalidInput(name, function, expected)
    try:
        signature = inspect.signature(function)
    except ValueError:
        return
    try:
        signature.bind(*arguments)
    except TypeError:
        advice = (
            " For a loss(params, sample) of one sample, use Problem.from_sample_loss."
            if name == "loss"
            else ""
        )
        raise Conflict(
            name, f"Expected {expected}, but the given function has the arguments {signature}.{advice}"
        ) from None


def _as_array(leaf: Any) -> Any:
    """Convert one leaf of the user's pytree to an array that the user cannot modify later.

    A JAX array is immutable, and is returned unchanged. Any other value is copied to a new NumPy array.
    """
    return leaf if isinstance(leaf, jax.Array) else np.array(leaf)


def _cast(tree: PyTree, dtype: Any) -> PyTree:
    """Return a pytree with all leaves converted to JAX arrays, and the floating-point ones cast to ``dtype``."""
    return jax.tree.map(
        lambda leaf: jnp.asarray(leaf, dtype if jnp.issubdtype(leaf.dtype, jnp.floating) else None), tree
    )


def _first(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: leaf[0], tree)


def _described(tree: PyTree) -> str:
    """Describe a pytree by the dtypes and shapes of its leaves, such as ``{'mean': 'float32[3]'}``."""

    def described(leaf: Any) -> str:
        is_numeric = hasattr(leaf, "dtype") or isinstance(leaf, int | float)
        return f"{jnp.result_type(leaf)}{list(jnp.shape(leaf))}" if is_numeric else type(leaf).__name__

    return str(jax.tree.map(described, tree))
