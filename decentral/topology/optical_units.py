"""Optical units in a topology: nodes that hold no copy of the model and serve the workers they are linked to."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import networkx as nx
import numpy as np

from decentral.errors import InvalidInput, check_integer, check_number, function_of
from decentral.hardware import OpticalDevice, optical_unit

LINK = ("latency_s", "bandwidth_bytes_per_s")


def check_rate(name: str, rate: Any) -> float:
    """Bytes per second as a float: positive, infinity included; otherwise InvalidInput."""
    return math.inf if rate == math.inf else check_number(name, rate, 0, math.inf, above=True)


def link_numbers(name: str, value: Any, *shapes: tuple[int, ...]) -> np.ndarray:
    """Numbers of links as float64: latencies and lengths finite and at least 0, bandwidths above 0.

    Raises:
        InvalidInput: others, none, or none of the ``shapes``, if any are given. The diagonal of a square table may be anything.
    """
    try:
        values = np.array(value)
    except ValueError:  # rows of unequal length
        values = np.empty(0)
    if not values.size or not np.issubdtype(values.dtype, np.number):
        raise InvalidInput(name, value, "numbers")
    if shapes and values.shape not in shapes:
        raise InvalidInput(name, f"shape {values.shape}", f"shape {' or '.join(map(str, shapes))}")
    square = values.ndim == 2 and len(set(values.shape)) == 1
    used = values[~np.eye(len(values), dtype=bool)] if square else values
    for extreme in (used.min(), used.max()) if used.size else ():
        if name.endswith(("latency_s", "km")):
            check_number(name, float(extreme), 0, math.inf)
        else:
            check_rate(name, float(extreme))
    return values.astype(np.float64)


@dataclasses.dataclass(frozen=True)
class OpticalUnitNode:
    """One optical unit, the workers it serves, and the link between it and them.

    The link carries one message at a time each way, first come first served; the unit serves one request at a time.

    Args:
        name: how tables and charts call it.
        device: a name of ``decentral.hardware.OPTICAL_UNITS``, or the beginning of one.
        serves: the workers, each once.
        latency_s: of the link, one way.
        bandwidth_bytes_per_s: of the link, one way; None: that of the unit's own.

    Raises:
        InvalidInput: it serves nobody, or somebody twice; an unknown device; a latency or bandwidth that is none.
    """

    name: str
    device: str
    serves: tuple[int, ...]
    latency_s: float = 0.0
    bandwidth_bytes_per_s: float | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.device, str):
            raise InvalidInput(
                "topology.optical_units.device", self.device, "the name of a known optical unit"
            )
        device, rate = optical_unit(self.device), self.bandwidth_bytes_per_s
        serves = sorted(check_integer("topology.optical_units.serves", worker, 0) for worker in self.serves)
        if not serves or len(set(serves)) < len(serves):
            got = f"{self.name} serves {'a worker twice' if serves else 'nobody'}"
            raise InvalidInput("topology.optical_units", got, "workers that a unit serves, each once")
        checked = {
            "name": str(self.name),
            "device": device.name,
            "serves": tuple(serves),
            "latency_s": check_number("topology.optical_units.latency_s", self.latency_s, 0, math.inf),
            "bandwidth_bytes_per_s": check_rate(
                "topology.optical_units.bandwidth_bytes_per_s",
                device.link_bytes_per_s if rate is None else rate,
            ),
        }
        for field, value in checked.items():
            object.__setattr__(self, field, value)

    @property
    def hardware(self) -> OpticalDevice:
        """The device's numbers."""
        return optical_unit(self.device)

    def as_dict(self) -> dict[str, Any]:
        """Plain data that JSON can hold; ``optical_units_from`` reads it."""
        return dataclasses.asdict(self) | {"serves": list(self.serves)}


def optical_units_from(given: Any, n: int) -> tuple[OpticalUnitNode, ...]:
    """Units of n workers from what a user writes.

    Args:
        given: None; :class:`OpticalUnitNode` objects; a table, or a list of tables, with ``device`` and, each if wanted,
            ``name``, ``latency_s``, ``bandwidth_bytes_per_s`` and one of

            - ``serves``: a list of workers;
            - ``count``: so many units alike, the workers dealt out to them in blocks (1 unless said otherwise);
            - ``workers_per_unit``: as many units as that takes.
        n: workers.

    Raises:
        InvalidInput: as :class:`OpticalUnitNode`; unknown keys; a worker that is not there, or is served by two units; two
            units of one name.
    """
    given = [given] if isinstance(given, Mapping | OpticalUnitNode) else given or ()
    units: list[OpticalUnitNode] = []
    for one in [given] if isinstance(given, str) else given:
        if isinstance(one, OpticalUnitNode):
            units.append(one)
        elif isinstance(one, Mapping):
            table = {key: value for key, value in one.items() if value is not None}
            units += function_of(
                "topology.optical_units", {"optical_units": _several}, "optical_units", table
            )(n, len(units), **table)
        else:
            raise InvalidInput("topology.optical_units", one, "a table with device, count, latency_s, ...")
    if twice := [name for name, times in Counter(unit.name for unit in units).items() if times > 1]:
        raise InvalidInput("topology.optical_units", f"two units called {twice[0]}", "different names")
    server: dict[int, str] = {}
    for name, worker in ((unit.name, worker) for unit in units for worker in unit.serves):
        if worker >= n:
            raise InvalidInput(
                "topology.optical_units", f"{name} serves worker {worker}", f"workers 0 to {n - 1}"
            )
        if (other := server.setdefault(worker, name)) != name:
            got = f"worker {worker} is served by {other} and {name}"
            raise InvalidInput("topology.optical_units", got, "at most one unit for each worker")
    return tuple(units)


def _several(
    n: int,
    first: int,
    /,
    device: str,
    name: str | None = None,
    serves: Sequence[int] | None = None,
    count: int | None = None,
    workers_per_unit: int | None = None,
    latency_s: float = 0.0,
    bandwidth_bytes_per_s: float | None = None,
) -> list[OpticalUnitNode]:
    """The units of one table; their numbers begin with ``first``."""
    if [serves, count, workers_per_unit].count(None) < 2:
        raise InvalidInput("topology.optical_units", "several", "one of serves, count and workers_per_unit")
    if serves is not None:
        if isinstance(serves, str) or not isinstance(serves, Sequence):
            raise InvalidInput("topology.optical_units.serves", serves, "a list of workers")
        blocks = [serves]
    elif workers_per_unit is not None:
        size = check_integer("topology.optical_units.workers_per_unit", workers_per_unit, 1)
        blocks = [range(k, min(k + size, n)) for k in range(0, n, size)]
    else:
        count = check_integer("topology.optical_units.count", 1 if count is None else count, 1)
        if count > n:
            got = f"{count} units for {n} workers"
            raise InvalidInput("topology.optical_units.count", got, "at most one unit for each worker")
        blocks = [part.tolist() for part in np.array_split(np.arange(n), count)]
    if name is None:
        names = [f"unit {first + k}" for k in range(len(blocks))]
    else:
        names = [f"{name} {k}" for k in range(len(blocks))] if len(blocks) > 1 else [name]
    return [
        OpticalUnitNode(name, device, tuple(block), latency_s, bandwidth_bytes_per_s)
        for name, block in zip(names, blocks, strict=True)
    ]


# -- as nodes of a graph -----------------------------------------------------------------------------------------------


def with_units(graph: nx.Graph, units: Sequence[OpticalUnitNode]) -> nx.Graph:
    """A copy of a graph of workers with a node for each unit, which :func:`units_of_graph` takes out again."""
    whole, workers = graph.copy(), list(graph)
    for unit in units:
        whole.add_node(unit.name, optical=unit.device)
        link = {key: getattr(unit, key) for key in LINK}
        whole.add_edges_from((unit.name, workers[worker], link) for worker in unit.serves)
    return whole


def units_of_graph(graph: nx.Graph) -> tuple[nx.Graph, list[OpticalUnitNode]]:
    """``(graph of the workers, units)``: nodes with the attribute ``optical`` are units, and no workers.

    Raises:
        InvalidInput: two units are joined; a unit serves nobody; its edges do not agree on its link.
    """
    devices = nx.get_node_attributes(graph, "optical")
    if not devices:
        return graph, []
    workers, units = graph.copy(), []
    workers.remove_nodes_from(devices)
    number = {node: k for k, node in enumerate(workers)}
    for node, device in devices.items():
        if joined := devices.keys() & graph.adj[node]:
            got = f"an edge between the units {node!r} and {joined.pop()!r}"
            raise InvalidInput("graph", got, "edges from units to workers")
        links = {tuple(edge.get(key) for key in LINK) for *_, edge in graph.edges(node, data=True)}
        if len(links) > 1:
            got = f"{' and '.join(map(str, links))} as {LINK} on edges of {node!r}"
            raise InvalidInput("graph", got, "the same on all edges of a unit: it has one link")
        latency_s, rate = next(iter(links), (None, None))
        serves = tuple(number[worker] for worker in graph.adj[node])
        units.append(OpticalUnitNode(str(node), device, serves, latency_s or 0.0, rate))
    return workers, units
