"""A hand-written baseline: A2CiD2 on neural networks as a Python loop over jitted steps."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral import A2CiD2, Trace
from decentral._internal.pytrees import PyTree
from decentral._internal.random_keys import Draw
from decentral.model.training import ModelProblem
from decentral.problem.sampling import batch_indices


class NetworkLoop:
    """A timer of the loop, which keeps the final ``states``.

    A worker's state is ``(x, x_tilde, optimizer state)``. The rows of the mini-batches are drawn
    before timing starts.
    """

    def __init__(
        self, trace: Trace, problem: ModelProblem, algorithm: A2CiD2, keys: jax.Array
    ) -> None:
        self.problem = problem
        self.algorithm = algorithm
        self.optimizer = algorithm.optimizer.transformation()
        self.samples = [np.asarray(leaf[0]) for leaf in problem.shards["samples"]]
        self.events = _events(trace)
        self.batches = _batches(self.events, problem, keys)
        self.initial_key = jax.random.fold_in(
            jax.random.key(trace.seed_runs[0].seed or 0), int(Draw.INITIAL_POINT)
        )
        self.gradient_step = jax.jit(self._gradient_step, donate_argnums=0)
        self.exchange = jax.jit(self._exchange, donate_argnums=(0, 1))
        self.states: list[PyTree] = []

    def __call__(self) -> float:
        states = jax.block_until_ready(
            [self._initial_state() for _ in range(self.problem.n_workers)]
        )
        batches = iter(self.batches)
        start_s = time.perf_counter()
        for worker, dt, peer, peer_dt in self.events:
            if peer is None:
                rows = next(batches)
                batch = [leaf[rows] for leaf in self.samples]
                states[worker] = self.gradient_step(states[worker], batch, dt)
            else:
                states[worker], states[peer] = self.exchange(
                    states[worker], states[peer], dt, peer_dt
                )
        jax.block_until_ready(states)
        elapsed_s = time.perf_counter() - start_s
        self.states = states
        return elapsed_s

    def _initial_state(self) -> PyTree:
        params = self.problem.initial(self.initial_key)
        # Donated arrays must not share their buffers.
        return jax.tree.map(jnp.array, (params, params, self.optimizer.init(params)))

    def _flow(self, state: PyTree, dt: jax.Array) -> PyTree:
        x, x_tilde, optimizer_state = state
        decay = jnp.exp(-2.0 * self.algorithm.eta * dt)
        middle = jax.tree.map(lambda a, b: (a + b) / 2, x, x_tilde)
        offset = jax.tree.map(lambda a, b: (a - b) / 2 * decay, x, x_tilde)
        return optax.tree.add(middle, offset), optax.tree.sub(middle, offset), optimizer_state

    def _gradient_step(self, state: PyTree, batch: PyTree, dt: jax.Array) -> PyTree:
        x, x_tilde, optimizer_state = self._flow(state, dt)
        network = self.problem.model.network
        gradient = jax.grad(lambda params: network.loss(params, None, batch, None)[0])(x)
        updates, optimizer_state = self.optimizer.update(gradient, optimizer_state, x)
        return (
            optax.apply_updates(x, updates),
            optax.apply_updates(x_tilde, updates),
            optimizer_state,
        )

    def _exchange(
        self, first: PyTree, second: PyTree, first_dt: jax.Array, second_dt: jax.Array
    ) -> tuple[PyTree, PyTree]:
        first = self._flow(first, first_dt)
        second = self._flow(second, second_dt)
        gap = optax.tree.sub(first[0], second[0])

        def moved(state: PyTree, sign: float) -> PyTree:
            x, x_tilde, optimizer_state = state
            x = optax.tree.add_scale(x, sign * self.algorithm.alpha, gap)
            x_tilde = optax.tree.add_scale(x_tilde, sign * self.algorithm.alpha_tilde, gap)
            return x, x_tilde, optimizer_state

        return moved(first, -1.0), moved(second, 1.0)


class _Event(NamedTuple):
    """A gradient, or an exchange with a peer.

    ``dt`` is the time since a worker's previous event.
    """

    worker: int
    dt: np.float32
    peer: int | None = None
    peer_dt: np.float32 | None = None


def _events(trace: Trace) -> list[_Event]:
    last_s = np.zeros(trace.n_workers)
    events = []
    operands = trace.operands[:, :2].tolist()
    for time_s, code, (worker, peer) in zip(trace.time_s, trace.op, operands, strict=True):
        dt = np.float32(time_s - last_s[worker])
        last_s[worker] = time_s
        if trace.ops[code].name == "gradient":
            events.append(_Event(worker, dt))
        else:
            events.append(_Event(worker, dt, peer, np.float32(time_s - last_s[peer])))
            last_s[peer] = time_s
    return events


def _batches(events: Sequence[_Event], problem: ModelProblem, keys: jax.Array) -> np.ndarray:
    """Return the rows that the simulator draws for each gradient,
    shape ``(gradients, batch size)``.
    """
    workers = np.array([event.worker for event in events if event.peer is None], np.int32)
    steps = np.empty(len(workers), np.uint32)
    for worker in range(problem.n_workers):
        positions = np.flatnonzero(workers == worker)
        steps[positions] = np.arange(len(positions))

    def rows(worker: jax.Array, step: jax.Array) -> jax.Array:
        key = jax.random.fold_in(keys[worker], int(Draw.GRADIENT))
        return batch_indices(
            problem.sampling, problem.batch_size, key, step, problem.shards["count"][0]
        )

    return np.asarray(jax.jit(jax.vmap(rows))(workers, steps))
