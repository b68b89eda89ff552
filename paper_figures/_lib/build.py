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
from paper_figures._lib.claims import Claim, markdown_table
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
    """The runs a script draws from; for a look, those of ``SMOKE_EXPERIMENTS`` alone where it has them."""
    return tuple(getattr(module, "SMOKE_EXPERIMENTS", module.EXPERIMENTS) if smoke else module.EXPERIMENTS)


def publish(
    script: Path,
    runs: Path,
    out: Path,
    *,
    smoke: bool = False,
    say: Callable[[str], None] = lambda line: None,
) -> list[Claim]:
    """Draw a script's figures as PDF and PNG, check its claims, and write those as JSON beside them.

    Args:
        script: its file.
        runs: where the run folders are.
        out: where the figures go.
        smoke: from the small versions of the runs; the claims are then not judged.
        say: is told every line of output.

    Raises:
        InvalidInput: a run folder cannot be used; names the command that makes it.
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
            say(str(save_figure(figure, out / f"{name}{small}.{kind}")))
    checked = module.claims(opened) if hasattr(module, "claims") else []
    for claim in checked:
        say(claim.line(judged=not smoke))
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
    say: Callable[[str], None] = print,
) -> int:
    """Run what is missing, draw every figure, check every claim, and write the table of claims.

    Args:
        paper: selects scripts, as in :func:`find_scripts`.
        smoke: the small versions; the table is left alone.
        runs: where run folders are and go.
        out: where the figures go; by default beside the run folders.
        jobs: processes; by default one per core.
        package: the directory of the scripts; the table goes into ``docs/`` beside it.
        say: is told every line of output.

    Returns:
        How many experiments and scripts failed.

    Raises:
        InvalidInput: no script matches ``paper``.
    """
    root, scripts = package.parent, find_scripts(paper, package)
    runs.mkdir(parents=True, exist_ok=True)
    began, failed = time.perf_counter(), []
    needs = {
        script.relative_to(root).as_posix(): experiments_of(import_script(script), smoke=smoke)
        for script in scripts
    }
    experiments = {e.name: e for of in needs.values() for e in of}
    missing = {name for name, e in experiments.items() if not _ready(e, runs, smoke)}
    say(f"{len(experiments)} run folders, {len(missing)} of them to be made, for {len(scripts)} figures.")
    for name in sorted(missing):
        with contextlib.suppress(InvalidInput):  # An invalid spec is reported when its run fails.
            if message := experiments[name].set_aside(runs, smoke=smoke):
                say(message)
    work: dict[str, tuple] = {
        name: (_make, e, runs, smoke) for name, e in experiments.items() if name in missing
    }

    def draw_what_is_ready() -> None:
        """Ahead of the other runs: all of them take hours."""
        later = {name: work.pop(name) for name in list(work)}
        for script in [script for script, of in needs.items() if missing.isdisjoint(e.name for e in of)]:
            del needs[script]
            work[script] = _publish, root / script, runs, out or runs, smoke
        work.update(later)

    claims: dict[str, list[Claim]] = {}
    place = launcher_from("spawn" if jobs is None else f"spawn:{jobs}", runs / "jobs")
    with interruptible() as resume_hint, place as (launcher, at_once):
        resume_hint("Runs that are finished stay. To go on: the same command again.")
        draw_what_is_ready()
        for name, answer in run_tasks(launcher, at_once, "operator:call", work):
            missing.discard(name)
            draw_what_is_ready()
            if answer.error is not None:
                failed.append(name)
                say(f"failed: {name}: {answer.error}")
                continue
            seconds, lines, checked = answer.value
            say("\n  ".join([f"{name} in {seconds:.1f} s", *lines]))
            if name not in experiments:
                claims[name] = checked
    if not smoke:
        present = [script.relative_to(root).as_posix() for script in find_scripts(None, package)]
        say(str(write_table(root, claims, present)))
    say(f"{time.perf_counter() - began:.0f} s in total")
    if failed:
        say(f"{len(failed)} failed: {', '.join(failed)}")
    return len(failed)


def _ready(experiment: Experiment, runs: Path, smoke: bool) -> bool:
    try:
        experiment.open(runs, smoke=smoke)
    except InvalidInput:
        return False
    return True


Made = tuple[float, list[str], list[Claim]]
"""What a task took in seconds, what it said, and the claims it checked."""


def _make(experiment: Experiment, runs: Path, smoke: bool) -> Made:
    """Make a run folder."""
    began = time.perf_counter()
    experiment.make(runs, smoke=smoke)
    return time.perf_counter() - began, [], []


def _publish(script: Path, runs: Path, out: Path, smoke: bool) -> Made:
    """Draw a script's figures."""
    began, lines = time.perf_counter(), list[str]()
    checked = publish(script, runs, out, smoke=smoke, say=lines.append)
    return time.perf_counter() - began, lines, checked


def write_table(root: Path, claims: Mapping[str, Sequence[Claim]], present: Iterable[str]) -> Path:
    """Write the table of all claims; those of scripts that did not run now stay as they were.

    Args:
        root: the checkout.
        claims: script's path in the checkout -> its claims, as checked now.
        present: all scripts there are; claims of others go.

    Returns:
        The table's path; its data lie beside it as JSON.
    """
    table = root / TABLE
    data = table.with_suffix(".json")
    before = folders.read_json(data, "table of claims") if data.exists() else {}
    merged = before | {script: [claim.as_dict() for claim in of] for script, of in claims.items()}
    merged = {script: merged[script] for script in sorted(present) if merged.get(script)}
    folders.write_bytes(data, (json.dumps(merged, indent=1, ensure_ascii=False) + "\n").encode())
    words = markdown_table(
        {script: [Claim.from_dict(plain) for plain in of] for script, of in merged.items()}
    )
    folders.write_bytes(table, words.encode())
    return table
