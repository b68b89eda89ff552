"""Compare the CPU time and the memory of methods with an inbox to those of gossip.

Each run has a process of its own and no compilation cache, so its time includes compiling.

    python benchmarks/inboxes.py    # about two minutes
"""

from __future__ import annotations

import multiprocessing
import os
import resource
import time
import warnings

import numpy as np

import decentral

WORKLOADS = (
    # The graph, the workers, the parameters and the simulated seconds.
    ("complete", 32, 10_000, 20.0),
    ("star", 64, 10_000, 10.0),
    ("star", 300, 100_000, 5.0),
    ("complete", 200, 100_000, 3.0),
    ("ring", 16, 10, 5000.0),
)


def measure(method: str, graph: str, n: int, d: int, stop_s: float) -> tuple[float, float, str]:
    """Return the CPU seconds, the peak GiB on Linux and the executor of one run."""
    warnings.simplefilter("ignore")
    centers = np.random.default_rng(0).standard_normal((n, d), np.float32)
    problem = decentral.problem.Quadratic.of(np.ones(n), centers)
    cluster = decentral.Cluster(decentral.cluster.LogNormal(1.0, 0.3), {"latency_s": 0.1})
    arguments = problem, graph, getattr(decentral, method)(0.05), decentral.Mailbox(peer="all")
    start_s = time.process_time()
    result = decentral.simulate(*arguments, cluster=cluster, stop=stop_s, record={"count": 1})
    peak_gib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
    return time.process_time() - start_s, peak_gib, result.info["executor"]


def main() -> None:
    """Print one line per workload and method."""
    os.environ["JAX_ENABLE_COMPILATION_CACHE"] = "0"
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        for workload in WORKLOADS:
            # The large workloads are there for their memory.
            methods = ("DGD",) if workload[2] > 10_000 else ("Gossip", "DGD", "RFAST")
            for method in methods:
                cpu_s, peak_gib, executor = pool.apply(measure, (method, *workload))
                print(f"{workload!s:32} {method:7} {cpu_s:6.1f} s {peak_gib:5.2f} GiB  {executor}")


if __name__ == "__main__":
    main()
