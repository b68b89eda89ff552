"""Kill a random rank at a random moment, and check that the job ends and that its run
resumes correctly.

Usage: `python -m validation.rank_kills [--kills 20] [--seed 0]`. No launcher ends the surviving
ranks, so most kills take as long as the timeout of the heartbeats.

Each method's run is killed and resumed repeatedly, and must then equal an uninterrupted run bit for
bit. After every kill, a copy of the folder is also finished in a single process.
"""

import argparse
import random
import shutil
import tempfile
import time
from pathlib import Path

import jax
import numpy as np

import decentral
from decentral._internal.cache import enable_compilation_cache
from decentral._internal.files import TEMPORARY
from tests.helpers.ranks import Job, run_ranks, start_ranks

METHODS = {
    "a2cid2": {"protocol": {"kind": "rendezvous"}},
    "diloco": {"local_steps": 3, "protocol": {"kind": "rounds"}},
}
RECORDS = 150
LONGEST_END_S = 90.0
# The rounding of a collective depends on the number of ranks.
RANK_COUNTS = {"a2cid2": (2, 3), "diloco": (2,)}
TOLERANCES = {"a2cid2": 0.0, "diloco": 1e-9}


def train(method: str, folder: Path) -> decentral.Result:
    """Start or resume a small run with frequent checkpoints, and report its progress in a file."""

    def report(evaluation: decentral.Evaluation) -> None:
        (folder / f"reached_{evaluation.record}").touch()
        if decentral.ranks.count() > 1:
            time.sleep(0.1)  # The run must last long enough for all kills.

    options = {"plot": False, "progress": False, "checkpoint_every_s": 0.0, "callback": report}
    if folder.exists():
        return decentral.resume(folder, **options)[0]
    spec = {
        "name": method,
        "topology": {"kind": "ring", "n": 6},
        "problem": {"kind": "quadratic", "d": 20, "noise": 0.1},
        "cluster": {"links": {"latency_s": 0.1}},
        "stop": {"kind": "time", "time_s": 100.0},
        "record": {"count": RECORDS},
        "algorithm": [
            {
                "kind": method,
                "optimizer": {"kind": "adamw", "learning_rate": 0.01},
                **METHODS[method],
            }
        ],
    }
    return decentral.run(spec, out=folder, executor="sequential", **options)[0]


def uncommitted_files(folder: Path, method: str) -> set[str]:
    """Return the names of the files of incomplete or outdated checkpoints."""
    checkpoints = folder / "checkpoint"
    names = {path.name for path in [*checkpoints.glob(TEMPORARY), *checkpoints.glob("*.shard")]}
    if (checkpoints / f"{method}.npz").exists():
        with np.load(checkpoints / f"{method}.npz") as index:
            names -= {method + suffix for suffix in index["shards"]}
    return names


def pause(job: Job, duration_s: float) -> None:
    """Sleep, after checking that all ranks still run."""
    assert all(process.poll() is None for process in job.processes), job.report()
    time.sleep(duration_s)


def rank_arguments(method: str, folder: Path) -> list[str]:
    """Return the arguments with which Python runs one rank."""
    return ["-m", "validation.rank_kills", "--train", method, str(folder)]


def kill_once(method: str, folder: Path, record: int, rng: random.Random) -> str:
    """Run until shortly after a record, kill a rank, and describe how the job ended."""
    count = rng.choice(RANK_COUNTS[method])
    victim = rng.randrange(count)
    for marker in folder.glob("reached_*"):
        marker.unlink()
    with start_ranks(count, rank_arguments(method, folder)) as job:
        while not any((folder / f"reached_{later}").exists() for later in range(record, RECORDS)):
            pause(job, 0.1)
        leftovers = uncommitted_files(folder, method)
        if rng.random() < 0.5:
            while uncommitted_files(folder, method) <= leftovers:
                pause(job, 0.005)
        else:
            pause(job, rng.uniform(0.0, 0.2))
        job.processes[victim].kill()
        killed_s = time.monotonic()
        statuses = [process.returncode for process in job.wait(LONGEST_END_S)]
        assert all(statuses), job.report()
    moment = (
        "during a checkpoint"
        if uncommitted_files(folder, method) - leftovers
        else "between checkpoints"
    )
    return (
        f"rank {victim} of {count} {moment}, statuses {statuses} after "
        f"{time.monotonic() - killed_s:.0f} s"
    )


def difference(result: decentral.Result, expected: decentral.Result) -> float:
    """Return the largest difference between the models and the losses of two runs."""
    values = [jax.tree.leaves((run.model(), run.metrics["loss"])) for run in (result, expected)]
    return float(
        np.max([np.abs(first - second).max() for first, second in zip(*values, strict=True)])
    )


def check_method(method: str, kills: int, root: Path, rng: random.Random) -> None:
    """Kill one method's run repeatedly, and compare its resumptions with an uninterrupted run."""
    folder = root / "killed"
    run_ranks(2, rank_arguments(method, root / "whole"))
    expected = decentral.load(root / "whole")[0]
    for record in sorted(rng.sample(range(RECORDS // 2), kills)):
        outcome = kill_once(method, folder, record, rng)
        error = difference(
            train(method, shutil.copytree(folder, root / f"copy_{record}")), expected
        )
        print(
            f"{method}, record {record}: {outcome}. One process finishes within {error:.1e}.",
            flush=True,
        )
        assert error <= TOLERANCES[method]
    run_ranks(2, rank_arguments(method, folder))
    assert difference(decentral.load(folder)[0], expected) == 0.0
    print(f"{method}: bit for bit equal after {kills} kills", flush=True)


def main() -> None:
    """Run the check, or one of its ranks."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--train", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    enable_compilation_cache()
    if options.train:
        decentral.ranks.initialize()
        train(options.train[0], Path(options.train[1]))
        return
    rng = random.Random(options.seed)
    for method in RANK_COUNTS:
        with tempfile.TemporaryDirectory() as root:
            check_method(method, options.kills // len(RANK_COUNTS), Path(root), rng)


if __name__ == "__main__":
    main()
