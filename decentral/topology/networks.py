"""Real networks: who is linked, how far apart and how fast, each number with its source.

A network is a TOML file with the tables ``[graph]``, ``[hardware]``, ``[links]`` and ``[sources]``; topologies/README.md
has the format. Every network of the TopoHub collection is there by name too, given the package topohub.
"""

from __future__ import annotations

import dataclasses
import importlib.util
import itertools
import json
import math
import os
import warnings
from collections import Counter
from collections.abc import Mapping
from importlib import resources
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from scipy.sparse.csgraph import csgraph_from_dense, shortest_path

from decentral import files
from decentral.errors import (
    InvalidInput,
    MissingExtra,
    check_integer,
    check_keys,
    check_number,
    function_of,
    suggest,
)
from decentral.topology.base import Topology
from decentral.topology.graphs import TOPOLOGIES
from decentral.topology.nodes import require_connected
from decentral.topology.optical_units import OpticalUnitNode, link_numbers, optical_units_from, with_units

FIBRE_KM_PER_S = 200_000.0
"""Two thirds of the speed of light: the refractive index of glass is about 1.5."""
TAGS = ("read", "measured", "derived", "recalled", "assumed")
"""How far a number is known; every entry of ``sources`` starts with one of them and a colon."""
TOPOHUB_BYTES_PER_S = 1.25e9  # 10 Gb/s: the collection says who is linked and how far, not how fast
_NODES = ("intra_latency_s", "intra_bytes_per_s", "inter_latency_s", "inter_bytes_per_s")
_LINKS = {
    "nodes": ("node_size", *_NODES),
    "sites": ("latency_s", "km", "bandwidth_bytes_per_s", "nic_bytes_per_s"),
    "uniform": ("latency_s", "up_bytes_per_s", "down_bytes_per_s"),
}
_WIDE_AREA = ("tcp_window_bytes", "tcp_streams", "host_s_per_message", "host_s_per_byte")
"""Optional keys of every kind of links. The link models check their values."""


@dataclasses.dataclass(frozen=True, eq=False)
class RealNetwork:
    """A named network for n workers; see :func:`load_network`.

    Attributes:
        name: as in the file.
        description: one sentence.
        n: number of workers.
        sites: a label per place: a node, a data centre, a home. Worker i is at place i * n_sites // n.
        graph: on 0 .. n-1, who gossips with whom; node attribute ``pos`` (longitude, latitude) where known.
        links: a table of one of three kinds; bytes/s in one direction, latencies one way.

            - ``kind = "nodes"``: ``node_size`` workers per node, worker i on node i // node_size; ``intra_latency_s`` and
              ``intra_bytes_per_s`` of each worker's port inside the node; ``inter_latency_s`` and ``inter_bytes_per_s`` of a
              node's NICs, which its workers share.
            - ``kind = "sites"``: ``latency_s`` (n, n) float64 array, 0 on the diagonal; ``bandwidth_bytes_per_s`` a
              number, or an (n, n) array (the diagonal means nothing); optionally ``nic_bytes_per_s`` of each worker's own
              NIC, a number or an array with one rate per site.
            - ``kind = "uniform"``: ``latency_s`` a number, between any two; ``up_bytes_per_s`` and
              ``down_bytes_per_s`` (n,) float64 arrays, what worker i can send and receive.

            Each kind may also have the TCP and host settings of :class:`~decentral.timing.LinkModel`.
        hardware: the file's table, empty if it has none: ``device``, ``devices_per_worker`` (1 unless given),
            ``peak_flops_per_s`` of a device and ``efficiency``, the part of it that training reaches.
        sources: dotted key -> where its value is from, e.g. ``"links.inter_bytes_per_s": "measured: ..."``.
        optical_units: optical units that serve the workers.
    """

    name: str
    description: str
    n: int
    sites: tuple[str, ...]
    graph: nx.Graph
    links: dict[str, Any]
    hardware: dict[str, Any]
    sources: dict[str, str]
    optical_units: tuple[OpticalUnitNode, ...] = ()

    @property
    def n_sites(self) -> int:
        """How many places the workers are at."""
        return len(self.sites)

    def topology(self, rate: float = 1.0) -> Topology:
        """``graph`` with uniform rates: ``rate`` exchanges per worker and unit time; sites are the workers' labels."""
        return Topology.from_graph(self._named_graph(), self.name, rate, optical_units=self.optical_units)

    def _named_graph(self) -> nx.Graph:
        if self.links["kind"] != "sites":  # several workers at a place
            return self.graph
        return nx.relabel_nodes(self.graph, dict(enumerate(self.sites)))


def network_names() -> dict[str, Path]:
    """Name -> file of the networks that come with the package."""
    here = Path(str(resources.files("decentral")))
    for root in (here / "_packaged" / "topologies", here.parent / "topologies"):
        if root.is_dir():
            return {path.stem: path for path in sorted(root.glob("*.toml"))}
    return {}


def load_network(name: str | Path | Mapping[str, Any], n: int | None = None) -> RealNetwork:
    """A network by name, from a TOML file or its tables, or of TopoHub: ``load_network("topohub:topozoo/Geant2012")``.

    TopoHub's nodes become the workers (of a disconnected network those of the largest component, with a warning); a
    link's delay is its length over 200,000 km/s, the speed of light in fibre, and messages take shortest paths.

    Args:
        name: see :func:`network_names` for those that come with the package.
        n: number of workers, by default the network's own. Where links are of the kind "nodes" it is a multiple of the
            node size, for "sites" their number, for "uniform" anything the graph can be.

    Raises:
        InvalidInput: no such network; a file that is not one; another n.
        MissingExtra: a network of TopoHub without the package topohub.
    """
    return _build(network_tables(name), n)


def network_tables(name: str | os.PathLike | Mapping[str, Any]) -> Mapping[str, Any]:
    """The tables of a network, not checked yet; arguments and errors as of :func:`load_network`."""
    if isinstance(name, Mapping):
        return name
    if not isinstance(name, str | os.PathLike):
        raise InvalidInput("network", name, "a name, a path or a table")
    if str(name).startswith("topohub:"):
        return _topohub(str(name).removeprefix("topohub:"))
    known = network_names()
    path = known.get(str(name), Path(name))
    if not os.path.isfile(path):
        allowed = "a named network, a TOML file, or topohub:GROUP/NAME"
        raise InvalidInput("network", str(name), allowed, suggest(str(name), known))
    return files.read_toml(path, "network")


def network_graph(n: int, name: str = "jean_zay_a100") -> nx.Graph:
    """Who gossips with whom in a named network (:func:`load_network`), and a node for each of its optical units.

    For clusters a ring of nodes, complete inside: worker r of a node is also joined to worker r of the next.
    """
    network = load_network(name, check_integer("topology.n", n, 2))
    return with_units(network._named_graph(), network.optical_units)


# -- from tables to a network ------------------------------------------------------------------------------------------


def _build(tables: Mapping[str, Any], n: int | None) -> RealNetwork:
    optional = "hardware", "optical_units"
    check_keys("network", tables, ("name", "description", "graph", "links", "sources", *optional), optional)
    graph, links = _table("graph", tables["graph"]), _table("links", tables["links"])
    kind = links.get("kind")
    if kind not in _LINKS:
        raise InvalidInput("links.kind", kind, "a kind of links", suggest(str(kind), _LINKS))
    optional = ("latency_s", "km", "nic_bytes_per_s") if kind == "sites" else ()
    check_keys("links", links, ("kind", *_LINKS[kind], *_WIDE_AREA), (*optional, *_WIDE_AREA))
    wide_area = {key: links[key] for key in _WIDE_AREA if key in links}
    own = len(graph.get("sites", ())) or graph.get("n")
    n = check_integer("topology.n", own if n is None else n, 2)
    builder = {"nodes": _nodes, "sites": _sites, "uniform": _uniform}[kind]
    sites, built, links = builder(n, graph, links)
    built.name = str(tables["name"])
    return RealNetwork(
        name=built.name,
        description=str(tables["description"]),
        n=n,
        sites=sites,
        graph=built,
        links={"kind": kind} | links | wide_area,
        hardware=_hardware(tables),
        sources=_flat_sources(_table("sources", tables["sources"])),
        optical_units=optical_units_from(tables.get("optical_units"), n),
    )


def _table(name: str, value: Any) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        raise InvalidInput(name, value, "a table")
    return dict(value)


def _hardware(tables: Mapping[str, Any]) -> dict[str, Any]:
    if "hardware" not in tables:
        return {}
    table = {"devices_per_worker": 1} | _table("hardware", tables["hardware"])
    check_keys("hardware", table, ("device", "devices_per_worker", "peak_flops_per_s", "efficiency"))
    return {
        "device": str(table["device"]),
        "devices_per_worker": check_integer("hardware.devices_per_worker", table["devices_per_worker"], 1),
        "peak_flops_per_s": check_number(
            "hardware.peak_flops_per_s", table["peak_flops_per_s"], 0, math.inf, above=True
        ),
        "efficiency": check_number("hardware.efficiency", table["efficiency"], 0, 1, above=True),
    }


def _flat_sources(table: Mapping, prefix: str = "") -> dict[str, str]:
    found = {}
    for key, value in table.items():
        if isinstance(value, Mapping):
            found |= _flat_sources(value, f"{prefix}{key}.")
        elif str(value).partition(":")[0] not in TAGS:
            allowed = f"a text that starts with one of {', '.join(TAGS)}, and a colon"
            raise InvalidInput(f"sources.{prefix}{key}", value, allowed)
        else:
            found[prefix + key] = str(value)
    return found


def _nodes(n: int, graph: dict, links: dict) -> tuple[tuple[str, ...], nx.Graph, dict]:
    check_keys("graph", graph, ("kind", "n"))
    if graph["kind"] != "nodes":
        raise InvalidInput("graph.kind", graph["kind"], '"nodes", as links.kind says')
    size = check_integer("links.node_size", links["node_size"], 1)
    if n % size:
        raise InvalidInput("topology.n", n, f"a multiple of {size}, the workers of a node")
    numbers = {key: float(link_numbers(f"links.{key}", links[key], ())) for key in _NODES}
    built = nx.disjoint_union_all([nx.complete_graph(size)] * (n // size))
    if n > size:
        built.add_edges_from((i, (i + size) % n) for i in range(n))
    return tuple(f"node {k}" for k in range(n // size)), built, {"node_size": size} | numbers


def _sites(n: int, graph: dict, links: dict) -> tuple[tuple[str, ...], nx.Graph, dict]:
    check_keys("graph", graph, ("kind", "sites", "coordinates", "edges"), optional=("coordinates", "edges"))
    if graph["kind"] != "sites":
        raise InvalidInput("graph.kind", graph["kind"], '"sites", as links.kind says')
    sites = graph["sites"]
    if not isinstance(sites, list) or len(set(map(str, sites))) < max(len(sites), 2):
        raise InvalidInput("graph.sites", sites, "the names of two sites or more, all different")
    place = {str(site): k for k, site in enumerate(sites)}
    if n != len(sites):
        raise InvalidInput("topology.n", n, f"{len(sites)}, the number of sites")
    if "edges" not in graph and "km" in links:
        raise InvalidInput("graph.edges", "nothing", "pairs of sites, since links.km has a length for each")
    edges = graph.get("edges", list(itertools.combinations(place, 2)))
    try:
        pairs = np.array([(place[str(a)], place[str(b)]) for a, b in edges], dtype=np.int64).reshape(-1, 2)
    except (KeyError, ValueError, TypeError):
        raise InvalidInput("graph.edges", edges[:5], "pairs of names in graph.sites") from None
    built = nx.empty_graph(n)
    built.add_edges_from(pairs.tolist())
    if "coordinates" in graph:
        try:
            positions = np.array(graph["coordinates"], np.float64).reshape(n, 2)
        except (TypeError, ValueError):
            raise InvalidInput(
                "graph.coordinates", graph["coordinates"], "two numbers for each site"
            ) from None
        nx.set_node_attributes(built, dict(enumerate(map(tuple, positions.tolist()))), "pos")
    if ("km" in links) == ("latency_s" in links):
        raise InvalidInput("links", sorted(links), "either latency_s, a matrix, or km, a length per edge")
    if "km" in links:
        lengths = np.full((n, n), math.inf)
        np.minimum.at(lengths, tuple(pairs.T), link_numbers("links.km", links["km"], (len(pairs),)))
        require_connected("graph.edges", n, pairs, "Take edges that connect all sites.", tuple(place))
        fibre = csgraph_from_dense(lengths, null_value=math.inf)  # 0 km is a length like any other
        latency = shortest_path(fibre, method="D", directed=False) / FIBRE_KM_PER_S
    else:
        latency = link_numbers("links.latency_s", links["latency_s"], (n, n))
    if np.any(np.diag(latency)):
        raise InvalidInput("links.latency_s", np.diag(latency).tolist(), "zeros on the diagonal")
    bandwidth = link_numbers("links.bandwidth_bytes_per_s", links["bandwidth_bytes_per_s"], (), (n, n))
    found = {"latency_s": latency, "bandwidth_bytes_per_s": bandwidth if bandwidth.ndim else float(bandwidth)}
    if "nic_bytes_per_s" in links:
        nics = link_numbers("links.nic_bytes_per_s", links["nic_bytes_per_s"], (), (n,))
        found["nic_bytes_per_s"] = nics if nics.ndim else float(nics)
    return tuple(place), built, found


def _uniform(n: int, graph: dict, links: dict) -> tuple[tuple[str, ...], nx.Graph, dict]:
    kinds = {name: build for name, build in TOPOLOGIES.items() if name != "network"}
    arguments = {key: value for key, value in graph.items() if key != "kind"} | {"n": n}
    built = function_of("graph", kinds, graph.get("kind"), arguments)(**arguments)
    numbers: dict[str, Any] = {"latency_s": float(link_numbers("links.latency_s", links["latency_s"], ()))}
    for key in ("up_bytes_per_s", "down_bytes_per_s"):
        values = np.atleast_1d(link_numbers(f"links.{key}", links[key]))
        numbers[key] = np.resize(values, n)  # a short list starts again
    return tuple(f"worker {k}" for k in range(n)), built, numbers


# -- TopoHub -----------------------------------------------------------------------------------------------------------


def _topohub(key: str) -> dict[str, Any]:
    """The tables of ``key`` = "group/name", from the package's own file."""
    if importlib.util.find_spec("topohub") is None:
        raise MissingExtra(f"The network topohub:{key}", "topohub", "networks")
    data = Path(str(resources.files("topohub"))) / "data"
    # the keys themselves decide, so that nothing outside the folder can be named
    known = {path.relative_to(data).with_suffix("").as_posix(): path for path in data.rglob("*.json")}
    if key not in known:
        allowed = "GROUP/NAME of the package topohub"
        near = suggest(key, known).partition(" Allowed: ")[0]
        groups = ", ".join(sorted({name.partition("/")[0] for name in known}))
        raise InvalidInput(
            "network", f"topohub:{key}", allowed, f"{near if '?' in near else ''} Groups: {groups}.".strip()
        )
    return _from_node_link(f"topohub:{key}", json.loads(known[key].read_text(encoding="utf-8")))


def _from_node_link(name: str, data: Mapping[str, Any]) -> dict[str, Any]:
    """Tables for node-link data: ``nodes`` with id and name, ``edges`` with source, target and ``dist`` in km."""
    graph = nx.empty_graph([node["id"] for node in data["nodes"]])
    graph.add_edges_from((edge["source"], edge["target"]) for edge in data["edges"])
    components = list(nx.connected_components(graph))
    largest = max(components, key=len)
    if len(components) > 1:
        whole = f"{len(graph)} nodes, the largest of {len(components)} components"
        warnings.warn(f"{name} is disconnected: taking {len(largest)} of {whole}", stacklevel=4)
    names = [str(node.get("name") or node["id"]) for node in data["nodes"]]
    times = Counter(names)
    names = [f"{label} ({k})" if times[label] > 1 else label for k, label in enumerate(names)]
    label = {node: label for node, label in zip(graph, names, strict=True) if node in largest}
    edges = [edge for edge in data["edges"] if edge["source"] in largest and edge["source"] != edge["target"]]
    source = (
        "read: TopoHub (Jurkiewicz 2023, doi:10.1016/j.softx.2023.101540), from the installed package topohub"
    )
    return {
        "name": name,
        "description": f"{name.rpartition('/')[2]} of the TopoHub collection, distances along the network's links",
        "graph": {
            "kind": "sites",
            "sites": list(label.values()),
            "coordinates": [node["pos"] for node in data["nodes"] if node["id"] in largest],
            "edges": [[label[edge["source"]], label[edge["target"]]] for edge in edges],
        },
        "links": {
            "kind": "sites",
            "km": [edge["dist"] for edge in edges],
            "bandwidth_bytes_per_s": TOPOHUB_BYTES_PER_S,
            "nic_bytes_per_s": TOPOHUB_BYTES_PER_S,
        },
        "sources": {
            "graph": {"sites": source, "coordinates": source, "edges": source},
            "links": {
                "latency_s": f"derived: kilometres of {source[6:]}, over 200,000 km/s (2/3 of c), along shortest paths",
                "bandwidth_bytes_per_s": "assumed: 10 Gb/s on every link; the collection does not say",
                "nic_bytes_per_s": "assumed: each worker has one NIC of 10 Gb/s",
            },
        },
    }


TOPOLOGIES["network"] = network_graph
