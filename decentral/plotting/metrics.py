"""Plots of metrics against time or cost: the mean over the seeds with its confidence interval."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

from decentral.analysis.statistics import TIME_UNITS, axis_metric, mean_interval
from decentral.errors import Conflict, InvalidInput, suggest
from decentral.metrics import require_recorded
from decentral.plotting.names import proper_name
from decentral.plotting.style import STYLE, paper_style, styles

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from decentral.plotting.figure import ShownFigure

Results = Mapping[str, Mapping[str, ArrayLike]]
"""The arrays of shape ``(seeds, records)`` by algorithm and metric."""

AXES = {
    "time_s": "simulated time (s)",
    "gradients": "gradients",
    "exchanges": "exchanges",
    "samples": "samples",
    "tokens": "tokens",
    "epochs": "epochs",
    "updates": "updates",
    "messages": "messages",
    "bytes": "bytes sent",
}
"""The label of each quantity that can be the horizontal axis of a plot."""
_LABELS = AXES | {"minutes": "simulated time (min)", "hours": "simulated time (h)"}

METRICS = {
    "validation_loss": ("Validation loss of the averaged model", "loss"),
    "validation_perplexity": ("Validation perplexity", "perplexity"),
    "validation_accuracy": ("Validation accuracy", "accuracy"),
    "train_perplexity": ("Training perplexity", "perplexity"),
    "batch_loss": ("Mini-batch loss of the workers", "loss"),
    "batch_gradient_norm": ("Mini-batch gradient norm", "norm"),
    "loss": ("Loss of the averaged model", r"$f(\bar{x})$"),
    "loss_workers": ("Loss of the workers", "mean of $f(x_i)$"),
    "loss_worst": ("Loss of the worst worker", "max of $f(x_i)$"),
    "suboptimality": ("Suboptimality of the averaged model", r"$f(\bar{x}) - f(x^{*})$"),
    "squared_gradient_norm": ("Gradient of the averaged model", r"$\|\nabla f(\bar{x})\|^2$"),
    "distance_to_optimum": ("Distance to the optimum", r"mean of $\|x_i - x^{*}\|^2$"),
    "consensus_distance": ("Consensus distance", r"mean of $\|x_i - \bar{x}\|^2$"),
    "consensus_distance_stored": ("Consensus distance, as stored", r"mean of $\|x_i - \bar{x}\|^2$"),
    "train_accuracy": ("Training accuracy", "accuracy"),
    "validation_accuracy_workers": ("Validation accuracy of the workers", "mean accuracy"),
    "validation_accuracy_worst": ("Validation accuracy of the worst worker", "lowest accuracy"),
}
"""The panel title and the axis label of each metric. Any other metric has its key as its title."""

_THIN = 0.8
MOST_NAMES = 24
"""The maximum number of algorithms that a legend lists."""
MOST_WITH_BANDS = 3
"""The largest number of algorithms for which a plot shows confidence bands and the accuracy of the worst worker.

With more algorithms, these would hide the curves.
"""
_ERROR_BARS = 3
"""The number of error bars on a curve that has no band."""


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
    """Plot the learning curves of several algorithms, as means over the seeds with 95% confidence bands.

    If ``metric`` is given, the figure shows only that metric. Otherwise it is an overview of up to four panels, which show the
    following metrics if they were recorded:

    - The squared gradient norm.
    - The suboptimality, or else the validation loss, or else the training loss.
    - The consensus distance between the workers' models.
    - The accuracy or, if it is not available, another measure of progress such as the distance to the optimum.

    If all algorithms keep a single global model, the consensus distance is always zero, so its panel is left out. An overview
    against time then also shows the loss against the number of samples (or tokens). If that makes fewer than four panels, it
    shows the loss against the number of updates too.

    The number of algorithms affects the figure. With up to three, the overview's validation accuracy panel includes the accuracy
    of the worst worker. With more than three, a few error bars replace each confidence band.

    Args:
        results: A nested dictionary, in which ``results[algorithm][metric]`` is an array of shape ``(seeds, evaluations)``. An
            algorithm that lacks the plotted metric has no line.
        metric: The metric to draw. The default is an overview.
        x: The quantity on the horizontal axis. It is ``"seconds"``, ``"minutes"`` or ``"hours"`` for the simulated time, or a
            counter such as ``"gradients"`` or ``"bytes"`` (see :data:`AXES` for all choices).
        title: The title of the figure.
        log: Whether the vertical axis is logarithmic. By default, it is logarithmic if the values span more than a factor of ten.
        names: A mapping from algorithm names to the labels that the legend shows instead. It does not affect the colors.
        venue: A publication venue such as ``"icml"`` (a key of :data:`~decentral.plotting.style.WIDTHS_IN`). The figure then has
            the width of that venue's columns, and no titles or notes.

    Returns:
        A matplotlib figure that is not registered with pyplot. :func:`~decentral.plotting.save_figure` writes it to a file.

    Raises:
        InvalidInput: The metric was not recorded, the axis or the venue is unknown, or a venue is given without a metric.
    """
    import matplotlib
    from matplotlib.layout_engine import ConstrainedLayoutEngine
    from matplotlib.lines import Line2D
    from matplotlib.ticker import EngFormatter

    from decentral.plotting.figure import ShownFigure

    x, names = "time_s" if x == "seconds" else x, names or {}
    if x not in _LABELS:
        raise InvalidInput(
            "axis",
            x,
            "a unit of time such as 'seconds', or a counter such as 'gradients'",
            suggest(x, [*TIME_UNITS, *AXES]),
        )
    there = {metric for metrics in results.values() for metric in metrics}
    if metric is not None:
        require_recorded("metric", metric, there)
        panels = [(x, [metric])]
    elif venue is not None:
        message = f"venue is {venue!r}, but no metric is given. The default overview figure is too wide for a paper."
        raise Conflict("venue", f"{message} Pass a metric, or omit venue.", venue)
    elif not (panels := overview_panels(results, x)):
        allowed = "results with a metric that an overview shows, such as loss or validation_accuracy"
        raise InvalidInput(
            "results", sorted(there), allowed, "To plot one of the recorded metrics, pass its name as metric."
        )
    line_styles = styles(results)
    notes: dict[str, None] = {}  # This is an ordered set.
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
            _panel(axes, results, metrics, against, line_styles, log, notes)
            axes.set_xlabel(_LABELS[against])
            if axis_metric(against)[0] not in ("time_s", "epochs"):
                axes.xaxis.set_major_formatter(EngFormatter(sep=""))
            # This also applies to ticks that matplotlib creates later.
            axes.tick_params(which="both", labelsize=matplotlib.rcParams["xtick.labelsize"])
            heading, label = METRICS.get(metrics[0], (metrics[0], ""))
            if venue is None:
                axes.set_title(heading)
            axes.set_ylabel(label if venue is None else heading.partition(" of the ")[0])
        shown = list(results)[:MOST_NAMES]
        handles = [
            Line2D([], [], label=names.get(name, proper_name(name)), **line_styles[name]) for name in shown
        ]
        if len(results) > len(shown):
            handles.append(Line2D([], [], linewidth=0, label=f"and {len(results) - len(shown)} more"))
        if any(len(metrics) > 1 for _, metrics in panels):
            handles += [
                Line2D([], [], color="#262626", label="accuracy of the averaged model"),
                Line2D([], [], color="#262626", linewidth=_THIN, label="accuracy of the worst worker"),
            ]
        letter = 0.08 if venue is None else 0.065  # The width of a character in inches.
        widths = [0.6 + letter * len(str(handle.get_label())) for handle in handles]
        columns = len(handles) if sum(widths) < width else max(1, int(width / max(widths)))
        # The figure has space for one legend row, and must grow for each further row.
        figure.set_figheight(height + 2.5 * letter * (-(-len(handles) // columns) - 1))
        figure.legend(
            handles=handles, loc="outside upper left", ncols=columns, title=title or None,
            title_fontproperties={"size": 11, "weight": "bold"}, alignment="left",
        )  # fmt: skip
        if venue is None:
            figure.supxlabel(
                textwrap.fill(" ".join([_seeds_note(results), *notes]), width=int(18 * width)),
                x=0.01, ha="left", fontsize=7.5, color="#6b6b6b", linespacing=1.4,
            )  # fmt: skip
    return figure


def _seeds_note(results: Results) -> str:
    counts = {np.atleast_2d(values).shape[0] for metrics in results.values() for values in metrics.values()}
    if counts == {1}:
        return "One seed, so there is no confidence interval."
    number = " to ".join(map(str, sorted({min(counts), max(counts)})))
    shape = "band" if len(results) <= MOST_WITH_BANDS else "error bars"
    return f"Mean of {number} seeds; {shape}: 95% confidence interval of the mean (Student's t)."


def overview_panels(results: Results, x: str) -> list[tuple[str, list[str]]]:
    """Choose the panels of the overview figure that :func:`plot_metric` draws if no metric is given.

    Returns:
        For each panel, the name of its horizontal axis and a list of the one or two metrics that it shows.
    """
    there = {metric for metrics in results.values() for metric in metrics}
    quality: list[list[str]] = [["suboptimality"], ["validation_loss"], ["loss"]]
    accuracy = [
        ["validation_accuracy", "validation_accuracy_worst"], ["distance_to_optimum"], ["train_accuracy"],
        ["batch_loss"],
    ]  # fmt: skip
    choices = [(x, quality), (x, [["consensus_distance"]]), (x, accuracy)]
    # With a single global model, at a server or in a pipeline, the consensus distance is always zero.
    if {"consensus_distance", "samples", "updates"} <= there and not any(
        np.any(metrics.get("consensus_distance", 1)) for metrics in results.values()
    ):
        there -= {"consensus_distance", "validation_accuracy_worst"}
        if axis_metric(x)[0] == "time_s":
            data = "tokens" if all("tokens" in metrics for metrics in results.values()) else "samples"
            choices = [(x, quality), (data, quality), ("updates", quality), (x, accuracy)]
    if len(results) > MOST_WITH_BANDS:
        there -= {"validation_accuracy_worst"}
    if "squared_gradient_norm" in there:
        choices = [(x, [["squared_gradient_norm"]]), *choices[:2], choices[-1]]
    return [
        (against, [metric for metric in found if metric in there])
        for against, choice in choices
        if (found := next((metrics for metrics in choice if metrics[0] in there), None))
    ]


def log_axis(metric: str, values: np.ndarray) -> tuple[bool, float]:
    """Decide whether to plot a metric on a logarithmic axis by default.

    The axis is logarithmic if most values are positive and they span more than a factor of 10, unless the metric is an accuracy.

    Args:
        metric: The name of the metric.
        values: The metric's finite values for all algorithms.

    Returns:
        A pair ``(is_logarithmic, lower_limit)``. The limit is the smallest value that a logarithmic axis should show.
    """
    positive = values[values > 0]
    if not positive.size:
        return False, 0.0
    least = float(positive.min())
    # A few zeros are tolerated, because workers with equal initial models have a consensus distance of zero at time 0.
    wide = "accuracy" not in metric and positive.size > values.size / 2 and positive.max() > 10 * least
    if (
        "consensus" in metric
    ):  # The rounding errors after an exact average would compress the rest of the axis.
        least = max(least, 1e-3 * float(np.percentile(positive, 5)))
        # If averages are frequent, the rounding errors are too many for the percentile, but a wide gap sets them apart.
        ordered = np.sort(positive)
        least = float(ordered[1:][ordered[1:] / 1e8 > ordered[:-1]].max(initial=least))
    return bool(wide), least


def _panel(
    axes: Axes,
    results: Results,
    metrics: Sequence[str],
    x: str,
    line_styles: Mapping[str, Mapping[str, Any]],
    log: bool | None,
    notes: dict[str, None],
) -> None:
    """Draw the learning curves of all algorithms in one panel of a figure.

    Remarks for the figure's footnote, such as a mention of omitted points, are added to ``notes``.
    """
    from matplotlib.ticker import LogLocator

    curves = []  # Each is (metric, line style, x, mean, half-width).
    drawn = []  # The values of all seeds.
    label, (x, unit) = _LABELS[x], axis_metric(x)
    for metric, (name, values) in ((metric, entry) for metric in metrics for entry in results.items()):
        if metric not in values:
            continue
        if x not in values:
            raise InvalidInput(
                "x", x, f"a horizontal axis that was recorded for the algorithm {name}", suggest(x, values)
            )
        horizontal, vertical = np.broadcast_arrays(
            *(np.atleast_2d(np.asarray(values[key], np.float64)) for key in (x, metric))
        )
        finite = np.flatnonzero((np.isfinite(horizontal) & np.isfinite(vertical)).all(axis=0))
        # A mini-batch metric has no value before the first gradient, which needs no remark.
        skipped = finite[0] if finite.size and metric.startswith("batch_") else 0
        if finite.size < vertical.shape[1] - skipped:
            notes["Points at which some seed has no finite value are omitted."] = None
        if np.any(horizontal[:, finite] != horizontal[:1, finite]):
            notes[f"{label.capitalize()}: mean over the seeds."] = None
        drawn.append(vertical[:, finite].ravel())
        mean, half_width = mean_interval(vertical[:, finite])
        curves.append(
            (metric, line_styles[name], horizontal[:, finite].mean(axis=0) / unit, mean, half_width)
        )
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
            notes["Zero and negative values are omitted from log axes."] = None
    has_bands = len(results) <= MOST_WITH_BANDS
    for number, (metric, style, horizontal, mean, half_width) in enumerate(curves):
        second = metric != metrics[0]
        width: dict[str, Any] = {"linewidth": _THIN} if second else {} if has_bands else {"linewidth": 1.4}
        axes.plot(
            horizontal, np.where(mean > 0, mean, np.nan) if log else mean,
            marker="o" if mean.size == 1 else None, **style, **width,
        )  # fmt: skip
        if np.isnan(half_width).all():
            continue
        # The error bars of different curves are staggered so that they do not overlap.
        shares = (np.arange(_ERROR_BARS) + (number + 1) / len(curves)) / _ERROR_BARS
        at = slice(None) if has_bands else np.unique(np.round(shares * (mean.size - 1)).astype(int))
        lower, upper = (mean - half_width)[at], (mean + half_width)[at]
        if (lower < floor).any():
            notes["Intervals are clipped at the bottom of a log axis."] = None
        interval = horizontal[at], np.maximum(lower, floor), np.maximum(upper, floor)
        if has_bands:
            axes.fill_between(*interval, color=style["color"], alpha=0.08 if second else 0.15, linewidth=0)
        else:
            axes.vlines(*interval, color=style["color"], linewidth=_THIN)
    if log:
        axes.set_ylim(bottom=floor)
        bottom, top = axes.get_ylim()
        if 1e-3 < bottom < top < 1e5:  # In this range, decimals are shorter than powers of ten.
            axes.yaxis.set_major_formatter("{x:g}")
            axes.yaxis.set_minor_locator(LogLocator(subs=(2, 5)))
            axes.yaxis.set_minor_formatter("{x:g}")
    if "consensus" in metrics[0]:
        notes["A lower consensus distance means closer workers, not a better model."] = None
    if accuracy:
        axes.yaxis.set_major_formatter(lambda share, _: f"{100 * share:.4g} %")
        bottom, top = axes.get_ylim()
        late = min(mean[mean.size // 2 :].min(initial=1) for *_, mean, _ in curves)
        if bottom < 2 * late - top:  # The initial rise would compress the rest of the curves.
            bottom = 2 * late - top
            notes["The accuracy axis omits the low initial values."] = None
        axes.set_ylim(max(bottom, 0), min(top, 1.005))
