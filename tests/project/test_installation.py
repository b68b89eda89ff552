"""The Makefile chooses pins that fit the version of Python, and recovers from a failure."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.helpers.paths import ROOT

pytestmark = pytest.mark.slow

INTERPRETER = """#!/bin/sh
case "$1 $2" in
    --version*) echo Python 3.{minor} ;;
    -c*) "{python}" -S -c "import sys; sys.version_info = (3, {minor}); $2" ;;
    "-m venv") mkdir -p "$3/bin"; cp "$0" "$3/bin/python"; [ "{failing}" != venv ] ;;
    "-m pip") echo "3.{minor} $*" > installed; [ "{failing}" != pip ] ;;
esac
"""
"""A script that stands for Python 3.minor, and records the arguments of pip."""


@pytest.fixture
def install(tmp_path):
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)

    def make_install(minor, failing="nothing"):
        python = tmp_path / "python"
        python.write_text(INTERPRETER.format(python=sys.executable, minor=minor, failing=failing))
        python.chmod(0o755)
        return subprocess.run(
            ["make", "install", "PYTHON=./python"],
            cwd=tmp_path,
            env={"PATH": os.environ["PATH"]},
            capture_output=True,
            text=True,
        )

    return make_install


@pytest.mark.parametrize(("minor", "is_pinned"), [(11, True), (14, True), (15, False), (20, False)])
def test_pins_apply_only_to_the_versions_that_they_cover(install, tmp_path, minor, is_pinned):
    assert install(minor).returncode == 0
    assert ("constraints.txt" in (tmp_path / "installed").read_text()) == is_pinned


@pytest.mark.parametrize(("minor", "failing"), [(10, "nothing"), (15, "venv"), (15, "pip")])
def test_a_failed_installation_does_not_spoil_the_next(install, tmp_path, minor, failing):
    assert install(minor, failing).returncode != 0
    assert install(13).returncode == 0
    arguments = (tmp_path / "installed").read_text()
    assert arguments.startswith("3.13")
    assert "constraints.txt" in arguments


def test_a_working_environment_is_kept_when_another_python_is_named(install, tmp_path):
    assert install(12).returncode == 0
    refused = install(13)
    assert refused.returncode != 0
    assert "already has Python 3.12" in refused.stderr
    assert (tmp_path / ".venv" / ".installed-test").exists()


def test_a_folder_of_the_user_survives_a_failure(install, tmp_path):
    mine = tmp_path / ".venv" / "mine"
    mine.mkdir(parents=True)
    for _ in range(2):
        assert install(12, "pip").returncode != 0
    assert mine.exists()
