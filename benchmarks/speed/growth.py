"""The growth of time and memory with the communication rate and with dense or changing graphs."""

from __future__ import annotations

import time
import tracemalloc
import warnings
from functools import partial

import jax.numpy as jnp
import networkx as nx
import numpy as np

import decentral
from decentral.cluster.loading.placement import as_cluster
from speed.measuring import best_times, in_new_process, peak_memory_bytes
from speed.table import Table


def unequal(graph: nx.Graph) -> nx.Graph:
    """Give a graph random links and speeds."""
    rng = np.random.default_rng(0)
    for edge in graph.edges.values():
        edge["latency_s"] = 0.02 * rng.uniform(0.5, 1.5)
        edge["bandwidth_bytes_per_s"] = 1e8 * rng.uniform(0.5, 1.5)
    for node in graph.nodes.values():
        node["speed"] = rng.uniform(0.5, 1.5)
    return graph


def _mlp(n: int, inputs: int, hidden: int, batch_size: int) -> decentral.Problem:
    def loss(params, batch):
        return ((jnp.tanh(batch["x"] @ params[0]) @ params[1] - batch["y"]) ** 2).mean()

    normal = partial(np.random.default_rng(0).standard_normal, dtype=np.float32)
    params = [0.05 * normal((inputs, hidden)), 0.05 * normal((hidden, 10))]
    data = {"x": normal((n * batch_size, inputs)), "y": normal((n * batch_size, 10))}
    return decentral.Problem.from_loss(loss, params, data, n=n, batch_size=batch_size)


def _cpu_s_per_gradient(*arguments, stop: float, record: dict) -> float:
    """Time a run between its first and its last evaluation, which excludes the compilation."""
    times_s = []
    with warnings.catch_warnings(action="ignore"):
        result = decentral.simulate(
            *arguments,
            stop=stop,
            record=record,
            callback=lambda _: times_s.append(time.process_time()),
        )
    return (times_s[-1] - times_s[0]) / result.metrics["gradients"][0, -1]


def many_exchanges(table: Table, quick: bool) -> None:
    """Check that more exchanges do not multiply the work on gradients."""
    table.section("A2CiD2 with an MLP and batches of 512 on a ring of 16")
    arguments = _mlp(16, 96, 192, 512), unequal(nx.cycle_graph(16)), decentral.A2CiD2(0.02)
    timer = partial(_cpu_s_per_gradient, *arguments, stop=12.0, record={"count": 1, "workers": 0})
    timers = {
        rate: partial(timer, decentral.Poisson(exchanges_per_time_unit=rate)) for rate in (1, 12)
    }
    best_s = best_times(timers, 1 if quick else 2)
    table.add(
        "time with 12 exchanges per gradient / with 1", best_s[12] / best_s[1], "x", at_most=5
    )


def _peaks_of_mixing(n: int) -> list[int]:
    problem = _mlp(n, 784, 64, 32)
    peaks = []
    for graph in (nx.cycle_graph(n), nx.complete_graph(n)):
        _cpu_s_per_gradient(
            problem, unequal(graph), decentral.DPSGD(0.05), stop=8.0, record={"count": 1}
        )
        peaks.append(peak_memory_bytes())
    return peaks


def dense_graph(table: Table, quick: bool) -> None:
    """Measure the memory of a mixing step on a complete graph, and the time to read one."""
    table.section("Complete graphs with unequal links")
    ring, complete = in_new_process(_peaks_of_mixing, 16 if quick else 64)
    table.add("peak memory of D-PSGD / that on a ring", complete / ring, "x", at_most=1.4)
    graph = unequal(nx.complete_graph(100 if quick else 400))
    start_s = time.process_time()
    as_cluster(None, decentral.Topology.from_graph(graph))
    table.add(f"reading {len(graph)} workers", time.process_time() - start_s, "CPU s")


def changing_graphs(table: Table, quick: bool) -> None:
    """Check that a periodic sequence of graphs needs about the memory of a fixed graph."""
    table.section("DADAO with 20 workers on time-varying geometric graphs")
    problem = decentral.problem.quadratic(n=20, d=3)
    stop_s = 30.0 if quick else 300.0
    simulate = partial(decentral.simulate, problem, "ring", decentral.DADAO(), stop=stop_s)
    simulate()  # The imports do not count.
    peaks = []
    for protocol in (decentral.Poisson(), decentral.Poisson(schedule="random_geometric")):
        tracemalloc.start()
        simulate(protocol)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    table.add("peak allocations / those on a fixed ring", peaks[1] / peaks[0], "x", at_most=5)
