"""Defaults that can be told from the same value when the user states it.

Some settings work only in pairs, such as ``slow_workers`` and ``slow_factor``. A user who omits one
half has made a mistake, whereas one who states its neutral value wants a control. These defaults
equal their plain values, and they survive ``dataclasses.replace``.
"""

from __future__ import annotations

from typing import Any, TypeVar

from decentral.errors import Conflict

T = TypeVar("T", int, float, str)


class _Marked:
    __slots__ = ()

    def __deepcopy__(self, memo: dict) -> Any:
        # This gives dataclasses.asdict plain values, which a YAML writer needs.
        return unmarked(self)


class _Int(_Marked, int):
    __slots__ = ()


class _Float(_Marked, float):
    __slots__ = ()


class _Str(_Marked, str):
    __slots__ = ()


_CLASSES: dict[type, type] = {int: _Int, float: _Float, str: _Str}
_PLAIN = {marked: plain for plain, marked in _CLASSES.items()}


def omitted(value: T) -> Any:
    """Return a default that equals ``value``, and that :func:`is_omitted` recognizes."""
    return _CLASSES[type(value)](value)


def is_omitted(value: object) -> bool:
    """Return whether the user has left a setting at a default from :func:`omitted`."""
    return type(value) in _PLAIN


def unmarked(value: Any) -> Any:
    """Return the plain value of a default from :func:`omitted`, and any other value as it is."""
    return _PLAIN[type(value)](value) if is_omitted(value) else value


def require_other_half(owner: object, table: str, name: str, other: str, meaning: str) -> None:
    """Reject a field that differs from its default if the field that it needs is omitted."""
    value = getattr(owner, name)
    if value != getattr(type(owner), name) and is_omitted(getattr(owner, other)):
        message = f"It has no effect without {other}, {meaning}. Set that too, or remove {name}."
        raise Conflict(f"{table}.{name}", message, value)
