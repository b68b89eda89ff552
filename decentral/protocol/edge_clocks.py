"""Poisson clocks on the edges of a cluster, where gradients and messages take time.

The nodes in this module define the protocol. Unless workers fail, the times of its ticks and gradients do not depend on any
message, and :func:`bulk_pieces` generates the same trace with array operations. Only the transfers on links of limited
bandwidth are then simulated one by one.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Generator, Iterator
from typing import Any

import numpy as np

from decentral.cluster.bulk import AFTER_ANY_RUN_NS, IndependentLosses, Transfers
from decentral.cluster.compute import check_surprise, duration_ns
from decentral.cluster.faults import Faults
from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.links import Links
from decentral.protocol.base import Environment
from decentral.protocol.cluster_protocol import horizon_of
from decentral.protocol.context import Context, ProtocolRules
from decentral.protocol.exchange import ExchangeCoordinator, ExchangeWorker
from decentral.trace.ops import CANCEL, EXCHANGE_COMMIT, EXCHANGE_START, GRADIENT_COMMIT, GRADIENT_START, Op
from decentral.trace.trace import Trace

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


def can_generate_in_bulk(environment: Environment) -> bool:
    """Return whether a run has no faults other than independent losses, and no gradients that queue for a service."""
    other_faults = dataclasses.replace(environment.cluster_or_default.faults, loss=0.0)
    return other_faults == Faults() and environment.costs.service is None


def bulk_pieces(
    protocol: ProtocolRules, environment: Environment, seed: int, clocks: Any, horizon_s: float, events: int
) -> Generator[Trace, None, str | None]:
    """Generate the trace of the Poisson protocol with array operations, and yield it in consecutive parts.

    If :func:`can_generate_in_bulk` holds, the events are the same as those of the discrete-event simulator.

    Args:
        protocol: The protocol, which gives the links and the event types.
        environment: The topology, the cluster and the edge rates.
        seed: The seed of the run's random streams.
        clocks: The edge clocks, which are read like :class:`~decentral.cluster.PoissonClocks`.
        horizon_s: The end of the run in simulated seconds.
        events: The approximate number of events in each part.

    Returns:
        The text of a warning about a saturated link or NIC, or None.
    """
    topology = environment.undirected
    horizon_ns = horizon_of(horizon_s)
    ops = protocol.ops(environment)
    gradients = _Gradients(environment, seed, ops, horizon_s)
    exchanges = _Exchanges(protocol, environment, seed, horizon_ns)
    ticks_per_s = topology.total_rate / environment.time_unit_s
    events_per_s = 2 * topology.n * environment.gradients_per_s + 3 * ticks_per_s
    # Every piece reads every clock, so pieces must not be much smaller than the graph.
    span_ns = _span_ns(max(events, topology.n + len(topology.edges)), events_per_s)
    for border_ns in _borders(span_ns, horizon_ns):
        commits, starts = gradients.until(border_ns)
        ticks = _in_order(*clocks.until(border_ns, span_ns / 1e9 * ticks_per_s))
        arrivals, begun, last_arrivals = exchanges.until(border_ns, *ticks)
        # This is the order in which the simulator handles simultaneous events, and the sort is stable.
        rows = np.concatenate([arrivals, commits, begun, starts, last_arrivals])
        rows = rows.take(np.argsort(rows["time_ns"], kind="stable"))
        rows = exchanges.postpone_cancellations(rows)
        yield Trace(
            rows["time_ns"] / 1e9,
            rows["op"].astype(np.uint8),
            np.ascontiguousarray(rows["operands"]),
            ops,
            topology.n,
            duration_s=rows["took_ns"] / 1e9,
        )
    return exchanges.saturation_warning()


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


def _in_order(keys: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    order = np.argsort(keys, kind="stable")
    return keys[order], values[order]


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
            end_ns[seen > np.repeat(np.append(0, seen[last[:-1]]), counts)] = AFTER_ANY_RUN_NS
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
    """A vectorized generator of the events of pairwise exchanges.

    Exchange k on edge e sends message 2k over link 2e to the worker of lower rank, and message 2k + 1 over link 2e + 1
    to the other worker.
    """

    def __init__(self, protocol: ProtocolRules, environment: Environment, seed: int, horizon_ns: int) -> None:
        ops = protocol.ops(environment)
        self._start = ops.index(EXCHANGE_START)
        self._commit = ops.index(EXCHANGE_COMMIT)
        self._cancel = ops.index(CANCEL)
        self._messages = 0
        self._in_flight = np.zeros(0, _ROW)
        self._in_flight_numbers = np.zeros(0, np.int64)
        self._in_flight_latency_ns = np.zeros(0, np.int64)
        self._postponed = np.zeros(0, _ROW)

        cluster = environment.cluster_or_default
        topology = environment.undirected
        source = topology.edges[:, ::-1].ravel()
        self._target = topology.edges.ravel()
        self._losses: IndependentLosses | None = None
        if cluster.faults.loss:
            self._losses = IndependentLosses(cluster.faults, source, self._target, seed)

        self._transfers: Transfers | None = None
        self._latency_ns = np.broadcast_to(np.int64(0), source.shape)
        if cluster.links == Links():  # Instant links need no table, which is large on dense graphs.
            return
        table = protocol.links(environment, seed)
        self._table_rows = np.empty(len(table), np.int64)
        self._table_rows[np.lexsort((self._target, source))] = np.lexsort((table.target, table.source))
        self._latency_ns = table.latency_ns[self._table_rows]
        self._is_limited = table.transmission_ns[self._table_rows] > 0
        if self._is_limited.any():
            self._transfers = Transfers(table, cluster, seed, topology.n, horizon_ns)

    def until(
        self, border_ns: int, ticks_ns: np.ndarray, edge: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Generate the events of the next pairwise gossip exchanges, up to the time ``border_ns``.

        Each exchange gives three events: its start, and the arrival of each of its two messages. An arrival is a
        cancellation if either message is lost, and otherwise a commit.

        Args:
            border_ns: The time up to which events are returned. Later arrivals are kept for the next call.
            ticks_ns: The start time of each new exchange.
            edge: The index of the edge of each new exchange.

        Returns:
            Three arrays of events: the arrivals that come first at their instant, the starts together with the arrivals
            of messages without delay, and the arrivals that come last at their instant.
        """
        links = np.column_stack([2 * edge, 2 * edge + 1]).ravel()
        numbers = self._messages + np.arange(len(links))
        slots = _slots(self._messages, len(links))
        self._messages += len(links)
        sent_ns = np.repeat(ticks_ns, 2)
        target = self._target[links]
        latency_ns = self._latency_ns[links]
        begun = _rows(self._start, ticks_ns, 0, target[::2], target[1::2], slots[::2], slots[1::2])
        sent = _rows(self._commit, sent_ns + latency_ns, latency_ns, target, slots)
        if self._losses is not None:
            is_lost = self._losses.draw(links)
            sent["op"][np.repeat(is_lost[::2] | is_lost[1::2], 2)] = self._cancel

        first_new = len(self._in_flight)
        arrivals = np.concatenate([self._in_flight, sent])
        all_numbers = np.concatenate([self._in_flight_numbers, numbers])
        all_latency_ns = np.concatenate([self._in_flight_latency_ns, latency_ns])
        substep = np.zeros(len(arrivals), np.int64)
        if self._transfers is not None:
            limited = np.flatnonzero(self._is_limited[links])
            table_rows = self._table_rows[links[limited]]
            ends = self._transfers.until(border_ns, sent_ns[limited], table_rows, numbers[limited])
            # The end of a transfer can depend on later messages, so it stays in flight until its arrival is known.
            _reschedule(arrivals, first_new + limited, AFTER_ANY_RUN_NS)
            positions = np.searchsorted(all_numbers, ends.number)
            remaining_ns = np.minimum(all_latency_ns[positions], AFTER_ANY_RUN_NS - ends.time_ns)
            _reschedule(arrivals, positions, ends.time_ns + remaining_ns)
            substep[positions] = np.where(remaining_ns == 0, ends.substep, 0)

        is_due = arrivals["time_ns"] <= border_ns
        self._in_flight = arrivals.compress(~is_due)
        self._in_flight_numbers = all_numbers[~is_due]
        self._in_flight_latency_ns = all_latency_ns[~is_due]
        is_instant = (arrivals["took_ns"] == 0) & (substep == 0)
        if is_instant.any():  # An instant message must be applied before the next exchange starts.
            is_kept = np.column_stack([np.ones(len(edge), bool), is_instant[first_new:].reshape(-1, 2)])
            begun = np.column_stack([begun, arrivals[first_new:].reshape(-1, 2)]).compress(is_kept.ravel())
        last = np.flatnonzero(substep)
        last = last[np.argsort(substep[last], kind="stable")]
        return arrivals.compress(is_due & ~is_instant & (substep == 0)), begun, arrivals[last]

    def postpone_cancellations(self, rows: np.ndarray) -> np.ndarray:
        """Move the first cancellation of each failed exchange directly behind the second, in events sorted by time.

        The workers learn of a loss only when both messages are due, which may be in a later piece.
        """
        if self._losses is None:
            return rows
        rows = np.concatenate([self._postponed, rows])
        canceled = np.flatnonzero(rows["op"] == self._cancel)
        exchange, canceled = _in_order(rows["operands"][canceled, 1] // 2, canceled)
        pairs = np.flatnonzero(np.diff(exchange) == 0)
        first = canceled[pairs]
        second = canceled[pairs + 1]
        self._postponed = rows[np.delete(canceled, np.append(pairs, pairs + 1))]
        rows["took_ns"][canceled] = 0
        rows["time_ns"][first] = rows["time_ns"][second]
        is_in_place = rows["op"] != self._cancel
        is_in_place[second] = True
        in_place = np.flatnonzero(is_in_place)
        return rows.take(np.insert(in_place, np.searchsorted(in_place, second) + 1, first))

    def saturation_warning(self) -> str | None:
        """Return the text of a warning about a saturated link or NIC in the finished run, or None."""
        return None if self._transfers is None else self._transfers.saturation.warning()


def _reschedule(rows: np.ndarray, positions: np.ndarray, time_ns: np.ndarray | int) -> None:
    """Change the arrival times of some messages in place, and keep their send times."""
    rows["took_ns"][positions] += time_ns - rows["time_ns"][positions]
    rows["time_ns"][positions] = time_ns
