"""Checks that the logged states of a live run are well formed and complete.

``Kept`` has one row of checksums per logged *state*, which is identified by the event that wrote it
and its node. With ``replicated``, each worker holds a copy of one global model.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from decentral.live.completeness import required_states
from decentral.live.coordinator import LIVES
from decentral.live.log import Kept
from decentral.trace.trace import Trace


class LogFault(NamedTuple):
    """A missing or superfluous state, and the event at which it occurs."""

    event: int
    description: str


def describe_state(trace: Trace, event: int, node: int) -> str:
    """Locate a state, as in ``"after event 7 (reset at 0.500000 s): worker 2"``."""
    owner = "the server" if node == trace.n_workers else f"worker {trace.names[node]}"
    return (
        f"after event {event} ({trace.ops[trace.op[event]].name} at "
        f"{trace.time_s[event]:.6f} s): {owner}"
    )


def first_malformed(kept: Kept, trace: Trace) -> str | None:
    """Describe the first fault in the shapes, types, ranges or order of the logged arrays."""
    rows = kept.event.size
    expected_shapes = {
        "event": (rows,),
        "node": (rows,),
        "checksums": (rows, *kept.checksums.shape[-1:]),
        "unapplied": (kept.unapplied.size // 2, 2),  # pairs of (event, worker)
        "unfinished": (kept.unfinished.size,),
    }
    for name, shape in expected_shapes.items():
        array = getattr(kept, name)
        if array.shape != shape or array.dtype.kind not in "iu":
            return (
                f"in its array {name!r}, which has shape {array.shape} and type {array.dtype} "
                f"for {rows} states"
            )
    states = list(zip(kept.event.tolist(), kept.node.tolist(), strict=True))
    for row, (event, node) in enumerate(states):
        if not (0 <= event < len(trace) and 0 <= node <= trace.n_workers):
            return f"in row {row} of its states: the trace has no event {event} or no node {node}"
        if row > 0 and states[row - 1] >= (event, node):
            return f"in row {row} of its states, which is repeated or out of order"
    return None


def first_missing(kept: Kept, trace: Trace, replicated: bool) -> LogFault | None:
    """Return the first state that is missing, or that its event does not write.

    A state may be missing only if its worker died or stopped before it applied a collective. The
    final states are checked last.
    """
    # This has a key for every state that the trace writes. Only the result of a collective
    # can be optional.
    is_optional = required_states(trace, replicated)
    logged = set(zip(kept.event.tolist(), kept.node.tolist(), strict=True))
    # The run declares these states as never applied.
    unapplied = set(map(tuple, kept.unapplied.tolist()))
    writing_events = {event for event, _ in is_optional}
    logged_events = {event for event, _ in logged}
    interruptions = Counter[int]()
    missing_or_extra = is_optional.keys() ^ logged
    for state in sorted(missing_or_extra):
        event, node = state
        if state in logged:
            # In all-reduce, a worker whose gradient came too late still applies the step.
            if replicated and event in writing_events and node < trace.n_workers:
                continue
            return LogFault(
                event,
                f"{describe_state(trace, *state)} has a state, but this event does not write it",
            )
        # A worker has at most LIVES successive processes, each of which can be interrupted once.
        interruptions[node] += 1
        was_interrupted = is_optional[state] and state in unapplied and interruptions[node] <= LIVES
        # Some worker must have applied each all-reduce but the last, or the run could
        # not have continued.
        lacks_all_copies = (
            replicated and event not in logged_events and event != max(writing_events)
        )
        if not was_interrupted or lacks_all_copies:
            counts = (
                f"{len(is_optional.keys() - logged):,} of {len(is_optional):,} states are missing"
            )
            return LogFault(event, f"{describe_state(trace, *state)} has no state ({counts})")
    return _final_state_fault(
        kept, trace, last_event={node: event for event, node in sorted(logged)}
    )


def _final_state_fault(kept: Kept, trace: Trace, last_event: dict[int, int]) -> LogFault | None:
    missing = last_event.keys() - kept.final.keys() - set(kept.unfinished.tolist())
    if missing:
        node = min(missing)
        return LogFault(
            len(trace), f"{describe_state(trace, last_event[node], node)} has no final state"
        )
    superfluous = kept.final.keys() - last_event.keys()
    if superfluous:
        return LogFault(
            len(trace), f"in the final state of node {min(superfluous)}, which no event wrote"
        )
    return None
