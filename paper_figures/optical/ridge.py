"""Optical ridge regression across workers with shared or private OPUs: averaging weights or predictions, once or by gossip.

The script computes the one-shot results directly. The gossip runs are those of ``experiments/optical/ridge.toml``.
"""

from functools import cache

import numpy as np

from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import BLUE, GRAY, INK, RED
from paper_figures._lib.claims import Claims, near
from paper_figures._lib.helpers import final, seeds, series, ticks
from paper_figures._lib.runs import Experiment
from paper_figures.optical import _ridge_problem  # noqa: F401 (registers the problem of the spec)
from paper_figures.optical._one_shot_ridge import ridge_across_workers

SHARED = Experiment("optical/ridge")
PRIVATE = Experiment("optical/ridge", ("problem.units=private",))
EXPERIMENTS = (SHARED, PRIVATE)
WORKERS, SPLITS, SIZES = 8, 5, (256, 512, 1024, 2048)
ONE_SHOT = {
    "central": series("one ridge on all samples", INK, marker="D"),
    "shared, weights": series("shared OPU: weights averaged", BLUE, marker="o"),
    "private, predictions": series("private OPUs: predictions averaged", RED, "--", "s"),
    "single": series("a worker alone", GRAY, marker="^"),
    "private, weights": series("private OPUs: weights averaged", RED, marker="o"),
}
GOSSIP = (  # Experiment, algorithm, metric, line style.
    (SHARED, "gossip", "validation_accuracy", series("shared OPU, gossip", BLUE)),
    (SHARED, "alone", "validation_accuracy_workers", series("a worker alone", GRAY)),
    (PRIVATE, "gossip", "validation_accuracy", series("private OPUs, gossip", RED)),
    (PRIVATE, "alone", "validation_accuracy", series("private OPUs, no gossip, weights averaged", RED, ":")),
)


@cache
def one_shot(smoke: bool) -> dict:
    """Return the test accuracy in percent on each split, by (method, number of features). A smoke test uses one split."""
    from sklearn.datasets import load_digits
    from sklearn.model_selection import train_test_split

    x, labels = load_digits(return_X_y=True)
    found = {}
    for seed in range(1 if smoke else SPLITS):
        parts = train_test_split(x, labels, test_size=0.3, random_state=seed, stratify=labels)
        for m in SIZES:
            accuracies = ridge_across_workers(parts[::2], parts[1::2], WORKERS, components=m, seed=seed)
            for name, value in accuracies.items():
                found.setdefault((name, m), []).append(100 * value)
    return {key: np.array(values) for key, values in found.items()}


def draw(runs):
    note = (
        "Digits with four evenly spaced thresholds per pixel and an 8-bit camera, split equally among eight workers. Left: "
        "each worker solves its ridge regression once (alpha 0.1), and then the weights or predictions are averaged. Mean and "
        "range over 5 splits with 30 % held out. Right: ridge regression on 512 features by asynchronous gossip with momentum "
        "on a ring, with one full gradient and one exchange per worker and second. The averaged model is scored with every "
        f"OPU, and a worker alone is scored with its own model on the shared OPU. Mean and range over {seeds(runs[SHARED])} "
        "seeds. The weights reach consensus in both gossip runs, but they apply to the same features only if the workers "
        "share one matrix."
    )
    title = "Averaging weights requires a shared transmission matrix, but averaging predictions does not"
    with canvas(title, columns=2, panel=(5.2, 3.9), note=note) as (figure, ((left, right),)):
        for name, style in ONE_SHOT.items():
            curve(left, SIZES, np.transpose([one_shot(runs.smoke)[name, m] for m in SIZES]), **style)
        for run, name, metric, style in GOSSIP:
            curve(right, runs[run].metric(name, "time_s"), 100 * runs[run].metric(name, metric), **style)
        left.set(xscale="log", xlabel="features m", ylabel="test accuracy (%)", title="One-shot averaging")
        ticks(left, SIZES)
        right.set(xlabel="simulated time (s)", title="Gossip")
        for axes in (left, right):
            axes.set_ylim(0, 101)
            axes.legend(fontsize=8, loc="lower right")
    return figure


def claims(runs):
    source = (
        "measured with an independent NumPy prototype; its number of features is unknown, and we use 1,024"
    )
    checked = Claims("Optical ridge", origin="ours", source=source, tag="derived", tier="convex")
    found = {name: one_shot(runs.smoke)[name, 1024] for name in ONE_SHOT}
    for name, statement, value in (
        ("central", "one ridge on all samples", 96.7),
        ("shared, weights", "shared OPU, weights averaged", 96.1),
        ("private, predictions", "private OPUs, predictions averaged", 96.1),
        ("single", "a worker alone", 91.7),
    ):
        text = f"Eight workers, digits, test accuracy in per cent: {statement}, reference {value}"
        checked.check("OR1", text, near(value, 1.5), found[name], rule="overlaps")
    text = "Private OPUs, weights averaged (reference 56.6): accuracy minus that of a worker alone, points"
    lost, note = found["private, weights"] - found["single"], f"{found['private, weights'].mean():.1f} %"
    checked.check("OR1", text, (None, -20), lost, note=note)
    text = "Private OPUs with averaged predictions match a shared OPU with averaged weights: difference in points"
    same = found["private, predictions"] - found["shared, weights"]
    checked.check("OR1", text, (-1, 1), same, rule="overlaps")

    one, alone, own, _ = (100 * final(runs[run], name, metric) for run, name, metric, _ in GOSSIP)
    apart = [final(runs[PRIVATE], name, "consensus_distance") for name in ("gossip", "alone")]
    points = "Ridge by gossip, accuracy at the end, points"
    for text, measured, accepted in (
        (f"{points}: shared OPU: gossip minus a worker alone", one - alone, (2, None)),
        (f"{points}: private OPUs: gossip minus a worker alone", own - alone, (None, -2)),
        (
            "With private OPUs the weights still agree: consensus distance of gossip over that of workers alone",
            apart[0] / apart[1],
            (None, 0.1),
        ),
    ):
        source = "weights behind different matrices have nothing in common"
        checked.check("OR2", text, accepted, measured, source=source)
    return checked
