"""Measure the time saved by batching the small runs of a sweep, and the time to read
a finished sweep.

    python benchmarks/sweeps.py [--quick]

The exit status is 1 if the batched runs take more than 60 % of the CPU time of the same runs one by
one, or if reading 1,000 finished runs takes more than 2 s. With ``--quick``, these limits
are not enforced.
"""

from __future__ import annotations

import json
import os
import platform
import shutil
import sys
import tempfile
import time
from pathlib import Path

for _name in ("OPENBLAS_NUM_THREADS", "OMP_NUM_THREADS", "MKL_NUM_THREADS", "NPROC"):
    os.environ.setdefault(_name, "1")
os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

SPEC = {
    "name": "bench",
    "seed": 0,
    "seeds": 1,
    "topology": {"kind": "ring", "n": 64},
    "problem": {"kind": "quadratic", "d": 50, "dtype": "float32"},
    "stop": {"kind": "time", "time_s": 1000.0},
    "record": {"count": 10},
    "algorithm": [{"kind": "gossip", "optimizer": {"kind": "sgd", "learning_rate": 0.05}}],
}
RATE = "algorithm.optimizer.learning_rate"
SHARE, READ_S = 0.6, 2.0


def merging(runs: int, folder: Path) -> float:
    """Return the CPU time of a sweep as a fraction of the CPU time of the same runs
    executed one by one.
    """
    import decentral

    rates = [0.001 * (k + 1) for k in range(runs)]
    began = time.process_time()
    decentral.sweep(SPEC, {RATE: rates}, out=folder / "together")
    together_s = time.process_time() - began
    began = time.process_time()
    for rate in rates:
        decentral.run(SPEC, out=folder / f"alone-{rate}", **{RATE: rate})
    alone_s = time.process_time() - began
    print(f"{runs} runs: {together_s:.1f} CPU seconds as a sweep, {alone_s:.1f} one by one")
    return together_s / alone_s


def reading(runs: int, folder: Path) -> float:
    """Return the wall seconds needed to load the status of a sweep's runs and to
    find the best one.
    """
    from decentral import Sweep

    made = folder / "together"
    record = json.loads((made / "sweep.json").read_text())
    first = made / "runs" / record["runs"][0]["id"]
    record["runs"] = [
        {"id": f"{k:012x}", "set": {RATE: 1e-4 * (k + 1)}, "group": k} for k in range(runs)
    ]
    for run in record["runs"]:
        (made / "runs" / run["id"]).mkdir()
        for name in ("manifest.json", "summary.json"):
            shutil.copy(first / name, made / "runs" / run["id"])
    (made / "sweep.json").write_text(json.dumps(record))
    began = time.perf_counter()
    sweep = Sweep.load(made)
    sweep.best()
    read_s = time.perf_counter() - began
    print(f"{len(sweep.having('finished')):,} finished runs read in {read_s:.2f} s")
    return read_s


def main() -> int:
    quick = "--quick" in sys.argv[1:]
    import jax

    print(
        f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}, "
        f"jax {jax.__version__}"
    )
    with tempfile.TemporaryDirectory() as folder:
        share = merging(2 if quick else 16, Path(folder))
        read_s = reading(100 if quick else 1000, Path(folder))
    return int(not quick and (share > SHARE or read_s > READ_S))


if __name__ == "__main__":
    sys.exit(main())
