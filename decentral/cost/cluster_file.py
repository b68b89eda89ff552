"""The use of cluster files in cost scenarios, for both the hardware within a worker and the network between workers."""

from __future__ import annotations

import dataclasses
import math
from typing import Any

import numpy as np

from decentral.cost.cluster_description import ClusterDescription
from decentral.cost.simulated_cluster import DescribedCluster
from decentral.cost.step.layout import Layout
from decentral.cost.step.machine import Machine
from decentral.cost.step.model import step
from decentral.cost.workload.models import Workload
from decentral.errors import Conflict, InvalidInput

_MACHINE_LINKS = ("kind", "node_size", "nic_bytes_per_s", "port_bytes_per_s", "inter_latency_s")
_BETWEEN_WORKERS = (
    "links.", "faults", "speed", "slow_", "server_", "latency_factor", "bandwidth_factor", "prices.traffic_gb",
)  # fmt: skip

DATA_CENTER_LATENCY_S = 1e-4
"""The largest latency between nodes, in seconds, for which a cluster is treated as a single data center.

Above it, the closed-form time of an all-reduce no longer agrees with the simulated ring all-reduce.
"""


def keys_between_workers(description: ClusterDescription) -> list[str]:
    """List the settings in a cluster file that take effect only if communication between workers is simulated, such as faults.

    The closed-form formulas of the cost model ignore these settings. Only settings that the user wrote are listed.
    """
    known = [f"links.{key}" for key in _MACHINE_LINKS] if description.has_nodes else []
    return [key for key in description.file.given if key.startswith(_BETWEEN_WORKERS) and key not in known]


def is_one_machine(description: ClusterDescription) -> bool:
    """Return whether a cluster is simple enough for the closed-form cost model, so that communication need not be simulated.

    This holds for identical nodes in one data center without faults, which a :class:`~decentral.cost.Machine` describes fully.
    """
    if not description.has_nodes or keys_between_workers(description):
        return False
    return description.tables.get("links", {}).get("inter_latency_s", 0.0) <= DATA_CENTER_LATENCY_S


def machine_of(description: ClusterDescription, precision: str) -> Machine:
    """Convert a cluster file into a ``Machine``, the set of identical devices that the cost model takes.

    If the cluster has several types of device, the result combines the speed of the fastest type with the smallest memory of any
    type.

    Raises:
        InvalidInput: The workers have different numbers of devices, or a needed property of the hardware is not known.
    """
    devices, name = description.devices, description.tables.get("name", "")
    if description.has_nodes:
        return dataclasses.replace(description.hardware_of(1)[0].machine(precision), name=name)
    kinds = list(dict.fromkeys(description.hardware_of(description.ranks)))
    if len(sizes := sorted({one.devices for one in kinds})) > 1:
        message = (
            f"The workers have different numbers of devices, {sizes}, but a cost scenario has one layout for all workers. "
            "Make devices_per_worker equal, or use decentral plan, which chooses a layout for each site."
        )
        raise Conflict("cluster.sites", message)
    fastest = max(kinds, key=lambda one: one.flops_per_s).machine(precision)
    memory_bytes = min(one.machine(precision).memory_bytes for one in kinds)
    return dataclasses.replace(fastest, devices=devices, memory_bytes=memory_bytes, name=name)


def cluster_between(
    description: ClusterDescription, model: Workload, layout: Layout, machine: Machine
) -> DescribedCluster:
    """Build the simulated cluster on which ``decentral cost`` measures the communication between workers.

    Args:
        description: The contents of the cluster file, which gives the links, faults and prices.
        model: The neural network. If the workers have different devices, its step time on each determines their speeds.
        layout: The parallel layout, which gives the number of workers.
        machine: The reference hardware. A worker with this hardware has the relative speed 1.

    Raises:
        InvalidInput: The cluster cannot be divided into that many workers, or the file gives a relative speed above 1.
    """
    n, counts, speeds = int(layout.n_workers), description.worker_counts(), 1.0
    if n not in counts:
        raise InvalidInput(
            "algorithm.workers",
            n,
            f"a number of workers that this cluster supports: {', '.join(map(str, sorted(counts)))}",
        )
    if max(description.tables.get("speeds", [1.0])) > 1:
        advice = "A speed above 1 could exceed the peak FLOP/s of the devices. Divide all speeds by the largest one."
        raise InvalidInput(
            "cluster.speeds", description.tables["speeds"], "speeds of at most 1 in a cost scenario", advice
        )
    if len(set(hardware := description.hardware_of(n))) > 1:
        machines = {
            one: dataclasses.replace(one.machine(layout.precision), devices=machine.devices)
            for one in set(hardware)
        }
        steps_s = {one: float(step(model, layout, own).total_s) for one, own in machines.items()}
        speeds = np.minimum(
            float(step(model, layout, machine).total_s) / np.array([steps_s[one] for one in hardware]), 1.0
        )
    return DescribedCluster(**description.cluster_arguments(n, speeds, is_priced=True))


def device_price(description: ClusterDescription) -> dict[str, Any]:
    """Return ``{"price_per_device_hour": mean price}`` for the devices of a cluster file, or {} if the file gives no price."""
    prices = description.prices(1 if description.has_nodes else description.ranks)
    if prices is None or (per_hour := prices.of_devices(3600.0)) is None:
        return {}
    return {"price_per_device_hour": per_hour / math.fsum(prices.devices)}


def notes_on(description: ClusterDescription) -> list[str]:
    """Return the notes about a cluster file that a cost report prints.

    One note cites the source of the link data. Another is added if the sites have different types of device.
    """
    name, notes = description.file.name, []
    if "links" in description.tables["sources"]:
        notes.append(f"cluster {name}: {description.tables['sources']['links']}")
    hardware = description.hardware_of(description.ranks) if description.tables["sites"] else ()
    if len({one.device.name for one in hardware}) > 1:
        notes.append(
            "The sites have different devices. MFU and energy refer to the fastest, and memory to the smallest."
        )
    return notes
