"""In synchronous gossip, a worker waits only for its own messages."""

import dataclasses
import math

import numpy as np
import pytest

import decentral
from decentral import Cluster, Faults, Links, Rounds, StopAtGradients, StopAtTime, Trace
from decentral.analysis.activity import activity
from decentral.cluster import NodeLinks, RecordedTimes
from decentral.cluster.compute import Exponential
from decentral.protocol import Requirements, StepCosts
from tests.helpers.rounds import in_turn

MIXES = Requirements(patterns=("mix",))
PAIRS = Requirements(patterns=("pairs",))
NO_BARRIER = Rounds()
SGD = {"kind": "sgd", "learning_rate": 0.05}
LATE_PARTITION = ((1e6, 2e6, 1),)


def timeline(cluster, stop, protocol=NO_BARRIER, requirements=MIXES, n=6, graph="ring"):
    topology = decentral.topology.named(graph, n=n)
    environment = protocol.environment(
        topology, requirements, cluster, StepCosts(message_bytes=100)
    )
    return protocol.timeline(environment, stop, 0)


def rows_of(trace, name):
    return np.array([op.name == name for op in trace.ops])[trace.op]


def gradient_ends_s(trace, worker):
    return trace.actual_time_s[(trace.gradients_of_events > 0) & (trace.operands[:, 0] == worker)]


@pytest.mark.parametrize(
    "protocol", [Rounds(), Rounds("one_peer_exponential", directed=True), Rounds("matchings")]
)
def test_rounds_follow_the_recurrence_over_senders(protocol):
    times_s = np.random.default_rng(0).uniform(0.1, 3, (12, 8))
    cluster = Cluster(compute=RecordedTimes(values=times_s.tolist()), links=Links(latency_s=0.25))
    trace = timeline(cluster, StopAtGradients(times_s.size), protocol, n=8)
    schedule = protocol.schedule(decentral.topology.named("ring", n=8))
    ends_s = np.zeros(8)
    for number, row_s in enumerate(times_s):
        ready_s = ends_s + row_s
        is_needed = schedule.rounds[number % schedule.period].toarray() != 0
        ends_s = np.where(is_needed, ready_s + 0.25 * (1 - np.eye(8)), 0).max(axis=1)
        assert [gradient_ends_s(trace, worker)[number] for worker in range(8)] == pytest.approx(
            ready_s
        )
        assert trace.time_s[rows_of(trace, "mix")][number] == pytest.approx(ends_s.max())


@pytest.mark.parametrize(
    ("protocol", "requirements"),
    [
        (Rounds(local_steps=2), MIXES),
        (Rounds(overlap=True), MIXES),
        (Rounds(round_s=1.5), MIXES),
        (Rounds("one_peer_exponential", directed=True), dataclasses.replace(MIXES, mixings=3)),
        (Rounds(), PAIRS),
    ],
)
@pytest.mark.parametrize(
    "cluster",
    [
        Cluster(links=Links(nic_bytes_per_s=400.0, latency_s=0.1)),
        Cluster(
            compute=Exponential(1.0),
            links=Links(
                bandwidth_bytes_per_s=400.0, latency_s=0.1, latency_sigma=1.0, jitter="exponential"
            ),
            faults=Faults(loss=0.2),
        ),
    ],
)
def test_a_fault_after_the_end_changes_nothing(protocol, requirements, cluster):
    faults = dataclasses.replace(cluster.faults, partitions=LATE_PARTITION)
    plain = timeline(cluster, StopAtTime(30.0), protocol, requirements)
    faulty = timeline(
        dataclasses.replace(cluster, faults=faults), StopAtTime(30.0), protocol, requirements
    )
    np.testing.assert_array_equal(plain.time_s, faulty.time_s)
    np.testing.assert_array_equal(plain.groups.digests, faulty.groups.digests)
    for worker in range(6):
        np.testing.assert_allclose(gradient_ends_s(plain, worker), gradient_ends_s(faulty, worker))


def test_messages_of_different_rounds_share_a_nic():
    # Both pairs straddle two nodes. Pair (0, 2) sends for its second round at 3 s, as pair (1, 3)
    # does for its first.
    protocol = Rounds(in_turn(4, *[[(0, 2), (1, 3)]] * 3, [(0, 1), (2, 3)]))
    links = NodeLinks(node_size=2, nic_bytes_per_s=100.0)
    trace = timeline(
        Cluster(speeds=(1.0, 1 / 3), links=links), StopAtTime(30.0), protocol, n=4, graph="complete"
    )
    assert gradient_ends_s(trace, 0)[:3] == pytest.approx([1, 3, 6])
    assert gradient_ends_s(trace, 1)[:2] == pytest.approx([3, 8])


@pytest.mark.slow
def test_random_pairs_share_nics_like_the_same_pairs_in_a_list():
    cluster = Cluster(compute=Exponential(1.0), links=NodeLinks(node_size=2, nic_bytes_per_s=100.0))
    random = timeline(cluster, StopAtGradients(120), requirements=PAIRS)
    pairs = random.operands[rows_of(random, "exchange")].reshape(20, 3, 2).tolist()
    listed = timeline(cluster, StopAtGradients(60), Rounds(in_turn(6, *pairs)), graph="complete")
    assert gradient_ends_s(listed, 0) == pytest.approx(gradient_ends_s(random, 0)[:10])


def test_the_sides_of_a_partition_keep_their_own_pace_and_then_meet():
    cluster = Cluster(
        speeds=(1, 1, 1, 0.25, 0.25, 0.25), faults=Faults(partitions=((0.0, 40.0, 3),))
    )
    assert timeline(cluster, StopAtTime(40.5)).gradients_of_workers.tolist() == [40] * 3 + [10] * 3
    healed = timeline(cluster, StopAtTime(44.5))
    assert healed.messages_of_events[rows_of(healed, "mix")][-1] == 12


def test_neighbors_stop_waiting_when_a_straggler_crashes():
    cluster = Cluster(speeds=(0.1, 1, 1, 1, 1, 1), faults=Faults(down=((0, 4.5, math.inf),)))
    trace = timeline(cluster, StopAtTime(10.0))
    assert gradient_ends_s(trace, 1)[:3] == pytest.approx([1, 5.5, 6.5])
    assert gradient_ends_s(trace, 3)[:4] == pytest.approx([1, 2, 3, 7.5])


def test_crashes_and_partitions_leave_the_weights_doubly_stochastic():
    faults = Faults(crash_every_s=8.0, down_s=2.0, partitions=((10.0, 13.0, 3), (20.0, 20.5, 2)))
    cluster = Cluster(
        compute=Exponential(1.0), links=Links(nic_bytes_per_s=300.0, latency_s=0.2), faults=faults
    )
    groups = timeline(cluster, StopAtTime(100.0)).groups
    assert len(groups) > 10
    for index in range(len(groups)):
        table = groups.taken(np.array([index]))
        is_member = np.isin(np.arange(6), table.receiver)
        receiver = table.receiver.clip(min=0)  # A lost message has no receiver, and the weight 0.
        np.testing.assert_allclose(np.bincount(receiver, table.weight, 6), is_member)
        np.testing.assert_allclose(np.bincount(table.sender, table.weight, 6), is_member)


@pytest.mark.slow
def test_the_barrier_changes_the_time_but_not_the_iterates():
    algorithm = decentral.DPSGD(SGD)
    problem = decentral.problem.quadratic(n=6, d=3)
    ring = decentral.topology.named("ring", n=6)
    cluster = Cluster(compute=Exponential(1.0), links=Links(nic_bytes_per_s=100.0))
    free, barred = (
        decentral.simulate(
            problem,
            ring,
            algorithm,
            Rounds(barrier=barrier),
            cluster=cluster,
            stop=StopAtGradients(60),
        )
        for barrier in (False, True)
    )
    np.testing.assert_allclose(free.model(worker=2), barred.model(worker=2), rtol=1e-12)
    assert free.trace.horizon_s < barred.trace.horizon_s


def test_a_saved_trace_shows_when_workers_really_worked(tmp_path):
    cluster = Cluster(speeds=(0.1, 1, 1, 1, 1, 1), links=Links(latency_s=0.5))
    timeline(cluster, StopAtTime(35.0)).save(tmp_path / "trace.npz")
    intervals = activity(Trace.load(tmp_path / "trace.npz"))
    assert intervals.compute.start_s[intervals.compute.worker == 3][:3] == pytest.approx(
        [0, 1.5, 3]
    )
    assert intervals.communication.start_s[intervals.communication.worker == 3][
        :2
    ] == pytest.approx([1, 2.5])
