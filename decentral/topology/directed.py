"""Directed communication graphs and their push-sum mixing weights."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Mapping
from typing import Any

import networkx as nx
import numpy as np
import scipy.sparse as sp

from decentral._internal.config.kinds import function_of
from decentral.errors import InvalidInput
from decentral.topology.base import Topology
from decentral.topology.graphs import DIRECTED
from decentral.topology.nodes import (
    Workers,
    edge_values,
    in_worker_order,
    listed_order,
    network_of,
    of_family,
    read_graph,
    require_connected,
)


@dataclasses.dataclass(frozen=True, eq=False)
class DirectedTopology(Workers):
    """A strongly connected directed communication graph of n workers.

    Most users create one with :func:`named_directed` or :meth:`from_graph` instead of calling the
    constructor. If every arc has its reverse, a run treats the graph as undirected, unless its
    algorithm uses push-sum.

    Args:
        name: The name shown in tables and stored in files.
        n: The number of workers.
        arcs: The pairs ``(sender, receiver)``, as integers of shape ``(A, 2)``. They must be in
            lexicographic order, without duplicates and without self-loops.
        labels: The user's name for each worker, or an empty tuple if the workers are simply
            0, 1, and so on.
        network: The graph or the cluster file from which the topology comes, or None.
            See :class:`Topology`.
        arc_rates: The attribute ``rate`` of each arc, shape ``(A,)``, or None. If the graph is
            treated as undirected, an edge has the mean rate of its two arcs.
        listed_order: The position of each worker in ``list(graph)``, if its nodes were sorted.

    Raises:
        InvalidInput: The arcs do not have the format above, or some workers cannot reach others.
    """

    name: str
    n: int
    arcs: np.ndarray
    labels: tuple[Hashable, ...] = ()
    network: nx.Graph | Mapping | str | None = None
    arc_rates: np.ndarray | None = None
    listed_order: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        self._check_and_freeze("arcs")
        advice = "Add arcs. For a random graph, use another seed."
        require_connected("arcs", self.n, self.arcs, advice, self.labels, directed=True)

    @classmethod
    def from_graph(cls, graph: nx.DiGraph, name: str | None = None) -> DirectedTopology:
        """Create a directed topology from a directed networkx graph.

        Args:
            graph: A strongly connected graph. Its nodes become workers as in
                :meth:`Topology.from_graph`. Parallel arcs count once.
            name: The name of the topology. The default is the name of the graph, or
                ``"graph"`` if it has none.

        Raises:
            InvalidInput: The graph is undirected, empty or not strongly connected, or
                it has self-loops.
        """
        if not isinstance(graph, nx.Graph) or not graph.is_directed():
            advice = (
                "Convert an undirected graph with graph.to_directed(), which replaces each "
                "edge with two arcs."
            )
            raise InvalidInput("graph", type(graph).__name__, "a directed networkx graph", advice)
        graph = in_worker_order(graph)
        nodes, labels, ends = read_graph(graph)
        arcs, arc_index = np.unique(ends, axis=0, return_inverse=True)
        rates = edge_values(graph, "rate")
        if rates is not None:
            rates = np.bincount(arc_index.ravel(), rates)
        return cls(
            name or graph.name or "graph",
            len(nodes),
            arcs,
            labels,
            network_of(graph),
            rates,
            listed_order=listed_order(graph),
        )

    @property
    def has_own_rates(self) -> bool:
        """Whether the user has given the arcs rates."""
        return self.arc_rates is not None

    @property
    def out_degrees(self) -> np.ndarray:
        """The number of workers to which each worker sends, as int64 of shape ``(n,)``."""
        return np.bincount(self.arcs[:, 0], minlength=self.n)

    @property
    def in_degrees(self) -> np.ndarray:
        """The number of workers from which each worker receives, as int64 of shape ``(n,)``."""
        return np.bincount(self.arcs[:, 1], minlength=self.n)

    def to_networkx(self) -> nx.DiGraph:
        """Return the arcs as a ``networkx.DiGraph`` on the workers' labels (or 0 to n-1)."""
        nodes = self.labels or range(self.n)
        graph = nx.DiGraph(name=self.name)
        graph.add_nodes_from(nodes)
        graph.add_edges_from((nodes[i], nodes[j]) for i, j in self.arcs.tolist())
        if self.arc_rates is not None:
            rates = dict(zip(graph.edges, self.arc_rates.tolist(), strict=True))
            nx.set_edge_attributes(graph, rates, "rate")
        network = self.network
        if type(network) is nx.DiGraph and set(network.edges) == set(graph.edges):
            return nx.compose(graph, network)  # This keeps attributes such as latency_s.
        return graph

    def undirected(self) -> Topology | None:
        """Return the graph as an undirected topology if it is symmetric, and otherwise None."""
        has_arc = self.column_stochastic() != 0
        if (has_arc != has_arc.T).nnz:
            return None
        graph = nx.empty_graph(self.n)
        graph.add_edges_from(self.arcs.tolist())
        topology = Topology.from_graph(graph, name=self.name)
        if self.arc_rates is not None:
            _, edge = np.unique(np.sort(self.arcs) @ [self.n, 1], return_inverse=True)
            topology = topology.with_edge_rates(np.bincount(edge, self.arc_rates) / 2)
        return dataclasses.replace(
            topology, labels=self.labels, listed_order=self.listed_order, network=self.network
        )

    def column_stochastic(self) -> sp.csr_matrix:
        """Return push-sum's sparse ``(n, n)`` mixing matrix, whose rows are receivers.

        The weight is ``W_ij = 1 / (1 + out-degree of j)`` if j sends to i or if i = j (Kempe, Dobra
        and Gehrke 2003; Nedić and Olshevsky 2015). This formula was checked against
        ``UniformMixing`` in https://github.com/facebookresearch/stochastic_gradient_push.
        """
        return push_sum_weights(self.n, self.arcs)

    def summary(self) -> dict[str, Any]:
        """Return the size and the degrees of the graph as a JSON-serializable dict.

        The key ``balanced`` is True if every worker's in-degree equals its out-degree.
        """
        out_degrees = self.out_degrees
        in_degrees = self.in_degrees
        return {
            "name": self.name,
            "n": self.n,
            "arcs": len(self.arcs),
            "out_degree_min": int(out_degrees.min()),
            "out_degree_max": int(out_degrees.max()),
            "in_degree_min": int(in_degrees.min()),
            "in_degree_max": int(in_degrees.max()),
            "balanced": bool(np.all(out_degrees == in_degrees)),
        } | self._label_summary()


def push_sum_weights(n: int, arcs: np.ndarray) -> sp.csr_matrix:
    """Return the push-sum matrix of arcs (sender, receiver), which need not connect all workers."""
    nodes = np.arange(n)
    source, target = arcs.T
    weights = 1 / (1 + np.bincount(source, minlength=n))
    rows = np.concatenate([nodes, target])
    columns = np.concatenate([nodes, source])
    return sp.csr_matrix((weights[columns], (rows, columns)), shape=(n, n))


def arcs_of(topology: Topology | DirectedTopology) -> np.ndarray:
    """Return the sorted pairs ``(sender, receiver)``, two for each undirected edge in use."""
    if isinstance(topology, DirectedTopology):
        return topology.arcs
    # One number per arc sorts faster than a pair, and in place.
    keys = (topology.edges_in_use @ [[topology.n, 1], [1, topology.n]]).ravel()
    keys.sort()
    ends = np.empty((2, len(keys)), np.int64)
    np.divmod(keys, topology.n, out=(ends[0], ends[1]))
    return ends.T


def neighbors(topology: Topology | DirectedTopology) -> tuple[np.ndarray, np.ndarray]:
    """Return the workers to which each worker sends, in compressed sparse row format.

    In an undirected topology, a worker sends over all its edges that have a positive exchange rate.
    Each such edge therefore appears twice, once for each direction.

    Returns:
        A tuple ``(start, targets)`` of an int64 array of shape ``(n + 1,)`` and an int32 array.
        Worker i sends to the sorted workers ``targets[start[i]:start[i + 1]]``.
    """
    arcs = arcs_of(topology)
    start = np.concatenate([[0], np.cumsum(np.bincount(arcs[:, 0], minlength=topology.n))])
    return start, arcs[:, 1].astype(np.int32)


def named_directed(kind: str, *, n: int, **arguments: object) -> DirectedTopology:
    """Create a directed topology from the name of a family, such as ``"random_digraph"``.

    Args:
        kind: The name of the family, such as ``"directed_ring"``. The valid names are the keys
            of ``DIRECTED``.
        n: The number of workers. With 1, every kind gives a single worker without neighbors.
        **arguments: Further arguments of the function that builds the graph, such as ``degree``
            for ``"random_digraph"``.

    Raises:
        InvalidInput: The kind or an argument is unknown or invalid.
    """
    build = function_of("topology", DIRECTED, kind, {"n": n} | arguments)
    graph = nx.empty_graph(1, nx.DiGraph) if n == 1 else build(n, **arguments)
    return DirectedTopology.from_graph(of_family(graph), kind)
