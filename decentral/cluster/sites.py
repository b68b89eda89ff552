"""Resolve the sites (locations) of a cluster file, and the links between them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal

import numpy as np
from scipy.sparse.csgraph import csgraph_from_dense, shortest_path

from decentral.cluster.inheritance import Table
from decentral.cluster.links import LINKS, LinkModel, link_numbers
from decentral.cluster.measurements import MOST_SITES, read_bandwidths, read_latencies, warn_if_implausible
from decentral.errors import Conflict, InvalidInput, check_choice, shown, suggest
from decentral.topology.nodes import require_connected

FIBER_KM_PER_S = 200_000.0
"""The speed of light in optical fiber in km/s. It is two thirds of that in vacuum, because the refractive index is about 1.5."""


_READERS = {
    "latency_s": (read_latencies, "same_latency_s"),
    "bandwidth_bytes_per_s": (read_bandwidths, "same_bytes_per_s"),
}
"""For each key that may name a CSV file, its reader and the key for the value within a site."""


def _kind_of(links: Table) -> Literal["nodes", "sites", "uniform"]:
    """Infer ``links.kind`` from the other keys of ``[links]``."""
    if "node_size" in links:
        return "nodes"
    tabular = any(
        isinstance(links.get(key), dict | list) for key in ("latency_s", "bandwidth_bytes_per_s", "km")
    )
    return "sites" if tabular else "uniform"


def sites_and_links(tables: Table, user_keys: Sequence[str]) -> tuple[tuple[str, ...], Table | LinkModel]:
    """Return the names of the sites, and the table ``[links]`` with its files and distances resolved.

    Links of the kind "sites" may name files of measurements or give distances, and those of the kind "table"
    give a latency matrix. Implausible values of the former cause a warning if they are among ``user_keys``,
    the dotted keys that the user wrote.
    """
    links = tables.get("links", {})
    graph = tables["graph"]
    if isinstance(links, LinkModel):
        return tuple(tables["sites"]), links
    if not isinstance(links, dict):
        raise InvalidInput("links", links, "a table (dict) of network settings, such as latency_s")
    has_network = links or tables["sites"] or graph or "devices_per_worker" in tables["hardware"]
    if "devices" in tables and not has_network:
        links = {"node_size": tables["devices"]}  # Devices without a network are in one node.
    links = {"kind": _kind_of(links)} | links
    check_choice("links.kind", links["kind"], (*LINKS, "sites"))
    sites = graph.get("sites")
    if sites is not None and len(set(sites)) < len(sites):
        raise InvalidInput("graph.sites", sites, "a list of site names without duplicates")
    if links["kind"] == "sites":
        sites, links = _between_sites(links, graph, sites, list(tables["sites"]))
        if any(key.startswith(("links.latency_s", "links.bandwidth_bytes_per_s")) for key in user_keys):
            bandwidth = np.broadcast_to(links["bandwidth_bytes_per_s"], links["latency_s"].shape)
            warn_if_implausible(links["latency_s"], bandwidth)
    elif links["kind"] == "table":
        n_sites = len(np.atleast_1d(link_numbers("links.latency_s", links.get("latency_s"))))
        sites = sites or [str(k) for k in range(n_sites)]
        # Check that the matrix has one row and one column per site.
        link_numbers("links.latency_s", links["latency_s"], (len(sites), len(sites)))
    sites = tuple(tables["sites"] if sites is None else sites)
    _check_sites(tables, links, sites)
    return sites, links


def _check_sites(tables: Table, links: Table, sites: Sequence[str]) -> None:
    """Check that the tables ``[sites]``, ``[links]`` and ``[graph]`` agree on the sites."""
    graph = tables["graph"]
    for name in tables["sites"]:
        if name not in sites:
            raise InvalidInput(
                f"sites.{name}",
                name,
                "the name of one of the cluster's sites (locations)",
                suggest(name, sites),
            )
    if links["kind"] == "nodes" and "node_size" in links and tables["sites"]:
        message = (
            f"links.node_size = {links['node_size']} cannot be used in a cluster file that has a [sites] section. Remove it, and "
            "describe the nodes (machines) within a site with hardware.node_size and hardware.node_bytes_per_s."
        )
        raise Conflict("links.node_size", message, links["node_size"])
    edge_indices(graph, sites)
    if len(graph.get("coordinates", sites)) != len(sites):
        raise InvalidInput(
            "graph.coordinates",
            graph["coordinates"],
            "a list with exactly one pair (longitude, latitude) for each site",
        )


def _between_sites(
    links: Table, graph: Table, sites: Sequence[str] | None, described: Sequence[str]
) -> tuple[Sequence[str], Table]:
    """Convert ``links`` to a latency matrix and rates in place, and infer the sites if None.

    ``described`` names the sites that have their own table in the file.
    """
    # This replaces CSV files in `links` by matrices. The files may also supply the names of the sites.
    sites = _read_measurements(links, sites)
    if ("km" in links) == ("latency_s" in links):
        message = (
            "The latencies between sites must be given either directly (latency_s) or as the length of each edge (km), but the "
            f"section [links] has the keys {sorted(links)}. Set exactly one of latency_s and km."
        )
        raise Conflict("links", message, sorted(links))
    if sites is None:
        # A matrix gives the number of sites. They are numbered unless all of them are described.
        matrices = [links[key] for key in _READERS if isinstance(links.get(key), list)]
        n_sites = len(matrices[0]) if matrices else len(described)
        sites = described if n_sites == len(described) else [str(k) for k in range(n_sites)]
    n = len(sites)
    if not 2 <= n <= MOST_SITES:
        raise InvalidInput("graph.sites", sites, f"the names of 2 to {MOST_SITES} sites")
    if "km" in links:
        latency = _fiber_latencies_s(links.pop("km"), graph, sites)
    else:
        # The allowed shapes are a single number for all pairs, or a matrix.
        latency = link_numbers("links.latency_s", links["latency_s"], (), (n, n))
        if latency.ndim == 0:
            latency = latency * (1 - np.eye(n))
    if np.any(latency.diagonal()):
        diagonal = latency.diagonal().tolist()
        message = (
            "This matrix gives the latencies between different sites (locations), so its diagonal must be 0, but the diagonal is "
            f"{shown(diagonal)}. Set it to 0, and use links.same_latency_s for the latency between two workers at the same site."
        )
        raise Conflict("links.latency_s", message, diagonal)
    links["latency_s"] = latency
    # A bandwidth is a single number, or has one entry per pair of sites (links) or per site (NICs).
    for key, shape in (("bandwidth_bytes_per_s", (n, n)), ("nic_bytes_per_s", (n,))):
        values = link_numbers(f"links.{key}", links.get(key, math.inf), (), shape)
        links[key] = values if values.ndim else float(values)
    return sites, links


def _read_measurements(links: Table, sites: Sequence[str] | None) -> Sequence[str] | None:
    """Replace the CSV files in ``links`` by matrices, and return the sites' names if known."""
    for key, (read, within_site_key) in _READERS.items():
        if not isinstance(links.get(key), dict):
            continue
        sites, values = read(**links[key], sites=sites)
        within_sites = values.diagonal()[values.diagonal() > 0]
        if within_sites.size:
            links.setdefault(within_site_key, float(np.median(within_sites)))
        np.fill_diagonal(values, 0.0 if key == "latency_s" else math.inf)
        links[key] = values
    return sites


def _fiber_latencies_s(edge_km: Sequence[float], graph: Table, sites: Sequence[str]) -> np.ndarray:
    """Return the time that light takes along the shortest path between each pair of sites."""
    if "edges" not in graph:
        message = "links.km gives a length for each edge, but graph.edges is missing. List the edges as pairs of sites."
        raise Conflict("graph.edges", message)
    n = len(sites)
    edges = edge_indices(graph, sites)
    lengths_km = np.full((n, n), math.inf)
    np.minimum.at(lengths_km, tuple(edges.T), link_numbers("links.km", edge_km, (len(edges),)))
    require_connected("graph.edges", n, edges, "Add edges that connect all sites.", tuple(sites))
    fiber = csgraph_from_dense(lengths_km, null_value=math.inf)  # 0 km is a length like any other.
    return shortest_path(fiber, method="D", directed=False) / FIBER_KM_PER_S


def edge_indices(graph: Table, sites: Sequence[str]) -> np.ndarray:
    """Convert ``graph.edges`` from names to indices in ``sites``, shape ``(edges, 2)``."""
    index = {site: k for k, site in enumerate(sites)}
    names = [name for edge in graph.get("edges", ()) for name in edge]
    for name in names:
        if name not in index:
            raise InvalidInput(
                "graph.edges", name, "a site name that is listed in graph.sites", suggest(name, sites)
            )
    return np.array([index[name] for name in names], np.int64).reshape(-1, 2)
