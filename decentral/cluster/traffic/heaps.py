"""Binary min-heaps for compiled code, in which an entry can be changed or removed.

A heap is an array of entries, ordered by ``(key, order)``. Each entry belongs to a different
integer ``owner``, and ``positions[owner]`` is its index, or 0 if the owner has no entry. The
smallest entry is ``heap[1]``, and ``heap[0]`` only stores the length. An array of zeros is
thus an empty heap.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from decentral._internal.compiling import record_type, subroutine

ENTRY = record_type(key=int, order=int, owner=int)
_ONE = np.uint64(1)  # Unsigned indices are faster, because they need no check for wraparound.


@subroutine
def length(heap):
    """Return the number of entries."""
    return heap[0].owner


@partial(subroutine, is_inlined=False)  # Copies at all its calls would take seconds to compile.
def put(heap, positions, owner, key, order):
    """Add an owner's entry, or replace the one that it has."""
    if positions[owner] == 0:
        heap[0].owner += 1  # This field holds the length.
        positions[owner] = length(heap)
    # Indices, including the constant _ONE, are unsigned so that Numba omits its check
    # for negative ones.
    position = np.uint64(positions[owner])
    last = np.uint64(length(heap))
    # Sift up: move larger parents down. The parent of position p is p >> 1.
    while position > _ONE and not _precedes(heap[position >> _ONE], key, order):
        heap[position] = heap[position >> _ONE]
        positions[np.uint64(heap[position].owner)] = position
        position >>= _ONE
    # Sift down: move smaller children up. The children of p are p << 1 and the next position.
    while position << _ONE <= last:
        child = position << _ONE
        if child < last:
            # Move on to the right child if it is the smaller one. Adding the Boolean
            # avoids a branch.
            child += np.uint64(_precedes(heap[child + _ONE], heap[child].key, heap[child].order))
        if not _precedes(heap[child], key, order):
            break
        heap[position] = heap[child]
        positions[np.uint64(heap[position].owner)] = position
        position = child
    entry = heap[position]
    entry.key = key
    entry.order = order
    entry.owner = owner
    positions[owner] = position


@subroutine
def discard(heap, positions, owner):
    """Remove an owner's entry, if it has one."""
    if positions[owner] == 0:
        return
    last = heap[length(heap)]
    heap[0].owner -= 1
    if last.owner != owner:
        positions[last.owner] = positions[owner]
        put(heap, positions, last.owner, last.key, last.order)
    positions[owner] = 0


@subroutine
def _precedes(entry, key, order):
    return (entry.key < key) | ((entry.key == key) & (entry.order < order))
