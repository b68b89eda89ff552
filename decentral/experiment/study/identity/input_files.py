"""The input files that a spec names, and the hashes that reveal changes of their contents."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Iterator, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from decentral._internal import files
from decentral._internal.config.plugins import code_of, named_in, needed
from decentral.cluster.loading.cluster_files import read_cluster
from decentral.cluster.loading.graph_files import is_graph
from decentral.errors import Conflict, InvalidInput, shown
from decentral.storage.folder import root_of

HASHED_BYTES = 2**28
"""Files up to this size are hashed completely.

Reading a token file of many gigabytes would delay every start by minutes.
"""
_BLOCKS = 1024
_BLOCK_BYTES = 2**14


def input_hashes(tables: Mapping[str, Any], *, with_folders: bool = True) -> dict[str, str]:
    """Return the SHA-256 of every existing file that a string in the spec names, by path."""
    # Names and imports are not input files, even if a file happens to have the same name.
    settings = {key: value for key, value in tables.items() if key not in ("name", "import")}
    if isinstance(settings.get("algorithm"), list):
        settings["algorithm"] = [{**table, "name": None} for table in settings["algorithm"]]
    # These two keys can name a cluster file, which may refer to further files.
    for table, key in (("cluster", "file"), ("topology", "name")):
        if not isinstance(settings.get(table), Mapping):
            continue
        path = str(settings[table].get(key))
        if os.path.isfile(path):
            # The code that uses the file reports what is wrong with it.
            with contextlib.suppress(InvalidInput):
                # The new key is arbitrary, because all strings in the settings are
                # searched for paths.
                settings[f"files of {table}"] = read_cluster(path).paths
    return hashes_under("", settings, with_folders=with_folders)


def large_file_times(tables: Mapping[str, Any], *, with_folders: bool = True) -> list[int]:
    """Return the modification times, in nanoseconds, of a spec's files that are only sampled."""
    statuses = map(os.stat, input_hashes(tables, with_folders=with_folders))
    return [status.st_mtime_ns for status in statuses if status.st_size > HASHED_BYTES]


class InputFiles(NamedTuple):
    """The state of a spec's input files, and of the user's code as this process has imported it.

    A folder may also hold logs, and the user's code may write to its paths. If such files stopped a
    run, it might never finish, so only ``all_hashes`` includes them.
    """

    tables: Mapping[str, Any]
    all_hashes: Mapping[str, str]
    hashes: Mapping[str, str]
    large_times_ns: list[int]
    code: list[str]

    @classmethod
    def of(cls, tables: Mapping[str, Any]) -> InputFiles:
        """Return the present state."""
        built_in = {key: table for key, table in tables.items() if not named_in({key: table})}
        hashes = input_hashes(built_in, with_folders=False)
        times_ns = large_file_times(built_in, with_folders=False)
        return cls(tables, input_hashes(tables), hashes, times_ns, code_of(tables))

    def edited(self) -> list[str]:
        """Return the files or modules that have been changed, added or removed since."""
        now = self.of(self.tables)
        if now.code != self.code:
            return needed(self.tables)
        changed = _differing(now.hashes, self.hashes)
        if changed or now.large_times_ns == self.large_times_ns:
            return changed
        return [path for path in now.hashes if os.path.getsize(path) > HASHED_BYTES]


def hashes_under(key: str, value: Any, *, with_folders: bool = True) -> dict[str, str]:
    """Hash the files that a setting names, and those that its TOML files name in turn."""
    hashes: dict[str, str] = {}
    pending = list(_paths(key, value, with_folders))
    while pending:
        path = pending.pop(0)
        if path in hashes:
            continue
        status = os.stat(path)
        # The size and the modification time are part of the key under which the hash is cached.
        hashes[path] = _file_hash(os.path.abspath(path), status.st_size, status.st_mtime_ns)
        if path.endswith(".toml"):
            # The code that uses the file reports what is wrong with it.
            with contextlib.suppress(InvalidInput):
                # A file's top-level name is a title, not a path.
                pending += _paths("", files.read_toml(path, "spec") | {"name": None}, with_folders)
    return hashes


def require_same_inputs(tables: Mapping[str, Any], before: Mapping[str, str]) -> None:
    """Check that the input files still have the hashes from the start of the run."""
    if changed := _differing(input_hashes(tables), before):
        raise Conflict(
            "input_hashes",
            f"The input files {shown(changed)} were changed, added or removed after the run "
            "started. Restore them, or start a new run.",
            got=changed,
        )


def _differing(now: Mapping[str, str], before: Mapping[str, str]) -> list[str]:
    now, before = (
        {os.path.normpath(path): x for path, x in each.items()} for each in (now, before)
    )
    return sorted(path for path in {*now, *before} if now.get(path) != before.get(path))


def _paths(key: str, value: Any, with_folders: bool) -> Iterator[str]:
    """Yield the existing files in a setting, and optionally those directly inside a folder.

    ``key`` is the name of the setting. It helps to decide whether a string is meant as a path.
    """
    if isinstance(value, Mapping) and not is_graph(value):
        # An embedded graph no longer needs its file.
        for item_key, item in value.items():
            yield from _paths(str(item_key), item, with_folders)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _paths(key, item, with_folders)
    elif isinstance(value, str) and key != "kind":
        if os.path.isfile(value):
            yield value
        elif with_folders and _may_be_folder(key, value) and os.path.isdir(value):
            visible_entries = (
                os.path.join(value, name) for name in sorted(os.listdir(value)) if name[0] != "."
            )
            yield from filter(os.path.isfile, visible_entries)


def _may_be_folder(key: str, value: str) -> bool:
    # A word such as "digits" is not a path merely because a folder has that name.
    return key.endswith(("path", "dir", "directory", "folder")) or "/" in value


def with_paths_from_here(value: Any, folder: Path, directory: str | None, key: str = "") -> Any:
    """Return a stored spec in which the inputs that only its own working directory has are found.

    ``directory`` leads there from the ``folder`` that stores the spec, and ``key`` is a dotted key.
    """
    if directory is None or re.fullmatch(r"\.(name|import|algorithm\..*name|(.*\.)?kind)", key):
        return value
    moved = partial(with_paths_from_here, folder=folder, directory=directory)
    if isinstance(value, Mapping) and not is_graph(value):
        return {name: moved(item, key=f"{key}.{name}") for name, item in value.items()}
    if isinstance(value, list):
        return [moved(item, key=key) for item in value]
    if isinstance(value, str) and not os.path.exists(value):
        there = os.path.normpath(root_of(folder).resolve() / directory / value)
        if os.path.isfile(there) or (_may_be_folder(key, value) and os.path.isdir(there)):
            return os.path.relpath(there)
    return value


@cache
def _file_hash(path: str, size: int, modified_ns: int) -> str:
    """Hash a file, or samples of a large one. The size and time are part of the cache key."""
    with files.reading(path, "spec", "files that can be read") as file:
        if size <= HASHED_BYTES:
            return hashlib.file_digest(file, "sha256").hexdigest()  # type: ignore[arg-type]
        digest = hashlib.sha256(str(size).encode())
        for block in range(_BLOCKS):
            file.seek(block * (size - _BLOCK_BYTES) // (_BLOCKS - 1))
            digest.update(file.read(_BLOCK_BYTES))
        return f"sampled:{digest.hexdigest()}"
