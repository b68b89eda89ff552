"""What the scripts of ``paper_figures/`` share: the run folders they need, what they write, and the table of all claims.

A script is a Python file with ``EXPERIMENTS`` (a sequence of :class:`Experiment`; ``SMOKE_EXPERIMENTS``: fewer, for a look),
``draw(runs) -> Figure`` (or name -> Figure, for several) and, where it checks claims, ``claims(runs) -> list[Claim]``.
``decentral figures`` makes the run folders that are missing, and draws each figure as soon as it has its own.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import shlex
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

from decentral.analysis.claims import Claim, markdown_table
from decentral.analysis.plots import AXES, INK, STYLE, save_figure, styles
from decentral.analysis.statistics import mean_interval, time_to_target
from decentral.engine.ops import StageShape
from decentral.engine.trace import Trace
from decentral.errors import InvalidInput, RunFailed, suggest
from decentral.experiment import folder as folders
from decentral.experiment.executors import carry_out, executor_from
from decentral.experiment.interruption import interruptible
from decentral.experiment.result import RunFolder
from decentral.protocol import AllReduce, Demand, Overlapped, Pipeline, Stop
from decentral.timing import Cluster
from decentral.topology import named

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

GUIDE = {"color": INK, "linewidth": 0.9, "linestyle": (0, (4, 3))}
"""Look of lines that are not measured: targets, theory, slopes."""

LOCKSTEP = Pipeline(backward=1.0, reconstruct=0.0, turn=1.0)
"""PETRA's pipeline as its paper counts delays: every pass takes one tick."""

RUNS = Path("runs") / "figures"
SCRIPTS = "paper_figures"
TABLE = "docs/claims.md"


@dataclass(frozen=True)
class Experiment:
    """A spec with overrides, and the run folder that holds its results.

    Args:
        spec: the name of a packaged experiment.
        overrides: as on the command line, ``("topology.kind=star",)``.
        folder: name of the run folder; by default the spec's, with the overrides' values.
        may_diverge: a run that ends with a state that is not finite is a result: what was recorded before counts.
    """

    spec: str
    overrides: tuple[str, ...] = ()
    folder: str = ""
    may_diverge: bool = False

    @property
    def name(self) -> str:
        """Name of the run folder."""
        values = [text.partition("=")[2].strip() for text in self.overrides]
        return self.folder or "-".join([self.spec.replace("/", "-"), *values])

    def path(self, runs: Path, *, smoke: bool = False) -> Path:
        """The run folder."""
        return runs / (f"{self.name}-smoke" if smoke else self.name)

    def command(self, runs: Path, *, smoke: bool = False) -> str:
        """The command that makes it."""
        path = self.path(runs, smoke=smoke)
        words = ["decentral", "run", self.spec, *(["--smoke"] if smoke else [])]
        words += ["--set", *self.overrides] if self.overrides else []
        words += ["--out", str(path), *(["--overwrite"] if path.exists() else [])]
        return shlex.join(words)

    def load_spec(self, *, smoke: bool = False):
        """The validated spec."""
        from decentral.experiment.spec import load_spec

        return load_spec(self.spec, overrides=self.overrides, smoke=smoke)

    def open(self, runs: Path, *, smoke: bool = False) -> RunFolder:
        """The finished run.

        Raises:
            InvalidInput: it is missing, unfinished, failed, or made from another version of the spec; names the command
                that makes it.
        """
        from decentral.experiment.prepared import source_hash

        path = self.path(runs, smoke=smoke)
        advice = f"To make it: {self.command(runs, smoke=smoke)}"
        if not (path / "manifest.json").is_file():
            raise InvalidInput("run folder", f"nothing at {path}", "a finished run", advice)
        run = RunFolder(path)
        spec = self.load_spec(smoke=smoke)
        if run.manifest.get("source_hash") != source_hash(spec):
            raise InvalidInput(
                "run folder", f"{path}, of another version of {self.spec}", "a run of this one", advice
            )
        if not run.finished and not (self.may_diverge and run.diverged):
            status = run.manifest.get("status")
            said = f"{path}, which is not finished ({status}: {run.manifest.get('error')})"
            raise InvalidInput("run folder", said, "a finished run", advice)
        return run

    def make(self, runs: Path, *, smoke: bool = False) -> None:
        """Run it as a sweep does, in place of what is in its folder; what was cut off is taken up.

        Raises:
            DecentralError: it could not finish (and diverging is no result).
        """
        from decentral.experiment.merging import run_alone

        path = self.path(runs, smoke=smoke)
        run_alone(self.load_spec(smoke=smoke), path, shlex.split(self.command(runs, smoke=smoke)))
        made = RunFolder(path)
        if not made.finished and not (self.may_diverge and made.diverged):
            raise RunFailed(made.manifest["error"])


class Runs:
    """The run folders of one script: ``runs[experiment]``.

    Attributes:
        smoke: whether they are the small versions: enough to draw, too little to judge.
    """

    def __init__(self, root: Path, *, smoke: bool = False) -> None:
        self.root, self.smoke = root, smoke
        self._opened: dict[Experiment, RunFolder] = {}

    def __getitem__(self, experiment: Experiment) -> RunFolder:
        if experiment not in self._opened:
            self._opened[experiment] = experiment.open(self.root, smoke=self.smoke)
        return self._opened[experiment]


@contextlib.contextmanager
def canvas(
    title: str, *, rows: int = 1, columns: int = 1, panel: tuple[float, float] = (3.9, 3.3), note: str = ""
) -> Iterator[tuple[Figure, np.ndarray]]:
    """A figure in the package's style, to be filled while the context is open.

    Args:
        title: of the whole figure; empty where a legend above the panels has it.
        rows: of panels.
        columns: of panels.
        panel: width and height of one, inches.
        note: small print below.

    Yields:
        The figure and its axes, ``(rows, columns)``.
    """
    import matplotlib
    from matplotlib.figure import Figure
    from matplotlib.layout_engine import ConstrainedLayoutEngine

    with matplotlib.rc_context(STYLE):
        layout = ConstrainedLayoutEngine(w_pad=0.1, h_pad=0.08, wspace=0.04)
        figure = Figure(figsize=(panel[0] * columns + 0.3, panel[1] * rows + 0.7), layout=layout)
        yield figure, figure.subplots(rows, columns, squeeze=False)
        if title:
            figure.suptitle(title, x=0.01, ha="left", fontsize=11, fontweight="bold")
        if note:
            words = textwrap.fill(note, int(17.5 * figure.get_figwidth()))
            figure.supxlabel(words, x=0.01, ha="left", fontsize=7.5, color="#6b6b6b", linespacing=1.4)


def series(words: str, colour: str, line: str = "-", marker: str = "", **more: Any) -> dict[str, Any]:
    """The name and look of a line, as :func:`curve` and matplotlib's ``plot`` take them: a row of a script's table."""
    return {"label": words, "color": colour, "linestyle": line, "marker": marker, **more}


def curve(
    axes: Axes,
    x: ArrayLike,
    values: ArrayLike,
    band: str | None = "range",
    *,
    geometric: bool = False,
    shade: float = 0.15,
    **look: Any,
) -> None:
    """A line through the mean over the seeds, in a band.

    Args:
        axes: where it is drawn.
        x: ``(points,)``, or ``(seeds, points)``, of which the mean is taken.
        values: ``(seeds, points)``.
        band: "range" of all seeds, "interval" (95 %, Student's t), "bars" (the same as error bars), "quartiles" with the
            median as the line, or None.
        geometric: the mean is that of the logarithms.
        shade: how dark the band is, from 0 to 1.
        look: of the line, as matplotlib's ``plot`` takes it: color, linestyle, label, ...
    """
    x, values = np.atleast_2d(x).mean(0), np.asarray(values)
    low = high = middle = np.exp(np.log(values).mean(0)) if geometric else values.mean(0)
    if band == "range":
        low, high = values.min(0), values.max(0)
    elif band == "interval":
        half = mean_interval(values)[1]
        low, high = middle - half, middle + half
    elif band == "bars":
        look = {"marker": "o", "markersize": 5, "capsize": 3} | look
        axes.errorbar(x, middle, mean_interval(values)[1], **look)
        axes.margins(x=0.05)
        return
    elif band == "quartiles":
        low, middle, high = np.quantile(values, (0.25, 0.5, 0.75), axis=0)
    (line,) = axes.plot(x, middle, **look)
    if band is not None:
        axes.fill_between(x, low, high, color=line.get_color(), alpha=shade, linewidth=0)


def curves(
    axes: Axes,
    run: RunFolder,
    metric: str | Callable[[RunFolder, str], np.ndarray],
    looks: Mapping[str, Mapping[str, Any]] | None = None,
    *,
    against: str = "time_s",
    **common: Any,
) -> None:
    """A :func:`curve` for each algorithm of a run, and the label of the horizontal axis.

    Args:
        axes: where they are drawn.
        run: its folder.
        metric: its name, or ``(run, algorithm) -> (seeds, records)``, such as :func:`relative`.
        looks: algorithm -> :func:`series`; one that a diverged run did not come to is left out. By default all, by their names.
        against: a key of ``decentral.analysis.plots.AXES``.
        common: arguments of :func:`curve` for all of them, such as ``band``.
    """
    for name, look in (styles(run.algorithms) if looks is None else looks).items():
        if name in run.algorithms or not run.diverged:
            values = run.metric(name, metric) if isinstance(metric, str) else metric(run, name)
            curve(axes, run.metric(name, against), values, **{"label": name, **common, **look})
    axes.set_xlabel(AXES[against])


def dots(axes: Axes, x: float, values: ArrayLike, marker: str = "o", **look: Any) -> None:
    """A small mark for each seed, and a large one for their mean; ``look`` as of :func:`curve`."""
    values = np.asarray(values)
    label = look.pop("label", None)
    axes.plot(np.full(values.size, x), values, marker, markersize=3.5, alpha=0.45, **look)
    axes.plot([x], [values.mean()], marker, markersize=7, label=label, **look)


def bars(
    axes: Axes,
    names: Sequence[str],
    values: Sequence[float],
    colours: Sequence[str],
    notes: Sequence[str],
    *,
    errors: Sequence[float] | None = None,
    room: float = 0.6,
) -> None:
    """Horizontal bars from the top down, with a note behind each; ``room`` for the notes: a share of the longest bar."""
    drawn = axes.barh(
        names, values, 0.7, color=colours, xerr=errors, error_kw={"capsize": 2.5, "linewidth": 1}
    )
    axes.bar_label(drawn, notes, padding=4, fontsize=7.5)
    axes.set_xlim(0, (1 + room) * (max(values) or 1))
    axes.invert_yaxis()
    axes.grid(axis="y", visible=False)


def ticks(axes: Axes, x: Sequence[float] = (), y: Sequence[float] = ()) -> None:
    """Marks at these values alone, in plain numbers, as logarithmic axes need them."""
    for axis, values in ((axes.xaxis, x), (axes.yaxis, y)):
        if len(values):
            axis.set_ticks(values, [f"{value:g}" for value in values])
            axis.set_ticks([], minor=True)
    if len(x):
        axes.margins(x=0.05)


def legend_above(axes: Axes, title: str, columns: int = 4) -> None:
    """The title of a figure whose ``canvas`` has none, with the legend of these axes for all of its panels."""
    axes.figure.legend(
        *axes.get_legend_handles_labels(), loc="outside upper left", ncols=columns, alignment="left", title=title,
        title_fontproperties={"size": 11, "weight": "bold"},
    )  # fmt: skip


def final(run: RunFolder, algorithm: str, metric: str) -> np.ndarray:
    """A metric at the last record, ``(seeds,)``."""
    return run.metric(algorithm, metric)[:, -1]


def above(run: RunFolder, algorithm: str, other: str, metric: str = "loss") -> np.ndarray:
    """A metric at the last record minus that of another algorithm on the same seed, ``(seeds,)``."""
    return final(run, algorithm, metric) - final(run, other, metric)


def seeds(run: RunFolder) -> int:
    """How many a run has."""
    return len(run.manifest["seeds"])


def relative(run: RunFolder, algorithm: str, metric: str = "distance_to_optimum") -> np.ndarray:
    """A metric over its value at the start, ``(seeds, records)``."""
    values = run.metric(algorithm, metric)
    return values / values[:, :1]


def to_target(run: RunFolder, algorithm: str, axis: str, target: float = 1e-6) -> np.ndarray:
    """What ``axis`` has come to when the distance to the optimum is so small a part of its start, ``(seeds,)``; inf: never."""
    return np.asarray(time_to_target(run.metric(algorithm, axis), relative(run, algorithm), target))


def edge_of_tuning(run: RunFolder, *algorithms: str) -> str:
    """Why a claim about these algorithms is undecided: one was tuned to an end of its grid. Empty where none was."""
    found = [name for name in algorithms if run.tuning["algorithms"][name]["edge"]]
    return f"the learning rate of {', '.join(found)} is on the edge of its grid" if found else ""


def pipeline_trace(protocol: Pipeline, stages: int, stop: Stop, cluster: Cluster | None = None) -> Trace:
    """What equal stages do, one on a worker, without a network that is trained."""
    dfa = protocol.schedule == "dfa"
    inner = [StageShape("block", "x", "x")] * (stages - 2)
    demand = Demand(
        meetings=("feedback" if dfa else "stages",),
        stages=(StageShape("stem", "", "x"), *inner, StageShape("head", "x", "")),
        local_steps=protocol.micro_batches or 1,
    )
    graph = named("pipelines", n=stages, stages=stages, broadcast=dfa)
    return protocol.timeline(protocol.network(graph, demand, cluster), stop, seed=0)


def all_reduce_trace(
    protocol: AllReduce | Overlapped, n: int, stop: Stop, cluster: Cluster, model_bytes: float = 0
) -> Trace:
    """What n workers do that all reduce their gradients together, without a model that is trained."""
    meeting = "batches" if isinstance(protocol, Overlapped) else "gradient"
    demand = Demand(meetings=(meeting,), model_bytes=int(model_bytes))
    return protocol.timeline(protocol.network(named("complete", n=n), demand, cluster), stop, seed=1)


def load_script(path: Path) -> ModuleType:
    """The script as a module."""
    spec = importlib.util.spec_from_file_location(path.stem, path)
    if spec is None or spec.loader is None:
        raise InvalidInput("script", str(path), "a Python file")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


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
    module, opened = load_script(script), Runs(runs, smoke=smoke)
    for experiment in experiments_of(module, smoke=smoke):
        opened[experiment]
    drawn = module.draw(opened)
    figures = drawn if isinstance(drawn, Mapping) else {script.stem: drawn}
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
            "script": script.name,
            "runs": used,
            "claims": [claim.as_dict(judged=not smoke) for claim in checked],
        }
        folders.write_json(out / f"{script.stem}{small}.json", plain)
    return checked


# -- decentral figures -------------------------------------------------------------------------------------------------


def make_figures(
    *,
    paper: str | None = None,
    smoke: bool = False,
    runs: Path = RUNS,
    out: Path | None = None,
    jobs: int | None = None,
    root: Path | None = None,
    say: Callable[[str], None] = print,
) -> int:
    """Run what is missing, draw every figure, check every claim, and write the table of claims.

    Args:
        paper: only scripts whose name begins so, e.g. ``"a2cid2"``.
        smoke: the small versions; the table is left alone.
        runs: where run folders are and go.
        out: where the figures go; by default beside the run folders.
        jobs: processes; by default one per core.
        root: the checkout; by default the one this package runs from.
        say: is told every line of output.

    Returns:
        How many experiments and scripts failed.

    Raises:
        InvalidInput: no checkout, or no such paper.
    """
    root = checkout() if root is None else root
    scripts = _scripts(root, paper)
    runs.mkdir(parents=True, exist_ok=True)
    began, failed = time.perf_counter(), []
    needs = {
        script.relative_to(root).as_posix(): experiments_of(load_script(script), smoke=smoke)
        for script in scripts
    }
    experiments = {e.name: e for of in needs.values() for e in of}
    missing = {name for name, e in experiments.items() if not _ready(e, runs, smoke)}
    say(f"{len(experiments)} run folders, {len(missing)} of them to be made, for {len(scripts)} figures.")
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
    place = executor_from("spawn" if jobs is None else f"spawn:{jobs}", runs / "jobs")
    with interruptible() as way_on, place as (executor, at_once):
        way_on("Runs that are finished stay. To go on: the same command again.")
        draw_what_is_ready()
        for name, answer in carry_out(executor, at_once, "operator:call", work):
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
        present = [script.relative_to(root).as_posix() for script in _scripts(root, None)]
        say(str(write_table(root, claims, present)))
    say(f"{time.perf_counter() - began:.0f} s in total")
    if failed:
        say(f"{len(failed)} failed: {', '.join(failed)}")
    return len(failed)


def checkout() -> Path:
    """The checkout this package runs from.

    Raises:
        InvalidInput: it is installed without one.
    """
    root = Path(__file__).resolve().parents[2]
    if not (root / SCRIPTS).is_dir():
        advice = (
            "The figures' scripts are not in the installed package: git clone it, and pip install -e there."
        )
        raise InvalidInput("decentral figures", f"no {SCRIPTS}/ in {root}", "a checkout", advice)
    return root


def _scripts(root: Path, paper: str | None) -> list[Path]:
    scripts = sorted((root / SCRIPTS).glob("[!_]*.py"))
    chosen = [script for script in scripts if paper is None or f"{script.stem}_".startswith(f"{paper}_")]
    if not chosen:
        papers = {script.stem.partition("_")[0] for script in scripts}
        raise InvalidInput("--paper", paper, "a paper that has scripts", suggest(str(paper), papers))
    return chosen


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
