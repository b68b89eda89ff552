"""The leaderboard entries and tuning grids of the algorithms that a user has registered."""

import dataclasses
import warnings
from typing import Any

from decentral import (
    D2,
    EXTRA,
    LTADMM,
    Algorithm,
    Cluster,
    DiLoCo,
    Environment,
    InvalidInput,
    Protocol,
    QuasiGlobalMomentum,
    topology,
)
from decentral.algorithm import ALGORITHMS
from decentral.protocol import PROTOCOLS, Requirements
from paper_figures.leaderboard._specs import Grid, Table, changed, grid_of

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
WITH_OWN_SCHEDULE = (D2, EXTRA, LTADMM, QuasiGlobalMomentum)
"""The algorithms that have no optimizer, and take a schedule themselves."""


def registered_algorithms() -> dict[str, type[Algorithm]]:
    """Return the user's algorithms by their kind."""
    return {kind: cls for kind, cls in ALGORITHMS.items() if not cls.__module__.startswith("decentral.")}


def with_registered(board: Table) -> Table:
    """Return a board spec with the registered algorithms that it does not list, each with a grid to tune."""
    listed = list(board["algorithm"].values())
    listed_kinds = {table["kind"] for table in listed}
    optimizer = listed[0].get("optimizer")
    schedule = optimizer.get("schedule") if isinstance(optimizer, dict) else None
    # The lists for all methods are written out for each, because a registered algorithm may lack those hyperparameters.
    extended = changed(
        board, {"tune.algorithm": {method: grid_of(board, method) for method in board["algorithm"]}}
    )
    for kind, cls in registered_algorithms().items():
        if kind in listed_kinds:
            continue
        algorithm = _with_defaults(kind, cls)
        # The algorithm gets the same protocol in all settings, so that is chosen for a plain cluster.
        n_workers = board["topology"]["n"]
        protocol = algorithm.default_protocol(n_workers, Cluster())
        requirements = algorithm.requirements(Environment(topology.named("complete", n=n_workers)))
        table: Table = {"kind": kind, "protocol": _protocol_table(protocol)}
        if hasattr(algorithm, "optimizer") and optimizer:
            table["optimizer"] = optimizer
        elif schedule and isinstance(algorithm, WITH_OWN_SCHEDULE):
            table["schedule"] = schedule
        elif schedule:
            message = f"{kind} has no optimizer, so its learning rate does not decay like those of the other methods."
            warnings.warn(f"{message} Derive it from WithOptimizer for a fair comparison.", stacklevel=3)
        grid = _grid_of(board, table, algorithm, requirements)
        if not grid:
            warnings.warn(
                f"{kind} is not tuned, because it has no optimizer and no learning_rate.", stacklevel=3
            )
        extended["algorithm"][kind] = table
        extended["tune"]["algorithm"][kind] = grid
    return extended


def _with_defaults(kind: str, cls: type[Algorithm]) -> Algorithm:
    try:
        return cls()
    except TypeError as error:
        advice = f"{error}. Give its arguments defaults, or list it in the spec."
        raise InvalidInput("algorithm", kind, "an algorithm that needs no arguments", advice) from None


def _protocol_table(protocol: Protocol) -> Table:
    """Return the table of a spec that describes a protocol object."""
    kinds = {cls: kind for kind, cls in PROTOCOLS.items()}
    if type(protocol) not in kinds:
        advice = 'Decorate its class with @decentral.register("protocol").'
        raise InvalidInput("default_protocol", protocol, "a protocol that a spec can name", advice)
    table = {"kind": kinds[type(protocol)]}
    for field in dataclasses.fields(protocol):  # pyright: ignore[reportArgumentType]
        value = getattr(protocol, field.name)
        if field.init and value != field.default:
            table[field.name] = value
    return table


def _grid_of(board: Table, table: Table, algorithm: Any, requirements: Requirements) -> Grid:
    """Adapt the spec's grids to a registered algorithm.

    The defaults of the tuned hyperparameters are added to its ``table``, so that tuning starts from them.
    """
    grid = _optimizer_grid(board, table, algorithm)

    # Tune how often workers communicate, with the values that the spec tries for its own algorithms.
    spec_values = _longest_lists(board)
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
    for key, values in spec_values.items():
        default = _default_of(algorithm, key)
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


def _optimizer_grid(board: Table, table: Table, algorithm: Algorithm) -> Grid:
    """Return the first listed method's optimizer grid, or powers of 2 around a plain learning rate."""
    if "optimizer" in table:
        first_grid = grid_of(board, next(iter(board["algorithm"])))
        return {key: values for key, values in first_grid.items() if key.startswith("optimizer.")}
    rate = getattr(algorithm, "learning_rate", None)
    if not rate:
        return {}
    return {"learning_rate": [rate * 2.0**exponent for exponent in range(-5, 6)]}


def _longest_lists(board: Table) -> Grid:
    """Return the longest list of values that any method's grid has for each key."""
    entries = [entry for method in board["algorithm"] for entry in grid_of(board, method).items()]
    return dict(sorted(entries, key=lambda entry: len(entry[1])))


def _default_of(algorithm: Algorithm, name: str) -> Any:
    """Return a hyperparameter's value. Those of DiLoCo's outer optimizer are otherwise unset until a run starts."""
    value = getattr(algorithm, name, None)
    if value is None and isinstance(algorithm, DiLoCo) and algorithm.outer_optimizer is None:
        return algorithm.outer_defaults.get(name)
    return value


def _accepts(algorithm: Any, name: str, value: Any) -> bool:
    """Return whether the algorithm's constructor accepts ``value`` for its argument ``name``."""
    try:
        dataclasses.replace(algorithm, **{name: value})
    except InvalidInput:
        return False
    return True
