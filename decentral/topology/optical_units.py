"""Optical processing units (OPUs) in a topology. An OPU is a node that serves workers and holds no copy of the model."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import networkx as nx
import numpy as np

from decentral.cluster import OpticalDevice, optical_unit
from decentral.config.kinds import function_of
from decentral.errors import Conflict, InvalidInput, check_integer, check_number

LINK = ("latency_s", "bandwidth_bytes_per_s")


def check_rate(name: str, rate: Any) -> float:
    """Check that a bandwidth in bytes per second is positive, and return it as a float. Infinity is allowed.

    Raises:
        InvalidInput: ``rate`` is not a positive number. The error refers to the setting ``name``.
    """
    return math.inf if rate == math.inf else check_number(name, rate, 0, math.inf, above=True)


def link_numbers(name: str, value: Any, *shapes: tuple[int, ...]) -> np.ndarray:
    """Validate the latencies, lengths or bandwidths of links, and return them as a float64 array.

    Latencies and lengths must be finite and at least 0. Bandwidths must be positive. The diagonal of a square table is not
    checked.

    Args:
        name: The name of the setting. A name that ends with ``latency_s`` or ``km`` marks latencies or lengths. Any other name
            marks bandwidths.
        value: A number, or a list or table of numbers.
        *shapes: The allowed shapes. If none is given, any shape is allowed.

    Raises:
        InvalidInput: The value is empty, not numeric or out of range, or its shape is not allowed.
    """
    try:
        values = np.array(value)
    except ValueError:  # The rows have unequal lengths.
        values = np.empty(0)
    if not values.size or not np.issubdtype(values.dtype, np.number):
        raise InvalidInput(name, value, "a number, or a list or rectangular table of numbers")
    if shapes and values.shape not in shapes:
        expected = " or ".join(f"shape {shape}" if shape else "a single number" for shape in shapes)
        raise Conflict(name, f"The value has shape {values.shape}. Expected {expected}.", value)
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
    """An optical processing unit (OPU) in a topology, with the workers that it serves and its link to them.

    The link carries one message at a time in each direction, in order of arrival. The OPU processes one request at a time.

    Args:
        name: The name shown in tables and charts.
        device: A key of ``decentral.cluster.OPTICAL_UNITS``, or a prefix that matches only one key.
        serves: The indices of the workers that use this OPU, without duplicates.
        latency_s: The one-way latency of the link in seconds.
        bandwidth_bytes_per_s: The bandwidth of the link in each direction. The default is that of the device's own interface.

    Raises:
        InvalidInput: ``serves`` is empty or has duplicates, the device is unknown, or the latency or bandwidth is out of range.
    """

    name: str
    device: str
    serves: tuple[int, ...]
    latency_s: float = 0.0
    bandwidth_bytes_per_s: float | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.device, str):
            raise InvalidInput(
                "topology.optical_units.device",
                self.device,
                "a string that names an optical processing unit in decentral.cluster.OPTICAL_UNITS",
            )
        device, rate = optical_unit(self.device), self.bandwidth_bytes_per_s
        serves = sorted(check_integer("topology.optical_units.serves", worker, 0) for worker in self.serves)
        if not serves or len(set(serves)) < len(serves):
            message = (
                f"The optical processing unit '{self.name}' {'lists a worker twice' if serves else 'serves no worker'}. List at "
                "least one worker in its setting 'serves', without duplicates."
            )
            raise Conflict("topology.optical_units", message, self.serves)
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
        """The specifications of this optical processing unit, from the entry for its ``device`` in the hardware catalog."""
        return optical_unit(self.device)

    def as_dict(self) -> dict[str, Any]:
        """Return the settings of this optical processing unit as a JSON-serializable dict.

        :func:`optical_units_from` can recreate the object from this dict.
        """
        return dataclasses.asdict(self) | {"serves": list(self.serves)}


def optical_units_from(given: Any, n: int) -> tuple[OpticalUnitNode, ...]:
    """Create the optical processing units (OPUs) of a topology from a description of their devices and the workers they serve.

    A dict describes one OPU or several identical ones. It must have the key ``device``, which is a name in the hardware catalog.
    It may also have the keys ``name``, ``latency_s`` and ``bandwidth_bytes_per_s`` of :class:`OpticalUnitNode`.

    By default, a dict creates one OPU that serves all workers. To change this, add one of the following keys:

    - ``serves`` creates one OPU that serves the listed workers.
    - ``count`` creates this many OPUs. Each serves a block of consecutive workers.
    - ``workers_per_unit`` creates one OPU for each block of this many consecutive workers.

    Args:
        given: The description of the OPUs. It is a dict as above, an :class:`OpticalUnitNode`, or a list of these. None means
            that there are no OPUs.
        n: The number of workers.

    Raises:
        InvalidInput: A key is unknown or has an invalid value, a worker does not exist or is served by two OPUs, or two OPUs have
            the same name.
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
            raise InvalidInput(
                "topology.optical_units",
                one,
                "an OpticalUnitNode, or a table (dict) with the key device and optional keys such as count and latency_s",
            )
    if twice := [name for name, times in Counter(unit.name for unit in units).items() if times > 1]:
        raise Conflict(
            "topology.optical_units",
            f"Two optical processing units have the name '{twice[0]}'. Give them different names.",
        )
    server: dict[int, str] = {}
    for name, worker in ((unit.name, worker) for unit in units for worker in unit.serves):
        if worker >= n:
            message = (
                f"The optical processing unit '{name}' serves worker {worker}, but there are only workers 0 to {n - 1}. Correct "
                "the list of workers in its setting 'serves'."
            )
            raise Conflict("topology.optical_units", message)
        if (other := server.setdefault(worker, name)) != name:
            message = (
                f"The optical processing units '{other}' and '{name}' both serve worker {worker}. Assign each worker to at most "
                "one of them."
            )
            raise Conflict("topology.optical_units", message)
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
    """Create the optical processing units (OPUs) that one entry of the setting ``topology.optical_units`` describes.

    An entry describes one or more identical OPUs, and assigns the ``n`` workers to them in one of three ways:

    * ``serves`` lists the workers of a single OPU.
    * ``count`` divides the workers evenly among that many OPUs. The default is one OPU for all workers.
    * ``workers_per_unit`` gives each block of that many workers its own OPU.

    If the entry has no ``name``, the OPUs are numbered starting at ``first``, as in ``"unit 3"``.
    """
    if [serves, count, workers_per_unit].count(None) < 2:
        message = (
            "An entry sets more than one of the keys serves, count and workers_per_unit, which are alternative ways to assign "
            "workers to optical processing units. Keep only one of these keys."
        )
        raise Conflict("topology.optical_units", message)
    if serves is not None:
        if isinstance(serves, str) or not isinstance(serves, Sequence):
            raise InvalidInput("topology.optical_units.serves", serves, "a list of worker indices")
        blocks = [serves]
    elif workers_per_unit is not None:
        size = check_integer("topology.optical_units.workers_per_unit", workers_per_unit, 1)
        blocks = [range(k, min(k + size, n)) for k in range(0, n, size)]
    else:
        count = check_integer("topology.optical_units.count", 1 if count is None else count, 1)
        if count > n:
            raise InvalidInput("topology.optical_units.count", count, f"at most {n}, the number of workers")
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
    """Return a copy of a graph of workers with an added node for each optical processing unit, joined to the workers it serves.

    :func:`units_of_graph` is the inverse.
    """
    whole, workers = graph.copy(), list(graph)
    for unit in units:
        whole.add_node(unit.name, optical=unit.device)
        link = {key: getattr(unit, key) for key in LINK}
        whole.add_edges_from((unit.name, workers[worker], link) for worker in unit.serves)
    return whole


def units_of_graph(graph: nx.Graph) -> tuple[nx.Graph, list[OpticalUnitNode]]:
    """Split a graph into the subgraph of its workers and a list of its optical processing units (OPUs).

    The OPUs are the nodes that have the attribute ``optical``.

    Raises:
        InvalidInput: Two OPUs are adjacent, an OPU serves no worker, or the edges of one OPU have different link attributes.
    """
    devices = nx.get_node_attributes(graph, "optical")
    if not devices:
        return graph, []
    workers, units = graph.copy(), []
    workers.remove_nodes_from(devices)
    number = {node: k for k, node in enumerate(workers)}
    for node, device in devices.items():
        if joined := devices.keys() & graph.adj[node]:
            message = (
                f"The optical processing units {node!r} and {joined.pop()!r} are joined by an edge, but they may be connected "
                "only to workers. Remove this edge."
            )
            raise Conflict("graph", message)
        links = {tuple(edge.get(key) for key in LINK) for *_, edge in graph.edges(node, data=True)}
        if len(links) > 1:
            message = (
                f"The edges of the optical processing unit (OPU) {node!r} have different values of {LINK}, namely "
                f"{' and '.join(map(str, links))}. All its workers share one link, so give all its edges the same values."
            )
            raise Conflict("graph", message)
        latency_s, rate = next(iter(links), (None, None))
        serves = tuple(number[worker] for worker in graph.adj[node])
        units.append(OpticalUnitNode(str(node), device, serves, latency_s or 0.0, rate))
    return workers, units
