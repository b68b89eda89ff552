"""Random features, which are the inputs of change detectors."""

import math
from dataclasses import dataclass
from functools import lru_cache

import jax
import jax.numpy as jnp
import numpy as np
from scipy.spatial.distance import pdist

from decentral.errors import Conflict, InvalidInput
from decentral.optical import Dense, Fastfood, OpticalUnit, Projection

MATRICES: dict[str, type[Projection]] = {
    "fourier": Dense,
    "fastfood": Fastfood,
    "optical": OpticalUnit,
}


@lru_cache(maxsize=16)
def _cached_projection(kind: type[Projection], seed: int, inputs: int, outputs: int) -> Projection:
    """Return a projection with a concrete stored matrix, because drawing it would
    dominate the cost.
    """
    with jax.ensure_compile_time_eval():
        return kind(seed, inputs, outputs).hold()


@dataclass(frozen=True)
class Features:
    """A map from vectors to random features, which a change detector uses to notice shifts in the
    distribution of the vectors.

    The map is determined by its arguments, so workers that use the same arguments compute
    the same features.

    Args:
        kind: The type of the features.

            - ``"identity"`` returns the input unchanged. A detector can then notice only changes of
              the input's mean.
            - ``"fourier"`` gives random features of the Gaussian kernel
              ``exp(-|x - y|^2 / (2 scale^2))``, with a cosine and a sine for each row of a dense
              matrix (Rahimi and Recht 2007). The formula is checked against the third-party
              implementation in the change detector NEWMA (https://github.com/lightonai/newma).
            - ``"fastfood"`` is like ``"fourier"``, but replaces the dense matrix with a product of
              fast transforms (Le, Sarlos and Smola 2013).
            - ``"optical"`` gives the intensities ``|H x|^2`` of *binary* inputs x for a random
              complex matrix H, as recorded by the 8-bit camera of a simulated optical processing
              unit. They approximate the kernel ``|x|^2 |y|^2 + (x.y)^2``.
        rows: The number of rows of the random matrix.
        scale: The length scale of the Gaussian kernel. A common choice is the result of
            :func:`median_distance`. Only ``"fourier"`` and ``"fastfood"`` need a scale.
        seed: The seed of the random matrix.
    """

    kind: str = "fourier"
    rows: int = 512
    scale: float | None = None
    seed: int = 0

    def __post_init__(self) -> None:
        if self.kind not in ("identity", *MATRICES):
            raise InvalidInput(
                "features.kind", self.kind, "'identity', 'fourier', 'fastfood' or 'optical'"
            )

    def outputs(self, inputs: int) -> int:
        """Return the number of features for an input vector of length ``inputs``."""
        return {"identity": inputs, "optical": self.rows}.get(self.kind, 2 * self.rows)

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map vectors of shape ``(..., inputs)`` to their random features, of
        shape ``(..., outputs)``.

        Fourier and Fastfood features have the norm 1. Optical features have a norm of about 1 to
        1.4 if half of the binary inputs are 1.

        Raises:
            InvalidInput: The features are Fourier or Fastfood features, but their kernel's length
                ``scale`` is None.
        """
        if self.kind == "identity":
            return x
        projection = _cached_projection(MATRICES[self.kind], self.seed, x.shape[-1], self.rows)
        if isinstance(projection, OpticalUnit):
            return projection.intensity(x > 0).astype(x.dtype) / (
                projection.mean * math.sqrt(self.rows)
            )
        if self.scale is None:
            message = (
                f"Features of the kind {self.kind!r} need a kernel length scale, such "
                "as scale=median_distance(samples)."
            )
            raise Conflict("features.scale", message)
        # A projection preserves norms, so its entries are those of a standard Gaussian matrix
        # divided by sqrt(rows).
        angles = projection.apply(x) * (math.sqrt(self.rows) / self.scale)
        return jnp.concatenate([jnp.cos(angles), jnp.sin(angles)], -1) / math.sqrt(self.rows)


def median_distance(samples: np.ndarray) -> float:
    """Return the median pairwise distance of samples ``(samples, inputs)``, a common length
    scale for a Gaussian kernel.
    """
    return float(np.median(pdist(np.asarray(samples, float))))
