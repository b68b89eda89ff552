"""A leaderboard: every algorithm of a spec in every setting, tuned alike and on the same seeds; one table and one figure.

The spec's table ``[leaderboard]`` has axes, each with named settings, each with the keys that it changes::

    [leaderboard.data.skewed]
    problem.partition = "label"

Its key ``only`` is a list as ``--only`` takes it. It is carried out as a sweep with a run for each algorithm and setting,
so asking again runs what is missing.
"""

from __future__ import annotations

import itertools
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral.apps.leaderboard.table import Leaderboard, Score
from decentral.config.grid import points
from decentral.config.overrides import algorithm_names, algorithm_tables, changed, flat, read_tables
from decentral.config.plugins import registered
from decentral.errors import DivergenceWarning, GridEdgeWarning, InvalidInput, check_choice
from decentral.plotting.style import save_figure
from decentral.protocol import Environment
from decentral.results import folder as folders
from decentral.results.result import RunFolder
from decentral.results.sweep import SweepRun
from decentral.runner.launchers import Launcher
from decentral.runner.sweep import plan_sweep, run_plan
from decentral.spec.spec import validate

PROTOCOL_OF = {
    "exchange": "rendezvous", "push": "mailbox", "sync": "federated", "quorum": "federated",
    "gradient": "all_reduce", "batches": "overlapped",
}  # fmt: skip
"""How the workers of somebody's algorithm like best to meet -> the protocol that it gets; all others get rounds."""


def leaderboard(
    source: str | Path | Mapping[str, Any] = "leaderboard",
    *,
    only: Sequence[str] = (),
    smoke: bool = False,
    out: str | Path | None = None,
    launcher: str | Launcher = "inline",
    retry: bool = False,
    progress: bool = False,
) -> tuple[Leaderboard, Path]:
    """Run what is missing of a leaderboard, and write ``leaderboard.txt``, ``.csv`` and ``.png`` into its folder.

    Algorithms that you have registered take part too. One with an ``optimizer`` gets that of the spec's first algorithm, and its
    grid; one with a ``learning_rate`` as many trials around its default. For anything else give it a table in the spec.

    Args:
        source: a spec with a table ``[leaderboard]``: a file, a packaged experiment, or the tables.
        only: names of algorithms, or of settings, or both; by default all. The three files are then called ``part``.
        smoke: the spec's small version.
        out: the folder; ``runs/NAME`` by default.
        launcher: as of :func:`decentral.sweep`.
        retry: run again what failed before.
        progress: show a bar.

    Returns:
        The final losses, and the path of the figure.

    Raises:
        InvalidInput: something is wrong with the spec or a name; nothing was run.
    """
    tables = read_tables(source, smoke=smoke)
    axes, usual = _axes(tables.pop("leaderboard", None))
    tables = _with_own(tables, str(source))
    names = algorithm_names(tables)
    for word in (*usual, *only):
        check_choice("--only", word, [*names, *itertools.chain(*axes)])
    names, *chosen = (
        [word for word in among if word in only] or [word for word in among if word in usual] or list(among)
        for among in (names, *axes)
    )
    settings, runs = list(itertools.product(*chosen)), []
    for setting in settings:
        own = tables
        for axis, word in zip(axes, setting, strict=True):
            own = changed(own, dict(flat(axis[word])), f"leaderboard: {word}:")
        runs += _one_by_one(own, names, setting)
    name = f"{tables['name']}{'-smoke' * smoke}"
    plan = plan_sweep({"name": name}, points=runs, out=out or Path("runs") / name, retry=retry)
    with warnings.catch_warnings():
        for category in (DivergenceWarning, GridEdgeWarning):  # The table shows both.
            warnings.simplefilter("ignore", category)
        found = run_plan(plan, launcher=launcher, progress=progress)
    scores = {plan.specs[run.id].name: _score(run) for run in found.runs if run.id in plan.specs}
    result = Leaderboard({name: {one: scores[".".join((name, *one))] for one in settings} for name in names})
    figure = found.folder / ("part.png" if only else "leaderboard.png")
    for ending, format in (("txt", "text"), ("csv", "csv")):
        folders.write_bytes(figure.with_suffix(f".{ending}"), result.table(format).encode())
    save_figure(result.figure(), figure)
    return result, figure


def _axes(given: Any) -> tuple[list[Mapping[str, Mapping[str, Any]]], list[str]]:
    """The axes of the table ``[leaderboard]``, and its key ``only``."""
    only = given.pop("only") if isinstance(given, dict) and isinstance(given.get("only"), list) else []

    def of_tables(table: Any) -> bool:
        return (
            isinstance(table, Mapping)
            and bool(table)
            and all(isinstance(one, Mapping) for one in table.values())
        )

    if not of_tables(given) or not all(map(of_tables, given.values())):
        advice = 'E.g. [leaderboard.data.skewed] and below it problem.partition = "label".'
        raise InvalidInput(
            "leaderboard", given, "tables [leaderboard.AXIS.SETTING] with the keys that they change", advice
        )
    return list(given.values()), only


def _with_own(tables: dict[str, Any], where: str) -> dict[str, Any]:
    """The tables with the registered algorithms that they do not name."""
    spec, listed = validate(tables, where), algorithm_tables(tables)
    first = spec.grids().get(spec.algorithm_names()[0], {})
    grids, environment = spec.grids(), Environment(spec.topology_of(spec.seed))
    for kind in registered("algorithm"):
        if any(table["kind"] == kind for table in listed):
            continue
        table = {"kind": kind}
        algorithm = validate(_alone(tables, table), where).algorithms()[kind]
        table["protocol"] = PROTOCOL_OF.get(algorithm.requirements(environment).patterns[0], "rounds")
        if hasattr(algorithm, "optimizer") and "optimizer" in listed[0]:
            table["optimizer"], grids[kind] = listed[0]["optimizer"], first
        elif rate := getattr(algorithm, "learning_rate", None):
            trials = len(points(first))
            grids[kind] = {"learning_rate": [rate * 3.0 ** (k - trials // 2) for k in range(trials)]}
        elif grids:
            warnings.warn(f"{kind} is not tuned: it has no optimizer and no learning_rate.", stacklevel=3)
        listed.append(table)
    return changed(tables, {"algorithm": listed} | ({"tune.algorithm": grids} if spec.tune else {}))


def _one_by_one(
    tables: dict[str, Any], names: Sequence[str], setting: tuple[str, ...]
) -> list[dict[str, Any]]:
    """The tables of a run for each of some algorithms."""
    grids, runs = validate(tables, ", ".join(setting)).grids(), []
    for name, table in zip(algorithm_names(tables), algorithm_tables(tables), strict=True):
        if name in names:
            tune = {"tune": tables["tune"] | {"algorithm": grids[name]}} if name in grids else {}
            runs.append(_alone(tables, table) | tune | {"name": ".".join((name, *setting))})
    return runs


def _alone(tables: Mapping[str, Any], algorithm: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in tables.items() if key != "tune"} | {"algorithm": [algorithm]}


def _score(run: SweepRun) -> Score | None:
    if run.status != "finished":
        return None
    folder = RunFolder(run.folder)
    (name,) = folder.algorithms
    if folder.results[name].diverged_seeds:
        return None
    return Score(
        folder.metric(name, "loss")[:, -1], bool(folder.tuning and folder.tuning["algorithms"][name]["edge"])
    )
