"""The state of a running simulation, which advances step by step, records metrics and can be saved and restored."""

from __future__ import annotations

import contextlib
import dataclasses
import time
import warnings
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.cache import unload_excess_programs
from decentral.errors import Conflict
from decentral.executor.base import Executor, RunLayout
from decentral.executor.batched.executor import BatchedExecutor
from decentral.executor.devices import as_devices
from decentral.executor.instructions import FromWorker, Pair
from decentral.executor.memory import size_of
from decentral.executor.program import ExecutionContext, Program, stack_algorithms
from decentral.executor.sequential.executor import SequentialExecutor
from decentral.executor.start import Start, initial_model_states
from decentral.executor.targets import targets_of
from decentral.files import LazyArrays
from decentral.problem import stack_shards
from decentral.problem.pipelining import check_same_stages
from decentral.simulation.agreement import require_same_on_ranks
from decentral.simulation.feedback import feedback_keys
from decentral.simulation.fingerprint import Fingerprint
from decentral.simulation.setup import Setup, check_workers
from decentral.simulation.shapes import model_state_rule, slot_shapes
from decentral.simulation.trace_checks import checked_shapes
from decentral.simulation.weights import relative_rates, step_weights, with_objective_weights, worker_weights
from decentral.simulation.worker_scales import worker_scales
from decentral.trace.membership import Membership
from decentral.trace.ops import LEAVE, SERVER, SYNC, Op
from decentral.trace.slots import persistent_banks
from decentral.trace.stream import Stream, Window
from decentral.trace.trace import ColumnHash, Trace

_SCORES = ("train_", "validation_", "batch_")
"""The prefixes of metrics that may be NaN or infinite in a run that has not diverged, except for ``validation_loss``."""


class Simulation:
    """A run in progress, with the workers' states, the position in the events, and the metrics recorded so far.

    :func:`decentral.simulation.driver.run_to_end` advances it step by step to its end.

    Args:
        setup: The inputs of the run, including its events.
        tolerant: Whether the other seeds continue when one diverges. The attribute ``bad`` marks the seeds that have diverged.
        later_ops: Additional event types to prepare for. They do not occur in this run's events, but the caller will execute them
            on the same states.

    Raises:
        InvalidInput: The algorithm cannot run on these events or devices, or the state does not fit into memory.
    """

    def __init__(self, setup: Setup, *, tolerant: bool = False, later_ops: Collection[Op] = ()) -> None:
        unload_excess_programs()
        trace, is_batched = setup.events, setup.executor == BatchedExecutor.name
        assert trace is not None
        require_same_on_ranks(setup)
        check_workers(setup.problems, trace)
        replicas, stored_s = len(trace.replicas), trace.replicas[0].unit_s or 1.0
        self.setup, self.environments, self.algorithms = setup, setup.environments, setup.algorithms
        self.problems = setup.problems
        self.trace: Trace = trace  # type: ignore[assignment]  # A stream has the same totals as a trace.
        self.stream = trace if isinstance(trace, Stream) else None
        self.name, self.record, self.tolerant = setup.name, setup.record, tolerant
        # The metrics of the initial and the final state, if no record falls there. They serve to detect divergence.
        self.unrecorded: dict[str, dict[str, np.ndarray]] = {}
        self.dtype = np.dtype(self.problems[0].dtype)
        self.unit_s = stored_s if self.environments[0] is None else self.environments[0].time_unit_s
        self.wall_s: dict[str, float] = dict.fromkeys(("timeline", "plan", "compile", "run", "record"), 0.0)
        self.wall_s["timeline"] = setup.events_wall_s
        self.recorded: list[dict[str, np.ndarray]] = []
        self.states: list[Any] = []
        self.bad = np.zeros(replicas, bool)
        self.executor: Executor = (BatchedExecutor if is_batched else SequentialExecutor)(
            self._prepare(is_batched, later_ops)
        )
        self._begin()
        with self._timed("compile"):
            self.executor.allocate()
        if self.record.target_metric is not None:
            self.record.check_target(self.metric_names())

    # -- preparation ---------------------------------------------------------------------------------------------------

    def _prepare(self, is_batched: bool, later_ops: Collection[Op]) -> RunLayout:
        """Build the fixed description of the run that the executor needs: its event types, data, random keys and weights.

        The workers' states are not allocated yet.
        """
        trace, n = self.trace, self.trace.n_workers
        roots = [jax.random.key(replica.seed or 0) for replica in trace.replicas]
        self.per_problem = len(set(map(id, self.problems))) > 1
        problems = self.problems if self.per_problem else self.problems[:1]
        algorithm, per_replica = stack_algorithms(self.algorithms, self.dtype)
        occurs = tuple(
            op.name for op in trace.ops if (trace.counts[op.name] or op in later_ops) and not op.is_mark
        )
        persistent = tuple(persistent_banks(trace))
        rule = model_state_rule(problems[0], trace.persistent["server"])
        if rule is not None:
            rule = rule._replace(is_live=self.setup.is_live)
        self.program = Program(problems[0], trace.ops, occurs, per_replica, n, persistent, rule)
        if self.per_problem and not is_batched and (trace.has_stages or algorithm.feedback is not None):
            check_same_stages(problems)
            self.program = dataclasses.replace(self.program, readers=tuple(problems))
        # A single global model is stored at a server, and a pipeline's model in its stages. Otherwise each worker has a model.
        # If workers have their own states and also synchronize with servers, the servers' model is the one that is evaluated.
        self.served = any(op.pattern == SYNC.pattern for op in trace.ops)
        used = {operand.bank for op in trace.ops if op.name in occurs for operand in op.operands}
        # With local parameters, the servers have no complete model.
        has_global_model = not self.program.has_local_parameters if self.served else "server" in used
        self.holder = "stage" if trace.has_stages else "server" if has_global_model else "worker"
        shapes = checked_shapes(self.program, trace, self.algorithms[0], self.holder, self.served)
        per_model = problems[0].workers_per_model
        self.models = {"worker": n, "server": 1, "stage": n // per_model}[self.holder]

        self.message_bytes = size_of(shapes.model if shapes.message is None else shapes.message)
        self.state_bytes = size_of(shapes.recovery)
        self.elements = slot_shapes(self.problems[0], self.algorithms[0], shapes)
        exchange_weights, update_weights = step_weights(self.algorithms, self.environments, self.dtype)
        if exchange_weights is not None:
            sent = FromWorker(shapes.message, jax.ShapeDtypeStruct((), jnp.int32))
            self.elements["pair"] = Pair(sent, sent)
        self.element_bytes = {bank: size_of(element) for bank, element in self.elements.items()}
        # These buffers hold both the outgoing and the incoming message, so their size is not the size on the wire.
        wire = {"pair": size_of(shapes.message), "reply": size_of(shapes.reply)}
        if self.environments[0] is not None and self.environments[0].cluster_or_default.workload is not None:
            costs = self.environments[0].costs
            self.message_bytes = costs.message_bytes
            self.state_bytes = costs.state_bytes
            wire = {
                "pair": costs.message_bytes,
                "message": costs.message_bytes,
                "reply": costs.reply_bytes,
                "error": costs.error_bytes,
            }
            for stage, (forward_bytes, backward_bytes) in zip(
                costs.stages, costs.activation_bytes, strict=False
            ):
                wire |= {f"token:{stage.gives}": forward_bytes, f"cotoken:{stage.gives}": backward_bytes}
        self.op_bytes = [_wire_bytes(op, self.element_bytes | wire) for op in trace.ops]

        self.start = Start(trace, self.problems, self.program, self.models, self.served, self.setup.initial)
        keys, worker = self.start.keys_of(roots), np.arange(trace.total_workers)
        shards = None  # The sequential executor reads the batches of a model by index.
        if is_batched or rule is None:
            shards = stack_shards(problems) if self.per_problem else problems[0].device_shards
        rows = jax.tree.leaves(problems[0].shards)[0].shape[0]  # This is 1 if all workers share their data.
        shard_of = np.minimum(worker % n // per_model, rows - 1) + self.per_problem * (worker // n * rows)
        has_one_optimizer = self.holder == "server" and not self.served
        scales = worker_scales(
            self.program, trace, self.problems, self.algorithms[0], has_one_optimizer=has_one_optimizer
        )
        if scales.steps is not None:
            update_weights = scales.steps if update_weights is None else update_weights * scales.steps
        context = ExecutionContext(
            algorithm,
            None,
            jnp.asarray(shard_of, jnp.int32),
            jnp.asarray(worker // n, jnp.int32),
            keys,
            scales.gradients,
            feedback_keys=feedback_keys(trace, self.algorithms[0], keys),
            exchange_weights=exchange_weights,
            update_weights=update_weights,
            model_state=initial_model_states(self.problems),
        )
        self.rates = relative_rates(trace, self.models)
        # This depends on the cluster and not on the realized rates, so that a seed's metrics do not depend on the other seeds.
        cluster = None if self.environments[0] is None else self.environments[0].cluster
        weighted = self.rates if cluster is not None and cluster.unequal else None
        workers = self.record.evaluated_workers(problems[0])
        targets = targets_of(self.problems, trace, self.per_problem, self.models, workers, weighted)
        self.context = jax.tree.map(jnp.asarray, context._replace(shards=shards))
        self.targets = targets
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
            start=self.start,
            holder=self.holder,
            served=self.served,
            models=self.models,
            per_problem=self.per_problem,
            elements=self.elements,
            element_bytes=self.element_bytes,
            unit_s=self.unit_s,
            used=frozenset(used),
        )

    def _begin(self) -> None:
        """Move to the start of the run: compute when metrics are recorded, and plan the first window of events.

        A window is a consecutive part of the events. If all events are in memory, they form a single window.
        """
        trace, stream = self.trace, self.stream
        self.times_s, self.events = self.record.schedule(trace)
        self._weights = worker_weights(self.problems, trace.n_workers)
        self.window_number, self._past_windows = -1, ColumnHash()
        self._membership: Membership | None = None
        if stream is None:
            self._windows, self.last_window = iter([Window(trace, 0, self.events, 0)]), 0
        else:
            self._windows, self.last_window = stream.windows(), len(stream.cuts) - 2
        self.next_window()
        self.slots = self.executor.slots

    def next_window(self) -> None:
        """Load the next part of the run's events into memory, and plan its execution. Such a part is called a window."""
        if self.window_number >= 0:
            self._past_windows.add(self.window.trace)
        # A stream is simulated again here, and its first pass has already reported the protocol's warnings.
        with self._timed("timeline"), warnings.catch_warnings(action="ignore", category=UserWarning):
            self.window = next(self._windows)
        self.window_number, self.position = self.window_number + 1, 0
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

    def step(self) -> None:
        """Execute the next events, whose number is bounded, and then record the metrics if an evaluation is due.

        States are checked for NaN and infinity whenever metrics are recorded, and at the end of the run.
        """
        while self.position >= len(self.pieces):
            self.next_window()
        first, last, section, end, barrier = self.pieces[self.position]
        with self._timed("run"):
            if last > first or end > section:
                self.executor.advance(first, last, section, end)
        if barrier >= 0:
            with self._timed("record"):
                self._record(barrier)
        self.position += 1
        if barrier < 0 and self.done:  # No record checks the final state.
            self.bad |= np.isfinite(self.setup.diverged_s)
            self.bad |= ~np.isfinite(self.executor.magnitudes()).reshape(len(self.bad), -1).all(1)
            with self._timed("record"):
                self.unrecorded["final"] = self.executor.measure(self._no_time, self.members)

    @property
    def _no_time(self) -> np.ndarray:
        return np.zeros(self.models * len(self.trace.replicas), self.dtype)

    def members_after(self, events: int) -> np.ndarray | None:
        """Return a mask ``(seeds, workers)`` of the workers that count in the model, or None if none can fail.

        ``events`` is a number of events since the start of the run. It is clipped to the current window.
        """
        return None if self._membership is None else self._membership.after(events - self.window.first)

    @property
    def members(self) -> np.ndarray | None:
        """The mask of :meth:`members_after` at the end of the run, or at the evaluation at which it stopped."""
        records = len(self.recorded)
        return self.members_after(self.events[records] if records < len(self.events) else len(self.trace))

    def elapsed_at(self, barrier: int) -> np.ndarray:
        """Return how long each model has gone without an update at the time of one evaluation of the metrics.

        ``barrier`` is the index of that evaluation. The result has the shape ``(models,)`` and is in the algorithm's unit of
        time. Algorithms whose state changes continuously between updates need it to bring their models up to date.
        """
        if self.holder == "stage":  # Stages are written at different times and have no flow.
            return self._no_time
        written_s = self.executor.last_write_s(barrier - self.window.first_barrier)
        return self._elapsed(written_s, self.times_s[:, barrier])

    def elapsed_at_end(self) -> np.ndarray:
        """Return how long each model has gone without an update when the run ends.

        The result has the shape ``(models,)`` and is in the algorithm's unit of time. It is zero if the run is unfinished, has
        diverged, or uses pipeline parallelism.
        """
        if self.holder == "stage" or self.has_diverged or not self.done:
            return self._no_time
        ends_s = np.array([replica.horizon_s for replica in self.trace.replicas])
        return self._elapsed(self.executor.last_write_s(None), ends_s)

    def _elapsed(self, written_s: np.ndarray, times_s: np.ndarray) -> np.ndarray:
        now_s = np.repeat(times_s, self.models)
        workers, servers = self.trace.total_workers, self.trace.persistent["server"]
        of_servers = written_s[workers:][: len(now_s) * servers : servers]
        return (
            (now_s - (written_s[:workers] if self.holder == "worker" else of_servers)) / self.unit_s
        ).astype(self.dtype)

    def _record(self, barrier: int) -> None:
        metrics = self.executor.measure(self.elapsed_at(barrier), self.members_after(self.events[barrier]))
        # A finite state can still have an infinite loss. The problem's other scores do not indicate divergence.
        numbers = [
            value
            for name, value in metrics.items()
            if name == "validation_loss" or not name.startswith(_SCORES)
        ]
        self.bad |= ~(metrics.pop("finite").astype(bool) & np.isfinite(numbers).all(0))
        # Observed events end where a state overflows, so later records would show a frozen state.
        self.bad |= self.times_s[:, barrier] >= self.setup.diverged_s
        if self.has_diverged:
            return
        self.recorded.append(metrics)
        if self.record.states:
            self.states.append(self.executor.states())

    def warm_up(self) -> None:
        """Compile the run's code in advance, so that compilation is timed separately from execution.

        Detecting divergence requires the metrics of the initial state as a reference. If the run does not record these metrics
        anyway, this method also computes and stores them.
        """
        is_start = self.window_number == self.position == 0
        with self._timed("compile"):
            self.executor.compile()
            # Evaluating a large model only in order to compile that code would take too long.
            is_large = self.executor.name == SequentialExecutor.name or self.program.model_state is not None
            if is_large and not (is_start and self.times_s[0, 0] > 0):
                return
            metrics = self.executor.measure(self._no_time, self.members_after(0))
        if is_start and self.events[0] > 0:
            self.unrecorded["initial"] = metrics

    def metric_names(self) -> tuple[str, ...]:
        """Return the names of the metrics that are computed from the workers' states. This works before the run has started."""
        return tuple(name for name in self.executor.metric_names(self._no_time) if name != "finite")

    @property
    def reached_s(self) -> float:
        """The simulated time that the run has reached, in seconds. It is an estimate for the progress bar."""
        trace = self.window.trace
        events = len(trace) * self.position // max(1, len(self.pieces))
        return self.trace.horizon_s if self.done else float(trace.time_s[events - 1]) if events else 0.0

    # -- checkpoints ---------------------------------------------------------------------------------------------------

    def snapshot(self) -> Mapping[str, np.ndarray]:
        """Return a checkpoint of the run's position, states and metrics, which :meth:`restore` accepts.

        The states are fetched from their devices on demand, which is possible only until the next step.
        """
        arrays = {"position": np.array(self.position), "pieces": np.array(self.pieces)}
        return LazyArrays.merge(arrays, {"window": np.array(self.window_number)}, self.state_arrays())

    def state_arrays(self) -> Mapping[str, np.ndarray]:
        """Return the workers' states, the gradients and messages in flight, and the recorded metrics as named NumPy arrays."""
        arrays = {"bad": self.bad.copy()}
        for key in self.recorded[0] if self.recorded else ():
            arrays[f"metric_{key}"] = np.stack([entry[key] for entry in self.recorded])
        for end, metrics in self.unrecorded.items():
            arrays |= {f"{end}_{key}": values for key, values in metrics.items()}
        return LazyArrays.merge(arrays, self.executor.arrays())

    def restore(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Restore the position, the states and the metrics from a checkpoint that :meth:`snapshot` made of the same run.

        The history of states that ``Record(states=True)`` keeps is not restored.

        Raises:
            InvalidInput: The arrays belong to another run.
        """
        # The state that earlier windows pass on is derived again.
        for _ in range(self.window_number, min(int(arrays.get("window", 0)), self.last_window)):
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

    def fingerprint(self, events: int | None = None) -> Fingerprint:
        """Return the run's fingerprint, which consists of all inputs that determine its state after a given number of events.

        A longer run may continue from the end of a shorter run only if their fingerprints agree at that point.

        Args:
            events: The number of events, counted from the start of the run. The default is all events generated so far. If the
                events are generated part by part, the number must fall within the part that is currently in memory.
        """
        done = self.window.trace.part(0, None if events is None else events - self.window.first)
        settings = (
            self.context._replace(algorithm=None, shards=None, model_state=None),
            self.targets.recorded,
            self.unit_s,
        )
        return Fingerprint(
            self._past_windows.copy(), done, self.executor.rounding, self.problems,
            (self.algorithms, self.setup.initial, self.setup.states), settings,
            (self.record.evaluate, self.record.gradient_norm, self.record.evaluated_workers(self.problems[0])),
        )  # fmt: skip

    def continue_after(self, arrays: Mapping[str, np.ndarray]) -> str:
        """Skip the first part of this run by loading the final state and the metrics of a shorter run with the same beginning.

        Args:
            arrays: The final checkpoint of the shorter run. It holds that run's states and metrics (see :meth:`state_arrays`) and
                the hashes of its inputs (see :meth:`fingerprint`).

        Returns:
            An empty string if the state was loaded. If the two runs do not begin in the same way, nothing is loaded, and the
            string names what differs, such as ``"their problem"``.
        """
        records = max((len(arrays[key]) for key in arrays if key.startswith("metric_")), default=0)
        if not 0 < records <= len(self.events):
            return "their records"
        while self.window.first_barrier + len(self.window.barriers) < records:
            self.next_window()
        if differs := self.fingerprint(int(self.events[records - 1])).difference(arrays):
            if self.window_number:
                self._begin()
            return differs
        final_metrics = [key for key in arrays if key.startswith("final_")]
        self._load(LazyArrays.merge(arrays, without=final_metrics), grow=True)
        self.position = 1 + [piece[-1] for piece in self.pieces].index(records - 1)
        return ""

    def _load(self, arrays: Mapping[str, np.ndarray], *, grow: bool = False) -> None:
        """Load the states, the data in flight and the recorded metrics from the output of :meth:`state_arrays`.

        If ``grow`` is true, the arrays may come from a run that allocated fewer buffers for gradients and messages than this run.
        """
        self.executor.load(arrays, grow=grow)
        self.bad = arrays.get("bad", self.bad).copy()
        for key in arrays:
            end, _, metric = key.partition("_")
            if end in ("initial", "final"):
                self.unrecorded.setdefault(end, {})[metric] = arrays[key]
        columns = {key[7:]: arrays[key] for key in arrays if key.startswith("metric_")}
        records = zip(*columns.values(), strict=True)
        self.recorded = [dict(zip(columns, values, strict=True)) for values in records]


def _wire_bytes(op: Op, element_bytes: dict[str, int]) -> int:
    """Return the bytes that one event of the type ``op`` sends to other nodes.

    This includes every kind of payload, such as workers' messages, servers' replies, and the activations of a pipeline.
    """
    own = f"message:{op.kind}" if op.kind else "message"
    banks = [
        op.operands[m.slot].bank if m.slot >= 0 else "reply" if m.sender == SERVER else own for m in op.sends
    ]
    return sum(element_bytes.get(bank, 0) * op.messages // len(banks) for bank in banks)
