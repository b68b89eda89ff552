"""MuLO (µLO), figure 3: learned optimizers at widths not seen in meta-training, and Adam and µAdam tuned at one width."""

import numpy as np

from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import BLUE, RED
from paper_figures._lib.claims import Claims, ratio_over_seeds
from paper_figures._lib.helpers import legend_above, seeds, ticks
from paper_figures._lib.runs import Experiment

WIDTHS = (16, 32, 64, 128, 256, 512)
TUNED_AT = 32
SHOWN = 128
"""The width whose losses are drawn against simulated seconds."""
RATES = {"mup": (0.003, 0.01, 0.03, 0.1, 0.3), "standard": (0.001, 0.003, 0.01, 0.03, 0.1)}
OPTIMIZERS = {  # (parametrization, optimizer) -> label, color, line style, marker.
    ("mup", "learned"): ("µLO (our weights)", RED, "-", "o"),
    ("standard", "learned"): ("Standard LO (our weights)", BLUE, "-", "o"),
    ("mup", "adam"): ("µAdam", RED, "--", "s"),
    ("standard", "adam"): ("Adam", BLUE, "--", "s"),
    ("mup", "hand-made"): ("hand-made, µP", RED, "-", "D"),
    ("standard", "hand-made"): ("hand-made, standard", BLUE, "-", "D"),
}


def experiment(parametrization: str, width: int) -> Experiment:
    parameters = 2 * width**2 + 27 * width + 8
    overrides = (
        f"problem.hidden=[{width}, {width}, {width}]",
        f"cluster.compute.flops={6.0 * 32 * parameters}",
    )
    return Experiment(f"mulo/width_{parametrization}", overrides, f"mulo-width-{parametrization}-{width}")


RUNS = {(of, width): experiment(of, width) for of in RATES for width in WIDTHS}
EXPERIMENTS = tuple(RUNS.values())
SMOKE_EXPERIMENTS = tuple(run for (_, width), run in RUNS.items() if width == TUNED_AT)


def loss(runs, parametrization: str, width: int, name: str, step: int) -> np.ndarray:
    """Return each seed's training loss after 50, 100, 150 or 200 steps, with NaN in place of non-finite values."""
    found = runs[RUNS[parametrization, width]].metric(name, "loss")[:, step // 50]
    return np.where(np.isfinite(found), found, np.nan)


def name_of(runs, parametrization: str, kind: str, step: int) -> str:
    """Return an optimizer's name in the run.

    For Adam, select the best of five learning rates at width ``TUNED_AT`` and ``step``.
    """
    if kind != "adam":
        return kind
    names = [f"adam-{rate}" for rate in RATES[parametrization]]
    means = [loss(runs, parametrization, TUNED_AT, name, step).mean() for name in names]
    return names[int(np.nanargmin(means))]


def over_widths(runs, parametrization: str, kind: str, step: int, widths=WIDTHS) -> np.ndarray:
    """Return an optimizer's loss at each width, shape ``(seeds, widths)``. A smoke test has only one width."""
    name = name_of(runs, parametrization, kind, step)
    widths = (TUNED_AT,) if runs.smoke else widths
    return np.transpose([loss(runs, parametrization, width, name, step) for width in widths])


def draw(runs):
    widths, shown = ((TUNED_AT,), TUNED_AT) if runs.smoke else (WIDTHS, SHOWN)
    best = {of: name_of(runs, of, "adam", 200) for of in RATES}
    note = (
        "A ReLU network with 16 inputs and three hidden layers learns a teacher's eight classes with batch size 64. Mean and "
        f"range of the training loss over {seeds(runs[RUNS['mup', TUNED_AT]])} seeds. µLO and LO have 16 hidden units. They "
        "were meta-trained with the same recipe at widths 16, 32 and 64 for at most 200 steps, and are not tuned here. The "
        "hand-made optimizer is a network with four hidden units that outputs momentum / root mean square, without "
        f"meta-training. Adam and µAdam use the best of five learning rates at width {TUNED_AT} for all widths "
        f"({best['standard'][5:]} and {best['mup'][5:]} after 200 steps). Times are for a simulated A100 in float32, with two "
        "workers that each process half of a batch. A learned step is charged for its FLOPs and memory traffic, whereas "
        "Adam's step is included in the gradient time. At this batch size, a learned step costs as much as many gradients."
    )
    with canvas("", rows=2, columns=3, panel=(4.1, 3.2), note=note) as (figure, panels):
        (at_50, at_200, time), (hand, *rates) = panels
        for (of, kind), (label, color, line, marker) in OPTIMIZERS.items():
            style = {"color": color, "linestyle": line, "marker": marker, "markersize": 4.5, "label": label}
            for axes, step in ((hand, 100),) if kind == "hand-made" else ((at_50, 50), (at_200, 200)):
                curve(axes, widths, over_widths(runs, of, kind, step), **style)
            if kind != "hand-made":
                run, name = runs[RUNS[of, shown]], name_of(runs, of, kind, 200)
                step_s = run.metric(best[of], "time_s").mean(0)[-1] / 200
                time_s, losses = (run.metric(name, metric)[:, 1:] for metric in ("time_s", "loss"))
                curve(time, time_s / step_s, losses, None, **style)
        for axes, when in ((at_50, "After 50"), (at_200, "After 200"), (hand, "Hand-made, after 100")):
            axes.set(xscale="log", xlabel="width", ylabel="training loss", title=f"{when} steps")
            ticks(axes, widths)
        time.set(xscale="log", xlabel="simulated time (steps of Adam)", ylabel="training loss")
        time.set_title(f"Width {shown}, 50 to 200 steps")
        hand.legend()
        for axes, of in zip(rates, ("standard", "mup"), strict=True):
            label, color, *_ = OPTIMIZERS[of, "adam"]
            for shade, width in zip(np.linspace(0.25, 1, len(widths)), widths, strict=True):
                values = np.transpose([loss(runs, of, width, f"adam-{rate}", 200) for rate in RATES[of]])
                style = {"color": color, "alpha": shade, "marker": "s", "markersize": 3.5}
                curve(axes, RATES[of], values, None, label=width, **style)
            axes.set(xscale="log", xlabel="learning rate", title=f"{label}, after 200 steps")
            axes.set_ylim(top=min(axes.get_ylim()[1], 2.3))
            axes.legend(title="width", fontsize=7.5, ncols=2)
        legend_above(at_200, "In µP, learned optimizers and learning rates transfer to other widths")
    return figure


CAUSES = {
    "is flat in the width": (
        "Our setting: the accepted range comes from a single meta-training run, and the spread varies between such runs."
    ),
    "Tab. 1": (
        "Our setting: we meta-train for 400 steps and evaluate after 200. The paper meta-trains for 5,000 and evaluates after "
        "1,000 or more."
    ),
}


def claims(runs):
    source = "measured with an independent implementation, one meta-training"
    checked = Claims("µLO", CAUSES, origin="ours", source=source, tag="derived", tier="toy network")
    of_means = "of means over the seeds"
    for step, there in ((50, "0.048"), (200, "0.054")):
        means = over_widths(runs, "mup", "learned", step, WIDTHS[2:]).mean(0)
        statement = f"µLO is flat in the width: largest minus smallest loss, widths 64 to 512, {step} steps (reference {there})"
        checked.check("U5", statement, (0, 0.08), np.ptp(means), note=of_means)
    figure_3 = {"origin": "paper", "tag": "read", "source": "figure 3; the accepted range is ours"}
    flat, grows = (None, 1.05), (1.3, None)
    for target, of, kind, step, accepted, text in (
        (
            "U5",
            "mup",
            "learned",
            200,
            flat,
            "µLO transfers to wider networks: loss at width 512 over that at 64, 200 steps",
        ),
        (
            "U5",
            "standard",
            "learned",
            200,
            grows,
            "A standard LO degrades: loss at width 512 over that at 64, 200 steps",
        ),
        ("U3", "mup", "hand-made", 100, flat, "hand-made, µP: loss at width 512 over that at 64, 100 steps"),
        (
            "U3",
            "standard",
            "hand-made",
            100,
            grows,
            "hand-made, standard: loss at width 512 over that at 64, 100 steps",
        ),
    ):
        found = over_widths(runs, of, kind, step, WIDTHS[2:])
        known = figure_3 if kind == "learned" else {}
        checked.check(target, text, accepted, ratio_over_seeds(found[:, -1], found[:, 0]), **known)
    if not runs.smoke:
        rises = np.diff(over_widths(runs, "standard", "learned", 200).mean(0)[-3:])
        text = (
            "LO in the standard parametrization: least rise of the loss, width 128 to 256 to 512, 200 steps"
        )
        checked.check("U5", text, (0, None), rises.min(), note=of_means)
    where = "mean ranks in Tab. 1 of the paper, for 1,000 steps and more and meta-training of 5,000"
    for of in RATES:
        statement = f"µLO is better than {OPTIMIZERS[of, 'adam'][0]} tuned at width {TUNED_AT}: "
        statement += "difference of losses at width 512, 200 steps"
        better = over_widths(runs, "mup", "learned", 200) - over_widths(runs, of, "adam", 200)
        checked.check("Tab. 1", statement, (None, 0), better[:, -1], source=where, tag="read", origin="paper")
    return checked
