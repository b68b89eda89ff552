"""Streamed traces give the same events, schedules, results and messages as stored ones,
in bounded memory.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import subprocess
import sys
import textwrap
import tracemalloc

import jax
import numpy as np
import pytest

import decentral
from decentral import problem, topology
from decentral.cluster import Cluster, Faults, Links, NodeLinks, durations, optical_units_from
from decentral.cluster.compute import (
    Constant,
    Exponential,
    LogNormal,
    Markov,
    Pareto,
    RecordedTimes,
)
from decentral.errors import Interrupted, InvalidInput, RunFailed, collected_warnings
from decentral.executor.batched.schedule import Carry, make_plan
from decentral.experiment.resume import resume
from decentral.experiment.run import run
from decentral.experiment.spec import validate
from decentral.protocol import (
    Mailbox,
    Poisson,
    Rendezvous,
    Requirements,
    StepCosts,
    StopAtGradients,
    StopAtTime,
    cluster_protocol,
)
from decentral.protocol.optical_requests import Service
from decentral.protocol.synchronous import compute_times
from decentral.results.record import Record
from decentral.simulation.memory import check_memory
from decentral.simulation.simulation import Simulation
from decentral.trace import stream as streams
from decentral.trace.merging import joined, merge
from decentral.trace.stream import Stream
from decentral.trace.trace import ColumnHash, SeedRun
from decentral.workload.step.optical import RandomProjection
from tests.helpers import golden
from tests.helpers.cases import durations_ns
from tests.helpers.errors import raises_invalid, raises_with

RING = topology.named("ring", n=8)
DOWN = Faults(loss=0.1, crash_every_s=12.0, down_s=1.5)
CLUSTERS = {
    "instant": Cluster(Exponential(1.0)),
    "late": Cluster(LogNormal(1.0, 0.5), Links(latency_s=0.4), speeds=(1.0, 0.3)),
    "heavy": Cluster(
        Pareto(1.0, 1.3), Links(latency_s=0.1, bandwidth_bytes_per_s=1e3, jitter="exponential")
    ),
    "half duplex": Cluster(Markov(0.5, 4.0, 0.1, 0.2), Links(nic_bytes_per_s=900.0, duplex="half")),
    "shared": Cluster(
        RecordedTimes(values=(1.0, 0.5, 2.0)),
        NodeLinks(node_size=2, inter_latency_s=0.2, nic_bytes_per_s=900.0),
    ),
    "keep": Cluster(Exponential(1.0), Links(latency_s=0.4), DOWN),
    "reset": Cluster(
        Exponential(1.0), Links(latency_s=0.4), dataclasses.replace(DOWN, on_return="reset")
    ),
    "copy": Cluster(
        Exponential(1.0),
        Links(latency_s=0.4),
        Faults(0.1, down=((1, 4.0, 8.0),), partitions=((5.0, 9.0, 3),), on_return="copy"),
    ),
}
COLUMNS = ("time_s", "op", "operands", "duration_s")


@pytest.fixture
def windows(monkeypatch):
    """Make the windows small and numerous, and return their maximum number of events."""
    most, piece = 60, 17
    monkeypatch.setattr(streams, "window_events", lambda total_workers: most)
    monkeypatch.setattr(streams, "PIECE_EVENTS", piece)
    return most


def stream_of(sources, record=Record(count=3)):  # noqa: B008
    seed_runs = tuple(SeedRun(seed, source.horizon_s) for seed, source in enumerate(sources))
    return Stream(sources, seed_runs, record.marks)


def clocks(protocol, cluster, graph=RING, message_bytes=100, service=None):
    environment = protocol.environment(graph, Requirements(), cluster, StepCosts(service=service))
    return dataclasses.replace(
        environment, costs=StepCosts(message_bytes=message_bytes, service=service)
    )


def draw_few(monkeypatch):
    """Buffer only 16 compute times per worker, so that a run refills the buffers several times."""
    monkeypatch.setattr(durations, "BUFFERED_DRAWS", 1)
    monkeypatch.setattr(compute_times, "BUFFERED_DRAWS", 1)


@pytest.fixture
def few_drawn(monkeypatch):
    draw_few(monkeypatch)


@pytest.mark.slow
@pytest.mark.sample(
    "server, batch",
    "poisson",
    "poisson, changing graph",
    "rounds, overlap",
    "all-reduce, no no_sync",
    "pipeline, dfa",
    "rendezvous, rate of the algorithm",
    "federated, optical",
)
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", golden.PROTOCOLS)
def test_pieces_are_the_timeline(name, monkeypatch):
    """The pieces add up to the timeline, wherever logs and buffers of durations end."""
    environments = []
    for cluster in (None, *CLUSTERS.values()):
        with contextlib.suppress(InvalidInput):  # Some protocols do not support this cluster.
            environments.append(golden.asked(name, cluster))
    assert environments
    stops = [StopAtTime(40 / 3), StopAtGradients(15), StopAtGradients(6)]
    cases = [(environments[0], stop) for stop in stops]
    # The other clusters get one stop each. The offset gives the variants of a protocol
    # different pairs.
    offset = list(golden.PROTOCOLS).index(name)
    cases += zip(
        environments[1:], itertools.islice(itertools.cycle(stops), offset, None), strict=False
    )
    for (protocol, environment), stop in cases:
        if environment.gradients_per_s or isinstance(stop, StopAtTime):
            same_in_pieces(protocol, environment, stop, monkeypatch)


def same_in_pieces(protocol, environment, stop, monkeypatch):
    whole = protocol.timeline(environment, stop, 3)
    with monkeypatch.context() as patch:
        draw_few(patch)
        patch.setattr(cluster_protocol, "PIECE_EVENTS", 50)
        source = protocol.stream(environment, stop, 3)
        for events in (5, 40):
            parts, digest = list(source.pieces(events)), ColumnHash()
            for part in parts:
                digest.add(part)
            again = joined(parts)
            assert digest.hexdigest(parts[0], source.horizon_s) == again.hash == whole.hash
            for name in COLUMNS:
                np.testing.assert_array_equal(
                    getattr(again, name), getattr(whole, name), err_msg=name
                )
            np.testing.assert_array_equal(again.groups.duration_s, whole.groups.duration_s)
            # Edge clocks are cut by time, into pieces whose mean size is at least the number of
            # workers and edges.
            size = max(events, 4 * golden.N) if environment.exchanges_overlap else events
            assert max(map(len, parts)) <= 3 * size + golden.N or protocol == golden.LOG
    assert source.horizon_s == whole.horizon_s
    # The stream can be iterated repeatedly.
    assert sum(map(len, source.pieces(10**6))) == len(whole)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [Rendezvous(), Mailbox()])
@pytest.mark.parametrize(
    "compute", [LogNormal(1.0, 0.5), Markov(0.5, 4.0, 0.1, 0.2), RecordedTimes(values=(1.0, 0.5))]
)
def test_durations_follow_the_random_streams_for_any_piece_size(protocol, compute, few_drawn):
    cluster = Cluster(compute, speeds=(1.0, 0.3))
    trace = protocol.timeline(clocks(protocol, cluster), StopAtTime(200.0), 5)
    start, expected_ns = durations_ns(cluster, 8, 5, 200.0)
    done = trace.op == [op.name for op in trace.ops].index("gradient_commit")
    for worker in range(8):
        took_ns = np.rint(1e9 * trace.duration_s[done & (trace.operands[:, 0] == worker)]).astype(
            int
        )
        assert len(took_ns) > 3 * 16 * cluster.speed_of(8, 5)[worker] * 0.9
        np.testing.assert_array_equal(took_ns, expected_ns[start[worker] :][: len(took_ns)])


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [Rendezvous(), Mailbox()])
def test_requests_at_optical_units_are_drawn_in_pieces(protocol, few_drawn, windows):
    units = optical_units_from({"device": "LightOn OPU Gen-2", "count": 2, "latency_s": 0.01}, 8)
    cluster = dataclasses.replace(CLUSTERS["keep"], optical_units=units)
    service = Service(RandomProjection(10, 64, 4), 0.5, 0.3)
    environment = clocks(protocol, cluster, topology.named("ring", n=8), service=service)
    whole = protocol.timeline(environment, StopAtGradients(400), 1)
    source = protocol.stream(environment, StopAtGradients(400), 1)
    parts = list(source.pieces(30))
    for name in COLUMNS:
        np.testing.assert_array_equal(
            getattr(joined(parts), name), getattr(whole, name), err_msg=name
        )
    assert whole.counts["serve"] > 400
    found = stream_of([source])
    assert found.hashes == whole.hashes


@pytest.mark.xslow
def test_messages_that_have_arrived_take_no_memory(monkeypatch):
    """A stream ten times as long needs the memory of a short one."""
    draw_few(monkeypatch)
    environment, peaks = clocks(Mailbox(), Cluster(Exponential(1.0), Links(latency_s=0.4))), []
    for time_s in (1e2, 7e2, 7e3):
        tracemalloc.start()
        messages = sum(
            part.counts["send"]
            for part in Mailbox().stream(environment, StopAtTime(time_s), 0).pieces(1000)
        )
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert messages > 35_000
    assert peaks[2] < 1.2 * peaks[1]


def windows_of(sources):
    """Build a stream and iterate over all its windows, which makes two passes over the events."""
    found = stream_of(sources)
    with collected_warnings():  # A simulation also discards those of the second pass.
        assert len(found) == sum(len(window.trace) for window in found.windows())


@pytest.mark.slow
def test_warnings_about_a_stream_are_issued_once(windows):
    """A stream warns as often as a stored timeline, however often it is iterated."""
    waits = Rendezvous(count="fixed", wait=True)
    path, away = topology.named("path", n=4), Cluster(faults=Faults(down=((1, 1.5, np.inf),)))
    links = Links(nic_bytes_per_s=50.0)
    cases = [
        (waits, clocks(waits, away, path), StopAtTime(100.0), r"\b1 of 4\b.*worker 0\D*1\b"),
        (
            Mailbox(),
            clocks(Mailbox(), Cluster(links=links)),
            StopAtTime(100.0),
            r"NIC.*worker \d.*bytes/s",
        ),
        (
            Mailbox(),
            clocks(Mailbox(), Cluster(links=links)),
            StopAtGradients(500),
            r"NIC.*worker \d.*bytes/s",
        ),
    ]
    for protocol, environment, stop, words in cases:
        with pytest.warns(UserWarning, match=words) as kept:
            merge([protocol.timeline(environment, stop, seed) for seed in range(2)])
        with pytest.warns(UserWarning, match=words) as streamed:
            windows_of([protocol.stream(environment, stop, seed) for seed in range(2)])
        assert [str(each.message) for each in streamed] == [str(each.message) for each in kept]
        assert len(streamed) == 2


@pytest.mark.parametrize("stop", [StopAtTime(100.0), StopAtGradients(300), StopAtGradients(5)])
def test_a_stream_fails_as_its_timeline_does(stop):
    stands = Rendezvous(count="fixed", wait=True)
    environment = clocks(
        stands,
        Cluster(faults=Faults(down=((1, 1.5, np.inf),))),
        topology.named("path", n=2),
        message_bytes=0,
    )
    with raises_with(RunFailed, "rendezvous", "2 s") as kept:
        stands.timeline(environment, stop, 0)
    with raises_with(RunFailed, "rendezvous", "2 s") as streamed:
        stream_of([stands.stream(environment, stop, 0)])
    assert str(streamed.value) == str(kept.value)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [Rendezvous(), Mailbox()])
def test_an_unreachable_gradient_count_is_rejected(protocol, monkeypatch):
    monkeypatch.setattr("decentral.protocol.horizon.PATIENCE", 2)
    environment = clocks(
        protocol, Cluster(Constant(100.0), faults=Faults(crash_every_s=1.0, down_s=1.0))
    )
    output = []
    for draw in (protocol.timeline, protocol.stream):
        with raises_invalid("stop.gradients", 0, got=5) as caught:
            draw(environment, StopAtGradients(5), 0)
        output.append(str(caught.value))
    assert output[0] == output[1]


@pytest.mark.slow
@pytest.mark.sample("rounds, equal times-copy", "server, batch-keep", "pipeline, petra-late")
@pytest.mark.parametrize(
    ("name", "cluster"),
    [
        ("rendezvous", "keep"),
        ("rounds, overlap", "reset"),
        ("rounds, equal times", "copy"),
        ("all-reduce, first", "late"),
        ("overlapped", "keep"),
        ("server", "keep"),
        ("server, batch", "keep"),
        ("pipeline, petra", "late"),
    ],
)
def test_windows_are_planned_as_the_whole_is(name, cluster, windows):
    protocol, environment = golden.asked(name, CLUSTERS[cluster])
    traces = [protocol.timeline(environment, StopAtTime(60.0), seed) for seed in (1, 2)]
    whole, record = merge(traces), Record(count=5)
    found = stream_of(traces, record)
    times_s, events = record.schedule(whole)
    np.testing.assert_array_equal(found.times_s, times_s)
    np.testing.assert_array_equal(found.events, events)
    assert (len(found), found.counts, found.hashes) == (len(whole), whole.counts, whole.hashes)
    assert found.realized_rates() == pytest.approx(whole.realized_rates(), rel=1e-15)
    np.testing.assert_array_equal(found.gradients_of_workers, whole.gradients_of_workers)
    for index in range(2):
        mine, theirs = found.realized_topology(1.0, index), whole.of_seed(index).realized_topology()
        assert (mine is None) == (theirs is None)
        if mine is not None:
            np.testing.assert_array_equal(mine.edges, theirs.edges)
            np.testing.assert_array_equal(mine.edge_rates, theirs.edge_rates)
    plan = make_plan(whole, events)
    assert (found.slots, found.group_entries) == (plan.slots, plan.group_entries)
    plans = []
    carry = Carry.start(found.sample, found.slots, found.group_entries)
    done = n_evaluations = waves = 0
    for window in found.windows():
        own = make_plan(window.trace, window.evaluations, plan.widths, carry=carry)
        here = slice(done, done + len(window.trace))
        assert (window.first, window.first_evaluation) == (done, n_evaluations)
        np.testing.assert_array_equal(window.trace.time_s, whole.time_s[here])
        np.testing.assert_array_equal(numbers(window.trace, own), numbers(whole, plan)[here])
        for name in ("elapsed", "count"):
            np.testing.assert_array_equal(getattr(own, name), getattr(plan, name)[here])
        np.testing.assert_array_equal(
            own.last_write_s,
            plan.last_write_s[n_evaluations : n_evaluations + len(window.evaluations)],
        )
        done, n_evaluations, waves = (
            done + len(window.trace),
            n_evaluations + len(window.evaluations),
            waves + own.n_waves,
        )
        plans.append(own)
    assert (done, n_evaluations) == (len(whole), len(events))
    assert len(plans) > 1
    assert waves >= plan.n_waves
    counts = np.concatenate([own.entry_count for own in plans])
    np.testing.assert_array_equal(counts, plan.entry_count)


def numbers(trace, plan):
    """Return the operands with the indices of group tables set to zero, because each window
    numbers its own tables.
    """
    tables = np.zeros((len(trace.ops), plan.operands.shape[1]), bool)
    for code, op in enumerate(trace.ops):
        tables[code, : len(op.operands)] = [operand.bank == "group" for operand in op.operands]
    return np.where(tables[trace.op], 0, plan.operands)


def simulated(trace: bool, **changes):
    arguments = {
        "stop": 60.0,
        "seeds": 2,
        "algorithm": decentral.A2CiD2(),
        "record": {"count": 4},
        "protocol": None,
        "cluster": None,
    } | changes
    return decentral.simulate(
        problem.quadratic(n=8, d=3, heterogeneity=1.0),
        RING,
        arguments["algorithm"],
        arguments["protocol"],
        cluster=arguments["cluster"],
        stop=arguments["stop"],
        seeds=arguments["seeds"],
        record=Record(trace=trace, **arguments["record"]),
    )


@pytest.mark.slow
def test_a_run_in_windows_is_the_run_bit_for_bit(windows):
    """Each seed stops after a number of gradients, and thus at its own time."""
    kept, streamed = (
        simulated(trace, stop=StopAtGradients(400), seeds=3) for trace in (True, False)
    )
    assert streamed.trace is None
    assert streamed.info["trace_hash"] == list(kept.trace.hashes)
    assert kept.metrics.keys() == streamed.metrics.keys()
    for name, values in kept.metrics.items():
        np.testing.assert_array_equal(streamed.metrics[name], values, err_msg=name)
    for name in kept.info.keys() - {"waves", "timeline"}:
        assert streamed.info[name] == kept.info[name], name
    for one, other in zip(
        jax.tree.leaves(streamed.final), jax.tree.leaves(kept.final), strict=True
    ):
        np.testing.assert_array_equal(one, other)


def test_where_windows_are_cut(monkeypatch):
    """Windows are cut at evaluation points if the events between these fit into a window."""
    environment = Poisson().environment(RING, Requirements())
    monkeypatch.setattr(streams, "window_events", lambda total_workers: 100)
    at = (0, 40, 90, 110, 350)
    found = stream_of([Poisson().stream(environment, StopAtGradients(300), 0)], Record(events=at))
    assert found.cuts.tolist()[:5] == [0, 90, 190, 290, 390]
    evaluations = [(window.first + window.evaluations).tolist() for window in found.windows()]
    assert evaluations[:4] == [[0, 40, 90], [110], [], [350]]


@pytest.mark.slow
def test_divergence_is_reported_as_for_a_stored_trace(windows):
    output = []
    for trace in (True, False):
        with pytest.raises(decentral.Diverged) as caught:
            simulated(
                trace, algorithm=decentral.Gossip(optimizer={"kind": "sgd", "learning_rate": 1e60})
            )
        output.append((str(caught.value), caught.value.event, caught.value.time_s))
    assert output[0] == output[1]


@pytest.mark.xslow
def test_an_interrupted_run_resumes_bit_for_bit(windows, tmp_path, monkeypatch):
    spec = {
        "name": "cut",
        "seeds": 2,
        "topology": {"kind": "ring", "n": 8},
        "problem": {"kind": "quadratic", "d": 3},
        "stop": {"kind": "time", "time_s": 60.0},
        "record": {"count": 4, "trace": False},
        "algorithm": [{"kind": "a2cid2"}],
        "protocol": {"kind": "rendezvous"},
        "cluster": {
            "compute": {"kind": "exponential"},
            "links": {"latency_s": 0.4},
            "faults": {"loss": 0.1, "crash_every_s": 20.0},
        },
    }
    whole = run(validate(spec, "test"), out=tmp_path / "whole")
    kept = run(validate(spec | {"record": {"count": 4}}, "test"), out=tmp_path / "kept")
    step, done = Simulation.step, []

    def cut(self):
        if len(done) == 3:
            raise KeyboardInterrupt
        step(self)
        done.append(self.window_number)

    monkeypatch.setattr(Simulation, "step", cut)
    with pytest.raises(Interrupted, match="resume"):
        run(validate(spec, "test"), out=tmp_path / "cut", checkpoint_every_s=0.0)
    monkeypatch.setattr(Simulation, "step", step)
    assert done[-1] > 0
    resume(tmp_path / "cut")
    metrics = [(tmp_path / name / "metrics.npz").read_bytes() for name in ("whole", "cut", "kept")]
    assert metrics[0] == metrics[1] == metrics[2]
    manifests = [
        json.loads((tmp_path / name / "manifest.json").read_text()) for name in ("whole", "kept")
    ]
    assert manifests[0]["trace_hash"] == manifests[1]["trace_hash"]
    assert not list((tmp_path / "whole").glob("trace_*.npz"))
    assert "timeline" in kept["a2cid2"].info
    assert "timeline" not in whole["a2cid2"].info


def test_events_that_are_not_kept_need_no_memory(monkeypatch):
    # Each rejection first collects garbage, which takes seconds late in a test session.
    monkeypatch.setattr("decentral._internal.host_memory.release_unused_memory", lambda: None)
    environment = Poisson().environment(RING, Requirements())

    def check(time_s, *, kept):
        check_memory(
            Poisson(), StopAtTime(time_s), Record(trace=kept), environment, may_stream=True
        )

    with raises_invalid("memory"):
        check(1e8, kept=True)
    check(1e8, kept=False)
    with raises_invalid("stop", "1.2e+10", "2,147,483,647"):
        check(1e9, kept=False)


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("protocol", "events_per_s"),
    [("Poisson()", 96.0), ("Rendezvous()", 224.0)],
    ids=["poisson", "rendezvous"],
)
def test_memory_does_not_grow_with_the_events(protocol, events_per_s):
    script = f"""
        import sys
        from pathlib import Path
        import decentral
        from decentral import problem, topology
        from decentral.trace import stream
        from decentral.protocol import Poisson, Rendezvous

        # Both runs have several windows, so that the first one's peak includes the cost of a full window.
        stream.WINDOW_EVENTS, stream.PIECE_EVENTS = 2**15, 2**13
        for events in (1.5e5, 8e5):
            result = decentral.simulate(
                problem.quadratic(n=64, d=5, dtype="float32"), topology.named("ring", n=64),
                decentral.Gossip(optimizer={{"kind": "sgd", "learning_rate": 0.01}}), {protocol},
                stop=events / {events_per_s}, record=decentral.Record(trace=False),
            )
            status = dict(line.split(":") for line in Path("/proc/self/status").read_text().splitlines())
            print(result.info["events"], status["VmHWM"].split()[0])
    """  # noqa: E501
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(script)], capture_output=True, text=True, check=True
    )
    (few, first), (many, last) = (map(int, line.split()) for line in done.stdout.splitlines())
    assert (few < 162_500, many > 775_000) == (True, True)
    # If they were kept, the additional events would take 200 bytes each, or 124 MiB.
    assert (last - first) / 1024 < 40
