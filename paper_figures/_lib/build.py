"""The implementation of ``decentral figures``: run experiments, draw figures, and write the
table of claims.

A script is a module ``paper_figures/PAPER/NAME.py`` whose name does not start with an underscore.
It defines ``EXPERIMENTS`` (a sequence of :class:`Experiment`), ``draw(runs)`` (which returns a
figure, or a mapping from names to figures) and optionally ``SMOKE_EXPERIMENTS`` (a subset for
``--smoke``) and ``claims(runs)``.
"""

from __future__ import annotations

import contextlib
import importlib
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from decentral._internal.config.plugins import make_importable
from decentral.errors import InvalidInput, suggest
from decentral.experiment.interrupt import interruptible
from decentral.experiment.launchers import launcher_from, run_tasks
from decentral.plotting.style import save_figure
from decentral.storage import folder as folders
from paper_figures._lib.claims import Claim
from paper_figures._lib.claims_table import (
    ClaimsByScript,
    changed_verdicts,
    read_table,
    write_table,
)
from paper_figures._lib.runs import Experiment, Runs

RUNS = Path("runs") / "figures"
SCRIPTS = Path(__file__).resolve().parents[1]
GALLERY = (
    "a2cid2/fashion",
    "acco/text",
    "cost/optical",
    "dadao/star300",
    "mulo/fashion",
    "optical/fashion",
    "petra/fashion",
)
"""The scripts that README.md shows."""


def find_scripts(paper: str | None = None, package: Path = SCRIPTS) -> list[Path]:
    """Return the sorted files of the scripts that match ``paper``, or of all scripts.

    ``paper`` is a paper (``"a2cid2"``), one of its scripts (``"a2cid2/order"``), or the name of a
    script alone (``"latency"``). The first words of a name are enough. ``"gallery"``
    selects :data:`GALLERY`.
    """
    scripts = sorted(package.glob("[!_]*/[!_]*.py"))
    if paper is None:
        return scripts
    if paper == "gallery":
        return [package / f"{name}.py" for name in GALLERY]
    prefix = paper.removesuffix(".py").strip("/").replace("/", "_") + "_"
    matches = [script for script in scripts if f"{figure_name(script)}_".startswith(prefix)]
    matches = matches or [script for script in scripts if f"{script.stem}_".startswith(prefix)]
    if not matches:
        names = {script.parent.name for script in scripts}
        names |= {f"{script.parent.name}/{script.stem}" for script in scripts}
        raise InvalidInput("--paper", paper, "a paper or one of its scripts", suggest(paper, names))
    return matches


def figure_name(script: Path) -> str:
    """Return the stem of the files that a script produces, ``PAPER_NAME``."""
    return f"{script.parent.name}_{script.stem}"


def import_script(script: Path) -> ModuleType:
    """Import the file ``PACKAGE/PAPER/NAME.py`` as the module ``PACKAGE.PAPER.NAME``."""
    name = ".".join(script.with_suffix("").parts[-3:])
    make_importable(name, str(script.parents[2]))
    return importlib.import_module(name)


def experiments_of(module: ModuleType, *, smoke: bool = False) -> tuple[Experiment, ...]:
    """Return the experiments that a script needs."""
    if smoke and hasattr(module, "SMOKE_EXPERIMENTS"):
        return tuple(module.SMOKE_EXPERIMENTS)
    return tuple(module.EXPERIMENTS)


def publish(
    script: Path,
    runs: Path,
    out: Path,
    *,
    smoke: bool = False,
    log: Callable[[str], None] = lambda line: None,
) -> list[Claim]:
    """Write a script's figures and claims to ``out``, and return the claims."""
    module = import_script(script)
    experiments = experiments_of(module, smoke=smoke)
    run_folders = Runs(runs, smoke=smoke)
    for experiment in experiments:
        run_folders[experiment]  # Report a missing or outdated run before anything is drawn.

    figures = module.draw(run_folders)
    if not isinstance(figures, Mapping):
        figures = {figure_name(script): figures}
    out.mkdir(parents=True, exist_ok=True)
    suffix = "-smoke" if smoke else ""
    for name, figure in figures.items():
        for extension in ("pdf", "png"):
            log(str(save_figure(figure, out / f"{name}{suffix}.{extension}")))

    claims = module.claims(run_folders) if hasattr(module, "claims") else []
    for claim in claims:
        log(claim.line(judged=not smoke))
    if claims:
        summary = {
            "script": f"{script.parent.name}/{script.name}",
            "runs": [experiment.path(runs, smoke=smoke).name for experiment in experiments],
            "claims": [claim.as_dict(judged=not smoke) for claim in claims],
        }
        folders.write_json(out / f"{figure_name(script)}{suffix}.json", summary)
    return claims


def make_figures(
    *,
    paper: str | None = None,
    smoke: bool = False,
    recompute: bool = False,
    runs: Path = RUNS,
    out: Path | None = None,
    jobs: int | None = None,
    package: Path = SCRIPTS,
    log: Callable[[str], None] = print,
) -> int:
    """Run the missing experiments, draw the figures, check their claims, and write the
    table of claims.

    The output ends with the verdicts that differ from the previous table, and with the CPU time and
    the wall time. The CPU time is that of this process and of all experiments and
    scripts that finished.

    Args:
        paper: The selection of scripts, as in :func:`find_scripts`.
        smoke: Whether to use the small smoke-test runs. The table of claims is then not changed.
        recompute: Whether to run the experiments that have a committed table too, and to
            replace their tables.
        runs: The directory in which run folders are looked up and created.
        out: The directory to which the figures are written. The default is ``runs``.
        jobs: The number of processes. The default is one per GPU or core.
        package: The directory of the scripts. The table is written to ``docs/`` next to it.
        log: A function that is called with each line of output.

    Returns:
        The number of experiments and scripts that failed.

    Raises:
        InvalidInput: No script matches ``paper``.
    """
    root = package.parent
    scripts = find_scripts(paper, package)
    runs.mkdir(parents=True, exist_ok=True)
    start_s = time.perf_counter()
    start_cpu_s = time.process_time()
    earlier_claims = {} if smoke else read_table(root)

    queue = _TaskQueue(root, scripts, runs, out or runs, smoke, recompute)
    log(
        f"Figure scripts: {len(scripts)}. Experiments: {len(queue.experiments)}, of which "
        f"{len(queue.missing)} must be run."
    )
    queue.set_aside_outdated_runs(log)
    reports, failed = _run_queue(queue, jobs, log)
    if not smoke:
        claims = {
            name: report.claims for name, report in reports.items() if name not in queue.experiments
        }
        _update_table(package, earlier_claims, claims, log)

    cpu_s = sum(report.cpu_s for report in reports.values()) + time.process_time() - start_cpu_s
    log(f"Total: {cpu_s:.0f} s of CPU time, {time.perf_counter() - start_s:.0f} s of wall time")
    if failed:
        log(f"{len(failed)} failed: {', '.join(failed)}")
    return len(failed)


class _TaskReport(NamedTuple):
    """The outcome of running an experiment or a script."""

    cpu_s: float
    lines: list[str]
    claims: list[Claim]


class _TaskQueue:
    """The missing experiments, and the scripts that wait for them.

    ``tasks`` holds ``(function, *arguments)`` by name. The launcher consumes it while it is
    changed in place.
    """

    def __init__(
        self,
        root: Path,
        scripts: Sequence[Path],
        runs: Path,
        out: Path,
        smoke: bool,
        recompute: bool,
    ) -> None:
        self.root = root
        self.runs = runs
        self.out = out
        self.smoke = smoke
        self.experiments: dict[str, Experiment] = {}
        self.waiting_scripts: dict[Path, set[str]] = {}
        for script in scripts:
            experiments = experiments_of(import_script(script), smoke=smoke)
            self.experiments.update({experiment.name: experiment for experiment in experiments})
            self.waiting_scripts[script] = {experiment.name for experiment in experiments}
        self.tasks: dict[str, tuple] = {
            name: (_run_experiment, experiment, runs, smoke)
            for name, experiment in self.experiments.items()
            if (recompute and experiment.stored) or not _is_ready(experiment, runs, smoke)
        }
        self.missing = set(self.tasks)
        self._queue_ready_scripts()

    def set_aside_outdated_runs(self, log: Callable[[str], None]) -> None:
        for name in sorted(self.missing):
            # An invalid spec is reported when its run fails.
            with contextlib.suppress(InvalidInput):
                message = self.experiments[name].set_aside(self.runs, smoke=self.smoke)
                if message:
                    log(message)

    def task_ended(self, name: str) -> None:
        self.missing.discard(name)
        self._queue_ready_scripts()

    def _queue_ready_scripts(self) -> None:
        """Put scripts whose runs have ended ahead of the other tasks, which may take hours."""
        other_tasks = dict(self.tasks)
        self.tasks.clear()
        for script, experiment_names in list(self.waiting_scripts.items()):
            if self.missing.isdisjoint(experiment_names):
                del self.waiting_scripts[script]
                name = script.relative_to(self.root).as_posix()
                self.tasks[name] = (_run_script, script, self.runs, self.out, self.smoke)
        self.tasks.update(other_tasks)


def _run_queue(
    queue: _TaskQueue, jobs: int | None, log: Callable[[str], None]
) -> tuple[dict[str, _TaskReport], list[str]]:
    """Return the reports of the tasks that succeeded, and the names of those that failed."""
    reports = {}
    failed = []
    processes = launcher_from("spawn" if jobs is None else f"spawn:{jobs}", queue.runs / "jobs")
    with interruptible() as resume_hint, processes as (launcher, at_once):
        resume_hint("Finished runs are kept. Repeat the same command to resume.")
        for name, outcome in run_tasks(launcher, at_once, "operator:call", queue.tasks):
            queue.task_ended(name)
            if outcome.error is None:
                report = outcome.value
                reports[name] = report
                log("\n  ".join([f"{name} in {report.cpu_s:.1f} s of CPU time", *report.lines]))
            else:
                failed.append(name)
                log(f"failed: {name}: {outcome.error}")
    return reports, failed


def _update_table(
    package: Path,
    earlier_claims: ClaimsByScript,
    claims: ClaimsByScript,
    log: Callable[[str], None],
) -> None:
    """Write the table of claims, and log the verdicts that changed."""
    root = package.parent
    present = [script.relative_to(root).as_posix() for script in find_scripts(None, package)]
    log(str(write_table(root, claims, present)))
    changes = changed_verdicts(earlier_claims, read_table(root))
    log("\n  ".join([f"Verdicts that changed: {len(changes)}", *changes]))


def _is_ready(experiment: Experiment, runs: Path, smoke: bool) -> bool:
    try:
        experiment.open(runs, smoke=smoke)
    except InvalidInput:
        return False
    return True


def _run_experiment(experiment: Experiment, runs: Path, smoke: bool) -> _TaskReport:
    start_s = time.process_time()
    experiment.make(runs, smoke=smoke)
    return _TaskReport(time.process_time() - start_s, lines=[], claims=[])


def _run_script(script: Path, runs: Path, out: Path, smoke: bool) -> _TaskReport:
    start_s = time.process_time()
    lines: list[str] = []
    claims = publish(script, runs, out, smoke=smoke, log=lines.append)
    return _TaskReport(time.process_time() - start_s, lines, claims)
