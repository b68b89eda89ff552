"""Plots of metrics against time or cost: the mean over the seeds in a band of its confidence interval.

Figures are made without pyplot and without touching matplotlib's settings or backend. A file is written under a
temporary name and renamed, and the same data give the same bytes.
"""

from __future__ import annotations

import itertools
import os
import re
import textwrap
import zlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

from decentral import files
from decentral.analysis.statistics import axis_name, mean_interval
from decentral.engine.metrics import require_recorded
from decentral.errors import InvalidInput, suggest

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

    from decentral.plotting.figure import ShownFigure

Results = Mapping[str, Mapping[str, ArrayLike]]
"""Algorithm -> metric -> array ``(seeds, records)``."""

AXES = {
    "time_s": "simulated time (s)",
    "gradients": "gradients",
    "exchanges": "exchanges",
    "samples": "samples",
    "updates": "updates",
    "messages": "messages",
    "bytes": "bytes sent",
}
"""What a metric can be drawn against: name -> axis label."""

METRICS = {
    "loss": ("Loss of the averaged model", r"$f(\bar{x})$"),
    "loss_workers": ("Loss of the workers", "mean of $f(x_i)$"),
    "loss_worst": ("Loss of the worst worker", "max of $f(x_i)$"),
    "suboptimality": ("Suboptimality of the averaged model", r"$f(\bar{x}) - f(x^{*})$"),
    "squared_gradient_norm": ("Gradient of the averaged model", r"$\|\nabla f(\bar{x})\|^2$"),
    "distance_to_optimum": ("Distance to the optimum", r"mean of $\|x_i - x^{*}\|^2$"),
    "consensus_distance": ("Consensus distance", r"mean of $\|x_i - \bar{x}\|^2$"),
    "consensus_distance_stored": ("Consensus distance, as stored", r"mean of $\|x_i - \bar{x}\|^2$"),
    "train_accuracy": ("Training accuracy", "accuracy"),
    "test_accuracy": ("Test accuracy", "accuracy"),
    "test_accuracy_workers": ("Test accuracy of the workers", "mean accuracy"),
    "test_accuracy_worst": ("Test accuracy of the worst worker", "lowest accuracy"),
}
"""Metric -> title of its panel, and what its axis shows. Another metric is drawn under its own name."""

# The petroff10 cycle, told apart with any colour vision (Petroff, Accessible color sequences for data visualization,
# arXiv 2107.02270), the stronger colours first.
BLUE, RED, PURPLE = "#3f90da", "#bd1f01", "#832db6"
ORANGE, YELLOW, GREY, BROWN, SKY, KHAKI, SILVER = OTHERS = (
    "#e76300", "#ffa90e", "#717581", "#a96b59", "#92dadd", "#b9ac70", "#94a4a2"
)  # fmt: skip
GREEN, INK = "#1f7a5c", "#404040"  # of what is no algorithm
_LINES = ("-", (0, (4, 1.5)), (0, (1, 1.2)), (0, (5, 1.2, 1, 1.2)))
"""Solid, dashed, dotted, dash-dotted: ten colours are not enough."""
_FIXED = {
    name: (colour, line)
    for line, names in zip(
        _LINES,
        (
            "gossip a2cid2 dadao adpsgd dpsgd sgd localsgd sgp choco diloco",
            "continuized eventtriggered noloco msda adom gradienttracking extra gasloc d2 ringleader",
            "dpu petra wp acco dfa demo asynclocalsgd monitored faulty streamingdiloco",
            "halos decoupleddiloco sparseloco fedbuff momentumlookahead annealed - - - -",
        ),
        strict=False,
    )
    for colour, name in zip((BLUE, RED, PURPLE, *OTHERS), names.split(), strict=True)
}
"""Colour and line of the shipped algorithms, by their names without what is neither a letter nor a digit."""

STYLE: dict[Any, Any] = {
    "font.family": ["DejaVu Sans"],
    "mathtext.fontset": "dejavusans",
    "text.usetex": False,
    "font.size": 9,
    "text.color": "#262626",
    "axes.labelcolor": "#262626",
    "axes.edgecolor": "#8c8c8c",
    "axes.titlesize": 10,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.titlepad": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "axes.grid": True,
    "axes.xmargin": 0.01,
    "grid.color": "#e8e8e8",
    "ytick.minor.size": 1.5,
    "xtick.color": "#8c8c8c",
    "ytick.color": "#8c8c8c",
    "xtick.labelcolor": "#404040",
    "ytick.labelcolor": "#404040",
    "lines.linewidth": 1.8,
    "legend.frameon": False,
    "svg.hashsalt": "decentral",
    # TrueType: conferences refuse Type 3 fonts.
    "pdf.fonttype": 42,
    "ps.fonttype": 42,
}
"""What all figures of the package look like: matplotlib's settings, for ``matplotlib.rc_context``."""

WIDTHS_IN = {"icml": 3.25, "neurips": 5.5, "iclr": 5.5, "jmlr": 6.0, "ieee": 3.5}
"""Venue -> inches of a column (recalled from the venues' LaTeX styles)."""

_THIN = 0.8
MOST_NAMES = 24
"""Names in a legend at most."""
_METADATA = {"png": {"Software": None}, "pdf": {"CreationDate": None}, "svg": {"Date": None}}


def styles(names: Iterable[str]) -> dict[str, dict[str, Any]]:
    """A colour and a line per algorithm, the same in every figure: ``{"color": ..., "linestyle": ...}`` for matplotlib.

    The shipped ones have theirs, however they are spelled (``"d-psgd"`` is ``"dpsgd"``). Another name has a colour of its
    own, solid, as long as there is one; two of them may want the same, and then the second one in alphabetical order takes
    the next free one. With more than ten, colours come again with another line.

    Args:
        names: the algorithms of one figure.
    """
    names = sorted(set(names))
    taken: dict[str, tuple[str, Any]] = {}
    for name in names:
        wanted = _FIXED.get(re.sub("[^a-z0-9]", "", name.lower()))
        if wanted and wanted not in taken.values():
            taken[name] = wanted
    for name in names:
        if name in taken:
            continue
        start = zlib.crc32(name.encode()) % len(OTHERS)
        wheel = (*OTHERS[start:], *OTHERS[:start], BLUE, RED, PURPLE)
        looks = [(colour, line) for line in _LINES for colour in wheel]
        fresh = (look for look in looks if look[0] not in {colour for colour, _ in taken.values()})
        free = (look for look in looks if look not in taken.values())
        taken[name] = next(itertools.chain(fresh, free), looks[0])
    return {name: dict(zip(("color", "linestyle"), taken[name], strict=True)) for name in names}


def colors(names: Iterable[str]) -> dict[str, str]:
    """The colours of :func:`styles`: with more than ten algorithms some repeat."""
    return {name: look["color"] for name, look in styles(names).items()}


def paper_style(venue: str, *, height: float = 0.62) -> tuple[tuple[float, float], dict[Any, Any]]:
    """Size and settings of a figure that goes into a paper without being scaled.

    Args:
        venue: a key of :data:`WIDTHS_IN`.
        height: as a share of the width.

    Returns:
        ``(figsize, settings)``: inches, and :data:`STYLE` with letters of 7 to 9 points, for ``matplotlib.rc_context``.

    Example:
        >>> figsize, settings = paper_style("icml")
        >>> figsize
        (3.25, 2.015)
    """
    if venue not in WIDTHS_IN:
        raise InvalidInput("venue", venue, "a venue", suggest(venue, WIDTHS_IN))
    width = WIDTHS_IN[venue]
    settings = STYLE | {
        "font.size": 8,
        "axes.titlesize": 9,
        "axes.labelsize": 8,
        "axes.titlepad": 5,
        "xtick.labelsize": 7,
        "ytick.labelsize": 7,
        "legend.fontsize": 7,
        "legend.title_fontsize": 8,
        "lines.linewidth": 1.3,
        "lines.markersize": 4,
    }
    return (width, width * height), settings


def plot_metric(
    results: Results,
    metric: str | None = None,
    x: str = "time_s",
    *,
    title: str = "",
    log: bool | None = None,
    names: Mapping[str, str] | None = None,
    venue: str | None = None,
) -> ShownFigure:
    """One metric of every algorithm, or an overview: the mean over the seeds, in a band of its confidence interval.

    An overview has up to four panels, of what the results hold: suboptimality or else loss; consensus distance; test accuracy
    of the averaged model and of the worst worker, or else the distance to the optimum. Where no algorithm has more than one
    copy of the parameters there is no consensus to show: the loss stands against samples and against updates too.

    Args:
        results: algorithm -> metric -> array ``(seeds, records)``; one without this metric is left out.
        metric: the metric to draw; None: an overview.
        x: what to draw it against, a key of :data:`AXES` or ``"seconds"``.
        title: of the figure.
        log: a logarithmic axis for the metric; None: where values differ by more than a factor of ten.
        names: what algorithms are called in the legend instead; colours stay those of the algorithms.
        venue: a key of :data:`WIDTHS_IN`: in the size of its columns, without titles and notes, which are for the caption.

    Returns:
        A figure that a notebook shows and pyplot does not know; :func:`save_figure` writes it.

    Raises:
        InvalidInput: a metric that was not recorded, or an axis that is none; an overview for a venue.
    """
    import matplotlib
    from matplotlib.layout_engine import ConstrainedLayoutEngine
    from matplotlib.lines import Line2D
    from matplotlib.ticker import EngFormatter

    from decentral.plotting.figure import ShownFigure

    x, names = axis_name(x), names or {}
    if x not in AXES:
        raise InvalidInput("axis", x, "what a metric can be drawn against", suggest(x, ["seconds", *AXES]))
    there = {metric for metrics in results.values() for metric in metrics}
    if metric is not None:
        require_recorded("metric", metric, there)
        panels = [(x, [metric])]
    elif venue is not None:
        raise InvalidInput("venue", venue, "with a metric", "An overview is too wide for a paper.")
    elif not (panels := overview_panels(results, x)):
        allowed = "at least one metric of an overview: loss, test_accuracy, ..."
        raise InvalidInput("results", sorted(there), allowed)
    looks = styles(results)
    notes: dict[str, None] = {}  # a set that keeps its order
    (width, height), settings, layout = (0.6 + 3.7 * len(panels), 3.7), STYLE, ConstrainedLayoutEngine()
    if venue is not None:
        (width, height), settings = paper_style(venue, height=0.7)
    else:
        layout.set(w_pad=0.1, h_pad=0.08, wspace=0.04)
    with matplotlib.rc_context(settings):
        figure = ShownFigure(figsize=(width, height), layout=layout)
        one_axis = len({against for against, _ in panels}) == 1
        row = figure.subplots(1, len(panels), sharex=one_axis, squeeze=False)[0]
        for axes, (against, metrics) in zip(row, panels, strict=True):
            _panel(axes, results, metrics, against, looks, log, notes)
            axes.set_xlabel(AXES[against])
            if against != "time_s":
                axes.xaxis.set_major_formatter(EngFormatter(sep=""))
            # Also of ticks made later.
            axes.tick_params(which="both", labelsize=matplotlib.rcParams["xtick.labelsize"])
            heading, label = METRICS.get(metrics[0], (metrics[0], ""))
            if venue is None:
                axes.set_title(heading)
            axes.set_ylabel(label if venue is None else heading.partition(" of the ")[0])
        shown = list(results)[:MOST_NAMES]
        handles = [Line2D([], [], label=names.get(name, name), **looks[name]) for name in shown]
        if len(results) > len(shown):
            handles.append(Line2D([], [], linewidth=0, label=f"and {len(results) - len(shown)} more"))
        if any(len(metrics) > 1 for _, metrics in panels):
            handles += [
                Line2D([], [], color="#262626", label="accuracy of the averaged model"),
                Line2D([], [], color="#262626", linewidth=_THIN, label="of the worst worker"),
            ]
        letter = 0.08 if venue is None else 0.065  # inches
        widths = [0.6 + letter * len(str(handle.get_label())) for handle in handles]
        columns = len(handles) if sum(widths) < width else max(1, int(width / max(widths)))
        # One row has its place; more would press the axes together.
        figure.set_figheight(height + 2.5 * letter * (-(-len(handles) // columns) - 1))
        figure.legend(
            handles=handles, loc="outside upper left", ncols=columns, title=title or None,
            title_fontproperties={"size": 11, "weight": "bold"}, alignment="left",
        )  # fmt: skip
        if venue is None:
            figure.supxlabel(
                textwrap.fill(" ".join([_seeds_in_words(results), *notes]), width=int(18 * width)),
                x=0.01, ha="left", fontsize=7.5, color="#6b6b6b", linespacing=1.4,
            )  # fmt: skip
    return figure


def _seeds_in_words(results: Results) -> str:
    counts = {np.atleast_2d(values).shape[0] for metrics in results.values() for values in metrics.values()}
    if counts == {1}:
        return "One seed: no interval."
    number = " to ".join(map(str, sorted({min(counts), max(counts)})))
    return f"Mean of {number} seeds; band: 95 % interval of the mean (Student's t)."


def overview_panels(results: Results, x: str) -> list[tuple[str, list[str]]]:
    """What an overview shows: for each panel the axis, and one or two metrics; see :func:`plot_metric`."""
    there = {metric for metrics in results.values() for metric in metrics}
    quality: list[list[str]] = [["suboptimality"], ["loss"]]
    accuracy = [["test_accuracy", "test_accuracy_worst"], ["distance_to_optimum"], ["train_accuracy"]]
    choices = [(x, quality), (x, [["consensus_distance"]]), (x, accuracy)]
    # One copy of the parameters, at a server or in a pipeline: the workers never differ.
    if {"consensus_distance", "samples", "updates"} <= there and not any(
        np.any(metrics.get("consensus_distance", 1)) for metrics in results.values()
    ):
        there -= {"consensus_distance", "test_accuracy_worst"}
        if x == "time_s":
            choices = [(x, quality), ("samples", quality), ("updates", quality), (x, accuracy)]
    if "squared_gradient_norm" in there:
        choices = [(x, [["squared_gradient_norm"]]), *choices[:2], choices[-1]]
    return [
        (against, [metric for metric in found if metric in there])
        for against, choice in choices
        if (found := next((metrics for metrics in choice if metrics[0] in there), None))
    ]


def save_figure(figure: Figure, path: str | os.PathLike[str]) -> Path:
    """Write a figure as PNG, PDF or SVG, under a temporary name first; the same figure gives the same bytes.

    Args:
        figure: what to write.
        path: the file; one that exists is replaced.
    """
    import matplotlib

    path = Path(path)
    kind = path.suffix.lstrip(".").lower()
    if kind not in _METADATA:
        raise InvalidInput("path", str(path), "a name ending in .png, .pdf or .svg")
    with files.replacing(path) as file, matplotlib.rc_context(STYLE):
        figure.savefig(file, format=kind, dpi=200, metadata=_METADATA[kind])
    return path


def log_axis(metric: str, values: np.ndarray) -> tuple[bool, float]:
    """Whether a metric is drawn on a logarithmic axis unless somebody says otherwise, and from where on.

    Args:
        metric: its name.
        values: of all algorithms, finite.
    """
    positive = values[values > 0]
    if not positive.size:
        return False, 0.0
    least = float(positive.min())
    # Some zeros are no reason against it: workers that start equal have no consensus distance at time 0.
    wide = "accuracy" not in metric and positive.size > values.size / 2 and positive.max() > 10 * least
    if "consensus" in metric:  # what rounding leaves of an exact average would press everything else together
        least = max(least, 1e-3 * float(np.percentile(positive, 5)))
    return bool(wide), least


def _panel(
    axes: Axes,
    results: Results,
    metrics: Sequence[str],
    x: str,
    looks: Mapping[str, Mapping[str, Any]],
    log: bool | None,
    notes: dict[str, None],
) -> None:
    """Draw the metrics of one panel; what the caption has to say about them goes into ``notes``."""
    from matplotlib.ticker import LogLocator

    curves = []  # (metric, look, x, mean, half width)
    drawn = []  # the values of all seeds
    for metric, (name, values) in ((metric, entry) for metric in metrics for entry in results.items()):
        if metric not in values:
            continue
        if x not in values:
            raise InvalidInput("x", x, f"a metric that {name} recorded", suggest(x, values))
        horizontal, vertical = np.broadcast_arrays(
            *(np.atleast_2d(np.asarray(values[key], np.float64)) for key in (x, metric))
        )
        finite = np.flatnonzero((np.isfinite(horizontal) & np.isfinite(vertical)).all(axis=0))
        if finite.size < vertical.shape[1]:
            notes["A line has no point where a seed has no finite value."] = None
        if np.any(horizontal[:, finite] != horizontal[:1, finite]):
            notes[f"{AXES[x].capitalize()}: mean over the seeds."] = None
        drawn.append(vertical[:, finite].ravel())
        mean, half_width = mean_interval(vertical[:, finite])
        curves.append((metric, looks[name], horizontal[:, finite].mean(axis=0), mean, half_width))
    accuracy = "accuracy" in metrics[0]
    values = np.concatenate(drawn)
    positive = values[values > 0]
    wide, least = log_axis(metrics[0], values)
    log = bool(positive.size and (wide if log is None else log))
    floor = -np.inf
    if log:
        axes.set_yscale("log")
        floor = least * (least / positive.max()) ** 0.05
        if positive.size < values.size:
            notes["Values that are zero or negative are not on a log axis."] = None
    for metric, look, horizontal, mean, half_width in curves:
        lower = mean - half_width
        if (lower < floor).any():
            notes["A band that reaches below a log axis is cut there."] = None
        second = metric != metrics[0]
        width: dict[str, Any] = {"linewidth": _THIN} if second else {}
        axes.plot(
            horizontal, np.where(mean > 0, mean, np.nan) if log else mean,
            marker="o" if mean.size == 1 else None, **look, **width,
        )  # fmt: skip
        if not np.isnan(half_width).all():
            axes.fill_between(
                horizontal, np.maximum(lower, floor), np.maximum(mean + half_width, floor),
                color=look["color"], alpha=0.1 if second else 0.2, linewidth=0,
            )  # fmt: skip
    if log:
        axes.set_ylim(bottom=floor)
        bottom, top = axes.get_ylim()
        if 1e-3 < bottom < top < 1e5:  # plain numbers say it shorter than powers of ten
            axes.yaxis.set_major_formatter("{x:g}")
            axes.yaxis.set_minor_locator(LogLocator(subs=(2, 5)))
            axes.yaxis.set_minor_formatter("{x:g}")
    if "consensus" in metrics[0]:
        notes["A lower consensus distance means closer workers, not a better model."] = None
    if accuracy:
        axes.yaxis.set_major_formatter(lambda share, _: f"{100 * share:.4g} %")
        bottom, top = axes.get_ylim()
        late = min(mean[mean.size // 2 :].min(initial=1) for *_, mean, _ in curves)
        if bottom < 2 * late - top:  # the ascent would press everything else together
            bottom = 2 * late - top
            notes["The axis of the accuracy starts above its first values."] = None
        axes.set_ylim(max(bottom, 0), min(top, 1.005))
