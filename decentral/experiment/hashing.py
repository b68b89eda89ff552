"""Hashes that identify a spec, its input files and the user code that it names."""

from __future__ import annotations

import dataclasses
import hashlib
import inspect
import json
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

import jax
import numpy as np

from decentral._internal.config.plugins import code_of
from decentral.algorithm import Optimizer
from decentral.algorithm.compression.registry import COMPRESSORS
from decentral.cluster.compute import COMPUTE
from decentral.cluster.links import LINKS
from decentral.cluster.loading.graph_files import is_graph
from decentral.experiment.experiment import Experiment
from decentral.experiment.input_files import hashes_under, input_hashes
from decentral.experiment.registry import REGISTRIES
from decentral.experiment.spec import Spec
from decentral.optimizer import LearningRateSchedule, optimizers
from decentral.optimizer.schedules import SCHEDULES
from decentral.topology import named


def source_hash(spec: Spec, *, with_code: bool = True) -> str:
    """Hash a spec as the user wrote it, without derived step sizes.

    Equivalent specs have the same hash. Input files and the user's modules count by their contents.
    """
    experiment = spec.experiment()
    cluster = _canonical(experiment.cluster)  # This is [kind, arguments].
    if spec.cluster is not None and spec.cluster.file:
        # The kind is left out for a cluster file, so that the hashes in existing run
        # folders stay valid.
        cluster[0] = None
    settings = [cluster, experiment.stop, experiment.record, experiment.tune, experiment.devices]
    settings += _method_settings(experiment)
    if spec.executor not in (None, "auto"):  # The executors round differently.
        settings.append(spec.executor)
    canonical = _canonical(
        [
            spec.name,
            spec.seed,
            spec.seeds,
            spec.topology,
            spec.problem,
            *settings,
            *(code_of(spec.as_dict()) if with_code else ()),
        ]
    )
    return hash_of(json.dumps(canonical, sort_keys=True, default=str).encode())


def problem_files_hash(experiment: Experiment) -> str:
    """Hash the files that a spec's problem names, of which its digest may read only a part."""
    return "".join(hashes_under("problem", (experiment.tables or {}).get("problem")).values())


def _method_settings(experiment: Experiment) -> list:
    return [
        [method.name, method.algorithm, method.protocol, method.constants]
        for method in experiment.methods
    ]


def _canonical(value: Any) -> Any:
    """Convert a setting to plain data, in which 1.0 is 1 and defaults are left out.

    An object becomes ``[kind, arguments]``, and an array becomes its hash.
    """
    if isinstance(value, Mapping) and is_graph(value):
        return {**value, "graph": None}  # That entry only names the graph and its file.
    if isinstance(value, Mapping):
        # _contents recurses, and also replaces a path by the hashes of its files.
        return {str(key): _contents(str(key), item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_canonical(item) for item in value]
    if isinstance(value, np.ndarray | jax.Array):
        return hash_of(np.asarray(value).tobytes())
    if isinstance(value, Optimizer | LearningRateSchedule):
        kind = value.kind
        arguments = value.arguments
        constructor = (SCHEDULES | optimizers())[value.kind]
    elif dataclasses.is_dataclass(value):
        arguments = {
            field.name: getattr(value, field.name)
            for field in dataclasses.fields(value)
            if field.init and field.name not in ("warnings", "notes", "origin")
        }
        kind = _registered_kind(type(value))
        constructor = type(value)
    else:
        return int(value) if isinstance(value, float) and value.is_integer() else value
    plain_arguments = _canonical(arguments)
    defaults = _defaults(constructor)
    return [
        kind,
        {
            name: item
            for name, item in plain_arguments.items()
            if item is not None and item != defaults.get(name)
        },
    ]


def _registered_kind(cls: type) -> str | None:
    """Return the name under which a class is hashed, or None if its fields identify it.

    A registered class counts by its ``kind``, so renaming it does not change hashes.
    """
    for kinds in (*REGISTRIES.values(), COMPRESSORS, COMPUTE, LINKS):
        for kind, registered in kinds.items():
            if registered is cls:
                return kind
    is_users = (
        cls.__module__.partition(".")[0] != "decentral" and "kind" not in cls.__dataclass_fields__
    )  # type: ignore[attr-defined]
    return cls.__name__ if is_users else None


def _contents(key: str, value: Any) -> Any:
    """Return the canonical form of a setting, with paths replaced by the hashes of their files."""
    if isinstance(value, str):
        return list(hashes_under(key, value).values()) or value
    if isinstance(value, list | tuple):
        return [_contents(key, item) for item in value]
    return _canonical(value)


@cache
def _defaults(build: Callable) -> dict[str, Any]:
    """Return the canonical default of each argument of a class or function."""
    factories = {
        f"{kind}_{category}": registered
        for category, kinds in REGISTRIES.items()
        for kind, registered in kinds.items()
    }
    # If `build` is the dataclass of a TOML table, such as ring_topology, use the defaults of the
    # function behind it (ring).
    factory = factories.get(build.__name__)
    # ``named`` has the defaults of the arguments that all topologies share.
    functions = (build,) if factory is None else (named, factory)
    defaults = {}
    for function in functions:
        for name, parameter in inspect.signature(function).parameters.items():
            defaults[name] = _canonical(parameter.default)
    return defaults


def fingerprints(spec: Spec) -> dict[str, Any]:
    """Return the manifest's hashes of the spec and its input files."""
    return {"source_hash": source_hash(spec), "input_hashes": input_hashes(spec.as_dict())}


def hash_of(content: bytes) -> str:
    """Return the SHA-256 hash of some bytes as a hexadecimal string."""
    return hashlib.sha256(content).hexdigest()
