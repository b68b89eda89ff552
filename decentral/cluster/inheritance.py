"""Merge cluster settings with those of the cluster that their key ``file`` names."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral import files
from decentral.cluster.devices import HARDWARE, WIRE_FRACTION
from decentral.cluster.topohub import topohub_tables
from decentral.config.overrides import packaged
from decentral.errors import Conflict, InvalidInput, suggest

Table = dict[str, Any]
PATH_KEYS = (("links", "latency_s"), ("links", "bandwidth_bytes_per_s"), ("faults", "trace"))
"""The keys whose value may be a path, or a table with the key ``file``."""
KNOWN_CLUSTERS: dict[str, Any] = {entry["name"]: entry for entry in HARDWARE["clusters"]}
"""The data centers of the hardware catalog, which can be named like packaged files."""


def subtable(table: Table, *keys: str) -> Table:
    """Return the entries of a table under those ``keys`` that it has."""
    return {key: table[key] for key in keys if key in table}


def with_bases(tables: Table, seen: Sequence[str]) -> tuple[Table, list[str], list[str]]:
    """Merge a dict of cluster settings with the settings of the cluster file from which it inherits.

    The dict ``tables`` names that file under its optional key ``file``. The dict's other settings override those of the file. The
    file may in turn inherit from another file. ``seen`` lists the files that are already being loaded, to detect cycles.

    Returns:
        A tuple ``(settings, given, paths)``. ``settings`` is the merged dict. ``given`` lists the names of the settings that the
        user wrote, and ``paths`` lists the user's files that were read. Built-in clusters add nothing to these two lists.
    """
    name = tables.pop("file", None)
    for parent, key in PATH_KEYS:
        if isinstance(table := tables.get(parent), dict) and isinstance(table.get(key), str | os.PathLike):
            table[key] = {"file": os.fspath(table[key]), "is_bare_path": True}
    given = list(_dotted_keys(tables))
    if name is None:
        return tables, given, []
    if not isinstance(name, str | os.PathLike):
        raise InvalidInput("cluster.file", name, "the name or path of a cluster file")
    name, known = os.fspath(name), packaged("topologies")
    if name.startswith("topohub:"):
        return merge_tables(topohub_tables(name.removeprefix("topohub:")), tables), given, []
    if name in KNOWN_CLUSTERS:
        return merge_tables(_catalog_tables(KNOWN_CLUSTERS[name]), tables), given, []
    if name in known:
        return merge_tables(files.read_toml(known[name], "cluster.file"), tables), given, []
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
    base, inherited, paths = with_bases(inner, [*seen, os.path.realpath(name)])
    base["name"] = inner.get("name", Path(name).stem)
    return merge_tables(base, tables), inherited + given, [name, *paths]


def _move_paths(tables: Table, folder: str) -> None:
    """Make the relative paths in a cluster file's settings usable from the working directory.

    Each such path in the dict ``tables`` is prefixed, in place, with the ``folder`` that holds the cluster file.
    """
    for parent, key in (*PATH_KEYS, ("compute", "path"), ("model", "name")):
        if isinstance(table := tables.get(parent), dict):
            if key == "name" and not str(table.get(key)).endswith(".json"):
                continue
            table, key = (table[key], "file") if isinstance(table.get(key), dict) else (table, key)
            if isinstance(table.get(key), str):
                table[key] = os.path.join(folder, table[key])
    for key in ("file", "model"):  # These may also be names.
        if isinstance(name := tables.get(key), str) and name.endswith((".toml", ".json")):
            tables[key] = os.path.join(folder, name)


def file_tables(tables: Table) -> Iterator[Table]:
    """Yield the tables that name a file of measurements or outages."""
    for parent, key in PATH_KEYS:
        if isinstance(table := tables.get(parent), dict) and isinstance(table.get(key), dict):
            yield table[key]


def _dotted_keys(table: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for key, value in table.items():
        if isinstance(value, Mapping) and value:
            yield from _dotted_keys(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}"


def merge_tables(base: Table, changes: Table) -> Table:
    """Merge two nested dicts of cluster settings key by key, so that the values in ``changes`` override those in ``base``.

    There are three exceptions to this rule:

    - A key such as ``global_batch`` replaces its alternatives, such as ``batch``.
    - If ``changes`` gives a section another ``kind`` (type of model), the section in ``base`` is discarded entirely.
    - If ``changes`` names another ``device``, the specifications of the old device, such as its peak FLOP/s, are discarded.
    """
    if (
        base.get("kind", changes.get("kind")) != changes.get("kind", base.get("kind"))
        or "is_bare_path" in changes
    ):
        return changes
    if changes.get("device", base.get("device")) != base.get("device"):
        kept = ("devices_per_worker", "node_size", "node_bytes_per_s", "efficiency", "workers", "prices")
        base = subtable(base, *kept, "count", "devices_per_unit", "serves", "latency_s")
    merged = dict(base)
    for alternatives in ({"batch", "global_batch"}, {"count", "devices_per_unit", "serves"}):
        if changes.keys() & alternatives:
            merged = {key: value for key, value in merged.items() if key not in alternatives}
    for key, value in changes.items():
        both = isinstance(value, dict) and isinstance(base.get(key), dict) and key != "model"
        merged[key] = merge_tables(base[key], value) if both else value
    return merged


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
