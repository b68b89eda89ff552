"""The execution of events while they are generated, for protocols whose timing depends on the workers' states."""

from __future__ import annotations

import dataclasses
import functools
import math
import types
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from decentral.errors import Conflict, ProtocolError
from decentral.executor.sequential.executor import SequentialExecutor
from decentral.executor.sequential.interpreter import EventInterpreter
from decentral.executor.sequential.runner import Routine
from decentral.executor.sequential.store import Buffer, Element
from decentral.executor.sequential.workspace import scalars
from decentral.jaxpr.kernel import shapes_like
from decentral.protocol import Context, Node, NodeProtocol, Stop, StopAtGradients, StopAtTime
from decentral.protocol.observer import EndOfEvents
from decentral.pytrees import PyTree
from decentral.results.record import Record
from decentral.simulation.setup import Setup
from decentral.simulation.simulation import Simulation
from decentral.trace.ops import RESET
from decentral.trace.trace import Replica, Trace

MOST_VARIANTS = 16
"""The number of times that one function may be compiled for different captured values or argument shapes."""
_SNAPSHOT = "snapshot"
"""The name under which the executor stores the workers' snapshots."""
_Routines = dict[Hashable, dict[Hashable, Routine]]
"""The traced forms of each function's code, by the values that it captures and the shapes of its arguments."""


class WorkerView(NamedTuple):
    """A worker's current parameters and state, from which a custom protocol can decide what the worker does next.

    To read these values, the protocol calls :meth:`ctx.observe(function) <decentral.protocol.Context.observe>`. The simulator
    then calls ``function`` with the worker's ``WorkerView``.

    Attributes:
        params: The worker's current parameters, a pytree with the structure of the problem's parameters.
        state: The state that the algorithm keeps on this worker, with fields such as ``state.optimizer``. If the algorithm
            changes its state continuously between events, ``state`` and ``params`` include these changes up to the current time.
        snapshot: The parameters that the latest call of ``ctx.take_snapshot()`` saved. Before any call, they are the initial
            parameters.
    """

    params: PyTree
    state: PyTree
    snapshot: PyTree

    @property
    def drift(self) -> jax.Array:
        """The Euclidean distance between the worker's current parameters and its snapshot.

        The snapshot is the copy of the parameters that the protocol last saved with ``ctx.take_snapshot()``. Before the first
        such call, it holds the initial parameters.
        """
        return jnp.sqrt(_squared_norm(jax.tree.map(jnp.subtract, self.params, self.snapshot)))


def observed_traces(setup: Setup) -> tuple[list[Trace], tuple[float, ...]]:
    """Execute each seed's events while generating them.

    The result has each seed's trace, and the time at which a divergence ended it, or infinity.
    """
    _check_observable(setup)
    routines = {}
    traces = []
    diverged_s = []
    for index in range(len(setup.seeds)):
        observer = _SeedObserver(setup, index, routines)
        traces.append(observer.timeline())
        diverged_s.append(observer.diverged_s)
    return traces, tuple(diverged_s)


def _check_observable(setup: Setup) -> None:
    """Reject the settings that need all events before training starts."""
    why = f"The timing of {setup.name} on {type(setup.protocol).__name__} depends on the workers' states"
    if setup.requested_executor == "batched":
        reason = f"{why}, so its events are not known in advance and cannot be batched or differentiated."
        raise Conflict("executor", f"{reason} Use 'auto' or 'sequential' instead of 'batched'.", "batched")
    if setup.constants == "realized":
        reason = f"{why}, so the step sizes cannot in turn depend on the timing."
        raise Conflict("constants", f"{reason} Use 'assumed' instead of 'realized'.", "realized")
    if setup.algorithms[0].rescale == "realized_rate":
        reason = f"{why}, so the gradients cannot in turn be scaled by the rates that result."
        raise Conflict(
            "algorithm.rescale", f"{reason} Use 'none' instead of 'realized_rate'.", "realized_rate"
        )
    if setup.environments[0].costs.service is not None:
        count = len(setup.environments[0].optical_units)
        reason = f"{why}, but optical processing units need all events in advance. The cluster has {count} of these units."
        raise Conflict(
            "cluster.optical_units", f"{reason} Remove the optical units, or use another protocol.", count
        )


class _StopUnreachableError(Exception):
    """A divergence keeps the run from reaching its number of gradients."""


class _SeedObserver:
    """The ``Observer`` of one seed, which executes the events so far to answer a query.

    A protocol that stops by gradients may be restarted with longer durations, so answers are cached. All seeds share the
    cache ``routines``.

    A *routine* is a compiled function of a worker's state, and a *snapshot* is a copy of a worker's
    parameters that later queries can compare with.
    """

    def __init__(self, setup: Setup, index: int, routines: dict[Hashable, _Routines]) -> None:
        of_seed = {
            field: getattr(setup, field)[index : index + 1]
            for field in ("seeds", "problems", "environments", "algorithms")
        }
        self._setup = dataclasses.replace(
            setup, executor="sequential", record=Record(count=1, evaluate=False), **of_seed
        )
        self._last_record_s = max(setup.record.times_s or [0.0])
        self._stop: Stop = setup.stop
        self._shared_routines = routines
        self._observations: list[tuple[tuple, Any]] = []
        self._queries = self._gradients = 0
        self._is_started = False
        self.diverged_s = math.inf

    def timeline(self) -> Trace:
        """Run the protocol and return this seed's events, up to the end of the run or until a state diverges."""
        setup = self._setup
        environment = dataclasses.replace(setup.environments[0], observer=self)
        try:
            try:
                return setup.protocol.timeline(environment, self._stop, setup.seeds[0])
            except _StopUnreachableError:
                # The margin covers the rounding of a horizon to whole nanoseconds.
                self._stop = StopAtTime(max(self.diverged_s * (1 + 1e-12) + 1e-9, self._last_record_s))
                return setup.protocol.timeline(environment, self._stop, setup.seeds[0])
        finally:
            # The nodes refer to this object in cycles, which would keep the states alive while the run allocates its own.
            if self._is_started:
                self._interpreter.store.elements.clear()

    # -- queries from the protocol -------------------------------------------------------------------------------------

    def begin(self, empty: Trace) -> None:
        if self.diverged_s < math.inf and isinstance(self._stop, StopAtGradients):
            raise _StopUnreachableError
        self._queries = 0
        if not self._is_started:
            self._start_executor(empty)

    def _start_executor(self, empty: Trace) -> None:
        """Create the initial states and snapshots, given a trace that has event types but no events."""
        seed = self._setup.seeds[0]
        environment = self._setup.environments[0]
        # This simulation only supplies an executor and is never run, so its horizon is a placeholder.
        empty = dataclasses.replace(empty, replicas=(environment.marked(Replica(seed, horizon_s=1.0)),))
        # Resets need a copy of the initial states, which other runs should not pay for.
        resets = environment.cluster_or_default.faults.on_return == "reset"
        expected_ops = [op for op in empty.ops if resets or op != RESET]
        executor = Simulation(dataclasses.replace(self._setup, events=empty), later_ops=expected_ops).executor
        assert isinstance(executor, SequentialExecutor)
        self._layout = executor.layout
        self._is_started = True
        self._interpreter: EventInterpreter = executor.interpreter
        # Workers have states if they hold the models, or keep their own beside a server's (`served`).
        self._has_worker_states = self._layout.served or self._layout.holder == "worker"
        # Seeds with the same program and the same array shapes share their routines.
        leaves, structure = jax.tree.flatten(
            (shapes_like(self._layout.context), self._layout.elements["worker"])
        )
        self._routines = self._shared_routines.setdefault((self._layout.program, structure, *leaves), {})
        self._params = shapes_like(jax.eval_shape(self._layout.program.problem.initial, jax.random.key(0)))
        # Only a NodeProtocol reads snapshots. Synchronous rounds merely ask which workers will send.
        if self._has_worker_states and isinstance(self._setup.protocol, NodeProtocol):
            for worker in range(empty.n_workers):
                self._store_snapshot(0.0, worker)

    def observe(self, events: Trace, time_s: float, worker: int, function: Callable, arguments: tuple) -> Any:
        self._check_holds_state(worker)

        def evaluate() -> Any:
            values = jax.tree.map(_as_argument, arguments)
            leaves, structure = jax.tree.flatten(shapes_like(values))
            key = _identity(function), structure, *leaves
            routine = self._routine(
                key, _code_of(function), functools.partial(_observed, function), (self._params, values)
            )
            snapshot = self._interpreter.store.elements[_SNAPSHOT, worker]
            return self._value(
                routine, time_s, worker, snapshot, list(map(Buffer, self._interpreter.packed(values)))
            )

        return jax.tree.map(np.ndarray.tolist, self._query(events, time_s, worker, evaluate))

    def take_snapshot(self, events: Trace, time_s: float, worker: int) -> None:
        self._check_holds_state(worker)
        self._query(events, time_s, worker, lambda: self._store_snapshot(time_s, worker))

    def will_send(self, events: Trace, time_s: float) -> np.ndarray:
        def evaluate() -> np.ndarray:
            routine = self._routine(None, _will_send, _will_send)
            return np.array(
                [self._value(routine, time_s, worker) for worker in range(events.n_workers)], bool
            )

        return self._query(events, time_s, None, evaluate)

    def _check_holds_state(self, worker: int) -> None:
        if not (self._has_worker_states and 0 <= worker < self._layout.trace.n_workers):
            raise ProtocolError(
                "ctx.observe and ctx.take_snapshot need a worker that holds a model of its own, but this node has none. Call "
                "them only on workers, not on a server or a coordinator. They cannot be used with an algorithm that keeps its "
                "model at a server or in the stages of a pipeline."
            )

    def _query(self, events: Trace, time_s: float, worker: int | None, evaluate: Callable[[], Any]) -> Any:
        """Execute the events since the previous query and return ``evaluate()``, unless it is cached.

        ``worker`` is None for a query about all workers. ``EndOfEvents`` is raised once the run has reached
        its number of gradients or has diverged.
        """
        query = (len(events), time_s, worker)
        query_index = self._queries
        self._queries += 1
        if query_index < len(self._observations):
            # The protocol was restarted, and repeats a query whose events have already been executed.
            earlier_query, answer = self._observations[query_index]
            if earlier_query != query:
                raise ProtocolError(
                    "The protocol behaved differently when it was simulated again with the same seed. Draw random numbers "
                    "only from ctx.random, and keep no state in class attributes or global variables."
                )
            return answer
        if isinstance(self._stop, StopAtGradients):
            self._gradients += int(events.gradients_of_events.sum())
            # A query about all workers belongs to the synchronization that completes the round of the last gradient.
            allowance = 1 if worker is None else 0
            if self._gradients >= self._stop.gradients + allowance:
                raise EndOfEvents
        if self.diverged_s < math.inf:
            raise EndOfEvents
        if len(events):
            self._interpreter.clock.follow(events)
            self._interpreter.advance(0, len(events))
        value = evaluate()
        if isinstance(self._stop, StopAtGradients):  # Only such a run can be restarted.
            self._observations.append((query, value))
        return value

    # -- functions of one worker's state -------------------------------------------------------------------------------

    def _routine(
        self, variant: Hashable, source: Hashable, function: Callable, others: tuple = ()
    ) -> Routine:
        """Trace ``function(algorithm, state, *others)`` into a routine that also tests for divergence.

        In the cache, ``source`` identifies the function's code, and ``variant`` its captured values and shapes.
        """
        variants = self._routines.setdefault(source, {})
        if variant not in variants:
            if len(variants) >= MOST_VARIANTS:
                raise ProtocolError(
                    f"The function passed to ctx.observe has been compiled {MOST_VARIANTS} times, because the values that it "
                    "captures or the shapes of its arguments keep changing. Pass changing numbers as arguments: "
                    "ctx.observe(function, number)."
                )
            program = self._layout.program

            def compute(context, elapsed, state, *values):
                algorithm = program.algorithm_of(context, 0)
                # The algorithm's continuous dynamics advance the state from its last update to the time of the query.
                state = algorithm.flow(state, elapsed)
                if program.model_state is not None:  # Remove the wrapper for non-trainable state.
                    algorithm = algorithm.inner
                    state = state.algorithm
                # |x - y|^2 <= 4 max(|x|^2, |y|^2), so models that pass this test have a finite distance.
                is_finite = jnp.isfinite(4 * _squared_norm(algorithm.eval_params(state)))
                return function(algorithm, state, *values), is_finite

            _, elapsed_shape, _ = self._interpreter.scalar_shapes()
            state_shapes = self._layout.elements["worker"]
            argument_shapes = [self._interpreter.context_packing, elapsed_shape, state_shapes, *others]
            variants[variant] = Routine(compute, argument_shapes, consumed={}, params=self._params)
        return variants[variant]

    def _run(self, routine: Routine, time_s: float, worker: int, *others: Element) -> Element:
        """Evaluate a routine on a worker's state, or raise ``EndOfEvents`` if that has diverged.

        An ``Element`` is a list of buffers in the interpreter's store. The caller must release the result.
        """
        interpreter = self._interpreter
        last_update_s = interpreter.clock.written_s["worker"][worker]
        elapsed = (time_s - last_update_s) / interpreter.clock.unit_s
        state = interpreter.store.elements["worker", worker]
        inputs = [interpreter.context, scalars([elapsed], interpreter.dtype), state, *others]
        result, finite_flag = interpreter.runner.run(routine, inputs, interpreter.placement.of_worker(worker))
        is_finite = bool(finite_flag[0].value)
        interpreter.store.release(finite_flag)
        # The initial snapshots are taken before the first query, outside of the protocol.
        if not is_finite and self._queries:
            self.diverged_s = time_s
            raise EndOfEvents
        return result

    def _value(self, routine: Routine, time_s: float, worker: int, *others: Element) -> Any:
        result = self._run(routine, time_s, worker, *others)
        value = routine.tree(0, [np.array(buffer.value) for buffer in result])
        self._interpreter.store.release(result)
        return value

    def _store_snapshot(self, time_s: float, worker: int) -> None:
        # The snapshot shares the arrays of the state until the next update overwrites them.
        snapshot = self._run(self._routine(None, _parameters, _parameters), time_s, worker)
        self._interpreter.store.put((_SNAPSHOT, worker), snapshot)


def _observed(function: Callable, algorithm: Any, state: PyTree, snapshot: PyTree, arguments: tuple) -> Any:
    return function(WorkerView(algorithm.eval_params(state), state, snapshot), *arguments)


def _parameters(algorithm: Any, state: PyTree) -> Any:
    return algorithm.eval_params(state)


def _will_send(algorithm: Any, state: PyTree) -> Any:
    return algorithm.will_send(state)


def _squared_norm(tree: PyTree) -> jax.Array:
    return sum((jnp.vdot(leaf, leaf).real for leaf in jax.tree.leaves(tree)), jnp.zeros((), jnp.float32))


def _as_argument(value: Any) -> np.ndarray:
    array = np.asarray(value)
    if array.dtype.kind in "OSU":
        raise ProtocolError(f"The arguments of ctx.observe must be numbers or arrays, but got {value!r}.")
    return array.astype(jax.dtypes.canonicalize_dtype(array.dtype))


def _code_of(function: Any) -> Hashable:
    """Return a key that identifies a function by its code alone, ignoring the values that it captures."""
    if isinstance(function, functools.partial):
        return _code_of(function.func)
    return getattr(function, "__code__", type(function))


class _Same:
    """A wrapper that makes an unhashable object usable as a dictionary key, by comparing its identity."""

    def __init__(self, value: Any) -> None:
        self.value = value

    def __hash__(self) -> int:
        return id(self.value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other.value is self.value


def _identity(value: Any, enclosing: tuple = ()) -> Hashable:
    """Return a key that is equal for functions with the same code and the same captured values.

    The key identifies the compiled form of a function that is passed to ``ctx.observe``. A protocol's event handler creates a new
    lambda each time it runs, so the function object itself cannot be the key.

    ``enclosing`` lists the functions through which ``value`` was reached, outermost first.
    """
    if isinstance(value, Node | Context | list | dict | set):
        what = "self" if isinstance(value, Node) else f"a {type(value).__name__}"
        raise ProtocolError(
            f"The function passed to ctx.observe uses {what}, whose contents can change. The function is compiled only once and "
            "would miss later changes. Pass the values as arguments, as in "
            "ctx.observe(lambda worker, limit: worker.drift > limit, self.limit)."
        )
    if isinstance(value, types.FunctionType):
        if value in enclosing:  # A recursive function captures itself.
            return value.__code__
        cells = (cell.cell_contents for cell in value.__closure__ or ())
        captured_values = (*cells, *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
        # A captured function of another module is compared by identity. Unlike the outermost function, it is
        # not new in every call, and it may keep a mutable cache in its closure.
        if enclosing and value.__globals__ is not enclosing[0].__globals__:
            return value
        return value.__code__, _identity(captured_values, (*enclosing, value))
    if isinstance(value, types.MethodType):
        return _identity((value.__func__, value.__self__), enclosing)
    if isinstance(value, functools.partial):
        return _identity((value.func, value.args, *value.keywords.items()), enclosing)
    if isinstance(value, tuple):
        return tuple(_identity(item, enclosing) for item in value)
    try:
        hash(value)
    except TypeError:
        return _Same(value)
    return type(value), value  # The type separates 1, 1.0 and True, which compare equal.
