"""How long an all-reduce takes among any set of workers."""

from __future__ import annotations

import numpy as np

from decentral.errors import Needs, check_number
from decentral.timing import Cluster, Links
from decentral.timing.compute import LONGEST_NS

COLLECTIVES = ("ring", "tree")
_CACHED_RANKS = 2**18
"""A bound on the total size of the sets of workers whose durations a :class:`Collective` remembers."""
MEAN_LINKS: Needs = {
    "cluster.links.jitter": ("an all-reduce takes the mean time of each step", lambda self, network: False),
}
"""What all-reduces do not look at."""
ONE_COPY: Needs = {
    "cluster.faults.on_return": (
        "there is one copy of the parameters, and nothing to restore",
        lambda self, network: False,
    ),
}
"""What has no meaning where workers have no parameters of their own."""
LINKS_TIME: Needs = {
    "collective": (
        "collective_s says how long an all-reduce takes",
        lambda self, network: self.collective_s is None,
    )
}
"""Of a protocol that may be told the time of its all-reduces."""


def check_times(collective_s: float | None, optimizer_s: float) -> None:
    """InvalidInput where what a protocol says about its all-reduces is no time."""
    if collective_s is not None:
        check_number("protocol.collective_s", collective_s, 0, LONGEST_NS / 2e9)
    check_number("protocol.optimizer_s", optimizer_s, 0, LONGEST_NS / 2e9)


def all_reduce_ns(links, members: np.ndarray, message_bytes: float, seed: int, kind: str) -> float:
    """Nanoseconds of an all-reduce of ``message_bytes`` among k ``members``, without losses and jitter.

    * ``ring``, in the order given: 2 (k - 1) steps, in each of which every member sends 1/k of the bytes to the next one;
      a step takes as long as on the slowest of the ring's links. A half duplex NIC receives after it has sent.
    * ``tree``: binomial, reduced to its root and broadcast back: 2 ceil(log2 k) steps of all the bytes on the slowest of
      the tree's links.
    * ``gather``: of messages that cannot be added up: k - 1 steps of all the bytes along the ring.

    (`Thakur, Rabenseifner, Gropp: Optimization of collective communication operations in MPICH`, 2005, recalled.)

    Args:
        links: what a message takes.
        members: (k,) worker numbers.
        message_bytes: of each member's vector.
        seed: of the links' latencies.
        kind: "ring", "tree" or "gather".
    """
    k = len(members)
    if k < 2:
        return 0.0
    if kind != "tree":
        sources, targets = members, np.roll(members, -1)
        steps, part = (2 * (k - 1), message_bytes / k) if kind == "ring" else (k - 1, message_bytes)
    else:
        child = np.arange(1, k)
        parent = child & (child - 1)
        sources = members[np.concatenate([child, parent])]
        targets = members[np.concatenate([parent, child])]
        steps, part = 2 * int(k - 1).bit_length(), message_bytes
    latency_ns, ns_per_byte = links.arc_arrays(sources, targets, seed)
    wire_ns = part * ns_per_byte
    if kind != "tree" and links.duplex == "half":
        out, into = links.ports(sources, targets)
        busy = (into >= 0) & (into == np.roll(out, -1))  # the receiver's own message leaves by the same NIC
        latency_ns = np.maximum(latency_ns, np.where(busy, np.roll(wire_ns, -1), 0))
    return steps * float((latency_ns + wire_ns).max())


def exposed_ns(collective_ns: int, hidden_ns: float) -> int:
    """Return the part of a collective that remains after up to ``hidden_ns`` of it has overlapped with computation."""
    return collective_ns - round(min(collective_ns, hidden_ns))


class Collective:
    """The durations of the all-reduces of one run.

    Lost messages are retransmitted, which lengthens a collective by the mean number of attempts, 1 / (1 - mean loss). Jitter
    is ignored, so each step takes its mean time.

    Args:
        cluster: Link and loss models.
        n: Number of workers.
        kind: The algorithm of the collective, see :func:`all_reduce_ns`.
        message_bytes: Size of each member's vector.
        seed: Seed of the links' latencies.
        collective_s: Fixed duration of every all-reduce in seconds, or None to compute it from the links.
    """

    def __init__(
        self,
        cluster: Cluster,
        n: int,
        kind: str,
        message_bytes: float,
        seed: int,
        collective_s: float | None = None,
    ) -> None:
        links = cluster.links
        self._links, self._n, self._kind, self._bytes, self._seed = links, n, kind, message_bytes, seed
        self._attempts = 1 / (1 - cluster.faults.mean_loss)
        self._fixed_ns = None if collective_s is None else round(collective_s * 1e9)
        self._identical_links = (
            isinstance(links, Links)
            and not links.latency_sigma
            and not any(isinstance(value, tuple) for value in vars(links).values())
        )
        self._cache: dict[int | bytes, int] = {}

    def ns(self, members: np.ndarray) -> int:
        """Return the duration in nanoseconds among the workers for which the mask ``members``, shape ``(n,)``, is true."""
        return self.ns_among(np.flatnonzero(members))

    def ns_among(self, workers: np.ndarray) -> int:
        """Return the duration in nanoseconds among the workers with the given ranks, in increasing order."""
        if len(workers) == 0:
            return 0
        if self._fixed_ns is not None:
            return self._fixed_ns
        key = len(workers) if self._identical_links or len(workers) == self._n else workers.tobytes()
        if key not in self._cache:
            if len(self._cache) * self._n > _CACHED_RANKS:
                self._cache.clear()
            lossless_ns = all_reduce_ns(self._links, workers, self._bytes, self._seed, self._kind)
            self._cache[key] = round(self._attempts * lossless_ns)
        return self._cache[key]
