"""The error of tuned methods against the latency and the bandwidth, on the ring of the demo.

`decentral figures --paper methods/latency` draws the stored table. To compute that table again,
run this file, which takes about 75 CPU minutes.
For your own network, copy the file and change NETWORK and TABLE.
"""

import itertools
import json
import warnings
from dataclasses import asdict, dataclass, field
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
POISSON = decentral.Poisson(exchanges_per_time_unit=1.0)
TUNED_A2CID2 = "A2CiD2 with our tuned momentum"
DIRECTED_RFAST = "R-FAST with our directed weights"
SEEDS = [0, 1, 2, 3, 4]
TUNING_SEEDS = [5, 6, 7]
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


def network_at(point):
    """Return the network with the links of a point."""
    graph = nx.read_gml(NETWORK)
    for link in graph.edges.values():
        link["latency_s"] *= point.latency_factor
        if point.transfer_s:
            link["bandwidth_bytes_per_s"] = MODEL_BYTES / point.transfer_s
    return graph


def pairwise_at(point):
    """Return the protocol of pairwise exchanges that suits the links."""
    if point.transfer_s:
        # Poisson clocks form queues on narrow links, whereas a rendezvous waits for a free link.
        return decentral.Rendezvous(exchanges_per_gradient=1.0)
    return POISSON


def methods_at(point):
    """Return all methods as the automatic search gets them."""
    pairwise = pairwise_at(point)
    return {
        "A2CiD2": (decentral.A2CiD2(SGD), pairwise),
        TUNED_A2CID2: (decentral.A2CiD2(SGD), pairwise),
        "Gossip": (decentral.Gossip(SGD), pairwise),
        "DADAO": (decentral.DADAO(), POISSON),  # DADAO supports only Poisson clocks.
        "All-reduce": {"kind": "all_reduce", "optimizer": SGD},
        "DiLoCo": decentral.DiLoCo(SGD),
        "R-FAST": decentral.RFAST(SGD),
    }


@dataclass(frozen=True)
class Settings:
    """The settings of SGD with Nesterov momentum and clipping, which all methods have."""

    learning_rate: float
    momentum: float
    clip: float | None = field(default=None, kw_only=True)

    @property
    def optimizer(self):
        settings = {"learning_rate": self.learning_rate, "momentum": self.momentum}
        return SGD | settings | {"nesterov": True, "clip": self.clip}


@dataclass(frozen=True)
class A2CiD2Settings(Settings):
    momentum_time_factor: float
    rescale: str = "realized_rate"

    def method_at(self, point):
        algorithm = decentral.A2CiD2(
            self.optimizer, momentum_time_factor=self.momentum_time_factor, rescale=self.rescale
        )
        return algorithm, pairwise_at(point)


@dataclass(frozen=True)
class AllReduceSettings(Settings):
    per_round: int
    rescale: str = "realized_rate"

    def method_at(self, point):
        protocol = decentral.AllReduce(batches="speed", per_round=self.per_round)
        return decentral.SGD(self.optimizer, rescale=self.rescale), protocol


@dataclass(frozen=True)
class DiLoCoSettings(Settings):
    outer_learning_rate: float
    outer_momentum: float
    round_s: float
    rescale: str = "realized_rate"

    def method_at(self, point):
        algorithm = decentral.DiLoCo(
            self.optimizer,
            outer_learning_rate=self.outer_learning_rate,
            outer_momentum=self.outer_momentum,
            rescale=self.rescale,
        )
        return algorithm, decentral.Rounds(round_s=self.round_s)


@dataclass(frozen=True)
class RFASTSettings(Settings):
    """The weights are those of each neighbor on a ring. More neighbors share the same total."""

    model_weight: float
    tracker_weight: float

    def method_at(self, point):
        laplacian = nx.laplacian_matrix(network_at(point), weight=None).toarray()
        identity, scaled = np.eye(len(laplacian)), 2 * laplacian / laplacian.max()
        mixing = {
            "models": identity - self.model_weight * scaled,
            "trackers": identity - self.tracker_weight * scaled,
        }
        return decentral.RFAST(self.optimizer, mixing=mixing)


@dataclass(frozen=True)
class DirectedSettings(Settings):
    """R-FAST's trackers travel one way around a ring, and its models mostly the other way."""

    next_model_weight: float
    previous_model_weight: float
    previous_tracker_weight: float

    def method_at(self, point):
        identity = np.eye(len(network_at(point)))
        to_next, to_previous = (np.roll(identity, shift, axis=1) - identity for shift in (1, -1))
        models = self.next_model_weight * to_next + self.previous_model_weight * to_previous
        trackers = self.previous_tracker_weight * to_previous
        mixing = {"models": identity + models, "trackers": identity + trackers}
        return decentral.RFAST(self.optimizer, mixing=mixing)


# A search of 48 trials can miss a method's best settings, so every point also tries these lists.
# They hold the best results of further searches on the tuning seeds, and some of their neighbors.
# Most of DiLoCo's rounds have a length with which the last round ends just before the stop.
LISTS = {
    TUNED_A2CID2: [
        A2CiD2Settings(0.0442, 0.95, 4.0),
        A2CiD2Settings(0.0884, 0.9, 2.8),
        A2CiD2Settings(0.354, 0.3, 2.8),
        A2CiD2Settings(0.177, 0.8, 2.8),
        A2CiD2Settings(0.5, 0.5, 2.0),
        A2CiD2Settings(0.354, 0.5, 2.8),
        A2CiD2Settings(0.0442, 0.9, 32.0),
        A2CiD2Settings(0.0442, 0.8, 16.0),
        A2CiD2Settings(0.707, 0.0, 5.6, rescale="none"),
        A2CiD2Settings(0.0442, 0.9, 45.0),
        A2CiD2Settings(0.354, 0.5, 2.8, clip=1.2),
        A2CiD2Settings(0.177, 0.9, 4.0, clip=0.6),
    ],
    "All-reduce": [
        AllReduceSettings(5.66, 0.7, 300, clip=0.15),
        AllReduceSettings(22.6, 0.6, 180, clip=0.0375),
        AllReduceSettings(5.66, 0.6, 720, clip=0.3),
        AllReduceSettings(4.0, 0.6, 240, clip=0.6),
        AllReduceSettings(4.0, 0.7, 300, clip=0.15),
        AllReduceSettings(5.66, 0.7, 384, clip=0.15),
        AllReduceSettings(5.66, 0.7, 240, clip=0.15),
        AllReduceSettings(11.3, 0.6, 300, clip=0.075),
        AllReduceSettings(11.3, 0.6, 600, clip=0.15),
        AllReduceSettings(11.3, 0.6, 180, clip=0.075),
        AllReduceSettings(8.0, 0.7, 180),
        AllReduceSettings(8.0, 0.7, 128),
    ],
    "DiLoCo": [
        DiLoCoSettings(0.125, 0.5, 5.6, 0.4, 0.86),
        DiLoCoSettings(0.354, 0.3, 2.8, 0.4, 1.82),
        DiLoCoSettings(1.41, 0.0, 1.4, 0.7, 3.81, rescale="none", clip=1.2),
        DiLoCoSettings(0.125, 0.3, 4.0, 0.5, 0.43),
        DiLoCoSettings(0.125, 0.0, 5.6, 0.5, 0.58),
        DiLoCoSettings(0.25, 0.0, 5.6, 0.3, 0.66),
        DiLoCoSettings(0.0442, 0.3, 16.0, 0.5, 0.86),
        DiLoCoSettings(0.0884, 0.3, 11.0, 0.5, 1.27, clip=1.2),
        DiLoCoSettings(0.0884, 0.3, 5.6, 0.5, 3.81, rescale="none", clip=2.4),
        DiLoCoSettings(0.25, 0.3, 2.8, 0.4, 2.54),
        DiLoCoSettings(0.177, 0.0, 8.0, 0.5, 0.907),
        DiLoCoSettings(0.125, 0.0, 5.6, 0.5, 3.47),
    ],
    "R-FAST": [
        RFASTSettings(1.41, 0.9, 0.45, 0.45),
        RFASTSettings(1.8, 0.96, 0.5, 0.465, clip=0.08),
        RFASTSettings(2.0, 0.963, 0.494, 0.41, clip=0.23),
        RFASTSettings(2.0, 0.9, 0.45, 0.45, clip=0.3),
        RFASTSettings(2.83, 0.95, 0.45, 0.45),
        RFASTSettings(2.0, 0.95, 0.4, 0.4, clip=0.6),
        RFASTSettings(0.5, 0.95, 0.45, 0.45, clip=0.15),
        RFASTSettings(1.0, 0.95, 0.45, 0.45, clip=0.075),
        RFASTSettings(2.0, 0.98, 0.45, 0.45, clip=0.0375),
        RFASTSettings(4.0, 0.95, 0.45, 0.45, clip=0.3),
        RFASTSettings(1.41, 0.95, 0.4, 0.4),
        RFASTSettings(0.5, 0.98, 1 / 3, 1 / 3, clip=0.15),
    ],
}
# The automatic search does not vary mixing weights, so this curve has only a list. Each entry is
# the result of up to 1,000 trials at one point, on a faster imitation of the simulator.
DIRECTED_LIST = [
    DirectedSettings(0.28, 0.9, 0.48, 0.32, 0.42),
    DirectedSettings(0.34, 0.915, 0.46, 0.25, 0.38),
    DirectedSettings(0.5, 0.94, 0.42, 0.17, 0.36),
    DirectedSettings(0.3, 0.91, 0.46, 0.28, 0.35),
    DirectedSettings(0.36, 0.935, 0.43, 0.14, 0.25),
    DirectedSettings(0.27, 0.966, 0.31, 0.036, 0.145),
    DirectedSettings(0.16, 0.95, 0.72, 0.27, 0.44),
    DirectedSettings(0.35, 0.945, 0.64, 0.22, 0.5),
    DirectedSettings(0.77, 0.93, 0.52, 0.08, 0.45),
]


def compare_at(point, methods, **options):
    """Run the methods for 40 simulated seconds."""
    graph = network_at(point)
    return decentral.compare(
        DIGITS | {"partition": point.partition},
        graph,
        methods,
        cluster=decentral.Cluster(decentral.cluster.LogNormal(mean_s=GRADIENT_S, sigma=0.3)),
        stop=40.0,
        record=decentral.Record(count=2, workers=len(graph)),
        **options,
    )


def tuning_error(point, entry):
    """Return an entry's mean error on the tuning seeds, or infinity if the entry fails."""
    with warnings.catch_warnings():  # The best settings for one point may diverge at another.
        warnings.simplefilter("ignore", decentral.RunWarning)
        try:
            (run,) = compare_at(point, [entry.method_at(point)], seeds=TUNING_SEEDS)
        except decentral.InvalidInput:  # On your network, a round may be too short for a worker.
            return np.inf
    return np.nan_to_num(run.metrics[ERROR][:, -1].mean(), nan=np.inf, posinf=np.inf)


def best_of_list(point, entries):
    """Return the entry with the lowest mean error on the tuning seeds, and that error."""
    errors = [tuning_error(point, entry) for entry in entries]
    return entries[np.argmin(errors)], min(errors)


def row_of(point, runs, settings):
    """Return the row of the table for a comparison that has one method."""
    (row,) = json.loads(runs.table([ERROR, "bytes"], format="json"))
    latency_s = np.median([link["latency_s"] for link in network_at(point).edges.values()])
    return row | asdict(point) | {"latency_s": latency_s, "tuned": settings}


def row_of_entry(point, name, entry):
    """Run an entry of a list on the reported seeds, and return its row."""
    runs = compare_at(point, {name: entry.method_at(point)}, seeds=SEEDS)
    return row_of(point, runs, asdict(entry))


def rows_at(point, methods, search=SEARCH, folder=FOLDER):
    """Yield each method's row, with the better of its search's result and its list's best entry."""
    searched = compare_at(
        point,
        methods,
        seeds=SEEDS,
        tune=search | {"metric": ERROR, "seeds": TUNING_SEEDS},
        # An interrupted study continues its searches from this folder.
        out=f"{folder}/{point.partition}-{point.latency_factor:.3g}-{point.transfer_s or 0}",
    )
    searches = json.loads((searched.folder / "tuning.json").read_text())["algorithms"]
    for name in methods:
        row = row_of(point, searched.only(name), searched[name].info["tuned"])
        if name in LISTS:
            entry, error = best_of_list(point, LISTS[name])
            scores = [trial["score"] for trial in searches[name.replace(" ", "_")]["trials"]]
            if all(score is None or error < score for score in scores):
                row = row_of_entry(point, name, entry)
        yield row


def directed_rows_at(point):
    """Yield the row of R-FAST with directed weights, if the workers form a ring in their order."""
    graph = network_at(point)
    workers = list(graph)
    if nx.is_path(graph, [*workers, workers[0]]):
        entry, _ = best_of_list(point, DIRECTED_LIST)
        yield row_of_entry(point, DIRECTED_RFAST, entry)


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
    "R-FAST": {"marker": "v", "label": "R-FAST with symmetric weights"},
    DIRECTED_RFAST: {"marker": "v", "fillstyle": "none", "linestyle": "--"},
}


CAPTION = (
    "Directed R-FAST chose among 9 settings from searches of up to 1,000 trials. The other curves "
    "got 48 automatic trials per point.\nAll-reduce, DiLoCo, symmetric R-FAST and the tuned A2CiD2 "
    "also tried 12 settings each from further searches."
)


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
    if DIRECTED_RFAST in styles:
        styles[DIRECTED_RFAST]["color"] = styles["R-FAST"]["color"]
    with plt.rc_context(STYLE | {"axes.xmargin": 0.05}):
        figure = plt.Figure(figsize=(9, 4.9), layout="constrained")
        (panels,) = figure.subplots(1, len(PANELS), sharey=True, squeeze=False)
        for axes, (title, points) in zip(panels, PANELS.items(), strict=True):
            of_panel = [row for row in rows if row["point"] in points]
            for name, style in styles.items():
                draw_method(axes, [row for row in of_panel if row["algorithm"] == name], **style)
            quantity = "time to send one model" if points[0].transfer_s else "median latency"
            axes.set(title=title, xlabel=f"{quantity} (ms)")
        panels[0].set_ylabel("suboptimality of the workers' own models")
        figure.legend(handles=panels[0].lines, loc="outside upper left", ncols=4)
        figure.supxlabel(CAPTION, fontsize="small")
    return figure


if __name__ == "__main__":
    rows = []
    for point in itertools.chain(*PANELS.values()):
        rows += rows_at(point, methods_at(point))
        rows += directed_rows_at(point)
    TABLE.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    draw().savefig("runs/latency.png", dpi=200)
