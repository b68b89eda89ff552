"""A directed graph whose arcs all go both ways counts as undirected."""

import networkx as nx
import numpy as np
import pytest

import decentral

SGD = {"kind": "sgd", "learning_rate": 0.05}
STAR = nx.star_graph(3)


def losses(graph, algorithm, protocol=None):
    problem = decentral.problem.quadratic(n=4, d=2)
    record = decentral.Record(count=2)
    return decentral.simulate(
        problem, graph, algorithm, protocol, stop=10.0, record=record
    ).metrics["loss"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm", [decentral.DPSGD(SGD), decentral.Gossip(SGD)], ids=["mix", "exchange"]
)
def test_undirected_methods_run_as_on_the_undirected_graph(algorithm):
    np.testing.assert_array_equal(losses(STAR.to_directed(), algorithm), losses(STAR, algorithm))


@pytest.mark.slow
def test_push_sum_keeps_its_weights():
    sgp = decentral.SGP(SGD)
    expected = losses(STAR, sgp, decentral.Rounds("push_sum"))
    np.testing.assert_array_equal(losses(STAR.to_directed(), sgp), expected)
