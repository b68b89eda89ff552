"""The durations of synchronous communication: one step of simultaneous messages, and collectives made of such steps."""

from __future__ import annotations

from collections import deque

import numpy as np

from decentral.cluster import Cluster, LinkModel, Links
from decentral.cluster.compute import LONGEST_NS
from decentral.cluster.sharing import NO_RESOURCE
from decentral.cluster.transport import LinkTable, finish_times_ns
from decentral.errors import Needs, check_number

COLLECTIVES = ("ring", "ring_by_rank", "tree")
_CACHED_RANKS = 2**18
"""The size limit of a :class:`Collective`'s cache of durations, as the number of entries times the number of workers."""
JITTER_NEEDS: Needs = {
    "cluster.links.jitter": (
        "the duration of an all-reduce is computed from mean transmission times, without jitter",
        lambda self, environment: False,
    ),
}
"""The ``needs`` entry that warns that link jitter has no effect on an all-reduce."""
GLOBAL_MODEL_NEEDS: Needs = {
    "cluster.faults.on_return": (
        "this protocol has a single global model, which a worker always downloads after a crash",
        lambda self, environment: False,
    ),
}
"""The ``needs`` entry that warns that ``on_return`` has no effect if the workers hold no models of their own."""
FIXED_DURATION_NEEDS: Needs = {
    "collective": (
        "collective_s is set and fixes the duration of an all-reduce",
        lambda self, environment: self.collective_s is None,
    )
}
"""The ``needs`` entry that warns that ``collective`` has no effect if ``collective_s`` fixes the duration of an all-reduce."""


def check_times(collective_s: float | None, optimizer_s: float) -> None:
    """Validate a protocol's durations of an all-reduce (``collective_s``) and of an optimizer step (``optimizer_s``).

    Both are in seconds, and ``collective_s`` may be None. A value that is out of range raises :class:`InvalidInput`.
    """
    if collective_s is not None:
        check_number("protocol.collective_s", collective_s, 0, LONGEST_NS / 2e9)
    check_number("protocol.optimizer_s", optimizer_s, 0, LONGEST_NS / 2e9)


def has_identical_links(links: LinkModel) -> bool:
    """Return whether all pairs of workers have the same latency and capacities."""
    has_lists = any(isinstance(value, tuple) for value in vars(links).values())
    return isinstance(links, Links) and not links.latency_sigma and not has_lists


def _busy_ns(table: LinkTable, links: np.ndarray) -> np.ndarray:
    """Return how long each link's three resources need for one equally large message on all ``links``, shape ``(links, 3)``."""
    resources = table.resources[links] - NO_RESOURCE  # Resource 0 now stands for every unlimited one.
    alone_ns = 1e9 / np.append(np.inf, table.capacity_bytes_per_s) * table.message_bytes[0]
    return (np.bincount(resources.ravel(), minlength=len(alone_ns)) * alone_ns)[resources]


def simultaneous_transmissions_ns(table: LinkTable, links: np.ndarray) -> np.ndarray:
    """Return how long each of several equally large messages that start at once takes to be transmitted."""
    if len(links) == 0:
        return np.zeros(0, np.int64)
    bound_ns = _busy_ns(table, links).max(axis=1)
    if (bound_ns != bound_ns[0]).any():
        return finish_times_ns(table, links)
    return np.rint(np.minimum(bound_ns, LONGEST_NS)).astype(np.int64)


def step_ns(table: LinkTable, links: np.ndarray, latency_ns: np.ndarray | None = None) -> float:
    """Return the duration in nanoseconds of a communication step, in which equally large messages are sent at once.

    The step ends when the last message arrives. The messages share links and network interfaces (NICs) with max-min fairness. A
    closed form gives the time in most cases, and :func:`~decentral.cluster.transport.finish_times_ns` gives it in all others.

    Args:
        table: Links whose messages all have the same size.
        links: The indices in ``table`` of the links that carry a message, without repetitions, shape ``(messages,)``.
        latency_ns: The latency of each message, shape ``(messages,)``. The default is that of the table.
    """
    latency_ns = table.latency_ns[links] if latency_ns is None else latency_ns
    if len(links) == 0 or len(table.capacity_bytes_per_s) == 0:
        return float(latency_ns.max(initial=0))
    resources = table.resources[links]
    busy_ns = _busy_ns(table, links)
    # A message gets at least an equal share of each resource, so it is sent by the time its busiest resource needs.
    bound_ns = busy_ns.max(axis=1)
    arrival_ns = bound_ns + latency_ns
    last = arrival_ns.argmax()
    # The bound is exact if that resource is also the busiest one of all its other messages, because none leaves it a share.
    bottleneck = resources[last, busy_ns[last].argmax()]
    if bound_ns[last] == 0 or bound_ns[(resources == bottleneck).any(axis=1)].max() == bound_ns[last]:
        return float(arrival_ns[last])
    return float((finish_times_ns(table, links) + latency_ns).max())


def collective_order(links: LinkModel, members: np.ndarray, kind: str) -> np.ndarray:
    """Return the ranks ``members`` in the order in which a collective of the given kind connects them."""
    if kind == "ring_by_rank":
        return np.sort(members)
    return members[np.argsort(links.site_of(members), kind="stable")]


def all_reduce_ns(links: LinkModel, members: np.ndarray, message_bytes: float, seed: int, kind: str) -> float:
    """Return the duration in nanoseconds of a collective among k workers, without losses and jitter.

    A collective is a sequence of steps, each of which begins when all messages of the previous one have arrived. The members
    are ordered by site, so that a ring enters and leaves each site (such as a machine) only once.

    * ``ring`` is a reduce-scatter and an all-gather. In each of 2 (k - 1) steps, every member sends 1/k of the bytes to the
      next one.
    * ``ring_by_rank`` is the same ring in the order of the ranks, as in gloo. It may enter a site several times.
    * ``tree`` reduces along a binomial tree and broadcasts back. In each of 2 ceil(log2 k) steps, the links of one level carry
      all the bytes. Every step is charged the largest latency in the tree.
    * ``gather`` is an all-gather of messages that cannot be summed in transit. In each of k - 1 steps, every member passes one
      whole message to the next one.

    Args:
        links: Link model of the cluster.
        members: The ranks of the workers, shape ``(k,)``.
        message_bytes: The size of each member's vector.
        seed: The seed of the links' latencies.
        kind: ``"ring"``, ``"ring_by_rank"``, ``"tree"`` or ``"gather"``.

    References:
        Thakur, Rabenseifner, Gropp: Optimization of collective communication operations in MPICH (2005). The step counts are
        checked against the ring and binomial-tree algorithms of MPICH, https://github.com/pmodels/mpich (``src/mpi/coll``).
    """
    k = len(members)
    if k < 2:
        return 0.0
    members = collective_order(links, members, kind)
    if kind != "tree":
        steps = k - 1 if kind == "gather" else 2 * (k - 1)
        size_bytes = message_bytes if kind == "gather" else message_bytes / k
        table = LinkTable.between(links, members, np.roll(members, -1), size_bytes, seed)
        return steps * step_ns(table, np.arange(k))
    child = np.arange(1, k)
    parent = child & (child - 1)
    source, target = np.concatenate([child, parent]), np.concatenate([parent, child])
    table = LinkTable.between(links, members[source], members[target], message_bytes, seed)
    latency_ns = np.full(len(table), table.latency_ns.max())
    # The difference of the two positions identifies the level, and its sign the direction.
    steps = (np.flatnonzero(source - target == distance) for distance in np.unique(source - target))
    return sum(step_ns(table, rows, latency_ns[rows]) for rows in steps)


def exposed_ns(collective_ns: int, hidden_ns: float) -> int:
    """Return the time in nanoseconds that workers wait for an all-reduce, if computation hides up to ``hidden_ns`` of it."""
    return collective_ns - round(min(collective_ns, hidden_ns))


class CollectiveQueue:
    """A queue of pending all-reduces, for algorithms that overlap averaging with local steps.

    A worker sends its message, takes some more local steps, and only then applies the average. The all-reduces use the links one
    after the other.

    Args:
        delay_steps: The number of local steps between sending a message and applying the average.
        round_steps: The number of local steps per round. One message is sent in every round, and averages are applied at the ends
            of rounds.

    Attributes:
        steps_before_sending: The number of local steps in a round that precede the sending of its message, from 1 to
            ``round_steps``.
        idle_from_ns: The time at which the latest all-reduce ends. The caller must set this attribute.
    """

    def __init__(self, delay_steps: int, round_steps: int) -> None:
        self._rounds, steps_after_sending = divmod(delay_steps, round_steps)
        self._sent_ns: deque[int] = deque()
        self.steps_before_sending = round_steps - steps_after_sending
        self.idle_from_ns = 0

    def advance(self, sent_ns: int) -> int | None:
        """Queue the current round's all-reduce, and dequeue the one whose result is due at the end of this round.

        Call it once per round. An algorithm may apply each average several rounds after sending its messages, so the all-reduce
        that is due can be an older one.

        Args:
            sent_ns: The time at which the last worker has sent its message for the current round.

        Returns:
            The earliest start time of the all-reduce that is due, in nanoseconds. It is None in the first rounds, while no result
            is due yet.
        """
        self._sent_ns.append(sent_ns)
        return max(self._sent_ns.popleft(), self.idle_from_ns) if len(self._sent_ns) > self._rounds else None


class Collective:
    """A calculator for the durations of the all-reduces in one run, which depend on the workers that take part.

    Lost messages are retransmitted. To model this, the duration of an all-reduce is multiplied by the mean number of attempts per
    message, 1 / (1 - p), where p is the mean loss probability. Random variations of the link delays (jitter) are ignored, and
    their means are used.

    Args:
        cluster: Link and loss models.
        n: The number of workers.
        kind: The algorithm of the collective (see :func:`all_reduce_ns`).
        message_bytes: The size of each member's vector.
        seed: The seed of the links' latencies.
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
        self._identical_links = has_identical_links(links)
        self._cache: dict[int | bytes, int] = {}

    def ns(self, members: np.ndarray) -> int:
        """Return the duration in nanoseconds of an all-reduce among the workers in the boolean mask ``members``."""
        return self.ns_among(np.flatnonzero(members))

    def ns_among(self, workers: np.ndarray) -> int:
        """Return the duration in nanoseconds of an all-reduce among ``workers``, which are ranks in increasing order."""
        if len(workers) == 0:
            return 0
        if self._fixed_ns is not None:
            return self._fixed_ns
        key = len(workers) if self._identical_links or len(workers) == self._n else workers.tobytes()
        if key not in self._cache:
            if len(self._cache) * self._n > _CACHED_RANKS:
                self._cache.clear()
            lossless_ns = all_reduce_ns(self._links, workers, self._bytes, self._seed, self._kind)
            self._cache[key] = round(min(self._attempts * lossless_ns, LONGEST_NS))
        return self._cache[key]
