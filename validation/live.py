"""Compare the simulator with real processes, and write the table of docs/live.md and the
figure docs/images/live.png.

This takes five minutes and needs an otherwise idle machine. `python validation/live.py wire`
measures message times instead.
"""

import contextlib
import dataclasses
import multiprocessing
import re
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

import decentral as d
from decentral import load_cluster
from decentral.analysis.fit_cluster import write_cluster
from decentral.analysis.trace_summary import summary_of
from decentral.cluster.compute import Gamma
from decentral.cluster.links import TableLinks
from decentral.experiment.launchers import launcher_from
from decentral.live import Processes, live, verify
from decentral.live.wire import Wire, new_key
from decentral.plotting.canvas import canvas
from decentral.plotting.style import INK, SKY, save_figure

ROOT = Path(__file__).parents[1]
N, SECONDS = 8, 25.0
SGD = {"kind": "sgd", "learning_rate": 0.1}
PLAIN = d.Cluster(Gamma(0.1, 9.0), d.Links(latency_s=0.02))
ONE_SLOW = tuple(
    tuple(0.2 if {i, j} == {0, 1} else 0.02 * (i != j) for j in range(N)) for i in range(N)
)
STRAGGLERS = dataclasses.replace(PLAIN, slow_workers=2, slow_factor=3.0)
SETTINGS = {
    "A2CiD2": (d.A2CiD2(SGD), d.Rendezvous(), PLAIN),
    "blocking gossip": (d.Gossip(SGD), d.Rendezvous(wait=True, count="fixed"), PLAIN),
    "server, stragglers": (d.SGD(SGD), d.Server(), STRAGGLERS),
    "gossip, a slow link": (
        d.Gossip(SGD),
        d.Rendezvous(),
        dataclasses.replace(PLAIN, links=TableLinks(ONE_SLOW)),
    ),
    "AD-PSGD, a crash": (
        d.ADPSGD(SGD),
        d.Mailbox(),
        dataclasses.replace(PLAIN, faults=d.Faults(down=((3, 5.0, 15.0),), on_return="copy")),
    ),
    "all-reduce, stragglers": (d.SGD(SGD), d.AllReduce(), STRAGGLERS),
    "gossip, no emulated delays": (d.Gossip(SGD), d.Rendezvous(), None),
}
QUANTITIES = (
    "gradients per worker and second",
    "messages per worker and second",
    "idle time (%)",
    "mean staleness",
)
RUNS = ("real processes", "simulated, calibrated", "simulated, not calibrated")


def quantities(result):
    """Return the values of ``QUANTITIES`` for a result.

    An exchange counts as one message for each of its two workers.
    """
    rates, times = result.trace.realized_rates(), summary_of(result.trace)
    return np.array(
        [rates["gradient"], rates["message"], 100 * times["idle_mean"], times["staleness_mean"]]
    )


def runs(launcher, algorithm, protocol, cluster):
    """Return a live run, a simulation calibrated on its measured times, and a simulation of the
    specified cluster, if any.
    """
    data = d.problem.digits(n=N, partition="label", batch_size=8, dtype="float32")
    what, how = (
        (data, d.topology.named("ring", n=N), algorithm, protocol),
        {"record": d.Record(count=50)},
    )
    how["stop"] = SECONDS if cluster else SECONDS / 5
    real = live(*what, cluster, processes=Processes(launcher), **how)
    print(found := verify(real, launcher=launcher))
    assert found
    with tempfile.TemporaryDirectory() as folder:
        write_cluster(real.trace, f"{folder}/mine.toml")
        measured = load_cluster(
            f"{folder}/mine.toml", **({"faults": cluster.faults} if cluster else {})
        )
    return [real, *(d.simulate(*what, cluster=one, **how) for one in (measured, cluster) if one)]


def table(found):
    lines = [f"| setting | run | {' | '.join(QUANTITIES)} |", "|---|---" + "|---:" * 4 + "|"]
    for name, results in found.items():
        for run, result in zip(RUNS, results, strict=False):
            cells = [f"{x:.1f}" if k == 2 else f"{x:.2f}" for k, x in enumerate(quantities(result))]
            lines.append(f"| {name if run == RUNS[0] else ''} | {run} | {' | '.join(cells)} |")
    return "\n".join(lines)


def draw(found):
    colors = {"real processes": SKY, "simulator, not calibrated": INK}
    note = (
        f"{N} workers, digits sorted by label, one seed. Emulated delays: 0.1 s per gradient, "
        "20 ms per message."
    )
    with canvas(
        "The same spec in the simulator and on real processes", rows=2, columns=3, note=note
    ) as (
        figure,
        grid,
    ):
        for axes, (name, results) in zip(np.ravel(grid), found.items(), strict=False):
            for result, (label, color), width in zip(
                results[::2], colors.items(), (3.5, 1.2), strict=True
            ):
                axes.plot(
                    result.metrics["time_s"][0],
                    result.metrics["loss"][0],
                    label=label,
                    color=color,
                    lw=width,
                )
            axes.set(title=name, xlabel="time (s)", ylabel="loss", ylim=(0, None))
        grid[0][0].legend()
    save_figure(figure, ROOT / "docs/images/live.png")


def compare():
    with launcher_from("spawn", Path()) as (launcher, _):
        found = {name: runs(launcher, *setting) for name, setting in SETTINGS.items()}
    for name, (real, calibrated, *_) in found.items():
        with np.errstate(all="ignore"):
            print(
                f"{name:24} off by (%)",
                np.round(100 * (quantities(calibrated) / quantities(real) - 1), 1),
            )
    page = ROOT / "docs/live.md"
    page.write_text(
        re.sub(r"\| setting \| run \|.*\n(\|.*\n)*", table(found) + "\n", page.read_text())
    )
    draw(found)


def next_message(wire):
    while not (message := wire.receive(1.0)):
        pass
    return message


def echo(key, address):
    with contextlib.closing(Wire(key, "127.0.0.1")) as wire:
        wire.send(address, {"address": wire.address})
        while arrays := next_message(wire)[1]:
            wire.send(address, {}, arrays)


def time_messages():
    key = new_key()
    with contextlib.closing(Wire(key, "127.0.0.1")) as wire:
        multiprocessing.get_context("spawn").Process(target=echo, args=(key, wire.address)).start()
        address = next_message(wire)[0]["address"]
        for size, repeats in ((2_600, 2000), (4_000_000, 20)):
            message, seconds = [np.zeros(size, np.uint8)], []
            for _ in range(repeats):
                began = time.perf_counter()
                wire.send(address, {}, message)
                next_message(wire)
                seconds.append(time.perf_counter() - began)
            print(f"{size:,} bytes one way: {np.median(seconds) / 2 * 1e3:.3g} ms")
        wire.send(address, {})


if __name__ == "__main__":
    time_messages() if sys.argv[1:] == ["wire"] else compare()
