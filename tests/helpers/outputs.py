"""Snapshots of outputs that have too many terms for closed forms: cost estimates, analyses,
tables and figures.

They detect changes, but prove nothing right. After a change on purpose, run ``make snapshots`` and
review ``git diff``.
"""

from __future__ import annotations

import dataclasses
import re
import warnings
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral import InvalidInput
from tests.helpers.paths import DATA

MOST_NUMBERS = 8
MOST_TEXTS = 40
"""Longer sequences of numbers, or of different texts, are stored as a few
entries and statistics.
"""
_NUMBER = re.compile(r"(?<![\w.])-?\d+(?:\.\d+)?(?:e[-+]?\d+)?")
_ROUNDING_ERROR = 3e-10


def snapshot_path(test: pytest.Item) -> Path:
    """Return the file that holds a test's snapshot."""
    name = "_".join(re.findall(r"\w+", test.name.removeprefix("test_")))
    return DATA / "snapshots" / test.path.parent.name / f"{name}.txt"


def snapshot_text(value: Any, stored: str = "") -> str:
    """Describe a nested value line by line, and keep the lines of ``stored`` that differ
    only by rounding.
    """
    stored_lines = defaultdict(list)
    for line in stored.splitlines():
        stored_lines[_NUMBER.sub("#", line)].append(line)

    def as_stored(line: str) -> str:
        candidates = stored_lines[_NUMBER.sub("#", line)]
        if line in candidates:
            return line
        numbers = pytest.approx(_numbers_in(line), rel=1e-6, abs=_ROUNDING_ERROR)
        return next(
            (candidate for candidate in candidates if _numbers_in(candidate) == numbers), line
        )

    return "".join(f"{as_stored(line.rstrip())}\n" for line in _lines(value))


def _numbers_in(text: str) -> list[float]:
    return list(map(float, _NUMBER.findall(text)))


def _lines(value: Any) -> Iterator[str]:
    columns = defaultdict(list)
    _collect(value, "", columns)
    for path, leaves in columns.items():
        name = path.strip(".") or "value"
        if texts := [leaf for leaf in leaves if isinstance(leaf, str)]:
            yield from _text_lines(name, texts)
        if arrays := [
            np.asarray(leaf, float) for leaf in leaves if not isinstance(leaf, str)
        ]:  # None becomes NaN.
            numbers = arrays[0] if len(arrays) == 1 else np.concatenate(arrays, axis=None)
            yield f"{name}: {_described(numbers)}"


def _collect(value: Any, path: str, columns: dict[str, list]) -> None:
    """Append the texts and numbers of a nested value to the columns of their paths.

    The items of a list share its path.
    """
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    elif hasattr(value, "_asdict"):
        value = value._asdict()
    elif isinstance(value, np.ndarray) and value.dtype.kind == "U":
        value = value.tolist()
    if isinstance(value, Mapping):
        for key, item in value.items():
            _collect(item, f"{path}.{key}".rstrip("."), columns)
    elif isinstance(value, list | tuple):
        for item in value:
            _collect(item, path, columns)
    else:
        columns[path].append(value)


def _text_lines(name: str, texts: list[str]) -> Iterator[str]:
    counts = Counter(texts)
    shown = [text if count == 1 else f"{text} ({count} times)" for text, count in counts.items()]
    if len(shown) > MOST_TEXTS:
        # Each wording is kept, without its numbers.
        lines = _NUMBER.sub("#", "\n".join(texts)).splitlines()
        wordings = dict.fromkeys(" ".join(line.split()) for line in lines if line.strip("- "))
        shown = [*shown[:3], *wordings]
        yield f"{name} (numbers in the texts): {_described(np.array(_numbers_in(' '.join(texts))))}"
    if 1 < len(shown) < len(texts):  # The counts do not show the order.
        lengths = [len(_NUMBER.sub("#", text)) for text in texts]
        yield f"{name} (lengths of the texts): {_described(np.array(lengths))}"
    joined = " | ".join(shown)
    if len(joined) <= 120 and "\n" not in joined:
        yield f"{name}: {joined}"
    else:
        yield f"{name}:"
        yield from (f"    {line}" for text in shown for line in text.splitlines())


def _described(numbers: np.ndarray) -> str:
    """List a few numbers, or summarize many so that their order and the small ones count too."""
    if numbers.size <= MOST_NUMBERS:
        return _listed(numbers)
    summary = f"shape {numbers.shape}, first {_listed(numbers.ravel()[:3])}"
    finite = numbers[np.isfinite(numbers)]
    if finite.size < numbers.size:
        summary += f", {np.isnan(numbers).sum()} unknown, {np.isinf(numbers).sum()} infinite"
    sizes = np.abs(finite)
    if not (sizes > _ROUNDING_ERROR).any():
        return f"{summary}, {finite.size} zeros"
    statistics = {
        "min": finite.min(),
        "max": finite.max(),
        "mean": finite.mean(),
        "geometric mean": np.exp(np.log(sizes[sizes > _ROUNDING_ERROR]).mean()),
        "centroid": np.average(np.flatnonzero(np.isfinite(numbers)), weights=sizes),
    }
    return ", ".join(
        [summary, *(f"{name} {_listed(number)}" for name, number in statistics.items())]
    )


def _listed(numbers: np.ndarray) -> str:
    return " ".join(f"{number:.8g}" for number in np.ravel(numbers))


def outcome(function: Callable[..., Any], *arguments: Any, **keywords: Any) -> dict[str, Any]:
    """Return the value of a call or the reason for its rejection, together with its warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        try:
            result = {"": function(*arguments, **keywords)}
        except InvalidInput as error:
            result = {"rejected": str(error)}
    own_warnings = [
        item for item in caught if not issubclass(item.category, DeprecationWarning | FutureWarning)
    ]
    return result | {"warnings": [str(item.message) for item in own_warnings]}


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
        "labels": [
            *titles,
            axes.get_xlabel(),
            axes.get_ylabel(),
            axes.get_xscale(),
            axes.get_yscale(),
        ],
        "limits": [axes.get_xlim(), axes.get_ylim()],
        "lines": [
            [line.get_xydata(), line.get_linestyle(), line.get_linewidth()] for line in axes.lines
        ],
        "texts": [[text.get_text(), text.get_position()] for text in axes.texts],
        "patches": [
            patch.get_patch_transform().transform(patch.get_path().vertices)
            for patch in axes.patches
        ],
        "shapes": [[path.vertices for path in shapes.get_paths()] for shapes in axes.collections],
        "offsets": [shapes.get_offsets() for shapes in axes.collections],
        "colors": [shapes.get_facecolor() for shapes in axes.collections],
        "images": [image.get_array() for image in axes.images],
    }
