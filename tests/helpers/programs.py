"""Lets tests share the executors' programs, which the package traces again in every call in case the user has edited code."""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable

from jax._src.interpreters import mlir

from decentral._internal import cache

SHARED_MODULES = ("decentral.executor", "decentral.problem.evaluation")
KEPT_PROGRAMS = 64

are_shared = False
"""Whether the current test shares programs. tests/conftest.py sets it."""

_cached_per_call = cache.cached_per_call
_new_context = getattr(mlir, "make_ir_context", None)


def install() -> None:
    """Replace the package's decorator, which must happen before the executors are imported."""
    cache.cached_per_call = _cached_between_calls
    if _new_context is not None:
        mlir.make_ir_context = lambda: _shared_context() if are_shared else _new_context()


@functools.cache
def _shared_context():
    """Return one MLIR context for many programs, because creating one takes longer than lowering a small program."""
    return _new_context()


def stop_sharing() -> None:
    """Return to what users get, and release the constants that the shared context holds."""
    global are_shared
    are_shared = False
    _shared_context.cache_clear()


def _cached_between_calls(function: Callable) -> Callable:
    per_call = _cached_per_call(function)
    is_trace_token = function is object  # It keeps JAX from reusing its own traces within the user's code.
    if not (is_trace_token or function.__module__.startswith(SHARED_MODULES)):
        return per_call
    shared = functools.lru_cache(KEPT_PROGRAMS)(function)

    @functools.wraps(function)
    def cached(*arguments: Hashable):
        return shared(*arguments) if are_shared else per_call(*arguments)

    return cached
