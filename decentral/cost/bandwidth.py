"""The inverse question of ``decentral cost``: how much bandwidth does each method need?

The *bandwidth* is the one-way rate of every line. Without lines, it is that of every node, or else
of every worker. It replaces all other limits on the rate between them, except a TCP window.
Latencies and the links within a node stay as they are.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from functools import cache, partial

from decentral._internal.progress import explained_wait
from decentral._internal.units import format_number
from decentral.cost.methods import MethodPrice, step_of
from decentral.cost.pricing import Price
from decentral.cost.report import CostReport, Section
from decentral.errors import check_number
from decentral.workload.step.worker import UNLIMITED_BYTES_PER_S

BYTES_PER_S = tuple(10 ** (exponent / 2) / 8 for exponent in range(26, 7, -1))
"""The bandwidths of a curve, from 10 Tb/s down to 10 kb/s."""
LOWEST_UTILIZATION = 0.05
"""The utilization below which a curve ends."""
BISECTIONS = 6
"""The number of halvings of the interval between two points of a curve, which leaves 2%."""
_OTHER_LIMITS = ("bandwidth", "up", "down", "inter", "site_nic", "bus")


@explained_wait("Simulating the timing of each method at many bandwidths.")
def needed_bandwidth(report: CostReport, target: float) -> Section:
    """Find the bandwidth at which each method reaches a utilization, at its number of workers.

    The utilization is the share of the time that a method would compute if it kept its batch and
    made all its exchanges. ACCO and asynchronous gossip, which give those up instead of waiting,
    thus compare with the others.
    """
    target = check_number("--utilization", target, LOWEST_UTILIZATION, 0.999)
    rows = {}
    values = {}
    for name, result in report.prices.items():
        priced = cache(partial(_with_bandwidth, result))
        utilization = partial(_utilization, priced)
        curve = {}
        for bytes_per_s in BYTES_PER_S:
            curve[bytes_per_s] = utilization(bytes_per_s)
            if curve[bytes_per_s] < LOWEST_UTILIZATION:
                break
        needed = _crossing(utilization, list(curve), target)
        if needed:
            curve[needed] = utilization(needed)
        values[name] = {
            "bytes_per_s": needed,
            "curve": sorted(curve.items()),
            "misses_exchanges_at": sorted(rate for rate in curve if priced(rate).misses_exchanges),
        }
        rows[result.label] = {
            f"Gb/s for {target:.3g}": "not reached"
            if needed is None
            else format_number(8 * needed / 1e9, ""),
            "with unlimited bandwidth": f"{utilization(UNLIMITED_BYTES_PER_S):.1%}",
        }
    part = "physical link" if report.methods.cluster.base.links.shares_lines else "node"
    title = (
        f"The one-way bandwidth per {part} at which workers compute {target:.3g} of the time, if "
        "they keep their batch and make all their exchanges. It is 0 if they do not "
        "use the network:"
    )
    return Section(title, rows, values)


def _utilization(priced: Callable[[float], Price], bytes_per_s: float) -> float:
    """Return a method's utilization at one bandwidth, given its price at each bandwidth."""
    ideal = priced(UNLIMITED_BYTES_PER_S)
    result = priced(bytes_per_s)
    exchanged_share = 1.0
    if ideal.exchanges and result.exchanges is not None:
        exchanged_share = min(result.exchanges / ideal.exchanges, 1.0)
    compute_s = ideal.compute_s
    if result.environment.costs.stages:  # A pipeline's micro-batches depend on the bandwidth.
        compute_s *= step_of(result).batch / step_of(ideal).batch
    return exchanged_share * min(compute_s / result.step_s, 1.0)


def _with_bandwidth(result: MethodPrice, bytes_per_s: float) -> Price:
    cluster = result.methods.cluster
    links = cluster.base.links
    limits = [f"{prefix}_bytes_per_s" for prefix in _OTHER_LIMITS]
    rates = {limit: math.inf for limit in limits if hasattr(links, limit)}
    rates["nic_bytes_per_s"] = math.inf
    varied = "line_bytes_per_s" if links.shares_lines else "nic_bytes_per_s"
    rates[varied] = bytes_per_s / cluster.bandwidth_factor
    base = dataclasses.replace(cluster.base, links=dataclasses.replace(links, **rates))
    return result.methods.with_cluster(base=base).price_with(result.name, result.workers)


def _crossing(
    utilization: Callable[[float], float], descending: list[float], target: float
) -> float | None:
    """Return the lowest bandwidth that meets the target, 0 if all do, or None if none does."""
    high = None
    for low in descending:
        if utilization(low) < target:
            break
        high = low
    else:
        return 0.0
    if high is None:
        return None
    for _ in range(BISECTIONS):
        middle = math.sqrt(low * high)
        if utilization(middle) < target:
            low = middle
        else:
            high = middle
    return high
