"""Hashes that identify a spec, its input files and the user code that it names."""

from __future__ import annotations

import dataclasses
import hashlib
import inspect
import json
import os
import weakref
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

import jax
import numpy as np

from decentral._internal.arrays import ADDRESS
from decentral._internal.calls import within_call
from decentral._internal.config.plugins import code_of
from decentral._internal.memoization import cached_per_call, results_about
from decentral._internal.pytrees import PyTree
from decentral.algorithm import Optimizer
from decentral.algorithm.compression.registry import COMPRESSORS
from decentral.cluster.compute import COMPUTE
from decentral.cluster.links import LINKS
from decentral.cluster.loading.graph_files import is_graph
from decentral.data.datasets import CHUNK_BYTES, DataFile, is_stored
from decentral.experiment.experiment import Experiment
from decentral.experiment.registry import REGISTRIES
from decentral.experiment.spec import Spec
from decentral.experiment.study.identity import input_files
from decentral.experiment.study.identity.input_files import (
    hashes_under,
    input_hashes,
    large_file_times,
)
from decentral.optimizer import LearningRateSchedule, optimizers
from decentral.optimizer.schedules import SCHEDULES
from decentral.problem import Problem
from decentral.problem.conversion import as_array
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


@within_call()
def large_data_hash(experiment: Experiment) -> str:
    """Hash the data that the other hashes only sample, or return ``""`` if there are none.

    Arrays in memory count with every byte, and large files with their size and modification time.
    Lazy data sets do not count. Data that the seeds share count once.
    """
    hashes = dict.fromkeys(map(_sampled_data_hashes, experiment.problems_of_seeds))
    times_ns = large_file_times(experiment.tables or {})
    return hash_of(repr((list(hashes), times_ns)).encode()) if any(hashes) or times_ns else ""


@cached_per_call
def _sampled_data_hashes(problem: Problem) -> tuple[str, ...]:
    return tuple(filter(None, map(_storage_hash, problem._sampled_data())))


def _storage_hash(storage: PyTree) -> str:
    """Hash the values, arrays and files of one data set, or return ``""`` if it has none."""
    leaves, structure = jax.tree.flatten(storage)
    leaves = list(filter(is_stored, leaves))
    paths = list(map(_path_of, leaves))
    statuses = {path: os.stat(path) for path in paths if path}
    # Many small files take as long to read as a large one.
    is_large = sum(status.st_size for status in statuses.values()) > input_files.HASHED_BYTES
    digest = hashlib.sha256(ADDRESS.sub("", str(structure)).encode())
    for leaf, path in zip(leaves, paths, strict=True):
        if path and is_large:
            description = statuses[path].st_size, statuses[path].st_mtime_ns
        elif isinstance(leaf, DataFile):
            description = list(hashes_under("", path).values())
        elif hasattr(leaf, "shape"):
            description = _array_hash(leaf) if leaf.shape else leaf.item()
        else:
            description = leaf
        digest.update(f"{description!r},".encode())
    return digest.hexdigest() if leaves else ""


def _path_of(leaf: Any) -> str | None:
    """Return the path of the file that holds a part of a data set, if there is one."""
    while isinstance(leaf, np.ndarray) and isinstance(leaf.base, np.ndarray):
        leaf = leaf.base
    # The edits of a copy-on-write mapping never reach its file.
    if isinstance(leaf, np.memmap) and leaf.mode != "c" and os.path.isfile(leaf.filename or ""):
        leaf.flush()  # Further edits of an unsaved page would not change the file's time.
        return leaf.filename
    return leaf.path if isinstance(leaf, DataFile) else None


_arrays_by_memory = cached_per_call(weakref.WeakValueDictionary)


def _array_hash(array: Any) -> str:
    """Hash an array or a tensor once per call, and copy only a few megabytes at a time."""
    if isinstance(array, np.ndarray):  # Each seed's problem may have its own view of the data.
        array = _arrays_by_memory().setdefault(str(array.__array_interface__), array)
    results = results_about(array)
    if "hash" not in results:
        digest = hashlib.sha256(f"{array.dtype}{tuple(array.shape)}".encode())
        rows = max(1, CHUNK_BYTES * len(array) // max(array.nbytes, 1))
        for first in range(0, len(array), rows):
            chunk = array[first : first + rows]
            chunk = as_array("data", chunk) if hasattr(chunk, "detach") else chunk
            digest.update(np.ascontiguousarray(chunk).view(np.uint8).data)
        results["hash"] = digest.hexdigest()
    return results["hash"]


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
    """Return the manifest's entries for the spec as it was given, and for its input files."""
    tables = spec.as_dict()
    return {
        "source": tables,
        "source_hash": source_hash(spec),
        "input_hashes": input_hashes(tables),
    }


def hash_of(content: bytes) -> str:
    """Return the SHA-256 hash of some bytes as a hexadecimal string."""
    return hashlib.sha256(content).hexdigest()
