"""Compressors, which quantize, sparsify or sketch the pytrees that workers send to each other.

Each leaf (tensor) is compressed separately into an :class:`Encoded`. This is a pytree of the transmitted arrays, with the
compressor and the dense shape as static fields, since the receiver already knows them. The size of a message is therefore the
size of its arrays, and compressed messages can be batched and compiled like any other pytree.
"""

from __future__ import annotations

import copy
import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy  # loads its parts when they are first used

from decentral.algorithm.base import Algorithm, pytree, static
from decentral.arrays import precise_matmul
from decentral.cluster import optical_unit
from decentral.config.kinds import made
from decentral.errors import (
    SEEDS,
    Conflict,
    InvalidInput,
    check_choice,
    check_flag,
    check_integer,
    check_number,
)
from decentral.model.layouts import Labels, Layout, layouts_like
from decentral.optical import PROJECTIONS, NotCalibrated, OpticalUnit, Projection
from decentral.optical.projection import counters, fold, signs, threefry, words_of

LEVELS = 127
"""The largest magnitude of an int8 code. A quantized entry is an integer from -127 to 127 times its leaf's scale."""


class Compressor:
    """The base class of message compressors.

    A compressor is a frozen dataclass of Python values, stored in a static field of an algorithm. A subclass defines
    :meth:`encode`, :meth:`decode` and :meth:`delta`.
    """

    layouts: Labels | None = None
    """The layouts of the model's tensors, if the compressor depends on the order of their entries. A simulation sets them."""

    @property
    def reducible(self) -> bool:
        """Whether the workers' compressed messages can be averaged with an all-reduce, instead of an all-gather.

        An all-reduce sends partial sums of the messages, so such a sum must fit into the size of one message. This holds for two
        kinds of compressors:

        - Quantizers that send every entry, because each partial sum can be quantized again.
        - Compressors that multiply by a matrix, if all workers use the same matrix.

        It does not hold for sparse messages, whose sum has more nonzero entries than each message.
        """
        return False

    def encode(self, leaf: jax.Array, key: jax.Array) -> tuple[jax.Array, ...]:
        """Compress one tensor, and return the tuple of arrays that is transmitted for it.

        Args:
            leaf: The tensor to compress.
            key: A JAX random key, which only random compressors use.
        """
        raise NotImplementedError

    def decode(self, sent: tuple[jax.Array, ...], shape: tuple[int, ...]) -> jax.Array:
        """Reconstruct a dense tensor from its compressed form.

        Args:
            sent: The tuple of arrays that :meth:`encode` returned.
            shape: The shape of the original tensor.
        """
        raise NotImplementedError

    def delta(self, size: int) -> float:
        """Return the compressor's contraction factor delta for a vector of ``size`` entries.

        Let C(x) be the vector x after compression and decoding. Then ``E||C(x) - x||^2 <= (1 - delta) ||x||^2``. A lossless
        compressor has delta = 1, and delta = 0 means that there is no guarantee.
        """
        raise NotImplementedError

    def compress(self, tree: Any, key: jax.Array) -> Any:
        """Compress every tensor of a pytree.

        Args:
            tree: A pytree of arrays, such as a model or a gradient.
            key: A JAX random key, which is split so that each tensor gets its own.

        Returns:
            A pytree of the same structure, with an :class:`Encoded` object in place of each tensor.
        """
        leaves, structure = jax.tree.flatten(tree)
        layouts = jax.tree.leaves(layouts_like(self.layouts, tree))
        keys = jax.random.split(key, len(leaves))
        # A tensor gets the same random numbers whatever a framework calls it.
        ranks = np.argsort(np.argsort([layout.rank for layout in layouts], kind="stable")).tolist()
        sent = [
            Encoded(self.encode(layout.standardize(leaf), keys[rank]), self, layout, leaf.dtype)
            for leaf, layout, rank in zip(leaves, layouts, ranks, strict=True)
        ]
        return jax.tree.unflatten(structure, sent)

    def as_dict(self) -> dict[str, Any]:
        """Return the compressor's name (under ``"kind"``) and its settings as a dict, as written in an experiment file."""
        kind = next(kind for kind, cls in COMPRESSORS.items() if type(self) is cls)
        fields = {field.name: getattr(self, field.name) for field in dataclasses.fields(self) if field.init}  # type: ignore[arg-type]
        return {"kind": kind, **{name: value for name, value in fields.items() if value is not None}}


@pytree
class Encoded:
    """One compressed tensor of a message.

    Attributes:
        sent: The arrays that are transmitted.
        compressor: The compressor that produced these arrays and can decode them.
        layout: The layout of the original tensor, whose standard form was encoded.
        dtype: The dtype of the original tensor.
    """

    sent: tuple[jax.Array, ...]
    compressor: Compressor = static()
    layout: Layout = static()
    dtype: Any = static()


@dataclasses.dataclass(frozen=True)
class _Ordered(Compressor):
    """The base class of compressors whose result can depend on the order of a model's tensors and of their entries."""

    layouts: Labels | None = dataclasses.field(default=None, init=False, repr=False)


@dataclasses.dataclass(frozen=True)
class _Fraction(_Ordered):
    """The base class of compressors that send a fixed fraction of each leaf's entries.

    Args:
        fraction: The share of each leaf's entries that is sent, in (0, 1]. At least one entry is sent.
    """

    fraction: float = 0.1

    def __post_init__(self) -> None:
        check_number("compressor.fraction", self.fraction, above=True)
        if self.fraction > 1:
            raise InvalidInput("compressor.fraction", self.fraction, "a number above 0 and at most 1")

    def kept(self, size: int) -> int:
        """Return the number of values that are sent for a leaf with ``size`` entries."""
        return max(1, round(self.fraction * size))

    def delta(self, size: int) -> float:
        return self.kept(size) / size


@dataclasses.dataclass(frozen=True)
class TopK(_Fraction):
    """Top-k sparsification, which sends the k entries of largest magnitude in each leaf (tensor) with their indices.

    For a tensor of d entries, k is ``fraction * d`` rounded down. The contraction factor (see ``Compressor.delta``) is at
    least k / d.

    The published code of the algorithms CHOCO-SGD and MuLoCo rounds k in the same way.

    Args:
        fraction: The share of each leaf's entries that is sent, in (0, 1]. At least one entry is sent.
        packed: If True, an index takes 4 bytes. If False, it takes 8 bytes, like the result of ``torch.topk``. This changes
            only the size of a message.
    """

    packed: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_flag("compressor.packed", self.packed)

    def kept(self, size: int) -> int:
        return max(1, math.floor(self.fraction * size + 1e-9))

    def encode(self, leaf, key):
        flat = leaf.ravel()
        indices = jax.lax.top_k(jnp.abs(flat), self.kept(flat.size))[1].astype(jnp.int32)
        return flat[indices], indices if self.packed else _widened(indices)

    def decode(self, sent, shape):
        values, indices = sent
        return scattered(values, indices if self.packed else indices[..., 0], shape)


def _widened(indices: jax.Array) -> jax.Array:
    """Return the indices in a form that takes 8 bytes each, so that a message has the size that it would have with int64.

    JAX may have 64-bit types disabled, so each index becomes two int32 values (the index and 0) along a new last axis.
    """
    low = indices.astype(jnp.int32)
    return jnp.stack([low, jnp.zeros_like(low)], axis=-1)


class RandomK(_Fraction):
    """Random-k sparsification, which sends k randomly chosen entries of each leaf (tensor) without rescaling them.

    A message holds the k values and a 4-byte seed, from which the receiver derives their indices. For a tensor x of d entries,
    the decoded message has the expectation ``(k/d) x``. The contraction factor (see ``Compressor.delta``) is exactly k/d.

    Args:
        fraction: The share k/d of each leaf's entries that is sent, in (0, 1]. At least one entry is sent.
    """

    def encode(self, leaf, key):
        seed = jax.random.bits(key, dtype=jnp.uint32)
        return leaf.ravel()[self._indices(seed, leaf.size)], seed

    def decode(self, sent, shape):
        values, seed = sent
        return scattered(values, self._indices(seed, math.prod(shape)), shape)

    def _indices(self, seed, size: int) -> jax.Array:
        return jax.random.permutation(jax.random.key(seed), size)[: self.kept(size)]


@dataclasses.dataclass(frozen=True)
class BlockTopK(_Ordered):
    """Blockwise top-k sparsification of a leaf (tensor) or of its cosine transform, as in SparseLoCo and DeMo.

    Each tensor is reshaped to a matrix with one column per output unit, and a vector becomes a single row. The matrix is
    divided into blocks, and the largest entries of each block are sent. Along each axis, the block length is the largest divisor
    of the axis length that is at most ``side``, as in the code of SparseLoCo and DeMo. If the axis length is a prime above
    ``side``, the block length is therefore 1. A vector of such a length is not sparsified at all.

    Args:
        fraction: The share of each block's entries that is sent, in (0, 1], as in SparseLoCo. The count is rounded to the nearest
            integer (ties to even) and is at least 1. The default is 0.1, unless ``k`` is given.
        side: The largest length of a block along an axis, at most 256.
        transform: ``"none"``, or ``"dct"`` for the orthonormal cosine transform along both axes of a block.
        bits: The number of bits per value, from 1 to 8, or None to send the values exactly. As in SparseLoCo, the selected values
            of a tensor are centered and then rounded to one of ``2**bits`` levels. The levels are ``6 / 2**bits`` standard
            deviations apart. Each level is decoded as the mean of the values that were rounded to it.
        k: The number of entries to send from each block, as in DeMo. It is an alternative to ``fraction``. A block with fewer
            than k entries is sent whole.
        packed: If True, an index takes 2 bytes and a quantized value takes ``bits`` bits. If False, an index takes 8 bytes and a
            quantized value takes 1 byte, which is what the authors' code transmits. This changes only the size of a message.

    Raises:
        InvalidInput: An argument is out of range, or both ``fraction`` and ``k`` are given.

    References:
        Sarfi et al.: SparseLoCo, 2025, https://arxiv.org/abs/2508.15706. Peng, Quesnelle, Kingma: DeMo, 2024,
        https://arxiv.org/abs/2411.19870.
    """

    fraction: float | None = None
    side: int = 64
    transform: str = "none"
    bits: int | None = None
    k: int | None = None
    packed: bool = True

    def __post_init__(self) -> None:
        if self.k is None:
            fraction = _Fraction() if self.fraction is None else _Fraction(self.fraction)
            object.__setattr__(self, "fraction", fraction.fraction)
        elif self.fraction is not None:
            raise Conflict(
                "compressor.k",
                f"block_top_k has both k = {self.k} and fraction = {self.fraction}. Remove one of them.",
                self.k,
            )
        else:
            check_integer("compressor.k", self.k, 1)
        check_integer("compressor.side", self.side, 1, 256)
        check_choice("compressor.transform", self.transform, ("none", "dct"))
        check_flag("compressor.packed", self.packed)
        if self.bits is not None:
            check_integer("compressor.bits", self.bits, 1, 8)

    def encode(self, leaf, key):
        blocks = self._cut(leaf)
        indices = jax.lax.top_k(jnp.abs(blocks), self._kept(blocks.shape[1]))[1]
        values = jnp.take_along_axis(blocks, indices, axis=1)
        return *self._quantized(values), indices.astype(jnp.uint16) if self.packed else _widened(indices)

    def decode(self, sent, shape):
        return self.joined(self.blocks(sent, shape)[0], shape)

    def blocks(self, sent: tuple[jax.Array, ...], shape: tuple[int, ...]) -> jax.Array:
        """Decode the sparse top-k message of one tensor into dense blocks, and mark which entries were transmitted.

        This compressor cuts a tensor into blocks, and sends only the largest entries of each block.

        Args:
            sent: The arrays of the message, which encode the selected values and their indices.
            shape: The shape of the original tensor.

        Returns:
            The two arrays ``values`` and ``mask``, stacked into one of shape ``(2, blocks, block size)``. ``values`` is 0 where
            nothing was transmitted. ``mask`` is 0 at the same entries, and 1 elsewhere.
        """
        *coded, indices = sent
        indices = indices if self.packed else indices[..., 0]
        values = self._dequantized(coded, indices.shape)
        empty = jnp.zeros((len(indices), math.prod(self._sides(shape))), values.dtype)
        there = empty.at[jnp.arange(len(indices))[:, None], indices]
        return jnp.stack([there.set(values), there.set(1)])

    def delta(self, size: int) -> float:
        """Return a lower bound on the compressor's contraction factor that holds for tensors of any shape.

        The contraction factor delta bounds the squared compression error of a tensor x by ``(1 - delta) ||x||^2``. If the values
        are quantized (``bits`` is set), the result is 0, which means that there is no guarantee.
        """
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
        """Quantize the selected top-k values to ``bits`` bits each, and return the arrays that are transmitted for them.

        The result is ``(codes, mean, offsets)``. ``codes`` holds the quantization level of each value, and ``mean`` is the mean
        of all values. ``offsets`` has one entry per level, so that a value is decoded as ``mean + offsets[code]``. If ``bits`` is
        None, the result is ``(values,)``.
        """
        if self.bits is None:
            return (values,)
        levels, mean = 2**self.bits, values.mean()
        centered = values.ravel() - mean
        spacing = 6 / levels * jnp.sqrt(jnp.sum(centered**2) / max(values.size - 1, 1))
        codes = jnp.round(centered / jnp.where(spacing > 0, spacing, 1) + levels // 2)
        codes = jnp.clip(codes, 0, levels - 1).astype(jnp.int32)
        # Sums in 16 bits would stop growing after a few hundred terms.
        wide = centered.astype(jnp.promote_types(values.dtype, jnp.float32))
        offsets = jnp.bincount(codes, wide, length=levels) / jnp.maximum(
            jnp.bincount(codes, length=levels), 1
        )
        codes = codes.astype(jnp.uint8)
        if self.packed:
            codes = jnp.packbits(codes[:, None] >> jnp.arange(self.bits, dtype=jnp.uint8) & 1)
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
        """Return the height and the width of the blocks into which a tensor of this ``shape`` is divided for top-k selection."""
        return tuple(
            next(side for side in range(self.side, 0, -1) if length % side == 0)
            for length in _as_matrix(shape)
        )

    def _cut(self, leaf: jax.Array) -> jax.Array:
        """Divide a tensor into blocks for top-k selection, and return them as an array of shape ``(blocks, block size)``.

        With ``transform="dct"``, the discrete cosine transform is applied to each block.
        """
        (rows, columns), (height, width) = _as_matrix(leaf.shape), self._sides(leaf.shape)
        blocks = leaf.reshape(rows // height, height, columns // width, width).swapaxes(1, 2)
        if self.transform == "dct":
            blocks = precise_matmul(_cosines(height, leaf.dtype), blocks)
            blocks = precise_matmul(blocks, _cosines(width, leaf.dtype).T)
        return blocks.reshape(-1, height * width)

    def joined(self, blocks: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        """Reassemble a tensor of this ``shape`` from its blocks, undoing the cosine transform if it is enabled.

        ``blocks`` has one flattened block in each row, so its shape is ``(blocks, block size)``.
        """
        (rows, columns), (height, width) = _as_matrix(shape), self._sides(shape)
        blocks = blocks.reshape(rows // height, columns // width, height, width)
        if self.transform == "dct":
            blocks = precise_matmul(_cosines(height, blocks.dtype).T, blocks)
            blocks = precise_matmul(blocks, _cosines(width, blocks.dtype))
        return blocks.swapaxes(1, 2).reshape(shape)


def _as_matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    return (1, math.prod(shape)) if len(shape) < 2 else (math.prod(shape[:-1]), shape[-1])


def _cosines(size: int, dtype: Any) -> jax.Array:
    """Return the orthonormal matrix of the discrete cosine transform, shape ``(size, size)``."""
    return jnp.asarray(scipy.fft.dct(np.eye(size), axis=0, norm="ortho"), dtype)


class _Quantizer(Compressor):
    """The base class of quantizers, which send every entry of a tensor but with fewer bits.

    The messages are dense, so an all-reduce can sum them without their size growing.
    """

    @property
    def reducible(self) -> bool:
        return True


@dataclasses.dataclass(frozen=True)
class Sign(_Quantizer):
    """Scaled sign compression, which sends one bit per entry and the mean magnitude of each leaf (tensor).

    Zero is sent as positive. For a tensor x of d entries, the contraction factor (see ``Compressor.delta``) is
    ``||x||_1^2 / (d ||x||^2)``. It is at least 1/d, and about 2/pi for a Gaussian vector (Karimireddy et al., ICML 2019,
    not checked against the paper).

    When all workers average such messages, the simulator counts the time of a reduce-scatter followed by an all-gather. The
    optimizer 1-bit Adam (Tang et al., ICML 2021) averages its messages in this way. This communication pattern is checked against
    the code of its authors, https://github.com/microsoft/DeepSpeed (``deepspeed.runtime.comm.nccl``). That code scales the
    signs by the root mean square instead of the mean magnitude.
    """

    def encode(self, leaf, key):
        return jnp.packbits(leaf.ravel() >= 0), jnp.abs(leaf).mean()

    def decode(self, sent, shape):
        bits, scale = sent
        bits = jnp.unpackbits(bits, count=math.prod(shape)).reshape(shape)
        return jnp.where(bits == 1, scale, -scale)

    def delta(self, size: int) -> float:
        return 1 / size


@dataclasses.dataclass(frozen=True)
class StochasticInt8(_Quantizer, _Ordered):
    """Unbiased random rounding to multiples of ``max|x| / 127``.

    Each tensor is sent as one byte per entry, plus one scale factor.

    The error of an entry is less than the rounding step ``max|x| / 127``, and its variance is at most a quarter of the squared
    step. For a tensor of d entries, the contraction factor (see ``Compressor.delta``) is therefore at least
    ``1 - d / (4 * 127**2)``.

    When all workers average such messages, the simulator counts the time of a reduce-scatter followed by an all-gather. The
    training systems Hivemind and INTELLECT-1 (Jaghouar et al., 2024) average 8-bit messages in this way. This communication
    pattern is checked against https://github.com/learning-at-home/hivemind (``hivemind.averaging.allreduce``) and
    https://github.com/PrimeIntellect-ai/prime (``zeroband.collectives``).
    """

    def encode(self, leaf, key):
        return _rounded_at_random(leaf, LEVELS, key)

    def decode(self, sent, shape):
        values, scale = sent
        return values.astype(scale.dtype) * scale

    def delta(self, size: int) -> float:
        return max(0.0, 1 - size / (4 * LEVELS**2))


def _rounded_at_random(leaf: jax.Array, levels: int, key: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Quantize a tensor by stochastic rounding, and return ``(integers, scale)``.

    The integers are int8 values from ``-levels`` to ``levels``, and ``integers * scale`` is an unbiased estimate of the tensor.
    """
    scale = jnp.abs(leaf).max() / levels
    scaled = leaf / jnp.where(scale > 0, scale, 1)
    rounded = jnp.floor(scaled + jax.random.uniform(key, leaf.shape, leaf.dtype))
    return jnp.clip(rounded, -levels, levels).astype(jnp.int8), scale


def _pack_nibbles(values: jax.Array) -> jax.Array:
    """Pack integers from -7 to 7 into a flat uint8 array, two per byte."""
    codes = jnp.pad(values.ravel() + 7, (0, values.size % 2)).astype(jnp.uint8)
    return codes[::2] << 4 | codes[1::2]


def _unpack_nibbles(packed: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    codes = jnp.stack([packed >> 4, packed & 15], axis=-1).ravel()
    return codes[: math.prod(shape)].reshape(shape).astype(jnp.int8) - 7


@dataclasses.dataclass(frozen=True)
class StochasticInt4(_Quantizer, _Ordered):
    """Unbiased random rounding to multiples of ``max|x| / 7``.

    Each tensor is sent as half a byte per entry, plus one scale factor.

    The variance of an entry is at most a quarter of the squared rounding step. For a tensor of d entries, the contraction factor
    (see ``Compressor.delta``) is therefore at least 1 - d / 196.
    """

    def encode(self, leaf, key):
        values, scale = _rounded_at_random(leaf, 7, key)
        return _pack_nibbles(values), scale

    def decode(self, sent, shape):
        packed, scale = sent
        return _unpack_nibbles(packed, shape).astype(scale.dtype) * scale

    def delta(self, size: int) -> float:
        return max(0.0, 1 - size / (4 * 7**2))


_E3M0 = np.array([0.0, *2.0 ** np.arange(-6, 1)])
"""The magnitudes of the E3M0 format, relative to the largest one."""


@dataclasses.dataclass(frozen=True)
class E3M0(_Quantizer):
    """A 4-bit float with a sign, three exponent bits and no mantissa.

    Each tensor is sent as half a byte per entry, plus one scale factor.

    Each magnitude is rounded to the nearest of 0 and ``max|x| / 2**k`` for k from 0 to 6.

    References:
        Douillard et al.: Streaming DiLoCo with overlapping communication, 2025, https://arxiv.org/abs/2501.18512, which uses this
        format for pseudo-gradients. The scale and the rounding rule are our choices.
    """

    def encode(self, leaf, key):
        scale = jnp.abs(leaf).max()
        relative = jnp.abs(leaf) / jnp.where(scale > 0, scale, 1)
        level = sum((relative > float(edge)).astype(jnp.int8) for edge in (_E3M0[1:] + _E3M0[:-1]) / 2)
        return _pack_nibbles(jnp.where(leaf < 0, -level, level)), scale

    def decode(self, sent, shape):
        packed, scale = sent
        values = jnp.asarray(np.concatenate([-_E3M0[:0:-1], _E3M0]), scale.dtype)
        return values[_unpack_nibbles(packed, shape) + 7] * scale

    def delta(self, size: int) -> float:
        # An entry is off by at most a third of itself, or else by at most max|x| / 128.
        return max(0.0, 8 / 9 - size / 128**2)


@dataclasses.dataclass(frozen=True)
class BFloat16(_Quantizer):
    """Rounding to bfloat16, which has the range of float32 and 8 significant bits. An entry takes 2 bytes."""

    def encode(self, leaf, key):
        # The bits travel as integers, because XLA may remove a conversion to 16 bits that is followed by one back.
        return (jax.lax.bitcast_convert_type(leaf.astype(jnp.bfloat16), jnp.uint16),)

    def decode(self, sent, shape):
        return jax.lax.bitcast_convert_type(sent[0], jnp.bfloat16).astype(jnp.float32)

    def delta(self, size: int) -> float:
        return 1 - 2.0**-16


@dataclasses.dataclass(frozen=True)
class Float16(_Quantizer):
    """Rounding to float16, which has 11 significant bits. Each tensor is sent as 2 bytes per entry, plus 1 byte for a scale.

    A plain cast overflows above 65,504 and loses precision below 6e-5. Each tensor is therefore first multiplied by the power of
    two that puts its largest entry just below 32,768. The receiver undoes this scaling. For values within float16's normal range,
    the decoded result equals that of a plain cast.
    """

    def encode(self, leaf, key):
        leaf = leaf.astype(jnp.promote_types(leaf.dtype, jnp.float32))
        exponent = jnp.clip(jnp.frexp(jnp.abs(leaf).max())[1] - 15, -100, 113)
        scaled = (leaf * _power_of_two(-exponent)).astype(jnp.float16)
        return jax.lax.bitcast_convert_type(scaled, jnp.uint16), exponent.astype(jnp.int8)

    def decode(self, sent, shape):
        bits, exponent = sent
        return jax.lax.bitcast_convert_type(bits, jnp.float16).astype(jnp.float32) * _power_of_two(exponent)

    def delta(self, size: int) -> float:
        return 1 - 2.0**-21


def _power_of_two(exponent: jax.Array) -> jax.Array:
    """Return ``2**exponent`` as a float32. It is built from its bits, because ``exp2`` is not exact."""
    return jax.lax.bitcast_convert_type((exponent.astype(jnp.int32) + 127) << 23, jnp.float32)


SKETCHES = ("gaussian", "hadamard", "count_sketch", "optical")
"""The random projections that :class:`Sketch` supports, which are those with a known contraction factor."""
REFRESH = ("none", "round", "signs", "region")
"""The values of :class:`Sketch`'s ``refresh``, which selects the part of the projection that is redrawn for every message."""


@dataclasses.dataclass(frozen=True)
class Sketch(_Fraction):
    r"""A linear sketch, which sends k random projections of each leaf (tensor) and decodes them as :math:`\alpha H^T H x`.

    Here x is a tensor of d entries, H is a random k x d matrix, and :math:`\alpha` is a scale. A message holds the k values H x
    and a 4-byte seed, from which the sender and the receiver generate H. A tensor with at most k entries is sent uncompressed.

    If H is redrawn for every message, then ``E H^T H = I``. The best :math:`\alpha` then equals the compressor's contraction
    factor (see ``Compressor.delta``). It depends on the kind of H, which the argument ``projector`` selects:

    - ``"gaussian"``: k / (k + d + 1).
    - ``"hadamard"``: about k / d.
    - ``"count_sketch"``: 1 / (1 + (d - 1) / k).

    None of these is better than the compressor ``"random_k"``, which achieves k / d without arithmetic. The advantage of sketches
    is linearity: if all workers use the same H, the sum of their sketches is the sketch of their sum.

    A fixed H with k < d never transmits the components outside its row space, so a share 1 - k / d of the workers' disagreement
    remains permanently. Two settings prevent this without redrawing all of H. ``refresh="signs"`` multiplies x by new random
    signs for each message. ``refresh="region"`` uses a different group of k rows of a large fixed matrix for each message.

    With ``projector="optical"``, an optical processing unit (OPU) multiplies by H. The OPU is a device that computes a fixed
    random projection by scattering light onto a camera. Each input is encoded in 6 bits and a sign, which takes 24 camera frames.
    Decoding needs the transpose of H, so H must be measured (calibrated) and stored, with d values per camera pixel. The OPU thus
    saves no memory here. We assume that the measurement is exact.

    Args:
        fraction: The ratio k / d of the sketch size to the leaf size, in (0, 1].
        projector: The kind of projection: "gaussian", "hadamard", "count_sketch" or "optical".
        refresh: The part that is redrawn for every message. It is "round" for all of H, "signs" for the signs of the inputs,
            "region" for the rows taken from a large H (only "gaussian" and "optical"), or "none". An OPU does not support
            "round", because its scattering medium fixes H.
        seed: The seed of the parts that are not redrawn. For an OPU, it determines the transmission matrix.
        rows: The number of rows of the large matrix for ``refresh="region"``. The default is 2^31 - 1, or the number of camera
            pixels for an OPU.
        calibrated: Whether the OPU's transmission matrix has been measured.
        matched: Whether the receiver decodes with the sender's matrix. False models two OPUs with different matrices, and serves
            to demonstrate the resulting divergence.
        allow_rank_deficient: Whether to accept a fixed H with k < d, to demonstrate that it fails.

    Raises:
        InvalidInput: H is fixed with k < d and ``allow_rank_deficient`` is False, or the projector does not support the chosen
            ``refresh``.
        NotCalibrated: The projector is "optical", but ``calibrated`` is False.
    """

    projector: str = "gaussian"
    refresh: str = "round"
    seed: int = 0
    rows: int | None = None
    calibrated: bool = False
    matched: bool = True
    allow_rank_deficient: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("compressor.projector", self.projector, SKETCHES)
        check_choice("compressor.refresh", self.refresh, REFRESH)
        check_integer("compressor.seed", self.seed, 0, SEEDS)
        for name in ("calibrated", "matched", "allow_rank_deficient"):
            check_flag(f"compressor.{name}", getattr(self, name))
        if self.rows is not None:
            check_integer("compressor.rows", self.rows, 1)
        if self.refresh == "none" and self.fraction < 1 and not self.allow_rank_deficient:
            raise Conflict(
                "compressor.refresh",
                f"A sketch with refresh = 'none' and fraction = {self.fraction:g} always uses the same low-rank matrix, so the "
                "workers cannot reach consensus with any step size. Set refresh to 'round', 'signs' or 'region', or set "
                "allow_rank_deficient = true to observe the failure.",
                self.refresh,
            )
        if self.projector == "optical" and not self.calibrated:
            raise NotCalibrated(
                "compressor.calibrated", False, "true for an optical sketch",
                "Decoding needs the transpose of the OPU's transmission matrix, which must be measured and stored (parameters "
                "times pixels values, the memory that the OPU was meant to save). Set calibrated = true to assume that this "
                "was done. Norms and distances of sketches need no transpose.",
            )  # fmt: skip
        unsupported = {"optical": "round", "hadamard": "region", "count_sketch": "region"}
        if unsupported.get(self.projector) == self.refresh:
            raise Conflict(
                "compressor.refresh",
                f"The projector {self.projector!r} does not support refresh = {self.refresh!r}. Use refresh = 'signs'.",
                self.refresh,
            )

    @property
    def reducible(self) -> bool:
        """Whether an all-reduce can sum the workers' sketches, which requires that they all use the same projection matrix.

        This holds only for ``refresh="none"``. Otherwise, each worker draws its own matrix for every message.
        """
        return self.refresh == "none"

    def kept(self, size: int) -> int:
        return min(super().kept(size), size)

    def map(self, size: int, seed: Any, *, other: bool = False) -> tuple[Projection, Any]:
        """Build the random linear map with which the sketch compresses one tensor.

        The sender and the receiver both call this method, so that the map itself need not be transmitted.

        Args:
            size: The number of entries of the tensor.
            seed: The random seed that is sent with the message.
            other: If True, build an unrelated map. This simulates a receiver whose matrix differs from the sender's.

        Returns:
            A pair ``(projection, signs)``. The flattened tensor is multiplied elementwise by ``signs``, and then passed to
            ``projection``. ``signs`` is a random vector of +1 and -1 if ``refresh="signs"``, and the scalar 1 otherwise.
        """
        kept, key, sign, region = self.kept(size), words_of(self.seed + other), 1, {}
        if self.refresh == "round":
            key = fold(key, seed)
        elif self.refresh == "signs":
            sign = signs(threefry(fold(key, seed), jnp.uint32(0), counters(size))[0])
        elif self.refresh == "region":
            pixels = (
                optical_unit(OpticalUnit.hardware).max_outputs if self.projector == "optical" else 2**31 - 1
            )
            rows = self.rows or pixels
            if rows < kept:
                raise InvalidInput(
                    "compressor.rows",
                    rows,
                    f"at least {kept}, because each message uses that many rows of the random projection matrix",
                )
            if rows > pixels:
                raise InvalidInput(
                    "compressor.rows",
                    rows,
                    f"at most {pixels:,}, the total number of rows that the random projection matrix can have",
                )
            region = {"first": seed % (rows // kept) * kept}
        return PROJECTIONS[self.projector](key, size, kept, **region), sign

    def encode(self, leaf, key):
        flat = leaf.ravel()
        if self.kept(flat.size) == flat.size:
            return (flat,)
        draws, noise = jax.random.split(key)
        seed = None if self.refresh == "none" else jax.random.bits(draws, dtype=jnp.uint32)
        projection, sign = self.map(flat.size, seed)
        return projection.apply(flat * sign, noise).astype(leaf.dtype), seed

    def decode(self, sent, shape):
        size = math.prod(shape)
        if self.kept(size) == size:
            return sent[0].reshape(shape)
        values, seed = sent
        projection, sign = self.map(size, seed, other=not self.matched)
        if isinstance(projection, OpticalUnit):
            projection = dataclasses.replace(projection, known=projection.rows())
        return (projection.contraction * projection.adjoint(values) * sign).reshape(shape)

    def delta(self, size: int) -> float:
        """Return the sketch's contraction factor for a tensor of ``size`` entries, in expectation over the random matrix.

        The contraction factor delta bounds the expected squared compression error of a tensor x by ``(1 - delta) ||x||^2``. It is
        0 (no guarantee) if the matrix is never redrawn, or if the receiver decodes with another matrix than the sender's.
        """
        if self.kept(size) == size:
            return 1.0
        return 0.0 if self.refresh == "none" or not self.matched else self.map(size, 0)[0].contraction


COMPRESSORS: dict[str, type[Compressor]] = {
    "top_k": TopK,
    "random_k": RandomK,
    "block_top_k": BlockTopK,
    "sign": Sign,
    "fp16": Float16,
    "bf16": BFloat16,
    "int8": StochasticInt8,
    "int4": StochasticInt4,
    "e3m0": E3M0,
    "sketch": Sketch,
}
"""The class of every compressor by its ``kind`` in a spec."""


def as_compressor(value: Any) -> Compressor | None:
    """Convert a name or a dict such as ``{"kind": "top_k", "fraction": 0.1}`` to a :class:`Compressor`, unless it is one.

    ``None``, which means no compression, is returned unchanged.

    Raises:
        InvalidInput: The kind or an argument is unknown or invalid.
    """
    return None if value is None else made("compressor", value, COMPRESSORS, Compressor)


def with_layouts(algorithm: Any, problem: Any) -> Any:
    """Return a copy of an algorithm whose compressors, also in wrapped algorithms, know the layouts of the problem's model."""
    bound = copy.copy(algorithm)
    for name, value in vars(algorithm).items():
        if isinstance(value, Algorithm):
            object.__setattr__(bound, name, with_layouts(value, problem))
        elif isinstance(value, _Ordered):
            compressor = copy.copy(value)
            object.__setattr__(compressor, "layouts", Labels.of(problem.layouts))
            object.__setattr__(bound, name, compressor)
    return bound


def compress(compressor: Compressor | None, tree: Any, key: jax.Array) -> Any:
    """Return the compressed form of ``tree``, or ``tree`` itself if ``compressor`` is None."""
    return tree if compressor is None else compressor.compress(tree, key)


def decompress(payload: Any) -> Any:
    """Return a message with its compressed leaves decoded to dense arrays. Other leaves are unchanged."""

    def dense(node: Any) -> Any:
        if not isinstance(node, Encoded):
            return node
        decoded = node.compressor.decode(node.sent, node.layout.standard_shape)
        return node.layout.restore(decoded).astype(node.dtype)

    return jax.tree.map(dense, payload, is_leaf=lambda node: isinstance(node, Encoded))


def scattered(values: jax.Array, indices: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """Return an array of the given ``shape`` that has ``values`` at the flat ``indices`` and zeros elsewhere."""
    return jnp.zeros(math.prod(shape), values.dtype).at[indices].set(values).reshape(shape)


def is_coarse(compressor: Compressor | None) -> bool:
    """Return whether a compressor may change a tensor by more than int8 does, so that it cannot convey a whole model."""
    size = 1000
    return compressor is not None and compressor.delta(size) < StochasticInt8().delta(size)


def contraction(compressor: Compressor | None, params: Any) -> float:
    """Return the contraction factor that the compressor guarantees for a whole model, which is the smallest over its tensors.

    The contraction factor delta bounds the expected squared compression error of x by ``(1 - delta) ||x||^2``. ``params`` is a
    pytree of arrays or of their shapes and dtypes. If ``compressor`` is None, the result is 1.
    """
    if compressor is None:
        return 1.0
    return min(compressor.delta(math.prod(leaf.shape)) for leaf in jax.tree.leaves(params))
