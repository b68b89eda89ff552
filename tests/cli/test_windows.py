"""The commands work with the encodings of Windows, and with its rule about open files."""

import contextlib
import io
import os
import sys
from pathlib import Path

import filelock
import networkx as nx
import psutil
import pytest

import decentral
from decentral.cli.main import main
from decentral.errors import quoted
from decentral.experiment.spec import load_spec
from tests.helpers.paths import ROOT

SPEC = """name = "tiny"  # χ₁
stop = 6.0
topology = { kind = "ring", n = 3 }
problem = { kind = "quadratic", d = 2 }
algorithm = [{ kind = "gossip", optimizer.learning_rate = 0.1 }]
"""
GRAPH = nx.path_graph(["Łódź", "Köln", "Oslo"])
GRAPH_FILES = {
    "mine.csv": "source,target\nŁódź,Köln\nKöln,Oslo\n",
    "mine.gml": "\n".join(nx.generate_gml(GRAPH)),
    "mine.graphml": "\n".join(nx.generate_graphml(GRAPH)),
    "mine.toml": SPEC,
}


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONIOENCODING", raising=False)


def redirected(command):
    """Return the bytes that a command writes to a file on Windows."""
    with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO(), "cp1252")) as stream:
        assert main(command.split()) == 0
    return stream.buffer.getvalue()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
@pytest.mark.parametrize("name", GRAPH_FILES)
def test_byte_order_marks_and_line_endings_do_not_change_a_file(name, encoding):
    Path(name).write_text(GRAPH_FILES[name], "utf-8")
    expected = redirected(f"topology {name}")
    Path(name).write_text("\ufeff" + GRAPH_FILES[name], encoding, newline="\r\n")
    assert redirected(f"topology {name}") == expected


def test_a_byte_order_mark_does_not_hide_the_first_number_of_a_matrix():
    Path("mixing.csv").write_text("0.75,0.25\n0.25,0.75\n", "utf-8-sig")
    (matrix,) = decentral.topology.Schedule.load("mixing.csv").rounds
    assert matrix.toarray().tolist() == [[0.75, 0.25], [0.25, 0.75]]


def test_a_legacy_encoding_gets_advice():
    Path("mine.toml").write_text("# Köln", "cp1252")
    with pytest.raises(decentral.InvalidInput, match="save it with the encoding UTF-8"):
        load_spec("mine.toml")


def test_a_redirected_spec_equals_the_packaged_one():
    paths = sorted((ROOT / "experiments" / "meta_trainings").glob("*.toml"))
    path = next(path for path in paths if not path.read_bytes().isascii())
    assert redirected(f"list meta_trainings {path.stem}") == path.read_bytes()


def test_characters_outside_a_requested_encoding_are_escaped(monkeypatch):
    monkeypatch.setenv("PYTHONIOENCODING", "cp1252")
    assert rb"Erd\u0151s" in redirected("list topologies")


def test_suggested_commands_have_no_single_quotes(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        words = [quoted(r"runs\demo-001"), quoted(r"C:\My runs")]
    assert words == [r"runs\demo-001", r'"C:\My runs"']


@pytest.mark.slow
def test_no_open_file_is_deleted_or_replaced(monkeypatch):
    def refusing_open_files(function):
        def call(*paths, **options):
            open_paths = {file.path for file in psutil.Process().open_files()}
            if not open_paths.isdisjoint(map(os.path.realpath, paths)):
                assert Path(paths[0]).name == "lock", paths
                raise PermissionError(paths)
            return function(*paths, **options)

        return call

    def release_as_on_windows(lock, release=filelock.FileLock.release, **options):
        was_locked = lock.is_locked
        release(lock, **options)
        if was_locked:
            Path(lock.lock_file).unlink(missing_ok=True)

    monkeypatch.setattr(filelock.FileLock, "release", release_as_on_windows)
    for name in ("unlink", "replace"):
        monkeypatch.setattr(os, name, refusing_open_files(getattr(os, name)))
    Path("tiny.toml").write_text(SPEC, "utf-16")
    redirected("run tiny.toml --out run")
    redirected("resume run --stop 9")
    redirected("sweep tiny.toml --set algorithm.lr=0.1,0.2 --launcher inline --out sweep")
    assert not list(Path().rglob("checkpoint"))
