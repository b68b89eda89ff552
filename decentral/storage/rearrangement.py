"""The steps by which a run folder passes from one call to the next, without losing a method.

A run folder always describes the latest call. Before another call begins, the folder is backed up
as ``earlier/N`` and emptied, and the reused work is linked back into it. Users may delete
``earlier/`` after an interruption, so what the call needs is also linked into ``SOURCES``. When the
call has finished, a backup keeps only the results that the folder no longer has.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from decentral._internal import files
from decentral._internal.files import LazyArrays
from decentral.errors import Conflict, renamed_warnings
from decentral.storage import folder as folders
from decentral.storage.contents import FolderContents
from decentral.storage.formats import BEFORE_EXTENSION, unless_damaged
from decentral.storage.manifest import Manifest
from decentral.storage.methods import (
    MEASURED,
    MODEL,
    FinalState,
    StoredMethod,
    final_state_name,
)
from decentral.storage.shared_files import LINKS, METRICS, SUMMARY, write_by_method


@dataclasses.dataclass(frozen=True)
class Rearrangement:
    """What becomes of a folder's methods, all of which are in backups or in other folders.

    Attributes:
        runs: The finished and unfinished runs that the folder gets, by their new names.
        tuning: The contents of its ``tuning.json``, or an empty dictionary.
        grows_from: For each method that gains seeds or a later stop, the result that it replaces.
        sources: All methods from which the call takes something.
        held: The methods that the folder and its backups hold.
        kept: Those of them that stay in backups.
        overwritten: Those that are never to be reused.
        logs: The names of the logs that go on.
    """

    runs: Mapping[str, StoredMethod]
    tuning: Mapping[str, Any]
    grows_from: Mapping[str, StoredMethod]
    sources: Sequence[StoredMethod]
    held: Sequence[StoredMethod]
    kept: Sequence[StoredMethod]
    overwritten: Collection[StoredMethod]
    logs: Sequence[str]

    def apply(self, path: Path, manifest: Manifest) -> Manifest:
        """Leave only the reused work in a locked folder, and return the manifest with its entries.

        A process that is killed at any point of this function loses no method.
        """
        self._hold_sources(path)
        self._listing(self.held, manifest.changed(identities={})).write(path)
        subfolders = [folders.EARLIER, folders.SOURCES, BEFORE_EXTENSION]
        kept = [folders.MANIFEST, *(f"{name}/*" for name in subfolders)]
        kept += [f"{folders.LOGS[log]}*" for log in self.logs if log in folders.LOGS]
        folders.remove(path, "*", kept=kept)
        manifest = _link_runs(self.runs, path, manifest)
        if self.tuning:
            folders.write_json(folders.claim(path, "tuning.json"), self.tuning)
        grows_from = {
            name: method.reference
            for name, method in self.grows_from.items()
            if folders.root_of(method.run.path) == path.resolve()
        }
        return self._listing(self.kept, manifest.changed(grows_from=grows_from))

    def _listing(self, methods: Sequence[StoredMethod], manifest: Manifest) -> Manifest:
        return manifest.changed(
            omitted=[method.reference for method in methods],
            outdated=[method.reference for method in methods if method in self.overwritten],
        )

    def _hold_sources(self, path: Path) -> None:
        for run in dict.fromkeys(method.run for method in self.sources):
            if run.path.parent == path / folders.EARLIER:
                needed = [method.name for method in self.sources if method.run is run]
                without = _large_files(run, needed)
                folders.copy_run(run.path, path, f"{folders.SOURCES}/{run.path.name}", without)


def begin_repetition(path: Path) -> None:
    """Prepare a locked folder whose files all stay where they are."""
    for unfinished in (path / "checkpoint").glob(folders.TEMPORARY):
        unfinished.unlink()  # A kill during a checkpoint leaves such a large file.


def require_unchanged(path: Path, manifest: Manifest) -> None:
    """Reject a locked folder that no longer has the manifest from which a call was planned."""
    if Manifest.read(path) != manifest:
        message = f"Another process has just changed {path}. Repeat the call."
        raise Conflict("DIR", message, str(path))


def settle_backups(path: Path, manifest: Manifest) -> None:
    """Reduce the backups of a finished call to the results that its folder lacks."""
    needed = {str(reference).partition("/")[0] for reference in manifest.omitted}
    for backup in folders.backups_of(path):
        name = f"{folders.EARLIER}/{backup.name}"
        if backup.name not in needed:
            folders.remove(path, f"{name}/*")
        elif (path / folders.SOURCES / backup.name).is_dir():
            if backup != path / name:  # The user has deleted it while the folder showed it.
                folders.copy_run(backup, path, name)
            with unless_damaged():
                taken = _taken_files(FolderContents(backup), FolderContents(path))
                folders.remove(path, *(f"{name}/{file}" for file in taken))


def _taken_files(backup: FolderContents, finished: FolderContents) -> list[str]:
    """Return the patterns of a backup's large files that the finished call has made redundant."""
    remaining = [
        name
        for name in backup.manifest.identities or ()
        if StoredMethod(backup, name).reference in finished.manifest.omitted
        or (name in backup.finished_algorithms and not finished.name_of(backup, name))
    ]
    return _large_files(backup, remaining)


def _large_files(run: FolderContents, exempt: Collection[str]) -> list[str]:
    """Return the patterns of the files of single methods, unless an ``exempt`` one needs them."""
    names = [name for name in run.manifest.identities or () if name not in exempt]
    patterns = [MODEL, MEASURED]
    # A name may have dots, so "NAME.*" could match the files of another method.
    for stem in ("final_{}", "checkpoint/{}"):
        patterns += [f"{stem}.npz", f"{stem}.????????-*.shard", f"{stem}+*"]
    traces = {run.trace_file(name).name for name in names}
    traces -= {run.trace_file(name).name for name in exempt}
    return [*traces, *(pattern.format(name) for name in names for pattern in patterns)]


def _link_runs(runs: Mapping[str, StoredMethod], path: Path, manifest: Manifest) -> Manifest:
    """Put stored runs into a folder that has no results, and return the manifest with them."""
    metrics, links, summaries = {}, {}, {}
    for name, method in runs.items():
        run = method.run
        manifest = manifest.with_method(
            name,
            computed_by=method.software,
            wall_s=run.wall_s.get(method.name),
            callback_effects=method.callback_effect or None,
            shorter_runs=run.manifest.shorter_runs.get(method.name),
        )
        if method.name in run.with_results:
            metrics[name] = run.metrics[method.name]
        if method.is_finished:
            _link_result(method, path, name)
            links[name] = run.shared.links.get(method.name, {})
            summaries[name] = method.summary | renamed_warnings(method.summary, method.name, name)
        else:
            # With the same owner, the checkpoints of the first such run need not be rewritten.
            manifest = manifest.changed(run_id=manifest.run_id or run.manifest.checkpoint_owner)
            _link_checkpoints(method, path, name, manifest.checkpoint_owner)
    write_by_method(path, METRICS, metrics)
    write_by_method(path, LINKS, links)
    if summaries:
        folders.write_json(folders.claim(path, SUMMARY), {"algorithms": summaries})
    return manifest


def _link_result(method: StoredMethod, path: Path, name: str) -> None:
    link_final_states(method.final_states, path, name, method.extent.seeds)
    sources = {pattern.format(name): method.file(pattern) for pattern in (MODEL, MEASURED)}
    sources[f"trace_{name}.npz"] = method.run.trace_file(method.name)
    for file_name, source in sources.items():
        if source.parent == method.run.path and source.is_file():
            folders.link(source, folders.claim(path, file_name))


def _link_checkpoints(method: StoredMethod, path: Path, name: str, owner: str) -> None:
    """Give a method's checkpoints, and the trials of its launched search, to another run."""
    stored_owner = f"{method.run.manifest.checkpoint_owner} {method.name}"
    for file in method.checkpoints:
        stem = f"checkpoint/{name}{file.stem.removeprefix(method.name)}"
        _link_with_shards(file, path, stem)
        arrays = files.open_arrays(file, "checkpoint", folders.INTACT, folders.DAMAGED)
        # The checkpoint of a third run keeps its owner, so that it is still rejected.
        if str(arrays.get("owner")) == stored_owner != f"{owner} {name}":
            owned = LazyArrays.merge(arrays, {"owner": np.array(f"{owner} {name}")})
            folders.write_arrays(path / f"{stem}.npz", owned)
    if (trials := method.file("checkpoint/search_{}.json")).is_file():
        folders.link(trials, folders.claim(path, f"checkpoint/search_{name}.json"))


def link_final_states(
    states: Sequence[FinalState], path: Path, name: str, seeds: Sequence[int]
) -> None:
    """Give the result with this name and these seeds the final states of other results."""
    for state in states:
        _link_with_shards(state.file, path, final_state_name(name, state.seeds, seeds))


def _link_with_shards(checkpoint: Path, path: Path, stem: str) -> None:
    for file in (*folders.shards_of(checkpoint), checkpoint):
        folders.link(file, folders.claim(path, stem + file.name.removeprefix(checkpoint.stem)))
