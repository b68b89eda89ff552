"""The parameter server: staleness, thresholds, queues, faults and invalid settings."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.analysis.activity import utilization
from decentral.analysis.traffic import bytes_per_link
from decentral.cluster import Cluster, Faults, Links, NodeLinks
from decentral.cluster.compute import Constant, Exponential, LogNormal, RecordedTimes
from decentral.errors import RunFailed
from decentral.executor.batched.schedule import make_plan
from decentral.protocol import Requirements, StepCosts, StopAtGradients, StopAtTime
from decentral.protocol.gossip.mailbox import Mailbox
from decentral.protocol.gossip.rendezvous import Rendezvous
from decentral.protocol.servers.server import Server
from decentral.protocol.synchronous.all_reduce import AllReduce
from decentral.topology import named
from tests.helpers.cases import durations_ns
from tests.helpers.errors import raises_invalid
from tests.helpers.rounds import CLUSTERS, check_timeline

REQUIREMENTS = Requirements(patterns=("gradient",))
COSTS = StepCosts(model_bytes=1000)


def run(protocol, cluster=None, n=8, stop=10.0, seed=1):
    environment = protocol.environment(named("complete", n=n), REQUIREMENTS, cluster, COSTS)
    trace = protocol.timeline(
        environment, StopAtTime(stop) if isinstance(stop, float) else stop, seed
    )
    trace.validate()
    make_plan(trace)
    return trace


def columns(trace):
    """Return the op name, the worker and the buffer slot of each event."""
    names = np.array([op.name for op in trace.ops])[trace.op]
    slot = np.where(np.isin(names, ("pull", "push")), trace.operands[:, 2], trace.operands[:, 1])
    return names, trace.operands[:, 0], slot


def steps(trace):
    """Return the times of the steps."""
    return trace.time_s[np.array([op.name for op in trace.ops])[trace.op] == "step"]


def delays(trace):
    """Return the number of updates between each gradient's pull and its push."""
    names, _, slot = columns(trace)
    updates = np.cumsum(names == "push") - (names == "push")
    at = dict(zip(slot[names == "pull"].tolist(), updates[names == "pull"].tolist(), strict=True))
    return np.array(
        [u - at[s] for s, u in zip(slot[names == "push"], updates[names == "push"], strict=True)]
    )


@pytest.mark.slow
def test_the_mean_delay_is_n_minus_1():
    """Each update adds 1 to the delay of every other worker's gradient, including the gradients
    in progress at the end.
    """
    for compute in (Exponential(1.0), LogNormal(1.0, 0.3)):
        assert delays(run(Server(), Cluster(compute), 16, 400.0)).mean() == pytest.approx(
            15, rel=0.01
        )


def test_one_worker_is_sequential_sgd():
    trace = run(Server(), Cluster(faults=Faults(down=((1, 0.0, 99.0),))), 2, 5.0)
    names, worker, _ = columns(trace)
    assert names.tolist() == ["pull", *["evaluate", "push", "pull"] * 5]
    assert not worker.any()
    assert not delays(trace).any()
    assert trace.time_s[names == "push"].tolist() == [1, 2, 3, 4, 5]


def test_parameters_are_sent_after_all_that_comes_at_the_same_instant():
    names, _, _ = columns(run(Server(), n=4, stop=1.0))
    assert names.tolist() == ["pull"] * 4 + ["evaluate", "push"] * 4 + ["pull"] * 4


@pytest.mark.slow
def test_rennala_of_all_with_equal_times_is_all_reduce():
    for compute in (Constant(1.0), Constant(0.3)):
        rennala, reduced = (run(p, Cluster(compute)) for p in (Server(batch=8), AllReduce()))
        np.testing.assert_array_equal(steps(rennala), reduced.time_s)
        np.testing.assert_array_equal(rennala.groups.sender, reduced.groups.sender)
        np.testing.assert_array_equal(rennala.groups.weight, reduced.groups.weight)
        assert rennala.duration_s[0] == reduced.groups.duration_s[0]


def test_rennala_takes_gradients_at_the_current_parameters_only():
    """With speeds 1 and 0.3 and batches of 2, worker 0 makes every step alone.

    Worker 1's first gradient (3.33 s) is stale.
    """
    trace = run(Server(batch=2), Cluster(speeds=(1.0, 0.3)), 2, 12.5)
    assert steps(trace).tolist() == [2, 4, 6, 8, 10, 12]
    sent = trace.op == 0  # This includes the stale gradients of worker 1.
    np.testing.assert_allclose(
        trace.time_s[sent & (trace.operands[:, 0] == 1)], np.arange(1, 4) / 0.3
    )
    assert (sent & (trace.operands[:, 0] == 0)).sum() == 12
    assert not trace.groups.duration_s.any()
    np.testing.assert_allclose(utilization(trace).compute_s, [12, 10])
    assert not trace.groups.sender.any()
    trace = run(Server(batch=3), Cluster(LogNormal(1.0, 0.3)), 4, 50.0)
    # All gradients of a step started after the previous step.
    before, newest = 0.0, {}
    for at, worker, took, table in zip(
        trace.time_s, trace.operands[:, 0], trace.duration_s, trace.operands[:, 2], strict=True
    ):
        if table < 0:
            newest.setdefault(int(worker), []).append(at - took)
            continue
        began = [newest[w].pop() for w in trace.groups.sender[3 * table : 3 * table + 3].tolist()]
        assert min(began) >= before - 1e-9
        before = at


@pytest.mark.slow
def test_ringmaster_discards_stale_gradients():
    cluster = Cluster(Exponential(1.0), slow_workers=2, slow_factor=20.0)
    free, limited = run(Server(), cluster, 8, 300.0), run(Server(max_delay=10), cluster, 8, 300.0)
    assert delays(free).max() > 60
    assert delays(limited).max() == 9
    assert limited.counts["abandon"] > 0
    assert run(Server(max_delay=10**9), cluster, 8, 300.0).hash == free.hash
    assert (delays(run(Server(max_delay=1), cluster, 8, 50.0)) == 0).all()


@pytest.mark.parametrize("duplex", ["full", "half"])
@pytest.mark.filterwarnings("ignore:Identical clients")
def test_equal_workers_share_the_servers_nic_in_lockstep(duplex):
    """Eight messages of 1 s each take 8 s together.

    The workers download, compute for 0.01 s and upload simultaneously.
    """
    trace = run(
        Server(), Cluster(Constant(0.01), Links(nic_bytes_per_s=1000.0, duplex=duplex)), 8, 200.0
    )
    pushes = columns(trace)[0] == "push"
    np.testing.assert_allclose(trace.time_s[pushes], 16.01 * np.arange(1, 13).repeat(8))
    np.testing.assert_allclose(trace.duration_s[pushes], 8.0)


def test_a_message_takes_latency_and_transmission():
    """A single worker takes 0.1 + 0.5 s to download, 1 s to compute, and 0.5 + 0.1 s to upload."""
    cluster = Cluster(
        links=Links(latency_s=0.1, bandwidth_bytes_per_s=2000.0),
        faults=Faults(down=((1, 0.0, 99.0),)),
    )
    names, _, _ = columns(trace := run(Server(), cluster, 2, 10.0))
    np.testing.assert_allclose(trace.time_s[names == "push"], 2.2 * np.arange(1, 5))
    np.testing.assert_allclose(trace.duration_s[names == "push"], 0.6)
    np.testing.assert_allclose(trace.duration_s[names == "evaluate"], 1.0)
    # The server is in worker 0's node, and messages within a node do not pass through a NIC.
    near = run(Server(), Cluster(links=NodeLinks(node_size=2, inter_bytes_per_s=1.0)), 2, 3.0)
    assert near.counts["push"] == 6


def test_crashes_abandon_gradients_in_progress():
    faults = Faults(down=((0, 1.5, 3.25), (1, 2.0, 2.5)))
    names, worker, _ = columns(trace := run(Server(), Cluster(faults=faults), 2, 5.0))
    mine = (worker == 0) & (names != "pull")
    assert list(zip(trace.time_s[mine], names[mine], strict=True)) == [
        *((1.0, "evaluate"), (1.0, "push"), (1.5, "abandon"), (4.25, "evaluate"), (4.25, "push"))
    ]
    # Worker 1's gradient ends as it crashes, and still counts. The worker is down when the
    # parameters arrive at 2.0 s.
    assert [(t, k) for t, k, w in zip(trace.time_s, names, worker, strict=True) if w == 1][5:8] == [
        *((2.0, "push"), (2.0, "pull"), (2.0, "abandon"))
    ]
    forever = Faults(down=((0, 1.5, float("inf")),), partitions=((0.5, float("inf"), 1),))
    with pytest.raises(RunFailed, match=r"^server: .*worker \d.* s\b"):
        run(Server(), Cluster(faults=forever), 2)


@pytest.mark.parametrize(
    ("down", "evaluates"), [((0.25, 5.0), [6.25, 7.75]), ((0.1, 0.25), [1.25, 2.75])]
)
def test_parameters_that_come_when_a_worker_goes_or_returns(down, evaluates):
    """A worker counts as down at the start of an outage, and as up at its end."""
    cluster = Cluster(links=Links(latency_s=0.25), faults=Faults(down=((1, *down),)))
    trace = run(Server(), cluster, 3, 8.0)
    code = [op.name for op in trace.ops].index("evaluate")
    mine = (trace.op == code) & (trace.operands[:, 0] == 1)
    assert trace.time_s[mine][:2].tolist() == evaluates


ASYNCHRONOUS = pytest.mark.parametrize(
    ("protocol", "needs"), [(Mailbox(), "push"), (Rendezvous(), "exchange"), (Server(), "gradient")]
)


@ASYNCHRONOUS
def test_a_crash_takes_the_draw(protocol, needs):
    """Worker 0 draws 0.25, 4 and 0.5 s.

    The crash at 1 s discards the draw of 4 s, so the worker resumes with 0.5 s.
    """
    compute = RecordedTimes(values=((0.25, 9.0), (4.0, 9.0), (0.5, 9.0)))
    cluster = Cluster(compute, faults=Faults(down=((0, 1.0, 2.0),)))
    environment = protocol.environment(named("path", n=2), Requirements(patterns=(needs,)), cluster)
    trace = protocol.timeline(environment, StopAtTime(3.0), 0)
    assert trace.time_s[trace.gradients_of_events > 0].tolist() == [0.25, 2.5, 2.75]


@pytest.mark.slow
@pytest.mark.sample("protocol0-push")
@ASYNCHRONOUS
def test_the_same_cluster_gives_the_same_gradients(protocol, needs):
    """Workers that are up for 1 s and down for 2 s on average, with exponential times of 1 s,
    compute 1/3 gradient per second.

    The exponential law is memoryless, so a worker that is up finishes gradients at rate 1, whatever
    work it loses. A cycle of C seconds (mean 3) yields G gradients (mean 1) with var(G - C/3) <=
    2 + 5/9 - 2/3 < 2. The rate over 64 workers and 2,000 s thus has a standard error below sqrt(2 /
    3 / 128,000) = 0.0023. The tolerance of 0.012 is five standard errors, with a false-alarm rate
    below 1e-6. Repeating the lost draw after a crash gave a far lower rate.
    """
    cluster = Cluster(Exponential(1.0), faults=Faults(crash_every_s=1.0, down_s=2.0))
    environment = protocol.environment(
        named("ring", n=64), Requirements(patterns=(needs,)), cluster
    )
    trace = protocol.timeline(environment, StopAtTime(2000.0), 3)
    assert trace.gradients_of_events.sum() / (64 * 2000) == pytest.approx(1 / 3, abs=0.012)


@pytest.mark.slow
@ASYNCHRONOUS
def test_more_draws_than_fit_into_the_run(protocol, needs):
    """Crashes every 0.25 s discard long gradients whose durations alone exceed the horizon.

    The run continues with new draws.
    """
    cluster = Cluster(LogNormal(1.0, 2.0), faults=Faults(crash_every_s=0.25, down_s=0.01))
    environment = protocol.environment(named("ring", n=4), Requirements(patterns=(needs,)), cluster)
    long, short = (protocol.timeline(environment, StopAtTime(stop), 3) for stop in (100.0, 60.0))
    begun = next(long.counts[name] for name in ("pull", "gradient_start") if name in long.counts)
    assert begun > durations_ns(cluster, 4, 3, 100.0)[0][-1], "more are begun than fill the time"
    first = len(short)
    np.testing.assert_array_equal(long.time_s[:first], short.time_s)
    np.testing.assert_array_equal(long.op[:first], short.op)
    late = long.gradients_of_events[long.time_s > 50].sum()
    assert late > 0.3 * long.gradients_of_events.sum()


def messages_sent(cluster, n, stop):
    """Return the numbers of pulls and of sent gradients for a server with instant messages,
    counted worker by worker.
    """
    starts, ns = durations_ns(cluster, n, 1, 2 * stop)
    pulls = sent = 0
    for worker in range(n):
        ends = np.cumsum(ns[starts[worker] : starts[worker + 1]]) / 1e9
        sent += (ends <= stop).sum()
        pulls += 1 + (ends <= stop).sum()
    return pulls, sent


@pytest.mark.slow
def test_messages_are_counted_when_they_are_sent():
    cluster = Cluster(Exponential(1.0), slow_workers=2, slow_factor=20.0)
    pulls, sent = messages_sent(cluster, 8, 300.0)
    for protocol in (Server(), Server(max_delay=5)):
        trace = run(protocol, cluster, 8, 300.0)
        assert trace.messages_of_events.sum() == pulls + sent
        assert (trace.counts["pull"], trace.counts["evaluate"]) == (pulls, sent)
        traffic = bytes_per_link(trace, 1)
        assert traffic.messages.sum() == pulls + sent
        assert traffic.lost.sum() == trace.counts["abandon"] == sent - trace.counts["push"]
    for batch in (1, 4):
        trace = run(Server(batch=batch), cluster, 8, 300.0)
        assert trace.messages_of_events.sum() == 2 * sent == 2 * trace.counts["submit"]
        assert bytes_per_link(trace, 1).messages.sum() == 2 * sent
    lossy = run(Server(), Cluster(faults=Faults(loss=0.3)), 8, 300.0)
    assert lossy.messages_of_events.sum() == lossy.counts["pull"] + lossy.counts["evaluate"]
    assert lossy.counts["push"] < 0.8 * lossy.counts["evaluate"]


@pytest.mark.slow
def test_losses_and_partitions():
    trace = run(Server(), Cluster(faults=Faults(loss=0.2)), 8, 500.0)
    counts = trace.counts
    assert abs(counts["evaluate"] / counts["pull"] - 0.8) < 4 * np.sqrt(0.16 / counts["pull"])
    assert abs(counts["push"] / counts["evaluate"] - 0.8) < 4 * np.sqrt(0.16 / counts["evaluate"])
    names, worker, _ = columns(
        trace := run(Server(), Cluster(faults=Faults(partitions=((0.5, 2.25, 1),))), 2, 4.5)
    )
    assert trace.time_s[(names == "push") & (worker == 1)].tolist() == [2.25, 3.25, 4.25]


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(
    cluster=CLUSTERS,
    protocol=st.sampled_from([Server(), Server(max_delay=2), Server(batch=3)]),
    seed=st.integers(0, 5),
)
def test_every_timeline(cluster, protocol, seed):
    """Timelines pass ``check_timeline``, and each worker has at most one pull in progress."""
    trace = check_timeline(
        protocol, protocol.environment(named("ring", n=4), REQUIREMENTS, cluster, COSTS), seed, 9.0
    )
    if protocol.batch is None:
        names, worker, _ = columns(trace)
        opened = (names == "pull").astype(int) - np.isin(names, ("push", "abandon"))
        for w in range(4):
            assert set(np.cumsum(opened[worker == w])) <= {0, 1}


def test_stops_and_rates():
    protocol = Server()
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
        3.0,
    )
    assert protocol.timeline(environment, StopAtGradients(100), 0).gradients_of_events.sum() == 100
    assert run(Server(batch=5), stop=StopAtGradients(98)).gradients_of_events.sum() == 100


@pytest.mark.parametrize(
    "arguments", [{"batch": 0}, {"max_delay": 0}, {"batch": 2, "max_delay": 3}, {"batch": 1.5}]
)
def test_bad_arguments_are_rejected(arguments):
    with raises_invalid(f"protocol.{list(arguments)[-1]}"):
        Server(**arguments)


def test_gossip_is_rejected():
    with raises_invalid("protocol", got="server"):
        Server().environment(named("ring", n=8), Requirements())


def test_a_saturated_server_serves_its_workers_in_turn():
    """Each gradient arrives just as an optimizer step ends, and must not overtake those
    that are waiting.
    """
    costs = StepCosts(model_bytes=1000, optimizer_s=0.25)
    environment = Server().environment(
        named("complete", n=8), REQUIREMENTS, Cluster(Constant(1.0)), costs
    )
    names, worker, _ = columns(Server().timeline(environment, StopAtGradients(32), 0))
    assert worker[names == "push"].tolist() == list(range(8)) * 4
