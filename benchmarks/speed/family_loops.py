"""Plain SGD on the small models, as a yardstick for the families.

Each loop makes a given number of gradients on ``n`` workers. It evaluates nothing and has none of
a method's own arithmetic, so it is a floor and not an implementation of the method.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from functools import cache, partial

import jax
import numpy as np
import optax

from speed.small_models import (
    BATCH_SIZE,
    CLASSES,
    FEATURES,
    LEARNING_RATE,
    SAMPLES_PER_WORKER,
    initial_params,
    loss,
    random_data,
    torch_module,
)

_data = cache(random_data)
_rng = np.random.default_rng(0)
_ONE_HOT = np.eye(CLASSES, dtype=np.float32)


def _batch(model: str, n: int, workers: int | np.ndarray, shape: tuple[int, ...] = ()) -> list:
    rows = _rng.integers(SAMPLES_PER_WORKER, size=(*shape, BATCH_SIZE))
    return [array[workers, rows] for array in _data(model, n)]


def _linear_step(weights: np.ndarray, x: np.ndarray, labels: np.ndarray) -> None:
    odds = np.exp(x @ weights)
    errors = odds / odds.sum(-1, keepdims=True) - _ONE_HOT[labels]
    weights -= LEARNING_RATE / BATCH_SIZE * (x.swapaxes(-1, -2) @ errors)


def events(n: int, gradients: int) -> None:
    """Run the linear model in NumPy with a queue, and send one message after each gradient."""
    weights = np.zeros((n, FEATURES, CLASSES), np.float32)
    queue = [(0.0, worker, None) for worker in range(n)]
    while gradients:
        now_s, worker, message = heapq.heappop(queue)
        if message is None:
            _linear_step(weights[worker], *_batch("linear", n, worker))
            heapq.heappush(queue, (now_s + _rng.lognormal(), worker, None))
            heapq.heappush(queue, (now_s + _rng.random(), (worker + 1) % n, weights[worker].copy()))
            gradients -= 1
        else:
            weights[worker] = (weights[worker] + message) / 2


def rounds(n: int, gradients: int, cohort: int | None = None) -> None:
    """Run the linear model in NumPy on all workers of a round at once, and average every step."""
    cohort = cohort or n
    weights = np.zeros((cohort, FEATURES, CLASSES), np.float32)
    for _ in range(gradients // cohort):
        _linear_step(weights, *_batch("linear", n, np.arange(cohort)[:, None], (cohort,)))
        weights[:] = weights.mean(0)


@cache
def _jitted_step(model: str) -> Callable:
    gradient = jax.grad(partial(loss, model))
    return jax.jit(lambda x, batch: optax.tree.add_scale(x, -LEARNING_RATE, gradient(x, batch)))


def jax_steps(model: str, n: int, gradients: int) -> None:
    """Call one jitted step per gradient."""
    params = initial_params(model)
    for index in range(gradients):
        params = _jitted_step(model)(params, _batch(model, n, index % n))
    jax.block_until_ready(params)


def torch_steps(model: str, n: int, gradients: int) -> None:
    """Run PyTorch's usual training loop."""
    import torch

    module = torch_module(model)
    optimizer = torch.optim.SGD(module.parameters(), LEARNING_RATE)
    for index in range(gradients):
        x, labels = map(torch.from_numpy, _batch(model, n, index % n))
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(module(x), labels).backward()
        optimizer.step()
