"""Run folders: their contents, their reproducibility, and what is kept when a run is
interrupted or fails.
"""

from __future__ import annotations

import contextlib
import errno
import json
import pickle
import shutil
import signal
import subprocess
import sys
import threading
import time
import tomllib
from pathlib import Path

import jax
import numpy as np
import pytest
import tomli_w
from matplotlib.figure import Figure

import decentral
from decentral.errors import (
    DivergenceWarning,
    Interrupted,
    InvalidInput,
    InvalidInputs,
    MissingExtra,
    RunFailed,
)
from decentral.experiment.checkpoints import Checkpoints
from decentral.experiment.output import manifest_events
from decentral.experiment.resume import resume
from decentral.experiment.run import run
from decentral.experiment.spec import load_spec
from decentral.experiment.study.call import runnable_setups
from decentral.experiment.study.identity.input_files import input_hashes
from decentral.simulation.simulation import Simulation
from decentral.storage import folder as folders
from decentral.testing import AlgorithmCheckFailed
from decentral.trace.trace import Trace
from tests.helpers.errors import raises_invalid, raises_with

RECORDS = 9
GOSSIP = {"kind": "gossip", "optimizer": {"learning_rate": 0.1}}


def tables(**changes) -> dict:
    """Return a spec with two algorithms on one trace and two seeds, each with its own data.

    ``changes`` replace whole tables.
    """
    base = {
        "name": "tiny",
        "seed": 3,
        "seeds": 2,
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "d": 3, "noise": 0.1, "heterogeneity": 1.0},
        "stop": {"kind": "time", "time_s": 16.0},
        "record": {"count": RECORDS - 1},
        "algorithm": [
            {"kind": "gossip", "optimizer": {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.5}},
            {"kind": "a2cid2"},
        ],
    }
    return base | changes


@pytest.fixture(scope="module", autouse=True)
def _quick_plots():
    """Skip the figures, which take as long as a small run.

    Only the test that inspects one draws it.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("decentral.Comparison.plot", lambda results, title: Figure())
        yield


def contents(folder: Path) -> dict[str, bytes]:
    """Return the contents of every file below a folder, except the lock file."""
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != "lock")
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in files}


def manifest_of(folder: Path) -> dict:
    return json.loads((folder / "manifest.json").read_text())


def same_metrics(one: Path, other: Path) -> bool:
    return (one / "metrics.npz").read_bytes() == (other / "metrics.npz").read_bytes()


@pytest.fixture(scope="module")
def whole(tmp_path_factory) -> Path:
    """The folder of an uninterrupted run, with which resumed runs are compared."""
    return run(tables(), out=tmp_path_factory.mktemp("whole") / "run").folder


# -- the folder ------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def three(tmp_path_factory) -> Path:
    """The folder of a run with three algorithms on two traces and one data set."""
    source = tables(
        problem={"kind": "quadratic", "d": 3, "noise": 0.1, "heterogeneity": 1.0, "seed": 0},
        algorithm=[{"kind": "gossip", "name": "plain"}, {"kind": "a2cid2"}, {"kind": "dadao"}],
    )
    return run(
        source, out=tmp_path_factory.mktemp("three") / "run", command_line=["decentral", "run"]
    ).folder


@pytest.mark.slow
def test_metrics_and_manifest(three):
    assert set(contents(three)) == {
        "spec.toml",
        "manifest.json",
        "metrics.npz",
        "summary.json",
        "trace_plain.npz",
        "trace_dadao.npz",
        folders.CLAIMS,
        "overview.png",
        "links.npz",
        *(
            file.format(name)
            for file in ("model_{}.safetensors", "final_{}.npz")
            for name in ("plain", "a2cid2", "dadao")
        ),
    }
    with np.load(three / "metrics.npz", allow_pickle=False) as file:
        metrics = dict(file)
    names = {
        "time_s",
        "gradients",
        "exchanges",
        "samples",
        "messages",
        "bytes",
        "loss",
        "suboptimality",
    }
    names |= {"consensus_distance", "distance_to_optimum", "loss_workers", "loss_worst"}
    assert {
        f"{algorithm}/{name}" for algorithm in ("plain", "a2cid2", "dadao") for name in names
    } <= set(metrics)
    for key, values in metrics.items():
        assert (values.shape, values.dtype) == ((2, RECORDS), np.float64), key
        assert np.isfinite(values).all()
    np.testing.assert_array_equal(
        metrics["plain/time_s"], np.tile(np.linspace(0, 16, RECORDS), (2, 1))
    )
    np.testing.assert_array_equal(metrics["plain/messages"], 2 * metrics["plain/exchanges"])

    manifest = manifest_of(three)
    assert (manifest["status"], manifest["error"], manifest["name"]) == ("finished", None, "tiny")
    assert (manifest["seeds"], manifest["command_line"]) == ([3, 4], ["decentral", "run"])
    assert manifest["start"] <= manifest["end"]
    assert manifest["versions"]["jax"] == jax.__version__
    assert {"python", "decentral", "jaxlib", "optax", "numba"} <= set(manifest["versions"])
    assert set(manifest["commit"]) == {"hash", "modified"}
    assert manifest["device"]["platform"] == "cpu"
    assert manifest["flags"]["x64"] is True
    assert manifest["trace"] == {"plain": "plain", "a2cid2": "plain", "dadao": "dadao"}
    assert manifest["paired"] == "random_streams"
    assert set(manifest["wall_s"]["dadao"]) == {"timeline", "plan", "compile", "run", "record"}
    for name, expected in manifest["trace_hash"].items():
        trace = Trace.load(three / f"trace_{name}.npz")
        assert [trace.of_seed(k).hash for k in range(2)] == expected
        assert [seed_run.seed for seed_run in trace.seed_runs] == [3, 4]


@pytest.mark.slow
def test_summary(three):
    summary = json.loads((three / "summary.json").read_text())
    with np.load(three / "metrics.npz") as metrics:
        for name, entry in summary["algorithms"].items():
            last, final = metrics[f"{name}/loss"][:, -1], entry["final"]["loss"]
            assert final["mean"] == pytest.approx(last.mean())
            # Student's t with one degree of freedom: 12.706 standard errors
            assert final["half_width"] == pytest.approx(
                12.7062 * last.std(ddof=1) / np.sqrt(2), rel=1e-4
            )
            trace = Trace.load(three / f"trace_{entry['trace']}.npz")
            assert (entry["counts"], entry["events"]) == (trace.counts, len(trace))
            assert entry["realized_per_worker_and_s"] == trace.realized_rates()
            assert "to_target" not in entry
    assert summary["algorithms"]["a2cid2"]["hyper_parameters"]["alpha"] == 0.5
    dadao = summary["algorithms"]["dadao"]
    assert dadao["chi_1"][0] * dadao["chi_2"][0] == pytest.approx(0.5)


@pytest.mark.slow
def test_the_spec_is_resolved_and_runs_again_to_the_same_bytes(three, tmp_path):
    spec = tomllib.loads((three / "spec.toml").read_text())
    plain, acid, dadao = spec["algorithm"]
    assert plain["optimizer"]["learning_rate"] > 0
    # ring of 4: chi_1 = 1, chi_2 = 3/4
    assert acid["eta"] == pytest.approx(0.5 / np.sqrt(1 * 0.75))
    assert acid["alpha_tilde"] == pytest.approx(0.5 * np.sqrt(1 / 0.75))
    assert dadao["delta_tilde"] == 1.0
    again = run(three / "spec.toml", out=tmp_path / "again").folder
    assert same_metrics(again, three)
    assert (again / "summary.json").read_bytes() == (three / "summary.json").read_bytes()
    assert tomllib.loads((again / "spec.toml").read_text()) == spec


@pytest.mark.xslow
def test_targets(tmp_path):
    source = tables(
        problem={"kind": "breast_cancer", "seed": 0},
        record={"count": 4, "target_metric": "validation_accuracy", "target": 0.9},
    )
    for name, result in run(source, out=tmp_path / "accuracy").results.items():
        target = result.info["to_target"]  # reached from below
        assert target["target"] == 0.9 > result.metrics["validation_accuracy"][:, 0].max(), name
        assert target["time_s"]["reached"] == 2
        assert 0 < target["time_s"]["mean"] <= 16
        assert {"samples", "updates", "gradients", "exchanges", "bytes"} <= set(target)
    # With Adam, gradients cannot be scaled by the workers' weights. A mean of all gradients needs
    # no such scaling, whatever the target.
    mean = tables(
        problem={"kind": "digits", "weights": "samples"},
        protocol={"kind": "all_reduce"},
        algorithm=[{"kind": "sgd", "optimizer": {"kind": "adam", "learning_rate": 0.01}}],
        record={"count": 3, "target_metric": "loss", "target": 2.0},
        stop={"kind": "time", "time_s": 3.0},
        seeds=1,
    )
    assert run(mean, out=tmp_path / "mean")["sgd"].info["to_target"]["target"] == 2


@pytest.mark.slow
def test_a_trace_is_shared_where_the_clocks_agree():
    dadao, acid = {"kind": "dadao"}, {"kind": "a2cid2"}
    for algorithms, changes, paired, traces in (
        (
            [dadao, GOSSIP, acid],
            {},
            "random_streams",
            {"dadao": "dadao", "gossip": "gossip", "a2cid2": "gossip"},
        ),
        (
            [GOSSIP, dadao],
            {"protocol": {"exchanges_per_time_unit": 50}},
            "trace",
            {"gossip": "gossip", "dadao": "gossip"},
        ),
        ([GOSSIP], {}, None, {"gossip": "gossip"}),
    ):
        pairing = manifest_events(
            runnable_setups(load_spec(tables(algorithm=algorithms, **changes)).experiment())
        )
        assert (pairing["paired"], pairing["trace"]) == (paired, traces)
        assert set(pairing["trace_hash"]) == set(traces.values())


# -- interruptions ---------------------------------------------------------------------------------

DRIVER = """
import os, signal, sys
import jax
jax.config.update("jax_enable_x64", True)
from decentral.storage import folder
from decentral.experiment.run import run

replace, number = os.replace, 0
def fatal(source, target):
    "Dies while the second checkpoint of a2cid2 has another name still."
    global number
    number += str(target).endswith("checkpoint/a2cid2.npz")
    if number == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    replace(source, target)
folder.os.replace = fatal
run(sys.argv[1], out=sys.argv[2], checkpoint_every_s=0)
"""


@pytest.mark.xslow
def test_killed_and_resumed(whole, tmp_path):
    """The process gets SIGKILL while it writes a checkpoint of the second algorithm."""
    (tmp_path / "tiny.toml").write_text(tomli_w.dumps(tables()))
    folder = tmp_path / "run"
    command = [sys.executable, "-c", DRIVER, str(tmp_path / "tiny.toml"), str(folder)]
    dead = subprocess.run(command, capture_output=True, text=True)
    assert dead.returncode == -signal.SIGKILL, dead.stderr
    left = set(contents(folder))
    assert {"checkpoint/gossip.npz", "checkpoint/a2cid2.npz", "metrics.npz", "spec.toml"} <= left
    assert any(name.endswith(".tmp") for name in left)
    assert manifest_of(folder)["status"] == "running"

    resume(folder)
    assert same_metrics(folder, whole)
    assert (folder / "summary.json").read_bytes() == (whole / "summary.json").read_bytes()
    assert set(contents(folder)) == set(contents(whole))
    assert manifest_of(folder)["status"] == "finished"
    assert len(manifest_of(folder)["resumed"]) == 1
    before = contents(folder)
    resume(folder)
    assert contents(folder) == before
    with raises_invalid("DIR", "manifest.json"):
        resume(tmp_path)


class Killed(BaseException):
    """An exception that no handler catches, like SIGKILL, but that lets this process continue."""


def stop_at(monkeypatch, step: int, error: BaseException, algorithm: str = "gossip") -> None:
    """Raise ``error`` once in the given step of an algorithm, after the old state is donated and
    before a new one exists.
    """
    real, raised = Simulation.step, []

    def limited(self):
        if self.name == algorithm and self.next_piece == step and not raised:
            raised.append(True)
            jax.tree.map(lambda leaf: leaf.delete(), self.executor.banks)
            raise error
        real(self)

    monkeypatch.setattr(Simulation, "step", limited)


def cut_off(folder: Path, step: int = 4, **changes) -> Path:
    """Return the folder of a run in this process that was killed at a step of gossip."""
    with pytest.MonkeyPatch.context() as patch:
        stop_at(patch, step, Killed())
        with contextlib.suppress(Killed):
            run(tables(**changes), out=folder, checkpoint_every_s=0)
    assert manifest_of(folder)["status"] == "running"
    return folder


@pytest.mark.slow
def test_killed_before_the_first_checkpoint(whole, tmp_path):
    folder = cut_off(tmp_path / "run", step=0)
    assert not list((folder / "checkpoint").glob("*.npz"))
    (folder / "trace_gossip.npz").unlink()
    (folder / "spec.toml").unlink()
    resume(folder)
    assert same_metrics(folder, whole)
    assert (folder / "trace_gossip.npz").exists()


@pytest.mark.xslow
def test_killed_twice(whole, tmp_path, monkeypatch):
    folder = cut_off(tmp_path / "run", step=2)
    with np.load(folder / "checkpoint" / "gossip.npz") as file:
        compiled_s = float(file["wall_compile"])
    with monkeypatch.context() as patch:
        stop_at(patch, 6, Killed())
        with pytest.raises(Killed):
            resume(folder, checkpoint_every_s=0)
    first = manifest_of(folder)["start"]
    resume(folder)
    assert same_metrics(folder, whole)
    manifest = manifest_of(folder)
    assert manifest["start"] == first
    assert [set(again) for again in manifest["resumed"]] == 2 * [
        {"start", "versions", "commit", "package_hash"}
    ]
    # The time is summed over all attempts.
    assert manifest["wall_s"]["gossip"]["compile"] > compiled_s > 0


@pytest.fixture(scope="module")
def cut(tmp_path_factory) -> Path:
    """The folder of a killed run, which tests copy."""
    return cut_off(tmp_path_factory.mktemp("cut") / "run", algorithm=[GOSSIP])


def flip(path: Path) -> None:
    """Flip one bit of the stored state."""
    content = bytearray(path.read_bytes())
    with np.load(path) as file:
        content[content.index(file["state_worker/x"].tobytes()) + 3] ^= 1
    path.write_bytes(bytes(content))


def another(path: Path, **arrays) -> None:
    with np.load(path) as file:
        folders.write_arrays(path, dict(file) | arrays)


DAMAGE = {
    "cut": lambda path: path.write_bytes(path.read_bytes()[:-200]),
    "flipped": flip,
    "text": lambda path: path.write_text("hello"),
    "other arrays": lambda path: folders.write_arrays(path, {"a": np.zeros(3)}),
    "other shape": lambda path: another(path, **{"state_worker/x": np.zeros((3, 3))}),
    "other type": lambda path: another(path, **{"state_worker/x": np.zeros((8, 3), "f4")}),
    "other plan": lambda path: another(path, pieces=np.zeros((3, 3), int)),
    "late position": lambda path: another(path, position=np.array(10**9)),
    "negative position": lambda path: another(path, position=np.array(-1)),
    "early position": lambda path: another(path, position=np.array(0)),
    "other events": lambda path: another(path, events=np.array("0")),
    "other seeds": lambda path: another(path, bad=np.zeros(5, bool)),
    "other metrics": lambda path: another(path, metric_loss=np.zeros((1, 9))),
}


@pytest.mark.xslow
def test_a_damaged_checkpoint_is_reported_and_the_advice_works(cut, tmp_path):
    folder = Path(shutil.copytree(cut, tmp_path / "run"))
    checkpoint = folder / "checkpoint" / "gossip.npz"
    good = checkpoint.read_bytes()
    for damage in DAMAGE.values():
        checkpoint.write_bytes(good)
        damage(checkpoint)
        before = contents(folder)
        with raises_invalid("checkpoint", "decentral resume", got=str(checkpoint)):
            resume(folder)
        assert contents(folder) | {"manifest.json": b""} == before | {"manifest.json": b""}
    checkpoint.unlink()
    assert resume(folder).results["gossip"].metrics["loss"].shape == (2, RECORDS)


@pytest.mark.slow
def test_what_would_change_the_results_is_rejected(cut, tmp_path):
    folder = Path(shutil.copytree(cut, tmp_path / "run"))
    manifest, spec = manifest_of(folder), (folder / "spec.toml").read_text()

    def assert_rejected(rejected: raises_invalid, text: str = spec, **changes) -> None:
        (folder / "spec.toml").write_text(text)
        folders.write_json(folder / "manifest.json", manifest | changes)
        before = contents(folder)
        with rejected:
            resume(folder)
        assert contents(folder) == before

    assert_rejected(raises_invalid("spec.toml"), spec.replace("rate = 0.1", "rate = 0.2"))
    assert_rejected(
        raises_invalid("jax_enable_x64", "JAX_ENABLE_X64=0", got=True), flags={"x64": False}
    )
    for content in ("{", "[]", ""):
        (folder / "manifest.json").write_text(content)
        with raises_invalid("manifest"):
            resume(folder)


@pytest.mark.slow
def test_one_process_at_a_time(cut, tmp_path):
    folder = Path(shutil.copytree(cut, tmp_path / "run"))
    before = contents(folder)
    with folders.exclusive(folder):
        for attempt in (lambda: resume(folder), lambda: run(tables(), out=folder, overwrite=True)):
            with raises_invalid("DIR", got=str(folder)):
                attempt()
    assert contents(folder) == before


def test_checkpoints_take_a_tenth_of_the_time(tmp_path, monkeypatch):
    """Writing a state may take longer than the seconds between two checkpoints."""
    clock, written = [0.0], []

    class Slow:
        name, done, wall_s = "slow", False, {}

        def snapshot(self):
            return {}

    def write(path, arrays):
        written.append(clock[0])
        clock[0] += 3.0

    monkeypatch.setattr("time.perf_counter", lambda: clock[0])
    monkeypatch.setattr(folders, "write_arrays", write)
    (tmp_path / "checkpoint").mkdir()
    checkpoints = Checkpoints(tmp_path, "a run", 10.0)
    while clock[0] < 100:
        clock[0] += 1.0
        checkpoints.after_step(Slow())
    assert written == [10.0, 43.0, 76.0]
    Slow.done = True
    checkpoints.after_step(Slow())
    assert len(written) == 4  # The final state is always saved.


# -- failures --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_run_continues_past_a_divergence_and_can_be_extended(tmp_path):
    wild = [GOSSIP | {"optimizer": {"learning_rate": 1e30}}, {"kind": "a2cid2"}]
    with pytest.warns(DivergenceWarning, match="gossip.*NaN"):
        run(tables(algorithm=wild, stop=100.0), out=tmp_path)
    assert [result.info.get("nonfinite") for result in decentral.load(tmp_path)] == [True, None]
    with pytest.warns(DivergenceWarning, match="gossip.*NaN"):
        longer = resume(tmp_path, stop=150.0, plot=False)
    assert np.isfinite(longer["a2cid2"].metrics["loss"]).all()


@pytest.mark.slow
def test_a_loss_that_overflows_before_the_state_does():
    """In float32, values of 1e20 are finite but their squares are not."""
    problem = decentral.problem.quadratic(n=4, d=3, dtype="float32")
    with raises_with(decentral.Diverged, "loss") as caught:
        decentral.simulate(problem, "ring", decentral.Gossip(1e3), stop=12.0, record={"count": 24})
    error = caught.value
    assert error.result.metrics["loss"].shape[1] > 3
    assert all(np.isfinite(values).all() for values in error.result.metrics.values())
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), copy.worker) == (decentral.Diverged, str(error), error.worker)
    np.testing.assert_equal(copy.result.metrics, error.result.metrics)


@pytest.mark.slow
def test_interrupted(whole, tmp_path, monkeypatch):
    folder = tmp_path / "run"
    with monkeypatch.context() as patch:
        stop_at(patch, 4, KeyboardInterrupt(), algorithm="a2cid2")
        with (
            raises_with(Interrupted, f"decentral resume {folder}"),
            # A loop that tolerates failed runs must not swallow Ctrl-C.
            contextlib.suppress(Exception),
        ):
            run(tables(), out=folder)
    assert manifest_of(folder)["status"] == "interrupted"
    recorded = (folder / "metrics.npz").read_bytes()
    with np.load(folder / "metrics.npz") as partial, np.load(whole / "metrics.npz") as full:
        np.testing.assert_array_equal(partial["gossip/loss"], full["gossip/loss"])
        np.testing.assert_array_equal(partial["a2cid2/loss"], full["a2cid2/loss"][:, :4])
    # The results of one attempt are kept, even if the next attempt stops earlier.
    with monkeypatch.context() as patch:
        patch.setattr(
            Simulation, "warm_up", lambda self: (_ for _ in ()).throw(KeyboardInterrupt())
        )
        with pytest.raises(Interrupted):
            resume(folder)
    assert (folder / "metrics.npz").read_bytes() == recorded
    resume(folder)
    assert same_metrics(folder, whole)


@pytest.mark.slow
@pytest.mark.usefixtures("_listens_to_ctrl_c")
def test_ctrl_c_that_python_drops(tmp_path, monkeypatch):
    """If Ctrl-C arrives during a callback of the garbage collector, Python prints the
    exception and continues.
    """
    real = Simulation.step

    class Collected:
        def __del__(self):
            signal.raise_signal(signal.SIGINT)

    def step(self):
        if self.next_piece == 3:
            Collected()
        real(self)
        time.sleep(0.03)  # The interrupt is raised again after a short delay.

    monkeypatch.setattr(Simulation, "step", step)
    monkeypatch.setattr(sys, "unraisablehook", lambda dropped: None)
    with pytest.raises(Interrupted):
        run(tables(), out=tmp_path / "run")
    assert manifest_of(tmp_path / "run")["status"] == "interrupted"


@pytest.mark.slow
@pytest.mark.sample("3_writes_fit")
@pytest.mark.parametrize("writes_that_fit", [0, 1, 3], ids="{}_writes_fit".format)
def test_a_full_disk(writes_that_fit, whole, tmp_path, monkeypatch):
    """The disk is full after some writes.

    Earlier checkpoints are kept, and the run can be resumed.
    """
    folder = tmp_path / "run"
    real_replacing = folders.replacing
    writes = []

    @contextlib.contextmanager
    def replacing(path):
        with real_replacing(path) as file:
            if path.suffix == ".npz":
                writes.append(path)
                if len(writes) > writes_that_fit:
                    file.write(b"half of it")
                    raise OSError(errno.ENOSPC, "No space left on device")
            yield file

    with monkeypatch.context() as patch:
        patch.setattr(folders, "replacing", replacing)
        with raises_with(RunFailed, "No space left on device", "decentral resume"):
            run(
                tables(record={"count": RECORDS - 1, "trace": False}),
                out=folder,
                checkpoint_every_s=0,
            )
    assert manifest_of(folder)["status"] == "interrupted"
    assert "No space left" in manifest_of(folder)["error"]
    assert not list(folder.rglob("*.tmp"))
    assert (folder / "checkpoint" / "gossip.npz").exists() == (writes_that_fit > 0)
    resume(folder)
    assert same_metrics(folder, whole)
    assert not list(folder.glob("trace_*"))  # The spec does not ask for the trace.


@pytest.mark.xslow
def test_faults_of_the_machine_and_of_the_program(whole, tmp_path, monkeypatch):
    """A failed run keeps its traceback, a manifest with the error, and the results
    recorded so far.
    """
    full = jax.errors.JaxRuntimeError("RESOURCE_EXHAUSTED: Out of memory allocating 9 bytes")
    for name, error, raised, words in (
        ("full", full, RunFailed, "JaxRuntimeError: RESOURCE_EXHAUSTED"),
        ("bug", ZeroDivisionError("a bug"), ZeroDivisionError, "ZeroDivisionError: a bug ("),
    ):
        with monkeypatch.context() as patch:
            stop_at(patch, 3, error)
            with pytest.raises(raised):
                run(tables(), out=tmp_path / name)
        assert manifest_of(tmp_path / name)["status"] == "failed"
        assert manifest_of(tmp_path / name)["error"].startswith(words)
    resume(tmp_path / "bug")
    assert same_metrics(tmp_path / "bug", whole)


# -- where it is written ---------------------------------------------------------------------------


def test_folders_are_counted_even_if_many_begin_at_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs" / "a-003").mkdir(parents=True)
    made, gate = [], threading.Barrier(8)

    def start():
        gate.wait()
        made.append(str(folders.create(None, "a", {})))

    threads = [threading.Thread(target=start) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(made) == [f"runs/a-{number:03d}" for number in range(1, 10) if number != 3]


@pytest.mark.slow
def test_a_folder_that_is_taken(whole, tmp_path):
    (tmp_path / "notes.txt").write_text("precious")
    before = contents(tmp_path), contents(whole)
    for out, rejected, overwrite in (
        (tmp_path, raises_invalid("--out", "--overwrite"), False),
        (tmp_path, raises_invalid("--overwrite"), True),
        (tmp_path / "notes.txt", raises_invalid("--out", "notes.txt"), False),
        (
            tmp_path / "notes.txt" / "run",
            raises_invalid("--out", "notes.txt/run", "Errno 20"),
            False,
        ),
        (whole, raises_invalid("--out", "--overwrite"), False),
    ):
        with rejected:
            run(tables(algorithm=[GOSSIP], executor="sequential"), out=out, overwrite=overwrite)
    assert (contents(tmp_path), contents(whole)) == before


@pytest.mark.slow
def test_overwriting_replaces_what_the_run_wrote_and_nothing_else(cut, tmp_path):
    folder = Path(shutil.copytree(cut, tmp_path / "run"))
    (folder / "notes.txt").write_text("precious")
    folders.claim(folder, "model_gossip.safetensors").write_text("of the run")
    run(
        tables(algorithm=[{"kind": "a2cid2"}], record={"count": 2, "trace": False}),
        out=folder,
        overwrite=True,
    )
    assert (folder / "earlier" / "1" / "model_gossip.safetensors").read_text() == "of the run"
    assert {name for name in contents(folder) if not name.startswith("earlier/")} == {
        "spec.toml",
        "manifest.json",
        "metrics.npz",
        "summary.json",
        "overview.png",
        "notes.txt",
        folders.CLAIMS,
        "model_a2cid2.safetensors",
        "final_a2cid2.npz",
    }
    assert (folder / "notes.txt").read_text() == "precious"
    with np.load(folder / "metrics.npz") as metrics:
        assert metrics["a2cid2/loss"].shape == (2, 3)


def test_files_appear_whole_and_json_has_no_nan(tmp_path):
    values = {"a": [float("nan"), np.float32(1.5), np.int64(3), (np.inf, -np.inf, 'x" Infinity')]}
    folders.write_json(tmp_path / "x.json", values)
    before = contents(tmp_path)

    def fail_half_way():
        with folders.replacing(tmp_path / "x.json") as file:
            file.write(b"half of the n")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail_half_way()
    assert contents(tmp_path) == before
    assert b"NaN" not in before["x.json"]
    assert json.loads(before["x.json"]) == {"a": [None, 1.5, 3, [np.inf, -np.inf, 'x" Infinity']]}


# -- rejected before anything is written -----------------------------------------------------------


@pytest.mark.slow
def test_bad_input_leaves_nothing_behind(tmp_path):
    momentum = GOSSIP | {"optimizer": {"learning_rate": 0.1, "momentum": "much"}}
    rare = {"gradients_per_s": 1e-9, "exchanges_per_time_unit": 1e-9}
    for changes, rejected in (
        ({"record": {"times_s": [1.0, 17.0]}}, raises_invalid("record.times_s", "16.0", got=17.0)),
        ({"record": {"events": [10**9]}}, raises_invalid("record.events", got=1000000000)),
        # DADAO asks for more exchanges, so its trace is longer than that of gossip.
        (
            {
                "topology": {"kind": "ring", "n": 8},
                "algorithm": [{"kind": "dadao"}, GOSSIP],
                "record": {"events": [480]},
            },
            raises_invalid("record.events", got=480),
        ),
        (
            {"record": {"target_metric": "sub_optimality"}},
            raises_invalid("record.target_metric", "'suboptimality'"),
        ),
        (
            {"record": {"target_metric": "loss", "evaluate": False}},
            raises_invalid("record.target_metric", got="loss"),
        ),
        (
            {"algorithm": [momentum]},
            raises_invalid("algorithm.gossip.optimizer.momentum", got="much"),
        ),
        (
            {"algorithm": [{"kind": "dadao"}], "protocol": {"gradients_per_s": 2.0}},
            raises_invalid("protocol.gradients_per_s", got=2.0),
        ),
        (
            {"problem": {"kind": "digits"}, "topology": {"kind": "ring", "n": 1500}},
            raises_invalid("problem data", 62, 1500),
        ),
        (
            {"problem": {"kind": "quadratic", "d": 10**6, "structure": "dense"}},
            raises_invalid("problem.d", got=1000000),
        ),
        (
            {
                "topology": {"kind": "erdos_renyi", "n": 12, "probability": 0.25},
                "seed": 0,
                "seeds": 8,
            },
            raises_invalid("graph", 2),
        ),
        (
            {"protocol": rare, "stop": {"kind": "gradients", "gradients": 100}},
            raises_invalid("stop", "9.2e+09"),
        ),
    ):
        with rejected:
            run(tables(**changes), out=tmp_path / "run")
    # Beyond 1,024 workers the graph is built with the data, once.
    wrong = tables(topology={"kind": "exponential", "n": 1500}, problem={"kind": "digits"})
    with pytest.raises(InvalidInputs) as caught:
        run(wrong, out=tmp_path / "run")
    assert caught.value.names == ("topology.n", "problem data")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_what_does_not_fit_into_memory_is_rejected_with_numbers_before_it_is_built(
    tmp_path, monkeypatch
):
    # Each rejection first collects garbage, which takes seconds late in a test session.
    monkeypatch.setattr("decentral._internal.host_memory.release_unused_memory", lambda: None)
    began = time.process_time()
    for changes, words in (
        (
            {
                "topology": {"kind": "ring", "n": 10**7},
                "stop": {"kind": "time", "time_s": 10_000.0},
            },
            "for 3e+11 events",
        ),
        ({"stop": {"kind": "time", "time_s": 1e9}}, "for 1.2e+10 events"),
        ({"stop": {"kind": "gradients", "gradients": 2 * 10**9}}, "6e+09"),
        ({"seeds": 10**5, "stop": {"kind": "time", "time_s": 8e4}}, "4.8e+10"),
        (
            {
                "topology": {"kind": "ring", "n": 2 * 10**9},
                "stop": {"kind": "time", "time_s": 1e-9},
            },
            "2,000,000,",
        ),
    ):
        with raises_invalid("memory") as caught:
            run(tables(**changes), out=tmp_path / "run")
        assert words in str(caught.value)
    assert time.process_time() - began < 20
    monkeypatch.setattr("decentral._internal.host_memory.available_bytes", lambda: 500e3)
    with raises_invalid("memory", "0.0", 8):
        run(
            tables(problem={"kind": "quadratic", "d": 1000, "structure": "scalar"}),
            out=tmp_path / "run",
        )
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_float64_where_the_environment_disables_it(tmp_path, monkeypatch):
    monkeypatch.setenv("JAX_ENABLE_X64", "0")
    with (
        jax.enable_x64(False),
        raises_invalid("problem.dtype", "JAX_ENABLE_X64=1", "float32", got="float64"),
    ):
        run(tables(problem={"kind": "quadratic", "dtype": "float64"}), out=tmp_path / "run")
    assert not list(tmp_path.iterdir())


@pytest.mark.xslow
def test_resume_rejects_an_input_file_that_has_changed(tmp_path):
    data = tmp_path / "data.svm"
    original = "".join(f"{k % 2} 1:{k} 2:{k % 5}\n" for k in range(40))
    data.write_text(original)
    problem = {"kind": "mlp", "data": "libsvm", "path": str(data)}
    folder = cut_off(tmp_path / "run", problem=problem, algorithm=[GOSSIP], seeds=1)
    before = contents(folder)
    data.write_text(original.replace("2:3", "2:30"))
    with pytest.raises(InvalidInput) as caught:
        resume(folder)
    assert (caught.value.name, caught.value.got) == ("input_hashes", [str(data)])
    assert contents(folder) == before
    data.write_text(original)
    assert resume(folder).folder == folder


@pytest.mark.slow
def test_a_huge_input_file_is_hashed_by_samples(tmp_path):
    hashes = []
    for name, size, end in (
        ("a", 2**36, b"1"),
        ("b", 2**36, b"1"),
        ("c", 2**36, b"2"),
        ("d", 2**36 + 1, b"1"),
    ):
        # The file is sparse. Reading all of it would take minutes.
        with open(tmp_path / name, "wb") as file:
            file.seek(size)
            file.write(end)
        hashes += input_hashes({"problem": {"path": str(tmp_path / name)}}).values()
    assert hashes[0] == hashes[1]
    assert len(set(hashes)) == 3


def test_every_input_file_of_a_spec_is_hashed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    inputs = ["cifar/batch.bin", "net.toml", "machines.toml", "times.csv", "w.npy", "meta.npz"]
    for name in [*inputs, "tiny", "gossip", "digits/notes.txt"]:
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).touch()
    Path("machines.toml").write_text('compute.path = "times.csv"')
    spec = tables(
        problem={"path": "cifar", "data": "digits"},
        topology={"kind": "network", "name": "net.toml"},
        cluster={"file": "machines.toml"},
        algorithm=[GOSSIP | {"name": "gossip", "protocol": {"mixing": "w.npy"}}],
        tune={"algorithm": {"optimizer": {"meta_parameters": ["meta.npz"]}}},
    )
    assert set(input_hashes(spec)) == set(inputs)


@pytest.mark.parametrize(
    "error",
    [
        InvalidInput("topology.n", 0, "at least 1", "Add workers."),
        InvalidInputs("spec", ["one", "two"]),
        MissingExtra("A table", "pandas", "pandas"),
        RunFailed("It is deadlocked.", 2.0),
        AlgorithmCheckFailed("Mine", {"shapes": "They differ."}),
        Interrupted("Interrupted."),
        decentral.RunWarning("It mixes poorly."),
    ],
    ids=lambda error: type(error).__name__,
)
def test_errors_can_be_sent_between_processes(error):
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (type(error), str(error), vars(error))


def test_an_error_about_a_value_that_cannot_be_pickled_can_be():
    error = InvalidInput("algorithm", lambda: None, "an algorithm")
    copy = pickle.loads(pickle.dumps(error))
    assert (copy.name, copy.got) == ("algorithm", repr(error.got))
