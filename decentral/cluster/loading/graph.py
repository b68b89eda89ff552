"""The communication graph that a cluster file describes."""

from __future__ import annotations

import dataclasses
import itertools
from collections import defaultdict
from collections.abc import Mapping, Sequence

import networkx as nx

from decentral._internal.config.kinds import function_of
from decentral.errors import Conflict, InvalidInput
from decentral.topology.graphs import TOPOLOGIES, check_edge_count


@dataclasses.dataclass(frozen=True)
class GraphSpec:
    """The table ``[graph]`` of a cluster file.

    Attributes:
        kind: ``"nodes"`` for a ring of complete nodes, ``"sites"`` for ``edges`` or all pairs,
            or a graph family.
        n: The default number of workers.
        edges: The pairs of indices of adjacent sites.
        directed: Whether an edge leads only from its first site to its second.
        coordinates: The longitude and latitude of each site, or an empty tuple if it has none.
        arguments: Further arguments of the graph family.
    """

    kind: str = "sites"
    n: int | None = None
    edges: Sequence[Sequence[int]] = ()
    directed: bool = False
    coordinates: Sequence[tuple[float, ...]] = ()
    arguments: Mapping[str, object] = dataclasses.field(default_factory=dict)

    def build(self, sites: Sequence[int], node_size: int | None) -> nx.Graph:
        """Return the graph of the workers at ``sites``, of which ``node_size`` share a node."""
        n = len(sites)
        if self.edges and self.kind != "sites":
            raise Conflict(
                "graph.kind",
                "A list of edges (graph.edges) can be given only with graph.kind = 'sites', but "
                f"graph.kind is {self.kind!r}. Change graph.kind, or remove graph.edges.",
                self.kind,
            )
        if n == 1:
            graph = nx.empty_graph(1)
        elif self.kind == "nodes":
            graph = _ring_of_nodes(n, node_size)
        elif self.edges:
            network = nx.MultiDiGraph() if self.directed else nx.MultiGraph()
            network.add_edges_from((i, j) for i, j in self.edges)
            graph = workers_along(network, sites)
        else:
            family = "complete" if self.kind == "sites" else self.kind
            arguments = {**self.arguments, "n": n}
            graph = function_of("graph", TOPOLOGIES, family, arguments)(**arguments)
        if self.coordinates and len(set(sites)) == n:
            nx.set_node_attributes(
                graph, {worker: self.coordinates[site] for worker, site in enumerate(sites)}, "pos"
            )
        return graph


def workers_along(network: nx.Graph, sites: Sequence[int]) -> nx.Graph:
    """Join the workers of each site with each other and with those of adjacent sites.

    Sites are also adjacent if only sites without workers lie between them.
    """
    workers_at = defaultdict(list)
    for worker, site in enumerate(sites):
        workers_at[site].append(worker)
    adjacent = []
    for site in workers_at:
        reached = {site}
        pending = [site]
        while pending:
            neighbors = set(network.adj.get(pending.pop(), ())) - reached
            reached |= neighbors
            pending += [neighbor for neighbor in neighbors if neighbor not in workers_at]
        adjacent += [(site, other) for other in sorted(reached) if other in workers_at]
    check_edge_count(
        "network", len(sites), sum(len(workers_at[i]) * len(workers_at[j]) for i, j in adjacent) / 2
    )
    graph = nx.empty_graph(len(sites), nx.DiGraph if network.is_directed() else nx.Graph)
    for site, other in adjacent:
        pairs = itertools.product(workers_at[site], workers_at[other])
        multiplicity = max(network.number_of_edges(site, other), 1)
        graph.add_edges_from(((i, j) for i, j in pairs if i != j), multiplicity=multiplicity)
    return graph


def _ring_of_nodes(n: int, node_size: int | None) -> nx.Graph:
    if node_size is None:
        raise Conflict(
            "graph.kind",
            "graph.kind = 'nodes' groups the workers into nodes (machines), but links.node_size, "
            "the number of workers per node, is not given. Set links.node_size, or choose "
            "another graph.kind.",
            "nodes",
        )
    if n % node_size:
        raise InvalidInput(
            "topology.n", n, f"a multiple of {node_size}, the number of workers per node"
        )
    check_edge_count("ring of nodes", n, n * (node_size + 1) / 2)
    graph = nx.disjoint_union_all([nx.complete_graph(node_size)] * (n // node_size))
    if n > node_size:
        graph.add_edges_from((i, (i + node_size) % n) for i in range(n))
    return graph
