"""A stream with known changes and the scores of a detector on it, used by ``newma.py``."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from decentral.errors import SEEDS, InvalidInput, check_integer, check_number


class Detection(NamedTuple):
    """The performance of a change detector on a stream with known changes.

    Attributes:
        delay: The mean number of samples from a detected change to its first alarm, or NaN if no
            change was detected.
        missed: The fraction of changes without an alarm in the first half of the following segment.
        false_alarms: The number of alarms in the second halves of the segments, per change.
    """

    delay: float
    missed: float
    false_alarms: float


def detection(flags: Any, changes: Sequence[int] | np.ndarray) -> Detection:
    """Score a detector's flags with the criteria of NEWMA's authors.

    An alarm is a rising edge, that is, a flagged sample that follows an unflagged one. A segment is
    the part of the stream between two changes. The first alarm in the first half of a segment is a
    detection, and every alarm in its second half is a false alarm.

    Args:
        flags: A Boolean array of shape ``(T,)``, or ``(streams, T)`` for streams that change at
            the same samples.
        changes: The increasing indices at which the distribution changes. Samples before the first
            change are ignored.

    Raises:
        InvalidInput: ``changes`` is empty, is not increasing, or contains an index
            outside the stream.
    """
    flags = np.atleast_2d(np.asarray(flags, bool))
    starts = np.atleast_1d(changes)
    if starts.size and not np.issubdtype(starts.dtype, np.integer):
        raise InvalidInput("changes", starts.tolist(), "integer sample indices")
    ends = np.append(starts[1:], flags.shape[1])
    if not starts.size or (ends <= starts).any() or starts[0] < 1:
        raise InvalidInput(
            "changes", starts.tolist(), f"increasing indices from 1 to {flags.shape[1] - 1}"
        )
    alarms = np.zeros_like(flags)
    alarms[:, 1:] = flags[:, 1:] & ~flags[:, :-1]
    delays, false_alarms = [], 0
    for start, end in zip(starts, ends, strict=True):
        middle = (start + end) // 2
        for alarm in alarms:
            found = np.flatnonzero(alarm[start:middle])
            delays.append(found[0] if found.size else np.nan)
            false_alarms += int(alarm[middle:end].sum())
    found = np.isfinite(delays)
    delay = float(np.mean(np.asarray(delays)[found])) if found.any() else math.nan
    return Detection(delay, float(1 - found.mean()), false_alarms / len(delays))


def matched(
    statistic: Any, changes: Sequence[int] | np.ndarray, false_alarms: float
) -> tuple[float, Detection]:
    """Find the lowest fixed threshold that limits the false alarms, so that detectors can be
    compared at an equal rate of them.

    The threshold is chosen with knowledge of the changes, on the same stream on which it is scored.
    It is therefore suitable only for comparisons.

    Args:
        statistic: The detector's finite statistic, shape ``(T,)`` or ``(streams, T)``.
        changes: The indices of the changes, as in :func:`detection`.
        false_alarms: The largest allowed number of false alarms per change.

    Returns:
        The threshold and the :class:`Detection` that it yields. The threshold is a multiple of
        0.5 % of the statistic's median,
            and all higher multiples also respect the limit.

    Raises:
        InvalidInput: The statistic is not finite, or its median, which is the lowest threshold
            tried, is not positive.
    """
    statistic = np.asarray(statistic, float)
    if not statistic.size or not np.isfinite(statistic).all() or not np.median(statistic) > 0:
        raise InvalidInput(
            "statistic", f"shape {statistic.shape}", "finite values with a median above 0"
        )
    check_number("false_alarms", false_alarms)
    middle, top = float(np.median(statistic)), float(statistic.max())
    # Thresholds below the median are excluded, because a flag that is almost always set also has
    # few rising edges.
    tried = middle * np.arange(1.0, top / middle + 0.01, 0.005)
    best = None
    for threshold in tried[::-1]:  # The highest threshold exceeds all samples and raises no alarm.
        now = detection(statistic > threshold, changes)
        if best and now.false_alarms > false_alarms:
            break
        best = float(threshold), now
    assert best is not None
    return best


def mixture_stream(
    segments: int, length: int, *, inputs: int = 100, seed: int = 0
) -> tuple[np.ndarray, np.ndarray]:
    """Generate a stream whose segments are different mixtures of 10 Gaussians, with similar means
    but different variances.

    The weights are Dirichlet(5, ..., 5), the means are N(0, (0.11 10^{1/d})^2), and the variances
    are 3 / chi^2_5, which has mean 1. This is the stream of NEWMA's authors, checked against
    https://github.com/lightonai/newma at 73ebf8f.

    Returns:
        The float64 samples, shape ``(segments * length, inputs)``, and the index at which each
        segment after the first begins,
            shape ``(segments - 1,)``.
    """
    for name, value in (("segments", segments), ("length", length), ("inputs", inputs)):
        check_integer(name, value)
    check_integer("seed", seed, 0, SEEDS)
    components = 10
    rng, parts = np.random.default_rng(seed), []
    for _ in range(segments):
        weights = rng.dirichlet(np.full(components, 5.0))
        means = 0.11 * components ** (1 / inputs) * rng.standard_normal((components, inputs))
        deviations = np.sqrt(3 / rng.chisquare(5, (components, inputs)))
        which = rng.choice(components, length, p=weights)
        parts.append(means[which] + deviations[which] * rng.standard_normal((length, inputs)))
    return np.concatenate(parts), np.arange(1, segments) * length
