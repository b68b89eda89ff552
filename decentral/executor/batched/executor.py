"""The batched executor of a simulation, which stacks the states of all workers and computes independent events together."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from operator import itemgetter
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm import Algorithm
from decentral.arrays import unwrap_keys, wrap_keys
from decentral.executor.base import (
    Executor,
    Piece,
    RunLayout,
    cut_into_pieces,
    other_states,
    stored_array,
    whole_state,
)
from decentral.executor.batched.rows import Banks, row_loops
from decentral.executor.batched.schedule import (
    ROW_BYTES,
    BatchPlan,
    BatchShapes,
    Carry,
    choose_widths,
    make_plan,
)
from decentral.executor.devices import fetched
from decentral.executor.evaluation import Models, held, recorder, state_recorder, with_worker_metrics
from decentral.executor.memory import check_banks
from decentral.executor.model_metrics import batch_metrics, gradient_metrics, log_of, stacked_metrics
from decentral.executor.program import stack_algorithms
from decentral.executor.start import checked_states
from decentral.jaxpr.kernel import shapes_like
from decentral.model.pipeline import for_problem, stage_banks
from decentral.model.state import WithModelState
from decentral.results.model import FinalModels, average
from decentral.trace.ops import RESET
from decentral.trace.stream import Stream, Window
from decentral.trace.trace import Trace

CHUNK_EVENTS = 2**16
"""The number of events in one call to the device, which bounds the compile time, the memory and the loss from a crash."""
LAUNCHED_ROW_BYTES = 2**28
"""The bytes that a batch of independent events (a row) should not exceed on a GPU.

A small row takes as long as the launch of its operations, which is some tens of microseconds. In that time, a memory with
2 TB/s moves about this much. The value has not been measured.
"""


class BatchedExecutor(Executor):
    """An executor that stacks all states and runs each batch of independent events with one gather, ``vmap`` and scatter.

    Attributes:
        banks: The workers' states and the gradients and messages in flight, as one pytree per kind. The first axis of every leaf
            indexes the workers, gradients or messages.
        plan: The assignment of the events that are currently in memory to batches of independent events (rows).
        capacity: The largest number of rows that one call of the compiled program executes.
        group_capacity: The largest number of sections that one such call executes. A section is a sequence of rows followed by
            collective operations, such as an all-reduce.
    """

    name = "batched"
    plan: BatchPlan

    def __init__(self, layout: RunLayout) -> None:
        super().__init__(layout)
        self.program = layout.program
        self.context = layout.context
        self._stream = layout.trace if isinstance(layout.trace, Stream) else None
        # The problems of a batched run differ only in their data and initial parameters.
        evaluators = [problem.evaluator for problem in layout.problems if problem.evaluator is not None]
        for evaluator in evaluators[1:]:
            evaluator.share_code_of(evaluators[0])

    def plan_window(self, window: Window, trace: Trace, events: np.ndarray, is_first: bool) -> list[Piece]:  # noqa: D102
        layout, stream, earlier = self.layout, self._stream, self._earlier_shapes()
        if is_first:
            # An extended run batches its events as an uninterrupted one does, because the widths affect the rounding.
            horizons_s = np.array([replica.horizon_s for replica in layout.trace.replicas])
            marks = layout.record.uninterrupted_marks(horizons_s, layout.trace.one_horizon)
            barriers = marks.before(layout.trace if stream is None else stream.sample, 0)
            self._widths = self._carry = None
            if stream is not None:
                self._widths = choose_widths(stream.sample, self._event_bytes(), barriers, stream.counts)
                self._carry = Carry.start(stream.sample, stream.slots, stream.group_entries)
            elif earlier is not None and earlier.widths:
                self._widths = earlier.widths
            elif not np.array_equal(barriers, events):
                self._widths = choose_widths(trace, self._event_bytes(), barriers)
        self.plan = plan = make_plan(
            trace,
            window.barriers,
            self._widths,
            self._event_bytes(),
            layout.unit_s,
            self._carry,
        )
        if is_first:
            self.capacity, self.group_capacity = self._capacities(events)
            if earlier is not None:
                self.capacity, self.group_capacity = earlier.capacities or self._capacities(events)
                had = dict(earlier.slots)
                slots = {
                    bank: had[bank] if size <= had.get(bank, -1) else max(2 * size, trace.total_workers)
                    for bank, size in plan.slots.items()
                }
                self.plan = plan = dataclasses.replace(plan, slots=slots)
            self.slots = {bank: size for bank, size in plan.slots.items() if bank in layout.used}
        segments = plan.segment_sections.tolist()
        return cut_into_pieces(window, plan.section_rows, segments, self.capacity, self.group_capacity)

    @property
    def shapes(self) -> BatchShapes:
        """The array sizes for which this run is compiled, which a later run can adopt to reuse the compiled code.

        They include the number of events of each type in one batch, and the number of buffers for gradients and messages.
        """
        return BatchShapes(
            self.plan.widths, (self.capacity, self.group_capacity), tuple(self.plan.slots.items())
        )

    def _earlier_shapes(self) -> BatchShapes | None:
        """Return the array shapes of an earlier run, which this run can adopt to avoid a new compilation.

        If the earlier run had other types of events, its shapes do not fit, and an empty ``BatchShapes()`` is returned. The
        result is None if this run does not take part in the reuse of compiled code at all.
        """
        shapes, trace = self.layout.shapes, self.layout.trace
        # Code is reused only on request, and never by a run that generates its events part by part.
        if shapes is None or self._stream is not None:
            return None
        in_rows = [bool(trace.counts[op.name]) and not (op.is_group or op.is_mark) for op in trace.ops]
        return shapes if in_rows == list(map(bool, shapes.widths)) else BatchShapes()

    def _event_bytes(self) -> list[float]:
        """Return the bytes of memory that one event reads or writes, for each event type.

        The count includes the states and buffers that the event uses, and the training data if it computes a gradient. It limits
        how many events can be executed in one batch.
        """
        sizes, data = (
            self.layout.element_bytes,
            max(problem.gradient_bytes for problem in self.layout.problems),
        )
        # Rows are sized for a CPU's cache. On other devices they may be larger, so events count for less.
        scale = 1.0 if jax.default_backend() == "cpu" else ROW_BYTES / LAUNCHED_ROW_BYTES
        return [
            scale * sum(sizes.get(o.bank, 0) for o in op.operands if o.reads or o.writes)
            + scale * (data if op.computes == "before" and not (op.kind or op.is_mark) else 0.0)
            for op in self.layout.trace.ops
        ]

    def _capacities(self, events: np.ndarray) -> tuple[int, int]:
        """Choose how much work one call of the compiled program can hold, which fixes the shapes of its inputs.

        ``events`` has the number of events before each evaluation of the metrics. A call never continues past an evaluation, so
        it needs no more memory than the longest interval between two of them.

        Returns:
            A pair of limits per call. The first is the number of batches of independent events. The second is the number of
            sections, which are sequences of batches that end with collective operations such as an all-reduce.
        """
        plan = self.plan
        if self._stream is None:
            rows = int(np.diff(plan.segment_rows).max(initial=1))
            sections = int(np.diff(plan.segment_sections).max(initial=1))
        else:
            rows, sections = (
                int(np.diff([0, *events.tolist(), len(self._stream)]).max()),
                self._stream.sections,
            )
        entries = max(1, sum(plan.group_entries.values()) * self.layout.replicas)
        return (
            max(1, min(rows, CHUNK_EVENTS // max(1, sum(plan.widths)))),
            max(1, min(sections, CHUNK_EVENTS // entries)),
        )

    def allocate(self) -> None:  # noqa: D102
        layout = self.layout
        check_banks(layout.state_banks, self.slots, layout.element_bytes)
        states = layout.start.states_at(layout.start.starting_points(layout.roots), self.context)
        if layout.initial_states is not None:
            given = checked_states(layout.initial_states, states)
            states = wrap_keys(jax.tree.map(jnp.asarray, given), states)
        if RESET.name in self.program.occurs:
            self.context = self.context._replace(start=states["worker"] if layout.served else states)
        # Algorithms may put one array in two fields, but donated buffers must be distinct.
        copies = jax.tree.map(jnp.copy, states)
        self.banks = self.banks_of(copies)

    def banks_of(self, states: Any) -> Banks:
        """Return the arrays on which events operate: the given initial states, and zeroed buffers for gradients and messages.

        The method may be called under ``jax.jit``.
        """
        layout = self.layout
        if layout.holder == "stage":
            split = jax.jit(jax.vmap(partial(stage_banks, self.program.problem.stages)))
            banks = jax.tree.map(lambda leaf: jnp.copy(jax.lax.collapse(leaf, 0, 2)), split(states))
        else:
            banks = dict(states) if layout.served else {layout.holder: states}
        for bank, size in self.slots.items():
            banks[bank] = jax.tree.map(
                lambda leaf, size=size: jnp.zeros((size, *leaf.shape), leaf.dtype), layout.elements[bank]
            )
        return banks

    def compile(self) -> None:  # noqa: D102
        if len(self.layout.trace):
            self._launch(0, 0, 0, 0)

    def advance(self, first: int, last: int, section: int, end: int) -> None:  # noqa: D102
        self._launch(first, last, section, end)
        jax.block_until_ready(self.banks)

    def _launch(self, first: int, last: int, section: int, end: int) -> None:
        plan, dtype, program = self.plan, self.layout.dtype, row_loops(self.program)
        rows = plan.rows(first, last, self.capacity, dtype)
        if not self.program.active_groups():
            self.banks = program.run_rows(self.banks, rows, 0, last - first, self.context)
            return
        groups = plan.group_rows(section, end, self.group_capacity, dtype)
        ends = np.zeros(self.group_capacity, np.int32)
        ends[: end - section] = plan.section_rows[section + 1 : end + 1] - first
        self.banks = program.run_sections(
            self.banks, rows, groups, ends, end - section, last - first, self.context
        )

    def last_write_s(self, record: int | None) -> np.ndarray:  # noqa: D102
        return self.plan.final_write_s if record is None else self.plan.last_write_s[record]

    @cached_property
    def recorder(self) -> Callable:
        """The compiled function that computes the metrics from the workers' current states.

        If the problem wraps a user's model (``ModelProblem``), the function computes only the metrics that need no data, such as
        the consensus distance. It then also returns parameters, on which the caller evaluates the loss.
        """
        layout, record = self.layout, self.layout.record
        arguments = self.program, layout.holder, layout.per_problem, record.evaluate
        is_model = self.program.model_state is not None
        return state_recorder(*arguments) if is_model else recorder(*arguments, record.gradient_norm)

    def measure(self, elapsed: np.ndarray, members: np.ndarray | None) -> dict[str, np.ndarray]:  # noqa: D102
        targets = self.layout.targets.among(self.layout.among_models(members))
        recorded = self.recorder(self.banks, elapsed, self.context, targets)
        if self.program.model_state is None:
            return recorded.as_dict()
        layout = self.layout
        metrics = recorded[0].as_dict()
        if layout.record.evaluate:
            inputs = fetched(
                (recorded[1], self.model_states(), targets.recorded, layout.among_model_states(members))
            )
            losses = [
                self._model_losses(replica, *jax.tree.map(itemgetter(replica), inputs))
                for replica in range(layout.replicas)
            ]
            metrics |= stacked_metrics(losses)
        return metrics | batch_metrics(layout, self.states(log_of, layout.log_bank), members)

    def _model_losses(
        self, replica: int, models: Models, states: Any, workers: np.ndarray, members: np.ndarray | None
    ) -> dict[str, Any]:
        """Evaluate one seed of a ``ModelProblem``, given its non-trainable states and the mask of those that count."""
        layout = self.layout
        problem: Any = layout.problems[replica]
        device = jax.local_devices()[0]
        like = layout.state_shapes.model_state
        mean_state = jax.tree.map(partial(average, members=members), states)
        state = wrap_keys(mean_state, like)
        of_mean = problem.evaluator.metrics(models.mean, state, problem.evaluated_splits(), device)
        of_mean |= gradient_metrics(layout, replica, models.mean, state, device)
        if not len(workers):
            return of_mean
        if layout.holder == "server":
            states = jax.tree.map(lambda leaf: leaf[None], mean_state)
        state = wrap_keys(jax.tree.map(itemgetter(workers), states), like)
        splits = problem.evaluated_splits(of_workers=True)
        of_workers = problem.evaluator.metrics(models.recorded, state, splits, device, is_stacked=True)
        is_up = ... if models.is_up is None else models.is_up
        return with_worker_metrics(of_mean, {name: values[is_up] for name, values in of_workers.items()})

    def metric_names(self, elapsed: np.ndarray) -> Iterable[str]:  # noqa: D102
        if self.program.model_state is not None:
            return super().metric_names(elapsed)
        return jax.eval_shape(self.recorder, self.banks, elapsed, self.context, self.layout.targets).names

    def _held(self) -> Any:
        return held(
            self.program,
            self.context,
            self.banks,
            self.layout.holder,
            self.layout.models * self.layout.replicas,
        )

    def states(self, select: Callable[[Any], Any] = whole_state, bank: str | None = None) -> Any:  # noqa: D102
        return fetched(select(self._held() if bank is None else self.banks[bank]))

    def magnitudes(self) -> np.ndarray:  # noqa: D102
        return _magnitudes(self._held())

    def final(  # noqa: D102
        self, models: slice, algorithms: Sequence[Algorithm], elapsed: np.ndarray, members: np.ndarray | None
    ) -> tuple[Callable[[], Any] | None, Callable[[], FinalModels]]:
        algorithms = [for_problem(algorithm, self.program.problem) for algorithm in algorithms]
        states = self._held()
        if models.stop - models.start < len(elapsed):
            states, elapsed = jax.tree.map(lambda leaf: leaf[models], (states, elapsed))
        final, like = fetched(states), shapes_like(states)
        if (rule := self.program.model_state) is not None:
            algorithms = [cast(Algorithm, WithModelState(algorithm, rule, None)) for algorithm in algorithms]
        return lambda: final, partial(_final_models, algorithms, final, like, elapsed)

    def arrays(self) -> dict[str, np.ndarray]:  # noqa: D102
        return {f"state_{number}": leaf for number, leaf in enumerate(jax.tree.leaves(fetched(self.banks)))}

    def load(self, arrays: Mapping[str, np.ndarray], *, grow: bool) -> None:  # noqa: D102
        leaves, structure = jax.tree.flatten(unwrap_keys(self.banks))
        stored = []
        for number, leaf in enumerate(leaves):
            value = stored_array(arrays, f"state_{number}", leaf.dtype)
            if grow and value.shape[1:] == leaf.shape[1:] and len(value) < len(leaf):
                value = np.concatenate(
                    [value, np.zeros((len(leaf) - len(value), *leaf.shape[1:]), value.dtype)]
                )
            if value.shape != leaf.shape:
                raise other_states()
            stored.append(value)
        self.banks = wrap_keys(
            jax.tree.unflatten(structure, [jnp.array(value) for value in stored]), self.banks
        )

    @property
    def rounding(self) -> Any:  # noqa: D102
        return self.plan.widths, self.program.occurs

    def info(self) -> dict[str, Any]:  # noqa: D102
        if self._stream is not None:
            return {}
        plan = self.plan
        return {"rows": {"count": plan.n_rows, "widths": list(plan.widths), "fill": plan.fill()}}


def _final_models(
    algorithms: Sequence[Algorithm], states: Any, like: Any, elapsed: np.ndarray
) -> FinalModels:
    """Extract every worker's final parameters from the algorithm's states at the end of a run.

    Args:
        algorithms: The algorithm of each seed.
        states: The states, stacked along a leading axis over the models of all seeds. Random keys are stored as integer arrays.
        like: The original shapes and dtypes of ``states``, from which the random keys are restored.
        elapsed: The time from each model's last update to the end of the run, of shape ``(models,)``. If the algorithm changes
            its state continuously between updates, the state is first advanced by this time.
    """
    count, of_seeds = len(elapsed) // len(algorithms), []
    # The result may be read outside the context in which the run had 64 bits.
    with jax.enable_x64(
        any(np.dtype(leaf.dtype).itemsize == 8 for leaf in jax.tree.leaves((states, elapsed)))
    ):
        for k, algorithm in enumerate(algorithms):
            own, rest = jax.tree.map(lambda leaf, k=k: leaf[k * count : (k + 1) * count], (states, elapsed))
            traced = stack_algorithms([algorithm], elapsed.dtype)[0]
            of_seeds.append(fetched(_parameters(traced, wrap_keys(own, like), rest)))
    return FinalModels.of(of_seeds)


@jax.jit
def _parameters(algorithm: Algorithm, states: Any, elapsed: jax.Array) -> Any:
    return jax.vmap(lambda state, rest: algorithm.eval_params(algorithm.flow(state, rest)))(states, elapsed)


def _magnitudes(states) -> np.ndarray:
    """Return the largest absolute value in each model's state, as an array of shape ``(models,)``.

    The entry of a model is infinite if its state contains a NaN or an infinity.
    """
    leaves = [leaf for leaf in jax.tree.leaves(fetched(states)) if np.issubdtype(leaf.dtype, np.inexact)]
    largest = [np.abs(leaf).max(tuple(range(1, leaf.ndim)), initial=0) for leaf in leaves]
    return np.nan_to_num(np.max(largest, axis=0), nan=math.inf, posinf=math.inf)
