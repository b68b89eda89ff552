"""The contract of ``make lint`` against import cycles fails on planted ones."""

import os
import subprocess
import sys

import pytest

from tests.helpers.paths import ROOT

CONFIGURATION = """
[tool.importlinter]
root_package = "planted"
contract_types = ["no_import_cycles: tools.import_cycles.NoImportCycles"]
contracts = [{ name = "cycles", type = "no_import_cycles", package = "planted" }]
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "reported"),
    [
        ("import planted.inner.c", None),
        ("def f():\n    import planted.a", "planted.inner.b -> planted.a (line 2)"),
        (
            "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from planted.a import A",
            "planted.inner.b -> planted.a (line 3)",
        ),
        ("from planted.inner import name", "planted.inner.b -> planted.inner (line 1)"),
    ],
)
def test_planted_cycles_are_reported(tmp_path, source, reported):
    (tmp_path / "planted" / "inner").mkdir(parents=True)
    modules = {
        "__init__": "",
        "a": "import planted.inner.b",
        "inner/__init__": "",
        "inner/b": source,
        "inner/c": "",
    }
    for name, text in modules.items():
        (tmp_path / "planted" / f"{name}.py").write_text(text)
    (tmp_path / "pyproject.toml").write_text(CONFIGURATION)
    done = subprocess.run(
        [
            sys.executable,
            "-c",
            "from importlinter.cli import lint_imports_command; lint_imports_command()",
        ],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == int(reported is not None)
    assert reported is None or reported in done.stdout
