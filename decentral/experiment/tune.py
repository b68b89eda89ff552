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
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from decentral.analysis.plots import STYLE, save_figure, styles
from decentral.analysis.statistics import missing_and_mean, time_to_target
from decentral.engine.metrics import DECIDING, require_direction, require_recorded
from decentral.errors import GridEdgeWarning, InvalidInput, RunFailed, check_choice, check_integer
from decentral.experiment.axes import on_edge
from decentral.experiment.memory import check_memory
from decentral.experiment.overrides import addressed, flat
from decentral.experiment.replicas import alike, kind_of, outcomes, together
from decentral.experiment.simulation import Simulation

if TYPE_CHECKING:
    from decentral.experiment.prepared import Prepared
    from decentral.experiment.record import Record
    from decentral.experiment.spec import Spec

_TALLEST = 1e6
"""Of the axis of a figure: the highest value over the lowest."""
MOST_TRIALS = 1000
"""Of one algorithm."""


@dataclass(frozen=True)
class Tune:
    """What to try before the run, and what decides.

    Args:
        algorithm: lists of values to try, in the shape of ``--set``: ``X`` for all algorithms, ``NAME.X`` for one, which
            goes before. Several keys make a grid of all combinations. An algorithm without a list is not tuned.
        seeds: tuning seeds. They follow the last of the run's own, so none decides and is then reported.
        metric: its mean over the tuning seeds at the end of the run decides. By default ``record.target_metric``, or else
            suboptimality where the optimum is known, or else loss.
        target: decide by the simulated seconds the metric takes to this level instead.
        direction: ``"below"`` where less of the metric is better, ``"above"`` where more is; needed for scores of your own.
    """

    algorithm: dict[str, Any]
    seeds: int = 3
    metric: str | None = None
    target: float | None = None
    direction: str | None = None

    def __post_init__(self) -> None:
        check_integer("tune.seeds", self.seeds)
        if self.target is not None and not math.isfinite(self.target):
            raise InvalidInput("tune.target", self.target, "a finite number")
        if self.direction is not None:
            check_choice("tune.direction", self.direction, ("above", "below"))
        if not isinstance(self.algorithm, Mapping) or not self.algorithm:
            advice = "e.g. [tune] and below it algorithm.optimizer.learning_rate = [0.05, 0.1, 0.2]"
            raise InvalidInput("tune.algorithm", self.algorithm, "keys and lists of values to try", advice)

    def grids(self, names: Sequence[str]) -> dict[str, dict[str, list]]:
        """Algorithm -> dotted key -> values to try, of those that are tuned.

        Args:
            names: of the algorithms.

        Raises:
            InvalidInput: no list, a value twice, no algorithm of this name, or unequal numbers of trials.
        """
        read = []
        for key, values in flat(self.algorithm):
            said = f"tune.algorithm.{key}"
            if not isinstance(values, list | tuple) or not values:
                raise InvalidInput(said, values, "a list of values to try")
            if any(values.count(value) > 1 for value in values):
                raise InvalidInput(said, list(values), "each value once")
            whose, own = addressed(key, names, said, values)
            if own in ("kind", "name"):
                advice = "Another algorithm is another [[algorithm]] table."
                raise InvalidInput(said, list(values), "hyper-parameters", advice)
            read.append((whose, own, list(values)))
        grids: dict[str, dict[str, list]] = {name: {} for name in names}
        # one's own come after all's
        for whose, key, values in sorted(read, key=lambda entry: -len(entry[0])):
            for name in whose:
                grids[name][key] = values
        grids = {name: grid for name, grid in grids.items() if grid}
        trials = {name: math.prod(map(len, grid.values())) for name, grid in grids.items()}
        if len(set(trials.values())) > 1 or max(trials.values()) > MOST_TRIALS:
            said = ", ".join(f"{count:,} for {name}" for name, count in trials.items())
            allowed = f"the same number for every algorithm that is tuned, at most {MOST_TRIALS:,}"
            advice = "The one with more of them would have more luck."
            raise InvalidInput("tune.algorithm", f"trials: {said}", allowed, advice)
        return grids


def points(grid: Mapping[str, Sequence]) -> list[dict[str, Any]]:
    """All combinations of a grid: dotted key -> value."""
    return [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]


def deciding(tune: Tune, record: Record, recorded: Iterable[str]) -> tuple[str, str]:
    """The metric that decides, and on which side of a value it is better.

    Args:
        tune: what was asked for.
        record: whose target metric it is by default.
        recorded: the metrics that are.

    Raises:
        InvalidInput: it is not recorded, or its direction is not known.
    """
    recorded, given = tuple(recorded), tune.direction
    metric = tune.metric or record.target_metric
    if metric == record.target_metric:
        given = given or record.target_direction
    metric = metric or next((name for name in DECIDING if name in recorded), "loss")
    require_recorded("tune.metric", metric, recorded)
    return metric, require_direction(metric, given, "tune.direction")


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


def plot_tuning(record: Mapping[str, Any], path: Path) -> Path:
    """The best score at every value that was tried, a panel for each key.

    Args:
        record: the contents of ``tuning.json``.
        path: a PNG, PDF or SVG file.
    """
    import matplotlib
    from matplotlib.figure import Figure

    algorithms, target = record["algorithms"], record["target"]
    metric = next(iter(algorithms.values()))["metric"]
    keys = list(dict.fromkeys(key for entry in algorithms.values() for key in entry["chosen"]))
    look = styles(algorithms)
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(0.6 + 3.7 * len(keys), 3.4), layout="constrained")
        for axes, key in zip(figure.subplots(1, len(keys), squeeze=False)[0], keys, strict=True):
            xs, ys = list[Any](), list[float]()
            for name, entry in algorithms.items():
                curve = _best_scores(entry, key, timed=target is not None)
                xs, ys = [*xs, *curve], [*ys, *curve.values()]
                axes.plot(list(curve), list(curve.values()), label=name, marker=".", **look[name])
                if (x := _place(entry["chosen"].get(key))) in curve:
                    colour = look[name]["color"]
                    axes.plot(x, curve[x], "o", ms=10, mfc="none", color=colour, clip_on=False)
            if _spans_decades(xs):
                axes.set_xscale("log")
            if _spans_decades(ys):
                axes.set_yscale("log")
                axes.set_ylim(top=min(2 * max(ys), _TALLEST * min(ys)))  # above is what all but diverged
            axes.set_xlabel(key)
            axes.set_ylabel(f"final {metric}" if target is None else f"time to {metric} {target:g} (s)")
        handles, names = figure.axes[0].get_legend_handles_labels()
        figure.legend(handles, names, loc="outside upper left", ncols=4, title="Tuning")
        note = "Mean over the tuning seeds; ring: chosen. Points without a result on some seed are left out."
        figure.supxlabel(note, x=0.01, ha="left", fontsize=7.5, color="#6b6b6b")
    return save_figure(figure, path)


def _best_scores(entry: Mapping[str, Any], key: str, *, timed: bool) -> dict[Any, float]:
    """Value of a key -> the best score that a trial with it has, in order; without those that have none."""
    better = max if entry["direction"] == "above" and not timed else min
    curve: dict[Any, float] = {}
    for trial in entry["trials"]:
        if key in trial["values"] and trial["score"] is not None:
            value = _place(trial["values"][key])
            curve[value] = better(trial["score"], curve.get(value, trial["score"]))
    numbers = all(isinstance(value, int | float) for value in curve)
    return dict(sorted(curve.items())) if numbers else curve


def _place(value: Any) -> Any:
    """Where a value stands on an axis: words have places of their own."""
    return value if isinstance(value, int | float) else str(value)


def _spans_decades(values: Sequence[Any]) -> bool:
    numbers = all(isinstance(value, int | float) for value in values)
    return bool(values) and numbers and min(values) > 0 and max(values) > 5 * min(values)
