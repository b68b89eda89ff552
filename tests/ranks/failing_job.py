"""One rank of a job that is killed during a checkpoint, or that resumes and
extends the killed run.
"""

import os
import signal
import sys
import time
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral import ranks
from decentral.experiment.checkpoints import Checkpoints
from decentral.ranks import watchdog
from decentral.storage import folder as folders

SPEC = {
    "name": "failing",
    "topology": {"kind": "ring", "n": 5},
    "problem": {"kind": "quadratic", "d": 3},
    "cluster": {"links": {"latency_s": 0.3}},
    "stop": {"kind": "time", "time_s": 20.0},
    "record": {"count": 10},
    "algorithm": [
        {
            "kind": "gossip",
            "optimizer": {"kind": "adam", "learning_rate": 0.01},
            "protocol": {"kind": "rendezvous"},
        }
    ],
}


def die_during_third_checkpoint(folder: Path) -> None:
    watchdog.HEARTBEAT_TIMEOUT_S = 15
    write_arrays = folders.write_arrays
    after_step = Checkpoints.after_step
    written = []

    def write_or_die(path, arrays):
        written.append(path)
        if ranks.rank() == 1 and len(written) == 3:
            while not path.with_name(path.name.replace("-1.shard", "-0.shard")).exists():
                time.sleep(0.1)
            os.kill(os.getpid(), signal.SIGKILL)
        write_arrays(path, arrays)

    def always_due(checkpoints, simulation):
        checkpoints.due_s = 0.0 if ranks.is_first() else np.inf
        after_step(checkpoints, simulation)

    patch = pytest.MonkeyPatch()
    patch.setattr(folders, "write_arrays", write_or_die)
    patch.setattr(Checkpoints, "after_step", always_due)
    patch.setattr("decentral.experiment.checkpoints._MOST_GROWTH", 1.5)
    ranks.initialize()
    decentral.run(SPEC, out=folder, plot=False)


def resume_and_be_stopped(folder: Path) -> None:
    ranks.initialize()
    decentral.resume(folder, plot=False)

    def stop(evaluation):
        if ranks.rank() == 2:
            os.kill(os.getpid(), signal.SIGTERM)
            while True:  # The other ranks now block inside JAX.
                signal.pause()

    decentral.resume(folder, stop=30.0, plot=False, callback=stop)


if __name__ == "__main__":
    {"die": die_during_third_checkpoint, "resume": resume_and_be_stopped}[sys.argv[1]](
        Path(sys.argv[2])
    )
