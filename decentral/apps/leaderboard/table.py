"""The table and the figure of a leaderboard: final losses of many algorithms in several settings."""

from __future__ import annotations

import itertools
import textwrap
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import scipy  # loads its parts when they are first used

from decentral.analysis.statistics import mean_interval, paired
from decentral.analysis.tables import comparison_table
from decentral.plotting.style import BLUE, OTHERS, RED, STYLE

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Setting = tuple[str, ...]
"""A word for each axis."""


class Score(NamedTuple):
    """``losses``: at the end, ``(seeds,)``; ``edge``: the best value of the tuning was the smallest or largest tried."""

    losses: np.ndarray
    edge: bool


@dataclass(frozen=True)
class Leaderboard:
    """``scores``: algorithm -> setting -> what it reached; None where the run failed."""

    scores: dict[str, dict[Setting, Score | None]]

    @property
    def settings(self) -> list[Setting]:
        """In the order of the spec."""
        return list(next(iter(self.scores.values())))

    @cached_property
    def ranks(self) -> dict[str, float]:
        """Algorithm -> its mean place over the settings, best first; a run that failed is last."""
        means = [
            [one.losses.mean() if one else np.inf for one in row.values()] for row in self.scores.values()
        ]
        ranks = scipy.stats.rankdata(means, axis=0).mean(1).tolist()
        return dict(sorted(zip(self.scores, ranks, strict=True), key=lambda pair: pair[1]))

    def leads(self, score: Score, setting: Setting) -> bool:
        """It is the best of a setting, or the 95 % interval of its paired ratio to the best does not exclude 1."""
        best = min((one.losses for row in self.scores.values() if (one := row[setting])), key=np.mean)
        interval = paired(score.losses, best).ratio_interval
        return score.losses is best or (interval is not None and interval[0] <= 1)

    def table(self, format: str = "text") -> str:
        """A row for each algorithm, a column for each setting; other formats than text have the intervals."""

        def cell(score: Score | None, setting: Setting) -> Any:
            if score is None:
                return "failed  " if format == "text" else None
            mean, half_width = map(float, mean_interval(score.losses))
            if format != "text":
                return {"mean": mean, "half_width": None if np.isnan(half_width) else half_width}
            return f"{mean:#.3g}{'*' * self.leads(score, setting) + '!' * score.edge:<2}"

        rows = {
            name: {"rank": f"{rank:.1f}"}
            | {" ".join(key): cell(one, key) for key, one in self.scores[name].items()}
            for name, rank in self.ranks.items()
        }
        if format != "text":
            return comparison_table(rows, format)
        # A line of headings for each axis: side by side they would not fit on a screen.
        lines = [["", "", *(f"{word}  " for word in words)] for words in zip(*self.settings, strict=True)]
        lines[-1][:2] = "algorithm", "rank"
        lines += [[name, *row.values()] for name, row in rows.items()]
        first, *widths = (max(map(len, column)) for column in zip(*lines, strict=True))
        text = (
            " ".join([name.ljust(first), *map(str.rjust, rest, widths)]).rstrip() for name, *rest in lines
        )
        return "\n".join(text) + (
            "\nloss at the end, mean over the seeds; rank: mean place\n*: the best, or not told from it on common seeds (95 %)\n"
            "!: tuned to the smallest or largest value tried, so it could do better\n"
        )

    def figure(self) -> Figure:
        """A row for each algorithm; the settings of the last axis are marks, all others panels."""
        import matplotlib
        from matplotlib.figure import Figure
        from matplotlib.lines import Line2D

        panels = list(dict.fromkeys(setting[:-1] for setting in self.settings))
        marks = list(dict.fromkeys(setting[-1] for setting in self.settings))
        looks = dict(
            zip(marks, zip(itertools.cycle((BLUE, RED, *OTHERS)), itertools.cycle("oDs^v")), strict=False)
        )
        width = max(6.0, 1.5 + 1.9 * len(panels))
        with matplotlib.rc_context(STYLE):
            figure = Figure(figsize=(width, 2 + 0.22 * len(self.ranks)), layout="constrained")
            row = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
            for axes, panel in zip(row, panels, strict=True):
                for (place, name), (k, mark) in itertools.product(enumerate(self.ranks), enumerate(marks)):
                    (colour, marker), y = looks[mark], place + 0.3 * (k - (len(marks) - 1) / 2)
                    if (score := self.scores[name][*panel, mark]) is None:
                        axes.plot(0.97, y, "x", color=colour, transform=axes.get_yaxis_transform())
                        continue
                    axes.plot([score.losses.min(), score.losses.max()], [y, y], color=colour, linewidth=0.9)
                    face = "white" if score.edge else colour
                    axes.plot(
                        score.losses.mean(), y, marker, color=colour, markerfacecolor=face, markersize=4
                    )
                axes.set(title=", ".join(panel), xlabel="loss at the end", xmargin=0.08)
                if 0 < 10 * axes.dataLim.x0 < axes.dataLim.x1:
                    axes.set_xscale("log")
                if (first := row[[other[:1] for other in panels].index(panel[:1])]) is not axes:
                    axes.sharex(first)
                    axes.autoscale(axis="x")
            row[0].set_yticks(range(len(self.ranks)), self.ranks)
            row[0].set_ylim(len(self.ranks) - 0.4, -0.6)
            figure.legend(
                [Line2D([], [], color=colour, marker=marker, linewidth=0) for colour, marker in looks.values()], marks,
                loc="outside upper left", ncols=len(marks), alignment="left", title="The leaderboard: further left is better",
                title_fontproperties={"size": 11, "weight": "bold"},
            )  # fmt: skip
            note = (
                "In the order of the mean place. Mark: mean over the seeds; line: all of them. Hollow: tuned to the smallest or "
                "largest value tried. Cross: the run failed."
            )
            figure.supxlabel(
                textwrap.fill(note, int(17 * width)), x=0.01, ha="left", fontsize=7.5, color="#6b6b6b"
            )
        return figure
