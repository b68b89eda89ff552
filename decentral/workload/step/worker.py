"""The cost of a worker's gradient on real devices, and the resulting throughput and price."""

from __future__ import annotations

import dataclasses
import itertools
import math
from functools import lru_cache

import numpy as np

from decentral._internal import ties
from decentral.cluster.cluster import Cluster
from decentral.cluster.hardware import Hardware
from decentral.cluster.job import Job
from decentral.cluster.prices import Prices
from decentral.errors import Conflict
from decentral.workload.models import Workload
from decentral.workload.step.calibration import measured_speed
from decentral.workload.step.energy import JOULES_PER_KWH, LOAD_OVER_TDP, power_w
from decentral.workload.step.estimate import Estimate
from decentral.workload.step.layout_rules import ineffective_settings
from decentral.workload.step.machine import machine_of
from decentral.workload.step.memory import Memory
from decentral.workload.step.method import MethodCosts
from decentral.workload.step.search import TooLarge as TooLarge
from decentral.workload.step.search import search


@dataclasses.dataclass(frozen=True, eq=False)
class WorkerStep:
    """The layout, time and memory of one gradient, without communication between workers.

    Attributes:
        estimate: The estimate of the fastest worker. In a pipeline, it is that of
            the largest stage.
        steps_s: The seconds of a gradient on each worker's devices, shape ``(workers,)``.
        memory: The memory of the fullest device.
        batch: The sequences or samples in one gradient.
        peak_flops: The 16-bit peak FLOP/s of all devices together.
        layout_text: A description of the layout within a worker.
        warnings: The warnings about that layout.
        host_bytes: The most bytes of messages that a worker keeps in host memory.
        between_sites_bytes: The bytes per gradient that the devices of a worker send to each other
            across nodes, if the nodes are the cluster's sites, and otherwise 0.
        stages: The number of workers that form one pipeline, or 1.
        uses_opus: Whether the method uses the cluster's optical processing units.
        global_batch: The sequences or samples in one update, unless slow links or faults change it.
    """

    estimate: Estimate
    steps_s: np.ndarray
    memory: Memory
    batch: float
    peak_flops: float
    layout_text: str
    warnings: tuple[str, ...]
    host_bytes: float
    between_sites_bytes: float
    stages: int = 1
    uses_opus: bool = False
    global_batch: int = 0

    @property
    def step_s(self) -> float:
        """The seconds of a gradient on the fastest worker."""
        return float(self.steps_s.min())

    @property
    def sequence(self) -> float | None:
        """The tokens per sample, or None if the model has no tokens."""
        return self.estimate.model.tokens_per_sample  # type: ignore[return-value]

    @property
    def tokens(self) -> float:
        """The tokens in one gradient, or the samples if the model has no tokens."""
        return self.batch * (self.sequence or 1)

    @property
    def unit(self) -> str:
        """What ``tokens`` counts: ``"tokens"`` or ``"samples"``."""
        return "tokens" if self.sequence else "samples"

    @property
    def flops(self) -> float:
        """The FLOPs that one gradient requires, without recomputation and projections."""
        return float(
            self.batch * self.estimate.model.gradient_flops * self.estimate.method.gradient_share
        )

    @property
    def sending_s(self) -> float:
        """The seconds per gradient for which a worker's own traffic occupies its busiest NIC."""
        best = self.estimate
        # The mean stage sends less than a middle one, because the ends have one neighbor.
        pp = best.layout.pp
        stage_factor = {"sends": pp / (pp - 1) if pp > 2 else 1.0}
        sent = best.step.sent_bytes
        of_device = sum(
            sent[name] * best.step.leaving[name] * stage_factor.get(name, 1.0) for name in sent
        )
        return float(of_device * best.machine.node_size / best.machine.node_bytes_per_s)

    def traffic_money(self, prices: Prices, gradients: float) -> float:
        """Return the price of the traffic between sites for a number of gradients."""
        return gradients * self.between_sites_bytes / 1e9 * max(prices.traffic_gb or [0.0])

    def performance(
        self, cluster: Cluster, gradients_per_s: float, gradients_per_batch: int
    ) -> Performance:
        """Return the throughput, MFU, power and price at a total rate of gradients."""
        return performance(self, cluster, gradients_per_s, gradients_per_batch)


def worker_step(
    cluster: Cluster, job: Job, model: Workload, batch: float, method: MethodCosts
) -> WorkerStep:
    """Choose a layout for each kind of worker in a cluster, and return the resulting step."""
    if job.measured_step and any(
        worker.efficiency for worker in (job.measured_step.hardware, *cluster.hardware)
    ):
        raise Conflict(
            "cluster.calibration", "hardware.efficiency also sets the speed. Remove one of the two."
        )
    speed = measured_speed(job.measured_step, model)
    job = dataclasses.replace(job, batch=None, global_batch=None)  # Only `batch` affects a layout.
    estimates = {
        hardware: _best_estimate(hardware, job, model, batch, method, speed)
        for hardware in dict.fromkeys(cluster.hardware)
    }
    steps_s = {hardware: float(best.step_s) for hardware, best in estimates.items()}
    fastest = ties.smallest(estimates.values(), key=lambda best: best.step_s)
    fullest = ties.largest(
        (best.memory for best in estimates.values()),
        key=lambda used: used.total_bytes / used.available_bytes,
    )
    # Warn about ineffective settings only if the user chose them.
    fixed_keys = tuple(f"parallelism.{name} " for name, _ in job.parallelism)
    messages = [
        f"cluster.{line}"
        for line in ineffective_settings(model, fastest.layout)
        if line.startswith(fixed_keys)
    ]
    if not fullest.fits:
        messages.append(
            f"cluster.parallelism: the layout may run out of memory ({fullest.verdict})."
        )
    return WorkerStep(
        estimate=fastest,
        steps_s=np.array([steps_s[hardware] for hardware in cluster.hardware]),
        memory=fullest,
        batch=batch,
        peak_flops=sum(
            # A speed above 1 stands for a device with a higher peak, so that it does
            # not raise the MFU.
            hardware.devices * estimates[hardware].machine.peak_flops * max(factor, 1)
            for hardware, factor in zip(cluster.hardware, itertools.cycle(cluster.speeds))
        ),
        layout_text="; ".join(dict.fromkeys(_layout_text(best) for best in estimates.values())),
        warnings=tuple(messages),
        host_bytes=max(
            float(best.memory.host_bytes * best.layout.devices) for best in estimates.values()
        ),
        between_sites_bytes=0.0
        if cluster.hardware[0].is_at_one_site
        else _between_nodes_bytes(fastest, job),
    )


def _between_nodes_bytes(best: Estimate, job: Job) -> float:
    step = best.step
    of_device = sum(size_bytes * step.leaving[name] for name, size_bytes in step.sent_bytes.items())
    return float(of_device * best.layout.devices * job.value_bits / 16)


@lru_cache(maxsize=256)  # Seeds and tuning repeat the same search.
def _best_estimate(
    hardware: Hardware, job: Job, model: Workload, batch: float, method: MethodCosts, speed: float
) -> Estimate:
    fixed = {"precision": hardware.precision, **dict(job.parallelism)}
    if job.model is None:  # The problem sets the batch, so some devices may get padding.
        replicas = fixed.get("dp", hardware.devices)
        batch = math.ceil(batch / float(replicas)) * float(replicas)
    machine = dataclasses.replace(machine_of(hardware, str(fixed["precision"])), speed=speed)
    return search(model, machine, round(batch), method, fixed, pads="dp" not in fixed)


def _layout_text(best: Estimate) -> str:
    layout = best.layout
    words = [
        f"{name} {getattr(layout, name):g}"
        for name in ("dp", "tp", "pp", "cp", "ep")
        if getattr(layout, name) > 1
    ]
    if layout.pp > 1:
        words.append(layout.schedule)
    if layout.sharding != "none":
        words.append(layout.sharding)
    if best.method.state_shards > 1:
        words.append("optimizer sharded across workers")
    if layout.offload_state:
        words.append("outer state on host")
    if layout.recompute != "none":
        words.append(f"recompute {layout.recompute}")
    return ", ".join([*words, f"micro-batch {layout.micro_batch:g}"])


@dataclasses.dataclass(frozen=True)
class Performance:
    """The throughput, memory, power and price of a method on real devices. Unknown values are None.

    Attributes:
        samples_per_s: The sequences or samples that all workers process per second.
        tokens_per_s: The tokens per second, or None if the model has no tokens.
        mfu: The model FLOPs utilization: the required FLOP/s, with causal attention and without
            recomputation, divided by the 16-bit peak of all devices.
        memory_bytes: The peak memory of the fullest device, including the algorithm's state.
        memory_capacity_bytes: The capacity of that device.
        waiting: The share of the time in which workers do not work on a gradient.
        devices: The number of devices, without optical processing units (OPUs).
        power_w: The mean power of the devices, their nodes, the OPUs in use and the facility.
        money_per_hour: The price of the devices and the OPUs in use.
        kg_co2_per_hour: The emissions.
        batch: The sequences or samples in one gradient.
        sequence: The tokens per sequence.
        layout: A description of the layout within a worker.
    """

    samples_per_s: float
    tokens_per_s: float | None
    mfu: float
    memory_bytes: float
    memory_capacity_bytes: float
    waiting: float
    devices: int
    power_w: float | None
    money_per_hour: float | None
    kg_co2_per_hour: float | None
    batch: float
    sequence: float | None
    layout: str

    def totals(self, seconds: float) -> dict[str, float | None]:
        """Return the tokens, device hours, energy, money and CO2 of a duration."""
        hours = seconds / 3600
        return {
            "tokens": (self.tokens_per_s or self.samples_per_s) * seconds,
            "device_hours": self.devices * hours,
            "kwh": _product(self.power_w, seconds / JOULES_PER_KWH),
            "money": _product(self.money_per_hour, hours),
            "kg_co2": _product(self.kg_co2_per_hour, hours),
        }


def performance(
    step: WorkerStep, cluster: Cluster, gradients_per_s: float, gradients_per_batch: int = 1
) -> Performance:
    """Convert the gradient rate of all workers together to throughput, MFU, power and price.

    A batch counts once, also if it passes through a pipeline or has several gradients.
    A result is None if one of its factors is unknown.
    """
    prices = cluster.prices
    workers = len(cluster.hardware)
    # The workers work for the share of the time that is the achieved gradient rate divided by their
    # rate without waiting. total_speed is the sum of their relative speeds.
    total_speed = workers * cluster.gradient_rate(workers) * cluster.compute.mean_s
    # In step_s, a pipeline stage computes only its share of a gradient. Outside a pipeline,
    # that share is 1.
    ideal_gradients_per_step = step.estimate.method.stage_flops_share * total_speed
    working_share = min(gradients_per_s * step.step_s / ideal_gradients_per_step, 1.0)
    optical_units = cluster.optical_units if step.uses_opus else ()
    load_w = _load_w(cluster)
    watts = None
    if load_w is not None:
        # Even a working device computes only for the share `busy` of its step. The power usage
        # effectiveness (PUE) adds the overhead of the facility.
        devices_w = float(power_w(load_w, min(working_share * step.estimate.busy, 1.0)))
        watts = prices.pue * (devices_w + sum(unit.hardware.power_w for unit in optical_units))
    money_per_hour = prices.of_devices(3600.0)
    if optical_units and money_per_hour is not None:
        money_per_hour = (
            None
            if prices.opu_hour is None
            else money_per_hour + prices.opu_hour * len(optical_units)
        )
    batches_per_s = gradients_per_s / gradients_per_batch
    return Performance(
        samples_per_s=batches_per_s * step.batch,
        tokens_per_s=_product(batches_per_s, step.batch, step.sequence),
        mfu=gradients_per_s * step.flops / step.peak_flops,
        memory_bytes=float(step.memory.total_bytes),
        memory_capacity_bytes=float(step.memory.available_bytes),
        waiting=1 - working_share,
        devices=sum(worker.devices for worker in cluster.hardware),
        power_w=watts,
        money_per_hour=money_per_hour,
        kg_co2_per_hour=_product(watts, 1e-3, prices.kg_co2_per_kwh),
        batch=step.batch,
        sequence=step.sequence,
        layout=step.layout_text,
    )


def _load_w(cluster: Cluster) -> float | None:
    """Return the power of all devices and their nodes under load, if it is known."""
    loads_w = []
    for worker in cluster.hardware:
        device_w = cluster.prices.load_power_w or _product(worker.device.power_w, LOAD_OVER_TDP)
        if device_w is None:
            return None
        loads_w.append(device_w * worker.devices)
    return float(np.sum(loads_w))


def _product(*factors: float | None) -> float | None:
    """Multiply numbers, or return None if one of them is unknown."""
    return None if None in factors else float(np.array(factors, float).prod())
