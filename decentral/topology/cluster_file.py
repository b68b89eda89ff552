"""Read and validate cluster files. docs/clusters.md describes the format.

This module checks keys and types and resolves the sites and the links. :mod:`decentral.topology.networks` builds the graph
from the result, and :mod:`decentral.cost.cluster_description` builds the devices, the faults and the prices.
"""

from __future__ import annotations

import dataclasses
import math
import os
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field
from scipy.sparse.csgraph import csgraph_from_dense, shortest_path

from decentral import files
from decentral.cluster import HARDWARE
from decentral.cluster.devices import WIRE_FRACTION
from decentral.config import schema
from decentral.config.overrides import packaged, read_tables
from decentral.config.schema import Count, Int32, MaybeInfinite, NotNegative, Positive
from decentral.errors import Conflict, InvalidInput, InvalidInputs, attempt, check_choice, shown, suggest
from decentral.topology.graphs import TOPOLOGIES
from decentral.topology.measurements import MOST_SITES, read_bandwidths, read_latencies, warn_if_implausible
from decentral.topology.nodes import require_connected
from decentral.topology.optical_units import link_numbers
from decentral.topology.topohub import topohub_tables

FIBER_KM_PER_S = 200_000.0
"""The speed of light in optical fiber in km/s. It is two thirds of that in vacuum, because the refractive index is about 1.5."""
TAGS = ("read", "measured", "derived", "not checked", "assumed")
"""The tags that describe the origin of a value. Every entry of the table ``sources`` starts with one of them and a colon."""
MOST_WORKERS = 2**20
Workers = Annotated[int, Field(ge=1, le=MOST_WORKERS)]
Table = dict[str, Any]

KEYS: dict[str, Any] = {
    **dict.fromkeys(("file", "name", "description"), str),
    **dict.fromkeys(("graph", "hardware", "sites", "prices", "sources", "parallelism"), Table),
    **dict.fromkeys(("compute", "links", "faults", "model"), Any),
    "optical_units": Table | list[Table],
    **dict.fromkeys(("flops_per_gradient", "latency_factor", "bandwidth_factor"), Positive),
    **dict.fromkeys(("step_sigma", "slow_factor", "speed_sigma", "extra_bytes_per_parameter"), NotNegative),
    **dict.fromkeys(("slow_workers", "server_site"), Int32),
    **dict.fromkeys(("devices", "batch"), Count),
    "workers": Workers,
    "message_bits": Annotated[int, Field(ge=1, le=64)],
    "speeds": tuple[float, ...],
    "server_nic_bytes_per_s": MaybeInfinite,
}
"""The keys of a cluster file, which are also those of ``[cluster]`` in a spec or a cost scenario."""
DEVICE_KEYS: dict[str, Any] = {
    "device": str,
    **dict.fromkeys(("devices_per_worker", "node_size", "compute_units"), Count),
    **dict.fromkeys(("peak_flops_per_s", "memory_bytes", "memory_bytes_per_s", "power_w"), Positive),
    **dict.fromkeys(("scaleup_bytes_per_s", "node_bytes_per_s"), Positive),
    **dict.fromkeys(("peaks", "ceilings"), dict[str, Positive]),
    "efficiency": Annotated[float, Field(gt=0, le=1)],
}
PRICE_KEYS: dict[str, Any] = dict.fromkeys(("device_hour", "traffic_gb"), NotNegative)
_CSV_KEYS: Table = dict.fromkeys(("file", "unit", "column", "source", "target"), str)
_TABLES: dict[str, dict[str, Any]] = {
    "cluster": KEYS,
    "hardware": DEVICE_KEYS,
    "prices": PRICE_KEYS,
    "site": DEVICE_KEYS | {"workers": Workers, "prices": Table},
    "graph": {
        "n": Workers,
        "sites": Annotated[list[str], Field(min_length=2, max_length=MOST_SITES)],
        "coordinates": list[tuple[float, float]],
        "edges": list[tuple[str, str]],
    },
    "latency_s": _CSV_KEYS | {"round_trip": bool},
    "bandwidth_bytes_per_s": _CSV_KEYS,
    "trace": {"file": str, "unit": str, "machines": Count, "start": NotNegative}
    | dict.fromkeys(("end", "time_scale"), Positive),
}
_PATHS = (("links", "latency_s"), ("links", "bandwidth_bytes_per_s"), ("faults", "trace"))
"""The keys whose value may be a path, or a table with the key ``file``."""
KNOWN_CLUSTERS: dict[str, Any] = {entry["name"]: entry for entry in HARDWARE["clusters"]}
"""The data centers of the hardware catalog, which can be named like packaged files."""


@dataclasses.dataclass(frozen=True, eq=False)
class ClusterFile:
    """The validated contents of a cluster file, which is a TOML description of a cluster's machines and network.

    Attributes:
        tables: The file's settings as nested dicts. If the file inherits from another cluster file, the inherited settings are
            included. Paths are relative to the working directory.
        given: The names of the settings that the user wrote, such as ``"links.latency_s"``. Settings that were inherited from a
            built-in cluster are not listed.
        paths: The paths of the user's files that were read.
        sites: The names of the sites (locations of workers). It is empty if the file names none.
        links: The latencies and bandwidths, as a dict of the ``[links]`` section. The key ``kind`` (the type of link model) is
            always set. Values that the file gives as CSV files or as distances have been converted to matrices.
        warnings: The warnings about doubtful latencies or bandwidths. They are only collected here, and the caller must issue
            them.
    """

    tables: Table
    given: tuple[str, ...]
    paths: tuple[str, ...]
    sites: tuple[str, ...]
    links: Table
    warnings: tuple[str, ...]

    @property
    def name(self) -> str:
        """The name of the cluster. It defaults to the file's name without its suffix, or to ``"cluster"`` if there is no file."""
        return self.tables.get("name", "cluster")


def read_cluster_file(
    source: str | os.PathLike | Mapping[str, Any], check: Callable[[Table, list[str]], None] | None = None
) -> ClusterFile:
    """Read and validate the description of a cluster, which is given as a name, a TOML file or a dict.

    Args:
        source: The name of a cluster that comes with the package, the path of a cluster file, or a dict of settings. A dict can
            build on an existing cluster by giving that cluster's name or path under the key ``file``. The other keys then
            override the settings of that cluster.
        check: An optional function ``check(settings, problems)`` for further validation. It appends error messages to the list
            ``problems``, so that all errors are reported together.

    Raises:
        InvalidInputs: The description is invalid. The error message names each invalid setting with the prefix ``cluster.``.
    """
    if not isinstance(source, str | os.PathLike | Mapping):
        raise InvalidInput(
            "cluster", source, "the name or path of a cluster file, or a table of cluster settings"
        )
    problems: list[str] = []
    top = source if isinstance(source, Mapping) else {"file": source}
    merged, given, paths = _with_bases(read_tables(top), ())
    if merged.get("kind") == "uniform":  # A spec adds the only kind that there is.
        del merged["kind"]
    tables = _check_tables(merged, problems)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        resolved = attempt(lambda: _sites_and_links(tables, given), problems, in_cluster)
    if check is not None:
        check(tables | {"links": resolved[1] if resolved else {}}, problems)
    if problems:
        raise InvalidInputs(str(top.get("file", "cluster")), dict.fromkeys(problems))
    paths += [table["file"] for table in _file_tables(tables)]
    messages = tuple(f"cluster.{one.message}" for one in caught)
    sites, links = resolved
    return ClusterFile(tables, tuple(dict.fromkeys(given)), tuple(paths), sites, links, messages)


def in_cluster(key: str) -> str:
    """Add the prefix ``cluster.`` to the name of a setting in a cluster file, so that ``links.km`` becomes ``cluster.links.km``.

    The result is the name that the setting has in a run's configuration. Names that already start with ``cluster``,
    ``parallelism`` or ``topology`` are returned unchanged.
    """
    return key if key.partition(".")[0] in ("cluster", "parallelism", "topology") else f"cluster.{key}"


# -- files ---------------------------------------------------------------------------------------------------------------


def _with_bases(tables: Table, seen: Sequence[str]) -> tuple[Table, list[str], list[str]]:
    """Merge a dict of cluster settings with the settings of the cluster file from which it inherits.

    The dict ``tables`` names that file under its optional key ``file``. The dict's other settings override those of the file. The
    file may in turn inherit from another file. ``seen`` lists the files that are already being loaded, to detect cycles.

    Returns:
        A tuple ``(settings, given, paths)``. ``settings`` is the merged dict. ``given`` lists the names of the settings that the
        user wrote, and ``paths`` lists the user's files that were read. Built-in clusters add nothing to these two lists.
    """
    name = tables.pop("file", None)
    for parent, key in _PATHS:
        if isinstance(table := tables.get(parent), dict) and isinstance(table.get(key), str | os.PathLike):
            table[key] = {"file": os.fspath(table[key]), "is_bare_path": True}
    given = list(_dotted_keys(tables))
    if name is None:
        return tables, given, []
    if not isinstance(name, str | os.PathLike):
        raise InvalidInput("cluster.file", name, "the name or path of a cluster file")
    name, known = os.fspath(name), packaged("topologies")
    if name.startswith("topohub:"):
        return _merge(topohub_tables(name.removeprefix("topohub:")), tables), given, []
    if name in KNOWN_CLUSTERS:
        return _merge(_catalog_tables(KNOWN_CLUSTERS[name]), tables), given, []
    if name in known:
        return _merge(files.read_toml(known[name], "cluster.file"), tables), given, []
    if not os.path.isfile(name):
        allowed = "the path of an existing TOML file, the name of a built-in cluster, or topohub:GROUP/NAME"
        raise InvalidInput("cluster.file", name, allowed, suggest(name, [*known, *KNOWN_CLUSTERS]))
    if os.path.realpath(name) in seen:
        message = f"{name} includes itself through the key 'file', directly or through other files. Remove this cycle."
        raise Conflict("cluster.file", message, name)
    inner, folder = files.read_toml(name, "cluster.file"), os.path.dirname(name)
    if isinstance(inner.get("cluster"), dict):
        message = (
            f"{name} has a section [cluster], which belongs in an experiment spec but not in a cluster file. Move the keys of "
            "that section to the top level of the file."
        )
        raise Conflict("cluster.file", message, name)
    _move_paths(inner, folder)
    base, inherited, paths = _with_bases(inner, [*seen, os.path.realpath(name)])
    base["name"] = inner.get("name", Path(name).stem)
    return _merge(base, tables), inherited + given, [name, *paths]


def _move_paths(tables: Table, folder: str) -> None:
    """Make the relative paths in a cluster file's settings usable from the working directory.

    Each such path in the dict ``tables`` is prefixed, in place, with the ``folder`` that holds the cluster file.
    """
    for parent, key in (*_PATHS, ("compute", "path"), ("model", "name")):
        if isinstance(table := tables.get(parent), dict):
            if key == "name" and not str(table.get(key)).endswith(".json"):
                continue
            table, key = (table[key], "file") if isinstance(table.get(key), dict) else (table, key)
            if isinstance(table.get(key), str):
                table[key] = os.path.join(folder, table[key])
    for key in ("file", "model"):  # These may also be names.
        if isinstance(name := tables.get(key), str) and name.endswith((".toml", ".json")):
            tables[key] = os.path.join(folder, name)


def _file_tables(tables: Table) -> Iterator[Table]:
    for parent, key in _PATHS:
        if isinstance(table := tables.get(parent), dict) and isinstance(table.get(key), dict):
            yield table[key]


def _dotted_keys(table: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for key, value in table.items():
        if isinstance(value, Mapping) and value:
            yield from _dotted_keys(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}"


def _merge(base: Table, changes: Table) -> Table:
    """Merge two nested dicts of cluster settings key by key, so that the values in ``changes`` override those in ``base``.

    There are two exceptions to this rule:

    - If ``changes`` gives a section another ``kind`` (type of model), the section in ``base`` is discarded entirely.
    - If ``changes`` names another ``device``, the specifications of the old device, such as its peak FLOP/s, are discarded.
    """
    if (
        base.get("kind", changes.get("kind")) != changes.get("kind", base.get("kind"))
        or "is_bare_path" in changes
    ):
        return changes
    if changes.get("device", base.get("device")) != base.get("device"):
        base = without_device(base)
    merged = dict(base)
    for key, value in changes.items():
        both = isinstance(value, dict) and isinstance(base.get(key), dict) and key != "model"
        merged[key] = _merge(base[key], value) if both else value
    return merged


def without_device(hardware: Table) -> Table:
    """Return a cluster's ``[hardware]`` settings without the device's name and specifications, such as its peak FLOP/s."""
    kept = ("devices_per_worker", "node_size", "node_bytes_per_s", "efficiency")
    return {key: value for key, value in hardware.items() if key in kept or key not in DEVICE_KEYS}


def _catalog_tables(entry: Mapping[str, Any]) -> Table:
    links: Table = {"kind": "nodes", "node_size": entry["gpus_per_node"]}
    if "measured_Gbps_per_node" in entry:
        links["nic_bytes_per_s"] = entry["measured_Gbps_per_node"] * 1e9 / 8
    elif isinstance(rate := entry["inter_node_Gbps_per_node"], int | float):
        links["nic_bytes_per_s"] = rate * 1e9 / 8 * WIRE_FRACTION
    tag = "read" if entry.get("verified") else "not checked"
    return {
        "name": entry["name"],
        "hardware": {} if entry["device"] == "any" else {"device": entry["device"]},
        "links": links,
        "sources": {"links": f"{tag}: {entry['source']}; {entry['network']}"},
    }


# -- keys and types ------------------------------------------------------------------------------------------------------


@cache
def _table_type(name: str) -> type:
    return schema.table_type(name, more=_TABLES[name])


def _check(key: str, table: Any, name: str, problems: list[str]) -> Table:
    """Validate one section of a cluster file, return a dict of its valid entries, and append errors to the list ``problems``.

    Args:
        key: The name of the section in error messages, such as ``"cluster.hardware"``.
        table: The contents of the section.
        name: The type of the section, such as ``"hardware"``. The dict ``_TABLES`` lists the allowed keys of each type.
        problems: The list of error messages.
    """
    valid: Table = {}
    schema.read(key, table, _table_type(name), lambda read: valid.update(schema.arguments(read)), problems)
    return valid


def _check_tables(merged: Table, problems: list[str]) -> Table:
    # The parts may be objects, or hold infinite values, and are checked by their own classes.
    parts = {key: merged.pop(key) for key in ("compute", "links", "faults") if key in merged}
    tables = _check("cluster", merged, "cluster", problems) | parts
    for key in ("hardware", "prices"):
        tables[key] = _check(f"cluster.{key}", tables.get(key, {}), key, problems)
    tables["sites"] = {
        name: _check(f"cluster.sites.{name}", site, "site", problems)
        for name, site in tables.get("sites", {}).items()
    }
    for name, site in tables["sites"].items():
        site["prices"] = _check(f"cluster.sites.{name}.prices", site.get("prices", {}), "prices", problems)
    tables["graph"] = _check_graph(tables.get("graph", {}), problems)
    tables["sources"] = dict(_sources(tables.get("sources", {}), "", problems))
    for parent, key in _PATHS:
        if isinstance(table := tables.get(parent), dict) and isinstance(table.get(key), dict):
            before, name = len(problems), f"cluster.{parent}.{key}"
            if table[key].pop("is_bare_path", False):  # The name of the key gives the unit.
                units = {"latency_s": {"unit": "s", "round_trip": False}, "trace": {}}
                table[key] = units.get(key, {"unit": "B/s"}) | table[key]
            needed = {"trace": (), "latency_s": ("unit", "round_trip")}.get(key, ("unit",))
            problems += [f"{name}.{one}: missing." for one in ("file", *needed) if one not in table[key]]
            table[key] = _check(name, table[key], key, problems)
            if (
                len(problems) > before
            ):  # The file cannot be read, so nothing that depends on it can be checked.
                tables[parent] = {}
                tables["sites"] = {} if parent == "links" else tables["sites"]
    return tables


def _check_graph(graph: Table, problems: list[str]) -> Table:
    """Validate the ``[graph]`` section of a cluster file, return its valid entries, and append errors to the list ``problems``.

    Arguments that are specific to a graph family, such as ``degree``, are kept unchecked until the graph is built.
    """
    kinds = ["nodes", "sites", *(kind for kind in TOPOLOGIES if kind != "network")]
    kind = graph.get("kind", "sites")
    if attempt(lambda: check_choice("cluster.graph.kind", kind, kinds), problems) is None:
        return {}
    is_named = kind in TOPOLOGIES
    own = {
        key: value
        for key, value in graph.items()
        if key == "kind" or (is_named and key not in _TABLES["graph"])
    }
    common = {key: value for key, value in graph.items() if key not in own}
    return _check("cluster.graph", common, "graph", problems) | own


def _sources(table: Mapping[str, Any], prefix: str, problems: list[str]) -> Iterator[tuple[str, str]]:
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _sources(value, f"{prefix}{key}.", problems)
        elif str(value).partition(":")[0] in TAGS:
            yield prefix + key, str(value)
        else:
            allowed = (
                f"a note of the form 'TAG: where the value comes from', where TAG is one of {', '.join(TAGS)}"
            )
            problems.append(str(InvalidInput(f"cluster.sources.{prefix}{key}", value, allowed)))


# -- sites and links -----------------------------------------------------------------------------------------------------


def _kind_of(links: Table) -> Literal["nodes", "sites", "uniform"]:
    """Infer the type of network from the ``[links]`` section of a cluster file that does not set ``links.kind``.

    Returns:
        ``"nodes"`` if the section has the key ``node_size``, ``"sites"`` if it gives latencies, bandwidths or distances as a list
        or a file, and otherwise ``"uniform"``.
    """
    if "node_size" in links:
        return "nodes"
    tabular = any(
        isinstance(links.get(key), dict | list) for key in ("latency_s", "bandwidth_bytes_per_s", "km")
    )
    return "sites" if tabular else "uniform"


def _sites_and_links(tables: Table, given: Sequence[str]) -> tuple[tuple[str, ...], Table]:
    links, graph = tables.get("links", {}), tables["graph"]
    if not isinstance(links, dict):
        raise InvalidInput("links", links, "a table (dict) of network settings, such as latency_s")
    if (
        not links
        and "devices" in tables
        and not (tables["sites"] or graph or "devices_per_worker" in tables["hardware"])
    ):
        links = {"node_size": tables["devices"]}  # Devices without a network are in one node.
    links = {"kind": _kind_of(links)} | links
    check_choice("links.kind", links["kind"], ("uniform", "nodes", "sites", "table"))
    sites = graph.get("sites")
    if sites is not None and len(set(sites)) < len(sites):
        raise InvalidInput("graph.sites", sites, "a list of site names without duplicates")
    if links["kind"] == "sites":
        sites, links = _between_sites(links, graph, sites, list(tables["sites"]))
        if any(key.startswith(("links.latency_s", "links.bandwidth_bytes_per_s")) for key in given):
            bandwidth = np.broadcast_to(links["bandwidth_bytes_per_s"], links["latency_s"].shape)
            warn_if_implausible(links["latency_s"], bandwidth)
    elif links["kind"] == "table":
        count = len(np.atleast_1d(link_numbers("links.latency_s", links.get("latency_s"))))
        sites = sites or [str(k) for k in range(count)]
        link_numbers("links.latency_s", links["latency_s"], (len(sites), len(sites)))
    sites = tuple(tables["sites"] if sites is None else sites)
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
    return sites, links


def _between_sites(
    links: Table, graph: Table, sites: Sequence[str] | None, described: Sequence[str]
) -> tuple[Sequence[str], Table]:
    """Compute the latency and bandwidth between each pair of a cluster's sites (locations, such as data centers).

    A cluster file can give these values as numbers, matrices or CSV files. It can also give cable lengths instead of latencies.

    Args:
        links: The file's ``[links]`` section. It is modified in place.
        graph: The file's ``[graph]`` section, which lists the edges that the cable lengths belong to.
        sites: The names of the sites, or None to infer them.
        described: The names of the sites that have their own section in the file.

    Returns:
        The names of the sites, and the updated ``links``. Its ``latency_s`` is now a matrix whose entry (i, j) is the latency
        between sites i and j. Its ``bandwidth_bytes_per_s`` is such a matrix or a single number.
    """
    readers = {
        "latency_s": (read_latencies, "same_latency_s"),
        "bandwidth_bytes_per_s": (read_bandwidths, "same_bytes_per_s"),
    }
    for key, (read, within) in readers.items():
        if isinstance(links.get(key), dict):
            sites, values = read(**links[key], sites=sites)
            if (measured := values.diagonal()[values.diagonal() > 0]).size:
                links.setdefault(within, float(np.median(measured)))
            np.fill_diagonal(values, 0.0 if key == "latency_s" else math.inf)
            links[key] = values
    if ("km" in links) == ("latency_s" in links):
        message = (
            "The latencies between sites must be given either directly (latency_s) or as the length of each edge (km), but the "
            f"section [links] has the keys {sorted(links)}. Set exactly one of latency_s and km."
        )
        raise Conflict("links", message, sorted(links))
    if sites is None:
        matrices = [links[key] for key in readers if isinstance(links.get(key), list)]
        count = len(matrices[0]) if matrices else len(described)
        sites = described if count == len(described) else [str(k) for k in range(count)]
    if not 2 <= (n := len(sites)) <= MOST_SITES:
        raise InvalidInput("graph.sites", sites, f"the names of 2 to {MOST_SITES} sites")
    if "km" in links:
        if "edges" not in graph:
            message = "links.km gives a length for each edge, but graph.edges is missing. List the edges as pairs of sites."
            raise Conflict("graph.edges", message)
        pairs, lengths = edge_indices(graph, sites), np.full((n, n), math.inf)
        np.minimum.at(lengths, tuple(pairs.T), link_numbers("links.km", links.pop("km"), (len(pairs),)))
        require_connected("graph.edges", n, pairs, "Add edges that connect all sites.", tuple(sites))
        fiber = csgraph_from_dense(lengths, null_value=math.inf)  # 0 km is a length like any other.
        latency = shortest_path(fiber, method="D", directed=False) / FIBER_KM_PER_S
    else:
        latency = link_numbers("links.latency_s", links["latency_s"], (), (n, n))
        latency = latency if latency.ndim else latency * (1 - np.eye(n))
    if np.any(latency.diagonal()):
        diagonal = latency.diagonal().tolist()
        message = (
            "This matrix gives the latencies between different sites (locations), so its diagonal must be 0, but the diagonal is "
            f"{shown(diagonal)}. Set it to 0, and use links.same_latency_s for the latency between two workers at the same site."
        )
        raise Conflict("links.latency_s", message, diagonal)
    links["latency_s"] = latency
    for key, shape in (("bandwidth_bytes_per_s", (n, n)), ("nic_bytes_per_s", (n,))):
        values = link_numbers(f"links.{key}", links.get(key, math.inf), (), shape)
        links[key] = values if values.ndim else float(values)
    return sites, links


def edge_indices(graph: Table, sites: Sequence[str]) -> np.ndarray:
    """Convert a cluster file's ``graph.edges`` from pairs of site names to pairs of indices in ``sites``, shape ``(edges, 2)``.

    Raises:
        InvalidInput: An edge names an unknown site.
    """
    index = {site: k for k, site in enumerate(sites)}
    names = [name for edge in graph.get("edges", ()) for name in edge]
    for name in names:
        if name not in index:
            raise InvalidInput(
                "graph.edges", name, "a site name that is listed in graph.sites", suggest(name, sites)
            )
    return np.array([index[name] for name in names], np.int64).reshape(-1, 2)
