"""MuLO (µLO), an extension of the paper: meta-training with stale gradients compared with synchronous meta-training."""

import numpy as np

from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import BLUE, GRAY, INK, RED
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import above, color_of, curves, legend_above, seeds, series
from paper_figures._lib.runs import Experiment

SPEC, TRAINED_AT = "mulo/stale", 8  # workers
STALE = {n: Experiment(SPEC, (f"topology.n={n}",), folder=f"mulo-stale-{n}") for n in (4, 8, 16)}
SYNCHRONOUS = Experiment(
    SPEC,
    ("protocol.kind=all_reduce", "problem.batch_size=8", "stop.gradients=1600"),
    folder="mulo-stale-synchronous",
)
EXPERIMENTS = (*STALE.values(), SYNCHRONOUS)
SMOKE_EXPERIMENTS = (STALE[TRAINED_AT], SYNCHRONOUS)
OPTIMIZERS = {
    "stale": series("meta-trained on stale gradients", RED, marker="o"),
    "sync": series("meta-trained synchronously", BLUE, marker="D"),
    "alone": series("our µLO, meta-trained on one worker", color_of("mulo"), marker="^"),
    "adam": series("µAdam, best of five trials", GRAY, "--", "s"),
}


def draw(runs):
    trained = runs[STALE[TRAINED_AT]]
    note = (
        "An MLP in µP with three hidden layers of 32 units learns a teacher's eight classes. A parameter server applies each "
        "gradient of 64 samples on arrival, so with n workers the staleness is about n - 1 updates. The synchronous setting "
        f"is an all-reduce of 8 workers with 8 samples each. Training loss over {trained.metric('stale', 'updates')[0, -1]:.0f} "
        f"updates, as means of {seeds(trained)} seeds with 95 % intervals (Student's t). None of these traces was used in "
        f"meta-training, which had {TRAINED_AT} workers. Both optimizers were meta-trained once, for 400 outer steps with "
        "episodes of 50 to 200 updates. The intervals therefore cover traces and initializations, but not repeated "
        "meta-training. µAdam uses the best of five learning rates for each setting, chosen on separate seeds."
    )
    with canvas("", columns=3, panel=(4.2, 3.5), note=note) as (figure, ((left, middle, right),)):
        middle.sharey(left)
        places = {f"{n} workers,\nstale": STALE[n] for n in ((TRAINED_AT,) if runs.smoke else STALE)}
        places["8 workers,\nsynchronous"] = SYNCHRONOUS
        for axes, run in ((left, trained), (middle, runs[SYNCHRONOUS])):
            curves(axes, run, "loss", OPTIMIZERS, against="updates", band="interval", markersize=4)
        for shift, name in enumerate(("sync", "alone", "adam"), -1):
            found = np.transpose([above(runs[run], "stale", name) for run in places.values()])
            x = np.arange(len(places)) + 0.18 * shift
            curve(right, x, found, "bars", **OPTIMIZERS[name] | {"linestyle": ""})
        right.axhline(0, color=INK, linewidth=0.8)
        right.set_xticks(range(len(places)), places)
        left.set(ylabel="training loss", title=f"{TRAINED_AT} workers, stale gradients")
        middle.set_title("Synchronous")
        right.set(
            ylabel="final loss minus\nthe other optimizer's",
            title="Effect of meta-training on stale gradients",
        )
        right.margins(x=0.1)
        legend_above(left, "Meta-training with and without stale gradients")
    return figure


CAUSES = {
    "synchronous, same batches": (
        "Our expectation: meta-training on stale gradients also helped in synchronous training. With one meta-training run of "
        "each kind, this may be random variation."
    ),
}


def claims(runs):
    source = "no paper: expectation written down before the first run"
    checked = Claims("µLO", CAUSES, origin="ours", source=source, tag="derived", tier="toy network")
    ours, server = "µLO meta-trained on stale gradients minus", "asynchronous workers"
    twin = f"{ours} µLO meta-trained synchronously: loss after 200 updates"
    trained = STALE[TRAINED_AT]
    for text, accepted, experiment, other in (
        (f"{TRAINED_AT} {server}: {twin}", (None, 0), trained, "sync"),
        (f"synchronous, same batches: {twin}", (0, None), SYNCHRONOUS, "sync"),
        (f"16 {server}, twice as stale as in meta-training: {twin}", (None, 0), STALE[16], "sync"),
        (f"{TRAINED_AT} {server}: {ours} µAdam, loss after 200 updates", (None, 0), trained, "adam"),
    ):
        if not runs.smoke or experiment in SMOKE_EXPERIMENTS:
            checked.check("stale", text, accepted, above(runs[experiment], "stale", other))
    return checked
