"""A2CiD2 by source of disagreement: a large gain for heterogeneity, none for white noise, and a
clear one with momentum.
"""

from functools import cache

import numpy as np

from decentral import A2CiD2, Environment, Gossip
from decentral.analysis.statistics import paired
from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import styles
from decentral.topology import named
from paper_figures._lib.claims import Claims, near
from paper_figures._lib.helpers import ticks
from paper_figures._lib.moments import stationary_consensus
from paper_figures._lib.runs import Experiment

SIZES = (16, 64)
EXACT_SIZES = (8, 16, 32, 64)
SOURCES = {
    "persistent": (
        "Persistent heterogeneity",
        ("problem.heterogeneity=100.0", "problem.noise=0.0"),
    ),
    "white": ("White noise", ()),
    "momentum": ("White noise, momentum 0.9", ("algorithm.optimizer.momentum=0.9",)),
}
CASES = {
    (source, n): Experiment(
        "a2cid2/sources", (*overrides, f"topology.n={n}"), folder=f"a2cid2-sources-{source}-{n}"
    )
    for source, (_, overrides) in SOURCES.items()
    for n in SIZES
}
EXPERIMENTS = tuple(CASES.values())
METHODS = {  # Name -> algorithm, exchanges per gradient, label, marker.
    "gossip": (Gossip, 1.0, "Gossip", "o"),
    "gossip-x2": (Gossip, 2.0, "Gossip, twice the exchanges", "^"),
    "a2cid2": (A2CiD2, 1.0, "A2CiD2", "s"),
}


@cache
def exact(source: str, n: int, name: str) -> float:
    """Return the exact stationary consensus distance per coordinate, for a learning rate and a
    perturbation of size 1.
    """
    algorithm, rate, *_ = METHODS[name]
    environment = Environment(named("ring", n=n, rate=rate))
    optimizer = {
        "kind": "sgd",
        "learning_rate": 1.0,
        "momentum": 0.9 if source == "momentum" else 0.0,
    }
    kind = "persistent" if source == "persistent" else "white"
    return stationary_consensus(
        algorithm(optimizer=optimizer).resolve(None, environment), environment.topology, kind
    )


def simulated(runs, source: str, n: int, name: str) -> np.ndarray:
    """Return each seed's mean consensus distance per coordinate over the second half of the run.

    The result is in units of (learning rate x size of the perturbation)^2.
    """
    consensus = runs[CASES[source, n]].metric(name, "consensus_distance")
    return consensus[:, consensus.shape[1] // 2 :].mean(1) / 50 / (1e-6 * 100.0) ** 2


def draw(runs):
    line_styles = styles(("gossip", "a2cid2"))
    note = (
        "Mean of E(x_i - mean)^2 per coordinate on a ring, for an objective without curvature. "
        "Lines are exact second moments, computed from the algorithms' update rules. Markers are "
        "simulated means over the seeds and over the second half of 4,000 time units. Their 95 % "
        "intervals are drawn, but may be smaller than the markers."
    )
    with canvas("A2CiD2 on a ring, by source of disagreement", columns=3, note=note) as (
        figure,
        (row,),
    ):
        for axes, (source, (title, _)) in zip(row, SOURCES.items(), strict=True):
            for name, (_, rate, label, marker) in METHODS.items():
                style = {"color": line_styles[name.removesuffix("-x2")]["color"]}
                values = [exact(source, n, name) for n in EXACT_SIZES]
                axes.plot(
                    EXACT_SIZES,
                    values,
                    linewidth=1.2,
                    linestyle="--" if rate == 2 else "-",
                    **style,
                )
                found = np.array([simulated(runs, source, n, name) for n in SIZES]).T
                curve(axes, SIZES, found, "bars", marker=marker, linestyle="", label=label, **style)
            factor = exact(source, 64, "gossip") / exact(source, 64, "a2cid2")
            text = f"gossip / A2CiD2 at n = 64: {factor:.3g}"
            axes.text(0.97, 0.03, text, transform=axes.transAxes, ha="right", fontsize=8)
            axes.set(title=title, xlabel="workers n", xscale="log", yscale="log")
            ticks(axes, EXACT_SIZES)
        row[0].set_ylabel(r"consensus distance / (lr $\times$ perturbation)$^2$")
        row[0].legend(loc="upper left")
    return figure


def claims(runs):
    checked = Claims("A2CiD2", origin="ours", tag="not checked")
    computed = "values computed independently"
    prop = f"Prop. 3.6: the zeta² term scales with chi (not checked, high confidence); {computed}"
    table = f"Table 1: sigma² is not multiplied by chi (not checked, medium confidence); {computed}"
    own = f"analog of the consensus figure; {computed}"
    what = "stationary consensus distance of gossip over that of A2CiD2, ring of"

    def gain(source, n):
        return exact(source, n, "gossip") / exact(source, n, "a2cid2")

    def simulated_gain(source, n):
        return paired(*(simulated(runs, source, n, name) for name in ("gossip", "a2cid2")))

    for n, value in zip(EXACT_SIZES, (1.74, 4.33, 14.2, 52.2), strict=True):
        text = f"Persistent heterogeneity: {what} {n}, is {value:g}"
        accepted = near(value, share=0.005)
        checked.check("C3", text, accepted, gain("persistent", n), source=prop, tier="exact")
    for n in SIZES:
        text = f"Persistent heterogeneity: simulated {what} {n}, is within 10 % of the exact ratio"
        accepted = near(gain("persistent", n), share=0.1)
        checked.check(
            "C3", text, accepted, simulated_gain("persistent", n), source=prop, tier="convex"
        )
    white, momentum = (
        "A2CiD2 does not help against white noise",
        "A2CiD2 helps against white noise with momentum 0.9",
    )
    for id, source, n, text, accepted, known in (
        ("C4", "white", 16, white, (1.0, 1.25), {"source": table}),
        ("C4", "white", 64, white, (1.0, 1.25), {"source": table}),
        ("C5", "momentum", 16, momentum, (1.7, 2.8), {"source": own, "tag": "derived"}),
        ("C5", "momentum", 64, momentum, (3.0, 6.0), {"source": own, "tag": "derived"}),
    ):
        checked.check(id, f"{text}: {what} {n}", accepted, gain(source, n), tier="exact", **known)
        text = f"{text}: simulated {what} {n}"
        checked.check(id, text, accepted, simulated_gain(source, n), tier="convex", **known)
    return checked
