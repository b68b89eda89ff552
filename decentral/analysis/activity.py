"""Summaries of a trace: the activity of each worker over time, utilization, staleness, and the traffic on each link.

Only what the trace contains is counted. A computation that the end of the run interrupts is included if its start is an event
(``gradient_start``, ``forward``, ``error``). It is missing if only its end would have been an event (``gradient``, ``evaluate``,
``step``, ``turn``, ``backward``, ``update``). A worker's idle time can therefore be too high by up to one gradient, or with
overlapped all-reduces (``reduce``) by the gradients of two rounds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

import numpy as np

from decentral.analysis.events import Slots, members, require_one_replica, slots_of, spans_s, where
from decentral.analysis.pipeline import delays
from decentral.compiling import njit
from decentral.errors import Conflict, check_integer
from decentral.trace.ops import DOWNLOAD, GRADIENT_START, MIX, REQUEST, SERVE, SERVER, SYNC, UNKNOWN
from decentral.trace.trace import Trace

__all__ = [
    "Activity",
    "Intervals",
    "Outcome",
    "Staleness",
    "Throughput",
    "Traffic",
    "Utilization",
    "activity",
    "bytes_per_link",
    "staleness",
    "throughput",
    "utilization",
]

MOST_INSTANTANEOUS = 1_000_000
"""The largest number of messages in mixing steps for which a trace's activity summary includes steps of zero duration."""


class Outcome(IntEnum):
    """The outcome of a computation or a message: completed, lost, or still in progress at the end of the run.

    A gradient that a server rejects counts as a lost message.
    """

    DONE = 0
    LOST = 1
    IN_PROGRESS = 2


class Intervals(NamedTuple):
    """A table of time intervals in which workers were busy, with one entry per computation, exchange, message or collective.

    All attributes are arrays of shape ``(intervals,)``.

    Attributes:
        worker: The index of the worker that is busy during the interval, int64.
        start_s: The start time in seconds, float64.
        end_s: The end time in seconds, float64, which is never before the start. An unfinished interval ends when the run does.
        event: The index in the trace of the event that ends the interval, int64. For an unfinished interval, it is the event that
            starts the interval.
        outcome: The :class:`Outcome` (completed, lost or still in progress), int8.
        sender: The index of the worker that sent a message, int64. The constant :data:`SERVER` stands for the server, and
            :data:`UNKNOWN` marks an entry that is not a message.
        receiver: The index of the worker that received a message, int64, with the same two constants as ``sender``. A message
            that is still in flight may have the receiver :data:`UNKNOWN`, because some receivers are recorded only on arrival.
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
        compute: The gradient computations, including those that were discarded. If a worker contributes several gradients to one
            all-reduce, they form a single interval.
        communication: The intervals in which a worker was busy with an exchange, a collective or a message. Messages are treated
            as follows:

            - A message without a reply keeps only its sender busy.
            - A download from a server keeps the downloading worker busy.
            - Messages between pipeline stages are not included, because their arrival times are not recorded.
        messages: The transfers between two workers, or between a worker and a server, with one entry per message. The messages
            within an all-reduce are not included.
    """

    compute: Intervals
    communication: Intervals
    messages: Intervals


# -- activity intervals ------------------------------------------------------------------------------------------------


def activity(trace: Trace) -> Activity:
    """Return the time intervals in which each worker of a trace computed and communicated.

    Most intervals follow directly from the times and durations of the trace's events. A computation or message that was lost, or
    is unfinished at the end of the run, is measured from the event that started it.

    If gradients are summed in an all-reduce, the trace records how long each worker computed, but not when it started. The start
    is inferred as follows:

    - In synchronous training, a worker starts when the previous all-reduce ends, or at time 0. If the worker could then not
      finish before the next all-reduce ends, the start is moved earlier.
    - If all-reduces overlap with computation, each worker computes its gradients back to back. The start is no later than the
      trace's event that reads the parameters for the gradient. It is no earlier than the end of the last all-reduce before that
      event.

    Long runs of synchronous gossip are shortened: if the gossip rounds send more than a million messages in total, the
    instantaneous rounds are left out.

    Args:
        trace: A trace with one replica (seed). Use ``trace.replica(index)`` to select one.

    Returns:
        The intervals of computation, of communication and of individual messages.

    Raises:
        InvalidInput: The trace has several replicas, or an event uses a gradient or message that no earlier event started.
    """
    slots = slots_of(trace)
    pairs = _joined([*_instant_messages(trace, slots), _messages_in_slots(trace, slots)])
    between_passes = where(trace, lambda op: op.kind and op.computes)[pairs.event]
    mixed, together = _group_messages(trace)
    return Activity(
        compute=_joined([*_computations(trace, slots), _gradients_of_groups(trace, slots)]),
        communication=_joined([pairs.where(~between_passes), together]),
        messages=_joined([pairs, mixed]),
    )


def _joined(parts: Sequence[Sequence]) -> Intervals:
    """Concatenate several tables of time intervals into one :class:`Intervals`.

    Args:
        parts: The tables. Each is a tuple ``(worker, start_s, end_s, event, outcome, sender, receiver)`` of arrays with one entry
            per interval. A scalar may replace an array of equal values. ``sender`` and ``receiver`` may be left out, and are then
            filled with :data:`UNKNOWN`.
    """
    kinds = (np.int64, np.float64, np.float64, np.int64, np.int8, np.int64, np.int64)
    whole = [np.broadcast_arrays(*part, *[UNKNOWN] * (len(kinds) - len(part))) for part in parts]
    columns = zip(kinds, zip(*whole, strict=True), strict=True)
    return Intervals(*(np.concatenate(column).astype(kind) for kind, column in columns))


def _group_messages(trace: Trace) -> tuple[tuple, tuple]:
    """Find when the workers communicated in the all-reduces and mixing steps (synchronous gossip rounds) of a run.

    Returns:
        Two tables of time intervals. Each is a tuple of columns, in the order of the fields of :class:`Intervals`.

        - The first table lists the messages of the mixing steps, with their senders and receivers.
        - The second table lists when each worker was busy. It has one interval for every all-reduce or mixing step in which the
          worker took part.
    """
    start_s, end_s = spans_s(trace)
    mixes = where(trace, lambda op: op.pattern == MIX.pattern)
    rows = np.flatnonzero(where(trace, lambda op: op.is_group))
    if trace.messages_of_events[mixes].sum() > MOST_INSTANTANEOUS:
        rows = rows[~mixes[rows] | (start_s[rows] < end_s[rows])]
    event, entry = members(trace, rows)
    sender, receiver = (ends[entry].astype(np.int64) for ends in (trace.groups.sender, trace.groups.receiver))
    away = mixes[event] & (receiver >= 0) & (receiver != sender)
    busy = np.append(sender[away | ~mixes[event]], receiver[away])
    keys = np.append(event[away | ~mixes[event]], event[away]) * trace.n_workers + busy
    taking_part, worker = np.divmod(np.unique(keys), trace.n_workers)
    event, sender, receiver = event[away], sender[away], receiver[away]

    def span_s(events: np.ndarray, workers: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        lead_s = _lead_s(trace, events, workers)
        return np.maximum(start_s[events] - lead_s, 0), np.maximum(end_s[events] - lead_s, 0)

    return (
        (sender, *span_s(event, receiver), event, Outcome.DONE, sender, receiver),
        (worker, *span_s(taking_part, worker), taking_part, Outcome.DONE),
    )


def _lead_s(trace: Trace, events: np.ndarray, workers: np.ndarray) -> np.ndarray:
    """Return how long before the last worker each of ``workers`` finished the mixing steps of the round of its event."""
    mixes = np.flatnonzero(where(trace, lambda op: op.pattern == MIX.pattern))
    computations = np.flatnonzero(where(trace, lambda op: op.computes and not op.closes_slots))
    if not (mixes.size and computations.size):
        return np.zeros(len(events))
    # A worker has finished mixing when it begins its next computation.
    keys = np.sort(trace.operands[computations, 0].astype(np.int64) * len(trace) + computations)
    position = np.searchsorted(keys, workers * len(trace) + events).clip(max=len(keys) - 1)
    owner, following = np.divmod(keys[position], len(trace))
    last_mix = mixes[np.searchsorted(mixes, following) - 1]
    lead_s = trace.time_s[last_mix] - spans_s(trace)[0][following]
    return np.where((owner == workers) & (following > events) & (lead_s > 1e-9), lead_s, 0.0)


def _computations(trace: Trace, slots: Slots) -> Iterator[tuple]:
    """Find the time intervals in which the workers of a run were computing.

    Gradients that are summed in an all-reduce are not included, because :func:`_gradients_of_groups` handles them.

    Yields:
        Tables of intervals, which the caller concatenates. Each is a tuple of arrays ``(worker, start_s, end_s, event,
        outcome)``, with the same meanings as the fields of :class:`Intervals`.
    """
    worker, horizon_s = trace.operands[:, 0], trace.horizon_s
    start_s, end_s = spans_s(trace)
    rows = np.flatnonzero(where(trace, lambda op: op.computes in ("before", "after")))
    outcomes = np.where(end_s > horizon_s, Outcome.IN_PROGRESS, Outcome.DONE)
    yield worker[rows], start_s[rows], np.minimum(end_s, horizon_s)[rows], rows, outcomes[rows]

    # Among the gradients with a start event, add those that were never applied, and the computation before an OPU request.
    asked_s = _asked_s(trace)
    begun = where(trace, lambda op: op.computes == "until used")[slots.put]
    _, put, _, used, reads = slots.where(begun & (~slots.reads | np.isfinite(asked_s[slots.put])))
    until_s = np.minimum(np.where(used < 0, horizon_s, trace.actual_time_s[used]), asked_s[put])
    outcome = np.select([reads, used < 0], [Outcome.DONE, Outcome.IN_PROGRESS], Outcome.LOST)
    yield worker[put], trace.actual_time_s[put], until_s, np.where(used < 0, put, used), outcome


def _asked_s(trace: Trace) -> np.ndarray:
    """Return the time at which each gradient computation sent its request to an optical processing unit.

    The result is float64 of shape ``(events,)``. If event k starts a gradient that sends a request, entry k is the time of that
    request in seconds. All other entries are infinite.
    """
    asked_s = np.full(len(trace), np.inf)
    requests, starts = (
        np.flatnonzero(where(trace, lambda op, n=one.name: op.name == n)) for one in (REQUEST, GRADIENT_START)
    )
    if requests.size and starts.size:
        worker = trace.operands[:, 0].astype(np.int64)
        starts = starts[np.argsort(worker[starts], kind="stable")]
        keys = worker * len(trace) + np.arange(len(trace))
        last = starts[np.searchsorted(keys[starts], keys[requests]) - 1]
        sent_s = spans_s(trace)[0][requests]
        # A request sent before the latest start belongs to a gradient that a crash ended. The 0.5 ns allow for rounding.
        mine = (worker[last] == worker[requests]) & (sent_s + 5e-10 >= trace.actual_time_s[last])
        np.minimum.at(asked_s, last[mine], np.maximum(sent_s, trace.actual_time_s[last])[mine])
    return asked_s


def _gradients_of_groups(trace: Trace, slots: Slots) -> tuple:
    """Reconstruct when each worker computed the gradients that it contributed to an all-reduce.

    The trace stores only how long these computations took. Their start times are inferred from the times of the earlier events.

    Returns:
        The columns ``(worker, start_s, end_s, event, outcome)`` of an :class:`Intervals` table, with one interval per all-reduce
        and worker. ``event`` is the index of the all-reduce in ``trace``.
    """
    rows = np.flatnonzero(where(trace, lambda op: op.is_reduction))
    event, entry = members(trace, rows)
    key, which = np.unique(event * trace.n_workers + trace.groups.sender[entry], return_inverse=True)
    seconds = np.bincount(which, trace.groups.duration_s[entry], key.size)
    event, worker = np.divmod(key, trace.n_workers)
    end_s = trace.actual_time_s[event]
    before_s = np.concatenate([[0.0], trace.actual_time_s[rows]])
    start_s = np.maximum(np.minimum(before_s[np.searchsorted(rows, event)], end_s - seconds), 0)
    start_s = np.where(seconds > 0, start_s, end_s)
    load = _read_at(trace, slots)[event]
    if (delayed := load < event).any():  # The check avoids an unnecessary numba compilation.
        load = load[delayed]
        bounds_s = before_s[np.searchsorted(rows, load)], trace.actual_time_s[load]
        start_s[delayed] = _one_after_another(worker[delayed], seconds[delayed], *bounds_s, trace.n_workers)
    return worker, start_s, start_s + seconds, event, Outcome.DONE


@njit
def _one_after_another(worker, seconds, earliest_s, latest_s, n):
    """Return the start time of each task, assuming that every worker runs its tasks back to back.

    Task k takes ``seconds[k]`` on the worker ``worker[k]``. Its start is clipped to ``[earliest_s[k], latest_s[k]]``.
    """
    free_s, start_s = np.zeros(n), np.empty(worker.size)
    for k in range(worker.size):
        start_s[k] = min(max(free_s[worker[k]], earliest_s[k]), latest_s[k])
        free_s[worker[k]] = start_s[k] + seconds[k]
    return start_s


def _messages_in_slots(trace: Trace, slots: Slots) -> Intervals:
    """Return the time interval during which each message of a run was in flight.

    This function covers the messages that are sent at one event and received at a later one. Messages that are sent and received
    within a single event are covered by :func:`_instant_messages`.
    """
    ends = np.full((len(trace.ops), trace.operands.shape[1], 2), UNKNOWN - 1)
    for code, op in enumerate(trace.ops):
        for message in op.sends:
            if message.slot >= 0:
                ends[code, message.slot] = message[:2]
    slots = slots.where(ends[trace.op[slots.put], slots.place, 0] >= SERVER)
    taken = slots.used >= 0
    places = ends[trace.op[slots.put], slots.place].T
    sender, receiver = (np.where(place >= 0, trace.operands[slots.put, place], place) for place in places)
    receiver = np.where((receiver == UNKNOWN) & taken, trace.operands[slots.used, 0], receiver)
    comes_back = sender == receiver  # Push-sum returns a lost message to its sender.
    start_s, end_s = spans_s(trace)
    computes = where(trace, lambda op: op.computes)
    # The arrival of a message between pipeline stages is not recorded. Its interval therefore runs from the end of the sender's
    # forward or backward pass to the start of the receiver's pass that uses the message.
    arrives_s = np.where(taken, np.where(computes, start_s, trace.actual_time_s)[slots.used], trace.horizon_s)
    # The duration of the receiving event is the transit time. The time at which a message was lost is unknown.
    has_duration = taken & ~(computes | where(trace, lambda op: op.discards))[slots.used]
    left_s = np.where(has_duration, start_s[slots.used], end_s[slots.put])
    outcome = np.select(
        [~taken, slots.reads & ~comes_back], [Outcome.IN_PROGRESS, Outcome.DONE], Outcome.LOST
    )
    # If the sending op names the receiver, the receiver is the one that waits for the message.
    busy = np.where(places[1] >= 0, receiver, sender)
    event = np.where(taken, slots.used, slots.put)
    sent = Intervals(busy, np.minimum(left_s, arrives_s), arrives_s, event, outcome, sender, receiver)
    # The last stage of a pipeline neither sends the error to itself, nor loses it when it frees the slot. A message that is
    # still being computed at the end of the run has not been sent.
    in_pipeline = where(trace, lambda op: op.kind)[slots.put]
    return sent.where((left_s <= trace.horizon_s) & ~(in_pipeline & taken & (comes_back | ~slots.reads)))


def _instant_messages(trace: Trace, slots: Slots) -> Iterator[tuple]:
    """Yield the time intervals of the messages that are sent and received within a single event, such as an exchange.

    Each item is a tuple with the columns of :class:`Intervals`.
    """
    start_s, end_s = spans_s(trace)
    # A worker that pulls parameters waits until its computation starts.
    until_s = trace.actual_time_s.copy()
    computed = slots.where(where(trace, lambda op: op.computes)[slots.used] & (slots.used >= 0))
    until_s[computed.put] = np.maximum(start_s[computed.used], trace.actual_time_s[computed.put])
    for code, op in enumerate(trace.ops):
        rows = np.flatnonzero(trace.op == code)
        for message in op.sends:
            if message.slot >= 0:
                continue
            sender, receiver = (
                trace.workers_at(rows, place) if place >= 0 else np.full(rows.size, place)
                for place in message[:2]
            )
            span = start_s[rows], end_s[rows]
            if (
                op.computes
            ):  # Its input arrives when the computation starts, and its output leaves when it ends.
                span = (span[message.receiver < 0],) * 2
            elif op.opens_slots:
                span = trace.actual_time_s[rows], until_s[rows]
            yield sender if message.receiver < 0 else receiver, *span, rows, Outcome.DONE, sender, receiver


class Served(NamedTuple):
    """The requests at the optical processing units (OPUs) in a trace, sorted by OPU and then by arrival.

    All attributes are arrays of shape ``(requests,)``.

    Attributes:
        event: The index of the ``request`` event, int64.
        unit: The index of the OPU, int64.
        worker: The worker that sent the request, int64.
        asked_s: The arrival time of the request in seconds, float64.
        start_s: The time at which the OPU starts to process the request, or infinity if that time is unknown, float64.
        end_s: The time at which the OPU finished the request, or infinity if that is after the end of the run, float64.
    """

    event: np.ndarray
    unit: np.ndarray
    worker: np.ndarray
    asked_s: np.ndarray
    start_s: np.ndarray
    end_s: np.ndarray


def served(trace: Trace) -> Served:
    """Return the times at which each request to an optical processing unit (OPU) arrived, started and finished.

    Each OPU serves its requests in the order of their arrival.

    Raises:
        InvalidInput: The trace has several replicas, or an OPU serves more requests than it has received.
    """
    require_one_replica(trace)
    requests, serves = (
        np.flatnonzero(where(trace, lambda op, n=one.name: op.name == n)) for one in (REQUEST, SERVE)
    )
    parts = [(*np.zeros((3, 0), np.int64), *np.zeros((3, 0)))]
    for unit in np.unique(trace.operands[np.append(requests, serves), 1:2]):
        came, done = (events[trace.operands[events, 1] == unit] for events in (requests, serves))
        if done.size > came.size:
            raise Conflict(
                "trace",
                f"In this trace, optical processing unit {unit} completes {done.size} requests, but receives only {came.size}. "
                "Each 'serve' event needs an earlier 'request' event at the same unit.",
            )
        asked_s = trace.actual_time_s[came]
        start_s, end_s = np.full((2, came.size), np.inf)
        start_s[: done.size], end_s[: done.size] = (column[done] for column in spans_s(trace))
        if done.size < came.size:  # The next request is being served.
            start_s[done.size] = end_s[done.size - 1] if done.size else 0.0
        indices = came, np.full(came.size, unit), trace.operands[came, 0]
        parts.append((*indices, asked_s, np.maximum(start_s, asked_s), end_s))
    return Served(*map(np.concatenate, zip(*parts, strict=True)))


# -- utilization, staleness and traffic --------------------------------------------------------------------------------


class Utilization(NamedTuple):
    """The time that each worker spent computing, communicating and idle. Overlapping intervals are counted once.

    Attributes:
        compute_s: The seconds that each worker computed, including the time spent on gradients that were later discarded, float64
            of shape ``(n_workers,)``.
        communication_s: The seconds in which each worker was busy with an exchange, a collective or a message, float64 of shape
            ``(n_workers,)``. The time of a message is normally charged to its sender. A download from a server is charged to the
            downloading worker.
        idle_share: The fraction of the run in which each worker neither computed nor communicated, float64 of shape
            ``(n_workers,)``. It is 1 if all events are instantaneous.
        horizon_s: The length of the run in seconds.
    """

    compute_s: np.ndarray
    communication_s: np.ndarray
    idle_share: np.ndarray
    horizon_s: float


def utilization(trace: Trace, done: Activity | None = None) -> Utilization:
    """Return the seconds that each worker spent computing and communicating, and the fraction of the run in which it was idle.

    Args:
        trace: A trace with one replica (seed). Use ``trace.replica(index)`` to select one.
        done: The result of :func:`activity` for this trace, if it has already been computed.

    Returns:
        A :class:`Utilization` with one value per worker for each of the three quantities.

    Raises:
        InvalidInput: The trace has several replicas.
    """
    done = done or activity(trace)

    def covered_s(*parts: Intervals) -> np.ndarray:
        whole = _joined(parts)
        worker, start_s, end_s, *_ = whole.where(np.argsort(whole.start_s, kind="stable"))
        end_s = np.minimum(end_s, trace.horizon_s)
        begin_s = without_overlap(worker, start_s, end_s, trace.n_workers)
        return np.bincount(worker, end_s - begin_s, trace.n_workers)

    busy = covered_s(done.compute, done.communication) / (trace.horizon_s or 1.0)
    idle_share = np.round(np.maximum(1 - busy, 0), 12)
    return Utilization(covered_s(done.compute), covered_s(done.communication), idle_share, trace.horizon_s)


class Throughput(NamedTuple):
    """The steady-state throughput of all workers together.

    Attributes:
        gradients_per_s: The number of gradients applied per simulated second.
        events_per_s: The number of events per simulated second that apply gradients, such as optimizer steps. One event can apply
            several gradients, as an all-reduce does. In a pipeline, only the passes of the last stage count.
    """

    gradients_per_s: float
    events_per_s: float


def throughput(trace: Trace, cycle: int = 1) -> Throughput:
    """Return the steady-state rates at which gradients are applied in a trace.

    Only the events that apply gradients, such as optimizer steps, are considered. The first third of these events is skipped as
    warm-up, and the rates are measured over the rest.

    Args:
        trace: A trace with one replica (seed). Use ``trace.replica(index)`` to select one.
        cycle: The length of one period if the timing of the trace is periodic, counted in events that apply gradients. The
            measurement then covers only complete periods.

    Returns:
        A :class:`Throughput` with the gradients per simulated second and the gradient-applying events per simulated second.

    Raises:
        InvalidInput: The trace has several replicas, is too short for one period, or has all measured events at one instant.
    """
    require_one_replica(trace)
    events = np.flatnonzero(trace.gradients_of_events)
    events = events[len(events) // 3 :]
    events = events[: (len(events) - 1) // check_integer("cycle", cycle) * cycle + 1]
    span_s = float(np.ptp(trace.actual_time_s[events])) if events.size else 0.0
    if not span_s:
        raise Conflict(
            "trace",
            "The trace is too short to measure a steady-state throughput. After the first third of its gradient events is "
            "skipped as warm-up, no time interval is left to measure. Simulate a longer run.",
        )
    return Throughput(float(trace.gradients_of_events[events[1:]].sum()) / span_s, (len(events) - 1) / span_s)


@njit
def without_overlap(lane, start_s, end_s, lanes):
    """Trim overlapping time intervals, so that their lengths can be summed without counting any time twice.

    An interval that overlaps an earlier one of the same worker gets a later start. The end times do not change.

    Args:
        lane: The index of the worker to which each interval belongs.
        start_s: The start of each interval in seconds, in increasing order.
        end_s: The end of each interval in seconds.
        lanes: The number of workers.

    Returns:
        The new start of each interval in seconds.
    """
    begin_s, reach_s = np.empty(lane.size), np.zeros(lanes)
    for k in range(lane.size):
        begin_s[k] = min(max(start_s[k], reach_s[lane[k]]), end_s[k])
        reach_s[lane[k]] = max(reach_s[lane[k]], end_s[k])
    return begin_s


class Staleness(NamedTuple):
    """The staleness of gradients and messages at the time when they were applied.

    Attributes:
        worker: The worker that computed each applied gradient, int64 of shape ``(gradients,)``.
        updates: The staleness of each gradient, int64 of shape ``(gradients,)``. This is the number of parameter changes between
            reading the parameters for the gradient and applying the gradient. It is 0 for instantaneous gradients and synchronous
            steps. What counts as a change depends on where the parameters are held:

            - At a worker, each of its other gradients, exchanges, received messages and gossip rounds counts.
            - At a server, the gradients and steps of other workers count.
            - At a pipeline stage, each backward pass or update by direct feedback alignment counts.
        delay_s: The seconds between reading the parameters (or starting to compute) and applying each gradient, float64 of shape
            ``(gradients,)``.
        message_age_s: The seconds between creating and applying each delayed message, float64 of shape ``(messages,)``. The
            messages of instantaneous exchanges and of synchronous gossip rounds are applied at once, so they are not listed.
        server_steps: The staleness of each message that a worker sends to a server, int64 of shape ``(server messages,)``. This
            is the number of other messages that the server has processed since the worker last received the server's model. It is
            reported for algorithms whose workers keep their own states, as in federated learning.
    """

    worker: np.ndarray
    updates: np.ndarray
    delay_s: np.ndarray
    message_age_s: np.ndarray
    server_steps: np.ndarray


def staleness(trace: Trace) -> Staleness:
    """Return the staleness of every applied gradient, in updates and in seconds, and the age of every delayed message.

    Args:
        trace: A trace with one replica (seed). Use ``trace.replica(index)`` to select one.

    Returns:
        The arrays that :class:`Staleness` describes.

    Raises:
        InvalidInput: The trace has several replicas, or an event uses a gradient or message that no earlier event started.

    Example:
        Worker 0 starts a gradient at 0 s and applies it at 2 s. In between, two exchanges change its parameters.

        >>> from decentral import Trace
        >>> from decentral.analysis.activity import staleness
        >>> trace = Trace.from_arrays(
        ...     time_s=[0.0, 0.5, 1.5, 2.0],
        ...     op=["gradient_start", "exchange", "exchange", "gradient_commit"],
        ...     operands=[[0, 0], [0, 1], [0, 2], [0, 0]],
        ...     n_workers=3,
        ...     ops=["gradient_start", "gradient_commit", "exchange"],
        ... )
        >>> stale = staleness(trace)
        >>> stale.updates.tolist(), stale.delay_s.tolist()
        ([2], [2.0])
    """
    slots = slots_of(trace)
    received = slots.where(
        where(trace, lambda op: op.changes("worker") and not op.gradients)[slots.used] & slots.reads
    )
    ages_s = trace.actual_time_s[received.used] - trace.actual_time_s[received.put]
    if trace.has_stages:
        delayed = delays(trace)
        return Staleness(delayed.worker, delayed.updates, delayed.seconds, ages_s, np.zeros(0, np.int64))
    event, worker = trace.applied
    read = _read_at(trace, slots)
    began_s = np.where(read < np.arange(len(trace)), trace.actual_time_s[read], spans_s(trace)[0])[event]
    if (of_group := where(trace, lambda op: op.is_reduction)[event]).any():
        member, start_s, _, ends, _ = _gradients_of_groups(trace, slots)
        keys = (event * trace.n_workers + worker)[of_group]
        began_s[of_group] = start_s[np.searchsorted(ends * trace.n_workers + member, keys)]

    at_server = where(trace, lambda op: op.changes("server"))
    before = np.cumsum(at_server) - at_server
    updates = np.where(at_server[event], before[event] - before[read[event]], 0)
    # Every mixing step changes all workers, so the long list of changes is built only if some gradient was delayed.
    waited = np.flatnonzero(~at_server[event] & (read[event] < event))
    if waited.size:
        changes, own = _changes_of_workers(trace), (worker * len(trace))[waited]
        until, since = (np.searchsorted(changes, own + each[waited]) for each in (event, read[event]))
        updates[waited] = until - since
    return Staleness(worker, updates, trace.actual_time_s[event] - began_s, ages_s, _server_steps(trace))


def _read_at(trace: Trace, slots: Slots) -> np.ndarray:
    """Find which version of the parameters each gradient of a run was computed from.

    An asynchronous worker reads the parameters at one event, and the resulting gradient is applied at a later event.

    Returns:
        An int64 array ``read`` with one entry per event of ``trace``. If event k applies a gradient that was started earlier,
        ``read[k]`` is the index of the event that read the parameters. Otherwise, ``read[k]`` is k.
    """
    read = np.arange(len(trace))
    applied = slots.where(where(trace, lambda op: op.gradients or op.is_reduction)[slots.used] & slots.reads)
    read[applied.used] = applied.opened
    return read


def _changes_of_workers(trace: Trace) -> np.ndarray:
    """List every change to a worker's parameters in a trace, sorted by worker and then by event.

    Each change is encoded as the integer ``worker * len(trace) + event``, where ``event`` is the index of the event.
    """
    event, entry = members(
        trace, np.flatnonzero(where(trace, lambda op: op.is_group and not op.is_reduction))
    )
    receiver = trace.groups.receiver[entry].astype(np.int64)
    keys = [(receiver * len(trace) + event)[receiver >= 0]]
    for code, op in enumerate(trace.ops):
        rows = np.flatnonzero(trace.op == code) if op.changes("worker") else np.zeros(0, int)
        keys += [
            trace.operands[rows, place].astype(np.int64) * len(trace) + rows
            for place, operand in enumerate(op.operands) if operand.bank == "worker" and operand.writes
        ]  # fmt: skip
    return np.unique(np.concatenate(keys))


def _server_steps(trace: Trace) -> np.ndarray:
    """Return the staleness of each message that a worker sends to a parameter server.

    A worker bases its message on the model that it last received from the server. The staleness is the number of other messages
    that the server has processed since it sent that model.

    The result has one integer per message, in the order of the trace.
    """
    rows = np.flatnonzero(where(trace, lambda op: op.pattern == SYNC.pattern))
    steps = np.zeros(rows.size, np.int64)
    for server in np.unique(trace.operands[rows, 1:2]):
        mine = np.flatnonzero(trace.operands[rows, 1] == server)
        worker = trace.operands[rows[mine], 0]
        order = np.argsort(worker, kind="stable")
        again = np.diff(worker[order], prepend=-1) == 0
        steps[mine[order]] = order - np.where(again, np.roll(order, 1), -1) - 1
    # A sampled worker has the model of its latest download, which is newer than its previous message.
    downloads = np.flatnonzero(where(trace, lambda op: op.name == DOWNLOAD.name))
    if downloads.size:
        first_of_worker = trace.operands[:, 0].astype(np.int64) * len(trace)
        keys = np.sort(np.append(first_of_worker[downloads] + downloads, -1))
        latest = keys[np.searchsorted(keys, first_of_worker[rows] + rows) - 1] - first_of_worker[rows]
        steps = np.arange(rows.size) - np.searchsorted(rows, latest)
    return steps


class Traffic(NamedTuple):
    """The messages and bytes on each directed link, and the totals of the collectives. Links are sorted by sender and receiver.

    Attributes:
        sender: The sender of each link, or :data:`SERVER` for the server, int64 of shape ``(links,)``.
        receiver: The receiver of each link, or :data:`SERVER` for the server, int64 of shape ``(links,)``.
        messages: The number of messages sent, int64 of shape ``(links,)``. A message that is still in flight at the end of the
            run is not counted if the trace does not name its receiver.
        lost: The number of these messages that were lost, int64 of shape ``(links,)``.
        bytes_sent: The bytes sent, float64 of shape ``(links,)``.
        bytes_lost: The bytes of the lost messages, float64 of shape ``(links,)``.
        collectives: A dictionary from each type of all-reduce to its totals ``"events"``, ``"messages"`` and ``"bytes"``. The
            entry ``"events"`` is the number of all-reduces, and ``"messages"`` is their traffic expressed as a number of
            full-size messages.
    """

    sender: np.ndarray
    receiver: np.ndarray
    messages: np.ndarray
    lost: np.ndarray
    bytes_sent: np.ndarray
    bytes_lost: np.ndarray
    collectives: dict[str, dict[str, float]]


def bytes_per_link(trace: Trace, message_bytes: float, model_bytes: float | None = None) -> Traffic:
    """Return the number of messages and bytes on each link of a trace, and the totals of its all-reduces.

    A trace does not record the sizes of messages, so they are given as arguments.

    Args:
        trace: A trace with one replica (seed). Use ``trace.replica(index)`` to select one.
        message_bytes: The size in bytes of the algorithm's own message, which may be compressed. It applies to:

            - Messages between workers, and all-reduces of such messages.
            - Messages to a server from workers that keep their own models, as in federated averaging.

        model_bytes: The size in bytes of a full model or gradient. The default is ``message_bytes``. It applies to:

            - All messages from a server.
            - Gradients that workers send to a server that holds the only model.
            - All-reduces of gradients.

    Returns:
        A :class:`Traffic` with one entry per directed link.

    Raises:
        InvalidInput: The trace has several replicas.
    """
    model_bytes = message_bytes if model_bytes is None else model_bytes
    sent, across = activity(trace).messages, trace.n_workers + 1
    known = sent.receiver != UNKNOWN
    key, link = np.unique(
        ((sent.sender - SERVER) * across + sent.receiver - SERVER)[known], return_inverse=True
    )
    messages = np.bincount(link, minlength=key.size)
    lost = np.bincount(link[sent.outcome[known] == Outcome.LOST], minlength=key.size)
    sender, receiver = (ends + SERVER for ends in np.divmod(key, across))
    gives = (receiver == SERVER) & all(op.pattern != SYNC.pattern for op in trace.ops)
    size = np.where((sender == SERVER) | gives, model_bytes, float(message_bytes))
    collectives = {}
    for code, op in enumerate(trace.ops):
        if op.is_group and op.pattern != MIX.pattern:
            rows = trace.op == code
            number = int(trace.messages_of_events[rows].sum())
            each = model_bytes if op.is_reduction else message_bytes
            collectives[op.name] = {"events": int(rows.sum()), "messages": number, "bytes": number * each}
    return Traffic(sender, receiver, messages, lost, messages * size, lost * size, collectives)
