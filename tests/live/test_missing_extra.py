"""Without the extra ``live``, its names can be imported, and using them raises ``MissingExtra``."""

import subprocess
import sys

import pytest

import decentral
from decentral.cli.main import main
from decentral.errors import MissingExtra
from decentral.live import live, verify


@pytest.mark.parametrize("module", ["zmq", "flatbuffers"])
def test_live_and_verify_ask_for_the_extra(module, monkeypatch, tmp_path):
    problem, graph = decentral.problem.quadratic(n=2, d=2), decentral.topology.named("path", n=2)
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(MissingExtra):
        live(problem, graph, decentral.Gossip(), stop=1.0)
    with pytest.raises(MissingExtra):
        verify(tmp_path)
    assert main(["live", "live", "--smoke", "--out", str(tmp_path / "run")]) == 2
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_all_public_names_can_be_imported_without_the_extra():
    code = "import sys; sys.modules.update(zmq=None, flatbuffers=None); from decentral import *"
    code += "; from decentral.live import *"
    subprocess.run([sys.executable, "-c", code], check=True)
