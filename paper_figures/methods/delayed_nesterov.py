"""Methods of Liu et al. (arXiv:2401.09135) on their own toy problem: delayed Nesterov against DiLoCo."""

from decentral.plotting.canvas import canvas
from decentral.plotting.style import BLUE
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import color_of, curves, legend_above, seeds, series
from paper_figures._lib.runs import Experiment
from paper_figures.methods._comparisons import compare

TOY = Experiment("methods/delayed_nesterov")
EXPERIMENTS = (TOY,)
LINE_STYLES = {
    "diloco": series("DiLoCo, tuned", color_of("diloco")),
    "async-nesterov": series("asynchronous Nesterov, momentum 0.9", BLUE),
    "dn-dylu": series("DN + DyLU, tuned", color_of("async-local-sgd")),
    "diloco-notebook": series("DiLoCo, notebook's outer step", color_of("diloco"), "--"),
    "dn-dylu-notebook": series("DN + DyLU, notebook's outer step", color_of("async-local-sgd"), "--"),
}
MATCHES = 1.02
"""The largest ratio of losses that counts as a match. Training lowers this problem's loss by only a quarter."""
CAUSES = {
    "DN + DyLU beats": "Our setting: with tuned learning rates, the difference is within the variation over six seeds.",
    "when both are tuned": (
        "Possibly our setting: workers keep their own data, so the slow workers' samples are seen less often, whereas the paper "
        "assigns the least visited shard to each task."
    ),
}


def draw(runs):
    run = runs[TOY]
    note = (
        "An MLP on a mixture of mixtures of Gaussians, 4 workers that take 0.58 to 3.33 s per gradient, 20 local steps. "
        f"DN + DyLU is delayed Nesterov with dynamic local updates. Mean of {seeds(run)} seeds with 95 % intervals."
    )
    with canvas("", columns=2, note=note) as (figure, (row,)):
        for axes, against in zip(row, ("gradients", "time_s"), strict=True):
            curves(axes, run, "loss", LINE_STYLES, against=against, band="interval")
            axes.set(ylabel="training loss")
        legend_above(row[0], "Asynchronous local SGD on the toy problem of Liu et al.", columns=2)
    return figure


def claims(runs):
    source = "2401.09135, and the notebook in google-deepmind/asyncdiloco"
    checked = Claims(
        "Methods of 2025 and 2026", CAUSES, origin="paper", source=source, tag="read", tier="toy network"
    )
    ratio = "at equal gradients: ratio of final losses"
    for name, baseline, text, at_most, axis in (
        (
            "diloco",
            "async-nesterov",
            f"DiLoCo beats asynchronous Nesterov with momentum 0.9 {ratio}",
            1.0,
            "",
        ),
        (
            "dn-dylu",
            "async-nesterov",
            f"DN + DyLU beats asynchronous Nesterov with momentum 0.9 {ratio}",
            1.0,
            "",
        ),
        (
            "dn-dylu-notebook",
            "diloco-notebook",
            f"with the notebook's outer step, DN + DyLU matches DiLoCo {ratio}",
            MATCHES,
            "",
        ),
        ("dn-dylu", "diloco", f"when both are tuned, DN + DyLU matches DiLoCo {ratio}", MATCHES, ""),
        (
            "dn-dylu",
            "diloco",
            "time until the loss stays below a common level, DiLoCo over DN + DyLU",
            1.0,
            "time_s",
        ),
    ):
        statement = f"Authors' toy problem: {text}"
        compare(checked, "N9", runs[TOY], name, baseline, at_most=at_most, axis=axis, statement=statement)
    return checked
