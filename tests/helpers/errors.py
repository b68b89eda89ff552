"""Assertions on the structure of errors and warnings, which hold however the messages are worded.

A *datum* is something that a message must contain in any wording: a value, a key, a path, a number,
a command line or a suggested name. English phrases are not data; the few that matter are checked
in ``tests/project/test_messages.py``.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Any

import pytest

from decentral.errors import InvalidInput, InvalidInputs, shown

_ANY: Any = object()


def mentions(message: object, *data: object) -> bool:
    """Return whether a message contains every datum, and not merely as a part of a
    longer word or number.
    """
    return all(re.search(_delimited(str(datum)), str(message)) for datum in data)


def _delimited(datum: str) -> str:
    before = (
        r"(?<!\w)(?<!\d[.,])" if datum[0].isdigit() else r"(?<!\w)" if datum[0].isalpha() else ""
    )
    after = r"(?!\w|[.,]\d)" if datum[-1].isdigit() else r"(?!\w)" if datum[-1].isalpha() else ""
    return before + re.escape(datum) + after


class raises_invalid:
    """Like ``pytest.raises``, for an ``InvalidInput`` about ``name`` or an ``InvalidInputs``
    with such a problem.

    An instance can be entered repeatedly, so it can stand in a table of parameters.

    Args:
        name: The argument or dotted key that is rejected.
        *data: Data that the message of this problem must contain.
        got: The rejected value, if it is to be checked.
    """

    def __init__(self, name: object, *data: object, got: object = _ANY) -> None:
        self.name, self.data, self.got = str(name), data, got

    def __enter__(self) -> pytest.ExceptionInfo[InvalidInput]:
        self._raises = pytest.raises(InvalidInput)
        return self._raises.__enter__()

    def __exit__(self, kind: Any, error: Any, traceback: Any) -> bool:
        __tracebackhide__ = True
        if not self._raises.__exit__(kind, error, traceback):
            return False
        got = "" if self.got is _ANY else f", got={self.got!r}"
        assert self._matches(error), (
            f"Expected name={self.name!r}, data={self.data}{got}, but: {error}"
        )
        return True

    def _matches(self, error: InvalidInput) -> bool:
        if isinstance(error, InvalidInputs):  # It keeps the rejected values only in its messages.
            data = self.data if self.got is _ANY else (*self.data, shown(self.got))
            problems = zip(error.names, error.problems, strict=True)
            return any(name == self.name and mentions(text, *data) for name, text in problems)
        same = self.got is _ANY or shown(error.got) == shown(self.got)
        return error.name == self.name and same and mentions(error, *self.data)


@contextlib.contextmanager
def raises_with(kind: type[BaseException], *data: object) -> Iterator[pytest.ExceptionInfo]:
    """Like ``pytest.raises``, for an error of this class whose message contains the data."""
    with pytest.raises(kind, check=lambda error: mentions(error, *data)) as caught:
        yield caught


@contextlib.contextmanager
def warns_with(category: type[Warning], *data: object) -> Iterator[pytest.WarningsRecorder]:
    """Like ``pytest.warns``, for a warning of this class whose message contains the data.

    Others are issued again.
    """
    pattern = "(?s)" + "".join(f"(?=.*{_delimited(str(datum))})" for datum in data)
    with pytest.warns(category, match=pattern) as caught:
        yield caught
