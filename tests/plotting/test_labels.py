"""The labels in a picture of a network."""

import io
import itertools

import networkx as nx
import numpy as np
import pytest

from decentral.plotting import network_figure


@pytest.mark.parametrize("seed", range(3))
def test_names_do_not_cover_latencies(seed):
    generator = np.random.default_rng(seed)
    graph = nx.relabel_nodes(
        nx.connected_watts_strogatz_graph(9, 4, 0.3, seed=seed), "Data center {}".format
    )
    nx.set_edge_attributes(graph, 0.025, "latency_s")
    nx.set_node_attributes(graph, {node: tuple(generator.random(2)) for node in graph}, "pos")
    figure = network_figure(graph)
    figure.savefig(io.BytesIO())
    texts = figure.axes[0].texts
    names = [text.get_window_extent() for text in texts if "center" in text.get_text()]
    latencies = [text.get_window_extent() for text in texts if "ms" in text.get_text()]
    assert (len(names), len(latencies)) == (9, 18)
    assert not any(name.overlaps(latency) for name, latency in itertools.product(names, latencies))
