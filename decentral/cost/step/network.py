"""The duration of collectives, from per-hop latencies and the bandwidth of the slowest link.

A group has ``n`` ranks, with ``per_node`` of them on each node that it spans. All devices of a node communicate at the same time
and share its NICs. A group with one rank on a node of eight devices therefore competes with seven other groups.

An all-reduce uses the faster of a ring and a double binary tree, with the latencies of NCCL's Simple protocol (from NCCL's
``tuning.cc``). The achieved bandwidth therefore grows with the payload. NCCL's low-latency protocols are not modeled, because
measured all-reduces below 64 MiB are no faster than the Simple ring.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from decentral.cluster import HARDWARE
from decentral.cost.step.machine import Machine

_TUNING = HARDWARE["links"]["nccl_tuning_constants"]
_HOPS = _TUNING["hop_latency_us"]
TREE_FRACTION = _TUNING["bw_factors"]["tree"]
"""The fraction of the link bandwidth that a tree all-reduce achieves."""
BASE_S = _TUNING["base_latency_us"]["Simple"] * 1e-6
"""The fixed latency of starting a collective, in seconds."""


def hop_s(algorithm: str, cluster: Machine) -> tuple[float, Any]:
    """Return the latencies in seconds of one hop of a collective, as the pair (within a node, between nodes).

    ``algorithm`` is the collective's algorithm, ``"ring"`` or ``"tree"``.
    """
    inside, outside = (_HOPS[f"{link}_{algorithm}"]["Simple"] * 1e-6 for link in ("nvlink", "net"))
    return inside, outside + cluster.latency_s


def _payload_s(payload: Any, per_node: Any, nodes: Any, cluster: Machine) -> Any:
    """Return the seconds that a collective (such as an all-reduce) needs to transmit ``payload`` bytes, without latency.

    The operation runs on ``nodes`` nodes and uses ``per_node`` devices of each. The bytes must pass over the links within a node
    and over those between nodes. The slower of the two determines the result.
    """
    per_node = np.asarray(per_node, float)
    inside = np.where(per_node > 1, payload / cluster.scaleup_bytes_per_s, 0.0)
    sharing = cluster.node_size / per_node
    outside = np.where(nodes > 1, payload * sharing / cluster.node_bytes_per_s, 0.0)
    return np.maximum(inside, outside)


def _ring_s(size: Any, n: Any, per_node: Any, cluster: Machine, passes: int) -> Any:
    n, per_node = np.asarray(n, float), np.minimum(np.asarray(per_node, float), n)
    nodes = n / per_node
    payload_s = _payload_s(passes * (n - 1) / n * size, per_node, nodes, cluster)
    inside_s, outside_s = hop_s("ring", cluster)
    crossing = np.where(nodes > 1, nodes / n, 0.0)  # share of the hops that leave a node
    hops_s = passes * (n - 1) * (crossing * outside_s + (1 - crossing) * inside_s)
    return np.where(n > 1, BASE_S + hops_s + payload_s, 0.0)


def _tree_s(size: Any, n: Any, per_node: Any, cluster: Machine) -> Any:
    n, per_node = np.asarray(n, float), np.minimum(np.asarray(per_node, float), n)
    nodes = n / per_node
    payload_s = _payload_s(2.0 * size / TREE_FRACTION, per_node, nodes, cluster)
    inside_s, outside_s = hop_s("tree", cluster)
    hops_s = 2 * ((per_node - 1) * inside_s + np.ceil(np.log2(np.maximum(nodes, 1))) * outside_s)
    return np.where(n > 1, BASE_S + hops_s + payload_s, 0.0)


def all_reduce_s(size: Any, n: Any, per_node: Any, cluster: Machine) -> Any:
    """Return the seconds of an all-reduce of ``size`` bytes over ``n`` ranks, by the faster of a ring and a binary tree."""
    return np.minimum(_ring_s(size, n, per_node, cluster, 2), _tree_s(size, n, per_node, cluster))


def gather_s(size: Any, n: Any, per_node: Any, cluster: Machine) -> Any:
    """Return the seconds of a ring all-gather or reduce-scatter of ``size`` bytes in total among ``n`` devices."""
    return _ring_s(size, n, per_node, cluster, 1)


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
    inside_s, outside_s = hop_s("ring", cluster)
    sent_s = np.maximum(
        inside / cluster.scaleup_bytes_per_s, outside * cluster.node_size / cluster.node_bytes_per_s
    )
    return np.where(n > 1, BASE_S + np.where(n > per_node, outside_s, inside_s) + sent_s, 0.0)


def send_s(size: Any, sharing: Any, cluster: Machine, *, crosses: Any = True) -> Any:
    """Return the seconds of a full-duplex transfer of ``size`` bytes between two devices.

    If ``crosses`` is true, the two devices are on different nodes. ``sharing`` is then the number of devices that use a node's
    network interfaces (NICs) at the same time.
    """
    inside_s, outside_s = hop_s("ring", cluster)
    outside = outside_s + size * np.asarray(sharing, float) / cluster.node_bytes_per_s
    return np.where(crosses, outside, inside_s + size / cluster.scaleup_bytes_per_s)
