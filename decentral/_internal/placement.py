"""The switch of JAX's default device to the CPU, for work that is too small for an accelerator.

``executor/choice.py`` decides which runs are that small. Nothing here has an effect on a machine
without an accelerator, or if the user has chosen a device.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, TypeVar

import jax
import numpy as np
from jax.core import Tracer

from decentral._internal import ranks
from decentral._internal.arrays import default_device, host_device, is_key
from decentral._internal.pytrees import PyTree

Value = TypeVar("Value")

_is_switched = ContextVar("is_switched", default=False)
"""Whether :func:`on_host`, and not the user, has made the CPU the default device."""


def has_accelerator() -> bool:
    """Return whether JAX computes on another device than the CPU unless it is told otherwise."""
    return jax.local_devices()[0] != host_device()


def may_choose_device() -> bool:
    """Return whether there is an accelerator, and the user's settings leave the device open."""
    config: Any = jax.config
    if config.jax_platforms or config.values.get("jax_platform_name") or not has_accelerator():
        return False
    chosen = config.jax_default_device
    return ranks.count() == 1 and (
        chosen is None or (_is_switched.get() and chosen == host_device())
    )


@contextlib.contextmanager
def on_host(is_wanted: bool = True) -> Iterator[None]:
    """Compute a block on the CPU if that is wanted, and otherwise on the accelerator.

    An inner block overrules an outer one, so a run's device does not depend on its caller.
    """
    if not may_choose_device():
        yield
        return
    token = _is_switched.set(is_wanted)
    try:
        with jax.default_device(host_device() if is_wanted else None):
            yield
    finally:
        _is_switched.reset(token)


def on_present_device(function: Callable[[], Value]) -> Callable[[], Value]:
    """Return a function that is called later, but still computes where the present block does."""
    return on_host()(function) if _is_switched.get() else function


def is_pinned_to_accelerator(tree: PyTree) -> bool:
    """Return whether the user has committed an array to an accelerator with ``jax.device_put``."""
    leaves = jax.tree.leaves(tree) if has_accelerator() else []
    return any(_is_elsewhere(leaf, host_device()) and leaf.committed for leaf in leaves)


def on_default_device(tree: PyTree) -> PyTree:
    """Copy the arrays that were created on another device, which JAX would do in every call."""
    if not has_accelerator():
        return tree
    device = default_device()

    def moved(leaf: Any) -> Any:
        if not _is_elsewhere(leaf, device):
            return leaf
        if is_key(leaf):
            data = moved(jax.random.key_data(leaf))
            return jax.random.wrap_key_data(data, impl=jax.random.key_impl(leaf))
        # Naming the device would commit the copy to it, unlike the other arrays of a run.
        return jax.device_put(np.asarray(leaf))

    return jax.tree.map(moved, tree)


def device_name() -> str:
    """Return the default device as ``"cpu"``, or with its model as in ``"gpu: NVIDIA H200"``."""
    device = default_device()
    return "cpu" if device.platform == "cpu" else f"{device.platform}: {device.device_kind}"


def _is_elsewhere(leaf: Any, device: jax.Device) -> bool:
    is_concrete = isinstance(leaf, jax.Array) and not isinstance(leaf, Tracer)
    return is_concrete and leaf.devices() != {device}
