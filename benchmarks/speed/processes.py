"""New processes whose cache of XLA is empty, as it is for a new model or a new number of workers.

They keep the user's cache of numba, which is filled only once after an installation.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from decentral._internal.cache import cache_root
from speed.measuring import children_cpu_s

BENCHMARKS = Path(__file__).resolve().parents[1]


def call_in_process(
    module: str, function: str, *arguments: Any, python: str = sys.executable
) -> Any:
    """Call a function, whose arguments and result are plain data, in any interpreter."""
    code = f"import json, {module}; print(json.dumps({module}.{function}(*{arguments!r})))"
    return json.loads(_run([python, "-c", code])[1].splitlines()[-1])


def command_s(folder: str | Path, *arguments: str) -> float:
    """Return the CPU seconds of a command of decentral, including the start of Python."""
    may_repeat = arguments[0] not in ("run", "sweep")  # A repeat could reuse their results.
    return _run([sys.executable, "-m", "decentral", *arguments], folder, may_repeat=may_repeat)[0]


def _run(
    command: list[str], folder: str | Path | None = None, *, may_repeat: bool = True
) -> tuple[float, str]:
    """Return the CPU seconds and the output of a process, and repeat it if numba has compiled."""
    kernels = set(cache_root().glob("numba/**/*.nbc"))
    with tempfile.TemporaryDirectory() as cache:
        variables = os.environ | {
            "PYTHONPATH": os.pathsep.join(map(str, (BENCHMARKS.parent, BENCHMARKS))),
            "JAX_COMPILATION_CACHE_DIR": cache,
            "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        }
        before_s = children_cpu_s()
        process = subprocess.run(
            command, cwd=folder, env=variables, capture_output=True, text=True, check=False
        )
    if process.returncode:
        raise SystemExit(f"{' '.join(command)} failed:\n{process.stderr}")
    if may_repeat and set(cache_root().glob("numba/**/*.nbc")) - kernels:
        return _run(command, folder, may_repeat=False)
    return children_cpu_s() - before_s, process.stdout
