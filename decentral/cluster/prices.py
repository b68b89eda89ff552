"""The prices of a cluster's devices and traffic, and its energy and emissions."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from decentral.cluster.quantities import convert_fields


@dataclasses.dataclass(frozen=True)
class Prices:
    """The prices of a cluster in the user's currency. Every tuple has one entry per worker.

    Attributes:
        devices: The number of devices of each worker.
        sites: The site of each worker.
        device_hour: The price of one hour of one device, or None if it is not known.
        traffic_gb: The price of 1e9 bytes that a worker sends to another site, or None if
            it is not known.
        opu_hour: The price of one hour of one optical processing unit, or None if it is not known.
        kg_co2_per_kwh: The carbon intensity of the grid, or None if it is not known.
        pue: The power usage effectiveness, which is the facility's energy divided by that
            of its computers.
        load_power_w: The watts of a device under load, including its share of the node. The default
            is 1.22 times its thermal design power.
    """

    devices: tuple[int, ...] = ()
    sites: tuple[int, ...] = ()
    device_hour: tuple[float, ...] | None = None
    traffic_gb: tuple[float, ...] | None = None
    opu_hour: float | None = None
    kg_co2_per_kwh: float | None = None
    pue: float = 1.0
    load_power_w: float | None = None

    def __post_init__(self) -> None:
        convert_fields("cluster.prices", self)

    def of_workers(self, workers: Sequence[int] | np.ndarray, devices: Sequence[int]) -> Prices:
        """Return the prices of a cluster of only some workers, each with a number of devices."""

        def selected(values: tuple) -> tuple:
            return tuple(values[worker] for worker in workers)

        return dataclasses.replace(
            self,
            devices=tuple(devices),
            sites=self.sites and selected(self.sites),
            device_hour=self.device_hour and selected(self.device_hour),
            traffic_gb=self.traffic_gb and selected(self.traffic_gb),
        )

    def of_devices(self, seconds: float) -> float | None:
        """Return the price of renting all devices for ``seconds``, or None if it is not known.

        Outages are paid for too.
        """
        if self.device_hour is None:
            return None
        return float(np.dot(self.devices, self.device_hour)) * seconds / 3600

    def of_traffic(
        self, sent_bytes: float, routes: Sequence[np.ndarray] | None = None, server_site: int = 0
    ) -> float | None:
        """Return the price of the traffic between sites, or None if it is not known.

        Args:
            sent_bytes: The bytes that all workers and servers send, within and between sites.
            routes: The distribution of ``sent_bytes`` over the directed links, as three arrays
                ``(source, target, weight)``. Each link carries a share that is proportional to its
                weight. With n workers, the indices from n on denote servers. By default, the bytes
                travel around a ring that visits each site once, as in an all-reduce.
            server_site: The site of the servers. A server pays the same price per byte as the first
                worker at that site. If the site has no worker, the highest price of
                any worker applies.
        """
        if self.traffic_gb is None:
            return None
        n = len(self.sites)
        sites = np.array([*self.sites, server_site])
        if routes is None:
            order = np.argsort(self.sites, kind="stable")
            routes = order, np.roll(order, -1), np.ones(n)
        # All servers share the index n.
        source = np.minimum(routes[0], n)
        target = np.minimum(routes[1], n)
        server_price = max(self.traffic_gb)
        if server_site in self.sites:
            server_price = self.traffic_gb[self.sites.index(server_site)]
        sender_prices = np.array([*self.traffic_gb, server_price])[source]
        leaves_site = sites[source] != sites[target]
        route_prices = sender_prices * leaves_site
        return float(np.average(route_prices, weights=routes[2])) * sent_bytes / 1e9
