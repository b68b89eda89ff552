"""A schedule in plain Python covers the whole run, or the run is refused."""

import numpy as np
import pytest

import decentral as dc
from decentral.optimizer import LearningRateSchedule
from tests.helpers.errors import raises_invalid

SETTINGS = {"drop": 3}


def stepped(step):
    return 0.1 if step < SETTINGS["drop"] else 0.02


def trained(optimizer, steps, method=dc.SGD, graph="complete", **options):
    problem = dc.problem.quadratic(n=2, d=2)
    stop, record = dc.StopAtGradients(2 * steps), dc.Record(count=1)
    return dc.simulate(problem, graph, method(optimizer), stop=stop, record=record, **options)


def test_a_function_with_a_branch_gives_its_rates():
    schedule = LearningRateSchedule(stepped, every=2)
    np.testing.assert_allclose(schedule(np.array([0, 5, 6, 10**4])), [0.1, 0.1, 0.02, 0.02])


def test_a_function_that_can_be_traced_stays_as_it_is():
    def traced(step):
        return 1 / (1 + step)

    assert LearningRateSchedule(traced).kind is LearningRateSchedule(traced, every=1).kind is traced


@pytest.mark.slow
@pytest.mark.sample("6-sgd", "600-clients")
@pytest.mark.parametrize("method", ["sgd", "clients"])
@pytest.mark.parametrize("steps", [6, 600, 140_000])
def test_the_table_covers_a_run_of_any_length(steps, method, monkeypatch):
    monkeypatch.setitem(SETTINGS, "drop", steps - 2)
    schedule = {"kind": "step", "milestones": [steps - 2], "decay": 0.2}
    options = {}
    if method == "clients":
        schedule["milestones"] = [2 * steps - 2]
        SETTINGS["drop"] = 2 * steps - 2
        options = {
            "method": lambda each: dc.FedAvg(each, local_steps=2, clients=1),
            "graph": "star",
        }
    expected = trained({"learning_rate": 0.1, "schedule": schedule}, steps, **options)
    np.testing.assert_allclose(trained(stepped, steps, **options).model(), expected.model(), 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "cause"),
    [
        (lambda step: [0.1, 0.1, 0.1, 0.1][step], "IndexError"),
        (lambda step: 0.1 if step < 4 else -1, "-1"),
    ],
)
def test_a_schedule_that_ends_before_the_run_is_refused(function, cause):
    with raises_invalid("optimizer.schedule", "5 rates", "step 4", cause):
        trained(function, 5)
    assert np.isfinite(trained(function, 4).model()).all()


@pytest.mark.parametrize(
    ("schedule", "name"),
    [
        ({"kind": lambda step: "high" if step else "low"}, "optimizer.schedule"),
        ({"kind": stepped, "every": 0}, "optimizer.schedule.every"),
        ({"kind": stepped, "every": "batch"}, "optimizer.schedule.every"),
        ({"kind": stepped, "unit": "epochs"}, "optimizer.schedule"),
    ],
)
def test_what_is_no_schedule_is_refused_at_once(schedule, name):
    with raises_invalid(name):
        dc.Optimizer("sgd", learning_rate=0.1, schedule=schedule)
