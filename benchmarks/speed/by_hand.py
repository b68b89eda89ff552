"""Hand-written baselines for the benchmarks: a jitted ``lax.scan`` for PETRA, and a learned
optimizer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from decentral._internal.random_keys import Draw
from decentral.optimizer.learned import TIMES, factored_axes
from decentral.problem import pipelined
from decentral.problem.stage_pass import in_order


def petra_scan(
    problem, key, ticks: int, learning_rate: float, momentum: float
) -> Callable[[Any], Any]:
    """Return a jitted function ``run(params) -> params`` that trains with PETRA in lockstep, with
    one update per backward pass.

    In each tick, one ``vmap`` runs the forward passes of all identical blocks and another runs
    their backward passes. Passes for batches that have not arrived yet have no effect. Buffers hold
    the activations and their gradients between stages.

    Args:
        problem: A model with a first stage, identical reversible blocks on two streams,
            and a last stage.
        key: The random key of the worker that draws the batches.
        ticks: The number of ticks.
        learning_rate: The learning rate of SGD.
        momentum: The momentum of SGD.
    """
    problem = pipelined(problem)
    network = problem.model.network
    stages = problem.stages
    first, block, *_, last = network.blocks()
    kinds = [first.name, block.name, last.name]
    n_stages = len(stages)
    stream = jax.random.fold_in(key, int(Draw.GRADIENT))
    inner = jnp.arange(1, n_stages - 1)

    def batch(number):
        step = jnp.maximum(number, 0).astype(jnp.uint32)
        return one(problem.oracles.traced_batches(problem.shards, 0, stream, step)[0])

    def forward(stage):
        return lambda params, x: stage.forward(params, None, x, None).value

    def one(tree):
        return jax.tree.map(lambda leaf: leaf[0], tree)

    def updated(params, velocity, gradient, there):
        def kept(new, old):
            return jnp.where(there.reshape(-1, *(1,) * (new.ndim - 1)), new, old)

        moved = jax.tree.map(lambda v, g: momentum * v + g, velocity, gradient)
        stepped = jax.tree.map(lambda p, v: p - learning_rate * v, params, moved)
        return jax.tree.map(kept, stepped, params), jax.tree.map(kept, moved, velocity)

    def block_backward(params, outputs, output_gradient):
        inputs = block.inverse(params, None, outputs, None)
        gradient, down = jax.vjp(forward(block), params, inputs)[1](output_gradient)
        return gradient, inputs, down

    def tick(carry, t):
        params, velocity, up, down = carry
        below, above = (jax.tree.map(lambda leaf, s=s: leaf[s], up) for s in (slice(None, -1), -1))
        outputs, output_gradients = (jax.tree.map(lambda leaf: leaf[1:], part) for part in down)
        from_first = forward(first)(one(params[kinds[0]]), batch(t)[0])
        from_blocks = jax.vmap(forward(block))(params[kinds[1]], below)
        labels = batch(t - (n_stages - 1))[1]
        gradients = {}
        gradients[kinds[2]], output_gradient = jax.grad(
            lambda p, x: network.prediction_loss(forward(last)(p, x), labels), (0, 1)
        )(one(params[kinds[2]]), above)
        gradients[kinds[1]], inputs, lower = jax.vmap(block_backward)(
            params[kinds[1]], outputs, output_gradients
        )
        samples = batch(t - 2 * (n_stages - 1))[0]
        gradients[kinds[0]] = jax.vjp(lambda p: forward(first)(p, samples), one(params[kinds[0]]))[
            1
        ](jax.tree.map(lambda leaf: leaf[0], down[1]))[0]
        ready = {
            kinds[0]: (t - 2 * (n_stages - 1))[None] >= 0,
            kinds[1]: t - (2 * (n_stages - 1) - inner) >= 0,
            kinds[2]: (t - (n_stages - 1))[None] >= 0,
        }
        for kind in (kinds[0], kinds[2]):
            gradients[kind] = jax.tree.map(lambda leaf: leaf[None], gradients[kind])
        new = {
            kind: updated(params[kind], velocity[kind], gradients[kind], ready[kind])
            for kind in kinds
        }
        up = jax.tree.map(lambda a, b: jnp.concatenate([a[None], b]), from_first, from_blocks)
        down = tuple(
            jax.tree.map(lambda a, b: jnp.concatenate([a, b[None]]), part, end)
            for part, end in ((inputs, above), (lower, output_gradient))
        )
        return ({k: new[k][0] for k in kinds}, {k: new[k][1] for k in kinds}, up, down), None

    @jax.jit
    def run(params):
        groups = zip(kinds, (params[:1], params[1:-1], params[-1:]), strict=True)
        params = {
            kind: jax.tree.map(lambda *leaves: jnp.stack(leaves), *group) for kind, group in groups
        }
        boundary = stages.boundaries[0]
        empty = jax.tree.map(
            lambda leaf: jnp.zeros((n_stages - 1, *leaf.shape), leaf.dtype), boundary
        )
        still = jax.tree.map(jnp.zeros_like, params)
        final, _ = jax.lax.scan(tick, (params, still, empty, (empty, empty)), jnp.arange(ticks))
        return in_order(stages, final[0])

    return run


def learned_optimizer(meta: Any, step_multiplier: float) -> optax.GradientTransformation:
    """Return a direct implementation of small_fc_lopt for one tensor, with 39 stacked features and
    one product per layer.

    Args:
        meta: The meta-parameters.
        step_multiplier: The factor that scales the update.
    """

    def init(x):
        axes = factored_axes(x.shape)
        assert axes is not None  # The tensor has at least two axes.
        factors = [jnp.zeros((*x.shape[:axis], *x.shape[axis + 1 :], 3), x.dtype) for axis in axes]
        return (
            jnp.int32(0),
            jnp.zeros((*x.shape, 3), x.dtype),
            jnp.zeros((*x.shape, 1), x.dtype),
            factors,
        )

    def decay(bases, offsets):
        return 1 - (1 - jnp.asarray(bases, offsets.dtype)) * jnp.exp(10 * offsets)

    def update(g, state, x):
        count, m, v, factors = state
        axes, g = factored_axes(x.shape), g[..., None]
        b = decay([0.9, 0.99, 0.999], meta.momentum_decays)
        m = b * m + (1 - b) * g
        b = jnp.clip(decay([0.999], meta.rms_decays), 0, 1)
        v = b * v + (1 - b) * g**2
        b = jnp.clip(decay([0.9, 0.99, 0.999], meta.adafactor_decays), 0, 1)
        factors = [
            b * f + (1 - b) * (g**2 + 1e-30).mean(axis)
            for f, axis in zip(factors, axes, strict=True)
        ]
        row, column = (jnp.expand_dims(f, axis) for f, axis in zip(factors, axes, strict=True))
        share = row / (row.mean(axes[1], keepdims=True) + 1e-9)
        factor = jax.lax.rsqrt(jnp.maximum(share, 1e-9)) * jax.lax.rsqrt(jnp.maximum(column, 1e-9))
        row, column = jnp.broadcast_to(row, m.shape), jnp.broadcast_to(column, m.shape)
        inverse = jax.lax.rsqrt(v + 1e-6)
        roots = [jax.lax.rsqrt(one + 1e-8) for one in (row, column)]
        seen = [
            g,
            x[..., None],
            m,
            v,
            m * inverse,
            inverse,
            g * factor,
            row,
            column,
            *roots,
            m * factor,
        ]
        seen = jnp.concatenate(seen, axis=-1)
        seen *= jax.lax.rsqrt(1e-5 + (seen**2).mean(range(x.ndim), keepdims=True))
        times = jnp.tanh(count / jnp.asarray(TIMES, x.dtype) - 1)
        values = jnp.concatenate([seen, jnp.broadcast_to(times, (*x.shape, len(TIMES)))], axis=-1)
        for weight, bias in meta.layers[:-1]:
            values = jax.nn.relu(values @ weight + bias)
        values = values @ meta.layers[-1][0] + meta.layers[-1][1]
        step = -values[..., 0] * jnp.exp(values[..., 1] * 0.001) * step_multiplier
        return step, (count + 1, m, v, factors)

    return optax.GradientTransformation(init, update)
