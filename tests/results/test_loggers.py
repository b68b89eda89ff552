"""The CSV, TensorBoard and Weights & Biases loggers, alone and in run folders."""

import csv
import json
import struct
import sys

import numpy as np
import pytest

import decentral
from decentral import Evaluation, InvalidInput
from decentral.errors import MissingExtra
from decentral.loggers import CSVLogger, TensorBoardLogger, WandbLogger, from_name

SPEC = {
    "name": "logged",
    "seeds": 2,
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 2, "dtype": "float32"},
    "stop": {"kind": "time", "time_s": 4.0},
    "record": {"count": 2},
    "algorithm": {"kind": "gossip"},
}


def evaluation(record, name="a", seeds=(3, 7), **metrics):
    values = {"time_s": 10.0 * record, "loss": 1.0} | metrics
    return Evaluation(
        name, record, seeds, {key: value + np.arange(len(seeds)) for key, value in values.items()}
    )


def table(path, *columns):
    with open(path, newline="") as file:
        return [tuple(row[column] for column in columns) for row in csv.DictReader(file)]


def events(directory):
    """Return the events in a directory.

    A record has 8 bytes of length, a checksum, the event, and another checksum.
    """
    from tensorboardX.proto.event_pb2 import Event

    data, found = b"".join(path.read_bytes() for path in sorted(directory.iterdir())), []
    while data:
        (length,) = struct.unpack("Q", data[:8])
        found.append(Event.FromString(data[12 : 12 + length]))
        data = data[16 + length :]
    return found


def scalars(directory, tag):
    values = ((event, value) for event in events(directory) for value in event.summary.value)
    return [
        (event.step, event.wall_time, value.simple_value)
        for event, value in values
        if value.tag == tag
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "csv",
        "tensorboard",
        "wandb",
    ],
)
def test_nothing_is_written_before_the_first_record(name, tmp_path):
    with from_name(name, tmp_path / "run"):
        pass
    assert not list(tmp_path.iterdir())


def test_csv_is_flushed_and_gains_columns(tmp_path):
    logger = CSVLogger(path := tmp_path / "new" / "log.csv")
    logger(evaluation(0))
    assert table(path, "seed", "loss") == [("3", "1.0"), ("7", "2.0")]
    logger(evaluation(0, "b", accuracy=0.5))
    logger(evaluation(1))
    assert table(path, "algorithm", "time_s", "accuracy")[::2] == [
        ("a", "0.0", ""),
        ("b", "0.0", "0.5"),
        ("a", "10.0", ""),
    ]


def test_csv_continues_after_a_kill_without_duplicates(tmp_path):
    records = [evaluation(record, loss=np.nan if record == 1 else 0.1) for record in range(4)]
    whole, killed = CSVLogger(tmp_path / "whole.csv"), CSVLogger(tmp_path / "killed.csv")
    for each in records:
        whole(each)
    for each in records[:3]:
        killed(each)
    killed.path.write_bytes(killed.path.read_bytes()[:-3])
    resumed = CSVLogger(killed.path)
    for each in records[1:]:
        resumed(each)
    assert killed.path.read_bytes() == whole.path.read_bytes()


@pytest.mark.parametrize("reopen", [False, True])
def test_csv_keeps_two_runs_apart(tmp_path, reopen):
    logger = CSVLogger(path := tmp_path / "log.csv")
    logger(evaluation(0))
    logger(evaluation(1, loss=0.5))
    logger = CSVLogger(path) if reopen else logger
    logger(evaluation(0))
    with pytest.warns(UserWarning, match="log.csv"):
        logger(evaluation(1, loss=0.25))
    with pytest.warns(UserWarning, match="log.csv"):
        logger(evaluation(0, seeds=(8,)))
    assert table(path, "run", "loss")[::2] == [
        ("1", "1.0"),
        ("1", "0.5"),
        ("2", "1.0"),
        ("2", "0.25"),
        ("3", "1.0"),
    ]


@pytest.mark.parametrize("text", ["a,b\n1,2\n", "notes"])
def test_csv_leaves_a_foreign_file_alone(tmp_path, text):
    (path := tmp_path / "log.csv").write_text(text)
    with pytest.raises(InvalidInput) as caught:
        CSVLogger(path)
    assert (caught.value.name, path.read_text()) == ("path", text)


@pytest.mark.slow
def test_tensorboard_has_simulated_time_and_marks_restarts(tmp_path):
    with TensorBoardLogger(tmp_path) as logger:
        for each in (
            evaluation(0),
            evaluation(1, loss=0.5),
            evaluation(0, "b", seeds=(3,), accuracy=0.25),
        ):
            logger(each)
        assert scalars(tmp_path / "a", "loss") == [(0, 0.5, 1.5), (1, 10.5, 1.0)]
        assert scalars(tmp_path / "a", "loss/seed_7") == [(0, 1.0, 2.0), (1, 11.0, 1.5)]
        assert scalars(tmp_path / "b", "accuracy") == [(0, 0.0, 0.25)]
        logger(evaluation(1))
    assert [event.step for event in events(tmp_path / "a") if event.HasField("session_log")] == [
        0,
        1,
    ]


@pytest.mark.slow
def test_wandb_continues_its_run_and_leaves_the_users_open(tmp_path, monkeypatch):
    for name in ("CONFIG_DIR", "CACHE_DIR", "DATA_DIR"):
        monkeypatch.setenv(f"WANDB_{name}", str(tmp_path / "home"))
    for name, value in {"MODE": "offline", "ERROR_REPORTING": "false", "CONSOLE": "off"}.items():
        monkeypatch.setenv(f"WANDB_{name}", value)
    import wandb

    try:
        with wandb.init(dir=str(tmp_path / "own")) as own:
            with from_name("wandb", tmp_path) as logger:
                logger(evaluation(2))
                logger(evaluation(1, "b", accuracy=0.5))
                first = logger.run.id
                assert logger.run.settings.disable_git
                assert [
                    logger.run.summary[key] for key in ("a/loss", "b/accuracy/seed_7", "time_s")
                ] == [
                    1.5,
                    1.5,
                    10.5,
                ]
            with from_name("wandb", tmp_path) as logger:
                logger(evaluation(3))
                assert logger.run.id == first != own.id
            with WandbLogger(own) as logger:
                logger(evaluation(0))
            own.log({"later": 1})
            assert (own.summary["a/loss"], own.summary["later"]) == (1.5, 1)
    finally:
        wandb.teardown()


@pytest.mark.slow
def test_logs_follow_a_run_that_is_interrupted_extended_and_overwritten(tmp_path):
    def interrupt(evaluation):
        if evaluation.record == 1:
            raise KeyboardInterrupt

    log = ["csv", "tensorboard"]
    with pytest.raises(KeyboardInterrupt):
        decentral.run(SPEC, out=tmp_path, log=log[:1], callback=interrupt, plot=False)
    decentral.resume(tmp_path, log=log, plot=False)
    (result,) = decentral.resume(tmp_path, stop=8.0, log=log, plot=False)
    logged = np.array(table(tmp_path / "metrics.csv", "time_s", "loss"), float)
    np.testing.assert_array_equal(
        logged.T, [result.metrics[key].T.ravel() for key in ("time_s", "loss")]
    )
    assert scalars(tmp_path / "tensorboard" / "gossip", "loss")[-1][1] == 8.0

    decentral.run(SPEC, out=tmp_path, overwrite=True, plot=False)
    assert not {"metrics.csv", "tensorboard"} & {path.name for path in tmp_path.iterdir()}
    assert "log" not in json.loads((tmp_path / "manifest.json").read_text())
    (tmp_path / "metrics.csv").write_text("the user's own export")
    decentral.run(SPEC, out=tmp_path, overwrite=True, plot=False)
    assert (tmp_path / "metrics.csv").exists()


def test_names_and_extras_are_checked_before_anything_is_written(tmp_path, monkeypatch):
    with pytest.raises(InvalidInput) as caught:
        decentral.run(SPEC, out=tmp_path / "run", log=["csv", "tensorbored"])
    assert caught.value.name == "log"
    for name, package in (("tensorboard", "tensorboardX"), ("wandb", "wandb")):
        monkeypatch.setitem(sys.modules, package, None)
        with pytest.raises(MissingExtra):
            decentral.run(SPEC, out=tmp_path / "run", log=[name])
    assert not list(tmp_path.iterdir())


def test_a_link_in_a_run_folder_is_not_followed(tmp_path):
    (tmp_path / "metrics.csv").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(InvalidInput):
        from_name("csv", tmp_path)
