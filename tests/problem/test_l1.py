"""Convex problems with an L1 term, and PG-EXTRA."""

import dataclasses
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.problem import least_squares_from_arrays, logistic_from_arrays
from tests.helpers.errors import raises_invalid

L1 = 0.3
RATE = 0.1
RNG = np.random.default_rng(0)
FEATURES = RNG.normal(size=(4, 10, 5))
TARGETS = FEATURES @ [1.0, 0.0, -2.0, 0.0, 0.0] + 0.3 * RNG.normal(size=(4, 10))
LASSO = least_squares_from_arrays(FEATURES, TARGETS, l1=L1)
MIXING = (np.eye(4) + np.roll(np.eye(4), 1, 0) + np.roll(np.eye(4), -1, 0)) / 3


def shrunk(x):
    return np.sign(x) * np.maximum(np.abs(x) - RATE * L1, 0)


def gradients(x):
    return np.einsum("imd,im->id", FEATURES, np.einsum("imd,id->im", FEATURES, x) - TARGETS) / 5


def objective(x):
    return np.mean((FEATURES @ x - TARGETS) ** 2) + L1 * np.abs(x).sum()


@pytest.fixture(scope="module")
def optimum():
    x = np.zeros(5)
    for _ in range(2000):
        x = shrunk(x - RATE * gradients(np.tile(x, (4, 1))).mean(0))
    return x


def run(algorithm, rounds, **options):
    record = decentral.Record(count=1, gradient_norm=True)
    stop = decentral.StopAtRounds(rounds)
    return decentral.simulate(LASSO, "ring", algorithm, stop=stop, record=record, **options)


@pytest.mark.slow
def test_the_optimum_is_that_of_proximal_gradient_descent(optimum):
    np.testing.assert_allclose(LASSO.optimum, optimum, atol=1e-13)
    assert np.count_nonzero(LASSO.optimum) == 2


@pytest.mark.slow
def test_the_optimum_with_unscaled_features_is_stationary():
    features = FEATURES * [1e3, 1.0, 1e-2, 1.0, 0.0]
    labels = np.sign(TARGETS)
    x = logistic_from_arrays(features, labels, l2=0.0, l1=0.01).optimum
    gradient = (
        np.einsum("imd,im->d", features, -labels / (1 + np.exp(labels * (features @ x)))) / 40
    )
    np.testing.assert_allclose(gradient[x != 0], -0.01 * np.sign(x[x != 0]), atol=1e-10)
    assert np.abs(gradient[x == 0]).max() <= 0.01


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_extra_follows_the_recursion_of_pg_extra(executor, optimum):
    previous = np.zeros((4, 5))
    half = MIXING @ previous - RATE * gradients(previous)
    x = shrunk(half)
    for _ in range(7):
        half += (
            MIXING @ x
            - (previous + MIXING @ previous) / 2
            - RATE * (gradients(x) - gradients(previous))
        )
        previous, x = x, shrunk(half)
    result = run(decentral.EXTRA(RATE), 8, executor=executor)
    np.testing.assert_allclose(result.final.x, x, atol=1e-13)
    assert result.metrics["suboptimality"][0, -1] == pytest.approx(
        objective(x.mean(0)) - objective(optimum)
    )


@pytest.mark.slow
def test_pg_extra_converges():
    metrics = run(decentral.EXTRA(), 500).metrics
    for name in ("suboptimality", "distance_to_optimum", "squared_gradient_norm"):
        assert abs(metrics[name][0, -1]) < 1e-13


@decentral.pytree
class ProximalSGD(decentral.Algorithm):
    proximal: Any = None

    def resolve(self, problem, environment):
        return dataclasses.replace(self, proximal=problem.proximal)

    def requirements(self, environment):
        return decentral.protocol.Requirements(patterns=("gradient",))

    def init(self, params, key):
        return params

    def update(self, state, gradient, key):
        return self.proximal(state - RATE * gradient, RATE)

    def eval_params(self, state):
        return state


@pytest.mark.slow
def test_own_algorithms_get_the_proximal_step(optimum):
    result = run(ProximalSGD(), 300, protocol=decentral.AllReduce())
    np.testing.assert_allclose(result.model(), optimum, atol=1e-12)


@pytest.mark.parametrize("algorithm", [decentral.D2(RATE), decentral.MSDA(), decentral.DPSGD(RATE)])
def test_algorithms_that_would_ignore_the_term_are_rejected(algorithm):
    with raises_invalid("problem.l1", "proximal"):
        run(algorithm, 2)
