"""The cost of communication that runs while a real device computes.

Both compete for compute units and memory bandwidth, so each second of overlap costs ``Constants.interference``
seconds of computation. ``AllReduce`` charges this in every step. The other protocols charge its expected value to
every gradient, which keeps the gradient rate known before the run.
"""

from __future__ import annotations

import numpy as np

from decentral.cluster.sharing import NO_RESOURCE
from decentral.cluster.transport import LinkTable
from decentral.workload.step.model import CONSTANTS


def message_s(table: LinkTable, n_workers: int) -> float:
    """Return the mean time of a message if all workers send at once, each on a random one of its links."""
    if len(table) == 0:
        return 0.0
    probability = (table.source < n_workers) / np.bincount(table.source)[table.source]
    busy_s = table.sum_by_resource(probability * table.message_bytes) / table.capacity_bytes_per_s
    shared_s = np.append(0.0, busy_s)[table.resources - NO_RESOURCE].max(axis=1)
    times_s = np.maximum(shared_s, table.transmission_ns / 1e9) + table.latency_ns / 1e9
    return float(probability @ times_s) / n_workers


def slowdown(background_s: float, gradient_s: float) -> float:
    """Return the factor by which ``background_s`` of concurrent communication lengthens a gradient."""
    return 1 + CONSTANTS.interference * min(background_s / gradient_s, 1.0)
