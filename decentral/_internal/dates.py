"""The reading of the dates in a table, without a guess at the order of the day and the month."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Mapping
from datetime import datetime

from decentral._internal.csv_files import line_error, number_in

_TIMES = ("", " %H:%M", " %H:%M:%S", " %I:%M %p", " %I:%M:%S %p")
_CLEAR_DAYS = ("%Y/%m/%d", "%d/%b/%Y", "%d %b %Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y")
_DAY_FIRST = ("%d/%m/%Y", "%d/%m/%y")
_MONTH_FIRST = ("%m/%d/%Y", "%m/%d/%y")
_YEAR_FIRST = ("%y/%m/%d",)


def seconds_since_first(
    lines: Mapping[str, int], file: str | os.PathLike, key: str
) -> dict[str, float]:
    """Return the seconds since the earliest date, for those cells that are dates.

    ``lines`` maps each cell to its line in the file. Dates without a time zone are taken as they
    are written, so a change to daylight saving time is not noticed.
    """
    cells = sorted((cell for cell in lines if number_in(cell) is None), key=lines.__getitem__)
    readings = [_parsed(cells, days) for days in (_DAY_FIRST, _MONTH_FIRST, _YEAR_FIRST)]
    # A number above 12 or above 31 may settle the order for the whole file.
    dates = max(readings, key=len)
    for other, cell in itertools.product(readings, dates):
        if len(other) == len(dates) and other.get(cell) != dates[cell]:
            parts = "day and year" if other is readings[-1] else "day and month"
            predicate = (
                f"has the date {cell!r}, whose {parts} could be swapped. Write the dates with the "
                "whole year first, as in 2026-03-01 10:15."
            )
            raise line_error(file, key, lines[cell], predicate)
    with_zone = [cell for cell, date in dates.items() if date.tzinfo]
    if 0 < len(with_zone) < len(dates):
        predicate = "has a time zone, but other dates have none. Give all dates one, or none."
        raise line_error(file, key, lines[with_zone[-1]], predicate)
    first = min(dates.values(), default=datetime.min)
    return {cell: (date - first).total_seconds() for cell, date in dates.items()}


def _parsed(cells: list[str], days: tuple[str, ...]) -> dict[str, datetime]:
    """Return the cells that are dates in the ISO format, or in one that the first cell has."""
    dates = {}
    for cell in cells:
        with contextlib.suppress(ValueError):
            dates[cell] = datetime.fromisoformat(re.sub(r" ?UTC$", "Z", cell))
    others = [cell for cell in cells if cell not in dates]
    for day in (*days, *_CLEAR_DAYS):
        if others and _with_day(others[0], day):
            return dates | {cell: date for cell in others if (date := _with_day(cell, day))}
    return dates


def _with_day(cell: str, day: str) -> datetime | None:
    for time in _TIMES:
        with contextlib.suppress(ValueError):
            return datetime.strptime(re.sub("[-.]", "/", cell), day + time)
    return None
