"""The time until the workers of a ring agree, which `python agreement.py` draws in a minute."""

import functools
import warnings

import matplotlib.pyplot as plt
import networkx as nx
import numpy as np

import decentral
from decentral.errors import DivergenceWarning
from decentral.plotting import STYLE, colors

EXPERIMENTS = ()  # `decentral figures` needs no stored runs for this script.
WORKERS, LATENCIES_MS = (8, 16, 32, 64, 128), (3, 10, 30, 100, 300)
CLUSTER = decentral.Cluster(0.1)  # A gradient takes 100 ms.
RECORD = decentral.Record(count=300, spacing="log", evaluate=False)
METHODS = {  # With a learning rate of 0, the workers only average. Nothing is tuned.
    "Gossip": decentral.Gossip(0.0),
    "A2CiD2, our steps for delays": decentral.A2CiD2(0.0),
    "A2CiD2, paper's constants": decentral.A2CiD2(0.0, step_sizes="paper"),
    "All-reduce": decentral.LocalSGD(0.0, local_steps=1),
}


@functools.cache
def seconds_to_agree(name, n, latency_ms, stop=20.0):
    """Start half the workers at 1 and half at -1, and return when 1% of their spread is left."""
    graph = nx.cycle_graph(n)  # Put your own graph here. Its edges may have their own latency_s.
    for link in graph.edges.values():
        link.setdefault("latency_s", latency_ms / 1000)
    problem = decentral.problem.quadratic(n=len(graph), d=1)
    halves = np.where(np.arange(len(graph)) < len(graph) / 2, 1.0, -1.0)[:, None]
    options = {"cluster": CLUSTER, "record": RECORD, "initial": halves, "stop": stop, "seeds": 3}
    try:
        with warnings.catch_warnings(action="error", category=DivergenceWarning):
            metrics = decentral.simulate(problem, graph, METHODS[name], **options).metrics
    except (decentral.Diverged, DivergenceWarning):
        return np.inf
    spread = np.sqrt(metrics["consensus_distance"].mean(axis=0))
    if spread[-1] > 0.01:  # A longer run either agrees or diverges.
        return seconds_to_agree(name, n, latency_ms, 4 * stop)
    return metrics["time_s"][0][spread > 0.01].max()


@plt.rc_context(STYLE | {"axes.xmargin": 0.05, "xtick.minor.bottom": False})
def draw(runs=None):
    figure = plt.Figure(figsize=(6.4, 3.5), layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    for name in METHODS:
        color = colors([name.split(",")[0]]).popitem()[1]
        by_workers = [seconds_to_agree(name, n, 30) for n in WORKERS]
        by_latency = [seconds_to_agree(name, 32, ms) for ms in LATENCIES_MS]
        for axes, x, times_s in ((left, WORKERS, by_workers), (right, LATENCIES_MS, by_latency)):
            axes.loglog(x, times_s, "--" if "paper" in name else "o-", color=color, label=name)
            above = {"transform": axes.get_xaxis_transform(), "clip_on": False}
            axes.plot(x, np.where(np.isinf(times_s), 1.04, np.nan), "x", color=color, **above)
            axes.set(xticks=x, xticklabels=x)
    left.plot([], "x", color=colors(["A2CiD2"])["A2CiD2"], label="diverges")
    left.set(xlabel="workers (30 ms per link)", ylabel="seconds until the workers agree")
    right.set(xlabel="ms per link (32 workers)")
    handles, labels = left.get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside upper center", ncols=3, fontsize=9)
    return figure


def claims(runs):
    from paper_figures._lib.claims import Claims

    checked = Claims("A2CiD2", origin="ours", source="spectral gap", tag="derived", tier="convex")
    for name, power in zip(METHODS, (2, 1), strict=False):
        slope, _ = np.polyfit(*np.log([(n, seconds_to_agree(name, n, 30)) for n in WORKERS]).T, 1)
        statement = f"{name}: the time until a ring agrees grows as n to this power."
        checked.check("M1", statement, (power - 0.2, power + 0.2), slope)
    return checked


if __name__ == "__main__":
    print("Simulating for about a minute. The figure will be saved as agreement.png.")
    draw().savefig("agreement.png", dpi=200)
