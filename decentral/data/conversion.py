"""Conversion of user data, such as tensors and nested lists from JSON, to pytrees of NumPy arrays."""

from __future__ import annotations

import numbers
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral.errors import Conflict
from decentral.pytrees import PyTree

MOST_COLUMNS = 8
"""The maximum length of a list that can be interpreted as the columns ``[x, y, ...]`` of a data set."""
RAGGED_ADVICE = "Pad all samples to one shape. If the first axis counts workers, give a list with one data set per worker."


def is_a(value: Any, class_name: str) -> bool:
    """Return whether ``value`` is an instance of a class named ``class_name``.

    Only names are compared, so the package that defines the class, such as pandas, need not be imported.
    """
    return any(base.__name__ == class_name for base in type(value).__mro__)


def as_array(name: str, value: Any, ragged_advice: str = RAGGED_ADVICE) -> np.ndarray:
    """Convert an array, a tensor, an image or nested lists to a numeric NumPy array, without copying if possible.

    Raises:
        InvalidInput: Nested lists have unequal lengths, or the values are not real numbers.
    """
    if hasattr(value, "detach"):  # NumPy has no bfloat16, and cannot read a tensor that requires a gradient.
        value = value.detach().cpu()
        value = value.float() if str(value.dtype) == "torch.bfloat16" else value
    try:
        array = np.asarray(value)
    except ValueError:
        raise Conflict(
            name,
            f"The nested lists or samples have unequal shapes, so they do not form an array. {ragged_advice}",
        ) from None
    if array.dtype.kind not in "iub" and not jnp.issubdtype(array.dtype, jnp.floating):
        got = (
            f"strings of dtype {array.dtype}"
            if array.dtype.kind in "SUT"
            else f"values of dtype {array.dtype}"
        )
        advice = (
            "Tokenize text, encode labels as integers, fill in missing values, and remove unused columns."
        )
        raise Conflict(
            name,
            f"The data must be floating-point numbers, integers or booleans, but contain {got}. {advice}",
        )
    return array


def leading_shape(value: Any) -> tuple[int, ...] | None:
    """Return the shape of an array or of nested lists, ``()`` for a scalar or a string, and None for anything else.

    For nested lists, only the first entry at each level is inspected.
    """
    if isinstance(value, list):
        inner = leading_shape(value[0]) if value else ()
        return None if inner is None else (len(value), *inner)
    if isinstance(value, numbers.Number | str):
        return ()
    return tuple(value.shape) if hasattr(value, "shape") and hasattr(value, "dtype") else None


def is_columns(value: Any) -> bool:
    """Guess whether a list holds the fields of a data set, like ``[inputs, labels]``, rather than individual samples.

    The result is True if all of these conditions hold:

    - The list has at most ``MOST_COLUMNS`` (8) entries.
    - All entries are arrays or nested lists of the same length.
    - At least two entries differ in shape, as inputs and labels usually do.
    """
    if not isinstance(value, list) or len(value) > MOST_COLUMNS:
        return False
    shapes = [leading_shape(entry) or () for entry in value]
    return all(shapes) and len({shape[:1] for shape in shapes}) == 1 and len(set(shapes)) > 1


def is_record(value: Any) -> bool:
    """Guess whether a value in the user's data is a single sample that consists of several fields, such as an input and a label.

    Mappings and tuples always count as such samples. A short list counts if its entries differ in their number of dimensions.
    For example, ``[[0.1, 0.2], 1]`` has two fields, whereas ``[0.1, 0.2]`` is a plain vector.
    """
    if isinstance(value, list) and len(value) <= MOST_COLUMNS:
        return len({-1 if shape is None else len(shape) for shape in map(leading_shape, value)}) > 1
    return isinstance(value, Mapping | tuple)


def is_list_of_workers(data: Any) -> bool:
    """Return whether ``data`` is a list with one data set per worker.

    A list can also hold the fields of the data, as in ``[inputs, labels]``. The result is False for such a list.
    """
    # Arrays of one rank but unequal shapes are more likely to be workers whose features disagree, which is an error.
    return isinstance(data, list) and not (is_columns(data) and is_record(data))


def map_columns(function: Any, name: str, tree: PyTree) -> PyTree:
    """Apply ``function(path, column)`` to each column (data field) of a pytree, and return the pytree of results.

    ``path`` identifies the column in error messages. It consists of ``name`` and the column's keys, as in ``data['x']``.

    Unlike in ``jax.tree.map``, a list counts as one column and is not traversed. Mappings of any class become dictionaries.
    """

    def visit(path: tuple, node: Any) -> Any:
        where = name + jax.tree_util.keystr(path)
        return (
            map_columns(function, where, dict(node)) if isinstance(node, Mapping) else function(where, node)
        )

    def is_leaf(node: Any) -> bool:
        return isinstance(node, list) or (isinstance(node, Mapping) and type(node) is not dict)

    return jax.tree_util.tree_map_with_path(visit, tree, is_leaf=is_leaf)


def stack_records(name: str, records: Sequence[Any], ragged_advice: str = RAGGED_ADVICE) -> PyTree:
    """Stack a list of samples with the same fields into one pytree of arrays, whose first axis runs over the samples.

    Raises:
        InvalidInput: The samples differ in their fields or shapes, or hold something other than numbers.
    """
    first = records[0]
    if not is_record(first):
        is_plain = isinstance(first, list | numbers.Number)
        return as_array(
            name, list(records) if is_plain else [as_array(name, one) for one in records], ragged_advice
        )

    def fields(record: Any) -> set | None:
        if isinstance(record, Mapping):
            return set(record)
        return set(range(len(record))) if isinstance(record, tuple | list) else None

    keys = list(first) if isinstance(first, Mapping) else range(len(first))
    for record in records:
        if fields(record) != set(keys):
            raise Conflict(
                name,
                f"All samples must have the same fields, but one has {list(keys)} "
                f"and another has {sorted(fields(record) or (), key=str)}.",
            )
    columns = {
        key: stack_records(f"{name}[{key!r}]", [one[key] for one in records], ragged_advice) for key in keys
    }
    if isinstance(first, Mapping):
        return columns
    return type(first)(*columns.values()) if hasattr(first, "_fields") else tuple(columns.values())


def as_columns(name: str, data: Any, convert: Any = as_array) -> PyTree:
    """Return one data set as a pytree of arrays whose first axis counts the samples.

    Args:
        name: The name of the argument, for error messages.
        data: An array, a pytree of arrays or nested lists, a list of fields (columns) such as ``[x, y]``, or a list of single
            samples.
        convert: The function ``convert(name, column)`` that makes an array of each column.
    """

    def column(where: str, value: Any) -> PyTree:
        is_nested = isinstance(value, list) and value and isinstance(value[0], Mapping)
        return stack_records(where, value) if is_nested else convert(where, value)

    if is_columns(data):
        data = tuple(data)
    elif isinstance(data, list) and data and is_record(data[0]):
        return stack_records(name, data)
    return map_columns(column, name, data)


def listed_by_worker(data: Any) -> Any:
    """Convert data in the JSON format of the federated benchmark LEAF to a list with one data set per user.

    Data in any other format are returned unchanged.
    """
    if isinstance(data, Mapping) and {"users", "user_data"} <= set(data):
        return [data["user_data"][user] for user in data["users"]]
    return data


def with_common_dtypes(workers: Sequence[PyTree]) -> list[PyTree]:
    """Make the workers' data sets agree on which fields are floating-point, and return the converted data sets.

    If any worker stores a field as floats, that field is cast to floating point for all workers.

    This is needed because JSON may write 1.0 as 1, so that the same field is read as integers for some workers.
    """
    if len({jax.tree.structure(worker) for worker in workers}) > 1:
        return list(workers)
    columns = zip(*map(jax.tree.leaves, workers), strict=True)
    floats = [next((leaf.dtype for leaf in column if is_float(leaf)), None) for column in columns]
    return [
        structure.unflatten([
            np.asarray(leaf, dtype) if dtype is not None and not is_float(leaf) else leaf
            for leaf, dtype in zip(leaves, floats, strict=True)
        ])
        for leaves, structure in map(jax.tree.flatten, workers)
    ]  # fmt: skip


def is_float(array: Any) -> bool:
    """Return whether an array holds floating-point numbers."""
    return jnp.issubdtype(array.dtype, jnp.floating)
