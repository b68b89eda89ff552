"""A special case of one method equals another method in time, bytes, model and statistics."""

import functools
import warnings
from dataclasses import replace
from typing import NamedTuple

import networkx as nx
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
LOCKSTEP = dc.Federated(quorum=N)
FEDAVG = dc.FedAvg(RATE, local_steps=STEPS), None
SYNCHRONOUS_SERVER = dc.FedBuff(RATE, local_steps=STEPS, buffer=N), LOCKSTEP
ASYNCHRONOUS_SERVER = dc.AsyncLocalSGD(RATE, buffer=1, **PLAIN_MEAN), dc.Federated()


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
REDUCTIONS |= {
    "fedavg": Reduction(FEDAVG, SYNCHRONOUS_SERVER),
    "decoupled_diloco": Reduction(
        (dc.DecoupledDiLoCo(RATE, merge="mean", **PLAIN_MEAN), LOCKSTEP), SYNCHRONOUS_SERVER
    ),
    "fedbuff": Reduction(
        (dc.FedBuff(RATE, local_steps=STEPS, buffer=1, discount=0.0), dc.Federated()),
        ASYNCHRONOUS_SERVER,
    ),
    "halos": Reduction(
        (dc.HALoS(RATE, buffer=1, **PLAIN_MEAN), dc.Federated()), ASYNCHRONOUS_SERVER
    ),
}
WEIGHTED_REDUCTIONS = {
    "local_sgd": REDUCTIONS["local_sgd"],
    "fedavg": Reduction(FEDAVG, LOCAL_SGD),
    "fedbuff": Reduction(
        (dc.FedBuff(RATE, local_steps=STEPS, buffer=3), dc.Federated(concurrency=3, quorum=3)),
        (dc.FedAvg(RATE, local_steps=STEPS, clients=3), None),
    ),
    "async_local_sgd": Reduction((dc.AsyncLocalSGD(RATE, **NESTEROV), LOCKSTEP), DILOCO),
    "decoupled_diloco": Reduction(
        (dc.DecoupledDiLoCo(RATE, merge="mean", **NESTEROV), LOCKSTEP), DILOCO
    ),
}
"""Reductions that also hold if the workers are weighted by their samples."""
WITH_SAME_MESSAGES = [name for name in REDUCTIONS if REDUCTIONS[name].has_same_messages]


def time_and_bytes(method, cluster, stop=STOP, problem=QUADRATIC, topology="complete"):
    trace, protocol, environment = events_of(problem, topology, *method, cluster=cluster, stop=stop)
    return np.array([trace.horizon_s, bytes_of_events(trace, protocol, environment).sum()])


@pytest.mark.law(WITH_SAME_MESSAGES, count=None)
def test_a_special_case_takes_the_same_time_and_bytes(draw):
    special, general, _ = REDUCTIONS[draw.method]
    for name, cluster in clusters_of_all_kinds(draw).items():
        # Some methods send a few bytes more, and on devices an all-reduce shards the optimizer.
        has_header = draw.method in ("sgp", "halos", "decoupled_diloco")
        tolerance = 0.02 if has_header or name == "devices" else 1e-9
        ours, expected = (time_and_bytes(method, cluster) for method in (special, general))
        np.testing.assert_allclose(ours, expected, tolerance, err_msg=name)


@functools.cache
def problem_with_statistics(weights):
    def loss(params, state, batch, key):
        center = batch["x"].mean()
        value = 0.5 * (1 + center / N) * ((params - center) ** 2).sum()
        return value, {"mean": 0.9 * state["mean"] + 0.1 * center}

    return dc.Problem.from_loss(
        loss,
        np.zeros(1),
        [{"x": np.full((2 + 3 * worker**2, 1), float(worker))} for worker in range(N)],
        batch_size=2,
        weights=weights,
        state={"mean": np.zeros(())},
        evaluate=lambda params, *_: params.sum(),
    )


def model_and_statistics(method, seed, weights="workers"):
    result = dc.simulate(
        problem_with_statistics(weights),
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


@pytest.mark.law(WEIGHTED_REDUCTIONS, count=None)
def test_a_special_case_weights_models_and_statistics_by_their_samples(draw):
    special, general, _ = WEIGHTED_REDUCTIONS[draw.method]
    ours, expected = (
        model_and_statistics(method, draw.seed, "samples") for method in (special, general)
    )
    np.testing.assert_allclose(ours, expected, 1e-6)


@pytest.mark.law(["sgd"])
def test_rennala_with_a_batch_of_one_is_ringmaster_without_staleness(draw):
    methods = [(dc.SGD(RATE), dc.Server(**{name: 1})) for name in ("batch", "max_delay")]
    for name, cluster in clusters_of_all_kinds(draw).items():
        # With a batch, the last downloads are not yet counted.
        ours, expected = (time_and_bytes(method, cluster) for method in methods)
        np.testing.assert_allclose(ours, expected, 0.02, err_msg=name)
    with warnings.catch_warnings(action="ignore"):  # Slow workers never contribute.
        ours, expected = (model_and_statistics(method, draw.seed) for method in methods)
    np.testing.assert_allclose(ours, expected, 1e-6)


@pytest.mark.law(["fedbuff"])
def test_asynchronous_servers_with_the_same_clients_have_the_same_rates(draw):
    fedbuff = dc.FedBuff(RATE, local_steps=1, buffer=1, discount=0.0)
    methods = [(fedbuff, dc.Federated(concurrency=N)), (dc.SGD(RATE), dc.Server())]
    for name, cluster in clusters_of_all_kinds(draw).items():
        options = {"cluster": cluster, "stop": 400.0}
        expected, *others = (
            events_of(QUADRATIC, "complete", *method, **options)[0].gradients_of_workers.sum()
            for method in [(fedbuff, dc.Federated()), *methods]
        )
        assert others == pytest.approx([expected] * 2, rel=0.1), name


@pytest.mark.law(["sgd"])
def test_servers_that_wait_for_equal_workers_have_the_rates_of_their_rivals(draw):
    star = nx.star_graph(N - 1)
    nx.set_edge_attributes(star, draw.uniform("latency", 0.1, 0.5), "latency_s")
    nx.set_node_attributes(star, {0: 1e-3}, "speed")  # Like a server, the hub computes nothing.

    def gradients(topology, *method):
        return events_of(QUADRATIC, topology, *method, stop=200.0)[0].gradients_of_workers.sum()

    rennala = gradients("complete", dc.SGD(RATE), dc.Server(batch=N))
    assert rennala == pytest.approx(gradients("complete", *ALL_REDUCE), rel=0.02)
    tree = gradients(star, dc.SGD(RATE), dc.SpanningTree(batch=N - 1, root=0))
    server = gradients(star, dc.FedBuff(RATE, local_steps=1), dc.Federated(quorum=N - 1))
    assert tree == pytest.approx(server, rel=0.02)


@pytest.mark.law(["fedavg"])
def test_the_default_site_of_a_server_is_the_best_and_no_better_than_an_all_reduce(draw):
    fedavg = dc.FedAvg(RATE, local_steps=1), None
    for name, cluster in clusters_of_all_kinds(draw).items():
        default_s, _ = time_and_bytes(fedavg, cluster)
        assert time_and_bytes(ALL_REDUCE, cluster)[0] < 1.1 * default_s, name
        for site in cluster.get("file", ()):
            assert default_s < 1.1 * time_and_bytes(fedavg, cluster | {"server_site": site})[0]


@pytest.mark.law(["halos"])
def test_a_regional_server_is_at_the_site_that_serves_its_clients_soonest(draw):
    graph = clusters_of_all_kinds(draw)["sparse"]["file"]
    for *_, edge in graph.edges(data=True):
        del edge["bandwidth_bytes_per_s"]
    method = dc.HALoS(RATE), dc.Federated(regions=2)
    _, protocol, environment = events_of(QUADRATIC, graph, *method, stop=STOP)
    table = protocol.links(environment, 0)
    links = environment.cluster.links
    for server in (N + 1, N + 2):
        is_upload = table.target == server
        clients = table.source[is_upload & (table.source < N)]
        of_hosts_s = [links.base(clients, np.full_like(clients, host))[0].max() for host in clients]
        assert table.latency_ns[clients].max() / 1e9 == pytest.approx(min(of_hosts_s))


@pytest.mark.law(["fedavg"])
def test_a_round_of_fedavg_lasts_as_long_as_its_slowest_client_needs(draw):
    rng = np.random.default_rng(draw.seed)
    up, down = 10 ** rng.uniform(3, 5, (2, N))
    speeds = rng.uniform(0.3, 2, N)
    links = {"latency_s": 0.1, "up_bytes_per_s": up, "down_bytes_per_s": down}
    cluster = {"links": links, "speeds": speeds, "server_nic_bytes_per_s": np.inf}
    fedavg = dc.FedAvg(RATE, local_steps=STEPS, clients=3)
    trace, _, environment = events_of(
        QUADRATIC, "complete", fedavg, None, cluster=cluster, stop=dc.StopAtRounds(20)
    )
    names = np.array([op.name for op in trace.ops])[trace.op]
    drawn = trace.operands[names == "deposit", 0].reshape(20, 3)
    needed_s = environment.costs.message_bytes * (1 / up + 1 / down) + 0.2 + STEPS / speeds
    rounds_s = np.diff(trace.time_s[names == "aggregate"])
    np.testing.assert_allclose(rounds_s, needed_s[drawn[1:]].max(axis=1), 1e-6)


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
    # The all-reduce of the last stage shares its NICs with the last errors.
    assert replicated.horizon_s - alone.horizon_s == pytest.approx(steps.duration_s[0], rel=0.01)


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
