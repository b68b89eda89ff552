"""The table ``links.between``, which changes the link between two named sites."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from decentral._internal.config.kinds import as_tuples
from decentral.cluster.links import LinkModel, TableLinks, check_rate
from decentral.cluster.loading.sites import site_indices
from decentral.cluster.quantities import split_unit
from decentral.errors import Conflict, InvalidInput, check_keys, check_number

_NAME = "cluster.links.between"
_LINE_KEYS = {"latency_s": "line_latency_s", "bandwidth_bytes_per_s": "line_bytes_per_s"}
_ALLOWED = (
    'a bandwidth or a latency with its unit, as in between.Paris.Lyon = "10 Gb/s", or a table with '
    "bandwidth_bytes_per_s or latency_s"
)


def with_single_links(
    links: LinkModel, sites: Sequence[str], between: object
) -> tuple[LinkModel, list[str]]:
    """Return the links with new values for both directions of some pairs, and any warnings."""
    messages = []
    for source, target, key, value in _changes(between):
        name = f"{_NAME}.{source}.{target}"
        if not (isinstance(links, TableLinks) and sites):
            raise Conflict(name, "This cluster has no named sites. List them in graph.sites.")
        first, second = site_indices(_NAME, [source, target], sites)
        if first == second:
            raise Conflict(name, "Within a site, set links.same_bytes_per_s or same_latency_s.")
        links = _with_link(name, links, (first, second), key, value)
        nic_rates = np.broadcast_to(links.site_nic_bytes_per_s, len(sites))[[first, second]]
        if key != "latency_s" and min(nic_rates.min(), np.max(links.nic_bytes_per_s)) < value:
            messages.append(f"{name} is faster than a NIC at its ends, which limits each worker.")
    return links, messages


def _changes(between: object) -> Iterator[tuple[str, str, str, float]]:
    """Yield the two sites, the key and the value of each change."""
    if not isinstance(between, Mapping):
        raise InvalidInput(_NAME, between, _ALLOWED)
    for source, targets in between.items():
        if not isinstance(targets, Mapping):
            raise InvalidInput(f"{_NAME}.{source}", targets, _ALLOWED)
        for target, given in targets.items():
            name = f"{_NAME}.{source}.{target}"
            table = given if isinstance(given, Mapping) else _by_unit(name, given)
            check_keys(name, table, list(_LINE_KEYS), list(_LINE_KEYS))
            for key, value in table.items():
                check = check_number if key == "latency_s" else check_rate
                yield str(source), str(target), key, check(f"{name}.{key}", value)


def _by_unit(name: str, text: object) -> dict[str, Any]:
    for key in _LINE_KEYS:
        try:
            return {key: math.prod(split_unit(name, str(text), key.partition("_")[0]))}
        except InvalidInput:
            continue
    raise InvalidInput(name, text, _ALLOWED)


def _with_link(
    name: str, links: TableLinks, ends: tuple[int, int], key: str, value: float
) -> TableLinks:
    """Set a value in the table of pairs, on the physical link, or on both if both limit it."""
    changes = {}
    table = np.asarray(getattr(links, key), np.float64)
    has_table = table.size and np.isfinite(table).any()
    if links.lines:
        is_changed = np.array([set(line) == set(ends) for line in links.lines])
        if not is_changed.any():
            message = "No edge joins these two sites. Name the ends of an edge on their route."
            raise Conflict(name, message)
        of_lines = np.asarray(getattr(links, _LINE_KEYS[key]), np.float64)
        if np.isfinite(of_lines).any() or not has_table:
            changes[_LINE_KEYS[key]] = np.where(is_changed, value, of_lines)
    if has_table or not links.lines:
        changes[key] = np.array(np.broadcast_to(table, (links.n_sites,) * 2))
        changes[key][ends] = changes[key][ends[::-1]] = value
    return dataclasses.replace(
        links, **{field: as_tuples(values.tolist()) for field, values in changes.items()}
    )
