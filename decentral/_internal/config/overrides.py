"""The reading of a spec into plain dictionaries, and the application of overrides.

This module does not import JAX.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np

from decentral._internal import files
from decentral._internal.labeled import MATRIX_KEYS, as_plain_matrix
from decentral._internal.values import is_path
from decentral.errors import Conflict, InvalidInput, shown, suggest

SHORT = {"lr": "optimizer.learning_rate"}
"""The full dotted key for each abbreviation of an algorithm's key, such as ``lr``."""
_KEY_OF_SHORT_FORM = {"cluster": "file", "topology": "kind"}
NETWORK_SUFFIXES = (".toml", ".graphml", ".gml", ".json", ".csv")
INNER = ("cost_specs", "meta_trainings")
"""The subfolders of ``experiments`` whose specs do not describe training runs."""


def read_tables(
    source: str | Path | Mapping[str, Any],
    *,
    overrides: Sequence[str] = (),
    smoke: bool = False,
    category: str = "experiments",
) -> dict[str, Any]:
    """Read a spec from a file, a packaged name or a mapping, without validating it.

    With ``smoke``, the ``[smoke]`` table is applied first. Overrides such as ``"topology.n=8"``
    follow. The result never contains the ``[smoke]`` table.
    """
    if not isinstance(source, Mapping):
        path = find_spec(source, category)
        source = files.read_toml(path, "SPEC")
        if "stop" in source:  # The spec of a run, unlike a cluster file.
            source.setdefault("name", re.sub(r"[^a-zA-Z0-9_-]", "_", path.stem))
        _expand_short_forms(source)
        _find_network_files(source, path.parent)
    tables = _copy(source)
    _expand_short_forms(tables)
    smoke_table = tables.pop("smoke", None)
    if smoke_table is None and smoke:
        raise Conflict(
            "--smoke",
            "The spec has no [smoke] table with the settings for a quick test. Add one, for "
            "example with the line topology.n = 8, or run without --smoke.",
        )
    if not isinstance(smoke_table, Mapping | None):
        raise InvalidInput(
            "smoke", smoke_table, "a table of the settings that --smoke overrides for a quick test"
        )
    if smoke and smoke_table:
        for key, value in flat(smoke_table):
            _set(tables, key, value, f"smoke.{key}")
    assignments = list(map(parse_override, overrides))
    _keep_measured_cluster(tables, dict(assignments))
    for key, value in assignments:
        _set(tables, key, value, f"--set {key}")
    check_not_tuned(tables, dict(assignments))
    # Copying again rejects overrides that are nested too deeply.
    return _copy(tables) if overrides else tables


def _expand_short_forms(tables: dict) -> None:
    """Replace the numbers and names that stand for tables, as they do in Python, in place."""
    if type(tables.get("stop")) in (int, float):
        tables["stop"] = {"kind": "time", "time_s": tables["stop"]}
    if tables.get("tune") == "auto":
        tables["tune"] = {"auto": True}
    for key in tables.keys() & {"problem", "protocol", "algorithm"}:
        tables[key] = table_of_name(tables[key])
    if isinstance(tables.get("algorithm"), list):
        tables["algorithm"] = list(map(table_of_name, tables["algorithm"]))
    for algorithm in algorithm_tables(tables):
        for key in algorithm.keys() & {"optimizer", "outer_optimizer", "protocol"}:
            algorithm[key] = table_of_name(algorithm[key])
            if key != "protocol" and type(algorithm[key]) in (int, float):
                algorithm[key] = {"kind": "sgd", "learning_rate": algorithm[key]}


def table_of_name(value: object) -> object:
    """Return the table of a kind or of a CSV file of samples, and any other value unchanged."""
    if isinstance(value, dict) and str(value.get("path")).endswith((".csv", ".csv']")):
        return {"kind": "csv"} | value
    if not isinstance(value, str):
        return value
    return {"kind": "csv", "path": value} if value.endswith(".csv") else {"kind": value}


def with_measured_cluster(cluster: Mapping[str, Any], changes: Collection[str]) -> dict[str, Any]:
    """Record the cluster's present settings as those on which its calibration was measured.

    This must happen before the keys ``changes`` override them.
    """
    tables = dict(cluster)
    calibration = tables.get("calibration")
    is_measured_again = "calibration" in changes or "calibration.step_s" in changes
    if isinstance(calibration, Mapping) and changes and not is_measured_again:
        measured = {key: _copy(value) for key, value in tables.items() if key != "calibration"}
        tables["calibration"] = {"cluster": measured, **calibration}
    return tables


def _keep_measured_cluster(tables: dict[str, Any], overrides: Collection[str]) -> None:
    if isinstance(tables.get("cluster"), Mapping):
        changes = [key.removeprefix("cluster.") for key in overrides if key.startswith("cluster.")]
        tables["cluster"] = with_measured_cluster(tables["cluster"], changes)


def _find_network_files(tables: dict[str, Any], folder: Path) -> None:
    """Point the spec to the cluster file, graph and CSV data in its own folder."""
    places = [
        (tables, "cluster"),
        (tables, "topology"),
        (tables.get("cluster"), "file"),
        (tables.get("topology"), "name"),
        (tables.get("problem"), "path"),
        (tables.get("problem"), "test"),
    ]

    def found(name: Any) -> Any:
        if isinstance(name, list):
            return list(map(found, name))
        is_file = isinstance(name, str) and name.endswith(NETWORK_SUFFIXES)
        return str(folder / name) if is_file and os.path.isfile(folder / name) else name

    for table, key in places:
        if isinstance(table, dict) and key in table:
            table[key] = found(table[key])


def changed(
    tables: Mapping[str, Any], values: Mapping[str, Any], origin: str = "--set"
) -> dict[str, Any]:
    """Return a copy with new values for dotted keys. ``origin`` names the option in errors."""
    copied: dict[str, Any] = _copy(tables)
    _keep_measured_cluster(copied, values)
    for key, value in values.items():
        _set(copied, key, _copy(value), f"{origin} {key}")
    return copied


def overridden(tables: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy with overrides from Python, whose dictionaries are merged into the tables."""
    by_dotted_key: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, Mapping):
            by_dotted_key.update(flat(value, f"{key}."))
        else:
            by_dotted_key[key] = value
    copied = changed(tables, by_dotted_key, "override")
    check_not_tuned(copied, by_dotted_key, "override")
    return copied


def check_not_tuned(
    tables: Mapping[str, Any], values: Mapping[str, Any], origin: str = "--set"
) -> None:
    """Reject an override of a tuned hyperparameter, because tuning would replace it.

    ``values`` has the overrides by dotted key, and ``origin`` names their option in errors.
    """
    tune = tables.get("tune")
    tuning_lists = tune.get("algorithm") if isinstance(tune, Mapping) else None
    if not isinstance(tuning_lists, Mapping):
        return
    names = algorithm_names(tables)
    for key, value in values.items():
        if not key.startswith("algorithm."):
            continue
        # A key addresses a setting of one algorithm (NAME.SETTING) or of all of them (SETTING).
        algorithms, setting = addressed(
            key.removeprefix("algorithm."), names, f"{origin} {key}", value
        )
        overridden_settings = set(_keys_within(setting, value))
        for tuned_key, tuned_values in flat(tuning_lists):
            tuned_algorithms, tuned_setting = addressed(
                tuned_key, names, f"tune.algorithm.{tuned_key}", tuned_values
            )
            # The override may be the tuned setting itself, a table that contains it, or
            # a key inside it.
            overlaps = tuned_setting in overridden_settings or setting.startswith(
                f"{tuned_setting}."
            )
            if overlaps and set(algorithms) & set(tuned_algorithms):
                raise Conflict(
                    f"{origin} {key}",
                    f"This value would be replaced by the best one of tune.algorithm.{tuned_key}. "
                    "Remove that list from the spec's [tune] table, or change the list "
                    "instead of this key.",
                    got=value,
                )


def _keys_within(key: str, value: Any) -> Iterator[str]:
    """Yield a dotted key, and all dotted keys inside its value if that is a table."""
    yield key
    if isinstance(value, Mapping):
        for inner, item in value.items():
            yield from _keys_within(f"{key}.{inner}", item)


def parse_override(text: str) -> tuple[str, Any]:
    """Split ``"topology.n=64"`` into its key and its TOML value. A bare word is a string."""
    key, equals, raw = text.partition("=")
    key = key.strip()
    raw = raw.strip()
    if not equals or not all(part.strip() for part in key.split(".")):
        raise InvalidInput("--set", text, "KEY=VALUE with a dotted key, e.g. topology.n=64")
    if key.count(".") >= files.DEPTH:
        raise InvalidInput("--set", key, f"a dotted key of at most {files.DEPTH} parts")
    if key.split(".")[0] == "smoke":
        raise Conflict(
            "--set",
            f"The override {text!r} cannot change the [smoke] table (the spec's settings for a "
            "quick test), because overrides are applied after --smoke. Set the key without the "
            "prefix 'smoke.'.",
            got=text,
        )
    advice = ""
    try:
        parsed = files.parse_toml(f"value = {raw}")
        if list(parsed) == ["value"]:  # A line break could define further keys.
            return key, parsed["value"]
    except ValueError as error:
        # An integer with thousands of digits raises ValueError too.
        # no quotes, brackets, "=" or line breaks
        is_bare_word = re.fullmatch(r"[^\"'\[\]{}=\n]+", raw)
        if is_bare_word:
            return key, raw
        if isinstance(error, files.OverLimit):
            advice = str(error)
    allowed = "a TOML value, or plain text that contains no quotes, brackets or '='"
    raise InvalidInput(f"--set {key}", raw, allowed, advice)


def find_spec(source: str | Path, category: str = "experiments") -> Path:
    """Return the path of a spec that is given as a file or as a packaged name."""
    if os.path.isfile(source):
        return Path(source)
    known = packaged(category)
    name = (
        str(source).removeprefix("experiments/").removeprefix(f"{category}/").removesuffix(".toml")
    )
    if name in known:
        return known[name]
    allowed = f"the path of an existing TOML file, or the name of one of the packaged {category}"
    raise InvalidInput("SPEC", str(source), allowed, suggest(name, known))


def packaged(folder: str) -> dict[str, Path]:
    """Return the TOML files in one of the folders that ship with decentral, by name."""
    here = Path(str(resources.files("decentral")))
    inner = Path("experiments") / folder if folder in INNER else Path(folder)
    for root in (here / "_packaged" / inner, here.parent / inner):
        if root.is_dir():
            names = {
                path: path.relative_to(root).with_suffix("")
                for path in sorted(root.rglob("*.toml"))
            }
            return {
                name.as_posix(): path for path, name in names.items() if name.parts[0] not in INNER
            }
    return {}


def algorithm_names(tables: Mapping[str, Any]) -> list[str]:
    """Return each algorithm's name, which defaults to its kind."""
    return [str(table.get("name", table.get("kind"))) for table in algorithm_tables(tables)]


def algorithm_tables(tables: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the ``[[algorithm]]`` tables. Malformed ones are left for validation to report."""
    algorithms = tables.get("algorithm", [])
    if isinstance(algorithms, Mapping):
        algorithms = [algorithms]
    if not isinstance(algorithms, list):
        return []
    return [table for table in algorithms if isinstance(table, dict)]


def _copy(value: Any, depth: int = 0) -> Any:
    if depth > files.DEPTH:
        raise Conflict(
            "SPEC",
            f"The spec nests tables, lists or keys deeper than the limit of {files.DEPTH} levels.",
        )
    if isinstance(value, Mapping):
        return {
            key: _copy(as_plain_matrix(key, item) if key in MATRIX_KEYS else item, depth + 1)
            for key, item in value.items()
        }
    if isinstance(value, list | tuple):
        return [_copy(item, depth + 1) for item in value]
    return value.tolist() if isinstance(value, np.generic | np.ndarray) else value


def flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the pairs ``(dotted key, value)`` of nested tables.

    A table with a ``kind`` stays whole, so that as an override it replaces the previous
    kind's settings.
    """
    for key, value in table.items():
        if isinstance(value, Mapping) and not isinstance(value.get("kind"), str):
            yield from flat(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _set(tables: dict[str, Any], key: str, value: Any, origin: str) -> None:
    """Set a dotted key of a spec in place, expanding short forms and algorithm names.

    ``origin`` names the assignment in errors, such as ``"--set topology.n"``.
    """
    category, _, rest = key.partition(".")
    # A cluster, topology or model that is given as a name or a graph must become a table before a
    # key in it can be set.
    short_form = tables.get(category)
    is_short = is_path(short_form) or hasattr(short_form, "nodes")
    if category in _KEY_OF_SHORT_FORM and rest and is_short:
        tables[category] = {_KEY_OF_SHORT_FORM[category]: short_form}
    cluster = tables.get("cluster")
    if (
        key.startswith("cluster.model.")
        and isinstance(cluster, dict)
        and isinstance(cluster.get("model"), str)
    ):
        cluster["model"] = {"name": cluster["model"]}
    if category != "algorithm" or not rest:
        set_in(tables, key, value, origin)
        _expand_short_forms(tables)
        return
    # algorithm.NAME.SETTING changes one algorithm, and algorithm.SETTING changes all of them.
    names = algorithm_names(tables)
    addressed_names, setting = addressed(rest, names, origin, value)
    for table, name in zip(algorithm_tables(tables), names, strict=True):
        if name in addressed_names:
            # Each algorithm gets its own copy, which a later override may change.
            set_in(table, setting, _copy(value), origin)
    _expand_short_forms(tables)


def named_algorithm(key: str, names: Sequence[str]) -> str | None:
    """Return the ``NAME`` of a key ``NAME.SETTING``, or None if it has no such name."""
    return max((name for name in names if key.startswith(f"{name}.")), key=len, default=None)


def addressed(key: str, names: Sequence[str], origin: str, value: Any) -> tuple[list[str], str]:
    """Split ``SETTING`` or ``NAME.SETTING`` into the algorithms that it addresses and the setting.

    Abbreviations are expanded. ``origin`` and ``value`` serve only for error messages.
    """
    owner = named_algorithm(key, names)
    rest = key if owner is None else key.removeprefix(f"{owner}.")
    first = rest.partition(".")[0]
    # Any other first part may be a nested table of the algorithms. That depends on their classes,
    # so validation checks it.
    if first in names:
        raise Conflict(
            origin,
            f"{first!r} is the name of an algorithm, not a setting that can take the value "
            f"{shown(value)}. Write algorithm.X to set X in all algorithms, or algorithm.NAME.X to "
            f"set it in one. The names are: {', '.join(sorted(names))}.",
            got=value,
        )
    owners = list(names) if owner is None else [owner]
    return owners, SHORT.get(rest, rest)


def set_in(table: dict[str, Any], key: str, value: Any, origin: str) -> None:
    """Set a dotted key in a nested table in place, and create any missing tables."""
    *parents, last = key.split(".")
    for part in parents:
        table = table.setdefault(part, {})
        if not isinstance(table, dict):
            message = (
                f"The key {key} cannot be set to {shown(value)}, because {part} holds a single "
                "value instead of a table."
            )
            raise Conflict(origin, f"{message} Check the dotted key.", got=value)
    table[last] = value
