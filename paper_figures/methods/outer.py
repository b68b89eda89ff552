"""Methods of 2025 and 2026: asynchronous, partial, compressed and gossiped outer steps against DiLoCo at equal gradients."""

from decentral.plotting.canvas import canvas
from decentral.plotting.style import styles, with_marker
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import curves, seeds, ticks
from paper_figures._lib.runs import Experiment
from paper_figures.methods._comparisons import compare

OUTER = Experiment("methods/outer")
EXPERIMENTS = (OUTER,)
PANELS = {
    "Asynchronous server": ("diloco", "async-nesterov", "delayed-nesterov", "look-ahead"),
    "Smaller messages": ("diloco", "streaming-diloco", "sparse-loco", "all-reduce", "demo"),
    "Gossip, and Muon as inner optimizer": ("diloco", "noloco", "gasloc", "muloco"),
}
AS_GOOD, BETTER = 1.1, 1.0
LOSSES = (  # The method, its baseline, the largest accepted ratio of their losses, and the source.
    ("delayed-nesterov", "async-nesterov", BETTER, "2401.09135"),
    ("delayed-nesterov", "diloco", AS_GOOD, "2401.09135"),
    ("look-ahead", "async-nesterov", BETTER, "Ajanthan et al. 2025, abstract"),
    ("streaming-diloco", "diloco", AS_GOOD, "2501.18512"),
    ("sparse-loco", "diloco", BETTER, "2508.15706, abstract"),
    ("demo", "all-reduce", AS_GOOD, "2411.19870, summaries"),
    ("noloco", "diloco", AS_GOOD, "2506.10911, summaries"),
    ("gasloc", "diloco", AS_GOOD, "2606.11081, abstract"),
    ("muloco", "diloco", BETTER, "2505.23725, the authors' README"),
)
CAUSES = {
    "Bytes of a message of sparse-loco": (
        "Our expectation: the authors' quantizer also sends the value of each level for every tensor, and these tensors are tiny."
    ),
    "loss of demo": (
        "Our setting: the ratio is in the accepted range, but tuning selects the largest b2 of the grid (0.9999) for the "
        "baseline's Adam."
    ),
    "loss of look-ahead": "Our setting: once its momentum is tuned, the baseline is within the variation over six seeds.",
    "loss of sparse-loco": (
        "Probably our setting: the model is tiny, and the run has only 60 outer steps, at whose end the loss is still falling."
    ),
    "delayed-nesterov over that of async-nesterov": (
        "Our setting: tuning gives both methods little or no outer momentum, which is what the delayed update is meant to repair."
    ),
}


def draw(runs):
    run = runs[OUTER]
    note = (
        "Transformer of 3,704 parameters on a Markov language, 4 workers of unequal speeds, 8 local steps. Each method has "
        f"the best of 32 settings of its learning rates and momentum. Mean of {seeds(run)} seeds with 95 % intervals."
    )
    with canvas("DiLoCo and its relatives at equal gradients", columns=3, note=note) as (figure, (row,)):
        for axes, (title, names) in zip(row, PANELS.items(), strict=True):
            lines = {name: with_marker(style) for name, style in styles(names).items()}
            curves(axes, run, "loss", lines, against="gradients", band="interval", markevery=0.15)
            axes.set(title=title, ylabel="loss", yscale="log", ylim=(0.65, 2.8))
            ticks(axes, y=(0.7, 1, 1.5, 2))
            axes.legend(loc="upper right")
    return figure


def claims(runs):
    run = runs[OUTER]
    checked = Claims("Methods of 2025 and 2026", CAUSES, origin="paper", tag="read", tier="toy network")
    for name, baseline, at_most, source in LOSSES:
        text = f"At equal gradients, final loss of {name} over that of {baseline}"
        compare(checked, "N1", run, name, baseline, at_most=at_most, statement=text, source=source)
    exact = {"origin": "ours", "source": "the settings of the run", "tag": "derived", "tier": "exact"}
    size = {name: entry["message_bytes"] for name, entry in run.summary["algorithms"].items()}
    for name, most in (("streaming-diloco", 0.13), ("sparse-loco", 0.03), ("demo", 0.06)):
        text = f"Bytes of a message of {name} over those of the model"
        checked.check("N2", text, (None, most), size[name] / size["diloco"], **exact)
    return checked
