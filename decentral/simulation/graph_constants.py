"""The connectivity constants chi_1 and chi_2 that a run assumed, and those of its realized exchanges."""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Sequence

from decentral.errors import Conflict
from decentral.protocol import Environment
from decentral.simulation.hyperparameters import hyperparameters
from decentral.simulation.setup import Setup
from decentral.topology import Topology
from decentral.trace.stream import Stream
from decentral.trace.trace import Trace

MOST_WORKERS_FOR_CHI = 1000
"""The largest number of workers for which a run computes and reports the graph constants chi_1 and chi_2.

On larger graphs, this takes longer than a small run. ``decentral topology`` prints the constants of a graph.
"""
RATES_WARNING = 0.2
"""The relative difference between a realized and an assumed graph constant above which a warning is issued."""
ENOUGH = 100
"""The number of exchanges per edge above which realized graph constants are reliable enough to compare with assumed ones."""


def realized_environments(trace: Trace | Stream, environments: Sequence[Environment]) -> list[Environment]:
    """Return each seed's environment with its assumed exchange rates replaced by those measured in the events of ``trace``.

    Raises:
        InvalidInput: The trace has too few pairwise exchanges to determine the rates.
    """
    found = []
    for index, environment in enumerate(environments):
        realized = trace.realized_topology(environment.time_unit_s, index)
        if realized is None:
            message = (
                "With constants='realized', step sizes are derived from the pairwise exchanges that occur in the run, but this "
                "run has too few or none. Use constants='assumed', or run for longer."
            )
            raise Conflict("constants", message, "realized")
        nominal = None if environment.exchanges_overlap is None else environment.undirected
        found.append(dataclasses.replace(environment, topology=realized, nominal_topology=nominal))
    return found


def has_graph_constants(environment: Environment | None) -> bool:
    """Return whether a run's graph constants chi_1 and chi_2, which measure its connectivity, should be reported.

    They are defined for undirected graphs with more than one worker, and take too long to compute for very large graphs.
    """
    return (
        environment is not None
        and isinstance(environment.topology, Topology)
        and 1 < environment.topology.n <= MOST_WORKERS_FOR_CHI
    )


def warn_of_other_constants(setup: Setup, events: Trace | Stream) -> None:
    """Warn if the default step sizes assume a better or worse connected communication graph than the run really had.

    Connectivity is measured by the graph constants chi_1 and chi_2. The values that the step sizes assume are compared with the
    values computed from the exchanges that occurred in the first seed.
    """
    environment = setup.environments[0]
    # On a time-varying graph the step sizes assume the worst graph, not the average one.
    if not has_graph_constants(environment) or environment.worst is not None:
        return
    if events.realized_rates()["exchange"] * events.horizon_s < ENOUGH:  # Even a tree has too few.
        return
    if hyperparameters([setup.given]) == hyperparameters(setup.algorithms[:1]):
        return
    realized = events.realized_topology(environment.time_unit_s, 0)
    if realized is None or realized.total_rate * events.horizon_s < ENOUGH * len(realized.edges):
        return
    for constant in ("chi_1", "chi_2"):
        assumed, happened = getattr(environment, constant), getattr(realized, constant)
        # Step sizes on a cluster already account for the expected losses and waits.
        expected = getattr(environment.delayed.expected_topology, constant)
        if min(abs(happened / assumed - 1), abs(happened / expected - 1)) > RATES_WARNING:
            warnings.warn(
                f"{setup.name}: {constant} of the realized exchanges is {happened:.3g} time units, but the step sizes assume "
                f'{assumed:.3g}. To derive them from the realized value, set constants="realized".',
                stacklevel=5,
            )
