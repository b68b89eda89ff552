"""The durations of synchronous communication: one step of simultaneous messages, and collectives
made of such steps.
"""

from __future__ import annotations

from collections import deque
from typing import Literal, NamedTuple, get_args

import numpy as np

from decentral.cluster import LinkModel, Links, TableLinks
from decentral.cluster.communicator import Communicator
from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.sharing import NO_RESOURCE
from decentral.cluster.transport import LinkTable, finish_times_ns
from decentral.errors import Needs, check_number
from decentral.protocol.base import Environment

CollectiveKind = Literal["auto", "ring", "ring_by_rank", "tree"]
COLLECTIVES = get_args(CollectiveKind)
_FASTEST_TCP_BYTES_PER_S = 12.5e9
"""Networks that are faster than 100 Gb/s per node are assumed to use RDMA."""
_CACHED_RANKS = 2**18
"""The size limit of a :class:`Collective`'s cache of durations, as the number of entries times
the number of workers.
"""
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
"""The ``needs`` entry that warns that ``on_return`` has no effect if the workers hold no
models of their own.
"""
FIXED_DURATION_NEEDS: Needs = {
    "collective": (
        "collective_s is set and fixes the duration of an all-reduce",
        lambda self, environment: self.collective_s is None,
    )
}
"""The ``needs`` entry that warns that ``collective`` has no effect if ``collective_s`` fixes the
duration of an all-reduce.
"""


def check_times(collective_s: float | None, optimizer_s: float) -> None:
    """Validate a protocol's durations of an all-reduce and of an optimizer step."""
    if collective_s is not None:
        check_number("protocol.collective_s", collective_s, 0, LONGEST_NS / 2e9)
    check_number("protocol.optimizer_s", optimizer_s, 0, LONGEST_NS / 2e9)


def has_identical_links(links: LinkModel) -> bool:
    """Return whether all pairs of workers have the same latency and capacities."""
    has_lists = any(isinstance(value, tuple) for value in vars(links).values())
    return isinstance(links, Links) and not links.latency_sigma and not has_lists


def _busy_ns(table: LinkTable, links: np.ndarray) -> np.ndarray:
    """Return how long each resource of each link needs for one equally large message
    on all ``links``.
    """
    # Resource 0 now stands for every unlimited one.
    resources = table.resources[links] - NO_RESOURCE
    alone_ns = 1e9 / np.append(np.inf, table.capacity_bytes_per_s) * table.message_bytes[0]
    return (np.bincount(resources.ravel(), minlength=len(alone_ns)) * alone_ns)[resources]


def simultaneous_transmissions_ns(table: LinkTable, links: np.ndarray) -> np.ndarray:
    """Return how long each of several equally large messages that start at once takes
    to be transmitted.
    """
    if len(links) == 0:
        return np.zeros(0, np.int64)
    bound_ns = _busy_ns(table, links).max(axis=1)
    if (bound_ns != bound_ns[0]).any():
        return finish_times_ns(table, links)
    return np.rint(np.minimum(bound_ns, LONGEST_NS)).astype(np.int64)


def step_ns(table: LinkTable, links: np.ndarray, latency_ns: np.ndarray | None = None) -> float:
    """Return when the last of several equal messages arrives, if they start at once on
    distinct ``links``.

    ``latency_ns`` replaces the table's latency of each message.
    """
    latency_ns = table.latency_ns[links] if latency_ns is None else latency_ns
    if len(links) == 0 or len(table.capacity_bytes_per_s) == 0:
        return float(latency_ns.max(initial=0))
    # busy_ns is the time that a resource needs for all its messages. Both arrays have one
    # row per message.
    resources = table.resources[links]
    busy_ns = _busy_ns(table, links)
    # A message gets at least an equal share of each resource, so it is sent by the time its
    # busiest resource needs.
    bound_ns = busy_ns.max(axis=1)
    arrival_ns = bound_ns + latency_ns
    last_message = arrival_ns.argmax()
    # The last message meets its bound if no message at its bottleneck is slowed more by another
    # resource. Such a message would leave part of its share to the others.
    bottleneck = resources[last_message, busy_ns[last_message].argmax()]
    uses_bottleneck = (resources == bottleneck).any(axis=1)
    if bound_ns[last_message] == 0 or bound_ns[uses_bottleneck].max() == bound_ns[last_message]:
        return float(arrival_ns[last_message])
    # Otherwise, the sharing of bandwidth has to be simulated.
    return float((finish_times_ns(table, links) + latency_ns).max())


def collective_order(links: LinkModel, members: np.ndarray, kind: str) -> np.ndarray:
    """Return the ranks ``members`` in the order in which a collective of the given
    kind connects them.
    """
    if kind == "ring_by_rank":
        return np.sort(members)
    return members[np.argsort(links.ring_position(members), kind="stable")]


def all_reduce_ns(
    links: LinkModel, members: np.ndarray, message_bytes: float, seed: int, kind: str
) -> float:
    """Return the duration in nanoseconds of a collective among k workers, without
    losses and jitter.

    A collective is a sequence of steps, each of which begins when all messages of the previous one
    have arrived. The members are ordered by site, so that a ring enters and leaves each site (such
    as a machine) only once, and follows the lines.

    * ``ring`` is a reduce-scatter and an all-gather. In each of 2 (k - 1) steps, every member sends
      1/k of the bytes to the next one.
    * ``ring_by_rank`` is the same ring in the order of the ranks, as in gloo. It may enter a
      site several times.
    * ``tree`` reduces along a binomial tree and broadcasts back. In each of 2 ceil(log2 k) steps,
      the links of one level carry all the bytes. Every step is charged the largest
      latency in the tree.
    * ``gather`` is an all-gather of messages that cannot be summed in transit. In each of k - 1
      steps, every member passes one whole message to the next one.

    References:
        Thakur, Rabenseifner, Gropp: Optimization of collective communication operations in MPICH
        (2005). The step counts are checked against the ring and binomial-tree algorithms of MPICH,
        https://github.com/pmodels/mpich (``src/mpi/coll``).
    """
    k = len(members)
    if k < 2:
        return 0.0
    members = collective_order(links, members, kind)
    if kind == "tree":
        return _tree_ns(links, members, message_bytes, seed)
    if kind == "gather":
        steps = k - 1
        size_bytes = message_bytes
    else:
        steps = 2 * (k - 1)
        size_bytes = message_bytes / k
    return steps * _ring_step_ns(links, [members], size_bytes, seed)


def _tree_ns(links: LinkModel, members: np.ndarray, message_bytes: float, seed: int) -> float:
    """Return the duration of a reduction and a broadcast along a binomial tree."""
    child = np.arange(1, len(members))
    parent = child & (child - 1)  # Clear the lowest bit that is set.
    source = np.concatenate([child, parent])
    target = np.concatenate([parent, child])
    table = LinkTable.between(links, members[source], members[target], message_bytes, seed)
    latency_ns = np.full(len(table), table.latency_ns.max())
    # The difference of the two positions identifies the level, and its sign the direction.
    steps = (np.flatnonzero(source - target == distance) for distance in np.unique(source - target))
    return sum(step_ns(table, rows, latency_ns[rows]) for rows in steps)


class _SiteRings(NamedTuple):
    """The rings of an all-reduce that reduces within each site, then between the sites, and then
    broadcasts within each.

    Attributes:
        within: The members at each site that has several.
        between: The rings that visit all sites and divide the data among them, with one
            member of each site.
    """

    within: list[np.ndarray]
    between: list[np.ndarray]

    @classmethod
    def of(cls, links: LinkModel, members: np.ndarray) -> _SiteRings | None:
        """Return the rings, or None unless the members are at several sites and some share one."""
        members = collective_order(links, members, "ring")
        sites = np.split(members, np.flatnonzero(np.diff(links.site_of(members))) + 1)
        if not 1 < len(sites) < len(members):
            return None
        return cls(
            [site for site in sites if len(site) > 1],
            list(map(np.array, zip(*sites, strict=False))),
        )

    def duration_ns(self, links: LinkModel, message_bytes: float, seed: int) -> float:
        """Return the duration of the three phases, which do not overlap."""
        within_ns = 0.0
        for size in set(map(len, self.within)):
            sites = [site for site in self.within if len(site) == size]
            # If only some members send to other sites, the sums take one more step in each
            # direction to reach them.
            steps = 2 * (size - 1) if size == len(self.between) else 2 * size
            within_ns = max(
                within_ns, steps * _ring_step_ns(links, sites, message_bytes / size, seed)
            )
        n_sites = len(self.between[0])
        size_bytes = message_bytes / n_sites / len(self.between)
        return within_ns + 2 * (n_sites - 1) * _ring_step_ns(links, self.between, size_bytes, seed)

    def routes(self) -> tuple[np.ndarray, ...]:
        """Return the source, the target and the relative traffic of each link."""
        traffic = [np.full(len(site), 1 - 1 / len(site)) for site in self.within]
        traffic += [
            np.full(len(ring), (1 - 1 / len(ring)) / len(self.between)) for ring in self.between
        ]
        return *_ring_links(self.within + self.between), np.concatenate(traffic)

    def communicator(self, links: LinkModel, n_members: int, seed: int) -> Communicator:
        """Return the communicator whose nodes are the sites."""
        within = LinkTable.between(links, *_ring_links(self.within), 1.0, seed)
        between = LinkTable.between(links, *_ring_links(self.between), 1.0, seed)
        n_sites = len(self.between[0])
        local_latency_s = within.empty_latency_ns.max() / 1e9
        return Communicator(
            ranks=n_members,
            nodes=n_sites,
            bus_s_per_byte=max(_s_per_byte(links, within).max(), 1 / links.bus_bytes_per_s),
            network_s_per_byte=_s_per_byte(links, between).max() / len(self.between),
            mean_latency_s=between.empty_latency_ns.mean() / 1e9
            + (n_members / n_sites - 1) * local_latency_s,
            max_latency_s=between.empty_latency_ns.max() / 1e9
            + np.log2(n_members / n_sites) * local_latency_s,
            has_sites=True,
        )


def _ring_links(rings: list[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    return np.concatenate(rings), np.concatenate([np.roll(ring, -1) for ring in rings])


def _ring_step_ns(links: LinkModel, rings: list[np.ndarray], size_bytes: float, seed: int) -> float:
    """Return the time in which all members of some rings pass a message to their successors."""
    table = LinkTable.between(links, *_ring_links(rings), size_bytes, seed)
    return step_ns(table, np.arange(len(table)))


def _s_per_byte(links: LinkModel, table: LinkTable) -> np.ndarray:
    """Return the time of each link's message of one byte, if all links send at once."""
    return _busy_ns(table, np.arange(len(table))).max(axis=1) / 1e9 + links.host_s_per_byte


def communicator_of(links: LinkModel, members: np.ndarray, seed: int) -> Communicator:
    """Return the communicator of some workers.

    Within a node, NCCL's own latency replaces that of the links.
    """
    # Between the nodes of one data center, NCCL chooses only between its ring and its tree.
    rings = _SiteRings.of(links, members) if isinstance(links, TableLinks) else None
    if rings is not None:
        return rings.communicator(links, len(members), seed)
    members = collective_order(links, members, "ring")
    table = LinkTable.between(links, members, np.roll(members, -1), 1.0, seed)
    s_per_byte = _s_per_byte(links, table)
    nics = links.nic_of(members, members)
    leaves_node = nics != np.roll(nics, -1)
    inside_s_per_byte = s_per_byte[~leaves_node].max(initial=0.0)
    if not leaves_node.any():
        return Communicator(len(members), 1, inside_s_per_byte)
    latencies_s = table.empty_latency_ns[leaves_node] / 1e9
    return Communicator(
        ranks=len(members),
        nodes=len(latencies_s),
        bus_s_per_byte=max(inside_s_per_byte, 1 / links.bus_bytes_per_s),
        network_s_per_byte=s_per_byte[leaves_node].max(),
        mean_latency_s=latencies_s.mean(),
        max_latency_s=latencies_s.max(),
        has_sites=isinstance(links, TableLinks) and bool(np.ptp(links.site_of(members))),
    )


def all_reduce_caveat(links: LinkModel, n_workers: int) -> str | None:
    """Return a note for reports if an all-reduce may run over TCP and its bandwidth has
    not been measured.
    """
    workers = communicator_of(links.for_workers(n_workers), np.arange(n_workers), 0)
    may_use_tcp = round(workers.s_per_byte * _FASTEST_TCP_BYTES_PER_S, 6) >= 1
    if workers.nodes == 1 or not may_use_tcp or np.isfinite(links.bus_bytes_per_s):
        return None
    return (
        "If this network uses TCP, the time of an all-reduce is uncertain (41% error on published "
        "Horovod runs). Measure its bus bandwidth with nccl-tests, and "
        "set cluster.links.bus_bytes_per_s."
    )


class CollectiveQueue:
    """The all-reduces whose results are applied ``delay_steps`` local steps after their sending.

    Each round sends one message and applies one result at its end. The all-reduces run one
    after the other.

    Attributes:
        steps_before_sending: The steps of a round before its message, from 1 to ``round_steps``.
        idle_from_ns: The end of the latest all-reduce, which the caller sets.
    """

    def __init__(self, delay_steps: int, round_steps: int) -> None:
        self._rounds, steps_after_sending = divmod(delay_steps, round_steps)
        self._sent_ns: deque[int] = deque()
        self.steps_before_sending = round_steps - steps_after_sending
        self.idle_from_ns = 0

    def push_and_pop_due(self, sent_ns: int) -> int | None:
        """Queue this round's all-reduce, and return the earliest start of the one
        that is due, if any.
        """
        self._sent_ns.append(sent_ns)
        if len(self._sent_ns) <= self._rounds:
            return None
        return max(self._sent_ns.popleft(), self.idle_from_ns)


class Collective:
    """A calculator for the durations of the all-reduces in one run, which depend on the
    workers that take part.

    Lost messages are retransmitted. To model this, the duration of an all-reduce is multiplied by
    the mean number of attempts per message, 1 / (1 - p), where p is the mean loss probability.
    Random variations of the link delays (jitter) are ignored, and their means are used.

    On real devices, the kinds ``"auto"`` and ``"gather"`` follow NCCL (see
    :mod:`decentral.workload.step.network`). On other clusters, ``"auto"`` is ``"ring"``. On both,
    it reduces within each site first if that is faster. Other kinds are those
    of :func:`all_reduce_ns`.
    """

    def __init__(
        self,
        environment: Environment,
        kind: str,
        message_bytes: float,
        seed: int,
        collective_s: float | None = None,
    ) -> None:
        cluster = environment.cluster_or_default
        self._links = cluster.links
        self._n = environment.topology.n
        self._kind = kind
        self._bytes = message_bytes
        self._seed = seed
        self._replicas = environment.costs.replicas  # the data-parallel devices within one worker
        self._attempts = cluster.faults.mean_attempts
        self._fixed_ns = None if collective_s is None else round(collective_s * 1e9)
        self._identical_links = has_identical_links(cluster.links)
        self._cache: dict[int | bytes, int] = {}  # durations in nanoseconds, by set of workers

    def ns(self, members: np.ndarray) -> int:
        """Return the duration in nanoseconds of an all-reduce among the workers in the boolean
        mask ``members``.
        """
        return self.ns_among(np.flatnonzero(members))

    def ns_among(self, workers: np.ndarray) -> int:
        """Return the duration in nanoseconds of an all-reduce among ``workers``, which are ranks
        in increasing order.
        """
        if len(workers) == 0:
            return 0
        if self._fixed_ns is not None:
            return self._fixed_ns
        # The number of workers is a sufficient key if it does not matter, or is clear,
        # which ones they are.
        key = (
            len(workers) if self._identical_links or len(workers) == self._n else workers.tobytes()
        )
        if key not in self._cache:
            if len(self._cache) * self._n > _CACHED_RANKS:
                self._cache.clear()
            self._cache[key] = round(min(self._attempts * self._lossless_ns(workers), LONGEST_NS))
        return self._cache[key]

    def routes(self) -> tuple[np.ndarray, ...]:
        """Return the source, the target and the relative traffic of each link in an
        all-reduce of all workers.
        """
        workers = np.arange(self._n)
        rings = _SiteRings.of(self._links, workers) if self._kind == "auto" else None
        if rings is not None and self._beats_flat_ring(rings, workers):
            return rings.routes()
        order = collective_order(self._links, workers, self._kind)
        if self._n > 1 and self._kind == "tree":
            children = order[1:]
            parents = order[workers[1:] & workers[:-1]]
            return (
                np.append(children, parents),
                np.append(parents, children),
                np.ones(2 * len(children)),
            )
        return order, np.roll(order, -1), np.ones(self._n)

    def _beats_flat_ring(self, rings: _SiteRings, members: np.ndarray) -> bool:
        if self._replicas is not None:
            sites = communicator_of(self._links, members, self._seed)
            return sites.has_sites and bool(
                sites.all_reduce_s(self._bytes) < sites.ring_s(self._bytes, 2)
            )
        flat_ns = all_reduce_ns(self._links, members, self._bytes, self._seed, "ring")
        return rings.duration_ns(self._links, self._bytes, self._seed) < flat_ns

    def _lossless_ns(self, members: np.ndarray) -> float:
        if len(members) == 1:
            return 0.0
        if self._replicas is not None and self._kind in ("auto", "gather"):
            return self._nccl_ns(members, self._replicas)
        return self._stepwise_ns(members)

    def _stepwise_ns(self, members: np.ndarray) -> float:
        """Return the duration of the collective's steps, at no more than the bus bandwidth."""
        kind = "ring" if self._kind == "auto" else self._kind
        duration_ns = all_reduce_ns(self._links, members, self._bytes, self._seed, kind)
        rings = _SiteRings.of(self._links, members) if self._kind == "auto" else None
        if rings is not None:
            duration_ns = min(duration_ns, rings.duration_ns(self._links, self._bytes, self._seed))
        is_within_node = np.ptp(self._links.nic_of(members, members)) == 0
        if is_within_node:
            return duration_ns
        k = len(members)
        bus_factor = k - 1 if kind == "gather" else 2 * (k - 1) / k
        bus_bytes = self._bytes * bus_factor
        return max(duration_ns, 1e9 * bus_bytes / self._links.bus_bytes_per_s)

    def _nccl_ns(self, members: np.ndarray, replicas: Communicator) -> float:
        k = len(members)
        workers = communicator_of(self._links, members, self._seed)
        if self._kind == "gather":
            return 1e9 * float(workers.ring_s(k * self._bytes, 1))
        return 1e9 * float(workers.between_workers_s(self._bytes, replicas))
