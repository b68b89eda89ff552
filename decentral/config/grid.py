"""What a sweep varies: values and ranges of dotted keys become points, each a setting of some keys."""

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
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import files
from decentral.config.overrides import flat, parse_override
from decentral.errors import LARGEST, InvalidInput, check_integer

if TYPE_CHECKING:
    pass

NUMBER = r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?"
RANGE = re.compile(rf"({NUMBER})\.\.({NUMBER})(:log)?")
DIGITS = 4
"""Significant digits of a number drawn from a range: short enough to be read in a table, and to be typed."""
MOST_POINTS = 10_000
"""Of a sweep. Each is read, built and sized before the first one runs."""
Point = dict[str, Any]
"""Dotted key -> value."""


@dataclass(frozen=True)
class Range:
    """Numbers to draw from, written ``LOW..HIGH`` or ``LOW..HIGH:log``.

    Attributes:
        low, high: the ends, both included.
        log: uniform in the logarithm.
        whole: whole numbers only, as where both ends are written so.
    """

    low: float
    high: float
    log: bool = False
    whole: bool = False

    @classmethod
    def parse(cls, key: str, text: str) -> Range | None:
        """The range that a text says, None where it says none.

        Raises:
            InvalidInput: its ends are the wrong way round, or not above 0 where their logarithms are needed.
        """
        found = RANGE.fullmatch(text.strip())
        if found is None:
            return None
        low, high, log = float(found[1]), float(found[2]), found[3] is not None
        if not -LARGEST <= low < high <= LARGEST or (log and low <= 0):
            allowed = "LOW..HIGH with LOW < HIGH; LOW..HIGH:log with both above 0"
            raise InvalidInput(f"--set {key}", text, allowed)
        whole = all(re.fullmatch(r"[-+]?\d+", end) for end in (found[1], found[2]))
        return cls(low, high, log, whole)

    def at(self, share: float) -> float | int:
        """The number at a share of the way, from 0 to 1."""
        low, high = self.low, self.high
        if self.whole and not self.log:
            low, high = low - 0.5, high + 0.5  # the ends as often as the others
        value = low * (high / low) ** share if self.log else low + share * (high - low)
        if self.whole:
            return int(min(max(round(value), self.low), self.high))
        return min(max(float(f"{value:.{DIGITS}g}"), self.low), self.high)


def parse_axes(texts: Sequence[str]) -> dict[str, Any]:
    """``KEY=V1,V2`` and ``KEY=V`` -> key -> a list of values, or a value. A range stays text.

    Raises:
        InvalidInput: no key, a value that is none, a key twice.
    """
    axes: dict[str, Any] = {}
    for text in texts:
        key, _, raw = text.partition("=")
        key, _ = parse_override(f"{key}=0" if raw.strip() else text)
        if key in axes:
            raise InvalidInput(f"--set {key}", text, "each key once", "Its values go into one: KEY=V1,V2.")
        try:  # commas inside quotes and brackets do not separate values
            found = tomllib.loads(f"values = [{raw}]")
        except (ValueError, RecursionError):  # bare words
            found = {}
        values = found.get("values") if len(found) == 1 else None
        values = values or [parse_override(f"{key}={piece}")[1] for piece in raw.split(",")]
        axes[key] = values if len(values) > 1 or isinstance(values[0], list) else values[0]
    return axes


def read_points(path: str | Path) -> list[Point]:
    """Points from a CSV file: a column per dotted key, values as for ``--set``; an empty cell leaves the spec's value.

    Raises:
        InvalidInput: not such a file, or a cell that is no TOML value.
    """
    allowed = "a CSV file with a column per dotted key, and a row per run"
    text = files.read_text(path, "--list", allowed).removeprefix("\ufeff")  # Excel's
    with files.blaming(path, "--list", allowed):
        rows = list(csv.DictReader(io.StringIO(text, newline=""), skipinitialspace=True))
    if not rows or any(None in row or None in row.values() for row in rows):
        raise InvalidInput("--list", str(path), allowed, "Every row has as many cells as the first.")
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
    """All points: the grid of the axes, on top of each point of a list; or draws at random.

    A draw depends on the seed, its number and its key: more draws, or another key, change none of the others.

    Args:
        axes: dotted key -> list of values, a value, or a range as text.
        listed: points of a list.
        draws: how many to draw; a list of values is then what to draw from.
        seed: of the draws.

    Raises:
        InvalidInput: a range where nothing is drawn, nothing to draw from, a key in the list and in the axes; more than
            ``MOST_POINTS``.
    """
    given = {key: _plain(key, values) for key, values in axes.items()}
    if draws is not None:
        if listed is not None:
            raise InvalidInput("--random", draws, "without --list")
        return _drawn(given, draws, seed)
    for key, values in given.items():
        if isinstance(values, Range):
            raise InvalidInput(f"--set {key}", axes[key], "values", "To draw from a range: --random N.")
    if listed is None:
        listed = [{}]
    elif not isinstance(listed, Sequence) or not all(isinstance(point, Mapping) for point in listed):
        raise InvalidInput("points", listed, "a list of settings, each dotted key -> value")
    base = [dict(flat(point)) for point in listed]
    if both := {key for point in base for key in point if key in given}:
        raise InvalidInput("--set", ", ".join(sorted(both)), "keys that the list does not have")
    lists = {key: values if isinstance(values, list) else [values] for key, values in given.items()}
    total = math.prod(map(len, lists.values())) * len(base)
    if not 0 < total <= MOST_POINTS:
        raise InvalidInput("--set", f"{total:,} points", f"from 1 to {MOST_POINTS:,} in a sweep")
    grid = [dict(zip(lists, chosen, strict=True)) for chosen in itertools.product(*lists.values())]
    return [point | more for point in base for more in grid]


def _plain(key: str, values: Any) -> Any:
    """What was given for a key as a list of plain values, a plain value, or a :class:`Range`."""
    if isinstance(values, str):
        return Range.parse(key, values) or values
    if isinstance(values, np.ndarray | np.generic):
        return values.tolist()
    if isinstance(values, list | tuple):
        return [value.item() if isinstance(value, np.generic) else value for value in values]
    return values


def _drawn(axes: Mapping[str, Any], draws: int, seed: int) -> list[Point]:
    check_integer("--random", draws, 1, MOST_POINTS)
    if not any(isinstance(values, list | Range) for values in axes.values()):
        raise InvalidInput("--random", draws, "a key to draw: --set KEY=1e-3..1e-1:log, or KEY=V1,V2,...")
    points: list[Point] = [{} for _ in range(draws)]
    for key, values in axes.items():
        own = int.from_bytes(hashlib.sha256(key.encode()).digest()[:8], "little")
        shares = np.random.default_rng([seed, own]).random(draws).tolist()
        for point, share in zip(points, shares, strict=True):
            if isinstance(values, Range):
                point[key] = values.at(share)
            else:
                point[key] = values[int(share * len(values))] if isinstance(values, list) else values
    return points


def on_edge(tried: Mapping[str, Iterable[Any]], best: Mapping[str, Any]) -> dict[str, str]:
    """Where the best value is the ``"smallest"`` or the ``"largest"`` of several numbers: those beyond it may be better.

    Args:
        tried: key -> values.
        best: key -> the one that is best.
    """
    found = {}
    for key, given in tried.items():
        values = set(given) if all(type(value) in (int, float) for value in given) else set()
        if len(values) > 1 and best[key] in (min(values), max(values)):
            found[key] = "smallest" if best[key] == min(values) else "largest"
    return found


def points(grid: Mapping[str, Sequence]) -> list[dict[str, Any]]:
    """All combinations of a grid: dotted key -> value."""
    return [dict(zip(grid, values, strict=True)) for values in itertools.product(*grid.values())]
