"""PETRA, tables 2 and 3: the accuracy, time and memory of a narrow RevNet-18 on Fashion-MNIST, against backpropagation."""

from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import above, edge_of_tuning, final
from paper_figures._lib.runs import Experiment

FASHION = Experiment("petra/fashion", stored=("time_s", "epochs", "validation_loss", "validation_accuracy"))
EXPERIMENTS = (FASHION,)

CAUSES = {}


def claims(runs):
    run = runs[FASHION]
    source = "table 2, whose largest gap on CIFAR-10 is 0.7 points"
    checked = Claims("PETRA", CAUSES, origin="paper", source=source, tag="read", tier="real data")
    statement = "RevNet-18: test accuracy of PETRA minus that of backpropagation (points)"
    difference = 100 * above(run, "petra", "backpropagation", "validation_accuracy")
    checked.check("P6", statement, (-0.7, None), difference, undecided=edge_of_tuning(run, *run.algorithms))
    speedup = final(run, "backpropagation", "time_s")[0] / final(run, "petra", "time_s")[0]
    statement = "On 10 stages: time of backpropagation over that of PETRA for the same epochs"
    checked.check("P6", statement, (9.0, 10.0), speedup, source="table 1", tier="exact")
    return checked
