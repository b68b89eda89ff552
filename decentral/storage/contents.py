"""The files of a run folder, each of which is read on first use."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral._internal import files
from decentral._internal.metrics import require_recorded
from decentral.analysis.statistics import (
    final_metrics,
)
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

    def computation_of(self, algorithm: str) -> tuple | None:
        """Return what identifies a finished result under any name, or None if nothing does."""
        # No two computations have the same wall times, even if their code cannot be traced.
        wall_s = self.wall_s.get(algorithm)
        return (self.manifest.seeds, wall_s) if wall_s else None

    def copies_of(self, algorithm: str) -> Iterator[tuple[FolderContents, str]]:
        """Yield the folders that now have an algorithm's result, each with its name there.

        A later call moves a result into a backup, and a backup lacks the large files of a result
        that a later call has taken.
        """
        root = folders.root_of(self.path)
        if not self.has_changed():
            yield self, algorithm
            if root == self.path:
                return
        computation = self.computation_of(algorithm)
        for path in (root, *folders.backups_of(root)) if computation else ():
            with unless_damaged():
                other = FolderContents(path)
                for name in other.wall_s:
                    if other.computation_of(name) == computation:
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

        file = self.trace_file(algorithm)
        return Trace.load(file) if file.is_file() else None

    def trace_file(self, algorithm: str) -> Path:
        """Return the path of an algorithm's events, which several algorithms may share."""
        return self.path / f"trace_{self.manifest.trace.get(algorithm, algorithm)}.npz"
