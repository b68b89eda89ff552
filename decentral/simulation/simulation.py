"""The state of a running simulation, which advances step by step, records metrics and can be saved and restored."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from decentral.cost.simulated_cluster import CostModelCluster
from decentral.engine.arrays import check_storable, unwrap_keys, wrap_keys
from decentral.engine.batching import (
    ROW_BYTES,
    BatchPlan,
    Carry,
    assign_slots,
    choose_widths,
    lasting_banks,
    make_plan,
)
from decentral.engine.evaluation import held, recorder
from decentral.engine.execute import (
    BLOCKS,
    EVERYWHERE,
    Banks,
    EagerClock,
    ExecutionContext,
    Program,
    executor,
    run_events,
)
from decentral.engine.instructions import FromWorker, Pair
from decentral.engine.ops import RESET, SERVER, SYNC, Op
from decentral.engine.stream import Stream, Window
from decentral.engine.trace import ColumnHash, Trace
from decentral.errors import InvalidInput
from decentral.problem import stack_shards
from decentral.simulation.divergence import finite
from decentral.simulation.fingerprint import Fingerprint
from decentral.simulation.initial_state import (
    Start,
    feedback_keys,
    fitted,
    gradient_scale,
    relative_rates,
    stack_algorithms,
    step_weights,
    targets_of,
    weighed,
    worker_weights,
)
from decentral.simulation.memory import check_banks
from decentral.simulation.setup import Setup, check_workers
from decentral.simulation.shapes import size_of, slot_shapes
from decentral.simulation.sharding import as_devices, compiled, fetched, mesh_of, on_host, placed

CHUNK_EVENTS = 2**16
"""Events of one call to the device: compile time, memory and the loss from a crash stay bounded."""
LAUNCHED_ROW_BYTES = 2**28
"""Bytes the events of a row should not exceed on a GPU. No cache is to be kept there: a row of few bytes takes as long as its
operations take to be launched, some tens at some microseconds, in which 2 TB/s move about as much. Not measured."""


class Simulation:
    """The state, the position and the metrics of a run. :func:`decentral.simulation.driver.run_to_end` drives it.

    Args:
        setup: The setup of the run, with its events.
        tolerant: Whether the other replicas continue when one diverges. ``bad`` marks those that have diverged.

    Raises:
        InvalidInput: The algorithm cannot run on these events or devices, or the state does not fit into memory.
    """

    def __init__(self, setup: Setup, *, tolerant: bool = False) -> None:
        trace, executor = setup.events, setup.executor
        assert trace is not None
        if executor not in ("batched", "eager"):
            raise InvalidInput("executor", executor, "'batched' or 'eager'")
        self.mesh: Mesh | None = mesh_of(as_devices(setup.devices), trace.total_workers)
        if self.mesh is not None and executor == "eager":
            advice = "One event keeps one of them busy."
            raise InvalidInput("executor", executor, "'batched' on several devices", advice)
        check_workers(setup.problems, trace)
        replicas, stored_s = len(trace.replicas), trace.replicas[0].unit_s or 1.0
        if self.mesh is not None:  # The original problems would keep all their data on the first device.
            setup = dataclasses.replace(setup, problems=on_host(setup.problems))
        self.setup, self.environments, self.algorithms = setup, setup.environments, setup.algorithms
        self.problems = setup.problems
        self.trace: Trace = trace  # type: ignore[assignment]  # a stream answers what is asked of the whole
        self.stream = trace if isinstance(trace, Stream) else None
        self.name, self.record, self.executor, self.tolerant = setup.name, setup.record, executor, tolerant
        # The metrics of the initial and the final state, if no record falls there. They serve to detect divergence.
        self.unrecorded: dict[str, dict[str, np.ndarray]] = {}
        self.dtype = np.dtype(self.problems[0].dtype)
        self.unit_s = stored_s if self.environments[0] is None else self.environments[0].time_unit_s
        self.wall_s: dict[str, float] = dict.fromkeys(("timeline", "plan", "compile", "run", "record"), 0.0)
        self.wall_s["timeline"] = setup.events_wall_s
        self.recorded: list[dict[str, np.ndarray]] = []
        self.states: list[Any] = []
        self.bad = np.zeros(replicas, bool)
        seeds = [replica.seed or 0 for replica in trace.replicas]
        roots = [jax.random.key(seed) for seed in seeds]
        self._prepare(roots)
        self._begin()
        lasting = ("worker", "server") if self.served else dict(trace.banks) or (self.holder,)
        sizes = lasting_banks(self.trace)
        check_banks({bank: sizes[bank] for bank in lasting}, self.slots, self.element_bytes)
        states = self._initial_states(roots)
        # Algorithms may put one array in two fields; donated buffers must be distinct.
        copies = jax.tree.map(jnp.copy, states)
        alone = self.mesh is None
        self.banks = self.banks_of(copies) if alone else compiled(self.banks_of, self.mesh, BLOCKS)(copies)
        if self.record.target_metric is not None:
            self.record.check_target(self.metric_names())

    # -- preparation ---------------------------------------------------------------------------------------------------

    def _prepare(self, roots: Sequence[jax.Array]) -> None:
        """Set up the program, the data and the keys, given a root key for each replica. No state is allocated."""
        trace, n = self.trace, self.trace.n_workers
        self.per_problem = len(set(map(id, self.problems))) > 1
        problems = self.problems if self.per_problem else self.problems[:1]
        algorithm, per_replica = stack_algorithms(self.algorithms, self.dtype)
        occurs = tuple(op.name for op in trace.ops if trace.counts[op.name] and not op.is_mark)
        lasting = tuple(lasting_banks(trace))
        self.program = Program(problems[0], trace.ops, occurs, per_replica, n, lasting, self.mesh)
        # Algorithms that hold one copy hold it at a server; a pipeline in stages; all others have a state per worker. Where those
        # meet servers, the model is the servers'.
        self.served = any(op.meeting == SYNC.meeting for op in trace.ops)
        self._used = {operand.bank for op in trace.ops if op.name in occurs for operand in op.operands}
        one_copy = self.served or "server" in self._used
        self.holder = "stage" if trace.has_stages else "server" if one_copy else "worker"
        shapes = fitted(self.program, trace, self.algorithms[0], self.holder, self.served)
        per_model = problems[0].workers_per_model
        self.models = {"worker": n, "server": 1, "stage": n // per_model}[self.holder]

        self.message_bytes = size_of(shapes.params if shapes.message is None else shapes.message)
        self.elements = slot_shapes(self.problems[0], self.algorithms[0], shapes)
        exchange_weights, update_weights = step_weights(self.algorithms, self.environments, self.dtype)
        if exchange_weights is not None:
            sent = FromWorker(shapes.message, jax.ShapeDtypeStruct((), jnp.int32))
            self.elements["pair"] = Pair(sent, sent)
        self.element_bytes = {bank: size_of(element) for bank, element in self.elements.items()}
        # Their slots hold what was sent beside what comes.
        wire = {"pair": size_of(shapes.message), "reply": size_of(shapes.reply)}
        if self.environments[0] is not None and isinstance(self.environments[0].cluster, CostModelCluster):
            requirements = self.environments[0].requirements
            self.message_bytes = requirements.message_bytes
            wire = {
                "pair": requirements.message_bytes,
                "message": requirements.message_bytes,
                "reply": requirements.reply_bytes,
            }
        self.op_bytes = [_wire_bytes(op, self.element_bytes | wire) for op in trace.ops]

        self.start = Start(trace, self.problems, self.program, self.models, self.served, self.setup.initial)
        keys, worker = self.start.keys_of(roots), np.arange(trace.total_workers)
        shards = stack_shards(problems) if self.per_problem else problems[0].shards
        rows = jax.tree.leaves(problems[0].shards)[0].shape[0]  # one, if all workers have the same data
        shard_of = np.minimum(worker % n // per_model, rows - 1) + self.per_problem * (worker // n * rows)
        scale = gradient_scale(
            self.program, trace, self.problems, self.algorithms[0], self.holder, self.served
        )
        context = ExecutionContext(
            algorithm,
            None,
            jnp.asarray(shard_of, jnp.int32),
            jnp.asarray(worker // n, jnp.int32),
            keys,
            scale,
            feedback_keys=feedback_keys(trace, self.algorithms[0], keys),
            exchange_weights=exchange_weights,
            update_weights=update_weights,
        )
        self.rates = relative_rates(trace, self.models)
        # Decided by what the run is, not by what its seeds drew: a seed's metrics do not depend on its companions.
        cluster = None if self.environments[0] is None else self.environments[0].cluster
        weighted = self.rates if cluster is not None and cluster.unequal else None
        targets = targets_of(
            self.problems, trace, self.per_problem, self.models, self.record.workers, weighted
        )
        # On several devices the data lie in blocks, and a few numbers per worker on every one.
        blocks = BLOCKS if self.mesh is None or rows * len(problems) % self.mesh.size == 0 else EVERYWHERE
        self.context = placed(context, self.mesh, EVERYWHERE)._replace(
            shards=placed(shards, self.mesh, blocks)
        )
        self.targets = placed(targets, self.mesh, EVERYWHERE)

    def _initial_states(self, roots: Sequence[jax.Array]) -> Any:
        """Return the states at the start, and keep them in the context if workers are ever reset to them."""
        states = self._first_states(roots)
        if self.setup.states is not None:
            plain, given = unwrap_keys((states, self.setup.states))
            shapes, theirs = (jax.tree.map(np.shape, tree) for tree in (plain, given))
            if shapes != theirs:
                raise InvalidInput("states", theirs, f"the shapes {shapes}")
            check_storable("states", given, plain, "Use the dtypes that the algorithm's init returns.")
            given = jax.tree.map(lambda own, value: np.asarray(value, own.dtype), plain, given)
            states = wrap_keys(placed(given, self.mesh, BLOCKS), states)
        if RESET.name in self.program.occurs:
            self.context = self.context._replace(start=states["worker"] if self.served else states)
        return states

    def _first_states(self, roots: Sequence[jax.Array]) -> Any:
        """The states at the start, on the devices."""
        start, points = self.start.states_at, self.start.starting_points
        if self.mesh is None or self.setup.initial is not None:
            return start(placed(points(roots), self.mesh, BLOCKS), self.context)
        # No device ever holds all of them.
        begin = compiled(lambda roots, context: start(points(roots), context), self.mesh, BLOCKS)
        return begin(placed(list(roots), self.mesh, EVERYWHERE), self.context)

    def banks_of(self, states: Any) -> Banks:
        """All banks at the start: the models' states, and empty slots; may be traced."""
        if self.holder == "stage":
            flat = jax.tree.map(lambda leaf: jax.lax.collapse(leaf, 0, 2), states)
            banks = {name: flat[name.partition(":")[2]] for name, _ in self.trace.banks}
        else:
            banks = dict(states) if self.served else {self.holder: states}
        for bank, size in self.slots.items():
            banks[bank] = jax.tree.map(
                lambda leaf, size=size: jnp.zeros((size, *leaf.shape), leaf.dtype), self.elements[bank]
            )
        return banks

    def _begin(self) -> None:
        """The records, and the first window. A trace that is there as a whole is one window."""
        trace, stream = self.trace, self.stream
        self.times_s, self.events = self.record.schedule(trace)
        self._weights = worker_weights(self.problems, trace.n_workers)
        self.plan: BatchPlan | None = None
        self.clock: EagerClock | None = None
        self.window_number, self._widths, self._carry = -1, None, None
        self._past_windows = ColumnHash()
        # An extended run batches its events as an uninterrupted one does, because the widths affect the rounding.
        horizons_s = np.array([replica.horizon_s for replica in trace.replicas])
        marks = self.record.uninterrupted_marks(horizons_s, trace.one_horizon)
        self._width_barriers = marks.before(trace if stream is None else stream.sample, 0)
        if stream is None:
            self._windows, self.last_window = iter([Window(trace, 0, self.events, 0)]), 0
        else:
            with self._timed("plan"):
                self._widths = choose_widths(
                    stream.sample, self._event_bytes(), self._width_barriers, trace.counts
                )
                self._carry = Carry.start(stream.sample, stream.slots, stream.group_entries)
                self._windows, self.last_window = stream.windows(), len(stream.cuts) - 2
        self.next_window()
        slots = assign_slots(trace)[1] if self.plan is None else self.plan.slots
        self.slots = {bank: size for bank, size in slots.items() if bank in self._used}

    def next_window(self) -> None:
        """Make the next window the one at hand, and plan it."""
        if self.window_number >= 0:
            self._past_windows.add(self.window.trace)
        # A stream is simulated again here, and its first pass has already reported the protocol's warnings.
        with self._timed("timeline"), warnings.catch_warnings(action="ignore", category=UserWarning):
            self.window = next(self._windows)
        self.window_number, self.position = self.window_number + 1, 0
        with self._timed("plan"):
            trace = weighed(self.window.trace, self._weights)
            if self.executor == "eager":
                self.clock = EagerClock(trace, self.unit_s)
                self.capacity = self.group_capacity = CHUNK_EVENTS
            else:
                if self._widths is None and not np.array_equal(self._width_barriers, self.events):
                    self._widths = choose_widths(trace, self._event_bytes(), self._width_barriers)
                self.plan = make_plan(
                    trace,
                    self.window.barriers,
                    self._widths,
                    self._event_bytes(),
                    self.unit_s,
                    self._carry,
                    self.program.devices,
                )
                if self.window_number == 0:
                    self.capacity, self.group_capacity = self._capacities(self.plan)
            self.pieces = self._pieces()

    def _event_bytes(self) -> list[float]:
        """Bytes one event of each op moves: its operands, and the data a gradient reads."""
        sizes, data = self.element_bytes, max(problem.gradient_bytes for problem in self.problems)
        # Rows are chosen for a CPU's cache; on anything else they may hold more by as much as the events count for less.
        scale = 1.0 if jax.default_backend() == "cpu" else ROW_BYTES / LAUNCHED_ROW_BYTES
        return [
            scale * sum(sizes.get(o.bank, 0) for o in op.operands if o.reads or o.writes)
            + scale * (data if op.computes == "before" and not (op.kind or op.is_mark) else 0.0)
            for op in self.trace.ops
        ]

    def _capacities(self, plan: BatchPlan) -> tuple[int, int]:
        """Rows and sections of one call to the device, as many as lie between two records where that is less."""
        if self.stream is None:
            rows = int(np.diff(plan.segment_rows).max(initial=1))
            sections = int(np.diff(plan.segment_sections).max(initial=1))
        else:
            rows = int(np.diff([0, *self.events.tolist(), len(self.trace)]).max())
            sections = self.stream.sections
        entries = max(1, sum(plan.group_entries.values()) * len(self.trace.replicas))
        return (
            max(1, min(rows, CHUNK_EVENTS // max(1, sum(plan.widths)))),
            max(1, min(sections, CHUNK_EVENTS // entries)),
        )

    def _pieces(self) -> list[tuple[int, int, int, int, int]]:
        """What there is to do of a window in order: ``(first row, last, first section, last, barrier)``, barrier -1 for none.

        A section is some rows, then its group ops. Without a plan every event is a row.
        """
        if self.plan is None:
            rows = np.concatenate([[0], self.window.barriers, [len(self.window.trace)]])
            segments = range(len(rows))
        else:
            rows, segments = self.plan.section_rows, self.plan.segment_sections.tolist()
        pieces, records = [], len(self.window.barriers)
        for segment, (section, end) in enumerate(itertools.pairwise(segments)):
            barrier, row = (
                self.window.first_barrier + segment if segment < records else -1,
                int(rows[section]),
            )
            while True:
                # As many whole sections as fit; a section that does not fit is cut between its rows.
                whole = int(np.searchsorted(rows, row + self.capacity, side="right")) - 1
                upto = min(whole, section + self.group_capacity, end)
                if upto >= end:
                    pieces.append((row, int(rows[end]), section, end, barrier))
                    break
                stop = int(rows[upto]) if upto > section else row + self.capacity
                pieces.append((row, stop, section, max(upto, section), -1))
                row, section = stop, max(upto, section)
        return [piece for piece in pieces if piece[1] > piece[0] or piece[3] > piece[2] or piece[4] >= 0]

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
        """Execute at most ``CHUNK_EVENTS`` events, and record the metrics if a record is due.

        States are checked for NaN and infinity at every record and at the end.
        """
        while self.position >= len(self.pieces):
            self.next_window()
        first, last, section, end, barrier = self.pieces[self.position]
        with self._timed("run"):
            if last > first or end > section:
                self._advance(first, last, section, end)
                jax.block_until_ready(self.banks)
        if barrier >= 0:
            with self._timed("record"):
                self._record(barrier)
        self.position += 1
        if barrier < 0 and self.done:  # No record checks the final state.
            self.bad |= ~finite(self.held()).reshape(len(self.bad), -1).all(1)
            with self._timed("record"):
                self.unrecorded["final"] = self._measured(self._no_time).as_dict()

    def _advance(self, first: int, last: int, section: int, end: int) -> None:
        if self.plan is None:
            assert self.clock is not None
            self.banks = run_events(
                self.program, self.banks, self.trace, first, last, self.context, self.clock, self.dtype
            )
            return
        rows = self.plan.rows(first, last, self.capacity, self.dtype)
        program = executor(self.program)
        if not self.program.active_groups():
            self.banks = program.run_rows(self.banks, rows, 0, last - first, self.context)
            return
        groups = self.plan.group_rows(section, end, self.group_capacity, self.dtype)
        ends = np.zeros(self.group_capacity, np.int32)
        ends[: end - section] = self.plan.section_rows[section + 1 : end + 1] - first
        self.banks = program.run_sections(
            self.banks, rows, groups, ends, end - section, last - first, self.context
        )

    @cached_property
    def _recorder(self) -> Callable:
        record = recorder(
            self.program, self.holder, self.per_problem, self.record.evaluate, self.record.gradient_norm
        )
        return record if self.mesh is None else compiled(record, self.mesh, EVERYWHERE)

    def _measured(self, elapsed: np.ndarray):
        """The metrics of the states as they are, ``elapsed`` after their last events."""
        there = elapsed if self.mesh is None else placed(elapsed, self.mesh, BLOCKS)
        return self._recorder(self.banks, there, self.context, self.targets)

    @property
    def _no_time(self) -> np.ndarray:
        return np.zeros(self.models * len(self.trace.replicas), self.dtype)

    def held(self) -> Any:
        """The states of all models, their number in front."""
        return held(self.banks, self.holder, self.models * len(self.trace.replicas))

    def elapsed_at(self, barrier: int) -> np.ndarray:
        """``(models,)``: how long the models' states have to flow from their last event to a record, in the unit of ``flow``."""
        if self.holder == "stage":  # whose parts were written at several times, and do not flow
            return self._no_time
        if self.clock is not None:
            written_s = self.clock.last_write_s
        else:
            assert self.plan is not None
            written_s = self.plan.last_write_s[barrier - self.window.first_barrier]
        return self._elapsed(written_s, self.times_s[:, barrier])

    def elapsed_at_end(self) -> np.ndarray:
        """Return the time ``(models,)`` from each model's last event to the end of the run, in the unit of ``flow``."""
        if self.holder == "stage" or self.has_diverged or not self.done:
            return self._no_time
        written_s = self.plan.final_write_s if self.plan is not None else self.clock.last_write_s  # type: ignore[union-attr]
        ends_s = np.array([replica.horizon_s for replica in self.trace.replicas])
        return self._elapsed(written_s, ends_s)

    def _elapsed(self, written_s: np.ndarray, times_s: np.ndarray) -> np.ndarray:
        now_s = np.repeat(times_s, self.models)
        workers, servers = self.trace.total_workers, self.trace.lasting["server"]
        of_servers = written_s[workers:][: len(now_s) * servers : servers]
        return (
            (now_s - (written_s[:workers] if self.holder == "worker" else of_servers)) / self.unit_s
        ).astype(self.dtype)

    def _record(self, barrier: int) -> None:
        metrics = self._measured(self.elapsed_at(barrier)).as_dict()
        # A state that is finite still may be too large for its loss; what a problem evaluates beside that is its own.
        numbers = [value for name, value in metrics.items() if not name.startswith(("train_", "test_"))]
        self.bad |= ~(metrics.pop("finite").astype(bool) & np.isfinite(numbers).all(0))
        if self.has_diverged:
            return
        self.recorded.append(metrics)
        if self.record.states:
            self.states.append(fetched(self.held()))

    def warm_up(self) -> None:
        """Compile on a chunk of padding, so that the run's wall time is the run's."""
        with self._timed("compile"):
            if self.plan is not None and len(self.trace):
                self._advance(0, 0, 0, 0)
            metrics = self._measured(self._no_time).as_dict()
        if self.window_number == self.position == 0 and self.events[0] > 0:
            self.unrecorded["initial"] = metrics

    def metric_names(self) -> tuple[str, ...]:
        """The metrics of a record, known before there is one."""
        names = jax.eval_shape(self._recorder, self.banks, self._no_time, self.context, self.targets).names
        return tuple(name for name in names if name != "finite")

    @property
    def reached_s(self) -> float:
        """The simulated time, to about a piece."""
        trace = self.window.trace
        events = len(trace) * self.position // max(1, len(self.pieces))
        return self.trace.horizon_s if self.done else float(trace.time_s[events - 1]) if events else 0.0

    # -- checkpoints ---------------------------------------------------------------------------------------------------

    def snapshot(self) -> dict[str, np.ndarray]:
        """Return everything that :meth:`restore` needs, as plain arrays."""
        arrays = {"position": np.array(self.position), "pieces": np.array(self.pieces)}
        return arrays | {"window": np.array(self.window_number)} | self.state_arrays()

    def state_arrays(self) -> dict[str, np.ndarray]:
        """Return the states, the buffers in flight and the recorded metrics as plain arrays."""
        arrays = {"bad": self.bad.copy()}
        for number, leaf in enumerate(jax.tree.leaves(fetched(self.banks))):
            arrays[f"state_{number}"] = leaf
        for key in self.recorded[0] if self.recorded else ():
            arrays[f"metric_{key}"] = np.stack([entry[key] for entry in self.recorded])
        for end, metrics in self.unrecorded.items():
            arrays |= {f"{end}_{key}": values for key, values in metrics.items()}
        return arrays

    def restore(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Continue from a :meth:`snapshot` of the same run. The eager executor and ``Record(states=True)`` are not supported.

        Raises:
            InvalidInput: The arrays belong to another run.
        """
        # The state that earlier windows pass on is derived again.
        for _ in range(self.window_number, min(int(arrays.get("window", 0)), self.last_window)):
            self.next_window()
        # Another version of the package may cut the run elsewhere, and its position would then be meaningless.
        if not np.array_equal(arrays["pieces"], self.pieces):
            raise InvalidInput("checkpoint", "a run cut into other pieces", "the checkpoint of this run")
        self._load(arrays)
        self.position = int(arrays["position"])

    def fingerprint(self, events: int | None = None) -> Fingerprint:
        """Return what determines the state after a number of events, which must end in the current window. The default is all."""
        done = self.window.trace.part(0, None if events is None else events - self.window.first)
        widths = None if self.plan is None else self.plan.widths
        settings = (
            self.context._replace(algorithm=None, shards=None, start=None),
            self.targets.recorded,
            self.unit_s,
        )
        return Fingerprint(
            self._past_windows.copy(), done, (widths, self.program.occurs, self.program.devices), self.problems,
            (self.algorithms, self.setup.initial, self.setup.states), settings,
            (self.record.evaluate, self.record.gradient_norm, self.record.workers),
        )  # fmt: skip

    def continue_after(self, arrays: Mapping[str, np.ndarray]) -> str:
        """Move to the end of a shorter run whose records are the first ones of this run.

        Args:
            arrays: The :meth:`state_arrays` of the shorter run, with the arrays of its :meth:`fingerprint`.

        Returns:
            An empty string, or a description of what differs between the runs. This run then stays at its beginning.
        """
        records = max((len(values) for key, values in arrays.items() if key.startswith("metric_")), default=0)
        if self.plan is None or not 0 < records <= len(self.events):
            return "their records"
        while self.window.first_barrier + len(self.window.barriers) < records:
            self.next_window()
        if differs := self.fingerprint(int(self.events[records - 1])).difference(arrays):
            if self.window_number:
                self._begin()
            return differs
        self._load({key: values for key, values in arrays.items() if not key.startswith("final_")}, grow=True)
        self.position = 1 + [piece[-1] for piece in self.pieces].index(records - 1)
        return ""

    def _load(self, arrays: Mapping[str, np.ndarray], *, grow: bool = False) -> None:
        """Load :meth:`state_arrays`. With ``grow``, this run may have more buffers in flight than the stored one."""
        leaves, structure = jax.tree.flatten(unwrap_keys(self.banks))
        stored = []
        for number, leaf in enumerate(leaves):
            value = arrays.get(f"state_{number}")
            if value is not None and value.dtype == np.dtype(f"V{leaf.dtype.itemsize}"):
                value = value.view(leaf.dtype)  # An npz file stores types such as bfloat16 as raw bytes.
            if grow and value is not None and value.shape[1:] == leaf.shape[1:] and len(value) < len(leaf):
                value = np.concatenate(
                    [value, np.zeros((len(leaf) - len(value), *leaf.shape[1:]), value.dtype)]
                )
            if value is None or value.shape != leaf.shape or value.dtype != leaf.dtype:
                raise InvalidInput("checkpoint", "states of another shape", "the checkpoint of this run")
            stored.append(value)
        put = jnp.array if self.mesh is None else partial(placed, mesh=self.mesh, spec=BLOCKS)
        self.banks = wrap_keys(jax.tree.unflatten(structure, [put(value) for value in stored]), self.banks)
        self.bad = arrays.get("bad", self.bad).copy()
        for key, values in arrays.items():
            end, _, metric = key.partition("_")
            if end in ("initial", "final"):
                self.unrecorded.setdefault(end, {})[metric] = values
        columns = {key[7:]: values for key, values in arrays.items() if key.startswith("metric_")}
        records = zip(*columns.values(), strict=True)
        self.recorded = [dict(zip(columns, values, strict=True)) for values in records]


def _wire_bytes(op: Op, element_bytes: dict[str, int]) -> int:
    """Bytes an op puts on the wire: tokens it opens, errors it sends, a stage's parameters both ways, a server's answer."""
    own = f"message:{op.kind}" if op.kind else "message"
    banks = [
        op.operands[m.slot].bank if m.slot >= 0 else "reply" if m.sender == SERVER else own for m in op.sends
    ]
    return sum(element_bytes.get(bank, 0) * op.messages // len(banks) for bank in banks)
