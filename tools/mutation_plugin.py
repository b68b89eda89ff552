"""The pytest plugin through which ``tools/mutation.py`` selects tests and learns their outcomes."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import coverage
import pytest

_SELECTION = os.environ.get("MUTATION_SELECTION")
_REPORTS = os.environ["MUTATION_REPORTS"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keep only the selected tests, in the order of the selection."""
    if _SELECTION:
        by_id = {item.nodeid: item for item in items}
        items[:] = [
            by_id[test] for test in json.loads(Path(_SELECTION).read_text()) if test in by_id
        ]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Credit the following lines to this test, also in the processes that it starts."""
    if measurement := coverage.Coverage.current():
        if sys.gettrace() is None:  # A test that enters a debugger removes the trace function.
            measurement.stop()
            measurement.start()
        measurement.switch_context(item.nodeid)
        os.environ["MUTATION_TEST"] = item.nodeid


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Append the outcome and the duration of one phase of a test to the reports."""
    if "PYTEST_XDIST_WORKER" not in os.environ:  # Workers send their reports to the controller.
        with open(_REPORTS, "a") as file:
            file.write(json.dumps([report.nodeid, report.outcome, report.duration]) + "\n")
