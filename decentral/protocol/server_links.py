"""The location of servers in the network, and the links to their clients."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from decentral.cluster.links import TableLinks
from decentral.cluster.transport import LinkTable
from decentral.errors import Conflict, InvalidInput
from decentral.protocol.base import Environment


def server_place(environment: Environment) -> int:
    """Return the rank of a worker that stands in for the global server's location in the network.

    This is the first worker at the server's site (such as a data center), or worker 0 if that site has no worker.

    Raises:
        InvalidInput: ``cluster.server_site`` is not one of the cluster's sites.
    """
    cluster = environment.cluster_or_default
    if cluster.server_site >= cluster.links.n_sites:
        allowed = f"a site of cluster.links, from 0 to {cluster.links.n_sites - 1}"
        advice = (
            "To have several sites (locations in the network), set cluster.links.kind to 'nodes' or 'table'."
        )
        raise InvalidInput("cluster.server_site", cluster.server_site, allowed, advice)
    return int((cluster.links.site_of(np.arange(environment.topology.n)) == cluster.server_site).argmax())


def star_links(
    environment: Environment,
    clients: Sequence[int],
    servers: Sequence[int],
    places: Sequence[int],
    sizes: tuple[float, float],
    seed: int,
) -> LinkTable:
    """Build the network links of a client-server protocol: an uplink and a downlink between each client and its server.

    With n workers, the global server has the rank n. Any regional servers follow it, and are also clients of the global server.

    Args:
        environment: The topology and the cluster.
        clients: The ranks of the clients: all workers, and then any regional servers.
        servers: For each client, the rank of its server.
        places: For each server in order of rank, a worker at the same site (such as a data center). The server's links are
            modeled as if it were at that worker's location.
        sizes: The size in bytes of a message to a server, and that of a reply.
        seed: The seed of the random latencies.

    Returns:
        A table with all uplinks in the order of ``clients``, followed by all downlinks in the same order.

    Raises:
        InvalidInput: The global server's site has no worker, and the settings do not determine the capacity of the server's NIC.
    """
    n, cluster = environment.topology.n, environment.cluster_or_default
    source, target = np.concatenate([clients, servers]), np.concatenate([servers, clients])
    links, place = cluster.links, np.concatenate([np.arange(n), places])
    sites = links.site_of(np.arange(n)).tolist()
    rate = cluster.server_nic_bytes_per_s
    if cluster.server_site not in sites:  # The server takes the place of an additional worker at its site.
        if rate is None and isinstance(links, TableLinks) and len(np.unique(links.nic_bytes_per_s)) > 1:
            raise Conflict(
                "cluster.server_nic_bytes_per_s",
                f"The capacity of the server's NIC is unknown, because its site {cluster.server_site} has no worker and "
                "cluster.links.nic_bytes_per_s lists only the NICs of workers. Set cluster.server_nic_bytes_per_s, or give "
                "the capacities by site in cluster.links.site_nic_bytes_per_s.",
            )
        links, place[n] = links.placed([*sites, cluster.server_site]), n
    nics = None if rate is None else dict.fromkeys(range(n, len(place)), rate)
    sizes_bytes = np.repeat(sizes, len(clients))
    return LinkTable.between(links, source, target, sizes_bytes, seed, places=place, dedicated_nics=nics)
