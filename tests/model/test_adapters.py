"""The frameworks are optional."""

import subprocess
import sys

import pytest

from decentral import Problem
from decentral.errors import MissingExtra
from tests.helpers.paths import ROOT


@pytest.mark.parametrize("framework", ["torch", "flax", "equinox"])
def test_a_missing_framework_names_its_extra(framework, monkeypatch):
    monkeypatch.setitem(sys.modules, framework, None)
    with pytest.raises(MissingExtra) as caught:
        getattr(Problem, f"from_{framework}")(object(), [])
    assert caught.value.extra == framework


@pytest.mark.slow
def test_no_framework_is_imported_before_its_adapter_is_called():
    code = (
        "import sys, decentral; decentral.Problem.from_torch, decentral.simulate;"
        "sys.exit(sorted({'torch', 'flax', 'equinox', 'transformers'} & set(sys.modules)) or None)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)
