"""The connectivity constants chi_1 and chi_2 that a run assumed, and those of its realized exchanges."""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Sequence
from typing import Any

from decentral.errors import Conflict
from decentral.protocol import Environment
from decentral.simulation.hyperparameters import hyperparameters
from decentral.simulation.setup import Setup
from decentral.topology import Topology
from decentral.trace.stream import Stream
from decentral.trace.trace import Trace

GRAPH_CONSTANTS = ("chi_1", "realized_chi_1", "chi_2", "realized_chi_2")
MOST_WORKERS_FOR_CHI = 1000
"""The largest number of workers for which a run computes and reports the graph constants chi_1 and chi_2.

On larger graphs, this takes longer than a small run. ``decentral topology`` prints the constants of a graph.
"""
RATES_WARNING = 0.2
"""The relative difference between a realized and an assumed graph constant above which a warning is issued."""
ENOUGH_EXCHANGES = 100
"""The number of exchanges per edge above which realized graph constants are reliable enough to compare with assumed ones."""


def realized_environments(trace: Trace | Stream, environments: Sequence[Environment]) -> list[Environment]:
    """Return each seed's environment with the exchange rates that occurred in the trace."""
    of_seeds = []
    for index, environment in enumerate(environments):
        realized = trace.realized_topology(environment.time_unit_s, index)
        if realized is None:
            message = (
                "With constants='realized', step sizes are derived from the pairwise exchanges that occur in the run, but this "
                "run has too few or none. Use constants='assumed', or run for longer."
            )
            raise Conflict("constants", message, "realized")
        nominal = None if environment.exchanges_overlap is None else environment.undirected
        of_seeds.append(dataclasses.replace(environment, topology=realized, nominal_topology=nominal))
    return of_seeds


def has_graph_constants(environment: Environment | None) -> bool:
    """Return whether the graph is undirected, has edges, and is small enough to analyze."""
    return (
        environment is not None
        and isinstance(environment.topology, Topology)
        and 1 < environment.topology.n <= MOST_WORKERS_FOR_CHI
    )


def warn_of_other_constants(setup: Setup, events: Trace | Stream) -> None:
    """Warn if the default step sizes assume other constants than the first seed realized."""
    environment = setup.environments[0]
    # On a time-varying graph the step sizes assume the worst graph, not the average one.
    if not has_graph_constants(environment) or environment.worst is not None:
        return
    # The realized constants are reliable only with ENOUGH_EXCHANGES per edge. This first test is cheap.
    if events.realized_rates()["exchange"] * events.horizon_s < ENOUGH_EXCHANGES:
        return
    nothing_was_derived = hyperparameters([setup.given]) == hyperparameters(setup.algorithms[:1])
    if nothing_was_derived:
        return
    realized_graph = events.realized_topology(environment.time_unit_s, 0)
    if realized_graph is None or realized_graph.total_rate * events.horizon_s < ENOUGH_EXCHANGES * len(
        realized_graph.edges
    ):
        return
    for constant in ("chi_1", "chi_2"):
        assumed = getattr(environment, constant)
        realized = getattr(realized_graph, constant)
        # Step sizes on a cluster already account for the expected losses and waits.
        expected = getattr(environment.delayed.expected_topology, constant)
        if min(abs(realized / assumed - 1), abs(realized / expected - 1)) > RATES_WARNING:
            warnings.warn(
                f"{setup.name}: {constant} of the realized exchanges is {realized:.3g} time units, "
                f"but the step sizes assume {assumed:.3g}. "
                'To derive them from the realized value, set constants="realized".',
                stacklevel=5,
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
        constants[f"realized_{name}"] = [None if graph is None else getattr(graph, name) for graph in graphs]
    return constants
