"""The coordinators that direct the workers of :mod:`decentral.live.rounds`.

``ask`` sends orders and returns the replies by worker. A collective has two phases: in ``prepare``
the workers exchange their data, and in ``commit`` they apply the result. Its group table lists
receivers, senders and weights. ``cause_ns`` is the current emulated time.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np

from decentral.errors import RunFailed
from decentral.live.coordinator import Coordinator
from decentral.live.process import Peer
from decentral.live.rounds import PairwiseExchanges
from decentral.protocol.collectives import Collective, CollectiveQueue
from decentral.trace.ops import AVERAGE, GATHER, STEP, WORK, Op


class Leader(Coordinator):
    """The coordinator of a synchronous live run, which directs the workers round by round.

    It also decides how a worker recovers from an outage. If the algorithm needs the same state on
    all workers, the worker copies an up-to-date state. Otherwise the worker follows its entry
    in ``returned``.

    Attributes:
        members: The workers that still take part in the current round.
        current: The workers that are up to date, because they have applied the
            latest synchronization.
        returned: The recovery method of each worker that went down. It is ``"keep"`` (keep the
            state), ``"reset"`` (return to the initial state) or ``"copy"`` (copy a
            neighbor's state).
        collectives: The number of completed collective operations.
    """

    node_protocol: Any = PairwiseExchanges()
    common_state = True

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.members = set[int]()
        self.current = set(range(self.job.n))
        self.seen = set[int]()
        self.returned: dict[int, str] = {}
        self.reports: dict[int, Any] = {}
        self.order = 0
        self.collectives = 0

    def lead(self) -> None:
        """Run rounds until the run stops.

        Each round includes all workers that are up and have a valid state.
        """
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
        """Restore the members that were down.

        One that fails to copy a common state leaves the round.
        """
        if not self.common_state:
            returning = self.members & self.returned.keys()
            orders = {
                worker: {"how": self.returned[worker], "sources": None} for worker in returning
            }
            for worker in self.ask("restore", orders):
                del self.returned[worker]
            return
        if not self.current:
            raise RunFailed(
                "live: every process that held the parameters has died, so the model is lost and "
                "the run cannot continue."
            )
        order = {"how": "copy", "sources": sorted(self.current)}
        has_copied = self.ask("restore", dict.fromkeys(self.members - self.current, order))
        self.current |= {worker for worker in has_copied if has_copied[worker]}
        self.members &= self.current

    def on_up(self, worker: int) -> None:
        """Note that a worker is up, so that it joins the next round."""
        self.up.add(worker)
        self.seen.add(worker)

    def on_down(self, worker: int) -> None:
        """Remove a worker from the current round, so that the others do not wait for it."""
        super().on_down(worker)
        self.seen.add(worker)
        self.members.discard(worker)
        self.reports.pop(worker, None)
        self.returned.setdefault(worker, self.job.environment.on_return)

    def gone(self, worker: int) -> None:
        """Note that a worker's process has died, so that its replacement must copy a state."""
        super().gone(worker)
        self.current.discard(worker)
        self.returned[worker] = "copy"

    def on_report(self, worker: int, order: int, value: Any) -> None:
        """Store a worker's reply to the coordinator's latest command.

        Replies to older commands are ignored.
        """
        if order == self.order and worker in self.members:
            self.reports[worker] = value

    def ask(
        self, what: str, orders: dict[int, dict], enough: Callable[[], object] = lambda: False
    ) -> dict[int, Any]:
        """Send each worker its order, and return the reports by worker.

        The wait ends when each has reported or left the round, or as soon as ``enough()`` is true.
        """
        self.order = self.order + 1
        self.reports = {}
        for worker, fields in orders.items():
            self.send_to(worker, "order", order=self.order, what=what, **fields)
        self.serve(lambda: self.members & orders.keys() <= self.reports.keys() or enough())
        return dict(self.reports)

    def prepare(self, what: str, order: Callable[[int, list[int]], dict]) -> list[int]:
        """Have the members exchange their data, again whenever one drops out, and return them.

        ``order(worker, members)`` returns the arguments of a worker's order. No state changes
        before :meth:`commit`.
        """
        while True:
            members = sorted(self.members)
            orders = {worker: order(worker, members) for worker in members}
            reports = self.ask(what, orders, lambda asked=members: len(self.members) < len(asked))
            if len(reports) == len(members):
                return members

    def sleep(self, until_ns: int) -> None:
        """Keep handling messages until the time ``until_ns``."""
        over = []
        self.at(until_ns, over.append, True)
        self.serve(lambda: over)

    def wait_for_collective(
        self,
        collective: Collective,
        members: list[int],
        began_ns: int,
        overlapped_ns: float = 0,
        extra_wait_s: float = 0.0,
    ) -> None:
        """Wait until an all-reduce and the optimizer step would have ended on the emulated cluster.

        The all-reduce is shortened by ``overlapped_ns``, for which it ran during the computation.
        """
        length_ns = max(collective.ns(np.isin(np.arange(self.job.n), members)) - overlapped_ns, 0)
        if self.job.paced:
            extra_wait_s += self.job.environment.costs.optimizer_s
        self.sleep(
            self.shared.partitions.healed_ns(began_ns, *members)
            + round(length_ns + extra_wait_s * 1e9)
        )

    def commit(
        self, op: Op, table: tuple, began_ns: int, fields: dict[int, dict], peers: dict[int, Peer]
    ) -> None:
        """Log a prepared collective, and send each worker its ``fields`` for ``on_commit``.

        ``table`` has the receivers, senders and weights. Only the ``peers`` that exchanged the
        data are notified.
        """
        self.cause_ns = time_ns = self.stamp()
        self.log(
            time_ns, op.name, *[0] * (len(op.operands) - 1), took_ns=time_ns - began_ns, table=table
        )
        self.current = {worker for worker in fields if self.peers.get(worker) == peers[worker]}
        for worker in self.current:
            self.send_to(worker, "commit", time_ns=time_ns, **fields[worker])
        self.collectives += 1


class RoundsLeader(Leader):
    """The coordinator of ``Rounds`` for algorithms that average."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        job = self.job
        requirements = self.requirements
        self.common_state = job.environment.shares_state
        self.collective = Collective(
            job.environment, self.protocol.collective, job.environment.costs.message_bytes, job.seed
        )
        self.queue = CollectiveQueue(requirements.delay_steps, requirements.local_steps)

    def round(self, number: int) -> None:
        """Run the local steps of one round, and then average."""
        began_ns = self.cause_ns
        steps = self.requirements.local_steps
        self.ask("compute", {worker: {"steps": steps} for worker in self.members})
        # Workers report only the end of a round, so the time of an earlier step is interpolated.
        sent_ns = began_ns + (self.cause_ns - began_ns) * self.queue.steps_before_sending // steps
        if self.requirements.gathered:
            self._average_by_all_gather(sent_ns)
        else:
            self._average_by_all_reduce(sent_ns)

    def _average_by_all_reduce(self, sent_ns: int) -> None:
        """Have each member weight its own message, and sum the messages in transit."""
        began_ns = self.cause_ns

        def order(worker: int, members: list[int]) -> dict:
            weight = self._weights(members)[members.index(worker)]
            return {"collective_index": self.collectives, "members": members, "weight": weight}

        members = self.prepare("average", order)
        if members:
            self._commit_when_due(AVERAGE, members, began_ns, sent_ns, fields={})

    def _average_by_all_gather(self, sent_ns: int) -> None:
        """Have each member collect all messages, and compute their weighted sum itself."""
        began_ns = self.cause_ns

        def order(worker: int, members: list[int]) -> dict:
            others = [other for other in members if other != worker]
            return {"collective_index": self.collectives, "others": others}

        members = self.prepare("gather", order)
        if members:
            fields = {"senders_and_weights": (members, self._weights(members))}
            self._commit_when_due(GATHER, members, began_ns, sent_ns, fields)

    def _weights(self, members: list[int]) -> list[float]:
        """Return each member's weight in an average, in proportion to that in the objective."""
        return self.caller.weigh(_uniform_table(members))

    def _commit_when_due(
        self, op: Op, members: list[int], began_ns: int, sent_ns: int, fields: dict
    ) -> None:
        """Wait as the emulated cluster would for messages sent at ``sent_ns``, then commit."""
        # A process that is replaced during the wait below must not receive the commit.
        peers = dict(self.peers)
        # With delayed averaging, the collective that is due is an earlier round's, and the first
        # rounds have none.
        due_start_ns = self.queue.push_and_pop_due(sent_ns)
        if due_start_ns is not None:
            start_ns = self.shared.partitions.healed_ns(due_start_ns, *members)
            self.queue.idle_from_ns = start_ns + self.collective.ns_among(np.array(members))
            self.wait_for_collective(self.collective, members, start_ns)
        self.commit(op, _uniform_table(members), began_ns, dict.fromkeys(members, fields), peers)


def _uniform_table(members: list[int]) -> tuple[list[int], list[int], list[float]]:
    """Return the receivers, senders and weights of an unweighted average."""
    return members, members, [1 / len(members)] * len(members)


class AllReduceLeader(Leader):
    """The coordinator of ``AllReduce``."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        job = self.job
        protocol = self.protocol
        self.steps = protocol.steps(job.environment, job.seed).tolist()
        self.used = Counter[int]()
        self.collective = Collective(
            job.environment,
            protocol.collective,
            self.job.environment.costs.model_bytes,
            job.seed,
            protocol.collective_s,
        )

    def round(self, number: int) -> None:
        """Compute, average and apply gradients.

        If ``protocol.first`` is set, the round waits for only that many workers, and discards the
        gradients of the others.
        """
        round_began_ns = self.cause_ns
        quorum = self.protocol.first or self.job.n
        # A worker's number of used gradients selects its next mini-batches.
        orders = {
            worker: {"steps": self.steps[worker], "used": self.used[worker]}
            for worker in self.members
        }
        # Each worker that finishes in time reports a list with the duration of each
        # of its gradients.
        durations_ns = self.ask("compute", orders, enough=lambda: len(self.reports) >= quorum)
        compute_end_ns = self.cause_ns
        # A WORK event records the time that a late worker spent on discarded gradients.
        for worker in self.members - durations_ns.keys():
            self.log(self.stamp(), WORK.name, worker, took_ns=compute_end_ns - round_began_ns)

        def gradient_senders(members: list[int]) -> list[int]:
            """List each member once for each gradient that it contributes."""
            return [worker for worker in members for _ in durations_ns.get(worker, ())]

        def reduce_order(worker: int, members: list[int]) -> dict:
            senders = gradient_senders(members)
            return {
                "senders": sorted(set(senders)),
                "members": members,
                "weight": 1 / max(len(senders), 1),
            }

        members = self.prepare("reduce", reduce_order)
        senders = gradient_senders(members)
        if not senders:
            return
        # A process that is replaced during the wait below must not receive the commit.
        peers = dict(self.peers)
        # The all-reduce overlaps with a part of the last gradient of the slowest worker.
        slowest_durations_ns = max(durations_ns.values(), key=sum)
        overlapped_ns = self.protocol.overlap_in(self.job.environment) * slowest_durations_ns[-1]
        self.wait_for_collective(
            self.collective, senders, compute_end_ns, overlapped_ns, self.protocol.optimizer_s
        )

        n_gradients = len(senders)
        durations_s = [
            duration_ns / 1e9 for worker in members for duration_ns in durations_ns.get(worker, ())
        ]
        receivers = [-1] * n_gradients  # The gradients go to the global model, and not to a worker.
        weights = [1 / n_gradients] * n_gradients
        table = receivers, senders, weights, durations_s
        commit_fields = {worker: {"count": self.collectives} for worker in members}
        self.commit(STEP, table, compute_end_ns, commit_fields, peers)
        self.used.update(senders)
        self.gradients += n_gradients
