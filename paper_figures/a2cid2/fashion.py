"""A2CiD2, tables of accuracies and figure of losses: rings of 16, 32 and 64 workers on Fashion-MNIST."""

import numpy as np

from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import above, edge_of_tuning
from paper_figures._lib.runs import Experiment

STORED = ("time_s", "epochs", "validation_loss", "validation_accuracy")
RINGS = {
    n: Experiment("a2cid2/fashion", (f"topology.n={n}",), f"a2cid2-fashion-{n}", stored=STORED)
    for n in (16, 32, 64)
}
EXPERIMENTS = tuple(RINGS.values())
SMOKE_EXPERIMENTS = (RINGS[16],)


def ring(runs, n: int):
    """Return the run on ``n`` workers. A smoke test has only the smallest."""
    return runs[RINGS[16 if runs.smoke else n]]


def points(run, first: str, second: str) -> np.ndarray:
    """Return the difference of two final test accuracies in percentage points, for each seed."""
    return 100 * above(run, first, second, "validation_accuracy")


CAUSES = {}


def claims(runs):
    source = "tables for CIFAR-10 and ImageNet; the accepted range is ours"
    checked = Claims("A2CiD2", CAUSES, origin="paper", source=source, tag="not checked", tier="real data")
    largest = ring(runs, 64)
    for label, first, second, accepted in (
        ("C7", "a2cid2", "gossip", (0.0, None)),
        ("C7", "gossip-2", "gossip", (0.0, None)),
        ("C7", "all-reduce", "a2cid2", (0.0, None)),
        ("C6", "a2cid2", "gossip-2", (-0.2, 0.2)),
    ):
        statement = f"Ring of 64: test accuracy of {first} minus that of {second} (points)"
        on_edge = edge_of_tuning(largest, first, second)
        checked.check(label, statement, accepted, points(largest, first, second), undecided=on_edge)
    statement = "Ring of 64: test loss of gossip minus that of a2cid2"
    checked.check("C7", statement, (0.0, None), above(largest, "gossip", "a2cid2", "validation_loss"))
    growth = points(largest, "a2cid2", "gossip") - points(ring(runs, 16), "a2cid2", "gossip")
    checked.check("C7", "The gain of A2CiD2 is larger on 64 workers than on 16 (points)", (0.0, None), growth)
    return checked
