"""The one rule by which a reader chooses a column of a log, of measurements or of outages.

A reader takes the column that the user names, or the only candidate, or the only one whose whole
header consists of words that it knows. It never guesses, and a run says what was read.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Iterator, Sequence
from contextvars import ContextVar
from typing import Any

from decentral._internal.csv_files import Cells, header_words
from decentral._internal.omitted import is_omitted
from decentral.cluster.quantities import LATENCY_UNITS, UNIT_OF_WORD, is_among
from decentral.errors import Conflict, check_choice

AVERAGE_WORDS = {"avg", "average", "mean", "median", "p50"}
SECOND_WORDS = {"in", *(word for word, unit in UNIT_OF_WORD.items() if unit in LATENCY_UNITS)}
"""The words that state a unit of at most a second."""
EARLIEST_UNIX_S = 1e9
"""The time from which a number is taken to count from 1970. It lies in the year 2001."""
_UNIT_PHRASE = re.compile(
    r"(?:[(\[]|\b[Ii]n |\b[Uu]nits?\W+|(?<=[^\W\d])[ _](?=(?:ms|\w+bps|\w+/s)\W*$))"
    r"(?!US\b)([^\W\d][\w/]*(?: per \w+)?)(?![-=\w/]|\W*\d)"
)

_notes: ContextVar[list[str] | None] = ContextVar("notes", default=None)


def clear_columns(header: Cells, candidates: Sequence[int], words: Collection[str]) -> list[int]:
    """Return the candidates whose whole header consists of some ``words``."""
    return [k for k in candidates if set() < header_words(header[k]) <= set(words)]


def chosen_column(
    header: Cells,
    name: str | None,
    candidates: Sequence[int],
    clear: Sequence[int],
    file: str | os.PathLike,
    key: str,
    role: str,
) -> int:
    """Return the column with a ``name``, or the only candidate, or the only ``clear`` one.

    Raises:
        InvalidInput: There is no such column. The message asks for the setting ``key``.
    """
    if name is not None and any(header):
        check_choice(key, name, header)
        candidates = clear = [k for k, own in enumerate(header) if own == name]
    for columns in (candidates, clear):
        if len(columns) == 1 and any(header):
            return columns[0]
    names = sorted([header[k] for k in candidates] or header)
    if not any(names):
        raise Conflict(key, f"{file} has no header. Add one, or remove this key.")
    if len(set(names)) == 1 < len(names):
        raise Conflict(key, f"Several columns of {file} have the name {names[0]!r}. Rename them.")
    message = f"It is not clear which column of {file} holds the {role}."
    raise Conflict(key, f"{message} Set this key to one of: {', '.join(names)}.")


def unit_phrase(title: str) -> str:
    """Return what may be a title's unit, as in "(ms)" or "in Mb/s", but not in "every 10 ms"."""
    return " ".join(_UNIT_PHRASE.findall(title))


def agreed(
    key: str, given: Any, choices: Collection, stated: set, header: str, file: str | os.PathLike
) -> Any:
    """Return the value of a setting, which must be one that the header may have ``stated``."""
    if given is not None and not is_omitted(given):
        if isinstance(next(iter(choices)), str):
            check_choice(key, given, choices)
        if stated and not is_among(given, stated):
            message = (
                f"This key is {given!r}, but {header!r} in {file} says {min(stated)!r}. "
                "Remove the key, or change the file."
            )
            raise Conflict(key, message, given)
        return given
    if len(stated) == 1:
        return min(stated)
    if given is None or stated:
        listed = ", ".join(map(repr, sorted(stated) or choices))
        raise Conflict(key, f"The header of {file} does not settle this key. Set one of {listed}.")
    return given


def described(
    what: str, file: str | os.PathLike, names: Sequence[str], unit: str, mean: float
) -> str:
    """Return the line that says what was read. Without ``names``, it was the whole table."""
    listed = [*map(repr, names[:3]), *[f"{len(names) - 3} more"] * (len(names) > 3)]
    place = f"the column{'s' * (len(names) > 1)} {', '.join(listed)}" if names else "the table"
    return f"the {what} are {place} of {os.path.basename(file)}, with a mean of {mean:.3g} {unit}"


def note(line: str) -> None:
    """Pass a line of :func:`described` to the cluster that is being loaded, if there is one."""
    if (notes := _notes.get()) is not None:
        notes.append(line)


@contextlib.contextmanager
def collected_notes() -> Iterator[list[str]]:
    """Return a context that lists the lines of :func:`note`."""
    notes: list[str] = []
    token = _notes.set(notes)
    try:
        yield notes
    finally:
        _notes.reset(token)
