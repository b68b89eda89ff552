"""Tests of the compressors: their errors, their message sizes, and the agreement of
sender and receiver.
"""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.fft

from decentral import Record, StopAtGradients, Trace, replay, simulate
from decentral._internal.arrays import size_of
from decentral.algorithm import CHOCO, COMPRESSORS, A2CiD2, Gossip
from decentral.algorithm.compression.registry import (
    as_compressor,
    compress,
    compressor_table,
    contraction,
    decompress,
)
from decentral.errors import DivergenceWarning
from decentral.optical import NotCalibrated
from decentral.problem import Quadratic
from decentral.protocol import Rounds
from decentral.simulation.shapes import shapes_of
from decentral.topology import named
from tests.helpers.errors import raises_invalid, raises_with

KINDS = pytest.mark.parametrize("kind", COMPRESSORS)
SGD = {"kind": "sgd", "learning_rate": 0.1}
D = 1000


def lossy(kind, tree, key, **arguments):
    return decompress(compress(as_compressor({"kind": kind, **arguments}), tree, key))


def relative_errors(kind, x, draws=1, **arguments):
    """||C(x) - x||^2 / ||x||^2 over many draws."""
    keys = jax.random.split(jax.random.key(1), draws)
    dense = jax.jit(jax.vmap(lambda key: lossy(kind, x, key, **arguments)))(keys)
    return np.asarray(((dense - x) ** 2).sum(1) / (x**2).sum())


@pytest.mark.slow
@pytest.mark.sample("top_k", "block_top_k", "sketch")
@KINDS
def test_a_tree_comes_back_with_its_shapes(kind):
    dtype = "float32"  # The tests run in 64-bit mode, where an accidental promotion would show.
    key = jax.random.key(0)
    tree = {
        "matrix": jax.random.normal(key, (5, 7), dtype),
        "rest": (jnp.ones((), dtype), jnp.zeros(3, dtype)),
    }
    back = jax.jit(lossy, static_argnums=0)(kind, tree, key)
    assert jax.tree.map(lambda leaf: (leaf.shape, leaf.dtype), back) == jax.tree.map(
        lambda leaf: (leaf.shape, leaf.dtype), tree
    )
    np.testing.assert_array_equal(back["rest"][1], 0.0)
    np.testing.assert_allclose(back["rest"][0], 1.0, rtol=1e-6)
    assert 0 < np.abs(back["matrix"] - tree["matrix"]).max() < 4


@pytest.mark.slow
@pytest.mark.sample("block_top_k", "int4", "sketch")
@KINDS
def test_batched_and_compiled_is_each_alone(kind):
    keys = jax.random.split(jax.random.key(0), 6)
    x = jax.random.normal(jax.random.key(1), (6, 4, 5))
    compressor = as_compressor(kind)
    payloads = jax.jit(jax.vmap(lambda x, key: compress(compressor, x, key)))(x, keys)
    together = jax.jit(jax.vmap(decompress))(payloads)
    for k in range(6):
        alone = decompress(compress(compressor, x[k], keys[k]))
        assert alone.dtype == x.dtype
        np.testing.assert_allclose(together[k], alone, rtol=1e-13, atol=1e-13)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("int8", D + 4),
        ("sign", D // 8 + 4),
        ("top_k", 100 * (4 + 4)),
        ("random_k", 100 * 4 + 4),
        ("sketch", 100 * 4 + 4),
        ({"kind": "sketch", "refresh": "none", "allow_rank_deficient": True}, 100 * 4),
        ({"kind": "sketch", "fraction": 1.0}, 4 * D),
        (None, 4 * D),
    ],
)
def test_bytes_on_the_wire(kind, expected):
    """The size of a compressed float32 message follows from its shape.

    With int8 it is a quarter, plus a 4-byte scale.
    """
    problem = Quadratic.of(np.ones(2), np.zeros((2, D)), dtype="float32")
    for algorithm in (
        Gossip(optimizer=SGD, compressor=kind),
        A2CiD2(optimizer=SGD, eta=0.1, alpha_tilde=0.5, compressor=kind),
        CHOCO(optimizer=SGD, compressor=kind, gamma=0.1),
    ):
        assert size_of(shapes_of(problem, algorithm.resolve(None, None)).message) == expected


@pytest.mark.slow
def test_random_k_has_delta_k_over_d():
    """This holds exactly for vectors of +-1, and within 5 standard errors for a Gaussian one
    (false-alarm rate 6e-7).
    """
    signs = jnp.sign(jax.random.normal(jax.random.key(0), (D,)))
    np.testing.assert_allclose(relative_errors("random_k", signs, 20), 0.9, rtol=1e-12)
    errors = relative_errors("random_k", jax.random.normal(jax.random.key(0), (D,)), 4000)
    assert abs(errors.mean() - 0.9) < 5 * errors.std() / np.sqrt(4000)
    assert as_compressor("random_k").delta(D) == 0.1


@pytest.mark.slow
def test_every_place_is_as_likely():
    """Random-k selects all coordinates equally often, by a chi-square test of 4,000 draws of 2 out
    of 10 coordinates.

    There are at most 9 degrees of freedom, and the false-alarm rate is 1e-6.
    """
    keys = jax.random.split(jax.random.key(3), 4000)
    x = jnp.ones(10)
    hits = np.asarray(jax.vmap(lambda key: lossy("random_k", x, key, fraction=0.2))(keys)).sum(0)
    assert hits.sum() == 8000
    assert ((hits - 800) ** 2 / 800).sum() < 45.1


@pytest.mark.xslow
def test_top_k_on_a_gaussian_vector():
    """With d = 1000 and k = 100, the measured delta is 0.44."""
    delta = [
        1 - relative_errors("top_k", jax.random.normal(jax.random.key(k), (D,)))[0]
        for k in range(20)
    ]
    assert np.mean(delta) == pytest.approx(0.44, abs=0.01)
    assert np.min(delta) >= as_compressor("top_k").delta(D) == 0.1


@pytest.mark.slow
def test_top_k_keeps_the_largest():
    kept = lossy("top_k", jnp.array([0.1, -3.0, 2.0, 0.0]), jax.random.key(0), fraction=0.5)
    np.testing.assert_array_equal(kept, [0.0, -3.0, 2.0, 0.0])


@pytest.mark.slow
def test_sign_on_a_gaussian_vector():
    """The sign compressor has delta = ||x||_1^2 / (d ||x||^2), which is 2/pi on average."""
    x = jax.random.normal(jax.random.key(0), (D,))
    delta = 1 - relative_errors("sign", x)[0]
    assert delta == pytest.approx(float(jnp.abs(x).sum() ** 2 / (D * (x**2).sum())), rel=1e-12)
    assert delta == pytest.approx(2 / np.pi, abs=0.03)


@pytest.mark.slow
def test_int8_is_unbiased():
    """Each rounding is off by at most one step, and the mean of 20,000 is within 5 standard errors
    of each of 8 values.

    The false-alarm rate is 8 x 6e-7.
    """
    x = jax.random.normal(jax.random.key(0), (8,))
    step = float(jnp.abs(x).max()) / 127
    keys = jax.random.split(jax.random.key(1), 20_000)
    error = np.asarray(jax.jit(jax.vmap(lambda key: lossy("int8", x, key)))(keys) - x)
    assert np.abs(error).max() < step * (1 + 1e-9)
    assert error.var(0).max() <= step**2 / 4
    # The largest value is represented exactly, so it has only a floating-point error.
    assert np.all(np.abs(error.mean(0)) <= 5 * error.std(0) / np.sqrt(20_000) + 1e-12)
    assert relative_errors("int8", x, 100).mean() < 1 - as_compressor("int8").delta(8)


def test_the_contraction_of_a_tree_is_its_worst_leafs():
    tree = {"small": jnp.zeros(4), "large": jnp.zeros((8, 8))}
    assert contraction(None, tree) == 1.0
    assert contraction(as_compressor("sign"), tree) == 1 / 64
    assert contraction(as_compressor({"kind": "top_k", "fraction": 0.5}), tree) == 0.5


@pytest.mark.slow
@pytest.mark.sample("block_top_k-Gossip", "bf16-A2CiD2")
@pytest.mark.parametrize(("kind", "cls"), list(zip(COMPRESSORS, itertools.cycle([Gossip, A2CiD2]))))
def test_compressed_exchanges_conserve_the_sum(kind, cls):
    """Both workers apply the difference of the decoded messages, either
    immediately or on arrival.
    """
    n, d, rng = 4, 6, np.random.default_rng(0)
    start = rng.standard_normal((n, d))
    events = []
    for k in range(60):
        i, j = (int(worker) for worker in rng.choice(n, 2, replace=False))
        events.append(("exchange", i, j, -1, -1))
        events.append(("exchange_start", i, j, 2 * k, 2 * k + 1))
        events += [("exchange_commit", i, 2 * k, -1, -1), ("exchange_commit", j, 2 * k + 1, -1, -1)]
    trace = Trace.from_arrays(
        np.arange(len(events)) / 10,
        [e[0] for e in events],
        [e[1:] for e in events],
        n_workers=n,
        ops=["exchange", "exchange_start", "exchange_commit"],
        seed=0,
    )
    numbers = {} if cls is Gossip else {"eta": 0.1, "alpha_tilde": 0.6}
    algorithm = cls(optimizer=SGD, compressor=kind, **numbers)
    problem = Quadratic.of(np.ones(n), np.zeros((n, d)))
    result = replay(
        trace,
        problem,
        algorithm,
        initial=start,
        record=Record(events=(len(trace),), evaluate=False),
    )
    parts = (result.final.x,) if cls is Gossip else (result.final.x + result.final.x_tilde,)
    times = 1 if cls is Gossip else 2
    for part in parts:
        np.testing.assert_allclose(part.sum(0), times * start.sum(0), atol=1e-11)
    if kind == "int8":
        assert np.ptp(result.final.x, axis=0).max() < 0.05 * np.ptp(start, axis=0).max()
    assert result.metrics["bytes"][0, -1] == 240 * result.info["message_bytes"]


@pytest.mark.parametrize(
    ("value", "rejected"),
    [
        (
            "zip",
            raises_invalid(
                "compressor.kind", "block_top_k", "int8", "random_k", "top_k", got="zip"
            ),
        ),
        ({"fraction": 0.1}, raises_invalid("compressor.kind")),
        (3, raises_invalid("compressor", got=3)),
        ({"kind": "top_k", "share": 0.1}, raises_invalid("compressor.share", got=0.1)),
        ({"kind": "int8", "fraction": 0.1}, raises_invalid("compressor.fraction", got=0.1)),
        ({"kind": "top_k", "fraction": 0.0}, raises_invalid("compressor.fraction", got=0.0)),
        ({"kind": "random_k", "fraction": 1.1}, raises_invalid("compressor.fraction", got=1.1)),
        ({"kind": "random_k", "fraction": "all"}, raises_invalid("compressor.fraction", got="all")),
    ],
)
def test_bad_compressors_are_rejected(value, rejected):
    with rejected:
        Gossip(compressor=value)


# -- sketches --------------------------------------------------------------------------------------

DIGITAL = ("gaussian", "hadamard", "count_sketch")
OPTICAL = {"projector": "optical", "calibrated": True}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("projector", "refresh", "theory"),
    [
        ("gaussian", "round", 100 / 1101),
        ("gaussian", "signs", 100 / 1101),
        ("gaussian", "region", 100 / 1101),
        ("count_sketch", "round", 1 / (1 + 999 / 100)),
        ("hadamard", "round", 0.1),
    ],
)
def test_delta_of_sketches(projector, refresh, theory):
    """Over 100 draws with k/d = 0.1 and d = 1000, delta is within 5 % of its theoretical
    value (claim T17).

    The Hadamard sketch pads its input to 1,024 entries, which gives 0.0998.
    """
    x = jax.random.normal(jax.random.key(0), (D,))
    errors = relative_errors("sketch", x, 100, projector=projector, refresh=refresh)
    assert 1 - errors.mean() == pytest.approx(theory, rel=0.05)
    assert as_compressor({"kind": "sketch", "projector": projector}).delta(D) == pytest.approx(
        theory, rel=0.003
    )


@pytest.mark.slow
def test_no_sketch_is_better_than_random_places():
    random_k = as_compressor("random_k").delta(D)
    for projector in DIGITAL:
        assert (
            0.9 * random_k
            < as_compressor({"kind": "sketch", "projector": projector}).delta(D)
            <= random_k
        )


@pytest.mark.slow
@pytest.mark.parametrize("refresh", ["signs", "region"])
def test_an_optical_sketch(refresh):
    """A calibrated 6-bit OPU has a Gaussian sketch's delta within 10 %, despite saturated,
    rounded and dark pixels.
    """
    x = jax.random.normal(jax.random.key(0), (200,))
    errors = relative_errors("sketch", x, 100, fraction=0.2, refresh=refresh, **OPTICAL)
    assert 1 - errors.mean() == pytest.approx(40 / 241, rel=0.1)


@pytest.mark.slow
def test_a_fixed_sketch_moves_its_row_space_alone():
    """Repeated compression of the residual recovers only k of d dimensions with a fixed sketch,
    and all with random signs.
    """

    def left(refresh, rounds=400):
        compressor = as_compressor(
            {"kind": "sketch", "fraction": 0.2, "refresh": refresh, "allow_rank_deficient": True}
        )
        x = jax.random.normal(jax.random.key(0), (50,))
        rest = jax.lax.fori_loop(
            0, rounds, lambda t, x: x - decompress(compress(compressor, x, jax.random.key(t))), x
        )
        return float((rest**2).sum() / (x**2).sum())

    assert left("none") == pytest.approx(left("none", 1600), rel=1e-3)
    assert left("none") == pytest.approx(1 - 0.2, abs=0.25)
    assert left("signs") < 1e-6


@pytest.mark.slow
def test_another_matrix_at_the_receiver_makes_it_worse():
    """Because E<x, H2' H1 x> = 0, the decoded message has no signal and only adds noise."""
    x = jax.random.normal(jax.random.key(0), (D,))
    assert relative_errors("sketch", x, 20, matched=False).mean() > 1
    assert as_compressor({"kind": "sketch", "matched": False}).delta(D) == 0


@pytest.mark.parametrize(
    ("arguments", "rejected"),
    [
        ({"refresh": "none"}, raises_invalid("compressor.refresh", "fraction", got="none")),
        ({**OPTICAL, "refresh": "none"}, raises_invalid("compressor.refresh", got="none")),
        ({**OPTICAL, "refresh": "round"}, raises_invalid("compressor.refresh", got="round")),
        (
            {"projector": "optical", "refresh": "signs"},
            raises_with(NotCalibrated, "compressor.calibrated"),
        ),
        ({"projector": "fourier"}, raises_invalid("compressor.projector", got="fourier")),
        (
            {"projector": "hadamard", "refresh": "region"},
            raises_invalid("compressor.refresh", got="region"),
        ),
        ({"refresh": "sometimes"}, raises_invalid("compressor.refresh", got="sometimes")),
        ({"fraction": 0}, raises_invalid("compressor.fraction", got=0)),
        ({"fraction": 1.5}, raises_invalid("compressor.fraction", got=1.5)),
        ({"rows": 0}, raises_invalid("compressor.rows", got=0)),
        ({"matched": 1}, raises_invalid("compressor.matched", got=1)),
    ],
)
def test_bad_sketches_are_rejected(arguments, rejected):
    with rejected:
        CHOCO(compressor={"kind": "sketch", **arguments})


@pytest.mark.xslow
def test_choco_with_a_fixed_sketch_stops_at_its_null_space():
    """A fixed sketch leaves 1 - k/d of the consensus error.

    New signs remove it, and mismatched matrices make it grow.

    This is a small version of claim T18.
    """
    n, d = 4, 60
    problem = Quadratic.of(np.ones(n), np.zeros((n, d)))
    start = np.random.default_rng(0).standard_normal((n, d))

    def left(**sketch):
        compressor = {"kind": "sketch", "fraction": 0.5, "allow_rank_deficient": True, **sketch}
        algorithm = CHOCO(
            optimizer={"kind": "sgd", "learning_rate": 0.0}, gamma=0.15, compressor=compressor
        )
        result = simulate(
            problem,
            named("ring", n=n),
            algorithm,
            Rounds(),
            stop=StopAtGradients(n * 300),
            initial=start,
            record=Record(count=2, evaluate=False),
        )
        curve = result.metrics["consensus_distance"][0]
        return curve[-1] / curve[0]

    assert left(refresh="none") == pytest.approx(0.5, abs=0.15)
    assert left(refresh="signs") < 1e-3
    with pytest.warns(DivergenceWarning):
        assert left(refresh="none", matched=False) > 1e3


def test_a_compressor_is_its_table():
    for kind, cls in COMPRESSORS.items():
        compressor = as_compressor(kind)
        assert type(compressor) is cls
        assert (
            as_compressor(compressor_table(compressor)) == as_compressor(compressor) == compressor
        )
    assert as_compressor(None) is None
    table = {"kind": "top_k", "fraction": 0.5, "packed": False}
    assert compressor_table(as_compressor(table)) == table


@pytest.mark.slow
@pytest.mark.parametrize(
    ("packed", "size"), [(True, 1 + 5 * 8 + 4 * 2), (False, 4 + 5 * 8 + 4 * 8)]
)
def test_blocks_of_a_matrix_in_two_bits(packed, size):
    """The four values have mean 0 and standard deviation 6.7, so only 1 and 2 lie within 0.75
    deviations and share a level.
    """
    leaf, expected = np.full((4, 4), 0.1), np.zeros((4, 4))
    places = [0, 1, 3, 2], [1, 2, 0, 2]
    leaf[places], expected[places] = [1, 2, 6.5, -9.5], [1.5, 1.5, 6.5, -9.5]
    table = {"kind": "block_top_k", "side": 2, "fraction": 0.25, "bits": 2, "packed": packed}
    compressor = as_compressor(table)
    sent = compressor.encode(jnp.asarray(leaf), None)
    np.testing.assert_allclose(compressor.decode(sent, leaf.shape), expected)
    assert sum(part.nbytes for part in sent) == size


@pytest.mark.parametrize(
    ("arguments", "shape", "expected"),
    [
        ({"k": 32}, (150,), (3, 32)),  # blocks of 50
        ({"k": 32}, (10,), (1, 10)),
        ({"k": 32}, (67, 128), (134, 32)),  # blocks of 1 x 64
        ({"fraction": 1 / 32}, (8, 150), (3, 12)),  # 12.5 is rounded to the even number
        ({"fraction": 1 / 32}, (4,), (1, 1)),
    ],
)
def test_blocks_divide_a_leaf(arguments, shape, expected):
    compressor = as_compressor({"kind": "block_top_k", **arguments})
    values, _ = jax.eval_shape(lambda: compressor.encode(jnp.zeros(shape), None))
    assert values.shape == expected


def test_a_block_has_a_count_or_a_fraction():
    with raises_invalid("compressor.k", got=3):
        as_compressor({"kind": "block_top_k", "k": 3, "fraction": 0.5})


def test_top_k_rounds_down():
    assert [
        as_compressor({"kind": "top_k", "fraction": 0.29}).kept(size) for size in (2, 10, 100)
    ] == [
        1,
        2,
        29,
    ]


@pytest.mark.slow
def test_block_top_k_keeps_the_largest_cosine_of_each_block_of_a_matrix():
    matrix = np.random.default_rng(0).normal(size=(6, 8))
    expected = np.zeros_like(matrix)
    for row, column in itertools.product((0, 3), (0, 4)):
        block = np.s_[row : row + 3, column : column + 4]
        cosines = scipy.fft.dctn(matrix[block], norm="ortho")
        cosines[np.abs(cosines) < np.abs(cosines).max()] = 0
        expected[block] = scipy.fft.idctn(cosines, norm="ortho")
    transmit = jax.jit(
        lambda x: lossy("block_top_k", x, jax.random.key(0), k=1, side=4, transform="dct")
    )
    np.testing.assert_allclose(transmit(matrix), expected, atol=1e-12)
