"""Run folders: what a run leaves behind. Every file is written under a temporary name and renamed.

``spec.toml`` (resolved), ``manifest.json`` (provenance and status), ``metrics.npz`` (``ALGORITHM/METRIC``, arrays (seeds,
records)), ``summary.json``, ``trace_NAME.npz``, ``model_NAME.safetensors``, ``final_NAME.npz`` (the checkpoint from which
the run can be extended), PNG plots, and ``checkpoint/`` while unfinished. All of it is readable
without this package.
"""

from __future__ import annotations

import contextlib
import datetime
import importlib.metadata
import itertools
import json
import os
import platform
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from decentral import files
from decentral.errors import InvalidInput
from decentral.files import TEMPORARY, replacing
from decentral.version import __version__

WRITTEN = (
    "spec.toml",
    "metrics.npz",
    "summary.json",
    "overview.png",
    "tuning.json",
    "tuning.png",
    "links.npz",
    "history.npz",
    "meta_parameters.npz",
    "meta_loss.png",
    "report.html",
)
"""What a run leaves in its folder, beside ``manifest.json``, ``checkpoint/`` and the files of each algorithm that it names."""
OF_ALGORITHMS = ("trace_{}.npz", "states_{}.npz", "model_{}.safetensors", "final_{}.npz")
LOGS = {"csv": "metrics.csv", "tensorboard": "tensorboard", "wandb": "wandb"}
"""The file or folder of each logger that a manifest can list under ``log``."""
META_TRAINING = "meta-training"
"""The kind that the manifest of a meta-training says; that of a run says none."""
SAVED = "saved"
"""The kind in the manifest of results that were saved from Python, which have no runnable spec."""
BEFORE_EXTENSION = "checkpoint/before_extension"
"""The folder that holds the finished run until its extension has finished too."""
PACKAGES = ("jax", "jaxlib", "optax", "networkx", "numpy", "scipy", "numba", "matplotlib")


def require_free(out: str | os.PathLike | None, overwrite: bool = False) -> None:
    """Nothing would be lost by a run in ``out``.

    Raises:
        InvalidInput: it is a file, or holds something that is not a run's or that nobody said to overwrite.
    """
    if out is None or not os.path.exists(out):
        return
    folder = Path(out)
    if not folder.is_dir():
        raise InvalidInput("--out", str(folder), "a folder", "There is a file of this name.")
    inside = {
        path.name for path in (*folder.glob("*"), *folder.glob("checkpoint/*")) if not path.match(TEMPORARY)
    }
    if inside <= {"checkpoint", "lock"}:  # all that is left of a run that never began
        return
    if not overwrite:
        advice = "Choose another one, or add --overwrite."
        raise InvalidInput("--out", str(folder), "a folder that is new or empty", advice)
    if not (folder / "manifest.json").is_file():
        advice = "This one has no manifest.json; it is left alone."
        raise InvalidInput("--overwrite", str(folder), "a run folder", advice)


def create(
    out: str | os.PathLike | None, name: str, manifest: Mapping[str, Any], *, overwrite: bool = False
) -> Path:
    """A new run folder that holds its manifest: ``out``, or ``runs/NAME-001`` and counting.

    Raises:
        InvalidInput: ``out`` exists and holds something, or the folder cannot be written.
    """
    require_free(out, overwrite)
    try:
        if out is None:
            folder = _next(Path("runs"), name)
        else:
            folder = Path(out)
            folder.mkdir(parents=True, exist_ok=True)
        with exclusive(folder):
            require_free(folder, overwrite)  # another run may have begun, and even finished, since
            for path in _written(folder, manifest) if (folder / "manifest.json").is_file() else ():
                if path.name in LOGS.values() and path.is_dir() and not path.is_symlink():
                    shutil.rmtree(path)
                else:
                    path.unlink()
            write_json(folder / "manifest.json", manifest)
    except OSError as error:
        where = "runs" if out is None else str(out)
        raise InvalidInput("--out", where, "a folder that can be written", f"{error}.") from None
    return folder


@contextlib.contextmanager
def fresh(out: str | os.PathLike | None, name: str) -> Iterator[Path]:
    """An empty folder for what is no run, named as by :func:`create`; after an error it is gone, if it is empty still."""
    with files.blaming(out or "runs", "--out", "a folder that is new or empty", "{error}."):
        folder = _next(Path("runs"), name) if out is None else Path(out)
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise OSError("Choose another one")
    try:
        yield folder
    except BaseException:
        with contextlib.suppress(OSError):
            folder.rmdir()
        raise


def _next(root: Path, name: str) -> Path:
    root.mkdir(exist_ok=True)
    for number in itertools.count(1):
        folder = root / f"{name}-{number:03d}"
        try:
            folder.mkdir()  # fails when another run has just made it
            return folder
        except FileExistsError:
            continue
    raise AssertionError


def _written(folder: Path, manifest: Mapping[str, Any]) -> list[Path]:
    """What a run wrote in its folder, known by name: a user's own files may lie beside it.

    Args:
        folder: which has a manifest.
        manifest: of the run that comes; it has the names of its own files for itself.
    """
    earlier = read_manifest(folder)
    algorithms = {*earlier.get("trace", {}), *manifest.get("trace", {})}
    names = {*WRITTEN, *(form.format(name) for form in OF_ALGORITHMS for name in algorithms)}
    names |= {LOGS[name] for name in (*logs_of(earlier), *logs_of(manifest))}
    there = [path for path in folder.iterdir() if path.name in names]
    return [*there, *folder.glob(TEMPORARY), *folder.glob("checkpoint/*.npz")]


def prepare_extension(folder: Path) -> None:
    """Keep a finished run as a run folder of its own, and remove the files that would be out of date after an extension.

    An extension replaces files and never changes one, so hard links preserve the finished run without copying it.
    """
    kept = no_link(folder / BEFORE_EXTENSION)
    shutil.rmtree(kept, ignore_errors=True)
    kept.mkdir()
    for path in [*_written(folder, {}), folder / "manifest.json"]:
        if path.parent != folder or path.match(TEMPORARY):
            path.unlink()  # The finished run was killed before it could remove these.
        elif path.name not in LOGS.values():
            try:
                os.link(path, kept / path.name)
            except OSError:  # Some file systems have no hard links.
                shutil.copyfile(path, kept / path.name)
    for name in ("overview.png", "report.html"):
        (folder / name).unlink(missing_ok=True)


def before_extension_advice(folder: Path, manifest: Mapping[str, Any]) -> str:
    """Return a sentence, with a leading space, on where an unfinished extension keeps the finished run, or nothing."""
    kept = folder / BEFORE_EXTENSION
    if not manifest.get("extended") or not (kept / "manifest.json").is_file():
        return ""
    return f" The finished run from before the extension is in {kept}. To go back to it, move that folder elsewhere."


def logs_of(manifest: Mapping[str, Any]) -> list[str]:
    """Return the names of the loggers that have written to a run folder, according to its manifest."""
    listed = manifest.get("log")
    return [name for name in LOGS if isinstance(listed, list) and name in listed]


def tidy(folder: Path) -> None:
    """Remove what only an unfinished run needs."""
    shutil.rmtree(folder / "checkpoint", ignore_errors=True)
    for path in folder.glob(TEMPORARY):
        path.unlink()


def no_link(path: Path) -> Path:
    """The path of a folder inside one of ours.

    Raises:
        InvalidInput: it is a link. What is written there would land in another place.
    """
    if path.is_symlink():
        raise InvalidInput("DIR", str(path), "a folder", "It is a link to another place. Remove it.")
    return path


@contextlib.contextmanager
def exclusive(folder: Path, *, what: str = "a run", lock: str = "lock", wait: bool = False) -> Iterator[None]:
    """Only one process at a time works in a folder; the system lifts the lock when the process dies.

    Args:
        folder: where.
        what: is worked on, in words.
        lock: the file in its ``checkpoint/`` that is locked.
        wait: until the other process has finished, however long it takes.

    Raises:
        InvalidInput: another process is at work in it, or nothing can be written there.
    """
    try:
        place = no_link(folder / "checkpoint")
        place.mkdir(exist_ok=True)
        # Neither emptied nor followed: somebody may have put a link there.
        file = os.open(place / lock, os.O_RDWR | os.O_CREAT | getattr(os, "O_NOFOLLOW", 0), 0o666)
    except OSError as error:
        raise InvalidInput("DIR", str(folder), "a folder that can be written", f"{error}.") from None
    try:
        with contextlib.suppress(ImportError):  # not on Windows
            import fcntl

            try:
                fcntl.flock(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            except BlockingIOError:
                advice = "Wait until it has finished, or stop it."
                raise InvalidInput(
                    "DIR", str(folder), f"{what} that no other process works on", advice
                ) from None
            except OSError:  # a file system without locks
                pass
        yield
    finally:
        os.close(file)


def write_bytes(path: Path, content: bytes) -> None:
    """A whole file."""
    with replacing(path) as file:
        file.write(content)


def write_json(path: Path, data: Mapping[str, Any]) -> None:
    """Readable JSON; NaN, which JSON does not have, becomes null, and infinity a number that is read as infinity."""
    text = json.dumps(in_json(data), indent=2)
    # Not where a string says so.
    text = _INFINITE.sub(lambda found: found[0] if found[0][0] == '"' else f"{found[1]}1e999", text)
    write_bytes(path, (text + "\n").encode())


def write_arrays(path: Path, arrays: Mapping[str, np.ndarray]) -> None:
    """An npz; the same arrays give the same bytes (NumPy dates its entries 1980)."""
    ordered: dict[str, Any] = {key: arrays[key] for key in sorted(arrays)}
    with replacing(path) as file:
        np.savez(file, **ordered)


DAMAGED = "It is missing or damaged ({error})."
BEGIN_AGAIN = "Delete it, and decentral resume starts that algorithm again from its beginning."


def read_arrays(path: Path, what: str) -> dict[str, np.ndarray]:
    """What :func:`write_arrays` wrote.

    Raises:
        InvalidInput: missing or damaged.
    """
    advice = f"{DAMAGED} {BEGIN_AGAIN}" if what == "checkpoint" else DAMAGED
    return files.read_arrays(path, what, "a file this package wrote", advice)


def _damaged(what: str, path: Path, words: str) -> InvalidInput:
    return InvalidInput(what, str(path), "a file this package wrote", DAMAGED.format(error=words))


def read_metrics(folder: Path) -> dict[str, np.ndarray]:
    """``ALGORITHM/METRIC`` -> ``(seeds, records)``, of a run's ``metrics.npz``.

    Raises:
        InvalidInput: missing or damaged.
    """
    path = folder / "metrics.npz"
    arrays = read_arrays(path, "metrics")
    for key, values in arrays.items():
        if values.ndim != 2 or not values.size or values.dtype.kind not in "fiu":
            raise _damaged("metrics", path, f"{key} has shape {values.shape} and type {values.dtype}")
    return arrays


def read_spec(folder: Path) -> str:
    """The text of ``spec.toml``; nothing where it is missing.

    Raises:
        InvalidInput: it cannot be read.
    """
    path = folder / "spec.toml"
    return files.read_text(path, "spec.toml", "a run folder's") if path.is_file() else ""


def read_json(path: Path, what: str) -> dict[str, Any]:
    """A JSON object.

    Raises:
        InvalidInput: missing or damaged.
    """
    data = files.read_json(path, what, "a file this package wrote", DAMAGED)
    if not isinstance(data, dict):
        raise _damaged(what, path, "not a JSON object")
    return data


KINDS = {"flags": dict, "trace": dict, "trace_hash": dict, "steps": dict, "wall_s": dict, "tuning_wall_s": dict, "versions": dict,
         "device": dict, "warnings": list, "resumed": list, "seeds": list, "diverged": bool, "input_hashes": dict,
         "warning_kinds": dict, "extended": list}  # fmt: skip
"""Key of a manifest -> what it holds, where it is there."""


def read_manifest(folder: Path) -> dict[str, Any]:
    """The contents of a run's ``manifest.json``.

    Raises:
        InvalidInput: missing or damaged.
    """
    path = folder / "manifest.json"
    manifest = read_json(path, "manifest")
    for key, kind in KINDS.items():
        if not isinstance(manifest.get(key, kind()), kind):
            raise _damaged("manifest", path, f"{key} is {manifest[key]!r}")
    return manifest


def require_run(folder: str | os.PathLike) -> Path:
    """The folder, if it is a run folder.

    Raises:
        InvalidInput: it is not.
    """
    folder = Path(folder)
    if not os.path.isfile(folder / "manifest.json"):
        raise InvalidInput(
            "DIR", str(folder), "a run folder (one with a manifest.json)", "decentral run SPEC makes one."
        )
    return folder


def provenance(command_line: list[str] | None, *, device: bool = True) -> dict[str, Any]:
    """Where a result comes from: versions, commit, command, host, device, flags.

    Args:
        command_line: the command.
        device: look at JAX's devices, which takes hold of them.
    """
    import jax

    versions: dict[str, str | None] = {"python": platform.python_version(), "decentral": __version__}
    for package in PACKAGES:
        try:
            versions[package] = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            versions[package] = None
    known: dict[str, Any] = {
        "versions": versions,
        "commit": _commit(),
        "command_line": command_line,
        "host": {"name": platform.node(), "system": platform.platform(), "cpus": os.cpu_count()},
    }
    if device:
        one = jax.devices()[0]
        known["device"] = {"platform": one.platform, "kind": one.device_kind, "count": jax.device_count()}
    x64 = bool(jax.config.read("jax_enable_x64"))
    return known | {"flags": {"x64": x64, "XLA_FLAGS": os.environ.get("XLA_FLAGS", "")}}


def check_name(key: str, name: Any) -> None:
    """Raise :class:`InvalidInput` for a name that cannot be part of the name of a file or folder."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        allowed = (
            "a string of letters, digits, '.', '_' and '-', at most 100 of them, the first a letter or digit"
        )
        raise InvalidInput(key, name, allowed, "It names files or folders.")


def now() -> str:
    """The time, UTC, ISO 8601."""
    return datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds")


def _commit() -> dict[str, Any] | None:
    """The commit of the checkout this package runs from, if it is one."""
    here = Path(__file__).resolve().parents[2]
    if not (here / ".git").exists():
        return None
    command = ["git", "-C", str(here), "describe", "--always", "--dirty", "--abbrev=40", "--exclude=*"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True)
    except (OSError, subprocess.SubprocessError):
        return None
    commit, _, dirty = done.stdout.strip().partition("-")
    return {"hash": commit, "modified": bool(dirty)}


_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_INFINITE = re.compile(r'"(?:[^"\\]|\\.)*"|(-?)Infinity')


def in_json(value: Any) -> Any:
    """Return a value as :func:`write_json` stores it: with lists for tuples, None for NaN, and no NumPy scalars."""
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
    return getattr(
        value, "__qualname__", type(value).__qualname__
    )  # A hyperparameter can be a function or any object.
