"""The communication graphs of cluster files, whose format docs/clusters.md describes."""

from __future__ import annotations

import dataclasses
import os
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import networkx as nx

from decentral.config.kinds import function_of
from decentral.config.overrides import packaged
from decentral.errors import Conflict, InvalidInput, InvalidInputs, attempt, check_integer
from decentral.topology.base import Topology
from decentral.topology.graphs import TOPOLOGIES, check_edge_count
from decentral.topology.optical_units import OpticalUnitNode, optical_units_from, with_units

if TYPE_CHECKING:
    from decentral.topology.cluster_file import ClusterFile

LARGEST_CHECKED = 256
"""The largest number of workers for which a file's graph is validated on loading. Larger graphs are validated on first use."""


@dataclasses.dataclass(frozen=True, eq=False)
class RealNetwork:
    """The communication graph, latencies and bandwidths of ``n`` workers, as read from a TOML description of a cluster.

    :func:`load_network` creates it.

    Attributes:
        name: The name of the cluster.
        description: A one-sentence description of the cluster, which may be empty.
        n: The number of workers.
        sites: The name of each site, which is a location such as a node, a data center or a home. Worker i is at site
            ``i * n_sites // n``.
        graph: The communication graph, whose nodes are the workers 0 to n-1. If a worker's position is known, its node has the
            attribute ``pos``, which is a pair (longitude, latitude).
        links: The latencies and bandwidths, as a dict of the settings in the file's ``[links]`` section. If the file gives them
            per pair of sites, the dict has these entries:

            - ``"kind"`` is ``"sites"``.
            - ``"latency_s"`` is an array of one-way latencies, shape ``(sites, sites)``.
            - ``"bandwidth_bytes_per_s"`` is one number or an array of the same shape.
        sources: Notes on the origin of the file's values, as a dict keyed by the name of the setting. An example is
            ``"links.nic_bytes_per_s": "measured: ..."``.
        optical_units: The optical processing units that serve the workers.
    """

    name: str
    description: str
    n: int
    sites: tuple[str, ...]
    graph: nx.Graph
    links: dict[str, Any]
    sources: dict[str, str]
    optical_units: tuple[OpticalUnitNode, ...] = ()

    @property
    def n_sites(self) -> int:
        """The number of sites (locations) at which the workers are placed."""
        return len(self.sites)

    def topology(self, rate: float = 1.0) -> Topology:
        """Return the communication graph as a topology with ``rate`` gossip exchanges per worker and unit of time.

        A cluster file may give its latencies per pair of sites (locations). If each of these sites has exactly one worker, the
        workers are labeled with the names of their sites.
        """
        return Topology.from_graph(self._named_graph(), self.name, rate, optical_units=self.optical_units)

    def _named_graph(self) -> nx.Graph:
        if self.links["kind"] != "sites" or self.n != self.n_sites:
            return self.graph
        return nx.relabel_nodes(self.graph, dict(enumerate(self.sites)))


def network_names() -> dict[str, Path]:
    """Return the built-in cluster descriptions, as a dict from each name to the path of its TOML file."""
    return packaged("topologies")


def load_network(name: str | os.PathLike | Mapping[str, Any], n: int | None = None) -> RealNetwork:
    """Load the communication graph, the latencies and the bandwidths from a cluster file (a TOML description of a cluster).

    To also load the compute hardware that the file describes, use :func:`decentral.load_cluster` instead.

    Args:
        name: The cluster to load, given as one of:

            - The name of a built-in cluster, from :func:`network_names`.
            - The path of a cluster file, or a dict with the contents of such a file.
            - A real communication network from the TopoHub collection, such as ``"topohub:topozoo/Geant2012"``. If its graph is
              disconnected, the largest component is used, with a warning.
        n: The number of workers. The default is the number in the file. If the graph groups the workers into nodes (machines),
            ``n`` must be a multiple of the workers per node. If the file lists ``edges`` between sites (locations), ``n`` must
            equal the number of sites.

    Raises:
        InvalidInput: The file does not exist or is invalid, or its graph cannot have ``n`` workers.
        MissingExtra: ``name`` refers to the TopoHub collection, but the package topohub is not installed.
    """
    from decentral.topology.cluster_file import read_cluster_file  # This imports pydantic.

    file = read_cluster_file(name)
    for message in file.warnings:
        warnings.warn(message, stacklevel=2)
    return _network(file, _default_size(file) if n is None else n)


def network_graph(n: int, name: str = "jean_zay_a100") -> nx.Graph:
    """Build the communication graph of ``n`` workers from a cluster file (a TOML description of a cluster).

    If the file describes a data center, the graph has two kinds of edges:

    - All workers of the same machine are adjacent.
    - The machines form a ring. The r-th worker of a machine is adjacent to the r-th worker of the next machine.

    Args:
        n: The number of workers.
        name: The name or path of the cluster file, as in :func:`load_network`.

    Returns:
        A networkx graph with a node for each worker. If the file describes optical processing units (optical accelerators that
        serve the workers), each of them is a further node.
    """
    network = load_network(name, check_integer("topology.n", n, 2))
    return with_units(network._named_graph(), network.optical_units)


def check_graph(file: ClusterFile) -> None:
    """Check that the graph and the optical processing units of a cluster file can be built for its default number of workers.

    The check is skipped above ``LARGEST_CHECKED`` workers. If it fails, ``InvalidInputs`` is raised.
    """
    n, problems = _default_size(file), []
    if n is not None and 2 <= n <= LARGEST_CHECKED:
        attempt(
            lambda: _network(file, n), problems, lambda key: f"cluster.{key.replace('topology.', 'graph.')}"
        )
    if problems:
        raise InvalidInputs(file.name, problems)


def _default_size(file: ClusterFile) -> int | None:
    graph, sites = file.tables["graph"], file.tables["sites"]
    at_sites = sum(sites.get(name, {}).get("workers", 1) for name in file.sites)
    if "edges" in graph:
        return len(file.sites)
    return graph.get("n") or file.tables.get("workers") or at_sites or file.tables.get("devices")


def _network(file: ClusterFile, n: Any) -> RealNetwork:
    from decentral.topology.cluster_file import MOST_WORKERS, edge_indices

    n, graph, sites = check_integer("topology.n", n, 2, MOST_WORKERS), file.tables["graph"], file.sites
    has_nodes = file.links["kind"] == "nodes" and "node_size" in file.links
    size = check_integer("links.node_size", file.links["node_size"]) if has_nodes else 1
    kind = graph.get("kind", "nodes" if has_nodes else "sites")
    if "edges" in graph and kind != "sites":
        message = (
            f"A list of edges (graph.edges) can be given only with graph.kind = 'sites', but graph.kind is {kind!r}. Change "
            "graph.kind, or remove graph.edges."
        )
        raise Conflict("graph.kind", message, kind)
    if kind == "nodes":
        if not has_nodes:
            message = (
                "graph.kind = 'nodes' groups the workers into nodes (machines), but links.node_size, the number of workers per "
                "node, is not given. Set links.node_size, or choose another graph.kind."
            )
            raise Conflict("graph.kind", message, kind)
        built = _ring_of_nodes(n, size)
    elif "edges" in graph:
        if n != len(sites):
            raise InvalidInput(
                "topology.n",
                n,
                f"{len(sites)}, the number of sites",
                "The cluster file lists the edges between its sites, so each site must have exactly one worker.",
            )
        built = nx.empty_graph(n)
        built.add_edges_from(edge_indices(graph, sites).tolist())
    else:
        arguments = {
            key: value for key, value in graph.items() if key not in ("kind", "sites", "coordinates")
        } | {"n": n}
        built = function_of("graph", TOPOLOGIES, "complete" if kind == "sites" else kind, arguments)(
            **arguments
        )
    if "coordinates" in graph and n == len(sites):
        nx.set_node_attributes(built, dict(enumerate(graph["coordinates"])), "pos")
    built.name = file.name
    places = sites[:n] or tuple(f"{'node' if has_nodes else 'worker'} {k}" for k in range(-(-n // size)))
    units = optical_units_from(file.tables.get("optical_units"), n)
    return RealNetwork(
        file.name,
        file.tables.get("description", ""),
        n,
        places,
        built,
        file.links,
        file.tables["sources"],
        units,
    )


def _ring_of_nodes(n: int, size: int) -> nx.Graph:
    if n % size:
        raise InvalidInput("topology.n", n, f"a multiple of {size}, the number of workers per node")
    check_edge_count("ring of nodes", n, n * (size + 1) / 2)
    built = nx.disjoint_union_all([nx.complete_graph(size)] * (n // size))
    if n > size:
        built.add_edges_from((i, (i + size) % n) for i in range(n))
    return built


TOPOLOGIES["network"] = network_graph
