"""Validation of numeric arguments that may be arrays."""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import ArrayLike

from decentral.errors import InvalidInput


def check_numbers(
    name: str, value: ArrayLike, low: float, high: float = math.inf, *, above: bool = False
) -> np.ndarray:
    """Return ``value`` as a float64 array, after checking that every element is between ``low`` and ``high``.

    Both bounds are inclusive by default. With ``above=True``, the elements must be strictly greater than ``low``.

    Raises:
        InvalidInput: An element is NaN or out of range. The message refers to the value by ``name``.
    """
    try:
        numbers = np.asarray(value, np.float64)
    except (TypeError, ValueError):
        numbers = np.asarray(np.nan)
    allowed = (numbers >= low) & (numbers <= high) & ~(above & (numbers == low))
    if not allowed.all():
        bound = f"above {low:g}" if above else f"at least {low:g}"
        raise InvalidInput(
            name, value, f"numbers that are {bound}" + (f" and at most {high:g}" if high < math.inf else "")
        )
    return numbers
