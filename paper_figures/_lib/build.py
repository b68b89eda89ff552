"""The implementation of ``decentral figures``: run experiments, draw figures, and write the table of claims.

A script is a module ``paper_figures/PAPER/NAME.py`` whose name does not start with an underscore. It defines ``EXPERIMENTS``
(a sequence of :class:`Experiment`), ``draw(runs)`` (which returns a figure, or a mapping from names to figures) and optionally
``SMOKE_EXPERIMENTS`` (a subset for ``--smoke``) and ``claims(runs)``.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING

from decentral.config.plugins import make_importable
from decentral.errors import InvalidInput, suggest
from decentral.plotting.style import save_figure
from decentral.results import folder as folders
from decentral.runner.interrupt import interruptible
from decentral.runner.launchers import launcher_from, run_tasks
from paper_figures._lib.claims import Claim, changed_verdicts, markdown_table
from paper_figures._lib.runs import Experiment, Runs

if TYPE_CHECKING:
    pass

RUNS = Path("runs") / "figures"
SCRIPTS = Path(__file__).resolve().parents[1]
TABLE = "docs/claims.md"


def find_scripts(paper: str | None = None, package: Path = SCRIPTS) -> list[Path]:
    """Return the files of the figure scripts, sorted.

    Args:
        paper: A paper (``"a2cid2"``), one of its scripts (``"a2cid2/order"``), or the name of a script alone
            (``"slow_links"``). The first words of a script's name are enough. None selects all scripts.
        package: The directory that holds one folder per paper.

    Raises:
        InvalidInput: No script matches.
    """
    scripts = sorted(package.glob("[!_]*/[!_]*.py"))
    if paper is None:
        return scripts
    prefix = paper.removesuffix(".py").strip("/").replace("/", "_") + "_"
    chosen = [script for script in scripts if f"{figure_name(script)}_".startswith(prefix)]
    chosen = chosen or [script for script in scripts if f"{script.stem}_".startswith(prefix)]
    if not chosen:
        known = {script.parent.name for script in scripts}
        known |= {f"{script.parent.name}/{script.stem}" for script in scripts}
        raise InvalidInput("--paper", paper, "a paper or one of its scripts", suggest(paper, known))
    return chosen


def figure_name(script: Path) -> str:
    """Return the stem of the files that a script produces, ``PAPER_NAME``."""
    return f"{script.parent.name}_{script.stem}"


def import_script(script: Path) -> ModuleType:
    """Import the file ``PACKAGE/PAPER/NAME.py`` as the module ``PACKAGE.PAPER.NAME``."""
    name = ".".join(script.with_suffix("").parts[-3:])
    make_importable(name, str(script.parents[2]))
    return importlib.import_module(name)


def experiments_of(module: ModuleType, *, smoke: bool = False) -> tuple[Experiment, ...]:
    """Return the experiments that a script needs. For a smoke test, these are its ``SMOKE_EXPERIMENTS`` if it has any."""
    return tuple(getattr(module, "SMOKE_EXPERIMENTS", module.EXPERIMENTS) if smoke else module.EXPERIMENTS)


def publish(
    script: Path,
    runs: Path,
    out: Path,
    *,
    smoke: bool = False,
    log: Callable[[str], None] = lambda line: None,
) -> list[Claim]:
    """Save a script's figures as PDF and PNG, check its claims, and write the claims as JSON next to the figures.

    Args:
        script: The file of the script.
        runs: The directory that contains the run folders.
        out: The directory to which the figures are written.
        smoke: Whether to use the small smoke-test runs. The claims then get no verdict.
        log: A function that is called with each line of output.

    Returns:
        The claims that the script checked.

    Raises:
        InvalidInput: A run folder is missing, unfinished or outdated. The message names the command that creates it.
    """
    module, opened = import_script(script), Runs(runs, smoke=smoke)
    for experiment in experiments_of(module, smoke=smoke):
        opened[experiment]
    drawn = module.draw(opened)
    figures = drawn if isinstance(drawn, Mapping) else {figure_name(script): drawn}
    out.mkdir(parents=True, exist_ok=True)
    small = "-smoke" if smoke else ""
    for name, figure in figures.items():
        for kind in ("pdf", "png"):
            log(str(save_figure(figure, out / f"{name}{small}.{kind}")))
    checked = module.claims(opened) if hasattr(module, "claims") else []
    for claim in checked:
        log(claim.line(judged=not smoke))
    if checked:
        used = [one.path(runs, smoke=smoke).name for one in experiments_of(module, smoke=smoke)]
        plain = {
            "script": f"{script.parent.name}/{script.name}",
            "runs": used,
            "claims": [claim.as_dict(judged=not smoke) for claim in checked],
        }
        folders.write_json(out / f"{figure_name(script)}{small}.json", plain)
    return checked


def make_figures(
    *,
    paper: str | None = None,
    smoke: bool = False,
    runs: Path = RUNS,
    out: Path | None = None,
    jobs: int | None = None,
    package: Path = SCRIPTS,
    log: Callable[[str], None] = print,
) -> int:
    """Run the missing experiments, draw the figures, check their claims, and write the table of claims.

    The output ends with the verdicts that differ from the previous table, and with the CPU time and the wall time. The CPU time
    is that of this process and of all experiments and scripts that finished.

    Args:
        paper: The selection of scripts, as in :func:`find_scripts`.
        smoke: Whether to use the small smoke-test runs. The table of claims is then not changed.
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
    root, scripts = package.parent, find_scripts(paper, package)
    runs.mkdir(parents=True, exist_ok=True)
    began, cpu_began, tasks_cpu_s, failed = time.perf_counter(), time.process_time(), 0.0, []
    before = {} if smoke else read_table(root)
    needs = {
        script.relative_to(root).as_posix(): experiments_of(import_script(script), smoke=smoke)
        for script in scripts
    }
    experiments = {e.name: e for of in needs.values() for e in of}
    missing = {name for name, e in experiments.items() if not _ready(e, runs, smoke)}
    log(
        f"Figure scripts: {len(scripts)}. Experiments: {len(experiments)}, of which {len(missing)} must be run."
    )
    for name in sorted(missing):
        with contextlib.suppress(InvalidInput):  # An invalid spec is reported when its run fails.
            if message := experiments[name].set_aside(runs, smoke=smoke):
                log(message)
    work: dict[str, tuple] = {
        name: (_make, e, runs, smoke) for name, e in experiments.items() if name in missing
    }

    def draw_what_is_ready() -> None:
        """Queue the scripts whose runs have finished ahead of the remaining experiments, which may take hours."""
        later = {name: work.pop(name) for name in list(work)}
        for script in [script for script, of in needs.items() if missing.isdisjoint(e.name for e in of)]:
            del needs[script]
            work[script] = _publish, root / script, runs, out or runs, smoke
        work.update(later)

    claims: dict[str, list[Claim]] = {}
    place = launcher_from("spawn" if jobs is None else f"spawn:{jobs}", runs / "jobs")
    with interruptible() as resume_hint, place as (launcher, at_once):
        resume_hint("Finished runs are kept. Repeat the same command to resume.")
        draw_what_is_ready()
        for name, outcome in run_tasks(launcher, at_once, "operator:call", work):
            missing.discard(name)
            draw_what_is_ready()
            if outcome.error is not None:
                failed.append(name)
                log(f"failed: {name}: {outcome.error}")
                continue
            cpu_s, lines, checked = outcome.value
            tasks_cpu_s += cpu_s
            log("\n  ".join([f"{name} in {cpu_s:.1f} s of CPU time", *lines]))
            if name not in experiments:
                claims[name] = checked
    if not smoke:
        present = [script.relative_to(root).as_posix() for script in find_scripts(None, package)]
        log(str(write_table(root, claims, present)))
        changes = changed_verdicts(before, read_table(root))
        log("\n  ".join([f"Verdicts that changed: {len(changes)}", *changes]))
    cpu_s, wall_s = tasks_cpu_s + time.process_time() - cpu_began, time.perf_counter() - began
    log(f"Total: {cpu_s:.0f} s of CPU time, {wall_s:.0f} s of wall time")
    if failed:
        log(f"{len(failed)} failed: {', '.join(failed)}")
    return len(failed)


def _ready(experiment: Experiment, runs: Path, smoke: bool) -> bool:
    try:
        experiment.open(runs, smoke=smoke)
    except InvalidInput:
        return False
    return True


Made = tuple[float, list[str], list[Claim]]
"""The CPU seconds of a task, its lines of output, and the claims that it checked."""


def _make(experiment: Experiment, runs: Path, smoke: bool) -> Made:
    """Run an experiment and return the CPU time that it took, with no output lines and no claims."""
    began = time.process_time()
    experiment.make(runs, smoke=smoke)
    return time.process_time() - began, [], []


def _publish(script: Path, runs: Path, out: Path, smoke: bool) -> Made:
    """Draw a script's figures and return the CPU time, the lines of output and the checked claims."""
    began, lines = time.process_time(), list[str]()
    checked = publish(script, runs, out, smoke=smoke, log=lines.append)
    return time.process_time() - began, lines, checked


def read_table(root: Path) -> dict[str, list[Claim]]:
    """Return the recorded claims of each script in the checkout ``root``. The result is empty if there is no table yet."""
    data = (root / TABLE).with_suffix(".json")
    plain = folders.read_json(data, "table of claims") if data.exists() else {}
    return {script: [Claim.from_dict(claim) for claim in claims] for script, claims in plain.items()}


def write_table(root: Path, claims: Mapping[str, Sequence[Claim]], present: Iterable[str]) -> Path:
    """Write the table of all claims. Scripts that are missing from ``claims`` keep their recorded rows.

    Args:
        root: The root directory of the checkout.
        claims: The newly checked claims of each script, by the script's path in the checkout.
        present: The paths of all existing scripts. The rows of any other script are removed.

    Returns:
        The path of the Markdown table. Its data are stored next to it as JSON.
    """
    table = root / TABLE
    merged = read_table(root) | dict(claims)
    merged = {script: merged[script] for script in sorted(present) if merged.get(script)}
    plain = {script: [claim.as_dict() for claim in of] for script, of in merged.items()}
    text = json.dumps(plain, indent=1, ensure_ascii=False) + "\n"
    folders.write_bytes(table.with_suffix(".json"), text.encode())
    folders.write_bytes(table, markdown_table(merged).encode())
    return table
