"""Read a CSV table of samples, and check that it predicts the column which its user meant."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from decentral._internal import files
from decentral.cluster.loading.csv_cells import header_words, number_in, read_numbered_rows
from decentral.errors import Conflict, check_choice, warn

_LABEL_NAMES = {"label", "labels", "target", "class", "y", "outcome", "response"}
_LABEL_WORDS = {"label", "target", "class", "outcome"}
"""The words that suggest a label even as part of a name, as in ``label_id``."""
_ROW_NUMBER_WORDS = {"id", "idx", "index", "row", "unnamed"}
_FEWEST_NUMBERED_ROWS = 10
"""With fewer rows, an ordinary feature may consist of consecutive integers by chance."""
_ALLOWED = "a CSV table with a header, whose features are finite numbers"


class SampleTable(NamedTuple):
    """The samples of a CSV table.

    Attributes:
        features: The features, float64 of shape ``(samples, features)``.
        labels: The text or the number that each sample predicts, shape ``(samples,)``.
        note: A sentence that names the predicted column.
    """

    features: np.ndarray
    labels: np.ndarray
    note: str


def read_table(
    path: str, label: str | None, exclude: Sequence[str], *, has_numeric_labels: bool = False
) -> SampleTable:
    """Read a table that predicts the column ``label`` from all other columns but ``exclude``."""
    with files.blaming(path, "problem.path", _ALLOWED):
        (_, header), *rows = read_numbered_rows(path, "problem.path").items()
        _check_shape(header, rows)
        exclude = [exclude] if isinstance(exclude, str) else exclude
        excluded = {check_choice("problem.exclude", name, header) for name in exclude}
        names = [name for name in header if name not in excluded]
        if len(names) < 2 or label in excluded:
            message = "The columns that remain must include the label and at least one feature."
            raise Conflict("problem.exclude", message, exclude)
        label = _default_label(names, path) if label is None else label
        names.remove(check_choice("problem.label", label, header))
        lines, cells = zip(*rows, strict=True)
        columns = dict(zip(header, np.array(cells, object).T, strict=True))
        features = np.column_stack([_numbers(name, columns[name], lines) for name in names])
        labels = columns[label]
        if has_numeric_labels:
            labels = _numbers(label, labels, lines)
        for line, cell in zip(lines, columns[label], strict=True):
            if cell.lower() in ("", "?", "nan", "na", "n/a", "null"):
                raise ValueError(f"{_cell_name(line, lines, label)} has no label. Remove the row.")
    if not has_numeric_labels:
        labels = _with_one_spelling(labels)
    for name, values in zip(names, features.T, strict=True):
        if _numbers_the_rows(name, values):
            warn(
                f"The column {name!r} of {path} seems to number the rows. If the rows are sorted, "
                f"it gives the label away. Leave it out with problem.exclude = [{name!r}]."
            )
    n_features = f"{len(names):,} features" if len(names) > 1 else "one feature"
    note = f"the model predicts the column {label!r} of {os.path.basename(path)} from {n_features}"
    return SampleTable(features, labels, note)


def _with_one_spelling(labels: np.ndarray) -> np.ndarray:
    """Give labels that are the same number, such as 1 and 1.0, the same text."""
    names, positions = np.unique(labels, return_inverse=True)
    first_spelling = {}
    spellings = []
    for name in names:
        number = number_in(name)
        spellings.append(name if number is None else first_spelling.setdefault(number, name))
    return np.array(spellings, object)[positions]


def _check_shape(header: list[str], rows: Sequence[tuple[int, list[str]]]) -> None:
    for line, row in rows:
        if len(row) != len(header):
            raise ValueError(f"Line {line} has {len(row)} cells, but the header has {len(header)}.")
    starts_with_number = header[0][-1:].isdigit() and number_in(header[0]) is not None
    if len(rows) < 2 or len(header) < 2 or starts_with_number:
        raise ValueError("It needs a row of names, and at least two columns and two samples.")
    if not all(header):
        raise ValueError(
            "A column has no name. If it is an index, remove it (index=False in pandas)."
        )
    ((name, count),) = Counter(header).most_common(1)
    if count > 1:
        raise ValueError(f"Several columns have the name {name!r}. Rename them.")


def _default_label(names: list[str], path: str) -> str:
    """Return the last column, unless the name of another one suggests that it is the label."""
    *others, last = names
    candidates = [name for name in others if name.lower() in _LABEL_NAMES]
    if last.lower() in _LABEL_NAMES:
        # In a table such as x,y,label, the column y is a coordinate.
        candidates = [name for name in candidates if name.lower() != "y"]
    else:
        candidates += [name for name in others if header_words(name) & _LABEL_WORDS]
    if candidates:
        raise Conflict(
            "problem.label",
            f"By default, the last column {last!r} of {path} is predicted, but the column "
            f"{candidates[0]!r} looks like the label. Set this key to the column to predict, as in "
            f"problem.label = {candidates[0]!r}.",
        )
    return last


def _numbers(name: str, cells: np.ndarray, lines: Sequence[int]) -> np.ndarray:
    """Convert the cells of one column, or name the first cell that is not a finite number."""
    try:
        return np.asarray_chkfinite(cells, float)
    except ValueError:
        pass
    line, cell = next(
        (line, cell)
        for line, cell in zip(lines, cells, strict=True)
        if (number := number_in(cell)) is None or not math.isfinite(number)
    )
    raise ValueError(
        f"{_cell_name(line, lines, name)} has {cell!r}, which is not a finite number. Correct the "
        f"cell, or leave the column out with problem.exclude = [{name!r}]."
    )


def _cell_name(line: int, lines: Sequence[int], column: str) -> str:
    return f"The column {column!r} in row {lines.index(line) + 1} (line {line} of the file)"


def _numbers_the_rows(name: str, values: np.ndarray) -> bool:
    """Return whether a column has a different integer in each row, as an index or an ID does."""
    if len(np.unique(values)) < max(len(values), _FEWEST_NUMBERED_ROWS) or (values % 1).any():
        return False
    is_consecutive = np.ptp(values) == len(values) - 1
    return is_consecutive or not _ROW_NUMBER_WORDS.isdisjoint(header_words(name))
