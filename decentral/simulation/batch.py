"""Execution of several small runs, such as tuning trials, as the seeds of one simulation."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import jax
import numpy as np

from decentral.algorithm.base import Algorithm
from decentral.executor.batched.schedule import BatchShapes
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.setup import Setup
from decentral.simulation.simulation import Simulation
from decentral.simulation.weights import exchange_weights
from decentral.trace.merging import merge

Key = TypeVar("Key", bound=Hashable)


def kind_of(setup: Setup) -> tuple:
    """Return a key that must be equal for runs that are computed together.

    The caller must also compare their problems and recording options.
    """
    # Running large models together would save no time and multiply their memory.
    if setup.executor != "batched":
        return (id(setup),)  # No other run has this key.
    trace = setup.trace
    environments = setup.known_environments
    algorithms = setup.algorithms
    environment = environments[0]
    # A simulation reads its time unit, cluster and message sizes from its first seed, so
    # they must agree.
    has_unequal_speeds = environment.cluster is not None and environment.cluster.unequal
    # A trial needs its time unit only for the algorithm's flow.
    needs_unit = not setup.is_trial or type(algorithms[0]).flow is not Algorithm.flow
    unit_s = environment.time_unit_s if needs_unit else None
    timing = unit_s, has_unequal_speeds, trace.duration_s is None
    sizes = (
        environment.cluster_or_default.workload,
        environment.costs.activation_bytes,
        environment.costs.cut_bytes,
        environment.costs.message_bytes,
        environment.costs.reply_bytes,
        environment.costs.message_shares,
        environment.neighbors.shape if environment.requirements.per_neighbor else None,
    )
    weights = exchange_weights(algorithms, environments, np.float32)
    # One environment that does not specify whether its exchanges overlap would switch off the step
    # weights of all seeds.
    missing_weights = environment.exchanges_overlap is None, weights is None
    # The communication patterns that occur decide where the model is stored and how
    # gradients are scaled.
    patterns = {op.pattern for op in trace.ops if trace.counts[op.name]}
    return (
        trace.ops,
        trace.banks,
        timing,
        sizes,
        missing_weights,
        patterns,
        jax.tree.structure(setup.compiled_algorithms[0]),
    )


def group_by_kind(kinds: Mapping[Key, Sequence]) -> list[list[Key]]:
    """Group the keys of a mapping by equal values, preserving their order."""
    groups: list[tuple[Any, list[Key]]] = []  # Tree structures are compared instead of hashed.
    for key, kind in kinds.items():
        for other, members in groups:
            if other == kind:
                members.append(key)
                break
        else:
            groups.append((kind, [key]))
    return [members for _, members in groups]


def together(setups: Sequence[Setup], name: str, shapes: BatchShapes | None = None) -> Simulation:
    """Return one simulation of similar runs, which reuses the code compiled for ``shapes``.

    The simulation tolerates runs that diverge.
    """

    def joined(field: str) -> tuple:
        return tuple(item for setup in setups for item in getattr(setup, field))

    batch = dataclasses.replace(
        setups[0],
        name=name,
        events=merge([setup.trace for setup in setups]),
        events_wall_s=0.0,
        warnings=(),
        shapes=shapes,
        record=dataclasses.replace(setups[0].record, final="none"),
        seeds=joined("seeds"),
        problems=joined("problems"),
        environments=joined("environments"),
        algorithms=joined("algorithms"),
    )
    return Simulation(batch, tolerant=True)


def outcomes(simulation: Simulation, setups: Sequence[Setup]) -> Iterator[RunOutcome]:
    """Yield the outcome of each run that was passed to :func:`together`."""
    first = 0
    for setup in setups:
        yield RunOutcome(simulation, first, setup)
        first += len(setup.seeds)
