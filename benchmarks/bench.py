"""Measure the simulator's speed against hand-written baselines, and print the results and their ratios as one table.

    python benchmarks/bench.py [--quick] [--json FILE] [--cores N] [--baseline CHECKOUT]

The two sides of a ratio are timed alternately, and the best time of each is used. Seeds are fixed, and the script checks the
event counts and that both sides reach the same final state. By default the process is pinned to one core, so that both sides
have the same hardware even on a busy machine. ``--cores 0`` disables the pinning. The exit status is 1 if a check fails or,
without ``--quick``, if a required ratio is missed.
"""

from __future__ import annotations

import argparse
import heapq
import json
import math
import os
import platform
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

for _library in ("OPENBLAS", "OMP", "MKL"):
    os.environ.setdefault(f"{_library}_NUM_THREADS", "1")

import numpy as np  # noqa: E402  (reads the thread counts above)

LEARNING_RATE = 0.1
L2 = 1e-3
DIMENSION, SAMPLES = 50, 100

RING = ((16, 4000.0), (64, 1000.0), (256, 250.0), (1024, 65.0), (4096, 16.0))
"""Pairs of a number of workers and simulated seconds, each of which gives about 100,000 events."""

COUNTS = {  # (graph, workers, simulated seconds, gradients per second) -> (gradients, exchanges) at seed 0
    ("ring", 16, 4000.0, 1.0): (64017, 32052),
    ("ring", 64, 30.0, 1.0): (1989, 972),
    ("ring", 64, 60.0, 1.0): (3863, 1967),
    ("ring", 64, 200.0, 1.0): (12772, 6499),
    ("ring", 64, 1000.0, 1.0): (64065, 32146),
    ("ring", 256, 50.0, 1.0): (12926, 6354),
    ("ring", 256, 250.0, 1.0): (64046, 31737),
    ("ring", 1024, 65.0, 1.0): (66441, 33394),
    ("ring", 4096, 4.0, 1.0): (16510, 8409),
    ("ring", 4096, 16.0, 1.0): (65742, 33131),
    ("ring", 64, 15.0, 0.0): (0, 475),
    ("ring", 64, 60.0, 0.0): (0, 1967),
    ("ring", 100_000, 20.0, 0.0): (0, 999331),
    ("ring", 100_000, 200.0, 0.0): (0, 9997786),
}

TIMELINES = ((64, 4096.0), (1024, 256.0), (16_384, 16.0))
"""Pairs of a number of workers and simulated seconds, each of which gives about 260,000 gradients."""
LONGER = {"rounds": 8, "rounds, barrier": 8, "all-reduce": 8}
"""Factors that lengthen the runs of synchronous protocols, whose five rounds in 16 s would be dominated by the setup."""

EVENTS = {  # protocol -> {(workers, simulated seconds): events} at seed 0 on a ring
    "poisson": {
        (64, 4096.0): 392_530,
        (1024, 256.0): 392_169,
        (16_384, 16.0): 393_075,
        (1024, 64.0): 98_313,
        (64, 512.0): 49_014,
        (64, 128.0): 12_331,
    },
    "rendezvous, paired": {
        (64, 4096.0): 914_091,
        (1024, 256.0): 912_491,
        (16_384, 16.0): 903_880,
        (1024, 64.0): 227_654,
        (64, 512.0): 114_257,
        (64, 128.0): 28_619,
    },
    "rendezvous, atomic": {
        (64, 4096.0): 653_670,
        (1024, 256.0): 653_908,
        (16_384, 16.0): 652_112,
        (64, 512.0): 81_801,
        (64, 128.0): 20_450,
    },
    "mailbox": {
        (64, 4096.0): 1_570_239,
        (1024, 256.0): 1_571_653,
        (16_384, 16.0): 1_543_262,
        (1024, 64.0): 392_067,
        (64, 512.0): 196_580,
        (64, 128.0): 48_966,
    },
    "rounds": {
        (64, 32768.0): 1_495_315,
        (1024, 2048.0): 1_463_688,
        (16_384, 128.0): 1_409_103,
        (64, 512.0): 23_397,
        (64, 128.0): 5_890,
    },
    "rounds, barrier": {
        (64, 32768.0): 1_063_666,
        (1024, 2048.0): 805_617,
        (16_384, 128.0): 641_855,
        (64, 512.0): 16_534,
        (64, 128.0): 4_058,
    },
    "all-reduce": {
        (64, 32768.0): 12_841,
        (1024, 2048.0): 574,
        (16_384, 128.0): 27,
        (64, 512.0): 200,
        (64, 128.0): 49,
    },
    "server": {
        (64, 4096.0): 713_809,
        (1024, 256.0): 714_868,
        (16_384, 16.0): 709_957,
        (64, 512.0): 89_397,
        (64, 128.0): 22_300,
    },
}


@dataclass
class Line:
    """One line of the table."""

    what: str
    measured: float | None
    unit: str
    required: str = ""
    ok: bool | None = None


class Table:
    """A table that prints each line as soon as it is measured and records which requirements were missed."""

    def __init__(self) -> None:
        self.lines: list[Line] = []

    def section(self, title: str) -> None:
        print(f"\n{title}", flush=True)

    def add(
        self,
        what: str,
        measured: float | None,
        unit: str,
        *,
        at_least: float | None = None,
        at_most: float | None = None,
    ) -> None:
        required, ok = "", None
        if at_least is not None:
            required, ok = f">= {at_least:,g}", measured is not None and measured >= at_least
        elif at_most is not None:
            required, ok = f"<= {at_most:,g}", measured is not None and measured <= at_most
        line = Line(what, measured, unit, required, ok)
        self.lines.append(line)
        number = (
            "-" if measured is None else f"{measured:,.0f}" if abs(measured) >= 1000 else f"{measured:.3g}"
        )
        verdict = {None: "", True: "ok", False: "MISSED"}[ok]
        print(f"  {what:<74} {number:>12} {unit:<15} {required:>12}  {verdict}".rstrip(), flush=True)

    @property
    def missed(self) -> list[str]:
        return [line.what for line in self.lines if line.ok is False]


def best_times(sides: dict[Any, Callable[[], float]], rounds: int) -> dict[Any, float]:
    """Time several implementations alternately for ``rounds`` rounds, and return the best time of each."""
    times = {name: [] for name in sides}
    for _ in range(rounds):
        for name, side in sides.items():
            times[name].append(side())
    return {name: min(values) for name, values in times.items()}


def clock(function: Callable) -> Callable[[], float]:
    """Return a function that calls ``function`` and returns the elapsed seconds."""

    def timed() -> float:
        began = time.perf_counter()
        function()
        return time.perf_counter() - began

    return timed


def same_state(what: str, ours: np.ndarray, theirs: np.ndarray, tolerance: float) -> None:
    """Exit unless two states agree in each component (second axis), relative to that component's largest value."""
    scale = np.abs(theirs).max(axis=(0, 2))
    error = (np.abs(ours - theirs).max(axis=(0, 2)) / np.where(scale > 0, scale, 1.0)).max()
    if not error <= tolerance:
        raise SystemExit(f"{what}: final states differ by {error:.2g}, more than {tolerance:g}")


# -- workloads ---------------------------------------------------------------------------------------------------------


def make_trace(graph: str, n: int, time_s: float, algorithm, *, gradients_per_s: float = 1.0):
    """Return the trace and the environment of Poisson clocks at seed 0, after checking the event counts."""
    from decentral import Environment, Poisson, StopAtTime, topology

    protocol, workers = Poisson(gradients_per_s=gradients_per_s), topology.named(graph, n=n)
    environment = protocol.environment(workers, algorithm.requirements(Environment(workers)))
    trace = protocol.timeline(environment, StopAtTime(time_s), 0)
    count_events(graph, n, time_s, gradients_per_s, trace)
    return trace, environment


def count_events(graph: str, n: int, time_s: float, gradients_per_s: float, trace) -> None:
    """Check that a trace has the event counts for which this benchmark was written.

    Raises:
        SystemExit: The counts differ from those in ``COUNTS``.
    """
    key, counts = (graph, n, time_s, gradients_per_s), (trace.counts["gradient"], trace.counts["exchange"])
    if COUNTS.get(key) != counts:
        raise SystemExit(f"{key} has {counts} gradients and exchanges, {COUNTS.get(key)} expected")


def protocols() -> dict[str, tuple]:
    """Return a protocol and a compatible algorithm for each benchmark name."""
    import decentral

    sgd = {"kind": "sgd", "learning_rate": LEARNING_RATE}
    gossip, server = decentral.Gossip(sgd), decentral.SGD(sgd)
    return {
        "poisson": (decentral.Poisson(), gossip),
        "rendezvous, paired": (decentral.Rendezvous(), gossip),
        "rendezvous, atomic": (decentral.Rendezvous(messages="atomic"), gossip),
        "mailbox": (decentral.Mailbox(), decentral.ADPSGD(sgd)),
        "rounds": (decentral.Rounds(), decentral.DPSGD(sgd)),
        "rounds, barrier": (decentral.Rounds(barrier=True), decentral.DPSGD(sgd)),
        "all-reduce": (decentral.AllReduce(collective="tree"), server),
        "server": (decentral.Server(), server),
    }


def on_cluster(name: str, n: int):
    """Return ``(timeline, environment, algorithm)`` for a protocol on a ring. ``timeline(time_s)`` generates its trace at seed 0.

    Gradient times are log-normal with a mean of one second. A message of ``DIMENSION`` floats has a latency of 50 ms and a
    negligible transmission time. The Poisson protocol runs without this cluster.
    """
    from decentral import Cluster, Environment, Links, StopAtTime, topology
    from decentral.cluster.compute import LogNormal
    from decentral.protocol import StepCosts

    protocol, algorithm = protocols()[name]
    cluster = Cluster(LogNormal(1.0, 0.3), Links(latency_s=0.05, bandwidth_bytes_per_s=1e8))
    workers, size = topology.named("ring", n=n), 4 * DIMENSION
    requirements = algorithm.requirements(Environment(workers))
    costs = StepCosts(message_bytes=size, model_bytes=size)
    environment = protocol.environment(workers, requirements, None if name == "poisson" else cluster, costs)
    return (lambda time_s: protocol.timeline(environment, StopAtTime(time_s), 0)), environment, algorithm


def check_events(name: str, n: int, time_s: float, trace) -> None:
    """Check that a trace on the cluster has the number of events for which this benchmark was written.

    Raises:
        SystemExit: The number of events differs from that in ``EVENTS``.
    """
    if EVENTS[name].get((n, time_s)) != len(trace):
        raise SystemExit(
            f"{name}, n={n}, {time_s:g} s: {len(trace)} events, {EVENTS[name].get((n, time_s))} expected"
        )


def logistic(n: int):
    """Return an L2-regularized logistic regression in float32 with planted labels, together with its features and labels."""
    from decentral.problem import logistic_from_arrays

    rng = np.random.default_rng(n)
    features = rng.standard_normal((n, SAMPLES, DIMENSION), dtype=np.float32)
    noise = rng.standard_normal((n, SAMPLES), dtype=np.float32)
    labels = np.sign(features @ rng.standard_normal(DIMENSION, dtype=np.float32) + noise)
    return logistic_from_arrays(features, labels, l2=L2, dtype="float32"), features, labels


def numpy_a2cid2(trace, features, labels, algorithm) -> np.ndarray:
    """Run A2CiD2 on a trace in an optimized NumPy loop, one event at a time, and return the final states.

    The loop uses float32, preallocated buffers, ``math`` for scalars, and one array per worker.
    """
    n, m, d = features.shape
    real = np.float32
    x, x_tilde = ([np.zeros(d, real) for _ in range(n)] for _ in range(2))
    data, target, last = list(features), list(labels), [0.0] * n
    scores, gradient, spare, gap = np.empty(m, real), np.empty(d, real), np.empty(d, real), np.empty(d, real)
    alpha, alpha_tilde, rate = real(algorithm.alpha), real(algorithm.alpha_tilde), real(LEARNING_RATE)
    shrink, one, scale, decay = real(L2), real(1), real(-1 / m), -2.0 * float(algorithm.eta)
    dot, multiply, subtract, add, divide, exp = np.dot, np.multiply, np.subtract, np.add, np.divide, np.exp
    scalar_exp = math.exp
    for now, op, (i, j) in zip(
        trace.time_s.tolist(), trace.op.tolist(), trace.operands.tolist(), strict=True
    ):
        a, a_tilde = x[i], x_tilde[i]
        subtract(a_tilde, a, gap)
        multiply(gap, real(0.5 - 0.5 * scalar_exp(decay * (now - last[i]))), gap)
        add(a, gap, a)
        subtract(a_tilde, gap, a_tilde)
        last[i] = now
        if op == 0:
            y, own = target[i], data[i]
            dot(own, a, scores)
            multiply(scores, y, scores)
            exp(scores, scores)
            add(scores, one, scores)
            divide(y, scores, scores)
            multiply(scores, scale, scores)
            dot(scores, own, gradient)
            multiply(a, shrink, spare)
            add(gradient, spare, gradient)
            multiply(gradient, rate, gradient)
            subtract(a, gradient, a)
            subtract(a_tilde, gradient, a_tilde)
        else:
            b, b_tilde = x[j], x_tilde[j]
            subtract(b_tilde, b, gap)
            multiply(gap, real(0.5 - 0.5 * scalar_exp(decay * (now - last[j]))), gap)
            add(b, gap, b)
            subtract(b_tilde, gap, b_tilde)
            last[j] = now
            subtract(a, b, gap)
            multiply(gap, alpha_tilde, gradient)
            subtract(a_tilde, gradient, a_tilde)
            add(b_tilde, gradient, b_tilde)
            multiply(gap, alpha, gap)
            subtract(a, gap, a)
            add(b, gap, b)
    return np.stack([np.stack(x), np.stack(x_tilde)], axis=1)


def numpy_rendezvous(trace, features, labels, algorithm) -> np.ndarray:
    """Run gossip on a rendezvous trace in an optimized NumPy loop, one event at a time, and return the final parameters.

    Gradients and exchanges in progress are kept in dictionaries.
    """
    n, m, d = features.shape
    real = np.float32
    x, points, gaps = [np.zeros(d, real) for _ in range(n)], {}, {}
    data, target = list(features), list(labels)
    scores, gradient, spare = np.empty(m, real), np.empty(d, real), np.empty(d, real)
    alpha, rate, shrink, one, scale = (real(v) for v in (algorithm.alpha, LEARNING_RATE, L2, 1, -1 / m))
    dot, multiply, subtract, add, divide, exp = np.dot, np.multiply, np.subtract, np.add, np.divide, np.exp
    names = [op.name for op in trace.ops]
    start, commit, exchange = (
        names.index(name) for name in ("gradient_start", "gradient_commit", "exchange_start")
    )
    for op, (i, j, first, second) in zip(trace.op.tolist(), trace.operands.tolist(), strict=True):
        a = x[i]
        if op == start:
            points[j] = a.copy()
        elif op == commit:
            point, y, own = points.pop(j), target[i], data[i]
            dot(own, point, scores)
            multiply(scores, y, scores)
            exp(scores, scores)
            add(scores, one, scores)
            divide(y, scores, scores)
            multiply(scores, scale, scores)
            dot(scores, own, gradient)
            multiply(point, shrink, spare)
            add(gradient, spare, gradient)
            multiply(gradient, rate, gradient)
            subtract(a, gradient, a)
        elif op == exchange:
            gap = x[j] - a
            multiply(gap, alpha, gap)
            gaps[first], gaps[second] = gap, -gap
        else:
            add(a, gaps.pop(j), a)
    return np.stack(x)


def synchronous_scan(problem, n: int, steps: int) -> Callable[[], float]:
    """Return a timer for ``steps`` steps of synchronous gossip SGD on a ring, written as a jitted ``lax.scan``."""
    import jax
    import jax.numpy as jnp

    @jax.jit
    def run(x, shards):
        def step(x, _):
            gradient = jax.vmap(problem.full_gradient)(x, shards)
            mixed = (x + jnp.roll(x, 1, 0) + jnp.roll(x, -1, 0)) / 3
            return mixed - LEARNING_RATE * gradient, None

        return jax.lax.scan(step, x, None, length=steps)[0]

    start = jnp.zeros((n, DIMENSION), jnp.float32)
    call = lambda: run(start, problem.shards).block_until_ready()  # noqa: E731
    call()
    return clock(call)


# -- measurements ------------------------------------------------------------------------------------------------------


def ring(table: Table, quick: bool) -> None:
    """Compare the batched and sequential executors with a NumPy loop and a synchronous scan, for A2CiD2 on a ring."""
    import decentral
    from decentral.executor.batched.rows import row_loops
    from decentral.simulation.setup import replay_setup
    from decentral.simulation.simulation import Simulation

    table.section(
        f"A2CiD2 on a ring, logistic regression, d={DIMENSION}, {SAMPLES} samples per worker, float32"
    )
    sizes = ((64, 200.0), (256, 50.0), (4096, 4.0)) if quick else RING
    runs, events_of = {}, {}
    for n, time_s in sizes:
        problem, features, labels = logistic(n)
        algorithm = decentral.A2CiD2(optimizer={"kind": "sgd", "learning_rate": LEARNING_RATE})
        trace, environment = make_trace("ring", n, time_s, algorithm)
        events, gradients = len(trace), trace.counts["gradient"]
        final = {}

        def rows(
            trace=trace, problem=problem, algorithm=algorithm, environment=environment, final=final
        ) -> float:
            record = decentral.Record(count=1, evaluate=False)
            result = decentral.replay(trace, problem, algorithm, environment=environment, record=record)
            final["rows"], final["algorithm"] = result.final, result.algorithm
            final["compile"] = result.wall_s["compile"]
            return result.wall_s["run"]

        rows()
        first_compile = final["compile"]

        def loop(trace=trace, features=features, labels=labels, final=final) -> None:
            final["loop"] = numpy_a2cid2(trace, features, labels, final["algorithm"])

        steps = max(1, gradients // n)
        sides = {"rows": rows, "loop": clock(loop), "scan": synchronous_scan(problem, n, steps)}
        best = best_times(sides, 3 if quick else 5)
        ours = np.stack([np.asarray(final["rows"].x), np.asarray(final["rows"].x_tilde)], axis=1)
        same_state(f"A2CiD2, n={n}", ours, final["loop"], 1e-4)
        runs[n], events_of[n] = rows, events
        table.add(f"n={n}: batched executor", events / best["rows"], "events/s")
        table.add(
            f"n={n}: plain NumPy loop over the same {events:,} events", events / best["loop"], "events/s"
        )
        at_least = 3.0 if n == 64 else None
        table.add(
            f"n={n}: speedup of the batched executor over NumPy",
            best["loop"] / best["rows"],
            "x",
            at_least=at_least,
        )
        scan_rate = n * steps / best["scan"]
        table.add(f"n={n}: synchronous vmapped scan", scan_rate, "gradients/s")
        table.add(
            f"n={n}: gradients/s of the batched executor / those of the scan",
            gradients / best["rows"] / scan_rate,
            "",
        )
        if n == 64:
            simulation = Simulation(replay_setup(trace, problem, algorithm, environment=environment))
            table.add("n=64: compile time of the run and its evaluation", first_compile, "s")
            compiled = row_loops(simulation.program).run_rows._cache_size()
            table.add("n=64: compilations of the batched loop in all of these runs", compiled, "", at_most=1)
            short, _ = make_trace("ring", n, 30.0, algorithm)

            def eager(trace=short, problem=problem, algorithm=algorithm, environment=environment) -> float:
                record = decentral.Record(count=1, evaluate=False)
                arguments = {"environment": environment, "record": record, "executor": "sequential"}
                return decentral.replay(trace, problem, algorithm, **arguments).wall_s["run"]

            eager()
            table.add("n=64: sequential executor", len(short) / min(eager(), eager()), "events/s")
    best = best_times({n: runs[n] for n in (256, 4096)}, 3 if quick else 5)
    cost = {n: seconds / events_of[n] for n, seconds in best.items()}
    table.add("cost per event, n=4096 / n=256", cost[4096] / cost[256], "x", at_most=2.5)


def gossip(table: Table, quick: bool) -> None:
    """Compare the memory bandwidth of gossip without gradients to that of a plain copy."""
    import decentral
    from decentral.problem import Quadratic

    n, d, time_s = 64, 100_000, 15.0 if quick else 60.0
    table.section(f"Gossip without gradients, ring of {n}, d={d:,}, float32")
    problem = Quadratic.of(np.ones(n), np.zeros((n, d)), dtype="float32", initial="per_worker")
    algorithm = decentral.Gossip(optimizer={"kind": "sgd", "learning_rate": LEARNING_RATE})
    trace, environment = make_trace("ring", n, time_s, algorithm, gradients_per_s=0.0)
    final = {}

    def rows() -> float:
        record = decentral.Record(events=(0, len(trace)), evaluate=False)
        result = decentral.replay(trace, problem, algorithm, environment=environment, record=record)
        final["x"], final["distance"] = result.final.x, result.metrics["consensus_distance"][0]
        return result.wall_s["run"]

    source = np.random.default_rng(0).standard_normal(25_000_000, dtype=np.float32)
    target = np.empty_like(source)
    np.copyto(target, source)
    rows()
    best = best_times({"rows": rows, "copy": clock(lambda: np.copyto(target, source))}, 3 if quick else 7)
    if not final["distance"][1] < 0.5 * final["distance"][0]:
        raise SystemExit("Gossip did not halve the consensus distance.")
    moved = len(trace) * 8 * d * 4 / best["rows"]
    copied = 2 * source.nbytes / best["copy"]
    table.add(f"{len(trace):,} exchanges, 8 d itemsize bytes each", moved / 1e9, "GB/s")
    table.add("numpy.copyto of 100 MB, read + written", copied / 1e9, "GB/s")
    table.add("gossip / copyto", moved / copied, "x", at_least=0.5)


def bare_heap(n: int, events: int) -> Callable[[], None]:
    """Return the least that a simulator of n workers does per event: pop it, draw a duration, and push its successor."""

    def loop() -> None:
        draw, heap = random.Random(0).expovariate, [(0.0, worker) for worker in range(n)]
        for _ in range(events):
            now, worker = heapq.heappop(heap)
            heapq.heappush(heap, (now + draw(1.0), worker))

    return loop


def edge_clocks(table: Table, quick: bool) -> None:
    """Compare Poisson clocks on a cluster with latencies to ideal Poisson clocks."""
    from decentral import Cluster, Links, Poisson, StopAtTime, topology
    from decentral.cluster.compute import LogNormal
    from decentral.protocol import Requirements

    table.section(
        "Edge clocks on a ring, a million gradients, log-normal compute times, latencies of about 0.5 s"
    )
    cluster = Cluster(LogNormal(1.0, 0.3), Links(latency_s=0.5, latency_sigma=0.5), speeds=(1.5, 0.5))
    for n in (64,) if quick else (64, 1024):
        ring, stop, sides, events = topology.named("ring", n=n), StopAtTime(2**20 / n), {}, {}
        for name, machines in (("ideal", None), ("cluster", cluster)):
            environment = Poisson().environment(ring, Requirements(), machines)
            events[name] = len(Poisson().timeline(environment, stop, 0))
            sides[name] = clock(
                lambda environment=environment, stop=stop: Poisson().timeline(environment, stop, 0)
            )
        rates = {name: events[name] / seconds for name, seconds in best_times(sides, 3).items()}
        table.add(f"edge clocks, n={n:,}", rates["cluster"], "events/s")
        table.add(
            f"edge clocks, n={n:,}: events/s / those of ideal clocks",
            rates["cluster"] / rates["ideal"],
            "x",
            at_least=0.5,
        )


def realistic_links(table: Table, quick: bool) -> None:
    """Compare whole runs of A2CiD2 on slow or lossy links with a hand-written loop that models latencies only."""
    from by_hand import a2cid2_event_loop

    import decentral
    from decentral import Cluster, Faults, Links

    table.section("A2CiD2 on a ring with unequal speeds and latencies, gradients per CPU second")
    links = partial(Links, latency_s=0.1, latency_sigma=1.0)
    clusters = {
        "latency": Cluster(speed_sigma=0.3, links=links()),
        "bandwidth": Cluster(speed_sigma=0.3, links=links(bandwidth_bytes_per_s=4e3)),
        "NICs": Cluster(speed_sigma=0.3, links=links(nic_bytes_per_s=4e3)),
        "1% loss": Cluster(speed_sigma=0.3, links=links(), faults=Faults(loss=0.01)),
    }
    algorithm = decentral.A2CiD2({"kind": "sgd", "learning_rate": 0.01})
    record = decentral.Record(count=10)

    def simulate(problem, graph, cluster: Cluster, stop_s: float) -> int:
        result = decentral.simulate(problem, graph, algorithm, cluster=cluster, stop=stop_s, record=record)
        return int(result.metrics["gradients"][0, -1])

    def cpu_s_per_gradient(run: Callable[..., int], *arguments) -> float:
        start_s = time.process_time()
        gradients = run(*arguments)
        return (time.process_time() - start_s) / gradients

    for n in (64,) if quick else (64, 1024):
        stop_s = (20_000 if quick else 100_000) / n
        rng = np.random.default_rng(0)
        curvatures = np.linspace(0.1, 1, n)
        centers = rng.normal(1.0, size=(n, DIMENSION))  # With mean 0, the run would start at the optimum.
        compute_s = rng.lognormal(0.0, 0.3, n).tolist()
        latency_s = rng.lognormal(math.log(0.1), 1.0, n).tolist()
        problem = decentral.problem.Quadratic.of(curvatures, centers, dtype="float32")
        graph = decentral.topology.named("ring", n=n)
        sides = {
            name: partial(cpu_s_per_gradient, simulate, problem, graph, cluster, stop_s)
            for name, cluster in clusters.items()
        }
        sides["loop"] = partial(
            cpu_s_per_gradient, a2cid2_event_loop, curvatures, centers, compute_s, latency_s, stop_s
        )
        # The first round includes compilation.
        best = best_times(sides, 2 if quick else 3)
        table.add(f"heapq and NumPy loop, n={n:,}", 1 / best["loop"], "gradients/s")
        for name in clusters:
            table.add(
                f"{name}, n={n:,}: speed / that of the loop", best["loop"] / best[name], "x", at_least=1
            )


def timelines(table: Table, quick: bool) -> None:
    """Measure the speed and the memory with which each protocol generates events, without running an algorithm."""
    table.section(
        "Timelines on a ring, about 260,000 gradients (with rounds a million), log-normal compute times, latency 50 ms"
    )
    sizes = TIMELINES[:2] if quick else TIMELINES
    sides, events = {}, {}
    for name in protocols():
        for n, time_s in sizes:
            time_s *= LONGER.get(name, 1)
            timeline, _, _ = on_cluster(name, n)
            trace = timeline(time_s)
            check_events(name, n, time_s, trace)
            sides[name, n] = clock(lambda timeline=timeline, time_s=time_s: timeline(time_s))
            # A round of all-reduce is one event.
            events[name, n] = int(trace.gradients_of_events.sum()) if name == "all-reduce" else len(trace)
    for n, _ in sizes:
        events["bare heapq loop", n] = 1_000_000
        sides["bare heapq loop", n] = clock(bare_heap(n, 1_000_000))
    best = best_times(sides, 1 if quick else 3)
    rates = {key: events[key] / seconds for key, seconds in best.items()}
    for name, n in sides:
        unit = "gradients/s" if name == "all-reduce" else "events/s"
        table.add(
            f"{name}, n={n:,}", rates[name, n], unit, at_least=1e6 if (name, n) == ("poisson", 1024) else None
        )
    for name in ("rendezvous, paired", "rendezvous, atomic", "mailbox", "server", "rounds"):
        for n, at_least in ((64, 1 / 8), (1024, 1 / 12)):
            ratio = rates[name, n] / rates["bare heapq loop", n]
            table.add(
                f"{name}, n={n:,}: events/s / those of the bare heapq loop", ratio, "x", at_least=at_least
            )
    # With 64 workers everything fits into the fastest CPU cache, so the largest two sizes are compared.
    small, large = sizes[-2][0], sizes[-1][0]
    for name in protocols():
        ratio = rates[name, small] / rates[name, large]
        table.add(f"{name}: cost per event, n={large:,} / n={small:,}", ratio, "x", at_most=2.5)
    table.section("Memory of a timeline, n=1024, for 64 s and for 256 s, each in a separate process")
    for name in ("rendezvous, paired", "poisson", "mailbox")[: 1 if quick else 3]:
        short, long = (alone("--memory", name, "--seconds", str(time_s)) for time_s in (64.0, 256.0))
        table.add(f"{name}: bytes of the trace", long["bytes"] / long["events"], "bytes/event")
        table.add(f"{name}: peak memory during generation", long["peak"] / long["events"], "bytes/event")
        growth = long["peak"] / short["peak"]
        more = f"{name}: peak memory, {long['events']:,} events / {short['events']:,}"
        table.add(more, growth, "x", at_most=1.25 * long["events"] / short["events"])
        for bank, slots in long["slots"].items():
            more = f"{name}: buffer slots for {bank}s in flight ({short['slots'][bank]:,} in the short run)"
            table.add(more, slots, "slots", at_most=1.25 * short["slots"][bank])


def contention(table: Table, quick: bool) -> None:
    """Measure how much the max-min sharing of NICs slows down the generation of events."""
    import decentral
    from decentral import Cluster, Environment, Links, StopAtTime, topology
    from decentral.cluster import NodeLinks
    from decentral.cluster.compute import LogNormal
    from decentral.protocol import StepCosts

    table.section("Contention: messages of 1,000 bytes, log-normal compute times, latency 10 ms")
    sgd, client_rates = (
        {"kind": "sgd", "learning_rate": 0.1},
        np.random.default_rng(0).uniform(100, 1000, 999),
    )
    scenarios = {
        "server, 1,000 clients": (
            decentral.Server(), decentral.SGD(sgd), topology.named("ring", n=1000), 1 / 4,
            {
                "equal rates": (Links(0.01, nic_bytes_per_s=(2e5, *[1e3] * 999)), 200.0),
                "different rates": (Links(0.01, nic_bytes_per_s=(2e5, *client_rates)), 200.0),
                "nodes of 8": (NodeLinks(8, inter_latency_s=0.01, nic_bytes_per_s=2e5), 200.0),
            },
        ),
        "mailbox, exponential, n=1,024": (
            decentral.Mailbox(), decentral.ADPSGD(sgd), topology.named("exponential", n=1024), 1 / 8,
            {"NICs at 40% load": (Links(0.01, nic_bytes_per_s=5e3), 40.0)},
        ),
        "D-PSGD, ring, n=1,024": (
            decentral.Rounds(), decentral.DPSGD(sgd), topology.named("ring", n=1024), None,
            {"NICs": (Links(0.01, nic_bytes_per_s=2e4), 200.0)},
        ),
        "D-PSGD with a barrier, ring, n=1,024": (
            decentral.Rounds(barrier=True), decentral.DPSGD(sgd), topology.named("ring", n=1024), None,
            {"NICs": (Links(0.01, nic_bytes_per_s=2e4), 200.0)},
        ),
    }  # fmt: skip
    for name, (protocol, algorithm, graph, at_least, cases) in scenarios.items():
        requirements = algorithm.requirements(Environment(graph))
        costs = StepCosts(message_bytes=1000, model_bytes=1000)
        sides, events = {}, {}
        for case, (links, time_s) in {"unlimited": (Links(0.01), 40.0), **cases}.items():
            environment = protocol.environment(
                graph, requirements, Cluster(LogNormal(1.0, 0.3), links), costs
            )
            timeline = partial(protocol.timeline, environment, StopAtTime(time_s / 4 if quick else time_s), 0)
            sides[case], events[case] = clock(timeline), len(timeline())
        rates = {
            case: events[case] / seconds for case, seconds in best_times(sides, 1 if quick else 3).items()
        }
        table.add(f"{name}, unlimited bandwidth", rates["unlimited"], "events/s")
        for case in cases:
            table.add(f"{name}, {case} / unlimited", rates[case] / rates["unlimited"], "x", at_least=at_least)


def memory_run(name: str, time_s: float) -> dict:
    """Return the size and peak memory of one timeline. Call this in a separate process, because peak memory is per process."""
    from decentral.trace.slots import assign_slots

    timeline, _, _ = on_cluster(name, 1024)
    timeline(1.0)
    before = peak_memory()
    trace = timeline(time_s)
    peak = peak_memory() - before
    check_events(name, 1024, time_s, trace)
    columns = (trace.time_s, trace.op, trace.operands, trace.duration_s)
    size = sum(column.nbytes for column in columns if column is not None)
    return {"events": len(trace), "bytes": size, "peak": peak, "slots": assign_slots(trace)[1]}


def peak_memory() -> int:
    """Return the peak resident bytes of this process. ``ru_maxrss`` is only a fallback, as on Linux it includes the parent's."""
    try:
        with open("/proc/self/status", encoding="ascii") as file:
            return next(int(line.split()[1]) * 1024 for line in file if line.startswith("VmHWM"))
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def alone(*arguments: str) -> dict:
    """Run this script with hidden arguments in a separate process on the same cores, and return the JSON that it prints."""
    command = [sys.executable, os.path.abspath(__file__), *arguments, "--cores", "0"]
    finished = subprocess.run(command, capture_output=True, text=True, check=False)
    if finished.returncode:
        raise SystemExit(f"{' '.join(arguments)} failed:\n{finished.stderr[-2000:]}")
    return json.loads(finished.stdout.splitlines()[-1])


def running(table: Table, quick: bool) -> None:
    """Compare the batched executor's speed on each protocol's trace with its speed on Poisson clocks and with a NumPy loop."""
    import decentral

    n, time_s = 64, 128.0 if quick else 512.0
    table.section(f"Protocols on a ring of {n}, logistic regression, about {n * time_s:,.0f} gradients")
    problem, features, labels = logistic(n)
    sides, traces, results = {}, {}, {}
    for name in protocols():
        timeline, environment, algorithm = on_cluster(name, n)
        traces[name] = timeline(time_s)
        check_events(name, n, time_s, traces[name])

        def rows(name=name, environment=environment, algorithm=algorithm) -> float:
            record = decentral.Record(count=1, evaluate=False)
            result = decentral.replay(
                traces[name], problem, algorithm, environment=environment, record=record
            )
            results[name] = result
            return result.wall_s["run"]

        rows()
        sides[name] = rows
    paired, final = "rendezvous, paired", {}

    def loop() -> None:
        final["loop"] = numpy_rendezvous(traces[paired], features, labels, results[paired].algorithm)

    generate = clock(lambda: on_cluster(paired, n)[0](time_s))
    best = best_times({**sides, "loop": clock(loop), "generate": generate}, 2 if quick else 5)
    same_state(
        f"gossip, {paired}", np.asarray(results[paired].final.x)[:, None], final["loop"][:, None], 1e-4
    )
    gradients = {name: int(trace.gradients_of_events.sum()) for name, trace in traces.items()}
    for name, trace in traces.items():
        table.add(f"{name}: batched executor", len(trace) / best[name], "events/s")
        table.add(f"{name}: batched executor", gradients[name] / best[name], "gradients/s")
        ratio = gradients[name] / best[name] / (gradients["poisson"] / best["poisson"])
        if name != "poisson":
            table.add(f"{name}: gradients/s / those of Poisson clocks", ratio, "x")
        for bank, slots in results[name].info["slots_in_flight"].items():
            table.add(f"{name}: buffer slots for {bank}s in flight", slots, "slots")
    events = len(traces[paired])
    table.add(
        f"{paired}: plain NumPy loop over the same {events:,} events", events / best["loop"], "events/s"
    )
    table.add(f"{paired}: speedup of the batched executor over NumPy", best["loop"] / best[paired], "x")
    ratio = best["loop"] / (best["generate"] + best[paired])
    table.add(f"{paired}: speedup over NumPy, including our trace generation", ratio, "x")


def wide_run(time_s: float) -> dict:
    """Run gossip on 100,000 workers and return its time and peak memory. Call this in a separate process."""
    import decentral
    from decentral.problem import Quadratic

    n, d = 100_000, 16
    centers = np.random.default_rng(0).standard_normal((n, d))
    problem = Quadratic.of(np.ones(n), centers, dtype="float32", initial="per_worker")
    began = time.perf_counter()
    result = decentral.simulate(
        problem,
        decentral.topology.named("ring", n=n),
        decentral.Gossip(optimizer={"kind": "sgd", "learning_rate": LEARNING_RATE}),
        decentral.Poisson(gradients_per_s=0.0),
        stop=time_s,
        record=decentral.Record(count=4, evaluate=False),
    )
    count_events("ring", n, time_s, 0.0, result.trace)
    distance = result.metrics["consensus_distance"][0]
    if not (np.isfinite(distance).all() and distance[-1] < 0.1 * distance[0]):
        raise SystemExit(f"Gossip did not reduce the consensus distance tenfold: {distance}")
    seconds = time.perf_counter() - began
    return {
        "events": len(result.trace),
        "run_s": result.wall_s["run"],
        "all_s": seconds,
        "peak": peak_memory(),
    }


def wide(table: Table, quick: bool) -> None:
    """Measure the time and memory of 10^7 exchanges among 100,000 workers."""
    time_s = 20.0 if quick else 200.0
    table.section("Gossip among 100,000 workers, ring, d=16, float32, in a separate process")
    measured = alone("--wide", "--seconds", str(time_s))
    events = measured["events"]
    table.add(f"{events:,} exchanges, run stage", events / measured["run_s"], "events/s")
    table.add("total time (setup, timeline, batching, compilation, run, evaluation)", measured["all_s"], "s")
    table.add("peak resident memory", measured["peak"] / 1e9, "GB", at_most=4.0)


def network_loop(trace, problem, algorithm, keys) -> Callable[[], tuple[float, np.ndarray]]:
    """Return a function that runs A2CiD2 with momentum as a Python loop over jitted per-worker steps.

    The function returns the elapsed seconds and the first layer's weights. It uses one jitted gradient step and one jitted
    exchange, on donated states in a Python list. The minibatches are selected before timing starts.
    """
    import jax
    import jax.numpy as jnp
    import optax

    from decentral.data.sampling import batch_rows
    from decentral.random_keys import Draw

    n, decay = trace.n_workers, -2.0 * algorithm.eta
    steps = algorithm.optimizer.transformation()
    samples = [np.asarray(leaf[0]) for leaf in problem.shards["samples"]]

    def flow(x, tilde, dt):
        middle = jax.tree.map(lambda a, b: (a + b) / 2, x, tilde)
        offset = jax.tree.map(lambda a, b: (a - b) / 2 * jnp.exp(decay * dt), x, tilde)
        return jax.tree.map(jnp.add, middle, offset), jax.tree.map(jnp.subtract, middle, offset)

    def gradient_step(state, batch, dt):
        x, tilde = flow(*state[:2], dt)
        gradient = jax.grad(lambda params: problem.model.network.loss(params, None, batch, None)[0])(x)
        change, optimizer = steps.update(gradient, state[2], x)
        return optax.apply_updates(x, change), optax.apply_updates(tilde, change), optimizer

    def exchange(first, second, dt_first, dt_second):
        ends = flow(*first[:2], dt_first), flow(*second[:2], dt_second)
        gap = jax.tree.map(jnp.subtract, ends[0][0], ends[1][0])

        def moved(x, factor):
            return jax.tree.map(lambda leaf, g: leaf - factor * g, x, gap)

        return tuple(
            (moved(x, sign * algorithm.alpha), moved(tilde, sign * algorithm.alpha_tilde), state[2])
            for (x, tilde), state, sign in zip(ends, (first, second), (1.0, -1.0), strict=True)
        )

    gradient_step = jax.jit(gradient_step, donate_argnums=0)
    exchange = jax.jit(exchange, donate_argnums=(0, 1))
    last, count, events, taken = np.zeros(n), np.zeros(n, np.uint32), [], []
    for time_s, code, (i, j) in zip(trace.time_s, trace.op, trace.operands[:, :2].tolist(), strict=True):
        if trace.ops[code].name == "gradient":
            events.append((i, None, np.float32(time_s - last[i]), None))
            taken.append((i, count[i]))
            count[i] += 1
            last[i] = time_s
        else:
            events.append((i, j, np.float32(time_s - last[i]), np.float32(time_s - last[j])))
            last[i] = last[j] = time_s

    def rows(worker, number):
        key = jax.random.fold_in(keys[worker], int(Draw.GRADIENT))
        size = problem.shards["count"][0]
        return batch_rows(problem.sampling, problem.batch_size, key, number, size)

    workers, number = (np.array(column) for column in zip(*taken, strict=True))
    batches = np.asarray(jax.jit(jax.vmap(rows))(workers.astype(np.int32), number.astype(np.uint32)))
    first_key = jax.random.fold_in(jax.random.key(trace.replicas[0].seed or 0), int(Draw.INITIAL_POINT))

    def loop():
        def fresh():
            params = problem.initial(first_key)
            return jax.tree.map(jnp.array, (params, params, steps.init(params)))

        states = [fresh() for _ in range(n)]
        jax.block_until_ready(states)
        order = iter(batches)
        began = time.perf_counter()
        for i, j, dt, dt_other in events:
            if j is None:
                chosen = next(order)
                batch = [leaf[chosen] for leaf in samples]
                states[i] = gradient_step(states[i], batch, dt)
            else:
                states[i], states[j] = exchange(states[i], states[j], dt, dt_other)
        jax.block_until_ready(states)
        return time.perf_counter() - began, np.stack([state[0][0]["weight"] for state in states])

    return loop


def networks(table: Table, quick: bool) -> None:
    """Compare the simulator with a Python loop over jitted steps, with a neural network on every worker."""
    import decentral
    from decentral.simulation.driver import run_to_end
    from decentral.simulation.setup import replay_setup
    from decentral.simulation.simulation import Simulation

    n, time_s = 64, 30.0 if quick else 60.0
    table.section(
        f"Networks: MLP 64-32-10 on shared digits, batches of 8, shuffled, A2CiD2 with momentum 0.9, ring n={n}, float32"
    )
    problem = decentral.problem.mlp(n, partition="shared", batch_size=8, sampling="shuffle")
    algorithm = decentral.A2CiD2(optimizer={"kind": "sgd", "learning_rate": LEARNING_RATE, "momentum": 0.9})
    trace, environment = make_trace("ring", n, time_s, algorithm)

    def simulation():
        once = decentral.Record(count=1)
        return Simulation(replay_setup(trace, problem, algorithm, environment=environment, record=once))

    begun = simulation()
    loop = network_loop(trace, problem, begun.algorithms[0], begun.context.keys)
    results: dict[str, Any] = {}

    def ours() -> float:
        results["ours"] = run_to_end(simulation())
        return results["ours"].wall_s["run"]

    def theirs() -> float:
        seconds, results["theirs"] = loop()
        return seconds

    ours(), theirs()  # compile
    best = best_times({"ours": ours, "theirs": theirs}, 2 if quick else 5)
    same_state("networks", results["ours"].final.x[0]["weight"], results["theirs"], 1e-3)
    for side, what in (("ours", "simulate"), ("theirs", "Python loop over jitted per-worker steps")):
        table.add(what, len(trace) / best[side], "events/s")
    table.add("speedup of simulate over the loop", best["theirs"] / best["ours"], "", at_least=5.0)


def learned(table: Table, quick: bool) -> None:
    """Compare one step of the learned optimizer with a direct implementation of its equations and with Adam."""
    import jax
    import jax.numpy as jnp
    import optax
    from by_hand import learned_optimizer

    from decentral.optimizer.learned import learned
    from decentral.optimizer.meta_parameters import initial_meta_parameters

    side = 256 if quick else 1024
    table.section(
        f"Learned optimizer: one step of a {side} x {side} matrix, float32, meta-parameters as arguments"
    )
    start, gradient = jax.random.normal(jax.random.key(0), (2, side, side), jnp.float32)

    def stepping(make: Callable) -> tuple[Callable[[], float], Callable[[], Any]]:
        """Return a function that times the next optimizer step, and a function that returns the current parameters."""

        def step(meta, gradient, params, state):
            updates, state = make(meta).update(gradient, state, params)
            return params + updates, state

        compiled = jax.jit(step, donate_argnums=(2, 3))
        carry = [jnp.copy(start), make(meta).init(start)]

        def one() -> None:
            carry[:] = compiled(meta, gradient, *carry)
            jax.block_until_ready(carry)

        one()
        return clock(one), lambda: carry[0]

    for hidden in (4, 16, 32):
        meta = initial_meta_parameters(jax.random.key(hidden), hidden)
        sides = {
            "ours": stepping(lambda meta: learned(meta, step_multiplier=0.001)),
            "theirs": stepping(lambda meta: learned_optimizer(meta, 0.001)),
            "adam": stepping(lambda meta: optax.adam(0.001)),
        }
        best = best_times({name: seconds for name, (seconds, _) in sides.items()}, 3 if quick else 7)
        ends = [np.asarray(sides[name][1]() - start)[None, None] for name in ("ours", "theirs")]
        same_state(f"learned, h = {hidden}", *ends, 1e-3)
        for name, what in (("ours", "learned"), ("theirs", "direct implementation"), ("adam", "Adam")):
            table.add(f"h = {hidden}: {what}", best[name] / side**2 * 1e9, "ms/million")
        table.add(
            f"h = {hidden}: learned / direct implementation",
            best["ours"] / best["theirs"],
            "",
            at_most=None if quick else 1.0,
        )
        table.add(f"h = {hidden}: learned / Adam", best["ours"] / best["adam"], "")


def beside_scan(
    table: Table, quick: bool, simulation: tuple, scan: Callable, leaf: Callable, **limits: Any
) -> None:
    """Compare the time to generate, batch and execute a protocol's events with that of a hand-written jitted scan.

    Args:
        table: The table to which the results are added.
        quick: Whether to time fewer repetitions.
        simulation: The tuple ``(protocol, topology, algorithm, problem, seconds)``.
        scan: A function of ``(trace, keys)`` that returns the hand-written ``run(params) -> params``.
        leaf: A function that selects the array, of shape ``(models, rows, columns)``, by which the final parameters are
            compared.
        **limits: The ``unit`` of the rate and the op ``per`` that it counts, the ``tolerance`` of the comparison, and the
            largest allowed time ratio ``at_most``.
    """
    import jax

    import decentral
    from decentral.random_keys import Draw
    from decentral.simulation.environment import environment_of
    from decentral.simulation.setup import replay_setup
    from decentral.simulation.simulation import Simulation

    protocol, graph, algorithm, problem, time_s = simulation
    environment = environment_of(protocol, graph, algorithm, problem)
    protocol.timeline(environment, decentral.StopAtTime(time_s), 0)  # Warm up, as for the other timings.
    began = time.perf_counter()
    trace = protocol.timeline(environment, decentral.StopAtTime(time_s), 0)
    timeline_s = time.perf_counter() - began
    once = decentral.Record(count=1, evaluate=False)
    keys = Simulation(replay_setup(trace, problem, algorithm, environment=environment)).context.keys
    start = problem.initial(jax.random.fold_in(jax.random.key(0), int(Draw.INITIAL_POINT)))
    by_hand, results = scan(trace, keys), {}

    def ours() -> float:
        results["ours"] = decentral.replay(trace, problem, algorithm, environment=environment, record=once)
        return results["ours"].wall_s["run"] + results["ours"].wall_s["plan"] + timeline_s

    def theirs() -> None:
        results["theirs"] = jax.block_until_ready(by_hand(start))

    theirs()  # compile
    best = best_times({"ours": ours, "theirs": clock(theirs)}, 2 if quick else 5)
    final = jax.tree.map(lambda leaf: leaf[None], results["ours"].model())
    whole = jax.tree.map(lambda leaf: leaf[None], results["theirs"])
    same_state("by hand", np.asarray(leaf(final)), np.asarray(leaf(whole)), limits["tolerance"])
    for side, what in (("ours", "timeline, batching and run"), ("theirs", "hand-written scan")):
        table.add(what, trace.counts[limits["per"]] / best[side], limits["unit"])
    table.add("total time / hand-written scan", best["ours"] / best["theirs"], "")
    # The protocol runs in Python, whose cost per event is bounded by the ratios of the timelines section.
    executor_s = best["ours"] - timeline_s
    table.add(
        "time of batching and run / hand-written scan",
        executor_s / best["theirs"],
        "",
        at_most=limits["at_most"],
    )


def pipelines(table: Table, quick: bool) -> None:
    """Compare PETRA in lockstep with a hand-written scan over ticks that vectorizes all identical stages."""
    from by_hand import petra_scan

    from decentral import PETRA, Pipeline, problem, topology

    stages, ticks, rate, momentum = 18, 1000 if quick else 6000, 0.0025, 0.9
    table.section(
        f"Pipeline: PETRA, tanh MLP of two streams of 32 units, J={stages}, batches of 32, {ticks:,} ticks"
    )
    task = problem.mlp(
        stages, data="clusters", hidden=(32,), activation="tanh", blocks=stages - 2, reversible=True,
        initialization="lecun_normal", batch_size=32,
    )  # fmt: skip
    algorithm = PETRA(optimizer={"kind": "sgd", "learning_rate": rate, "momentum": momentum})
    lock_step = Pipeline(backward=1, reconstruct=0, turn=1)
    beside_scan(
        table, quick, (lock_step, topology.named("path", n=stages), algorithm, task, float(ticks)),
        lambda trace, keys: petra_scan(task, keys[0], ticks, rate, momentum),
        lambda params: params[1]["weight"],
        unit="batches/s", per="turn:head", tolerance=1e-3, at_most=2.0,
    )  # fmt: skip


def optical_features(table: Table, quick: bool) -> None:
    """Compare the speed of optical features, including encoding and camera, with NumPy products on a stored matrix and bits."""
    from sklearn.datasets import load_digits

    from decentral.optical.features import OpticalRandomFeatures

    components, (x, _) = 1024 if quick else 4096, load_digits(return_X_y=True)
    table.section(f"Optical features: {len(x):,} digits, four bits per pixel, to {components:,} features")
    model = OpticalRandomFeatures(components, encoder="thermometer").fit(x)
    bits = np.asarray(model.encoder_.encode(x)).astype(np.float32)
    matrix = np.asarray(model.unit_.rows()).T.copy()
    real, imaginary = matrix.real.copy(), matrix.imag.copy()

    def in_complex() -> np.ndarray:
        field = bits @ matrix
        return field.real**2 + field.imag**2

    def in_real() -> np.ndarray:
        return (bits @ real) ** 2 + (bits @ imaginary) ** 2

    scale = model.exposure_ * np.sqrt(components)
    level = 5.0 / 255 * model.exposure_  # One level of the camera, which saturates at five mean intensities.
    seen = np.minimum(in_real(), 5.0 * model.exposure_) / scale
    if not np.abs(model.transform(x) - seen).max() <= 0.51 * level / scale:
        raise SystemExit(
            "optical features differ from those of the stored matrix by more than the camera's rounding"
        )
    sides = {"ours": lambda: model.transform(x), "complex": in_complex, "real": in_real}
    times = best_times({name: clock(side) for name, side in sides.items()}, 3 if quick else 10)
    table.add(
        "speedup over NumPy, one product with the complex matrix",
        times["complex"] / times["ours"],
        "x",
        at_least=0.5,
    )
    table.add(
        "speedup over NumPy, two products with real and imaginary part", times["real"] / times["ours"], "x"
    )
    table.add("time of OpticalRandomFeatures.transform", 1e3 * times["ours"], "ms")
    table.add("memory of the stored matrix, which decentral does not need", matrix.nbytes / 1e6, "MB")


SIMULATE = """
import decentral as d
cluster = d.Cluster(d.timing.compute.LogNormal(1.0, 0.3), d.Links(latency_s=0.05, bandwidth_bytes_per_s=1e8))
gossip, ring = d.Gossip({{"kind": "sgd", "learning_rate": 0.01}}), d.topology.named("ring", n=64)
result = d.simulate({problem}, ring, gossip, {rest})
assert 0.95e6 < len(result.trace) / {millions} < 1.05e6, len(result.trace)
"""
COMMANDS = {
    "decentral run stragglers": (["-m", "decentral", "run", "stragglers"], 0.5, 0.5),
    "a million events on digits, rendezvous": (
        ["-c", SIMULATE.format(
            problem="d.problem.digits(64, partition='iid', batch_size=8, dtype='float32')",
            rest="d.Rendezvous(), cluster=cluster, stop=4480.0", millions=1,
        )],
        None, 1.8,
    ),
    "five million events on ideal Poisson clocks": (
        ["-c", SIMULATE.format(problem="d.problem.quadratic(64, d=5, dtype='float32')", rest="stop=52000.0", millions=5)],
        None, 1.05,
    ),
}  # fmt: skip
"""Name -> Python's arguments, and the largest allowed ratio to commit 2ec6891 with empty and with warm caches."""


def against_baseline(table: Table, baseline: Path) -> None:
    """Compare the CPU time of whole commands, including imports and compilation, in this checkout and in another one."""
    table.section(f"CPU time of whole commands, here / in {baseline}")
    checkouts = {"here": Path(__file__).resolve().parents[1], "baseline": baseline.resolve()}
    for name, (arguments, *limits) in COMMANDS.items():
        with tempfile.TemporaryDirectory() as folder:

            def run(side: str, arguments=arguments, folder=folder) -> float:
                own = {"PYTHONPATH": str(checkouts[side]), "XDG_CACHE_HOME": f"{folder}/{side}"}
                command = [sys.executable, *arguments]
                before = os.times()
                subprocess.run(command, cwd=folder, env=os.environ | own, capture_output=True, check=True)
                after = os.times()
                return (
                    after.children_user
                    + after.children_system
                    - before.children_user
                    - before.children_system
                )

            sides = {side: lambda side=side, run=run: run(side) for side in checkouts}
            for caches, rounds, at_most in zip(("empty", "warm"), (1, 2), limits, strict=True):
                best = best_times(sides, rounds)
                what = f"{name}, {caches} caches ({best['here']:.1f} s / {best['baseline']:.1f} s)"
                table.add(what, best["here"] / best["baseline"], "x", at_most=at_most)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="use smaller sizes and do not enforce the ratios (under a minute)",
    )
    parser.add_argument("--json", metavar="FILE", help="also write the table to this JSON file")
    parser.add_argument("--cores", type=int, default=1, help="number of cores to use, or 0 for all")
    parser.add_argument("--only", metavar="NAME", help="run only one of: " + ", ".join(MEASUREMENTS))
    parser.add_argument(
        "--baseline", type=Path, metavar="CHECKOUT", help="also time whole commands against another checkout"
    )
    parser.add_argument("--wide", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--memory", help=argparse.SUPPRESS)
    parser.add_argument("--seconds", type=float, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.cores and hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[-options.cores :])
    if options.wide or options.memory:
        seconds = options.seconds
        measured = wide_run(seconds) if options.wide else memory_run(options.memory, seconds)
        print(json.dumps(measured))
        return 0
    import jax

    import decentral

    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    about = {
        "decentral": decentral.__version__,
        "jax": jax.__version__,
        "numpy": np.__version__,
        "python": platform.python_version(),
        "device": jax.devices()[0].device_kind,
        "cores": cores,
        "load": os.getloadavg()[0],
        "mode": "quick" if options.quick else "full",
    }
    print(", ".join(f"{key} {value}" for key, value in about.items()))
    began, table = time.perf_counter(), Table()
    for name, measure in MEASUREMENTS.items():
        if options.only in (None, name):
            measure(table, options.quick)
    if options.baseline:
        against_baseline(table, options.baseline)
    print(f"\n{time.perf_counter() - began:.0f} s", end="")
    print(f"; missed: {'; '.join(table.missed)}" if table.missed else "; all requirements met")
    if options.json:
        with open(options.json, "w", encoding="utf-8") as file:
            json.dump({"about": about, "lines": [asdict(line) for line in table.lines]}, file, indent=1)
    return 1 if table.missed and not options.quick else 0


MEASUREMENTS = {
    "ring": ring,
    "gossip": gossip,
    "timelines": timelines,
    "edge_clocks": edge_clocks,
    "realistic_links": realistic_links,
    "contention": contention,
    "running": running,
    "wide": wide,
    "networks": networks,
    "learned": learned,
    "pipelines": pipelines,
    "optical_features": optical_features,
}

if __name__ == "__main__":
    sys.exit(main())
