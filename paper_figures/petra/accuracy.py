"""PETRA, accuracy against learning rate and accumulation."""

import numpy as np

from decentral.plotting.canvas import canvas
from decentral.plotting.style import BLUE, INK, PURPLE, RED
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import dots, final, seeds, ticks
from paper_figures._lib.runs import Experiment

# A run may diverge because of stale gradients. The algorithms at risk come last in their specs.
TEN = Experiment("petra/accuracy", may_diverge=True)
DEEP = Experiment("petra/deep", may_diverge=True)
EXPERIMENTS = (TEN, DEEP)
VARIANTS = {  # Variant -> label, color, marker.
    "backprop": ("backprop", INK, "o"),
    "petra": ("PETRA", RED, "D"),
    "delayed": ("delayed, all stored", BLUE, "s"),
    "dsp": ("delayed, inputs stored (DSP)", PURPLE, "^"),
}
STALE = ("petra", "delayed", "dsp")
PANELS = {  # Experiment -> variants, and pairs of k and learning rate.
    TEN: (tuple(VARIANTS), ((1, 0.0025), (1, 0.005), (1, 0.01), (1, 0.02), (4, 0.02))),
    DEEP: (("backprop", "petra"), ((1, 0.01), (1, 0.02), (8, 0.01), (8, 0.02))),
}


def accuracy(run, variant: str, k: int, learning_rate: float) -> np.ndarray:
    """Return each seed's final test accuracy.

    A diverged run counts as 0.1, the accuracy of random guessing. The result is NaN if the algorithm never ran because an
    earlier one diverged.
    """
    name = f"{variant}-{k}-{learning_rate}"
    if name not in run.algorithms:
        return np.full(seeds(run), np.nan)
    return np.nan_to_num(final(run, name, "validation_accuracy"), nan=0.1)


def draw(runs):
    ten, deep = runs[TEN], runs[DEEP]
    batches = ten.metric("petra-1-0.0025", "gradients").max(), deep.metric("petra-8-0.01", "gradients").max()
    note = (
        "A reversible tanh network of width 32 on 40 clusters in 10 classes, trained by SGD with batch size 32, momentum 0.9 "
        f"and a constant learning rate. Every method processes {batches[0]:,.0f} batches (10 stages) or {batches[1]:,.0f} "
        "batches (18 stages) in lockstep, so accumulating k batches gives k times fewer updates. Small markers are the "
        f"{seeds(ten)} seeds, and large markers are means. Very high errors mean that training collapsed. The delay limits the "
        "learning rate in the same way for all three methods with stale gradients."
    )
    title = "Stale gradients require a smaller learning rate or gradient accumulation"
    with canvas(title, columns=2, panel=(4.9, 3.7), note=note) as (figure, (row,)):
        for axes, (experiment, (variants, cases)), stages in zip(row, PANELS.items(), (10, 18), strict=True):
            for offset, variant in enumerate(variants):
                label, color, marker = VARIANTS[variant]
                for place, case in enumerate(cases):
                    error = 100 * (1 - accuracy(runs[experiment], variant, *case))
                    x = place + 0.16 * (offset - (len(variants) - 1) / 2)
                    dots(axes, x, error, marker, color=color, label="" if place else label)
            axes.set(title=f"{stages} stages", yscale="log")
            axes.set_xlabel("learning rate and backward passes per update k")
            ticks(axes, y=(1, 2, 5, 10, 20, 50, 100))
            axes.set_xticks(range(len(cases)), [f"{rate:g}\nk = {k}" for k, rate in cases])
            axes.margins(x=0.05)
        row[0].set_ylabel("test error (%)")
        row[0].legend(loc="upper left", frameon=True)
    return figure


CAUSES = {
    "18 stages, k = 1, rate 0.01": (
        "Our setting: our data are easier than the undocumented data of the independent measurement. At twice the learning "
        "rate, PETRA diverges here too."
    ),
}


def claims(runs):
    ten = runs[TEN]
    deep = runs[DEEP]
    source = "measured with an independent implementation, other data"
    checked = Claims("PETRA", CAUSES, origin="ours", source=source, tag="derived", tier="toy network")

    figure_4 = {
        "origin": "paper",
        "tag": "read",
        "source": "table 2 and figure 4: accumulation closes the gap",
    }

    def lost(run, variant, *case):
        return accuracy(run, variant, *case) - accuracy(run, "backprop", *case)

    statement = "10 stages, k = 1, rate 0.01: test accuracy of backprop"
    checked.check("P6", statement, (0.975, 0.99), accuracy(ten, "backprop", 1, 0.01), rule="overlaps")
    for run, stages, variants, cases in (
        (ten, 10, STALE, ((1, 0.0025), (1, 0.005), (1, 0.01), (4, 0.02))),
        (deep, 18, ("petra",), ((8, 0.01), (8, 0.02))),
    ):
        for k, rate in cases:
            for variant in variants:
                where, method = f"{stages} stages, k = {k}, rate {rate:g}", VARIANTS[variant][0]
                statement = f"{where}: {method} minus backprop, test accuracy"
                known = figure_4 if variant == "petra" and k > 1 else {}
                checked.check(
                    "P6", statement, (-0.005, 0.005), lost(run, variant, k, rate), rule="overlaps", **known
                )
    statement = "10 stages, k = 1, rate 0.02: test accuracy of backprop, which does not collapse"
    checked.check("P6", statement, (0.97, 1), accuracy(ten, "backprop", 1, 0.02))
    for variant in STALE:
        statement = (
            f"10 stages, k = 1, rate 0.02: {VARIANTS[variant][0]} collapses: test accuracy minus backprop's "
            "(-0.73 to -0.82 in an independent measurement on other data)"
        )
        checked.check("P6", statement, (None, -0.2), lost(ten, variant, 1, 0.02))
    statement = "18 stages, k = 1, rate 0.01: test accuracy of PETRA, which fell to 54-84 % in an independent measurement"
    checked.check("P6", statement, (0.54, 0.84), accuracy(deep, "petra", 1, 0.01), rule="overlaps")
    statement = "18 stages, k = 1, rate 0.02: PETRA collapses: test accuracy minus backprop's"
    checked.check("P6", statement, (None, -0.2), lost(deep, "petra", 1, 0.02))
    statement = "10 stages, rate 0.02: k = 4 restores PETRA: test accuracy minus that with k = 1"
    restored = accuracy(ten, "petra", 4, 0.02) - accuracy(ten, "petra", 1, 0.02)
    checked.check("P6", statement, (0.2, None), restored, **figure_4)
    return checked
