"""The events, gradients, links and outages of a worker or server process, for any protocol.

``cause_ns`` is the current emulated time, from which new delays are counted.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from decentral.cluster.durations import ComputeTimes
from decentral.cluster.random_streams import four_uniforms
from decentral.live.job import LiveRun, Tensors
from decentral.live.kernels import Kernels
from decentral.live.links import EmulatedLinks
from decentral.live.log import checksums, read_lines
from decentral.live.process import LEASE_S, SILENT_S, Disconnected, Over, Peer, Process
from decentral.live.wire import Wire
from decentral.protocol.engine.context import COORDINATOR
from decentral.protocol.recovery import StateDownloads
from decentral.trace.ops import (
    ABANDON,
    COPY,
    EVALUATE,
    FETCH,
    GRADIENT_COMMIT,
    GRADIENT_START,
    RESET,
    Op,
)

PING_S = 2.0
"""The interval in seconds at which a process checks that its messages reach the other workers."""
UNREACHABLE_S = SILENT_S + 5.0
"""The wait in seconds for the answer to a ping.

By then, the coordinator has noticed a peer that is lost.
"""


class Holder(Process):
    """The base class of the live processes that hold a model, which are workers and servers.

    Attributes:
        state: The tensors of the algorithm's current state in this process.
        written_ns: The time of the latest write to the state, or 0 if this process
            has not written it.
        counts: The number of events so far, keyed by ``(event type name, worker)``. The count
            determines the random draws of the next such event.
        gradients: The number of gradients that this process has applied since its last heartbeat.
    """

    def __init__(self, job: LiveRun, number: int, wire: Wire, state: Tensors) -> None:
        super().__init__(job, number, wire)
        self.kernels = Kernels(job.code)
        self.state = state
        self.initial = state
        self.written_ns = 0
        self.counts = Counter[tuple[str, int]]()
        self.gradients = 0
        self.peers[COORDINATOR] = Peer(job.address, life="")
        self.transport = self.shared.transport
        self.links = EmulatedLinks(self, self.transport)
        # from senders not yet announced
        self._early_messages: list[tuple[dict[str, Any], Tensors]] = []
        self._lease_end_s = 0.0  # the process quits unless it hears from the coordinator by then
        self._next_ping_s = 0.0
        self._recent_receivers: set[int] = set()  # the peers to ping next
        self._unanswered_since_s: dict[int, float] = {}  # the oldest unanswered ping to each peer
        # Compare the hosts of this process and the coordinator, whose addresses are HOST:PORT.
        self._is_remote = wire.address.partition(":")[0] != job.address.partition(":")[0]
        four_uniforms(0, 0, 0, 0, 0)  # This compiles the generator before the clock starts.

    def run(self, attempt: int) -> Tensors | None:
        """Run this process until the live run ends.

        Return its final state, or None if no event updated the state.
        """
        self._lease_end_s = time.monotonic() + LEASE_S
        self.send_to(
            COORDINATOR, "hello", address=self.wire.address, life=self.life, attempt=attempt
        )
        try:
            with self.file, contextlib.suppress(Over):
                self.serve()
        finally:
            self.send_to(COORDINATOR, "exit")
        return self.state if self.written_ns else None

    # -- membership --------------------------------------------------------------------------------

    def stamp(self) -> int:
        """Return an event's time stamp, or raise ``Disconnected`` if the lease has expired."""
        self._check_lease()
        return super().stamp()

    def _check_lease(self) -> None:
        if time.monotonic() > self._lease_end_s:
            raise Disconnected(
                f"had no contact with the coordinator ({self.job.address}) for {LEASE_S:g} s"
            )

    def send_to(self, to: int, what: str, /, tensors: Tensors | None = None, **fields: Any) -> None:
        """Send a message, and remember to check that its receiver can be reached."""
        if tensors and self._is_remote:
            # A lost host takes its file cache with it, but the replay needs the events
            # behind these tensors.
            os.fsync(self.file.fileno())
        if to != COORDINATOR and what not in ("ping", "beat"):
            self._recent_receivers.add(to)
        super().send_to(to, what, tensors, **fields)

    def beat(self) -> None:
        """Send a heartbeat to the coordinator, and report the peers that do not answer."""
        now_s = time.monotonic()
        self.send_to(COORDINATOR, "beat", gradients=self.gradients)
        self.gradients = 0
        if now_s < self._next_ping_s:
            return
        self._next_ping_s = now_s + PING_S
        # Any message from a peer counts as an answer, and removes it from _unanswered_since_s.
        for peer in self._recent_receivers & self.peers.keys():
            self._unanswered_since_s.setdefault(peer, now_s)
            self.send_to(peer, "ping")
        self._recent_receivers.clear()
        for peer, since_s in self._unanswered_since_s.items():
            if now_s - since_s > UNREACHABLE_S:
                self.send_to(COORDINATOR, "unreachable", peer=peer)

    def on_ping(self, sender: int) -> None:
        """Confirm that the messages of ``sender`` arrive."""
        self.send_to(sender, "beat")

    def on_evict(self, _: int, reason: str) -> None:
        """Leave the run at the coordinator's request."""
        raise Disconnected(reason)

    def handle(self, header: dict[str, Any], tensors: Tensors) -> None:
        """Handle a message, or queue it until the coordinator has announced its sender."""
        # A process that wakes up must not act on the messages that have piled up.
        self._check_lease()
        # Any message counts as a heartbeat, because heartbeats wait in long queues on an
        # overloaded machine.
        if header["sender"] == COORDINATOR:
            self._lease_end_s = time.monotonic() + LEASE_S
        elif self.knows(header):
            self._unanswered_since_s.pop(header["sender"], None)
        else:
            self._early_messages.append((header, tensors))
            return
        super().handle(header, tensors)

    def on_beat(self, _: int) -> None:
        """Ignore a heartbeat. Its arrival has already been recorded by :meth:`handle`."""

    def on_connect(self, _: int, peers: list) -> None:
        """Open the connections to the neighbors shortly before the run starts."""
        targets = self.transport.table.target[self.transport.table.source == self.number]
        for number, address, _life in peers:
            if number in targets:
                self.wire.connect(address)

    def on_start(self, _: int, peers: list, late: bool) -> None:
        """Start the clock and begin to work. A ``late`` process replaces a dead one."""
        drift_sign = self.number % 3 - 1
        self.clock.start(1 + self.job.clock_error * drift_sign)
        if late:
            for line in read_lines(self.job.folder, self.number):
                self.counts[line["op"], self.number] += 1
                self.clock.advance_to(line["time_ns"])
        self.peers |= {number: Peer(*peer) for number, *peer in peers}
        self.cause_ns = self.clock.now_ns()
        self.begin(late)
        self._handle_early()
        self.send_to(COORDINATOR, "time_request", asked_ns=time.monotonic_ns())

    def on_time_reply(self, _: int, asked_ns: int, time_ns: int) -> None:
        """Advance the clock by the time that the order to start has spent on the real network.

        A late clock would add that time to the emulated delay of every message. See Cristian,
        "Probabilistic clock synchronization" (1989).
        """
        measured_ns = (time.monotonic_ns() - asked_ns) // 2
        described_ns = self.shared.coordinator_latencies_ns[1]
        # On a busy machine, the measurement is too long.
        latency_ns = min(measured_ns, described_ns[self.shared.places[self.number]])
        self.clock.advance_to(time_ns + latency_ns)

    def on_joined(self, _: int, peers: list) -> None:
        """Register the processes that have joined, and handle their earlier messages."""
        self.peers |= {number: Peer(*peer) for number, *peer in peers}
        self._handle_early()

    def _handle_early(self) -> None:
        early = self._early_messages
        self._early_messages = []
        for message in early:
            self.handle(*message)

    def on_gone(self, _: int, worker: int) -> None:
        """Drop the connection to a worker whose process has died."""
        self.wire.forget(self.peers.pop(worker).address)
        self.links.forget(worker)
        self._unanswered_since_s.pop(worker, None)
        self.gone(worker)

    def on_stop(self, _: int) -> None:
        """End the event loop of this process, because the run has stopped."""
        raise Over

    def begin(self, late: bool) -> None:
        """Perform the first actions of this process when the run starts.

        Subclasses override this method.
        """

    # -- events ------------------------------------------------------------------------------------

    def elapsed(self, time_ns: int) -> float:
        """Return the time since the state was last written, in the algorithm's unit of time."""
        # These are the same floating-point operations as in a replay, so that both
        # give the same bits.
        return (time_ns / 1e9 - self.written_ns / 1e9) / self.job.environment.time_unit_s

    def do(
        self, op: Op, operands: Sequence[Any], *values: Tensors, recorded: bool = True, **more: Any
    ) -> list[Tensors]:
        """Execute and log an event on this process's state, and return the buffers that it writes.

        ``operands`` are the worker and the slots, and ``values`` the buffers that the event reads.
        Without ``recorded``, the event is logged only if it changes the state.

        ``more`` holds further fields of the log entry.
        """
        worker = operands[0]
        time_ns = self.stamp()
        count = self.counts[op.name, worker]
        outputs = self.kernels(
            op, worker, count, self.state, *values, elapsed=self.elapsed(time_ns)
        )
        self.counts[op.name, worker] += 1
        self.gradients += op.gradients
        writes_state = any(
            operand.writes and operand.bank in ("worker", "server") for operand in op.operands
        )
        if writes_state:
            new_state = outputs.pop(0)  # The state precedes the buffers.
            self.write(new_state, time_ns, op.name, *operands, **more)
        elif recorded:
            self.log(time_ns, op.name, *operands, **more)
        return outputs

    def write(
        self, state: Tensors, time_ns: int, op: str, *operands: int | str, **more: Any
    ) -> None:
        """Replace the state by the result of an event, and log the event with checksums."""
        self.state = state
        self.written_ns = time_ns
        self.log(time_ns, op, *operands, checksums=checksums(state), **more)

    # -- links -------------------------------------------------------------------------------------

    def on_link(
        self, sender: int, what: str, route: dict, fields: dict, tensors: Tensors | None = None
    ) -> None:
        """Call ``on_<what>`` once the emulated link's delay has passed."""
        self.links.receive(
            sender, route, partial(getattr(self, f"on_{what}"), sender, tensors, **fields)
        )

    def on_transmitted(self, sender: int, name: str, time_ns: int) -> None:
        """Handle a sender's notice that the emulated transmission of a message has ended."""
        self.links.transmitted(name, time_ns)


class Worker(Holder):
    """A worker process, which computes gradients in a thread and emulates outages.

    Subclasses override :meth:`proceed` to define what the worker does when it starts or recovers.

    Attributes:
        up: Whether the worker is outside any outage and has a valid state.
        gradient: The unique name of the gradient that is being computed, or None if there is none.
    """

    def __init__(self, job: LiveRun, number: int, wire: Wire, state: Tensors) -> None:
        super().__init__(job, number, wire, state)
        self.up = False
        self.in_outage = False
        self.stateless = False  # whether the state must be copied or reset before it is used
        self.gradient: str | None = None
        self._thread = ThreadPoolExecutor(1)
        self._future = Future()  # the latest gradient computation
        durations_ns = ComputeTimes(job.cluster, job.n, job.seed).durations_ns(number)
        if job.paced:  # Compute times are emulated.
            # The first draw compiles the generator, so it is made before the clock starts.
            self._durations_ns = itertools.chain([next(durations_ns)], durations_ns)
        else:
            self._durations_ns = itertools.repeat(0)
        self._outages_ns = job.outages_ns()[number]
        self._downloads = StateDownloads(job.environment, job.seed)
        # the sources of a copied state
        self.neighbors = self._downloads.neighbors_of(number).tolist()
        self._sources: list[int] = []  # the workers left to ask for their state, while restoring
        self._after_restore: Callable[[bool], None] = lambda copied: None

    def run(self, attempt: int) -> Tensors | None:
        """Run until the end, without waiting for an unfinished gradient."""
        try:
            return super().run(attempt)
        finally:
            self._thread.shutdown(wait=False, cancel_futures=True)

    def proceed(self) -> None:
        """Begin or resume work when the worker starts or recovers from an outage.

        Subclasses override this method.
        """

    # -- gradients ---------------------------------------------------------------------------------

    def compute(
        self, slot: str, point: Tensors, count: int, then: Callable[[Tensors, int], None]
    ) -> None:
        """Start to compute a gradient at the parameters ``point`` in a background thread.

        ``then(gradient, took_ns)`` is called once the gradient is ready and its emulated compute
        time has passed, unless the computation has been canceled. ``slot`` is a name that
        identifies the computation, and ``count`` selects the mini-batch.
        """
        began_ns = self.cause_ns
        due_ns = self.cause_ns + next(self._durations_ns)
        self.gradient = slot

        def on_computed(future: Future) -> None:
            """Hand the thread's result to the event loop, which waits until it is due."""
            self.finished.put(lambda: self.at(due_ns, deliver, future))
            self.wire.wake()

        def deliver(future: Future) -> None:
            is_still_wanted = self.gradient == slot
            if is_still_wanted:
                self.gradient = None
                gradient = future.result()[0]
                then(gradient, self.cause_ns - began_ns)

        self._future = self._thread.submit(self.kernels, EVALUATE, self.number, count, point)
        self._future.add_done_callback(on_computed)

    def start_gradient(self, then: Callable[[], None]) -> None:
        """Compute a gradient at the worker's current model, apply it, and call ``then()``."""
        operands = self.number, self.new_slot()

        def commit(gradient: Tensors, took_ns: int) -> None:
            self.do(GRADIENT_COMMIT, operands, gradient, took_ns=took_ns)
            then()

        (point,) = self.do(GRADIENT_START, operands)
        self.compute(operands[1], point, self.counts[GRADIENT_COMMIT.name, self.number], commit)

    def lose_gradient(self) -> None:
        """Cancel any gradient in progress, and log an event that discards it."""
        if self.gradient is not None:
            self.abandon(self.gradient)
            self.cancel_gradient()

    def cancel_gradient(self) -> None:
        """Cancel the gradient in progress without logging an event."""
        self.gradient = None
        self._future.cancel()

    def abandon(self, slot: str) -> None:
        """Log an event that discards an unfinished gradient.

        ``slot`` is the unique name of that gradient.
        """
        self.log(self.stamp(), ABANDON.name, self.number, slot)

    # -- outages -----------------------------------------------------------------------------------

    def begin(self, late: bool) -> None:
        """Set timers for the outages, and bring the worker up unless it starts in one.

        An outage does not end the process, because starting a new one would take longer
        than most outages.
        """
        self.stateless = late
        for down_ns, up_ns in self._outages_ns:
            if up_ns > self.cause_ns:
                self.in_outage |= down_ns <= self.cause_ns
                self.at(down_ns, self.go_down)
                self.at(up_ns, self._end_outage)
        if not self.in_outage:
            self.come_back("copy" if late else "keep")

    def go_down(self) -> None:
        """Begin an outage: interrupt the current work and notify the coordinator."""
        self.up = False
        self.in_outage = True
        self.interrupt()
        self.send_to(COORDINATOR, "down")

    def interrupt(self) -> None:
        """Cancel the work in progress because an outage has begun.

        By default, this discards the current gradient.
        """
        self.lose_gradient()

    def _end_outage(self) -> None:
        self.in_outage = False
        self.come_back("copy" if self.stateless else self.job.environment.on_return)

    def come_back(self, how: str) -> None:
        """Restore the state after an outage (see :meth:`restore`), and resume work."""
        self.restore(how, self.neighbors, lambda copied: self.go_up())

    def go_up(self) -> None:
        """Mark the worker as active, notify the coordinator and resume work.

        Do nothing during an outage.
        """
        if not self.in_outage and not self.up:
            self.up = True
            self.send_to(COORDINATOR, "up")
            self.proceed()

    def restore(self, how: str, sources: list[int], then: Callable[[bool], None]) -> None:
        """Restore the state after an outage, and call ``then(was_copied)``.

        ``how`` is ``"keep"``, ``"reset"`` (to the initial state) or ``"copy"`` (from the nearest
        of ``sources`` that has a state).
        """
        self.stateless |= how == "reset"
        self._sources = []
        if how == "copy":
            self._sources = sorted(
                sources, key=lambda source: self._downloads.uncontended_ns(source, self.number)
            )
        self._after_restore = then
        self._ask_source()

    def _ask_source(self) -> None:
        self._sources = [
            source
            for source in self._sources
            if source in self.peers and not self.apart(self.number, source)
        ]
        if self._sources:
            self._pending_request = self.new_slot()
            self.send_to(
                COORDINATOR,
                "copy",
                source=self._sources[0],
                request=self._pending_request,
                written_ns=self.written_ns,
            )
            return
        if self.stateless:
            self.reset()
        self._after_restore(False)

    def reset(self) -> None:
        """Reset the worker to its initial state, and log the event."""
        self.write(self.initial, self.stamp(), RESET.name, self.number)
        self.stateless = False

    def on_copy(self, _: int, worker: int, **asked: Any) -> None:
        """Reply to a recovering worker's request for a copy of this worker's state."""
        time_ns = self.stamp()
        self.send_to(worker, "state", self.copy(time_ns), time_ns=time_ns, **asked)

    def copy(self, time_ns: int) -> Tensors | None:
        """Return a copy of the state for another worker, or None if there is no valid one."""
        if not self.up or self.stateless or self._sources:
            return None
        return self.kernels(COPY, self.number, 0, self.state, elapsed=self.elapsed(time_ns))[0]

    def on_state(
        self, source: int, time_ns: int, tensors: Tensors | None = None, **asked: Any
    ) -> None:
        """Hold back a state sent at ``time_ns`` until it has crossed an idle emulated link."""
        duration_ns = 0 if tensors is None else self._downloads.uncontended_ns(source, self.number)
        arrival_ns = max(time_ns + duration_ns, self.cause_ns)
        self.at(arrival_ns, self._receive_state, source, time_ns=time_ns, tensors=tensors, **asked)

    def _receive_state(
        self, source: int, request: str, written_ns: int, time_ns: int, tensors: Tensors | None
    ) -> None:
        """Adopt the state that ``source`` sent, or ask the next source if it had none.

        ``written_ns`` is the time of this worker's last write before the request. If it has written
        its state again since, the request is repeated. Replies to older requests are ignored.
        """
        # _sources lists the workers that are left to ask, and is empty unless a copy is awaited.
        if not self._sources or request != self._pending_request:
            return
        if tensors is None:
            self._sources.pop(0)
        if tensors is None or written_ns != self.written_ns:
            self._ask_source()
            return
        self.take(tensors, time_ns, source)
        self.log(time_ns, FETCH.name, self.number, source)
        self._sources = []
        self.stateless = False
        self.cause_ns = self.clock.now_ns()
        self._after_restore(True)  # The argument says that a state was copied.

    def take(self, state: Tensors, time_ns: int, source: int) -> None:
        """Replace this worker's state by a copy from the worker ``source``, and log the event."""
        self.write(state, time_ns, COPY.name, self.number, source)

    def gone(self, worker: int) -> None:
        """Ask the next source, if this worker was waiting for the state of the dead one."""
        if self._sources[:1] == [worker]:
            self._ask_source()
