"""The event logs of a live run's processes, and their conversion into a trace.

A process logs each event before it sends any message that depends on it. The log of a killed process therefore contains every
event that other processes have used.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import math
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decentral.apps.live.completeness import required_states
from decentral.apps.live.job import Job, Tensors
from decentral.protocol import AllReduce, StopAtTime
from decentral.trace.groups import Groups
from decentral.trace.ops import COPY, MATCH, MIX, OFFER, OPS, Op
from decentral.trace.trace import Trace

Line = dict[str, Any]
"""One log entry.

Every entry has ``node``, ``time_ns``, ``op``, ``operands`` (in which buffer slots are strings) and ``took_ns``. The optional
keys are ``checksums`` (of the node's state after the event), ``table`` (the senders and weights of a collective), ``to`` (the
receiver of a message), ``match`` (the operands of the ``match`` event that completes an ``offer``) and ``step`` (the
number of a mixing step).
"""
APPLIED, GONE = "applied", "gone"
"""Log markers that are used in place of an op name.

``APPLIED`` means that a worker has applied the collective with the same ``step`` or time stamp.
``GONE`` means that its process has died.
"""
STUCK_S = 10.0
"""The stall threshold in seconds.

A warning is issued if the time after the last gradient is longer than this, and also more than half of the run.
"""


def checksums(state: Tensors) -> list[int]:
    """Return the first 64 bits of the SHA-256 hash of each tensor."""
    return [int.from_bytes(hashlib.sha256(tensor.tobytes()).digest()[:8]) for tensor in state]


def path_of(folder: Path, node: int, life: str) -> Path:
    """Return the path of the log file of one process of a live run.

    ``node`` is the rank of the worker, server or coordinator. ``life`` is a random ID of the process, so that a replacement for a
    dead process writes to a file of its own.
    """
    return folder / f"{node}_{life}.jsonl"


def seal(path: Path) -> None:
    """Replace the log of a lost process by a copy, so that the process cannot append to it if it wakes up."""
    copy = path.with_suffix(".sealed")
    copy.write_bytes(path.read_bytes())
    copy.replace(path)


def read_lines(folder: Path, node: int | str = "*") -> list[Line]:
    """Read the log files of a live run, and return their entries sorted by time.

    ``node`` selects the logs of one worker or server, including those of its dead processes. By default all logs are read. The
    last line of a file is ignored if it is incomplete.
    """
    texts = (path.read_text().split("\n")[:-1] for path in sorted(folder.glob(f"{node}_*.jsonl")))
    return _in_order([json.loads(line) for text in texts for line in text])


def _in_order(lines: list[Line]) -> list[Line]:
    return sorted(lines, key=lambda line: (line["time_ns"], line["op"] == APPLIED))


class Kept(NamedTuple):
    """The checksums and final states that the processes of a live run logged for one seed.

    To verify the run, they are compared with a replay of its events. The arrays ``event``, ``node`` and ``checksums`` form a
    table with one row per logged state. A process is identified by its rank, which is 0 to n - 1 for the n workers and n for
    the server.

    Attributes:
        event: The index of the event after which each state was logged, in increasing order; int64, shape ``(states,)``.
        node: The rank of the process that logged each state; int64, shape ``(states,)``.
        checksums: One checksum per tensor of each state, padded with zeros; uint64, shape ``(states, max tensors)``.
        final: The tensors of each process's final state, by rank. A process is missing if it died, or if it changed its state
            after the last event of the trace.
        unapplied: The collective operations whose result a worker never applied because it died or stopped, as pairs
            ``(event, worker)``; int64, shape ``(k, 2)``.
        unfinished: The ranks of the processes that logged states but are missing from ``final``; int64, shape ``(k,)``.
    """

    event: np.ndarray
    node: np.ndarray
    checksums: np.ndarray
    final: dict[int, Tensors]
    unapplied: np.ndarray
    unfinished: np.ndarray

    def arrays(self, seed: int) -> dict[str, np.ndarray]:
        """Return the logged checksums and final states as a dictionary of arrays for an npz file, with keys ``SEED/NAME``."""
        final = {f"final/{node}/{k}": x for node, state in self.final.items() for k, x in enumerate(state)}
        columns = {name: getattr(self, name) for name in self._fields if name != "final"}
        return {f"{seed}/{name}": array for name, array in (columns | final).items()}

    @classmethod
    def of(cls, arrays: Mapping[str, np.ndarray], seed: int) -> Kept:
        """Rebuild one seed's logged checksums and final states from a dictionary of arrays that :meth:`arrays` returned."""
        final: dict[int, Tensors] = {}
        places = (tuple(map(int, key.split("/")[2:])) for key in arrays if key.startswith(f"{seed}/final/"))
        for node, k in sorted(places):
            final.setdefault(node, []).append(arrays[f"{seed}/final/{node}/{k}"])
        return cls(final=final, **{name: arrays[f"{seed}/{name}"] for name in cls._fields if name != "final"})


def merged(job: Job, ops: Sequence[Op], final: Mapping[int, Tensors]) -> tuple[Trace, Kept]:
    """Merge the log files of all processes of a live run, and return the run's events (trace) and the logged states.

    The log entries are sorted by their time stamps. These stamps come from logical clocks, so every event is placed after the
    events that caused it, even if they happened in other processes.
    """
    lines = list(_matched(read_lines(job.folder)))
    events, states, tables, slots, group_at = [], [], [], {}, {}
    horizon_s = job.stop.time_s if isinstance(job.stop, StopAtTime) else None
    lines = _in_order([*lines, *_orphans(lines, ops)])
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
    return _in_order(ordered), {worker for worker in range(n) if earliest_ns[worker] == math.inf}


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
