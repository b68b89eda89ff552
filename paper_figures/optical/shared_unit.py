"""Shared OPUs: the number of workers at which one OPU becomes the bottleneck, and at which
backpropagation is faster.

The script simulates the events of ``decentral.protocol.Mailbox``. The optical processing unit (OPU)
is a model, and no real one was measured.
"""

import numpy as np

from decentral.analysis.activity import throughput
from decentral.cluster import Cluster, optical_units_from
from decentral.cluster.compute import LogNormal
from decentral.plotting.canvas import canvas
from decentral.plotting.style import ORANGE, PURPLE
from decentral.protocol import Mailbox, Requirements, StepCosts, StopAtTime
from decentral.protocol.optical_requests import Service, request_cost
from decentral.topology import named
from decentral.workload.step.optical import RandomProjection
from paper_figures._lib.helpers import color_of, ticks

EXPERIMENTS = ()
PARAMETERS, SAMPLES = 2.7e9, 32
"""The parameters of a deep MLP and its samples per gradient.

The model's error has 1,000 elements and is projected to 1,000 outputs, as
in https://arxiv.org/abs/2409.12965.
"""
WORKERS = {"1 TFLOP/s": 1e12, "100 TFLOP/s": 1e14}
"""The FLOP/s that a worker achieves, for a CPU or small accelerator and for a data-center GPU at
a third of its peak.
"""
OPUS = {"Gen-2": ORANGE, "Gen-3": PURPLE}
SIZES = (2, 4, 8, 16, 32, 64)
SERVICE = Service(RandomProjection(1000, 1000, batch=SAMPLES, mode="anchor", signed=True))


def units(n: int, name: str):
    return optical_units_from({"device": f"LightOn OPU {name}", "latency_s": 5e-6}, n)


def environment_of(n: int, name: str, cluster: Cluster):
    topology = named("complete" if n < 4 else "ring", n=n)
    with_unit = Cluster(cluster.compute, optical_units=units(n, name))
    return Mailbox().environment(topology, Requirements(), with_unit, StepCosts(service=SERVICE))


def simulated(n: int, name: str, cluster: Cluster, gradients: int = 4000) -> float:
    """Return the simulated total number of gradients per second of ``n`` workers
    that share one OPU.
    """
    environment = environment_of(n, name, cluster)
    horizon_s = gradients / (n * environment.gradients_per_s)
    return throughput(Mailbox().timeline(environment, StopAtTime(horizon_s), 0)).gradients_per_s


def draw(runs):
    frames = {name: request_cost(SERVICE.task, units(2, name)[0]) for name in OPUS}
    note = (
        f"A deep MLP with {PARAMETERS:.2g} parameters, {SAMPLES} samples per gradient and 6 "
        "FLOPs per parameter and sample. Direct feedback alignment (DFA) needs two thirds of these "
        "FLOPs (but all of them in a transformer) and one projection of each sample's error: "
        f"{SERVICE.task.describe(units(2, 'Gen-2')[0].hardware)}, so {frames['Gen-2'].frames} "
        "frames per gradient. One OPU serves all workers in order of arrival over PCIe (2 GB/s, "
        "assumed latency 5 µs). Dots are event simulations of the mailbox protocol with log-normal "
        "compute times (sigma 0.2). Lines are the upper bounds for workers that never wait and an "
        "OPU that is never idle. ρ is the OPU time of a gradient divided by its time with "
        "backpropagation. With local projection, workers project their own errors at no cost. "
        "These rates do not measure accuracy, which differs between DFA and backpropagation. No "
        "real OPU was measured."
    )
    title = "A shared OPU becomes the bottleneck with few workers"
    with canvas(title, columns=2, panel=(4.9, 3.6), note=note) as (figure, (row,)):
        for axes, (text, flops_per_s) in zip(row, WORKERS.items(), strict=True):
            # The time of a gradient with backpropagation.
            seconds = 6 * PARAMETERS * SAMPLES / flops_per_s
            cluster, n = Cluster(LogNormal(seconds, 0.2)), np.arange(1, 65)
            axes.plot(n, n / seconds, color=color_of("backpropagation"), label="Backpropagation")
            axes.plot(
                n, 1.5 * n / seconds, ":", color=color_of("dfa"), label="DFA, local projection"
            )
            label = "workers"
            for name, color in OPUS.items():
                bound = [
                    k * environment_of(k, name, cluster).gradients_per_s for k in n[1:].tolist()
                ]
                axes.plot(n[1:], bound, color=color, linewidth=1.4)
                dots = [simulated(k, name, cluster) for k in SIZES]
                axes.plot(SIZES, dots, "o", color=color, markersize=5, label=f"DFA, one {name} OPU")
                rho = frames[name].bottleneck_s / seconds
                label += (
                    f"\n{name}: ρ = {rho:.2g}, saturated from {1 + 2 / 3 / rho:.2g} workers, "
                    "slower than backpropagation"
                )
                label += f" from {1 / rho:.2g}" if rho < 1 / 3 else ""
            axes.set(xscale="log", yscale="log", ylabel="gradients per second, all workers")
            axes.set_title(f"Workers of {text}")
            axes.set_xlabel(label, fontsize=7.5)
            ticks(axes, (1, *SIZES))
        row[0].legend(fontsize=8)
    return figure
