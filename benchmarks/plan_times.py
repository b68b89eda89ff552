"""Measure the CPU time of `decentral plan` on small, awkward and large clusters.

python benchmarks/plan_times.py [CASE ...]
"""

import sys
import time

import networkx as nx
import numpy as np

from decentral import cost

H100 = {"device": "H100-SXM5"}


def nodes(count: int, model: str, gigabits: float) -> dict:
    """Return a data center of nodes with eight GPUs each."""
    links = {"kind": "nodes", "node_size": 8, "nic_bytes_per_s": gigabits * 1.25e8}
    return {"model": model, "hardware": H100, "devices": 8 * count, "links": links}


def sites(count: int, spread: float) -> dict:
    """Return sites around a backbone, whose bandwidths have the log-normal sigma ``spread``."""
    rng = np.random.default_rng(0)
    graph = nx.Graph()
    graph.add_node("backbone", workers=0)
    for site in range(count):
        rate = 1.25e9 * rng.lognormal(0, spread)
        graph.add_edge("backbone", f"site {site}", latency_s=0.01, bandwidth_bytes_per_s=rate)
    return {"file": graph, "model": "7b", "hardware": H100 | {"devices_per_worker": 8}}


CASES = {
    "eight_regions": ("eight_regions", ()),
    "30_sites": ({"cluster": sites(30, 1.0)}, ()),
    "31_nodes": ({"cluster": nodes(31, "7b", 25)}, ()),
    "300_sites": ({"cluster": sites(300, 0.0)}, ("all_reduce", "diloco")),
    "pipeline": ({"cluster": nodes(12, "llama3_70b", 100)}, ("1f1b",)),
}


def main(names: list[str]) -> None:
    """Print the CPU seconds and the hours of each case."""
    for name in names or CASES:
        spec, methods = CASES[name]
        start_s = time.process_time()
        plan = cost.plan(spec, algorithms=methods)
        hours = [f"{key} {forecast.hours.max():.4g}" for key, forecast in plan.forecasts.items()]
        print(f"{name}: {time.process_time() - start_s:.1f} CPU s;", ", ".join(hours), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
