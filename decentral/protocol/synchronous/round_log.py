"""The event log of synchronous protocols, which sorts events by time and cuts them into pieces of a trace."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np

from decentral.trace.groups import NO_GROUPS, Groups
from decentral.trace.ops import Op
from decentral.trace.trace import Trace

COMPUTE, CRASH, RECOVERY, SYNC = range(4)
"""The phases of one instant: gradients finish, workers crash, workers recover, and then the protocol acts.

Within the first three phases, events are ordered by worker. In ``SYNC`` they keep the order in which they were added.
"""
_TIME, _PRIORITY, _DURATION, _LAG, _OP, _OPERANDS = range(6)
"""Columns of the log. The operands take all columns from ``_OPERANDS`` on."""


class RoundLog:
    """A buffer for the events of a synchronous run, such as gradients and all-reduces.

    Events can be added in any order. They are read back sorted by time, in chunks of bounded size. Each chunk is a ``Trace``.

    Args:
        ops: The event types that can occur. At most one of them may involve a whole group of workers, as an all-reduce does, and
            it must be listed last.
        n: The number of workers.
        piece_size: The approximate number of events per chunk. Lists of participants take memory too, so a chunk whose events
            have such lists holds fewer events.
    """

    def __init__(self, ops: tuple[Op, ...], n: int, piece_size: int) -> None:
        self.ops, self._n, self.piece_size = ops, n, piece_size
        self._codes = {op.name: code for code, op in enumerate(ops)}
        self._unused = (-1,) * max(len(op.operands) for op in ops)
        self._chunks: list = [np.empty((0, _OPERANDS + len(self._unused)), np.int64)]
        self._size = 0
        self._tables: dict[int, tuple[np.ndarray, ...]] = {}
        self._single_use_sizes: dict[int, int] = {}
        self._next_table = 0

    @property
    def is_full(self) -> bool:
        """Whether the log holds enough events to yield the next part of the trace."""
        return self._size >= self.piece_size

    def add(
        self,
        op: Op,
        time_ns: int,
        *operands: int,
        duration_ns: int = 0,
        phase: int = SYNC,
        earliest_ns: int = 0,
    ) -> None:
        """Add one event to the log.

        Args:
            op: The type of the event.
            time_ns: The time of the event.
            *operands: The indices of the workers and buffers that the event acts on. For a group event, such as an all-reduce,
                the last operand is the index that :meth:`add_table` has returned for its list of participants.
            duration_ns: The duration of the event.
            phase: The sort key among simultaneous events. The order is ``COMPUTE``, ``CRASH``, ``RECOVERY``, ``SYNC``.
            earliest_ns: An event before this time is recorded at this time, with the difference as its lag.
        """
        priority = phase * self._n + (0 if phase == SYNC else operands[0])
        lag_ns = max(earliest_ns - time_ns, 0)
        row = (
            time_ns + lag_ns,
            priority,
            duration_ns,
            lag_ns,
            self._codes[op.name],
            *operands,
            *self._unused[len(operands) :],
        )
        if isinstance(self._chunks[-1], list):
            self._chunks[-1].append(row)
        else:
            self._chunks.append([row])
        self._size += 1

    def add_many(
        self,
        op: Op,
        time_ns: int | np.ndarray,
        workers: np.ndarray,
        second: np.ndarray | None = None,
        *,
        duration_ns: int | np.ndarray = 0,
        phase: int = SYNC,
        earliest_ns: int = 0,
    ) -> None:
        """Add several events of the same type to the log, such as one gradient for each worker.

        Args:
            op: The type of the events.
            time_ns: One time for all events, or one time per worker. The shape ``(steps, workers)`` adds several events for each
                worker.
            workers: The ranks of the workers, shape ``(workers,)``.
            second: A second index for each worker's event, such as its partner in an exchange, or None.
            duration_ns: The durations of the events, as one number or one per event.
            phase: The sort key among simultaneous events, as in :meth:`add`.
            earliest_ns: The earliest time at which an event is recorded, as in :meth:`add`.
        """
        shape = time_ns.shape if isinstance(time_ns, np.ndarray) else workers.shape
        rows = np.empty((*shape, _OPERANDS + len(self._unused)), np.int64)
        recorded_ns = np.maximum(time_ns, earliest_ns)
        rows[..., _TIME] = recorded_ns
        rows[..., _LAG] = recorded_ns - time_ns
        rows[..., _PRIORITY] = phase * self._n + (0 if phase == SYNC else workers)
        rows[..., _DURATION] = duration_ns
        rows[..., _OP] = self._codes[op.name]
        rows[..., _OPERANDS] = workers
        rows[..., _OPERANDS + 1 :] = -1 if second is None else second[:, None]
        rows = rows.reshape(-1, rows.shape[-1])
        self._chunks.append(rows)
        self._size += len(rows)

    def add_table(self, *columns: np.ndarray, reusable: bool = False) -> int:
        """Store a table that describes the participants of a group event, such as an all-reduce, and return the table's index.

        Args:
            *columns: The columns of the table, as arrays of equal length. For an update with the mean of gradients, the columns
                are ``(worker, duration_ns)``, with one row per gradient. For an average or a mixing step, they are
                ``(receiver, sender, weight)``, with one row per entry of the mixing matrix.
            reusable: Whether several events will refer to the table, so that it is kept for the whole run. By default it is
                dropped after its first event.
        """
        number = self._next_table
        self._next_table += 1
        self._tables[number] = columns
        if not reusable:
            self._single_use_sizes[number] = len(columns[0])
            self._size += len(columns[0])
        return number

    def pieces(self, before_ns: int, *, last: bool = False) -> Iterator[Trace]:
        """Remove the events before ``before_ns`` from the log, and yield them as traces of about ``piece_size`` events.

        Args:
            before_ns: The time up to which the log is complete. The caller must not add earlier events afterward.
            last: Whether the run ends here. If so, the remaining events are yielded as a last, shorter trace. Otherwise, they
                stay in the log until there are enough for a full one.
        """
        rows = np.concatenate(self._chunks)
        rows = rows.take(np.lexsort((rows[:, _PRIORITY], rows[:, _TIME])), axis=0)
        complete = rows[: np.searchsorted(rows[:, _TIME], before_ns)]
        # sizes[k] is the size of the first k events, including their tables.
        sizes = np.concatenate([[0], np.cumsum(self._sizes(complete))])
        start = 0
        while sizes[-1] - sizes[start] >= self.piece_size:
            fitting = int(np.searchsorted(sizes, sizes[start] + self.piece_size, side="right")) - 1
            stop = max(fitting, start + 1)
            yield self._trace(complete[start:stop])
            start = stop
        if last and (start < len(complete) or start == 0):
            yield self._trace(complete[start:])
        self._chunks = [rows[start:].copy()]
        self._size -= int(sizes[start])

    def take_all(self) -> Trace:
        """Remove all events from the log and return them."""
        rows, self._chunks, self._size = np.concatenate(self._chunks), [self._chunks[0][:0]], 0
        return self._trace(rows.take(np.lexsort((rows[:, _PRIORITY], rows[:, _TIME])), axis=0))

    def _group_events(self, rows: np.ndarray) -> tuple[np.ndarray, list[int]]:
        """Find the group events, such as all-reduces, among some logged events.

        The log stores the participants of a group event separately, in a numbered table (see :meth:`add_table`).

        Args:
            rows: An integer array with one row per logged event.

        Returns:
            The row indices of the group events, and the number of each one's table of participants.
        """
        op = self.ops[-1]
        indices = np.flatnonzero((rows[:, _OP] == len(self.ops) - 1) & op.is_group)
        return indices, rows[indices, _OPERANDS + len(op.operands) - 1].tolist()

    def _sizes(self, rows: np.ndarray) -> np.ndarray:
        """Estimate the memory of each logged event, so that the log can be split into chunks of similar size.

        ``rows`` has one row per event, and the result has one integer per event. An event counts as 1. If it has its own table of
        participants, as an all-reduce may, the length of that table is added.
        """
        sizes = np.ones(len(rows), np.int64)
        indices, numbers = self._group_events(rows)
        sizes[indices] = [1 + self._single_use_sizes.get(number, 0) for number in numbers]
        return sizes

    def _trace(self, rows: np.ndarray) -> Trace:
        """Build a ``Trace`` from some of the logged events.

        ``rows`` is an integer array with one row per event, sorted by time. The log stores the participants of all-reduces and
        other group events in separate tables. The trace receives the tables that its events need, and the log deletes those that
        are not marked as reusable.
        """
        operands = rows[:, _OPERANDS:].astype(np.int32)
        indices, numbers = self._group_events(rows)
        renumbered = {number: k for k, number in enumerate(dict.fromkeys(numbers))}
        operands[indices, len(self.ops[-1].operands) - 1] = [renumbered[number] for number in numbers]
        groups = self._groups([self._tables[number] for number in renumbered])
        for number in renumbered.keys() & self._single_use_sizes.keys():
            del self._tables[number], self._single_use_sizes[number]
        time_s, duration_s = rows[:, _TIME] / 1e9, rows[:, _DURATION] / 1e9
        codes = rows[:, _OP].astype(np.uint8)
        lag_s = rows[:, _LAG] / 1e9 if rows[:, _LAG].any() else None
        return Trace(
            time_s, codes, operands, self.ops, self._n, groups=groups, duration_s=duration_s, lag_s=lag_s
        )

    def _groups(self, tables: list[tuple[np.ndarray, ...]]) -> Groups:
        if not tables:
            return NO_GROUPS
        if not self.ops[-1].is_reduction:
            return Groups.of(tables)
        workers, durations_ns = zip(*tables, strict=True)
        sizes = np.array([len(column) for column in workers])
        return Groups.means(sizes, np.concatenate(workers), np.concatenate(durations_ns) / 1e9)


class ObservedLog(RoundLog):
    """An event log for synchronous runs whose timing depends on the training state, such as the workers' parameters.

    In such a run, an *observer* executes the algorithm on the events while they are still being generated. The observer reads
    events at other times than the normal consumer of the log, so every event is also added to a second log.

    Attributes:
        unobserved: The second log, which holds the events that the observer has not executed yet.
    """

    def __init__(self, ops: tuple[Op, ...], n: int, piece_size: int) -> None:
        super().__init__(ops, n, piece_size)
        self.unobserved = RoundLog(ops, n, piece_size)

    def add(self, *arguments: Any, **options: Any) -> None:  # noqa: D102
        super().add(*arguments, **options)
        self.unobserved.add(*arguments, **options)

    def add_many(self, *arguments: Any, **options: Any) -> None:  # noqa: D102
        super().add_many(*arguments, **options)
        self.unobserved.add_many(*arguments, **options)

    def add_table(self, *columns: np.ndarray, reusable: bool = False) -> int:  # noqa: D102
        self.unobserved.add_table(*columns, reusable=reusable)
        return super().add_table(*columns, reusable=reusable)
