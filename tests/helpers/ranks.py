"""Jobs of real processes, started with the environment variables that torchrun sets."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from decentral._internal.addresses import free_port, split_address
from decentral._internal.launch import LOOPBACK, detect_launch
from tests.helpers.paths import ROOT

TIMEOUT_S = 900.0


@dataclass(frozen=True)
class Job:
    """The running ranks of a job.

    Unlike torchrun, it does not stop the other ranks when one of them fails.
    """

    processes: list[subprocess.Popen]
    folder: Path

    def stdout(self, rank: int) -> str:
        return (self.folder / f"{rank}.out").read_text()

    def stderr(self, rank: int) -> str:
        return (self.folder / f"{rank}.err").read_text()

    def report(self) -> str:
        return "\n".join(
            f"--- rank {rank}, status {process.poll()} "
            f"---\n{self.stdout(rank)[-2000:]}{self.stderr(rank)[-5000:]}"
            for rank, process in enumerate(self.processes)
        )

    def wait(
        self, timeout_s: float = TIMEOUT_S, check: bool = False
    ) -> list[subprocess.CompletedProcess]:
        """Wait for all ranks. With ``check``, fail as soon as one of them has failed."""
        deadline = time.monotonic() + timeout_s
        while True:
            statuses = [process.poll() for process in self.processes]
            if check and any(statuses):
                raise AssertionError(f"A rank failed.\n{self.report()}")
            if None not in statuses:
                break
            if time.monotonic() > deadline:
                raise AssertionError(f"The job did not end within {timeout_s} s.\n{self.report()}")
            time.sleep(0.1)
        return [
            subprocess.CompletedProcess(
                process.args, process.returncode, self.stdout(rank), self.stderr(rank)
            )
            for rank, process in enumerate(self.processes)
        ]


def job_variables(count: int) -> dict[str, str]:
    """Return the variables that all ranks of a new job share, such that the
    coordinator's port is free.
    """
    variables = {"MASTER_ADDR": LOOPBACK, "WORLD_SIZE": str(count), "LOCAL_WORLD_SIZE": str(count)}
    while True:
        variables["MASTER_PORT"] = str(free_port(LOOPBACK))
        launch = detect_launch(variables | {"RANK": "0"})
        with contextlib.suppress(OSError):
            if launch is not None:
                free_port(*split_address(launch.require_coordinator()))
            return variables


@contextlib.contextmanager
def start_ranks(
    count: int,
    arguments: Sequence[str | Path],
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
) -> Iterator[Job]:
    """Start ``python ARGUMENTS`` on ``count`` ranks, and kill those that still run when
    the context ends.
    """
    search_path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    shared = (
        os.environ | job_variables(count) | {"PYTHONPATH": search_path, "PYTHONUNBUFFERED": "1"}
    )
    command = [sys.executable, *map(str, arguments)]
    with tempfile.TemporaryDirectory() as folder:
        job = Job([], Path(folder))
        try:
            for rank in range(count):
                variables = shared | {"RANK": str(rank), "LOCAL_RANK": str(rank)} | dict(env or {})
                with (
                    (job.folder / f"{rank}.out").open("w") as out,
                    (job.folder / f"{rank}.err").open("w") as err,
                ):
                    job.processes.append(
                        subprocess.Popen(command, env=variables, cwd=cwd, stdout=out, stderr=err)
                    )
            yield job
        finally:
            for process in job.processes:
                process.kill()
                process.wait()


def run_ranks(
    count: int,
    arguments: Sequence[str | Path],
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    timeout_s: float = TIMEOUT_S,
    check: bool = True,
) -> list[subprocess.CompletedProcess]:
    """Run ``python ARGUMENTS`` on ``count`` ranks, and return the status and the output of each."""
    with start_ranks(count, arguments, env, cwd) as job:
        return job.wait(timeout_s, check)
