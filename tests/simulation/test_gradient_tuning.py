"""Tests of gradient-based tuning: hypergradients match finite differences, and the tuned values
improve the run.
"""

from __future__ import annotations

import numpy as np
import pytest

import decentral
from decentral import (
    A2CiD2,
    Gossip,
    Record,
    RunFailed,
    pytree,
)
from decentral.problem import from_sample_loss, quadratic
from decentral.protocol import Requirements
from decentral.topology import named
from tests.helpers.errors import raises_invalid
from tests.helpers.gradient_tuning import tune_by_gradient

N = 6
SGD = {"kind": "sgd", "learning_rate": 0.02, "momentum": 0.5}
RATE = ("optimizer.learning_rate",)
NOISY = quadratic(n=N, d=3, heterogeneity=1.0, noise=0.1, dtype="float64")


def tuned(algorithm, tune, protocol=None, problem=NOISY, **options):
    arguments = {"stop": 8.0, "steps": 3, "metric": "distance_to_optimum"} | options
    record = Record(count=1, evaluate=arguments["metric"] == "loss")
    return tune_by_gradient(
        problem, named("ring", n=N), algorithm, protocol, tune=tune, record=record, **arguments
    )


@pytest.mark.xslow
def test_the_tuned_values_improve_the_run():
    """The gradient matches finite differences in float64, and a run with the best values
    reproduces the best objective.
    """
    found = tuned(A2CiD2(optimizer=SGD), (*RATE, "eta", "alpha_tilde"), steps=12)
    assert found.gradient_error < 1e-8
    assert found.objective.shape == (13,)
    assert found.objective[found.best] == found.objective.min()
    assert found.improvement > 1.02
    for name, of in found.history.items():
        assert of[0] != of[found.best] == found.values[name]
    run = decentral.simulate(
        NOISY, named("ring", n=N), found.algorithm, stop=8.0, record=Record(count=1)
    )
    assert run.metrics["distance_to_optimum"][0, -1] == pytest.approx(
        found.objective.min(), rel=1e-9
    )


@pytest.mark.xslow
def test_where_a_run_diverges():
    """A divergence during tuning returns the best values so far.

    A divergence at the start raises an error with advice.
    """
    found = tuned(Gossip(optimizer=SGD | {"learning_rate": 1e-3}), RATE, step_size=1000.0, steps=12)
    assert len(found.objective) < 13
    assert np.isfinite(found.objective).all()
    with pytest.raises(RunFailed, match=r"= (nan|inf)"):
        tuned(Gossip(optimizer=SGD | {"learning_rate": 1e200}), RATE)


@pytest.mark.xslow
def test_a_square_root_at_0_has_no_finite_gradient():
    """One gradient entry is initially 0, and Adam takes the square root of its square."""
    data = {"y": np.random.default_rng(0).normal(size=(N, 5))}
    blind = from_sample_loss(
        lambda w, sample: (w[0] - sample["y"]) ** 2 + w[0] * w[1] ** 2, np.zeros(2), data
    )
    adam = {"kind": "adam", "learning_rate": 0.1}
    with pytest.raises(RunFailed, match="eps_root"):
        tuned(Gossip(optimizer=adam), RATE, problem=blind, metric="loss")
    found = tuned(Gossip(optimizer=adam | {"eps_root": 1e-12}), RATE, problem=blind, metric="loss")
    assert found.gradient_error < 1e-6


@pytree
class Hasty(Gossip):
    """A gossip algorithm whose required exchange rate grows with its step size."""

    def requirements(self, environment):
        return Requirements(exchanges_per_time_unit=2.0 * self.alpha)


@pytest.mark.slow
def test_errors_name_the_hyperparameter_that_cannot_be_tuned():
    ours, gossip = A2CiD2(optimizer=SGD), Gossip(optimizer=SGD)
    for algorithm, tune, options, rejected in (
        (ours, ("etta",), {}, raises_invalid("tune", "'eta'", got="etta")),
        (ours, ("order",), {}, raises_invalid("tune", got="order")),
        (
            Gossip(optimizer=SGD | {"momentum": None}),
            ("optimizer.momentum",),
            {},
            raises_invalid("tune", got="optimizer.momentum"),
        ),
        (
            Gossip(optimizer=SGD | {"momentum": 0.0}),
            ("optimizer.momentum",),
            {},
            raises_invalid("tune", 0, 1),
        ),
        (
            Gossip(optimizer=SGD | {"learning_rate": 0.0}),
            RATE,
            {},
            raises_invalid("tune", "learning_rate", 0),
        ),
        (ours, ("eta", "eta"), {}, raises_invalid("tune", got=("eta", "eta"))),
        (ours, "eta", {}, raises_invalid("tune", got="eta")),
        (Hasty(optimizer=SGD), ("alpha",), {}, raises_invalid("tune", got="alpha")),
        (gossip, ("alpha",), {"metric": "los"}, raises_invalid("metric", got="los")),
        (gossip, ("alpha",), {"steps": 0}, raises_invalid("steps", got=0)),
        (gossip, ("alpha",), {"step_size": 0.0}, raises_invalid("step_size")),
    ):
        with rejected:
            tuned(algorithm, tune, **options)
