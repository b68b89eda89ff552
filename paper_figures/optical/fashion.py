"""Optical DFA: the published network with a simulated OPU, against digital DFA and a shallow control, on Fashion-MNIST."""

from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import above, edge_of_tuning
from paper_figures._lib.runs import Experiment

FASHION = Experiment(
    "optical/dfa_fashion", stored=("time_s", "epochs", "validation_loss", "validation_accuracy")
)
EXPERIMENTS = (FASHION,)

CAUSES = {}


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
