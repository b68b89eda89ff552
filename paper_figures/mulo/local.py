"""MuLO (µLO) as the local optimizer of gossip, local SGD and ACCO, compared with tuned Adam and µAdam by samples and time."""

from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import GRAY, INK, SILVER
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import above, color_of, curves, dots, final, seeds, series
from paper_figures._lib.runs import Experiment

LEARNED, MUP, STANDARD = (Experiment(f"mulo/local_{name}") for name in ("learned", "mup", "standard"))
FREE = Experiment("mulo/local_learned", ("cluster.compute.flops=1e12",), folder="mulo-local_learned-free")
"""An experiment whose gradients are so expensive that the cost of the learned optimizer's step is negligible."""
EXPERIMENTS = (LEARNED, FREE, MUP, STANDARD)
METHODS = {  # Name -> label, color. A smoke test uses the first two.
    "single": ("one worker", INK),
    "gossip": ("Gossip", color_of("gossip")),
    "local-sgd": ("Local SGD, 5 steps", color_of("local-sgd")),
    "acco": ("ACCO", color_of("acco")),
}
DASHED = ("local-sgd", "acco")
"""The methods whose curves would otherwise hide another one."""
OPTIMIZERS = (  # Label, experiment without and with the cost of the optimizer's step, color, marker, line style.
    ("µLO (our weights)", FREE, LEARNED, color_of("mulo"), "o", "-"),
    ("µAdam, tuned", MUP, MUP, GRAY, "s", "--"),
    ("Adam, tuned", STANDARD, STANDARD, SILVER, "^", ":"),
)


def draw(runs):
    run, charged, adam = runs[FREE], runs[LEARNED], runs[MUP]
    methods = list(METHODS.items())[: 2 if runs.smoke else None]
    note = (
        "An MLP with three hidden layers of 64 units learns a teacher's eight classes on a ring of four workers with batch "
        f"size 16, from {run.metric('gossip', 'samples')[0, -1]:,.0f} samples in total. Training loss of the averaged model "
        f"over {seeds(run)} seeds, whose range and values are shown by bands and small markers. The single worker is an "
        "all-reduce of the same four gradients at every step. µLO is used as it was meta-trained, for one worker with batch "
        "size 64. Each Adam uses the best of five learning rates for its method, chosen on a separate seed. Left and middle: "
        "the cost of the learned step is negligible. ACCO makes half as many updates, of 128 samples each, and the gray line "
        "makes equally large updates without delay. Right: a simulated A100 in float32 with instant links. A learned step is "
        "charged to the worker that computes it, whereas Adam's step is included in the gradient time."
    )
    if not runs.smoke:
        gathered = charged.metric("acco", "samples")[0, -1] / charged.metric("acco", "updates")[0, -1]
        note += (
            f" ACCO never waits, so the slow steps make it accumulate {gathered:,.0f} samples per update. Its final loss "
            f"is {final(charged, 'acco', 'loss').mean():.2f}."
        )
    title = "A learned optimizer reaches a similar loss on one or four workers, but its steps are slow"
    with canvas(title, columns=3, panel=(4.2, 3.6), note=note) as (figure, ((left, middle, right),)):
        large = {} if runs.smoke else {"large": series("one worker, batches of 128", SILVER)}
        line_styles = large | {
            method: series(*style, "--" if method in DASHED else "-") for method, style in methods
        }
        curves(left, run, "loss", line_styles, against="samples")
        # The time of one gradient on one of the four workers that share an Adam step.
        gradient_s = 4 * adam.metric("single", "time_s")[0, -1] / adam.metric("single", "gradients")[0, -1]
        for shift, (text, free, paid, color, marker, line) in enumerate(OPTIMIZERS):
            for place, (method, _) in enumerate(methods):
                x, label = place + 0.2 * (shift - 1), "" if place else text
                dots(middle, x, final(runs[free], method, "loss"), marker, color=color, label=label)
            for method, (name, color) in methods[:2]:
                time, loss = runs[paid].metric(method, "time_s"), runs[paid].metric(method, "loss")
                style = series(f"{text}, {name}", color, line, marker, markersize=3.5)
                curve(right, time[:, 1:] / gradient_s, loss[:, 1:], None, **style)
        left.set(ylabel="training loss", title="µLO")
        middle.set_xticks(range(len(methods)), [text.split(",")[0] for _, (text, _) in methods])
        middle.set(ylabel="final training loss", title="At equal samples")
        middle.margins(0.1, 0.25)
        right.set(xscale="log", xlabel="simulated time (gradient times)", title="With the optimizer's cost")
        right.set_ylim(top=2.8)  # Leave space for the legend.
        left.legend(fontsize=8)
        middle.legend(fontsize=8, loc="upper center", ncols=3, columnspacing=0.8, handletextpad=0.2)
        right.legend(fontsize=8)
    return figure


CAUSES = {
    "learned steps are charged": (
        "Our setting: a step of the learned optimizer costs as much as about 24 of these small gradients, so ACCO makes only "
        "17 updates."
    ),
}


def claims(runs):
    source = "our expectation before the first run"
    checked = Claims("µLO", CAUSES, origin="ours", source=source, tag="derived", tier="toy network")
    for method, single, text in (
        ("gossip", "single", "gossip"),
        ("local-sgd", "single", "local SGD with 5 local steps"),
        ("acco", "large", "ACCO (against as many updates of as many samples)"),
    )[: 1 if runs.smoke else None]:
        statement = f"µLO as local optimizer, 4 workers, {text}: loss minus that of one worker after equally many samples"
        checked.check("U9", statement, (None, 0.1), above(runs[FREE], method, single))
    if not runs.smoke:
        run = runs[LEARNED]
        text = "µLO in ACCO, 4 workers, when learned steps are charged their compute time: loss minus that of one worker"
        note = f"{run.metric('acco', 'updates')[0, -1]:.0f} updates"
        checked.check("U9", text, (None, 0.1), above(run, "acco", "large"), note=note)
    return checked
