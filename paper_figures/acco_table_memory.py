"""ACCO, table 1: memory of a replica of 7.5e9 parameters in ten data-parallel methods, and what the number of workers does."""

import numpy as np

from decentral.analysis.claims import Claims
from decentral.analysis.plots import BLUE, BROWN, GREY, INK, ORANGE, PURPLE, SKY
from decentral.experiment.figures import GUIDE, bars, canvas, near, ticks

EXPERIMENTS = ()
PARAMETERS, WORKERS, OPTIMIZER = 7.5e9, 64, 12
METHODS = {
    "ZeRO-3": (2, 0, 2 + 2 + OPTIMIZER),
    "ZeRO-2": (16, 2, 2 + OPTIMIZER),
    "ZeRO-1": (31, 2 + 2, OPTIMIZER),
    # a buffer for the collective, beside the gradients that are taken meanwhile
    **dict.fromkeys(("ACCO", "DPU", "WP"), (46, 2 + 2 + 2, OPTIMIZER)),
    "DDP": (120, 2 + 2 + OPTIMIZER, 0),
    # the last common parameters, and the outer momentum
    **dict.fromkeys(("SlowMo", "DiLoCo"), (150, 2 + 2 + 4 + OPTIMIZER, 0)),
    # SlowMo's, and the two vectors of an outer step that is one behind
    "CO2": (180, 2 + 2 + 8 + OPTIMIZER, 0),
}
"""Method -> published GB; bytes of a parameter on every worker, and bytes that are cut among the workers. In bf16: 2 for it, 2
for its gradient, and what the method adds (what that is for is derived from the table's totals)."""
SHOWN = {"DDP": GREY, "ACCO": ORANGE, "ZeRO-1": BLUE, "ZeRO-2": PURPLE, "ZeRO-3": BROWN}


def gigabytes(method: str, n=WORKERS):
    _, whole, cut = METHODS[method]
    return PARAMETERS * (whole + cut / n) / 1e9


def draw(runs):
    note = (
        "7.5e9 parameters; bf16 parameters and gradients, 12 bytes of optimizer for each parameter (Adam's moments and a copy "
        "of the parameters, in float32); no activations. ACCO, DPU and WP keep a buffer for the collective beside ZeRO-1's "
        "2 + 2 + 12 / n bytes. Pale: cut among the workers. Diamonds: the paper's table 1. Dashed: 80 GB, an A100."
    )
    title = "What each worker keeps in memory"
    with canvas(title, columns=2, panel=(4.9, 3.5), note=note) as (figure, ((left, right),)):
        names, total = [*METHODS], [gigabytes(method) for method in METHODS]
        bars(left, names, total, [SKY], [f"  {value:.1f}" for value in total], room=0.15)
        left.barh(names, [gigabytes(method, np.inf) for method in METHODS], 0.7, color=BLUE)
        left.plot([listed for listed, *_ in METHODS.values()], names, "D", color=INK, markersize=4)
        left.set(xlabel="GB per worker", title=f"{WORKERS} workers")
        n = np.geomspace(1, 1024, 200)
        for method, colour in SHOWN.items():
            right.plot(n, gigabytes(method, n), color=colour, label=method)
        right.axhline(80, **GUIDE)
        right.set(xscale="log", xlabel="workers n", ylabel="GB per worker", title="More workers")
        ticks(right, (1, 8, 64, 512))
        right.legend(ncols=2, loc="right", bbox_to_anchor=(1, 0.73))
    return figure


def claims(runs):
    checked = Claims("ACCO", source="table 1", tag="read", tier="exact")
    for method, (listed, *_) in METHODS.items():
        statement = f"Memory of a worker, {method}, 64 workers, 7.5e9 parameters, is {listed} GB"
        checked.check("A7", statement, near(listed, 1), gigabytes(method), note="GB")
    return checked
