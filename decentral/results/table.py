"""The summary table of several results: the choice of its columns, and the paired test that marks the best value."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from typing import Any, NamedTuple

import numpy as np

from decentral.analysis.statistics import AXES, final_metrics, paired, time_to_target
from decentral.analysis.tables import COLUMNS, Column, column_of, comparison_table, format_value
from decentral.errors import InvalidInput, printable, suggest
from decentral.metrics import DECIDING, better_direction, require_direction
from decentral.results.folder import SAVED
from decentral.results.result import Result

MAX_COLUMNS = 6
"""The number of columns, including that of the names, in a printed table for which no columns were requested."""
PREFERRED = (
    "time_s", "time_s_to_target", "goodput", "validation_accuracy", "bytes", "tokens", "gradients", "seeds",
    "validation_perplexity", "consensus_distance", "validation_accuracy_worst", "loss", "distance_to_optimum", "updates",
    "samples",
)  # fmt: skip
"""The order in which default columns are chosen, after the metric by which the results are ranked."""
BOLD = "bold: significantly better than every other row (paired over seeds, 95% level, not corrected for multiple comparisons)"
PERFORMANCE = {
    "tokens_per_s": Column("tokens/s", "count"),
    "samples_per_s": Column("samples/s", "count"),
    "mfu": Column("MFU"),
    "memory_bytes": Column("memory", "bytes"),
}
"""The columns that every run on real devices shows."""
TUNED = "tuned_"
"""The prefix of the columns with tuned hyperparameters."""
ALIASES = {"seconds": "time_s"}
"""Further names by which columns can be requested, as in the argument ``against`` of plots."""


class Cell(NamedTuple):
    """The entry of one result in one column of the summary table.

    Attributes:
        column: The column's printed heading, and the quantity (such as bytes or seconds) that determines its unit.
        value: Text, a number, a mean with its interval, or None. An expensive value is given as a function that computes it.
        seeds: The value for each seed, shape ``(seeds,)``, which is used to test whether two results differ significantly.
        side: ``"below"`` if smaller values are better, ``"above"`` if larger ones are, and empty if neither is.
        target: For a time-to-target column, the metric and the value that had to be reached. Times to different targets are not
            compared with each other.
        on_request: Whether the column appears only if it is requested.
    """

    column: Column
    value: Any
    seeds: np.ndarray = np.zeros(0)
    side: str = ""
    target: tuple = ()
    on_request: bool = False


class Row(NamedTuple):
    """One row of the table that compares the results of several algorithms.

    Attributes:
        result: The result that the row shows.
        common: The conditions of the run, such as its seeds, its problem and its number of workers. Two rows can be compared in a
            paired test over the seeds only if their conditions are equal.
        events: An identifier of the run's sequence of events (gradients and exchanges). Two rows have the same identifier if
            their algorithms ran on the same sequence.
        cells: A dictionary from the key of each column to the row's cell in that column.
    """

    result: Result
    common: dict[str, Any]
    events: Any
    cells: dict[str, Cell]

    def differences(self, other: Row) -> str:
        """Return a phrase, such as ``"problem and seeds"``, for the differences that prevent comparing two rows seed by seed."""
        mine, theirs = self.common, other.common
        return " and ".join(key for key in sorted(mine | theirs) if mine.get(key) != theirs.get(key))


def table(
    results: Sequence[Result],
    columns: Sequence[str] | None = None,
    names: Mapping[str, str] | None = None,
    format: str = "text",
    *,
    hours: bool = False,
) -> str:
    """Return the summary table of several results, as described in :meth:`decentral.Comparison.table`.

    Args:
        results: The results, which have distinct names.
        columns: The keys or headings of the columns, in order. The default is the most informative columns, or all standard
            columns in CSV and JSON.
        names: New names for results and columns, by their old names.
        format: A format of :func:`decentral.analysis.comparison_table`.
        hours: Whether to add a note with the wall time of the runs.

    Raises:
        InvalidInput: A column, a name or the format is unknown.
    """
    is_raw, names = format in ("csv", "json"), dict(names or {})
    rows = _rows(results, is_raw)
    known = {cell.column.heading: name for row in rows for name, cell in row.cells.items()}
    known |= {alias: key for alias, key in ALIASES.items() if key in known.values()}
    known |= {name: name for row in rows for name in row.cells}
    own_names = {name for row in rows for name in (row.result.name, own_name(row.result))}
    for argument, given, there, listed in (
        ("columns", columns or (), known, set(known.values())),
        ("names", names, {*own_names, *known, "algorithm"}, own_names | set(known.values())),
    ):
        if unknown := [name for name in given if name not in there]:
            allowed = (
                "columns of this table" if argument == "columns" else "algorithms or columns of this table"
            )
            raise InvalidInput(argument, ", ".join(unknown), allowed, suggest(unknown[0], listed))
    names = {key: names[alias] for alias, key in ALIASES.items() if alias in names} | names
    if columns is not None:
        chosen = [known[column] for column in columns]
    elif is_raw:
        chosen = list(
            dict.fromkeys(name for row in rows for name, cell in row.cells.items() if not cell.on_request)
        )
    else:
        chosen = _default_columns(rows)

    entries, described = _entries(rows, chosen, names, is_raw=is_raw, differences=is_raw and columns is None)
    text = comparison_table(entries, format, first=names.get("algorithm", "algorithm"), columns=described)
    if is_raw:
        return text

    notes = list(_notes(rows))
    if columns is None:
        notes += _protocol_notes(results, names)
    there = dict.fromkeys(name for row in rows for name in row.result.metrics)
    others = [name for name in COLUMNS if name in there and name not in chosen]
    if others and columns is None and format != "html":
        notes.append(f"more columns (--columns): {', '.join(others)}")
    if {"latex": r"\mathbf", "html": "<b>"}.get(format, "no mark") in text:
        notes.append(BOLD)
    notes += [_wall_time_note(results)] if hours else []
    if format == "html":
        return text + "".join(f"<p>{escape(note)}</p>\n" for note in notes)
    mark = "% " if format == "latex" else ""
    return text + "".join(f"{mark}{printable(note, kept='')}\n" for note in notes)


def _entries(
    rows: Sequence[Row], chosen: Sequence[str], names: Mapping[str, str], *, is_raw: bool, differences: bool
) -> tuple[dict[str, dict[str, Any]], dict[str, Column]]:
    """Assemble the values and column headings of the table that compares several results.

    A mean that is significantly better than all others in its column is marked as the best.

    Args:
        rows: One row per result, with all of its available cells.
        chosen: The keys of the columns to show, in order.
        names: The user's new names for columns and results, by their old names.
        is_raw: Whether to use the columns' keys as their headings, as in CSV and JSON.
        differences: Whether to add columns with each result's difference from the best result.

    Returns:
        Two dictionaries ``(entries, described)``. ``entries[result_name][heading]`` is the value of one cell.
        ``described[heading]`` is the :class:`Column` that says how to print the column.
    """
    entries: dict[str, dict[str, Any]] = {row.result.name: {} for row in rows}
    compared: dict[tuple, list[tuple[Row, Cell]]] = {}
    described: dict[str, Column] = {}
    for name in chosen:
        found = [(row, row.cells[name]) for row in rows if name in row.cells]
        headings = [
            names.get(name, names.get(cell.column.heading, name if is_raw else cell.column.heading))
            for _, cell in found
        ]
        for entry in entries.values():
            entry |= dict.fromkeys(headings)
        for heading, (row, cell) in zip(headings, found, strict=True):
            described[heading] = cell.column._replace(heading=heading)
            value = cell.value() if callable(cell.value) else cell.value
            entries[row.result.name][heading] = dict(value) if isinstance(value, Mapping) else value
            if cell.side:
                compared.setdefault((heading, cell.target), []).append((row, cell))
    for (heading, _), column in compared.items():
        _mark_best(heading, column, entries, differences=differences)
    for row, entry in zip(rows, entries.values(), strict=True):
        settings = row.result.place and row.result.place.settings
        # The name need not repeat the settings of a sweep if they have their own columns.
        has_columns = settings is not None and {*settings} <= {*chosen}
        entry["algorithm"] = renamed(
            own_name(row.result) if has_columns else row.result.name, row.result, names
        )
    return entries, described


def renamed(label: str, result: Result, names: Mapping[str, str]) -> str:
    """Return the label of a result in a table or a figure, after applying the user's mapping ``names`` from old to new names.

    An old name may match the whole label, or only the algorithm's name in a label such as ``"gossip (n = 16)"``.
    """
    own = own_name(result)
    if label in names or own not in names:
        return names.get(label, label)
    return re.sub(rf"(?:(?<=: )|^){re.escape(own)}(?= \(|$)", lambda _: names[own], label)


def own_name(result: Result) -> str:
    """Return the plain name of a result's algorithm, such as ``"gossip"`` for the result ``"gossip (n = 16)"``."""
    return result.name if result.place is None else result.place.algorithm


def _rows(results: Sequence[Result], is_raw: bool) -> list[Row]:
    """Convert each result to a :class:`Row` of the table that compares the results.

    Besides its cells, a row records the seeds, the problem and the number of workers. These determine which rows can be compared
    in a paired test. With ``is_raw``, the cells hold plain values for CSV and JSON instead of text for display.
    """
    runs = [result.place.run if result.place else None for result in results]
    # Spec tables are preferred, because the hash of a problem depends on the version of JAX.
    have_specs = all(run and run.manifest.get("kind") != SAVED for run in runs)
    in_memory = all(result.session and result.session.setup.problems for result in results)
    one_problem = in_memory and len({tuple(map(id, result.problems)) for result in results}) == 1
    rows = []
    for result, run in zip(results, runs, strict=True):
        common: dict[str, Any] = {"seeds": [*result.seeds]}
        if run and have_specs:
            common |= {"problem": run.spec.get("problem"), "workers": run.spec.get("topology", {}).get("n")}
        else:
            common["problem"] = "the same" if one_problem else result.info.get("problem_hash", result.name)
            common["workers"] = result.info.get("workers")
        if run is None:
            events = result.info.get("trace_hash", [result.name])
        else:
            if not run.finished:  # One algorithm may have progressed further than another.
                common["end"] = result.metrics["time_s"][:, -1].tolist()
            name = own_name(result)
            events = run.manifest.get("trace_hash", {}).get(run.manifest.get("trace", {}).get(name)) or [
                str(run.path),
                name,
            ]
        rows.append(Row(result, common, [*events], dict(_cells(result, is_raw))))
    for row in rows:
        comparable = [other.events for other in rows if other.common == row.common]
        same = all(events == row.events for events in comparable)
        row.cells["paired"] = Cell(
            column_of("paired"), "-" if len(comparable) == 1 else "trace" if same else "random_streams"
        )
    return rows


def _cells(result: Result, is_raw: bool) -> Iterator[tuple[str, Cell]]:
    """Yield ``(column key, cell)`` for every column of the summary table in which a result has an entry.

    ``is_raw`` selects plain numbers, for CSV and JSON, instead of text for display.
    """
    place, name = result.place, own_name(result)
    if place is not None and place.settings is not None:
        yield "run", Cell(Column("run"), place.run.path.name)
        for key, value in place.settings.items():
            number = isinstance(value, int | float) and not isinstance(value, bool)
            as_given = value is None or isinstance(value, str) or (is_raw and number)
            # A setting is printed as it was given, without rounding.
            yield key, Cell(Column(key), value if as_given else json.dumps(value))
    final = final_metrics(result.metrics)
    for metric in dict.fromkeys([*COLUMNS, *final]):
        if metric in final:
            seeds, side = result.metrics[metric][:, -1], better_direction(metric) or ""
            yield (
                metric,
                Cell(column_of(metric), final[metric], seeds, side, on_request=metric not in COLUMNS),
            )
    if target := result.info.get("to_target"):
        metric, level = target["metric"], target["target"]
        side = require_direction(metric, target.get("direction"))
        for axis in (axis for axis in AXES if axis in target):
            summary = target[axis]
            value: Any = {"mean": summary["mean"], "half_width": summary["half_width"]}
            if summary["mean"] is None and not is_raw:
                some = f"reached in {summary['reached']} of {summary['seeds']} seeds"
                value = some if summary["reached"] else "not reached"
            times = np.atleast_1d(time_to_target(result.metrics[axis], result.metrics[metric], level, side))
            column = column_of(f"{axis}_to_target", f"{column_of(metric).heading} {level:.6g}")
            yield f"{axis}_to_target", Cell(column, value, times, "below", (metric, level))
        yield "target_metric", Cell(column_of("target_metric"), metric)
        yield "target", Cell(column_of("target"), level)
    for key, value in result.info.get("tuned", {}).items():
        heading = key.removeprefix("inner.").removeprefix("optimizer.")
        yield f"{TUNED}{heading}", Cell(Column(f"tuned {heading}"), _tuned_value(value, is_raw))
    if (performance := result.performance) is not None:
        for key in ("samples_per_s" if performance.tokens_per_s is None else "tokens_per_s", "memory_bytes"):
            yield key, Cell(PERFORMANCE[key], getattr(performance, key))
        yield "mfu", Cell(PERFORMANCE["mfu"], performance.mfu if is_raw else f"{100 * performance.mfu:.3g}%")
    yield "protocol", Cell(Column("protocol"), result.info.get("protocol"))
    others: dict[str, Any] = {"goodput": result.info["goodput"]} if "goodput" in result.info else {}
    others |= {
        "seeds": len(result.seeds),
        "paired": "-",  # This is filled in once all rows are known.
        "steps": None if place is None else place.run.manifest.get("steps", {}).get(name),
        "compute_hours": sum(result.wall_s.values()) / 3600 if result.wall_s else None,
        "tuning_hours": _tuning_hours(result),
    }
    for key, value in others.items():
        yield key, Cell(column_of(key), value)
    yield "idle_share", Cell(column_of("idle_share"), lambda: result.idle_share, on_request=True)


def _tuned_value(value: Any, is_raw: bool) -> Any:
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value if is_raw else f"{value:.4g}"
    return value if isinstance(value, str) else json.dumps(value)


def _default_columns(rows: Sequence[Row]) -> list[str]:
    """Choose the columns of a table of results when the user has not chosen any, and return their keys in order.

    The settings that a sweep varies come first, and are always shown. The main metric follows. Further columns fill the table up
    to :data:`MAX_COLUMNS`, with priority for those whose values differ between the rows. The tuned values come in addition.

    If the rows got their step sizes in different ways (tuned, given or derived from theory), the last column says how.
    """
    found: dict[str, list[Cell]] = {}
    for row in rows:
        for name, cell in row.cells.items():
            if not cell.on_request:
                found.setdefault(name, []).append(cell)
    values = {
        name: [cell.value["mean"] if isinstance(cell.value, Mapping) else cell.value for cell in column]
        for name, column in found.items()
    }
    differs = {name: len({*map(format_value, each)}) > 1 for name, each in values.items()}

    def useful(name: str) -> bool:
        one = (
            len({cell.column.heading for cell in found.get(name, [])}) == 1
        )  # The runs of a sweep may have different targets.
        return one and any(values[name]) and (differs[name] or name != "seeds")

    places = [row.result.place for row in rows]
    settings = dict.fromkeys(key for place in places if place for key in place.settings or ())
    tuned = [name for name in found if name.startswith(TUNED)]
    steps = ["steps"] if differs["steps"] else []
    targets = {cell.value for cell in found.get("target_metric", [])}
    deciding = [*(targets if len(targets) == 1 else ()), *DECIDING]
    first = [name for name in deciding if useful(name)][:1]
    others = [name for name in PREFERRED if useful(name) and name not in first]
    chosen = [*settings, *first, *sorted(others, key=lambda name: not differs[name])]
    performance = [name for name in PERFORMANCE if name in found]
    return [*chosen[: max(MAX_COLUMNS - 1 - len(steps), len(settings) + 1)], *performance, *tuned, *steps]


def _mark_best(
    heading: str, column: Sequence[tuple[Row, Cell]], entries: dict[str, dict[str, Any]], *, differences: bool
) -> None:
    """Mark the winner in one column of a table of results, if it is significantly better than every other result.

    Significance is decided by a paired test over the seeds. The winner's cell gets the entry ``"best": True``.

    Args:
        heading: The heading of the column.
        column: A pair ``(row, cell)`` for each result to compare.
        entries: The table, as ``entries[result_name][heading]``. It is modified in place.
        differences: Whether to also add the column ``{heading}_minus_best``, with each result's difference from the best mean.
    """
    sign = 1 if column[0][1].side == "below" else -1

    def mean(one: tuple[Row, Cell]) -> float:
        value = sign * one[1].seeds.mean()
        return value if np.isfinite(value) else np.inf

    best, chosen = min(column, key=mean)
    better = []
    for row, cell in column:
        if row is best:
            continue
        difference = paired(cell.seeds, chosen.seeds) if row.common == best.common else None
        better.append(difference is not None and difference.sign == sign)
        if differences:
            entries[row.result.name][f"{heading}_minus_best"] = {
                "mean": difference and difference.difference,
                "half_width": difference and difference.difference_half_width,
            } | ({} if difference else {"not_paired": f"they differ in {row.differences(best)}"})
    if len(column) == len(entries) > 1 and all(better):
        entries[best.result.name][heading]["best"] = True


def _notes(rows: Sequence[Row]) -> Iterator[str]:
    """Yield the notes below a summary table, which give the number of seeds and say if the rows are comparable seed by seed."""
    counts = sorted({len(row.result.seeds) for row in rows})
    number = " to ".join(map(str, dict.fromkeys((counts[0], counts[-1]))))
    seeds = (
        f"mean ± half-width of the 95% confidence interval over {number} seeds"
        if counts[-1] > 1
        else "one seed"
    )
    shared = {row.cells["paired"].value for row in rows}
    if all(row.common == rows[0].common for row in rows) and "-" not in shared:
        seeds += ", on the same events" if shared == {"trace"} else ", with common random numbers"
    yield seeds
    alone = [row for row in rows if row.cells["paired"].value == "-"]
    if alone and len(rows) > 1:
        why = dict.fromkeys(row.differences(other) for row in alone for other in rows[:2] if other is not row)
        yield f"not paired by seed, because they differ in {' or '.join(why)}: {', '.join(row.result.name for row in alone)}"


def _protocol_notes(results: Sequence[Result], names: Mapping[str, str]) -> list[str]:
    """Return a note that states which protocol each result ran under, or no note if none is known."""
    labels: dict[str, list[str]] = {}
    for result in results:
        if "protocol" in result.info:
            labels.setdefault(result.info["protocol"], []).append(renamed(result.name, result, names))
    parts = [
        protocol if len(own) == len(results) else f"{protocol} for {', '.join(own)}"
        for protocol, own in labels.items()
    ]
    return [f"protocol: {'; '.join(parts)}"] if parts else []


def _tuning_hours(result: Result) -> float:
    """Return the wall time in hours that was spent on tuning a result's hyperparameters."""
    place = result.place
    seconds = place.run.manifest.get("tuning_wall_s", {}) if place else {}
    return seconds.get(own_name(result), 0.0) / 3600


def _wall_time_note(results: Sequence[Result]) -> str:
    """Return a note with the total wall time of the runs and the devices on which they ran."""
    if unknown := [result.name for result in results if not result.wall_s]:
        return f"compute: the wall time is unknown for {', '.join(unknown)}"
    manifests = [result.place.run.manifest if result.place else {} for result in results]
    devices = dict.fromkeys(str(manifest.get("device", {}).get("kind", "?")) for manifest in manifests)
    tuning = sum(map(_tuning_hours, results))
    total = tuning + sum(sum(result.wall_s.values()) / 3600 for result in results)
    return f"compute: {total:.3g} hours on {', '.join(devices)}" + (
        f", including {tuning:.3g} for tuning" if tuning else ""
    )
