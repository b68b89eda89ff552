"""From the times of a real run to a cluster, so that its machines can be simulated."""

from __future__ import annotations

import os

import numpy as np

from decentral import files
from decentral.analysis.activity import Activity, Outcome, activity
from decentral.analysis.events import members, slots_of, where
from decentral.engine.ops import GATHER, MIX, SERVER
from decentral.engine.trace import Trace
from decentral.errors import InvalidInput

__all__ = ["write_cluster"]

MOST_ROWS = 2000
"""Times of each worker in a file; of more, so many at equal distances."""
MOST_WORKERS = 1024
"""A file has a latency for every two."""


def write_cluster(trace: Trace, path: str | os.PathLike) -> str:
    """Write a TOML file with a table ``[cluster]``, from the first seed of a trace; returns in words what was measured.

    Each worker gets its speed and its own times in their order, each link the mean age of its messages as latency. Messages of
    one size cannot tell latency from bandwidth, nor from queues: the file is for messages of about that size and number.
    Measure without faults: the wait for a partition's end counts as latency too, as does all else between two rounds.

    Raises:
        InvalidInput: the file exists; the trace is a pipeline's, or has no time of some worker's gradients.
    """
    if os.path.lexists(path):
        raise InvalidInput("--cluster", str(path), "a new file", "Remove it, or choose another name.")
    if trace.has_stages or trace.n_workers > MOST_WORKERS:
        raise InvalidInput("trace", trace, f"at most {MOST_WORKERS} workers that hold whole models")
    trace = trace.replica(0)
    done = activity(trace)
    times_s = _gradient_times_s(trace)
    means_s, rows = np.array([own.mean() for own in times_s]), min(max(map(len, times_s)), MOST_ROWS)
    columns = [own[np.arange(rows) * max(len(own), rows) // rows % len(own)] for own in times_s]
    speeds = means_s.min() / means_s
    links, of_links = _links(trace, done)
    words = f"{sum(map(len, times_s)):,} gradients: {means_s.min():.3g} to {means_s.max():.3g} s on {trace.n_workers} workers"
    words += f"\n{of_links}"
    text = "".join(f"# {line}\n" for line in words.splitlines())
    text += f"[cluster]\nspeeds = {_row(speeds)}\n\n{links}"
    text += '[cluster.compute]\nkind = "recorded"\n# Seconds at speed 1, a column for each worker.\n'
    text += f"values = {_table(np.stack(columns, 1) * speeds)}\n"
    with (
        files.blaming(path, "--cluster", "a file that can be written", "{error}."),
        files.replacing(path) as file,
    ):
        file.write(text.encode())
    return words


def _gradient_times_s(trace: Trace) -> list[np.ndarray]:
    """Of each worker, those that were finished."""
    alone = where(trace, lambda op: op.computes == "before" and (op.gradients or op.messages))
    _, entry = members(trace, np.flatnonzero(where(trace, lambda op: op.is_reduction)))
    duration_s = np.zeros(len(trace)) if trace.duration_s is None else trace.duration_s
    worker = np.append(trace.operands[alone, 0], trace.groups.sender[entry])
    seconds = np.append(duration_s[alone], trace.groups.duration_s[entry])
    found = [seconds[(worker == one) & (seconds > 0)] for one in range(trace.n_workers)]
    for name, own in zip(trace.names, found, strict=True):
        if not len(own):
            raise InvalidInput("trace", f"no time of a gradient of worker {name}", "some of every worker")
    return found


def _links(trace: Trace, done: Activity) -> tuple[str, str]:
    """The table ``[cluster.links]``, and what it is made of."""
    n, sent = trace.n_workers, done.messages
    sent = sent.where(
        (sent.outcome == Outcome.DONE) & (sent.end_s > sent.start_s) & (sent.receiver >= SERVER)
    )
    caveat = "All of it counts as latency, which holds for messages of about this size."
    if len(sent.event):
        # A server is at worker 0's place.
        link, age_s = np.maximum(sent.sender, 0) * n + np.maximum(sent.receiver, 0), sent.end_s - sent.start_s
        counts = np.bincount(link, minlength=n * n)
        mean_s = np.where(counts, np.bincount(link, age_s, n * n) / np.maximum(counts, 1), age_s.mean())
        mean_s = mean_s + _wait_for_the_later_s(trace, mean_s.reshape(n, n))
        table = f'[cluster.links]\nkind = "table"\nsame_latency_s = {mean_s[0]:.6g}\n'
        table += f"latency_s = {_table(mean_s.reshape(n, n) * (1 - np.eye(n)))}\n\n"
        words = f"{len(link):,} messages: {mean_s.min():.3g} to {mean_s.max():.3g} s on {np.count_nonzero(counts)} links"
        return table, f"{words}; links that were not used get the mean\n{caveat}"
    rows = where(trace, lambda op: op.is_group and op.meeting != MIX.meeting)
    senders = np.bincount(done.communication.event, minlength=len(trace))[rows]
    hops = np.where(where(trace, lambda op: op == GATHER)[rows], 1, 2) * (senders - 1)
    if any(op.sends for op in trace.ops):  # a server's batch: the time of its last gradient's way
        hops = np.ones_like(hops)
    if trace.duration_s is None or not (hops > 0).any():
        return "", "No message was timed: links are not known, and take no time in this file."
    took_s = trace.duration_s[rows][hops > 0]
    latency_s = took_s.sum() / hops[hops > 0].sum()
    words = f"{len(took_s):,} meetings of all: {took_s.mean():.3g} s each, {latency_s:.3g} s a hop (an all-reduce as a ring)"
    return f"[cluster.links]\nlatency_s = {latency_s:.6g}\n\n", f"{words}\n{caveat}"


def _wait_for_the_later_s(trace: Trace, mean_s: np.ndarray) -> float:
    """An exchange lasts as long as the later of two messages: by so much longer than the later of their links' means."""
    slots = slots_of(trace, "pair")
    slots = slots.where(slots.reads & where(trace, lambda op: op.meeting)[slots.put])
    if not len(slots.put) or trace.duration_s is None:
        return 0.0
    begun, which = np.unique(slots.put, return_inverse=True)
    later_s, (i, j) = np.zeros(len(begun)), trace.operands[begun, :2].T
    np.maximum.at(later_s, which, trace.duration_s[slots.used])
    return max(float((later_s - np.maximum(mean_s, mean_s.T)[i, j]).mean()), 0.0)


def _row(values: np.ndarray) -> str:
    return f"[{', '.join(f'{value:.6g}' for value in values)}]"


def _table(values: np.ndarray) -> str:
    return "[\n" + "".join(f"    {_row(row)},\n" for row in values) + "]"
