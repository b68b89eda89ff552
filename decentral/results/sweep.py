"""Sweep folders, in which ``sweep.json`` lists the runs and ``runs/ID/`` stores each run. Reading one does not import JAX."""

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
from decentral.errors import InvalidInput, suggest
from decentral.metrics import DECIDING, better_direction
from decentral.results import folder as folders
from decentral.results.result import RunFolder

FILE = "sweep.json"
DECIDE = ("time_s_to_target", *DECIDING)
"""The metrics by which the runs of a sweep can be ranked. The first one that all runs have is used."""


def is_sweep(directory: str | Path) -> bool:
    """Return whether a folder holds a sweep."""
    return os.path.isfile(Path(directory) / FILE)


@dataclass(frozen=True)
class SweepRun:
    """The settings and the status of one run of a sweep.

    Attributes:
        id: The first 12 hexadecimal digits of the SHA-256 hash of the run's spec (its configuration).
        set: The values, by dotted key, that this run overrides in the spec of the sweep.
        varied: This run's values, by dotted key, of the settings that differ between the runs of the sweep.
        tables: The run's complete spec as a dictionary. It is the spec of the sweep with the values of ``set`` applied.
        folder: The run folder.
        status: ``"finished"``, ``"failed"``, or ``"missing"`` for a run that has not started or has not finished.
        failure: ``{"message": ...}`` for a failed run, and None otherwise.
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
        """The varied settings of the run as text, such as ``"topology.n = 16"``, or its id if none vary."""
        return ", ".join(f"{key} = {value}" for key, value in self.varied.items()) or self.id

    def varied_of(self, algorithm: str) -> dict[str, Any]:
        """Return this run's values of the swept settings that affect one algorithm, by dotted key.

        Settings of other algorithms are left out, and the algorithm's own keys lose their prefix ``algorithm.NAME.``.
        """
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
    """The run of a sweep in which one algorithm did best.

    Only runs that differ in nothing but the algorithms' settings compete with each other. A sweep over step sizes and
    topologies thus has one best run per algorithm and topology.

    Attributes:
        run: The best run.
        algorithm: The name of the algorithm.
        metric: The metric by which the runs were ranked.
        edges: Warnings that the search range may be too narrow. There is one for each setting whose best value is the smallest or
            the largest that was tried.
    """

    run: SweepRun
    algorithm: str
    metric: str
    edges: list[str]


@dataclass(frozen=True)
class Sweep:
    """The runs of a sweep (one experiment repeated with many settings) and their status.

    To get the results of the finished runs, pass the sweep's folder to :func:`decentral.load`.

    Iterating over a sweep yields its runs. ``sweep[id]`` and ``sweep[0]`` select a run, and ``id in sweep`` tests for one.

    Attributes:
        folder: The sweep folder.
        name: The name of the experiment.
        source: The base configuration (spec) of the experiment, as a dictionary. Each run overrides some of its settings.
        search: The way in which the settings of the runs were chosen: ``"grid"``, ``"list"`` or ``"random"``. If runs were added
            to the sweep later, it describes the latest addition.
        provenance: The package versions, the commit and the command line with which the sweep was first started.
        runs: All runs, in the order in which they were requested.
    """

    folder: Path
    name: str
    source: dict[str, Any] = field(repr=False)
    search: str
    provenance: dict[str, Any] = field(repr=False)
    runs: tuple[SweepRun, ...] = field(repr=False)

    @classmethod
    def load(cls, directory: str | Path) -> Self:
        """Read a sweep folder and the status of each of its runs, without reading their results.

        Args:
            directory: The path of the sweep folder, which contains ``sweep.json``.

        Raises:
            InvalidInput: The folder holds no sweep, or it is damaged.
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
        """Return the runs whose status is ``status``, which is ``"finished"``, ``"failed"`` or ``"missing"``."""
        return [run for run in self.runs if run.status == status]

    def diverged(self) -> list[SweepRun]:
        """Return the finished runs in which the loss or another error metric of some algorithm grew by orders of magnitude."""
        return [
            run
            for run in self.having("finished")
            if any(
                entry.get("diverged_seeds") for entry in RunFolder(run.folder).summary["algorithms"].values()
            )
        ]

    def best(self) -> list[Best]:
        """Return a list of the runs with the best algorithm settings, such as the best learning rate.

        Runs compete only if they differ in nothing but algorithm settings. For example, a sweep over learning rates and
        topologies gives one entry per algorithm and topology. Each entry has the attributes ``run``, ``algorithm`` (its name) and
        ``metric`` (the name of the ranking metric). The list is empty if the sweep varies no algorithm setting.

        The runs are ranked by the first of these metrics that all of them have:

        1. The time to reach the target, if the experiment sets ``record.target``.
        2. The final suboptimality.
        3. The final validation loss.
        4. The final loss.
        5. The final validation accuracy.

        A run in which the algorithm diverged for some seed is never the best.
        """
        # Each item is a run, the name of an algorithm, and the final mean of each metric.
        found: list[tuple[SweepRun, str, dict[str, float | None]]] = []
        for run in self.having("finished"):
            for name, entry in RunFolder(run.folder).summary["algorithms"].items():
                if entry.get("diverged_seeds"):  # It may have reached the target before it diverged.
                    continue
                means = {metric: final["mean"] for metric, final in entry["final"].items()}
                # Without record.target, each run chooses its own target, so the times are not comparable.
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
    """Return the settings that define which task a run of a sweep solves, such as its topology.

    They are all the settings that the sweep varies, except those of the algorithms.
    """
    return {key: value for key, value in run.varied.items() if not key.startswith("algorithm.")}


def read(folder: Path) -> dict[str, Any]:
    """Return the contents of a folder's ``sweep.json``.

    Raises:
        InvalidInput: The file is missing or damaged.
    """
    if not is_sweep(folder):
        advice = "The command decentral sweep SPEC creates one."
        raise InvalidInput("DIR", str(folder), f"a sweep folder (one with a {FILE})", advice)
    record = folders.read_json(folder / FILE, "sweep")
    kinds = {"name": str, "source": dict, "search": str, "provenance": dict, "runs": list}
    with files.blaming(folder / FILE, "sweep", advice=folders.DAMAGED):
        for key, kind in kinds.items():
            if not isinstance(record[key], kind):
                raise ValueError(f"{key} is {record[key]!r}")
        for run in record["runs"]:
            sound = isinstance(run["set"], dict) and type(run["group"]) is int
            if not sound or not re.fullmatch("[0-9a-f]+", run["id"]):  # The id becomes a path.
                raise ValueError(f"a run is {run!r}")
    return record


def status_of(folder: Path) -> tuple[str, dict[str, Any] | None]:
    """Return the status of one run of a sweep, and its error message if it has failed.

    Returns:
        The status ``"finished"``, ``"failed"`` or ``"missing"`` (not started or not finished), and ``{"message": ...}`` for a
        failed run or None otherwise.

    Raises:
        InvalidInput: The manifest is damaged, or the folder is a symbolic link.
    """
    if not (folders.no_link(folder) / "manifest.json").is_file():
        return "missing", None
    manifest = folders.read_manifest(folder)
    if manifest.get("status") == "failed":
        return "failed", {"message": manifest.get("error")}
    return "finished" if manifest.get("status") == "finished" else "missing", None


def value_at(tables: Mapping[str, Any], key: str) -> Any:
    """Return the value of a dotted key, such as ``"topology.n"``, in a spec (an experiment's configuration).

    None is returned if the key is unset, or if it applies to several algorithms that have different values.
    """
    places: Sequence[Any] = [tables]
    if key.startswith("algorithm."):
        owners, key = _owners(tables, key)
        places = list(owners.values())
    found = [_under(place, key) for place in places]
    return found[0] if found and all(value == found[0] for value in found) else None


def _owners(tables: Mapping[str, Any], key: str) -> tuple[dict[str, dict[str, Any]], str]:
    """Find the algorithms of an experiment that a swept setting applies to.

    Args:
        tables: The experiment's configuration (spec), as a dictionary.
        key: The dotted key of the setting. It is ``algorithm.SETTING``, or ``algorithm.NAME.SETTING`` for one named algorithm.

    Returns:
        A dictionary from the name of each matching algorithm to its settings, and the part ``SETTING`` of the key.
    """
    names = algorithm_names(tables)
    selected, own = addressed(key.removeprefix("algorithm."), names, key, None)
    first, _, deeper = own.partition(".")
    # A first part that is not among an algorithm's tables may be the name of an algorithm that only other runs have.
    pairs = zip(names, algorithm_tables(tables), strict=True)
    return {name: table for name, table in pairs if name in selected and (not deeper or first in table)}, own


def _under(table: Any, key: str) -> Any:
    return reduce(lambda at, part: at.get(part) if isinstance(at, Mapping) else None, key.split("."), table)
