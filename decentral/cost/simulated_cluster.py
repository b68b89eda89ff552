"""A simulated cluster whose compute times, message sizes and prices come from the cost model."""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np

from decentral.cluster.cluster import Cluster
from decentral.cost.step.energy import JOULES_PER_KWH, power_w


@dataclasses.dataclass(frozen=True)
class Prices:
    """The prices of a cluster in the user's currency. Every tuple has one entry per worker.

    Attributes:
        devices: The number of devices of each worker.
        sites: The site of each worker.
        device_hour: The price of one hour of one device, or None if it is not known.
        traffic_gb: The price of 1e9 bytes that a worker sends to another site, or None if it is not known.
    """

    devices: tuple[int, ...]
    sites: tuple[int, ...]
    device_hour: tuple[float, ...] | None = None
    traffic_gb: tuple[float, ...] | None = None

    def of_devices(self, seconds: float) -> float | None:
        """Return the price of renting all devices for ``seconds``, or None if it is not known. Outages are paid for too."""
        return (
            None
            if self.device_hour is None
            else float(np.dot(self.devices, self.device_hour)) * seconds / 3600
        )

    def of_traffic(self, sent_bytes: float, routes: Any = None, server_site: int = 0) -> float | None:
        """Return the price of the traffic between sites (such as data centers), or None if it is not known.

        Args:
            sent_bytes: The bytes that all workers and servers send, within and between sites.
            routes: The distribution of ``sent_bytes`` over the directed links, as three arrays ``(source, target, weight)``. Each
                link carries a share that is proportional to its weight. With n workers, the indices from n on denote servers. By
                default, the bytes travel around a ring that visits each site once, as in an all-reduce.
            server_site: The site of the servers. A server pays the same price per byte as the first worker at that site. If the
                site has no worker, the highest price of any worker applies.
        """
        if self.traffic_gb is None:
            return None
        n, sites = len(self.sites), np.array([*self.sites, server_site])
        if routes is None:
            order = np.argsort(self.sites, kind="stable")
            routes = order, np.roll(order, -1), np.ones(n)
        source, target = np.minimum(routes[0], n), np.minimum(routes[1], n)
        at_server = (
            self.traffic_gb[self.sites.index(server_site)]
            if server_site in self.sites
            else max(self.traffic_gb)
        )
        price = np.array([*self.traffic_gb, at_server])[source] * (sites[source] != sites[target])
        return float(np.average(price, weights=routes[2])) * sent_bytes / 1e9


@dataclasses.dataclass(frozen=True, kw_only=True)
class DescribedCluster(Cluster):
    """A cluster that was read from a cluster file, by :func:`decentral.load_cluster`.

    Attributes:
        prices: The prices of devices and traffic, or None if none is known.
        warnings: The warnings about the file, such as keys without an effect. A run issues them when it starts.
    """

    prices: Prices | None = None
    warnings: tuple[str, ...] = dataclasses.field(default=(), compare=False)

    def money(self, seconds: float, sent_bytes: float, routes: Any = None) -> dict[str, float | None]:
        """Return the price of a run that lasts ``seconds`` and sends ``sent_bytes`` bytes in total, as a dictionary.

        The key ``money`` holds the price of the devices, and ``traffic_money`` that of the traffic between sites. An unknown
        price is None. ``routes`` specifies how the bytes are divided among the links, as in :meth:`Prices.of_traffic`.
        """
        prices = self.prices or Prices((), ())
        return {
            "money": prices.of_devices(seconds),
            "traffic_money": prices.of_traffic(sent_bytes, routes, self.server_site),
        }


@dataclasses.dataclass(frozen=True, kw_only=True)
class CostModelCluster(DescribedCluster):
    """A simulated cluster whose compute times and message sizes are those of a large model.

    A run on this cluster optimizes a small problem, but its simulated times are those of training the large model.

    :func:`decentral.load_cluster` returns one if the cluster file has a ``model``.

    Attributes:
        workers: The number of workers.
        devices: The mean number of devices of a worker.
        parameters: The number of parameters of the large model, which determines the size of messages.
        message_bits: The bits of an uncompressed value in a message.
        tokens: The number of tokens (or samples) in one gradient.
        mfu: The model FLOPs utilization of a worker that never waits.
        hidden: The fraction of a gradient's compute time during which an all-reduce can already run. Pass it to
            ``AllReduce(overlap=...)``.
        device_w: The watts of a device under load, including its share of the node, or None if they are not known.
        layout: A description of the parallel layout inside a worker.
    """

    workers: int
    devices: float
    parameters: float
    message_bits: int
    tokens: float
    mfu: float
    hidden: float
    device_w: float | None
    layout: str

    def cost(self, seconds: float, gradients: float) -> dict[str, Any]:
        """Return the resources used by a run that took ``seconds`` and computed ``gradients`` gradients in total.

        The result is a dictionary with the keys ``tokens`` (the tokens processed), ``mfu`` (the model FLOPs utilization),
        ``waiting`` (the unused share of the compute capacity), ``device_hours`` and ``kwh``. The energy ``kwh`` is None if the
        power of the devices is not known.
        """
        device_s = seconds * self.workers * self.devices
        busy = min(gradients / (seconds * self.workers * self.gradient_rate(self.workers)), 1.0)
        return {
            "tokens": gradients * self.tokens,
            "mfu": self.mfu * gradients * self.compute.mean_s / (seconds * self.workers),
            "waiting": 1 - busy,
            "device_hours": device_s / 3600,
            "kwh": None
            if self.device_w is None
            else float(power_w(self.device_w, busy)) * device_s / JOULES_PER_KWH,
        }
