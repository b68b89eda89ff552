"""The specs of the leaderboard's runs, as plain dictionaries.

A *board spec* is a spec whose entry ``"algorithm"`` maps each method's name to its table. A dotted key such as
``algorithm.halos.protocol.steps`` is then a path of nested dictionaries.
"""

import copy
import hashlib
import json
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from decentral import InvalidInput

SPEC = Path(__file__).resolve().parents[2] / "experiments" / "leaderboard.toml"
SETTINGS = Path(__file__).with_name("settings.toml")

Table = dict[str, Any]
Grid = dict[str, list]
"""The values that tuning tries for each hyperparameter, by its dotted key."""


def read_toml(path: Path, option: str) -> Table:
    try:
        return tomllib.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise InvalidInput(option, str(path), "a TOML file", f"{error}.") from None


def board_spec(spec: Table) -> Table:
    """Convert a spec to a board spec."""
    if "trials" not in spec.get("tune", {}):
        raise InvalidInput("tune.trials", None, "the number of trials that every method gets")
    tables = spec.get("algorithm")
    if not isinstance(tables, list) or not tables or not all("kind" in table for table in tables):
        raise InvalidInput("algorithm", tables, "one or more [[algorithm]] tables, each with a kind")
    by_name = {table.get("name", table["kind"]): table for table in tables}
    if len(by_name) < len(tables):
        raise InvalidInput("algorithm", len(by_name), f"{len(tables)} different names")
    return {key: value for key, value in spec.items() if key != "smoke"} | {"algorithm": by_name}


def dotted_items(table: Mapping[str, Any], *, keep_kinds: bool = False) -> Iterator[tuple[str, Any]]:
    """Yield the values of nested tables with their dotted keys. With ``keep_kinds``, a table that has a ``kind`` is one value."""
    for key, value in table.items():
        if isinstance(value, Mapping) and not (keep_kinds and "kind" in value):
            for inner_key, item in dotted_items(value, keep_kinds=keep_kinds):
                yield f"{key}.{inner_key}", item
        else:
            yield key, value


def changed(table: Table, values: Mapping[str, Any]) -> Table:
    """Return a copy of a table with new values for some dotted keys."""
    table = copy.deepcopy(table)
    for key, value in values.items():
        *parents, last = key.split(".")
        inner = table
        for parent in parents:
            inner = inner.setdefault(parent, {})
            if not isinstance(inner, dict):
                raise InvalidInput(key, value, "a key inside a table", f"{parent} holds a single value.")
        inner[last] = copy.deepcopy(value)
    return table


def grid_of(board: Table, method: str) -> Grid:
    """Return the lists that a board spec tunes for all methods, followed by those of one method."""
    lists = board["tune"].get("algorithm", {})
    shared = {key: value for key, value in lists.items() if key not in board["algorithm"]}
    items = [*dotted_items(shared), *dotted_items(lists.get(method, {}))]
    return {"optimizer.learning_rate" if key == "lr" else key: values for key, values in items}


def run_spec(board: Table, method: str, name: str) -> Table:
    """Return the spec of a run that tunes and evaluates one method of a board spec."""
    algorithm = dict(board["algorithm"][method])
    topology = algorithm.pop("topology", board["topology"])
    spec = board | {"name": name, "topology": topology, "algorithm": [algorithm]}
    tune = spec.pop("tune")
    grid = grid_of(board, method)
    if grid:
        spec["tune"] = tune | {"algorithm": grid}
    return spec


def spec_hash(spec: Table) -> str:
    """Return a hash of a run's spec that does not depend on the order or the nesting of its keys."""
    text = json.dumps(dict(dotted_items(spec)), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()
