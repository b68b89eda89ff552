"""Read and validate cluster files. docs/clusters.md describes the format."""

from __future__ import annotations

import dataclasses
import inspect
import math
import os
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from decentral.cluster.cluster import CLUSTERS, Cluster, links_from
from decentral.cluster.compute import ComputeModel, DeviceTime, LogNormal, MeasuredTime
from decentral.cluster.devices import storage
from decentral.cluster.faults import Faults
from decentral.cluster.graph import GraphSpec
from decentral.cluster.hardware import hardware_from
from decentral.cluster.inheritance import PATH_KEYS, Table, file_tables, merge_tables, subtable, with_bases
from decentral.cluster.job import Data, Failures, Job
from decentral.cluster.links import LINKS, LinkModel, NodeLinks, TableLinks
from decentral.cluster.measurements import PLAUSIBLE_BYTES_PER_S, PLAUSIBLE_LATENCY_S
from decentral.cluster.prices import Prices
from decentral.cluster.sites import edge_indices, sites_and_links
from decentral.cluster.spec import MOST_WORKERS, ClusterSpec, Site
from decentral.config.kinds import function_of, made
from decentral.config.overrides import overridden, packaged, read_tables
from decentral.errors import (
    Conflict,
    InvalidInput,
    InvalidInputs,
    attempt,
    check_choice,
    check_integer,
    suggest,
)
from decentral.topology import Topology, named
from decentral.topology.graphs import TOPOLOGIES

TAGS = ("read", "measured", "derived", "not checked", "assumed")
"""The tags that describe the origin of a value. Every entry of the table ``sources`` starts with one of them and a colon."""
STEP_SIGMA = 0.02
"""The default standard deviation of the logarithm of a gradient's time on real devices (assumed)."""
LARGEST_CHECKED = 256
"""The largest graph that is validated when its file is read. Larger graphs are validated on first use."""
Source = str | os.PathLike | Mapping[str, Any]
_SPEEDS = ("speeds", "slow_workers", "slow_factor", "speed_sigma")
_SERVER = ("server_site", "server_nic_bytes_per_s")
_GRAPH = ("kind", "n", "sites", "coordinates", "edges")


def cluster_names() -> dict[str, Path]:
    """Return the path of each packaged cluster file by its name."""
    return packaged("topologies")


def load_cluster(source: Source, *, default_workers: int | None = None, **settings: Any) -> Cluster:
    """Read a cluster file, and return a cluster for simulations. docs/clusters.md describes the format.

    :func:`decentral.simulate` also accepts the name or the path of the file directly.

    Args:
        source: The name of a packaged cluster, the path of a cluster file, or its contents as a dict.
        default_workers: The number of workers if the cluster has no key ``workers``. The default follows from
            the size of the cluster.
        **settings: Keys that override those of the file, such as ``model="7b"`` or ``faults={"loss": 0.01}``.

    Raises:
        InvalidInput: The file does not exist or is invalid.

    Example:
        >>> import decentral
        >>> cluster = decentral.load_cluster("wan_five", flops_per_gradient=1e15)
        >>> cluster.links.n_sites
        5
        >>> round(cluster.compute.mean_s, 2)  # Seconds per gradient on 8 H100 at 40% of their peak.
        0.32
    """
    spec = read_cluster(source, **settings)
    return spec.cluster(spec.workers or default_workers)


def network_graph(n: int, name: str = "jean_zay_a100") -> nx.Graph:
    """Build the communication graph that a cluster file describes.

    In a data center, the workers of a machine are all adjacent, and the machines form a ring.

    Args:
        n: The number of workers.
        name: The name or the path of the cluster file.
    """
    return read_cluster(name).graph(n)


def named_topology(kind: str, **arguments: Any) -> Topology:
    """Create a topology from a graph family, or from a cluster file if ``kind`` is ``"network"``."""
    if kind != "network":
        return named(kind, **arguments)
    rates = {key: arguments.pop(key) for key in ("rate", "rates") if key in arguments}
    graph = function_of("topology", {kind: network_graph}, kind, arguments)(**arguments)
    return Topology.from_graph(graph, kind, **rates)


def read_cluster(source: Source, **settings: Any) -> ClusterSpec:
    """Read and validate the description of a cluster.

    Args:
        source: The name of a packaged cluster, the path of a cluster file, a network of the TopoHub collection
            such as ``"topohub:topozoo/Geant2012"``, or a dict of settings. The key ``file`` of a dict names a
            cluster whose settings the other keys override.
        **settings: Further keys that override those of the source.

    Raises:
        InvalidInputs: The description is invalid. The message lists all its problems.
        MissingExtra: The source is in the TopoHub collection, which is not installed.
    """
    if not isinstance(source, str | os.PathLike | Mapping):
        allowed = "a Cluster, the name or path of a cluster file, or a table of cluster settings"
        raise InvalidInput("cluster", source, allowed)
    top = source if isinstance(source, Mapping) else {"file": source}
    merged, given, paths = with_bases(read_tables(overridden(top, settings)), ())
    check_choice("cluster.kind", merged.pop("kind", "uniform"), CLUSTERS)
    problems: list[str] = []
    spec = _spec(_check_tables(merged, problems), tuple(dict.fromkeys(given)), paths, problems)
    if spec is not None and any(key.startswith("graph.") for key in given):
        n = spec.graph_spec.n or len(spec.sites) or spec.workers or 0
        if 2 <= n <= LARGEST_CHECKED:
            attempt(
                lambda: spec.graph(n), problems, lambda key: f"cluster.{key.replace('topology.', 'graph.')}"
            )
    if spec is None or problems:
        raise InvalidInputs(str(top.get("file", "cluster")), dict.fromkeys(problems))
    return spec


# -- typed parts ---------------------------------------------------------------------------------------------------------


def _spec(tables: Table, given: tuple[str, ...], paths: list[str], problems: list[str]) -> ClusterSpec | None:
    """Convert checked tables to a spec, or append all their errors to ``problems`` and return None."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        resolved = attempt(lambda: sites_and_links(tables, given), problems, in_cluster)
    names, link_table = resolved or (tuple(tables["sites"]), {"kind": "uniform"})
    default_site = _site("", tables, problems)
    sites = tuple(_site(name, tables, problems) for name in names)
    has_hardware = any(site.hardware for site in (default_site, *sites))
    derives_times = has_hardware and ("model" in tables or not _gives_mean_time(tables))
    links = attempt(lambda: _links(link_table, default_site, sites, problems), problems)
    faults = attempt(lambda: _faults(tables.get("faults", {}), problems), problems)
    compute = attempt(lambda: _compute(tables, derives_times), problems)
    base = attempt(lambda: Cluster(**subtable(tables, *_SPEEDS, *_SERVER)), problems)
    job = attempt(lambda: _job(tables, problems), problems, in_cluster)
    if problems:
        return None
    messages = [f"cluster.{warning.message}" for warning in caught]
    if isinstance(link_table, dict):
        messages += _doubtful_links(
            link_table, given, has_hardware or bool(tables["graph"]), "model" in tables
        )
    prices = Prices(**subtable(tables["prices"], "opu_hour", "kg_co2_per_kwh", "pue", "load_power_w"))
    graph = tables["graph"]
    model = tables.get("model")
    named_files = [model.get("name") if isinstance(model, dict) else model, getattr(compute, "path", None)]
    return ClusterSpec(
        dataclasses.replace(
            base, compute=compute, links=links, faults=faults, prices=prices, warnings=tuple(messages)
        ),
        job,
        default_site,
        sites,
        GraphSpec(
            graph.get("kind", "nodes" if getattr(links, "node_size", None) else "sites"),
            edges=edge_indices(graph, names).tolist(),
            arguments={key: value for key, value in graph.items() if key not in _GRAPH},
            **subtable(graph, "n", "coordinates"),
        ),
        derives_times=derives_times,
        outage_trace=tables["faults"].get("trace") if isinstance(tables.get("faults"), dict) else None,
        given=given,
        paths=(
            *paths,
            *(table["file"] for table in file_tables(tables)),
            *(path for path in named_files if path and os.path.exists(path)),
        ),
        **subtable(tables, "name", "description", "sources", "workers", "devices", "optical_units"),
        **subtable(tables, "flops_per_gradient", "latency_factor", "bandwidth_factor"),
    )


def _site(name: str, tables: Table, problems: list[str]) -> Site:
    """Return a site whose own settings override those of the whole cluster."""
    own = tables["sites"].get(name, {})
    settings = merge_tables(tables["hardware"], own)
    key = f"cluster.sites.{name}" if own.keys() - {"workers", "prices"} else "cluster.hardware"
    was_rejected = any(problem.startswith(key) for problem in problems)
    return Site(
        name,
        hardware=None if was_rejected else attempt(lambda: hardware_from(key, settings), problems),
        **subtable(settings, "workers", "devices_per_worker"),
        **subtable(tables["prices"] | own.get("prices", {}), "device_hour", "traffic_gb"),
    )


def _gives_mean_time(tables: Table) -> bool:
    """Return whether the tables state the mean time of a gradient, rather than at most its distribution."""
    compute = tables.get("compute", {})
    is_shape = isinstance(compute, dict) and compute.keys() <= {"kind", "sigma", "shape", "alpha"}
    return "flops_per_gradient" in tables or not is_shape or compute.get("kind") == "measured"


def _compute(tables: Table, derives_times: bool) -> ComputeModel:
    if "compute" in tables and "flops_per_gradient" in tables:
        message = "Both cluster.compute and cluster.flops_per_gradient set the time of a gradient. Remove one of them."
        raise Conflict("cluster.compute", message)
    compute = tables.get("compute", LogNormal(sigma=STEP_SIGMA) if derives_times else 1.0)
    if derives_times and isinstance(compute, dict) and compute.get("kind") in ("gamma", "pareto"):
        compute = {"mean_s": 1.0} | compute
    model = Cluster(compute).compute  # type: ignore[arg-type]
    if derives_times and isinstance(model, DeviceTime | MeasuredTime):
        raise Conflict(
            "cluster.compute", "The model and the hardware determine the time of a gradient. Remove this key."
        )
    return model


def _known_keys(name: str, table: Table, build: Callable, problems: list[str], *more: str) -> Table:
    """Return the entries of a table that ``build`` accepts, and report all the others."""
    keys = [*inspect.signature(build).parameters, "kind", *more]
    problems += [
        f"cluster.{name}.{key}: unknown key. {suggest(key, keys)}" for key in table if key not in keys
    ]
    return subtable(table, *keys)


def _links(
    table: Table | LinkModel, default_site: Site, sites: Sequence[Site], problems: list[str]
) -> LinkModel:
    if isinstance(table, LinkModel):
        return table
    if table["kind"] == "nodes" and "latency_s" in table:
        message = (
            "The cluster consists of nodes, whose links have inter_latency_s and intra_latency_s instead. To "
            'replace a spec\'s whole cluster, use --set \'cluster={file="NAME", model="1b"}\'.'
        )
        raise Conflict("cluster.links.latency_s", message)
    links = links_from(_known_keys("links", table, LINKS.get(table["kind"], TableLinks), problems, "km"))
    if any(site.workers for site in sites):
        counts = [site.workers or 1 for site in sites]
        check_integer("cluster.workers", sum(counts), 1, MOST_WORKERS)
        return links.placed(np.repeat(np.arange(len(sites)), counts).tolist())
    hardware = default_site.hardware
    if (
        hardware
        and isinstance(links, NodeLinks)
        and min(links.port_bytes_per_s, links.intra_bytes_per_s) == math.inf
    ):
        # The devices bring their own interconnect.
        port_bytes_per_s = hardware.port_bytes_per_s * (default_site.devices_per_worker or 1)
        return dataclasses.replace(links, port_bytes_per_s=port_bytes_per_s)
    return links


def _doubtful_links(table: Table, given: Sequence[str], is_real: bool, has_model: bool) -> Iterator[str]:
    """Yield warnings about the settings of links that are probably mistakes."""
    for single, shared, what in (
        ("inter_bytes_per_s", "nic_bytes_per_s", "a node's NICs together"),
        ("intra_bytes_per_s", "port_bytes_per_s", "a worker's port within its node"),
    ):
        if not is_real or single not in table or table.get("node_size") == 1:
            continue
        if shared not in table:
            yield (
                f"cluster.links.{single} limits each link between two workers separately, and nothing limits "
                f"their sum. The rate of {what} is links.{shared}. Set it to inf if there is no such limit."
            )
        elif f"links.{single}" in given and math.inf > table[single] > table[shared]:
            yield f"cluster.links.{single} is not used: links.{shared} is lower."
    for key, value in table.items():
        # A small problem may run on links of any scale, and matrices were checked when they were read.
        if not has_model or (table["kind"] == "sites" and key in ("latency_s", "bandwidth_bytes_per_s")):
            continue
        if key.endswith("latency_s") and np.max(value) > PLAUSIBLE_LATENCY_S[1]:
            yield f"cluster.links.{key}: {np.max(value):.3g} s is implausible. Are these milliseconds?"
        if key.endswith("bytes_per_s") and 0 < np.min(value) < PLAUSIBLE_BYTES_PER_S[0]:
            yield f"cluster.links.{key}: {np.min(value):.3g} bytes/s is implausible. Are these Mb/s or Gb/s?"


def _faults(table: Any, problems: list[str]) -> Faults:
    """Convert the table ``[faults]`` without its file of outages, which depends on the number of workers."""
    if isinstance(table, dict):
        table = _known_keys("faults", table, Faults, problems, "trace")
        if not isinstance(trace := table.pop("trace", {}), dict):
            allowed = "the path of a file of outages, or a table whose key 'file' is that path"
            raise InvalidInput("cluster.faults.trace", trace, allowed)
    return made("cluster.faults", table, {"uniform": Faults}, Faults, "uniform")


def _job(tables: Table, problems: list[str]) -> Job:
    settings = subtable(tables, "batch", "global_batch", "message_bits", "optimizer_bytes", "tokens")
    notes: list[str] = []
    if "model" in tables:
        from decentral.cost.workload.config import read_model  # This imports pydantic.

        settings["model"] = read_model("cluster.model", tables["model"], problems, notes)
    for key, kind in (("failures", Failures), ("data", Data)):
        if tables[key]:
            settings[key] = made(f"cluster.{key}", _with_storage(key, tables[key]), {key: kind}, kind, key)
    return Job(
        parallelism=tuple(tables["parallelism"].items()),
        has_stragglers="compute" in tables,
        notes=tuple(notes),
        **settings,
    )


def _with_storage(key: str, table: Table) -> Table:
    """Replace the name of a storage system in the table ``data`` or ``failures`` by its bandwidth."""
    if "storage" not in table:
        return table
    system = storage(table.pop("storage"), f"cluster.{key}.storage")
    if key == "data":
        rates = {"read_bytes_per_s" if system.shared else "node_read_bytes_per_s": system.read_bytes_per_s}
    else:
        rates = {
            "storage_bytes_per_s" if system.shared else "node_write_bytes_per_s": system.write_bytes_per_s
        }
    if None in rates.values():
        advice = f"Set cluster.{key}.{next(iter(rates))} instead."
        raise InvalidInput(f"cluster.{key}.storage", system.name, "a storage with a known bandwidth", advice)
    return rates | table


def in_cluster(key: str) -> str:
    """Add the prefix ``cluster.`` to the name of a setting in a cluster file, so that ``links.km`` becomes ``cluster.links.km``.

    The result is the name that the setting has in a run's configuration. Names that already start with ``cluster``,
    ``parallelism`` or ``topology`` are returned unchanged.
    """
    return key if key.partition(".")[0] in ("cluster", "parallelism", "topology") else f"cluster.{key}"


# -- keys and types ------------------------------------------------------------------------------------------------------


def _check(key: str, table: Any, name: str, problems: list[str]) -> Table:
    """Return the valid entries of the table ``key`` of the type ``name``, and append its errors to ``problems``."""
    if table == {}:
        return {}
    from decentral.cluster.keys import valid_entries  # A plain run does not wait for pydantic's import.

    return valid_entries(key, table, name, problems)


def _check_tables(merged: Table, problems: list[str]) -> Table:
    # The parts may be objects, or hold infinite values, and are checked by their own classes.
    keys = ("compute", "links", "faults", "optical_units", "model", *_SPEEDS, *_SERVER)
    parts = {key: merged.pop(key) for key in keys if key in merged}
    tables = _check("cluster", merged, "cluster", problems) | parts
    for key in ("hardware", "prices", "parallelism", "failures", "data"):
        tables[key] = _check(f"cluster.{key}", tables.get(key, {}), key, problems)
    tables["sites"] = {
        name: _check(f"cluster.sites.{name}", site, "site", problems)
        for name, site in tables.get("sites", {}).items()
    }
    for name, site in tables["sites"].items():
        site["prices"] = _check(
            f"cluster.sites.{name}.prices", site.get("prices", {}), "site prices", problems
        )
    tables["graph"] = _check_graph(tables.get("graph", {}), problems)
    tables["sources"] = dict(_sources(tables.get("sources", {}), "", problems))
    for parent, key in PATH_KEYS:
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
    kinds = ["nodes", "sites", *TOPOLOGIES]
    kind = graph.get("kind", "sites")
    if attempt(lambda: check_choice("cluster.graph.kind", kind, kinds), problems) is None:
        return {}
    is_named = kind in TOPOLOGIES
    own = {key: value for key, value in graph.items() if key == "kind" or (is_named and key not in _GRAPH)}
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
