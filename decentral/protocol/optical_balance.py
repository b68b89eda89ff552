"""The bottleneck of a method that uses optical processing units (OPUs), and its break-even point.

A worker that uses an OPU is an *OPU client*, and sends it one *request* per ``service.every``
gradients. The OPU projects the request's vectors in a number of *camera frames*.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from decentral._internal import ties
from decentral.protocol.base import Environment
from decentral.protocol.service import optical_loads


class OpticalBalance(NamedTuple):
    """What limits a method that uses OPUs, and what it would need to be as fast as the GPU alone.

    The break-even values assume that the workers of an OPU send their requests at once, as in
    synchronous training. Asynchronous workers take turns, and may need less.

    Attributes:
        bottleneck: The busiest resource: "GPU", "OPU frames" or "OPU link".
        units: The number of OPUs that receive requests.
        frames_per_s: The frame rate of the busiest one at the size of the projection.
        break_even_units: The number of OPUs that breaks even at the present frame rate, or
            None if none does.
        break_even_frames_per_s: The frame rate at which the present OPUs break even, or
            None if none does.
    """

    bottleneck: str
    units: int
    frames_per_s: float
    break_even_units: int | None
    break_even_frames_per_s: float | None

    @property
    def description(self) -> str:
        """The bottleneck and the break-even values as sentences."""
        if self.break_even_units is None:
            units = "No number of OPUs breaks even with backpropagation."
        else:
            units = (
                f"Breaking even with backpropagation takes {self.break_even_units:,} OPUs "
                f"(now {self.units:,})."
            )
        if self.break_even_frames_per_s is None:
            rate = "No frame rate suffices with the present OPUs and their links."
        else:
            rate = (
                f"The present OPUs would need {self.break_even_frames_per_s:,.0f} frames/s "
                f"(now {self.frames_per_s:,.0f})."
            )
        return f"Bottleneck: {self.bottleneck}. {units} {rate}"


def optical_balance(environment: Environment, gpu_step_s: float) -> OpticalBalance | None:
    """Compare a method with a GPU that takes ``gpu_step_s`` per gradient, ignoring communication.

    The result is None if the method uses no OPU.
    """
    service = environment.costs.service
    if service is None or service.task is None:
        return None
    cluster = environment.cluster_or_default
    # This is the GPU's remaining work per gradient. service.share is its fraction
    # of backpropagation.
    compute_s = service.share / cluster.gradient_rate(environment.topology.n)
    if service.stages > 1 and environment.worker_step is not None:
        compute_s = environment.worker_step.step_s
    loads = optical_loads(service, cluster)  # one for each OPU in use
    # The cost is that of one request, whose longest phase (either transfer, or serving)
    # is bottleneck_s.
    requests = [(load, load.cost_for(client)) for load in loads for client in load.clients]
    busiest, cost = ties.largest(
        requests, key=lambda pair: (len(pair[0].clients) * pair[1].bottleneck_s, pair[1].latency_s)
    )
    n_clients = len(busiest.clients)
    link_s = max(cost.request_s, cost.reply_s)
    # The time for which each resource is busy while every client makes one request.
    busy_s = {
        "GPU": compute_s * service.every,
        "OPU frames": n_clients * cost.serve_s,
        "OPU link": n_clients * link_s,
    }

    # To break even with the GPU, a request may take allowed_s. Without a queue, it now takes
    # unqueued_s. If all clients of the OPU queue, the frames of one request may take
    # frame_budget_s. A budget that is not positive means that breaking even is impossible.
    if service.stages > 1:
        # A pipeline works on other batches while it waits, so each resource only has to keep pace.
        allowed_s = gpu_step_s if compute_s <= gpu_step_s else 0.0
        unqueued_s = cost.bottleneck_s
        frame_budget_s = allowed_s / n_clients if n_clients * link_s <= allowed_s else 0.0
    else:
        # The worker waits for the reply, so the round trip must fit into the GPU
        # time that it saves.
        allowed_s = (gpu_step_s - compute_s) * service.every - 2 * cost.latency_s
        unqueued_s = cost.request_s + cost.serve_s + cost.reply_s
        after_transfers_s = allowed_s - cost.request_s - cost.reply_s
        # The last client waits for the others either at the OPU or at its link.
        frame_budget_s = min(
            after_transfers_s / n_clients, after_transfers_s - (n_clients - 1) * link_s
        )
    # More OPUs do not widen the route to their site.
    route_s = cost.request_s + cost.reply_s - busiest.cost.request_s - busiest.cost.reply_s
    if busiest.routes and route_s > allowed_s:
        allowed_s = 0.0
    # One OPU can project this many vectors in the allowed time, if time is proportional
    # to their number.
    vectors_per_unit = math.floor(busiest.task.batch * allowed_s / unqueued_s)
    return OpticalBalance(
        bottleneck=ties.largest(busy_s, key=busy_s.__getitem__),
        units=len(loads),
        frames_per_s=cost.frames / cost.serve_s,
        break_even_units=_units_for(
            environment.topology.n // service.stages, service.task.batch, vectors_per_unit
        ),
        break_even_frames_per_s=cost.frames / frame_budget_s if frame_budget_s > 0 else None,
    )


def _units_for(clients: int, batch: int, vectors_per_unit: int) -> int | None:
    """Return the number of OPUs that can project a batch of each client, or None if none can."""
    if vectors_per_unit < 1:
        return None
    if vectors_per_unit < batch:
        return clients * math.ceil(batch / vectors_per_unit)
    return math.ceil(clients / (vectors_per_unit // batch))
