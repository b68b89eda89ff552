"""The choice of a spanning tree's root, as the worker that collects a batch soonest.

References:
    Tyurin, Richtárik: On the optimal time complexities in decentralized stochastic asynchronous
    optimization, NeurIPS 2024, https://arxiv.org/abs/2405.16218. Checked against definition 2 and
    theorems 1 and 7. With instant links, the bounds reduce to those for a single server in
    https://arxiv.org/abs/2305.12387. As in these papers, every message is a complete vector, and
    messages do not contend for NICs.
"""

from __future__ import annotations

import numpy as np
import scipy  # loads its parts when they are first used
from numpy.typing import ArrayLike

from decentral.cluster.cluster import Cluster
from decentral.cluster.traffic.transport import LinkTable
from decentral.topology import DirectedTopology, Topology

_HOP_S = 1e-12
"""A tiny delay that is added to every link.

SciPy treats an edge of length 0 as missing. The delay also breaks ties in favor of the path
with fewer hops.
"""


def link_seconds(
    topology: Topology | DirectedTopology, cluster: Cluster, message_bytes: float, seed: int
) -> scipy.sparse.csr_matrix:
    """Return each edge's mean transfer time with retransmissions, ``(senders, receivers)``."""
    links = LinkTable.of_graph(cluster.links, topology, message_bytes, seed)
    attempts = cluster.mean_attempts(links.source, links.target)
    seconds = attempts * (links.latency_ns + links.transmission_ns) / 1e9 + _HOP_S
    return scipy.sparse.csr_matrix(
        (seconds, (links.source, links.target)), shape=(topology.n, topology.n)
    )


def fastest_roots(
    batch_sizes: ArrayLike, gradient_s: np.ndarray, link_s: scipy.sparse.csr_matrix
) -> tuple[np.ndarray, np.ndarray]:
    """Return the best root for each batch size, and a lower bound on its seconds per batch.

    The paper calls this bound the equilibrium time. ``gradient_s`` has shape ``(n,)``.
    """
    batch_sizes = np.asarray(batch_sizes, float)
    inward_s = link_s.T.tocsr()
    best_roots = np.zeros(batch_sizes.shape, np.int64)
    best_s = np.full(batch_sizes.shape, np.inf)
    for root in range(len(gradient_s)):
        path_s = scipy.sparse.csgraph.dijkstra(inward_s, indices=root)
        collection_s = _collection_seconds(batch_sizes, gradient_s, path_s)
        # This margin covers rounding errors, but is small enough for _HOP_S to break ties.
        is_faster = collection_s < (1 - 1e-14) * best_s
        best_roots = np.where(is_faster, root, best_roots)
        best_s = np.minimum(collection_s, best_s)
    return best_roots, best_s


def _collection_seconds(
    batch_sizes: np.ndarray, gradient_s: np.ndarray, path_s: np.ndarray
) -> np.ndarray:
    """Return a lower bound on the time to collect each batch at a root that is ``path_s`` away.

    If the k earliest workers contribute, the root waits both for the first gradient of the k-th and
    for the k workers to compute the batch. The first time grows with k and the second falls, so the
    best k is next to their crossing.
    """
    arrival_s = np.maximum(path_s, gradient_s)
    order = np.argsort(arrival_s, kind="stable")
    arrival_s = arrival_s[order]
    gradients_per_s = np.cumsum(1 / gradient_s[order])
    crossing = np.searchsorted(arrival_s * gradients_per_s, batch_sizes)
    waiting_s = np.append(arrival_s, np.inf)[crossing]
    computing_s = np.where(crossing > 0, batch_sizes / gradients_per_s[crossing - 1], np.inf)
    return np.minimum(waiting_s, computing_s)
