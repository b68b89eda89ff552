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
from decentral.apps.leaderboard.table import Leaderboard, Score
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
from decentral.runner.sweep import plan_sweep, run_plan
from decentral.spec.hashing import source_hash
from decentral.spec.spec import validate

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
    listed, tables = algorithm_names(tables), with_registered(tables, str(source))
    names = algorithm_names(tables)
    if set(default_only) & set(
        listed
    ):  # A spec cannot name the user's own algorithms, so they are always included.
        default_only += names[len(listed) :]
    for label in (*default_only, *only):
        check_choice("--only", label, [*names, *itertools.chain(*axes)])
    names, *chosen = (
        [label for label in among if label in only]
        or [label for label in among if label in default_only]
        or list(among)
        for among in (names, *axes)
    )
    settings, runs = list(itertools.product(*chosen)), list[dict[str, Any]]()
    for setting in settings:
        own = tables
        for axis, label in zip(axes, setting, strict=True):
            own = changed(own, dict(flat(axis[label])), f"leaderboard: {label}:")
        runs += _one_by_one(own, names, setting)
    folder = Path(out or Path("runs") / f"{tables['name']}{'-smoke' * smoke}")
    # The tables are nested as the sweep nests them, so that these are the hashes in the manifests of its runs.
    hashes = {run["name"]: source_hash(validate(changed({}, dict(flat(run))), run["name"])) for run in runs}
    stored = {} if recompute or isinstance(source, Mapping) else _stored_scores(find_spec(source))
    scores: dict[str, Score | None] = {name: stored[key] for name, key in hashes.items() if key in stored}
    missing = [run for run in runs if run["name"] not in scores]
    if progress and scores:
        write_line(
            f"{len(scores)} of {len(runs)} results are stored with the spec. To compute them again, pass --recompute."
        )
    if missing:
        plan = plan_sweep(
            {"name": f"{tables['name']}{'-smoke' * smoke}"}, points=missing, out=folder, retry=retry
        )
        with warnings.catch_warnings():
            for category in (DivergenceWarning, GridEdgeWarning):  # The table shows both.
                warnings.simplefilter("ignore", category)
            found = run_plan(plan, launcher=launcher, progress=progress)
        scores |= {plan.specs[run.id].name: _score(run) for run in found.runs if run.id in plan.specs}
    with files.blaming(folder, "--out", "a folder that can be written", "{error}."):
        folder.mkdir(parents=True, exist_ok=True)
    result = Leaderboard({name: {one: scores[".".join((name, *one))] for one in settings} for name in names})
    figure = folder / ("part.png" if only else "leaderboard.png")
    for ending, format in (("txt", "text"), ("csv", "csv")):
        folders.write_bytes(figure.with_suffix(f".{ending}"), result.table(format).encode())
    entries = [
        f" {json.dumps(name)}: {json.dumps({'source_hash': key} | score._asdict() | {'losses': score.losses.tolist()})}"
        for name, key in hashes.items()
        if (score := scores[name])
    ]
    folders.write_bytes(figure.with_suffix(RESULTS_SUFFIX), ("{\n" + ",\n".join(entries) + "\n}\n").encode())
    save_figure(result.figure(), figure)
    return result, figure


def _stored_scores(spec: Path) -> dict[str, Score]:
    """Read the precomputed leaderboard results from ``NAME.results.json`` beside the spec file, if that file exists.

    Return a dictionary from the hash of each run's spec to that run's score.
    """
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


def _axes(given: Any) -> tuple[list[Mapping[str, Mapping[str, Any]]], list[str]]:
    """Validate the ``[leaderboard]`` table of an experiment file, which defines the scenarios of the leaderboard.

    The scenarios vary along several axes, such as the cluster or the data. Each choice on an axis is a table
    ``[leaderboard.AXIS.CHOICE]`` that overrides some settings of the experiment.

    Returns:
        A pair ``(axes, only)``. ``axes`` has one dictionary per axis, which maps the name of each choice to its settings.
        ``only`` lists the names of the algorithms and choices that are run by default.
    """
    only = given.pop("only") if isinstance(given, dict) and isinstance(given.get("only"), list) else []

    def of_tables(table: Any) -> bool:
        return (
            isinstance(table, Mapping)
            and bool(table)
            and all(isinstance(one, Mapping) for one in table.values())
        )

    if not of_tables(given) or not all(map(of_tables, given.values())):
        advice = (
            "Each such table defines a scenario by overriding keys of the spec. "
            'For example, write a table [leaderboard.data.non-iid] that contains problem.partition = "label".'
        )
        raise InvalidInput(
            "leaderboard", given, "one or more tables named [leaderboard.AXIS.SETTING]", advice
        )
    return list(given.values()), only


def _one_by_one(
    tables: dict[str, Any], names: Sequence[str], setting: tuple[str, ...]
) -> list[dict[str, Any]]:
    """Split the description (spec) of an experiment with several algorithms into one spec per algorithm.

    Args:
        tables: The spec of one leaderboard scenario, as a dictionary.
        names: The names of the algorithms to keep.
        setting: The labels of the scenario, such as the names of its cluster and its data.

    Returns:
        A list of specs. Each is named after its algorithm and the scenario's labels, joined by dots.
    """
    grids, runs = validate(tables, ", ".join(setting)).grids(), []
    for name, table in zip(algorithm_names(tables), algorithm_tables(tables), strict=True):
        if name in names:
            tune = {"tune": tables["tune"] | {"algorithm": grids[name]}} if name in grids else {}
            runs.append(with_only(tables, table) | tune | {"name": ".".join((name, *setting))})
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
