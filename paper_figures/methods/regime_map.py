"""The regime map: the fastest method to a target loss, by message time, spread of worker speeds,
and data partition.

Nine synchronous and asynchronous methods are tuned in every cell of the map with the same
number of trials.
"""

import math

import numpy as np
from matplotlib.colors import to_rgb
from numpy.typing import ArrayLike

from decentral import load_cluster
from decentral.analysis.names import proper_name
from decentral.analysis.statistics import Paired, cost_to_target, in_pairs, missing_and_mean, paired
from decentral.cluster import read_cluster
from decentral.cluster.traffic.transport import LinkTable
from decentral.plotting.canvas import canvas
from decentral.plotting.style import INK, KHAKI, colors
from paper_figures._lib.claims import Claims
from paper_figures._lib.helpers import edge_of_tuning, final, legend_above
from paper_figures._lib.runs import Experiment

HORIZON_S = {0.01: 15.0, 0.1: 15.0, 1.0: 30.0, 10.0: 150.0}
"""The length of the runs in seconds, for each ratio of the message time to the
mean gradient time.
"""
SPREADS = (1, 2, 4, 8)
"""The ratios of the fastest worker's speed to the slowest worker's.

Speeds are constant during a run.
"""
PARTITIONS = {"iid": "IID data", "dirichlet": "Non-IID data (Dirichlet 0.1)"}
WORKERS, GRADIENT_S, MESSAGE_BYTES, TARGET = 16, 0.1, 2600, 0.15
ASYNCHRONOUS = ("ad-psgd", "gossip", "a2cid2", "ringmaster")
SYNCHRONOUS = ("all-reduce", "balanced", "m-synchronous", "local-sgd", "d-psgd")
SENDS_LESS = ("local-sgd", "ad-psgd", "gossip", "a2cid2")
NETWORKS = ("nvlink_node", "a40_25gbe", "jean_zay_a100", "wan_five", "home_broadband")
TOKENS, FLOPS_PER_TOKEN, BYTES, PARAMETERS = 16_384, 6, 2, 1e9
"""The dense transformer that is used to place real clusters on the map.

The values are the tokens per gradient and device (assumed), the FLOPs per parameter and token for
the forward and backward passes (Kaplan et al. 2020, not checked against the paper), the bytes per
parameter in a message (bfloat16), and the number of parameters, which cancels out.
"""


def cell(ratio: float, spread: int, partition: str, *, rescale: bool) -> Experiment:
    """Return the experiment of one cell of the map, with the settings that a user who knows the
    cluster would choose.

    Speeds are evenly spaced on a log scale and have mean 1, so all cells compute the same number of
    gradients per second. They are permuted so that neighbors in the graph have dissimilar speeds.
    AD-PSGD sends as many messages as the NICs can carry, but at most one per gradient. A round of
    local SGD lasts 8 mean gradient times, or as long as its all-reduce (1.9 message times) if that
    is longer, and faster workers take more steps in it. With ``rescale``, the methods that are
    biased toward fast workers scale those workers' gradients down. The cells with fast links that
    conjectures compare use 60 seeds.
    """
    speeds = float(spread) ** (np.arange(WORKERS) / (WORKERS - 1))
    speeds = (speeds / speeds.mean())[(7 * np.arange(WORKERS)) % WORKERS].round(9).tolist()
    overrides = [
        f"problem.partition={partition}",
        f"cluster.links.nic_bytes_per_s={MESSAGE_BYTES / (ratio * GRADIENT_S)!r}",
        f"cluster.speeds={speeds}",
        f"stop.time_s={HORIZON_S[ratio]}",
        f"algorithm.ad-psgd.protocol.messages_per_gradient={min(1.0, 0.25 / ratio)!r}",
        f"algorithm.local-sgd.protocol.round_s={max(8, round(2 * ratio)) * GRADIENT_S!r}",
    ]
    if not rescale:
        overrides += [f"algorithm.{name}.rescale=none" for name in SENDS_LESS]
    if ratio == 0.01 and (spread == 8 or (spread, partition) == (1, "iid")):
        overrides.append("seeds=60")
    plain = "-plain" if partition != "iid" and not rescale else ""
    folder = f"regime_map-{partition}-{ratio:g}-{spread:g}{plain}"
    return Experiment("regime_map", tuple(overrides), folder=folder)


CELLS = {
    # With IID data there is no bias to correct, and rescaling only slows training down.
    (partition, ratio, spread): cell(ratio, spread, partition, rescale=partition != "iid")
    for partition in PARTITIONS
    for spread in SPREADS
    for ratio in HORIZON_S
}
PLAIN = cell(0.01, 8, "dirichlet", rescale=False)
"""An additional experiment, not shown on the map, that measures the effect of
turning rescaling off.
"""
EXPERIMENTS = (*CELLS.values(), PLAIN)
SMOKE_EXPERIMENTS = (CELLS["dirichlet", 0.01, 1],)


def times(run, name: str) -> np.ndarray:
    """Return the simulated seconds to the target loss, shape ``(seeds,)``, or inf for a seed
    that never reaches it.
    """
    return cost_to_target(run.metrics[name], "loss", TARGET)


def ranking(run, names) -> list[str]:
    """Sort methods from best to worst, first by the number of seeds that miss the target and
    then by the others' mean time.
    """
    return sorted(names, key=lambda name: missing_and_mean(times(run, name)))


EFFICIENCIES = {"jean_zay_a100": 0.64, "nvlink_node": 0.46, "opu_rack": 0.46, "wan_five": 0.433}
"""The fraction of the peak FLOP rate that training achieves on each cluster.

The values are those of MPT-7B on 8 A100 and on 8 H100 (mosaicml/llm-foundry@8c8dd48), and
INTELLECT-1's 41.4% divided by the 95.7% of the time that it spent computing. For GPUs without
NVLink, 0.4 is assumed.
"""


def message_over_gradient(name: str) -> float:
    """Return the ratio of message time to gradient time for a dense transformer on a real cluster.

    Latencies are ignored, as on the map. The message time is averaged over both directions of the
    graph's edges. The workers of a node share its NIC and are assumed to send at the same time.
    """
    hardware = {"efficiency": EFFICIENCIES.get(name, 0.4), "devices_per_worker": 1}
    cluster = load_cluster(
        name, flops_per_gradient=FLOPS_PER_TOKEN * TOKENS * PARAMETERS, hardware=hardware
    )
    edges = read_cluster(name).topology().edges
    source, target = np.concatenate([edges, edges[:, ::-1]]).T
    bytes_per_s = 1e9 / LinkTable.between(cluster.links, source, target, 1, 0).transmission_ns
    sharing = getattr(cluster.links, "node_size", 1)
    between = source // sharing != target // sharing
    s_per_byte = (
        (sharing / bytes_per_s[between]).mean() if between.any() else (1 / bytes_per_s).mean()
    )
    return BYTES * PARAMETERS * s_per_byte / cluster.compute.mean_s


def draw_cell(axes, x: float, y: float, run, style) -> None:
    """Draw a cell with its winner, and with the runner-up if the two are not
    significantly different.

    A method that misses the target on any seed cannot win.
    """
    first, second = ranking(run, run.algorithms)[:2]
    best, next_best = times(run, first), times(run, second)
    text = {"ha": "center", "va": "center", "fontsize": 7.5}
    if not np.isfinite(best).all():
        axes.text(x, y, "none", **text)
        return
    interval = paired(best, next_best).ratio_interval
    alone = not np.isfinite(next_best).all() or (interval is not None and interval[1] < 1)
    names = (first,) if alone else (first, second)
    others, other_class = (SYNCHRONOUS, "S") if first in ASYNCHRONOUS else (ASYNCHRONOUS, "A")
    baseline = ranking(run, [name for name in others if name in run.algorithms])[0]
    margin = times(run, baseline).mean() / best.mean()
    left, right, bottom, top = x - 0.49, x + 0.49, y - 0.49, y + 0.49
    axes.fill(
        [left, left, right, right], [bottom, top, top, bottom], color=style[names[-1]], linewidth=0
    )
    axes.fill([left, left, right], [bottom, top, top], color=style[first], linewidth=0)
    edge = " *" if edge_of_tuning(run, first, second) else ""
    other = f"{other_class} ×{margin:.3g}" if np.isfinite(margin) else f"{other_class}: missed"
    axes.text(x, y + 0.27, " ≈\n".join(names), fontweight="bold", **text)
    axes.text(x, y - 0.26, f"{best.mean():.2g} s{edge}\n{other}", **text)


def draw(runs):
    methods = [*SYNCHRONOUS, *ASYNCHRONOUS]
    # The palette has only eight colors for the nine methods.
    palette = colors([name for name in methods if name != "balanced"]) | {"balanced": KHAKI}
    # The colors are lightened so that text on them is legible.
    style = {name: 0.45 + 0.55 * np.array(to_rgb(palette[name])) for name in methods}
    ratios = {name: message_over_gradient(name) for name in NETWORKS}
    clusters = "; ".join(
        f"{k} {name} ({ratio:.3g})" for k, (name, ratio) in enumerate(ratios.items(), 1)
    )
    note = (
        f"Simulated seconds until the averaged model reaches a loss of {TARGET:g}, averaged over "
        f"seeds, for softmax regression on digits. In every cell, {WORKERS} workers compute "
        f"{WORKERS / GRADIENT_S:g} gradients/s in total. Links have no latency, so the message "
        "time is bytes / bandwidth. Each method uses the best of five learning rates. A method "
        "that misses the target on any seed is excluded. Three cells with the fastest links use "
        "more seeds. A cell has two colors if the winner and the runner-up are not significantly "
        "different (paired, 95 % level). The last line is the time of the best method of the "
        "other class (A: asynchronous, S: synchronous) divided by the winner's. A star means that "
        "a best learning rate is on the edge of its grid. Circles mark real clusters for a dense "
        f"transformer of any size, with {TOKENS:,} tokens per gradient and device (assumed), "
        f"{FLOPS_PER_TOKEN} FLOPs per parameter and token (not checked against the paper), and "
        f"{BYTES} bytes per parameter. Workers that share a NIC send at the same time. Each "
        "cluster has one device type, so its spread is 1. Ratios above 30 are off the axis. The "
        f"clusters and their ratios are: {clusters}."
    )
    with canvas("", columns=2, panel=(5.2, 5.0), note=note) as (figure, (row,)):
        for axes, (partition, title) in zip(row, PARTITIONS.items(), strict=True):
            for (where, ratio, spread), experiment in CELLS.items():
                if where == partition and (not runs.smoke or experiment in SMOKE_EXPERIMENTS):
                    draw_cell(axes, np.log10(ratio), np.log2(spread), runs[experiment], style)
            for number, ratio in enumerate(ratios.values(), 1):
                circle = {"boxstyle": "circle,pad=0.15", "facecolor": "white", "edgecolor": INK}
                if ratio < 30:
                    axes.text(
                        np.log10(ratio),
                        0,
                        number,
                        ha="center",
                        va="center",
                        fontsize=6.5,
                        bbox=circle,
                    )
            axes.set(
                title=title,
                xlabel="message time / gradient time",
                ylabel="fastest / slowest worker",
            )
            axes.set(
                xlim=(-2.5, 1.5),
                xticks=np.log10([*HORIZON_S]),
                xticklabels=["0.01", "0.1", "1", "10"],
            )
            axes.set(ylim=(-0.5, 3.5), yticks=np.log2(SPREADS), yticklabels=SPREADS)
            axes.grid(visible=False)
        for name, color in style.items():
            row[0].fill(
                [],
                [],
                color=color,
                label=f"{proper_name(name)} ({'A' if name in ASYNCHRONOUS else 'S'})",
            )
        legend_above(row[0], "The fastest method and its time to the target loss", 5)
    return figure


def censored_ratio(
    first: ArrayLike, second: ArrayLike, ends: tuple[ArrayLike, ArrayLike]
) -> tuple[Paired, tuple[float, float]]:
    """Compare two methods' times to a target, counting a seed that missed the target as if it had
    reached it at the end.

    Args:
        first: The times of the first method, shape ``(seeds,)``, with ``inf`` where the target
            was not reached.
        second: The times of the second method on the same seeds.
        ends: The times at which the runs of the two methods end.

    Returns:
        The paired comparison, and a lower and an upper bound on the true ratio. The bounds are
        those of the confidence
            interval, but are 0 or infinite on the side of a method that missed the target.
    """
    first, second = in_pairs(first, second)
    pair = paired(np.minimum(first, ends[0]), np.minimum(second, ends[1]))
    low, high = pair.ratio_interval or (0.0, math.inf)
    return pair, (
        low if np.isfinite(second).all() else 0.0,
        high if np.isfinite(first).all() else math.inf,
    )


def compared(sides, accepted) -> tuple[Paired, str, str]:
    """Return the paired ratio of two methods' times to the target, a note, and the reason why it is
    undecided, if any.

    If a method missed the target on some seeds, the ratio is only a bound.
    """
    found = [times(run, name) for run, name in sides]
    note = " over ".join(name for _, name in sides)
    pair, (least, most) = censored_ratio(
        *found, [final(run, name, "time_s") for run, name in sides]
    )
    if np.isfinite(found).all():
        return pair, note, ""
    missed = "seeds that missed the target, counted until the runs end: {} and {}".format(
        *np.isinf(found).sum(1)
    )
    low, high = accepted[0] or 0, accepted[1] or np.inf
    decided = least > high or most < low or low <= least <= most <= high
    return (
        pair,
        f"{note}; {missed}",
        "" if decided else f"the ratio may be from {least:.3g} to {most:.3g}",
    )


CAUSES = {
    "M1": (
        "Our expectation: Ringmaster updates after every gradient and all-reduce after every 16, "
        "which is about equally fast."
    ),
    "M7": (
        "Our setting: most seeds reach the target before the missing data matter, and a "
        "few never reach it."
    ),
    "M8": (
        "Our expectation: without rescaling, fast workers take larger steps, and within these runs "
        "that gains more than the bias costs."
    ),
}


def claims(runs):
    """Check the predictions from theory that were written down before the map was computed."""
    checked = Claims("Regime map", CAUSES, origin="ours", tag="derived", tier="convex")
    if runs.smoke:
        return checked
    fast_equal, fast_spread = CELLS["iid", 0.01, 1], CELLS["iid", 0.01, 8]
    slow_equal, non_iid = CELLS["iid", 10.0, 1], CELLS["dirichlet", 0.01, 8]
    waits_less = ("balanced", "m-synchronous", "local-sgd", *ASYNCHRONOUS)
    bias = "gossip and AD-PSGD minimize sum r_i f_i, where r_i is the gradient rate of worker i"
    # The last two entries are the cell and methods of the numerator and of the denominator.
    for id, text, source, accepted, *sides in (
        (
            "M1",
            "Fast links, equal speeds, iid: best asynchronous over best synchronous",
            "with equal compute times averaging all workers' fresh gradients is optimal (Tyurin, "
            "Richtárik 2023, not checked)",
            (1.0, None),
            (fast_equal, ASYNCHRONOUS),
            (fast_equal, SYNCHRONOUS),
        ),
        (
            "M2",
            "Fast links, iid: all-reduce at spread 8 over all-reduce at spread 1",
            "a round takes the slowest worker's 0.34 s, against 0.12 s for the last "
            "of 16 equal ones",
            (2.4, 3.4),
            (fast_spread, ("all-reduce",)),
            (fast_equal, ("all-reduce",)),
        ),
        (
            "M3",
            "Fast links, iid, spread 8: all-reduce over the best method that does not "
            "wait for all workers",
            "in the slowest worker's 0.34 s, all-reduce computes 16 gradients and workers that "
            "never wait compute 54",
            (1.5, None),
            (fast_spread, ("all-reduce",)),
            (fast_spread, waits_less),
        ),
        (
            "M4",
            "Fast links, iid: gossip at spread 8 over gossip at spread 1",
            "no worker waits, and the number of gradients per second is the same",
            (None, 1.5),
            (fast_spread, ("gossip",)),
            (fast_equal, ("gossip",)),
        ),
        (
            "M5",
            "Slow links, equal speeds, iid: all-reduce over the best that communicates less than "
            "once per gradient",
            "at ratio 10 all-reduce spends 1.8 of 1.9 s per gradient on messages",
            (2.0, None),
            (slow_equal, ("all-reduce",)),
            (slow_equal, SENDS_LESS),
        ),
        (
            "M6",
            "Slow links, equal speeds, iid: Ringmaster over all-reduce",
            "the server's NIC carries one gradient per second, all-reduce 16 in 1.9 s",
            (2.0, None),
            (slow_equal, ("ringmaster",)),
            (slow_equal, ("all-reduce",)),
        ),
        (
            "M7",
            "Fast links, spread 8, Dirichlet: m-synchronous over all-reduce",
            "the slowest four workers' data are never used",
            (1.0, None),
            (non_iid, ("m-synchronous",)),
            (non_iid, ("all-reduce",)),
        ),
        (
            "M8",
            "Fast links, spread 8, Dirichlet: gossip without rescaling over gossip with it",
            bias,
            (1.0, None),
            (PLAIN, ("gossip",)),
            (non_iid, ("gossip",)),
        ),
        (
            "M8",
            "Fast links, spread 8, Dirichlet: AD-PSGD without rescaling over AD-PSGD with it",
            bias,
            (1.0, None),
            (PLAIN, ("ad-psgd",)),
            (non_iid, ("ad-psgd",)),
        ),
        (
            "M9",
            "Fast links, equal speeds, iid: gossip over A2CiD2, within 10 %",
            "workers that see the same data hardly drift apart, and on the exponential graph chi_1 "
            "is not much above chi_2",
            (0.9, 1.1),
            (fast_equal, ("gossip",)),
            (fast_equal, ("a2cid2",)),
        ),
    ):
        sides = [(runs[experiment], names) for experiment, names in sides]
        best = [(run, ranking(run, names)[0]) for run, names in sides]
        measured, note, undecided = compared(best, accepted)
        edge = "; ".join(filter(None, (edge_of_tuning(run, *names) for run, names in sides)))
        checked.check(
            id,
            f"{text}, time to target",
            accepted,
            measured,
            source=source,
            rule="overlaps" if id == "M9" else "inside",
            undecided=edge or undecided,
            note=note,
        )
    return checked
