"""Execution of the run that a spec describes. The results are written to a run folder.

A result's ``session`` holds the parts that exist only in memory.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import jax

from decentral import loggers
from decentral._internal import ranks
from decentral._internal.cache import public_call
from decentral._internal.config.overrides import overridden, read_tables
from decentral._internal.config.plugins import flags
from decentral._internal.progress import quiet, quiet_without_progress
from decentral.errors import Conflict, InvalidInput, RunFailed, collected_warnings, quoted
from decentral.experiment.checkpoints import CHECKPOINT_EVERY_S, Checkpoints, run_with_checkpoints
from decentral.experiment.experiment import Experiment, checked_setups
from decentral.experiment.hashing import fingerprints
from decentral.experiment.identity import (
    differences,
    grids_of,
    has_grown,
    identity_of,
    input_hashes_of,
)
from decentral.experiment.interrupt import interruptible
from decentral.experiment.launchers import Launcher, launcher_from
from decentral.experiment.output import write_figures, write_inputs
from decentral.experiment.settings import check_distinct_periods
from decentral.experiment.spec import Spec, precision, validate
from decentral.experiment.tuning.saved_spec import tuned_spec
from decentral.experiment.tuning.search import first_rounds, tuned
from decentral.results import folder as folders
from decentral.results.arithmetic import warn_of_inexact_resumption
from decentral.results.checkpoint import read_checkpoint
from decentral.results.comparison import Comparison, load, titled
from decentral.results.result import Callback, Place, Result, RunFolder
from decentral.results.target import with_target
from decentral.results.writer import RunWriter, keeping_warnings, mark_resumed, new_manifest
from decentral.simulation.diagnostics.divergence import Diverged
from decentral.simulation.driver import as_callbacks, run_all, run_interruptibly, run_to_end
from decentral.simulation.events import with_events
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.setup import Setup
from decentral.simulation.simulation import Simulation

METRICS_EVERY_S = 2.0
"""The least wall time between two updates of ``metrics.npz`` while a run is in progress."""


class EventSource(Protocol):
    """An object that measures a run's events on real processes, instead of simulating them.

    ``decentral.live.Processes`` implements it.
    """

    def check_protocols(self, *protocols: Any) -> None:
        """Reject the protocols that cannot run on real processes."""

    def check(self, setups: Sequence[Setup]) -> None:
        """Reject the algorithms that cannot run on real processes."""

    def describe(self) -> dict[str, Any]:
        """Return the settings for the manifest's entry ``live``."""
        ...

    def with_events(self, setups: Sequence[Setup], folder: Path, *, progress: bool) -> list[Setup]:
        """Return the setups with measured events, whose logs are stored in ``folder``."""
        ...


@dataclasses.dataclass(frozen=True)
class Destination:
    """The run folder and what is written to it. The fields are arguments of :func:`run`.

    ``trusts_code`` says whether a call may continue an earlier one although part of its code
    cannot be traced.
    """

    out: str | Path | None
    overwrite: bool = False
    command_line: list[str] | None = None
    log: Sequence[str] = ()
    plot: bool = True
    checkpoint_every_s: float = CHECKPOINT_EVERY_S
    trusts_code: bool = True


@public_call()
@quiet_without_progress
def run(
    spec: str | Path | Mapping[str, Any] | Spec,
    *,
    out: str | Path | None = None,
    overwrite: bool = False,
    seeds: int | None = None,
    smoke: bool = False,
    live: EventSource | None = None,
    progress: bool | None = None,
    command_line: list[str] | None = None,
    callback: Callback | Sequence[Callback] = (),
    log: Sequence[str] = (),
    plot: bool = True,
    checkpoint_every_s: float = CHECKPOINT_EVERY_S,
    launcher: str | Launcher = "inline",
    **overrides: Any,
) -> Comparison:
    """Run every algorithm of a spec and write a run folder, as ``decentral run`` does.

    The experiment is described by a spec with a problem, a topology and the algorithms. All
    algorithms use the same random streams, so their results can be compared seed by seed.

    Args:
        spec: The path of a TOML file, the name of a packaged experiment, or a mapping with the
            contents of such a file. A ``Spec`` object is also accepted, but cannot be combined with
            ``seeds``, ``smoke`` or ``**overrides``.
        out: The run folder. The default is ``runs/NAME-001``, or the next unused number. If the
            same call has written to this folder before, its finished trials and algorithms are
            reused, and the rest continues from its checkpoints. The call may add algorithms, and
            values to the lists of its search.
        overwrite: Whether to replace an existing run folder.
        seeds: The number of seeds, which overrides the one in the spec.
        smoke: Whether to run the small test version of the experiment, which the spec's ``[smoke]``
            table defines. ``**overrides`` takes precedence over that table.
        live: Pass ``decentral.live.Processes()`` to run the workers as real processes instead of
            simulating them, as the command ``decentral live`` does.
        progress: Whether to show progress bars. By default, long runs show them in
            terminals and notebooks.
        command_line: The command to record in the run folder's ``manifest.json``.
        callback: A function, or a list of functions, that receives an
            :class:`~decentral.Evaluation` whenever metrics are recorded. :mod:`decentral.loggers`
            has callbacks for CSV, TensorBoard and Weights & Biases.
        log: Loggers that write to the run folder: ``"csv"``, ``"tensorboard"`` or ``"wandb"``. See
            :func:`decentral.loggers.from_name`.
        plot: Whether to draw ``overview.png``, and ``tuning.png`` if the run was tuned.
        checkpoint_every_s: The wall time between checkpoints, in seconds.
        launcher: Where the searches of a tuned spec run, as in :func:`sweep`. Each algorithm's
            search is one task, and the final runs stay in this process.
        **overrides: New values for keys of the spec. A mapping such as ``topology={"n": 64}`` is
            merged into the spec's table. Dotted keys are passed
            as ``**{"algorithm.a2cid2.eta": 0.1}``.

    Returns:
        A :class:`~decentral.Comparison` with one result per algorithm. Its attribute ``folder`` is
        the run folder, which :func:`decentral.load` can read later.

    Raises:
        InvalidInput: The spec or the folder is invalid. Most faults are found before anything is
            written. If the run folder has been created already, the run is marked as failed in
            its ``manifest.json``.
        RunFailed: The run could not finish. The metrics that were recorded before the failure
            are in the folder.

    Example:
        >>> import decentral
        >>> runs = decentral.run("quickstart", topology={"n": 8}, seeds=3, smoke=True, out="runs/a")
        >>> [result.name for result in runs]
        ['gossip', 'a2cid2']
        >>> runs["gossip"].metrics["loss"].shape  # (seeds, evaluation points)
        (3, 11)
    """
    if isinstance(spec, Spec):
        if overrides or smoke or seeds is not None:
            raise Conflict(
                "spec",
                "A validated Spec object cannot be combined with seeds=, smoke= or overrides. Pass "
                "the spec as a file, a name or a mapping instead.",
            )
    else:
        where = "spec" if isinstance(spec, Mapping) else str(spec)
        if seeds is not None:
            overrides["seeds"] = seeds
        tables = read_tables(spec, smoke=smoke)
        spec = validate(overridden(tables, overrides), where)
    destination = Destination(
        out, overwrite, command_line, loggers.check_names(log), plot, checkpoint_every_s
    )
    with precision(spec.dtype == "float64"):
        return run_experiment(
            spec.experiment(),
            destination,
            fingerprints(spec),
            live=live,
            progress=progress,
            callbacks=as_callbacks(callback),
            launcher=launcher,
        )


def run_experiment(
    experiment: Experiment,
    destination: Destination | None,
    manifest_entries: Mapping[str, Any],
    *,
    live: EventSource | None = None,
    progress: bool | None,
    callbacks: Sequence[Callback],
    launcher: str | Launcher = "inline",
) -> Comparison:
    """Tune and run the methods of an experiment. Without a destination, nothing is written.

    With ``live``, the events are measured on real processes instead of being simulated.
    """
    if live is not None:
        ranks.require_one_process("A live run")
    earlier = None
    if destination is not None:
        earlier = ranks.on_first(partial(_earlier_manifest, destination), "the start of a run")
    with contextlib.ExitStack() as stack:
        set_resume_hint = stack.enter_context(interruptible())
        manifest = _manifest(experiment, destination, manifest_entries)
        stack.enter_context(keeping_warnings(manifest))
        if live is not None:
            live.check_protocols(*(method.protocol for method in experiment.methods))
            manifest["live"] = live.describe()

        if earlier is not None and "measured_s" in earlier:
            experiment = experiment.with_measurement(earlier["measured_s"])

        # Nothing is written until the input is known to be valid, as far as that can be
        # known before tuning.
        check_distinct_periods(experiment.methods)
        unchecked_reason = ""
        rounds = None
        setups = []
        simulations = None
        check_launcher(launcher, has_tasks=experiment.tune is not None)
        if experiment.tune is not None:
            rounds = first_rounds(experiment)
        else:
            setups = runnable_setups(experiment, live)
        if destination is not None and live is None:
            first_setup = next(iter(rounds.values())).setups[0][0] if rounds else setups[0]
            if first_setup.measured_s is not None:
                manifest["measured_s"] = first_setup.measured_s
                experiment = experiment.with_measurement(first_setup.measured_s)
            manifest["call_hash"], unchecked_reason = identity_of(
                experiment, manifest, setups, rounds
            )
            manifest["grids"] = grids_of(experiment)
            manifest["inputs"] = input_hashes_of(experiment, manifest)
        if destination is not None and earlier is not None:
            _require_reusable(experiment, destination, manifest, earlier, unchecked_reason)
        is_grown = earlier is not None and manifest["call_hash"] != earlier["call_hash"]
        if earlier is not None and is_grown:
            manifest["wall_s"] = earlier.get("wall_s", {})
        elif destination is not None and earlier is not None:
            if earlier["status"] == "finished":
                return load(str(destination.out))
            manifest |= {
                key: earlier[key] for key in earlier.keys() - {"warnings", "warning_kinds", "log"}
            }
            warn_of_inexact_resumption(earlier)
            mark_resumed(manifest)
        if rounds is None and live is None:
            simulations = simulations_of(setups, tolerant=experiment.survives_divergence)

        writer = None
        if destination is not None:
            writer = stack.enter_context(
                RunWriter.create(
                    destination.out,
                    manifest,
                    overwrite=destination.overwrite,
                    exists=earlier is not None,
                )
            )
            stack.enter_context(explaining_failures(writer))
            if is_grown:
                ranks.on_first(partial(_remove_outdated, writer.path), "the growth of a run")
            import_flags = "" if live else flags(experiment.as_dict())
            set_resume_hint(how_to_continue(writer) + import_flags)

        # Tuning and live runs write to the run folder, so their simulations can be built only now.
        if rounds is not None:
            stack.enter_context(quiet())  # The bar of the search explains the wait.
            done = RunFolder(writer.path).tuning if writer and earlier else {}
            experiment = tuned(
                experiment, rounds, done, writer, progress=progress, launcher=launcher
            )
            setups = runnable_setups(experiment, live)
        if live is not None:
            assert writer is not None
            setups = live.with_events(setups, writer.path, progress=bool(progress))
        if simulations is None:
            simulations = simulations_of(setups, tolerant=experiment.survives_divergence)
        if writer is not None:
            write_inputs(writer, experiment, setups)
            open_loggers = stack.enter_context(loggers.opened(manifest.get("log", ()), writer.path))
            loggers.claim_files(manifest.get("log", ()), writer.path)
            callbacks = [*open_loggers, *callbacks]
            if earlier is not None:
                simulations = map(partial(_restored, writer), simulations)
        checkpoint_every_s = None if destination is None else destination.checkpoint_every_s
        results = execute(
            writer, simulations, checkpoint_every_s, progress=progress, callbacks=callbacks
        )
    if writer is None or destination is None:
        spec = None if experiment.tune is None else tuned_spec(experiment)
        return Comparison([titled(result, manifest) for result in results], tuned_spec=spec)
    return stored(results, writer.path, plot=destination.plot)


def check_launcher(launcher: str | Launcher, *, has_tasks: bool) -> None:
    """Reject a launcher that is invalid or has nothing to run, before anything is written."""
    if launcher == "inline":
        return
    if not has_tasks:
        message = "A launcher runs only the searches of tuning, and this run has none. Remove it."
        raise Conflict("launcher", message, launcher)
    with (
        tempfile.TemporaryDirectory() as folder,
        collected_warnings(),
        launcher_from(launcher, Path(folder)),
    ):
        pass


def _earlier_manifest(destination: Destination) -> dict[str, Any] | None:
    """Return the manifest of a call that this one may repeat, or None if the folder is free."""
    out = destination.out
    if out is not None and not destination.overwrite and Path(out, "manifest.json").is_file():
        with contextlib.suppress(InvalidInput):
            manifest = folders.read_manifest(Path(out))
            if "call_hash" in manifest and "extended" not in manifest:
                return manifest
    folders.require_free(out, destination.overwrite)
    return None


def _require_reusable(
    experiment: Experiment,
    destination: Destination,
    manifest: Mapping[str, Any],
    earlier: Mapping[str, Any],
    unchecked_reason: str,
) -> None:
    advice = "Choose another folder, or add --overwrite (overwrite=True in Python)."
    is_same = manifest.get("call_hash") == earlier["call_hash"]
    if "live" in manifest or not (is_same or has_grown(experiment, manifest, earlier)):
        message = (
            f"The folder {destination.out} holds a run that {differences(manifest, earlier)}. "
            f"{advice}"
        )
        raise Conflict("--out", message, str(destination.out))
    if unchecked_reason and not destination.trusts_code:
        message = (
            f"The folder {destination.out} holds an earlier call, but an edit of your code would "
            f"go unnoticed, because {unchecked_reason}. If you have changed nothing, pass "
            "resume=True. Otherwise choose another folder, or pass overwrite=True."
        )
        raise Conflict("resume", message)


def _remove_outdated(path: Path) -> None:
    """Remove the files that describe a run as a whole.

    Its trials, metrics and final states remain.
    """
    for pattern in ("checkpoint/*", "overview.png", "tuning.png", "report.html"):
        folders.remove(path, pattern)


def _restored(writer: RunWriter, simulation: Simulation) -> Simulation:
    """Continue from a checkpoint, or else take the final state of an equal simulation."""
    if simulation.record.states:  # Neither has the history of the states.
        return simulation
    final = writer.path / f"final_{simulation.name}.npz"
    if not Checkpoints.of_run(writer.path, writer.manifest).restore(simulation) and final.is_file():
        difference = simulation.try_to_continue(read_checkpoint(final))
        if not difference:
            simulation.wall_s |= writer.manifest.get("wall_s", {}).get(simulation.name, {})
    return simulation


def _manifest(
    experiment: Experiment, destination: Destination | None, entries: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the manifest of a run that starts now. Only a run folder needs the provenance."""
    if destination is None:
        return dict(entries)
    manifest = new_manifest(str(experiment.name), destination.command_line, **entries)
    manifest["trace"] = {name: name for name in experiment.by_name}
    if destination.log:
        manifest["log"] = list(destination.log)
    return manifest


def runnable_setups(experiment: Experiment, live: EventSource | None = None) -> list[Setup]:
    """Return the setup of each algorithm, with its events unless the run is live."""
    if live is None:
        return with_events(checked_setups(experiment, may_stream=experiment.devices is None))
    # Without a cluster the times are those of the real machines, so it is not known which
    # settings matter.
    setups = checked_setups(experiment, check_unused=experiment.cluster is not None)
    live.check(setups)
    return setups


def simulations_of(setups: Sequence[Setup], *, tolerant: bool = False) -> Iterator[Simulation]:
    """Create the simulations on demand, but the first one now, to report errors early."""
    later = (Simulation(setup, tolerant=tolerant) for setup in setups)
    # Unlike a list, an exhausted iterator lets go of the first simulation.
    return itertools.chain(iter([next(later)]), later)


def how_to_continue(writer: RunWriter, when: str = "To continue") -> str:
    """Return a sentence that tells the user how to continue an unfinished run."""
    if "live" in writer.manifest:
        return "A live run cannot be resumed. Start it again."
    if writer.manifest.get("kind") == folders.SAVED:
        return f"{when}, repeat the call of compare."
    return f"{when}: decentral resume {quoted(writer.path)}"


@contextlib.contextmanager
def explaining_failures(writer: RunWriter) -> Iterator[None]:
    """Add to an error where the partial results are, or how to resume the run."""
    try:
        yield
    except (OSError, MemoryError, jax.errors.JaxRuntimeError) as error:
        advice = how_to_continue(
            writer, "To continue once the cause, such as a full disk, is fixed"
        )
        raise RunFailed(f"{type(error).__name__}: {error}\n{advice}") from error
    except Diverged as error:
        writer.manifest["diverged"] = True
        where = (
            f"The metrics recorded so far are in {writer.path / 'metrics.npz'}. Resuming this run "
            "would fail in the same way."
        )
        error.args = (
            f"{error}\n{where}{folders.before_extension_advice(writer.path, writer.manifest)}",
        )
        raise


def execute(
    writer: RunWriter | None,
    simulations: Iterator[Simulation],
    checkpoint_every_s: float | None,
    *,
    progress: bool | None,
    callbacks: Sequence[Callback],
) -> list[Result]:
    """Run the simulations in turn, and write their results if there is a run folder."""
    if writer is None:
        return run_all(
            simulations, partial(run_interruptibly, progress=progress, callback=callbacks)
        )
    checkpoints = None
    if checkpoint_every_s is not None:
        checkpoints = Checkpoints.of_run(writer.path, writer.manifest, checkpoint_every_s)
    run_one = partial(_run_one, writer, checkpoints, progress, callbacks)
    results = run_all(simulations, run_one, partial(_store, writer))
    writer.write_summary(results)
    return results


def _store(writer: RunWriter, result: Result) -> Result:
    """Write a result and release its checkpoint, which the folder now holds."""
    assert result.session is not None
    writer.write_result(result, result.session.setup.record.final)
    dict(result.info)  # Its deferred entries are then computed only once.
    writer.add_to_summary(with_target([result], result.session.setup.record)[0])
    return dataclasses.replace(result, session=dataclasses.replace(result.session, checkpoint=None))


def _run_one(
    writer: RunWriter,
    checkpoints: Checkpoints | None,
    progress: bool | None,
    callbacks: Sequence[Callback],
    simulation: Simulation,
) -> Result:
    """Run one simulation with checkpoints, and store its metrics even if it fails."""
    outcome = RunOutcome(simulation)  # This view reads the metrics that have been recorded so far.
    written_evaluations = 0
    next_write_s = 0.0

    def after_step() -> None:
        nonlocal written_evaluations, next_write_s
        began_s = time.perf_counter()
        # Other processes can load the run while it is in progress.
        if len(simulation.recorded) > written_evaluations and began_s >= next_write_s:
            writer.write_metrics(simulation.name, outcome.metrics())
            ended_s = time.perf_counter()
            written_evaluations = len(simulation.recorded)
            # Writing takes at most about a twentieth of the time.
            next_write_s = ended_s + max(METRICS_EVERY_S, 20 * (ended_s - began_s))

    def mark_interrupted() -> None:
        # The scheduler may kill the process before a long step has ended.
        with contextlib.suppress(OSError):
            writer.end("interrupted", "interrupted")

    try:
        if checkpoints is None:
            return run_to_end(
                simulation, progress=progress, callback=callbacks, after_step=after_step
            )
        return run_with_checkpoints(
            simulation,
            checkpoints,
            progress=progress,
            callback=callbacks,
            after_step=after_step,
            on_sigterm=mark_interrupted,
        )
    except (Exception, KeyboardInterrupt):
        writer.manifest.setdefault("wall_s", {})[simulation.name] = dict(simulation.wall_s)
        # On a full disk, the original error is the one to report.
        with contextlib.suppress(OSError, InvalidInput):
            writer.write_metrics(simulation.name, outcome.metrics())
        raise


def stored(results: Sequence[Result], path: Path, *, plot: bool) -> Comparison:
    """Attach the results to their run folder, and draw its figures if ``plot`` is set."""
    folder = RunFolder(path)
    # This reads the manifest, so that later changes to the folder are noticed.
    folder.require_current()
    placed = [dataclasses.replace(result, place=Place(folder, result.name)) for result in results]
    comparison = Comparison([titled(result, folder.manifest) for result in placed], path)
    if plot and ranks.is_first():
        write_figures(comparison)
    ranks.barrier("the end of a run")  # From here on, any rank may use or move the folder.
    return comparison
