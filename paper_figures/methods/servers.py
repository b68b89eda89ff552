"""Methods with a server that waits for nobody: time to a loss across regions, and goodput where workers fail."""

from decentral.analysis.statistics import paired
from decentral.plotting.canvas import canvas, curve
from decentral.plotting.style import styles
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import GUIDE, curves, edge_of_tuning, ticks
from paper_figures._lib.runs import Experiment

SERVERS, FAILURES = EXPERIMENTS = Experiment("methods/servers"), Experiment("methods/failures")
SOONER = (  # method, its rival, in what, the paper, how that is known
    ("async-local-sgd", "diloco", "seconds", "2401.09135", "read"),
    ("halos", "diloco", "seconds", "2506.04531, abstract: up to 7.5 times", "read"),
    ("halos", "async-local-sgd", "seconds", "2506.04531, abstract: up to 2.1 times", "read"),
    ("fedbuff", "fedavg", "seconds", "2106.06639: 3.3 times", "recalled"),
    ("fedavg", "fedsgd", "messages", "McMahan et al. 2017: 10 to 100 times", "recalled"),
)
CAUSES = {
    "diloco over async-local-sgd": "Our setting: the target is first touched by a swing of the outer momentum, which DiLoCo "
    "survives at ten times the inner rate; asynchronous local SGD, with its grace period, comes later but ends lower."
}


def goodput(run, name):
    """Gradients over those of workers that never stop, ``(seeds, records - 1)``; one takes a second."""
    gradients, time_s = (run.metric(name, metric)[:, 1:] for metric in ("gradients", "time_s"))
    return gradients / time_s / run.spec["topology"]["n"]


def draw(runs):
    note = (
        "Left: an MLP on 16 workers of speeds 0.1 to 0.9 in four regions, between which a model takes 10 s; learning rates tuned "
        "for first touching the dashed loss, above which DiLoCo and HALoS rise again. "
        "Right: 8 workers, each down for 12 % of the time. Means with 95 % intervals."
    )
    title = "Servers that wait for nobody"
    with canvas(title, columns=2, panel=(4.8, 3.4), note=note) as (figure, ((left, right),)):
        curves(left, runs[SERVERS], "loss", band="interval")
        left.axhline(runs[SERVERS].tuning["target"], **GUIDE)
        left.set(title="Slow links, unequal workers", ylabel="loss", yscale="log")
        ticks(left, y=(0.3, 0.5, 1, 2))
        left.legend(ncols=2)
        run = runs[FAILURES]
        for name, look in styles(run.algorithms).items():
            time_s = run.metric(name, "time_s")[:, 1:]
            curve(right, time_s, 100 * goodput(run, name), "interval", label=name, **look)
        right.set(title="Failures", xlabel="simulated time (s)", ylabel="goodput so far (%)", ylim=(0, 100))
        right.legend(loc="lower right")
    return figure


def claims(runs):
    run, checked = runs[SERVERS], Claims("Methods of 2025 and 2026", CAUSES, tier="toy network")
    for name, rival, axis, source, tag in SOONER:
        took = (
            run.results[one].time_to_target("loss", run.tuning["target"], axis=axis) for one in (rival, name)
        )
        words = f"Four regions: {axis} until a loss is first reached, {rival} over {name}"
        edge = edge_of_tuning(run, name, rival)
        checked.check("N3", words, (1.0, None), paired(*took), source=source, tag=tag, undecided=edge)
    source = "2604.21428: 88 % with 8 learners, 27 % for data parallelism that is not elastic"
    for name, accepted in (("decoupled-diloco", (0.8, None)), ("lockstep", (None, 0.5))):
        words = f"Each of 8 workers is down for 12 % of the time: goodput of {name}"
        found = goodput(runs[FAILURES], name)[:, -1]
        checked.check("N4", words, accepted, found, source=source, tag="read", tier="convex")
    return checked
