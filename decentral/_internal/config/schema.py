"""The validation of TOML tables against the signatures of classes and functions."""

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

Int32 = Annotated[int, Field(ge=1 - 2**31, le=2**31 - 1)]
Count = Annotated[int, Field(ge=1, le=10**9)]
Positive = Annotated[float, Field(gt=0)]
NotNegative = Annotated[float, Field(ge=0)]
AtLeastOne = Annotated[float, Field(ge=1)]
Share = Annotated[float, Field(ge=0, le=1)]
MaybeInfinite = Annotated[float, Field(allow_inf_nan=True)]

PHRASES = {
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
"""The terms of TOML files that replace the phrases in pydantic's error messages."""


def table_type(
    name: str,
    build: Callable | None = None,
    more: Mapping[str, Any] | None = None,
    *,
    types: Mapping[str, Any] | None = None,
    number: Any = None,
) -> type:
    """Return the schema of a table: a frozen dataclass with one field per argument of ``build``.

    Its attribute ``adapter`` validates a table with pydantic. Optional keys default to None.
    ``more`` maps additional keys to their types. They are optional, except for the key ``"kind"``.
    ``types`` overrides the types of arguments, and a type of None leaves the argument out.
    ``number`` is the type to use for arguments that are annotated as ``float`` or ``Any``.
    """
    types = types or {}
    # A required field is (name, type), and an optional one is (name, type, default).
    fields: list[tuple] = [
        (key, annotation) if key == "kind" else (key, annotation | None, None)
        for key, annotation in (more or {}).items()
    ]
    if build is not None:
        # For a dataclass, resolve the annotations of the class instead of __init__, so that each
        # base uses its own module.
        is_plain_class = inspect.isclass(build) and not dataclasses.is_dataclass(build)
        hints = typing.get_type_hints(
            build.__init__ if is_plain_class else build, include_extras=True
        )
        for key, parameter in inspect.signature(build).parameters.items():
            annotation = types[key] if key in types else _readable(hints.get(key, Any), number)
            if annotation is not None:
                # A seed is always optional, because the run supplies one.
                is_required = parameter.default is parameter.empty and key != "seed"
                fields.append((key, annotation) if is_required else (key, annotation | None, None))
    fields.sort(key=len)  # The fields without a default must come first.
    schema = dataclasses.make_dataclass(name, fields, frozen=True)
    schema.__pydantic_config__ = ConfigDict(extra="forbid", allow_inf_nan=False)  # type: ignore[attr-defined]
    schema.adapter = TypeAdapter(schema)  # type: ignore[attr-defined]
    return schema


def _readable(hint: Any, number: Any) -> Any:
    """Reduce an annotation to what TOML can express: ``str | np.ndarray`` becomes ``str``."""
    parts = (
        typing.get_args(hint) if typing.get_origin(hint) in (typing.Union, UnionType) else (hint,)
    )
    # The constructor checks a choice, and its message proposes the closest one.
    parts = [str if typing.get_origin(part) is typing.Literal else part for part in parts]
    replacements = {int: Int32, float: number or float}
    simple = [
        replacements.get(part, part)
        for part in parts
        if part in (int, float, str, bool, dict) or typing.get_origin(part) in (tuple, Annotated)
    ]
    if not simple:
        return number or Any
    return typing.Union[tuple(simple)]  # noqa: UP007  built from a tuple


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
    """Validate a table against the signature of ``make`` and call it, as in :func:`read`.

    ``given`` holds further arguments, which the table may not set.
    """
    kind = table_type(key, make, types={**(types or {}), **dict.fromkeys(given)}, number=number)
    return read(
        key, table, kind, lambda checked: make(**arguments(checked), **given), problems, called
    )


def read(
    key: str,
    table: Any,
    kind: type,
    make: Callable[[Any], Any],
    problems: list[str],
    called: Callable[[str], str] = str,
) -> Any:
    """Validate a table against the schema ``kind``, and return ``make`` of the validated table.

    Errors are appended to ``problems``, and the result is then None. In their messages, ``key``
    names the table, and ``called`` translates the arguments of ``make`` to the keys
    that the user wrote.
    """
    if not isinstance(table, Mapping):
        problems.append(str(InvalidInput(key, table, "a table")))
        return None
    magnitude_errors = list(_magnitude_errors(key, table))
    if magnitude_errors:
        problems += magnitude_errors
        return None
    try:
        # Validate as JSON, because only then does pydantic's strict mode accept a list for a tuple.
        checked = kind.adapter.validate_json(json.dumps(dict(table), default=str), strict=True)  # type: ignore[attr-defined]
    except ValidationError as error:
        is_required = {
            field.name: field.default is dataclasses.MISSING for field in dataclasses.fields(kind)
        }
        # The table's own key "kind", such as "ring", is mentioned in the messages.
        quoted_kind = repr(table["kind"]) if "kind" in table else ""
        problems += [_explain(item, key, is_required, quoted_kind) for item in error.errors()]
        invalid_keys = {item["loc"][0] for item in error.errors()}
        if not any(is_required.get(str(name)) for name in invalid_keys):
            # Look for further errors without the invalid optional keys.
            remaining = {name: value for name, value in table.items() if name not in invalid_keys}
            read(key, remaining, kind, make, problems, called)
        return None
    return attempt(lambda: make(checked), problems, called)


def arguments(table: Any) -> dict[str, Any]:
    """Return the entries that are set in a validated table."""
    pairs = ((field.name, getattr(table, field.name)) for field in dataclasses.fields(table))
    return {name: value for name, value in pairs if value is not None}


def _magnitude_errors(key: str, value: Any) -> Iterator[str]:
    """Yield an error for each nested number that is too large or too small to compute with."""
    if isinstance(value, Mapping | list | tuple):
        items = value.items() if isinstance(value, Mapping) else enumerate(value)
        for name, item in items:
            if not isinstance(item, str):
                yield from _magnitude_errors(f"{key}.{name}".lstrip("."), item)
    elif isinstance(value, int | float):
        try:
            check_magnitude(key, value)
        except InvalidInput as error:
            yield str(error)


def _explain(
    error: Mapping[str, Any], key: str, fields: Mapping[str, bool], quoted_kind: str
) -> str:
    """Convert an error of pydantic to a message that starts with the dotted key.

    ``key`` names the table, and ``fields`` has its valid keys. ``quoted_kind`` is the value of its
    key ``kind`` in quotes, or empty if it has none.
    """
    # For a union type, pydantic's location also names each alternative. Keep only the list indices.
    indices = [str(part) for part in error["loc"][1:] if isinstance(part, int)]
    path = ".".join(filter(None, [key, *map(str, error["loc"][:1]), *indices]))
    if error["type"] == "unexpected_keyword_argument":
        kind_suffix = f" of {quoted_kind}" if quoted_kind else ""
        return f"{path}: unknown key{kind_suffix}. {suggest(str(error['loc'][-1]), fields)}"
    if error["type"] == "missing":
        return f"{path}: missing; {quoted_kind} needs it." if quoted_kind else f"{path}: missing."
    allowed = error["msg"].removeprefix("Input should be ")
    for pydantic_phrase, toml_phrase in PHRASES.items():
        allowed = allowed.replace(pydantic_phrase, toml_phrase)
    return str(InvalidInput(path, error["input"], allowed))
