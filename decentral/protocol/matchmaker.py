"""The node of :class:`~decentral.Rendezvous` that pairs available neighbors."""

from __future__ import annotations

from collections import defaultdict
from functools import cache
from typing import Any

from decentral.cluster import Links
from decentral.protocol.context import Context
from decentral.protocol.exchange import ExchangeCoordinator

_LEAD = 3
"""The number of exchanges that an edge may make under fair pairing while another edge of the same worker waits for one."""
_NEVER = (-1,) * _LEAD


class Matchmaker(ExchangeCoordinator):
    """The coordinator node that pairs neighboring workers for gossip exchanges when both are free.

    A worker is available for pairing if it is up, has requested an exchange and is not already in one. This node corresponds to
    the process of rank 0 in the released code of the algorithm A2CiD2.

    Attributes:
        pending: The number of exchanges that each worker has requested and not begun.
        waiting: The time since which each available worker has waited, in the order in which they became available.
    """

    def __init__(self, ctx: Context) -> None:
        protocol: Any = ctx.protocol
        super().__init__(ctx, protocol.messages)
        n = ctx.n_workers
        self.pending, self.is_busy = [0] * n, [False] * n
        self.waiting: dict[int, int] = {}
        self._queued: set[int] = set()
        # For each worker and neighbor, the numbers of their last _LEAD exchanges, the latest first.
        self._history: list[dict[int, tuple[int, ...]]] = [{} for _ in range(n)]
        self._neighbors = cache(lambda worker: frozenset(ctx.shared.neighbors_of(worker)))
        self._partitions = ctx.shared.partitions.intervals
        # Edges can only starve if exchanges take time.
        self._is_fair = protocol.pairing == "fair" and (ctx.is_live or ctx.shared.cluster.links != Links())
        # Blocking gossip cannot hold an exchange back, because the worker would stop computing.
        self._reserves = (
            protocol.pairing == "fair" and not protocol.wait and (ctx.is_live or ctx.shared.cluster.unequal)
        )
        self._yielding: defaultdict[int, dict[int, None]] = defaultdict(dict)
        # Each worker's latest exchange as (partner, start_ns), and the duration of the last finished one on each edge.
        self._latest = [(-1, 0)] * n
        self._took_ns: list[dict[int, int]] = [{} for _ in range(n)]

    def on_start(self) -> None:
        """Schedule a new attempt to pair the waiting workers at each time when a network partition begins or ends."""
        for from_ns, until_ns, _ in self._partitions:
            self.ctx.call_at(from_ns, self._match_all)
            self.ctx.call_at(until_ns, self._match_all)

    def request(self, worker: int, exchanges: int) -> None:
        """Record that a worker requests ``exchanges`` further exchanges, and make it available for pairing if it is free."""
        self.pending[worker] += exchanges
        if self._reserves and worker in self.waiting:
            self._enqueue(worker)
        self._make_available(worker)

    def set_up(self, worker: int, is_up: bool) -> None:
        """Record whether a worker is up, and update its availability for pairing.

        Workers call this when they start, crash or recover.
        """
        super().set_up(worker, is_up)
        self.waiting.pop(worker, None)
        self._make_available(worker)

    def release(self, worker: int) -> None:
        """Mark a worker as free, because its gossip exchange has ended.

        If the worker has requested more exchanges, it can now be paired again. Otherwise, if workers wait for their
        exchanges, it is told that they have ended.
        """
        self.is_busy[worker] = False
        if self.pending[worker]:
            self._make_available(worker)
        elif self.protocol.waits_for_exchanges:
            self.ctx.notify(worker, "resume")
        if self._is_fair:
            partner, start_ns = self._latest[worker]
            self._took_ns[worker][partner] = self.ctx.now_ns - start_ns
            for other in self._yielding.pop(worker, ()):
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

    def _match_all(self, _: None) -> None:
        for worker in self.waiting:
            self._enqueue(worker)

    def _enqueue(self, worker: int) -> None:
        # Matching is deferred, so that it sees all workers that become available at this instant.
        if worker not in self._queued:
            self._queued.add(worker)
            self.ctx.defer(self._match, worker)

    def _match(self, worker: int) -> None:
        self._queued.remove(worker)
        waiting = self.waiting
        if worker not in waiting:
            return
        neighbors, history = self._neighbors(worker), self._history[worker]
        best = None
        # Scanning the smaller collection keeps both sparse and dense graphs cheap.
        for other in neighbors if len(neighbors) < len(waiting) else waiting:
            if other in waiting and other in neighbors:
                recent = history.get(other, _NEVER)
                priority = waiting[other], recent[0], other
                if (
                    (best is None or priority < best)
                    and not (self._partitions and self._are_separated(worker, other))
                    and not (
                        self._is_fair
                        and (self._yields(worker, other, recent) or self._yields(other, worker, recent))
                    )
                    and not (
                        self._reserves and (self._saves(worker, recent[-1]) or self._saves(other, recent[-1]))
                    )
                ):
                    best = priority
        if best is None:
            return
        partner = best[2]
        history[partner] = self._history[partner][worker] = (
            self.exchanges,
            *history.get(partner, _NEVER)[:-1],
        )
        now_ns = self.ctx.now_ns
        self._latest[worker], self._latest[partner] = (partner, now_ns), (worker, now_ns)
        del waiting[worker], waiting[partner]
        self.pending[worker] -= 1
        self.pending[partner] -= 1
        self.is_busy[worker] = self.is_busy[partner] = True
        if worker < partner:
            self.pair(worker, partner)
        else:
            self.pair(partner, worker)

    def _yields(self, worker: int, partner: int, recent: tuple[int, ...]) -> bool:
        """Return whether ``worker`` should decline a frequent partner, and wait for a busy neighbor that it has neglected.

        Without this fairness rule, two neighbors might never be free at the same time, and would never be paired.

        Args:
            worker: The rank of a worker that is free.
            partner: The rank of a free neighbor with which it could be paired now.
            recent: The serial numbers of the last three exchanges between ``worker`` and ``partner``, the latest first. Another
                neighbor counts as neglected if ``worker`` has not exchanged with it since the oldest of these.
        """
        # Waiting cannot cause a deadlock, because it lasts only until the busy neighbor's exchange ends.
        since = recent[-1]
        for other in self._neighbors(worker) if since >= 0 else ():
            if (
                self.is_busy[other]
                and self.pending[other]
                and self._history[worker].get(other, _NEVER)[0] < since
                and self._took_ns[other].get(self._latest[other][0], 0) <= 2 * self._took_ns[worker][partner]
                and self.is_up[other]
                and not (self._partitions and self._are_separated(worker, other))
            ):
                self._yielding[other][worker] = None
                return True
        return False

    def _saves(self, worker: int, since: int) -> bool:
        """Return whether ``worker`` has only one exchange request left, and should reserve it for a neglected neighbor.

        Slow workers request few exchanges. Without this fairness rule, fast neighbors would take all of them, and two slow
        neighbors would never be paired.

        Args:
            worker: The rank of the worker.
            since: A point in the run, given as the serial number of an exchange. A neighbor counts as neglected if it is up and
                has not exchanged with ``worker`` since then. A negative value disables the rule.
        """
        history = self._history[worker]
        return (
            since >= 0
            and self.pending[worker] == 1
            and any(
                history.get(other, _NEVER)[0] < since and self.is_up[other]
                for other in self._neighbors(worker)
            )
        )

    def _are_separated(self, worker: int, other: int) -> bool:
        return self.ctx.healed_ns(worker, other) > self.ctx.now_ns

    def describe(self, worker: int) -> str:
        """Return a phrase for error messages that states since when a worker has waited, and for which neighbors."""
        neighbors, labels = sorted(self._neighbors(worker)), []
        for other in neighbors[:3]:
            separated = self._are_separated(worker, other)
            labels.append(
                f"{other} ({'down' if not self.is_up[other] else 'behind a partition' if separated else 'up'})"
            )
        more = ", ..." if len(neighbors) > 3 else ""
        return f"worker {worker} has been waiting for neighbors {', '.join(labels)}{more} since {self.waiting[worker] / 1e9:g} s"
