"""Checks that the logged states of a live run are well formed and complete."""

from __future__ import annotations

from collections import Counter

from decentral.apps.live.completeness import required_states
from decentral.apps.live.coordinator import LIVES
from decentral.apps.live.log import Kept
from decentral.trace.trace import Trace


def describe_state(trace: Trace, event: int, node: int) -> str:
    """Return the part of a message that locates a state, such as ``"after event 7 (reset at 0.500000 s): worker 2"``."""
    owner = "the server" if node == trace.n_workers else f"worker {trace.names[node]}"
    return f"after event {event} ({trace.ops[trace.op[event]].name} at {trace.time_s[event]:.6f} s): {owner}"


def first_malformed(kept: Kept, trace: Trace) -> str | None:
    """Check the shapes, types, ranges and order of the arrays in which a live run stored its logged states.

    Return a description of the first fault, or None if there is none.
    """
    rows = kept.event.size
    shapes = {
        "event": (rows,),
        "node": (rows,),
        "checksums": (rows, *kept.checksums.shape[-1:]),
        "unapplied": (kept.unapplied.size // 2, 2),
        "unfinished": (kept.unfinished.size,),
    }
    for name, shape in shapes.items():
        if (array := getattr(kept, name)).shape != shape or array.dtype.kind not in "iu":
            return f"in its array {name!r}, which has shape {array.shape} and type {array.dtype} for {rows} states"
    states = list(zip(kept.event.tolist(), kept.node.tolist(), strict=True))
    for row, (event, node) in enumerate(states):
        if not (0 <= event < len(trace) and 0 <= node <= trace.n_workers):
            return f"in row {row} of its states: the trace has no event {event} or no node {node}"
        if row and states[row - 1] >= (event, node):
            return f"in row {row} of its states, which is repeated or out of order"
    return None


def first_missing(kept: Kept, trace: Trace, replicated: bool) -> tuple[int, str] | None:
    """Check that a live run logged a state for every event that updates one, and for no other event.

    Return None if it did. Otherwise return the index of the first event with a missing or superfluous state, and a description of
    the fault.
    """
    required = required_states(trace, replicated)
    present = set(zip(kept.event.tolist(), kept.node.tolist(), strict=True))
    unapplied, interruptions = set(map(tuple, kept.unapplied.tolist())), Counter[int]()
    written, checked = {event for event, _ in required}, {event for event, _ in present}
    for state in sorted(required.keys() ^ present):
        event, node = state
        if state in present:
            # In all-reduce, a worker whose gradient came too late still applies the step.
            if not (replicated and event in written and node < trace.n_workers):
                return event, f"{describe_state(trace, *state)} has a state, but this event does not write it"
            continue
        # Each process of a worker can be interrupted once. Some copy of an all-reduce's model survives until the last step.
        interruptions[node] += 1
        possible = required[state] and interruptions[node] <= LIVES
        if not (
            possible and state in unapplied and (not replicated or event in checked or event == max(written))
        ):
            lacking = len(required.keys() - present)
            return (
                event,
                f"{describe_state(trace, *state)} has no state ({lacking:,} of {len(required):,} states are missing)",
            )
    last = {node: event for event, node in sorted(present)}
    for node in sorted(last.keys() - kept.final.keys() - set(kept.unfinished.tolist())):
        return len(trace), f"{describe_state(trace, last[node], node)} has no final state"
    for node in sorted(kept.final.keys() - last.keys()):
        return len(trace), f"in the final state of node {node}, which no event wrote"
    return None
