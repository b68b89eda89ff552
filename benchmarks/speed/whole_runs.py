"""The time and memory of whole calls of ``decentral.simulate``."""

from __future__ import annotations

import time
from functools import partial
from typing import NamedTuple

import networkx as nx
import numpy as np

import decentral
from decentral import Cluster, Links, Problem
from decentral.problem import Quadratic
from speed.measuring import best_times, in_new_process, peak_memory_bytes
from speed.table import Table
from speed.workloads import SGD, check_poisson_counts


class _WideRun(NamedTuple):
    events: int
    run_s: float
    total_s: float
    peak_bytes: int


def _wide_run(time_s: float) -> _WideRun:
    """Measure gossip among 100,000 workers. This needs a new process."""
    n = 100_000
    d = 16
    centers = np.random.default_rng(0).standard_normal((n, d))
    problem = Quadratic.of(np.ones(n), centers, dtype="float32", initial="per_worker")
    start_s = time.perf_counter()
    result = decentral.simulate(
        problem,
        decentral.topology.named("ring", n=n),
        decentral.Gossip(SGD),
        decentral.Poisson(gradients_per_s=0.0),
        stop=time_s,
        record=decentral.Record(count=4, evaluate=False),
    )
    check_poisson_counts(result.trace, time_s, gradients_per_s=0.0)
    distance = result.metrics["consensus_distance"][0]
    if not (np.isfinite(distance).all() and distance[-1] < 0.1 * distance[0]):
        raise SystemExit(f"Gossip did not reduce the consensus distance tenfold: {distance}")
    total_s = time.perf_counter() - start_s
    return _WideRun(len(result.trace), result.wall_s["run"], total_s, peak_memory_bytes())


def wide(table: Table, quick: bool) -> None:
    """Measure the time and memory of 10^7 exchanges among 100,000 workers."""
    time_s = 20.0 if quick else 200.0
    table.section("Gossip among 100,000 workers, ring, d=16, float32, in a separate process")
    run = in_new_process(_wide_run, time_s)
    table.add(f"{run.events:,} exchanges, run stage", run.events / run.run_s, "events/s")
    table.add(
        "total time (setup, timeline, batching, compilation, run, evaluation)", run.total_s, "s"
    )
    table.add("peak resident memory", run.peak_bytes / 1e9, "GB", at_most=4.0)


def own_graph(table: Table, quick: bool) -> None:
    """Compare gossip on a graph whose edges have attributes with the same run on ``Links``."""
    n = 1024 if quick else 16_384
    table.section(
        f"Gossip on a 4-regular graph of {n:,} nodes, with attributes on its edges / with Links"
    )
    costs = [
        [in_new_process(_gossip_cost, n, on_edges) for on_edges in (True, False)] for _ in range(2)
    ]
    time_ratio, memory_ratio = np.divide(*np.min(costs, axis=0))
    table.add("CPU time", time_ratio, "x", at_most=2)
    table.add("peak memory", memory_ratio, "x", at_most=2)


def _gossip_cost(n: int, on_edges: bool) -> tuple[float, int]:
    """Return the CPU seconds and the peak bytes of a run."""
    graph = nx.random_regular_graph(4, n, seed=0)
    cluster = Cluster(links=Links(latency_s=0.05, latency_sigma=0.5, bandwidth_bytes_per_s=1.5e6))
    if on_edges:
        cluster = None
        random = np.random.default_rng(0)
        for edge in graph.edges.values():
            edge.update(
                latency_s=random.lognormal(-3, 0.5), bandwidth_bytes_per_s=random.uniform(1e6, 2e6)
            )
    start_s = time.process_time()
    problem = decentral.problem.quadratic(n=n, d=5)
    decentral.simulate(
        problem, graph, decentral.Gossip(0.02), cluster=cluster, stop=10.0, record={"count": 2}
    )
    return time.process_time() - start_s, peak_memory_bytes()


def narrow_matrix(table: Table, quick: bool) -> None:
    """Compare DADAO on a matrix with ten columns, as in the demo, and on the same flat vector."""
    table.section("DADAO on a ring of 32 workers with 200 x 10 weights")
    rng = np.random.default_rng(0)
    data = rng.standard_normal((64, 200), np.float32), rng.standard_normal((64, 10), np.float32)

    def loss(params, batch):
        features, targets = batch
        return ((features @ params.reshape(200, 10) - targets) ** 2).mean()

    def cpu_s_between_evaluations(shape: tuple[int, ...]) -> float:
        times_s = []
        decentral.simulate(
            Problem.from_loss(loss, np.zeros(shape, np.float32), data, n=32, batch_size=2),
            "ring",
            decentral.DADAO(L=1000.0, mu=1.0),
            decentral.Poisson(exchanges_per_time_unit=4.0),
            cluster=Cluster(links=Links(latency_s=0.05)),
            stop=20.0 if quick else 60.0,
            record=decentral.Record(count=10, evaluate=False),
            callback=lambda _: times_s.append(time.process_time()),
        )
        return float(np.median(np.diff(times_s)))

    timers = {
        "matrix": partial(cpu_s_between_evaluations, (200, 10)),
        "vector": partial(cpu_s_between_evaluations, (2000,)),
    }
    best_s = best_times(timers, 1 if quick else 3)
    ratio = best_s["matrix"] / best_s["vector"]
    table.add("time with a matrix over time with a flat vector", ratio, "x", at_most=2)
