"""The quality of the workers' own models, for a model of the user."""

import json

import numpy as np
import pytest

import decentral
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.slow

CENTERS = np.array([-2.0, 0.0, 2.0, 4.0])
METHODS = {"dpsgd": decentral.DPSGD(0.2), "local": decentral.LocalSGD(0.2, local_steps=5)}


def loss(params, batch):
    return ((params - batch) ** 2).mean()


def workers_loss(result):
    return np.mean([loss(result.model(worker=worker), CENTERS) for worker in range(4)])


@pytest.fixture(scope="module")
def problem():
    return decentral.Problem.from_loss(loss, np.full(1, 9.0), CENTERS.reshape(4, 1, 1))


@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_the_table_has_the_workers_of_the_last_evaluation(problem, executor):
    options = {"stop": 8.0, "record": {"count": 4}, "executor": executor}
    runs = decentral.compare(problem, "ring", METHODS, **options)
    assert np.isnan(runs["dpsgd"].metrics["loss_workers"][0, :-1]).all()
    gossip, local = json.loads(runs.table(["loss_workers"], format="json"))
    assert gossip["loss_workers"]["mean"] == pytest.approx(workers_loss(runs["dpsgd"]))
    assert local["loss_workers"]["mean"] == pytest.approx(loss(runs["local"].model(), CENTERS))
    assert "workers' loss" in runs.table()
    assert "workers' loss" not in runs.only("local").table()
    with raises_invalid("target_metric", "only at the end"):
        runs.table(target=10.0, target_metric="loss_workers")


def test_a_target_on_the_workers_judges_a_global_model_by_that_model(problem):
    record = decentral.Record(count=8, spacing="linear", target=10.0, target_metric="loss_workers")
    runs = decentral.compare(problem, "ring", METHODS, stop=8.0, record=record)
    times_s = {run.name: run.info["to_target"]["time_s"]["mean"] for run in runs.values()}
    assert runs["dpsgd"].time_to_target("loss", 10.0) < times_s["dpsgd"] < 5
    assert runs["local"].metrics["loss_workers"][0, 4] < 10
    assert times_s["local"] == 5
    curve, *_ = runs.only("local").plot("loss_workers").axes[0].lines
    np.testing.assert_array_equal(curve.get_ydata(), runs["local"].metrics["loss"][0])


def test_the_last_evaluation_moves_when_a_run_is_stopped_and_continued(problem):
    def stop_halfway(evaluation):
        if evaluation.metrics["time_s"][0] == 4:
            raise decentral.StopRun

    arguments = problem, "ring", METHODS["dpsgd"]
    options = {"stop": 8.0, "record": {"count": 4}}
    stopped = decentral.simulate(*arguments, callback=stop_halfway, **options)
    continued = decentral.simulate(*arguments, resume_from=stopped, **options)
    for result in (stopped, continued):
        *earlier, last = result.metrics["loss_workers"][0]
        assert np.isnan(earlier).all()
        assert last == pytest.approx(workers_loss(result))


@pytest.mark.slow
def test_default_views_show_that_training_alone_fails():
    # Alone, each worker ends at its own center. Their mean, which no worker has, is the optimum.
    centers = np.array([0.0, 2, 0, 2]).reshape(4, 1, 1)

    def evaluate(x, batch):
        return {"loss": ((x - batch) ** 2).mean() / 2, "accuracy": (abs(x - batch) < 1.5).mean()}

    problem = decentral.Problem.from_loss(
        lambda x, batch: evaluate(x, batch)["loss"],
        np.zeros(1),
        centers,
        validation=centers[:, 0],
        evaluate=evaluate,
    )
    protocol = decentral.Poisson(exchanges_per_time_unit=0.0)
    alone = decentral.simulate(problem, "ring", decentral.Gossip(0.5), protocol, stop=60.0)
    study = decentral.concat({0: alone}, name="rate")
    assert study.table(against="rate") == study.table("validation_loss_workers", against="rate")
    assert study.plot(against="rate").axes[0].lines[0].get_ydata() == pytest.approx([1.0])
    assert "workers' validation accuracy" in decentral.Comparison([alone]).table()
    assert "validation_accuracy_workers" in str(alone)
