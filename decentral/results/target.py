"""The target that the user has set, and the cost at which each result reaches it."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral._internal.metrics import REPORTED, better_direction, require_recorded
from decentral.analysis.statistics import AXES, direction_of_target, time_to_target_summary
from decentral.errors import Conflict, check_number
from decentral.results.result import Info, Result

if TYPE_CHECKING:
    from decentral.results.record import Record


def with_target(results: Sequence[Result], record: Record) -> list[Result]:
    """Return the results with ``info["to_target"]``, if the record has a target."""
    if record.target is None:
        return list(results)
    return [
        _with_target(
            result,
            record.target_metric,
            record.target,
            record.target_direction or result.info.get("target_direction"),
        )
        for result in results
    ]


def with_other_target(result: Result, metric: str | None, level: float | None) -> Result:
    """Replace the target of a finished result. Without ``metric``, the run's metric is kept."""
    if level is None:
        message = f"The target metric {metric!r} needs a value to reach. Give a target too."
        raise Conflict("target", message)
    check_number("target", level, -np.inf)
    own_metric = result.info.get("target_metric")
    metric = metric or own_metric
    direction = result.info.get("target_direction") if metric == own_metric else None
    if metric is not None:
        require_recorded("target_metric", metric, result.metrics)
    return _with_target(result, metric, level, direction)


def _with_target(result: Result, metric: str | None, level: float, direction: str | None) -> Result:
    metric = metric or next((name for name in REPORTED if name in result.metrics), None)
    if metric is None:
        return result
    if direction is None and better_direction(metric) is None and metric in result.metrics:
        direction = direction_of_target(result.metrics, metric, level)
    target = {"metric": metric, "target": level}
    if direction:
        target["direction"] = direction
    # The entry is computed when it is first read.
    deferred = {("to_target",): partial(_to_target, result, target)}
    return dataclasses.replace(result, info=Info(result.info, deferred))


def _to_target(result: Result, target: dict[str, Any]) -> dict[str, Any]:
    axes = [axis for axis in AXES if axis in result.metrics]
    summaries = {
        axis: time_to_target_summary(result.time_to_target(**target, axis=axis)) for axis in axes
    }
    return {"to_target": target | summaries}
