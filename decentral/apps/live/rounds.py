"""The implementation of :class:`~decentral.Rounds` and :class:`~decentral.AllReduce` on real processes.

The coordinator sends commands (*orders*) and waits for the workers' reports. Tensors go directly from worker to worker.
Synchronization uses a two-phase commit: no worker changes its state until all have received their data. If a worker dies before
that, the synchronization is repeated without it. Gossip needs no such barrier, and is in :mod:`decentral.apps.live.gossip`.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from decentral.apps.live.coordinator import Coordinator
from decentral.apps.live.job import Tensors
from decentral.apps.live.kernels import APPLY_MEAN, COMBINE, DECODE, total, weighted_sum
from decentral.apps.live.log import APPLIED
from decentral.apps.live.worker import Worker
from decentral.cluster.transport import LinkTable
from decentral.errors import RunFailed
from decentral.protocol import Environment, Node, NodeProtocol
from decentral.protocol.context import COORDINATOR, Context
from decentral.protocol.exchange import ExchangeCoordinator, ExchangeWorker
from decentral.protocol.node import GRADIENT_OPS
from decentral.protocol.synchronous.collectives import Collective, CollectiveQueue
from decentral.trace.ops import (
    AVERAGE,
    CANCEL,
    EXCHANGE_COMMIT,
    EXCHANGE_START,
    GATHER,
    PULL,
    SEND,
    STEP,
    WORK,
    Op,
)

Row = tuple[list[int], list[float]]
"""The senders and the weights in one row of a mixing matrix."""


class PairwiseExchanges(NodeProtocol):
    """A helper protocol through which the workers of a synchronous live run send messages directly to each other.

    It provides an emulated network link between every two workers. For algorithms that average models in pairs, it also
    provides the code that pairs the workers and performs each exchange.
    """

    def nodes(self, environment: Environment, seed: int) -> Mapping[int, Callable[[Context], Node]]:
        """Return the class that implements each participant of the protocol, keyed by rank.

        The workers use ``ExchangeWorker``. The coordinator, which pairs them, uses ``ExchangeCoordinator``.
        """
        return {
            **dict.fromkeys(range(environment.topology.n), ExchangeWorker),
            COORDINATOR: ExchangeCoordinator,
        }

    def links(self, environment: Environment, seed: int) -> LinkTable:
        """Return the table of emulated links, with one link from every worker to every other worker."""
        source, target = np.nonzero(~np.eye(environment.topology.n, dtype=bool))
        return LinkTable.between(
            environment.cluster_or_default.links, source, target, environment.costs.message_bytes, seed
        )

    def ops(self, environment: Environment) -> tuple[Op, ...]:
        """Return the event types that this protocol uses: those of a gradient computation and those of a pairwise exchange."""
        return (*GRADIENT_OPS, EXCHANGE_START, EXCHANGE_COMMIT, CANCEL)


class Member(Worker):
    """A worker process of a synchronous live run, which acts only on commands from the coordinator.

    A command with the name ``NAME`` is executed by the method ``do_NAME``.
    """

    node_protocol: Any = PairwiseExchanges()

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.order, self.left = 0, 0
        self.sum: Tensors = []
        self._parts = defaultdict[tuple[int, str], dict[int, Any]](dict)
        self._expected: tuple[str, list[int], Callable] | None = None

    def come_back(self, how: str) -> None:
        """Mark the worker as up after an outage. The coordinator restores its state at the start of the next round."""
        self.left = 0
        self.go_up()

    def on_order(self, _: int, order: int, what: str, **fields: Any) -> None:
        """Execute a command from the coordinator, after canceling any unfinished work of the previous command."""
        self.lose_gradient()
        self.order, self.left, self._expected, self._sources = order, 0, None, []
        for key in [key for key in self._parts if key[0] < order]:
            del self._parts[key]
        getattr(self, f"do_{what}")(**fields)

    def report(self, value: Any = None) -> None:
        """Tell the coordinator that this worker has executed its latest command. ``value`` is the result, if any."""
        self.send_to(COORDINATOR, "report", order=self.order, value=value)

    def do_restore(self, how: str, sources: list[int] | None) -> None:
        """Execute the coordinator's command to restore this worker's state after an outage.

        ``how`` is ``"keep"`` (keep the state), ``"reset"`` (return to the initial state) or ``"copy"``. With ``"copy"``, the
        state is copied from one of the workers in ``sources``, or from a neighbor if ``sources`` is None.
        """
        self.restore(how, self.neighbors if sources is None else sources, self.report)

    def expect(self, kind: str, senders: list[int], then: Callable[[list], None]) -> None:
        """Call ``then`` as soon as every worker in ``senders`` has sent its tensors for the current synchronization.

        This method does not block. ``kind`` is the label of the awaited messages, such as ``"sum"``. The argument of ``then`` is
        a list with the tensors of each sender, in the order of ``senders``.
        """
        self._expected, there = (kind, senders, then), self._parts[self.order, kind]
        if there.keys() >= set(senders):
            self._expected = None
            then([there[sender] for sender in senders])

    def on_part(self, sender: int, tensors: Tensors | None, *, order: int, kind: str) -> None:
        """Store the tensors that another worker has sent for a synchronization, such as an all-reduce.

        If they are the last tensors that this worker was waiting for, it proceeds with the synchronization.

        Args:
            sender: The worker that sent the tensors.
            tensors: The payload.
            order: The serial number of the coordinator's command that started the synchronization.
            kind: The label of the message, such as ``"sum"``.
        """
        # The tensors may arrive before this worker gets the command itself, so they are stored under the command's number.
        self._parts[order, kind][sender] = tensors
        if self._expected is not None:
            self.expect(*self._expected)

    def share(self, to: int, kind: str, tensors: Tensors) -> None:
        """Send tensors with the label ``kind`` to the worker ``to``, as part of the synchronization in progress.

        If ``to`` is this worker itself, the tensors are stored directly.
        """
        if to == self.number:
            self._parts[self.order, kind][to] = tensors
        else:
            self.send_to(to, "part", tensors, order=self.order, kind=kind)

    def all_reduce(self, mine: Tensors | None, senders: list[int], members: list[int], like: Tensors) -> None:
        """Perform this worker's part of an all-reduce, which consists of a reduce-scatter and an all-gather.

        When the sum is complete, the worker stores it in ``self.sum`` and reports to the coordinator.

        Args:
            mine: This worker's contribution, or None if it is not one of the senders.
            senders: The workers whose tensors are summed.
            members: The workers that receive the sum.
            like: Tensors that have the shapes of the sum.
        """

        def reduced(parts: list[Tensors]) -> None:
            own = total(parts)
            for member in members:
                self.share(member, "sum", own)
            self.expect("sum", members, gathered)

        def gathered(parts: list[Tensors]) -> None:
            self.sum = [
                np.concatenate(pieces).reshape(x.shape) for x, *pieces in zip(like, *parts, strict=True)
            ]
            self.report()

        if mine is not None:
            cut = [np.array_split(tensor.ravel(), len(members)) for tensor in mine]
            for member, *pieces in zip(members, *cut, strict=True):
                self.share(member, "term", pieces)
        self.expect("term", senders, reduced)


class RoundsWorker(Member):
    """A worker process of the ``Rounds`` protocol, which alternates between local steps and synchronization."""

    received: dict[int, Tensors]

    def do_compute(self, steps: int) -> None:
        """Compute and apply ``steps`` gradients, and then report to the coordinator."""
        self.left = steps
        self.proceed()

    def _count_gradient(self) -> None:
        self.left -= 1
        if not self.left:
            self.report()
        self.proceed()

    def proceed(self) -> None:
        """Start the next local step of the round, if any are left and the worker is not down."""
        if self.up and self.left:
            self.start_gradient(self._count_gradient)

    def _message(self, count: int) -> Tensors:
        self.after_sending, message = self.kernels(SEND, self.number, count, self.state)
        (self.mine,) = self.kernels(DECODE, self.number, 0, message)
        return message

    def do_average(self, count: int, members: list[int], weight: float) -> None:
        """Take part in an all-reduce that averages one message, such as a model, from each worker in ``members``.

        ``weight`` is the coefficient of this worker's message in the average. ``count`` is the number of earlier
        synchronizations, and selects the random draws for creating the message.
        """
        self._message(count)
        self.all_reduce(weighted_sum([self.number], [weight], [self.mine]), members, members, self.mine)

    def do_gather(self, count: int, others: list[int]) -> None:
        """Send this worker's message to the workers ``others``, and report when all of theirs have arrived."""
        message = self._message(count)
        for other in others:
            self.share(other, "message", message)

        def on_arrived(parts: list[Tensors]) -> None:
            self.received = {
                other: self.kernels(DECODE, other, 0, part)[0]
                for other, part in zip(others, parts, strict=True)
            }
            self.report()

        self.expect("message", others, on_arrived)

    def combined(self, row: Row | None) -> Tensors:
        """Return the state after mixing the received messages by ``row``, or after an all-reduce if it is None."""
        if row is not None:
            senders, weights = row
            received = self.received | {self.number: self.mine}
            self.sum = weighted_sum(senders, weights, [received[sender] for sender in senders])
        return self.kernels(COMBINE, self.number, 0, self.after_sending, self.sum, self.mine)[0]

    def on_commit(self, _: int, time_ns: int, row: Row | None = None) -> None:
        """Apply the result of an average to this worker's state, now that the coordinator has confirmed it."""
        self.write(self.combined(row), time_ns, APPLIED)


class AllReduceWorker(Member):
    """A worker process of the ``AllReduce`` protocol, which holds a copy of the global model and optimizer state.

    All copies are meant to be identical, so the run's log describes a single model and records only its all-reduce steps.
    A worker logs nothing when it computes a gradient or fetches another worker's copy.
    """

    def abandon(self, slot: str) -> None:
        """Do nothing when an unfinished gradient is discarded, because all-reduce runs do not log discarded gradients."""

    def reset(self) -> None:
        """Do nothing, because an all-reduce worker must hold the current global state and cannot return to the initial one."""

    def copy(self, time_ns: int) -> Tensors | None:
        """Return this worker's state, so that another worker can copy it. This works even during an outage of this worker."""
        return self.state

    def take(self, state: Tensors, time_ns: int, source: int) -> None:
        """Replace this worker's copy of the global state by the copy of another worker, without logging an event."""
        self.state, self.written_ns = state, 0

    def do_compute(self, steps: int, used: int) -> None:
        """Compute ``steps`` gradients at the current parameters, and report their durations to the coordinator.

        ``used`` is the number of gradients that this worker has contributed to earlier all-reduces. It determines which
        mini-batches are drawn next.
        """
        (self.point,), self.taken, took = self.kernels(PULL, 0, 0, self.state), [], []

        def proceed() -> None:
            if len(took) == steps:
                self.report(took)
            elif self.up:
                self.compute(self.new_slot(), self.point, used + len(took), computed)

        def computed(gradient: Tensors, took_ns: int) -> None:
            self.taken.append(gradient)
            self.point = self.kernels.with_model_state(self.point, gradient)
            took.append(took_ns)
            proceed()

        proceed()

    def do_reduce(self, senders: list[int], members: list[int], weight: float) -> None:
        """Take part in the all-reduce that averages the gradients of one step.

        Args:
            senders: The workers that contribute gradients. This worker need not be one of them.
            members: The workers that receive the average.
            weight: The coefficient of each gradient in the average.
        """
        if not senders:
            self.report()
            return
        size, counts = len(self.taken), self.number in senders
        mine = (
            self.kernels.mean_gradient([self.number] * size, [weight] * size, self.taken) if counts else None
        )
        self.all_reduce(mine, senders, members, self.point)

    def on_commit(self, _: int, time_ns: int, count: int) -> None:
        """Apply the averaged gradient to this worker's copy of the global state, once the coordinator has confirmed the step."""
        self.write(self.kernels(APPLY_MEAN, 0, count, self.state, self.sum)[0], time_ns, APPLIED)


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
