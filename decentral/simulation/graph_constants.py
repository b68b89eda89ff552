"""The assumed and the realized connectivity constants chi_1 and chi_2 of a run."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, TypeGuard

from decentral.errors import Conflict
from decentral.protocol import Environment
from decentral.topology import Topology
from decentral.trace.stream import Stream
from decentral.trace.trace import Trace

GRAPH_CONSTANTS = ("chi_1", "realized_chi_1", "chi_2", "realized_chi_2")
MOST_WORKERS_FOR_CHI = 1000
"""The largest number of workers for which a run reports chi_1 and chi_2.

On larger graphs, this takes longer than a small run. ``decentral topology`` prints the
constants of a graph.
"""


def realized_environments(
    trace: Trace | Stream, environments: Sequence[Environment]
) -> list[Environment]:
    """Return each seed's environment with the exchange rates that occurred in the trace."""
    of_seeds = []
    for index, environment in enumerate(environments):
        realized = trace.realized_topology(environment.time_unit_s, index)
        if realized is None:
            message = (
                "With constants='realized', step sizes are derived from the pairwise exchanges "
                "that occur in the run, but this run has too few or none. Use constants='assumed', "
                "or run for longer."
            )
            raise Conflict("constants", message, "realized")
        assumed = None if environment.exchanges_overlap is None else environment.undirected
        of_seeds.append(
            dataclasses.replace(environment, topology=realized, assumed_topology=assumed)
        )
    return of_seeds


def has_graph_constants(environment: Environment | None) -> TypeGuard[Environment]:
    """Return whether the graph is undirected, is in use, and is small enough to analyze."""
    return (
        environment is not None
        and not environment.trains_alone
        and isinstance(environment.topology, Topology)
        and 1 < environment.topology.n <= MOST_WORKERS_FOR_CHI
    )


def graph_constants(trace: Trace | Stream, environments: Sequence[Environment]) -> dict[str, Any]:
    """Return the entries ``GRAPH_CONSTANTS`` of ``Result.info``, each with one value per seed."""
    graphs = [
        trace.realized_topology(environment.time_unit_s, index)
        for index, environment in enumerate(environments)
    ]
    constants = {}
    for name in ("chi_1", "chi_2"):
        constants[name] = [getattr(environment, name) for environment in environments]
        constants[f"realized_{name}"] = [
            None if graph is None else getattr(graph, name) for graph in graphs
        ]
    return constants
