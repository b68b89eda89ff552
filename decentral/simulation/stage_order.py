"""The rule by which runs and cost estimates order a pipeline's stages along the network."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import itemgetter

from decentral.algorithm import Algorithm
from decentral.cluster import Cluster
from decentral.cluster.loading.placement import has_fixed_order, reordered, with_workers_in_order
from decentral.errors import InvalidInput, collected_warnings
from decentral.problem import Problem
from decentral.protocol import Environment, Pipeline
from decentral.protocol.pipelines.stage_links import orders_along_network
from decentral.simulation.environment import environment_of
from decentral.topology import DirectedTopology, Topology

Graph = Topology | DirectedTopology
Placement = tuple[str | int, ...]
SMALLEST_GAIN = 1.02
"""The gain in throughput that a search takes seriously, since throughputs err by about 2%."""


@dataclass(frozen=True, eq=False)
class PipelineOption:
    """A pipeline with some number of micro-batches and some order of the workers."""

    protocol: Pipeline
    algorithm: Algorithm
    graph: Graph
    cluster: Cluster
    environment: Environment

    @cached_property
    def update_s(self) -> float:
        """The duration of an update in a short simulation."""
        return self.protocol.simulated_update_s(self.environment)

    @property
    def fits(self) -> bool:
        """Whether the stages fit into the memory of any named devices."""
        step = self.environment.worker_step
        return step is None or bool(step.memory.fits)


def pipeline_options(
    protocol: Pipeline,
    algorithms: Sequence[Algorithm],
    problem: Problem | None,
    graph: Graph,
    cluster: Cluster,
    *,
    stages: int | None = None,
    seed: int = 0,
) -> list[PipelineOption]:
    """Return the options that can run, or only those that fit into memory if any does."""
    options = []
    for algorithm in algorithms:
        with contextlib.suppress(InvalidInput), collected_warnings():
            environment = environment_of(
                protocol, graph, algorithm, problem, cluster, stages=stages, seed=seed
            ).for_seed(seed)
            options.append(PipelineOption(protocol, algorithm, graph, cluster, environment))
    return [option for option in options if option.fits] or options


def along_network(
    given: list[PipelineOption],
    options_on: Callable[[Graph, Cluster], list[PipelineOption]],
    fastest: Callable[[list[PipelineOption]], PipelineOption] = itemgetter(0),
) -> tuple[list[PipelineOption], Placement | None]:
    """Return the options whose stages follow the network and their sites, or ``given`` and None.

    The order stays if the user has fixed it, or if each other one gains little or cannot run.
    """
    if has_fixed_order(given[0].cluster):
        return given, None
    first = best = fastest(given)
    chosen: tuple[list[PipelineOption], Placement | None] = given, None
    for order in orders_along_network(first.environment):
        graph = first.graph
        # The nodes of the user's graph stay at their sites, whereas a family of graphs joins ranks.
        if isinstance(graph, Topology) and (graph.labels or graph.network is not None):
            graph = with_workers_in_order(graph, order.workers)
        if options := options_on(graph, reordered(first.cluster, order.workers)):
            rival = fastest(options)
            if rival.fits and SMALLEST_GAIN * rival.update_s < best.update_s:
                best, chosen = rival, (options, order.placement)
    return chosen
