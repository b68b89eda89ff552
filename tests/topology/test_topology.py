"""Tests of topologies: published constants, mixing matrices, large graphs, user-defined graphs,
and invalid input.

"The table" holds chi_1 and chi_2 as the authors of A2CiD2 compute them, checked
independently in float64.
"""

from __future__ import annotations

import json
import math
import subprocess
import sys

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.cluster import read_cluster
from decentral.topology import (
    SCHEDULES,
    TOPOLOGIES,
    Topology,
    erdos_renyi,
    grid,
    named,
    random_geometric,
    random_regular,
    ring,
    spectra,
)
from tests.helpers.errors import raises_invalid

# kind, n, chi_1, chi_2 as printed (rate 1)
TABLE = [
    ("complete", 4, 0.75, 0.75),
    ("complete", 8, 0.875, 0.875),
    ("complete", 16, 0.9375, 0.9375),
    ("complete", 32, 0.9688, 0.9688),
    ("complete", 64, 0.9844, 0.9844),
    ("complete", 128, 0.9922, 0.9922),
    ("exponential", 4, 1.0, 0.8333),
    ("exponential", 8, 1.5, 0.9637),
    ("exponential", 16, 2.0, 1.0097),
    ("exponential", 32, 2.5, 1.0229),
    ("exponential", 64, 3.0, 1.0241),
    ("exponential", 128, 3.5, 1.0212),
    ("ring", 4, 1.0, 0.75),
    ("ring", 8, 3.414, 0.875),
    ("ring", 16, 13.137, 0.9375),
    ("ring", 32, 52.043, 0.9688),
    ("ring", 64, 207.672, 0.9844),
    ("ring", 128, 830.190, 0.9922),
]
SMALL = {kind: named(kind, n=16) for kind in TOPOLOGIES}


@st.composite
def topologies(draw: st.DrawFn) -> Topology:
    """A random tree with random extra edges and rates over four decades."""
    n = draw(st.integers(2, 16))
    tree = {(draw(st.integers(0, j - 1)), j) for j in range(1, n)}
    extra = draw(st.sets(st.tuples(st.integers(0, n - 1), st.integers(0, n - 1)), max_size=25))
    edges = sorted(tree | {(min(e), max(e)) for e in extra if e[0] != e[1]})
    exponents = draw(st.lists(st.floats(-2, 2), min_size=len(edges), max_size=len(edges)))
    return Topology("random", n, np.array(edges), 10.0 ** np.array(exponents))


def unequal_rates(topology: Topology, seed: int = 0) -> Topology:
    """Return a copy of a topology with each rate multiplied by a random factor
    between 0.5 and 1.5.
    """
    factors = 0.5 + np.random.default_rng(seed).random(len(topology.edges))
    return topology.with_edge_rates(topology.edge_rates * factors)


# -- constants of the papers -----------------------------------------------------------------------


@pytest.mark.parametrize(("kind", "n", "chi_1", "chi_2"), TABLE)
def test_chi_match_the_papers_table(kind, n, chi_1, chi_2):
    topology = named(kind, n=n)
    # The tolerance is half of the last printed digit.
    assert topology.chi_1 == pytest.approx(chi_1, abs=6e-4 if kind == "ring" else 6e-5)
    assert topology.chi_2 == pytest.approx(chi_2, abs=6e-5)


def test_target_a8_chi_of_sixteen_workers_to_eight_digits():
    values = {
        kind: (named(kind, n=16).chi_1, named(kind, n=16).chi_2)
        for kind in ("ring", "exponential", "complete")
    }
    assert values["ring"] == pytest.approx((13.137071184544, 0.9375), rel=1e-8)
    assert values["exponential"] == pytest.approx((2.0, 1.009658904636228), rel=1e-8)
    assert values["complete"] == pytest.approx((0.9375, 0.9375), rel=1e-8)


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 3, 5, 16, 100, 1000])
def test_closed_forms_of_ring_complete_star_and_path(n):
    """At total rate 1, chi_2 is (n - 1)/2 for these graphs, and chi_1 follows from the textbook
    value of lambda_2.
    """
    half = (n - 1) / 2
    for kind, edges, second_eigenvalue in (
        ("ring", n if n > 2 else 1, 2 - 2 * math.cos(2 * math.pi / n) if n > 2 else 2),
        ("complete", n * (n - 1) // 2, n),
        ("star", n - 1, 1 if n > 2 else 2),
        ("path", n - 1, 2 - 2 * math.cos(math.pi / n)),
    ):
        topology = named(kind, n=n)
        assert len(topology.edges) == edges
        assert topology.chi_1_unit == pytest.approx(edges / second_eigenvalue, rel=1e-8)
        assert topology.chi_2_unit == pytest.approx(half, rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("n", [4, 8, 64, 256])
def test_exponential_counts_the_opposite_neighbor_twice_by_default(n):
    log_n = math.log2(n)
    assert named("exponential", n=n).chi_1 == pytest.approx(log_n / 2, rel=1e-9)
    rates = named("exponential", n=n).edge_rates
    half = named("exponential", n=n).edges @ [-1, 1] == n // 2
    assert np.ptp(rates[half]) == 0
    assert np.ptp(rates[~half]) == 0
    assert rates[half][0] == 2 * rates[~half][0] == pytest.approx(1 / log_n)


@pytest.mark.parametrize("n", [4, 10, 300])
def test_target_a9_dadao_rate_of_star_and_complete(n):
    assert named("star", n=n).dadao_rate == pytest.approx(n - 1, rel=1e-9)
    assert named("complete", n=n).dadao_rate == pytest.approx((n - 1) / math.sqrt(2), rel=1e-9)


def test_recorded_dadao_constants():
    """The values are those of cycle10 and cycle8 in dadao_a2cid2/runs.json."""
    assert named("ring", n=10).chi_1_unit == pytest.approx(26.180339887499, rel=1e-9)
    assert named("ring", n=10).dadao_rate == pytest.approx(15.35001820805081, rel=1e-9)
    assert named("ring", n=8).dadao_rate == pytest.approx(9.777421937629905, rel=1e-9)


@pytest.mark.slow
def test_at_the_dadao_rate_chi_1_times_chi_2_is_one_half():
    for topology in SMALL.values():
        scaled = unequal_rates(topology).with_total_rate(unequal_rates(topology).dadao_rate)
        assert scaled.chi_1 * scaled.chi_2 == pytest.approx(0.5, rel=1e-9)


@pytest.mark.parametrize("kind", ["ring", "exponential", "complete", "grid"])
def test_target_c2_chi_scale_as_one_over_the_rate(kind):
    one, two = named(kind, n=16), named(kind, n=16, rate=2.0)
    assert (one.total_rate, two.total_rate) == pytest.approx((8, 16), rel=1e-14)
    assert (two.chi_1, two.chi_2) == pytest.approx((one.chi_1 / 2, one.chi_2 / 2), rel=1e-12)
    assert (two.chi_1_unit, two.chi_2_unit) == pytest.approx(
        (one.chi_1_unit, one.chi_2_unit), rel=1e-12
    )


@pytest.mark.parametrize("kind", TOPOLOGIES)
def test_default_rates_are_one_exchange_per_worker_uniform_over_edges(kind):
    topology = SMALL[kind]
    assert topology.total_rate == pytest.approx(8)
    assert topology.rate == pytest.approx(1)
    if kind != "exponential":
        np.testing.assert_allclose(topology.edge_rates, 8 / len(topology.edges))


@pytest.mark.slow
@given(topologies())
@settings(deadline=None, max_examples=60)
def test_laplacian_chi_and_resistances_are_those_of_the_definition(topology):
    laplacian = np.zeros((topology.n, topology.n))
    for (i, j), rate in zip(topology.edges, topology.edge_rates, strict=True):
        difference = np.zeros(topology.n)
        difference[i], difference[j] = 1, -1
        laplacian += rate * np.outer(difference, difference)
    np.testing.assert_allclose(topology.laplacian.toarray(), laplacian, rtol=1e-12, atol=1e-12)
    inverse = np.linalg.pinv(laplacian, rcond=1e-12)
    i, j = topology.edges.T
    resistances = inverse[i, i] + inverse[j, j] - 2 * inverse[i, j]
    np.testing.assert_allclose(topology.effective_resistances(), resistances, rtol=1e-7)
    assert topology.chi_2 == pytest.approx(resistances.max() / 2, rel=1e-7)
    assert topology.chi_1 == pytest.approx(1 / np.linalg.eigvalsh(laplacian)[1], rel=1e-7)
    assert topology.edge_rates @ topology.effective_resistances() == pytest.approx(
        topology.n - 1, rel=1e-9
    )


def test_effective_resistances_agree_with_networkx():
    topology = unequal_rates(named("grid", n=12))
    graph = topology.to_networkx()
    expected = [
        nx.resistance_distance(graph, i, j, weight="rate", invert_weight=False)
        for i, j in topology.edges.tolist()
    ]
    np.testing.assert_allclose(topology.effective_resistances(), expected, rtol=1e-9)


# -- mixing matrices -------------------------------------------------------------------------------


@pytest.mark.slow
@given(topologies(), st.sampled_from(["metropolis", "uniform_neighbors"]))
@settings(deadline=None, max_examples=60)
def test_mixing_matrices_are_symmetric_doubly_stochastic_and_follow_the_edges(topology, kind):
    mixing = SCHEDULES[kind](topology)[0].toarray()
    np.testing.assert_array_equal(mixing, mixing.T)
    np.testing.assert_allclose(mixing.sum(axis=1), 1, rtol=1e-12)
    assert mixing.min() >= 0
    np.testing.assert_array_equal(np.argwhere(np.triu(mixing, 1)), topology.edges)


def test_mixing_weights_around_a_hub():
    """Both rules give the edges of a hub of degree 3 the weight 1/4.

    Far from the hub, only the max-degree rule does.
    """
    np.testing.assert_allclose(
        named("star", n=4).metropolis().toarray()[0], [0.25, 0.25, 0.25, 0.25]
    )
    path = nx.path_graph(5)
    path.add_edge(1, 5)  # node 1 gets degree 3
    topology = Topology.from_graph(path)
    assert topology.metropolis()[3, 4] == pytest.approx(1 / 3)
    assert topology.metropolis()[1, 2] == pytest.approx(1 / 4)
    assert SCHEDULES["uniform_neighbors"](topology)[0][3, 4] == pytest.approx(1 / 4)


def test_spectral_gap_is_that_of_the_metropolis_matrix():
    assert named("ring", n=16).spectral_gap == pytest.approx(
        2 / 3 * (1 - math.cos(math.pi / 8)), rel=1e-9
    )
    assert named("complete", n=16).spectral_gap == 1
    # K_{8,8}: eigenvalues 1, 1/9 and 1 - 16/9; the largest in absolute value is the negative one
    assert Topology.from_graph(nx.complete_bipartite_graph(8, 8)).spectral_gap == pytest.approx(
        2 / 9, rel=1e-9
    )


# -- scale -----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    ["ring", "path", "barbell", "grid", "hypercube", "random_regular", "random_geometric", "star"],
)
def test_sparse_methods_agree_with_dense_ones(kind, monkeypatch):
    n = 256
    dense, sparse = unequal_rates(named(kind, n=n)), unequal_rates(named(kind, n=n))
    expected = dense.summary()
    monkeypatch.setattr(spectra, "DENSE_EIGENVALUES_MAX_N", 10)
    got = sparse.summary()
    assert got["chi_1"] == pytest.approx(expected["chi_1"], rel=1e-8)
    assert got["spectral_gap"] == pytest.approx(expected["spectral_gap"], rel=1e-6)


def test_spectral_gap_of_a_bipartite_graph_by_lanczos(monkeypatch):
    monkeypatch.setattr(spectra, "DENSE_EIGENVALUES_MAX_N", 10)
    topology = Topology.from_graph(nx.complete_bipartite_graph(40, 40))
    assert topology.spectral_gap == pytest.approx(2 / 41, rel=1e-6)


def test_elimination_and_conjugate_gradients_solve_the_same_system():
    laplacian = unequal_rates(named("random_regular", n=300)).laplacian
    right = np.random.default_rng(0).standard_normal((300, 3))
    right -= right.mean(axis=0)
    iterated = spectra.conjugate_gradients(laplacian, right, 1e-12)
    np.testing.assert_allclose(laplacian @ iterated, right, atol=1e-9)
    iterated -= iterated.mean(axis=0)
    np.testing.assert_allclose(spectra.eliminate(laplacian)(right), iterated, atol=1e-9)
    assert spectra.conjugate_gradients(laplacian, right, 1e-12, 3) is None


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["grid", "random_regular", "random_geometric"])
def test_estimated_chi_2_is_within_its_stated_error(kind, monkeypatch):
    n = 1024
    exact, estimate = unequal_rates(named(kind, n=n)), unequal_rates(named(kind, n=n))
    assert (exact.chi_2_exact, exact.chi_2_error) == (True, 0)
    exact_values = exact.effective_resistances()
    monkeypatch.setattr(spectra, "EXACT_RESISTANCES_MAX_N", 100)
    assert not estimate.chi_2_exact
    assert 0 < estimate.chi_2_error < 0.2
    assert estimate.chi_2 * (1 - 1e-9) <= exact.chi_2 <= estimate.chi_2 * (1 + estimate.chi_2_error)
    assert estimate.chi_2 == pytest.approx(exact.chi_2, rel=0.02)
    # With 1,000 projections, the standard deviation of each value is at most 4.5 %.
    np.testing.assert_allclose(estimate.effective_resistances(), exact_values, rtol=6 * 0.045)


@pytest.mark.slow
def test_the_stated_error_covers_the_maximum_also_where_the_worst_edge_was_not_found():
    """With one candidate among nearly equal edges, the maximum is missed, but the
    bound still holds.
    """
    missed = []
    for seed in range(5):
        topology = named("random_regular", n=400, seed=seed)
        true = topology.effective_resistances().max()
        estimate = spectra.estimated_resistances(
            topology.laplacian, topology.edges, topology.edge_rates, candidates=1
        )
        assert (
            estimate.largest * (1 - 1e-9)
            <= true
            <= estimate.largest * (1 + estimate.relative_error)
        )
        missed.append(true > estimate.largest * 1.001)
    assert any(missed)


@pytest.mark.slow
def test_estimates_repeat(monkeypatch):
    monkeypatch.setattr(spectra, "EXACT_RESISTANCES_MAX_N", 100)
    monkeypatch.setattr(spectra, "DENSE_EIGENVALUES_MAX_N", 100)
    assert named("random_regular", n=300).summary() == named("random_regular", n=300).summary()


@pytest.mark.parametrize("kind", ["ring", "complete", "hypercube", "torus", "star", "path"])
def test_chi_2_of_edge_transitive_graphs_and_trees_is_exact_at_any_size_by_foster(
    kind, monkeypatch
):
    n = 256
    topology = named(kind, n=n)
    expected = spectra.exact_resistances(topology.laplacian, topology.edges)
    monkeypatch.setattr(spectra, "EXACT_RESISTANCES_MAX_N", 100)
    assert topology.chi_2_exact
    np.testing.assert_allclose(topology.effective_resistances(), expected, rtol=1e-9)


def test_only_graphs_that_are_edge_transitive_are_taken_for_such():
    symmetric = [
        ring(36),
        nx.cycle_graph(9),
        nx.hypercube_graph(5),
        nx.grid_2d_graph(5, 5, periodic=True),
        nx.complete_graph(7),
    ]
    chord = ring(64)
    chord.remove_edge(3, 4)
    chord.add_edge(3, 40)
    rewired = nx.convert_node_labels_to_integers(nx.hypercube_graph(4), ordering="sorted")
    rewired = nx.double_edge_swap(rewired, seed=1)
    detour = nx.convert_node_labels_to_integers(
        nx.grid_2d_graph(5, 5, periodic=True), ordering="sorted"
    )
    detour.remove_edge(0, 1)
    detour.add_edge(0, 2)
    others = [
        detour,
        chord,
        rewired,
        grid(36),
        nx.grid_2d_graph(4, 9, periodic=True),
        random_regular(64),
        random_regular(16, 4, seed=3),
    ]
    for graph, expected in [(g, True) for g in symmetric] + [(g, False) for g in others]:
        topology = Topology.from_graph(graph)
        resistances = spectra.exact_resistances(topology.laplacian, topology.edges)
        assert spectra.is_edge_transitive(topology.n, topology.edges) == expected
        assert (np.ptp(resistances) < 1e-9) == expected


def test_unequal_rates_lose_the_symmetry(monkeypatch):
    monkeypatch.setattr(spectra, "EXACT_RESISTANCES_MAX_N", 100)
    assert not unequal_rates(named("ring", n=200)).chi_2_exact
    tree = unequal_rates(named("path", n=200))
    assert tree.chi_2_exact
    assert tree.chi_2 == pytest.approx(0.5 / tree.edge_rates.min())


@pytest.mark.slow
def test_ten_thousand_workers_on_a_ring_match_the_closed_form():
    topology = named("ring", n=10_000)
    assert topology.chi_1 == pytest.approx(1 / (1 - math.cos(2 * math.pi / 10_000)), rel=1e-7)
    assert (topology.chi_2, topology.chi_2_exact) == (pytest.approx(0.9999, rel=1e-12), True)


@pytest.mark.slow
@pytest.mark.sample(
    "path-10000-20262210.488522865",
    "hypercube-8192-6.5",
    "torus-10000-1013.5452355643814",
    "grid-10000-4012.6488885224107",
)
@pytest.mark.parametrize(
    ("kind", "n", "chi_1"),
    [
        ("path", 10_000, 0.9999 / (1 - math.cos(math.pi / 10_000))),
        ("hypercube", 8192, 13 / 2),
        ("exponential", 8192, 13 / 2),
        ("torus", 10_000, 2 / (1 - math.cos(2 * math.pi / 100))),
        ("grid", 10_000, (2 * 99 / 100) / (1 - math.cos(math.pi / 100))),
        ("random_regular", 10_000, None),
        ("complete", 10_000, 0.9999),
    ],
)
def test_all_constants_of_ten_thousand_workers(kind, n, chi_1):
    summary = named(kind, n=n).summary()
    if chi_1 is not None:
        assert summary["chi_1"] == pytest.approx(chi_1, rel=1e-7)
    assert summary["chi_2_exact"] == (kind in ("path", "hypercube", "torus", "complete"))
    assert summary["chi_2_unit"] >= (n - 1) / 2 * (1 - 1e-9)
    assert 0 <= summary["chi_2_relative_error"] < 0.1


@pytest.mark.slow
@pytest.mark.sample("ring")
@pytest.mark.parametrize("kind", ["ring", "erdos_renyi", "random_regular"])
def test_a_hundred_thousand_workers_can_be_built(kind):
    assert named(kind, n=100_000).n == 100_000


# -- the named graphs ------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", TOPOLOGIES)
def test_named_graphs_are_networkx_graphs_on_0_to_n_minus_1_and_repeat(kind):
    graph = TOPOLOGIES[kind](16)
    assert type(graph) is nx.Graph
    assert list(graph) == list(range(16))
    assert nx.utils.graphs_equal(graph, TOPOLOGIES[kind](16))


@pytest.mark.parametrize(
    ("kind", "arguments", "reference"),
    [
        ("ring", {}, nx.cycle_graph(16)),
        ("star", {}, nx.star_graph(15)),
        ("hypercube", {}, nx.hypercube_graph(4)),
        ("barbell", {}, nx.barbell_graph(8, 0)),
        ("binary_tree", {}, nx.Graph([((child - 1) // 2, child) for child in range(1, 16)])),
        ("grid", {}, nx.grid_2d_graph(4, 4)),
        ("grid", {"rows": 2}, nx.grid_2d_graph(2, 8)),
        ("torus", {}, nx.grid_2d_graph(4, 4, periodic=True)),
        (
            "torus",
            {"rows": 2},
            nx.compose(nx.grid_2d_graph(2, 8), nx.Graph([((0, 0), (0, 7)), ((1, 0), (1, 7))])),
        ),
        ("torus", {"rows": 1}, nx.cycle_graph(16)),
        ("watts_strogatz", {"rewiring_probability": 0.0}, nx.circulant_graph(16, [1, 2])),
        ("exponential", {}, nx.circulant_graph(16, [1, 2, 4, 8])),
        ("erdos_renyi", {"probability": 1.0}, nx.complete_graph(16)),
        ("random_geometric", {"radius": 1.5}, nx.complete_graph(16)),
    ],
)
def test_named_graphs_have_the_edges_of_their_definition(kind, arguments, reference):
    expected = Topology.from_graph(reference)
    np.testing.assert_array_equal(named(kind, n=16, **arguments).edges, expected.edges)


@pytest.mark.parametrize(
    "kind", ["random_geometric", "erdos_renyi", "random_regular", "watts_strogatz"]
)
def test_another_seed_gives_another_random_graph(kind):
    assert not nx.utils.graphs_equal(TOPOLOGIES[kind](40, seed=0), TOPOLOGIES[kind](40, seed=1))


def test_random_regular_has_the_degree_asked_for():
    assert set(named("random_regular", n=20, degree=3, seed=5).degrees) == {3}


def test_random_geometric_chains_its_components_on_request():
    loose = random_geometric(60, radius=0.1, connect=False, seed=2)
    chained = random_geometric(60, radius=0.1, seed=2)
    components = nx.number_connected_components(loose)
    assert components > 1
    assert chained.number_of_edges() == loose.number_of_edges() + components - 1
    assert nx.is_connected(chained)
    positions = nx.get_node_attributes(chained, "pos")
    assert all(math.dist(positions[i], positions[j]) <= 0.1 for i, j in loose.edges)


def test_default_random_graphs_are_connected_with_high_probability():
    assert all(
        nx.is_connected(random_geometric(300, connect=False, seed=seed)) for seed in range(10)
    )
    assert all(nx.is_connected(erdos_renyi(300, seed=seed)) for seed in range(10))


# -- user graphs -----------------------------------------------------------------------------------


def test_workers_are_the_nodes_in_the_graphs_own_order_and_keep_their_names():
    topology = Topology.from_graph(nx.Graph([("10", 2), (2, (1, 2)), ((1, 2), "a")]), name="mine")
    assert (topology.name, topology.labels) == ("mine", ("10", 2, (1, 2), "a"))
    np.testing.assert_array_equal(topology.edges, [[0, 1], [1, 2], [2, 3]])
    assert named("ring", n=4).labels == ()


def to_networkx_and_back() -> list[Topology]:
    graph = nx.relabel_nodes(nx.cycle_graph(4), dict(enumerate(["10", "9", "x", "b"])))
    for k, edge in enumerate(graph.edges):
        graph.edges[edge].update(latency_s=0.1 * k, bandwidth_bytes_per_s=1e6 / (k + 1))
    return [
        named("barbell", n=8, rates="optimal"),
        named("exponential", n=8, rate=3.0),
        read_cluster("wan_five").topology(),
        named("ring", n=4).with_edge_rates([1, 2, 3, 0]),
        named("ring", n=1),
        Topology.from_graph(graph, "mine", rates="degree"),
    ]


@pytest.mark.parametrize("topology", to_networkx_and_back(), ids=repr)
def test_to_networkx_and_back_is_the_same_topology(topology):
    again = Topology.from_graph(topology.to_networkx())
    for field in ("name", "n", "labels"):
        assert getattr(again, field) == getattr(topology, field)
    np.testing.assert_array_equal(again.edges, topology.edges)
    np.testing.assert_allclose(again.edge_rates, topology.edge_rates, rtol=1e-15)
    assert again.has_own_rates == topology.has_own_rates or topology.n == 1
    if topology.network is not None:
        assert read_cluster(again.network).cluster() == read_cluster(topology.network).cluster()


def test_parallel_edges_and_multiplicity_count_repeatedly():
    multigraph = nx.MultiGraph([(0, 1), (1, 0), (1, 2)])
    weighted = nx.path_graph(3)
    weighted.edges[0, 1]["multiplicity"] = 2
    for graph in (multigraph, weighted):
        topology = Topology.from_graph(graph)
        np.testing.assert_array_equal(topology.edges, [[0, 1], [1, 2]])
        np.testing.assert_allclose(topology.edge_rates, [1.0, 0.5])


def test_rates_given_by_the_user_are_kept_and_may_be_rescaled():
    topology = named("ring", n=4).with_edge_rates([1, 2, 3, 0])
    assert (topology.total_rate, topology.rate) == (6, 3)
    np.testing.assert_allclose(topology.with_total_rate(1.0).edge_rates, [1 / 6, 1 / 3, 1 / 2, 0])
    graph = topology.to_networkx()
    assert [graph.edges[i, j]["rate"] for i, j in topology.edges.tolist()] == [1, 2, 3, 0]


def test_an_edge_of_rate_zero_counts_in_nothing():
    """A ring in which one edge has rate zero is equivalent to a path."""
    broken = named("ring", n=6).with_edge_rates(np.where(np.arange(6) == 1, 0.0, 1.0))
    np.testing.assert_array_equal(broken.edges[1], [0, 5])
    line = named("path", n=6).with_edge_rates(np.ones(5))
    for got, expected in zip(broken.summary().items(), line.summary().items(), strict=True):
        if got[0] not in ("name", "edges"):
            assert got == (expected[0], pytest.approx(expected[1], rel=1e-9))
    np.testing.assert_array_equal(broken.metropolis().toarray(), line.metropolis().toarray())


def test_a_topology_cannot_be_changed_by_accident():
    rates = np.ones(4)
    topology = named("ring", n=4).with_edge_rates(rates)
    rates[0] = 7
    assert topology.total_rate == 4
    with pytest.raises(ValueError, match="read-only"):
        topology.edge_rates[0] = 7


def test_summary_survives_json():
    for topology in SMALL.values():
        summary = topology.summary()
        assert json.loads(json.dumps(summary)) == summary
    assert set(summary) >= {"n", "edges", "chi_1", "chi_2", "spectral_gap"}
    assert {
        "rate",
        "chi_2_exact",
        "chi_2_relative_error",
        "chi_1_unit",
        "chi_2_unit",
        "dadao_rate",
    } <= set(summary)


# -- invalid input ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "arguments", "rejected"),
    [
        ("rign", {}, raises_invalid("topology.kind", "'ring'", got="rign")),
        (7, {}, raises_invalid("topology.kind", "ring", got=7)),
        ("ring", {"n": 0}, raises_invalid("topology.n", got=0)),
        ("ring", {"n": "many"}, raises_invalid("topology.n", got="many")),
        ("ring", {"n": True}, raises_invalid("topology.n", got=True)),
        ("complete", {"n": 0}, raises_invalid("topology.n", got=0)),
        ("complete", {"n": 100_000}, raises_invalid("topology.n", "GB", got=100000)),
        ("barbell", {"n": 20_000}, raises_invalid("topology.n", "GB", got=20000)),
        ("ring", {"rate": -1.0}, raises_invalid("topology.rate", got=-1.0)),
        ("complete", {"rate": float("nan")}, raises_invalid("topology.rate", got=float("nan"))),
        ("ring", {"degree": 3}, raises_invalid("topology.degree", got=3)),
        ("random_regular", {"degre": 3}, raises_invalid("topology.degre", "'degree'", got=3)),
        ("exponential", {"n": 12}, raises_invalid("topology.n", 8, 16, got=12)),
        ("hypercube", {"n": 12}, raises_invalid("topology.n", got=12)),
        ("barbell", {"n": 7}, raises_invalid("topology.n", got=7)),
        ("grid", {"n": 13}, raises_invalid("topology.n", got=13)),
        ("grid", {"rows": 5}, raises_invalid("topology.rows", 16, got=5)),
        ("random_regular", {"n": 15, "degree": 3}, raises_invalid("topology.degree", 15, got=3)),
        ("random_regular", {"degree": 16}, raises_invalid("topology.degree", 15, got=16)),
        (
            "watts_strogatz",
            {"degree": 3},
            raises_invalid("topology.degree", "watts_strogatz", got=3),
        ),
        (
            "watts_strogatz",
            {"rewiring_probability": 1.5},
            raises_invalid("topology.rewiring_probability", 1, got=1.5),
        ),
        ("erdos_renyi", {"probability": 0}, raises_invalid("topology.probability", got=0)),
        ("erdos_renyi", {"seed": -1}, raises_invalid("topology.seed", got=-1)),
        ("random_geometric", {"radius": -0.1}, raises_invalid("topology.radius", got=-0.1)),
        ("random_geometric", {"connect": 1}, raises_invalid("topology.connect", got=1)),
        ("erdos_renyi", {"probability": 0.01}, raises_invalid("graph", 16)),
    ],
)
def test_bad_arguments_are_named_with_what_is_allowed(kind, arguments, rejected):
    with rejected:
        named(kind, **({"n": 16} | arguments))


@pytest.mark.parametrize(
    ("graph", "rejected"),
    [
        ([(0, 1)], raises_invalid("graph", got="list")),
        (nx.DiGraph([(0, 1), (1, 2)]), raises_invalid("graph", "to_undirected", got="DiGraph")),
        (nx.empty_graph(0), raises_invalid("graph", 0, 1)),
        (nx.Graph([("a", "b"), ("b", "b")]), raises_invalid("graph", "'b'", "selfloop_edges")),
        (
            nx.Graph([("a", "b"), ("c", "d"), ("d", "e")]),
            raises_invalid("graph", 2, 5),
        ),
        (
            nx.disjoint_union(nx.path_graph(9), nx.path_graph(8)),
            raises_invalid("graph", 2, 9, 10, 11),
        ),
        (nx.Graph([(0, 1, {"multiplicity": -2})]), raises_invalid("multiplicity", got=-2)),
        (nx.Graph([(0, 1, {"multiplicity": "two"})]), raises_invalid("multiplicity", got="two")),
    ],
)
def test_unusable_graphs_are_rejected(graph, rejected):
    with rejected:
        Topology.from_graph(graph)


@pytest.mark.parametrize(
    ("rates", "rejected"),
    [
        ([1, 1, 1], raises_invalid("edge_rates", "(3,)", "(4,)")),
        ([1, 1, -2, 1], raises_invalid("edge_rates", 2, "(1, 2)", got=-2.0)),
        ([1, float("nan"), 1, 1], raises_invalid("edge_rates", got=float("nan"))),
        ([1, float("inf"), 1, 1], raises_invalid("edge_rates", got=float("inf"))),
        ([1, 0, 1, 0], raises_invalid("edge_rates", 2, 3, 1, 4)),
        (["fast"] * 4, raises_invalid("edge_rates", got=["fast", "fast", "fast", "fast"])),
    ],
)
def test_unusable_rates_are_rejected(rates, rejected):
    with rejected:
        named("ring", n=4).with_edge_rates(rates)


@pytest.mark.parametrize(
    "edges",
    [[[1, 0], [1, 2]], [[1, 2], [0, 1]], [[0, 1], [0, 1], [1, 2]], [[0, 1], [1, 3]], [[0, 1, 2]]],
)
def test_edges_out_of_order_or_range_are_rejected(edges):
    with raises_invalid("edges"):
        Topology("mine", 3, np.array(edges), np.ones(len(edges)))


def test_other_values_out_of_range_are_rejected():
    topology = named("ring", n=4)
    with raises_invalid("total_rate", got=0):
        topology.with_total_rate(0)


def test_rates_too_uneven_for_float64_are_rejected_instead_of_giving_noise():
    topology = named("barbell", n=20)
    bridge = (topology.edges == (9, 10)).all(axis=1)
    uneven = topology.with_edge_rates(np.where(bridge, 1e-18, 1.0))
    with raises_invalid("edge_rates", "1e-18", 1):
        _ = uneven.chi_1
    with raises_invalid("edge_rates", "1e-18"):
        _ = uneven.chi_2


@pytest.mark.slow
def test_the_subpackage_never_imports_jax():
    program = (
        "import sys, decentral.topology as t; t.named('ring', n=8).summary(); "
        "sys.exit('jax' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
