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

from decentral.algorithm import Optimizer
from decentral.algorithm.compression import COMPRESSORS
from decentral.cluster.compute import COMPUTE
from decentral.cluster.links import LINKS
from decentral.config.plugins import code_of
from decentral.optical.newma import DETECTORS
from decentral.optimizer import LearningRateSchedule, optimizers
from decentral.optimizer.schedules import SCHEDULES
from decentral.spec.input_files import hashes_under, input_hashes
from decentral.spec.registry import REGISTRIES
from decentral.spec.spec import Spec
from decentral.spec.tables import default_dtype
from decentral.topology import named


def source_hash(spec: Spec) -> str:
    """Return a hash that identifies a spec (a run's configuration) as the user wrote it.

    Step sizes that the user left unset are hashed as unset, and not with the values that are later derived for them.

    Equivalent specs have the same hash:

    - The numbers 1 and 1.0 are equivalent, and stating a default is equivalent to omitting it.
    - Input files and the user's modules are hashed by their contents.
    - A class is hashed by the name that selects it in a spec (the key ``kind``).
    """
    tables, algorithms, protocols = (spec.topology, spec.problem), spec.algorithms(), spec.protocols()
    cluster = _canonical(spec.cluster_object())
    if getattr(spec.cluster, "file", None):
        cluster[0] = None  # Existing run folders have the hash of a cluster file without a kind.
    given = [
        cluster,
        spec.stop_object(),
        spec.record_object(),
        spec.tune_object(),
        spec.devices_object(),
    ]
    given += [
        [name, algorithm, protocols[name], spec.constants_of(name)] for name, algorithm in algorithms.items()
    ]
    if spec.executor not in (None, "auto"):  # The executors round differently.
        given.append(spec.executor)
    canonical = _canonical([spec.name, spec.seed, spec.seeds, *tables, *given, *code_of(spec.as_dict())])
    return hash_of(json.dumps(canonical, sort_keys=True, default=str).encode())


def _canonical(value: Any) -> Any:
    """Convert a setting to plain data for hashing, so that equivalent settings give the same data.

    For example, 1.0 becomes 1, and arguments that equal their default are left out.
    """
    if isinstance(value, Mapping):
        return {str(key): _contents(str(key), item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_canonical(item) for item in value]
    if isinstance(value, np.ndarray | jax.Array):
        return hash_of(np.asarray(value).tobytes())
    if isinstance(value, Optimizer | LearningRateSchedule):
        kind, arguments, build = value.kind, value.arguments, (SCHEDULES | optimizers())[value.kind]
    elif dataclasses.is_dataclass(value):
        arguments = {
            field.name: getattr(value, field.name)
            for field in dataclasses.fields(value)
            if field.init and field.name not in ("warnings", "notes")
        }
        kind, build = _registered_kind(type(value)), type(value)
    else:
        return int(value) if isinstance(value, float) and value.is_integer() else value
    plain, defaults = _canonical(arguments), _defaults(build)
    return [
        kind,
        {name: item for name, item in plain.items() if item is not None and item != defaults.get(name)},
    ]


def _registered_kind(cls: type) -> str | None:
    """Return the name that stands for the class ``cls`` when a run's configuration is hashed.

    * A registered class gets its registered name, which is the value of ``kind`` in a TOML file. Renaming the Python class thus
      does not change the hash.
    * An unregistered class of the user gets its Python name, unless it has a field ``kind``.
    * Any other class gets None. Its fields and its position in the configuration are enough to identify it.
    """
    for kinds in (*REGISTRIES.values(), COMPRESSORS, DETECTORS, COMPUTE, LINKS):
        for kind, registered in kinds.items():
            if registered is cls:
                return kind
    is_users = cls.__module__.partition(".")[0] != "decentral" and "kind" not in cls.__dataclass_fields__  # type: ignore[attr-defined]
    return cls.__name__ if is_users else None


def _contents(key: str, value: Any) -> Any:
    """Convert a setting of a spec to plain data for hashing.

    Each path of a file or folder is replaced by the hashes of its contents.
    """
    if isinstance(value, str):
        return list(hashes_under(key, value).values()) or value
    if isinstance(value, list | tuple):
        return [_contents(key, item) for item in value]
    return _canonical(value)


@cache
def _defaults(build: Callable) -> dict[str, Any]:
    """Return a dictionary with the default value of each argument of the class or function ``build``.

    Settings that equal their defaults are left out when a run's configuration is hashed.
    """
    tables = {
        f"{kind}_{category}": made for category, kinds in REGISTRIES.items() for kind, made in kinds.items()
    }
    # If `build` is the dataclass of a TOML table, such as ring_topology, use the defaults of the function behind it (ring).
    functions = (named, tables[build.__name__]) if build.__name__ in tables else (build,)
    parameters = [one for function in functions for one in inspect.signature(function).parameters.values()]
    defaults = {parameter.name: _canonical(parameter.default) for parameter in parameters}
    if build.__name__ in tables and (dtype := default_dtype(tables[build.__name__])):
        defaults["dtype"] = dtype
    return defaults


def fingerprints(spec: Spec) -> dict[str, Any]:
    """Return the hashes of a run's spec, its input files and the user's own code, as they are stored in ``manifest.json``."""
    tables = spec.as_dict()
    hashes = {"source_hash": source_hash(spec), "input_hashes": input_hashes(tables)}
    code = code_of(tables)
    return hashes | ({"code_hash": hash_of("\n".join(code).encode())} if code else {})


def hash_of(content: bytes) -> str:
    """Return the SHA-256 hash of some bytes as a hexadecimal string."""
    return hashlib.sha256(content).hexdigest()
