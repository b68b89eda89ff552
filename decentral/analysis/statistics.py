"""Confidence intervals, paired comparisons, convergence rates and times to a target."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike
from scipy.special import stdtrit

from decentral._internal.metrics import (
    DIRECTIONS,
    Direction,
    better_direction,
    is_of_model,
    is_of_workers,
    require_direction,
    require_recorded,
)
from decentral.errors import Conflict, InvalidInput, check_choice


def mean_interval(values: ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean over seeds and the half-width of its 95% confidence interval.

    The interval is based on Student's t distribution.

    The interval is mean ± half-width. No seed is omitted, so a NaN in any seed makes
    both results NaN.

    Args:
        values: The values, shape ``(seeds, ...)``.

    Returns:
        Two arrays ``(mean, half_width)`` without the seed axis. With a single seed, the
        half-width is NaN.

    Raises:
        InvalidInput: There are no seeds.

    Example:
        >>> from decentral.analysis import mean_interval
        >>> mean, half_width = mean_interval([0.90, 0.92, 0.94])
        >>> print(f"{mean:.3f} +/- {half_width:.3f}")
        0.920 +/- 0.050
    """
    values = np.asarray(values, dtype=np.float64)
    seeds = len(values)
    if seeds == 0:
        raise InvalidInput(
            "values", values.shape, "an array of shape (seeds, ...) with at least one seed"
        )
    with np.errstate(invalid="ignore", over="ignore"):  # A diverged run has infinite or NaN values.
        mean = values.mean(axis=0)
        if seeds == 1:
            return mean, np.full_like(mean, np.nan)
        deviation = values.std(axis=0, ddof=1)
    return mean, stdtrit(seeds - 1, 0.975) * deviation / np.sqrt(seeds)


@dataclass(frozen=True)
class Paired:
    """The paired comparison of two algorithms that ran with the same seeds.

    Pairing removes the variation between seeds that affects both algorithms equally.

    Attributes:
        seeds: The number of seeds, each of which gives one pair.
        difference: The mean over the seeds of the first algorithm's value minus the second's, or
            None if any value is not finite.
        difference_half_width: The half-width of the 95% confidence interval of the difference
            (Student's t), or None if there is only one seed or if ``difference`` is None.
        ratio: The geometric mean of the first algorithm's value divided by the second's. It is None
            unless all values are positive and finite.
        ratio_interval: The 95% confidence interval ``(low, high)`` of the ratio (Student's t on the
            logarithms), or None if there is only one seed or if ``ratio`` is None.
    """

    seeds: int
    difference: float | None
    difference_half_width: float | None
    ratio: float | None
    ratio_interval: tuple[float, float] | None

    @property
    def sign(self) -> int:
        """The sign of the first algorithm minus the second, if it is significant.

        It is -1 if the first algorithm's values are lower at the 95% level, and 1 if they are
        higher. It is 0 if the difference is not significant, or if no confidence interval
        could be computed.
        """
        if self.difference is None or self.difference_half_width is None:
            return 0
        return (
            int(np.sign(self.difference))
            if abs(self.difference) > self.difference_half_width
            else 0
        )


def paired(first: ArrayLike, second: ArrayLike) -> Paired:
    """Return the seed-by-seed difference and ratio of two algorithms, with 95% intervals.

    Args:
        first: The first algorithm's value of a metric for each seed, shape ``(seeds,)``.
        second: The second algorithm's values for the same seeds in the same order,
            shape ``(seeds,)``.

    Returns:
        The difference ``first - second`` and the ratio ``first / second``, as a :class:`Paired`.

    Raises:
        InvalidInput: The arrays are empty, are not one-dimensional, or differ in length.

    Example:
        The losses vary more between seeds than between the algorithms, but the first is
        significantly lower.

        >>> from decentral.analysis import paired
        >>> comparison = paired([0.30, 0.50, 0.40], [0.34, 0.55, 0.46])
        >>> print(f"{comparison.difference:.3f} +/- {comparison.difference_half_width:.3f}")
        -0.050 +/- 0.025
        >>> comparison.sign
        -1
    """
    first, second = in_pairs(first, second)
    finite = np.isfinite(first).all() and np.isfinite(second).all()
    difference = half_width = ratio = interval = None
    if finite:
        difference, half_width = _known(*mean_interval(first - second))
    if finite and (first > 0).all() and (second > 0).all():
        log_ratio, log_half_width = _known(*mean_interval(np.log(first / second)))
        assert log_ratio is not None
        ratio = math.exp(log_ratio)
        if log_half_width is not None:
            interval = (math.exp(log_ratio - log_half_width), math.exp(log_ratio + log_half_width))
    return Paired(first.size, difference, half_width, ratio, interval)


def in_pairs(first: ArrayLike, second: ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Convert the values of two algorithms to float64 arrays of shape ``(seeds,)``."""
    first, second = (np.asarray(values, np.float64) for values in (first, second))
    if first.ndim != 1 or first.shape != second.shape or not first.size:
        raise Conflict(
            "seeds",
            "A paired comparison needs one value per seed from each algorithm, but the arrays "
            f"have the shapes {first.shape} and {second.shape}. Run both algorithms "
            "with the same seeds.",
        )
    return first, second


def _known(mean: ArrayLike, half_width: ArrayLike) -> tuple[float | None, float | None]:
    """Convert a mean and a half-width to floats for JSON, with None if they are not finite."""
    return _finite_or_none(mean), _finite_or_none(half_width)


def _finite_or_none(value: ArrayLike) -> float | None:
    return float(np.asarray(value)) if np.isfinite(value) else None


def final_metrics(metrics: Mapping[str, ArrayLike]) -> dict[str, dict[str, float | None]]:
    """Return each metric's mean final value, with the half-width of its 95% interval.

    Args:
        metrics: The values of each metric by name, shape ``(seeds, evaluations)``, such
            as ``result.metrics``.

    Returns:
        A dictionary that maps each metric's name to ``{"mean": ..., "half_width": ...}``. An
        unknown half-width, as for a single seed, is None instead of NaN, so that the dictionary can
        be written as JSON.
    """
    final: dict[str, dict[str, float | None]] = {}
    for name, values in metrics.items():
        mean, half_width = mean_interval(np.atleast_2d(values)[:, -1])
        final[name] = {
            "mean": float(mean),
            "half_width": None if np.isnan(half_width) else float(half_width),
        }
    return final


def slopes(x: ArrayLike, y: ArrayLike) -> np.ndarray:
    """Fit the exponent p of y = c x^p along the first axis, by least squares on the logarithms."""
    return -decay_rate(np.log(np.asarray(x, np.float64)), np.moveaxis(np.asarray(y), 0, -1))


def decay_rate(x: ArrayLike, y: ArrayLike, where: ArrayLike = True) -> np.ndarray:
    """Fit the rate r of y = c exp(-r x) along the last axis, by least squares on log y.

    The rate is NaN unless ``where`` selects at least two values, all of which are
    positive and finite.
    """
    x, y, where = np.broadcast_arrays(np.asarray(x, np.float64), np.asarray(y, np.float64), where)
    with np.errstate(invalid="ignore", divide="ignore"):
        centered = x - x.sum(-1, where=where, keepdims=True) / where.sum(-1, keepdims=True)
        rate = -(centered * np.log(y)).sum(-1, where=where) / (centered**2).sum(-1, where=where)
    return np.where(np.isfinite(rate), rate, np.nan)


_WORK = ("samples", "tokens", "epochs", "updates", "gradients")
AXES = ("time_s", *_WORK, "rounds", "exchanges", "bytes")
"""The quantities, such as time or bytes, in which the cost of reaching a target is reported."""


TIME_UNITS = {"seconds": 1.0, "minutes": 60.0, "hours": 3600.0}
"""The names of the time axis, and the simulated seconds in one unit of each."""


def axis_metric(axis: str) -> tuple[str, float]:
    """Return the metric and the divisor of an axis, such as ``("time_s", 3600.0)``."""
    return ("time_s", TIME_UNITS[axis]) if axis in TIME_UNITS else (axis, 1.0)


def time_to_target(
    x: ArrayLike,
    y: ArrayLike,
    target: float,
    direction: Direction = "below",
    *,
    rounds: ArrayLike | None = None,
) -> np.ndarray | np.float64:
    """Return the time, or another cost ``x``, at which each seed first reaches a target.

    The curve consists of records, each of which is one evaluation of the metric. The crossing is
    interpolated linearly between the last record that misses the target and the first record that
    reaches it. The interpolation is linear in log y if the target and both values
    of y are positive.

    Special cases are handled as follows:

    - If the very first record already reaches the target, its ``x`` is returned, which
      is an upper bound.
    - A curve counts as having reached the target even if it gets worse again later.
    - A record that is not finite never reaches the target and is not used for interpolation.

    Args:
        x: The time or another non-decreasing cost at each evaluation, shape ``(evaluations,)``
            or ``(seeds, evaluations)``.
        y: The metric at each evaluation, shape ``(evaluations,)`` or ``(seeds, evaluations)``.
        target: The value to reach.
        direction: The condition for reaching it, which is ``"below"`` for y <= target or
            ``"above"`` for y >= target.
        rounds: The number of finished rounds at each evaluation, if the metric changes only when a
            round ends. ``x`` must then be the cost up to the end of the last of these rounds. The
            crossing is moved to the end of its round.

    Returns:
        One value of ``x`` per seed, shape ``(seeds,)``, or a scalar for a single curve. It is
        ``inf`` for a seed that never reaches the target (a censored observation).

    Raises:
        InvalidInput: The target is not finite, or the direction is neither ``"below"``
            nor ``"above"``.

    Example:
        The first seed reaches a loss of 0.1 halfway between two records on a log scale. The second
        never reaches it.

        >>> from decentral.analysis import time_to_target
        >>> time_s = [0.0, 10.0, 20.0]
        >>> loss = [[4.0, 1.0, 0.01], [4.0, 2.0, 0.5]]
        >>> time_to_target(time_s, loss, target=0.1).round(1).tolist()
        [15.0, inf]
    """
    check_choice("direction", direction, DIRECTIONS)
    if not np.isfinite(target):
        raise InvalidInput("target", target, "a finite number")
    x, y = np.broadcast_arrays(np.asarray(x, np.float64), np.asarray(y, np.float64))
    rounds = np.broadcast_to(0 if rounds is None else rounds, y.shape)
    if y.ndim == 2:
        curves = zip(x, y, rounds, strict=True)
        return np.array(
            [
                time_to_target(costs, values, target, direction, rounds=counts)
                for costs, values, counts in curves
            ]
        )
    finite = np.isfinite(x) & np.isfinite(y)
    meets_target = y <= target if direction == "below" else y >= target
    reached = np.flatnonzero(finite & meets_target)
    if reached.size == 0:
        return np.float64(np.inf)
    crossing = reached[0]
    if crossing == 0 or not finite[crossing - 1]:
        return x[crossing]
    ends = y[crossing - 1 : crossing + 1]
    goal = target
    if goal > 0 and (ends > 0).all():
        ends = np.log(ends)
        goal = np.log(goal)
    share = (goal - ends[0]) / (ends[1] - ends[0])
    new_rounds = rounds[crossing] - rounds[crossing - 1]
    if new_rounds > 0:
        share = np.ceil(share * new_rounds - 1e-9) / new_rounds
    return x[crossing - 1] + (x[crossing] - x[crossing - 1]) * share


def cost_to_target(
    metrics: Mapping[str, np.ndarray],
    metric: str,
    target: float,
    axis: str = "time_s",
    direction: Direction | None = None,
) -> np.ndarray:
    """Return the cost ``(seeds,)`` that :meth:`decentral.Result.time_to_target` describes."""
    axis, unit = axis_metric(axis)
    require_recorded("metric", metric, metrics)
    require_recorded("axis", axis, metrics)
    direction = direction or direction_of_target(metrics, metric, target)
    metric = judged_metric(metrics, metric)
    if is_final_only(metrics, metric):
        message = (
            f"The metric {metric} was recorded only at the end of the run, so the time to a target "
            f"is unknown. Run again with record.target_metric = {metric!r}."
        )
        raise Conflict("target_metric", message)
    rounds = rounds_of_metric(metrics, metric)
    costs = metrics[axis] if rounds is None else _at_last_average(metrics, axis)
    reached = time_to_target(costs / unit, metrics[metric], target, direction, rounds=rounds)
    return np.atleast_1d(np.ceil(reached.round(9)) if axis == "rounds" else reached)


def direction_of_target(metrics: Mapping[str, np.ndarray], metric: str, target: float) -> Direction:
    """Return the better side of a metric, from its name or else from its initial value."""
    if better_direction(metric) or metrics["time_s"][:, 0].any():
        # A later value may have passed the target already, so it does not tell the side.
        return require_direction(metric)
    initial = metrics[judged_metric(metrics, metric)][:, 0].mean()
    return "above" if target > initial else "below"


def judged_metric(metrics: Mapping[str, ArrayLike], metric: str) -> str:
    """Replace a mean over the workers by the metric of the last average, if the run has one."""
    of_average = metric.removesuffix("_workers")
    return of_average if {"last_average_s", of_average} <= metrics.keys() else metric


def is_final_only(metrics: Mapping[str, ArrayLike], metric: str) -> bool:
    """Return whether a metric of the workers' own models lacks all evaluations but the last."""
    earlier = np.asarray(metrics[metric])[..., :-1]
    return is_of_workers(metric) and earlier.size > 0 and bool(np.isnan(earlier).all())


def rounds_of_metric(metrics: Mapping[str, np.ndarray], metric: str) -> np.ndarray | None:
    """Return a run's counter of rounds if the metric changes only when a round ends."""
    return metrics["rounds"] if "last_average_s" in metrics and is_of_model(metric) else None


def _at_last_average(metrics: Mapping[str, np.ndarray], axis: str) -> np.ndarray:
    """Return the value that an axis had at the last average before each evaluation."""
    if axis == "time_s":
        return metrics["last_average_s"]
    if axis not in _WORK:  # The rounds and their bytes are counted when an average ends.
        return metrics[axis]
    seeds = zip(metrics["last_average_gradients"], metrics["gradients"], metrics[axis], strict=True)
    return np.array(
        [np.interp(averaged, [0, *gradients], [0, *work]) for averaged, gradients, work in seeds]
    )


def missing_and_mean(
    values: ArrayLike | Sequence[float | None], sign: int = 1
) -> tuple[int, float]:
    """Return the number of unknown values and the others' mean times ``sign``, for sorting."""
    values = np.asarray(values, np.float64)
    known = values[np.isfinite(values)]
    score = sign * float(known.mean()) if known.size else math.inf
    return values.size - known.size, score


def time_to_target_summary(times: ArrayLike) -> dict[str, float | None]:
    """Summarize the times to a target over several seeds, some of which may not have reached it.

    Args:
        times: The result of :func:`time_to_target`, shape ``(seeds,)``, with ``inf`` for seeds that
            did not reach the target.

    Returns:
        A dictionary with the following keys. A value that is unknown or infinite is None.

        - ``seeds`` is the number of seeds, and ``reached`` is the number of seeds that
          reached the target.
        - ``mean`` and ``half_width`` give the mean time and its 95% confidence interval. They are
          None unless all seeds reached the target.
        - ``mean_of_reached`` and ``half_width_of_reached`` use only the seeds that reached the
          target. This mean is optimistic, because the slowest seeds are left out.
        - ``median`` is the median over all seeds, counting an infinite time for each seed that
          missed the target.
    """
    times = np.atleast_1d(np.asarray(times, np.float64))
    reached = times[np.isfinite(times)]
    mean, half_width = _known(*mean_interval(reached)) if reached.size else (None, None)
    all_reached = reached.size == times.size
    return {
        "seeds": times.size,
        "reached": reached.size,
        "mean": mean if all_reached else None,
        "half_width": half_width if all_reached else None,
        "mean_of_reached": mean,
        "half_width_of_reached": half_width,
        "median": _finite_or_none(np.median(times)),
    }
