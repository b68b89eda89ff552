"""A2CiD2 has "the same effect as doubling the communication rate": the rate at which gossip matches it on a ring of 64."""

import numpy as np

from decentral.analysis.statistics import paired, time_to_target
from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import styles
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import GUIDE, final
from paper_figures._lib.runs import Experiment

RATES = (1.0, 1.25, 1.5, 2.0, 3.0)
CASES = {
    step: Experiment(
        "a2cid2/doubling", (f"algorithm.optimizer.learning_rate={step}",), folder=f"a2cid2-doubling-{step}"
    )
    for step in (0.014, 0.1)
}
EXPERIMENTS = tuple(CASES.values())
MEASURES = {"consensus": "mean consensus distance over the run", "error": "test error of the averaged model"}


def measured(run, algorithm: str, measure: str) -> np.ndarray:
    """Return one of ``MEASURES`` for each seed."""
    if measure == "consensus":
        return run.metric(algorithm, "consensus_distance")[:, 1:].mean(1)
    return 1 - final(run, algorithm, "validation_accuracy")


def both(run, measure: str) -> tuple[np.ndarray, np.ndarray]:
    """Return a measure for gossip at each rate, shape ``(seeds, rates)``, and for A2CiD2 at rate 1, shape ``(seeds,)``."""
    gossip = [measured(run, f"gossip-{rate:g}", measure) for rate in RATES]
    return np.array(gossip).T, measured(run, "a2cid2-1", measure)


def equal_rate(gossip: np.ndarray, a2cid2: np.ndarray) -> float:
    """Return the communication rate at which the mean of gossip falls to that of A2CiD2.

    The rate is interpolated on logarithmic scales and clipped to the range of ``RATES``.
    """
    falling = np.minimum.accumulate(gossip.mean(0))
    return min(float(np.exp(time_to_target(np.log(RATES), falling, a2cid2.mean()))), RATES[-1])


def draw(runs):
    line_styles = styles(("gossip", "a2cid2"))
    note = (
        "A 64-32-10 network on digits, with batch size 8, momentum 0.9 and 842 gradients per worker. Every worker has all "
        "training samples. Means over seeds with 95 % intervals (Student's t). The vertical line marks the rate at which "
        "gossip equals A2CiD2 at rate 1. Pixels have a standard deviation of 1, so a learning rate of 0.014 corresponds to "
        "0.1 for pixels in [0, 1]."
    )
    title = "The communication rate at which gossip matches A2CiD2 at rate 1"
    with canvas(title, rows=2, columns=2, note=note) as (figure, rows):
        for row, (step, experiment) in zip(rows, CASES.items(), strict=True):
            for axes, (measure, label) in zip(row, MEASURES.items(), strict=True):
                gossip, a2cid2 = both(runs[experiment], measure)
                curve(axes, RATES, gossip, "bars", label="gossip", **line_styles["gossip"])
                same = np.repeat(a2cid2[:, None], 2, axis=1)
                curve(axes, (1, 3), same, "interval", label="A2CiD2 at rate 1", **line_styles["a2cid2"])
                axes.set(title=f"learning rate {step:g}", xlabel="exchanges per gradient", ylabel=label)
                axes.set(**{"yscale": "log"} if measure == "consensus" else {"ylim": (0, None)})
                rate = equal_rate(gossip, a2cid2)
                if RATES[0] < rate < RATES[-1]:
                    axes.axvline(rate, label=f"equal at {rate:.2f}", **GUIDE)
                axes.legend()
    return figure


CAUSES = {
    "rate at which gossip equals it": (
        "Our setting: on digits, unlike on ImageNet, the test error hardly depends on the communication rate, so no "
        "equivalent rate can be identified."
    ),
    "Consensus distance of gossip-1": (
        "Our expectation: the accepted range was measured in a different setting, and our value lies on its bound."
    ),
}


def claims(runs):
    checked = Claims("A2CiD2", CAUSES, origin="ours", tier="toy network")
    for step, experiment in CASES.items():
        run, where = runs[experiment], f"learning rate {step}"
        for measure in MEASURES:
            gossip, a2cid2 = both(run, measure)
            # Percentile bootstrap over the seeds, all methods resampled together.
            resamples = np.random.default_rng(0).integers(0, a2cid2.size, (2000, a2cid2.size))
            found = [equal_rate(gossip[drawn], a2cid2[drawn]) for drawn in resamples]
            beyond = 100 * np.isin(found, (RATES[0], RATES[-1])).mean()
            flat = paired(gossip[:, 0], gossip[:, -1]).sign == 0
            checked.check(
                "C6",
                f"A2CiD2 acts like doubling the communication rate ({measure}, {where}): rate at which gossip equals it",
                (1.8, 2.2),
                (equal_rate(gossip, a2cid2), tuple(np.percentile(found, [2.5, 97.5]))),
                source="68.0 against 68.2 % top-1, ImageNet, ring of 64 (high confidence)",
                origin="paper",
                tag="not checked",
                rule="overlaps",
                undecided="at three times the rate gossip is not better than at one" if flat else "",
                note=f"{beyond:.0f} % of the resamples lie outside the simulated rates" if beyond else "",
            )
        own = {"source": "measured independently in a setting of the same kind", "tag": "derived"}
        for *sides, accepted in (("gossip-1", "a2cid2-1", (1.6, 3.0)), ("a2cid2-1", "gossip-2", (0.8, 2.5))):
            found = paired(*(measured(run, name, "consensus") for name in sides))
            checked.check(
                "C6", f"Consensus distance of {' over '.join(sides)} ({where})", accepted, found, **own
            )
    return checked
