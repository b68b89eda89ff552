"""Tuning and targets report what ordinary runs give."""

import json
from dataclasses import replace

import numpy as np
import pytest

import decentral
from tests.helpers.laws import (
    ALL,
    DUAL,
    LEARNING_RATE,
    PIPELINES,
    Draw,
    Run,
    assert_same_models,
    draw_run,
    having,
    quadratics,
)

pytestmark = pytest.mark.slow

TUNABLE = ALL - DUAL - {"adom", "dfa"}  # A comparison with DFA needs a baseline too.


def tuned(run: Run, rivals=None, **options) -> decentral.Comparison:
    entry = (run.algorithm, run.protocol) if run.protocol else run.algorithm
    methods = {"entry": entry} | (rivals or {})
    return decentral.compare(
        run.problem, run.graph, methods, cluster=run.cluster, stop=run.stop, **options
    )


def with_values(run: Run, values: dict) -> Run:
    """Apply the settings of a trial, which have dotted keys."""
    for key, value in values.items():
        part, _, name = key.partition(".")
        if part == "protocol":
            run = replace(run, protocol=(run.protocol or {}) | {name: value})
        elif name:
            run = run.with_algorithm(**{part: run.algorithm[part] | {name: value}})
        else:
            run = run.with_algorithm(**{key: value})
    return run


def assert_trials_equal_ordinary_runs(run: Run, tune: dict, folder) -> None:
    run, untuned = replace(run, executor="batched").accepted(record={"count": 8})
    target = float(untuned.metrics["loss"][0].mean())
    record = {"count": 8, "target": target, "target_metric": "loss"}
    tuned(run, tune=tune | {"seeds": 1}, record=record, out=folder)
    search = json.loads((folder / "tuning.json").read_text())
    trials = search["algorithms"]["entry"]["trials"]
    # Unstable steps amplify the rounding errors in which the two routes differ.
    limit = 2 * untuned.metrics["loss"][0].max()
    stable = [trial for trial in trials if (trial["final"][0] or np.inf) < limit]
    assert len(stable) > 1
    for trial in stable:
        result = with_values(run, trial["values"]).simulate(seeds=search["seeds"], record=record)
        assert trial["final"] == pytest.approx(result.metrics["loss"][:, -1], rel=1e-5)
        (time_s,) = result.time_to_target("loss", target)
        expected_s = None if np.isinf(time_s) else pytest.approx(time_s, rel=1e-5)
        assert trial["time_to_target_s"] == [expected_s]


@pytest.mark.law(TUNABLE, count=1, kept=[("demo", 1)])
def test_every_trial_of_a_search_equals_its_ordinary_run(draw, tmp_path):
    # The first eight trials differ only in their step size. A pipeline compiles each later one.
    trials = 8 if draw.method in PIPELINES else 12
    assert_trials_equal_ordinary_runs(draw_run(draw), {"auto": True, "trials": trials}, tmp_path)


@pytest.mark.parametrize(
    ("method", "settings", "tune"),
    [
        ("gossip", {}, {"rescale": ["none", "realized_rate"]}),
        ("streaming_diloco", {"delay": 1}, {"local_steps": [4, 8]}),
    ],
    ids=["rescale", "period"],
)
def test_trials_of_one_batch_keep_their_own_settings(method, settings, tune, tmp_path):
    run = draw_run(Draw(method, 0)).without("faults").with_algorithm(**settings)
    assert_trials_equal_ordinary_runs(replace(run, protocol=None), tune, tmp_path)


def other_protocol(protocol: decentral.Protocol) -> decentral.Protocol:
    """Return a protocol that differs from a default one in a setting that no search changes."""
    changes = {
        decentral.Poisson: {"exchanges_per_time_unit": 3.0},
        decentral.Rendezvous: {"exchanges_per_gradient": 3.0},
        decentral.Rounds: {"barrier": True},
        decentral.AllReduce: {"collective": "tree"},
        decentral.Overlapped: {"collective": "tree"},
        decentral.Federated: {"overlap": True},
        decentral.Mailbox: {"messages_per_gradient": 0.5},
    }
    if getattr(protocol, "concurrency", None):
        return replace(protocol, concurrency=2, quorum=2)
    return replace(protocol, **changes[type(protocol)])


@pytest.mark.law(TUNABLE - PIPELINES, count=1, kept=[("dadao", 0)])
def test_a_tuned_row_is_unchanged_by_rivals_of_another_kind_or_with_another_protocol(draw):
    run = replace(draw_run(draw).without("faults"), protocol=None, is_directed=False)
    options = {"tune": {"auto": True, "trials": 4, "seeds": 1}, "record": {"count": 1}}
    (alone,) = tuned(run, **options)
    if draw.method == "dadao":
        twin = run.with_algorithm(L_factor=4.0, mu_factor=0.5)
    else:
        twin = run.with_optimizer(learning_rate=LEARNING_RATE / 10)
    rivals = {
        "twin": (twin.algorithm, other_protocol(alone.algorithm.default_protocol(4))),
        "stranger": decentral.SGD(0.01) if draw.method == "dpsgd" else decentral.DPSGD(0.01),
    }
    among_rivals = tuned(run, rivals, **options)["entry"]
    assert among_rivals.info["tuned"] == alone.info["tuned"]
    assert_same_models(alone, among_rivals)


@pytest.mark.law(ALL - PIPELINES)
def test_the_time_to_a_target_agrees_with_dense_evaluations(draw):
    run = replace(draw_run(draw).without("faults"), executor="batched")
    # On IID data and with short steps, the error falls steadily, so the target is crossed once.
    problem = quadratics(order=(0, 0, 0, 0))
    if draw.method in having("optimizer") | having("learning_rate"):
        run = run.with_optimizer(learning_rate=LEARNING_RATE / 20)
    run, dense = run.accepted(problem=problem, stop=40.0, record={"count": 800})
    errors = dense.metrics["suboptimality"][0]
    target = max(errors.min(), errors[0] / 10) ** 0.7 * errors[0] ** 0.3
    (time_s,) = dense.time_to_target("suboptimality", target)
    for factor in (1.1, 10 ** draw.uniform("stop", 0.3, 2), 100):
        result = run.simulate(problem, stop=factor * time_s, record={"target": target})
        assert result.time_to_target("suboptimality", target)[0] == pytest.approx(time_s, rel=0.1)
