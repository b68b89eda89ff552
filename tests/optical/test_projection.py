"""Tests of random projections: linearity, adjoints, unbiasedness, reproducibility, and
generation in tiles.
"""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.linalg
from jax.extend.random import threefry_2x32

from decentral.optical import PROJECTIONS, projection
from decentral.optical.projection import Dense, threefry, walsh_hadamard
from tests.helpers.errors import raises_invalid

DIGITAL = pytest.mark.parametrize("kind", ["gaussian", "hadamard", "count_sketch", "fastfood"])


def vectors(*shape, seed=0):
    return jax.random.normal(jax.random.key(seed), shape, jnp.float64)


def over_matrices(function):
    """Return the mean over 4,000 keys, and five times its standard error
    (false-alarm rate 6e-7).
    """
    values = np.asarray(jax.jit(jax.vmap(function))(jax.random.split(jax.random.key(1), 4000)))
    return values.mean(), 5 * values.std() / np.sqrt(4000) + 1e-12


@pytest.mark.slow
def test_the_generator_is_threefry_and_the_transform_is_scipys_matrix():
    words, counters = jnp.array([7, 9], jnp.uint32), jnp.arange(12, dtype=jnp.uint32).reshape(2, 6)
    np.testing.assert_array_equal(
        np.stack(threefry(words, *counters)), threefry_2x32(words, counters)
    )
    for size in (1, 2, 32, 512):
        x = vectors(3, size)
        np.testing.assert_allclose(walsh_hadamard(x), x @ scipy.linalg.hadamard(size), atol=1e-11)
    with raises_invalid("walsh_hadamard", got=24):
        walsh_hadamard(jnp.ones(24))


@pytest.mark.slow
@pytest.mark.sample("gaussian")
@DIGITAL
def test_one_linear_map_however_it_is_used(kind):
    """A(ax + by) = aAx + bAy and <Ax, y> = <x, A'y>, also under ``vmap``, with a stored matrix, and
    in both precisions.

    The test covers few and many outputs. Entries are drawn in float32, so another program may round
    the last digit differently.
    """
    cls, keys = PROJECTIONS[kind], jax.random.split(jax.random.key(7), 2)
    x, z, y = vectors(2, 20), vectors(2, 20, seed=1), vectors(2, 33, seed=2)
    one = cls(keys[0], 20, 33)
    of_x, of_z, both, back, held, single = jax.jit(
        lambda: (
            one.apply(x),
            one.apply(z),
            one.apply(2 * x - z),
            one.adjoint(y),
            one.hold().apply(x),
            one.apply(x.astype(jnp.float32)),
        )
    )()
    np.testing.assert_allclose(both, 2 * of_x - of_z, atol=1e-12)
    np.testing.assert_allclose((of_x * y).sum(-1), (x * back).sum(-1), rtol=1e-10, atol=1e-12)
    np.testing.assert_allclose(held, of_x, rtol=1e-6, atol=1e-6)
    assert single.dtype == jnp.float32
    np.testing.assert_allclose(single, of_x, atol=1e-5)
    together = jax.jit(jax.vmap(lambda key: cls(key, 20, 33).apply(x[0])))(keys)
    np.testing.assert_allclose(together[0], of_x[0], rtol=1e-6, atol=1e-6)
    assert np.abs(together[1] - of_x[0]).max() > 0.01
    if kind != "count_sketch":
        few = cls(keys[0], 20, 7).apply(x)
        np.testing.assert_allclose(
            np.sqrt(7) * few, np.sqrt(33) * of_x[:, :7], rtol=1e-6, atol=1e-5
        )


@pytest.mark.slow
@pytest.mark.sample("fastfood")
@pytest.mark.parametrize("kind", PROJECTIONS)
def test_no_setting_of_jax_changes_a_matrix(kind):
    """The matrix depends neither on the precision, even for seeds beyond 32 bits, nor on JAX's
    random number generator.
    """

    def projected():
        return np.asarray(PROJECTIONS[kind](2**40 + 7, 20, 9).apply(np.ones(20, np.float32)))

    expected = projected()
    with jax.enable_x64(False), jax.default_prng_impl("rbg"), jax.threefry_partitionable(False):
        np.testing.assert_allclose(projected(), expected, rtol=1e-5, atol=1e-5)


@pytest.mark.slow
@DIGITAL
@pytest.mark.parametrize("outputs", [10, 80])
def test_norms_are_unbiased_and_the_contraction_is_that_of_the_formula(kind, outputs):
    """E||Ax||^2 = ||x||^2, and E||A'Ax||^2 = ||x||^2 / delta."""
    x, cls = jnp.linspace(-1, 3, 24), PROJECTIONS[kind]
    mean, error = over_matrices(
        lambda key: (cls(key, 24, outputs).apply(x) ** 2).sum() / (x**2).sum()
    )
    assert abs(mean - 1) <= error
    if kind == "fastfood":
        with raises_invalid("projection"):
            _ = cls(0, 24, outputs).contraction
        return

    def back(key):
        each = cls(key, 24, outputs)
        return (each.adjoint(each.apply(x)) ** 2).sum() / (x**2).sum()

    mean, error = over_matrices(back)
    assert abs(mean - 1 / cls(0, 24, outputs).contraction) <= error


@pytest.mark.slow
def test_dense_entries_have_the_moments_they_should():
    """The moments of 250,000 entries are within 5 standard errors."""
    for entries, moments in (
        ("normal", (0, 1, 0, 3, 0, 15, 0, 105)),
        ("uniform", (0, 1, 0, 9 / 5, 0, 27 / 7, 0, 9)),
    ):
        found = np.sqrt(500) * np.asarray(Dense(2, 500, 500, entries=entries).apply(jnp.eye(500)))
        for power in (1, 2, 3, 4):
            variance = moments[2 * power - 1] - moments[power - 1] ** 2
            assert abs((found**power).mean() - moments[power - 1]) < 5 * np.sqrt(
                variance / found.size
            )


@pytest.mark.slow
def test_rows_of_structured_matrices():
    """Hadamard rows are orthogonal within a block.

    Fastfood's squared row norms are chi-square with 64 degrees of freedom.
    """
    rows = PROJECTIONS["hadamard"](0, 32, 12).apply(jnp.eye(32)).T
    np.testing.assert_allclose(rows @ rows.T, 32 / 12 * np.eye(12), atol=1e-12)
    each = PROJECTIONS["fastfood"](0, 64, 40_960)
    squares = 40_960 * (np.asarray(jax.jit(each.apply)(jnp.eye(64))) ** 2).sum(0)
    assert abs(squares.mean() - 64) < 5 * np.sqrt(128 / len(squares))
    assert abs(squares.var() / 128 - 1) < 5 * np.sqrt((2 + 12 / 64) / len(squares))


@pytest.mark.xslow
def test_a_dense_matrix_is_drawn_in_tiles(monkeypatch):
    """Tiles reproduce the whole matrix, a region equals its later rows, and a 256 MB matrix
    needs less than 32 MB.
    """
    whole, x, y = Dense(5, 40, 23), vectors(2, 40), vectors(2, 23)
    expected, back = whole.apply(x), whole.adjoint(y)
    np.testing.assert_allclose(
        Dense(5, 40, 3, first=20).apply(x) * np.sqrt(3 / 23), expected[:, 20:], rtol=1e-12
    )
    large = Dense(0, 2**16, 2**10)
    for function, size in ((large.apply, large.inputs), (large.adjoint, large.outputs)):
        compiled = jax.jit(function).lower(jax.ShapeDtypeStruct((size,), jnp.float32)).compile()
        assert compiled.memory_analysis().temp_size_in_bytes < 32e6
    monkeypatch.setattr(projection, "TILE", 7 * 40)
    np.testing.assert_allclose(whole.apply(x), expected, rtol=1e-12, atol=1e-12)
    np.testing.assert_allclose(whole.adjoint(y), back, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize(
    ("make", "rejected"),
    [
        (lambda: Dense(0, 0, 2), raises_invalid("projection.inputs", got=0)),
        (lambda: Dense(0, 3, 0.5), raises_invalid("projection.outputs", got=0.5)),
        (lambda: Dense(-1, 3, 2), raises_invalid("projection.key", got=-1)),
        (
            lambda: Dense(0, 3, 2, entries="gaussian"),
            raises_invalid("projection.entries", got="gaussian"),
        ),
        (lambda: Dense(0, 5, 3).apply(jnp.ones(6)), raises_invalid("projection.x", "(6,)", 5)),
        (lambda: Dense(0, 5, 3).adjoint(jnp.ones(5)), raises_invalid("projection.y", "(5,)")),
    ],
)
def test_bad_input_is_rejected(make, rejected):
    with rejected:
        make()
