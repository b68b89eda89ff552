"""The staleness of the gradients and messages of a trace, in updates and in seconds.

A *sort key* encodes a pair as ``worker * len(trace) + event``, so it orders by worker
and then by event.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import numpy as np

from decentral.analysis.activity import gradients_of_groups
from decentral.analysis.events import (
    Slots,
    events_of,
    members,
    read_at,
    slots_of,
    sort_keys,
    spans_s,
    where,
)
from decentral.analysis.pipeline import delays
from decentral.trace.ops import DEPOSIT, DOWNLOAD, SYNC
from decentral.trace.trace import Trace

__all__ = ["Staleness", "staleness"]


class Staleness(NamedTuple):
    """The staleness of gradients and messages at the time when they were applied.

    Attributes:
        worker: The worker that computed each applied gradient, int64 of shape ``(gradients,)``.
        updates: The staleness of each gradient, int64 of shape ``(gradients,)``. This is the number
            of parameter changes between reading the parameters for the gradient and applying the
            gradient. It is 0 for instantaneous gradients and synchronous steps. What counts as a
            change depends on where the parameters are held:

            - At a worker, each of its other gradients, exchanges, received messages and
              gossip rounds counts.
            - At a server, the gradients and steps of other workers count.
            - At a pipeline stage, each step of its optimizer counts.
        delay_s: The seconds between reading the parameters (or starting to compute) and applying
            each gradient, float64 of shape ``(gradients,)``.
        message_age_s: The seconds between creating and applying each delayed message, float64 of
            shape ``(messages,)``. The messages of instantaneous exchanges and of synchronous gossip
            rounds are applied at once, so they are not listed.
        server_steps: The staleness of each message that a worker sends to a server, int64 of shape
            ``(server messages,)``. This is the number of other messages that the server has
            processed since the worker last received the server's model. It is reported for
            algorithms whose workers keep their own states, as in federated learning.
    """

    worker: np.ndarray
    updates: np.ndarray
    delay_s: np.ndarray
    message_age_s: np.ndarray
    server_steps: np.ndarray


def staleness(trace: Trace) -> Staleness:
    """Return the staleness of every applied gradient, and the age of every delayed message.

    The staleness is given in updates and in seconds.

    Args:
        trace: A trace with one seed. Use ``trace.of_seed(index)`` to select one.

    Returns:
        The arrays that :class:`Staleness` describes.

    Raises:
        InvalidInput: The trace has several seeds, or an event uses a gradient or message that no
            earlier event started.

    Example:
        Worker 0 starts a gradient at 0 s and applies it at 2 s. In between, two exchanges
        change its parameters.

        >>> from decentral import Trace
        >>> from decentral.analysis.staleness import staleness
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
    ages_s = _message_ages_s(trace, slots)
    if trace.has_stages:
        delayed = delays(trace)
        return Staleness(
            delayed.worker,
            delayed.updates,
            delayed.seconds,
            ages_s,
            server_steps=np.zeros(0, np.int64),
        )
    apply_event, worker = trace.applied
    read_event = read_at(trace, slots)[apply_event]  # It read the parameters for the gradient.
    updates = _changes_between(trace, worker, read_event, apply_event)
    began_s = _gradient_starts_s(trace, slots, worker, read_event, apply_event)
    delay_s = trace.actual_time_s[apply_event] - began_s
    return Staleness(worker, updates, delay_s, ages_s, _server_steps(trace))


def _message_ages_s(trace: Trace, slots: Slots) -> np.ndarray:
    """Return the time from sending to applying of each delayed message that changes a worker."""
    applies_message = where(trace, lambda op: op.changes("worker") and not op.gradients)
    received = slots.where(applies_message[slots.used] & slots.reads)
    return trace.actual_time_s[received.used] - trace.actual_time_s[received.put]


def _gradient_starts_s(
    trace: Trace, slots: Slots, worker: np.ndarray, read_event: np.ndarray, apply_event: np.ndarray
) -> np.ndarray:
    """Return when each gradient began, given the events that read its parameters and applied it."""
    event_start_s, _ = spans_s(trace)
    began_s = np.where(
        read_event < apply_event, trace.actual_time_s[read_event], event_start_s[apply_event]
    )
    is_reduced = where(trace, lambda op: op.is_reduction)[apply_event]
    if is_reduced.any():
        # The starts of an all-reduce's gradients are inferred. Look them up by the pair
        # (event, worker).
        gradients = gradients_of_groups(trace, slots)
        gradient_keys = gradients.event * trace.n_workers + gradients.worker
        applied_keys = (apply_event * trace.n_workers + worker)[is_reduced]
        began_s[is_reduced] = gradients.start_s[np.searchsorted(gradient_keys, applied_keys)]
    return began_s


def _changes_between(
    trace: Trace, worker: np.ndarray, read: np.ndarray, applied: np.ndarray
) -> np.ndarray:
    """Count the parameter changes between the events ``read`` and ``applied`` of each gradient."""
    at_server = where(trace, lambda op: op.changes("server"))
    server_version = np.cumsum(at_server) - at_server
    updates = np.where(at_server[applied], server_version[applied] - server_version[read], 0)
    # Every mixing step changes all workers, so the long list of changes is built only
    # if it is needed.
    delayed = np.flatnonzero(~at_server[applied] & (read < applied))
    if delayed.size:
        changes = _changes_of_workers(trace)
        read_version = np.searchsorted(changes, sort_keys(trace, worker[delayed], read[delayed]))
        applied_version = np.searchsorted(
            changes, sort_keys(trace, worker[delayed], applied[delayed])
        )
        updates[delayed] = applied_version - read_version
    return updates


def _changes_of_workers(trace: Trace) -> np.ndarray:
    """Return the sorted :func:`sort_keys` of all changes to the workers' parameters."""
    # Averages and mixing steps list the workers that they change in trace.groups.
    group_events = np.flatnonzero(where(trace, lambda op: op.is_group and not op.is_reduction))
    event, entry = members(trace, group_events)
    receiver = trace.groups.receiver[entry]
    keys = [sort_keys(trace, receiver, event)[receiver >= 0]]
    # All other events list them as operands.
    for code, op in enumerate(trace.ops):
        if not op.changes("worker"):
            continue
        events = np.flatnonzero(trace.op == code)
        for column, operand in enumerate(op.operands):
            if operand.bank == "worker" and operand.writes:
                keys.append(sort_keys(trace, trace.operands[events, column], events))
    return np.unique(np.concatenate(keys))


def _server_steps(trace: Trace) -> np.ndarray:
    """Count, for each message to a server, the other messages since its sender got the model."""
    syncs = np.flatnonzero(where(trace, lambda op: op.pattern == SYNC.pattern))
    if trace.counts.get(DEPOSIT.name):  # The model does not change during a round.
        return np.zeros(len(syncs), np.int64)
    # A worker gets the model in the reply to its message, or by a download after
    # sampling or an outage.
    events = np.union1d(syncs, events_of(trace, DOWNLOAD))
    is_sync = np.isin(events, syncs)
    # The version of a server's model is the number of messages that it has processed.
    server_version: Counter[int] = Counter()
    received_version: Counter[tuple[int, int]] = Counter()
    steps = []
    for (worker, server), takes_message in zip(
        trace.operands[events, :2].tolist(), is_sync, strict=True
    ):
        if takes_message:
            steps.append(server_version[server] - received_version[worker, server])
            server_version[server] += 1
        received_version[worker, server] = server_version[server]
    return np.array(steps, np.int64)
