"""Random projections behind one interface: dense, structured and sparse matrices; an optical unit is one more.

Every number of a matrix is a function of its key and its place, by the counter-based generator Threefry-2x32-20 (Salmon et al.,
"Parallel random numbers: as easy as 1, 2, 3", SC 2011, recalled; checked against JAX's). So any part can be drawn where it is
needed, and no setting of JAX, such as the precision or the kind of its keys, changes a matrix. Entries are drawn in float32 and
used in the precision of the vectors.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Any, Self

import jax
import jax.numpy as jnp
import numpy as np
from scipy.linalg import hadamard

from decentral.errors import SEEDS, InvalidInput, check_choice, check_integer
from decentral.problem.pytrees import pytree, static

TILE = 2**20
"""Entries of a matrix that are drawn at a time."""
RADIX = 16
"""Points of the transforms that a Walsh-Hadamard transform is made of; quicker than 2, 8 or 32 on a CPU (measured)."""
_ROTATIONS = ((13, 15, 26, 6), (17, 29, 16, 24))


# -- the generator -----------------------------------------------------------------------------------------------------


def words_of(key: Any) -> jax.Array:
    """``(2,)`` uint32: the words of a seed or of a JAX key, or the words themselves."""
    if isinstance(key, jax.Array):
        return jax.random.key_data(key)[..., :2] if jnp.issubdtype(key.dtype, jax.dtypes.prng_key) else key
    seed = check_integer("projection.key", key, 0, SEEDS)
    return jnp.asarray(np.array([seed >> 32, seed & 0xFFFFFFFF], np.uint32))


def fold(words: jax.Array, number: Any) -> jax.Array:
    """The words of another key, one for each whole number, which may be traced; as ``jax.random.fold_in`` has them."""
    return jnp.stack(threefry(words, jnp.uint32(0), jnp.asarray(number).astype(jnp.uint32)))


def threefry(words: jax.Array, row: jax.Array, column: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Two random words for each pair of uint32 counters, which broadcast. Inlined: a quarter of the time of JAX's on a CPU."""
    keys = (words[0], words[1], words[0] ^ words[1] ^ jnp.uint32(0x1BD11BDA))
    a, b = row + keys[0], column + keys[1]
    for group in range(5):
        for turn in _ROTATIONS[group % 2]:
            a = a + b
            b = a ^ ((b << jnp.uint32(turn)) | (b >> jnp.uint32(32 - turn)))
        a, b = a + keys[(group + 1) % 3], b + keys[(group + 2) % 3] + jnp.uint32(group + 1)
    return a, b


def uniforms(words: jax.Array, row: jax.Array, column: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Two float32 numbers for each pair of counters: odd multiples of 2^-23 in (-1, 1)."""

    def uniform(word: jax.Array) -> jax.Array:
        mantissa = (word >> jnp.uint32(9)) | jnp.uint32(0x3F800000)
        return 2 * (jax.lax.bitcast_convert_type(mantissa, jnp.float32) - jnp.float32(1.5)) + jnp.float32(
            2**-23
        )

    first, second = threefry(words, row, column)
    return uniform(first), uniform(second)


def normals(words: jax.Array, row: jax.Array, column: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Two numbers for each pair of counters, each N(0, 1/2): real and imaginary part of a circular one of variance 1."""
    first, second = uniforms(words, row, column)
    return jax.lax.erf_inv(first), jax.lax.erf_inv(second)


def signs(word: jax.Array) -> jax.Array:
    """±1 in int8, from the first bit of random words."""
    return 1 - 2 * (word >> jnp.uint32(31)).astype(jnp.int8)


def counters(count: int, first: Any = 0) -> jax.Array:
    """``(count,)`` uint32 from ``first`` on, which may be traced."""
    return jnp.asarray(first).astype(jnp.uint32) + jnp.arange(count, dtype=jnp.uint32)


# -- the transform -----------------------------------------------------------------------------------------------------


def walsh_hadamard(x: jax.Array) -> jax.Array:
    """``x @ H``, with H the Hadamard matrix of entries ±1 in Sylvester's order; ``H H = size I``.

    H of 16^k points is a Kronecker product: each pass transforms 16 points and rotates the axes, so that memory is read in
    order, and the axes are in place again after the last.

    Args:
        x: (..., size), real; the size is a power of two.
    """
    size, lead = x.shape[-1], x.shape[:-1]
    if size.bit_count() != 1:
        raise InvalidInput("walsh_hadamard", size, "a power of two")
    left = size
    while left > 1:
        points = min(RADIX, left)
        x = product(x.reshape(*lead, size // points, points), jnp.asarray(hadamard(points), x.dtype))
        x, left = x.swapaxes(-1, -2).reshape(*lead, size), left // points
    return x


def product(x: jax.Array, rows: jax.Array) -> jax.Array:
    """``x @ rows.T`` in full precision, where accelerators else take 16 bits or so; without a transposed copy."""
    return jnp.einsum("...n,mn->...m", x, rows.astype(x.dtype), precision="highest")


# -- projections -------------------------------------------------------------------------------------------------------


def vectors(name: str, x: Any, size: int) -> jax.Array:
    """``(..., size)`` numbers in their own precision, at least float32."""
    x = jnp.asarray(x)
    if x.ndim == 0 or x.shape[-1] != size:
        raise InvalidInput(f"projection.{name}", f"shape {x.shape}", f"(..., {size})")
    return x.astype(jnp.promote_types(x.dtype, jnp.float32))


@pytree
class Projection:
    """A random matrix A with ``E A'A = I``: norms and inner products of projections are unbiased.

    Pure, and mapped over like any other pytree, for example with ``jax.vmap`` over keys. A matrix is drawn at every use, unless
    :meth:`hold` keeps it.

    Args:
        key: a seed from 0 to 2^63 - 1, or a JAX key, which may be traced.
        inputs: numbers of a vector.
        outputs: numbers of its projection.
        drawn: what :meth:`hold` keeps.

    Raises:
        InvalidInput: a size or a seed that cannot be.
    """

    key: Any
    inputs: int = static()
    outputs: int = static()
    drawn: Any = dataclasses.field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        object.__setattr__(self, "key", words_of(self.key))
        check_integer("projection.inputs", self.inputs)
        check_integer("projection.outputs", self.outputs)

    @property
    def contraction(self) -> float:
        """The delta of ``E||delta A'A x - x||^2 = (1 - delta) ||x||^2``, in the mean over matrices; no other factor is better."""
        raise NotImplementedError

    def apply(self, x: Any, key: jax.Array | None = None) -> jax.Array:
        """A x: ``(..., inputs)`` -> ``(..., outputs)``, in the precision of ``x``, at least float32.

        Args:
            x: vectors.
            key: JAX key of the noise, where the projection has any.
        """
        return self._project(vectors("x", x, self.inputs)) / math.sqrt(self.outputs)

    def adjoint(self, y: Any) -> jax.Array:
        """A' y: ``(..., outputs)`` -> ``(..., inputs)``."""
        y = vectors("y", y, self.outputs)
        of = jax.ShapeDtypeStruct((*y.shape[:-1], self.inputs), y.dtype)
        return jax.linear_transpose(self.apply, of)(y)[0]

    def hold(self) -> Self:
        """A copy that keeps its matrix."""
        return dataclasses.replace(self, drawn=self._draw())

    def _draw(self) -> Any:
        """What the matrix is made of."""
        raise NotImplementedError

    def _parts(self) -> Any:
        """The same, kept or drawn now."""
        return self._draw() if self.drawn is None else self.drawn

    def _project(self, x: jax.Array) -> jax.Array:
        """``sqrt(outputs) A x``."""
        raise NotImplementedError


class Tiled(Projection):
    """Rows of an endless matrix of independent entries, from row ``first`` on, which are drawn a tile at a time."""

    first: Any

    @property
    def contraction(self) -> float:
        """``k / (k + d + 1)`` of normal entries, k the outputs and d the inputs."""
        return self.outputs / (self.outputs + self.inputs + 1)

    def _rows(self, numbers: jax.Array) -> Any:
        """``(count, inputs)`` entries of the rows of these numbers; of a complex matrix a pair, and products are pairs too."""
        raise NotImplementedError

    def _tile(self, first: Any, count: int) -> Any:
        return self._rows(counters(count, self.first) + jnp.asarray(first).astype(jnp.uint32))

    def _draw(self) -> Any:
        return self._tile(0, self.outputs)

    def _project(self, x: jax.Array) -> Any:
        def times(rows: Any) -> Any:
            return jax.tree.map(lambda part: product(x, part), rows)

        outputs, tile = self.outputs, max(1, TILE // self.inputs)
        if self.drawn is not None or tile >= outputs:
            return times(self._parts())
        # A checkpoint: the transpose draws the rows again, where it would else keep them all.
        of_tile = jax.checkpoint(lambda first: times(self._tile(first, tile)), prevent_cse=False)
        parts = jax.lax.map(of_tile, jnp.arange(0, outputs, tile, dtype=jnp.uint32))
        return jax.tree.map(
            lambda y: jnp.moveaxis(y, 0, -2).reshape(*y.shape[1:-1], -1)[..., :outputs], parts
        )


@pytree
class Dense(Tiled):
    """Independent entries of variance 1 / outputs. Times sqrt(outputs), the first rows are the same however many there are.

    Args:
        first: row of an endless matrix that this one begins with; may be traced.
        entries: "normal" or "uniform".
    """

    first: Any = 0
    entries: str = static(default="normal")

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("projection.entries", self.entries, ("normal", "uniform"))

    def _rows(self, numbers: jax.Array) -> jax.Array:
        draw, scale = (normals, math.sqrt(2)) if self.entries == "normal" else (uniforms, math.sqrt(3))
        both = draw(self.key, numbers[:, None], counters(-(-self.inputs // 2)))
        return scale * jnp.concatenate(both, axis=-1)[:, : self.inputs]


@pytree
class CountSketch(Projection):
    """The sparse one: every input is added, with a random sign, to one random output."""

    @property
    def contraction(self) -> float:
        """``1 / (1 + (d - 1) / k)``, k the outputs and d the inputs."""
        return 1 / (1 + (self.inputs - 1) / self.outputs)

    def _draw(self) -> tuple[jax.Array, jax.Array]:
        places, words = threefry(self.key, jnp.uint32(0), counters(self.inputs))
        return (places % jnp.uint32(self.outputs)).astype(jnp.int32), signs(words)

    def _project(self, x: jax.Array) -> jax.Array:
        places, sign = self._parts()
        sums = jnp.zeros((*x.shape[:-1], self.outputs), x.dtype).at[..., places].add(x * sign)
        return math.sqrt(self.outputs) * sums


@pytree
class Hadamard(Projection):
    """The structured one: random signs, a Walsh-Hadamard transform and random ones of its outputs (SRHT; Tropp 2011, recalled).

    Inputs are padded with zeros to a power of two; more outputs than that take several blocks, each with its own signs and
    places. Outputs of a block are orthogonal. Times sqrt(outputs), the first ones are the same however many there are.
    """

    @property
    def blocks(self) -> tuple[int, int]:
        """Blocks, and points of the transform of each."""
        points = 1 << (self.inputs - 1).bit_length()
        return -(-self.outputs // points), points

    @property
    def contraction(self) -> float:
        """``1 / (1 + (d - 1) m (N - m) / (k^2 (N - 1)))``, m of N points in the last block (derived); k / N with d = N > k."""
        _, points = self.blocks
        last = self.outputs % points
        spread = last * (points - last) / max(points - 1, 1)
        return 1 / (1 + (self.inputs - 1) * spread / self.outputs**2)

    def _draw(self) -> Any:
        blocks, points = self.blocks
        words, order = threefry(self.key, counters(blocks)[:, None], counters(points))
        return signs(words[:, : self.inputs]), jnp.argsort(order).astype(jnp.int32)

    def _mixed(self, x: jax.Array, drawn: tuple[jax.Array, jax.Array]) -> jax.Array:
        """``(..., blocks, points)``."""
        sign, order = drawn
        x = x[..., None, :] * sign
        x = walsh_hadamard(jnp.pad(x, [(0, 0)] * (x.ndim - 1) + [(0, order.shape[-1] - x.shape[-1])]))
        return jnp.take_along_axis(x, jnp.broadcast_to(order, x.shape), -1)

    def _project(self, x: jax.Array) -> jax.Array:
        return self._mixed(x, self._parts()).reshape(*x.shape[:-1], -1)[..., : self.outputs]


@pytree
class Fastfood(Hadamard):
    """Rows that look Gaussian, from two transforms: S H G P H B (Le, Sarlos and Smola 2013, recalled).

    B are signs, P is a permutation, G is a normal diagonal, and S gives every row the norm of a normal one. Rows of a block are
    dependent.
    """

    @property
    def contraction(self) -> float:
        """Not known."""
        raise InvalidInput("projection", "fastfood", "one whose contraction is known")

    def _draw(self) -> Any:
        blocks, points = self.blocks
        normal, other = normals(fold(self.key, 1), counters(blocks)[:, None], counters(points))
        # Norms of normal rows, by the cube root that is nearly normal (Wilson and Hilferty 1931, recalled).
        third = 2 / (9 * points)
        norms = jnp.sqrt(jnp.maximum(1 - third + math.sqrt(2 * third) * other, 0) ** 3)
        return super()._draw(), normal, norms / jnp.linalg.norm(normal, axis=-1, keepdims=True)

    def _project(self, x: jax.Array) -> jax.Array:
        mix, normal, scale = self._parts()
        y = walsh_hadamard(self._mixed(x, mix) * normal.astype(x.dtype)) * scale.astype(x.dtype)
        return y.reshape(*x.shape[:-1], -1)[..., : self.outputs]
