"""The baseline that trains at one site and leaves the others idle."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

import numpy as np

from decentral.cluster import Cluster, Hardware, Links
from decentral.protocol.synchronous.collectives import communicator_of

ALONE = "one_site_alone"
"""The name of this baseline in tables."""


def single_sites(cluster: Cluster, seed: int) -> Iterator[tuple[str, Cluster]]:
    """Yield the name of each kind of site with a cluster of one worker, which has all its
    devices or one node.
    """
    n = len(cluster.hardware)
    workers = np.arange(n)
    # Without sites in the links, each worker is one.
    sites = cluster.links.site_of(workers) if cluster.links.n_sites > 1 else workers
    speeds = cluster.speed_of(n, seed)
    groups = [workers[sites == site] for site in np.unique(sites)]
    # Of the sites with equal hardware, the fastest comes last and is kept.
    groups.sort(key=lambda members: speeds[members].min())
    total_devices = sum(worker.devices for worker in cluster.hardware)
    kinds = {}
    for members in groups:
        whole = _as_one_worker(cluster, members, seed)
        if whole.devices < total_devices:
            one_node = dataclasses.replace(whole, devices=min(whole.devices, whole.node_size))
            kinds |= dict.fromkeys([whole, one_node], members)
    names = getattr(cluster.links, "sites", ())
    for hardware, members in kinds.items():
        name = names[sites[members[0]]] if names else "the best site or node"
        site = dataclasses.replace(
            cluster,
            hardware=(hardware,),
            links=Links(),
            # Scheduled outages belong to certain workers, and the baseline may choose its site.
            faults=dataclasses.replace(cluster.faults, down=(), partitions=()),
            speeds=(speeds[members].min(),),
            slow_workers=0,
            speed_sigma=0.0,
            optical_units=(),
            prices=cluster.prices.of_one_worker(int(members[0]), hardware.devices),
        )
        yield name, site


def _as_one_worker(cluster: Cluster, members: np.ndarray, seed: int) -> Hardware:
    worker = cluster.hardware[int(members[0])]
    joined = dataclasses.replace(worker, devices=worker.devices * len(members))
    if not worker.is_at_one_site:  # Each node is a site.
        return dataclasses.replace(joined, devices=min(joined.devices, worker.node_size))
    if len(members) == 1:
        return joined
    s_per_byte = float(communicator_of(cluster.links, members, seed).s_per_byte)
    if round(s_per_byte * worker.local_bytes_per_s, 6) <= 1:
        return joined
    # The links between the site's workers are slower than their hardware, so they take the
    # place of its network.
    return dataclasses.replace(
        joined, node_size=min(worker.node_size, worker.devices), node_bytes_per_s=1 / s_per_byte
    )
