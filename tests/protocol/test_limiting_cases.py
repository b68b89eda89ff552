"""Limiting cases in which protocols on a cluster must agree with a simpler model."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import DADAO, A2CiD2, Gossip, Record, problem, topology
from decentral.algorithm import DPSGD, EXTRA, MSDA, SGD, SGP, LocalSGD
from decentral.cluster import Cluster, Faults, Links
from decentral.cluster.compute import Exponential, LogNormal
from decentral.problem import Quadratic
from decentral.protocol import (
    AllReduce,
    Mailbox,
    Overlapped,
    Poisson,
    Rendezvous,
    Requirements,
    Rounds,
    Server,
    StepCosts,
    StopAtGradients,
    StopAtTime,
)
from decentral.simulation.api import prepare
from decentral.simulation.environment import environment_of
from tests.helpers.errors import raises_invalid

RATE = {"kind": "sgd", "learning_rate": 0.1}
COMPLETE = topology.named("complete", n=4)


def final(result):
    """Return the parameters of every worker or of the global model,
    shape ``(seeds, models, d)``.
    """
    points = jax.vmap(result.algorithm.eval_params)(jax.tree.map(jax.numpy.asarray, result.final))
    return np.asarray(points).reshape(len(result.seeds), -1, points.shape[-1])


@pytest.mark.slow
@pytest.mark.sample("atomic")
@pytest.mark.parametrize("messages", ["paired", "atomic", "stale"])
def test_on_the_complete_graph_a2cid2_is_gossip(messages):
    cluster = Cluster(LogNormal(1.0, 0.5), speeds=(1.0, 0.5))
    graph, task = topology.named("complete", n=6), problem.quadratic(n=6, d=3, noise=0.5, seed=3)
    results = [
        decentral.simulate(
            task,
            graph,
            algorithm,
            Rendezvous(messages=messages),
            cluster=cluster,
            stop=40.0,
            seeds=2,
        )
        for algorithm in (Gossip(optimizer=RATE), A2CiD2(optimizer=RATE))
    ]
    assert results[0].trace.hash == results[1].trace.hash
    np.testing.assert_allclose(final(results[0]), final(results[1]), rtol=1e-10, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("protocol", "stop"), [(Mailbox(), 400.0), (Rounds(), 800.0)])
def test_push_sum_on_a_directed_ring_reaches_the_exact_mean(protocol, stop):
    ring, start = topology.named_directed("directed_ring", n=6), np.arange(12.0).reshape(6, 2) ** 2
    still = SGP(optimizer={"kind": "sgd", "learning_rate": 0.0})
    task = problem.quadratic(n=6, d=2)
    result = decentral.simulate(
        task,
        ring,
        still,
        protocol,
        cluster=Cluster(Exponential(1.0)),
        stop=stop,
        initial=start,
        record=Record(count=1),
    )
    # Messages in flight carry part of the sum and of the weight.
    np.testing.assert_allclose(final(result)[0], np.tile(start.mean(0), (6, 1)), rtol=1e-9)


def opposed(n=16):
    """Return the problem f_i = (x -+ 1)^2 / 2, whose minimizer is 1 for even workers and
    -1 for odd ones.
    """
    return Quadratic.of(np.ones((n, 1, 1)), np.where(np.arange(n) % 2 == 0, 1.0, -1.0)[:, None])


HALF_SLOW = Cluster(speeds=(1.0, 0.25))
SMALL = {"kind": "sgd", "learning_rate": 0.02}


@pytest.mark.slow
@pytest.mark.sample("a2cid2", "gossip rescaled")
@pytest.mark.parametrize(
    ("algorithm", "settles_at"),
    [
        (Gossip(optimizer=SMALL), 0.6),
        (A2CiD2(optimizer=SMALL), 0.6),
        (Gossip(optimizer=SMALL, rescale="realized_rate"), 0.0),
        (A2CiD2(optimizer=SMALL, rescale="realized_rate"), 0.0),
    ],
    ids=["gossip", "a2cid2", "gossip rescaled", "a2cid2 rescaled"],
)
@pytest.mark.filterwarnings(
    "ignore:a2cid2. chi_2"
)  # Pairing on this cluster does not reach the assumed rates.
def test_speed_bias(algorithm, settles_at):
    """If half of the workers are four times slower, gossip minimizes sum r_i f_i, whose optimum
    is (1 - 1/4)/(1 + 1/4).
    """
    ring = topology.named("ring", n=16)
    result = decentral.simulate(
        opposed(), ring, algorithm, Rendezvous(), cluster=HALF_SLOW, stop=3000.0, seeds=2
    )
    assert result.trace.gradients_of_workers.reshape(2, 16)[:, :2].tolist() == [[3000, 750]] * 2
    mean = final(result).mean((1, 2))
    np.testing.assert_allclose(mean, settles_at, atol=0.02)
    to_true, to_weighted = (
        np.sqrt(result.metrics[f"mean_distance_to_{which}optimum"][:, -1])
        for which in ("", "weighted_")
    )
    np.testing.assert_allclose(to_true, np.abs(mean), rtol=1e-9)
    np.testing.assert_allclose(to_weighted, np.abs(mean - 0.6), rtol=1e-6)


@pytest.mark.slow
def test_dadao_has_no_speed_bias():
    """The test uses Poisson clocks of unequal rates, which is DADAO's setting.

    Its rates do not hold if exchanges must wait.
    """
    ring = topology.named("ring", n=16)
    result = decentral.simulate(
        opposed(), ring, DADAO(), Poisson(), cluster=HALF_SLOW, stop=500.0, seeds=2
    )
    np.testing.assert_allclose(final(result), 0.0, atol=1e-3)


@pytest.mark.slow
def test_int8_messages_take_a_quarter_of_the_time():
    """A message has 512 values of 4 bytes, or of 1 byte plus a 4-byte scale, and its transfer
    time is proportional.
    """
    task = problem.quadratic(n=4, d=512, dtype="float32")
    cluster = Cluster(links=decentral.Links(bandwidth_bytes_per_s=1e5))
    took = []
    for compressor, size in ((None, 2048), ("int8", 516)):
        algorithm = A2CiD2(optimizer=RATE, eta=0.3, alpha_tilde=0.9, compressor=compressor)
        result = decentral.simulate(
            task, COMPLETE, algorithm, Rendezvous(), cluster=cluster, stop=5.0
        )
        assert result.info["message_bytes"] == size
        assert result.metrics["bytes"][0, -1] == size * result.metrics["messages"][0, -1]
        commits = result.trace.op == [op.name for op in result.trace.ops].index("exchange_commit")
        took.append(result.trace.duration_s[commits])
        np.testing.assert_allclose(took[-1], size / 1e5, rtol=1e-6)
    assert took[1][0] / took[0][0] == pytest.approx(516 / 2048)


@pytest.mark.slow
def test_dadao_on_graphs_that_change():
    """As in DADAO's experiment, a new random geometric graph comes every 1/chi_1, and the
    constants come from the worst one.
    """
    protocol = Poisson(schedule="random_geometric", rounds=10)
    task, n = problem.quadratic(n=8, d=3), 8
    result = decentral.simulate(
        task, topology.named("ring", n=n), DADAO(), protocol, stop=150.0, seeds=2
    )
    assert (
        result.metrics["distance_to_optimum"][:, -1]
        < 1e-2 * result.metrics["distance_to_optimum"][:, 0]
    ).all()
    environment = environment_of(protocol, topology.named("ring", n=n), DADAO(), task)
    assert environment.chi_1 * environment.chi_2 == pytest.approx(0.5)
    expected = environment.topology.total_rate
    assert result.trace.counts["exchange"] / 300.0 == pytest.approx(
        expected, rel=5 / np.sqrt(300 * expected)
    )


def test_edges_tick_only_while_their_graph_is_there():
    graphs = topology.SCHEDULES["matchings"](topology.named("ring", n=6))
    protocol = Poisson(schedule="matchings", switch_s=0.5)
    environment = Poisson().environment(topology.named("ring", n=6), Requirements())
    with pytest.raises(decentral.InvalidInput):
        # no single round connects the graph
        protocol.environment(topology.named("ring", n=6), decentral.protocol.Requirements())
    changing = type(environment)(graphs.union().with_total_rate(3.0), worst=(1.0, 1.0))
    trace = protocol.timeline(changing, decentral.StopAtTime(50.0), 0)
    exchanges = trace.op == 1
    rounds = (trace.time_s[exchanges] // 0.5).astype(int) % 2
    for k in (0, 1):
        allowed = {tuple(pair) for pair in graphs.pairs(k).tolist()}
        assert {tuple(pair) for pair in trace.operands[exchanges][rounds == k].tolist()} == allowed
    assert exchanges.sum() == pytest.approx(150, abs=5 * np.sqrt(150))


@pytest.mark.slow
def test_a_slow_round_is_not_the_last_one():
    """A run with a stop by gradient count continues even if a round takes far longer
    than its gradients.
    """
    links = decentral.Links(latency_s=200.0)
    result = decentral.simulate(
        problem.quadratic(n=4, d=2),
        COMPLETE,
        DPSGD(optimizer=RATE),
        Rounds(),
        cluster=Cluster(links=links),
        stop=decentral.StopAtGradients(20),
    )
    assert result.metrics["gradients"][0, -1] == 20


@pytest.mark.slow
def test_a_recorded_trace_must_have_a_pattern_of_the_algorithm(tmp_path):
    path = tmp_path / "log.csv"
    path.write_text("time_s,op,worker,peer\n0.5,exchange,0,1\n0.9,gradient,2,\n1.5,exchange,1,2\n")
    task, ring = problem.quadratic(n=3, d=2), topology.named("ring", n=3)
    protocol = decentral.Recorded(str(path))
    result = decentral.simulate(task, ring, Gossip(optimizer=RATE), protocol, stop=1.5)
    assert result.trace.counts == {"exchange": 2, "gradient": 1}
    for algorithm in (
        DPSGD(optimizer=RATE),
        SGD(optimizer=RATE),
        decentral.LocalSGD(optimizer=RATE),
    ):
        with raises_invalid("protocol", "recorded", "exchange"):
            decentral.simulate(task, ring, algorithm, protocol, stop=1.5)


@pytest.mark.slow
def test_push_sum_through_a_mailbox_does_not_blow_up():
    task, ring = problem.quadratic(n=8, d=3), topology.named("ring", n=8)
    algorithm = SGP(optimizer={"kind": "sgd", "learning_rate": 0.02})
    result = decentral.simulate(
        task, ring, algorithm, Mailbox(), cluster=Cluster(Exponential(1.0)), stop=1000.0, seeds=2
    )
    late, first = result.metrics["suboptimality"][:, 50:], result.metrics["suboptimality"][:, 0]
    assert (np.median(late, axis=1) < 0.3 * first).all()
    assert (late < 10 * first[:, None]).all(), "the paper's step reaches 1e9"


@pytest.mark.slow
def test_canceled_exchanges_did_not_happen():
    """Half of all messages are lost.

    Paired and atomic exchanges both happen only if both messages arrive.
    """
    cluster = Cluster(LogNormal(1.0, 0.3), faults=decentral.Faults(loss=0.5))
    ring = topology.named("ring", n=8)
    rates = [
        Rendezvous(messages=messages)
        .timeline(
            Rendezvous().environment(ring, decentral.protocol.Requirements(), cluster),
            decentral.StopAtTime(400.0),
            0,
        )
        .realized_topology()
        .rate
        for messages in ("paired", "atomic")
    ]
    # A quarter of 1,600 exchanges succeed, so four standard errors are 17 %
    # (false-alarm rate 1e-4).
    np.testing.assert_allclose(rates, 0.25, rtol=0.17)


def test_a_cluster_that_never_computes_is_rejected():
    faults = decentral.Faults(crash_every_s=0.001, down_s=1e6)
    with raises_invalid("cluster", "cluster.faults", "100 s"):
        decentral.simulate(
            problem.quadratic(n=4, d=2),
            COMPLETE,
            Gossip(optimizer=RATE),
            Rendezvous(),
            cluster=Cluster(faults=faults),
            stop=100.0,
        )
    with raises_invalid("cluster.compute.mean_s", got=1e300):
        Cluster(Exponential(1e300))


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("protocol", "algorithm"),
    [
        (Rounds(), DPSGD(optimizer=RATE)),
        (Rounds(local_steps=5), decentral.LocalSGD(optimizer=RATE)),
        (AllReduce(first=3), SGD(optimizer=RATE)),
        (Server(batch=2), SGD(optimizer=RATE)),
    ],
    ids=["mix", "average", "step", "rennala"],
)
def test_where_a_run_is_cut_into_chunks_does_not_matter(protocol, algorithm, monkeypatch):
    """Sections with group ops are cut between these ops, or between batches of events if a
    section is too long.
    """
    task, cluster = problem.quadratic(n=4, d=2, noise=0.3), Cluster(LogNormal(1.0, 0.5))

    def run():
        return decentral.simulate(
            task,
            COMPLETE,
            algorithm,
            protocol,
            cluster=cluster,
            stop=12.0,
            seeds=2,
            record=Record(count=3),
        )

    whole = final(run())
    for events in (1, 7, 20):
        monkeypatch.setattr("decentral.executor.batched.executor.CHUNK_EVENTS", events)
        np.testing.assert_allclose(final(run()), whole, rtol=1e-12)
    trace = run().trace
    eager = decentral.replay(trace, task, algorithm, executor="sequential")
    np.testing.assert_allclose(final(eager), whole, rtol=1e-12)


@pytest.mark.slow
def test_step_sizes_from_the_rates_that_happened():
    """Fast and slow workers alternate on a ring.

    Exchanges wait for the slow ones, so chi is 2.5 times its assumed value.
    """
    ring, task = topology.named("ring", n=16), problem.quadratic(n=16, d=2)
    assumed, realized = (
        decentral.simulate(
            task,
            ring,
            A2CiD2(optimizer=RATE, step_sizes=step_sizes),
            Rendezvous(pairing="greedy"),
            cluster=HALF_SLOW,
            stop=2000.0,
            constants=constants,
        )
        for constants, step_sizes in (("assumed", "paper"), ("realized", "cluster"))
    )
    ratio = assumed.algorithm.eta / realized.algorithm.eta
    # A pair exchanges once per gradient of its slow worker, which is 0.25 times per second instead
    # of the assumed 0.625.
    assert ratio == pytest.approx(2.5, rel=0.1)
    predicted = A2CiD2(optimizer=RATE).resolve(task, assumed.environments[0])
    assert predicted.alpha_tilde == pytest.approx(realized.algorithm.alpha_tilde, rel=0.2)
    # Only the prediction allows for bursts of exchanges, which lower eta.
    assert 0.6 < predicted.eta / realized.algorithm.eta < 1
    happened = realized.trace.realized_topology(1.6)
    assert realized.algorithm.eta == pytest.approx(0.5 / np.sqrt(happened.chi_1 * happened.chi_2))
    assert realized.algorithm.alpha_tilde == pytest.approx(
        0.5 * np.sqrt(happened.chi_1 / happened.chi_2)
    )


# -- the same cluster is the same in every protocol ------------------------------------------------


def timeline(protocol, pattern, cluster, stop, graph=COMPLETE, **more):
    requirements = Requirements(patterns=(pattern,), **more)
    costs = StepCosts(message_bytes=200, model_bytes=200)
    return protocol.timeline(protocol.environment(graph, requirements, cluster, costs), stop, 0)


def took(trace, op):
    return np.unique(
        trace.duration_s[trace.op == [each.name for each in trace.ops].index(op)].round(9)
    ).tolist()


@pytest.mark.parametrize(
    ("links", "exchange_s", "all_reduce_s"),
    [
        (Links(0.05, bandwidth_bytes_per_s=1000.0), 0.25, 0.3),
        (Links(0.05, nic_bytes_per_s=1000.0), 0.25, 0.3),
        # Both directions share each NIC.
        (Links(0.05, nic_bytes_per_s=1000.0, duplex="half"), 0.45, 0.5),
        (
            Links(0.05, tcp_window_bytes=100, host_s_per_message=0.01, host_s_per_byte=1e-4),
            0.28,
            0.34,
        ),
    ],
)
def test_a_message_takes_as_long_in_every_protocol(links, exchange_s, all_reduce_s):
    """Two workers send each other 200 bytes at 1,000 bytes/s; an all-reduce is two such
    exchanges of half the bytes.
    """
    cluster = Cluster(links=links)
    for protocol, pattern, op in (
        (Rendezvous(), "exchange", "exchange_commit"),
        (Mailbox(), "push", "receive"),
        (Rounds(), "mix", "mix"),
        (Rounds("matchings"), "exchange", "exchange"),
    ):
        trace = timeline(protocol, pattern, cluster, StopAtTime(4.0), topology.named("path", n=2))
        assert took(trace, op) == [exchange_s], protocol
    averages = timeline(Rounds(), "average", cluster, StopAtTime(4.0), topology.named("path", n=2))
    assert took(averages, "average") == [all_reduce_s]


@pytest.mark.parametrize(
    ("protocol", "pattern"), [(Rounds(), "mix"), (Rendezvous(), "exchange"), (Mailbox(), "push")]
)
def test_no_state_is_copied_across_a_partition(protocol, pattern):
    faults = Faults(down=((1, 1.5, 2.5),), partitions=((0.5, 100.0, 1),), on_return="copy")
    trace = timeline(
        protocol, pattern, Cluster(faults=faults), StopAtTime(6.0), topology.named("path", n=3)
    )
    copies = trace.op == [op.name for op in trace.ops].index("copy")
    assert trace.operands[copies, :2].tolist() == [[1, 2]]


FOREVER = float("inf")
ALL_GO = Faults(down=tuple((worker, 5.0, FOREVER) for worker in range(4)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "pattern", "faults"),
    [
        *[(protocol, "gradient", ALL_GO) for protocol in (Server(), AllReduce())],
        *[
            (Rounds(), "mix", ALL_GO),
            (Rendezvous(), "exchange", ALL_GO),
            (Mailbox(), "push", ALL_GO),
        ],
        (Overlapped(), "batches", ALL_GO),
        (
            Rendezvous(wait=True),
            "exchange",
            Faults(down=tuple((worker, 5.0, FOREVER) for worker in range(1, 4))),
        ),
        (Rounds(), "average", Faults(partitions=((4.5, FOREVER, 2),))),
        (AllReduce(), "gradient", Faults(partitions=((4.5, FOREVER, 2),))),
    ],
)
def test_what_fails_after_a_stop_does_not_matter(protocol, pattern, faults):
    """4 workers compute 16 gradients in 4 s. From 5 s on, all are down or waiting."""
    cluster = Cluster(faults=faults)
    assert timeline(protocol, pattern, cluster, StopAtGradients(16)).gradients_of_events.sum() == 16
    assert timeline(protocol, pattern, cluster, StopAtTime(5.0)).gradients_of_events.sum() >= 16
    with pytest.raises((decentral.InvalidInput, decentral.errors.RunFailed)):
        timeline(protocol, pattern, cluster, StopAtGradients(400))


@pytest.mark.slow
def test_numpy_scalars_are_accepted():
    task, ring = problem.quadratic(n=4, d=2), topology.named("ring", n=4)
    clocks = Poisson(gradients_per_s=np.float32(1.0))
    for stop in (np.int64(2), np.float32(2.0)):
        simulation = prepare(
            task,
            ring,
            Gossip(optimizer=RATE),
            clocks,
            stop=stop,
            seeds=np.int64(2),
            devices=np.int64(1),
        )
        assert simulation.trace.horizon_s == 2.0
    with raises_invalid("stop", got="2"):
        prepare(task, ring, Gossip(optimizer=RATE), stop="2")


# -- workers of unequal size -----------------------------------------------------------------------

TWO = topology.named("complete", n=2)


def clients(**options):
    """90 samples at 0 and 10 at 1: their mean loss is least at 0.1, the mean of the two
    workers' at 0.5.
    """
    return decentral.Problem.from_sample_loss(
        lambda x, sample: 0.5 * jnp.sum((x - sample["y"]) ** 2),
        np.full(1, 0.5),
        [{"y": np.zeros(90)}, {"y": np.ones(10)}],
        mu=1.0,
        L=1.0,
        dual=lambda dual, shard: dual + shard["samples"]["y"].mean(),
        **options,
    )


@pytest.mark.slow
@pytest.mark.sample("one copy", "dual gossip")
@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [
        (LocalSGD(optimizer=RATE, local_steps=4), Rounds()),
        (SGD(optimizer=RATE), AllReduce()),
        (EXTRA(), Rounds()),
        (MSDA(), Rounds()),
    ],
    ids=["means of models", "one copy", "gossip", "dual gossip"],
)
@pytest.mark.filterwarnings("ignore:.*ignores the initial")  # MSDA shares the problem.
def test_every_family_minimizes_the_mean_over_samples_where_it_is_asked_to(algorithm, protocol):
    """As in FedAvg, client k has the weight n_k / n."""
    result = decentral.simulate(
        clients(weights="samples"), TWO, algorithm, protocol, stop=200.0, record=Record(count=1)
    )
    np.testing.assert_allclose(final(result), 0.1, atol=1e-9)
    assert result.metrics["loss"][0, -1] == pytest.approx(0.9 * 0.1**2 / 2 + 0.1 * 0.9**2 / 2)
    assert result.metrics["distance_to_optimum"][0, -1] < 1e-16


@pytest.mark.slow
def test_adam_of_each_worker_would_undo_the_weights():
    adam = {"kind": "adam", "learning_rate": 0.1}
    with raises_invalid("problem.weights", "sgd", got="samples"):
        decentral.simulate(clients(weights="samples"), TWO, Gossip(optimizer=adam), stop=5.0)


@pytest.mark.slow
@pytest.mark.parametrize(("weights", "wrong"), [("workers", 0.5), ("samples", 0.1)])
def test_loss_and_accuracy_use_the_same_weights(weights, wrong):
    task = decentral.Problem.from_sample_loss(
        lambda x, y: jnp.where(y > 0.5, 1.0, 0.0) + 0.0 * x,
        np.zeros(()),
        [np.zeros(90), np.ones(10)],
        accuracy=lambda x, y: y < 0.5,
        weights=weights,
    )
    result = decentral.simulate(task, TWO, Gossip(optimizer=RATE), stop=1.0, record=Record(count=1))
    shares = [result.metrics["loss"][0, -1], 1 - result.metrics["train_accuracy"][0, -1]]
    np.testing.assert_allclose(shares, wrong, rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("kept", [True, False])
def test_samples_are_those_of_the_workers_that_computed_the_gradients(kept):
    """In 100 s, the slow worker computes 25 full gradients of 90 samples, and the other computes
    100 of 10 samples.
    """
    record, cluster = Record(count=1, trace=kept), Cluster(speeds=(0.25, 1.0))
    result = decentral.simulate(
        clients(),
        TWO,
        Gossip(optimizer=RATE),
        Mailbox(),
        cluster=cluster,
        stop=100.0,
        record=record,
    )
    assert (result.trace is None) != kept
    assert result.metrics["samples"][0, -1] == 25 * 90 + 100 * 10
