"""The communication graph that a cluster file describes."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

import networkx as nx

from decentral._internal.config.kinds import function_of
from decentral.errors import Conflict, InvalidInput
from decentral.topology.graphs import TOPOLOGIES, check_edge_count


@dataclasses.dataclass(frozen=True)
class GraphSpec:
    """The table ``[graph]`` of a cluster file.

    Attributes:
        kind: ``"nodes"`` for a ring of complete nodes, ``"sites"`` for ``edges`` or all pairs, or a graph family.
        n: The default number of workers.
        edges: The pairs of indices of adjacent sites.
        coordinates: The longitude and latitude of each site.
        arguments: Further arguments of the graph family.
    """

    kind: str = "sites"
    n: int | None = None
    edges: Sequence[Sequence[int]] = ()
    coordinates: Sequence[tuple[float, float]] = ()
    arguments: Mapping[str, object] = dataclasses.field(default_factory=dict)

    def build(self, n: int, n_sites: int, node_size: int | None) -> nx.Graph:
        """Return the graph of ``n`` workers, of which ``node_size`` share a node."""
        if self.edges and self.kind != "sites":
            raise Conflict(
                "graph.kind",
                "A list of edges (graph.edges) can be given only with graph.kind = 'sites', but graph.kind is "
                f"{self.kind!r}. Change graph.kind, or remove graph.edges.",
                self.kind,
            )
        if self.kind == "nodes":
            graph = _ring_of_nodes(n, node_size)
        elif self.edges:
            if n != n_sites:
                advice = "The cluster file lists the edges between its sites, so each site must have exactly one worker."
                raise InvalidInput("topology.n", n, f"{n_sites}, the number of sites", advice)
            graph = nx.empty_graph(n)
            graph.add_edges_from((i, j) for i, j in self.edges)
        else:
            family = "complete" if self.kind == "sites" else self.kind
            arguments = {**self.arguments, "n": n}
            graph = function_of("graph", TOPOLOGIES, family, arguments)(**arguments)
        if n == n_sites:
            nx.set_node_attributes(graph, dict(enumerate(self.coordinates)), "pos")
        return graph


def _ring_of_nodes(n: int, node_size: int | None) -> nx.Graph:
    if node_size is None:
        raise Conflict(
            "graph.kind",
            "graph.kind = 'nodes' groups the workers into nodes (machines), but links.node_size, the number of "
            "workers per node, is not given. Set links.node_size, or choose another graph.kind.",
            "nodes",
        )
    if n % node_size:
        raise InvalidInput("topology.n", n, f"a multiple of {node_size}, the number of workers per node")
    check_edge_count("ring of nodes", n, n * (node_size + 1) / 2)
    graph = nx.disjoint_union_all([nx.complete_graph(node_size)] * (n // node_size))
    if n > node_size:
        graph.add_edges_from((i, (i + node_size) % n) for i in range(n))
    return graph
