"""Your own code by name: what specs may ask for beside what the package has, and the modules that every process has to import."""

from __future__ import annotations

import importlib
import importlib.machinery
import importlib.util
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import reduce
from pathlib import Path
from typing import Any, TypeVar

from decentral.errors import InvalidInput, check_choice, described

Thing = TypeVar("Thing", bound=Callable[..., Any])
NAMED = ("algorithm", "optimizer", "problem", "protocol", "topology")
"""What can be registered."""
_registered: dict[tuple[str, str], Any] = {}
"""What can be registered, and the name in specs -> class or function."""
_code: dict[Any, str] = {}
"""Class or function -> the text that it was made from: its module's, or its own in a script or notebook."""
_imported: dict[str, str] = {}
"""Module that was asked for by :func:`import_module` -> the folder it was imported from."""


def register(room: str, name: str | None = None) -> Callable[[Thing], Thing]:
    """A decorator: specs can then ask for a class or function of yours by its name, as for those of the package.

    Its arguments are the keys of the spec's table. From a shell the module has to be named as well: ``--import my_module``.

    Args:
        room: ``"algorithm"`` or ``"protocol"`` for a class; ``"topology"`` for a function of ``n`` that returns an undirected
            networkx graph; ``"problem"`` for one of ``n`` that returns a :class:`decentral.Problem`; ``"optimizer"`` for one of
            ``learning_rate`` that returns an ``optax.GradientTransformation``.
        name: the ``kind`` in a spec; by default the class's or function's own name.

    Raises:
        InvalidInput: no such room, or the package has something of this name.

    Example:
        >>> import decentral
        >>> import networkx
        >>> @decentral.register("topology")
        ... def kite(n, stick=2):
        ...     return networkx.lollipop_graph(n - stick, stick)
        >>> runs = decentral.run("quickstart", topology={"kind": "kite"}, smoke=True)
    """
    check_choice("register", room, NAMED)

    def named(given: Thing) -> Thing:
        thing: Any = given
        from decentral.algorithm.optimizer import optimizers
        from decentral.experiment.spec import ROOMS

        kind = name or thing.__name__
        known = optimizers() if room == "optimizer" else ROOMS[room]
        if kind in known and (room, kind) not in _registered:
            raise InvalidInput("register", kind, f"a name that no {room} of the package has")
        if room in ("algorithm", "protocol") and not hasattr(thing, "__dataclass_fields__"):
            raise InvalidInput("register", kind, "a frozen dataclass", "Runs are told apart by its fields.")
        known[kind] = _registered[room, kind] = thing
        try:  # now: the file may change while this process goes on with what it has read
            _code[thing] = inspect.getsource(
                thing if thing.__module__ == "__main__" else sys.modules[thing.__module__]
            )
        except (OSError, TypeError):  # typed at a prompt
            _code[thing] = thing.__qualname__
        return given

    return named


def registered(room: str) -> list[str]:
    """The names of what was registered in a room."""
    return [kind for its_room, kind in _registered if its_room == room]


def import_module(words: str, folder: str | None = None) -> None:
    """Import somebody's module, as ``--import`` does; :func:`modules` then has it for other processes.

    Args:
        words: a module's name, or the path of a .py file.
        folder: where to look for it beside the installed ones; by default here, or where the file is.

    Raises:
        InvalidInput: it cannot be imported.
    """
    path = Path(words).absolute()
    is_file = path.suffix == ".py"
    name, folder = (path.stem, str(path.parent)) if is_file else (words, folder or str(Path.cwd()))
    try:
        make_importable(name, folder)
        module = importlib.import_module(name)
    except Exception as error:
        allowed = "a module that can be imported, or the path of a .py file"
        raise InvalidInput("--import", words, allowed, described(error)) from error
    if is_file and Path(getattr(module, "__file__", None) or "").resolve() != path.resolve():
        raise InvalidInput("--import", words, f"a file of another name: {name} is a module already")
    _imported[name] = home_of(name) or folder


def make_importable(name: str, folder: str) -> None:
    """Append a folder to ``sys.path`` if the module ``name`` is in it and cannot be found otherwise.

    The folder is not added for an installed module. Libraries try to import optional modules, and would execute files with
    those names even from the last entry of the path.
    """
    top = name.partition(".")[0]
    if top in sys.modules or folder in sys.path:
        return
    found = importlib.util.find_spec(top)
    # A directory without __init__.py is found as a namespace package, but a module in the folder takes precedence over it.
    own = importlib.machinery.PathFinder.find_spec(top, [folder])
    if own is not None and (found is None or (found.origin is None and own.origin is not None)):
        sys.path.append(folder)


def home_of(name: str) -> str | None:
    """Return the ``sys.path`` entry from which a module was imported, or None if it has no file."""
    file = getattr(sys.modules.get(name), "__file__", None)
    if not isinstance(file, str):
        return None
    path = Path(file).absolute()
    depth = name.count(".") + (path.stem == "__init__")
    return str(path.parents[min(depth, len(path.parents) - 1)])


def modules() -> list[tuple[str, str]]:
    """What another process has to give to :func:`import_module` to know what this one knows: names and folders."""
    homes = {thing.__module__: home_of(thing.__module__) for thing in _registered.values()}
    return [(name, folder) for name, folder in (homes | _imported).items() if folder and name != "__main__"]


def named_in(tables: Any) -> list[Any]:
    """Return the registered classes and functions that a spec's tables name, including those in its tuning grids."""
    return [_registered[name] for name in _names(tables, None) if name in _registered]


def _names(value: Any, room: str | None) -> Iterator[tuple[Any, str]]:
    """Yield ``(room, name)`` for every string in ``value``, where ``room`` is the registry that its key refers to, or None."""
    if isinstance(value, str):
        yield room, value
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _names(item, room)
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _names(item, reduce(_room_under, str(key).split("."), room))


def _room_under(room: str | None, key: str) -> str | None:
    """Return the registry that a key refers to, given the registry of the table that holds the key."""
    if key == "kind":
        return room
    if key == "inner":
        return room or "algorithm"  # A tuning grid has the algorithm's name in between.
    if key == "graph":  # This is the topology of a network's table.
        return "topology"
    return next((named for named in NAMED if key == named or key.endswith(f"_{named}")), None)


def needed(tables: Any) -> list[str]:
    """The modules that other processes need for a spec's tables."""
    return list(dict.fromkeys(thing.__module__ for thing in named_in(tables)))


def flags(tables: Any) -> str:
    """What a command about such a spec has to have behind it."""
    return "".join(f" --import {name}" for name in needed(tables))


def code_of(tables: Any) -> list[str]:
    """The text of the modules that a spec's tables need, as it was imported."""
    return list(dict.fromkeys(_code[thing] for thing in named_in(tables)))


def require_imported(given: Any) -> None:
    """Reading a spec runs no code: the modules under its key ``import`` have to be imported by whoever reads it.

    Raises:
        InvalidInput: one is not; says how.
    """
    names: Iterable[Any] = given if isinstance(given, list | tuple) else [given]
    if not all(isinstance(name, str) for name in names):
        raise InvalidInput("import", given, "a list of modules' names")
    if missing := [name for name in names if name not in sys.modules]:
        flags = " ".join(f"--import {name}" for name in missing)
        raise InvalidInput(
            "import", missing, "modules that you have imported",
            f"This spec needs their code, and reading a spec runs none. If you trust them: {flags}",
        )  # fmt: skip
