"""The record ``sweep.json`` of a sweep folder, and the status of the runs that it lists.

In ``sweep.json``, ``source`` is the base spec. Each run has an ``id``, the number of the ``group``
with which it is computed, and under ``set`` its changes to the base spec by dotted key. An
unfinished run may have ``donors``, the ids of runs whose work it reuses, and a ``stand_in``, whose
``methods`` are loaded in its place. ``earlier`` has the ``source`` and the replaced ``runs`` of
earlier calls. The specs are read as they were stored, and ``formats.with_old_defaults`` migrates
them.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from decentral._internal import files
from decentral.errors import InvalidInput
from decentral.storage import folder as folders
from decentral.storage import formats
from decentral.storage.manifest import Manifest
from decentral.storage.writer import RunWriter, Warnings

FILE = "sweep.json"


def is_sweep(directory: str | Path) -> bool:
    """Return whether a folder holds a sweep."""
    return os.path.isfile(Path(directory) / FILE)


def is_unused(folder: Path) -> bool:
    """Return whether a path is free, or has only what a sweep creates before its record."""
    before_record = ("runs", "jobs", "checkpoint", "checkpoint/lock", files.TEMPORARY)
    return not os.path.exists(folder) or (
        folder.is_dir()
        and all(
            folders.matches(path.relative_to(folder).as_posix(), before_record)
            for path in folder.rglob("*")
        )
    )


def read(folder: Path) -> dict[str, Any]:
    """Return the contents of a folder's ``sweep.json``."""
    if not is_sweep(folder):
        advice = "The command decentral sweep SPEC creates one."
        raise InvalidInput("DIR", str(folder), f"a sweep folder (one with a {FILE})", advice)
    record = folders.read_json(folder / FILE, "sweep")
    formats.require_known(record, folder / FILE)
    expected_types = {"name": str, "source": dict, "search": str, "provenance": dict, "runs": list}
    # Errors in this block, including missing keys, are reported as a damaged file.
    with files.blaming(folder / FILE, "sweep", advice=folders.DAMAGED):
        for key, expected_type in expected_types.items():
            if not isinstance(record[key], expected_type):
                raise ValueError(f"{key} is {record[key]!r}")
        record = formats.current_sweep(record)
        for call in (record, *record["earlier"]):
            for run in call["runs"]:
                stand_in = run.get("stand_in", {"id": run["id"], "methods": []})
                # The ids become paths.
                ids = [run["id"], stand_in["id"], *run.get("donors", ())]
                types = map(type, (call["source"], run["set"], run["group"], stand_in["methods"]))
                has_valid_ids = all(re.fullmatch("[0-9a-f]+", run_id) for run_id in ids)
                if [*types] != [dict, dict, int, list] or not has_valid_ids:
                    raise ValueError(f"a run is {run!r}")
    return record


def status_of(folder: Path) -> tuple[str, dict[str, Any] | None]:
    """Return the ``status`` and the ``failure`` of a run, as in ``SweepRun``."""
    if not (folders.no_link(folder) / folders.MANIFEST).is_file():
        return "missing", None
    manifest = Manifest.read(folder)
    if manifest.status == "failed":
        return "failed", {"message": manifest.error}
    if manifest.status == "finished" and not manifest.needs_update:
        return "finished", None
    return "missing", None


def write_failure(folder: Path, message: str, new: Manifest, warnings: Warnings) -> None:
    """Mark a run as failed, and keep its files. If it has no manifest, it gets the ``new`` one."""
    try:
        writer = RunWriter(folder, Manifest.read(folder))
    except InvalidInput:
        folders.create(folder, new.name, new.as_json(), overwrite=True)
        folders.tidy(folder)
        writer = RunWriter(folder, new, warnings)
    writer.end("failed", message)


def reopen(folder: Path, status: str) -> None:
    """Let a run that has ended count as missing, because a task takes up only such runs."""
    changes = {"status": "interrupted"} if status == "failed" else {"needs_update": True}
    RunWriter(folder, Manifest.read(folder)).update(**changes)


def add_warning(folder: Path, message: str) -> None:
    """Store a warning in a run's manifest, from which the sweep's main process will show it."""
    RunWriter(folder, Manifest.read(folder), {message: "other"}).update()
