"""Random keys in the states of optimizers that add noise."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral.arrays import unwrap_keys


def noisy_sgd(
    learning_rate: Any, eta: float = 0.01, gamma: float = 0.55, key: int = 0
) -> optax.GradientTransformation:
    """Return ``optax.noisy_sgd`` with its random key stored as an integer array, so that it can be part of a worker's state."""
    noisy = optax.noisy_sgd(learning_rate, eta, gamma, key)
    return optax.GradientTransformation(
        lambda params: own_noise(noisy.init(params), jax.random.key(key)), noisy.update
    )


def own_noise(state: Any, key: jax.Array) -> Any:
    """Give a worker's optimizers their own random keys for gradient noise, and return the worker's new state.

    An optimizer such as ``optax.noisy_sgd`` stores a random key in its state. All workers would otherwise start with the same
    key, and add the same noise. The new keys are derived from the old ones and from the worker's ``key``.
    """

    def is_noise(node: Any) -> bool:
        return isinstance(node, optax.AddNoiseState)

    def owned(node: Any) -> Any:
        if not is_noise(node):
            return node
        given = unwrap_keys(node.rng_key)
        seeds = given.reshape(-1, given.shape[-1])[:, -1]  # A pipeline has one key per stage.
        seeds += jnp.arange(seeds.size, dtype=seeds.dtype)
        keys = jax.vmap(lambda seed: jax.random.key_data(jax.random.fold_in(key, seed)))(seeds)
        return node._replace(rng_key=keys.reshape(given.shape))

    return jax.tree.map(owned, state, is_leaf=is_noise)
