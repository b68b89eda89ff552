"""The base class of methods that compute gradients during their all-reduces."""

from __future__ import annotations

import jax
import jax.numpy as jnp

from decentral._internal.pytrees import PyTree
from decentral.algorithm.base import OptimizedT, WithOptimizer, pytree
from decentral.protocol.environment import Environment
from decentral.protocol.requirements import Requirements


@pytree
class Overlapping(WithOptimizer[OptimizedT]):
    """The base class of algorithms that compute gradients during their all-reduces.

    A subclass defines ``reduce``, which applies the result of an all-reduce. All workers train one
    global model with one optimizer state, which is sharded over the workers.
    """

    def update(self, state: OptimizedT, gradient: PyTree, key: jax.Array) -> OptimizedT:
        return self.reduce(state, gradient, jnp.asarray(1), key)

    def requirements(self, environment: Environment) -> Requirements:
        """Ask for all-reduces that overlap with computation.

        There is a single global model, and its gradients are all-reduced while the next
        ones are computed.
        """
        return Requirements(patterns=("batches",), reductions_per_update=self.events_per_update)


def together(mean, count, other_mean, other_count):
    """Merge the means of two groups of gradients, and return the overall mean and count."""
    other_count = jnp.asarray(other_count, jnp.int32)
    total = count + other_count
    share = jnp.asarray(other_count, float) / total

    def weighted(a, b):
        part = share.astype(a.dtype)
        # Adding zeros would erase the negative zeros that mark a missing gradient.
        return jnp.where(count == 0, b, (1 - part) * a + part * b)

    return jax.tree.map(weighted, mean, other_mean), total
