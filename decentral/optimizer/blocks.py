"""The division of a large tensor into blocks, which keeps a learned optimizer's features in the cache."""

from __future__ import annotations

import math
from typing import Any

import jax
import jax.numpy as jnp

BLOCK = 2**14
"""The number of parameters whose features are computed together, so that they fit in the cache. Four times more is no faster."""


def as_blocks(values: Any, axes: tuple[int, int] | None) -> Any:
    """Reshape a tensor's features to a standard layout with four axes, so that one code path handles tensors of any shape.

    Args:
        values: The k features that the learned optimizer has computed for one parameter tensor, of shape ``(k, *tensor shape)``.
            An axis along which the features are constant may have length 1.
        axes: The indices of the tensor's two largest axes, or None if the tensor is a vector or a scalar.

    Returns:
        An array of shape ``(k, rest, rows, columns)``. ``rows`` and ``columns`` are the two largest axes, in their original
        order. All other axes of the tensor are merged into ``rest``. A vector or a scalar gives the shape ``(k, 1, 1, size)``.
    """
    if axes is None:
        return values.reshape(len(values), 1, 1, -1)
    values = jnp.moveaxis(values, [1 + axis for axis in sorted(axes)], (-2, -1))
    return values.reshape(len(values), -1, *values.shape[-2:])


def from_blocks(values: Any, shape: tuple[int, ...], axes: tuple[int, int] | None) -> Any:
    """Reshape an array of shape ``(rest, rows, columns)`` back to the shape of its tensor."""
    if axes is None:
        return values.reshape(shape)
    last = sorted(axes)
    others = [length for axis, length in enumerate(shape) if axis not in axes]
    return jnp.moveaxis(values.reshape(*others, *(shape[axis] for axis in last)), (-2, -1), last)


class Blocks:
    """A division of a three-dimensional array into blocks of equal shape, each with at most ``BLOCK`` elements.

    The learned optimizer uses it to process a large tensor one block at a time. The optimizer's intermediate values are many
    times larger than the tensor, so this bounds the memory and keeps them in the cache.

    If the block length does not divide an axis, the last block along that axis overlaps the previous one.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        size, left = [], BLOCK
        for length in reversed(shape):
            # Choose the block length that minimizes the overlap, because overlapping entries are computed twice.
            size.insert(0, -(-length // -(-length // max(min(length, left), 1))))
            left //= size[0]
        self.shape, self.size = shape, tuple(size)
        self.grid = tuple(-(-length // one) for length, one in zip(shape, size, strict=True))
        self.count = math.prod(self.grid)

    def fold(self, function: Any, initial: Any) -> Any:
        """Loop over the blocks into which an array is divided, and return the final value of a carried variable.

        The variable starts as ``initial``, and each block updates it as ``value = function(block index, value)``. If there is
        only one block, the block index is None.
        """
        if self.count == 1:
            return function(None, initial)
        return jax.lax.fori_loop(0, self.count, function, initial)

    def _begins(self, block: Any) -> list[tuple[Any, Any]]:
        """Return the position of block number ``block`` in an array that is divided into blocks of equal shape.

        A block that would extend past the end of the array is shifted back until it fits, so it overlaps the previous block.

        Returns:
            One pair of indices per axis of the array: the block's start before this shift, and its start after the shift.
        """
        indices = jnp.unravel_index(block, self.grid)
        ends = (length - one for length, one in zip(self.shape, self.size, strict=True))
        begins = (index * one for index, one in zip(indices, self.size, strict=True))
        return [(begin, jnp.minimum(begin, end)) for begin, end in zip(begins, ends, strict=True)]

    def cut(self, values: Any, block: Any) -> Any:
        """Return the slice of ``values`` that belongs to the block with index ``block``.

        The learned optimizer processes large arrays block by block. ``values`` has four axes, of which the last three are divided
        into blocks. Axes of length 1 are not sliced, because they broadcast.
        """
        if block is None:
            return values
        for axis, ((_, begin), length) in enumerate(zip(self._begins(block), self.size, strict=True), 1):
            if values.shape[axis] == self.shape[axis - 1] != length:
                values = jax.lax.dynamic_slice_in_dim(values, begin, length, axis)
        return values

    def put(self, whole: Any, values: Any, block: Any) -> Any:
        """Return a copy of the array ``whole`` in which one block is replaced by ``values``."""
        if block is None:
            return values
        return jax.lax.dynamic_update_slice(whole, values, [begin for _, begin in self._begins(block)])

    def new(self, block: Any) -> Any:
        """Return a boolean mask over one block of an array, which is False where the block overlaps an earlier block.

        The last block along an axis may overlap the previous one. With this mask, a sum over all blocks counts each entry once.
        """
        there = jnp.ones(self.size, bool)
        if block is None:
            return there
        for axis, ((asked, begin), length) in enumerate(zip(self._begins(block), self.size, strict=True)):
            if self.shape[axis] % length:
                there &= jax.lax.broadcasted_iota(jnp.int32, self.size, axis) + begin >= asked
        return there
