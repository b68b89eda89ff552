"""Choices of the smallest or largest value that do not depend on rounding errors.

Values that are equal in exact arithmetic, such as the loads of two symmetric links, can differ in
their last bits, and these bits depend on the processor. The functions here treat such values as
tied, and choose the first of them. NaN is chosen only if there is no other value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

import numpy as np
from numpy.typing import ArrayLike

T = TypeVar("T")

TOLERANCE = 1e-9
"""The relative difference up to which two values are tied."""


def argmin(values: ArrayLike, tolerance: float = TOLERANCE) -> int:
    """Return the first index whose value is tied with the minimum."""
    return int(_is_minimal(np.asarray(values, float), tolerance).argmax())


def argmax(values: ArrayLike, tolerance: float = TOLERANCE) -> int:
    """Return the first index whose value is tied with the maximum."""
    return argmin(-np.asarray(values, float), tolerance)


def smallest(items: Iterable[T], key: Callable[[T], ArrayLike]) -> T:
    """Return the first item with the smallest key. Tuples are compared entry by entry."""
    items = list(items)
    keys = np.array([np.ravel(key(item)) for item in items], float)
    tied = np.arange(len(items))
    for column in keys.T:
        tied = tied[_is_minimal(column[tied], TOLERANCE)]
    return items[tied[0]]


def largest(items: Iterable[T], key: Callable[[T], ArrayLike]) -> T:
    """Return the first item with the largest key. Tuples are compared entry by entry."""
    return smallest(items, lambda item: -np.asarray(key(item), float))


def dense_ranks(values: ArrayLike) -> np.ndarray:
    """Return integers that have the order of a vector's values, and are equal for tied values."""
    distinct, position = np.unique(np.asarray(values, float), return_inverse=True)
    is_larger = ~np.isclose(distinct[1:], distinct[:-1], TOLERANCE, 0)
    return np.append(0, is_larger.cumsum())[position]


def argsort(values: ArrayLike) -> np.ndarray:
    """Return the indices that sort a vector, and keep tied values in their original order."""
    return np.argsort(dense_ranks(values), kind="stable")


def _is_minimal(values: np.ndarray, tolerance: float) -> np.ndarray:
    return np.isclose(values, np.fmin.reduce(values, axis=None), tolerance, 0, equal_nan=True)
