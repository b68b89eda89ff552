"""Loading and validation of specs, the TOML files that describe a run. All problems are reported in one message."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import json
import os
from collections.abc import Hashable, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, ClassVar

import jax

from decentral.algorithm import Algorithm
from decentral.cluster.cluster import Cluster
from decentral.cluster.file import read_cluster
from decentral.config.grid import points
from decentral.config.overrides import read_tables, set_in
from decentral.config.plugins import needed, require_imported
from decentral.errors import (
    Conflict,
    InvalidInputs,
    attempt,
    check_choice,
    check_integer,
    suggest,
)
from decentral.executor.choice import EXECUTORS
from decentral.executor.devices import Devices
from decentral.problem import Problem
from decentral.protocol import AnyStop, Protocol
from decentral.results.folder import check_name
from decentral.results.record import Record
from decentral.simulation.tables import protocol_for
from decentral.spec.registry import REGISTRIES
from decentral.spec.tables import (
    build_cluster,
    build_object,
    default_dtype,
    misspelled_names,
    read_algorithm_tables,
    read_table,
)
from decentral.spec.tune import Tune
from decentral.topology import DirectedTopology, Topology

OPTIONAL = ("protocol", "cluster", "tune", "devices")
"""The tables that are None if a spec omits them."""


@dataclasses.dataclass(frozen=True)
class Spec:
    """The validated configuration of a run (a *spec*), as read from a TOML file.

    Each TOML table is stored as a frozen dataclass. The field ``kind`` of this dataclass selects a class or function, such as
    ``"ring"`` for the topology. The other fields are the arguments of that class or function.

    Attributes:
        name: The name of the run, which is used in the default name of its output folder.
        topology: The table of the communication graph.
        problem: The table of the optimization problem.
        stop: The table of the stopping criterion.
        algorithm: One table per algorithm. Each may have its own protocol.
        protocol: The table of the protocol for the algorithms that do not have their own. If it has no ``kind``, it is a
            dictionary of changes to each algorithm's default protocol.
        record: The table of the logging options.
        cluster: The table of the cluster, or None if the spec does not describe the hardware.
        tune: The table of the tuning settings, or None if nothing is tuned. A tuned hyperparameter needs no value in the
            algorithm's own table.
        devices: The table that distributes the simulation over JAX devices, or None to use one device.
        seed: The first seed.
        seeds: The number of seeds.
        executor: The way in which the simulated events are executed. It is ``"auto"``, ``"batched"`` or ``"sequential"``, as in
            :func:`decentral.simulate`. None means ``"auto"``.
    """

    survives_divergence: ClassVar[bool] = False
    """Whether the other algorithms still run after one has become NaN or infinite."""

    name: str
    topology: Any
    problem: Any
    stop: Any
    algorithm: tuple[Any, ...]
    record: Any
    protocol: Any = None
    cluster: Any = None
    tune: Any = None
    devices: Any = None
    seed: int = 0
    seeds: int = 1
    executor: str | None = None

    @property
    def seed_list(self) -> list[int]:
        """The seeds of the run, from ``seed`` to ``seed + seeds - 1``."""
        return list(range(self.seed, self.seed + self.seeds))

    @property
    def dtype(self) -> str:
        """The dtype of the model parameters. If the ``[problem]`` table does not set it, the problem's default is used."""
        table = self.problem
        while getattr(table, "inner", None) is not None:
            table = table.inner
        parameter = inspect.signature(REGISTRIES["problem"][table.kind]).parameters.get("dtype")
        if parameter is None:
            return "float32"
        return table.dtype or default_dtype(REGISTRIES["problem"][table.kind]) or parameter.default

    def with_seeds(self, first: int, count: int) -> Spec:
        """Return a copy that runs ``count`` consecutive seeds."""
        return dataclasses.replace(self, seed=first, seeds=count)

    def algorithm_names(self) -> list[str]:
        """Return the name of each algorithm in the spec (the run's configuration).

        The name is the value of the algorithm's key ``name``. It defaults to the type of the algorithm (its key ``kind``), such
        as ``"sgd"``.
        """
        return [table.name or table.kind for table in self.algorithm]

    def as_dict(self) -> dict[str, Any]:
        """Return the spec as plain data that can be written as TOML. Unset keys are omitted."""
        tables = _plain(self)
        modules = needed(tables)
        return {"import": modules} | tables if modules else tables

    # -- from tables to objects ----------------------------------------------------------------------------------------

    def drawn_per_seed(self, category: str) -> bool:
        """Return whether the communication graph, or the problem, is generated anew for each seed of the run.

        ``category`` is ``"topology"`` to ask about the graph, or ``"problem"`` to ask about the problem. The result is true if
        that object has a ``seed`` argument and the user has not fixed its value.
        """
        return hasattr(getattr(self, category), "seed") and getattr(self, category).seed is None

    def identity_of(self, category: str) -> Hashable:
        """Return a value that is equal for two specs if they describe the same ``"topology"`` or ``"problem"``."""
        return json.dumps(dataclasses.asdict(getattr(self, category)), sort_keys=True, default=str)

    def initial_params(self) -> Any:
        """Return the parameters that replace the problem's initial ones. A TOML file has none."""
        return None

    def topology_of(self, seed: int) -> Topology | DirectedTopology:
        """Build the communication graph for one seed."""
        return build_object("topology", self.topology, seed)

    def problem_of(self, seed: int, workers: int | None = None) -> Problem:
        """Build the optimization problem for one seed, by default for the workers of the topology."""
        return build_object("problem", self.problem, seed, workers or self.topology.n)

    @cached_property
    def _built(self) -> dict[str, Any]:
        """The algorithms and other settings objects that the spec describes, built on first use and then cached."""
        categories = ("stop", "record", "tune", "devices")
        tables = dict(zip(self.algorithm_names(), self.algorithm, strict=True))
        return {category: build_object(category, getattr(self, category)) for category in categories} | {
            "algorithms": {name: build_object("algorithm", table) for name, table in tables.items()},
        }

    def algorithms(self) -> dict[str, Algorithm]:
        """Return the spec's algorithm objects, keyed by name.

        Step sizes that the spec does not give are left unset, and are derived later when the run is prepared.
        """
        return self._built["algorithms"]

    def protocols(self) -> dict[str, Protocol]:
        """Return a dict from the name of each algorithm in the spec to its communication protocol.

        An algorithm that does not set its own protocol gets the one in the spec's ``[protocol]`` table, or else its default.
        """
        return self._protocols

    @cached_property
    def _protocols(self) -> dict[str, Protocol]:
        cluster = self.cluster_object()
        return {name: self.protocol_of(name, self.topology.n, cluster) for name in self.algorithm_names()}

    def protocol_of(self, name: str, workers: int, cluster: Cluster | None) -> Protocol:
        """Return the protocol of the algorithm ``name`` for a number of workers and a cluster."""
        table = self.algorithm[self.algorithm_names().index(name)]
        choices = map(self._given_protocol, (self.protocol, table.protocol))
        return protocol_for(self.algorithms()[name], workers, cluster, *choices)

    def _given_protocol(self, table: Any) -> Any:
        """Return the protocol of a validated table, or the table itself if it only changes settings."""
        return table if isinstance(table, Mapping) else build_object("protocol", table)

    def constants_of(self, name: str) -> str:
        """Return whether the default step sizes of the algorithm ``name`` are based on nominal or on measured rates.

        Default step sizes depend on how often the workers compute gradients and exchange messages.

        Returns:
            ``"assumed"`` (the default) for the nominal rates, or ``"realized"`` for the rates that are measured in the simulated
            events of the run.
        """
        return self.algorithm[self.algorithm_names().index(name)].constants or "assumed"

    def cluster_object(self) -> Cluster | None:
        """Return the cluster that the ``[cluster]`` table describes, or None if there is no such table."""
        return self._cluster

    @cached_property
    def _cluster(self) -> Cluster | None:
        return build_cluster(self.cluster, self.topology)

    def stop_object(self) -> AnyStop:
        """Return the stopping criterion that the ``[stop]`` table describes."""
        return self._built["stop"]

    def record_object(self) -> Record:
        """Return the logging options that the ``[record]`` table describes."""
        return self._built["record"]

    def tune_object(self) -> Tune | None:
        """Return the tuning settings that the ``[tune]`` table describes, or None if there is no such table."""
        return self._built["tune"]

    def devices_object(self) -> Devices | None:
        """Return the device settings that the ``[devices]`` table describes, or None if there is no such table."""
        return self._built["devices"]

    def grids(self) -> dict[str, dict[str, list]]:
        """Return the hyperparameter values to try in tuning, as ``{algorithm name: {key: list of values}}``.

        A key is a dotted path such as ``"optimizer.learning_rate"``. Algorithms that are not tuned are omitted.
        """
        tune = self.tune_object()
        return {} if tune is None else tune.grids(self.algorithm_names())

    def value_of(self, name: str, key: str) -> Any:
        """Return the setting of the algorithm ``name`` with a dotted key, or None if it is unset."""
        value = _plain(self.algorithm[self.algorithm_names().index(name)])
        for part in key.split("."):
            value = value.get(part) if isinstance(value, Mapping) else None
        return value

    def at(self, values: Mapping[str, Mapping[str, Any]]) -> Spec:
        """Return a copy of the spec in which some hyperparameters of its algorithms have new values, as for one tuning trial.

        Args:
            values: The new values, as ``{algorithm name: {key: value}}``. A key is a dotted path such as
                ``"optimizer.learning_rate"``.

        Raises:
            InvalidInputs: A key or a value is invalid for its algorithm.
        """
        problems: list[str] = []
        tables = dict(zip(self.algorithm_names(), self.algorithm, strict=True))
        for name, changes in values.items():
            plain = _plain(tables[name])
            for key, value in changes.items():
                attempt(
                    lambda: set_in(plain, key, value, f"tune.algorithm.{name}.{key}"),  # noqa: B023  It is called immediately.
                    problems,
                )
            tables[name] = read_table(f"algorithm.{name}", plain, "algorithm", problems)
            problems += misspelled_names({"algorithm": plain}, list(tables))
        if problems:
            raise InvalidInputs(self.name, dict.fromkeys(problems))
        return dataclasses.replace(self, algorithm=tuple(tables.values()))


def load_spec(
    source: str | Path | Mapping[str, Any],
    *,
    overrides: Sequence[str] = (),
    seeds: int | None = None,
    smoke: bool = False,
) -> Spec:
    """Read a spec (the TOML configuration of a run), apply overrides to it and validate it.

    Args:
        source: The path of a TOML file, the name of a packaged experiment, or a mapping with the spec's tables.
        overrides: Strings of the form ``"dotted.key=value"``. The value is TOML, and a bare word is read as a string. The key
            ``algorithm.X`` applies to all algorithms, and ``algorithm.NAME.X`` to one.
        seeds: The number of seeds, which overrides the one in the spec.
        smoke: Whether to first apply the spec's ``[smoke]`` table, which holds smaller settings for a quick test run.

    Raises:
        InvalidInputs: The spec is invalid. The error lists every mistake that was found.
    """
    where = "spec" if isinstance(source, Mapping) else str(source)
    tables = read_tables(source, overrides=overrides, smoke=smoke)
    return validate(tables if seeds is None else tables | {"seeds": seeds}, where)


def validate(tables: Mapping[str, Any], where: str = "spec", *, is_partial: bool = False) -> Spec:
    """Check the keys, types and values of a run's configuration, given as nested dictionaries, and return a :class:`Spec`.

    Objects that are cheap to build are built once as a check. Data sets are not loaded until the spec is run.

    Args:
        tables: The content of the configuration's TOML file, as nested dictionaries.
        where: The name of the spec in error messages.
        is_partial: Whether the spec is only priced, so that the problem, the stop and the topology may be None.

    Raises:
        InvalidInputs: The spec is invalid. The error lists every mistake that was found.
    """
    if "pes" in tables:
        message = (
            "A spec with a [pes] table describes meta-training of a learned optimizer, not a simulation. "
            "Run it with 'decentral meta-train SPEC'."
        )
        raise InvalidInputs(where, [str(Conflict("pes", message))])
    problems: list[str] = []
    # Only the leaderboard reads the [leaderboard] table.
    tables = {key: value for key, value in tables.items() if key != "leaderboard"}
    attempt(lambda: require_imported(tables.pop("import", [])), problems)
    if problems:
        raise InvalidInputs(where, problems)
    fields = [field.name for field in dataclasses.fields(Spec)]
    problems += [
        f"{key}: unknown key. {suggest(key, [*fields, 'import', 'smoke'])}"
        for key in tables
        if key not in fields
    ]
    attempt(lambda: check_name("name", tables.get("name")), problems)
    seed = attempt(lambda: check_integer("seed", tables.get("seed", 0), 0), problems)
    seeds = attempt(lambda: check_integer("seeds", tables.get("seeds", 1)), problems)
    if seed is not None and seeds is not None and seed + seeds > 2**31:
        message = f"The last seed would be {seed + seeds - 1}, but seeds cannot exceed 2**31 - 1. Reduce seed or seeds."
        problems.append(str(Conflict("seeds", message, got=seeds)))
    omitted = [category for category in OPTIONAL if category not in tables]
    if is_partial:
        omitted += [category for category in ("problem", "stop") if category not in tables]
        topology = tables.get("topology", {})
        if isinstance(topology, Mapping) and not topology.keys() >= {"kind", "n"}:
            omitted.append("topology")
    values: dict[str, Any] = dict.fromkeys(omitted) | {
        category: read_table(category, tables.get(category, {}), category, problems, seed or 0)
        for category in REGISTRIES
        if category not in ("algorithm", *omitted)
    }
    if (
        values.get("cluster") is not None and values["topology"] is not None
    ):  # It depends on the number of workers.
        attempt(lambda: build_cluster(values["cluster"], values["topology"]), problems)
    elif isinstance(tables.get("cluster"), Mapping | str):  # Report the problems inside its tables too.
        reported, further = {problem.partition(":")[0] for problem in problems}, []
        attempt(lambda: read_cluster(tables["cluster"]), further)
        problems += [problem for problem in further if problem.partition(":")[0] not in reported]
    if "executor" in tables:
        values["executor"] = attempt(
            lambda: check_choice("executor", tables["executor"], EXECUTORS), problems
        )
    values["algorithm"] = read_algorithm_tables(tables.get("algorithm"), problems)
    spec = None if problems else Spec(**values, name=tables["name"], seed=seed or 0, seeds=seeds or 1)
    problems += _conflicts(spec) if spec and not is_partial else []
    if problems or spec is None:
        raise InvalidInputs(where, dict.fromkeys(problems))
    return spec


def _conflicts(spec: Spec) -> list[str]:
    """Return an error message for each conflict between the TOML tables of a spec (a run's configuration).

    Each table has already been validated on its own.
    """
    found = []
    tune = spec.tune_object()
    feedbacks = {name: one.feedback for name, one in spec.algorithms().items() if one.feedback is not None}
    with_random = [name for name, feedback in feedbacks.items() if feedback.is_random]
    if with_random and not any(feedback.kind == "shallow" for feedback in feedbacks.values()):
        kind = spec.algorithm[spec.algorithm_names().index(with_random[0])].kind
        message = (
            f"The algorithm {with_random[0]!r} trains with random feedback instead of backpropagation, so the spec must also "
            "contain a baseline in which only the last layer learns. "
            "The baseline is required because that layer alone may account for most of the accuracy. "
            'Add an [[algorithm]] table with name = "shallow", '
            f'kind = "{kind}", feedback = {{ kind = "shallow" }} and the other keys of {with_random[0]!r}.'
        )
        found.append(Conflict("algorithm", message))
    if tune is not None and spec.seed + spec.seeds + tune.seeds > 2**31:
        message = (
            f"The {tune.seeds} tuning seeds are numbered after the run's own seeds, and the last one would exceed the largest "
            "possible seed, 2**31 - 1. Reduce seed or tune.seeds."
        )
        found.append(Conflict("tune.seeds", message, got=tune.seeds))
    problems = list(map(str, found))
    attempt(spec.protocols, problems)
    return problems + grid_errors(spec)


def grid_errors(spec: Spec) -> list[str]:
    """Return an error message for each invalid key or value in the tuning grids of a spec."""
    problems: list[str] = []
    tune = spec.tune_object()
    for name, grid in (attempt(spec.grids, problems) or {}).items():
        first = {key: values[0] for key, values in grid.items()}
        # A search tries few of the combinations, so each value is checked in only one of them.
        singly = [first | {key: value} for key, values in grid.items() for value in values]
        for point in points(grid) if tune is None or tune.trials is None else singly:
            attempt(partial(_check_point, spec, name, point), problems)
    return problems


def _check_point(spec: Spec, name: str, point: Mapping[str, Any]) -> None:
    """Raise an error if the values of one tuning trial are invalid for the algorithm ``name`` or for its protocol."""
    changed = spec.at({name: point})
    table = changed.algorithm[spec.algorithm_names().index(name)]
    if isinstance(table.protocol, Mapping):
        changed.protocols()


def _plain(value: Any) -> Any:
    """Convert dataclasses and tuples to dictionaries and lists for TOML, omitting the entries that are None."""
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {key: _plain(item) for key, item in value.items() if item is not None}
    return [_plain(item) for item in value] if isinstance(value, list | tuple) else value


def precision(float64: bool) -> contextlib.AbstractContextManager[Any]:
    """Return a context manager that enables float64 in JAX if ``float64`` is true.

    It does nothing if the user has chosen the precision with the environment variable ``JAX_ENABLE_X64``.
    """
    return (
        jax.enable_x64(True) if float64 and "JAX_ENABLE_X64" not in os.environ else contextlib.nullcontext()
    )
