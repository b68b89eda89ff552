"""Tests of distributed ridge classification on optical features, by averaging and by gossip."""

import numpy as np
import pytest
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

from decentral import DPSGD, Record, Rounds, simulate
from decentral.experiment.spec import load_spec
from decentral.topology import named
from paper_figures.optical._one_shot_ridge import ridge_across_workers
from paper_figures.optical._ridge_problem import random_features
from tests.helpers.errors import raises_invalid


@pytest.mark.slow
def test_what_eight_workers_may_average():
    """Averaging predictions across private OPUs is as accurate as averaging weights with a shared OPU.

    Averaging weights across private OPUs is worse than a single worker.
    """
    x, labels = load_digits(return_X_y=True)
    parts = train_test_split(x, labels, test_size=0.3, random_state=0, stratify=labels)
    train, test = parts[::2], parts[1::2]
    found = ridge_across_workers(train, test, 8, components=512)
    assert found["central"] >= found["shared, weights"] > found["single"] + 0.02
    assert found["private, predictions"] == pytest.approx(found["shared, weights"], abs=0.02)
    assert found["private, weights"] < found["single"] - 0.2
    alone = ridge_across_workers(train, test, 1, components=64)
    assert alone["private, weights"] == pytest.approx(alone["central"])


@pytest.mark.slow
def test_the_problem_with_shared_and_with_private_opus():
    """With private OPUs, worker i's features come from device i, and the validation features exist for every device."""
    options = {"components": 16, "dtype": "float64"}
    shared, private = (random_features(3, units=units, **options) for units in ("shared", "private"))
    assert shared.validation["features"].shape[1:] == (1, 17)
    assert private.validation["features"].shape[1:] == (3, 17)
    first, other = (np.asarray(p.shards["samples"]["features"]) for p in (shared, private))
    np.testing.assert_array_equal(first[0], other[0])
    assert np.abs(first[1] - other[1]).max() > 0.01
    np.testing.assert_array_equal(first[..., -1], 1)
    params = np.random.default_rng(0).standard_normal((17, 10))
    each = [
        random_features(3, **options).evaluate(
            params, {**private.validation, "features": private.validation["features"][:, [i]]}
        )
        for i in range(3)
    ]
    for name in ("accuracy", "loss"):
        expected = np.mean([value[name] for value in each])
        assert private.evaluate(params, private.validation)[name] == pytest.approx(expected)


@pytest.mark.slow
def test_gossip_reaches_consensus_and_private_matrices_make_it_worthless():
    found = {}
    for units in ("shared", "private"):
        problem = random_features(4, components=64, units=units)
        algorithm = DPSGD({"kind": "sgd", "learning_rate": 0.1, "momentum": 0.9})
        result = simulate(
            problem, named("complete", n=4), algorithm, Rounds(), stop=100.0, record=Record(count=2)
        )
        found[units] = result.metrics["validation_accuracy"][0, -1]
        assert result.metrics["consensus_distance"][0, -1] < 0.05
    assert found["shared"] > found["private"] + 0.1


@pytest.mark.slow
def test_specs_know_the_problem():
    spec = load_spec("optical/ridge", overrides=["problem.units=private", "problem.components=8"], smoke=True)
    assert spec.problem_of(0).name == "random_features, private"
    with raises_invalid("problem.units"):
        random_features(2, units="nothing")
