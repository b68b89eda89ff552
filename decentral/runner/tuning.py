"""Hyperparameter tuning on separate seeds, before the run whose results are reported.

A *trial* is a run at one *point*, a combination of hyperparameter values. ``sign`` is 1 if a lower metric is
better, and -1 otherwise.

Trials that differ only in numeric values are replicas of one simulation. On a given seed, they see the same mini-batches and
compute times. Trials that differ in the structure of the algorithm, such as its compressor, run one after another.

A search runs in *rounds*, each of which tries several points. A finished trial is a dict with its point
(``values``), its ``final`` metric per seed, and its ``score``, the mean of that metric or of the time to the
target. The value of a failed seed is None, and so is the score then. ``Shared`` caches graphs and problems.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from decentral import ranks
from decentral.analysis.statistics import missing_and_mean, time_to_target
from decentral.config.grid import Point, on_edge, points
from decentral.errors import GridEdgeWarning, RunFailed, RunWarning
from decentral.executor.batched.executor import BatchedExecutor
from decentral.executor.batched.schedule import BatchShapes
from decentral.results import folder as folders
from decentral.results.writer import RunWriter
from decentral.runner.search import BATCH_SIZE, INITIAL_TRIALS, Index, initial_points, next_batch
from decentral.simulation.batch import group_by_kind, kind_of, outcomes, together
from decentral.simulation.driver import run_to_end
from decentral.simulation.events import NoGradients, with_events
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.setup import Setup
from decentral.spec.build import Shared, build_setups, with_measurement
from decentral.spec.spec import Spec
from decentral.spec.tune import Tune, deciding


class Trials(NamedTuple):
    """One round of an algorithm's trials, in batches that each share a simulation."""

    points: list[Point]
    batches: list[list[Setup]]
    shared: Shared


def _tune_of(spec: Spec) -> Tune:
    tune = spec.tune_object()
    assert tune is not None
    return tune


def _trials_spec(spec: Spec, trials: Mapping[str, Sequence[Point]]) -> Spec:
    """Return a spec on the tuning seeds that lists every trial as a separate algorithm."""
    tables = []
    for name, trial_points in trials.items():
        position = spec.algorithm_names().index(name)
        for point in trial_points:
            table = spec.at({name: point}).algorithm[position]
            tables.append(dataclasses.replace(table, name=_title(name, point)))
    return dataclasses.replace(
        spec.with_seeds(max(spec.seed_list) + 1, _tune_of(spec).seeds),
        algorithm=tuple(tables),
        # Evaluation points given as event counts would count the events of all replicas together.
        record=dataclasses.replace(spec.record, events=None),
        tune=None,
    )


def _set_up(spec: Spec, trials: Mapping[str, list[Point]], shared: Shared) -> dict[str, Trials]:
    """Generate the events of each algorithm's trials, and group the trials into batches."""
    # This spec lists each trial as a separate algorithm, under the name that _title gives it.
    trials_spec = _trials_spec(spec, trials)
    # Every trial would repeat the warnings that the final run with the chosen values issues anyway.
    with warnings.catch_warnings(action="ignore", category=RunWarning):
        setups = {setup.name: setup for setup in _with_gradients(build_setups(trials_spec, shared))}
    rounds = {}
    for name, trial_points in trials.items():
        trial_names = [_title(name, point) for point in trial_points]
        # A trial that completes no gradient has no setup.
        batching_keys = {
            trial_name: kind_of(setups[trial_name]) for trial_name in trial_names if trial_name in setups
        }
        batches = [[setups[trial_name] for trial_name in group] for group in group_by_kind(batching_keys)]
        rounds[name] = Trials(trial_points, batches, shared)
        for batch in batches:
            replicas = len(batch) * trials_spec.seeds
            data_sets = replicas if trials_spec.drawn_per_seed("problem") else 1
            batch[0].checked_size(replicas, data_sets)  # This rejects a batch that does not fit into memory.
    return rounds


def _with_gradients(setups: Sequence[Setup]) -> list[Setup]:
    """Generate the events, and drop the trials that complete no gradient."""
    try:
        return with_events(setups)
    except NoGradients:
        usable = []
        for setup in setups:
            with contextlib.suppress(NoGradients):
                usable += with_events([setup])
        return usable


def _initial_points(spec: Spec, name: str, budget: int) -> list[Point]:
    """Return at most ``budget`` points that are spread over an algorithm's grid."""
    grid = spec.grids()[name]

    def start(key: str, values: list) -> int:
        value = spec.value_of(name, key)
        return values.index(value) if value in values else len(values) // 2

    count = min(budget, INITIAL_TRIALS if budget > INITIAL_TRIALS else BATCH_SIZE)
    shape = [len(values) for values in grid.values()]
    first = tuple(start(key, values) for key, values in grid.items())
    return [_point_at(grid, index) for index in initial_points(shape, first, count)]


def _next_points(spec: Spec, name: str, trials: Sequence[Mapping[str, Any]], sign: int) -> list[Point]:
    """Return the points to try after ``trials``, or none if the search is complete."""
    grid = spec.grids()[name]
    tune = _tune_of(spec)
    if tune.trials is None:  # A full grid search tries all points in its first round.
        return [] if trials else points(grid)
    # A Bayesian search starts with fixed points, and then chooses by the results so far.
    untried_initial_points = _initial_points(spec, name, tune.trials)[len(trials) :]
    if untried_initial_points:
        return untried_initial_points[:BATCH_SIZE]
    tried_indices = [
        tuple(grid[key].index(value) for key, value in trial["values"].items()) for trial in trials
    ]
    if tune.target is not None:
        sign = 1  # A shorter time to the target is always better.
    losses = [math.inf if trial["score"] is None else sign * trial["score"] for trial in trials]
    shape = [len(values) for values in grid.values()]
    remaining_trials = tune.trials - len(trials)
    next_indices = next_batch(
        shape,
        tried_indices,
        losses,
        min(BATCH_SIZE, remaining_trials),
        is_last=remaining_trials <= BATCH_SIZE,
    )
    return [_point_at(grid, index) for index in next_indices]


def _point_at(grid: Mapping[str, list], index: Index) -> Point:
    return {key: values[position] for (key, values), position in zip(grid.items(), index, strict=True)}


def _order(trial: Mapping[str, Any], sign: int) -> tuple:
    """Return a key that sorts trials from best to worst."""
    return missing_and_mean(trial.get("time_to_target_s", ())), missing_and_mean(trial["final"], sign)


def trial_setups(spec: Spec, done: Iterable[str] = ()) -> dict[str, Trials]:
    """Prepare the first round of trials of each algorithm that is not in ``done``.

    A full grid search has only one round.
    """
    # The sign has no effect as long as there are no results.
    first_points = {name: _next_points(spec, name, trials=[], sign=1) for name in spec.grids()}
    first_rounds = _set_up(spec, first_points, Shared())
    for name, trials in first_rounds.items():
        if not trials.batches:  # No trial completes a gradient. This raises the error that explains why.
            with_events(build_setups(_trials_spec(spec, {name: trials.points}), trials.shared))
    pending = {name: trials for name, trials in first_rounds.items() if name not in done}
    tune = _tune_of(spec)
    if pending:
        # Building one simulation reveals further invalid settings before the run folder is created.
        name, trials = next(iter(pending.items()))
        recorded_metrics = together(trials.batches[0], name).metric_names()
        deciding(tune, spec.record_object(), recorded_metrics)  # This rejects an unknown tuning metric.
    return pending


def tuned(
    spec: Spec,
    trials: Mapping[str, Trials],
    done: Mapping[str, Any],
    writer: RunWriter | None,
    *,
    progress: bool | None,
) -> Spec:
    """Tune the algorithms, and return the spec with their best values.

    ``trials`` has the first round of each algorithm that remains to be tuned. ``tuning.json`` is updated
    after each algorithm, so that an interrupted run can resume. ``done`` holds its earlier entries.
    """
    if trials:
        # If the gradient time was measured, all trials and the final run use the same measurement.
        first_batch = next(iter(trials.values())).batches[0]
        spec = with_measurement(spec, first_batch[0])
    tune = _tune_of(spec)
    entries = dict(done)
    record = {
        "spec": spec.as_dict(),
        "seeds": _trials_spec(spec, {}).seed_list,
        "target": tune.target,
        "algorithms": entries,
    }

    def save() -> None:
        if writer is not None and ranks.is_first():
            folders.write_json(writer.claim("tuning.json"), record)
            writer.manifest["tuning_wall_s"] = {name: entry["wall_s"] for name, entry in entries.items()}

    save()
    for name, first_round in trials.items():
        entries[name] = tune_algorithm(spec, name, first_round, progress=progress)
        save()
    return spec.at({name: entries[name]["chosen"] for name in spec.grids()})


def _title(name: str, point: Mapping[str, Any]) -> str:
    return f"{name} ({', '.join(f'{key} = {value}' for key, value in point.items())})"


def _measure(outcome: RunOutcome, metric: str, target: float | None, side: str) -> dict[str, Any]:
    """Return a trial's final metric and time to target per seed, and its mean ``score``.

    A missing value, as after divergence, is None, and so is a mean that would include it.
    """
    metrics = outcome.metrics()
    per_seed = {"final": metrics[metric][:, -1]}
    if target is not None:
        per_seed["time_to_target_s"] = np.atleast_1d(
            time_to_target(metrics["time_s"], metrics[metric], target, side)
        )
    entry = {
        key: [
            None if diverged or not math.isfinite(value) else value
            for value, diverged in zip(values.tolist(), outcome.diverged, strict=True)
        ]
        for key, values in per_seed.items()
    }
    missing, mean = missing_and_mean(entry["final" if target is None else "time_to_target_s"])
    return entry | {"score": None if missing else mean}


def tune_algorithm(spec: Spec, name: str, first: Trials, *, progress: bool | None = False) -> dict[str, Any]:
    """Run an algorithm's trials, choose the best, and return its entry in ``tuning.json``.

    ``first`` is the first round of trials. A chosen value on the edge of the grid causes a warning.
    """
    began_s = time.perf_counter()
    tune = _tune_of(spec)
    trials, metric, direction = _run_trials(spec, name, first, progress)
    sign = 1 if direction == "below" else -1
    best = min(trials, key=lambda trial: _order(trial, sign))
    if all(value is None for value in best["final"]) and not spec.survives_divergence:
        raise RunFailed(
            f"{name}: tuning failed because all {len(trials)} hyperparameter combinations that were tried diverged. "
            "Try smaller step sizes."
        )
    if best["score"] is None:
        failure = "diverged" if tune.target is None else f"did not reach {metric} {tune.target:g}"
        warnings.warn(
            f"{name}: every tried point of the tuning grid {failure} on at least one seed.", stacklevel=2
        )
    chosen = best["values"]
    edges = on_edge(spec.grids()[name], chosen)
    for key, extreme in edges.items():
        warnings.warn(
            f"{name}: the best {key}, {chosen[key]:g}, is the {extreme} value that was tried, so the optimum may be outside the "
            f"grid. Extend its list in tune before you draw conclusions from this run.",
            GridEdgeWarning,
            stacklevel=2,
        )
    return {
        "metric": metric,
        "direction": direction,
        "trials": trials,
        "chosen": chosen,
        "edge": bool(edges),
        "edges": list(edges),
        "wall_s": time.perf_counter() - began_s,
    }


def _run_trials(
    spec: Spec, name: str, first_round: Trials, progress: bool | None
) -> tuple[list[dict[str, Any]], str, str]:
    """Run all rounds of a search, and return its trials, its metric and the metric's direction."""
    tune = _tune_of(spec)
    failed_result = {"final": [None] * tune.seeds, "score": None}
    if tune.target is not None:
        failed_result["time_to_target_s"] = [None] * tune.seeds
    # The batches of a Bayesian search reuse the array shapes of the first, and so its compiled program,
    # because compiling takes longer than running.
    is_full_grid = tune.trials is None
    compiled_shapes = None if is_full_grid else BatchShapes()
    metric = direction = ""
    trials: list[dict[str, Any]] = []
    current_round = first_round
    while True:
        # A trial that completes no gradient is in no batch, and counts as failed.
        results_by_title = {_title(name, point): failed_result for point in current_round.points}
        for batch in current_round.batches:
            simulation = together(batch, f"tuning {name}", compiled_shapes)
            metric, direction = deciding(tune, spec.record_object(), simulation.metric_names())
            run_to_end(simulation, progress=progress)
            for outcome in outcomes(simulation, batch):
                results_by_title[outcome.setup.name] = _measure(outcome, metric, tune.target, direction)
            if compiled_shapes is not None and isinstance(simulation.executor, BatchedExecutor):
                compiled_shapes = simulation.executor.shapes
        trials += [
            {"values": point, **results_by_title[_title(name, point)]} for point in current_round.points
        ]

        next_points = _next_points(spec, name, trials, sign=1 if direction == "below" else -1)
        if not next_points:
            return trials, metric, direction
        current_round = _set_up(spec, {name: next_points}, first_round.shared)[name]
