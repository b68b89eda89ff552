"""What tests/runner/test_launchers.py has executors do: workers import it by its name."""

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
    """What a task meets: its process, 64 bits, threads of libraries and of XLA, and where compiled programs are kept."""
    import jax
    import jax.numpy as jnp

    float(jnp.ones((64, 64)).sum())
    threads = [
        Path(f"/proc/self/task/{task}/comm").read_text().strip() for task in os.listdir("/proc/self/task")
    ]
    libraries = os.environ.get("OMP_NUM_THREADS")
    return os.getpid(), libraries, threads.count("tf_XLAEigen"), jax.config.jax_compilation_cache_dir


def die(marker=None):
    """The process dies; with a marker not when it is tried again."""
    if marker is None or not Path(marker).exists():
        Path(marker or "/dev/null").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return "alive"


def wait(started, seconds):
    Path(started).write_text(str(os.getpid()))
    time.sleep(seconds)
