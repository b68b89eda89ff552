"""The crashes and recoveries of workers in a synchronous run."""

from __future__ import annotations

import heapq
from collections.abc import Callable

import numpy as np

from decentral.cluster.faults import Faults
from decentral.cluster.limits import LONGEST_NS
from decentral.protocol.synchronous.round_log import CRASH, RECOVERY

NEVER = LONGEST_NS + 1
"""A time that is later than every horizon. It also serves as an unlimited number of gradients."""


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
