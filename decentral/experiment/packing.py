"""Serialization of task arguments, including the user's own classes, for worker processes.

Packed values travel only from a caller to the processes that it starts. They are never read
from a run folder.
"""

from __future__ import annotations

import io
import pickle
from dataclasses import dataclass
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import cloudpickle

from decentral._internal.config.plugins import home_of, make_importable
from decentral.errors import Conflict


@dataclass(frozen=True, repr=False)
class Packed:
    """A pickled argument, with the folder (home) of each module that it refers to."""

    data: bytes
    homes: dict[str, str]


class _Pickler(cloudpickle.Pickler):
    """A pickler that records the modules of the classes and functions that it encounters."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.modules: set[str] = set()

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, ModuleType):
            self.modules.add(obj.__name__)
        elif isinstance(obj, type | FunctionType) and isinstance(obj.__module__, str):
            self.modules.add(obj.__module__)
        return super().reducer_override(obj)


def pack(value: Any) -> Any:
    """Serialize an argument for a worker. Strings, numbers and paths stay unchanged."""
    if type(value) in (str, int, float, bool, type(None)) or isinstance(value, Path):
        return value
    file = io.BytesIO()
    pickler = _Pickler(file)
    try:
        pickler.dump(value)
    except (pickle.PicklingError, TypeError, AttributeError, ValueError, RuntimeError) as error:
        raise Conflict(
            "task argument",
            f"An object of type {type(value).__name__} cannot be pickled for a worker process "
            f"({error}). If it stores open files, locks or connections, create them inside the "
            "methods that use them instead.",
        ) from error
    homes = {name: home_of(name) for name in sorted(pickler.modules - {"__main__"})}
    return Packed(file.getvalue(), {name: home for name, home in homes.items() if home})


def unpack(value: Any) -> Any:
    """Invert :func:`pack` in the worker process."""
    if not isinstance(value, Packed):
        return value
    for name, home in value.homes.items():
        make_importable(name, home)
    return pickle.loads(value.data)
