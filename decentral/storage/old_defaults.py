"""The defaults of earlier releases, which ``formats.CHANGES`` writes into stored work.

A function adds an old default only where the new one would give another result, so that the
user's own spec still equals the stored one in all other cases.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterator, Mapping
from typing import Any

from decentral._internal.config.overrides import set_in
from decentral._internal.csv_files import header_words, read_header
from decentral.cluster.loading.inheritance import on_network, with_bases
from decentral.errors import InvalidInput

Table = dict[str, Any]
_OTHER_PIPELINES = ("gpipe", "1f1b", "pipedream", "dfa")
_ROW_NUMBER_WORDS = {
    "id",
    "idx",
    "index",
    "row",
    "rownames",
    "unnamed",
    "no",
    "nr",
    "num",
    "number",
}
_NEUTRAL_HALVES: dict[str, dict[str, Table]] = {
    "": {"slow_factor": {"slow_workers": 0}, "slow_workers": {"slow_factor": 1.0}},
    "faults": {
        "down_s": {"crash_every_s": float("inf")},
        "burst_start": {"burst_loss": 0.0},
        "burst_end": {"burst_start": 0.0},
        "burst_loss": {"burst_start": 0.0},
    },
    "links": {
        "jitter_sigma": {"jitter": "none"},
        "tcp_streams": {"tcp_window_bytes": float("inf")},
    },
}
"""For each part of a cluster, the settings that used to be accepted without these others."""


def _table(value: Any) -> Table:
    """Return a table, given it or only its kind."""
    if isinstance(value, str):
        return {"kind": value}
    return value if isinstance(value, dict) else {}


def _methods(tables: Table) -> Iterator[tuple[Table, Table]]:
    """Yield the table of each algorithm of a spec, with the given settings of its protocol."""
    if "algorithm" not in tables:
        return
    entries = tables["algorithm"]
    is_list = isinstance(entries, list)
    algorithms = list(map(_table, entries if is_list else [entries]))
    before = copy.deepcopy(algorithms)
    for algorithm in algorithms:
        own = _table(algorithm.get("protocol"))
        yield algorithm, own if "kind" in own else _table(tables.get("protocol")) | own
    if algorithms != before:
        tables["algorithm"] = algorithms if is_list else algorithms[0]


def write_two_streams(tables: Table) -> None:
    """Give the pipelines with PETRA's schedule two streams."""
    for algorithm, protocol in _methods(tables):
        kind = algorithm.get("kind")
        is_pipeline = protocol.get("kind", "pipeline" if kind == "petra" else None) == "pipeline"
        has_schedule = kind not in _OTHER_PIPELINES and protocol.get("schedule", "petra") == "petra"
        if is_pipeline and has_schedule and "streams" not in protocol:
            algorithm["protocol"] = _table(algorithm.get("protocol")) | {"streams": 2}


def omits_streams(settings: Mapping[str, Any]) -> bool:
    """Return whether a method's settings have PETRA's schedule with the default streams."""
    has_schedule = settings.get("protocol.schedule") in (None, "petra")
    is_other = settings.get("algorithm") in ("GPipe", "OneFOneB", "PipeDream", "DFA")
    is_petra = settings.get("protocol") == "Pipeline" and has_schedule and not is_other
    return is_petra and not settings.get("protocol.streams")


def write_two_streams_setting(settings: Table) -> None:
    """Do the same as :func:`write_two_streams` for the settings of a method."""
    if omits_streams(settings):
        settings["protocol.streams"] = 2


def write_own_updates(tables: Table) -> None:
    """Let the schedules of sampled clients count each client's own steps."""
    for algorithm, protocol in _methods(tables):
        schedule = _table(algorithm.get("optimizer")).get("schedule")
        if isinstance(schedule, dict) and ("clients" in algorithm or "concurrency" in protocol):
            schedule.setdefault("unit", "updates")


def without_default_unit(algorithms: Any) -> Any:
    """Return algorithms as formats 0 and 1 hashed them, without a stated ``unit="updates"``."""
    import jax

    def has_unit(node: Any) -> bool:
        return type(node).__name__ == "LearningRateSchedule" and node.unit == "updates"

    def without_unit(node: Any) -> Any:
        if has_unit(node):
            node = copy.copy(node)
            node.arguments = {name: x for name, x in node.arguments.items() if name != "unit"}
        return node

    return jax.tree.map(without_unit, algorithms, is_leaf=has_unit)


def write_neutral_halves(tables: Table) -> None:
    """State the other half of each setting that used to have no effect alone."""
    problem = _table(tables.get("problem"))
    if "alpha" in problem and ":" not in problem.get("kind", ""):
        problem.setdefault("partition", "iid")
    given = tables.get("cluster")
    cluster = {"file": given} if isinstance(given, str) else _table(given)
    network = _table(tables.get("topology")).get("name")
    try:  # Either half may be in a cluster file.
        merged = on_network(with_bases(copy.deepcopy(cluster)), network)
    except InvalidInput:  # The run reports what is wrong with it.
        return
    halves = {
        f"{part}.{key}".lstrip("."): value
        for part, of_part in _NEUTRAL_HALVES.items()
        for settings in [_table(merged.tables.get(part)) if part else merged.tables]
        for name in of_part
        if f"{part}.{name}".lstrip(".") in merged.user_keys
        and not isinstance(settings.get(name, []), list)
        for key, value in of_part[name].items()
        if key not in settings
    }
    links = _table(merged.tables.get("links"))
    has_latency = merged.graphs or any(key.endswith(("latency_s", "km")) for key in links)
    if "latency_sigma" in links and not has_latency:
        halves["links.inter_latency_s" if "node_size" in links else "links.latency_s"] = 0.0
    if halves:
        tables["cluster"] = cluster
    for key, value in halves.items():
        set_in(cluster, key, value, key)


def write_kept_row_numbers(tables: Table) -> None:
    """Keep the columns that number the rows of a CSV table."""
    problem = _table(tables.get("problem"))
    if "exclude" not in problem and may_number_rows(problem):
        problem["exclude"] = []


def may_number_rows(problem: Table) -> bool:
    """Return whether a problem's CSV table has a column, not excluded, with a name such as id."""
    if "csv" in (problem.get("kind"), problem.get("data")):
        with contextlib.suppress(InvalidInput):  # A result also opens without its table.
            header = read_header(problem.get("path", ""), "problem.path")
            names = [name for name in header if name not in problem.get("exclude", ())]
            return any(not words or words & _ROW_NUMBER_WORDS for words in map(header_words, names))
    return False
