"""The rule for when two spellings are one name of a site, a machine or a class."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable

_FEWEST_LETTERS = 4
"""In shorter names, such as the genotypes AA, Aa and aa, the case may have a meaning."""


def spelling_key(name: str) -> str:
    """Return a text that all spellings of a name share."""
    name = unicodedata.normalize("NFC", name).removesuffix(".")
    return name.casefold() if sum(map(str.isalpha, name)) >= _FEWEST_LETTERS else name


def one_spelling(names: Iterable[str], known: Iterable[str] = ()) -> dict[str, str]:
    """Map each name to its spelling among the ``known`` names, or else to its first spelling."""
    known = dict.fromkeys(known)
    first = {spelling_key(name): name for name in reversed(known)}
    return {
        name: name if name in known else first.setdefault(spelling_key(name), name)
        for name in dict.fromkeys(names)
    }
