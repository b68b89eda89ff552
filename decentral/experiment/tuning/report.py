"""The notes and warnings about a finished search, from its entry in ``tuning.json``."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Mapping
from typing import Any

from decentral._internal import ties
from decentral._internal.config.grid import Point, on_edge
from decentral._internal.metrics import criterion_name
from decentral.errors import GridEdgeWarning
from decentral.experiment.experiment import Experiment
from decentral.experiment.tuning.trials import History, Trial, tuning_target
from decentral.simulation.diagnostics.findings import Finding, warnings_for_run


def with_choices(experiment: Experiment, record: Mapping[str, Any]) -> Experiment:
    """Give the methods the chosen values of a ``tuning.json``, and the warnings about them."""
    methods = experiment.by_name
    for name, entry in record.get("algorithms", {}).items():
        if name in experiment.grids():
            is_automatic = experiment.tuning.auto
            target = tuning_target(experiment)
            findings = [*_failed_search(entry, target)]
            notes = [f"tuned for the {criterion_name(entry['metric'], target)}"]
            if is_automatic:
                n_seeds = len(record["seeds"])
                seeds = "another seed" if n_seeds == 1 else f"{n_seeds} other seeds"
                notes[0] += f", with {len(entry['trials'])} trials on {seeds}"
                notes.append(_chosen_values(entry))
            else:
                findings += _doubts_about_grid(experiment.grids()[name], entry)
            methods[name] = dataclasses.replace(
                methods[name],
                tuned=entry["chosen"],
                tuning_notes=tuple(notes),
                is_auto_tuned=is_automatic,
                tuning={"seeds": record["seeds"], "target": target, "algorithms": {name: entry}},
                warnings=(*methods[name].warnings, *warnings_for_run(name, findings)),
            )
            experiment = _with_tuned_target(experiment, entry)
    return experiment.with_methods(list(methods.values()))


def _with_tuned_target(experiment: Experiment, entry: Mapping[str, Any]) -> Experiment:
    """Report the time to the target of the search, unless ``record`` asks for another."""
    record = experiment.record
    target = tuning_target(experiment)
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
    for key, value in (entry["chosen"] | entry.get("fixed", {})).items():
        text = f"{value:g}" if isinstance(value, float) else json.dumps(value)
        if key in entry.get("fixed", ()):
            text += " (not searched)"
        elif key in entry["edges"]:
            text += " (the end of its range)"
        parts.append(f"{key.rpartition('.')[2]} = {text}")
    return ", ".join(parts)


def _failed_search(entry: Mapping[str, Any], target: float | None) -> Iterator[Finding]:
    trials = list(map(Trial.from_dict, entry["trials"]))
    if all(trial.score is None for trial in trials):
        failure = "diverged" if target is None else f"did not reach {entry['metric']} {target:g}"
        yield f"every tried point of the tuning grid {failure} on at least one seed."
    elif len(trials) > 2 and all(trial.final == trials[0].final for trial in trials):
        yield (
            "all trials of the tuning had the same result, so the chosen values mean nothing. The "
            "run may end before the model changes. Use a later stop."
        )


def _doubts_about_grid(grid: Mapping[str, list], entry: Mapping[str, Any]) -> Iterator[Finding]:
    """Find trials that could not run, and chosen values that are unstable or on an edge."""
    history = History.from_dict(entry)
    for trial in history.trials:
        if trial.error:
            yield f"the trial with {trial.values} could not run, and ranks last. {trial.error}"
    chosen = entry["chosen"]
    best = ties.smallest(history.trials, key=history.order)
    if "earlier_trials" in entry and best.values != chosen:
        yield (
            f"the search of the larger grid missed the better trial {best.values} of the "
            "smaller one. Search again with more tune.trials, in another folder."
        )
    for trial in history.trials:
        if None in trial.final and not trial.error and _are_adjacent(grid, chosen, trial.values):
            yield (
                f"the best trial, {chosen}, is next to {trial.values}, which diverged, so it "
                "may be unstable on other seeds. Tune again with more tune.seeds, or without "
                "these two values."
            )
            break
    for key, extreme in open_edges(grid, chosen).items():
        yield GridEdgeWarning(
            f"the best {key}, {chosen[key]:g}, is the {extreme} value that was tried, so the "
            "optimum may be outside the grid. Extend its list in tune before you draw "
            "conclusions from this run."
        )


def open_edges(grid: Mapping[str, list], chosen: Point) -> dict[str, str]:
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
