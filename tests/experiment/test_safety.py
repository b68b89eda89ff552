"""A run loses no file of the user's, accepts only its own checkpoints, and survives SIGTERM
and a full disk.
"""

import errno
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import tomli_w

import decentral
from decentral._internal import files
from decentral.cli.main import main
from decentral.errors import Interrupted
from tests.helpers.errors import raises_invalid, warns_with

SPEC = {
    "name": "small",
    "topology": {"kind": "ring", "n": 3},
    "problem": {"kind": "quadratic", "d": 2},
    "stop": {"kind": "time", "time_s": 12.0},
    "record": {"count": 4},
    "algorithm": [{"kind": "gossip", "optimizer": {"kind": "sgd", "learning_rate": 0.05}}],
}
RATE = "algorithm.optimizer.learning_rate"
THEIRS = [
    "checkpoint/best.pt",
    "checkpoint/best.npz",
    "checkpoint/part.shard",
    "checkpoint/epoch_3/model.pt",
    "checkpoint/before_extension/notes.txt",
    "history.npz",
    "jobs/train.sbatch",
    "metrics.csv",
    "overview.png",
    "report.html",
    "tensorboard/gossip/events.out.tfevents.1.host",
]


def plant(folder: Path) -> None:
    for name in THEIRS:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("mine")


def assert_intact(folder: Path) -> None:
    assert [(folder / name).read_text() for name in THEIRS] == ["mine"] * len(THEIRS)


def listing(folder: Path) -> set[str]:
    return {path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()}


def status_of(folder: Path) -> str:
    return json.loads((folder / "manifest.json").read_text())["status"]


def terminated(folder: Path, **overrides) -> Interrupted:
    """Start a run whose first checkpoint would be due in an hour, and send it
    SIGTERM in the middle.
    """

    def send(evaluation):
        if evaluation.record == 2:
            assert signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
            assert status_of(folder) == "interrupted"

    with pytest.raises(Interrupted) as caught:
        decentral.run(
            SPEC, out=folder, plot=False, callback=send, checkpoint_every_s=3600.0, **overrides
        )
    return caught.value


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    return decentral.run(SPEC, out=tmp_path_factory.mktemp("finished"), plot=False)


@pytest.mark.slow
def test_sigterm_leaves_a_checkpoint_and_advice_that_can_be_pasted(finished, tmp_path):
    folder = tmp_path / "my run; 1"
    message = str(terminated(folder))
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
    assert status_of(folder) == "interrupted"
    assert "SIGTERM" in message
    assert shlex.split(message.partition("To continue: ")[2]) == [
        "decentral",
        "resume",
        str(folder),
    ]
    evaluations = []
    resumed = decentral.resume(folder, plot=False, callback=evaluations.append)
    assert [evaluation.record for evaluation in evaluations] == [3, 4]
    np.testing.assert_array_equal(resumed[0].model(), finished[0].model())
    assert listing(folder) == listing(finished.folder)
    assert not (folder / "checkpoint").exists()


@pytest.mark.slow
def test_the_command_exits_with_143_after_sigterm(tmp_path, monkeypatch, capsys):
    (tmp_path / "spec.toml").write_text(tomli_w.dumps(SPEC))
    monkeypatch.setattr(
        "decentral.experiment.study.execute.write_inputs",
        lambda *_: signal.raise_signal(signal.SIGTERM),
    )
    assert main(["run", str(tmp_path / "spec.toml"), "--out", str(tmp_path / "run")]) == 143
    assert status_of(tmp_path / "run") == "interrupted"
    assert capsys.readouterr().err.count("SIGTERM") == 1


@pytest.mark.slow
def test_the_users_own_handler_of_sigterm_is_kept(tmp_path):
    received = []
    previous = signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    try:
        decentral.run(
            SPEC, out=tmp_path, plot=False, callback=lambda _: signal.raise_signal(signal.SIGTERM)
        )
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert received == [signal.SIGTERM] * 5


@pytest.mark.slow
def test_the_checkpoint_of_another_run_is_rejected(tmp_path):
    terminated(tmp_path / "mine")
    terminated(tmp_path / "other", **{RATE: 0.01})
    shutil.copy(tmp_path / "other/checkpoint/gossip.npz", tmp_path / "mine/checkpoint")
    with raises_invalid("checkpoint", tmp_path / "mine/checkpoint/gossip.npz"):
        decentral.resume(tmp_path / "mine", plot=False)


@pytest.mark.slow
def test_the_users_files_outlive_resuming_extending_and_overwriting(finished, tmp_path):
    terminated(tmp_path)
    plant(tmp_path)
    decentral.resume(tmp_path, plot=False)
    decentral.resume(tmp_path, stop=15.0, plot=False)
    shutil.rmtree(tmp_path / "earlier")
    assert listing(tmp_path) == listing(finished.folder) | set(THEIRS)
    renamed = [SPEC["algorithm"][0] | {"name": "other"}]
    decentral.run(SPEC | {"algorithm": renamed}, out=tmp_path, overwrite=True, plot=False)
    own_files = {name.replace("gossip", "other") for name in listing(finished.folder)}
    shutil.rmtree(tmp_path / "earlier")
    assert listing(tmp_path) == own_files | set(THEIRS)
    with warns_with(UserWarning, tmp_path / "overview.png"):
        decentral.run(SPEC, out=tmp_path, overwrite=True)
    assert_intact(tmp_path)


@pytest.mark.slow
def test_the_manifest_of_another_program_does_not_make_a_folder_ours(finished, tmp_path):
    plant(tmp_path)
    (tmp_path / "manifest.json").write_text('{"status": "finished", "name": "mine"}')
    with raises_invalid("--overwrite", tmp_path):
        decentral.run(SPEC, out=tmp_path, overwrite=True, plot=False)
    with raises_invalid("--overwrite", tmp_path):
        finished[0].save(tmp_path, overwrite=True)
    assert listing(tmp_path) == {"manifest.json", *THEIRS}


@pytest.mark.xslow
def test_sigterm_reaches_the_processes_of_a_sweep_in_time_for_a_checkpoint(tmp_path):
    spec = SPEC | {"executor": "sequential", "stop": {"kind": "time", "time_s": 1e5}}
    (tmp_path / "spec.toml").write_text(tomli_w.dumps(spec))
    command = [
        sys.executable,
        "-m",
        "decentral",
        "sweep",
        "spec.toml",
        "--set",
        f"{RATE}=0.01",
        "--out",
        "out",
    ]
    with subprocess.Popen([*command, "--launcher", "spawn:1"], cwd=tmp_path) as process:
        while process.poll() is None and not list(tmp_path.glob("out/runs/*/metrics.npz")):
            time.sleep(0.1)
        process.terminate()
    assert process.returncode == 143
    (folder,) = tmp_path.glob("out/runs/*")
    assert status_of(folder) == "interrupted"
    assert (folder / "checkpoint/gossip.npz").is_file()


@pytest.mark.xslow
def test_a_disk_that_fills_at_any_file_gives_one_message_and_loses_nothing(
    finished, tmp_path, monkeypatch, capsys
):
    spec = tmp_path / "spec.toml"
    spec.write_text(tomli_w.dumps(SPEC))
    monkeypatch.setattr("decentral.experiment.output.write_figures", lambda results: [])
    sync = os.fsync
    room = 0

    def sync_until_full(descriptor):
        nonlocal room
        room -= 1
        if room < 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        sync(descriptor)

    monkeypatch.setattr(files.os, "fsync", sync_until_full)
    for allowed_files in range(100):
        room = allowed_files
        folder = tmp_path / str(allowed_files)
        if main(["run", str(spec), "--out", str(folder)]) == 0:
            break
        message = capsys.readouterr().err
        assert message.count("decentral: ") == message.count(os.strerror(errno.ENOSPC)) == 1
        room = 1000
        if not (folder / "spec.toml").exists():
            decentral.run(SPEC, out=folder, overwrite=True, plot=False)
        elif status_of(folder) != "finished":
            decentral.resume(folder, plot=False)
        np.testing.assert_array_equal(decentral.load(folder)[0].model(), finished[0].model())
    assert 5 < allowed_files < 99


@pytest.mark.slow
def test_each_run_of_a_batch_stores_its_own_models(finished, tmp_path):
    *_, last = decentral.sweep(SPEC, {RATE: [0.01, 0.02, 0.05]}, out=tmp_path)
    assert json.loads((last.folder / "manifest.json").read_text())["merged_with"]
    np.testing.assert_allclose(
        decentral.load(last.folder)[0].model(), finished[0].model(), rtol=1e-9
    )
    assert decentral.load(last.folder)[0].info["chi_1"] == finished[0].info["chi_1"]
