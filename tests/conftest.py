"""Settings every test runs under. The environment is set here, before anything imports NumPy, JAX or matplotlib."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

for _name in ("OMP", "OPENBLAS", "MKL", "NUMEXPR", "NUMBA"):
    os.environ.setdefault(f"{_name}_NUM_THREADS", "1")
os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ.setdefault("MPLBACKEND", "Agg")

from decentral.cache import enable_compilation_cache
from decentral.errors import InvalidInput

with contextlib.suppress(InvalidInput):
    enable_compilation_cache()

import jax
import pytest

pytest.register_assert_rewrite("tests.helpers")

from tests.helpers.paths import DATA

jax.config.update("jax_enable_x64", True)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--recorded-dir",
        type=Path,
        default=DATA / "recorded",
        help="folder of recorded runs to replay",
    )


@pytest.fixture(scope="session")
def recorded_dir(request: pytest.FixtureRequest) -> Path:
    """The folder of recorded runs to replay."""
    return request.config.getoption("--recorded-dir")
