"""Runs of a sweep: one by itself, or several that differ in numbers only as replicas of one trace.

Each leaves an ordinary run folder. That of a run that failed says why in its manifest.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shutil
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import jax

from decentral.errors import DivergenceWarning, InvalidInput, described, warning_kind
from decentral.results import folder as folders
from decentral.results.result import Result
from decentral.results.sweep import status_of
from decentral.runner.checkpoints import Checkpoints
from decentral.runner.run import keeping_warnings, resume, run, summarise, write_inputs, write_metrics
from decentral.simulation.batch import alike, kind_of, outcomes, together
from decentral.spec.build import Prepared, Shared, prepare_run, spec_hash
from decentral.spec.hashing import fingerprints, source_hash
from decentral.spec.spec import Spec


def precision(spec: Spec):
    """A context in which JAX has 64 bits if the spec asks for them, unless the environment says otherwise.

    Whatever this process has set for itself, so that the bits do not depend on who computes.
    """
    given = "JAX_ENABLE_X64" in os.environ
    return jax.enable_x64(bool(jax.config.read("jax_enable_x64")) if given else spec.dtype == "float64")


def run_alone(spec: Spec, folder: Path, command_line: list[str] | None = None) -> None:
    """One run, as ``decentral run`` makes it; what an earlier process left of it is taken up.

    Args:
        spec: what to run.
        folder: of the run; another run that lies there is replaced.
        command_line: kept in the manifest.
    """
    told: list[str] = []
    try:
        with keeping_warnings(told, aloud=False), precision(spec):
            if not _resumed(folder, spec):
                run(spec, out=folder, overwrite=True, command_line=command_line)
    except KeyboardInterrupt:
        raise
    except Exception as error:
        if status_of(folder)[0] != "failed":  # it ended before it had a folder to say it in
            write_failure(folder, spec, described(error), command_line, told)


def _resumed(folder: Path, spec: Spec) -> bool:
    """Whether the beginning of this run was there, and it is finished now."""
    try:
        manifest = folders.read_manifest(folder)
        cut_off = manifest.get("status") in ("running", "interrupted") and "merged_with" not in manifest
        if not cut_off or manifest.get("source_hash") != source_hash(spec):
            return False
        resume(folder)
    except InvalidInput:  # nothing there, cut off before it began, damaged, or of another installation
        return False
    return True


def write_failure(
    folder: Path,
    spec: Spec,
    message: str,
    command_line: list[str] | None = None,
    warnings: Sequence[str] = (),
) -> None:
    """Record that a run failed; what it has written before stays.

    Args:
        folder: of the run.
        spec: what was to run.
        message: why.
        command_line: kept in the manifest.
        warnings: of the run, where it has no manifest yet.
    """
    try:
        manifest = folders.read_manifest(folder)
    except InvalidInput:
        folder.mkdir(exist_ok=True)
        manifest = {
            "name": spec.name,
            "start": folders.now(),
            **folders.provenance(command_line, device=False),
            "source_hash": source_hash(spec),
            "warnings": list(warnings),
        }
    manifest |= {"status": "failed", "end": folders.now(), "error": message}
    folders.write_json(folder / "manifest.json", manifest)


def run_together(
    specs: Mapping[str, Spec], runs: Path, missing: Sequence[str], command_line: list[str] | None = None
) -> None:
    """Runs of one shape as replicas of one trace, each with all its seeds; those that cannot be merged run by themselves.

    All of them are computed, whichever are missing: companions change the last digits.

    Args:
        specs: id -> what to run.
        runs: where the folders go.
        missing: ids of those that are written.
        command_line: kept in the manifests.
    """
    errors = _run_merged(specs, runs, missing, command_line) if len(specs) > 1 else {}
    for key in missing:
        if status_of(runs / key)[0] == "missing":
            run_alone(specs[key], runs / key, command_line)
            if (
                key in errors and status_of(runs / key)[0] == "finished"
            ):  # A failed run reports its own error.
                _warn_of_failed_batch(runs / key, errors[key])


def _warn_of_failed_batch(folder: Path, error: str) -> None:
    """Add a warning to a run's manifest. The sweep issues it from there, whichever process computed the run."""
    manifest = folders.read_manifest(folder)
    manifest["warnings"].append(
        "This run was computed alone, which is slower and can change the last digits, because computing it together with "
        f"others failed: {error}"
    )
    folders.write_json(folder / "manifest.json", manifest)


def _run_merged(
    specs: Mapping[str, Spec], runs: Path, missing: Sequence[str], command_line: list[str] | None
) -> dict[str, str]:
    """Compute the runs that can be batched. Return, by run id, the errors that prevented a run from being batched."""
    shared, prepared, told = Shared(), dict[str, Prepared](), {key: list[str]() for key in specs}
    errors, warning_kinds = dict[str, str](), dict[str, str]()
    with precision(next(iter(specs.values()))):
        for key, spec in specs.items():
            try:
                with keeping_warnings(told[key], warning_kinds, aloud=False):
                    prepared[key] = prepare_run(spec, shared)
            except Exception as error:
                errors[key] = described(error)
        kinds = {key: [kind_of(one, name) for name in one.algorithms] for key, one in prepared.items()}
        for members in alike(kinds):
            if len(members) > 1 and set(members) & set(missing):
                try:
                    batch = {key: prepared[key] for key in members}
                    _run_batch(batch, runs, missing, command_line, told, warning_kinds)
                except Exception as error:
                    errors |= dict.fromkeys(members, described(error))
    return errors


def _run_batch(
    prepared: Mapping[str, Prepared],
    runs: Path,
    missing: Sequence[str],
    command_line: list[str] | None,
    told: Mapping[str, list[str]],
    warning_kinds: dict[str, str],
) -> None:
    """Compute all, and write those that are missing and did not diverge."""
    members, first = list(prepared), next(iter(prepared.values()))
    place = folders.no_link(folders.no_link(runs.parent / "checkpoint") / members[0])
    place.mkdir(parents=True, exist_ok=True)
    checkpoints, start = Checkpoints(place), folders.now()
    results: dict[str, dict[str, Result]] = {key: {} for key in members}
    diverged: set[str] = set()
    for name in first.algorithms:
        batch = [(one, name) for one in prepared.values()]
        simulation = together(batch, name)
        with contextlib.suppress(InvalidInput):  # damaged, or of another installation: from the beginning
            checkpoints.restore(simulation)
        simulation.run(after_step=partial(checkpoints.after_step, simulation))
        wall_s = {stage: value / len(members) for stage, value in simulation.wall_s.items()}
        for (key, one), outcome in zip(prepared.items(), outcomes(simulation, batch), strict=True):
            own = wall_s | {"timeline": one.wall_s.get(name, 0.0)}
            results[key][name] = dataclasses.replace(outcome.result(), wall_s=own)
            if outcome.divergence_warning:
                warning_kinds[outcome.divergence_warning] = warning_kind(DivergenceWarning)
            diverged |= {key} if outcome.bad.any() else set()
        simulation = None  # its state goes before the next one comes
    provenance = folders.provenance(command_line)
    for key, one in prepared.items():
        if key not in missing or key in diverged:
            continue
        folder, own = runs / key, results[key]
        told[key].extend(text for result in own.values() for text in result.warnings if text not in told[key])
        manifest = {
            "status": "running",
            "name": one.spec.name,
            "start": start,
            "end": None,
            **provenance,
            **fingerprints(one.spec),
            "spec_hash": spec_hash(one),
            **one.pairing,
            "steps": one.steps,
            "merged_with": [other for other in members if other != key],
            "wall_s": {name: result.wall_s for name, result in own.items()},
            "error": None,
            "warnings": told[key],
            "warning_kinds": {text: warning_kinds.get(text, "other") for text in told[key]},
        }
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        write_inputs(folder, manifest, one)
        write_metrics(folder, {name: result.metrics for name, result in own.items()})
        with keeping_warnings(told[key], aloud=False):  # no pictures: they take longer than such a run
            folders.write_json(folder / "summary.json", summarise(one, own))
        folders.write_json(folder / "manifest.json", manifest | {"status": "finished", "end": folders.now()})
    shutil.rmtree(place, ignore_errors=True)
