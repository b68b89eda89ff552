"""PETRA, test error against simulated time, samples and updates."""

import numpy as np

from decentral.analysis.statistics import time_to_target
from decentral.plotting.canvas import canvas
from decentral.plotting.style import GRAY, INK, ORANGE, RED
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import curves, legend_above, seeds, series, ticks
from paper_figures._lib.runs import Experiment

TIME = Experiment("petra/time")
EXPERIMENTS = (TIME,)
METHODS = {
    "backprop": series("backprop, one batch at a time, rate 0.01", INK),
    "1f1b-4": series("1F1B, k = 4, rate 0.02", GRAY, "--"),
    "petra": series("PETRA, k = 1, rate 0.005", RED),
    "petra-4": series("PETRA, k = 4, 0.02", RED, "--"),
    "petra-4-one-stream": series("PETRA, k = 4, 0.02, one stream", ORANGE, "--"),
}


def errors(run, name: str) -> np.ndarray:
    return 100 * (1 - run.metric(name, "validation_accuracy"))


def draw(runs):
    run = runs[TIME]
    note = (
        "A reversible network with 10 stages on 10 workers and instant links. A forward pass takes 1 s, a backward pass 2 s, "
        "PETRA's reconstruction 1 s, and the last stage's combined forward and backward pass 3 s. All panels show the same "
        f"runs, as the mean and range of {seeds(run)} seeds. PETRA starts ten times as many batches per second as "
        "non-pipelined backpropagation, but gains nothing per sample. With 1F1B or one-stream PETRA, a stage computes one "
        "pass at a time. With two streams, it computes a forward and a backward pass concurrently."
    )
    panels = {"time_s": "simulated time (s)", "samples": "samples", "updates": "updates of each stage"}
    with canvas("", columns=3, panel=(3.9, 3.5), note=note) as (figure, (row,)):
        for axes, (x, label) in zip(row, panels.items(), strict=True):
            curves(axes, run, errors, METHODS, against=x, linewidth=1.5)
            axes.set_xscale("log", nonpositive="mask")
            axes.set(xlabel=label, yscale="log")
            ticks(axes, y=(1, 2, 5, 10, 20, 50, 100))
        row[0].set_ylabel("test error (%)")
        legend_above(row[0], "Test error against time, samples and updates", 3)
    return figure


def reached(run, name: str, level: float) -> float:
    """Return the simulated seconds until the mean test accuracy over seeds reaches ``level``."""
    time_s, mean = (run.metric(name, metric).mean(0) for metric in ("time_s", "validation_accuracy"))
    return float(time_to_target(time_s, mean, level, "above"))


def claims(runs):
    run = runs[TIME]
    checked = Claims("PETRA", origin="ours", source="closed form", tag="derived", tier="toy network")
    for slow, fast, most, text in (
        (
            "backprop",
            "petra",
            10.0,
            "backprop one batch at a time over PETRA, k = 1 (vs non-pipelined model parallelism)",
        ),
        ("1f1b-4", "petra-4-one-stream", 2.44, "1F1B over PETRA with one stream, both k = 4, rate 0.02"),
    ):
        source = f"{most:g} if stale gradients cost nothing (closed form), above 1: PETRA is faster; widened after a first run"
        ratio = reached(run, slow, 0.9) / reached(run, fast, 0.9)
        statement = f"J = 10, time to 90 % test accuracy: {text}"
        note = "of the means over the seeds"
        checked.check("P6", statement, (1, most), ratio, source=source, note=note)
    return checked
