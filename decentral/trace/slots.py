"""The assignment of storage positions (slots) to the gradients and messages that are in transit.

A trace names each gradient or message by an *ID*. An ID has a slot from the event that opens it to the one that closes it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from decentral._internal.compiling import njit
from decentral.errors import Conflict
from decentral.trace.ops import Op
from decentral.trace.trace import Trace

_OPENS = 1
_CLOSES = 2


def persistent_banks(trace: Trace) -> dict[str, int]:
    """Return the numbers of workers, servers and pipeline stages over all seeds."""
    return {name: size * len(trace.seed_runs) for name, size in trace.persistent.items()}


def assign_slots(trace: Trace) -> tuple[np.ndarray, dict[str, int]]:
    """Return a trace's operands with slots in place of IDs, and the number of slots of each bank."""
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
    return sorted({operand.bank for op in trace.ops for operand in op.operands if operand.bank not in fixed})


class SlotBook:
    """An allocator that reuses closed slots, with the same result however the trace is divided.

    Attributes:
        sizes: The number of slots that each bank has needed so far.
    """

    def __init__(self) -> None:
        self.sizes: dict[str, int] = {}
        self._banks: dict[str, tuple[np.ndarray, ...]] = {}

    def assign(self, window: Trace) -> np.ndarray:
        """Return the operands of the next part of the trace, with slots in place of IDs."""
        operands = window.operands.copy()
        n_seeds = len(window.seed_runs)
        # With group ops, one seed's events can be scheduled ahead of another's, so seeds must not share slots.
        n_free_lists = n_seeds if any(op.is_group for op in window.ops) else 1
        for bank in slot_banks(window):
            role = slot_roles(window.ops, operands.shape[1], bank)
            if bank not in self._banks:
                self._banks[bank] = _empty_tables(n_free_lists)
            # This rewrites `operands` in place, and returns the allocator's state for the next part.
            invalid_event, self.sizes[bank], self._banks[bank] = _allocate(
                window.op, window.seed_of_event, role, operands, self.sizes.get(bank, 0), self._banks[bank]
            )
            if invalid_event >= 0:
                op = window.ops[window.op[invalid_event]].name
                ids = window.operands[invalid_event].tolist()
                raise Conflict(
                    f"{bank} element",
                    f"Event {invalid_event} of the trace ({op}, operands {ids}) refers to a gradient or "
                    f"message of the type {bank!r} by an invalid ID. An event may consume only a gradient or "
                    "message that is in transit, and a new one needs an ID that is not in use. "
                    "Correct the IDs in the trace.",
                )
        return operands


def _empty_tables(n_free_lists: int) -> tuple[np.ndarray, ...]:
    """Return the state of the allocator of one bank, in which -1 marks an empty entry."""
    keys = np.full(16, -1, np.int64)  # A hash table of `seed << 32 | ID`, whose size is a power of 2.
    slots = np.full(16, -1, np.int32)  # The slot of each key.
    next_free = np.full(16, -1, np.int32)  # The successor of each slot in its free list.
    first_free = np.full(n_free_lists, -1, np.int32)  # One list per seed, or one for all.
    return keys, slots, next_free, first_free


@njit
def _allocate(op, seed_index, role, operands, size, tables):
    """Replace the IDs of one bank by slots, in place. ``size`` slots exist so far.

    The result is the first event with an invalid ID or -1, and ``size`` and ``tables`` for the next call.

    ``op`` and ``seed_index`` have one entry per event. ``role[op, position]`` has the flags ``_OPENS`` and
    ``_CLOSES``, or is -1 for an operand of another bank.
    """
    # `keys` and `slots` are a hash table from each open (seed, ID) to its slot. Free slots form linked
    # lists, one per seed or one for all, with the heads `first_free`. -1 marks an empty entry.
    keys, slots, next_free, first_free = tables
    n_open = 0
    for key in keys:
        n_open += key >= 0
    for event in range(op.size):
        free_list = seed_index[event] if first_free.size > 1 else 0
        key_offset = np.int64(seed_index[event]) << 32
        # An event opens its slots before it closes any, so that it never reuses a slot that it frees.
        for is_closing_pass in (False, True):
            for position in range(operands.shape[1]):
                access = role[op[event], position]
                if access < 0 or (access >= _CLOSES) != is_closing_pass:
                    continue
                key = key_offset + operands[event, position]
                bucket = _find(keys, key)
                opens = (access & _OPENS) != 0
                is_new = keys[bucket] < 0
                if is_new != opens:  # The event opens an ID that is in use, or uses one that is not open.
                    return event, size, (keys, slots, next_free, first_free)
                if opens:
                    # Reuse the most recently freed slot, or else add a new one.
                    slot = first_free[free_list]
                    if slot >= 0:
                        first_free[free_list] = next_free[slot]
                    else:
                        slot = size
                        size += 1
                        if size > next_free.size:
                            # Double the capacity. An entry is set only when its slot is freed.
                            next_free = np.append(next_free, next_free)
                    keys[bucket] = key
                    slots[bucket] = slot
                    n_open += 1
                    # Keep the hash table at most half full.
                    if 2 * n_open > keys.size:
                        keys, slots = _grown(keys, slots)
                else:
                    slot = slots[bucket]
                    if is_closing_pass:
                        next_free[slot] = first_free[free_list]
                        first_free[free_list] = slot
                        _remove(keys, slots, bucket)
                        n_open -= 1
                operands[event, position] = slot
    return -1, size, (keys, slots, next_free, first_free)


@njit
def _home(keys, key):
    mixed = np.uint64(key) * np.uint64(0x9E3779B97F4A7C15)
    return np.int64((mixed >> np.uint64(32)) & np.uint64(keys.size - 1))


@njit
def _find(keys, key):
    """Return the bucket of a key in the hash table, or the empty one where it belongs."""
    bucket = _home(keys, key)
    while keys[bucket] >= 0 and keys[bucket] != key:
        bucket = (bucket + 1) & (keys.size - 1)
    return bucket


@njit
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


@njit
def _grown(keys, slots):
    """Return a copy of the hash table with twice the capacity."""
    new_keys = np.full(2 * keys.size, -1, np.int64)
    new_slots = np.empty(2 * keys.size, np.int32)
    for old_bucket in range(keys.size):
        if keys[old_bucket] >= 0:
            bucket = _find(new_keys, keys[old_bucket])
            new_keys[bucket] = keys[old_bucket]
            new_slots[bucket] = slots[old_bucket]
    return new_keys, new_slots
