"""A tiny network that serves as a proxy for a large model in thousands of runs. Label noise emulates the batch size."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

import jax
import jax.numpy as jnp
import numpy as np

from decentral.data.checks import check_dtype
from decentral.errors import check_integer, check_number
from decentral.problem.base import Problem, take
from decentral.pytrees import PyTree

OUTPUTS = 4
TEACHER_WIDTH = 64
SMALLEST_SCALE = 0.03
"""The scale of the proxy's inputs in their weakest direction, relative to the strongest.

This makes the problem ill-conditioned, so that it needs many steps at any batch size. The direction is not a coordinate axis,
which prevents Adam from compensating for it.
"""


@dataclass(frozen=True)
class Proxy(Problem):
    """The small teacher-student regression problem that :func:`proxy` creates.

    Instances that differ only in their noise level compare equal, so that they share compiled programs.
    """

    workers: int
    width: int
    dtype: np.dtype
    shards: PyTree = field(compare=False)
    name = "proxy"
    validation = None
    initial_per_worker = False
    is_stochastic = True  # type: ignore[assignment]
    mu = L = optimum = None  # type: ignore[assignment]

    @property
    def n_workers(self) -> int:
        """The number of workers."""
        return self.workers

    @cached_property
    def _data(self) -> tuple[np.ndarray, np.ndarray]:
        random = np.random.default_rng(0)
        d = self.width // 2
        white = random.normal(size=(4 * self.width, d))
        hidden = np.tanh(white @ random.normal(size=(d, TEACHER_WIDTH)) * 2 / np.sqrt(d))
        labels = hidden @ random.normal(size=(TEACHER_WIDTH, OUTPUTS)) / 6
        inputs = white * np.geomspace(1, SMALLEST_SCALE, d) @ np.linalg.qr(random.normal(size=(d, d)))[0]
        return (inputs / inputs.std()).astype(self.dtype), labels.astype(self.dtype)

    def initial(self, key: jax.Array) -> PyTree:
        """Return the initial weight matrices of the model's three layers, with entries drawn from N(0, 1 / fan_in)."""
        shapes = (self.width // 2, self.width), (self.width, self.width), (self.width, OUTPUTS)
        keys = jax.random.split(key, len(shapes))
        return [
            jax.random.normal(keys[k], shape, self.dtype) / shape[0] ** 0.5 for k, shape in enumerate(shapes)
        ]

    def _errors(self, params: PyTree) -> jax.Array:
        inputs, labels = self._data
        return jnp.tanh(jnp.tanh(inputs @ params[0]) @ params[1]) @ params[2] - labels

    def loss(self, params: PyTree, shard: PyTree) -> jax.Array:
        """Return the model's mean squared error on a worker's data, without the label noise that training adds."""
        return jnp.mean(self._errors(params) ** 2)

    def gradient(
        self, params: PyTree, shards: PyTree, worker: jax.Array, key: jax.Array, count: jax.Array
    ) -> PyTree:
        """Return a stochastic gradient of the mean squared error, computed on labels with fresh random noise.

        Each label is shifted up or down by the problem's ``noise`` level. Random signs are much cheaper to draw than Gaussian
        noise.
        """
        shape = self._data[1].shape
        words = jax.random.bits(jax.random.fold_in(key, count), (self.width, 1), jnp.uint32)
        bits = (words >> jnp.arange(4 * OUTPUTS, dtype=jnp.uint32) & 1).reshape(shape).astype(self.dtype)
        noise = take(shards["noise"], worker) * (2 * bits - 1)
        return jax.grad(lambda x: jnp.mean((self._errors(x) + noise) ** 2))(params)


def proxy(n: int, *, width: int = 16, noise: float = 1.0, dtype: str = "float32") -> Proxy:
    """Create a small teacher-student problem, which the command ``decentral plan`` trains as a stand-in for a large model.

    The student is a neural network with two tanh hidden layers. It learns to predict the outputs of a wider, fixed teacher from
    noisy labels. All workers have the same ``4 * width`` training samples. Each gradient uses all of these samples, with fresh
    label noise that emulates the noise of a mini-batch.

    Training the student resembles training a large model in three ways:

    - The loss falls as a power of the amount of data.
    - There is a critical batch size, above which larger batches help little.
    - Convergence is slower when the workers synchronize rarely.

    Args:
        n: The number of workers.
        width: The width of the hidden layers. A width of 16 gives 448 parameters.
        noise: The standard deviation of the noise on each label. Halving it corresponds to a batch four times as large.
        dtype: ``"float32"``, or ``"float64"`` if JAX's x64 mode is enabled.

    Returns:
        A stochastic problem without held-out data or a known optimum.
    """
    kind = check_dtype(dtype)
    shards = {"noise": jnp.full(1, check_number("problem.noise", noise), kind)}
    return Proxy(check_integer("problem.n", n), check_integer("problem.width", width, 2, 1024), kind, shards)
