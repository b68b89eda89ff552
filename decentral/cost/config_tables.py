"""Validation of the tables of cost scenarios."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from decentral.config import schema as grammar
from decentral.config.schema import AtLeastOne, Count, NotNegative, Share
from decentral.errors import InvalidInputs

TYPES: dict[str, Any] = {
    **dict.fromkeys(("layers", "hidden", "heads", "vocab", "sequence", "kv_heads", "head_dim"), Count),
    **dict.fromkeys(("experts", "top_k", "node_limit", "imbalance", "kv_rank", "window"), AtLeastOne),
    "windowed": Share,
    "positions": Count,
    "lora_rank": Count,
    **dict.fromkeys(("parameters", "forward_flops"), AtLeastOne),
    **dict.fromkeys(("side", "classes"), Count),
    **dict.fromkeys(("gated", "tied"), bool),
    **dict.fromkeys(("moe", "latent"), dict),
}
"""The types of the scenario keys that are not plain non-negative numbers. Python callers may pass arrays for most of them."""
KEYS = {"device.dtype": "parallelism.precision"}
"""A mapping from argument names in other packages' error messages to the corresponding keys of a cost scenario file."""


def _called(name: str) -> str:
    return KEYS.get(name, name).replace("spread.", "stragglers.")


def build_table(key: str, table: Any, build: Callable, wrong: list[str], **given: Any) -> Any:
    """Create an object from a table of a TOML file, by validating the entries and passing them to ``build`` as keyword arguments.

    Args:
        key: The name of the table, for error messages.
        table: The entries. Numbers must be non-negative, and the dictionary ``TYPES`` sets other rules for some keys.
        build: The class or function that creates the object.
        wrong: A list to which error messages are appended.
        **given: Further keyword arguments for ``build``.

    Returns:
        The object, or None if the table is invalid.
    """
    return grammar.build(key, table, build, wrong, types=TYPES, number=NotNegative, called=_called, **given)


def read_table(key: str, table: Any, types: Mapping[str, Any], wrong: list[str]) -> dict[str, Any]:
    """Validate a TOML table against ``types``, which gives the type of each allowed key, and return its entries.

    If the table is invalid, error messages are appended to the list ``wrong`` and an empty dictionary is returned.
    """
    return grammar.read(key, table, grammar.table_type(key, more=types), grammar.arguments, wrong) or {}


def reporting_all(read: Callable[[list[str]], Any]) -> Any:
    """Run the parsing function ``read`` and return its result, or report all the errors that it found at once.

    ``read`` receives an empty list and appends its error messages to it. If there are any, one ``InvalidInputs`` error that lists
    them all is raised.
    """
    found = read(wrong := [])
    if wrong:
        raise InvalidInputs("cluster", wrong)
    return found
