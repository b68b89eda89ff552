"""The software and the machine that produced a run."""

from __future__ import annotations

import importlib.metadata
import os
import platform
import subprocess
from pathlib import Path
from typing import Any

from decentral._internal import ranks
from decentral.results.arithmetic import arithmetic_settings
from decentral.version import __version__

PACKAGES = ("jax", "jaxlib", "optax", "networkx", "numpy", "scipy", "numba", "matplotlib")


def provenance(command_line: list[str] | None, *, device: bool = True) -> dict[str, Any]:
    """Return the package versions, commit, command line, host, device and JAX flags.

    ``device=False`` avoids initializing the devices, which may reserve GPU memory.
    """
    import jax

    versions: dict[str, str | None] = {"python": platform.python_version(), "decentral": __version__}
    for package in PACKAGES:
        try:
            versions[package] = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            versions[package] = None
    facts: dict[str, Any] = {
        "versions": versions,
        "commit": _commit(),
        "command_line": command_line,
        "arithmetic": arithmetic_settings(),
        "host": {"name": platform.node(), "system": platform.platform(), "cpus": os.cpu_count()},
    }
    if device:
        first = jax.devices()[0]
        facts["device"] = {"platform": first.platform, "kind": first.device_kind, "count": jax.device_count()}
    if ranks.count() > 1:
        facts["ranks"] = ranks.count()
    x64 = bool(jax.config.read("jax_enable_x64"))
    return facts | {"flags": {"x64": x64, "XLA_FLAGS": os.environ.get("XLA_FLAGS", "")}}


def _commit() -> dict[str, Any] | None:
    """Return this package's git commit and whether it is modified, if it is a checkout."""
    checkout = Path(__file__).resolve().parents[2]
    if not (checkout / ".git").exists():
        return None
    command = ["git", "-C", str(checkout), "describe", "--always", "--dirty", "--abbrev=40", "--exclude=*"]
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=10, check=True)
    except (OSError, subprocess.SubprocessError):
        return None
    commit, _, dirty = process.stdout.strip().partition("-")
    return {"hash": commit, "modified": bool(dirty)}
