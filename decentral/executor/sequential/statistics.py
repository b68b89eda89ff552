"""Statistics of the workers' models that are accumulated one worker at a time."""

from __future__ import annotations

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.arrays import is_key
from decentral.executor.sequential.store import Buffer


def readable(value: Any, device: Any) -> Any:
    """Return a version of the array ``value`` on ``device``, so that arrays from different devices can be combined there.

    If the device is a CPU, the result is a NumPy view, which needs neither a copy nor a compilation.
    """
    return np.asarray(value) if device.platform == "cpu" else jax.device_put(value, device)


class Moments:
    """The running mean of the workers' models and their mean squared distance from that mean, by Welford's online method.

    Args:
        structure: The tree structure of a model.
        device: The device on which the mean is kept.
    """

    def __init__(self, structure: Any, device: Any) -> None:
        self._structure, self._device, self._count, self._squares = structure, device, 0, 0.0
        self._leaves: list[Any] = []
        self._common: list[Buffer | None] = []

    def add(self, model: list[Buffer]) -> None:
        """Update the running mean and the sum of squared deviations with one more worker's model."""
        self._count += 1
        if self._count == 1:
            self._leaves, self._common = (
                [readable(buffer.value, self._device) for buffer in model],
                list(model),
            )
            return
        for k, buffer in enumerate(model):
            if buffer is self._common[k]:
                continue
            self._common[k], difference = None, readable(buffer.value, self._device) - self._leaves[k]
            self._squares += _squared_norm(difference) * (1 - 1 / self._count)
            difference /= self._count
            difference += self._leaves[k]
            self._leaves[k] = difference

    @property
    def mean(self) -> Any:
        """The mean of the models that have been added so far, as a pytree of parameters."""
        return self._structure.unpack(self._leaves)

    def mean_distance_to(self, center: Any) -> float:
        """Return the squared distance between the average of the workers' models and the point ``center``."""
        pairs = zip(self._leaves, self._structure.pack(center), strict=True)
        return sum(
            _squared_norm(mean - readable(leaf, self._device)) for mean, leaf in pairs if mean is not leaf
        )

    def distance_to(self, center: Any) -> float:
        """Return the squared distance of each worker's model from the point ``center``, averaged over the workers."""
        return self._squares / self._count + self.mean_distance_to(center)


def _squared_norm(leaf: Any) -> float:
    return float((jnp.vdot(leaf, leaf) if isinstance(leaf, jax.Array) else np.vdot(leaf, leaf)).real)


def magnitude(value: Any) -> float:
    """Return the largest absolute value in a floating-point array, or infinity if any is not finite. Other arrays give 0."""
    if is_key(value) or not jnp.issubdtype(value.dtype, jnp.inexact) or not value.size:
        return 0.0
    if isinstance(value, jax.Array) and next(iter(value.devices())).platform == "cpu":
        value = np.asarray(value)
    value = abs(value) if jnp.issubdtype(value.dtype, jnp.complexfloating) else value
    largest = max(float(value.max()), -float(value.min()))
    return math.inf if math.isnan(largest) else largest
