"""The validation of single tables of a spec, and the construction of the objects that they describe.

A table's *category* is its role, such as ``"topology"``. Its keys are the arguments of the function or class
that its ``kind`` names, so nothing is declared twice. A validated table is a frozen dataclass.
Error messages are appended to a list ``problems``, so that all can be reported together.
"""

from __future__ import annotations

import dataclasses
import difflib
import inspect
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, Literal

from decentral.algorithm import ALGORITHMS
from decentral.algorithm.base import NAMED_METHODS, OPTIMIZERS, as_algorithm, expand_method, method_name
from decentral.cluster.cluster import Cluster
from decentral.cluster.keys import KEYS as CLUSTER_KEYS
from decentral.config import schema as grammar
from decentral.config.kinds import made
from decentral.config.overrides import algorithm_names, algorithm_tables
from decentral.errors import (
    InvalidInput,
    attempt,
    shown,
    suggest,
)
from decentral.results.folder import check_name
from decentral.simulation.tables import as_cluster, as_problem, as_topology
from decentral.spec.registry import DEFAULT_KINDS, REGISTRIES
from decentral.topology import DIRECTED

MORE: dict[str, dict[str, Any]] = {
    "algorithm": {"name": str, "constants": str, "protocol": Any},
    "cluster": CLUSTER_KEYS,
    "topology": {"rates": str},
}
"""The keys that a table accepts in addition to the arguments of its kind, with their types."""
TYPES: dict[str, dict[str, Any]] = {
    "algorithm": dict.fromkeys(OPTIMIZERS, dict),
    "cluster": dict.fromkeys([*CLUSTER_KEYS, "workload", "warnings"]),
    "problem": {"n": None, "seed": int},  # The number of workers comes from the topology.
    "topology": {"seed": int},
    "record": {"states": None},  # A run folder does not store intermediate states.
}
"""The types that replace the annotations of some arguments in a spec. None marks an argument that a spec cannot set."""
CHEAP_N = 1024
"""The largest number of workers for which validation builds the graph, to report its errors together with all others."""


def read_algorithm_tables(given: Any, problems: list[str]) -> tuple[Any, ...]:
    """Validate the ``[[algorithm]]`` tables and their names."""
    given = [given] if isinstance(given, Mapping) else given
    if not isinstance(given, list) or not given:
        kinds = ", ".join(sorted(ALGORITHMS))
        problems.append(
            f"algorithm: The spec needs at least one [[algorithm]] table, whose kind is one of {kinds}."
        )
        return ()
    read = []
    for number, table in enumerate(given):
        own = table.get("name", table.get("kind")) if isinstance(table, Mapping) else None
        key = f"algorithm.{own}" if isinstance(own, str) else f"algorithm.{number}"
        read.append(read_table(key, table, "algorithm", problems))
        if isinstance(own, str):
            attempt(lambda: check_name("algorithm.name", own), problems)  # noqa: B023  It is called immediately.
    problems += misspelled_names({"algorithm": given}, algorithm_names({"algorithm": given}))
    # The names are used in file names, and some file systems are case-insensitive.
    names = [name.lower() for name in algorithm_names({"algorithm": given})]
    problems += [
        f"algorithm.{name}: {names.count(name)} algorithms have this name (ignoring case). "
        "Give each a distinct name with the key 'name'."
        for name in dict.fromkeys(names)
        if names.count(name) > 1
    ]
    return tuple(read)


def misspelled_names(tables: Mapping[str, Any], names: Sequence[str]) -> Iterator[str]:
    """Yield an error message for each override that seems to misspell the name of an algorithm.

    For example, ``algorithm.gosip.X=1`` was probably meant for the algorithm ``gossip``. Since no algorithm is named ``gosip``,
    the override has instead added a sub-table ``gosip`` to the algorithms' tables. This function looks for such sub-tables.

    Args:
        tables: The run's configuration as nested dictionaries, with the overrides applied.
        names: The names of its algorithms.
    """
    for table in algorithm_tables(tables):
        kind = table.get("kind")
        if not isinstance(kind, str) or kind not in ALGORITHMS:
            continue
        known = {field.name for field in dataclasses.fields(table_type("algorithm", kind, ALGORITHMS[kind]))}
        for key, value in table.items():
            if key not in known and isinstance(value, Mapping) and difflib.get_close_matches(str(key), names):
                yield (
                    f"algorithm.{key}: No algorithm is named {key!r}, so {shown(value)} cannot be applied. Write algorithm.X "
                    f"to set a key of all algorithms, or algorithm.NAME.X for one. {suggest(str(key), names)}"
                )


@cache
def table_type(category: str, kind: str, build: Callable) -> type:
    """Create the schema of one TOML table in a run's configuration, as a frozen dataclass with one field per allowed key.

    For example, a ``[topology]`` table with ``kind = "ring"`` is built by the function ``ring``. Its allowed keys therefore
    include ``kind`` and the arguments of ``ring``, such as ``n``.

    Args:
        category: The name of the table, such as ``"topology"``.
        kind: The value of the table's key ``kind``, such as ``"ring"``.
        build: The class or function that builds the object, such as ``ring``.
    """
    more = {"kind": Literal[kind]} | MORE.get(category, {})
    if kind in DIRECTED:  # Edge rates apply only to undirected graphs.
        more.pop("rates", None)
    return grammar.table_type(f"{kind}_{category}", build, more, types=TYPES.get(category))


def read_table(key: str, table: Any, category: str, problems: list[str], seed: int = 0) -> Any:
    """Validate one TOML table of a spec, such as ``[topology]``, and return it as a frozen dataclass.

    If the table is invalid, the error messages are appended to the list ``problems``, and the result is None.
    """
    if category == "cluster" and isinstance(table, str | os.PathLike):
        table = {"file": os.fspath(table)}
    if not isinstance(table, Mapping):
        problems.append(
            str(
                InvalidInput(
                    key, table, 'a TOML table, such as { kind = "NAME", ... }, not a single value or a list'
                )
            )
        )
        return None
    if category == "protocol" and "kind" not in table:
        return dict(table)  # These settings are checked once the protocol that they change is known.
    if category == "algorithm" and method_name(table):
        table = {"name": table["kind"]} | expand_method(table)
    kinds, kind = REGISTRIES[category], table.get("kind", DEFAULT_KINDS.get(category))
    if not isinstance(kind, str) or kind not in kinds:
        got = "This key is missing" if kind is None else f"got {kind!r}, which is not a known kind"
        names = [*kinds, *NAMED_METHODS] if category == "algorithm" else kinds
        problems.append(f"{key}.kind: {got}. {suggest('' if kind is None else str(kind), names)}")
        return None

    def check_nested(read: Any) -> Any:
        """Finish validating the TOML table ``read``, whose own keys and types have already been checked.

        First, the tables nested in it are validated, such as the protocol inside an algorithm's table. Then the object that it
        describes is built once, so that invalid arguments are reported early.

        Returns:
            The table with its nested tables converted to dataclasses, or None if one of them is invalid.
        """
        inner = {"inner": category, "protocol": "protocol"} if category in ("algorithm", "problem") else {}
        for part, inner_category in inner.items():
            given = getattr(read, part, None)
            if given is not None:
                given = {"kind": given} if isinstance(given, str) else given
                given = read_table(f"{key}.{part}", given, inner_category, problems)
                if given is None:
                    return None
                read = dataclasses.replace(read, **{part: given})
        # Problems, clusters and large graphs are not built here.
        if category not in ("problem", "cluster") and (category != "topology" or read.n <= CHEAP_N):
            build_object(category, read, seed)
        return read

    def called(name: str) -> str:
        name = name.removeprefix(f"{category}.")
        return key if name in (category, "graph") else f"{key}.{name}"

    checked = table_type(category, kind, kinds[kind])
    return grammar.read(key, {**table, "kind": kind}, checked, check_nested, problems, called)


def build_object(category: str, table: Any, seed: int = 0, n: int = 0) -> Any:
    """Build a component of a run, such as its graph or an algorithm, from its table in the run's configuration.

    Args:
        category: The type of the component, such as ``"topology"`` or ``"algorithm"``.
        table: The validated table, as a dataclass. If it is None, the result is None too.
        seed: The random seed for the component, unless the table sets one.
        n: The number of workers. It is used only to build a problem.
    """
    if table is None:
        return None
    given = _arguments(category, table)
    if category == "topology":
        return as_topology(given, seed)
    if category == "problem":
        return as_problem(given, seed, n)
    if category == "algorithm":
        return as_algorithm(given)
    if hasattr(table, "seed"):
        given.setdefault("seed", seed)
    return made(category, given, REGISTRIES[category], ())


def build_cluster(table: Any, topology: Any) -> Cluster | None:
    """Build the cluster from a spec's validated ``[cluster]`` table, or return None if there is no such table.

    ``topology`` is the spec's ``[topology]`` table, which gives the number of workers.
    """
    if table is None:
        return None
    return as_cluster(grammar.arguments(table), topology.n, graph_used=topology.kind == "network")


def _arguments(category: str, table: Any) -> dict[str, Any]:
    """Convert a validated TOML table of a spec to a dictionary of arguments for the object that the table describes.

    For an algorithm, the keys ``name``, ``constants`` and ``protocol`` are left out, because they configure the run and are not
    arguments of the algorithm's class.
    """
    given = grammar.arguments(table)
    if category in ("algorithm", "problem") and "inner" in given:
        given["inner"] = _arguments(category, given["inner"])
    if category == "problem" and (dtype := default_dtype(REGISTRIES["problem"][table.kind])):
        given.setdefault("dtype", dtype)
    return {
        key: value for key, value in given.items() if category != "algorithm" or key not in MORE[category]
    }


def default_dtype(build: Callable) -> str | None:
    """Return ``"float64"`` for a built-in problem whose dtype follows JAX's x64 mode, on which a spec must not depend."""
    parameter = inspect.signature(build).parameters.get("dtype")
    is_built_in = getattr(build, "__module__", "").startswith("decentral.")
    return "float64" if is_built_in and parameter is not None and parameter.default is None else None
