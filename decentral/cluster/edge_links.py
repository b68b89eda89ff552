"""The load that pairwise exchanges put on links and NICs, and the time that they take."""

from __future__ import annotations

from functools import cached_property

import numpy as np
import scipy.sparse as sp

from decentral.cluster.links import LinkModel
from decentral.cluster.sharing import NO_RESOURCE
from decentral.cluster.transport import LinkTable
from decentral.topology import Topology

_HIGHEST_UTILIZATION = 0.99
"""The largest utilization at which the expected queueing delay is evaluated, because the delay is infinite at 1."""


class EdgeLinks:
    """A model of the network load and the delays that pairwise gossip exchanges cause on the edges of a graph.

    Every edge has two directed links, and an exchange sends one message over each of them.

    Args:
        links: The cluster's link model, which gives the latencies and bandwidths.
        topology: The graph. Arrays of shape ``(edges,)`` follow the order of its ``edges``.
        message_bytes: The size of one message in bytes.
        seed: The seed of the random latencies.

    Attributes:
        table: The directed links i -> j of all edges (i, j) with i < j, followed by the links j -> i.
    """

    def __init__(self, links: LinkModel, topology: Topology, message_bytes: float, seed: int) -> None:
        ends = topology.edges.T
        self.table = LinkTable.between(links, ends.ravel(), ends[::-1].ravel(), message_bytes, seed)
        self._edges, self._message_bytes = len(topology.edges), message_bytes

    @cached_property
    def _service_s(self) -> np.ndarray:
        """The seconds for which one message occupies a link or NIC, with one entry for each link or NIC of finite capacity."""
        return self._message_bytes / self.table.capacity_bytes_per_s

    @cached_property
    def busy_s(self) -> sp.csr_matrix:
        """A sparse matrix that gives the network load of one gossip exchange on each edge.

        It has one row per link or NIC and one column per edge. An entry is the time in seconds for which one exchange on that
        edge occupies that link or NIC. Multiplying the matrix by the exchanges per second on the edges gives the utilization of
        each link and NIC.
        """
        link, column = np.nonzero(self.table.resources != NO_RESOURCE)
        resource = self.table.resources[link, column]
        shape = len(self._service_s), self._edges
        return sp.csr_matrix((self._service_s[resource], (resource, link % max(self._edges, 1))), shape=shape)

    def _of_links(self, values: np.ndarray) -> np.ndarray:
        """Rearrange values that are given per network resource, such as utilizations, by the edges of the graph.

        A resource is a directed link or a network interface (NIC) of finite capacity. A message uses up to three resources: its
        link, its sender's NIC and its receiver's NIC.

        Args:
            values: One value per resource.

        Returns:
            An array of shape ``(2, edges, 3)``. For each direction and edge, it holds the values of the link, the sender's NIC
            and the receiver's NIC. The value is 0 where the capacity is unlimited.
        """
        return np.append(values, 0.0)[self.table.resources].reshape(2, self._edges, 3)

    def capped(self, rates_per_s: np.ndarray, utilization: float) -> np.ndarray:
        """Lower the exchange rates of the edges so that no link or NIC is overloaded, and return them, shape ``(edges,)``.

        An edge consists of two directed links, one in each direction. First, the rate of each edge is lowered until neither of
        these links is overloaded. Then, the rates of all edges that use an overloaded NIC are scaled down.

        Args:
            rates_per_s: The requested exchanges per second on each edge, shape ``(edges,)``.
            utilization: The largest fraction of the time for which a link or NIC may be busy.
        """
        for kinds in (slice(0, 1), slice(1, 3)):
            load = self._of_links(self.busy_s @ rates_per_s)[:, :, kinds].max(axis=(0, 2))
            rates_per_s = rates_per_s / np.maximum(load / utilization, 1.0)
        return rates_per_s

    def delays_s(self, rates_per_s: np.ndarray | None = None) -> np.ndarray:
        """Return the expected seconds from the start of an exchange until both its messages have arrived, for each edge.

        Args:
            rates_per_s: The exchanges per second on each edge, shape ``(edges,)``, or None to ignore queueing. If rates are
                given, each link or NIC adds the mean wait of a processor-sharing queue, ``s u / (1 - u)``, where s is its time
                per message and u is its utilization.
        """
        delays_s = (self.table.latency_ns + self.table.transmission_ns).reshape(2, self._edges) / 1e9
        if rates_per_s is not None:
            load = np.minimum(self.busy_s @ rates_per_s, _HIGHEST_UTILIZATION)
            delays_s = delays_s + self._of_links(self._service_s * load / (1 - load)).sum(axis=2)
        return delays_s.max(axis=0)
