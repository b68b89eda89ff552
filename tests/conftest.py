"""Settings every test runs under.

The environment is set here, before anything imports NumPy, JAX or matplotlib.
"""

from __future__ import annotations

import contextlib
import gc
import itertools
import os
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

for _name in ("OMP", "OPENBLAS", "MKL", "NUMEXPR", "NUMBA"):
    os.environ.setdefault(f"{_name}_NUM_THREADS", "1")
os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ.setdefault("MPLBACKEND", "Agg")

# The Makefile asks for quick compilation, and XLA's older code generator in one thread is quicker
# still. XLA aborts on a flag that it does not know, hence the check of the version.
if "optimization_level=0" in os.environ.get("XLA_FLAGS", "") and version("jaxlib").startswith(
    "0.10."
):
    os.environ["XLA_FLAGS"] += (
        " --xla_cpu_use_fusion_emitters=false --xla_cpu_parallel_codegen_split_count=1"
    )

# Tracing creates many long-lived objects, which frequent collections would scan again and again.
gc.set_threshold(100_000)

from decentral._internal.cache import enable_compilation_cache
from decentral._internal.calls import unload_excess_programs
from decentral.errors import InvalidInput

with contextlib.suppress(InvalidInput):
    enable_compilation_cache()

import hypothesis
import jax
import pytest

pytest.register_assert_rewrite("tests.helpers")

from tests.helpers import outputs, programs
from tests.helpers.paths import recorded_runs_dir

jax.config.update("jax_enable_x64", True)
programs.install()

# These tests get what users get, which is that every call traces its programs again.
WITHOUT_SHARED_PROGRAMS = (
    "tests/project/",
    "tests/gpu/",
    "tests/experiment/test_repeated_calls.py",
    "tests/experiment/test_repeated_work.py",
    "tests/problem/test_reuse.py",
    "tests/simulation/test_compilation_cache.py",
    "tests/simulation/test_edits.py",
    # These patch code with unittest.mock.
    "tests/executor/test_measurement.py",
    "tests/model/test_pytorch_devices.py",
)

# A test's verdict must not depend on chance or on the load of the machine.
hypothesis.settings.register_profile(
    "reproducible",
    derandomize=True,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("reproducible")


@pytest.fixture(scope="session", autouse=True)
def _wide_terminal() -> None:
    """Keep each row of a table on one line, unless a test sets another width."""
    os.environ["COLUMNS"] = "300"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--law-seed", type=int, default=0, help="seed of the inputs of tests/laws")
    parser.addoption(
        "--law-methods",
        default="",
        help="methods for tests/laws, separated by commas, or 'all'; the default is a sample",
    )
    parser.addoption("--serial", action="store_true", help="give the laws' runs a serial plan")
    parser.addoption(
        "--recorded-dir",
        type=Path,
        help=(
            "folder of recordings to replay instead of those in tests/data/recorded "
            "or tests/data/methods"
        ),
    )


def pytest_configure(config: pytest.Config) -> None:
    folder = config.getoption("--recorded-dir")
    if folder is not None and not any(folder.glob("*.npz")):
        raise pytest.UsageError(f"--recorded-dir: there is no .npz file in {folder}")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Mark the cases outside a test's sample as xslow, and reject a sample with unknown cases."""
    cases = yield
    if isinstance(cases, list) and cases and (sample := cases[0].get_closest_marker("sample")):
        unknown = set(sample.args) - {case.callspec.id for case in cases}
        if unknown or not sample.args:
            pytest.fail(
                f"The sample of {cases[0].originalname} is empty or has unknown "
                f"cases: {sorted(unknown)}",
                False,
            )
        for case in cases:
            if case.callspec.id not in sample.args:
                case.add_marker(pytest.mark.xslow)
    return cases


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    """Fail a quick test that lacks a package, and in CI any test that is skipped."""
    report = yield
    if (
        report.skipped
        and "could not import" in str(report.longrepr)
        and not item.get_closest_marker("slow")
        and not item.get_closest_marker("xslow")
    ):
        report.outcome = "failed"
        report.longrepr = "This test needs an optional package. Mark it as slow."
    _forbid_skipping_in_ci(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """Fail a module that is skipped in CI, except in the quick tests, which run without the
    optional packages.
    """
    report = yield
    if collector.config.getoption("markexpr") != "not slow and not xslow":
        _forbid_skipping_in_ci(report)
    return report


def _forbid_skipping_in_ci(report: pytest.TestReport | pytest.CollectReport) -> None:
    if os.environ.get("CI") and report.skipped and not hasattr(report, "wasxfail"):
        _, _, reason = report.longrepr
        report.outcome = "failed"
        report.longrepr = f"No test may be skipped while the variable CI is set. {reason}"


def pytest_collection_finish() -> None:
    # The imported frameworks are millions of objects, which every later full collection would scan.
    gc.collect()
    gc.freeze()


def pytest_sessionfinish() -> None:
    # pytest and Python collect garbage several times before the process ends. Once is enough to
    # find unclosed files.
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """In CI, print the time of each test file."""
    if not os.environ.get("CI"):
        return
    durations_s = Counter()
    for report in itertools.chain.from_iterable(terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            durations_s[report.fspath] += report.duration
    terminalreporter.section("time of each file")
    for file, duration_s in durations_s.most_common():
        terminalreporter.line(f"{duration_s:7.1f} s  {file}")


@pytest.fixture(scope="module", autouse=True)
def _bounded_programs() -> None:
    """Many tests compile without starting a simulation, which would otherwise make this check."""
    unload_excess_programs()


@pytest.fixture(autouse=True)
def _shared_programs(request: pytest.FixtureRequest) -> Iterator[None]:
    programs.are_shared = not request.node.nodeid.startswith(WITHOUT_SHARED_PROGRAMS)
    yield
    programs.stop_sharing()


@pytest.fixture
def _listens_to_ctrl_c() -> Iterator[None]:
    """Restore the default SIGINT handler, because a shell starts background jobs
    with SIGINT ignored.
    """
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture(scope="session")
def recorded_dir(request: pytest.FixtureRequest) -> Path:
    """The folder of recorded runs to replay."""
    return recorded_runs_dir(request.config.getoption("--recorded-dir"))


@pytest.fixture
def golden_output(request: pytest.FixtureRequest, file_regression: Any) -> Callable[[Any], None]:
    """A function that compares a nested value with this test's snapshot.

    `make snapshots` updates the snapshots.
    """
    path = outputs.snapshot_path(request.node)

    def compare(value: Any) -> None:
        stored = path.read_text(encoding="utf-8") if path.exists() else ""
        file_regression.check(outputs.snapshot_text(value, stored), encoding="utf-8", fullpath=path)

    return compare
