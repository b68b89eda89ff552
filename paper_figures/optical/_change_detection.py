"""A stream with known changes and the scores of a detector on it, used by ``newma.py``."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from decentral.errors import SEEDS, InvalidInput, check_integer, check_number


class Detection(NamedTuple):
    """How flags fare on a stream whose changes are known.

    ``delay``: mean samples from a change to the first alarm, of the changes that were found (NaN: none was); ``missed``: share of
    the changes without an alarm in the first half of what they began; ``false_alarms``: alarms in the second halves, per change.
    """

    delay: float
    missed: float
    false_alarms: float


def detection(flags: Any, changes: Sequence[int] | np.ndarray) -> Detection:
    """Judge flags as NEWMA's authors do.

    An alarm is a rising edge: a flag after a sample without one. A segment is what lies between two changes. A first alarm in its
    first half is a detection; every alarm in its second half, when the change has long been over, is a false one.

    Args:
        flags: bool ``(T,)``, or ``(streams, T)`` with the changes at the same samples.
        changes: the samples at which something else begins, in order; those before the first are not looked at.

    Raises:
        InvalidInput: changes that are none, not in order or outside of the stream.
    """
    flags = np.atleast_2d(np.asarray(flags, bool))
    starts = np.atleast_1d(changes)
    if starts.size and not np.issubdtype(starts.dtype, np.integer):
        raise InvalidInput("changes", starts.tolist(), "whole numbers, of samples")
    ends = np.append(starts[1:], flags.shape[1])
    if not starts.size or (ends <= starts).any() or starts[0] < 1:
        raise InvalidInput("changes", starts.tolist(), f"increasing numbers from 1 to {flags.shape[1] - 1}")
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
    """The lowest fixed threshold with so few false alarms, and how it fares: what makes detectors comparable.

    The threshold is chosen on the stream it is judged on, with its changes known: it is for comparisons, not for use.

    Args:
        statistic: ``(T,)`` or ``(streams, T)``, without NaN.
        changes: see :func:`detection`.
        false_alarms: per change, at most.

    Returns:
        The threshold, a multiple of half a per cent of the median: from it on, no higher one has more false alarms; and the
        detection there.

    Raises:
        InvalidInput: a statistic that is not finite, or whose median, which thresholds begin with, is not above 0.
    """
    statistic = np.asarray(statistic, float)
    if not statistic.size or not np.isfinite(statistic).all() or not np.median(statistic) > 0:
        raise InvalidInput("statistic", f"shape {statistic.shape}", "finite numbers with a median above 0")
    check_number("false_alarms", false_alarms)
    middle, top = float(np.median(statistic)), float(statistic.max())
    # Far below the median a flag hardly ever falls, so that there are few rising edges: not what is meant.
    tried = middle * np.arange(1.0, top / middle + 0.01, 0.005)
    best = None
    for threshold in tried[::-1]:  # the highest is above all samples: no alarm
        now = detection(statistic > threshold, changes)
        if best and now.false_alarms > false_alarms:
            break
        best = float(threshold), now
    assert best is not None
    return best


def mixture_stream(
    segments: int, length: int, *, inputs: int = 100, seed: int = 0
) -> tuple[np.ndarray, np.ndarray]:
    """A stream of mixtures of 10 Gaussians, others in each segment: means that hardly differ, variances that do.

    Weights are Dirichlet(5, ..., 5), means N(0, (0.11 10^{1/d})^2), and a component's variances 3 / chi^2_5 of mean 1 each (the
    stream of NEWMA's authors, lightonai/newma 73ebf8f, read).

    Returns:
        Samples, float64 ``(segments * length, inputs)``, and where segments begin, the first apart: ``(segments - 1,)``.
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
