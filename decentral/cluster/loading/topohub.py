"""Conversion of the real networks in the TopoHub collection to the format of cluster files."""

from __future__ import annotations

import importlib.util
import json
from collections import Counter
from collections.abc import Mapping
from importlib import resources
from pathlib import Path
from typing import Any

import networkx as nx

from decentral.errors import InvalidInput, MissingExtra, did_you_mean, warn

# 10 Gb/s: the collection gives links and distances, but no bandwidths.
TOPOHUB_BYTES_PER_S = 1.25e9


def topohub_tables(key: str) -> dict[str, Any]:
    """Return a network such as ``"topozoo/Geant2012"`` as the tables of a cluster file."""
    if importlib.util.find_spec("topohub") is None:
        raise MissingExtra(f"The network topohub:{key}", "topohub", "networks")
    data = Path(str(resources.files("topohub"))) / "data"
    # Looking the key up among the existing files prevents it from naming a path outside the folder.
    known = {
        path.relative_to(data).with_suffix("").as_posix(): path for path in data.rglob("*.json")
    }
    if key not in known:
        allowed = (
            "topohub:GROUP/NAME, where GROUP/NAME is a network that the package topohub contains"
        )
        near = did_you_mean(key, known)
        groups = ", ".join(sorted({name.partition("/")[0] for name in known}))
        raise InvalidInput(
            "cluster.file",
            f"topohub:{key}",
            allowed,
            f"{near if '?' in near else ''} The groups are {groups}.".strip(),
        )
    return _from_node_link(f"topohub:{key}", json.loads(known[key].read_text(encoding="utf-8")))


def _from_node_link(name: str, data: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a network from networkx's node-link format, whose edges have ``dist`` in km.

    The result holds the tables of a cluster file, with one site per node.
    """
    graph = nx.empty_graph([node["id"] for node in data["nodes"]])
    graph.add_edges_from((edge["source"], edge["target"]) for edge in data["edges"])
    components = list(nx.connected_components(graph))
    largest = max(components, key=len)
    if len(components) > 1:
        warn(
            f"The network {name} has {len(components)} components. Only the largest is used, which "
            f"has {len(largest)} of {len(graph)} nodes."
        )
    names = [str(node.get("name") or node["id"]) for node in data["nodes"]]
    # Sites need unique names, so repeated names get the node's index.
    occurrences = Counter(names)
    names = [f"{label} ({k})" if occurrences[label] > 1 else label for k, label in enumerate(names)]
    site_of = {node: label for node, label in zip(graph, names, strict=True) if node in largest}
    edges = [
        edge
        for edge in data["edges"]
        if edge["source"] in largest and edge["source"] != edge["target"]
    ]
    origin = (
        "TopoHub (Jurkiewicz 2023, doi:10.1016/j.softx.2023.101540), from the "
        "installed package topohub"
    )
    source = f"read: {origin}"
    return {
        "name": name,
        "description": (
            f"{name.rpartition('/')[2]} of the TopoHub collection, distances along "
            "the network's links"
        ),
        "graph": {
            "kind": "sites",
            "sites": list(site_of.values()),
            "coordinates": [node["pos"] for node in data["nodes"] if node["id"] in largest],
            "edges": [[site_of[edge["source"]], site_of[edge["target"]]] for edge in edges],
        },
        "links": {
            "kind": "sites",
            "km": [edge["dist"] for edge in edges],
            "line_bytes_per_s": TOPOHUB_BYTES_PER_S,
            "nic_bytes_per_s": TOPOHUB_BYTES_PER_S,
        },
        "sources": {
            "graph": {"sites": source, "coordinates": source, "edges": source},
            "links": {
                "latency_s": (
                    f"derived: kilometers of {origin}, over 200,000 km/s (2/3 of c), "
                    "along shortest paths"
                ),
                "line_bytes_per_s": (
                    "assumed: 10 Gb/s on every link; the collection gives no bandwidths"
                ),
                "nic_bytes_per_s": "assumed: each worker has one NIC of 10 Gb/s",
            },
        },
    }
