"""Rounds: the cost of the barrier, the participants of a round, the effect of links and faults,
and invalid settings.
"""

import io
import itertools
import re

import networkx as nx
import numpy as np
import pytest
import scipy.sparse as sp
from hypothesis import given, settings
from hypothesis import strategies as st

import decentral
from decentral import (
    DPSGD,
    EXTRA,
    SGD,
    SGP,
    AllReduce,
    Gossip,
    GradientTracking,
    InvalidInput,
    LocalSGD,
    Poisson,
    Record,
    Rendezvous,
    Server,
    simulate,
)
from decentral.algorithm import ALGORITHMS
from decentral.cluster import Cluster, Faults, Links, NodeLinks
from decentral.cluster.compute import Constant, LogNormal, RecordedTimes
from decentral.errors import RunFailed
from decentral.executor.batched.schedule import make_plan
from decentral.problem import Quadratic
from decentral.protocol import (
    Environment,
    Federated,
    Mailbox,
    Overlapped,
    Pipeline,
    Requirements,
    StepCosts,
    StopAtGradients,
    StopAtTime,
)
from decentral.protocol.synchronous.rounds import Rounds
from decentral.topology import SCHEDULES, Schedule, Topology, named, named_directed
from tests.helpers.cases import durations_ns
from tests.helpers.errors import raises_invalid, raises_with, warns_with
from tests.helpers.rounds import CLUSTERS, check_timeline, in_turn
from tests.helpers.timelines import ticks

COMMUNICATION_PATTERNS = ("mix", "average", "exchange", "pairs")

COSTS = StepCosts(message_bytes=1000, model_bytes=1000)


def requirements(pattern="mix", **more):
    return Requirements(patterns=(pattern,), **more)


def run(protocol, wish=None, cluster=None, n=8, stop=10.0, seed=1, topology=None):
    environment = protocol.environment(
        topology or named("ring", n=n), wish or requirements(), cluster, COSTS
    )
    trace = protocol.timeline(
        environment, StopAtTime(stop) if isinstance(stop, float) else stop, seed
    )
    trace.validate()
    make_plan(trace)
    return trace


def table(trace, g, n):
    """Return group table ``g`` as a matrix that is indexed by (receiver, sender)."""
    groups, dense = trace.groups, np.zeros((n, n))
    entries = slice(groups.start[g], groups.start[g + 1])
    np.add.at(dense, (groups.addressee[entries], groups.sender[entries]), groups.weight[entries])
    return dense


# -- the cost of the barrier -----------------------------------------------------------------------

# The seconds of a round by (sigma, n), from a Monte Carlo simulation of log-normal
# steps with mean 1.
BLOCKING = {(0.1, 8): 1.149, (0.1, 64): 1.258, (0.3, 8): 1.498, (0.3, 64): 1.953}


@pytest.mark.slow
@pytest.mark.parametrize(("sigma", "n"), BLOCKING)
def test_blocking_gossip_costs_what_is_published(sigma, n):
    trace = run(Rounds(barrier=True), requirements(), Cluster(LogNormal(1.0, sigma)), n, 2500.0)
    assert 2500.0 * n / trace.counts["gradient"] == pytest.approx(BLOCKING[sigma, n], rel=0.02)


# -- rounds without faults -------------------------------------------------------------------------


def test_a_round_is_gradients_then_a_synchronization():
    trace = run(Rounds(), stop=3.0)
    assert [trace.ops[op].name for op in trace.op] == (["gradient"] * 8 + ["mix"]) * 3
    assert set(trace.time_s) == {1.0, 2.0, 3.0}
    np.testing.assert_allclose(table(trace, 0, 8), named("ring", n=8).metropolis().toarray())
    assert len(trace.groups) == 1


def test_local_steps_come_from_the_algorithm_or_the_protocol():
    assert run(Rounds(), requirements(local_steps=3), stop=6.0).counts == {"gradient": 48, "mix": 2}
    assert run(Rounds(local_steps=2), requirements(local_steps=3), stop=6.0).counts == {
        "gradient": 48,
        "mix": 3,
    }


def test_equal_times_take_as_many_gradients_as_fit():
    """In a round of 2 s, workers of speeds 1, 2 and 0.4 finish 2, 4 and 0 gradients.

    The slowest one's work is discarded.
    """
    cluster = Cluster(speeds=(1.0, 2.0, 0.4))
    trace = run(
        Rounds(round_s=2.0),
        requirements("average"),
        cluster,
        n=3,
        stop=8.0,
        topology=named("complete", n=3),
    )
    assert trace.gradients_of_workers.tolist() == [8, 16, 0]
    assert ticks(trace, "average")[0].tolist() == [2.0, 4.0, 6.0, 8.0]
    np.testing.assert_allclose(table(trace, 0, 3), np.diag([1 / 3] * 3))


def test_compute_times_do_not_depend_on_waiting():
    """The k-th gradient of a worker takes the k-th duration of its random stream, across
    blocks of draws.
    """
    cluster = Cluster(LogNormal(1.0, 0.3), speeds=(1.0, 0.5))
    trace = run(Rounds(), cluster=cluster, stop=500.0)
    start, ns = durations_ns(cluster, 8, 1, 500.0)
    for worker in range(8):
        took = trace.duration_s[(trace.operands[:, 0] == worker) & (trace.op == 0)]
        assert len(took) > 96
        np.testing.assert_array_equal(took, ns[start[worker] : start[worker] + len(took)] / 1e9)


def test_the_messages_of_a_star_share_the_nic_of_its_hub():
    """On a star of 9, the hub's NIC carries 8 messages of 0.1 s in each direction.

    Separate links carry them in parallel.
    """
    for links, took in (
        (Links(latency_s=0.05, nic_bytes_per_s=1e4), 0.85),
        (Links(latency_s=0.05, nic_bytes_per_s=1e4, duplex="half"), 1.65),
        (Links(latency_s=0.05, bandwidth_bytes_per_s=1e4), 0.15),
    ):
        trace = run(Rounds(), cluster=Cluster(links=links), stop=9.0, topology=named("star", n=9))
        np.testing.assert_allclose(np.diff(ticks(trace, "mix")[0]), 1 + took, rtol=1e-12)
        assert trace.duration_s[trace.op == 1][0] == pytest.approx(took)


def test_workers_of_a_node_share_its_nic():
    """Pairs i, i + 2 between two nodes of 2: both messages of 1,000 bytes leave by one NIC
    of 10 kB/s: 0.2 s.
    """
    links = NodeLinks(node_size=2, inter_latency_s=0.01, nic_bytes_per_s=1e4)
    across = Rounds(in_turn(4, [(0, 2), (1, 3)], [(0, 1), (2, 3)]))
    trace = run(
        across,
        requirements("exchange"),
        Cluster(links=links),
        stop=5.0,
        topology=named("ring", n=4),
    )
    np.testing.assert_allclose(
        ticks(trace, "exchange")[0], [1.21, 1.21, 2.21, 2.21, 3.42, 3.42, 4.42, 4.42]
    )


def test_overlap_hides_the_shorter_of_computing_and_sending():
    """As in Lian et al. 2017, a gradient starts before the mixing step and is applied after it.

    A round takes max(1, 2 x 0.3 + 0.1) = 1 s or max(1, 2.1) = 2.1 s.
    """
    for message_s, round_s in ((0.3, 1.0), (1.0, 2.1)):
        links = Links(latency_s=0.1, nic_bytes_per_s=1000 / message_s)
        trace = run(Rounds(overlap=True), cluster=Cluster(links=links), stop=4.5)
        names = [trace.ops[op].name for op in trace.op]
        assert (
            names[:25]
            == ["gradient_start"] * 8 + ["mix"] + ["gradient_commit"] * 8 + ["gradient_start"] * 8
        )
        np.testing.assert_allclose(
            np.unique(ticks(trace, "gradient_start")[0]), np.arange(0, 4.5, round_s)
        )
        np.testing.assert_allclose(ticks(trace, "mix")[0][0], 2 * message_s + 0.1)


@pytest.mark.slow
def test_random_pairs_are_perfect_matchings_that_change():
    for protocol, wish, n in (
        (Rounds("random_pairs"), requirements("exchange"), 8),
        (Rounds(), requirements("pairs"), 9),
        (Rounds("random_pairs"), requirements("pairs"), 8),
    ):
        trace = run(protocol, wish, n=n, stop=50.0)
        times, pairs = ticks(trace, "exchange")
        matchings = {
            tuple(sorted(map(tuple, pairs[times == t].tolist()))) for t in np.unique(times)
        }
        assert len(matchings) > 30
        for t in np.unique(times):
            assert np.unique(pairs[times == t]).size == n // 2 * 2
    counts = np.bincount((pairs[:, 0] * 8 + pairs[:, 1]), minlength=64)
    assert (counts > 0).sum() == 28


@pytest.mark.slow
@pytest.mark.parametrize(
    "mixing", ["one_peer_exponential", "base_k", "matcha", "random_geometric", "matchings"]
)
def test_schedules_are_mixed_in_turn(mixing):
    ring = named("ring", n=8)
    protocol = Rounds(mixing, rounds=5 if mixing in ("matcha", "random_geometric") else None)
    schedule = protocol.schedule(ring)
    trace = run(protocol, stop=12.0, topology=ring)
    tables = ticks(trace, "mix")[1][:, 1]
    for r, g in enumerate(tables):
        np.testing.assert_allclose(table(trace, g, 8), schedule[r].toarray(), atol=1e-15)
    assert len(trace.groups) <= min(schedule.period, 12), "equal ones are kept once"


def test_a_schedule_of_your_own_and_a_directed_topology():
    ring, directed = named("ring", n=8), named_directed("directed_exponential", n=8)
    own = SCHEDULES["uniform_neighbors"](ring)
    np.testing.assert_allclose(table(run(Rounds(own), stop=2.0), 0, 8), own[0].toarray())
    trace = run(Rounds(), stop=2.0, topology=directed)
    np.testing.assert_allclose(table(trace, 0, 8), directed.column_stochastic().toarray())


def test_stops_and_rates():
    cluster = Cluster(LogNormal(2.0, 0.3))
    protocol = Rounds("matchings", local_steps=2)
    environment = protocol.environment(named("ring", n=8), requirements("exchange"), cluster, COSTS)
    assert (environment.gradients_per_s, environment.time_unit_s) == (0.5, 2.0)
    # every worker exchanges once per two gradients
    assert environment.topology.rate == pytest.approx(0.5)
    trace = protocol.timeline(environment, StopAtGradients(100), 0)
    assert trace.gradients_of_workers.tolist() == [13] * 8
    assert len(trace) == pytest.approx(100 * protocol.events_per_gradient(environment), rel=0.15)


# -- faults ----------------------------------------------------------------------------------------


def test_workers_that_are_down_or_crash_are_left_out():
    """Worker 2 is down from 1.5 to 3.5 s.

    It misses the mixing steps at 2, 3 and 4 s, and takes part again at 5 s.
    """
    faults = Faults(down=((2, 1.5, 3.5),))
    trace = run(Rounds(), cluster=Cluster(faults=faults), stop=5.0, n=4)
    full, without = np.full((4, 4), 1 / 3) * (named("ring", n=4).metropolis().toarray() > 0), None
    for r, g in enumerate(ticks(trace, "mix")[1][:, 1]):
        dense = table(trace, g, 4)
        if r in (0, 4):
            np.testing.assert_allclose(dense, full)
        else:
            without = dense
            assert not dense[2].any()
            assert not dense[:, 2].any()
            np.testing.assert_allclose(dense.sum(axis=1), [1, 1, 0, 1])
    np.testing.assert_allclose(without[1], [1 / 3, 2 / 3, 0, 0])
    assert trace.gradients_of_workers.tolist() == [5, 5, 2, 5]
    trace = run(Rounds(), requirements("average"), Cluster(faults=faults), stop=2.0, n=4)
    np.testing.assert_allclose(np.diag(table(trace, 1, 4)), [1 / 3, 1 / 3, 0, 1 / 3])


def test_the_others_wait_until_a_crash_is_seen():
    """Worker 1 needs 4 s but crashes at 2.5 s, which ends the round.

    It returns at 2.6 s and joins the third round.
    """
    cluster = Cluster(
        RecordedTimes(values=((1.0, 4.0, 1.0),)), faults=Faults(down=((1, 2.5, 2.6),))
    )
    trace = run(
        Rounds(), requirements("average"), cluster, stop=9.0, topology=named("complete", n=3)
    )
    assert ticks(trace, "average")[0].tolist() == [2.5, 3.5, 7.5]
    assert table(trace, 0, 3)[1, 1] == 0


def test_all_down_begin_again_with_the_first_to_return():
    down = tuple((i, 1.5, 4.0 + i) for i in range(3))
    trace = run(Rounds(), requirements("average"), Cluster(faults=Faults(down=down)), stop=9.0, n=3)
    assert ticks(trace, "average")[0].tolist() == [1.0, 5.0, 6.0, 7.0, 8.0, 9.0]


@pytest.mark.parametrize(
    ("protocol", "pattern"),
    [
        (Rounds(), "average"),
        (Rounds(round_s=1.0), "average"),
        (AllReduce(), "gradient"),
        (Overlapped(), "batches"),
    ],
)
def test_a_gradient_that_ends_at_a_crash_counts(protocol, pattern):
    trace = run(
        protocol,
        requirements(pattern),
        Cluster(faults=Faults(down=((1, 1.0, 2.0),))),
        n=3,
        stop=3.0,
    )
    assert trace.groups.sender[: trace.groups.start[1]].tolist() == [0, 1, 2]


def test_waiting_takes_no_gradients():
    """The stop would allow too many gradients if the workers never waited."""
    trace = run(
        AllReduce(collective_s=10.0),
        requirements("gradient"),
        Cluster(Constant(1e-3)),
        n=1000,
        stop=1000.0,
    )
    assert trace.counts == {"step": 99}


@pytest.mark.parametrize("way", ["keep", "reset", "copy"])
@pytest.mark.parametrize("barrier", [False, True])
def test_a_returning_workers_state(way, barrier):
    faults = Faults(down=((0, 1.5, 3.5), (1, 2.5, 3.25)), on_return=way)
    trace = run(Rounds(barrier=barrier), cluster=Cluster(faults=faults), stop=5.0, n=4)
    if way == "keep":
        assert {op.name for op in trace.ops} == {"gradient", "mix", "leave", "join"}
    else:
        _, operands = ticks(trace, way)
        is_restored = np.array([op.name == way for op in trace.ops])[trace.op]
        assert trace.actual_time_s[is_restored].tolist() == [3.25, 3.5]
        # Worker 0 is still down when its neighbor 1 returns, so 1 copies from 2. Then
        # 0 copies from 1.
        assert operands.tolist() == ([[1, 2], [0, 1]] if way == "copy" else [[1, -1], [0, -1]])


def test_a_common_state_is_copied_from_a_reachable_worker():
    """Worker 2 returns at 2.5 s but cannot reach the others until 10 s.

    Worker 0 later copies from the first available worker.
    """
    wish, faults = (
        requirements("average", common_state=True),
        Faults(
            down=((2, 1.5, 2.5), (0, 11.5, 12.5)), partitions=((1.2, 10.0, 2),), on_return="reset"
        ),
    )
    trace = run(Rounds(), wish, Cluster(faults=faults), stop=14.0, n=3)
    times, operands = ticks(trace, "copy")
    assert times.tolist() == [10.0, 13.0]
    assert operands.tolist() == [[2, 0], [0, 1]]
    assert trace.gradients_of_workers.tolist() == [12, 14, 5]


@pytest.mark.slow
def test_lost_messages_leave_means_means():
    """Mixing rows and push-sum columns still sum to 1, as the sender keeps what was lost.

    The loss rate is as specified.
    """
    cluster = Cluster(faults=Faults(loss=0.3))
    trace = run(Rounds(), cluster=cluster, stop=200.0, n=6)
    dense = [table(trace, g, 6) for g in ticks(trace, "mix")[1][:, 1]]
    np.testing.assert_allclose([w.sum(axis=1) for w in dense], 1)
    arrived = np.mean([np.count_nonzero(w - np.diag(np.diag(w))) / 12 for w in dense])
    assert abs(arrived - 0.7) < 4 * np.sqrt(0.21 / 2400)
    trace = run(Rounds(), cluster=cluster, stop=50.0, topology=named_directed("directed_ring", n=6))
    for g in ticks(trace, "mix")[1][:, 1]:
        np.testing.assert_allclose(table(trace, g, 6).sum(axis=0), 1)
    trace = run(Rounds("matchings"), requirements("exchange"), cluster, stop=400.0)
    # Both messages must arrive.
    assert abs(trace.counts["exchange"] / 1600 - 0.49) < 4 * np.sqrt(0.25 / 1600)


def test_a_partition_lets_nothing_across():
    faults = Faults(partitions=((0.5, 3.5, 4),))
    trace = run(Rounds(), cluster=Cluster(faults=faults), stop=5.0)
    first, *_, last = (table(trace, g, 8) for g in ticks(trace, "mix")[1][:, 1])
    assert not first[:4, 4:].any()
    assert not first[4:, :4].any()
    assert last[:4, 4:].any()
    trace = run(Rounds(), requirements("average"), Cluster(faults=faults), stop=5.0)
    assert ticks(trace, "average")[0].tolist() == [3.5, 4.5]  # an all-reduce waits
    forever = Cluster(faults=Faults(partitions=((0.5, float("inf"), 4),)))
    with raises_with(RunFailed, "4 ... 7", "1 s"):
        run(Rounds(), requirements("average"), forever)


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(
    cluster=CLUSTERS,
    pattern=st.sampled_from(COMMUNICATION_PATTERNS),
    mixing=st.sampled_from(["matchings", "one_peer_exponential"]),
    way=st.sampled_from(["local", "round_s", "overlap"]),
    seed=st.integers(0, 5),
)
def test_every_timeline_of_rounds(cluster, pattern, mixing, way, seed):
    """Timelines pass ``check_timeline``, and the rows of mixing and averaging matrices sum to 1."""
    if way == "overlap":
        pattern = "mix"
    protocol = {
        "local": Rounds(mixing, local_steps=2, collective="tree"),
        "round_s": Rounds(mixing, round_s=1.5),
        "overlap": Rounds(mixing, overlap=True),
    }[way]
    environment = protocol.environment(named("ring", n=4), requirements(pattern), cluster, COSTS)
    trace = check_timeline(protocol, environment, seed, 9.0)
    if pattern == "mix":
        for g in range(len(trace.groups)):
            sums = table(trace, g, 4).sum(axis=1)
            assert np.isclose(sums[sums > 0], 1).all()
    elif pattern == "average":
        sums = [trace.groups.weight[a:b].sum() for a, b in itertools.pairwise(trace.groups.start)]
        np.testing.assert_allclose(sums, 1)


# -- invalid settings-------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "rejected"),
    [
        (
            {"mixing": "metropolitan"},
            raises_invalid("protocol.mixing", "'metropolis'", got="metropolitan"),
        ),
        ({"mixing": "metropolis", "k": 2}, raises_invalid("protocol.k")),
        ({"local_steps": 0}, raises_invalid("protocol.local_steps", got=0)),
        ({"round_s": -1.0}, raises_invalid("protocol.round_s", got=-1.0)),
        (
            {"round_s": 1.0, "local_steps": 2},
            raises_invalid("protocol.round_s", "local_steps", "overlap"),
        ),
        ({"collective": "rings"}, raises_invalid("protocol.collective", "'ring'")),
        ({"overlap": 1}, raises_invalid("protocol.overlap", got=1)),
    ],
)
def test_bad_arguments_are_rejected(arguments, rejected):
    with rejected:
        Rounds(**arguments)


@pytest.mark.parametrize(
    ("protocol", "wish", "cluster", "rejected"),
    [
        (
            Rounds(),
            requirements("push"),
            None,
            raises_invalid("protocol", "Mailbox()", got="rounds"),
        ),
        (
            Rounds(),
            requirements("exchange"),
            None,
            raises_invalid("protocol", "Poisson()", got="rounds"),
        ),  # no schedule of pairs
        (Rounds(overlap=True), requirements("average"), None, raises_invalid("protocol.overlap")),
        (
            Rounds(overlap=True),
            requirements(local_steps=4),
            None,
            raises_invalid("protocol.overlap", 4),
        ),
        (
            Rounds(Schedule("own", 2, (np.full((2, 2), 0.5),))),
            requirements(),
            None,
            raises_invalid("protocol.mixing", 8),
        ),
        (
            Rounds(),
            requirements("pairs"),
            Cluster(faults=Faults(burst_start=0.1, burst_loss=1.0)),
            raises_invalid("cluster.faults.burst_start", got=0.1),
        ),
    ],
)
def test_incompatible_settings_are_rejected(protocol, wish, cluster, rejected):
    with rejected:
        run(protocol, wish, cluster)


# -- user-defined graphs and matrices --------------------------------------------------------------

STEP = {"kind": "sgd", "learning_rate": 0.1}
RING = np.array(
    [[0.5, 0.25, 0, 0.25], [0.25, 0.5, 0.25, 0], [0, 0.25, 0.5, 0.25], [0.25, 0, 0.25, 0.5]]
)
UNEQUAL = np.array([[0.7, 0.3, 0, 0], [0.2, 0.5, 0.3, 0], [0, 0.4, 0.4, 0.2], [0, 0, 0.6, 0.4]])
"""A mixing matrix on a path, whose rows sum to one but whose columns do not."""


def targets(n):
    """Worker k has the target k."""
    return Quadratic.of(np.ones(n), np.arange(float(n))[:, None])


def by_hand(mixing, rounds, rate=0.1):
    """Iterate x <- W (x - rate grad f(x)) from x = 0."""
    x, target = np.zeros(len(mixing)), np.arange(float(len(mixing)))
    for _ in range(rounds):
        x = mixing @ (x - rate * (x - target))
    return x


def dpsgd(topology, protocol, rounds=5):
    return simulate(
        targets(topology.n),
        topology,
        DPSGD(optimizer=STEP),
        protocol,
        stop=float(rounds),
        record=Record(count=1),
    )


@pytest.mark.slow
def test_machines_of_an_edge_list_keep_their_data():
    """A line 0 - 1 - ... - 11, whose ids networkx reads as strings: "10" would sort before "2"."""
    text = "\n".join(f"{i} {i + 1}" for i in range(11)).encode()
    line = Topology.from_graph(nx.read_edgelist(io.BytesIO(text)))
    result = dpsgd(line, Rounds(), 400)
    mixing = np.eye(12) / 3 + np.eye(12, k=1) / 3 + np.eye(12, k=-1) / 3
    mixing[0, 0] = mixing[-1, -1] = 2 / 3
    x = by_hand(mixing, 400)
    np.testing.assert_allclose(np.asarray(result.final.x)[:, 0], x, rtol=1e-10)
    assert (
        result.metrics["consensus_distance"][0, -1]
        == pytest.approx(np.var(x))
        == pytest.approx(7.753, abs=1e-3)
    )
    assert result.trace.names == tuple(map(str, range(12)))


@pytest.mark.slow
def test_latency_and_bandwidth_of_edges_are_the_clusters_links():
    """A path with 0.5 s between b and c; each link carries its 4 bytes at 80 bytes/s."""
    graph = nx.path_graph(["a", "b", "c"])
    nx.set_edge_attributes(graph, {("a", "b"): 0.1, ("b", "c"): 0.5}, "latency_s")
    nx.set_edge_attributes(graph, 80.0, "bandwidth_bytes_per_s")
    topology = Topology.from_graph(graph)
    trace = dpsgd(topology, Rounds(), 5).trace
    np.testing.assert_allclose(ticks(trace, "mix")[0], [1.55, 3.1, 4.65])
    environment = simulate(targets(3), topology, Gossip(optimizer=STEP), stop=3.0).environments[0]
    np.testing.assert_array_less([0.15, 0.55], environment.delayed.delays)


def test_errors_use_the_labels_of_workers():
    graph = nx.relabel_nodes(nx.path_graph(4), dict(enumerate(["Oslo", "Rome", "Bonn", "Lyon"])))
    cluster = Cluster(faults=Faults(down=tuple((worker, 2.5, np.inf) for worker in range(1, 4))))
    with raises_with(RunFailed, "worker 0 (Oslo)", "1 (down)"):
        simulate(
            targets(4),
            Topology.from_graph(graph),
            Gossip(optimizer=STEP),
            Rendezvous(wait=True),
            cluster=cluster,
            stop=50.0,
        )


@pytest.mark.slow
def test_a_mixing_matrix_of_your_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("w.npy", RING)
    np.savez("w.npz", RING)
    sp.save_npz("sparse.npz", sp.csr_array(RING))
    np.savetxt("w.csv", RING, delimiter=",")
    expected = by_hand(RING, 5)
    result = dpsgd(named("ring", n=4), Rounds(mixing=RING))
    np.testing.assert_allclose(np.asarray(result.final.x)[:, 0], expected, rtol=1e-12)
    same = (
        RING.astype(np.float32),
        sp.csr_array(RING),
        [RING, RING],
        "w.npy",
        "w.npz",
        "sparse.npz",
        "w.csv",
    )
    for one in same:
        trace = run(Rounds(mixing=one), n=4, stop=5.0)
        np.testing.assert_array_equal(table(trace, 0, 4), RING)


def test_files_that_hold_no_matrix(tmp_path):
    np.save(tmp_path / "pickle.npy", np.array([{}], dtype=object), allow_pickle=True)
    np.savez(tmp_path / "two.npz", RING, RING)
    (tmp_path / "words.csv").write_text("a,b\n1,2\n")
    for name in ("pickle.npy", "two.npz", "words.csv", "missing.npy", "http://127.0.0.1:9/w.csv"):
        with raises_invalid("protocol.mixing"):
            Rounds(mixing=str(tmp_path / name) if "http" not in name else name)


@pytest.mark.slow
def test_a_row_stochastic_matrix_weights_the_workers():
    with warns_with(UserWarning, "protocol.mixing", "columns"):
        result = dpsgd(named("path", n=4), Rounds(mixing=UNEQUAL))
    np.testing.assert_allclose(np.asarray(result.final.x)[:, 0], by_hand(UNEQUAL, 5), rtol=1e-12)


@pytest.mark.parametrize(
    ("algorithm", "mixing", "rejected"),
    [
        (DPSGD(optimizer=STEP), UNEQUAL.T, raises_invalid("protocol.mixing", "transpose")),
        (
            DPSGD(optimizer=STEP),
            Schedule("mine", 4, (UNEQUAL.T,)),
            raises_invalid("protocol.mixing", "mine", "transpose"),
        ),
        (SGP(optimizer=STEP), UNEQUAL, raises_invalid("protocol.mixing", "push-sum", "transpose")),
        (GradientTracking(0.1), UNEQUAL, raises_invalid("protocol.mixing", "columns")),
        (EXTRA(learning_rate=0.1), UNEQUAL, raises_invalid("protocol.mixing", "symmetric")),
        (DPSGD(optimizer=STEP), RING, raises_invalid("protocol.mixing", 0, 3)),
        (DPSGD(optimizer=STEP), RING[:3, :3], raises_invalid("protocol.mixing", "0.75", 1)),
        (DPSGD(optimizer=STEP), RING[:3], raises_invalid("protocol.mixing", "(3, 4)")),
        (DPSGD(optimizer=STEP), "ring", raises_invalid("protocol.mixing", got="ring")),
    ],
)
def test_matrices_of_another_convention_are_rejected(algorithm, mixing, rejected):
    with rejected:
        simulate(targets(4), named("path", n=4), algorithm, Rounds(mixing=mixing), stop=1.0)


@pytest.mark.slow
def test_an_unused_matrix_is_warned_of():
    with warns_with(UserWarning, "protocol.mixing"):
        simulate(
            targets(4), named("ring", n=4), LocalSGD(optimizer=STEP), Rounds(mixing=RING), stop=8.0
        )


def test_a_transposed_matrix_is_detected_on_a_directed_graph():
    ring = named_directed("directed_ring", n=4)
    shares = (np.eye(4) + np.roll(np.eye(4), 1, axis=1)) / 2  # networkx has i -> j in row i
    with raises_invalid("protocol.mixing", 0, 1, "transpose"):
        run(Rounds(mixing=shares), requirements("push_sum"), topology=ring)
    assert run(Rounds(mixing=shares.T), requirements("push_sum"), topology=ring).counts["mix"] == 10


# -- one worker, and the protocol that an algorithm needs ------------------------------------------


@pytest.mark.slow
@pytest.mark.sample("Gossip-Mailbox", "DPSGD-Rounds")
@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [
        (Gossip(optimizer=STEP), Rendezvous()),
        (Gossip(optimizer=STEP), Mailbox()),
        (DPSGD(optimizer=STEP), Rounds()),
        (LocalSGD(optimizer=STEP), Rounds()),
        (SGD(optimizer=STEP), Server()),
        (SGD(optimizer=STEP), AllReduce()),
    ],
    ids=lambda value: type(value).__name__,
)
def test_one_worker_is_plain_gradient_descent(algorithm, protocol):
    alone = Quadratic.of(np.ones(1), np.full((1, 1), 3.0))
    result = simulate(
        alone, named("complete", n=1), algorithm, protocol, stop=8.0, record=Record(count=1)
    )
    assert result.metrics["gradients"][0, -1] == 8
    assert result.metrics["loss"][0, -1] == pytest.approx((3 * 0.9**8) ** 2 / 2, rel=1e-12)


def test_constants_of_one_worker_are_asked_for():
    with raises_invalid("topology.n", "chi_1", got=1):
        simulate(targets(1), Topology.from_graph(nx.empty_graph(1)), Gossip(), stop=1.0)
    assert named("ring", n=1).summary()["chi_1"] is None


@pytest.mark.parametrize("name", ALGORITHMS)
def test_a_protocol_that_does_not_fit_names_those_that_do(name):
    """Each protocol that the message suggests is valid Python and supports the algorithm."""
    requirements = ALGORITHMS[name]().requirements(Environment(named("ring", n=4)))
    with pytest.raises(InvalidInput) as caught:
        requirements.choose("none", ())
    typed = re.findall(r"\b[A-Z]\w+\([^)]*\)", caught.value.advice)
    classes = {
        kind.__name__: kind
        for kind in (
            AllReduce,
            Federated,
            Mailbox,
            Overlapped,
            Pipeline,
            Poisson,
            Rendezvous,
            Rounds,
            Server,
        )
    }
    for call in typed:
        protocol = eval(call, classes)
        if not isinstance(protocol, Pipeline):  # A pipeline first needs the stages of a model.
            assert protocol.environment(named("ring", n=4), requirements).requirements


def test_a_conserved_sum_needs_columns_that_sum_to_one():
    rows = np.array([[0.5, 0.5, 0.0], [0.25, 0.5, 0.25], [0.0, 0.5, 0.5]])
    rounds = Rounds(mixing=rows)
    with warns_with(UserWarning, "protocol.mixing", "columns"):
        rounds.environment(named("path", n=3), Requirements(patterns=("mix",)))
    with raises_invalid("protocol.mixing", "'metropolis'"):
        rounds.environment(named("path", n=3), Requirements(patterns=("mix",), conserved_sum=True))


@pytest.mark.parametrize(
    ("protocol", "rejected"),
    [
        (Rounds(local_steps=3), raises_invalid("protocol.local_steps", "EXTRA", got=3)),
        (decentral.Rendezvous(), raises_invalid("protocol", "EXTRA", "'rendezvous'", "Rounds()")),
    ],
)
def test_a_conflict_names_the_algorithm(protocol, rejected):
    problem = decentral.problem.quadratic(n=4, d=2)
    with rejected:
        decentral.simulate(problem, named("ring", n=4), EXTRA(), protocol, stop=1.0)
