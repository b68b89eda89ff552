"""The run folders from which figures are drawn, and the rules for reusing them."""

from __future__ import annotations

import hashlib
import json
import re
import shlex
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from decentral._internal.config.overrides import read_tables
from decentral.errors import Conflict, InvalidInput, RunFailed
from decentral.results.run_folder import RunFolder
from decentral.storage import folder as folders
from decentral.storage import provenance
from decentral.storage.manifest import Manifest
from paper_figures._lib.stored import TABLES, StoredRun

OUTDATED = "outdated"
"""The folder, among the run folders, that keeps the runs that were replaced."""
LONGEST_NAME = 150

Run = RunFolder | StoredRun


@dataclass(frozen=True)
class Experiment:
    """A spec with overrides, and the run folder that holds its results.

    Args:
        spec: The name of a packaged experiment.
        overrides: Overrides as on the command line, such as ``("topology.kind=star",)``.
        folder: The name of the run folder. By default it consists of the name of the spec
            and the overrides.
        may_diverge: Whether a run that ends with a non-finite state is a valid result.
        stored: The metrics to keep in a committed table, for an expensive experiment. The table
            replaces the run folder for as long as the spec is unchanged, whatever the code.
        prepare: A function that writes the input files of the full run.
    """

    spec: str
    overrides: tuple[str, ...] = ()
    folder: str = ""
    may_diverge: bool = False
    stored: tuple[str, ...] = ()
    prepare: Callable[[], None] | None = None

    @property
    def name(self) -> str:
        """The name of the run folder.

        A hash keeps default names distinct if they must be shortened or escaped.
        """
        if self.folder:
            return self.folder
        full_name = ",".join([self.spec.replace("/", "-"), *self.overrides])
        safe_name = re.sub(r"[^\w.,=+-]", "_", full_name)[:LONGEST_NAME]
        if safe_name == full_name:
            return safe_name
        return f"{safe_name}-{hashlib.sha256(full_name.encode()).hexdigest()[:8]}"

    def path(self, runs: Path, *, smoke: bool = False) -> Path:
        """Return the run folder inside the directory ``runs``."""
        return runs / (f"{self.name}-smoke" if smoke else self.name)

    def command(self, runs: Path, *, smoke: bool = False) -> str:
        """Return the equivalent ``decentral run`` command, which the manifest records."""
        words = ["decentral", "run", self.spec]
        if smoke:
            words.append("--smoke")
        if self.overrides:
            words += ["--set", *self.overrides]
        return shlex.join([*words, "--out", str(self.path(runs, smoke=smoke))])

    def load_spec(self, *, smoke: bool = False):
        """Return the validated spec."""
        from decentral.experiment.spec import load_spec

        return load_spec(self.spec, overrides=self.overrides, smoke=smoke)

    @property
    def table(self) -> Path:
        """The file of the committed table."""
        return TABLES / f"{self.name}.json"

    @property
    def spec_hash(self) -> str:
        """A hash of the spec's values, which needs none of its input files."""
        tables = read_tables(
            self.spec, overrides=self.overrides, smoke=False, category="experiments"
        )
        return hashlib.sha256(json.dumps(tables, sort_keys=True).encode()).hexdigest()

    def outdated(self, runs: Path, *, smoke: bool = False) -> str:
        """Return why the existing run folder is out of date, or an empty string if it is
        current or absent.
        """
        from decentral.experiment.study.identity.hashing import source_hash

        path = self.path(runs, smoke=smoke)
        if not (path / folders.MANIFEST).is_file():
            return ""
        try:
            manifest = Manifest.read(path)
        except InvalidInput:
            return "its manifest cannot be read"
        if (
            manifest.package_hash != provenance.code_hash(provenance.PACKAGE)
            or manifest.mixes_versions
        ):
            return "it was made by other code"
        if manifest.source_hash != source_hash(self.load_spec(smoke=smoke)):
            return f"it was made from another version of {self.spec}"
        return ""

    def open(self, runs: Path, *, smoke: bool = False) -> Run:
        """Return the run or its table, or raise ``InvalidInput`` if it is missing,
        unfinished or outdated.
        """
        if self.stored and not smoke:
            if not self.table.is_file() or StoredRun.read(self.table).spec_hash != self.spec_hash:
                raise Conflict(
                    "run folder",
                    f"{self.table} has no results of this spec. To compute them, run: "
                    "decentral figures",
                )
            return StoredRun.read(self.table)
        path = self.path(runs, smoke=smoke)
        command = ["decentral", "figures", "--runs", str(runs)]
        if smoke:
            command.append("--smoke")
        advice = f"To create it, run: {shlex.join(command)}"
        if not (path / "manifest.json").is_file():
            raise Conflict("run folder", f"There is no run at {path}. {advice}")
        reason = self.outdated(runs, smoke=smoke)
        if reason:
            raise Conflict(
                "run folder", f"The run at {path} is outdated because {reason}. {advice}"
            )
        run = RunFolder(path)
        if not self._is_usable(run):
            problem = f"The run at {path} cannot be used. {_failure_of(run)}"
            raise Conflict("run folder", f"{problem} {advice}")
        return run

    def set_aside(self, runs: Path, *, smoke: bool = False) -> str:
        """Move an outdated run folder into ``runs/outdated``, and return a message about it
        (empty if nothing moved).
        """
        reason = self.outdated(runs, smoke=smoke)
        if not reason:
            return ""
        path = self.path(runs, smoke=smoke)
        archive = runs / OUTDATED
        archive.mkdir(exist_ok=True)
        candidates = (
            archive / f"{path.name}-{time.strftime('%Y%m%d')}-{number}" for number in count(1)
        )
        target = path.rename(next(candidate for candidate in candidates if not candidate.exists()))
        return f"{path.name} is run again because {reason}. The old folder is now {target}."

    def make(self, runs: Path, *, smoke: bool = False) -> None:
        """Run the experiment, or resume it if the same code began it.

        An outdated folder is set aside first.
        """
        from decentral.experiment.batch import run_alone

        start_s = time.process_time()
        if self.prepare and not smoke:
            self.prepare()
        spec = self.load_spec(smoke=smoke)
        path = self.path(runs, smoke=smoke)
        self.set_aside(runs, smoke=smoke)
        runs.mkdir(parents=True, exist_ok=True)
        run_alone(spec, path, shlex.split(self.command(runs, smoke=smoke)))
        run = RunFolder(path)
        if not self._is_usable(run):
            raise RunFailed(_failure_of(run))
        if self.stored and not smoke:
            cpu_s = None if run.manifest.resumed else round(time.process_time() - start_s)
            StoredRun.of(run, self.stored, self.spec_hash, cpu_s).write(self.table)

    def _is_usable(self, run: RunFolder) -> bool:
        return run.finished and (self.may_diverge or not _has_diverged(run))


def _has_diverged(run: RunFolder) -> bool:
    """Return whether a state became NaN or infinite, or all trials of a search diverged."""
    return run.diverged or any(
        all(value is None for trial in search["trials"] for value in trial["final"])
        for search in run.tuning.get("algorithms", {}).values()
    )


def _failure_of(run: RunFolder) -> str:
    manifest = run.manifest
    if run.finished:
        return " ".join(["An algorithm has diverged.", *manifest.warnings])
    return f"It has not finished (status: {manifest.status}, error: {manifest.error})."


class Runs:
    """The run folders of one script, which ``runs[experiment]`` opens on first use.

    Attributes:
        smoke: Whether these are the small smoke-test runs, which suffice to draw a figure but not
            to judge a claim.
    """

    def __init__(self, root: Path, *, smoke: bool = False) -> None:
        self.root = root
        self.smoke = smoke
        self._opened: dict[Experiment, Run] = {}

    def __getitem__(self, experiment: Experiment) -> Run:
        if experiment not in self._opened:
            self._opened[experiment] = experiment.open(self.root, smoke=self.smoke)
        return self._opened[experiment]
