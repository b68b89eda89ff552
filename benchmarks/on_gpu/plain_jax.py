"""Local steps of the built-in networks in plain JAX, on one fixed batch and without any exchange.

A simulation does more than that, so these times are a bound and not a rival.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import optax

from on_gpu.simulated import jax_problem
from on_gpu.turns import Stopwatch
from on_gpu.workloads import Workload


def measure(workload: Workload, *, is_vectorized: bool) -> Stopwatch:
    """Time one worker, or all workers that compute at once under ``vmap``."""
    stopwatch = Stopwatch()
    with tempfile.TemporaryDirectory() as folder:
        problem = jax_problem(workload, Path(folder))
        (batch,), key = problem.batch(0, 0)
    model = problem.model
    batches = jax.tree.map(lambda leaf: jnp.asarray(leaf[None]), model.as_input(batch))
    settings = workload.optimizer
    if settings["kind"] == "adamw":
        optimizer = optax.adamw(settings["learning_rate"])
    else:
        optimizer = optax.chain(
            optax.add_decayed_weights(settings.get("weight_decay", 0.0)),
            optax.sgd(settings["learning_rate"], settings.get("momentum")),
        )

    def start(key, batches):
        params = model.initial_params(key)
        return params, model.initial_state(), optimizer.init(params), key, batches

    def step(params, state, moments, key, batches):
        key, draw = jax.random.split(key)
        _, gradient, state = model.traced_gradient(params, state, batches, draw, None)
        updates, moments = optimizer.update(gradient, moments, params)
        return optax.apply_updates(params, updates), state, moments, key, batches

    width = 1
    if is_vectorized:
        width = workload.sampled_clients if workload.method == "fedavg" else workload.workers
        start, step = jax.vmap(start, (0, None)), jax.vmap(step)
        key = jax.random.split(key, width)
    workers = jax.jit(start)(key, batches)
    step = jax.jit(step, donate_argnums=range(len(workers)))

    def section() -> int:
        nonlocal workers
        calls = -(-workload.gradients // width)
        for _ in range(calls):
            workers = step(*workers)
        jax.block_until_ready(workers)
        return calls * width

    stopwatch.run(section)
    return stopwatch
