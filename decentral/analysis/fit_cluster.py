"""The fit of a cluster description to the timings of a real run."""

from __future__ import annotations

import os
from typing import NamedTuple

import numpy as np

from decentral._internal import files
from decentral.analysis.activity import Activity, Intervals, Outcome, activity
from decentral.analysis.events import members, slots_of, where
from decentral.cluster.cluster import NANOSECOND_S
from decentral.errors import Conflict, warn
from decentral.trace.ops import AVERAGE, GATHER, GRADIENT, MIX, SERVER
from decentral.trace.trace import Trace

__all__ = ["write_cluster"]

MOST_ROWS = 2000
"""The largest number of compute times per worker in a fitted cluster file.

Longer series are subsampled at equal intervals.
"""
MOST_WORKERS = 1024
"""The most workers in a fitted cluster file, which stores a latency for every pair."""
STEP_TOLERANCE = 0.05
"""The relative error of the fitted step time above which the fit warns."""
VARIATION_TOLERANCE = 0.2
"""The coefficient of variation of transit times above which the fit says that it ignores them."""
_CAVEAT = (
    "The whole transfer time is modeled as latency, so the fit is valid only for messages of "
    "about the same size."
)


class _FittedLinks(NamedTuple):
    """The ``[links]`` table of a cluster file, and a description of what was measured."""

    toml: str
    description: str


def write_cluster(trace: Trace, path: str | os.PathLike) -> str:
    """Fit compute times and latencies to a measured trace, and write them as a cluster file.

    The file is a TOML description of a cluster. It is fitted to the first seed of the
    trace, and contains:

    - The relative speed and the sequence of measured compute times of each worker.
    - The latency of each link, which is the mean transit time of the link's messages. In a live
      run, this includes the control messages that arrange an exchange.

    The whole transit time is modeled as latency, because messages of a single size do not reveal
    how much of it is due to bandwidth or queueing. The file is therefore valid only for simulations
    with about the same size and number of messages. Record the trace without faults, because a wait
    during a network partition, for example, would count as latency.

    A trace that has only gradients and all-reduces, such as a PyTorch profile of synchronous
    training, is treated specially. The fit then aims to reproduce the measured step time:

    - Compute times include the gaps in which a device waits for the host or for data.
    - Latencies cover only the part of each all-reduce that did not overlap with computation.
    - The simulation should therefore keep its default settings, which are
      ``collective = "auto"`` and ``overlap = 0``.

    Args:
        trace: The measured events, from a run on real processes or from an imported log or profile.
        path: The TOML file to create.

    Returns:
        A description of the measurements, which is also written as a comment at the
        top of the file.

    Warns:
        UserWarning: The fitted step time differs from the measured one by more than 5%, or is
            dominated by an unusually slow step. This is checked only for traces of gradients
            and all-reduces.

    Raises:
        InvalidInput: The file already exists, the trace is pipeline-parallel or has more than 1,024
            workers, or some worker has no gradient with a duration.
    """
    if os.path.lexists(path):
        message = f"The file {str(path)!r} already exists. Remove it, or choose another name."
        raise Conflict("--cluster", message, got=str(path))
    if trace.has_stages or trace.n_workers > MOST_WORKERS:
        reason = "is pipeline-parallel" if trace.has_stages else f"has {trace.n_workers} workers"
        raise Conflict(
            "trace",
            f"A cluster cannot be fitted to this trace, because it {reason}. Use the trace of a "
            f"run with at most {MOST_WORKERS} workers and without pipeline parallelism.",
            got=trace,
        )
    trace = trace.of_seed(0)
    intervals = activity(trace)
    times_s = _gradient_times_s(trace)
    exposed_s = None
    used_ops = {op for op in trace.ops if trace.counts[op.name]}
    if used_ops <= {GRADIENT, AVERAGE}:
        times_s, exposed_s = _synchronous_times_s(trace)
    means_s = np.array([series.mean() for series in times_s])
    speeds = means_s.min() / means_s
    table_s = _resampled(times_s)
    links = _fit_links(trace, intervals, exposed_s)
    description = (
        f"Measured {sum(map(len, times_s)):,} gradients on {trace.n_workers} workers. "
        f"A worker's mean compute time ranges from {means_s.min():.3g} to {means_s.max():.3g} s.\n"
        f"{links.description}"
    )
    if exposed_s is not None:
        description += f"\n{_check_step_time(trace, table_s, exposed_s)}"
    header = "".join(f"# {line}\n" for line in description.splitlines())
    text = (
        f"{header}workers = {trace.n_workers}\nspeeds = {_row(speeds)}\n\n{links.toml}[compute]\n"
        'kind = "recorded"\n# Compute times in seconds at speed 1, with one column per worker.\n'
        f"values = {_table(table_s * speeds)}\n"
    )
    with (
        files.blaming(path, "--cluster", "a file that can be written", "{error}."),
        files.replacing(path) as file,
    ):
        file.write(text.encode())
    return description


def _resampled(times_s: list[np.ndarray]) -> np.ndarray:
    """Return a table with one column per worker, thinning long series and repeating short ones."""
    rows = min(max(map(len, times_s)), MOST_ROWS)
    columns = []
    for series in times_s:
        indices = np.arange(rows) * max(len(series), rows) // rows
        columns.append(series[indices % len(series)])
    return np.stack(columns, 1)


def _gradient_times_s(trace: Trace) -> list[np.ndarray]:
    """Return the durations in seconds of the completed gradients, as one array per worker."""
    is_gradient = where(trace, lambda op: op.ends_computation and (op.gradients or op.sends))
    _, entry = members(trace, np.flatnonzero(where(trace, lambda op: op.is_reduction)))
    duration_s = np.zeros(len(trace)) if trace.duration_s is None else trace.duration_s
    workers = np.append(trace.operands[is_gradient, 0], trace.groups.sender[entry])
    seconds = np.append(duration_s[is_gradient], trace.groups.duration_s[entry])
    times_s = [seconds[(workers == worker) & (seconds > 0)] for worker in range(trace.n_workers)]
    for name, series in zip(trace.names, times_s, strict=True):
        if not len(series):
            raise Conflict(
                "trace",
                f"Worker {name} has no completed gradient with a duration in the trace, so its "
                "compute time cannot be fitted. Record a longer run, or add the column "
                "duration_s to the log.",
            )
    return times_s


def _synchronous_times_s(trace: Trace) -> tuple[list[np.ndarray], np.ndarray]:
    """Return each worker's compute times, and the time that each all-reduce added to the slowest.

    A gradient is taken to start when the worker's previous gradient or all-reduce ends.
    """
    free_since_s = np.zeros(trace.n_workers)
    times_s = [[] for _ in free_since_s]
    exposed_s = []
    averages = where(trace, lambda op: op == AVERAGE)
    for time_s, worker, is_average in zip(
        trace.time_s, trace.operands[:, 0], averages, strict=True
    ):
        if is_average:
            exposed_s.append(time_s - free_since_s.max())
            free_since_s[:] = time_s
        else:
            times_s[worker].append(max(time_s - free_since_s[worker], NANOSECOND_S))
            free_since_s[worker] = time_s
    return [np.array(series) for series in times_s], np.array(exposed_s)


def _check_step_time(trace: Trace, times_s: np.ndarray, exposed_s: np.ndarray) -> str:
    """Describe the fitted and the measured step time, and warn if the fit is poor.

    ``times_s`` has the shape ``(steps, workers)``.
    """
    n_steps = int(trace.gradients_of_workers.max())
    n_averages = trace.counts.get(AVERAGE.name, 0)
    local_steps = len(times_s)  # Without averages, the whole run is one round.
    if n_averages:
        local_steps = min(max(n_steps // n_averages, 1), local_steps)
    # A round sums each worker's `local_steps` consecutive steps, and lasts as long as
    # the largest sum.
    rounds_s = np.add.reduceat(times_s, np.arange(0, len(times_s), local_steps)).max(axis=1)
    network_per_step_s = exposed_s.sum() / n_steps
    fitted_s = rounds_s.sum() / len(times_s) + network_per_step_s
    measured_s = trace.time_s[-1] / n_steps
    # A single slow step, such as a warm-up, can distort the mean even if the fit matches the trace.
    slowest_s = times_s.max(axis=1)
    median_s = np.median(slowest_s) + network_per_step_s
    is_outlier = slowest_s + network_per_step_s > 3 * median_s
    if abs(fitted_s / measured_s - 1) > STEP_TOLERANCE:
        warn(
            f"A step takes {fitted_s:.3g} s on the fitted cluster, but {measured_s:.3g} s in the "
            "trace. The fit assumes that all workers take part in every step and average at "
            "regular intervals."
        )
    elif is_outlier.sum() == 1 and fitted_s > 1.25 * median_s:
        warn(
            f"One step took {slowest_s.max():.3g} s, which raises the mean step time of the fitted "
            f"cluster to {fitted_s:.3g} s from a median of {median_s:.3g} s. If it was a warm-up, "
            "profile later steps or more of them."
        )
    interval = (
        f" with an average every {local_steps} steps" if n_averages and local_steps > 1 else ""
    )
    return (
        f"A step takes {fitted_s:.3g} s{interval} (measured: {measured_s:.3g} s). Compute times "
        "include the wait for the host.\nCommunication that overlapped with computation is left "
        "out, so simulate with overlap = 0."
    )


def _fit_links(trace: Trace, intervals: Activity, exposed_s: np.ndarray | None) -> _FittedLinks:
    """Fit the latencies to the timed messages, or to the collectives if there are none."""
    sent = intervals.messages
    is_timed = (
        (sent.outcome == Outcome.DONE) & (sent.end_s > sent.start_s) & (sent.receiver >= SERVER)
    )
    if is_timed.any():
        return _fit_to_messages(trace, sent.where(is_timed))
    return _fit_to_collectives(trace, intervals, exposed_s)


def _fit_to_messages(trace: Trace, sent: Intervals) -> _FittedLinks:
    """Give each link the mean transit time of its messages."""
    n = trace.n_workers
    # A link is an index into a flat (n, n) matrix. The server, whose index is
    # negative, is at worker 0.
    link = np.maximum(sent.sender, 0) * n + np.maximum(sent.receiver, 0)
    transit_s = sent.end_s - sent.start_s
    counts = np.bincount(link, minlength=n * n)
    total_s = np.bincount(link, transit_s, n * n)
    mean_s = np.where(counts, total_s / np.maximum(counts, 1), transit_s.mean())
    variation = (transit_s - mean_s[link]).std() / transit_s.mean()
    # An exchange waits for the later of its two messages, which mean times alone
    # would underestimate.
    latency_s = mean_s.reshape(n, n) + _wait_for_the_later_s(trace, mean_s.reshape(n, n))
    # The file has a zero diagonal, and a separate latency between worker 0 and the
    # server that it hosts.
    toml = f'[links]\nkind = "table"\nsame_latency_s = {latency_s[0, 0]:.6g}\n'
    toml += f"latency_s = {_table(latency_s * (1 - np.eye(n)))}\n\n"
    description = (
        f"Measured {len(link):,} messages on {np.count_nonzero(counts)} links. A link's mean "
        f"transfer time ranges from {latency_s.min():.3g} to {latency_s.max():.3g} s. Unused links "
        "get the overall mean."
    )
    if variation > VARIATION_TOLERANCE:
        description += (
            f"\nTransfer times vary by {variation:.0%}, but the fitted latencies are constant. "
            "Simulated workers therefore wait less for their partners, and may "
            "exchange more messages."
        )
    return _FittedLinks(toml, f"{description}\n{_CAVEAT}")


def _fit_to_collectives(
    trace: Trace, intervals: Activity, exposed_s: np.ndarray | None
) -> _FittedLinks:
    """Give all links the mean time per hop. ``exposed_s`` replaces the full durations."""
    is_collective = where(trace, lambda op: op.is_group and op.pattern != MIX.pattern)
    # A collective has one communication interval per participant.
    n_participants = np.bincount(intervals.communication.event, minlength=len(trace))[is_collective]
    is_gather = where(trace, lambda op: op == GATHER)[is_collective]
    # An all-gather goes around a ring once. On links that have only a latency, the default
    # all-reduce goes to one worker and back.
    hops = np.where(is_gather, n_participants - 1, 2 * (n_participants > 1))
    if any(op.sends for op in trace.ops):  # Single messages beside collectives indicate a server.
        # A server's step lasts as long as the transfer of its last gradient.
        hops = np.ones_like(hops)
    if trace.duration_s is None or not (hops > 0).any():
        description = (
            "The trace has no message with a duration, so communication is instantaneous in "
            "this cluster file."
        )
        return _FittedLinks("", description)
    if exposed_s is None:
        exposed_s = trace.duration_s[is_collective]
    durations_s = exposed_s[hops > 0]
    latency_s = durations_s.sum() / hops[hops > 0].sum()
    description = (
        f"Measured {len(durations_s):,} collectives with a mean duration of "
        f"{durations_s.mean():.3g} s. With the default schedule, this is "
        f"{latency_s:.3g} s per hop.\nThis latency reproduces the measured collectives, and is not "
        "that of a link. It holds neither for other protocols nor for other numbers of workers."
    )
    return _FittedLinks(f"[links]\nlatency_s = {latency_s:.6g}\n\n", f"{description}\n{_CAVEAT}")


def _wait_for_the_later_s(trace: Trace, mean_s: np.ndarray) -> float:
    """Return by how much an exchange's later message exceeds the mean latency, on average."""
    slots = slots_of(trace, "pair")
    slots = slots.where(slots.reads & where(trace, lambda op: op.pattern)[slots.put])
    if not len(slots.put) or trace.duration_s is None:
        return 0.0
    exchanges, exchange_of_message = np.unique(slots.put, return_inverse=True)
    later_s = np.zeros(len(exchanges))
    first, second = trace.operands[exchanges, :2].T
    np.maximum.at(later_s, exchange_of_message, trace.duration_s[slots.used])
    return max(float((later_s - np.maximum(mean_s, mean_s.T)[first, second]).mean()), 0.0)


def _row(values: np.ndarray) -> str:
    return f"[{', '.join(f'{value:.6g}' for value in values)}]"


def _table(values: np.ndarray) -> str:
    return "[\n" + "".join(f"    {_row(row)},\n" for row in values) + "]"
