"""Sweeps, which run one spec with many different settings and keep all runs in one folder.

A run is identified by the hash of its spec. Repeating a sweep therefore computes only the missing runs, and a larger sweep adds
to the existing ones. Small runs with the same structure are assigned to groups, which are determined from the full list of runs
and stored in ``sweep.json``. One task computes a group as a single batched simulation (:mod:`decentral.runner.batch`), and writes
a run folder for each of its runs.
"""

from __future__ import annotations

import json
import os
import shutil
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import jax

from decentral import ranks
from decentral.analysis.tables import comparison_table
from decentral.cluster import MeasuredTime
from decentral.config.grid import Point, points_of
from decentral.config.overrides import changed, check_not_tuned, read_tables
from decentral.config.plugins import named_in
from decentral.errors import WARNING_KINDS, Conflict, InvalidInput, InvalidInputs, without_numbers
from decentral.progress import bar, write_line
from decentral.results import folder as folders
from decentral.results.sweep import FILE, Sweep, is_sweep, read, status_of
from decentral.results.writer import keeping_warnings
from decentral.runner.batch import precision, run_together, write_failure
from decentral.runner.interrupt import interruptible
from decentral.runner.launchers import Launcher, launcher_from, run_tasks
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


def sweep(
    source: str | Path | Mapping[str, Any],
    axes: Mapping[str, Any] | None = None,
    *,
    points: Sequence[Mapping[str, Any]] | None = None,
    draws: int | None = None,
    seeds: int | None = None,
    smoke: bool = False,
    out: str | Path | None = None,
    launcher: str | Launcher = "inline",
    retry: bool = False,
    progress: bool = False,
) -> Sweep:
    """Run an experiment with many settings, and skip the runs that the output folder already holds.

    The experiment is described by a *spec*, which is its configuration in TOML tables.

    If one run fails, it is marked as failed and the other runs continue.

    The results do not depend on where the runs are computed (see ``launcher``) or on whether the sweep is interrupted. They are
    bitwise reproducible if JAX uses one thread. For runs in the calling process, set the environment variable ``NPROC=1`` to
    limit JAX to one thread.

    Args:
        source: The spec, given as the path of a TOML file, the name of a packaged experiment, or a mapping with the spec's
            tables.
        axes: The values to try for each dotted key of the spec, such as ``{"topology.n": [8, 16]}``. Several lists form a grid of
            all combinations. A single value is also accepted. For a random search (see ``draws``), you can also give a range such
            as ``"1e-3..1e-1:log"``.
        points: An explicit list of settings, each of which maps dotted keys to values. Each is combined with every combination of
            values in ``axes``.
        draws: The number of combinations for a random search, which replaces the grid. They are drawn from the lists and ranges
            in ``axes``, using the spec's seed.
        seeds: The number of seeds of each run, which overrides the one in the spec.
        smoke: Whether to sweep the small test version of the experiment, which the spec's ``[smoke]`` table defines.
        out: The sweep folder. The default is ``runs/NAME-sweep``.
        launcher: The launcher that computes the runs. It is ``"inline"`` (this process), ``"spawn:4"`` (four local processes),
            ``"dask:tcp://HOST:8786"``, ``"submitit?timeout_min=60&jobs=8"`` (SLURM), or any object whose
            ``submit(function, *arguments)`` returns a future, such as a Dask ``Client``.
        retry: Whether to repeat the runs that failed earlier.
        progress: Whether to show a progress bar.

    Returns:
        A :class:`~decentral.Sweep` with all runs in the folder, including the failed ones.

    Raises:
        InvalidInput: A setting is invalid, or the folder holds something other than this sweep. Nothing was run or written.
        RunFailed: The launcher does not accept any more tasks.
        Interrupted: Ctrl-C was pressed. Finished runs are kept, and repeating the call continues the sweep.

    Example:
        >>> import decentral
        >>> spec = {
        ...     "name": "rates",
        ...     "topology": {"kind": "ring", "n": 4},
        ...     "problem": {"kind": "quadratic", "d": 2, "dtype": "float32"},
        ...     "algorithm": {"kind": "gossip"},
        ...     "stop": {"kind": "time", "time_s": 10.0},
        ... }
        >>> grid = decentral.sweep(spec, {"algorithm.optimizer.learning_rate": [0.01, 0.1]})
        >>> for run in grid:
        ...     print(run.varied, run.status)
        {'algorithm.optimizer.learning_rate': 0.01} finished
        {'algorithm.optimizer.learning_rate': 0.1} finished
        >>> len(decentral.load(grid.folder))
        2
    """
    plan = plan_sweep(
        source, axes, points=points, draws=draws, seeds=seeds, smoke=smoke, out=out, retry=retry
    )
    return run_plan(plan, launcher=launcher, progress=progress)


# -- planning ----------------------------------------------------------------------------------------------------------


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
                _warn(key, point, captured, warned)
        except InvalidInput as error:
            for message in getattr(error, "problems", [str(error)]):
                wrong.setdefault(message, []).append(point)
    if wrong:
        problems = [
            message if len(points) == len(chosen) else f"{message} (In the run with {_label(points[0])}.)"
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
        "provenance": before["provenance"] if before else folders.provenance(command_line, device=False),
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


def _label(point: Point) -> str:
    return point.get("name") or ", ".join(f"{key} = {value}" for key, value in point.items())


def _point_key(point: Point) -> str:
    return json.dumps(point, sort_keys=True, default=str)


def _warn(key: str, point: Point, manifest: Mapping[str, Any], warned: dict[type, set[str]]) -> None:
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
            message = f"run {key} ({_label(point)}): {text}" if len(same) < SHOWN else more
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


# -- running -----------------------------------------------------------------------------------------------------------


def run_plan(plan: SweepPlan, *, launcher: str | Launcher = "inline", progress: bool = False) -> Sweep:
    """Compute the missing runs of a planned sweep. A failed run is reported immediately on standard error.

    Args:
        plan: The result of :func:`plan_sweep`.
        launcher: The launcher that computes the runs, as in :func:`sweep`.
        progress: Whether to show a progress bar.

    Returns:
        The sweep with all runs in its folder.

    Raises:
        InvalidInput: Another process is using the folder, or the launcher is invalid.
        RunFailed: The launcher does not accept any more tasks.
        Interrupted: Ctrl-C was pressed.
    """
    folder, total = plan.folder, len(plan.specs)
    if plan.before and not plan.todo and plan.record["runs"] == plan.before["runs"]:
        return Sweep.load(folder)  # This also works in a read-only folder.
    named = [thing for spec in plan.specs.values() for thing in named_in(spec.as_dict())]
    if launcher != "inline" and (own := {one.__name__ for one in named if one.__module__ == "__main__"}):
        raise Conflict(
            "launcher",
            f"The worker processes of {launcher!r} cannot import {', '.join(sorted(own))} from a script or notebook. Move "
            "the definition into a module and import that, or use the launcher 'inline'.",
            got=launcher,
        )
    with interruptible() as resume_hint, launcher_from(launcher, folder / "jobs") as (workers, at_once):
        resume_hint("To continue, repeat the same command.")
        try:
            folders.no_link(folder / "runs").mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise InvalidInput(
                "--out", str(folder), "a folder that can be written", f"Writing failed: {error}."
            ) from None
        with folders.exclusive(folder, what="a sweep"):
            _write_record(plan)
            done, left = total - len(plan.todo), set(plan.todo)
            layout = "{desc} {n}/{total} runs |{bar}| [{elapsed}<{remaining}]"
            name = plan.record["name"]
            with bar(total=total, initial=done, desc=name, bar_format=layout, shown=progress) as shown:
                for run in _computed(plan, workers, at_once):
                    key, where = run["id"], folder / "runs" / run["id"]
                    if key not in left:
                        continue
                    left.remove(key)
                    shown.update()
                    resume_hint(
                        f"{total - len(left)} of {total} runs in {folder} are done. To continue, repeat the same command."
                    )
                    _warn(key, run["set"], folders.read_manifest(where), plan.warned)
                    if failure := status_of(where)[1]:
                        write_line(f"failed: run {key} ({_label(run['set'])}): {failure['message']}")
            shutil.rmtree(folder / "checkpoint", ignore_errors=True)
    found = Sweep.load(folder)
    if not found.having("failed"):  # Otherwise the job logs are kept, because they may show the cause.
        shutil.rmtree(folder / "jobs", ignore_errors=True)
    return found


def _write_record(plan: SweepPlan) -> None:
    """Update ``sweep.json``, and delete the folders of the failed runs that are to be retried.

    Raises:
        InvalidInput: Another process has changed the sweep since it was planned.
    """
    if (read(plan.folder) if is_sweep(plan.folder) else None) != plan.before:
        message = (
            f"Another process changed the sweep in {plan.folder} while this one was starting. Try again."
        )
        raise Conflict("--out", message, got=str(plan.folder))
    folders.write_json(plan.folder / FILE, plan.record)
    for key in plan.todo:
        if plan.status[key] == "failed":
            shutil.rmtree(plan.folder / "runs" / key)


def _computed(plan: SweepPlan, launcher: Launcher, at_once: float) -> Iterator[dict[str, Any]]:
    """Compute the unfinished runs of a sweep, and yield each run's entry in ``sweep.json`` when the run has ended.

    The runs are submitted to ``launcher`` in groups, with at most ``at_once`` groups at a time. If the process of a group dies,
    its unfinished runs are tried again one by one. Runs that fail are yielded too.
    """
    folder, runs = plan.folder, plan.record["runs"]
    place, newest = str(folder.absolute()), max(run["group"] for run in runs)
    tasks = {run["group"]: (place, run["group"]) for run in runs if run["id"] in plan.todo}
    for group, result in run_tasks(launcher, at_once, f"{__name__}:run_group", tasks):
        members = [run for run in runs if run["group"] == group]
        missing = [run for run in members if status_of(folder / "runs" / run["id"])[0] == "missing"]
        if (
            result.died and len(members) > 1
        ):  # A single run may be the cause, so each is retried as a separate task.
            for run in missing:
                newest += 1
                run["group"], tasks[newest] = newest, (place, newest)
            folders.write_json(folder / FILE, plan.record)
            members = [run for run in members if run not in missing]
        else:
            for run in missing:
                spec = validate(changed(plan.record["source"], run["set"]))
                message = result.error or "The task ended without writing a run folder."
                command_line = plan.record["provenance"].get("command_line")
                write_failure(folder / "runs" / run["id"], spec, message, command_line)
        yield from members


def run_group(sweep_dir: str, group: int) -> None:
    """Compute the unfinished runs in one group of a sweep, and write their folders.

    A group is a set of runs that are computed together. This function is the task that launchers execute.

    Args:
        sweep_dir: The sweep folder.
        group: The number of the group in ``sweep.json``.

    Raises:
        InvalidInput: The folder does not hold a sweep.
    """
    ranks.require_one_process("A task of a sweep")
    folder = Path(sweep_dir)
    # The lock is needed because a scheduler may consider a slow worker dead and start its task a second time.
    with folders.exclusive(folder, what="a group", lock=f"group_{group}", wait=True):
        record = read(folder)
        runs = {run["id"]: run["set"] for run in record["runs"] if run["group"] == group}
        missing = [key for key in runs if status_of(folder / "runs" / key)[0] == "missing"]
        if missing:
            specs = {key: validate(changed(record["source"], point)) for key, point in runs.items()}
            run_together(specs, folder / "runs", missing, record["provenance"].get("command_line"))
