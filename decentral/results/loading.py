"""The results that a run folder or a sweep folder shows, also while a call is changing it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from decentral.errors import Conflict, InvalidInput, quoted, warn
from decentral.results.result import Result, with_new_name
from decentral.results.run_folder import RunFolder, result_of
from decentral.results.sweep import Sweep, SweepRun
from decentral.storage import folder as folders
from decentral.storage.faults import faults_of
from decentral.storage.formats import Fault
from decentral.storage.manifest import SAVED, Manifest
from decentral.storage.methods import StoredMethod, readable_methods
from decentral.storage.sweep_record import read


def titled(result: Result, manifest: Manifest) -> Result:
    """Return a result under the name that the user chose for it."""
    return with_new_name(result, manifest.title_of(result.name))


def results_of(run: RunFolder) -> list[Result]:
    """Return all results of a run so far, under the names that the user chose for them."""
    return [titled(result, run.manifest) for result in run.results.values()]


def results_so_far(path: Path) -> list[Result]:
    """Return the results of a run, and warn if it has not finished.

    Until the run has any result, those of the folder's previous call are returned.
    """
    run, results = _read(path, path)
    shown = run
    for backup in folders.backups_of(path):
        if not results and (backup / "manifest.json").is_file():
            shown, results = _read(backup, path)
    if not run.finished:
        _check_unfinished(run, shown, results)
    return [titled(result, shown.manifest) for result in results.values()]


def _read(path: Path, root: Path) -> tuple[RunFolder, dict[str, Result]]:
    """Read a run again if another call has begun in its folder meanwhile."""
    while True:
        run = RunFolder(path)
        is_moving = run.manifest.is_moving
        try:
            results = {} if is_moving else _results(run, root)
        except InvalidInput:
            if not run.has_changed():
                raise
        else:
            if is_moving or not run.has_changed():
                return run, results


def _results(run: RunFolder, root: Path) -> dict[str, Result]:
    """Return a run's results, with stand-ins from the backups of ``root`` for growing methods."""
    results = run.results
    if run.finished:
        return results
    if run.manifest.status not in ("running", "interrupted"):
        results = {name: results[name] for name in results if name in run.finished_algorithms}
    sources = run.manifest.grows_from
    backups = [
        each
        for each in folders.backups_of(root)
        if any(str(source).startswith(f"{each.name}/") for source in sources.values())
    ]
    earlier = {
        method.reference: method for backup in backups for method in readable_methods(backup)
    }
    stand_ins = {
        name: result_of(earlier[source], name)
        for name, source in sources.items()
        if source in earlier
    }
    results = stand_ins | results
    return {name: results[name] for name in (*run.manifest.trace, *results) if name in results}


def _check_unfinished(run: RunFolder, shown: RunFolder, loaded: Mapping[str, Result]) -> None:
    """Warn that a run is unfinished, or reject it if it has nothing to load."""
    status = run.manifest.status
    if status == "failed":
        advice = f"Its error was: {run.manifest.error}"
    elif run.manifest.kind == SAVED:
        # The run was made from Python objects, so it has no spec to resume from.
        advice = "If it is no longer running, repeat the call that wrote it."
    else:
        advice = (
            f"If it is no longer running, continue it with: decentral resume {quoted(run.path)}"
        )
    if not loaded:
        message = (
            f"The run in {run.path}, whose status is {status!r}, cannot be loaded. It has no "
            f"results. {advice}"
        )
        raise Conflict("DIR", message, str(run.path))
    message = f"{run.path} has not finished (its status is {status!r})."
    if shown is not run:
        warn(f"{message} These are the results of its previous call, from {shown.path}. {advice}")
        return
    # Metrics have the shape (seeds, evaluations), so this is the last time of the first seed.
    last_times = [
        f"{run.title_of(name)} {result.metrics['time_s'][0, -1]:g} s"
        for name, result in loaded.items()
        if name not in run.finished_algorithms and result is run.results.get(name)
    ]
    if last_times:
        message += f" Its metrics so far end at: {', '.join(last_times)}."
    if earlier := [name for name in loaded if loaded[name] is not run.results.get(name)]:
        titles = ", ".join(map(run.title_of, earlier))
        message += f" It shows the seeds and the stop of an earlier call for {titles}."
    if missing := [name for name in run.manifest.trace if name not in loaded]:
        message += f" It has no result of {', '.join(map(run.title_of, missing))}."
    warn(f"{message} {advice}")


def results_of_sweep(path: Path) -> list[tuple[SweepRun, Result]]:
    """Return the results of a sweep with their runs, and warn of the runs that have none.

    Until the sweep has any result, those of the folder's previous call are returned.
    """
    record = read(path)
    sweep = Sweep.of_record(path, record)
    results = list(_finished_or_stand_ins(sweep, record))
    advice = f"To compute the missing runs: decentral resume {quoted(path)}"
    if missing := sweep.having("missing"):
        note = ""
        if any(run.status == "missing" for run, _ in results):
            note = " Their unchanged methods are shown with the seeds and stop of an earlier call."
        for call in record["earlier"]:
            if not results:
                results = list(_finished_or_stand_ins(Sweep.of_record(path, record | call), call))
                note = " These are the results of an earlier call."
        if results:
            warn(
                f"{path}: {len(missing)} of its {len(sweep)} runs have not run yet.{note} {advice}"
            )
    if not results:
        message = f"The sweep in {path} has no finished run, so there are no results to load."
        raise Conflict("DIR", f"{message} {advice}", str(path))
    if failed := sweep.having("failed"):
        warn(f"{path}: {len(failed)} of its {len(sweep)} runs have failed, and are left out")
    return results


def _finished_or_stand_ins(
    sweep: Sweep, record: Mapping[str, Any]
) -> Iterator[tuple[SweepRun, Result]]:
    for run, entry in zip(sweep, record["runs"], strict=True):
        if run.status == "finished":
            yield from ((run, result) for result in results_so_far(run.folder))
        elif run.status == "missing" and (stand_in := entry.get("stand_in")):
            for method in readable_methods(run.folder.with_name(stand_in["id"])):
                if method.is_finished and method.name in stand_in["methods"]:
                    yield run, result_of(method, method.name)


def warn_of_faults(results: Iterable[Result]) -> None:
    """Warn once for each fault that may have reached some loaded results."""
    names: dict[Fault, list[str]] = {}
    for result in results:
        if result.place is not None:
            for fault in faults_of(StoredMethod(result.place.run, result.place.algorithm)):
                names.setdefault(fault, []).append(result.name)
    for fault, affected in names.items():
        warn(
            f"These stored results may be wrong, because {fault.value}: {'; '.join(affected)}. "
            "To compute them again, repeat the call that wrote them."
        )
