"""One grammar for the tables of every kind of file: a table holds the arguments of a class or function."""

from __future__ import annotations

import dataclasses
import inspect
import json
import typing
from collections.abc import Callable, Iterator, Mapping
from types import UnionType
from typing import Annotated, Any

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError

from decentral.errors import InvalidInput, attempt, check_magnitude, suggest

Whole = Annotated[int, Field(ge=1 - 2**31, le=2**31 - 1)]
Count = Annotated[int, Field(ge=1, le=10**9)]
Positive = Annotated[float, Field(gt=0)]
NotNegative = Annotated[float, Field(ge=0)]
AtLeastOne = Annotated[float, Field(ge=1)]
Share = Annotated[float, Field(ge=0, le=1)]
MaybeInfinite = Annotated[float, Field(allow_inf_nan=True)]

WORDS = {
    "a valid integer": "an integer",
    "a valid array": "a list",
    "a valid dictionary": "a table",
    "a valid boolean": "true or false",
    "a valid ": "a ",
    "an object": "a table",
    "less than or equal to": "at most",
    "greater than or equal to": "at least",
    "greater than": "above",
}
"""Pydantic's words -> this package's."""


def table_type(
    name: str,
    build: Callable | None = None,
    more: Mapping[str, Any] | None = None,
    *,
    types: Mapping[str, Any] | None = None,
    number: Any = None,
) -> type:
    """A frozen dataclass of what a file may say: the arguments of a class or function, each None where it is left out.

    Args:
        name: of the dataclass.
        build: the class or function; None where ``more`` has all keys.
        more: further keys and their types. They may be left out, except ``kind``.
        types: of arguments whose annotations do not say it; None for one that no file has.
        number: of arguments that are annotated as ``float`` or ``Any``.
    """
    types = types or {}
    fields: list[tuple] = [
        (key, kind) if key == "kind" else (key, kind | None, None) for key, kind in (more or {}).items()
    ]
    if build is not None:
        # Of a dataclass each base's annotations mean what they mean in its own module; those of __init__ would not.
        own = inspect.isclass(build) and not dataclasses.is_dataclass(build)
        hints = typing.get_type_hints(build.__init__ if own else build, include_extras=True)
        for key, parameter in inspect.signature(build).parameters.items():
            kind = types[key] if key in types else _readable(hints.get(key, Any), number)
            if kind is not None:
                needed = parameter.default is parameter.empty and key != "seed"  # the run has one
                fields.append((key, kind) if needed else (key, kind | None, None))
    table = dataclasses.make_dataclass(name, sorted(fields, key=len), frozen=True)
    table.__pydantic_config__ = ConfigDict(extra="forbid", allow_inf_nan=False)  # type: ignore[attr-defined]
    table.adapter = TypeAdapter(table)  # type: ignore[attr-defined]
    return table


def _readable(hint: Any, number: Any) -> Any:
    """The part of an annotation that a file can express (``str | np.ndarray`` -> ``str``); whole numbers have 32 bits."""
    parts = typing.get_args(hint) if typing.get_origin(hint) in (typing.Union, UnionType) else (hint,)
    simple = [
        {int: Whole, float: number or float}.get(part, part)
        for part in parts
        if part in (int, float, str, bool, dict) or typing.get_origin(part) in (tuple, Annotated)
    ]
    return typing.Union[tuple(simple)] if simple else number or Any  # noqa: UP007  built from a tuple


def build(
    key: str,
    table: Any,
    make: Callable[..., Any],
    problems: list[str],
    *,
    types: Mapping[str, Any] | None = None,
    number: Any = None,
    called: Callable[[str], str] = str,
    **given: Any,
) -> Any:
    """What a class or function makes of the arguments in a table, or None with everything that is wrong in ``problems``.

    Args:
        key: what the user calls the table; empty for a whole file.
        table: as it was read.
        make: the class or function.
        problems: messages.
        types: as of :func:`table_type`.
        number: as there.
        called: what the user calls something that an error of ``make`` names.
        **given: arguments that are no business of the table.
    """
    kind = table_type(key, make, types={**(types or {}), **dict.fromkeys(given)}, number=number)
    return read(key, table, kind, lambda checked: make(**arguments(checked), **given), problems, called)


def read(
    key: str,
    table: Any,
    kind: type,
    make: Callable[[Any], Any],
    problems: list[str],
    called: Callable[[str], str] = str,
) -> Any:
    """What ``make`` makes of a checked table, or None with everything that is wrong added to ``problems``.

    Args:
        key: what the user calls the table; empty for a whole file.
        table: as it was read.
        kind: of :func:`table_type`.
        make: takes the checked table.
        problems: messages.
        called: what the user calls something that an error of ``make`` names.
    """
    if not isinstance(table, Mapping):
        problems.append(str(InvalidInput(key, table, "a table")))
        return None
    if absurd := list(_absurd(key, table)):
        problems += absurd
        return None
    try:
        # As JSON, because only there strict typing takes a list for a tuple.
        checked = kind.adapter.validate_json(json.dumps(dict(table), default=str), strict=True)  # type: ignore[attr-defined]
    except ValidationError as error:
        fields = {field.name: field.default is dataclasses.MISSING for field in dataclasses.fields(kind)}
        whose = f" of {table['kind']!r}" if "kind" in table else ""
        problems += [_explain(item, key, fields, whose) for item in error.errors()]
        bad = {item["loc"][0] for item in error.errors()}
        if not any(fields.get(str(name)) for name in bad):  # what else is wrong?
            read(key, {k: v for k, v in table.items() if k not in bad}, kind, make, problems, called)
        return None
    return attempt(lambda: make(checked), problems, called)


def arguments(table: Any) -> dict[str, Any]:
    """What a checked table says, by name."""
    pairs = ((field.name, getattr(table, field.name)) for field in dataclasses.fields(table))
    return {name: value for name, value in pairs if value is not None}


def _absurd(key: str, value: Any) -> Iterator[str]:
    """What is wrong with the size of numbers, however deep they lie."""
    if isinstance(value, Mapping | list | tuple):
        for name, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _absurd(f"{key}.{name}".lstrip("."), item)
    elif isinstance(value, int | float):
        try:
            check_magnitude(key, value)
        except InvalidInput as error:
            yield str(error)


def _explain(item: Mapping[str, Any], key: str, fields: Mapping[str, bool], whose: str) -> str:
    """One of pydantic's errors in this package's words."""
    # Of a value that may be of several types each is named.
    inside = [str(part) for part in item["loc"][1:] if isinstance(part, int)]
    path = ".".join(filter(None, [key, str(item["loc"][0]), *inside]))
    if item["type"] == "unexpected_keyword_argument":
        return f"{path}: unknown key{whose}. {suggest(str(item['loc'][-1]), fields)}"
    if item["type"] == "missing":
        return f"{path}: missing{whose and f'; {whose[4:]} needs it'}."
    words = item["msg"].removeprefix("Input should be ")
    for theirs, ours in WORDS.items():
        words = words.replace(theirs, ours)
    return str(InvalidInput(path, item["input"], words))
