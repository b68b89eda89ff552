"""Execution of several small runs, such as tuning trials, as the seeds of one simulation."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import jax
import numpy as np

from decentral._internal.memoization import SameObject
from decentral.executor.batched.schedule import BatchShapes
from decentral.protocol import Environment, Requirements, StepCosts
from decentral.simulation.outcome import RunOutcome
from decentral.simulation.setup import Setup
from decentral.simulation.simulation import Simulation
from decentral.simulation.weights import exchange_weights
from decentral.trace.merging import merge

Key = TypeVar("Key", bound=Hashable)

_JOINED = "seeds", "problems", "environments", "algorithms", "stops"
"""The fields of a setup that have one item per seed."""

_MAY_DIFFER: dict[type, set[str]] = {
    Setup: {
        # These are joined, and `kind_of` compares what their seeds must have in common.
        *(*_JOINED, "events"),
        # These are replaced in a batch, or they affect only the speed and the rounding.
        *("name", "shapes", "events_wall_s", "request", "execution", "size", "may_stream"),
        # These have shaped the events and the step sizes, or they describe a run's own result.
        *("given", "graph_key", "protocol", "cluster", "placement", "given_stop", "constants"),
        *("trace_name", "warnings", "event_warnings"),
        *("tuned", "tuning_notes", "is_auto_tuned", "tuning"),
    },
    # Each of the remaining fields has only shaped the events and the step sizes, or is read for
    # each seed, or counts through `Setup.shared`.
    Environment: {
        *("topology", "nominal_topology", "assumed_topology", "schedule", "worst", "cluster"),
        *("gradients_per_s", "rates_are_known", "trains_alone", "fewest_ports", "matchmaker"),
        *("exchanges_overlap", "exchanges_in_bursts", "round_clients", "sampled_clients"),
        *("seed", "schedule_seed", "gradient_budget", "gradients_without_outages", "time_unit_s"),
    },
    Requirements: {"exchanges_per_time_unit", "local_steps", "mixings", "algorithm_name"},
    StepCosts: {
        *("optimizer_share", "optimizer_s", "backward_share", "worker_step", "replicas", "service"),
        *("stage_scales", "update_shares", "full_gradient_batches"),
        *("state_bytes", "stage_bytes", "gossip_bytes", "joint_bytes"),
    },
}
"""The fields that may differ within a batch. Any other field keeps runs apart if it differs."""


def kind_of(setup: Setup) -> tuple:
    """Return a key that must be equal for runs that are computed together.

    Every input counts unless ``_MAY_DIFFER`` lists it, so a forgotten one costs only speed.
    """
    # Running large models together would save no time and multiply their memory.
    if setup.executor != "batched":
        return (SameObject(setup),)
    trace = setup.trace
    environments = setup.known_environments
    clusters = (each.cluster_or_default for each in environments)
    # A batch keeps no final states, so runs with other time units are better off alone. Trials
    # need no states.
    unit_s = None if setup.is_trial else setup.units_s.item(0)
    return (
        _compared(setup),
        setup.shared,
        _without_repeats(map(_compared, environments)),
        _without_repeats(cluster.workload for cluster in clusters),
        setup.has_unequal_speeds,
        unit_s,
        # A batch runs the code of its first problem on the data of all.
        {problem.computation_digest for problem in setup.problems},
        trace.n_workers,
        trace.ops,
        trace.banks,
        trace.duration_s is None,
        exchange_weights(setup.algorithms, environments, np.float32) is None,
        # The communication patterns that occur decide where the model is stored and how
        # gradients are scaled.
        {op.pattern for op in trace.ops if trace.counts[op.name]},
        jax.tree.structure(setup.compiled_algorithms[0]),
    )


def _compared(value: Any) -> Any:
    """Return a value without the fields that may differ, in a form that ``==`` can compare."""
    for cls, may_differ in _MAY_DIFFER.items():
        if isinstance(value, cls):
            names = [field.name for field in dataclasses.fields(value)]
            return [_compared(getattr(value, name)) for name in names if name not in may_differ]
    has_arrays = any(getattr(leaf, "ndim", 0) for leaf in jax.tree.leaves(value))
    return SameObject(value) if has_arrays else value


def _without_repeats(values: Iterable) -> list:
    """Drop consecutive equal values, so that the number of seeds does not count."""
    return [value for value, _ in itertools.groupby(values)]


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

    def joined(field: str) -> Any:
        return tuple(item for setup in setups for item in getattr(setup, field))

    batch = dataclasses.replace(
        setups[0],
        name=name,
        events=merge([setup.trace for setup in setups]),
        events_wall_s=0.0,
        warnings=(),
        shapes=shapes,
        record=dataclasses.replace(setups[0].record, final="none"),
        **{field: joined(field) for field in _JOINED},
    )
    return Simulation(batch, tolerant=True)


def outcomes(simulation: Simulation, setups: Sequence[Setup]) -> Iterator[RunOutcome]:
    """Yield the outcome of each run that was passed to :func:`together`."""
    first = 0
    for setup in setups:
        yield RunOutcome(simulation, first, setup)
        first += len(setup.seeds)
