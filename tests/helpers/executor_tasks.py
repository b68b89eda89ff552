"""Tasks that tests/experiment/test_launchers.py submits to worker processes, which import
this module by name.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path


def add(a, b):
    return a + b


def fail(words):
    raise ValueError(words)


def settings():
    """Return the process ID, ``OMP_NUM_THREADS``, the number of XLA threads, and the directory
    of the compilation cache.
    """
    import jax
    import jax.numpy as jnp

    float(jnp.ones((64, 64)).sum())
    threads = [
        Path(f"/proc/self/task/{task}/comm").read_text().strip()
        for task in os.listdir("/proc/self/task")
    ]
    libraries = os.environ.get("OMP_NUM_THREADS")
    return (
        os.getpid(),
        libraries,
        threads.count("tf_XLAEigen"),
        jax.config.jax_compilation_cache_dir,
    )


def die(marker=None):
    """Kill the current process. If a ``marker`` file is given, only the first attempt is killed."""
    if marker is None or not Path(marker).exists():
        Path(marker or "/dev/null").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return "alive"


def wait(started, seconds):
    Path(started).write_text(str(os.getpid()))
    time.sleep(seconds)
