"""The compiled loop over the events of a serial plan, which updates the banks in place."""

from __future__ import annotations

from functools import partial
from itertools import zip_longest
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from decentral._internal.arrays import element_of
from decentral.executor.program import ExecutionContext, Program
from decentral.problem.base import take
from decentral.trace.ops import GRADIENT, GRADIENT_COMMIT, GRADIENT_START, Op

Changes = dict[tuple[int, int], jax.Array]
"""The leaves that an event changes, by their operand and their position in its state."""


def apply_event(
    program: Program, shapes: dict, context: ExecutionContext, op: Op, states, event: dict, shards
) -> tuple:
    """Return the new states of one event's operands. The event may bring its ``"gradient"``."""
    if "gradient" in event:
        context = context._replace(gradient=lambda *_: event["gradient"])
    # All operands have the same position, if there is one.
    at_event = context._replace(shards=shards, position=take(event.get("position"), 0))
    return program.apply(
        op, shapes, at_event, states, event["operands"], event["elapsed"], event["count"]
    )


def run_in_series(
    program: Program, banks: dict, waves: dict, first, last, context: ExecutionContext
) -> dict:
    """Execute the waves ``first:last`` of a serial plan."""

    def wave_at(number):
        return jax.tree.map(lambda column: _element(column, number)[0], waves)

    def is_next(op, carry):
        wave = wave_at(carry[0])
        is_due = (carry[0] < last) & _has(wave, op, context)
        if op.name == GRADIENT_START.name:
            return is_due & ~_has(wave, GRADIENT_COMMIT, context)
        return is_due

    def execute(op, carry):
        number, banks = carry
        index = wave_at(number)[op.name]["operands"]

        @jax.jit(inline=True)  # The event is traced only once.
        def changes(number, first_state):
            return _changes(program, op, banks, wave_at(number), context, first_state)

        if op.name not in (GRADIENT.name, GRADIENT_COMMIT.name):
            # The condition is always true. It completes all reads before the first write.
            # Otherwise XLA would fuse them with the writes, and copy the banks to be safe.
            zeros = partial(jax.tree.map, jnp.zeros_like, changes.eval_shape(number, None))
            changed = lax.cond(index[0] >= 0, partial(changes, number, None), zeros)
            return number + 1, _written(op, banks, index, changed)

        # A worker's state leaves the bank once for all its consecutive steps.
        leaves, structure = jax.tree.flatten(_element(banks["worker"], index[0]))

        def state_with(changed):
            return structure.unflatten(changed.get((0, k), leaf) for k, leaf in enumerate(leaves))

        def is_own(carry):
            return is_next(op, carry) & (wave_at(carry[0])[op.name]["operands"][0] == index[0])

        def step(carry):
            return carry[0] + 1, changes(carry[0], state_with(carry[1]))

        old = {key: leaves[key[1]] for key in changes.eval_shape(number, state_with({}))}
        number, changed = lax.while_loop(is_own, step, (number, old))
        return number, _written(op, banks, index, changed)

    def each_op(carry):
        # Unlike the branches of lax.switch, loops update the banks in place.
        for op in program.active():
            carry = lax.while_loop(partial(is_next, op), partial(execute, op), carry)
        return carry

    return lax.while_loop(lambda carry: carry[0] < last, each_op, (jnp.int32(first), banks))[1]


def _has(wave: dict, op: Op, context: ExecutionContext) -> jax.Array:
    """Return whether a wave has an event of an op, and not only padding."""
    return wave[op.name]["operands"][0] < len(context.keys) if op.name in wave else jnp.bool(False)


def _changes(
    program: Program, op: Op, banks: dict, wave: dict, context: ExecutionContext, worker_state
) -> Changes:
    """Compute a wave's event. A ``worker_state`` replaces the one in the bank."""
    shapes = {name: element_of(bank) for name, bank in banks.items()}

    def read(op: Op) -> tuple:
        states = [
            _element(banks[operand.bank], index) if operand.reads else None
            for operand, index in zip(op.operands, wave[op.name]["operands"], strict=True)
        ]
        return tuple(states) if worker_state is None else (worker_state, *states[1:])

    def apply(op: Op, states: tuple) -> tuple:
        return apply_event(program, shapes, context, op, states, wave[op.name], context.shards)

    states = read(op)
    if op.name == GRADIENT_COMMIT.name and GRADIENT_START.name in wave:
        point = lax.cond(
            _has(wave, GRADIENT_START, context),
            lambda: apply(GRADIENT_START, read(GRADIENT_START))[1],
            lambda: read(op)[1],
        )
        states = states[0], point
    return {
        (k, number): new
        for k, pair in enumerate(zip(apply(op, states), states, strict=True))
        for number, (new, old) in enumerate(zip_longest(*map(jax.tree.leaves, pair)))
        if op.operands[k].writes and new is not old
    }


def _written(op: Op, banks: dict, index: jax.Array, changed: Changes) -> dict:
    """Return the banks with the leaves that an event has changed."""
    leaves = {name: jax.tree.leaves(bank) for name, bank in banks.items()}
    for (k, number), value in changed.items():
        of_bank = leaves[op.operands[k].bank]
        of_bank[number] = lax.dynamic_update_index_in_dim(
            of_bank[number], value, index[k], 0, allow_negative_indices=False
        )
    return {name: jax.tree.structure(bank).unflatten(leaves[name]) for name, bank in banks.items()}


def _element(bank: Any, index: jax.Array) -> Any:
    def of_leaf(leaf):
        return lax.dynamic_index_in_dim(leaf, index, keepdims=False, allow_negative_indices=False)

    return jax.tree.map(of_leaf, bank)
