"""One event loop for the workers of a cluster: who computes how long, what messages take, what gets lost and who fails.

A protocol is one compiled function that asks what comes next and says what follows from it::

    @njit
    def events(loop, rules):
        while True:
            kind, worker, number = upcoming(loop)
            if kind < 0:
                return kind
            if kind == START:
                start_gradient(loop, worker)
            elif kind == COMPUTED:
                commit_gradient(loop, worker)
                push_message(loop, loop.workers[worker].first_link)
                may_start(loop, worker)
            elif kind == DELIVERED:
                receive_message(loop, number)

Times are integer nanoseconds. At one instant what arrives comes first, then what optical units have done, then what was
computed, then who goes down and who comes back; then who may meet, then who may start a gradient. Numbers of messages and
workers decide the rest, so the order depends on nothing else.

All that a loop knows is in arrays: it returns where its log is full or a worker has no duration left, and goes on from there. So
the events of a run can be drawn piece by piece, and a timeline is those pieces, joined.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from typing import ClassVar, NamedTuple

import numpy as np

from decentral.compiling import UNWRAPPED, njit
from decentral.engine.groups import NO_GROUPS, Groups
from decentral.engine.ops import (
    ABANDON,
    COPY,
    DROP,
    GRADIENT_COMMIT,
    GRADIENT_START,
    RECEIVE,
    REQUEST,
    RESET,
    SEND,
    SERVE,
    Op,
)
from decentral.engine.trace import Trace
from decentral.errors import RunFailed
from decentral.protocol.base import Network
from decentral.protocol.cluster_protocol import ClusterProtocol, horizon_of
from decentral.protocol.service import Service, turn_of
from decentral.timing.cluster import Cluster
from decentral.timing.compute import LONGEST_NS, check_surprise, to_ns
from decentral.timing.faults import ON_RETURN, lost, separated
from decentral.timing.links import jitter_factor
from decentral.topology import DirectedTopology, Topology, neighbours

GRADIENT_OPS = (GRADIENT_START, GRADIENT_COMMIT, ABANDON, COPY, RESET)
"""The first ops of a trace whose workers hold parameters, in the order of their codes."""
PUSH_OPS = (*GRADIENT_OPS, SEND, RECEIVE, DROP)
"""And those of messages that are written when they are sent and meet whatever state they find."""
_START, _COMMIT, _ABANDON, _COPY, _RESET, _SEND, _RECEIVE, _DROP = range(len(PUSH_OPS))

compiled = njit(forceinline=True, _nrt=False, **UNWRAPPED)
"""For small functions that only compiled ones call. The arrays of a loop live as long as it does; counting references to them
takes half of the time."""

KIND = 1 << 58
"""The second key of the event queue is kind x KIND + number."""
FIRST, LEFT, ENTER, DELIVERED, REQUESTED, SERVED, ASKED, COMPUTED, DOWN, UP, PARTITION, LATER, MEET, START = (
    range(14)
)
"""What comes next. A protocol sees its own appointments before and after all else (``FIRST``, ``LATER``), a message that leaves
or has come, a gradient that was computed, who goes down or comes back, a network that falls apart or together, and who may meet
or start now."""
END, LOG, QUEUE, MESSAGES, DRAWS, STUCK, MEETING = range(-1, -8, -1)
"""Why a loop returns: the horizon, a full log, event queue or table of messages, a worker without durations, workers that wait
for ever, or all of them meet."""
(
    EVENTS, COMING, GRADIENTS, NOW, HORIZON, SENT, ROWS, FREE, READ,
    MEET_HEAD, MEET_TAIL, START_HEAD, START_TAIL, BATCHED, OWN,
) = range(15)  # fmt: skip
"""Counters: events in the log, entries of the queue, gradients started, the time, the end, messages sent, rows of messages ever
used, the first that is free and the one that the protocol reads, the ends of the two lists, gradients in the batch; from ``OWN``
on a protocol's own."""
COUNTERS = 32
ROOM = 16
"""Events, entries and messages that one turn of a loop adds at most, beside two for each link of a worker."""
MOST_DRAWN = 2**18
"""Durations of all workers of a replica that are drawn ahead (at least 16 each): 2 to 4 MB."""
MOST_LOGGED = 2**18
"""Events in a log, where nobody asks for pieces of another size."""

EVENT = np.dtype([("time_ns", "i8"), ("duration_ns", "i8"), ("operands", "i4", (4,)), ("op", "u1")])
"""An entry of a log."""
WORKER = [
    ("taken", "i8"),  # durations that its gradients so far have taken
    ("drawn", "i8"),  # durations drawn so far
    ("gradient", "i8"),  # slot of the gradient under way, or -1
    ("started_ns", "i8"),  # when that was started, or a unit's reply came
    ("unit", "i8"),  # that it asks in each gradient, or -1
    ("first_part", "f8"),  # shares of a gradient's duration, as of a Service
    ("second_part", "f8"),
    ("after_ns", "i8"),  # of the gradient under way, to be computed when the unit has replied
    ("up", "?"),
    ("may_meet", "?"),  # it is on the list of those
    ("may_start", "?"),
    ("outage", "i8"),  # place of its next outage, or of the one under way
    ("last_outage", "i8"),  # where the next worker's begin
    ("first_link", "i8"),
    ("last_link", "i8"),  # where the next worker's begin
]
"""Fields of a worker; a protocol adds its own."""
LINK = np.dtype(
    [
        ("source", "i8"),
        ("target", "i8"),
        ("reverse", "i8"),  # the link back, or -1
        ("latency_ns", "i8"),
        ("transmission_ns", "f8"),  # mean
        ("out", "i8"),  # network card a message leaves through, or -1
        ("into", "i8"),  # network card it enters by, or -1; with half-duplex cards the same numbers
        ("count", "i8"),  # messages so far
        ("met", "i8"),  # for the protocol: when it was last used
        ("bad", "?"),  # whether a burst of losses is on
        (
            "read_late",
            "?",
        ),  # its messages are written when they leave, not when they are sent: ``LEFT`` says when
    ]
)
"""A directed link: whom a worker can send to, what a message takes and what happened to those before."""
MESSAGE = np.dtype(
    [
        ("link", "i8"),
        ("number", "i8"),
        ("sent_ns", "i8"),
        ("transmission_ns", "i8"),
        ("tag", "i8"),  # the protocol's
        ("lost", "?"),
        ("cancelled", "?"),
        ("next_free", "i8"),  # row, or -1
    ]
)
"""A message on its way."""
UNIT = np.dtype(
    [
        ("latency_ns", "i8"),
        ("request_ns", "i8"),  # that a request takes on the link
        ("reply_ns", "i8"),
        ("serve_ns", "i8"),  # of its frames
        ("into_ns", "i8"),  # when the last request is through the link
        ("out_ns", "i8"),  # when the last reply is
        ("free_ns", "i8"),  # when the last frame of all requests that have come is taken
        ("request", "u1"),  # code of the op REQUEST in the trace; that of SERVE is the next
    ]
)
"""An optical unit and its link."""


class Chances(NamedTuple):
    """What the draws of messages depend on: arguments of ``jitter_factor``, and ``Faults.loss_chances``."""

    seed: int
    jitter: int
    sigma: float
    losses: tuple[float, float, float, float]


class Loop(NamedTuple):
    """All that an event loop works on.

    Attributes:
        counters: int64 (``COUNTERS``,).
        log: (events,) ``EVENT``, what happened.
        batch: int64 (gradients, 2), worker and duration of those that group ops take, one table after the other.
        queue: int64 (room, 3), a heap of what will: time, kind x KIND + number, payload; four children each.
        messages: (rows,) ``MESSAGE``.
        workers: (n,) ``WORKER`` and the protocol's own fields.
        links: (A,) ``LINK``, sorted by source and target.
        durations_ns: int64 (n, power of 2), in each row a ring of a worker's durations that are drawn and not yet taken.
        outages_ns: int64 (2, K), from and until.
        partitions: int64 (3, P), :meth:`Faults.partition_arrays`.
        cards_ns: int64 (cards,), when the last message is through a network card.
        chances: of messages.
        on_return: place in ``ON_RETURN``.
        returns_lost: a message that is lost comes back to its sender.
        units: (U,) ``UNIT``.
        meeting: int64 (n + 1,), a ring of those who may meet at this instant.
        starting: int64 (n + 1,), a ring of those who may start a gradient then.
        room: that every table needs for a turn.
    """

    counters: np.ndarray
    log: np.ndarray
    batch: np.ndarray
    queue: np.ndarray
    messages: np.ndarray
    workers: np.ndarray
    links: np.ndarray
    durations_ns: np.ndarray
    outages_ns: np.ndarray
    partitions: np.ndarray
    cards_ns: np.ndarray
    chances: Chances
    on_return: int
    returns_lost: bool
    units: np.ndarray
    meeting: np.ndarray
    starting: np.ndarray
    room: int


# -- event queue and log ------------------------------------------------------------------------------------------------


@njit(_nrt=False)
def push(queue, counters, time_ns, kind, number, payload):
    """Something comes at a time."""
    key = kind * KIND + number
    at = counters[COMING]
    counters[COMING] += 1
    while at > 0:
        parent = (at - 1) >> 2
        if queue[parent, 0] < time_ns or (queue[parent, 0] == time_ns and queue[parent, 1] <= key):
            break
        queue[at, 0], queue[at, 1], queue[at, 2] = queue[parent, 0], queue[parent, 1], queue[parent, 2]
        at = parent
    queue[at, 0], queue[at, 1], queue[at, 2] = time_ns, key, payload


@njit(_nrt=False)
def pop(queue, counters):
    """The next thing, taken off the queue: (time_ns, kind, number, payload)."""
    time_ns, key, payload = queue[0, 0], queue[0, 1], queue[0, 2]
    counters[COMING] -= 1
    size = counters[COMING]
    last_time, last_key, last_payload = queue[size, 0], queue[size, 1], queue[size, 2]
    at = 0
    while True:
        child = 4 * at + 1
        if child >= size:
            break
        least = child
        for other in range(child + 1, min(child + 4, size)):
            if queue[other, 0] < queue[least, 0] or (
                queue[other, 0] == queue[least, 0] and queue[other, 1] < queue[least, 1]
            ):
                least = other
        if last_time < queue[least, 0] or (last_time == queue[least, 0] and last_key <= queue[least, 1]):
            break
        queue[at, 0], queue[at, 1], queue[at, 2] = queue[least, 0], queue[least, 1], queue[least, 2]
        at = least
    queue[at, 0], queue[at, 1], queue[at, 2] = last_time, last_key, last_payload
    return time_ns, key // KIND, key % KIND, payload


@compiled
def at(loop, time_ns, kind, number, payload=0):
    """Make an appointment: :func:`upcoming` returns it at that time. ``kind`` is ``FIRST`` or ``LATER``."""
    push(loop.queue, loop.counters, min(time_ns, LONGEST_NS), kind, number, payload)


@njit(inline="always")
def emit(loop, op, a, b=-1, c=-1, d=-1, took_ns=0):
    """Write one event that happens now."""
    _write(loop, op, a, b, c, d, took_ns)


@compiled
def _write(loop, op, a, b, c, d, took_ns):
    counters = loop.counters
    event = loop.log[counters[EVENTS]]
    counters[EVENTS] += 1
    event.time_ns, event.op, event.duration_ns = counters[NOW], op, took_ns
    event.operands[0], event.operands[1], event.operands[2], event.operands[3] = a, b, c, d


@compiled
def add_to_batch(loop, worker, took_ns):
    """A gradient is in the next ``step``, or other last op of the trace; its last operand in the log says how many are."""
    loop.batch[loop.counters[BATCHED], 0], loop.batch[loop.counters[BATCHED], 1] = worker, took_ns
    loop.counters[BATCHED] += 1


@njit(_nrt=False)
def may_meet(loop, worker):
    """It is asked at this instant, after all that arrives, ends or fails, whom it meets: ``MEET``."""
    mine = loop.workers[worker]
    if not mine.may_meet:
        mine.may_meet = True
        _enlist(loop.meeting, loop.counters, MEET_TAIL, worker)


@compiled
def meet_again(loop, worker):
    """As :func:`may_meet`, before all others."""
    loop.workers[worker].may_meet, counters = True, loop.counters
    counters[MEET_HEAD] = (counters[MEET_HEAD] if counters[MEET_HEAD] else loop.meeting.size) - 1
    loop.meeting[counters[MEET_HEAD]] = worker


@njit(_nrt=False)
def may_start(loop, worker):
    """It is asked at this instant, after all have met, for its next gradient: ``START``."""
    mine = loop.workers[worker]
    if not mine.may_start:
        mine.may_start = True
        _enlist(loop.starting, loop.counters, START_TAIL, worker)


@compiled
def _enlist(ring, counters, tail, worker):
    ring[counters[tail]] = worker
    counters[tail] = counters[tail] + 1 if counters[tail] + 1 < ring.size else 0


@compiled
def _first(ring, counters, head):
    worker = ring[counters[head]]
    counters[head] = counters[head] + 1 if counters[head] + 1 < ring.size else 0
    return worker


@compiled
def upcoming(loop):
    """What comes next, whatever the protocol: ``(kind, worker, number)``. Time moves on here.

    ``number`` is the row of a message that was ``DELIVERED`` (to the worker; good until the next call), or an appointment's
    payload. The worker of a ``PARTITION`` is -1. A kind below 0 says why the loop has to return.
    """
    counters, queue, workers = loop.counters, loop.queue, loop.workers
    if counters[READ] >= 0:
        _free(loop, counters[READ])
        counters[READ] = -1
    while True:
        if counters[EVENTS] + loop.room > loop.log.size or counters[BATCHED] + loop.room > len(loop.batch):
            return LOG, 0, 0
        if counters[COMING] + loop.room > len(queue):
            return QUEUE, 0, 0
        if counters[ROWS] + loop.room > loop.messages.size:
            return MESSAGES, 0, 0
        if counters[COMING] and queue[0, 0] == counters[NOW]:
            _, kind, number, payload = pop(queue, counters)
            if kind == DELIVERED:
                message = loop.messages[payload]
                if not message.cancelled:
                    counters[READ] = payload
                    return kind, loop.links[message.link].target, payload
                _free(loop, payload)
            elif kind == COMPUTED:
                if workers[number].gradient == payload:
                    return kind, number, payload
            elif kind == ENTER:
                _enter(loop, payload)
            elif kind == LEFT:
                _leave(loop, payload, counters[NOW])
                return kind, loop.links[loop.messages[payload].link].target, payload
            elif kind == DOWN:
                workers[number].up = False
                push(queue, counters, loop.outages_ns[1, workers[number].outage], UP, number, 0)
                return kind, number, payload
            elif kind == UP:
                _come_back(loop, number)
                return kind, number, payload
            elif kind == REQUESTED:
                _queue_up(loop, payload, number)
            elif kind == SERVED:
                _reply(loop, payload, number)
            elif kind == ASKED:
                _ask(loop, number, payload)
            elif kind == PARTITION:
                return kind, -1, 0
            else:
                return kind, number, payload
        elif counters[MEET_HEAD] != counters[MEET_TAIL]:
            worker = _first(loop.meeting, counters, MEET_HEAD)
            workers[worker].may_meet = False
            return MEET, worker, 0
        elif counters[START_HEAD] != counters[START_TAIL]:
            mine = workers[loop.starting[counters[START_HEAD]]]
            if mine.taken == mine.drawn:
                return DRAWS, 0, 0
            mine.may_start = False
            return START, _first(loop.starting, counters, START_HEAD), 0
        elif not counters[COMING] or queue[0, 0] > counters[HORIZON]:
            return END, 0, 0
        else:
            counters[NOW] = queue[0, 0]


@compiled
def _free(loop, row):
    loop.messages[row].next_free, loop.counters[FREE] = loop.counters[FREE], row


@compiled
def is_over(loop):
    """Whether nothing will ever happen again, though the horizon is not reached."""
    counters = loop.counters
    return counters[NOW] < counters[HORIZON] and (not counters[COMING] or loop.queue[0, 0] >= LONGEST_NS)


# -- workers ------------------------------------------------------------------------------------------------------------


@compiled
def new_slot(loop):
    """Where a gradient will be: a number of its own."""
    loop.counters[GRADIENTS] += 1
    return loop.counters[GRADIENTS] - 1


@compiled
def next_duration(loop, worker):
    """Nanoseconds of a worker's next gradient."""
    mine = loop.workers[worker]
    mine.taken += 1
    return loop.durations_ns[worker, (mine.taken - 1) & (loop.durations_ns.shape[1] - 1)]


@compiled
def compute(loop, worker, slot):
    """A worker that may ``START`` computes a gradient; then it is ``COMPUTED``, unless the worker crashes."""
    counters, mine = loop.counters, loop.workers[worker]
    now, took_ns = counters[NOW], next_duration(loop, worker)
    if mine.unit < 0:
        push(loop.queue, counters, now + took_ns, COMPUTED, worker, slot)
    else:
        mine.after_ns = np.int64(np.rint(took_ns * mine.second_part))
        push(loop.queue, counters, now + np.int64(np.rint(took_ns * mine.first_part)), ASKED, worker, slot)
    mine.gradient, mine.started_ns = slot, now


@compiled
def start_gradient(loop, worker):
    """A worker takes its own parameters as they are, and computes a gradient there."""
    slot = new_slot(loop)
    emit(loop, _START, worker, slot)
    compute(loop, worker, slot)


@compiled
def commit_gradient(loop, worker):
    """The gradient that a worker has computed is applied to its own parameters."""
    mine = loop.workers[worker]
    emit(loop, _COMMIT, worker, mine.gradient, -1, -1, loop.counters[NOW] - mine.started_ns)
    mine.gradient = -1


@compiled
def lose_gradient(loop, worker):
    """The gradient under way, if there is one, is lost; the next one takes the next duration. The third op is ``ABANDON``."""
    mine = loop.workers[worker]
    if mine.gradient >= 0:
        emit(loop, _ABANDON, worker, mine.gradient)
        mine.gradient = -1


@njit(_nrt=False, **UNWRAPPED)
def _come_back(loop, worker):
    """A worker returns with its own state, the initial one, or that of its first neighbour it can reach."""
    mine = loop.workers[worker]
    mine.up = True
    mine.outage += 1
    if mine.outage < mine.last_outage:
        push(loop.queue, loop.counters, loop.outages_ns[0, mine.outage], DOWN, worker, 0)
    if loop.on_return == 1:
        emit(loop, _RESET, worker)
    elif loop.on_return == 2:
        for link in range(mine.first_link, mine.last_link):
            if reachable(loop, worker, loop.links[link].target):
                emit(loop, _COPY, worker, loop.links[link].target)
                break


@compiled
def reachable(loop, i, j):
    """Whether j is up and no partition is between i and j."""
    return loop.workers[j].up and not apart(loop, i, j)


@compiled
def apart(loop, i, j):
    """Whether a partition is between i and j."""
    partitions = loop.partitions
    if partitions.shape[1] == 0:
        return False
    return separated(partitions[0], partitions[1], partitions[2], i, j, loop.counters[NOW])


@compiled
def outage_ns(loop, worker):
    """When a worker goes down next; when it went, if it is down."""
    mine = loop.workers[worker]
    return loop.outages_ns[0, mine.outage] if mine.outage < mine.last_outage else LONGEST_NS


@compiled
def is_up(loop, worker):
    """Whether a worker is up, or comes back at this very instant."""
    mine = loop.workers[worker]
    return mine.up or loop.outages_ns[1, mine.outage] <= loop.counters[NOW]


@njit(_nrt=False, **UNWRAPPED)
def reunited_ns(loop, i, j):
    """When no partition is between i and j: now, or later."""
    partitions, now, p = loop.partitions, loop.counters[NOW], 0
    while p < partitions.shape[1]:
        begin, end, first = partitions[0, p], partitions[1, p], partitions[2, p]
        if begin <= now < end and (i < first) != (j < first):
            now, p = end, 0
        else:
            p += 1
    return now


@njit(_nrt=False, **UNWRAPPED)
def accumulated(mean, count):
    """Whole units that come with the ``count``-th of so many steps of ``mean`` each: differences of floor(count x mean)."""
    # Half a billionth is for sums that should be whole.
    return int(np.floor(count * mean + 5e-10)) - int(np.floor((count - 1) * mean + 5e-10))


# -- optical units ------------------------------------------------------------------------------------------------------


@njit(_nrt=False, **UNWRAPPED)
def _ask(loop, worker, slot):
    """The first part of a gradient is done: a request goes to the worker's unit, unless the worker crashed in the meantime."""
    mine, now = loop.workers[worker], loop.counters[NOW]
    if mine.gradient != slot:
        return
    unit = loop.units[mine.unit]
    unit.into_ns = min(max(now, unit.into_ns) + unit.request_ns, LONGEST_NS)
    mine.started_ns = now
    comes = min(unit.into_ns + unit.latency_ns, LONGEST_NS)
    push(loop.queue, loop.counters, comes, REQUESTED, slot, worker)


@njit(_nrt=False, **UNWRAPPED)
def _queue_up(loop, worker, slot):
    """A request is at a unit, which takes the frames of one after the other. It does not know whether the worker is still up."""
    mine, now = loop.workers[worker], loop.counters[NOW]
    unit = loop.units[mine.unit]
    # Of who crashed since, when it was sent is not known any more.
    took_ns = now - mine.started_ns if mine.gradient == slot else unit.request_ns + unit.latency_ns
    emit(loop, unit.request, worker, mine.unit, -1, -1, took_ns)
    unit.free_ns = min(max(now, unit.free_ns) + unit.serve_ns, LONGEST_NS)
    push(loop.queue, loop.counters, unit.free_ns, SERVED, slot, worker)


@njit(_nrt=False, **UNWRAPPED)
def _reply(loop, worker, slot):
    """A unit has taken a request's frames. Its reply is of use if the worker has not crashed, which then goes on computing."""
    mine = loop.workers[worker]
    unit = loop.units[mine.unit]
    emit(loop, unit.request + 1, worker, mine.unit, -1, -1, unit.serve_ns)
    unit.out_ns = min(max(loop.counters[NOW], unit.out_ns) + unit.reply_ns, LONGEST_NS)
    if mine.gradient == slot:
        mine.started_ns = min(unit.out_ns + unit.latency_ns, LONGEST_NS)
        push(loop.queue, loop.counters, mine.started_ns + mine.after_ns, COMPUTED, worker, slot)


# -- messages -----------------------------------------------------------------------------------------------------------


@compiled
def send(loop, link, tag=0):
    """A message leaves by a link as soon as the sender's network card is free, and is ``DELIVERED``, even if lost. Its row."""
    counters, wire = loop.counters, loop.links[link]
    row = counters[FREE]
    if row >= 0:
        counters[FREE] = loop.messages[row].next_free
    else:
        row = counters[ROWS]
        counters[ROWS] += 1
    message = loop.messages[row]
    message.link, message.number, message.tag = link, counters[SENT], tag
    message.sent_ns, message.cancelled = counters[NOW], False
    message.transmission_ns, message.lost = draw_message(loop, link)
    counters[SENT] += 1
    leaves = through(loop, wire.out, message.transmission_ns)
    if wire.read_late:
        push(loop.queue, counters, leaves, LEFT, message.number, row)
    else:
        _leave(loop, row, leaves)
    return row


@compiled
def push_message(loop, link, tag=0):
    """A worker sends its message as it is now, unless a partition is in between."""
    source = loop.links[link].source
    if not apart(loop, source, loop.links[link].target):
        emit(loop, _SEND, source, loop.messages[send(loop, link, tag)].number)


@compiled
def has_failed(loop, row):
    """Whether a message that should have come is lost, or finds its receiver down."""
    message = loop.messages[row]
    return message.lost or not loop.workers[loop.links[message.link].target].up


@compiled
def receive_message(loop, row):
    """A pushed message that was ``DELIVERED`` meets the state of its receiver; or it is lost."""
    message = loop.messages[row]
    wire, took_ns = loop.links[message.link], loop.counters[NOW] - message.sent_ns
    if not has_failed(loop, row):
        emit(loop, _RECEIVE, wire.target, message.number, -1, -1, took_ns)
    elif loop.returns_lost:
        emit(loop, _RECEIVE, wire.source, message.number, -1, -1, took_ns)
    else:
        emit(loop, _DROP, wire.target, message.number, -1, -1, took_ns)


@compiled
def _leave(loop, row, now):
    """A message's first byte leaves the sender's network card."""
    message = loop.messages[row]
    wire = loop.links[message.link]
    comes = min(now + wire.latency_ns, LONGEST_NS)
    if wire.into >= 0:
        push(loop.queue, loop.counters, comes, ENTER, message.number, row)
    else:
        push(loop.queue, loop.counters, comes + message.transmission_ns, DELIVERED, message.number, row)


@compiled
def _enter(loop, row):
    """A message's first byte is at the receiver's network card."""
    message = loop.messages[row]
    if message.cancelled:
        _free(loop, row)
        return
    begins = through(loop, loop.links[message.link].into, message.transmission_ns)
    push(loop.queue, loop.counters, begins + message.transmission_ns, DELIVERED, message.number, row)


@compiled
def draw_message(loop, link):
    """``(transmission_ns, lost)`` of the next message on a link."""
    exact_ns, gone = draw_exactly(loop.links[link], loop.chances)
    return np.int64(min(np.rint(exact_ns), float(LONGEST_NS))), gone


@compiled
def draw_exactly(wire, chances):
    """The same before it is rounded."""
    gone, wire.bad = lost(chances.losses, chances.seed, wire.source, wire.target, wire.count, wire.bad)
    factor = jitter_factor(chances.jitter, chances.sigma, chances.seed, wire.source, wire.target, wire.count)
    wire.count += 1
    return wire.transmission_ns * factor, gone


@compiled
def through(loop, card, transmission_ns):
    """When a message that comes to a network card now begins to go through it, first come first served; no card is -1."""
    now = loop.counters[NOW]
    if card < 0:
        return now
    begin = max(now, loop.cards_ns[card])
    loop.cards_ns[card] = min(begin + transmission_ns, LONGEST_NS)
    return begin


# -- from and to the rest -----------------------------------------------------------------------------------------------


def links_between(
    links, source: np.ndarray, target: np.ndarray, message_bytes: float | np.ndarray, seed: int
) -> np.ndarray:
    """(A,) ``LINK`` from each source to its target, both (A,); a message waits for the network cards at both ends."""
    arcs = np.zeros(len(target), LINK)
    arcs["source"], arcs["target"] = source, target
    arcs["latency_ns"], ns_per_byte = links.arc_arrays(source, target, seed)
    arcs["transmission_ns"] = ns_per_byte * message_bytes
    arcs["out"], into = links.ports(source, target)
    cards = int(max(arcs["out"].max(initial=-1), into.max(initial=-1))) + 1
    # A full-duplex card receives as if it were another.
    arcs["into"] = np.where((into >= 0) & (links.duplex == "full"), into + cards, into)
    return arcs


def links_of(
    topology: Topology | DirectedTopology, cluster: Cluster, message_bytes: float, seed: int
) -> np.ndarray:
    """(A,) ``LINK`` of a graph, sorted by source and target."""
    start, target = neighbours(topology)
    source = np.repeat(np.arange(topology.n), np.diff(start))
    arcs = links_between(cluster.links, source, target, message_bytes, seed)
    key, back = source * topology.n + target, target.astype(np.int64) * topology.n + source
    reverse = np.minimum(np.searchsorted(key, back), len(key) - 1)
    arcs["reverse"] = np.where(key[reverse] == back, reverse, -1)
    return arcs


def make_loop(
    network: Network,
    links: np.ndarray,
    seed: int,
    horizon_s: float,
    fields: list[tuple[str, str]],
    events: int,
    ops: tuple[Op, ...],
    at_once: int = 0,
) -> Loop:
    """Everyone up and idle, every network card free; no duration drawn yet, and all outages until just after the horizon.

    Args:
        network: who computes, and what goes wrong.
        links: whom they can send to, ``LINK``, those of one source side by side.
        seed: of the tapes.
        horizon_s: end of the run.
        fields: names and types that the protocol adds to ``WORKER``; they start at 0.
        events: in a log.
        ops: of the trace.
        at_once: events that one turn adds at most, if that is more than for each link of a worker two.
    """
    cluster, n, service = network.cluster or Cluster(), network.topology.n, network.demand.service
    faults = cluster.faults
    outages, *outages_ns = faults.outages(seed, n, horizon_s, at_end=True)
    partitions = np.stack(faults.partition_arrays(n))
    workers = np.zeros(n, np.dtype(WORKER + fields))
    workers["gradient"], workers["up"], workers["unit"] = -1, True, -1
    units = np.zeros(0, UNIT)
    if service is not None:
        units = _units(network.topology, service, ops.index(REQUEST))
        workers["unit"] = network.topology.unit_of
        workers["first_part"], workers["second_part"] = service.before, service.after
    workers["outage"], workers["last_outage"] = outages[:-1], outages[1:]
    ends = np.searchsorted(links["source"], np.arange(n + 1))
    workers["first_link"], workers["last_link"] = ends[:-1], ends[1:]
    wanted = int(min(_wanted(cluster, cluster.speed_of(n, seed), horizon_s).max(), max(MOST_DRAWN // n, 16)))
    counters = np.zeros(COUNTERS, np.int64)
    counters[HORIZON], counters[FREE], counters[READ] = horizon_of(horizon_s), -1, -1
    restores = RESET in ops and not network.demand.common_state
    room = ROOM + max(2 * int(np.bincount(links["source"]).max(initial=0)), at_once)
    queue = np.empty((4 * (n + partitions.shape[1] + ROOM), 3), np.int64)
    loop = Loop(
        counters, np.empty(events + room, EVENT), np.empty((events + room, 2), np.int64),
        queue, np.empty(1024, MESSAGE), workers, links,
        np.empty((n, 1 << (wanted - 1).bit_length()), np.int64), np.stack(outages_ns), partitions,
        np.zeros(max(links["out"].max(initial=-1), links["into"].max(initial=-1)) + 1, np.int64),
        Chances(int(seed), cluster.links.jitter_code, float(cluster.links.jitter_sigma), faults.loss_chances),
        ON_RETURN.index(faults.on_return) if restores else 0, bool(network.demand.returns_lost), units,
        np.empty(n + 1, np.int64), np.empty(n + 1, np.int64), room,
    )  # fmt: skip
    _expect_faults(loop)
    return loop


@njit
def _expect_faults(loop):
    """All first outages and all partitions are in the event queue."""
    for worker in range(loop.workers.size):
        mine = loop.workers[worker]
        if mine.outage < mine.last_outage:
            push(loop.queue, loop.counters, loop.outages_ns[0, mine.outage], DOWN, worker, 0)
    for p in range(loop.partitions.shape[1]):
        push(loop.queue, loop.counters, loop.partitions[0, p], PARTITION, 2 * p, 0)
        push(loop.queue, loop.counters, loop.partitions[1, p], PARTITION, 2 * p + 1, 0)


def _units(topology: Topology | DirectedTopology, service: Service, request: int) -> np.ndarray:
    """The topology's units, idle; ``request``: code of the op REQUEST."""
    assert service.task is not None
    units = np.zeros(len(topology.units), UNIT)
    units["request"] = request
    for k, unit in enumerate(topology.units):
        turn = turn_of(service.task, unit)
        for name, seconds in (
            ("latency_ns", turn.latency_s),
            ("request_ns", turn.request_s),
            ("reply_ns", turn.reply_s),
            ("serve_ns", turn.serve_s),
        ):
            units[name][k] = to_ns("topology.units", seconds)
    return units


def _wanted(cluster: Cluster, speeds: np.ndarray, left_s: float) -> np.ndarray:
    """(n,) durations that mostly fill the time that is left without a break."""
    mean = max(left_s, 0.0) * speeds / cluster.compute.mean_s
    return np.ceil(mean + 4 * np.sqrt(mean) + 4)


@njit
def _fill(workers, durations_ns, who, counts, seconds, speeds):
    """Further durations of some workers, those of one after those of the other."""
    read = 0
    for r in range(who.size):
        mine, ring = workers[who[r]], durations_ns[who[r]]
        for _ in range(counts[r]):
            took_ns = np.rint(seconds[read] / speeds[who[r]] * 1e9)
            ring[mine.drawn & (ring.size - 1)] = np.int64(min(max(took_ns, 1.0), float(LONGEST_NS)))
            mine.drawn += 1
            read += 1


def draw_durations(loop: Loop, cluster: Cluster) -> Loop:
    """Durations for whoever has few left: draws by number, so they depend on nothing else."""
    workers, horizon_ns = loop.workers, int(loop.counters[HORIZON])
    speeds = cluster.speed_of(len(workers), loop.chances.seed)
    left_s = (horizon_ns - int(loop.counters[NOW])) / 1e9
    most = np.minimum(_wanted(cluster, speeds, left_s), loop.durations_ns.shape[1])
    left = workers["drawn"] - workers["taken"]
    check_surprise(cluster.compute, speeds, float(workers["taken"].sum()), horizon_ns / 1e9)
    who = np.flatnonzero(2 * left < most)
    counts = most[who].astype(np.int64) - left[who]
    seconds = cluster.compute.draw(loop.chances.seed, who, workers["drawn"][who], counts, len(workers))
    _fill(workers, loop.durations_ns, who, counts, seconds, speeds)
    return loop


def _longer(rows: np.ndarray) -> np.ndarray:
    """The same rows and room for as many again."""
    return np.concatenate([rows, np.empty_like(rows)])


def traced(
    events: Callable[..., int],
    loop: Loop,
    rules: tuple,
    read: Callable[[np.ndarray, np.ndarray], Trace],
    draw: Callable[[Loop], Loop],
    meet: Callable[[Loop], None] | None = None,
) -> Generator[Trace, None, int]:
    """Run a protocol to the horizon: yields what happened whenever the log is full; returns ``END`` or ``STUCK``.

    Args:
        events: ``events(loop, rules)`` goes on from where it was, and returns what :func:`upcoming` gave below 0.
        loop: of the cluster.
        rules: of the protocol.
        read: makes a trace of a log and a batch, which are good until then.
        draw: the loop with further durations, where a worker that may start has taken all that were drawn.
        meet: makes an appointment for what follows from a ``MEETING``.
    """
    while True:
        why = events(loop, rules)
        if why == MEETING:
            assert meet is not None
            meet(loop)
        elif why == DRAWS:
            loop = draw(loop)
        elif why == QUEUE:
            loop = loop._replace(queue=_longer(loop.queue))
        elif why == MESSAGES:
            loop = loop._replace(messages=_longer(loop.messages))
        else:
            count = int(loop.counters[EVENTS])
            loop.counters[EVENTS] = 0
            trace = read(loop.log[:count], loop.batch)
            left = loop.batch[len(trace.groups.sender) : loop.counters[BATCHED]].copy()
            if 2 * (len(left) + loop.room) > len(loop.batch):
                loop = loop._replace(batch=_longer(loop.batch))
            loop.batch[: len(left)], loop.counters[BATCHED] = left, len(left)
            yield trace
            if why != LOG:
                return why


def read_log(
    log: np.ndarray,
    batch: np.ndarray,
    ops: tuple[Op, ...],
    n: int,
    codes: np.ndarray | None = None,
    groups: Groups = NO_GROUPS,
) -> Trace:
    """A log as a trace.

    Args:
        log: of a loop.
        batch: gradients that the last op takes, if it is one that takes many.
        ops: of the trace.
        n: workers.
        codes: of the ops in the log, which may have other events, too; by default 0, 1, ...
        groups: tables of another op.
    """
    if codes is not None:
        log = log[np.isin(log["op"], codes)]
    op = log["op"].copy() if codes is None else np.searchsorted(codes, log["op"]).astype(np.uint8)
    operands = log["operands"][:, : max(len(each.operands) for each in ops)].copy()
    if ops[-1].is_reduction:
        steps, last = op == len(ops) - 1, len(ops[-1].operands) - 1
        sizes = operands[steps, last]
        worker, took_ns = batch[: sizes.sum()].T
        operands[steps, last], groups = np.arange(len(sizes)), Groups.means(sizes, worker, took_ns / 1e9)
    return Trace(
        log["time_ns"] / 1e9, op, operands, ops, n, groups=groups, duration_s=log["duration_ns"] / 1e9
    )


class LoopProtocol(ClusterProtocol):
    """What protocols on this loop have in common. A frozen dataclass that derives from it says the rest.

    Attributes:
        events: ``events(loop, rules)``, a compiled function (``staticmethod``): what follows from what; see above.
        fields: names and types of what a worker has beside ``WORKER``, all 0 at first.
        meets: how its workers meet, of ``decentral.protocol.base.MEETINGS``.
        waits: its workers wait for each other, so nobody knows beforehand how many gradients there will be.
    """

    serves_units: ClassVar[bool] = True
    events: ClassVar[Callable[..., int]]
    fields: ClassVar[list[tuple[str, str]]] = []
    meets: ClassVar[str] = "push"
    waits: ClassVar[bool] = False

    @property
    def ops(self) -> tuple[Op, ...]:
        """Those of its traces, ``GRADIENT_OPS`` first (of which a protocol without gradients of its own needs the third)."""
        return PUSH_OPS

    def events_per_gradient(self, network: Network) -> float:
        """For the estimate of memory: a start and a commit; a message that is sent and received."""
        return 4.0 + 2 * (network.demand.service is not None)

    def links(self, network: Network, seed: int) -> np.ndarray:
        """Those of the graph, ``LINK``."""
        cluster = network.cluster or Cluster()
        return links_of(network.topology, cluster, network.demand.message_bytes, seed)

    def begin(self, network: Network, loop: Loop) -> tuple:
        """What happens at time 0, and the rules that ``events`` gets: everyone starts a gradient, and there are none."""
        for worker in range(network.topology.n):
            may_start(loop, worker)
        return ()

    def end(self, network: Network, loop: Loop, stuck: bool) -> str | None:
        """What to warn of after a run.

        Raises:
            RunFailed: ``events`` returned ``STUCK``.
        """
        if stuck:
            now_s = loop.counters[NOW] / 1e9
            raise RunFailed(f"{type(self).__name__}: from {now_s:g} s on nothing happens any more", now_s)
        return None

    def reader(self, network: Network) -> Callable[[np.ndarray, np.ndarray], Trace]:
        """What makes a trace of each log and batch of a run, one after the other."""
        ops = self.ops if network.demand.service is None else (*self.ops, REQUEST, SERVE)
        return partial(read_log, ops=ops, n=network.topology.n)

    def run(
        self, network: Network, seed: int, horizon_s: float, events: int
    ) -> Generator[Trace, None, str | None]:
        """What happens up to a horizon, in traces of about so many events; returns what there is to warn of, or None."""
        links, read = self.links(network, seed), self.reader(network)
        ops = self.ops if network.demand.service is None else (*self.ops, REQUEST, SERVE)
        loop = make_loop(network, links, seed, horizon_s, self.fields, events, ops)
        rules = self.begin(network, loop)
        draw = partial(draw_durations, cluster=network.cluster or Cluster())
        why = yield from traced(self.events, loop, rules, read, draw)
        return self.end(network, loop, why == STUCK)
