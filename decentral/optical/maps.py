"""What a detector looks at: codes of vectors of any size and scale, and random features of what is coded."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from statistics import NormalDist
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.errors import SEEDS, InvalidInput, check_choice, check_integer, check_number, made
from decentral.optical.encoders import Thermometer
from decentral.optical.projection import Dense, Fastfood, Projection
from decentral.optical.unit import OpticalUnit

__all__ = ["Features", "median_distance"]

MATRICES: dict[str, type[Projection]] = {"fourier": Dense, "fastfood": Fastfood, "optical": OpticalUnit}


@lru_cache(maxsize=16)
def _held(kind: type[Projection], seed: int, inputs: int, outputs: int) -> Projection:
    """Drawn once, whether or not in the course of being compiled: a run looks at one vector at a time."""
    with jax.ensure_compile_time_eval():
        return kind(seed, inputs, outputs).hold()


@dataclass(frozen=True)
class Direction:
    """The direction of a vector, as ``size`` numbers of mean square 1 or as ``size * levels`` bits; its length is gone.

    A gradient becomes a thousand times shorter in the course of a run that nothing happens to; binary mirrors have a fixed range
    anyway. So a vector is sketched (a random sign for each coordinate, coordinates dealt evenly to ``size`` sums) and divided by
    its length; coordinates of a random direction are then about N(0, 1), whose quantiles are the thermometer's thresholds. Blind,
    on purpose, to a change of length alone.

    Args:
        size: of the sketch.
        levels: thresholds of the thermometer; 0: numbers, no bits.
        seed: of the sketch.
    """

    size: int = 32
    levels: int = 0
    seed: int = 0

    def __post_init__(self) -> None:
        for name, low in (("size", 1), ("levels", 0), ("seed", 0)):
            check_integer(f"code.{name}", getattr(self, name), low)

    @property
    def outputs(self) -> int:
        """Numbers, or bits."""
        return self.size * max(1, self.levels)

    @property
    def distance(self) -> float:
        """Root of the mean squared distance of the codes of two random directions."""
        shares = np.arange(1, self.levels + 1) / (self.levels + 1)
        return math.sqrt(2 * self.size * (np.sum(shares * (1 - shares)) if self.levels else 1))

    def __call__(self, vector: jax.Array) -> jax.Array:
        """Of ``(d,)``: ``(outputs,)``, of the vector's dtype; the zero vector has zeros for numbers."""
        order, sign = _deal(vector.shape[0], self.size, self.seed)
        dealt = jnp.append(vector, jnp.zeros(1, vector.dtype))[order] * jnp.asarray(sign, vector.dtype)
        sketch = dealt.sum(1)
        # Of the largest one first: squares of a gradient of 1e-25 are 0 in float32.
        largest = jnp.abs(sketch).max()
        sketch = sketch / jnp.where(largest > 0, largest, 1)
        length = jnp.sqrt(jnp.vdot(sketch, sketch) / self.size)
        numbers = sketch / jnp.where(length > 0, length, 1)
        if not self.levels:
            return numbers
        thresholds = [NormalDist().inv_cdf((k + 1) / (self.levels + 1)) for k in range(self.levels)]
        return Thermometer(thresholds).encode(numbers).astype(vector.dtype)


@lru_cache(maxsize=16)
def _deal(inputs: int, size: int, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Which coordinates each sum has, ``(size, ceil(inputs / size))``, and their signs; the end stands for a zero.

    Dealt evenly, where a ``CountSketch`` gives one sum more than another: thresholds suit sums that are alike.
    """
    rng = np.random.default_rng([seed, inputs, size])
    columns = -(-inputs // size)
    order = np.full(columns * size, inputs, np.int32)
    order[rng.permutation(columns * size)[:inputs]] = np.arange(inputs)
    return order.reshape(size, columns), rng.choice(np.array([-1, 1], np.int8), (size, columns))


@dataclass(frozen=True)
class Features:
    """A feature map; two workers with the same one have the same features.

    Args:
        kind: ``"identity"``: x, of which only changes of the mean show; ``"fourier"``: random features of the Gaussian kernel
            exp(-|x - y|^2 / (2 scale^2)), a cosine and a sine for each row of a dense matrix (Rahimi, Recht 2007, recalled);
            ``"fastfood"``: the same with a matrix made of fast transforms (Le, Sarlos, Smola 2013, recalled); ``"optical"``:
            intensities |H x|^2 of *bits* as a simulated optical unit's 8-bit camera reads them, features of the kernel
            |x|^2 |y|^2 + (x.y)^2.
        rows: of the random matrix.
        scale: of the Gaussian kernel; None: what it looks at says (``Direction.distance``), else :func:`median_distance`.
        seed: of the matrix.
    """

    kind: str = "fourier"
    rows: int = 512
    scale: float | None = None
    seed: int = 0

    def __post_init__(self) -> None:
        check_choice("features.kind", self.kind, ("identity", *MATRICES))
        check_integer("features.rows", self.rows)
        check_integer("features.seed", self.seed, 0, SEEDS)
        if self.scale is not None:
            check_number("features.scale", self.scale, above=True)

    def outputs(self, inputs: int) -> int:
        """Features of ``inputs`` numbers."""
        return {"identity": inputs, "optical": self.rows}.get(self.kind, 2 * self.rows)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Features ``(..., outputs)`` of ``(..., inputs)``: of length 1, or of about 1 to 1.4 where half of the bits are set.

        Raises:
            InvalidInput: the scale is still open.
        """
        if self.kind == "identity":
            return x
        projection = _held(MATRICES[self.kind], self.seed, x.shape[-1], self.rows)
        if isinstance(projection, OpticalUnit):
            return projection.intensity(x > 0).astype(x.dtype) / (projection.mean * math.sqrt(self.rows))
        if self.scale is None:
            raise InvalidInput("features.scale", None, "a number", "E.g. median_distance(samples).")
        # A projection keeps lengths, so that its rows have the norm of Gaussian ones over sqrt(rows).
        angles = projection.apply(x) * (math.sqrt(self.rows) / self.scale)
        return jnp.concatenate([jnp.cos(angles), jnp.sin(angles)], -1) / math.sqrt(self.rows)


FEATURES = {kind: partial(Features, kind) for kind in ("identity", *MATRICES)}
"""By the names a spec uses."""


def as_code(recipe: Any) -> Direction:
    """A code, or the table of its arguments: ``{"size": 32, "levels": 4}``."""
    table = {"kind": "direction", **recipe} if isinstance(recipe, Mapping) else recipe
    return made("code", table, {"direction": Direction}, Direction)


def as_features(recipe: Any) -> Features:
    """A feature map, or the name or table of one: ``{"kind": "fourier", "rows": 512}``."""
    return made("features", recipe, FEATURES, Features)


def median_distance(samples: Any) -> float:
    """The median distance of two samples of ``(k, inputs)``, a usual scale for a Gaussian kernel.

    Raises:
        InvalidInput: fewer than two samples, or a median distance of 0.
    """
    from scipy.spatial.distance import pdist

    samples = np.asarray(samples, float)
    median = float(np.median(pdist(samples))) if samples.ndim == 2 and len(samples) > 1 else 0.0
    if not median > 0:
        raise InvalidInput(
            "samples", f"shape {samples.shape}", "(k, inputs), two samples or more that differ"
        )
    return median
