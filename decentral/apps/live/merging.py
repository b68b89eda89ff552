"""The conversion of the logs of a live run's processes into one trace."""

from __future__ import annotations

import dataclasses
import math
import warnings
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from decentral.apps.live.completeness import required_states
from decentral.apps.live.job import Job, Tensors
from decentral.apps.live.log import APPLIED, GONE, Kept, Line, in_order, read_lines
from decentral.protocol import AllReduce, StopAtTime
from decentral.trace.groups import Groups
from decentral.trace.ops import COPY, MATCH, MIX, OFFER, OPS, Op
from decentral.trace.trace import Trace

STUCK_S = 10.0
"""The stall threshold in seconds.

A warning is issued if the time after the last gradient is longer than this, and also more than half of the run.
"""


def merged(job: Job, ops: Sequence[Op], final: Mapping[int, Tensors]) -> tuple[Trace, Kept]:
    """Merge the log files of all processes of a live run, and return the run's events (trace) and the logged states.

    The log entries are sorted by their time stamps. These stamps come from logical clocks, so every event is placed after the
    events that caused it, even if they happened in other processes.
    """
    lines = list(_matched(read_lines(job.folder)))
    events, states, tables, slots, group_at = [], [], [], {}, {}
    horizon_s = job.stop.time_s if isinstance(job.stop, StopAtTime) else None
    lines = in_order([*lines, *_orphans(lines, ops)])
    if MIX in ops:
        lines, ahead = _ordered_by_step(lines, job.n)
        final = {node: state for node, state in final.items() if node not in ahead}
    for line in lines:
        if line["op"] in OPS:
            named = zip(OPS[line["op"]].operands, line["operands"], strict=False)
            if any(isinstance(x, str) and x not in slots and not operand.opens for operand, x in named):
                message = (
                    "live: the log of a process is incomplete, which happens when a machine fails. "
                    f"The trace ends at {line['time_ns'] / 1e9:.3g} s."
                )
                warnings.warn(message, stacklevel=2)
                final, horizon_s = {}, None
                break
            operands = [
                slots.setdefault(x, len(slots)) if isinstance(x, str) else x for x in line["operands"]
            ]
            if "table" in line:
                group_at[line["time_ns"]] = len(events)
                operands.append(len(tables))
                tables.append(line["table"])
            events.append(line | {"operands": [*operands, -1, -1, -1][:4]})
        if "checksums" in line:
            event = group_at[line["time_ns"]] if line["op"] == APPLIED else len(events) - 1
            states.append((event, line["node"], line["checksums"]))
    time_ns, op, operands, took_ns = (
        np.array([event[key] for event in events]) for key in ("time_ns", "op", "operands", "took_ns")
    )
    trace = Trace.from_arrays(
        time_ns / 1e9, op, operands.reshape(-1, 4), n_workers=job.n, ops=ops, seed=job.seed, groups=Groups.of(tables),
        horizon_s=horizon_s, duration_s=took_ns / 1e9,
    )  # fmt: skip
    lag_ns = np.array([event.get("lag_ns", 0) for event in events])
    if lag_ns.any():
        trace = dataclasses.replace(trace, lag_s=lag_ns / 1e9)
    if not isinstance(job.stop, StopAtTime):
        trace = trace.up_to(job.stop.gradients, completes_round=job.completes_rounds)[1]
    last_s = trace.time_s[trace.applied[0]].max(initial=0.0)
    if trace.horizon_s - last_s > max(last_s, STUCK_S):
        warnings.warn(
            f"live: no gradient was applied after {last_s:.3g} s, but the run lasted {trace.horizon_s:g} s.",
            stacklevel=2,
        )
    return trace, _kept(sorted(states), final, trace, isinstance(job.protocol, AllReduce))


def _ordered_by_step(lines: list[Line], n: int) -> tuple[list[Line], set[int]]:
    """Reorder the log of synchronous gossip so that all workers apply each mixing step at the same time.

    A step is recorded when its last worker finishes it. The events of workers that have gone on are recorded just
    after it, with a ``lag_ns``. They are left out if the run stopped before the step was complete.

    Returns:
        The entries, and the workers whose latest events were left out.
    """
    last_ns = {line["step"]: line["time_ns"] for line in lines if "step" in line}
    end_ns: dict[int, float] = {}
    for step in (line["step"] for line in lines if line["op"] == MIX.name):
        # Leave a nanosecond between two steps for the events that are recorded late.
        end_ns[step] = max(last_ns[step], end_ns.get(step - 1, 0) + 2)

    earliest_ns: list[float] = [0] * n
    stateless: set[int] = set()
    ordered = []
    for line in lines:
        if "step" in line:
            time_ns = end_ns.get(line["step"], math.inf)
            # A lost worker counts as having applied a step in which the others used its message.
            for worker in {line["node"]} if line["op"] == APPLIED else stateless & set(line["table"][0]):
                earliest_ns[worker] = max(earliest_ns[worker], time_ns + 1)
            lag_ns = 0
        else:
            worker = line["operands"][0]
            if line["op"] == GONE:
                stateless.add(worker)
            elif "checksums" in line:
                stateless.discard(worker)
            if line["op"] == COPY.name:
                source = line["operands"][1]
                earliest_ns[worker] = earliest_ns[source] = max(earliest_ns[worker], earliest_ns[source])
            time_ns = max(line["time_ns"], earliest_ns[worker])
            lag_ns = time_ns - line["time_ns"]
        if time_ns < math.inf:
            ordered.append(line | {"time_ns": time_ns, "lag_ns": lag_ns})
    return in_order(ordered), {worker for worker in range(n) if earliest_ns[worker] == math.inf}


def _kept(
    states: list[tuple[int, int, list[int]]], final: Mapping[int, Tensors], trace: Trace, replicated: bool
) -> Kept:
    last, events = {node: event for event, node, _ in states}, len(trace)
    states = [state for state in states if state[0] < events]
    sums = np.zeros((len(states), max((len(state[2]) for state in states), default=0)), np.uint64)
    for row, (_, _, own) in zip(sums, states, strict=True):
        row[: len(own)] = own
    event, node = (np.array([state[k] for state in states], np.int64) for k in (0, 1))
    final = {k: state for k, state in final.items() if last.get(k, events) < events}
    unapplied = sorted(required_states(trace, replicated).keys() - {state[:2] for state in states})
    unfinished = np.setdiff1d(node, np.array(list(final), np.int64))
    return Kept(event, node, sums, final, np.array(unapplied, np.int64).reshape(-1, 2), unfinished)


def _matched(lines: list[Line]) -> Iterator[Line]:
    """Yield the log entries of a live run, with an added entry that links the two halves of each pairwise exchange.

    When two workers exchange their models, each logs an ``offer`` entry as it sends its own. This function inserts a ``match``
    entry after the second offer. The workers cannot log it themselves, because neither knows which offer came second.
    """
    offered = set()
    for line in lines:
        yield line
        if line["op"] == OFFER.name:
            offered.add(line["operands"][1])
            if offered.issuperset(line["match"][2:]):
                yield {"time_ns": line["time_ns"], "op": MATCH.name, "operands": line["match"], "took_ns": 0}
        elif line["op"] in OPS and OPS[line["op"]].closes_slots:
            offered.discard(line["operands"][1])


def _orphans(lines: list[Line], ops: Sequence[Op]) -> Iterator[Line]:
    """Yield extra log entries that cancel the unfinished work of dead processes.

    A process that dies cannot write these entries itself. They discard the gradients that it was computing and the messages that
    were in flight to it.
    """
    deaths = [(line["operands"][0], line["time_ns"]) for line in lines if line["op"] == GONE]
    discard = {op.operands[1].bank: op.name for op in ops if op.discards}
    in_flight, used_ns = {}, {}
    for line in (line for line in lines if deaths and line["op"] in OPS):
        for operand, slot in zip(OPS[line["op"]].operands, line["operands"], strict=False):
            used_ns[slot] = line["time_ns"]
            if operand.opens and operand.bank in discard:
                in_flight[slot] = discard[operand.bank], line.get("to", line["operands"][0]), line["time_ns"]
            elif operand.closes:
                in_flight.pop(slot, None)
    for slot, (op, owner, since_ns) in in_flight.items():
        for died_ns in [at_ns for worker, at_ns in deaths if worker == owner and at_ns >= since_ns][:1]:
            yield {"time_ns": max(died_ns, used_ns[slot]), "op": op, "operands": [owner, slot], "took_ns": 0}
