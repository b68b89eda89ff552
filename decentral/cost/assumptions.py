"""The assumed values that decide an estimate, which a report names so that users can check them."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from decentral._internal.units import format_number
from decentral.cluster import Hardware
from decentral.cluster.hardware import PCIE_BYTES_PER_S
from decentral.cost.methods import MethodPrice
from decentral.protocol.collectives import fastest_schedule
from decentral.workload.step.estimate import TRANSFERS
from decentral.workload.step.worker import TimeShares

DECISIVE_SHARE = 0.2
"""The share of a step above which an assumed value is named."""
_DEVICE_RATES = {
    "scaleup_bytes_per_s": (
        "PCIe 4.0 between the devices of a node",
        (*TRANSFERS, "bubble", "recompute"),
    ),
    "memory_bytes_per_s": ("the memory bandwidth", ("memory-bound", "optimizer", "averaging")),
}
"""What each rate of a device describes, and the parts of a step that it governs.

A pipeline's bubble and recomputation count, because the search accepts them to spare slow links.
"""
_PARTS = {
    "launches": "Launching kernels takes a typical time (see cluster.calibration).",
    "offloading": f"Copies to host memory reach {PCIE_BYTES_PER_S / 1e9:.0f} GB/s (PCIe 4.0).",
}


class _Assumption(NamedTuple):
    """A bandwidth or a latency that the user did not give.

    Attributes:
        key: The key with which the user can set the value.
        description: The assumed value in words.
        share: The share of a step that the value governs.
    """

    key: str
    description: str
    share: float


def assumption_notes(result: MethodPrice) -> Iterator[str]:
    """Yield a sentence for each assumed value that accounts for over a fifth of a method's step."""
    assert result.own_time is not None
    shares = result.own_time.parts_of(result.own_time.step)
    for part, description in _PARTS.items():
        if shares.get(part, 0.0) > DECISIVE_SHARE:
            yield description
    # Unlike the waiting of other workers, that of the busiest one is not due to a slower worker.
    waiting = result.useful_share - result.own_time.of_workers.max()
    slower_steps = result.own_time.overhead - (1 - result.own_time.busy)
    of_links = _of_links(result, waiting + slower_steps)
    for assumption in (*_of_hardware(result, result.own_time, waiting), *of_links):
        if assumption.share > DECISIVE_SHARE:
            yield f"The value of {assumption.key} is {assumption.description}."


def _of_hardware(
    result: MethodPrice, own_time: TimeShares, waiting: float
) -> Iterator[_Assumption]:
    cluster = result.methods.cluster
    placed = result.environment.cluster_or_default
    workers = zip(placed.hardware, own_time.step.estimates, own_time.of_workers, strict=True)
    for hardware, estimate, busy in workers:
        device = hardware.device
        sites = [
            site
            for site in cluster.sites
            if site.hardware and site.hardware.device.name == device.name
        ]
        own_sites = [site.name for site in sites if site.has_own_device]
        for name in sorted(_DEVICE_RATES.keys() & device.unchecked):
            meaning, parts = _DEVICE_RATES[name]
            share = busy * sum(estimate.shares.get(part, 0.0) for part in parts)
            if name == "scaleup_bytes_per_s" and placed.nodes == 1:  # Workers use these links too.
                share += waiting
            description = f"{getattr(device, name) / 1e9:,.0f} GB/s for {meaning}"
            description += ", as at every site with this device" if own_sites[1:] else ""
            # A site with its own device takes no property of a device from the table [hardware].
            table = f"sites.{own_sites[0]}" if own_sites else "hardware"
            yield _Assumption(f"cluster.{table}.{name}", description, share)
        tables = ["hardware", *(f"sites.{site.name}" for site in sites)]
        is_given = any(f"{table}.node_bytes_per_s" in cluster.given for table in tables)
        is_default = hardware.node_bytes_per_s == Hardware.node_bytes_per_s
        if hardware.is_at_one_site and is_default and not is_given:
            yield _Assumption(
                "cluster.hardware.node_bytes_per_s",
                "8 x 400 Gb/s between the nodes of a site",
                busy * estimate.shares["between nodes"],
            )


def _of_links(result: MethodPrice, network_share: float) -> Iterator[_Assumption]:
    """Yield the latencies and bandwidths that the sources of a cluster file call assumed."""
    cluster = result.methods.cluster
    # These are the links of the file, before devices have been grouped into workers.
    given = cluster.base.links
    members = np.arange(
        cluster.total_devices if cluster.has_nodes else len(result.methods.whole.hardware)
    )
    for key, source in cluster.sources.items():
        name = key.removeprefix("links.")
        is_link_value = key != name and name.endswith(("latency_s", "bytes_per_s"))
        is_in_use = key not in cluster.given and hasattr(given, name)
        if not (
            is_link_value
            and is_in_use
            and network_share > DECISIVE_SHARE
            and source.startswith("assumed:")
        ):
            continue
        value = np.min(getattr(given, name))
        if name.endswith("latency_s"):
            description, ideal = format_number(value, "seconds"), 0.0
        else:
            description, ideal = f"{format_number(value, 'bytes')}/s", math.inf
        # The value governs as much of the network's time as it does of one all-reduce.
        actual_ns, ideal_ns = (
            fastest_schedule(
                links.for_workers(len(members)),
                members,
                result.environment.costs.message_bytes,
                0,
                "auto",
            ).duration_ns
            for links in (given, dataclasses.replace(given, **{name: ideal}))
        )
        yield _Assumption(
            f"cluster.{key}", description, network_share * (1 - ideal_ns / max(actual_ns, 1))
        )
