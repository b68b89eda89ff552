"""Traces in the Chrome trace event format, for ui.perfetto.dev."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from decentral import files
from decentral.analysis.activity import Intervals, activity, served
from decentral.analysis.events import where
from decentral.topology.nodes import worker_name
from decentral.trace.ops import SERVER, UNKNOWN
from decentral.trace.trace import Trace

__all__ = ["write_perfetto"]

_OUTCOMES = "done", "lost", "in progress at the end"


def write_perfetto(traces: Mapping[str, Trace], path: str | os.PathLike) -> None:
    """Write traces in the Chrome trace event format, which https://ui.perfetto.dev can open.

    The viewer shows a timeline in simulated time. Each worker and each optical processing unit appears as a process, with tracks
    for its computations, messages and collectives. A message without a reply appears on its sender's track, and a pairwise
    exchange appears on the tracks of both workers.

    The start and end of each bar on the timeline are computed by :func:`~decentral.analysis.activity.activity`.

    Args:
        traces: A dictionary from a display name, such as the algorithm's, to a trace of events.
        path: The JSON file to write. An existing file is replaced.
    """
    # Entries are written one per line, because a list of all of them might not fit in memory.
    with files.replacing(path) as file:
        file.write(b'{"displayTimeUnit": "ms", "traceEvents": [\n')
        for number, entry in enumerate(_entries(traces)):
            file.write((",\n" * (number > 0) + json.dumps(entry)).encode())
        file.write(b"\n]}\n")


def _entries(traces: Mapping[str, Trace]) -> Iterator[dict[str, Any]]:
    first = number = 1  # Viewers reserve process 0 for the idle task.
    for name, whole in traces.items():
        for index, replica in enumerate(whole.replicas):
            trace = whole.replica(index)
            frames = served(trace)
            names = [worker_name(replica.labels, worker) for worker in range(trace.n_workers)]
            names += [f"unit {unit}" for unit in range(int(frames.unit.max(initial=-1)) + 1)]
            for process, label in enumerate(names, start=first):
                title = {"name": f"{name}, seed {replica.seed}: {label}"}
                yield {"ph": "M", "name": "process_name", "pid": process, "tid": process, "args": title}
            for lane, start_s, end_s, what, more in _slices(trace, names):
                # Asynchronous events with distinct IDs may overlap.
                entry = {"name": what, "cat": what, "id": number, "pid": first + lane, "tid": first + lane}
                yield {"ph": "b", "ts": round(start_s * 1e6, 3), "args": more, **entry}
                yield {"ph": "e", "ts": round(end_s * 1e6, 3), **entry}
                number += 1
            first += len(names)


def _slices(trace: Trace, names: list[str]) -> Iterator[tuple[int, float, float, str, dict[str, str]]]:
    """Yield one seed's intervals of computation and communication, which become the bars of the Perfetto timeline.

    Each interval is a tuple ``(process, start in seconds, end in seconds, name, details)``. Here, ``process`` is the index of a
    worker or an optical processing unit. These units are numbered after the workers.
    """
    done, frames = activity(trace), served(trace)
    titles, ends = (
        [op.title for op in trace.ops],
        {SERVER: "server", UNKNOWN: "unknown (still in flight)", **dict(enumerate(names))},
    )
    of_group = where(trace, lambda op: op.is_group)

    def rows(part: Intervals, chosen: np.ndarray, *more: np.ndarray) -> Iterator[tuple]:
        columns = part.worker, part.start_s, part.end_s, trace.op[part.event], part.outcome, *more
        return zip(*(column[chosen].tolist() for column in columns), strict=True)

    for part in (done.compute, done.communication):
        chosen = of_group[part.event] | (part is done.compute)
        for worker, start_s, end_s, op, outcome in rows(part, chosen):
            yield worker, start_s, end_s, titles[op], {"outcome": _OUTCOMES[outcome]}
    sent = done.messages
    for worker, start_s, end_s, op, outcome, *pair in rows(
        sent, ~of_group[sent.event], sent.sender, sent.receiver
    ):
        more = {
            "from": ends[pair[0]],
            "to": ends[pair[1]],
            "event": titles[op],
            "outcome": _OUTCOMES[outcome],
        }
        yield worker, start_s, end_s, "message", more
    for unit, worker, start_s, end_s in zip(
        frames.unit, frames.worker, frames.start_s, frames.end_s, strict=True
    ):
        if start_s < trace.horizon_s:
            span_s = float(start_s), float(min(end_s, trace.horizon_s))
            yield trace.n_workers + int(unit), *span_s, "frames", {"for": names[worker]}
