"""Runs that are computed together, as replicas of one trace: the points of a tuning grid, and small runs of a sweep."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import jax
import numpy as np

from decentral.cost.simulated_cluster import Projected
from decentral.engine.trace import Trace, merge
from decentral.simulation.initial_state import step_weights
from decentral.simulation.outcome import Outcome
from decentral.simulation.simulation import Simulation

if TYPE_CHECKING:
    from decentral.spec.build import Prepared

Key = TypeVar("Key", bound=Hashable)


def trace_of(prepared: Prepared, name: str) -> Trace:
    """An algorithm's events, all of them; of what is merged they are kept."""
    trace = prepared.traces[prepared.trace_of[name]]
    assert isinstance(trace, Trace)
    return trace


def kind_of(prepared: Prepared, name: str) -> tuple:
    """Return what the runs of an algorithm must have in common to be computed as replicas of one simulation.

    This has to include everything that :class:`Simulation` reads from its first replica alone, or decides for all replicas
    at once, unless it follows from the problem or the record table, which the callers keep equal.
    """
    trace, networks, algorithms = trace_of(prepared, name), prepared.networks[name], prepared.algorithms[name]
    network = networks[0]
    unequal = network.cluster is not None and network.cluster.unequal
    clock = network.time_unit_s, unequal, trace.duration_s is None
    sizes = isinstance(network.cluster, Projected), network.demand.message_bytes, network.demand.reply_bytes
    # One network that does not know whether its exchanges overlap would switch off the step weights of all replicas.
    weights = network.exchanges_overlap is None, step_weights(algorithms, networks, np.float32)[0] is None
    # The meetings that occur decide who holds the model and how gradients are scaled.
    meetings = {op.meeting for op in trace.ops if trace.counts[op.name]}
    return trace.ops, trace.banks, clock, sizes, weights, meetings, jax.tree.structure(algorithms[0])


def alike(kinds: Mapping[Key, Any]) -> list[list[Key]]:
    """The keys of equal values together, in order."""
    groups: list[tuple[Any, list[Key]]] = []  # tree structures are compared, not hashed
    for key, kind in kinds.items():
        for other, members in groups:
            if other == kind:
                members.append(key)
                break
        else:
            groups.append((kind, [key]))
    return [members for _, members in groups]


def together(runs: Sequence[tuple[Prepared, str]], name: str) -> Simulation:
    """One simulation of several runs, each with all its seeds; one that diverges spares the others.

    Args:
        runs: what was prepared, and which of its algorithms.
        name: of the simulation.
    """
    return Simulation(
        merge([trace_of(*run) for run in runs]),
        [problem for prepared, _ in runs for problem in prepared.problems],
        [algorithm for prepared, own in runs for algorithm in prepared.algorithms[own]],
        network=[network for prepared, own in runs for network in prepared.networks[own]],
        record=runs[0][0].record,
        name=name,
        tolerant=True,
    )


def outcomes(simulation: Simulation, runs: Sequence[tuple[Prepared, str]]) -> Iterator[Outcome]:
    """What each of the runs of :func:`together` came to, as if it had run by itself."""
    first = 0
    for prepared, name in runs:
        trace = trace_of(prepared, name)
        yield Outcome(simulation, first, trace, prepared.trace_warnings[name])
        first += len(trace.replicas)
