"""MuLO (µLO), figure 3: learned optimizers on networks that are wider than those of their meta-training."""

from decentral.plotting.canvas import canvas, curve
from paper_figures._lib.claims import Claims, ratio_over_seeds
from paper_figures._lib.helpers import final, seeds
from paper_figures._lib.runs import Experiment
from paper_figures.mulo.width import OPTIMIZERS

WIDTHS = (64, 256)
TITLES = ("Width 64, the widest in meta-training", "Width 256")
META_PARAMETERS = {"mup": "mulo_small", "standard": "lo_small"}


def experiment(parametrization: str, width: int) -> Experiment:
    """Return the experiment of ``width.py`` without its baselines."""
    weights = META_PARAMETERS[parametrization]
    optimizer = f'{{kind="learned", meta_parameters="{weights}", parametrization="{parametrization}"}}'
    overrides = (
        f"problem.hidden={[width] * 3}",
        f'algorithm=[{{name="learned", kind="sgd", optimizer={optimizer}}}]',
        "record.count=10",
    )
    return Experiment(f"mulo/width_{parametrization}", overrides, f"mulo-transfer-{parametrization}-{width}")


EXPERIMENTS = tuple(
    experiment(parametrization, width) for parametrization in META_PARAMETERS for width in WIDTHS
)
SMOKE_EXPERIMENTS = tuple(experiment(parametrization, WIDTHS[0]) for parametrization in META_PARAMETERS)


def run_of(runs, parametrization: str, width: int):
    """Return the run at a width. A smoke test has only the smaller one."""
    return runs[experiment(parametrization, WIDTHS[0] if runs.smoke else width)]


def draw(runs):
    note = (
        "A ReLU network with 16 inputs and three hidden layers learns a teacher's eight classes in 200 steps with batch "
        f"size 64. Mean and range over {seeds(runs[EXPERIMENTS[0]])} seeds. Both optimizers were meta-trained with the same "
        "recipe at widths 16, 32 and 64, and are not tuned here."
    )
    with canvas("Learned optimizers on a wider network", columns=2, panel=(4.4, 3.4), note=note) as (
        figure,
        (row,),
    ):
        for axes, width, title in zip(row, WIDTHS, TITLES, strict=True):
            for parametrization in META_PARAMETERS:
                label, color, *_ = OPTIMIZERS[parametrization, "learned"]
                run = run_of(runs, parametrization, width)
                curve(
                    axes,
                    run.metric("learned", "updates"),
                    run.metric("learned", "loss"),
                    color=color,
                    label=label,
                )
            axes.set(xlabel="steps", ylabel="training loss", title=title)
            axes.legend()
        row[0].sharey(row[1])
        row[1].autoscale()
    return figure


CAUSES = {
    "A standard LO degrades": (
        "Our setting: the loss rises, but by less than the threshold that we took over from width 512, which mulo/width checks."
    ),
}


def claims(runs):
    source = "figure 3; the accepted range is ours"
    checked = Claims("µLO", CAUSES, origin="paper", source=source, tag="read", tier="toy network")
    for parametrization, accepted, statement in (
        ("mup", (None, 1.05), "µLO transfers to wider networks"),
        ("standard", (1.3, None), "A standard LO degrades"),
    ):
        narrow, wide = (final(run_of(runs, parametrization, width), "learned", "loss") for width in WIDTHS)
        growth = ratio_over_seeds(wide, narrow)
        checked.check("U5", f"{statement}: loss at width 256 over that at 64, 200 steps", accepted, growth)
    return checked
