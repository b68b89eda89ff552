"""The devices and the memory that PyTorch shares with JAX."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from functools import cache

import jax
import jax.core
import numpy as np
import torch

from decentral._internal import compat, gpus
from decentral._internal.arrays import default_device
from decentral.errors import Conflict, InvalidInput

# When JAX starts, it would otherwise reserve 75% of each GPU and leave too little for
# PyTorch's activations.
os.environ.setdefault(gpus.PREALLOCATE, "false")


def torch_device(device: jax.Device) -> torch.device:
    """Return the PyTorch device that shares its memory with a JAX device."""
    if device.platform == "cpu":
        return torch.device("cpu")
    if device.platform == "gpu" and torch.cuda.is_available():
        return torch.device("cuda", device.local_hardware_id)
    advice = f"{gpus.INSTALL_CUDA} To train on the CPU, set JAX_PLATFORMS=cpu."
    raise InvalidInput(
        "device", str(device), "a CPU, or a GPU that both JAX and PyTorch can use", advice
    )


def check_placement(module: torch.nn.Module) -> None:
    """Reject a module that is on an accelerator if it would be trained on the CPU."""
    accelerators = {parameter.device.type for parameter in module.parameters()} - {"cpu"}
    if not accelerators or default_device().platform != "cpu":
        return
    remedy = "Only CUDA GPUs are supported."
    if "cuda" in accelerators:
        remedy = f"{gpus.INSTALL_CUDA} Then set JAX_PLATFORMS=cuda,cpu, and run decentral doctor."
    raise Conflict(
        "module",
        f"The module is on a GPU ({min(accelerators)}), but it would be trained on JAX's device, "
        f"which is the CPU. {remedy} To train on the CPU, pass module.cpu().",
    )


def warn_of_preallocation(device: jax.Device) -> None:
    """Warn if JAX has reserved most of a GPU, which PyTorch needs for its activations."""
    gpus.warn_of_preallocation(device, "PyTorch")


def unreserved_bytes(device: jax.Device) -> float:
    """Return the memory of a GPU that is still available to PyTorch or to JAX's pool."""
    target = torch_device(device)
    with torch.cuda.device(target):
        torch.cuda.empty_cache()
    free, total = torch.cuda.mem_get_info(target)
    reserved = torch.cuda.memory_reserved(target) + (device.memory_stats() or {}).get(
        "pool_bytes", 0
    )
    # The other processes of a sweep may not have allocated their memory yet.
    return max(0.0, min(free, total / gpus.processes_per_gpu() - reserved))


@contextlib.contextmanager
def borrowed(device: jax.Device) -> Iterator[torch.device]:
    """Let PyTorch compute on a JAX device, after JAX's earlier work and before its later work.

    Each framework reuses memory as soon as its own CUDA stream no longer needs it, although PyTorch
    reads JAX's parameters and JAX reads PyTorch's gradients. PyTorch therefore launches its kernels
    on JAX's stream, which orders them without making the host wait.
    """
    target = torch_device(device)
    if target.type != "cuda":
        yield target
        return
    shared = _stream_of_jax(device)
    # PyTorch exports only tensors of the current device.
    with torch.cuda.device(target):
        own = torch.cuda.current_stream()
        # The user's loss may read tensors that were computed on PyTorch's own stream.
        shared.wait_stream(own)
        try:
            with torch.cuda.stream(shared):
                yield target
        finally:
            own.wait_stream(shared)


@cache
def _stream_of_jax(device: jax.Device) -> torch.cuda.Stream:
    """Return the stream on which JAX computes, which it tells only to a callback."""
    addresses = []
    ask = compat.buffer_callback(
        lambda context, *_: addresses.append(context.stream), jax.ShapeDtypeStruct((1,), np.float32)
    )
    with jax.core.eval_context(), jax.disable_jit(False):
        jax.jit(ask)(jax.device_put(np.zeros(1, np.float32), device)).block_until_ready()
    return torch.cuda.ExternalStream(addresses[0], torch_device(device))
