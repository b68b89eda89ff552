"""The charts of a sweep's final metrics against its settings."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from decentral.apps.report.curves import Curve, curves_of
from decentral.results.comparison import Comparison

MOST_CATEGORIES = 12
"""The largest number of distinct values for which a numeric setting is plotted on a categorical axis."""


def curves_of_sweep(
    comparison: Comparison, rows: Sequence[dict[str, Any]], *, joined: bool
) -> dict[str, Any] | None:
    """Return the data for charts of a sweep's final metrics against each swept setting. Return None if no setting varies.

    Args:
        comparison: The results of the sweep.
        rows: The rows of the comparison's table.
        joined: Whether to connect the points that share the algorithm and all settings except the one on the x axis. Use False
            for a random search, whose runs share no values.
    """
    settings = [list((result.place and result.place.settings) or {}) for result in comparison]
    axes: dict[str, dict[str, Any]] = {}
    places: dict[str, dict[Any, float]] = {}
    for key in dict.fromkeys(key for own in settings for key in own):
        values = list(dict.fromkeys(row[key] for row, own in zip(rows, settings, strict=True) if key in own))
        numeric = all(type(value) in (int, float) for value in values)
        values = sorted(values) if numeric else values
        categories = None if numeric and len(values) > MOST_CATEGORIES else [str(value) for value in values]
        places[key] = {value: place if categories else value for place, value in enumerate(values)}
        log = categories is None and 0 < 8 * values[0] < values[-1]
        axes[key] = {"title": key, "categories": categories, "log": log}

    lines: dict[str, tuple[list[str], list[Mapping[str, Any]]]] = {}
    for row, own in zip(rows, settings, strict=True):
        if not joined:
            lines.setdefault(row["algorithm"], (own, []))[1].extend(
                [row, {}]
            )  # The empty row breaks the line.
            continue
        for key in own:
            others = ", ".join(f"{other} = {row[other]}" for other in own if other != key)
            name = f"{row['algorithm']} ({others})" if others else row["algorithm"]
            lines.setdefault(name, ([key], []))[1].append(row)

    # Times to target are not comparable if the runs have different targets.
    incomparable = ("_minus_best", *(["_to_target"] if len({row.get("target") for row in rows}) > 1 else []))
    metrics = [name for name in rows[0] if any(isinstance(row[name], dict) for row in rows)]
    curves = {}
    for name, (own, points) in lines.items():
        if joined:
            points.sort(key=lambda row: places[own[0]][row[own[0]]])
        curves[name] = Curve(
            {key: np.array([places[key].get(row.get(key), np.nan) for row in points]) for key in own},
            {
                metric: (_column(points, metric, "mean"), _column(points, metric, "half_width"))
                for metric in metrics
                if not metric.endswith(incomparable)
            },
        )
    return curves_of(curves, axes) if axes else None


def _column(rows: Iterable[Mapping[str, Any]], metric: str, part: str) -> np.ndarray:
    return np.array([(row.get(metric) or {}).get(part) for row in rows], float)
