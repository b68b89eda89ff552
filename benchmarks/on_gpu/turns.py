"""Jobs that compile side by side, and then take turns, so that each is timed on an idle GPU."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

_READY = "ready"


class Timing(NamedTuple):
    """The measurements of one job.

    Attributes:
        gradient_ms: The time per gradient in the faster of two timed sections.
        start_s: The time to set up, to compile and to run one untimed section.
        peak_gib: The most memory that JAX and PyTorch have allocated on the GPU.
    """

    gradient_ms: float
    start_s: float
    peak_gib: float


def race(commands: Sequence[Sequence[str]]) -> Iterator[Timing | None]:
    """Start all jobs, and yield the timing of each, or None if it has failed."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    jobs = [subprocess.Popen(command, **pipes) for command in commands]
    are_ready = [f"{_READY}\n" in job.stdout for job in jobs]
    for job, is_ready in zip(jobs, are_ready, strict=True):
        if is_ready:
            print(file=job.stdin, flush=True)
        line = job.stdout.readline()
        job.kill()  # A regular exit takes longer than the measurement.
        job.communicate()
        yield Timing(*json.loads(line)) if line else None


class Stopwatch:
    """The clock of a job, whose first section is not timed."""

    SECTIONS = 3

    def __init__(self) -> None:
        self._since_s = time.perf_counter()
        self._start_s: float | None = None
        self._gradient_ms: list[float] = []

    def lap(self, gradients: float) -> None:
        """End a section, after the device has finished it."""
        elapsed_s = time.perf_counter() - self._since_s
        if self._start_s is None:
            self._start_s = elapsed_s
            print(_READY, flush=True)
            input()
        else:
            self._gradient_ms.append(1e3 * elapsed_s / gradients)
        self._since_s = time.perf_counter()

    def run(self, section: Callable[[], float]) -> None:
        """Time a function that returns its number of gradients."""
        for _ in range(self.SECTIONS):
            self.lap(section())

    def timing(self) -> Timing:
        return Timing(min(self._gradient_ms), self._start_s, _peak_bytes() / 2**30)


def _peak_bytes() -> int:
    jax, torch = map(sys.modules.get, ("jax", "torch"))
    of_jax = (jax.devices()[0].memory_stats() or {}).get("peak_bytes_in_use", 0) if jax else 0
    has_cuda = torch is not None and torch.cuda.is_initialized()
    return of_jax + (torch.cuda.max_memory_allocated() if has_cuda else 0)
