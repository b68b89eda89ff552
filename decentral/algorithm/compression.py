"""Compressed messages: what goes on the wire in place of a tree of parameters, and how it becomes one again.

Every leaf is compressed by itself. A compressed leaf is a pytree of what is sent that knows what the receiver knows too, its
compressor and its dense shape: the bytes of a message are those of its arrays, and payloads batch and compile like any other.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy  # loads its parts when they are first used

from decentral.algorithm.base import pytree, static
from decentral.errors import SEEDS, InvalidInput, check_choice, check_flag, check_integer, check_number, made
from decentral.hardware import optical_unit
from decentral.optical import PROJECTIONS, NotCalibrated, OpticalUnit, Projection
from decentral.optical.projection import counters, fold, signs, threefry, words_of

LEVELS = 127
"""An int8 leaf has the values -127 ... 127 times its scale."""


class Compressor:
    """Base of the compressors: frozen dataclasses of plain numbers, static in an algorithm."""

    @property
    def reducible(self) -> bool:
        """Whether an all-reduce can sum compressed messages on the way, without their size growing.

        This holds for dense quantization, where each partial sum is quantized again, and for linear maps that all workers
        share. Other messages, such as sparse ones, are all-gathered.
        """
        return False

    def encode(self, leaf: jax.Array, key: jax.Array) -> tuple[jax.Array, ...]:
        """The arrays that are sent for one leaf."""
        raise NotImplementedError

    def decode(self, sent: tuple[jax.Array, ...], shape: tuple[int, ...]) -> jax.Array:
        """The leaf of this ``shape`` that they stand for."""
        raise NotImplementedError

    def delta(self, size: int) -> float:
        """The delta of ``E||C(x) - x||^2 <= (1 - delta) ||x||^2`` for any leaf of ``size`` numbers; 0: no promise."""
        raise NotImplementedError

    def compress(self, tree: Any, key: jax.Array) -> Any:
        """The payload of a tree: its leaves encoded, each with a key of its own."""
        leaves, structure = jax.tree.flatten(tree)
        keys = jax.random.split(key, len(leaves))
        sent = [
            Encoded(self.encode(leaf, own), self, leaf.shape) for leaf, own in zip(leaves, keys, strict=True)
        ]
        return jax.tree.unflatten(structure, sent)

    def as_dict(self) -> dict[str, Any]:
        """The spec table that makes this compressor."""
        kind = next(kind for kind, cls in COMPRESSORS.items() if type(self) is cls)
        fields = dataclasses.asdict(self)  # type: ignore[call-overload]
        return {"kind": kind, **{name: value for name, value in fields.items() if value is not None}}


@pytree
class Encoded:
    """A compressed leaf: the arrays ``sent``, and what both ends know."""

    sent: tuple[jax.Array, ...]
    compressor: Compressor = static()
    shape: tuple[int, ...] = static()


@dataclasses.dataclass(frozen=True)
class _Fraction(Compressor):
    """Keeps a share of the numbers.

    Args:
        fraction: of each leaf's numbers that is sent, in (0, 1]; at least one number.
    """

    fraction: float = 0.1

    def __post_init__(self) -> None:
        check_number("compressor.fraction", self.fraction, above=True)
        if self.fraction > 1:
            raise InvalidInput("compressor.fraction", self.fraction, "a number above 0 and at most 1")

    def kept(self, size: int) -> int:
        """Numbers of a leaf of ``size`` that are sent."""
        return max(1, round(self.fraction * size))

    def delta(self, size: int) -> float:
        return self.kept(size) / size


class TopK(_Fraction):
    """The k numbers of largest magnitude of each leaf, and their places: k (bytes of a number + 4) on the wire.

    delta >= k/d; 0.44 on a Gaussian vector with d = 1000, k = 100.
    """

    def encode(self, leaf, key):
        flat = leaf.ravel()
        places = jax.lax.top_k(jnp.abs(flat), self.kept(flat.size))[1].astype(jnp.int32)
        return flat[places], places

    def decode(self, sent, shape):
        values, places = sent
        return scattered(values, places, shape)


class RandomK(_Fraction):
    """k numbers of each leaf at random places, not rescaled: k numbers and a seed of 4 bytes on the wire.

    The receiver draws the places from the seed. ``E C(x) = (k/d) x`` and delta = k/d exactly.
    """

    def encode(self, leaf, key):
        seed = jax.random.bits(key, dtype=jnp.uint32)
        return leaf.ravel()[self._places(seed, leaf.size)], seed

    def decode(self, sent, shape):
        values, seed = sent
        return scattered(values, self._places(seed, math.prod(shape)), shape)

    def _places(self, seed, size: int) -> jax.Array:
        return jax.random.permutation(jax.random.key(seed), size)[: self.kept(size)]


@dataclasses.dataclass(frozen=True)
class BlockTopK(_Fraction):
    """The numbers of largest magnitude of each block, of the leaf or of its cosine transform: SparseLoCo's and DeMo's.

    A matrix (the first axis and all others) is cut into blocks of up to ``side`` by ``side``, a vector into pieces of ``side``.
    On the wire: the numbers and their places in the block, of 2 bytes; with ``bits`` a sign and one of 2^(bits - 1) magnitudes
    for each, means over equal parts of the range that they have. delta >= fraction; with ``bits`` there is no promise.

    Args:
        fraction: of each block's numbers that is sent, in (0, 1]; at least one number.
        side: of a block, at most 256.
        transform: "none", or "dct", the cosine transform along both axes of a block.
        bits: of a number; None: all it has.

    References:
        Sarfi et al.: SparseLoCo, 2025, arXiv:2508.15706; Peng, Quesnelle, Kingma: DeMo, 2024, arXiv:2411.19870 (code read).
        Their blocks divide a leaf where ours are padded, and SparseLoCo's four levels are cut by the standard deviation.
    """

    side: int = 64
    transform: str = "none"
    bits: int | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer("compressor.side", self.side, 1, 256)
        check_choice("compressor.transform", self.transform, ("none", "dct"))
        if self.bits is not None:
            check_integer("compressor.bits", self.bits, 1, 8)

    def encode(self, leaf, key):
        blocks = self._cut(leaf)
        kept = math.ceil(self.fraction * blocks.shape[1] - 1e-9)
        places = jax.lax.top_k(jnp.abs(blocks), kept)[1]
        values = jnp.take_along_axis(blocks, places, axis=1)
        return *self._coded(values), places.astype(jnp.uint16)

    def decode(self, sent, shape):
        return self.joined(self.blocks(sent, shape)[0], shape)

    def blocks(self, sent: tuple[jax.Array, ...], shape: tuple[int, ...]) -> jax.Array:
        """``(2, blocks, numbers of one)``: the numbers that were sent in their places, and ones there; zeros elsewhere."""
        *coded, places = sent
        values = self._decoded(coded, places.shape)
        empty = jnp.zeros((len(places), math.prod(self._sides(shape))), values.dtype)
        there = empty.at[jnp.arange(len(places))[:, None], places]
        return jnp.stack([there.set(values), there.set(1)])

    def delta(self, size: int) -> float:
        return self.fraction if self.bits is None else 0.0

    def _coded(self, values: jax.Array) -> tuple[jax.Array, ...]:
        """The values; or their codes of so many bits, packed, and the magnitudes."""
        if self.bits is None:
            return (values,)
        levels, size = 2 ** (self.bits - 1), jnp.abs(values)
        low, high = size.min(), size.max()
        part = (size - low) / jnp.where(high > low, high - low, 1) * levels
        level = jnp.minimum(part.astype(jnp.uint8), levels - 1)
        own = (level[..., None] == jnp.arange(levels)).astype(values.dtype)
        magnitudes = jnp.tensordot(size, own, 2) / jnp.maximum(own.sum((0, 1)), 1)
        codes = 2 * level + (values < 0)
        return jnp.packbits(codes.ravel()[:, None] >> jnp.arange(self.bits, dtype=jnp.uint8) & 1), magnitudes

    def _decoded(self, coded: list[jax.Array], shape: tuple[int, ...]) -> jax.Array:
        if self.bits is None:
            return coded[0]
        packed, magnitudes = coded
        bits = jnp.unpackbits(packed, count=math.prod(shape) * self.bits).reshape(*shape, self.bits)
        level = (bits[..., 1:] << jnp.arange(self.bits - 1, dtype=jnp.uint8)).sum(-1)
        return jnp.where(bits[..., 0] == 1, -1, 1) * magnitudes[level]

    def _counts(self, shape: tuple[int, ...]) -> tuple[int, int]:
        """Blocks along both axes."""
        rows, columns = _as_matrix(shape)
        return -(-rows // self.side), -(-columns // self.side)

    def _sides(self, shape: tuple[int, ...]) -> tuple[int, int]:
        """Of a block: as equal as can be."""
        (rows, columns), (a, b) = _as_matrix(shape), self._counts(shape)
        return -(-rows // a), -(-columns // b)

    def _cut(self, leaf: jax.Array) -> jax.Array:
        """``(blocks, numbers of one)``, with zeros beyond the leaf."""
        (rows, columns), (a, b), (s, t) = (
            each(leaf.shape) for each in (_as_matrix, self._counts, self._sides)
        )
        whole = jnp.pad(leaf.reshape(rows, columns), ((0, a * s - rows), (0, b * t - columns)))
        blocks = whole.reshape(a, s, b, t).swapaxes(1, 2)
        if self.transform == "dct":
            blocks = _cosines(s, leaf.dtype) @ blocks @ _cosines(t, leaf.dtype).T
        return blocks.reshape(a * b, s * t)

    def joined(self, blocks: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        """The leaf of ``(blocks, numbers of one)``."""
        (rows, columns), (a, b), (s, t) = (each(shape) for each in (_as_matrix, self._counts, self._sides))
        blocks = blocks.reshape(a, b, s, t)
        if self.transform == "dct":
            blocks = _cosines(s, blocks.dtype).T @ blocks @ _cosines(t, blocks.dtype)
        return blocks.swapaxes(1, 2).reshape(a * s, b * t)[:rows, :columns].reshape(shape)


def _as_matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    return (1, math.prod(shape)) if len(shape) < 2 else (shape[0], math.prod(shape[1:]))


def _cosines(size: int, dtype: Any) -> jax.Array:
    """The orthonormal matrix of the discrete cosine transform."""
    return jnp.asarray(scipy.fft.dct(np.eye(size), axis=0, norm="ortho"), dtype)


@dataclasses.dataclass(frozen=True)
class Sign(Compressor):
    """The signs of each leaf times its mean magnitude: a bit per number and one number on the wire.

    delta = ||x||_1^2 / (d ||x||^2), at least 1/d and 2/pi on a Gaussian vector (Karimireddy et al., ICML 2019, recalled).
    The sign of 0 is +. A mean of signs costs a reduce-scatter and an all-gather, as in 1-bit Adam (Tang et al., ICML 2021,
    cited from memory).
    """

    @property
    def reducible(self) -> bool:
        return True

    def encode(self, leaf, key):
        return jnp.packbits(leaf.ravel() >= 0), jnp.abs(leaf).mean()

    def decode(self, sent, shape):
        bits, scale = sent
        bits = jnp.unpackbits(bits, count=math.prod(shape)).reshape(shape)
        return jnp.where(bits == 1, scale, -scale)

    def delta(self, size: int) -> float:
        return 1 / size


@dataclasses.dataclass(frozen=True)
class StochasticInt8(Compressor):
    """Each number rounded at random to a neighbouring multiple of max|x| / 127: a byte per number and one scale on the wire.

    Unbiased; a number is off by less than one step, with a variance of at most a quarter of its square, so that
    delta >= 1 - d / (4 127^2) (derived). A mean of such messages costs a reduce-scatter and an all-gather, as in Hivemind
    and INTELLECT-1 (Jaghouar et al., 2024, cited from memory).
    """

    @property
    def reducible(self) -> bool:
        return True

    def encode(self, leaf, key):
        scale = jnp.abs(leaf).max() / LEVELS
        levels = leaf / jnp.where(scale > 0, scale, 1)
        rounded = jnp.floor(levels + jax.random.uniform(key, leaf.shape, leaf.dtype))
        return jnp.clip(rounded, -LEVELS, LEVELS).astype(jnp.int8), scale

    def decode(self, sent, shape):
        values, scale = sent
        return values.astype(scale.dtype) * scale

    def delta(self, size: int) -> float:
        return max(0.0, 1 - size / (4 * LEVELS**2))


SKETCHES = ("gaussian", "hadamard", "count_sketch", "optical")
"""Projections that a sketch can be made by: those of a known contraction."""
REFRESH = ("none", "round", "signs", "region")
"""What of a sketch is drawn anew for every message."""


@dataclasses.dataclass(frozen=True)
class Sketch(_Fraction):
    r"""k random projections of each leaf: :math:`C(x) = \alpha H^T H x`, with k numbers, and a seed of 4 bytes, on the wire.

    Both ends make H from the seed. With H fresh every time ``E H^T H = I``, and :math:`\alpha = \delta` is the best factor:
    k / (k + d + 1) of a Gaussian H, about k / d of "hadamard", 1 / (1 + (d - 1) / k) of "count_sketch". None of them is better
    than "random_k", which has k / d and takes no arithmetic. What sketches have is linearity: sums of sketches by one H are
    sketches of sums. A leaf of k numbers or fewer goes as it is.

    A fixed H with k < d is no compressor: only its row space ever moves, and of the distance to consensus a share 1 - k / d
    stays for ever. Random signs of the inputs in front of a fixed H make it one again, in the mean over matrices, and so do
    other rows of a large H (a region of a camera).

    On an optical unit the difference is sent in 6 bits and a sign, 24 frames, and H^T takes a calibrated unit: d times its
    pixels numbers to be stored, the memory that the unit was to save. Calibration is taken as free of error.

    Args:
        fraction: of each leaf's numbers that is sent.
        projector: one of ``SKETCHES``.
        refresh: what is drawn anew for every message: "round", all of H; "signs" of the inputs; "region", other rows of a large
            H ("gaussian" and "optical"); "none". An optical unit's H is its scatterer's: it has no "round".
        seed: of what is not drawn anew; on an optical unit, of the laboratory.
        rows: that there are for regions; by default 2^31 - 1, and on an optical unit all pixels of its camera.
        calibrated: whether the optical unit is.
        matched: whether receivers decode with the sender's matrix. False is what two optical units do, whose matrices differ:
            to show that it diverges.
        allow_rank_deficient: let a fixed H with k < d pass, to show that it fails.

    Raises:
        InvalidInput: a fixed H with k < d that is not allowed, or a refresh that the projector does not have.
        NotCalibrated: an optical unit that is not.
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
            raise InvalidInput(
                "compressor.refresh", self.refresh, "'round', 'signs' or 'region' where fraction < 1",
                "With a fixed H only its row space ever moves: a share 1 - fraction of the distance to consensus stays for "
                "ever, and no step size helps. allow_rank_deficient = true shows it.",
            )  # fmt: skip
        if self.projector == "optical" and not self.calibrated:
            raise NotCalibrated(
                "compressor.calibrated", False, "a calibrated unit",
                "Decoding takes the transpose of the unit's matrix, which nobody knows: it has to be measured, and then stored, "
                "parameters times pixels numbers of it. That is the memory that the unit was to save. calibrated = true says "
                "that it was done; norms and distances of sketches need no transpose.",
            )  # fmt: skip
        refused = {"optical": "round", "hadamard": "region", "count_sketch": "region"}
        if refused.get(self.projector) == self.refresh:
            allowed = f"a refresh that {self.projector} has, such as 'signs'"
            raise InvalidInput("compressor.refresh", self.refresh, allowed)

    @property
    def reducible(self) -> bool:
        """Whether all workers use the same H. With a ``refresh``, each worker draws its own."""
        return self.refresh == "none"

    def kept(self, size: int) -> int:
        return min(super().kept(size), size)

    def map(self, size: int, seed: Any, *, other: bool = False) -> tuple[Projection, Any]:
        """H for a leaf of ``size`` numbers, and signs of its inputs; ``other``: those of somebody else."""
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
                raise InvalidInput("compressor.rows", rows, f"at least the {kept} numbers of a message")
            if rows > pixels:
                raise InvalidInput("compressor.rows", rows, f"at most {pixels:,}")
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
        """In the mean over matrices; 0 of a fixed one, and of one that the receiver does not have."""
        if self.kept(size) == size:
            return 1.0
        return 0.0 if self.refresh == "none" or not self.matched else self.map(size, 0)[0].contraction


COMPRESSORS: dict[str, type[Compressor]] = {
    "top_k": TopK,
    "random_k": RandomK,
    "block_top_k": BlockTopK,
    "sign": Sign,
    "int8": StochasticInt8,
    "sketch": Sketch,
}
"""Every compressor by the name a spec uses."""


def as_compressor(value: Any) -> Compressor | None:
    """Accept a :class:`Compressor`, a name, a table ``{"kind": "top_k", "fraction": 0.1}``, or None for none.

    Raises:
        InvalidInput: no such compressor or argument.
    """
    return None if value is None else made("compressor", value, COMPRESSORS, Compressor)


def compress(compressor: Compressor | None, tree: Any, key: jax.Array) -> Any:
    """What goes on the wire for ``tree``: itself where there is no compressor."""
    return tree if compressor is None else compressor.compress(tree, key)


def decompress(payload: Any) -> Any:
    """The dense tree of a payload; leaves that were not compressed stay."""

    def dense(node: Any) -> Any:
        return node.compressor.decode(node.sent, node.shape) if isinstance(node, Encoded) else node

    return jax.tree.map(dense, payload, is_leaf=lambda node: isinstance(node, Encoded))


def scattered(values: jax.Array, places: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    """``values`` at ``places`` of a flattened array, 0 elsewhere."""
    return jnp.zeros(math.prod(shape), values.dtype).at[places].set(values).reshape(shape)


def contraction(compressor: Compressor | None, params: Any) -> float:
    """The delta of a whole message, parameters given as arrays or shapes: the worst of its leaves'."""
    if compressor is None:
        return 1.0
    return min(compressor.delta(math.prod(leaf.shape)) for leaf in jax.tree.leaves(params))
