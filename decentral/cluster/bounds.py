"""Lower bounds on the time that any method needs to collect a batch of gradients at one worker of a cluster.

References:
    Tyurin, Richtárik: On the optimal time complexities in decentralized stochastic asynchronous optimization, NeurIPS 2024,
    https://arxiv.org/abs/2405.16218. Checked against definition 2 and theorems 1 and 7. With instant links, the bounds
    reduce to those for a single server in https://arxiv.org/abs/2305.12387. As in these papers, every message is a
    complete vector, and messages do not contend for NICs.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import scipy  # loads its parts when they are first used
from numpy.typing import ArrayLike

from decentral.cluster.cluster import Cluster
from decentral.cluster.transport import LinkTable
from decentral.topology import DirectedTopology, Topology

_HOP_S = 1e-12
"""A tiny delay that is added to every link.

SciPy treats an edge of length 0 as missing. The delay also breaks ties in favor of the path with fewer hops.
"""


class BatchTimes(NamedTuple):
    """Lower bounds on the time that a cluster needs to compute a batch of gradients and collect them at one worker.

    All gradients of a batch are computed at the same parameters. The collecting worker is chosen to minimize the time.

    Every attribute has the shape ``(batches,)``, with one entry per batch size.

    Attributes:
        anyone_s: The time in seconds with IID data, where a gradient may come from any worker, so that slow and distant workers
            need not contribute. Tyurin and Richtárik call this the equilibrium time.
        everyone_s: The time in seconds with non-IID data, where every worker must contribute. The gradient estimate is the mean
            of the workers' own mean gradients. The workers compute until the variance of this estimate is no larger than that of
            a plain mean over the batch.
        synchronous_s: The time in seconds if all workers compute the same number of gradients.
        root: The index (int64) of the collecting worker that attains ``anyone_s``.
    """

    anyone_s: np.ndarray
    everyone_s: np.ndarray
    synchronous_s: np.ndarray
    root: np.ndarray


def link_seconds(topology: Topology | DirectedTopology, cluster: Cluster, message_bytes: float, seed: int):
    """Return the mean transfer time in seconds along each edge, as a sparse ``(n, n)`` matrix whose rows are the senders."""
    links = LinkTable.of_graph(cluster.links, topology, message_bytes, seed)
    seconds = (links.latency_ns + links.transmission_ns) / 1e9 + _HOP_S
    return scipy.sparse.csr_matrix((seconds, (links.source, links.target)), shape=(topology.n, topology.n))


def batch_times(batches: ArrayLike, gradient_s: np.ndarray, link_s) -> BatchTimes:
    r"""Return lower bounds on the duration of one optimizer step, for each of several batch sizes.

    In one step, the workers compute a batch of :math:`S` gradients and send them to one worker, the *root*. Worker i needs the
    time :math:`h_i` per gradient, and the time :math:`\tau_i` to reach the root over the shortest path. The workers are sorted by
    :math:`a_i = \max(\tau_i, h_i)`. With IID data, it suffices that the first k workers contribute, so the bound is

    .. math:: t^*(S) = \min_{root} \min_k \max \big(a_k,\; S / \textstyle\sum_{i \le k} 1 / h_i\big)

    The result also holds a bound for non-IID data and a bound for synchronous methods. Both need a gradient from every worker.
    Their communication time is therefore the distance from the farthest worker to the best root.

    Tyurin and Richtárik (2024) use the diameter of the graph instead of this distance. The diameter is at most twice as large.

    Args:
        batches: The batch sizes S, in gradients, shape ``(batches,)``.
        gradient_s: The time h of one gradient on each worker, in seconds, shape ``(n,)``.
        link_s: The transfer times along the edges, as returned by :func:`link_seconds`.
    """
    batches, n, inward = np.asarray(batches, float), len(gradient_s), link_s.T.tocsr()
    anyone_s, best, last_arrival_s = np.full(batches.shape, np.inf), np.zeros(batches.shape, np.int64), np.inf
    for root in range(n):
        first_s = np.maximum(scipy.sparse.csgraph.dijkstra(inward, indices=root), gradient_s)
        order = np.argsort(first_s)
        first_s, per_s = np.append(first_s[order], np.inf), np.cumsum(1 / gradient_s[order])
        # One term grows with k and the other falls: the minimum is at one of the two k next to their crossing.
        k = np.searchsorted(first_s[:-1] * per_s, batches)
        root_s = np.minimum(first_s[k], np.where(k > 0, batches / per_s[k - 1], np.inf))
        best, anyone_s = np.where(root_s < anyone_s, root, best), np.minimum(root_s, anyone_s)
        last_arrival_s = min(last_arrival_s, first_s[-2])
    everyone_s, synchronous_s = (
        np.maximum(last_arrival_s, batches / n * each_s) for each_s in (gradient_s.mean(), gradient_s.max())
    )
    return BatchTimes(anyone_s, everyone_s, synchronous_s, best)
