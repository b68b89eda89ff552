"""Directed topologies: who sends to whom, and the weights push-sum mixes with."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Mapping
from typing import Any

import networkx as nx
import numpy as np
import scipy.sparse as sp

from decentral.errors import InvalidInput, function_of
from decentral.topology.base import Topology
from decentral.topology.graphs import DIRECTED
from decentral.topology.nodes import Workers, links_of, read_graph, require_connected
from decentral.topology.optical_units import OpticalUnitNode, optical_units_from


@dataclasses.dataclass(frozen=True, eq=False)
class DirectedTopology(Workers):
    """A strongly connected directed graph of n workers; see :func:`named_directed`, ``from_graph``.

    Args:
        name: how tables and files call it.
        n: number of workers.
        arcs: (A, 2) integers (source, target): source sends to target. In lexicographic order, none twice, no self
            loops.
        optical_units: optical units that serve workers; they are no workers.
        labels: as of a :class:`Topology`.
        links: as of a :class:`Topology`.

    Raises:
        InvalidInput: arcs not as described; some workers cannot reach others (the message names the smallest components);
            a worker with two units.
    """

    name: str
    n: int
    arcs: np.ndarray
    optical_units: tuple[OpticalUnitNode, ...] = ()
    labels: tuple[Hashable, ...] = ()
    links: Mapping[str, Any] | None = None

    def __post_init__(self) -> None:
        self._settle("arcs")
        advice = "Add arcs, or take another seed."
        require_connected("arcs", self.n, self.arcs, advice, self.labels, directed=True)

    @classmethod
    def from_graph(
        cls, graph: nx.DiGraph, name: str | None = None, *, optical_units: object = None
    ) -> DirectedTopology:
        """Any directed networkx graph; worker k is its k-th node, as in :meth:`Topology.from_graph`. Parallel arcs count once.

        ``optical_units`` are as :func:`decentral.topology.optical_units.optical_units_from` takes them.

        Raises:
            InvalidInput: not a directed graph; no nodes; self loops; not strongly connected.
        """
        if not isinstance(graph, nx.Graph) or not graph.is_directed():
            advice = "graph.to_directed() makes two arcs of each edge."
            raise InvalidInput("graph", type(graph).__name__, "a directed networkx graph", advice)
        nodes, labels, ends = read_graph(graph)
        name, arcs, links = name or graph.name or "graph", np.unique(ends, axis=0), links_of(graph, ends)
        return cls(name, len(nodes), arcs, optical_units_from(optical_units, len(nodes)), labels, links)

    @property
    def out_degrees(self) -> np.ndarray:
        """(n,) int64: how many workers each one sends to."""
        return np.bincount(self.arcs[:, 0], minlength=self.n)

    @property
    def in_degrees(self) -> np.ndarray:
        """(n,) int64: how many workers each one hears from."""
        return np.bincount(self.arcs[:, 1], minlength=self.n)

    def column_stochastic(self) -> sp.csr_matrix:
        """Push-sum weights (n, n): W_ij = 1/(1 + out-degree of j) where j sends to i or i = j; columns sum to 1.

        Kempe, Dobra & Gehrke 2003; Nedić & Olshevsky 2015 (recalled). Rows are receivers.
        """
        return push_sum_weights(self.n, self.arcs)

    def summary(self) -> dict[str, Any]:
        """Size and degrees as a plain dict that JSON can hold; ``balanced``: every in-degree is the out-degree."""
        out_degrees, in_degrees = self.out_degrees, self.in_degrees
        return {
            "name": self.name,
            "n": self.n,
            "arcs": len(self.arcs),
            "out_degree_min": int(out_degrees.min()),
            "out_degree_max": int(out_degrees.max()),
            "in_degree_min": int(in_degrees.min()),
            "in_degree_max": int(in_degrees.max()),
            "balanced": bool(np.all(out_degrees == in_degrees)),
        } | self._extras()


def push_sum_weights(n: int, arcs: np.ndarray) -> sp.csr_matrix:
    """:meth:`DirectedTopology.column_stochastic` of arcs (A, 2) that need not connect anything."""
    nodes, (source, target) = np.arange(n), arcs.T
    weights = 1 / (1 + np.bincount(source, minlength=n))
    rows, columns = np.concatenate([nodes, target]), np.concatenate([nodes, source])
    return sp.csr_matrix((weights[columns], (rows, columns)), shape=(n, n))


def neighbors(topology: Topology | DirectedTopology) -> tuple[np.ndarray, np.ndarray]:
    """Whom each worker sends to, as (start (n+1,) int64, targets int32), sorted; worker i has targets[start[i]:start[i+1]].

    Of an undirected topology: the other ends of the edges in use (rate above 0), so each edge counts twice.
    """
    if isinstance(topology, DirectedTopology):
        arcs = topology.arcs
    else:
        arcs = np.concatenate([topology.edges_in_use, topology.edges_in_use[:, ::-1]])
        arcs = arcs[np.lexsort((arcs[:, 1], arcs[:, 0]))]
    start = np.concatenate([[0], np.cumsum(np.bincount(arcs[:, 0], minlength=topology.n))])
    return start, arcs[:, 1].astype(np.int32)


def named_directed(
    kind: str, *, n: int, optical_units: object = None, **arguments: object
) -> DirectedTopology:
    """A directed topology by name: ``named_directed("random_digraph", n=16, degree=3)``; ``optical_units`` as for ``from_graph``.

    Raises:
        InvalidInput: an unknown name or argument (with the nearest allowed one), or what the graph's function refuses.
    """
    build = function_of("topology", DIRECTED, kind, {"n": n} | arguments)
    graph = nx.empty_graph(1, nx.DiGraph) if n == 1 else build(n, **arguments)  # alone, whatever the kind
    return DirectedTopology.from_graph(graph, kind, optical_units=optical_units)
