"""The sequential executor of a simulation: its initial states, memory estimate, metrics and checkpoints."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm import Algorithm
from decentral.arrays import is_key, unwrap_keys, wrap_keys
from decentral.errors import Conflict
from decentral.executor.base import (
    Executor,
    Piece,
    RunLayout,
    cut_into_pieces,
    other_states,
    stacked_metrics,
    stored_array,
)
from decentral.executor.batched.schedule import assign_slots
from decentral.executor.devices import as_devices, fetched, free_device_bytes
from decentral.executor.evaluation import (
    Models,
    algorithm_metrics,
    distance_metrics,
    loss_recorder,
    model_view,
)
from decentral.executor.sequential.clock import EventClock
from decentral.executor.sequential.interpreter import START, EventInterpreter, scalars
from decentral.executor.sequential.statistics import Moments, magnitude
from decentral.executor.sequential.store import Buffer, Element, Place, Store
from decentral.jaxpr.kernel import Call, Kernel, shapes_like
from decentral.model.pipeline import pipeline_state, stage_banks
from decentral.problem import Problem
from decentral.results.model import FinalModels
from decentral.simulation.initial_state import Targets, checked_states, initial_state, server_key
from decentral.simulation.memory import COPIES, require_memory
from decentral.simulation.shapes import size_of
from decentral.trace.ops import RESET
from decentral.trace.stream import Window
from decentral.trace.trace import Trace

STEP_EVENTS = 32
"""The number of events between two opportunities for a checkpoint and a progress report."""
DRY_RUN_EVENTS = 2000
"""The minimum number of events in the dry run that predicts the sequential executor's memory use.

For later events, the prediction uses the peak number of gradients and messages in flight.
"""
NEGLIGIBLE_BYTES = 2**26
"""The amount of memory in bytes that is too small to be worth checking.

A run needs no dry run if its states take less than this even when they share no arrays.
"""
EVALUATION_COPIES = 2
"""The copies of the parameters that a record needs: the average model, and one worker's model after ``flow``."""
_WORKING = "activations and other working memory"
_MEMORY_ADVICE = (
    "Use fewer workers or seeds, an optimizer with less state, or smaller batches with problem.accumulate. Delete "
    "earlier results that are no longer needed. If messages pile up on slow links, send fewer of them."
)


class _MemoryGuard:
    """A guard that stops a run before its states fill the memory and the operating system kills the process.

    The memory of a run is normally estimated from its events before it starts. That is impossible if the protocol decides on its
    events by reading the workers' states. This guard therefore checks the free memory during the run, as the states grow.

    Args:
        expected_bytes: The size up to which the states are known to fit.
        step_bytes: The largest number of bytes that one event adds to the states.
        working_bytes: The memory that one event needs beside the states.
    """

    def __init__(self, expected_bytes: float, step_bytes: float, working_bytes: float) -> None:
        self._checked_bytes, self._working_bytes = expected_bytes, working_bytes
        self._step_bytes = max(step_bytes, NEGLIGIBLE_BYTES)

    def __call__(self, total_bytes: int) -> None:
        if total_bytes <= self._checked_bytes:
            return
        # The second step covers the event that passes the next check.
        parts = {"more states and messages": 2 * self._step_bytes, _WORKING: self._working_bytes}
        held = f"The states and messages already take {total_bytes / 2**30:,.3g} GiB and are still growing."
        require_memory(parts, f"{held} {_MEMORY_ADVICE}")
        self._checked_bytes = total_bytes + self._step_bytes


class SequentialExecutor(Executor):
    """An executor that keeps every worker's state as separate arrays and executes one event at a time.

    Attributes:
        interpreter: The object that executes the events. Its ``store`` holds the states.
        estimated_bytes: The predicted peak of the memory that the run adds to the process.
    """

    name = "sequential"

    def __init__(self, layout: RunLayout) -> None:
        super().__init__(layout)
        self._limits = as_devices(layout.setup.devices)
        self.devices = jax.devices()[:1] if self._limits is None else self._limits.chosen()
        self._params = shapes_like(jax.eval_shape(layout.program.problem.initial, jax.random.key(0)))

    def plan_window(self, window: Window, trace: Trace, events: np.ndarray, is_first: bool) -> list[Piece]:  # noqa: D102
        self._trace = trace
        self.slots = {bank: size for bank, size in assign_slots(trace)[1].items() if bank in self.layout.used}
        rows = np.concatenate([[0], window.barriers, [len(trace)]])
        return cut_into_pieces(window, rows, range(len(rows)), STEP_EVENTS, STEP_EVENTS)

    # -- the initial state and its memory ------------------------------------------------------------------------------

    def allocate(self) -> None:  # noqa: D102
        capacity, working = self._check_memory()
        store, layout = Store(self.devices, capacity), self.layout
        step = max(
            layout.element_bytes[bank]
            for bank in (*layout.state_banks, *layout.used & layout.element_bytes.keys())
        )
        on_host = working if self.devices[0].platform == "cpu" else 0.0
        store.on_peak = _MemoryGuard(max(self.estimated_bytes - working, NEGLIGIBLE_BYTES), step, on_host)
        self.interpreter = self._started(store)

    def _started(self, store: Store) -> EventInterpreter:
        """Put the initial states of all workers and servers into ``store``, and return an object that executes events on them."""
        layout, trace = self.layout, self.layout.trace
        is_model = layout.program.problem.model is not None
        gradient = partial(_model_gradient, layout.problems) if is_model else None
        clock = EventClock(self._trace, layout.unit_s)
        interpreter = EventInterpreter(
            layout.program, layout.context, layout.elements, store, clock, gradient
        )
        n, per_model = trace.n_workers, layout.program.problem.workers_per_model
        for replica, root in enumerate(layout.roots):
            workers = range(0, n, 1 if layout.served else n // layout.models)
            if store.is_dry:
                points = [
                    store.adopt(self._params) for _ in (workers if layout.start.differs_by_worker else [0])
                ]
            else:
                points = [store.adopt(point) for point in layout.start.points_of(replica, root, workers)]
            own = [points[k if len(points) > 1 else 0] for k in range(len(workers))]
            states = self._initial(interpreter, "init", replica, own, [(worker, 0) for worker in workers])
            for worker, state in zip(workers, states, strict=True):
                if layout.served or layout.holder == "worker":
                    store.put(("worker", replica * n + worker), state)
                else:
                    self._put_model(store, replica * layout.models + worker // per_model, state)
            if layout.served:
                count = trace.persistent["server"]
                states = self._initial(
                    interpreter, "init_server", replica, own[:1] * count, [(0, k) for k in range(count)]
                )
                for k, state in enumerate(states):
                    store.put(("server", replica * count + k), state)
            store.release(buffer for point in points for buffer in point)
        if layout.setup.states is not None:
            self._put_given_states(store)
        for worker in range(trace.total_workers) if RESET.name in layout.program.occurs else ():
            store.put((START, worker), store.hold(store.elements["worker", worker]))
        return interpreter

    def _initial(
        self,
        interpreter: EventInterpreter,
        name: str,
        replica: int,
        points: list[Element],
        owners: list[tuple[int, int]],
    ) -> Iterator[Element]:
        """Create the initial states of one seed's workers or servers, and yield them one at a time.

        Args:
            interpreter: The object that runs the compiled code.
            name: The algorithm's method that creates a state, which is ``"init"`` for workers and ``"init_server"`` for servers.
            replica: The position of the seed in the run.
            points: The initial parameters of each state.
            owners: A pair of indices ``(worker, server)`` for each state, which selects its random key. A worker's state uses the
                key of ``worker``. A server's state uses a key that is derived from that key and from ``server``.
        """
        program, first = self.layout.program, replica * self.layout.trace.n_workers

        def compute(context, numbers, params):
            replica, worker, number = numbers
            key = context.keys[worker] if name == "init" else server_key(context.keys[worker], number)
            return (initial_state(program.algorithm_of(context, replica), name, params, key),)

        routine = interpreter.routine(name, compute, [[interpreter.scalar_shapes()[0]] * 3, self._params])
        common = scalars([replica], np.int32)
        rows = [
            [interpreter.context, [*common, *scalars([first + worker, number], np.int32)], point]
            for (worker, number), point in zip(owners, points, strict=True)
        ]
        devices = [interpreter.device_of(first + worker) for worker, _ in owners]
        return (state for (state,) in interpreter.runner.run_each(routine, rows, devices))

    def _put_model(self, store: Store, model: int, state: Element) -> None:
        """Store the state of one model. The state of a pipelined model is split into its stages."""
        if self.layout.holder != "stage":
            store.put((self.layout.holder, model), state)
            return
        tree = jax.tree.structure(self._state_shapes).unflatten([buffer.value for buffer in state])
        banks = stage_banks(self.layout.program.problem.stages, tree)
        for bank, places in self._stage_places(model).items():
            for k, place in enumerate(places):
                store.put(place, store.adopt(jax.tree.map(lambda leaf, k=k: leaf[k], banks[bank])))
        store.release(state)

    def _put_given_states(self, store: Store) -> None:
        layout = self.layout
        banks = layout.state_banks if layout.served else {layout.holder: layout.models * layout.replicas}
        shapes = {bank: layout.elements[bank] if layout.served else self._state_shapes for bank in banks}
        like = {
            bank: jax.tree.map(
                lambda leaf, n=count: jax.ShapeDtypeStruct((n, *leaf.shape), leaf.dtype), shapes[bank]
            )
            for bank, count in banks.items()
        }
        given = checked_states(layout.setup.states, like if layout.served else like[layout.holder])
        for bank, count in banks.items():
            for k in range(count):
                own = jax.tree.map(
                    lambda leaf, k=k: np.array(leaf[k]), given[bank] if layout.served else given
                )
                state = store.adopt(wrap_keys(own, shapes[bank]))
                store.put((bank, k), state) if layout.served else self._put_model(store, k, state)

    def _check_memory(self) -> tuple[float, float]:
        """Predict the peak memory of the run, and raise an error if it does not fit.

        Returns:
            A pair ``(capacity, working)`` of sizes in bytes. ``capacity`` is the memory that states may occupy on each device, or
            infinity if no limit is needed. ``working`` is the temporary memory of the computations, for example for activations.
        """
        layout, trace, problem = self.layout, self._trace, self.layout.program.problem
        sizes, limit = layout.element_bytes, free_device_bytes(self.devices, self._limits)
        unshared = sum(count * sizes[bank] for bank, count in (layout.state_banks | self.slots).items())
        model_bytes = problem.working_bytes(self.devices[0])
        if layout.holder == "stage" or unshared < min(NEGLIGIBLE_BYTES, (limit - model_bytes) / COPIES):
            parts = {"states and messages": unshared, _WORKING: model_bytes or (COPIES - 1) * unshared}
            self.estimated_bytes = require_memory(parts, _MEMORY_ADVICE)
            return math.inf, parts[_WORKING]
        copy_bytes = size_of(self._params)
        # The dry run counts the gradient itself.
        working = [model_bytes - copy_bytes]
        # A model evaluates its workers one at a time.
        stacked_copies = layout.targets.recorded.size if problem.model is None else 0
        working.append((EVALUATION_COPIES + stacked_copies) * copy_bytes)

        def on_call(kernel: Kernel, call: Call, device: int) -> None:
            kernel.executable(call, self.devices[device])
            working[-1] = max(working[-1], call.temporary_bytes[self.devices[device]])

        events = min(len(trace), max(DRY_RUN_EVENTS, 12 * trace.total_workers))
        early = assign_slots(trace.part(0, events))[1]
        # A slot of a pairwise exchange shares both of its messages with the slot at the other end.
        later = sum(
            (count - early.get(bank, 0)) * sizes[bank] / (1 + (bank == "pair"))
            for bank, count in self.slots.items()
        )
        store = self._dry_run(events, math.inf, on_call)
        reserve, capacity = max(working), math.inf
        # Without events nothing shows how far the states will grow, so they have to be able to leave the device.
        if store.peak_device_bytes + later + reserve > limit or (not events and limit < math.inf):
            capacity = max(0.0, limit - reserve)
            needed = self._dry_run(events, capacity, None).peak_device_bytes + reserve
            if needed > limit:
                message = (
                    f"A single event needs about {needed / 2**30:,.3g} GiB, of which {reserve / 2**30:,.3g} are working memory, "
                    f"but only {limit / 2**30:,.3g} GiB are free on a device."
                )
                raise Conflict("memory", f"{message} {_MEMORY_ADVICE}")
        parts = {
            f"the states of {trace.total_workers:,} workers and their messages": store.peak_bytes + later,
            _WORKING: reserve * len(self.devices),
        }
        self.estimated_bytes = sum(parts.values())
        # The host holds what does not fit on an accelerator, and at the end of the run it holds all states.
        require_memory(
            parts if self.devices[0].platform == "cpu" else dict([next(iter(parts.items()))]), _MEMORY_ADVICE
        )
        return capacity, parts[_WORKING]

    def _dry_run(self, events: int, capacity_bytes: float, on_call: Callable | None) -> Store:
        """Predict the memory use of a run by executing its events on array shapes only, without any arithmetic.

        Args:
            events: The number of events to execute, from the start of the run.
            capacity_bytes: The memory that states may occupy on each device.
            on_call: An optional function that is notified of each computation that a real run would perform.

        Returns:
            The ``Store`` that tracked the arrays. Its attributes ``peak_bytes`` and ``peak_device_bytes`` hold the peak memory.
        """
        store = Store(self.devices, capacity_bytes, is_dry=True)
        interpreter = self._started(store)
        interpreter.runner.on_call = on_call
        interpreter.advance(0, events)
        for model in range(self.layout.models * self.layout.replicas):
            self._view(interpreter, model, 0.0)  # The final models are kept.
        return store

    def compile(self) -> None:
        """Do nothing, because this executor has no separate compilation phase.

        For a large model, the code of the events was already compiled when the memory of the run was estimated.
        """

    # -- running and measuring -----------------------------------------------------------------------------------------

    def advance(self, first: int, last: int, section: int, end: int) -> None:  # noqa: D102
        self.interpreter.advance(first, last)

    def last_write_s(self, record: int | None) -> np.ndarray:  # noqa: D102
        return self.interpreter.clock.last_write_s

    @property
    def _state_shapes(self) -> Any:
        """The shapes of the state of one model."""
        return self.layout.elements[self.layout.holder]

    def _stage_places(self, model: int) -> dict[str, list[Place]]:
        counts = {bank: size // self.layout.models for bank, size in self.layout.trace.banks}
        return {bank: [(bank, model * count + k) for k in range(count)] for bank, count in counts.items()}

    def _model(self, store: Store, model: int) -> Element:
        """Fetch the state of one trained model from ``store``, the container of all states, as a flat sequence of arrays.

        ``model`` is an index among the models of all seeds. Depending on the algorithm, the state is that of a worker, that of a
        seed's first server, or the stacked states of a pipeline's stages.

        The arrays are reference-counted, so the caller must pass them to ``store.release`` afterward.
        """
        layout = self.layout
        if layout.holder != "stage":
            stride = layout.trace.persistent["server"] if layout.holder == "server" else 1
            return store.hold(store.elements[layout.holder, model * stride])
        stages = {
            bank: jax.tree.map(
                lambda *leaves: jnp.stack([jax.device_put(leaf, self.devices[0]) for leaf in leaves]),
                *(_tree(layout.elements[bank], store.elements[place]) for place in places),
            )
            for bank, places in self._stage_places(model).items()
        }
        network = layout.problems[model // layout.models].model
        assert network is not None
        initial = network.initial_state()
        return store.adopt(pipeline_state(layout.program.problem.stages, initial, stages))

    def _view_routine(self, interpreter: EventInterpreter) -> Any:
        program, (index, elapsed, _) = self.layout.program, interpreter.scalar_shapes()

        def compute(context, replica, elapsed, state):
            return model_view(program.algorithm_of(context, replica), state, elapsed)

        return interpreter.routine("view", compute, [index, elapsed, self._state_shapes])

    def _view(self, interpreter: EventInterpreter, model: int, elapsed: float) -> list[Element]:
        """Extract from one model's state everything that the metrics need.

        ``model`` is an index among the models of all seeds, and ``elapsed`` is the time since that model's last update.

        Returns:
            A list of four items, whose arrays the caller must free with ``interpreter.store.release``.

            * The parameters right after the last update.
            * The parameters at the current time. They differ only if the algorithm changes its state continuously between
              updates.
            * The number of messages sent.
            * The metrics that the algorithm itself defines.
        """
        layout, state = self.layout, self._model(interpreter.store, model)
        numbers = [scalars([model // layout.models], np.int32), scalars([elapsed], layout.dtype)]
        device = interpreter.device_of(model) if layout.holder == "worker" else 0
        view = interpreter.runner.run(
            self._view_routine(interpreter), [interpreter.context, *numbers, state], device
        )
        interpreter.store.release(state)
        return view

    def measure(self, elapsed: np.ndarray, members: np.ndarray | None) -> dict[str, np.ndarray]:  # noqa: D102
        layout, record, summaries = self.layout, self.layout.setup.record, []
        targets = layout.targets.among(layout.among_models(members))

        def models(replica: int) -> Iterator[tuple[int | None, Any]]:
            return self._summarize(replica, elapsed, targets, summaries)

        # Diverging states overflow, which the caller reports from the values.
        with np.errstate(all="ignore"):
            if layout.program.model_state is not None:
                losses = self.model_metrics(models, members, self.devices[0])
            else:
                found = [dict(models(replica)) for replica in range(layout.replicas)]
                losses = self._losses(found, targets) if record.evaluate else {}
            finite = np.asarray(
                np.isfinite(self.magnitudes()).reshape(layout.replicas, -1).all(1), np.float64
            )
        return stacked_metrics(summaries) | {"finite": finite} | losses

    def _summarize(
        self, replica: int, elapsed: np.ndarray, targets: Targets, summaries: list
    ) -> Iterator[tuple[int | None, Any]]:
        """Go through the models of one seed in order to compute its metrics, and yield those whose loss should be evaluated.

        The same pass computes the metrics that need no data, such as the consensus distance. They are not yielded, but appended
        to ``summaries`` as one dictionary.

        Args:
            replica: The position of the seed in the run.
            elapsed: The time since the last update of each model of the run.
            targets: The optima, the workers that are up, and those to evaluate individually.
            summaries: The list that receives the dictionary of metrics.

        Yields:
            Pairs ``(worker, parameters)``. For the average of the workers that are up, ``worker`` is None.
        """
        layout = self.layout
        store = self.interpreter.store
        members = np.ones(layout.models, bool) if targets.members is None else targets.members[replica]
        routine, structure = self._view_routine(self.interpreter), jax.tree.structure(self._params)
        stored, flowed = Moments(structure, self.devices[0]), Moments(structure, self.devices[0])
        sources = [[routine.kernel.first_equal[k] for k in routine.results[part]] for part in (0, 1)]
        stored = flowed if sources[0] == sources[1] else stored
        evaluated = (
            set(np.asarray(targets.recorded)[replica].tolist()) if layout.setup.record.evaluate else set()
        )
        reported = []
        for worker in range(layout.models):
            model = replica * layout.models + worker
            view = self._view(self.interpreter, model, elapsed[model])
            if members[worker]:
                flowed.add(view[1])
                if stored is not flowed:
                    stored.add(view[0])
            reported.append(
                [routine.tree(k, [np.asarray(buffer.value) for buffer in view[k]]) for k in (2, 3)]
            )
            if worker in evaluated and members[worker]:
                yield worker, _tree(self._params, view[1])
            store.release(buffer for part in view for buffer in part)
        optimum = (
            jax.tree.map(lambda leaf: leaf[replica], targets.optimum)
            if layout.per_problem
            else targets.optimum
        )
        weighted = jax.tree.map(lambda leaf: leaf[replica], targets.weighted_optimum)
        sent, own = jax.tree.map(lambda *values: np.array([values], np.float64), *reported)
        metrics = {name: values[0] for name, values in algorithm_metrics(sent, own, members[None]).items()}
        summaries.append(distance_metrics(stored, flowed, optimum, weighted) | metrics)
        if layout.setup.record.evaluate:
            yield None, flowed.mean

    def _losses(self, found: Sequence[dict[int | None, Any]], targets: Targets) -> dict[str, np.ndarray]:
        """Evaluate the loss and the other metrics that need data, and return them by name with one value per seed.

        ``found`` holds the parameters to evaluate, as one dictionary per seed. Each key is the index of a worker, or None for the
        average of the workers' parameters.

        For a ``ModelProblem``, use ``model_metrics`` instead of this method.
        """
        layout = self.layout
        context = layout.context
        no_workers = jax.tree.map(lambda leaf: np.zeros((0, *leaf.shape), leaf.dtype), self._params)
        recorded = []
        for parameters, workers in zip(found, np.asarray(targets.recorded).tolist(), strict=True):
            # The average fills the place of a worker that is down, so that the shapes stay the same.
            of_workers = [parameters.get(worker, parameters[None]) for worker in workers]
            recorded.append(_stack(of_workers) if workers else no_workers)
        means = _stack([parameters[None] for parameters in found])
        is_up = None if targets.members is None else np.take_along_axis(targets.members, targets.recorded, 1)
        models = Models(means, _stack(recorded), is_up)
        problem, norm = layout.program.problem, layout.setup.record.gradient_norm
        metrics = loss_recorder(problem, layout.per_problem, norm)(
            models, context.shards, targets.validation, targets.optimal_value
        ).as_dict()
        return metrics

    def _trees(self, bank: str | None) -> list[Any]:
        """Return the algorithm's current states as a list of pytrees.

        ``bank`` is ``"worker"`` for the states of all workers, or ``"server"`` for those of all servers. With None, the list has
        one state per trained model, whether a worker, a server or a pipeline holds it.
        """
        layout, store = self.layout, self.interpreter.store
        if bank is not None:
            return [
                _tree(layout.elements[bank], store.elements[bank, k]) for k in range(layout.state_banks[bank])
            ]
        trees = []
        for model in range(layout.models * layout.replicas):
            state = self._model(store, model)
            trees.append(_tree(self._state_shapes, state))
            store.release(state)
        return trees

    def states(self, select: Callable[[Any], Any] = lambda state: state, bank: str | None = None) -> Any:  # noqa: D102
        return _stack([select(tree) for tree in self._trees(bank)])

    def magnitudes(self) -> np.ndarray:  # noqa: D102
        states = [jax.tree.leaves(tree) for tree in self._trees(None)]
        found = {
            key: magnitude(leaf)
            for key, leaf in {id(leaf): leaf for state in states for leaf in state}.items()
        }
        return np.array([max((found[id(leaf)] for leaf in state), default=0.0) for state in states])

    def final(  # noqa: D102
        self, models: slice, algorithms: Sequence[Algorithm], elapsed: np.ndarray
    ) -> tuple[Callable[[], Any], Callable[[], FinalModels]]:
        count, parameters = self.layout.models, []
        for model in range(models.start, models.stop):
            view = self._view(self.interpreter, model, elapsed[model])
            parameters.append(_tree(self._params, view[1]))
            self.interpreter.store.release(buffer for part in view for buffer in part)
        states, parameters = _on_host((self._trees(None)[models], parameters))
        found = FinalModels.of_workers(
            [parameters[first : first + count] for first in range(0, len(parameters), count)]
        )
        return partial(_stack, states), lambda: found

    # -- checkpoints ---------------------------------------------------------------------------------------------------

    def arrays(self) -> dict[str, np.ndarray]:
        """Return all states, and all gradients and messages in flight, as named NumPy arrays for a checkpoint.

        An array that several states share is stored once. Index tables record which arrays make up each state and each buffer.
        """
        store, numbers, tables = self.interpreter.store, {}, {}
        for (bank, index), element in sorted(store.elements.items()):
            row = [index, *(numbers.setdefault(buffer, len(numbers)) for buffer in element)]
            tables.setdefault(f"elements_{bank}", []).append(row)
        arrays = {f"state_{number}": fetched(buffer.value) for buffer, number in numbers.items()}
        return (
            arrays | {name: np.array(rows) for name, rows in tables.items()} | self.interpreter.clock.arrays()
        )

    def load(self, arrays: Mapping[str, np.ndarray], *, grow: bool) -> None:  # noqa: D102
        layout, store, clock = self.layout, self.interpreter.store, self.interpreter.clock
        tables = {
            name.removeprefix("elements_"): rows
            for name, rows in arrays.items()
            if name.startswith("elements_")
        }
        if any(len(tables.get(bank, ())) != count for bank, count in layout.state_banks.items()):
            raise other_states()
        elements, buffers = {}, {}
        for bank, rows in tables.items():
            shapes = jax.tree.leaves(layout.elements["worker" if bank == START else bank])
            plain = jax.eval_shape(unwrap_keys, shapes)
            if rows.shape[1] != 1 + len(shapes):
                raise other_states()
            for index, *numbers in rows.tolist():
                for number, shape, like in zip(numbers, shapes, plain, strict=True):
                    value = stored_array(arrays, f"state_{number}", like.dtype)
                    if value.shape != like.shape:
                        raise other_states()
                    buffers[number] = wrap_keys(value, shape) if is_key(shape) else value
                elements[bank, index] = numbers
        # A shorter run without outages has no states to reset to, so this run keeps its own.
        for place in [place for place in store.elements if place[0] != START]:
            store.release(store.elements.pop(place))
        adopted = {number: store.adopt(value)[0] for number, value in buffers.items()}
        for place, numbers in elements.items():
            store.put(place, store.hold(adopted[number] for number in numbers))
        store.release(adopted.values())
        clock.load(arrays)

    @property
    def rounding(self) -> Any:  # noqa: D102
        return self.name

    def info(self) -> dict[str, Any]:  # noqa: D102
        entries: dict[str, Any] = {"estimated_peak_bytes": round(self.estimated_bytes)}
        if len(self.devices) > 1:
            entries["devices"] = {"count": len(self.devices), "platform": self.devices[0].platform}
        if self.interpreter.store.capacity_bytes < math.inf:
            entries["fetched_from_host_bytes"] = self.interpreter.store.fetched_bytes
        return entries


def _model_gradient(
    problems: Sequence[Problem], point: Any, shard: int, stream: Any, step: Any, device: Any
) -> Any:
    """Compute one worker's mini-batch gradient at the parameters ``point``, for a problem that wraps a user's model.

    ``problems`` has the problem of each seed. The integer ``shard`` identifies the worker's data: ``divmod(shard, n_workers)``
    gives the index of the problem and the index of the worker. The other arguments are passed to the problem's
    ``compute_gradient``.
    """
    replica, worker = divmod(shard, len(problems[0].shards["count"]))
    return problems[replica].compute_gradient(point, worker, stream, step, device)  # type: ignore[attr-defined]


def _tree(shapes: Any, element: Iterable[Buffer]) -> Any:
    return jax.tree.structure(shapes).unflatten([buffer.value for buffer in element])


def _stack(trees: Sequence[Any]) -> Any:
    return jax.tree.map(lambda *leaves: np.stack(leaves), *fetched(list(trees)))


def _on_host(tree: Any) -> Any:
    """Convert the leaves of a pytree to NumPy arrays, transferring an array that occurs several times only once.

    On a CPU, the NumPy arrays are views and not copies.
    """
    distinct = {id(leaf): leaf for leaf in jax.tree.leaves(tree)}
    found = {key: fetched(leaf) for key, leaf in distinct.items()}
    return jax.tree.map(lambda leaf: found[id(leaf)], tree)
