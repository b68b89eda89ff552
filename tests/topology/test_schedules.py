"""Tests of time-varying and directed graphs: exact averaging, mixing weights, and invalid input."""

from __future__ import annotations

import contextlib
import json

import networkx as nx
import numpy as np
import pytest
import scipy.sparse as sp

from decentral import InvalidInput
from decentral.topology import (
    DIRECTED,
    SCHEDULES,
    TOPOLOGIES,
    DirectedTopology,
    Schedule,
    Topology,
    named,
    named_directed,
    neighbors,
)
from tests.helpers.errors import raises_invalid
from tests.helpers.rounds import in_turn


def product(schedule: Schedule) -> np.ndarray:
    """Return the product of the mixing matrices of one period."""
    total = np.eye(schedule.n)
    for matrix in schedule.rounds:
        total = matrix @ total
    return total


def peers(schedule: Schedule) -> np.ndarray:
    """Return the number of other workers from which each worker receives, shape ``(period, n)``."""
    return np.array(
        [(matrix.toarray() > 0).sum(axis=1) - (matrix.diagonal() > 0) for matrix in schedule.rounds]
    )


def make(kind: str) -> Schedule:
    graph = named_directed("random_digraph", n=16) if kind == "push_sum" else named("torus", n=16)
    return SCHEDULES[kind](graph)


# -- every schedule --------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("kind", SCHEDULES)
def test_rounds_are_stochastic_and_repeat_with_the_period(kind):
    schedule = make(kind)
    again = make(kind)
    for k, matrix in enumerate(schedule.rounds):
        assert matrix.shape == (16, 16)
        assert matrix.data.min() > 0
        np.testing.assert_allclose(matrix.sum(axis=0 if kind == "push_sum" else 1), 1, atol=1e-12)
        assert schedule[k + schedule.period] is schedule[k]
        np.testing.assert_array_equal(again[k].toarray(), matrix.toarray())
    assert schedule.name == kind
    assert schedule.row_stochastic == (kind != "push_sum")


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(SCHEDULES.keys() - {"push_sum"}))
def test_undirected_rounds_have_pairs_and_clocks(kind):
    schedule = make(kind)
    assert schedule.symmetric
    union, rates = schedule.union(), schedule.edge_rates()
    assert rates.shape == (schedule.period, len(union.edges))
    np.testing.assert_allclose(union.edge_rates, rates.mean(axis=0))
    for k, matrix in enumerate(schedule.rounds):
        pairs = schedule.pairs(k)
        np.testing.assert_array_equal(pairs, np.argwhere(np.triu(matrix.toarray(), 1)))
        np.testing.assert_array_equal(union.edges[rates[k] > 0], pairs)
        assert rates[k].sum() == pytest.approx(8 if len(pairs) else 0)


def test_one_graph_all_the_time():
    ring = named("ring", n=6)
    np.testing.assert_array_equal(
        SCHEDULES["metropolis"](ring)[7].toarray(), ring.metropolis().toarray()
    )
    weights = SCHEDULES["uniform_neighbors"](named("star", n=4))[0].toarray()
    assert weights[1, 1] == pytest.approx(3 / 4)
    np.testing.assert_allclose(
        SCHEDULES["uniform_neighbors"](ring)[0].toarray()[0, [0, 1, 5]], 1 / 3
    )


# -- matchings -------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", sorted(TOPOLOGIES))
def test_matchings_use_every_edge_once(kind):
    topology = named(kind, n=16)
    schedule = SCHEDULES["matchings"](topology)
    assert schedule.matchings_only
    pairs = np.concatenate([schedule.pairs(k) for k in range(schedule.period)])
    np.testing.assert_array_equal(pairs[np.lexsort(pairs.T[::-1])], topology.edges)
    bipartite = nx.is_bipartite(topology.to_networkx())
    assert schedule.period <= topology.degrees.max() + (not bipartite)


def test_a_ring_has_two_matchings_or_three():
    assert SCHEDULES["matchings"](named("ring", n=8)).period == 2
    assert SCHEDULES["matchings"](named("ring", n=9)).period == 3
    first = SCHEDULES["matchings"](named("ring", n=8))[0].toarray()
    np.testing.assert_array_equal(first[0], [0.5, 0.5, 0, 0, 0, 0, 0, 0])


def test_edges_at_rest_are_in_no_matching():
    broken = named("ring", n=6).with_edge_rates(np.where(np.arange(6) == 1, 0.0, 1.0))
    np.testing.assert_array_equal(
        SCHEDULES["matchings"](broken).union().edges, named("path", n=6).edges
    )


def test_what_can_run_as_pairwise_exchanges():
    assert make("one_peer_exponential").matchings_only
    assert SCHEDULES["base_k"](8, k=1).matchings_only
    assert not SCHEDULES["base_k"](7, k=1).matchings_only  # weights other than 1/2
    assert not SCHEDULES["one_peer_exponential"](8, directed=True).matchings_only
    assert not make("metropolis").matchings_only


# -- exact averages in finite time -----------------------------------------------------------------


@pytest.mark.parametrize("directed", [False, True])
def test_one_peer_exponential_averages_exactly_at_powers_of_two(directed):
    for n in (2, 4, 8, 64):
        schedule = SCHEDULES["one_peer_exponential"](n, directed=directed)
        assert schedule.period == n.bit_length() - 1
        assert np.all(peers(schedule) == 1)
        np.testing.assert_allclose(product(schedule), 1 / n, atol=1e-15)
    round_1 = SCHEDULES["one_peer_exponential"](8, directed=True)[1].toarray()
    assert round_1[5, 3] == round_1[5, 5] == 0.5  # 3 sends to 3 + 2


def test_directed_one_peer_exponential_takes_any_number():
    schedule = SCHEDULES["one_peer_exponential"](named("ring", n=6), directed=True)
    assert schedule.period == 3
    # doubly stochastic, though not exact
    np.testing.assert_allclose(product(schedule).sum(axis=0), 1)
    assert np.ptp(product(schedule)) > 0.01


@pytest.mark.parametrize("k", [1, 2, 3])
def test_base_k_averages_exactly_for_any_number_with_at_most_k_peers(k):
    for n in range(k + 1, 41):
        schedule = SCHEDULES["base_k"](n, k=k)
        assert peers(schedule).max() <= k
        assert schedule.symmetric
        np.testing.assert_allclose(product(schedule), 1 / n, atol=1e-12)
        # theorem 1 of the paper: no more than 2 log_{k+1}(n) + 2 rounds
        assert schedule.period <= 2 * np.log(n) / np.log(k + 1) + 2


def test_base_k_takes_the_hypercube_and_its_relatives_where_they_exist():
    assert [SCHEDULES["base_k"](n, k=1).period for n in (8, 5, 6, 7)] == [3, 5, 4, 5]
    assert SCHEDULES["base_k"](12, k=2).period == 3  # 3 * 2 * 2
    assert SCHEDULES["base_k"](9, k=8).period == 1  # One round on the complete graph suffices.


# -- drawn graphs ----------------------------------------------------------------------------------


@pytest.mark.xslow
def test_matcha_uses_the_budgeted_part_of_the_links():
    torus = named("torus", n=16)
    schedule = SCHEDULES["matcha"](torus, budget=0.3, rounds=2000, seed=1)
    used = [len(schedule.pairs(k)) / len(torus.edges) for k in range(schedule.period)]
    assert np.mean(used) == pytest.approx(0.3, abs=0.03)  # 4 matchings: standard error 0.005
    np.testing.assert_array_equal(schedule.union().edges, torus.edges)
    everything = SCHEDULES["matcha"](torus, budget=1.0, rounds=1)
    np.testing.assert_allclose(everything[0].toarray(), torus.metropolis().toarray(), atol=1e-15)


@pytest.mark.slow
def test_random_geometric_draws_fifty_connected_graphs_as_dadao_does():
    schedule = SCHEDULES["random_geometric"](10, radius=0.4)
    assert schedule.period == 50
    graphs = schedule.topologies()
    assert all(graph.n == 10 and graph.total_rate == pytest.approx(5) for graph in graphs)
    assert len({graph.edges.tobytes() for graph in graphs}) == 50
    np.testing.assert_allclose(schedule[3].toarray(), graphs[3].metropolis().toarray(), atol=1e-15)
    other = SCHEDULES["random_geometric"](10, radius=0.4, seed=1)
    assert not np.array_equal(other[0].toarray(), schedule[0].toarray())


def test_rounds_of_your_own():
    schedule = in_turn(4, [(0, 1), (3, 2)], [(1, 2)], [])
    assert [schedule.pairs(k).tolist() for k in range(4)] == [
        [[0, 1], [2, 3]],
        [[1, 2]],
        [],
        [[0, 1], [2, 3]],
    ]
    assert schedule.matchings_only
    with raises_invalid("schedule", "{0, 1}", "{2, 3}"):
        schedule.topologies()
    with raises_invalid("schedule", got="one_peer_exponential"):
        SCHEDULES["one_peer_exponential"](3, directed=True).pairs(0)


# -- directed topologies ---------------------------------------------------------------------------


@pytest.mark.parametrize("kind", DIRECTED)
@pytest.mark.parametrize("n", [2, 5, 16])
def test_directed_graphs_by_name(kind, n):
    topology = named_directed(
        kind, n=n, **({"degree": min(3, n - 1)} if kind == "random_digraph" else {})
    )
    assert nx.is_strongly_connected(nx.DiGraph(topology.arcs.tolist()))
    start, targets = neighbors(topology)
    assert (start.dtype, targets.dtype) == (np.int64, np.int32)
    for i in range(n):
        expected = topology.arcs[topology.arcs[:, 0] == i, 1]
        np.testing.assert_array_equal(targets[start[i] : start[i + 1]], expected)
    np.testing.assert_array_equal(np.diff(start), topology.out_degrees)
    assert topology.in_degrees.sum() == len(topology.arcs)
    summary = topology.summary()
    assert json.loads(json.dumps(summary)) == summary
    assert summary["balanced"] == (topology.in_degrees == topology.out_degrees).all()


def test_directed_graphs_have_the_arcs_of_their_definition():
    np.testing.assert_array_equal(
        named_directed("directed_ring", n=3).arcs, [[0, 1], [1, 2], [2, 0]]
    )
    assert neighbors(named_directed("directed_exponential", n=6))[1][:3].tolist() == [1, 2, 4]
    drawn = [named_directed("random_digraph", n=30, degree=4, seed=seed) for seed in (0, 1)]
    assert set(drawn[0].out_degrees) == {4}
    assert not drawn[0].summary()["balanced"]
    assert not np.array_equal(drawn[0].arcs, drawn[1].arcs)
    # Every worker receives from all others.
    assert set(named_directed("random_digraph", n=6, degree=5).in_degrees) == {5}


@pytest.mark.slow
def test_push_sum_weights_divide_by_the_senders_degree():
    topology = DirectedTopology.from_graph(
        nx.DiGraph([("a", "b"), ("a", "c"), ("b", "a"), ("c", "a")]), "mine"
    )
    expected = [[1 / 3, 1 / 2, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 0, 1 / 2]]
    np.testing.assert_allclose(topology.column_stochastic().toarray(), expected)
    drawn = named_directed("random_digraph", n=12)
    values, weights = np.arange(12.0), np.ones(12)
    for _ in range(300):  # Push-sum finds the mean although the weights are not row-stochastic.
        values, weights = drawn.column_stochastic() @ values, drawn.column_stochastic() @ weights
    np.testing.assert_allclose(values / weights, 5.5)


def test_neighbors_of_an_undirected_topology_are_those_of_edges_in_use():
    start, targets = neighbors(named("path", n=4))
    assert (start.tolist(), targets.tolist()) == ([0, 1, 3, 5, 6], [1, 0, 2, 1, 3, 2])
    assert (start.dtype, targets.dtype) == (np.int64, np.int32)
    broken = named("ring", n=4).with_edge_rates([0, 1, 1, 1])  # without (0, 1)
    start, targets = neighbors(broken)
    assert targets[start[0] : start[1]].tolist() == [3]
    ring = named_directed("directed_ring", n=3)
    assert neighbors(ring)[1].tolist() == [1, 2, 0]


# -- invalid input ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("call", "rejected"),
    [
        (
            lambda: in_turn(5, [(0, 1)], [(2, 3), (3, 4)]),
            raises_invalid("schedule", 2, 0, 1, 5),
        ),
        (
            lambda: Schedule.of([[1, 0, 0], [0.5, 0.5, 0], [0, 0.5, 0.5]]),
            raises_invalid("schedule", 3),
        ),
        (lambda: in_turn(3), raises_invalid("schedule.rounds")),
        (
            lambda: SCHEDULES["one_peer_exponential"](6),
            raises_invalid("topology.n", "base_k", got=6),
        ),
        (
            lambda: SCHEDULES["one_peer_exponential"](8, directed=1),
            raises_invalid("schedule.directed"),
        ),
        (lambda: SCHEDULES["base_k"](6, k=6), raises_invalid("schedule.k", 1, 5)),
        (lambda: SCHEDULES["base_k"](1), raises_invalid("topology.n", 2, got=1)),
        (
            lambda: SCHEDULES["matcha"](named("ring", n=4), budget=0),
            raises_invalid("schedule.budget", got=0),
        ),
        (
            lambda: SCHEDULES["matcha"](named("ring", n=64), budget=0.1, rounds=1),
            raises_invalid("schedule", 64),
        ),
        (
            lambda: SCHEDULES["matchings"](named_directed("directed_ring", n=4)),
            raises_invalid("topology", got="DirectedTopology"),
        ),
        (lambda: SCHEDULES["matchings"](4), raises_invalid("topology", got="int")),
        (lambda: SCHEDULES["metropolis"](4), raises_invalid("topology", got="int")),
        (
            lambda: Schedule("mine", 2, (sp.eye_array(3),)),
            raises_invalid("schedule.rounds[0]", "(3, 3)", "(2, 2)"),
        ),
        (
            lambda: Schedule("mine", 2, (sp.csr_matrix([[1, 1], [1, 1]]),)),
            raises_invalid("schedule.rounds[0]", 1),
        ),
        (
            lambda: Schedule("mine", 2, (sp.csr_matrix([[np.nan, 1], [1, 0]]),)),
            raises_invalid("schedule.rounds[0]", "nan"),
        ),
        (
            lambda: Schedule("mine", 2, (sp.csr_matrix((2, 2)),)),
            raises_invalid("schedule.rounds[0]"),
        ),
        (
            lambda: named_directed("directed_rign", n=4),
            raises_invalid("topology.kind", "'directed_ring'", got="directed_rign"),
        ),
        (
            lambda: named_directed("random_digraph", n=4, degre=2),
            raises_invalid("topology.degre", "'degree'", got=2),
        ),
        (
            lambda: named_directed("random_digraph", n=4, degree=4),
            raises_invalid("topology.degree", 3, got=4),
        ),
        (
            lambda: DirectedTopology.from_graph(nx.path_graph(3)),
            raises_invalid("graph", "to_directed", got="Graph"),
        ),
        (lambda: DirectedTopology.from_graph(nx.DiGraph()), raises_invalid("graph", 0)),
        (
            lambda: DirectedTopology.from_graph(nx.DiGraph([(0, 0), (0, 1)])),
            raises_invalid("graph", "selfloop_edges"),
        ),
        (
            lambda: DirectedTopology.from_graph(nx.DiGraph([("a", "b"), ("b", "a"), ("c", "a")])),
            raises_invalid("arcs", 1, 3),
        ),
        (
            lambda: DirectedTopology.from_graph(nx.DiGraph([(0, 1), (1, 0), (0, 2)])),
            raises_invalid("arcs", 2, 1, 3),
        ),
        (
            lambda: DirectedTopology("mine", 3, np.array([[1, 2], [0, 1], [2, 0]])),
            raises_invalid("arcs", got=[[1, 2], [0, 1], [2, 0]]),
        ),
        (
            lambda: DirectedTopology("mine", 2, np.array([[0.0, 1.0]])),
            raises_invalid("arcs", "float64"),
        ),
    ],
)
def test_invalid_schedules_are_rejected_with_the_allowed_values(call, rejected):
    with rejected:
        call()


def test_a_directed_topology_cannot_be_changed_by_accident():
    with pytest.raises(ValueError, match="read-only"):
        named_directed("directed_ring", n=4).arcs[0] = 3


@pytest.mark.slow
def test_large_graphs_are_quick():
    ring = Topology.from_graph(nx.cycle_graph(4096))
    assert SCHEDULES["matchings"](ring).period == 2
    assert SCHEDULES["one_peer_exponential"](4096).period == 12
    assert SCHEDULES["base_k"](5000, k=2).union().n == 5000


def test_only_rounding_errors_in_the_sums_of_a_given_matrix_are_repaired():
    thirds = np.full((3, 3), 1 / 3, np.float32)
    np.testing.assert_allclose(Schedule.of(thirds).rounds[0].sum(axis=1), 1, rtol=1e-14)
    # A repair would make this diagonal negative.
    swap = np.array([[0.0, 1 + 1e-7], [1 + 1e-7, 0.0]])
    with contextlib.suppress(InvalidInput):
        assert Schedule.of(swap).rounds[0].min() >= 0
