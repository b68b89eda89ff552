"""The files that all methods of a run share: ``metrics.npz``, ``links.npz`` and ``summary.json``.

Rewriting them after each method would take time that grows with the square of the number of
methods. A method that finishes therefore writes its part to ``finished_NAME.npz``, and these files
are merged into the shared ones when the call ends. The functions here read both.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from decentral._internal import files
from decentral.errors import InvalidInput
from decentral.storage import folder as folders

METRICS = "metrics.npz"
LINKS = "links.npz"
SUMMARY = "summary.json"
PARTS = "finished_*.npz"

Arrays = dict[str, np.ndarray]


@dataclasses.dataclass
class Part:
    """What the shared files hold of one finished method, and its wall times."""

    metrics: Arrays
    links: Arrays
    summary: dict[str, Any]
    wall_s: dict[str, float]

    def write(self, folder: Path, name: str) -> None:
        """Store the part in a file of its own."""
        facts = folders.json_text({"summary": self.summary, "wall_s": self.wall_s})
        arrays = {"metrics": self.metrics, "links": self.links}
        arrays["facts"] = {"json": np.frombuffer(facts.encode(), np.uint8)}
        folders.write_arrays(folders.claim(folder, PARTS.replace("*", name)), _flat(arrays))

    @classmethod
    def read(cls, path: Path) -> Part:
        """Return the part in a file."""
        arrays = _grouped(folders.read_arrays(path, "metrics"))
        with files.blaming(path, "metrics", folders.INTACT, folders.DAMAGED):
            facts = json.loads(arrays["facts"]["json"].tobytes())
            metrics = _checked(arrays["metrics"], path)
            return cls(metrics, arrays.get("links", {}), dict(facts["summary"]), facts["wall_s"])


class SharedFiles:
    """The contents of a folder's shared files by method, each of which is read on first access."""

    def __init__(self, folder: Path, *, is_finished: bool = False) -> None:
        self._folder = folder
        self._is_finished = is_finished

    @cached_property
    def parts(self) -> dict[str, Part]:
        """The parts that have not been merged. They are read before any shared file."""
        parts = {}
        for path in () if self._is_finished else sorted(self._folder.glob(PARTS)):
            try:
                parts[path.stem.partition("_")[2]] = Part.read(path)
            except InvalidInput:
                if path.exists():  # Otherwise, a running call has just merged it.
                    raise
        return parts

    @cached_property
    def summaries(self) -> dict[str, dict[str, Any]]:
        """The entry in ``summary.json`` of each finished method."""
        parts = {name: part.summary for name, part in self.parts.items()}
        file = self._folder / SUMMARY
        stored = folders.read_json(file, "summary").get("algorithms", {}) if file.is_file() else {}
        return stored | parts

    @cached_property
    def metrics(self) -> dict[str, Arrays]:
        """The arrays ``(seeds, evaluations)`` of each method, by metric."""
        parts = {name: part.metrics for name, part in self.parts.items()}
        file = self._folder / METRICS
        if not self._is_finished and not file.is_file():
            return parts
        return _grouped(_checked(folders.read_arrays(file, "metrics"), file)) | parts

    @cached_property
    def links(self) -> dict[str, Arrays]:
        """The fields of ``LinkLoad`` for each method whose load is known."""
        parts = {name: part.links for name, part in self.parts.items() if part.links}
        file = self._folder / LINKS
        return _grouped(folders.read_arrays(file, "links") if file.is_file() else {}) | parts


def write_by_method(folder: Path, file_name: str, by_method: Mapping[str, Arrays]) -> None:
    """Write a file with the keys ``METHOD/NAME``, unless there are no arrays."""
    if arrays := _flat(by_method):
        folders.write_arrays(folders.claim(folder, file_name), arrays)


def _flat(groups: Mapping[str, Arrays]) -> Arrays:
    return {
        f"{group}/{name}": values
        for group, arrays in groups.items()
        for name, values in arrays.items()
    }


def _grouped(arrays: Arrays) -> dict[str, Arrays]:
    groups: dict[str, Arrays] = {}
    for key, values in arrays.items():
        group, _, name = key.partition("/")  # Only the name of a metric can have a slash.
        groups.setdefault(group, {})[name] = values
    return groups


def _checked(metrics: Arrays, path: Path) -> Arrays:
    for key, values in metrics.items():
        if values.ndim != 2 or not values.size or values.dtype.kind not in "fiu":
            reason = f"{key} has shape {values.shape} and type {values.dtype}"
            raise folders.damaged("metrics", path, reason)
    return metrics
