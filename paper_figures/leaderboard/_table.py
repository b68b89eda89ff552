"""The table and the figure of a leaderboard: final losses of many algorithms in several settings."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import scipy  # Its subpackages load on first use.

from decentral.analysis import comparison_table, mean_interval, paired
from decentral.plotting import STYLE, proper_name

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

BLUE = "#3f90da"
RED = "#bd1f01"

Setting = tuple[str, ...]
"""A leaderboard setting, given by the name of one choice on each axis."""


class Score(NamedTuple):
    """The result of one algorithm in one setting (scenario) of a leaderboard.

    Attributes:
        losses: The final loss on each evaluation seed, shape ``(seeds,)``.
        chosen: The tuned hyperparameters, by dotted key.
        edges: The tuned hyperparameters whose chosen value is the smallest or the largest of those that were tried.
    """

    losses: np.ndarray
    chosen: Mapping[str, Any] = {}
    edges: tuple[str, ...] = ()

    @property
    def edge_mark(self) -> str:
        """The symbol with which the leaderboard's table flags a tuned hyperparameter at the edge of its search range.

        * ``""`` means that no hyperparameter is at an edge.
        * ``"!"`` means that some hyperparameter is at an edge, and that a value beyond this edge might be better.
        * ``"o"`` means that the hyperparameters at an edge are all at natural limits, so their ranges cannot be extended. These
          limits are a value of 0 (such as no momentum), a count of 1 (such as one local step), and ``error_feedback = 1``.
        """
        at_limit = [
            value == 0 or (value == 1 and (type(value) is int or key == "error_feedback"))
            for key, value in self.chosen.items()
            if key in self.edges
        ]
        if not at_limit:
            return ""
        return "o" if all(at_limit) else "!"


@dataclass(frozen=True)
class Leaderboard:
    """The final losses of several algorithms in several settings, with their ranking.

    A setting is a scenario, such as a task on a particular cluster. It is identified by a tuple of labels.

    Attributes:
        scores: The final losses and tuned hyperparameters of each algorithm in each setting, as ``scores[algorithm][setting]``.
            An entry is None if the run failed or diverged.
    """

    scores: dict[str, dict[Setting, Score | None]]

    @property
    def settings(self) -> list[Setting]:
        """The scenarios in which the algorithms are compared, in the order of the spec.

        Each scenario is a tuple of labels, such as the name of a task and the name of a cluster.
        """
        return list(next(iter(self.scores.values())))

    @cached_property
    def ranks(self) -> dict[str, float]:
        """A dictionary from each algorithm to its mean rank over all settings (scenarios), sorted from best to worst.

        The lowest final loss in a setting has rank 1, and a failed run ranks last.
        """
        means = [
            [score.losses.mean() if score else np.inf for score in row.values()]
            for row in self.scores.values()
        ]
        ranks = scipy.stats.rankdata(means, axis=0).mean(1).tolist()
        return dict(sorted(zip(self.scores, ranks, strict=True), key=lambda pair: pair[1]))

    def leads(self, score: Score, setting: Setting) -> bool:
        """Return whether an algorithm has the lowest final loss in a scenario, or is not significantly worse than the best.

        The test uses the ratio of the algorithm's loss to the best algorithm's loss on the same seeds. The algorithm is
        significantly worse if the 95% confidence interval of this ratio lies entirely above 1.

        Args:
            score: The algorithm's result in this scenario, which is ``self.scores[algorithm][setting]``.
            setting: The scenario, which is one of :attr:`settings`.
        """
        rivals = [row[setting] for row in self.scores.values()]
        best = min((rival.losses for rival in rivals if rival), key=np.mean)
        interval = paired(score.losses, best).ratio_interval
        return score.losses is best or (interval is not None and interval[0] <= 1)

    def table(self, format: str = "text") -> str:
        """Return a table of the mean final losses, with one row per algorithm and one column per setting (scenario).

        Args:
            format: The output format, such as ``"text"`` or ``"csv"``. In the text format, symbols flag the best results, and
                results whose tuning ended at the edge of a search range. The other formats have no such symbols, but give a
                confidence interval for each loss.
        """

        def cell(score: Score | None, setting: Setting) -> Any:
            if score is None:
                return "failed  " if format == "text" else None
            mean, half_width = map(float, mean_interval(score.losses))
            if format != "text":
                return {"mean": mean, "half_width": None if np.isnan(half_width) else half_width}
            lead_mark = "*" if self.leads(score, setting) else ""
            return f"{mean:#.3g}{lead_mark + score.edge_mark:<2}"

        rows = {}
        for name, rank in self.ranks.items():
            cells = {" ".join(setting): cell(score, setting) for setting, score in self.scores[name].items()}
            rows[name] = {"rank": f"{rank:.1f}", **cells}
        return self._text_table(rows) if format == "text" else comparison_table(rows, format)

    def _text_table(self, rows: Mapping[str, Mapping[str, str]]) -> str:
        # Each axis gets its own header line, because the full names of the settings would not fit on a screen.
        lines = [["", "", *(f"{label}  " for label in labels)] for labels in zip(*self.settings, strict=True)]
        lines[-1][:2] = "algorithm", "rank"
        lines += [[name, *row.values()] for name, row in rows.items()]
        name_width, *widths = (max(map(len, column)) for column in zip(*lines, strict=True))
        text = (
            " ".join([name.ljust(name_width), *map(str.rjust, cells, widths)]).rstrip()
            for name, *cells in lines
        )
        return "\n".join(text) + (
            "\nEntries are mean final losses, on the test set if there is one. The rank is the mean over the settings.\n"
            "*  The best, or not significantly different from the best (paired over seeds, 95% level).\n"
            "!  A tuned value is at the edge of its search range, so a wider range might give a better result.\n"
            "o  A tuned value is at an edge that cannot be extended: no momentum, a count of 1, or full error feedback.\n"
        )

    def figure(self) -> Figure:
        """Return a matplotlib dot plot of the final losses, with one row per algorithm and one panel per setting (scenario)."""
        import matplotlib
        from matplotlib.figure import Figure

        settings = self.settings
        width_inches = max(6.0, 1.8 + 2.2 * len(settings))
        with matplotlib.rc_context(STYLE):
            figure = Figure(figsize=(width_inches, 2 + 0.2 * len(self.ranks)), layout="constrained")
            panels = figure.subplots(1, len(settings), sharey=True, squeeze=False)[0]
            for axes, setting in zip(panels, settings, strict=True):
                self._draw_setting(axes, setting)
            panels[0].set_yticks(range(len(self.ranks)), [proper_name(name) for name in self.ranks])
            # The y axis is inverted, so that the best algorithm is at the top.
            panels[0].set_ylim(len(self.ranks) - 0.4, -0.6)
            figure.suptitle(
                "Leaderboard (lower is better)", x=0.01, ha="left", fontsize=11, fontweight="bold"
            )
            note = (
                "Methods are sorted by mean rank. Dots are means and lines are ranges over the seeds. Red: not significantly "
                "different from the best. Hollow: a wider search range might help. Cross: the run failed."
            )
            characters_per_line = int(17 * width_inches)
            figure.supxlabel(
                textwrap.fill(note, characters_per_line), x=0.01, ha="left", fontsize=7.5, color="#6b6b6b"
            )
        return figure

    def _draw_setting(self, axes: Axes, setting: Setting) -> None:
        """Draw the mean and the range of each algorithm's final losses in one setting."""
        for y, name in enumerate(self.ranks):
            score = self.scores[name][setting]
            if score is None:
                # A cross at the right edge marks a failed run.
                axes.plot(0.97, y, "x", color=BLUE, transform=axes.get_yaxis_transform())
                continue
            color = RED if self.leads(score, setting) else BLUE
            needs_wider_search = score.edge_mark == "!"
            face = "white" if needs_wider_search else color
            axes.plot([score.losses.min(), score.losses.max()], [y, y], color=color, linewidth=0.9)
            axes.plot(score.losses.mean(), y, "o", color=color, markerfacecolor=face, markersize=4)
        axes.set(title=", ".join(setting), xlabel="final loss", xmargin=0.08)
        spans_a_decade = 0 < 10 * axes.dataLim.x0 < axes.dataLim.x1
        if spans_a_decade:
            axes.set_xscale("log")
