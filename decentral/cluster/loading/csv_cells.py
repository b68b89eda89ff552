"""Read the cells of CSV files that people and measuring tools have written."""

from __future__ import annotations

import csv
import math
import os
import re

from decentral._internal import files
from decentral.errors import InvalidInput

_MISSING = ("", "-", "na", "n/a", "nan", "null", "none")
_DECIMAL_COMMA = re.compile(r"^([-+]?\d+),(\d+([eE][-+]?\d+)?)$")


def read_rows(file: str | os.PathLike, key: str) -> list[list[str]]:
    """Return the stripped cells of the setting ``key``'s file, without empty lines and comments."""
    return list(read_numbered_rows(file, key).values())


def read_numbered_rows(file: str | os.PathLike, key: str) -> dict[int, list[str]]:
    """Return the rows of :func:`read_rows` by their line in the file, which counts from 1."""
    text = files.read_text(file, key, "a CSV file")
    lines = dict(enumerate(text.splitlines(), 1))
    comments = {number: line for number, line in lines.items() if line.lstrip().startswith("#")}
    lines = {
        number: line for number, line in lines.items() if line.strip() and number not in comments
    }
    delimiter = next((mark for mark in ";\t," if mark in next(iter(lines.values()), "")), None)
    try:
        rows = _split(lines, delimiter)
        # A comment begins with "# ", whereas "#1,b" may be the row of a node with an odd name.
        doubtful = {
            number: line for number, line in comments.items() if re.match(r"\s*#[^\s#]", line)
        }
        commented_rows = _split(doubtful, delimiter, is_strict=False)
    except csv.Error as error:
        advice = f"Parsing it failed: {error}."
        raise InvalidInput(key, str(file), "a valid CSV file", advice) from None
    if not rows:
        advice = "The file is empty or has only comments."
        raise InvalidInput(key, str(file), "a CSV file with at least one row", advice)
    for number, row in commented_rows.items():
        if number > min(rows) and len(row) == len(rows[min(rows)]):
            advice = (
                f"Line {number} could be a comment or a row. For a row, write its first cell as "
                f'"{row[0]}" in quotes. For a comment, put a space after the #.'
            )
            raise InvalidInput(key, str(file), "a valid CSV file", advice)
    return rows


def _split(
    lines: dict[int, str], delimiter: str | None, *, is_strict: bool = True
) -> dict[int, list[str]]:
    """Split numbered lines into cells, and drop the rows whose cells are all empty."""
    if delimiter is None:
        return {number: line.split() for number, line in lines.items()}
    numbers = list(lines)
    # The strict reader finds quotes that stay open, but would also reject a space after a quote.
    trimmed = (re.sub(f'" +(?={delimiter}|$)', '"', line) for line in lines.values())
    reader = csv.reader(trimmed, delimiter=delimiter, strict=is_strict)
    rows = {}
    lines_read = 0
    try:
        for row in reader:
            lines_read = reader.line_num
            rows[numbers[lines_read - 1]] = [cell.strip() for cell in row]
    except csv.Error as error:
        raise csv.Error(f"{error}. Check the quotes in line {numbers[lines_read]}") from None
    if delimiter == ";":  # Spreadsheets use semicolons where the comma is the decimal mark.
        rows = {
            number: [_DECIMAL_COMMA.sub(r"\1.\2", cell) for cell in row]
            for number, row in rows.items()
        }
    return {number: row for number, row in rows.items() if any(row)}


def number_in(cell: str) -> float | None:
    """Return the number in a cell, NaN for a missing value, or None for any other text."""
    if cell.lower() in _MISSING:
        return math.nan
    try:
        return float(cell)
    except ValueError:
        return None


def header_words(header: str) -> set[str]:
    """Return the words of a column's header in lower case."""
    return set(re.findall(r"[a-z0-9]+", header.lower()))
