"""The settings with which a synchronous protocol gives faster workers more of the work."""

from __future__ import annotations

import dataclasses
import math

import numpy as np

from decentral._internal import ties
from decentral.protocol.base import Environment, Protocol
from decentral.protocol.synchronous.all_reduce import AllReduce
from decentral.protocol.synchronous.rounds import Rounds

_BUSY_SHARE = 0.95
"""The share of a round for which workers must compute to count as balanced."""
_MOST_GRADIENTS = 8
"""The most gradients per worker, on average, into which an all-reduce divides a round."""
_SPLITTING_COST = 0.03
"""The share of the throughput that one more gradient per worker must gain to be worth it."""


def balanced(protocol: Protocol, environment: Environment) -> Protocol | None:
    """Return a protocol in which workers of unequal speeds finish a round at about the same time.

    An all-reduce gets ``batches="speed"``. Rounds of local steps get the ``round_s`` in which the
    mean worker takes as many steps as before, and the slowest worker at least one.

    The result is None if the workers hardly wait for each other's gradients, or if the protocol or
    the algorithm does not allow unequal work.
    """
    gradient_s = environment.cluster_or_default.gradient_s(environment.topology.n, environment.seed)
    mean_rate = np.mean(1 / gradient_s)
    if _BUSY_SHARE * mean_rate * gradient_s.max() <= 1:
        return None
    if isinstance(protocol, AllReduce):
        if protocol.first or protocol.accumulate > 1 or protocol.batches == "speed":
            return None
        return dataclasses.replace(
            protocol, batches="speed", per_round=_per_round(gradient_s, environment)
        )
    if not isinstance(protocol, Rounds):
        return None
    requirements = environment.requirements
    needs_equal_steps = requirements.exact_rounds or requirements.delay_steps
    if needs_equal_steps or protocol.round_s or protocol.overlap or protocol.participants:
        return None
    if environment.costs.service is not None:  # The queue at an OPU hides the times of gradients.
        return None
    steps = protocol.local_steps or requirements.local_steps
    # The end of a round discards half a gradient of each worker on average.
    round_s = max((steps + 0.5) / mean_rate, gradient_s.max() / _BUSY_SHARE)
    return dataclasses.replace(protocol, local_steps=None, round_s=float(round_s))


def _per_round(gradient_s: np.ndarray, environment: Environment) -> int:
    """Return a small number of gradients per round that keeps the workers busy."""
    longest_s = _MOST_GRADIENTS / np.mean(1 / gradient_s)
    ends_s = np.sort(
        np.concatenate([np.arange(time_s, longest_s, time_s) for time_s in gradient_s])
    )
    counts = np.arange(1, len(ends_s) + 1)
    gradients_per_s = counts / ends_s * (1 - _SPLITTING_COST * counts / len(gradient_s))
    if gradient_s.max() < longest_s:  # The slowest worker should contribute too.
        gradients_per_s[ends_s < gradient_s.max()] = 0
    cluster = environment.cluster_or_default
    if environment.worker_step is not None and cluster.workload and cluster.workload.model:
        # The gradients divide a given batch, and devices idle unless each gets whole sequences.
        devices = math.gcd(*(worker.devices for worker in cluster.hardware))
        of_device = environment.worker_step.global_batch / counts / devices
        gradients_per_s *= of_device / np.ceil(of_device)
    return int(counts[ties.argmax(gradients_per_s)])
