"""The coordinator of a live run, which runs in the calling process and holds no parameters.

It starts the other processes, tracks which are alive, replaces those that die, and ends the run.
"""

from __future__ import annotations

import contextlib
import time
import warnings
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from decentral.apps.live.job import Job, Tensors
from decentral.apps.live.log import GONE, read_lines
from decentral.apps.live.process import BEAT_S, SILENT_S, Over, Peer, Process
from decentral.apps.live.watchdog import Watchdog
from decentral.apps.live.wire import Wire
from decentral.engine.ops import JOIN, LEAVE
from decentral.errors import RunFailed
from decentral.protocol import StopAtTime
from decentral.protocol.context import COORDINATOR
from decentral.protocol.node import raise_in_node

LIVES = 3
"""The maximum number of times that a worker's process is started, including the first start."""


class Caller(NamedTuple):
    """The settings and callbacks that the coordinator of a live run gets from its caller.

    Attributes:
        nodes: The number of processes: one per worker, and one for the server if there is one.
        launch: A function ``launch(node)`` that starts the process of a worker or the server, and returns a future. If the
            process exits, the future's result holds its final state in ``value`` or its exception in ``error``. If the process
            dies, the future raises an exception.
        wait_s: The timeout in seconds for all processes to start. If the run stops after a number of gradients, it is also the
            longest wait for the next gradient.
        weigh: A function that takes a model average, described as ``(receivers, senders, weights)``, and returns its weights
            adjusted to the weight of each worker in the objective.
        progress: A function that is called with the completed fraction of the run.
    """

    nodes: int
    launch: Callable[[int], Any]
    wait_s: float
    weigh: Callable[[tuple], list[float]]
    progress: Callable[[float], Any]


class Coordinator(Process):
    """The process that supervises a live run: it starts the workers, replaces those that die, and ends the run.

    This base class suffices for protocols in which the workers act on their own. Subclasses also tell the workers what to do.

    Attributes:
        up: The workers that are alive and not in an outage.
        gradients: The number of applied gradients that the processes have reported so far.
    """

    def __init__(self, job: Job, wire: Wire, caller: Caller) -> None:
        super().__init__(job, COORDINATOR, wire)
        self.caller, self.up, self.gradients = caller, set[int](), 0
        self._absent: set[int] = set()
        self._futures: dict[int, Any] = {}
        self._final: dict[int, Tensors] = {}
        self._last_message_s: dict[int, float] = {}
        self._deaths, self._running = Counter[int](), False
        self._progress = 0, time.monotonic()
        self._watchdog = Watchdog(max_step_s=2 * BEAT_S)

    def run(self) -> dict[int, Tensors]:
        """Execute the whole live run, and return the final state of each worker or server that was alive at its end.

        Raises:
            RunFailed: A process did not start, raised an error or hung, or it died and the algorithm cannot continue without it.
        """
        try:
            for node in range(self.caller.nodes):
                self._futures[node] = self.caller.launch(node)
                # Submitting all jobs can take longer than the first process waits for a heartbeat.
                while message := self.wire.receive(0):
                    self.handle(*message)
                self._broadcast("beat")
            self.serve(lambda: len(self.peers) == self.caller.nodes)
            self._broadcast("connect", peers=self._known())
            time.sleep(BEAT_S)  # Let the handshakes finish, so that they do not delay the first messages.
            self.clock.start()
            self._running, self._progress = True, (0, time.monotonic())
            self._watchdog.tick(time.monotonic())
            self._broadcast("start", peers=self._known(), late=False)
            with contextlib.suppress(Over):
                self.lead()
            self._finish()
        except Exception as error:
            raise_in_node(error, "time")
            raise
        finally:
            self._broadcast("stop")
            for end in (self.file.close, *(future.cancel for future in self._futures.values())):
                with contextlib.suppress(Exception):
                    end()
        return self._final

    def lead(self) -> None:
        """Handle messages until the run stops. Subclasses override this method to direct the workers."""
        self.serve()

    def _finish(self) -> None:
        """Stop all processes, including those that are only now starting, and wait for their final states."""
        self._broadcast("stop")
        self._watchdog.tick(time.monotonic())
        deadline_s, took_part = time.monotonic() + SILENT_S, set(self.peers)
        while self._futures and time.monotonic() < deadline_s:
            self._ended()
            message = self.wire.receive(BEAT_S / 10)
            if message and message[0]["what"] == "hello":
                self.peers[message[0]["sender"]] = Peer(**message[0]["fields"])
                self.send_to(message[0]["sender"], "stop")
        advice = "Check whether it was suspended, swapping or cut off from the network, and run again."
        for node, silent_s in self._watchdog.frozen().items():
            span = f"{silent_s:.1f} s of a run of {self._watchdog.elapsed_s:.1f} s"
            raise RunFailed(f"live: {self._name(node)} did not respond for {span}. {advice}")
        for node in sorted(self._futures.keys() & took_part):
            raise RunFailed(
                f"live: {self._name(node)} did not respond to the stop signal within {SILENT_S:g} s. {advice}"
            )

    def _name(self, node: int) -> str:
        return "the server" if node == self.job.n else f"worker {node}"

    def _known(self) -> list[tuple]:
        return [(number, *peer) for number, peer in self.peers.items()]

    def _broadcast(self, what: str, **fields: Any) -> None:
        for node in self.peers:
            self.send_to(node, what, **fields)

    def _ended(self) -> list[int]:
        """Store the final states of the processes that have exited normally, and return the ranks of those that have died."""
        died = []
        for node in [node for node, future in self._futures.items() if future.done()]:
            try:
                outcome = self._futures.pop(node).result()
            except Exception:  # Each launcher raises its own type of exception for a dead process.
                died.append(node)
                self._watchdog.died(node)
                continue
            if outcome.error is not None:
                raise RunFailed(f"live: {self._name(node)} failed: {outcome.error}")
            self._last_message_s.pop(node, None)
            self._watchdog.ended(node)
            self._final |= {} if outcome.value is None else {node: outcome.value}
        return died

    def beat(self) -> None:
        """Send heartbeats, detect dead or hanging processes, and end the run when its stop condition is met."""
        now_s, stop = time.monotonic(), self.job.stop
        if self._running:
            self._watchdog.tick(now_s)
        for node in self._ended():
            self._handle_death(node)
            if self._deaths[node] < LIVES:
                self._futures[node] = self.caller.launch(node)
        for node, last_message_s in self._last_message_s.items():
            if now_s - last_message_s > SILENT_S:
                # If the run continued, this process could wake up and write events although it is considered dead.
                raise RunFailed(
                    f"live: {self._name(node)} has sent no message for {SILENT_S:g} s. Its process hangs or cannot be reached. "
                    "Check its machine and the network, and run again."
                )
        self._broadcast("beat")
        done = (
            self.clock.now_ns() / 1e9 / stop.time_s
            if isinstance(stop, StopAtTime)
            # The communication of the last round is over when the first gradient of the next one is reported.
            else self.gradients / (stop.gradients + self.job.completes_rounds)
        )
        self.caller.progress(min(done, 1.0))
        if done >= 1:
            raise Over
        if done > self._progress[0]:
            self._progress = done, now_s
        elif now_s - self._progress[1] > self.caller.wait_s:
            started = f"all {self.caller.nodes} processes must run at the same time, but only {len(self.peers)} started"
            what = "no gradient was applied" if self._running else started
            raise RunFailed(f"live: {what} in {self.caller.wait_s:g} s. To wait longer, use --wait SECONDS.")

    def _handle_death(self, node: int) -> None:
        """Log the death of the worker or server process with rank ``node``, and notify the other processes.

        Raises:
            RunFailed: The run has not started yet, or it cannot continue without that process.
        """
        message, requirements = f"live: the process of {self._name(node)} died", self.requirements
        if not self._running:
            raise RunFailed(
                f"{message} before the run started, possibly because it ran out of memory. Check the free memory, and run again."
            )
        message += f" at {self.clock.now_ns() / 1e9:.3g} s"
        if (
            node == self.job.n
            or requirements.conserved_sum
            or requirements.fixed_weights
            or requirements.exact_rounds
        ):
            raise RunFailed(
                f"{message}, and this algorithm cannot continue without the state that the process held. "
                "Check why the process died (for example, a lack of memory), and run again."
            )
        self._deaths[node] += 1
        then = (
            "a new process will replace it"
            if self._deaths[node] < LIVES
            else f"this has happened {LIVES} times, so the run continues without this worker"
        )
        warnings.warn(f"{message}; {then}.", stacklevel=2)
        if node in self.peers:
            self.wire.forget(self.peers.pop(node).address)
            self._last_message_s.pop(node, None)
            self._watchdog.died(node)
            for line in read_lines(self.job.folder, node)[-1:]:
                self.clock.advance_to(line["time_ns"])
            self.cause_ns = self.stamp()
            self.log(self.cause_ns, GONE, node)
            self._broadcast("gone", worker=node)
            self.gone(node)

    def gone(self, worker: int) -> None:
        """Handle the death of a worker's process by removing the worker from the set of active workers."""
        self.on_down(worker)

    def handle(self, header: dict[str, Any], tensors: Tensors) -> None:
        """Handle a message, unless it comes from a process that is already considered dead."""
        if (header["what"] == "hello" and header["sender"] in self._futures) or self.knows(header):
            super().handle(header, tensors)
            self._last_message_s[header["sender"]] = time.monotonic()
            if header["sender"] in self._futures:
                self._watchdog.note_message(header["sender"])

    def on_hello(self, node: int, address: str, life: str) -> None:
        """Register a process that reports that it has been launched.

        If the run is already in progress, also announce the new process to the others and send it the start signal.
        """
        if self._running:
            if node in self.peers:  # Dask restarts a failed task automatically.
                self._handle_death(node)
            self._broadcast("joined", peers=[(node, address, life)])
        self.peers[node] = Peer(address, life)
        if self._running:
            self.send_to(node, "start", peers=self._known(), late=True)

    def on_beat(self, _: int, gradients: int) -> None:
        """Handle a heartbeat, and add the number of newly applied gradients that it reports to the run's total."""
        self.gradients += gradients

    def on_copy(self, worker: int, source: int, **asked: Any) -> None:
        """Forward the request of ``worker`` for a copy of the state of the worker ``source``.

        A worker makes this request to recover from an outage. It is sent through the coordinator so that it cannot overtake the
        coordinator's earlier messages to ``source``.
        """
        self.send_to(source, "copy", worker=worker, **asked)

    def on_up(self, worker: int) -> None:
        """Add a worker to the set of active workers, after it reports that it has started or recovered from an outage."""
        self.up.add(worker)
        self.admit({worker})

    def admit(self, workers: set[int]) -> None:
        """Log that those of ``workers`` that had left count in the run's model again."""
        for worker in sorted(workers & self._absent):
            self.log(self.stamp(), JOIN.name, worker)
        self._absent -= workers

    def on_down(self, worker: int) -> None:
        """Remove a worker from the set of active workers, after it reports that its outage has begun."""
        self.up.discard(worker)
        if worker not in self._absent:
            self._absent.add(worker)
            self.log(self.stamp(), LEAVE.name, worker)
