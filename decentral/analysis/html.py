"""HTML elements that escape their content. Notebooks and reports are built from them."""

from __future__ import annotations

import html
import json
from collections.abc import Iterable, Mapping
from typing import Any

_WITHOUT_END = ("img", "link", "meta")


class Markup(str):
    """Text that is HTML already; every other text is escaped."""

    __slots__ = ()


Content = str | Markup | None | Iterable["Content"]


def element(tag: str, *content: Content, **attributes: str | int | None) -> Markup:
    """An element, its content and attributes escaped.

    Args:
        tag: its name.
        content: text, elements, or lists of them; None is nothing.
        attributes: an underscore is a hyphen, one at the end is dropped (``class_``); None is none.
    """
    words = "".join(
        f' {name.rstrip("_").replace("_", "-")}="{html.escape(str(value))}"'
        for name, value in attributes.items()
        if value is not None
    )
    return Markup(f"<{tag}{words}>" + ("" if tag in _WITHOUT_END else f"{_markup(content)}</{tag}>"))


def _markup(content: Content) -> str:
    if content is None or isinstance(content, Markup):
        return content or ""
    return html.escape(content) if isinstance(content, str) else "".join(map(_markup, content))


def folded(title: str, *content: Content) -> Markup:
    """Something to unfold."""
    return element("details", element("summary", title), *content)


def facts(entries: Mapping[str, Any]) -> Markup:
    """A table of names and values, as JSON holds them; what lies in a table stands under dotted names."""
    rows = [element("tr", element("td", name), element("td", value)) for name, value in _flat(entries, "")]
    return element("table", rows, class_="facts")


def _flat(entries: Mapping[str, Any], prefix: str) -> Iterable[tuple[str, str]]:
    for key, value in entries.items():
        if isinstance(value, Mapping):
            yield from _flat(value, f"{prefix}{key}.")
        else:
            items = value if isinstance(value, list | tuple) else [value]
            yield f"{prefix}{key}", ", ".join(map(_words, items)) or "–"


def _words(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.6g}"
    return "–" if value is None else value if isinstance(value, str) else json.dumps(value, default=str)
