"""The results that a call takes whole from a run folder."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import numpy as np

from decentral.errors import Conflict, DivergenceWarning, RunWarning, collected_warnings, warn
from decentral.experiment.experiment import Experiment
from decentral.experiment.study.joining import in_recorded_order, is_divergence
from decentral.experiment.tuning.trials import has_same_scores
from decentral.problem.derived import can_derive_scores, reported_metrics
from decentral.results.result import Info, Result, without_large_state
from decentral.results.run_folder import RunFolder
from decentral.results.target import with_target
from decentral.simulation.inputs import Inputs
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.setup import Setup
from decentral.simulation.simulation import Simulation
from decentral.storage.checkpoint import is_of_this_software
from decentral.storage.writer import RunWriter


def with_current_scores(stored: Result, inputs: Inputs | Setup) -> Result:
    """Run the problem's function ``derived`` on the stored values of a result.

    The same object is returned if no score changes.
    """
    problems = inputs.problems if isinstance(inputs, Setup) else inputs.problems_of_seeds
    measured = stored.measured_metrics() if can_derive_scores(problems[0]) else None
    if measured is None:
        return stored
    metrics = reported_metrics(problems, in_recorded_order(stored, measured))
    if metrics.keys() == stored.metrics.keys() and all(
        np.array_equal(values, stored.metrics[name], equal_nan=True)
        for name, values in metrics.items()
    ):
        return stored
    info = {key: value for key, value in stored.info.items() if key != "target_direction"}
    (result,) = with_target(
        [dataclasses.replace(stored, metrics=metrics, info=Info(info))], inputs.record
    )
    return result


def has_current_scores(path: Path, experiment: Experiment) -> bool:
    """Return whether the function ``derived`` still gives the scores of a finished run."""
    run = RunFolder(path)
    if not can_derive_scores(experiment.problem_at(0).value):
        return True
    searches = run.tuning.get("algorithms", {}).values()
    return all(has_same_scores(experiment, search) for search in searches) and all(
        with_current_scores(result, experiment) is result for result in run.results.values()
    )


def taken_result(stored: Result, setup: Setup, writer: RunWriter | None) -> Result:
    """Return a stored result with its present scores, and issue its warnings again."""
    for text in stored.warnings:
        if text not in setup.warnings + setup.event_warnings:  # These have just been issued.
            warn(DivergenceWarning(text) if is_divergence(text) else RunWarning(text))
    stored = dataclasses.replace(stored, metrics=in_recorded_order(stored, stored.metrics))
    result = with_current_scores(stored, setup)
    if result is not stored and writer is not None:
        writer.add_metrics(result.name, result.metrics, is_complete=True)
    return result


def with_session(stored: Result, simulation: Simulation) -> Result:
    """Give a stored result the objects of a simulation that has not started."""
    has_same_executor = stored.info["executor"] == simulation.setup.executor
    checkpoint = stored.checkpoint() if has_same_executor else None
    if checkpoint is not None:
        try:
            simulation.restore_final(checkpoint)
        except Conflict:
            if is_of_this_software(checkpoint):
                raise
            checkpoint = None  # The result stays valid although its states now have other arrays.
    with collected_warnings():
        restored = RunOutcome(simulation).result()
    assert restored.session is not None
    session = dataclasses.replace(restored.session, checkpoint=None, measured=None)
    if checkpoint is None:  # The simulation then has only its initial states.
        models = stored.final_models and stored.final_models.with_structure_of(
            restored.final_models
        )
        session = dataclasses.replace(session, final=None, models=lambda: models)
    return without_large_state(
        dataclasses.replace(
            stored, info=Info(stored.info), problem=restored.problem, session=session
        )
    )
