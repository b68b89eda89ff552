"""The node of :class:`~decentral.Rendezvous` that pairs available neighbors.

A worker is available if it is up, has requested an exchange and is not in one.

The matchmaker is a process at the site of a worker. It outlives that worker's outages, learns of
every outage at once, and is not cut off by partitions.

Pairings have ascending serial numbers. The *history* of two neighbors holds the numbers of their
last ``_LEAD`` exchanges, the latest first, padded with negative numbers. When a worker considers a
partner, ``since`` is the oldest number in their history, and another neighbor is *neglected* if the
worker has not met it since then. Under fair pairing, a worker may decline the partner, either to
*wait* for a neglected neighbor that is busy, or to *reserve* its last request for one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import cache
from typing import Any, TypeVar

from decentral.protocol.engine.context import Context
from decentral.protocol.gossip.exchange import ExchangeCoordinator

T = TypeVar("T")
_LEAD = 3
"""The exchanges that an edge may make under fair pairing while an adjacent edge waits."""
_NEVER = (-1,) * _LEAD


class Matchmaker(ExchangeCoordinator):
    """The coordinator, which corresponds to the process of rank 0 in A2CiD2's released code.

    Attributes:
        pending: The number of exchanges that each worker has requested and not begun.
        waiting: The time since which each available worker has waited, the longest wait first.
    """

    def __init__(self, ctx: Context) -> None:
        protocol: Any = ctx.protocol
        super().__init__(ctx, protocol.messages)
        n = ctx.n_workers
        self.pending = [0] * n
        self.is_busy = [False] * n
        self.waiting: dict[int, int] = {}
        # In a live run, the receiving process delays each message.
        self._inbound_ns, self._outbound_ns = (
            ([0] * n, [0] * n) if ctx.is_live else ctx.shared.coordinator_latencies_ns
        )
        # A live report has already traveled, so waiting for the partner's would add that latency.
        # If the two take turns, however, the first report precedes the reply.
        self._frees_on_report = ctx.is_live and protocol.pairing != "released"
        self._pairings = 0
        self._queued: set[int] = set()  # workers for which a call of _match is scheduled
        # The history of each worker with each neighbor.
        self._history: list[dict[int, tuple[int, ...]]] = [{} for _ in range(n)]
        self._everyone = frozenset(range(n))
        self._neighbors = cache(self._neighbors_of)
        self._partitions = ctx.shared.partitions.intervals
        # Waiting is needed only if exchanges take time.
        self._may_wait = protocol.pairing == "fair" and (
            ctx.is_live or not ctx.shared.cluster.links.are_instant
        )
        # Reserving is needed only if speeds differ. Blocking gossip (protocol.wait) cannot hold a
        # request back, because the worker would stop computing.
        self._may_reserve = (
            protocol.pairing == "fair"
            and not protocol.wait
            and (ctx.is_live or ctx.shared.cluster.unequal)
        )
        # For each busy worker, the ordered set of neighbors that wait for it.
        self._waiting_for: defaultdict[int, dict[int, None]] = defaultdict(dict)
        # Each worker's latest exchange as (partner, start_ns), and the duration of the last
        # finished one on each edge.
        self._latest_exchange = [(-1, 0)] * n
        self._took_ns: list[dict[int, int]] = [{} for _ in range(n)]

    def on_start(self) -> None:
        """Schedule new attempts at pairing for when partitions begin or end."""
        for from_ns, until_ns, _ in self._partitions:
            self.ctx.call_at(from_ns, self._match_all)
            self.ctx.call_at(until_ns, self._match_all)

    def _after(self, delay_ns: int, function: Callable[[T], None], argument: T) -> None:
        if delay_ns:
            self.ctx.call_at(self.ctx.now_ns + delay_ns, function, argument)
        else:
            function(argument)

    def request(self, worker: int, exchanges: int) -> None:
        """Add to the exchanges that a worker has requested, once the request has arrived."""
        self._after(self._inbound_ns[worker], self._add_request, (worker, exchanges))

    def _add_request(self, request: tuple[int, int]) -> None:
        worker, exchanges = request
        self.pending[worker] += exchanges
        if self._may_reserve and worker in self.waiting:
            self._enqueue(worker)
        self._make_available(worker)

    def set_up(self, worker: int, is_up: bool) -> None:
        """Record whether a worker is up, and update its availability for pairing."""
        super().set_up(worker, is_up)
        self.waiting.pop(worker, None)
        self._after(self._inbound_ns[worker], self._make_available, worker)

    def report(self, worker: int, number: int, lost: bool, took_ns: int) -> None:
        super().report(worker, number, lost, took_ns)
        if self._frees_on_report:
            self._free(worker)

    def release(self, worker: int) -> None:
        """Free a worker whose exchange has ended, once the worker's report has arrived."""
        # A worker sees the end of its exchanges without a message, so it resumes at once.
        if not self.pending[worker] and self.protocol.waits_for_exchanges and not self.ctx.is_live:
            self.ctx.notify(worker, "resume")
        if not self._frees_on_report:
            self._after(self._inbound_ns[worker], self._free, worker)

    def _free(self, worker: int) -> None:
        """Try to pair a worker that is no longer busy, and the neighbors that wait for it."""
        self.is_busy[worker] = False
        self._make_available(worker)
        if self._may_wait:
            partner, start_ns = self._latest_exchange[worker]
            self._took_ns[worker][partner] = self.ctx.now_ns - start_ns
            for other in self._waiting_for.pop(worker, ()):
                self._enqueue(other)

    def on_process_lost(self, worker: int) -> None:
        """Forget the requests of a worker whose process has died."""
        self.pending[worker] = 0
        super().on_process_lost(worker)

    def _make_available(self, worker: int) -> None:
        if (
            not self.is_busy[worker]
            and self.pending[worker]
            and self.is_up[worker]
            and worker not in self.waiting
        ):
            self.waiting[worker] = self.ctx.now_ns
            self._enqueue(worker)

    def _neighbors_of(self, worker: int) -> frozenset[int]:
        """Return a worker's neighbors, and the worker too if that gives the shared set of all."""
        neighbors = self.ctx.shared.neighbors_of(worker)
        return self._everyone if len(neighbors) == self.ctx.n_workers - 1 else frozenset(neighbors)

    def _match_all(self, _: None) -> None:
        for worker in self.waiting:
            self._enqueue(worker)

    def _enqueue(self, worker: int) -> None:
        # Matching is deferred, so that it sees all workers that become available at this instant.
        if worker not in self._queued:
            self._queued.add(worker)
            self.ctx.defer(self._match, worker)

    def _match(self, worker: int) -> None:
        """Pair a worker with the eligible neighbor that has waited longest, if there is one."""
        self._queued.remove(worker)
        waiting = self.waiting
        if worker not in waiting:
            return
        neighbors = self._neighbors(worker)
        history = self._history[worker]
        partner = None
        best_priority = None
        # Scanning the smaller collection keeps both sparse and dense graphs cheap.
        candidates = neighbors if len(neighbors) < len(waiting) else waiting
        for other in candidates:
            if other not in waiting or other not in neighbors or other == worker:
                continue
            pair_history = history.get(other, _NEVER)
            # The longest wait wins, then the neighbor met least recently, then the lowest rank.
            priority = (waiting[other], pair_history[0], other)
            if best_priority is not None and priority >= best_priority:
                continue
            if self._partitions and self._are_separated(worker, other):
                continue
            # Under fair pairing, either side may decline in favor of a neglected neighbor.
            since = pair_history[-1]
            if self._may_wait and (
                self._waits_for_neglected(worker, other, since)
                or self._waits_for_neglected(other, worker, since)
            ):
                continue
            if self._may_reserve and (
                self._reserves_last_request(worker, since)
                or self._reserves_last_request(other, since)
            ):
                continue
            partner = other
            best_priority = priority
        if partner is not None:
            self._announce(*sorted((worker, partner)))

    def _announce(self, worker: int, partner: int) -> None:
        """Add an exchange to the history of two workers, mark them as busy, and tell them."""
        old_history = self._history[worker].get(partner, _NEVER)
        history = (self._pairings, *old_history[:-1])
        self._pairings += 1
        self._history[worker][partner] = self._history[partner][worker] = history
        now_ns = self.ctx.now_ns
        self._latest_exchange[worker] = (partner, now_ns)
        self._latest_exchange[partner] = (worker, now_ns)
        del self.waiting[worker], self.waiting[partner]
        self.pending[worker] -= 1
        self.pending[partner] -= 1
        self.is_busy[worker] = self.is_busy[partner] = True
        until_both_know_ns = max(self._outbound_ns[worker], self._outbound_ns[partner])
        self._after(until_both_know_ns, self._begin_exchange, (worker, partner))

    def _begin_exchange(self, ends: tuple[int, int]) -> None:
        """Start an announced exchange, or restore its requests if a fault has come in between."""
        low, high = ends
        is_separated = self._partitions and self._are_separated(low, high)
        if self.is_up[low] and self.is_up[high] and not is_separated:
            self.pair(low, high)
            return
        for worker in ends:
            self.pending[worker] += 1
            self._after(self._inbound_ns[worker], self._free, worker)

    def _waits_for_neglected(self, worker: int, partner: int, since: int) -> bool:
        """Return whether ``worker`` declines ``partner`` to wait for a busy, neglected neighbor.

        Without this rule, two neighbors might never be free at the same time.
        """
        if since < 0:  # The two have made fewer than _LEAD exchanges.
            return False
        for other in self._neighbors(worker):
            if not (self.is_busy[other] and self.pending[other] and self.is_up[other]):
                continue
            last_exchange_number = self._history[worker].get(other, _NEVER)[0]
            is_neglected = last_exchange_number < since
            if not is_neglected or (self._partitions and self._are_separated(worker, other)):
                continue
            # Waiting cannot cause a deadlock, because it lasts only until the busy
            # neighbor's exchange ends.
            busy_with, _ = self._latest_exchange[other]
            expected_wait_ns = self._took_ns[other].get(busy_with, 0)
            # A wait is worth at most two exchanges with the partner, judging by the last durations.
            if expected_wait_ns <= 2 * self._took_ns[worker][partner]:
                # This ordered set is retried when other is free.
                self._waiting_for[other][worker] = None
                return True
        return False

    def _reserves_last_request(self, worker: int, since: int) -> bool:
        """Return whether ``worker`` reserves its last request for a neglected neighbor.

        Without this rule, fast workers would take all exchanges of two slow neighbors.
        """
        if since < 0 or self.pending[worker] != 1:
            return False
        history = self._history[worker]
        return any(
            history.get(other, _NEVER)[0] < since and self.is_up[other] and other != worker
            for other in self._neighbors(worker)
        )

    def _are_separated(self, worker: int, other: int) -> bool:
        return self.ctx.healed_ns(worker, other) > self.ctx.now_ns

    def describe(self, worker: int) -> str:
        """Return a phrase that states since when a worker has waited, and for whom."""
        neighbors = self.ctx.shared.neighbors_of(worker)
        labels = []
        for other in neighbors[:3]:
            if not self.is_up[other]:
                status = "down"
            elif self._are_separated(worker, other):
                status = "behind a partition"
            else:
                status = "up"
            labels.append(f"{other} ({status})")
        more = ", ..." if len(neighbors) > 3 else ""
        return (
            f"worker {worker} has been waiting for neighbors {', '.join(labels)}{more} since "
            f"{self.waiting[worker] / 1e9:g} s"
        )
