"""PETRA, tables 2 and 3: the accuracy, time and memory of a narrow RevNet-18 on
Fashion-MNIST, against backpropagation.
"""

from functools import cache

import numpy as np

from decentral._internal.arrays import size_of
from decentral._internal.config.overrides import read_tables
from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import SILVER
from decentral.problem import image_classifier
from decentral.protocol import Pipeline
from decentral.workload.of_problem import stage_workloads
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import (
    bars,
    legend_above,
    method_lines,
    percent_correct,
    seeds,
    zoom,
)
from paper_figures._lib.runs import Experiment

STORED = ("epochs", "updates", "validation_loss", "validation_accuracy")
METHODS = {
    "backpropagation": Experiment("petra/fashion_backpropagation", stored=STORED),
    "petra": Experiment("petra/fashion", stored=STORED),
}
EXPERIMENTS = tuple(METHODS.values())


@cache
def blank_problem():
    """Return the spec's network with blank images, which gives its sizes without the data set."""
    table = read_tables(METHODS["petra"].spec)["problem"]
    settings = {key: table[key] for key in ("network", "downsample", "batch_size")}
    blank_images = np.zeros((128, 28, 28), np.uint8), np.arange(128) % 10
    return image_classifier(1, data=blank_images, **settings)


def speedup(streams: int) -> float:
    """Return PETRA's throughput over backpropagation's, if times follow FLOPs and a device runs
    ``streams`` passes at once.
    """
    largest_share = max(stage.share for stage in stage_workloads(blank_problem()))
    # Backpropagation waits for all stages in turn, and PETRA only for the largest.
    backpropagation_time = Pipeline("backprop").occupancy
    petra_time = largest_share * Pipeline("petra", streams=streams).occupancy
    return backpropagation_time / petra_time


def accuracy_gap(runs) -> np.ndarray:
    """Return PETRA's final test accuracy minus backpropagation's in points, shape ``(seeds,)``."""
    accuracies = {
        name: percent_correct(runs[experiment], name)[:, -1] for name, experiment in METHODS.items()
    }
    return accuracies["petra"] - accuracies["backpropagation"]


def megabytes() -> dict[str, float]:
    """Return the memory of all stages by the formula of table 3, which omits optimizers and the
    inside of a stage.
    """
    spec = read_tables(METHODS["petra"].spec)
    problem = blank_problem()
    arguments = problem.stages.arguments
    params, state, inputs = np.array(
        [[size_of(tree) for tree in of_stage] for of_stage in arguments]
    ).T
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
    lines = {name: method_lines(runs[experiment])[name] for name, experiment in METHODS.items()}
    speeds = {"backpropagation": 1.0, "petra": speedup(streams=1)}
    note = (
        "A RevNet-18 with a sixteenth of the channels, on Fashion-MNIST at 7 x 7 pixels. Both "
        "update after two batches of 64, at the authors' untuned learning rate of 0.05. Means of "
        f"{seeds(runs[METHODS['petra']])} seeds with 95 % intervals. Times follow the FLOPs of the "
        "10 stages, with instant links and one pass at a time per device. Backpropagation has one "
        f"batch in flight. PETRA is then {speeds['petra']:.1f} times as fast, and its authors "
        "reportedly measured 2.4 to 3.0. Memory follows the formula of the paper's table 3."
    )
    with canvas("", columns=3, panel=(3.7, 3.2), note=note) as (figure, rows):
        by_epochs, by_time, memory_axes = rows[0]
        for name, experiment in METHODS.items():
            epochs = runs[experiment].metric(name, "epochs")
            accuracy = percent_correct(runs[experiment], name)
            curve(by_epochs, epochs, accuracy, "interval", linewidth=1.4, **lines[name])
            curve(
                by_time, epochs / speeds[name], accuracy, "interval", linewidth=1.4, **lines[name]
            )
        for axes, label in (
            (by_epochs, "epochs"),
            (by_time, "time by FLOPs (epochs of backpropagation)"),
        ):
            axes.set(xlabel=label, ylabel="test accuracy (%)")
            zoom(axes, first=1)
        memory = megabytes().values()
        labels = "Backpropagation", "PETRA", "Same delays, storing\ninputs and weights"
        colors = lines["backpropagation"]["color"], lines["petra"]["color"], SILVER
        bars(
            memory_axes,
            labels,
            list(memory),
            colors,
            [f"{size:.1f}" for size in memory],
            label_space=0.2,
        )
        memory_axes.set_xlabel("memory of all stages (MB)")
        legend_above(by_epochs, "PETRA against backpropagation on Fashion-MNIST")
    return figure


def claims(runs):
    source = "Table 2: the accuracy, at most 0.7 points below backpropagation"
    checked = Claims("PETRA", origin="paper", source=source, tag="read", tier="real data")
    statement = "RevNet-18: test accuracy of PETRA minus that of backpropagation (points)"
    checked.check("P6", statement, (-0.7, None), accuracy_gap(runs))
    source = (
        "table 5 as quoted in reviews, which measured 2.4 to 3.0; instant links should "
        "give at least that"
    )
    ours = {"origin": "ours", "source": source, "tag": "not checked", "tier": "exact"}
    for streams, passes in (
        (1, "one pass at a time"),
        (2, "forward and backward passes in parallel"),
    ):
        statement = (
            f"On 10 stages with {passes}: PETRA's speedup over backpropagation by the stages' FLOPs"
        )
        checked.check("P6", statement, (2.4, None), speedup(streams), **ours)
    saved = 100 * (1 - megabytes()["petra"] / megabytes()["stored"])
    statement = "Narrow RevNet-18: memory that PETRA saves against storing inputs and weights (%)"
    checked.check(
        "P5",
        statement,
        (0.0, None),
        saved,
        source="Table 3: the memory of reversible networks",
        tier="exact",
    )
    return checked
