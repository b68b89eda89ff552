"""The exact replay of a live run, which executes one event at a time and compares the states with those that were logged.

Each event needs the time since its worker's state last changed, and the counters of the random streams. Both are derived from the
trace, as in the sequential executor.
"""

from __future__ import annotations

from itertools import zip_longest
from typing import NamedTuple

from decentral.apps.live.job import Code, Tensors
from decentral.apps.live.kernels import APPLY_MEAN, COMBINE, DECODE, Kernels, parts_of, weighted_sum
from decentral.apps.live.log import Kept, checksums
from decentral.executor.sequential.clock import EventClock
from decentral.trace.ops import EVALUATE, GRADIENT_COMMIT, MIX, PULL, RESET, SEND, Op
from decentral.trace.trace import Trace

Elements = dict[tuple[str, int], Tensors]
"""The tensors of each state and buffer, keyed by the name of its state array (such as ``"worker"``) and its index."""


class Difference(NamedTuple):
    """The location of the first mismatch between the logged states of a live run and the states of its replay.

    Attributes:
        event: The index of the event after which the state was logged.
        node: The holder of the state: 0 to n - 1 for the n workers, or n for the server.
        tensor: The index of the differing tensor within the state.
    """

    event: int
    node: int
    tensor: int


def place_of(node: int, elements: Elements) -> tuple[str, int]:
    """Return the dictionary key under which a replay of a live run stores the state of the process with rank ``node``.

    ``elements`` is the replay's dictionary of states. The key is ``("worker", node)`` if that entry exists, and otherwise
    ``("server", 0)``. The second key holds the global model. It is used for the server, and for all-reduce workers, whose
    states are copies of that model.
    """
    return ("worker", node) if ("worker", node) in elements else ("server", 0)


def first_difference(
    code: Code, initial: Elements, trace: Trace, kept: Kept
) -> tuple[Difference | None, Elements]:
    """Replay the events of a live run one by one, and find the first state that differs from what the processes logged.

    Args:
        code: The serialized JAX functions that execute the events.
        initial: The initial states of the workers and the server.
        trace: The events of one seed.
        kept: The checksums and final states that the processes logged.

    Returns:
        A pair ``(difference, states)``. ``difference`` identifies the event, the process and the tensor of the first mismatch, or
        is None if nothing differs. ``states`` holds the replayed states where the replay stopped, which is at the mismatch or at
        the end of the run.
    """
    replay, done = _Replay(code, initial, trace), 0
    last = {node: row for row, node in enumerate(kept.node.tolist())}
    for row, (event, node) in enumerate(zip(kept.event.tolist(), kept.node.tolist(), strict=True)):
        done = replay.advance(done, event + 1)
        state = replay.elements[place_of(node, initial)]
        tensor = _first_unequal(checksums(state), kept.checksums[row, : len(state)].tolist())
        if tensor is None and row == last[node] and node in kept.final:
            tensor = _first_unequal(_contents(state), _contents(kept.final[node]))
        if tensor is not None:
            return Difference(event, node, min(tensor, len(state) - 1)), replay.elements
    replay.advance(done, len(trace))
    return None, replay.elements


def _first_unequal(ours: list, theirs: list) -> int | None:
    """Return the first index at which two lists differ, or None if they are equal. A missing item counts as different."""
    return next((k for k, (a, b) in enumerate(zip_longest(ours, theirs)) if a != b), None)


def _contents(state: Tensors) -> list[tuple[tuple[int, ...], bytes]]:
    return [(tensor.shape, tensor.tobytes()) for tensor in state]


class _Replay:
    def __init__(self, code: Code, initial: Elements, trace: Trace) -> None:
        self.kernels, self.initial, self.elements, self.trace = Kernels(code), initial, dict(initial), trace
        self.clock = EventClock(trace, trace.replicas[0].unit_s or 1.0)

    def advance(self, first: int, last: int) -> int:
        for event in range(first, last):
            op = self.trace.ops[self.trace.op[event]]
            if op.is_group:
                self._group(event, op)
            elif not op.is_mark:
                self._single(event, op)
        return last

    def _single(self, event: int, op: Op) -> None:
        elapsed, count = self.clock.tick(event)
        places = [(o.bank, k) for o, k in zip(op.operands, self.clock.operands[event].tolist(), strict=False)]
        if op == RESET:
            self.elements[places[0]] = self.initial[places[0]]
        elif parts_of(op):
            read = [k for k, operand in enumerate(op.operands) if operand.reads]
            worker, values = places[0][1], [self.elements[places[k]] for k in read]
            if op == GRADIENT_COMMIT:
                (values[1],) = self.kernels(EVALUATE, worker, count[0], values[1])
            written = [place for place, operand in zip(places, op.operands, strict=True) if operand.writes]
            results = self.kernels(op, worker, count[0], *values, elapsed=elapsed[read[0]])
            self.elements.update(zip(written, results, strict=True))

    def _group(self, event: int, op: Op) -> None:
        kernels, elements, group = self.kernels, self.elements, self.clock.tick_group(event)
        table = self.trace.groups.taken(self.trace.operands[event, [len(op.operands) - 1]])
        count, senders, weights = group.count, group.sender, group.weight
        if op.is_reduction:
            (point,) = kernels(PULL, 0, 0, elements["server", 0])
            gradients = []
            last: dict[int, Tensors] = {}
            for sender, step in zip(senders, group.steps, strict=True):
                start = kernels.with_model_state(point, last.get(sender, point))
                (last[sender],) = kernels(EVALUATE, sender, step, start)
                gradients.append(last[sender])
            mean = kernels.mean_gradient(senders, weights, gradients)
            (elements["server", 0],) = kernels(APPLY_MEAN, 0, count, elements["server", 0], mean)
            return
        sent = {worker: kernels(SEND, worker, count, elements["worker", worker]) for worker in set(senders)}
        messages = {worker: kernels(DECODE, worker, 0, message)[0] for worker, (_, message) in sent.items()}
        for worker, (state, _) in sent.items():
            mine = table.receiver == worker if op == MIX else slice(None)
            sources = table.sender[mine].tolist()
            combined = weighted_sum(
                sources, table.weight[mine].tolist(), [messages[sender] for sender in sources]
            )
            (elements["worker", worker],) = kernels(COMBINE, worker, 0, state, combined, messages[worker])
