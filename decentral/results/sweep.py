"""Sweep folders: ``sweep.json`` says which runs a sweep has, ``runs/ID/`` holds each of them. Reading one costs no JAX."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from pathlib import Path
from typing import Any, NamedTuple, Self

from decentral import files
from decentral.config.grid import on_edge
from decentral.config.overrides import addressed, algorithm_names, algorithm_tables, changed
from decentral.engine.metrics import DECIDING, better_direction
from decentral.errors import InvalidInput, suggest
from decentral.results import folder as folders
from decentral.results.result import RunFolder

FILE = "sweep.json"
DECIDE = ("time_s_to_target", *DECIDING)
"""What makes a run the best: the first of these that all have."""


def is_sweep(directory: str | Path) -> bool:
    """Whether a folder holds a sweep."""
    return os.path.isfile(Path(directory) / FILE)


@dataclass(frozen=True)
class SweepRun:
    """One run of a sweep: its settings, and how it stands.

    Attributes:
        id: the first 12 hexadecimal digits of the SHA-256 of what its spec says.
        set: dotted key -> value: what it was asked for beside the sweep's spec.
        varied: dotted key -> value, of what differs between the runs of the sweep.
        tables: of its spec: the sweep's with ``set``.
        folder: where it lies, an ordinary run folder.
        status: ``"finished"``, ``"failed"``, or ``"missing"``: not there, or not finished.
        failure: ``{"message": ...}`` for a failed run, otherwise None.
    """

    id: str
    set: dict[str, Any]
    varied: dict[str, Any]
    tables: dict[str, Any] = field(repr=False)
    folder: Path
    status: str
    failure: dict[str, Any] | None = None

    @property
    def label(self) -> str:
        """What it has of its own, in words."""
        return ", ".join(f"{key} = {value}" for key, value in self.varied.items()) or self.id

    def varied_of(self, algorithm: str) -> dict[str, Any]:
        """What differs between the runs and concerns one algorithm; its own keys without their ``algorithm.NAME.``."""
        found: dict[str, Any] = {}
        for key, value in self.varied.items():
            if not key.startswith("algorithm."):
                found[key] = value
                continue
            owners, own = _owners(self.tables, key)
            if algorithm in owners:
                found[own] = _under(owners[algorithm], own)
        return found


class Best(NamedTuple):
    """The best of the runs that differ only in an algorithm's own settings.

    Attributes:
        run: the run.
        algorithm: its name.
        metric: what decided.
        edges: in words, where its settings are the smallest or largest numbers that were tried.
    """

    run: SweepRun
    algorithm: str
    metric: str
    edges: list[str]


@dataclass(frozen=True)
class Sweep:
    """A sweep as it lies in its folder. :func:`decentral.load` gives the results of its finished runs.

    Iterating over a sweep yields its runs. ``sweep[id]`` and ``sweep[0]`` select a run, and ``id in sweep`` tests for one.

    Attributes:
        folder: where.
        name: of its spec.
        source: the tables of its spec.
        search: ``"grid"``, ``"list"`` or ``"random"``, the last that was asked for.
        provenance: of the first start: versions, commit, command line.
        runs: all of them, in the order in which they were asked for.
    """

    folder: Path
    name: str
    source: dict[str, Any] = field(repr=False)
    search: str
    provenance: dict[str, Any] = field(repr=False)
    runs: tuple[SweepRun, ...] = field(repr=False)

    @classmethod
    def load(cls, directory: str | Path) -> Self:
        """Read a sweep's folder; of its runs only how they stand.

        Raises:
            InvalidInput: there is no sweep, or it is damaged.
        """
        folder = Path(directory)
        record = read(folder)
        with files.blaming(folder / FILE, "sweep", advice=folders.DAMAGED):
            given = [changed(record["source"], run["set"]) for run in record["runs"]]
            keys = dict.fromkeys(key for run in record["runs"] for key in run["set"])
            columns = {key: [value_at(tables, key) for tables in given] for key in keys}
            columns = {key: column for key, column in columns.items() if any(v != column[0] for v in column)}
            runs = []
            for place, (run, tables) in enumerate(zip(record["runs"], given, strict=True)):
                varied = {key: column[place] for key, column in columns.items()}
                where = folder / "runs" / run["id"]
                runs.append(SweepRun(run["id"], run["set"], varied, tables, where, *status_of(where)))
            return cls(
                folder, record["name"], record["source"], record["search"], record["provenance"], tuple(runs)
            )

    def __len__(self) -> int:
        return len(self.runs)

    def __iter__(self) -> Iterator[SweepRun]:
        return iter(self.runs)

    def __contains__(self, item: object) -> bool:
        return any(item in (run.id, run) for run in self.runs)

    def __getitem__(self, key: str | int) -> SweepRun:
        """Return the run with this id, or at this position."""
        if not isinstance(key, str):
            return self.runs[key]
        by_id = {run.id: run for run in self.runs}
        if key not in by_id:
            raise KeyError(f"{key}. {suggest(key, by_id)}")
        return by_id[key]

    def having(self, status: str) -> list[SweepRun]:
        """The runs that are ``"finished"``, ``"failed"`` or ``"missing"``."""
        return [run for run in self.runs if run.status == status]

    def diverged(self) -> list[SweepRun]:
        """Return the finished runs in which the error of some algorithm grew by orders of magnitude."""
        return [
            run
            for run in self.having("finished")
            if any(
                entry.get("diverged_seeds") for entry in RunFolder(run.folder).summary["algorithms"].values()
            )
        ]

    def best(self) -> list[Best]:
        """Of what varies inside an algorithm, the best; what else varies makes other tasks, among which nothing is best.

        By the time to the target where there is one, or else suboptimality, loss or test accuracy. An algorithm that diverged
        in some seed is never the best.
        """
        found: list[
            tuple[SweepRun, str, dict[str, float | None]]
        ] = []  # run, algorithm, metric -> final mean
        for run in self.having("finished"):
            for name, entry in RunFolder(run.folder).summary["algorithms"].items():
                if entry.get("diverged_seeds"):  # It may have reached the target before it diverged.
                    continue
                means = {metric: final["mean"] for metric, final in entry["final"].items()}
                # Times to a level of each run's own say nothing beside each other.
                if entry.get("to_target") and "target" in run.tables.get("record", {}):
                    means["time_s_to_target"] = entry["to_target"]["time_s"]["mean"]
                found.append((run, name, means))
        metric = next((one for one in DECIDE if all(one in means for *_, means in found)), None)
        if metric is None or all(_task(run) == run.varied for run in self.runs):
            return []
        tasks: dict[tuple[str, str], list[tuple[float, SweepRun]]] = {}
        side = 1 if better_direction(metric) == "below" else -1
        for run, name, means in found:
            if (mean := means[metric]) is not None:
                task = json.dumps(_task(run), default=str)
                tasks.setdefault((name, task), []).append((side * mean, run))
        best = []
        for (name, _), tried in tasks.items():
            _, run = min(tried, key=lambda one: one[0])
            best.append(Best(run, name, metric, _edges(run, name, [other for _, other in tried])))
        return best


def _edges(best: SweepRun, algorithm: str, tried: Sequence[SweepRun]) -> list[str]:
    own = {key: value for key, value in best.varied_of(algorithm).items() if key not in best.varied}
    values = {key: [run.varied_of(algorithm).get(key) for run in tried] for key in own}
    task = ", ".join(f"{key} = {value}" for key, value in _task(best).items())
    where = f"{algorithm} at {task}" if task else algorithm
    return [
        f"{where}: the best {key}, {own[key]:g}, is the {end} that was tried"
        for key, end in on_edge(values, own).items()
    ]


def _task(run: SweepRun) -> dict[str, Any]:
    """What varies outside the algorithms."""
    return {key: value for key, value in run.varied.items() if not key.startswith("algorithm.")}


def read(folder: Path) -> dict[str, Any]:
    """The contents of ``sweep.json``.

    Raises:
        InvalidInput: there is none, or it is damaged.
    """
    if not is_sweep(folder):
        advice = "decentral sweep SPEC makes one."
        raise InvalidInput("DIR", str(folder), f"a sweep folder (one with a {FILE})", advice)
    record = folders.read_json(folder / FILE, "sweep")
    kinds = {"name": str, "source": dict, "search": str, "provenance": dict, "runs": list}
    with files.blaming(folder / FILE, "sweep", advice=folders.DAMAGED):
        for key, kind in kinds.items():
            if not isinstance(record[key], kind):
                raise ValueError(f"{key} is {record[key]!r}")
        for run in record["runs"]:
            sound = isinstance(run["set"], dict) and type(run["group"]) is int
            if not sound or not re.fullmatch("[0-9a-f]+", run["id"]):  # which names a folder
                raise ValueError(f"a run is {run!r}")
    return record


def status_of(folder: Path) -> tuple[str, dict[str, Any] | None]:
    """``status`` and ``failure`` of a run, as in :class:`SweepRun`.

    Raises:
        InvalidInput: its manifest is damaged, or its folder is a link to another place.
    """
    if not (folders.no_link(folder) / "manifest.json").is_file():
        return "missing", None
    manifest = folders.read_manifest(folder)
    if manifest.get("status") == "failed":
        return "failed", {"message": manifest.get("error")}
    return "finished" if manifest.get("status") == "finished" else "missing", None


def value_at(tables: Mapping[str, Any], key: str) -> Any:
    """What a spec's tables say under a dotted key; None where they say nothing, or two algorithms say two things."""
    places: Sequence[Any] = [tables]
    if key.startswith("algorithm."):
        owners, key = _owners(tables, key)
        places = list(owners.values())
    found = [_under(place, key) for place in places]
    return found[0] if found and all(value == found[0] for value in found) else None


def _owners(tables: Mapping[str, Any], key: str) -> tuple[dict[str, dict[str, Any]], str]:
    """Name -> table of the algorithms that a key ``algorithm.X`` or ``algorithm.NAME.X`` speaks of, and X."""
    names = algorithm_names(tables)
    whose, own = addressed(key.removeprefix("algorithm."), names, key, None)
    first, _, deeper = own.partition(".")
    # A first part that is not among an algorithm's tables may be the name of an algorithm that only other runs have.
    pairs = zip(names, algorithm_tables(tables), strict=True)
    return {name: table for name, table in pairs if name in whose and (not deeper or first in table)}, own


def _under(table: Any, key: str) -> Any:
    return reduce(lambda at, part: at.get(part) if isinstance(at, Mapping) else None, key.split("."), table)
