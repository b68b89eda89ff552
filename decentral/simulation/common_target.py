"""The target that the results of a run are compared on, and the time that each needs to reach it."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np

from decentral.analysis.statistics import AXES, time_to_target_summary
from decentral.metrics import DECIDING, require_direction
from decentral.results.record import Record
from decentral.results.result import Info, Result

LEAST_IMPROVEMENT = 0.25
"""The share of the best method's improvement below which a method does not set the default target."""


def with_target(results: Sequence[Result], record: Record) -> list[Result]:
    """Return copies of a run's results that report the time and cost to reach a common target, in ``info["to_target"]``.

    The target is a value of a metric, and is set by ``record.target``. The default is the most demanding value that all results
    reach on all seeds, apart from those that failed to learn.

    The results are returned unchanged in two cases:

    * No suitable metric was recorded.
    * No target was set, and the default is meaningless because some seed never improved on its initial value.
    """
    available = [name for name in DECIDING if all(name in result.metrics for result in results)]
    metric, level = record.target_metric or next(iter(available), None), record.target
    if metric is None:
        return list(results)
    side = require_direction(metric, record.target_direction)
    if level is None:
        sign = 1 if side == "below" else -1
        learners = _learners(results, metric, sign)
        curves = [sign * curve for result in learners for curve in result.metrics[metric]]
        starts_s = np.concatenate([result.metrics["time_s"][:, 0] for result in learners])
        best = np.array([np.fmin.reduce(curve) for curve in curves])
        worst = int(np.argmax(best))
        if np.isnan(best[worst]) or (starts_s[worst] == 0 and curves[worst][0] == best[worst]):
            return list(results)
        level = float(sign * best[worst])
    target = {"metric": metric, "target": level} | ({"direction": side} if record.target_direction else {})
    return [
        dataclasses.replace(
            result, info=Info(result.info, {("to_target",): partial(_to_target, result, target)})
        )
        for result in results
    ]


def _learners(results: Sequence[Result], metric: str, sign: int) -> Sequence[Result]:
    """Return the results that end with a fair share of the best improvement in every seed, or all if none improved."""
    improvements = []
    for result in results:
        curves = sign * result.metrics[metric]
        is_finite = np.isfinite(curves[:, [0, -1]]).all()
        improvements.append((curves[:, 0] - curves[:, -1]).min() if is_finite else -np.inf)
    if max(improvements) <= 0:
        return results
    required = LEAST_IMPROVEMENT * max(improvements)
    return [
        result for result, improvement in zip(results, improvements, strict=True) if improvement >= required
    ]


def _to_target(result: Result, target: dict[str, Any]) -> dict[str, Any]:
    axes = [axis for axis in AXES if axis in result.metrics]
    return {
        "to_target": target
        | {axis: time_to_target_summary(result.time_to_target(**target, axis=axis)) for axis in axes}
    }
