"""The error of five tuned methods against the latency, on the ring of the demo.

`decentral figures --paper methods/latency` draws the stored table. To compute that table again,
run this file, which takes about 30 CPU minutes.
For your own network, copy the file and change NETWORK and TABLE.
"""

import itertools
import json
from pathlib import Path

import matplotlib.pyplot as plt
import networkx as nx
import numpy as np

import decentral
from decentral.plotting import STYLE, colors

NETWORK = Path(__file__).parent / "../../topologies/demo_ring.gml"
TABLE = Path(__file__).parent / "../results/methods-latency.jsonl"
FOLDER = f"runs/{TABLE.stem}"
LATENCY_FACTORS = (0.3, 1, 3, 10, 30)
PARTITIONS = {"iid": "Shuffled digits (IID)", "label": "Digits sorted around the ring"}
ERROR = "suboptimality_workers"
EXPERIMENTS = ()  # `decentral figures` has nothing to run.

AUTOMATIC = {"auto": True}
DIGITS = {"kind": "digits", "l2": 0.01, "batch_size": 8, "seed": 0, "dtype": "float32"}
DECAY = {"kind": "linear", "unit": "budget", "steps": 1.0, "final": 0.0}
SGD = {"kind": "sgd", "learning_rate": 0.5, "schedule": DECAY}
ONE_EXCHANGE_PER_GRADIENT = decentral.Poisson(exchanges_per_time_unit=1.0)
METHODS = {
    "Gossip": (decentral.Gossip(SGD), ONE_EXCHANGE_PER_GRADIENT),
    "A2CiD2": (decentral.A2CiD2(SGD), ONE_EXCHANGE_PER_GRADIENT),
    "DADAO": (decentral.DADAO(), ONE_EXCHANGE_PER_GRADIENT),
    "All-reduce": {"kind": "all_reduce", "optimizer": SGD},
    "DiLoCo": decentral.DiLoCo(SGD),
}


def rows_at(partition, latency_factor, methods=METHODS, search=AUTOMATIC, folder=FOLDER):
    """Tune and run all methods on the network, with all latencies multiplied by a factor."""
    graph = nx.read_gml(NETWORK)
    for link in graph.edges.values():
        link["latency_s"] *= latency_factor
    runs = decentral.compare(
        DIGITS | {"partition": partition},
        graph,
        methods,
        cluster=decentral.Cluster(decentral.cluster.LogNormal(mean_s=0.1, sigma=0.3)),
        stop=40.0,
        seeds=5,
        tune=search | {"metric": ERROR, "seeds": 1},
        record=decentral.Record(count=2, workers=len(graph)),
        out=f"{folder}/{partition}-{latency_factor}",  # An interrupted study continues.
    )
    latency_s = np.median([link["latency_s"] for link in graph.edges.values()])
    for row, run in zip(json.loads(runs.table([ERROR, "bytes"], format="json")), runs, strict=True):
        yield row | {"partition": partition, "latency_s": latency_s, "tuned": run.info["tuned"]}


def draw_method(axes, rows, method, marker):
    """Draw means with 95% intervals, whose lower ends mirror the upper ones on the log axis."""
    rows = [row for row in rows if row["algorithm"] == method]
    latencies_ms = [1000 * row["latency_s"] for row in rows]
    means = np.array([row[ERROR]["mean"] for row in rows], float)
    highs = means + np.array([row[ERROR]["half_width"] for row in rows], float)
    color = colors(METHODS)[method]
    axes.loglog(latencies_ms, means, label=method, color=color, marker=marker)
    axes.vlines(latencies_ms, means**2 / highs, highs, color=color, linewidth=1)


def draw(runs=None):
    """Draw the stored table, which takes the place of run folders."""
    rows = [json.loads(line) for line in TABLE.read_text().splitlines()]
    with plt.rc_context(STYLE | {"axes.xmargin": 0.05}):
        figure = plt.Figure(figsize=(9, 4), layout="constrained")
        for partition, axes in zip(PARTITIONS, figure.subplots(1, 2, sharey=True), strict=True):
            of_panel = [row for row in rows if row["partition"] == partition]
            for method, marker in zip(METHODS, itertools.cycle("os^P*")):
                draw_method(axes, of_panel, method, marker)
            axes.set(title=PARTITIONS[partition], xlabel="median latency of a link (ms)")
            axes.set_xticks(axes.lines[0].get_xdata())
            axes.set_xticks([], minor=True)
            axes.xaxis.set_major_formatter("{x:.0f}")
        figure.axes[0].set_ylabel("suboptimality of the workers' own models")
        figure.legend(handles=figure.axes[0].lines, loc="outside upper left", ncols=len(METHODS))
    return figure


if __name__ == "__main__":
    points = itertools.product(PARTITIONS, LATENCY_FACTORS)
    TABLE.write_text("".join(f"{json.dumps(row)}\n" for point in points for row in rows_at(*point)))
    draw().savefig("runs/latency.png", dpi=200)
