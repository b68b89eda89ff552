"""The conversion of one column of a table of samples to features or labels."""

from __future__ import annotations

import bisect
import math
import re
import sys
from collections.abc import Sequence
from functools import cached_property

import numpy as np

from decentral._internal.csv_files import is_missing, number_in
from decentral._internal.labeled import as_workers
from decentral._internal.spellings import one_spelling

_FORMATTED_NUMBER = re.compile(r"[-+−–(]?[$€£]?\s?\d[\d.,'’\s]*[%€$£)-]?")
"""Matches text such as 1,234 or 12 %, which must not be mistaken for a category."""
_NO_LABEL = ("", "?", "nan", "na", "n/a", "#n/a", "null")


class Lines(list[int]):
    """The line of each row of one or more files, whose rows begin at the indices ``starts``."""

    def __init__(self) -> None:
        super().__init__()
        self.starts: list[int] = []
        self._paths: list[str] = []

    def begin(self, path: str) -> None:
        """Note that the next rows are those of another file."""
        self.starts.append(len(self))
        self._paths.append(path)

    def place_of(self, row: int) -> str:
        """Return a phrase such as "row 3 (line 4 of the file)"."""
        k = bisect.bisect_right(self.starts, row) - 1
        name = self._paths[k] if k else "the file"
        return f"row {row - self.starts[k] + 1} (line {self[row]} of {name})"


class Column:
    """A column that is converted while it is read, so that its numbers are never held as text.

    In the methods, ``lines`` has the line of each row, and errors are of the type ``ValueError``.
    """

    def __init__(self, name: str, *, keeps_text: bool) -> None:
        self.name = name
        self._keeps_text = keeps_text
        self._blocks: list[np.ndarray] = []

    def append(self, cells: Sequence[str]) -> None:
        """Add the cells of the next rows."""
        if self._keeps_text:
            self._blocks.append(np.array(list(map(sys.intern, cells)), object))
            return
        try:
            block = np.array(cells, np.float64)
        except ValueError:
            value_of = {cell: _value(cell) for cell in set(cells)}
            has_text = any(isinstance(value, str) for value in value_of.values())
            block = np.array([value_of[cell] for cell in cells], object if has_text else np.float64)
        self._blocks.append(block)

    @cached_property
    def values(self) -> np.ndarray:
        """The numbers with NaN for gaps, shape ``(samples,)``, as objects if there is any text."""
        blocks, self._blocks = self._blocks, []
        return np.concatenate(blocks)

    @cached_property
    def has_categories(self) -> bool:
        """Whether most cells are text. In a column of mostly numbers, text is a mistake."""
        if self.values.dtype != object:
            return False
        filled = [x for x in self.values if isinstance(x, str) or not math.isnan(x)]
        is_text = {
            x: isinstance(x, str) and not _FORMATTED_NUMBER.fullmatch(x) for x in set(filled)
        }
        return 2 * sum(map(is_text.__getitem__, filled)) > len(filled)

    @cached_property
    def _categories(self) -> tuple[np.ndarray, np.ndarray]:
        """The sorted categories, of which a gap is one, and the index of each row's."""
        cells = np.array(self._with_one_spelling(list(map(str, self.values))), object)
        return np.unique(cells, return_inverse=True)

    @property
    def n_categories(self) -> int:
        """The number of categories, or 0 for a column of numbers."""
        return len(self._categories[0]) if self.has_categories else 0

    def features(self, lines: Lines, *, drops_first: bool) -> np.ndarray:
        """Return the numbers or an indicator for each category, shape ``(samples, features)``."""
        if self.has_categories:
            names, codes = self._categories
            return (codes[:, None] == np.arange(drops_first, len(names))).astype(np.float64)
        advice = (
            f"Correct the cell, or leave the column out with problem.exclude = [{self.name!r}]."
        )
        return self._numbers(self.values, lines, advice)[:, None]

    def labels(self, lines: Lines, *, are_numbers: bool) -> np.ndarray:
        """Return the numbers, or the text of the classes, shape ``(samples,)``."""
        value_of = {cell: _value(cell) for cell in dict.fromkeys(self.values)}
        for cell in value_of:
            if cell.lower() in _NO_LABEL or (are_numbers and is_missing(cell)):
                row = self.values.tolist().index(cell)
                raise ValueError(f"{self._cell_name(row, lines)} has no label. Remove the row.")
        if are_numbers:
            values = np.array([value_of[cell] for cell in self.values], object)
            return self._numbers(values, lines, "Correct the cell.")
        # Labels that are the same number, such as 1 and 1.0, get the same text.
        first: dict[object, str] = {}
        text_of = {
            cell: cell if is_missing(cell) else first.setdefault(value_of[cell], cell)
            for cell in sorted(value_of)
        }
        return np.array(self._with_one_spelling([text_of[cell] for cell in self.values]), object)

    def owners(self, lines: Lines) -> np.ndarray:
        """Return the index of each row's worker, by their numbers or else by their first rows."""
        spellings = one_spelling(self.values)
        if "" in spellings:
            row = self.values.tolist().index("")
            raise ValueError(f"{self._cell_name(row, lines)} names no worker. Remove the row.")
        names = as_workers(list(dict.fromkeys(spellings.values())))
        index_of = {name: k for k, name in enumerate(names)}
        return np.array([index_of[spellings[cell]] for cell in self.values])

    def _numbers(self, values: np.ndarray, lines: Lines, advice: str) -> np.ndarray:
        if values.dtype == object:
            is_invalid = np.array([isinstance(x, str) or math.isinf(x) for x in values])
        else:
            is_invalid = np.isinf(values)
        if not is_invalid.any():
            return values.astype(np.float64, copy=False)
        row = int(is_invalid.argmax())
        if _FORMATTED_NUMBER.fullmatch(str(values[row])):
            advice = "Write numbers without units, and without marks between the thousands."
        raise ValueError(
            f"{self._cell_name(row, lines)} has {str(values[row])!r}, which is not a finite "
            f"number. {advice}"
        )

    def _with_one_spelling(self, cells: list[str]) -> list[str]:
        spellings = one_spelling(cells)
        for name, first in spellings.items():
            is_same = name.removesuffix(".") == first.removesuffix(".")
            if not is_same and not (_has_ordinary_case(name) and _has_ordinary_case(first)):
                raise ValueError(
                    f"The column {self.name!r} has both {first!r} and {name!r}. Use one spelling, "
                    "or names that differ in more than their case."
                )
        return [spellings[cell] for cell in cells]

    def _cell_name(self, row: int, lines: Lines) -> str:
        return f"The column {self.name!r} in {lines.place_of(row)}"


def _value(cell: str) -> float | str:
    number = number_in(cell)
    return sys.intern(cell) if number is None else number


def _has_ordinary_case(name: str) -> bool:
    """Return whether a name's case may be a matter of typing, unlike that of the genotype AaBb."""
    return name in (name.lower(), name.upper(), name.title(), name.capitalize())
