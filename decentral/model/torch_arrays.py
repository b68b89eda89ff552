"""The exchange of arrays, devices and random numbers between JAX and PyTorch."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import torch

from decentral.data.datasets import seeded_globally
from decentral.errors import InvalidInput

_XLA_ALIGNMENT = 64


def to_numpy(tensor: torch.Tensor) -> np.ndarray:
    """Convert a tensor on any device to a NumPy array."""
    return tensor.detach().cpu().contiguous().numpy()


def dense_gradient(parameter: torch.Tensor) -> torch.Tensor:
    """Return the gradient of a tensor, or zeros if the backward pass has not reached it."""
    return torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.detach().to_dense()


def to_jax(tensor: torch.Tensor, device: Any) -> jax.Array:
    """Convert a PyTorch tensor to a JAX array that shares its memory, copying only if it is non-contiguous or misaligned."""
    flat = tensor.contiguous().view(-1)
    flat = flat.clone() if flat.data_ptr() % _XLA_ALIGNMENT else flat
    return jax.dlpack.from_dlpack(flat.view(tensor.shape), device=device)


def default_device() -> Any:
    """Return the device on which JAX creates arrays."""
    chosen = jax.config.jax_default_device  # pyright: ignore[reportAttributeAccessIssue]
    return jax.local_devices(backend=chosen)[0] if chosen is None or isinstance(chosen, str) else chosen


def torch_device(device: Any) -> torch.device:
    """Return the PyTorch device that shares its memory with a JAX device."""
    if device.platform == "cpu":
        return torch.device("cpu")
    if device.platform == "gpu" and torch.cuda.is_available():
        return torch.device("cuda", device.local_hardware_id)
    advice = "Install PyTorch with CUDA, or set JAX_PLATFORMS=cpu."
    raise InvalidInput("device", str(device), "a CPU, or a GPU that both JAX and PyTorch can use", advice)


@jax.jit
def seed_of(key: jax.Array) -> jax.Array:
    """Derive PyTorch's seed from a JAX random key."""
    return jax.random.bits(key, dtype=jnp.uint32)


@contextlib.contextmanager
def seeded(seed: int, device: torch.device) -> Iterator[None]:
    """Return a context manager that seeds the global random generators of Python, NumPy and PyTorch, and then restores them.

    This makes the randomness of a forward pass on ``device``, such as dropout, reproducible.
    """
    with seeded_globally(seed), contextlib.ExitStack() as stack:
        # This is torch.manual_seed(seed), except that it leaves the generators of other devices alone.
        torch.default_generator.manual_seed(seed)
        if device.type == "cuda":
            stack.enter_context(torch.random.fork_rng([device.index]))
            torch.cuda.default_generators[device.index].manual_seed(seed)
        yield
