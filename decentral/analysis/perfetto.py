"""Traces in the Chrome trace event format, for ui.perfetto.dev."""

from __future__ import annotations

import itertools
import json
import os
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np

from decentral._internal import files
from decentral.analysis.activity import activity, served
from decentral.analysis.events import where
from decentral.topology.nodes import worker_name
from decentral.trace.ops import SERVER, UNKNOWN
from decentral.trace.trace import Trace

__all__ = ["write_perfetto"]

_OUTCOMES = "done", "lost", "in progress at the end"


def write_perfetto(traces: Mapping[str, Trace], path: str | os.PathLike) -> None:
    """Write traces in the Chrome trace event format, which https://ui.perfetto.dev can open.

    The viewer shows a timeline in simulated time. Each worker and each optical processing unit
    appears as a process, with tracks for its computations, messages and collectives. A message
    without a reply appears on its sender's track, and a pairwise exchange appears on the tracks
    of both workers.

    The start and end of each bar on the timeline are computed
    by :func:`~decentral.analysis.activity.activity`.

    Args:
        traces: A dictionary from a display name, such as the algorithm's, to a trace of events.
        path: The JSON file to write. An existing file is replaced.
    """
    # Entries are written one per line, because a list of all of them might not fit in memory.
    with files.replacing(path) as file:
        file.write(b'{"displayTimeUnit": "ms", "traceEvents": [\n')
        for number, entry in enumerate(_entries(traces)):
            if number:
                file.write(b",\n")
            file.write(json.dumps(entry).encode())
        file.write(b"\n]}\n")


class _Bar(NamedTuple):
    """One bar of the timeline.

    The rows are the workers, followed by the optical processing units.
    """

    row: int
    start_s: float
    end_s: float
    name: str
    details: dict[str, str]


def _entries(traces: Mapping[str, Trace]) -> Iterator[dict[str, object]]:
    """Yield the JSON entries of all traces and seeds, with one process per worker or optical unit.

    The phase ``ph`` is "M" for metadata, and "b" or "e" for the beginning or end of a bar. ``ts``
    is in microseconds.
    """
    first_process = 1  # Viewers reserve process 0 for the idle task.
    ids = itertools.count(1)  # Asynchronous events with distinct IDs may overlap.
    for name, all_seeds in traces.items():
        for index, seed_run in enumerate(all_seeds.seed_runs):
            trace = all_seeds.of_seed(index)
            units = int(served(trace).unit.max(initial=-1)) + 1
            labels = [worker_name(seed_run.labels, worker) for worker in range(trace.n_workers)]
            labels += [f"unit {unit}" for unit in range(units)]
            for process, label in enumerate(labels, start=first_process):
                title = {"name": f"{name}, seed {seed_run.seed}: {label}"}
                yield {
                    "ph": "M",
                    "name": "process_name",
                    "pid": process,
                    "tid": process,
                    "args": title,
                }
            for bar in itertools.chain(_worker_bars(trace, labels), _optical_bars(trace, labels)):
                process = first_process + bar.row
                entry = {
                    "name": bar.name,
                    "cat": bar.name,
                    "id": next(ids),
                    "pid": process,
                    "tid": process,
                }
                yield {"ph": "b", "ts": round(bar.start_s * 1e6, 3), "args": bar.details, **entry}
                yield {"ph": "e", "ts": round(bar.end_s * 1e6, 3), **entry}
            first_process += len(labels)


def _worker_bars(trace: Trace, labels: list[str]) -> Iterator[_Bar]:
    """Yield the computations, group operations and other messages of one seed."""
    compute, communication, messages = activity(trace)
    titles = [op.title for op in trace.ops]
    is_group = where(trace, lambda op: op.is_group)
    for intervals in (compute, communication.where(is_group[communication.event])):
        for worker, start_s, end_s, event, outcome, _, _ in _rows(intervals):
            yield _Bar(
                worker, start_s, end_s, titles[trace.op[event]], {"outcome": _OUTCOMES[outcome]}
            )
    node_labels = {
        SERVER: "server",
        UNKNOWN: "unknown (still in flight)",
        **dict(enumerate(labels)),
    }
    messages = messages.where(~is_group[messages.event])
    for worker, start_s, end_s, event, outcome, sender, receiver in _rows(messages):
        details = {
            "from": node_labels[sender],
            "to": node_labels[receiver],
            "event": titles[trace.op[event]],
            "outcome": _OUTCOMES[outcome],
        }
        yield _Bar(worker, start_s, end_s, "message", details)


def _optical_bars(trace: Trace, labels: list[str]) -> Iterator[_Bar]:
    for _, unit, worker, _, start_s, end_s in _rows(served(trace)):
        if start_s < trace.horizon_s:
            until_s = min(end_s, float(trace.horizon_s))
            yield _Bar(trace.n_workers + unit, start_s, until_s, "frames", {"for": labels[worker]})


def _rows(table: tuple[np.ndarray, ...]) -> Iterator[tuple]:
    return zip(*(column.tolist() for column in table), strict=True)
