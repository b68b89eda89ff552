"""Pairwise exchanges that a coordinator arranges, for several protocols.

An exchange that has begun is finished even if one of its workers crashes, so that both ends change
or neither does. No node needs to know the state of another one.

An exchange is identified by its serial ``number``. Its ``semantics`` (see
:class:`~decentral.Rendezvous`) is one of:

* ``"paired"``: each worker *offers* its message at the start, and applies the difference of
  the two on arrival;
* ``"atomic"``: the coordinator updates both workers at once when both messages have arrived;
* ``"stale"``: each worker combines the message that arrives with its current state.
"""

from __future__ import annotations

from decentral.cluster.traffic.transport import Link
from decentral.errors import Conflict
from decentral.protocol.engine.context import COORDINATOR, Context, Message
from decentral.protocol.engine.node import Node
from decentral.topology import DirectedTopology, Topology
from decentral.trace.ops import CANCEL, DROP, EXCHANGE, EXCHANGE_COMMIT, RECEIVE


def check_undirected(protocol: str, topology: Topology | DirectedTopology) -> Topology:
    """Return the graph of a protocol with pairwise exchanges, which must be undirected."""
    if not isinstance(topology, Topology):
        raise Conflict(
            "topology",
            f"The protocol {protocol!r} exchanges messages in both directions, but the graph "
            f"{topology.name!r} is directed. Use an undirected graph, or the protocol "
            "Mailbox() or Rounds().",
            got=topology.name,
        )
    return topology


class ExchangeWorker(Node):
    """Base class of workers whose partners a coordinator assigns.

    Attributes:
        takes_turns: Whether the worker of lower rank sends only after its partner's
            message has arrived.
        awaited: For each exchange whose message has not arrived, the partner and whether this
            worker's message was lost.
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
        """Tell the coordinator whether this worker is up."""
        self.ctx.notify(COORDINATOR, "set_up", self.ctx.rank, self.ctx.is_up)

    def begin_exchange(self, partner: int, number: int, announced: bool = True) -> None:
        """Start this worker's side of an exchange.

        The coordinator announces exchanges in ascending order. In a live run, the partner's message
        can arrive first. The worker then starts the exchange unannounced, and ignores the
        late announcement.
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
            # Exchange k buffers its message to the lower rank in slot 2k, and the other
            # one in slot 2k + 1.
            inbound_slot = 2 * number + (1 if ctx.rank > partner else 0)
            self._open_slots[number] = inbound_slot
            outbound_slot = inbound_slot ^ 1  # the other slot of the two
            ctx.offer(link, outbound_slot, inbound_slot)
        if self.takes_turns and ctx.rank < partner:
            self.awaited[number] = partner, False  # Nothing is sent yet, so nothing is lost.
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
        """Apply the partner's message, and report it to the coordinator."""
        ctx = self.ctx
        number = message.tag
        if number > self._last_announced:
            # The message has overtaken the coordinator's announcement.
            self.begin_exchange(message.sender, number, announced=False)
        awaited = self.awaited.pop(number, None)
        if awaited is None:  # The sender's process has died since.
            return
        partner, is_outbound_lost = awaited
        if self.takes_turns and ctx.rank < partner:
            is_outbound_lost = self._send(ctx.link(partner), number).lost
        took_ns = ctx.now_ns - message.sent_ns
        if self.semantics == "stale":
            op = RECEIVE if ctx.is_up and not message.lost else DROP
            ctx.execute(op, ctx.rank, message.slot, took_ns=took_ns)
        elif self.semantics == "paired" and not (message.lost or is_outbound_lost):
            ctx.execute(EXCHANGE_COMMIT, ctx.rank, self._open_slots.pop(number), took_ns=took_ns)
        # The coordinator applies an atomic exchange, and cancels a paired one that
        # has lost a message.
        self._report(number, message.lost, took_ns)

    def _report(self, number: int, lost: bool, took_ns: int) -> None:
        self.ctx.notify(COORDINATOR, "report", self.ctx.rank, number, lost, took_ns)

    def cancel_exchange(self, number: int) -> None:
        """Cancel an exchange that this worker has started but not applied."""
        if number in self._open_slots:
            self.ctx.execute(CANCEL, self.ctx.rank, self._open_slots.pop(number))

    def on_process_lost(self, worker: int) -> None:
        """Stop waiting for a partner whose process has died."""
        orphaned = [number for number, (partner, _) in self.awaited.items() if partner == worker]
        for number in orphaned:
            del self.awaited[number]
            self.cancel_exchange(number)
            self._report(number, lost=True, took_ns=0)


class ExchangeCoordinator(Node):
    """Base class of the node that starts exchanges and tracks them until they end."""

    def __init__(self, ctx: Context, semantics: str = "paired") -> None:
        super().__init__(ctx)
        self.semantics = semantics
        self.exchanges = 0
        self.is_up = [False] * ctx.n_workers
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
        self.exchanges += 1
        self.in_progress[number] = (low, high)
        self.ctx.notify(high, "begin_exchange", low, number)
        self.ctx.notify(low, "begin_exchange", high, number)

    def report(self, worker: int, number: int, lost: bool, took_ns: int) -> None:
        """Record that a message has arrived or was lost. The second report ends the exchange."""
        first_reporter, first_lost = self._first_reports.setdefault(number, (worker, lost))
        if first_reporter == worker:  # The partner has yet to report.
            return
        del self._first_reports[number]
        low, high = self.in_progress.pop(number)
        if lost or first_lost:
            self.ctx.notify(worker, "cancel_exchange", number)
            self.ctx.notify(first_reporter, "cancel_exchange", number)
        elif self.semantics == "atomic":
            self.ctx.execute(EXCHANGE, low, high, took_ns=took_ns)
        self.end_exchange(low, high, lost or first_lost)

    def end_exchange(self, low: int, high: int, is_canceled: bool) -> None:
        """Release both workers of an exchange."""
        self.release(low)
        self.release(high)

    def release(self, worker: int) -> None:
        """React to the end of a worker's exchange."""

    def on_process_lost(self, worker: int) -> None:
        """Mark a dead worker as down, and stop waiting for its reports."""
        self.set_up(worker, False)
        orphaned = [number for number, ends in self.in_progress.items() if worker in ends]
        for number in orphaned:
            self.report(worker, number, False, 0)
