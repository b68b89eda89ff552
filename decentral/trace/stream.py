"""Streaming of traces that are generated twice instead of being stored, so that memory does not limit their length.

Event generation is deterministic. The first pass collects what must be known before training starts: the number of events, the
positions of the evaluation points, the largest number of buffer slots in use, each worker's number of gradients, and the hash.
The second pass yields *windows* of consecutive events, which are batched and executed one after the other.

A *segment* consists of the events between two evaluation points. If a window holds whole segments, it is batched exactly as the
whole trace would be. A longer segment is split, and the batching starts afresh at the split. This module does not import JAX.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple
from typing import Protocol as TypingProtocol

import numpy as np

from decentral.topology.base import Topology
from decentral.trace.merging import among, in_order, joined
from decentral.trace.ops import EXCHANGE, group_position
from decentral.trace.slots import SlotBook
from decentral.trace.trace import ColumnHash, PairCounts, Replica, Trace

SAMPLED_EVENTS = 2**17
"""The number of initial events from which the parallelism of a trace is estimated. At least eight per worker are used."""

WINDOW_EVENTS = 2**20
"""The default limit on the number of events that are batched together, which take about 200 MB with their schedule.

The limit is raised to eight events per worker if that is more. If events apply many gradients each, it counts gradients instead.
"""
PIECE_EVENTS = 2**18
"""The number of events that are generated at a time, over all replicas."""


def window_events(total_workers: int) -> int:
    """Return the largest number of events in one chunk, for a trace that is generated and executed chunk by chunk."""
    return max(WINDOW_EVENTS, 8 * total_workers)


class Marks(NamedTuple):
    """The positions in a trace at which the metrics are evaluated.

    Attributes:
        times_s: The evaluation times in seconds, shape ``(seeds, evaluations)``, or None if ``kind`` is ``"events"``.
        values: The positions, shape ``(evaluations,)``, in the unit that ``kind`` specifies.
        kind: The unit of ``values``, which is ``"time"`` for seconds, ``"share"`` for fractions of each seed's end time, or
            ``"events"`` for numbers of events.
    """

    times_s: np.ndarray | None
    values: np.ndarray
    kind: str

    def before(self, trace: Trace, first: int) -> np.ndarray:
        """Locate the evaluations of the metrics within one chunk of a run's events.

        Args:
            trace: The chunk, which is a range of consecutive events.
            first: The number of the run's events that precede the chunk.

        Returns:
            For each evaluation of the whole run, how many of the chunk's events come before it. This is 0 for an evaluation
            before the chunk, and ``len(trace)`` for one after it.
        """
        if self.kind == "events":
            return np.clip(self.values - first, 0, len(trace))
        return np.searchsorted(
            trace.time_s if self.kind == "time" else trace.progress, self.values, side="right"
        )


class Window(NamedTuple):
    """A chunk of consecutive events of a trace that is too long to store. Its events are batched and executed together.

    Attributes:
        trace: The events of the window.
        first: The number of events before the window.
        barriers: For each evaluation point in the window, the number of the window's events that precede it.
        first_barrier: The number of evaluation points before the window.
    """

    trace: Trace
    first: int
    barriers: np.ndarray
    first_barrier: int


class Stream:
    """A trace (a run's sequence of events) that is generated again on demand instead of being stored, to save memory.

    A stream can replace a :class:`Trace` wherever only totals are needed, and not the individual events. The attributes
    ``replicas``, ``ops``, ``n_workers``, ``banks``, ``counts``, ``gradients_of_workers``, ``hashes`` and ``pair_counts`` have the
    same meaning as in a trace.

    Below, a *replica* is the set of workers of one seed, and an *evaluation point* is a moment at which the metrics are recorded.

    Args:
        sources: The event generator of each replica.
        replicas: The seed and the end time of each replica.
        marks: A function that returns the positions of the evaluation points. It receives the end time of each replica in
            seconds, and whether these end times are all equal.
        samples: The number of samples in one gradient of each worker, shape ``(total_workers,)``, or None not to count samples.

    Attributes:
        times_s: The time in seconds of each evaluation point, shape ``(replicas, evaluation points)``.
        events: The number of events before each evaluation point, shape ``(evaluation points,)``.
        totals: The numbers of events, gradients and messages between evaluation points, as :func:`count_events` returns them.
        slots: For each type of gradient or message, the number of storage positions that are needed to hold them in transit.
        group_entries: For each type of all-reduce or mixing step, the largest number of weighted terms in one such event.
        sample: The first events of the trace, from which the size of the batches of events is chosen.
    """

    persistent, has_stages = Trace.persistent, Trace.has_stages
    duration_s = None

    def __init__(
        self,
        sources: Sequence[Source],
        replicas: tuple[Replica, ...],
        marks: Callable[[np.ndarray, bool], Marks],
        samples: np.ndarray | None = None,
    ) -> None:
        self._sources, self.replicas, self._samples = tuple(sources), replicas, samples
        self._read(marks(np.array([replica.horizon_s for replica in self.replicas]), self.one_horizon))

    def _read(self, marks: Marks) -> None:
        """Generate all events once without storing them, to count them, hash them and locate the evaluations of the metrics."""
        book, hashes, self.pair_counts = SlotBook(), [ColumnHash() for _ in self.replicas], PairCounts()
        self.events = np.zeros(len(marks.values), np.int64)
        self.gradients_of_workers = np.zeros(1, np.int64)
        self.group_entries: dict[str, int] = {}
        self._length, self.totals, times_s, sample = 0, {}, [], []
        for piece in _interleaved(self._sources, self.replicas):
            if self.gradients_of_workers.sum() + self._length < 2 * sampled_events(piece.total_workers):
                sample.append(piece)
            before = marks.before(piece, self._length)
            segment = np.searchsorted(before, np.arange(len(piece)), side="right")
            counted = count_events(piece, segment, len(before) + 1, self._samples)
            self.totals = {name: self.totals.get(name, 0) + values for name, values in counted.items()}
            if marks.kind == "events":
                here = (marks.values > self._length) & (marks.values <= self._length + len(piece))
                times_s.append(piece.time_s[marks.values[here] - self._length - 1])
            self.events += before
            self.gradients_of_workers = self.gradients_of_workers + piece.gradients_of_workers
            self.pair_counts.add(piece)
            book.assign(piece)
            for name, entries in group_entries(piece).items():
                self.group_entries[name] = max(self.group_entries.get(name, 0), entries)
            for index, each in enumerate(hashes):
                each.add(piece.replica(index))
            self._length += len(piece)
        self.sample, self.slots = joined(sample), dict(sorted(book.sizes.items()))
        self.ops, self.n_workers, self.banks = self.sample.ops, self.sample.n_workers, self.sample.banks
        numbers = self.totals["ops"].sum((1, 2)).astype(int).tolist()
        self.counts = {op.name: number for op, number in zip(self.ops, numbers, strict=True)}
        self.hashes = tuple(
            each.hexdigest(self.sample, replica.horizon_s)
            for each, replica in zip(hashes, self.replicas, strict=True)
        )
        if marks.kind == "events":
            at_zero = np.zeros(int((marks.values == 0).sum()))
            found = np.concatenate([at_zero, *times_s])
            self.times_s = np.broadcast_to(found, (len(self.replicas), len(found)))
        else:
            assert marks.times_s is not None
            self.times_s = marks.times_s

    # -- the interface shared with Trace -------------------------------------------------------------------------------

    def __len__(self) -> int:
        return self._length

    @property
    def total_workers(self) -> int:
        """The total number of workers over all replicas (seeds)."""
        return self.n_workers * len(self.replicas)

    @property
    def horizon_s(self) -> float:
        """The end time of the trace in seconds, which is the latest end time of any replica (seed)."""
        return max(replica.horizon_s for replica in self.replicas)

    @cached_property
    def one_horizon(self) -> bool:
        """Whether all replicas (seeds) end at the same time."""
        return len({replica.horizon_s for replica in self.replicas}) == 1

    def realized_rates(self) -> dict[str, float]:
        """Return the mean rates of gradients, exchanges and messages per worker and second, like :meth:`Trace.realized_rates`."""
        span = sum(replica.horizon_s for replica in self.replicas) * self.n_workers or np.inf
        sums = {name: float(values.sum()) for name, values in self.totals.items()}
        return {
            "gradient": sums["gradients"] / span,
            "exchange": 2 * sums["exchanges"] / span,
            "message": sums["messages"] / span,
        }

    def realized_topology(self, unit_s: float = 1.0, replica: int = 0) -> Topology | None:
        """Return the graph of observed exchange rates, or None if it is disconnected, like :meth:`Trace.realized_topology`."""
        return self.pair_counts.topology(self.n_workers, replica, self.replicas[replica].horizon_s, unit_s)

    @property
    def sections(self) -> int:
        """One plus the largest number of all-reduces and mixing steps of a seed between two evaluations of the metrics.

        This is the largest number of parts (sections) into which these steps cut the events between two evaluations.
        """
        groups = [op.is_group for op in self.ops]
        return int(self.totals["ops"][groups].sum(0).max(initial=0)) + 1

    # -- windows -------------------------------------------------------------------------------------------------------

    @cached_property
    def cuts(self) -> np.ndarray:
        """The event indices at which the trace is split into chunks (windows) that are executed one after the other.

        The array holds the first event of each window, followed by the total number of events. It is int64 of shape
        ``(windows + 1,)``. A window ends at an evaluation of the metrics, unless the evaluations are too far apart.
        """
        gradients = int(self.gradients_of_workers.sum())
        most = max(1, int(window_events(self.total_workers) * min(1.0, len(self) / max(1, gradients))))
        cuts, ends = [0], [*np.unique(self.events).tolist(), len(self)]
        for before, end in zip([0, *ends], ends, strict=False):
            if end - cuts[-1] <= most:
                continue
            if end - before <= most:
                cuts.append(before)
                continue
            while end - cuts[-1] > most:
                cuts.append(cuts[-1] + most)
        return np.array([*cuts, len(self)], np.int64)

    def windows(self) -> Iterator[Window]:
        """Generate the run's events, which are not stored, and yield them in consecutive chunks (windows) of bounded size."""
        cuts = self.cuts
        # An evaluation point belongs to the window of the last event before it.
        of_window = np.searchsorted(cuts[1:-1], self.events, side="left")
        held: list[Trace] = []
        pieces, drawn = _interleaved(self._sources, self.replicas), 0
        for number, (first, end) in enumerate(zip(cuts[:-1].tolist(), cuts[1:].tolist(), strict=True)):
            while drawn < end or not held:
                held.append(next(pieces))
                drawn += len(held[-1])
            whole = joined(held)
            held = [whole.part(end - first, None)] if drawn > end else []
            mine = np.flatnonzero(of_window == number)
            before = int(mine[0]) if mine.size else int((of_window < number).sum())
            yield Window(whole.part(0, end - first), first, self.events[mine] - first, before)


def _interleaved(sources: Sequence[Source], replicas: tuple[Replica, ...]) -> Iterator[Trace]:
    """Generate the events of all replicas (seeds), and yield them in consecutive chunks, merged in order of time.

    The order is the same as if the whole traces were combined with :func:`decentral.trace.merging.merge`.
    """
    count = len(replicas)

    def drawn(index: int) -> Iterator[Trace]:
        for piece in sources[index].pieces(max(1, PIECE_EVENTS // count)):
            groups = dataclasses.replace(piece.groups, duration_s=np.zeros(len(piece.groups.sender)))
            yield among(
                dataclasses.replace(piece, groups=groups, duration_s=None, lag_s=None), index, replicas
            )

    if count == 1:
        yield from drawn(0)
        return
    running = [drawn(index) for index in range(count)]
    held = [next(each) for each in running]
    ended = [False] * count
    while True:
        keys = [part.time_s if part.one_horizon else part.progress for part in held]
        # An unfinished replica may have more events after its last generated one, so only earlier events can be yielded.
        known = [keys[r][-1] if len(keys[r]) else -np.inf for r in range(count) if not ended[r]]
        border = min(known, default=np.inf)
        ready = [len(key) if not known else int(np.searchsorted(key, border, side="left")) for key in keys]
        yield in_order([part.part(0, number) for part, number in zip(held, ready, strict=True)])
        if not known:
            return
        for r in range(count):
            held[r] = held[r].part(ready[r], None)
            if not ended[r] and (not len(keys[r]) or keys[r][-1] == border):
                more = next(running[r], None)
                ended[r] = more is None
                held[r] = held[r] if more is None else joined([held[r], more])


def count_events(
    trace: Trace, segment: np.ndarray, segments: int, samples: np.ndarray | None = None
) -> dict[str, np.ndarray]:
    """Count the events, gradients and messages in each segment of a trace, which is the range between two evaluation points.

    Args:
        trace: The events.
        segment: The segment of each event, shape ``(events,)``.
        segments: The number of segments.
        samples: The number of samples in one gradient of each worker, shape ``(total_workers,)``, or None not to count samples.

    Returns:
        A dictionary of float64 arrays. Their shape is ``(seeds, segments)`` unless another is given below.

        * ``"gradients"``, ``"exchanges"`` and ``"messages"`` count the applied gradients, the exchanges and the messages.
        * ``"ops"`` counts the events of each type, with the shape ``(event types, seeds, segments)``.
        * ``"updates"`` counts the events that apply gradients. For a pipeline, the shape is ``(total_workers, segments)``.
        * ``"samples"`` counts the samples in the applied gradients. It is present only if ``samples`` is given.
        * ``"sent_samples"`` counts the samples in exchanged gradients, assuming that both workers of an exchange send one
          gradient. It is also present only if ``samples`` is given.
    """

    def summed(whose: np.ndarray, count: int, values: np.ndarray | None = None) -> np.ndarray:
        flat = whose.astype(np.int64) * segments + segment
        return np.bincount(flat, values, count * segments).astype(float).reshape(count, segments)

    replica, replicas = trace.replica_of_event, len(trace.replicas)
    copy, copies = (trace.operands[:, 0], trace.total_workers) if trace.has_stages else (replica, replicas)
    ops = summed(trace.op.astype(np.int64) * replicas + replica, len(trace.ops) * replicas).reshape(
        -1, replicas, segments
    )
    exchange = np.array([op.pattern == EXCHANGE.pattern for op in trace.ops])
    found = {
        "ops": ops,
        "gradients": summed(replica, replicas, trace.gradients_of_events),
        "updates": summed(copy, copies, np.minimum(trace.gradients_of_events, 1)),
        "exchanges": ops[exchange].sum(0),
        "messages": summed(replica, replicas, trace.messages_of_events),
    }
    if samples is None:
        return found
    event, worker = trace.applied
    sent = np.zeros(len(trace))
    for code, op in enumerate(trace.ops):
        if op.pattern == EXCHANGE.pattern and not op.kind:  # These messages may contain a gradient.
            rows = trace.op == code
            sent[rows] = samples[trace.operands[rows, :2]].sum(1)
    used = np.bincount(event, samples[worker], len(trace))
    return found | {
        "samples": summed(replica, replicas, used), "sent_samples": summed(replica, replicas, sent)
    }  # fmt: skip


def group_entries(trace: Trace) -> dict[str, int]:
    """Return, for each type of all-reduce or mixing step in a trace, the largest number of terms in one such event.

    A term is one weighted gradient or message. The executor pads all events of a type to this size.
    """
    largest = {}
    for code, op in enumerate(trace.ops):
        if op.is_group and trace.counts[op.name]:
            used = np.unique(trace.operands[trace.op == code, group_position(op)])
            largest[op.name] = int(trace.groups.sizes[used].max())
    return largest


def sampled_events(total_workers: int) -> int:
    """Return how many events from the start of a trace are examined to choose the size of the batches of events."""
    return max(SAMPLED_EVENTS, 8 * total_workers)


class Source(TypingProtocol):
    """The interface of objects that generate the trace of one seed in consecutive parts, so that it need not fit in memory.

    A source can be read any number of times. A protocol provides one through a method ``stream(environment, stop, seed)``, and
    the parts together equal the trace that its method ``timeline`` returns. A :class:`~decentral.Trace` is also a source.
    """

    @property
    def horizon_s(self) -> float:
        """The simulated time in seconds at which the run ends."""
        ...

    def pieces(self, events: int) -> Iterator[Trace]:
        """Yield the trace in consecutive parts of about ``events`` events each. At least one part is yielded."""
        ...
