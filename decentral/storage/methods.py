"""The work that a run folder and its backups hold for each method."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from decentral._internal import files
from decentral.storage import folder as folders
from decentral.storage.contents import FolderContents
from decentral.storage.extent import Extent
from decentral.storage.formats import BEFORE_EXTENSION, unless_damaged
from decentral.storage.manifest import Identity, Manifest


class FinalState(NamedTuple):
    """The checkpoint with which one simulation of some seeds has ended.

    The seeds of a simulation share their buffers, so final states can be neither joined nor split.

    Attributes:
        file: The npz file.
        run: What ``Result.info`` says about that simulation under the keys in ``RUN_KEYS``, and
            its ``seeds``.
        last_evaluation: The index of the evaluation at which it has ended.
    """

    file: Path
    run: dict[str, Any]
    last_evaluation: int

    @property
    def seeds(self) -> tuple[int, ...]:
        """The seeds in the order of the simulation."""
        return tuple(self.run["seeds"])


MODEL = "model_{}.safetensors"
MEASURED = "measured_{}.npz"
CHECKPOINT = "checkpoint/{}.npz"
RUN_KEYS = ("events", "executor", "earlier_stops")
"""The entries of ``Result.info`` with which a simulation is continued."""


def run_of(seeds: Sequence[int], info: Mapping[str, Any]) -> dict[str, Any]:
    """Return the field ``FinalState.run`` for the result of one simulation."""
    return {"seeds": seeds} | {key: info[key] for key in RUN_KEYS if key in info}


def final_state_name(name: str, group: Sequence[int], seeds: Sequence[int]) -> str:
    """Return the name, without its suffix, of the final state of some of a result's seeds."""
    return f"final_{name}" if list(group) == list(seeds) else f"final_{name}+{int(group[0])}"


@dataclasses.dataclass(frozen=True)
class StoredMethod:
    """A method's work in a run folder, which may be unfinished.

    Attributes:
        run: The folder.
        name: The name that the method's files have there.
    """

    run: FolderContents
    name: str

    @property
    def identity(self) -> Identity:
        """What the method depends on, which a saved result and a live run do not record."""
        return (self.run.manifest.identities or {}).get(self.name, Identity({}, {}))

    @property
    def extent(self) -> Extent:
        """The seeds and the stops of the call that has stored the method."""
        return self.run.manifest.extent

    @property
    def software(self) -> list[dict[str, Any]]:
        """The versions that have computed the method."""
        return self.run.manifest.software_of(self.name)

    @property
    def title(self) -> str:
        """The user's label of the method."""
        return self.run.title_of(self.name)

    @property
    def is_finished(self) -> bool:
        """Whether the folder has the method's result."""
        return self.name in self.run.finished_algorithms

    @property
    def summary(self) -> dict[str, Any]:
        """The method's entry in ``summary.json``, which is empty until it has finished."""
        return self.run.finished_algorithms.get(self.name, {})

    @property
    def hashed_extent(self) -> Extent:
        """The extent that the hashes describe."""
        return self.extent._replace(stop=self.run.manifest.hashed_stop or self.extent.stop)

    @property
    def done_share(self) -> float:
        """The share of its stop that the run has reached, or 0 if its metrics do not show that."""
        metrics = self.run.metrics.get(self.name, {})
        shares = (
            metrics[unit][:, -1].min() / end
            for unit, end in self.extent.stop.items()
            if unit in metrics
        )
        return float(next(shares, 0.0))

    @property
    def checkpoints(self) -> list[Path]:
        """The checkpoints of the method's unfinished simulations."""
        folder = self.run.path / "checkpoint"
        return [*folder.glob(f"{self.name}.npz"), *folder.glob(f"{self.name}+*.npz")]

    @property
    def final_states(self) -> list[FinalState]:
        """The final states that a finished method has kept, which need not cover all seeds."""
        with files.blaming(self.run.path / "summary.json", "summary", advice=folders.DAMAGED):
            seeds = self.summary["seeds"]
            runs = self.summary.get("seed_groups", [run_of(seeds, self.summary)])
            names = [final_state_name(self.name, run["seeds"], seeds) for run in runs]
            last = self.run.metrics[self.name]["time_s"].shape[1] - 1
        paths = (self.run.path / f"{name}.npz" for name in names)
        states = (FinalState(path, run, last) for path, run in zip(paths, runs, strict=True))
        return [state for state in states if state.file.is_file()]

    @property
    def callback_effect(self) -> str:
        """What a callback has done to the run, such as "stopped", or an empty string."""
        return self.run.manifest.callback_effects.get(self.name, "")

    @property
    def search(self) -> dict[str, Any]:
        """The method's entry in ``tuning.json``, which is empty if the method was not tuned."""
        tuning = self.run.tuning
        return (tuning.get("unfinished", {}) | tuning.get("algorithms", {})).get(self.name, {})

    @property
    def label(self) -> str:
        """The key of the method in the call that has stored it."""
        return self.run.manifest.label_of(self.name)

    @property
    def reference(self) -> str:
        """The entry of a backup's method in the manifest's lists ``omitted`` and ``outdated``."""
        return f"{self.run.path.name}/{self.name}"

    def file(self, pattern: str) -> Path:
        """Return the path of one of the method's files. ``{}`` stands for its name."""
        return self.run.path / pattern.format(self.name)


def methods_of(run: FolderContents) -> list[StoredMethod]:
    """Return the methods of a folder for which anything has been computed."""
    with files.blaming(run.path, "DIR", "an intact run folder", "It is damaged: {error}."):
        methods = [StoredMethod(run, name) for name in run.manifest.identities or ()]
        return [
            method
            for method in methods
            if method.search.get("trials") or method.name in run.with_results or method.checkpoints
        ]


def readable_methods(path: Path) -> list[StoredMethod]:
    """Return the methods of a folder, or none if the folder is missing or damaged."""
    with unless_damaged():
        return methods_of(FolderContents(path))
    return []


def manifests_of(paths: Sequence[Path]) -> list[Manifest]:
    """Return the manifests of those folders that hold intact methods."""
    return [methods[0].run.manifest for methods in map(readable_methods, paths) if methods]


def methods_beside(path: Path) -> list[StoredMethod]:
    """Return the methods in a folder's backups, from the newest to the oldest."""
    return [method for backup in folders.backups_of(path) for method in readable_methods(backup)]


def methods_around(path: Path) -> list[StoredMethod]:
    """Return the further methods from which a call in a folder may take something.

    A backup shares files with its run folder, and an unfinished extension of format 1 has the
    shorter run in a subfolder.
    """
    root = folders.root_of(path)
    of_root = [] if root == path else [*readable_methods(root), *methods_beside(root)]
    own = readable_methods(path) if of_root else []
    copies = [
        method
        for method in of_root
        if any(method.run.name_of(each.run, each.name) == method.name for each in own)
        and method.run.path != path.resolve()
    ]
    return [*readable_methods(path / BEFORE_EXTENSION), *copies]
