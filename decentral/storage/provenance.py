"""The software and the machine that produced a run."""

from __future__ import annotations

import hashlib
import importlib.metadata
import json
import os
import platform
import subprocess
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from decentral._internal import ranks
from decentral.storage.arithmetic import arithmetic_settings
from decentral.version import __version__

PACKAGES = ("jax", "jaxlib", "optax", "networkx", "numpy", "scipy", "numba", "matplotlib")
_FRAMEWORKS = ("torch", "flax", "equinox")
"""The optional packages, whose versions are recorded only if they are installed."""
PACKAGE = Path(__file__).resolve().parents[1]
_NOT_HASHED = ("cli", "loggers.py", "plotting", "testing.py")
"""The files and folders of the package that take no part in a simulated run."""
_DATA = ("topologies", "experiments/cost_specs")
"""The folders of the checkout whose files a spec can refer to by name."""
_NUMERICAL_LIBRARIES = ("jax", "jaxlib", "networkx", "numpy", "optax", "scipy")


def provenance(command_line: list[str] | None, *, device: bool = True) -> dict[str, Any]:
    """Return the package versions, commit, command line, host, device and JAX flags.

    ``device=False`` avoids initializing the devices, which may reserve GPU memory.
    """
    import jax

    facts: dict[str, Any] = {
        **software(),
        "commit": _commit(),
        "command_line": command_line,
        "arithmetic": arithmetic_settings(),
        "host": {"name": platform.node(), "system": platform.platform(), "cpus": os.cpu_count()},
    }
    if device:
        facts["device"] = device_entry()
    if ranks.count() > 1:
        facts["ranks"] = ranks.count()
    x64 = bool(jax.config.read("jax_enable_x64"))
    return facts | {"flags": {"x64": x64, "XLA_FLAGS": os.environ.get("XLA_FLAGS", "")}}


def device_entry() -> dict[str, Any]:
    """Describe JAX's default device, on which a run that starts now is computed."""
    import jax

    from decentral._internal.arrays import default_device

    device = default_device()
    count = jax.device_count(device.platform)
    return {"platform": device.platform, "kind": device.device_kind, "count": count}


def software() -> Mapping[str, Any]:
    """Return the ``versions`` and the ``package_hash`` of the code that this process runs."""
    return {"versions": running_versions(), "package_hash": code_hash(PACKAGE)}


def is_present(other: Mapping[str, Any]) -> bool:
    """Return whether a value of :func:`software` describes what computes in this process."""
    own = software()
    computing = own["versions"].keys() & other["versions"].keys() - {"matplotlib"}
    return own["package_hash"] == other["package_hash"] and all(
        own["versions"][package] == other["versions"][package] for package in computing
    )


def distinct(*lists: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Join lists of values of :func:`software`, and keep each value once."""
    by_text = {json.dumps(each, sort_keys=True): dict(each) for given in lists for each in given}
    return list(by_text.values())


def versions() -> dict[str, str | None]:
    """Return the versions of Python and of the packages, with None for a missing package."""
    installed: dict[str, str | None] = {
        "python": platform.python_version(),
        "decentral": __version__,
    }
    for package in (*PACKAGES, *_FRAMEWORKS):
        try:
            installed[package] = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            if package in PACKAGES:
                installed[package] = None
    return installed


@cache
def running_versions() -> dict[str, str | None]:
    """Return the versions at the first call, because a process keeps the code that it imported."""
    return versions()


@cache
def code_hash(package: Path) -> str:
    """Return a hash of the package's files and of the numerical libraries' versions.

    It is computed once, because a process keeps running the code that it has imported.
    """
    digest = hashlib.sha256(
        " ".join(map(importlib.metadata.version, _NUMERICAL_LIBRARIES)).encode()
    )
    roots = [path for path in package.glob("*") if path.name not in _NOT_HASHED]
    roots += [package.parent / folder for folder in _DATA]
    for path in sorted(path for root in roots for path in (root, *root.rglob("*"))):
        name = path.relative_to(package.parent)
        is_generated = any(part == "__pycache__" or part.startswith(".") for part in name.parts)
        if not is_generated and path.suffix not in (".css", ".js") and path.is_file():
            digest.update(name.as_posix().encode() + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()


def _commit() -> dict[str, Any] | None:
    """Return this package's git commit and whether it is modified, if it is a checkout."""
    checkout = PACKAGE.parent
    if not (checkout / ".git").exists():
        return None
    command = [
        "git",
        "-C",
        str(checkout),
        "describe",
        "--always",
        "--dirty",
        "--abbrev=40",
        "--exclude=*",
    ]
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True)
    except (OSError, subprocess.SubprocessError):
        return None
    commit, _, dirty = process.stdout.strip().partition("-")
    return {"hash": commit, "modified": bool(dirty)}
