"""A special case of one method equals another method in time, bytes, model and statistics."""

import functools
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pytest

import decentral as dc
from decentral.analysis.link_load import bytes_of_events
from tests.helpers.laws import MANY_WORKERS, Draw, clusters_of_all_kinds, events_of

pytestmark = pytest.mark.slow
N = MANY_WORKERS
RATE = 0.05
STEPS = 3
STOP = dc.StopAtGradients(6 * N * STEPS)
QUADRATIC = dc.problem.quadratic(n=N, d=2500, structure="diagonal", dtype="float32")
NESTEROV = {"local_steps": STEPS, "outer_learning_rate": 0.6, "outer_momentum": 0.35}
PLAIN_MEAN = {"local_steps": STEPS, "outer_learning_rate": 1.0, "outer_momentum": 0.0}
ALL_REDUCE = dc.SGD(RATE), dc.AllReduce(overlap=0.0)
LOCAL_SGD = dc.LocalSGD(RATE, local_steps=STEPS), dc.Rounds()
DILOCO = dc.DiLoCo(RATE, **NESTEROV), dc.Rounds()
DPSGD = dc.DPSGD(RATE), dc.Rounds()


class Reduction(NamedTuple):
    """Two pairs of an algorithm and a protocol that compute the same."""

    special: tuple
    general: tuple
    has_same_messages: bool = True


REDUCTIONS = {
    "local_sgd": Reduction((dc.LocalSGD(RATE, local_steps=1), dc.Rounds()), ALL_REDUCE),
    "diloco": Reduction((dc.DiLoCo(RATE, **PLAIN_MEAN), dc.Rounds()), LOCAL_SGD),
    "streaming_diloco": Reduction(
        (dc.StreamingDiLoCo(RATE, **NESTEROV, fragments=1, delay=0, keep=0.0), dc.Rounds()), DILOCO
    ),
    "sparta": Reduction((dc.SPARTA(RATE, fraction=1.0), dc.Rounds()), ALL_REDUCE),
    "dpu": Reduction((dc.DPU(RATE), dc.Overlapped(warm_up=999)), ALL_REDUCE),
    "sgd": Reduction((dc.SGD(RATE), dc.AllReduce(first=N, overlap=0.0)), ALL_REDUCE),
    "sgp": Reduction((dc.SGP(RATE), dc.Rounds()), DPSGD),
    "choco": Reduction(
        (dc.CHOCO(RATE, compressor={"kind": "top_k", "fraction": 1.0}, gamma=1.0), dc.Rounds()),
        DPSGD,
        has_same_messages=False,
    ),
    "gasloc": Reduction(
        (dc.GASLoC(RATE, local_steps=STEPS), dc.Rounds()), LOCAL_SGD, has_same_messages=False
    ),
}
WITH_SAME_MESSAGES = [name for name in REDUCTIONS if REDUCTIONS[name].has_same_messages]


def time_and_bytes(method, cluster, stop=STOP, problem=QUADRATIC, topology="complete"):
    trace, protocol, environment = events_of(problem, topology, *method, cluster=cluster, stop=stop)
    return np.array([trace.horizon_s, bytes_of_events(trace, protocol, environment).sum()])


@pytest.mark.law(WITH_SAME_MESSAGES, count=None)
def test_a_special_case_takes_the_same_time_and_bytes(draw):
    special, general, _ = REDUCTIONS[draw.method]
    for name, cluster in clusters_of_all_kinds(draw).items():
        # Push-sum also sends its weight, and on devices an all-reduce shards the optimizer.
        tolerance = 0.02 if draw.method == "sgp" or name == "devices" else 1e-9
        ours, expected = (time_and_bytes(method, cluster) for method in (special, general))
        np.testing.assert_allclose(ours, expected, tolerance, err_msg=name)


@functools.cache
def problem_with_statistics():
    def loss(params, state, batch, key):
        center = batch["x"].mean()
        value = 0.5 * (1 + center / N) * ((params - center) ** 2).sum()
        return value, {"mean": 0.9 * state["mean"] + 0.1 * center}

    return dc.Problem.from_loss(
        loss,
        np.zeros(1),
        [{"x": np.full((2 + 3 * worker**2, 1), float(worker))} for worker in range(N)],
        batch_size=2,
        state={"mean": np.zeros(())},
        evaluate=lambda params, *_: params.sum(),
    )


@functools.cache
def model_and_statistics(method, seed):
    result = dc.simulate(
        problem_with_statistics(),
        "complete",
        *method,
        cluster=clusters_of_all_kinds(Draw("", seed))["routed"],
        stop=STOP,
        record={"count": 1, "evaluate": False},
    )
    return result.model()[0], result.model_state()["mean"]


@pytest.mark.law(REDUCTIONS, count=None)
def test_a_special_case_has_the_same_model_and_statistics(draw):
    special, general, _ = REDUCTIONS[draw.method]
    ours, expected = (model_and_statistics(method, draw.seed) for method in (special, general))
    np.testing.assert_allclose(ours, expected, 1e-6)


@pytest.mark.law(["acco"])
def test_overlap_gains_nothing_on_free_links(draw):
    cluster = {"compute": draw.uniform("compute", 0.1, 1.0)}
    ours, expected = (
        time_and_bytes(method, cluster)[0] for method in ((dc.ACCO(RATE), None), ALL_REDUCE)
    )
    assert ours == pytest.approx(expected)


@pytest.mark.law(["noloco"])
def test_a_random_pair_of_two_workers_is_a_mixing_step(draw):
    pair = dc.problem.quadratic(n=2, d=2500, structure="diagonal", dtype="float32")
    cluster = {"links": clusters_of_all_kinds(draw)["uniform"]["links"]}
    # Both methods send two vectors.
    ours, expected = (
        time_and_bytes((algorithm, None), cluster, problem=pair)
        for algorithm in (dc.NoLoCo(RATE, local_steps=1), dc.GradientTracking(RATE))
    )
    np.testing.assert_allclose(ours, expected)


@pytest.mark.law(["gpipe", "1f1b"])
@pytest.mark.parametrize("collective", ["auto", "ring", "ring_by_rank", "tree"])
def test_replicas_add_the_all_reduce_of_their_stage_to_one_pipeline(draw, collective):
    links = {"latency_s": draw.uniform("latency", 0.02, 0.3), "nic_bytes_per_s": 1e7}
    algorithm = {"kind": draw.method, "optimizer": RATE, "accumulate": 1}

    def update(workers):
        problem = dc.problem.mlp(workers, hidden=(8,), batch_size=4)
        options = {"cluster": {"links": links}, "stop": dc.StopAtGradients(workers // 2)}
        return events_of(problem, "complete", algorithm, {"collective": collective}, **options)

    (alone, _, _), (replicated, _, environment) = update(2), update(2 * N)
    first_stage = dc.problem.quadratic(
        n=N, d=environment.costs.stage_bytes[0] // 4, dtype="float32"
    )
    protocol = dc.AllReduce(collective=collective)
    steps, _, _ = events_of(
        first_stage, "complete", dc.SGD(RATE), protocol, cluster={"links": links}, stop=STOP
    )
    assert replicated.horizon_s - alone.horizon_s == pytest.approx(steps.duration_s[0], rel=1e-6)


@pytest.mark.law(["diloco"])
@pytest.mark.parametrize("collective", ["auto", "ring", "ring_by_rank", "tree"])
def test_a_few_entries_are_no_slower_than_all_entries(draw, collective):
    sparse = replace(DILOCO[0], compressor={"kind": "top_k", "fraction": 0.01})
    for name, cluster in clusters_of_all_kinds(draw).items():
        ours, dense = (
            time_and_bytes((algorithm, dc.Rounds(collective=collective)), cluster)
            for algorithm in (sparse, DILOCO[0])
        )
        assert (ours <= dense).all(), name


@pytest.mark.law(["local_sgd", "sgd", "acco", "gossip", "dpsgd"], count=None)
def test_a_returning_worker_downloads_from_its_own_site(draw):
    cluster = clusters_of_all_kinds(draw)["routed"]
    worker = draw.choice("absent worker", range(N))
    faults = {"down": [[worker, 0.01, 1000.0]]}
    if draw.method in ("gossip", "dpsgd"):
        faults["on_return"] = "copy"
    protocol = "rendezvous" if draw.method == "gossip" else None
    options = {"cluster": cluster | {"faults": faults, "compute": 50.0}, "stop": 1500.0}
    algorithm = {"kind": draw.method, "optimizer": RATE}
    trace, _, _ = events_of(QUADRATIC, "complete", algorithm, protocol, **options)
    is_download = trace.op == [op.name for op in trace.ops].index("fetch")
    # Each site has the workers 2 i and 2 i + 1.
    assert trace.operands[is_download, :2].tolist() == [[worker, worker ^ 1]]
