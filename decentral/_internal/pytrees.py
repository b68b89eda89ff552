"""Frozen dataclasses that are JAX pytrees, with traced fields and static fields."""

from __future__ import annotations

import dataclasses
import re
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar, dataclass_transform

import jax
import numpy as np

from decentral.errors import InvalidInput, checks_keywords

Class = TypeVar("Class", bound=type)

PyTree = Any

_POSITIONS = (jax.tree_util.SequenceKey, jax.tree_util.FlattenedIndexKey)


def static(default: Any = dataclasses.MISSING, *, kw_only: Any = dataclasses.MISSING) -> Any:
    """Declare a field that stays an ordinary Python value when JAX traces the object.

    A static field can be used as a size or in an ``if``. It must be hashable, and each new value
    compiles the program again.

    Args:
        default: The default value of the field. Without one, the field is required.
        kw_only: Whether the field can only be passed by keyword, as in ``dataclasses.field``.

    Returns:
        A dataclass field for a class that is decorated with ``pytree``.
    """
    return dataclasses.field(default=default, metadata={"static": True}, kw_only=kw_only)


def converted(
    *,
    converter: Callable,
    default: Any = dataclasses.MISSING,
    default_factory: Any = dataclasses.MISSING,
    kw_only: bool = False,
    is_static: bool = True,
) -> Any:
    """Declare a field of an algorithm that holds ``converter(argument)``.

    Type checkers know this parameter's name.
    """
    metadata = {"static": is_static, "converter": converter}
    return dataclasses.field(
        default=default, default_factory=default_factory, metadata=metadata, kw_only=kw_only
    )  # type: ignore[call-overload]


def is_static_field(field: dataclasses.Field) -> bool:
    """Return whether a dataclass field stays a Python value instead of being traced by JAX."""
    if "static" in field.metadata:
        return field.metadata["static"]
    # Annotations may be unevaluated strings, so all of them are compared as text.
    text = field.type.__name__ if type(field.type) is type else str(field.type)
    text = re.sub(r"Literal\[.*?\]", "str", text)
    names = set(re.findall(r"\w+", text)) - {
        "typing",
        "Optional",
        "Union",
        "None",
        "tuple",
        "Tuple",
    }
    return bool(names) and names <= {"int", "bool", "str"}


@dataclass_transform(frozen_default=True, field_specifiers=(dataclasses.field, static, converted))
def pytree(cls: Class) -> Class:
    """Make a class a frozen dataclass and register it as a JAX pytree.

    Each field is either static or traced:

    - A static field stays a Python value, and changing it compiles the program again. Fields that
      are declared with :func:`static` are static. So are fields annotated as ``int``, ``bool``,
      ``str`` or ``Literal``, including optional ones and tuples.
    - All other fields are traced. They are the leaves of the pytree, and changing their values
      needs no new compilation.

    To have a field traced although it is annotated as ``int``, declare it
    with ``dataclasses.field(metadata={"static": False})``.

    The class may validate its fields in ``__post_init__``. That method never sees traced values,
    because it is skipped when JAX rebuilds an object from its leaves. This is a difference
    from ``jax.tree_util.register_dataclass``.
    """
    cls = dataclasses.dataclass(frozen=True)(cls)
    fields = dataclasses.fields(cls)
    traced_names = [field.name for field in fields if not is_static_field(field)]
    static_names = [field.name for field in fields if is_static_field(field)]

    def flatten(instance):
        children = [
            (jax.tree_util.GetAttrKey(name), getattr(instance, name)) for name in traced_names
        ]
        return children, tuple(getattr(instance, name) for name in static_names)

    def unflatten(static_values, children):
        instance = object.__new__(cls)
        for name, value in (
            *zip(static_names, static_values, strict=True),
            *zip(traced_names, children, strict=True),
        ):
            object.__setattr__(instance, name, value)
        return instance

    jax.tree_util.register_pytree_with_keys(cls, flatten, unflatten)
    return checks_keywords(cls)


@pytree
class PerWorker:
    """A hyperparameter with one value per worker, for any traced field of an algorithm.

    The methods that take a state see only the value of their own worker.
    ``PerWorker(numpy.arange(n))`` gives each worker its index. A server sees the value of the
    worker that it serves.

    Args:
        values: An array whose first axis has one entry per worker. Integers and booleans
            keep their type.

    Example:
        >>> import decentral
        >>> method = decentral.A2CiD2(0.02, eta=decentral.PerWorker([0.1, 0.1, 0.5, 0.5]))
        >>> result = decentral.simulate(
        ...     decentral.problem.quadratic(n=4, d=3), "ring", method, stop=10.0
        ... )
    """

    values: Any

    def __post_init__(self) -> None:
        values = np.asarray(self.values)
        if values.dtype.kind not in "biuf" or not values.ndim or not np.isfinite(values).all():
            raise InvalidInput(
                "values", self.values, "an array of finite numbers, with one entry per worker"
            )
        object.__setattr__(self, "values", values)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PerWorker) and np.array_equal(self.values, other.values)

    def __hash__(self) -> int:
        return hash(np.shape(self.values))


def is_per_worker(node: object) -> bool:
    """Return whether a node of a pytree is a ``PerWorker``."""
    return isinstance(node, PerWorker)


def named_leaves(tree: PyTree) -> dict[str, Any]:
    """Return the leaves in order, by paths such as ``"worker/optimizer/mu"``.

    A path omits positions in tuples and lists, because a stateless step of an optimizer, such as
    clipping, changes them. Leaves that would share a path get the suffixes ``#1``, ``#2``, etc.
    """
    leaves = {}
    repetitions = Counter()
    for keys, leaf in jax.tree.leaves_with_path(tree):
        names = [key for key in keys if not isinstance(key, _POSITIONS)]
        path = stem = jax.tree_util.keystr(tuple(names), simple=True, separator="/")
        while path in leaves:
            repetitions[stem] += 1
            path = f"{stem}#{repetitions[stem]}"
        leaves[path] = leaf
    return leaves


def with_own_arrays(tree: PyTree) -> PyTree:
    """Copy the NumPy arrays in a user's pytree, so that later edits change no result."""
    if not any(isinstance(leaf, np.ndarray) for leaf in jax.tree.leaves(tree)):
        return tree
    return jax.tree.map(lambda leaf: leaf.copy() if isinstance(leaf, np.ndarray) else leaf, tree)


def of_worker(tree: PyTree, worker: int | jax.Array) -> PyTree:
    """Replace each ``PerWorker`` in a pytree by one worker's value."""
    return jax.tree.map(
        lambda node: node.values[worker] if is_per_worker(node) else node,
        tree,
        is_leaf=is_per_worker,
    )


class ForEvaluation(NamedTuple):
    """A part of a state that a real worker would not store, because only the metrics read it.

    It counts neither as the algorithm's memory nor as a download after an outage.

    Attributes:
        value: A pytree of arrays.
    """

    value: PyTree


class Header(NamedTuple):
    """A part of a message that costs no simulated bytes, like the address of its sender."""

    value: PyTree


def without(kind: type, tree: PyTree) -> PyTree:
    """Return a pytree in which each node of the class ``kind`` is replaced by None."""

    def is_kind(node: object) -> bool:
        return isinstance(node, kind)

    return jax.tree.map(lambda node: None if is_kind(node) else node, tree, is_leaf=is_kind)
