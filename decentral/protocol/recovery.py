"""The download of another worker's state by a worker that returns after an outage."""

from __future__ import annotations

from functools import cached_property

import numpy as np
from numpy.typing import ArrayLike

from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.traffic.transport import LinkTable, finish_times_ns
from decentral.protocol.base import Environment
from decentral.topology import neighbors


class StateDownloads:
    """The sources, sizes and durations of the downloads of one run.

    As in an all-reduce, lost packets are sent again and jitter averages out. An empty
    state takes no time.
    """

    def __init__(self, environment: Environment, seed: int) -> None:
        self._cluster = environment.cluster_or_default
        self._topology = environment.topology
        self._seed = seed
        self._state_bytes = environment.costs.state_bytes

    @cached_property
    def _edges(self) -> tuple[np.ndarray, np.ndarray]:
        start, targets = neighbors(self._topology)
        return np.repeat(np.arange(self._topology.n), np.diff(start)), targets

    def neighbors_of(self, worker: int) -> np.ndarray:
        """Return the workers that can send to ``worker``, in increasing order."""
        sources, targets = self._edges
        return sources[targets == worker]

    def links(self, sources: ArrayLike, workers: ArrayLike) -> LinkTable:
        """Return the links that carry a state from each source to the corresponding worker."""
        ends = np.asarray(sources), np.asarray(workers)
        size_bytes = self._state_bytes * self._cluster.mean_attempts(*ends)
        return LinkTable.between(self._cluster.links, *ends, size_bytes, self._seed)

    def uncontended_ns(self, source: int, worker: int) -> int:
        """Return the duration of one download on an idle network."""
        if not self._state_bytes:
            return 0
        table = self.links([source], [worker])
        return round(min(table.transmission_ns[0] + table.latency_ns[0], LONGEST_NS))

    def arrivals_ns(self, sources: list[int], workers: list[int], start_ns: int) -> list[int]:
        """Return when simultaneous downloads arrive if they have the network to themselves."""
        if not self._state_bytes or not workers:
            return [start_ns] * len(workers)
        table = self.links(sources, workers)
        sent_ns = finish_times_ns(table, np.arange(len(table)), start_ns)
        return (sent_ns + np.minimum(table.latency_ns, LONGEST_NS - sent_ns)).tolist()
