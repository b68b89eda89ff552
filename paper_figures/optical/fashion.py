"""Optical DFA: the published network with a simulated OPU, against digital DFA and a shallow control, on Fashion-MNIST."""

from decentral.plotting.canvas import canvas
from paper_figures._lib.claims import Claims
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

FASHION = Experiment(
    "optical/dfa_fashion", stored=("time_s", "epochs", "validation_loss", "validation_accuracy")
)
EXPERIMENTS = (FASHION,)


def draw(runs):
    run = runs[FASHION]
    lines = method_lines(run, {"dfa": "Digital DFA", "shallow": "Last layer only"})
    note = (
        "A 784-1024-1024-10 tanh network on Fashion-MNIST, with Adam and batch size 256. The simulated OPU takes errors that "
        f"are ternarized at 0.1, and has binary mirrors and an 8-bit camera. Means of {seeds(run)} seeds with 95 % intervals, "
        f"paired by seed on the right. Learning rates are tuned on held-out training images: {tuned_rates(run, lines)}."
    )
    with canvas("", columns=2, panel=(4.4, 3.2), note=note) as (figure, ((axes, paired_axes),)):
        curves(axes, run, percent_correct, lines, against="epochs", band="interval", linewidth=1.4)
        axes.set_ylabel("test accuracy (%)")
        zoom(axes, first=2)
        gains = {
            name: 100 * above(run, name, "shallow", "validation_accuracy") for name in ("optical_dfa", "dfa")
        }
        differences(paired_axes, gains, lines)
        paired_axes.set_xlabel("final accuracy minus the last layer's alone (points)")
        legend_above(axes, "Optical against digital direct feedback alignment on Fashion-MNIST")
    return figure


CAUSES = {
    "of dfa minus that of optical_dfa": (
        "Our setting: at a constant learning rate, the final accuracy varies too much for three seeds to exclude a gap of 0."
    ),
}


def claims(runs):
    run = runs[FASHION]
    source = "95.8 % optical against 97.7 % digital on MNIST; the accepted range is ours"
    checked = Claims("Optical", CAUSES, origin="paper", source=source, tag="not checked", tier="real data")
    for first, second, accepted, origin in (
        ("dfa", "optical_dfa", (0.0, 3.0), "paper"),
        ("optical_dfa", "shallow", (0.0, None), "ours"),
        ("dfa", "shallow", (0.0, None), "ours"),
    ):
        statement = f"Fashion-MNIST: test accuracy of {first} minus that of {second} (points)"
        difference = 100 * above(run, first, second, "validation_accuracy")
        on_edge = edge_of_tuning(run, first, second)
        checked.check("T13", statement, accepted, difference, origin=origin, undecided=on_edge)
    return checked
