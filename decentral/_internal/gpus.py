"""The NVIDIA GPUs of this machine, and their division among processes.

Nothing here starts JAX or CUDA.
"""

from __future__ import annotations

import importlib.metadata
import itertools
import os
import subprocess
from collections.abc import Sequence

INSTALL_CUDA = (
    "Run pip install 'jax[cuda12]' or pip install 'jax[cuda13]', whichever fits your GPU and its "
    "driver. A PyTorch model also needs a build of PyTorch for the same version of CUDA."
)
PREALLOCATE = "XLA_PYTHON_CLIENT_PREALLOCATE"
_MEMORY_FRACTIONS = ("XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION")
_JAX_MEMORY_FRACTION = 0.75
_PROCESSES_PER_GPU = "DECENTRAL_PROCESSES_PER_GPU"
_QUERY_TIMEOUT_S = 30


def visible_gpus() -> list[str]:
    """Return the GPUs that this process may use, as entries of ``CUDA_VISIBLE_DEVICES``."""
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    if listed is not None:
        # CUDA ignores everything from the first invalid entry on, such as -1.
        entries = map(str.strip, listed.split(","))
        return list(itertools.takewhile(_names_a_gpu, entries))
    command = ["nvidia-smi", "--query-gpu=uuid", "--format=csv,noheader"]
    try:
        query = subprocess.run(
            command, capture_output=True, text=True, check=True, timeout=_QUERY_TIMEOUT_S
        )
    except (OSError, subprocess.SubprocessError):
        return []
    return list(filter(_names_a_gpu, query.stdout.split()))


def _names_a_gpu(entry: str) -> bool:
    return entry.isdecimal() or entry.startswith(("GPU-", "MIG-"))


def jax_prefers_gpus() -> bool:
    """Return whether JAX would compute on a visible GPU in a new process."""
    platforms = os.environ.get("JAX_PLATFORMS")
    if platforms:
        return platforms.startswith(("cuda", "gpu"))
    return any(
        "cuda" in plugin.name for plugin in importlib.metadata.entry_points(group="jax_plugins")
    )


def has_memory_fraction() -> bool:
    """Return whether the environment sets the fraction of a GPU's memory that JAX may use."""
    return any(map(os.environ.get, _MEMORY_FRACTIONS))


def gpu_environment(gpus: Sequence[str], process: int, processes: int) -> dict[str, str]:
    """Return the environment variables that give a process its GPUs, or a share of one."""
    if not gpus:
        return {}
    first = process % len(gpus)
    environment = {"CUDA_VISIBLE_DEVICES": ",".join(gpus[first::processes])}
    sharing = len(range(first, processes, len(gpus)))
    if sharing > 1:
        environment[_PROCESSES_PER_GPU] = str(sharing)
        if not has_memory_fraction():
            environment[_MEMORY_FRACTIONS[0]] = f"{_JAX_MEMORY_FRACTION / sharing:.4g}"
    return environment


def processes_per_gpu() -> int:
    """Return the number of a launcher's processes that share this process's GPU."""
    return int(os.environ.get(_PROCESSES_PER_GPU, "1"))
