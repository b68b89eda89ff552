"""Tests of edge rates: closed forms, minimization of chi_1 chi_2, and the total rate.

The tests compute chi_1 and chi_2 independently, from the pseudo-inverse of a dense Laplacian.
"""

from __future__ import annotations

import json
import math
import warnings

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.cli.main import main
from decentral.topology import RATES, TOPOLOGIES, Topology, named, named_directed
from decentral.topology.rates import MAX_OPTIMAL_N, optimal_shares
from tests.helpers.errors import raises_invalid

# The tolerance on the least sqrt(chi_1 chi_2). "optimal" stops at half of this if it can.
WITHIN = 0.01


def sqrt_product(topology: Topology) -> float:
    """Return sqrt(chi_1 chi_2) from the definitions, with all edges counted."""
    i, j = topology.edges.T
    incidence = np.zeros((len(topology.edges), topology.n))
    incidence[np.arange(len(i)), i], incidence[np.arange(len(i)), j] = 1, -1
    laplacian = incidence.T * topology.edge_rates @ incidence
    resistances = np.einsum("ei,ij,ej->e", incidence, np.linalg.pinv(laplacian, 1e-13), incidence)
    return math.sqrt(resistances.max() / 2 / np.linalg.eigvalsh(laplacian)[1])


def gain(kind: str, **arguments) -> float:
    """Return the factor by which optimal rates reduce sqrt(chi_1 chi_2), relative
    to uniform rates.
    """
    uniform, optimal = (named(kind, rates=rates, **arguments) for rates in ("uniform", "optimal"))
    return sqrt_product(uniform) / sqrt_product(optimal)


@st.composite
def graphs(draw: st.DrawFn) -> nx.Graph:
    """A random tree with random extra edges."""
    n = draw(st.integers(2, 12))
    graph = nx.Graph([(draw(st.integers(0, j - 1)), j) for j in range(1, n)])
    pairs = draw(st.sets(st.tuples(st.integers(0, n - 1), st.integers(0, n - 1)), max_size=12))
    graph.add_edges_from(pair for pair in pairs if pair[0] != pair[1])
    return graph


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["barbell", "lollipop"])
def test_optimal_rates_gain_most_on_graphs_with_a_bottleneck(kind):
    assert gain(kind, n=16) > 2 * gain("grid", n=36) > 2


@pytest.mark.parametrize("kind", ["star", "ring", "complete", "hypercube", "torus"])
def test_edge_transitive_graphs_have_uniform_rates(kind):
    uniform, optimal = (named(kind, n=16, rates=rates) for rates in ("uniform", "optimal"))
    np.testing.assert_array_equal(optimal.edge_rates, uniform.edge_rates)


# -- independent checks of the optimum -------------------------------------------------------------


def semidefinite_optimum(topology: Topology) -> float:
    """The least sqrt(chi_1 chi_2) over rates of sum 1 at most, by an interior-point method.

    lambda_2 >= a is M >= a I for the Laplacian M on the complement of the ones. R_e <= 1/c for all
    e: there is W >= c^2 M^{-1}, which is [[M, c I], [c I, W]] >= 0, with b_e W b_e <= c. Then chi_1
    chi_2 = 1/(2 a c).
    """
    import cvxpy as cp

    n, count = topology.n, len(topology.edges)
    basis = np.linalg.qr(np.column_stack([np.ones(n), np.eye(n)[:, 1:]]))[0][:, 1:]
    ends = basis[topology.edges[:, 0]] - basis[topology.edges[:, 1]]
    rates, least, conductance = cp.Variable(count, nonneg=True), cp.Variable(), cp.Variable()
    block = cp.Variable((2 * n - 2, 2 * n - 2), symmetric=True)
    laplacian, inverse = block[: n - 1, : n - 1], block[n - 1 :, n - 1 :]
    constraints = [
        laplacian == ends.T @ cp.diag(rates) @ ends,
        block[: n - 1, n - 1 :] == conductance * np.eye(n - 1),
        block >> 0,
        laplacian - least * np.eye(n - 1) >> 0,
        cp.sum(cp.multiply(ends @ inverse, ends), axis=1) <= conductance,
        cp.sum(rates) <= 1,
    ]
    problem = cp.Problem(cp.Maximize(cp.geo_mean(cp.hstack([least, conductance]))), constraints)
    with warnings.catch_warnings():
        # The solver warns that it "may be inaccurate", but 1 % suffices.
        warnings.simplefilter("ignore")
        return 1 / (math.sqrt(2) * problem.solve(solver=cp.CLARABEL))


@pytest.mark.slow
@pytest.mark.sample("barbell-arguments0", "random_geometric-arguments1")
@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        ("barbell", {"n": 12}),
        ("random_geometric", {"n": 14, "seed": 1}),
        ("watts_strogatz", {"n": 30}),
    ],
)
def test_optimal_is_that_of_a_semidefinite_program(kind, arguments):
    topology = named(kind, rates="optimal", **arguments).with_total_rate(1.0)
    assert sqrt_product(topology) == pytest.approx(semidefinite_optimum(topology), rel=WITHIN)


@pytest.mark.slow
def test_the_bound_is_below_what_other_rates_reach():
    """Random rates never beat the lower bound that is returned with the optimum, and that
    bound is within 1 %.
    """
    topology, rng = named("random_geometric", n=20, seed=5), np.random.default_rng(0)
    shares, excess = optimal_shares(topology.n, topology.edges.tobytes())
    assert 0 <= excess <= WITHIN

    def score(rates):
        return sqrt_product(topology.with_edge_rates(rates / rates.sum()))

    least = score(shares) / (1 + excess)
    for _ in range(200):
        assert score(shares * np.exp(0.02 * rng.standard_normal(len(shares)))) >= least


# -- properties ------------------------------------------------------------------------------------


@pytest.mark.slow
@settings(deadline=None, max_examples=25)
@given(graphs())
def test_optimal_is_never_worse(graph):
    found = {rates: sqrt_product(Topology.from_graph(graph, rates=rates)) for rates in RATES}
    assert found["optimal"] <= min(found.values()) * (1 + 1e-7)


@pytest.mark.slow
@settings(deadline=None, max_examples=10)
@given(graphs(), st.randoms(use_true_random=False))
def test_names_of_workers_do_not_matter(graph, random):
    names = list(graph)
    random.shuffle(names)
    renamed = nx.relabel_nodes(
        graph, {node: f"node {name}" for node, name in zip(graph, names, strict=True)}
    )
    found = [Topology.from_graph(g, rates="optimal") for g in (graph, renamed)]
    assert sqrt_product(found[0]) == pytest.approx(sqrt_product(found[1]), rel=WITHIN)


@pytest.mark.slow
@pytest.mark.parametrize("rates", RATES)
@pytest.mark.parametrize("kind", ["barbell", "random_geometric"])
def test_the_total_rate_is_kept(kind, rates):
    topology = named(kind, n=16, rate=3.0, rates=rates)
    assert topology.total_rate == pytest.approx(24.0, rel=1e-14)


# -- shares ----------------------------------------------------------------------------------------


def test_degree_rates_are_those_of_workers_that_pick_a_neighbor():
    """Worker i starts half an exchange per unit time and picks one of its d_i neighbors."""
    graph = nx.lollipop_graph(5, 3)
    topology = Topology.from_graph(graph, rates="degree")
    expected = [0.5 / graph.degree(i) + 0.5 / graph.degree(j) for i, j in topology.edges.tolist()]
    np.testing.assert_allclose(topology.edge_rates, expected, rtol=1e-14)


def test_a_doubled_edge_counts_twice_but_not_for_optimal():
    graph = nx.path_graph(3)
    graph.edges[0, 1]["multiplicity"] = 2
    uniform, degree, optimal = (
        Topology.from_graph(graph, rates=rates).edge_rates for rates in RATES
    )
    np.testing.assert_allclose(uniform, [1.0, 0.5])
    np.testing.assert_allclose(degree, [2 / 2 * (1 / 2 + 1 / 3), 1 / 2 * (1 / 3 + 1)])
    np.testing.assert_allclose(
        optimal, Topology.from_graph(nx.path_graph(3), rates="optimal").edge_rates
    )


def test_default_is_uniform():
    for kind in TOPOLOGIES:
        np.testing.assert_array_equal(
            named(kind, n=16).edge_rates, named(kind, n=16, rates="uniform").edge_rates
        )


@pytest.mark.parametrize("kind", ["barbell", "complete"])
def test_other_names_are_rejected(kind):
    with raises_invalid("topology.rates", "'optimal'", got="optimum"):
        named(kind, n=8, rates="optimum")


def test_too_large_a_graph_is_rejected():
    with raises_invalid("topology.rates", 512):
        named("path", n=MAX_OPTIMAL_N + 1, rates="optimal")


def test_directed_graphs_have_no_rates():
    with raises_invalid("topology.rates", got="optimal"):
        named_directed("directed_ring", n=8, rates="optimal")


def test_lollipop_is_a_clique_with_a_path():
    for topology, graph in (
        (named("lollipop", n=16), nx.lollipop_graph(8, 8)),
        (named("lollipop", n=9, clique=4), nx.lollipop_graph(4, 5)),
    ):
        np.testing.assert_array_equal(topology.edges, Topology.from_graph(graph).edges)
    with raises_invalid("topology.clique"):
        named("lollipop", n=4, clique=5)


def test_the_command_line_sets_them_beside_uniform_rates(capsys):
    assert main(["topology", "barbell", "--n", "16", "--rates", "optimal", "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    ratio = shown["uniform_sqrt_chi_1_chi_2"] / shown["sqrt_chi_1_chi_2"]
    assert ratio == pytest.approx(gain("barbell", n=16), rel=1e-9)
    assert main(["topology", "barbell", "--n", "16", "--json"]) == 0
    assert "uniform_chi_1" not in json.loads(capsys.readouterr().out)
