"""Locks and atomic files, also on file systems that lack locks or modes."""

import errno
import fcntl
import os

import pytest

from decentral.storage import folder as folders
from tests.helpers.errors import raises_invalid


def refusing(number):
    def refuse(*arguments, **keywords):
        raise OSError(number, os.strerror(number))

    return refuse


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOLCK, errno.EINVAL, errno.EIO, 45, 524])
def test_a_folder_is_written_without_locks_and_modes(number, tmp_path, monkeypatch):
    monkeypatch.setattr(fcntl, "flock", refusing(number))
    for name in ("chmod", "fchmod"):
        monkeypatch.setattr(os, name, refusing(number))
    folder = folders.create(tmp_path / "run", "run", {"status": "running"})
    assert folders.read_json(folder / "manifest.json", "manifest") == {"status": "running"}


def test_a_lock_is_refused_if_it_is_held_or_the_folder_is_not_writable(tmp_path):
    with folders.exclusive(tmp_path), raises_invalid("DIR", "Another process"):
        folders.exclusive(tmp_path).__enter__()
    with raises_invalid("DIR", "a writable folder"):
        folders.exclusive(tmp_path / "missing").__enter__()


@pytest.mark.parametrize(
    ("name", "root"),
    [("a/earlier/2", "a"), ("a/checkpoint/earlier/2", "a"), ("a/earlier/b", "a/earlier/b")],
)
def test_a_backup_belongs_to_its_run_folder(name, root, tmp_path):
    assert folders.root_of(tmp_path / name) == tmp_path / root


def test_the_working_directory_is_stored_only_for_relative_inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "runs" / "a"
    assert folders.working_directory(folder, [str(tmp_path / "data.csv")]) is None
    assert folders.working_directory(folder, [str(tmp_path / "data.csv"), "a.toml"]) == "../.."
