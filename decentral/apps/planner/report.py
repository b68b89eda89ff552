"""The planner's report as text, JSON data and a figure. It is written for readers who do not know the methods."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.analysis.tables import comparison_table
from decentral.apps.planner.candidates import GRAPHS, Candidate, CandidateEstimate
from decentral.apps.planner.question import PROXY_FEWEST_STEPS, Question
from decentral.apps.planner.race import Finalist, WhatIf, leaders
from decentral.apps.planner.trials import Trial
from decentral.cost.methods import on_devices
from decentral.cost.pricing import Price
from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import BLUE, GREEN, INK, ORANGE, PURPLE, RED
from decentral.units import format_number

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

WIDTH = 120
BASELINE = Candidate("all_reduce")
"""The all-reduce baseline, whose final loss defines the target."""
ROUGH = {
    "rough": "the best settings of a method that was eliminated after a few trial runs; the time may be off by 25%",
    "guess": "the run ended far from the target, so the time is extrapolated; the method may never reach the target",
}
WHY_NOT = {
    "memory": "do not fit into memory",
    "layout": "have no valid parallel layout",
    "bandwidth": "need more bandwidth than the links have",
}


def hours(seconds: float) -> str:
    """Format a duration that is given in seconds as a number of hours, without the unit."""
    return format_number(seconds / 3600)


def label(question: Question, candidate: Candidate, estimate: CandidateEstimate) -> str:
    """Return the name under which the report shows a candidate."""
    text = candidate.method.title
    if candidate.steps > 1:
        text += f" every {candidate.steps} steps"
    if candidate.method.gossips:
        text += f", {candidate.graph} graph"
    if candidate.int8:
        text += ", 8 bits"
    return f"{text}, batch {format_number(question.tokens / question.steps * estimate.batch)}"


def _paragraphs(*texts: str) -> str:
    return "\n".join(
        textwrap.fill(text, WIDTH, break_on_hyphens=False, subsequent_indent="  " * text.startswith("- "))
        for text in texts
    )


def setting(question: Question) -> str:
    """Return the opening paragraphs of the report, which describe the model, the workers and the target."""
    kinds = Counter(f"{hardware.devices} x {hardware.device.name}" for hardware in question.cluster.hardware)
    workers = " and ".join(f"{count} worker{'s' * (count > 1)} of {kind}" for kind, count in kinds.items())
    # A config.json does not state the sequence length, so the report shows the choice.
    length = question.model.tokens_per_sample
    sequence = f" (sequences of {length:,.0f} tokens)" if length else ""
    return _paragraphs(
        f"A model of {format_number(question.model.parameters)} parameters{sequence} on {question.description.name}: "
        f"{workers}, each with a copy of the model.",
        f"Target: the loss that the all-reduce baseline (DDP) reaches after {format_number(question.tokens)} {question.unit}, "
        f"in {format_number(question.steps)} steps with a batch of {format_number(question.tokens / question.steps)}. "
        f"This takes {hours(question.baseline_s)} hours, of which "
        f"{hours(question.ideal_s)} are computation.",
    )


def first_estimate(question: Question, estimates: Mapping[Candidate, CandidateEstimate]) -> str:
    """Describe the three methods that are fastest by the estimates, before any training."""
    # estimate.unfit is the reason why a candidate cannot run, or empty if it can.
    unfit_counts = Counter(estimate.unfit for estimate in estimates.values() if estimate.unfit)
    counts = [f"{len(estimates)} candidates"]
    counts += [f"{count} {WHY_NOT[reason]}" for reason, count in unfit_counts.items()]
    lines = [f"{'; '.join(counts)}. A first estimate, without training:"]

    runnable = [candidate for candidate in estimates if not estimates[candidate].unfit]
    best_of_method: dict[str, Candidate] = {}
    for candidate in sorted(runnable, key=lambda candidate: estimates[candidate].seconds):
        best_of_method.setdefault(candidate.asked, candidate)
    for candidate in list(best_of_method.values())[:3]:
        estimate = estimates[candidate]
        lines.append(f"  about {hours(estimate.seconds)} hours: {label(question, candidate, estimate)}")
    return "\n".join(lines)


@dataclass(frozen=True, eq=False, repr=False)
class Recommendation:
    """The result of :func:`~decentral.apps.planner.plan`: training methods ranked by their time to the target loss.

    Print it to get the full report. The planner compares candidates, each of which is a method with one choice of its settings.
    Its search has several stages and eliminates the slowest candidates after each. The finalists are those that reach the last
    stage.

    Attributes:
        question: The model, the cluster and the target.
        ranking: The finalists, fastest first. Each has ``candidate`` (the method and its settings), ``mean_s`` (the time to
            target in seconds) and ``band_s`` (the lower and upper end of that time's uncertainty range).
        dropped: The best result of each method that was eliminated before the last stage.
        estimates: The rough training times of all candidates, computed before any training.
        what_if: The training times on degraded versions of the cluster (for example, with half the bandwidth), keyed by a
            description of the change.
        price: The price of one device hour that was passed to ``plan``, or None.
        folder: The output folder, with ``plan.txt``, ``plan.json``, ``plan.png`` and ``winner.toml``.
    """

    question: Question
    ranking: list[Finalist]
    dropped: list[Trial]
    estimates: dict[Candidate, CandidateEstimate]
    what_if: dict[str, WhatIf]
    price: float | None
    folder: Path

    @property
    def leaders(self) -> list[Finalist]:
        """The entries of ``ranking`` that could be the fastest method, given the uncertainty of the measured times.

        If one method wins clearly, it is the only entry.
        """
        return leaders(self.ranking)

    def label(self, one: Candidate) -> str:
        """Return the name under which the report shows a candidate, such as ``"DiLoCo every 100 steps, batch 1.05M"``.

        Args:
            one: A training method with its settings, such as ``ranking[0].candidate``.
        """
        return label(self.question, one, self.estimates[one])

    def _verdict(self, finalists: Sequence[Finalist]) -> str:
        ahead = leaders(finalists)
        if not ahead[0].reached:
            return "undecided, because the runs ended too far from the target"
        numbers = [str(finalists.index(leader) + 1) for leader in ahead]
        if len(numbers) == 1:
            return f"method {numbers[0]} is fastest"
        return f"undecided between methods {', '.join(numbers[:-1])} and {numbers[-1]}"

    def _price(self, candidate: Candidate) -> Price:
        result = self.estimates[candidate].price
        assert result is not None
        return result

    def _cost(self, trial: Trial, seconds: float) -> dict[str, Any]:
        result = self._price(trial.candidate)
        _, achieved = on_devices(result)
        cost = achieved.totals(seconds) | {"mfu": achieved.mfu, "waiting": achieved.waiting}
        if self.price is not None:
            cost["money"] = self.price * achieved.devices * seconds / 3600
        traffic = result.traffic_money
        return cost | {"traffic_money": None if traffic is None else traffic * seconds / result.step_s}

    def data(self) -> dict[str, Any]:
        """Return the planner's results as the dictionary that is written to ``plan.json``.

        It includes the ranking of the methods, their costs, and their training times on degraded versions of the cluster.
        """
        rows = [self._finalist_data(rank, finalist) for rank, finalist in enumerate(self.ranking)]
        overtaking_s = {
            change: {self.label(candidate): seconds for candidate, seconds in degraded.others_s.items()}
            for change, degraded in self.what_if.items()
        }
        return {
            "cluster": self.question.table,
            "tokens": self.question.tokens,
            "ranking": rows,
            "overtaking_s": overtaking_s,
        }

    def _finalist_data(self, rank: int, finalist: Finalist) -> dict[str, Any]:
        return {
            **vars(finalist.candidate),
            "label": self.label(finalist.candidate),
            "seconds": finalist.mean_s,
            "band_s": finalist.band_s,
            "seconds_by_proxy_and_seed": finalist.seconds.tolist(),
            "leads": finalist in self.leaders,
            "reached": finalist.reached,
            "what_if_s": {
                change: degraded.finalists[rank].mean_s for change, degraded in self.what_if.items()
            },
            **self._cost(finalist.trials[0], finalist.mean_s),
        }

    def _row(self, trial: Trial, seconds: float, band: str) -> dict[str, str]:
        cost = self._cost(trial, seconds)
        row = {"hours": hours(seconds), "range (h)": band, "idle": f"{cost['waiting']:.0%}"}
        columns = {
            self.question.unit: "tokens",
            "GPU hours": "device_hours",
            "kWh": "kwh",
            "GPU cost": "money",
            "traffic cost": "traffic_money",
        }
        return row | {
            title: format_number(cost[key]) for title, key in columns.items() if cost[key] is not None
        }

    @property
    def _shown(self) -> list[Candidate]:
        return [entry.candidate for entry in (*self.ranking, *self.dropped)]

    def _table(self) -> str:
        rows = {}
        for rank, finalist in enumerate(self.ranking, 1):
            band = "-".join(hours(end_s) for end_s in finalist.band_s) if finalist.reached else "guess"
            title = f"{rank} {self.label(finalist.candidate)}"
            rows[title] = self._row(finalist.trials[0], finalist.mean_s, band)
        for trial in self.dropped:
            band = "rough" if trial.reached else "guess"
            rows[f"  {self.label(trial.candidate)}"] = self._row(trial, trial.mean_s, band)
        return comparison_table(rows, first="method")

    def _degraded_table(self) -> str:
        rows = {}
        notes = []
        for change, (finalists, others_s) in self.what_if.items():
            rows[change] = {str(rank): hours(finalist.mean_s) for rank, finalist in enumerate(finalists, 1)}
            rows[change]["result"] = "another method may be faster" if others_s else self._verdict(finalists)
            ahead = [
                f"{self.label(candidate)}: {hours(others_s[candidate])} hours"
                for candidate in sorted(others_s, key=others_s.__getitem__)
            ]
            if ahead:
                notes.append(f"- With {change}, eliminated methods take roughly: {'; '.join(ahead)}.")
        return (comparison_table(rows, first="hours on a degraded cluster") + _paragraphs(*notes)).rstrip()

    def _summary(self) -> str:
        """Return the paragraphs that name the fastest method, its time and its parallel layout."""
        question = self.question
        winner = self.ranking[0]
        text = f"Result: {self._verdict(self.ranking)}. "
        text += f"Method 1 is {self.label(winner.candidate)}: about {hours(winner.mean_s)} hours."
        if winner.candidate != BASELINE:
            text += f" The all-reduce baseline takes {hours(question.baseline_s)} hours."
        if question.budget_s is not None:
            tokens = format_number(question.tokens * question.budget_s / winner.mean_s)
            text += (
                f" Within your budget of {hours(question.budget_s)} hours, method 1 reaches the loss that the baseline has "
                f"after about {tokens} {question.unit}."
            )
        # candidate.asked names the method as the user selected it, such as "diloco:100".
        not_run = {candidate.asked for candidate in self.estimates}
        not_run -= {candidate.asked for candidate in self._shown}
        if not_run:
            text += f" Not run because memory or bandwidth is insufficient: {', '.join(sorted(not_run))}."
        _, performance = on_devices(self._price(winner.candidate))
        layout = performance.layout
        return _paragraphs(text, f"Parallel layout inside each worker: {layout}.")

    def _order_on(self, proxy: int) -> str:
        seconds = [finalist.trials[proxy].mean_s for finalist in self.ranking]
        return ", ".join(str(index + 1) for index in np.argsort(seconds))

    def _limitations(self) -> str:
        """Return the paragraphs on how well the small proxy models represent the real training."""
        question = self.question
        first = self.ranking[0].candidate
        # A share is the batch size as a fraction of the critical batch size.
        real_share = question.fewest_steps / question.steps
        proxy_share = PROXY_FEWEST_STEPS * question.stride / question.steps
        noise_verdict = "Matched" if 2 / 3 < proxy_share / real_share < 3 / 2 else "Not matched"
        small = self._order_on(proxy=0)
        large = self._order_on(proxy=1)
        if question.unit == "tokens":
            rule = "formula of Bergsma et al. 2025, fitted up to 3B parameters, not checked against the paper"
        else:
            rule = "taken from ResNet-50"
        return _paragraphs(
            "Limitations. Your model was not trained. Two small proxy models were trained with the timings of your cluster.",
            f"- The small proxy model ranks the methods {small}, and the large one {large}. A winner must be faster on both, "
            "and the difference must be statistically significant.",
            "- The ranges show the variation between random seeds. Step times and the target may be off by another 10%, and "
            "your model may behave differently.",
            "- Matched to your setup: the workers, their speeds, and the fraction of time spent on communication (for method "
            f"1, workers wait for {1 - self._price(first).goodput:.0%} of the time). "
            "There are no failures unless you set faults.",
            f"- {noise_verdict}: the gradient noise. The baseline's batch is "
            f"{real_share:.0%} of the critical batch size, at which twice as much data is needed ({rule}). "
            f"For the proxy models, it is {proxy_share:.0%}.",
            "- Partly matched: the drift between replicas (staleness). One simulated step represents "
            f"{question.stride:.0f} real steps. Methods that synchronize at about this interval may be slower than shown, "
            "and gossip at every step may be faster.",
            "- Not matched: the model itself, and non-IID data (all workers sample from the same distribution). Only the "
            "learning rate is tuned; do not use its value for your model.",
        )

    def _legend(self, table: str) -> str:
        """Explain the methods, graphs, columns and marks that appear in the printed ``table``."""
        shown = self._shown
        legend = {candidate.method.title: candidate.method.description for candidate in shown}
        legend |= {
            f"{candidate.graph} graph": GRAPHS[candidate.graph]
            for candidate in shown
            if candidate.method.gossips
        }
        legend["batch"] = (
            f"the global batch size in {self.question.unit}; smaller batches need less data in total, but more messages"
        )
        legend["idle"] = "the fraction of time in which the devices do not compute"
        legend |= {name: meaning for name, meaning in ROUGH.items() if f" {name} " in table}
        prices = self.question.cluster.prices
        if self.price is None and prices.device_hour is None:
            legend["GPU cost"] = (
                "to see it, give the price of a GPU hour with --price, or as prices.device_hour in the cluster file"
            )
        if prices.traffic_gb is not None:
            legend["traffic cost"] = (
                "the price of the traffic between sites, which is not included in the GPU cost"
            )
        return _paragraphs(*(f"- {name}: {meaning}." for name, meaning in legend.items()))

    def __repr__(self) -> str:
        table = self._table()
        parts = setting(self.question), self._summary(), f"{table}\n{self._legend(table)}"
        return "\n\n".join([*parts, self._degraded_table(), self._limitations()])

    def figure(self) -> Figure:
        """Return a matplotlib figure with the loss curves of the five fastest methods and their times to the target loss."""
        best = self.ranking[:5]
        model_size = format_number(self.question.model.parameters)
        title = f"A {model_size} model on {self.question.description.name}: {self._verdict(self.ranking)}"
        note = (
            "Two small proxy models replace the real model. The top panel shows the large one, rescaled to the hours below. "
            "Its learning rate decays to 0, so only the ends of the curves are comparable. The bars show the variation between "
            "seeds, and not the difference between a proxy model and the real model."
        )
        with canvas(title, rows=2, panel=(7.6, 2.7), note=note) as (figure, ((loss_axes,), (time_axes,))):
            for rank, finalist in enumerate(best):
                self._draw_finalist(loss_axes, time_axes, rank, finalist)
            loss_axes.axhline(1.0, color=INK, lw=0.8, ls="--")
            loss_axes.text(0.01, 1.08, "target", color=INK, transform=loss_axes.get_yaxis_transform())
            loss_axes.set(
                title="Loss of the proxy model", ylabel="loss, as a multiple of the target", yscale="log"
            )
            loss_axes.yaxis.set_major_formatter("{x:g}")
            time_axes.set(
                title="Time to the target loss",
                xlabel="hours on this cluster",
                yticks=[],
                ylim=(len(best) - 0.5, -0.8),
            )
            max_hours = max(loss_axes.get_xlim()[1], time_axes.get_xlim()[1])
            baseline_s = self.question.baseline_s
            time_axes.set_title(
                f"all-reduce baseline: {hours(baseline_s)} h",
                loc="right",
                fontsize=9,
                fontweight="normal",
            )
            for axes in (loss_axes, time_axes):
                axes.set_xlim(0, max_hours)
        return figure

    def _draw_finalist(self, loss_axes: Axes, time_axes: Axes, rank: int, finalist: Finalist) -> None:
        color = (BLUE, RED, ORANGE, GREEN, PURPLE)[rank]
        losses = finalist.trials[1].losses
        assert losses is not None
        time_h = np.linspace(0, finalist.mean_s / 3600, losses.shape[1])
        curve(loss_axes, time_h, losses, "interval", geometric=True, shade=0.1, color=color)
        band_h = [end_s / 3600 for end_s in finalist.band_s]
        time_axes.plot(band_h, [rank, rank], color=color, lw=7, alpha=0.3, solid_capstyle="butt")
        time_axes.plot(finalist.mean_s / 3600, rank, "o", color=color)
        text = f"{rank + 1}  {self.label(finalist.candidate)}: {hours(finalist.mean_s)} h"
        time_axes.text(0.01, rank - 0.2, text, color=color, transform=time_axes.get_yaxis_transform())
