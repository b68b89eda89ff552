"""The assignment of storage positions (slots) to the gradients and messages that are in transit."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from decentral.compiling import njit
from decentral.errors import Conflict
from decentral.trace.ops import Op
from decentral.trace.trace import Trace


def persistent_banks(trace: Trace) -> dict[str, int]:
    """Return the size, over all replicas, of each permanent state array: the workers, the servers and the pipeline stages."""
    return {name: size * len(trace.replicas) for name, size in trace.persistent.items()}


def assign_slots(trace: Trace) -> tuple[np.ndarray, dict[str, int]]:
    """Assign a storage position (buffer slot) to every gradient and message of a trace for the time that it is in transit.

    Returns:
        A copy of ``trace.operands`` in which the IDs of gradients and messages are replaced by these positions, and the number of
        positions that each storage array needs.
    """
    book = SlotBook()
    return book.assign(trace), book.sizes


def slot_roles(ops: Sequence[Op], arity: int, bank: str) -> np.ndarray:
    """Return a table that shows which event types create or consume one kind of stored value, such as ``"message"``.

    ``bank`` names that kind of value. The table is int8, with one row per event type in ``ops`` and one column per operand (a
    worker, server or stored value that the event involves). The entries mean the following:

    * -1: The operand is not a value of this kind.
    * 0: The event neither creates nor consumes the value.
    * 1: The event creates the value.
    * 2: The event consumes the value.
    * 3: The event does both.
    """
    role = np.full((len(ops), arity), -1, np.int8)
    for code, op in enumerate(ops):
        for position, operand in enumerate(op.operands):
            if operand.bank == bank:
                role[code, position] = operand.opens + 2 * operand.closes
    return role


def slot_banks(trace: Trace) -> list[str]:
    """Return the names of a trace's arrays of buffer slots, which hold gradients in progress and messages in flight."""
    fixed = {"group", "unit", *persistent_banks(trace)}
    return sorted({operand.bank for op in trace.ops for operand in op.operands if operand.bank not in fixed})


class SlotBook:
    """An allocator of storage positions (buffer slots) for gradients in progress and messages in flight.

    A slot is reused as soon as its gradient or message has been consumed. A long trace can be processed in consecutive chunks,
    which gives the same slots as processing it at once.

    Attributes:
        sizes: The number of slots that have been needed so far in each storage array.
    """

    def __init__(self) -> None:
        self.sizes: dict[str, int] = {}
        self._banks: dict[str, tuple[np.ndarray, ...]] = {}

    def assign(self, window: Trace) -> np.ndarray:
        """Assign storage positions (buffer slots) to the gradients and messages in ``window``, the next chunk of a trace.

        Returns:
            A copy of ``window.operands`` in which the IDs of gradients and messages are replaced by these positions.

        Raises:
            InvalidInput: A gradient or message is used before its start or after its end, or is started twice.
        """
        operands, replicas = window.operands.copy(), len(window.replicas)
        # With group ops, one replica's events can be scheduled ahead of another's, so replicas must not share slots.
        owners = replicas if any(op.is_group for op in window.ops) else 1
        for bank in slot_banks(window):
            role = slot_roles(window.ops, operands.shape[1], bank)
            if bank not in self._banks:
                slots = np.full(16, -1, np.int32)
                free = np.full(owners, -1, np.int32)
                self._banks[bank] = slots.astype(np.int64), slots, slots.copy(), free
            bad, self.sizes[bank], self._banks[bank] = _allocate(
                window.op, window.replica_of_event, role, operands, self.sizes.get(bank, 0), self._banks[bank]
            )
            if bad >= 0:
                op, ids = window.ops[window.op[bad]].name, window.operands[bad].tolist()
                raise Conflict(
                    f"{bank} element",
                    f"Event {bad} of the trace ({op}, operands {ids}) refers to a gradient or message of the type {bank!r} "
                    "by an invalid ID. An event may consume only a gradient or message that is in transit, and a new one "
                    "needs an ID that is not in use. Correct the IDs in the trace.",
                )
        return operands


@njit
def _allocate(op, replica, role, operands, size, tables):
    """Choose where each gradient or message is stored while it is in transit, and replace its ID by that storage index.

    The storage is an array of *slots*. A gradient or message takes a free slot when an event creates it, and frees the slot when
    an event consumes it. One call handles one kind of value, such as gradients.

    Args:
        op: The index of the type of each event, shape ``(events,)``.
        replica: The index of the seed of each event, shape ``(events,)``. Each seed has its own IDs.
        role: The table from :func:`slot_roles`, which shows the event types that create or consume such a value.
        operands: The arguments of each event, shape ``(events, arguments)``. The IDs among them are replaced in place.
        size: The number of slots that earlier calls have needed.
        tables: The allocator's record of the occupied and the free slots, as the previous call returned it.

    Returns:
        A tuple ``(bad, size, tables)``. ``bad`` is the index of the first event with an invalid ID, or -1 if there is none. The
        other two items are the arguments for the next call.
    """
    # `elements` is a hash table whose size is a power of 2. It holds `replica << 32 | ID` for each value in transit, and -1
    # elsewhere. `slots` holds the slot of each entry. `following` links each free slot to the next free one, or to -1.
    # `free` holds the head of each free list, which is the slot that was freed last. There is one list per seed, or one for all.
    elements, slots, following, free = tables
    held = 0
    for element in elements:
        held += element >= 0
    for event in range(op.size):
        owner = replica[event] if free.size > 1 else 0
        first = np.int64(replica[event]) << 32
        # An event opens its slots before it closes any, so that it never reuses a slot that it frees.
        for closes in (False, True):
            for position in range(operands.shape[1]):
                kind = role[op[event], position]
                if kind < 0 or (kind >= 2) != closes:
                    continue
                element = first + operands[event, position]
                at = _find(elements, element)
                if (elements[at] < 0) != (kind & 1):
                    return event, size, (elements, slots, following, free)
                if kind & 1:
                    slot = free[owner]
                    if slot >= 0:
                        free[owner] = following[slot]
                    else:
                        slot = size
                        size += 1
                        if size > following.size:
                            following = np.append(following, following)
                    elements[at], slots[at] = element, slot
                    held += 1
                    if 2 * held > elements.size:
                        elements, slots = _grown(elements, slots)
                else:
                    slot = slots[at]
                    if closes:
                        following[slot], free[owner] = free[owner], slot
                        _remove(elements, slots, at)
                        held -= 1
                operands[event, position] = slot
    return -1, size, (elements, slots, following, free)


@njit
def _home(elements, element):
    mixed = np.uint64(element) * np.uint64(0x9E3779B97F4A7C15)
    return np.int64((mixed >> np.uint64(32)) & np.uint64(elements.size - 1))


@njit
def _find(elements, element):
    """Look up a gradient or message in the hash table of those in transit, and return its position in the table.

    ``elements`` is the table, and ``element`` is the key. For a missing key, the result is the empty position at which it would
    be inserted.
    """
    at = _home(elements, element)
    while elements[at] >= 0 and elements[at] != element:
        at = (at + 1) & (elements.size - 1)
    return at


@njit
def _remove(elements, slots, hole):
    """Remove one entry from the hash table that maps IDs of gradients and messages to storage positions.

    ``hole`` is the position of the entry. Later entries move back to close the gap, so that linear probing still finds them.
    """
    last = elements.size - 1
    at = (hole + 1) & last
    while elements[at] >= 0:
        if (at - _home(elements, elements[at])) & last >= (at - hole) & last:
            elements[hole], slots[hole] = elements[at], slots[at]
            hole = at
        at = (at + 1) & last
    elements[hole] = -1


@njit
def _grown(elements, slots):
    """Return a copy, with twice the capacity, of the hash table that maps IDs of gradients and messages to storage positions.

    ``elements`` holds the table's keys, and ``slots`` holds its values.
    """
    more, theirs = np.full(2 * elements.size, -1, np.int64), np.empty(2 * elements.size, np.int32)
    for k in range(elements.size):
        if elements[k] >= 0:
            at = _find(more, elements[k])
            more[at], theirs[at] = elements[k], slots[k]
    return more, theirs
