"""How long a cluster needs at least to bring a number of gradients together at one worker, whatever the method.

References:
    Tyurin, Richtárik: On the optimal time complexities in decentralized stochastic asynchronous optimization, NeurIPS 2024,
    arXiv:2405.16218: definition 2, theorems 1 and 7 (read). Where links take no time these are the bounds for one server of
    arXiv:2305.12387. As there, every message is a whole vector, and messages do not contend for NICs.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import scipy  # loads its parts when they are first used
from numpy.typing import ArrayLike

from decentral.timing.cluster import Cluster
from decentral.timing.transport import LinkTable
from decentral.topology import DirectedTopology, Topology

_HOP_S = 1e-12
"""Added to every link: SciPy takes one of no length for none, and of equal paths that with fewer hops wins."""


class BatchTimes(NamedTuple):
    """Seconds until a batch of gradients, all at one point, is at the best worker for it; ``(batches,)`` each.

    Attributes:
        anyone_s: where everyone's gradients are as good: slow and far workers are left out (the paper's equilibrium time).
        everyone_s: where data differ: everyone's mean gradient is needed, and their mean as exact as that of the batch.
        synchronous_s: where everyone takes equally many.
        root: int64, the best worker of ``anyone_s``.
    """

    anyone_s: np.ndarray
    everyone_s: np.ndarray
    synchronous_s: np.ndarray
    root: np.ndarray


def link_seconds(topology: Topology | DirectedTopology, cluster: Cluster, message_bytes: float, seed: int):
    """SciPy sparse ``(n, n)``: mean seconds of a message along each edge, from row to column."""
    links = LinkTable.of_graph(cluster.links, topology, message_bytes, seed)
    seconds = (links.latency_ns + links.transmission_ns) / 1e9 + _HOP_S
    return scipy.sparse.csr_matrix((seconds, (links.source, links.target)), shape=(topology.n, topology.n))


def batch_times(batches: ArrayLike, gradient_s: np.ndarray, link_s) -> BatchTimes:
    r"""The least time of a step with so many gradients.

    With workers in the order of :math:`a_i = \max(\tau_i, h_i)`, where :math:`\tau_i` is the shortest path to the root,

    .. math:: t^*(S) = \min_{root} \min_k \max \big(a_k,\; S / \textstyle\sum_{i \le k} 1 / h_i\big)

    Where everyone is needed, the way is that of the farthest worker to the best root; the paper takes the diameter, which is at
    most twice that.

    Args:
        batches: ``(batches,)``, S.
        gradient_s: ``(n,)``, h.
        link_s: as of :func:`link_seconds`.
    """
    batches, n, inward = np.asarray(batches, float), len(gradient_s), link_s.T.tocsr()
    anyone_s, best, all_there_s = np.full(batches.shape, np.inf), np.zeros(batches.shape, np.int64), np.inf
    for root in range(n):
        first_s = np.maximum(scipy.sparse.csgraph.dijkstra(inward, indices=root), gradient_s)
        order = np.argsort(first_s)
        first_s, per_s = np.append(first_s[order], np.inf), np.cumsum(1 / gradient_s[order])
        # One term grows with k and the other falls: the least lies on either side of where they cross.
        k = np.searchsorted(first_s[:-1] * per_s, batches)
        own_s = np.minimum(first_s[k], np.where(k > 0, batches / per_s[k - 1], np.inf))
        best, anyone_s = np.where(own_s < anyone_s, root, best), np.minimum(own_s, anyone_s)
        all_there_s = min(all_there_s, first_s[-2])
    everyone_s, synchronous_s = (
        np.maximum(all_there_s, batches / n * each_s) for each_s in (gradient_s.mean(), gradient_s.max())
    )
    return BatchTimes(anyone_s, everyone_s, synchronous_s, best)
