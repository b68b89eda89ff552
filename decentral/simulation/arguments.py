"""Conversion of the tables of a spec into objects, for specs and for the arguments of ``simulate``.

Every function returns an object of the right type as it is, and raises
:class:`~decentral.InvalidInput` for a value that is neither such an object nor a valid table.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable, Mapping
from typing import Any

from decentral._internal.config.kinds import as_tuples, build_from_table, function_of, split_table
from decentral._internal.config.overrides import table_of_name
from decentral.algorithm.base import Algorithm
from decentral.cluster.cluster import Cluster
from decentral.errors import check_keys
from decentral.executor.choice import on_device_for
from decentral.problem import PROBLEMS, Problem
from decentral.protocol import PROTOCOLS, Protocol
from decentral.results.record import Record
from decentral.simulation.topologies import check_kind, seeded

Table = Mapping[str, Any]
RECORDS = {"uniform": Record}


def protocol_for(
    algorithm: Algorithm, n_workers: int, cluster: Cluster | None, *choices: Any
) -> Protocol:
    """Return an algorithm's protocol, given the user's choices from general to specific.

    None leaves the earlier choice or the algorithm's default in place, and a table without ``kind``
    changes its settings.
    """
    if not choices:
        return algorithm.default_protocol(n_workers, cluster)
    *earlier, choice = choices
    if choice is None:
        return protocol_for(algorithm, n_workers, cluster, *earlier)
    if isinstance(choice, Mapping) and "kind" not in choice:
        return _with_settings(
            protocol_for(algorithm, n_workers, cluster, *earlier), choice, algorithm
        )
    return as_protocol(choice)


def as_protocol(value: Any) -> Protocol:
    """Convert a protocol, its class, its name or its table."""
    # Protocols are defined by their methods and need not have a common base class.
    if not hasattr(value, "environment"):
        return build_from_table("protocol", value, PROTOCOLS, ())
    if isinstance(value, type):
        return build_from_table("protocol", value.__name__, {value.__name__: value}, ())
    return value


def _with_settings(protocol: Any, settings: Table, algorithm: Algorithm) -> Protocol:
    """Return a copy of a protocol with other values for some of its fields."""
    names = [field.name for field in dataclasses.fields(protocol)]
    owner = f"The protocol {type(protocol).__name__} of {type(algorithm).__name__}"
    check_keys("protocol", settings, names, names, of=owner, also=["kind"])
    return dataclasses.replace(
        protocol, **{key: as_tuples(value) for key, value in settings.items()}
    )


def as_record(value: Record | Mapping | None) -> Record:
    """Convert a table of recording options. None gives the defaults."""
    return build_from_table("record", {} if value is None else value, RECORDS, Record, "uniform")


def workers_of(problem: Problem | Mapping | str) -> int | None:
    """Return the number of workers that a problem or its table states, or None."""
    if isinstance(problem, Mapping):
        return problem.get("n")
    return problem.n_workers if isinstance(problem, Problem) else None


def as_problem(value: Problem | Mapping | str, seed: int, n: int) -> Problem:
    """Convert a problem's table. ``seed`` and ``n`` apply unless it has its own."""
    if isinstance(value, Problem):
        with on_device_for(value):  # A PyTorch model computes a trial gradient.
            value.refresh()
        return value
    kind, arguments = split_table("problem", table_of_name(value), PROBLEMS)
    check_kind("problem", kind, PROBLEMS)
    arguments.setdefault("n", n)
    arguments = seeded(PROBLEMS[kind], arguments, seed)
    return function_of("problem", PROBLEMS, kind, arguments)(**arguments)


def takes_seed(table: Any, kinds: Mapping[str, Callable]) -> bool:
    """Return whether a table leaves its constructor's argument ``seed`` to the run."""
    table = table_of_name(table)
    if not isinstance(table, Mapping):
        return False
    build = kinds.get(str(table.get("kind")))
    return (
        build is not None and "seed" in inspect.signature(build).parameters and "seed" not in table
    )
