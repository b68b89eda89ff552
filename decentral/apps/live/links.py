"""The emulation of links and NICs in one process of a live run.

A process knows only the messages that it sends or receives. It divides the bandwidth among these messages by max-min fairness, as
the simulator does among all messages. A message arrives one latency after its emulated transmission has ended at both the sender
and the receiver.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from decentral.apps.live.process import Process
from decentral.cluster.max_min import NEVER
from decentral.cluster.transport import Link, Transport


@dataclass
class _Incoming:
    """A received message that is held back to emulate the link's delay.

    The sender and the receiver each emulate the transmission. The message is delivered one latency after both have finished.

    Attributes:
        sender: The rank of the sender.
        deliver: A function that passes the message to its handler.
        latency_ns: The latency of the message's link.
        sent_ns: The time at which the transmission ended in the sender's emulation, or None if it is not known yet.
        received_ns: The time at which the transmission ended in the receiver's emulation, or None if it has not ended.
    """

    sender: int
    deliver: Callable[[], None]
    latency_ns: int
    sent_ns: int | None = None
    received_ns: int | None = None


class EmulatedLinks:
    """The emulation of network latency and bandwidth in one process of a live run.

    It tracks the messages that the process sends or receives, and delays each by the time that it would take on the emulated
    cluster.
    """

    def __init__(self, process: Process, transport: Transport) -> None:
        self._process, self._table, self._sharing = process, transport.table, transport.sharing
        self._sharing.warm_up()
        self._incoming: dict[str, _Incoming] = {}
        self._now_ns, self._wakeup_ns = 0, NEVER

    def send(
        self,
        link: Link,
        transmission_ns: int | None,
        post: Callable[[dict], None],
        *,
        at_departure: bool = False,
        on_transmitted: Callable[[], None] | None = None,
    ) -> None:
        """Send a message to another process, which will handle it only after the delay of an emulated network link.

        Args:
            link: The emulated link to the receiver.
            transmission_ns: The time for which the message occupies the link, in nanoseconds, or None if it has no payload.
            post: The function that really sends the message. It is called with a dictionary of timing information, which it
                must attach to the message. The receiver passes this dictionary to :meth:`receive`.
            at_departure: Whether to postpone the call of ``post`` until the emulated transmission begins. By default, it is
                called immediately.
            on_transmitted: A function that is called when the payload has left the sender.
        """
        process, now_ns = self._process, self._process.cause_ns
        if transmission_ns is None:
            post({"arrival_ns": now_ns + link.empty_latency_ns})
        elif not link.can_contend:
            begin_ns = link.enqueue(now_ns, transmission_ns)
            route = {"arrival_ns": begin_ns + transmission_ns + link.latency_ns}
            if at_departure and begin_ns > now_ns:
                process.at(begin_ns, post, route)
            else:
                post(route)
            if on_transmitted is not None:
                process.at(begin_ns + transmission_ns, on_transmitted)
        else:
            name, size_bytes = process.new_slot(), link.size_bytes(transmission_ns)
            route = {"name": name, "row": link.row, "size_bytes": size_bytes}

            def begin(time_ns: int) -> None:
                post(route | {"start_ns": time_ns})

            def finish(time_ns: int) -> None:
                process.send_to(link.target, "transmitted", name=name, time_ns=time_ns)
                if on_transmitted is not None:
                    process.at(time_ns, on_transmitted)

            if not at_departure:
                begin(now_ns)
            self._start(link.row, size_bytes, now_ns, begin if at_departure else None, finish)

    def receive(self, sender: int, route: dict, deliver: Callable[[], None]) -> None:
        """Hold back a message from ``sender`` until its emulated arrival time, and then call ``deliver()``.

        ``route`` is the timing information that the sender attached to the message.
        """
        if "arrival_ns" in route:
            self._process.at(route["arrival_ns"], deliver)
            return
        name, row = route["name"], route["row"]
        self._incoming[name] = _Incoming(sender, deliver, int(self._table.latency_ns[row]))
        self._start(row, route["size_bytes"], route["start_ns"], None, partial(self._received, name))

    def transmitted(self, name: str, time_ns: int) -> None:
        """Record the sender's report that the emulated transmission of an incoming message ended at ``time_ns``.

        The message, whose ID is ``name``, is held back until this report arrives. Reports about unknown messages are ignored.
        """
        # The message is unknown if it went to a process that has since died and that this process replaces.
        if name in self._incoming:
            self._incoming[name].sent_ns = time_ns
            self._deliver_if_finished(name)

    def forget(self, sender: int) -> None:
        """Handle the death of the process ``sender``, so that the messages that it has already sent are still delivered.

        A received message is normally held back until its sender reports that the emulated transmission has ended. A dead sender
        cannot report this, so its transmissions are treated as finished.
        """
        for name, message in list(self._incoming.items()):
            if message.sender == sender and message.sent_ns is None:
                self.transmitted(name, 0)

    def _received(self, name: str, time_ns: int) -> None:
        self._incoming[name].received_ns = time_ns
        self._deliver_if_finished(name)

    def _deliver_if_finished(self, name: str) -> None:
        message = self._incoming[name]
        if message.sent_ns is not None and message.received_ns is not None:
            del self._incoming[name]
            self._process.at(max(message.sent_ns, message.received_ns) + message.latency_ns, message.deliver)

    def _start(
        self, row: int, size_bytes: float, time_ns: int, begin: Callable | None, finish: Callable
    ) -> None:
        self._advance(time_ns)
        # The notice of a message can arrive after later events have been emulated. It then starts correspondingly late.
        self._now_ns = max(self._now_ns, time_ns)
        if self._sharing.send(row, size_bytes, (begin, finish), self._now_ns) and begin is not None:
            begin(self._now_ns)
        self._schedule()

    def _advance(self, until_ns: int) -> None:
        while (finish_ns := self._sharing.next_finish_ns()) <= until_ns:
            self._now_ns = finish_ns
            for (_, finish), successor in self._sharing.finish(self._now_ns):
                finish(self._now_ns)
                if successor is not None and successor[0] is not None:
                    successor[0](self._now_ns)

    def _schedule(self) -> None:
        finish_ns = self._sharing.next_finish_ns()
        if finish_ns < self._wakeup_ns:
            self._wakeup_ns = finish_ns
            self._process.at(finish_ns, self._wake, finish_ns)

    def _wake(self, time_ns: int) -> None:
        if time_ns == self._wakeup_ns:
            self._wakeup_ns = NEVER
            self._advance(time_ns)
            self._schedule()
