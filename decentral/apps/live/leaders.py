"""The coordinators that direct the workers of :mod:`decentral.apps.live.rounds`."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np

from decentral.apps.live.coordinator import Coordinator
from decentral.apps.live.rounds import PairwiseExchanges
from decentral.errors import RunFailed
from decentral.protocol.synchronous.collectives import Collective, CollectiveQueue
from decentral.trace.ops import (
    AVERAGE,
    GATHER,
    STEP,
    WORK,
    Op,
)


class Leader(Coordinator):
    """The coordinator of a synchronous live run, which directs the workers round by round.

    It also decides how a worker recovers from an outage. If the algorithm needs the same state on all workers, the worker
    copies an up-to-date state. Otherwise the worker follows its entry in ``returned``.

    Attributes:
        members: The workers that still take part in the current round.
        current: The workers that are up to date, because they have applied the latest synchronization.
        returned: The recovery method of each worker that went down. It is ``"keep"`` (keep the state), ``"reset"`` (return to
            the initial state) or ``"copy"`` (copy a neighbor's state).
        patterns: The number of completed collective operations.
    """

    node_protocol: Any = PairwiseExchanges()
    common_state = True

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.members, self.current, self.seen = set[int](), set(range(self.job.n)), set[int]()
        self.returned: dict[int, str] = {}
        self.reports: dict[int, Any] = {}
        self.order, self.patterns = 0, 0

    def lead(self) -> None:
        """Run rounds until the run stops. Each round includes all workers that are up and have a valid state."""
        self.serve(lambda: len(self.seen) == self.job.n)
        for number in itertools.count():
            self.serve(lambda: self.up)
            self.members = set(self.up)
            self._restore()
            self.admit(self.members)
            if self.members:
                self.round(number)
            else:  # A network partition separates these workers from all that hold the state.
                self.sleep(self.clock.now_ns() + 10**7)

    def round(self, number: int) -> None:
        """Run one round, which consists of gradient computations and a synchronization."""
        raise NotImplementedError

    def _restore(self) -> None:
        if not self.common_state:
            back = self.members & self.returned.keys()
            for worker in self.ask("restore", {w: {"how": self.returned[w], "sources": None} for w in back}):
                del self.returned[worker]
            return
        if not self.current:
            raise RunFailed(
                "live: every process that held the parameters has died, so the model is lost and the run cannot continue."
            )
        order = {"how": "copy", "sources": sorted(self.current)}
        copied = self.ask("restore", dict.fromkeys(self.members - self.current, order))
        self.current |= {worker for worker in copied if copied[worker]}
        self.members &= self.current

    def on_up(self, worker: int) -> None:
        """Note that a worker is up, so that it joins the next round."""
        self.up.add(worker)
        self.seen.add(worker)

    def on_down(self, worker: int) -> None:
        """Remove a worker that has gone down from the current round, so that the others do not wait for it."""
        super().on_down(worker)
        self.seen.add(worker)
        self.members.discard(worker)
        self.reports.pop(worker, None)
        self.returned.setdefault(worker, self.job.environment.on_return)

    def gone(self, worker: int) -> None:
        """Note that a worker's process has died, so that its replacement must copy the state of another worker."""
        super().gone(worker)
        self.current.discard(worker)
        self.returned[worker] = "copy"

    def on_report(self, worker: int, order: int, value: Any) -> None:
        """Store a worker's reply to the coordinator's latest command. Replies to older commands are ignored."""
        if order == self.order and worker in self.members:
            self.reports[worker] = value

    def ask(
        self, what: str, orders: dict[int, dict], enough: Callable[[], Any] = lambda: False
    ) -> dict[int, Any]:
        """Send the command ``what`` to several workers, wait for their replies, and return the replies keyed by worker.

        ``orders`` maps each of these workers to the arguments of its command. The wait ends when each of them has replied or has
        left the round, or as soon as ``enough()`` is true.
        """
        self.order, self.reports = self.order + 1, {}
        for worker, fields in orders.items():
            self.send_to(worker, "order", order=self.order, what=what, **fields)
        self.serve(lambda: self.members & orders.keys() <= self.reports.keys() or enough())
        return dict(self.reports)

    def prepare(self, what: str, order: Callable[[int, list[int]], dict]) -> list[int]:
        """Have the workers exchange the data of a synchronization, and return the workers that completed the exchange.

        This is the first phase of a two-phase commit, so no worker changes its state yet. If a worker drops out, the phase is
        repeated without that worker.

        Args:
            what: The name of the command that is sent to each worker in the round.
            order: A function ``order(worker, members)`` that returns the arguments of the command for ``worker``, given the list
                of all workers in the round.
        """
        while True:
            members = sorted(self.members)
            orders = {worker: order(worker, members) for worker in members}
            if len(self.ask(what, orders, lambda all=members: len(self.members) < len(all))) == len(members):
                return members

    def sleep(self, until_ns: int) -> None:
        """Keep handling messages until the time ``until_ns``."""
        over = []
        self.at(until_ns, over.append, True)
        self.serve(lambda: over)

    def wait_for_collective(
        self, collective: Collective, members: list[int], began_ns: int, hidden_ns: float, after_s: float
    ) -> None:
        """Wait until an all-reduce would have ended on the emulated cluster, including the optimizer step that follows it.

        Args:
            collective: The model of the all-reduce's duration.
            members: The workers that take part.
            began_ns: The time at which the all-reduce began.
            hidden_ns: The part of its duration that overlaps with computation, and so needs no waiting.
            after_s: An additional time to wait after the all-reduce, in seconds.
        """
        length_ns = max(collective.ns(np.isin(np.arange(self.job.n), members)) - hidden_ns, 0)
        after_s += self.job.environment.costs.optimizer_s * self.job.paced
        self.sleep(self.shared.partitions.healed_ns(began_ns, *members) + round(length_ns + after_s * 1e9))

    def commit(self, op: Op, table: tuple, began_ns: int, fields: dict[int, dict], peers: dict) -> None:
        """Log a collective operation, such as an average, and tell the workers to apply its result.

        The workers have already exchanged their data, but have not yet changed their states (a two-phase commit).

        Args:
            op: The type of the operation.
            table: The receivers, senders and weights of the operation, which are written to the log.
            began_ns: The time at which the operation began.
            fields: The workers to notify, each mapped to the keyword arguments for its method ``on_commit``.
            peers: The process that ran each worker during the data exchange. A worker is not notified if that process has died.
        """
        self.cause_ns = time_ns = self.stamp()
        self.log(time_ns, op.name, *[0] * (len(op.operands) - 1), took_ns=time_ns - began_ns, table=table)
        self.current = {worker for worker in fields if self.peers.get(worker) == peers[worker]}
        for worker in self.current:
            self.send_to(worker, "commit", time_ns=time_ns, **fields[worker])
        self.patterns += 1


class RoundsLeader(Leader):
    """The process that directs the workers in a live run of the ``Rounds`` protocol.

    Each round consists of local steps, followed by an average.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        job, requirements = self.job, self.requirements
        self.common_state = job.environment.shares_state
        kind = "gather" if requirements.gathered else self.protocol.collective
        self.collective = Collective(job.environment, kind, job.environment.costs.message_bytes, job.seed)
        self.queue = CollectiveQueue(
            requirements.delay_steps, self.protocol.local_steps or requirements.local_steps
        )

    def round(self, number: int) -> None:
        """Run the local steps of one round, and then average."""
        began_ns, steps = self.cause_ns, self.protocol.local_steps or self.requirements.local_steps
        self.ask("compute", {worker: {"steps": steps} for worker in self.members})
        # Workers report only the end of a round, so the time of an earlier step is interpolated.
        self._average(began_ns + (self.cause_ns - began_ns) * self.queue.steps_before_sending // steps)

    def _average(self, sent_ns: int) -> None:
        began_ns, gathered = self.cause_ns, self.requirements.gathered

        def table(members: list[int]) -> tuple:
            return members, members, [1 / len(members)] * len(members)

        def order(worker: int, members: list[int]) -> dict:
            if gathered:
                others = [other for other in members if other != worker]
                return {"count": self.patterns, "others": others}
            weight = self.caller.weigh(table(members))[members.index(worker)]
            return {"count": self.patterns, "members": members, "weight": weight}

        if members := self.prepare("gather" if gathered else "average", order):
            peers, fields = (
                dict(self.peers),
                {"row": (members, self.caller.weigh(table(members))) if gathered else None},
            )
            if (start_ns := self.queue.advance(sent_ns)) is not None:
                start_ns = self.shared.partitions.healed_ns(start_ns, *members)
                self.queue.idle_from_ns = start_ns + self.collective.ns_among(np.array(members))
                self.wait_for_collective(self.collective, members, start_ns, 0, 0.0)
            self.commit(
                GATHER if gathered else AVERAGE,
                table(members),
                began_ns,
                dict.fromkeys(members, fields),
                peers,
            )


class AllReduceLeader(Leader):
    """The coordinator of the ``AllReduce`` protocol, in which each step averages gradients computed at the same parameters."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        job, protocol = self.job, self.protocol
        self.steps, self.used = protocol.steps(job.environment, job.seed).tolist(), Counter[int]()
        self.collective = Collective(
            job.environment,
            protocol.collective,
            self.job.environment.costs.model_bytes,
            job.seed,
            protocol.collective_s,
        )

    def round(self, number: int) -> None:
        """Run one all-reduce step: the workers compute gradients, average them and apply the average.

        If the protocol sets ``first = m``, the step waits only for the m fastest workers and discards the gradients of the
        others.
        """
        round_ns, first = self.cause_ns, self.protocol.first or self.job.n
        orders = {worker: {"steps": self.steps[worker], "used": self.used[worker]} for worker in self.members}
        took_ns = self.ask("compute", orders, lambda: len(self.reports) >= first)
        began_ns = self.cause_ns
        for worker in self.members - took_ns.keys():
            self.log(self.stamp(), WORK.name, worker, took_ns=began_ns - round_ns)

        def entries(members: list[int]) -> list[int]:
            return [worker for worker in members for _ in took_ns.get(worker, ())]

        def order(worker: int, members: list[int]) -> dict:
            senders = entries(members)
            return {"senders": sorted(set(senders)), "members": members, "weight": 1 / max(len(senders), 1)}

        members = self.prepare("reduce", order)
        if senders := entries(members):
            peers, size, last_ns = dict(self.peers), len(senders), max(took_ns.values(), key=sum)[-1]
            hidden_ns = self.protocol.overlap_in(self.job.environment) * last_ns
            self.wait_for_collective(self.collective, senders, began_ns, hidden_ns, self.protocol.optimizer_s)
            seconds = [each / 1e9 for worker in members for each in took_ns.get(worker, ())]
            fields = {worker: {"count": self.patterns} for worker in members}
            self.commit(STEP, ([-1] * size, senders, [1 / size] * size, seconds), began_ns, fields, peers)
            self.used.update(senders)
            self.gradients += size
