"""Run a leaderboard: every algorithm of a spec in every setting, with the same tuning budget and the same seeds.

The spec's ``[leaderboard]`` table has axes. Each axis has named settings, and each setting lists the keys that it changes::

    [leaderboard.data.non-iid]
    problem.partition = "label"

The key ``leaderboard.only`` is the default of ``--only``. The leaderboard is a sweep with one run for each algorithm and
setting, so repeating the command runs only what is missing.
"""

from __future__ import annotations

import itertools
import json
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from decentral import files, ranks
from decentral.apps.leaderboard.registered import with_only, with_registered
from decentral.apps.leaderboard.table import Leaderboard, Score, Setting
from decentral.config.overrides import (
    algorithm_names,
    algorithm_tables,
    changed,
    find_spec,
    flat,
    read_tables,
)
from decentral.errors import DivergenceWarning, GridEdgeWarning, InvalidInput, check_choice
from decentral.plotting.style import save_figure
from decentral.progress import write_line
from decentral.results import folder as folders
from decentral.results.result import RunFolder
from decentral.results.sweep import SweepRun
from decentral.runner.launchers import Launcher
from decentral.runner.sweep import run_plan
from decentral.runner.sweep_plan import plan_sweep
from decentral.spec.hashing import source_hash
from decentral.spec.spec import validate

Axis = Mapping[str, Mapping[str, Any]]
"""The keys of the spec that each choice on one axis overrides, by the label of the choice."""
RESULTS_SUFFIX = ".results.json"
"""The suffix of stored results. Those in ``NAME.results.json`` are reused for the spec ``NAME.toml`` in the same folder."""


def leaderboard(
    source: str | Path | Mapping[str, Any] = "leaderboard",
    *,
    only: Sequence[str] = (),
    smoke: bool = False,
    out: str | Path | None = None,
    launcher: str | Launcher = "inline",
    retry: bool = False,
    recompute: bool = False,
    progress: bool = False,
) -> tuple[Leaderboard, Path]:
    """Tune and compare several algorithms in several scenarios, and write their ranking as a table and a figure.

    A scenario, also called a setting, is for example a task on a particular cluster. Each algorithm is run in each scenario.

    The comparison covers the algorithms in the experiment file, and also any algorithm that you have registered yourself. For a
    registered algorithm that the file does not list, these hyperparameters are tuned:

    * The learning rate and the communication frequency.
    * Each real-valued hyperparameter that the file tunes under the same name for another algorithm.

    To tune further hyperparameters, list your algorithm in the experiment file.

    Results that already exist are not computed again. They are taken from the output folder, or from a file of precomputed
    results. For the experiment file ``NAME.toml``, that file is ``NAME.results.json`` in the same folder. The default experiment,
    which is packaged with decentral, comes with precomputed results.

    These files are written to the output folder:

    * ``leaderboard.txt`` and ``leaderboard.csv`` hold the table.
    * ``leaderboard.png`` holds the figure.
    * ``leaderboard.results.json`` holds the losses and the tuned hyperparameters.

    Args:
        source: The spec (experiment description), which must have a ``[leaderboard]`` table. Pass the path of an experiment file,
            the name of a packaged experiment, or a mapping.
        only: The names of the algorithms and scenarios to which the comparison is restricted. The names of the output files then
            start with ``part`` instead of ``leaderboard``.
        smoke: Whether to run the small test version that the spec's ``[smoke]`` table defines.
        out: The output folder. The default is ``runs/NAME``.
        launcher: The launcher that computes the runs, as in :func:`decentral.sweep`.
        retry: Whether to repeat runs that have failed.
        recompute: Whether to ignore the file of precomputed results. Runs in the output folder are still reused.
        progress: Whether to show a progress bar.

    Returns:
        The leaderboard and the path of its figure.

    Raises:
        InvalidInput: The spec, its results file or a name in ``only`` is invalid. Nothing has been run.
    """
    ranks.require_one_process("The leaderboard")
    tables = read_tables(source, smoke=smoke)
    axes, default_only = _axes(tables.pop("leaderboard", None))
    listed_names = algorithm_names(tables)
    tables = with_registered(tables, str(source))
    all_names = algorithm_names(tables)
    if set(default_only) & set(listed_names):
        # A spec cannot name the user's own algorithms, so they are always included.
        registered_names = all_names[len(listed_names) :]
        default_only += registered_names
    for label in (*default_only, *only):
        check_choice("--only", label, [*all_names, *itertools.chain(*axes)])
    names = _selected(all_names, only, default_only)
    settings = list(itertools.product(*(_selected(list(axis), only, default_only) for axis in axes)))
    run_specs = []
    for setting in settings:
        run_specs += _one_by_one(_in_setting(tables, axes, setting), names, setting)

    sweep_name = f"{tables['name']}-smoke" if smoke else tables["name"]
    folder = Path(out or Path("runs") / sweep_name)
    hashes = {run["name"]: _hash_of(run) for run in run_specs}
    stored_by_hash = {} if recompute or isinstance(source, Mapping) else _stored_scores(find_spec(source))
    scores: dict[str, Score | None] = {
        name: stored_by_hash[run_hash] for name, run_hash in hashes.items() if run_hash in stored_by_hash
    }
    if progress and scores:
        write_line(
            f"{len(scores)} of {len(run_specs)} results are stored with the spec. "
            "To compute them again, pass --recompute."
        )
    missing = [run for run in run_specs if run["name"] not in scores]
    if missing:
        plan = plan_sweep({"name": sweep_name}, points=missing, out=folder, retry=retry)
        with warnings.catch_warnings():
            for category in (DivergenceWarning, GridEdgeWarning):  # The table shows both.
                warnings.simplefilter("ignore", category)
            sweep = run_plan(plan, launcher=launcher, progress=progress)
        scores |= {plan.specs[run.id].name: _score(run) for run in sweep.runs if run.id in plan.specs}

    board = Leaderboard(
        {name: {setting: scores[_run_name(name, setting)] for setting in settings} for name in names}
    )
    figure_path = folder / ("part.png" if only else "leaderboard.png")
    _write_files(board, _scores_json(scores, hashes), figure_path)
    return board, figure_path


def _selected(labels: list[str], only: Sequence[str], default_only: Sequence[str]) -> list[str]:
    """Return the labels that the user has chosen, or else those that the spec has, or else all."""
    for choice in (only, default_only):
        selected = [label for label in labels if label in choice]
        if selected:
            return selected
    return labels


def _in_setting(tables: dict[str, Any], axes: Sequence[Axis], setting: Setting) -> dict[str, Any]:
    for axis, label in zip(axes, setting, strict=True):
        tables = changed(tables, dict(flat(axis[label])), f"leaderboard: {label}:")
    return tables


def _run_name(algorithm: str, setting: Setting) -> str:
    return ".".join((algorithm, *setting))


def _hash_of(run: dict[str, Any]) -> str:
    # The tables are nested as the sweep nests them, so that this is the hash in the run's manifest.
    nested = changed({}, dict(flat(run)))
    return source_hash(validate(nested, run["name"]))


def _scores_json(scores: Mapping[str, Score | None], hashes: Mapping[str, str]) -> str:
    """Return the text of a results file, with one line per finished run."""
    lines = []
    for name, run_hash in hashes.items():
        score = scores[name]
        if score is not None:
            entry = {"source_hash": run_hash, **score._asdict(), "losses": score.losses.tolist()}
            lines.append(f" {json.dumps(name)}: {json.dumps(entry)}")
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _write_files(board: Leaderboard, scores_json: str, figure_path: Path) -> None:
    with files.blaming(figure_path.parent, "--out", "a folder that can be written", "{error}."):
        figure_path.parent.mkdir(parents=True, exist_ok=True)
    folders.write_bytes(figure_path.with_suffix(".txt"), board.table("text").encode())
    folders.write_bytes(figure_path.with_suffix(".csv"), board.table("csv").encode())
    folders.write_bytes(figure_path.with_suffix(RESULTS_SUFFIX), scores_json.encode())
    save_figure(board.figure(), figure_path)


def _stored_scores(spec: Path) -> dict[str, Score]:
    """Return the scores in the results file beside a spec, by the hash of their run."""
    path = spec.with_suffix(RESULTS_SUFFIX)
    if not path.is_file():
        return {}
    with files.blaming(path, "results file", advice="{error}. To ignore the file, pass --recompute."):
        return {
            entry["source_hash"]: Score(
                np.array(entry["losses"], float, ndmin=1), dict(entry["chosen"]), tuple(entry["edges"])
            )
            for entry in folders.read_json(path, "results file").values()
        }


def _axes(section: Any) -> tuple[list[Axis], list[str]]:
    """Validate the ``[leaderboard]`` table, and return its axes and its key ``only``."""
    only = []
    if isinstance(section, dict) and isinstance(section.get("only"), list):
        only = section.pop("only")

    def holds_tables(table: Any) -> bool:
        return (
            isinstance(table, Mapping)
            and bool(table)
            and all(isinstance(entry, Mapping) for entry in table.values())
        )

    if not holds_tables(section) or not all(map(holds_tables, section.values())):
        advice = (
            "Each such table defines a scenario by overriding keys of the spec. "
            'For example, write a table [leaderboard.data.non-iid] that contains problem.partition = "label".'
        )
        raise InvalidInput(
            "leaderboard", section, "one or more tables named [leaderboard.AXIS.SETTING]", advice
        )
    return list(section.values()), only


def _one_by_one(tables: dict[str, Any], names: Sequence[str], setting: Setting) -> list[dict[str, Any]]:
    """Split the spec of a setting into one spec for each of the named algorithms."""
    grids = validate(tables, ", ".join(setting)).grids()
    runs = []
    for name, table in zip(algorithm_names(tables), algorithm_tables(tables), strict=True):
        if name in names:
            tune = {"tune": tables["tune"] | {"algorithm": grids[name]}} if name in grids else {}
            runs.append(with_only(tables, table) | tune | {"name": _run_name(name, setting)})
    return runs


def _score(run: SweepRun) -> Score | None:
    if run.status != "finished":
        return None
    folder = RunFolder(run.folder)
    (name,) = folder.algorithms
    if folder.results[name].diverged_seeds:
        return None
    tuning = folder.tuning["algorithms"][name] if folder.tuning else {"chosen": {}, "edges": ()}
    return Score(
        np.asarray(folder.metric(name, "loss")[:, -1], float), tuning["chosen"], tuple(tuning["edges"])
    )
