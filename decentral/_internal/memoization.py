"""Caches in memory that last until the current public call ends."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Hashable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache, wraps
from typing import Any, TypeVar

from decentral.errors import collected_warnings, warn

Value = TypeVar("Value")

KEPT_PROGRAMS = 16
"""The number of compiled programs that one call keeps in memory, with their data."""
_caches_of_call: ContextVar[dict[Callable, Callable] | None] = ContextVar(
    "caches_of_call", default=None
)


@dataclass(frozen=True, eq=False)
class SameObject:
    """A key that stands for one particular object, such as a table, which may not be hashable.

    Unlike an ``id``, it keeps the object alive, so no later object can get the same key.
    """

    value: object

    def __hash__(self) -> int:
        return object.__hash__(self.value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, SameObject) and other.value is self.value


@contextlib.contextmanager
def fresh_caches() -> Iterator[None]:
    """Give a block its own caches, and drop them at its end."""
    token = _caches_of_call.set({})
    try:
        yield
    finally:
        _caches_of_call.reset(token)


def is_in_call() -> bool:
    """Return whether a function such as ``simulate`` is running and has entered ``within_call``."""
    return _caches_of_call.get() is not None


def cached_per_call(
    function: Callable[..., Value], size: int = KEPT_PROGRAMS
) -> Callable[..., Value]:
    """Cache the last ``size`` results of a function until the current public call ends.

    Outside of one, nothing is cached.
    """

    @wraps(function)
    def cached(*arguments: Hashable) -> Value:
        caches = _caches_of_call.get()
        if caches is None:
            return function(*arguments)
        if function not in caches:
            caches[function] = lru_cache(size)(function)
        return caches[function](*arguments)

    return cached


def results_about(owner: object) -> dict[Hashable, Any]:
    """Return a dictionary for small results about an object, which lasts until the call ends.

    Unlike :func:`cached_per_call`, it forgets no entry and does not keep the object alive.
    """
    by_owner = _results_by_owner()
    # A new object can get the address of a deleted one.
    if id(owner) not in by_owner or by_owner[id(owner)][0]() is not owner:
        by_owner[id(owner)] = weakref.ref(owner), {}
    return by_owner[id(owner)][1]


@cached_per_call
def _results_by_owner() -> dict[int, tuple[weakref.ref, dict[Hashable, Any]]]:
    return {}


def once_per_structure(function: Callable[..., Value]) -> Callable[..., Value]:
    """Let a call evaluate ``function(problem, *pytrees)`` once for all values of the leaves.

    For example, the trials of a search share the shapes of their states. Each of them gets the
    warnings, and errors are not cached.
    """

    @wraps(function)
    def cached(problem: object, *pytrees: object) -> Value:
        import jax

        leaves, structure = jax.tree.flatten(pytrees)
        # Only the text of a structure distinguishes static values such as 1 and 1.0.
        types = str(structure), *map(_type_of, leaves), jax.config.read("jax_enable_x64")
        key = function, structure, types
        results = results_about(problem)
        if key not in results:
            with collected_warnings() as caught:
                results[key] = function(problem, *pytrees), caught
        value, caught = results[key]
        for warning in caught:
            warn(warning)
        return value

    return cached


def _type_of(leaf: Any) -> Hashable:
    """Return what a trace sees of a number or an array. Other leaves never compare as equal."""
    if hasattr(leaf, "shape") and hasattr(leaf, "dtype"):
        return type(leaf), leaf.shape, leaf.dtype
    return type(leaf) if isinstance(leaf, int | float) else object()
