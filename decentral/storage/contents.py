"""The files of a run folder, each of which is read on first use."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral._internal import files
from decentral._internal.metrics import HELD_OUT, require_recorded
from decentral.analysis.statistics import (
    final_metrics,
)
from decentral.errors import NotHeld
from decentral.storage import folder as folders
from decentral.storage.formats import unless_damaged
from decentral.storage.manifest import Manifest
from decentral.storage.shared_files import SharedFiles

if TYPE_CHECKING:
    from decentral.trace.trace import Trace


class FolderContents:
    """A run folder whose files are read on first access.

    An unfinished run may lack some of the files.
    """

    def __init__(self, path: str | os.PathLike) -> None:
        self.path: Path = folders.require_run(path)

    @cached_property
    def manifest(self) -> Manifest:
        """The contents of ``manifest.json``: the provenance and the status of the run."""
        return Manifest.read(self.path)

    @cached_property
    def shared(self) -> SharedFiles:
        """The metrics, the link loads and the summaries of the algorithms."""
        return SharedFiles(self.path, is_finished=self.finished)

    @property
    def wall_s(self) -> dict[str, dict[str, float]]:
        """The wall time of each algorithm's stages, in seconds."""
        parts = self.shared.parts
        return self.manifest.wall_s | {name: part.wall_s for name, part in parts.items()}

    @property
    def name(self) -> str:
        """The name of the run, or that of its folder if the manifest has none."""
        return self.manifest.name or self.path.name

    @property
    def finished(self) -> bool:
        """Whether the run has finished successfully."""
        return self.manifest.status == "finished"

    @property
    def finished_algorithms(self) -> dict[str, Any]:
        """The entries in ``summary.json`` of the algorithms that have finished, by name."""
        return self.shared.summaries

    def title_of(self, algorithm: str) -> str:
        """Return the user's label of an algorithm, given the name that its files use."""
        return self.manifest.title_of(algorithm)

    def has_changed(self) -> bool:
        """Return whether another call has taken over the folder since this object first read it."""
        earlier = self.manifest
        if not (self.path / folders.MANIFEST).is_file():
            return False
        now = Manifest.read(self.path)
        if self.finished:
            return now != earlier
        return (now.start, now.identities) != (earlier.start, earlier.identities)

    def name_of(self, other: FolderContents, algorithm: str) -> str | None:
        """Return the name under which this folder has another folder's result, if it has it."""
        # Wall times tell apart even code that cannot be traced, but the runs of a batch share them.
        wall_s = other.wall_s.get(algorithm)
        names = [name for name, own in self.wall_s.items() if wall_s and own == wall_s]
        for name in names if self.manifest.seeds == other.manifest.seeds else ():
            if self._last_values(name) == other._last_values(algorithm):
                return name
        return None

    def _last_values(self, algorithm: str) -> dict[str, bytes]:
        # The scores on held-out data may have been derived again.
        metrics = self.metrics.get(algorithm, {}).items()
        return {key: x[:, -1].tobytes() for key, x in metrics if not key.startswith(HELD_OUT)}

    def locate(
        self, algorithm: str, file: Callable[[FolderContents, str], Path] | None = None
    ) -> tuple[FolderContents, str]:
        """Return the folder that now has an algorithm's result, and the result's name there.

        A later call moves a result into a backup, and a backup lacks the large files of a result
        that a later call has taken. A folder that has the given ``file`` is therefore preferred.

        Raises:
            NotHeld: A later call has replaced the result, and no backup has it.
        """
        first = None
        for copy in self._copies_of(algorithm):
            if file is None or file(*copy).is_file():
                return copy
            first = first or copy
        if first is None:
            raise NotHeld(
                f"{self.path} has been extended or overwritten since it was loaded, and its "
                "backups no longer have this result. Load it again."
            )
        return first

    def _copies_of(self, algorithm: str) -> Iterator[tuple[FolderContents, str]]:
        root = folders.root_of(self.path)
        if not self.has_changed():
            yield self, algorithm
            if root == self.path:
                return
        for path in (root, *folders.backups_of(root)):
            with unless_damaged():
                other = FolderContents(path)
                if name := other.name_of(self, algorithm):
                    yield other, name

    @property
    def diverged(self) -> bool:
        """Whether a state became NaN or infinite, which ends only a live run."""
        has_ended = self.manifest.status == "failed" and self.manifest.diverged
        return has_ended or any("nonfinite" in entry for entry in self.finished_algorithms.values())

    @cached_property
    def spec_text(self) -> str:
        """The text of ``spec.toml``, or an empty string if the file is missing."""
        return folders.read_spec(self.path)

    @cached_property
    def spec(self) -> dict[str, Any]:
        """The tables of ``spec.toml``, which are empty if the file is missing."""
        return files.read_toml(self.path / "spec.toml", "spec.toml") if self.spec_text else {}

    @cached_property
    def tuning(self) -> dict[str, Any]:
        """The contents of ``tuning.json``, or an empty dictionary if the run was not tuned."""
        file = self.path / "tuning.json"
        return folders.read_json(file, "tuning") if file.is_file() else {}

    @cached_property
    def metrics(self) -> dict[str, dict[str, np.ndarray]]:
        """The arrays ``(seeds, evaluations)`` by algorithm, in the spec's order, and by metric."""
        by_algorithm = self.shared.metrics
        order = [
            *(name for name in self.manifest.trace if name in by_algorithm),
            *by_algorithm,
        ]
        return {name: by_algorithm[name] for name in dict.fromkeys(order)}

    @property
    def algorithms(self) -> list[str]:
        """The names of the algorithms that have recorded metrics, in the order of the spec."""
        return list(self.metrics)

    @cached_property
    def with_results(self) -> list[str]:
        """The names of the algorithms that have a result so far, in the order of the summary."""
        with files.blaming(self.path / "summary.json", "summary", advice=folders.DAMAGED):
            entries = self.summary["algorithms"].items()
            return [name for name, entry in entries if entry["final"] and name in self.metrics]

    def metric(self, algorithm: str, name: str) -> np.ndarray:
        """Return one metric of one algorithm, as an array of shape ``(seeds, evaluations)``."""
        recorded = {
            f"{owner}/{key}": values
            for owner, metrics in self.metrics.items()
            for key, values in metrics.items()
        }
        return recorded[require_recorded("metric", f"{algorithm}/{name}", recorded)]

    @cached_property
    def summary(self) -> dict[str, Any]:
        """The contents of ``summary.json``, including each algorithm's final metrics.

        For an algorithm that has not finished, the entry is derived from the metrics
        recorded so far.
        """
        if self.finished:
            return folders.read_json(self.path / "summary.json", "summary")
        finished = self.finished_algorithms  # Reading these first makes their metrics complete.
        seeds = self.manifest.seeds
        entries = {
            name: {"seeds": seeds, "final": final_metrics(metrics)}
            for name, metrics in self.metrics.items()
        }
        entries |= finished
        return {
            "name": self.name,
            "seeds": seeds,
            "paired": self.manifest.paired,
            "algorithms": entries,
        }

    def trace(self, algorithm: str) -> Trace | None:
        """Return the events on which an algorithm ran, or None if they were not kept."""
        from decentral.trace.trace import Trace

        file = FolderContents.trace_file(*self.locate(algorithm, FolderContents.trace_file))
        return Trace.load(file) if file.is_file() else None

    def trace_file(self, algorithm: str) -> Path:
        """Return the path of an algorithm's events, which several algorithms may share."""
        return self.path / f"trace_{self.manifest.trace.get(algorithm, algorithm)}.npz"
