"""Building blocks of synchronous protocols, which loop over rounds and use NumPy over the workers.

Times are integer nanoseconds. Within one instant, gradients finish first, then workers crash, then workers recover, and
then the protocol acts. A gradient that ends at the instant of a crash therefore counts, and a worker that recovers at the
instant when a round begins takes part in that round.
"""

from __future__ import annotations

import contextlib
import heapq
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import NamedTuple

import numpy as np

from decentral.cluster.cluster import Cluster
from decentral.cluster.compute import check_surprise, duration_ns
from decentral.cluster.faults import Faults, Partitions
from decentral.cluster.limits import LONGEST_NS
from decentral.errors import RunFailed
from decentral.protocol.base import Environment
from decentral.protocol.cluster_protocol import horizon_of
from decentral.protocol.observer import EndOfEvents
from decentral.protocol.optical_queue import optical_queues
from decentral.protocol.recovery import StateDownloads
from decentral.protocol.synchronous.round_log import COMPUTE, CRASH, RECOVERY, ObservedLog, RoundLog
from decentral.trace.ops import COPY, FETCH, GRADIENT_START, REQUEST, SERVE, Op
from decentral.trace.trace import Trace

NEVER = LONGEST_NS + 1
"""A time that is later than every horizon. It also serves as an unlimited number of gradients."""
BUFFERED_DRAWS = 2**17
"""The number of compute times that are drawn in advance for all workers together, but at least 16 per worker."""


class Outages:
    """A tracker of which workers are up, as they crash and recover during a synchronous run.

    Attributes:
        up: Whether each worker is up, shape ``(n,)``.
        up_workers: The ranks of the workers that are up, in increasing order.
        crash_ns: For each worker that is up, the time of its next crash or :data:`NEVER`. For each worker that is down, the
            time at which it crashed.
        next_change_ns: The time of the next crash or recovery of any worker, or :data:`NEVER`.
    """

    def __init__(self, faults: Faults, n: int, seed: int, horizon_s: float) -> None:
        self.up, self.up_workers = np.ones(n, bool), np.arange(n)
        self.crash_ns = np.full(n, NEVER)
        self._changes: list[tuple[int, int, int, int]] = []  # a heap of (time, phase, worker, outage)
        if faults.outage:
            self._first, self._from_ns, self._until_ns = faults.outages(seed, n, horizon_s, at_end=True)
            for worker in np.flatnonzero(np.diff(self._first)).tolist():
                self._schedule_crash(worker, int(self._first[worker]))
        self.next_change_ns = self._changes[0][0] if self._changes else NEVER

    def advance(
        self, time_ns: int, on_crash: Callable[[int, int], None], on_recovery: Callable[[int, int], None]
    ) -> None:
        """Update which workers are up, by applying all crashes and recoveries up to and including the time ``time_ns``.

        The two functions are called with the worker and the time of each change, in chronological order.
        """
        if time_ns < self.next_change_ns:
            return
        while self._changes and self._changes[0][0] <= time_ns:
            change_ns, phase, worker, outage = heapq.heappop(self._changes)
            self.up[worker] = phase == RECOVERY
            if phase == CRASH:
                heapq.heappush(self._changes, (int(self._until_ns[outage]), RECOVERY, worker, outage))
                on_crash(worker, change_ns)
            else:
                self._schedule_crash(worker, outage + 1)
                on_recovery(worker, change_ns)
        self.up_workers = np.flatnonzero(self.up)
        self.next_change_ns = self._changes[0][0] if self._changes else NEVER

    def _schedule_crash(self, worker: int, outage: int) -> None:
        if outage < self._first[worker + 1]:
            self.crash_ns[worker] = self._from_ns[outage]
            heapq.heappush(self._changes, (int(self._from_ns[outage]), CRASH, worker, outage))
        else:
            self.crash_ns[worker] = NEVER


class StartedGradients(NamedTuple):
    """The timing of the gradients that a group of workers has started, with one array entry per gradient.

    Attributes:
        owner: The position of the gradient's worker within the group. If the group's ranks are in the array ``workers``, then
            ``workers[owner]`` gives the rank for each gradient.
        duration_ns: The compute time of the gradient.
        end_ns: The time at which the gradient ends, unless it is interrupted.
    """

    owner: np.ndarray
    duration_ns: np.ndarray
    end_ns: np.ndarray

    @classmethod
    def joined(cls, parts: list[StartedGradients]) -> StartedGradients:
        """Concatenate several ``StartedGradients`` into one, field by field."""
        if len(parts) == 1:
            return parts[0]
        return (
            cls(*map(np.concatenate, zip(*parts, strict=True))) if parts else cls(*np.empty((3, 0), np.int64))
        )


class ComputeTimeBuffer:
    """A buffer of the workers' random compute times, which are drawn in advance from one random stream per worker.

    The k-th gradient that a worker starts takes the k-th compute time of its stream, whether or not the gradient is completed.
    The times are drawn in blocks, which has no effect on their values.

    Attributes:
        block: The number of compute times that are buffered for each worker.
        gradients_per_s: The expected number of gradients per second of all workers together, if they never wait.
    """

    def __init__(self, cluster: Cluster, n: int, seed: int, horizon_s: float) -> None:
        self._model, self._seed, self._horizon_s = cluster.compute, seed, horizon_s
        self._speeds = cluster.speed_of(n, seed)
        self.gradients_per_s = float(self._speeds.sum()) / self._model.mean_s
        expected = horizon_s * float(self._speeds.max()) / self._model.mean_s
        self.block = int(min(expected + 4, max(BUFFERED_DRAWS // n, 16)))
        self._buffer = np.empty((n, 0), np.int64)
        self._drawn = np.zeros(n, np.int64)  # draws of each worker that have entered the buffer
        self._next = np.zeros(n, np.int64)  # index of each worker's next draw in the flattened buffer
        self._available = 0  # a lower bound on the unused draws in any row of the buffer

    def peek(
        self, workers: np.ndarray, start_ns: int | np.ndarray, count: int, limits: np.ndarray | None = None
    ) -> tuple[np.ndarray, np.ndarray]:
        """Look up the durations and end times of the next ``count`` gradients of some workers, without marking them as started.

        If a worker computes fewer gradients, ``limits`` gives their number, and its further times are meaningless.

        Returns:
            ``(duration_ns, end_ns)``, both of shape ``(count, workers)``, if each worker computes the gradients one after
            the other from ``start_ns`` on.
        """
        if count > self._available:
            self._refill(count)
        if count == 1:
            durations = self._buffer.take(self._next[workers])[None]
            return durations, durations + start_ns
        durations = self._buffer.take(self._next[workers] + np.arange(count)[:, None])
        # A sum can overflow only after it has passed every horizon, and the running maximum keeps it there.
        return durations, np.maximum.accumulate(np.add.accumulate(durations) + start_ns)

    def consume(self, workers: np.ndarray, counts: int | np.ndarray, stop_ns: int = NEVER) -> None:
        """Mark buffered compute times as used, after each of the ``workers`` has started ``counts`` gradients.

        The times must have been looked up with :meth:`peek` just before. Gradients are interrupted at ``stop_ns``.
        """
        self._next[workers] += counts
        self._available -= counts if isinstance(counts, int) else int(counts.max())

    def lend(self) -> tuple[np.ndarray, np.ndarray]:
        """Refill the buffer and return it, shape ``(n, block)``, with the flat index of each worker's next compute time.

        The caller advances these indices in place, and calls the method again when one reaches the end of its row.
        """
        self._refill(1)
        self._available = 0
        return self._buffer, self._next

    def compute(
        self, workers: np.ndarray, clock_ns: np.ndarray, remaining: np.ndarray, until_ns: np.ndarray
    ) -> StartedGradients:
        """Let each worker start one gradient after another until it has none remaining or reaches its time limit.

        Args:
            workers: The ranks of the workers. The other arguments have the same shape.
            clock_ns: The time at which each worker starts. It is advanced in place to the end of its last gradient.
            remaining: The largest number of gradients to start. It is decreased in place.
            until_ns: A worker starts no gradient at this time or later.

        Returns:
            The gradients that were started. Those of one worker are in chronological order.
        """
        parts, count = [], 2
        while (busy := ((remaining > 0) & (clock_ns < until_ns)).nonzero()[0]).size:
            count = min(4 * count, self.block)
            ranks = workers[busy]
            durations, ends = self.peek(ranks, clock_ns[busy], count)
            counts = np.minimum(count_started(ends, until_ns[busy]), remaining[busy])
            self.consume(ranks, counts)
            remaining[busy] -= counts
            clock_ns[busy] = ends[counts - 1, np.arange(len(busy))]
            started = np.arange(count) < counts[:, None]
            parts.append(StartedGradients(busy.repeat(counts), durations.T[started], ends.T[started]))
        return StartedGradients.joined(parts)

    def _refill(self, count: int) -> None:
        """Draw new compute times for the workers whose buffers run low, so that each has at least ``count`` unused ones."""
        n, width = self._buffer.shape
        unused = (np.arange(n) + 1) * width - self._next
        check_surprise(self._model, self._speeds, float((self._drawn - unused).sum()), self._horizon_s)
        self.block = max(self.block, count)
        rows = np.flatnonzero((unused < max(count, width // 2)) | (width < self.block))
        kept = self._buffer[rows][np.arange(width) >= width - unused[rows, None]]
        missing = self.block - unused[rows]
        seconds = self._model.draw(self._seed, rows, self._drawn[rows], missing, n)

        refilled = np.empty((len(rows), self.block), np.int64)
        is_kept = np.arange(self.block) < unused[rows, None]
        refilled[is_kept] = kept
        refilled[~is_kept] = duration_ns(seconds, self._speeds[rows].repeat(missing))
        if width < self.block:
            self._buffer = refilled
        else:
            self._buffer[rows] = refilled
        self._drawn[rows] += missing
        self._next[rows] = rows * self.block
        unused[rows] = self.block
        self._available = int(unused.min())


class OpticalComputeTimes(ComputeTimeBuffer):
    """Compute times of gradients that wait for an optical processing unit (OPU) between their two phases.

    The durations count only the worker's computation, whereas the end times include the wait. The requests of
    started gradients are added to the run's log.
    """

    def __init__(self, run: SynchronousRun, environment: Environment, horizon_s: float) -> None:
        super().__init__(run.cluster, run.n, run.seed, horizon_s)
        assert environment.costs.service is not None
        self._run = run
        self._service = environment.costs.service
        self._queues = optical_queues(environment)
        self._started = np.zeros(run.n, np.int64)
        self._peeked: list[tuple[int, int, int]] = []  # requests as (time, position of the worker, step)

    def peek(
        self, workers: np.ndarray, start_ns: int | np.ndarray, count: int, limits: np.ndarray | None = None
    ) -> tuple[np.ndarray, np.ndarray]:
        """Simulate the next gradients on copies of the queues, see :meth:`ComputeTimeBuffer.peek`."""
        draws_ns, _ = super().peek(workers, start_ns, count)
        durations_ns = np.zeros_like(draws_ns)
        ends_ns = np.full_like(draws_ns, NEVER)
        copies = {queue: queue.copy() for queue in set().union(*self._queues.values())}
        pending: list[tuple[int, int, int, int]] = []
        self._peeked = []

        def begin(owner: int, step: int, time_ns: int) -> None:
            if step < (count if limits is None else limits[owner]):
                before_ns, after_ns = self._service.phases_ns(draws_ns.item(step, owner))
                durations_ns[step, owner] = self._recorded_ns(before_ns, after_ns)
                heapq.heappush(pending, (time_ns + before_ns, owner, step, after_ns))

        for owner, time_ns in enumerate(np.broadcast_to(start_ns, workers.shape).tolist()):
            begin(owner, 0, time_ns)
        while pending:
            time_ns, owner, step, after_ns = heapq.heappop(pending)
            worker = workers.item(owner)
            if self._sends_request(worker, step, time_ns):
                self._peeked.append((time_ns, owner, step))
                time_ns = max(copies[queue].submit(time_ns).answered_ns for queue in self._queues[worker])
            ends_ns[step, owner] = min(time_ns + after_ns, NEVER)
            begin(owner, step + 1, ends_ns.item(step, owner))
        return durations_ns, ends_ns

    def consume(self, workers: np.ndarray, counts: int | np.ndarray, stop_ns: int = NEVER) -> None:
        """Submit the requests of the gradients that have started, see :meth:`ComputeTimeBuffer.consume`."""
        super().consume(workers, counts)
        self._started[workers] += counts
        counts = np.broadcast_to(counts, workers.shape)
        for sent_ns, owner, step in self._peeked:
            if step < counts[owner] and sent_ns <= stop_ns:
                self._submit(workers.item(owner), sent_ns)

    def compute(
        self, workers: np.ndarray, clock_ns: np.ndarray, remaining: np.ndarray, until_ns: np.ndarray
    ) -> StartedGradients:
        """Simulate gradients in the order of their requests, see :meth:`ComputeTimeBuffer.compute`."""
        pending: list[tuple[int, int, int, int]] = []
        rows = []

        def begin(owner: int) -> None:
            if remaining[owner] > 0 and clock_ns[owner] < until_ns[owner]:
                remaining[owner] -= 1
                before_ns, after_ns = self._service.phases_ns(self._draw_ns(workers.item(owner)))
                heapq.heappush(pending, (clock_ns.item(owner) + before_ns, owner, before_ns, after_ns))

        for owner in range(len(workers)):
            begin(owner)
        while pending:
            time_ns, owner, before_ns, after_ns = heapq.heappop(pending)
            worker = workers.item(owner)
            if self._sends_request(worker, 0, time_ns):
                time_ns = self._submit(worker, time_ns)
            self._started[worker] += 1
            clock_ns[owner] = min(time_ns + after_ns, NEVER)
            rows.append((owner, self._recorded_ns(before_ns, after_ns), clock_ns[owner]))
            begin(owner)
        return StartedGradients(*np.array(rows, np.int64).reshape(-1, 3).T)

    def _draw_ns(self, worker: int) -> int:
        """Use up a worker's next compute time, which does not include the OPU."""
        ranks = np.array([worker])
        durations_ns, _ = super().peek(ranks, 0, 1)
        super().consume(ranks, 1)
        return durations_ns.item()

    def _recorded_ns(self, before_ns: int, after_ns: int) -> int:
        """Return a gradient's duration in the trace, without its first phase if a start event delimits that."""
        return after_ns if GRADIENT_START in self._run.log.ops else before_ns + after_ns

    def _sends_request(self, worker: int, step: int, time_ns: int) -> bool:
        is_due = (self._started.item(worker) + step + 1) % self._service.every == 0
        return is_due and time_ns <= self._run.outages.crash_ns.item(worker)

    def _submit(self, worker: int, sent_ns: int) -> int:
        """Queue and log a worker's requests, and return when the last answer arrives."""
        log = partial(self._run.log.add, phase=COMPUTE, earliest_ns=self._run.complete_ns + 1)
        answered_ns = sent_ns
        for queue in self._queues[worker]:
            times = queue.submit(sent_ns)
            log(REQUEST, times.arrived_ns, worker, queue.number, duration_ns=times.arrived_ns - sent_ns)
            log(SERVE, times.served_ns, worker, queue.number, duration_ns=queue.serve_ns)
            answered_ns = max(answered_ns, times.answered_ns)
        return answered_ns


def count_started(end_ns: np.ndarray, until_ns: np.ndarray) -> np.ndarray:
    """Return how many gradients each worker starts before a deadline, if it computes them back to back.

    Args:
        end_ns: The time at which each gradient would end, shape ``(gradients, workers)``.
        until_ns: The deadline of each worker, shape ``(workers,)``.

    Returns:
        The counts, shape ``(workers,)``. Each is at least 1, because the first gradient is assumed to have started.
    """
    return 1 + (end_ns[:-1] < until_ns).sum(axis=0)


def barrier(finish_ns: np.ndarray, crash_ns: np.ndarray) -> tuple[int, np.ndarray]:
    """Compute when a synchronization barrier completes, which is when every worker has either finished its work or crashed.

    A worker passes the barrier if it has finished its work and is still up when the barrier completes. At equal times, gradients
    finish before workers crash. A worker therefore still passes if it crashes at the instant when the last gradient completes the
    barrier.

    Args:
        finish_ns: The time at which each worker finishes unless it crashes first.
        crash_ns: The time of each worker's next crash.

    Returns:
        The time at which the barrier is complete, and a mask of the workers that pass it.
    """
    finishes = finish_ns <= crash_ns
    time_ns = int(np.minimum(finish_ns, crash_ns).max())
    completed_by_crash = time_ns in crash_ns[~finishes].tolist()
    return time_ns, finishes & (crash_ns > time_ns if completed_by_crash else crash_ns >= time_ns)


class SynchronousRun:
    """Base class for one run of a synchronous protocol. A subclass implements :meth:`rounds`.

    Args:
        environment: The topology, the cluster and the algorithm's requirements.
        seed: The seed of all random streams.
        horizon_s: The end of the run in simulated seconds.
        ops: The event types that the trace can contain.
        events: The approximate number of events in each yielded part of the trace.
    """

    def __init__(
        self, environment: Environment, seed: int, horizon_s: float, ops: tuple[Op, ...], events: int
    ) -> None:
        self.n, self.seed = environment.topology.n, seed
        self.cluster = environment.cluster_or_default
        self.horizon_ns = horizon_of(horizon_s)
        self.outages = Outages(self.cluster.faults, self.n, seed, horizon_s)
        self.partitions = Partitions(self.cluster.faults, self.n)
        self.complete_ns = 0  # No event may be logged before this time.
        if environment.costs.service is None:
            self.compute_times = ComputeTimeBuffer(self.cluster, self.n, seed, horizon_s)
        else:
            self.compute_times = OpticalComputeTimes(self, environment, horizon_s)
            ops = (REQUEST, SERVE, *ops)
        self.downloads = StateDownloads(environment, seed)
        self.outdated = np.zeros(self.n, bool)  # workers that have missed an update of the shared state
        self.observer = environment.observer
        self.log = (RoundLog if self.observer is None else ObservedLog)(ops, self.n, events)
        if self.observer is not None:
            self.observer.begin(self.log.take_all())

    def rounds(self) -> Iterator[int]:
        """Simulate round after round and add the events to :attr:`log`. Subclasses implement this generator.

        The generator must yield the current simulated time at least once per round, and must not add events earlier than a time
        that it has yielded. After each yield, the caller applies all crashes and recoveries up to that time to :attr:`outages`.
        The caller stops resuming the generator once the time is past the end of the run.

        Yields:
            The current simulated time in nanoseconds.
        """
        raise NotImplementedError

    def on_crash(self, worker: int, time_ns: int) -> None:
        """Handle the crash of a worker. By default there is nothing to record."""

    def on_recovery(self, worker: int, time_ns: int) -> None:
        """Handle the recovery of a worker. By default there is nothing to restore."""

    def reachable(self, worker: int, candidates: np.ndarray, time_ns: int) -> np.ndarray:
        """Return the ranks in ``candidates`` that no network partition separates from ``worker``."""
        for k in self.cuts(time_ns):
            candidates = candidates[(candidates < k) == (worker < k)]
        return candidates

    def download_shared_state(self, now_ns: int, *, copies: bool = False) -> dict[int, int]:
        """Let the outdated workers that are up download the state, each from another up-to-date worker if possible.

        Args:
            now_ns: The time at which the downloads start.
            copies: Whether each worker has a state of its own in the trace, so that the copy is an event.

        Returns:
            For each worker that can reach a source, the time at which it has the state or has crashed again.
        """
        holders = np.flatnonzero(self.outages.up & ~self.outdated)
        if len(holders) == 0:  # A global model outlives its workers, like a checkpoint on their disks.
            holders = np.flatnonzero(~self.outdated)
        sources: dict[int, int] = {}
        for worker in np.flatnonzero(self.outages.up & self.outdated).tolist():
            candidates = self.reachable(worker, holders, now_ns)
            if len(candidates):
                sources[worker] = int(candidates[len(sources) % len(candidates)])
        arrivals_ns = self.downloads.arrivals_ns(list(sources.values()), list(sources), now_ns)
        ends_ns = {}
        for (worker, source), arrival_ns in zip(sources.items(), arrivals_ns, strict=True):
            crash_ns = int(self.outages.crash_ns[worker])
            ends_ns[worker] = min(arrival_ns, crash_ns)
            if arrival_ns < crash_ns:
                self.outdated[worker] = False
                self.log.add(FETCH, arrival_ns, worker, source, duration_ns=arrival_ns - now_ns)
                if copies:
                    self.log.add(COPY, arrival_ns, worker, source)
        return ends_ns

    def next_change_ns(self, now_ns: int) -> int:
        """Return the time of the next crash, recovery or end of a partition."""
        ends_ns = [until_ns for _, until_ns, _ in self.partitions.intervals if until_ns > now_ns]
        return min([self.outages.next_change_ns, *ends_ns])

    def pieces(self) -> Generator[Trace, None, None]:
        """Yield the trace up to the time horizon in consecutive parts. At least one part is yielded."""
        with contextlib.suppress(EndOfEvents):
            for now_ns in self.rounds():
                self.complete_ns = now_ns
                self.outages.advance(min(now_ns, self.horizon_ns), self.on_crash, self.on_recovery)
                if now_ns > self.horizon_ns:
                    break
                if self.log.is_full:
                    yield from self.log.pieces(now_ns)
        yield from self.log.pieces(self.horizon_ns + 1, last=True)

    def senders(self, time_ns: int) -> np.ndarray:
        """Return a boolean mask, shape ``(n,)``, of the workers that send a message in the next mixing step.

        This is for algorithms whose workers may skip messages. Each worker decides from its current state, which includes the
        effects of all events logged so far.
        """
        assert self.observer is not None
        assert isinstance(self.log, ObservedLog)
        return self.observer.will_send(self.log.unobserved.take_all(), time_ns / 1e9)

    def cuts(self, time_ns: int) -> list[int]:
        """Return the boundaries of the network partitions that are active at ``time_ns``.

        A boundary k separates the workers with ranks below k from all others.
        """
        return [k for from_ns, until_ns, k in self.partitions.intervals if from_ns <= time_ns < until_ns]

    def connected_ns(self, workers: np.ndarray, time_ns: int, waiting_from_ns: int = 0) -> int:
        """Return the time at which an all-reduce can start, after waiting for any network partition between its workers to end.

        Args:
            workers: The ranks of the participants, in increasing order.
            time_ns: The time at which the all-reduce would start without partitions.
            waiting_from_ns: The time at which the workers stop computing and wait for the result, if that is after ``time_ns``.
                It is used only to determine when a deadlock begins.

        Raises:
            RunFailed: The run is deadlocked, because a partition that never ends separates the workers.
        """
        if not self.partitions.intervals or len(workers) == 0:
            return time_ns
        low, high = int(workers[0]), int(workers[-1])
        healed_ns = self.partitions.healed_ns(time_ns, low, high)
        time_ns = max(time_ns, waiting_from_ns)
        if healed_ns >= LONGEST_NS and time_ns < self.horizon_ns:
            from_ns, k = min(
                (from_ns, k)
                for from_ns, until_ns, k in self.partitions.intervals
                if until_ns >= LONGEST_NS and low < k <= high
            )
            raise RunFailed(
                f"all-reduce: the run is deadlocked from {time_ns / 1e9:g} s on, because a partition that began at "
                f"{from_ns / 1e9:g} s and never ends separates workers {k} ... {self.n - 1} from the others. "
                "Give the partition an end time in cluster.faults.partitions, or stop the run earlier.",
                time_ns / 1e9,
            )
        return healed_ns
