"""Every example in a docstring runs in a fresh interpreter, where JAX has float64 disabled."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_docstring_examples_run_without_float64(tmp_path, monkeypatch):
    monkeypatch.delenv("JAX_ENABLE_X64", raising=False)
    command = [sys.executable, Path(__file__).with_name("docstring_examples.py")]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
