"""Ringleader ASGD: a server with the gradients of all workers, so that the fast ones do not count more."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from decentral.algorithm.base import WithOptimizer, choose, fill, pytree, static
from decentral.errors import InvalidInput
from decentral.protocol.base import Environment, Requirements


class PulledState(NamedTuple):
    """``x``: the server's parameters as they were; ``gradient``: the sum of ``number`` that were taken there."""

    x: Any
    gradient: Any
    number: Any


class GradientSums(NamedTuple):
    """Of each worker: the ``sum`` of its gradients, ``(n, ...)``, and their ``number``, ``(n,)``."""

    sum: Any
    number: Any


class LeaderState(NamedTuple):
    """``x``, ``optimizer``; ``table``: of this round, ``later``: of the next; ``left``: ``(n,)``, who may make a step."""

    x: Any
    optimizer: Any
    table: GradientSums
    later: GradientSums
    left: Any


@pytree
class Ringleader(WithOptimizer):
    r"""Asynchronous SGD whose steps are along the mean over the workers of each one's mean gradient.

    .. math:: x \leftarrow x - \gamma\, \frac1n \sum_i \frac1{b_i} \sum_{j \le b_i} g_i^j

    A round begins by waiting until everyone's gradient is there; fast workers go on at the same parameters, and theirs are
    averaged. Then every worker makes one step, when its next gradient comes (the last of the first phase at once), and only then
    gets new parameters; what it sends after that counts in the next round.

    So no gradient is thrown away, none is older than 2 n - 2 steps, and the optimum is that of the mean objective however fast
    the workers are. The server keeps 2 n gradients. Workers wait for its answers; with the protocol's ``overlap`` their
    gradients are older than the paper's.

    Args:
        optimizer: the server's; its learning rate must be given.
        workers: n; filled in.

    References:
        Maranjyan, Richtárik: Ringleader ASGD: the first asynchronous SGD with optimal time complexity under data heterogeneity,
        ICLR 2026, arXiv:2509.22860 (algorithm 1 read in a replication by others; the bound on delays in summaries).
    """

    workers: int | None = static(default=None)

    def requirements(self, environment: Environment) -> Requirements:
        """A server, after every gradient."""
        return Requirements(patterns=("sync",), one_server=True)

    def resolve(self, problem: Any, environment: Environment | None) -> Ringleader:
        if self.workers not in (None, problem.n_workers):
            raise InvalidInput("algorithm.workers", self.workers, f"{problem.n_workers}, or nothing")
        return fill(super().resolve(problem, environment), workers=problem.n_workers)

    def init(self, params, key) -> PulledState:
        return PulledState(params, jax.tree.map(jnp.zeros_like, params), jnp.zeros((), jnp.int32))

    def update(self, state, gradient, key):
        return PulledState(state.x, jax.tree.map(jnp.add, state.gradient, gradient), state.number + 1)

    def message(self, state, local, key):
        return (state.gradient, state.number, local.worker), self.init(state.x, key)

    def receive(self, state, message, mine, weight):
        x, stepped = message
        return state._replace(x=choose(stepped, x, state.x))

    def init_server(self, params, key) -> LeaderState:
        n = self.workers
        sums = jax.tree.map(lambda leaf: jnp.zeros((n, *leaf.shape), leaf.dtype), params)
        none = GradientSums(sums, jnp.zeros(n, jnp.int32))
        optimizer = self.optimizer.transformation().init(params)
        return LeaderState(params, optimizer, none, none, jnp.zeros(n, bool))

    def serve(self, server, message, key) -> tuple[LeaderState, Any]:
        gradient, number, worker = message
        gathers = ~server.left.any()  # until everyone's is there nobody may make a step
        counts = gathers | server.left[worker]

        def added(table: GradientSums, here) -> GradientSums:
            sums = jax.tree.map(lambda s, g: s.at[worker].add(jnp.where(here, g, 0)), table.sum, gradient)
            return GradientSums(sums, table.number.at[worker].add(here * number))

        table, later = added(server.table, counts), added(server.later, ~counts)
        steps = counts & (table.number > 0).all()

        def mean(total):
            each = jnp.maximum(table.number, 1).astype(total.dtype)
            return (total / each.reshape(-1, *(1,) * (total.ndim - 1))).mean(0)

        moved = self.optimizer.descend(server.x, jax.tree.map(mean, table.sum), server.optimizer)
        x, optimizer = choose(steps, moved, (server.x, server.optimizer))
        left = jnp.where(steps, (server.left | gathers).at[worker].set(False), server.left)
        over = steps & ~left.any()
        table, later = choose(over, (later, jax.tree.map(jnp.zeros_like, later)), (table, later))
        return LeaderState(x, optimizer, table, later, left), (x, steps)
