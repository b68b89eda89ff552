"""Checks of arguments shared by the problem factories: each returns the value or raises one clear message."""

from __future__ import annotations

import importlib.util
import zlib
from pathlib import Path
from typing import Any

import jax
import numpy as np

from decentral.errors import InvalidInput, MissingExtra, check_integer
from decentral.host_memory import available_bytes


def check_dtype(dtype: Any) -> np.dtype:
    """The NumPy dtype of parameters: float32, or float64 if JAX has it switched on.

    JAX turns float64 arrays into float32 without a word while x64 is off, so a request for float64 is refused then.
    """
    try:
        dtype = np.dtype(dtype)
    except TypeError:
        raise InvalidInput("problem.dtype", dtype, "'float32' or 'float64'") from None
    if dtype not in (np.dtype("float32"), np.dtype("float64")):
        raise InvalidInput("problem.dtype", str(dtype), "'float32' or 'float64'")
    if dtype == np.float64 and not jax.config.read("jax_enable_x64"):
        raise InvalidInput(
            "problem.dtype",
            "float64",
            "'float32' while JAX runs with x64 off",
            'Switch x64 on before anything runs: jax.config.update("jax_enable_x64", True), or set the '
            "environment variable JAX_ENABLE_X64=1; or ask for float32.",
        )
    return dtype


def check_memory(name: str, got: object, n_bytes: float, advice: str) -> None:
    """Refuses arrays larger than the free memory, with the numbers."""
    if n_bytes > (free := available_bytes()):
        need, have = n_bytes / 2**30, free / 2**30
        raise InvalidInput(
            name, got, f"what fits in {have:.1f} GiB of memory (this needs {need:.1f})", advice
        )


def random_generator(seed: int, purpose: str, *counters: int) -> np.random.Generator:
    """A NumPy stream of its own for (seed, purpose, counters): no draw depends on how many others were made."""
    seed = check_integer("problem.seed", seed, 0)
    return np.random.default_rng([seed, zlib.crc32(purpose.encode()), *counters])


def scikit_table(name: str) -> np.ndarray:
    """A CSV file of numbers that comes with scikit-learn, read without importing it, which takes a second.

    Args:
        name: of the file; a first line that holds no data is left out.
    """
    package = importlib.util.find_spec("sklearn")
    if package is None or package.origin is None:
        raise MissingExtra("This problem", "scikit-learn", "data")
    path = Path(package.origin).parent / "datasets" / "data" / name
    return np.loadtxt(path, delimiter=",", skiprows=0 if name.endswith(".gz") else 1)


def scikit_datasets() -> Any:
    """The module ``sklearn.datasets``, imported when a problem asks for it."""
    try:
        from sklearn import datasets
    except ImportError:
        raise MissingExtra("This problem", "scikit-learn", "data") from None
    return datasets
