"""The inputs of change detectors: scale-free encodings of vectors of any size, and random features of these encodings."""

import math
from dataclasses import dataclass
from functools import lru_cache
from statistics import NormalDist

import jax
import jax.numpy as jnp
import numpy as np
from scipy.spatial.distance import pdist

from decentral.errors import Conflict, InvalidInput
from decentral.optical import Dense, Fastfood, OpticalUnit, Projection, Thermometer

MATRICES: dict[str, type[Projection]] = {"fourier": Dense, "fastfood": Fastfood, "optical": OpticalUnit}


@lru_cache(maxsize=16)
def _cached_projection(kind: type[Projection], seed: int, inputs: int, outputs: int) -> Projection:
    """Return a projection with a concrete stored matrix, because drawing it would dominate the cost."""
    with jax.ensure_compile_time_eval():
        return kind(seed, inputs, outputs).hold()


@dataclass(frozen=True)
class Direction:
    """An encoding of the direction of a long vector, such as a gradient, as a short input for a change detector.

    The encoding has three steps:

    1. Multiply each coordinate by a random sign, and sum the coordinates in ``size`` groups of equal size.
    2. Scale the vector of sums, which is called the sketch, to a mean square of 1. For a random direction, its entries are then
       approximately N(0, 1).
    3. If ``levels`` is positive, compare each entry with that many quantiles of N(0, 1), giving one bit per quantile. The result
       then has ``size * levels`` bits instead of ``size`` real values.

    The vector's norm is deliberately discarded. A gradient's norm can fall a thousandfold during normal training, which would not
    fit the fixed input range of a detector that runs on an optical processing unit.

    Args:
        size: The number of entries of the sketch.
        levels: The number of bits per entry of the sketch. With 0, the entries stay real values.
        seed: The seed of the signs and the groups.
    """

    size: int = 32
    levels: int = 0
    seed: int = 0

    @property
    def outputs(self) -> int:
        """The length of an encoding."""
        return self.size * max(1, self.levels)

    @property
    def distance(self) -> float:
        """The root-mean-square distance between the encodings of two independent random vectors."""
        shares = np.arange(1, self.levels + 1) / (self.levels + 1)
        return math.sqrt(2 * self.size * (np.sum(shares * (1 - shares)) if self.levels else 1))

    def __call__(self, vector: jax.Array) -> jax.Array:
        """Encode the direction of a vector, with the shape ``(outputs,)`` and the same dtype."""
        # Each row of `order` lists the coordinates of one group. Its padding points to the appended zero.
        order, sign = _random_groups(vector.shape[0], self.size, self.seed)
        grouped = jnp.append(vector, jnp.zeros(1, vector.dtype))[order] * jnp.asarray(sign, vector.dtype)
        sketch = grouped.sum(1)
        # Divide by the largest entry first, because the squares of a gradient of 1e-25 underflow in float32.
        largest = jnp.abs(sketch).max()
        sketch = sketch / jnp.where(largest > 0, largest, 1)
        rms = jnp.sqrt(jnp.vdot(sketch, sketch) / self.size)
        normalized = sketch / jnp.where(rms > 0, rms, 1)
        if not self.levels:
            return normalized
        thresholds = [NormalDist().inv_cdf((k + 1) / (self.levels + 1)) for k in range(self.levels)]
        return Thermometer(thresholds).encode(normalized).astype(vector.dtype)


@lru_cache(maxsize=16)
def _random_groups(inputs: int, size: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return a random split of coordinates into ``size`` groups, one per row, and a sign for each.

    Smaller groups are padded with the out-of-range coordinate ``inputs``.
    """
    rng = np.random.default_rng([seed, inputs, size])
    columns = -(-inputs // size)
    order = np.full(columns * size, inputs, np.int32)
    order[rng.permutation(columns * size)[:inputs]] = np.arange(inputs)
    return order.reshape(size, columns), rng.choice(np.array([-1, 1], np.int8), (size, columns))


@dataclass(frozen=True)
class Features:
    """A map from vectors to random features, which a change detector uses to notice shifts in the distribution of the vectors.

    The map is determined by its arguments, so workers that use the same arguments compute the same features.

    Args:
        kind: The type of the features.

            - ``"identity"`` returns the input unchanged. A detector can then notice only changes of the input's mean.
            - ``"fourier"`` gives random features of the Gaussian kernel ``exp(-|x - y|^2 / (2 scale^2))``, with a cosine and a
              sine for each row of a dense matrix (Rahimi and Recht 2007). The formula is checked against the third-party
              implementation in the change detector NEWMA (https://github.com/lightonai/newma).
            - ``"fastfood"`` is like ``"fourier"``, but replaces the dense matrix with a product of fast transforms (Le, Sarlos
              and Smola 2013).
            - ``"optical"`` gives the intensities ``|H x|^2`` of *binary* inputs x for a random complex matrix H, as recorded by
              the 8-bit camera of a simulated optical processing unit. They approximate the kernel ``|x|^2 |y|^2 + (x.y)^2``.
        rows: The number of rows of the random matrix.
        scale: The length scale of the Gaussian kernel. A common choice is the result of :func:`median_distance`. Only
            ``"fourier"`` and ``"fastfood"`` need a scale.
        seed: The seed of the random matrix.
    """

    kind: str = "fourier"
    rows: int = 512
    scale: float | None = None
    seed: int = 0

    def __post_init__(self) -> None:
        if self.kind not in ("identity", *MATRICES):
            raise InvalidInput("features.kind", self.kind, "'identity', 'fourier', 'fastfood' or 'optical'")

    def outputs(self, inputs: int) -> int:
        """Return the number of features for an input vector of length ``inputs``."""
        return {"identity": inputs, "optical": self.rows}.get(self.kind, 2 * self.rows)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map vectors of shape ``(..., inputs)`` to their random features, of shape ``(..., outputs)``.

        Fourier and Fastfood features have the norm 1. Optical features have a norm of about 1 to 1.4 if half of the binary inputs
        are 1.

        Raises:
            InvalidInput: The features are Fourier or Fastfood features, but their kernel's length ``scale`` is None.
        """
        if self.kind == "identity":
            return x
        projection = _cached_projection(MATRICES[self.kind], self.seed, x.shape[-1], self.rows)
        if isinstance(projection, OpticalUnit):
            return projection.intensity(x > 0).astype(x.dtype) / (projection.mean * math.sqrt(self.rows))
        if self.scale is None:
            message = f"Features of the kind {self.kind!r} need a kernel length scale, such as scale=median_distance(samples)."
            raise Conflict("features.scale", message)
        # A projection preserves norms, so its entries are those of a standard Gaussian matrix divided by sqrt(rows).
        angles = projection.apply(x) * (math.sqrt(self.rows) / self.scale)
        return jnp.concatenate([jnp.cos(angles), jnp.sin(angles)], -1) / math.sqrt(self.rows)


def median_distance(samples: np.ndarray) -> float:
    """Return the median pairwise distance of samples ``(samples, inputs)``, a common length scale for a Gaussian kernel."""
    return float(np.median(pdist(np.asarray(samples, float))))
