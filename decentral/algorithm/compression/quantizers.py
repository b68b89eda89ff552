"""Compressors that send every entry of a tensor with fewer bits."""

from __future__ import annotations

import dataclasses
import math

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm.compression.base import Compressor, Ordered

LEVELS = 127
"""The largest magnitude of an int8 code.

A quantized entry is an integer from -127 to 127 times its leaf's scale.
"""


class _Quantizer(Compressor):
    """The base class of quantizers, whose dense messages an all-reduce can sum."""

    @property
    def reducible(self) -> bool:
        return True


@dataclasses.dataclass(frozen=True)
class Sign(_Quantizer):
    """Scaled sign compression, which sends one bit per entry and one magnitude per tensor.

    Zero is sent as positive. For a tensor x of d entries, the contraction factor (see
    ``Compressor.delta``) is ``||x||_1^2 / (d ||x||^2)``. It is at least 1/d, and about 2/pi for a
    Gaussian vector (Karimireddy et al., ICML 2019, not checked against the paper).

    When all workers average such messages, the simulator counts the time of a reduce-scatter
    followed by an all-gather. The optimizer 1-bit Adam (Tang et al., ICML 2021) averages its
    messages in this way. This communication pattern is checked against the code of its authors,
    https://github.com/microsoft/DeepSpeed (``deepspeed.runtime.comm.nccl``). That code scales the
    signs by the root mean square instead of the mean magnitude.
    """

    def encode(self, leaf: jax.Array, key: jax.Array):
        return jnp.packbits(leaf.ravel() >= 0), jnp.abs(leaf).mean()

    def decode(self, sent, shape):
        bits, scale = sent
        bits = jnp.unpackbits(bits, count=math.prod(shape)).reshape(shape)
        return jnp.where(bits == 1, scale, -scale)

    def delta(self, size: int) -> float:
        return 1 / size


@dataclasses.dataclass(frozen=True)
class StochasticInt8(_Quantizer, Ordered):
    """Unbiased random rounding to multiples of ``max|x| / 127``.

    Each tensor is sent as one byte per entry, plus one scale factor.

    The error of an entry is less than the rounding step ``max|x| / 127``, and its variance is at
    most a quarter of the squared step. For a tensor of d entries, the contraction factor (see
    ``Compressor.delta``) is therefore at least ``1 - d / (4 * 127**2)``.

    When all workers average such messages, the simulator counts the time of a reduce-scatter
    followed by an all-gather. The training systems Hivemind and INTELLECT-1 (Jaghouar et al., 2024)
    average 8-bit messages in this way. This communication pattern is checked against
    https://github.com/learning-at-home/hivemind (``hivemind.averaging.allreduce``) and
    https://github.com/PrimeIntellect-ai/prime (``zeroband.collectives``).
    """

    def encode(self, leaf: jax.Array, key: jax.Array):
        return _rounded_at_random(leaf, LEVELS, key)

    def decode(self, sent, shape):
        values, scale = sent
        return values.astype(scale.dtype) * scale

    def delta(self, size: int) -> float:
        return max(0.0, 1 - size / (4 * LEVELS**2))


def _rounded_at_random(leaf: jax.Array, levels: int, key: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Return int8 values within ``±levels`` and a scale, whose product is unbiased."""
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
class StochasticInt4(_Quantizer, Ordered):
    """Unbiased random rounding to multiples of ``max|x| / 7``.

    Each tensor is sent as half a byte per entry, plus one scale factor.

    The variance of an entry is at most a quarter of the squared rounding step. For a tensor of d
    entries, the contraction factor (see ``Compressor.delta``) is therefore at least 1 - d / 196.
    """

    def encode(self, leaf: jax.Array, key: jax.Array):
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
        Douillard et al.: Streaming DiLoCo with overlapping communication, 2025,
        https://arxiv.org/abs/2501.18512, which uses this format for pseudo-gradients. The scale and
        the rounding rule are our choices.
    """

    def encode(self, leaf: jax.Array, key: jax.Array):
        scale = jnp.abs(leaf).max()
        relative = jnp.abs(leaf) / jnp.where(scale > 0, scale, 1)
        level = sum(
            (relative > float(edge)).astype(jnp.int8) for edge in (_E3M0[1:] + _E3M0[:-1]) / 2
        )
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
    """Rounding to bfloat16, which has the range of float32 and 8 significant bits.

    An entry takes 2 bytes.
    """

    def encode(self, leaf: jax.Array, key: jax.Array):
        # The bits travel as integers, because XLA may remove a conversion to 16 bits that is
        # followed by one back.
        return (jax.lax.bitcast_convert_type(leaf.astype(jnp.bfloat16), jnp.uint16),)

    def decode(self, sent, shape):
        return jax.lax.bitcast_convert_type(sent[0], jnp.bfloat16).astype(jnp.float32)

    def delta(self, size: int) -> float:
        return 1 - 2.0**-16


@dataclasses.dataclass(frozen=True)
class Float16(_Quantizer):
    """Rounding to float16, which has 11 significant bits.

    Each tensor is sent as 2 bytes per entry, plus 1 byte for a scale.

    A plain cast overflows above 65,504 and loses precision below 6e-5. Each tensor is therefore
    first multiplied by the power of two that puts its largest entry just below 32,768. The receiver
    undoes this scaling. For values within float16's normal range, the decoded result equals that
    of a plain cast.
    """

    def encode(self, leaf: jax.Array, key: jax.Array):
        leaf = leaf.astype(jnp.promote_types(leaf.dtype, jnp.float32))
        exponent = jnp.clip(jnp.frexp(jnp.abs(leaf).max())[1] - 15, -100, 113)
        scaled = (leaf * _power_of_two(-exponent)).astype(jnp.float16)
        return jax.lax.bitcast_convert_type(scaled, jnp.uint16), exponent.astype(jnp.int8)

    def decode(self, sent, shape):
        bits, exponent = sent
        return jax.lax.bitcast_convert_type(bits, jnp.float16).astype(jnp.float32) * _power_of_two(
            exponent
        )

    def delta(self, size: int) -> float:
        return 1 - 2.0**-21


def _power_of_two(exponent: jax.Array) -> jax.Array:
    """Return ``2**exponent`` as a float32.

    It is built from its bits, because ``exp2`` is not exact.
    """
    return jax.lax.bitcast_convert_type((exponent.astype(jnp.int32) + 127) << 23, jnp.float32)
