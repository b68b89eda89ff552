"""The reading of a spec into plain dictionaries, and the application of overrides. This module does not import JAX."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np

from decentral import files
from decentral.errors import Conflict, InvalidInput, shown, suggest

SHORT = {"lr": "optimizer.learning_rate"}
"""The abbreviations of frequently used algorithm keys, such as ``lr``, with the full dotted key of each."""
DEEPEST = 50
"""The deepest allowed nesting of tables and lists in a spec. It is limited because the functions that read them are recursive."""
INNER = ("cost_specs", "meta_trainings")
"""The subfolders of ``experiments`` whose specs do not describe training runs."""


def read_tables(
    source: str | Path | Mapping[str, Any],
    *,
    overrides: Sequence[str] = (),
    smoke: bool = False,
    category: str = "experiments",
) -> dict[str, Any]:
    """Read a spec (the TOML file of an experiment) into nested dictionaries, and apply overrides to it.

    The values are not validated.

    Args:
        source: The path of a TOML file, the name of a packaged experiment, or the tables themselves.
        overrides: Assignments of the form ``"dotted.key=TOML value"``.
        smoke: Whether to apply the spec's ``[smoke]`` table, whose settings reduce the experiment to a quick test. It is applied
            before the overrides. The result never contains the ``[smoke]`` table itself.
        category: The kind of packaged spec that a name in ``source`` refers to, such as ``"experiments"``.

    Raises:
        InvalidInput: The file does not exist or is not valid TOML, an override cannot be applied, or ``smoke`` is true and the
            spec has no ``[smoke]`` table.
    """
    if not isinstance(source, Mapping):
        path = find_spec(source, category)
        source = files.read_toml(path, "SPEC")
        _find_cluster_file(source, path.parent)
    tables = _copy(source)
    small = tables.pop("smoke", None)
    if small is None and smoke:
        raise Conflict(
            "--smoke",
            "The spec has no [smoke] table with the settings for a quick test. Add one, for example with the line "
            "topology.n = 8, or run without --smoke.",
        )
    if not isinstance(small, Mapping | None):
        raise InvalidInput("smoke", small, "a table of the settings that --smoke overrides for a quick test")
    for key, value in flat(small) if smoke and small else ():
        _set(tables, key, value, f"smoke.{key}")
    given = list(map(parse_override, overrides))
    for key, value in given:
        _set(tables, key, value, f"--set {key}")
    check_not_tuned(tables, dict(given))
    return _copy(tables) if overrides else tables


def _find_cluster_file(tables: dict[str, Any], folder: Path) -> None:
    """Look for a spec's cluster file next to the spec, and store its path in the spec if it is there.

    ``tables`` is the parsed spec (a run's configuration), which is modified in place. ``folder`` is the folder of the spec's
    file.
    """
    cluster = tables.get("cluster")
    table, key = (cluster, "file") if isinstance(cluster, dict) else (tables, "cluster")
    if isinstance(name := table.get(key), str) and name.endswith(".toml") and os.path.isfile(folder / name):
        table[key] = str(folder / name)


def changed(tables: Mapping[str, Any], values: Mapping[str, Any], origin: str = "--set") -> dict[str, Any]:
    """Return a copy of a spec's tables in which some dotted keys have new values.

    Args:
        tables: The tables, as :func:`read_tables` returns them.
        values: The new value of each dotted key.
        origin: The option or table that requested the change, for error messages.

    Raises:
        InvalidInput: A dotted key cannot be set, for example because one of its parents is not a table.
    """
    copied: dict[str, Any] = _copy(tables)
    for key, value in values.items():
        _set(copied, key, _copy(value), f"{origin} {key}")
    return copied


def overridden(tables: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a spec's tables with overrides that were passed as Python keyword arguments.

    Args:
        tables: The tables, as :func:`read_tables` returns them.
        values: The new value of each key, which may be dotted. A dictionary is merged into the existing table.

    Raises:
        InvalidInput: A dotted key cannot be set, for example because one of its parents is not a table.
    """
    given: dict[str, Any] = {}
    for key, value in values.items():
        given |= dict(flat(value, f"{key}.")) if isinstance(value, Mapping) else {key: value}
    copied = changed(tables, given, "override")
    check_not_tuned(copied, given, "override")
    return copied


def check_not_tuned(tables: Mapping[str, Any], values: Mapping[str, Any], origin: str = "--set") -> None:
    """Reject an override of a hyperparameter that the spec's ``[tune]`` table tunes, because tuning would replace its value.

    Args:
        tables: The spec's tables, with the overrides applied.
        values: The new value of each dotted key.
        origin: The option that requested the overrides, for error messages.

    Raises:
        InvalidInput: One of the keys is tuned for an algorithm to which it applies.
    """
    tune, names = tables.get("tune"), algorithm_names(tables)
    lists = tune.get("algorithm") if isinstance(tune, Mapping) else None
    for key, value in values.items():
        if not key.startswith("algorithm.") or not isinstance(lists, Mapping):
            continue
        owners, own = addressed(key.removeprefix("algorithm."), names, f"{origin} {key}", value)
        settings = set(_keys_within(own, value))
        for listed, tried in flat(lists):
            tuned_owners, tuned = addressed(listed, names, f"tune.algorithm.{listed}", tried)
            if (tuned in settings or own.startswith(f"{tuned}.")) and set(owners) & set(tuned_owners):
                raise Conflict(
                    f"{origin} {key}",
                    f"This value would be replaced by the best one of tune.algorithm.{listed}. Remove that list from the "
                    "spec's [tune] table, or change the list instead of this key.",
                    got=value,
                )


def _keys_within(key: str, value: Any) -> Iterator[str]:
    """Yield a dotted key and, if its value is a table, the dotted keys of all tables and values inside it."""
    yield key
    for inner, item in value.items() if isinstance(value, Mapping) else ():
        yield from _keys_within(f"{key}.{inner}", item)


def parse_override(text: str) -> tuple[str, Any]:
    """Parse a command-line override such as ``"topology.n=64"`` into its key and its value.

    The value is read as TOML. Unquoted text that is not valid TOML, such as ``ring``, becomes a string.

    Raises:
        InvalidInput: The key is missing, or the value is neither TOML nor plain text. The error is also raised for a key in the
            ``[smoke]`` table, which holds the settings for a quick test and cannot be overridden.
    """
    key, equals, raw = text.partition("=")
    key, raw = key.strip(), raw.strip()
    if not equals or not all(part.strip() for part in key.split(".")):
        raise InvalidInput("--set", text, "KEY=VALUE with a dotted key, e.g. topology.n=64")
    if key.split(".")[0] == "smoke":
        raise Conflict(
            "--set",
            f"The override {text!r} cannot change the [smoke] table (the spec's settings for a quick test), because overrides "
            "are applied after --smoke. Set the key without the prefix 'smoke.'.",
            got=text,
        )
    try:
        parsed = tomllib.loads(f"value = {raw}")
        if list(parsed) == ["value"]:
            return key, parsed["value"]
    except (ValueError, RecursionError):  # An integer with thousands of digits raises ValueError too.
        if re.fullmatch(r"[^\"'\[\]{}=\n]+", raw):
            return key, raw
    raise InvalidInput(
        f"--set {key}", raw, "a TOML value, or plain text that contains no quotes, brackets or '='"
    )


def find_spec(source: str | Path, category: str = "experiments") -> Path:
    """Return the path of a spec (the TOML file of an experiment).

    Packaged specs are looked up in the installed package first, and then in the source checkout.

    Args:
        source: The path of a TOML file, or the name of a spec that ships with decentral.
        category: The kind of spec, which is ``"experiments"``, ``"cost_specs"`` or ``"meta_trainings"``.

    Raises:
        InvalidInput: There is no such file or packaged spec. The message suggests the closest name.
    """
    if os.path.isfile(source):
        return Path(source)
    known = packaged(category)
    name = str(source).removeprefix("experiments/").removeprefix(f"{category}/").removesuffix(".toml")
    if name in known:
        return known[name]
    allowed = f"the path of an existing TOML file, or the name of one of the packaged {category}"
    raise InvalidInput("SPEC", str(source), allowed, suggest(name, known))


def packaged(folder: str) -> dict[str, Path]:
    """Return the TOML files that ship with decentral in one folder, as a dictionary from their names to their paths.

    Args:
        folder: ``"experiments"``, ``"topologies"``, ``"cost_specs"`` or ``"meta_trainings"``.
    """
    here = Path(str(resources.files("decentral")))
    inner = Path("experiments") / folder if folder in INNER else Path(folder)
    for root in (here / "_packaged" / inner, here.parent / inner):
        if root.is_dir():
            names = {path: path.relative_to(root).with_suffix("") for path in sorted(root.rglob("*.toml"))}
            return {name.as_posix(): path for path, name in names.items() if name.parts[0] not in INNER}
    return {}


def algorithm_names(tables: Mapping[str, Any]) -> list[str]:
    """Return the name of each algorithm in a parsed spec. An algorithm without the key ``name`` is named after its ``kind``."""
    return [str(table.get("name", table.get("kind"))) for table in algorithm_tables(tables)]


def algorithm_tables(tables: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the ``[[algorithm]]`` tables of a parsed spec (a run's configuration), as a list with one dict per algorithm.

    Malformed entries are skipped without an error, because the spec is validated later.
    """
    algorithms = tables.get("algorithm", [])
    algorithms = [algorithms] if isinstance(algorithms, Mapping) else algorithms
    return [table for table in algorithms if isinstance(table, dict)] if isinstance(algorithms, list) else []


def _copy(value: Any, depth: int = 0) -> Any:
    if depth > DEEPEST:
        raise Conflict(
            "SPEC", f"The spec nests tables or lists more than {DEEPEST} levels deep. Reduce the nesting."
        )
    if isinstance(value, Mapping):
        return {key: _copy(item, depth + 1) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_copy(item, depth + 1) for item in value]
    return value.tolist() if isinstance(value, np.generic | np.ndarray) else value


def flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Flatten nested dictionaries of settings into pairs ``(dotted key, value)``, which can be applied as overrides.

    For example, ``{"topology": {"n": 8}}`` yields ``("topology.n", 8)``. Every key starts with ``prefix``.

    A dictionary that selects a class by name, such as ``{"kind": "adam"}``, is not flattened but yielded as one value. As an
    override, it then replaces all settings of the previous class instead of being merged with them.
    """
    for key, value in table.items():
        if isinstance(value, Mapping) and not isinstance(value.get("kind", []), str):
            yield from flat(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _set(tables: dict[str, Any], key: str, value: Any, origin: str) -> None:
    """Set one dotted key in a spec's tables, in place. ``origin`` names the option that requested it, for error messages."""
    category, _, rest = key.partition(".")
    if category == "cluster" and rest and isinstance(tables.get("cluster"), str | os.PathLike):
        tables["cluster"] = {"file": os.fspath(tables["cluster"])}
    cluster = tables.get("cluster")
    if (
        key.startswith("cluster.model.")
        and isinstance(cluster, dict)
        and isinstance(cluster.get("model"), str)
    ):
        cluster["model"] = {"name": cluster["model"]}
    if category != "algorithm" or not rest:
        set_in(tables, key, value, origin)
        return
    names = algorithm_names(tables)
    whose, rest = addressed(rest, names, origin, value)
    for table, name in zip(algorithm_tables(tables), names, strict=True):
        if name in whose:
            set_in(table, rest, value, origin)


def addressed(key: str, names: Sequence[str], origin: str, value: Any) -> tuple[list[str], str]:
    """Determine which algorithms of a spec are changed by an override such as ``--set algorithm.gossip.lr=0.1``.

    ``algorithm.SETTING`` applies to all algorithms, and ``algorithm.NAME.SETTING`` only to the algorithm ``NAME``. The
    abbreviation ``lr`` is expanded to ``optimizer.learning_rate``.

    Args:
        key: The part of the dotted key after ``algorithm.``.
        names: The names of the spec's algorithms.
        origin: The option that requested the override, for error messages.
        value: The value to be set, for error messages.

    Returns:
        The names of the algorithms to change, and the dotted key of the setting within each algorithm's table.

    Raises:
        InvalidInput: The key has the name of an algorithm where the name of a setting is expected.
    """
    owner = max((name for name in names if key.startswith(f"{name}.")), key=len, default=None)
    rest = key if owner is None else key.removeprefix(f"{owner}.")
    first = rest.partition(".")[0]
    # Any other first part may be a nested table of the algorithms. That depends on their classes, so validation checks it.
    if first in names:
        raise Conflict(
            origin,
            f"{first!r} is the name of an algorithm, not a setting that can take the value {shown(value)}. Write algorithm.X to "
            f"set X in all algorithms, or algorithm.NAME.X to set it in one. The names are: {', '.join(sorted(names))}.",
            got=value,
        )
    return list(names) if owner is None else [owner], SHORT.get(rest, rest)


def set_in(table: dict[str, Any], key: str, value: Any, origin: str) -> None:
    """Set a dotted key in a nested table, in place, and create the intermediate tables that are missing.

    Raises:
        InvalidInput: The key passes through an entry that is not a table, as ``"a.b"`` does if ``a`` is a number.
    """
    *way, last = key.split(".")
    for part in way:
        table = table.setdefault(part, {})
        if not isinstance(table, dict):
            message = f"The key {key} cannot be set to {shown(value)}, because {part} holds a single value instead of a table."
            raise Conflict(origin, f"{message} Check the dotted key.", got=value)
    table[last] = value
