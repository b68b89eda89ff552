"""Networks of a usual size against the loops that researchers write for them, in CPU time per
additional gradient.
"""

from __future__ import annotations

import heapq
import importlib.util
import itertools
import tempfile
import time
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax

import decentral
from speed.loop_settings import (
    BATCH_SIZE,
    LATENCY_S,
    LEARNING_RATE,
    MOMENTUM,
    SAMPLES,
    SPEEDS,
    WORKERS,
)
from speed.measuring import best_times
from speed.table import Table

SGD = {"kind": "sgd", "learning_rate": LEARNING_RATE, "momentum": MOMENTUM}

Job = Callable[[int], object]
"""A function that makes a given number of gradients per worker."""


def on_a_cluster(table: Table, quick: bool) -> None:
    """Compare both executors with a loop that has unequal workers, stale gradients and
    exchanges in flight.
    """
    if quick:
        return
    table.section(
        f"CPU time per additional gradient / that of a loop, ring of {WORKERS} unequal workers "
        "with delays. * marks the automatic choice of the executor"
    )
    data = _images()
    cluster = decentral.Cluster(speeds=SPEEDS, links=decentral.Links(latency_s=LATENCY_S))
    models = {}
    for width, steps in ((16, 200), (48, 150), (128, 100), (1280, 15)):
        params = _mlp_params(width)
        problem = decentral.Problem.from_loss(
            _mlp_loss, params, data, n=WORKERS, batch_size=BATCH_SIZE
        )
        models[f"MLP of {problem.n_parameters:,}"] = (problem, _mlp_loss, params, steps)
    models["CNN"] = (*_cnn(data), 10)
    for name, (problem, loss, params, steps) in models.items():
        for method in (decentral.Gossip(SGD), decentral.A2CiD2(SGD)):
            loop = _delayed_events(
                loss, params, data, is_accelerated=isinstance(method, decentral.A2CiD2)
            )
            loop_s = _gradient_s(loop, steps)
            chosen = _simulation(problem, method, cluster=cluster)(2)
            for executor in ("batched", "sequential"):
                ours_s = _gradient_s(
                    _simulation(problem, method, cluster=cluster, executor=executor), steps
                )
                mark = "*" if executor == chosen else ""
                title = (
                    f"{name}, {type(method).__name__}, {executor}{mark} (loop: "
                    f"{1e3 * loop_s:.2f} ms)"
                )
                table.add(title, ours_s / loop_s, "x")


def pytorch(table: Table, quick: bool) -> None:
    """Compare A2CiD2 on a 784-128-10 MLP in PyTorch with a loop that uses only PyTorch."""
    if quick or importlib.util.find_spec("torch") is None:
        return
    from speed import pytorch_loop

    table.section("The same for a PyTorch model")
    data = _images()
    module = pytorch_loop.mlp()
    problem = decentral.Problem.from_torch(module, data, n=WORKERS, batch_size=BATCH_SIZE)
    cluster = decentral.Cluster(speeds=SPEEDS, links=decentral.Links(latency_s=LATENCY_S))
    ours = _simulation(problem, decentral.A2CiD2(SGD), cluster=cluster)
    loop_s = _gradient_s(partial(pytorch_loop.a2cid2, module, data), 100)
    table.add(f"MLP, A2CiD2 (loop: {1e3 * loop_s:.2f} ms)", _gradient_s(ours, 100) / loop_s, "x")


def another_latency(table: Table, quick: bool) -> None:
    """Time a small run whose cluster or stop has changed, as in a notebook."""
    if quick:
        return
    table.section("CPU time of a call with one change / that of the same call again")
    problem = decentral.problem.digits(n=WORKERS, batch_size=8, l2=0.01, dtype="float32")

    def cpu_s(latency_s=LATENCY_S, speeds=SPEEDS, stop=100.0) -> float:
        cluster = decentral.Cluster(speeds=speeds, links=decentral.Links(latency_s=latency_s))
        options = {"seeds": 3, "record": decentral.Record(workers=0)}
        start_s = time.process_time()
        decentral.simulate(
            problem, "ring", decentral.A2CiD2(0.1), cluster=cluster, stop=stop, **options
        )
        return time.process_time() - start_s

    # The usual cache on disk would hide a compilation that an earlier benchmark has made.
    with tempfile.TemporaryDirectory() as folder:
        decentral.enable_compilation_cache(folder)
        cpu_s()
        again_s = cpu_s()
        changed_s = {
            "another latency": cpu_s(latency_s=4 * LATENCY_S),
            "other speeds": cpu_s(speeds=tuple(np.linspace(0.9, 1.1, WORKERS).tolist())),
            "another stop": cpu_s(stop=80.0),
        }
    for change, time_s in changed_s.items():
        table.add(f"A2CiD2 on the digits, {change}", time_s / again_s, "x", at_most=1.5)


def _images() -> tuple[np.ndarray, np.ndarray]:
    generator = np.random.default_rng(0)
    images = generator.standard_normal((SAMPLES, 28, 28, 1), np.float32)
    return images, generator.integers(10, size=SAMPLES).astype(np.int32)


def _mlp_params(width: int) -> list[np.ndarray]:
    generator = np.random.default_rng(1)
    shapes = [(784, width), (width,), (width, 10), (10,)]
    return [0.03 * generator.normal(size=shape).astype(np.float32) for shape in shapes]


def _cnn(data):
    """Return the built-in CNN as a problem, and its loss and initial parameters for a loop."""
    network = decentral.problem.ConvNet(data[0].shape[1:], classes=10)
    key = jax.random.key(0)

    def loss(params, batch):
        return network.loss(params, network.initial_state(), batch, key)[0]

    problem = decentral.problem.image_classifier(WORKERS, data=data, batch_size=BATCH_SIZE)
    return problem, loss, network.init(key)


def _mlp_loss(params, batch):
    images, labels = batch
    hidden = jax.nn.relu(images.reshape(len(images), -1) @ params[0] + params[1])
    return optax.softmax_cross_entropy_with_integer_labels(
        hidden @ params[2] + params[3], labels
    ).mean()


def _gradient_s(job: Job, steps: int) -> float:
    """Return the CPU seconds per gradient by which a long run exceeds a short one, which leaves
    out compilation.
    """

    def cpu_s(count: int) -> float:
        start_s = time.process_time()
        jax.block_until_ready(job(count))
        return time.process_time() - start_s

    few_steps = steps // 5
    best_s = best_times({count: partial(cpu_s, count) for count in (few_steps, steps)}, 2)
    return (best_s[steps] - best_s[few_steps]) / (WORKERS * (steps - few_steps))


def _simulation(problem: decentral.Problem, algorithm: decentral.Algorithm, **options) -> Job:
    """Return a job that also returns the name of its executor."""

    def run(steps: int) -> str:
        stop = decentral.StopAtGradients(WORKERS * steps)
        record = decentral.Record(count=1, evaluate=False)
        return decentral.simulate(
            problem, "ring", algorithm, stop=stop, record=record, **options
        ).info["executor"]

    return run


def _delayed_events(loss, params, data, *, is_accelerated: bool) -> Job:
    """Return gossip on a ring with a queue, in which gradients and messages take time.

    A worker's ``points`` are its model and, with A2CiD2, its momentum variable.
    """
    optimizer = optax.sgd(LEARNING_RATE, MOMENTUM)

    @jax.jit
    def flow(points, elapsed_s):
        if not is_accelerated:
            return points
        gap = optax.tree.sub(*points)
        share = -jnp.expm1(-0.28 * elapsed_s) / 2
        return [
            optax.tree.add_scale(points[0], -share, gap),
            optax.tree.add_scale(points[1], share, gap),
        ]

    @jax.jit
    def gradient_step(points, elapsed_s, state, stale, batch):
        updates, state = optimizer.update(jax.grad(loss)(stale, batch), state)
        return [optax.apply_updates(point, updates) for point in flow(points, elapsed_s)], state

    @jax.jit
    def average(points, elapsed_s, mine, theirs):
        gap = optax.tree.sub(theirs, mine)
        return [optax.tree.add_scale(point, 0.5, gap) for point in flow(points, elapsed_s)]

    def run(steps: int):
        generator = np.random.default_rng(0)
        points = [jax.device_put([params] * (1 + is_accelerated))] * WORKERS
        states = [optimizer.init(params)] * WORKERS
        written_s = [0.0] * WORKERS
        queue = []
        tie_breaker = itertools.count()
        now_s = 0.0

        def schedule(delay_s, *call):
            heapq.heappush(queue, (now_s + delay_s, next(tie_breaker), partial(*call)))

        def advance_clock(worker):
            elapsed_s = now_s - written_s[worker]
            written_s[worker] = now_s
            return elapsed_s

        def finish_gradient(worker, stale):
            rows = generator.integers(SAMPLES, size=BATCH_SIZE)
            batch = tuple(array[rows] for array in data)
            points[worker], states[worker] = gradient_step(
                points[worker], advance_clock(worker), states[worker], stale, batch
            )
            schedule(1 / SPEEDS[worker], finish_gradient, worker, points[worker][0])

        def start_exchange(edge):
            if is_accelerated:
                for worker in edge:
                    points[worker] = flow(points[worker], advance_clock(worker))
            for worker, peer in itertools.permutations(edge):
                schedule(LATENCY_S, receive, worker, points[worker][0], points[peer][0])
            schedule(generator.exponential(2), start_exchange, edge)

        def receive(worker, mine, theirs):
            points[worker] = average(points[worker], advance_clock(worker), mine, theirs)

        for worker in range(WORKERS):
            schedule(1 / SPEEDS[worker], finish_gradient, worker, points[worker][0])
            schedule(generator.exponential(2), start_exchange, (worker, (worker + 1) % WORKERS))
        while now_s < steps:  # The mean speed is one gradient per second.
            now_s, _, handle = heapq.heappop(queue)
            handle()
        return points

    return run
