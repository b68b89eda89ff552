"""The devices, workers, links, faults and prices of a cluster file, as ``run``, ``live``, ``cost`` and ``plan`` use them."""

from __future__ import annotations

import dataclasses
import inspect
import math
import os
import warnings
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from functools import cached_property
from typing import Any

import numpy as np

from decentral.cluster import Device, device
from decentral.cluster.cluster import Cluster, links_from
from decentral.cluster.devices import CHANGED
from decentral.cluster.faults import Faults
from decentral.cluster.links import LINKS, LinkModel, Links, NodeLinks, TableLinks
from decentral.cluster.outages import read_outages
from decentral.config.kinds import as_tuples, made
from decentral.cost.simulated_cluster import Prices
from decentral.cost.step.machine import SCALEUP_FRACTION, Machine, of_device
from decentral.errors import (
    Conflict,
    InvalidInput,
    InvalidInputs,
    attempt,
    check_choice,
    check_integer,
    suggest,
)
from decentral.topology.cluster_file import (
    DEVICE_KEYS,
    MOST_WORKERS,
    ClusterFile,
    in_cluster,
    read_cluster_file,
    without_device,
)
from decentral.topology.measurements import PLAUSIBLE_BYTES_PER_S, PLAUSIBLE_LATENCY_S
from decentral.topology.networks import check_graph

SITE_NODE_SIZE, SITE_BYTES_PER_S = 8, 400e9
"""The assumed devices per node and NIC bandwidth per node (8 x 400 Gb/s) within a worker, unless the file gives them."""
FLOPS_PER_MEMORY_BYTE = 160.0
"""The assumed ratio of peak FLOP/s to memory bandwidth for a device that is not in the catalog.

An A100 80GB has 153 and an RTX 4090 has 164.
"""
PCIE_BYTES_PER_S = 31e9
"""The assumed one-way bandwidth within a node for devices that are not in the catalog (PCIe 4.0 x16)."""
DEFAULT_EFFICIENCY = 0.4
"""The default fraction of its peak FLOP/s that a device achieves, as in :class:`~decentral.cluster.DeviceTime`.

It is used to convert ``flops_per_gradient`` to a compute time.
"""
_CLUSTER_KEYS = (
    "speeds",
    "slow_workers",
    "slow_factor",
    "speed_sigma",
    "server_site",
    "server_nic_bytes_per_s",
)
_DTYPES = ("fp64", "fp32", "tf32", "bf16", "fp16", "fp8", "mxfp8", "fp6", "fp4", "nvfp4", "int8")
_UNIT_EXAMPLES = {
    "peak_flops_per_s": "25.5 TFLOP/s is 25.5e12",
    "memory_bytes": "12 GB is 12e9",
    "memory_bytes_per_s": "360 GB/s is 360e9",
    "scaleup_bytes_per_s": "31 GB/s is 31e9",
}
_GRAPH = ("graph.*", "optical_units", "optical_units.*")
_MODEL = ("model", "model.*", "batch", "parallelism", "parallelism.*", "extra_bytes_per_parameter")
_COMPUTE = ("compute", "compute.*", "flops_per_gradient")


@dataclasses.dataclass(frozen=True, eq=False)
class ClusterDescription:
    """The validated contents of a cluster file, with methods that derive each worker's hardware, links and prices.

    :func:`describe` creates it. A *rank* is the smallest unit that the file connects by links, such as one GPU. If the links are
    of the kind ``"nodes"``, several ranks can be grouped into one worker of the training algorithm. Otherwise, each rank is a
    worker.

    Attributes:
        file: The parsed and validated file.
        default_workers: The number of workers to use if the file gives none, such as the size of a run's topology.
    """

    file: ClusterFile
    default_workers: int | None = None

    @property
    def tables(self) -> dict[str, Any]:
        """The validated contents of the cluster file, as nested dictionaries."""
        return self.file.tables

    @cached_property
    def links(self) -> LinkModel:
        """The latencies and bandwidths of the cluster's network, before its devices are grouped into larger workers.

        Use :meth:`links_between` to get the links between the workers of a particular run.
        """
        links = links_from(self.file.links)
        counts = self._site_workers
        if isinstance(links, NodeLinks) and self.has_hardware and not self.file.sites:
            one = Hardware.of("cluster.hardware", {"devices_per_worker": 1} | self.tables["hardware"])
            rate = one.device.ring_bytes_per_s or SCALEUP_FRACTION * (
                one.device.scaleup_bytes_per_s or math.inf
            )
            if (
                min(links.port_bytes_per_s, links.intra_bytes_per_s) == math.inf
            ):  # The devices bring their own interconnect.
                links = dataclasses.replace(links, port_bytes_per_s=rate * one.devices)
        return links.placed(np.repeat(np.arange(len(counts)), counts).tolist()) if counts else links

    @property
    def has_nodes(self) -> bool:
        """Whether the cluster consists of identical nodes, so that its devices can be grouped into workers of several sizes."""
        return isinstance(self.links, NodeLinks) and self.links.placement is None and not self.file.sites

    @cached_property
    def _site_workers(self) -> list[int]:
        """The number of workers at each site (location), or an empty list if the cluster file gives no such numbers."""
        sites = [self.tables["sites"].get(name, {}) for name in self.file.sites]
        return [site.get("workers", 1) for site in sites] if any("workers" in site for site in sites) else []

    @cached_property
    def ranks(self) -> int:
        """The largest number of workers into which the cluster can be divided.

        Each of these smallest possible workers is called a rank, and is often a single GPU. On a cluster of identical nodes,
        several ranks can be grouped into one larger worker. On any other cluster, each rank is a worker.

        Raises:
            InvalidInput: The cluster file does not give the size of the cluster, or gives sizes that contradict each other.
        """
        tables, each = self.tables, self.tables["hardware"].get("devices_per_worker")
        workers, devices, n = tables.get("workers"), tables.get("devices"), tables["graph"].get("n")
        placed = sum(self._site_workers) or len(getattr(self.links, "placement", None) or ())
        if placed and (placed > MOST_WORKERS or workers not in (None, placed)):
            message = (
                f"The sites have {placed} workers in total, but at most {MOST_WORKERS} are supported."
                if placed > MOST_WORKERS
                else f"This key is {workers}, but the sites have {placed} workers in total. Remove it, or make the two equal."
            )
            raise Conflict("cluster.workers", message, got=workers)
        fixed = None if self.has_nodes else placed or workers or (None if each else n or len(self.file.sites))
        if devices is not None and devices % (fixed or each or 1):
            advice = "Every worker must have the same number of devices."
            raise InvalidInput("cluster.devices", devices, f"a multiple of {fixed or each}", advice)
        if devices is not None and fixed and each and devices != fixed * each:
            message = f"This key is {devices}, but {fixed} workers with devices_per_worker = {each} have {fixed * each} devices."
            raise Conflict("cluster.devices", f"{message} Remove it, or make the two equal.", got=devices)
        if devices is not None:
            found = fixed or devices // (each or 1)
            return found if self.has_nodes else _check_workers(found)
        if self.has_nodes:
            found = n or workers or self.default_workers
        else:
            found = placed or workers or self.default_workers or n or len(self.file.sites)
        if not found:
            raise Conflict(
                "cluster.workers",
                "The size of the cluster is not given. Set cluster.workers or cluster.devices.",
            )
        return found

    def worker_counts(self) -> list[int]:
        """List the numbers of equally sized workers into which the cluster can be divided, with the default first.

        Only a cluster of identical nodes offers a choice. For example, 2 nodes with 4 GPUs each give ``[2, 1, 8, 4]``. The
        default is one worker per node. Larger workers come next, and workers that share a node come last. A cluster with a single
        node is an exception, and lists its counts in descending order.
        """
        if not self.has_nodes:
            return [self.ranks]
        n, nodes = self.ranks, self._nodes
        divisors = {count for k in range(1, math.isqrt(n) + 1) if n % k == 0 for count in (k, n // k)}
        even = [count for count in sorted(divisors, reverse=True) if nodes % count == 0 or count % nodes == 0]
        return sorted(even, key=lambda count: count > nodes > 1)

    @property
    def _nodes(self) -> int:
        return -(-self.ranks // self.file.links["node_size"])

    def site_of(self, workers: int) -> np.ndarray:
        """Return the index of each worker's site (location), as an array of shape ``(workers,)``.

        If the cluster file names no sites, each node counts as a site. If it has no nodes either, each worker counts as a site.
        """
        links, each, sites = self.links_between(workers), np.arange(workers), len(self.file.sites)
        if isinstance(links, TableLinks) or (isinstance(links, NodeLinks) and not sites):
            return links.site_of(each)
        if self._site_workers:
            return np.repeat(np.arange(sites), self._site_workers)
        return each * sites // workers if 0 < sites < workers else each

    def _site_tables(self, workers: int) -> list[dict[str, Any]]:
        """Return, for each worker, the settings that the cluster file gives for its site (an empty dictionary if none)."""
        if not self.tables["sites"]:
            return [{}] * _check_workers(workers)
        return [self.tables["sites"].get(self.file.sites[site], {}) for site in self.site_of(workers)]

    def hardware_of(self, workers: int) -> list[Hardware]:
        """Return the hardware of each worker. Workers with the same hardware share one object.

        Raises:
            InvalidInput: A worker has no device.
        """
        each = self.tables["devices"] // self.ranks if "devices" in self.tables else 1
        common = {"devices_per_worker": each} | self.tables["hardware"]
        if self.has_nodes:
            links, size = self.links, common["devices_per_worker"]
            assert isinstance(links, NodeLinks)
            assert links.node_size is not None
            inside = min(links.port_bytes_per_s, links.intra_bytes_per_s) / size
            table = common | {
                "devices_per_worker": max(self.ranks // workers, 1) * size,
                "node_size": links.node_size * size,
                "node_bytes_per_s": min(links.nic_bytes_per_s, links.inter_bytes_per_s * links.node_size),
            }
            return [Hardware.of("cluster.hardware", table, inside, links.inter_latency_s)] * _check_workers(
                workers
            )
        if not self.tables["sites"]:
            return [Hardware.of("cluster.hardware", common)] * workers
        names = [self.file.sites[site] for site in self.site_of(workers)]
        by_site = {
            name: Hardware.of(*_site_hardware(self.tables, name, common)) for name in dict.fromkeys(names)
        }
        return [by_site[name] for name in names]

    @property
    def has_hardware(self) -> bool:
        """Whether the cluster file specifies an accelerator, either by its name or by its specifications."""
        tables = [self.tables["hardware"], *self.tables["sites"].values()]
        return any(table.keys() & {"device", "peak_flops_per_s", "peaks"} for table in tables)

    @property
    def devices(self) -> int:
        """The number of devices of the whole cluster."""
        return self.tables.get("devices") or sum(self._devices_of(self.ranks))

    def _devices_of(self, workers: int) -> list[int]:
        each = self.tables["hardware"].get("devices_per_worker", 1)
        if "devices" in self.tables or self.has_nodes:
            each = max(self.tables.get("devices", self.ranks * each) // workers, 1)
        return [site.get("devices_per_worker", each) for site in self._site_tables(workers)]

    def links_between(self, workers: int) -> LinkModel:
        """Return the latencies and bandwidths between workers, when the cluster is divided into ``workers`` workers.

        The bandwidths of a worker's devices add up, because each device sends its own part of the model.
        """
        links = self.links
        if self.has_nodes:
            links = _grouped(links, self.ranks, self._nodes, workers)  # type: ignore[arg-type]
        return self.scaled(links.for_workers(workers))

    def scaled(self, links: LinkModel) -> LinkModel:
        """Return ``links`` scaled by the cluster file's ``latency_factor`` and ``bandwidth_factor``."""

        def times(value: Any, factor: float) -> Any:
            return tuple(times(x, factor) for x in value) if isinstance(value, tuple) else value * factor

        factors = {"latency_s": "latency_factor", "bytes_per_s": "bandwidth_factor"}
        changed = {
            field.name: times(getattr(links, field.name), self.tables[factor])
            for field in dataclasses.fields(links)
            for ending, factor in factors.items()
            if factor in self.tables and field.name.endswith(ending)
        }
        return dataclasses.replace(links, **changed) if changed else links

    def cluster_arguments(
        self, workers: int, relative_speeds: Any = 1.0, *, is_priced: bool = False
    ) -> dict[str, Any]:
        """Convert the cluster file into keyword arguments for constructing a simulated cluster (``DescribedCluster``).

        The arguments include the links, the workers' speeds, the faults and the prices. The caller adds the compute time.

        Args:
            workers: The number of workers, one of :meth:`worker_counts`.
            relative_speeds: The relative speed of each worker's hardware. It multiplies the ``speeds`` in the cluster file.
            is_priced: Whether the cluster is used to predict the training time of a real, large model. If so, missing or
                implausible bandwidths and implausible latencies add warnings to the result.
        """
        arguments = {key: self.tables[key] for key in _CLUSTER_KEYS if key in self.tables}
        if np.any(np.asarray(relative_speeds) != 1):
            speeds = np.resize(arguments.get("speeds", 1.0), workers) * relative_speeds
            arguments["speeds"] = tuple(speeds.tolist())
        (faults, messages), links = self._faults(workers), self.links_between(workers)
        limits = [
            value for key, value in vars(links).items() if key.endswith(("bytes_per_s", "window_bytes"))
        ]
        if is_priced and workers > 1 and not any(np.isfinite(limit).any() for limit in limits):
            messages.append("cluster.links has no bandwidth, so messages of any size take only the latency.")
        messages += self.link_warnings(workers, is_priced=is_priced)
        return arguments | {
            "links": links,
            "faults": faults,
            "prices": self.prices(workers),
            "warnings": (*self.file.warnings, *messages),
        }

    def link_warnings(self, workers: int, *, is_priced: bool) -> list[str]:
        """Return warnings about latencies and bandwidths in the cluster file that are probably mistakes.

        Args:
            workers: The number of workers.
            is_priced: Whether the cluster is used to predict the training time of a real, large model. If so, there are also
                warnings about a missing bandwidth and about values that seem to be in the wrong unit. If not, links of any speed
                are accepted, because toy problems may use unrealistic ones.
        """
        links, table, messages = self.links, self.file.links, []
        if (
            isinstance(links, NodeLinks)
            and (self.has_hardware or self.tables["graph"])
            and links.node_size != 1
        ):
            for single, shared, what in (
                ("inter_bytes_per_s", "nic_bytes_per_s", "a node's NICs together"),
                ("intra_bytes_per_s", "port_bytes_per_s", "a worker's port within its node"),
            ):
                if single in table and shared not in table:
                    messages.append(
                        f"cluster.links.{single} limits each link between two workers separately, and nothing limits their "
                        f"sum. The rate of {what} is links.{shared}. Set it to inf if there is no such limit."
                    )
                elif f"links.{single}" in self.file.given and math.inf > table[single] > table[shared]:
                    messages.append(f"cluster.links.{single} is not used: links.{shared} is lower.")
        if not is_priced:  # A small problem may run on links of any scale.
            return messages
        between = self.links_between(workers) if workers > 1 else None
        if isinstance(between, NodeLinks) and between.site_of(np.arange(workers)).any():
            outside = min(between.nic_bytes_per_s, between.inter_bytes_per_s, between.tcp_window_bytes)
            if outside == math.inf > min(between.port_bytes_per_s, between.intra_bytes_per_s):
                messages.append(
                    "cluster.links.nic_bytes_per_s is not set, so the bandwidth between nodes is unlimited."
                )
        for key, value in table.items():
            if table["kind"] == "sites" and key in ("latency_s", "bandwidth_bytes_per_s"):
                continue  # They were checked when the file was read.
            if key.endswith("latency_s") and np.max(value) > PLAUSIBLE_LATENCY_S[1]:
                messages.append(
                    f"cluster.links.{key}: {np.max(value):.3g} s is implausible. Are these milliseconds?"
                )
            if key.endswith("bytes_per_s") and 0 < np.min(value) < PLAUSIBLE_BYTES_PER_S[0]:
                messages.append(
                    f"cluster.links.{key}: {np.min(value):.3g} bytes/s is implausible. Are these Mb/s or Gb/s?"
                )
        return messages

    def _faults(self, workers: int) -> tuple[Faults, list[str]]:
        """Return the cluster's fault model and a list of warnings.

        If ``faults.trace`` names a file of recorded outages, these are added to the model. The warnings concern that file.
        """
        table = self.tables.get("faults", {})
        faults = _listed_faults(table)
        if not isinstance(table, Mapping) or "trace" not in table:
            return faults, []
        sites = [self.file.sites[site] for site in self.site_of(workers)] if self.file.sites else ()
        problems: list[str] = []
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            down = attempt(
                lambda: read_outages(workers=workers, sites=sites, **table["trace"]), problems, in_cluster
            )
        if problems:
            raise InvalidInputs(self.file.name, problems)
        return dataclasses.replace(faults, down=faults.down + down), [
            f"cluster.{one.message}" for one in caught
        ]

    def prices(self, workers: int) -> Prices | None:
        """Return each worker's prices for device hours and for traffic, or None if the cluster file gives no prices.

        Raises:
            InvalidInput: Some sites have a price and others do not.
        """
        tables = [self.tables["prices"] | site.get("prices", {}) for site in self._site_tables(workers)]
        if not any(tables):
            return None
        found: dict[str, Any] = {}
        for key in ("device_hour", "traffic_gb"):
            known = tuple(table[key] for table in tables if key in table)
            if 0 < len(known) < workers:
                message = f"Only some sites have this price. Give it for every site, or set prices.{key} as the default."
                raise Conflict(f"cluster.prices.{key}", message)
            found[key] = known or None
        return Prices(tuple(self._devices_of(workers)), tuple(self.site_of(workers).tolist()), **found)

    def unused(
        self, command: str, workers: int, *, graph_used: bool = False, has_server: bool = False
    ) -> list[str]:
        """Return warnings about the keys that are set in the cluster file but have no effect on the given command.

        Args:
            command: The command that reads the file: ``"run"`` (also used for ``decentral live``), ``"cost"`` or ``"plan"``.
            workers: The number of workers.
            graph_used: Whether the run's topology is the graph of a cluster file.
            has_server: Whether any of the algorithms that the command evaluates uses a parameter server.
        """
        tables = self.tables
        used = {"graph.sites"} if self.file.sites else set()
        used |= {"graph.edges"} if "km" in tables.get("links", {}) else set()
        used |= {"graph.n"} if tables["graph"].get("n") == self.ranks else set()
        keys, messages = [key for key in self.file.given if key not in used], []
        for patterns, reason in self._reasons(command, workers, graph_used, has_server):
            if found := [key for key in keys if any(fnmatchcase(key, pattern) for pattern in patterns)]:
                keys = [key for key in keys if key not in found]
                names = ", ".join(f"cluster.{key}" for key in found)
                messages.append(f"{names} {'is' if len(found) == 1 else 'are'} not used: {reason}.")
        return messages

    def _reasons(
        self, command: str, workers: int, graph_used: bool, has_server: bool
    ) -> Iterator[tuple[tuple[str, ...], str]]:
        """List the settings of a cluster file that would have no effect, so that the user can be warned about setting them.

        Which settings these are depends on ``command``, the ``decentral`` subcommand that reads the file: "run", "cost" or
        "plan".

        Yields:
            Pairs ``(patterns, reason)``. The patterns match keys of the file, as in ``"server_*"``. The reason is the text for
            the warning, as in "no method has a server".
        """

        def hardware(*keys: str) -> tuple[str, ...]:
            return tuple(
                f"{table}.{key}{inner}"
                for key in keys
                for table in ("hardware", "sites.*")
                for inner in ("", ".*")
            )

        tables = self.tables
        if command != "run":
            yield _GRAPH, f"decentral {command} takes the graph from each method"
            yield (
                _COMPUTE,
                f"decentral {command} derives the time of a gradient from the model and the hardware",
            )
            yield _MODEL if command == "cost" else (), "a cost scenario has its own model and parallelism"
            yield (
                ("model", "batch", "extra_bytes_per_parameter"),
                "decentral plan uses --model and --batch instead",
            )
            yield (
                ("step_sigma", "message_bits") if command == "cost" else (),
                "a cost scenario uses [stragglers] and algorithm.message_bits instead",
            )
            yield () if has_server else ("server_*",), "no method has a server"
            # A run checks these itself, together with the settings of its protocol.
            cluster = Cluster(**{key: tables[key] for key in _CLUSTER_KEYS if key in tables})
            for prefix, part in (
                ("", cluster),
                ("links.", self.links),
                ("faults.", self._faults(workers)[0]),
            ):
                for key, (reason, is_needed) in part.needs.items():
                    if not key.startswith("server_") and not is_needed(part, None):
                        yield (prefix + key,), reason
        elif not graph_used:
            yield (
                _GRAPH,
                'the run has its own topology. To use this one, set topology.kind = "network" and topology.name',
            )
        occupied = set(self.site_of(workers).tolist()) if tables["sites"] else set()
        empty = [
            name for k, name in enumerate(self.file.sites) if k not in occupied and name in tables["sites"]
        ]
        yield tuple(f"sites.{name}.*" for name in empty), f"none of the {workers} workers is at this site"
        if self.has_nodes and workers <= self._nodes and (workers > 1 or command != "cost"):
            yield ("links.intra_latency_s",), "no two workers share a node"
        if command == "run" and "model" not in tables:
            yield (*_MODEL, "message_bits", "step_sigma"), "cluster.model is not set"
            speed = ("device", "peak_flops_per_s", "peaks", "efficiency", "devices_per_worker")
            others = [key for key in DEVICE_KEYS if key not in speed]
            yield hardware(*others), "a run needs such details only if cluster.model is set"
            by_site = self.hardware_of(workers) if tables["sites"] and self.has_hardware else ()
            if "flops_per_gradient" not in tables and len({one.flops_per_s for one in by_site}) < 2:
                unused = speed[:-1] if tables["prices"] else speed
                yield hardware(*unused), "neither cluster.model nor cluster.flops_per_gradient is set"
            return
        yield _COMPUTE, "cluster.model determines the time of a gradient"
        found = set(self.hardware_of(workers))
        if self.has_nodes:
            yield hardware("node_size", "node_bytes_per_s"), "cluster.links describes the nodes"
        if all(one.devices == 1 for one in found):
            # Unless the links give a rate within a node, the devices' own interconnect connects its workers.
            is_port = self.has_nodes and not self.file.links.keys() & {
                "port_bytes_per_s",
                "intra_bytes_per_s",
            }
            unused = (
                ("node_size",) if is_port and workers > self._nodes else ("node_size", "scaleup_bytes_per_s")
            )
            yield hardware(*unused), "every worker has one device"
        if all(one.devices <= one.node_size for one in found):
            yield hardware("node_bytes_per_s"), "no worker spans several nodes"
        if all(one.efficiency for one in found):
            yield (
                hardware("memory_bytes_per_s", "ceilings", "compute_units"),
                "efficiency determines the speed",
            )


@dataclasses.dataclass(frozen=True, eq=False)
class Hardware:
    """The devices of one worker.

    Attributes:
        key: The dotted key of the cluster file's table that describes the devices, for error messages.
        device: The specifications of one device. Its memory is NaN if neither the hardware catalog nor the file gives it.
        devices: The number of devices.
        node_size: Devices per node.
        node_bytes_per_s: The achieved one-way rate of a node's NICs together.
        latency_s: The latency between two nodes.
        efficiency: The fraction of the peak FLOP/s that computation reaches, or None to let the cost model predict it.
    """

    key: str
    device: Device
    devices: int
    node_size: int
    node_bytes_per_s: float
    latency_s: float
    efficiency: float | None

    @classmethod
    def of(
        cls, key: str, table: Mapping[str, Any], ring_bytes_per_s: float = math.inf, latency_s: float = 0.0
    ) -> Hardware:
        """Create the description of one worker's devices from a validated hardware table of a cluster file.

        Args:
            key: The dotted key of the table, for error messages.
            table: The contents of the table, including ``devices_per_worker``.
            ring_bytes_per_s: The achieved bandwidth between the devices of a node, or infinity to use the hardware catalog's
                value. If ``table`` sets this bandwidth itself (``scaleup_bytes_per_s``), the argument is ignored.
            latency_s: The latency between two nodes in seconds.
        """
        chip = _device(key, table)
        if ring_bytes_per_s < math.inf and "scaleup_bytes_per_s" not in table:
            chip = dataclasses.replace(chip, ring_bytes_per_s=ring_bytes_per_s)
        size, rate = table.get("node_size", SITE_NODE_SIZE), table.get("node_bytes_per_s", SITE_BYTES_PER_S)
        return cls(key, chip, table["devices_per_worker"], size, rate, latency_s, table.get("efficiency"))

    @property
    def precision(self) -> str:
        """The 16-bit number format of the device: "bf16" if it supports that format, and "fp16" otherwise."""
        return "bf16" if "bf16" in self.device.peaks else "fp16"

    @property
    def flops_per_s(self) -> float:
        """The FLOP/s that the worker's devices achieve together: their peak times ``efficiency`` (0.4 by default)."""
        return self.devices * self.device.peak_flops(self.precision) * (self.efficiency or DEFAULT_EFFICIENCY)

    def machine(self, precision: str | None = None, devices: int | None = None) -> Machine:
        """Return this worker's devices as a ``Machine``, which is the description of hardware that cost estimates take.

        Args:
            precision: The number format of matrix products. The default is the device's 16-bit format.
            devices: The number of devices. The default is the worker's own number.

        Raises:
            InvalidInput: The memory of the device, or the bandwidth between several nodes, is not known.
        """
        devices = devices or self.devices
        if math.isnan(self.device.memory_bytes):
            message = (
                f"The device {self.device.name} is not in the catalog, so its memory is not known. "
                "Set this key to the bytes of one device. For example, 12 GB is 12e9."
            )
            raise Conflict(f"{self.key}.memory_bytes", message)
        if devices > self.node_size and self.node_bytes_per_s == math.inf:
            message = (
                "The devices span several nodes, so this key is required. Set it to the total one-way bandwidth of a node's "
                "NICs in bytes/s. For example, 8 x 400 Gb/s is 400e9."
            )
            raise Conflict("cluster.links.nic_bytes_per_s", message)
        found = of_device(
            self.device, devices, min(self.node_size, devices), self.node_bytes_per_s, precision=precision or self.precision,
            measured=True, latency_s=self.latency_s,
        )  # fmt: skip
        return dataclasses.replace(found, efficiency=self.efficiency)


def describe(
    source: str | os.PathLike | Mapping[str, Any], default_workers: int | None = None
) -> ClusterDescription:
    """Read and validate a cluster file, and return its contents as a :class:`ClusterDescription`.

    Args:
        source: The name of a cluster file that ships with the package, the path of a file, or its contents as a dictionary.
        default_workers: The number of workers if the cluster does not give one.

    Raises:
        InvalidInputs: The description is invalid. All problems are listed.
    """
    found = ClusterDescription(read_cluster_file(source, _check_parts), default_workers)
    if any(key.startswith(("graph.", "optical_units")) for key in found.file.given):
        check_graph(found.file)
    return found


def _check_workers(count: int) -> int:
    """Check that a number of workers is between 1 and ``MOST_WORKERS``, and return it.

    The upper limit ensures that lists with one entry per worker fit into memory.
    """
    return check_integer("cluster.workers", count, 1, MOST_WORKERS)


def _check_parts(tables: Mapping[str, Any], problems: list[str]) -> None:
    """Validate the compute times, links, faults and devices of a cluster file, and append any error messages to ``problems``."""

    def known_keys(name: str, table: Any, build: Any, *more: str) -> Any:
        if not isinstance(table, Mapping):
            return table
        keys = [*inspect.signature(build).parameters, "kind", *more]
        problems.extend(
            f"cluster.{name}.{key}: unknown key. {suggest(key, keys)}" for key in table if key not in keys
        )
        return {key: value for key, value in table.items() if key in keys}

    if links := tables["links"]:
        kind, more = (TableLinks, ["km"]) if links["kind"] == "sites" else (LINKS[links["kind"]], [])
        attempt(lambda: links_from(known_keys("links", links, kind, *more)), problems)
    attempt(lambda: _listed_faults(known_keys("faults", tables.get("faults", {}), Faults, "trace")), problems)
    for keys in (["compute"], _CLUSTER_KEYS):
        arguments = {key: as_tuples(tables[key]) for key in keys if key in tables}
        attempt(lambda: Cluster(**arguments), problems)  # noqa: B023  It is called at once.
    common = tables["hardware"]
    for key, table in [
        ("cluster.hardware", common),
        *(_site_hardware(tables, name, common) for name in tables["sites"]),
    ]:
        was_rejected = any(problem.startswith(key) for problem in problems)
        if table.keys() & {"device", "peak_flops_per_s", "peaks"} and not was_rejected:
            attempt(lambda: _device(key, table), problems)  # noqa: B023  It is called at once.
    if "devices" in tables and any("devices_per_worker" in site for site in tables["sites"].values()):
        message = f"This key is {tables['devices']}, but a site also sets devices_per_worker. Remove one of the two."
        problems.append(str(Conflict("cluster.devices", message)))


def _listed_faults(table: Any) -> Faults:
    """Build the fault model from a cluster file's ``[faults]`` table, ignoring its key ``trace`` (a file of outages)."""
    if isinstance(table, Mapping):
        if not isinstance(table.get("trace", {}), Mapping):
            raise InvalidInput(
                "cluster.faults.trace",
                table["trace"],
                "the path of a file of outages, or a table whose key 'file' is that path",
            )
        table = {key: value for key, value in table.items() if key != "trace"}
    return made("cluster.faults", table, {"uniform": Faults}, Faults, "uniform")


def _site_hardware(
    tables: Mapping[str, Any], name: str, common: dict[str, Any]
) -> tuple[str, dict[str, Any]]:
    """Return the hardware settings of the site (location) called ``name`` in a cluster file.

    The site's own settings override the cluster-wide settings ``common``. If the site names a different device, it does not
    inherit the specifications of the cluster-wide device.

    Returns:
        A pair ``(key, settings)``, where ``key`` is the dotted key of the settings in the file, for use in error messages.
    """
    own = {key: value for key, value in tables["sites"].get(name, {}).items() if key in DEVICE_KEYS}
    is_other = own.get("device", common.get("device")) != common.get("device")
    key = f"cluster.sites.{name}" if own else "cluster.hardware"
    return key, (without_device(common) if is_other else common) | own


def _device(key: str, table: Mapping[str, Any]) -> Device:
    """Return the specifications of the accelerator that a hardware table of a cluster file describes.

    If the table names a device of the hardware catalog, the table's values override those of the catalog. Otherwise, the table's
    values define a new device.
    """
    name, peaks = table.get("device", ""), dict(table.get("peaks", {}))
    for number, example in _UNIT_EXAMPLES.items():
        if table.get(number, math.inf) < 1e6:
            raise InvalidInput(
                f"{key}.{number}",
                table[number],
                "at least 1e6",
                f"Give the value in base units (bytes, bytes/s or FLOP/s), without a unit prefix. For example, {example}.",
            )
    for part in ("peaks", "ceilings"):
        for dtype in table.get(part, ()):
            check_choice(f"{key}.{part}", dtype, _DTYPES)
    if "peak_flops_per_s" in table:
        if peaks.keys() & {"bf16", "fp16"}:
            message = f"Both peaks = {peaks} and peak_flops_per_s set the 16-bit peak. Remove one of the two values."
            raise Conflict(f"{key}.peaks", message, got=peaks)
        peaks |= dict.fromkeys(("bf16", "fp16"), table["peak_flops_per_s"])
    peak, base = peaks.get("bf16", peaks.get("fp16")), None
    try:
        base = device(name)
    except InvalidInput as error:
        if peak is None:
            advice = f"For a device that is not in the catalog, give peak_flops_per_s and memory_bytes. {error.advice}"
            if not name:
                raise Conflict(
                    f"{key}.device",
                    f"No device is given. Set this key to the name of a device in the hardware catalog. {advice}",
                ) from None
            raise InvalidInput(f"{key}.device", name, error.allowed, advice) from None
    # With its own peak, "L4" is another device than the "L40S" whose name starts like it.
    if base is None or (peak is not None and base.name[len(name) : len(name) + 1].isalnum()):
        assert peak is not None
        base = Device(
            name or "device",
            "",
            {},
            math.nan,
            peak / FLOPS_PER_MEMORY_BYTE,
            PCIE_BYTES_PER_S,
            None,
            None,
            (),
            "",
        )
    numbers = ("memory_bytes", "memory_bytes_per_s", "scaleup_bytes_per_s", "power_w", "compute_units")
    changes = {number: table[number] for number in numbers if number in table}
    if not (changes or peaks or "ceilings" in table):
        return base
    if "peak_flops_per_s" in table and (listed := base.peaks.get("bf16", base.peaks.get("fp16"))):
        peaks = {
            dtype: rate * table["peak_flops_per_s"] / listed for dtype, rate in base.peaks.items()
        } | peaks
    peaks = base.peaks | peaks
    # The largest matrix product reaches the same share of a changed peak.
    ceilings = {dtype: rate * peaks[dtype] / base.peaks[dtype] for dtype, rate in base.ceilings.items()}
    for dtype, rate in table.get("ceilings", {}).items():
        if rate > peaks.get(dtype, math.inf):
            raise InvalidInput(
                f"{key}.ceilings.{dtype}",
                rate,
                f"a rate of at most the device's peak, which is {peaks[dtype]:.4g} FLOP/s",
            )
    if "scaleup_bytes_per_s" in changes:  # The measured rate belongs to the listed links.
        changes["ring_bytes_per_s"] = None
    suffix = CHANGED + (
        " memory" if "memory_bytes" in changes else ""
    )  # A given capacity is taken literally.
    return dataclasses.replace(
        base, **changes, name=base.name + suffix if base.vendor else base.name, peaks=peaks,
        ceilings=ceilings | table.get("ceilings", {}), sources=("the user's",), tag="assumed",
    )  # fmt: skip


def _grouped(links: NodeLinks, ranks: int, nodes: int, workers: int) -> LinkModel:
    """Return the network links between workers that each combine several devices of a cluster.

    The devices of a worker send in parallel, so their bandwidths add up.

    Args:
        links: The links before grouping. Their endpoints are called ranks, and are often single GPUs.
        ranks: The number of ranks in the cluster.
        nodes: The number of nodes in the cluster.
        workers: The number of equally sized workers into which the ranks are grouped.
    """
    each = ranks / workers
    if each <= 1:
        return links
    if workers <= nodes:
        common = {field.name: getattr(links, field.name) for field in dataclasses.fields(LinkModel)}
        nic = links.nic_bytes_per_s * nodes / workers
        return Links(links.inter_latency_s, links.inter_bytes_per_s * each, nic, **common)
    rates = ("intra_bytes_per_s", "inter_bytes_per_s", "port_bytes_per_s")
    return dataclasses.replace(
        links, node_size=workers // nodes, **{key: getattr(links, key) * each for key in rates}
    )
