"""Nodes as the user knows them: which worker each one is, what it is called, and what its edges say of its links."""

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

from decentral.errors import DecentralError, InvalidInput, check_integer, check_number
from decentral.topology.optical_units import LINK, OpticalUnitNode, optical_units_from

MOST_LINKED = 4096


class Workers:
    """Workers that are joined in pairs, may have names and may be served by optical units: what all topologies share."""

    n: int
    optical_units: tuple[OpticalUnitNode, ...]
    labels: tuple[Hashable, ...]

    def _settle(self, name: str) -> None:
        """Checks the fields that all topologies have, and who is joined: ``name`` is "edges", with i < j, or "arcs"."""
        n, labels, pairs = (
            check_integer("topology.n", self.n, 1),
            tuple(self.labels),
            np.array(getattr(self, name)),
        )
        if labels and (len(labels) != n or len(set(labels)) != n):
            raise InvalidInput("labels", labels[:5], f"{n} different names, one for each worker, or none")
        if pairs.ndim != 2 or pairs.shape[1] != 2 or not np.issubdtype(pairs.dtype, np.integer):
            got = f"shape {pairs.shape}, {pairs.dtype}"
            raise InvalidInput(name, got, "an integer array of shape (E, 2)")
        pairs = pairs.astype(np.int64, copy=False)
        i, j = pairs.T
        apart, order = (i < j, "i < j") if name == "edges" else (i != j, "i != j")
        in_order = apart.all() and np.all(np.diff(i * n + j) > 0)
        if not in_order or pairs.min(initial=0) < 0 or pairs.max(initial=0) >= n:
            allowed = f"workers 0 .. n-1, {order}, lexicographically sorted, none twice"
            advice = f"{type(self).__name__}.from_graph takes {name} in any order."
            raise InvalidInput(name, pairs[:5].tolist(), allowed, advice)
        pairs.setflags(write=False)
        optical_units = optical_units_from(self.optical_units, n)
        for field, value in (("n", n), ("labels", labels), ("optical_units", optical_units), (name, pairs)):
            object.__setattr__(self, field, value)

    @property
    def unit_of(self) -> np.ndarray:
        """(n,) int64: the place in ``optical_units`` of the unit that serves each worker, -1 for none."""
        places = np.full(self.n, -1)
        for number, unit in enumerate(self.optical_units):
            places[list(unit.serves)] = number
        return places

    def in_order(self, values: Mapping[Any, Any]) -> list:
        """Values by label as a list in the workers' order: of speeds, of data, of whatever is given per worker.

        Without ``labels`` the keys are the workers' numbers.

        Raises:
            InvalidInput: a worker without a value, or a value of nobody.

        Example:
            >>> import networkx
            >>> from decentral import Topology
            >>> graph = Topology.from_graph(networkx.path_graph(["Oslo", "Rome"]))
            >>> graph.in_order({"Rome": 2.5, "Oslo": 1.0})  # For example, the speeds of a Cluster.
            [1.0, 2.5]
        """
        labels = self.labels or range(self.n)
        if missing := [label for label in labels if label not in values]:
            got = f"no value for {missing[:5]}"
        elif unknown := [key for key in values if key not in labels]:
            got = f"values for {unknown[:5]}"
        else:
            return [values[label] for label in labels]
        raise InvalidInput("values", got, f"one for each of the {self.n} workers: {list(labels)[:10]}")

    def _extras(self) -> dict[str, Any]:
        """For ``summary()``, where there are any."""
        found = {
            "optical_units": [unit.as_dict() for unit in self.optical_units],
            "labels": list(map(str, self.labels)),
        }
        return {key: value for key, value in found.items() if value}


def worker_name(labels: Sequence, worker: int) -> str:
    """``"worker 3"``, and in brackets what the user calls it."""
    return f"worker {worker}" + (f" ({labels[worker]})" if labels else "")


@contextlib.contextmanager
def naming(labels: Sequence) -> Iterator[None]:
    """Errors that say "worker 3" also say what the user calls it."""
    try:
        yield
    except DecentralError as error:
        if labels:
            words = re.sub(
                r"\bworker (\d+)\b(?! \()", lambda found: worker_name(labels, int(found[1])), str(error)
            )
            error.args = (words,)
        raise


def require_neighbors(n: int, constant: str) -> None:
    """Refuse to make up a constant of the graph for one worker alone."""
    if n == 1:
        advice = "Give what follows from it, e.g. optimizer.learning_rate, or take SGD() as the baseline."
        raise InvalidInput("topology.n", 1, f"at least 2 workers: one alone has no {constant}", advice)


def require_connected(
    name: str, n: int, pairs: np.ndarray, advice: str, labels: Sequence = (), *, directed: bool = False
) -> None:
    """InvalidInput that names the smallest components, unless one can go along ``pairs`` (P, 2) from everyone to everyone."""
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
    got = f"{count} components; the smallest: {'; '.join(parts)}"
    raise InvalidInput(name, got, f"a {'strongly ' * directed}connected graph", advice)


def read_graph(graph: nx.Graph) -> tuple[list, tuple, np.ndarray]:
    """``(nodes, labels, ends)`` of a graph of workers: worker k is ``nodes[k]``, the k-th of the graph's own order.

    There are no labels where the nodes are 0, 1, ... in order. ``ends`` (E, 2) are the workers of each of ``graph.edges``.

    Raises:
        InvalidInput: no nodes, or a self loop.
    """
    if not len(graph):
        raise InvalidInput("graph", "0 node(s)", "at least 1 node")
    if loop := next(nx.selfloop_edges(graph), None):
        advice = "graph.remove_edges_from(list(networkx.selfloop_edges(graph))) removes them."
        raise InvalidInput("graph", f"a self loop at node {loop[0]!r}", "no self loops", advice)
    nodes, numbers = list(graph), list(range(len(graph)))
    worker = dict(zip(nodes, numbers, strict=True))
    ends = np.array([(worker[u], worker[v]) for u, v in graph.edges()], np.int64).reshape(-1, 2)
    if nodes == numbers:
        return nodes, (), ends
    if set(nodes) == set(numbers):
        first = next(k for k in numbers if nodes[k] != k)
        warnings.warn(
            f"The graph has its nodes in the order {', '.join(map(str, nodes[:8]))}{', ...' * (len(nodes) > 8)}, and so have "
            f"the workers: worker {first} is node {nodes[first]}. If worker k shall be node k, give "
            f"networkx.compose(networkx.empty_graph({len(nodes)}), graph).",
            stacklevel=3,
        )
    return nodes, tuple(nodes), ends


def edge_values(graph: nx.Graph, key: str, *, above: bool = False) -> np.ndarray | None:
    """An edge attribute as float64, in the order of ``graph.edges``; None where no edge has it.

    Raises:
        InvalidInput: only some edges have it; a value that is no finite number, or negative (``above``: or 0).
    """
    values = [value for *_, value in graph.edges(data=key)]
    missing = values.count(None)
    if missing == len(values):
        return None
    if missing:
        got = f"{missing} of {len(values)} edges without it"
        raise InvalidInput("graph", got, f"the edge attribute {key} on all edges, or on none")
    return np.array(
        [check_number(f"edge attribute {key}", value, 0, math.inf, above=above) for value in values]
    )


def links_of(graph: nx.Graph, ends: np.ndarray) -> dict[str, Any] | None:
    """What the edge attributes ``latency_s`` and ``bandwidth_bytes_per_s`` say, as a table of the kind "sites".

    :class:`~decentral.topology.RealNetwork` describes it. Between workers without an edge messages take the path of least
    latency (without latencies: of fewest edges), at the rate of its slowest edge. Of parallel edges that of least latency
    counts. None where no edge has either. ``ends`` are those of :func:`read_graph`.

    Raises:
        InvalidInput: an attribute that only some edges have, or that is no latency or bandwidth.
    """
    latency, bandwidth = edge_values(graph, LINK[0]), edge_values(graph, LINK[1], above=True)
    if latency is None and bandwidth is None:
        return None
    n = len(graph)
    if n > MOST_LINKED:  # a table of all pairs
        allowed = f"at most {MOST_LINKED:,} nodes where edges have latency_s or bandwidth_bytes_per_s"
        raise InvalidInput("graph", f"{n:,} nodes", allowed, "Take them off, and give the cluster its links.")
    latency = np.zeros(len(ends)) if latency is None else latency
    order = np.argsort(-latency, kind="stable")  # of parallel edges the one assigned last stays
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
    for _ in range(n.bit_length()):  # each time the slowest of twice as many edges
        narrow = np.minimum(narrow, np.take_along_axis(narrow, before, axis=1))
        before = np.take_along_axis(before, before, axis=1)
    delay = delay if latency.any() else np.zeros((n, n))
    delay[i, j], narrow[i, j] = direct[i, j], width[i, j]
    return {"kind": "sites", "latency_s": delay, "bandwidth_bytes_per_s": narrow}
