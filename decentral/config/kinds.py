"""Construction of objects from tables whose key ``kind`` names a class or function."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from decentral.errors import InvalidInput, check_choice, check_keys


def made(name: str, recipe: Any, kinds: Mapping[str, Callable], base: Any, default: str | None = None) -> Any:
    """Create an object, such as a link model, from a dict of settings whose key ``kind`` selects its class or function.

    Args:
        name: The dotted key of the settings, such as ``"cluster.links"``, for error messages.
        recipe: A dict with ``kind`` and the arguments of that class or function, or just the value of ``kind`` as a string. Lists
            in the dict become tuples. An instance of ``base`` is also accepted, and is returned unchanged.
        kinds: A mapping from each valid value of ``kind`` to its class or function.
        base: The type of the result.
        default: The value of ``kind`` for a dict without this key.

    Raises:
        InvalidInput: ``recipe`` has an unsupported type, its ``kind`` or one of its keys is unknown, or an argument is missing.
    """
    if isinstance(recipe, base):
        return recipe
    kind, arguments = split_table(name, recipe, kinds, default)
    return function_of(name, kinds, kind, arguments)(**arguments)


def split_table(
    name: str, recipe: Any, kinds: Iterable[str], default: str | None = None
) -> tuple[Any, dict[str, Any]]:
    """Split a dict of settings into the name of the class to create and the arguments for that class.

    For example, ``{"kind": "ring", "n": 8}`` gives ``("ring", {"n": 8})``.

    Args:
        name: The dotted key of the settings, for error messages.
        recipe: The dict of settings. A string such as ``"ring"`` is short for ``{"kind": "ring"}``.
        kinds: The valid values of ``kind``, for error messages.
        default: The value of ``kind`` for a dict without this key.
    """
    table = {"kind": recipe} if isinstance(recipe, str) else recipe
    if isinstance(table, type):
        kind = table.__name__
        raise InvalidInput(name, recipe, "an instance, not a class", f"Write {kind}() instead of {kind}.")
    if not isinstance(table, Mapping):
        raise InvalidInput(
            name,
            recipe,
            f"an object of the matching class, or a table (dict) whose key 'kind' is one of {', '.join(sorted(kinds))}",
        )
    return table.get("kind", default), {
        key: as_tuples(value) for key, value in table.items() if key != "kind"
    }


def as_tuples(value: Any) -> Any:
    """Return a value with its lists replaced by tuples, at any depth, so that it can be hashed."""
    return tuple(map(as_tuples, value)) if type(value) in (list, tuple) else value


def function_of(
    category: str,
    kinds: Mapping[str, Callable],
    kind: Any,
    arguments: Mapping[str, Any],
    also: Iterable[str] = (),
) -> Callable:
    """Look up a class or function by name in a registry, and check that it accepts the given keyword arguments.

    Args:
        category: The dotted key of the settings, such as ``"topology"``, for error messages.
        kinds: The registry, which maps names to classes or functions.
        kind: The name to look up, such as ``"ring"``.
        arguments: The keyword arguments that will be passed.
        also: Further names to propose for a misspelled argument.

    Raises:
        InvalidInput: The name or an argument is unknown, or a required argument is missing.
    """
    check_choice(f"{category}.kind", kind, kinds)
    parameters = {
        name: parameter
        for name, parameter in inspect.signature(kinds[kind]).parameters.items()
        if parameter.kind != parameter.POSITIONAL_ONLY
    }
    optional = [name for name, parameter in parameters.items() if parameter.default is not parameter.empty]
    check_keys(category, arguments, parameters, optional, of=kind, also=also)
    return kinds[kind]
