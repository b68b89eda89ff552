"""Functions that create, lock, read and write run folders.

Every file is written under a temporary name and then renamed.

A run folder contains the resolved ``spec.toml``, ``manifest.json`` with the provenance and the
status, ``metrics.npz``, ``summary.json``, ``trace_NAME.npz``, ``model_NAME.safetensors``, the
checkpoint ``final_NAME.npz`` from which the run can be extended, and PNG plots. An unfinished run
also has ``checkpoint/``. All files can be read without this package.

The folder may also hold the user's files. We therefore claim a name before we first write to it,
and delete only claimed files.
"""

from __future__ import annotations

import contextlib
import datetime
import fnmatch
import itertools
import json
import os
import re
import shutil
import string
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from decentral._internal import files
from decentral._internal.files import TEMPORARY, replacing
from decentral.errors import Conflict, InvalidInput

CLAIMS = "decentral-files.txt"
"""The list of a run folder's claimed names, one per line.

A name is relative to the folder, and may have wildcards.
"""
SHARD_SUFFIX = r"\.[0-9a-f]{8}-[0-9]+\.shard"
"""The end of the name of one rank's part of a checkpoint, with a random version and the rank."""
LOGS = {"csv": "metrics.csv", "tensorboard": "tensorboard", "wandb": "wandb"}
"""The file or folder of each logger in a run folder."""
MANIFEST = "manifest.json"
TASK_PREFIX = "# Needed: "
"""The start of a comment in ``tuned.toml`` that says what a method's table lacks."""
EARLIER = "earlier"
"""The parent of the numbered folders that hold what earlier calls have written to a run folder."""
SOURCES = f"checkpoint/{EARLIER}"
"""The parent of copies of the backups that an unfinished call needs, since users delete backups."""
REPLACEMENT = "checkpoint/replacement"
"""The folder in which saved results are completed before they replace a run."""


def require_free(out: str | os.PathLike | None, overwrite: bool = False) -> bool:
    """Check that writing a run to the folder ``out`` destroys nothing by accident.

    Returns:
        Whether the folder has contents, which is possible only with ``overwrite``.
    """
    if out is None or not os.path.exists(out):
        return False
    folder = Path(out)
    if not folder.is_dir():
        raise Conflict(
            "--out",
            f"{folder} is a file, but a folder is needed. Choose another path.",
            str(folder),
        )
    existing_names = {
        path.name
        for path in (*folder.glob("*"), *folder.glob("checkpoint/*"))
        if not path.match(TEMPORARY)
    }
    if existing_names <= {"checkpoint", "lock", CLAIMS}:
        # A run that never began leaves only these.
        return False
    if not overwrite:
        message = (
            f"The folder {folder} is not empty. Choose another folder, or add --overwrite "
            "(overwrite=True in Python)."
        )
        raise Conflict("--out", message, str(folder))
    claims = _read_claims(folder)
    was_run_folder = (folder / CLAIMS).is_file() and not claims
    if MANIFEST not in claims and not was_run_folder:
        message = (
            f"Only a run folder can be overwritten, but {folder} has no manifest.json from "
            "decentral. Choose another."
        )
        raise Conflict("--overwrite", message, str(folder))
    return True


def create(
    out: str | os.PathLike | None,
    name: str,
    manifest: Mapping[str, Any],
    *,
    overwrite: bool = False,
) -> Path:
    """Create a run folder with its manifest, by default ``runs/NAME-001`` or the next number."""
    require_free(out, overwrite)
    try:
        if out is None:
            folder = _create_numbered(Path("runs"), name)
        else:
            folder = Path(out)
            folder.mkdir(parents=True, exist_ok=True)
        with exclusive(folder):
            require_free(folder, overwrite)  # Another run may have used the folder in the meantime.
            remove(folder, "*")
            write_json(claim(folder, MANIFEST), manifest)
    except OSError as error:
        where = "runs" if out is None else str(out)
        raise InvalidInput(
            "--out", where, "a writable folder", f"Writing failed: {error}."
        ) from None
    return folder


def claim(folder: Path, name: str) -> Path:
    """Note that we are about to write a file in a folder, and return its path.

    Raises:
        Conflict: Someone else has written a file of this name.
    """
    path = folder / name
    if name in _read_claims(folder):
        return path
    if path.is_file() and not path.is_symlink():  # Replacing a link leaves its target as it is.
        message = (
            f"decentral needs the name {path}, but {CLAIMS} does not list that file as its own. "
            "Move or rename it."
        )
        raise Conflict("DIR", message, str(path))
    # Appending keeps the claims that another process, such as decentral report, makes
    # at the same time.
    with open(no_link(folder / CLAIMS), "ab") as file:
        file.write(f"{name}\n".encode())
    return path


def remove(folder: Path, *patterns: str, kept: Sequence[str] = ()) -> None:
    """Delete the claimed files that match a pattern but none in ``kept``, and empty subfolders."""
    claims = _read_claims(folder)
    released = [name for name in claims if matches(name, patterns) and not matches(name, kept)]
    if not released:
        return
    for path in _claimed_files(folder, released):
        path.unlink()
        for parent in path.relative_to(folder).parents[:-1]:
            remove_if_empty(folder / parent)
    _write_claims(folder, [name for name in claims if name not in released])


def matches(name: str, patterns: Sequence[str]) -> bool:
    """Return whether a name fits one of some patterns with wildcards."""
    return any(fnmatch.fnmatch(name, pattern) for pattern in patterns)


def discard(folder: Path) -> None:
    """Delete all our files in a folder, and the folder itself unless the user has files in it."""
    remove(no_link(folder), "*")
    tidy(folder)
    if list(folder.glob("*")) == [folder / CLAIMS]:
        (folder / CLAIMS).unlink()
    remove_if_empty(folder)


def remove_if_empty(folder: Path) -> None:
    """Remove a folder unless it has contents."""
    with contextlib.suppress(OSError):
        folder.rmdir()


def _claimed_files(folder: Path, claims: Sequence[str]) -> list[Path]:
    """List the files with claimed names.

    Links are not followed, so all of them are inside the folder.
    """
    by_name = {
        path.relative_to(folder).as_posix(): path
        for path in folder.rglob("*")
        if path.is_symlink() or not path.is_dir()
    }
    return sorted(
        {by_name[name] for claimed in claims for name in fnmatch.filter(by_name, claimed)}
    )


def _read_claims(folder: Path) -> list[str]:
    if not os.path.lexists(folder / CLAIMS):
        return []
    return files.read_text(folder / CLAIMS, "DIR", INTACT, DAMAGED).split()


def _write_claims(folder: Path, names: Sequence[str]) -> None:
    write_bytes(folder / CLAIMS, "".join(f"{name}\n" for name in names).encode())


@contextlib.contextmanager
def fresh(out: str | os.PathLike | None, name: str) -> Iterator[Path]:
    """Yield an empty output folder, and remove it if the block fails before writing to it."""
    with files.blaming(out or "runs", "--out", "a folder that is new or empty", "{error}."):
        folder = _create_numbered(Path("runs"), name) if out is None else Path(out)
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise OSError("This folder is not empty, so choose another one")
    try:
        yield folder
    except BaseException:
        remove_if_empty(folder)
        raise


def _create_numbered(root: Path, name: str) -> Path:
    root.mkdir(exist_ok=True)
    for number in itertools.count(1):
        folder = root / f"{name}-{number:03d}"
        try:
            folder.mkdir()  # This fails if another run has just created the folder.
            return folder
        except FileExistsError:
            continue
    raise AssertionError


def copy_run(run: Path, folder: Path, name: str, without: Sequence[str] = ()) -> None:
    """Give a folder's subfolder ``name`` the files of a run, unless they match ``without``."""
    for subfolder in itertools.accumulate(Path(name).parts, os.path.join):
        no_link(folder / subfolder).mkdir(exist_ok=True)
    # Logs grow in place, so a link would not preserve them.
    claims = [
        file
        for file in _read_claims(run)
        if re.fullmatch("(checkpoint/)?[^/]+", file) and file != LOGS["csv"]
    ]
    _write_claims(claim(folder, f"{name}/{CLAIMS}").parent, claims)
    for path in _manifest_last(_claimed_files(run, claims)):
        file = path.relative_to(run).as_posix()
        if not matches(file, without) and not (folder / name / file).exists():
            link(path, claim(folder, f"{name}/{file}"))


def _manifest_last(paths: Sequence[Path]) -> list[Path]:
    """Order files such that an incomplete copy of them is not taken for a run folder."""
    return sorted(paths, key=lambda path: path.name == MANIFEST)


def link(source: Path, target: Path) -> None:
    """Copy a file by a hard link, which is safe because files are replaced and never modified."""
    if source.is_symlink():  # Someone else's folder could point to any private file.
        return
    no_link(target.parent).mkdir(exist_ok=True)
    try:
        os.link(source, target)
    except OSError:  # Some file systems have no hard links.
        with open(source, "rb") as original, replacing(target) as copy:
            shutil.copyfileobj(original, copy)


def backups_of(folder: Path) -> list[Path]:
    """Return the folders with the results of earlier calls, from the newest to the oldest.

    The copy in ``SOURCES`` stands in for a backup that has been deleted.
    """
    paths = [*(folder / EARLIER).glob("*"), *(folder / SOURCES).glob("*")]
    by_number: dict[int, Path] = {}
    for path in sorted(paths, key=lambda path: not (path / MANIFEST).is_file()):
        if path.name.isdecimal():
            by_number.setdefault(int(path.name), path)
    return [by_number[number] for number in sorted(by_number, reverse=True)]


def root_of(path: Path) -> Path:
    """Return the run folder to which a backup belongs. Any other folder is its own root."""
    real = path.resolve()
    for parent in (SOURCES, EARLIER):
        if real.name.isdecimal() and real.parent.match(parent):
            return real.parents[len(Path(parent).parts)]
    return path


def back_up_name(folder: Path) -> str:
    """Return the name of the subfolder for the next backup."""
    numbers = [int(backup.name) for backup in backups_of(folder)]
    return f"{EARLIER}/{max(numbers, default=0) + 1}"


def replace_run(folder: Path, replacement: Path, mark_moving: Callable[[], None]) -> None:
    """Replace the files of a run by those of a complete run on the same file system.

    ``mark_moving`` writes a manifest that sends readers to the backup of the old run.
    """
    claims = _read_claims(replacement)
    for name in claims:  # This fails before anything is removed if the user owns one of the names.
        claim(folder, name)
    copy_run(folder, folder, back_up_name(folder))
    mark_moving()
    remove(folder, "*", kept=[*claims, f"{EARLIER}/*"])
    for path in _claimed_files(folder, [name for name in claims if name != MANIFEST]):
        path.unlink()
    for path in _manifest_last(_claimed_files(replacement, claims)):
        path.replace(folder / path.name)
    remove(folder, f"{EARLIER}/*")
    discard(replacement)
    tidy(folder)


def tidy(folder: Path) -> None:
    """Remove the checkpoints, temporary files and lock of work that has ended."""
    remove(folder, "checkpoint/*")
    checkpoints = no_link(folder / "checkpoint")
    for path in (*folder.glob(TEMPORARY), *checkpoints.glob(TEMPORARY)):
        path.unlink(missing_ok=True)
    with contextlib.suppress(PermissionError):  # Windows cannot delete a lock that is held.
        (checkpoints / "lock").unlink(missing_ok=True)
    remove_if_empty(checkpoints)


def working_directory(folder: Path, input_paths: Iterable[str]) -> str | None:
    """Return the way from a folder to the working directory, if some input paths depend on it.

    Being relative, it stays valid if the whole project is moved, and names no home folder.
    """
    if all(map(os.path.isabs, input_paths)):
        return None
    with contextlib.suppress(ValueError):  # On Windows, no such way leads to another drive.
        return Path(os.path.relpath(Path.cwd(), folder.resolve())).as_posix()
    return None


def no_link(path: Path) -> Path:
    """Return a path after checking that it is not a symbolic link."""
    if path.is_symlink():
        raise Conflict(
            "DIR",
            f"{path} is a symbolic link, through which the run's files would be written elsewhere. "
            "Remove the link.",
            str(path),
        )
    return path


@contextlib.contextmanager
def exclusive(
    folder: Path, *, what: str = "a run", lock: str = "lock", wait: bool = False
) -> Iterator[None]:
    """Lock a folder until the block ends or the process dies.

    ``lock`` names the lock file in ``checkpoint/``, and ``what`` describes the work for
    the error message.
    """
    import filelock

    path = no_link(no_link(folder / "checkpoint") / lock)
    # A lock that is only a marker file would outlive a job that another machine has killed.
    file_lock = filelock.FileLock(path, blocking=wait, fallback_to_soft=False)
    with files.blaming(folder, "DIR", "a writable folder", "Writing failed: {error}."):
        path.parent.mkdir(exist_ok=True)
        path.touch()
    try:
        file_lock.acquire()
    except filelock.Timeout:
        message = (
            f"Another process is working on {what} in {folder}. Wait until it has "
            "finished, or stop it."
        )
        raise Conflict("DIR", message, str(folder)) from None
    except OSError:
        pass  # Some network file systems have no locks, and each has its own error for that.
    try:
        yield
    finally:
        file_lock.release()
        remove_if_empty(path.parent)  # On Windows, only the release deletes the lock's file.


def write_bytes(path: Path, content: bytes) -> None:
    """Write a file atomically."""
    with replacing(path) as file:
        file.write(content)


def write_json(path: Path, data: Mapping[str, Any]) -> None:
    """Write JSON atomically."""
    write_bytes(path, (json_text(data) + "\n").encode())


def json_text(data: Mapping[str, Any]) -> str:
    """Return JSON with null for NaN and ``1e999`` for infinity."""
    text = json.dumps(in_json(data), indent=2)
    # The word "Infinity" inside a string is left unchanged.
    return _INFINITE.sub(lambda match: match[0] if match[0][0] == '"' else f"{match[1]}1e999", text)


def write_arrays(path: Path, arrays: Mapping[str, np.ndarray]) -> None:
    """Write an npz file atomically, one array at a time. Equal arrays give identical bytes."""
    # In numerical order, the tensors that a checkpoint takes from one buffer follow each other.
    names = sorted(arrays, key=lambda name: (name.rstrip(string.digits), len(name), name))
    with replacing(path) as file, zipfile.ZipFile(file, "w") as archive:
        for name in names:
            with archive.open(zipfile.ZipInfo(f"{name}.npy"), "w", force_zip64=True) as entry:
                np.lib.format.write_array(entry, np.asarray(arrays[name]))


def shards_of(checkpoint: Path) -> list[Path]:
    """Return the files that ranks have written for any version of a checkpoint."""
    pattern = re.compile(re.escape(checkpoint.stem) + SHARD_SUFFIX)
    return [path for path in checkpoint.parent.iterdir() if pattern.fullmatch(path.name)]


INTACT = "an intact file written by decentral"
DAMAGED = "The file is missing or damaged ({error})."


def read_arrays(path: Path, what: str) -> dict[str, np.ndarray]:
    """Return the arrays of a file that :func:`write_arrays` wrote.

    ``what`` names the file in error messages.
    """
    return files.read_arrays(path, what, INTACT, DAMAGED)


def damaged(what: str, path: Path, reason: str) -> InvalidInput:
    """Return the error for a file whose contents decentral cannot have written."""
    return InvalidInput(what, str(path), INTACT, DAMAGED.format(error=reason))


def read_spec(folder: Path) -> str:
    """Return the text of a run's ``spec.toml``, or an empty string if the file is missing."""
    path = folder / "spec.toml"
    return (
        files.read_text(path, "spec.toml", "the readable spec of a run folder")
        if path.is_file()
        else ""
    )


def read_json(path: Path, what: str) -> dict[str, Any]:
    """Return the JSON object in a file. ``what`` names the file in error messages."""
    data = files.read_json(path, what, INTACT, DAMAGED)
    if not isinstance(data, dict):
        raise damaged(what, path, "not a JSON object")
    return data


def require_run(folder: str | os.PathLike) -> Path:
    """Return the path of a folder, after checking that it is a run folder."""
    folder = Path(folder)
    if not os.path.isfile(folder / MANIFEST):
        raise InvalidInput(
            "DIR",
            str(folder),
            "a run folder (one with a manifest.json)",
            "The command decentral run SPEC makes one.",
        )
    return folder


def is_file_name(name: str) -> bool:
    """Return whether a name can be part of the name of a file or folder."""
    return _NAME.fullmatch(name) is not None


def check_name(key: str, name: Any) -> None:
    """Reject a name that cannot be part of the name of a file or folder."""
    if not isinstance(name, str) or not is_file_name(name):
        allowed = "up to 100 letters, digits, '.', '_' and '-', starting with a letter or digit"
        raise InvalidInput(key, name, allowed, "The name is used for files and folders.")


def file_names(titles: Sequence[str]) -> dict[str, str]:
    """Return for each title a name that can be part of a file name.

    The names differ even if case is ignored.
    """
    names: dict[str, str] = {}
    for title in titles:
        stem = title
        if not is_file_name(stem):
            stem = "_".join(re.findall("[A-Za-z0-9]+", title))[:90] or "algorithm"
        taken = {name.lower() for name in names.values()}
        candidates = [stem, *(f"{stem[:90]}_{number}" for number in range(2, len(titles) + 1))]
        names[title] = next(name for name in candidates if name.lower() not in taken)
    return names


def now() -> str:
    """Return the current UTC time in ISO 8601 format."""
    return datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")


_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_INFINITE = re.compile(r'"(?:[^"\\]|\\.)*"|(-?)Infinity')


def in_json(value: Any) -> Any:
    """Return a value with lists for tuples, None for NaN, and no NumPy types."""
    if isinstance(value, Mapping):
        return {str(key): in_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [in_json(item) for item in value]
    if isinstance(value, float | np.floating):
        return None if np.isnan(value) else float(value)
    if value is None or isinstance(value, str | int):
        return value
    if hasattr(value, "tolist"):
        return in_json(value.tolist())
    # A hyperparameter can be a function or any object.
    return getattr(value, "__qualname__", type(value).__qualname__)
