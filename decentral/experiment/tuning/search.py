"""Hyperparameter tuning on separate seeds, before the run whose results are reported.

``sign`` is 1 if a lower metric is better, and -1 otherwise.

Trials that differ only in numeric values run in one simulation. On a given seed, they see the same
mini-batches and compute times. Trials that differ in the structure of the algorithm, such as its
compressor, run one after another.

A search runs in *search rounds*, each of which tries several points. A finished trial is a dict
with its point (``values``), its ``final`` metric per seed, and its ``score``, the mean of that
metric or of the time to the target. The value of a failed seed is None, and so is the score then.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax

from decentral._internal import ranks, ties
from decentral._internal.config.grid import Point, on_edge, points
from decentral._internal.config.overrides import changed, flat
from decentral._internal.metrics import Direction, criterion_name, is_of_workers
from decentral.analysis.statistics import cost_to_target, judged_metric, missing_and_mean
from decentral.errors import Conflict, GridEdgeWarning, InvalidInput, RunFailed, collected_warnings
from decentral.executor.batched.executor import BatchedExecutor
from decentral.executor.batched.schedule import BatchShapes
from decentral.experiment.experiment import Experiment, checked_setups
from decentral.experiment.launchers import Launcher, launcher_from, remove_job_files, run_tasks
from decentral.experiment.packing import pack, unpack
from decentral.experiment.tuning.options import Tune, deciding, target_of
from decentral.experiment.tuning.sampler import (
    BATCH_SIZE,
    INITIAL_TRIALS,
    initial_points,
    next_batch,
    scan_then_search,
)
from decentral.experiment.tuning.space import Space, space_of
from decentral.problem import PROBLEMS, Problem
from decentral.results import folder as folders
from decentral.results.record import Record
from decentral.results.writer import RunWriter
from decentral.simulation.batch import group_by_kind, kind_of, outcomes, together
from decentral.simulation.diagnostics.findings import Finding, issue, warnings_for_run
from decentral.simulation.driver import run_to_end
from decentral.simulation.events import with_events
from decentral.simulation.inputs import Cache, SameObject
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.setup import Setup
from decentral.simulation.tables import takes_seed


class Trials(NamedTuple):
    """One round of an algorithm's trials.

    Attributes:
        space: The points among which the whole search chooses.
        points: Those of this round.
        batches: The trials that can run, in groups that each share a simulation.
        errors: The errors of the other trials, by title.
    """

    space: Space
    points: list[Point]
    batches: list[list[Setup]]
    errors: dict[str, InvalidInput]


def _tune_of(experiment: Experiment) -> Tune:
    assert experiment.tune is not None
    return experiment.tune


def _target(experiment: Experiment) -> float | None:
    return target_of(_tune_of(experiment), experiment.record)


def _trials_experiment(experiment: Experiment, trials: Mapping[str, Sequence[Point]]) -> Experiment:
    """Return an experiment on the tuning seeds that has every trial as a separate method."""
    methods = [
        dataclasses.replace(
            experiment.with_settings(experiment.by_name[name], point), name=_title(name, point)
        )
        for name, trial_points in trials.items()
        for point in trial_points
    ]
    n_seeds = _tune_of(experiment).seeds
    first_seed = max(experiment.seeds) + 1
    return dataclasses.replace(
        experiment.with_methods(methods),
        seeds=tuple(range(first_seed, first_seed + n_seeds)),
        problems=_trial_problems(experiment),
        record=_trial_record(experiment),
        tune=None,
    )


def _trial_record(experiment: Experiment) -> Record:
    # Evaluations at given counts of events would count the events of all trials together.
    record = dataclasses.replace(experiment.record, events=None)
    metric = _tune_of(experiment).metric or record.target_metric or ""
    workers = record.evaluated_workers if is_of_workers(metric) else 0
    # The trials do not report a target, whose metric may be one of the test set.
    record = dataclasses.replace(
        record, target=None, target_metric=None, target_direction=None, workers=workers
    )
    if _target(experiment) is not None:
        return dataclasses.replace(record, spacing=record.spacing or "log")
    # Only the last evaluation decides.
    return dataclasses.replace(
        record, count=1, spacing="linear", times_s=record.times_s and record.times_s[-1:]
    )


def _trial_problems(experiment: Experiment) -> tuple[Any, ...]:
    changes = _tune_of(experiment).problem
    if not changes:
        return experiment.problems
    if not isinstance(experiment.problems[0], Mapping):
        message = (
            "Only a problem that is given as a table, with the key 'kind', can be "
            "changed for the trials."
        )
        raise Conflict("tune.problem", message, changes)
    # The cache knows problems by the identity of their table, so all rounds of trials must
    # use the same one.
    tables = changed({"problem": experiment.problems[0]}, dict(flat({"problem": changes})), "tune")
    key = "trials", SameObject(experiment.problems[0]), repr(changes)
    return (experiment.cache.get(key, lambda: tables["problem"]).value,)


def _set_up(
    experiment: Experiment, spaces: Mapping[str, Space], trials: Mapping[str, list[Point]]
) -> dict[str, Trials]:
    """Generate the events of each algorithm's trials, and group the trials into batches."""
    of_trials = _trials_experiment(experiment, trials)
    # Every trial would repeat the warnings that the final run with the chosen values issues anyway.
    with collected_warnings() as noticed:
        usable, errors = _runnable(of_trials)
    setups = {setup.name: dataclasses.replace(setup, is_trial=True) for setup in usable}
    issue(warning for warning in noticed if not str(warning).startswith(tuple(of_trials.by_name)))
    rounds = {}
    for name, trial_points in trials.items():
        trial_names = [_title(name, point) for point in trial_points]
        batching_keys = {
            trial_name: kind_of(setups[trial_name])
            for trial_name in trial_names
            if trial_name in setups
        }
        batches = [
            [setups[trial_name] for trial_name in group] for group in group_by_kind(batching_keys)
        ]
        rounds[name] = Trials(
            spaces[name],
            trial_points,
            batches,
            {title: errors[title] for title in trial_names if title in errors},
        )
        for batch in batches:
            n_seeds = len(batch) * len(of_trials.seeds)
            data_sets = n_seeds if takes_seed(of_trials.problems[0], PROBLEMS) else 1
            # This rejects a batch that does not fit into memory.
            batch[0].checked_size(n_seeds, data_sets)
    return rounds


def _runnable(trials: Experiment) -> tuple[list[Setup], dict[str, InvalidInput]]:
    """Return the setups and events of the trials that can run, and the errors of the others."""
    # Together, trials with the same timing share their events.
    with contextlib.suppress(InvalidInput):
        return with_events(checked_setups(trials), checks=()), {}
    setups = []
    errors = {}
    for method in trials.methods:
        try:
            setups += with_events(checked_setups(trials.with_methods([method])), checks=())
        except InvalidInput as error:
            errors[method.name] = error
    return setups, errors


def _next_points(
    space: Space, budget: int | None, trials: Sequence[Mapping[str, Any]], sign: int
) -> list[Point]:
    """Return the points to try after ``trials``, or none if the search is complete."""
    if budget is None:  # A full grid search tries all points in its first round.
        return [] if trials else points(space.grid)
    tried = [space.index_of(trial["values"]) for trial in trials]
    losses = _losses(trials, sign)
    remaining = budget - len(trials)
    if space.scan is not None:
        indices = scan_then_search(space.scan, space.shape, space.start, tried, losses, remaining)
    else:
        # A Bayesian search starts with fixed points, and then chooses by the results so far.
        count = min(budget, INITIAL_TRIALS if budget > INITIAL_TRIALS else BATCH_SIZE)
        untried = initial_points(space.shape, space.start, count)[len(trials) :]
        indices = untried[:BATCH_SIZE] or next_batch(
            space.shape, tried, losses, min(BATCH_SIZE, remaining), is_last=remaining <= BATCH_SIZE
        )
    return list(map(space.point_at, indices))


def _losses(trials: Sequence[Mapping[str, Any]], sign: int) -> list[float]:
    """Return a number per trial for the search to minimize, which is infinite if it diverged."""
    if not trials or "time_to_target_s" not in trials[0]:
        return [math.inf if trial["score"] is None else sign * trial["score"] for trial in trials]
    losses = [math.inf if trial["score"] is None else trial["score"] for trial in trials]
    # Trials that miss the target follow the slowest success in their order, which leads the
    # search toward the target even before any trial has reached it.
    slowest_s = max(filter(math.isfinite, losses), default=0.0) or 1.0
    missed = [
        k for k, trial in enumerate(trials) if trial["score"] is None and None not in trial["final"]
    ]
    orders = sorted({_order(trials[k], sign) for k in missed})
    for k in missed:
        losses[k] = slowest_s * (1 + (1 + orders.index(_order(trials[k], sign))) / len(orders))
    return losses


def _order(trial: Mapping[str, Any], sign: int) -> tuple:
    """Return a key that sorts trials from best to worst."""
    n_diverged, mean_final = missing_and_mean(trial["final"], sign)
    return n_diverged, *missing_and_mean(trial.get("time_to_target_s", ())), mean_final


def trial_setups(experiment: Experiment, done: Iterable[str] = ()) -> dict[str, Trials]:
    """Prepare the first round of trials of each algorithm that is not in ``done``.

    A full grid search has only one round.
    """
    if len(experiment.problems) > 1 or len(experiment.topologies) > 1:
        raise Conflict(
            "tune",
            "Tuning runs further seeds, so it needs one problem and one graph instead "
            "of a list of them.",
        )
    to_check = _tune_of(experiment).points_to_check(list(experiment.by_name))
    experiment.call_all({"": [partial(experiment.at, {name: point}) for name, point in to_check]})
    spaces = {name: space_of(experiment, name) for name in experiment.grids()}
    # The sign has no effect as long as there are no results.
    budget = _tune_of(experiment).budget
    first_points = {name: _next_points(space, budget, [], sign=1) for name, space in spaces.items()}
    first_rounds = _set_up(experiment, spaces, first_points)
    for trials in first_rounds.values():
        if not trials.batches:
            raise next(iter(trials.errors.values()))
    pending = {name: trials for name, trials in first_rounds.items() if name not in done}
    tune = _tune_of(experiment)
    if pending:
        # Building one simulation reveals further invalid settings before the run folder is created.
        name, trials = next(iter(pending.items()))
        recorded_metrics = together(trials.batches[0], name).metric_names()
        # This rejects an unknown tuning metric.
        deciding(tune, experiment.record, recorded_metrics)
    return pending


def tuned(
    experiment: Experiment,
    trials: Mapping[str, Trials],
    done: Mapping[str, Any],
    writer: RunWriter | None,
    *,
    progress: bool | None,
    launcher: str | Launcher = "inline",
) -> Experiment:
    """Tune the algorithms, and return the experiment with their best values.

    ``trials`` has the first round of each algorithm that remains to be tuned. ``tuning.json`` is
    updated after each batch of trials, so that an interrupted run can resume. ``done`` holds its
    earlier contents. A ``launcher`` runs the search of each algorithm as one task.
    """
    if trials:
        # If the gradient time was measured, all trials and the final run use the same measurement.
        first_batch = next(iter(trials.values())).batches[0]
        experiment = experiment.with_measurement(first_batch[0].measured_s)
    entries = dict(done.get("algorithms", {}))
    unfinished = dict(done.get("unfinished", {}))
    # The grids may have grown, so finished searches are repeated, which takes no time for the
    # trials that they have.
    earlier_wall_s = {}
    for name in trials.keys() & entries.keys():
        entry = entries.pop(name)
        unfinished[name] = _finished_trials(name, entry)
        earlier_wall_s[name] = entry["wall_s"]
    record = {
        "spec": experiment.as_dict(),
        "seeds": list(_trials_experiment(experiment, {}).seeds),
        "target": _target(experiment),
        "algorithms": entries,
        "unfinished": unfinished,
    }

    def save() -> None:
        if writer is not None and ranks.is_first():
            folders.write_json(writer.claim("tuning.json"), record)
            writer.manifest["tuning_wall_s"] = {
                name: entry["wall_s"] for name, entry in entries.items()
            }

    save()
    # The task of a launcher saves its finished trials in a file of its own.
    task_files = {}
    for name in trials:
        unfinished.setdefault(name, {})
        task_files[name] = writer and writer.path.absolute() / "checkpoint" / f"search_{name}.json"
        if task_files[name] and task_files[name].is_file():
            unfinished[name] |= folders.read_json(task_files[name], "tuning")
    if launcher == "inline":
        searches = (
            (
                name,
                tune_algorithm(experiment, name, first, unfinished[name], save, progress=progress),
            )
            for name, first in trials.items()
        )
    else:
        folder = Path("decentral-jobs") if writer is None else writer.path / "jobs"
        tasks = {name: (name, unfinished[name], task_files[name]) for name in trials}
        searches = _launched(experiment, tasks, launcher, folder)
    for name, entry in searches:
        entries[name] = entry
        entries[name]["wall_s"] += earlier_wall_s.get(name, 0.0)
        # A Bayesian search takes another path on a larger grid. Only trials of earlier searches
        # include their values.
        results = [trial["result"] for trial in unfinished.pop(name).values()]
        left_out = [
            trial for trial in results if "values" in trial and trial not in entries[name]["trials"]
        ]
        if left_out:
            entries[name]["earlier_trials"] = left_out
        save()
        if task_files[name]:
            task_files[name].unlink(missing_ok=True)
    # Tasks end in any order.
    record["algorithms"] = {name: entries[name] for name in experiment.grids()}
    save()
    chosen = {name: entries[name]["chosen"] for name in experiment.grids()}
    return with_choices(experiment.at(chosen), record)


def _launched(
    experiment: Experiment, tasks: dict[str, tuple], launcher: str | Launcher, folder: Path
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Run :func:`search_task` with the last arguments in ``tasks``, and yield names and entries."""
    ranks.require_one_process("A search with a launcher")
    # A problem that is given as a table is built again by each task.
    problems = tuple(
        problem.without_caches() if isinstance(problem, Problem) else problem
        for problem in experiment.problems
    )
    # A task must enable float64 before it unpacks any array.
    packed = pack(dataclasses.replace(experiment, problems=problems, cache=Cache()))
    has_x64 = bool(jax.config.read("jax_enable_x64"))
    tasks = {name: (packed, has_x64, *arguments) for name, arguments in tasks.items()}
    failures = []
    with launcher_from(launcher, folder) as (workers, at_once):
        for name, result in run_tasks(workers, at_once, f"{__name__}:search_task", tasks):
            if result.error is None:
                yield name, result.value
            else:
                failures.append(f"The search of {name} failed. {result.error}")
    if failures:
        raise RunFailed("\n".join(failures))
    remove_job_files(folder)


def search_task(
    packed: object, has_x64: bool, name: str, finished: dict[str, Any], file: Path | None
) -> dict[str, Any]:
    """Run the whole search of one algorithm, and return its entry. Launchers execute this task."""

    def save() -> None:
        if file is not None:
            folders.no_link(file.parent).mkdir(exist_ok=True)
            folders.write_json(file, finished)

    if file is not None and file.is_file():  # The task is repeated, because its process has died.
        finished |= folders.read_json(file, "tuning")
    with jax.enable_x64(has_x64), collected_warnings():  # The caller has issued the warnings.
        experiment = unpack(packed)
        space = space_of(experiment, name)
        first_points = _next_points(space, _tune_of(experiment).budget, [], sign=1)
        first_round = _set_up(experiment, {name: space}, {name: first_points})[name]
        return tune_algorithm(experiment, name, first_round, finished, save)


def _finished_trials(name: str, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the trials of a finished search by title, as an unfinished search stores them."""
    ranking = {"metric": entry["metric"], "direction": entry["direction"]}
    trials = [*entry["trials"], *entry.get("earlier_trials", ())]
    return {_title(name, trial["values"]): ranking | {"result": trial} for trial in trials}


def with_choices(experiment: Experiment, record: Mapping[str, Any]) -> Experiment:
    """Give the methods the chosen values of a ``tuning.json``, and the warnings about them."""
    methods = experiment.by_name
    for name, entry in record.get("algorithms", {}).items():
        if name in experiment.grids():
            is_automatic = _tune_of(experiment).auto
            target = _target(experiment)
            findings = [*_failed_search(entry, target)]
            notes = [f"tuned for the {criterion_name(entry['metric'], target)}"]
            if is_automatic:
                notes[0] += (
                    f", with {len(entry['trials'])} trials on {len(record['seeds'])} other seeds"
                )
                notes.append(_chosen_values(entry))
            else:
                findings += _doubts_about_grid(experiment.grids()[name], entry)
            methods[name] = dataclasses.replace(
                methods[name],
                tuned=entry["chosen"],
                tuning_notes=tuple(notes),
                is_auto_tuned=is_automatic,
                warnings=(*methods[name].warnings, *warnings_for_run(name, findings)),
            )
            experiment = _with_tuned_target(experiment, entry)
    return experiment.with_methods(list(methods.values()))


def _with_tuned_target(experiment: Experiment, entry: Mapping[str, Any]) -> Experiment:
    """Report the time to the target of the search, unless ``record`` asks for another."""
    record = experiment.record
    target = _target(experiment)
    if (
        target is None
        or record.target is not None
        or record.target_metric not in (None, entry["metric"])
    ):
        return experiment
    record = dataclasses.replace(
        record, target=target, target_metric=entry["metric"], target_direction=entry["direction"]
    )
    return dataclasses.replace(experiment, record=record)


def _chosen_values(entry: Mapping[str, Any]) -> str:
    """List the values that an automatic search chose, and mark those that ended their range."""
    parts = []
    for key, value in entry["chosen"].items():
        text = f"{value:g}" if isinstance(value, float) else json.dumps(value)
        mark = " (the end of its range)" if key in entry["edges"] else ""
        parts.append(f"{key.rpartition('.')[2]} = {text}{mark}")
    return ", ".join(parts)


def _failed_search(entry: Mapping[str, Any], target: float | None) -> Iterator[Finding]:
    if all(trial["score"] is None for trial in entry["trials"]):
        failure = "diverged" if target is None else f"did not reach {entry['metric']} {target:g}"
        yield f"every tried point of the tuning grid {failure} on at least one seed."
    elif len(entry["trials"]) > 2 and len({str(trial["final"]) for trial in entry["trials"]}) == 1:
        yield (
            "all trials of the tuning had the same result, so the chosen values mean nothing. The "
            "run may end before the model changes. Use a later stop."
        )


def _doubts_about_grid(grid: Mapping[str, list], entry: Mapping[str, Any]) -> Iterator[Finding]:
    """Find trials that could not run, and chosen values that are unstable or on an edge."""
    for trial in entry["trials"]:
        if "error" in trial:
            yield (
                f"the trial with {trial['values']} could not run, and ranks last. {trial['error']}"
            )
    chosen = entry["chosen"]
    if "earlier_trials" in entry:
        sign = 1 if entry["direction"] == "below" else -1
        best = ties.smallest(
            [*entry["trials"], *entry["earlier_trials"]], key=lambda trial: _order(trial, sign)
        )
        if best["values"] != chosen:
            yield (
                f"the search of the larger grid missed the better trial {best['values']} of the "
                "smaller one. Search again with more tune.trials, in another folder."
            )
    for trial in entry["trials"]:
        if (
            None in trial["final"]
            and "error" not in trial
            and _are_adjacent(grid, chosen, trial["values"])
        ):
            yield (
                f"the best trial, {chosen}, is next to {trial['values']}, which diverged, so it "
                "may be unstable on other seeds. Tune again with more tune.seeds, or without "
                "these two values."
            )
            break
    for key, extreme in _open_edges(grid, chosen).items():
        yield GridEdgeWarning(
            f"the best {key}, {chosen[key]:g}, is the {extreme} value that was tried, so the "
            "optimum may be outside the grid. Extend its list in tune before you draw "
            "conclusions from this run."
        )


def _open_edges(grid: Mapping[str, list], chosen: Point) -> dict[str, str]:
    """Return the edges of the grid that the chosen values lie on, without natural limits."""

    def is_natural_limit(key: str) -> bool:
        is_count = key.rpartition(".")[2] in ("local_steps", "accumulate")
        return chosen[key] == 0 or (is_count and chosen[key] == 1)

    return {key: edge for key, edge in on_edge(grid, chosen).items() if not is_natural_limit(key)}


def _are_adjacent(grid: Mapping[str, list], first: Point, second: Point) -> bool:
    """Return whether two points are neighbors in one number, and at most fourfold apart."""
    keys = [key for key in grid if first[key] != second[key]]
    if len(keys) != 1 or not all(isinstance(value, int | float) for value in grid[keys[0]]):
        return False
    (key,) = keys
    low, high = sorted([first[key], second[key]])
    return high <= 4 * low and not any(low < value < high for value in grid[key])


def _title(name: str, point: Mapping[str, Any]) -> str:
    return f"{name} ({', '.join(f'{key} = {value}' for key, value in point.items())})"


def _measure(
    outcome: RunOutcome, metric: str, target: float | None, side: Direction
) -> dict[str, Any]:
    """Return a trial's final metric and time to target per seed, and its mean ``score``.

    A missing value, as after divergence, is None, and so is a mean that would include it.
    """
    metrics = outcome.metrics()
    per_seed = {"final": metrics[judged_metric(metrics, metric)][:, -1]}
    if target is not None:
        per_seed["time_to_target_s"] = cost_to_target(metrics, metric, target, direction=side)
    entry = {
        key: [
            None if diverged or not math.isfinite(value) else value
            for value, diverged in zip(values.tolist(), outcome.ending.diverged, strict=True)
        ]
        for key, values in per_seed.items()
    }
    missing, mean = missing_and_mean(entry["final" if target is None else "time_to_target_s"])
    return entry | {"score": None if missing else mean}


def tune_algorithm(
    experiment: Experiment,
    name: str,
    first: Trials,
    finished: dict[str, Any] | None = None,
    save: Callable[[], None] = lambda: None,
    *,
    progress: bool | None = False,
) -> dict[str, Any]:
    """Run an algorithm's trials, choose the best, and return its entry in ``tuning.json``.

    ``first`` is the first round of trials. ``finished`` has the results so far by title, and
    ``save`` is called when it grows.
    """
    began_s = time.perf_counter()
    trials, metric, direction = _run_trials(
        experiment, name, first, {} if finished is None else finished, save, progress
    )
    sign = 1 if direction == "below" else -1
    best = ties.smallest(trials, key=lambda trial: _order(trial, sign))
    if all(value is None for value in best["final"]) and not experiment.survives_divergence:
        raise RunFailed(
            f"{name}: tuning failed because all {len(trials)} hyperparameter combinations that "
            "were tried diverged. Try smaller step sizes."
        )
    chosen = best["values"]
    edges = _open_edges(first.space.grid, chosen)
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
    experiment: Experiment,
    name: str,
    first_round: Trials,
    finished: dict[str, Any],
    save: Callable[[], None],
    progress: bool | None,
) -> tuple[list[dict[str, Any]], str, str]:
    """Run all rounds of a search, and return its trials, its metric and the metric's direction."""
    tune = _tune_of(experiment)
    failed_result = {"final": [None] * tune.seeds, "score": None}
    if _target(experiment) is not None:
        failed_result["time_to_target_s"] = [None] * tune.seeds
    # The batches of a Bayesian search reuse the array shapes of the first, and so its compiled
    # program, because compiling takes longer than running.
    is_full_grid = tune.budget is None
    compiled_shapes = None if is_full_grid else BatchShapes()
    trials: list[dict[str, Any]] = []
    current_round = first_round
    while True:
        for planned in current_round.batches:
            batch = [setup for setup in planned if setup.name not in finished]
            if not batch:
                continue
            simulation = together(batch, f"tuning {name}", compiled_shapes)
            metric, direction = deciding(tune, experiment.record, simulation.metric_names())
            with collected_warnings():  # Poor trials are expected.
                run_to_end(simulation, progress=progress)
            for outcome in outcomes(simulation, batch):
                measured = _measure(outcome, metric, _target(experiment), direction)
                finished[outcome.setup.name] = {
                    "metric": metric,
                    "direction": direction,
                    "result": measured,
                }
            save()
            if compiled_shapes is not None and isinstance(simulation.executor, BatchedExecutor):
                compiled_shapes = simulation.executor.shapes
        for point in current_round.points:
            error = current_round.errors.get(_title(name, point))
            result = (
                failed_result | {"error": str(error)}
                if error
                else finished[_title(name, point)]["result"]
            )
            trials.append({"values": point, **result})
        first_result = next(iter(finished.values()))
        metric = first_result["metric"]
        direction = first_result["direction"]

        space = first_round.space
        next_points = _next_points(
            space, tune.budget, trials, sign=1 if direction == "below" else -1
        )
        if not next_points:
            return trials, metric, direction
        current_round = _set_up(experiment, {name: space}, {name: next_points})[name]
