"""A2CiD2, table of accuracies: the accuracy lost on a ring as the workers become more numerous and take fewer steps each."""

import numpy as np

from decentral.analysis.statistics import mean_interval
from decentral.plotting.canvas import canvas
from decentral.plotting.style import styles
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import final
from paper_figures._lib.runs import Experiment

EPOCH = 1437 / 8  # Gradients per epoch: training samples / batch size.
SIZES = (16, 64)
ROWS = {  # label -> graph, algorithm
    "all-reduce": ("ring", "all-reduce"),
    "complete, gossip": ("complete", "gossip-1"),
    "ring, gossip, rate 1": ("ring", "gossip-1"),
    "ring, A2CiD2, rate 1": ("ring", "a2cid2-1"),
    "ring, gossip, rate 2": ("ring", "gossip-2"),
    "ring, A2CiD2, rate 2": ("ring", "a2cid2-2"),
}


def experiment(graph: str, n: int) -> Experiment:
    steps = 60 * EPOCH / n
    schedule = "algorithm.optimizer.schedule"
    overrides = (
        f"topology.kind={graph}",
        f"topology.n={n}",
        f"stop.time_s={steps:.0f}.0",
        f"{schedule}.warmup_steps={5 * EPOCH / n:.0f}",
        f"{schedule}.factor={8 * n / 256}",
        f"{schedule}.milestones=[{steps / 2:.0f}, {3 * steps / 4:.0f}]",
    )
    return Experiment("a2cid2/accuracy", overrides, folder=f"a2cid2-accuracy-{graph}-{n}")


CASES = {(graph, n): experiment(graph, n) for graph in ("ring", "complete") for n in SIZES}
EXPERIMENTS = tuple(CASES.values())
SMOKE_EXPERIMENTS = tuple(CASES[graph, SIZES[0]] for graph in ("ring", "complete"))


def accuracy(runs, label: str, n: int) -> np.ndarray:
    """Return the final test accuracy of the averaged model for each seed."""
    graph, algorithm = ROWS[label]
    return final(runs[CASES[graph, n]], algorithm, "validation_accuracy")


def draw(runs):
    note = (
        "A 64-32-10 network on digits, with batch size 8, momentum 0.9, the schedule of Goyal et al. from a learning rate of "
        "0.3, and 60 epochs divided among the workers. Test accuracy of the averaged model, as means over seeds with 95 % "
        "intervals (Student's t)."
    )
    line_styles = styles(("all-reduce", "gossip", "a2cid2"))
    with canvas("Accuracy on sparse graphs", columns=2, panel=(4.4, 2.9), note=note) as (figure, (row,)):
        for axes, n in zip(row, SIZES[:1] if runs.smoke else SIZES, strict=False):
            for place, (label, (_, algorithm)) in enumerate(ROWS.items()):
                mean, half = mean_interval(100 * accuracy(runs, label, n))
                color = next(
                    style["color"] for name, style in line_styles.items() if algorithm.startswith(name)
                )
                axes.errorbar(mean, place, xerr=half, color=color, marker="o", capsize=3)
                axes.text(mean, place - 0.15, f"{mean:.1f}", ha="center", fontsize=7.5)
            axes.set(title=f"{n} workers, {60 * EPOCH / n:.0f} gradients each", xlabel="test accuracy (%)")
            axes.set(yticks=range(len(ROWS)), yticklabels=ROWS, ylim=(len(ROWS) - 0.5, -0.7))
            axes.margins(x=0.1)
        row[1].set_yticklabels([])
    return figure


def claims(runs):
    where = "ImageNet and CIFAR-10 tables (high confidence in the order, the values are not comparable)"
    checked = Claims("A2CiD2", origin="paper", source=where, tag="not checked", tier="toy network")
    means = [accuracy(runs, label, 16).mean() for label in ROWS]
    statement = "With 16 workers the method hardly matters: best minus worst accuracy of six methods"
    checked.check("C7", statement, (0.0, 0.01), max(means) - min(means), note="of means over the seeds")
    ring = "64 workers, ring"
    for better, worse, text in (
        ()
        if runs.smoke
        else (
            (
                "all-reduce",
                "complete, gossip",
                "64 workers: all-reduce is at least as good as the complete graph",
            ),
            (
                "complete, gossip",
                "ring, gossip, rate 2",
                "64 workers: the complete graph beats a ring at rate 2",
            ),
            ("ring, gossip, rate 2", "ring, gossip, rate 1", f"{ring}: rate 2 is better than rate 1"),
            ("ring, A2CiD2, rate 1", "ring, gossip, rate 1", f"{ring}, rate 1: A2CiD2 is better than gossip"),
            ("ring, A2CiD2, rate 2", "ring, gossip, rate 2", f"{ring}, rate 2: A2CiD2 is better than gossip"),
        )
    ):
        difference = accuracy(runs, better, 64) - accuracy(runs, worse, 64)
        checked.check("C7", f"{text}: difference of accuracies", (0.0, None), difference)
    return checked
