"""The expensive constants of a graph are computed once per call."""

from unittest import mock

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.topology import spectra


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("cluster", [None, {"message_bits": 16}])
def test_the_step_sizes_of_a2cid2_need_the_resistances_once(cluster, monkeypatch):
    graph = nx.random_regular_graph(4, 1100, seed=0)
    generator = np.random.default_rng(0)
    for _, _, edge in graph.edges(data=True):
        edge.update(latency_s=generator.uniform(0.01, 0.1), bandwidth_bytes_per_s=1e9)
    counted = mock.Mock(wraps=spectra.exact_resistances)
    monkeypatch.setattr(spectra, "exact_resistances", counted)
    problem = decentral.problem.quadratic(n=len(graph), d=2)
    tune = {"lr": [0.1, 0.2], "seeds": 1}
    decentral.compare(problem, graph, ["a2cid2"], cluster=cluster, stop=2.0, seeds=2, tune=tune)
    assert counted.call_count == 1
