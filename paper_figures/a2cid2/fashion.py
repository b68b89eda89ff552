"""A2CiD2: the training loss, the consensus distance and the accuracy on rings of three sizes."""

import numpy as np

from decentral.plotting.canvas import canvas, curve
from paper_figures._lib.claims import AFTER_THE_RESULT, Claims, ratio_over_seeds
from paper_figures._lib.helpers import (
    above,
    curves,
    differences,
    edge_of_tuning,
    legend_above,
    method_lines,
    percent_correct,
    seeds,
    tuned_rates,
    zoom,
)
from paper_figures._lib.runs import Experiment

STORED = (
    "time_s",
    "epochs",
    "loss",
    "consensus_distance",
    "validation_loss",
    "validation_accuracy",
)
TUNED_WORKERS = 32
TUNING = (
    "tune.seeds=[5]",
    "tune.problem.validation_fraction=0.1",
    "tune.algorithm.optimizer.learning_rate=[0.04,0.08,0.16,0.32]",
    "tune.algorithm.all-reduce.optimizer.learning_rate=[0.08,0.16,0.32,0.64]",
)
BASE_RATES = {"all-reduce": 0.16, "gossip": 0.16, "gossip-2": 0.16, "a2cid2": 0.16}
"""The learning rates that the tuning chooses, from which those of the other rings follow."""


def experiment(n: int) -> Experiment:
    """Return the runs on ``n`` workers, whose learning rates are proportional to ``n`` as in
    the authors' code.
    """
    rates = [
        f"algorithm.{name}.optimizer.learning_rate={rate * n / TUNED_WORKERS:g}"
        for name, rate in BASE_RATES.items()
    ]
    overrides = (f"topology.n={n}", *(TUNING if n == TUNED_WORKERS else rates))
    return Experiment("a2cid2/fashion", overrides, f"a2cid2-fashion-{n}", stored=STORED)


RINGS = {n: experiment(n) for n in (16, 32, 64)}
EXPERIMENTS = tuple(RINGS.values())
SMOKE_EXPERIMENTS = (RINGS[TUNED_WORKERS],)


def ring(runs, n: int):
    """Return the run on ``n`` workers. A smoke test has only the tuned one."""
    return runs[RINGS[TUNED_WORKERS if runs.smoke else n]]


def points(run, first: str, second: str) -> np.ndarray:
    """Return the difference of two final test accuracies in percentage points, for each seed."""
    return 100 * above(run, first, second, "validation_accuracy")


def lines_of(run) -> dict:
    lines = method_lines(run, {"gossip-2": "Gossip, twice the exchanges"})
    lines["gossip-2"] |= {"color": lines["gossip"]["color"], "linestyle": "--", "marker": "^"}
    return lines


def draw_curves(column, run) -> None:
    loss_axes, consensus_axes, accuracy_axes = column
    for axes, metric, label in (
        (loss_axes, "loss", "training loss"),
        (accuracy_axes, percent_correct, "test accuracy (%)"),
    ):
        curves(axes, run, metric, lines_of(run), against="epochs", band="interval", linewidth=1.4)
        axes.set_ylabel(label)
        zoom(axes, first=2)
    consensus_axes.set(yscale="log", xlabel="epochs", ylabel="consensus distance")
    consensus_axes.sharex(loss_axes)
    for name in ("gossip", "gossip-2", "a2cid2"):
        # The distance is zero at the start, and always for all-reduce.
        epochs, distances = (
            run.metric(name, key)[:, 1:] for key in ("epochs", "consensus_distance")
        )
        curve(
            consensus_axes, epochs, distances, band="interval", linewidth=1.4, **lines_of(run)[name]
        )


def draw(runs):
    tuned = ring(runs, TUNED_WORKERS)
    note = (
        "A 196-64-64-64-10 MLP on Fashion-MNIST at 14 x 14 pixels, evaluated at the average model. "
        "The training loss is that of 10,000 images. All-reduce has a consensus distance of zero. "
        f"Means of {seeds(tuned)} seeds with 95 % intervals, paired by seed in the last row. The "
        "workers share 10 epochs with batch size 32, and the rate falls tenfold after 5 and 7.5. "
        "Gossip and A2CiD2 make one exchange per gradient. Learning rates are proportional to the "
        f"number of workers, and tuned on held-out training images with {TUNED_WORKERS} "
        f"workers: {tuned_rates(tuned, lines_of(tuned))}."
    )
    with canvas("", rows=4, columns=3, panel=(3.7, 2.3), note=note) as (figure, rows):
        for (*column, paired_axes), n in zip(rows.T, RINGS, strict=True):
            run = ring(runs, n)
            draw_curves(column, run)
            column[0].set_title(f"Ring of {n}")
            gains = {
                name: points(run, name, "gossip") for name in ("a2cid2", "gossip-2", "all-reduce")
            }
            differences(paired_axes, gains, lines_of(run))
            paired_axes.set_xlabel("final accuracy minus gossip's (points)")
        for row, limit in zip(rows, ("ylim", "ylim", "ylim", "xlim"), strict=True):
            ends = [getattr(axes, f"get_{limit}")() for axes in row]
            for axes in row:
                axes.set(**{limit: (np.min(ends), np.max(ends))})
        legend_above(rows[0, 0], "A2CiD2 against gossip and all-reduce on Fashion-MNIST")
    return figure


CAUSES = {
    "training loss of A2CiD2": (
        "Our setting: in 10 epochs of a small MLP, A2CiD2 gains about half as much in the loss."
    ),
    "consensus distance of gossip-2": (
        "Our expectation: it came from a single seed. Over five seeds, the two are about equal."
    ),
    "a2cid2 minus that of gossip-2": (
        "Our setting: in 10 epochs of a small MLP, A2CiD2 gains about half as much as twice the "
        "exchanges (gossip-2) do. The paper's equality is for ResNet-50 on ImageNet."
    ),
}


def claims(runs):
    source = "Tables for CIFAR-10 and ImageNet: the test accuracy on rings"
    checked = Claims(
        "A2CiD2", CAUSES, origin="paper", source=source, tag="not checked", tier="real data"
    )
    largest = ring(runs, 64)
    for label, first, second, accepted in (
        ("C7", "a2cid2", "gossip", (0.0, None)),
        ("C7", "gossip-2", "gossip", (0.0, None)),
        ("C6", "a2cid2", "gossip-2", (-0.2, 0.2)),
    ):
        statement = f"Ring of 64: test accuracy of {first} minus that of {second} (points)"
        on_edge = edge_of_tuning(ring(runs, TUNED_WORKERS), first, second)
        checked.check(label, statement, accepted, points(largest, first, second), undecided=on_edge)
    statement = "Ring of 64: test loss of gossip minus that of a2cid2"
    checked.check(
        "C7", statement, (0.0, None), above(largest, "gossip", "a2cid2", "validation_loss")
    )
    growth = points(largest, "a2cid2", "gossip") - points(ring(runs, 16), "a2cid2", "gossip")
    checked.check(
        "C7", "The gain of A2CiD2 is larger on 64 workers than on 16 (points)", (0.0, None), growth
    )
    statement = "Ring of 64: test accuracy of all-reduce minus that of a2cid2 (points)"
    ours = {"origin": "ours", "source": "exact averages leave no disagreement", "tag": "derived"}
    checked.check("C7", statement, (0.0, None), points(largest, "all-reduce", "a2cid2"), **ours)

    later = {
        "source": "Figures of the training loss and the consensus distance",
        "note": AFTER_THE_RESULT,
    }
    statement = "Ring of 64: final training loss of gossip minus that of a2cid2"
    checked.check("C8", statement, (0.0, None), above(largest, "gossip", "a2cid2", "loss"), **later)
    statement = "Ring of 64: final training loss of A2CiD2 minus that of twice the exchanges"
    gap = above(largest, "a2cid2", "gossip-2", "loss")
    checked.check("C8", statement, (0.0, 0.0), gap, rule="overlaps", **later)
    # The paper says only that A2CiD2 equals twice the exchanges. One seed had suggested more.
    for rival, attributes in (("gossip", later), ("gossip-2", later | ours | {"source": "seed 0"})):
        distances = [largest.metric(name, "consensus_distance") for name in (rival, "a2cid2")]
        halfway = distances[0].shape[1] // 2
        ratio = ratio_over_seeds(*(values[:, halfway] for values in distances))
        statement = f"Ring of 64, after 5 epochs: consensus distance of {rival} over that of a2cid2"
        checked.check("C8", statement, (1.0, None), ratio, **attributes)
    return checked
