"""The conversion of a trace into the data of the report's zoomable timeline.

The first events are stored individually, up to a size limit. The whole run is also stored as busy fractions per time bin.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from decentral.analysis.activity import Intervals, utilization, without_overlap
from decentral.apps.report.page import json_floats, packed
from decentral.plotting.gantt import Lane, chart_of
from decentral.trace.trace import Trace

MOST_ROWS = 128
"""The largest number of workers in a timeline. A larger cluster is sampled evenly from the slowest to the fastest worker."""
MOST_BINS = 2048
CELLS = 600_000
"""The largest number of busy fractions (lanes x rows x time bins) in one report, over all its traces. They compress well."""
SLICES = 120_000
"""The largest number of individually stored computations and messages in one report, over all its traces."""
SPAN = 2**32 - 2
"""The number of ticks into which a run is divided. Times are stored as integer numbers of ticks."""


def timeline_view(trace: Trace, *, slices: int = SLICES, cells: int = CELLS) -> dict[str, Any]:
    """Convert the events of a run into the JSON data from which ``timeline.js`` draws the report's zoomable Gantt chart.

    The chart has one row per worker, and within each row one lane per kind of activity. To limit the size of the report,
    individual activities and messages are stored only for the beginning of the run. The whole run is stored more coarsely, as
    averages over time bins.

    Args:
        trace: The events of a run. If it has several seeds, the first one is shown.
        slices: The maximum number of individual activities to store, and likewise of individual messages.
        cells: The approximate limit on the number of averages (lanes times rows times time bins).

    Returns:
        A dictionary with the chart's rows and lanes, and with three compressed arrays.

        * ``"slices"`` has the individual activities up to the time ``"exact_until_s"``. Its columns are the start, the length, a
          code for how the activity ended, the row, the lane and the label.
        * ``"lines"`` has the individual messages up to the same time. Its columns are the start, the length, a code for how the
          transmission ended, the sender and the receiver.
        * ``"shares"`` has the fraction of each time bin in which a lane is busy. If events take no time, it has the number of
          events in the bin instead.
    """
    replicas, trace = len(trace.replicas), trace.replica(0)
    chart, horizon_s = chart_of(trace, most=MOST_ROWS), trace.horizon_s or 1.0
    bars = Intervals(*map(np.concatenate, zip(*(lane.bars for lane in chart.lanes), strict=True)))
    lane = np.repeat(np.arange(len(chart.lanes)), [lane.bars.worker.size for lane in chart.lanes])
    order = np.argsort(bars.start_s, kind="stable")
    exact_until_s = float(bars.start_s[order[slices]]) if order.size > slices else horizon_s
    kept, lines = bars.where(order[:slices]), chart.lines.where(slice(slices))
    lines = lines.where(lines.start_s <= exact_until_s)
    bins = int(np.clip(cells // (len(chart.lanes) * len(chart.names)), 64, MOST_BINS))
    timed = trace.duration_s is not None
    shares, peak = _shares(chart.lanes, len(chart.names), np.linspace(0, horizon_s, bins + 1), timed)
    busy = utilization(trace) if timed else None
    return {
        "seed": trace.replicas[0].seed,
        "replicas": replicas,
        "workers": trace.n_workers,
        "events": len(trace),
        "horizon_s": horizon_s,
        "timed": timed,
        "begin_until_s": chart.beginning_s,
        "exact_until_s": exact_until_s,
        "note": chart.note,
        "rows": chart.names,
        "lanes": [{name: getattr(lane, name) for name in ("label", "color", "top", "height")} for lane in chart.lanes],
        "labels": [op.title for op in trace.ops],
        "slices": _packed_table(kept, horizon_s, kept.worker, lane[order[:slices]], trace.op[kept.event]),
        "lines": _packed_table(lines, horizon_s, lines.sender, lines.receiver),
        "bins": bins,
        "peak": peak,
        "shares": packed(shares),
        "busy": busy and {
            "compute": json_floats(busy.compute_s[chart.workers] / horizon_s),
            "idle": json_floats(busy.idle_share[chart.workers]),
        },
    }  # fmt: skip


def _packed_table(part: Intervals, horizon_s: float, *more: np.ndarray) -> str:
    """Encode time intervals as one compressed string, from which the HTML report draws its timeline.

    Times are rounded to integer ticks, where the whole run (``horizon_s`` seconds) is ``SPAN`` ticks long. The string holds the
    following uint32 arrays one after another, each with one value per interval in ``part``:

    * The start, as the difference from the start of the previous interval.
    * The length.
    * A code for how the interval ended.
    * Each of the arrays in ``more``.
    """
    start, end = (
        np.rint(np.clip(times / horizon_s, 0, 1) * SPAN).astype(np.int64)
        for times in (part.start_s, part.end_s)
    )
    return packed(
        np.concatenate([np.diff(start, prepend=0), end - start, part.outcome, *more]).astype(np.uint32)
    )


def _shares(lanes: Sequence[Lane], rows: int, edges_s: np.ndarray, timed: bool) -> tuple[np.ndarray, float]:
    """Compute how busy each worker is in each time bin, for the zoomed-out view of the report's Gantt chart.

    Args:
        lanes: The time intervals of each kind of activity, such as computation or communication.
        rows: The number of rows of the chart, which has one for each worker.
        edges_s: The edges of the time bins, in seconds.
        timed: Whether activities have durations. If so, the load in a bin is the fraction of it that the activity covers.
            Otherwise the load is the number of events in the bin.

    Returns:
        A pair ``(loads, peak)``. ``loads`` is a uint8 array of shape ``(lanes, rows, bins)``, in which 255 stands for a load of
        ``peak``.
    """
    found = np.zeros((len(lanes), rows, edges_s.size - 1))
    for number, lane in enumerate(lanes):
        row, start_s, end_s, *_ = lane.bars.where(np.lexsort((lane.bars.start_s, lane.bars.worker)))
        start_s = without_overlap(row, start_s, end_s, rows)
        first = np.searchsorted(row, np.arange(rows + 1))
        for k in range(rows):
            start, end = (times[first[k] : first[k + 1]] for times in (start_s, end_s))
            if timed and start.size:
                busy_s = np.cumsum(end - start)  # The cumulative busy time at the end of each interval.
                until_s = np.stack([busy_s - (end - start), busy_s], 1).ravel()
                found[number, k] = (
                    np.diff(np.interp(edges_s, np.stack([start, end], 1).ravel(), until_s)) / edges_s[1]
                )
            elif start.size:
                found[number, k] = np.histogram(end, edges_s)[0]
    peak = 1.0 if timed else max(1.0, float(found.max()))
    return np.ceil(255 * np.clip(found / peak, 0, 1) - 1e-6).astype(np.uint8), peak
