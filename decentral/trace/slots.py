"""The assignment of storage positions (slots) to the gradients and messages that are in transit.

A trace names each gradient or message by an *ID*. An ID has a slot from the event that opens it to
the one that closes it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from decentral._internal.compiling import enlarged, kernel, subroutine
from decentral.errors import Conflict
from decentral.trace.ops import Op
from decentral.trace.trace import Trace

_OPENS = 1
_CLOSES = 2
_INITIAL_CAPACITY = 4096


class _Tables(NamedTuple):
    """The state of the allocator of one bank, in which -1 marks an empty entry.

    Attributes:
        keys: A hash table of the open ``seed << 32 | ID``, whose size is a power of 2.
        slots: The slot of each key.
        next_free: The successor of each slot in its list of free slots.
        first_free: The head of that list, for each seed or for all.
        size: The number of slots so far, shape ``(1,)``.
    """

    keys: np.ndarray
    slots: np.ndarray
    next_free: np.ndarray
    first_free: np.ndarray
    size: np.ndarray


def persistent_banks(trace: Trace) -> dict[str, int]:
    """Return the numbers of workers, servers and pipeline stages over all seeds."""
    return {name: size * len(trace.seed_runs) for name, size in trace.persistent.items()}


def assign_slots(trace: Trace) -> tuple[np.ndarray, dict[str, int]]:
    """Return a trace's operands with slots in place of IDs, and the size of each bank."""
    book = SlotBook()
    return book.assign(trace), book.sizes


def slot_roles(ops: Sequence[Op], arity: int, bank: str) -> np.ndarray:
    """Return how each operand uses a bank, shape ``(ops, arity)``.

    An entry is -1 for another bank, and otherwise has the flags 1 (opens) and 2 (closes).
    """
    role = np.full((len(ops), arity), -1, np.int8)
    for code, op in enumerate(ops):
        for position, operand in enumerate(op.operands):
            if operand.bank == bank:
                role[code, position] = _OPENS * operand.opens + _CLOSES * operand.closes
    return role


def slot_banks(trace: Trace) -> list[str]:
    """Return the names of the banks that hold gradients in progress or messages in flight."""
    fixed = {"group", "unit", *persistent_banks(trace)}
    return sorted(
        {operand.bank for op in trace.ops for operand in op.operands if operand.bank not in fixed}
    )


class SlotBook:
    """An allocator that reuses closed slots, with the same result however the trace is divided.

    Attributes:
        sizes: The number of slots that each bank has needed so far.
    """

    def __init__(self) -> None:
        self.sizes: dict[str, int] = {}
        self._banks: dict[str, _Tables] = {}

    def assign(self, window: Trace) -> np.ndarray:
        """Return the operands of the next piece of the trace, with slots in place of IDs."""
        operands = window.operands.copy()
        n_seeds = len(window.seed_runs)
        # With group ops, one seed's events can be scheduled ahead of another's, so seeds must
        # not share slots.
        n_free_lists = n_seeds if any(op.is_group for op in window.ops) else 1
        for bank in slot_banks(window):
            role = slot_roles(window.ops, operands.shape[1], bank)
            tables = self._banks.get(bank) or _empty_tables(n_free_lists)
            event = 0
            while 0 <= event < len(window):
                tables = _with_room(tables, operands.shape[1])
                event = _allocate(window.op, window.seed_of_event, role, operands, event, *tables)
            self._banks[bank] = tables
            self.sizes[bank] = int(tables.size[0])
            if event < 0:
                invalid_event = ~event
                op = window.ops[window.op[invalid_event]].name
                ids = window.operands[invalid_event].tolist()
                raise Conflict(
                    f"{bank} element",
                    f"Event {invalid_event} of the trace ({op}, operands {ids}) refers to a "
                    f"gradient or message of the type {bank!r} by an invalid ID. An event may "
                    "consume only a gradient or message that is in transit, and a new one needs an "
                    "ID that is not in use. Correct the IDs in the trace.",
                )
        return operands


def _empty_tables(n_free_lists: int) -> _Tables:
    keys, slots, next_free = np.full((3, _INITIAL_CAPACITY), -1)
    return _Tables(keys, slots, next_free, np.full(n_free_lists, -1), np.zeros(1, np.int64))


def _with_room(tables: _Tables, arity: int) -> _Tables:
    """Double the tables if they are too small for another event.

    The hash table stays at most half full.
    """
    capacity = len(tables.keys)
    if 2 * (tables.size[0] + arity) <= capacity:
        return tables
    keys, slots = np.full((2, 2 * capacity), -1)
    _rehash(tables.keys, tables.slots, keys, slots)
    return tables._replace(
        keys=keys, slots=slots, next_free=enlarged(tables.next_free, 2 * capacity)
    )


@kernel
def _allocate(op, seed_index, role, operands, first, keys, slots, next_free, first_free, size):
    """Replace one bank's IDs by slots in place, from ``first`` until the tables are full.

    The result is the next event, or the complement of an event with an invalid ID.

    ``op`` and ``seed_index`` have one entry per event. ``role[op, position]`` has the flags
    ``_OPENS`` and ``_CLOSES``, or is -1 for an operand of another bank.
    """
    for event in range(first, op.size):
        if 2 * (size[0] + operands.shape[1]) > keys.size:
            return event
        free_list = seed_index[event] if first_free.size > 1 else 0
        key_offset = np.int64(seed_index[event]) << 32
        # An event opens its slots before it closes any, so that it never reuses a
        # slot that it frees.
        for is_closing_pass in (False, True):
            for position in range(operands.shape[1]):
                access = role[op[event], position]
                if access < 0 or (access >= _CLOSES) != is_closing_pass:
                    continue
                key = key_offset + operands[event, position]
                bucket = _find(keys, key)
                opens = (access & _OPENS) != 0
                is_new = keys[bucket] < 0
                if is_new != opens:
                    # The event opens an ID that is in use, or uses one that is not open.
                    return ~event
                if opens:
                    # Reuse the most recently freed slot, or else add a new one.
                    slot = first_free[free_list]
                    if slot >= 0:
                        first_free[free_list] = next_free[slot]
                    else:
                        slot = size[0]
                        size[0] += 1
                    keys[bucket] = key
                    slots[bucket] = slot
                else:
                    slot = slots[bucket]
                    if is_closing_pass:
                        next_free[slot] = first_free[free_list]
                        first_free[free_list] = slot
                        _remove(keys, slots, bucket)
                operands[event, position] = slot
    return op.size


@subroutine
def _home(keys, key):
    mixed = np.uint64(key) * np.uint64(0x9E3779B97F4A7C15)
    return np.int64((mixed >> np.uint64(32)) & np.uint64(keys.size - 1))


@subroutine
def _find(keys, key):
    """Return the bucket of a key in the hash table, or the empty one where it belongs."""
    bucket = _home(keys, key)
    while keys[bucket] >= 0 and keys[bucket] != key:
        bucket = (bucket + 1) & (keys.size - 1)
    return bucket


@subroutine
def _remove(keys, slots, hole):
    """Empty a bucket, and move later entries back so that linear probing still finds them."""
    mask = keys.size - 1
    bucket = (hole + 1) & mask
    while keys[bucket] >= 0:
        if (bucket - _home(keys, keys[bucket])) & mask >= (bucket - hole) & mask:
            keys[hole] = keys[bucket]
            slots[hole] = slots[bucket]
            hole = bucket
        bucket = (bucket + 1) & mask
    keys[hole] = -1


@kernel
def _rehash(keys, slots, new_keys, new_slots):
    """Copy a hash table into a larger, empty one."""
    for old_bucket in range(keys.size):
        if keys[old_bucket] >= 0:
            bucket = _find(new_keys, keys[old_bucket])
            new_keys[bucket] = keys[old_bucket]
            new_slots[bucket] = slots[old_bucket]
