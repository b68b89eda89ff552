"""What every process of a run has: a clock, appointments, a log and an inbox. A message ``what`` calls its method ``on_what``."""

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

from decentral.apps.live.job import Job, Tensors
from decentral.apps.live.log import path_of
from decentral.apps.live.wire import Wire
from decentral.protocol import NodeProtocol
from decentral.protocol.context import SharedContext

BEAT_S = 0.2
"""Between two signs of life."""
SILENT_S = 20.0
"""Who gives none for so long hangs, or cannot be reached."""


class Over(Exception):
    """The run has come to its stop."""


class Clock:
    """Nanoseconds since the start, a hybrid logical clock: the machine's, set forward when a message comes from its future.

    So an effect is later than its cause however wrong the machines' clocks are (Lamport: Time, clocks, and the ordering of events
    in a distributed system, 1978; Kulkarni et al.: Logical physical clocks, 2014; both recalled). It stands at 0 until it starts.
    """

    def __init__(self) -> None:
        self._zero_ns, self._rate, self._ahead_ns, self._last_ns = 0, 0.0, 0, 0

    def start(self, rate: float = 1.0) -> None:
        """It goes from now on, so many times as fast as the machine's."""
        self._zero_ns, self._rate = time.monotonic_ns(), rate

    def _physical_ns(self) -> int:
        return int((time.monotonic_ns() - self._zero_ns) * self._rate) + self._ahead_ns

    def now_ns(self) -> int:
        """Never the same twice, once it goes."""
        self._last_ns = max(self._last_ns + bool(self._rate), self._physical_ns())
        return self._last_ns

    def hear(self, time_ns: int) -> None:
        """It has been so late somewhere."""
        self._ahead_ns += max(time_ns - self._physical_ns(), 0)
        self._last_ns = max(self._last_ns, time_ns)


class Peer(NamedTuple):
    """Where a node's process listens, and what tells it from those before it."""

    address: str
    life: str


class Process:
    """A process of a run. All but gradients happens in one thread, one thing after the other.

    Attributes:
        peers: the processes that are alive, as far as this one knows.
        cause_ns: when that began which is being done: an appointment, here or at who sent word of it. Durations count from it,
            so that no time between two of them goes missing.
        finished: calls that other threads ask for.
    """

    def __init__(self, job: Job, number: int, wire: Wire) -> None:
        self.job, self.number, self.wire = job, number, wire
        self.protocol, self.requirements = job.protocol, job.environment.requirements
        self.life, self.clock, self.cause_ns = secrets.token_hex(4), Clock(), 0
        self.peers: dict[int, Peer] = {}
        self.finished = queue.SimpleQueue[Callable[[], Any]]()
        self.file = path_of(job.folder, number, self.life).open("x", buffering=1)
        self._appointments: list[tuple[int, int, Callable[[], Any]]] = []
        self._numbers, self._beat_s = itertools.count(), 0.0

    @property
    def node_protocol(self) -> NodeProtocol:
        """The protocol that defines this run's links and nodes."""
        return self.protocol

    @cached_property
    def shared(self) -> SharedContext:
        """The links and partitions of the run. Without a cluster, an optimizer's step takes its real time."""
        environment = self.job.environment
        if not self.job.paced:
            environment = dataclasses.replace(
                environment, requirements=dataclasses.replace(self.requirements, optimizer_s=0.0)
            )
        return SharedContext(self.node_protocol, environment, self.job.seed)

    def stamp(self) -> int:
        """The time of an event, before anything is changed by it.

        Raises:
            Over: it is too late.
        """
        now_ns = self.clock.now_ns()
        if now_ns > self.job.horizon_ns:
            raise Over
        return now_ns

    def log(self, time_ns: int, op: str, *operands: int | str, took_ns: int = 0, **more: Any) -> None:
        """Write a :data:`~decentral.apps.live.log.Line`."""
        line = {"node": self.number, "time_ns": time_ns, "op": op, "operands": operands, "took_ns": took_ns}
        self.file.write(json.dumps(line | more) + "\n")

    def new_slot(self) -> str:
        """A name that nothing else under way has."""
        return f"{self.life}-{next(self._numbers)}"

    def at(self, time_ns: int, function: Callable, /, *arguments: Any, **keywords: Any) -> None:
        """Make an appointment."""
        heapq.heappush(
            self._appointments, (time_ns, next(self._numbers), partial(function, *arguments, **keywords))
        )

    def tell(self, to: int, what: str, /, tensors: Tensors | None = None, **fields: Any) -> None:
        """Have ``on_what(sender, tensors=, **fields)`` called at a node as fast as can be, if it is alive."""
        if to in self.peers:
            header = {"what": what, "sender": self.number, "life": self.life, "tensors": tensors is not None}
            times = {"time_ns": self.clock.now_ns(), "cause_ns": self.cause_ns}
            self.wire.send(self.peers[to].address, header | times | {"fields": fields}, tensors or ())

    def apart(self, *workers: int) -> bool:
        """Return whether a partition separates any two of the workers now."""
        now_ns = self.clock.now_ns()
        return self.shared.partitions.healed_ns(now_ns, *workers) > now_ns

    def serve(self, until: Callable[[], Any] = lambda: False) -> None:
        """Keep appointments and answer messages until something is true.

        Raises:
            Over: the run has come to its stop before.
        """
        while not until():
            if time.monotonic() >= self._beat_s:
                self._beat_s = time.monotonic() + BEAT_S
                self.beat()
            due_ns = self._appointments[0][0] if self._appointments else self.job.horizon_ns
            # The inbox first: who computes on while messages pile up would never read them.
            wait_s = min((due_ns - self.stamp()) / 1e9, BEAT_S) if self.finished.empty() else 0.0
            if message := self.wire.receive(wait_s):
                self.handle(*message)
            elif not self.finished.empty():
                self.finished.get()()
            self.settle()
            if self._appointments and self._appointments[0][0] <= (now_ns := self.stamp()):
                self.cause_ns = now_ns
                heapq.heappop(self._appointments)[2]()
                self.settle()

    def settle(self) -> None:
        """Do what has been deferred until the end of the current message or timer."""

    def gone(self, worker: int) -> None:
        """Handle the death of a worker's process."""

    def handle(self, header: dict[str, Any], tensors: Tensors) -> None:
        """Do what a message says."""
        self.clock.hear(header["time_ns"])
        self.cause_ns = max(self.cause_ns, header["cause_ns"])
        fields = header["fields"] | ({"tensors": tensors} if header["tensors"] else {})
        getattr(self, f"on_{header['what']}")(header["sender"], **fields)

    def knows(self, header: dict[str, Any]) -> bool:
        """A message is from a process that is known to be alive."""
        return header["sender"] in self.peers and self.peers[header["sender"]].life == header["life"]

    def beat(self) -> None:
        """Give a sign of life, and see whether others have."""
        raise NotImplementedError
