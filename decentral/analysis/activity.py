"""The activity of each worker of a trace over time, and the resulting utilization and throughput.

Only what the trace contains is counted. A computation that the end of the run interrupts is
included if its start is an event (``gradient_start``, ``forward``, ``error``). It is missing if
only its end would have been an event (``gradient``, ``evaluate``, ``step``, ``turn``, ``backward``,
``update``). A worker's idle time can therefore be too high by up to one gradient, or with
overlapped all-reduces (``reduce``) by the gradients of two rounds.

Each term of a group op's sum is an entry of ``trace.groups``, with a sender and a receiver.
``slots`` pairs the event that stored a gradient or message (``put``) with the event that ``used``
it, which is -1 if there is none.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from decentral._internal.compiling import njit
from decentral.analysis.events import (
    Slots,
    events_of,
    members,
    read_at,
    require_one_seed,
    slots_of,
    sort_keys,
    spans_s,
    where,
)
from decentral.errors import Conflict, check_integer
from decentral.trace.ops import GRADIENT_START, MIX, REQUEST, SERVE, UNKNOWN
from decentral.trace.trace import Trace

__all__ = [
    "Activity",
    "Intervals",
    "Outcome",
    "Throughput",
    "Utilization",
    "activity",
    "throughput",
    "utilization",
]

MOST_INSTANTANEOUS = 1_000_000
"""The most messages in mixing steps for which a summary includes the steps of zero duration."""


class Outcome(IntEnum):
    """Whether a computation or a message was completed, lost, or unfinished at the end.

    A gradient that a server rejects counts as a lost message.
    """

    DONE = 0
    LOST = 1
    IN_PROGRESS = 2


class Intervals(NamedTuple):
    """The intervals in which workers were busy with a computation or a communication.

    All attributes are arrays of shape ``(intervals,)``.

    Attributes:
        worker: The index of the worker that is busy during the interval, int64.
        start_s: The start time in seconds, float64.
        end_s: The end time in seconds, float64, which is never before the start. An unfinished
            interval ends when the run does.
        event: The index in the trace of the event that ends the interval, int64. For an unfinished
            interval, it is the event that starts the interval.
        outcome: The :class:`Outcome` (completed, lost or still in progress), int8.
        sender: The index of the worker that sent a message, int64. The constant :data:`SERVER`
            stands for the server, and :data:`UNKNOWN` marks an entry that is not a message.
        receiver: The index of the worker that received a message, int64, with the same two
            constants as ``sender``. A message that is still in flight may have the receiver
            :data:`UNKNOWN`, because some receivers are recorded only on arrival.
    """

    worker: np.ndarray
    start_s: np.ndarray
    end_s: np.ndarray
    event: np.ndarray
    outcome: np.ndarray
    sender: np.ndarray
    receiver: np.ndarray

    def where(self, chosen: np.ndarray | slice) -> Intervals:
        """Return the intervals that a boolean mask, an index array or a slice selects."""
        return Intervals(*(column[chosen] for column in self))


class Activity(NamedTuple):
    """The time intervals in which the workers computed and communicated during one seed of a run.

    Each attribute is a table of type :class:`Intervals`.

    Attributes:
        compute: The gradient computations, including those that were discarded. If a worker
            contributes several gradients to one all-reduce, they form a single interval.
        communication: The intervals in which a worker was busy with an exchange, a collective or a
            message. Messages are treated as follows:

            - A message without a reply keeps only its sender busy.
            - A download from a server keeps the downloading worker busy.
            - Messages between pipeline stages are not included, because their arrival times
              are not recorded.
        messages: The transfers between two workers, or between a worker and a server, with one
            entry per message. The messages within an all-reduce are not included.
    """

    compute: Intervals
    communication: Intervals
    messages: Intervals


# -- activity intervals ----------------------------------------------------------------------------


def activity(trace: Trace) -> Activity:
    """Return the time intervals in which each worker of a trace computed and communicated.

    Most intervals follow directly from the times and durations of the trace's events. A computation
    or message that was lost, or is unfinished at the end of the run, is measured from the event
    that started it.

    If gradients are summed in an all-reduce, the trace records how long each worker computed, but
    not when it started. The start is inferred as follows:

    - In synchronous training, a worker starts when the previous all-reduce ends, or at time 0. If
      the worker could then not finish before the next all-reduce ends, the start is moved earlier.
    - If all-reduces overlap with computation, each worker computes its gradients back to back. The
      start is no later than the trace's event that reads the parameters for the gradient. It is no
      earlier than the end of the last all-reduce before that event.

    Long runs of synchronous gossip are shortened: if the gossip rounds send more than a million
    messages in total, the instantaneous rounds are left out.

    Args:
        trace: A trace with one seed. Use ``trace.of_seed(index)`` to select one.

    Returns:
        The intervals of computation, of communication and of individual messages.

    Raises:
        InvalidInput: The trace has several seeds, or an event uses a gradient or message that no
            earlier event started.
    """
    slots = slots_of(trace)
    direct_messages = joined([*_instant_messages(trace, slots), _messages_in_slots(trace, slots)])
    between_passes = where(trace, lambda op: op.is_of_pipeline and op.has_computation)[
        direct_messages.event
    ]
    entries = _group_entries(trace, _reported_group_events(trace))
    mixing_messages = _mixing_messages(trace, entries)
    group_operations = _group_operations(trace, entries)
    return Activity(
        compute=joined(
            [
                _timed_computations(trace),
                _started_computations(trace, slots),
                gradients_of_groups(trace, slots),
            ]
        ),
        communication=joined([direct_messages.where(~between_passes), group_operations]),
        messages=joined([direct_messages, mixing_messages]),
    )


def intervals_of(
    worker: ArrayLike,
    start_s: ArrayLike,
    end_s: ArrayLike,
    event: ArrayLike,
    outcome: ArrayLike = Outcome.DONE,
    sender: ArrayLike = UNKNOWN,
    receiver: ArrayLike = UNKNOWN,
) -> Intervals:
    """Make a table of intervals from columns that broadcast together."""
    return Intervals(*np.broadcast_arrays(worker, start_s, end_s, event, outcome, sender, receiver))


def joined(parts: Sequence[Intervals]) -> Intervals:
    """Concatenate tables of intervals, and convert the columns to their documented dtypes."""
    dtypes = (np.int64, np.float64, np.float64, np.int64, np.int8, np.int64, np.int64)
    columns = (np.concatenate(pieces) for pieces in zip(*parts, strict=True))
    return Intervals(*(column.astype(dtype) for column, dtype in zip(columns, dtypes, strict=True)))


def _reported_group_events(trace: Trace) -> np.ndarray:
    """Return the group events, without instant mixing steps if those have too many messages."""
    is_mix = where(trace, lambda op: op.pattern == MIX.pattern)
    is_reported = where(trace, lambda op: op.is_group)
    if trace.messages_of_events[is_mix].sum() > MOST_INSTANTANEOUS:
        start_s, end_s = spans_s(trace)
        is_reported &= ~is_mix | (start_s < end_s)
    return np.flatnonzero(is_reported)


class _GroupEntries(NamedTuple):
    """The terms that group operations sum. All arrays have the shape ``(entries,)``."""

    event: np.ndarray
    sender: np.ndarray
    receiver: np.ndarray
    is_in_all_reduce: np.ndarray
    is_mixing_message: np.ndarray
    is_lost: np.ndarray


def _group_entries(trace: Trace, group_events: np.ndarray) -> _GroupEntries:
    """Expand the events of group operations into their entries."""
    event, entry = members(trace, group_events)
    sender = trace.groups.sender[entry].astype(np.int64)
    receiver = trace.groups.addressee[entry].astype(np.int64)
    is_in_mix = where(trace, lambda op: op.pattern == MIX.pattern)[event]
    has_receiver = receiver >= 0  # The trace stores -1 for none.
    return _GroupEntries(
        event,
        sender,
        receiver,
        is_in_all_reduce=~is_in_mix,
        is_mixing_message=is_in_mix & has_receiver & (receiver != sender),
        is_lost=receiver != trace.groups.receiver[entry],
    )


def _mixing_messages(trace: Trace, entries: _GroupEntries) -> Intervals:
    """Return the messages of mixing steps, each of which lasts as long as its receiver's step."""
    event = entries.event[entries.is_mixing_message]
    sender = entries.sender[entries.is_mixing_message]
    receiver = entries.receiver[entries.is_mixing_message]
    start_s, end_s = _participation_s(trace, event, receiver)
    outcome = np.where(entries.is_lost[entries.is_mixing_message], Outcome.LOST, Outcome.DONE)
    return intervals_of(sender, start_s, end_s, event, outcome, sender, receiver)


def _group_operations(trace: Trace, entries: _GroupEntries) -> Intervals:
    """Return one interval for each group operation and each worker that takes part in it."""
    is_sent = entries.is_mixing_message | entries.is_in_all_reduce
    # Each pair (event, worker) is encoded as one integer, so that the union removes duplicates.
    sender_keys = (entries.event * trace.n_workers + entries.sender)[is_sent]
    receiver_keys = (entries.event * trace.n_workers + entries.receiver)[entries.is_mixing_message]
    event, worker = np.divmod(np.union1d(sender_keys, receiver_keys), trace.n_workers)
    start_s, end_s = _participation_s(trace, event, worker)
    return intervals_of(worker, start_s, end_s, event)


def _participation_s(
    trace: Trace, events: np.ndarray, workers: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Return when ``workers[i]`` started and ended its part in the event ``events[i]``."""
    start_s, end_s = spans_s(trace)
    # A mixing step is recorded when its last worker finishes. The others are ahead by their lead.
    lead_s = _lead_s(trace, events, workers)
    return np.maximum(start_s[events] - lead_s, 0), np.maximum(end_s[events] - lead_s, 0)


def _lead_s(trace: Trace, events: np.ndarray, workers: np.ndarray) -> np.ndarray:
    """Return how long before the last worker each worker finished its event's round of mixing."""
    mixes = np.flatnonzero(where(trace, lambda op: op.pattern == MIX.pattern))
    computations = np.flatnonzero(
        where(trace, lambda op: op.has_computation and not op.closes_slots)
    )
    if not (mixes.size and computations.size):
        return np.zeros(len(events))
    # A worker has finished mixing when it begins its next computation.
    keys = np.sort(sort_keys(trace, trace.operands[computations, 0], computations))
    position = np.searchsorted(keys, sort_keys(trace, workers, events)).clip(max=len(keys) - 1)
    owner, following = np.divmod(keys[position], len(trace))
    last_mix = mixes[np.searchsorted(mixes, following) - 1]
    lead_s = trace.time_s[last_mix] - spans_s(trace)[0][following]
    return np.where((owner == workers) & (following > events) & (lead_s > 1e-9), lead_s, 0.0)


def _timed_computations(trace: Trace) -> Intervals:
    """Return the computations whose events record their duration."""
    events = np.flatnonzero(
        where(trace, lambda op: op.ends_computation or op.starts_timed_computation)
    )
    start_s, end_s = spans_s(trace)
    outcome = np.where(end_s[events] > trace.horizon_s, Outcome.IN_PROGRESS, Outcome.DONE)
    until_s = np.minimum(end_s[events], trace.horizon_s)
    return intervals_of(trace.operands[events, 0], start_s[events], until_s, events, outcome)


def _started_computations(trace: Trace, slots: Slots) -> Intervals:
    """Return the gradients that were started but not applied, and the work before OPU requests."""
    request_s = _request_times_s(trace)
    is_gradient = where(trace, lambda op: op.starts_open_ended_computation)[slots.put]
    has_request = np.isfinite(request_s[slots.put])
    slots = slots.where(is_gradient & (~slots.reads | has_request))
    is_running = slots.used < 0
    end_s = np.where(is_running, trace.horizon_s, trace.actual_time_s[slots.used])
    return intervals_of(
        worker=trace.operands[slots.put, 0],
        start_s=trace.actual_time_s[slots.put],
        end_s=np.minimum(end_s, request_s[slots.put]),
        event=np.where(is_running, slots.put, slots.used),
        outcome=np.select(
            [slots.reads, is_running], [Outcome.DONE, Outcome.IN_PROGRESS], Outcome.LOST
        ),
    )


def _request_times_s(trace: Trace) -> np.ndarray:
    """Return when the gradient that each event starts sent its first OPU request, or infinity."""
    request_s = np.full(len(trace), np.inf)
    requests = events_of(trace, REQUEST)
    starts = events_of(trace, GRADIENT_START)
    if not (requests.size and starts.size):
        return request_s
    worker = trace.operands[:, 0]
    # In the order by worker and then by event, a request follows the latest gradient
    # start of its worker.
    starts = starts[np.argsort(worker[starts], kind="stable")]
    keys = sort_keys(trace, worker, np.arange(len(trace)))
    latest_start = starts[np.searchsorted(keys[starts], keys[requests]) - 1]
    started_s = trace.actual_time_s[latest_start]
    event_start_s, _ = spans_s(trace)
    sent_s = event_start_s[requests]
    # A request sent before the latest start belongs to a gradient that a crash ended. 0.5 ns
    # allow for rounding.
    belongs_to_start = (worker[latest_start] == worker[requests]) & (sent_s + 5e-10 >= started_s)
    np.minimum.at(
        request_s, latest_start[belongs_to_start], np.maximum(sent_s, started_s)[belongs_to_start]
    )
    return request_s


def gradients_of_groups(trace: Trace, slots: Slots) -> Intervals:
    """Infer when each worker computed its gradients for each all-reduce, sorted by all-reduce."""
    reductions = np.flatnonzero(where(trace, lambda op: op.is_reduction))
    boundaries_s = np.concatenate([[0.0], trace.actual_time_s[reductions]])

    def previous_reduction_s(events: np.ndarray) -> np.ndarray:
        """Return the end of the last all-reduce before each event, or 0 if there is none."""
        return boundaries_s[np.searchsorted(reductions, events)]

    # All gradients of one worker in one all-reduce form one interval, whose key encodes
    # (event, worker).
    event, entry = members(trace, reductions)
    keys, interval_of_entry = np.unique(
        event * trace.n_workers + trace.groups.sender[entry], return_inverse=True
    )
    duration_s = np.bincount(interval_of_entry, trace.groups.duration_s[entry], keys.size)
    event, worker = np.divmod(keys, trace.n_workers)

    # A worker starts when the previous all-reduce ends, or earlier if it could not finish
    # in time otherwise.
    reduction_end_s = trace.actual_time_s[event]
    start_s = np.maximum(np.minimum(previous_reduction_s(event), reduction_end_s - duration_s), 0)
    # A gradient without a duration is placed at its all-reduce.
    start_s = np.where(duration_s > 0, start_s, reduction_end_s)

    # If an earlier event read the parameters, computation overlaps with the all-reduces. The worker
    # then computes back to back, starting between that event and the all-reduce before it.
    read_event = read_at(trace, slots)[event]
    overlaps = read_event < event
    if overlaps.any():  # The check avoids an unnecessary numba compilation.
        earliest_s = previous_reduction_s(read_event[overlaps])
        latest_s = trace.actual_time_s[read_event[overlaps]]
        start_s[overlaps] = _one_after_another(
            worker[overlaps], duration_s[overlaps], earliest_s, latest_s, trace.n_workers
        )
    return intervals_of(worker, start_s, start_s + duration_s, event)


@njit
def _one_after_another(worker, seconds, earliest_s, latest_s, n):
    """Return the starts of tasks that each worker runs back to back, clipped to their bounds."""
    free_s = np.zeros(n)
    start_s = np.empty(worker.size)
    for task in range(worker.size):
        start_s[task] = min(max(free_s[worker[task]], earliest_s[task]), latest_s[task])
        free_s[worker[task]] = start_s[task] + seconds[task]
    return start_s


def _messages_in_slots(trace: Trace, slots: Slots) -> Intervals:
    """Return the messages that are sent at one event and received at a later one."""
    slots, sender_place, receiver_place = _message_slots(trace, slots)
    is_taken = slots.used >= 0
    sender = np.where(sender_place >= 0, trace.operands[slots.put, sender_place], sender_place)
    receiver = np.where(
        receiver_place >= 0, trace.operands[slots.put, receiver_place], receiver_place
    )
    receiver = np.where((receiver == UNKNOWN) & is_taken, trace.operands[slots.used, 0], receiver)
    # Push-sum returns a lost message to its sender.
    is_delivered = slots.reads & (sender != receiver)
    departure_s, arrival_s = _transit_s(trace, slots)
    messages = Intervals(
        # If the sending op names the receiver, the receiver is the one that waits for the message.
        worker=np.where(receiver_place >= 0, receiver, sender),
        start_s=np.minimum(departure_s, arrival_s),
        end_s=arrival_s,
        event=np.where(is_taken, slots.used, slots.put),
        outcome=np.select(
            [~is_taken, is_delivered], [Outcome.IN_PROGRESS, Outcome.DONE], Outcome.LOST
        ),
        sender=sender,
        receiver=receiver,
    )
    # The last stage of a pipeline neither sends the error to itself, nor loses it when
    # it frees the slot.
    stays_in_stage = (
        where(trace, lambda op: op.is_of_pipeline)[slots.put] & is_taken & ~is_delivered
    )
    return messages.where((departure_s <= trace.horizon_s) & ~stays_in_stage)


def _message_slots(trace: Trace, slots: Slots) -> tuple[Slots, np.ndarray, np.ndarray]:
    """Select the slots of messages, with the operand places of their senders and receivers.

    A negative place is ``SERVER`` or ``UNKNOWN``.
    """
    places = np.full((len(trace.ops), trace.operands.shape[1], 2), UNKNOWN)
    for code, op in enumerate(trace.ops):
        for message in op.sends:
            if message.slot >= 0:
                places[code, message.slot] = (message.sender, message.receiver)
    sender_place, receiver_place = places[trace.op[slots.put], slots.place].T
    is_message = sender_place != UNKNOWN
    return slots.where(is_message), sender_place[is_message], receiver_place[is_message]


def _transit_s(trace: Trace, slots: Slots) -> tuple[np.ndarray, np.ndarray]:
    """Return when the message in each slot left and when it arrived."""
    start_s, end_s = spans_s(trace)
    is_taken = slots.used >= 0
    # Arrivals at pipeline stages are not recorded, so the start of the pass that uses the
    # message stands in.
    taken_s = np.where(where(trace, lambda op: op.has_computation), start_s, trace.actual_time_s)
    arrival_s = np.where(is_taken, taken_s[slots.used], trace.horizon_s)
    # The duration of the receiving event is the transit time. The time at which a message was
    # lost is unknown.
    has_duration = (
        is_taken & ~where(trace, lambda op: op.has_computation or op.discards)[slots.used]
    )
    departure_s = np.where(has_duration, start_s[slots.used], end_s[slots.put])
    return departure_s, arrival_s


def _instant_messages(trace: Trace, slots: Slots) -> Iterator[Intervals]:
    """Yield the messages that are sent and received within one event, such as an exchange."""
    start_s, end_s = spans_s(trace)
    # A worker that pulls parameters waits until its computation starts.
    pull_end_s = trace.actual_time_s.copy()
    is_used_by_computation = where(trace, lambda op: op.has_computation)[slots.used] & (
        slots.used >= 0
    )
    pulls = slots.where(is_used_by_computation)
    pull_end_s[pulls.put] = np.maximum(start_s[pulls.used], trace.actual_time_s[pulls.put])
    for code, op in enumerate(trace.ops):
        events = np.flatnonzero(trace.op == code)
        for message in op.sends:
            if message.slot >= 0:  # It waits in a slot for a later event.
                continue
            sender = _nodes_at(trace, events, message.sender)
            receiver = _nodes_at(trace, events, message.receiver)
            is_upload = message.receiver < 0  # The receiver is the server.
            if op.has_computation:
                # The input arrives when the computation starts, and the output leaves when it ends.
                instant_s = end_s[events] if is_upload else start_s[events]
                span_s = (instant_s, instant_s)
            elif op.opens_slots:  # The worker pulls parameters.
                span_s = (trace.actual_time_s[events], pull_end_s[events])
            else:
                span_s = (start_s[events], end_s[events])
            worker = sender if is_upload else receiver
            yield intervals_of(worker, *span_s, events, sender=sender, receiver=receiver)


def _nodes_at(trace: Trace, events: np.ndarray, place: int) -> np.ndarray:
    """Return the workers at an operand place, or ``SERVER`` or ``UNKNOWN`` for those places."""
    return trace.workers_at(events, place) if place >= 0 else np.full(events.size, place)


class Served(NamedTuple):
    """The requests at optical processing units (OPUs), sorted by OPU and by arrival.

    ``start_s`` and ``end_s`` bound the service, and are infinite if they are unknown at
    the end of the run.
    """

    event: np.ndarray
    unit: np.ndarray
    worker: np.ndarray
    asked_s: np.ndarray
    start_s: np.ndarray
    end_s: np.ndarray


def served(trace: Trace) -> Served:
    """Return when each request to an OPU arrived, started and finished."""
    require_one_seed(trace)
    requests = events_of(trace, REQUEST)
    serves = events_of(trace, SERVE)
    empty = Served(*np.zeros((3, 0), np.int64), *np.zeros((3, 0)))
    # The slice allows for a trace whose events have only one operand.
    units = np.unique(trace.operands[np.append(requests, serves), 1:2])
    parts = [_served_by(trace, unit, requests, serves) for unit in units]
    return Served(*(np.concatenate(column) for column in zip(empty, *parts, strict=True)))


def _served_by(trace: Trace, unit: int, requests: np.ndarray, serves: np.ndarray) -> Served:
    """Match one OPU's ``request`` and ``serve`` events in their order."""
    # The operands of both ops are (worker, OPU).
    requests = requests[trace.operands[requests, 1] == unit]
    serves = serves[trace.operands[serves, 1] == unit]
    n_finished = serves.size
    if n_finished > requests.size:
        raise Conflict(
            "trace",
            f"In this trace, optical processing unit {unit} completes {n_finished} requests, but "
            f"receives only {requests.size}. "
            "Each 'serve' event needs an earlier 'request' event at the same unit.",
        )
    event_start_s, event_end_s = spans_s(trace)
    unknown_s = np.full(requests.size - n_finished, np.inf)
    start_s = np.append(event_start_s[serves], unknown_s)
    end_s = np.append(event_end_s[serves], unknown_s)
    if n_finished < requests.size:
        # The next request is being served. It started when the previous one ended, unless
        # it arrived later.
        start_s[n_finished] = end_s[n_finished - 1] if n_finished else 0.0
    asked_s = trace.actual_time_s[requests]
    return Served(
        event=requests,
        unit=np.full(requests.size, unit),
        worker=trace.operands[requests, 0],
        asked_s=asked_s,
        start_s=np.maximum(start_s, asked_s),
        end_s=end_s,
    )


# -- utilization, staleness and traffic ------------------------------------------------------------


class Utilization(NamedTuple):
    """The time that each worker spent computing, communicating and idle.

    Overlapping intervals are counted once.

    Attributes:
        compute_s: The seconds that each worker computed, including the time spent on gradients that
            were later discarded, float64 of shape ``(n_workers,)``.
        communication_s: The seconds in which each worker was busy with an exchange, a collective or
            a message, float64 of shape ``(n_workers,)``. The time of a message is normally charged
            to its sender. A download from a server is charged to the downloading worker.
        idle_share: The fraction of the run in which each worker neither computed nor communicated,
            float64 of shape ``(n_workers,)``. It is 1 if all events are instantaneous.
        horizon_s: The length of the run in seconds.
    """

    compute_s: np.ndarray
    communication_s: np.ndarray
    idle_share: np.ndarray
    horizon_s: float


def utilization(trace: Trace, done: Activity | None = None) -> Utilization:
    """Return each worker's seconds of computing and communicating, and its idle share.

    Args:
        trace: A trace with one seed. Use ``trace.of_seed(index)`` to select one.
        done: The result of :func:`activity` for this trace, if it has already been computed.

    Returns:
        A :class:`Utilization` with one value per worker for each of the three quantities.

    Raises:
        InvalidInput: The trace has several seeds.
    """
    done = done or activity(trace)

    def covered_s(*parts: Intervals) -> np.ndarray:
        intervals = joined(parts)
        intervals = intervals.where(np.argsort(intervals.start_s, kind="stable"))
        end_s = np.minimum(intervals.end_s, trace.horizon_s)
        start_s = without_overlap(intervals.worker, intervals.start_s, end_s, trace.n_workers)
        return np.bincount(intervals.worker, end_s - start_s, trace.n_workers)

    busy_share = covered_s(done.compute, done.communication) / (trace.horizon_s or 1.0)
    idle_share = np.round(np.maximum(1 - busy_share, 0), 12)
    return Utilization(
        covered_s(done.compute), covered_s(done.communication), idle_share, trace.horizon_s
    )


class Throughput(NamedTuple):
    """The steady-state throughput of all workers together.

    Attributes:
        gradients_per_s: The number of gradients applied per simulated second.
        events_per_s: The number of events per simulated second that apply gradients, such as
            optimizer steps. One event can apply several gradients, as an all-reduce does. In a
            pipeline, only the passes of the last stage count.
    """

    gradients_per_s: float
    events_per_s: float


def throughput(trace: Trace, cycle: int = 1) -> Throughput:
    """Return the steady-state rates at which gradients are applied in a trace.

    Only the events that apply gradients, such as optimizer steps, are considered. The first third
    of these events is skipped as warm-up, and the rates are measured over the rest.

    Args:
        trace: A trace with one seed. Use ``trace.of_seed(index)`` to select one.
        cycle: The length of one period if the timing of the trace is periodic, counted in events
            that apply gradients. The measurement then covers only complete periods.

    Returns:
        A :class:`Throughput` with the gradients per simulated second and the gradient-applying
        events per simulated second.

    Raises:
        InvalidInput: The trace has several seeds, is too short for one period, or has all measured
            events at one instant.
    """
    require_one_seed(trace)
    events = np.flatnonzero(trace.gradients_of_events)
    events = events[len(events) // 3 :]
    cycle = check_integer("cycle", cycle)
    periods = (len(events) - 1) // cycle
    events = events[: periods * cycle + 1]
    span_s = float(np.ptp(trace.actual_time_s[events])) if events.size else 0.0
    if not span_s:
        raise Conflict(
            "trace",
            "The trace is too short to measure a steady-state throughput. After the first third of "
            "its gradient events is skipped as warm-up, no time interval is left to measure. "
            "Simulate a longer run.",
        )
    return Throughput(
        float(trace.gradients_of_events[events[1:]].sum()) / span_s, (len(events) - 1) / span_s
    )


@njit
def without_overlap(lane, start_s, end_s, lanes):
    """Return later starts with which the intervals of a lane do not overlap.

    ``start_s`` is sorted.
    """
    begin_s = np.empty(lane.size)
    reach_s = np.zeros(lanes)
    for index in range(lane.size):
        begin_s[index] = min(max(start_s[index], reach_s[lane[index]]), end_s[index])
        reach_s[lane[index]] = max(reach_s[lane[index]], end_s[index])
    return begin_s
