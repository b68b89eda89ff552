"""The change of a run folder from its latest call to a planned one, and advice on failures."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import jax

from decentral._internal import ranks
from decentral._internal.progress import announce
from decentral.errors import InvalidInput, RunFailed, quoted, warn
from decentral.experiment.study.account import line_on_reuse, phrases_of
from decentral.experiment.study.call import Call
from decentral.protocol.stop import stop_of, table_of_stop
from decentral.results.comparison import Comparison
from decentral.results.loading import results_of
from decentral.results.run_folder import RunFolder
from decentral.simulation.diagnostics.divergence import Diverged
from decentral.storage import folder as folders
from decentral.storage.arithmetic import warn_of_inexact_resumption
from decentral.storage.manifest import SAVED, Manifest
from decentral.storage.rearrangement import Rearrangement, begin_repetition, require_unchanged
from decentral.storage.writer import RunWriter, Warnings

_OWN_ENTRIES = ("revision", "identities", "source", "input_hashes", "warnings", "warning_kinds")
"""The entries of the manifest that a repeated call does not inherit."""


@contextlib.contextmanager
def opened(
    call: Call, warnings: Warnings, *, has_callback: bool = False
) -> Iterator[RunWriter | None]:
    """Leave only the reused work in a call's folder, and lock it if anything is to be written."""
    destination, plan = call.destination, call.plan
    if destination is not None and not destination.is_unattended:
        _announce(call, has_callback=has_callback)
    if destination is None or _needs_no_writing(call):
        yield None
        return
    path = Path(str(destination.out))
    has_sources = any(method.sources for method in plan.methods.values())
    is_replaced = call.exists and not plan.is_repetition
    # While the files are moving, a killed call has already made the backup.
    is_moving = call.latest is not None and call.latest.is_moving
    backup = folders.back_up_name(path) if is_replaced and not is_moving else None
    manifest = _inheriting(call)
    creation = RunWriter.create(
        destination.out,
        manifest,
        warnings,
        overwrite=destination.overwrite,
        exists=call.exists,
        prepare=partial(_prepare, call, manifest, backup) if call.exists or has_sources else None,
    )
    with contextlib.ExitStack() as stack:
        with explaining_passing_faults(lambda when: f"{when}, repeat the call."):
            writer = stack.enter_context(creation)
        stack.enter_context(_explaining_failures(writer))
        if backup and not ranks.is_first():
            call.survey.follow(path / backup)
        yield writer


def _announce(call: Call, *, has_callback: bool) -> None:
    """Say in one line what is reused, and what is computed."""
    plan = call.plan
    reused, computed = phrases_of(plan)
    sentences = [line_on_reuse(plan.request.folder, reused, computed)]
    if has_callback and any(method.is_taken or method.leading for method in plan.methods.values()):
        sentences.append("The callback did not run for the reused work.")
    if reused and call.experiment.problem_at(0).value.has_sampled_digest:
        sentences.append("Only a sample of the data was checked for changes.")
    if reused or plan.held:
        announce(" ".join(sentences))
    for method in plan.methods.values():
        if (version := method.run or method.leading) and version.callback_effect:
            warn(
                f"{version.title}: an earlier call's callback has {version.callback_effect} this "
                "run. To compute it again, repeat that call with overwrite=True and without "
                "resume=True."
            )


def _needs_no_writing(call: Call) -> bool:
    """Return whether the folder has all results, and describes this call or is read-only."""
    latest, plan = call.latest, call.plan
    if latest is None or not all(method.is_finished for method in plan.methods.values()):
        return False
    has_logs = set(latest.log).issuperset(call.manifest.log)
    is_complete = latest.status == "finished" and has_logs and not latest.needs_update
    return (is_complete and plan.is_repetition) or not os.access(plan.request.folder, os.W_OK)


def _inheriting(call: Call) -> Manifest:
    """Return a call's manifest with what remains true of the folder's latest call."""
    latest, plan, manifest = call.latest or Manifest(), call.plan, call.manifest
    if any(method.run or method.leading for method in plan.methods.values()):
        warn_of_inexact_resumption(latest.arithmetic)
    logs = list(dict.fromkeys([*plan.kept_logs(latest.log, manifest.log), *manifest.log]))
    if plan.is_repetition:
        inherited = {key: getattr(latest, key) for key in latest.as_json().keys() - {*_OWN_ENTRIES}}
        manifest = manifest.changed(**inherited).resumed_now()
    elif not plan.request.overwrite:
        extended = [{"stop": entry["stop"]} for entry in latest.extended]
        if plan.extends_latest:
            extended.append({"stop": table_of_stop(stop_of(latest.extent.stop))})
        manifest = manifest.changed(extended=extended)
    return manifest.changed(log=logs)


def _prepare(call: Call, manifest: Manifest, backup: str | None) -> Manifest:
    """Arrange the files of the locked folder as the plan says, and return their manifest."""
    plan, survey = call.plan, call.survey
    path = Path(plan.request.folder)
    if call.latest is not None:
        require_unchanged(path, call.latest)
    if plan.is_repetition:
        begin_repetition(path)
        return manifest
    if backup is not None:
        folders.copy_run(path, path, backup)
        survey.follow(path / backup)
    stored, methods = survey.stored, plan.methods
    rearrangement = Rearrangement(
        runs={name: stored[each.run] for name, each in methods.items() if each.run},
        tuning=call.tuning,
        grows_from={name: stored[each.leading] for name, each in methods.items() if each.leading},
        sources=[stored[version] for each in methods.values() for version in each.sources],
        held=[stored[version] for version in plan.held],
        kept=[stored[version] for version in plan.kept],
        overwritten={stored[version] for version in plan.overwritten},
        logs=plan.kept_logs(call.latest.log if call.latest else (), call.manifest.log),
    )
    return rearrangement.apply(path, manifest)


def how_to_continue(writer: RunWriter, when: str = "To continue") -> str:
    """Return a sentence that tells the user how to continue an unfinished run."""
    if writer.manifest.live is not None:
        return "A live run cannot be resumed. Start it again."
    if writer.manifest.kind == SAVED:
        return f"{when}, repeat the call of compare."
    return f"{when}: decentral resume {quoted(writer.path)}"


@contextlib.contextmanager
def _explaining_failures(writer: RunWriter) -> Iterator[None]:
    """Add to an error where the partial results are, or how to resume the run."""
    try:
        with (
            explaining_passing_faults(partial(how_to_continue, writer)),
            _handing_over(writer.path),
        ):
            yield
    except Diverged as error:  # Only a live run ends at a divergence.
        writer.note(diverged=True)
        where = f"The metrics recorded so far are in {writer.path / 'metrics.npz'}."
        error.args = (f"{error}\n{where}",)
        raise


@contextlib.contextmanager
def explaining_passing_faults(advice: Callable[[str], str]) -> Iterator[None]:
    """Turn a fault such as a full disk into ``RunFailed``, with the advice for its end."""
    try:
        yield
    except (OSError, MemoryError, jax.errors.JaxRuntimeError) as error:
        sentence = advice("To continue once the cause, such as a full disk, is fixed")
        raise RunFailed(f"{type(error).__name__}: {error}\n{sentence}") from error


@contextlib.contextmanager
def _handing_over(path: Path) -> Iterator[None]:
    """Add to an exception's ``result`` what only the folder has, such as later reused methods."""
    try:
        yield
    except Diverged:  # Its result is that of the diverged algorithm.
        raise
    except (Exception, KeyboardInterrupt) as error:
        with contextlib.suppress(InvalidInput):  # The folder may have no results.
            stored = {result.name: result for result in results_of(RunFolder(path))}
            in_memory = getattr(error, "result", None)
            if isinstance(in_memory, Comparison):
                stored |= in_memory.results
            vars(error)["result"] = Comparison(stored)
        raise
