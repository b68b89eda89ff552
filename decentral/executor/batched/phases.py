"""The batched executor for a model that JAX cannot trace, such as a PyTorch module.

The plan alternates between waves of gradients and waves of all other events. For a wave of
gradients, one program returns the points, the model computes all rows in one call, and a second
program applies them. No program calls back into Python, so JAX caches them all, and an error in the
user's code is an ordinary exception.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from functools import partial
from operator import add, itemgetter
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral._internal.arrays import default_platform, tree_stack
from decentral._internal.global_generators import saved_globally
from decentral._internal.gpu_code import WITHOUT_CUDA_GRAPHS
from decentral._internal.jaxpr.kernel import QUICK_COMPILATION
from decentral._internal.memoization import cached_per_call
from decentral._internal.random_keys import Draw
from decentral.executor.base import RunLayout
from decentral.executor.batched.executor import BatchedExecutor
from decentral.executor.batched.schedule import asks_for_gradient, gradients_per_wave
from decentral.executor.batched.waves import (
    Banks,
    group_step,
    points_of_reduction,
    points_of_wave,
    wave_loops,
    wave_step,
)
from decentral.executor.memory import most_rows
from decentral.executor.program import ExecutionContext, Program
from decentral.problem.model_state import ModelTensors
from decentral.trace.ops import Op
from decentral.trace.trace import Trace

CALLS_PER_PIECE = 8
"""The calls of the model between two opportunities for Ctrl-C and for a checkpoint."""


class PhasedExecutor(BatchedExecutor):
    """A batched executor that leaves its compiled programs for each wave of gradients."""

    def __init__(self, layout: RunLayout) -> None:
        super().__init__(layout)
        self._problems: Any = layout.setup.problems
        distinct = list(dict.fromkeys(self._problems))
        self.problem_of_seeds = np.array(list(map(distinct.index, self._problems)))
        is_sum = any(op.is_reduction for op in self.program.active_groups())
        self._most_rows = most_rows(self.program.problem, is_sum=is_sum)
        self._gradient_scale = jax.device_get(self.context.gradient_scale)
        self._streams = jax.device_get(_gradient_streams(self.context.keys))

    def _widths_for(self, beginning: Trace, evaluations: np.ndarray) -> tuple[int, ...]:
        assert self.problem_of_seeds is not None
        rows = gradients_per_wave(beginning, evaluations, self.problem_of_seeds, self._most_rows)
        widths = super()._widths_for(beginning, evaluations)
        return tuple(
            rows if width and asks_for_gradient(op) else width
            for op, width in zip(beginning.ops, widths, strict=True)
        )

    def _capacities(self, events: np.ndarray) -> tuple[int, int]:
        plan = self.plan
        is_gradient = np.array(list(map(asks_for_gradient, plan.trace.ops)))
        calls = is_gradient[plan.trace.op[plan.event[plan.wave_start[:-1]]]].sum()
        waves = CALLS_PER_PIECE * plan.n_waves / max(1, calls)
        ops = self.program.active_groups()
        terms = max((plan.group_entries[op.name] for op in ops if op.is_reduction), default=1)
        sections = CALLS_PER_PIECE // (self.layout.n_seeds * math.ceil(terms / self._most_rows))
        # A power of two lets other runs reuse the compiled code.
        return 2 ** math.ceil(math.log2(np.clip(waves, 1, 2**10))), max(1, sections)

    def compile(self) -> None:
        """Do nothing, because each program is compiled when it is first called."""

    @saved_globally()
    def advance(self, first: int, last: int, section: int, end: int) -> None:
        plan, dtype = self.plan, self.layout.dtype
        waves = plan.waves(first, last, self.capacity, dtype)
        groups = plan.group_inputs(section, end, end - section, dtype)
        ops = list(filter(asks_for_gradient, self.program.active()))
        of_gradients = {op: waves.pop(op.name) for op in ops}
        others = jax.device_put(waves)
        ends = [*(plan.section_waves[section + 1 : end + 1] - first).tolist(), last - first]
        for k, (begin, stop) in enumerate(zip([0, *ends], ends, strict=False)):
            self._run_waves(of_gradients, others, begin, stop)
            for op in self.program.active_groups() if k < end - section else ():
                self._run_group(op, jax.tree.map(itemgetter(k), groups[op.name]))
        jax.block_until_ready(self.banks)

    def _run_waves(self, of_gradients: dict[Op, dict], others: dict, first: int, last: int) -> None:
        """Execute some waves, with one call for all that lie between two waves of gradients."""
        run_others = wave_loops(_only(self.program, *others), self.is_serial).run_waves
        calls = [
            (first + wave, op)
            for op, columns in of_gradients.items()
            for wave in np.flatnonzero(columns["operands"][first:last, 0, 0] < len(self._streams))
        ]
        for wave, op in sorted(calls, key=itemgetter(0)):
            if first < wave:
                self.banks = run_others(self.banks, others, first, int(wave), self.context)
            self._run_gradients(op, jax.tree.map(itemgetter(wave), of_gradients[op]))
            first = int(wave) + 1
        if first < last:
            self.banks = run_others(self.banks, others, first, last, self.context)

    def _run_gradients(self, op: Op, events: dict[str, np.ndarray]) -> None:
        find_points, apply = _programs(self.program, op)
        workers = events["operands"][:, 0]
        seed_of_row = workers // self.program.n_workers
        batches = self._batches(seed_of_row.min(), workers, events["count"][:, 0])
        points = find_points(self.banks, events, self.context)
        oracle = self._problems[seed_of_row.min()].wave_oracle
        loss, tensors, state = oracle.gradients(points.tensors, points.model_state, batches)
        gradient = ModelTensors(tensors, state, loss, np.ones(len(workers), self.layout.dtype))
        self.banks = apply(self.banks, events, gradient, self.context)

    def _batches(self, seed_index: int, workers: np.ndarray, counts: np.ndarray) -> Any:
        """Read the batches of gradients whose seeds share a problem. Padding has no worker."""
        is_real = workers < len(self._streams)
        return self._problems[seed_index].batches.read_wave(
            np.where(is_real, workers % self.program.n_workers, -1),
            self._streams.take(workers, 0, mode="clip"),
            counts // self.program.gradients_per_batch,
        )

    def _run_group(self, op: Op, group: dict[str, np.ndarray]) -> None:
        active = np.flatnonzero(group["active"]).tolist()
        if not active:
            return
        find_points, apply = _programs(self.program, op)
        gradients = None
        if op.is_reduction:
            points = find_points(self.banks, group, self.context)
            sums = {
                seed: self._sum(seed, points[seed], jax.tree.map(itemgetter(seed), group))
                for seed in active
            }
            gradients = [sums.get(seed, sums[active[0]]) for seed in range(len(points))]
        self.banks = apply(self.banks, group, gradients, self.context)

    def _sum(self, seed_index: int, point: ModelTensors, group: dict) -> ModelTensors:
        """Return the weighted sum of an all-reduce's gradients, and each term's loss and state.

        A worker's forward passes update its state in sequence, as in ``accumulated_gradients``.
        """
        problem = self._problems[seed_index]
        workers = seed_index * self.program.n_workers + group["sender"]
        weights = group["weight"]
        terms = np.flatnonzero(weights > 0)
        if self._gradient_scale is not None:
            weights = weights * self._gradient_scale[workers].astype(weights.dtype)
        _, owners = np.unique(workers, return_inverse=True)
        states = jax.tree.map(
            lambda leaf: np.repeat(leaf[None], owners.max() + 1, 0),
            jax.device_get(point.model_state),
        )
        losses = np.zeros_like(weights)
        total = None
        with problem.model.one_update():
            for part in _independent_parts(terms, owners, self._most_rows, states is not None):
                batches = self._batches(seed_index, workers[part], group["entry_count"][part])
                of_part = jax.tree.map(itemgetter(owners[part]), states)
                losses[part], tensors, of_part = problem.wave_oracle.gradients(
                    point.tensors, of_part, batches, weights[part]
                )
                total = tensors if total is None else jax.tree.map(add, total, tensors)
                for leaf, new in zip(*map(jax.tree.leaves, (states, of_part)), strict=True):
                    leaf[owners[part]] = new
        total = jax.tree.map(jnp.zeros_like, point.tensors) if total is None else total
        # Padding borrows the first term's state.
        states = jax.tree.map(itemgetter(np.where(group["weight"] > 0, owners, owners[0])), states)
        return ModelTensors(total, states, losses, np.ones_like(weights))


def _independent_parts(
    terms: np.ndarray, owners: np.ndarray, most_rows: int, has_state: bool
) -> list[np.ndarray]:
    """Divide terms into the rows of calls. With a state, a call has one term per owner at most."""
    turns = np.zeros(len(terms), int)
    if has_state:
        order = np.argsort(owners[terms], kind="stable")
        in_order = owners[terms][order]
        turns[order] = np.arange(len(terms)) - np.searchsorted(in_order, in_order)
    layers = np.split(terms[np.argsort(turns, kind="stable")], np.cumsum(np.bincount(turns)))[:-1]
    return [
        part
        for layer in layers
        for part in np.array_split(layer, math.ceil(len(layer) / most_rows))
    ]


@partial(jax.jit, compiler_options=QUICK_COMPILATION)
def _gradient_streams(keys: jax.Array) -> jax.Array:
    streams = jax.vmap(jax.random.fold_in, (0, None))(keys, int(Draw.GRADIENT))
    return jax.random.key_data(streams)


def _only(program: Program, *names: str) -> Program:
    return dataclasses.replace(program, occurs=names)


@cached_per_call
def _programs(program: Program, op: Op) -> tuple[Callable, Callable]:
    """Return the programs that find the points of an op's events, and that apply the gradients."""
    program = _only(program, op.name)

    def apply(banks: Banks, inputs: dict, gradients: Any, context: ExecutionContext) -> Banks:
        if gradients is not None:
            inputs = inputs | {"gradient": tree_stack(gradients) if op.is_group else gradients}
        step = group_step if op.is_group else wave_step
        return step(program, banks, {op.name: inputs}, context)

    find_points = partial(points_of_reduction if op.is_group else points_of_wave, program, op)
    options = None if default_platform() == "cpu" else WITHOUT_CUDA_GRAPHS
    return jax.jit(find_points), jax.jit(apply, donate_argnums=0, compiler_options=options)
