"""A2CiD2: the numbers of gradients and communications in a run, compared with their expectations nT and n T rate / 2."""

import numpy as np

from decentral.plotting.canvas import canvas
from decentral.plotting.style import BLUE, GRAY
from paper_figures._lib.claims import Claims
from paper_figures._lib.runs import Experiment

RING = Experiment("a2cid2/sources", ("topology.n=16",), folder="a2cid2-sources-white-16")
EXPERIMENTS = (RING,)
COUNTS = {  # Panel title -> algorithm, metric, expected count per worker and time unit, text for the claim.
    "Gradients: nT": ("gossip", "gradients", 1.0, "gradients: nT"),
    "Communications: nT / 2": ("gossip", "exchanges", 0.5, "communications: n T rate / 2, rate 1"),
    "Twice the rate: nT": ("gossip-x2", "exchanges", 1.0, "communications: n T rate / 2, rate 2"),
}


def counted(run, algorithm: str, metric: str, per_worker: float) -> tuple[np.ndarray, np.ndarray]:
    """Return the measured counts and their expectations, both of shape ``(seeds, evaluations)``."""
    return run.metric(algorithm, metric), 16 * per_worker * run.metric(algorithm, "time_s")


def draw(runs):
    title = "The numbers of gradients and communications match their expectations"
    note = (
        "Ring of 16 workers. Each line shows one seed's count minus its expectation. The shaded band is 4 standard deviations "
        "of a Poisson count."
    )
    with canvas(title, columns=3, note=note) as (figure, (row,)):
        for axes, (title, (*what, _)) in zip(row, COUNTS.items(), strict=True):
            taken, expected = counted(runs[RING], *what)
            band = 4 * np.sqrt(expected[0])
            axes.fill_between(expected[0], -band, band, color=GRAY, alpha=0.18, linewidth=0)
            axes.plot(expected.T, (taken - expected).T, color=BLUE, linewidth=1)
            axes.set(title=title, xlabel="expected count")
        row[0].set_ylabel("measured count - expected count")
    return figure


def claims(runs):
    source = "expected counts (not checked, high confidence; derived from the Poisson clocks)"
    checked = Claims("A2CiD2", origin="paper", source=source, tag="not checked", tier="convex")
    for *what, text in COUNTS.values():
        total, mean = (count[:, -1].sum() for count in counted(runs[RING], *what))
        checked.check(
            "C10",
            f"Deviation of the count over all seeds from its expectation ({text}), in Poisson standard deviations",
            (-4.0, 4.0),
            (total - mean) / np.sqrt(mean),
            note=f"{total:.0f} counted, {mean:.0f} expected",
        )
    return checked
