"""A network small enough for thousands of runs, whose batch is a number: it stands in for a large model."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

import jax
import jax.numpy as jnp
import numpy as np

from decentral.errors import check_integer, check_number
from decentral.problem.base import Problem, PyTree, take
from decentral.problem.checks import check_dtype

OUTPUTS, TEACHER_WIDTH = 4, 64
SMALLEST_SCALE = 0.03
"""Of the inputs, in a direction that is no axis, so that Adam cannot undo it: steps are needed however large the batch is."""


@dataclass(frozen=True)
class Proxy(Problem):
    """See :func:`proxy`. Those that differ in their noise alone are equal, so that they share what is compiled."""

    workers: int
    width: int
    dtype: np.dtype
    shards: PyTree = field(compare=False)
    name = "proxy"
    held_out = None
    initial_per_worker = False
    is_stochastic = True  # type: ignore[assignment]
    mu = L = optimum = None  # type: ignore[assignment]

    @property
    def n_workers(self) -> int:
        """Number of workers."""
        return self.workers

    @cached_property
    def _data(self) -> tuple[np.ndarray, np.ndarray]:
        random, d = np.random.default_rng(0), self.width // 2
        white = random.normal(size=(4 * self.width, d))
        hidden = np.tanh(white @ random.normal(size=(d, TEACHER_WIDTH)) * 2 / np.sqrt(d))
        labels = hidden @ random.normal(size=(TEACHER_WIDTH, OUTPUTS)) / 6
        inputs = white * np.geomspace(1, SMALLEST_SCALE, d) @ np.linalg.qr(random.normal(size=(d, d)))[0]
        return (inputs / inputs.std()).astype(self.dtype), labels.astype(self.dtype)

    def initial(self, key: jax.Array) -> PyTree:
        """Three matrices of variance 1 / inputs."""
        shapes = (self.width // 2, self.width), (self.width, self.width), (self.width, OUTPUTS)
        keys = jax.random.split(key, len(shapes))
        return [
            jax.random.normal(keys[k], shape, self.dtype) / shape[0] ** 0.5 for k, shape in enumerate(shapes)
        ]

    def _errors(self, params: PyTree) -> jax.Array:
        inputs, labels = self._data
        return jnp.tanh(jnp.tanh(inputs @ params[0]) @ params[1]) @ params[2] - labels

    def loss(self, params: PyTree, shard: PyTree) -> jax.Array:
        """Mean squared error, without noise."""
        return jnp.mean(self._errors(params) ** 2)

    def gradient(
        self, params: PyTree, shards: PyTree, worker: jax.Array, key: jax.Array, count: jax.Array
    ) -> PyTree:
        """That of labels which are off by plus or minus the noise: a random bit costs far less than a normal number."""
        shape = self._data[1].shape
        words = jax.random.bits(jax.random.fold_in(key, count), (self.width, 1), jnp.uint32)
        bits = (words >> jnp.arange(4 * OUTPUTS, dtype=jnp.uint32) & 1).reshape(shape).astype(self.dtype)
        noise = take(shards["noise"], worker) * (2 * bits - 1)
        return jax.grad(lambda x: jnp.mean((self._errors(x) + noise) ** 2))(params)


def proxy(n: int, *, width: int = 16, noise: float = 1.0, dtype: str = "float32") -> Proxy:
    """A tanh network of two hidden layers that learns a wider one from noisy labels: what ``decentral plan`` trains.

    Like a large model's, its loss falls as a power of the data, it has a critical batch, and copies that train apart lose by it.
    All workers have the same 4 x ``width`` points; a gradient is that of all of them, with new noise.

    Args:
        n: workers.
        width: of the hidden layers; 16 makes 448 parameters.
        noise: of each label; four times the batch is half of it.
        dtype: "float32" or "float64" (needs x64).
    """
    kind = check_dtype(dtype)
    shards = {"noise": jnp.full(1, check_number("problem.noise", noise), kind)}
    return Proxy(check_integer("problem.n", n), check_integer("problem.width", width, 2, 1024), kind, shards)
