"""A folder passes from call to call with synthetic results, and loses none on the way."""

import contextlib
import errno
import itertools
import os
import shutil

import numpy as np
import pytest

import decentral
from decentral.errors import NotHeld
from decentral.results.result import Place
from decentral.results.run_folder import RunFolder
from decentral.storage import folder as folders
from decentral.storage.contents import FolderContents
from decentral.storage.extent import Extent
from decentral.storage.manifest import Identity, Manifest
from decentral.storage.methods import MODEL, methods_beside, readable_methods
from decentral.storage.rearrangement import Rearrangement
from decentral.storage.shared_files import Part
from decentral.storage.writer import RunWriter
from tests.helpers.reuse import before_file_operations

pytestmark = pytest.mark.filterwarnings("ignore:.*has not finished")
TIMES = itertools.count(1)


def call(path, wanted, *, interrupt=None, grows_from=None):
    """Ask for methods, given the number that stands for the code and the result of each.

    The method ``interrupt`` gets only a checkpoint.
    """
    exists = (path / "manifest.json").exists()
    manifest = Manifest(
        status="running",
        start=str(next(TIMES)),
        seeds=[0],
        extent=Extent((0,)),
        trace=dict.fromkeys(wanted, next(iter(wanted))),
        callback_effects={name: "stopped" for name in wanted if not exists},
        identities={name: Identity({"code": str(code)}, {}) for name, code in wanted.items()},
    )

    def prepare():
        latest = Manifest.read(path)
        held = [method for method in methods_beside(path) if method.reference in latest.omitted]
        if not latest.is_moving:
            backup = folders.back_up_name(path)
            folders.copy_run(path, path, backup)
            held = readable_methods(path / backup) + held
        by_code = {int(method.identity.hashes["code"]): method for method in held}
        runs = {name: by_code[code] for name, code in wanted.items() if code in by_code}
        parts = {name: by_code[code] for name, code in (grows_from or {}).items()}
        kept = [method for method in held if method not in runs.values()]
        sources = [*runs.values(), *parts.values()]
        return Rearrangement(runs, {}, parts, sources, held, kept, (), ()).apply(path, manifest)

    creation = RunWriter.create(path, manifest, exists=exists, prepare=prepare if exists else None)
    with contextlib.suppress(KeyboardInterrupt), creation as writer:
        folders.write_bytes(writer.claim(f"trace_{next(iter(wanted))}.npz"), b"events")
        for name, code in wanted.items():
            if name == interrupt:
                owner = np.array(f"{writer.manifest.checkpoint_owner} {name}")
                arrays = {"owner": owner, "state": np.array(code)}
                folders.write_arrays(writer.claim(f"checkpoint/{name}.npz"), arrays)
                raise KeyboardInterrupt
            if name not in FolderContents(path).finished_algorithms:
                finish(writer, name, code)
        writer.write_summary(list(RunFolder(path).results.values()))


def finish(writer, name, code):
    folders.write_bytes(writer.claim(MODEL.format(name)), str(code).encode())
    metrics = {"time_s": np.ones((1, 1)), "loss": np.full((1, 1), float(code))}
    summary = {"seeds": [0], "final": {"loss": code}}
    Part(metrics, {}, summary, {"run": float(next(TIMES))}).write(writer.path, name)


def losses(path):
    return {result.name: result.metrics["loss"].item() for result in decentral.load(path)}


def models(path):
    return sorted(int(file.read_text()) for file in path.rglob("model_*"))


def model_of(place):
    def file(run, name):
        return run.path / MODEL.format(name)

    return int(file(*place.run.locate(place.algorithm, file)).read_text())


@pytest.fixture(params=["links", "no links"])
def path(request, tmp_path, monkeypatch):
    def refuse(*arguments):
        raise OSError(errno.EPERM, "This file system has no hard links")

    if request.param == "no links":
        monkeypatch.setattr(os, "link", refuse)
    return tmp_path / "study"


def test_each_result_is_stored_once_and_every_backup_finds_its_models(path):
    # One name begins like the files of the other.
    for code in (1, 2, 3, 1, 4):
        call(path, {"a": 10, "a.b": code})
    assert models(path) == [1, 2, 3, 4, 10]
    assert not (path / "checkpoint").exists()
    assert Manifest.read(path).callback_effects == {"a": "stopped"}
    backups = folders.backups_of(path)
    # The replaced versions have run on the events of the other method.
    assert all((backup / "trace_a.npz").is_file() for backup in backups)
    assert [losses(backup) for backup in backups] == [{"a": 10, "a.b": code} for code in (1, 3, 2)]
    for result in itertools.chain(*map(decentral.load, backups)):
        assert model_of(result.place) == result.metrics["loss"].item()


def test_a_place_follows_its_result_until_the_backup_is_deleted(path):
    call(path, {"base": 10, "ours": 1})
    base, ours = (result.place for result in decentral.load(path))
    call(path, {"ours": 2, "renamed": 10})
    assert (model_of(base), model_of(ours)) == (10, 1)
    shutil.rmtree(path / "earlier")
    assert model_of(base) == 10
    with pytest.raises(NotHeld, match="no longer have"):
        model_of(ours)


def test_a_backup_finds_its_models_under_any_path(tmp_path, monkeypatch):
    for code in (1, 2):
        call(tmp_path / "study", {"base": 10, "ours": code})
    (tmp_path / "link").symlink_to(tmp_path / "study" / "earlier" / "1")
    monkeypatch.chdir(tmp_path / "study" / "earlier")
    for name in ("1", tmp_path / "link"):
        assert model_of(Place(FolderContents(name), "base")) == 10


def test_the_runs_of_a_batch_are_told_apart_although_they_share_wall_times(path, monkeypatch):
    call(path, {"first": 1})
    monkeypatch.setattr(
        f"{__name__}.TIMES", itertools.repeat(decentral.load(path)[0].wall_s["run"])
    )
    place = decentral.load(path)[0].place
    call(path, {"first": 2})
    assert model_of(place) == 1


def test_an_interrupted_call_needs_nothing_in_the_backups(path):
    call(path, {"ours": 1, "omitted": 20})
    call(path, {"ours": 2}, interrupt="ours", grows_from={"ours": 1})
    shutil.rmtree(path / "earlier")
    assert losses(path) == {"ours": 1}
    assert models(path) == [1]
    call(path, {"other": 3})
    assert model_of(Place(FolderContents(path / "earlier" / "1"), "ours")) == 1


@pytest.mark.parametrize("deletes_backups", [False, True])
def test_a_kill_at_any_file_operation_loses_no_requested_result(deletes_backups, tmp_path):
    path, copies = tmp_path / "study", []
    call(path, {"base": 10, "ours": 1})
    call(path, {"base": 10, "ours": 2})

    def copy():
        copies.append(shutil.copytree(path, tmp_path / str(len(copies))))

    with before_file_operations(copy):
        call(path, {"base": 10, "ours": 3})
    assert len(copies) > 20
    for killed in copies:
        if deletes_backups:
            shutil.rmtree(killed / "earlier", ignore_errors=True)
        assert losses(killed)["base"] == 10
        wall_s = decentral.load(killed)["base"].wall_s
        call(killed, {"base": 10, "ours": 3})
        assert decentral.load(killed)["base"].wall_s == wall_s
        assert set(models(killed)) >= ({3, 10} if deletes_backups else {1, 2, 3, 10})


def test_the_checkpoints_of_two_calls_return_to_one_folder(path):
    call(path, {"first": 1}, interrupt="first")
    call(path, {"second": 2}, interrupt="second")
    call(path, {"third": 3})
    assert len(list(path.glob("earlier/*/checkpoint/*.npz"))) == 2
    call(path, {"stops": 4, "first": 1, "renamed": 2}, interrupt="stops")
    owner = Manifest.read(path).checkpoint_owner
    for name, code in {"first": 1, "renamed": 2}.items():
        arrays = folders.read_arrays(path / "checkpoint" / f"{name}.npz", "checkpoint")
        assert (str(arrays["owner"]), arrays["state"]) == (f"{owner} {name}", code)
    call(path, {"first": 1, "renamed": 2})
    assert not [file for file in path.rglob("checkpoint/*.npz") if file.stem != "stops"]
