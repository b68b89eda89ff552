"""The spec that repeats a tuned comparison with the chosen values, and without the search."""

from __future__ import annotations

import dataclasses
import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import tomli_w

from decentral._internal.config.overrides import table_of_name
from decentral.algorithm import Algorithm
from decentral.cluster import Cluster
from decentral.cluster.compute import COMPUTE
from decentral.cluster.links import LINKS
from decentral.errors import InvalidInput, collected_warnings
from decentral.experiment.experiment import Experiment
from decentral.experiment.registry import REGISTRIES
from decentral.experiment.spec import validate
from decentral.simulation.fingerprint import tree_hash
from decentral.simulation.hyperparameters import hyperparameters
from decentral.simulation.inputs import Method
from decentral.storage.folder import TASK_PREFIX, file_names

MISSING = "FILL IN"
"""The value of a key whose Python object a spec cannot describe."""
_MISSING_NOTE = f"""\
# The keys with the value "{MISSING}" were Python objects, which a spec cannot describe.
# Fill them in, or pass the name of this file to decentral.compare in place of the algorithms.
"""
_OTHER_TABLES: dict[str, Any] = {
    "name": "tuned",
    "problem": {"kind": "quadratic"},
    "stop": {"kind": "time", "time_s": 1.0},
    "algorithm": [{"kind": "gossip"}],
}
"""The rest of a spec in which a topology and a cluster are validated."""


def tuned_spec(experiment: Experiment) -> str:
    """Return the TOML text of an experiment whose methods have their tuned values."""
    if experiment.tables is not None:
        tables = experiment.as_dict()
        del tables["tune"]
        return tomli_w.dumps(tables)
    seeds = list(experiment.seeds)
    are_consecutive = seeds == list(range(seeds[0], seeds[0] + len(seeds)))
    names = file_names(list(experiment.by_name))
    methods = [_method_table(method, names[method.name]) for method in experiment.methods]
    described = {
        "seed": seeds[0] if are_consecutive else MISSING,
        "seeds": len(seeds),
        "problem": _writable(lambda: _problem_table(experiment)),
        "topology": _writable(lambda: _network_tables(experiment)["topology"]),
        "cluster": _writable(lambda: _network_tables(experiment, with_cluster=True).get("cluster")),
        "stop": _writable(lambda: _table_of(experiment.stop)),
        "record": _writable(lambda: _table_of(experiment.record)),
        "initial": None if experiment.initial is None else MISSING,
        "algorithm": methods,
    }
    tables = {"name": "tuned"} | {
        key: value for key, value in described.items() if value is not None
    }
    text = tomli_w.dumps(tables)
    tasks = itertools.chain.from_iterable(map(_tasks_of_user, experiment.methods, methods))
    header = "".join(f"{TASK_PREFIX}{task}\n" for task in dict.fromkeys(tasks))
    if MISSING in described.values():
        header += _MISSING_NOTE
    return header + text


def _writable(describe: Callable[[], Any]) -> Any:
    """Return the result of ``describe``, or ``MISSING`` if it fails or TOML cannot hold it."""
    try:
        value = describe()
        if value is not None:
            tomli_w.dumps({"value": value})
    except (InvalidInput, TypeError):
        return MISSING
    return value


def _method_table(method: Method, name: str) -> dict[str, Any]:
    """Describe a method, with ``MISSING`` for whatever would be read back as something else."""
    algorithm = method.algorithm
    written = {
        key: _writable(lambda value=value: value)
        for key, value in hyperparameters([algorithm]).items()
    }
    for field in dataclasses.fields(algorithm):  # type: ignore[arg-type]
        # TOML has no None, and arrays are not written, so these would return as their defaults.
        is_lost = field.name not in written and getattr(algorithm, field.name) is not field.default
        if field.init and is_lost:
            written[field.name] = MISSING
    if MISSING not in written.values():
        written |= dict.fromkeys(_misread_settings(algorithm, written), MISSING)
    table = {"name": name, "kind": _kind_of(algorithm) or type(algorithm).__name__}
    if method.constants != "assumed":
        table["constants"] = method.constants
    protocol = {"kind": type(method.protocol).__name__}
    return table | written | {"protocol": _writable(lambda: protocol | _table_of(method.protocol))}


def _misread_settings(algorithm: Algorithm, written: Mapping[str, Any]) -> Iterator[str]:
    """Yield the parts, such as a compressor, whose tables would build another part."""
    for key, table in written.items():
        if not isinstance(table, Mapping):
            continue
        try:
            with collected_warnings():
                rebuilt = dataclasses.replace(algorithm, **{key: table})  # type: ignore[type-var]
        except InvalidInput:
            yield key
        else:
            if tree_hash(rebuilt) != tree_hash(algorithm):
                yield key


def _tasks_of_user(method: Method, table: Mapping[str, Any]) -> Iterator[str]:
    """Yield what the user must do before a method's table can be read back."""
    for category, part in (("algorithm", method.algorithm), ("protocol", method.protocol)):
        if _kind_of(part) is None:
            name = type(part).__name__
            yield f'Call decentral.register("{category}")({name}) before you read this file.'
    missing = [key for key, value in table.items() if value == MISSING]
    if missing:
        yield (
            f"A spec cannot hold the {', '.join(missing)} of {table['name']}. Replace "
            f'"{MISSING}", or build this method in Python with the other values in this file.'
        )


def _problem_table(experiment: Experiment) -> Any:
    table = table_of_name(experiment.problems[0])
    if not isinstance(table, Mapping):
        return MISSING
    arguments = {key: value for key, value in table.items() if key != "n"}
    problem, _ = experiment.problem_at(0)
    takes_dtype = "dtype" in inspect.signature(REGISTRIES["problem"][table["kind"]]).parameters
    if takes_dtype and problem.dtype == "float32":  # The default of a spec is float64.
        arguments["dtype"] = "float32"
    return arguments


def _network_tables(experiment: Experiment, *, with_cluster: bool = False) -> dict[str, Any]:
    """Return the validated tables of the topology and the cluster, with any graph inside them."""
    if any(method.topology is not None for method in experiment.methods):
        return {"topology": MISSING, "cluster": MISSING}
    topology = experiment.topologies[0]
    if isinstance(topology, str) and topology in REGISTRIES["topology"]:
        topology = {"kind": topology}
    if isinstance(topology, Mapping):
        topology = {"n": experiment.n_workers} | dict(topology)
    tables = _OTHER_TABLES | {"topology": topology}
    cluster = experiment.given_cluster
    if cluster is None and with_cluster:
        return {}
    if cluster is not None:
        tables["cluster"] = _table_of(cluster) if isinstance(cluster, Cluster) else cluster
    with collected_warnings():
        return validate(tables).as_dict()


def _table_of(value: Any) -> Any:
    """Describe a dataclass by its kind and by the arguments that differ from their defaults."""
    if isinstance(value, tuple):
        return list(map(_table_of, value))
    if not dataclasses.is_dataclass(value):
        return value
    kind = _kind_of(value)
    table = {} if kind is None else {"kind": kind}
    for field in dataclasses.fields(value):
        argument = getattr(value, field.name)
        is_default = type(argument) is type(field.default) and argument == field.default
        if field.init and not is_default:  # A None that is not the default cannot be written.
            table[field.name] = _table_of(argument)
    return table


def _kind_of(value: object) -> str | None:
    registries = (*REGISTRIES.values(), COMPUTE, LINKS)
    kinds = (kind for kinds in registries for kind in kinds if kinds[kind] is type(value))
    return next(kinds, None)
