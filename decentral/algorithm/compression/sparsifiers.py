"""Compressors that send only some entries of each tensor."""

from __future__ import annotations

import dataclasses
import math
from typing import Literal, get_args

import jax
import jax.numpy as jnp
import numpy as np
import scipy  # loads its parts when they are first used
from jax.typing import DTypeLike

from decentral._internal.arrays import precise_matmul
from decentral.algorithm.compression.base import Fractional, Ordered
from decentral.errors import (
    Conflict,
    check_choice,
    check_flag,
    check_integer,
)

Transform = Literal["none", "dct"]


@dataclasses.dataclass(frozen=True)
class TopK(Fractional):
    """Top-k sparsification, which sends each tensor's k largest entries with their indices.

    For a tensor of d entries, k is ``fraction * d`` rounded down. The contraction factor (see
    ``Compressor.delta``) is at least k / d.

    The published code of the algorithms CHOCO-SGD and MuLoCo rounds k in the same way.

    Args:
        fraction: The share of each leaf's entries that is sent, in (0, 1]. At least
            one entry is sent.
        packed: If True, an index takes 4 bytes. If False, it takes 8 bytes, like the result of
            ``torch.topk``. This changes only the size of a message.
    """

    packed: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_flag("compressor.packed", self.packed)

    def kept(self, size: int) -> int:
        return max(1, math.floor(self.fraction * size + 1e-9))

    def encode(self, leaf: jax.Array, key: jax.Array):
        flat = leaf.ravel()
        indices = jax.lax.top_k(jnp.abs(flat), self.kept(flat.size))[1].astype(jnp.int32)
        return flat[indices], indices if self.packed else _widened(indices)

    def decode(self, sent, shape):
        values, indices = sent
        return scattered(values, indices if self.packed else indices[..., 0], shape)


def _widened(indices: jax.Array) -> jax.Array:
    """Pad each index to 8 bytes along a new last axis, because JAX may have int64 disabled."""
    low = indices.astype(jnp.int32)
    return jnp.stack([low, jnp.zeros_like(low)], axis=-1)


class RandomK(Fractional):
    """Random-k sparsification, which sends k random entries of each tensor, unscaled.

    A message holds the k values and a 4-byte seed, from which the receiver derives their indices.
    For a tensor x of d entries, the decoded message has the expectation ``(k/d) x``. The
    contraction factor (see ``Compressor.delta``) is exactly k/d.

    Args:
        fraction: The share k/d of each leaf's entries that is sent, in (0, 1]. At least
            one entry is sent.
    """

    def encode(self, leaf: jax.Array, key: jax.Array):
        seed = jax.random.bits(key, dtype=jnp.uint32)
        return leaf.ravel()[self._indices(seed, leaf.size)], seed

    def decode(self, sent, shape):
        values, seed = sent
        return scattered(values, self._indices(seed, math.prod(shape)), shape)

    def _indices(self, seed, size: int) -> jax.Array:
        return jax.random.permutation(jax.random.key(seed), size)[: self.kept(size)]


@dataclasses.dataclass(frozen=True)
class BlockTopK(Ordered):
    """Blockwise top-k sparsification of a tensor or of its cosine transform.

    SparseLoCo and DeMo use this compressor.

    Each tensor is reshaped to a matrix with one column per output unit, and a vector becomes a
    single row. The matrix is divided into blocks, and the largest entries of each block are sent.
    Along each axis, the block length is the largest divisor of the axis length that is at most
    ``side``, as in the code of SparseLoCo and DeMo. If the axis length is a prime above ``side``,
    the block length is therefore 1. A vector of such a length is not sparsified at all.

    Args:
        fraction: The share of each block's entries that is sent, in (0, 1], as in SparseLoCo. The
            count is rounded to the nearest integer (ties to even) and is at least 1. The default is
            0.1, unless ``k`` is given.
        side: The largest length of a block along an axis, at most 256.
        transform: ``"none"``, or ``"dct"`` for the orthonormal cosine transform along both
            axes of a block.
        bits: The number of bits per value, from 1 to 8, or None to send the values exactly. As in
            SparseLoCo, the selected values of a tensor are centered and then rounded to one of
            ``2**bits`` levels. The levels are ``6 / 2**bits`` standard deviations apart. Each level
            is decoded as the mean of the values that were rounded to it.
        k: The number of entries to send from each block, as in DeMo. It is an alternative to
            ``fraction``. A block with fewer than k entries is sent whole.
        packed: If True, an index takes 2 bytes and a quantized value takes ``bits`` bits. If False,
            an index takes 8 bytes and a quantized value takes 1 byte, which is what the authors'
            code transmits. This changes only the size of a message.

    Raises:
        InvalidInput: An argument is out of range, or both ``fraction`` and ``k`` are given.

    References:
        Sarfi et al.: SparseLoCo, 2025, https://arxiv.org/abs/2508.15706. Peng, Quesnelle, Kingma:
        DeMo, 2024, https://arxiv.org/abs/2411.19870.
    """

    fraction: float | None = None
    side: int = 64
    transform: Transform = "none"
    bits: int | None = None
    k: int | None = None
    packed: bool = True

    def __post_init__(self) -> None:
        if self.k is None:
            # Fractional supplies the default and checks the range.
            fraction = Fractional() if self.fraction is None else Fractional(self.fraction)
            object.__setattr__(self, "fraction", fraction.fraction)
        elif self.fraction is not None:
            raise Conflict(
                "compressor.k",
                f"block_top_k has both k = {self.k} and fraction = {self.fraction}. "
                "Remove one of them.",
                self.k,
            )
        else:
            check_integer("compressor.k", self.k, 1)
        check_integer("compressor.side", self.side, 1, 256)
        check_choice("compressor.transform", self.transform, get_args(Transform))
        check_flag("compressor.packed", self.packed)
        if self.bits is not None:
            check_integer("compressor.bits", self.bits, 1, 8)

    def encode(self, leaf: jax.Array, key: jax.Array):
        blocks = self._cut(leaf)
        indices = jax.lax.top_k(jnp.abs(blocks), self._kept(blocks.shape[1]))[1]
        values = jnp.take_along_axis(blocks, indices, axis=1)
        return *self._quantized(values), indices.astype(jnp.uint16) if self.packed else _widened(
            indices
        )

    def decode(self, sent, shape):
        return self.joined(self.blocks(sent, shape)[0], shape)

    def blocks(self, sent: tuple[jax.Array, ...], shape: tuple[int, ...]) -> jax.Array:
        """Decode the values and the mask of the sent entries, shape ``(2, blocks, block size)``."""
        *coded, indices = sent
        indices = indices if self.packed else indices[..., 0]
        values = self._dequantized(coded, indices.shape)
        empty = jnp.zeros((len(indices), math.prod(self._sides(shape))), values.dtype)
        sent_entries = empty.at[jnp.arange(len(indices))[:, None], indices]
        return jnp.stack([sent_entries.set(values), sent_entries.set(1)])

    def delta(self, size: int) -> float:
        """Return a contraction factor that holds for any shape. It is 0 for quantized values."""
        if self.bits is not None:
            return 0.0
        if self.fraction is None:
            return self._kept(self.side**2) / self.side**2
        # In the worst case, just under 1.5 entries are rounded to 1.
        return 1.0 if self.fraction == 1 else 2 / 3 * self.fraction

    def _kept(self, block_size: int) -> int:
        # The inner rounding keeps floating-point error from deciding a tie.
        count = self.k if self.fraction is None else round(round(self.fraction * block_size, 9))
        return min(count or 1, block_size)

    def _quantized(self, values: jax.Array) -> tuple[jax.Array, ...]:
        """Return ``(values,)``, or ``(codes, mean, offsets)`` for ``mean + offsets[codes]``."""
        if self.bits is None:
            return (values,)
        n_levels = 2**self.bits
        mean = values.mean()
        centered = values.ravel() - mean
        standard_deviation = jnp.sqrt(jnp.sum(centered**2) / max(values.size - 1, 1))
        # The levels span six standard deviations, and the mean gets the middle code.
        spacing = 6 / n_levels * standard_deviation
        codes = jnp.round(centered / jnp.where(spacing > 0, spacing, 1) + n_levels // 2)
        codes = jnp.clip(codes, 0, n_levels - 1).astype(jnp.int32)
        # Sums in 16 bits would stop growing after a few hundred terms.
        widened = centered.astype(jnp.promote_types(values.dtype, jnp.float32))
        level_sums = jnp.bincount(codes, widened, length=n_levels)
        level_counts = jnp.bincount(codes, length=n_levels)
        offsets = level_sums / jnp.maximum(level_counts, 1)
        codes = codes.astype(jnp.uint8)
        if self.packed:
            # Only the lowest `bits` bits of each code are sent, eight to a byte.
            bits_of_codes = (codes[:, None] >> jnp.arange(self.bits, dtype=jnp.uint8)) & 1
            codes = jnp.packbits(bits_of_codes)
        return codes, mean, offsets.astype(values.dtype)

    def _dequantized(self, coded: list[jax.Array], shape: tuple[int, ...]) -> jax.Array:
        if self.bits is None:
            return coded[0]
        codes, mean, offsets = coded
        if self.packed:
            bits = jnp.unpackbits(codes, count=math.prod(shape) * self.bits).reshape(-1, self.bits)
            codes = (bits << jnp.arange(self.bits, dtype=jnp.uint8)).sum(-1)
        return mean + offsets[codes.astype(jnp.int32)].reshape(shape)

    def _sides(self, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return the height and the width of a tensor's blocks."""
        return tuple(_largest_divisor(length, self.side) for length in _as_matrix(shape))

    def _cut(self, leaf: jax.Array) -> jax.Array:
        """Divide a tensor into blocks and transform them, shape ``(blocks, block size)``."""
        rows, columns = _as_matrix(leaf.shape)
        height, width = self._sides(leaf.shape)
        blocks = leaf.reshape(rows // height, height, columns // width, width).swapaxes(1, 2)
        if self.transform == "dct":
            blocks = precise_matmul(_cosines(height, leaf.dtype), blocks)
            blocks = precise_matmul(blocks, _cosines(width, leaf.dtype).T)
        return blocks.reshape(-1, height * width)

    def joined(self, blocks: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        """Reassemble a tensor from its blocks, which is the inverse of :meth:`_cut`."""
        rows, columns = _as_matrix(shape)
        height, width = self._sides(shape)
        blocks = blocks.reshape(rows // height, columns // width, height, width)
        if self.transform == "dct":
            blocks = precise_matmul(_cosines(height, blocks.dtype).T, blocks)
            blocks = precise_matmul(blocks, _cosines(width, blocks.dtype))
        return blocks.swapaxes(1, 2).reshape(shape)


def _largest_divisor(number: int, limit: int) -> int:
    return next(divisor for divisor in range(limit, 0, -1) if number % divisor == 0)


def _as_matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    if len(shape) < 2:
        return 1, math.prod(shape)
    return math.prod(shape[:-1]), shape[-1]


def _cosines(size: int, dtype: DTypeLike) -> jax.Array:
    """Return the orthonormal matrix of the discrete cosine transform, shape ``(size, size)``."""
    return jnp.asarray(scipy.fft.dct(np.eye(size), axis=0, norm="ortho"), dtype)


def scattered(values: jax.Array, indices: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Return an array that has ``values`` at the flat ``indices``, and zeros elsewhere."""
    return jnp.zeros(math.prod(shape), values.dtype).at[indices].set(values).reshape(shape)
