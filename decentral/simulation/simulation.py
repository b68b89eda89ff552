"""A running simulation, which advances step by step and can be saved and restored.

``RunLayout`` describes the attributes that a simulation shares with its executor.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral._internal.cache import unload_excess_programs
from decentral._internal.files import LazyArrays
from decentral._internal.progress import explained_wait
from decentral._internal.pytrees import PyTree
from decentral.algorithm import Algorithm
from decentral.algorithm.base import names_its_model, stagewise_gradient
from decentral.errors import Conflict, collected_warnings
from decentral.executor.base import Executor, RunLayout, other_states, stored_array
from decentral.executor.choice import EXECUTOR_CLASSES, has_small_gradients
from decentral.executor.devices import as_devices
from decentral.executor.edge_weights import EdgeWeights
from decentral.executor.instructions import FromWorker, Pair
from decentral.executor.memory import size_of
from decentral.executor.program import ExecutionContext, Program, stack_algorithms
from decentral.executor.start import Start, initial_model_states
from decentral.executor.targets import Targets, targets_of
from decentral.optimizer.schedules import run_unit, schedules_of
from decentral.problem import stack_shards
from decentral.problem.pipelining import check_same_stages
from decentral.protocol import Requirements
from decentral.simulation.agreement import require_same_on_ranks
from decentral.simulation.budgets import schedule_positions
from decentral.simulation.feedback import feedback_keys
from decentral.simulation.fingerprint import Fingerprint, problem_hash, tree_hash
from decentral.simulation.setup import Setup, check_workers
from decentral.simulation.shapes import Shapes, bytes_at_cuts, pipeline_costs, slot_shapes
from decentral.simulation.trace_checks import check_neighbors, checked_shapes
from decentral.simulation.weights import (
    exchange_weights,
    relative_rates,
    with_objective_weights,
    worker_weights,
)
from decentral.simulation.worker_scales import worker_scales
from decentral.trace.membership import Membership
from decentral.trace.ops import LEAVE, SERVER, SYNC, Op
from decentral.trace.slots import persistent_banks
from decentral.trace.stream import Stream, Window
from decentral.trace.trace import ColumnHash, Trace

_SCORES = ("train_", "validation_", "batch_")
"""The prefixes of metrics that may be NaN or infinite in a run that has not diverged, except for ``validation_loss``."""


class Simulation:
    """A run in progress: its states, its position in the events, and its metrics so far.

    The mask ``bad`` marks the seeds that became NaN or infinite. If the run is ``tolerant``, the others continue.

    A window is executed in ``pieces``, one per step, and ``position`` is the index of the next. ``times_s`` and ``events`` give
    the time of each evaluation and the number of events before it. ``holder`` is the kind of node that stores the models, of
    which each seed has ``models``. ``served`` says whether both workers and servers have states, and ``per_problem`` whether the
    seeds have different problems. ``elements`` has the shapes of one element of each bank. Unless it ``allocates``, the object
    only describes the run's program.
    """

    @explained_wait("Preparing the data, the initial states and any optimum.")
    def __init__(self, setup: Setup, *, tolerant: bool = False, allocates: bool = True) -> None:
        unload_excess_programs()
        trace = setup.events
        is_batched = setup.executor == "batched"
        assert trace is not None
        require_same_on_ranks(setup)
        check_workers(setup.problems, trace)
        distinct_problems = {id(problem): problem for problem in setup.problems}
        for problem in distinct_problems.values():
            problem.begin_run()
        self.setup = setup
        self.environments = setup.environments
        self.algorithms = setup.algorithms
        self.problems = setup.problems
        self.trace: Trace = trace  # type: ignore[assignment]  # A stream has the same totals as a trace.
        self.stream = trace if isinstance(trace, Stream) else None
        self.name = setup.name
        self.record = setup.record
        self.tolerant = tolerant
        self.is_in_step = False  # This stays true if an exception has left the states inconsistent.
        # The end and the settings of each run that this one continues, whose hyperparameters may have differed.
        self.earlier_segments: list[dict[str, Any]] = []
        # The metrics of the initial and the final state, if no evaluation falls there. They serve to detect divergence.
        self.unrecorded: dict[str, dict[str, np.ndarray]] = {}
        self.dtype = np.dtype(self.problems[0].dtype)
        if self.environments[0] is None:
            self.unit_s = trace.seed_runs[0].unit_s or 1.0
            self.requirements = Requirements()
        else:
            self.requirements = self.environments[0].requirements
            self.unit_s = self.environments[0].time_unit_s
        self.wall_s: dict[str, float] = dict.fromkeys(("timeline", "plan", "compile", "run", "record"), 0.0)
        self.wall_s["timeline"] = setup.events_wall_s
        self.recorded: list[dict[str, np.ndarray]] = []  # The metrics of each evaluation so far.
        self.states: list[PyTree] = []  # The states at each evaluation, if record.states is set.
        self.bad = np.zeros(len(trace.seed_runs), bool)
        # These are the warnings of the executor and of the traced code.
        with collected_warnings() as self.warnings:
            layout = self._prepare(is_batched)
            if not allocates:
                return
            self.executor: Executor = EXECUTOR_CLASSES[setup.executor](layout)
            self._begin()
            with self._timed("compile"):
                self.executor.allocate()
        if self.record.target_metric is not None:
            self.record.check_target(self.metric_names())

    # -- preparation ---------------------------------------------------------------------------------------------------

    def _prepare(self, is_batched: bool) -> RunLayout:
        """Describe the run for its executor, without allocating any state."""
        trace = self.trace
        self.per_problem = len(set(map(id, self.problems))) > 1
        # Hyperparameters that differ between the seeds get a leading seed axis.
        algorithm, per_seed = stack_algorithms(self.algorithms, self.dtype)
        self.program = self._program(per_seed, is_batched)
        self.served = any(op.pattern == SYNC.pattern for op in trace.ops)
        used_banks = {
            operand.bank for op in trace.ops if op.name in self.program.occurs for operand in op.operands
        }
        self.holder, self.models = self._model_holders(used_banks)
        if self.holder != "worker" and names_its_model(self.algorithms[0]):
            raise Conflict(
                "algorithm",
                "model_priority needs a model on each worker, but this run has a global one. Remove it.",
            )

        shapes = checked_shapes(self.program, trace, self.algorithms[0], self.holder, self.served)
        self.elements = slot_shapes(self.problems[0], self.algorithms[0], shapes)
        weights = exchange_weights(self.algorithms, self.environments, self.dtype)
        # If the weight or the port depends on the partner, each message carries its sender's index.
        message = FromWorker(shapes.message, jax.ShapeDtypeStruct((), jnp.int32))
        if weights is not None or self.requirements.per_neighbor:
            self.elements["pair"] = Pair(message, message)
        neighbors = None
        if self.requirements.per_neighbor:
            self.elements["message"] = message
            neighbors = np.concatenate([environment.neighbors for environment in self.environments])
            check_neighbors(self.trace, neighbors)
        self.element_bytes = {bank: size_of(element) for bank, element in self.elements.items()}
        self._set_sent_bytes(shapes)

        # `start` creates the initial states, and `targets` has the held-out data and the optima for metrics.
        self.start = Start(trace, self.problems, self.program, self.models, self.served, self.setup.initial)
        self.positions = self._positions()
        self.context = self._context(algorithm, self._shards(is_batched), weights, neighbors)
        self.rates = relative_rates(trace, self.models)
        self.targets = self._targets()
        return RunLayout(
            trace=trace,
            problems=self.problems,
            record=self.record,
            devices=as_devices(self.setup.devices),
            initial_states=self.setup.states,
            shapes=self.setup.shapes,
            program=self.program,
            context=self.context,
            targets=self.targets,
            evaluator=self.problems[0].evaluator(self.problems, gradient_norm=self.record.gradient_norm),
            start=self.start,
            holder=self.holder,
            served=self.served,
            models=self.models,
            per_problem=self.per_problem,
            elements=self.elements,
            element_bytes=self.element_bytes,
            unit_s=self.unit_s,
            used=frozenset(used_banks),
            positions=self.positions,
        )

    def _positions(self) -> Callable[[Trace], np.ndarray] | None:
        """Return the function that places events on the learning-rate schedules, if these follow the run."""
        unit = run_unit(self.algorithms[0])
        if unit is None:
            return None
        faults = self.setup.cluster.faults if self.setup.cluster else None
        if unit == "updates" and faults and faults.outage and faults.on_return in ("reset", "copy"):
            message = (
                "The earlier run has not counted the updates of workers that lose their state in an outage. "
                "State the added schedule in a unit such as 'gradients'."
            )
            raise Conflict("optimizer.schedule.unit", message)
        return partial(
            schedule_positions,
            unit,
            self.problems,
            self.program.gradients_per_batch,
            self.algorithms[0].events_per_update,
        )

    def _program(self, per_seed: tuple[int, ...], is_batched: bool) -> Program:
        """Return the static configuration that determines the compiled code."""
        trace = self.trace
        problem = self.problems[0]
        # Event types that never occur need no code, and neither do markers, which change no state.
        executed_ops = tuple(op.name for op in trace.ops if trace.counts[op.name] and not op.is_mark)
        # This rule says how non-trainable state, such as BatchNorm statistics, is averaged.
        state_rule = problem.state_rule(trace.persistent["server"], is_live=self.setup.is_live)
        seed_problems = ()
        uses_stages = trace.has_stages or stagewise_gradient(self.algorithms[0]) is not None
        if self.per_problem and not is_batched and uses_stages:
            # The seeds share the code of the stages, but each reads the data of its own problem.
            check_same_stages(self.problems)
            seed_problems = tuple(self.problems)
        state_banks = tuple(persistent_banks(trace))  # These hold the workers, servers and stages.
        return Program(
            problem,
            trace.ops,
            executed_ops,
            per_seed,
            trace.n_workers,
            state_banks,
            state_rule,
            seed_problems,
            self.requirements.periods,
            self.requirements.gradients_per_batch,
        )

    def _model_holders(self, used_banks: Collection[str]) -> tuple[str, int]:
        """Return the kind of node whose models are evaluated, and the number of models per seed."""
        if self.trace.has_stages:
            return "stage", self.trace.n_workers // self.problems[0].workers_per_model
        if self.served or "server" in used_banks:
            return "server", 1
        return "worker", self.trace.n_workers

    def _set_sent_bytes(self, shapes: Shapes) -> None:
        """Set the sizes on the wire, which are those of the cluster's workload if it has one.

        ``state_bytes`` is a worker's download after an outage, and ``op_bytes`` has the bytes that one event
        of each type sends. ``cut_bytes`` is the traffic within a worker per gradient.
        """
        environment = self.environments[0]
        cuts = self.algorithms[0].cuts
        self.cut_bytes = 0.0 if environment is None else environment.costs.cut_bytes
        if environment is None and cuts is not None and self.holder != "stage":
            self.cut_bytes = float(bytes_at_cuts(self.problems[0], cuts).sum())
        if environment is None or environment.cluster_or_default.workload is None:
            self.message_bytes = size_of(shapes.model if shapes.message is None else shapes.message)
            self.state_bytes = size_of(shapes.recovery)
            # These buffers hold both the outgoing and the incoming message, of which only one is sent.
            sent_bytes_by_bank = {"pair": size_of(shapes.message), "reply": size_of(shapes.reply)}
        else:
            costs = environment.costs
            self.message_bytes = costs.message_bytes
            self.state_bytes = costs.state_bytes
            sent_bytes_by_bank = {
                "pair": costs.message_bytes,
                "message": costs.message_bytes,
                "reply": costs.reply_bytes,
            }
        if self.holder != "stage":
            self.op_bytes = [
                _wire_bytes(op, self.element_bytes | sent_bytes_by_bank) for op in self.trace.ops
            ]
            return
        costs = (
            environment.costs
            if environment
            else pipeline_costs(self.problems[0], self.algorithms[0], self.elements)
        )
        self.op_bytes = [costs.pipeline_bytes(op) for op in self.trace.ops]

    def _shards(self, is_batched: bool) -> PyTree:
        is_model = self.program.model_state is not None
        if (
            is_model
            and not is_batched
            and (
                self.program.readers or not has_small_gradients(self.problems, as_devices(self.setup.devices))
            )
        ):
            return None  # The batches are read by index.
        return stack_shards(self.problems) if self.per_problem else self.problems[0].device_shards

    def _context(
        self,
        algorithm: Algorithm,
        shards: PyTree,
        weights: EdgeWeights | None,
        neighbors: np.ndarray | None,
    ) -> ExecutionContext:
        """Return the arrays that events read: hyperparameters, data, random keys and weights."""
        trace = self.trace
        problem = self.problems[0]
        keys = self.start.keys_of([jax.random.key(seed_run.seed or 0) for seed_run in trace.seed_runs])
        seed_of, worker_in_seed = np.divmod(np.arange(trace.total_workers), trace.n_workers)
        n_shards = jax.tree.leaves(problem.shards)[0].shape[0]  # This is 1 if all workers share their data.
        model_of = worker_in_seed // problem.workers_per_model  # A pipeline's stages share one model.
        shard_of = np.minimum(model_of, n_shards - 1)
        if self.per_problem:
            # The data shards of the seeds are concatenated.
            shard_of += seed_of * n_shards

        has_one_optimizer = self.holder == "server" and not self.served
        # These factors weight workers by their share of the data, or correct for their unequal speeds.
        scales = worker_scales(
            self.program,
            trace,
            self.problems,
            self.algorithms[0],
            self.environments,
            has_one_optimizer=has_one_optimizer,
        )
        context = ExecutionContext(
            algorithm=algorithm,
            shards=shards,
            shard_of=shard_of.astype(np.int32),
            keys=keys,
            gradient_scale=scales.gradients,
            feedback_keys=feedback_keys(trace, self.algorithms[0], keys),
            exchange_weights=weights,
            step_scale=scales.steps,
            neighbors=neighbors,
            model_state=initial_model_states(self.problems),
            position=None if self.positions is None else np.zeros((), self.dtype),
        )
        return jax.device_put(context)

    def _targets(self) -> Targets:
        # This depends on the cluster and not on the realized rates, so that a seed's metrics do not depend on the other seeds.
        cluster = None if self.environments[0] is None else self.environments[0].cluster
        unequal_rates = self.rates if cluster is not None and cluster.unequal else None
        workers = self.record.evaluated_workers(self.problems[0])
        return targets_of(self.problems, self.trace, self.per_problem, self.models, workers, unequal_rates)

    def _begin(self) -> None:
        """Move to the start of the run, and plan its first window."""
        trace = self.trace
        stream = self.stream
        self.times_s, self.events = self.record.schedule(trace)
        self._weights = worker_weights(self.problems, trace.n_workers)
        self.window_number = -1
        self._past_windows = ColumnHash()  # The hash of the events before the current window.
        self._membership: Membership | None = None  # This tracks which workers are up.
        if stream is None:
            self._windows = iter([Window(trace, first=0, evaluations=self.events, first_evaluation=0)])
            self.last_window = 0
        else:
            self._windows = stream.windows()
            n_windows = len(stream.cuts) - 1  # The cuts are the boundaries of the windows.
            self.last_window = n_windows - 1
        self.next_window()
        self.slots = self.executor.slots  # The number of buffers in each bank.

    def next_window(self) -> None:
        """Load the next window, and plan its execution."""
        if self.window_number >= 0:
            self._past_windows.add(self.window.trace)
        # A stream is simulated again here, and its first pass has already reported the protocol's warnings.
        with self._timed("timeline"), collected_warnings():
            self.window = next(self._windows)
        self.window_number += 1
        self.position = 0
        if LEAVE in self.trace.ops:
            self._membership = Membership(self.window.trace, self._membership)
        with self._timed("plan"):
            trace = with_objective_weights(self.window.trace, self._weights)
            self.pieces = self.executor.plan_window(self.window, trace, self.events, self.window_number == 0)

    # -- running -------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _timed(self, stage: str) -> Iterator[None]:
        began = time.perf_counter()
        yield
        self.wall_s[stage] += time.perf_counter() - began

    @property
    def has_diverged(self) -> bool:
        """Whether the run has ended because a state is NaN or infinite."""
        return bool(self.bad.any()) and not self.tolerant

    @property
    def done(self) -> bool:
        """Whether the run has reached its end or has diverged."""
        return self.has_diverged or (
            self.position >= len(self.pieces) and self.window_number >= self.last_window
        )

    @property
    def is_paused(self) -> bool:
        """Whether the run is unfinished, and its states are those of its latest evaluation."""
        return not self.done and self.position > 0 and self.pieces[self.position - 1].evaluation >= 0

    def step(self) -> None:
        """Execute the next piece of events, and record the metrics if an evaluation is due."""
        self.is_in_step = True
        while self.position >= len(self.pieces):
            self.next_window()
        piece = self.pieces[self.position]
        with self._timed("run"):
            if piece.has_events:
                self.executor.advance(
                    piece.first_wave, piece.end_wave, piece.first_section, piece.end_section
                )
        if piece.evaluation >= 0:
            with self._timed("record"):
                self._record_evaluation(piece.evaluation)
        self.position += 1
        if self.done and not self.has_diverged and self.events[-1] < len(self.trace):
            self._check_final_state()
        self.is_in_step = False

    def _check_final_state(self) -> None:
        """Look for divergence in a final state that no evaluation has seen."""
        self.bad |= ~np.isfinite(self.executor.magnitudes()).reshape(len(self.bad), -1).all(1)
        with self._timed("record"):
            self.unrecorded["final"] = self.executor.measure(self._no_time, self.members)

    @property
    def _no_time(self) -> np.ndarray:
        return np.zeros(self.models * len(self.trace.seed_runs), self.dtype)

    def members_after(self, events: int) -> np.ndarray | None:
        """Return a mask ``(seeds, workers)`` of the workers that count in the model, or None if none can fail.

        ``events`` is a number of events since the start of the run. It is clipped to the current window. An algorithm's
        ``model_priority`` narrows the mask by the present states.
        """
        is_up = None if self._membership is None else self._membership.after(events - self.window.first)
        if not names_its_model(self.algorithms[0]):
            return is_up
        priorities = np.nan_to_num(self.executor.priorities().astype(float)).reshape(-1, self.models)
        if is_up is not None:
            priorities[~is_up] = -np.inf
        return priorities == priorities.max(axis=1, keepdims=True)

    @property
    def executed_events(self) -> int:
        """The number of events until the end of the run, or until the evaluation at which it stopped."""
        evaluation = len(self.recorded) - self.is_paused
        return int(self.events[evaluation]) if evaluation < len(self.events) else len(self.trace)

    @property
    def members(self) -> np.ndarray | None:
        """The mask of :meth:`members_after` for the :attr:`executed_events`."""
        return self.members_after(self.executed_events)

    def elapsed_at(self, evaluation: int) -> np.ndarray:
        """Return the time units from each model's last update to an evaluation."""
        if self.holder == "stage":  # Stages are written at different times and have no flow.
            return self._no_time
        written_s = self.executor.last_write_s(evaluation - self.window.first_evaluation)
        return self._elapsed(written_s, self.times_s[:, evaluation])

    def elapsed_at_end(self) -> np.ndarray:
        """Return the time units from each model's last update to the end or to a pause, and otherwise zeros."""
        if self.is_paused:
            return self.elapsed_at(len(self.recorded) - 1)
        if self.holder == "stage" or self.has_diverged or not self.done:
            return self._no_time
        ends_s = np.array([seed_run.horizon_s for seed_run in self.trace.seed_runs])
        return self._elapsed(self.executor.last_write_s(None), ends_s)

    def _elapsed(self, written_s: np.ndarray, times_s: np.ndarray) -> np.ndarray:
        now_s = np.repeat(times_s, self.models)
        workers = self.trace.total_workers
        if self.holder == "worker":
            written_s = written_s[:workers]
        else:  # The first server of each seed has the global model.
            servers = self.trace.persistent["server"]
            written_s = written_s[workers:][: len(now_s) * servers : servers]
        return ((now_s - written_s) / self.unit_s).astype(self.dtype)

    def _record_evaluation(self, evaluation: int) -> None:
        metrics = self.executor.measure(
            self.elapsed_at(evaluation), self.members_after(self.events[evaluation])
        )
        # A finite state can still have an infinite loss. The problem's other scores do not indicate divergence.
        numbers = [
            value
            for name, value in metrics.items()
            if name == "validation_loss" or not name.startswith(_SCORES)
        ]
        self.bad |= ~(metrics.pop("finite").astype(bool) & np.isfinite(numbers).all(0))
        if self.has_diverged:
            return
        self.recorded.append(metrics)
        if self.record.states:
            self.states.append(self.executor.states())

    @explained_wait("Compiling the updates and the metrics. Later runs of the same shapes reuse them.")
    def warm_up(self) -> None:
        """Compile the run, and measure the initial state as a reference for detecting divergence."""
        if self.done:
            return
        is_start = self.window_number == self.position == 0
        with self._timed("compile"):
            self.executor.compile()
            # Evaluating a large model only in order to compile that code would take too long.
            is_large = self.executor.name == "sequential" or self.program.model_state is not None
            if is_large and not (is_start and self.times_s[0, 0] > 0):
                return
            metrics = self.executor.measure(self._no_time, self.members_after(0))
        if is_start and self.events[0] > 0:
            self.unrecorded["initial"] = metrics

    def metric_names(self) -> tuple[str, ...]:
        """Return the names of the metrics of the states, even before the run has started."""
        return tuple(name for name in self.executor.metric_names(self._no_time) if name != "finite")

    @property
    def reached_s(self) -> float:
        """The simulated time that the run has reached, in seconds. It is an estimate for the progress bar."""
        if self.done:
            return self.trace.horizon_s
        trace = self.window.trace
        events = len(trace) * self.position // max(1, len(self.pieces))
        return float(trace.time_s[events - 1]) if events else 0.0

    # -- checkpoints ---------------------------------------------------------------------------------------------------

    def snapshot(self) -> Mapping[str, np.ndarray]:
        """Return a checkpoint of the run's position, states and metrics, which :meth:`restore` accepts.

        The states are fetched from their devices on demand, which is possible only until the next step.
        """
        arrays = {"position": np.array(self.position), "pieces": np.array(self.pieces)}
        return LazyArrays.merge(arrays, {"window": np.array(self.window_number)}, self.state_arrays())

    def recorded_metrics(self, first: int = 0) -> dict[str, np.ndarray]:
        """Return the metrics from the evaluation ``first`` on, each of shape ``(evaluations, seeds)``."""
        entries = self.recorded[first:]
        names = dict.fromkeys(name for entry in entries for name in entry)
        missing = np.full(len(self.bad), np.nan)  # A callback need not add its metric at every evaluation.
        return {name: np.stack([entry.get(name, missing) for entry in entries]) for name in names}

    def state_arrays(self) -> Mapping[str, np.ndarray]:
        """Return the states, the data in flight and the recorded metrics as named arrays."""
        arrays = {"bad": self.bad.copy()}
        for key, values in self.recorded_metrics().items():
            arrays[f"metric_{key}"] = values
        for end, metrics in self.unrecorded.items():
            arrays |= {f"{end}_{key}": values for key, values in metrics.items()}
        return LazyArrays.merge(arrays, self.executor.arrays())

    def restore(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Restore a :meth:`snapshot` of the same run, which lacks the history of ``Record.states``."""
        # The state that earlier windows pass on is derived again.
        for _ in range(self.window_number, min(int(arrays["window"]), self.last_window)):
            self.next_window()
        # Another version of the package may cut the run elsewhere, and its position would then be meaningless.
        if not np.array_equal(arrays["pieces"], self.pieces):
            raise Conflict(
                "checkpoint",
                "The position that the checkpoint stores does not match the events of this run. The checkpoint was written by "
                "another run or by another version of decentral. Use the version that wrote it, or start a new run.",
            )
        self._load(arrays)
        self.position = int(arrays["position"])
        n_evaluations = self.window.first_evaluation + sum(
            piece.evaluation >= 0 for piece in self.pieces[: self.position]
        )
        is_in_window = 0 <= self.position <= len(self.pieces) and arrays["window"] == self.window_number
        if not is_in_window or n_evaluations != len(self.recorded):
            raise Conflict(
                "checkpoint", "Its position is not in this run, or does not fit its number of evaluations."
            )

    def fingerprint(self, events: int) -> Fingerprint:
        """Return the inputs that determine the state after a number of events.

        The number must fall within the current window.
        """
        done = self.window.trace.part(0, events - self.window.first)
        # An added schedule had no effect on the earlier events.
        has_positions = any(
            schedule.follows_run and not schedule.is_added for schedule in schedules_of(self.algorithms[0])
        )
        settings = (
            self.context._replace(algorithm=None, shards=None, model_state=None, position=None),
            self.targets.recorded,
            self.unit_s,
        )
        return Fingerprint(
            past=self._past_windows.copy(),
            events=done,
            batching=self.executor.rounding,
            problem_hash=problem_hash(self.problems),
            algorithm_hash=tree_hash(self.algorithms),
            executor=self.executor.name,
            algorithm=type(self.algorithms[0]).__name__,
            elements=self.elements,
            initial=(self.setup.initial, self.setup.states),
            weights=settings,
            positions=self.positions(self.window.trace)[: len(done)]
            if self.positions and has_positions
            else None,
            metrics=(
                self.record.evaluate,
                self.record.gradient_norm,
                self.record.evaluated_workers(self.problems[0]),
            ),
        )

    def continue_after(self, arrays: Mapping[str, np.ndarray]) -> str:
        """Load the final checkpoint of a shorter run with the same beginning, and return ``""``.

        If the runs differ, load nothing and return a phrase that says how, such as ``"their problem"``.
        """
        # Each array "metric_*" has one row per evaluation of the shorter run.
        n_evaluations = max((len(arrays[key]) for key in arrays if key.startswith("metric_")), default=0)
        if not 0 < n_evaluations <= len(self.events):
            return "their evaluations"
        # Move to the window of the shorter run's last evaluation, and compare the runs up to there.
        while self.window.first_evaluation + len(self.window.evaluations) < n_evaluations:
            self.next_window()
        difference = self.fingerprint(self.events[n_evaluations - 1]).difference(
            arrays, may_change=bool(self.earlier_segments)
        )
        if difference:
            if self.window_number > 0:  # Rewind to the first window.
                self._begin()
            return difference
        # The shorter run's final state is not the final state of this run, so its metrics are dropped.
        final_metrics = [key for key in arrays if key.startswith("final_")]
        self._load(LazyArrays.merge(arrays, without=final_metrics), grow=True)
        last_executed_piece = [piece.evaluation for piece in self.pieces].index(n_evaluations - 1)
        self.position = last_executed_piece + 1
        return ""

    def _load(self, arrays: Mapping[str, np.ndarray], *, grow: bool = False) -> None:
        """Load :meth:`state_arrays`, which may have fewer buffers than this run if ``grow`` is true."""
        self.executor.load(arrays, grow=grow)
        self.bad = stored_array(arrays, "bad", self.bad.dtype).copy()
        for key in arrays:
            end, _, metric = key.partition("_")
            if end in ("initial", "final"):
                self.unrecorded.setdefault(end, {})[metric] = arrays[key]
        columns = {key.removeprefix("metric_"): arrays[key] for key in arrays if key.startswith("metric_")}
        shapes = {values.shape for values in columns.values()}
        seed_shapes = {self.bad.shape, *(shape[1:] for shape in shapes)}
        has_numbers = all(values.dtype.kind in "biuf" for values in columns.values())
        if len(shapes) > 1 or seed_shapes != {(len(self.problems),)} or not has_numbers:
            raise other_states()
        evaluations = zip(*columns.values(), strict=True)
        self.recorded = [dict(zip(columns, values, strict=True)) for values in evaluations]


def _wire_bytes(op: Op, element_bytes: dict[str, int]) -> int:
    """Return the bytes that one event of the type ``op`` sends to other nodes."""
    total = 0
    for message in op.sends:
        if message.slot >= 0:
            bank = op.operands[message.slot].bank
        elif message.sender == SERVER:
            bank = "reply"
        else:
            bank = "message"
        total += element_bytes.get(bank, 0) * op.messages // len(op.sends)
    return total
