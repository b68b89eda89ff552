"""The event loop that every process of a live run has, with its clock, timers, log and inbox.

A message of the type ``NAME`` is handled by the process's method ``on_NAME``.
"""

from __future__ import annotations

import dataclasses
import heapq
import itertools
import json
import queue
import secrets
import time
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, NamedTuple

from decentral.live.job import LiveRun, Tensors
from decentral.live.log import path_of
from decentral.live.wire import Wire
from decentral.protocol import NodeProtocol
from decentral.protocol.engine.context import SharedContext

BEAT_S = 0.2
"""The interval between two heartbeats, in seconds."""
SILENT_S = 20.0
"""The time in seconds without a message after which the coordinator considers a process lost."""
LEASE_S = 15.0
"""The time in seconds for which a process may work after its latest message from the coordinator.

It is shorter than ``SILENT_S``, so a process that is cut off has stopped by the time that it is
replaced. See Gray and Cheriton, "Leases: an efficient fault-tolerant mechanism for distributed file
cache consistency" (1989).
"""


class Over(Exception):
    """The exception that ends a process's event loop when the run has reached its stop."""


class Disconnected(Exception):
    """The exception that ends a process which is cut off from the run.

    The run continues without it.
    """


class Clock:
    """A hybrid logical clock that counts nanoseconds since the start of a live run.

    It follows the machine's clock, and jumps forward when a message carries a later time stamp. An
    effect therefore always has a later time than its cause, however much the machines' clocks
    disagree. The clock reads 0 until it is started. See Lamport, "Time, clocks, and the ordering of
    events in a distributed system" (1978), and Kulkarni et al., "Logical physical clocks" (2014).
    """

    def __init__(self) -> None:
        self._zero_ns = 0
        self._rate = 0.0
        self._ahead_ns = 0
        self._last_ns = 0

    def start(self, rate: float = 1.0) -> None:
        """Start the clock. It then runs ``rate`` times as fast as the machine's clock."""
        self._zero_ns = time.monotonic_ns()
        self._rate = rate

    def _physical_ns(self) -> int:
        return int((time.monotonic_ns() - self._zero_ns) * self._rate) + self._ahead_ns

    def now_ns(self) -> int:
        """Return the time, which strictly increases once the clock has started."""
        self._last_ns = max(self._last_ns + bool(self._rate), self._physical_ns())
        return self._last_ns

    def advance_to(self, time_ns: int) -> None:
        """Move the clock forward to another process's time stamp, if it is behind that."""
        self._ahead_ns += max(time_ns - self._physical_ns(), 0)
        self._last_ns = max(self._last_ns, time_ns)


class Peer(NamedTuple):
    """The identity of another process of a live run.

    Attributes:
        address: The address of the process's inbox, as ``HOST:PORT``.
        life: A random ID that distinguishes the process from earlier, dead processes of
            the same worker.
    """

    address: str
    life: str


class Process:
    """The base class of live processes, each an event loop with a clock, a log and an inbox.

    Everything except gradient computation runs sequentially in one thread.

    Attributes:
        peers: The other processes that this process believes to be alive, by rank.
        cause_ns: The start time for any emulated delay that begins now. It is the time of the timer
            that caused the current action, possibly in another process. The actual time would be
            later, and would add the overhead of handling messages to the delay.
        finished: A queue of functions that other threads ask the event loop to call.
    """

    def __init__(self, job: LiveRun, number: int, wire: Wire) -> None:
        self.job = job
        self.number = number  # the rank of this process
        self.wire = wire
        self.protocol = job.protocol
        self.requirements = job.environment.requirements
        self.life = secrets.token_hex(4)  # tells this process from others that have had its rank
        self.clock = Clock()
        self.cause_ns = 0
        self.peers: dict[int, Peer] = {}
        self.finished = queue.SimpleQueue[Callable[[], object]]()
        self.file = path_of(job.folder, number, self.life).open("x", buffering=1)  # the event log
        # a heap of (time_ns, counter, call)
        self._timers: list[tuple[int, int, Callable[[], object]]] = []
        self._counter = itertools.count()  # numbers the slots, and breaks ties between timers
        self._next_beat_s = 0.0

    @property
    def node_protocol(self) -> NodeProtocol:
        """The protocol that defines the nodes and the links. Subclasses may use an internal one."""
        return self.protocol

    @cached_property
    def shared(self) -> SharedContext:
        """The data that all nodes share, such as the cluster and the links."""
        environment = self.job.environment
        if not self.job.paced:
            # No cluster is emulated, so the protocol must add no artificial delay to
            # an optimizer step.
            environment = dataclasses.replace(
                environment, costs=dataclasses.replace(environment.costs, optimizer_s=0.0)
            )
        return SharedContext(self.node_protocol, environment, self.job.seed)

    def stamp(self) -> int:
        """Return an event's time stamp, or raise ``Over``. Call it before changing any state."""
        now_ns = self.clock.now_ns()
        if now_ns > self.job.horizon_ns:
            raise Over
        return now_ns

    def log(
        self, time_ns: int, op: str, *operands: int | str, took_ns: int = 0, **more: Any
    ) -> None:
        """Append one event to the log. :data:`decentral.live.log.Line` lists the fields."""
        line = {
            "node": self.number,
            "time_ns": time_ns,
            "op": op,
            "operands": operands,
            "took_ns": took_ns,
        }
        self.file.write(json.dumps(line | more) + "\n")

    def new_slot(self) -> str:
        """Return a name for a gradient or message that is unique across all processes."""
        return f"{self.life}-{next(self._counter)}"

    def at(self, time_ns: int, function: Callable, /, *arguments: Any, **keywords: Any) -> None:
        """Set a timer that calls ``function`` with the given arguments at ``time_ns``."""
        heapq.heappush(
            self._timers, (time_ns, next(self._counter), partial(function, *arguments, **keywords))
        )

    def send_to(self, to: int, what: str, /, tensors: Tensors | None = None, **fields: Any) -> None:
        """Have the process ``to`` call its method ``on_<what>``, without emulated delay."""
        if to in self.peers:
            self.post(self.peers[to].address, what, tensors, **fields)

    def post(
        self, address: str, what: str, /, tensors: Tensors | None = None, **fields: Any
    ) -> None:
        """Send a message to the inbox at ``address``, which may be outside the run."""
        header = {
            "what": what,
            "sender": self.number,
            "life": self.life,
            "tensors": tensors is not None,
        }
        times = {"time_ns": self.clock.now_ns(), "cause_ns": self.cause_ns}
        self.wire.send(address, header | times | {"fields": fields}, tensors or ())

    def apart(self, *workers: int) -> bool:
        """Return whether an emulated network partition now separates any of some workers."""
        now_ns = self.clock.now_ns()
        return self.shared.partitions.healed_ns(now_ns, *workers) > now_ns

    def serve(self, until: Callable[[], object] = lambda: False) -> None:
        """Run timers and handle messages until ``until()`` is true or ``Over`` is raised."""
        while not until():
            if time.monotonic() >= self._next_beat_s:
                self._next_beat_s = time.monotonic() + BEAT_S
                self.beat()
            # The timers form a heap of tuples that start with the time.
            next_timer_ns = self._timers[0][0] if self._timers else self.job.horizon_ns
            # Read the inbox first. Otherwise a process that keeps computing would never handle its
            # messages. stamp() returns the current time, and raises Over at the end of the
            # run (horizon_ns).
            wait_s = (
                min((next_timer_ns - self.stamp()) / 1e9, BEAT_S) if self.finished.empty() else 0.0
            )
            message = self.wire.receive(wait_s)
            if message:
                self.handle(*message)
            elif not self.finished.empty():
                callback = self.finished.get()
                callback()
            # Let subclasses act on what has just changed.
            self.settle()
            if self._timers:
                self._run_timer_if_due()

    def _run_timer_if_due(self) -> None:
        due_ns, _, callback = self._timers[0]
        now_ns = self.stamp()
        if due_ns <= now_ns:
            self.cause_ns = now_ns
            heapq.heappop(self._timers)
            callback()
            self.settle()

    def settle(self) -> None:
        """Run the actions that were deferred until the end of the current handler or timer."""

    def gone(self, worker: int) -> None:
        """Handle the death of a worker's process."""

    def handle(self, header: dict[str, Any], tensors: Tensors) -> None:
        """Advance the clock to a message's time stamp, and call the message's handler."""
        self.clock.advance_to(header["time_ns"])
        self.cause_ns = max(self.cause_ns, header["cause_ns"])
        fields = header["fields"]
        if header["tensors"]:
            fields = fields | {"tensors": tensors}
        getattr(self, f"on_{header['what']}")(header["sender"], **fields)

    def knows(self, header: dict[str, Any]) -> bool:
        """Return whether a message comes from a process that is known to be alive."""
        return (
            header["sender"] in self.peers and self.peers[header["sender"]].life == header["life"]
        )

    def beat(self) -> None:
        """Send a heartbeat, and check that the other processes still send theirs."""
        raise NotImplementedError
