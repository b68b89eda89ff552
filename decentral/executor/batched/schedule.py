"""The scheduling of a trace's events into batches of independent events, which are called *rows*.

Each event type (op) declares which operands it reads and which it writes. Within a row, everything is read before anything is
written. A reader therefore comes at least one row after the last writer of its operand. A writer comes at least one row after the
last writer, and not before the last reader. Reads do not constrain each other. Within these bounds, an event goes into the first
row that has spare capacity for its op. Rows have a fixed width per op, so that all rows run the same array program.

A *barrier* is an evaluation point. It starts a new row, so that all earlier events are complete and no later event has begun. The
events between two barriers form a *segment*.

A *group op* (a mixing step or an all-reduce) involves all workers of its replica and is not part of any row. It ends a
*section*. The rows of a section are executed first, and then its group ops, at most one per replica, are executed together.
Without group ops, each segment is one section.

This module uses NumPy and numba. It does not import JAX, and does not depend on any algorithm.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
import scipy.sparse as sp

from decentral.compiling import njit
from decentral.errors import InvalidInput
from decentral.trace.ops import closed_position, group_position
from decentral.trace.slots import (
    SlotBook,
    assign_slots,
    persistent_banks,
)
from decentral.trace.stream import group_entries, sampled_events
from decentral.trace.trace import Trace

ROW_BYTES = 2**21
"""The target limit on the bytes that one batch of events accesses. Batches that exceed the CPU cache are no faster."""


@dataclass(frozen=True, eq=False)
class BatchPlan:
    """The schedule that assigns the events of a trace to *rows*, which are batches of independent events.

    The attributes are described with these terms:

    * An *op* is an event type. Its *operands* are the workers, servers and buffer slots that an event involves, and ``arity`` is
      the largest number of operands of any op.
    * A *buffer slot* holds a gradient or message in transit. Workers, servers and pipeline stages are the *permanent elements*.
    * A *group op* is an all-reduce or a mixing step. Its events belong to no row. A *table* lists the participants and weights
      of such an event.
    * A *barrier* is a point at which the metrics are evaluated, and a *segment* consists of the events between two barriers.
    * The group ops divide each segment into *sections*.
    * A *replica* is the set of workers of one seed.

    Attributes:
        trace: The events that are scheduled.
        widths: The number of events of each op that one row can hold.
        event: The event indices, ordered by row, int64 of shape ``(events,)``.
        row_start: The offset of each row, int64 of shape ``(rows + 1,)``. Row r holds ``event[row_start[r] : row_start[r + 1]]``.
        column: The position of each event among the events of the same op in its row, int32 of shape ``(events,)``.
        elapsed: The time since each operand of each event was last written, in the time unit of ``Algorithm.flow``, float64 of
            shape ``(events, arity)``. It is 0 for buffer slots.
        count: The number of earlier events of the same op on the same operand, uint32 of shape ``(events, arity)``.
        operands: The operands of the trace, with the IDs of gradients and messages replaced by the indices of their buffer
            slots, int32 of shape ``(events, arity)``.
        slots: The size of each array of buffer slots, which is the largest number of slots that are in use at once.
        section_rows: The first row of each section, int64 of shape ``(sections + 1,)``. Section s consists of the rows
            ``section_rows[s] ... section_rows[s + 1] - 1``, followed by its group ops.
        segment_sections: The first section of each segment, int64 of shape ``(barriers + 2,)``. Segment b consists of the
            sections ``segment_sections[b] ... segment_sections[b + 1] - 1`` and ends at barrier b. The last segment follows the
            last barrier.
        group_event: The group event that ends each section in each replica, or -1, int64 of shape ``(sections, replicas)``.
        group_elapsed: The time since the last write to each worker (or to the server) of each group event, in trace order,
            float64 of shape ``(group events, workers of a replica)``.
        entry_count: For each gradient that a group op sums, the number of earlier such gradients of the same worker, uint32.
        barriers: The number of events before each barrier, int64 of shape ``(barriers,)``.
        last_write_s: The time of the last write to each permanent element before each barrier, or 0 if there was none, float64 of
            shape ``(barriers, permanent elements)``. The workers come first, then the servers, then the pipeline stages.
        final_write_s: The time of the last write to each permanent element in the whole trace, float64.
        group_entries: The number of entries in the largest table of each group op, over the whole run.
    """

    trace: Trace
    widths: tuple[int, ...]
    event: np.ndarray
    row_start: np.ndarray
    column: np.ndarray
    elapsed: np.ndarray
    count: np.ndarray
    operands: np.ndarray
    slots: dict[str, int]
    section_rows: np.ndarray
    segment_sections: np.ndarray
    group_event: np.ndarray
    group_elapsed: np.ndarray
    entry_count: np.ndarray
    barriers: np.ndarray
    last_write_s: np.ndarray
    final_write_s: np.ndarray
    group_entries: dict[str, int]

    @property
    def n_rows(self) -> int:
        """The number of rows (batches of independent events) in the schedule."""
        return len(self.row_start) - 1

    def fill(self) -> float:
        """Return the fraction of the positions in all batches that hold an event instead of padding."""
        return len(self.event) / max(1, self.n_rows * sum(self.widths))

    @property
    def segment_rows(self) -> np.ndarray:
        """The indices of the event batches before which the metrics are evaluated, between an initial 0 and the total.

        For example, ``[0, 40, 90, 100]`` means that there are 100 batches, and that the metrics are evaluated after 40 and after
        90 of them. The array is int64 of shape ``(evaluations + 2,)``.
        """
        return self.section_rows[self.segment_sections]

    @property
    def bank_sizes(self) -> dict[str, int]:
        """The length of each state array by name, for workers, servers, pipeline stages, and gradients or messages in transit."""
        return {**persistent_banks(self.trace), **self.slots}

    @cached_property
    def _group_number(self) -> np.ndarray:
        """A lookup array that converts an event's index in the trace to its index among the all-reduces and mixing steps only.

        For example, if events 2 and 4 are the only all-reduces among five events, the array is ``[-1, -1, 0, 0, 1]``. Only its
        entries for all-reduces and mixing steps are meaningful.
        """
        return np.cumsum(_is_group(self.trace)) - 1

    @cached_property
    def _first_entry(self) -> np.ndarray:
        """For each all-reduce or mixing step in the trace, the total number of gradients that earlier steps have summed.

        The array ``entry_count`` has one value for each summed gradient, step after step. These totals are therefore the
        positions in that array at which the values of each step begin.
        """
        sizes = _gradients(self.trace)
        return np.cumsum(sizes) - sizes

    def group_rows(
        self, first: int, last: int, capacity: int, dtype: np.dtype
    ) -> dict[str, dict[str, np.ndarray]]:
        """Return the inputs of a range of all-reduces and mixing steps, as arrays of a fixed shape for the compiled executor.

        The schedule is divided into *sections*. Each consists of batches of ordinary events, followed by at most one all-reduce
        or mixing step per seed. Such a step computes weighted sums of gradients or messages.

        Args:
            first: The index of the first section.
            last: The index after the last section.
            capacity: The number of sections to which the arrays are padded.
            dtype: The dtype of the times and weights.

        Returns:
            One dictionary of arrays for each type of step, by the name of the type. All arrays begin with the axes
            ``(capacity, seeds)``.

            * ``active`` is true if the section ends with a step of this type.
            * ``count`` is the number of earlier steps of this type in the seed.
            * ``slot`` is used only for stale gradients. It is the storage index of the old parameters at which they are computed.
            * ``elapsed`` is the time since the last update of each model, along a third axis.
            * ``sender``, ``receiver`` and ``weight`` list the terms of the sums along a third axis. Padding terms have the weight
              0 and a receiver that is out of range.
            * ``entry_count`` gives, for each term that is a gradient, how many gradients its sender has contributed before.
        """
        trace, arrays = self.trace, {}
        for name, entries in self.group_entries.items():
            code = [op.name for op in trace.ops].index(name)
            event = np.full((capacity, len(trace.replicas)), -1, np.int64)
            event[: last - first] = self.group_event[first:last]
            active = (event >= 0) & (trace.op[event] == code)
            number = self._group_number[event]
            shape = (*event.shape, entries)
            receiver, sender = np.full(shape, trace.n_workers, np.int32), np.zeros(shape, np.int32)
            weight, entry_count = np.zeros(shape, dtype), np.zeros(shape, np.uint32)
            table = trace.operands[event[active], group_position(trace.ops[code])]
            size = trace.groups.sizes[table]
            place = _numbered(size)
            entry = np.repeat(trace.groups.start[table], size) + place
            to = *(np.repeat(index, size) for index in np.nonzero(active)), place
            receives = trace.groups.receiver[entry]
            receiver[to] = np.where(receives < 0, trace.n_workers, receives)
            sender[to], weight[to] = trace.groups.sender[entry], trace.groups.weight[entry]
            if trace.ops[code].is_reduction:
                entry_count[to] = self.entry_count[np.repeat(self._first_entry[number[active]], size) + place]
            arrays[name] = {
                "active": active,
                "elapsed": np.where(active[..., None], self.group_elapsed[number], 0.0).astype(dtype),
                "count": self.count[event, 0],
                "slot": self.operands[event, closed_position(trace.ops[code])],
                "receiver": receiver,
                "sender": sender,
                "weight": weight,
                "entry_count": entry_count,
            }
        return arrays

    def rows(self, first: int, last: int, capacity: int, dtype: np.dtype) -> dict[str, dict[str, np.ndarray]]:
        """Return the rows (batches of independent events) ``first ... last - 1`` as padded arrays of a fixed shape.

        Args:
            first: The index of the first row.
            last: The index after the last row.
            capacity: The number of rows in the result. Rows beyond ``last - first`` contain only padding.
            dtype: The dtype of the elapsed times.

        Returns:
            For each event type that occurs, three arrays of shape ``(capacity, events per row, operands per event)``. An operand
            is a worker, server or message that the event involves.

            * ``operands`` is the index of each operand's state, int32.
            * ``elapsed`` is the time since that state was last written.
            * ``count`` is the number of earlier events of the same type on that state, uint32.

            Unused positions are padded with indices that are out of range, so that a scatter drops them. These indices are
            distinct within a row, because the scatter assumes unique indices.
        """
        arrays, used = {}, dict.fromkeys(self.bank_sizes, 0)
        places = _Places(self.trace.op, self.event, self.row_start, self.column)
        of_events = _Columns(self.operands, self.elapsed, self.count)
        for code, op in enumerate(self.trace.ops):
            width, arity = self.widths[code], len(op.operands)
            if not width:
                continue
            beyond = np.empty(arity, np.int32)
            for position, operand in enumerate(op.operands):
                beyond[position] = self.bank_sizes[operand.bank] + used[operand.bank]
                used[operand.bank] += width
            shape = (capacity, width, arity)
            to = _Columns(np.empty(shape, np.int32), np.zeros(shape, dtype), np.zeros(shape, np.uint32))
            to.operands[:] = beyond + np.arange(width, dtype=np.int32)[:, None]
            _fill(places, of_events, code, first, last, to)
            arrays[op.name] = to._asdict()
        return arrays


class _Places(NamedTuple):
    """A lookup table of which events are executed together in each batch, in a form that numba functions accept.

    Attributes:
        op: For each event of the trace, the index of its event type.
        event: The indices of the events in the trace, listed batch after batch.
        row_start: The boundaries of the batches. Batch r consists of the events ``event[row_start[r] : row_start[r + 1]]``.
        column: For each event of the trace, how many events of the same type precede it in its batch.
    """

    op: np.ndarray
    event: np.ndarray
    row_start: np.ndarray
    column: np.ndarray


class _Columns(NamedTuple):
    """The three arrays that the compiled executor needs as inputs to execute events.

    An event acts on a few *operands*, such as the two workers of an exchange. Each array has one value per event and operand,
    with the operands on the last axis. The leading axes are ``(events,)``, or ``(batches, events per batch)`` after batching.

    Attributes:
        operands: The index of the operand, such as the number of the worker.
        elapsed: The time since the operand was last updated.
        count: The number of earlier events of the same type that involved the operand.
    """

    operands: np.ndarray
    elapsed: np.ndarray
    count: np.ndarray


@njit
def _fill(places, of_events, code, first, last, to):
    """Rearrange the inputs of events from the order of the trace into batches, for one event type.

    Args:
        places: The batch of every event, and its position in that batch.
        of_events: The arrays to copy from, indexed by event.
        code: The index of the event type. Events of other types are skipped.
        first: The index of the first batch to fill.
        last: The index after the last batch to fill.
        to: The arrays that are filled in place, indexed by batch (counted from ``first``) and then by position in the batch.
    """
    for r in range(first, last):
        for k in range(places.row_start[r], places.row_start[r + 1]):
            event = places.event[k]
            if places.op[event] == code:
                for position in range(to.operands.shape[2]):
                    place = r - first, places.column[event], position
                    to.operands[place] = of_events.operands[event, position]
                    to.elapsed[place] = of_events.elapsed[event, position]
                    to.count[place] = of_events.count[event, position]


@dataclass(eq=False)
class Carry:
    """The counters that must be kept from one chunk to the next when a long trace of events is batched chunk by chunk.

    Two of the arrays are indexed by *element*. The elements are all states that events can update: first the workers, servers and
    pipeline stages, and then the storage positions for gradients and messages in transit.

    Attributes:
        slots: The number of storage positions that the whole run needs, for each kind of gradient or message.
        book: The allocator that tracks which of these positions are in use.
        last_write_s: The time in seconds at which each element was last updated, float64 of shape ``(elements,)``.
        seen: The number of events of each type that have involved each element, uint32 of shape ``(event types, elements)``.
        gradients: The number of gradients that each worker has contributed to all-reduces, uint32 of shape ``(total_workers,)``.
        group_entries: For each type of all-reduce or mixing step, the largest number of terms that one such step sums in the run.
    """

    slots: dict[str, int]
    book: SlotBook
    last_write_s: np.ndarray
    seen: np.ndarray
    gradients: np.ndarray
    group_entries: dict[str, int]

    @classmethod
    def start(cls, trace: Trace, slots: dict[str, int], group_entries: dict[str, int]) -> Carry:
        """Return the event scheduler's state at the start of a run, with all counters and write times at 0.

        ``trace`` can be any part of the run's events, because only its numbers of workers, servers, stages and event types are
        used.
        """
        elements = sum(persistent_banks(trace).values()) + sum(slots.values())
        seen = np.zeros((len(trace.ops), elements), np.uint32)
        gradients = np.zeros(trace.total_workers, np.uint32)
        return cls(slots, SlotBook(), np.zeros(elements), seen, gradients, group_entries)


def make_plan(
    trace: Trace,
    barriers: Sequence[int] | np.ndarray = (),
    widths: Sequence[int] | None = None,
    event_bytes: float | Sequence[float] = 0,
    unit_s: float = 1.0,
    carry: Carry | None = None,
) -> BatchPlan:
    """Schedule the events of a trace into *rows*, which are batches of independent events.

    Args:
        trace: The events.
        barriers: For each evaluation of the metrics, the number of events before it, in non-decreasing order. No row holds events
            from both sides of an evaluation.
        widths: The number of events of each type (op) that a row can hold. By default, :func:`choose_widths` chooses them.
        event_bytes: The bytes that an event accesses, as one value or one per op. They are used to choose the widths.
        unit_s: The length in seconds of the time unit of the algorithm's continuous dynamics (``Algorithm.flow``).
        carry: The scheduler's state after the previous chunk, if a long trace is scheduled chunk by chunk. It is updated in
            place, and requires ``widths`` to be given too.

    Raises:
        InvalidInput: The barriers are out of order, an op that occurs has a width below 1, or an event uses a gradient or message
            that is not in transit.
    """
    barriers_array = np.asarray(barriers, np.int64)
    if barriers_array.size and (
        barriers_array[0] < 0 or barriers_array[-1] > len(trace) or (np.diff(barriers_array) < 0).any()
    ):
        raise InvalidInput(
            "barriers",
            list(barriers)[:5],
            f"a non-decreasing list of integers from 0 to {len(trace)}",
            "Each entry is the number of events that precede one evaluation of the metrics.",
        )
    if carry is None:
        operands, slots = assign_slots(trace)
        carry = Carry.start(trace, slots, group_entries(trace))
    else:
        operands, slots = carry.book.assign(trace), carry.slots
    accesses = _accesses(trace, operands, slots)
    if widths is None:
        chosen = _choose(trace, trace.counts, accesses, barriers_array, event_bytes)
    else:
        chosen = tuple(int(width) for width in widths)
    if (
        len(chosen) != len(trace.ops)
        or min(chosen) < 0
        or any(
            width == 0 and trace.counts[op.name] and not op.is_group and not op.is_mark
            for width, op in zip(chosen, trace.ops, strict=True)
        )
    ):
        raise InvalidInput(
            "widths",
            chosen,
            f"{len(trace.ops)} integers, one per event type, with at least 1 for each type that occurs",
            "Each entry is the number of events of one type that are executed together in a batch.",
        )
    sections = _sections(trace, barriers_array)
    rows = _pack(accesses, sections, chosen)
    clocks = _clocks(trace, accesses, barriers_array, carry)
    group = np.flatnonzero(_is_group(trace))
    group_event = np.full((sections.first[-1], len(trace.replicas)), -1, np.int64)
    group_event[sections.of_event[group], trace.replica_of_event[group]] = group
    event, row_start = _by_row(rows)
    return BatchPlan(
        trace,
        chosen,
        event,
        row_start,
        rows.column,
        clocks.elapsed_s / unit_s,
        clocks.count,
        operands,
        slots,
        rows.of_section,
        sections.first,
        group_event,
        clocks.group_elapsed_s / unit_s,
        _entry_count(trace, carry.gradients),
        barriers_array,
        clocks.last_write_s,
        carry.last_write_s[: clocks.last_write_s.shape[1]].copy(),
        carry.group_entries,
    )


class _Sections(NamedTuple):
    """A division of a trace into sections, such that only events of the same section may be executed in one batch.

    A new section begins after every all-reduce, mixing step and evaluation of the metrics, because these need all earlier events
    to be complete. If several seeds are simulated together, they share the sections.

    Attributes:
        order: The indices in the trace of all events that go into batches, sorted by section and then by index, int64.
        of_event: For each event of the trace, the index of its section, int64 of shape ``(events,)``.
        first: The indices of the sections that directly follow an evaluation. The array has an additional 0 at its start and the
            number of sections at its end, so it is int64 of shape ``(evaluations + 2,)``.
    """

    order: np.ndarray
    of_event: np.ndarray
    first: np.ndarray


def _sections(trace: Trace, barriers: np.ndarray) -> _Sections:
    segment = np.searchsorted(barriers, np.arange(len(trace)), side="right")
    group = _is_group(trace)
    in_rows = _in_rows(trace)[trace.op]
    if not group.any():
        return _Sections(np.flatnonzero(in_rows), segment, np.arange(len(barriers) + 2))
    replica = trace.replica_of_event
    done = np.zeros(len(trace), np.int64)
    for index in range(len(trace.replicas)):
        mine = np.flatnonzero(replica == index)
        before = np.cumsum(group[mine]) - group[mine]
        starts = np.searchsorted(segment[mine], np.arange(len(barriers) + 1))
        total = np.concatenate([before, [before[-1] + group[mine[-1]] if mine.size else 0]])
        done[mine] = before - total[starts][segment[mine]]
    # A segment has one section per group op of the replica that has the most, and one more for the remaining events.
    most = np.zeros(len(barriers) + 1, np.int64)
    np.maximum.at(most, segment, done + group)
    first = np.concatenate([[0], np.cumsum(most + 1)])
    of_event = first[segment] + done
    order = np.argsort(of_event, kind="stable")
    return _Sections(order[in_rows[order]], of_event, first)


def _in_rows(trace: Trace) -> np.ndarray:
    """Return a boolean mask over a trace's event types that marks those which are executed in batches.

    All-reduces and mixing steps are executed separately, and markers for charts are not executed at all.
    """
    return np.array([not op.is_group and not op.is_mark for op in trace.ops], bool)


def _is_group(trace: Trace) -> np.ndarray:
    return np.array([op.is_group for op in trace.ops], bool)[trace.op]


def _tables(trace: Trace) -> np.ndarray:
    """Return, for each all-reduce and mixing step, the index in ``trace.groups`` of the table that lists its participants."""
    group = np.flatnonzero(_is_group(trace))
    position = np.array([group_position(op) if op.is_group else 0 for op in trace.ops])
    return trace.operands[group, position[trace.op[group]]].astype(np.int64)


def _gradients(trace: Trace) -> np.ndarray:
    """Return the number of gradients that each all-reduce and mixing step applies, int64 of shape ``(group events,)``."""
    takes = np.array([op.is_reduction for op in trace.ops], bool)[trace.op[_is_group(trace)]]
    return trace.groups.sizes[_tables(trace)] * takes


def _entry_count(trace: Trace, gradients: np.ndarray) -> np.ndarray:
    """Return, for each gradient that an all-reduce sums, how many gradients the same worker has contributed before it.

    This count selects the random draws of the gradient, such as its mini-batch.

    Args:
        trace: The events of the run, or the next chunk of them.
        gradients: The number of gradients that each worker has contributed in earlier chunks. It is updated in place.

    Returns:
        A flat array with the counts for the first all-reduce's gradients, then those for the second, and so on.
    """
    size = _gradients(trace)
    sender = trace.groups.sender[np.repeat(trace.groups.start[_tables(trace)], size) + _numbered(size)]
    worker = np.repeat(trace.replica_of_event[_is_group(trace)], size) * trace.n_workers + sender
    earlier, taken = gradients[worker], np.bincount(worker, minlength=len(gradients))
    earlier[np.argsort(worker, kind="stable")] += _numbered(taken).astype(np.uint32)
    gradients += taken.astype(np.uint32)
    return earlier


def _numbered(sizes: np.ndarray) -> np.ndarray:
    """Return the concatenation of ``arange(size)`` for each size in ``sizes``."""
    return np.arange(sizes.sum()) - np.repeat(np.cumsum(sizes) - sizes, sizes)


class BatchShapes(NamedTuple):
    """The array shapes for which the batched executor is compiled. Another run with these shapes needs no new compilation.

    Attributes:
        widths: The number of events of each type in one batch of independent events.
        capacities: The limits ``(batches, sections)`` on the work in one call of the compiled function. A section consists of the
            batches up to the next all-reduce, mixing step or evaluation of the metrics.
        slots: The size of each array that holds gradients or messages in transit.
    """

    widths: tuple[int, ...] = ()
    capacities: tuple[int, int] | None = None
    slots: tuple[tuple[str, int], ...] = ()


def choose_widths(
    trace: Trace,
    event_bytes: float | Sequence[float] = 0,
    barriers: Sequence[int] | np.ndarray = (),
    counts: dict[str, int] | None = None,
) -> tuple[int, ...]:
    """Choose how many events of each type one row should hold, where a row is a batch of independent events.

    These numbers are called widths. They are chosen as follows:

    * The beginning of the trace is scheduled with unlimited widths, to measure how many events can run at once. On a ring of n
      workers, for example, a row then holds about n/3 events.
    * The widths add up to three quarters of the mean number of events per row, so that rows are nearly full. If all rows are
      about equally full, the widths add up to the size of the largest row instead.
    * The widths are reduced if the data of a row would exceed the CPU cache.
    * The widths are raised if a row would access only one element of a state array, because XLA would then copy the whole array
      at every step.

    Args:
        trace: The events.
        event_bytes: The bytes of state and data that an event accesses, as one value or one per event type.
        barriers: For each evaluation of the metrics, the number of events before it, in non-decreasing order.
        counts: The number of events of each type in the whole run, if ``trace`` is only its beginning.
    """
    operands, slots = assign_slots(trace)
    accesses = _accesses(trace, operands, slots)
    return _choose(trace, counts or trace.counts, accesses, np.asarray(barriers, np.int64), event_bytes)


def _choose(
    trace: Trace, numbers: dict[str, int], accesses: _Accesses, barriers: np.ndarray, event_bytes
) -> tuple[int, ...]:
    in_rows = _in_rows(trace)
    counts = np.array([numbers[op.name] for op in trace.ops], float) * in_rows
    if not counts.sum():
        return tuple(int(each) for each in in_rows)
    share = counts / counts.sum()
    stop = min(len(trace), sampled_events(trace.total_workers))
    first = dataclasses.replace(
        trace,
        time_s=trace.time_s[:stop],
        op=trace.op[:stop],
        operands=trace.operands[:stop],
        duration_s=None,
        lag_s=None,
    )
    sections = _sections(first, barriers[barriers <= stop])
    rows = _pack(accesses.until(stop), sections, (stop,) * len(trace.ops))
    filled = np.bincount(rows.of_event[rows.of_event >= 0], minlength=1)
    # If all rows are about equally full, keep their width, because a slightly smaller one would split every row in two.
    # Otherwise, choose a width somewhat below the mean, so that rows are nearly full.
    mean = filled.mean()
    at_once = filled.max() if filled.max() <= 1.1 * mean else 0.75 * mean
    arity = np.array([len(op.operands) for op in trace.ops], float)
    mean_bytes = float((share * np.broadcast_to(np.asarray(event_bytes, float), counts.shape)).sum())
    cache_limit = ROW_BYTES / mean_bytes if mean_bytes else np.inf
    # Use at least two operands per row. Exceeding the cache costs far less than a row with a single operand.
    total = max(min(at_once, cache_limit), 2.0 / float((share * arity).sum()), 1.0)
    widths = np.where(counts > 0, np.maximum(1, np.rint(total * share)), 0).astype(int)
    # Read and write at least two elements of every bank, because XLA copies the whole bank for a single element.
    single = {name for name, size in persistent_banks(trace).items() if size == 1}
    for bank in {operand.bank for op in trace.ops for operand in op.operands} - {"group", "server"} - single:
        for access in ("reads", "writes"):
            uses = np.array(
                [sum(o.bank == bank and getattr(o, access) for o in op.operands) for op in trace.ops]
            )
            while 0 < (widths * uses).sum() < 2:
                widths[int(np.argmax(counts * (uses > 0)))] += 1
    return tuple(int(width) for width in widths)


class _Accesses(NamedTuple):
    """The states that each event reads and writes, from which the scheduler derives the dependencies between events.

    All states (workers, servers, pipeline stages, and gradients or messages in transit) are called elements and share one
    numbering. An op is an event type, and ``arity`` is the largest number of operands of an event.

    Attributes:
        op: The op index of each event, uint8 of shape ``(events,)``.
        element: The element that each operand refers to, or -1 if it refers to no state, int32 of shape ``(events, arity)``.
        reads: Whether each op reads each of its operands, shape ``(ops, arity)``.
        writes: Whether each op writes each of its operands, shape ``(ops, arity)``.
        elements: The total number of elements.
    """

    op: np.ndarray
    element: np.ndarray
    reads: np.ndarray
    writes: np.ndarray
    elements: int

    def until(self, stop: int) -> _Accesses:
        """Return the reads and writes of the first ``stop`` events."""
        return self._replace(op=self.op[:stop], element=self.element[:stop])


def _accesses(trace: Trace, operands: np.ndarray, slots: dict[str, int]) -> _Accesses:
    sizes = persistent_banks(trace) | slots
    starts = np.cumsum([0, *sizes.values()])
    base_of = dict(zip(sizes, starts.tolist(), strict=False)) | {"group": -1, "unit": -1}
    shape = (len(trace.ops), operands.shape[1])
    base, reads, writes = np.full(shape, -1, np.int32), np.zeros(shape, np.bool_), np.zeros(shape, np.bool_)
    for code, op in enumerate(trace.ops):
        for position, operand in enumerate(op.operands):
            base[code, position] = -1 if op.is_mark else base_of[operand.bank]
            reads[code, position], writes[code, position] = operand.reads, operand.writes
    first = base[trace.op]
    return _Accesses(trace.op, np.where(first < 0, -1, first + operands), reads, writes, int(starts[-1]))


class _Rows(NamedTuple):
    """The row (batch of independent events) to which each event is assigned, and its position in that row.

    Attributes:
        of_event: The row of each event, or -1 for events that are not batched (all-reduces, mixing steps and markers), int32 of
            shape ``(events,)``.
        column: The position of each event among the events of the same type in its row, int32 of shape ``(events,)``.
        of_section: The first row of each section, followed by the number of rows, int64 of shape ``(sections + 1,)``. A section
            consists of the rows up to the next all-reduce, mixing step or evaluation.
    """

    of_event: np.ndarray
    column: np.ndarray
    of_section: np.ndarray


def _pack(accesses: _Accesses, sections: _Sections, widths: Sequence[int]) -> _Rows:
    events, ops = len(accesses.op), len(widths)
    # The arrays are allocated here, because each allocation in a numba function adds 0.2 s of compile time.
    rows = _Rows(
        np.full(events, -1, np.int32), np.zeros(events, np.int32), np.zeros(sections.first[-1] + 1, np.int64)
    )
    used = np.full((2, accesses.elements), -1, np.int32)
    # Memory beyond the first unused row is never touched.
    next_free, taken = np.empty((ops, events + 2), np.int32), np.empty((ops, events + 2), np.int32)
    next_free[:, 0] = taken[:, 0] = 0
    _place(accesses, sections, np.asarray(widths, np.int32), used[0], used[1], next_free, taken, rows)
    return rows._replace(of_section=np.maximum.accumulate(rows.of_section))


@njit
def _place(accesses, sections, widths, read, written, next_free, taken, rows):
    """Assign each event to the earliest batch that has space for it and that respects its dependencies on earlier events.

    Two events depend on each other if one writes a state, such as a worker's model, that the other reads or writes. This function
    is the inner loop of the scheduler, and the caller allocates its output and its working arrays.

    Args:
        accesses: The states that each event reads and writes.
        sections: The ranges into which all-reduces, mixing steps and evaluations divide the events. No batch spans two ranges.
        widths: The number of events of each type that fit into a batch.
        read: A working array with the last batch that reads each state.
        written: A working array with the last batch that writes each state.
        next_free: A working array (a union-find forest per event type) that finds the next batch with space.
        taken: A working array with the number of events of each type in each batch.
        rows: The output, which receives the batch of each event and its position in that batch.
    """
    section, first, unused = -1, 0, 0
    for event in sections.order:
        if sections.of_event[event] != section:
            section, first = sections.of_event[event], unused
        code, r = accesses.op[event], first
        for position in range(accesses.element.shape[1]):
            element = accesses.element[event, position]
            if element >= 0:
                if (accesses.reads[code, position] or accesses.writes[code, position]) and r <= written[
                    element
                ]:
                    r = written[element] + 1
                if accesses.writes[code, position] and r < read[element]:
                    r = read[element]
        while next_free[code, r] != r:
            next_free[code, r] = next_free[code, next_free[code, r]]
            r = next_free[code, r]
        rows.of_event[event], rows.column[event] = r, taken[code, r]
        taken[code, r] += 1
        if taken[code, r] == widths[code]:
            next_free[code, r] = r + 1
        if r == unused:
            unused += 1
            for k in range(widths.size):
                next_free[k, unused], taken[k, unused] = unused, 0
        rows.of_section[section + 1] = unused
        for position in range(accesses.element.shape[1]):
            element = accesses.element[event, position]
            if element >= 0:
                if accesses.reads[code, position] and read[element] < r:
                    read[element] = r
                if accesses.writes[code, position]:
                    written[element] = r


def _by_row(rows: _Rows) -> tuple[np.ndarray, np.ndarray]:
    """List the events of each batch, given the batch to which each event is assigned (``rows``).

    Returns:
        Two arrays ``(event, start)``. ``event[start[r] : start[r + 1]]`` holds the indices in the trace of the events of batch r.
    """
    events = np.flatnonzero(rows.of_event >= 0)
    # Building a CSR matrix with one entry per event sorts the events by row, stably and in linear time.
    entries = np.ones(len(events), np.int8), (rows.of_event[events], events)
    matrix = sp.csr_array(entries, shape=(rows.of_section[-1], len(rows.of_event)))
    return matrix.indices.astype(np.int64), matrix.indptr.astype(np.int64)


class _EventClocks(NamedTuple):
    """The elapsed times and event counts that are computed for a trace before its events are executed.

    An event needs the elapsed time to advance an algorithm's continuous dynamics, and the count to select its random numbers. An
    *operand* is a worker, server or other state on which an event acts.

    Attributes:
        elapsed_s: The seconds since the operand was last updated, shape ``(events, operands)``.
        count: The number of earlier events of the same type on the operand, shape ``(events, operands)``.
        group_elapsed_s: For each all-reduce or mixing step, the seconds since the last update of each model that it updates.
        last_write_s: For each evaluation of the metrics, the time at which each worker, server and pipeline stage was last
            updated.
    """

    elapsed_s: np.ndarray
    count: np.ndarray
    group_elapsed_s: np.ndarray
    last_write_s: np.ndarray


def _clocks(trace: Trace, accesses: _Accesses, barriers: np.ndarray, carry: Carry) -> _EventClocks:
    """Compute, for each state that each event involves, the time since its last write and the number of its earlier uses.

    ``carry`` holds these counters from the preceding part of the trace, and is updated in place.
    """
    shape, replicas, persistent = (
        accesses.element.shape,
        len(trace.replicas),
        sum(persistent_banks(trace).values()),
    )
    group = np.flatnonzero(_is_group(trace))
    at_server = np.array([op.is_reduction for op in trace.ops], bool)
    has_global_model = all(op.is_reduction for op in trace.ops if op.is_group)
    # A group op writes either the server of its replica or all workers of its replica.
    server, replica = at_server[trace.op[group]], trace.replica_of_event[group]
    first = np.where(server, trace.n_workers * replicas + replica, trace.n_workers * replica)
    groups = np.stack([group, first, np.where(server, 1, trace.n_workers)], axis=1)
    clocks = _EventClocks(
        np.zeros(shape),
        np.zeros(shape, np.uint32),
        # A window without group events gets one unused entry.
        np.zeros((max(1, len(group)), 1 if has_global_model else trace.n_workers)),
        np.zeros((len(barriers), persistent)),
    )
    _tick(trace.time_s, accesses, groups, barriers, carry.last_write_s, carry.seen, clocks)
    return clocks


@njit
def _tick(time_s, accesses, groups, barriers, written_s, seen, clocks):
    """Go through a trace once, and record for each event how long ago and how often its states were used before.

    A state belongs to a worker, a server, a pipeline stage, or a gradient or message in transit. All states share one numbering.
    For each state of an event, the function records the seconds since its last update and the number of earlier events of the
    same type on it.

    Args:
        time_s: The time of each event in seconds.
        accesses: The states that each event reads and writes.
        groups: One row ``(event index, first state, number of states)`` per all-reduce or mixing step, which gives the range of
            states that the step updates.
        barriers: For each evaluation of the metrics, the number of events before it.
        written_s: The time of the last update of each state. It is changed in place.
        seen: The number of events so far, by event type and state. It is changed in place.
        clocks: The output arrays, which are filled in place.
    """
    barrier, group, persistent = 0, 0, clocks.last_write_s.shape[1]
    for event in range(time_s.size + 1):
        while barrier < barriers.size and barriers[barrier] == event:
            for element in range(persistent):
                clocks.last_write_s[barrier, element] = written_s[element]
            barrier += 1
        if event == time_s.size:
            break
        code, now_s = accesses.op[event], time_s[event]
        if group < groups.shape[0] and groups[group, 0] == event:
            worker = accesses.element[event, 0]
            clocks.count[event, 0] = seen[code, worker]
            seen[code, worker] += 1
            for k in range(groups[group, 2]):
                element = groups[group, 1] + k
                clocks.group_elapsed_s[group, k] = now_s - written_s[element]
                written_s[element] = now_s
            group += 1
            continue
        for position in range(accesses.element.shape[1]):
            element = accesses.element[event, position]
            if element >= 0:
                clocks.count[event, position] = seen[code, element]
                seen[code, element] += 1
                if element < persistent:
                    clocks.elapsed_s[event, position] = now_s - written_s[element]
                if accesses.writes[code, position]:
                    written_s[element] = now_s
