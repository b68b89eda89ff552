"""The execution of a trace one event at a time, with the instructions that the batched executor uses too.

Every worker's state is a pytree of its own, so nothing is gathered, padded or stacked. Collectives and mixing add up one
message at a time.
"""

from __future__ import annotations

import bisect
import dataclasses
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.arrays import as_stored, host_device
from decentral.executor import instructions
from decentral.executor.program import KEPT_PROGRAMS, ExecutionContext, Program
from decentral.executor.sequential.clock import EventClock, GroupEvent
from decentral.executor.sequential.placement import Placement
from decentral.executor.sequential.runner import Routine, Runner, supplied_gradient
from decentral.executor.sequential.store import HOST, START, Buffer, Element, Place, Store
from decentral.jaxpr.external import Cut, external_call
from decentral.jaxpr.kernel import shapes_like
from decentral.jaxpr.packing import Packed, Packing
from decentral.model.state import ModelTensors, largest, state_leaves, without_start
from decentral.random_keys import Draw
from decentral.trace.ops import AVERAGE, RESET, Op

HostGradient = Callable[[Any, int, Any, Any, Any], Any]
"""A function ``(point, shard, stream, count, device)`` that computes a gradient outside the compiled code of an event."""
LOOKAHEAD_EVENTS = 64
"""The number of events that are searched for the next state to prefetch."""


@lru_cache(maxsize=KEPT_PROGRAMS)
def _routines(program: Program, signature: Any) -> dict[Any, Routine]:
    """Return the dictionary in which the sequential executor caches the JAX functions that it has traced.

    There is one dictionary for each combination of a run configuration (``program``) and array shapes (``signature``). Runs that
    agree in both get the same dictionary, so their functions are compiled only once.
    """
    return {}


class EventInterpreter:
    """An interpreter that executes the events of a trace one at a time on the states in a :class:`Store`.

    Args:
        program: The static configuration of the run, with its event types and its problem.
        context: The hyperparameters, random keys and data.
        shapes: The shapes and dtypes of each type of state, such as one worker's state or one message.
        store: The storage of the states, which the caller has to fill before the first event.
        clock: The object that holds the trace and tracks when each state was last written.
        gradient: A function that computes gradients separately from the rest of an event. If it is None, each gradient
            computation is compiled as a part of its event.
    """

    def __init__(
        self,
        program: Program,
        context: ExecutionContext,
        shapes: Mapping[str, Any],
        store: Store,
        clock: EventClock,
        gradient: HostGradient | None = None,
    ) -> None:
        self.program, self.shapes, self.store, self.clock = program, shapes, store, clock
        self.runner, self.dtype, self._gradient = Runner(store), np.dtype(program.problem.dtype), gradient
        self.context = [Buffer(leaf, is_constant=True) for leaf in jax.tree.leaves(context)]
        self.context_packing = Packing.of(context)
        self.parameter_shapes = shapes_like(jax.eval_shape(program.problem.initial, jax.random.key(0)))
        leaves, structure = jax.tree.flatten(shapes_like((context, dict(shapes))))
        # No routine depends on which ops occur, so a run shares them with the observer that has generated its events.
        self._routines = _routines(
            dataclasses.replace(program, occurs=()),
            (structure, tuple(leaves), jax.config.read("jax_enable_x64")),
        )
        stage_kinds = program.problem.stages.kinds if program.problem.workers_per_model > 1 else ()
        self.placement = Placement(clock.trace, len(store.devices), stage_kinds)
        self._sources: dict[Any, list[np.ndarray]] = {}
        self._uses = _Uses()
        store.next_use = self._uses.next_use

    def packing(self, shapes: Any) -> Packing:
        """Return how the store's buffers hold a pytree of the given shapes."""
        return Packing.of(shapes, self.parameter_shapes)

    def packed(self, tree: Any) -> list[Any]:
        """Return the arrays in which the store holds a pytree of tensors."""
        return self.packing(tree).pack(tree)

    def routine(
        self,
        key: Any,
        function: Callable,
        arguments: Sequence[Any],
        consumed: Mapping[int, int | None] | None = None,
    ) -> Routine:
        """Prepare a JAX function so that this interpreter can call it on its stored states, and return it as a :class:`Routine`.

        The function is traced only the first time that ``key`` is used. Later calls return the cached result.

        Args:
            key: The cache key.
            function: A function ``function(context, *arguments)``, where ``context`` holds the run's data and hyperparameters.
            arguments: The shapes and dtypes of the arguments after ``context``.
            consumed: The arguments that the caller gives up, with ``context`` counted as argument 0. For example,
                ``{1: 0, 4: None}`` means that result 0 may overwrite argument 1, and that argument 4 is simply released.
        """
        if key not in self._routines:
            gradient = None if self._gradient is None else self._external_gradient

            def with_context(context: ExecutionContext, *values: Any) -> tuple:
                return function(context._replace(gradient=gradient or context.gradient), *values)

            self._routines[key] = Routine(
                with_context, [self.context_packing, *arguments], consumed or {}, self.parameter_shapes
            )
        return self._routines[key]

    def _external_gradient(
        self, point: ModelTensors, shards: Any, shard: Any, stream: Any, count: Any
    ) -> Any:
        """Stand for the gradient oracle of a model, which takes and returns whole buffers."""
        packed = point._replace(
            tensors=Packed.of(point.tensors, self.parameter_shapes),
            model_state=Packed.of(point.model_state, self.parameter_shapes),
        )
        gradient = external_call(supplied_gradient, packed, packed, (shard, stream), count)
        return gradient._replace(tensors=gradient.tensors.unpack(), model_state=gradient.model_state.unpack())

    def scalar_shapes(self) -> tuple[Any, Any, Any]:
        """Return the shapes and dtypes of an event's three scalar inputs: a worker index, an elapsed time and a counter."""
        index, elapsed, count = (
            jax.ShapeDtypeStruct((), dtype) for dtype in (np.int32, self.dtype, np.uint32)
        )
        return index, elapsed, count

    def advance(self, first: int, last: int) -> None:
        """Execute the events with the indices ``first`` to ``last - 1`` in the current chunk of the trace, one at a time."""
        trace, may_offload = self.clock.trace, self.store.capacity_bytes < math.inf
        if may_offload and self._uses.trace is not trace:
            self._index_uses()
        for event in range(first, last):
            op, self._uses.event = trace.ops[trace.op[event]], event
            if op.is_mark:
                continue
            if not op.is_group:
                self._single(self.program.as_executed(op), event)
            elif op.is_reduction:
                self._reduction(op, self.clock.tick_group(event))
            else:
                self._communication(op, self.clock.tick_group(event))
            if may_offload:
                self._prefetch(event)
        self.runner.wait()

    # -- events of one or two workers ----------------------------------------------------------------------------------

    def _places(self, op: Op, event: int) -> list[Place]:
        numbers = self.clock.operands[event].tolist()
        return [(operand.bank, number) for operand, number in zip(op.operands, numbers, strict=False)]

    def _single(self, op: Op, event: int) -> None:
        store, places, (elapsed, count) = self.store, self._places(op, event), self.clock.tick(event)
        if op.name == RESET.name:
            store.put(places[0], store.hold(store.elements[START, places[0][1]]))
            return
        numbers = [number for _, number in places]
        arguments = [
            self.context,
            scalars(numbers, np.int32),
            scalars(elapsed, self.dtype),
            scalars(count, np.uint32),
        ]
        # The operands stay in the store during the call, where they can be evicted while a gradient is computed.
        arguments += [
            store.elements[place] if each.reads else []
            for each, place in zip(op.operands, places, strict=True)
        ]
        workers = tuple(number for bank, number in places if bank == "worker")
        device = self.placement.of_event(op, places)
        results = self.runner.run(
            self._event_routine(op), arguments, device, partial(self._compute_gradient, workers, device)
        )
        for operand, place in zip(op.operands, places, strict=True):
            if operand.reads and (operand.writes or operand.closes):
                del store.elements[place]
            elif operand.closes:
                store.release(store.elements.pop(place))
        for operand, place, result in zip(op.operands, places, results, strict=True):
            if operand.writes:
                store.put(place, result)

    def _event_routine(self, op: Op) -> Routine:
        if op.name in self._routines:
            return self._routines[op.name]
        program, shapes = self.program, self.shapes

        def compute(context, operands, elapsed, count, *states):
            return program.apply(op, shapes, context, states, operands, elapsed, count)

        columns = [[shape] * len(op.operands) for shape in self.scalar_shapes()]
        states = [shapes[operand.bank] if operand.reads else None for operand in op.operands]
        consumed = {
            1 + len(columns) + k: k if operand.writes else None
            for k, operand in enumerate(op.operands)
            if operand.reads and (operand.writes or operand.closes)
        }
        return self.routine(op.name, compute, [*columns, *states], consumed)

    def _compute_gradient(
        self, workers: Any, device: int, routine: Routine, cut: Cut, inputs: list[Buffer]
    ) -> Element:
        """Compute a gradient that an event needs, in a separate call before the rest of the event is executed.

        Args:
            workers: The workers of the event. They serve as the key under which their data shard and random key are cached.
            device: The index of the device that computes the gradient.
            routine: The function that computes the rest of the event. It supplies the parameters at which to differentiate.
            cut: The external call that stands for the gradient.
            inputs: The input arrays of ``routine``.

        Returns:
            The leaves of the gradient, as reference-counted arrays (buffers).
        """
        store = self.store
        runner = self.runner
        point = runner.evaluate(routine, cut.argument(0), inputs, device)
        # The shard and the key never change. With a copy on the CPU, reading data does not wait for an accelerator.
        if (cut, workers) not in self._sources:
            source = runner.evaluate(routine, cut.argument(1), inputs, device)
            values = [buffer.value for buffer in source]
            cpu = host_device()
            self._sources[cut, workers] = jax.device_put(values, cpu) if store.computes_on(device) else values
            store.release(source)
        count = runner.evaluate(routine, cut.argument(2), inputs, device)

        def compute(leaves: list) -> list:
            assert self._gradient is not None
            shard, stream = self._sources[cut, workers]
            tree = cut.callee.argument_structure.children()[0].unflatten(leaves[:-1])
            step = np.asarray(leaves[-1])
            return jax.tree.leaves(self._gradient(tree, int(shard), stream, step, store.devices[device]))

        return runner.call_external(cut, compute, point + count, device)

    # -- events of all workers -----------------------------------------------------------------------------------------

    def weighted_sum(self, terms: Iterable[tuple[float, Element]], packing: Packing, device: int) -> Element:
        """Return the weighted sum of pytrees, given as pairs ``(weight, term)``.

        The terms are added one at a time, and each is released afterwards to save memory. Integer leaves are not summed, but are
        taken from the first term.
        """

        def add(context, total, is_first, weight, term):
            def leaf(so_far, new):
                if not jnp.issubdtype(new.dtype, jnp.inexact):
                    return largest(jnp.stack([so_far, new]))
                return jnp.where(is_first, 0, so_far) + weight.astype(new.dtype) * new

            return (jax.tree.map(leaf, total, term),)

        buffers = Packed(packing.buffer_shapes, packing)
        arguments = [buffers, jax.ShapeDtypeStruct((), bool), self.scalar_shapes()[1], buffers]
        routine = self.routine(("add", *packing.buffer_shapes), add, arguments, {1: 0, 4: None})
        total = None
        for weight, term in terms:
            is_first = scalars([total is None], bool)
            total = self.store.hold(term) if total is None else total
            row = [self.context, total, is_first, scalars([weight], self.dtype), term]
            (total,) = self.runner.run(routine, row, device)
        assert total is not None
        return total

    def _actor_routine(
        self, key: Any, function: Callable, bank: str, others: Sequence[Any] = (), consumed: Any = None
    ) -> Routine:
        """Prepare one worker's part of an all-reduce or a mixing step, such as computing its message, as a cached JAX function.

        Args:
            key: The cache key.
            function: The computation, ``function(actor, *values)``. ``actor`` bundles the worker's state, algorithm and random
                key.
            bank: The kind of state that the computation reads, such as ``"worker"``, or an empty string if it reads none.
            others: The shapes and dtypes of ``values``.
            consumed: The arguments of the returned function whose memory may be reused, as in :meth:`routine`.

        Returns:
            A :class:`Routine` with the arguments ``(context, scalars, state, *values)``. It builds ``actor`` from the first
            three, which are the run's data and hyperparameters, the worker's indices and counters (see :meth:`_actors`), and its
            state.
        """
        program = self.program

        def compute(context, scalars, state, *values):
            replica, worker, elapsed, count = scalars
            return function(program.actor(context, state, worker, elapsed, count, replica=replica), *values)

        index, elapsed, count = self.scalar_shapes()
        return self.routine(
            key, compute, [[index, index, elapsed, count], self.shapes.get(bank), *others], consumed
        )

    def _actors(self, group: GroupEvent, workers: Iterable[int]) -> dict[int, Element]:
        """Return the indices and counters that each worker needs to compute its part of an all-reduce or a mixing step.

        Args:
            group: The all-reduce or mixing step.
            workers: The indices of the workers within their seed.

        Returns:
            A dictionary that maps each of ``workers`` to four scalars, wrapped as buffers. They are the index of the seed, the
            worker's index over all seeds, the time since its last update, and the number of earlier steps of this type.
        """
        # Workers with equal values share a buffer, so that results which are equal for all workers are computed only once.
        (replica,), (count,) = scalars([group.replica], np.int32), scalars([group.count], np.uint32)
        times = {value: scalars([value], self.dtype)[0] for value in set(group.elapsed.tolist())}
        first = group.replica * self.program.n_workers
        return {
            worker: [
                replica,
                *scalars([first + worker], np.int32),
                times[float(group.elapsed[worker])],
                count,
            ]
            for worker in workers
        }

    def _reduction(self, op: Op, group: GroupEvent) -> None:
        """Update the global model with a weighted sum of gradients, which are computed and added one at a time."""
        store, runner, program, shapes = self.store, self.runner, self.program, self.shapes
        first = group.replica * program.n_workers
        point_shapes = without_start(shapes["gradient"])
        # The forward passes of a worker that accumulates gradients each start from the model state that the previous one left.
        accumulates = len(set(group.sender)) < len(group.sender)
        model_states: dict[int, Element] = {}
        closes = any(operand.closes for operand in op.operands)
        member = self._actor_routine("member", _member_gradient, "", [point_shapes])
        (packing,) = member.result_packings
        chained = packing.buffers_of(state_leaves(point_shapes)) if accumulates else slice(0, 0)

        def terms(point: Element) -> Iterable[tuple[float, Element]]:
            for sender, weight, step in zip(group.sender, group.weight, group.steps, strict=True):
                worker, device = first + sender, self.placement.of_worker(first + sender)
                numbers = scalars([group.replica, worker], np.int32)
                actor = [*numbers, *scalars(group.elapsed, self.dtype), *scalars([step], np.uint32)]
                gradient_for = partial(self._compute_gradient, worker, device)
                start = list(point)
                start[chained] = model_states.get(sender, point[chained])
                (gradient,) = runner.run(member, [self.context, actor, [], start], device, gradient_for)
                store.release(model_states.get(sender, ()))
                model_states[sender] = store.hold(gradient[chained])
                yield weight, gradient

        def mean_gradient(routine: Routine, cut: Cut, inputs: list[Buffer]) -> Element:
            point = runner.evaluate(routine, cut.arguments, inputs, 0)
            total = self.weighted_sum(terms(point), packing, 0)
            store.release(point)
            if total[chained]:
                store.release(total[chained])
                shares = np.bincount(group.sender, group.weight)
                final = [(shares[sender], state) for sender, state in model_states.items()]
                total[chained] = self.weighted_sum(final, self.packing(point_shapes.model_state), 0)
            return total

        def compute(context, scalars, state, members, point):
            replica, worker, elapsed, count = scalars
            server = program.actor(context, state, worker, elapsed, count, replica=replica)

            def mean(point):
                buffers = packing.pack(point)
                return packing.unpack(external_call(supplied_gradient, buffers, buffers))

            new = (
                instructions.reduce(mean, server, members, point)
                if closes
                else instructions.step(mean, server)
            )
            return (as_stored(new, shapes["server"], op.name, "server"),)

        if op.name not in self._routines:
            index, elapsed, count = self.scalar_shapes()
            arguments = [
                [index, index, elapsed, count],
                shapes["server"],
                index,
                shapes["gradient"] if closes else None,
            ]
            self._routines[op.name] = Routine(
                compute, [self.context_packing, *arguments], {2: 0, 4: None}, self.parameter_shapes
            )
        place, slot = ("server", group.replica), ("gradient", group.slot)
        members = scalars([max(1, sum(weight > 0 for weight in group.weight))], np.int32)
        row = [self.context, self._actors(group, [0])[0], store.elements[place], members]
        row.append(store.elements[slot] if closes else [])
        (store.elements[place],) = runner.run(self._routines[op.name], row, 0, mean_gradient)
        if closes:
            del store.elements[slot]

    def _communication(self, op: Op, group: GroupEvent) -> None:
        """Execute an all-reduce or a mixing step, keeping each worker's message in memory only as long as it is needed."""
        store, runner, n, state_shapes = (
            self.store,
            self.runner,
            self.program.n_workers,
            self.shapes["worker"],
        )
        first, actors = group.replica * n, self._actors(group, range(n))

        def stored(state):
            return as_stored(state, state_shapes, op.name, "worker")

        def contribute(actor):
            message, state = instructions.contribute(actor)
            return message, stored(state)

        send = self._actor_routine(("send", op.name), contribute, "worker", consumed={2: 1})
        message_packing = send.result_packings[0]
        merge = self._actor_routine(
            ("merge", op.name), lambda actor, total, mine: (stored(instructions.merge(actor, actor.state, total, mine)),),
            "worker", [message_packing, message_packing], {2: 0, 3: None, 4: None},
        )  # fmt: skip
        mine_inputs, read = merge.kernel.argument_inputs[4], merge.kernel.inputs_of(merge.outputs)

        is_collective, sums = op.pattern == AVERAGE.pattern, defaultdict(list)
        for sender, receiver, weight in zip(group.sender, group.receiver, group.weight, strict=True):
            if is_collective or receiver >= 0:
                sums[-1 if is_collective else receiver].append((sender, weight))
        receivers = sorted({receiver for receiver in group.receiver if receiver >= 0})
        remaining = Counter(sender for entries in sums.values() for sender, _ in entries)
        messages: dict[int, Element] = {}
        mine: dict[int, Element] = {}
        is_receiver, sent = set(receivers), set()

        def message_of(worker: int) -> Element:
            """Return a worker's message for the current all-reduce or mixing step, computing it when it is first needed."""
            if worker not in sent:
                sent.add(worker)
                place, device = ("worker", first + worker), self.placement.of_worker(first + worker)
                # A worker that does not receive keeps the state that it had before sending.
                state = store.elements[place] if worker in is_receiver else store.hold(store.elements[place])
                gradient_for = partial(self._compute_gradient, first + worker, device)
                messages[worker], state = runner.run(
                    send, [self.context, actors[worker], state], device, gradient_for
                )
                if worker in is_receiver:
                    store.elements[place] = state
                    pairs = zip(mine_inputs, messages[worker], strict=True)
                    mine[worker] = [
                        store.hold([each])[0] if read >> k & 1 else Buffer(None) for k, each in pairs
                    ]
                else:
                    store.release(state)
            return messages.get(worker, [])

        def terms(entries: list[tuple[int, float]]) -> Iterable[tuple[float, Element]]:
            for sender, weight in entries:
                message = message_of(sender)
                remaining[sender] -= 1
                yield weight, store.hold(message) if remaining[sender] else messages.pop(sender)

        def row(worker: int, total: Element) -> list[Element]:
            message_of(worker)
            if not remaining[worker]:
                store.release(messages.pop(worker, ()))
            return [
                self.context,
                actors[worker],
                store.elements["worker", first + worker],
                total,
                mine.pop(worker),
            ]

        devices = [self.placement.of_worker(first + worker) for worker in receivers]
        if is_collective and receivers:
            total = self.weighted_sum(terms(sums[-1]), message_packing, devices[0])
            rows = [row(worker, store.hold(total)) for worker in receivers]
            store.release(total)
            results = runner.run_each(merge, rows, devices)
        else:
            results = (
                runner.run(
                    merge,
                    row(worker, self.weighted_sum(terms(sums[worker]), message_packing, device)),
                    device,
                )
                for worker, device in zip(receivers, devices, strict=True)
            )
        for worker, (state,) in zip(receivers, results, strict=True):
            store.elements["worker", first + worker] = state
        for worker in sorted(set(range(n)) - is_receiver):
            idle = self._actor_routine(
                "idle", lambda actor: (stored(instructions.idle(actor)),), "worker", consumed={2: 0}
            )
            place, device = ("worker", first + worker), self.placement.of_worker(first + worker)
            (store.elements[place],) = runner.run(
                idle, [self.context, actors[worker], store.elements[place]], device
            )

    # -- offloading ----------------------------------------------------------------------------------------------------

    def _index_uses(self) -> None:
        """List, for every stored state and message, the events that read its arrays."""
        trace = self._uses.trace = self.clock.trace
        self._uses.events.clear()
        for event, code in enumerate(trace.op.tolist()):
            for place in self._read_places(trace.ops[code], event):
                self._uses.events.setdefault(place, []).append(event)

    def _read_places(self, op: Op, event: int) -> list[Place]:
        if op.is_group and not op.is_reduction:
            first = int(self.clock.trace.replica_of_event[event]) * self.program.n_workers
            return [("worker", first + worker) for worker in range(self.program.n_workers)]
        # An op that only takes a query point reads no array, because the point shares the buffers of the state.
        pairs = zip(op.operands, self._places(op, event), strict=True)
        return [place for operand, place in pairs if operand.reads and (operand.writes or operand.closes)]

    def _prefetch(self, event: int) -> None:
        """Start copying the states that the next event needs from host memory to that event's device.

        The transfer then overlaps with the computation of the current event.
        """
        store, trace = self.store, self.clock.trace
        for later in range(event + 1, min(event + LOOKAHEAD_EVENTS, len(trace))):
            op = trace.ops[trace.op[later]]
            if op.is_group:
                return
            buffers = [
                each for place in self._read_places(op, later) for each in store.elements.get(place, ())
            ]
            if buffers:
                device = self.placement.of_event(op, self._places(op, later))
                if store.reserve(device, 0, buffers, after=later):
                    store.values([buffer for buffer in buffers if buffer.location == HOST], device)
                return


class _Uses:
    """A lookup table of the events that read each stored state or message.

    When a device's memory is full, the executor uses this table to decide which state or message to move to the host.
    """

    def __init__(self) -> None:
        self.trace: Any = None
        self.event = 0
        self.events: dict[Place, list[int]] = {}

    def next_use(self, place: Place) -> float:
        events = self.events.get(place, [])
        index = bisect.bisect_left(events, self.event)
        return events[index] if index < len(events) else math.inf


def _member_gradient(actor: instructions.Actor, point: Any) -> tuple[Any]:
    return (actor.oracle(point, actor.stream(Draw.GRADIENT), actor.count),)


def scalars(values: Iterable[Any], dtype: Any) -> Element:
    """Wrap scalar values in buffers, so that they can be passed to a traced function like the stored arrays.

    They stay in host memory, and do not count toward the memory that the executor tracks.
    """
    return [Buffer(np.asarray(value, dtype)) for value in values]
