"""Bayesian optimization over a hyperparameter grid, for tuning with fewer trials than the
grid has points.

The search is deterministic, and does not depend on the scale or the offset of the results.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import scipy  # Its subpackages load on first use.

Index = tuple[int, ...]
"""A point of a grid, given by one index into the list of values of each hyperparameter."""

BATCH_SIZE = 8
"""The number of trials that run together in one simulation."""
INITIAL_TRIALS = 2 * BATCH_SIZE
"""The number of initial trials, which are spread over the grid before Bayesian optimization starts.

With fewer, the search often stays near a poor local optimum.
"""
_LENGTH_SCALE = 0.35
"""The length scale of the Gaussian process, as a fraction of the number of values of
a hyperparameter.
"""
_NOISE_VARIANCE = 0.03
"""The noise variance of the Gaussian process, relative to the variance of all results."""


def initial_points(shape: Sequence[int], start: Index, count: int) -> list[Index]:
    """Return ``start`` and up to ``count - 1`` other points that are spread over the grid."""
    spread = scipy.stats.qmc.Halton(len(shape), scramble=False).random(64 * count)[1:]
    drawn = map(tuple, (spread * shape).astype(int).tolist())
    return list(dict.fromkeys([start, *drawn, *np.ndindex(*shape)]))[:count]


def next_batch(
    shape: Sequence[int],
    tried: Sequence[Index],
    losses: Sequence[float],
    count: int,
    *,
    is_last: bool,
) -> list[Index]:
    """Return the untried points with the smallest lower confidence bound of the loss.

    Each choice lowers the uncertainty around it before the next (GP-BUCB: Desautels, Krause and
    Burdick, JMLR 2014). The last batch explores less. A failed trial has an infinite loss.

    ``shape`` has the number of values of each hyperparameter, and a point is a tuple of
    indices into them.
    """
    grid = np.indices(shape).reshape(len(shape), -1).T  # The shape is (points, hyperparameters).
    visited_rows = [int(np.ravel_multi_index(index, shape)) for index in tried]
    scores = _standardized(np.asarray(losses, float))
    # The kernel's length scale is a fixed fraction of each axis, but at least 1.5 grid steps.
    length_scales = np.maximum(_LENGTH_SCALE * np.array(shape), 1.5)
    coordinates = grid / length_scales
    exploration = 0.5 if is_last else 2.0
    chosen: list[Index] = []
    mean = None
    for _ in range(min(count, len(grid) - len(visited_rows))):
        # Compute the posterior of a Gaussian process with unit prior variance at every point.
        # The shape is (visited, points).
        covariance = _covariance(coordinates[visited_rows], coordinates)
        noisy_gram = covariance[:, visited_rows] + _NOISE_VARIANCE * np.eye(len(visited_rows))
        weights = np.linalg.solve(noisy_gram, covariance)
        if mean is None:
            # The points of this batch have no results yet, so they change only the variance.
            mean = scores @ weights
        variance = np.maximum(1 - (covariance * weights).sum(0), 0)
        lower_bound = mean - exploration * np.sqrt(variance)
        lower_bound[visited_rows] = np.inf
        # Rounding makes ties independent of the processor.
        visited_rows.append(int(np.argmin(lower_bound.round(9))))
        chosen.append(tuple(grid[visited_rows[-1]].tolist()))
    return chosen


def _standardized(losses: np.ndarray) -> np.ndarray:
    """Clip the worst losses, take logarithms, and scale them to mean 0 and variance 1."""
    finite = losses[np.isfinite(losses)]
    if not finite.size:
        return np.zeros_like(losses)
    excess = (losses - finite.min()) / (np.median(finite) - finite.min() or 1.0)
    scores = np.log(0.3 + np.minimum(excess, 3.0))
    return (scores - scores.mean()) / (scores.std() or 1.0)


def _covariance(some: np.ndarray, others: np.ndarray) -> np.ndarray:
    """Return the Matérn 5/2 covariances, of shape ``(len(some), len(others))``."""
    distance = np.sqrt(5) * scipy.spatial.distance.cdist(some, others)
    return (1 + distance + distance**2 / 3) * np.exp(-distance)
