"""The speed of the learned optimizer."""

from __future__ import annotations

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax

from decentral._internal.pytrees import PyTree
from decentral.optimizer.learned import learned as learned_transformation
from decentral.optimizer.meta_parameters import initial_meta_parameters
from speed.by_hand import learned_optimizer
from speed.measuring import Stopwatch, best_times, check_same_state
from speed.table import Table

OPTIMIZERS = {
    "learned": lambda meta: learned_transformation(meta, step_multiplier=0.001),
    "direct implementation": lambda meta: learned_optimizer(meta, 0.001),
    "Adam": lambda meta: optax.adam(0.001),
}
"""Functions that build an optimizer from meta-parameters."""


def _step_timer(
    name: str, meta: PyTree, initial_params: jax.Array, gradient: jax.Array
) -> Stopwatch:
    """Return a timer of an optimizer's next step, whose result is the new parameters."""
    build_optimizer = OPTIMIZERS[name]
    params = jnp.copy(initial_params)
    state = build_optimizer(meta).init(initial_params)

    @partial(jax.jit, donate_argnums=(2, 3))
    def step(meta, gradient, params, state):
        updates, state = build_optimizer(meta).update(gradient, state, params)
        return params + updates, state

    def advance() -> jax.Array:
        nonlocal params, state
        params, state = jax.block_until_ready(step(meta, gradient, params, state))
        return params

    advance()  # Compile.
    return Stopwatch(advance)


def learned(table: Table, quick: bool) -> None:
    """Compare one step of the learned optimizer with a direct implementation of its
    equations and with Adam.
    """
    side = 256 if quick else 1024
    table.section(
        f"Learned optimizer: one step of a {side} x {side} matrix, float32, "
        "meta-parameters as arguments"
    )
    start, gradient = jax.random.normal(jax.random.key(0), (2, side, side), jnp.float32)
    for hidden in (4, 16, 32):
        meta = initial_meta_parameters(jax.random.key(hidden), hidden)
        timers = {name: _step_timer(name, meta, start, gradient) for name in OPTIMIZERS}
        best_s = best_times(timers, 3 if quick else 7)
        changes = {
            name: np.asarray(timer.result - start)[None, None] for name, timer in timers.items()
        }
        check_same_state(
            f"learned, h = {hidden}", changes["learned"], changes["direct implementation"], 1e-3
        )

        for name, seconds in best_s.items():
            table.add(f"h = {hidden}: {name}", seconds / side**2 * 1e9, "ms/million")
        ratio = best_s["learned"] / best_s["direct implementation"]
        table.add(
            f"h = {hidden}: learned / direct implementation",
            ratio,
            "",
            at_most=None if quick else 1.0,
        )
        table.add(f"h = {hidden}: learned / Adam", best_s["learned"] / best_s["Adam"], "")
