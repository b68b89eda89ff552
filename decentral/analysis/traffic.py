"""The messages and bytes of a trace on each link."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from decentral.analysis.activity import Outcome, activity
from decentral.analysis.events import where
from decentral.trace.ops import MIX, SERVER, STRAGGLER_WORK, SYNC, UNKNOWN
from decentral.trace.trace import Trace

__all__ = ["Traffic", "bytes_per_link"]


class Traffic(NamedTuple):
    """The messages and bytes on each directed link, and the totals of the collectives.

    Links are sorted by sender and receiver.

    Attributes:
        sender: The sender of each link, or :data:`SERVER` for the server, int64 of
            shape ``(links,)``.
        receiver: The receiver of each link, or :data:`SERVER` for the server, int64 of
            shape ``(links,)``.
        messages: The number of messages sent, int64 of shape ``(links,)``. A message that is still
            in flight at the end of the run is not counted if the trace does not name its receiver.
        lost: The number of these messages that were lost, int64 of shape ``(links,)``.
        bytes_sent: The bytes sent, float64 of shape ``(links,)``.
        bytes_lost: The bytes of the lost messages, float64 of shape ``(links,)``.
        collectives: A dictionary from each type of all-reduce to its totals ``"events"``,
            ``"messages"`` and ``"bytes"``. The entry ``"events"`` is the number of all-reduces, and
            ``"messages"`` is their traffic expressed as a number of full-size messages.
    """

    sender: np.ndarray
    receiver: np.ndarray
    messages: np.ndarray
    lost: np.ndarray
    bytes_sent: np.ndarray
    bytes_lost: np.ndarray
    collectives: dict[str, dict[str, float]]


def bytes_per_link(trace: Trace, message_bytes: float, model_bytes: float | None = None) -> Traffic:
    """Return the messages and bytes on each link of a trace, and those of its all-reduces.

    A trace does not record the sizes of messages, so they are given as arguments.

    Args:
        trace: A trace with one seed. Use ``trace.of_seed(index)`` to select one.
        message_bytes: The size in bytes of the algorithm's own message, which may be
            compressed. It applies to:

            - Messages between workers, and all-reduces of such messages.
            - Messages to a server from workers that keep their own models, as in
              federated averaging.

        model_bytes: The size in bytes of a full model or gradient. The default is
            ``message_bytes``. It applies to:

            - All messages from a server.
            - Gradients that workers send to a server that holds the only model.
            - All-reduces of gradients.

    Returns:
        A :class:`Traffic` with one entry per directed link.

    Raises:
        InvalidInput: The trace has several seeds.
    """
    model_bytes = message_bytes if model_bytes is None else model_bytes
    sent = activity(trace).messages
    sent = sent.where(sent.receiver != UNKNOWN)
    # Encode each link as one integer. SERVER is -1, so subtracting it numbers the nodes from 0.
    nodes = trace.n_workers + 1
    keys, link = np.unique(
        (sent.sender - SERVER) * nodes + sent.receiver - SERVER, return_inverse=True
    )
    sender = keys // nodes + SERVER
    receiver = keys % nodes + SERVER
    messages = np.bincount(link, minlength=keys.size)
    lost = np.bincount(link[sent.outcome == Outcome.LOST], minlength=keys.size)
    server_has_only_model = all(op.pattern != SYNC.pattern for op in trace.ops)
    carries_gradients = (receiver == SERVER) & server_has_only_model
    size_bytes = np.where((sender == SERVER) | carries_gradients, model_bytes, float(message_bytes))
    collectives = _collective_totals(trace, message_bytes, model_bytes)
    return Traffic(
        sender, receiver, messages, lost, messages * size_bytes, lost * size_bytes, collectives
    )


def _collective_totals(
    trace: Trace, message_bytes: float, model_bytes: float
) -> dict[str, dict[str, float]]:
    totals = {}
    for code, op in enumerate(trace.ops):
        if op.is_group and op.pattern != MIX.pattern:
            is_op = trace.op == code
            # The result of a reduction is also forwarded to the workers that did not contribute.
            is_sent = is_op | (op.is_reduction & where(trace, lambda op: op == STRAGGLER_WORK))
            messages = int(trace.messages_of_events[is_sent].sum())
            size_bytes = model_bytes if op.is_reduction else message_bytes
            totals[op.name] = {
                "events": int(is_op.sum()),
                "messages": messages,
                "bytes": messages * size_bytes,
            }
    return totals
