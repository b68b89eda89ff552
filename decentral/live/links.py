"""The emulation of links and NICs in one process of a live run.

A process knows only the messages that it sends or receives. It divides the bandwidth among these
messages by max-min fairness, as the simulator does among all messages. A message arrives one
latency after its emulated transmission has ended at both the sender and the receiver.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from decentral.cluster.traffic.max_min import NEVER
from decentral.cluster.traffic.transport import Link, Transport
from decentral.live.process import Process


@dataclass
class _Incoming:
    """A received message that is held back.

    ``sent_ns`` and ``received_ns`` are the ends of its transmission in the sender's and in the
    receiver's emulation, once known.
    """

    sender: int
    deliver: Callable[[], None]
    link: Link
    sent_ns: int | None = None
    received_ns: int | None = None


class EmulatedLinks:
    """The delays of the messages that one process sends or receives."""

    def __init__(self, process: Process, transport: Transport) -> None:
        self._process = process
        self._transport = transport
        self._sharing = transport.sharing
        self._sharing.warm_up()
        self._incoming: dict[str, _Incoming] = {}
        self._now_ns = 0
        self._wakeup_ns = NEVER

    def send(
        self,
        link: Link,
        transmission_ns: int | None,
        post: Callable[[dict], None],
        *,
        at_departure: bool = False,
        on_transmitted: Callable[[], None] | None = None,
    ) -> None:
        """Send a message over an emulated link. ``transmission_ns`` is None if it has no payload.

        ``post(route)`` really sends it, with the timing that the receiver passes to
        :meth:`receive`. It is called at once, or with ``at_departure`` when the transmission
        begins. ``on_transmitted`` is called when the transmission ends.
        """
        process = self._process
        now_ns = self._process.cause_ns
        if transmission_ns is None:
            post({"arrival_ns": link.jittered_ns(now_ns + link.empty_latency_ns)})
        elif not link.can_contend:
            # The link shares no bandwidth with others, so the arrival time is known in advance.
            departure_ns = link.enqueue(now_ns, transmission_ns)
            route = {
                "arrival_ns": link.jittered_ns(departure_ns + transmission_ns + link.latency_ns)
            }
            if at_departure and departure_ns > now_ns:
                process.at(departure_ns, post, route)
            else:
                post(route)
            if on_transmitted is not None:
                process.at(departure_ns + transmission_ns, on_transmitted)
        else:
            self._send_contended(link, transmission_ns, post, at_departure, on_transmitted)

    def _send_contended(
        self,
        link: Link,
        transmission_ns: int,
        post: Callable[[dict], None],
        at_departure: bool,
        on_transmitted: Callable[[], None] | None,
    ) -> None:
        """Send a message that shares bandwidth, and tell the receiver when its transmission ends.

        ``post`` really sends the message: at once, or with ``at_departure`` when it leaves the
        link's queue. ``link.row`` is the link's index in the table of all links.
        """
        process = self._process
        now_ns = process.cause_ns
        message_name = process.new_slot()
        size_bytes = link.size_bytes(transmission_ns)

        def post_message(time_ns: int) -> None:
            post(
                {
                    "name": message_name,
                    "row": link.row,
                    "size_bytes": size_bytes,
                    "start_ns": time_ns,
                }
            )

        def on_finish(time_ns: int) -> None:
            process.send_to(link.target, "transmitted", name=message_name, time_ns=time_ns)
            if on_transmitted is not None:
                process.at(time_ns, on_transmitted)

        if not at_departure:
            post_message(now_ns)
        on_departure = post_message if at_departure else None
        self._start(link.row, size_bytes, now_ns, on_departure, on_finish)

    def receive(self, sender: int, route: dict, deliver: Callable[[], None]) -> None:
        """Call ``deliver()`` at the emulated arrival time of a message."""
        if "arrival_ns" in route:
            self._process.at(route["arrival_ns"], deliver)
            return
        name = route["name"]
        row = route["row"]
        self._incoming[name] = _Incoming(sender, deliver, self._transport.link_at(row))
        self._start(
            row, route["size_bytes"], route["start_ns"], None, partial(self._received, name)
        )

    def transmitted(self, name: str, time_ns: int) -> None:
        """Note the sender's report that the transmission of a message has ended."""
        # The message is unknown if it went to a process that has since died and that this
        # process replaces.
        if name in self._incoming:
            self._incoming[name].sent_ns = time_ns
            self._deliver_if_finished(name)

    def forget(self, sender: int) -> None:
        """Treat the transmissions of a dead sender as finished, because it cannot report them."""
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
            arrival_ns = max(message.sent_ns, message.received_ns) + message.link.latency_ns
            self._process.at(message.link.jittered_ns(arrival_ns), message.deliver)

    def _start(
        self, row: int, size_bytes: float, time_ns: int, begin: Callable | None, finish: Callable
    ) -> None:
        self._advance(time_ns)
        # The notice of a message can arrive after later events have been emulated. It then starts
        # correspondingly late.
        self._now_ns = max(self._now_ns, time_ns)
        if self._sharing.send(row, size_bytes, (begin, finish), self._now_ns) and begin is not None:
            begin(self._now_ns)
        self._schedule()

    def _advance(self, until_ns: int) -> None:
        while (finish_ns := self._sharing.next_finish_ns()) <= until_ns:
            self._now_ns = finish_ns
            for (_, finish), successor in self._sharing.finish(self._now_ns):
                finish(self._now_ns)
                begin_next = None if successor is None else successor[0]
                if begin_next is not None:
                    begin_next(self._now_ns)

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
