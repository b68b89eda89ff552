"""The computation of a batch of independent events, which is called a *row*.

The state is stored in *banks*, which are arrays with one element per worker, server or buffer slot. The core, :func:`row_step`,
is a pure function of the banks, a row and the context, so it supports ``vmap`` and differentiation.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property, lru_cache, partial
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from decentral.arrays import as_stored, element_of, unwrap_keys
from decentral.executor.instructions import communicate, reduce, step
from decentral.executor.program import KEPT_PROGRAMS, ExecutionContext, Program
from decentral.model.state import accumulated_gradients, largest
from decentral.random_keys import Draw
from decentral.trace.ops import AVERAGE, Op

Banks = dict[str, Any]
"""The state arrays (banks) by name. Each is a pytree whose leaves have one element per index of their first axis."""


def row_step(program: Program, banks: Banks, row: dict, context: ExecutionContext) -> Banks:
    """Execute one row, which is a batch of independent events, and return the new state arrays.

    The function gathers the states that the events read, computes the events of each type with ``vmap``, and scatters the
    results.

    All event types share one gather and one scatter per leaf of each state array. Separate scatters would make XLA copy the whole
    array, because XLA could not prove that overwriting it in place is safe.

    Args:
        program: The static configuration of the run.
        banks: The state arrays by name, which hold the states of all workers and servers and the messages in transit.
        row: The events, by type (op). Each type has the arrays ``operands`` (the indices of the states involved), ``elapsed``
            (the time since each was written) and ``count`` (its earlier uses), of shape ``(events, operands per event)``.
        context: The data and the hyperparameters.
    """
    taken: dict[str, dict[tuple[str, int], Any]] = {}
    gathered: dict[str, Any] = {}
    for bank, elements in banks.items():
        places, indices = indices_of(program, row, bank, "reads")
        if not places:
            continue
        index = jnp.concatenate(indices)
        gathered[bank] = jax.tree.map(lambda leaf, index=index: leaf.at[index].get(mode="clip"), elements)
        parts = _split(gathered[bank], [len(part) for part in indices])
        taken[bank] = dict(zip(places, parts, strict=True))
    results = results_of(program, banks, row, taken, context)
    after = {}
    for bank, elements in banks.items():
        places, indices = indices_of(program, row, bank, "writes")
        if not places:
            after[bank] = elements
            continue
        index = jnp.concatenate(indices)
        updates = jax.tree.map(lambda *parts: jnp.concatenate(parts), *(results[place] for place in places))
        after[bank] = put(elements, index, updates, gathered.get(bank))
    return after


def results_of(
    program: Program, banks: Banks, row: dict, taken: dict, context: ExecutionContext
) -> dict[tuple[str, int], Any]:
    """Compute the new states that a batch of independent events produces, with one ``vmap`` per event type.

    The caller gathers the inputs beforehand and stores the results afterward. Both are identified by keys such as
    ``("exchange", 1)``, which stands for the second participant of every exchange in the batch.

    Args:
        program: The static configuration of the run.
        banks: All states of the run by kind, such as ``"worker"``. Only their shapes and dtypes are used.
        row: The batch of events, in the format that :func:`row_step` describes.
        taken: The states that the events read, as in ``taken["worker"]["exchange", 1]``, stacked over the events.
        context: The data and the hyperparameters.

    Returns:
        The new states by key, stacked over the events. The value is None for a participant that the events do not change.
    """
    results: dict[tuple[str, int], Any] = {}
    shapes = {name: element_of(bank) for name, bank in banks.items()}
    for op in program.active():
        events = row[op.name]
        states = tuple(
            taken[operand.bank][op.name, k] if operand.reads else None
            for k, operand in enumerate(op.operands)
        )

        def one(states, operands, elapsed, count, op=op):
            return program.apply(op, shapes, context, states, operands, elapsed, count)

        outputs = jax.vmap(one)(states, events["operands"], events["elapsed"], events["count"])
        results |= {(op.name, k): output for k, output in enumerate(outputs)}
    return results


def _split(tree: Any, lengths: Sequence[int]) -> list:
    """Split every leaf of a pytree along its first axis, and return one pytree per part."""
    leaves, structure = jax.tree.flatten(tree)
    parts = [lax.split(leaf, lengths) for leaf in leaves]
    return [jax.tree.unflatten(structure, [part[k] for part in parts]) for k in range(len(lengths))]


def put(elements, index, values, gathered):
    """Overwrite some of the states in a stacked pytree, like ``leaf.at[index].set(value)`` for every leaf, and return the result.

    Args:
        elements: The states, stacked along the first axis.
        index: The positions to overwrite. They must be unique. Positions that are out of range are ignored.
        values: The new states, stacked along the first axis.
        gathered: The values that the caller has read from ``elements`` before, or None. They do not affect the result. They only
            force XLA to write after that read, so that it can update the arrays in place instead of copying them.
    """

    def one(leaf, value, before):
        return leaf.at[index if before is None else _after(index, before)].set(
            value, mode="drop", unique_indices=True
        )

    leaves = jax.tree.leaves(elements)
    before = [None] * len(leaves) if gathered is None else jax.tree.leaves(gathered)
    new = [one(*arguments) for arguments in zip(leaves, jax.tree.leaves(values), before, strict=True)]
    return jax.tree.unflatten(jax.tree.structure(elements), new)


def _after(index, gathered):
    """Return ``index`` unchanged, but make it depend artificially on ``gathered``, so that XLA updates an array in place.

    ``gathered`` holds values that were read from an array, and ``index`` is where the same array is about to be written. If the
    write does not depend on the read, XLA copies the whole array, in case the write happens first. That copy would take most of
    the time of a batch of events. The artificial dependency forces the read to come first.

    The dependency is an added term that tests whether a gathered value is both NaN and infinite. The term is always 0, but XLA
    cannot prove this. An optimization barrier would not work, because XLA removes it before deciding whether to copy.
    """
    if not gathered.size:
        return index
    first = unwrap_keys(gathered).reshape(-1)[0].astype(jnp.float32)
    return index + (jnp.isnan(first) & jnp.isinf(first)).astype(index.dtype)


def indices_of(
    program: Program, row: dict, bank: str, access: str
) -> tuple[list[tuple[str, int]], list[jax.Array]]:
    """Return the indices of the workers (or servers, or stored messages) that a batch of events reads or writes.

    Args:
        program: The static configuration of the run.
        row: The batch of events.
        bank: The kind of state whose indices are wanted, such as ``"worker"``.
        access: Either ``"reads"`` or ``"writes"``.

    Returns:
        A list of labels, and a list with one index array per label. For example, the label ``("exchange", 1)`` stands for the
        second participant of an exchange. Its array holds the index of that worker for every exchange in the batch.
    """
    places = []
    indices = []
    for op in program.active():
        for k, operand in enumerate(op.operands):
            if operand.bank == bank and getattr(operand, access):
                places.append((op.name, k))
                indices.append(row[op.name]["operands"][:, k])
    return places, indices


def scan_rows(program: Program, banks: Banks, rows: dict, context: ExecutionContext) -> Banks:
    """Execute a sequence of event batches with ``lax.scan``. The function is pure, and supports ``vmap`` and differentiation."""
    return lax.scan(lambda state, row: (row_step(program, state, row, context), None), banks, rows)[0]


def group_step(program: Program, banks: Banks, row: dict, context: ExecutionContext) -> Banks:
    """Execute one all-reduce or mixing step in all seeds at once, and return the new states of the run.

    Args:
        program: The static configuration of the run.
        banks: The current states by kind, such as ``"worker"`` or ``"server"``.
        row: The senders, receivers and weights of the step in each seed, by event type. Seeds that are not marked as ``active``
            there keep their states. :meth:`decentral.executor.batched.schedule.BatchPlan.group_rows` describes the arrays.
        context: The data and the hyperparameters.
    """
    banks = dict(banks)
    for op in program.active_groups():
        group = row[op.name]
        if op.is_reduction:
            bank = "server"
            loaded = next((banks[operand.bank] for operand in op.operands if operand.closes), None)
            new = _step(program, banks[bank], group, context, loaded)
        else:
            bank = "worker"
            new = _communicate(op, program, banks[bank], group, context)

        def kept(leaf, value, active=group["active"]):
            mask = jnp.repeat(active, leaf.shape[0] // active.shape[0])
            return jnp.where(mask.reshape(-1, *(1,) * (leaf.ndim - 1)), value, leaf)

        new = jax.vmap(partial(as_stored, element=element_of(banks[bank]), op=op.name, bank=bank))(new)
        banks[bank] = jax.tree.map(kept, banks[bank], new)
    return banks


def _step(program: Program, states, group: dict, context: ExecutionContext, loaded):
    """Update the global model with the weighted mean of the workers' gradients, as in data-parallel training.

    Args:
        program: The static configuration of the run.
        states: The state of the global model in each seed, stacked along the first axis.
        group: The contributing workers and their weights in each seed.
        context: The data and the hyperparameters.
        loaded: The stored older parameters at which the gradients are computed if the all-reduce overlaps with computation. If it
            is None, the gradients are computed at the current parameters.

    Returns:
        The new value of ``states``.
    """

    def of_replica(state, replica, elapsed, count, slot, sender, weight, entry_count):
        def mean_gradient(point):
            def one(point, member, number):
                worker = replica * program.n_workers + member
                actor = program.actor(context, None, worker, elapsed[0], number)
                return actor.oracle(point, actor.stream(Draw.GRADIENT), number)

            def mean(leaf):
                if not jnp.issubdtype(leaf.dtype, jnp.inexact):
                    return largest(leaf)
                return jnp.tensordot(weight.astype(leaf.dtype), leaf, 1, precision="highest")

            gradients = accumulated_gradients(one, point, sender, entry_count, weight > 0, program.n_workers)
            return jax.tree.map(mean, gradients)

        server = program.actor(context, state, replica * program.n_workers, elapsed[0], count)
        if loaded is None:
            return step(mean_gradient, server)
        point = jax.tree.map(lambda leaf: leaf.at[slot].get(mode="clip"), loaded)
        # Padding has no gradients and changes nothing, but differentiating through it must not divide by 0.
        return reduce(mean_gradient, server, jnp.maximum(jnp.sum(weight > 0), 1), point)

    replicas = jnp.arange(group["active"].shape[0])
    columns = (group[name] for name in ("elapsed", "count", "slot", "sender", "weight", "entry_count"))
    return jax.vmap(of_replica)(states, replicas, *columns)


def _communicate(op: Op, program: Program, states, group: dict, context: ExecutionContext):
    """Let all workers send their messages, and apply the weighted sum that each of them receives."""
    n = program.n_workers
    replicas = group["active"].shape[0]
    number = jnp.arange(n * replicas)
    elapsed = group["elapsed"].reshape(-1)
    count = jnp.repeat(group["count"], n)
    first = n * jnp.arange(replicas)[:, None]
    # Padding entries point past the last worker, so the scatter drops them.
    receiver = jnp.where(group["receiver"] < n, group["receiver"] + first, n * replicas)
    receives = jnp.zeros(n * replicas, bool).at[receiver.reshape(-1)].set(True, mode="drop")
    sender = group["sender"] + first
    weight = group["weight"]

    def weighted(leaf):
        terms = leaf[sender] * weight.astype(leaf.dtype).reshape(*weight.shape, *(1,) * (leaf.ndim - 1))
        if op.pattern == AVERAGE.pattern:  # All workers receive the same sum.
            return jnp.repeat(terms.sum(1), n, axis=0)
        flat = lax.collapse(terms, 0, 2)
        return jax.ops.segment_sum(flat, receiver.reshape(-1), num_segments=n * replicas)

    def workers(function, *columns):
        def one(state, worker, elapsed, count, *columns):
            return function(program.actor(context, state, worker, elapsed, count), *columns)

        return jax.vmap(one)(states, number, elapsed, count, *columns)

    return communicate(workers, lambda messages: jax.tree.map(weighted, messages), receives)


class RowLoops:
    """The compiled functions that execute a run's events in batches, for one static configuration (:class:`Program`).

    Use :func:`row_loops` to get a cached instance.
    """

    def __init__(self, program: Program) -> None:
        self.program = program

    @cached_property
    def run_rows(self):
        """The jitted function ``run_rows(banks, rows, first, last, context)``, which executes a range of event batches.

        It executes the batches ``first ... last - 1`` of ``rows``, updates the state arrays ``banks`` in place and returns them.
        Unlike ``lax.scan``, its loop has dynamic bounds, so it skips the empty batches that pad ``rows`` to a fixed length.
        """

        def run(banks, rows, first, last, context):
            return self._rows(banks, rows, first, last, context)

        return jax.jit(run, donate_argnums=0)

    @cached_property
    def run_sections(self):
        """The jitted function that executes a chunk of event batches together with the all-reduces and mixing steps between them.

        The function is called as ``run_sections(banks, rows, groups, ends, n_groups, n_rows, context)``:

        * ``banks`` holds the state arrays, which are updated in place and returned.
        * ``rows`` holds ``n_rows`` batches of events.
        * ``groups`` holds ``n_groups`` all-reduces or mixing steps.
        * ``ends[k]`` is the number of batches that are executed before step k of ``groups``.
        * ``context`` holds the data and the hyperparameters.
        """

        def run(banks, rows, groups, ends, n_groups, n_rows, context):
            def group_ops(k, state):
                group = jax.tree.map(
                    lambda column: lax.dynamic_index_in_dim(column, k, keepdims=False), groups
                )
                return group_step(self.program, state, group, context)

            def section(k, state):
                first = jnp.where(k > 0, ends[k - 1], 0)
                state = self._rows(state, rows, first, jnp.where(k < n_groups, ends[k], n_rows), context)
                # This loop runs once, or not at all after the last rows. Unlike lax.cond, it updates the banks in place.
                return lax.fori_loop(k, jnp.minimum(k + 1, n_groups), group_ops, state)

            # The last rows form one more section, so that the loop over rows is compiled only once.
            return lax.fori_loop(0, n_groups + 1, section, banks)

        return jax.jit(run, donate_argnums=0)

    def _rows(self, banks, rows, first, last, context):
        if not rows:
            return banks

        def step(r, state):
            row = jax.tree.map(lambda column: lax.dynamic_index_in_dim(column, r, keepdims=False), rows)
            return row_step(self.program, state, row, context)

        return lax.fori_loop(first, last, step, banks)


@lru_cache(maxsize=KEPT_PROGRAMS)
def row_loops(program: Program) -> RowLoops:
    """Return the compiled functions that execute events for a run's static configuration (``program``).

    They are cached, so a second call with an equal configuration compiles nothing.
    """
    return RowLoops(program)
