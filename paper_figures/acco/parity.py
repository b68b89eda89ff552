"""ACCO at equal samples and updates: its test loss compared with those of DDP, DPU and WP at three learning rates."""

import numpy as np

from decentral.analysis.statistics import mean_interval
from decentral.plotting.canvas import canvas
from decentral.plotting.style import BLUE, GRAY, INK, ORANGE, PURPLE, SKY
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import above, bars, final, legend_above, seeds, ticks
from paper_figures._lib.runs import Experiment

RATES = (0.003, 0.01, 0.03)
# More seeds where the losses are closest.
RATE, SEEDS = "algorithm.optimizer.learning_rate", {0.01: ("seeds=12",)}
RUNS = {r: Experiment("acco/parity", (f"{RATE}={r}", *SEEDS.get(r, ())), f"acco-parity-{r}") for r in RATES}
EXPERIMENTS = tuple(RUNS.values())
METHODS = {  # Name in the run -> label and color, in the expected order from best to worst.
    "ddp": ("DDP", GRAY),
    "acco": ("ACCO", ORANGE),
    "wp": ("WP", PURPLE),
    "dpu-warm": ("DPU, 10 % warm-up", SKY),
    "dpu": ("DPU", BLUE),
}


def loss(runs, rate: float, name: str) -> np.ndarray:
    """Return a method's final test loss at one learning rate, shape ``(seeds,)``."""
    return final(runs[RUNS[rate]], name, "validation_loss")


def over(runs, rate: float, name: str, other: str = "ddp") -> np.ndarray:
    return above(runs[RUNS[rate]], name, other, "validation_loss")


def at_end(runs, metric: str) -> list[float]:
    """Return each method's final value of a metric on the first seed. All seeds have the same event times."""
    return [float(final(runs[EXPERIMENTS[0]], name, metric)[0]) for name in METHODS]


def draw(runs):
    counts = ", ".join(str(seeds(runs[run])) for run in EXPERIMENTS)
    note = (
        "A 2-layer causal transformer of width 64 on an order-2 Markov language with 32 tokens, trained by AdamW (betas 0.9 "
        f"and 0.95, weight decay 0.1) with a cosine schedule. Means of {counts} seeds with 95 % intervals (Student's t). There "
        "are 4 workers, micro-batches of 8 sequences, and 64 sequences per update. ACCO uses one micro-batch per worker in "
        "each of its two collectives per update, and the others use two in a single collective. (The first collective of DPU "
        "and WP has only one, so they make an additional last update, whose learning rate is 0.) The gray band is within 0.03 "
        "of DDP. The methods take different times, as the right panel shows."
    )
    with canvas("", columns=3, panel=(4.2, 3.5), note=note) as (figure, ((losses, apart, costs),)):
        for place, (name, (label, color)) in enumerate(METHODS.items()):
            # Offset the methods so that their markers do not overlap.
            x = np.array(RATES) * 1.06 ** (place - 2)
            for axes, values in ((losses, loss), (apart, over)):
                found = [mean_interval(values(runs, rate, name)) for rate in RATES]
                axes.errorbar(
                    x, *np.transpose(found), color=color, marker="o", markersize=4, capsize=2.5, label=label
                )
        apart.axhspan(-0.03, 0.03, color=GRAY, alpha=0.25, linewidth=0)
        apart.axhline(0, color=INK, linewidth=0.8)
        apart.set_yscale("symlog", linthresh=0.1)
        losses.set(xscale="log", xlabel="learning rate", ylabel="test loss (nats)", title="Test loss")
        apart.set(
            xscale="log", xlabel="learning rate", ylabel="difference (nats)", title="Test loss minus DDP's"
        )
        ticks(losses, RATES)
        ticks(apart, RATES, (-0.1, -0.03, 0, 0.03, 0.1, 0.3, 1))
        legend_above(losses, "ACCO matches DDP, whereas gradients that are one update stale do not", 5)
        seconds, updates, samples = (at_end(runs, metric) for metric in ("time_s", "updates", "samples"))
        notes = [*map("{:,.0f} s, {:.0f} updates,\n{:,.0f} samples".format, seconds, updates, samples)]
        label, colors = zip(*METHODS.values(), strict=True)
        bars(costs, label, seconds, colors, notes)
        costs.set(xlabel="simulated time (s)", title="Training time")
    return figure


CAUSES = {
    "warm-up minus WP's": (
        "Our setting: the variation over twelve seeds exceeds the difference between the two methods."
    ),
    "near the stability limit": (
        "Our setting: at this learning rate the losses vary so much that five seeds cannot resolve a difference of 0.1."
    ),
}


def claims(runs):
    source = "measured before with another implementation and language"
    checked = Claims("ACCO", CAUSES, origin="ours", source=source, tag="derived", tier="toy network")

    figure_5 = {"origin": "paper", "tag": "read", "source": "figure 5; the accepted range is ours"}

    def note(rate):
        return ", ".join(f"{METHODS[name][0]} {loss(runs, rate, name).mean():.3f}" for name in METHODS)

    for rate in (0.003, 0.01):
        text = f"Learning rate {rate:g}: ACCO matches DDP's test loss within 0.03: difference"
        checked.check(
            "A4", text, (-0.03, 0.03), over(runs, rate, "acco"), rule="overlaps", note=note(rate), **figure_5
        )
    for rate, least in ((0.003, 0.15), (0.01, 0.3)):
        text = f"Learning rate {rate:g}: test loss of DPU minus DDP's"
        checked.check("A4", text, (least, None), over(runs, rate, "dpu"), **figure_5)
    for rate in (0.003, 0.01):
        for worse, better in (("wp", "acco"), ("dpu-warm", "wp"), ("dpu", "dpu-warm")):
            text = f"Learning rate {rate:g}: test loss of {METHODS[worse][0]} minus {METHODS[better][0]}'s"
            checked.check("A4", text, (0.0, None), over(runs, rate, worse, better))
    text = "Learning rate 0.03, near the stability limit: ACCO's test loss minus DDP's (reference value 0.11)"
    checked.check("A4", text, (0.0, None), over(runs, 0.03, "acco"), note=note(0.03))
    for metric, most in (("samples", 0.001), ("updates", 0.002)):
        ends = at_end(runs, metric)
        text = f"Five methods compared at equal {metric}: largest relative difference"
        apart = max(ends) / min(ends) - 1
        checked.check("A4", text, (None, most), apart, source="the timing rule", tier="exact")
    return checked
