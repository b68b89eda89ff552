"""Compare the default site of a server with the best one: ``python benchmarks/server_sites.py``.

The first part runs FedAvg and FedBuff with the server at every site of 30 random networks. The
second part measures how long the choice takes among 300 sites.
"""

import time
import warnings

import networkx as nx
import numpy as np

import decentral
from decentral.simulation.api import setup_of
from decentral.simulation.traces import with_events

METHODS = {
    "FedAvg": decentral.FedAvg(0.1, local_steps=2),
    "FedBuff": decentral.FedBuff(0.1, local_steps=2),
}


def with_random_lines(graph: nx.Graph, seed: int) -> nx.Graph:
    """Give each edge a latency of up to 0.2 s, and a time of 0.1 to 10 s per model."""
    rng = np.random.default_rng(seed)
    for *_, edge in graph.edges(data=True):
        edge["latency_s"] = rng.uniform(0.01, 0.2)
        edge["bandwidth_bytes_per_s"] = 10 ** rng.uniform(2, 4)
    return graph


def setup_on(graph: nx.Graph, algorithm, **cluster):
    """Return a run whose models have 1,000 bytes."""
    problem = decentral.problem.quadratic(len(graph), d=250, structure="diagonal", dtype="float32")
    stop = decentral.StopAtGradients(80 * len(graph))
    return setup_of(problem, "ring", algorithm, cluster={"file": graph, **cluster}, stop=stop)


def slowdown(graph: nx.Graph, algorithm) -> float:
    """Return the duration of a run with the default site, divided by that with the best site."""
    choices = [{}, *({"server_site": site} for site in graph)]
    default_s, *others_s = (
        with_events([setup_on(graph, algorithm, **choice)])[0].trace.horizon_s for choice in choices
    )
    return default_s / min(others_s)


def placement_s(graph: nx.Graph) -> float:
    """Return the CPU seconds in which the site is chosen."""
    (environment,) = setup_on(graph, METHODS["FedBuff"]).environments
    began_s = time.process_time()
    _ = environment.server_site
    return time.process_time() - began_s


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    graphs = [
        with_random_lines(
            nx.connected_watts_strogatz_graph(6 + seed % 5, 2 + seed % 3, 0.5, seed=seed), seed
        )
        for seed in range(30)
    ]
    for name, algorithm in METHODS.items():
        ratios = np.sort([slowdown(graph, algorithm) for graph in graphs])
        print(f"{name}: median slowdown {np.median(ratios):.2f}, largest {ratios[-6:].round(2)}")
    large = {
        "ring": nx.cycle_graph(300),
        "small world": nx.connected_watts_strogatz_graph(300, 4, 0.2, seed=0),
        "complete": nx.complete_graph(300),
    }
    for name, graph in large.items():
        print(f"{name} of 300 sites: {placement_s(with_random_lines(graph, 0)):.2f} CPU s")
