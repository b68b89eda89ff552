"""Measure the simulator's speed against hand-written baselines, and print the results and their
ratios as one table.

    python benchmarks/bench.py [--quick] [--only NAME] [--json FILE] [--cores N]
    [--baseline CHECKOUT] [--family NAME ...] [--peers PYTHON]

The two sides of a ratio are timed alternately, and the best time of each is used. Seeds are fixed,
and the script checks the event counts and that both sides reach the same final state. By default
the process is pinned to one core, so that both sides have the same hardware even on a busy machine.
``--cores 0`` disables the pinning. The exit status is 1 if a check fails or, without ``--quick``,
if a required ratio is missed.

``--only families`` times every family of methods through Python and through ``decentral run``, on a
small input and on one that is ten times as large. Each total is one measurement of a new process.
The time per additional gradient is the difference between warm repeats of the two inputs in Python.
``--only other_commands`` times the remaining commands, and ``--only peers`` compares FedAvg with
FedJAX and pfl.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import platform
import shutil
import sys
import time
from dataclasses import asdict
from pathlib import Path

from speed.table import Table

MEASUREMENTS = {
    "ring": "speed.executors",
    "gossip": "speed.executors",
    "timelines": "speed.events",
    "edge_clocks": "speed.events",
    "contention": "speed.events",
    "wide": "speed.whole_runs",
    "narrow_matrix": "speed.whole_runs",
    "own_graph": "speed.whole_runs",
    "many_exchanges": "speed.growth",
    "dense_graph": "speed.growth",
    "changing_graphs": "speed.growth",
    "edited_method": "speed.comparisons",
    "small_scripts": "speed.commands",
    "on_a_cluster": "speed.plain_loops",
    "pytorch": "speed.plain_loops",
    "learned": "speed.optimizers",
    "pipelines": "speed.neural",
    "optical_features": "speed.optical",
    "another_latency": "speed.plain_loops",  # It comes late, because it moves JAX's cache.
    "peers": "speed.peers",
    "other_commands": "speed.families",
    "families": "speed.families",  # It comes last, because it ends with the worst rows.
}
"""The module that defines each measurement, as a function of the same name."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="use smaller sizes and do not enforce the ratios",
    )
    parser.add_argument("--json", metavar="FILE", help="also write the table to this JSON file")
    parser.add_argument("--cores", type=int, default=1, help="number of cores to use, or 0 for all")
    parser.add_argument(
        "--only",
        metavar="NAME",
        choices=MEASUREMENTS,
        help="run only one of: " + ", ".join(MEASUREMENTS),
    )
    parser.add_argument(
        "--baseline",
        type=Path,
        metavar="CHECKOUT",
        help="also time whole commands against another checkout",
    )
    parser.add_argument(
        "--family",
        nargs="+",
        default=(),
        metavar="NAME",
        help="time only these families of methods, such as gossip or fedavg",
    )
    parser.add_argument(
        "--peers",
        default=sys.executable,
        type=shutil.which,
        metavar="PYTHON",
        help="the interpreter that has FedJAX and pfl (default: this one)",
    )
    options = parser.parse_args()
    if options.peers is None:
        parser.error("--peers must name a Python interpreter")
    if options.family and options.only is None:
        options.only = "families"
    return options


def limit_cores(cores: int) -> None:
    """Pin the process and limit its threads. This must precede the import of NumPy and JAX."""
    for library in ("OPENBLAS", "OMP", "MKL"):
        os.environ.setdefault(f"{library}_NUM_THREADS", "1")
    if cores and hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[-cores:])


def describe_setup(quick: bool) -> dict[str, object]:
    import jax
    import numpy as np

    import decentral

    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return {
        "decentral": decentral.__version__,
        "jax": jax.__version__,
        "numpy": np.__version__,
        "python": platform.python_version(),
        "device": jax.devices()[0].device_kind,
        "cores": cores,
        "load": os.getloadavg()[0],
        "mode": "quick" if quick else "full",
    }


def main() -> int:
    options = parse_arguments()
    limit_cores(options.cores)
    about = describe_setup(options.quick)
    print(", ".join(f"{key} {value}" for key, value in about.items()))

    start_s = time.perf_counter()
    table = Table()
    settings = {"families": [options.family], "peers": [options.peers]}
    for name, module in MEASUREMENTS.items():
        if options.only in (None, name):
            measure = getattr(importlib.import_module(module), name)
            measure(table, options.quick, *settings.get(name, ()))
    if options.baseline:
        from speed.commands import against_baseline

        against_baseline(table, options.baseline)

    verdict = f"missed: {'; '.join(table.missed)}" if table.missed else "all requirements met"
    print(f"\n{time.perf_counter() - start_s:.0f} s; {verdict}")
    if options.json:
        with open(options.json, "w", encoding="utf-8") as file:
            json.dump(
                {"about": about, "lines": [asdict(line) for line in table.lines]}, file, indent=1
            )
    return 1 if table.missed and not options.quick else 0


if __name__ == "__main__":
    sys.exit(main())
