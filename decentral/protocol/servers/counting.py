"""The count of a server's clients, among which it averages a model's running statistics.

Each client's change of the statistics is divided by this count. The statistics then advance as fast
as those of one client, however many others are idle, down or discarded.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from decentral.protocol.base import Environment
from decentral.protocol.engine.node import Node
from decentral.trace.ops import ENROLL, WITHDRAW, Op


def counting_ops(environment: Environment, *, leaves_out_clients: bool) -> tuple[Op, ...]:
    """Return the ops that record the count, or none if the run does not need it."""
    faults = environment.cluster_or_default.faults
    may_vary = leaves_out_clients or faults.outage or faults.partitions
    return (ENROLL, WITHDRAW) if may_vary and environment.costs.has_statistics else ()


class CountingServer(Node):
    """A server that records how many clients take part, before it applies a client's work."""

    _counted = 0

    def active_clients(self) -> int:
        """Return the number of clients that now take part."""
        return len(self.present(range(self.ctx.n_workers)))

    def present(self, workers: Iterable[int]) -> list[int]:
        """Return those of the workers that are up, and that no partition cuts off."""
        ctx = self.ctx
        return [one for one in workers if ctx.recovery_ns(one) <= ctx.now_ns and ctx.can_reach(one)]

    @cached_property
    def _counts(self) -> bool:
        # A real server does not know which of its clients are down.
        return ENROLL in self.protocol.ops(self.ctx.environment) and not self.ctx.is_live

    def count_clients(self, worker: int) -> None:
        """Bring the count up to date, with events that name ``worker``."""
        if not self._counts:
            return
        change = max(self.active_clients(), 1) - self._counted
        self._counted += change
        server = self.ctx.rank - self.ctx.n_workers
        for _ in range(abs(change)):
            self.ctx.execute(ENROLL if change > 0 else WITHDRAW, worker, server)
