"""The initial states of the sequential executor's workers, servers and stages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import jax
import numpy as np

from decentral.arrays import wrap_keys
from decentral.executor.base import (
    RunLayout,
)
from decentral.executor.sequential.clock import EventClock
from decentral.executor.sequential.interpreter import START, EventInterpreter, scalars
from decentral.executor.sequential.store import Element, Place, Store
from decentral.executor.start import checked_states, initial_state, server_key
from decentral.model.pipeline import stage_banks
from decentral.problem import Problem
from decentral.trace.ops import RESET
from decentral.trace.trace import Trace


def start_interpreter(layout: RunLayout, events: Trace, store: Store) -> EventInterpreter:
    """Put the initial states of all workers and servers into ``store``, and return an object that executes events on them."""
    trace = layout.trace
    is_model = layout.program.problem.model is not None
    gradient = partial(_model_gradient, layout.problems) if is_model else None
    clock = EventClock(events, layout.unit_s)
    interpreter = EventInterpreter(layout.program, layout.context, layout.elements, store, clock, gradient)
    n, per_model = trace.n_workers, layout.program.problem.workers_per_model
    for replica, root in enumerate(layout.roots):
        workers = range(0, n, 1 if layout.served else n // layout.models)
        if store.is_dry:
            points = [
                store.adopt(interpreter.packed(layout.parameter_shapes))
                for _ in (workers if layout.start.differs_by_worker else [0])
            ]
        else:
            points = [
                store.adopt(interpreter.packed(point))
                for point in layout.start.points_of(replica, root, workers)
            ]
        own = [points[k if len(points) > 1 else 0] for k in range(len(workers))]
        states = _initial(layout, interpreter, "init", replica, own, [(worker, 0) for worker in workers])
        for worker, state in zip(workers, states, strict=True):
            if layout.served or layout.holder == "worker":
                store.put(("worker", replica * n + worker), state)
            else:
                _put_model(layout, interpreter, replica * layout.models + worker // per_model, state)
        if layout.served:
            count = trace.persistent["server"]
            states = _initial(
                layout, interpreter, "init_server", replica, own[:1] * count, [(0, k) for k in range(count)]
            )
            for k, state in enumerate(states):
                store.put(("server", replica * count + k), state)
        store.release(buffer for point in points for buffer in point)
    if layout.initial_states is not None:
        _put_given_states(layout, interpreter)
    for worker in range(trace.total_workers) if RESET.name in layout.program.occurs else ():
        store.put((START, worker), store.hold(store.elements["worker", worker]))
    return interpreter


def _initial(
    layout: RunLayout,
    interpreter: EventInterpreter,
    name: str,
    replica: int,
    points: list[Element],
    owners: list[tuple[int, int]],
) -> Iterator[Element]:
    """Create the initial states of one seed's workers or servers, and yield them one at a time.

    Args:
        layout: The description of the run.
        interpreter: The object that runs the compiled code.
        name: The algorithm's method that creates a state, which is ``"init"`` for workers and ``"init_server"`` for servers.
        replica: The position of the seed in the run.
        points: The initial parameters of each state.
        owners: A pair of indices ``(worker, server)`` for each state, which selects its random key. A worker's state uses the
            key of ``worker``. A server's state uses a key that is derived from that key and from ``server``.
    """
    program, first = layout.program, replica * layout.trace.n_workers

    def compute(context, numbers, params):
        replica, worker, number = numbers
        key = context.keys[worker] if name == "init" else server_key(context.keys[worker], number)
        return (initial_state(program.algorithm_of(context, replica), name, params, key),)

    routine = interpreter.routine(
        name, compute, [[interpreter.scalar_shapes()[0]] * 3, layout.parameter_shapes]
    )
    common = scalars([replica], np.int32)
    rows = [
        [interpreter.context, [*common, *scalars([first + worker, number], np.int32)], point]
        for (worker, number), point in zip(owners, points, strict=True)
    ]
    devices = [interpreter.placement.of_worker(first + worker) for worker, _ in owners]
    return (state for (state,) in interpreter.runner.run_each(routine, rows, devices))


def _put_model(layout: RunLayout, interpreter: EventInterpreter, model: int, state: Element) -> None:
    """Store the state of one model. The state of a pipelined model is split into its stages."""
    store = interpreter.store
    if layout.holder != "stage":
        store.put((layout.holder, model), state)
        return
    tree = interpreter.packing(layout.state_shapes).unpack([buffer.value for buffer in state])
    banks = stage_banks(layout.program.problem.stages, tree)
    for bank, places in stage_places(layout, model).items():
        for k, place in enumerate(places):
            store.put(
                place, store.adopt(interpreter.packed(jax.tree.map(lambda leaf, k=k: leaf[k], banks[bank])))
            )
    store.release(state)


def _put_given_states(layout: RunLayout, interpreter: EventInterpreter) -> None:
    store = interpreter.store
    banks = layout.state_banks if layout.served else {layout.holder: layout.models * layout.replicas}
    shapes = {bank: layout.elements[bank] if layout.served else layout.state_shapes for bank in banks}
    like = {
        bank: jax.tree.map(
            lambda leaf, n=count: jax.ShapeDtypeStruct((n, *leaf.shape), leaf.dtype), shapes[bank]
        )
        for bank, count in banks.items()
    }
    given = checked_states(layout.initial_states, like if layout.served else like[layout.holder])
    for bank, count in banks.items():
        for k in range(count):
            own = jax.tree.map(lambda leaf, k=k: np.array(leaf[k]), given[bank] if layout.served else given)
            state = store.adopt(interpreter.packed(wrap_keys(own, shapes[bank])))
            store.put((bank, k), state) if layout.served else _put_model(layout, interpreter, k, state)


def stage_places(layout: RunLayout, model: int) -> dict[str, list[Place]]:
    """Return the places of the stages of one pipelined model, by bank."""
    counts = {bank: size // layout.models for bank, size in layout.trace.banks}
    return {bank: [(bank, model * count + k) for k in range(count)] for bank, count in counts.items()}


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
