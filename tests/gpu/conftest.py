"""The settings of the tests that compare a GPU with the CPU, which `make test-gpu` runs.

Without a GPU, they run at a tiny size with the CPU on both sides.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator

import jax
import pytest

pytest.register_assert_rewrite("tests.gpu.comparison")

# Several processes and PyTorch share the GPU.
os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")


def pytest_report_header() -> str:
    device = jax.local_devices()[0]
    if device.platform == "cpu":
        return "tested device: NO GPU. JAX has only the CPU, which is compared with itself."
    return f"tested device: {device.device_kind}, compared with the CPU, in JAX {jax.__version__}"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print what the tests have measured, also for those that passed."""
    lines = sorted(
        f"{report.head_line}: {value}"
        for report in itertools.chain.from_iterable(terminalreporter.stats.values())
        if isinstance(report, pytest.TestReport) and report.when == "call"
        for name, value in report.user_properties
        if name == "measured"
    )
    if lines:
        terminalreporter.section("measured differences")
        for line in [*lines, pytest_report_header()]:
            terminalreporter.line(line)


@pytest.fixture(autouse=True)
def _without_x64() -> Iterator[None]:
    """Give the tests JAX's default, which users have."""
    before = jax.config.read("jax_enable_x64")
    jax.config.update("jax_enable_x64", False)
    yield
    jax.config.update("jax_enable_x64", before)


@pytest.fixture
def report(request: pytest.FixtureRequest) -> Callable[[str], None]:
    """A function that adds a line to the summary of measured differences."""
    return lambda line: request.node.user_properties.append(("measured", line))
