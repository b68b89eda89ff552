"""The leaderboard entries and tuning grids of the algorithms that a user has registered.

A *table* is a part of a spec as a dictionary. A *grid* maps dotted keys to the values that tuning tries.
"""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Mapping
from typing import Any

from decentral.algorithm import Algorithm, DiLoCo
from decentral.algorithm.base import fill
from decentral.config.grid import points
from decentral.config.overrides import (
    algorithm_tables,
    changed,
)
from decentral.config.plugins import registered
from decentral.errors import InvalidInput
from decentral.protocol import PROTOCOLS, Environment, Protocol, Requirements
from decentral.protocol.defaults import changed_settings
from decentral.spec.spec import Spec, validate

Grid = dict[str, list]
"""The values to try for each hyperparameter, by its dotted key."""
FREQUENCY_KEYS = {
    "poisson": "exchanges_per_time_unit",
    "rendezvous": "exchanges_per_gradient",
    "mailbox": "messages_per_gradient",
    "federated": "local_steps",
    "all_reduce": "accumulate",
    "overlapped": "group",
    "rounds": "local_steps",
}
"""For each protocol, the name of the setting that determines how often workers communicate."""


def with_registered(tables: dict[str, Any], where: str) -> dict[str, Any]:
    """Add the registered algorithms that a spec does not list, each with a grid to tune.

    ``tables`` is the unvalidated spec, of which a changed copy is returned. ``where`` names it in errors.
    """
    spec = validate(tables, where)
    entries = algorithm_tables(tables)
    grids = spec.grids()
    environment = Environment(spec.topology_of(spec.seed))
    for kind in registered("algorithm"):
        if any(table["kind"] == kind for table in entries):
            continue
        # Build the algorithm with its defaults, to learn its protocol and its hyperparameters.
        table: dict[str, Any] = {"kind": kind}
        algorithm = validate(with_only(tables, table), where).algorithms()[kind]
        requirements = algorithm.requirements(environment)
        table["protocol"] = _protocol_table(
            algorithm.default_protocol(spec.topology.n, spec.cluster_object())
        )
        if hasattr(algorithm, "optimizer") and "optimizer" in entries[0]:
            table["optimizer"] = entries[0]["optimizer"]
        grid = _grid_of(spec, table, algorithm, requirements)
        if grid:
            grids[kind] = grid
        elif grids:
            warnings.warn(
                f"{kind} is not tuned, because it has no optimizer and no learning_rate.", stacklevel=3
            )
        entries.append(table)
    changes: dict[str, Any] = {"algorithm": entries}
    if spec.tune:
        changes["tune.algorithm"] = grids
    return changed(tables, changes)


def _protocol_table(protocol: Protocol) -> dict[str, Any]:
    """Return the table of a spec that describes a protocol object."""
    kinds = {cls: kind for kind, cls in PROTOCOLS.items()}
    if type(protocol) not in kinds:
        advice = 'Decorate its class with @decentral.register("protocol").'
        raise InvalidInput("default_protocol", protocol, "a protocol that a spec can name", advice)
    return {"kind": kinds[type(protocol)], **changed_settings(protocol)}


def _grid_of(spec: Spec, table: dict[str, Any], algorithm: Any, requirements: Requirements) -> Grid:
    """Adapt the spec's grids to a registered algorithm.

    The defaults of the tuned hyperparameters are added to its ``table``, so that tuning starts from them.
    """
    tune = spec.tune_object()
    if tune is None:
        return {}
    # Without a budget of trials, every point of the grid is run.
    is_full_grid = tune.trials is None
    grid = _optimizer_grid(spec, table, algorithm, is_full_grid)
    if is_full_grid:  # A full grid has the same number of points for every algorithm.
        return grid

    # Tune how often workers communicate, with the values that the spec tries for its own algorithms.
    spec_values = _longest_lists(spec)
    algorithm_fields = {field.name for field in dataclasses.fields(algorithm)}
    frequency_key = FREQUENCY_KEYS.get(table["protocol"]["kind"])
    protocol_key = f"protocol.{frequency_key}"
    if frequency_key == "local_steps" and frequency_key in algorithm_fields:
        # The algorithm may compute with this number, as SCAFFOLD does, so the protocol must not override it.
        # The loop below tunes it as a field of the algorithm instead.
        spec_values[frequency_key] = spec_values.get(protocol_key, spec_values.get(frequency_key, []))
    elif protocol_key in spec_values and not requirements.exact_rounds:
        # The algorithm does not fix the length of a round, so the protocol's setting can be tuned.
        grid[protocol_key] = spec_values[protocol_key]
        if frequency_key == "local_steps":
            table["protocol"][frequency_key] = requirements.local_steps
            grid[protocol_key] = sorted({*spec_values[protocol_key], requirements.local_steps})

    # Also tune each field that the spec tunes under the same name, if it is a float or the local steps.
    defaults = _with_defaults(algorithm)
    for key, values in spec_values.items():
        default: Any = getattr(defaults, key, None)
        is_local_steps = key == frequency_key == "local_steps" and type(default) is int
        is_tunable = type(default) is float or is_local_steps
        if is_tunable and key in algorithm_fields and key not in grid:
            accepted = [value for value in values if _accepts(algorithm, key, value)]
            table[key] = default
            grid[key] = sorted({*accepted, default})
    # As for the listed methods, the outer momentum is tuned instead of the inner one.
    if "outer_learning_rate" in grid:
        grid.pop("optimizer.b1", None)
    return grid


def _optimizer_grid(spec: Spec, table: dict[str, Any], algorithm: Algorithm, is_full_grid: bool) -> Grid:
    """Return the first listed algorithm's optimizer grid, or powers of 2 around a plain learning rate."""
    first_grid = spec.grids().get(spec.algorithm_names()[0], {})
    if "optimizer" in table:
        return {
            key: values for key, values in first_grid.items() if is_full_grid or key.startswith("optimizer.")
        }
    rate = getattr(algorithm, "learning_rate", None)
    if not rate:
        return {}
    count = len(points(first_grid)) if is_full_grid else 11
    return {"learning_rate": [rate * 2.0 ** (index - count // 2) for index in range(count)]}


def _longest_lists(spec: Spec) -> Grid:
    """Return the longest list of values that any of the spec's grids has for each key."""
    entries = [entry for grid in spec.grids().values() for entry in grid.items()]
    return dict(sorted(entries, key=lambda entry: len(entry[1])))


def _with_defaults(algorithm: Algorithm) -> Algorithm:
    """Fill in the defaults of DiLoCo's outer optimizer, which are otherwise unset until a run starts."""
    if isinstance(algorithm, DiLoCo) and algorithm.outer_optimizer is None:
        return fill(algorithm, **algorithm.outer_defaults)
    return algorithm


def _accepts(algorithm: Any, name: str, value: Any) -> bool:
    """Return whether the algorithm's constructor accepts ``value`` for its argument ``name``."""
    try:
        dataclasses.replace(algorithm, **{name: value})
    except InvalidInput:
        return False
    return True


def with_only(tables: Mapping[str, Any], algorithm: dict[str, Any]) -> dict[str, Any]:
    """Return a spec with only this algorithm, and without tuning."""
    return {key: value for key, value in tables.items() if key != "tune"} | {"algorithm": [algorithm]}
