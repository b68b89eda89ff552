"""The load on each directed link and NIC of a run, and functions that draw this load on the communication graph."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from decentral.analysis.activity import Outcome, activity
from decentral.analysis.events import members, slots_of, where
from decentral.cluster.sharing import NO_RESOURCE
from decentral.cluster.transport import LinkTable
from decentral.protocol import Environment, NodeProtocol
from decentral.protocol.synchronous.collectives import collective_order
from decentral.topology import neighbors
from decentral.trace.ops import EXCHANGE, FETCH, MIX, RELAY, SERVER, UNKNOWN
from decentral.trace.trace import Trace

if TYPE_CHECKING:
    pass
MOST_NODES, MOST_LINKS = 128, 600
"""The largest numbers of nodes and links that are drawn as a graph. Larger networks are shown as a sender-receiver matrix."""


class LinkLoad(NamedTuple):
    """The mean load on each directed network link in one seed of a run.

    The links connect nodes, which are workers or servers. The workers are numbered first, and the servers after them.

    Attributes:
        source: The index of the sending node, shape ``(links,)``.
        target: The index of the receiving node, shape ``(links,)``.
        bytes_per_s: The bytes that the link carried, divided by the length of the run, shape ``(links,)``.
        utilization: The carried bytes per second as a share of the link's capacity, or NaN if the capacity is unlimited, shape
            ``(links,)``.
        nic_utilization: The utilization of each node's network interface (NIC), shape ``(nodes,)``. It is the larger of the
            values for sending and for receiving.
        omitted_messages: The number of messages that are not included because the trace does not give their route or size.
            These are the messages of collectives, the exchanges between pipelines, and downloads after outages.
    """

    source: np.ndarray
    target: np.ndarray
    bytes_per_s: np.ndarray
    utilization: np.ndarray
    nic_utilization: np.ndarray
    omitted_messages: int


def link_load(trace: Trace, protocol: Any, environment: Environment) -> LinkLoad:
    """Return the mean bytes per second and the utilization of each directed network link in one seed of a run.

    Only messages that have arrived or been lost by the end of the run are counted. Messages that are still queued on a saturated
    link are thus left out. Losses in synchronous gossip rounds are also left out, because the trace does not record these
    messages.

    Args:
        trace: The events of one seed, for example ``result.trace.replica(0)``.
        protocol: The protocol that generated them.
        environment: The ``Environment`` of that seed, which holds its communication graph, its cluster and its message sizes.

    Raises:
        InvalidInput: The trace has several replicas.
    """
    n, seed = trace.n_workers, trace.replicas[0].seed or 0
    is_mix = where(trace, lambda op: op.pattern == MIX.pattern)
    omitted = int(trace.messages_of_events[where(trace, lambda op: op.is_group) & ~is_mix].sum())
    omitted += trace.counts.get(FETCH.name, 0)
    sent = activity(trace).messages
    sent = sent.where(
        (sent.outcome != Outcome.IN_PROGRESS) & (sent.receiver != UNKNOWN) & ~is_mix[sent.event]
    )
    mixed_keys, mixed_counts = _mixing_messages(trace, np.flatnonzero(is_mix))
    pairwise = any(op.pattern == EXCHANGE.pattern for op in trace.ops) and not trace.has_stages
    sender, receiver = sent.sender, sent.receiver
    if isinstance(protocol, NodeProtocol) and not pairwise:
        table = protocol.links(environment, seed)
        sender, receiver = _with_server_ranks(trace, table, sender, receiver, sent.event)
    else:
        # Pairs and mixing matrices need not follow the topology. Messages of a recorded server or pipeline have unknown sizes.
        known = (sender != SERVER) & (receiver != SERVER) & (not trace.has_stages)
        table = _table_of(np.append((sender << 32 | receiver)[known], mixed_keys), environment, seed)
    keys = np.append(sender << 32 | receiver, mixed_keys)
    counts = np.append(np.ones(len(sender)), mixed_counts)

    # If two nodes have several channels, the trace contains only the messages of the channel with the largest payload.
    order = np.argsort(-table.message_bytes, kind="stable")
    order = order[(table.source != table.target)[order]]
    link_keys, first = np.unique((table.source << 32 | table.target)[order], return_index=True)
    rows, on_link = order[first], np.isin(keys, link_keys)
    messages = np.bincount(np.searchsorted(link_keys, keys[on_link]), counts[on_link], len(rows))
    bytes_per_s = messages * table.message_bytes[rows] / (trace.horizon_s or math.inf)

    resources, capacity = table.resources[rows], table.capacity_bytes_per_s
    limited = resources != NO_RESOURCE
    carried = np.bincount(resources[limited], np.repeat(bytes_per_s, limited.sum(1)), len(capacity))
    utilization = np.full(resources.shape, np.nan)
    utilization[limited] = (carried / capacity)[resources[limited]]
    source, target = table.source[rows], table.target[rows]
    nics = np.full(max(n, source.max(initial=0) + 1, target.max(initial=0) + 1), np.nan)
    np.fmax.at(nics, source, utilization[:, 1])
    np.fmax.at(nics, target, utilization[:, 2])
    return LinkLoad(
        source, target, bytes_per_s, utilization[:, 0], nics, omitted + int(counts[~on_link].sum())
    )


def traffic_routes(trace: Trace, protocol: Any, environment: Environment) -> tuple[np.ndarray, ...] | None:
    """Return the network links that one seed of a run used, and the relative amount of traffic on each.

    An all-reduce is counted as traffic on the links of its ring or tree.

    Returns:
        Three arrays ``(source, target, weight)`` with one entry per directed link, or None if no traffic is known. ``weight`` is
        proportional to the bytes that the link carried. ``source`` and ``target`` are worker indices from 0 to n - 1, or n for
        the global parameter server. A regional server has the index of the worker that hosts it.
    """
    n, links = trace.n_workers, environment.cluster_or_default.links
    used = [op for op in trace.ops if trace.counts[op.name]]
    if any(op.is_group and op.pattern != MIX.pattern for op in used) and not any(op.sends for op in used):
        kind = "gather" if environment.requirements.gathered else getattr(protocol, "collective", "ring")
        order = collective_order(links, np.arange(n), kind)
        if n > 1 and kind == "tree":
            child = np.arange(1, n)
            ends = order[child], order[child & (child - 1)]
            return np.concatenate(ends), np.concatenate(ends[::-1]), np.ones(2 * (n - 1))
        return order, np.roll(order, -1), np.ones(n)
    load = link_load(trace, protocol, environment)
    if not load.bytes_per_s.any():
        return None
    regional = protocol.server_places(environment)[1:] if isinstance(protocol, NodeProtocol) else ()
    ranks = np.array([*range(n + 1), *regional])
    return ranks[load.source], ranks[load.target], load.bytes_per_s


def _mixing_messages(trace: Trace, events: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Count the messages that synchronous gossip rounds send over each directed link.

    Args:
        trace: The events of one seed.
        events: The indices in ``trace`` of the gossip rounds.

    Returns:
        Two arrays ``(links, counts)`` of equal length. Each link is encoded as the integer ``sender << 32 | receiver``. A link
        appears once for each mixing matrix that uses it, so the caller must add up its counts.
    """
    if not len(events):
        return np.zeros(0, np.int64), np.zeros(0)
    _, first, uses = np.unique(trace.operands[events, 1], return_index=True, return_counts=True)
    _, entry = members(trace, events[first])
    sender, receiver = (ends[entry].astype(np.int64) for ends in (trace.groups.sender, trace.groups.receiver))
    counts = np.repeat(uses, trace.groups.sizes[trace.operands[events[first], 1]])
    away = (receiver >= 0) & (receiver != sender)
    return (sender << 32 | receiver)[away], counts[away]


def _table_of(keys: np.ndarray, environment: Environment, seed: int) -> LinkTable:
    """Look up the latencies and capacities of some directed network links, and return them as a ``LinkTable``.

    If the communication graph is small enough to be plotted, the table also includes all of the graph's other edges.

    Args:
        keys: The links, each encoded as the integer ``sender << 32 | receiver``.
        environment: The run's communication graph, cluster and message sizes.
        seed: The seed of the run.
    """
    graph = environment.topology
    if len(keys) and graph.n <= MOST_NODES:
        start, target = neighbors(graph)
        keys = np.append(keys, np.repeat(np.arange(graph.n), np.diff(start)) << 32 | target)
    source, target = np.divmod(np.unique(keys), 2**32)
    return LinkTable.between(
        environment.cluster_or_default.links, source, target, environment.costs.message_bytes, seed
    )


def _with_server_ranks(
    trace: Trace, table: LinkTable, sender: np.ndarray, receiver: np.ndarray, event: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Determine which parameter server sent or received each message, so that the message can be assigned to a network link.

    A trace marks every server with the same constant, :data:`SERVER`. The network instead numbers all of its nodes: the workers
    are 0 to n - 1, the global server is n, and any regional servers follow.

    Args:
        trace: The events of one seed.
        table: The links of the network, which show the server to which each worker is connected.
        sender: The sender of each message, as a worker index or :data:`SERVER`.
        receiver: The receiver of each message, in the same form.
        event: The index in ``trace`` of each message's event.

    Returns:
        The arrays ``(sender, receiver)``, which now hold node numbers.
    """
    n, up, down = trace.n_workers, receiver == SERVER, sender == SERVER
    server_of = np.full(n, n)
    uplinks = (table.source < n) & (table.target >= n)
    server_of[table.source[uplinks]] = table.target[uplinks]
    worker = np.where(down, receiver, sender)
    client, server = worker, server_of[worker]
    if trace.persistent["server"] > 1:
        # The trace attributes messages between a regional server and the global one (number 0) to a worker of the region.
        at_server = where(trace, lambda op: len(op.operands) > 1 and op.operands[1].bank == "server")
        opens_upper = where(trace, lambda op: op.name == RELAY.name) | (
            at_server & (trace.operands[:, 1] == 0)
        )
        slots = slots_of(trace, "message", "reply")
        slots = slots.where(opens_upper[slots.opened])
        upper = np.isin(event, np.append(slots.put, slots.used))
        client, server = np.where(upper, server, worker), np.where(upper, n, server)
    return np.select([up, down], [client, server], sender), np.select([up, down], [server, client], receiver)
