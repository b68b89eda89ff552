"""A figure in the style of the package, and a curve that summarizes several seeds."""

from __future__ import annotations

import contextlib
import textwrap
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

from decentral.analysis.statistics import mean_interval
from decentral.plotting.style import STYLE

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

__all__ = ["canvas", "curve"]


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
