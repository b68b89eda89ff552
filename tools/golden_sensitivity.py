"""The golden results depend on every numeric parameter of every registered algorithm.

This checks the tests and not the package, so ``make mutation`` runs it,
with ``pytest tools/golden_sensitivity.py``.

Parameters are found by introspection. If a test here fails for a new parameter, give that parameter
a value at which it matters in ``golden.ALGORITHMS``, or add a cell to ``golden.VARIANTS``.
"""

import contextlib
import dataclasses
import functools
import json
import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

from decentral import InvalidInput, PerWorker
from decentral.algorithm import ALGORITHMS
from decentral.optimizer import LearningRateSchedule, Optimizer
from decentral.optimizer.base import as_optimizer
from tests.helpers import golden

pytestmark = pytest.mark.filterwarnings("ignore")

RESULTS = json.loads(golden.RESULTS.read_text())
Path = tuple[str, ...]

SINGLE_VALUED = {("ringleader", ("workers",)), ("relay_sgd", ("n_workers",))}
"""Parameters that accept only one value. They must equal the number of workers."""


def children(node: Any) -> dict[str, Any]:
    """Return the fields of a dataclass, or the arguments of an optimizer or schedule."""
    if isinstance(node, Optimizer | LearningRateSchedule):
        return node.arguments
    # The values per worker of the built-in algorithms follow from the graph and the cluster.
    if dataclasses.is_dataclass(node) and not isinstance(node, PerWorker):
        return {field.name: getattr(node, field.name) for field in dataclasses.fields(node)}
    return {}


def parameters(node: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the path and the value of every number in an algorithm and in the objects it holds."""
    if isinstance(node, int | float | np.ndarray) and not isinstance(node, bool):
        yield path, node
    for name, child in children(node).items():
        yield from parameters(child, (*path, name))


def overrides(node: Any, path: Path, value: Any) -> dict[str, Any]:
    """Return the argument of ``node`` that sets the parameter at ``path`` to ``value``."""
    name, rest = path[0], path[1:]
    if not rest:
        return {name: value}
    child = children(node)[name]
    child = as_optimizer(child) if name.endswith("optimizer") else child
    changes = overrides(child, rest, value)
    if isinstance(child, Optimizer | LearningRateSchedule):
        return {name: type(child)(child.kind, **child.arguments | changes)}
    return {name: dataclasses.replace(child, **changes)}


@functools.cache
def values_in(cell: str) -> dict[Path, Any]:
    """Return the parameters of a cell's algorithm, including those that ``resolve`` fills in."""
    return dict(parameters(golden.prepared(cell, golden.SEEDS[:1], trace=True).algorithms[0]))


def cells_of(kind: str) -> list[str]:
    return [cell for cell in RESULTS if type(golden.algorithm_of(cell)) is ALGORITHMS[kind]]


def paths_of(kind: str) -> list[Path]:
    """Return the fields declared as numbers, whether or not a cell sets them, and all other
    numbers that cells set.
    """
    fields = dataclasses.fields(ALGORITHMS[kind])
    declared = {(field.name,) for field in fields if re.search(r"\b(int|float)\b", str(field.type))}
    return sorted(declared.union(*map(values_in, cells_of(kind))))


@functools.cache
def unchanged(cell: str) -> dict[str, np.ndarray]:
    """Return the first seed's result, after checking that it is the stored one."""
    found = golden.plain(cell, golden.SEEDS[:1])
    assert golden.same({name: rows[:1] for name, rows in RESULTS[cell].items()}, found)
    return found


def matters(cell: str, path: Path) -> bool:
    """Return whether another valid value of a parameter changes the result of a cell."""
    value = values_in(cell).get(path)
    if value is None:
        return False
    for other in (
        (value + 1, 2 * value, value - 1) if isinstance(value, int) else (0.9 * value, 0.4 * value)
    ):
        with contextlib.suppress(InvalidInput):
            changes = overrides(golden.algorithm_of(cell), path, other)
            if not golden.same(unchanged(cell), golden.plain(cell, golden.SEEDS[:1], **changes)):
                return True
    return False


def is_neutral(value: Any) -> bool:
    """Return whether a value hides faults, such as ``a`` in place of ``1 - a`` or
    a missing factor.
    """
    return value is None or bool(np.isin(value, (0, 0.5, 1)).all())


@pytest.mark.parametrize("kind", ALGORITHMS)
def test_every_parameter_changes_a_golden_result_from_a_value_that_is_not_neutral(kind):
    def covered(path: Path) -> bool:
        cells = [cell for cell in cells_of(kind) if not is_neutral(values_in(cell).get(path))]
        return any(matters(cell, path) for cell in cells)

    missed = {(kind, path) for path in paths_of(kind) if not covered(path)}
    assert missed == {entry for entry in SINGLE_VALUED if entry[0] == kind}
