"""DADAO, convergence theorem: the exact decay rate of E||X - X*||^2 compared with the guaranteed rate in 36 cases."""

from functools import cache

import numpy as np

from decentral import DADAO, Environment, Poisson
from decentral.plotting.canvas import canvas
from decentral.plotting.style import BLUE, PURPLE, RED, YELLOW
from decentral.topology import named
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import GUIDE, legend_above
from paper_figures._lib.moments import second_moment_decay

EXPERIMENTS = ()
N, KAPPAS = 6, (2.0, 10.0, 100.0)
GRAPHS = {
    "complete": ("o", YELLOW),
    "path": ("s", RED),
    "star": ("D", BLUE),
    "ring": ("^", PURPLE),
}
SPREADS = {
    "all µ": lambda kappa: np.ones(N),
    "all L": lambda kappa: np.full(N, kappa),
    "evenly spread": lambda kappa: np.linspace(1.0, kappa, N),
}


@cache
def ratio(kind: str, kappa: float, spread: str) -> float:
    """Return the exact decay rate of E||X - X*||^2 divided by the theorem's rate s / 8, where s = sqrt(mu / (2 L)).

    The problem has mu = 1, L = kappa and d = 1.
    """
    topology = named(kind, n=N)
    environment = Poisson().environment(topology, DADAO().requirements(Environment(topology)))
    algorithm = DADAO(mu=1.0, L=kappa).resolve(None, environment)
    decay = second_moment_decay(algorithm, environment.topology, SPREADS[spread](kappa))
    assert np.linalg.eigvalsh(decay.slowest)[0] > -1e-8, "the slowest mode is a covariance"
    return decay.rate / (np.sqrt(1 / (2 * kappa)) / 8)


def draw(runs):
    note = "Exact second moments, computed from the update rules in float64, for n = 6, d = 1, mu = 1 and L = kappa."
    title = "DADAO converges at least as fast as its theorem guarantees"
    with canvas("", columns=3, panel=(3.1, 3.0), note=note) as (figure, (row,)):
        for axes, spread in zip(row, SPREADS, strict=True):
            for place, (kind, (marker, color)) in enumerate(GRAPHS.items()):
                ratios = [ratio(kind, kappa, spread) for kappa in KAPPAS]
                axes.plot(np.arange(3) + 0.12 * (place - 1.5), ratios, marker, color=color, label=kind)
            axes.axhline(1.0, label="the theorem", **GUIDE)
            axes.set(title=f"Curvatures {spread}", xlabel=r"condition number $\kappa$", ylim=(0.9, 2.1))
            axes.set(xlim=(-0.5, 2.5), xticks=range(3), xticklabels=[f"{kappa:g}" for kappa in KAPPAS])
        row[0].set_ylabel("exact rate / theorem's rate")
        legend_above(row[0], title, 5)
    return figure


def claims(runs):
    found = [ratio(kind, kappa, spread) for kind in GRAPHS for kappa in KAPPAS for spread in SPREADS]
    theorem = "convergence theorem (not checked, high confidence; eta = s/8 read in the code)"
    checked = Claims("DADAO", origin="ours", source="computed independently", tag="derived", tier="exact")
    text = "E||X - X*||² decays at least as exp(-t s/8): smallest of 36 exact rates over s/8"
    checked.check("B1", text, (1.0, None), min(found), source=theorem, tag="not checked", origin="paper")
    text = "The theorem's rate is tight within a factor of 2: largest of 36 exact rates over s/8"
    checked.check("B1", text, (1.0, 2.0), max(found))
    checked.check("B1", "The smallest of 36 exact rates over s/8 is 1.470", (1.469, 1.471), min(found))
    checked.check("B1", "The largest of 36 exact rates over s/8 is 1.996", (1.995, 1.997), max(found))
    return checked
