"""The error of tuned methods against the latency and the bandwidth, on the ring of the demo.

`decentral figures --paper methods/latency` draws the stored table. To compute that table again,
run this file, which takes about 95 CPU minutes.
For your own network, copy the file and change NETWORK and TABLE.
"""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

import matplotlib.pyplot as plt
import networkx as nx
import numpy as np

import decentral
from decentral.plotting import STYLE, colors

NETWORK = Path(__file__).parent / "../../topologies/demo_ring.gml"
TABLE = Path(__file__).parent / "../results/methods-latency.jsonl"
FOLDER = f"runs/{TABLE.stem}"
ERROR = "suboptimality_workers"
EXPERIMENTS = ()  # `decentral figures` has nothing to run.

DIGITS = {"kind": "digits", "l2": 0.01, "batch_size": 8, "seed": 0, "dtype": "float32"}
MODEL_BYTES = 2600
GRADIENT_S = 0.1
DECAY = {"kind": "linear", "unit": "budget", "steps": 1.0, "final": 0.0}
SGD = {"kind": "sgd", "learning_rate": 0.5, "schedule": DECAY}
TUNED_A2CID2 = "A2CiD2 with our tuned momentum"
SEARCH = {"auto": True, "A2CiD2.momentum_time_factor": [1.0]}


@dataclass(frozen=True)
class Point:
    """A partition of the data, and a change to all links of the network.

    If ``transfer_s`` is given, the links are narrowed until one model takes that long to send.
    """

    partition: str
    latency_factor: float
    transfer_s: float | None = None


LATENCY_FACTORS = (1, 10 / 3, 10)
PANELS = {
    "Latency, shuffled digits": [Point("iid", factor) for factor in LATENCY_FACTORS],
    "Bandwidth, shuffled digits": [Point("iid", 1 / 30, s) for s in (0.03, 0.1, 0.3)],
    "Latency, sorted digits": [Point("label", factor) for factor in LATENCY_FACTORS],
}


def methods_at(point):
    """Return all methods, with the protocols that suit the links."""
    pairwise = poisson = decentral.Poisson(exchanges_per_time_unit=1.0)
    broadcasts_per_gradient = 1.0
    if point.transfer_s:
        # Poisson clocks form queues on narrow links, whereas a rendezvous waits for a free link.
        # DADAO supports only Poisson clocks.
        pairwise = decentral.Rendezvous(exchanges_per_gradient=1.0)
        # R-FAST sends two vectors and never waits, so we limit it to 80% of a link's capacity.
        broadcasts_per_gradient = min(1.0, 0.8 * GRADIENT_S / (2 * point.transfer_s))
    broadcast = decentral.Mailbox(messages_per_gradient=broadcasts_per_gradient, peer="all")
    return {
        "A2CiD2": (decentral.A2CiD2(SGD), pairwise),
        TUNED_A2CID2: (decentral.A2CiD2(SGD), pairwise),
        "Gossip": (decentral.Gossip(SGD), pairwise),
        "DADAO": (decentral.DADAO(), poisson),
        "All-reduce": {"kind": "all_reduce", "optimizer": SGD},
        "DiLoCo": decentral.DiLoCo(SGD),
        "R-FAST": (decentral.RFAST(SGD), broadcast),
    }


def rows_at(point, methods, search=SEARCH, folder=FOLDER):
    """Tune the methods on three seeds, and yield each method's results on five other seeds."""
    graph = nx.read_gml(NETWORK)
    for link in graph.edges.values():
        link["latency_s"] *= point.latency_factor
        if point.transfer_s:
            link["bandwidth_bytes_per_s"] = MODEL_BYTES / point.transfer_s
    runs = decentral.compare(
        DIGITS | {"partition": point.partition},
        graph,
        methods,
        cluster=decentral.Cluster(decentral.cluster.LogNormal(mean_s=GRADIENT_S, sigma=0.3)),
        stop=40.0,
        seeds=5,
        tune=search | {"metric": ERROR, "seeds": 3},
        record=decentral.Record(count=2, workers=len(graph)),
        # An interrupted study continues from this folder.
        out=f"{folder}/{point.partition}-{point.latency_factor:.3g}-{point.transfer_s or 0}",
    )
    latency_s = np.median([link["latency_s"] for link in graph.edges.values()])
    for row, run in zip(json.loads(runs.table([ERROR, "bytes"], format="json")), runs, strict=True):
        yield row | asdict(point) | {"latency_s": latency_s, "tuned": run.info["tuned"]}


LOOKS = {
    "A2CiD2": {"marker": "s", "label": "A2CiD2 with its paper's momentum"},
    TUNED_A2CID2: {
        "marker": "s",
        "fillstyle": "none",
        "linestyle": "--",
        "color": colors(["A2CiD2"])["A2CiD2"],
    },
    "Gossip": {"marker": "o"},
    "DADAO": {"marker": "^"},
    "All-reduce": {"marker": "P"},
    "DiLoCo": {"marker": "*"},
    "R-FAST": {"marker": "x", "label": "R-FAST (asynchronous tracking)"},
}


def draw_method(axes, rows, **style):
    """Draw means with 95% intervals, whose lower ends mirror the upper ones on the log axis."""
    times_ms = [1000 * (row["transfer_s"] or row["latency_s"]) for row in rows]
    means = np.array([row[ERROR]["mean"] for row in rows], float)
    highs = means + np.array([row[ERROR]["half_width"] for row in rows], float)
    axes.loglog(times_ms, means, markersize=5, linewidth=1.5, **style)
    axes.vlines(times_ms, means**2 / highs, highs, color=style["color"], linewidth=1)
    axes.set_xticks(times_ms, [f"{time_ms:.0f}" for time_ms in times_ms])
    axes.set_xticks([], minor=True)


def draw(runs=None):
    """Draw the stored table, which takes the place of run folders."""
    rows = [json.loads(line) for line in TABLE.read_text().splitlines()]
    for row in rows:
        row["point"] = Point(row["partition"], row["latency_factor"], row["transfer_s"])
    names = dict.fromkeys(row["algorithm"] for row in rows)
    styles = {name: {"label": name, "color": colors(names)[name], "marker": "D"} for name in names}
    for name, changes in LOOKS.items():
        if name in styles:
            styles[name] |= changes
    with plt.rc_context(STYLE | {"axes.xmargin": 0.05}):
        figure = plt.Figure(figsize=(9, 4.4), layout="constrained")
        (panels,) = figure.subplots(1, len(PANELS), sharey=True, squeeze=False)
        for axes, (title, points) in zip(panels, PANELS.items(), strict=True):
            of_panel = [row for row in rows if row["point"] in points]
            for name, style in styles.items():
                draw_method(axes, [row for row in of_panel if row["algorithm"] == name], **style)
            quantity = "time to send one model" if points[0].transfer_s else "median latency"
            axes.set(title=title, xlabel=f"{quantity} (ms)")
        panels[0].set_ylabel("suboptimality of the workers' own models")
        figure.legend(handles=panels[0].lines, loc="outside upper left", ncols=4)
    return figure


if __name__ == "__main__":
    points = [point for of_panel in PANELS.values() for point in of_panel]
    rows = [row for point in points for row in rows_at(point, methods_at(point))]
    TABLE.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    draw().savefig("runs/latency.png", dpi=200)
