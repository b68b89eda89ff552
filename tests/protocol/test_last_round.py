"""A stop by gradient count ends on a whole step, and includes the communication that
completes the last round.
"""

from collections import Counter

import numpy as np
import pytest

import decentral
from decentral import (
    Cluster,
    Faults,
    Federated,
    Links,
    Overlapped,
    Pipeline,
    Rounds,
    StopAtGradients,
    StopAtTime,
)
from decentral.cluster.compute import LogNormal
from decentral.protocol import Recorded, Requirements, StepCosts, cluster_protocol
from decentral.topology import named
from decentral.trace.merging import joined
from tests.helpers.pipelines import shapes

SLOW = Cluster(compute=LogNormal(1.0, 0.5), links=Links(latency_s=0.3))


def environment_of(protocol, pattern, cluster=SLOW, **requirements):
    needs = Requirements(patterns=(pattern, "quorum"), local_steps=3, **requirements)
    return protocol.environment(
        named("complete", n=4), needs, cluster, StepCosts(message_bytes=1000)
    )


def events(protocol, pattern, gradients, cluster=SLOW, **requirements):
    trace = protocol.timeline(
        environment_of(protocol, pattern, cluster, **requirements), StopAtGradients(gradients), 0
    )
    assert trace.gradients_of_workers.sum() == gradients
    assert trace.horizon_s == trace.time_s[-1]
    return trace


@pytest.mark.slow
@pytest.mark.parametrize(("gradients", "rounds"), [(20, 1), (24, 2), (28, 2)])
@pytest.mark.parametrize("latency_s", [0.0, 0.3, 1e4])
def test_only_complete_rounds_are_synchronized(gradients, rounds, latency_s):
    if latency_s > 1:  # The only synchronization takes far longer than all gradients.
        gradients, rounds = min(gradients - 12, 12), rounds - 1
    cluster = Cluster(links=Links(latency_s=latency_s))
    assert events(Rounds(), "average", gradients, cluster).counts["average"] == rounds


@pytest.mark.parametrize(
    ("protocol", "pattern", "op"),
    [
        (Rounds(), "average", "average"),
        (Rounds(), "mix", "mix"),
        (Federated(concurrency=2, quorum=2), "sync", "aggregate"),
        (Federated(quorum=4), "sync", "respond"),
    ],
)
@pytest.mark.parametrize("links", [Links(latency_s=0.3), Links(nic_bytes_per_s=1e3)])
@pytest.mark.parametrize("piece_events", [1, 1000])
def test_a_budget_gives_all_workers_the_same_steps_in_the_last_round(
    protocol, pattern, op, links, piece_events, monkeypatch
):
    monkeypatch.setattr(cluster_protocol, "PIECE_EVENTS", piece_events)
    environment = environment_of(
        protocol, pattern, Cluster(speeds=(1.0, 0.1, 0.5, 3.0), links=links)
    )
    participants = getattr(protocol, "concurrency", None) or 4
    for seed in range(3):
        whole_round = protocol.timeline(environment, StopAtGradients(3 * participants), seed)
        trace = protocol.timeline(environment, StopAtGradients(4 * participants + 1), seed)
        last_steps = trace.gradients_of_workers - whole_round.gradients_of_workers
        assert last_steps[last_steps > 0].tolist() == [2] * participants
        assert trace.counts[op] == whole_round.counts[op]


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "backprop", "dfa"])
@pytest.mark.parametrize("pipelines", [1, 2])
def test_a_flushed_pipeline_drains_after_a_whole_update(schedule, pipelines):
    is_dfa = schedule == "dfa"
    protocol = Pipeline(schedule, micro_batches=3 if is_dfa else None)
    needs = Requirements(patterns=("feedback" if is_dfa else "stages",), local_steps=3)
    costs = StepCosts(message_bytes=1000, stages=shapes(3))
    environment = protocol.environment(named("complete", n=3 * pipelines), needs, SLOW, costs)
    trace = protocol.timeline(environment, StopAtGradients(3 * pipelines + 1), 0)
    per_worker = Counter(
        (trace.ops[op].instruction, worker)
        for op, worker in zip(trace.op, trace.operands[:, 0], strict=True)
    )
    for worker in range(3 * pipelines):
        assert sum(per_worker[name, worker] for name in ("backward", "turn", "update")) == 6
        assert sum(per_worker[name, worker] for name in ("forward", "turn", "error")) == 6
        assert per_worker["step", worker] == (2 if pipelines > 1 else 0)


@pytest.mark.parametrize("gradients", range(4, 40, 5))
def test_a_budget_does_not_divide_the_two_halves_of_an_update(gradients):
    environment = environment_of(Overlapped(), "batches", reductions_per_update=2)
    trace = Overlapped().timeline(environment, StopAtGradients(gradients), 0)
    per_update = trace.gradients_of_events[trace.gradients_of_events > 0].reshape(-1, 2).sum(1)
    assert per_update[:-1].sum() < gradients <= per_update.sum()


def test_every_kind_of_round_is_completed():
    assert events(Rounds(), "mix", 24, mixings=3).counts["mix"] == 6
    assert events(Rounds(), "pairs", 24).counts["exchange"] == 4
    assert events(Federated(concurrency=2, quorum=2), "sync", 24).counts["aggregate"] == 4
    assert events(Rounds(round_s=2.5), "average", 16, Cluster()).counts["average"] == 2
    assert events(Rounds(overlap=True, local_steps=1), "mix", 8).counts["mix"] == 2


@pytest.mark.parametrize(
    "protocol",
    [
        Federated(),
        Federated(overlap=True),
        Federated(regions=2),
        Federated(grace_s=5.0),
        Federated(concurrency=2),
    ],
    ids=str,
)
@pytest.mark.parametrize("gradients", [24, 29])
def test_every_upload_reaches_the_server_and_gets_a_reply(protocol, gradients):
    cluster = Cluster(
        compute=LogNormal(1.0, 0.5), links=Links(latency_s=4.0), faults=Faults(loss=0.3)
    )
    counts = events(protocol, "sync", gradients, cluster).counts
    assert counts["upload"] == counts["accept"] > 0
    assert counts["relay"] == counts["adopt"]


def test_a_federated_run_does_not_wait_for_a_worker_that_is_down():
    cluster = Cluster(links=Links(latency_s=1.0), faults=Faults(down=[(0, 3.5, 9.0)]))
    trace = events(Federated(), "sync", 12, cluster)
    assert (trace.counts["answer"], trace.counts["accept"], trace.horizon_s) == (4, 3, 5.0)


@pytest.mark.parametrize(("protocol", "pattern"), [(Rounds(), "pairs"), (Federated(), "sync")])
def test_the_last_round_may_span_pieces_of_a_stream(protocol, pattern, monkeypatch):
    whole = events(protocol, pattern, 24)
    monkeypatch.setattr(cluster_protocol, "PIECE_EVENTS", 1)
    source = protocol.stream(environment_of(protocol, pattern), StopAtGradients(24), 0)
    assert joined(list(source.pieces(5))).hash == events(protocol, pattern, 24).hash == whole.hash


def test_a_recorded_trace_stops_where_its_protocol_would(tmp_path):
    environment = environment_of(Rounds(), "average")
    Rounds().timeline(environment, StopAtTime(50.0), 0).save(tmp_path / "trace.npz")
    cut = Recorded(str(tmp_path / "trace.npz")).timeline(environment, StopAtGradients(24), 0)
    np.testing.assert_array_equal(cut.time_s, events(Rounds(), "average", 24).time_s)


@pytest.mark.slow
@pytest.mark.sample("diloco-rounds")
@pytest.mark.parametrize(("kind", "protocol"), [("diloco", "rounds"), ("fedbuff", "federated")])
def test_an_extended_run_equals_an_uninterrupted_one(kind, protocol, tmp_path):
    def spec(gradients):
        algorithm = {
            "kind": kind,
            "local_steps": 3,
            "optimizer": {"kind": "sgd", "learning_rate": 0.1},
        }
        return {
            "name": "budget",
            "topology": {"kind": "complete", "n": 4},
            "problem": {"kind": "quadratic", "d": 2},
            "cluster": {"links": {"latency_s": 0.3}},
            "stop": {"kind": "gradients", "gradients": gradients},
            "algorithm": [algorithm | {"protocol": {"kind": protocol}}],
        }

    decentral.run(spec(12), out=tmp_path / "short", plot=False)
    extended = decentral.resume(tmp_path / "short", stop=StopAtGradients(24), plot=False)
    whole = decentral.run(spec(24), out=tmp_path / "whole", plot=False)
    for metric in ("loss", "bytes"):
        assert extended[kind].metrics[metric][0, -1] == whole[kind].metrics[metric][0, -1]
