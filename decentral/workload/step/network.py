"""The duration of collectives, from per-hop latencies and the bandwidth of the slowest link.

A group has ``n`` ranks, with ``per_node`` of them on each node that it spans. All devices of a node communicate at the same time
and share its NICs. A group with one rank on a node of eight devices therefore competes with seven other groups.

An all-reduce uses the faster of a ring and a double binary tree, with the latencies of NCCL's Simple protocol (from NCCL's
``tuning.cc``). The achieved bandwidth therefore grows with the payload. NCCL's low-latency protocols are not modeled, because
measured all-reduces below 64 MiB are no faster than the Simple ring.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from decentral.cluster import HARDWARE
from decentral.workload.step.checks import Numeric
from decentral.workload.step.machine import Machine

_TUNING = HARDWARE["links"]["nccl_tuning_constants"]
_HOPS = _TUNING["hop_latency_us"]
TREE_FRACTION = _TUNING["bw_factors"]["tree"]
"""The fraction of the link bandwidth that a tree all-reduce achieves."""
BASE_S = _TUNING["base_latency_us"]["Simple"] * 1e-6
"""The fixed latency of starting a collective, in seconds."""


def hop_s(algorithm: str, latency_s: Numeric) -> tuple[float, Numeric]:
    """Return the seconds of one hop of a "ring" or "tree" within a node, and between nodes ``latency_s`` apart."""
    inside, outside = (_HOPS[f"{link}_{algorithm}"]["Simple"] * 1e-6 for link in ("nvlink", "net"))
    return inside, outside + latency_s


class Communicator(NamedTuple):
    """The ranks of a collective and the network between them. The closed forms and the simulator both use it.

    The default is a single device. Attributes may be arrays.

    Attributes:
        ranks: The number of ranks.
        nodes: The number of nodes that they span.
        bus_s_per_byte: The time in which all ranks can pass one byte to their successors in a ring, as far as the
            links within nodes and a measured bus bandwidth limit it.
        network_s_per_byte: The same time, as far as the NICs and the links between nodes limit it.
        mean_latency_s: The mean latency of the ring's hops between nodes, in addition to NCCL's own.
        max_latency_s: The largest such latency, which every level of a tree is charged.
    """

    ranks: Numeric = 1
    nodes: Numeric = 1
    bus_s_per_byte: Numeric = 0.0
    network_s_per_byte: Numeric = 0.0
    mean_latency_s: Numeric = 0.0
    max_latency_s: Numeric = 0.0

    @property
    def s_per_byte(self) -> Numeric:
        """The time in which all ranks can pass one byte to their successors in a ring."""
        return np.maximum(self.bus_s_per_byte, self.network_s_per_byte)

    def with_bandwidth_factor(self, factor: float) -> Communicator:
        """Return a copy in which every link has ``factor`` times the bandwidth."""
        return self._replace(
            bus_s_per_byte=self.bus_s_per_byte / factor, network_s_per_byte=self.network_s_per_byte / factor
        )

    def ring_s(self, size_bytes: Numeric, passes: int) -> Numeric:
        """Return the seconds of an all-gather (one pass around the ring) or an all-reduce (two passes)."""
        inside_s, outside_s = hop_s("ring", self.mean_latency_s)
        crossings = np.where(self.nodes > 1, self.nodes, 0.0)
        lap_s = crossings * outside_s + (self.ranks - crossings) * inside_s + size_bytes * self.s_per_byte
        return np.where(self.ranks > 1, BASE_S + passes * (self.ranks - 1) / self.ranks * lap_s, 0.0)

    def all_reduce_s(self, size_bytes: Numeric) -> Numeric:
        """Return the seconds of an all-reduce, by the faster of a ring and a double binary tree."""
        inside_s, outside_s = hop_s("tree", self.max_latency_s)
        depth_s = (self.ranks / self.nodes - 1) * inside_s + np.ceil(np.log2(self.nodes)) * outside_s
        # A node sends the payload once to its parents and once to its children. Each of two nodes is the parent
        # for half of the payload and the child for the other half, so it sends the payload only once.
        payloads_per_node = np.where(self.nodes > 2, 2.0, 1.0)
        s_per_byte = np.maximum(2 * self.bus_s_per_byte, payloads_per_node * self.network_s_per_byte)
        tree_s = BASE_S + 2 * depth_s + size_bytes * s_per_byte / TREE_FRACTION
        return np.minimum(self.ring_s(size_bytes, 2), tree_s)


def communicator(n: Numeric, per_node: Numeric, machine: Machine) -> Communicator:
    """Return the communicator of ``n`` devices of a cluster, with ``per_node`` of them on each node."""
    n = np.asarray(n, float)
    per_node = np.minimum(per_node, n)
    groups_per_nic = np.where(n > per_node, machine.node_size / per_node, 0.0)
    inside_s_per_byte = np.where(per_node > 1, 1 / machine.scaleup_bytes_per_s, 0.0)
    return Communicator(
        ranks=n,
        nodes=n / per_node,
        bus_s_per_byte=np.maximum(inside_s_per_byte, groups_per_nic / machine.bus_bytes_per_s),
        network_s_per_byte=groups_per_nic / machine.node_bytes_per_s,
        mean_latency_s=machine.latency_s,
        max_latency_s=machine.latency_s,
    )


def all_reduce_s(size: Numeric, n: Numeric, per_node: Numeric, machine: Machine) -> Numeric:
    """Return the seconds of an all-reduce of ``size`` bytes among ``n`` devices."""
    return communicator(n, per_node, machine).all_reduce_s(size)


def gather_s(size: Numeric, n: Numeric, per_node: Numeric, machine: Machine) -> Numeric:
    """Return the seconds of a ring all-gather or reduce-scatter of ``size`` bytes in total among ``n`` devices."""
    return communicator(n, per_node, machine).ring_s(size, 1)


def all_to_all_s(
    inside: Numeric, outside: Numeric, n: Numeric, per_node: Numeric, machine: Machine
) -> Numeric:
    """Return the seconds in which ``n`` devices each send bytes inside and outside their nodes."""
    n = np.asarray(n, float)
    inside_s, outside_s = hop_s("ring", machine.latency_s)
    sent_s = np.maximum(
        inside / machine.scaleup_bytes_per_s, outside * machine.node_size / machine.node_bytes_per_s
    )
    return np.where(n > 1, BASE_S + np.where(n > per_node, outside_s, inside_s) + sent_s, 0.0)


def send_s(size: Numeric, sharing: Numeric, machine: Machine, *, crosses: Numeric = True) -> Numeric:
    """Return the seconds of a full-duplex transfer of ``size`` bytes between two devices.

    If it ``crosses`` between nodes, ``sharing`` devices use a node's NICs at the same time.
    """
    inside_s, outside_s = hop_s("ring", machine.latency_s)
    outside = outside_s + size * np.asarray(sharing, float) / machine.node_bytes_per_s
    return np.where(crosses, outside, inside_s + size / machine.scaleup_bytes_per_s)
