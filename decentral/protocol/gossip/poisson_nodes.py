"""The nodes of :class:`~decentral.Poisson` on a cluster, where gradients and messages take time."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

import numpy as np

from decentral.cluster.limits import LONGEST_NS
from decentral.protocol.engine.context import Context
from decentral.protocol.gossip.exchange import ExchangeCoordinator, ExchangeWorker

_BLOCK_TICKS = 1024
"""The number of ticks that the coordinator draws at a time, unless the graph has more edges."""


class ClockedWorker(ExchangeWorker):
    """A worker that computes back to back, and exchanges whenever one of its edges ticks."""

    def on_start(self) -> None:
        """Start the first gradient, unless the run is gossip without gradients."""
        self.announce()
        if self.ctx.environment.gradients_per_s:
            self.ctx.compute()

    def on_crash(self) -> None:
        """Tell the coordinator that this worker is down."""
        self.announce()

    def on_recovery(self) -> None:
        """Tell the coordinator that this worker is up."""
        self.announce()


class EdgeClocks(ExchangeCoordinator):
    """The coordinator, which starts an exchange at each tick if both workers are reachable."""

    def __init__(self, ctx: Context) -> None:
        super().__init__(ctx)
        self._ticks = self._all_ticks()
        # Drawing the first tick compiles the generator, which a live run must do before
        # its clock starts.
        self._first = list(itertools.islice(self._ticks, 1))

    def _all_ticks(self) -> Iterator[tuple[int, list[int]]]:
        """Yield the time and the two workers of every tick of an edge, in order of time."""
        environment = self.ctx.environment
        topology = environment.undirected
        if topology.n == 1 or environment.trains_alone:
            return
        clocks = self.protocol.edge_clocks(environment, self.ctx.shared.seed)
        # Ticks are drawn in blocks. Every block reads every clock, so blocks grow with the graph.
        ticks_per_block = max(_BLOCK_TICKS, topology.n)
        ticks_per_s = topology.total_rate / environment.time_unit_s
        span_ns = expected_span_ns(max(ticks_per_block, len(topology.edges) // 4), ticks_per_s)
        for block_end_ns in borders_ns(span_ns, LONGEST_NS):
            ticks_ns, edge = sorted_by_key(*clocks.until(block_end_ns, ticks_per_block))
            yield from zip(ticks_ns.tolist(), topology.edges[edge].tolist(), strict=True)

    def on_start(self) -> None:
        """Schedule the first tick of the edge clocks."""
        for time_ns, ends in self._first:
            self.ctx.call_at(time_ns, self._tick, ends)

    def _tick(self, ends: list[int]) -> None:
        ctx = self.ctx
        low, high = ends
        is_separated = ctx.shared.partitions.intervals and ctx.healed_ns(low, high) > ctx.now_ns
        if self.is_up[low] and self.is_up[high] and not is_separated:
            self.pair(low, high)
        next_tick = next(self._ticks, None)
        if next_tick is not None:
            time_ns, next_ends = next_tick
            ctx.call_at(time_ns, self._tick, next_ends)


def expected_span_ns(count: int, rate_per_s: float) -> int:
    """Return the time in which about ``count`` events happen."""
    return math.ceil(min(1e9 * count / rate_per_s, LONGEST_NS)) if rate_per_s else LONGEST_NS


def borders_ns(span_ns: int, last_ns: int) -> Iterator[int]:
    """Return the ends of consecutive spans of time, of which the last may be shorter."""
    return itertools.chain(range(span_ns, last_ns, span_ns), [last_ns])


def sorted_by_key(keys: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Sort both arrays by ``keys``, keeping the order of ties."""
    order = np.argsort(keys, kind="stable")
    return keys[order], values[order]
