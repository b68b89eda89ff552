"""The requests that a worker sends to an optical processing unit (OPU) to compute a gradient, and the time that they take."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from typing import NamedTuple

from decentral.cluster.cluster import Cluster
from decentral.cluster.optical_units import OpticalUnitNode
from decentral.cost.step.optical import RandomProjection, frame_requirements
from decentral.errors import Conflict, check_number
from decentral.topology import DirectedTopology, Topology


@dataclasses.dataclass(frozen=True)
class Service:
    """The division of one gradient's work between a worker and an optical processing unit (OPU).

    A gradient has three phases: the worker computes, then it waits for the OPU to answer a request, and then it computes again.
    The durations of the two compute phases are fractions of the time that the whole gradient would take by backpropagation. The
    defaults describe direct feedback alignment. They sum to only 2/3, because this method skips the gradients of the activations.

    Args:
        task: The random projection that the OPU computes for the mini-batch of one gradient. It is None if there is no
            projection, or if the worker computes it.
        before: The compute time before the request is sent. The default, 1/3, stands for the forward pass.
        after: The compute time after the reply has arrived. The default, 1/3, stands for computing the gradients of the weights.
            The step of a learned optimizer is added to it.
        every: The number of a worker's gradients per request. It exceeds 1 for sketches that follow local steps.
        stages: The number of workers in a pipeline, whose last stage sends the requests to the OPUs of all stages.

    Raises:
        InvalidInput: A fraction is out of range, or both are 0.
    """

    task: RandomProjection | None = None
    before: float = 1 / 3
    after: float = 1 / 3
    every: int = 1
    stages: int = 1

    def __post_init__(self) -> None:
        check_number("service.before", self.before, 0, 1)
        check_number("service.after", self.after, 0, math.inf)
        if self.share <= 0:
            raise Conflict(
                "service",
                "Both service.before and service.after are 0, so a gradient would take no compute time. They are the worker's "
                "compute times before and after its request to the optical processing unit. Set one above 0.",
            )

    @property
    def share(self) -> float:
        """The worker's own compute time for one gradient, as a fraction of the time of a gradient by backpropagation.

        It excludes the wait for the optical processing unit.
        """
        return self.before + self.after

    def phases_ns(self, duration_ns: int) -> tuple[int, int]:
        """Return the compute times before and after the request, given the time of backpropagation."""
        return round(duration_ns * self.before), round(duration_ns * self.after)


class RequestCost(NamedTuple):
    """The cost of one request to an optical processing unit (OPU), without any time spent in a queue.

    Attributes:
        frames: The number of optical frames that the request needs.
        serve_s: The time in seconds that the OPU takes for these frames.
        request_bytes: The number of bytes sent to the OPU.
        reply_bytes: The number of bytes that the OPU sends back.
        request_s: The transmission time of the request in seconds.
        reply_s: The transmission time of the reply in seconds.
        latency_s: The latency of the link in seconds, which is added in each direction.
    """

    frames: int
    serve_s: float
    request_bytes: int
    reply_bytes: int
    request_s: float
    reply_s: float
    latency_s: float

    @property
    def seconds(self) -> float:
        """The time in seconds from sending a request to the optical processing unit until the reply, without queueing."""
        return self.request_s + self.serve_s + self.reply_s + 2 * self.latency_s

    @property
    def bottleneck_s(self) -> float:
        """The longest of the upload, processing and download times of a request to an optical processing unit, in seconds.

        The phases of different requests overlap, so the unit serves at most ``1 / bottleneck_s`` requests per second.
        """
        return max(self.request_s, self.serve_s, self.reply_s)


def request_cost(task: RandomProjection, unit: OpticalUnitNode) -> RequestCost:
    """Return the cost of one request for a random projection on an optical processing unit (OPU).

    The OPU processes the frames of a request back to back once its last byte has arrived, and then sends all results at once.
    The processing of one request overlaps with the transmissions of others.

    Raises:
        InvalidInput: The OPU does not support the projection's mode, or it has too few input mirrors or output pixels for the
            projection's size.
    """
    hardware = unit.hardware
    needed = frame_requirements(task, hardware)
    if not needed.possible:
        raise Conflict(
            "cluster.optical_units",
            f"A projection from {task.inputs:,} inputs to {task.outputs:,} outputs in {task.mode} mode does not fit on "
            f"{hardware.name}, which has {hardware.max_inputs:,} input mirrors and {hardware.max_outputs:,} output pixels. "
            "Use a smaller projection or a larger device.",
        )
    frames = round(float(task.batch * task.planes * needed.frames_per_vector))
    sent, read = round(frames * float(needed.bytes_in)), round(frames * float(needed.bytes_out))
    bytes_per_s = unit.bandwidth_bytes_per_s
    assert bytes_per_s is not None
    return RequestCost(
        frames,
        frames * float(needed.frame_s),
        sent,
        read,
        sent / bytes_per_s,
        read / bytes_per_s,
        unit.latency_s,
    )


class OpticalLoad(NamedTuple):
    """The workers that send requests to one OPU, and the projection and cost of each request."""

    clients: list[int]
    task: RandomProjection
    cost: RequestCost


def optical_loads(service: Service, cluster: Cluster) -> list[OpticalLoad]:
    """Return the load of each of a cluster's OPUs. A worker divides its batch equally among its OPUs."""
    assert service.task is not None
    stages = service.stages
    clients_of_unit = [
        sorted({worker - worker % stages + stages - 1 for worker in unit.serves})
        for unit in cluster.optical_units
    ]
    units_of_client = Counter(client for clients in clients_of_unit for client in clients)
    loads = []
    for unit, clients in zip(cluster.optical_units, clients_of_unit, strict=True):
        parts = min(units_of_client[client] for client in clients)
        task = dataclasses.replace(service.task, batch=math.ceil(service.task.batch / parts))
        loads.append(OpticalLoad(clients, task, request_cost(task, unit)))
    return loads


def require_served(topology: Topology | DirectedTopology, cluster: Cluster) -> None:
    """Check that every worker of a topology is connected to an optical processing unit (OPU).

    Raises:
        InvalidInput: Some worker has no OPU. The message names the first one.
    """
    without = sorted(set(range(topology.n)).difference(*(unit.serves for unit in cluster.optical_units)))
    if without:
        raise Conflict(
            "cluster.optical_units",
            "The algorithm uses optical projections, so every worker needs an optical processing unit, but "
            f"{len(without)} of {topology.n} workers have none (the first is worker {without[0]}). "
            "Add these workers to the 'serves' list of a unit.",
        )


def gradient_rate(topology: Topology | DirectedTopology, service: Service | None, cluster: Cluster) -> float:
    """Return the expected number of gradients per worker and second, averaged over the workers.

    If the gradients need no optical processing unit (OPU), this is :meth:`Cluster.gradient_rate`. Otherwise, the workers queue
    for their OPU, and the result is the smaller of two upper bounds from queueing theory:

    * the rate if no request ever waits in the queue;
    * the rate if the slowest phase of serving a request (upload, processing or download) is busy all the time.

    The true rate is below this estimate if the two bounds are close to each other.

    References:
        Denning, Buzen: The operational analysis of queueing network models (1978). The bounds are not checked against the paper.
    """
    rate = cluster.gradient_rate(topology.n)
    if service is None or service.task is None:
        return rate
    rates = [math.inf] * topology.n
    for clients, _, cost in optical_loads(service, cluster):
        alone = 1 / (service.share / rate + cost.seconds / service.every)
        for client in clients:
            rates[client] = min(rates[client], alone, service.every / cost.bottleneck_s / len(clients))
    return math.fsum(filter(math.isfinite, rates)) / topology.n
