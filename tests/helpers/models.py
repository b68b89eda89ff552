"""A small JAX network with BatchNorm and dropout, and its data."""

import jax
import jax.numpy as jnp
import numpy as np

from decentral import Problem

WIDTH, MOMENTUM = 4, 0.9


def data(samples: int = 96, seed: int = 0) -> dict[str, np.ndarray]:
    """Return a regression task whose inputs are far from normalized, so that wrong statistics
    show in the loss.
    """
    x = np.random.default_rng(seed).normal(size=(samples, 3)) * 3 + 5
    return {"x": x, "y": (x[:, 0] - x[:, 1]) / 4}


def parameters(width: int = WIDTH) -> dict[str, np.ndarray]:
    return {
        "hidden": np.cos(np.arange(3.0 * width)).reshape(3, width),
        "head": np.sin(np.arange(1.0 * width)) / width,
    }


def statistics(width: int = WIDTH) -> dict[str, np.ndarray]:
    return {"mean": np.zeros(width), "variance": np.ones(width), "batches": np.int32(0)}


def loss(params, state, batch, key):
    hidden = batch["x"] @ params["hidden"]
    mean, variance = hidden.mean(0), hidden.var(0)
    kept = jax.random.bernoulli(key, jnp.float32(0.9), hidden.shape)
    hidden = jnp.where(kept, (hidden - mean) / jnp.sqrt(variance + 1e-5) / 0.9, 0)
    state = {
        "mean": MOMENTUM * state["mean"] + (1 - MOMENTUM) * mean,
        "variance": MOMENTUM * state["variance"] + (1 - MOMENTUM) * variance,
        "batches": state["batches"] + 1,
    }
    return jnp.mean((hidden @ params["head"] - batch["y"]) ** 2), state


def evaluate(params, state, batch):
    hidden = (batch["x"] @ params["hidden"] - state["mean"]) / jnp.sqrt(state["variance"] + 1e-5)
    error = hidden @ params["head"] - batch["y"]
    return {"loss": jnp.mean(error**2), "absolute_error": jnp.mean(jnp.abs(error))}


def network(n: int, width: int = WIDTH, **options):
    """Return the problem of training the network on ``n`` workers."""
    defaults = {
        "state": statistics(width),
        "evaluate": evaluate,
        "batch_size": 8,
        "validation": data(32, seed=1),
    }
    return Problem.from_loss(loss, parameters(width), data(), n=n, **defaults | options)
