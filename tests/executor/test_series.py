"""A serial plan gives the results of waves, and each run is executed in the way that suits it."""

import dataclasses

import jax
import numpy as np
import pytest

import decentral as dc
from decentral.simulation.api import prepare, setup_of
from decentral.simulation.driver import run_to_end
from decentral.simulation.unroll import Unroll
from tests.helpers import models
from tests.helpers.series import in_series

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::decentral.RunWarning")]
N = 6
MOMENTUM = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.5}
CLUSTER = {
    "compute": {"kind": "log_normal", "mean_s": 1.0},
    "links": {"latency_s": 0.3},
    "faults": {"crash_every_s": 15.0, "down_s": 2.0},
}
METHODS = {
    "fedavg": dc.FedAvg(MOMENTUM, local_steps=3, clients=3),
    "fedbuff": dc.FedBuff(MOMENTUM, local_steps=3, buffer=2, compressor="int8"),
    "diloco": dc.DiLoCo(MOMENTUM, local_steps=3),
    "a2cid2": dc.A2CiD2(0.05),
}


@pytest.fixture(scope="module")
def problem():
    return dc.problem.quadratic(n=N, d=3, noise=0.3, heterogeneity=1.0)


def options(stop_s=30.0, **record):
    return {"cluster": CLUSTER, "stop": stop_s, "seeds": 2, "record": {"count": 3} | record}


def run(problem, method, **arguments):
    return dc.simulate(problem, "complete", method, **options() | arguments)


def assert_same_run(result, expected, rtol=1e-10):
    for name, values in expected.metrics.items():
        np.testing.assert_allclose(result.metrics[name], values, rtol, 1e-3 * rtol, err_msg=name)


@pytest.mark.parametrize("name", METHODS)
def test_events_in_series_give_the_results_of_waves(problem, name):
    with in_series():
        serial = run(problem, METHODS[name])
    assert_same_run(serial, run(problem, METHODS[name]))


def test_running_statistics_and_schedules_pass_through_a_series():
    optimizer = MOMENTUM | {"schedule": {"kind": "cosine", "unit": "budget"}}
    fedavg = dataclasses.replace(METHODS["fedavg"], optimizer=optimizer)
    with in_series():
        serial = run(models.network(N), fedavg, executor="batched")
    assert_same_run(serial, run(models.network(N), fedavg, executor="sequential"), rtol=1e-5)


@pytest.mark.parametrize("name", ["fedavg", "diloco"])
def test_a_series_can_be_extended_and_streamed(problem, name, monkeypatch):
    with in_series():
        whole = run(problem, METHODS[name])
        begun = run(problem, METHODS[name], **options(10.0, count=1))
        assert_same_run(run(problem, METHODS[name], resume_from=begun), whole, rtol=0)
        monkeypatch.setattr("decentral.trace.stream.window_events", lambda workers: 64)
        streamed = run(problem, METHODS[name], **options(trace=False))
    assert "waves" not in streamed.info
    assert_same_run(streamed, whole)


@pytest.mark.parametrize("was_serial", [False, True])
def test_a_checkpoint_between_two_evaluations_resumes(problem, was_serial, monkeypatch):
    for name in ("CHUNK_EVENTS", "SHORTEST_CHUNK_EVENTS"):
        monkeypatch.setattr(f"decentral.executor.batched.executor.{name}", 64)
    with in_series(was_serial):
        first = prepare(problem, "complete", METHODS["fedavg"], **options())
    while first.next_piece < 2 or first.is_paused:
        first.step()
    checkpoint = {name: np.array(array) for name, array in first.snapshot().items()}
    with in_series():
        second = prepare(problem, "complete", METHODS["fedavg"], **options())
    second.restore(checkpoint)
    assert_same_run(run_to_end(second), run_to_end(first), rtol=0)


def test_a_run_with_a_serial_plan_can_be_differentiated(problem):
    def derivative():
        unroll = Unroll(prepare(problem, "complete", METHODS["fedavg"], **options(10.0)))

        def loss(rate):
            algorithm = jax.tree.map(lambda leaf: rate * leaf, unroll.algorithm)
            return unroll.values(algorithm, unroll.start(algorithm), "loss")[-1].mean()

        return float(jax.grad(loss)(1.0))

    with in_series():
        serial = derivative()
    assert serial == pytest.approx(derivative(), rel=1e-9)
    assert serial != 0


def test_the_trials_of_a_search_can_run_in_series(problem):
    def tuned():
        tune = {"learning_rate": [0.003, 0.05, 3.0], "seeds": 1}
        return dc.compare(problem, "complete", [METHODS["fedavg"]], tune=tune, **options())[0]

    with in_series():
        serial = tuned()
    assert_same_run(serial, tuned())


# -- the choice ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "d", "seeds", "is_serial"),
    [
        ("fedavg", 2**8, 1, True),
        ("fedavg", 2**8, 2, False),
        ("fedbuff", 2**9, 2, True),
        ("diloco", 2**14, 1, False),
        ("diloco", 2**15, 3, True),
        ("a2cid2", 2**15, 1, False),
    ],
)
def test_clients_and_large_local_steps_run_in_series(method, d, seeds, is_serial):
    problem = dc.problem.quadratic(n=N, d=d, structure="diagonal")
    setup = setup_of(problem, "complete", METHODS[method], stop=10.0, seeds=seeds)
    assert (setup.executor, setup.is_serial) == ("batched", is_serial)


DEEP = {"kind": "mlp", "data": "clusters", "hidden": [4], "blocks": 4, "batch_size": 2, "seed": 0}
"""A network of 12 tensors, whose batches pay from 4,800 events on."""
RING = {"kind": "ring", "n": 4}


def executor(problem=DEEP, method=None, topology=RING, **options):
    options = {"record": {"count": 1}} | options
    return setup_of(problem, topology, method or dc.LocalSGD(0.05), **options).executor


def test_a_network_is_batched_once_its_gradients_repay_the_compilation():
    assert executor(stop=900.0) == executor(stop=dc.StopAtGradients(3600)) == "sequential"
    assert executor(stop=1300.0) == executor(stop=650.0, seeds=2) == "batched"
    assert executor(stop=1.0, executor="batched") == "batched"
    assert executor(DEEP | {"blocks": 3}, stop=1.0) == "batched"


def test_exchanges_and_evaluations_count_like_gradients():
    def of_gossip(exchanges=1.0, **options):
        protocol = {"kind": "poisson", "exchanges_per_time_unit": exchanges}
        return executor(method=dc.Gossip(0.05), protocol=protocol, stop=100.0, **options)

    assert of_gossip() == of_gossip(record={"count": 100, "workers": 0}) == "sequential"
    assert of_gossip(exchanges=30.0) == of_gossip(record={"count": 300, "workers": 4}) == "batched"
    assert executor(stop=1.0, record={"trace": False}, may_stream=True) == "batched"
    assert executor(topology=RING | {"n": 64}, stop=1.0, record={"count": 100}) == "batched"


@pytest.mark.parametrize("in_folder", [False, True])
def test_a_longer_run_keeps_the_executor_with_which_it_began(in_folder, tmp_path):
    result = None
    for stop_s in (100.0, 1300.0):
        options = {"stop": stop_s, "record": {"count": 2}}
        if in_folder:
            (result,) = dc.compare(DEEP, RING, [dc.LocalSGD(0.05)], out=tmp_path, **options)
        else:
            result = dc.simulate(DEEP, RING, dc.LocalSGD(0.05), resume_from=result, **options)
        assert result.info["executor"] == "sequential"


def test_the_runs_of_a_sweep_count_together(tmp_path, capsys):
    spec = {
        "name": "rates",
        "topology": RING,
        "problem": DEEP | {"dtype": "float64"},
        "algorithm": {"kind": "local_sgd", "optimizer": {"kind": "sgd", "learning_rate": 0.05}},
        "stop": {"kind": "time", "time_s": 700.0},
        "record": {"count": 1},
    }
    axes = {"algorithm.optimizer.learning_rate": [0.01, 0.02]}
    runs = dc.sweep(spec, axes, out=tmp_path).runs
    assert [dc.load(each.folder)[0].info["executor"] for each in runs] == ["batched"] * 2
    capsys.readouterr()
    dc.resume(runs[0].folder)
    assert "Computing" not in capsys.readouterr().err


def test_the_trials_of_a_search_count_together():
    evaluations = []
    tune = {"learning_rate": [0.01, 0.02], "seeds": 1}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "decentral.experiment.tuning.search.run_to_end",
            lambda simulation, **_: (evaluations.append(simulation.setup), run_to_end(simulation)),
        )
        dc.compare(DEEP, RING, [dc.LocalSGD(0.05)], tune=tune, stop=700.0, record={"count": 1})
    assert [(setup.executor, len(setup.seeds)) for setup in evaluations] == [("batched", 2)]


def test_the_gradients_of_a_pipeline_count_once_for_each_stage():
    def of_pipeline(gradients):
        path = {"kind": "path", "n": 2}
        return executor(DEEP, dc.GPipe(0.05), path, stop=dc.StopAtGradients(gradients))

    assert (of_pipeline(200), of_pipeline(2400)) == ("sequential", "batched")


def test_gradients_that_are_computed_ahead_keep_their_place_in_the_schedule():
    torch = pytest.importorskip("torch")
    module = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(module.weight)
    data = np.ones((8, 1), np.float32)
    problems = (
        dc.Problem.from_torch(module, data, lambda net, x: net(x).mean(), n=4),
        dc.Problem.from_loss(lambda w, x: (x @ w).mean(), np.zeros(1, np.float32), data, n=4),
    )
    gossip = dc.Gossip(MOMENTUM | {"schedule": {"kind": "cosine", "unit": "budget"}})
    ahead, expected = (
        dc.simulate(each, RING, gossip, stop=5.0, record={"count": 1}).metrics["loss"]
        for each in problems
    )
    np.testing.assert_allclose(ahead, expected, rtol=1e-5)
