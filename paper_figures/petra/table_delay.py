"""PETRA, table of delays: the updates between a batch's two passes, and the batches in flight."""

from functools import cache

import numpy as np

from decentral.analysis import pipeline
from decentral.plotting.canvas import canvas
from decentral.plotting.style import BLUE, GRAY, PURPLE, RED, SILVER, YELLOW
from decentral.protocol import Pipeline, StopAtGradients, StopAtTime
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import pipeline_trace, ticks

EXPERIMENTS = ()
DEPTHS = {2: GRAY, 4: YELLOW, 8: BLUE, 16: PURPLE, 32: RED}
ACCUMULATED = {1: RED, 2: PURPLE, 4: BLUE}


@cache
def delays(protocol: Pipeline, stages: int, batches: int, k: int = 1) -> pipeline.Delays:
    return pipeline.delays(pipeline_trace(protocol, stages, StopAtGradients(batches)), k)


def by_stage(stages: int, k: int = 1) -> np.ndarray:
    """Return each stage's mean number of updates between a batch's two passes, over 2 k J batches of a full pipeline."""
    measured = delays(Pipeline(), stages, 8 * k * stages, k)
    full = (measured.batch >= 2 * k * stages) & (measured.batch < 4 * k * stages)
    return np.array([measured.updates[full & (measured.worker == j)].mean() for j in range(stages)])


def in_flight(stages: int) -> np.ndarray:
    return pipeline.in_flight(pipeline_trace(Pipeline(), stages, StopAtTime(30.0 * stages))).batches[0]


def behind(stages: int) -> np.ndarray:
    """Return J - j, the number of stages that follow each stage j."""
    return stages - 1 - np.arange(stages)


def draw(runs):
    note = (
        "Simulated delays with the default protocol, in which a forward pass takes 1 and a backward pass with reconstruction "
        "takes 3. Lines show the formulas. Delayed-gradient methods store all batches in "
        "flight, whereas PETRA stores them only at non-reversible stages, here the stem (red)."
    )
    with canvas("Staleness of PETRA's gradients", columns=3, panel=(3.2, 3.1), note=note) as (figure, (row,)):
        depth, accumulation, flight = row
        lines = [(depth, J, 1, color, f"J = {J}") for J, color in DEPTHS.items()]
        lines += [(accumulation, 16, k, color, f"k = {k}") for k, color in ACCUMULATED.items()]
        for axes, stages, k, color, label in lines:
            j = np.arange(1, stages + 1)
            axes.plot(j, 2 * behind(stages) / k, color=color, linewidth=1)
            axes.plot(j, by_stage(stages, k), "o", color=color, markersize=3, label=label)
        flight.bar_label(flight.bar(range(1, 7), in_flight(6), color=[RED, *[SILVER] * 5]), padding=2)
        depth.set(title="Delay, k = 1: 2 (J - j)", xlabel="stage j", ylabel="updates")
        accumulation.set(title="Delay, J = 16: 2 (J - j) / k", xlabel="stage j", ylabel="updates")
        flight.set(
            title="In flight, J = 6: 2 (J - j) + 1", xlabel="stage j", ylabel="batches", ylim=(0, 12.5)
        )
        ticks(accumulation, (1, 4, 8, 12, 16))
        for axes in (depth, accumulation):
            axes.legend()
    return figure


def claims(runs):
    source = "measured with an independent implementation"
    checked = Claims("PETRA", origin="ours", source=source, tag="derived", tier="exact")
    for k in ACCUMULATED:
        text = "2 (J - j) / k updates between forward and backward pass, counted in traces"
        error = max(np.abs(by_stage(stages, k) - 2 * behind(stages) / k).max() for stages in DEPTHS)
        statement, source = f"{text}, k = {k}: largest error, J = 2 to 32", "section 4 and table 1"
        checked.check("P3", statement, (0, 0), error, source=source, tag="read", origin="paper")
    first_stage = {
        stages: delays(Pipeline(window=stages), stages, 16 * stages).steady()[0, 0] for stages in DEPTHS
    }
    statement = "Window J: delay J - 1 at the first stage: largest error, J = 2 to 32"
    checked.check(
        "P4", statement, (0, 0), max(abs(found - (stages - 1)) for stages, found in first_stage.items())
    )
    error = max(np.abs(in_flight(stages) - (2 * behind(stages) + 1)).max() for stages in DEPTHS)
    statement = "Batches in flight are 2 (J - j) + 1 (J = 6: 11, 9, 7, 5, 3, 1): largest error, J = 2 to 32"
    checked.check("P5", statement, (0, 0), error)
    return checked
