"""Conversion of a user's graph to workers: node order, labels and connectivity checks."""

from __future__ import annotations

import contextlib
import itertools
import math
import re
from collections.abc import Hashable, Iterator, Sequence
from decimal import Decimal
from typing import Any, TypeVar, cast

import networkx as nx
import numpy as np
import scipy.sparse as sp
from scipy.sparse.csgraph import connected_components

from decentral.errors import (
    Conflict,
    DecentralError,
    InvalidInput,
    check_integer,
    check_number,
)

GraphT = TypeVar("GraphT", bound=nx.Graph)
REORDERED = "nodes_were_sorted"
"""The attribute of a graph whose nodes the user has listed in another order."""
_MOST_NAMED = 10
_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?")


class Workers:
    """The base class of directed and undirected topologies.

    It holds the number of workers and their names (``labels``).
    """

    n: int
    labels: tuple[Hashable, ...]

    def _check_and_freeze(self, name: str) -> None:
        """Check and freeze ``n``, ``labels`` and the field ``name`` ("edges" or "arcs")."""
        n = check_integer("topology.n", self.n, 1)
        labels = tuple(self.labels)
        pairs = np.asarray(getattr(self, name))
        # Copies of a topology share its read-only array, which is large on a dense graph.
        if pairs.flags["W"] or not pairs.flags.owndata:
            pairs = pairs.copy()
        if labels and (len(labels) != n or len(set(labels)) != n):
            raise InvalidInput(
                "labels", labels[:5], f"{n} different names, one for each worker, or an empty tuple"
            )
        if pairs.ndim != 2 or pairs.shape[1] != 2 or not np.issubdtype(pairs.dtype, np.integer):
            message = (
                f"The array has shape {pairs.shape} and dtype {pairs.dtype}. Give an integer array "
                "of shape (E, 2), with one pair of workers for each of the E edges."
            )
            raise Conflict(name, message, pairs.shape)
        pairs = pairs.astype(np.int64, copy=False)
        i, j = pairs.T
        if name == "edges":
            order = "i < j"
            is_proper = i < j
        else:
            order = "i != j"
            is_proper = i != j
        lexicographic_keys = i * n + j
        in_order = is_proper.all() and np.all(np.diff(lexicographic_keys) > 0)
        if not in_order or pairs.min(initial=0) < 0 or pairs.max(initial=0) >= n:
            allowed = (
                f"pairs (i, j) of workers from 0 to {n - 1} with {order}, in lexicographic order "
                "and without duplicates"
            )
            advice = f"{type(self).__name__}.from_graph accepts {name} in any order."
            raise InvalidInput(name, pairs[:5].tolist(), allowed, advice)
        pairs.setflags(write=False)
        for field, value in (("n", n), ("labels", labels), (name, pairs)):
            object.__setattr__(self, field, value)

    def _label_summary(self) -> dict[str, Any]:
        """Return the workers' labels as an entry of the topology's summary, if there are any."""
        return {"labels": list(map(str, self.labels))} if self.labels else {}


def worker_name(labels: Sequence, worker: int) -> str:
    """Return a name for messages, such as "worker 3" or "worker 3 (Oslo)"."""
    return f"worker {worker}" + (f" ({labels[worker]})" if labels else "")


def listed_workers(labels: Sequence, workers: np.ndarray) -> str:
    """Name sorted workers for a message, by their labels or by ranges such as "4 to 31"."""
    if labels:
        names = [f"{worker} ({labels[worker]})" for worker in workers]
    else:
        ranges = np.split(workers, np.flatnonzero(np.diff(workers) > 1) + 1)
        names = [
            f"{members[0]} to {members[-1]}" if len(members) > 1 else str(members[0])
            for members in ranges
        ]
    return ", ".join(names[:_MOST_NAMED]) + (", and others" if len(names) > _MOST_NAMED else "")


@contextlib.contextmanager
def naming(labels: Sequence) -> Iterator[None]:
    """Add the workers' labels to the errors that are raised in this context."""
    try:
        yield
    except DecentralError as error:
        if labels:
            message = re.sub(
                r"\bworker (\d+)\b(?! \()",
                lambda match: worker_name(labels, int(match[1])),
                str(error),
            )
            error.args = (message,)
        raise


def require_neighbors(n: int, constant: str) -> None:
    """Reject a single worker, for which a graph constant is undefined."""
    if n == 1:
        message = (
            f"A graph of 1 worker has no {constant}. Use at least 2 workers, or use SGD() as the "
            "single-worker baseline. Alternatively, give explicit values for the settings whose "
            "defaults are computed from the graph, such as optimizer.learning_rate."
        )
        raise Conflict("topology.n", message, 1)


def require_connected(
    name: str,
    n: int,
    pairs: np.ndarray,
    advice: str,
    labels: Sequence = (),
    *,
    directed: bool = False,
) -> None:
    """Reject edges that do not (strongly) connect all workers."""
    if not directed and len(pairs) == n * (n - 1) // 2:
        # A complete graph needs no search, but duplicate edges can give another graph as many
        # pairs. So check that worker 0 is adjacent to all others. Halving a flat index gives the
        # index of its pair.
        edges_of_worker_0 = pairs[np.flatnonzero(pairs == 0) // 2]
        if n == 1 or len(np.unique(edges_of_worker_0)) == n:
            return
    adjacency = sp.coo_matrix((np.ones(len(pairs), np.int8), tuple(pairs.T)), shape=(n, n))
    n_components, component_of_worker = connected_components(
        adjacency, connection="strong" if directed else "weak"
    )
    if n_components == 1:
        return
    sizes = np.bincount(component_of_worker)
    descriptions = []
    for component_index in np.argsort(sizes, kind="stable")[:3]:
        nodes = [
            str(labels[node] if labels else node)
            for node in np.flatnonzero(component_of_worker == component_index)[:5]
        ]
        if sizes[component_index] > 5:
            nodes.append("...")
        descriptions.append(f"{{{', '.join(nodes)}}} ({sizes[component_index]} of {n})")
    if n_components == n:
        advice += (
            " To let every worker train alone, use any connected graph with the protocol "
            "Poisson(exchanges_per_time_unit=0)."
        )
    requirement = "strongly connected" if directed else "connected"
    message = (
        f"The graph must be {requirement}, but it has {n_components} components. The smallest are "
        f"{'; '.join(descriptions)}. {advice}"
    )
    raise Conflict(name, message)


def is_number(node: Hashable) -> bool:
    """Return whether a node is a number, or a string such as "3"."""
    return _NUMBER.fullmatch(str(node)) is not None


def in_worker_order(graph: GraphT) -> GraphT:
    """Return a graph whose nodes are sorted by value if all are numbers, such as 3 or "3".

    If that changes their order, the attribute ``REORDERED`` of the result lists the position of
    each node in ``list(graph)``.
    """
    if not all(map(is_number, graph)):
        return graph
    nodes = sorted(graph, key=lambda node: Decimal(str(node)))
    if nodes == list(graph):
        return graph
    ordered = nx.compose(nx.empty_graph(nodes, type(graph)), graph)
    positions = {node: position for position, node in enumerate(graph)}
    ordered.graph[REORDERED] = [positions[node] for node in nodes]
    return cast(GraphT, ordered)


def listed_order(graph: nx.Graph) -> tuple[int, ...]:
    """Return the position of each sorted node in the user's ``list(graph)``, if that differed."""
    positions = graph.graph.get(REORDERED)
    # The attribute may come from a file, or from a graph of which this is only a part.
    names = list(map(str, positions)) if isinstance(positions, list) else []
    return tuple(map(int, names)) if sorted(names) == sorted(map(str, range(len(graph)))) else ()


def of_family(graph: GraphT) -> GraphT:
    """Sort the nodes of a graph that we have generated, whose first order no user has seen."""
    graph = in_worker_order(graph)
    graph.graph.pop(REORDERED, None)
    return graph


def read_graph(graph: nx.Graph) -> tuple[list, tuple, np.ndarray]:
    """Return a graph's nodes, its labels, and the two workers of each edge, shape ``(E, 2)``.

    Worker k is the k-th node. There are no labels if the nodes are 0, 1, ... in this order.
    """
    if not len(graph):
        raise Conflict("graph", "The graph has 0 nodes. Give a graph with at least 1 node.")
    loop = next(nx.selfloop_edges(graph), None)
    if loop:
        message = (
            f"The graph has a self-loop at node {loop[0]!r}, but workers cannot communicate with "
            "themselves. Remove all self-loops "
            "with graph.remove_edges_from(list(networkx.selfloop_edges(graph)))."
        )
        raise Conflict("graph", message)
    nodes = list(graph)
    indices = list(range(len(graph)))
    worker_of_node = dict(zip(nodes, indices, strict=True))
    ends = np.array(
        [(worker_of_node[u], worker_of_node[v]) for u, v in graph.edges()], np.int64
    ).reshape(-1, 2)
    return nodes, () if nodes == indices else tuple(nodes), ends


def edge_values(graph: nx.Graph, key: str) -> np.ndarray | None:
    """Return a nonnegative attribute of all edges, or None if unset."""
    values = [value for *_, value in graph.edges(data=key)]
    missing = values.count(None)
    if missing == len(values):
        return None
    if missing:
        message = (
            f"The edge attribute {key} is missing on {missing} of {len(values)} edges. Set it on "
            "all edges or on none."
        )
        raise Conflict("graph", message)
    return np.array([check_number(f"edge attribute {key}", value, 0, math.inf) for value in values])


def network_of(graph: nx.Graph) -> nx.Graph | None:
    """Return a copy of a graph that may describe a cluster, or None for a plain topology."""
    parts = itertools.chain(graph.nodes(data=True), graph.edges(data=True))
    keys = {key for *_, attributes in parts for key in attributes}
    return graph.copy() if keys - {"pos", "rate", "multiplicity", "weight"} else None
