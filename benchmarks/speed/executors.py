"""The speed of the executors on convex problems."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np

from decentral import A2CiD2, Gossip, Problem, Record
from decentral.executor.batched.waves import wave_loops
from decentral.problem import Quadratic
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from speed.measuring import Stopwatch, Timer, best_times, check_same_state
from speed.numpy_loops import numpy_a2cid2
from speed.table import Table
from speed.workloads import (
    DIMENSION,
    LEARNING_RATE,
    SAMPLES,
    SGD,
    Replay,
    logistic,
    poisson_trace,
)

RING = ((16, 4000.0), (64, 1000.0), (256, 250.0), (1024, 65.0), (4096, 16.0))
"""Pairs of a number of workers and simulated seconds, each of which gives about 100,000 events."""
QUICK_RING = ((64, 200.0), (256, 50.0), (4096, 4.0))


def ring(table: Table, quick: bool) -> None:
    """Compare the executors with a NumPy loop and a synchronous scan, for A2CiD2 on a ring."""
    table.section(
        f"A2CiD2 on a ring, logistic regression, d={DIMENSION}, {SAMPLES} samples "
        "per worker, float32"
    )
    sizes = QUICK_RING if quick else RING
    rounds = 3 if quick else 5
    replays = {}
    for n, time_s in sizes:
        replays[n] = _measure_ring(table, n, time_s, rounds)
    best_s = best_times({n: replays[n] for n in (256, 4096)}, rounds)
    event_s = {n: best_s[n] / len(replays[n].trace) for n in best_s}
    table.add("cost per event, n=4096 / n=256", event_s[4096] / event_s[256], "x", at_most=2.5)


def _measure_ring(table: Table, n: int, time_s: float, rounds: int) -> Replay:
    """Add the lines of one ring, and return the timer of the batched executor."""
    problem, features, labels = logistic(n)
    algorithm = A2CiD2(SGD)
    trace, environment = poisson_trace(n, time_s, algorithm)
    gradients = trace.counts["gradient"]
    steps = max(1, gradients // n)

    batched = Replay(trace, problem, algorithm, environment)
    loop = Stopwatch(numpy_a2cid2, trace, features, labels, batched.result.algorithm)
    scan = _synchronous_scan(problem, n, steps)
    best_s = best_times({"batched": batched, "loop": loop, "scan": scan}, rounds)
    final = batched.result.final
    check_same_state(
        f"A2CiD2, n={n}", np.stack([final.x, final.x_tilde], axis=1), loop.result, 1e-4
    )

    events = len(trace)
    table.add(f"n={n}: batched executor", events / best_s["batched"], "events/s")
    table.add(
        f"n={n}: plain NumPy loop over the same {events:,} events",
        events / best_s["loop"],
        "events/s",
    )
    speedup = best_s["loop"] / best_s["batched"]
    at_least = 3.0 if n == 64 else None
    table.add(f"n={n}: speedup of the batched executor over NumPy", speedup, "x", at_least=at_least)
    scan_rate = n * steps / best_s["scan"]
    batched_rate = gradients / best_s["batched"]
    table.add(f"n={n}: synchronous vmapped scan", scan_rate, "gradients/s")
    table.add(
        f"n={n}: gradients/s of the batched executor / those of the scan",
        batched_rate / scan_rate,
        "",
    )

    if n == 64:
        table.add("n=64: compile time of the run and its evaluation", batched.compile_s, "s")
        simulation = Simulation(replay_setup(trace, problem, algorithm, environment=environment))
        loops = wave_loops(simulation.layout.program, simulation.executor.is_serial)
        compilations = loops.run_waves._cache_size()
        table.add(
            "n=64: compilations of the batched loop in all of these runs",
            compilations,
            "",
            at_most=1,
        )
        short_trace, _ = poisson_trace(n, 30.0, algorithm)
        sequential = Replay(short_trace, problem, algorithm, environment, executor="sequential")
        table.add(
            "n=64: sequential executor",
            len(short_trace) / min(sequential(), sequential()),
            "events/s",
        )
    return batched


def _synchronous_scan(problem: Problem, n: int, steps: int) -> Timer:
    """Return a timer of synchronous gossip SGD on a ring, written as a jitted ``lax.scan``."""

    @jax.jit
    def run(x, shards):
        def step(x, _):
            gradient = jax.vmap(problem.full_gradient)(x, shards)
            mixed = (x + jnp.roll(x, 1, 0) + jnp.roll(x, -1, 0)) / 3
            return mixed - LEARNING_RATE * gradient, None

        return jax.lax.scan(step, x, None, length=steps)[0]

    start = jnp.zeros((n, DIMENSION), jnp.float32)
    timer = Stopwatch(lambda: run(start, problem.shards).block_until_ready())
    timer()  # Compile.
    return timer


def gossip(table: Table, quick: bool) -> None:
    """Compare the memory bandwidth of gossip without gradients to that of a plain copy."""
    n = 64
    d = 100_000
    time_s = 15.0 if quick else 60.0
    table.section(f"Gossip without gradients, ring of {n}, d={d:,}, float32")
    problem = Quadratic.of(np.ones(n), np.zeros((n, d)), dtype="float32", initial="per_worker")
    algorithm = Gossip(SGD)
    trace, environment = poisson_trace(n, time_s, algorithm, gradients_per_s=0.0)
    record = Record(events=(0, len(trace)), evaluate=False)
    batched = Replay(trace, problem, algorithm, environment, record=record)

    source = np.random.default_rng(0).standard_normal(25_000_000, dtype=np.float32)
    copy = Stopwatch(np.copyto, source.copy(), source)
    best_s = best_times({"batched": batched, "copy": copy}, 3 if quick else 7)
    distance = batched.result.metrics["consensus_distance"][0]
    if not distance[1] < 0.5 * distance[0]:
        raise SystemExit("Gossip did not halve the consensus distance.")

    gossip_bytes_per_s = len(trace) * 8 * d * 4 / best_s["batched"]
    copy_bytes_per_s = 2 * source.nbytes / best_s["copy"]
    table.add(
        f"{len(trace):,} exchanges, 8 d itemsize bytes each", gossip_bytes_per_s / 1e9, "GB/s"
    )
    table.add("numpy.copyto of 100 MB, read + written", copy_bytes_per_s / 1e9, "GB/s")
    table.add("gossip / copyto", gossip_bytes_per_s / copy_bytes_per_s, "x", at_least=0.5)
