"""Pipelines: delays, throughput and batches in flight against closed forms, invariants of the
trace, and invalid settings.
"""

import itertools

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.analysis import pipeline as pipeline_analysis
from decentral.analysis.activity import utilization
from decentral.analysis.staleness import staleness
from decentral.analysis.trace_summary import trace_table
from decentral.analysis.traffic import bytes_per_link
from decentral.cluster import Cluster, Faults, Links, NodeLinks
from decentral.cluster.compute import LogNormal
from decentral.plotting import gantt_figure
from decentral.protocol import (
    PROTOCOLS,
    Pipeline,
    Poisson,
    Requirements,
    StepCosts,
    StopAtGradients,
    StopAtTime,
)
from decentral.topology import DirectedTopology, Topology, named
from decentral.trace.merging import merge
from decentral.trace.ops import StageShape
from decentral.trace.trace import Trace
from decentral.workload.step.pipeline import bubble_s
from tests.helpers.errors import raises_invalid
from tests.helpers.pipelines import rows, shapes

LOCKSTEP = Pipeline(backward=1.0, reconstruct=0.0, turn=1.0, streams=2)
"""Every pass takes one tick."""
DEPTHS = (2, 4, 8, 16, 32)


def requirements(local_steps=1):
    return Requirements(patterns=("stages",), local_steps=local_steps)


def step_costs(stages, **sizes):
    return StepCosts(stages=shapes(stages), **sizes)


def run(protocol, stages, stop, pipelines=1, cluster=None, seed=0, **sizes):
    topology = named("pipelines", n=stages * pipelines, stages=stages)
    wanted = requirements(local_steps=protocol.micro_batches or 1)
    environment = protocol.environment(topology, wanted, cluster, step_costs(stages, **sizes))
    trace = protocol.timeline(
        environment, StopAtTime(stop) if isinstance(stop, float) else stop, seed
    )
    trace.validate()
    return trace


def steady_rate(trace, cycle=1):
    """Return the batches per second over a number of complete cycles, after the first
    third of the run.
    """
    turns = trace.time_s[rows(trace, "turn")]
    first = len(turns) // 3
    last = first + (len(turns) - 1 - first) // cycle * cycle
    return (last - first) / (turns[last] - turns[first])


# -- lockstep --------------------------------------------------------------------------------------


@pytest.mark.parametrize("stages", [2, 3, 6, 18])
def test_lock_step_is_a_loop_over_ticks(stages):
    """Batch b passes stage j forward in tick b + j, and backward in tick b + 2 (J - 1) - j,
    which ends one tick later.
    """
    trace = run(LOCKSTEP, stages, 3.0 * stages + 20)
    worker, forward, backward = pipeline_analysis.passes(trace)
    batch = np.arange(worker.size) - np.searchsorted(worker, worker)
    last, back = worker == stages - 1, backward >= 0
    assert (trace.time_s[forward[~last]] == (batch + worker)[~last]).all()
    assert (trace.time_s[backward[back]] == (batch + 2 * (stages - 1) - worker + 1)[back]).all()
    for j in range(stages - 1):
        # This includes the tick that begins at the end of the run.
        assert (worker == j).sum() == 3 * stages + 21 - j


@pytest.mark.slow
@pytest.mark.parametrize("stages", [2, 3, 4, 7, 10, 18, 32])
def test_p3_p5_updates_between_the_passes_of_a_batch_and_batches_in_flight(stages):
    trace = run(LOCKSTEP, stages, 8.0 * stages)
    late = 2 * (stages - 1 - np.arange(stages))
    assert (pipeline_analysis.delays(trace).steady()[0] == late).all()
    assert (pipeline_analysis.in_flight(trace).batches[0] == late + 1).all()
    every = pipeline_analysis.delays(trace, k=2)
    warm = every.batch >= 2 * stages
    assert set(zip(every.worker[warm], every.updates[warm], strict=True)) == set(
        enumerate(late // 2)
    )
    for k in (
        1,
        2,
        4,
    ):  # With the default durations, the delays of single batches vary around the same means.
        delays = pipeline_analysis.delays(
            run(Pipeline(), stages, StopAtGradients(8 * k * stages)), k
        )
        is_full = (delays.batch >= 2 * k * stages) & (delays.batch < 4 * k * stages)
        means = [delays.updates[is_full & (delays.worker == j)].mean() for j in range(stages)]
        np.testing.assert_array_equal(means, late / k)


# -- rates -----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("stages", DEPTHS)
def test_p4_rate_against_backprop(stages):
    stop = StopAtGradients(12 * stages)
    rate = steady_rate(run(Pipeline(streams=2), stages, stop))
    one_by_one = steady_rate(run(Pipeline(schedule="backprop"), stages, stop))
    reversible = steady_rate(run(Pipeline(schedule="backprop", reconstruct=1.0), stages, stop))
    # With two streams, no stage takes longer per batch than a forward and a backward pass.
    assert rate == pytest.approx(1 / 3, rel=1e-12)
    assert rate / one_by_one == pytest.approx(stages, rel=1e-12)
    # The paper's 4 J assumes that the last stage reconstructs what it has just computed, which it
    # does not do here.
    assert rate / reversible == pytest.approx((4 * stages - 1) / 3, rel=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("stages", DEPTHS)
def test_p4_one_stream_and_a_window_of_j(stages):
    stop = StopAtGradients(12 * stages)
    shared = steady_rate(run(Pipeline(), stages, stop))
    # A measurement over a whole run gave 0.250 to 0.254.
    assert shared == pytest.approx(1 / 4, rel=1e-12)  # forward, backward and reconstruction
    trace = run(Pipeline(window=stages, streams=2), stages, stop)
    rate = steady_rate(trace, stages)
    assert rate == pytest.approx(stages / (4 * stages - 1), rel=1e-12)
    assert 0.75 <= 3 * rate <= 0.86
    assert pipeline_analysis.delays(trace).steady()[0, 0] == stages - 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("latency_s", "rate"), [(0.0, 1 / 3), (1.0, 1 / 3), (3.0, 0.207), (6.0, 0.132)]
)
def test_p4_latency(latency_s, rate):
    """With latency c, a batch's round trip takes 31 + 14 c.

    Above 45, the window of 15 limits the rate to 15 / (31 + 14 c).
    """
    cluster = Cluster(links=Links(latency_s=latency_s))
    trace = run(Pipeline(streams=2), 8, StopAtGradients(480), cluster=cluster)
    assert steady_rate(trace, 15) == pytest.approx(
        min(1 / 3, 15 / (31 + 14 * latency_s)), rel=1e-12
    )
    turns = trace.time_s[rows(trace, "turn")]
    assert 320 / (turns[-1] - turns[160]) == pytest.approx(rate, abs=2e-3)
    assert steady_rate(
        run(Pipeline(window=43, streams=2), 8, StopAtGradients(480), cluster=cluster)
    ) == pytest.approx(1 / 3)


@pytest.mark.slow
@pytest.mark.parametrize("slow", [0, 3, 7])
def test_p4_the_slowest_stage_sets_the_rate(slow):
    speeds = tuple(0.5 if j == slow else 1.0 for j in range(8))
    trace = run(Pipeline(streams=2), 8, StopAtGradients(240), cluster=Cluster(speeds=speeds))
    assert steady_rate(trace) == pytest.approx(1 / 6, rel=1e-12)


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
@pytest.mark.parametrize(("stages", "micro_batches"), [(2, 1), (4, 4), (4, 16), (8, 5), (8, 32)])
def test_flushes_have_the_bubble_of_the_papers(schedule, stages, micro_batches):
    """Each flush takes (m + p - 1) (t_f + t_b) and uses constant parameters.

    The schedules differ in their memory.
    """
    flush_s = 3.0 * (micro_batches + stages - 1)
    trace = run(Pipeline(schedule=schedule, micro_batches=micro_batches), stages, 4 * flush_s)
    assert len(rows(trace, "turn")) == 4 * micro_batches
    assert trace.time_s[rows(trace, "backward")[-1]] == 4 * flush_s
    idle_s = bubble_s(schedule, micro_batches, stages, 1.0, 2.0)
    assert utilization(trace).idle_share == pytest.approx(idle_s / flush_s, rel=1e-9)
    assert (pipeline_analysis.delays(trace, k=micro_batches).updates == 0).all()
    most = pipeline_analysis.in_flight(trace).batches[0]
    j = np.arange(stages - 1)
    held = (
        np.full(stages - 1, micro_batches)
        if schedule == "gpipe"
        else np.minimum(stages - j, micro_batches)
    )
    assert (most == [*held, 1]).all()


@pytest.mark.slow
def test_expected_rate_is_what_comes_about():
    """With equal stages and instant messages, every schedule reaches the expected rate that
    sizes runs and sets the time unit.
    """
    for protocol, cycle in (
        (Pipeline(), 1),
        (Pipeline(window=5), 5),
        (Pipeline("pipedream"), 1),
        (Pipeline(streams=1, reconstruct=0.5), 1),
        (Pipeline(schedule="backprop"), 1),
        (Pipeline(schedule="gpipe", micro_batches=4), 4),
        (Pipeline(schedule="1f1b", micro_batches=6), 6),
    ):
        trace = run(protocol, 5, StopAtGradients(240), pipelines=2)
        for worker in (4, 9):
            mine = rows(trace, "turn")[trace.operands[rows(trace, "turn"), 0] == worker]
            assert trace.time_s[mine[60 + cycle]] - trace.time_s[mine[60]] == pytest.approx(
                cycle / protocol.throughput(5)
            )
        wanted = requirements(local_steps=protocol.micro_batches or 1)
        environment = protocol.environment(
            named("pipelines", n=10, stages=5), wanted, costs=step_costs(5)
        )
        assert environment.gradients_per_s * 5 == pytest.approx(protocol.throughput(5))


# -- invariants of every timeline ------------------------------------------------------------------


PROTOCOL = st.one_of(
    st.builds(
        Pipeline,
        window=st.sampled_from([None, 1, 3, 50]),
        streams=st.sampled_from([1, 2]),
        gossip_every=st.sampled_from([None, 1, 3]),
    ),
    st.builds(
        Pipeline, schedule=st.sampled_from(["gpipe", "1f1b"]), micro_batches=st.integers(1, 6)
    ),
    st.just(Pipeline(schedule="backprop")),
)
LINKS = st.sampled_from(
    [
        Links(),
        Links(latency_s=0.7, bandwidth_bytes_per_s=100.0, jitter="exponential"),
        NodeLinks(
            2, intra_bytes_per_s=200.0, inter_bytes_per_s=50.0, nic_bytes_per_s=50.0, duplex="half"
        ),
    ]
)


def occupied(trace, stages, worker):
    """Return the ``(start, end)`` intervals of a stage's forward passes, and those of its turn
    or backward events, in order.
    """
    forward, backward = ([], [])
    for event in np.flatnonzero(trace.operands[:, 0] == worker):
        instruction, time_s, took_s = (
            trace.ops[trace.op[event]].instruction,
            trace.time_s[event],
            trace.duration_s[event],
        )
        if instruction == "forward":
            forward.append((time_s, time_s + took_s))
        elif instruction in ("turn", "backward"):
            backward.append((time_s - took_s, time_s))
    return forward, backward


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*is saturated")
@settings(deadline=None, max_examples=60)
@given(PROTOCOL, LINKS, st.integers(2, 6), st.integers(1, 3), st.integers(0, 99))
def test_timelines_are_possible(protocol, links, stages, pipelines, seed):
    """Buffer slots are opened and closed once, batches keep their order, and each stream runs
    one pass at a time.

    No message arrives before it is sent.
    """
    cluster = Cluster(LogNormal(1.0, 0.5), links, speed_sigma=0.3)
    trace = run(
        protocol,
        stages,
        60.0,
        pipelines,
        cluster,
        seed,
        activation_bytes=((20, 40),) * (stages - 1),
    )
    open_slots = set()
    for code, operands in zip(trace.op, trace.operands, strict=True):
        for operand, number in zip(trace.ops[code].operands, operands, strict=False):
            if operand.opens:
                assert (operand.bank, number) not in open_slots
                open_slots.add((operand.bank, number))
            elif operand.closes:
                open_slots.remove((operand.bank, number))
    instant = 1e-8  # Times are integer nanoseconds, stored as floats.
    for d in range(pipelines):
        each = [occupied(trace, stages, d * stages + j) for j in range(stages)]
        for j, (forward, backward) in enumerate(each):
            two = protocol.streams == 2
            lists = [forward, backward] if two else [sorted(forward + backward)]
            for list_ in lists:
                assert all(a[1] <= b[0] + instant for a, b in itertools.pairwise(list_))
            if j:
                latency_s = getattr(links, "latency_s", 0.0) if links.jitter == "none" else 0.0
                arrives = [end + latency_s for _, end in each[j - 1][0]]
                takes = [start for start, _ in (forward if j < stages - 1 else backward)]
                assert all(a <= b + instant for a, b in zip(arrives, takes, strict=False))
                arrives = [end + latency_s for _, end in backward]
                assert all(
                    a <= b[0] + instant for a, b in zip(arrives, each[j - 1][1], strict=False)
                )
    most = pipeline_analysis.in_flight(trace).batches
    limit = {"gpipe": protocol.micro_batches, "1f1b": stages, "backprop": 1}.get(protocol.schedule)
    limit = limit or protocol.window or 2 * stages - 1
    assert (most <= limit).all()
    assert len(rows(trace, "turn")) > 0


def test_same_seed_same_trace_and_random_streams_are_shared():
    cluster = Cluster(
        LogNormal(1.0, 0.5), Links(latency_s=0.1, jitter="exponential", bandwidth_bytes_per_s=9.0)
    )
    traces = [
        run(p, 4, 80.0, 2, cluster, seed, message_bytes=3)
        for p, seed in (
            (Pipeline(), 1),
            (Pipeline(), 1),
            (Pipeline(), 2),
            (Pipeline(window=2, streams=1), 1),
        )
    ]
    hashes = [trace.hash for trace in traces]
    assert hashes[0] == hashes[1]
    assert len(set(hashes)) == 3
    took = [
        trace.duration_s[rows(trace, "turn")][trace.operands[rows(trace, "turn"), 0] == 7]
        for trace in traces
    ]
    few = min(map(len, took))
    assert few > 5
    np.testing.assert_array_equal(took[0][:few], took[3][:few])
    assert (took[0][:few] != took[2][:few]).all()


def test_a_longer_run_begins_like_a_shorter_one():
    cluster = Cluster(LogNormal(1.0, 0.5))
    short, long = (run(Pipeline(gossip_every=2), 4, stop, 2, cluster) for stop in (50.0, 200.0))
    np.testing.assert_array_equal(short.operands, long.operands[: len(short)])
    counted = run(Pipeline(gossip_every=2), 4, StopAtGradients(30), 2, cluster)
    assert counted.gradients_of_events.sum() == 30
    assert counted.ops[counted.op[-1]].instruction == "turn"
    np.testing.assert_array_equal(counted.operands, long.operands[: len(counted)])


def test_replicas_gossip_in_pairs_that_alternate():
    trace = run(Pipeline(gossip_every=5), 4, 200.0, 4)
    assert dict(trace.banks) == {"stage:stem": 4, "stage:block": 8, "stage:head": 4}
    events = rows(trace, "exchange")
    passes = rows(trace, "turn", "backward")
    for event in events:
        assert (
            trace.operands[passes[passes < event], 0] == trace.operands[event, 0]
        ).sum() % 5 == 0
    partners = trace.operands[events[trace.operands[events, 0] == 0], 2]
    assert partners[:4].tolist() in ([1, 3, 1, 3], [3, 1, 3, 1])


@pytest.mark.parametrize(("collective", "update_s"), [("ring", 11.5), ("auto", 10.0)])
def test_replicas_use_the_chosen_collective(collective, update_s):
    """Two passes of 3 s and two messages precede the all-reduce of 30 bytes at 10 bytes/s.

    A ring of three replicas sends 40 bytes in four hops, and a tree 30 bytes in two.
    """
    cluster = Cluster(links=Links(latency_s=0.25, bandwidth_bytes_per_s=10.0))
    sizes = {"activation_bytes": ((0, 0),), "stage_bytes": (30, 0)}
    trace = run(Pipeline("gpipe", collective=collective), 2, 25.0, 3, cluster, **sizes)
    steps = rows(trace, "step")
    assert trace.time_s[steps[trace.operands[steps, 0] == 0]].tolist() == [update_s, 2 * update_s]


def test_replicas_take_no_tree_that_delays_the_last_errors_by_more_than_it_gains():
    """Alone, the tree is faster. But its messages leave an error less of the NIC than a ring's."""
    cluster = Cluster(links=Links(latency_s=0.1, nic_bytes_per_s=100.0))

    def update_s(collective, error_bytes):
        sizes = {"activation_bytes": ((0, error_bytes),) * 3, "stage_bytes": (400,) * 4}
        trace = run(Pipeline("gpipe", collective=collective), 4, 40.0, 16, cluster, **sizes)
        steps = rows(trace, "step")
        return trace.time_s[steps[trace.operands[steps, 0] == 0]][0]

    assert update_s("auto", 0) == update_s("tree", 0) < update_s("ring", 0)
    assert update_s("auto", 100) == update_s("ring", 100) < update_s("tree", 100)


def test_the_shape_is_known_before_a_batch_comes_through():
    """A batch has reached the last stage of the second pipeline, but not that of the first."""
    trace = run(LOCKSTEP, 3, 40.0, 2, Cluster(speeds=(0.02, 0.02, 0.02, 1.0, 1.0, 1.0)))
    assert set(trace.operands[rows(trace, "turn"), 0]) == {5}
    assert pipeline_analysis.shape_of(trace) == (2, 3)
    with raises_invalid("k", got=0):
        pipeline_analysis.delays(trace, 0)


def test_exchange_partners_are_read_from_the_trace():
    """A worker exchanges with the same stage of other pipelines, and the realized rates
    match a direct count.
    """
    trace = run(Pipeline(gossip_every=2), 4, 200.0, 3)
    events = rows(trace, "exchange")
    for code, op in enumerate(trace.ops):
        if op.instruction == "exchange":
            ends = trace.ends_of_exchanges(np.flatnonzero(trace.op == code))
            assert (ends[:, 0] != ends[:, 1]).all()
            np.testing.assert_array_equal(ends[:, 0] % 4, ends[:, 1] % 4)
    assert trace.realized_rates()["exchange"] == pytest.approx(
        2 * len(events) / 12 / trace.horizon_s
    )
    assert run(Pipeline(), 4, 200.0, 3).realized_rates()["exchange"] == 0


@pytest.mark.slow
def test_a_slow_link_sets_the_rate():
    """An activation takes 4 s from stage 1 to 2, longer than any pass.

    A backward message delays it by 0.1 s at each NIC.
    """
    cluster = Cluster(links=Links(nic_bytes_per_s=10.0))
    for down, each_s in ((0, 4.0), (1, 4.2)):
        tokens = ((10, down), (40, down), (10, down))
        trace = run(
            Pipeline(window=20), 4, StopAtGradients(100), cluster=cluster, activation_bytes=tokens
        )
        assert steady_rate(trace) == pytest.approx(1 / each_s, rel=1e-6)


# -- invalid settings ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "rejected"),
    [
        ({"window": 0}, raises_invalid("protocol.window", got=0)),
        ({"window": 2.5}, raises_invalid("protocol.window", got=2.5)),
        ({"window": "none"}, raises_invalid("protocol.window", "'none'")),
        (
            {"window": 10**30},
            raises_invalid("protocol.window", got=1000000000000000000000000000000),
        ),
        ({"schedule": "petro"}, raises_invalid("protocol.schedule")),
        ({"schedule": "1f1b", "micro_batches": 0}, raises_invalid("protocol.micro_batches", got=0)),
        (
            {"schedule": "1f1b", "micro_batches": 4, "window": 3},
            raises_invalid("protocol.window", got=3),
        ),
        (
            {"schedule": "petra", "micro_batches": 4},
            raises_invalid("protocol.micro_batches", got=4),
        ),
        ({"forward": 0.0}, raises_invalid("protocol.forward")),
        ({"reconstruct": -1.0}, raises_invalid("protocol.reconstruct")),
        ({"streams": 3}, raises_invalid("protocol.streams")),
        ({"gossip_every": 0}, raises_invalid("protocol.gossip_every")),
    ],
)
def test_bad_arguments(arguments, rejected):
    with rejected:
        Pipeline(**arguments)
    assert PROTOCOLS["pipeline"] is Pipeline


def test_unsuitable_environments_are_rejected():
    def check_rejected(rejected, topology, wanted=None, cluster=None, costs=None):
        with rejected:
            Pipeline().environment(
                topology, wanted or requirements(), cluster, costs or step_costs(4)
            )

    check_rejected(raises_invalid("topology.n", 4, got=6), named("path", n=6))
    check_rejected(raises_invalid("topology", 1, 2), named("star", n=4))
    check_rejected(
        raises_invalid("topology", got="ring"),
        DirectedTopology("ring", 4, np.array([[0, 1], [1, 2], [2, 3], [3, 0]])),
    )
    check_rejected(
        raises_invalid("cluster.faults"),
        named("path", n=4),
        cluster=Cluster(faults=Faults(loss=0.1)),
    )
    check_rejected(raises_invalid("protocol", got="pipeline"), named("path", n=4), Requirements())
    with raises_invalid("protocol.micro_batches", 2, got=4):
        Pipeline(schedule="1f1b", micro_batches=4).environment(
            named("path", n=4), requirements(local_steps=2), costs=step_costs(4)
        )
    with raises_invalid("protocol.gossip_every", "connect"):
        Pipeline(gossip_every=1).environment(
            named("path", n=8), requirements(), costs=step_costs(4)
        )


def test_the_topology_of_pipelines():
    grid = named("pipelines", n=12, stages=4)
    edges = set(map(tuple, grid.edges.tolist()))
    assert edges == {(d + j, d + j + 1) for d in (0, 4, 8) for j in range(3)} | {
        pair for j in range(4) for pair in ((j, j + 4), (j + 4, j + 8), (j, j + 8))
    }
    np.testing.assert_array_equal(named("pipelines", n=5).edges, named("path", n=5).edges)
    assert len(named("pipelines", n=8, stages=4).edges) == 10
    with raises_invalid("topology.stages", 12, got=5):
        named("pipelines", n=12, stages=5)
    assert isinstance(grid, Topology)


# -- formulas --------------------------------------------------------------------------------------


def test_memory_read_off_a_trace_is_the_formulas():
    """In lockstep, delayed gradients store 2 (J - j) + 1 batches at stage j < J, whereas PETRA
    stores only those of the stem.
    """
    flying = pipeline_analysis.in_flight(run(LOCKSTEP, 6, 60.0))
    delayed = pipeline_analysis.stage_bytes(flying, 150, stash=[7, 7, 7, 7, 7, 0])
    assert delayed[0].tolist() == [150 + 7 * (2 * (6 - j) + 1) for j in range(1, 6)] + [150]
    petra = pipeline_analysis.stage_bytes(flying, 100, stash=[7, 0, 0, 0, 0, 0])
    assert petra[0].tolist() == [177, 100, 100, 100, 100, 100]


# -- charts and summaries --------------------------------------------------------------------------


@pytest.mark.slow
def test_saved_drawn_and_in_a_table(tmp_path):
    trace = run(Pipeline(gossip_every=4), 4, 60.0, 2, Cluster(links=Links(latency_s=0.25)))
    trace.save(tmp_path / "trace.npz")
    assert Trace.load(tmp_path / "trace.npz").hash == trace.hash
    labels = [text.get_text() for text in gantt_figure(trace).legends[0].get_texts()]
    assert labels == ["forward", "backward (includes forward in the last stage)", "idle"]
    lines = trace_table({"x": trace}).splitlines()[-4:]  # a row per stage
    assert [line.split()[3] for line in lines] == [
        str(n) for n in pipeline_analysis.in_flight(trace).batches.max(0)
    ]


def test_charts_and_summaries_of_a_pipeline():
    """In lockstep, the staleness equals the delays, the middle stages are always busy, and each
    link has a message per batch.
    """
    trace = run(LOCKSTEP, 4, 40.0)
    assert sorted(set(staleness(trace).updates.tolist())) == [0, 1, 2, 3, 4, 5, 6]
    busy_s = utilization(trace).compute_s
    # Each stage starts one tick after the previous one, and then never stops.
    assert busy_s.tolist() == [
        40,
        39,
        38,
        37,
    ]
    traffic = bytes_per_link(trace, 1)
    assert traffic.sender.tolist() == [0, 1, 1, 2, 2, 3]
    assert traffic.receiver.tolist() == [1, 0, 2, 1, 3, 2]
    forward, backward = (rows(trace, *names) for names in (("forward",), ("turn", "backward")))
    up = [(trace.operands[forward, 0] == w).sum() for w in range(4)]
    down = [(trace.operands[backward, 0] == w).sum() for w in range(4)]
    # Backward messages are consumed at once or are waiting at the end. The last forward message is
    # still in flight.
    arrived = dict(
        zip(zip(traffic.sender, traffic.receiver, strict=True), traffic.messages, strict=True)
    )
    for w in range(3):
        assert 0 <= up[w] - arrived[w, w + 1] <= 2
        assert 0 <= down[w + 1] - arrived[w + 1, w] <= 1
    assert staleness(trace).worker.size == len(backward)


def test_two_seeds_in_one_trace():
    cluster = Cluster(LogNormal(1.0, 0.3))
    traces = [run(Pipeline(gossip_every=3), 4, 40.0, 2, cluster, seed) for seed in (1, 2)]
    both = merge(traces)
    both.validate()
    for index, trace in enumerate(traces):
        one = both.of_seed(index)
        assert (
            pipeline_analysis.delays(one).steady() == pipeline_analysis.delays(trace).steady()
        ).all()
        assert (
            pipeline_analysis.in_flight(one).activations
            == pipeline_analysis.in_flight(trace).activations
        ).all()
    with raises_invalid("trace", 2):
        pipeline_analysis.delays(both)
    early = run(Pipeline(), 8, 5.0)  # no batch has come to the last stage
    assert not pipeline_analysis.in_flight(early).activation_gradients.any()
    assert trace_table({"early": early}).splitlines()[-1].split()[:3] == ["8", "-", "-"]
    gossip = Poisson().timeline(
        Poisson().environment(named("ring", n=4), Requirements()), StopAtTime(5.0), 0
    )
    with raises_invalid("trace"):
        pipeline_analysis.in_flight(gossip)


@pytest.mark.slow
def test_errors_go_to_forty_stages_at_once():
    """The last stage sends more messages at one instant than a node of most protocols does."""
    pipeline = named("pipelines", n=40, stages=40, broadcast=True)
    kinds = (
        StageShape("stem", "", "x"),
        *[StageShape("block", "x", "x")] * 38,
        StageShape("head", "x", ""),
    )
    requirements = Requirements(patterns=("feedback",))
    costs = StepCosts(stages=kinds, activation_bytes=((8, 8),) * 39, error_bytes=8)
    protocol = Pipeline("dfa")
    trace = protocol.timeline(
        protocol.environment(pipeline, requirements, costs=costs), StopAtTime(200.0), 0
    )
    trace.validate()
    updates = [code for code, op in enumerate(trace.ops) if op.name.startswith("update")]
    done = np.bincount(trace.operands[np.isin(trace.op, updates), 0], minlength=40)
    assert done.min() > 0
    assert np.ptp(done) <= 41  # no stage has more than a window of batches
