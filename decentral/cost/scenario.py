"""Reading and validation of cost scenarios, the TOML files of ``decentral cost``.

A scenario has the tables ``model``, ``cluster`` and ``parallelism``, and one or more ``[[algorithm]]``. The tables
``stragglers``, ``failures``, ``data``, ``prices``, ``training`` and ``search`` are optional. JAX is imported only to measure a
problem or to simulate an algorithm.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np

from decentral.cluster import storage
from decentral.config import schema as grammar
from decentral.config.overrides import read_tables
from decentral.config.schema import AtLeastOne, Count, NotNegative, Positive
from decentral.cost import cluster_file
from decentral.cost.algorithms import JOB_KINDS, Strategy
from decentral.cost.cluster_description import ClusterDescription, describe
from decentral.cost.config_tables import TYPES, build_table, read_table
from decentral.cost.estimation import Conditions, Estimate, estimate
from decentral.cost.model_config import Measure, read_model
from decentral.cost.step.layout import Layout, ineffective_settings, problems
from decentral.cost.step.machine import Machine
from decentral.cost.step.mfu import CONVENTIONS, applicable
from decentral.cost.stragglers import Spread
from decentral.cost.trust import Trust, trust_of
from decentral.cost.workload.models import Transformer, Workload
from decentral.errors import InvalidInput, InvalidInputs, attempt, suggest

CONDITIONS: dict[str, dict[str, Any]] = {
    "failures": {
        "device_mtbf_s": Positive, "restart_s": NotNegative, "storage_bytes_per_s": Positive, "node_write_bytes_per_s": Positive,
        "storage": str,
    },
    "data": {"sample_bytes": NotNegative, "read_bytes_per_s": Positive, "storage": str},
    "prices": {
        "kg_co2_per_kwh": NotNegative, "pue": AtLeastOne, "load_power_w": Positive,
    },
    "training": {"tokens": Positive, "optimizer_bytes": NotNegative, "convention": Literal[tuple(CONVENTIONS)]},
}  # fmt: skip
"""The keys and types of the scenario tables that describe operating conditions, such as failures and prices.

All keys except ``storage`` and ``convention`` are arguments of ``Conditions``.
"""
TABLES = ("name", "model", "problem", "cluster", "parallelism", "algorithm", "stragglers", "search", *CONDITIONS)  # fmt: skip


@dataclass(frozen=True)
class Scenario:
    """A validated cost scenario: the model, the cluster and the algorithms whose cost is to be estimated.

    Attributes:
        name: The name in reports.
        model: The model that is trained.
        cluster: The devices and their communication network.
        layouts: The split of the model and the batch over the devices, for each algorithm. The layouts differ mainly in their
            numbers of workers.
        algorithms: The algorithms, in the order of the file.
        conditions: The stragglers, failures, prices and length of the run.
        convention: The name of the formula that counts FLOPs for the reported model FLOPs utilization, such as "6N+causal".
        devices: The numbers of devices that a layout search tries.
        notes: Remarks about the input, which the report prints.
        synchronous: A cost model of synchronous data parallelism that simulates the all-reduce on this cluster. The report uses
            it to find the best layout for synchronous training. It is None if closed-form formulas suffice for the cluster.
            They do not suffice for a cluster with distant sites, for example.
    """

    name: str
    model: Workload
    cluster: Machine
    layouts: tuple[Layout, ...]
    algorithms: tuple[Strategy, ...]
    conditions: Conditions
    convention: str
    devices: tuple[int, ...] = ()
    notes: tuple[str, ...] = ()
    synchronous: Strategy | None = None

    def estimates(self) -> list[Estimate]:
        """Return the cost estimate of each algorithm, in the order of ``algorithms``."""
        return [
            estimate(self.model, layout, self.cluster, algorithm, self.conditions)
            for layout, algorithm in zip(self.layouts, self.algorithms, strict=True)
        ]

    def trust(self, one: Estimate) -> list[Trust]:
        """Return how accurate a cost estimate is likely to be, judging by the cost model's errors on published measurements.

        Args:
            one: One of the estimates that :meth:`estimates` returns.

        Returns:
            A list of one or two ``Trust`` objects, each of which summarizes the ratios of measured to predicted times in
            comparable publications. The first is for a single worker's step time. The second, if present, is for the
            communication time between workers.
        """
        if not isinstance(self.model, Transformer):
            return [Trust(f"{type(self.model).__name__} workloads", 0, 0, None, None)]
        exposed = float(np.max(one.parts["between workers"] / one.step_s))
        sparse = self.model.moe is not None
        return trust_of(one.algorithm.kind, self.cluster.device.name, one.layout.precision, sparse, exposed)


def load_scenario(
    source: str | Path | Mapping[str, Any], *, overrides: Sequence[str] = (), measure: Measure | None = None
) -> Scenario:
    """Read and validate a cost scenario, which is the input of the command ``decentral cost``.

    A scenario is a TOML file that describes a model, a cluster and the algorithms to compare.

    Args:
        source: The path of the file, the name of a scenario that ships with the package, or the contents as a dictionary.
        overrides: Strings of the form ``"dotted.key=value"``, with the value in TOML syntax.
        measure: A function that counts the FLOPs of a training problem, normally :func:`decentral.spec.build.measured_workload`.
            It is needed only if the scenario describes its model by one of the simulator's problems (a ``[problem]`` table)
            instead of by dimensions (a ``[model]`` table).

    Raises:
        InvalidInputs: The scenario is invalid. The message lists all its problems.
    """
    where = "scenario" if isinstance(source, Mapping) else str(source)
    tables = read_tables(source, overrides=overrides, category="cost_scenarios")
    if {"topology", "protocol", "stop"} & tables.keys():
        raise InvalidInput(
            "SPEC",
            where,
            "a cost scenario",
            "This file describes a training run, not a cost scenario. Use decentral run for it.",
        )
    wrong = [f"{key}: unknown table. {suggest(key, TABLES)}" for key in tables if key not in TABLES]
    if "evidence" in tables:
        wrong = [
            "evidence: this table is no longer supported. Remove it, and compare convergence with decentral run instead."
        ]
    notes: list[str] = []
    model = attempt(lambda: read_model(tables, wrong, notes, measure), wrong)
    layout = build_table("parallelism", tables.get("parallelism", {}), Layout, wrong)
    description = attempt(lambda: describe(tables.get("cluster", {})), wrong)
    there = description and attempt(lambda: description.devices, wrong)
    if layout is not None and there and "dp" not in tables.get("parallelism", {}):
        layout = replace(layout, dp=max(there // max(int(layout.devices), 1), 1))
    precision = "bf16" if layout is None else layout.precision
    cluster = attempt(lambda: cluster_file.machine_of(description, precision), wrong, _key) if there else None
    conditions = _conditions(tables, 1.0 if cluster is None else float(cluster.nodes), wrong)
    if "device_mtbf_s" not in conditions and tables.get("failures") and not wrong:
        warnings.warn("The table failures is not used, because it has no device_mtbf_s.", stacklevel=2)
    convention = conditions.pop("convention", "6N+causal")
    devices = read_table("search", tables.get("search", {}), {"devices": list[Count]}, wrong).get(
        "devices", ()
    )
    algorithms = _algorithms(tables.get("algorithm", {}), layout or Layout(), wrong)
    if there:
        is_free = description.has_nodes and description.tables["hardware"].get("devices_per_worker", 1) == 1
        workers = description.tables.get("workers", None if is_free else description.ranks)
        algorithms = [
            (algorithm, replace(one, workers=one.workers or workers)) for algorithm, one in algorithms
        ]
    if layout is not None:
        # The layout is checked as far as possible, even if the model or the cluster is invalid.
        for algorithm, one in algorithms or [(Strategy(), layout)]:
            found = problems(model, one, there)
            wrong += found or _impossible(algorithm, one, model)
    if not wrong:
        known = applicable(model, recomputed=algorithms[0][1].recompute == "full")
        if known and convention not in known:
            allowed = f"a convention that applies to this model and layout: {', '.join(known)}"
            wrong.append(str(InvalidInput("training.convention", convention, allowed)))
    if wrong or model is None or cluster is None:
        raise InvalidInputs(where, dict.fromkeys(wrong))
    conditions |= cluster_file.device_price(description)
    notes += cluster_file.notes_on(description)
    algorithms, synchronous = _on_cluster(description, model, cluster, algorithms)
    name = tables.get("name") or (where if isinstance(source, Mapping) else Path(where).stem)
    kinds, layouts = zip(*algorithms, strict=True)
    unused = [ineffective_settings(model, one) for one in layouts]
    notes += [f"warning: {line}" for line in unused[0] if all(line in lines for lines in unused)]
    return Scenario(
        str(name), model, cluster, layouts, kinds, Conditions(**conditions), convention, tuple(devices), tuple(notes),
        synchronous,
    )  # fmt: skip


def _key(name: str) -> str:
    """Return the key in a scenario file that corresponds to the cost model's internal name of a setting.

    Error messages use this key, because it is what the user wrote.
    """
    return {"device.dtype": "parallelism.precision", "cluster.node_size": "cluster.links.node_size"}.get(
        name, name
    )


def _on_cluster(
    description: ClusterDescription,
    model: Workload,
    machine: Machine,
    algorithms: list[tuple[Strategy, Layout]],
) -> tuple[list[tuple[Strategy, Layout]], Strategy | None]:
    """Switch the algorithms of a cost estimate from formulas to simulation if the cluster requires it.

    The formulas for communication time hold only for simple clusters. On others, such as those with distant sites or faults, each
    algorithm with more than one worker is replaced by a copy that simulates its communication. The function also warns about
    settings in the cluster file that are unused or implausible.

    Returns:
        A pair ``(algorithms, synchronous)``. ``algorithms`` is the updated list of (algorithm, parallel layout) pairs.
        ``synchronous`` is plain all-reduce training, simulated on the same cluster, which the report uses to search for the best
        layout. It is None if no algorithm was replaced.
    """
    most = max(int(layout.n_workers) for _, layout in algorithms)
    has_server = any(algorithm.has_server(layout) for algorithm, layout in algorithms)
    messages, synchronous = description.unused("cost", most, has_server=has_server), None
    if most == 1 or cluster_file.is_one_machine(description):
        messages += [*description.file.warnings, *description.link_warnings(most, is_priced=True)]
    if most == 1:
        if keys := ", ".join(f"cluster.{key}" for key in cluster_file.keys_between_workers(description)):
            messages.append(f"{keys}: not used, because the layout has one worker. Set cluster.workers.")
    elif not cluster_file.is_one_machine(description):
        from decentral.cost.strategy import on_cluster  # This imports JAX.

        placed = []
        for algorithm, layout in algorithms:
            if layout.n_workers > 1:
                between = cluster_file.cluster_between(description, model, layout, machine)
                algorithm = on_cluster(algorithm, between)
                messages += between.warnings
                if not placed:
                    synchronous = on_cluster(Strategy(), between)
            placed.append((algorithm, layout))
        algorithms = placed
    for message in dict.fromkeys(messages):
        warnings.warn(message, stacklevel=3)
    return algorithms, synchronous


def _impossible(algorithm: Strategy, layout: Layout, model: Workload | None) -> list[str]:
    """Return an error message for each incompatibility between an algorithm, a parallel layout and a model."""
    kind, n = algorithm.kind, float(layout.n_workers)
    if kind == "fsdp" and layout.sharding != "zero_3":
        return [f'algorithm fsdp: parallelism.sharding: got {layout.sharding!r}; allowed: "zero_3"']
    if kind == "petra" and layout.pp == 1:
        return ["algorithm petra: parallelism.pp: got 1; allowed: at least 2 stages"]
    if kind == "dfa" and not isinstance(model, Transformer | None):
        return [
            "algorithm dfa: model: the cost of direct feedback alignment is modeled only for transformers"
        ]
    if kind not in JOB_KINDS and n == 1:
        return [
            f"algorithm.workers: {kind} needs at least 2 workers, but the layout has 1. Set algorithm.workers"
        ]
    wrong: list[str] = []
    attempt(lambda: algorithm.extra_memory(layout), wrong)  # This checks the protocol and the topology.
    return wrong


def _algorithms(given: Any, layout: Layout, wrong: list[str]) -> list[tuple[Strategy, Layout]]:
    """Read the ``[[algorithm]]`` tables of a cost scenario, and return a ``(Strategy, Layout)`` pair for each valid one.

    Each layout is a copy of ``layout`` with that algorithm's number of workers. Error messages are appended to ``wrong``.
    """
    given = [given] if isinstance(given, Mapping) else given
    if not isinstance(given, list) or not given:
        wrong.append(f"algorithm: got {given!r}; allowed: one or more [[algorithm]] tables, each with a kind")
        return []
    found = []
    for table in given:
        kind = table.get("kind", "ddp") if isinstance(table, Mapping) else "ddp"
        algorithm, workers = (_job if isinstance(kind, str) and kind in JOB_KINDS else _simulated)(
            table, wrong
        )
        if algorithm is not None:
            own = replace(layout, workers=workers)
            if algorithm.kind in ("petra", "dfa"):  # These replace the pipeline schedule with their own.
                own = replace(own, schedule="1f1b", virtual=1)
            found.append((algorithm, own))
    labels = [algorithm.label for algorithm, _ in found]
    wrong += [
        f"algorithm.name: several algorithms are called {label!r}. Give each a distinct name"
        for label in labels
        if labels.count(label) > 1
    ]
    return found


def _job(table: Any, wrong: list[str]) -> tuple[Strategy | None, int | None]:
    """Read an ``[[algorithm]]`` table whose kind has a closed-form cost: ddp, fsdp, petra or dfa.

    Returns:
        The ``Strategy`` and the table's number of workers, or ``(None, None)`` if the table cannot be read. Error messages are
        appended to the list ``wrong``.
    """
    types = TYPES | {"extra": None}
    kind = grammar.table_type("algorithm", Strategy, {"workers": Count}, types=types, number=NotNegative)
    numbers = grammar.read("algorithm", table, kind, grammar.arguments, wrong)
    if numbers is None:
        return None, None
    workers = numbers.pop("workers", None)
    algorithm = Strategy(**numbers)
    wrong += algorithm.problems()
    return algorithm, workers


def _simulated(table: Mapping[str, Any], wrong: list[str]) -> tuple[Strategy | None, int | None]:
    """Read an ``[[algorithm]]`` table whose communication has to be simulated, such as that of DiLoCo or gossip.

    Returns:
        The ``SimulatedStrategy`` and the table's number of workers, or ``(None, None)`` if the table is invalid. Error messages
        are appended to the list ``wrong``.
    """
    from decentral.algorithm import ALGORITHMS
    from decentral.cost.strategy import SimulatedStrategy
    from decentral.spec.spec import read_component

    kind, before = table["kind"], len(wrong)
    if not isinstance(kind, str) or kind not in ALGORITHMS:
        wrong.append(f"algorithm.kind: got {kind!r}. {suggest(str(kind), JOB_KINDS | ALGORITHMS)}")
        return None, None
    types = {"workers": Count, "message_bits": Positive, "name": str, "topology": str | dict}
    own = read_table("algorithm", {key: table[key] for key in types if key in table}, types, wrong)
    rest = {key: value for key, value in table.items() if key not in (*types, "protocol")}
    algorithm, protocol = read_component("algorithm", rest, "algorithm", wrong), table.get("protocol")
    if protocol is not None:
        protocol = {"kind": protocol} if isinstance(protocol, str) else protocol
        protocol = read_component("algorithm.protocol", protocol, "protocol", wrong)
    if len(wrong) > before:
        return None, None
    workers = own.pop("workers", None)
    return SimulatedStrategy(algorithm, protocol, **own), workers


def _conditions(tables: Mapping[str, Any], nodes: float, wrong: list[str]) -> dict[str, Any]:
    """Read the settings for stragglers, failures, data loading, prices and training from an input file of ``decentral cost``.

    Args:
        tables: The contents of the file.
        nodes: The number of nodes, which is needed to compute the total bandwidth of their storage.
        wrong: A list to which error messages are appended.

    Returns:
        A flat dictionary of keyword arguments for the class ``Conditions``. It can have one further key, ``convention``, which
        names the formula for counting FLOPs.
    """
    found = {"spread": build_table("stragglers", tables.get("stragglers", {}), Spread, wrong)}
    for category, types in CONDITIONS.items():
        numbers = read_table(category, tables.get(category, {}), types, wrong)
        if "storage" in numbers:
            name = numbers.pop("storage")
            found |= attempt(lambda: _storage(name, category, nodes), wrong) or {}  # noqa: B023  called now
        found |= numbers
    return found


def _storage(name: Any, category: str, nodes: float) -> dict[str, float]:
    """Look up the read or write bandwidth of a storage system in the hardware catalog.

    Args:
        name: The name of the storage system.
        category: The table of the input file that names the storage. "data" selects the bandwidth for reading training data. Any
            other value selects the bandwidth for writing checkpoints.
        nodes: The number of nodes. If each node has its own storage, their read bandwidths add up.

    Returns:
        A dictionary with one entry, such as ``{"read_bytes_per_s": 1e9}``, to be passed as a keyword argument to ``Conditions``.
    """
    found = storage(name, f"{category}.storage")
    rate, key = found.write_bytes_per_s, "storage_bytes_per_s" if found.shared else "node_write_bytes_per_s"
    if category == "data":
        rate, key = found.read_bytes_per_s, "read_bytes_per_s"
    if rate is None:
        advice = (
            f"The catalog has no {'read' if category == 'data' else 'write'} bandwidth for {found.name}. "
            f"Set {category}.{key} instead."
        )
        raise InvalidInput(f"{category}.storage", name, "a storage with a known bandwidth", advice)
    # The read rate is that of all nodes together. Each node has its own drive, or its own connection to an object store.
    return {key: rate if found.shared or category != "data" else rate * nodes}
