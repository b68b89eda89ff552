"""The only writer of run folders.

Runs, batches of a sweep, meta-trainings and ``Result.save`` all use it.
"""

from __future__ import annotations

import contextlib
import os
import time
import warnings
import weakref
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral._internal import ranks
from decentral.errors import (
    Conflict,
    InvalidInput,
    RunWarning,
    described,
    is_passing_fault,
    warning_kind,
)
from decentral.storage import folder as folders
from decentral.storage.checkpoint import write_checkpoint
from decentral.storage.manifest import Manifest
from decentral.storage.methods import MEASURED, MODEL
from decentral.storage.rearrangement import settle_backups
from decentral.storage.shared_files import (
    LINKS,
    METRICS,
    PARTS,
    SUMMARY,
    Arrays,
    Part,
    SharedFiles,
    write_by_method,
)

if TYPE_CHECKING:
    from decentral.trace.trace import Trace


NOT_RUNNABLE = (
    "# These results were saved from Python. This file describes them, but it cannot be run.\n"
)
"""The first line of the ``spec.toml`` of a run whose inputs were Python objects."""
METRICS_EVERY_S = 2.0
"""The least wall time between two updates of ``metrics.npz`` while a run is in progress."""
Warnings = dict[str, str]
"""The kind of each warning by its message, as in the manifest's ``warning_kinds``."""


@contextlib.contextmanager
def keeping_warnings(*, aloud: bool = True, kept: Warnings | None = None) -> Iterator[Warnings]:
    """Add each distinct user warning to ``kept`` or a new dictionary, and show it if ``aloud``."""
    original_show = warnings.showwarning
    kinds = {} if kept is None else kept

    def show(message, category, filename, lineno, file=None, line=None) -> None:
        is_user_warning = issubclass(category, UserWarning)
        if is_user_warning:
            kinds.setdefault(str(message), warning_kind(category))
        if aloud or not is_user_warning:
            original_show(message, category, filename, lineno, file, line)

    # This makes Python forget which warnings it has shown, so that a second run in the same process
    # shows them again.
    with warnings.catch_warnings():
        warnings.showwarning = show
        # If the caller reports the warnings, the filters must not hide or raise them here.
        if not aloud:
            warnings.simplefilter("always", RunWarning)
        yield kinds


@contextlib.contextmanager
def locked_for_job(path: Path) -> Iterator[None]:
    """Lock a run folder against other jobs. Rank 0 holds the lock for all ranks."""
    with contextlib.ExitStack() as stack:
        ranks.on_first(
            lambda: stack.enter_context(folders.exclusive(path)), "the locking of a run folder"
        )
        yield


def require_shared(path: Path) -> None:
    """Raise ``Conflict`` on all ranks unless they all see the same run at ``path``."""
    if ranks.count() == 1:
        return
    start = Manifest.read(path).start if (path / folders.MANIFEST).is_file() else None
    starts = ranks.all_gather(start, "the opening of a run folder")
    for rank, other in enumerate(starts):
        if other != starts[0]:
            message = (
                f"Rank {rank} does not see the same folder at {path} as rank 0. All ranks write "
                "checkpoints there, so choose a folder on a file system that all machines share."
            )
            raise Conflict("DIR", message, str(path))


class RunWriter:
    """The writer of a run folder, and the only one of its manifest. The caller holds the lock.

    All ranks make the same calls. Only rank 0 writes, except for each rank's part of a checkpoint.
    ``warnings`` may still grow, and is added to the manifest whenever that is written.
    """

    def __init__(self, path: Path, manifest: Manifest, warnings: Warnings | None = None) -> None:
        self.path = path
        self._manifest = manifest
        self._warnings = {} if warnings is None else warnings
        self._link_loads: dict[Hashable, Arrays] = {}
        self._metrics_due_s = 0.0

    @property
    def manifest(self) -> Manifest:
        """The manifest with all entries so far, which need not have been written."""
        return self._manifest

    @cached_property
    def _shared(self) -> SharedFiles:
        """The contents of the shared files, to which results are added until they are written."""
        shared = SharedFiles(self.path)
        for name, part in shared.parts.items():
            self.note_method(name, wall_s=part.wall_s)
        return shared

    @classmethod
    @contextlib.contextmanager
    def create(
        cls,
        out: str | os.PathLike | None,
        manifest: Manifest,
        warnings: Warnings | None = None,
        *,
        overwrite: bool = False,
        exists: bool = False,
        prepare: Callable[[], Manifest] | None = None,
    ) -> Iterator[RunWriter]:
        """Create and lock a run folder, yield its writer, and record how the block ended.

        ``prepare`` may change the locked folder before the manifest is written. It returns that
        manifest.
        """
        # If only rank 0 makes this call, the job must fail before an earlier run is overwritten.
        ranks.barrier("the creation of a run folder")
        path = ranks.on_first(
            lambda: str(
                out
                if exists
                else folders.create(out, manifest.name, manifest.as_json(), overwrite=overwrite)
            ),
            "the creation of a run folder",
        )
        with locked_for_job(Path(path)):
            if prepare is not None:
                entries = ranks.on_first(lambda: prepare().as_json(), "the reuse of a run folder")
                manifest = Manifest.from_json(entries, Path(path))
            directory = folders.working_directory(Path(path), manifest.input_hashes)
            writer = cls(Path(path), manifest, warnings)
            if prepare is not None or directory is not None:
                writer.update(working_directory=directory)
                ranks.barrier("the reuse of a run folder")
            with writer.recording_status():
                require_shared(writer.path)
                yield writer

    @contextlib.contextmanager
    def recording_status(self) -> Iterator[None]:
        """Record in the manifest whether the block finished, failed or was interrupted."""
        try:
            with ranks.on_failure(self._record_failure):
                yield
        except (Exception, KeyboardInterrupt) as error:
            is_interrupt = isinstance(error, KeyboardInterrupt)
            message = "interrupted" if is_interrupt else described(error)
            # On a full disk, the original error is the one to report.
            with contextlib.suppress(OSError, InvalidInput):
                self._merge(self._shared.summaries)
            with contextlib.suppress(OSError):
                can_continue = is_interrupt or is_passing_fault(error)
                self.end("interrupted" if can_continue else "failed", message)
            raise
        ranks.barrier("the end of a run")  # The checkpoints stay until every rank has finished.
        ranks.on_first(self._finish, "the end of a run")

    def _finish(self) -> None:
        self.end("finished")
        settle_backups(self.path, self.manifest)
        folders.tidy(self.path)

    def _record_failure(self, failure: Any) -> str:
        with contextlib.suppress(OSError):
            self.end("interrupted" if failure.is_signal else "failed", str(failure))
        return ""

    def claim(self, name: str) -> Path:
        """Return the path of a file that rank 0 is about to write.

        See :func:`decentral.storage.folder.claim`.
        """
        return folders.claim(self.path, name)

    def end(self, status: str, error: str | None = None) -> None:
        """Write the manifest with the final status of the run."""
        self.update(status=status, end=folders.now(), error=error)

    def note(self, **entries: Any) -> None:
        """Change entries of the manifest, which are written with the next :meth:`update`."""
        self._manifest = self._manifest.changed(**entries)

    def note_method(self, name: str, **entries: Any) -> None:
        """Do the same for the values of one method. None removes a value."""
        self._manifest = self._manifest.with_method(name, **entries)

    def update(self, **entries: Any) -> None:
        """Add the keyword arguments to the run's manifest, and write it to ``manifest.json``."""
        self.note(**entries)
        known = self.manifest.warnings
        self.note(
            warnings=[*known, *(text for text in self._warnings if text not in known)],
            warning_kinds=self.manifest.warning_kinds | self._warnings,
        )
        if ranks.is_first():
            self.manifest.write(self.path)

    @ranks.first_only
    def write_spec(self, text: bytes) -> None:
        """Write ``text``, the configuration of the run, to ``spec.toml`` in the run folder."""
        folders.write_bytes(self.claim("spec.toml"), text)

    @ranks.first_only
    def write_trace(self, name: str, trace: Trace) -> None:
        """Write the events of a run to ``trace_<name>.npz`` in the run folder."""
        trace.save(self.claim(f"trace_{name}.npz"))

    @ranks.first_only
    def remove_traces(self, names: Sequence[str]) -> None:
        """Delete the files that :meth:`write_trace` would write for these names."""
        folders.remove(self.path, *(f"trace_{name}.npz" for name in names))

    @ranks.first_only
    def add_metrics(
        self, name: str, metrics: Mapping[str, np.ndarray], *, is_complete: bool = False
    ) -> None:
        """Note an algorithm's metrics. Unless complete, they never replace longer ones."""
        stored = {} if is_complete else self._shared.metrics.get(name, {})
        for key, values in metrics.items():
            # A run that resumes from a checkpoint has fewer evaluations than the file until
            # it has caught up.
            if values.size and (key not in stored or stored[key].shape[1] <= values.shape[1]):
                stored[key] = values
        self._shared.metrics[name] = stored

    @ranks.first_only
    def write_metrics(self, name: str, metrics: Mapping[str, np.ndarray]) -> None:
        """Write ``metrics.npz`` with the metrics of an unfinished algorithm."""
        self.add_metrics(name, metrics)
        write_by_method(self.path, METRICS, self._shared.metrics)

    @ranks.first_only
    def write_progress(self, name: str, metrics: Callable[[], Mapping[str, np.ndarray]]) -> None:
        """Update ``metrics.npz`` if that is due, so that other processes can load the run."""
        began_s = time.perf_counter()
        if began_s >= self._metrics_due_s:
            self.write_metrics(name, metrics())
            ended_s = time.perf_counter()
            # Writing takes at most about a twentieth of the time.
            self._metrics_due_s = ended_s + max(METRICS_EVERY_S, 20 * (ended_s - began_s))

    def write_result(self, result: Any, final: str | None = None) -> None:
        """Write what ``Record.final`` asks to keep, and note the rest for the shared files."""
        self.add_metrics(result.name, result.metrics, is_complete=True)
        self._add_link_load(result)
        if ranks.is_first() and (measured := result.measured_metrics()):
            folders.write_arrays(self.claim(MEASURED.format(result.name)), measured)
        self.note_method(result.name, wall_s=result.wall_s)
        if ranks.is_first() and final != "none" and result.final_models is not None:
            result.final_models.save(self.claim(MODEL.format(result.name)), result.seeds)
        if final in (None, "checkpoint"):
            checkpoint = result.checkpoint()
            if checkpoint is not None:
                write_checkpoint(self.path, f"final_{result.name}", checkpoint)

    @ranks.first_only
    def mark_finished(self, result: Any) -> None:
        """Complete the stored result of one algorithm, before the whole run has ended."""
        name, shared = result.name, self._shared
        entry = summary_of(self.manifest, [result])["algorithms"][name]
        part = Part(shared.metrics[name], shared.links.get(name, {}), entry, result.wall_s)
        part.write(self.path, name)
        shared.summaries[name] = entry

    @ranks.first_only
    def write_summary(self, results: Sequence[Any]) -> None:
        """Write the shared files for all the results of the run."""
        self._merge(summary_of(self.manifest, results)["algorithms"])

    @ranks.first_only
    def _merge(self, summaries: Mapping[str, Any]) -> None:
        """Write the shared files, and then delete the parts that they replace."""
        write_by_method(self.path, METRICS, self._shared.metrics)
        write_by_method(self.path, LINKS, self._shared.links)
        if summaries:
            self.update()  # The manifest has the wall times.
            summary = summary_of(self.manifest, []) | {"algorithms": summaries}
            folders.write_json(self.claim(SUMMARY), summary)
        folders.remove(self.path, PARTS)

    @ranks.first_only
    def _add_link_load(self, result: Any) -> None:
        # Algorithms that share their events and message sizes have the same load, which takes
        # time to compute.
        session = result.session
        traffic: Hashable = result.name
        if session and session.trace is not None:
            # Unlike an address, the reference to a deleted trace never equals that to a new one.
            traffic = weakref.ref(session.trace), session.message_sizes
        if traffic not in self._link_loads:
            self._link_loads[traffic] = result.link_load() or {}
        self._shared.links[result.name] = self._link_loads[traffic]


def event_entries(
    seeds: Sequence[int],
    trace_names: Mapping[str, str],
    hashes: Mapping[str, Sequence[str]],
    labels: Sequence[Hashable] = (),
) -> dict[str, Any]:
    """Return the manifest's entries for each algorithm's trace and each trace's hashes.

    ``paired`` says what several algorithms have in common: the whole trace, or only
    their random draws.
    """
    if len(trace_names) == 1:
        paired = None
    elif len(hashes) == 1:
        paired = "trace"
    else:
        paired = "random_streams"
    entries = {"seeds": list(seeds), "trace": dict(trace_names), "paired": paired}
    entries["trace_hash"] = {name: list(per_seed) for name, per_seed in hashes.items()}
    if labels:
        entries["labels"] = [str(label) for label in labels]
    return entries


def summary_of(manifest: Manifest, results: Sequence[Any]) -> dict[str, Any]:
    """Return the contents of ``summary.json`` for the results of a run."""
    algorithms = {
        result.name: result.summary() | {"trace": manifest.trace[result.name]} for result in results
    }
    return {
        "name": manifest.name,
        "seeds": manifest.seeds,
        "paired": manifest.paired,
        "algorithms": algorithms,
    }
