"""Read recorded outages, such as traces of hardware faults or of spot instances."""

from __future__ import annotations

import math
import os
import warnings
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from decentral import files
from decentral.cluster.csv_cells import header_words, number_in, read_rows
from decentral.errors import Conflict, InvalidInput, check_choice, check_integer, check_number

__all__ = ["read_outages"]

TIME_UNITS = {"ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
_KEY = "faults.trace"
_SPOT_EVENTS, _FAULT_EVENTS = ("add", "remove"), ("fault_start", "fault_end")
_COLUMNS = ({"worker", "node", "machine", "site", "host"}, {"from", "start", "begin"}, {"until", "end", "to"})

Intervals = list[tuple[float, float]]
Event = tuple[float, str, str]
"""An entry of an outage trace, as a tuple of the time, the kind of event and the name of the machine."""


def read_outages(
    file: str | os.PathLike,
    workers: int,
    unit: str | None = None,
    *,
    start: float = 0.0,
    end: float = math.inf,
    time_scale: float = 1.0,
    machines: int | None = None,
    sites: Sequence[str] = (),
) -> tuple[tuple[int, float, float], ...]:
    """Read a file of recorded machine outages, and convert it to worker outages for ``Faults(down=...)``.

    Three formats are recognized:

    - A CSV file with the columns ``worker``, ``from`` and ``until``. An empty ``until`` means that the worker does not return.
    - Fault events: a JSON list of objects with ``node_id``, ``event_time`` and ``event_type``, which is ``"fault_start"`` or
      ``"fault_end"``. A machine is down while any of its faults lasts.
    - Cloud spot instances: a CSV file with the rows ``time,add,name`` and ``time,remove,name``. The instances are mapped to a
      fixed set of machines, as many as the peak number of simultaneous instances. A new instance occupies the machine that has
      been down for longest. A machine is down while no instance occupies it.

    Each worker then replays the outages of a machine:

    - If the file names its machines by worker index, or by the locations in ``sites``, each worker replays the matching machine.
    - Otherwise, the workers replay an evenly spaced selection of the machines, sorted by name.

    If there are fewer machines than workers, a warning is issued. With spot instances, several workers then replay the same
    machine. With the other formats, the extra workers never fail.

    Args:
        file: The path of the CSV or JSON file.
        workers: The number of workers of the run.
        unit: The unit of the times: ``"ms"``, ``"s"``, ``"min"``, ``"h"`` or ``"d"``. It may be omitted if the header gives
            it, as in ``from_h``.
        start: The time in the file, measured in ``unit``, that corresponds to the start of the run.
        end: The time in the file, measured in ``unit``, after which all workers are up. By default, a worker that is down at the
            end of the recording stays down.
        time_scale: Simulated seconds per recorded second. With 0.01, the outages are replayed a hundred times as fast.
        machines: The number of machines that were observed, including those that never failed and so are not in the file. If it
            is given, the workers always replay an evenly spaced selection of the machines. It is not allowed for spot instances.
        sites: The name of each worker's site (location), for a file that names its machines by location.

    Returns:
        Sorted tuples ``(worker, from_s, until_s)``.

    Raises:
        InvalidInput: The file has none of these formats, its unit is unknown, or an argument is out of range.
    """
    check_integer("workers", workers)
    check_number(f"{_KEY}.start", start)
    check_number(f"{_KEY}.time_scale", time_scale, above=True)
    if end != math.inf:
        check_number(f"{_KEY}.end", end, start, above=True)
    events, outages, header_unit = _read(file)
    if unit is not None and header_unit not in (None, unit):
        message = (
            f"The unit of time is set to {unit!r}, but the header of {file} gives {header_unit!r}. Correct the setting unit, or "
            "omit it to use the unit of the header."
        )
        raise Conflict(f"{_KEY}.unit", message, unit)
    factor = TIME_UNITS[check_choice(f"{_KEY}.unit", unit or header_unit, TIME_UNITS)] * time_scale
    if events and events[0][1] in _SPOT_EVENTS:
        if machines is not None:
            message = (
                f"machines = {machines} cannot be used with {file}, because that file lists additions and removals of spot "
                "instances, which determine the number of machines. Remove the setting machines."
            )
            raise Conflict(f"{_KEY}.machines", message, machines)
        places = _empty_places(events)
        if len(places) < workers:
            _warn(
                f"{file} has at most {len(places)} instances at once, so some of the {workers} workers fail together."
            )
        by_worker = [places[worker * len(places) // workers] for worker in range(workers)]
    else:
        by_worker = _assign(outages | _fault_intervals(events), workers, machines, sites, file)
    down = sorted(
        (worker, (max(begin, start) - start) * factor, (min(until, end) - start) * factor)
        for worker, intervals in enumerate(by_worker)
        for begin, until in intervals
        if max(begin, start) < min(until, end)
    )
    if not down:
        _warn(f"{file} has no outage of these workers from {start:g} to {end:g}.")
    return tuple(down)


def _warn(message: str) -> None:
    warnings.warn(f"{_KEY}: {message}", stacklevel=3)


def _time(value: Any, row: Any) -> float:
    time = number_in(str(value))
    if time is None or not 0 <= time < 1e20:
        raise InvalidInput(
            _KEY, row, "a row whose times are numbers of at least 0", "Correct this row of the outage file."
        )
    return time


def _read(file: str | os.PathLike) -> tuple[list[Event], dict[str, Intervals], str | None]:
    """Parse a file of recorded outages, which lists either events (such as the start of a fault) or whole outages.

    Returns:
        A tuple ``(events, outages, unit)``. ``events`` holds tuples ``(time, event type, machine)`` in order of time, and
        ``outages`` maps each machine to its ``(start, end)`` intervals. Only the one that matches the file's format is filled.
        ``unit`` is the unit of time in the file's header, or None.
    """
    header: list[str] = []
    if str(file).lower().endswith(".json"):
        records, keys = files.read_json(file, _KEY, "a JSON file"), ("event_time", "event_type", "node_id")
        if not isinstance(records, list) or not all(
            isinstance(one, dict) and one.keys() >= set(keys) for one in records
        ):
            allowed = f"a JSON file that holds a list of objects, each with the keys {', '.join(keys)}"
            raise InvalidInput(
                _KEY, str(file), allowed, "The contents of this file have a different structure."
            )
        rows = [[str(record[key]) for key in keys] for record in records]
    else:
        rows = read_rows(file, _KEY)
        if all(cell and number_in(cell) is None for cell in rows[0]):
            header, rows = rows[0], rows[1:]
    if short := [row for row in rows if len(row) < max(len(header), 3)]:
        raise InvalidInput(
            _KEY,
            short[0],
            "complete rows with the columns (worker, from, until) or (time, event, machine)",
            "This row of the outage file has too few cells.",
        )
    units = {word for cell in header for word in header_words(cell) if word in TIME_UNITS}
    if len(units) > 1:
        raise InvalidInput(
            _KEY,
            header,
            "a CSV header whose columns all use the same unit of time",
            "The header of the outage file names several units.",
        )
    unit = min(units, default=None)
    for kinds in (_SPOT_EVENTS, _FAULT_EVENTS):
        if rows and rows[0][1] in kinds:
            events = [(_time(row[0], row), check_choice(_KEY, row[1], kinds), row[2]) for row in rows]
            return sorted(events, key=lambda event: event[0]), {}, unit
    columns = [
        next((k for k, cell in enumerate(header) if header_words(cell) & keywords), None)
        for keywords in _COLUMNS
    ]
    if header and None in columns:
        raise InvalidInput(
            _KEY,
            header,
            "a CSV header with the columns worker, from and until",
            "At least one of these columns is missing in the outage file.",
        )
    outages: dict[str, Intervals] = {}
    for row in rows:
        name, begin, until = (row[k or 0] for k in columns) if header else row[:3]
        interval = _time(begin, row), math.inf if until in ("", "inf") else _time(until, row)
        if interval[1] < interval[0]:
            raise InvalidInput(
                _KEY,
                row,
                "an outage that ends after it starts",
                "Correct the times in this row of the outage file.",
            )
        outages.setdefault(name, []).append(interval)
    return [], outages, unit


def _fault_intervals(events: Iterable[Event]) -> dict[str, Intervals]:
    """Convert recorded starts and ends of faults to a dict from each machine's name to its ``(start, end)`` outages.

    Faults may overlap. A machine is down while at least one of its faults lasts.
    """
    outages: dict[str, Intervals] = {}
    active: Counter[str] = Counter()
    for time, kind, name in events:
        intervals = outages.setdefault(name, [])
        if kind == "fault_start":
            if not active[name]:
                intervals.append((time, math.inf))
            active[name] += 1
        elif active[name]:
            active[name] -= 1
            if not active[name]:
                intervals[-1] = (intervals[-1][0], time)
        elif not intervals:  # This fault began before the recording did.
            intervals.append((0.0, time))
    return outages


def _empty_places(events: Iterable[Event]) -> list[Intervals]:
    """Convert a log of cloud spot instances that come and go to the outages of a fixed number of machines.

    A simulation needs a fixed set of workers, so each added instance is assigned to a vacant machine. A machine is down while it
    has no instance. The number of machines is the peak number of simultaneous instances.

    Args:
        events: Tuples ``(time, "add" or "remove", name of the instance)``, in order of time.

    Returns:
        For each machine, a list of the ``(start, end)`` intervals in which it is down.
    """
    places: list[Intervals] = []
    empty: deque[int] = deque()
    taken: dict[str, int] = {}
    for time, kind, name in events:
        if (kind == "add") == (name in taken):
            raise InvalidInput(
                _KEY,
                f"{time:g},{kind},{name}",
                "rows in which 'add' and 'remove' alternate for each spot instance, starting with 'add'",
                "This row of the outage file adds an instance that is already running, or removes one that is not.",
            )
        if kind == "remove":
            empty.append(taken.pop(name))
            places[empty[-1]].append((time, math.inf))
            continue
        if not empty:
            empty.append(len(places))
            places.append([(0.0, math.inf)])
        place = taken[name] = empty.popleft()
        places[place][-1] = (places[place][-1][0], time)
    return places


def _assign(
    outages: Mapping[str, Intervals], workers: int, machines: int | None, sites: Sequence[str], file: Any
) -> list[Intervals]:
    """Decide which of the machines in a file of recorded outages each simulated worker replays.

    The mapping depends on the machines' names:

    1. If all names are integers, they are the workers' indices.
    2. Otherwise, if some names are locations of workers, each worker gets the outages of its location.
    3. Otherwise, the workers get an evenly spaced sample of the machines, sorted by name.

    Args:
        outages: The ``(start, end)`` intervals in which each named machine was down.
        workers: The number of workers.
        machines: The number of observed machines, including those that never failed, or None. Giving it forces rule 3.
        sites: The name of each worker's location.
        file: The file, which is named in warnings.

    Returns:
        For each worker, the list of the ``(start, end)`` intervals in which it is down.
    """
    if machines is None and all(name.isdecimal() for name in outages):
        numbered = {name.lstrip("0") or "0": intervals for name, intervals in outages.items()}
        found = [numbered.pop(str(worker), []) for worker in range(workers)]
        if numbered:
            _warn(
                f"The run has workers 0 to {workers - 1}, so the outages of {len(numbered)} other workers in {file} are not used."
            )
        return found
    if machines is None and outages.keys() & set(sites):
        if others := sorted(outages.keys() - set(sites)):
            _warn(
                f"No worker is at {', '.join(others[:5])}, so the outages that {file} lists there are not used."
            )
        return [outages.get(site, []) for site in sites]
    # The order of the file would favor the machines that fail first.
    names = sorted(outages)
    total = (
        len(names) if machines is None else check_integer(f"{_KEY}.machines", machines, max(len(names), 1))
    )
    if total < workers:
        _warn(f"{file} has {total} machines, so {workers - total} of the {workers} workers never fail.")
        total = workers
    # The workers get the same share of machines that never failed as the whole trace has.
    failing = round(workers * len(names) / total)
    found = [[] for _ in range(workers)]
    for k in range(failing):
        found[k * workers // failing] = outages[names[k * len(names) // failing]]
    return found
