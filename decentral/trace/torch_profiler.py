"""Conversion of PyTorch profiler (Kineto) logs of data-parallel training to traces of ``gradient`` and ``average`` events.

The profiler writes one file per rank. ``docs/file_formats.md`` describes what is read, how time is counted and what is rejected.
"""

from __future__ import annotations

import bisect
import gzip
import io
import json
import math
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decentral import files
from decentral.errors import Conflict, InvalidInput
from decentral.trace.groups import Groups
from decentral.trace.ops import AVERAGE, GRADIENT, Op
from decentral.trace.trace import Trace

_NAME, _ALLOWED = "trace file", "a log of the PyTorch profiler"
_FILE = re.compile(r"[^.].*\.json(\.gz)?", re.IGNORECASE)
_STEP = "ProfilerStep#"
_COLLECTIVE = re.compile(r"gloo:|(void )?[nr]ccl\w*Kernel")
_NO_WORK = ("c10d::", "_c10d_functional::", "record_param_comms", "nccl:", "[pytorch|", "## ", _STEP)
_PLACES = {"cpu_op": "host", "operator": "host", "user_annotation": "label", "kernel": "device"}
"""The location (host, device or annotation) of each lowercase event category of the PyTorch profiler.

Older versions of PyTorch write "Operator" and "Kernel".
"""
_LAUNCHES = ("cuda_runtime", "cuda_driver", "runtime")
_DATA_PARALLEL = (
    "Only data-parallel training, in which all ranks take part in every all-reduce, can be imported. "
    "Tensor, pipeline and expert parallelism and sharding (FSDP) are not supported."
)


class _Span(NamedTuple):
    """One operator, kernel or annotation in a rank's profile, with times on that rank's own clock.

    Attributes:
        name: The name of the operator, kernel or annotation.
        place: ``"host"`` or ``"device"`` for work that ran there, or ``"label"`` for an annotation, which does not count as work.
        start_s: The start time in seconds.
        end_s: The end time in seconds.
        launched_s: The time at which the host launched it. A device can lag several steps behind its host.
        elements: The number of elements in the tensor of a collective, or None if the log does not give it.
    """

    name: str
    place: str
    start_s: float
    end_s: float
    launched_s: float
    elements: int | None = None


class _Profile(NamedTuple):
    """The content of one rank's log of the PyTorch profiler.

    Attributes:
        rank: The rank, or None if the file has no ``distributedInfo``.
        group_sizes: The sizes of the process groups that the log mentions.
        spans: The timed operators, kernels and annotations.
        zero_s: The absolute time in seconds from which the log's times are counted.
    """

    rank: int | None
    group_sizes: set[int]
    spans: list[_Span]
    zero_s: float = 0.0


class _Step(NamedTuple):
    """The timing of one training step on one rank of a PyTorch profile, in seconds.

    Attributes:
        compute_s: The start and end of each computation, shape ``(computations, 2)``.
        all_reduces_s: The start and end of each all-reduce, shape ``(all-reduces, 2)``.
        host_s: The start and end of the step's ``ProfilerStep`` annotation, shape ``(2,)``.
    """

    compute_s: np.ndarray
    all_reduces_s: np.ndarray
    host_s: np.ndarray


class _Event(NamedTuple):
    """An event that was derived from a PyTorch profile, which is either a gradient computation or an all-reduce.

    ``workers`` holds the one rank that computed the gradient, or all ranks of the all-reduce.
    """

    time_s: float
    op: Op
    workers: Sequence[int]
    duration_s: float


def profile_files(path: Path) -> list[Path]:
    """Return the files that may be PyTorch profiler logs (``.json`` or ``.json.gz``) at a path, which is a file or a folder.

    The list is empty for a folder with the results of a decentral run or sweep, whose JSON files are not profiles.
    """
    with files.blaming(path, _NAME, _ALLOWED):
        found = sorted(path.iterdir()) if path.is_dir() else [path]
    ours = {"manifest.json", "sweep.json"} & {each.name for each in found}
    return [] if ours else [each for each in found if _FILE.fullmatch(each.name)]


def read_profiles(path: Path, n_workers: int | None = None) -> tuple[Trace, float]:
    """Convert logs of the PyTorch profiler to a trace.

    Args:
        path: A log file, or a folder with one file per rank.
        n_workers: The expected number of ranks, or None to accept any number.

    Returns:
        The trace, and the time in seconds on the clock of rank 0 at which the trace begins.

    Raises:
        InvalidInput: A file is damaged or lacks timings, a rank is missing, or the training is not data-parallel.
    """
    logs = [_read(each) for each in sorted(profile_files(path), key=_natural_order)]
    profiles = [log for log in logs if log is not None]
    if all(profile.rank is None for profile in profiles):
        profiles = [profile._replace(rank=rank) for rank, profile in enumerate(profiles)]
    profiles.sort(key=lambda profile: profile.rank or 0)
    if not profiles:
        advice = (
            "No such log was found at this path. Create one with the profiler's export_chrome_trace method."
        )
        raise InvalidInput(_NAME, str(path), _ALLOWED, advice)
    with files.blaming(path, _NAME, _ALLOWED):
        steps, start_s = _on_one_clock(profiles)
        events = list(_profiled(steps, start_s))
        # The events leave out the time before the first kernel and after the last all-reduce. Both belong to every step, so
        # the trace begins that much earlier and lasts as long as the profiled steps.
        start_s = min(start_s, max(event.time_s for event in events) - min(map(_elapsed_s, steps)))
        trace = _trace(events, len(profiles), start_s)
    if n_workers not in (None, trace.n_workers):
        raise InvalidInput("n_workers", n_workers, f"{trace.n_workers}, the number of ranks in {path}")
    return trace, start_s + profiles[0].zero_s


def _natural_order(path: Path) -> list[str]:
    """Return a sort key that puts ``rank2`` before ``rank10``."""
    return [part.zfill(20) if part.isdigit() else part for part in re.split(r"(\d+)", path.name)]


def _elapsed_s(steps: Sequence[_Step]) -> float:
    """Return the wall time in seconds from the start to the end of one rank's profiled training steps.

    The time is measured twice, and the longer result is returned. One measurement uses the step markers that the CPU recorded,
    and the other uses the computations and all-reduces themselves. They differ if the GPU lags behind the CPU.
    """
    work_s = np.concatenate([times_s for step in steps for times_s in (step.compute_s, step.all_reduces_s)])
    return float(max(steps[-1].host_s[1] - steps[0].host_s[0], np.ptp(work_s)))


def _trace(events: Iterable[_Event], n_workers: int, start_s: float) -> Trace:
    """Build a trace from profiled events, with times relative to ``start_s``. Simultaneous events keep their order."""
    time_s, ops, workers, duration_s = zip(*sorted(events, key=lambda event: event.time_s), strict=True)
    tables: dict[tuple[int, ...], int] = {}
    operands = [
        (ranks[0], tables.setdefault(tuple(ranks), len(tables)) if op.is_group else ranks[-1])
        for op, ranks in zip(ops, workers, strict=True)
    ]
    return Trace.from_arrays(
        np.array(time_s) - start_s,
        [op.name for op in ops],
        operands,
        n_workers=n_workers,
        ops=[op for op in (GRADIENT, AVERAGE) if op in ops],
        groups=Groups.of([(ranks, ranks, np.full(len(ranks), 1 / len(ranks))) for ranks in tables]),
        duration_s=np.array(duration_s),
    )


# -- the files ---------------------------------------------------------------------------------------------


def _read(path: Path) -> _Profile | None:
    """Read one file of the PyTorch profiler, which may be gzipped. Return None for a JSON file that is not a profile."""
    with files.reading(path, _NAME, _ALLOWED) as file:
        data = file.read()
        if data.startswith(b"\x1f\x8b"):
            most_bytes = max(files.EXPANDED_BYTES, files.EXPANSION * len(data))
            with gzip.open(io.BytesIO(data)) as packed:
                data = packed.read(most_bytes + 1)
            if len(data) > most_bytes:
                raise ValueError(f"The decompressed file would exceed the limit of {most_bytes:,} bytes.")
        log = json.loads(data.decode(errors="replace"), strict=False)
        return _kineto(log) if "traceEvents" in log else None


def _span(name: str, place: str, start_us: float, duration_us: float, launched_us: float, shapes) -> _Span:
    """Create a :class:`_Span` from a profiler event's times in microseconds and the shapes of its inputs."""
    if not math.isfinite(start_us + duration_us + launched_us) or duration_us < 0:
        raise ValueError(
            f"The event {name[:80]!r} has an invalid start ({start_us}) or duration ({duration_us}) in microseconds."
        )
    flat = _COLLECTIVE.match(name) and shapes and all(isinstance(size, int) for size in shapes[0])
    elements = math.prod(shapes[0]) if flat else None
    return _Span(name, place, start_us / 1e6, (start_us + duration_us) / 1e6, launched_us / 1e6, elements)


def _kineto(log: dict[str, Any]) -> _Profile:
    """Parse the JSON that the PyTorch profiler's ``export_chrome_trace`` writes for one rank."""
    info = log.get("distributedInfo") or {}
    groups = info.get("pg_config") or ()
    groups = groups.values() if isinstance(groups, dict) else groups
    sizes = {info.get("world_size", 1), *(group.get("pg_size", 1) for group in groups)}
    events = [
        (str(event.get("cat")).lower(), event, event.get("args") or {})
        for event in log["traceEvents"]
        if event.get("ph") == "X"
    ]
    launches_us = {
        args["correlation"]: float(event["ts"])
        for category, event, args in events
        if category in _LAUNCHES and "correlation" in args
    }
    first, spans = min(launches_us, default=0), []
    for category, event, args in events:
        place = _PLACES.get(category)
        if (
            place and args.get("correlation", first) >= first
        ):  # Skip kernels launched before the profile began.
            sizes.add(args.get("Group size", 1))
            name, start_us = event["name"], float(event["ts"])
            if (
                "Kernel_Generic" in name
            ):  # One kernel serves all collectives, and an argument names the collective.
                name += f" {args.get('Collective name', '')}"
            launched_us = launches_us.get(args.get("correlation"), start_us)
            shapes = args.get("Input Dims", args.get("Input dims"))
            shapes = [[args["In msg nelems"]]] if "In msg nelems" in args else shapes
            spans.append(_span(name, place, start_us, float(event["dur"]), launched_us, shapes))
    zero_s = int(log.get("baseTimeNanoseconds", 0)) / 1e9
    return _Profile(int(info["rank"]) if "rank" in info else None, sizes, spans, zero_s)


# -- from steps to events ----------------------------------------------------------------------------------


def _steps(profile: _Profile) -> dict[str, _Step]:
    """Split one rank's PyTorch profile into training steps, and return them in order, keyed by the step's name.

    Steps without computation are left out.
    """
    spans, whose = sorted(profile.spans, key=lambda span: span.launched_s), f"rank {profile.rank}"
    place = "device" if any(span.place == "device" for span in spans) else "host"
    if place == "host" and any(span.name.startswith("nccl:") for span in spans):
        raise Conflict(
            whose,
            "The profile contains NCCL calls but no GPU kernels, so the times on the device are unknown. "
            "Add ProfilerActivity.CUDA to the profiler's activities.",
        )
    marks = [span for span in spans if span.name.startswith(_STEP)]
    firsts = [bisect.bisect_left(spans, mark.start_s, key=lambda span: span.launched_s) for mark in marks]
    steps = {}
    for mark, first, last in zip(marks, firsts, [*firsts[1:], None], strict=False):
        compute_s, all_reduces_s, inside = [], [], spans[first:last]
        backward_s = next((span.start_s for span in inside if span.name.startswith("autograd::")), -math.inf)
        for span in inside:
            if not _COLLECTIVE.match(span.name):
                if span.place == place and not span.name.startswith(_NO_WORK):
                    compute_s.append((span.start_s, span.end_s))
            elif span.elements != 1 and not re.search("(?i)broadcast|barrier", span.name):
                if not re.search("(?i)all_?reduce", span.name):
                    raise Conflict(
                        whose,
                        f"The profile contains the collective {span.name!r}, which is not an all-reduce. {_DATA_PARALLEL}",
                        got=span.name,
                    )
                if span.launched_s < backward_s:
                    raise Conflict(
                        whose,
                        "The profile contains an all-reduce before the backward pass. Such an all-reduce cannot be an "
                        "average of gradients. "
                        f"{_DATA_PARALLEL}",
                    )
                all_reduces_s.append((span.start_s, span.end_s))
        if compute_s:
            host_s = np.array([mark.start_s, mark.end_s])
            steps[mark.name] = _Step(np.array(compute_s), np.reshape(all_reduces_s, (-1, 2)), host_s)
    if not steps:
        advice = "Give the profiler a schedule, and call its step() after each training step."
        raise Conflict(
            whose,
            f"The profile has no training steps (annotations named {_STEP}N) that contain computations. {advice}",
        )
    return steps


def _on_one_clock(profiles: list[_Profile]) -> tuple[list[list[_Step]], float]:
    """Return the steps of every rank on the clock of rank 0, and the time at which the first step began.

    The clocks are aligned by assuming that an all-reduce ends at the same time on all ranks.
    """
    ranks = [profile.rank for profile in profiles]
    sizes = {size for profile in profiles for size in profile.group_sizes if size > 1}
    if len(sizes) > 1:
        raise Conflict(
            "process groups",
            f"The profiles have process groups of different sizes, {sorted(sizes)}. {_DATA_PARALLEL}",
        )
    steps = [_steps(profile) for profile in profiles]
    if len({len([*mine.values()][-1].all_reduces_s) for mine in steps}) > 1 and min(map(len, steps)) > 1:
        for mine in steps:  # The recording ended before some rank had logged its last all-reduce.
            mine.popitem()
    counts = [{name: len(step.all_reduces_s) for name, step in mine.items()} for mine in steps]
    has_all_reduces = any(counts[0].values())
    n_ranks = max(sizes, default=max(len(ranks), 2 if has_all_reduces else 1))
    if len(ranks) != n_ranks or ranks != list(range(n_ranks)):
        raise Conflict(
            "ranks",
            f"The job has the ranks 0 to {n_ranks - 1}, but the profiles are of the ranks {ranks}. Pass a folder with one file "
            "per rank, because all ranks are needed to distinguish waiting time from communication time.",
            got=ranks,
        )
    ends_s = [np.concatenate([step.all_reduces_s[:, 1] for step in mine.values()]) for mine in steps]
    moved, starts_s = [], []
    for rank, profile in enumerate(profiles):
        if list(counts[rank].items()) != list(counts[0].items()):
            raise Conflict(
                f"all-reduces of rank {rank}",
                f"The numbers of all-reduces per step are {counts[rank]} on rank {rank}, but {counts[0]} on rank 0. "
                "Profile the same steps on every rank.",
                got=counts[rank],
            )
        behind_s = (
            np.median(ends_s[0] - ends_s[rank]) if has_all_reduces else profile.zero_s - profiles[0].zero_s
        )
        moved.append([_Step(*(times_s + behind_s for times_s in step)) for step in steps[rank].values()])
        starts_s.append(moved[-1][0].compute_s.min())
    return moved, float(min(starts_s))


def _covered_s(intervals_s: np.ndarray, since_s: float, until_s: float) -> float:
    """Return the length in seconds of the union of the given intervals, clipped to ``[since_s, until_s]``."""
    start_s, end_s = intervals_s[np.argsort(intervals_s[:, 0])].clip(since_s, until_s).T
    reached_s = np.maximum.accumulate(np.append(since_s, end_s))
    return float((reached_s[1:] - np.maximum(start_s, reached_s[:-1])).sum())


def _profiled(steps: list[list[_Step]], start_s: float) -> Iterator[_Event]:
    """Convert the training steps of a PyTorch profile to events, and yield them.

    In real training, communication overlaps with computation. The events describe a simpler step, in which every rank first
    computes one gradient and all ranks then average once. That averaging stands for all the all-reduces of the step.

    Args:
        steps: For each rank, the timings of its training steps, on a clock that all ranks share.
        start_s: The time in seconds at which the first step begins.
    """
    since_s, left_s = [start_s] * len(steps), [np.zeros((0, 2))] * len(steps)
    for of_ranks in zip(*steps, strict=True):
        seen_s = np.array([step.all_reduces_s for step in of_ranks])
        # The rank that arrived last did not wait, so the shortest duration of an all-reduce is its transfer time.
        transfers_s = seen_s[(seen_s[..., 1] - seen_s[..., 0]).argmin(0), np.arange(seen_s.shape[1])]
        ready_s, met_s = max(since_s), transfers_s.max(initial=max(since_s))
        transfers_s = transfers_s.clip(ready_s, None)
        transfer_s = _covered_s(transfers_s, ready_s, met_s)
        for rank, step in enumerate(of_ranks):
            if since_s[rank] > (step.compute_s.min() + step.compute_s.max()) / 2:
                raise Conflict(
                    f"rank {rank}",
                    "An all-reduce in the profile overlaps with the next training step. Delayed averaging cannot be imported, "
                    "so profile a run in which each step waits for its all-reduces.",
                )
            # Kernels that run after the last all-reduce of a step count toward the gradient of the next step.
            compute_s = np.concatenate([left_s[rank], step.compute_s])
            until_s = met_s if transfers_s.size else compute_s.max()
            busy_s = _covered_s(compute_s, since_s[rank], until_s)
            active_s = np.concatenate([compute_s, transfers_s, step.all_reduces_s])
            # The gradient ends when the rank would have finished without communication: at the averaging, minus the time spent
            # in all-reduces without computing. Time in which the GPU waits for the host is not subtracted. The gradient's
            # duration is the total time in which the rank's kernels ran.
            end_s = until_s - max(_covered_s(active_s, since_s[rank], until_s) - busy_s, 0)
            yield _Event(max(end_s, since_s[rank]), GRADIENT, [rank], busy_s)
            since_s[rank], left_s[rank] = until_s, compute_s[compute_s[:, 1] > until_s]
        if transfers_s.size:
            yield _Event(met_s, AVERAGE, range(len(steps)), transfer_s)
