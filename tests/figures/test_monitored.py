"""Tests of the workers' change detectors, their input streams, and the data drifts and faults that they must detect."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import ADPSGD, DPSGD, Poisson, Record, StopAtTime
from decentral.algorithm import CHOCO, SGD, Gossip
from decentral.optical.newma import Newma
from decentral.problem import (
    digits,
    quadratic,
)
from decentral.topology import named
from paper_figures.optical._drift import drifting
from paper_figures.optical._faulty import Faulty
from paper_figures.optical._maps import Direction, Features, median_distance
from paper_figures.optical._monitored import Monitored
from tests.helpers.errors import raises_invalid

OPTIMIZER = {"learning_rate": 0.05}
IDENTITY = Features("identity")
RNG = np.random.default_rng(0)


# -- codes and maps ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fourier", "fastfood"])
def test_inner_products_of_fourier_features_are_the_gaussian_kernel(kind):
    samples = RNG.standard_normal((20, 11))
    scale = median_distance(samples)
    features = Features(kind, 2048, scale)(jnp.asarray(samples))
    kernel = np.exp(-((samples[:, None] - samples) ** 2).sum(-1) / (2 * scale**2))
    # With 2,048 rows, each of the 400 entries has a standard deviation of at most 0.7/sqrt(2048) = 0.016. The tolerance is five
    # times that.
    np.testing.assert_allclose(features @ features.T, kernel, atol=0.08)
    assert features.shape == (20, Features(kind, 2048).outputs(11))


@pytest.mark.slow
def test_inner_products_of_optical_features_are_the_optical_kernel():
    bits = RNG.integers(0, 2, (10, 60)).astype(float)
    found = Features("optical", 8192)(jnp.asarray(bits))
    ones = bits.sum(1)
    # An input with half of its mirrors on sets the scale.
    kernel = (np.outer(ones, ones) + (bits @ bits.T) ** 2) / 30**2
    # This is six standard deviations of 2.2/sqrt(8192).
    np.testing.assert_allclose(found @ found.T, kernel, rtol=0.15)
    read = found * np.sqrt(8192) / (5 / 255)
    np.testing.assert_allclose(read, np.round(read), atol=1e-3)  # levels of an 8-bit camera
    assert read.max() == pytest.approx(255)


@pytest.mark.slow
@pytest.mark.parametrize("levels", [0, 5])
@pytest.mark.parametrize("inputs", [1, 7, 32, 500])
def test_a_direction_has_no_length(inputs, levels):
    vector = jnp.asarray(RNG.standard_normal(inputs))
    code = Direction(32, levels)
    found = code(vector)
    assert found.shape == (code.outputs,)
    np.testing.assert_allclose(code(1e-9 * vector), found, atol=1e-12)
    np.testing.assert_allclose(code(1e9 * vector), found, atol=1e-12)
    small = jnp.asarray(1e-30 * vector, jnp.float32)  # Its squares underflow to 0.
    np.testing.assert_allclose(code(small), code(jnp.asarray(vector, jnp.float32)), atol=1e-5)
    if levels:
        assert set(np.unique(found)) <= {0.0, 1.0}
    else:
        assert float(jnp.sum(found**2)) == pytest.approx(32)
        np.testing.assert_array_equal(code(0 * vector), np.zeros(32))


@pytest.mark.slow
def test_codes_of_two_random_directions_are_as_far_apart_as_said():
    vectors = jnp.asarray(RNG.standard_normal((400, 300)))
    for code in (Direction(), Direction(levels=4)):
        codes = np.asarray(jax.vmap(code)(vectors))
        squares = ((codes[:200] - codes[200:]) ** 2).sum(1)
        assert squares.mean() ** 0.5 == pytest.approx(code.distance, rel=0.03)


# -- monitors ------------------------------------------------------------------------------------------------------------


def watched(algorithm, problem, end=900.0, **how):
    how = {"record": Record(count=7, evaluate=False, states=True)} | how
    graph = named("ring", n=problem.n_workers)
    return decentral.simulate(problem, graph, algorithm, Poisson(), stop=StopAtTime(end), **how)


@pytest.fixture(scope="module")
def problem():
    return digits(4, batch_size=8, l2=1e-2, dtype="float32")


def monitored(features=IDENTITY, stream="gradient", inner=None):
    code = Direction(levels=4 if features.kind == "optical" else 0)
    detector = Newma(50, quantile=0.999, warmup=200)
    return Monitored(inner or ADPSGD(optimizer=OPTIMIZER), detector, features, code, stream)


@pytest.mark.slow
@pytest.mark.sample("features1")
@pytest.mark.parametrize("features", [IDENTITY, Features("optical", 130)])
def test_the_worker_whose_data_change_is_identified(problem, features):
    changed = drifting(problem, worker=2, after=800)
    states = watched(monitored(features=features), changed).states
    alarms = np.array([state.own.alarms for state in states])
    assert not alarms[-3].any()  # t = 600
    assert alarms[-1, 2] >= 1
    # The other workers each have about 0.5 false alarms per 1,000 samples, so about 1 is expected in total.
    assert alarms[-1, [0, 1, 3]].sum() <= 2
    assert 800 < states[-1].own.last[2] < 850


@pytest.mark.slow
def test_a_monitor_changes_nothing_but_adds_its_metrics(problem):
    record = Record(count=4, states=True)
    plain, seen = (
        watched(algorithm, problem, 60.0, record=record, seeds=2)
        for algorithm in (ADPSGD(optimizer=OPTIMIZER), monitored())
    )
    for name, values in plain.metrics.items():
        np.testing.assert_allclose(seen.metrics[name], values, rtol=1e-6, err_msg=name)
    assert set(seen.metrics) - set(plain.metrics) == {
        "alarms",
        "alarms_worst",
        "statistic",
        "statistic_worst",
    }
    of_workers = np.asarray(seen.states[-1].own.statistic).reshape(2, 4)
    np.testing.assert_allclose(seen.metrics["statistic"][:, -1], of_workers.mean(1), rtol=1e-6)
    np.testing.assert_allclose(seen.metrics["statistic_worst"][:, -1], of_workers.max(1), rtol=1e-6)


@pytest.mark.slow
def test_every_gradient_is_a_sample(problem):
    result = watched(monitored(), problem, 50.0)
    counts = np.asarray(result.states[-1].own.detector.count)
    assert counts.sum() == result.metrics["gradients"][0, -1]


# -- faults --------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["zeros", "noise"])
def test_a_broken_sender_is_sound_itself_until_and_after(fault):
    algorithm = Faulty(DPSGD(optimizer=OPTIMIZER), worker=1, after=2, fault=fault, scale=0.5).resolve(
        None, None
    )
    params = jnp.asarray(RNG.standard_normal(4000))
    state = algorithm.init(params, jax.random.key(0))

    class Local:
        worker = jnp.int32(1)

    for sent in range(4):
        message, state = algorithm.message(state, Local(), jax.random.key(sent))
        arrived = algorithm.decode(message)
        np.testing.assert_array_equal(arrived.meant.x, params)
        off = arrived.received.x - params
        if sent < 2:
            np.testing.assert_array_equal(off, 0)
        elif fault == "noise":
            size = 0.5 * float(jnp.sqrt(jnp.mean(params**2)))
            # This is five standard errors of 4,000 draws.
            assert float(off.std()) == pytest.approx(size, rel=0.06)
        else:
            np.testing.assert_allclose(arrived.received.x, 0)
    Local.worker = jnp.int32(0)
    message, _ = algorithm.message(state, Local(), jax.random.key(9))
    np.testing.assert_array_equal(algorithm.decode(message).received.x, params)


# -- drifts --------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_gradients_see_other_data_after_the_drift_and_measurements_never(problem):
    changed = drifting(problem, worker=1, after=10)
    params = jnp.asarray(RNG.standard_normal((65, 10)), jnp.float32)
    key = jax.random.key(3)

    def gradient(of, worker, count):
        return of.gradient(params, of.shards, jnp.int32(worker), key, jnp.uint32(count))

    for worker in range(4):
        for count in (0, 9, 10, 50):
            same = np.array_equal(gradient(changed, worker, count), gradient(problem, worker, count))
            assert same == (worker != 1 or count < 10)
    for worker in range(4):
        rows = [jax.tree.map(lambda leaf, k=worker: leaf[k], one.shards) for one in (changed, problem)]
        assert float(changed.loss(params, rows[0])) == pytest.approx(float(problem.loss(params, rows[1])))
    before = np.asarray(changed.shards["samples"]["target"][1])
    after = np.asarray(changed.shards["changed_target"][1])
    assert (before != after).all()
    assert len(set(zip(before.tolist(), after.tolist(), strict=True))) == 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "rejected"),
    [
        (lambda: Faulty("adpsgd"), raises_invalid("inner", "ADPSGD")),
        (lambda: Faulty(SGD()), raises_invalid("inner", got="SGD")),
        (lambda: Faulty(CHOCO()), raises_invalid("inner", got="CHOCO")),
        (lambda: Faulty(Gossip(compressor="top_k")), raises_invalid("inner", got="Gossip")),
        (lambda: Faulty(ADPSGD(feedback={"kind": "dfa"})), raises_invalid("feedback")),
        (lambda: Faulty(ADPSGD(), feedback={"kind": "dfa"}), raises_invalid("feedback")),
        (lambda: Faulty(ADPSGD(rescale="realized_rate")), raises_invalid("inner.rescale")),
        (lambda: Faulty(ADPSGD(), fault="zero"), raises_invalid("fault", "'zeros'")),
        (lambda: Faulty(ADPSGD(), worker=9).resolve(quadratic(4), None), raises_invalid("worker", 0, 3)),
        (lambda: monitored(inner=Faulty(ADPSGD())), raises_invalid("inner", "Faulty(Monitored")),
        (lambda: monitored(stream="gradients"), raises_invalid("stream", "'gradient'")),
        (
            lambda: Monitored(ADPSGD(), Newma(50), Features("optical"), Direction()),
            raises_invalid("code.levels", 1),
        ),
        (lambda: Features("opticle"), raises_invalid("features.kind", "'optical'")),
        (lambda: Features("fourier", 4)(jnp.zeros(3)), raises_invalid("features.scale", "median_distance")),
        (lambda: drifting(digits(3), worker=3, after=0), raises_invalid("worker", 0, 2)),
    ],
)
def test_invalid_arguments_are_rejected(build, rejected):
    with rejected:
        build()
