"""Untrusted files are read as data or rejected with one message, and cannot damage the
user's own files.
"""

import copy
import io
import json
import os
import random
import shutil
import tomllib
import zipfile

import numpy as np
import pytest
import tomli_w

from decentral._internal import files
from decentral._internal.config.overrides import read_tables
from decentral.cli.main import main
from decentral.cluster import read_cluster, read_outages
from decentral.cluster.compute import RecordedTimes
from decentral.data.builtin import libsvm
from decentral.errors import InvalidInput, RunFailed
from decentral.experiment.spec import load_spec
from decentral.formatting.tables import comparison_table
from decentral.optimizer.meta_parameters import load_meta_parameters
from decentral.protocol import Recorded
from decentral.storage import folder as folders
from decentral.trace.import_trace import import_trace
from decentral.trace.trace import Trace
from tests.helpers.errors import raises_invalid
from tests.helpers.run_folders import make_run

ORDERS = "\x1b]0;title\x07"
TINY = {
    "name": "tiny",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 3, "dtype": "float32"},
    "stop": {"kind": "time", "time_s": 5.0},
    "record": {"count": 2},
    "algorithm": [{"kind": "gossip", "optimizer": {"learning_rate": 0.1}}],
}

# -- reading ---------------------------------------------------------------------------------------

READERS = {
    "times.csv": lambda path: RecordedTimes(path),
    "times.npy": lambda path: RecordedTimes(path),
    "times.npz": lambda path: RecordedTimes(path),
    "events.csv": import_trace,
    "events.npz": lambda path: Recorded(path).trace,
    "trace.npz": Trace.load,
    "samples.svm": lambda path: libsvm(path=path),
    "network.toml": read_cluster,
    "rtt.csv": lambda path: read_cluster({"links": {"latency_s": path}}),
    "outages.csv": lambda path: read_outages(path, 2, "s"),
    "outages.json": lambda path: read_outages(path, 2, "s"),
    "spec.toml": read_tables,
    "meta.npz": load_meta_parameters,
}


@pytest.mark.parametrize("name", READERS)
def test_only_local_regular_files_are_read(name, tmp_path, monkeypatch):
    """URLs are not fetched, and named pipes do not block the reader."""
    monkeypatch.setattr("urllib.request.urlopen", None)
    os.mkfifo(tmp_path / name)
    for path in (
        f"http://127.0.0.1:9/{name}",
        str(tmp_path / name),
        str(tmp_path / "x" / name),
        "a" * 300 + name,
    ):
        with pytest.raises(InvalidInput):
            READERS[name](path)


def npz_of(path, header: bytes, data: bytes = b""):
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(
            "time_s.npy", b"\x93NUMPY\x01\x00" + len(header).to_bytes(2, "little") + header + data
        )


def test_what_a_file_declares_is_held_against_its_size(tmp_path):
    """A few bytes can declare ten trillion values, and one line can name a worker or feature
    with an index of two billion.
    """
    path = tmp_path / "x.npz"
    npz_of(path, b"{'descr': '<f8', 'fortran_order': False, 'shape': (10000000000000,)}\n")
    with raises_invalid("trace file", "(10000000000000,)", 0):
        Trace.load(path)
    (tmp_path / "x.csv").write_text("time_s,op,worker\n0,gradient,2147483646")
    with raises_invalid("worker", 0):
        import_trace(tmp_path / "x.csv")
    (tmp_path / "x.svm").write_text("1 2147483646:1\n2 1:1\n")
    with raises_invalid("problem.path", "2,147,483,646"):
        libsvm(path=str(tmp_path / "x.svm"))


def test_files_that_expand_too_much(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "EXPANDED_BYTES", 1000)
    np.savez_compressed(tmp_path / "x.npz", np.zeros(10**6))
    with raises_invalid("x", 100):
        files.read_arrays(tmp_path / "x.npz", "x", "an npz")
    for depth in (100, 900):
        (tmp_path / "deep.toml").write_text(f"a = {'[' * depth}{']' * depth}")
        with raises_invalid("SPEC", "deep.toml"):
            read_tables(tmp_path / "deep.toml")


# -- writing ---------------------------------------------------------------------------------------


def test_nothing_is_written_through_a_link(tmp_path):
    mine, run = tmp_path / "mine", make_run(tmp_path / "run", status="interrupted")
    mine.mkdir()
    (mine / "lock").write_text("precious")
    (run / "report.html").symlink_to(mine / "lock")
    assert main(["report", str(run)]) == 0
    assert not (run / "report.html").is_symlink()
    assert "<html" in (run / "report.html").read_text()
    (run / "checkpoint").symlink_to(mine)
    with raises_invalid("DIR", "run/checkpoint"), folders.exclusive(run):
        pass
    (run / "checkpoint").unlink()
    (run / "checkpoint").mkdir()
    (run / "checkpoint" / "lock").symlink_to(mine / "lock")
    with raises_invalid("DIR", "checkpoint/lock"), folders.exclusive(run):
        pass
    assert [path.name for path in mine.iterdir()] == ["lock"]
    assert (mine / "lock").read_text() == "precious"


def test_a_list_of_claims_reaches_nothing_outside_its_folder(tmp_path):
    outside = tmp_path / "outside" / "precious.txt"
    outside.parent.mkdir()
    outside.write_text("x")
    run = make_run(tmp_path / "run")
    (run / "link").symlink_to(outside.parent)
    (run / folders.CLAIMS).write_text(
        f"../outside/precious.txt\n{outside}\nlink/*\nmanifest.json\n"
    )
    folders.create(run, "next", {"status": "running"}, overwrite=True)
    assert outside.exists()


def test_a_run_that_finished_meanwhile_stays(tmp_path, monkeypatch):
    """Two runs start at the same moment.

    Without --overwrite, the second must not delete the results of the first.
    """
    alone = folders.exclusive

    def late(folder):
        monkeypatch.undo()
        folders.create(folder, "first", {"status": "finished"})
        shutil.rmtree(folder / "checkpoint")
        return alone(folder)

    monkeypatch.setattr(folders, "exclusive", late)
    with raises_invalid("--out", "--overwrite"):
        folders.create(tmp_path / "run", "second", {"status": "running"})
    assert json.loads((tmp_path / "run" / "manifest.json").read_text()) == {"status": "finished"}


@pytest.mark.slow
def test_places_that_cannot_be_written(tmp_path, capsys):
    run = make_run(tmp_path / "run")
    long = str(tmp_path / ("a" * 300))
    for command in (
        ["trace", str(run), "--perfetto", str(tmp_path)],
        ["trace", str(run), "--perfetto", long],
        ["trace", str(run), "--gantt", f"{long}.png"],
        *([name, long] for name in ("report", "trace", "compare", "resume", "topology", "run")),
        ["run", "quickstart", "--out", long],
    ):
        assert main(command) == 2, command
        assert "Traceback" not in capsys.readouterr().err


# -- escaping of output ----------------------------------------------------------------------------


def test_untrusted_text_is_escaped():
    rows = {
        "=1+1": {"kind": "@x", "loss": -1.5, "paired": "-"},
        f"a\n\\input{{x}}{ORDERS}": {"kind": "-2+3"},
    }
    assert comparison_table(rows, "csv").splitlines()[1] == "'=1+1,'@x,-1.5,-"
    assert ",'-2+3," in comparison_table(rows, "csv")
    for form in ("text", "latex", "html"):
        table = comparison_table(rows, form)
        assert ORDERS not in table
        assert "\n\\input" not in table
    assert r"\input" not in comparison_table(rows, "latex")
    # After the line break that ends a row, LaTeX would read a bracket as an optional argument.
    assert "\n{[}3cm]" in comparison_table({"a": {}, "[3cm]": {}}, "latex")


def test_terminal_control_characters_are_escaped(tmp_path, capsys):
    run = make_run(tmp_path / "run")
    manifest = json.loads((run / "manifest.json").read_text()) | {
        "device": {"kind": f"cpu\n\\input{{x}}{ORDERS}"}
    }
    folders.write_json(run / "manifest.json", manifest)
    assert main(["compare", str(run), "--hours", "--format", "latex"]) == 0
    output = capsys.readouterr().out
    assert output.splitlines()[-1].startswith("% compute: ")
    assert output.splitlines()[-1].endswith(r"hours on cpu\n\input{x}\x1b]0;title\x07")
    (tmp_path / "s.toml").write_text(f'{json.dumps(ORDERS)} = 1\nname = "x"\n')
    assert main(["run", str(tmp_path / "s.toml")]) == 2
    assert r"- \x1b]0;title\x07:" in capsys.readouterr().err
    with raises_invalid("\x1b]0;title\x07"):
        load_spec(tmp_path / "s.toml")


# -- damage ----------------------------------------------------------------------------------------

VALUES = [
    None,
    1e308,
    -1,
    0,
    10**30,
    "x",
    ORDERS,
    "",
    [],
    {},
    True,
    [None],
    [[1, 2], [3]],
    {"a": None},
    1e-300,
]


def places(tree, at=()):
    """Yield the path of every element of a nested structure."""
    items = (
        tree.items()
        if isinstance(tree, dict)
        else enumerate(tree)
        if isinstance(tree, list)
        else ()
    )
    for key, value in items:
        yield (*at, key)
        yield from places(value, (*at, key))


def changed(tree, rng, values=VALUES):
    """Return a copy in which one random value is deleted or replaced."""
    tree = copy.deepcopy(tree)
    *way, last = rng.choice(list(places(tree)))
    inner = tree
    for key in way:
        inner = inner[key]
    if rng.random() < 0.25:
        del inner[last]
    else:
        inner[last] = rng.choice(values)
    return tree


def changed_arrays(arrays, rng):
    name = rng.choice(list(arrays))
    array, way = arrays[name], rng.randrange(7)
    if name == "header":
        return arrays | {name: np.array(json.dumps(changed(json.loads(str(array)), rng)))}
    if way == 0:
        return {key: value for key, value in arrays.items() if key != name}
    if way > 4 and array.size:
        array = array.copy()
        array.flat[rng.randrange(array.size)] = rng.choice([0, 1, 7, 255])
    others = [array[: len(array) // 2], array[None], np.array(3), array.astype("U5"), array, array]
    return arrays | {name: others[way - 1]}


def damage(path, rng):
    """Corrupt a file slightly, by changing its bits, its length, or one of its values."""
    data, way = path.read_bytes(), rng.random()
    if way < 0.1 or path.suffix == ".txt":
        data = data[: rng.randrange(len(data))]
    elif way < 0.2:
        at = rng.randrange(len(data))
        data = data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
    elif path.suffix == ".json":
        data = json.dumps(changed(json.loads(data), rng)).encode()
    elif path.suffix == ".toml":
        data = tomli_w.dumps(
            changed(tomllib.loads(data.decode()), rng, ["x", ORDERS, -1, [], {}, 1e308])
        ).encode()
    else:
        with np.load(io.BytesIO(data)) as file:
            arrays = changed_arrays(dict(file), rng)
        buffer = io.BytesIO()
        np.savez(buffer, **arrays)
        data = buffer.getvalue()
    path.write_bytes(data)


@pytest.fixture
def folder_of(tmp_path, monkeypatch):
    """The folders of a finished run and of a resumable one, created without computing anything."""

    def begun(*arguments, **options):
        raise RunFailed("It would run.")

    monkeypatch.setattr("decentral.experiment.study.execute._Runner.results", begun)
    (tmp_path / "tiny.toml").write_text(tomli_w.dumps(TINY))
    assert main(["run", str(tmp_path / "tiny.toml"), "--out", str(tmp_path / "begun")]) == 1
    return {"finished": make_run(tmp_path / "finished", seeds=2), "begun": tmp_path / "begun"}


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # The test itself inserts NaN and infinity.
@pytest.mark.filterwarnings("default:.* has not finished")  # The status may be what is damaged.
@pytest.mark.parametrize(("which", "times"), [("finished", 200), ("begun", 60)])
def test_damaged_folders_are_reported_in_one_message(which, times, folder_of, tmp_path, capsys):
    """After a small corruption, every command either reads the folder or rejects it."""
    run, events, statuses = tmp_path / "run", tmp_path / "events.json", set()
    for seed in range(times):
        rng = random.Random(seed)
        shutil.rmtree(run, ignore_errors=True)
        shutil.copytree(folder_of[which], run)
        damage(rng.choice([path for path in sorted(run.iterdir()) if path.is_file()]), rng)
        form = rng.choice(["text", "latex", "csv", "json"])
        looks = (
            ["trace"],
            ["trace", "--perfetto", str(events)],
            ["report"],
            ["compare", "--hours", "--format", form],
        )
        for name, *options in looks if which == "finished" else [["report"], ["resume"]]:
            capsys.readouterr()
            status = main([name, str(run), *options])  # a traceback fails here
            statuses.add(status)
            output = capsys.readouterr()
            assert "\x1b" not in output.out + output.err, (seed, name)
            assert status in (0, 2) or "It would run." in output.err, (seed, name)
            assert status != 2 or output.err.count("decentral: ") > output.err.count(
                "decentral: warning: "
            ), (
                seed,
                name,
            )
    assert {0, 2} <= statuses
