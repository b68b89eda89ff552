"""Methods with an asynchronous server: speed across regions, client updates needed, and goodput when workers fail."""

import numpy as np

from decentral.plotting.canvas import canvas, curve
from decentral.plotting.names import proper_name
from decentral.plotting.style import styles
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import curves, ticks
from paper_figures._lib.runs import Experiment
from paper_figures.methods._comparisons import compare, settled

SERVERS, CLIENTS, FAILURES = EXPERIMENTS = tuple(
    Experiment(f"methods/{name}") for name in ("servers", "clients", "failures")
)
CRITERIA = {  # All client updates use the same number of gradients, so gradients can stand in for updates.
    SERVERS: ("time_s", "Four regions: time"),
    CLIENTS: ("gradients", "128 clients: client updates"),
}
SOONER = (  # The run, the method, its baseline, the source, and the tag of the source.
    (SERVERS, "async-local-sgd", "diloco", "2401.09135", "read"),
    (SERVERS, "halos", "diloco", "2506.04531, abstract: up to 7.5 times", "read"),
    (SERVERS, "halos", "async-local-sgd", "2506.04531, abstract: up to 2.1 times", "read"),
    (CLIENTS, "fedbuff", "fedavg", "2106.06639: 3.3 times fewer client updates", "not checked"),
    (CLIENTS, "fedavg", "fedsgd", "McMahan et al. 2017: 10 to 100 times fewer rounds", "not checked"),
)
CAUSES = {
    "fedavg over fedbuff": (
        "Probably our setting: FedAvg reaches the target in a few rounds, whereas the paper trains for much longer. FedBuff's "
        "first 128 updates all start from the initial model, and with such stale updates its fastest setting oscillates."
    ),
    "fedsgd over fedavg": (
        "Probably our setting: a client takes only 8 local steps, and FedSGD has a tuned momentum. FedAvg's loss then stays "
        "close to the target, so the time at which it first crosses varies widely between seeds."
    ),
}


def goodput(run, name):
    """Return the number of gradients as a fraction of the number without failures, shape ``(seeds, records - 1)``.

    A gradient takes one second in this experiment.
    """
    gradients, time_s = (run.metric(name, metric)[:, 1:] for metric in ("gradients", "time_s"))
    return gradients / time_s / run.spec["topology"]["n"]


def lasting(run, name: str, axis: str) -> str:
    """Return a phrase that tells from when the loss stays below the target, because momentum can lift it above again."""
    loss = run.metric(name, "loss")
    since = np.median(settled(run.metric(name, axis), loss, np.full(len(loss), run.tuning["target"])))
    if not np.isfinite(since):
        return f"{name} ends above the target"
    return f"{name} stays below the target after {since:,.0f} {'s' if axis == 'time_s' else axis}"


def draw(runs):
    note = (
        "Left: an MLP on 16 workers with speeds from 0.1 to 0.9 in four regions. Sending a model between regions takes 10 s. "
        "Middle: the same MLP on 128 clients. Each method is tuned in 32 trials to reach a loss of 0.6 early, "
        "and some then rise above it again. "
        "Right: 8 workers, each of which is down for 12 % of the time. Means over seeds with 95 % intervals."
    )
    with canvas("Asynchronous servers", columns=3, note=note) as (figure, ((left, middle, right),)):
        for axes, experiment, title in (
            (left, SERVERS, "Slow links, unequal speeds"),
            (middle, CLIENTS, "Equal client updates"),
        ):
            curves(axes, runs[experiment], "loss", against=CRITERIA[experiment][0], band="interval")
            axes.set(title=title, ylabel="loss", yscale="log")
            ticks(axes, y=(0.4, 0.6, 1, 2))
            axes.legend(loc="upper right")
        run = runs[FAILURES]
        for name, style in styles(run.algorithms).items():
            time_s = run.metric(name, "time_s")[:, 1:]
            curve(right, time_s, 100 * goodput(run, name), "interval", label=proper_name(name), **style)
        right.set(
            title="Failures", xlabel="simulated time (s)", ylabel="cumulative goodput (%)", ylim=(0, 100)
        )
        right.legend(loc="lower right")
    return figure


def claims(runs):
    checked = Claims("Methods of 2025 and 2026", CAUSES, origin="paper", tier="toy network")
    for experiment, name, baseline, source, tag in SOONER:
        axis, what = CRITERIA[experiment]
        text = (
            f"{what} to first reach a loss of {runs[experiment].tuning['target']:g}, {baseline} over {name}"
        )
        compare(
            checked,
            "N3",
            runs[experiment],
            name,
            baseline,
            axis=axis,
            statement=text,
            source=source,
            tag=tag,
            note=f"In the median seed, {', and '.join(lasting(runs[experiment], one, axis) for one in (name, baseline))}",
        )
    source = "2604.21428: 88 % with 8 learners, 27 % for data parallelism that is not elastic"
    for name, accepted in (("decoupled-diloco", (0.8, None)), ("lockstep", (None, 0.5))):
        text = f"Each of 8 workers is down for 12 % of the time: goodput of {name}"
        found = goodput(runs[FAILURES], name)[:, -1]
        checked.check("N4", text, accepted, found, source=source, tag="read", tier="convex")
    return checked
