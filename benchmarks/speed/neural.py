"""The speed of training neural networks, with gossip and in a pipeline."""

from __future__ import annotations

import jax
import numpy as np

import decentral
from decentral import A2CiD2, Record, StopAtTime, topology
from decentral._internal.random_keys import Draw
from decentral.simulation.environment import environment_of
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from speed.by_hand import petra_scan
from speed.measuring import Stopwatch, best_times, check_same_state
from speed.network_loop import NetworkLoop
from speed.table import Table
from speed.workloads import SGD, Replay, poisson_trace


def networks(table: Table, quick: bool) -> None:
    """Compare the simulator with a Python loop over jitted steps, with a neural network
    on every worker.
    """
    n = 64
    time_s = 30.0 if quick else 60.0
    table.section(
        "Networks: MLP 64-32-10 on shared digits, batches of 8, shuffled, A2CiD2 with momentum "
        f"0.9, ring n={n}, float32"
    )
    problem = decentral.problem.mlp(n, partition="shared", batch_size=8, sampling="shuffle")
    algorithm = A2CiD2({**SGD, "momentum": 0.9})
    trace, environment = poisson_trace(n, time_s, algorithm)
    simulation = Simulation(replay_setup(trace, problem, algorithm, environment=environment))

    replay = Replay(trace, problem, algorithm, environment, record=Record(count=1))
    loop = NetworkLoop(trace, problem, simulation.algorithms[0], simulation.layout.context.keys)
    loop()  # Compile.
    best_s = best_times({"replay": replay, "loop": loop}, 2 if quick else 5)
    loop_weights = np.stack([x[0]["weight"] for x, _, _ in loop.states])
    check_same_state("networks", replay.result.final.algorithm.x[0]["weight"], loop_weights, 1e-3)

    table.add("simulate", len(trace) / best_s["replay"], "events/s")
    table.add("Python loop over jitted per-worker steps", len(trace) / best_s["loop"], "events/s")
    table.add(
        "speedup of simulate over the loop", best_s["loop"] / best_s["replay"], "", at_least=5.0
    )


def pipelines(table: Table, quick: bool) -> None:
    """Compare PETRA in lockstep with a hand-written scan over ticks that vectorizes all
    identical stages.
    """
    stages = 18
    ticks = 1000 if quick else 6000
    learning_rate = 0.0025
    momentum = 0.9
    table.section(
        f"Pipeline: PETRA, tanh MLP of two streams of 32 units, J={stages}, batches of "
        f"32, {ticks:,} ticks"
    )
    problem = decentral.problem.mlp(
        stages,
        data="clusters",
        hidden=(32,),
        activation="tanh",
        blocks=stages - 2,
        reversible=True,
        initialization="lecun_normal",
        batch_size=32,
    )
    algorithm = decentral.PETRA(
        {"kind": "sgd", "learning_rate": learning_rate, "momentum": momentum}
    )
    lockstep = decentral.Pipeline(forward=1, backward=1, reconstruct=0, turn=1)
    environment = environment_of(lockstep, topology.named("path", n=stages), algorithm, problem)
    generate = Stopwatch(lockstep.timeline, environment, StopAtTime(float(ticks)), 0)
    generate()  # Warm up, as for the other timings.
    timeline_s = generate()
    trace = generate.result

    keys = Simulation(
        replay_setup(trace, problem, algorithm, environment=environment)
    ).layout.context.keys
    initial_params = problem.initial(jax.random.fold_in(jax.random.key(0), int(Draw.INITIAL_POINT)))
    run_scan = petra_scan(problem, keys[0], ticks, learning_rate, momentum)
    scan = Stopwatch(lambda: jax.block_until_ready(run_scan(initial_params)))
    scan()  # Compile.
    replay = Replay(trace, problem, algorithm, environment)

    def batch_and_run() -> float:
        run_s = replay()
        return run_s + replay.result.wall_s["plan"]

    best_s = best_times({"executor": batch_and_run, "scan": scan}, 2 if quick else 5)
    weights = np.asarray(replay.result.model()[1]["weight"])
    scan_weights = np.asarray(scan.result[1]["weight"])
    check_same_state("by hand", weights[None], scan_weights[None], 1e-3)

    batches = trace.counts["turn:head"]
    total_s = timeline_s + best_s["executor"]
    table.add("timeline, batching and run", batches / total_s, "batches/s")
    table.add("hand-written scan", batches / best_s["scan"], "batches/s")
    table.add("total time / hand-written scan", total_s / best_s["scan"], "")
    # The protocol runs in Python, whose cost per event is bounded by the ratios of the
    # timelines section.
    ratio = best_s["executor"] / best_s["scan"]
    table.add("time of batching and run / hand-written scan", ratio, "", at_most=2.0)
