"""Fixtures for the tests of live runs."""

from pathlib import Path

import pytest

from decentral.runner.launchers import launcher_from


@pytest.fixture(scope="module")
def pool():
    """Processes that have imported JAX already."""
    with launcher_from("spawn", Path()) as (launcher, _):
        yield launcher
