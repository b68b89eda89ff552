"""How long a message takes: latency plus transmission, per directed link.

The latency of a link i -> j is drawn once and kept, so messages on a link stay in order; what varies from message to
message is the transmission, bytes x ns_per_byte x jitter. The queues at NICs are in :mod:`decentral.timing.transport`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, fields
from functools import cached_property
from typing import Any, ClassVar

import numpy as np

from decentral.errors import InvalidInput, Needs, check_choice, check_integer, check_number
from decentral.timing.compute import LONGEST_NS, WIDEST_SIGMA, log_normal
from decentral.timing.tapes import Purpose, uniform_runs
from decentral.topology.units import link_numbers

JITTERS = ("none", "exponential", "log_normal")
"""The distributions of the factor on a message's transmission time."""


def _each(value: float | tuple[float, ...], workers: np.ndarray) -> np.ndarray:
    """The value of each worker, from one for all or a tuple cycled over the workers."""
    values = np.atleast_1d(np.asarray(value, np.float64))
    return values[workers % len(values)]


def _takes(kind: str, usual: float) -> Callable[[LinkModel, Any], bool]:
    """Whether some setting of a kind, by the end of its name, is not what takes no time."""

    def needed(self: LinkModel, _: Any) -> bool:
        values = [value for name, value in vars(self).items() if name.endswith(kind)]
        return any(bool((np.asarray(value) != usual).any()) for value in values)

    return needed


@dataclass(frozen=True)
class LinkModel:
    """What all networks share.

    Args:
        latency_sigma: each directed link's latency is drawn once, log-normal with the given latency as its mean and this
            standard deviation of the logarithm; i -> j and j -> i differ.
        duplex: "full": a NIC sends and receives at the same time; "half": one of the two.
        jitter: factor on the transmission time of each message: "none", "exponential" (mean 1), "log_normal" (mean 1).
        jitter_sigma: standard deviation of the logarithm of a log-normal jitter.
    """

    needs: ClassVar[Needs] = {
        "latency_sigma": ("it needs a latency", _takes("latency_s", 0.0)),
        "duplex": ("it needs a finite bandwidth", _takes("bytes_per_s", math.inf)),
        "jitter": ("it needs a finite bandwidth", _takes("bytes_per_s", math.inf)),
        "jitter_sigma": ("it needs jitter = 'log_normal'", lambda self, _: self.jitter == "log_normal"),
    }
    _: KW_ONLY
    latency_sigma: float = 0.0
    duplex: str = "full"
    jitter: str = "none"
    jitter_sigma: float = 0.3

    def __post_init__(self) -> None:
        for name in ("latency_sigma", "jitter_sigma"):
            check_number(f"cluster.links.{name}", getattr(self, name), 0, WIDEST_SIGMA)
        check_choice("cluster.links.duplex", self.duplex, ("full", "half"))
        check_choice("cluster.links.jitter", self.jitter, JITTERS)
        for field in fields(self):
            if field.name.endswith(("latency_s", "bytes_per_s")):
                value = getattr(self, field.name)
                several = isinstance(value, tuple) and "tuple" in str(field.type)
                link_numbers(f"cluster.links.{field.name}", value, *([] if several else [()]))

    def jitter_factor(self, uniforms):
        """Return the factor, of mean 1, on the transmission time of a message.

        Args:
            uniforms: The message's block of the stream ``Purpose.LINK_JITTER``. Its first two draws are used. They are
                scalars for one message, or arrays for several.
        """
        if self.jitter == "none":
            return 1.0
        exponential = -np.log1p(-uniforms[0])
        if self.jitter == "exponential":
            return exponential
        normal = np.sqrt(2 * exponential) * np.cos(2 * np.pi * uniforms[1])  # Box-Muller transform
        return np.exp(self.jitter_sigma * normal - self.jitter_sigma**2 / 2)

    def base(self, sources: np.ndarray, targets: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """``(latency_s, bytes_per_s)`` of each link before any draw, shapes (A,)."""
        raise NotImplementedError

    def ports(self, sources: np.ndarray, targets: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """``(out, into)``: the NICs that each link's messages leave and enter by, numbers from 0, or -1 for none; (A,)."""
        return np.asarray(sources, np.int64), np.asarray(targets, np.int64)

    def arc_arrays(
        self, sources: np.ndarray, targets: np.ndarray, seed: int
    ) -> tuple[np.ndarray, np.ndarray]:
        """What a message takes on each directed link.

        Args:
            sources: (A,) senders.
            targets: (A,) receivers.
            seed: of the tapes; the draw is keyed by (sender, receiver).

        Returns:
            ``(latency_ns, ns_per_byte)``: int64 and float64, shapes (A,). ns_per_byte is 0 where bandwidth is infinite.
        """
        sources, targets = np.asarray(sources, np.int64), np.asarray(targets, np.int64)
        latency_s, bytes_per_s = self.base(sources, targets)
        if self.latency_sigma:
            nil = np.zeros(len(sources), np.int64)
            uniform = uniform_runs(seed, int(Purpose.LINK_LATENCY), sources, targets, nil, nil + 1)
            latency_s = latency_s * log_normal(uniform, self.latency_sigma)
        return np.rint(np.minimum(latency_s * 1e9, LONGEST_NS)).astype(np.int64), 1e9 / bytes_per_s


@dataclass(frozen=True)
class Links(LinkModel):
    """Every link alike.

    Args:
        latency_s: mean seconds from the last byte sent to the last byte received.
        bandwidth_bytes_per_s: of each link.
        nic_bytes_per_s: of each worker's network card, one for all or a tuple cycled over the workers. A message moves at
            the smallest of its link's and both cards' rates.
        up_bytes_per_s: the same for what a worker sends only: broadband is slower up than down.
        down_bytes_per_s: the same for what a worker receives only.
    """

    latency_s: float = 0.0
    bandwidth_bytes_per_s: float = math.inf
    nic_bytes_per_s: float | tuple[float, ...] = math.inf
    up_bytes_per_s: float | tuple[float, ...] = math.inf
    down_bytes_per_s: float | tuple[float, ...] = math.inf

    def base(self, sources: np.ndarray, targets: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """See :meth:`LinkModel.base`."""
        out = np.minimum(_each(self.nic_bytes_per_s, sources), _each(self.up_bytes_per_s, sources))
        into = np.minimum(_each(self.nic_bytes_per_s, targets), _each(self.down_bytes_per_s, targets))
        rate = np.minimum(np.minimum(out, into), self.bandwidth_bytes_per_s)
        return np.full(len(sources), float(self.latency_s)), rate


@dataclass(frozen=True)
class NodeLinks(LinkModel):
    """A machine room: worker w sits in node w // node_size; links within a node are not those between nodes.

    Args:
        node_size: workers per node.
        intra_latency_s: within a node, mean seconds.
        intra_bytes_per_s: within a node.
        inter_latency_s: between nodes, mean seconds.
        inter_bytes_per_s: between nodes, of each link.
        nic_bytes_per_s: of a node's network cards together, which its workers share (:meth:`ports`).
    """

    node_size: int
    intra_latency_s: float = 0.0
    intra_bytes_per_s: float = math.inf
    inter_latency_s: float = 0.0
    inter_bytes_per_s: float = math.inf
    nic_bytes_per_s: float = math.inf

    def __post_init__(self) -> None:
        super().__post_init__()
        check_integer("cluster.links.node_size", self.node_size, 1)

    def base(self, sources: np.ndarray, targets: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """See :meth:`LinkModel.base`."""
        same = sources // self.node_size == targets // self.node_size
        between = min(self.inter_bytes_per_s, self.nic_bytes_per_s)
        return (
            np.where(same, float(self.intra_latency_s), float(self.inter_latency_s)),
            np.where(same, float(self.intra_bytes_per_s), float(between)),
        )

    def ports(self, sources: np.ndarray, targets: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """See :meth:`LinkModel.ports`: a node's workers share port number node; none is passed within a node."""
        out, into = np.asarray(sources) // self.node_size, np.asarray(targets) // self.node_size
        return np.where(out == into, -1, out), np.where(out == into, -1, into)


@dataclass(frozen=True)
class TableLinks(LinkModel):
    """Sites with a measured or computed latency between every two: worker w is at site w % sites.

    Args:
        latency_s: (sites, sites) mean seconds from row to column; the diagonal is not used.
        bandwidth_bytes_per_s: between sites: one for all, or (sites, sites), where the diagonal is not used.
        same_latency_s: between workers of one site.
        same_bytes_per_s: between workers of one site.
        nic_bytes_per_s: of each worker, one for all or a tuple cycled over the workers.
    """

    latency_s: tuple[tuple[float, ...], ...]
    bandwidth_bytes_per_s: float | tuple[tuple[float, ...], ...] = math.inf
    same_latency_s: float = 0.0
    same_bytes_per_s: float = math.inf
    nic_bytes_per_s: float | tuple[float, ...] = math.inf

    def __post_init__(self) -> None:
        super().__post_init__()
        _ = self._tables

    @cached_property
    def _tables(self) -> tuple[np.ndarray, np.ndarray]:
        """Latency and bandwidth from site to site, (sites, sites)."""
        latency = np.array(self.latency_s, np.float64)
        bandwidth = np.array(self.bandwidth_bytes_per_s, np.float64)
        allowed = "a square table, a row and a column per site"
        if latency.ndim != 2 or len(set(latency.shape)) > 1:
            raise InvalidInput("cluster.links.latency_s", self.latency_s, allowed)
        if bandwidth.shape not in ((), latency.shape):
            raise InvalidInput("cluster.links.bandwidth_bytes_per_s", self.bandwidth_bytes_per_s, allowed)
        bandwidth = np.broadcast_to(bandwidth, latency.shape).copy()
        np.fill_diagonal(latency, self.same_latency_s)
        np.fill_diagonal(bandwidth, self.same_bytes_per_s)
        return latency, bandwidth

    def base(self, sources: np.ndarray, targets: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """See :meth:`LinkModel.base`."""
        latency, bandwidth = self._tables
        nics = np.minimum(_each(self.nic_bytes_per_s, sources), _each(self.nic_bytes_per_s, targets))
        arc = sources % len(latency), targets % len(latency)
        return latency[arc], np.minimum(bandwidth[arc], nics)


LINKS: dict[str, Callable[..., LinkModel]] = {"uniform": Links, "nodes": NodeLinks, "table": TableLinks}
"""The kinds of ``cluster.links`` in a spec."""
