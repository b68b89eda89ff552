"""The execution of a plan: each method's seeds are taken, continued or computed, and stored."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from decentral import loggers
from decentral._internal import ranks
from decentral.errors import Interrupted, InvalidInput, collected_warnings, warn
from decentral.experiment.checkpoints import Checkpoints, executor_of, run_with_checkpoints
from decentral.experiment.output import write_inputs
from decentral.experiment.study.call import Call, Destination
from decentral.experiment.study.joining import joined, skip_to_end
from decentral.experiment.study.plan import SeedGroup
from decentral.experiment.study.reused_results import (
    taken_result,
    with_current_scores,
    with_session,
)
from decentral.experiment.study.setups import like_stored, setup_of_seeds, shorter_run_entry
from decentral.results.comparison import Comparison
from decentral.results.loading import titled
from decentral.results.result import Callback, Evaluation, Result, without_states
from decentral.results.target import with_target
from decentral.simulation.continuation import ExtendedRecord, obstacle_or_continue, restart_warning
from decentral.simulation.diagnostics.divergence import Diverged
from decentral.simulation.diagnostics.findings import issue, warnings_for_run
from decentral.simulation.driver import run_all, run_interruptibly
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.setup import Setup
from decentral.simulation.simulation import Simulation
from decentral.storage import folder as folders
from decentral.storage.checkpoint import UnfitCheckpoint, read_checkpoint, write_checkpoint
from decentral.storage.formats import NewerFormat
from decentral.storage.methods import CHECKPOINT, FinalState, final_state_name, run_of
from decentral.storage.provenance import distinct, software
from decentral.storage.rearrangement import link_final_states
from decentral.storage.writer import RunWriter


class Computed(NamedTuple):
    """The result of a method's seeds that a batch has computed, and the warnings about it."""

    result: Result
    warnings: Sequence[UserWarning]


def execute(
    call: Call,
    writer: RunWriter | None,
    *,
    progress: bool | None = False,
    callbacks: Sequence[Callback] = (),
    computed: Mapping[str, Computed] = {},
) -> list[Result]:
    """Carry out a call's plan, and return the result of each method.

    An exception gets the results so far as its attribute ``result``.

    Args:
        call: The call, whose searches have finished.
        writer: The writer of its open folder, or None if nothing is to be written.
        progress: Whether to show progress bars, or None for the default.
        callbacks: The user's callbacks.
        computed: The seeds that the plan computes, for the methods that a batch has run already.
    """
    setups = [whole_setup(call, setup) for setup in call.setups]
    if writer is None:
        return _Runner(call, None, progress, callbacks, computed).results(setups)
    for setup in setups:
        _note_origin(call, setup, writer)
    write_inputs(writer, call.experiment, setups)  # This also settles who owns the checkpoints.
    results = _Runner(call, writer, progress, callbacks, computed).logged_results(setups)
    writer.write_summary(results)
    return results


def whole_setup(call: Call, setup: Setup) -> Setup:
    """Return the run of all seeds, with the evaluation times and executor of its stored work."""
    method = call.plan.methods[setup.name]
    if method.run and method.run.is_finished:
        return call.survey.like(setup, method.run)
    if method.run and method.run.checkpoint == "all":
        stored = call.survey.stored[method.run]
        shorter_run = stored.run.manifest.shorter_runs.get(stored.name)
        return like_stored(setup, shorter_run, executor_of(stored.file(CHECKPOINT)))
    if method.leading is None:
        return setup
    whole = call.survey.like(setup, method.leading)
    group = _only_group(call, whole)
    return setup_of_seeds(call.experiment, whole, whole.seeds, group and _start_of(call, group))


def _only_group(call: Call, setup: Setup) -> SeedGroup | None:
    """Return the group whose simulation computes all seeds of a run, if there is one."""
    return next((g for g in call.plan.simulations(setup.name) if g.seeds == setup.seeds), None)


def _final_states(call: Call, group: SeedGroup) -> list[FinalState]:
    """Return the stored final states of a group's seeds."""
    if group.source is None or not group.source.is_finished:
        return []
    states = call.survey.stored[group.source].final_states
    return [state for state in states if set(group.seeds).issuperset(state.seeds)]


def _start_of(call: Call, group: SeedGroup) -> FinalState | None:
    return next(iter(_final_states(call, group)), None)


def _note_origin(call: Call, setup: Setup, writer: RunWriter) -> None:
    """Note in the manifest what a method takes from others, which an interruption must not lose."""
    name, method = setup.name, call.plan.methods[setup.name]
    if method.is_taken:
        return
    sources = [group.source for group in method.groups if group.source]
    used = [call.survey.stored[version].software for version in sources]
    own = [software()] if call.plan.simulations(name) else []
    record = setup.record
    writer.note_method(
        name,
        computed_by=distinct(*used, own),
        shorter_runs=shorter_run_entry(record.earlier_times_s, record.earlier_stops)
        if isinstance(record, ExtendedRecord)
        else None,
    )
    for effect in filter(None, (version.callback_effect for version in sources)):
        writer.note_method(name, callback_effects=effect)


class _Runner:
    """The runs of a call's methods, one after another. The arguments are as in :func:`execute`."""

    def __init__(
        self,
        call: Call,
        writer: RunWriter | None,
        progress: bool | None,
        callbacks: Sequence[Callback],
        computed: Mapping[str, Computed],
    ) -> None:
        self._call = call
        self._destination = call.destination or Destination(None)
        self._writer = writer
        self._progress = progress
        self._callbacks = list(callbacks)
        self._computed = computed
        every_s = self._destination.checkpoint_every_s
        self._checkpoints = writer and Checkpoints.of_run(writer.path, writer.manifest, every_s)
        self._loggers: Sequence[Callback] = ()
        self._new_loggers: Sequence[Callback] = ()

    def logged_results(self, setups: Sequence[Setup]) -> list[Result]:
        """Return the results, whose evaluations are also written to the folder's logs."""
        assert self._writer is not None
        call, path, log = self._call, self._writer.path, self._destination.log
        are_new = [not (path / folders.LOGS[name]).exists() for name in log]
        with loggers.opened(log, path) as self._loggers:
            loggers.claim_files(log, path)
            self._new_loggers = list(itertools.compress(self._loggers, are_new))
            for name, method in call.plan.methods.items():
                if self._new_loggers and method.run and method.is_taken:
                    result = with_current_scores(
                        call.survey.result(method.run, name), call.experiment
                    )
                    _log(self._new_loggers, name, result.seeds, result.metrics)
            return self.results(setups)

    def results(self, setups: Sequence[Setup]) -> list[Result]:
        """Return the results of some runs."""
        writer = self._writer
        run_one = partial(run_interruptibly, progress=self._progress, callback=self._callbacks)
        results = []
        try:
            results.extend(
                run_all(
                    map(self._started, setups),
                    self._run_whole if writer else run_one,
                    writer and self._store,
                )
            )
        except Diverged:  # Its result is that of the diverged algorithm.
            raise
        except (Exception, KeyboardInterrupt) as error:
            if isinstance(error, Interrupted) and error.result is not None:
                if error.result.metrics["time_s"].size:
                    results += with_target([error.result], error.result.session.setup.record)
                error.result = None
            elif results and writer is None:
                error.add_note(
                    "The finished methods are in the attribute result of this exception."
                )
            if results:
                manifest = self._call.manifest
                vars(error)["result"] = Comparison([titled(result, manifest) for result in results])
            raise
        return results

    def _simulation(self, setup: Setup) -> Simulation:
        """Return a new simulation, whose states are the only ones in memory."""
        prepared = self._call.prepared.get(setup)
        self._call.prepared.clear()
        return prepared or Simulation(setup, tolerant=not setup.is_live)

    def _started(self, setup: Setup) -> Simulation | Result:
        """Return a method's result, or the simulation of all its seeds with any stored state."""
        name, method = setup.name, self._call.plan.methods[setup.name]
        if method.run and method.is_taken:
            result = taken_result(self._call.survey.result(method.run, name), setup, self._writer)
            if self._destination.is_unattended:
                return result
            return with_session(result, self._simulation(setup))
        if method.restart_reason:
            warn(restart_warning(name, method.restart_reason))
        group = _only_group(self._call, setup)
        if group is None:
            return self._joined(setup)
        if name in self._computed:
            issue(self._computed[name].warnings)
            return with_target([self._store(self._computed[name].result)], setup.record)[0]
        if self._checkpoints is None or setup.record.states:  # No file has these states.
            return self._simulation(setup)
        simulation = self._restored(setup, group, self._checkpoints)
        if self._new_loggers and simulation.recorded:
            _log(self._new_loggers, name, setup.seeds, RunOutcome(simulation).metrics())
        return simulation

    def _restored(self, setup: Setup, group: SeedGroup, checkpoints: Checkpoints) -> Simulation:
        """Return a simulation at its checkpoint, or else at the final state that it continues."""
        simulation = self._simulation(setup)
        start = _start_of(self._call, group)
        try:
            if checkpoints.restore(simulation) or start is None:
                return simulation
            if reason := obstacle_or_continue(simulation, read_checkpoint(start.file)):
                warn(restart_warning(setup.name, reason))
        except InvalidInput as error:
            if isinstance(error, NewerFormat | UnfitCheckpoint) or not self._destination.overwrite:
                raise
            del simulation
            return self._simulation(setup)
        assert group.source is not None
        shorter = self._call.survey.result(group.source, setup.name)
        for stage in simulation.wall_s:
            share = len(group.seeds) / len(shorter.seeds)
            simulation.wall_s[stage] += share * shorter.wall_s.get(stage, 0.0)
        return simulation

    def _joined(self, setup: Setup) -> Simulation | Result:
        """Run the groups of a method one after another, and store them with the taken seeds."""
        call, writer = self._call, self._writer
        assert writer is not None
        sources: dict[int, Result] = {}
        taken_states = []
        for group in call.plan.methods[setup.name].groups:
            if group.action == "take" and group.source:
                sources |= dict.fromkeys(group.seeds, call.survey.result(group.source, setup.name))
                taken_states += _final_states(call, group)
        states = list(taken_states)
        noticed = []
        groups = call.plan.simulations(setup.name)
        for group in groups:
            result, state = self._run_group(setup, group, noticed)
            if "stopped" in result.info:  # A callback decides about all seeds together.
                warn(restart_warning(setup.name, "a callback has stopped some of its seeds"))
                return self._simulation(setup)
            sources |= dict.fromkeys(group.seeds, result)
            states += [state] if state else []
        ranks.first_only(link_final_states)(taken_states, writer.path, setup.name, setup.seeds)
        ranks.barrier("the joining of a run's seeds")
        simulation = self._simulation(setup)
        simulation.warnings += noticed
        if [(state.seeds, state.run["executor"]) for state in states] == [
            (setup.seeds, setup.executor)
        ]:
            # Only the search has changed, and it has chosen the same values.
            simulation.restore_final(read_checkpoint(states[0].file))
            simulation.wall_s |= sources[setup.seeds[0]].wall_s
            _log(self._loggers, setup.name, setup.seeds, RunOutcome(simulation).metrics())
            return simulation
        skip_to_end(simulation, [sources[seed] for seed in setup.seeds])
        outcome = RunOutcome(simulation)
        result = joined(outcome, sources, states)
        issue([*simulation.warnings, *outcome.warnings])
        # A log that has been kept has the evaluations up to the earlier stop.
        starts = filter(None, (_start_of(call, group) for group in groups))
        known = min((start.last_evaluation + 1 for start in starts), default=0)
        for logger in self._loggers:
            first = 0 if logger in self._new_loggers else known
            _log([logger], result.name, result.seeds, result.metrics, first)
        return with_target([self._store(result)], setup.record)[0]

    def _run_group(
        self, whole: Setup, group: SeedGroup, noticed: list[UserWarning]
    ) -> tuple[Result, FinalState | None]:
        """Compute some seeds, store their final state, and add their warnings to ``noticed``."""
        if whole.name in self._computed:
            return self._computed[whole.name].result, None
        assert self._writer is not None
        assert self._checkpoints is not None
        call = self._call
        setup = setup_of_seeds(call.experiment, whole, group.seeds, _start_of(call, group))
        checkpoints = self._checkpoints.of_seeds(setup)
        if (file := checkpoints.path(setup.name)).exists():
            setup = like_stored(setup, None, executor_of(file))
        simulation = self._restored(setup, group, checkpoints)
        with collected_warnings() as of_group:
            result = self._run(simulation, checkpoints, self._callbacks, lambda: None)
        # The whole run warns of its own ending, which it knows only from the metrics.
        about_ending = set(result.warnings)
        issue(warning for warning in of_group if str(warning) not in about_ending)
        noticed += simulation.warnings
        noticed += warnings_for_run(setup.name, simulation.layout.evaluator.findings)
        state = None
        if arrays := result.checkpoint():
            name = final_state_name(whole.name, group.seeds, whole.seeds)
            write_checkpoint(self._writer.path, name, arrays)
            last = result.metrics["time_s"].shape[1] - 1
            state = FinalState(
                self._writer.path / f"{name}.npz", run_of(result.seeds, result.info), last
            )
        return without_states(result), state

    def _store(self, result: Result) -> Result:
        """Write a result and release its checkpoint, which the folder now holds."""
        writer, session = self._writer, result.session
        assert writer is not None
        assert session is not None
        writer.write_result(result, session.setup.record.final)
        dict(result.info)  # Its deferred entries are then computed only once.
        if not self._computed:  # Otherwise the batch's checkpoints hold it until the run has ended.
            writer.mark_finished(with_target([result], session.setup.record)[0])
        return dataclasses.replace(result, session=dataclasses.replace(session, checkpoint=None))

    def _run_whole(self, simulation: Simulation) -> Result:
        """Run the simulation of all of a method's seeds, and store its metrics even if it fails."""
        writer = self._writer
        assert writer is not None
        assert self._checkpoints is not None
        outcome = RunOutcome(
            simulation
        )  # This view reads the metrics that have been recorded so far.
        written_evaluations = 0

        def metrics() -> dict[str, np.ndarray]:
            nonlocal written_evaluations
            written_evaluations = len(simulation.recorded)
            return outcome.metrics()

        def after_step() -> None:
            if len(simulation.recorded) > written_evaluations:
                writer.write_progress(simulation.name, metrics)

        try:
            return self._run(
                simulation, self._checkpoints, [*self._loggers, *self._callbacks], after_step
            )
        except (Exception, KeyboardInterrupt):
            writer.note_method(simulation.name, wall_s=dict(simulation.wall_s))
            # On a full disk, the original error is the one to report.
            with contextlib.suppress(OSError, InvalidInput):
                writer.write_metrics(simulation.name, outcome.metrics())
            raise

    def _run(
        self,
        simulation: Simulation,
        checkpoints: Checkpoints,
        callbacks: Sequence[Callback],
        after_step: Callable[[], None],
    ) -> Result:
        """Run a simulation with checkpoints, and note in the manifest what happens to it."""
        writer = self._writer
        assert writer is not None

        def note_effect_of_callbacks(evaluation: Evaluation) -> None:
            # This must reach the folder before a checkpoint that has the effect.
            effects = writer.manifest.callback_effects
            if simulation.callback_effect not in ("", effects.get(simulation.name)):
                writer.update(
                    callback_effects=effects | {simulation.name: simulation.callback_effect}
                )

        def mark_interrupted() -> None:
            # The scheduler may kill the process before a long step has ended.
            with contextlib.suppress(OSError):
                writer.end("interrupted", "interrupted")

        return run_with_checkpoints(
            simulation,
            checkpoints,
            progress=self._progress,
            callback=[*callbacks, note_effect_of_callbacks] if callbacks else [],
            after_step=after_step,
            on_sigterm=mark_interrupted,
        )


def _log(
    open_loggers: Sequence[Callback],
    name: str,
    seeds: tuple[int, ...],
    metrics: Mapping[str, np.ndarray],
    first: int = 0,
) -> None:
    """Pass evaluations that were not computed just now to some loggers."""
    for logger, index in itertools.product(open_loggers, range(first, metrics["time_s"].shape[1])):
        logger(Evaluation(name, index, seeds, {key: row[:, index] for key, row in metrics.items()}))
