"""The software and the machine that produced a run."""

from __future__ import annotations

import importlib.metadata
import os
import platform
import subprocess
from pathlib import Path
from typing import Any

from decentral import ranks
from decentral.results.arithmetic import arithmetic_settings
from decentral.version import __version__

PACKAGES = ("jax", "jaxlib", "optax", "networkx", "numpy", "scipy", "numba", "matplotlib")


def provenance(command_line: list[str] | None, *, device: bool = True) -> dict[str, Any]:
    """Return the provenance of a run: package versions, git commit, command line, host, device and JAX flags.

    Args:
        command_line: The command that started the run, if there is one.
        device: Whether to describe JAX's devices. Querying them initializes them, which may reserve GPU memory.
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
        "arithmetic": arithmetic_settings(),
        "host": {"name": platform.node(), "system": platform.platform(), "cpus": os.cpu_count()},
    }
    if device:
        one = jax.devices()[0]
        known["device"] = {"platform": one.platform, "kind": one.device_kind, "count": jax.device_count()}
    if ranks.count() > 1:
        known["ranks"] = ranks.count()
    x64 = bool(jax.config.read("jax_enable_x64"))
    return known | {"flags": {"x64": x64, "XLA_FLAGS": os.environ.get("XLA_FLAGS", "")}}


def _commit() -> dict[str, Any] | None:
    """Return the git commit from which this package runs and whether it has local changes, or None outside a checkout."""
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
