"""The differences in how code is traced and compiled for a GPU."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import jax

from decentral._internal.arrays import default_device, default_platform

WITH_CONVOLUTION_GRAPHS = {
    "xla_gpu_enable_command_buffer": (
        "FUSION,CUBLAS,CUBLASLT,CUDNN,CUSTOM_CALL,DYNAMIC_SLICE_FUSION,CONDITIONAL,CONVOLUTION"
    )
}
"""The compiler options with which XLA's CUDA graphs do not end at each convolution."""
WITHOUT_CUDA_GRAPHS = {"xla_gpu_enable_command_buffer": ""}
"""The options for a program that may read PyTorch's memory.

XLA has failed to update the addresses of the copies in the CUDA graph of such a program.
"""
_OLDEST_COMPUTE_CAPABILITY = 8.0
"""That of the A100. cuDNN has no fused attention for older GPUs."""

# Unlike context variables, these are part of the key under which JAX caches a trace.
_is_allowed = jax.make_user_context(default_value=True)
_is_in_waves = jax.make_user_context(default_value=False)


@contextlib.contextmanager
def without_fused_kernels() -> Iterator[None]:
    """Trace without fused kernels, which hide their FLOPs and have no second derivative."""
    # A CPU has none, and another context would make it trace the model a second time.
    with contextlib.nullcontext() if default_platform() == "cpu" else _is_allowed(False):
        yield


def may_use_fused_kernels() -> bool:
    """Return whether the code that is being traced may call cuDNN's fused kernels."""
    device = default_device()
    if not _is_allowed.value or "cuda" not in device.client.platform_version:
        return False
    return float(device.compute_capability) >= _OLDEST_COMPUTE_CAPABILITY


def tracing_waves() -> contextlib.AbstractContextManager:
    """Return the context in which the batched executor traces its events under ``vmap``."""
    return contextlib.nullcontext() if default_platform() == "cpu" else _is_in_waves(True)


def is_tracing_waves() -> bool:
    """Return whether the code that is being traced computes many workers at once on a GPU."""
    return _is_in_waves.value
