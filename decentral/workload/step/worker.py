"""The cost of a worker's gradient on real devices, and the resulting throughput and price."""

from __future__ import annotations

import dataclasses
import heapq
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property, lru_cache
from typing import NamedTuple

import numpy as np

from decentral._internal import ties
from decentral.cluster.cluster import Cluster
from decentral.cluster.hardware import Hardware
from decentral.cluster.job import Job
from decentral.cluster.prices import Prices
from decentral.errors import Conflict
from decentral.protocol import Environment
from decentral.workload.models import StageWorkload, Workload
from decentral.workload.step.calibration import measured_speed
from decentral.workload.step.energy import JOULES_PER_KWH, LOAD_OVER_TDP, power_w
from decentral.workload.step.estimate import Estimate, estimate
from decentral.workload.step.layout_rules import ineffective_settings
from decentral.workload.step.machine import machine_of
from decentral.workload.step.memory import Memory
from decentral.workload.step.method import MethodCosts
from decentral.workload.step.search import TooLarge as TooLarge
from decentral.workload.step.search import search

UNLIMITED_BYTES_PER_S = 1e15
"""The bandwidth of a free link, since infinity stands for one that was not given."""


class _Layouts(NamedTuple):
    """The estimate of each worker, and the number of gradients that it covers."""

    estimates: tuple[Estimate, ...]
    counts: np.ndarray


class _LayoutSearch(NamedTuple):
    """The inputs of the search for each worker's layout.

    ``speed`` comes from a calibration. The workers divide ``per_round`` gradients by their
    ``worker_speeds``.
    """

    hardware: tuple[Hardware, ...]
    job: Job
    model: Workload
    batch: float
    method: MethodCosts
    speed: float
    worker_speeds: np.ndarray
    per_round: int

    def best(self) -> _Layouts:
        """Return the best division of the gradients, with the layout of each part."""
        counts = np.ones(len(self.hardware), int)
        if self.per_round > len(counts):
            counts = _best_division(self, self.worker_speeds, self.per_round)
        return _Layouts(self.estimates(counts), counts)

    def estimates(self, counts: np.ndarray) -> tuple[Estimate, ...]:
        """Return each worker's best estimate for ``counts`` gradients in one batch."""
        workers = list(zip(self.hardware, counts.tolist(), strict=True))
        by_kind = {
            (hardware, count): _best_estimate(
                hardware, self.job, self.model, count * self.batch, self.method, self.speed
            )
            for hardware, count in dict.fromkeys(workers)
        }
        return tuple(by_kind[worker] for worker in workers)

    def free_between_workers(self) -> _LayoutSearch:
        """Return the search if no layout has to hide an all-reduce or to hold queued messages."""
        method = dataclasses.replace(self.method, all_reduce=None, queued_bytes=0.0)
        return self._replace(method=method)

    def free_between_nodes(self) -> _LayoutSearch:
        """Return the search if the links between the nodes of each worker are free."""
        free = {
            "node_bytes_per_s": UNLIMITED_BYTES_PER_S,
            "bus_bytes_per_s": math.inf,
            "latency_s": 0.0,
        }
        hardware = [
            dataclasses.replace(worker, **free) if worker.devices > worker.node_size else worker
            for worker in self.hardware
        ]
        return self._replace(hardware=tuple(hardware))


@dataclasses.dataclass(frozen=True, eq=False)
class WorkerStep:
    """The layout, time and memory of one gradient, without communication between workers.

    Attributes:
        estimates: The estimate of each worker. In a pipeline, it is that of the largest stage.
        search: The inputs from which these estimates were chosen.
        counts: The gradients that each of these estimates covers, shape ``(workers,)``. They
            exceed 1 if a worker computes its whole part of an update as one batch.
        memory: The memory of the fullest device.
        batch: The sequences or samples in one gradient.
        peak_flops: The 16-bit peak FLOP/s of each worker, shape ``(workers,)``.
        warnings: The warnings about that layout.
        host_bytes: The most bytes of messages that a worker keeps in host memory.
        between_sites_bytes: The bytes per gradient that the devices of a worker send to each other
            across nodes, if the nodes are the cluster's sites, and otherwise 0.
        stages: The number of workers that form one pipeline, or 1.
        stage_workloads: The part of the model that each stage of that pipeline holds.
        total_work: The time of all these stages together, as a multiple of the estimate's time.
        uses_opus: Whether the method uses the cluster's optical processing units.
        global_batch: The sequences or samples in one update, unless slow links or faults change it.
    """

    estimates: tuple[Estimate, ...]
    search: _LayoutSearch
    counts: np.ndarray
    memory: Memory
    batch: float
    peak_flops: np.ndarray
    warnings: tuple[str, ...]
    host_bytes: float
    between_sites_bytes: float
    stages: int = 1
    stage_workloads: tuple[StageWorkload, ...] = ()
    total_work: float = 1.0
    uses_opus: bool = False
    global_batch: int = 0

    @cached_property
    def steps_s(self) -> np.ndarray:
        """The seconds of a gradient on each worker's devices, shape ``(workers,)``."""
        return _times_s(self.estimates) / self.counts

    @cached_property
    def estimate(self) -> Estimate:
        """The estimate of the fastest worker."""
        return self.estimates[ties.argmin(self.steps_s)]

    @cached_property
    def on_free_links(self) -> _Layouts:
        """The layouts that free links between nodes and between workers would allow."""
        return self.search.free_between_workers().free_between_nodes().best()

    @property
    def waits_s(self) -> np.ndarray:
        """The part of an all-reduce that each worker's layout cannot hide, shape ``(workers,)``."""
        return _times_s(self.estimates, "waiting_s")

    @property
    def estimates_by_kind(self) -> dict[str, Estimate]:
        """The estimate with the largest batch for each kind of worker, such as "8 x L40S"."""
        by_batch = sorted(_distinct(self.estimates), key=lambda best: best.layout.global_batch)
        return {f"{best.machine.devices:g} x {best.machine.device.name}": best for best in by_batch}

    @property
    def divides_update(self) -> bool:
        """Whether ``counts`` is the division of an update among the workers."""
        return bool(self.counts.max() > 1)

    @property
    def mean_batch(self) -> float:
        """The mean over the workers of the sequences or samples that one estimate covers."""
        return self.batch * float(self.counts.mean())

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
        of_device *= best.method.stage_flops_share
        return float(of_device * best.machine.node_size / best.machine.node_bytes_per_s)

    def traffic_money(self, prices: Prices, gradients: float) -> float:
        """Return the price of the traffic between sites for a number of gradients."""
        return gradients * self.between_sites_bytes / 1e9 * max(prices.traffic_gb or [0.0])

    def performance(
        self,
        environments: Sequence[Environment],
        gradients_per_s: np.ndarray,
        gradients_per_batch: int,
    ) -> Performance:
        """Return the throughput, MFU, power and price, given the rates ``(seeds, workers)``."""
        shares = TimeShares.at_rates(environments, gradients_per_s)
        mean = performance(shares, environments[0].cluster_or_default, gradients_per_batch)
        if not self.divides_update:
            return mean
        # With random speeds, each seed has its own layouts.
        seeds = [
            TimeShares.at_rates([environment], rates[None])
            for environment, rates in zip(environments, gradients_per_s, strict=True)
        ]
        fullest = _fullest(seed.step.memory for seed in seeds)
        return dataclasses.replace(
            mean,
            overhead=float(np.mean([seed.overhead for seed in seeds])),
            memory_bytes=float(fullest.total_bytes),
            memory_capacity_bytes=float(fullest.available_bytes),
        )


def worker_step(
    cluster: Cluster,
    job: Job,
    model: Workload,
    batch: float,
    method: MethodCosts,
    per_round: int | None = None,
    seed: int = 0,
) -> WorkerStep:
    """Choose a layout for each kind of worker in a cluster, and return the resulting step.

    With ``per_round``, the workers divide so many gradients by their speeds in ``seed``, and
    each computes its part as one batch.
    """
    if job.measured_step and any(
        worker.efficiency for worker in (job.measured_step.hardware, *cluster.hardware)
    ):
        raise Conflict(
            "cluster.calibration", "hardware.efficiency also sets the speed. Remove one of the two."
        )
    speed = measured_speed(job.measured_step, model)
    job = dataclasses.replace(job, batch=None, global_batch=None)  # Only `batch` affects a layout.

    n_workers = len(cluster.hardware)
    speeds = np.resize(cluster.speeds, n_workers)
    drawn_speeds = cluster.speed_of(n_workers, seed)
    layouts = _LayoutSearch(
        cluster.hardware, job, model, batch, method, speed, drawn_speeds, per_round or n_workers
    )
    estimates, counts = layouts.best()
    fastest = estimates[ties.argmin(_times_s(estimates) / counts)]
    fullest = _fullest(best.memory for best in _distinct(estimates))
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
        estimates=estimates,
        search=layouts,
        counts=counts,
        memory=fullest,
        batch=batch,
        # A speed above 1 stands for a device with a higher peak, so it does not raise the MFU.
        peak_flops=np.maximum(speeds, 1)
        * [best.machine.devices * best.machine.peak_flops for best in estimates],
        warnings=tuple(messages),
        host_bytes=max(
            float(best.memory.host_bytes * best.layout.devices) for best in _distinct(estimates)
        ),
        between_sites_bytes=0.0
        if cluster.hardware[0].is_at_one_site
        else _between_nodes_bytes(fastest, job) / float(counts.mean()),
    )


def _fullest(memories: Iterable[Memory]) -> Memory:
    return ties.largest(memories, key=lambda used: used.total_bytes / used.available_bytes)


def _distinct(estimates: Iterable[Estimate]) -> list[Estimate]:
    """Drop repeated estimates, of which there is one per worker although most are the same."""
    return list({id(best): best for best in estimates}.values())


def _times_s(estimates: Sequence[Estimate], name: str = "step_s") -> np.ndarray:
    times_s = {id(best): float(getattr(best, name)) for best in _distinct(estimates)}
    return np.array([times_s[id(best)] for best in estimates])


def _best_division(search: _LayoutSearch, speeds: np.ndarray, per_round: int) -> np.ndarray:
    """Return each worker's gradients per update, with which the all-reduce ends soonest."""

    def divided(estimates: Sequence[Estimate]) -> np.ndarray:
        replicas = [best.layout.dp for best in estimates]
        padded_batches = np.array([best.layout.global_batch for best in estimates])
        sample_s = _times_s(estimates) / speeds / padded_batches
        waiting_s = _times_s(estimates, "waiting_s")
        return _divided(per_round, search.batch, sample_s.tolist(), waiting_s.tolist(), replicas)

    def update_s(counts: np.ndarray) -> float:
        estimates = search.estimates(counts)
        ends_s = _times_s(estimates) / speeds
        starts_s = ends_s - _times_s(estimates, "window_s") / speeds
        fastest = estimates[ties.argmin(_times_s(estimates) / counts)]
        return ends_s.max() + fastest.waiting_behind_s(ends_s.max() - starts_s.max())

    # A layout that hides an all-reduce may compute slowly, and suits only one batch. The first
    # division therefore uses the speeds of plain computation.
    equal_parts = np.full(len(speeds), round(per_round / len(speeds)))
    best = divided(search.free_between_workers().estimates(equal_parts))
    # Later divisions know how efficient each part is, and how much of the all-reduce it hides.
    while True:
        counts = divided(search.estimates(best))
        if update_s(counts) >= (1 - ties.TOLERANCE) * update_s(best):
            return best
        best = counts


def _divided(
    total: int, batch: float, sample_s: list[float], waiting_s: list[float], replicas: list[int]
) -> np.ndarray:
    """Give every worker a gradient, and each further one to the worker that finishes it first."""
    counts = [1] * len(sample_s)

    def next_end(worker: int) -> tuple[float, int, int]:
        # A replica computes whole samples, so the fullest replica sets the time.
        of_replica = math.ceil((counts[worker] + 1) * batch / replicas[worker])
        compute_s = of_replica * replicas[worker] * sample_s[worker]
        return compute_s + waiting_s[worker], counts[worker], worker

    queue = sorted(map(next_end, range(len(counts))))
    for _ in range(total - len(counts)):
        *_, worker = queue[0]
        counts[worker] += 1
        heapq.heapreplace(queue, next_end(worker))
    return np.array(counts)


def _between_nodes_bytes(best: Estimate, job: Job) -> float:
    step = best.step
    of_device = sum(size_bytes * step.leaving[name] for name, size_bytes in step.sent_bytes.items())
    return float(of_device * best.layout.devices * job.value_bits / 16)


@lru_cache(maxsize=256)  # Seeds and tuning repeat the same search.
def _best_estimate(
    hardware: Hardware, job: Job, model: Workload, batch: float, method: MethodCosts, speed: float
) -> Estimate:
    fixed = {"precision": hardware.precision, **dict(job.parallelism)}
    if method.moved_bytes and not method.queued_bytes and fixed.get("sharding") != "none":
        # Each device averages its own shard, so the rate of messages favors no layout.
        without_messages = dataclasses.replace(method, moved_bytes=0.0, sent_bytes=0.0)
        best = _best_estimate(hardware, job, model, batch, without_messages, speed)
        return estimate(model, best.layout, best.machine, method)
    if job.model is None:  # The problem sets the batch, so some devices may get padding.
        replicas = fixed.get("dp", hardware.devices)
        batch = math.ceil(batch / float(replicas)) * float(replicas)
    machine = dataclasses.replace(machine_of(hardware, str(fixed["precision"])), speed=speed)
    return search(model, machine, round(batch), method, fixed, pads="dp" not in fixed)


def layout_text(best: Estimate) -> str:
    """Describe a layout, as in "dp 4, tp 2, zero_1, micro-batch 8"."""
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


@dataclasses.dataclass(frozen=True, eq=False)
class TimeShares:
    """The time that workers spend on their own gradients, at given rates of gradients.

    Every share is a fraction of the time of all devices, which are weighted by their peak rates.
    The share of arithmetic at the peak rate is therefore the MFU.

    Attributes:
        step: The cost of the workers' gradients.
        gradients_per_s: The gradients of all workers together.
        of_workers: The share of each worker's time that its gradients take, shape ``(workers,)``.
        unforced: The same samples per second in the micro-batches that free links would allow, if
            slow links force a pipeline to use less efficient ones.
    """

    step: WorkerStep
    gradients_per_s: float
    of_workers: np.ndarray
    unforced: TimeShares | None = None

    @classmethod
    def at_rates(cls, environments: Sequence[Environment], rates: np.ndarray) -> TimeShares:
        """Return the mean over seeds, given the gradients per second ``(seeds, workers)``."""
        step = environments[0].worker_step
        if step.stages > 1:  # One stage counts a gradient, but each computes a part of it.
            rates = np.broadcast_to(rates.mean(axis=1, keepdims=True), rates.shape)
        gradient_s = [
            of_seed.worker_step.step_s
            * of_seed.worker_step.total_work
            / of_seed.cluster_or_default.speed_of(rates.shape[1], of_seed.seed)
            for of_seed in environments
        ]
        shares = (rates * gradient_s).mean(axis=0)
        # The random times of a finite run can be shorter than their mean.
        shares /= max(np.average(shares, weights=step.peak_flops), 1.0)
        return cls(step, float(rates.sum(axis=1).mean()), shares)

    @property
    def busy(self) -> float:
        """The share of the gradients, including the communication within each worker."""
        return float(np.average(self.of_workers, weights=self.step.peak_flops))

    @property
    def mfu(self) -> float:
        """The share that the required arithmetic would take at the peak rate."""
        return float(self.gradients_per_s * self.step.flops / self.step.peak_flops.sum())

    @property
    def overhead(self) -> float:
        """The share that the same gradients would not need on free links without any waiting."""
        if self.unforced is not None:
            return self.unforced.overhead
        return max(1 - self._weights(self.step.on_free_links).sum().item(), 0.0)

    def by_cause(self) -> dict[str, float]:
        """Divide :attr:`busy` into the parts of a step on free links, and what the links add.

        A slower layout counts as "between nodes" or "between workers", by the links that force it.
        """
        if self.unforced is not None:
            shares = self.unforced.by_cause()
            shares["between workers"] += self.busy - self.unforced.busy
            return shares | {"peak": self.mfu}
        step = self.step
        shares = self.parts_of(step.on_free_links)
        on_free_links = sum(shares.values()) - shares["between nodes"]
        alone = self._weights(step.search.free_between_workers().best()).sum().item()
        return shares | {
            "between nodes": alone - on_free_links,
            "between workers": self.busy - alone,
        }

    def _weights(self, layouts: _Layouts | WorkerStep) -> np.ndarray:
        """Return the share of all devices' time that each worker needs with these layouts."""
        step = self.step
        relative_times = np.minimum(
            _times_s(layouts.estimates) / layouts.counts / step.steps_s, 1.0
        )
        return relative_times * self.of_workers * step.peak_flops / step.peak_flops.sum()

    def parts_of(self, layouts: _Layouts | WorkerStep) -> dict[str, float]:
        """Return the share of each part of the workers' estimates, such as "attention"."""
        shares = defaultdict[str, float](float)
        for best, weight in zip(layouts.estimates, self._weights(layouts).tolist(), strict=True):
            for part, share in best.shares.items():
                shares[part] += weight * share
        # Neither padding nor the slowness of a straggler is required arithmetic.
        shares["ceiling"] += shares["peak"] - self.mfu
        shares["peak"] = self.mfu
        return dict(shares)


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
        overhead: The share of the devices' time that goes to communication between nodes or
            workers, to idling for slower workers or OPUs, and to faults. It includes the cost of a
            slower layout that the network forces. The devices are weighted by their peak rates.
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
    overhead: float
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


def performance(shares: TimeShares, cluster: Cluster, gradients_per_batch: int = 1) -> Performance:
    """Convert the workers' rates of gradients to throughput, MFU, power and price.

    A batch counts once, also if it passes through a pipeline or has several gradients.
    A result is None if one of its factors is unknown.
    """
    prices = cluster.prices
    step = shares.step
    optical_units = cluster.optical_units if step.uses_opus else ()
    load_w = _load_w(cluster)
    watts = None
    if load_w is not None:
        # Even a working device computes only for the share `busy` of its step. The power usage
        # effectiveness (PUE) adds the overhead of the facility.
        devices_w = float(power_w(load_w, min(shares.busy * step.estimate.busy, 1.0)))
        watts = prices.pue * (devices_w + sum(unit.hardware.power_w for unit in optical_units))
    money_per_hour = prices.of_devices(3600.0)
    if optical_units and money_per_hour is not None:
        money_per_hour = (
            None
            if prices.opu_hour is None
            else money_per_hour + prices.opu_hour * len(optical_units)
        )
    batches_per_s = shares.gradients_per_s / gradients_per_batch
    return Performance(
        samples_per_s=batches_per_s * step.batch,
        tokens_per_s=_product(batches_per_s, step.batch, step.sequence),
        mfu=shares.mfu,
        memory_bytes=float(step.memory.total_bytes),
        memory_capacity_bytes=float(step.memory.available_bytes),
        overhead=shares.overhead,
        devices=sum(worker.devices for worker in cluster.hardware),
        power_w=watts,
        money_per_hour=money_per_hour,
        kg_co2_per_hour=_product(watts, 1e-3, prices.kg_co2_per_kwh),
        batch=step.batch,
        sequence=step.sequence,
        layout="; ".join(dict.fromkeys(map(layout_text, _distinct(step.estimates)))),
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
