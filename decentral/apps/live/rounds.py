"""The workers of :class:`~decentral.Rounds` and :class:`~decentral.AllReduce` on real processes.

The coordinator sends commands (*orders*) and waits for the workers' reports. Tensors go directly from worker to worker.
Synchronization uses a two-phase commit: no worker changes its state until all have received their data. If a worker dies before
that, the synchronization is repeated without it. Gossip needs no such barrier, and is in :mod:`decentral.apps.live.gossip`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from decentral.apps.live.job import Tensors
from decentral.apps.live.kernels import APPLY_MEAN, COMBINE, DECODE, total, weighted_sum
from decentral.apps.live.log import APPLIED
from decentral.apps.live.worker import Worker
from decentral.cluster.transport import LinkTable
from decentral.protocol import Environment, Node, NodeProtocol
from decentral.protocol.context import COORDINATOR, Context
from decentral.protocol.exchange import ExchangeCoordinator, ExchangeWorker
from decentral.protocol.node import GRADIENT_OPS
from decentral.trace.ops import (
    CANCEL,
    EXCHANGE_COMMIT,
    EXCHANGE_START,
    PULL,
    SEND,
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
