"""The list of states that the processes of a live run must have logged, according to the run's trace."""

from __future__ import annotations

from collections.abc import Iterator

from decentral.trace.trace import Trace

State = tuple[int, int]
"""An event and the node whose state it wrote. Workers are nodes ``0 ... n - 1``, and the server is node ``n``."""


def required_states(trace: Trace, replicated: bool) -> dict[State, bool]:
    """List the states that should appear in the logs of a live run, so that verification can detect missing ones.

    A process logs checksums of its state after each event that changes it. Normally this log entry is required. It is
    optional after a collective operation, such as an all-reduce, because a worker may die or stop before it applies the
    result. If a later event reads that result, the worker must have applied it, and the entry is required again.

    Args:
        trace: The events of one seed.
        replicated: Whether every worker holds a copy of one global model, as in all-reduce.

    Returns:
        A dictionary with a key ``(event, node)`` for each state that is written, in the order of the events. ``event`` is an
        index into ``trace``, and ``node`` is the rank of a worker or the server. The value is True if the log entry is
        optional, and False if it is required.
    """
    required: dict[State, bool] = {}
    unread: dict[int, State] = {}
    for event, node, reads, writes, collective in _accesses(trace, replicated):
        if reads and node in unread:
            required[unread.pop(node)] = False
        if writes:
            required[event, node] = collective
            unread[node] = event, node
    return dict(sorted(required.items()))


def _accesses(trace: Trace, replicated: bool) -> Iterator[tuple[int, int, bool, bool, bool]]:
    """List which states of the workers and the server each event of a live run reads or writes.

    ``trace`` holds the events. ``replicated`` is true if all workers hold copies of one global model, as in all-reduce.

    Yields:
        One tuple ``(event, node, reads, writes, collective)`` for each state that an event uses.

        * ``event`` is the index of the event in ``trace``.
        * ``node`` is the owner of the state: 0 to n - 1 for the n workers, or n for the server.
        * ``reads`` and ``writes`` are booleans that tell how the state is used.
        * ``collective`` is true if the event is a collective operation, such as an all-reduce.
    """
    server = trace.n_workers
    for event, (code, operands) in enumerate(zip(trace.op.tolist(), trace.operands.tolist(), strict=True)):
        op = trace.ops[code]
        if op.is_group and (replicated or not op.is_reduction):
            # With a replicated model, the trace lists only the workers that contributed a gradient to the step. It does not
            # show when a worker replaces its copy with that of another worker.
            table = operands[len(op.operands) - 1]
            senders = trace.groups.sender[trace.groups.start[table] : trace.groups.start[table + 1]]
            for worker in set(senders.tolist()):
                yield event, worker, not replicated, True, True
            continue
        for operand, number in zip(op.operands, operands, strict=False):
            if operand.bank in ("worker", "server"):
                node = number if operand.bank == "worker" else server
                yield event, node, operand.reads, operand.writes, False
