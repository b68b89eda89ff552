"""Conversions of the arrays that executors store: states, gradients and messages."""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal
from jax.typing import DTypeLike

from decentral._internal.host_memory import total_bytes
from decentral._internal.pytrees import PyTree
from decentral.errors import InvalidInput


def host_device() -> jax.Device:
    """Return this process's CPU, or its first accelerator if ``JAX_PLATFORMS`` excludes the CPU."""
    try:
        return jax.local_devices(backend="cpu")[0]
    except RuntimeError:
        return jax.local_devices()[0]


def to_device(value: Any, dtype: DTypeLike | None = None) -> jax.Array:
    """Copy a concrete array to the device.

    Unlike ``jnp.array``, this compiles no program for each new shape.
    """
    return jax.device_put(np.array(value, dtype))


def is_key(leaf: Any) -> bool:
    """Return whether an array or a shape has the dtype of typed JAX random keys."""
    return hasattr(leaf, "dtype") and jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def is_floating(leaf: Any) -> bool:
    """Return whether an array or a shape has real floating-point values."""
    return jnp.issubdtype(leaf.dtype, jnp.floating)


def is_inexact(leaf: Any) -> bool:
    """Return whether an array or a shape has real or complex floating-point values."""
    return jnp.issubdtype(leaf.dtype, jnp.inexact)


def tree_index(tree: PyTree, index: Any) -> PyTree:
    """Index the first axis of every leaf. The index None adds such an axis."""
    return jax.tree.map(lambda leaf: leaf[index], tree)


def tree_stack(trees: Sequence[PyTree]) -> PyTree:
    """Stack the leaves of several trees along a new first axis."""
    return jax.tree.map(lambda *leaves: jnp.stack(leaves), *trees)


def tree_zeros_like(tree: PyTree) -> PyTree:
    """Return zeros with the shapes and dtypes of a tree."""
    return jax.tree.map(jnp.zeros_like, tree)


def leading_size(tree: PyTree) -> int:
    """Return the length of the first axis, which all leaves share."""
    return len(jax.tree.leaves(tree)[0])


def shapes_from(initial: Callable[[jax.Array], PyTree]) -> PyTree:
    """Return the shapes and dtypes that a function of a random key gives, by tracing it."""
    return jax.eval_shape(initial, jax.random.key(0))


def unwrap_keys(tree: Any) -> Any:
    """Replace typed random keys by their uint32 data, which NumPy can hold."""
    return jax.tree.map(lambda leaf: jax.random.key_data(leaf) if is_key(leaf) else leaf, tree)


def wrap_keys(tree: Any, like: Any) -> Any:
    """Invert :func:`unwrap_keys`: restore a typed key wherever ``like`` has one."""

    def wrapped(leaf, original):
        if not is_key(original):
            return leaf
        return jax.random.wrap_key_data(
            leaf, impl=jax.random.key_impl(jnp.zeros((), original.dtype))
        )

    return jax.tree.map(wrapped, tree, like)


def check_storable(name: str, value: Any, like: Any, advice: str) -> None:
    """Check that ``value`` fits the shapes and dtypes of ``like`` without truncation.

    Floats may be rounded and 64-bit integers narrowed to 32 bits, because JAX's x64
    mode produces both.
    """
    structure = jax.tree.structure(value)
    expected = jax.tree.structure(like)
    if structure != expected:
        raise InvalidInput(
            name, structure, f"the same pytree structure as the initial value, {expected}", advice
        )
    for (path, leaf), stored in zip(
        jax.tree.leaves_with_path(value), jax.tree.leaves(like), strict=True
    ):
        if not hasattr(leaf, "dtype"):
            leaf = jnp.asarray(leaf)
        if leaf.shape != stored.shape or not _is_castable(leaf, stored.dtype):
            raise InvalidInput(
                f"{name}{jax.tree_util.keystr(path)}",
                f"{leaf.dtype}{list(leaf.shape)}",
                f"{stored.dtype}{list(stored.shape)}, the dtype and shape of the initial value",
                advice,
            )


def _is_castable(leaf: Any, dtype: np.dtype) -> bool:
    """Return whether an array may be converted to ``dtype``, which excludes floats to integers."""
    if leaf.dtype == dtype:
        return True
    if is_key(leaf):
        return False
    if is_floating(leaf):
        return jnp.issubdtype(dtype, jnp.inexact)
    if jnp.issubdtype(leaf.dtype, jnp.complexfloating):
        return jnp.issubdtype(dtype, jnp.complexfloating)
    if jnp.issubdtype(leaf.dtype, jnp.integer) and jnp.issubdtype(dtype, jnp.integer):
        # Any integer is assumed to fit into 32 bits. A weakly typed array comes from
        # a Python number.
        return (
            dtype.itemsize >= 4
            or getattr(leaf, "weak_type", False)
            or np.can_cast(leaf.dtype, dtype)
        )
    # In the remaining cases, an integer or a boolean may become any number.
    return jnp.issubdtype(dtype, jnp.number)


def as_stored(value: Any, element: Any, op: str, bank: str) -> Any:
    """Check the result of the event ``op``, and cast it to the dtypes of a bank's ``element``."""
    advice = (
        f"The event {op!r} returned this value. The structure, shapes and dtypes that init returns "
        "must not change. For example, a value that becomes a float must start as 0.0, not as 0."
    )
    name = "state" if bank.partition(":")[0] in ("worker", "server", "stage") else bank
    check_storable(name, value, element, advice)
    return jax.tree.map(
        lambda leaf, like: leaf if is_key(leaf) else jnp.asarray(leaf, like.dtype), value, element
    )


def element_of(bank: Any) -> Any:
    """Return the shapes and dtypes of one state in a bank, which stacks states along axis 0."""
    return jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape[1:], leaf.dtype), bank)


def as_inexact(tree: Any, dtype: DTypeLike) -> Any:
    """Cast integer and boolean leaves to the float type ``dtype``, so that they can be averaged."""
    return jax.tree.map(
        lambda leaf: (
            leaf if jnp.issubdtype(jnp.result_type(leaf), jnp.inexact) else jnp.asarray(leaf, dtype)
        ),
        tree,
    )


def precise_matmul(left: jax.Array | np.ndarray, right: jax.Array | np.ndarray) -> jax.Array:
    """Return ``left @ right`` in full precision.

    By default, a GPU rounds float32 operands to 10 bits of mantissa (TF32).
    """
    return jnp.matmul(left, right, precision="highest")


def default_device() -> jax.Device:
    """Return the device on which JAX creates arrays."""
    chosen = jax.config.jax_default_device  # pyright: ignore[reportAttributeAccessIssue]
    if chosen is None or isinstance(chosen, str):
        return jax.local_devices(backend=chosen)[0]
    return chosen


def default_platform() -> str:
    """Return the kind of :func:`default_device`, such as ``"cpu"`` or ``"gpu"``."""
    chosen = jax.config.jax_default_device  # pyright: ignore[reportAttributeAccessIssue]
    return jax.default_backend() if chosen is None else default_device().platform


DATA_SHARE = 0.25
"""The share of a device's memory that copies of the data may take."""


def data_capacity_bytes() -> float:
    """Return how many bytes of data may be copied to JAX's default device.

    The limit follows from the total memory and not from the free memory, so that every run on a
    machine takes the same path, and rounds in the same way.
    """
    report = default_device().memory_stats() or {}
    return DATA_SHARE * min(report.get("bytes_limit", math.inf), total_bytes())


ADDRESS = re.compile(r"0x[0-9a-f]+")


def array_digest(tree: PyTree) -> str:
    """Return a hash of the structure and the values of a pytree of arrays."""
    leaves, structure = jax.tree.flatten(unwrap_keys(tree))
    digest = hashlib.sha256(ADDRESS.sub("", str(structure)).encode())
    for leaf in leaves:
        digest.update(np.ascontiguousarray(leaf).reshape(-1).view(np.uint8).data)
    return digest.hexdigest()


def program_digest(program: ClosedJaxpr) -> str:
    """Return a hash of a traced program and all its constants, including nested ones."""
    text = ADDRESS.sub("", str(program.jaxpr))
    return hashlib.sha256((text + array_digest(list(_constants(program)))).encode()).hexdigest()


def numbers_digest(programs: Sequence[ClosedJaxpr]) -> str:
    """Return a hash of the floating-point constants in programs, whatever their operations are.

    Zeros, ones and infinities do not count, because they come and go with the way of computing.
    """
    numbers = set()
    for program in programs:
        for constant in _constants(program, with_literals=True):
            dtype = constant.dtype if hasattr(constant, "dtype") else np.result_type(constant)
            if not jnp.issubdtype(dtype, jnp.floating):
                continue
            if np.ndim(constant):
                numbers.add(array_digest([constant]))
            elif np.isfinite(number := float(constant)) and abs(number) not in (0, 1):
                numbers.add(f"{number:.6g}")
    return hashlib.sha256(repr(sorted(numbers)).encode()).hexdigest()[:16]


def _constants(value: Any, with_literals: bool = False) -> Iterator[Any]:
    yield from getattr(value, "consts", ())
    for equation in getattr(value, "eqns", ()):
        if with_literals:
            yield from (each.val for each in equation.invars if isinstance(each, Literal))
        for parameter in jax.tree.leaves(equation.params):
            if isinstance(parameter, ClosedJaxpr | Jaxpr):
                yield from _constants(parameter, with_literals)


def share_of(weight: jax.Array, total: jax.Array) -> jax.Array:
    """Return ``weight / total``, or zero if both are zero."""
    return weight / jnp.where(total == 0, 1, total)


def zero_if_weightless(tree: PyTree, weight: Any) -> PyTree:
    """Replace a loss or a gradient of weight zero with zeros, because it may be NaN."""
    return jax.tree.map(lambda leaf: jnp.where(weight == 0, jnp.zeros_like(leaf), leaf), tree)


def size_in_bytes(leaf: jax.Array | jax.ShapeDtypeStruct | ShapedArray) -> int:
    """Return the size in bytes of an array or a ``jax.ShapeDtypeStruct``."""
    return leaf.size * leaf.dtype.itemsize


class WithLoss(NamedTuple):
    """A gradient or error on its way to earlier stages, with the batch's loss and weights.

    These numbers are part of the message's header, whose size is not counted.
    """

    message: Any
    weights: jax.Array
    loss: jax.Array


def size_of(tree: PyTree) -> int:
    """Return the total size in bytes of a tree of arrays or shapes."""
    tree = tree.message if isinstance(tree, WithLoss) else tree
    return int(sum(map(size_in_bytes, jax.tree.leaves(tree))))
