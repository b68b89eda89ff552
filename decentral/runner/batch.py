"""Execution of the runs of a sweep, either one at a time or batched as replicas of one simulation.

Runs can be batched if they differ only in numeric values. Each run gets an ordinary run folder, and the manifest of a failed
run contains the error.
"""

from __future__ import annotations

import dataclasses
import os
import shutil
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import jax

from decentral.errors import InvalidInput, described, warning_kind
from decentral.results import folder as folders
from decentral.results.result import Result
from decentral.results.sweep import status_of
from decentral.results.writer import RunWriter, keeping_warnings, new_manifest
from decentral.runner.checkpoints import Checkpoints
from decentral.runner.output import write_inputs
from decentral.runner.resume import resume
from decentral.runner.run import run
from decentral.simulation.batch import group_by_kind, kind_of, outcomes, together
from decentral.simulation.common_target import with_target
from decentral.simulation.driver import run_to_end
from decentral.simulation.events import with_events
from decentral.simulation.setup import Setup
from decentral.spec.build import Shared, build_setups
from decentral.spec.hashing import fingerprints, source_hash
from decentral.spec.spec import Spec


def precision(spec: Spec):
    """Return a context that turns JAX's float64 mode on or off, as the spec (the run's configuration) requires.

    The results then do not depend on the mode of the process that computes them. If the environment variable ``JAX_ENABLE_X64``
    is set, it takes precedence.
    """
    given = "JAX_ENABLE_X64" in os.environ
    return jax.enable_x64(bool(jax.config.read("jax_enable_x64")) if given else spec.dtype == "float64")


def run_alone(spec: Spec, folder: Path, command_line: list[str] | None = None) -> None:
    """Compute one run of a sweep as ``decentral run`` does, or resume it if it was interrupted.

    An error is not raised but recorded in the run's manifest.

    Args:
        spec: The spec of the run.
        folder: The run folder. If it holds a different run, that run is replaced.
        command_line: The command to record in the manifest.
    """
    captured: dict[str, Any] = {}
    try:
        with keeping_warnings(captured, aloud=False), precision(spec):
            if not _resumed(folder, spec):
                run(spec, out=folder, overwrite=True, command_line=command_line, plot=False, progress=False)
    except KeyboardInterrupt:
        raise
    except Exception as error:
        if status_of(folder)[0] != "failed":  # The run failed before it could record the error itself.
            write_failure(folder, spec, described(error), command_line, captured.get("warnings", ()))


def _resumed(folder: Path, spec: Spec) -> bool:
    """Resume and finish the run in ``folder`` if it is an interrupted run of ``spec``, and return whether that was possible."""
    try:
        manifest = folders.read_manifest(folder)
        unfinished = manifest.get("status") in ("running", "interrupted") and "merged_with" not in manifest
        if not unfinished or manifest.get("source_hash") != source_hash(spec):
            return False
        resume(folder, plot=False, progress=False)
    except InvalidInput:  # The run is missing, never started, is damaged, or comes from another installation.
        return False
    return True


def write_failure(
    folder: Path,
    spec: Spec,
    message: str,
    command_line: list[str] | None = None,
    warnings: Sequence[str] = (),
) -> None:
    """Mark a run as failed in its manifest. The files that it has already written are kept.

    Args:
        folder: The run folder, which is created if necessary.
        spec: The spec of the run.
        message: The error message.
        command_line: The command to record, if the run has no manifest yet.
        warnings: The warnings to record, if the run has no manifest yet.
    """
    try:
        manifest = folders.read_manifest(folder)
    except InvalidInput:
        folder.mkdir(exist_ok=True)
        manifest = new_manifest(
            spec.name, command_line, device=False, source_hash=source_hash(spec), warnings=list(warnings)
        )
    RunWriter(folder, manifest).end("failed", message)


def run_together(
    specs: Mapping[str, Spec], runs: Path, missing: Sequence[str], command_line: list[str] | None = None
) -> None:
    """Compute a group of a sweep's runs side by side in one simulation (a batch), and write their run folders.

    Runs that cannot be batched with the others are computed separately.

    A batch is always computed in full, even if only some of its runs still need results. Leaving runs out would change the
    floating-point rounding of the others.

    Args:
        specs: The spec of each run, by run id.
        runs: The directory that holds the run folders.
        missing: The ids of the runs whose folders are to be written.
        command_line: The command to record in the manifests.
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
    """Add a warning to a run's manifest, saying that the run was computed alone because a batch with other runs failed.

    ``error`` is the error message of the batch. The warning goes into the manifest because this code may run in a worker process.
    The main process of the sweep later reads the manifest and shows the warning.
    """
    manifest = folders.read_manifest(folder)
    manifest["warnings"].append(
        "This run was computed alone, which is slower and can change the last digits, because computing it together with "
        f"others failed: {error}"
    )
    RunWriter(folder, manifest).update()


def _run_merged(
    specs: Mapping[str, Spec], runs: Path, missing: Sequence[str], command_line: list[str] | None
) -> dict[str, str]:
    """Compute similar runs of a sweep together in one vectorized simulation, and write their run folders.

    A run gets no folder if it resembles no other run or if its computation fails. The caller then computes it separately.

    Args:
        specs: The configuration of each run, by run id.
        runs: The directory that holds the run folders.
        missing: The ids of the runs that have no results yet. Only their folders are written.
        command_line: The command to record in the folders.

    Returns:
        The error message, by run id, of each run whose preparation or simulation raised an exception.
    """
    shared, setups, manifests, errors = Shared(), dict[str, list[Setup]](), {}, dict[str, str]()
    with precision(next(iter(specs.values()))):
        for key, spec in specs.items():
            try:
                manifests[key] = new_manifest(spec.name, command_line, **fingerprints(spec))
                with keeping_warnings(manifests[key], aloud=False):
                    setups[key] = with_events(build_setups(spec, shared))
            except Exception as error:
                errors[key] = described(error)
        for members in group_by_kind({key: list(map(kind_of, own)) for key, own in setups.items()}):
            if len(members) < 2 or not set(members) & set(missing):
                continue
            try:
                place = folders.no_link(folders.no_link(runs.parent / "checkpoint") / members[0])
                results = _run_batch({key: setups[key] for key in members}, manifests, place)
                for key in (key for key in results if key in missing):
                    manifests[key]["merged_with"] = [other for other in members if other != key]
                    _write_member(runs / key, manifests[key], specs[key], setups[key], results[key])
                shutil.rmtree(place, ignore_errors=True)
            except Exception as error:
                errors |= dict.fromkeys(members, described(error))
    return errors


def _run_batch(
    setups: Mapping[str, Sequence[Setup]], manifests: Mapping[str, dict[str, Any]], place: Path
) -> dict[str, list[Result]]:
    """Compute several runs of a sweep side by side, in one simulation per algorithm.

    Checkpoints are written to the folder ``place``.

    Returns:
        The results of each run by its id. Runs in which a state became NaN or infinite are left out.
    """
    place.mkdir(parents=True, exist_ok=True)
    checkpoints, results, failed = Checkpoints(place), {key: list[Result]() for key in setups}, set[str]()
    for batch in zip(*setups.values(), strict=True):
        simulation = together(batch, batch[0].name)
        try:
            checkpoints.restore(simulation)
        except InvalidInput:
            # The checkpoint is damaged, and a part of it may have been loaded, so the batch starts again.
            simulation = together(batch, batch[0].name)
        run_to_end(simulation, after_step=partial(checkpoints.after_step, simulation))
        wall_s = {stage: value / len(batch) for stage, value in simulation.wall_s.items()}
        for key, outcome in zip(setups, outcomes(simulation, batch), strict=True):
            own = wall_s | {"timeline": outcome.setup.events_wall_s}
            results[key].append(dataclasses.replace(outcome.result(), wall_s=own))
            if outcome.warning:
                message = str(outcome.warning)
                manifests[key]["warnings"].append(message)
                manifests[key]["warning_kinds"][message] = warning_kind(type(outcome.warning))
            if outcome.bad.any():
                failed.add(key)
        simulation = outcome = None  # Its state is freed before the next one is allocated.
    return {key: own for key, own in results.items() if key not in failed}


def _write_member(
    folder: Path, manifest: dict[str, Any], spec: Spec, setups: Sequence[Setup], results: Sequence[Result]
) -> None:
    """Write the run folder of one run that was computed in a batch with others.

    No figures are drawn, because that would take longer than the run itself.
    """
    shutil.rmtree(folder, ignore_errors=True)
    record = spec.record_object()
    with RunWriter.create(folder, manifest) as writer:
        write_inputs(writer, spec, setups)
        for result in results:
            writer.write_result(result, record.final)
        writer.write_summary(with_target(results, record))
