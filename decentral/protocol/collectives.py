"""The durations of simultaneous messages and of collectives.

The *schedule* of an all-reduce says which worker sends which bytes to which other worker, for
example along a ring or a tree. Runs, ``decentral cost`` and ``decentral plan`` all take it from
:func:`fastest_schedule`.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple, get_args

import numpy as np

from decentral._internal import ties
from decentral._internal.cache import cached_per_call
from decentral.cluster import LinkModel, TableLinks
from decentral.cluster.communicator import Communicator
from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.traffic.sharing import NO_RESOURCE
from decentral.cluster.traffic.transport import LinkTable, finish_times_ns
from decentral.errors import Needs, check_number
from decentral.protocol.base import Environment, Protocol, setting_of
from decentral.trace.ops import AVERAGE, Op, has_collectives

CollectiveKind = Literal["auto", "ring", "ring_by_rank", "tree"]
COLLECTIVES = get_args(CollectiveKind)
_SWITCH_TIERS = 3
"""The tiers of switches (edge, aggregation and core) behind which machines can act as one site."""
_CACHED_RANKS = 2**18
"""The size limit of the cache of all-reduce durations, in entries times workers."""
JITTER_NEEDS: Needs = dict.fromkeys(
    ("cluster.links.jitter", "cluster.links.line_jitter_sigma"),
    (
        "the duration of an all-reduce is computed from mean delays, without jitter",
        lambda self, environment: False,
    ),
)
"""The ``needs`` entry that warns that link jitter has no effect on an all-reduce."""
GLOBAL_MODEL_NEEDS: Needs = {
    "cluster.faults.on_return": (
        "this protocol has a single global model, which a worker always downloads after a crash",
        lambda self, environment: False,
    ),
}
"""The ``needs`` entry that says that ``on_return`` has no effect on a global model."""
FIXED_DURATION_NEEDS: Needs = {
    "collective": (
        "collective_s is set and fixes the duration of an all-reduce",
        lambda self, environment: self.collective_s is None,
    )
}
"""The ``needs`` entry that says that ``collective_s`` overrides ``collective``."""


def check_times(collective_s: float | None, optimizer_s: float) -> None:
    """Validate a protocol's durations of an all-reduce and of an optimizer step."""
    if collective_s is not None:
        check_number("protocol.collective_s", collective_s, 0, LONGEST_NS / 2e9)
    check_number("protocol.optimizer_s", optimizer_s, 0, LONGEST_NS / 2e9)


def _busy_ns(table: LinkTable, links: np.ndarray) -> np.ndarray:
    """Return how long each resource of each link is busy if all ``links`` carry one message."""
    # Resource 0 now stands for every unlimited one.
    resources = table.resources[links] - NO_RESOURCE
    alone_ns = 1e9 / np.append(np.inf, table.capacity_bytes_per_s) * table.message_bytes[0]
    return (np.bincount(resources.ravel(), minlength=len(alone_ns)) * alone_ns)[resources]


def simultaneous_transmissions_ns(table: LinkTable, links: np.ndarray) -> np.ndarray:
    """Return the transmission time of each of several equal messages that start at once."""
    if len(links) == 0:
        return np.zeros(0, np.int64)
    bound_ns = _busy_ns(table, links).max(axis=1)
    if (bound_ns != bound_ns[0]).any():
        return finish_times_ns(table, links)
    return np.rint(np.minimum(bound_ns, LONGEST_NS)).astype(np.int64)


def step_ns(table: LinkTable, links: np.ndarray, latency_ns: np.ndarray | None = None) -> float:
    """Return when the last of several equal messages on distinct ``links`` arrives.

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


class CollectiveSchedule(NamedTuple):
    """The messages of one collective, and the time that they take.

    Attributes:
        name: "ring", "ring by rank", "ring of sites", "tree" or "all-gather".
        duration_ns: The time until every member has the result.
        source: The sender on each link, shape ``(links,)``.
        target: The receiver on each link, shape ``(links,)``.
        sent_bytes: The total bytes on each link, shape ``(links,)``.
    """

    name: str
    duration_ns: float
    source: np.ndarray
    target: np.ndarray
    sent_bytes: np.ndarray


def _ordered_by_site(links: LinkModel, members: np.ndarray) -> np.ndarray:
    """Order workers so that a ring follows the network and visits each site once."""
    return members[np.argsort(links.ring_position(members), kind="stable")]


def spans_sites(links: LinkModel, members: np.ndarray) -> bool:
    """Return whether workers are at several locations, rather than in one data center."""
    return isinstance(links, TableLinks) and bool(np.ptp(links.site_of(members)))


def fastest_schedule(
    links: LinkModel,
    members: np.ndarray,
    message_bytes: float,
    seed: int,
    kind: str,
    general_loss: float = 0.0,
) -> CollectiveSchedule:
    """Return the fastest schedule of a kind among k workers.

    The duration excludes jitter and retransmissions. Retransmissions do count in the choice, for
    which ``general_loss`` is the loss of the lines that lack their own.

    * ``ring`` is a reduce-scatter and an all-gather. Every member sends 1/k of the bytes to the
      next one 2 (k - 1) times, each time as soon as the previous piece has arrived. The ring
      follows the network, and visits each site (such as a machine) only once.
    * ``ring_by_rank`` is the same ring in the order of the ranks, as in gloo. It may enter a
      site several times.
    * ``tree`` reduces toward a root and broadcasts back. Between sites, the bytes stream along a
      tree that follows the network. In one data center, it is a binomial tree of whole messages.
    * ``auto`` is the fastest of the ring, the tree, and a ring of sites that first reduce their
      own data.
    * ``gather`` is an all-gather of messages that cannot be summed in transit. Every member passes
      k - 1 whole messages to the next one.

    A collective that leaves a node is no faster than the links' measured bus bandwidth allows.

    References:
        Thakur, Rabenseifner, Gropp: Optimization of collective communication operations in MPICH
        (2005). The step counts are checked against the ring and binomial-tree algorithms of MPICH,
        https://github.com/pmodels/mpich (``src/mpi/coll``).
    """
    # The layout, the events and the notes of one estimate all ask for the same schedule. A link
    # model of the user's need not be hashable.
    search = cached_per_call(_search) if type(links) is TableLinks else _search
    return search(links, tuple(members.tolist()), message_bytes, seed, kind, general_loss)


def _search(
    links: LinkModel,
    ranks: tuple[int, ...],
    message_bytes: float,
    seed: int,
    kind: str,
    general_loss: float,
) -> CollectiveSchedule:
    members = np.array(ranks, np.int64)
    k = len(members)
    if k < 2:
        return CollectiveSchedule("ring", 0.0, members, members, np.ones(k))

    def duration_and_loss(schedule: CollectiveSchedule) -> tuple[float, ...]:
        losses = links.route_losses(schedule.source, schedule.target)
        if losses is None:
            return (schedule.duration_ns,)
        loss = losses.with_general(general_loss).max()
        return schedule.duration_ns / (1 - loss), loss

    candidates = _candidates(links, members, message_bytes, seed, kind)
    # Of equally fast schedules, the first is taken. That is the ring, which most libraries use.
    fastest = ties.smallest(candidates, key=duration_and_loss)
    is_within_node = np.ptp(links.nic_of(members, members)) == 0
    if is_within_node:
        return fastest
    bus_factor = k - 1 if kind == "gather" else 2 * (k - 1) / k
    bus_ns = 1e9 * message_bytes * bus_factor / links.bus_bytes_per_s
    return fastest._replace(duration_ns=max(fastest.duration_ns, bus_ns))


def _candidates(
    links: LinkModel, members: np.ndarray, message_bytes: float, seed: int, kind: str
) -> Iterator[CollectiveSchedule]:
    """Yield the schedules among which a kind of collective may choose."""
    k = len(members)
    members = _ordered_by_site(links, members)
    if kind == "gather":
        yield _rings("all-gather", links, [members], message_bytes, k - 1, seed)
    if kind == "ring_by_rank":
        yield _rings("ring by rank", links, [np.sort(members)], message_bytes / k, 2 * k - 2, seed)
    if kind in ("auto", "ring"):
        yield _rings("ring", links, [members], message_bytes / k, 2 * k - 2, seed)
    if kind == "auto" and 1 < len(np.unique(links.site_of(members))) < k:
        yield _ring_of_sites(links, members, message_bytes, seed)
    if kind not in ("auto", "tree"):
        return
    if isinstance(links, TableLinks) and spans_sites(links, members):
        trees = *_trees(links, members), *_trees_with_narrow_leaves(links, members)
        distinct_trees = {parents.tobytes(): parents for parents in trees}
        for parents in distinct_trees.values():
            yield _streaming_tree(links, members, parents, message_bytes, seed)
    else:
        yield _binomial_tree(links, members, message_bytes, seed)


def _rings(
    name: str, links: LinkModel, rings: list[np.ndarray], piece_bytes: float, steps: int, seed: int
) -> CollectiveSchedule:
    """Return the schedule of equally long rings, whose members each pass on ``steps`` pieces."""
    source = np.ravel(rings)
    target = np.roll(rings, -1, axis=1).ravel()
    table = LinkTable.between(links, source, target, piece_bytes, seed)
    busy_ns = _busy_ns(table, np.arange(len(table))).max(axis=1).reshape(len(rings), -1)
    hop_ns = busy_ns + table.latency_ns.reshape(len(rings), -1)
    if links.handshake:  # A link carries its next piece only after the receiver has asked for it.
        busy_ns = hop_ns
    duration_ns = max(
        _longest_chain_ns(ring_hop_ns, ring_busy_ns, bottleneck, steps)
        for ring_hop_ns, ring_busy_ns in zip(hop_ns, busy_ns, strict=True)
        for bottleneck in {ties.argmax(ring_hop_ns), ties.argmax(ring_busy_ns)}
    )
    return CollectiveSchedule(name, duration_ns, source, target, steps * table.message_bytes)


def _longest_chain_ns(
    hop_ns: np.ndarray, busy_ns: np.ndarray, bottleneck: int, steps: int
) -> float:
    """Return the duration of the longest chain of ``steps`` dependent pieces in a ring.

    A piece waits for the piece that arrives over the previous link, which takes ``hop_ns``, and
    for the piece that occupies its own link, which takes ``busy_ns``. The longest chain therefore
    follows the ring to the link ``bottleneck``, queues there for some steps, and then follows the
    ring again.
    """
    # By this much, a hop over each link is longer than a step in the queue.
    excess_ns = np.roll(hop_ns, -bottleneck) - busy_ns[bottleneck]
    after_ns = np.resize(excess_ns, steps).cumsum()
    before_ns = np.append(0, np.resize(excess_ns[::-1], steps - 1).cumsum())
    # The more hops follow the queue, the fewer can precede it.
    longest_before_ns = np.maximum.accumulate(before_ns)[::-1]
    return steps * busy_ns[bottleneck] + (longest_before_ns + after_ns).max()


def _ring_of_sites(
    links: LinkModel, members: np.ndarray, message_bytes: float, seed: int
) -> CollectiveSchedule:
    """Reduce within each site, then between the sites, and then broadcast within each site.

    The rings between the sites have one member of each site, and divide the data among them. The
    three phases do not overlap.
    """
    name = "ring of sites"
    sites = np.split(members, np.flatnonzero(np.diff(links.site_of(members))) + 1)
    rings = list(map(np.array, zip(*sites, strict=False)))
    piece_bytes = message_bytes / len(sites) / len(rings)
    between = _rings(name, links, rings, piece_bytes, 2 * (len(sites) - 1), seed)
    within = []
    for size in set(map(len, sites)) - {1}:
        # If only some members send to other sites, the sums take one more step in each
        # direction to reach them.
        steps = 2 * (size - 1) if size == len(rings) else 2 * size
        equal_sites = [site for site in sites if len(site) == size]
        phase = _rings(name, links, equal_sites, message_bytes / size, steps, seed)
        # Those steps add time, but the sums that they carry need not travel around the ring.
        within.append(phase._replace(sent_bytes=phase.sent_bytes * 2 * (size - 1) / steps))
    phases = [between, *within]
    return CollectiveSchedule(
        name,
        duration_ns=between.duration_ns + max(phase.duration_ns for phase in within),
        source=np.concatenate([phase.source for phase in phases]),
        target=np.concatenate([phase.target for phase in phases]),
        sent_bytes=np.concatenate([phase.sent_bytes for phase in phases]),
    )


def _trees(links: TableLinks, members: np.ndarray) -> list[np.ndarray]:
    """Return trees as the position of each member's parent. The root is its own parent."""
    sites = links.site_of(members)
    trees = [_tree_of_members(parent_sites, sites) for parent_sites in links.trees]
    # NCCL's binary tree relieves a hub. Its routes are too costly to compute for every network.
    if not trees or np.bincount(trees[-1]).max() > np.log2(len(members)):
        positions = np.arange(len(members))
        lowest_bit = positions & -positions
        parents = (positions ^ lowest_bit) | (lowest_bit << 1)
        trees.append(np.where(parents < len(members), parents, positions ^ lowest_bit))
    for parent_sites in links.trees:
        for moved_sites in itertools.islice(_moves_to_routers(parent_sites, sites), _SWITCH_TIERS):
            order = np.argsort(moved_sites, kind="stable")
            parents = order[_tree_of_members(parent_sites, moved_sites[order])]
            trees.append(parents[np.argsort(order)])
    return trees


def _trees_with_narrow_leaves(links: TableLinks, members: np.ndarray) -> Iterator[np.ndarray]:
    """Yield trees of the members with wide links, to which the others are attached as leaves.

    Only a network with routers needs these, because :func:`_moves_to_routers` chains its members.
    """
    n_used_sites = len(set(links.placement or range(members.max() + 1)))
    if links.routing is None or n_used_sites == links.n_sites:
        return
    sites = links.site_of(members)
    widest_bytes_per_s = np.zeros(links.n_sites)
    np.maximum.at(widest_bytes_per_s, np.array(links.lines)[:, 0], links.routing.bytes_per_s)
    bytes_per_s = np.min([widest_bytes_per_s[sites], *links.nic_rates(members)], axis=0)
    # A member that forwards messages sends at least twice as much as a leaf.
    is_wide = bytes_per_s >= 2 * bytes_per_s.min()
    if is_wide.all() or not is_wide.any():
        return
    wide = np.flatnonzero(is_wide)
    routers = links.trees[-1][sites]
    for tree in _trees(links, members[wide]):
        parents = np.arange(len(members)) - 1  # The members of one site form a chain.
        parents[wide] = wide[tree]
        messages = 1 + np.bincount(tree, minlength=len(wide))
        for leaf in np.flatnonzero(~is_wide):
            if leaf and sites[leaf] == sites[leaf - 1] and not is_wide[leaf - 1]:
                continue
            # Of the members that are no busier than a leaf, the nearest one takes it.
            load = np.maximum((messages + 1) / bytes_per_s[wide], 1 / bytes_per_s.min())
            best = np.lexsort((abs(wide - leaf), routers[wide] != routers[leaf], load))[0]
            parents[leaf] = wide[best]
            messages[best] += 1
        yield parents


def _moves_to_routers(parent_sites: np.ndarray, sites: np.ndarray) -> Iterator[np.ndarray]:
    """Move the members up a tree into sites that have none, and yield their sites after each step.

    A router cannot add messages. If the machines behind a router count as one site, they add their
    messages first, and only the sum crosses the router's uplink.
    """
    # The additional last entry stands for -1, which is the parent of the root.
    is_router = np.append(~np.isin(np.arange(len(parent_sites)), sites), False)
    while (is_moved := is_router[parent_sites[sites]]).any():
        sites = np.where(is_moved, parent_sites[sites], sites)
        is_router[sites] = False
        yield sites


def _tree_of_members(parent_sites: np.ndarray, sites: np.ndarray) -> np.ndarray:
    """Convert a tree of sites to a tree of the members at ``sites``, which are ordered by site."""
    positions = np.arange(len(sites))
    is_first_at_site = np.diff(sites, prepend=-1) != 0
    # The additional last entries stand for -1, which is the parent of the root.
    parent_sites = np.append(parent_sites, -1)
    member_at = np.full(len(parent_sites), -1)
    member_at[sites[is_first_at_site]] = positions[is_first_at_site]
    # A site without members only forwards messages, so the next site above takes its place.
    while (is_skipped := (parent_sites >= 0) & (member_at[parent_sites] < 0)).any():
        parent_sites = np.where(is_skipped, parent_sites[parent_sites], parent_sites)
    # The members of one site form a chain.
    parents = np.where(is_first_at_site, member_at[parent_sites[sites]], positions - 1)
    # If the central site has no member, the first of its children becomes the root.
    parents[parents < 0] = parents.argmin()
    return parents


def _streaming_tree(
    links: LinkModel, members: np.ndarray, parents: np.ndarray, message_bytes: float, seed: int
) -> CollectiveSchedule:
    """Return the schedule of a tree whose members forward each byte as soon as they have it."""
    children = np.flatnonzero(parents != np.arange(len(members)))
    ends = members[np.stack([children, parents[children]])]
    table = LinkTable.between(links, ends.ravel(), ends[::-1].ravel(), message_bytes, seed)
    # The rows are the latencies to the root and from it. Each pass doubles the summed hops.
    depth_ns = np.zeros((2, len(members)))
    depth_ns[:, children] = table.empty_latency_ns.reshape(2, -1)
    ancestors = parents
    for _ in range(len(members).bit_length()):
        depth_ns += depth_ns[:, ancestors]
        ancestors = ancestors[ancestors]
    host_ns = 1e9 * links.host_s_per_byte * message_bytes * np.bincount(table.source).max()
    # Within a site, a link has the rate of a node's hardware, which all links of a worker share.
    is_local = links.site_of(table.source) == links.site_of(table.target)
    local_ns = np.bincount(table.source, table.transmission_ns * is_local).max()
    busiest_ns = max(local_ns, _busy_ns(table, np.arange(len(table))).max())
    duration_ns = depth_ns.max(axis=1).sum() + busiest_ns + host_ns
    return CollectiveSchedule("tree", duration_ns, table.source, table.target, table.message_bytes)


def _binomial_tree(
    links: LinkModel, members: np.ndarray, message_bytes: float, seed: int
) -> CollectiveSchedule:
    """Return the schedule of 2 ceil(log2 k) steps, each with the largest latency in the tree."""
    child = np.arange(1, len(members))
    parent = child & (child - 1)  # Clear the lowest bit that is set.
    source = np.concatenate([child, parent])
    target = np.concatenate([parent, child])
    table = LinkTable.between(links, members[source], members[target], message_bytes, seed)
    latency_ns = np.full(len(table), table.latency_ns.max())
    # The difference of the two positions identifies the level, and its sign the direction.
    steps = (np.flatnonzero(source - target == distance) for distance in np.unique(source - target))
    duration_ns = sum(step_ns(table, rows, latency_ns[rows]) for rows in steps)
    return CollectiveSchedule("tree", duration_ns, table.source, table.target, table.message_bytes)


def communicator_of(links: LinkModel, members: np.ndarray, seed: int) -> Communicator:
    """Return the communicator of some workers.

    Within a node, NCCL's own latency replaces that of the links.
    """
    members = _ordered_by_site(links, members)
    table = LinkTable.between(links, members, np.roll(members, -1), 1.0, seed)
    s_per_byte = _busy_ns(table, np.arange(len(table))).max(axis=1) / 1e9 + links.host_s_per_byte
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
    )


def follows_nccl(links: LinkModel, members: np.ndarray, kind: str) -> bool:
    """Return whether NCCL's closed forms time a collective if the cluster names its devices."""
    return kind in ("auto", "gather") and not spans_sites(links, members)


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
        """Queue this round's all-reduce, and return the earliest start of one that is due."""
        self._sent_ns.append(sent_ns)
        if len(self._sent_ns) <= self._rounds:
            return None
        return max(self._sent_ns.popleft(), self.idle_from_ns)


class Collective:
    """A calculator for the duration of an all-reduce, which depends on who takes part.

    Lost messages are retransmitted. To model this, the duration of an all-reduce is multiplied by
    the mean number of attempts per message, 1 / (1 - p), where p is the mean loss of the worst
    link that it uses. Jitter is ignored, and the mean delays are used.

    The duration is that of :func:`fastest_schedule`. The exception are real devices in one data
    center, where the kinds ``"auto"`` and ``"gather"`` follow NCCL (see
    :mod:`decentral.workload.step.network`).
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
        self._cluster = cluster
        self._fixed_ns = None if collective_s is None else round(collective_s * 1e9)
        self._identical_links = cluster.links.are_identical
        self._cache: dict[int | bytes, int] = {}  # durations in nanoseconds, by set of workers

    def ns(self, members: np.ndarray) -> int:
        """Return the nanoseconds of an all-reduce among the workers in the mask ``members``."""
        return self.ns_among(np.flatnonzero(members))

    def ns_among(self, workers: np.ndarray) -> int:
        """Return the nanoseconds of an all-reduce among the sorted ranks ``workers``."""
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
            duration_ns = self.attempts(workers) * self._lossless_ns(workers)
            self._cache[key] = round(min(duration_ns, LONGEST_NS))
        return self._cache[key]

    def schedule(self) -> CollectiveSchedule:
        """Return the schedule of an all-reduce among all workers."""
        workers = np.arange(self._n)
        kind = self._kind
        if kind == "auto" and self._replicas and follows_nccl(self._links, workers, kind):
            communicator = communicator_of(self._links, workers, self._seed)
            kind = communicator.joined_with(self._replicas).algorithm(self._bytes)
        schedule = self._fastest(workers, kind)
        return schedule._replace(duration_ns=self.ns_among(workers))

    def attempts(self, workers: np.ndarray) -> float:
        """Return how often an all-reduce among ``workers`` sends each byte on average."""
        if not self._links.own_loss_range:  # Equal losses need no schedule, which is slow to find.
            return 1 / (1 - self._cluster.faults.mean_loss)
        schedule = self._fastest(workers, self._kind)
        return float(self._cluster.mean_attempts(schedule.source, schedule.target).max())

    def _fastest(self, workers: np.ndarray, kind: str) -> CollectiveSchedule:
        general_loss = self._cluster.faults.loss
        return fastest_schedule(self._links, workers, self._bytes, self._seed, kind, general_loss)

    def _lossless_ns(self, members: np.ndarray) -> float:
        links = self._links
        if len(members) == 1:
            return 0.0
        if self._replicas is None or not follows_nccl(links, members, self._kind):
            return self._fastest(members, self._kind).duration_ns
        workers = communicator_of(links, members, self._seed)
        if self._kind == "gather":
            return 1e9 * float(workers.ring_s(len(members) * self._bytes, 1))
        return 1e9 * float(workers.between_workers_s(self._bytes, self._replicas))


def collective_of(protocol: Protocol, environment: Environment, ops: Sequence[Op]) -> Collective:
    """Return the calculator for the all-reduces or all-gathers of a run with these ops."""
    costs = environment.costs
    kind = setting_of(protocol, "collective", "ring")
    if environment.requirements.gathered:
        kind = "gather"
    size_bytes = costs.model_bytes
    if any(op.pattern == AVERAGE.pattern for op in ops):
        size_bytes = costs.message_bytes * max(costs.message_shares)
    return Collective(environment, kind, size_bytes, environment.seed)


def attempts_per_message(protocol: Protocol, environment: Environment, ops: Sequence[Op]) -> float:
    """Return the factor by which the retransmissions of collectives raise a run's traffic."""
    if not has_collectives(ops):
        return 1.0
    return collective_of(protocol, environment, ops).attempts(np.arange(environment.topology.n))


def chosen_schedule(
    protocol: Protocol, environment: Environment, ops: Sequence[Op]
) -> CollectiveSchedule | None:
    """Return the schedule of a run's collectives, or None if the links do not time any."""
    has_schedule = setting_of(protocol, "collective") and has_collectives(ops)
    if not has_schedule or setting_of(protocol, "collective_s") is not None:
        return None
    schedule = collective_of(protocol, environment, ops).schedule()
    return schedule if schedule.duration_ns else None
