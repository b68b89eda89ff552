"""Poisson clocks on the edges of a cluster, where gradients and messages take time.

The nodes in this module define the protocol. If nothing can queue or fail, its events do not depend on each other, and
:func:`independent_pieces` generates the same trace with array operations.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Any

import numpy as np

from decentral.engine.ops import EXCHANGE_COMMIT, EXCHANGE_START, GRADIENT_COMMIT, GRADIENT_START, Op
from decentral.engine.trace import Trace
from decentral.protocol.base import Environment
from decentral.protocol.cluster_protocol import horizon_of
from decentral.protocol.context import Context
from decentral.protocol.exchange import ExchangeCoordinator, ExchangeWorker
from decentral.timing.compute import LONGEST_NS, check_surprise, duration_ns
from decentral.timing.edge_links import EdgeLinks
from decentral.timing.faults import Faults
from decentral.timing.links import Links

_BLOCK_TICKS = 1024
"""The number of ticks that the coordinator draws at a time, unless the graph has more edges."""


class ClockedWorker(ExchangeWorker):
    """A worker of the Poisson protocol on a cluster, which computes gradients back to back.

    Meanwhile it exchanges messages with a neighbor whenever the Poisson clock of their edge ticks.
    """

    def on_start(self) -> None:
        """Start the first gradient, unless the run is gossip without gradients."""
        self.announce()
        if self.ctx.environment.gradients_per_s:
            self.ctx.compute()

    def on_crash(self) -> None:
        """Notify the node that starts exchanges (the coordinator) that this worker is down, so that it is left out of them."""
        self.announce()

    def on_recovery(self) -> None:
        """Notify the node that starts exchanges (the coordinator) that this worker can take part in them again."""
        self.announce()


class EdgeClocks(ExchangeCoordinator):
    """The coordinator of the Poisson protocol, which holds the Poisson clocks of all edges.

    When an edge's clock ticks, it starts an exchange if both workers of the edge are up and can reach each other.
    """

    def __init__(self, ctx: Context) -> None:
        super().__init__(ctx)
        self._ticks = self._all_ticks()
        # Drawing the first tick compiles the generator, which a live run must do before its clock starts.
        self._first = list(itertools.islice(self._ticks, 1))

    def _all_ticks(self) -> Iterator[tuple[int, list[int]]]:
        environment = self.ctx.environment
        topology = environment.undirected
        if topology.n == 1:
            return
        clocks, count = (
            self.protocol.edge_clocks(environment, self.ctx.shared.seed),
            max(_BLOCK_TICKS, topology.n),
        )
        span_ns = _span_ns(
            max(count, len(topology.edges) // 4), topology.total_rate / environment.time_unit_s
        )
        for border_ns in _borders(span_ns, LONGEST_NS):
            ticks_ns, edge = _in_order(*clocks.until(border_ns, count))
            yield from zip(ticks_ns.tolist(), topology.edges[edge].tolist(), strict=True)

    def on_start(self) -> None:
        """Schedule the first tick of the edge clocks."""
        for time_ns, ends in self._first:
            self.ctx.call_at(time_ns, self._tick, ends)

    def _tick(self, ends: list[int]) -> None:
        ctx, (low, high) = self.ctx, ends
        is_separated = ctx.shared.partitions.intervals and ctx.healed_ns(low, high) > ctx.now_ns
        if self.is_up[low] and self.is_up[high] and not is_separated:
            self.pair(low, high)
        if (following := next(self._ticks, None)) is not None:
            ctx.call_at(following[0], self._tick, following[1])


def fixed_delays_ns(environment: Environment, seed: int) -> np.ndarray | None:
    """Return the message delay of each edge and direction, or None if delays are not constant or the run has faults.

    With constant delays, the run's events can be generated quickly with array operations.

    Returns:
        The delays in nanoseconds, int64 of shape ``(edges, 2)``. Column 0 is for the message to the edge's worker of lower rank,
        and column 1 for the opposite direction. The result is None if a message or a gradient can queue or fail, because such a
        run must be simulated event by event.
    """
    cluster, topology = environment.cluster_or_default, environment.undirected
    if cluster.faults != Faults() or environment.costs.service is not None:
        return None
    if cluster.links == Links():
        return np.broadcast_to(np.int64(0), topology.edges.shape)
    table = EdgeLinks(cluster.links, topology, environment.costs.message_bytes, seed).table
    return None if table.transmission_ns.any() else table.latency_ns.reshape(2, -1)[::-1].T.copy()


def independent_pieces(
    environment: Environment,
    seed: int,
    clocks: Any,
    delays_ns: np.ndarray,
    ops: tuple[Op, ...],
    horizon_s: float,
    events: int,
) -> Iterator[Trace]:
    """Generate the trace of the Poisson protocol with array operations, and yield it in consecutive parts.

    This is a fast path for runs in which nothing can queue or fail. The events are the same as those of the discrete-event
    simulator.

    Args:
        environment: The topology, the cluster and the edge rates.
        seed: The seed of the compute times.
        clocks: The edge clocks, which are read like :class:`~decentral.timing.PoissonClocks`.
        delays_ns: The message delays of each edge in nanoseconds, from :func:`fixed_delays_ns`.
        ops: The event types of the trace.
        horizon_s: The end of the run in simulated seconds.
        events: The approximate number of events in each part.
    """
    topology, horizon_ns = environment.undirected, horizon_of(horizon_s)
    gradients, exchanges = (
        _Gradients(environment, seed, ops, horizon_s),
        _Exchanges(topology.edges, delays_ns, ops),
    )
    ticks_per_s = topology.total_rate / environment.time_unit_s
    events_per_s = 2 * topology.n * environment.gradients_per_s + 3 * ticks_per_s
    # Every piece reads every clock, so pieces must not be much smaller than the graph.
    span_ns = _span_ns(max(events, topology.n + len(topology.edges)), events_per_s)
    for border_ns in _borders(span_ns, horizon_ns):
        commits, starts = gradients.until(border_ns)
        ticks = _in_order(*clocks.until(border_ns, span_ns / 1e9 * ticks_per_s))
        arrivals, begun = exchanges.until(border_ns, *ticks)
        # This is the order in which the simulator handles simultaneous events, and the sort is stable.
        rows = np.concatenate([arrivals, commits, begun, starts])
        rows = rows.take(np.argsort(rows["time_ns"], kind="stable"))
        yield Trace(
            rows["time_ns"] / 1e9, rows["op"].astype(np.uint8), np.ascontiguousarray(rows["operands"]), ops, topology.n,
            duration_s=rows["took_ns"] / 1e9,
        )  # fmt: skip


_ROW = np.dtype([("time_ns", np.int64), ("took_ns", np.int64), ("operands", np.int32, 4), ("op", np.int64)])


def _rows(op: int, time_ns: np.ndarray, took_ns: np.ndarray | int, *operands: np.ndarray) -> np.ndarray:
    rows = np.empty(len(time_ns), _ROW)
    rows["time_ns"], rows["took_ns"], rows["op"] = time_ns, took_ns, op
    for k in range(4):
        rows["operands"][:, k] = operands[k] if k < len(operands) else -1
    return rows


def _slots(first: int, count: int) -> np.ndarray:
    """Return ``count`` consecutive identifiers for the buffers of gradients or messages, beginning with ``first``.

    They wrap around to 0 in very long runs, because a trace stores them as 32-bit integers.
    """
    return np.arange(first, first + count) & 0x7FFFFFFF


def _span_ns(count: int, rate_per_s: float) -> int:
    """Return the time in nanoseconds in which about ``count`` events happen, at ``rate_per_s`` events per second."""
    return math.ceil(min(1e9 * count / rate_per_s, LONGEST_NS)) if rate_per_s else LONGEST_NS


def _borders(span_ns: int, last_ns: int) -> Iterator[int]:
    return itertools.chain(range(span_ns, last_ns, span_ns), [last_ns])


def _in_order(time_ns: np.ndarray, owner: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    order = np.argsort(time_ns, kind="stable")
    return time_ns[order], owner[order]


class _Gradients:
    """A vectorized generator of the gradient events of workers that compute back to back."""

    def __init__(self, environment: Environment, seed: int, ops: tuple[Op, ...], horizon_s: float) -> None:
        n, cluster = environment.topology.n, environment.cluster_or_default
        self._compute, self._seed, self._n, self._horizon_s = cluster.compute, seed, n, horizon_s
        self._speeds = cluster.speed_of(n, seed)
        self._start, self._commit = ops.index(GRADIENT_START), ops.index(GRADIENT_COMMIT)
        self._workers = np.arange(n if environment.gradients_per_s else 0)
        self._drawn, self._drawn_until_ns = np.zeros((2, len(self._workers)), np.int64)
        self._open_slot, self._started = self._workers.copy(), 0
        self._pending = [np.zeros(0, np.int64)] * 3

    def _draw(self, workers: np.ndarray, border_ns: int) -> list[np.ndarray]:
        """Draw further compute times for ``workers``, very likely enough to keep each of them busy until ``border_ns``.

        Each worker computes its gradients back to back, continuing after the last one that was drawn for it.

        Returns:
            Three arrays ``[end_ns, duration_ns, worker]``, each with one entry per new gradient.
        """
        left_s = (border_ns - self._drawn_until_ns[workers]) / 1e9
        counts = (1.02 * left_s * self._speeds[workers] / self._compute.mean_s).astype(np.int64) + 4
        worker = np.repeat(workers, counts)
        draws_s = self._compute.draw(self._seed, workers, self._drawn[workers], counts, self._n)
        took_ns = duration_ns(draws_s, self._speeds[worker])
        # Differences of the cumulative sum are exact even if the sum itself overflows.
        total_ns, last = np.cumsum(took_ns), np.cumsum(counts) - 1
        end_ns = total_ns + np.repeat(
            self._drawn_until_ns[workers] - np.append(0, total_ns[last[:-1]]), counts
        )
        if (too_late := end_ns > LONGEST_NS).any():  # A worker's later sums may have overflowed.
            seen = np.cumsum(too_late)
            end_ns[seen > np.repeat(np.append(0, seen[last[:-1]]), counts)] = LONGEST_NS + 1
        self._drawn[workers] += counts
        self._drawn_until_ns[workers] = end_ns[last]
        check_surprise(self._compute, self._speeds, self._drawn.sum(), self._horizon_s)
        return [end_ns, took_ns, worker]

    def until(self, border_ns: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the gradient events between the previous call and the time ``border_ns``.

        Returns:
            The events at which gradients are applied, and the events at which gradients start. Both arrays are sorted by time.
        """
        parts = [self._pending]
        while len(behind := self._workers[self._drawn_until_ns <= border_ns]):
            parts.append(self._draw(behind, border_ns))
        columns = [np.concatenate(column) for column in zip(*parts, strict=True)]
        is_due = columns[0] <= border_ns
        self._pending = [column[~is_due] for column in columns]
        due = np.flatnonzero(is_due)
        due = due[np.argsort(columns[2][due], kind="stable")]
        end_ns, took_ns, worker = (column[due] for column in columns)

        first = self._workers[self._started :]  # All workers start at time 0.
        order, slot = np.argsort(end_ns, kind="stable"), np.empty(len(due), np.int64)
        slot[order] = _slots(self._started + len(first), len(due))
        self._started += len(first) + len(due)
        # A commit closes the slot that its worker opened at the previous commit.
        closed, is_first = np.roll(slot, 1), np.diff(worker, prepend=-1) != 0
        closed[is_first] = self._open_slot[worker[is_first]]
        is_last = np.roll(is_first, -1)
        self._open_slot[worker[is_last]] = slot[is_last]

        end_ns, worker = end_ns[order], worker[order]
        starts = _rows(self._start, end_ns, 0, worker, slot[order])
        if len(first):
            starts = np.concatenate([_rows(self._start, 0 * first, 0, first, first), starts])
        return _rows(self._commit, end_ns, took_ns[order], worker, closed[order]), starts


class _Exchanges:
    """A vectorized generator of the events of pairwise exchanges, for links whose messages take a constant time."""

    def __init__(self, edges: np.ndarray, delays_ns: np.ndarray, ops: tuple[Op, ...]) -> None:
        self._edges, self._delays_ns, self._messages = edges, delays_ns, 0
        self._start, self._commit = ops.index(EXCHANGE_START), ops.index(EXCHANGE_COMMIT)
        self._in_flight = np.zeros(0, _ROW)

    def until(self, border_ns: int, ticks_ns: np.ndarray, edge: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Generate the events of the next pairwise gossip exchanges, up to the time ``border_ns``.

        Each exchange gives three events: its start, and the arrival of each of its two messages.

        Args:
            border_ns: The time up to which events are returned. Later arrivals are kept for the next call.
            ticks_ns: The start time of each new exchange.
            edge: The index of the edge of each new exchange.

        Returns:
            Two arrays of events, ``(arrivals, starts)``. As an exception, the arrival of a message without delay is in
            ``starts``, directly after the start of its exchange.
        """
        ends, delays_ns = self._edges[edge], self._delays_ns[edge].ravel()
        slots = _slots(self._messages, len(delays_ns))
        self._messages += len(slots)
        begun = _rows(self._start, ticks_ns, 0, ends[:, 0], ends[:, 1], slots[::2], slots[1::2])
        sent = _rows(self._commit, np.repeat(ticks_ns, 2) + delays_ns, delays_ns, ends.ravel(), slots)
        if not delays_ns.all():  # An instant message must be applied before the next exchange starts.
            is_instant = delays_ns == 0
            is_kept = np.column_stack([np.ones(len(edge), bool), is_instant.reshape(-1, 2)])
            begun, sent = np.column_stack([begun, sent.reshape(-1, 2)])[is_kept], sent[~is_instant]
        sent = np.concatenate([self._in_flight, sent])
        is_due = sent["time_ns"] <= border_ns
        self._in_flight = sent[~is_due]
        return sent[is_due], begun
