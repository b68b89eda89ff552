"""Schedules that follow the progress of a run, instead of the updates of one optimizer."""

from functools import partial

import jax
import numpy as np
import pytest

import decentral as dc
from decentral.optimizer import LearningRateSchedule
from tests.helpers.errors import raises_invalid

RECORD = dc.Record(count=1)
UNEQUAL = dc.Cluster(speeds=[1.0, 0.5, 0.3, 0.8], links=dc.Links(latency_s=0.3))
X = np.random.default_rng(0).normal(size=(48, 3))


def regression(n, **options):
    """Return a problem with 48 samples in batches of 4, so that an epoch has 12 gradients."""

    def loss(params, batch):
        return ((batch @ params - 1) ** 2).mean()

    return dc.Problem.from_loss(loss, np.zeros(3), X, n=n, batch_size=4, dtype="float64", **options)


def sgd(**schedule):
    return {"kind": "sgd", "learning_rate": 0.05, "schedule": schedule}


def trained(problem, method, protocol=None, **options):
    return dc.simulate(problem, "complete", method, protocol, record=RECORD, **options).model()


@pytest.mark.slow
@pytest.mark.sample("gradients-4", "tokens-80")
@pytest.mark.parametrize(
    ("unit", "per_update"),
    [("gradients", 4), ("samples", 16), ("epochs", 1 / 3), ("tokens", 80), ("budget", 1 / 12)],
)
def test_under_an_all_reduce_every_unit_is_a_multiple_of_updates(unit, per_update):
    problem, stop = regression(4, tokens_per_sample=5), dc.StopAtGradients(48)
    in_updates = sgd(kind="cosine", steps=12, warmup_steps=3)
    in_unit = sgd(kind="cosine", unit=unit, steps=12 * per_update, warmup_steps=3 * per_update)
    expected, actual = (
        trained(problem, dc.SGD(optimizer), stop=stop) for optimizer in (in_updates, in_unit)
    )
    np.testing.assert_allclose(actual, expected, rtol=1e-12)


@pytest.mark.slow
@pytest.mark.sample("Gossip-batched", "LocalSGD-sequential")
@pytest.mark.parametrize("executor", ["batched", "sequential"])
@pytest.mark.parametrize("method", [dc.Gossip, dc.ACCO, dc.LocalSGD])
def test_unequal_workers_all_stop_learning_at_the_same_simulated_second(method, executor):
    optimizer = sgd(kind="step", unit="seconds", milestones=[9.5], decay=0.0)
    options = {
        "cluster": UNEQUAL,
        "executor": executor,
        "record": dc.Record(times_s=[5.0, 30.0, 60.0]),
    }
    protocol = dc.Rounds(local_steps=2) if method is dc.LocalSGD else None
    losses = dc.simulate(
        regression(4), "ring", method(optimizer), protocol, stop=60.0, **options
    ).metrics["loss"][0]
    assert losses[1] < 0.999 * losses[0]
    assert losses[2] == pytest.approx(losses[1], rel=1e-12)


@pytest.mark.slow
def test_acco_completes_a_schedule_of_the_budget_and_warns_of_one_in_updates():
    def constant_slope(params, batch):
        return params.sum()

    problem = dc.Problem.from_loss(
        constant_slope, np.zeros(1), X, n=4, batch_size=4, dtype="float64"
    )
    options = {
        "cluster": dc.Cluster(links=dc.Links(latency_s=2.0)),
        "stop": dc.StopAtGradients(1600),
        "record": RECORD,
    }
    with pytest.warns(dc.errors.RunWarning, match="schedule ends after 200"):
        dc.simulate(problem, "complete", dc.ACCO(sgd(kind="cosine", steps=200)), **options)
    result = dc.simulate(problem, "complete", dc.ACCO(sgd(kind="cosine", unit="budget")), **options)
    # Each update subtracts its learning rate, and a complete cosine has the mean 1/2. Reading it at
    # the start of each of about 35 updates adds 0.02.
    assert -result.model()[0] / (0.05 * result.metrics["updates"][0, -1]) == pytest.approx(
        0.52, abs=0.01
    )


@pytest.mark.xslow
@pytest.mark.parametrize("name", ["DiLoCo", "LocalSGD", "GPipe"])
def test_on_unequal_workers_a_schedule_in_gradients_follows_the_index_of_the_step(name, tmp_path):
    def method(unit, gradients_per_update):
        optimizer = sgd(kind="linear", unit=unit, steps=12 * gradients_per_update)
        if name == "DiLoCo":
            return dc.DiLoCo(0.05, outer_optimizer=optimizer, local_steps=2)
        return (
            dc.LocalSGD(optimizer, local_steps=3)
            if name == "LocalSGD"
            else dc.GPipe(optimizer, accumulate=2)
        )

    problem = dc.problem.mlp(4, hidden=(4,), batch_size=4, dtype="float64")
    per_update = 8 if name == "DiLoCo" else 4
    options = {"cluster": UNEQUAL, "record": RECORD, "stop": dc.StopAtGradients(12 * per_update)}
    expected = dc.simulate(problem, "complete", method("updates", 1), **options)
    # The events alone must suffice, also after they were saved.
    expected.trace.save(tmp_path / "trace.npz")
    actual = dc.replay(
        dc.Trace.load(tmp_path / "trace.npz"),
        problem,
        method("gradients", per_update),
        record=RECORD,
    )
    jax.tree.map(partial(np.testing.assert_allclose, rtol=1e-10), actual.model(), expected.model())


@pytest.mark.xslow
def test_both_halves_of_an_update_of_acco_have_one_rate():
    """Every gradient is 1, so the estimate of the next parameters is exact if both halves
    have the same rate.
    """
    problem = dc.Problem.from_loss(
        lambda params, batch: params.sum(), np.zeros(1), X, n=4, dtype="float64"
    )
    record = dc.Record(events=range(1, 12), states=True, evaluate=False)
    method = dc.ACCO(sgd(kind="linear", unit="budget"))
    result = dc.simulate(
        problem, "complete", method, cluster=UNEQUAL, stop=dc.StopAtGradients(40), record=record
    )
    points = {int(state.algorithm.rounds[0]): state.algorithm.ahead for state in result.states}
    assert points[2] != points[4]
    np.testing.assert_allclose([points[1], points[3]], [points[2], points[4]], rtol=1e-12)


@pytest.mark.slow
def test_under_a_deadline_all_workers_have_one_rate_in_a_round():
    problem = dc.Problem.from_loss(
        lambda params, batch: params.sum(), np.zeros(1), X, n=2, dtype="float64"
    )
    method = dc.LocalSGD(sgd(kind="linear", unit="budget"))
    options = {"cluster": dc.Cluster(speeds=(1.0, 3.0)), "stop": dc.StopAtGradients(8)}
    # Each of two rounds has 1 and 3 steps, at the factors 1 and 1/2.
    assert trained(problem, method, dc.Rounds(round_s=1.1), **options) == pytest.approx(
        -0.05 * 2 * 1.5
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*was ever applied")
def test_workers_that_are_down_do_not_advance_a_schedule():
    problem = dc.Problem.from_loss(
        lambda params, batch: params.sum(), np.zeros(1), X, n=4, dtype="float64"
    )
    method = dc.LocalSGD(sgd(kind="linear", unit="budget"), local_steps=4)
    cluster = dc.Cluster(faults=dc.Faults(down=((2, 0.01, 1e9), (3, 0.01, 1e9))))
    factors = 1 - np.arange(8) / 8
    model = trained(problem, method, cluster=cluster, stop=dc.StopAtGradients(16))
    assert model == pytest.approx(-0.05 * factors.sum())


SCHEDULE = {"kind": "cosine", "unit": "epochs", "steps": 3, "warmup_steps": 0.5}
OPTIMIZER = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.5, "schedule": SCHEDULE}


@pytest.mark.slow
@pytest.mark.sample("A2CiD2", "FedBuff", "EXTRA")
@pytest.mark.parametrize(
    "method",
    [
        dc.A2CiD2(OPTIMIZER),
        dc.DiLoCo(0.05, outer_optimizer=OPTIMIZER, local_steps=2),
        dc.FedBuff(OPTIMIZER, local_steps=2),
        dc.GradientTracking(OPTIMIZER),
        dc.EXTRA(0.05, schedule=SCHEDULE),
        dc.D2(0.05, schedule=SCHEDULE),
        dc.LTADMM(0.05, schedule=SCHEDULE),
        dc.QuasiGlobalMomentum(0.05, schedule=SCHEDULE),
    ],
    ids=lambda method: type(method).__name__,
)
def test_both_executors_follow_the_same_schedule_for_each_seed(method):
    problem = regression(4)
    options = {"cluster": UNEQUAL, "stop": dc.StopAtEpochs(4), "record": RECORD}
    batched = dc.simulate(problem, "ring", method, seeds=[0, 1], executor="batched", **options)
    sequential = dc.simulate(problem, "ring", method, seeds=[1], executor="sequential", **options)
    losses = batched.metrics["loss"]
    assert losses[1, -1] < losses[1, 0]
    np.testing.assert_allclose(sequential.metrics["loss"][0], losses[1], rtol=1e-10)


@pytest.mark.slow
@pytest.mark.sample("LTADMM", "QuasiGlobalMomentum")
@pytest.mark.parametrize("method", [dc.EXTRA, dc.D2, dc.LTADMM, dc.QuasiGlobalMomentum])
def test_a_method_without_an_optimizer_stops_learning_once_its_schedule_is_zero(method):
    frozen = method(
        0.01, schedule={"kind": "step", "unit": "budget", "milestones": [0.3], "decay": 0.0}
    )
    result = dc.simulate(regression(4), "ring", frozen, stop=40.0, record=dc.Record(count=2))
    first, middle, last = result.metrics["loss"][0]
    assert middle < first
    assert last == pytest.approx(middle, rel=1e-12)
    with raises_invalid("algorithm.schedule.unit"):
        method(0.05, schedule={"kind": "cosine", "steps": 10})


@pytest.mark.xslow
def test_a_pipeline_counts_each_batch_once():
    problem = dc.problem.mlp(3, hidden=(4, 4), batch_size=16, dtype="float64")
    optimizer = sgd(kind="step", unit="samples", milestones=[160], decay=0.0)
    # A fast first stage, or one with a single stream, would have more batches in flight.
    protocol = dc.Pipeline(forward=1.0, streams=2)
    options = {"stop": dc.StopAtSamples(320), "record": dc.Record(count=20)}
    result = dc.simulate(problem, "path", dc.PETRA(optimizer), protocol, **options)
    losses, samples = result.metrics["loss"][0], result.metrics["samples"][0]
    assert 160 <= samples[np.flatnonzero(np.diff(losses))[-1] + 1] <= 192


@pytest.mark.slow
def test_a_longer_run_cannot_continue_a_schedule_of_the_budget():
    problem = regression(4)

    def run(unit, steps, stop, **options):
        method = dc.Gossip(sgd(kind="linear", unit=unit, steps=steps))
        return dc.simulate(problem, "ring", method, stop=stop, record=RECORD, **options)

    with pytest.warns(dc.errors.RunWarning, match="schedule ends after 6"):
        first_half = run("epochs", 6, 10.0)
    continued = run("epochs", 6, 20.0, resume_from=first_half)
    np.testing.assert_allclose(continued.model(), run("epochs", 6, 20.0).model(), rtol=1e-12)
    with raises_invalid("resume_from", "budget"):
        run("budget", 1, 20.0, resume_from=run("budget", 1, 10.0))


@pytest.mark.slow
def test_bad_units_are_rejected():
    with raises_invalid("optimizer.schedule.unit", "'epochs'", got="epoch"):
        LearningRateSchedule("cosine", unit="epoch", steps=1)
    with raises_invalid("optimizer.schedule.milestones", got=150):
        LearningRateSchedule("step", unit="budget", milestones=[150])
    with raises_invalid("optimizer.schedule.unit", "tokens"):
        trained(regression(4), dc.Gossip(sgd(kind="cosine", unit="tokens", steps=9)), stop=5.0)
    mixed = dc.DiLoCo(sgd(kind="cosine", unit="budget"), outer_optimizer=OPTIMIZER)
    with raises_invalid("optimizer.schedule.unit", "budget", "epochs"):
        trained(regression(4), mixed, stop=500.0)
