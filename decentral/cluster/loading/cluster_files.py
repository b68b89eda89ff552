"""Read and validate cluster files. docs/clusters.md describes the format.

The helpers append errors to a list ``problems`` and go on, so that one message reports them all.

``attempt`` does this for a function that raises, and then returns None. ``user_keys`` are the
dotted keys that the user wrote, as opposed to those of a built-in cluster.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from decentral._internal import lazy_names
from decentral._internal.config.kinds import build_from_table
from decentral._internal.config.overrides import (
    overridden,
    packaged,
    read_tables,
    with_measured_cluster,
)
from decentral._internal.labeled import is_labeled
from decentral._internal.omitted import omitted
from decentral._internal.values import is_path
from decentral.cluster.cluster import CLUSTERS, Cluster, links_from
from decentral.cluster.columns import collected_notes
from decentral.cluster.compute import (
    ComputeModel,
    DeviceTime,
    LogNormal,
    MeasuredTime,
    kinds_scaled_by_mean,
    shape_keys,
)
from decentral.cluster.faults import Faults
from decentral.cluster.hardware import hardware_from
from decentral.cluster.job import Failures, Job
from decentral.cluster.limits import MOST_WORKERS
from decentral.cluster.links import LINKS, LinkModel, Links, NodeLinks, TableLinks
from decentral.cluster.loading.graph import GraphSpec
from decentral.cluster.loading.graph_attributes import GraphAttributes
from decentral.cluster.loading.graph_files import origin_of
from decentral.cluster.loading.inheritance import (
    PATH_KEYS,
    MergedSettings,
    Table,
    describes_network,
    file_tables,
    merge_tables,
    subtable,
    with_bases,
)
from decentral.cluster.loading.measurements import PLAUSIBLE_BYTES_PER_S, PLAUSIBLE_LATENCY_S
from decentral.cluster.loading.single_links import with_single_links
from decentral.cluster.loading.sites import (
    edge_indices,
    reject_ambiguous_matrices,
    site_indices,
    sites_and_links,
)
from decentral.cluster.loading.spec import ClusterSpec, Site
from decentral.cluster.prices import Prices
from decentral.errors import (
    Conflict,
    InvalidInput,
    InvalidInputs,
    attempt,
    check_choice,
    check_integer,
    collected_warnings,
    suggest,
)
from decentral.topology.graphs import TOPOLOGIES
from decentral.topology.nodes import listed_order

TAGS = ("read", "measured", "derived", "not checked", "assumed")
"""The tags that describe the origin of a value.

Every entry of the table ``sources`` starts with one of them and a colon.
"""
STEP_SIGMA = 0.02
"""The assumed standard deviation of the logarithm of a gradient's time on real devices."""
LARGEST_CHECKED = 256
"""The largest graph that is validated when its file is read.

Larger graphs are validated on first use.
"""
Source = str | os.PathLike | Mapping[str, Any] | nx.Graph
_SPEEDS = ("speeds", "slow_workers", "slow_factor", "speed_sigma")
_SERVER = ("server_site", "server_nic_bytes_per_s")
_GRAPH = ("kind", "n", "sites", "coordinates", "edges", "directed", "workers")
_WITHIN_SITE = {"latency_s": "same_latency_s", "bandwidth_bytes_per_s": "same_bytes_per_s"}
_OF_SITE = ("workers", "speed", "optical_units")
_UNITS_OF_BARE_PATH: dict[str, Table] = {
    "latency_s": {"unit": omitted("s"), "round_trip": omitted(0)},
    "bandwidth_bytes_per_s": {"unit": omitted("B/s")},
    "trace": {},
}
"""The settings that a path alone implies, unless the header of its file states others."""


def cluster_names() -> dict[str, Path]:
    """Return the path of each packaged cluster file by its name."""
    return packaged("topologies")


def load_cluster(source: Source, **settings: Any) -> Cluster:
    """Read a cluster file, whose format :doc:`/clusters` describes.

    :func:`decentral.simulate` also accepts the name or the path of the file directly.

    Args:
        source: A networkx graph, the name of a packaged cluster, the path of a graph or cluster
            file, or a dict of settings.
        **settings: Keys that override those of the file, such as ``model="7b"``
            or ``faults={"loss": 0.01}``.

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
    return spec.cluster(spec.workers)


def read_cluster(source: Source, **settings: Any) -> ClusterSpec:
    """Read and validate the description of a cluster.

    Args:
        source: A networkx graph, a packaged cluster, the path of a graph or cluster file, a network
            of the TopoHub collection such as ``"topohub:topozoo/Geant2012"``, or a dict of
            settings. The key ``file`` of a dict names a cluster whose settings the
            other keys override.
        **settings: Further keys that override those of the source.

    Raises:
        InvalidInputs: The description is invalid. The message lists all its problems.
        MissingExtra: The source is in the TopoHub collection, which is not installed.
    """
    return described_by(merged_settings(source, **settings))


def merged_settings(source: Source, **settings: Any) -> MergedSettings:
    """Read a cluster's settings with all that they inherit, without validating them."""
    if not isinstance(source, str | os.PathLike | Mapping | nx.Graph):
        allowed = (
            "a Cluster, a graph, the name or path of a cluster file, or a table of cluster settings"
        )
        raise InvalidInput("cluster", source, allowed)
    top_table = source if isinstance(source, Mapping) else {"file": source}
    merged = with_bases(
        read_tables(overridden(with_measured_cluster(top_table, settings), settings))
    )
    file = top_table.get("file")
    return merged._replace(label=str(file)) if is_path(file) else merged


def _with_graphs(settings: MergedSettings) -> tuple[Table, list[GraphAttributes]]:
    """Return a copy of the tables with the graphs added, and the graphs' attributes."""
    tables = read_tables(settings.tables)
    if not settings.graphs:
        return tables, []
    sites = tables.get("sites", {})
    sections = [
        tables.get("graph", {}),
        sites,
        *(sites.values() if isinstance(sites, dict) else ()),
    ]
    if not all(isinstance(section, dict) for section in sections):
        return tables, []  # The check of the tables reports them.
    named = {key: tables["graph"].pop(key) for key in subtable(sections[0], "latency", "bandwidth")}
    # These keys are about the nodes and edges even of a graph that has no attributes.
    needs_sites = not {"links.line_bytes_per_s", "graph.workers"}.isdisjoint(settings.user_keys)
    needs_sites |= any(key.startswith("links.between.") for key in settings.user_keys)
    needs_sites |= isinstance(tables.get("server_site"), str)
    attributes = []
    for position, graph in enumerate(settings.graphs):
        attributes.append(GraphAttributes(graph, named, settings.tables.get("links", {})))
        attributes[-1].require_units()
        reject_ambiguous_matrices(settings.tables, listed_order(graph))
        names_nodes = bool(sites) and sites.keys() <= set(map(str, graph))
        is_needed = (needs_sites or names_nodes) and not describes_network(tables)
        is_cluster = position == 0 and settings.graph is not None
        if is_cluster or is_needed:
            tables = attributes[-1].added_to(tables)
        else:
            tables = attributes[-1].added_as_topology(tables)
    return tables, attributes


def described_by(settings: MergedSettings) -> ClusterSpec:
    """Convert a cluster's graphs to tables, and validate and resolve all its tables."""
    tables, graphs = _with_graphs(settings)
    links = tables.get("links")
    between = links.pop("between", None) if isinstance(links, dict) else None
    check_choice("cluster.kind", tables.pop("kind", "uniform"), CLUSTERS)
    problems: list[str] = []
    tables = _check_tables(tables, problems)
    measured_source = tables["calibration"].pop("cluster", None)
    spec = _spec(tables, settings, graphs, problems)
    if spec is not None and any(key.startswith("graph.") for key in settings.user_keys):
        _try_graph(spec, problems)
    if spec is None or problems:
        # The sites of a graph are its nodes, so their errors name its file.
        origin = "".join(f" (See {origin_of(graph)}.)" for graph in settings.graphs[:1])
        problems = [
            problem + origin if problem.startswith("cluster.sites.") else problem
            for problem in problems
        ]
        raise InvalidInputs(settings.label, dict.fromkeys(problems))
    for graph in graphs:
        graph.check_links(spec.base.links)
    if between is not None and spec.sites and type(spec.base.links) is Links:
        return described_by(_with_table_of_sites(spec))
    if between is not None:
        names = [site.name for site in spec.sites]
        changed, messages = with_single_links(spec.base.links, names, between)
        warnings = (*spec.base.warnings, *messages)
        base = dataclasses.replace(spec.base, links=changed, warnings=warnings)
        spec = dataclasses.replace(spec, base=base)
    if not (spec.job.calibration and spec.derives_times):
        return spec
    measured = (
        spec
        if measured_source is None
        else described_by(merged_settings(measured_source)._replace(topology=settings.topology))
    )
    measured_step = spec.measured_step(measured if measured.has_hardware else spec)
    return dataclasses.replace(spec, job=dataclasses.replace(spec.job, measured_step=measured_step))


def _with_table_of_sites(spec: ClusterSpec) -> MergedSettings:
    """Return the settings of uniform links as a table of sites, in which one link can differ."""
    if len(spec.placement) > len(set(spec.placement)):
        message = (
            "These links are the same between all workers, also within a site. To describe links "
            'between sites, set cluster.links.kind = "sites" for both sides of a comparison.'
        )
        raise Conflict("cluster.links.between", message)
    tables = spec.settings.tables
    links = tables["links"] | {"kind": "sites"}
    for key, within_site in _WITHIN_SITE.items():
        if key in links:
            links[within_site] = links[key]
    return spec.settings._replace(tables=tables | {"links": links})


def _try_graph(spec: ClusterSpec, problems: list[str]) -> None:
    """Build a small graph once, so that its errors are reported with those of the file."""
    n = len(spec.placement) or spec.graph_spec.n or len(spec.sites) or spec.workers or 0
    if 2 <= n <= LARGEST_CHECKED:
        attempt(
            lambda: spec.graph(n),
            problems,
            lambda key: f"cluster.{key.replace('topology.', 'graph.')}",
        )


# -- typed parts -----------------------------------------------------------------------------------


def _spec(
    tables: Table, settings: MergedSettings, graphs: Sequence[GraphAttributes], problems: list[str]
) -> ClusterSpec | None:
    """Convert checked tables to a spec, or return None if there are problems."""
    # One key stands for the devices of all nodes, so that a run that does not use
    # them says so once.
    node_keys = {
        f"sites.*.{key}" for graph in graphs for site in graph.sites.values() for key in site
    }
    user_keys = tuple(dict.fromkeys([*settings.user_keys, *sorted(node_keys)]))
    # Warnings about the links are stored in the cluster. in_cluster prefixes an error's key
    # with "cluster.".
    with collected_warnings() as caught, collected_notes() as notes:
        resolved = attempt(lambda: sites_and_links(tables, user_keys), problems, in_cluster)
    # After an error, placeholder links let the remaining checks run.
    site_names, link_table = resolved or (tuple(tables["sites"]), {"kind": "uniform"})
    # The unnamed site has the hardware and prices of the whole cluster, without any
    # site's overrides.
    default_site = _site("", tables, problems)
    sites = tuple(_site(name, tables, problems) for name in site_names)
    has_hardware = any(site.hardware for site in (default_site, *sites))
    # Whether the time of a gradient follows from the hardware and a model, instead of being stated.
    derives_times = has_hardware and ("model" in tables or not _gives_mean_time(tables))

    placement = ()
    if resolved and sites:
        placement = (
            attempt(lambda: _placement(link_table, sites, tables["sites"]), problems, in_cluster)
            or ()
        )
    if isinstance(tables.get("server_site"), str):
        server = attempt(
            lambda: site_indices("cluster.server_site", [tables["server_site"]], site_names),
            problems,
        )
        tables["server_site"] = server[0] if server else 0
    links = attempt(lambda: _links(link_table, default_site, placement, problems), problems)
    faults = attempt(lambda: _faults(tables.get("faults", {}), problems), problems)
    sites_of_workers = [site_names[k] for k in placement] or site_names
    compute = attempt(lambda: _compute_of_sites(tables, derives_times, sites_of_workers), problems)
    base_cluster = attempt(lambda: Cluster(**subtable(tables, *_SPEEDS, *_SERVER)), problems)
    job = attempt(lambda: _job(tables, problems), problems, in_cluster)
    if problems:
        return None

    warning_messages = [f"cluster.{warning}" for warning in caught]
    warning_messages += dict.fromkeys(message for graph in graphs for message in graph.warnings())
    if isinstance(link_table, dict):
        if has_hardware or tables["graph"]:
            warning_messages += _doubtful_rate_limits(link_table, user_keys)
        if "model" in tables:  # A small problem may run on links of any scale.
            warning_messages += _doubtful_units(link_table)
    prices = Prices(
        **subtable(tables["prices"], "opu_hour", "kg_co2_per_kwh", "pue", "load_power_w")
    )
    base_cluster = dataclasses.replace(
        base_cluster,
        compute=compute,
        links=links,
        faults=faults,
        prices=prices,
        warnings=tuple(warning_messages),
        notes=(*notes, *getattr(compute, "notes", ())),
    )
    return ClusterSpec(
        base_cluster,
        job,
        default_site,
        sites,
        _graph_spec(tables["graph"], site_names, links),
        settings,
        placement,
        derives_times=derives_times,
        outage_trace=tables["faults"].get("trace")
        if isinstance(tables.get("faults"), dict)
        else None,
        given=user_keys,
        paths=(*settings.user_paths, *_data_paths(tables, compute)),
        **subtable(tables, "name", "description", "sources", "workers", "devices", "optical_units"),
        **subtable(tables, "flops_per_gradient", "latency_factor", "bandwidth_factor"),
    )


def _compute_of_sites(tables: Table, derives_times: bool, sites: Sequence[str]) -> ComputeModel:
    """Give each worker the times of its site, if a log of compute times names every site."""
    compute = tables.get("compute")
    if isinstance(compute, dict) and "path" in compute and not all(map(str.isdecimal, sites)):
        with contextlib.suppress(InvalidInput):  # Without the names, any real fault shows again.
            return _compute(tables | {"compute": {"names": list(sites)} | compute}, derives_times)
    return _compute(tables, derives_times)


def _graph_spec(graph: Table, site_names: Sequence[str], links: LinkModel) -> GraphSpec:
    default_kind = "nodes" if isinstance(links, NodeLinks) and links.node_size else "sites"
    return GraphSpec(
        graph.get("kind", default_kind),
        edges=edge_indices(graph, site_names).tolist(),
        arguments={key: value for key, value in graph.items() if key not in _GRAPH},
        **subtable(graph, "n", "coordinates", "directed"),
    )


def _data_paths(tables: Table, compute: ComputeModel) -> list[str]:
    """List the files of measurements, outages, model dimensions and recorded times."""
    paths = [table["file"] for table in file_tables(tables)]
    model = tables.get("model")
    model_name = model.get("name") if isinstance(model, dict) else model
    candidates = (model_name, getattr(compute, "path", None))
    names = [os.fspath(name) for name in candidates if is_path(name)]
    return paths + list(filter(os.path.exists, names))


def _site(name: str, tables: Table, problems: list[str]) -> Site:
    """Return a site whose own settings override those of the whole cluster."""
    overrides = tables["sites"].get(name, {})
    settings = merge_tables(tables["hardware"], overrides)
    key = (
        f"cluster.sites.{name}" if overrides.keys() - {*_OF_SITE, "prices"} else "cluster.hardware"
    )
    was_rejected = any(problem.startswith(key) for problem in problems)
    device = tables["hardware"].get("device")
    # Tables such as ``peaks`` are merged, so a site replaces them only with its device.
    replaced_keys = frozenset(
        setting
        for setting, value in tables["hardware"].items()
        if setting not in settings or (settings[setting] != value and not isinstance(value, dict))
    )
    return Site(
        name,
        has_own_device=overrides.get("device", device) != device,
        replaced_keys=replaced_keys,
        hardware=None if was_rejected else attempt(lambda: hardware_from(key, settings), problems),
        **subtable(tables["graph"], "workers")
        | subtable(settings, *_OF_SITE, "devices_per_worker"),
        **subtable(tables["prices"] | overrides.get("prices", {}), "device_hour", "traffic_gb"),
    )


def _placement(
    links: Table | LinkModel, sites: Sequence[Site], described: Table
) -> tuple[int, ...]:
    """Return each worker's site, from ``links.placement`` or the sites' numbers of workers."""
    listed = links.get("placement") if isinstance(links, dict) else None
    if isinstance(listed, list):
        placement = site_indices("links.placement", listed, [site.name for site in sites])
        for site, count in zip(sites, np.bincount(placement, minlength=len(sites)), strict=True):
            if described.get(site.name, {}).get("workers", count) != count:
                message = (
                    f"This list puts {count} workers at {site.name}, which has {site.workers}. "
                    "Remove one of the two."
                )
                raise Conflict("links.placement", message)
        return tuple(placement)
    if listed is not None or all(site.workers is None for site in sites):
        return ()
    counts = [1 if site.workers is None else site.workers for site in sites]
    check_integer("cluster.workers", sum(counts), 1, MOST_WORKERS)
    return tuple(np.repeat(np.arange(len(sites)), counts).tolist())


def _gives_mean_time(tables: Table) -> bool:
    """Return whether the tables state the mean time of a gradient."""
    compute = tables.get("compute", {})
    is_shape = isinstance(compute, dict) and compute.keys() <= {"kind", *shape_keys()}
    return "flops_per_gradient" in tables or not is_shape or compute.get("kind") == "measured"


def _compute(tables: Table, derives_times: bool) -> ComputeModel:
    if "compute" in tables and "flops_per_gradient" in tables:
        message = (
            "Both cluster.compute and cluster.flops_per_gradient set the time of a gradient. "
            "Remove one of them."
        )
        raise Conflict("cluster.compute", message)
    compute = tables.get("compute", LogNormal(sigma=STEP_SIGMA) if derives_times else 1.0)
    if (
        derives_times
        and isinstance(compute, dict)
        and compute.get("kind") in kinds_scaled_by_mean()
    ):
        compute = {"mean_s": 1.0} | compute
    model = Cluster(compute).compute  # type: ignore[arg-type]
    if derives_times and isinstance(model, DeviceTime | MeasuredTime):
        raise Conflict(
            "cluster.compute",
            "The model and the hardware determine the time of a gradient. Remove this key.",
        )
    return model


def _known_keys(name: str, table: Table, build: Callable, problems: list[str], *more: str) -> Table:
    """Return the entries of a table that ``build`` accepts, and report all the others."""
    keys = [*inspect.signature(build).parameters, "kind", *more]
    problems += [
        f"cluster.{name}.{key}: unknown key. {suggest(key, keys)}"
        for key in table
        if key not in keys
    ]
    return subtable(table, *keys)


def _links(
    table: Table | LinkModel, default_site: Site, placement: tuple[int, ...], problems: list[str]
) -> LinkModel:
    """Build the link model, with the workers' sites and the bandwidth within a node."""
    if isinstance(table, LinkModel):
        return table
    if table["kind"] == "nodes" and "latency_s" in table:
        message = (
            "The cluster consists of nodes, whose links have inter_latency_s and intra_latency_s "
            "instead. To replace a spec's whole cluster, use --set "
            '\'cluster={file="NAME", model="1b"}\'.'
        )
        raise Conflict("cluster.links.latency_s", message)
    if placement:
        table = table | {"placement": placement}
        if table["kind"] == "uniform":
            del table["placement"]
    link_class = LINKS.get(table["kind"], TableLinks)
    # Report and drop the keys that the class does not take. The format also allows
    # distances, as "km".
    valid_settings = _known_keys("links", table, link_class, problems, "km", "between")
    links = links_from(valid_settings)
    hardware = default_site.hardware
    if (
        hardware
        and isinstance(links, NodeLinks)
        and min(links.port_bytes_per_s, links.intra_bytes_per_s) == math.inf
    ):
        # No bandwidth within a node is given, so each worker gets that of its devices'
        # interconnect ports.
        rank_devices = (default_site.devices_per_worker or 1) if links.node_size is None else 1
        return dataclasses.replace(links, port_bytes_per_s=hardware.port_bytes_per_s * rank_devices)
    return links


def _doubtful_rate_limits(table: Table, user_keys: Sequence[str]) -> Iterator[str]:
    """Warn of a rate per link that was probably meant as the rate of a NIC or a port."""
    for link_key, shared_key, resource in (
        ("inter_bytes_per_s", "nic_bytes_per_s", "a node's NICs together"),
        ("intra_bytes_per_s", "port_bytes_per_s", "a worker's port within its node"),
    ):
        if link_key not in table or table.get("node_size") == 1:
            continue
        if shared_key not in table:
            yield (
                f"cluster.links.{link_key} limits each link between two workers separately, and "
                f"nothing limits their sum. The rate of {resource} is links.{shared_key}. Set it "
                "to inf if there is no such limit."
            )
        elif f"links.{link_key}" in user_keys and math.inf > table[link_key] > table[shared_key]:
            yield f"cluster.links.{link_key} is not used: links.{shared_key} is lower."


def _doubtful_units(table: Table) -> Iterator[str]:
    """Warn of latencies and bandwidths that are probably in the wrong unit."""
    for key, value in table.items():
        if table["kind"] == "sites" and key in ("latency_s", "bandwidth_bytes_per_s"):
            continue  # Matrices were checked when they were read.
        if key.endswith("latency_s") and np.max(value) > PLAUSIBLE_LATENCY_S[1]:
            yield (
                f"cluster.links.{key.removeprefix('line_')}: {np.max(value):.3g} s is implausible. "
                "Are these milliseconds?"
            )
        if key.endswith("bytes_per_s") and 0 < np.min(value) < PLAUSIBLE_BYTES_PER_S[0]:
            yield (
                f"cluster.links.{key}: {np.min(value):.3g} bytes/s is implausible. Are "
                "these Mb/s or Gb/s?"
            )


def _faults(table: Table | Faults, problems: list[str]) -> Faults:
    """Convert ``[faults]`` without its file of outages, which needs the number of workers."""
    if isinstance(table, dict):
        table = _known_keys("faults", table, Faults, problems, "trace")
        trace = table.pop("trace", {})
        if not isinstance(trace, dict):
            allowed = "the path of a file of outages, or a table whose key 'file' is that path"
            raise InvalidInput("cluster.faults.trace", trace, allowed)
    return build_from_table("cluster.faults", table, {"uniform": Faults}, Faults, "uniform")


def _job(tables: Table, problems: list[str]) -> Job:
    settings = subtable(
        tables, "batch", "global_batch", "message_bits", "optimizer_bytes", "tokens"
    )
    notes: list[str] = []
    if "model" in tables:
        settings["model"] = lazy_names.read_model("cluster.model", tables["model"], problems, notes)
    if tables["failures"]:
        kinds = {"failures": Failures}
        settings["failures"] = build_from_table(
            "cluster.failures", tables["failures"], kinds, Failures, "failures"
        )
    return Job(
        parallelism=tuple(tables["parallelism"].items()),
        calibration=tuple(tables["calibration"].items()),
        has_stragglers="compute" in tables,
        notes=tuple(notes),
        **settings,
    )


def in_cluster(key: str) -> str:
    """Return the name that a key of a cluster file has in a spec, such as ``cluster.links.km``."""
    return (
        key if key.partition(".")[0] in ("cluster", "parallelism", "topology") else f"cluster.{key}"
    )


# -- keys and types --------------------------------------------------------------------------------


def _check(key: str, table: object, problems: list[str], *, schema: str) -> Table:
    """Return the valid entries of the table ``key``, whose type is called ``schema``."""
    if table == {}:
        return {}
    # A plain run does not wait for pydantic's import.
    from decentral.cluster.loading.keys import valid_entries

    return valid_entries(key, table, schema, problems)


def _check_tables(merged: Table, problems: list[str]) -> Table:
    """Return the entries whose keys and types are valid, with empty tables for missing ones."""
    # These entries may be objects, or hold infinite values, and are checked later by
    # their own classes.
    unchecked_keys = ("compute", "links", "faults", "optical_units", "model", *_SPEEDS, *_SERVER)
    unchecked = {key: merged.pop(key) for key in unchecked_keys if key in merged}
    if isinstance(merged.get("graph"), dict):  # It may list many edges, and has its own check.
        unchecked["graph"] = merged.pop("graph")
    tables = _check("cluster", merged, problems, schema="cluster") | unchecked
    for key in ("hardware", "prices", "parallelism", "calibration", "failures"):
        tables[key] = _check(f"cluster.{key}", tables.get(key, {}), problems, schema=key)
    tables["sites"] = {
        name: _check(f"cluster.sites.{name}", site, problems, schema="site")
        for name, site in tables.get("sites", {}).items()
    }
    for name, site in tables["sites"].items():
        site["prices"] = _check(
            f"cluster.sites.{name}.prices", site.get("prices", {}), problems, schema="site prices"
        )
    tables["graph"] = _check_graph(tables.get("graph", {}), problems)
    tables["sources"] = dict(_sources(tables.get("sources", {}), "", problems))
    _check_file_tables(tables, problems)
    return tables


def _check_file_tables(tables: Table, problems: list[str]) -> None:
    """Check the tables that name a data file, in place, and drop what depends on invalid ones.

    An example is ``links.latency_s = {file = "ping.csv", unit = "ms", round_trip = true}``.
    """
    for section_name, key in PATH_KEYS:
        section = tables.get(section_name)
        if not isinstance(section, dict) or not isinstance(section.get(key), dict):
            continue
        if section_name == "links" and is_labeled(section[key]):
            continue
        name = f"cluster.{section_name}.{key}"
        n_earlier_problems = len(problems)
        defaults = _UNITS_OF_BARE_PATH[key] if section[key].pop("is_bare_path", False) else {}
        if "file" not in section[key]:
            problems.append(f"{name}.file: missing.")
        section[key] = defaults | _check(name, section[key], problems, schema=key)
        if len(problems) > n_earlier_problems:
            # Keep the file from being read. A file of links also names the sites, so
            # they go with it.
            tables[section_name] = {}
            if section_name == "links":
                tables["sites"] = {}


def _check_graph(graph: Table, problems: list[str]) -> Table:
    """Return the valid entries of ``[graph]``.

    A family's arguments are checked when it is built.
    """
    kinds = ["nodes", "sites", *TOPOLOGIES]
    kind = graph.get("kind", "sites")
    if attempt(lambda: check_choice("cluster.graph.kind", kind, kinds), problems) is None:
        return {}
    is_family = kind in TOPOLOGIES
    family_settings = {
        key: value
        for key, value in graph.items()
        if key == "kind" or (is_family and key not in _GRAPH)
    }
    common = {key: value for key, value in graph.items() if key not in family_settings}
    return _check("cluster.graph", common, problems, schema="graph") | family_settings


def _sources(
    table: Mapping[str, Any], prefix: str, problems: list[str]
) -> Iterator[tuple[str, str]]:
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _sources(value, f"{prefix}{key}.", problems)
        elif str(value).partition(":")[0] in TAGS:
            yield prefix + key, str(value)
        else:
            allowed = (
                "a note of the form 'TAG: where the value comes from', where TAG is one "
                f"of {', '.join(TAGS)}"
            )
            problems.append(str(InvalidInput(f"cluster.sources.{prefix}{key}", value, allowed)))
