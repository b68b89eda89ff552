"""Hyperparameter tuning on separate seeds, before the run whose results are reported.

Trials that differ only in numeric values are replicas of one simulation. On a given seed, they see the same mini-batches and
compute times. Trials that differ in the structure of the algorithm, such as its compressor, run one after another.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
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
    """The first tuning trials of an algorithm, ready to run. A trial is a run with one combination of hyperparameters.

    Attributes:
        points: The hyperparameter values of each trial, by dotted key.
        batches: The inputs and events of the trials, in groups that can be computed as one simulation.
        shared: The cache of the graphs and problems that were built, which later trials reuse.
    """

    points: list[Point]
    batches: list[list[Setup]]
    shared: Shared


def _tune_of(spec: Spec) -> Tune:
    tune = spec.tune_object()
    assert tune is not None
    return tune


def _trials_spec(spec: Spec, trials: Mapping[str, Sequence[Point]]) -> Spec:
    """Return a spec that runs tuning trials, in which every hyperparameter combination is listed as a separate algorithm.

    Its seeds are the tuning seeds, which differ from those of the run whose results are reported.
    """
    tables = [
        dataclasses.replace(
            spec.at({name: point}).algorithm[spec.algorithm_names().index(name)], name=_title(name, point)
        )
        for name, own in trials.items()
        for point in own
    ]
    return dataclasses.replace(
        spec.with_seeds(max(spec.seed_list) + 1, _tune_of(spec).seeds),
        algorithm=tuple(tables),
        # Evaluation points given as event counts would count the events of all replicas together.
        record=dataclasses.replace(spec.record, events=None),
        tune=None,
    )


def _set_up(spec: Spec, trials: Mapping[str, list[Point]], shared: Shared) -> dict[str, Trials]:
    """Prepare tuning trials to be run: generate their events, and group them into batches that can share one simulation.

    ``trials`` lists the hyperparameter combinations to try, by the name of the algorithm.
    """
    own = _trials_spec(spec, trials)
    # Every trial would repeat the warnings that the final run with the chosen values issues anyway.
    with warnings.catch_warnings(action="ignore", category=RunWarning):
        setups = {setup.name: setup for setup in _with_gradients(build_setups(own, shared))}
    found = {}
    for name, tried in trials.items():
        kinds = {title: kind_of(setups[title]) for point in tried if (title := _title(name, point)) in setups}
        found[name] = Trials(
            tried, [[setups[title] for title in titles] for titles in group_by_kind(kinds)], shared
        )
        for batch in found[name].batches:
            replicas = len(batch) * own.seeds
            batch[0].checked_size(replicas, replicas if own.drawn_per_seed("problem") else 1)
    return found


def _with_gradients(setups: Sequence[Setup]) -> list[Setup]:
    """Generate the events of tuning trials, and return the trials in which at least one gradient is completed.

    A trial may complete none if, for example, its batch size is too large for the duration of the run.
    """
    try:
        return with_events(setups)
    except NoGradients:
        usable = []
        for setup in setups:
            with contextlib.suppress(NoGradients):
                usable += with_events([setup])
        return usable


def _initial_points(spec: Spec, name: str, budget: int) -> list[Point]:
    """Return the hyperparameter combinations that the tuning of the algorithm ``name`` tries first, at most ``budget``.

    They are spread over the grid, and do not depend on the result of any trial.
    """
    grid = spec.grids()[name]

    def start(key: str, values: list) -> int:
        value = spec.value_of(name, key)
        return values.index(value) if value in values else len(values) // 2

    count = min(budget, INITIAL_TRIALS if budget > INITIAL_TRIALS else BATCH_SIZE)
    shape, first = list(map(len, grid.values())), tuple(itertools.starmap(start, grid.items()))
    return [_point_at(grid, index) for index in initial_points(shape, first, count)]


def _next_points(spec: Spec, name: str, trials: Sequence[Mapping[str, Any]], sign: int) -> list[Point]:
    """Return the hyperparameter combinations to try next for the algorithm ``name``, given the finished ``trials``.

    The list is empty if the tuning is complete. ``sign`` is 1 if a lower metric is better, and -1 otherwise.
    """
    grid, tune = spec.grids()[name], _tune_of(spec)
    if tune.trials is None:
        return [] if trials else points(grid)
    if planned := _initial_points(spec, name, tune.trials)[len(trials) :]:
        return planned[:BATCH_SIZE]
    tried = [tuple(grid[key].index(value) for key, value in trial["values"].items()) for trial in trials]
    sign = sign if tune.target is None else 1  # A shorter time to the target is always better.
    losses = [math.inf if trial["score"] is None else sign * trial["score"] for trial in trials]
    shape, left = list(map(len, grid.values())), tune.trials - len(trials)
    chosen = next_batch(shape, tried, losses, min(BATCH_SIZE, left), is_last=left <= BATCH_SIZE)
    return [_point_at(grid, index) for index in chosen]


def _point_at(grid: Mapping[str, list], index: Index) -> Point:
    return {key: values[position] for (key, values), position in zip(grid.items(), index, strict=True)}


def _order(trial: Mapping[str, Any], sign: int) -> tuple:
    """Return a key that sorts trials from best to worst. ``sign`` is 1 if a lower metric is better, and -1 otherwise."""
    return missing_and_mean(trial.get("time_to_target_s", ())), missing_and_mean(trial["final"], sign)


def trial_setups(spec: Spec, done: Iterable[str] = ()) -> dict[str, Trials]:
    """Prepare the first round of hyperparameter tuning for each algorithm, without running it.

    A trial is a run with one combination of hyperparameters. In a full grid search, the first round contains all trials. If
    ``tune.trials`` allows fewer trials than the grid has points, later rounds are chosen from the results of this one.

    Args:
        spec: The configuration of the run, which must have a ``[tune]`` table.
        done: The names of the algorithms to leave out because they are tuned already.

    Returns:
        The trials of the first round, with their events generated, by the name of the algorithm.

    Raises:
        InvalidInput: A trial is invalid, or the trials that are computed together do not fit into memory.
    """
    first = _set_up(spec, {name: _next_points(spec, name, [], 1) for name in spec.grids()}, Shared())
    for name, trials in first.items():
        if not trials.batches:  # No trial completes a gradient. This raises the error that explains why.
            with_events(build_setups(_trials_spec(spec, {name: trials.points}), trials.shared))
    batches = {name: trials for name, trials in first.items() if name not in done}
    tune = _tune_of(spec)
    if batches:  # A simulation checks more than a setup does, and no folder exists yet.
        name, trials = next(iter(batches.items()))
        deciding(tune, spec.record_object(), together(trials.batches[0], name).metric_names())
    return batches


def tuned(
    spec: Spec,
    trials: Mapping[str, Trials],
    done: Mapping[str, Any],
    writer: RunWriter | None,
    *,
    progress: bool | None,
) -> Spec:
    """Tune the hyperparameters of every algorithm, and return the spec (configuration) with the best values filled in.

    A trial is a run with one combination of hyperparameters. ``tuning.json`` is updated after each algorithm.

    Args:
        spec: A spec with a ``[tune]`` table.
        trials: The first trials of each algorithm, from :func:`trial_setups`.
        done: The entries of ``tuning.json`` for the algorithms that are tuned already.
        writer: The writer of the run folder, or None if there is none.
        progress: Whether to show progress bars.

    Raises:
        RunFailed: Every trial of an algorithm diverged.
    """
    if trials:
        spec = with_measurement(spec, next(iter(trials.values())).batches[0][0])
    tune, entries = _tune_of(spec), dict(done)
    record = {
        "spec": spec.as_dict(),
        "seeds": _trials_spec(spec, {}).seed_list,
        "target": tune.target,
        "algorithms": entries,
    }

    def save() -> None:
        if writer is not None and ranks.is_first():
            folders.write_json(writer.path / "tuning.json", record)
            writer.manifest["tuning_wall_s"] = {name: entry["wall_s"] for name, entry in entries.items()}

    save()
    for name, first in trials.items():
        entries[name] = tune_algorithm(spec, name, first, progress=progress)
        save()
    return spec.at({name: entries[name]["chosen"] for name in spec.grids()})


def _title(name: str, point: Mapping[str, Any]) -> str:
    return f"{name} ({', '.join(f'{key} = {value}' for key, value in point.items())})"


def _measure(outcome: RunOutcome, metric: str, target: float | None, side: str) -> dict[str, Any]:
    """Summarize the outcome of one hyperparameter tuning trial, for the file ``tuning.json``.

    Args:
        outcome: The outcome of the trial.
        metric: The name of the metric by which trials are compared.
        target: The value that the metric should reach, or None.
        side: Whether the metric should be ``"below"`` or ``"above"`` the target.

    Returns:
        A dictionary. ``final`` lists the last value of the metric in each seed. If there is a target, ``time_to_target_s`` lists
        the time at which each seed reached it. ``score`` is the mean of these times, or of the final values if there is no
        target. A missing value, for example after divergence, is None, and so is a mean that would include it.
    """
    metrics = outcome.metrics()
    found = {"final": metrics[metric][:, -1]}
    if target is not None:
        found["time_to_target_s"] = np.atleast_1d(
            time_to_target(metrics["time_s"], metrics[metric], target, side)
        )
    entry = {
        key: [
            None if bad or not math.isfinite(value) else value
            for value, bad in zip(values.tolist(), outcome.diverged, strict=True)
        ]
        for key, values in found.items()
    }
    missing, mean = missing_and_mean(list(entry.values())[-1])
    return entry | {"score": None if missing else mean}


def tune_algorithm(spec: Spec, name: str, first: Trials, *, progress: bool | None = False) -> dict[str, Any]:
    """Tune one algorithm: run its trials (one per combination of hyperparameters), and choose the best.

    Args:
        spec: A spec with a ``[tune]`` table.
        name: The name of the algorithm.
        first: The algorithm's first trials, as :func:`trial_setups` returns them.
        progress: Whether to show progress bars.

    Returns:
        The algorithm's entry in ``tuning.json``, which is a dictionary with the following keys.

        * ``metric`` and ``direction`` give the metric that is compared, and whether lower or higher values are better.
        * ``trials`` lists the trials. Each has its hyperparameter ``values``, the ``final`` metric of each seed, and the
          ``score`` by which trials are ranked, a mean over the seeds. If the tuning has a target, each also has the
          ``time_to_target_s`` of each seed. A seed has None instead of a value if it failed or did not reach the target.
        * ``chosen`` holds the hyperparameter values of the best trial.
        * ``edges`` lists the hyperparameters whose best value is at an end of their grid, and ``edge`` is true if there are any.
        * ``wall_s`` is the wall time of the tuning in seconds.

    Raises:
        RunFailed: Every trial diverged.
    """
    began, tune, grid = time.perf_counter(), _tune_of(spec), spec.grids()[name]
    metric, side, sign, trials = "", "", 1, list[dict[str, Any]]()
    # The batches of a search adopt the shapes of the first, because compiling takes longer than running.
    current, shapes = first, None if tune.trials is None else BatchShapes()
    while True:
        failed = {"final": [None] * tune.seeds, "score": None}
        if tune.target is not None:
            failed["time_to_target_s"] = [None] * tune.seeds
        measured = {_title(name, point): failed for point in current.points}
        for batch in current.batches:
            simulation = together(batch, f"tuning {name}", shapes)
            metric, side = deciding(tune, spec.record_object(), simulation.metric_names())
            run_to_end(simulation, progress=progress)
            for outcome in outcomes(simulation, batch):
                measured[outcome.setup.name] = _measure(outcome, metric, tune.target, side)
            if shapes is not None and isinstance(simulation.executor, BatchedExecutor):
                shapes = simulation.executor.shapes
        sign = 1 if side == "below" else -1
        trials += [{"values": point, **measured[_title(name, point)]} for point in current.points]
        if not (more := _next_points(spec, name, trials, sign)):
            break
        current = _set_up(spec, {name: more}, first.shared)[name]
    best = min(trials, key=lambda trial: _order(trial, sign))
    if all(value is None for value in best["final"]) and not spec.survives_divergence:
        raise RunFailed(
            f"{name}: tuning failed because all {len(trials)} hyperparameter combinations that were tried diverged. "
            "Try smaller step sizes."
        )
    if best["score"] is None:
        what = "diverged" if tune.target is None else f"did not reach {metric} {tune.target:g}"
        warnings.warn(
            f"{name}: every tried point of the tuning grid {what} on at least one seed.", stacklevel=2
        )
    chosen = best["values"]
    edges = on_edge(grid, chosen)
    for key, end in edges.items():
        warnings.warn(
            f"{name}: the best {key}, {chosen[key]:g}, is the {end} value that was tried, so the optimum may be outside the "
            f"grid. Extend its list in tune before you draw conclusions from this run.",
            GridEdgeWarning,
            stacklevel=2,
        )
    return {
        "metric": metric, "direction": side, "trials": trials, "chosen": chosen, "edge": bool(edges), "edges": list(edges),
        "wall_s": time.perf_counter() - began,
    }  # fmt: skip
