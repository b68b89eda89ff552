"""The runs that a sweep's earlier calls have left, and what they can do for the runs of a new call.

A run's id covers its whole spec. With other seeds, another stop or an edited method, a point of the
sweep therefore gets a new run. That run takes what it can from its *donors*, and the replaced run
moves to the list ``earlier`` of ``sweep.json``.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

from decentral._internal import files
from decentral._internal.config.grid import Point
from decentral._internal.config.overrides import algorithm_names, algorithm_tables, changed
from decentral.experiment.study.identity.input_files import with_paths_from_here
from decentral.storage import folder as folders
from decentral.storage.formats import with_old_defaults
from decentral.storage.methods import manifests_of
from decentral.storage.sweep_record import FILE, read, status_of

MAY_CHANGE = ("name", "import", "seed", "seeds", "stop", "record", "algorithm", "protocol", "tune")
"""The keys in which the specs of a sweep's calls may differ. The others change only by points."""


def current_record(folder: Path) -> dict[str, Any]:
    """Return a sweep's record, whose specs mean here and now what they meant when it was stored."""
    record = read(folder)
    here = partial(with_paths_from_here, folder=folder, directory=record.get("working_directory"))
    calls = []
    with files.blaming(folder / FILE, "sweep", advice=folders.DAMAGED):
        for call in (record, *record["earlier"]):
            runs = [run | {"set": here(run["set"])} for run in call["runs"]]
            call = {"source": here(call["source"]), "runs": runs}
            calls.append(with_old_defaults(call, record.get("revision", 0)))
    return record | calls[0] | {"earlier": calls[1:]}


class StoredRun(NamedTuple):
    """A run's entry in ``sweep.json``, and its whole spec."""

    entry: dict[str, Any]
    tables: dict[str, Any]


class SweepHistory:
    """The runs in a sweep's record, which is None for a new sweep.

    Attributes:
        runs: The runs by id, with the listed ones first and the others from new to old.
    """

    def __init__(self, folder: Path, record: Mapping[str, Any] | None) -> None:
        self._folder = folder
        self._calls = [record, *record["earlier"]] if record else []
        self.listed: list[dict[str, Any]] = record["runs"] if record else []
        self.runs = {
            entry["id"]: StoredRun(entry, changed(call["source"], entry["set"]))
            for call in self._calls
            for entry in call["runs"]
        }
        self._by_point: dict[str, list[str]] = {}
        for run_id, run in self.runs.items():
            self._by_point.setdefault(key_of(run.entry["set"]), []).append(run_id)

    @property
    def points(self) -> list[Point]:
        """The distinct points of all runs."""
        return [self.runs[ids[0]].entry["set"] for ids in self._by_point.values()]

    def folder_of(self, run_id: str) -> Path:
        """Return the folder of a run, which need not exist."""
        return self._folder / "runs" / run_id

    def has_source(self, tables: Mapping[str, Any]) -> bool:
        """Return whether the latest call had this spec."""
        return key_of(self._calls[0]["source"]) == key_of(tables)

    def versions(self, point: Point) -> list[str]:
        """Return the ids of the runs of a point that have a folder, from new to old."""
        ids = self._by_point.get(key_of(point), ())
        return [run_id for run_id in ids if self.folder_of(run_id).is_dir()]

    def is_finished(self, run_id: str) -> bool:
        """Return whether a run has finished."""
        return status_of(self.folder_of(run_id))[0] == "finished"

    @cached_property
    def _by_method(self) -> dict[str, dict[str, str]]:
        """The id of one finished run for each method, and for each of its seeds and stops."""
        index: dict[str, dict[str, str]] = {}
        for run_id, run in self.runs.items():
            if self.is_finished(run_id):
                extent = _extent_key(run.tables)
                for method in method_keys(run.tables).values():
                    index.setdefault(method, {}).setdefault(extent, run_id)
        return index

    def donors(self, point: Point, tables: Mapping[str, Any]) -> list[str]:
        """Return the ids of the runs that may have work for a point with this whole spec."""
        of_methods = [self._by_method.get(key, {}).values() for key in method_keys(tables).values()]
        donors = [*self.versions(point), *(run_id for ids in of_methods for run_id in ids)]
        return list(dict.fromkeys(donors + (self._with_tuning_seeds if "tune" in tables else [])))

    @cached_property
    def _with_tuning_seeds(self) -> list[str]:
        """The id of one run that passes on the tuning seeds of an older format, if there is one."""
        for run_id in self.runs:
            if any(each.inherited_tuning_seeds for each in manifests_of([self.folder_of(run_id)])):
                return [run_id]
        return []

    def situation(self, entry: Mapping[str, Any], tables: Mapping[str, Any]) -> str:
        """Return a key that runs share if their specs show that they reuse the same work."""
        extents = {
            name: [*self._by_method.get(key, ())] for name, key in method_keys(tables).items()
        }
        versions = [_extent_key(self.runs[run_id].tables) for run_id in self.versions(entry["set"])]
        # Only the methods whose code and input files are unedited have a stand-in.
        unedited = entry.get("stand_in", {}).get("methods")
        return key_of([_extent_key(tables), versions, unedited, extents])

    def unchanged_methods(self, run_id: str, tables: Mapping[str, Any]) -> list[str]:
        """Return the methods of a run that a spec has too, apart from the seeds and the stop."""
        stored = self.runs[run_id].tables
        earlier, now = (
            key_of([{**each.get("tune", {}), "stop": None}, each.get("record")])
            for each in (stored, tables)
        )
        if earlier != now:
            return []
        return [
            name
            for name, key in method_keys(tables).items()
            if method_keys(stored).get(name) == key
        ]

    def earlier(self, listed_ids: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield the items of ``earlier``, which has the stored runs that are not listed."""
        for call in self._calls:
            runs = [
                {key: entry[key] for key in ("id", "set", "group", "donors") if key in entry}
                for entry in call["runs"]
                if entry["id"] not in listed_ids and self.folder_of(entry["id"]).is_dir()
            ]
            if runs:
                yield {"source": call["source"], "runs": runs}


def _extent_key(tables: Mapping[str, Any]) -> str:
    return key_of([tables.get(key) for key in ("seed", "seeds", "stop", "record", "tune")])


def method_keys(tables: Mapping[str, Any]) -> dict[str, str]:
    """Describe each method of a spec, without its name, its seeds, stop, record and search."""
    shared = {key: table for key, table in tables.items() if key not in MAY_CHANGE}
    return {
        name: key_of([shared, tables.get("protocol"), table | {"name": None}])
        for name, table in zip(algorithm_names(tables), algorithm_tables(tables), strict=True)
    }


def key_of(value: Any) -> str:
    """Return a text that is equal for equal settings."""
    return json.dumps(value, sort_keys=True, default=str)
