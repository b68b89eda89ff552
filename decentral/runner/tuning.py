"""Tuning: hyper-parameters chosen on seeds of their own before the run.

The points of an algorithm's grid, each on every tuning seed, are replicas of one run: on one seed all of them see the same
events and mini-batches. Points that differ in more than numbers (a count of local steps, a protocol) run one after another.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import time
import warnings
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from decentral.analysis.statistics import missing_and_mean, time_to_target
from decentral.config.grid import on_edge, points
from decentral.errors import GridEdgeWarning, RunFailed
from decentral.simulation.batch import alike, kind_of, outcomes, together
from decentral.simulation.memory import check_memory
from decentral.simulation.simulation import Simulation
from decentral.spec.tune import deciding

if TYPE_CHECKING:
    from decentral.spec.build import Prepared
    from decentral.spec.spec import Spec


# -- running -----------------------------------------------------------------------------------------------------------


def trials_of(spec: Spec) -> Spec:
    """The spec of all trials: one algorithm per point of a grid, on the tuning seeds."""
    tune = spec.tune_object()
    assert tune is not None
    tables = []
    for name, grid in spec.grids().items():
        for point in points(grid):
            table = spec.at({name: point}).algorithm[spec.algorithm_names().index(name)]
            tables.append(dataclasses.replace(table, name=_title(name, point)))
    return dataclasses.replace(
        spec,
        seed=spec.seed + spec.seeds,
        seeds=tune.seeds,
        algorithm=tuple(tables),
        # Numbers of events would be those of all replicas together.
        record=dataclasses.replace(spec.record, events=None),
        tune=None,
    )


class TrialRun(NamedTuple):
    """Some points of an algorithm's grid, each on all tuning seeds, as one simulation."""

    algorithm: str
    trials: list[tuple[Prepared, str]]
    simulation: Simulation


def trial_runs(spec: Spec, trials: Prepared, done: Iterable[str] = ()) -> Iterator[TrialRun]:
    """The runs of all trials: the first one is made now, the others when their turn comes.

    Args:
        spec: with the grids.
        trials: what was prepared from :func:`trials_of`.
        done: algorithms that are tuned already.

    Raises:
        InvalidInput: too large for the memory, or no such metric.
    """
    tune, batches = spec.tune_object(), []
    assert tune is not None
    for name, grid in spec.grids().items():
        if name not in done:
            titles = [_title(name, point) for point in points(grid)]
            batches += [(name, members) for members in alike({one: kind_of(trials, one) for one in titles})]
    for _, members in batches:
        first, replicas = members[0], len(members) * trials.spec.seeds
        run = dataclasses.replace(trials.conditions[first], seeds=range(replicas))
        data_sets = replicas if trials.spec.drawn_per_seed("problem") else 1
        check_memory(
            run, trials.networks[first][0], trials.problems[0], trials.algorithms[first][0], data_sets
        )

    def made(name: str, members: list[str]) -> TrialRun:
        batch = [(trials, title) for title in members]
        simulation = together(batch, f"tuning {name}")
        deciding(tune, trials.record, simulation.metric_names())
        return TrialRun(name, batch, simulation)

    later = itertools.starmap(made, batches)
    return itertools.chain([next(later)] if batches else [], later)


def _title(name: str, point: Mapping[str, Any]) -> str:
    return f"{name} ({', '.join(f'{key} = {value}' for key, value in point.items())})"


def tune_algorithm(spec: Spec, runs: Iterable[TrialRun], *, progress: bool = False) -> dict[str, Any]:
    """Run one algorithm's trials and choose.

    Args:
        spec: with the grids.
        runs: the runs of one algorithm's trials.
        progress: show progress bars.

    Returns:
        As in ``tuning.json``: ``trials`` (each with ``values``, the ``final`` metric on each seed, None where it diverged,
        with a target ``time_to_target_s``, None where it was never reached, and ``score``, the mean of what decides),
        ``metric``, ``direction``, ``chosen``, ``edges`` (the keys of which the best value is the smallest or largest tried),
        ``edge`` (there is one) and ``wall_s``.

    Raises:
        RunFailed: every trial diverged.
    """
    began = time.perf_counter()
    tune, name, metric, side = spec.tune_object(), "", "", ""
    assert tune is not None
    measured: dict[str, dict[str, Any]] = {}
    for run in runs:
        name = run.algorithm
        run.simulation.run(progress=progress)
        for (_, title), outcome in zip(run.trials, outcomes(run.simulation, run.trials), strict=True):
            metrics = outcome.metrics()
            metric, side = deciding(tune, spec.record_object(), metrics)
            found = {"final": metrics[metric][:, -1]}
            if tune.target is not None:
                times_s = time_to_target(metrics["time_s"], metrics[metric], tune.target, side)
                found["time_to_target_s"] = np.atleast_1d(times_s)
            entry = {
                key: [
                    None if bad or not math.isfinite(value) else value
                    for value, bad in zip(values.tolist(), outcome.diverged, strict=True)
                ]
                for key, values in found.items()
            }
            missing, mean = missing_and_mean(list(entry.values())[-1])
            measured[title] = entry | {"score": None if missing else mean}
    grid = spec.grids()[name]
    trials = [{"values": point, **measured[_title(name, point)]} for point in points(grid)]
    sign = 1 if side == "below" else -1
    best = min(
        trials,
        key=lambda trial: (
            missing_and_mean(trial.get("time_to_target_s", ())),
            missing_and_mean(trial["final"], sign),
        ),
    )
    if all(value is None for value in best["final"]):
        raise RunFailed(f"{name}: all {len(trials)} points of its grid diverged. Try smaller step sizes.")
    if best["score"] is None:
        what = "diverged" if tune.target is None else f"did not reach {metric} {tune.target:g}"
        warnings.warn(f"{name}: every point of its grid {what} on some tuning seed.", stacklevel=2)
    chosen = best["values"]
    edges = on_edge(grid, chosen)
    for key, end in edges.items():
        warnings.warn(
            f"{name}: the best {key}, {chosen[key]:g}, is the {end} of those tried. Try values beyond it "
            f"(tune.algorithm.{name}.{key}); until then this run decides no claim.",
            GridEdgeWarning,
            stacklevel=2,
        )
    return {
        "metric": metric, "direction": side, "trials": trials, "chosen": chosen, "edge": bool(edges), "edges": list(edges),
        "wall_s": time.perf_counter() - began,
    }  # fmt: skip


# -- drawing -----------------------------------------------------------------------------------------------------------
