"""The planning of a sweep: which runs it has, which are missing, and which are computed together.

A *point* holds the settings of one run by dotted key. A *group* is a set of runs that one task computes.
"""

from __future__ import annotations

import json
import os
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import jax

from decentral import ranks
from decentral.analysis.tables import comparison_table
from decentral.cluster import MeasuredTime
from decentral.config.grid import Point, points_of
from decentral.config.overrides import changed, check_not_tuned, read_tables
from decentral.errors import WARNING_KINDS, Conflict, InvalidInput, InvalidInputs, without_numbers
from decentral.results.provenance import provenance
from decentral.results.sweep import is_sweep, read, status_of
from decentral.results.writer import keeping_warnings
from decentral.runner.batch import precision
from decentral.simulation.memory import Size
from decentral.spec.build import Shared, build_setups
from decentral.spec.hashing import source_hash
from decentral.spec.spec import Spec, validate

ID_DIGITS = 12
GROUP_RUNS = 16
"""The maximum number of runs in a group. It limits the work that is lost if a process dies and that cannot be parallelized."""
GROUP_EVENTS = 4e6
"""The maximum expected number of events in a group. Beyond it, batching saves only a small fraction of the total time."""
GROUP_BYTES = 2**29
"""The maximum expected memory of a group, in bytes."""
SHOWN = 10
"""The maximum number of problems, and of warnings per class, that a sweep reports."""


@dataclass(frozen=True)
class SweepPlan:
    """The list of the runs of a sweep and their status, computed before anything is run or written.

    Attributes:
        folder: The sweep folder.
        record: The new contents of ``sweep.json``.
        before: The current contents of ``sweep.json``, or None if the file does not exist.
        specs: The spec of each requested run, by id and in order. ``record`` may also list runs from earlier requests.
        sizes: The expected number of events and the expected memory, by run id and then by algorithm. Only new and unfinished
            runs are included.
        status: The status of each run, by id: ``"finished"``, ``"failed"`` or ``"missing"``.
        todo: The ids of the runs that will be computed.
        warned: The warning messages that were already shown, by warning class. Numbers are removed from the messages, so that a
            warning which differs only in a number is not shown again.
    """

    folder: Path
    record: dict[str, Any] = field(repr=False)
    before: dict[str, Any] | None = field(repr=False)
    specs: dict[str, Spec] = field(repr=False)
    sizes: dict[str, dict[str, Size]] = field(repr=False)
    status: dict[str, str]
    todo: tuple[str, ...]
    warned: dict[type, set[str]] = field(repr=False)

    def table(self) -> str:
        """Return a text table of the requested runs with their expected events, memory and status, followed by the totals."""
        given, rows, events = {run["id"]: run["set"] for run in self.record["runs"]}, {}, 0.0
        for key in self.specs:
            rows[key] = {name.removeprefix("algorithm."): str(value) for name, value in given[key].items()}
            if sizes := self.sizes.get(key):
                own = sum(size.events for size in sizes.values())
                memory = max(size.memory_bytes for size in sizes.values())
                events += own * (key in self.todo)
                rows[key] |= {"events": float(f"{own:.3g}"), "memory": f"{memory / 2**20:,.1f} MiB"}
            rows[key]["status"] = "to do" if key in self.todo else self.status[key]
        status, tuned = list(self.status.values()), any(spec.tune for spec in self.specs.values())
        return comparison_table(rows, first="run") + (
            f"{len(status)} runs: {status.count('finished')} finished, {status.count('failed')} failed, {len(self.todo)} to do "
            f"({events:,.0f} expected events{', not counting tuning' * tuned})\n"
        )


def plan_sweep(
    source: str | Path | Mapping[str, Any],
    axes: Mapping[str, Any] | None = None,
    *,
    points: Sequence[Mapping[str, Any]] | None = None,
    draws: int | None = None,
    seeds: int | None = None,
    smoke: bool = False,
    out: str | Path | None = None,
    retry: bool = False,
    command_line: list[str] | None = None,
) -> SweepPlan:
    """Validate a sweep and determine which of its runs must be computed. Nothing is run or written.

    The arguments are those of :func:`sweep`. In addition, ``command_line`` is the command to record in the manifests.

    Raises:
        InvalidInput: A setting is invalid, or the folder holds something other than this sweep.
    """
    ranks.require_one_process("A sweep")
    tables = read_tables(source, smoke=smoke) | ({} if seeds is None else {"seeds": seeds})
    seed = tables.get("seed", 0)
    seed = seed if isinstance(seed, int) and seed >= 0 else 0  # An invalid seed is reported below.
    chosen = points_of(axes or {}, listed=points, draws=draws, seed=seed)
    folder = Path(out) if out is not None else Path("runs") / f"{tables.get('name')}-sweep"
    before = _record_of(folder, tables)
    known = {run["id"]: run["group"] for run in before["runs"]} if before else {}
    specs, given, status = dict[str, Spec](), dict[str, Point](), dict[str, str]()
    sizes, shared, warned = dict[str, dict[str, Size]](), Shared(), dict[type, set[str]]()
    wrong: dict[str, list[Point]] = {}
    for point in chosen:
        try:
            at_point = changed(tables, point)
            check_not_tuned(at_point, point)
            spec = validate(at_point)
            key = source_hash(spec)[:ID_DIGITS]
            if key in specs:  # Two points describe the same run.
                continue
            specs[key], given[key], (status[key], _) = spec, point, status_of(folder / "runs" / key)
            if key not in known or status[key] != "finished":
                captured: dict[str, Any] = {}
                with keeping_warnings(captured, aloud=False), precision(spec):
                    # As in a single run, events are streamed except during tuning and on several devices.
                    stream = spec.devices is None and spec.tune is None
                    setups = build_setups(_first_trial(spec), shared, may_stream=stream, dry=True)
                sizes[key] = {setup.name: setup.size for setup in setups if setup.size}
                show_warnings(key, point, captured, warned)
        except InvalidInput as error:
            for message in getattr(error, "problems", [str(error)]):
                wrong.setdefault(message, []).append(point)
    if wrong:
        problems = [
            message if len(points) == len(chosen) else f"{message} (In the run with {label_of(points[0])}.)"
            for message, points in wrong.items()
        ]
        more = [f"and {len(wrong) - SHOWN} more"] if len(wrong) > SHOWN else []
        raise InvalidInputs("spec" if isinstance(source, Mapping) else str(source), problems[:SHOWN] + more)
    _warn_of_measurements(specs)
    groups = _groups({key: spec for key, spec in specs.items() if key not in known}, sizes, known)
    # If the same settings now have another hash, because an input file or the user's code has changed, the old run is replaced.
    new_settings = {_point_key(given[key]) for key in groups}
    runs = {
        run["id"]: run
        for run in (before["runs"] if before else [])
        if _point_key(run["set"]) not in new_settings
    }
    runs |= {
        key: {"id": key, "set": given[key], "group": (known | groups)[key]}
        for key in specs
        if key not in runs
    }
    record = {
        "name": next(iter(specs.values())).name,
        "source": tables,
        "search": "list" if points is not None else "grid" if draws is None else "random",
        "provenance": before["provenance"] if before else provenance(command_line, device=False),
        "runs": list(runs.values()),
    }
    again = ("missing", "failed") if retry else ("missing",)
    todo = tuple(key for key in specs if status[key] in again)
    return SweepPlan(folder, record, before, specs, sizes, status, todo, warned)


def _warn_of_measurements(specs: Mapping[str, Spec]) -> None:
    """Warn if several runs of a sweep would each measure the wall time of a gradient on this machine.

    Their simulated times would then differ by measurement noise, which distorts their comparison.
    """
    computes = [cluster.compute for spec in specs.values() if (cluster := spec.cluster_object())]
    if sum(isinstance(compute, MeasuredTime) and compute.needs_problem for compute in computes) > 1:
        warnings.warn(
            "The runs of this sweep measure the time of a gradient separately, so their simulated times differ by timing "
            "noise. To avoid this, do one run first, and copy cluster.compute.measured_s from its spec.toml.",
            stacklevel=4,
        )


def _first_trial(spec: Spec) -> Spec:
    """Return a copy of a spec in which every hyperparameter that is to be tuned has the first value of its grid.

    The copy can be validated and sized before tuning, even if the original leaves these hyperparameters unset.
    """
    first = {name: {key: values[0] for key, values in grid.items()} for name, grid in spec.grids().items()}
    return spec.at(first) if first else spec


def label_of(point: Point) -> str:
    """Return the name or the settings of a run, for messages."""
    return point.get("name") or ", ".join(f"{key} = {value}" for key, value in point.items())


def _point_key(point: Point) -> str:
    return json.dumps(point, sort_keys=True, default=str)


def show_warnings(key: str, point: Point, manifest: Mapping[str, Any], warned: dict[type, set[str]]) -> None:
    """Show the user the warnings that one run of a sweep has saved in its ``manifest.json``.

    A warning is skipped if it repeats one that was already shown, apart from the numbers in its text. Only a limited number of
    warnings of each class are shown.

    Args:
        key: The id of the run.
        point: The settings that the sweep has chosen for this run. They appear in the warning, together with the id.
        manifest: The contents of the run's ``manifest.json``.
        warned: The texts that were already shown, by warning class. It is updated in place.
    """
    for text in manifest.get("warnings", []):
        category = WARNING_KINDS.get(str(manifest.get("warning_kinds", {}).get(text)), UserWarning)
        # Each class has its own limit, so that many warnings of a class that the user has filtered out cannot hide the others.
        same = warned.setdefault(category, set())
        if without_numbers(text) not in same and len(same) <= SHOWN:
            more = "Further warnings are not shown. They are listed in the manifest.json of each run."
            message = f"run {key} ({label_of(point)}): {text}" if len(same) < SHOWN else more
            warnings.warn(message, category, stacklevel=3)
            same.add(without_numbers(text))


def _record_of(folder: Path, tables: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the contents of a folder's ``sweep.json``, or None if the folder is new or empty.

    Raises:
        InvalidInput: The folder holds other files, or a sweep of a different spec.
    """
    if not is_sweep(folder):
        if os.path.exists(folder) and (not folder.is_dir() or any(folder.iterdir())):
            message = f"{folder} already exists and does not hold a sweep. Choose a new or empty folder."
            raise Conflict("--out", message, got=str(folder))
        return None
    record = read(folder)
    then, now = record["source"], json.loads(json.dumps(tables, default=str))
    if other := [key for key in dict.fromkeys([*then, *now]) if then.get(key) != now.get(key)]:
        raise Conflict(
            "--out",
            f"{folder} holds a sweep whose spec differs from this one in {', '.join(other)}. Choose another folder, or keep "
            "the original spec and change its keys with --set.",
            got=str(folder),
        )
    return record


def _groups(
    specs: Mapping[str, Spec], sizes: Mapping[str, Mapping[str, Size]], known: Mapping[str, int]
) -> dict[str, int]:
    """Assign the new runs of a sweep to groups that are computed together, and return each run's group number by its id.

    A group holds only runs that can be batched in one simulation. Such runs are added to a group in order. A new group is started
    when the next run would exceed the limit on the number of runs, the number of events or the memory.
    """
    groups: dict[str, int] = {}
    last: dict[
        str, tuple[int, float]
    ] = {}  # For each shape, its newest group and the fraction of it that is used.
    number = max(known.values(), default=-1)
    for key, spec in specs.items():
        events = sum(size.events for size in sizes[key].values())
        memory_bytes = max(size.memory_bytes for size in sizes[key].values())
        share = max(1 / GROUP_RUNS, events / GROUP_EVENTS, memory_bytes / GROUP_BYTES)
        shape = _shape_of(spec) or key
        group, full = last.get(shape, (0, 1.0))
        if full + share > 1:
            number += 1
            group, full = number, 0.0
        groups[key], last[shape] = group, (group, full + share)
    return groups


def _shape_of(spec: Spec) -> str | None:
    """Return a key that is equal for runs that may be batched together, or None if the run must be computed separately."""
    tables = spec.as_dict()
    if spec.tune is not None or spec.record.events is not None or "devices" in tables:
        return None
    pairs = zip(spec.algorithms().items(), spec.protocols().values(), strict=True)
    algorithms = [
        (name, type(algorithm).__name__, type(protocol).__name__, str(jax.tree.structure(algorithm)))
        for (name, algorithm), protocol in pairs
    ]
    same = [spec.topology.n, tables["problem"], tables["stop"], tables["record"], spec.cluster is None]
    return json.dumps([same, algorithms], sort_keys=True)
