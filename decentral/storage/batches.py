"""The batches in which a sweep has computed a stored method, also before the study has grown.

Only the run that was computed in a batch has ``merged_with``. A later run that takes the result
does not, so its *ancestors* are searched too: its donors and the other runs of its point.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from decentral.storage import folder as folders
from decentral.storage import sweep_record
from decentral.storage.formats import unless_damaged
from decentral.storage.methods import StoredMethod, readable_methods

Differ = Callable[[StoredMethod, StoredMethod], bool]


class StoredSweep:
    """The sweep around a run folder or its backup. Around any other folder, it has no runs."""

    def __init__(self, run_path: Path) -> None:
        self._runs = _without_backup(run_path).parent
        self._text = b""
        self._entries: Mapping[str, dict[str, Any]] = {}
        if self._runs.name == "runs" and sweep_record.is_sweep(self._runs.parent):
            self._text = (self._runs.parent / sweep_record.FILE).read_bytes()
            entries = _entries_of(self._runs.parent, self._text)
            self._entries = entries if _without_backup(run_path).name in entries else {}

    def may_vary(self, matters: Callable[[str, Any], Any]) -> bool:
        """Return whether the points may differ in a key and a value for which a test holds."""
        return not self._entries or _varies(self._runs.parent, self._text, matters)

    def may_differ_from_first(self, method: StoredMethod, differ: Differ) -> bool:
        """Return whether a seed of a finished method may stem from a batch whose first run differs.

        The answer is also true if the folders that could tell have been deleted.
        """
        # A batch keeps no final states, so a seed that has one was computed apart.
        seeds = set(method.extent.seeds).difference(*(each.seeds for each in method.final_states))
        if not seeds:
            return False
        ancestors = self._ancestors(_without_backup(method.run.path).name)
        donors = self._entries[ancestors[0]].get("donors", ()) if ancestors else ()
        if not all((self._runs / donor).is_dir() for donor in donors):
            return True
        # A run of a batch may only have taken the method, and then has its donor's wall time.
        by_wall_time: dict[Any, list[StoredMethod]] = {}
        for other in (method, *(each for run_id in ancestors for each in self._methods(run_id))):
            if other.run.manifest.merged_with and _may_have_supplied(other, method, seeds):
                by_wall_time.setdefault(_wall_s(other), []).append(other)
        origins = [
            other
            for copies in by_wall_time.values()
            for other in copies
            if _start(other) == min(map(_start, copies))
        ]
        if any(self._differs_from_first(origin, differ) for origin in origins):
            return True
        # The record forgets the donors of a replaced run, so only a missing state can show them.
        unexplained = seeds.difference(*(origin.extent.seeds for origin in origins))
        keeps_states = method.identity.settings.get("record.final", "none") in (None, "checkpoint")
        expects_states = keeps_states and "nonfinite" not in method.summary
        return bool(self._entries and unexplained and expects_states)

    def _ancestors(self, run_id: str) -> list[str]:
        found = [run_id] if self._entries else []
        for ancestor in found:  # The list grows meanwhile.
            if entry := self._entries.get(ancestor):
                related = dict.fromkeys([*entry.get("donors", ()), *entry["versions"]])
                found += [other for other in related if other not in found]
        return found

    def _methods(self, run_id: str) -> Iterator[StoredMethod]:
        """Yield the finished methods of a run, including those that it has replaced."""
        path = self._runs / run_id
        for folder in (path, *folders.backups_of(path)):
            yield from (method for method in readable_methods(folder) if method.is_finished)

    def _differs_from_first(self, method: StoredMethod, differ: Differ) -> bool:
        """Compare a method with each run that may have been the first to lack it in its batch."""
        run_id = _without_backup(method.run.path).name
        others = method.run.manifest.merged_with
        if not self._entries.keys() >= {run_id, *others}:
            return True
        position = self._entries[run_id]["position"]
        for other_id in others:
            if self._entries[other_id]["position"] > position:
                break
            versions = [each for each in self._methods(other_id) if each.name == method.name]
            # The runs that have computed a method together share its wall time.
            if computed := [each for each in versions if _wall_s(each) == _wall_s(method)]:
                return differ(method, computed[-1])
            if not versions or any(differ(method, each) for each in versions):
                return True
        return False


@functools.lru_cache(maxsize=1)
def _entries_of(folder: Path, text: bytes) -> dict[str, dict[str, Any]]:
    """Return a sweep's runs by id, each with the ``position`` and the ``versions`` of its point.

    ``text`` is the content of the record, which is thereby parsed once for all runs.
    """
    entries: dict[str, dict[str, Any]] = {}
    points: dict[str, dict[str, Any]] = {}
    with unless_damaged():
        record = sweep_record.read(folder)
        # Every call lists the points in the same order, which is also that of a batch.
        for run in (run for call in (record, *record["earlier"]) for run in call["runs"]):
            key = json.dumps(run["set"], sort_keys=True)
            point = points.setdefault(key, {"position": len(points), "versions": []})
            point["versions"].append(run["id"])
            entries.setdefault(run["id"], run | point)
    return entries


@functools.lru_cache(maxsize=4)
def _varies(folder: Path, text: bytes, matters: Callable[[str, Any], Any]) -> bool:
    """Search a sweep's points once for all runs, since loading would otherwise be quadratic."""
    points = [entry["set"] for entry in _entries_of(folder, text).values()]
    keys = set().union(*points)
    varied = {key for key in keys if len({repr(point.get(key)) for point in points}) > 1}
    return any(matters(key, point[key]) for point in points for key in varied & point.keys())


def _may_have_supplied(other: StoredMethod, method: StoredMethod, seeds: set[int]) -> bool:
    """Return whether a method may have taken one of some seeds from another one, or is that."""
    own, others = method.identity.settings, other.identity.settings
    names = [name for name in own if re.match(r"algorithm(?!\.numbers)|protocol", name)]
    is_same_method = all(others.get(name, own[name]) == own[name] for name in names)
    has_seeds = other.extent.stop == method.extent.stop and bool(seeds & set(other.extent.seeds))
    return is_same_method and has_seeds and _start(other) <= _start(method)


def _start(method: StoredMethod) -> str:
    return method.run.manifest.start or ""


def _wall_s(method: StoredMethod) -> float | None:
    return method.run.wall_s.get(method.name, {}).get("run")


def _without_backup(path: Path) -> Path:
    return folders.root_of(path.resolve())
