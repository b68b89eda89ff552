"""Helpers that find the time span of each event in a trace, and the event that uses each gradient or message."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from decentral.errors import Conflict
from decentral.trace.ops import Op
from decentral.trace.trace import Trace


def require_one_replica(trace: Trace) -> None:
    """Raise :class:`~decentral.errors.InvalidInput` unless a trace has exactly one replica (seed)."""
    if len(trace.replicas) != 1:
        raise Conflict(
            "trace",
            f"This analysis needs the events of a single seed, but the trace has {len(trace.replicas)} replicas (seeds). "
            "Select one with trace.replica(index).",
        )


def where(trace: Trace, is_wanted: Callable[[Op], Any]) -> np.ndarray:
    """Return a mask of shape ``(events,)`` of the events whose type (op) satisfies the predicate ``is_wanted``."""
    return np.array([bool(is_wanted(op)) for op in trace.ops], bool)[trace.op]


def spans_s(trace: Trace) -> tuple[np.ndarray, np.ndarray]:
    """Return the start and end times, in seconds, of the computation or transfer that each event represents.

    A trace stores one timestamp and a duration per event. The timestamp normally marks the end of the computation or transfer.
    For the forward pass of a pipeline stage, it marks the start.
    """
    if trace.duration_s is None:
        return trace.actual_time_s, trace.actual_time_s
    begins = where(trace, lambda op: op.computes == "after")
    start_s = np.where(begins, trace.actual_time_s, np.maximum(trace.actual_time_s - trace.duration_s, 0))
    return start_s, np.where(begins, trace.actual_time_s + trace.duration_s, trace.actual_time_s)


def members(trace: Trace, events: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Find the entries of ``trace.groups`` that belong to some all-reduces or mixing steps (synchronous gossip rounds).

    Each of these events computes weighted sums of gradients or messages. The table ``trace.groups`` has one entry per term of
    these sums, with the term's sender, receiver and weight.

    Args:
        trace: The events of a run.
        events: The indices in ``trace`` of the all-reduces or mixing steps.

    Returns:
        Two index arrays ``(event, entry)`` with one value per term. Term k belongs to the event with the index ``event[k]`` in
        ``trace``. Its sender is ``trace.groups.sender[entry[k]]``, and its receiver and weight are found in the same way.
    """
    place = np.array([len(op.operands) - 1 for op in trace.ops])[trace.op[events]]
    tables = trace.operands[events, place]
    sizes = trace.groups.sizes[tables]
    first = trace.groups.start[tables] - np.cumsum(sizes) + sizes
    return np.repeat(events, sizes), np.arange(sizes.sum()) + np.repeat(first, sizes)


class Slots(NamedTuple):
    """A table that records when each gradient or message of a run was created and when it was used.

    For example, one event sends a message and a later event receives it. In between, the message waits in a buffer, which is
    called a *slot*.

    Each attribute is an array with one entry per use. A value that is still waiting at the end of the run also has an entry.
    Events are identified by their int64 index in the trace.

    Attributes:
        opened: The event that first stored a value in the slot.
        put: The event that stored the slot's current value. It equals ``opened``, unless a later event reused the slot to send a
            message.
        place: The column of ``trace.operands`` that identifies the slot, so that its ID is ``trace.operands[put, place]``.
        used: The event that uses the value, or -1 if the value is still waiting at the end of the run.
        reads: Whether the event ``used`` reads the value, as opposed to discarding it.
    """

    opened: np.ndarray
    put: np.ndarray
    place: np.ndarray
    used: np.ndarray
    reads: np.ndarray

    def where(self, chosen: np.ndarray) -> Slots:
        """Return a table with only the entries that ``chosen``, a boolean mask or an index array, selects.

        Each entry describes one use of a stored gradient or message.
        """
        return Slots(*(column[chosen] for column in self))


def slots_of(trace: Trace, *kinds: str) -> Slots:
    """Find the event that created each gradient or message of a run, and the events that later use it.

    For example, a message is created when it is sent and used when it arrives.

    Args:
        trace: The events of one seed.
        *kinds: The types of values to include, such as ``"gradient"``, ``"message"`` or ``"stash"`` (the values that a forward
            pass saves for the backward pass). The default is all types.

    Returns:
        A table with one entry per use, which holds the indices in ``trace`` of the creating event and of the using event.

    Raises:
        InvalidInput: The trace has several seeds, or an event uses a gradient or message that no earlier event created.
    """
    require_one_replica(trace)
    banks: dict[str, int] = {}
    touched = [tuple(np.zeros((7, 0), np.int64))]
    for code, op in enumerate(trace.ops):
        events = np.flatnonzero(trace.op == code)
        sent = {message.slot for message in op.sends}
        for place, operand in enumerate(op.operands):
            kind = operand.bank.partition(":")[0]
            if operand.bank in ("group", "unit", *trace.persistent) or (kinds and kind not in kinds):
                continue
            bank = banks.setdefault(operand.bank, len(banks))
            slot = (bank << 32) + trace.operands[events, place].astype(np.int64)
            puts = operand.opens or place in sent
            flags = place, operand.opens, puts, operand.closes, operand.reads
            touched.append((slot, events, *(np.full(events.size, flag) for flag in flags)))
    columns = [np.concatenate(column) for column in zip(*touched, strict=True)]
    order = np.lexsort(columns[1::-1])  # Sort by slot and then by event, because IDs can be reused.
    slot, event, place = (column[order] for column in columns[:3])
    opens, puts, closes, reads = (column[order].astype(bool) for column in columns[3:])
    opened, put = (np.maximum.accumulate(np.where(x, np.arange(x.size), -1)) for x in (opens, puts))
    uses = np.flatnonzero(~opens)
    never = uses[(opened[uses] < 0) | (slot[opened[uses]] != slot[uses])]
    if never.size:
        first = int(event[never].min())
        raise Conflict(
            "trace",
            f"Event {first} ({trace.ops[trace.op[first]].name}) uses a gradient or message that no earlier event has started. "
            "Check the ID of the gradient or message in this event's row of trace.operands.",
        )
    last = np.ones_like(opens)
    last[:-1] = opens[1:]
    left = np.flatnonzero(last & ~closes)
    opened, put = np.append(opened[uses], opened[left]), np.append(put[uses - 1], put[left])
    used, is_read = np.append(event[uses], np.full(left.size, -1)), np.append(reads[uses], left < 0)
    return Slots(event[opened], event[put], place[put], used, is_read)
