"""Settings every test runs under. The environment is set here, before anything imports NumPy, JAX or matplotlib."""

from __future__ import annotations

import contextlib
import gc
import os
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

for _name in ("OMP", "OPENBLAS", "MKL", "NUMEXPR", "NUMBA"):
    os.environ.setdefault(f"{_name}_NUM_THREADS", "1")
os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ.setdefault("MPLBACKEND", "Agg")

# The Makefile asks for quick compilation, and XLA's older code generator is quicker still. XLA aborts on a flag that it
# does not know, hence the check of the version.
if "optimization_level=0" in os.environ.get("XLA_FLAGS", "") and version("jaxlib").startswith("0.10."):
    os.environ["XLA_FLAGS"] += " --xla_cpu_use_fusion_emitters=false"

# Tracing creates many long-lived objects, which frequent collections would scan again and again.
gc.set_threshold(100_000)

from decentral._internal.cache import enable_compilation_cache, unload_excess_programs
from decentral.errors import InvalidInput

with contextlib.suppress(InvalidInput):
    enable_compilation_cache()

import hypothesis
import jax
import pytest

pytest.register_assert_rewrite("tests.helpers")

from tests.helpers import outputs
from tests.helpers.paths import recorded_runs_dir

jax.config.update("jax_enable_x64", True)

# A test's verdict must not depend on chance or on the load of the machine.
hypothesis.settings.register_profile(
    "reproducible", derandomize=True, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("reproducible")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--recorded-dir",
        type=Path,
        help="folder of recordings to replay instead of those in tests/data/recorded or tests/data/methods",
    )
    parser.addoption(
        "--write-outputs",
        action="store_true",
        help="store the outputs in tests/data/golden_outputs instead of comparing them",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--write-outputs") and config.getoption("--numprocesses", None):
        raise pytest.UsageError("--write-outputs needs a single process. Omit --numprocesses.")
    folder = config.getoption("--recorded-dir")
    if folder is not None and not any(folder.glob("*.npz")):
        raise pytest.UsageError(f"--recorded-dir: there is no .npz file in {folder}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    """Fail a quick test that lacks a package, because CI installs the optional packages only for the slow tests."""
    report = yield
    if report.skipped and "could not import" in str(report.longrepr) and not item.get_closest_marker("slow"):
        report.outcome = "failed"
        report.longrepr = "This test needs an optional package. Mark it as slow, or CI never runs it."
    return report


def pytest_collection_finish() -> None:
    # The imported frameworks are millions of objects, which every later full collection would scan.
    gc.collect()
    gc.freeze()


def pytest_sessionfinish() -> None:
    # pytest and Python collect garbage several times before the process ends. Once is enough to find unclosed files.
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _bounded_programs() -> None:
    """Many tests compile without starting a simulation, which would otherwise make this check."""
    unload_excess_programs()


@pytest.fixture(scope="session")
def recorded_dir(request: pytest.FixtureRequest) -> Path:
    """The folder of recorded runs to replay."""
    return recorded_runs_dir(request.config.getoption("--recorded-dir"))


@pytest.fixture
def golden_output(request: pytest.FixtureRequest) -> Callable[[Any], None]:
    """A function that compares a nested value with the one that is stored for this test."""
    action = outputs.store if request.config.getoption("--write-outputs") else outputs.compare
    return partial(action, request.path.parent.name, request.node.name)
