"""Traces that are generated twice instead of stored, so that memory does not limit them.

Event generation is deterministic. The first pass collects what must be known before training
starts: the number of events, the positions of the evaluation points, the largest number of buffer
slots in use, each worker's number of gradients, and the hash. The second pass yields windows of
consecutive events, which are batched and executed one after the other.

If a window holds whole segments, it is batched exactly as the whole trace would be. A longer
segment is split, and the batching starts afresh at the split. This module does not import JAX.

A *source* generates the events of one seed in pieces of any length. *Evaluation marks* are the
positions of the evaluation points, as times, as shares of the run, or (with the kind ``"events"``)
as numbers of events.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple
from typing import Protocol as TypingProtocol

import numpy as np

from decentral._internal.progress import tracked
from decentral.topology.base import Topology
from decentral.trace.merging import among, in_order, joined
from decentral.trace.ops import EXCHANGE, FETCH, group_position
from decentral.trace.slots import SlotBook
from decentral.trace.trace import ColumnHash, PairCounts, SeedRun, Trace

SAMPLED_EVENTS = 2**17
"""The number of initial events from which the parallelism of a trace is estimated.

At least eight per worker are used.
"""

WINDOW_EVENTS = 2**20
"""The default number of events that are batched together, which take about 200 MB.

The limit is raised to eight events per worker if that is more. If events apply many gradients each,
it counts gradients instead.
"""
PIECE_EVENTS = 2**18
"""The number of events that are generated at a time, over all seeds."""


def window_events(total_workers: int) -> int:
    """Return the largest number of events in one window."""
    return max(WINDOW_EVENTS, 8 * total_workers)


Attempts = Callable[[np.ndarray, np.ndarray], np.ndarray]
"""A function that returns how often a byte is sent from each source to its target."""


class Marks(NamedTuple):
    """The positions in a trace at which the metrics are evaluated.

    Attributes:
        times_s: The evaluation times in seconds, shape ``(seeds, evaluations)``, or None if
            ``kind`` is ``"events"``.
        values: The positions, shape ``(evaluations,)``, in the unit that ``kind`` specifies.
        kind: The unit of ``values``, which is ``"time"`` for seconds, ``"share"`` for fractions of
            each seed's end time, or ``"events"`` for numbers of events.
    """

    times_s: np.ndarray | None
    values: np.ndarray
    kind: str

    def before(self, trace: Trace, first: int) -> np.ndarray:
        """Count the events before each mark, in the piece that starts at the event ``first``."""
        if self.kind == "events":
            return np.clip(self.values - first, 0, len(trace))
        if self.kind == "time":
            return np.searchsorted(trace.time_s, self.values, side="right")
        # An event at a mark comes before it, even if their shares differ by a rounding error.
        shares = self.values * (1 + 4 * np.finfo(float).eps)
        return np.searchsorted(trace.progress, shares, side="right")


class Window(NamedTuple):
    """The events that are in memory, out of a trace that is too long to store.

    Its events are batched and executed together.

    Attributes:
        trace: The events of the window.
        first: The number of events before the window.
        evaluations: For each evaluation point in the window, the number of the window's events
            that precede it.
        first_evaluation: The number of evaluation points before the window.
    """

    trace: Trace
    first: int
    evaluations: np.ndarray
    first_evaluation: int


class Stream:
    """A trace that is generated again on demand instead of being stored, to save memory.

    A stream can replace a :class:`Trace` wherever only totals are needed, and not the individual
    events. The attributes ``seeds``, ``ops``, ``n_workers``, ``banks``, ``counts``,
    ``gradients_of_workers``, ``hashes`` and ``pair_counts`` have the same meaning as in a trace.

    ``marks`` places the evaluation points, given the seeds' end times and whether these are equal.
    ``samples`` is the argument of :func:`count_events`.

    Attributes:
        times_s: The time in seconds of each evaluation point, shape ``(seeds, evaluation points)``.
        events: The number of events before each evaluation point, shape ``(evaluation points,)``.
        totals: The numbers of events, gradients and messages between evaluation points, as
            :func:`count_events` returns them.
        last_collectives: The last all-reduce or mixing step before each evaluation point.
        slots: For each type of gradient or message, the number of storage positions that are needed
            to hold them in transit.
        group_entries: For each type of all-reduce or mixing step, the largest number of weighted
            terms in one such event.
        sample: The first events of the trace, from which the size of the batches of
            events is chosen.
    """

    persistent = Trace.persistent
    has_stages = Trace.has_stages
    duration_s = None

    def __init__(
        self,
        sources: Sequence[Source],
        seed_runs: tuple[SeedRun, ...],
        marks: Callable[[np.ndarray, bool], Marks],
        samples: np.ndarray | None = None,
        attempts: Sequence[Attempts] = (),
    ) -> None:
        self._sources = tuple(sources)
        self.seed_runs = seed_runs
        self._samples = samples
        self._attempts = attempts
        horizons_s = np.array([seed_run.horizon_s for seed_run in seed_runs])
        points = marks(horizons_s, self.one_horizon)

        # The first pass adds to these counters, and sets sample, slots, hashes and times_s.
        self._length = 0
        self.totals: dict[str, np.ndarray] = {}
        self.events = np.zeros(len(points.values), np.int64)
        self.last_collectives = LastCollectives(len(seed_runs), len(points.values) + 1)
        # The first sum broadcasts it to all workers.
        self.gradients_of_workers = np.zeros(1, np.int64)
        self.pair_counts = PairCounts()
        self.group_entries: dict[str, int] = {}
        self._read(points)

        self.ops = self.sample.ops
        self.n_workers = self.sample.n_workers
        self.banks = self.sample.banks
        # The totals have the shape (ops, seeds, segments).
        counts = self.totals["ops"].sum((1, 2)).astype(int).tolist()
        self.counts = {op.name: count for op, count in zip(self.ops, counts, strict=True)}

    def _read(self, marks: Marks) -> None:
        """Make the first pass, which counts and hashes events and finds the evaluations."""
        slot_book = SlotBook()
        hashers = [ColumnHash() for _ in self.seed_runs]
        first_pieces = []
        mark_times_s = []
        pieces = _interleaved(self._sources, self.seed_runs)
        for piece in tracked(pieces, "events", 1.0, lambda piece: piece.progress.max(initial=0)):
            # The first pieces form the sample. Gradients count toward its size, as an
            # all-reduce holds many.
            if self.gradients_of_workers.sum() + self._length < 2 * sampled_events(
                piece.total_workers
            ):
                first_pieces.append(piece)
            if marks.kind == "events":
                # A mark after m events has the time of the m-th one. self._length events
                # precede this piece.
                is_in_piece = (marks.values > self._length) & (
                    marks.values <= self._length + len(piece)
                )
                mark_times_s.append(piece.time_s[marks.values[is_in_piece] - self._length - 1])
            self._count(piece, marks)
            slot_book.assign(piece)  # Only the number of slots is needed.
            for index, hasher in enumerate(hashers):
                hasher.add(piece.of_seed(index))

        self.sample = joined(first_pieces)
        self.slots = dict(sorted(slot_book.sizes.items()))
        self.hashes = tuple(
            hasher.hexdigest(self.sample, seed_run.horizon_s)
            for hasher, seed_run in zip(hashers, self.seed_runs, strict=True)
        )
        if marks.kind == "events":
            # Marks before the first event lie in no piece, and have the time 0.
            at_zero = np.zeros(int((marks.values == 0).sum()))
            times_s = np.concatenate([at_zero, *mark_times_s])
            self.times_s = np.broadcast_to(times_s, (len(self.seed_runs), len(times_s)))
        else:
            assert marks.times_s is not None
            self.times_s = marks.times_s

    def _count(self, piece: Trace, marks: Marks) -> None:
        """Add the next piece of the trace to all totals."""
        events_before = marks.before(piece, self._length)
        segment = np.searchsorted(events_before, np.arange(len(piece)), side="right")
        counts = count_events(piece, segment, len(events_before) + 1, self._samples, self._attempts)
        self.totals = {name: self.totals.get(name, 0) + values for name, values in counts.items()}
        self.last_collectives.add(piece, segment)
        self.events += events_before
        self.gradients_of_workers = self.gradients_of_workers + piece.gradients_of_workers
        self.pair_counts.add(piece)
        for name, entries in group_entries(piece).items():
            self.group_entries[name] = max(self.group_entries.get(name, 0), entries)
        self._length += len(piece)

    # -- the interface shared with Trace -----------------------------------------------------------

    def __len__(self) -> int:
        return self._length

    @property
    def total_workers(self) -> int:
        """The total number of workers over all seeds."""
        return self.n_workers * len(self.seed_runs)

    @property
    def horizon_s(self) -> float:
        """The end time of the trace in seconds, which is the latest end time of any seed."""
        return max(seed_run.horizon_s for seed_run in self.seed_runs)

    @cached_property
    def one_horizon(self) -> bool:
        """Whether all seeds end at the same time."""
        return len({seed_run.horizon_s for seed_run in self.seed_runs}) == 1

    def realized_rates(self) -> dict[str, float]:
        """Return the rates that :meth:`Trace.realized_rates` describes."""
        worker_seconds = (
            sum(seed_run.horizon_s for seed_run in self.seed_runs) * self.n_workers or np.inf
        )
        sums = {name: float(values.sum()) for name, values in self.totals.items()}
        return {
            "gradient": sums["gradients"] / worker_seconds,
            "exchange": 2 * sums["exchanges"] / worker_seconds,
            "message": sums["messages"] / worker_seconds,
        }

    def realized_topology(self, unit_s: float = 1.0, seed_index: int = 0) -> Topology | None:
        """Return the graph that :meth:`Trace.realized_topology` describes."""
        return self.pair_counts.topology(
            self.n_workers, seed_index, self.seed_runs[seed_index].horizon_s, unit_s
        )

    @property
    def sections(self) -> int:
        """The largest number of sections in a segment."""
        groups = [op.is_group for op in self.ops]
        return int(self.totals["ops"][groups].sum(0).max(initial=0)) + 1

    # -- windows -----------------------------------------------------------------------------------

    @cached_property
    def cuts(self) -> np.ndarray:
        """The first event of each window, and then the number of events.

        Only long segments are cut.
        """
        # If an event holds many gradients, as an all-reduce does, a window gets fewer events.
        gradients = int(self.gradients_of_workers.sum())
        events_per_gradient = min(1.0, len(self) / max(1, gradients))
        max_events = max(1, int(window_events(self.total_workers) * events_per_gradient))
        cuts = [0]
        segment_ends = [*np.unique(self.events).tolist(), len(self)]
        for start, end in zip([0, *segment_ends], segment_ends, strict=False):
            # A segment joins the current window if it fits, or else starts a new one,
            # or else is split.
            if end - cuts[-1] <= max_events:
                continue
            if end - start <= max_events:
                cuts.append(start)
                continue
            while end - cuts[-1] > max_events:
                cuts.append(cuts[-1] + max_events)
        return np.array([*cuts, len(self)], np.int64)

    def windows(self) -> Iterator[Window]:
        """Make the second pass, which generates the events again window by window."""
        boundaries = self.cuts
        # An evaluation point belongs to the window of the last event before it.
        window_of_point = np.searchsorted(boundaries[1:-1], self.events, side="left")
        pending: list[Trace] = []
        pieces = _interleaved(self._sources, self.seed_runs)
        n_generated = 0
        for window_index, (first_event, end_event) in enumerate(
            zip(boundaries[:-1].tolist(), boundaries[1:].tolist(), strict=True)
        ):
            while n_generated < end_event or not pending:
                pending.append(next(pieces))
                n_generated += len(pending[-1])
            available = joined(pending)
            # Events beyond this window's end are kept for the next one.
            pending = (
                [available.piece(end_event - first_event, None)] if n_generated > end_event else []
            )
            points = np.flatnonzero(window_of_point == window_index)
            first_point = (
                int(points[0]) if points.size else int((window_of_point < window_index).sum())
            )
            events_before_points = self.events[points] - first_event
            yield Window(
                available.piece(0, end_event - first_event),
                first_event,
                events_before_points,
                first_point,
            )


def _interleaved(sources: Sequence[Source], seed_runs: tuple[SeedRun, ...]) -> Iterator[Trace]:
    """Yield the events of all seeds in pieces, in the order that ``merge`` would give."""
    generators = [_seed_pieces(source, index, seed_runs) for index, source in enumerate(sources)]
    if len(seed_runs) == 1:
        yield from generators[0]
        return
    pending = [next(generator) for generator in generators]
    unfinished = list(range(len(seed_runs)))
    while unfinished:
        # Events are ordered by time or, if the seeds end at different times, by the
        # share of their run.
        keys = [piece.time_s if piece.one_horizon else piece.progress for piece in pending]
        # An unfinished seed may have more events from its last key on, so only earlier
        # events are ready.
        last_keys = {
            index: keys[index][-1] if len(keys[index]) else -np.inf for index in unfinished
        }
        earliest_last_key = min(last_keys.values())
        ready_counts = [int(np.searchsorted(key, earliest_last_key, side="left")) for key in keys]
        yield in_order(
            [piece.piece(0, count) for piece, count in zip(pending, ready_counts, strict=True)]
        )

        pending = [
            piece.piece(count, None) for piece, count in zip(pending, ready_counts, strict=True)
        ]
        # Generate more events of the seeds that hold the others back.
        for index, last_key in last_keys.items():
            if last_key == earliest_last_key:
                piece = next(generators[index], None)
                if piece is None:
                    unfinished.remove(index)
                else:
                    pending[index] = joined([pending[index], piece])
    yield in_order(pending)


def _seed_pieces(source: Source, index: int, seed_runs: tuple[SeedRun, ...]) -> Iterator[Trace]:
    """Yield the pieces of one seed, renumbered for merging and without durations and lags."""
    for piece in source.pieces(max(1, PIECE_EVENTS // len(seed_runs))):
        groups = dataclasses.replace(piece.groups, duration_s=np.zeros(len(piece.groups.sender)))
        yield among(
            dataclasses.replace(piece, groups=groups, duration_s=None, lag_s=None), index, seed_runs
        )


def downloads_of_events(trace: Trace, attempts: Sequence[Attempts]) -> np.ndarray:
    """Return how often each event sends a state to a worker that returns after an outage.

    ``attempts`` has one function per seed. If it is empty, every state is sent once.
    """
    is_download = np.array([op == FETCH for op in trace.ops])[trace.op]
    downloads = is_download.astype(float)
    events = np.flatnonzero(is_download)
    seed_of_download = trace.seed_of_event[events]
    for seed_index in np.unique(seed_of_download) if attempts else ():
        of_seed = events[seed_of_download == seed_index]
        worker, source = trace.operands[of_seed, :2].T % trace.n_workers
        downloads[of_seed] = attempts[seed_index](source, worker)
    return downloads


def count_events(
    trace: Trace,
    segment: np.ndarray,
    segments: int,
    samples: np.ndarray | None = None,
    attempts: Sequence[Attempts] = (),
) -> dict[str, np.ndarray]:
    """Return float64 counts of shape ``(seeds, segments)``, given the segment of each event.

    Besides ``gradients``, ``exchanges`` and ``messages``, the keys are:

    * ``ops``: the events of each type, shape ``(ops, seeds, segments)``.
    * ``updates``: the events that apply gradients. In a pipeline, the shape
      is ``(total_workers, segments)``.
    * ``downloads``: the states sent after outages, including their repeated ``attempts``.
    * ``samples`` and ``sent_samples``: the samples in applied and in exchanged gradients. They are
      present if the argument ``samples`` gives the samples per gradient of each worker.
    """

    def summed(
        category: np.ndarray, n_categories: int, values: np.ndarray | None = None
    ) -> np.ndarray:
        """Sum the events' values, or count the events, by category and segment."""
        bin_of_event = category.astype(np.int64) * segments + segment
        return (
            np.bincount(bin_of_event, values, n_categories * segments)
            .astype(float)
            .reshape(n_categories, segments)
        )

    seed_index = trace.seed_of_event
    n_seeds = len(trace.seed_runs)
    is_update = np.minimum(trace.gradients_of_events, 1)
    if trace.has_stages:
        worker_of_event = trace.operands[:, 0]
        updates = summed(worker_of_event, trace.total_workers, is_update)
    else:
        updates = summed(seed_index, n_seeds, is_update)
    op_and_seed = trace.op.astype(np.int64) * n_seeds + seed_index
    op_counts = summed(op_and_seed, len(trace.ops) * n_seeds).reshape(-1, n_seeds, segments)
    totals = {
        "ops": op_counts,
        "gradients": summed(seed_index, n_seeds, trace.gradients_of_events),
        "updates": updates,
        "exchanges": np.tensordot([op.exchanges for op in trace.ops], op_counts, 1),
        "messages": summed(seed_index, n_seeds, trace.messages_of_events),
    }
    if FETCH in trace.ops:
        totals["downloads"] = summed(seed_index, n_seeds, downloads_of_events(trace, attempts))
    if samples is None:
        return totals
    event, worker = trace.applied  # Both have one entry per applied gradient.
    sent_samples = np.zeros(len(trace))
    for code, op in enumerate(trace.ops):
        # An exchange may carry the gradients of its two workers, unless it is between stages.
        if op.pattern == EXCHANGE.pattern and not op.is_of_pipeline:
            is_of_op = trace.op == code
            sent_samples[is_of_op] = samples[trace.operands[is_of_op, :2]].sum(1)
    applied_samples = np.bincount(event, samples[worker], len(trace))
    return totals | {
        "samples": summed(seed_index, n_seeds, applied_samples),
        "sent_samples": summed(seed_index, n_seeds, sent_samples),
    }


class LastCollectives:
    """The last group op of each seed before the end of each segment, as far as a trace was read.

    Attributes:
        time_s: The time of that event, or 0 if there is none, shape ``(seeds, segments)``.
        gradients: The seed's gradients up to and including that event, of the same shape.
    """

    def __init__(self, seeds: int, segments: int) -> None:
        self.time_s = np.zeros((seeds, segments))
        self.gradients = np.zeros((seeds, segments))
        self._earlier_gradients = np.zeros(seeds)

    def add(self, piece: Trace, segment: np.ndarray) -> None:
        """Read the next piece of the trace, given the segment of each event."""
        is_group_op = np.array([op.is_group for op in piece.ops])
        if not is_group_op.any():
            return
        seed_of_event = piece.seed_of_event
        gradients_of_events = piece.gradients_of_events
        for seed_index, earlier in enumerate(self._earlier_gradients):
            events = np.flatnonzero(seed_of_event == seed_index)
            totals = earlier + gradients_of_events[events].cumsum()
            self._earlier_gradients[seed_index] = totals.max(initial=earlier)
            is_group = is_group_op[piece.op[events]]
            for latest, values in ((self.time_s, piece.time_s[events]), (self.gradients, totals)):
                np.maximum.at(latest[seed_index], segment[events[is_group]], values[is_group])
                latest[seed_index] = np.maximum.accumulate(latest[seed_index])


def group_entries(trace: Trace) -> dict[str, int]:
    """Return the size of the largest table of each group op, to which the executor pads."""
    largest = {}
    for code, op in enumerate(trace.ops):
        if op.is_group and trace.counts[op.name]:
            used = np.unique(trace.operands[trace.op == code, group_position(op)])
            largest[op.name] = int(trace.groups.sizes[used].max())
    return largest


def sampled_events(total_workers: int) -> int:
    """Return the number of initial events from which the size of batches is chosen."""
    return max(SAMPLED_EVENTS, 8 * total_workers)


class Source(TypingProtocol):
    """The interface of objects that generate the trace of one seed in consecutive pieces.

    A source can be read any number of times. A protocol provides one through a method
    ``stream(environment, stop, seed)``, and the pieces together equal the trace that its method
    ``timeline`` returns. A :class:`~decentral.Trace` is also a source.
    """

    @property
    def horizon_s(self) -> float:
        """The simulated time in seconds at which the run ends."""
        ...

    def pieces(self, events: int) -> Iterator[Trace]:
        """Yield the trace in consecutive pieces of about ``events`` events each.

        At least one piece is yielded.
        """
        ...
