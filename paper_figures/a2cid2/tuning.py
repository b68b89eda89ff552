"""A2CiD2, gradient-based tuning: the distance of the theoretical eta and alpha_tilde from their optimal values."""

import dataclasses
from functools import cache

import jax
import numpy as np
from scipy.optimize import minimize

from decentral import A2CiD2, Environment, Poisson, Record
from decentral.plotting.canvas import canvas
from decentral.plotting.style import BLUE, INK, RED
from decentral.problem import quadratic
from decentral.topology import named
from paper_figures._lib.claims import Claims, near
from paper_figures._lib.gradient_tuning import tune_by_gradient
from paper_figures._lib.helpers import GUIDE, ticks
from paper_figures._lib.moments import second_moment_decay

EXPERIMENTS = ()
RINGS = {  # Workers -> color, gain of the optimal decay rate (measured in a prototype), and seconds for a decay by e^-7.
    8: (BLUE, 0.014, 20.0),
    16: (RED, 0.039, 40.0),
}
WRONG = 4.0
"""The factor by which the theoretical eta is multiplied, and alpha_tilde divided, to obtain the starting point of tuning."""


@cache
def theory(n: int) -> A2CiD2:
    unused = {"kind": "sgd", "learning_rate": 1.0}
    return A2CiD2(optimizer=unused).resolve(None, Environment(named("ring", n=n)))


@cache
def decay(n: int, **values: float) -> float:
    """Return the exact decay rate of the expected consensus distance without gradients.

    ``values`` replace the theoretical eta and alpha_tilde.
    """
    algorithm = dataclasses.replace(theory(n), **values)
    return second_moment_decay(algorithm, Environment(named("ring", n=n)).topology).rate


@cache
def best(n: int) -> dict[str, float]:
    """Return the eta and alpha_tilde that maximize the exact decay rate."""

    def values(logs):
        eta, alpha_tilde = np.exp(logs)
        return {"eta": float(theory(n).eta * eta), "alpha_tilde": float(theory(n).alpha_tilde * alpha_tilde)}

    precision = {"xatol": 1e-4, "fatol": 1e-8}
    found = minimize(lambda logs: -decay(n, **values(logs)), [0, 0], method="Nelder-Mead", options=precision)
    return values(found.x)


@cache
def tuned(n: int, smoke: bool) -> list[dict[str, float]]:
    """Return eta and alpha_tilde at each step of gradient-based tuning, followed by the selected values.

    Tuning minimizes the final consensus distance on sampled events.
    """
    own = theory(n)
    found = tune_by_gradient(
        quadratic(
            n=n, d=20, structure="scalar", heterogeneity=0.0, initial="per_worker", seed=0, dtype="float32"
        ),
        named("ring", n=n),
        dataclasses.replace(own, eta=WRONG * own.eta, alpha_tilde=own.alpha_tilde / WRONG),
        Poisson(gradients_per_s=0.0),
        tune=("eta", "alpha_tilde"),
        stop=RINGS[n][-1],
        seeds=2 if smoke else 32,
        steps=5 if smoke else 200,
        record=Record(count=1, evaluate=False),
        metric="consensus_distance",
    )
    steps = zip(*(found.history[name].tolist() for name in ("eta", "alpha_tilde")), strict=True)
    return [*({"eta": eta, "alpha_tilde": alpha_tilde} for eta, alpha_tilde in steps), dict(found.values)]


def draw(runs):
    note = (
        "Gossip on a ring without gradient steps. Tuning follows the exact gradient of the consensus distance, differentiated "
        "through all events of 32 seeds. The decay rate of each iterate is computed exactly. The colored dashed lines mark "
        "the optimum."
    )
    title = "A2CiD2: theoretical step sizes and those found by gradient-based tuning"
    with canvas(title, columns=2, panel=(4.2, 3.5), note=note) as (figure, ((worth, trajectory),)):
        for n, (color, *_) in RINGS.items():
            steps = tuned(n, runs.smoke)
            rates = [decay(n, **values) / decay(n) for values in steps[:-1:10]]
            worth.plot(10 * np.arange(len(rates)), rates, color=color, label=f"ring of {n}")
            worth.axhline(decay(n, **best(n)) / decay(n), **GUIDE | {"color": color})
            for values, line in ((steps[:-1], "-"), (steps[:1], "."), (steps[-1:], "o"), ([best(n)], "x")):
                over = [[value / getattr(theory(n), name) for name, value in one.items()] for one in values]
                trajectory.plot(*np.transpose(over), line, color=color)
        worth.axhline(1, **GUIDE)
        worth.set(title="Decay rate", xlabel="tuning step", ylabel="exact decay rate / theoretical")
        worth.legend(loc="lower right")
        trajectory.plot(1, 1, "+", color="black")
        trajectory.set(title="Tuning trajectory", xscale="log", yscale="log")
        trajectory.set(xlabel="eta / theoretical eta", ylabel="alpha_tilde / theoretical")
        ticks(trajectory, (0.5, 1, 2, 4, 8), (0.25, 0.5, 1))
        for marker, label in {".": "start", "o": "tuned", "x": "optimum", "+": "theory"}.items():
            trajectory.plot([], [], marker, color=INK, label=label)
        trajectory.legend(loc="lower left")
    return figure


def claims(runs):
    checked = Claims("A2CiD2", origin="ours", tag="derived")
    for n, (_, listed, _) in RINGS.items():
        checked.check(
            "C11",
            f"The best eta and alpha_tilde raise the consensus rate by {listed:.1%} over the theory's, ring of {n}: gain",
            near(listed, 1e-3),
            decay(n, **best(n)) / decay(n) - 1,
            source="measured in a prototype; the theory's values (Prop. 3.6) were not checked against the paper",
            tier="exact",
        )
        start, *_, chosen = tuned(n, runs.smoke)
        checked.check(
            "C12",
            f"Starting from {WRONG:g} eta and alpha_tilde / {WRONG:g}, gradient-based tuning on 32 seeds reaches "
            f"at least 95 % of the theory's consensus rate, ring of {n}: ratio",
            (0.95, None),
            decay(n, **chosen) / decay(n),
            source="the equations: the gradient is exact, the events are a sample",
            tier="convex",
            note=f"at the start {decay(n, **start) / decay(n):.2f}",
        )
    with jax.enable_x64(True):
        tuning = tune_by_gradient(
            quadratic(n=16, d=10, heterogeneity=1.0, dtype="float64"),
            named("ring", n=16),
            A2CiD2(),
            tune=("optimizer.learning_rate", "eta", "alpha_tilde"),
            stop=20.0 if runs.smoke else 200.0,
            steps=1,
            record=Record(count=1, evaluate=False),
            metric="distance_to_optimum",
        )
    checked.check(
        "C13",
        "The gradient of a run on a ring of 16 with respect to learning rate, eta and alpha_tilde matches finite differences of "
        "fourth order, in float64: relative difference",
        (None, 1e-8),
        tuning.gradient_error,
        source="nine digits in a prototype over 4,812 events",
        tier="convex",
        note=f"{tuning.events} events",
    )
    return checked
