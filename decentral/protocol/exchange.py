"""Pairwise exchanges that a coordinator arranges. Rendezvous uses them, and so do live runs of pairwise rounds.

An exchange that has begun is finished even if one of its workers crashes, so that both ends change or neither does. No
node needs to know the state of another one.
"""

from __future__ import annotations

from decentral.engine.ops import CANCEL, DROP, EXCHANGE, EXCHANGE_COMMIT, RECEIVE
from decentral.protocol.context import COORDINATOR, Context, Message
from decentral.protocol.node import Node


class ExchangeWorker(Node):
    """A worker that swaps messages with the partner that the coordinator names.

    Attributes:
        semantics: ``"paired"``, ``"atomic"`` or ``"stale"``, see :class:`~decentral.Rendezvous`.
        number: Number of the worker's latest exchange.
        partner: The worker whose message is awaited, or None.
    """

    def __init__(self, ctx: Context, semantics: str = "paired") -> None:
        super().__init__(ctx)
        self.semantics, self.number = semantics, -1
        self.partner: int | None = None
        self._open_slot: int | None = None
        self._own_lost = False

    def begin_exchange(self, partner: int, number: int) -> None:
        """Send this worker's message of an exchange, unless it has been sent already."""
        if number <= self.number:
            return
        if self._open_slot is not None:
            self.cancel_exchange(self.number)
        ctx = self.ctx
        self.number, self.partner, link = number, partner, ctx.link(partner)
        inbound = 2 * number + (ctx.rank > partner)
        if self.semantics == "paired":
            self._open_slot, self._own_lost = inbound, ctx.offer(link, inbound ^ 1, inbound, number).lost
        elif self.semantics == "stale":
            ctx.push(link, inbound ^ 1, number)
        else:
            ctx.transmit(link, None, number)

    def on_arrival(self, message: Message) -> None:
        """Apply the partner's message, and report its arrival to the coordinator."""
        ctx, number = self.ctx, message.tag
        if number > self.number:  # In a live run, the partner's message can overtake the coordinator's.
            self.begin_exchange(message.sender, number)
        elif number < self.number or self.partner is None:  # The sender's process has died since.
            return
        self.partner, took_ns = None, ctx.now_ns - message.sent_ns
        if self.semantics == "stale":
            op = RECEIVE if ctx.is_up and not message.lost else DROP
            ctx.execute(op, ctx.rank, message.slot, took_ns=took_ns)
        elif self.semantics == "paired" and not (message.lost or self._own_lost):
            self._open_slot = None
            ctx.execute(EXCHANGE_COMMIT, ctx.rank, message.slot, took_ns=took_ns)
        ctx.notify(COORDINATOR, "report", ctx.rank, number, message.lost, took_ns)

    def cancel_exchange(self, number: int) -> None:
        """Give up a paired exchange that has not been applied."""
        if number == self.number and self._open_slot is not None:
            self.ctx.execute(CANCEL, self.ctx.rank, self._open_slot)
            self._open_slot = None

    def on_process_lost(self, worker: int) -> None:
        """Stop waiting for a partner whose process has died."""
        if worker == self.partner:
            self.partner = None
            self.cancel_exchange(self.number)
            self.ctx.notify(COORDINATOR, "report", self.ctx.rank, self.number, True, 0)


class ExchangeCoordinator(Node):
    """The node that starts exchanges and learns when they are over.

    Attributes:
        semantics: ``"paired"``, ``"atomic"`` or ``"stale"``, see :class:`~decentral.Rendezvous`.
        exchanges: Number of exchanges started so far.
        in_progress: The two workers of each unfinished exchange, by its number.
    """

    def __init__(self, ctx: Context, semantics: str = "paired") -> None:
        super().__init__(ctx)
        self.semantics, self.exchanges = semantics, 0
        self.in_progress: dict[int, tuple[int, int]] = {}
        self._first_reports: dict[int, tuple[int, bool]] = {}

    def on_start(self) -> None:
        """Do nothing, because a coordinator computes no gradients."""

    def pair(self, low: int, high: int) -> None:
        """Start an exchange between two workers, given in ascending order."""
        number = self.exchanges
        self.exchanges, self.in_progress[number] = number + 1, (low, high)
        self.ctx.notify(high, "begin_exchange", low, number)
        self.ctx.notify(low, "begin_exchange", high, number)

    def report(self, worker: int, number: int, lost: bool, took_ns: int) -> None:
        """Note that the message to a worker has arrived or was lost. The exchange is over after both reports."""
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
        """Handle a worker whose exchange is over."""

    def on_process_lost(self, worker: int) -> None:
        """Report in the place of a worker whose process has died."""
        for number in [number for number, ends in self.in_progress.items() if worker in ends]:
            self.report(worker, number, False, 0)
