"""The run itself: a state that moves along a plan, records, and can be stopped and taken up again."""

from __future__ import annotations

import contextlib
import itertools
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from decentral.algorithm import Algorithm
from decentral.cost.simulated_cluster import Projected
from decentral.engine.arrays import check_storable, unwrap_keys, wrap_keys
from decentral.engine.execute import (
    BLOCKS,
    EVERYWHERE,
    Banks,
    Context,
    EagerClock,
    Program,
    executor,
    run_events,
)
from decentral.engine.instructions import FromWorker, Pair
from decentral.engine.ops import RESET, SERVER, SYNC, Op
from decentral.engine.plan import (
    ROW_BYTES,
    Carry,
    Plan,
    assign_slots,
    choose_widths,
    lasting_banks,
    make_plan,
)
from decentral.engine.record import held, recorder
from decentral.engine.stream import Stream, Window
from decentral.engine.trace import Trace
from decentral.errors import DivergenceWarning, InvalidInput
from decentral.problem import Problem, stack_shards
from decentral.progress import bar
from decentral.protocol import Network
from decentral.results.result import Result
from decentral.simulation.divergence import diverged, finite
from decentral.simulation.initial_state import (
    Start,
    each,
    feedback_keys,
    fitted,
    gradient_scale,
    relative_rates,
    resolved,
    stack_algorithms,
    step_weights,
    targets_of,
    weighed,
    worker_weights,
)
from decentral.simulation.memory import check_banks
from decentral.simulation.outcome import Outcome
from decentral.simulation.record import Record
from decentral.simulation.shapes import size_of, slot_shapes
from decentral.simulation.sharding import Devices, as_devices, compiled, fetched, mesh_of, on_host, placed
from decentral.topology import Topology

CHUNK_EVENTS = 2**16
"""Events of one call to the device: compile time, memory and the loss from a crash stay bounded."""
LAUNCHED_ROW_BYTES = 2**28
"""Bytes the events of a row should not exceed on a GPU. No cache is to be kept there: a row of few bytes takes as long as its
operations take to be launched, some tens at some microseconds, in which 2 TB/s move about as much. Not measured."""


class Simulation:
    """A run that can be stopped and taken up again: state, position, and the metrics so far.

    The arguments are those of :func:`replay`; ``tolerant``: a replica that diverges is remembered in ``bad``, and the
    others, which never meet it, go on.
    """

    def __init__(
        self,
        trace: Trace | Stream,
        problem: Problem | Sequence[Problem],
        algorithm: Algorithm | Sequence[Algorithm],
        *,
        network: Network | Sequence[Network] | Topology | None = None,
        record: Record | None = None,
        initial: Any = None,
        states: Any = None,
        executor: str = "rows",
        name: str | None = None,
        devices: Devices | int | None = None,
        tolerant: bool = False,
    ) -> None:
        if executor not in ("rows", "eager"):
            raise InvalidInput("executor", executor, "'rows' or 'eager'")
        self.mesh: Mesh | None = mesh_of(as_devices(devices), trace.total_workers)
        if self.mesh is not None and executor == "eager":
            advice = "One event keeps one of them busy."
            raise InvalidInput("executor", executor, "'rows' on several devices", advice)
        replicas = len(trace.replicas)
        stored_s = trace.replicas[0].unit_s or 1.0
        network = Network(network).with_unit(stored_s) if isinstance(network, Topology) else network
        self.networks, self.problems = each("network", network, replicas), each("problem", problem, replicas)
        if self.mesh is not None:
            self.problems = on_host(self.problems)
        for one in self.problems:
            if one.n_workers != trace.n_workers:
                allowed = f"the {trace.n_workers} workers of the trace"
                raise InvalidInput("problem.n_workers", one.n_workers, allowed, "Build it with the same n.")
        given = each("algorithm", algorithm, replicas)
        self.algorithms = tuple(map(resolved, given, self.problems, self.networks))
        self.trace: Trace = trace  # type: ignore[assignment]  # a stream answers what is asked of the whole
        self.stream = trace if isinstance(trace, Stream) else None
        self.record, self.executor = record or Record(), executor
        self.name = name or type(self.algorithms[0]).__name__.lower()
        self.initial, self.given, self.tolerant = initial, states, tolerant
        self.protocol: Any = None  # what made the trace, where that is known
        self.trace_warnings: list[str] = []  # These were issued when the trace was generated.
        # The metrics of the initial and the final state, if no record falls there. They serve to detect divergence.
        self.unrecorded: dict[str, dict[str, np.ndarray]] = {}
        self.dtype = np.dtype(self.problems[0].dtype)
        self.unit_s = stored_s if self.networks[0] is None else self.networks[0].time_unit_s
        self.wall_s: dict[str, float] = dict.fromkeys(("timeline", "plan", "compile", "run", "record"), 0.0)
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
        exchange_weights, update_weights = step_weights(self.algorithms, self.networks, self.dtype)
        if exchange_weights is not None:
            sent = FromWorker(shapes.message, jax.ShapeDtypeStruct((), jnp.int32))
            self.elements["pair"] = Pair(sent, sent)
        self.element_bytes = {bank: size_of(element) for bank, element in self.elements.items()}
        # Their slots hold what was sent beside what comes.
        wire = {"pair": size_of(shapes.message), "reply": size_of(shapes.reply)}
        if self.networks[0] is not None and isinstance(self.networks[0].cluster, Projected):
            demand = self.networks[0].demand
            self.message_bytes = demand.message_bytes
            wire = {
                "pair": demand.message_bytes,
                "message": demand.message_bytes,
                "reply": demand.reply_bytes,
            }
        self.op_bytes = [_wire_bytes(op, self.element_bytes | wire) for op in trace.ops]

        self.start = Start(trace, self.problems, self.program, self.models, self.served, self.initial)
        keys, worker = self.start.keys_of(roots), np.arange(trace.total_workers)
        shards = stack_shards(problems) if self.per_problem else problems[0].shards
        rows = jax.tree.leaves(problems[0].shards)[0].shape[0]  # one, if all workers have the same data
        shard_of = np.minimum(worker % n // per_model, rows - 1) + self.per_problem * (worker // n * rows)
        scale = gradient_scale(
            self.program, trace, self.problems, self.algorithms[0], self.holder, self.served
        )
        context = Context(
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
        cluster = None if self.networks[0] is None else self.networks[0].cluster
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
        if self.given is not None:
            plain, given = unwrap_keys((states, self.given))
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
        if self.mesh is None or self.initial is not None:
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
        self.plan: Plan | None = None
        self.clock: EagerClock | None = None
        self.window_number, self._widths, self._carry = -1, None, None
        if stream is None:
            self._windows, self.last_window = iter([Window(trace, 0, self.events, 0)]), 0
        else:
            with self._timed("plan"):
                self._widths = choose_widths(stream.sample, self._event_bytes(), self.events, trace.counts)
                self._carry = Carry.start(stream.sample, stream.slots, stream.group_entries)
                self._windows, self.last_window = stream.windows(), len(stream.cuts) - 2
        self.next_window()
        slots = assign_slots(trace)[1] if self.plan is None else self.plan.slots
        self.slots = {bank: size for bank, size in slots.items() if bank in self._used}

    def next_window(self) -> None:
        """Make the next window the one at hand, and plan it."""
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

    def _capacities(self, plan: Plan) -> tuple[int, int]:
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
    def done(self) -> bool:
        """Nothing is left to do."""
        return self.position >= len(self.pieces) and self.window_number >= self.last_window

    def step(self) -> None:
        """Do the next piece: at most ``CHUNK_EVENTS`` events, and a record where one is due.

        Raises:
            Diverged: a state is NaN or infinite at a record or at the end.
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
        if barrier < 0 and self.done:  # no record will notice
            self._judge(finite(self.held()).reshape(len(self.bad), -1).all(1))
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
        now_s = np.repeat(self.times_s[:, barrier], self.models)
        workers, servers = self.trace.total_workers, self.trace.lasting["server"]
        of_servers = written_s[workers:][: len(now_s) * servers : servers]
        return (
            (now_s - (written_s[:workers] if self.holder == "worker" else of_servers)) / self.unit_s
        ).astype(self.dtype)

    def _record(self, barrier: int) -> None:
        metrics = self._measured(self.elapsed_at(barrier)).as_dict()
        # A state that is finite still may be too large for its loss; what a problem evaluates beside that is its own.
        numbers = [value for name, value in metrics.items() if not name.startswith(("train_", "test_"))]
        self._judge(metrics.pop("finite").astype(bool) & np.isfinite(numbers).all(0))
        self.recorded.append(metrics)
        if self.record.states:
            self.states.append(fetched(self.held()))

    def _judge(self, good: np.ndarray | np.bool) -> None:
        """Remember which replicas are no longer finite, or end the run there."""
        self.bad |= ~good
        if self.bad.any() and not self.tolerant:
            raise diverged(self)

    def run(self, *, progress: bool = False, after_step: Callable[[], None] = lambda: None) -> Result:
        """Run to the end.

        Args:
            progress: show a progress bar.
            after_step: called after every piece (checkpoints).

        Warns:
            DivergenceWarning: The error of some seed grew by orders of magnitude. A ``tolerant`` run does not warn.
        """
        self.warm_up()
        layout = "{desc} {percentage:3.0f}%|{bar}| {n:.1f}/{total:.1f} s simulated [{elapsed}<{remaining}]"
        total = self.trace.horizon_s
        with bar(shown=progress, total=total, desc=self.name, mininterval=0.2, bar_format=layout) as shown:
            while not self.done:
                self.step()
                shown.update(self.reached_s - shown.n)
                after_step()
        outcome = Outcome(self)
        if not self.tolerant and outcome.divergence_warning:
            warnings.warn(outcome.divergence_warning, DivergenceWarning, stacklevel=3)
        return outcome.result()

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

    # -- results -------------------------------------------------------------------------------------------------------

    def metrics(self) -> dict[str, np.ndarray]:
        """What was recorded so far, ``(seeds, records)`` each."""
        return Outcome(self).metrics()

    def result(self) -> Result:
        """The result up to the last record."""
        return Outcome(self).result()

    # -- checkpoints ---------------------------------------------------------------------------------------------------

    def snapshot(self) -> dict[str, np.ndarray]:
        """Everything needed to take the run up again, as plain arrays."""
        arrays = {"position": np.array(self.position), "pieces": np.array(self.pieces)}
        arrays |= {"window": np.array(self.window_number), "bad": self.bad}
        for number, leaf in enumerate(jax.tree.leaves(fetched(self.banks))):
            arrays[f"state_{number}"] = leaf
        for key in self.recorded[0] if self.recorded else ():
            arrays[f"metric_{key}"] = np.stack([entry[key] for entry in self.recorded])
        for end, metrics in self.unrecorded.items():
            arrays |= {f"{end}_{key}": values for key, values in metrics.items()}
        return arrays

    def restore(self, arrays: dict[str, np.ndarray]) -> None:
        """Take up a run from :meth:`snapshot`'s arrays (rows executor, without ``Record(states=True)``).

        Raises:
            InvalidInput: the arrays are of another run.
        """
        # What the windows before leave to this one is worked out again.
        for _ in range(self.window_number, min(int(arrays.get("window", 0)), self.last_window)):
            self.next_window()
        # Another plan (of another version) cuts the run elsewhere: its position means nothing here.
        if not np.array_equal(arrays["pieces"], self.pieces):
            raise InvalidInput("checkpoint", "a run cut into other pieces", "the checkpoint of this run")
        leaves, structure = jax.tree.flatten(unwrap_keys(self.banks))
        stored = [arrays.get(f"state_{number}") for number in range(len(leaves))]
        for leaf, value in zip(leaves, stored, strict=True):
            if value is None or value.shape != leaf.shape or value.dtype != leaf.dtype:
                raise InvalidInput("checkpoint", "states of another shape", "the checkpoint of this run")
        put = jnp.array if self.mesh is None else partial(placed, mesh=self.mesh, spec=BLOCKS)
        self.banks = wrap_keys(jax.tree.unflatten(structure, [put(value) for value in stored]), self.banks)
        self.position, self.bad = int(arrays["position"]), arrays.get("bad", self.bad)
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
