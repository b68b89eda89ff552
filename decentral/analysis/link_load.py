"""The load on each directed link and NIC of a run.

The nodes are the workers 0 to n - 1, the global server n, and then any regional servers. A *link
key* is the integer ``sender << 32 | receiver``.

A ``LinkTable`` has one row per channel between two nodes, with its message size and the resources
whose capacity it uses.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from decentral.analysis.activity import Outcome, activity
from decentral.analysis.events import members, slots_of, where
from decentral.cluster.traffic.sharing import NO_RESOURCE
from decentral.cluster.traffic.transport import LinkTable
from decentral.protocol import Environment, Protocol
from decentral.protocol.base import traits_of
from decentral.protocol.collectives import attempts_per_message, collective_of
from decentral.protocol.step_costs import StepCosts
from decentral.topology.directed import arcs_of
from decentral.trace.ops import EXCHANGE, FETCH, MIX, RELAY, SERVER, UNKNOWN, Op, has_collectives
from decentral.trace.stream import downloads_of_events
from decentral.trace.trace import Trace

# Networks with more nodes or links are drawn as a matrix instead of a graph.
MOST_NODES = 128
MOST_LINKS = 600


class LinkLoad(NamedTuple):
    """The mean load on each directed network link in one seed of a run.

    The links connect nodes, which are workers or servers. The workers are numbered first, and the
    servers after them.

    Attributes:
        source: The index of the sending node, shape ``(links,)``.
        target: The index of the receiving node, shape ``(links,)``.
        bytes_per_s: The bytes that the link carried, divided by the length of the run,
            shape ``(links,)``.
        utilization: The carried bytes per second as a share of the link's capacity, or NaN if the
            capacity is unlimited, shape ``(links,)``. If a line on its route is busier, it is the
            utilization of that line.
        nic_utilization: The utilization of each node's network interface (NIC), shape ``(nodes,)``.
            It is the larger of the values for sending and for receiving.
        omitted_messages: The number of messages that are not included because the trace does not
            give their route or size. These are the messages of collectives, and
            downloads after outages.
    """

    source: np.ndarray
    target: np.ndarray
    bytes_per_s: np.ndarray
    utilization: np.ndarray
    nic_utilization: np.ndarray
    omitted_messages: int


def link_load(trace: Trace, protocol: Protocol, environment: Environment) -> LinkLoad:
    """Return the mean load of each link in one seed of a run.

    Messages that are still in flight at the end are not counted.
    """
    table, rows, bytes_per_s, n_omitted = _traffic_of_messages(trace, protocol, environment)
    utilization, nic_utilization = _utilization(table, rows, bytes_per_s, trace.n_workers)
    return LinkLoad(
        table.source[rows], table.target[rows], bytes_per_s, utilization, nic_utilization, n_omitted
    )


def traffic_table(
    trace: Trace, protocol: Protocol, environment: Environment
) -> tuple[LinkTable, np.ndarray]:
    """Return the table of a run's links, and the relative traffic on each, shape ``(links,)``."""
    used = [op for op in trace.ops if trace.counts[op.name]]
    links = environment.cluster_or_default.links
    if has_collectives(used):
        schedule = collective_of(protocol, environment, used).schedule()
        table = LinkTable.between(links, schedule.source, schedule.target, 1.0, environment.seed)
        attempts = environment.cluster_or_default.mean_attempts(schedule.source, schedule.target)
        return table, attempts * schedule.sent_bytes
    table, rows, bytes_per_s, _ = _traffic_of_messages(trace, protocol, environment)
    return table, np.bincount(rows, bytes_per_s, len(table))


def expected_traffic_table(
    trace: Trace, protocol: Protocol, environment: Environment
) -> tuple[LinkTable, np.ndarray]:
    """Return :func:`traffic_table`, but with the expected traffic of exchanges on Poisson clocks.

    The clock of a slow link may never tick in a short trace, although the link is the busiest.
    """
    has_exchanges = any(op.pattern == EXCHANGE.pattern for op in trace.ops)
    exchanges = traits_of(protocol).describe_exchanges()
    if not (
        exchanges and exchanges.has_edge_clocks and exchanges.has_fixed_graph and has_exchanges
    ):
        return traffic_table(trace, protocol, environment)
    graph = environment.undirected
    source, target = np.concatenate([graph.edges, graph.edges[:, ::-1]]).T
    links = environment.cluster_or_default.links
    table = LinkTable.between(links, source, target, 1.0, environment.seed)
    return table, np.tile(graph.edge_rates, 2)


def _traffic_of_messages(
    trace: Trace, protocol: Protocol, environment: Environment
) -> tuple[LinkTable, np.ndarray, np.ndarray, int]:
    """Return a table of links, its distinct rows, their bytes/s, and the omitted messages."""
    seed = trace.seed_runs[0].seed or 0
    is_mix = where(trace, lambda op: op.pattern == MIX.pattern)
    # Messages on no known link, such as those of collectives and state downloads, are only counted.
    n_omitted = int(trace.messages_of_events[where(trace, lambda op: not op.sends) & ~is_mix].sum())
    n_omitted += trace.counts.get(FETCH.name, 0)
    # Single messages are listed one by one, and those of mixing steps as counts per link.
    sent = activity(trace).messages
    sent = sent.where(
        (sent.outcome != Outcome.IN_PROGRESS) & (sent.receiver != UNKNOWN) & ~is_mix[sent.event]
    )
    mixing_keys, mixing_counts = _mixing_messages(trace, np.flatnonzero(is_mix))
    # A pipeline declares all its links, even if its seeds also exchange parameters.
    has_exchanges = any(op.pattern == EXCHANGE.pattern for op in trace.ops) and not trace.has_stages
    sender = sent.sender
    receiver = sent.receiver
    if not has_exchanges and (nodes := traits_of(protocol).describe_nodes()):
        table = nodes.links(environment, seed)  # A message-driven protocol declares its own links.
        sender, receiver = _with_server_nodes(trace, table, sender, receiver, sent.event)
    else:
        # Random pairs and mixing matrices need not follow the topology, so the links come from the
        # messages. A replayed trace declares no links either. Its messages of servers and stages
        # have unknown sizes, so they get no link, and are counted as omitted below.
        has_known_size = (sender != SERVER) & (receiver != SERVER) & (not trace.has_stages)
        table = _table_of(
            np.append((sender << 32 | receiver)[has_known_size], mixing_keys), environment, seed
        )
    keys = np.append(sender << 32 | receiver, mixing_keys)
    counts = np.append(np.ones(len(sender)), mixing_counts)

    # Sum the messages of each link. The link keys are sorted, so a search gives the
    # index of a link.
    link_keys, rows = _distinct_links(table)
    is_on_link = np.isin(keys, link_keys)
    n_omitted += int(counts[~is_on_link].sum())
    messages_per_link = np.bincount(
        np.searchsorted(link_keys, keys[is_on_link]), counts[is_on_link], len(rows)
    )
    bytes_per_s = messages_per_link * table.message_bytes[rows] / (trace.horizon_s or math.inf)
    return table, rows, bytes_per_s, n_omitted


def _distinct_links(table: LinkTable) -> tuple[np.ndarray, np.ndarray]:
    """Return the sorted keys of the links between different nodes, and their rows in the table."""
    # If two nodes have several channels, the trace lists only the messages of the first.
    rows = np.flatnonzero(table.source != table.target)
    keys, first = np.unique(table.source[rows] << 32 | table.target[rows], return_index=True)
    return keys, rows[first]


def _utilization(
    table: LinkTable, rows: np.ndarray, bytes_per_s: np.ndarray, n_workers: int
) -> tuple[np.ndarray, np.ndarray]:
    """Return the utilization of the links in ``rows``, and that of each node's NIC."""
    # The columns are the link, the two NICs and any shared lines.
    resources = table.resources[rows]
    capacity = table.capacity_bytes_per_s
    is_limited = resources != NO_RESOURCE
    # Several links may share a resource, which carries the sum of their traffic.
    carried_bytes_per_s = np.bincount(
        resources[is_limited], np.repeat(bytes_per_s, is_limited.sum(1)), len(capacity)
    )
    utilization = np.full(resources.shape, np.nan)
    utilization[is_limited] = (carried_bytes_per_s / capacity)[resources[is_limited]]
    source = table.source[rows]
    target = table.target[rows]
    n_nodes = max(n_workers, source.max(initial=0) + 1, target.max(initial=0) + 1)
    nic_utilization = np.full(n_nodes, np.nan)
    # A NIC reports its busier direction. fmax ignores the NaN of an unlimited resource.
    link_utilization, sender_utilization, receiver_utilization, *line_utilizations = utilization.T
    np.fmax.at(nic_utilization, source, sender_utilization)
    np.fmax.at(nic_utilization, target, receiver_utilization)
    return np.fmax.reduce([link_utilization, *line_utilizations]), nic_utilization


def traffic_routes(
    trace: Trace, protocol: Protocol, environment: Environment
) -> tuple[np.ndarray, ...] | None:
    """Return the source, target and relative traffic of each used link, or None if none is known.

    A regional server has the index of the worker that hosts it.
    """
    table, traffic = traffic_table(trace, protocol, environment)
    if not traffic.any():
        return None
    nodes = traits_of(protocol).describe_nodes()
    regional = nodes.server_places(environment)[1:] if nodes else ()
    ranks = np.array([*range(trace.n_workers + 1), *regional])
    return ranks[table.source], ranks[table.target], traffic


def _mixing_messages(trace: Trace, events: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the link keys and message counts of mixing steps. A key may appear several times."""
    if not len(events):
        return np.zeros(0, np.int64), np.zeros(0)
    _, first, uses = np.unique(trace.operands[events, 1], return_index=True, return_counts=True)
    _, entry = members(trace, events[first])
    sender = trace.groups.sender[entry].astype(np.int64)
    receiver = trace.groups.addressee[entry].astype(np.int64)
    counts = np.repeat(uses, trace.groups.sizes[trace.operands[events[first], 1]])
    is_message = (receiver >= 0) & (receiver != sender)
    return (sender << 32 | receiver)[is_message], counts[is_message]


def _table_of(keys: np.ndarray, environment: Environment, seed: int) -> LinkTable:
    """Return the table of the links with ``keys``, and of all edges if the graph can be drawn."""
    graph = environment.topology
    if len(keys) and graph.n <= MOST_NODES:
        source, target = arcs_of(graph).T
        keys = np.append(keys, source << 32 | target)
    source, target = np.divmod(np.unique(keys), 2**32)
    return LinkTable.between(
        environment.cluster_or_default.links, source, target, environment.costs.message_bytes, seed
    )


def _with_server_nodes(
    trace: Trace, table: LinkTable, sender: np.ndarray, receiver: np.ndarray, event: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Replace ``SERVER`` in the senders and receivers of messages by the server's node."""
    n = trace.n_workers
    is_upload = receiver == SERVER
    is_download = sender == SERVER
    global_server = n
    # A worker's server is the one to which it has a link, which may be a regional server.
    server_of_worker = np.full(n, global_server)
    is_uplink = (table.source < n) & (table.target >= n)
    server_of_worker[table.source[is_uplink]] = table.target[is_uplink]
    worker = np.where(is_download, receiver, sender)
    # The client is the end of a message that uploads or downloads.
    client = worker
    server = server_of_worker[worker]
    if trace.persistent["server"] > 1:
        # The trace attributes messages between a regional server and the global one to a
        # worker of the region.
        is_relayed = np.isin(event, _relay_events(trace))
        client = np.where(is_relayed, server, worker)
        server = np.where(is_relayed, global_server, server)
    sender = np.select([is_upload, is_download], [client, server], sender)
    receiver = np.select([is_upload, is_download], [server, client], receiver)
    return sender, receiver


def _relay_events(trace: Trace) -> np.ndarray:
    """Return the events of the messages between regional servers and the global server."""
    at_server = where(trace, lambda op: len(op.operands) > 1 and op.operands[1].bank == "server")
    at_global_server = at_server & (trace.operands[:, 1] == 0)
    is_relay = where(trace, lambda op: op.name == RELAY.name)
    slots = slots_of(trace, "message", "reply")
    slots = slots.where((is_relay | at_global_server)[slots.opened])
    return np.append(slots.put, slots.used)


def bytes_of_events(trace: Trace, protocol: Protocol, environment: Environment) -> np.ndarray:
    """Return the bytes of each event, without those within a worker."""
    costs = environment.costs
    if costs.stages:
        return np.array([costs.pipeline_bytes(op) for op in trace.ops])[trace.op]
    message_bytes = np.array([_mean_message_bytes(op, costs) for op in trace.ops])
    messages = trace.messages_of_events * attempts_per_message(protocol, environment, trace.ops)
    attempts = [environment.cluster_or_default.mean_attempts] * len(trace.seed_runs)
    downloads = downloads_of_events(trace, attempts)
    return messages * message_bytes[trace.op] + downloads * costs.state_bytes


def _mean_message_bytes(op: Op, costs: StepCosts) -> float:
    """Return the mean size of the messages that an op sends, including a server's reply."""
    sizes = [
        costs.reply_bytes if sent.sender == SERVER and costs.reply_bytes else costs.message_bytes
        for sent in op.sends
    ]
    return float(np.mean(sizes or [costs.message_bytes]) * np.mean(costs.message_shares))
