"""The rescaling of faults in time, so that a short simulation can measure their effect on throughput."""

from __future__ import annotations

import dataclasses
import math

from decentral.cluster import Faults

ROUNDS_UP, ROUNDS_DOWN = 100, 8
"""The minimum mean uptime and downtime of a worker, in rounds, when outages are made shorter and more frequent.

This rescaling lets a short simulation contain many outages. Each outage wastes one round, which biases the throughput by 1%.
"""
OUTAGES = 400
"""The number of random outages that a throughput simulation should contain. Outages are rescaled in time to reach it."""


def _span_s(faults: Faults) -> float:
    """Return the length in seconds of the period that a fault model's scheduled outages and network partitions cover.

    This is the latest finite time at which one of them starts or ends, or 0 if there is no such time.
    """
    times = [time for _, *both in faults.down for time in both]
    times += [time for *both, _ in faults.partitions for time in both]
    return max((time for time in times if time < math.inf), default=0.0)


def mean_uptime_s(faults: Faults, n: int) -> float:
    """Return the approximate mean time in seconds between two faults that hit the same worker, in a cluster of ``n`` workers."""
    scheduled = len(faults.down) / n + len(faults.partitions)
    return min(faults.crash_every_s, _span_s(faults) / scheduled if _span_s(faults) else math.inf)


def rescale_faults(
    faults: Faults, n: int, horizon_s: float, round_s: float, has_barriers: bool
) -> tuple[Faults, float, float, list[str]]:
    """Compress a cluster's faults in time, so that a short simulation can measure their effect on throughput.

    A simulation of ``horizon_s`` seconds could miss rare, long outages entirely. This function therefore makes all outages
    shorter and more frequent by the same factor, so that workers are still down for the same fraction of the time. The throughput
    barely changes as long as an outage lasts much longer than a communication round (``round_s``).

    Returns:
        A tuple ``(faults, factor, span_s, notes)``. ``faults`` is the fault model, compressed by ``factor``.
        ``span_s`` is the last time at which one of
        its scheduled (not random) faults starts or ends, or 0 if it has none. ``notes`` holds sentences for the cost report.
    """
    span_s = _span_s(faults)
    needed = span_s / horizon_s
    if not span_s:
        # Without barriers, the workers' phases remember an outage for many rounds, so more outages would change the result.
        if has_barriers and faults.down_s:
            needed = OUTAGES * (faults.crash_every_s + faults.down_s) / (n * horizon_s)
        needed = min(max(needed, 20 * faults.down_s / horizon_s), faults.down_s / (ROUNDS_DOWN * round_s))
    factor = min(needed, mean_uptime_s(faults, n) / (ROUNDS_UP * round_s))
    notes = (
        [f"The step time is the mean over the {span_s:.6g} s that the scheduled faults cover."]
        if span_s
        else []
    )
    if factor <= 1:
        return faults, 1.0, span_s, notes
    faster = dataclasses.replace(
        faults,
        crash_every_s=faults.crash_every_s / factor,
        down_s=faults.down_s / factor,
        down=tuple((worker, start / factor, end / factor) for worker, start, end in faults.down),
        partitions=tuple((start / factor, end / factor, k) for start, end, k in faults.partitions),
    )
    notes.append(
        f"Outages were simulated {factor:.3g} times as short and as frequent, which adds at most about 1%."
    )
    return faster, factor, span_s / factor, notes
