"""Writing and restoring the checkpoints from which an interrupted run resumes."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from decentral.errors import InvalidInput
from decentral.results import folder as folders
from decentral.simulation.simulation import Simulation

if TYPE_CHECKING:
    pass

CHECKPOINT_EVERY_S = 10.0


class Checkpoints:
    """Where a run can be taken up again. Writing them takes at most a tenth of the time, however large the state is."""

    def __init__(self, folder: Path, every_s: float = CHECKPOINT_EVERY_S) -> None:
        self.folder, self.every_s = folder, every_s
        self.due_s = time.perf_counter() + every_s

    def after_step(self, simulation: Simulation) -> None:
        """Write one if it is due, and when an algorithm is done."""
        began = time.perf_counter()
        if began >= self.due_s or simulation.done:
            wall = {f"wall_{stage}": np.array(value) for stage, value in simulation.wall_s.items()}
            folders.write_arrays(self._path(simulation), simulation.snapshot() | wall)
            ended = time.perf_counter()
            self.due_s = ended + max(self.every_s, 10 * (ended - began))

    def restore(self, simulation: Simulation) -> bool:
        """Restore a run and its wall times from its checkpoint, and return whether there is one.

        Raises:
            InvalidInput: the checkpoint is damaged, or of another run.
        """
        path = self._path(simulation)
        if not path.exists():
            return False
        arrays = folders.read_arrays(path, "checkpoint")
        try:
            simulation.restore(arrays)
            for stage in simulation.wall_s:
                simulation.wall_s[stage] += float(arrays.get(f"wall_{stage}", 0.0))
        except (InvalidInput, KeyError, ValueError, TypeError, IndexError) as error:
            advice = f"({error}) {folders.BEGIN_AGAIN}"
            raise InvalidInput("checkpoint", str(path), "a checkpoint of this run", advice) from None
        return True

    def _path(self, simulation: Simulation) -> Path:
        return self.folder / f"{simulation.name}.npz"
