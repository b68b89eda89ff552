"""Read the cells of CSV files that people and measuring tools have written."""

from __future__ import annotations

import csv
import math
import os
import re

from decentral._internal import files
from decentral.errors import InvalidInput

_MISSING = ("", "-", "na", "n/a", "nan", "null", "none")


def read_rows(file: str | os.PathLike, key: str) -> list[list[str]]:
    """Return the stripped cells of the setting ``key``'s file, without empty lines and comments."""
    text = files.read_text(file, key, "a CSV file").removeprefix("\ufeff")
    lines = [
        line for line in text.splitlines() if line.strip() and not line.lstrip().startswith("#")
    ]
    delimiter = next((mark for mark in ";\t," if lines and mark in lines[0]), None)
    try:
        rows = (
            list(csv.reader(lines, delimiter=delimiter))
            if delimiter
            else [line.split() for line in lines]
        )
    except csv.Error as error:
        raise InvalidInput(
            key, str(file), "a valid CSV file", f"Parsing it failed: {error}."
        ) from None
    rows = [[cell.strip() for cell in row] for row in rows if any(cell.strip() for cell in row)]
    if not rows:
        raise InvalidInput(
            key,
            str(file),
            "a CSV file with at least one row",
            "The file is empty or has only comments.",
        )
    if delimiter == ";":  # Spreadsheets use semicolons where the comma is the decimal mark.
        rows = [[re.sub(r"^(\d+),(\d+)$", r"\1.\2", cell) for cell in row] for row in rows]
    return rows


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
