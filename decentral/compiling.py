"""Compilation with numba, for the few sequential passes over many events that NumPy cannot vectorize.

numba recompiles a cached function only when the function's own file changes. Compiled functions must therefore call no
compiled function, and read no constant, from another module.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from decentral.cache import cache_root
from decentral.untrusted import import_numba


def njit(function: Callable) -> Any:
    """Compile a function with ``numba.njit``, and cache the result in the user's cache folder if that can be written.

    With ``NUMBA_DISABLE_JIT=1`` the function runs as plain Python, so that a debugger can step into it.
    """
    numba = import_numba()
    config = numba.config
    if config.DISABLE_JIT:
        # Random streams and hashes rely on integer overflow, which is silent in compiled code.
        return np.errstate(over="ignore")(function)
    before = config.CACHE_DIR
    try:
        config.CACHE_DIR = str(cache_root() / "numba")
        return numba.njit(cache=True)(function)
    except RuntimeError:  # There is no home directory, or no folder that can be written.
        return numba.njit(function)
    finally:
        config.CACHE_DIR = before
