"""The stored work that a call finds, as the planner's records and the answers to its questions."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral._internal import files
from decentral.errors import InvalidInput
from decentral.experiment.experiment import Experiment
from decentral.experiment.study.identity.methods import OWN_INPUTS
from decentral.experiment.study.identity.recognition import Recognizer
from decentral.experiment.study.records import Version
from decentral.experiment.study.reused_results import with_current_scores
from decentral.experiment.study.setups import aligned_seeds, like_result
from decentral.experiment.tuning.trials import has_same_scores
from decentral.problem.derived import can_derive_scores
from decentral.results.model import FinalModels
from decentral.results.result import Result
from decentral.results.run_folder import result_of
from decentral.simulation.setup import Setup
from decentral.storage import folder as folders
from decentral.storage.checkpoint import verify_checkpoint
from decentral.storage.contents import FolderContents
from decentral.storage.formats import NewerFormat, unless_damaged
from decentral.storage.manifest import Manifest
from decentral.storage.methods import (
    CHECKPOINT,
    MEASURED,
    MODEL,
    StoredMethod,
    methods_around,
    methods_beside,
    methods_of,
)


def versions_in(
    path: Path, latest: FolderContents | None, *, skips_damage: bool
) -> dict[Version, StoredMethod]:
    """Return the methods of a run folder's ``latest`` call, and then those in its backups."""
    versions = {}
    manifest = latest.manifest if latest else Manifest()
    with unless_damaged() if skips_damage else contextlib.nullcontext():
        methods = methods_of(latest) if latest else []
        versions = {_version(method, place="folder"): method for method in methods}
    for method in methods_beside(path):
        place = "backup" if method.reference in manifest.omitted else "spare"
        is_overwritten = method.reference in manifest.outdated
        with unless_damaged():
            versions[_version(method, place=place, is_overwritten=is_overwritten)] = method
    return versions | donated(methods_around(path))


def donated(methods: Sequence[StoredMethod]) -> dict[Version, StoredMethod]:
    """Return the intact ones among the methods of other folders."""
    versions = {}
    for method in methods:
        with unless_damaged():
            versions[_version(method, place="donor")] = method
    return versions


def _version(method: StoredMethod, **whereabouts: Any) -> Version:
    is_finished = method.is_finished
    checkpoints = [] if is_finished else method.checkpoints
    with files.blaming(method.run.path, "DIR", "an intact run folder", "It is damaged: {error}."):
        return Version(
            method.name,
            method.label,
            method.title,
            method.extent,
            grid=method.identity.grid,
            cluster=method.identity.hashes.get("cluster"),
            is_finished=is_finished,
            checkpoint=("all" if method.file(CHECKPOINT) in checkpoints else "some")
            if checkpoints
            else None,
            done_share=method.done_share if checkpoints else 0.0,
            callback_effect=method.callback_effect,
            n_trials=len(method.search.get("trials", ())),
            chosen=method.summary.get("tuned", method.search.get("chosen")),
            state_groups=[state.seeds for state in method.final_states] if is_finished else (),
            **whereabouts,
        )


class Survey:
    """The ``Evidence`` about some versions, and the way from a version to its files.

    Args:
        stored: The files of each version.
        experiment: The experiment of the call.
        recognizer: The comparison with its methods.
        skips_damage: Whether a damaged file is computed again instead of being reported.

    Attributes:
        setups: The runs of the call with their events, as far as they are known, by name.
    """

    def __init__(
        self,
        stored: Mapping[Version, StoredMethod],
        experiment: Experiment,
        recognizer: Recognizer,
        *,
        skips_damage: bool,
    ) -> None:
        self.stored = dict(stored)
        self.setups: dict[str, Setup] = {}
        self._experiment = experiment
        self._recognizer = recognizer
        self._skips_damage = skips_damage
        self._like: dict[tuple[Setup, Version], Setup] = {}
        self._is_intact: dict[Version, bool] = {}

    def follow(self, backup: Path) -> None:
        """Look for the methods of the folder's latest call in their backup from now on."""
        present = [version for version in self.stored if version.place == "folder"]
        if present:
            run = FolderContents(backup)
            self.stored |= {version: StoredMethod(run, version.name) for version in present}

    def result(self, version: Version, name: str) -> Result:
        """Return a version's result under the name of a method of the call."""
        return result_of(self.stored[version], name)

    def like(self, setup: Setup, version: Version) -> Setup:
        """Return a setup with the evaluation times and the executor of a finished version."""
        if (setup, version) not in self._like:  # This may generate the events of a stream again.
            self._like[setup, version] = like_result(setup, self.result(version, setup.name))
        return self._like[setup, version]

    def shared_differences(self, name: str, version: Version) -> list[str]:
        """See ``Evidence``."""
        return self._recognizer.shared_differences(name, self.stored[version])

    def resembles(self, name: str, version: Version) -> bool:
        """See ``Evidence``."""
        return self._recognizer.resembles(name, self.stored[version])

    def obstacle(self, name: str, version: Version) -> str:
        """See ``Evidence``."""
        return self._recognizer.obstacle(name, self.stored[version])

    def has_same_trials(self, name: str, version: Version) -> bool:
        """See ``Evidence``."""
        method = self.stored[version]
        return has_same_scores(self._experiment, method.search) and self._recognizer.fits_search(
            name, method
        )

    def has_whole_search(self, name: str, version: Version) -> bool:
        """See ``Evidence``."""
        method = self.stored[version]
        return "chosen" in method.search and set(
            self._recognizer.differences(name, method)
        ).isdisjoint(OWN_INPUTS)

    def is_intact(self, version: Version) -> bool:
        """See ``Evidence``. A damaged file raises ``InvalidInput``, unless it is skipped."""
        if version not in self._is_intact:
            try:
                self._is_intact[version] = self._has_files(self.stored[version])
            except InvalidInput as error:
                if not self._skips_damage or isinstance(error, NewerFormat):
                    raise
                self._is_intact[version] = False
        return self._is_intact[version]

    def _has_files(self, method: StoredMethod) -> bool:
        if not method.is_finished:
            for checkpoint in method.checkpoints:
                verify_checkpoint(checkpoint)
            return True
        if can_derive_scores(self._experiment.problem_at(0).value):
            if not method.file(MEASURED).is_file():
                return False
            folders.read_arrays(method.file(MEASURED), "measured metrics")
        method.run.shared.links.get(method.name)
        for state in method.final_states:
            verify_checkpoint(state.file)
        if not method.file(MODEL).is_file():
            return self._experiment.record.final == "none"
        return bool(FinalModels.load(method.file(MODEL), tuple(method.summary["seeds"])))

    def is_rescored(self, version: Version) -> bool:
        """See ``Evidence``."""
        result = self.result(version, version.name)
        return with_current_scores(result, self._experiment) is not result

    def aligned(self, name: str, leading: Version, version: Version) -> tuple[set[int], str]:
        """See ``Evidence``. Until a search has chosen its values, all seeds are assumed to fit."""
        if name not in self.setups:
            return set(version.extent.seeds), ""
        return aligned_seeds(self.like(self.setups[name], leading), self.result(version, name))
