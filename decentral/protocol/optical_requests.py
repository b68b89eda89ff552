"""The requests that workers send to an optical processing unit (OPU), and their durations."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from typing import Any, NamedTuple

import numpy as np

from decentral.cluster.cluster import Cluster
from decentral.cluster.links import TableLinks
from decentral.cluster.optical_units import OpticalUnitNode
from decentral.cluster.traffic.transport import LinkTable
from decentral.errors import Conflict, check_number, warn
from decentral.topology import DirectedTopology, Topology

OpticalTask = Any
"""A dataclass that describes an optical projection.

It has the fields ``inputs``, ``outputs``, ``mode``, ``batch`` and ``planes``, and a method
``frames_on``.

Feedbacks and sketches provide it as a ``decentral.workload.step.optical.RandomProjection``.
"""


@dataclasses.dataclass(frozen=True)
class Service:
    """The phases of a gradient: computation, a request to an OPU, and more computation.

    The defaults describe direct feedback alignment in a deep network whose stages are single
    matrices. Runs derive both times from their model.

    Attributes:
        task: The projection that the OPU computes for one mini-batch, or None.
        before: The compute time before the request, as a fraction of the time of backpropagation.
        after: The compute time after the reply in the same unit, including a learned
            optimizer's step.
        every: The gradients per request, which exceed 1 for sketches that follow local steps.
        stages: The workers in a pipeline, whose last stage sends the requests to the
            OPUs of all stages.
    """

    task: OpticalTask | None = None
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
                "Both service.before and service.after are 0, so a gradient would take no compute "
                "time. They are the worker's compute times before and after its request to the "
                "optical processing unit. Set one above 0.",
            )

    @property
    def share(self) -> float:
        """The worker's compute time, as a fraction of the time of backpropagation."""
        return self.before + self.after

    def phases_ns(self, duration_ns: int) -> tuple[int, int]:
        """Return the compute times before and after the request.

        They are derived from the time of backpropagation.
        """
        return round(duration_ns * self.before), round(duration_ns * self.after)


class RequestCost(NamedTuple):
    """The cost of one request without queueing. The latency applies in each direction."""

    frames: int
    serve_s: float
    request_bytes: int
    reply_bytes: int
    request_s: float
    reply_s: float
    latency_s: float

    @property
    def seconds(self) -> float:
        """The time from sending the request until its reply."""
        return self.request_s + self.serve_s + self.reply_s + 2 * self.latency_s

    @property
    def bottleneck_s(self) -> float:
        """The longest phase, which limits the rate because phases of different requests overlap."""
        return max(self.request_s, self.serve_s, self.reply_s)


def request_cost(task: OpticalTask, unit: OpticalUnitNode) -> RequestCost:
    """Return the cost of a request, whose frames are processed once all of it has arrived."""
    hardware = unit.hardware
    needed = task.frames_on(hardware)
    if not needed.possible:
        raise Conflict(
            "cluster.optical_units",
            f"A projection from {task.inputs:,} inputs to {task.outputs:,} outputs in {task.mode} "
            f"mode does not fit on {hardware.name}, which has {hardware.max_inputs:,} input "
            f"mirrors and {hardware.max_outputs:,} output pixels. Use a larger OPU or a smaller "
            "projection. For feedback, matrix = 'shared_optical' needs the fewest outputs.",
        )
    frames = round(float(task.batch * task.planes * needed.frames_per_vector))
    request_bytes = round(frames * float(needed.bytes_in))
    reply_bytes = round(frames * float(needed.bytes_out))
    bytes_per_s = unit.bandwidth_bytes_per_s
    assert bytes_per_s is not None
    return RequestCost(
        frames=frames,
        serve_s=frames * float(needed.frame_s),
        request_bytes=request_bytes,
        reply_bytes=reply_bytes,
        request_s=request_bytes / bytes_per_s,
        reply_s=reply_bytes / bytes_per_s,
        latency_s=unit.latency_s,
    )


class Route(NamedTuple):
    """The transmission times and the mean latency between another site and an OPU."""

    site: int
    request_s: float
    reply_s: float
    latency_s: float


class OpticalLoad(NamedTuple):
    """The clients of one OPU, with the cost of their requests and their routes."""

    clients: list[int]
    task: OpticalTask
    cost: RequestCost
    routes: dict[int, Route]

    def cost_for(self, client: int) -> RequestCost:
        """Return the cost of a request with the client's route."""
        if client not in self.routes:
            return self.cost
        route = self.routes[client]
        return self.cost._replace(
            request_s=self.cost.request_s + route.request_s,
            reply_s=self.cost.reply_s + route.reply_s,
            latency_s=self.cost.latency_s + route.latency_s,
        )


def optical_loads(service: Service, cluster: Cluster) -> list[OpticalLoad]:
    """Return the load of each of a cluster's OPUs.

    A worker divides its batch equally among its OPUs.
    """
    assert service.task is not None
    stages = service.stages
    # The client that sends a worker's requests is the last stage of its pipeline, or else
    # the worker itself.
    clients_of_unit = [
        sorted({worker - worker % stages + stages - 1 for worker in unit.serves})
        for unit in cluster.optical_units
    ]
    units_of_client = Counter(client for clients in clients_of_unit for client in clients)
    loads = []
    for unit, clients in zip(cluster.optical_units, clients_of_unit, strict=True):
        # The largest request sets the load.
        parts = min(units_of_client[client] for client in clients)
        task = dataclasses.replace(service.task, batch=math.ceil(service.task.batch / parts))
        loads.append(OpticalLoad(clients, task, request_cost(task, unit), {}))
    if isinstance(cluster.links, TableLinks) and loads:
        _add_routes(loads, cluster.optical_units, cluster.links)
    return loads


def _add_routes(
    loads: list[OpticalLoad], units: tuple[OpticalUnitNode, ...], links: TableLinks
) -> None:
    """Add the routes of the clients that are not at the site of their OPU."""
    n = max(load.clients[-1] for load in loads) + 1
    sites = links.for_workers(n).site_of(np.arange(n)).tolist()
    # The OPUs are numbered after the workers.
    sites += [sites[unit.serves[0]] if unit.site is None else unit.site for unit in units]
    pairs = [(client, n + number) for number, load in enumerate(loads) for client in load.clients]
    remote = [(client, unit) for client, unit in pairs if sites[client] != sites[unit]]
    if not remote:
        return
    ends = np.array(remote).T
    sizes_bytes = [loads[unit - n].cost.request_bytes for _, unit in remote]
    sizes_bytes += [loads[unit - n].cost.reply_bytes for _, unit in remote]
    links = dataclasses.replace(links, placement=tuple(sites), latency_sigma=0.0)
    table = LinkTable.between(links, ends.ravel(), ends[::-1].ravel(), np.array(sizes_bytes), 0)
    is_lossy = table.losses is not None and table.losses.own.any()
    if is_lossy or (table.jitter is not None and (table.jitter.latency_sigma > 0).any()):
        warn(
            "The route to an OPU crosses an edge with a loss or with jitter, but requests to an "
            "OPU are never lost and always take their mean time."
        )
    request_s, reply_s = table.transmission_ns.reshape(2, -1) / 1e9
    latency_s = table.latency_ns.reshape(2, -1).mean(axis=0) / 1e9
    # The OPUs that a site uses at another site each get an equal part of the route.
    uses = {(sites[client], unit) for client, unit in remote}
    units_on_route = Counter((site, sites[unit]) for site, unit in uses)
    for row, (client, unit) in enumerate(remote):
        parts = units_on_route[sites[client], sites[unit]]
        route = Route(sites[client], parts * request_s[row], parts * reply_s[row], latency_s[row])
        loads[unit - n].routes[client] = route


def require_served(topology: Topology | DirectedTopology, cluster: Cluster) -> None:
    """Check that every worker is connected to an OPU."""
    without = sorted(
        set(range(topology.n)).difference(*(unit.serves for unit in cluster.optical_units))
    )
    if without:
        raise Conflict(
            "cluster.optical_units",
            "The algorithm uses optical projections, so every worker needs an optical processing "
            f"unit, but {len(without)} of {topology.n} workers have none (the first is worker "
            f"{without[0]}). Add these workers to the 'serves' list of a unit, or give some sites "
            "optical_units, of which each worker uses the nearest.",
        )


def gradient_rate(
    topology: Topology | DirectedTopology, service: Service | None, cluster: Cluster
) -> float:
    """Return the expected number of gradients per worker and second.

    With OPUs, it is the smaller of two upper bounds: the rate without queueing, and that of a
    saturated OPU. See Denning, Buzen: The operational analysis of queueing network models (1978).
    The bounds are not checked against the paper.
    """
    rate = cluster.gradient_rate(topology.n)
    if service is None or service.task is None:
        return rate
    rates = [math.inf] * topology.n
    for load in optical_loads(service, cluster):
        saturated_rate = service.every / load.cost.bottleneck_s / len(load.clients)
        for client in load.clients:
            # A gradient takes its share of the usual compute time, and one in service.every also
            # waits for a request.
            unqueued_rate = 1 / (
                service.share / rate + load.cost_for(client).seconds / service.every
            )
            rates[client] = min(rates[client], unqueued_rate, saturated_rate)
    return math.fsum(filter(math.isfinite, rates)) / topology.n
