"""Pipelines with direct feedback alignment: exact makespans, invariants of the trace, and
invalid settings.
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
from decentral.executor.batched.schedule import make_plan
from decentral.plotting import gantt_figure
from decentral.protocol import Pipeline, Requirements, StepCosts, StopAtGradients, StopAtTime
from decentral.topology import named
from decentral.trace.merging import merge
from decentral.trace.ops import feedback_ops, pipeline_ops
from decentral.trace.trace import Trace
from decentral.workload.step.pipeline import bubble_s, dfa_times
from tests.helpers import golden
from tests.helpers.errors import raises_invalid
from tests.helpers.pipelines import rows, shapes


def run(protocol, stages, stop, pipelines=1, cluster=None, seed=0, **sizes):
    topology = named("pipelines", n=stages * pipelines, stages=stages, broadcast=True)
    pattern = "feedback" if protocol.schedule == "dfa" else "stages"
    requirements = Requirements(patterns=(pattern,), local_steps=protocol.micro_batches or 1)
    costs = StepCosts(stages=shapes(stages), **sizes)
    environment = protocol.environment(topology, requirements, cluster, costs)
    trace = protocol.timeline(
        environment, StopAtTime(stop) if isinstance(stop, float) else stop, seed
    )
    trace.validate()
    return trace


def dfa(**arguments):
    return Pipeline(schedule="dfa", **arguments)


# -- makespans -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("stages", [2, 4, 8, 16, 32])
@pytest.mark.parametrize("micro_batches", [1, 4, 8, 32])
def test_t21_makespans(stages, micro_batches):
    """The makespan is (P - 1) + 2 M for DFA and 3 (M + P - 1) for backpropagation, exactly as
    in the cost model.
    """
    found = dfa_times(micro_batches, stages)
    trace = run(dfa(micro_batches=micro_batches), stages, found.makespan)
    makespan = pipeline_analysis.batch_ends_s(trace)[0, :micro_batches].max()
    assert makespan == found.makespan == stages - 1 + 2 * micro_batches
    assert makespan == 2 * micro_batches + bubble_s("dfa", micro_batches, stages, 1.0, 1.0)
    slow_s = 3.0 * (micro_batches + stages - 1)
    for schedule in ("gpipe", "1f1b"):
        backward = Pipeline(schedule=schedule, micro_batches=micro_batches)
        assert (
            pipeline_analysis.batch_ends_s(run(backward, stages, slow_s))[0, :micro_batches].max()
            == slow_s
        )


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"forward": 2.0},
        {"backward": 3.0, "feedback_s": 2.5},
        {"feedback_s": 0.5},
        {"feedback_s": 3.0},
        {"streams": 2},
        {"streams": 2, "backward": 2.0, "feedback_s": 1.5},
    ],
)
@pytest.mark.parametrize(("stages", "micro_batches"), [(2, 1), (3, 8), (8, 3), (5, 5)])
def test_the_step_period_equals_the_closed_form(arguments, stages, micro_batches):
    protocol = dfa(micro_batches=micro_batches, **arguments)
    forward, update, _ = protocol.costs
    found = dfa_times(
        micro_batches, stages, forward, update, protocol.feedback_s, arguments.get("streams", 1)
    )
    trace = run(protocol, stages, found.makespan + 3 * found.period)
    ends = pipeline_analysis.batch_ends_s(trace)[0].reshape(-1, micro_batches).max(axis=1)
    np.testing.assert_allclose(ends, found.makespan + found.period * np.arange(4), rtol=1e-12)
    first = rows(trace, "forward")[trace.operands[rows(trace, "forward"), 0] == 0]
    np.testing.assert_allclose(
        trace.time_s[first][::micro_batches][:4], found.period * np.arange(4)
    )
    # No gradient is stale within a flush.
    assert (pipeline_analysis.delays(trace, k=micro_batches).updates == 0).all()
    if not arguments and micro_batches >= stages:
        assert found.period == 2 * micro_batches  # no stage waits from one step to the next


@pytest.mark.slow
@pytest.mark.parametrize("stages", [2, 4, 7])
@pytest.mark.parametrize(
    ("arguments", "per_s"),
    [
        ({}, lambda stages: 1 / 2),
        ({"streams": 2}, lambda stages: 1.0),
        ({"forward": 2.0, "backward": 1.5}, lambda stages: 1 / 3.5),
        ({"window": 2}, lambda stages: min(1 / 2, 2 / (stages + 1))),
        ({"window": 3, "streams": 2}, lambda stages: min(1, 3 / (stages + 1))),
        ({"feedback_s": 3.0}, lambda stages: 1 / 3),
    ],
)
def test_rates_without_a_flush(arguments, per_s, stages):
    """The rate is limited by the longest pass, by the window over a batch's round
    trip, or by the OPU.
    """
    protocol = dfa(**arguments)
    trace = run(protocol, stages, StopAtGradients(90))
    turns = trace.time_s[trace.gradients_of_events > 0]
    cycle = 6 * arguments.get("window", 1)  # The pattern repeats with every window.
    assert cycle / (turns[40 + cycle] - turns[40]) == pytest.approx(per_s(stages), rel=1e-12)
    if "feedback_s" not in arguments:
        assert protocol.throughput(stages) == pytest.approx(per_s(stages), rel=1e-12)
    environment = protocol.environment(
        named("complete", n=stages),
        Requirements(patterns=("feedback",)),
        costs=StepCosts(stages=shapes(stages)),
    )
    assert environment.gradients_per_s * stages == pytest.approx(per_s(stages), rel=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("stages", range(2, 17))
def test_staleness_of_updates_without_a_flush(stages):
    """With two streams, every pass takes one tick.

    Batch b passes stage j at b + j, and its error is applied at b + J + 1.
    """
    trace = run(dfa(streams=2), stages, 6.0 * stages)
    late = pipeline_analysis.delays(trace)
    assert late.steady()[0].tolist() == [stages - j for j in range(stages)]
    np.testing.assert_array_equal(late.seconds, stages + 1 - late.worker)
    assert pipeline_analysis.in_flight(trace).batches[0].tolist() == [
        stages + 1 - j for j in range(stages)
    ]
    assert not pipeline_analysis.in_flight(trace).activation_gradients.any()
    every = pipeline_analysis.delays(trace, k=2)
    warm = every.batch >= 2 * stages
    for j in range(stages):
        found = set(every.updates[warm & (every.worker == j)].tolist())
        assert found <= {(stages - j) // 2, (stages - j + 1) // 2}


def test_the_broadcast_is_one_hop_of_its_own_links():
    """An error of 40 bytes at 10 bytes/s and 0.5 s latency reaches all stages 4.5 s after the
    last forward pass.

    If the three messages share a NIC of that rate, they take three times as long.
    """
    cluster = Cluster(links=Links(latency_s=0.5, bandwidth_bytes_per_s=10.0))
    stages = 4
    trace = run(
        dfa(micro_batches=1),
        stages,
        30.0,
        cluster=cluster,
        activation_bytes=((20, 0),) * 3,
        error_bytes=40,
    )
    error, updates = rows(trace, "error")[0], rows(trace, "update")[:stages]
    assert trace.time_s[error] == 3 * (1 + 2.5)
    at = dict(zip(trace.operands[updates, 0].tolist(), trace.time_s[updates].tolist(), strict=True))
    assert at[3] == trace.time_s[error] + 2  # The last stage has its own error immediately.
    assert [at[j] - trace.time_s[error] for j in range(3)] == [1 + 0.5 + 4 + 1] * 3
    cluster = Cluster(links=Links(latency_s=0.5, nic_bytes_per_s=10.0))
    shared = run(
        dfa(micro_batches=1),
        stages,
        30.0,
        cluster=cluster,
        activation_bytes=((20, 0),) * 3,
        error_bytes=40,
    )
    assert (
        shared.time_s[rows(shared, "update")[1:stages]].tolist()
        == [3 * (1 + 2.5) + 1 + 0.5 + 3 * 4 + 1] * 3
    )
    nothing = run(dfa(micro_batches=1), stages, 30.0, cluster=Cluster(links=Links(latency_s=0.5)))
    updates = rows(nothing, "update")[:stages]
    assert sorted(nothing.time_s[updates].tolist()) == [4 + 1.5 + 1] + [4 + 1.5 + 0.5 + 1] * 3


def test_the_projector_serves_errors_in_order():
    """Each pipeline has its own OPU.

    Errors leave the last stage every second, and the OPU every three seconds.
    """
    trace = run(dfa(micro_batches=4, feedback_s=3.0), 3, 40.0, pipelines=2)
    for first in (0, 3):
        mine = rows(trace, "update")[trace.operands[rows(trace, "update"), 0] == first][:4]
        assert trace.time_s[mine].tolist() == [3 + 3 * (b + 1) + 1 for b in range(4)]
        last = rows(trace, "update")[trace.operands[rows(trace, "update"), 0] == first + 2][:4]
        # The last stage needs no projection.
        assert trace.time_s[last].tolist() == [2 + 4 + b + 1 for b in range(4)]


# -- invariants of every timeline ------------------------------------------------------------------


PROTOCOL = st.builds(
    dfa,
    micro_batches=st.sampled_from([None, 1, 3, 6]),
    window=st.sampled_from([None, 1, 3, 50]),
    streams=st.sampled_from([1, 2]),
    gossip_every=st.sampled_from([None, 1, 3]),
    feedback_s=st.sampled_from([0.0, 0.3, 2.0]),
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


@pytest.mark.slow
@settings(deadline=None, max_examples=50)
@given(PROTOCOL, LINKS, st.integers(2, 6), st.integers(1, 3), st.integers(0, 99))
def test_timelines_are_possible(protocol, links, stages, pipelines, seed):
    """Buffer slots are opened and closed once, and an error's slot is closed when all
    stages have read it.

    Messages keep their order and never arrive before they are sent.
    """
    cluster = Cluster(LogNormal(1.0, 0.5), links, speed_sigma=0.3)
    sizes = {"activation_bytes": ((20, 0),) * (stages - 1), "error_bytes": 10}
    trace = run(protocol, stages, 60.0, pipelines, cluster, seed, **sizes)
    n, open_slots, seen, readers = trace.n_workers, set(), set(), {}
    for code, operands in zip(trace.op, trace.operands, strict=True):
        for operand, number in zip(trace.ops[code].operands, operands, strict=False):
            slot = operand.bank, int(number)
            if operand.opens:
                assert slot not in seen
                open_slots.add(slot)
                seen.add(slot)
            elif operand.bank == "error":
                assert slot in open_slots
                readers.setdefault(slot, []).append(int(operands[0]))
            if operand.closes:
                open_slots.remove(slot)
    for (_, number), who in readers.items():
        released = ("error", number) not in open_slots
        *who, last = who if released else (*who, -1)
        pipeline = number % n // stages
        assert set(who) <= set(range(pipeline * stages, (pipeline + 1) * stages))
        assert len(who) == len(set(who)) <= stages
        assert released == (len(who) == stages)
        assert not released or last == who[-1]  # The release follows the last read immediately.
    make_plan(trace)
    instant = 1e-8  # Times are integer nanoseconds, stored as floats.
    latency_s = getattr(links, "latency_s", 0.0) if links.jitter == "none" else 0.0
    flush, window = protocol.micro_batches or 10**9, protocol.most_in_flight(stages)
    for d in range(pipelines):
        began, ended, updated = [], [], []
        for j in range(stages):
            mine = trace.operands[:, 0] == d * stages + j
            up = [e for e in rows(trace, "forward", "error") if mine[e]]
            back = [e for e in rows(trace, "update") if mine[e]]
            began.append(trace.time_s[up])
            ended.append(trace.time_s[up] + trace.duration_s[up])
            updated.append(trace.time_s[back])
            starts = trace.time_s[back] - trace.duration_s[back]
            both = [
                list(zip(began[j], ended[j], strict=True)),
                list(zip(starts, updated[j], strict=True)),
            ]
            for passes in both if protocol.streams == 2 else [sorted(itertools.chain(*both))]:
                assert all(a[1] <= b[0] + instant for a, b in itertools.pairwise(passes))
            if j:
                few = min(len(began[j]), len(ended[j - 1]))
                assert (ended[j - 1][:few] + latency_s <= began[j][:few] + instant).all()
            for b, time_s in enumerate(began[j]):
                done = (updated[j] <= time_s + instant).sum()
                assert b - done < window
                assert done >= b // flush * flush
        for j in range(stages):
            mine = rows(trace, "update")[trace.operands[rows(trace, "update"), 0] == d * stages + j]
            starts = trace.time_s[mine] - trace.duration_s[mine]
            away_s = 0.0 if j == stages - 1 else latency_s + protocol.feedback_s
            assert (ended[-1][: len(starts)] + away_s <= starts + instant).all()
    assert len(rows(trace, "update")) > 0


@pytest.mark.slow
def test_same_seed_same_trace_and_longer_runs_extend_it():
    cluster = Cluster(LogNormal(1.0, 0.5), Links(latency_s=0.1, jitter="exponential"))
    hashes = [run(dfa(feedback_s=0.5), 4, 60.0, 2, cluster, seed).hash for seed in (1, 1, 2)]
    assert hashes[0] == hashes[1] != hashes[2]
    short, long = (run(dfa(), 4, stop, 2, cluster) for stop in (50.0, 200.0))
    np.testing.assert_array_equal(short.operands, long.operands[: len(short)])
    counted = run(dfa(), 4, StopAtGradients(30), 2, cluster)
    assert counted.gradients_of_events.sum() == 30
    assert counted.ops[counted.op[-1]].name == "update:head"
    # Compute times come from the same random streams under every schedule.
    other = run(Pipeline(), 4, 50.0, 2, cluster)
    took = [
        trace.duration_s[rows(trace, "forward")][trace.operands[rows(trace, "forward"), 0] == 0][
            :10
        ]
        for trace in (short, other)
    ]
    np.testing.assert_array_equal(*took)


def test_saved_read_and_merged(tmp_path):
    traces = [
        run(dfa(gossip_every=3), 4, 40.0, 2, Cluster(LogNormal(1.0, 0.3)), seed) for seed in (1, 2)
    ]
    traces[0].save(tmp_path / "trace.npz")
    assert Trace.load(tmp_path / "trace.npz").hash == traces[0].hash
    both = merge(traces)
    both.validate()
    make_plan(both)
    for index, trace in enumerate(traces):
        one = both.of_seed(index)
        assert (
            pipeline_analysis.delays(one).steady() == pipeline_analysis.delays(trace).steady()
        ).all()
        assert one.counts == trace.counts
    assert both.messages_of_events.sum() == sum(trace.messages_of_events.sum() for trace in traces)
    # A pipeline with a backward pass has none of the feedback ops.
    assert not {op.instruction for op in pipeline_ops(shapes(4))} & {"error", "update", "release"}
    assert {op.instruction for op in feedback_ops(shapes(4))} == {
        *("forward", "error", "update", "release")
    }


@pytest.mark.slow
def test_charts_and_summaries():
    trace = run(dfa(micro_batches=6), 4, 15.0)
    assert pipeline_analysis.shape_of(trace) == (1, 4)
    # A stage that has done its updates begins the next flush, so with more batches than
    # stages none waits.
    assert utilization(trace).compute_s.tolist() == [15, 14, 13, 12]
    traffic = bytes_per_link(trace, 1)
    links = dict(
        zip(zip(traffic.sender, traffic.receiver, strict=True), traffic.messages, strict=True)
    )
    assert set(links) == {(0, 1), (1, 2), (2, 3), (3, 0), (3, 1), (3, 2)}
    assert [links[3, j] for j in range(3)] == [6, 6, 6]
    # All activations have been consumed, and three parts of five errors.
    early = run(dfa(micro_batches=6), 4, 8.0)
    traffic = bytes_per_link(early, 1)
    assert traffic.messages[traffic.sender != 3].tolist() == [6, 6, 6]
    assert traffic.messages[traffic.sender == 3].sum() == 3
    assert staleness(trace).updates.size == 24
    assert "delay (updates)" in trace_table({"dfa": trace})
    labels = [text.get_text() for text in gantt_figure(trace).legends[0].get_texts()]
    assert labels == ["forward", "update from the broadcast error", "idle"]


# -- invalid settings ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "rejected"),
    [
        ({"schedule": "dfa", "turn": 2.0}, raises_invalid("protocol.turn", got=2.0)),
        ({"schedule": "dfa", "window": 0}, raises_invalid("protocol.window", got=0)),
        (
            {"schedule": "dfa", "window": "unlimited"},
            raises_invalid("protocol.window", got="unlimited"),
        ),
        ({"schedule": "dfa", "micro_batches": 0}, raises_invalid("protocol.micro_batches", got=0)),
        ({"schedule": "dfa", "feedback_s": -1.0}, raises_invalid("protocol.feedback_s", got=-1.0)),
        ({"schedule": "petra", "feedback_s": 1.0}, raises_invalid("protocol.feedback_s", got=1.0)),
        ({"schedule": "dfa", "backward": 0.0}, raises_invalid("protocol.backward")),
    ],
)
def test_bad_arguments(arguments, rejected):
    with rejected:
        Pipeline(**arguments)


def test_unsuitable_environments_are_rejected():
    def check_rejected(
        rejected, protocol, topology, pattern="feedback", cluster=None, local_steps=1
    ):
        requirements = Requirements(patterns=(pattern,), local_steps=local_steps)
        costs = StepCosts(stages=shapes(4))
        with rejected:
            protocol.environment(topology, requirements, cluster, costs)

    line = named("path", n=4)
    check_rejected(raises_invalid("topology", 0, 3), dfa(), line)
    check_rejected(raises_invalid("protocol", "dfa"), dfa(), line, "stages")
    check_rejected(raises_invalid("protocol", "'dfa'", got="pipeline"), Pipeline("petra"), line)
    joined = named("pipelines", n=8, stages=4, broadcast=True)
    check_rejected(
        raises_invalid("protocol.micro_batches", 2, got=4),
        dfa(micro_batches=4),
        joined,
        local_steps=2,
    )
    check_rejected(
        raises_invalid("cluster.faults"), dfa(), joined, cluster=Cluster(faults=Faults(loss=0.1))
    )
    for broadcast, edges in ((False, 10), (True, 14)):
        assert len(named("pipelines", n=8, stages=4, broadcast=broadcast).edges) == edges
    assert len(named("pipelines", n=4, stages=2, broadcast=True).edges) == 4
    with raises_invalid("micro_batches", got=0):
        dfa_times(0, 4)


def test_a_graph_without_an_edge_from_the_last_stage_is_rejected_with_both_stages():
    protocol, environment = golden.asked("pipeline, dfa", None)
    chains = named("pipelines", n=golden.N, stages=3)
    with raises_invalid("topology", "worker 0 (stage 0)", "worker 2 (stage 2)"):
        protocol.environment(chains, environment.requirements, None, environment.costs)
