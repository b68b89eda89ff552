"""AllReduce: the cost of the barrier, the duration of collectives, backup workers, faults and
invalid settings.
"""

import dataclasses
import itertools

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.special import ndtri

from decentral.analysis.activity import utilization
from decentral.analysis.traffic import bytes_per_link
from decentral.cluster import Cluster, Faults, Links, TableLinks
from decentral.cluster.compute import Constant, Exponential, LogNormal, Normal, RecordedTimes
from decentral.errors import RunFailed
from decentral.executor.batched.schedule import make_plan
from decentral.protocol import Requirements, StepCosts, StopAtGradients, StopAtTime
from decentral.protocol.synchronous.all_reduce import AllReduce, shares
from decentral.topology import named
from decentral.trace.trace import Trace
from tests.helpers.cases import durations_ns, unfolded
from tests.helpers.errors import raises_invalid, raises_with
from tests.helpers.rounds import CLUSTERS, check_timeline

REQUIREMENTS = Requirements(patterns=("gradient",))
COSTS = StepCosts(model_bytes=1000)


def run(protocol, cluster=None, n=8, stop=10.0, seed=1):
    environment = protocol.environment(named("complete", n=n), REQUIREMENTS, cluster, COSTS)
    trace = protocol.timeline(
        environment, StopAtTime(stop) if isinstance(stop, float) else stop, seed
    )
    trace.validate()
    return unfolded(trace)


def members(trace, step):
    groups = trace.groups
    return groups.sender[groups.start[step] : groups.start[step + 1]].tolist()


def steps_of(trace):
    """Return a trace with only the step events, without the discarded work."""
    rows = np.array([op.name for op in trace.ops])[trace.op] == "step"
    columns = {
        name: getattr(trace, name)[rows] for name in ("time_s", "op", "operands", "duration_s")
    }
    return dataclasses.replace(trace, **columns)


# -- the cost of the barrier -----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 4, 8, 16, 64, 128, 512])
def test_a_round_takes_the_expected_maximum(n):
    """The mean is within 3 % of Blom's mu + sigma Phi^-1((n - 3/8)/(n + 1/4)) for normal times, and
    of H_n for exponential ones.

    With 4,000 rounds, the standard error is below 1 %.
    """
    for compute, expected in (
        (Normal(1.0, 0.2), 1 + 0.2 * ndtri((n - 0.375) / (n + 0.25))),
        (Exponential(1.0), (1 / np.arange(1, n + 1)).sum()),
    ):
        trace = run(AllReduce(), Cluster(compute), n, 4000 * expected)
        assert trace.time_s[-1] / len(trace) == pytest.approx(expected, rel=0.03)


def test_the_first_k_make_the_step():
    """Round r lasts as long as the k-th smallest of the workers' r-th draws, and includes the k
    fastest workers.
    """
    cluster = Cluster(LogNormal(1.0, 0.5))
    trace = steps_of(run(AllReduce(first=3), cluster, stop=100.0))
    start, ns = durations_ns(cluster, 8, 1, 400.0)
    draws = np.stack([ns[a : a + len(trace)] for a in start[:-1]], axis=1) / 1e9
    np.testing.assert_allclose(
        np.diff(trace.time_s, prepend=0), np.sort(draws, axis=1)[:, 2], rtol=1e-9, atol=2e-9
    )
    for step in range(len(trace)):
        assert members(trace, step) == sorted(np.argsort(draws[step])[:3].tolist())
    np.testing.assert_allclose(trace.groups.weight, 1 / 3)
    np.testing.assert_allclose(
        trace.groups.duration_s[:3],
        np.sort(draws[0])[np.argsort(np.argsort(draws[0]))][members(trace, 0)],
    )
    everyone = run(AllReduce(first=8), cluster)
    assert everyone.hash == run(AllReduce(), cluster).hash


@pytest.mark.slow
def test_discarded_work_appears_in_the_trace():
    """With speeds 1, 1 and 0.4 and steps of the first two, the third worker is stopped after 1
    s, and no worker is idle.
    """
    trace = run(AllReduce(first=2), Cluster(speeds=(1.0, 1.0, 0.4)), 3, 5.0)
    names = [trace.ops[code].name for code in trace.op]
    assert names == ["work", "step"] * 5
    assert trace.operands[0::2, 0].tolist() == [2] * 5
    assert trace.duration_s.tolist() == [1, 0] * 5
    for n, compute in ((3, Constant(1.0)), (8, LogNormal(1.0, 0.5)), (8, Exponential(1.0))):
        trace = run(AllReduce(first=2), Cluster(compute), n, 200.0)
        busy = utilization(trace)
        assert busy.compute_s.min() > 0.8 * 200.0, (
            "members of a step wait for each other, and no other worker waits"
        )
        assert busy.idle_share[2:].mean() < 0.15
        assert trace.counts["work"] == (n - 2) * trace.counts["step"]
        last = np.zeros(n)  # Workers outside a step computed for the whole round.
        last[:] = trace.time_s[-1]
        np.testing.assert_allclose(
            np.bincount(trace.operands[trace.op == 0, 0], trace.duration_s[trace.op == 0], n)
            + step_seconds(trace, n),
            last,
            rtol=1e-6,
        )
    # If messages take time, the slow worker is stopped before the all-reduce.
    links = Links(latency_s=0.125)
    trace = run(AllReduce(first=2), Cluster(speeds=(1.0, 1.0, 0.4), links=links), 3, 3.0)
    assert trace.time_s.tolist() == [1.0, 1.25, 2.25, 2.5]
    assert [op.name for op in run(AllReduce()).ops] == ["step"]


def test_a_straggler_resumes_when_the_result_has_reached_it():
    """Worker 1 misses the first update, which takes 0.5 s plus 1,000 bytes at 4,000 bytes/s."""
    compute = RecordedTimes(values=((1.0, 9.0), (9.0, 1.0)))
    trace = run(AllReduce(first=1), Cluster(compute, Links(0.5, 4000.0)), 2, 3.0)
    assert steps_of(trace).time_s.tolist() == [1.0, 2.75]
    assert bytes_per_link(trace, 1000).collectives["step"]["bytes"] == 2000


@pytest.mark.parametrize(("latency_s", "nic_bytes_per_s"), [(30.0, 1e5), (0.05, 10.0)])
def test_a_distant_or_narrow_straggler_delays_nobody(latency_s, nic_bytes_per_s):
    def updates_s(last_latency_s, last_nic_bytes_per_s):
        latencies_s = np.full((8, 8), 0.05)
        latencies_s[7] = latencies_s[:, 7] = last_latency_s
        np.fill_diagonal(latencies_s, 0)
        links = TableLinks(latencies_s, nic_bytes_per_s=(*[1e5] * 7, last_nic_bytes_per_s))
        cluster = Cluster(Exponential(1.0), links, speeds=(*[1.0] * 7, 1e-6))
        return steps_of(run(AllReduce(first=3), cluster, stop=40.0)).time_s.tolist()

    assert updates_s(latency_s, nic_bytes_per_s) == updates_s(0.05, 1e5)


def test_a_straggler_gets_the_result_while_the_members_do():
    """Two members need 1 s and two latencies, and the straggler needs 1 s and one latency."""
    compute = RecordedTimes(values=((1.0, 1.0, 9.0), (1.0, 9.0, 1.0)))
    cluster = Cluster(compute, Links(0.5, 1000.0))
    tree, ring = (
        run(AllReduce(first=2, collective=kind), cluster, 3, 7.0) for kind in ("tree", "ring")
    )
    # The tree's root has all bytes one latency before the end, so the straggler loses no time.
    assert steps_of(tree).time_s.tolist() == [3.0, 6.0]
    assert steps_of(ring).time_s.tolist() == [3.0, 6.5]


def test_a_straggler_behind_a_partition_waits_for_one_message_after_it_heals():
    """The partition ends at 2 s, and the message takes 0.5 s plus 1,000 bytes at 4,000 bytes/s."""
    compute = RecordedTimes(values=((1.0, 9.0), (9.0, 1.0)))
    cluster = Cluster(compute, Links(0.5, 4000.0), faults=Faults(partitions=((0.5, 2.0, 1),)))
    assert steps_of(run(AllReduce(first=1), cluster, 2, 4.1)).time_s.tolist() == [1.0, 3.75]


def test_a_straggler_behind_a_partition_gains_nothing_from_the_lead_of_a_root():
    """The partition ends at 5 s, the message takes 1.5 s, a gradient 1 s, and the tree 2 s."""
    compute = RecordedTimes(values=((1.0, 1.0, 99.0), (1.0, 99.0, 1.0)))
    cluster = Cluster(compute, Links(0.5, 1000.0), faults=Faults(partitions=((0.5, 5.0, 2),)))
    trace = run(AllReduce(first=2, collective="tree"), cluster, 3, 10.0)
    assert steps_of(trace).time_s.tolist() == [3.0, 9.5]


def test_a_download_does_not_come_from_a_straggler_that_waits_for_the_result():
    """Worker 2 returns next to worker 1, but only the distant worker 0 has the latest model."""
    links = TableLinks(np.array([[0, 5, 5], [5, 0, 0.1], [5, 0.1, 0]]))
    faults = Faults(down=((2, 0.5, 2.5),))
    cluster = Cluster(Constant(1.0), links, speeds=(1.0, 0.01, 0.01), faults=faults)
    protocol = AllReduce(first=1)
    costs = StepCosts(model_bytes=1000, state_bytes=1000)
    environment = protocol.environment(named("complete", n=3), REQUIREMENTS, cluster, costs)
    trace = protocol.timeline(environment, StopAtTime(10.0), 0)
    is_download = trace.op == [op.name for op in trace.ops].index("fetch")
    assert trace.operands[is_download, :2].tolist() == [[2, 0]]


@pytest.mark.parametrize("protocol", [AllReduce(first=2), AllReduce(accumulate=2, no_sync=False)])
def test_a_saved_trace_keeps_its_messages(protocol, tmp_path):
    trace = run(protocol, Cluster(Exponential(1.0)))
    trace.save(tmp_path / "trace.npz")
    loaded = Trace.load(tmp_path / "trace.npz")
    assert loaded.ops == trace.ops
    assert loaded.messages_of_events.tolist() == trace.messages_of_events.tolist()


def step_seconds(trace, n):
    """Return each worker's total duration of the rounds in whose step it took part."""
    trace, seconds, before = steps_of(trace), np.zeros(n), 0.0
    for step, at in enumerate(trace.time_s):
        seconds[members(trace, step)] += at - before
        before = at
    return seconds


def test_a_crash_does_not_count_as_work():
    faults = Faults(crash_every_s=3.0, down_s=1.0)
    trace = run(AllReduce(first=2), Cluster(LogNormal(1.0, 0.5), faults=faults), 6, 100.0)
    assert 0 < trace.counts["work"] < 4 * trace.counts["step"]
    work = trace.op == 0
    down = [np.array(column) for column in faults.outages(1, 6, 100.0)]
    for at, worker, took in zip(
        trace.time_s[work], trace.operands[work, 0], trace.duration_s[work], strict=True
    ):
        away = slice(down[0][worker], down[0][worker + 1])
        begins, ends = down[1][away] / 1e9, down[2][away] / 1e9
        assert not ((begins < at - 1e-9) & (ends > at - took + 1e-9)).any()


def test_batches_by_speed():
    """At speeds 1 and 0.5, a round of 2 s has 4 gradients, or 6 if they are split by speed.

    A very slow worker computes none.
    """
    cluster = Cluster(speeds=(1.0, 1.0, 0.5, 0.5))
    assert run(AllReduce(), cluster, 4, 12.0).gradients_of_events.sum() == 24
    trace = run(AllReduce(batches="speed", per_round=6), cluster, 4, 12.0)
    assert trace.gradients_of_events.sum() == 36
    assert members(trace, 0) == [0, 0, 1, 1, 2, 3]
    np.testing.assert_allclose(trace.groups.weight, 1 / 6)
    np.testing.assert_array_equal(trace.groups.duration_s[:6], [1, 1, 1, 1, 2, 2])
    assert members(run(AllReduce(batches="speed"), Cluster(speeds=(1.0, 1.0, 1.0, 0.1)), 4), 0) == [
        0,
        0,
        1,
        2,
    ]


def test_micro_batches():
    """Two micro-batches per step take 4 s at speed 0.5.

    An all-reduce of 0.75 s follows both or each, and the optimizer 0.25 s.

    Overlap hides the communication that fits under the slow worker's last micro-batch of 2 s, or
    under each of them.
    """
    cluster = Cluster(speeds=(1.0, 0.5))
    for no_sync, overlap, step_s, length_s in (
        (True, 0.0, 4 + 0.75 + 0.25, 1.0),
        (False, 0.0, 4 + 2 * 0.75 + 0.25, 1.75),
        (True, 0.25, 4 + 0.25 + 0.25, 1.0),
        (False, 0.25, 4 + 2 * 0.25 + 0.25, 1.75),
        (False, 1.0, 4 + 0.25, 1.75),
    ):
        protocol = AllReduce(
            accumulate=2, no_sync=no_sync, overlap=overlap, collective_s=0.75, optimizer_s=0.25
        )
        trace = run(protocol, cluster, 2, 30.0)
        np.testing.assert_allclose(np.diff(trace.time_s, prepend=0), step_s)
        np.testing.assert_allclose(trace.duration_s, length_s)
        np.testing.assert_array_equal(trace.messages_of_events, 2 if no_sync else 2 * 2)
        assert members(trace, 0) == ([0, 0, 1, 1] if no_sync else [0, 1, 0, 1])
        np.testing.assert_allclose(trace.groups.weight, 1 / 4)
        entries = trace.groups.sender[: trace.groups.start[1]]
        np.testing.assert_array_equal(trace.groups.duration_s[: len(entries)], 1 + entries)
    busy = utilization(
        run(AllReduce(accumulate=2, no_sync=False, collective_s=0.75), cluster, 2, 5.5)
    )
    np.testing.assert_allclose(busy.communication_s, 2 * 0.75)
    # With a split by speed, the workers compute 1 + 1 s and 2 s. The overlap uses the fast worker's
    # second micro-batch.
    shared = AllReduce(batches="speed", per_round=3, overlap=0.5, collective_s=5.0)
    np.testing.assert_allclose(np.diff(run(shared, cluster, 2, 30.0).time_s), 2 + 5 - 0.5 * 1)
    first = run(AllReduce(accumulate=3, first=1), cluster, 2, 10.0)
    assert members(first, 0) == [0, 0, 0]
    assert steps_of(first).time_s.tolist() == [3.0, 6.0, 9.0]
    # The step after the crash includes the first micro-batch of the crashed worker,
    # but not the second.
    down = dataclasses.replace(cluster, faults=Faults(down=((0, 2.5, 4.5),)))
    parts = run(AllReduce(accumulate=2, no_sync=False), down, 2, 9.0)
    assert [members(parts, k) for k in range(2)] == [[0, 1, 1], [1, 0, 1]]


def test_micro_batches_use_the_same_draws():
    """A worker's k-th gradient takes equally long with and without no_sync, but waiting after
    each one takes longer overall.
    """
    cluster = Cluster(LogNormal(1.0, 0.5))
    one, other = (
        run(AllReduce(accumulate=4, no_sync=no_sync), cluster, 8, 60.0) for no_sync in (True, False)
    )
    steps = min(len(one), len(other))
    for worker in range(8):
        took = [
            t.groups.duration_s[: t.groups.start[steps]][
                t.groups.sender[: t.groups.start[steps]] == worker
            ]
            for t in (one, other)
        ]
        np.testing.assert_array_equal(*took)
    assert (other.time_s[:steps] > one.time_s[:steps]).all()


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(speeds=st.lists(st.floats(0.1, 10.0), min_size=1, max_size=4), total=st.integers(1, 6))
def test_shares_minimize_the_makespan(speeds, total):
    speeds = np.array(speeds)
    taken = shares(speeds, total)
    assert taken.sum() == total
    splits = (s for s in itertools.product(range(total + 1), repeat=len(speeds)) if sum(s) == total)
    best = min((np.array(split) / speeds).max() for split in splits)
    assert (taken / speeds).max() <= best * (1 + 1e-12)


# -- collectives -----------------------------------------------------------------------------------


@pytest.mark.parametrize("n", [2, 5, 8])
def test_how_long_an_all_reduce_takes(n):
    """The ring has 2 (n - 1) steps with 1/n of the bytes, and the star streams all bytes."""
    links = Links(latency_s=0.01, bandwidth_bytes_per_s=1e4)
    for kind, expected in (
        ("ring", 2 * (n - 1) * (0.01 + 0.1 / n)),
        ("tree", 2 * 0.01 + 0.1),
    ):
        trace = run(AllReduce(collective=kind), Cluster(links=links), n)
        np.testing.assert_allclose(np.diff(trace.time_s), 1 + expected)
        np.testing.assert_allclose(trace.duration_s, expected)
        for overlap in (0.1, 1.0):
            hidden = run(AllReduce(collective=kind, overlap=overlap), Cluster(links=links), n)
            np.testing.assert_allclose(np.diff(hidden.time_s), 1 + max(0, expected - overlap))
    lossy = run(AllReduce(collective="ring"), Cluster(links=links, faults=Faults(loss=0.5)), n)
    np.testing.assert_allclose(lossy.duration_s, 4 * (n - 1) * (0.01 + 0.1 / n))


def test_the_schedule_follows_the_workers_that_are_up():
    """Sites lie on a line with 10 ms per hop.

    The link that closes the ring takes 30 ms, or 20 ms without worker 3. A piece goes around the
    ring almost twice, and the longest chain of pieces crosses that link both times.
    """
    latency = tuple(tuple(0.01 * abs(i - j) for j in range(4)) for i in range(4))
    cluster = Cluster(links=TableLinks(latency), faults=Faults(down=((3, 2.0, 100.0),)))
    trace = run(AllReduce(collective="ring"), cluster, 4, 5.0)
    np.testing.assert_allclose(trace.duration_s, [2 * 0.03 + 4 * 0.01, *[2 * 0.02 + 2 * 0.01] * 3])
    trace = run(AllReduce(collective="tree"), cluster, 4, 5.0)  # to worker 1 and back
    np.testing.assert_allclose(trace.duration_s, [2 * 0.02, *[2 * 0.01] * 3])


# -- faults ----------------------------------------------------------------------------------------


def test_crashes_and_returns():
    """A worker is down from the start or crashes during a gradient, or all
    workers crash at once.
    """
    trace = run(AllReduce(), Cluster(faults=Faults(down=((1, 0.0, 1.5), (2, 2.5, 2.75)))), 3, 4.0)
    assert [members(trace, k) for k in range(4)] == [[0, 2], [0, 2], [0, 1], [0, 1, 2]]
    np.testing.assert_allclose([trace.groups.weight[0], trace.groups.weight[-1]], [1 / 2, 1 / 3])
    all_down = tuple((i, 1.5, 4.0 + i) for i in range(3))
    trace = run(AllReduce(), Cluster(faults=Faults(down=all_down)), 3, 6.0)
    assert trace.time_s[trace.gradients_of_events > 0].tolist() == [1.0, 5.0, 6.0]
    few = run(
        AllReduce(first=2), Cluster(faults=Faults(down=((1, 0.0, 9.0), (2, 0.0, 9.0)))), 3, 2.0
    )
    assert [members(few, k) for k in range(2)] == [[0], [0]]  # Fewer than `first` workers are up.


def test_partitions():
    trace = run(AllReduce(), Cluster(faults=Faults(partitions=((0.5, 3.25, 1),))), 3, 5.0)
    assert trace.time_s.tolist() == [3.25, 4.25]
    with raises_with(RunFailed, "1 ... 2", "1 s"):
        run(AllReduce(), Cluster(faults=Faults(partitions=((0.5, float("inf"), 1),))), 3)


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(
    cluster=CLUSTERS,
    protocol=st.sampled_from(
        [
            AllReduce(),
            AllReduce(first=2, overlap=0.5),
            AllReduce(batches="speed", collective="tree", per_round=7),
            AllReduce(accumulate=2, no_sync=False, overlap=0.5, optimizer_s=0.1),
            AllReduce(accumulate=2, first=2),
        ]
    ),
    seed=st.integers(0, 5),
)
def test_every_timeline(cluster, protocol, seed):
    """Timelines pass ``check_timeline``, and each group's weights sum to 1."""
    trace = check_timeline(
        protocol, protocol.environment(named("ring", n=4), REQUIREMENTS, cluster, COSTS), seed, 9.0
    )
    sums = [trace.groups.weight[a:b].sum() for a, b in itertools.pairwise(trace.groups.start)]
    np.testing.assert_allclose(sums, 1)


# -- stops and invalid settings --------------------------------------------------------------------


def test_stops_and_rates():
    protocol = AllReduce()
    environment = protocol.environment(
        named("ring", n=8), REQUIREMENTS, Cluster(LogNormal(2.0, 0.3)), COSTS
    )
    assert (
        environment.gradients_per_s,
        environment.time_unit_s,
        protocol.events_per_gradient(environment),
    ) == (
        0.5,
        2.0,
        1 / 8,
    )
    trace = protocol.timeline(environment, StopAtGradients(100), 0)
    make_plan(trace)
    assert (len(trace), trace.gradients_of_events.sum()) == (13, 104)


@pytest.mark.parametrize(
    ("arguments", "rejected"),
    [
        ({"first": 9}, raises_invalid("protocol.first", got=9)),
        ({"first": 0}, raises_invalid("protocol.first", got=0)),
        ({"first": 2, "batches": "speed"}, raises_invalid("protocol.first", got=2)),
        ({"overlap": 1.5}, raises_invalid("protocol.overlap", got=1.5)),
        ({"batches": "fast"}, raises_invalid("protocol.batches")),
        ({"per_round": 9}, raises_invalid("protocol.per_round")),
        ({"collective": "star"}, raises_invalid("protocol.collective")),
        ({"accumulate": 0}, raises_invalid("protocol.accumulate", got=0)),
        (
            {"accumulate": 2, "batches": "speed"},
            raises_invalid("protocol.accumulate", "per_round", got=2),
        ),
        ({"no_sync": 1}, raises_invalid("protocol.no_sync", got=1)),
        ({"no_sync": False, "first": 2}, raises_invalid("protocol.no_sync", got=False)),
        ({"no_sync": False, "batches": "speed"}, raises_invalid("protocol.no_sync", got=False)),
        ({"collective_s": -0.5}, raises_invalid("protocol.collective_s")),
        ({"optimizer_s": float("inf")}, raises_invalid("protocol.optimizer_s")),
    ],
)
def test_bad_arguments_are_rejected(arguments, rejected):
    with rejected:
        run(AllReduce(**arguments))


def test_gossip_is_rejected():
    with raises_invalid("protocol", got="all_reduce"):
        AllReduce().environment(named("ring", n=8), Requirements())
