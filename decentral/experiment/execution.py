"""The runs of a call's methods, each of which is reused, continued or computed, and then stored."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np

from decentral import loggers
from decentral._internal import ranks
from decentral.errors import Interrupted, InvalidInput, collected_warnings, warn
from decentral.experiment.checkpoints import CHECKPOINT_EVERY_S, Checkpoints, run_with_checkpoints
from decentral.experiment.experiment import Experiment
from decentral.experiment.growth import (
    Growth,
    Piece,
    growth_of,
    like_result,
    like_stored,
    setup_of_piece,
    shorter_run_entry,
)
from decentral.experiment.joining import joined, skip_to_end
from decentral.experiment.reused_results import reused_result, with_current_scores
from decentral.results.comparison import Comparison
from decentral.results.loading import titled
from decentral.results.result import Callback, Evaluation, Result
from decentral.results.stored_methods import (
    FinalState,
    StoredMethod,
    final_state_name,
    link_final_states,
    run_of,
)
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
from decentral.storage.manifest import Manifest
from decentral.storage.provenance import distinct, software
from decentral.storage.writer import RunWriter


class Execution:
    """The runs of an experiment's methods, in the order in which they are added.

    Args:
        experiment: The experiment, with any tuned values.
        writer: The writer of the run folder, or None if nothing is to be written.
        progress: Whether to show progress bars, or None for the default.
        callbacks: The user's callbacks.
        prepared: Simulations that have been built already. They are removed from it.
    """

    def __init__(
        self,
        experiment: Experiment,
        writer: RunWriter | None,
        progress: bool | None,
        callbacks: Sequence[Callback],
        prepared: dict[Setup, Simulation],
    ) -> None:
        self._experiment = experiment
        self._writer = writer
        self._progress = progress
        self._callbacks = list(callbacks)
        self._prepared = prepared
        self._growths: list[Growth] = []
        self._finished: dict[str, Result] = {}
        self._checkpoints = writer and Checkpoints.of_run(writer.path, writer.manifest)
        self._replaces_damage = False
        self._loggers: Sequence[Callback] = ()
        self._new_loggers: Sequence[Callback] = ()

    @property
    def setups(self) -> list[Setup]:
        """The runs, with the evaluation times and the executors of their stored work."""
        return [growth.setup for growth in self._growths]

    def add(
        self, setup: Setup, finished: StoredMethod | None, parts: Sequence[StoredMethod]
    ) -> None:
        """Plan a method's run, and note in the manifest what an interruption must not lose."""
        name = setup.name
        manifest = self._writer.manifest if self._writer else Manifest()
        if finished is not None:
            self._finished[name] = finished.result_named(name)
            growth = Growth(like_result(setup, self._finished[name]))
        elif self._checkpoints and (executor := self._checkpoints.executor(name)):
            setup = like_stored(setup, manifest.shorter_runs.get(name), executor)
            growth = Growth(setup, pieces=[Piece(setup.seeds)])
            manifest.computed_by[name] = distinct(manifest.software_of(name), [software()])
        else:
            growth = growth_of(setup, parts)
            if growth.is_one_piece:
                growth.setup = setup_of_piece(self._experiment, growth.setup, growth.pieces[0])
            manifest.shorter_runs.pop(name, None)
            if isinstance(record := growth.setup.record, ExtendedRecord):
                entry = shorter_run_entry(record.earlier_times_s, record.earlier_stops)
                manifest.shorter_runs[name] = entry
            for effect in filter(None, (part.callback_effect for part in growth.used)):
                manifest.callback_effects[name] = effect
            manifest.computed_by[name] = growth.software
        self._growths.append(growth)

    def run(
        self,
        manifest: Manifest,
        log: Sequence[str] = (),
        checkpoint_every_s: float = CHECKPOINT_EVERY_S,
        replaces_damage: bool = False,
    ) -> list[Result]:
        """Return the results. An exception gets those so far as its attribute ``result``.

        With ``replaces_damage``, a run starts again if its stored state is damaged.
        """
        writer = self._writer
        if writer is None:
            run_one = partial(run_interruptibly, progress=self._progress, callback=self._callbacks)
            return self._results(manifest, run_one)
        self._checkpoints = Checkpoints.of_run(writer.path, writer.manifest, checkpoint_every_s)
        self._replaces_damage = replaces_damage
        are_new = [not (writer.path / folders.LOGS[name]).exists() for name in log]
        with loggers.opened(log, writer.path) as self._loggers:
            loggers.claim_files(log, writer.path)
            self._new_loggers = list(itertools.compress(self._loggers, are_new))
            for stored in self._finished.values() if self._new_loggers else ():
                metrics = with_current_scores(stored, self._experiment).metrics
                _log(self._new_loggers, stored.name, stored.seeds, metrics)
            results = self._results(manifest, self._run_whole)
        writer.write_summary(results)
        return results

    def _results(self, manifest: Manifest, run_one: Callable[[Simulation], Result]) -> list[Result]:
        writer = self._writer
        results = []
        try:
            simulations = map(self._started, self._growths)
            results.extend(run_all(simulations, run_one, writer and partial(_store, writer)))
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
                vars(error)["result"] = Comparison([titled(result, manifest) for result in results])
            raise
        return results

    def _simulation(self, setup: Setup) -> Simulation:
        """Return a new simulation, whose states are the only ones in memory."""
        prepared = self._prepared.get(setup)
        self._prepared.clear()
        return prepared or Simulation(setup, tolerant=not setup.is_live)

    def _started(self, growth: Growth) -> Simulation | Result:
        """Return a method's result, or the simulation of all its seeds with any stored state."""
        setup = growth.setup
        if setup.record.states:  # No file has the history of the states.
            return self._simulation(setup)
        if setup.name in self._finished:
            return reused_result(self._finished[setup.name], self._simulation(setup), self._writer)
        if self._checkpoints is None:
            return self._simulation(setup)
        if growth.restart_reason:
            warn(restart_warning(setup.name, growth.restart_reason))
        if not growth.is_one_piece:
            return self._joined(growth)
        simulation = self._restored(setup, growth.pieces[0], self._checkpoints)
        if self._new_loggers and simulation.recorded:
            _log(self._new_loggers, setup.name, setup.seeds, RunOutcome(simulation).metrics())
        return simulation

    def _restored(self, setup: Setup, piece: Piece, checkpoints: Checkpoints) -> Simulation:
        """Return a simulation at its checkpoint, or else at the final state that it continues."""
        simulation = self._simulation(setup)
        try:
            if checkpoints.restore(simulation) or piece.start is None:
                return simulation
            if reason := obstacle_or_continue(simulation, read_checkpoint(piece.start.file)):
                warn(restart_warning(setup.name, reason))
        except InvalidInput as error:
            if isinstance(error, NewerFormat | UnfitCheckpoint) or not self._replaces_damage:
                raise
            del simulation
            return self._simulation(setup)
        for stage in simulation.wall_s:
            simulation.wall_s[stage] += piece.wall_s.get(stage, 0.0)
        return simulation

    def _joined(self, growth: Growth) -> Simulation | Result:
        """Compute the pieces of a run one after another, and store them with the stored seeds."""
        writer, setup = self._writer, growth.setup
        assert writer is not None
        sources = dict(growth.stored)
        states = list(growth.final_states)
        noticed = []
        for piece in growth.pieces:
            result, state = self._run_piece(setup, piece, noticed)
            if "stopped" in result.info:  # A callback decides about all seeds together.
                warn(restart_warning(setup.name, "a callback has stopped some of its seeds"))
                return self._simulation(setup)
            sources |= dict.fromkeys(piece.seeds, result)
            states += [state] if state else []
        ranks.first_only(link_final_states)(
            growth.final_states, writer.path, setup.name, setup.seeds
        )
        ranks.barrier("the joining of a run's seeds")
        simulation = self._simulation(setup)
        simulation.warnings += noticed
        if [state.seeds for state in states] == [setup.seeds] and states[0].run[
            "executor"
        ] == setup.executor:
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
        shorter = [piece.part for piece in growth.pieces if piece.part]
        known = min((part.metrics["time_s"].shape[1] for part in shorter), default=0)
        for logger in self._loggers:
            first = 0 if logger in self._new_loggers else known
            _log([logger], result.name, result.seeds, result.metrics, first)
        return with_target([_store(writer, result)], setup.record)[0]

    def _run_piece(
        self, whole: Setup, piece: Piece, noticed: list[UserWarning]
    ) -> tuple[Result, FinalState | None]:
        """Compute some seeds, store their final state, and add their warnings to ``noticed``."""
        assert self._writer is not None
        assert self._checkpoints is not None
        setup = setup_of_piece(self._experiment, whole, piece)
        checkpoints = self._checkpoints.of_piece(setup)
        setup = like_stored(setup, None, checkpoints.executor(setup.name) or setup.executor)
        simulation = self._restored(setup, piece, checkpoints)
        with collected_warnings() as of_piece:
            result = self._run(simulation, checkpoints, self._callbacks, lambda: None)
        # The whole run warns of its own ending, which it knows only from the metrics.
        about_ending = set(result.warnings)
        issue(warning for warning in of_piece if str(warning) not in about_ending)
        noticed += simulation.warnings
        noticed += warnings_for_run(setup.name, simulation.layout.evaluator.findings)
        state = None
        if arrays := result.checkpoint():
            name = final_state_name(whole.name, piece.seeds, whole.seeds)
            write_checkpoint(self._writer.path, name, arrays)
            state = FinalState(self._writer.path / f"{name}.npz", run_of(result))
        assert result.session is not None
        models = result.final_models
        session = dataclasses.replace(
            result.session, final=None, checkpoint=None, models=lambda: models
        )
        return dataclasses.replace(result, session=session), state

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
            writer.manifest.wall_s[simulation.name] = dict(simulation.wall_s)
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


def _store(writer: RunWriter, result: Result) -> Result:
    """Write a result and release its checkpoint, which the folder now holds."""
    assert result.session is not None
    writer.write_result(result, result.session.setup.record.final)
    dict(result.info)  # Its deferred entries are then computed only once.
    writer.mark_finished(with_target([result], result.session.setup.record)[0])
    return dataclasses.replace(result, session=dataclasses.replace(result.session, checkpoint=None))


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
