"""No information is faster than the links, and every model that a worker gets costs bytes."""

from collections import Counter

import networkx as nx
import numpy as np
import pytest

import decentral as dc
from decentral.analysis.link_load import bytes_of_events
from tests.helpers.laws import (
    ALL,
    FEDERATED,
    N_WORKERS,
    ON_CLUSTERS,
    OVERLAPPED,
    PIPELINES,
    draw_algorithm,
    draw_run,
    events_of,
    network,
)

pytestmark = pytest.mark.slow
WITH_GLOBAL_MODEL = {"sgd", *OVERLAPPED}
RECEIVED_MESSAGES = {"receive": 1, "exchange": 2, "exchange_commit": 1, "accept": 1, "adopt": 1}
"""The messages that an event of each type consumes, unless it is a collective."""
RECEIVED_MESSAGES |= {"sync": 2, "answer": 1, "collect": 1, "deliver": 1, "deposit": 1}
RECEIVED_MESSAGES |= {"pull": 1, "push": 1}


def two_sites(draw, workers=N_WORKERS // 2):
    """Return a cluster of a near and a far site, and the least time of a message between them."""
    latency_s = draw.uniform("latency", 3, 6)
    bytes_per_s = draw.uniform("bandwidth", 100, 400)
    graph = nx.Graph()
    graph.add_nodes_from(["near", "far"], workers=workers)
    graph.add_edge("near", "far", latency_s=latency_s, bandwidth_bytes_per_s=bytes_per_s)
    return {"file": graph, "compute": 0.1}, lambda size_bytes: latency_s + size_bytes / bytes_per_s


def times_of(trace, *instructions):
    codes = [code for code, op in enumerate(trace.ops) if op.name.split(":")[0] in instructions]
    return trace.time_s[np.isin(trace.op, codes)]


def only_near_workers_have_gradients():
    centers = np.zeros((N_WORKERS, 64))
    centers[: N_WORKERS // 2] = np.random.default_rng(0).normal(size=64)
    return dc.problem.Quadratic.of(np.ones_like(centers) + np.arange(64) / 64, centers)


@pytest.mark.law(ON_CLUSTERS - PIPELINES - FEDERATED - WITH_GLOBAL_MODEL, count=None)
def test_a_far_worker_does_not_move_before_a_message_can_arrive(draw):
    cluster, crossing_s = two_sites(draw)
    topology = "path" if draw.method == "relay_sgd" else "complete"
    arguments = only_near_workers_have_gradients(), topology, draw_algorithm(draw)
    _, _, environment = events_of(*arguments, None, cluster=cluster, stop=60.0)
    stop_s = crossing_s(environment.costs.message_bytes) - 0.01
    record = {"count": 1, "evaluate": False}
    result = dc.simulate(*arguments, cluster=cluster, stop=stop_s, record=record)
    for worker in range(N_WORKERS // 2, N_WORKERS):
        assert np.abs(result.model(worker)).max() < 1e-12


@pytest.mark.law(FEDERATED | WITH_GLOBAL_MODEL, count=None)
def test_a_far_gradient_does_not_reach_the_model_before_a_message_can_arrive(draw):
    cluster, crossing_s = two_sites(draw)
    protocols = [None]
    if draw.method == "sgd":
        protocols += [dc.Server(), dc.SpanningTree(root=0, batch=400)]
    if draw.method == "halos":
        protocols = [dc.Federated(regions=2, region_steps=2)]
    arguments = only_near_workers_have_gradients(), "complete", draw_algorithm(draw)
    for protocol in protocols:
        options = {"cluster": cluster | {"server_site": "near"}, "stop": 200.0}
        trace, _, environment = events_of(*arguments, protocol, **options)
        event, worker = trace.applied
        if draw.method in FEDERATED:
            codes = [code for code, op in enumerate(trace.ops) if op.pattern == "sync"]
            event = np.flatnonzero(np.isin(trace.op, codes) & (trace.operands[:, 1] == 0))
            worker = trace.operands[event, 0]
        first_s = trace.time_s[event[worker >= N_WORKERS // 2]].min()
        assert first_s >= crossing_s(environment.costs.message_bytes)


@pytest.mark.law(["sgd"])
@pytest.mark.parametrize("first", [1, 2, 4, 7])
def test_backup_workers_do_not_start_before_the_update_can_arrive(draw, first):
    cluster, crossing_s = two_sites(draw, workers=4)
    cluster["compute"] = {"kind": "exponential", "mean_s": 20.0}
    problem = dc.problem.quadratic(n=8, d=64)
    arguments = problem, "complete", dc.SGD(0.1), dc.AllReduce(first=first)
    trace, _, environment = events_of(*arguments, cluster=cluster, stop=dc.StopAtRounds(100))
    event, worker = trace.applied
    steps = np.unique(event)
    barriers_s = trace.time_s[steps] - trace.duration_s[steps]
    sites = [set(worker[event == step] // 4) for step in steps]
    crosses = [len(sites[k] | sites[k + 1]) == 2 for k in range(len(steps) - 1)]
    assert np.diff(barriers_s)[crosses].min() >= crossing_s(environment.costs.model_bytes)


@pytest.mark.law(PIPELINES, count=None)
def test_stages_and_replicas_wait_for_the_other_site(draw):
    cluster, crossing_s = two_sites(draw)
    arguments = "complete", draw_algorithm(draw), None
    trace, _, environment = events_of(network(), *arguments, cluster=cluster, stop=200.0)
    there_s = crossing_s(environment.costs.activation_bytes[1][0])
    assert times_of(trace, "turn", "error").min() >= there_s
    codes = [code for code, op in enumerate(trace.ops) if op.instruction in ("backward", "update")]
    is_near = np.isin(trace.op, codes) & (trace.operands[:, 0] < N_WORKERS // 2)
    assert trace.time_s[is_near].min() >= there_s + crossing_s(0)

    # Now each site has a whole pipeline.
    problem = dc.problem.mlp(N_WORKERS, hidden=(8,), batch_size=4)
    trace, _, environment = events_of(problem, *arguments, cluster=cluster, stop=200.0)
    for kind, size_bytes in zip(problem.stages.kinds, environment.costs.stage_bytes, strict=True):
        is_step = trace.op == [op.name for op in trace.ops].index(f"step:{kind}")
        assert trace.time_s[is_step].min() >= crossing_s(size_bytes)


def received_messages(trace):
    """Count the messages without which the workers could not have the models that they use."""
    total = 0
    holders = set(range(trace.n_workers))  # The initial model is free.
    for code, operands in zip(trace.op, trace.operands.tolist(), strict=True):
        op = trace.ops[code]
        if op.name == "fetch":
            total += 1
            holders.add(operands[0])
        elif op.is_of_pipeline:
            takes_input = any(
                operand.closes and "stash" not in operand.bank for operand in op.operands
            )
            is_own_error = op.instruction == "update" and operands[0] == trace.n_workers - 1
            total += (takes_input and not is_own_error) + (op.instruction in ("pool", "copy"))
        elif not op.is_group:
            total += RECEIVED_MESSAGES.get(op.name, 0)
        else:
            entries = trace.groups.entries_of(np.array([operands[len(op.operands) - 1]]))
            senders, receivers = trace.groups.sender[entries], trace.groups.receiver[entries]
            members = set(senders.tolist())
            if op.name == "mix":
                total += np.count_nonzero((receivers >= 0) & (receivers != senders))
            elif op.is_reduction:
                total += 2 * (len(members) - 1) + len(members - holders)
                holders = members
            else:
                total += len(members) - 1 + np.count_nonzero(trace.groups.weight[entries]) - 1
    return total


@pytest.mark.law(ALL, count=None)
def test_every_model_that_a_worker_gets_is_paid_in_bytes(draw):
    run = draw_run(draw)
    protocols = [None, run.protocol]
    if draw.method == "sgd":
        protocols = [None, "server", {"first": 1}, {"first": 2}, {"batches": "speed"}]
    outages = {"faults": {"crash_every_s": 20.0, "down_s": 1.0}}
    clusters = [run.without("faults").cluster, run.cluster, run.cluster and run.cluster | outages]
    outcomes = Counter()
    for protocol in protocols:
        for cluster in clusters:
            try:
                arguments = run.problem, run.graph, run.algorithm, protocol
                trace, *timing = events_of(*arguments, cluster=cluster, stop=200.0)
            except dc.InvalidInput:
                continue
            sent_bytes = bytes_of_events(trace, *timing)
            assert sent_bytes[trace.messages_of_events > 0].all()
            downloads = trace.counts.get("fetch", 0)
            paid = trace.messages_of_events.sum() + downloads
            assert paid >= received_messages(trace), (protocol, cluster)
            outcomes["checked"] += received_messages(trace) > 0
    assert outcomes["checked"]
