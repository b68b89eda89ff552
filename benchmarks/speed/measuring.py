"""Tools that measure time and memory, and check that two implementations agree."""

from __future__ import annotations

import math
import multiprocessing
import resource
import sys
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import TypeVar

import numpy as np

T = TypeVar("T")
Timer = Callable[[], float]
"""A function that runs a workload once and returns its seconds."""


class Stopwatch:
    """A timer of a function call, which keeps the latest ``result``."""

    def __init__(self, function: Callable, *arguments: object) -> None:
        self._call = partial(function, *arguments)
        self.result = None

    def __call__(self) -> float:
        start_s = time.perf_counter()
        self.result = self._call()
        return time.perf_counter() - start_s


def best_times(timers: Mapping[T, Timer], rounds: int) -> dict[T, float]:
    """Run several timers alternately, and return the best time of each."""
    best_s = dict.fromkeys(timers, math.inf)
    for _ in range(rounds):
        for name, timer in timers.items():
            best_s[name] = min(best_s[name], timer())
    return best_s


def check_same_state(what: str, ours: np.ndarray, theirs: np.ndarray, tolerance: float) -> None:
    """Exit unless two states agree in each component (second axis), relative to that
    component's largest value.
    """
    scale = np.abs(theirs).max(axis=(0, 2))
    error = (np.abs(ours - theirs).max(axis=(0, 2)) / np.where(scale > 0, scale, 1.0)).max()
    if not error <= tolerance:
        raise SystemExit(f"{what}: final states differ by {error:.2g}, more than {tolerance:g}")


def children_cpu_s() -> float:
    """Return the CPU seconds of all child processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def peak_memory_bytes() -> int:
    """Return the peak resident memory of this process."""
    try:
        with open("/proc/self/status", encoding="ascii") as file:
            return next(int(line.split()[1]) * 1024 for line in file if line.startswith("VmHWM"))
    except OSError:
        # This is only a fallback, because on Linux it includes the peak of the parent process.
        unit_bytes = 1 if sys.platform == "darwin" else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def in_new_process(function: Callable[..., T], *arguments: object) -> T:
    """Call a function in a process that has the same cores but its own peak memory."""
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()
