"""Fixtures for the tests of live runs."""

from pathlib import Path

import pytest

from decentral.experiment.launchers import launcher_from


@pytest.fixture(scope="module")
def pool():
    """A launcher whose processes have already imported JAX."""
    with launcher_from("spawn", Path()) as (launcher, _):
        yield launcher
