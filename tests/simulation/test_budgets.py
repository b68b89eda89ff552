"""Budgets and axes in samples, epochs and tokens, and the default metrics of a run that has only
a validation loss.
"""

from __future__ import annotations

import json

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral import (
    Comparison,
    Gossip,
    Problem,
    Record,
    StopAtEpochs,
    StopAtSamples,
    StopAtTokens,
    simulate,
)
from decentral.cli.main import main
from decentral.problem import Tokens, least_squares_from_arrays, quadratic
from tests.helpers.errors import raises_invalid

RING = decentral.topology.named("ring", n=4)
X = np.random.default_rng(0).normal(size=(4, 50, 2))


def regression(sizes=(50,) * 4, **options):
    features = [x[:size] for x, size in zip(X, sizes, strict=True)]
    return least_squares_from_arrays(
        features, [x.sum(1) for x in features], dtype="float32", **options
    )


def bigram_model():
    """Return a problem with 200 samples of 8 tokens, and 10 samples per gradient."""

    def loss(params, state, batch, key):
        return optax.softmax_cross_entropy_with_integer_labels(
            params[batch[0]], batch[1]
        ).mean(), state

    tokens = Tokens(np.arange(1601) % 7, 8)
    return Problem.from_loss(
        loss, jnp.zeros((7, 7)), tokens, n=4, batch_size=5, accumulate=2, validation=tokens
    )


def gossip(learning_rate):
    return Gossip(optimizer={"kind": "sgd", "learning_rate": learning_rate})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stop", "trace", "samples"),
    [
        (StopAtEpochs(1.1), True, 220),
        (StopAtSamples(221), True, 222),
        ({"kind": "epochs", "epochs": 1.1}, False, 220),
    ],
)
def test_a_run_ends_with_the_gradient_that_uses_up_its_budget(stop, trace, samples):
    result = simulate(
        regression(batch_size=2), RING, gossip(0.1), stop=stop, record=Record(count=2, trace=trace)
    )
    assert result.metrics["samples"][0, -1] == samples


@pytest.mark.slow
@pytest.mark.parametrize(
    ("problem", "stop", "error"),
    [
        (
            lambda: quadratic(n=4, d=2, dtype="float32"),
            StopAtEpochs(1),
            raises_invalid("stop.epochs"),
        ),
        (regression, StopAtTokens(1e3), raises_invalid("stop.tokens", "tokens_per_sample")),
        (
            lambda: [regression((size,) * 4, batch_size=1) for size in (50, 25)],
            StopAtEpochs(1),
            raises_invalid("stop.epochs", 100, 200),
        ),
        (regression, StopAtEpochs(1e12), raises_invalid("stop.epochs")),
        (regression, {"kind": "tokens", "tokens": 0}, raises_invalid("stop.tokens", got=0)),
    ],
)
def test_a_budget_without_a_number_of_gradients_is_rejected(problem, stop, error):
    with error:
        simulate(problem(), RING, gossip(0.1), stop=stop, seeds=2)


@pytest.fixture(scope="module")
def runs():
    problem, options = (
        bigram_model(),
        {"cluster": {"compute": {"kind": "constant", "mean_s": 900.0}}},
    )
    results = [
        simulate(
            problem,
            RING,
            gossip(rate),
            stop=StopAtTokens(4000),
            record=Record(count=5),
            name=name,
            **options,
        )
        for name, rate in (("slow", 0.5), ("fast", 2.0))
    ]
    return Comparison(results)


@pytest.mark.slow
def test_tokens_and_epochs_are_axes(runs):
    result = runs["slow"]
    metrics, level = result.metrics, result.metrics["validation_loss"][0, -1]
    assert (metrics["gradients"][0, -1], metrics["tokens"][0, -1], metrics["epochs"][0, -1]) == (
        50,
        4000,
        2.5,
    )
    row, *_ = json.loads(runs.table(format="json", target=level))
    assert {"tokens_to_target", "epochs_to_target"} <= set(row)
    seconds, hours = (
        result.time_to_target("validation_loss", level, axis=axis) for axis in ("seconds", "hours")
    )
    assert hours == pytest.approx(seconds / 3600)
    assert np.isfinite(result.time_to_target("validation_loss", np.log(6.9), axis="tokens")).all()
    assert decentral.resume(result, stop=StopAtTokens(4800)).metrics["epochs"][0, -1] == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("against", "metric", "unit"),
    [("hours", "time_s", 3600), ("minutes", "time_s", 60), ("tokens", "tokens", 1)],
)
def test_plots_against_hours_and_tokens(runs, against, metric, unit):
    (axes,) = runs.plot("validation_loss", against=against).axes
    for line, result in zip(axes.lines, runs, strict=True):
        np.testing.assert_allclose(line.get_xdata(), result.metrics[metric][0] / unit)
    assert axes.get_yscale() == "linear"


@pytest.mark.slow
def test_the_validation_loss_is_the_default_metric(runs, tmp_path):
    slow = runs["slow"]
    assert "loss" not in slow.metrics
    assert np.isnan(slow.metrics["batch_loss"][0, 0])
    assert "time to validation loss" in runs.table("time_s_to_target", target=1.0)
    loaded = decentral.load(runs.save(tmp_path / "run"))
    first_panel = loaded.plot(against="hours").axes[0]
    np.testing.assert_array_equal(
        first_panel.lines[0].get_ydata(), slow.metrics["validation_loss"][0]
    )
    assert "LOSS" in loaded.table(names={"validation_loss": "LOSS"}).splitlines()[0]
    assert "validation_loss" in loaded.table(format="csv").splitlines()[0]
    for text in (loaded.table(format="json"), (tmp_path / "run" / "summary.json").read_text()):
        json.loads(text, parse_constant=pytest.fail)
    assert main(["report", str(tmp_path / "run")]) == 0
