"""Run a leaderboard: every method of a spec in every setting, with the same tuning budget and the same seeds.

Settings are combinations of one choice from each *axis*, such as a task and a cluster. A choice is a table of the keys that
it changes in the spec. The results that are not stored are computed by a sweep with one run per method and setting.
"""

import itertools
import json
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

import decentral
from decentral.errors import DivergenceWarning, GridEdgeWarning, InvalidInput
from decentral.plotting import save_figure
from paper_figures.leaderboard._files import check_replaceable, claim, scores_json, write_text
from paper_figures.leaderboard._registered import registered_algorithms, with_registered
from paper_figures.leaderboard._specs import Table, changed, dotted_items, run_spec, spec_hash
from paper_figures.leaderboard._table import Leaderboard, Score, Setting


def leaderboard(
    board: Table,
    axes: Mapping[str, Table],
    out: Path,
    *,
    only: Sequence[str] = (),
    stored: Mapping[str, Score] | None = None,
    **sweep_options: Any,
) -> tuple[Leaderboard, Path]:
    """Rank the methods of a spec and the registered algorithms, and return the leaderboard and the path of its figure.

    Args:
        board: The spec, as ``board_spec`` returns it.
        axes: The choices on each axis, as in ``settings.toml``.
        out: The folder for the sweep, the tables, the figure and the results file.
        only: The methods and choices to which the comparison is restricted. The output files are then named ``part.*``.
        stored: Results that need not be computed, by the hash of their run's spec.
        **sweep_options: Further arguments of :func:`decentral.sweep`, such as ``launcher``.
    """
    _check_axes(axes)
    board = with_registered(board)
    _check_labels(only, [*board["algorithm"], *itertools.chain(*axes.values())])
    methods = _selected(list(board["algorithm"]), only)
    settings = list(itertools.product(*(_selected(list(axis), only) for axis in axes.values())))
    stem = "part" if only else "leaderboard"
    file_names = [f"{stem}.{suffix}" for suffix in ("txt", "csv", "results.json", "png")]
    check_replaceable(out, file_names)

    specs = run_specs(board, axes, methods, settings)
    hashes = {name: spec_hash(run) for name, run in specs.items()}
    known = {}
    for name, run in specs.items():
        # The hash does not cover the user's code, so only the sweep can tell whether their results are current.
        is_users = run["algorithm"][0]["kind"] in registered_algorithms()
        if stored and hashes[name] in stored and not is_users:
            known[name] = stored[hashes[name]]
    missing = [run for name, run in specs.items() if name not in known]
    if missing:
        known |= _computed(missing, out / "sweep", sweep_options)

    ranking = Leaderboard(
        {method: {setting: known[_run_name(method, setting)] for setting in settings} for method in methods}
    )
    claim(out, file_names)
    write_text(out / f"{stem}.txt", ranking.table("text"))
    write_text(out / f"{stem}.csv", ranking.table("csv"))
    write_text(out / f"{stem}.results.json", scores_json({name: known[name] for name in specs}, hashes))
    return ranking, save_figure(ranking.figure(), out / f"{stem}.png")


def run_specs(
    board: Table, axes: Mapping[str, Table], methods: Sequence[str], settings: Sequence[Setting]
) -> dict[str, Table]:
    """Return the spec of each method in each setting, by the name of the run."""
    specs = {}
    for setting in settings:
        in_setting = board
        for axis, label in zip(axes.values(), setting, strict=True):
            # A table with a kind replaces the spec's table, whose other keys belong to another kind.
            in_setting = changed(in_setting, dict(dotted_items(axis[label], keep_kinds=True)))
        unknown = in_setting["algorithm"].keys() - board["algorithm"].keys()
        if unknown:
            raise InvalidInput("--settings", min(unknown), "the name of a method after 'algorithm.'")
        for method in methods:
            name = _run_name(method, setting)
            specs[name] = run_spec(in_setting, method, name)
    return specs


def _run_name(method: str, setting: Setting) -> str:
    return ".".join((method, *setting))


def _check_axes(axes: Mapping[str, Any]) -> None:
    def holds_tables(table: Any) -> bool:
        if not isinstance(table, Mapping) or not table:
            return False
        return all(isinstance(entry, Mapping) for entry in table.values())

    if not holds_tables(axes) or not all(map(holds_tables, axes.values())):
        advice = 'For example, write a table [data.non-iid] that contains problem.partition = "label".'
        raise InvalidInput("--settings", axes, "one or more tables named [AXIS.CHOICE]", advice)


def _check_labels(only: Sequence[str], labels: Sequence[str]) -> None:
    for label in only:
        if label not in labels:
            raise InvalidInput("--only", label, f"one of {', '.join(map(repr, labels))}")


def _selected(labels: list[str], only: Sequence[str]) -> list[str]:
    """Return the labels that the user has chosen, or all if they have chosen none of these."""
    return [label for label in labels if label in only] or labels


def _computed(
    specs: Sequence[Table], folder: Path, sweep_options: Mapping[str, Any]
) -> dict[str, Score | None]:
    """Compute the runs that the sweep in ``folder`` lacks, and return all their scores by name."""
    with warnings.catch_warnings():
        # The table marks these runs.
        warnings.simplefilter("ignore", GridEdgeWarning)
        warnings.simplefilter("ignore", DivergenceWarning)
        # Each point is a whole spec, so that the folder stays usable after the leaderboard's spec has been edited.
        sweep = decentral.sweep({"name": "leaderboard"}, points=specs, out=folder, **sweep_options)
        runs = {spec_hash(run.tables): run for run in sweep}
        return {spec["name"]: _score(runs[spec_hash(spec)]) for spec in specs}


def _score(run: Any) -> Score | None:
    """Return the score of a run of the sweep, or None if it failed or diverged."""
    if run.status != "finished":
        return None
    (result,) = decentral.load(run.folder)
    if result.diverged_seeds:
        return None
    metric = "validation_loss" if "validation_loss" in result.metrics else "loss"
    losses = np.asarray(result.metrics[metric][:, -1], float)
    if "tune" not in run.tables:
        return Score(losses)
    (tuning,) = json.loads((run.folder / "tuning.json").read_text())["algorithms"].values()
    return Score(losses, tuning["chosen"], tuple(tuning["edges"]))
