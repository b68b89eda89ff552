"""The events of all workers of a seed: all-reduces of gradients, averages of messages, and mixing steps."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from functools import partial

import numpy as np

from decentral.arrays import as_stored
from decentral.executor import instructions
from decentral.executor.instructions import Actor
from decentral.executor.sequential.clock import GroupEvent
from decentral.executor.sequential.runner import Routine, supplied_gradient
from decentral.executor.sequential.store import Buffer, Element
from decentral.executor.sequential.sums import WeightedSum
from decentral.executor.sequential.workspace import Workspace, scalars
from decentral.jaxpr.external import Cut, external_call
from decentral.model.state import state_leaves, without_start
from decentral.random_keys import Draw
from decentral.trace.ops import AVERAGE, Op


def reduce_gradients(workspace: Workspace, op: Op, group: GroupEvent) -> None:
    """Update the global model with a weighted sum of gradients, which are computed and added one at a time."""
    store = workspace.store
    shapes = workspace.shapes
    place = ("server", group.replica)
    slot = ("gradient", group.slot)
    device = workspace.placement.of_state(place)
    member = workspace.actor_routine("member", _member_gradient, "", [without_start(shapes["gradient"])])
    (packing,) = member.result_packings

    def traced_mean(point):
        buffers = packing.pack(point)
        return packing.unpack(external_call(supplied_gradient, buffers, buffers))

    def update(server, n_members, point):
        if op.closes_slots:
            state = instructions.reduce(traced_mean, server, n_members, point)
        else:
            state = instructions.step(traced_mean, server)
        return (as_stored(state, shapes["server"], op.name, "server"),)

    def supply_mean(routine: Routine, cut: Cut, inputs: list[Buffer]) -> Element:
        point = workspace.runner.evaluate(routine, cut.arguments, inputs, device)
        mean = _mean_gradient(workspace, group, member, point)
        store.release(point)
        return store.move_to(mean, device)

    others = [workspace.scalar_shapes()[0], shapes["gradient"] if op.closes_slots else None]
    consumed = {2: 0, 4: None}  # The new state overwrites the old one, and the point is released.
    routine = workspace.actor_routine(op.name, update, "server", others, consumed)
    arguments = [
        workspace.context,
        workspace.actor_scalars(group.replica * workspace.program.n_workers, group.elapsed[0], group.count),
        store.elements[place],
        scalars([max(1, sum(weight > 0 for weight in group.weight))], np.int32),
        store.elements[slot] if op.closes_slots else [],
    ]
    (store.elements[place],) = workspace.runner.run(routine, arguments, device, supply_mean)
    if op.closes_slots:
        del store.elements[slot]


def _member_gradient(actor: Actor, point):
    return (actor.oracle(point, actor.stream(Draw.GRADIENT), actor.count),)


def _mean_gradient(workspace: Workspace, group: GroupEvent, member: Routine, point: Element) -> Element:
    """Return the weighted sum of the gradients that the routine ``member`` computes at a point."""
    store = workspace.store
    (packing,) = member.result_packings
    first = group.replica * workspace.program.n_workers
    devices = {sender: workspace.placement.of_worker(first + sender) for sender in group.sender}
    points = store.broadcast(point, sorted(devices.values()))
    # A worker that accumulates gradients starts each forward pass from the model state that the previous one left.
    accumulates = len(devices) < len(group.sender)
    chained = packing.buffers_of(state_leaves(packing.shapes)) if accumulates else slice(0, 0)
    model_states: dict[int, Element] = {}
    gradients = WeightedSum(workspace, packing)
    for sender, weight, step in zip(group.sender, group.weight, group.steps, strict=True):
        device = devices[sender]
        start = list(points[device])
        start[chained] = model_states.get(sender, start[chained])
        actor = workspace.actor_scalars(first + sender, group.elapsed[0], step)
        (gradient,) = workspace.run(member, [actor, [], start], first + sender, device)
        store.release(model_states.get(sender, ()))
        model_states[sender] = store.hold(gradient[chained])
        gradients.add(weight, gradient, device)
    store.release(itertools.chain(*points.values()))
    mean = gradients.total()
    if mean[chained]:  # Only the last model state of each worker counts.
        store.release(mean[chained])
        shares = np.bincount(group.sender, group.weight)
        final_states = WeightedSum(workspace, workspace.packing(packing.shapes.model_state))
        for sender, model_state in model_states.items():
            final_states.add(shares[sender], model_state, devices[sender])
        mean[chained] = final_states.total()
    return mean


def communicate(workspace: Workspace, op: Op, group: GroupEvent) -> None:
    """Execute an average or a mixing step, and keep each message only as long as it is needed."""
    step = _CommunicationStep(workspace, op, group)
    if op.pattern == AVERAGE.pattern:
        step.average()
    else:
        step.mix()
    step.advance_idle_workers()


class _CommunicationStep:
    """One average or mixing step. Workers are numbered within their seed."""

    def __init__(self, workspace: Workspace, op: Op, group: GroupEvent) -> None:
        self._workspace = workspace
        self._store = workspace.store
        self._group = group
        n_workers = workspace.program.n_workers
        self._places = [("worker", group.replica * n_workers + worker) for worker in range(n_workers)]
        self._devices = [workspace.placement.of_state(place) for place in self._places]
        self._actors = workspace.group_scalars(group)
        self._receivers = {receiver for receiver in group.receiver if receiver >= 0}
        self._own_messages: dict[int, Element] = {}
        self._stored = partial(as_stored, element=workspace.shapes["worker"], op=op.name, bank="worker")

        def send(actor):
            message, state = instructions.contribute(actor)
            return message, self._stored(state)

        def merge(actor, total, mine):
            return (self._stored(instructions.merge(actor, actor.state, total, mine)),)

        self._send = workspace.actor_routine(("send", op.name), send, "worker", consumed={2: 1})
        self._packing = self._send.result_packings[0]
        # The arguments 2 to 4 are the state, the sum and the own message, of which only the parts that are read are kept.
        self._merge = workspace.actor_routine(
            ("merge", op.name), merge, "worker", [self._packing] * 2, {2: 0, 3: None, 4: None}
        )
        merge_inputs = self._merge.kernel.inputs_of(self._merge.outputs)
        self._is_merged = [merge_inputs >> k & 1 for k in self._merge.kernel.argument_inputs[4]]
        self._messages: dict[int, dict[int, Element]] = {}
        self._uses: dict[int, Counter[int]] = defaultdict(Counter)

    def average(self) -> None:
        """Give all receivers the same sum. Each message is added on its sender's device."""
        if not self._receivers:
            return
        store = self._store
        for sender in self._group.sender:
            self._uses[sender][self._devices[sender]] += 1
        terms = WeightedSum(self._workspace, self._packing)
        for sender, weight in zip(self._group.sender, self._group.weight, strict=True):
            device = self._devices[sender]
            terms.add(weight, self._take_message(sender, device), device)
        total = terms.total()
        receivers = sorted(self._receivers)
        devices = [self._devices[worker] for worker in receivers]
        totals = store.broadcast(total, devices)
        rows = [
            self._merge_arguments(worker, store.hold(totals[self._devices[worker]])) for worker in receivers
        ]
        store.release(itertools.chain(total, *totals.values()))
        results = self._workspace.runner.run_each(self._merge, rows, devices)
        for worker, (state,) in zip(receivers, results, strict=True):
            store.elements[self._places[worker]] = state

    def mix(self) -> None:
        """Give each receiver a sum of its own, which its device adds in the order of the trace."""
        group = self._group
        incoming = defaultdict(list)
        for sender, receiver, weight in zip(group.sender, group.receiver, group.weight, strict=True):
            if receiver >= 0:
                incoming[receiver].append((sender, weight))
                self._uses[sender][self._devices[receiver]] += 1
        # Messages for other devices leave first, because each device would otherwise wait for the previous one.
        for sender, uses in self._uses.items():
            if uses.keys() != {self._devices[sender]}:
                self._send_message(sender)
        terms = WeightedSum(self._workspace, self._packing)
        for receiver in sorted(incoming):
            device = self._devices[receiver]
            for sender, weight in incoming[receiver]:
                terms.add(weight, self._take_message(sender, device), device)
            arguments = self._merge_arguments(receiver, terms.total())
            (state,) = self._workspace.runner.run(self._merge, arguments, device)
            self._store.elements[self._places[receiver]] = state

    def advance_idle_workers(self) -> None:
        """Advance the workers that receive nothing to the current time."""

        def idle(actor):
            return (self._stored(instructions.idle(actor)),)

        elements = self._store.elements
        for worker, place in enumerate(self._places):
            if worker not in self._receivers:
                routine = self._workspace.actor_routine("idle", idle, "worker", consumed={2: 0})
                (elements[place],) = self._run(routine, worker, elements[place])

    def _run(self, routine: Routine, worker: int, state: Element) -> list[Element]:
        _, index = self._places[worker]
        return self._workspace.run(routine, [self._actors[worker], state], index, self._devices[worker])

    def _send_message(self, worker: int) -> None:
        """Compute a worker's message, unless it exists, and copy it to the devices that will add it."""
        if worker in self._messages:
            return
        store = self._store
        place = self._places[worker]
        if worker in self._receivers:
            message, store.elements[place] = self._run(self._send, worker, store.elements[place])
            self._own_messages[worker] = [
                store.hold([buffer])[0] if is_merged else Buffer(None)
                for buffer, is_merged in zip(message, self._is_merged, strict=True)
            ]
        else:
            # A worker that does not receive keeps the state that it had before sending.
            message, state = self._run(self._send, worker, store.hold(store.elements[place]))
            store.release(state)
        self._messages[worker] = {device: store.copy_to(message, device) for device in self._uses[worker]}
        store.release(message)

    def _take_message(self, sender: int, device: int) -> Element:
        """Return a reference to a message on a device. Its last use there gets the only one."""
        self._send_message(sender)
        self._uses[sender][device] -= 1
        copies = self._messages[sender]
        return self._store.hold(copies[device]) if self._uses[sender][device] else copies.pop(device)

    def _merge_arguments(self, worker: int, total: Element) -> list[Element]:
        self._send_message(worker)
        state = self._store.elements[self._places[worker]]
        return [self._workspace.context, self._actors[worker], state, total, self._own_messages.pop(worker)]
