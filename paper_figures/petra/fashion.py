"""PETRA, tables 2 and 3: the accuracy, time and memory of a narrow RevNet-18 on Fashion-MNIST, against backpropagation."""

from functools import cache

import numpy as np
from matplotlib.ticker import EngFormatter

from decentral._internal.config.overrides import read_tables
from decentral.executor.memory import size_of
from decentral.plotting.canvas import canvas
from decentral.plotting.style import SILVER
from decentral.problem import image_classifier
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import (
    above,
    bars,
    curves,
    differences,
    edge_of_tuning,
    final,
    legend_above,
    method_lines,
    percent_correct,
    seeds,
    tuned_rates,
    zoom,
)
from paper_figures._lib.runs import Experiment

FASHION = Experiment("petra/fashion", stored=("time_s", "epochs", "validation_loss", "validation_accuracy"))
EXPERIMENTS = (FASHION,)


@cache
def megabytes() -> dict[str, float]:
    """Return the memory of all stages by the formula of table 3, which omits optimizers and the inside of a stage."""
    spec = read_tables(FASHION.spec)
    settings = {key: spec["problem"][key] for key in ("network", "downsample", "batch_size")}
    blank_images = np.zeros((128, 28, 28), np.uint8), np.arange(128) % 10
    problem = image_classifier(1, data=blank_images, **settings)
    arguments = problem.stages.arguments
    params, state, inputs = np.array([[size_of(tree) for tree in of_stage] for of_stage in arguments]).T
    delay = 2 * np.arange(len(arguments))[::-1]
    stores_inputs = np.array([block.inverse is None for block in problem.model.network.blocks()])
    stores_inputs[0] = False  # The first stage reads its batch again.
    one_batch = params + state + inputs
    stored_weights = delay / spec["algorithm"][0]["accumulate"] * params
    return {
        "backpropagation": one_batch.sum() / 1e6,
        "petra": (one_batch + stores_inputs * delay * inputs).sum() / 1e6,
        "stored": (one_batch + delay * inputs + stored_weights).sum() / 1e6,
    }


def draw(runs):
    run = runs[FASHION]
    lines = method_lines(run)
    note = (
        "A RevNet-18 with a sixteenth of the channels, on Fashion-MNIST at 14 x 14 pixels, in 10 stages of equal duration with "
        "instant links. Backpropagation passes one batch at a time through them. Both methods update after two batches of 64. "
        f"Means of {seeds(run)} seeds with 95 % intervals, paired by seed for the difference. Learning rates are tuned on "
        f"held-out training images: {tuned_rates(run, lines)}. Memory follows the formula of the paper's table 3."
    )
    with canvas("", rows=2, columns=2, panel=(4.4, 2.6), note=note) as (figure, rows):
        (by_epochs, by_time), (paired_axes, memory_axes) = rows
        for axes, against in ((by_epochs, "epochs"), (by_time, "time_s")):
            curves(axes, run, percent_correct, lines, against=against, band="interval", linewidth=1.4)
            axes.set_ylabel("test accuracy (%)")
            zoom(axes, first=1)
        by_time.xaxis.set_major_formatter(EngFormatter(sep=""))
        by_time.set_xlabel("simulated time (forward passes of a stage)")
        differences(
            paired_axes, {"petra": 100 * above(run, "petra", "backpropagation", "validation_accuracy")}, lines
        )
        paired_axes.set_xlabel("final accuracy minus backpropagation's (points)")
        memory = megabytes().values()
        labels = "Backpropagation", "PETRA", "Same delays, storing\ninputs and weights"
        colors = lines["backpropagation"]["color"], lines["petra"]["color"], SILVER
        bars(memory_axes, labels, list(memory), colors, [f"{size:.1f}" for size in memory], label_space=0.2)
        memory_axes.set_xlabel("memory of all stages (MB)")
        legend_above(by_epochs, "PETRA against backpropagation on Fashion-MNIST")
    return figure


CAUSES = {
    "test accuracy of PETRA minus": (
        "Probably our setting: stale gradients limit PETRA to a quarter of backpropagation's learning rate, and it has 3 epochs "
        "to catch up instead of the paper's 300. We have not tested a longer run."
    ),
}


def claims(runs):
    run = runs[FASHION]
    source = "table 2, whose largest gap on CIFAR-10 is 0.7 points"
    checked = Claims("PETRA", CAUSES, origin="paper", source=source, tag="read", tier="real data")
    statement = "RevNet-18: test accuracy of PETRA minus that of backpropagation (points)"
    difference = 100 * above(run, "petra", "backpropagation", "validation_accuracy")
    checked.check("P6", statement, (-0.7, None), difference, undecided=edge_of_tuning(run, *run.algorithms))
    speedup = final(run, "backpropagation", "time_s")[0] / final(run, "petra", "time_s")[0]
    statement = "On 10 stages: time of backpropagation over that of PETRA for the same epochs"
    checked.check("P6", statement, (9.0, 10.0), speedup, source="table 1", tier="exact")
    saved = 100 * (1 - megabytes()["petra"] / megabytes()["stored"])
    statement = "Narrow RevNet-18: memory that PETRA saves against storing inputs and weights (%)"
    checked.check(
        "P5", statement, (0.0, None), saved, source="table 3, with 54 % for RevNet-50", tier="exact"
    )
    return checked
