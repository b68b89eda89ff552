"""The duration of collectives, from per-hop latencies and the bandwidth of the slowest link.

A group has ``n`` ranks, with ``per_node`` of them on each node that it spans. All devices of a node communicate at the same time
and share its NICs. A group with one rank on a node of eight devices therefore competes with seven other groups.

An all-reduce uses the faster of a ring and a double binary tree, with the latencies of NCCL's Simple protocol (from NCCL's
``tuning.cc``). The achieved bandwidth therefore grows with the payload. NCCL's low-latency protocols are not modeled, because
measured all-reduces below 64 MiB are no faster than the Simple ring.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from decentral.cluster import HARDWARE
from decentral.cost.step.machine import Machine

_TUNING = HARDWARE["links"]["nccl_tuning_constants"]
_HOPS = _TUNING["hop_latency_us"]
TREE_FRACTION = _TUNING["bw_factors"]["tree"]
"""The fraction of the link bandwidth that a tree all-reduce achieves."""
BASE_S = _TUNING["base_latency_us"]["Simple"] * 1e-6
"""The fixed latency of starting a collective, in seconds."""


def hop_s(algorithm: str, latency_s: Any) -> tuple[float, Any]:
    """Return the seconds of one hop of a "ring" or "tree" within a node, and between nodes ``latency_s`` apart."""
    inside, outside = (_HOPS[f"{link}_{algorithm}"]["Simple"] * 1e-6 for link in ("nvlink", "net"))
    return inside, outside + latency_s


class Communicator(NamedTuple):
    """The ranks of a collective and the network between them. The closed forms and the simulator both use it.

    The default is a single device. Attributes may be arrays.

    Attributes:
        ranks: The number of ranks.
        nodes: The number of nodes that they span.
        s_per_byte: The time in which all ranks can pass one byte to their successors in a ring.
        mean_latency_s: The mean latency of the ring's hops between nodes, in addition to NCCL's own.
        max_latency_s: The largest such latency, which every level of a tree is charged.
    """

    ranks: Any = 1
    nodes: Any = 1
    s_per_byte: Any = 0.0
    mean_latency_s: Any = 0.0
    max_latency_s: Any = 0.0

    def ring_s(self, size_bytes: Any, passes: int) -> Any:
        """Return the seconds of an all-gather (one pass around the ring) or an all-reduce (two passes)."""
        inside_s, outside_s = hop_s("ring", self.mean_latency_s)
        crossings = np.where(self.nodes > 1, self.nodes, 0.0)
        lap_s = crossings * outside_s + (self.ranks - crossings) * inside_s + size_bytes * self.s_per_byte
        return np.where(self.ranks > 1, BASE_S + passes * (self.ranks - 1) / self.ranks * lap_s, 0.0)

    def all_reduce_s(self, size_bytes: Any) -> Any:
        """Return the seconds of an all-reduce, by the faster of a ring and a double binary tree."""
        inside_s, outside_s = hop_s("tree", self.max_latency_s)
        depth_s = (self.ranks / self.nodes - 1) * inside_s + np.ceil(np.log2(self.nodes)) * outside_s
        tree_s = BASE_S + 2 * (depth_s + size_bytes * self.s_per_byte / TREE_FRACTION)
        return np.minimum(self.ring_s(size_bytes, 2), tree_s)


def communicator(n: Any, per_node: Any, cluster: Machine) -> Communicator:
    """Return the communicator of ``n`` devices of a cluster, with ``per_node`` of them on each node."""
    n = np.asarray(n, float)
    per_node = np.minimum(per_node, n)
    node_bytes_per_s = np.minimum(cluster.node_bytes_per_s, cluster.bus_bytes_per_s)
    inside = np.where(per_node > 1, 1 / cluster.scaleup_bytes_per_s, 0.0)
    outside = np.where(n > per_node, cluster.node_size / per_node / node_bytes_per_s, 0.0)
    return Communicator(n, n / per_node, np.maximum(inside, outside), cluster.latency_s, cluster.latency_s)


def all_reduce_s(size: Any, n: Any, per_node: Any, cluster: Machine) -> Any:
    """Return the seconds of an all-reduce of ``size`` bytes among ``n`` devices."""
    return communicator(n, per_node, cluster).all_reduce_s(size)


def gather_s(size: Any, n: Any, per_node: Any, cluster: Machine) -> Any:
    """Return the seconds of a ring all-gather or reduce-scatter of ``size`` bytes in total among ``n`` devices."""
    return communicator(n, per_node, cluster).ring_s(size, 1)


def all_to_all_s(inside: Any, outside: Any, n: Any, per_node: Any, cluster: Machine) -> Any:
    """Return the seconds of an all-to-all, in which each of ``n`` devices sends data to all the others.

    Args:
        inside: The total bytes that one device sends to devices of its own node.
        outside: The total bytes that one device sends to other nodes. Both transfers run at the same time.
        n: The number of devices that take part.
        per_node: The number of these devices on each node.
        cluster: The hardware. The devices of a node share its network bandwidth equally.
    """
    n, per_node = np.asarray(n, float), np.minimum(np.asarray(per_node, float), n)
    inside_s, outside_s = hop_s("ring", cluster.latency_s)
    sent_s = np.maximum(
        inside / cluster.scaleup_bytes_per_s, outside * cluster.node_size / cluster.node_bytes_per_s
    )
    return np.where(n > 1, BASE_S + np.where(n > per_node, outside_s, inside_s) + sent_s, 0.0)


def send_s(size: Any, sharing: Any, cluster: Machine, *, crosses: Any = True) -> Any:
    """Return the seconds of a full-duplex transfer of ``size`` bytes between two devices.

    If ``crosses`` is true, the two devices are on different nodes. ``sharing`` is then the number of devices that use a node's
    network interfaces (NICs) at the same time.
    """
    inside_s, outside_s = hop_s("ring", cluster.latency_s)
    outside = outside_s + size * np.asarray(sharing, float) / cluster.node_bytes_per_s
    return np.where(crosses, outside, inside_s + size / cluster.scaleup_bytes_per_s)
