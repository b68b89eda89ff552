"""The leaderboard entries and tuning grids of the algorithms that a user has registered."""

from __future__ import annotations

import dataclasses
import warnings
from collections.abc import Mapping
from typing import Any

from decentral.algorithm import DiLoCo
from decentral.algorithm.base import fill
from decentral.config.grid import points
from decentral.config.overrides import (
    algorithm_tables,
    changed,
)
from decentral.config.plugins import registered
from decentral.errors import InvalidInput
from decentral.protocol import PROTOCOLS, Environment, Requirements
from decentral.protocol.defaults import changed_settings
from decentral.spec.spec import Spec, validate

RATE_OF = {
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
    """Add the algorithms that the user has registered to a leaderboard's spec, each with a grid of hyperparameters to tune."""
    spec, listed = validate(tables, where), algorithm_tables(tables)
    grids, environment = spec.grids(), Environment(spec.topology_of(spec.seed))
    for kind in registered("algorithm"):
        if any(table["kind"] == kind for table in listed):
            continue
        table: dict[str, Any] = {"kind": kind}
        algorithm = validate(with_only(tables, table), where).algorithms()[kind]
        requirements = algorithm.requirements(environment)
        table["protocol"] = _protocol_table(
            algorithm.default_protocol(spec.topology.n, spec.cluster_object())
        )
        if hasattr(algorithm, "optimizer") and "optimizer" in listed[0]:
            table["optimizer"] = listed[0]["optimizer"]
        if grid := _grid_of(spec, table, algorithm, requirements):
            grids[kind] = grid
        elif grids:
            warnings.warn(
                f"{kind} is not tuned, because it has no optimizer and no learning_rate.", stacklevel=3
            )
        listed.append(table)
    return changed(tables, {"algorithm": listed} | ({"tune.algorithm": grids} if spec.tune else {}))


def _protocol_table(protocol: Any) -> dict[str, Any]:
    """Return the table of a spec that describes a protocol object."""
    kinds = {cls: kind for kind, cls in PROTOCOLS.items()}
    if type(protocol) not in kinds:
        advice = 'Decorate its class with @decentral.register("protocol").'
        raise InvalidInput("default_protocol", protocol, "a protocol that a spec can name", advice)
    return {"kind": kinds[type(protocol)], **changed_settings(protocol)}


def _grid_of(
    spec: Spec, table: dict[str, Any], algorithm: Any, requirements: Requirements
) -> dict[str, list]:
    """Choose the hyperparameter grid with which the leaderboard tunes a user-defined algorithm.

    The experiment file has grids only for the algorithms that it lists. The new grid is adapted from those.

    Args:
        spec: The contents of the experiment file.
        table: The settings of the user's algorithm. The defaults of tuned hyperparameters are added to this dictionary in
            place, so that tuning starts from them.
        algorithm: The user's algorithm with its default hyperparameters.
        requirements: The communication that this algorithm needs, such as its number of local steps per round.

    Returns:
        A dictionary that maps each hyperparameter, such as ``"optimizer.learning_rate"``, to the values to try.
    """
    tune, grids = spec.tune_object(), spec.grids()
    if tune is None:
        return {}
    first, grid = grids.get(spec.algorithm_names()[0], {}), dict[str, list]()
    if "optimizer" in table:
        grid = {
            key: values
            for key, values in first.items()
            if key.startswith("optimizer.") or tune.trials is None
        }
    elif rate := getattr(algorithm, "learning_rate", None):
        count = len(points(first)) if tune.trials is None else 11
        grid = {"learning_rate": [rate * 2.0 ** (k - count // 2) for k in range(count)]}
    if tune.trials is None:  # A full grid has the same number of points for every algorithm.
        return grid
    rate_key = RATE_OF.get(table["protocol"]["kind"])
    # The longest list of a key comes last and is kept.
    lists = dict(
        sorted((item for own in grids.values() for item in own.items()), key=lambda item: len(item[1]))
    )
    key, fields = f"protocol.{rate_key}", {field.name for field in dataclasses.fields(algorithm)}
    if rate_key == "local_steps" and rate_key in fields:
        # The algorithm may compute with this number, as SCAFFOLD does, so the protocol must not override it.
        lists[rate_key] = lists.get(key, lists.get(rate_key, []))
    elif key in lists and not requirements.exact_rounds:
        grid[key] = lists[key]
        if rate_key == "local_steps":
            table["protocol"][rate_key] = requirements.local_steps
            grid[key] = sorted({*lists[key], requirements.local_steps})
    defaults = _with_defaults(algorithm)
    for key, values in lists.items():
        default: Any = getattr(defaults, key, None)
        is_tuned = type(default) is float or (key == rate_key == "local_steps" and type(default) is int)
        if is_tuned and key in fields and key not in grid:
            accepted = [value for value in values if _accepts(algorithm, key, value)]
            table[key], grid[key] = default, sorted({*accepted, default})
    # As for the listed methods, the outer momentum is tuned instead of the inner one.
    if "outer_learning_rate" in grid:
        grid.pop("optimizer.b1", None)
    return grid


def _with_defaults(algorithm: Any) -> Any:
    """Fill in the default hyperparameters of a DiLoCo algorithm's outer optimizer, and return the completed algorithm.

    :class:`~decentral.DiLoCo` and its subclasses leave these unset until a run starts. Other algorithms are returned unchanged.
    """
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
