"""Binary codes of numbers: an optical unit's mirrors are on or off."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.errors import InvalidInput, check_choice, check_integer


@dataclass(frozen=True)
class Thermometer:
    """A bit for each threshold that a number is above: all numbers for the first threshold, then all for the second, ...

    Args:
        thresholds: ``(levels - 1,)``, rising, the same for all numbers; or ``(levels - 1, n)``.
    """

    thresholds: Any

    def __post_init__(self) -> None:
        values = np.asarray(self.thresholds, float)
        if values.ndim not in (1, 2) or not values.size or not (np.diff(values, axis=0) >= 0).all():
            allowed = "(levels - 1,) or (levels - 1, n) numbers that do not fall"
            raise InvalidInput("encoder.thresholds", self.thresholds, allowed)

    @classmethod
    def fit(cls, x: Any, levels: int = 4, spacing: str = "linear") -> Thermometer:
        """Thresholds from ``(samples, n)``: ``levels - 1`` of them make ``levels`` levels.

        Args:
            x: what is to be encoded, or a sample of it.
            levels: at least 2.
            spacing: "linear": the same for all features, evenly between their least and largest number; "quantile": each
                feature's own, so that its levels are equally frequent; with two levels, the medians.
        """
        check_integer("encoder.levels", levels, 2)
        check_choice("encoder.spacing", spacing, ("linear", "quantile"))
        if spacing == "linear":
            return cls(np.linspace(np.min(x), np.max(x), levels + 1)[1:-1])
        return cls(np.quantile(x, np.arange(1, levels) / levels, axis=0))

    def encode(self, x: Any) -> jax.Array:
        """``(..., n)`` numbers -> ``(..., (levels - 1) n)`` bool."""
        x = jnp.asarray(x)
        thresholds = np.asarray(self.thresholds)
        if thresholds.ndim == 2 and x.shape[-1] != thresholds.shape[1]:
            advice = "Thresholds were fitted to other features."
            raise InvalidInput("x", f"shape {x.shape}", f"(..., {thresholds.shape[1]}) features", advice)
        rows = thresholds.astype(x.dtype if jnp.issubdtype(x.dtype, jnp.floating) else np.float32)
        return jax.lax.collapse(x[..., None, :] > rows.reshape(len(rows), -1), x.ndim - 1)


@dataclass(frozen=True)
class BitPlanes:
    """Numbers of [-1, 1] as ``2 precision`` binary vectors: bits of the positive and of the negative part, highest first.

    Numbers are rounded to multiples of 1 / (2^precision - 1). A *linear* projection of the planes gives that of the vector by
    :meth:`decode`. Intensities do not: sum_p w_p |H b_p|^2 is a feature map with a kernel of its own, and not |H x|^2.

    Args:
        precision: bits beside the sign; with one, numbers are -1, 0 or 1.
    """

    precision: int = 6

    def __post_init__(self) -> None:
        check_integer("encoder.precision", self.precision, 1, 16)

    def encode(self, x: jax.Array) -> jax.Array:
        """``(..., n)`` -> ``(..., 2 precision, n)`` bool; numbers beyond ±1 count as ±1."""
        shifts = jnp.arange(self.precision - 1, -1, -1, dtype=jnp.int32)[:, None]
        parts = jnp.clip(jnp.stack([x, -x], axis=-2), 0, 1)
        levels = jnp.round(parts * (2**self.precision - 1)).astype(jnp.int32)
        bits = (levels[..., None, :] >> shifts) & 1  # (..., sign, precision, n)
        return bits.reshape(*x.shape[:-1], 2 * self.precision, x.shape[-1]).astype(bool)

    def decode(self, projected: jax.Array) -> jax.Array:
        """``(..., 2 precision, m)`` linear projections of the planes -> ``(..., m)``, that of the vector."""
        powers = 2.0 ** np.arange(self.precision - 1, -1, -1) / (2**self.precision - 1)
        weights = jnp.asarray(np.concatenate([powers, -powers]), projected.dtype)
        return jnp.tensordot(projected, weights, ((-2,), (0,)))
