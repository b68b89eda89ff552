"""Read a graph from GraphML, GML, node-link JSON or a CSV list of edges, and write it as the
plain data of a spec.
"""

from __future__ import annotations

import json
import math
import os
import re
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import networkx as nx

from decentral._internal import files
from decentral.cluster.csv_cells import number_in, read_rows
from decentral.cluster.measurements import SOURCE_HEADERS, TARGET_HEADERS
from decentral.errors import warn

_ALLOWED = "a graph as GraphML, GML, node-link JSON or a CSV list of edges"
_ORIGIN = "read_from"
"""The attribute of a graph that names its file in messages."""
_TEXT_ATTRIBUTES = ("label", "name", "device")


def is_graph(source: object) -> bool:
    """Return whether a value is a networkx graph, its node-link data, or a path with the suffix
    of a graph file.
    """
    if isinstance(source, str | os.PathLike):
        return Path(source).suffix.lower() in _READERS
    return isinstance(source, nx.Graph) or (isinstance(source, Mapping) and "nodes" in source)


def origin_of(graph: nx.Graph) -> str:
    """Return the name of a graph in messages, which is its file if it has one."""
    return str(graph.graph.get(_ORIGIN, "the graph"))


def as_graph(source: Any) -> nx.Graph:
    """Return the graph of a value for which :func:`is_graph` holds."""
    if isinstance(source, nx.Graph):
        return source
    if isinstance(source, Mapping):
        with files.blaming("node-link data", "graph", _ALLOWED):
            return _from_node_link(source)
    path = Path(source)
    with files.blaming(path, "graph", _ALLOWED):
        graph = _READERS[path.suffix.lower()](path)
        graph.remove_edges_from(list(nx.selfloop_edges(graph)))  # No message would cross them.
        for *_, attributes in (*graph.nodes(data=True), *graph.edges(data=True)):
            _convert_numbers(attributes)
        graph = _with_names(graph)
    graph.graph = {"name": path.stem, _ORIGIN: str(path)}
    return graph


def node_link_data(graph: nx.Graph) -> dict[str, Any]:
    """Return a graph as the plain data from which :func:`as_graph` recreates it."""
    return nx.node_link_data(graph, edges="edges")


def _read_graphml(path: Path) -> nx.Graph:
    text = files.read_text(path, "graph", _ALLOWED)
    if "<!ENTITY" in text.replace("\0", ""):
        raise ValueError(
            "It defines XML entities, which could exhaust the memory or name other "
            "files. Remove them."
        )
    graph = nx.parse_graphml(text, force_multigraph=True)
    _require_declared(
        graph, [node.get("id") for node in ElementTree.fromstring(text).findall(".//{*}node")]
    )
    for default, parts in (("node_default", graph.nodes), ("edge_default", graph.edges)):
        for attributes in parts.values():
            attributes |= graph.graph[default] | attributes
    return graph


def _read_gml(path: Path) -> nx.Graph:
    text = files.read_text(path, "graph", _ALLOWED)
    # Topology Zoo has parallel edges without declaring them, and repeats labels.
    return nx.parse_gml(re.sub(r"\bgraph\s*\[", "graph [ multigraph 1 ", text, count=1), label="id")


def _read_json(path: Path) -> nx.Graph:
    return _from_node_link(files.read_json(path, "graph", _ALLOWED))


def _from_node_link(data: Mapping[str, Any]) -> nx.Graph:
    graph = nx.node_link_graph(
        {**data, "multigraph": True}, edges="links" if "links" in data else "edges"
    )
    _require_declared(
        graph, [repr(node.get("id", index)) for index, node in enumerate(data["nodes"])]
    )
    return graph


def _require_declared(graph: nx.Graph, declared: list[str | None]) -> None:
    """Reject the nodes that networkx has merged, or has appended because an edge names them."""
    if len(set(declared)) < len(declared):
        raise ValueError(f"Several nodes have the ID {Counter(declared).most_common(1)[0][0]}.")
    if len(graph) > len(declared):
        raise ValueError(f"An edge ends at {list(graph)[-1]!r}, which is not among its nodes.")


def _read_csv(path: Path) -> nx.Graph:
    """Read one edge per row.

    The edges are directed if each also has a row for its opposite direction.
    """
    header, *rows = read_rows(path, "graph")
    sources = [name for name in header if name.lower() in SOURCE_HEADERS]
    targets = [name for name in header if name.lower() in TARGET_HEADERS]
    if not (sources and targets):
        raise ValueError(
            "Its first row must name the columns, as "
            "in source,target,latency_s,bandwidth_bytes_per_s."
        )
    edges = []
    for row in rows:
        cells = dict(zip(header, row, strict=False))
        if len(row) != len(header) or not (cells[sources[0]] and cells[targets[0]]):
            raise ValueError(
                f"The row {','.join(row)!r} needs {len(header)} cells, with the names of two nodes."
            )
        edges.append((cells.pop(sources[0]), cells.pop(targets[0]), cells))
    directed = nx.MultiDiGraph(edges)
    one_way = [
        f"{target},{source}" for source, target, _ in edges if not directed.has_edge(target, source)
    ]
    if 0 < len(one_way) < len(edges) - nx.number_of_selfloops(directed):
        warn(
            f"{path} lists only some edges in both directions, so these count as parallel edges, "
            "whose bandwidths add up. If each row is one direction, add the missing rows, such "
            f"as {one_way[0]}."
        )
    return nx.MultiGraph(edges) if one_way else directed


def _convert_numbers(attributes: dict[str, Any]) -> None:
    """Convert numbers that a file stores as text, and remove missing values, in place."""
    for name, value in list(attributes.items()):
        number = number_in(value) if isinstance(value, str) else None
        if number is not None and name not in _TEXT_ATTRIBUTES:
            attributes[name] = number
            if math.isnan(number):
                del attributes[name]
        elif isinstance(value, list | dict) and "null" in json.dumps(value):
            attributes[name] = json.dumps(value)  # The TOML file of a run cannot hold it otherwise.


def _with_names(graph: nx.Graph) -> nx.Graph:
    """Name the nodes by their labels if their IDs are only serial numbers, and sort nodes whose
    names are numbers.
    """
    names: dict[Any, Any] = {node: str(node) for node in graph}
    if all(re.fullmatch(r"n?\d+", name) for name in names.values()):
        labels = {
            node: str(data.get("label") or data.get("name") or node)
            for node, data in graph.nodes.items()
        }
        uses = Counter(labels.values())
        names = {
            node: label if uses[label] == 1 else f"{label} ({node})"
            for node, label in labels.items()
        }
    named = type(graph)()
    if all(re.fullmatch(r"0|[1-9]\d*", name) for name in names.values()):
        names = {node: int(name) for node, name in names.items()}
        named.add_nodes_from(sorted(names.values()))
    return nx.compose(named, nx.relabel_nodes(graph, names))


_READERS = {".graphml": _read_graphml, ".gml": _read_gml, ".json": _read_json, ".csv": _read_csv}
