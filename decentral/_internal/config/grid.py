"""The expansion of a sweep's lists and ranges of values into the points of its runs."""

from __future__ import annotations

import csv
import hashlib
import io
import itertools
import math
import re
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from decentral._internal import files
from decentral._internal.config.overrides import flat, parse_override
from decentral.errors import LARGEST, Conflict, InvalidInput, check_integer

NUMBER = r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"
RANGE = re.compile(rf"({NUMBER})\.\.({NUMBER})(:log)?")
DIGITS = 4
"""The number of significant digits to which a value drawn from a range is rounded, so that it is easy to read and to type."""
MOST_POINTS = 10_000
"""The largest number of points in a sweep. It is limited because all points are built and checked before the first one runs."""
Point = dict[str, Any]
"""The settings of one run of a sweep, as a dictionary from dotted keys to values."""


@dataclass(frozen=True)
class Range:
    """An inclusive interval for a random search, written ``LOW..HIGH`` or ``LOW..HIGH:log``."""

    low: float
    high: float
    log: bool = False
    is_integer: bool = False

    @classmethod
    def parse(cls, key: str, text: str) -> Range | None:
        """Parse ``LOW..HIGH`` or ``LOW..HIGH:log``, and return None if the text has neither form."""
        match = RANGE.fullmatch(text.strip())
        if match is None:
            return None
        low = float(match[1])
        high = float(match[2])
        log = match[3] is not None
        if not -LARGEST <= low < high <= LARGEST or (log and low <= 0):
            allowed = "a range LOW..HIGH with LOW < HIGH, or LOW..HIGH:log with 0 < LOW < HIGH"
            raise InvalidInput(f"--set {key}", text, allowed)
        is_integer = all(re.fullmatch(r"[-+]?\d+", end) for end in (match[1], match[2]))
        return cls(low, high, log, is_integer)

    def at(self, share: float) -> float | int:
        """Return the quantile ``share``, rounded to an integer or to ``DIGITS`` significant digits."""
        if self.log:
            value = self.low * (self.high / self.low) ** share
        else:
            margin = 0.5 if self.is_integer else 0  # This makes the bounds as likely as the other integers.
            low = self.low - margin
            high = self.high + margin
            value = low + share * (high - low)
        if self.is_integer:
            return int(min(max(round(value), self.low), self.high))
        return min(max(float(f"{value:.{DIGITS}g}"), self.low), self.high)


def parse_axes(texts: Sequence[str]) -> dict[str, Any]:
    """Parse a sweep's ``--set`` arguments. ``V1,V2`` gives a list, and a range stays a string."""
    axes: dict[str, Any] = {}
    for text in texts:
        key, _, raw = text.partition("=")
        # Only the key is checked here, so a placeholder stands in for its values.
        key, _ = parse_override(f"{key}=0" if raw.strip() else text)
        if key in axes:
            message = f"The argument {text!r} sets {key} a second time. List all its values in one argument, as {key}=V1,V2."
            raise Conflict(f"--set {key}", message, got=text)
        values = _parse_values(key, raw)
        # A single value is unwrapped, unless it is a list, which would be mistaken for several values.
        axes[key] = values if len(values) > 1 or isinstance(values[0], list) else values[0]
    return axes


def _parse_values(key: str, text: str) -> list[Any]:
    """Parse comma-separated values. Commas inside quotes and brackets do not separate."""
    try:
        parsed = tomllib.loads(f"values = [{text}]")
    except (ValueError, RecursionError):  # The values may be unquoted strings.
        parsed = {}
    if len(parsed) == 1 and parsed["values"]:
        return parsed["values"]
    return [parse_override(f"{key}={piece}")[1] for piece in text.split(",")]


def read_points(path: str | Path) -> list[Point]:
    """Read one point per row of a CSV file. An empty cell keeps the spec's value."""
    allowed = "a CSV file with one column per dotted key and one row per run"
    text = files.read_text(path, "--list", allowed).removeprefix("\ufeff")  # Excel writes a byte order mark.
    with files.blaming(path, "--list", allowed):
        rows = list(csv.DictReader(io.StringIO(text, newline=""), skipinitialspace=True))
    if not rows or any(None in row or None in row.values() for row in rows):
        raise InvalidInput(
            "--list",
            str(path),
            allowed,
            "The file has no data rows, or a row of the wrong length. "
            "Give at least one row, with as many cells in each row as in the header.",
        )
    return [
        dict(parse_override(f"{key}={cell}") for key, cell in row.items() if cell.strip()) for row in rows
    ]


def points_of(
    axes: Mapping[str, Any],
    *,
    listed: Sequence[Mapping[str, Any]] | None = None,
    draws: int | None = None,
    seed: int = 0,
) -> list[Point]:
    """Return the grid of ``axes`` combined with each ``listed`` point, or ``draws`` random points.

    ``axes`` maps each dotted key to a list of values, a single value, or a range such as ``"0.1..1"``.
    With the same seed, adding draws or axes does not change the earlier draws.
    """
    plain_axes = {key: _plain(key, values) for key, values in axes.items()}
    if draws is not None:
        if listed is not None:
            message = f"--random {draws} draws the sweep's settings, but --list also specifies them. Use only one of the two."
            raise Conflict("--random", message, got=draws)
        return _drawn(plain_axes, draws, seed)
    for key, values in plain_axes.items():
        if isinstance(values, Range):
            raise Conflict(
                f"--set {key}",
                f"The range {axes[key]!r} needs a random search. Add --random N to draw N points, or list the values as V1,V2.",
                got=axes[key],
            )
    if listed is None:
        listed = [{}]
    elif not isinstance(listed, Sequence) or not all(isinstance(point, Mapping) for point in listed):
        raise InvalidInput("points", listed, "a list of dictionaries that map dotted keys to values")
    listed_points = [dict(flat(point)) for point in listed]
    set_twice = {key for point in listed_points for key in point if key in plain_axes}
    if set_twice:
        keys = ", ".join(sorted(set_twice))
        message = f"Both --set and the list of points (--list) give values for {keys}. Set each key in only one of them."
        raise Conflict("--set", message, got=keys)
    values_by_key = {
        key: values if isinstance(values, list) else [values] for key, values in plain_axes.items()
    }
    total = math.prod(map(len, values_by_key.values())) * len(listed_points)
    if not 0 < total <= MOST_POINTS:
        message = f"The given values make {total:,} points, but a sweep must have from 1 to {MOST_POINTS:,}."
        raise Conflict("--set", f"{message} Change the lists of values.", got=total)
    grid = points(values_by_key)
    return [point | grid_point for point in listed_points for grid_point in grid]


def _plain(key: str, values: Any) -> Any:
    """Convert an axis to a list, a :class:`Range` or a single value, without NumPy types."""
    if isinstance(values, str):
        return Range.parse(key, values) or values
    if isinstance(values, np.ndarray | np.generic):
        return values.tolist()
    if isinstance(values, list | tuple):
        return [value.item() if isinstance(value, np.generic) else value for value in values]
    return values


def _drawn(axes: Mapping[str, Any], draws: int, seed: int) -> list[Point]:
    """Draw random points. Each key has its own generator, so that keys do not affect each other."""
    check_integer("--random", draws, 1, MOST_POINTS)
    if not any(isinstance(values, list | Range) for values in axes.values()):
        raise Conflict(
            "--random",
            f"--random {draws} needs a key with a range or a list of values to draw from. "
            "Add one, for example --set KEY=1e-3..1e-1:log or --set KEY=V1,V2.",
            got=draws,
        )
    points: list[Point] = [{} for _ in range(draws)]
    for key, values in axes.items():
        if values == []:
            raise InvalidInput(f"--set {key}", values, "at least one value to draw from")
        key_hash = int.from_bytes(hashlib.sha256(key.encode()).digest()[:8], "little")
        quantiles = np.random.default_rng([seed, key_hash]).random(draws).tolist()
        for point, quantile in zip(points, quantiles, strict=True):
            if isinstance(values, Range):
                point[key] = values.at(quantile)
            elif isinstance(values, list):
                point[key] = values[int(quantile * len(values))]
            else:
                point[key] = values
    return points


def on_edge(tried: Mapping[str, Iterable[Any]], best: Mapping[str, Any]) -> dict[str, str]:
    """Return "smallest" or "largest" for each key whose best number is at that end of its grid."""
    edges = {}
    for key, candidates in tried.items():
        if not all(type(value) in (int, float) for value in candidates):
            continue
        values = set(candidates)
        if len(values) > 1 and best[key] in (min(values), max(values)):
            edges[key] = "smallest" if best[key] == min(values) else "largest"
    return edges


def points(grid: Mapping[str, Sequence]) -> list[dict[str, Any]]:
    """Return all combinations of the values in a grid."""
    return [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]
