"""The switch for a GPU's fused kernels, which hide their FLOPs and have no second derivative."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import jax

from decentral._internal.arrays import default_device

_OLDEST_COMPUTE_CAPABILITY = 8.0
"""That of the A100. cuDNN has no fused attention for older GPUs."""

# Unlike a context variable, this is part of the key under which JAX caches a trace.
_is_allowed = jax.make_user_context(default_value=True)


@contextlib.contextmanager
def without_fused_kernels() -> Iterator[None]:
    """Trace the built-in networks as a CPU computes them."""
    with _is_allowed(False):
        yield


def may_use_fused_kernels() -> bool:
    """Return whether the code that is being traced may call cuDNN's fused kernels."""
    device = default_device()
    if not _is_allowed.value or "cuda" not in device.client.platform_version:
        return False
    return float(device.compute_capability) >= _OLDEST_COMPUTE_CAPABILITY
