"""Stored checksums of outputs that have too many terms for closed forms: cost estimates, analyses, tables and figures.

They detect any change, but prove nothing right. After a change on purpose, read which quantities the failing tests name, and then
store the new values with ``pytest -m "" --write-outputs TESTS``.
"""

from __future__ import annotations

import dataclasses
import json
import math
import re
import warnings
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from decentral import InvalidInput
from tests.helpers.paths import DATA

FOLDER = DATA / "golden_outputs"
_NUMBER = re.compile(r"\d[\d,]*(?:\.\d+)?(?:e[-+]?\d+)?")
_INFINITY = 1e300


def leaves(value: Any, path: str = "") -> Iterator[tuple[str, np.ndarray]]:
    """Yield the numbers in a nested value with their paths. The items of a list share its path, and a text counts as its hash."""
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    elif hasattr(value, "_asdict"):
        value = value._asdict()
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from leaves(item, f"{path}.{key}".lstrip("."))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from leaves(item, path)
    elif isinstance(value, str):
        yield path, np.array([1 + zlib.crc32(value.encode()) % 997], float)
    elif np.asarray(value).dtype.kind == "U":
        yield from leaves(np.asarray(value).tolist(), path)
    else:
        yield path, np.asarray(value, float).ravel()  # None becomes NaN.


def checksums(value: Any) -> dict[str, float]:
    """Return a number for each path, which reacts to the order, the count and the relative size of the values there."""
    columns = defaultdict(list)
    for path, numbers in leaves(value):
        columns[path].append(numbers)
    sums = {}
    for path, parts in columns.items():
        numbers = np.nan_to_num(np.concatenate(parts), nan=-math.pi, posinf=_INFINITY, neginf=-_INFINITY)
        weights = 2 + np.cos(np.arange(numbers.size))
        # arcsinh is like a logarithm above 0.001, and linear below, where rounding errors would dominate a logarithm.
        sums[path] = round(float(weights @ (1 + np.arcsinh(1e3 * numbers))), 7)
    return sums


@cache
def _stored(file: Path) -> dict[str, dict[str, float]]:
    return json.loads(file.read_text()) if file.exists() else {}


def compare(group: str, case: str, value: Any) -> None:
    """Fail with the paths whose checksums differ from the stored ones."""
    old = _stored(FOLDER / f"{group}.json").get(case)
    assert old is not None, "This case has no stored output. Add it with --write-outputs."
    new = checksums(value)
    changed = [path for path in old | new if not _agree(old.get(path, math.nan), new.get(path, math.nan))]
    assert not changed, f"These outputs have changed: {changed}. If that is intended, use --write-outputs."


def _agree(old: float, new: float) -> bool:
    return math.isclose(old, new, rel_tol=1e-10, abs_tol=1e-5)


def store(group: str, case: str, value: Any) -> None:
    """Replace the stored checksums of a case, with one case per line."""
    file = FOLDER / f"{group}.json"
    cases = _stored(file)
    old = cases.get(case, {})
    new = checksums(value)
    cases[case] = {
        path: old[path] if _agree(old.get(path, math.nan), new[path]) else new[path] for path in new
    }
    lines = [f" {json.dumps(name)}: {json.dumps(cases[name])}" for name in sorted(cases)]
    file.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def numbers_in(message: object) -> list[float]:
    """Return 1 followed by the numbers in a message, so that it can be reworded freely."""
    return [1.0, *(float(text.replace(",", "")) for text in _NUMBER.findall(str(message)))]


def outcome(function: Callable[..., Any], *arguments: Any, **keywords: Any) -> dict[str, Any]:
    """Return the value of a call or the reason for its rejection, together with its warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        try:
            result = {"": function(*arguments, **keywords)}
        except InvalidInput as error:
            result = {"rejected": [error.name, numbers_in(error)]}
    own_warnings = [
        item for item in caught if not issubclass(item.category, DeprecationWarning | FutureWarning)
    ]
    return result | {"warnings": [numbers_in(item.message) for item in own_warnings]}


def figure_contents(figure: Any) -> dict[str, Any]:
    """Return what we have put into a figure, without what matplotlib decides when it draws it."""
    legends = [*figure.legends, *filter(None, (axes.get_legend() for axes in figure.axes))]
    return {
        "size_in": figure.get_size_inches(),
        "texts": [text.get_text() for text in figure.texts],
        "legends": [text.get_text() for legend in legends for text in legend.get_texts()],
        "axes": list(map(_axes_contents, figure.axes)),
    }


def _axes_contents(axes: Any) -> dict[str, Any]:
    titles = [axes.get_title(side) for side in ("left", "center", "right")]
    return {
        "labels": [*titles, axes.get_xlabel(), axes.get_ylabel(), axes.get_xscale(), axes.get_yscale()],
        "limits": [axes.get_xlim(), axes.get_ylim()],
        "lines": [[line.get_xydata(), line.get_linestyle(), line.get_linewidth()] for line in axes.lines],
        "texts": [[text.get_text(), text.get_position()] for text in axes.texts],
        "patches": [
            patch.get_patch_transform().transform(patch.get_path().vertices) for patch in axes.patches
        ],
        "shapes": [[path.vertices for path in shapes.get_paths()] for shapes in axes.collections],
        "offsets": [shapes.get_offsets() for shapes in axes.collections],
        "colors": [shapes.get_facecolor() for shapes in axes.collections],
        "images": [image.get_array() for image in axes.images],
    }
