"""Numbers that may be arrays, and their validation."""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import ArrayLike

from decentral.errors import InvalidInput


def check_numbers(
    name: str, value: ArrayLike, low: float, high: float = math.inf, *, above: bool = False
) -> np.ndarray:
    """Return ``value`` as a float64 array if it lies in [low, high]. ``above`` excludes ``low``."""
    try:
        numbers = np.asarray(value, np.float64)
    except (TypeError, ValueError):
        numbers = np.asarray(np.nan)
    allowed = (numbers >= low) & (numbers <= high) & ~(above & (numbers == low))
    if not allowed.all():
        bound = f"above {low:g}" if above else f"at least {low:g}"
        if high < math.inf:
            bound += f" and at most {high:g}"
        raise InvalidInput(name, value, f"numbers that are {bound}")
    return numbers
