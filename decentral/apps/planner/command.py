"""The function behind ``decentral plan``, which ranks the training methods and writes the output folder."""

from __future__ import annotations

import dataclasses
import os
import sys
import warnings
from collections.abc import Mapping, Sequence
from typing import Any

import tomli_w

from decentral import ranks
from decentral.apps.planner.candidates import BATCHES, METHODS, candidates, distinct, estimate
from decentral.apps.planner.question import Question, ask
from decentral.apps.planner.race import Race
from decentral.apps.planner.report import WHY_NOT, Recommendation, first_estimate, setting
from decentral.config.overrides import algorithm_tables, changed
from decentral.cost.methods import Methods, Source, spec_tables
from decentral.cost.report import CostReport
from decentral.errors import Conflict, check_number
from decentral.plotting.style import save_figure
from decentral.progress import write_line
from decentral.results import folder as folders
from decentral.runner.launchers import Launcher, launcher_from


def plan(
    source: Source,
    model: str | Mapping[str, Any] | None = None,
    *,
    budget: str | float | None = None,
    target: str | float | None = None,
    algorithms: Sequence[str] = (),
    batch: int | None = None,
    price: float | None = None,
    overrides: Sequence[str] = (),
    out: str | os.PathLike | None = None,
    launcher: str | Launcher = "spawn",
    progress: bool = False,
) -> Recommendation:
    """Find the training method that reaches a target loss fastest for a given model and cluster.

    The call takes a few minutes. Step and message times come from the cost model and the event simulation. The number of tokens
    that each method needs is measured by training two small neural networks (proxy models) in place of the given model. The
    printed result lists the limitations of this approximation.

    Args:
        source: The name or path of a cluster, or the name, path or contents of a spec, as for ``decentral cost``.
        model: The value of ``cluster.model``, such as ``"1b"``, ``"llama3_8b"`` or the path of a ``config.json``.
        budget: The available time, in seconds or as a string such as ``"90min"``, ``"3h"`` or ``"2d"``.
        target: A number of tokens, such as ``"20b"``. The target loss is the loss that all-reduce training reaches after this
            many tokens. The default depends on ``budget``:

            - With a budget, it is the number of tokens that the devices could process in that time if they never waited.
            - Without a budget, it is 20 tokens per model parameter.
        algorithms: The methods to compare; by default those of the spec, or else all that the planner can rank.
            A name can be followed by options, each after a colon, as in
            ``["diloco:100", "a2cid2:ring"]``. An option is a number of local steps, a communication graph, or a message format
            (``plain`` or ``int8``).
        batch: The global batch size in sequences. By default, four sizes are tried.
        price: The price of one device hour, which overrides the prices in the cluster file.
        overrides: Strings such as ``"cluster.workers=4"``, with the values in TOML syntax.
        out: The output folder, which must be new. The default is ``runs/plan-001``, or the next free number.
        launcher: The launcher that runs the simulations, as in :func:`decentral.sweep`.
        progress: Whether to print the table of ``decentral cost``, a first estimate and the current stage of the search.

    Returns:
        The ranking of the methods. Print it to get the full report.

    Raises:
        InvalidInput: An argument is invalid, or no selected method can run on this cluster. Nothing has been written.
        RunFailed: One of the simulations failed.
    """
    ranks.require_one_process("The planner")
    log = write_line if progress else lambda line: None
    check_number("--price", 0 if price is None else price)
    methods, selected_entries = _read_methods(source, model, algorithms, overrides)
    cluster = methods.tables["cluster"]
    question = ask(cluster if isinstance(cluster, Mapping) else {"file": cluster}, budget, target, batch)
    selected = candidates(question.workers, selected_entries, _batch_factors(question, methods, batch))
    if batch and not methods.cluster.job.batch:
        methods = methods.with_values({"cluster.global_batch": batch})
    log(CostReport(methods, methods.prices()).table())
    log(setting(question))
    estimates = {candidate: estimate(question, candidate) for candidate in selected}
    # Of the candidates that scale down to the same proxy run, only the fastest is kept.
    runnable = distinct(question, estimates)
    if not runnable:
        why = " or ".join(sorted({WHY_NOT[rejected.unfit] for rejected in estimates.values()}))
        raise Conflict(
            "--algorithms",
            f"None of the selected methods ({','.join(selected_entries) or 'all'!r}) can run on this "
            f"cluster, because they {why}. "
            "Select other methods, more local steps or a smaller model.",
            ",".join(selected_entries),
        )
    with folders.fresh(out, "plan") as path, launcher_from(launcher, path / "jobs") as launcher_and_capacity:
        log(first_estimate(question, estimates))
        race = Race(question, launcher_and_capacity, log, progress and sys.stderr.isatty())
        ranking = race.run(runnable, named=bool(selected_entries))
        recommendation = Recommendation(
            question, ranking, race.dropped(ranking), estimates, race.what_if(ranking), price, path
        )
    _write_files(recommendation)
    return recommendation


def _read_methods(
    source: Source, model: str | Mapping[str, Any] | None, algorithms: Sequence[str], overrides: Sequence[str]
) -> tuple[Methods, list[str]]:
    """Return the methods to price, and the entries to rank. No entries means all methods."""
    tables = spec_tables(source, list(dict.fromkeys(entry.partition(":")[0] for entry in algorithms)))
    if model is not None:
        tables = changed(tables, {"cluster.model": model})
    methods = Methods.read({"algorithm": [{"kind": kind} for kind in METHODS]} | tables, overrides)
    only = _ranked(methods, algorithms) if "algorithm" in tables else []
    if methods.workers is not None:
        methods = methods.with_values({"cluster.workers": methods.workers})
    return methods, only


def _batch_factors(question: Question, methods: Methods, batch: int | None) -> list[float]:
    """Return the multiples of the baseline's batch to try. A batch that the user has set is kept."""
    if batch or methods.cluster.job.batch or methods.cluster.job.global_batch:
        return [1.0]
    return [factor for factor in BATCHES if factor * question.table["batch"] >= 1]


def _write_files(recommendation: Recommendation) -> None:
    winner = recommendation.ranking[0]
    small_trial = winner.trials[0]
    full_trial = dataclasses.replace(small_trial, length=winner.mean_s / small_trial.pass_s)
    spec = full_trial.spec(recommendation.question, stride=1.0) | {"record": {"trace": False}}
    title = f"# {recommendation.label(winner.candidate)}: every step and message of the run, with the small proxy model.\n"
    folder = recommendation.folder
    folders.write_bytes(folder / "winner.toml", (title + tomli_w.dumps(spec)).encode())
    folders.write_bytes(folder / "plan.txt", f"{recommendation}\n".encode())
    folders.write_json(folder / "plan.json", recommendation.data())
    save_figure(recommendation.figure(), folder / "plan.png")


def _ranked(methods: Methods, algorithms: Sequence[str]) -> list[str]:
    """Return the selected methods that the planner supports, and warn about the others.

    An entry of ``algorithms`` is ``NAME`` or ``NAME:OPTIONS``. The result has the algorithm's kind in place
    of its name. Algorithm settings in the spec also cause a warning, because the search ignores them.
    """
    tables = algorithm_tables(methods.tables)
    kind_by_name = {table.get("name", table["kind"]): table["kind"] for table in tables}
    ranked = []
    unranked = []
    for entry in algorithms or kind_by_name:
        name, colon, options = entry.partition(":")
        if kind_by_name[name] in METHODS:
            ranked.append(kind_by_name[name] + colon + options)
        else:
            unranked.append(name)
    message = f"The planner cannot rank {', '.join(unranked)} by time to a loss, only {', '.join(METHODS)}."
    if not ranked:
        raise Conflict("--algorithms", f"{message} Use decentral cost or decentral run.")
    if unranked:
        warnings.warn(message, stacklevel=4)
    if any(table.keys() - {"name", "kind"} for table in tables):
        warnings.warn(
            "The spec's algorithm settings apply to the first table only. The planner searches its own.",
            stacklevel=4,
        )
    return ranked
