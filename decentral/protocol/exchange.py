"""Pairwise exchanges that a coordinator arranges, for edge clocks, rendezvous and live runs of pairwise rounds.

An exchange that has begun is finished even if one of its workers crashes, so that both ends change or neither does. No
node needs to know the state of another one.
"""

from __future__ import annotations

from decentral.cluster.transport import Link
from decentral.protocol.context import COORDINATOR, Context, Message
from decentral.protocol.node import Node
from decentral.trace.ops import CANCEL, DROP, EXCHANGE, EXCHANGE_COMMIT, RECEIVE


class ExchangeWorker(Node):
    """Base class of workers that exchange messages in pairs, with partners that a coordinator node assigns.

    A worker may have several exchanges in flight.

    Attributes:
        semantics: The rule that determines when messages are computed and applied: ``"paired"``, ``"atomic"`` or ``"stale"``.
            :class:`~decentral.Rendezvous` defines these.
        takes_turns: Whether the worker of lower rank sends only after its partner's message has arrived.
        awaited: A dictionary of the exchanges whose incoming message has not arrived. The key is the exchange's serial number,
            and the value is ``(partner, whether this worker's own message was lost)``.
    """

    def __init__(self, ctx: Context, semantics: str = "paired", takes_turns: bool = False) -> None:
        super().__init__(ctx)
        self.semantics = semantics
        self.takes_turns = takes_turns
        self.awaited: dict[int, tuple[int, bool]] = {}
        self._open_slots: dict[int, int] = {}
        self._last_announced = -1
        self._unannounced: set[int] = set()

    def announce(self) -> None:
        """Report this worker's status (up or down) to the coordinator node, which assigns the partners of exchanges."""
        self.ctx.notify(COORDINATOR, "set_up", self.ctx.rank, self.ctx.is_up)

    def begin_exchange(self, partner: int, number: int, announced: bool = True) -> None:
        """Start this worker's side of a pairwise exchange, and send its message unless the partner sends first.

        The coordinator (the node that assigns partners) calls this method on both workers. With real processes, the partner's
        message can arrive before that call. The worker then starts the exchange itself, and ignores the coordinator's late call.

        Args:
            partner: The rank of the other worker.
            number: The serial number of the exchange. The coordinator's calls come in ascending order of this number.
            announced: True if the coordinator makes the call, and False if the worker does.
        """
        if not announced:
            self._unannounced.add(number)
        else:
            self._last_announced = number
            if number in self._unannounced:
                self._unannounced.remove(number)
                return
        ctx = self.ctx
        link = ctx.link(partner)
        if self.semantics == "paired":
            inbound = 2 * number + (ctx.rank > partner)
            self._open_slots[number] = inbound
            ctx.offer(link, inbound ^ 1, inbound)
        if self.takes_turns and ctx.rank < partner:
            self.awaited[number] = partner, False
        else:
            self.awaited[number] = partner, self._send(link, number).lost

    def _send(self, link: Link, number: int) -> Message:
        """Transmit this worker's message of the exchange with the serial number ``number``."""
        ctx = self.ctx
        if self.semantics == "stale":
            return ctx.push(link, ctx.new_slot("message"), number)
        outbound = 2 * number + (link.source < link.target)
        return ctx.transmit(link, outbound if self.semantics == "paired" else None, number)

    def on_arrival(self, message: Message) -> None:
        """Apply the message of an exchange partner, and report its arrival to the node that coordinates the exchanges."""
        ctx, number = self.ctx, message.tag
        if number > self._last_announced:
            self.begin_exchange(message.sender, number, announced=False)
        awaited = self.awaited.pop(number, None)
        if awaited is None:  # The sender's process has died since.
            return
        partner, own_lost = awaited
        if self.takes_turns and ctx.rank < partner:
            own_lost = self._send(ctx.link(partner), number).lost
        took_ns = ctx.now_ns - message.sent_ns
        if self.semantics == "stale":
            op = RECEIVE if ctx.is_up and not message.lost else DROP
            ctx.execute(op, ctx.rank, message.slot, took_ns=took_ns)
        elif self.semantics == "paired" and not (message.lost or own_lost):
            ctx.execute(EXCHANGE_COMMIT, ctx.rank, self._open_slots.pop(number), took_ns=took_ns)
        ctx.notify(COORDINATOR, "report", ctx.rank, number, message.lost, took_ns)

    def cancel_exchange(self, number: int) -> None:
        """Cancel the exchange with the serial number ``number`` at this worker, if it has been started but not yet applied."""
        if number in self._open_slots:
            self.ctx.execute(CANCEL, self.ctx.rank, self._open_slots.pop(number))

    def on_process_lost(self, worker: int) -> None:
        """Stop waiting for a partner whose process has died."""
        for number in [number for number, (partner, _) in self.awaited.items() if partner == worker]:
            del self.awaited[number]
            self.cancel_exchange(number)
            self.ctx.notify(COORDINATOR, "report", self.ctx.rank, number, True, 0)


class ExchangeCoordinator(Node):
    """Base class of the node that starts pairwise exchanges between workers and tracks them until they end.

    Attributes:
        semantics: The rule that determines when messages are computed and applied: ``"paired"``, ``"atomic"`` or ``"stale"``.
            :class:`~decentral.Rendezvous` defines these.
        exchanges: The number of exchanges started so far.
        in_progress: The two workers of each unfinished exchange, by its number.
        is_up: Whether each worker has announced that it is up.
    """

    def __init__(self, ctx: Context, semantics: str = "paired") -> None:
        super().__init__(ctx)
        self.semantics, self.exchanges, self.is_up = semantics, 0, [False] * ctx.n_workers
        self.in_progress: dict[int, tuple[int, int]] = {}
        self._first_reports: dict[int, tuple[int, bool]] = {}

    def on_start(self) -> None:
        """Do nothing, because a coordinator computes no gradients."""

    def set_up(self, worker: int, is_up: bool) -> None:
        """Record whether a worker is up. Workers call this when they start, crash or recover."""
        self.is_up[worker] = is_up

    def pair(self, low: int, high: int) -> None:
        """Start an exchange between two workers, given in ascending order."""
        number = self.exchanges
        self.exchanges, self.in_progress[number] = number + 1, (low, high)
        self.ctx.notify(high, "begin_exchange", low, number)
        self.ctx.notify(low, "begin_exchange", high, number)

    def report(self, worker: int, number: int, lost: bool, took_ns: int) -> None:
        """Record a worker's report that its partner's message has arrived or was lost. ``number`` identifies the exchange.

        The exchange ends when both of its workers have reported. If either message was lost, both workers are told to cancel it.
        """
        other, other_lost = self._first_reports.setdefault(number, (worker, lost))
        if other == worker:
            return
        del self._first_reports[number]
        low, high = self.in_progress.pop(number)
        if lost or other_lost:
            self.ctx.notify(worker, "cancel_exchange", number)
            self.ctx.notify(other, "cancel_exchange", number)
        elif self.semantics == "atomic":
            self.ctx.execute(EXCHANGE, low, high, took_ns=took_ns)
        self.release(low)
        self.release(high)

    def release(self, worker: int) -> None:
        """React to the end of a worker's exchange. Subclasses override this hook, which does nothing by default."""

    def on_process_lost(self, worker: int) -> None:
        """Handle the death of a worker's process: mark the worker as down, and stop waiting for it in unfinished exchanges."""
        self.set_up(worker, False)
        for number in [number for number, ends in self.in_progress.items() if worker in ends]:
            self.report(worker, number, False, 0)
