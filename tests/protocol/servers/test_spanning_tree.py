"""Batches over a spanning tree, and the least time that a batch takes on a cluster."""

import itertools

import networkx as nx
import numpy as np
import pytest

from decentral import (
    SGD,
    Cluster,
    Faults,
    Links,
    SpanningTree,
    StopAtTime,
    problem,
    simulate,
)
from decentral.analysis.activity import utilization
from decentral.analysis.traffic import bytes_per_link
from decentral.cluster.compute import LogNormal
from decentral.protocol import Requirements, StepCosts
from decentral.protocol.servers.tree_root import fastest_roots, link_seconds
from decentral.topology import named, named_directed
from decentral.trace.merging import joined
from tests.helpers.errors import raises_invalid

N = 6
FAULTS = Faults(loss=0.2, crash_every_s=30.0, down_s=2.0, partitions=((20.0, 25.0, 2),))
ROUGH = Cluster(
    LogNormal(1.0, 0.5), Links(0.2, 1e3, latency_sigma=0.5), FAULTS, speeds=(1.0, 0.3, 3.0)
)
REQUIREMENTS = Requirements(patterns=("gradient",))
COSTS = StepCosts(model_bytes=100)
PLAIN = SGD({"kind": "sgd", "learning_rate": 0.1})


def timeline(protocol, graph, cluster, stop):
    trace = protocol.timeline(
        protocol.environment(graph, REQUIREMENTS, cluster, COSTS), StopAtTime(stop), 0
    )
    trace.validate()
    return trace


def steps(trace):
    """Return ``(time, gradients of each worker)`` for every step."""
    event, worker = trace.applied
    return [
        (trace.time_s[k], np.bincount(worker[event == k], minlength=trace.n_workers).tolist())
        for k in np.unique(event)
    ]


def test_sums_come_up_hop_by_hop():
    """On a path with 0.3 s per hop, the first gradients reach the root at 1, 1.3 and 1.6 s.

    After a step they take 1, 1.6 and 2.2 s, so the root's own second gradient arrives before that
    of the farthest worker.
    """
    trace = timeline(
        SpanningTree(batch=3, root=0), named("path", n=3), Cluster(links=Links(0.3)), 6.0
    )
    assert steps(trace) == [(1.6, [1, 1, 1]), (3.6, [2, 1, 0]), (5.6, [2, 1, 0])]
    traffic = bytes_per_link(trace, 100)
    assert set(zip(traffic.sender, traffic.receiver, strict=True)) == {
        (0, 1),
        (1, 0),
        (1, 2),
        (2, 1),
    }
    assert traffic.messages.sum() == trace.messages_of_events.sum()
    assert (utilization(trace).compute_s > 5).all()


def test_everyone_is_waited_for_until_the_harmonic_mean_is_enough():
    """With speeds 1 and 4 and S = 6, we have 1/1 + 1/4 > 4/6 >= 1/2 + 1/6.

    The report, the call and the sum take 0.1 s each.
    """
    cluster = Cluster(links=Links(0.1), speeds=(1.0, 4.0))
    trace = timeline(SpanningTree(batch=6, everyone=True, root=1), named("path", n=2), cluster, 5.0)
    assert steps(trace) == [(2.3, [2, 6]), (4.7, [2, 6])]


@pytest.mark.slow
@pytest.mark.parametrize("everyone", [False, True])
def test_the_papers_steps_whatever_goes_wrong(everyone):
    rows = np.arange(3.0 * N).reshape(N, 3)
    curvature, center = 1 + np.sin(rows) ** 2, 2 * np.cos(3 * rows)
    protocol = SpanningTree(batch=10, everyone=everyone)
    result = simulate(
        problem.Quadratic.of(curvature, center),
        named("grid", n=N),
        PLAIN,
        protocol,
        cluster=ROUGH,
        stop=300.0,
    )
    trace, x, before_s = result.trace, np.zeros(3), 0.0
    for time_s, counts in steps(trace):
        gradients = curvature * (x - center)
        x = x - 0.1 * np.average(gradients, axis=0, weights=None if everyone else counts)
        assert (N**2 / np.sum(1 / np.array(counts)) if everyone else sum(counts)) >= 10 - 1e-9
        # No gradient started before its parameters had arrived.
        fresh = (
            (trace.op == 0)
            & (trace.time_s - trace.duration_s > before_s - 1e-9)
            & (trace.time_s <= time_s)
        )
        assert (np.bincount(trace.operands[fresh, 0], minlength=N) >= counts).all()
        before_s = time_s
    assert before_s > 270
    np.testing.assert_allclose(result.final.x[0], x, rtol=1e-10)


@pytest.mark.slow
@pytest.mark.parametrize("everyone", [False, True])
def test_a_batch_larger_than_a_piece(everyone):
    protocol = SpanningTree(batch=200, everyone=everyone)
    environment = protocol.environment(named("ring", n=N), REQUIREMENTS, ROUGH, COSTS)
    whole = protocol.timeline(environment, StopAtTime(300.0), 0)
    assert len(steps(whole)) > 2
    assert steps(
        joined(list(protocol.stream(environment, StopAtTime(300.0), 0).pieces(7)))
    ) == steps(whole)


def test_one_worker_is_its_own_root():
    assert steps(timeline(SpanningTree(batch=2), named("ring", n=1), None, 5.0)) == [
        (2.0, [2]),
        (4.0, [2]),
    ]


@pytest.mark.parametrize(
    ("protocol", "graph", "rejected"),
    [
        (SpanningTree(root=N), named("ring", n=N), raises_invalid("protocol.root")),
        (
            SpanningTree(batch=10**9),
            named("ring", n=N),
            raises_invalid("protocol.batch", got=1000000000),
        ),
        (
            SpanningTree(),
            named_directed("random_digraph", n=N),
            raises_invalid("topology", got="random_digraph"),
        ),
    ],
)
def test_invalid_settings_are_rejected(protocol, graph, rejected):
    with rejected:
        protocol.environment(graph, REQUIREMENTS, costs=COSTS)


@pytest.mark.slow
def test_the_equilibrium_time_is_that_of_the_best_set_of_workers():
    link_s, h = link_seconds(named("ring", n=N), ROUGH, 1000, 0), ROUGH.gradient_s(N, 0)
    way_s = nx.floyd_warshall_numpy(nx.from_scipy_sparse_array(link_s, create_using=nx.DiGraph))
    sets = [list(some) for k in range(N) for some in itertools.combinations(range(N), k + 1)]
    batches = np.geomspace(0.1, 1000, 30)
    least_s = [
        min(
            max(*way_s[some, root], *h[some], batch / np.sum(1 / h[some]))
            for some in sets
            for root in range(N)
        )
        for batch in batches
    ]
    _, equilibrium_s = fastest_roots(batches, h, link_s)
    np.testing.assert_allclose(equilibrium_s, least_s)
