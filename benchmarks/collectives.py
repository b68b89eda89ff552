"""Print how long the search for an all-reduce's schedule takes on large networks.

To compare two versions, run this file with each checkout as ``PYTHONPATH``.
"""

import time

import networkx as nx
import numpy as np

import decentral
from decentral.cluster import LinkModel, NodeLinks, TableLinks
from decentral.protocol.collectives import fastest_schedule

MESSAGE_BYTES = 1e6
GENERATOR = np.random.default_rng(0)


def lossy_network(graph: nx.Graph) -> LinkModel:
    """Return the links of a graph with random latencies, bandwidths and losses."""
    graph = nx.convert_node_labels_to_integers(graph)
    for edge in graph.edges.values():
        edge["latency_s"] = GENERATOR.uniform(0.001, 0.1)
        edge["bandwidth_bytes_per_s"] = 10 ** GENERATOR.uniform(6, 9)
        edge["loss"] = GENERATOR.uniform(0, 0.9)
    return decentral.load_cluster(graph).links


def table(sites: int) -> LinkModel:
    """Return a table of the distances between random places, with random bandwidths."""
    places = GENERATOR.random((sites, 2))
    latency_s = np.linalg.norm(places[:, None] - places, axis=2)
    return TableLinks(latency_s, 10 ** GENERATOR.uniform(6, 9, (sites, sites)))


def main() -> None:
    networks = {
        "uniform links": (decentral.Links(0.01, 1e8, (1e8, 1e7)), 4000),
        "nodes": (NodeLinks(8, 1e-6, 1e11, 1e-5, nic_bytes_per_s=1e9), 4000),
        "table": (table(300), 300),
        "table of 300 sites": (table(300), 4000),
        "lossy complete graph": (lossy_network(nx.complete_graph(300)), 300),
        "lossy grid": (lossy_network(nx.grid_2d_graph(63, 63)), 63**2),
        "lossy regular graph": (lossy_network(nx.random_regular_graph(6, 4000, seed=0)), 4000),
    }
    for name, (links, n) in networks.items():
        placed = links.for_workers(n)
        start_s = time.process_time()
        schedule = fastest_schedule(placed, np.arange(n), MESSAGE_BYTES, 0, "auto")
        print(f"{name}, {n} workers: a {schedule.name} after {time.process_time() - start_s:.2f} s")


if __name__ == "__main__":
    main()
