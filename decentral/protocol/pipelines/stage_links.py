"""The messages between the stages of pipelines, and the order of the workers that suits them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from decentral._internal import ties
from decentral.cluster.traffic.transport import LinkTable, finish_times_ns
from decentral.protocol.collectives import Messages, spans_sites
from decentral.protocol.environment import Environment


def forwarding_workers(n: int, stages: int) -> np.ndarray:
    """Return the workers that do not hold the last stage of a pipeline."""
    return np.flatnonzero(np.arange(n) % stages < stages - 1)


def broadcasts_errors(environment: Environment) -> bool:
    """Return whether the last stage sends its error to all stages, as in feedback alignment."""
    return "feedback" in environment.requirements.patterns


def batch_links(environment: Environment) -> Messages:
    """Return the source, target and bytes of a batch's messages, the forward ones first."""
    costs = environment.costs
    stages = len(costs.stages)
    boundary_bytes = costs.activation_bytes or [(costs.message_bytes, costs.message_bytes)] * (
        stages - 1
    )
    forward = []
    backward = []
    for worker in forwarding_workers(environment.topology.n, stages).tolist():
        stage = worker % stages
        forward_bytes, backward_bytes = boundary_bytes[stage]
        forward.append((worker, worker + 1, forward_bytes))
        if broadcasts_errors(environment):
            backward.append(
                (worker - stage + stages - 1, worker, costs.error_bytes or costs.message_bytes)
            )
        else:
            backward.append((worker + 1, worker, backward_bytes))
    return forward + backward


def link_table(environment: Environment, links: Messages, seed: int) -> LinkTable:
    """Return the table of messages that are given by their source, target and bytes."""
    source, target, size_bytes = np.transpose(links)
    return LinkTable.between(environment.cluster_or_default.links, source, target, size_bytes, seed)


class StageOrder(NamedTuple):
    """An order of a cluster's workers in which the messages of pipelines may take less time.

    Attributes:
        workers: The present indices of the workers in their new order, shape ``(workers,)``.
        placement: The name or else the index of each one's site.
    """

    workers: np.ndarray
    placement: tuple[str | int, ...]


def placement_setting(placement: Sequence[str | int]) -> str:
    """Return the line of a spec that puts the workers at these sites."""
    return f"cluster.links.placement = {json.dumps(placement, ensure_ascii=False)}"


def orders_along_network(environment: Environment) -> list[StageOrder]:
    """Open the rings of the all-reduce into the chains that may beat the given order.

    The chain with the shortest messages suits few micro-batches, and the one whose slowest message
    is shortest suits many. Their directions matter too, since only the last link of GPipe carries
    activations and gradients at the same time. Chains with equal links count once.
    """
    links = environment.cluster_or_default.links
    given = np.arange(environment.topology.n)
    if not spans_sites(links, given):
        return []
    source, target, size_bytes = np.transpose(batch_links(environment))
    # A named model has no sizes yet when its graph is checked.
    size_bytes = size_bytes if size_bytes.any() else 1e6

    def timed(order: np.ndarray) -> _Chain:
        ends = order[source.astype(int)], order[target.astype(int)]
        table = LinkTable.between(links, *ends, size_bytes, environment.seed)
        return _Chain(order, finish_times_ns(table, np.arange(len(table))), table.latency_ns)

    opened = []
    for ring in links.ring_orders(given):
        sites = links.site_of(ring)
        site_starts = np.flatnonzero(sites != np.roll(sites, 1))
        opened += [timed(np.roll(ring, -start)) for start in site_starts]
    shortest = ties.smallest(opened, key=lambda chain: chain.total_ns)
    widest = ties.smallest(opened, key=lambda chain: (chain.sending_ns.max(), chain.total_ns))
    distinct = [timed(given)]
    for forward in (shortest, widest):
        for chain in (forward, timed(forward.workers[::-1])):
            if not any(map(chain.has_times_of, distinct)):
                distinct.append(chain)
    names = getattr(links, "sites", ()) or range(int(links.n_sites))
    return [
        StageOrder(chain.workers, tuple(names[site] for site in links.site_of(chain.workers)))
        for chain in distinct[1:]
    ]


class _Chain(NamedTuple):
    """An order of the workers, with the times of a batch's messages, shape ``(messages,)``."""

    workers: np.ndarray
    sending_ns: np.ndarray
    latency_ns: np.ndarray

    @property
    def total_ns(self) -> float:
        return float(self.sending_ns.sum(dtype=float) + self.latency_ns.sum(dtype=float))

    def has_times_of(self, other: _Chain) -> bool:
        return np.array_equal(
            (self.sending_ns, self.latency_ns), (other.sending_ns, other.latency_ns)
        )
