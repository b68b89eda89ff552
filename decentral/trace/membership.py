"""The workers whose average is a run's model at each point of its trace.

This module does not import JAX.
"""

from __future__ import annotations

import numpy as np

from decentral.trace.ops import JOIN, LEAVE
from decentral.trace.trace import Trace


class Membership:
    """The members of a run during one part of its trace, according to the ``leave`` and
    ``join`` events.

    The members are the workers that are up. While all workers are down, they are
    those that left last.

    ``earlier`` is the membership during the preceding part, if there is one.
    """

    def __init__(self, part: Trace, earlier: Membership | None = None) -> None:
        leaves = np.array([op == LEAVE for op in part.ops])[part.op]
        joins = np.array([op == JOIN for op in part.ops])[part.op]
        self._n_workers = part.n_workers
        self._length = len(part)
        self._events = np.flatnonzero(leaves | joins)
        self._workers = part.operands[self._events, 0]
        self._left_s = np.where(leaves[self._events], part.time_s[self._events], np.inf)
        if earlier is None:
            self._initial_left_s = np.full(part.total_workers, np.inf)
        else:
            self._initial_left_s = earlier._left_s_after(earlier._length)

    def after(self, events: int) -> np.ndarray:
        """Return a mask ``(seeds, workers)`` of the members after the first ``events``
        events of this part.
        """
        left_s = self._left_s_after(events).reshape(-1, self._n_workers)
        return left_s == left_s.max(axis=1, keepdims=True)

    def _left_s_after(self, events: int) -> np.ndarray:
        """Return the time at which each worker left, which is infinite for a worker that is up."""
        changes = np.searchsorted(self._events, events)
        workers, age = np.unique(self._workers[:changes][::-1], return_index=True)
        left_s = self._initial_left_s.copy()
        left_s[workers] = self._left_s[changes - 1 - age]
        return left_s
