"""The defaults of earlier releases, which ``formats.CHANGES`` writes into stored work.

A function adds an old default only where the new one would give another result, so that the
user's own spec still equals the stored one in all other cases.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterator
from typing import Any

from decentral._internal.csv_files import header_words, read_rows
from decentral.cluster.loading.inheritance import with_bases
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


def write_two_streams_setting(settings: Table) -> None:
    """Do the same for the settings of a method."""
    has_schedule = settings.get("protocol.schedule") in (None, "petra")
    is_other = settings.get("algorithm") in ("GPipe", "OneFOneB", "PipeDream", "DFA")
    if settings.get("protocol") == "Pipeline" and has_schedule and not is_other:
        settings["protocol.streams"] = settings.get("protocol.streams") or 2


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
    cluster = _table(tables.get("cluster"))
    merged = cluster
    if "file" in cluster:  # The file may have the other half.
        try:
            merged = with_bases(copy.deepcopy(cluster)).tables
        except InvalidInput:  # A result also opens without its cluster file.
            return
    for part, halves in _NEUTRAL_HALVES.items():
        own, all_settings = (_table(each.get(part)) if part else each for each in (cluster, merged))
        for name in [name for name in halves if name in own]:
            if not isinstance(own[name], list):
                own |= {key: x for key, x in halves[name].items() if key not in all_settings}
    links = _table(cluster.get("links"))
    has_latency = "file" in cluster or any(key.endswith(("latency_s", "km")) for key in links)
    if "latency_sigma" in links and not has_latency:
        links["inter_latency_s" if "node_size" in links else "latency_s"] = 0.0


def write_kept_row_numbers(tables: Table) -> None:
    """Keep the columns that number the rows of a CSV table."""
    problem = _table(tables.get("problem"))
    if "exclude" not in problem and may_number_rows(problem):
        problem["exclude"] = []


def may_number_rows(problem: Table) -> bool:
    """Return whether a problem's CSV table has a column, not excluded, with a name such as id."""
    if "csv" in (problem.get("kind"), problem.get("data")):
        with contextlib.suppress(InvalidInput):  # A result also opens without its table.
            _, header = next(read_rows(problem.get("path", ""), "problem.path", content="samples"))
            names = [name for name in header if name not in problem.get("exclude", ())]
            return any(not words or words & _ROW_NUMBER_WORDS for words in map(header_words, names))
    return False
