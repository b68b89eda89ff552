"""Conversion of a user's graph to workers: node order, labels, connectivity checks and link attributes."""

from __future__ import annotations

import contextlib
import math
import re
import warnings
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any

import networkx as nx
import numpy as np
import scipy.sparse as sp
from scipy.sparse.csgraph import connected_components, shortest_path

from decentral.errors import Conflict, DecentralError, InvalidInput, check_integer, check_number

LINK = ("latency_s", "bandwidth_bytes_per_s")
MOST_LINKED = 4096


class Workers:
    """The base class of directed and undirected topologies.

    It holds the number of workers and their names (``labels``).
    """

    n: int
    labels: tuple[Hashable, ...]

    def _settle(self, name: str) -> None:
        """Finish constructing a topology by validating its attributes and making them immutable (tuples and read-only arrays).

        ``name`` says which attribute holds the array of connected pairs of workers. It is ``"edges"`` for an undirected topology
        and ``"arcs"`` for a directed one.

        Raises:
            InvalidInput: An attribute is invalid. For example, the pairs are not sorted, or an undirected pair (i, j) has i >= j.
        """
        n, labels, pairs = (
            check_integer("topology.n", self.n, 1),
            tuple(self.labels),
            np.array(getattr(self, name)),
        )
        if labels and (len(labels) != n or len(set(labels)) != n):
            raise InvalidInput(
                "labels", labels[:5], f"{n} different names, one for each worker, or an empty tuple"
            )
        if pairs.ndim != 2 or pairs.shape[1] != 2 or not np.issubdtype(pairs.dtype, np.integer):
            message = (
                f"The array has shape {pairs.shape} and dtype {pairs.dtype}. Give an integer array of shape (E, 2), with one "
                "pair of workers for each of the E edges."
            )
            raise Conflict(name, message, pairs.shape)
        pairs = pairs.astype(np.int64, copy=False)
        i, j = pairs.T
        apart, order = (i < j, "i < j") if name == "edges" else (i != j, "i != j")
        in_order = apart.all() and np.all(np.diff(i * n + j) > 0)
        if not in_order or pairs.min(initial=0) < 0 or pairs.max(initial=0) >= n:
            allowed = f"pairs (i, j) of workers from 0 to {n - 1} with {order}, in lexicographic order and without duplicates"
            advice = f"{type(self).__name__}.from_graph accepts {name} in any order."
            raise InvalidInput(name, pairs[:5].tolist(), allowed, advice)
        pairs.setflags(write=False)
        for field, value in (("n", n), ("labels", labels), (name, pairs)):
            object.__setattr__(self, field, value)

    def in_order(self, values: Mapping[Any, Any]) -> list:
        """Convert a mapping from worker labels to values, such as speeds or data sets, to a list in the order of the workers.

        If the topology has no ``labels``, the keys are the indices of the workers.

        Raises:
            InvalidInput: A worker has no value, or a key is not the label of a worker.

        Example:
            >>> import networkx
            >>> from decentral import Topology
            >>> graph = Topology.from_graph(networkx.path_graph(["Oslo", "Rome"]))
            >>> graph.in_order({"Rome": 2.5, "Oslo": 1.0})  # For example, the speeds of a Cluster.
            [1.0, 2.5]
        """
        labels = self.labels or range(self.n)
        if missing := [label for label in labels if label not in values]:
            problem = f"There is no value for {missing[:5]}."
        elif unknown := [key for key in values if key not in labels]:
            problem = f"The keys {unknown[:5]} are not labels of workers."
        else:
            return [values[label] for label in labels]
        message = f"{problem} Give one value for each of the {self.n} workers, whose first labels are {list(labels)[:10]}."
        raise Conflict("values", message, list(values))

    def _extras(self) -> dict[str, Any]:
        """Return the workers' labels as an entry of the topology's summary, if there are any."""
        return {"labels": list(map(str, self.labels))} if self.labels else {}


def worker_name(labels: Sequence, worker: int) -> str:
    """Return the name of a worker for messages, such as ``"worker 3"``, or ``"worker 3 (Oslo)"`` if there are labels."""
    return f"worker {worker}" + (f" ({labels[worker]})" if labels else "")


@contextlib.contextmanager
def naming(labels: Sequence) -> Iterator[None]:
    """Add the workers' labels to the errors raised inside this context, so that "worker 3" becomes "worker 3 (Oslo)"."""
    try:
        yield
    except DecentralError as error:
        if labels:
            message = re.sub(
                r"\bworker (\d+)\b(?! \()", lambda found: worker_name(labels, int(found[1])), str(error)
            )
            error.args = (message,)
        raise


def require_neighbors(n: int, constant: str) -> None:
    """Raise ``InvalidInput`` if there is only one worker, for which the graph constant named ``constant`` is undefined."""
    if n == 1:
        message = (
            f"A graph of 1 worker has no {constant}. Use at least 2 workers, or use SGD() as the single-worker baseline. "
            "Alternatively, give explicit values for the settings whose defaults are computed from the graph, such as "
            "optimizer.learning_rate."
        )
        raise Conflict("topology.n", message, 1)


def require_connected(
    name: str, n: int, pairs: np.ndarray, advice: str, labels: Sequence = (), *, directed: bool = False
) -> None:
    """Raise ``InvalidInput`` unless the edges ``pairs``, shape ``(P, 2)``, connect all ``n`` workers.

    A directed graph must be strongly connected. The error message lists the three smallest connected components, and ends with
    the sentence ``advice``.
    """
    if not directed and len(pairs) == n * (n - 1) // 2:
        return
    links = sp.coo_matrix((np.ones(len(pairs), np.int8), tuple(pairs.T)), shape=(n, n))
    count, component = connected_components(links, connection="strong" if directed else "weak")
    if count == 1:
        return
    sizes, parts = np.bincount(component), []
    for smallest in np.argsort(sizes, kind="stable")[:3]:
        nodes = [str(labels[node] if labels else node) for node in np.flatnonzero(component == smallest)[:5]]
        parts.append(f"{{{', '.join(nodes)}{', ...' * int(sizes[smallest] > 5)}}} ({sizes[smallest]} of {n})")
    message = (
        f"The graph must be {'strongly ' * directed}connected, but it has {count} components. The smallest are "
        f"{'; '.join(parts)}. {advice}"
    )
    raise Conflict(name, message)


def read_graph(graph: nx.Graph) -> tuple[list, tuple, np.ndarray]:
    """Number the nodes of a graph in the graph's own order, and return its nodes, labels and edges.

    Returns:
        A tuple ``(nodes, labels, ends)``. Worker k is ``nodes[k]``. ``labels`` is empty if the nodes are 0, 1, and so on in this
        order. ``ends`` has the shape ``(E, 2)`` and holds the two workers of each entry of ``graph.edges``.

    Raises:
        InvalidInput: The graph is empty or has a self-loop.
    """
    if not len(graph):
        raise Conflict("graph", "The graph has 0 nodes. Give a graph with at least 1 node.")
    if nx.get_node_attributes(graph, "optical"):
        raise Conflict("graph", "Every node of a graph is a worker. Give OPUs in cluster.optical_units.")
    if loop := next(nx.selfloop_edges(graph), None):
        message = (
            f"The graph has a self-loop at node {loop[0]!r}, but workers cannot communicate with themselves. Remove all "
            "self-loops with graph.remove_edges_from(list(networkx.selfloop_edges(graph)))."
        )
        raise Conflict("graph", message)
    nodes, indices = list(graph), list(range(len(graph)))
    worker = dict(zip(nodes, indices, strict=True))
    ends = np.array([(worker[u], worker[v]) for u, v in graph.edges()], np.int64).reshape(-1, 2)
    if nodes == indices:
        return nodes, (), ends
    if set(nodes) == set(indices):
        first = next(k for k in indices if nodes[k] != k)
        warnings.warn(
            f"The graph has its nodes in the order {', '.join(map(str, nodes[:8]))}{', ...' * (len(nodes) > 8)}. Workers are "
            f"numbered in this order, so worker {first} is node {nodes[first]}. To make worker k node k, pass "
            f"networkx.compose(networkx.empty_graph({len(nodes)}), graph).",
            stacklevel=3,
        )
    return nodes, tuple(nodes), ends


def edge_values(graph: nx.Graph, key: str, *, above: bool = False) -> np.ndarray | None:
    """Return the edge attribute ``key`` as float64 in the order of ``graph.edges``, or None if no edge has it.

    The values must be finite and at least 0. If ``above`` is true, they must be strictly positive.

    Raises:
        InvalidInput: Only some edges have the attribute, or a value is not a number in the allowed range.
    """
    values = [value for *_, value in graph.edges(data=key)]
    missing = values.count(None)
    if missing == len(values):
        return None
    if missing:
        message = f"The edge attribute {key} is missing on {missing} of {len(values)} edges. Set it on all edges or on none."
        raise Conflict("graph", message)
    return np.array(
        [check_number(f"edge attribute {key}", value, 0, math.inf, above=above) for value in values]
    )


def links_of(graph: nx.Graph, ends: np.ndarray) -> dict[str, Any] | None:
    """Compute the latency and the bandwidth between all pairs of workers from the attributes of a graph's edges.

    Two adjacent workers get the attributes ``latency_s`` and ``bandwidth_bytes_per_s`` of their edge. If they have several edges,
    the one with the lowest latency is used.

    Other pairs of workers communicate over the path with the lowest latency, at the bandwidth of its slowest edge. If the graph
    has no latencies, the path with the fewest edges is used.

    Args:
        graph: The graph of the workers.
        ends: The two workers of each edge, as returned by :func:`read_graph`.

    Returns:
        A dict with the ``(n, n)`` matrices ``latency_s`` and ``bandwidth_bytes_per_s``, and the entry ``kind = "sites"``, which
        marks the values as given per pair. The result is None if no edge has either attribute.

    Raises:
        InvalidInput: Only some edges have an attribute, a value is out of range, or the graph has too many nodes.
    """
    latency, bandwidth = edge_values(graph, LINK[0]), edge_values(graph, LINK[1], above=True)
    if latency is None and bandwidth is None:
        return None
    n = len(graph)
    if n > MOST_LINKED:  # The result has an entry for every pair of workers.
        message = (
            f"The graph has {n:,} nodes, but the edge attributes latency_s and bandwidth_bytes_per_s are supported for at most "
            f"{MOST_LINKED:,} nodes. Remove the attributes, and describe the network with cluster.links."
        )
        raise Conflict("graph", message)
    latency = np.zeros(len(ends)) if latency is None else latency
    order = np.argsort(
        -latency, kind="stable"
    )  # Among parallel edges, the one that is assigned last is kept.
    direct, width = np.full((2, n, n), math.inf)
    for i, j in (ends[order].T,) if graph.is_directed() else (ends[order].T, ends[order, ::-1].T):
        direct[i, j], width[i, j] = latency[order], math.inf if bandwidth is None else bandwidth[order]
    i, j = np.nonzero(direct < math.inf)
    lengths = direct[i, j] if latency.any() else np.ones(len(i))
    delay, before = shortest_path(
        sp.csr_matrix((lengths, (i, j)), shape=(n, n)), method="D", return_predecessors=True
    )
    before = np.where(before < 0, np.arange(n)[:, None], before).astype(np.int64)
    narrow = width[before, np.arange(n)]
    for _ in range(n.bit_length()):  # Each pass doubles the number of path edges that the minimum covers.
        narrow = np.minimum(narrow, np.take_along_axis(narrow, before, axis=1))
        before = np.take_along_axis(before, before, axis=1)
    delay = delay if latency.any() else np.zeros((n, n))
    delay[i, j], narrow[i, j] = direct[i, j], width[i, j]
    return {"kind": "sites", "latency_s": delay, "bandwidth_bytes_per_s": narrow}
