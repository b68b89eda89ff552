"""The coordinator of a live run, which runs in the calling process and holds no parameters.

It starts the other processes, tracks which are alive, replaces those that die, and ends the run.

``peers`` has the current process of each node, and a process's *life* is the identifier that tells
it from its replacements.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple

from decentral.errors import RunFailed, warn
from decentral.live.job import LiveRun, Tensors
from decentral.live.log import GONE, path_of, read_lines, seal
from decentral.live.process import BEAT_S, SILENT_S, Disconnected, Over, Peer, Process
from decentral.live.watchdog import Watchdog
from decentral.live.wire import Wire
from decentral.protocol import StopAtTime
from decentral.protocol.engine.context import COORDINATOR
from decentral.protocol.engine.node import raise_in_node
from decentral.trace.ops import JOIN, LEAVE

LIVES = 3
"""The maximum number of times that a worker's process is started, including the first start."""
PROBE_AFTER_S = 1.0
"""The silence in seconds after which the coordinator asks a host whether a process still exists."""


class Caller(NamedTuple):
    """The settings and callbacks that the coordinator of a live run gets from its caller.

    Attributes:
        nodes: The number of processes: one per worker, and one for the server if there is one.
        launch: A function ``launch(node, attempt)`` that starts the process of a worker or the
            server, and returns a future. If the process exits, the future's result holds its final
            state in ``value`` or its exception in ``error``. If the process dies, the future
            raises an exception.
        wait_s: The timeout in seconds for all processes to start. If the run stops after a number
            of gradients, it is also the longest wait for the next gradient.
        weigh: A function that takes a model average, described as
            ``(receivers, senders, weights)``, and returns its weights adjusted to the weight of
            each worker in the objective.
        progress: A function that is called with the completed fraction of the run.
    """

    nodes: int
    launch: Callable[[int, int], Future]
    wait_s: float
    weigh: Callable[[tuple], list[float]]
    progress: Callable[[float], Any]


class Coordinator(Process):
    """The process that starts the workers, replaces those that die, and ends a live run.

    This base class suffices for protocols in which the workers act on their own. Subclasses also
    tell the workers what to do.

    Attributes:
        up: The workers that are alive and not in an outage.
        gradients: The number of applied gradients that the processes have reported so far.
    """

    def __init__(self, job: LiveRun, wire: Wire, caller: Caller) -> None:
        super().__init__(job, COORDINATOR, wire)
        self.caller = caller
        self.up = set[int]()
        self.gradients = 0
        self._absent: set[int] = set()  # workers that are logged as having left
        self._futures: dict[int, Future] = {}  # the launcher's task of each node
        self._attempts: dict[int, int] = {}  # the number of each node's latest launch
        self._exiting: set[int] = set()  # nodes that have announced their exit
        self._evicted: set[int] = set()  # workers that were told to leave because of a broken link
        self._broken_link_counts = Counter[int]()  # by node
        self._stopping = False
        self._final_states: dict[int, Tensors] = {}
        self._last_message_s: dict[int, float] = {}
        self._deaths = Counter[int]()  # by node
        self._running = False
        self._fraction_done = 0.0
        self._last_progress_s = time.monotonic()
        self._watchdog = Watchdog(max_step_s=2 * BEAT_S)  # measures how long processes are silent

    def run(self) -> dict[int, Tensors]:
        """Execute the run, and return the final states of the processes that survived."""
        try:
            self._launch_all()
            self._start_all()
            # The event loop raises Over when the stop condition is met.
            with contextlib.suppress(Over):
                self.lead()
            self._finish()
            self._warn_of_frozen_processes()
        except Exception as error:
            # If the protocol's code failed, name the node and the time in the error.
            raise_in_node(error, clock="time")
            raise
        finally:
            self._broadcast("stop")
            for clean_up in (
                self.file.close,
                *(future.cancel for future in self._futures.values()),
            ):
                with contextlib.suppress(Exception):
                    clean_up()
        return self._final_states

    def lead(self) -> None:
        """Handle messages until the run stops.

        Subclasses override this method to direct the workers.
        """
        self.serve()

    def _launch_all(self) -> None:
        """Launch every process, and wait until each has reported."""
        for node in range(self.caller.nodes):
            self._launch(node)
            # Submitting all jobs can take longer than the lease of the first process.
            while message := self.wire.receive(0):
                self.handle(*message)
            self._broadcast("beat")
        self.serve(lambda: len(self.peers) == self.caller.nodes)

    def _start_all(self) -> None:
        self._broadcast("connect", peers=self._known())
        # Let the handshakes finish, so that they do not delay the first messages.
        time.sleep(BEAT_S)
        self.clock.start()
        self._running = True
        self._fraction_done = 0.0
        self._last_progress_s = time.monotonic()
        self._watchdog.tick(time.monotonic())
        self._broadcast("start", peers=self._known(), late=False)

    def on_time_request(self, sender: int, asked_ns: int) -> None:
        """Send the time to a process that has just started its clock."""
        self.send_to(sender, "time_reply", asked_ns=asked_ns, time_ns=self.clock.now_ns())

    def _launch(self, node: int) -> None:
        self._attempts[node] = self._attempts.get(node, -1) + 1
        self._futures[node] = self.caller.launch(node, self._attempts[node])

    def _abandon_launch(self, node: int) -> None:
        """Cancel the task of a node, which its launcher may still consider to be running."""
        if node in self._futures:
            with contextlib.suppress(Exception):  # Each launcher raises its own type of exception.
                self._futures.pop(node).cancel()

    def _finish(self) -> None:
        """Stop all processes, even those that are starting, and wait for their final states."""
        self._stopping = True
        self._broadcast("stop")
        self._watchdog.tick(time.monotonic())
        deadline_s = time.monotonic() + SILENT_S
        loss_reasons: dict[int, str] = {}
        while self._futures and time.monotonic() < deadline_s:
            # This removes the tasks that have ended from _futures, and stores their final states.
            loss_reasons |= self._ended()
            message = self.wire.receive(BEAT_S / 10)
            if message is None:
                continue
            header, _ = message
            if header["what"] == "hello":
                # This process has just started, so any earlier process of its node has died.
                self.post(header["fields"]["address"], "stop")
                loss_reasons[header["sender"]] = "died"
        loss_reasons |= dict.fromkeys(
            self._futures, f"did not respond to the stop signal within {SILENT_S:g} s"
        )
        # A node that is not among the peers has no process in the run that could be lost.
        for node in sorted(loss_reasons.keys() & self.peers.keys()):
            self._handle_loss(node, loss_reasons[node])

    def _warn_of_frozen_processes(self) -> None:
        for node, silent_s in self._watchdog.frozen().items():
            warn(
                f"live: {self._name(node)} did not respond for {silent_s:.1f} s of a run of "
                f"{self._watchdog.elapsed_s:.1f} s, so the measured times are not representative. "
                "Check whether it was suspended, swapping or cut off from the "
                "network, and run again."
            )

    def _name(self, node: int) -> str:
        return "the server" if node == self.job.n else f"worker {node}"

    def _known(self) -> list[tuple]:
        return [(number, *peer) for number, peer in self.peers.items()]

    def _broadcast(self, what: str, **fields: Any) -> None:
        for node in self.peers:
            self.send_to(node, what, **fields)

    def _ended(self) -> dict[int, str]:
        """Store the final states of the tasks that have ended, and return why any were lost."""
        loss_reasons = {}
        for node in [node for node, future in self._futures.items() if future.done()]:
            try:
                outcome = self._futures.pop(node).result()
            except Exception:  # Each launcher raises its own type of exception for a dead process.
                loss_reasons[node] = "died"
                continue
            if outcome.error is not None:
                raise RunFailed(f"live: {self._name(node)} failed: {outcome.error}")
            if isinstance(outcome.value, Disconnected):
                loss_reasons[node] = str(outcome.value)
                continue
            # The process ended normally, so its silence is no longer suspicious.
            self._last_message_s.pop(node, None)
            self._watchdog.ended(node)
            if outcome.value is not None:
                self._final_states[node] = outcome.value
        return loss_reasons

    def _unresponsive(self, now_s: float) -> dict[int, str]:
        """Return what happened to the lost processes that their launcher has not reported."""
        lost = {}
        for node, last_message_s in self._last_message_s.items():
            silent_s = now_s - last_message_s
            is_suspect = silent_s > PROBE_AFTER_S and node not in self._exiting
            if silent_s > SILENT_S:
                lost[node] = f"sent no message for {SILENT_S:g} s"
            elif is_suspect and self.wire.is_closed(self.peers[node].address):
                lost[node] = "died"
        return lost

    def beat(self) -> None:
        """Send heartbeats, replace lost processes, and end the run at its stop."""
        now_s = time.monotonic()
        if self._running:
            self._watchdog.tick(now_s)
        reported_losses = self._ended()
        loss_reasons = self._unresponsive(now_s) | reported_losses
        for node, reason in loss_reasons.items():
            self._abandon_launch(node)
            self._handle_loss(node, reason)
            if self._is_replaceable(node):
                self._launch(node)
        self._broadcast("beat")
        self._check_progress(now_s)

    def _check_progress(self, now_s: float) -> None:
        """Report the progress, and end a run that is complete or has stalled."""
        stop = self.job.stop
        if isinstance(stop, StopAtTime):
            fraction = self.clock.now_ns() / 1e9 / stop.time_s
        else:
            # The communication of the last round is over when the first gradient of the next
            # one is reported.
            extra_gradients = 1 if self.job.completes_rounds else 0
            fraction = self.gradients / (stop.gradients + extra_gradients)
        self.caller.progress(min(fraction, 1.0))
        if fraction >= 1:
            raise Over
        if fraction > self._fraction_done:
            self._fraction_done = fraction
            self._last_progress_s = now_s
        elif now_s - self._last_progress_s > self.caller.wait_s:
            started = (
                f"all {self.caller.nodes} processes must run at the same time, but only "
                f"{len(self.peers)} started"
            )
            what = "no gradient was applied" if self._running else started
            raise RunFailed(
                f"live: {what} in {self.caller.wait_s:g} s. To wait longer, use --wait SECONDS."
            )

    def _is_replaceable(self, node: int) -> bool:
        # The replacement of an evicted worker would probably start behind the same broken link.
        return self._deaths[node] < LIVES and node not in self._evicted

    def _handle_loss(self, node: int, reason: str) -> None:
        """Warn of a lost process and remove it, or fail if the run cannot continue without it."""
        message = f"the process of {self._name(node)} {reason}"
        advice = "Check its machine, its free memory and the network, and run again."
        if not self._running:
            raise RunFailed(f"live: before the run started, {message}. {advice}")
        message = f"live: at {self.clock.now_ns() / 1e9:.3g} s, {message}"
        if self._is_indispensable(node):
            raise RunFailed(
                f"{message}, and the run cannot continue without the state that it held. {advice}"
            )
        self._deaths[node] += 1
        if self._stopping:
            consequence = "the others may have waited for it since its last event"
        elif self._is_replaceable(node):
            consequence = "a new process will replace it"
        else:
            consequence = "the run continues without this worker"
        warn(f"{message}; {consequence}.")
        if node in self.peers:
            self._remove(node)

    def _is_indispensable(self, node: int) -> bool:
        if node == self.job.n or self.peers.keys() == {node}:
            return True
        requirements = self.requirements
        return bool(
            requirements.conserved_sum or requirements.fixed_weights or requirements.exact_rounds
        )

    def _remove(self, node: int) -> None:
        """Forget a lost process, log its death after its last event, and notify the others."""
        peer = self.peers.pop(node)
        self.wire.forget(peer.address)
        self._last_message_s.pop(node, None)
        self._exiting.discard(node)
        self._watchdog.died(node)
        # If the process wakes up again, it must not add to its log.
        seal(path_of(self.job.folder, node, peer.life))
        log_entries = read_lines(self.job.folder, node)
        if log_entries:
            self.clock.advance_to(log_entries[-1]["time_ns"])
        # The time of death must not be after the end of the run.
        self.cause_ns = min(self.clock.now_ns(), self.job.horizon_ns)
        self.log(self.cause_ns, GONE, node)
        if self._stopping:
            # The others are stopping too, so only the log needs to know that the worker has left.
            self._log_departure(node, self.cause_ns)
        else:
            self._broadcast("gone", worker=node)
            self.gone(node)

    def gone(self, worker: int) -> None:
        """Treat the death of a worker's process as an outage."""
        self.on_down(worker)

    def handle(self, header: dict[str, Any], tensors: Tensors) -> None:
        """Handle a message, unless it comes from a process that is already considered dead."""
        node = header["sender"]
        if header["what"] == "hello" or self.knows(header):
            super().handle(header, tensors)
        if self.knows(header) and node in self._futures:
            self._last_message_s[node] = time.monotonic()
            self._watchdog.note_message(node)

    def on_hello(self, node: int, address: str, life: str, attempt: int) -> None:
        """Register a launched process. During the run, also announce it and start it."""
        is_abandoned_launch = node not in self._futures or attempt != self._attempts[node]
        if is_abandoned_launch:
            self.post(address, "stop")
            return
        if self._running and node in self.peers:
            # Dask restarts the task of a lost process by itself, so a second hello can be the first
            # sign that the node's previous process has died.
            self._handle_loss(node, "died")
        if not self._is_replaceable(node):
            self.post(address, "stop")
            return
        if self._running:
            self._broadcast("joined", peers=[(node, address, life)])
        self.peers[node] = Peer(address, life)
        if self._running:
            self.send_to(node, "start", peers=self._known(), late=True)

    def on_beat(self, node: int, gradients: int) -> None:
        """Handle a heartbeat, and add the gradients that it reports to the run's total."""
        self.gradients += gradients

    def on_exit(self, node: int) -> None:
        """Note that a process closes its inbox on purpose, and will deliver its outcome."""
        self._exiting.add(node)

    def on_unreachable(self, node: int, peer: int) -> None:
        """Remove one end of a broken link, because the two would wait for each other forever.

        The end that has had more broken links is removed, but never the server.
        """
        ends = {node, peer}
        if peer not in self.peers or ends & self._evicted:
            return
        self._broken_link_counts.update(ends)
        evicted = max(ends - {self.job.n}, key=lambda end: (self._broken_link_counts[end], end))
        (other,) = ends - {evicted}
        self._evicted.add(evicted)
        self.send_to(evicted, "evict", reason=f"lost its connection to {self._name(other)}")

    def on_copy(self, worker: int, source: int, **asked: Any) -> None:
        """Forward a request for a state, so that it cannot overtake earlier orders."""
        self.send_to(source, "copy", worker=worker, **asked)

    def on_up(self, worker: int) -> None:
        """Note that a worker has started or recovered."""
        self.up.add(worker)
        self.admit({worker})

    def admit(self, workers: set[int]) -> None:
        """Log a ``join`` event for each of these workers that is back after an absence.

        From that event on, the worker's model is again part of the average that is evaluated.
        """
        for worker in sorted(workers & self._absent):
            self.log(self.stamp(), JOIN.name, worker)
        self._absent -= workers

    def on_down(self, worker: int) -> None:
        """Note that a worker's outage has begun."""
        self.up.discard(worker)
        self._log_departure(worker, self.stamp())

    def _log_departure(self, worker: int, time_ns: int) -> None:
        if worker not in self._absent:
            self._absent.add(worker)
            self.log(time_ns, LEAVE.name, worker)
