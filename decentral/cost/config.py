"""From a TOML file to cost estimates: what ``decentral cost`` reads.

Tables: ``model``, ``cluster``, ``parallelism``, one or more ``[[algorithm]]``, and ``stragglers``, ``failures``, ``data``,
``prices``, ``training``, ``search`` where there is something to say. No JAX, unless the model is a problem to be measured.
"""

from __future__ import annotations

import json
import math
import string
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib.resources import files
from pathlib import Path
from typing import Any, Literal

import numpy as np

from decentral.config import schema as grammar
from decentral.config.overrides import read_tables
from decentral.config.schema import AtLeastOne, Count, NotNegative, Positive, Share
from decentral.cost.algorithms import METHODS, Strategy
from decentral.cost.estimation import Conditions, Estimate, estimate
from decentral.cost.step_time.cluster import Machine, of_device
from decentral.cost.step_time.layout import Layout, problems
from decentral.cost.step_time.mfu import CONVENTIONS, applicable
from decentral.cost.step_time.workload import LatentAttention, Measured, MoE, ResNet, Transformer, Workload
from decentral.cost.stragglers import Spread
from decentral.cost.trust import Trust, trust_of
from decentral.errors import InvalidInput, InvalidInputs, attempt, check_choice, check_number, suggest
from decentral.hardware import HARDWARE, Device, device, storage

MODELS: dict[str, Any] = json.loads(files("decentral.cost").joinpath("models.json").read_text("utf-8"))
"""Name -> fields of a transformer and where they are from."""
CLUSTERS: dict[str, Any] = {entry["name"]: entry for entry in HARDWARE["clusters"]}
"""Name -> device, devices of a node, network."""
CONDITIONS: dict[str, dict[str, Any]] = {
    "failures": {
        "device_mtbf_s": Positive, "restart_s": NotNegative, "storage_bytes_per_s": Positive, "node_write_bytes_per_s": Positive,
        "storage": str,
    },
    "data": {"sample_bytes": NotNegative, "read_bytes_per_s": Positive, "storage": str},
    "prices": {
        "price_per_device_hour": NotNegative, "kg_co2_per_kwh": NotNegative, "pue": AtLeastOne, "load_power_w": Positive,
    },
    "training": {"tokens": Positive, "optimizer_bytes": NotNegative, "convention": Literal[tuple(CONVENTIONS)]},
}  # fmt: skip
"""Table -> its keys: arguments of ``Conditions``, beside ``storage`` by name and the ``convention`` of MFU."""
TABLES = ("name", "model", "problem", "cluster", "parallelism", "algorithm", "stragglers", "search", *CONDITIONS)  # fmt: skip
TYPES: dict[str, Any] = {
    **dict.fromkeys(("layers", "hidden", "heads", "vocab", "sequence", "kv_heads", "head_dim"), Count),
    **dict.fromkeys(("experts", "top_k", "node_limit", "imbalance", "kv_rank", "window"), AtLeastOne),
    "windowed": Share,
    **dict.fromkeys(("parameters", "forward_flops"), AtLeastOne),
    **dict.fromkeys(("side", "classes"), Count),
    **dict.fromkeys(("gated", "tied"), bool),
    **dict.fromkeys(("moe", "latent"), dict),
}
"""Of arguments that are no plain numbers of 0 or more. (What is declared as anything takes arrays of them, from Python.)"""
DEVICE: dict[str, Any] = {
    **dict.fromkeys(("base", "name", "vendor", "notes"), str),
    **dict.fromkeys(("peaks", "ceilings"), dict[str, Positive]),
    **dict.fromkeys(
        ("memory_bytes", "memory_bytes_per_s", "scaleup_bytes_per_s", "peer_bytes_per_s"), Positive
    ),
    **dict.fromkeys(("power_w", "ring_bytes_per_s", "compute_units"), Positive),
}
COUNTS = {"k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}
WORKLOADS = {"transformer": Transformer, "resnet": ResNet, "measured": Measured}
KEYS = {"device.dtype": "parallelism.precision", "device.name": "cluster.device"}
"""What other rooms call a number -> its key in the file."""


@dataclass(frozen=True)
class Scenario:
    """A file, read: what is to be projected.

    Attributes:
        name: of the projection.
        model: the workload.
        cluster: the machine.
        layouts: one for each algorithm; they differ in their workers.
        algorithms: in the order of the file.
        conditions: what the run meets.
        convention: in which MFU is named first.
        devices: numbers of devices that a search tries.
        notes: what the report has to say of the input.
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

    def estimates(self) -> list[Estimate]:
        """One for each algorithm."""
        return [
            estimate(self.model, layout, self.cluster, algorithm, self.conditions)
            for layout, algorithm in zip(self.layouts, self.algorithms, strict=True)
        ]

    def trust(self, one: Estimate) -> list[Trust]:
        """What measurements say of a projection."""
        if not isinstance(self.model, Transformer):
            return [Trust(f"{type(self.model).__name__} workloads", 0, 0, None, None)]
        exposed = float(np.max(one.parts["between workers"] / one.step_s))
        sparse = self.model.moe is not None
        return trust_of(one.algorithm.kind, self.cluster.device.name, one.layout.precision, sparse, exposed)


Measure = Callable[[Any, list[str]], Workload]
"""A function that turns a ``[problem]`` table into a workload. It needs JAX, which this package does not import."""


def load_scenario(
    source: str | Path | Mapping[str, Any], *, overrides: Sequence[str] = (), measure: Measure | None = None
) -> Scenario:
    """Read, override and check a file.

    Args:
        source: a TOML file, the name of a packaged cost scenario, or the tables themselves.
        overrides: ``"dotted.key=TOML value"``.
        measure: :func:`decentral.spec.build.measured_workload`, which is needed for a file with a ``[problem]`` table.

    Raises:
        InvalidInputs: everything that is wrong, at once.
    """
    where = "scenario" if isinstance(source, Mapping) else str(source)
    tables = read_tables(source, overrides=overrides, category="cost_scenarios")
    if {"topology", "protocol", "stop"} & tables.keys():
        raise InvalidInput("SPEC", where, "a cost scenario", "This one is a run's: decentral run takes it.")
    wrong = [f"{key}: unknown table. {suggest(key, TABLES)}" for key in tables if key not in TABLES]
    if "evidence" in tables:
        wrong = ["evidence: no longer read. Leave it out, and compare the samples that simulated runs need."]
    notes: list[str] = []
    model = attempt(lambda: _model(tables, wrong, notes, measure), wrong)
    layout = _built("parallelism", tables.get("parallelism", {}), Layout, wrong)
    machine = tables.get("cluster", {})
    precision = "bf16" if layout is None else layout.precision
    cluster = attempt(lambda: _cluster(machine, precision, wrong, notes), wrong)
    conditions = _conditions(tables, 1.0 if cluster is None else float(cluster.nodes), wrong)
    convention = conditions.pop("convention", "6N+causal")
    devices = _checked("search", tables.get("search", {}), {"devices": list[Count]}, wrong).get("devices", ())
    algorithms = _algorithms(tables.get("algorithm", {}), layout or Layout(), wrong)
    if layout is not None:
        # What can be checked is, also where the model or the cluster is wrong.
        there = machine.get("devices") if isinstance(machine, Mapping) else None
        for algorithm, one in algorithms or [(Strategy(), layout)]:
            found = problems(model, one, there if type(there) is int else None)
            wrong += found or _impossible(algorithm, one, model)
    if not wrong:
        known = applicable(model, recomputed=algorithms[0][1].recompute == "full")
        if known and convention not in known:
            allowed = f"for this model and layout: {', '.join(known)}"
            wrong.append(str(InvalidInput("training.convention", convention, allowed)))
    if wrong or model is None or cluster is None:
        raise InvalidInputs(where, dict.fromkeys(wrong))
    name = tables.get("name") or (where if isinstance(source, Mapping) else Path(where).stem)
    kinds, layouts = zip(*algorithms, strict=True)
    return Scenario(
        str(name), model, cluster, layouts, kinds, Conditions(**conditions), convention, tuple(devices), tuple(notes)
    )  # fmt: skip


def _called(name: str) -> str:
    return KEYS.get(name, name).replace("spread.", "stragglers.")


def _built(key: str, table: Any, build: Callable, wrong: list[str], **given: Any) -> Any:
    """What a class or function makes of a table, whose numbers are at least 0 where nothing else is said; None: it is wrong."""
    return grammar.build(key, table, build, wrong, types=TYPES, number=NotNegative, called=_called, **given)


def _checked(key: str, table: Any, types: Mapping[str, Any], wrong: list[str]) -> dict[str, Any]:
    """What a table says that may have these keys; nothing where it is wrong."""
    return grammar.read(key, table, grammar.table_type(key, more=types), grammar.arguments, wrong) or {}


def _impossible(algorithm: Strategy, layout: Layout, model: Workload | None) -> list[str]:
    """What an algorithm, a layout and a model cannot be together."""
    kind, n = algorithm.kind, float(layout.n_workers)
    if kind == "fsdp" and layout.sharding != "zero_3":
        return [f'algorithm fsdp: parallelism.sharding: got {layout.sharding!r}; allowed: "zero_3"']
    if kind == "petra" and layout.pp == 1:
        return ["algorithm petra: parallelism.pp: got 1; allowed: at least 2 stages"]
    if kind == "dfa" and not isinstance(model, Transformer | None):
        return ["algorithm dfa: model: its feedback is priced for transformers only"]
    if kind not in ("ddp", "fsdp", "petra", "dfa") and n == 1:
        return [f"algorithm.workers: {kind} works between workers, and there is 1; allowed: at least 2"]
    if kind == "sgp" and math.log2(n) % 1:
        return [f"algorithm.workers: sgp: got {n:g}; allowed: a power of two"]
    return []


def _model(
    tables: Mapping[str, Any], wrong: list[str], notes: list[str], measure: Measure | None = None
) -> Workload | None:
    if "problem" in tables:
        if "model" in tables:
            wrong.append("model: a cost scenario has a [model] or a [problem], not both")
        if measure is None:
            advice = "Pass measure=decentral.spec.build.measured_workload, or use the command."
            raise InvalidInput(
                "problem", "a table", "a [model] table, unless the problem can be measured", advice
            )
        return measure(tables["problem"], notes)
    table = tables.get("model")
    if not isinstance(table, Mapping):
        raise InvalidInput("model", table, "a table [model], or a table [problem]")
    table = dict(table)
    if "name" in table:
        name = table["name"]
        sized = isinstance(name, str) and name[:1].isdecimal()
        known = _of_size(name) if sized else dict(MODELS[check_choice("model.name", name, MODELS)])
        notes.append(f"model {table.pop('name')}: {known.pop('source')}")
        for part in {"moe", "latent"} & known.keys():
            if isinstance(table.get(part), Mapping):
                table[part] = known[part] | table[part]
        table = known | table
    kind = check_choice("model.kind", table.pop("kind", "transformer"), WORKLOADS)
    inside = {"moe": MoE, "latent": LatentAttention} if kind == "transformer" else {}
    parts = {
        part: _built(f"model.{part}", table.pop(part), what, wrong)
        for part, what in inside.items()
        if part in table
    }
    return None if None in parts.values() else _built("model", table, WORKLOADS[kind], wrong, **parts)


def _of_size(name: str) -> dict[str, Any]:
    """A transformer of about so many parameters, some 100 times as wide as it is deep."""
    parameters, vocab = check_number("model.name", amount("model.name", name, COUNTS), 2e7, 1e13), 32768
    unit = (
        128 if parameters < 3e8 else 512 if parameters < 5e9 else 1024
    )  # so that devices can share the heads
    hidden = unit * max(round((parameters * 100 / 14) ** (1 / 3) / unit), 1)
    layers = max(round((parameters - vocab * hidden) / (12 * hidden**2)), 1)
    shape = {
        "layers": layers,
        "hidden": hidden,
        "heads": hidden // 128,
        "ffn": 4 * hidden,
        "vocab": vocab,
        "sequence": 2048,
    }
    return shape | {"tied": True, "source": f"assumed: {layers} layers of width {hidden}"}


def amount(name: str, given: str | float, units: Mapping[str, float]) -> float:
    """A number above 0, or words such as ``"1.5b"`` that end in one of the units.

    Raises:
        InvalidInput: it is neither.
    """
    digits = str(given).lower().rstrip(string.ascii_lowercase)
    try:
        value = float(digits) * {"": 1, **units}[str(given).lower()[len(digits) :]]
    except (ValueError, KeyError):
        raise InvalidInput(
            name, given, f"a number, alone or with one of {', '.join(units)} after it"
        ) from None
    return check_number(name, value, 0, 1e30, above=True)


def model_from(given: str | Mapping[str, Any]) -> Workload:
    """The workload of a table ``[model]``, or of its name; raises an :class:`InvalidInput` with all that is wrong."""
    return _alone(
        lambda wrong: _model({"model": {"name": given} if isinstance(given, str) else given}, wrong, [])
    )


def layout_from(table: Mapping[str, Any]) -> Layout:
    """The same of a table ``[parallelism]``."""
    return _alone(lambda wrong: _built("parallelism", table, Layout, wrong))


def _alone(read: Callable[[list[str]], Any]) -> Any:
    found = read(wrong := [])
    if wrong:
        raise InvalidInputs("cluster", wrong)
    return found


def _cluster(table: Any, precision: str, wrong: list[str], notes: list[str]) -> Machine | None:
    """A known cluster by name, with what is said otherwise; or one that is all said."""
    if not isinstance(table, Mapping):
        raise InvalidInput("cluster", table, "a table [cluster]")
    name, entry = table.get("name"), {}
    if name is not None and not {"device", "node_bytes_per_s"} & table.keys():
        check_choice("cluster.name", name, CLUSTERS)
    if isinstance(name, str) and name in CLUSTERS:
        known = CLUSTERS[name]
        entry = {"node_size": known["gpus_per_node"]}
        if known["device"] != "any":
            entry["device"] = known["device"]
        rate = known.get("measured_Gbps_per_node", known.get("inter_node_Gbps_per_node"))
        if isinstance(rate, int | float) and "node_bytes_per_s" not in table:
            entry |= {"node_bytes_per_s": rate * 1e9 / 8, "measured": "measured_Gbps_per_node" in known}
        tag = "read" if known.get("verified") else "recalled"
        notes.append(f"cluster {name}: {tag}: {known['source']}; {known['network']}")
    entry |= table
    if "node_bytes_per_s" not in entry and entry.get("devices") != entry.get("node_size"):
        told = "of a node's NICs together, one way; 8 x 400 Gb/s are 400e9"
        wrong.append(f"cluster.node_bytes_per_s: missing ({told})")
    return _built("cluster", entry, _cluster_of, wrong, precision=precision)


def _cluster_of(
    device: str | dict,
    devices: Count,
    node_size: Count,
    precision: str,
    node_bytes_per_s: Positive = math.inf,  # one node needs no network
    measured: bool = False,
    latency_s: NotNegative = 0.0,
    name: str = "",
) -> Machine:
    return of_device(
        _device(device), devices, node_size, node_bytes_per_s, precision=precision, measured=measured, latency_s=latency_s,
        name=name,
    )  # fmt: skip


def _device(given: str | dict[str, Any]) -> Device:
    """A known device by name, or one that does not exist yet: a table with what differs from a known one, its ``base``."""
    if isinstance(given, str):
        return device(given)
    wrong: list[str] = []
    changes = _checked("cluster.device", given, DEVICE, wrong)
    if wrong:
        raise InvalidInputs("cluster.device", wrong)
    base = device(changes.pop("base", ""))
    peaks, ceilings = base.peaks | changes.get("peaks", {}), base.ceilings | changes.get("ceilings", {})
    for dtype, rate in changes.get("ceilings", {}).items():
        if rate > peaks.get(dtype, math.inf):
            allowed = f"no more than the peak of {peaks[dtype]:.4g}"
            raise InvalidInput(f"cluster.device.ceilings.{dtype}", rate, allowed)
    if "peaks" in changes and "ceilings" not in changes:
        # What another peak reaches is not what the base's did.
        ceilings = {dtype: rate * peaks[dtype] / base.peaks[dtype] for dtype, rate in ceilings.items()}
    if "scaleup_bytes_per_s" in changes:  # nor are links what was measured
        changes.setdefault("ring_bytes_per_s", None)
    changes = {"name": f"{base.name}, changed"} | changes | {"peaks": peaks, "ceilings": ceilings}
    return replace(base, **changes, sources=("the user's",), tag="assumed")


def _algorithms(given: Any, layout: Layout, wrong: list[str]) -> list[tuple[Strategy, Layout]]:
    """Each with its layout: algorithms have workers of their own."""
    given = [given] if isinstance(given, Mapping) else given
    if not isinstance(given, list) or not given:
        wrong.append("algorithm: allowed: one or more tables [[algorithm]] with a kind")
        return []
    kind = grammar.table_type("algorithm", Strategy, {"workers": Count}, types=TYPES, number=NotNegative)
    found = []
    for table in given:
        numbers = grammar.read("algorithm", table, kind, grammar.arguments, wrong)
        if numbers is None:
            continue
        own = replace(layout, workers=numbers.pop("workers", None))
        algorithm = Strategy(**numbers)
        wrong += algorithm.problems()
        if algorithm.kind in METHODS:
            if algorithm.kind in ("petra", "dfa"):  # they have schedules of their own
                own = replace(own, schedule="1f1b", virtual=1)
            found.append((algorithm, own))
    labels = [algorithm.label for algorithm, _ in found]
    wrong += [
        f"algorithm.name: {label!r} twice; give them names" for label in labels if labels.count(label) > 1
    ]
    return found


def _conditions(tables: Mapping[str, Any], nodes: float, wrong: list[str]) -> dict[str, Any]:
    """Arguments of ``Conditions``, and the ``convention``."""
    found = {"spread": _built("stragglers", tables.get("stragglers", {}), Spread, wrong)}
    for category, types in CONDITIONS.items():
        numbers = _checked(category, tables.get(category, {}), types, wrong)
        if "storage" in numbers:
            name = numbers.pop("storage")
            found |= attempt(lambda: _storage(name, category, nodes), wrong) or {}  # noqa: B023  called now
        found |= numbers
    return found


def _storage(name: Any, category: str, nodes: float) -> dict[str, float]:
    """Bandwidths of a storage that comes with the package, of a drive in each node or of a file system for all."""
    found = storage(name, f"{category}.storage")
    rate, key = found.write_bytes_per_s, "storage_bytes_per_s" if found.shared else "node_write_bytes_per_s"
    if category == "data":
        rate, key = found.read_bytes_per_s, "read_bytes_per_s"
    if rate is None:
        told = f"Give {category}.{key} instead: how fast {found.name} is in this direction is not known."
        raise InvalidInput(f"{category}.storage", name, "a storage with a known bandwidth", told)
    # Of reading, what all nodes get together: each has its own drive, or its own link to an object store.
    return {key: rate if found.shared or category != "data" else rate * nodes}
