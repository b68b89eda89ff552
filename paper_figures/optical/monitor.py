"""Optical NEWMA on every worker of a decentralized run: the detection of data drift and of a faulty sender.

The script computes its results directly and needs no run folder. The optical processing unit (OPU) is simulated.
"""

from functools import cache, partial

import numpy as np

import decentral
from decentral import ADPSGD, Poisson, Record, StopAtTime
from decentral.optical.newma import Newma
from decentral.plotting.canvas import canvas
from decentral.plotting.style import BLUE, ORANGE, RED, SILVER
from decentral.problem import digits
from decentral.topology import named
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import GUIDE
from paper_figures.optical._drift import drifting
from paper_figures.optical._faulty import Faulty
from paper_figures.optical._maps import Direction, Features
from paper_figures.optical._monitored import Monitored

EXPERIMENTS = ()
# The number of workers, the gradients or messages before the change, the detectors' window, and the number of seeds.
WORKERS, CHANGE, WINDOW, SEEDS = 8, 800, 50, 8
BAD = 3  # The worker whose data drift or whose messages become faulty.
EVERY = 10  # The seconds between evaluation points.
WHAT = {  # Scenario -> statement, and the workers that should detect the change.
    "drift": ("A worker whose labels are permuted is detected from the directions of its gradients", (BAD,)),
    "fault": ("A worker that sends zeros is detected by its two neighbors", (BAD - 1, BAD + 1)),
}
MONITORS = {"fourier": ("random Fourier", BLUE), "optical": ("optical", ORANGE)}


@cache
def watched(what: str, features: str) -> dict[str, np.ndarray]:
    """Simulate a scenario and return the detectors' states, as arrays of shape ``(seeds, records, workers)``.

    ``alarms`` is the number of alarms so far, ``last`` is the sample of the latest alarm, ``statistic`` is the statistic
    divided by its threshold, and ``count`` is the number of samples seen.
    """
    problem = digits(WORKERS, batch_size=8, l2=1e-2, dtype="float32")
    detector = Newma(WINDOW, quantile=0.999, warmup=4 * WINDOW)
    code = Direction(levels=4 if features == "optical" else 0)
    # The length scale of the Fourier features is the typical distance between encoded samples.
    feature_map = Features(features, detector.factors.features, scale=code.distance)
    monitored = partial(Monitored, ADPSGD(optimizer={"learning_rate": 0.05}), detector, feature_map, code)
    if what == "drift":
        algorithm = monitored(stream="gradient")
        problem = drifting(problem, worker=BAD, after=CHANGE)
    else:
        algorithm = Faulty(monitored(stream="consensus"), worker=BAD, after=CHANGE, fault="zeros")
    end = CHANGE + 8.0 * WINDOW
    result = decentral.simulate(
        problem,
        named("ring", n=WORKERS),
        algorithm,
        Poisson(),
        stop=StopAtTime(end),
        seeds=SEEDS,
        record=Record(count=int(end) // EVERY + 1, evaluate=False, states=True),
    )
    own = [state.own if what == "drift" else state.inner.own for state in result.states]
    columns = {
        "alarms": [part.alarms for part in own],
        "last": [part.last for part in own],
        "statistic": [part.statistic / np.maximum(part.threshold, 1e-30) for part in own],
        "count": [part.detector.count for part in own],
    }
    return {
        name: np.asarray(values).reshape(len(own), SEEDS, WORKERS).swapaxes(0, 1)
        for name, values in columns.items()
    }


def noticed(what: str, features: str) -> tuple[np.ndarray, float]:
    """Return the detection delays in samples and the false alarm rate of a scenario.

    There is one delay for each seed and each worker that should detect the change. It is NaN if it exceeds four windows. False
    alarms are all alarms before the change and, for a drift, the other workers' alarms after it. Their rate is per 1,000
    samples after the warm-up.
    """
    seen = watched(what, features)
    delays, false, samples = [], 0, 0
    for alarms, last, count in zip(seen["alarms"], seen["last"], seen["count"], strict=True):
        # Find the change by the affected worker's own count. That worker sends as many messages as it receives.
        before = int((count[:, BAD] <= CHANGE).sum()) - 1
        for worker in WHAT[what][1]:
            new = np.flatnonzero(alarms[:, worker] > alarms[before, worker])
            start = CHANGE if what == "drift" else count[before, worker]
            delay = last[new[0], worker] - start if new.size else np.nan
            delays.append(delay if delay <= 4 * WINDOW else np.nan)
        false += alarms[before].sum()
        samples += (count[before] - 4 * WINDOW).sum()
        if what == "drift":
            others = np.arange(WORKERS) != BAD
            false += (alarms[-1] - alarms[before])[others].sum()
            samples += (count[-1] - count[before])[others].sum()
    return np.array(delays, float), 1000 * false / samples


def draw(runs):
    found = {(what, features): noticed(what, features) for what in WHAT for features in MONITORS}
    rates = (f"{what}, {MONITORS[features][0]} {rate:.2g}" for (what, features), (_, rate) in found.items())
    note = (
        f"Softmax regression on digits, trained by AD-PSGD with Poisson clocks on a ring of {WORKERS} workers, with batch size "
        f"8, learning rate 0.05 and {SEEDS} seeds. Drift: the labels of worker {BAD} are permuted after {CHANGE} gradients, "
        f"and each worker monitors its own gradients. Fault: worker {BAD} sends zeros after {CHANGE} messages, and each worker "
        "monitors the difference between the messages that it receives and sends. Each sample is encoded as a direction with "
        f"32 elements, or with 128 bits for the optical features. NEWMA has a window of {WINDOW}, "
        f"{Newma(WINDOW).factors.features} random rows, and an adaptive threshold at the 0.999 quantile after {4 * WINDOW} "
        f"samples. False alarms per 1,000 samples of a worker: {'; '.join(rates)}. A change is missed if there is no alarm "
        "within four windows."
    )
    title = "Local detectors identify the worker whose data drift, and usually detect a faulty neighbor"
    with canvas(title, columns=2, panel=(4.9, 3.5), note=note) as (figure, ((left, right),)):
        seen = watched("drift", "fourier")
        count, statistic = seen["count"][0], seen["statistic"][0]
        left.plot(count, statistic, color=SILVER, linewidth=1)[0].set_label("other workers")
        left.plot(count[:, BAD], statistic[:, BAD], color=RED, label=f"worker {BAD}")
        left.axvline(CHANGE, **GUIDE)
        left.axhline(1, **GUIDE)
        left.set(xlabel="gradients of the worker", ylabel="statistic / threshold", xlim=(4 * WINDOW, None))
        left.set_title("One seed, random Fourier")
        left.legend(loc="upper left")
        labels = []
        for place, ((what, features), (delays, _)) in enumerate(found.items()):
            label, color = MONITORS[features]
            x = place + np.linspace(-0.22, 0.22, len(delays))
            right.plot(x, np.sort(delays), "o", color=color, markersize=4.5)
            missed = np.isnan(delays).sum()
            labels.append(f"{what}\n{label}" + f"\n{missed} of {len(delays)} missed" * bool(missed))
        right.axhline(WINDOW, **GUIDE)
        right.set_xticks(range(len(labels)), labels)
        right.set(title="Samples until the first alarm", ylabel="samples (dashed: window)", ylim=(0, None))
        right.margins(x=0.1)
    return figure


CAUSES = {
    "N8": (
        "Our expectation: the messages that a worker receives already differ between its neighbors, so some workers do not "
        "detect the zeros in time."
    ),
}


def claims(runs):
    source = "NEWMA finds changes within about its window"
    checked = Claims("NEWMA", CAUSES, origin="ours", source=source, tag="derived", tier="convex")
    for number, (what, (statement, _)) in zip(("N7", "N8"), WHAT.items(), strict=True):
        for features, (name, _) in MONITORS.items():
            delays, false = noticed(what, features)
            found = np.isfinite(delays)
            note = f"median delay {np.median(delays[found]):.0f} samples, {found.sum()} of {len(delays)}; {false:.2g} false "
            note += "alarms per 1,000"
            text = f"{statement} (NEWMA, window {WINDOW}, {name}, digits, ring of {WORKERS}): fraction detected within 4 windows"
            checked.check(number, text, (0.9, None), found.mean(), note=note)
    return checked
