"""The wall time of one gradient on this machine."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp

from decentral._internal import ranks
from decentral._internal.pytrees import PyTree
from decentral.model.training import ModelProblem
from decentral.problem.base import Problem

MIN_REPEATS = 3
MAX_REPEATS = 50
TIMING_S = 0.5
"""The time after which timing ends, within the limits on the number of repeats."""


def measured_gradient_s(problem: Problem) -> float:
    """Return the median wall time of worker 0's gradient on rank 0's default device.

    It is stored on the problem, so that all algorithms that are compared on it get the same time
    until its code changes.
    """
    times_s = vars(problem).setdefault("_gradient_times_s", {})
    if problem.digest not in times_s:
        time_s = _median_time_s(_first_gradient(problem))
        times_s[problem.digest] = ranks.broadcast(time_s, "the timing of a gradient")
    return times_s[problem.digest]


def _first_gradient(problem: Problem) -> Callable[[], PyTree]:
    params = problem.initial(jax.random.key(0))
    if isinstance(problem, ModelProblem):
        batches, key = problem.batch(0, 0)
        (device,) = jnp.zeros(()).devices()
        params, state, key = jax.device_put((params, problem.model.initial_state(), key), device)
        return partial(problem.model.gradient, params, state, batches, key, device)
    arguments = params, problem.shards, jnp.int32(0), jax.random.key(0), jnp.uint32(0)
    return partial(jax.jit(problem.gradient), *jax.device_put(arguments))


def _median_time_s(compute: Callable[[], PyTree]) -> float:
    jax.block_until_ready(compute())  # The first call compiles.
    times_s = []
    while len(times_s) < MIN_REPEATS or (len(times_s) < MAX_REPEATS and sum(times_s) < TIMING_S):
        began = time.perf_counter()
        jax.block_until_ready(compute())
        times_s.append(time.perf_counter() - began)
    return statistics.median(times_s)
