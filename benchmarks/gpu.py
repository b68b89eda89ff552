"""Time decentral on one GPU against the loops that its users would write.

    python benchmarks/gpu.py [--small] [--only WORKLOAD ...] [--parallel N]

The table has the time per gradient of decentral with a PyTorch model and with a built-in JAX model,
of a plain PyTorch loop, and of bare local steps in JAX. With ``--small``, it instead compares the
GPU with the CPU on small models. Without a GPU, the workloads are tiny and only test the script.

Each job is a process with an empty compilation cache. Several jobs start side by side, which
lengthens their start, and are then timed one at a time. Nothing else should use the GPU.
"""

from __future__ import annotations

import argparse
import functools
import importlib
import importlib.metadata
import json
import os
import subprocess
import sys

from on_gpu.turns import Stopwatch, Timing, race
from on_gpu.workloads import MODELS, SMALL_MODELS, WORKLOADS, Workload

CONTESTANTS = {
    "torch": ("simulated", {"framework": "torch"}),
    "jax": ("simulated", {"framework": "jax"}),
    "torch_on_cpu": ("simulated", {"framework": "torch"}),
    "jax_on_cpu": ("simulated", {"framework": "jax"}),
    "plain_torch": ("plain_torch", {}),
    "plain_jax": ("plain_jax", {"is_vectorized": False}),
    "plain_vmap": ("plain_jax", {"is_vectorized": True}),
}
"""The module whose function ``measure`` times each contestant, and that function's options."""
GIB_PER_JOB = 8
"""The memory of the GPU that a job needs on average."""

Timings = dict[tuple[str, str], Timing | None]


@functools.cache
def gpu() -> tuple[str, float] | None:
    """Return the name and the GiB of the first GPU, without starting CUDA in this process."""
    query = [
        "nvidia-smi",
        "--id=0",
        "--query-gpu=name,memory.total",
        "--format=csv,noheader,nounits",
    ]
    try:
        name, mib = subprocess.check_output(query, text=True).split(",")
    except (OSError, subprocess.CalledProcessError):
        return None
    return name, float(mib) / 2**10


def run_job(name: str, contestant: str) -> None:
    on_gpu = gpu() and not contestant.endswith("_on_cpu")
    os.environ["JAX_PLATFORMS"] = "cuda,cpu" if on_gpu else "cpu"
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
    os.environ["JAX_ENABLE_COMPILATION_CACHE"] = "0"
    module, options = CONTESTANTS[contestant]
    workload = WORKLOADS[name] if gpu() else WORKLOADS[name].tiny()
    stopwatch: Stopwatch = importlib.import_module(f"on_gpu.{module}").measure(workload, **options)
    print(json.dumps(stopwatch.timing()), flush=True)


def contestants_of(name: str) -> list[str]:
    if name in SMALL_MODELS:
        return ["jax_on_cpu", "jax", "torch_on_cpu", "torch"]
    # The activations of all workers at once would fill the GPU, which one batch already keeps busy.
    is_large = WORKLOADS[name].network == "transformer" or WORKLOADS[name].batch_size > 32
    return ["torch", "jax", "plain_torch", "plain_jax", *([] if is_large else ["plain_vmap"])]


def measure(names: list[str], parallel: int) -> Timings:
    jobs = [(name, contestant) for name in names for contestant in contestants_of(name)]
    timings = {}
    groups = -(-len(jobs) // parallel)
    for first in range(groups):
        group = jobs[first::groups]  # This spreads the jobs of a large model over the groups.
        commands = [[sys.executable, __file__, "--job", *job] for job in group]
        for job, timing in zip(group, race(commands), strict=True):
            print(*job, timing or "failed", file=sys.stderr, flush=True)
            timings[job] = timing
    return timings


def cells_of_model(workload: Workload, timings: dict[str, Timing]) -> dict[str, str]:
    loop_ms = timings["plain_torch"].gradient_ms
    bound_ms = min(timings[key].gradient_ms for key in {"plain_jax", "plain_vmap"} & set(timings))
    ours = timings["torch"], timings["jax"]
    return {
        "PyTorch loop (ms)": f"{loop_ms:.2f}",
        "goal": f"{workload.goal}",
        "PyTorch model": f"{ours[0].gradient_ms / loop_ms:.2f}",
        "JAX model": f"{ours[1].gradient_ms / loop_ms:.2f}",
        "plain JAX": f"{bound_ms / loop_ms:.2f}",
        "start (s)": " / ".join(f"{timing.start_s:.0f}" for timing in ours),
        "peak (GiB)": " / ".join(f"{timing.peak_gib:.1f}" for timing in ours),
    }


def cells_of_small_model(workload: Workload, timings: dict[str, Timing]) -> dict[str, str]:
    titles = "JAX, CPU", "JAX, GPU", "PyTorch, CPU", "PyTorch, GPU"
    return {
        title: f"{1e3 * timing.gradient_ms:,.0f} µs, {timing.start_s:.0f} s"
        for title, timing in zip(titles, timings.values(), strict=True)
    }


def print_table(names: list[str], timings: Timings) -> None:
    """Print a row for each workload whose jobs have all finished."""
    titles = None
    for name in names:
        own = {contestant: timings[name, contestant] for contestant in contestants_of(name)}
        if not all(own.values()):
            continue
        cells_of = cells_of_small_model if name in SMALL_MODELS else cells_of_model
        cells = {"workload": WORKLOADS[name].title} | cells_of(WORKLOADS[name], own)
        if list(cells) != titles:
            titles = list(cells)
            print(f"\n| {' | '.join(titles)} |\n|---|{'---:|' * (len(titles) - 1)}")
        print(f"| {' | '.join(cells.values())} |")


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--small", action="store_true", help="compare the GPU with the CPU")
    parser.add_argument("--only", nargs="+", choices=WORKLOADS, help="run only these workloads")
    parser.add_argument("--parallel", type=int, help="the jobs that start side by side")
    parser.add_argument("--job", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.job:
        run_job(*options.job)
        return 0
    device, memory_gib = gpu() or ("No GPU, so the workloads are tiny", float("inf"))
    parallel = options.parallel or int(max(1, min(os.cpu_count(), memory_gib / GIB_PER_JOB)))
    versions = [f"{name} {importlib.metadata.version(name)}" for name in ("jax", "torch")]
    print(device, *versions, sep=", ", flush=True)
    names = options.only or list(SMALL_MODELS if options.small else MODELS)
    timings = measure(names, parallel)
    print_table(names, timings)
    return 0 if all(timings.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
