"""Saving results that are in memory to a new run folder.

A result's ``session`` holds the parts that exist only in memory, and is None if the result was
loaded from a folder.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from decentral._internal import ranks
from decentral.errors import Conflict
from decentral.storage import folder as folders
from decentral.storage.manifest import SAVED, Manifest
from decentral.storage.provenance import software
from decentral.storage.writer import (
    NOT_RUNNABLE,
    RunWriter,
    event_entries,
    locked_for_job,
)


def save_results(
    results: Sequence[Any],
    out: str | os.PathLike,
    *,
    overwrite: bool = False,
    tuned_spec: str | None = None,
) -> Path:
    """Write results to a new run folder and return its path. See :meth:`decentral.Result.save`."""
    # Results are stored under names that are safe in paths. The manifest keeps the
    # original ones as titles.
    file_names = folders.file_names([result.name for result in results])
    results = [dataclasses.replace(result, name=file_names[result.name]) for result in results]
    _check_savable(results, out)
    infos = {result.name: dict(result.info) for result in results}

    # A shared trace is stored once, under the name of its first result.
    name_by_hash = {}
    trace_names = {}
    for name, info in infos.items():
        # For a result without a hash, its unique name stands in, so that it shares no trace.
        trace_hash = tuple(info.get("trace_hash", name))
        trace_names[name] = name_by_hash.setdefault(trace_hash, name)
    traces = {
        result.name: result.trace for result in results if result.name in name_by_hash.values()
    }
    node_labels = next(
        (trace.seed_runs[0].labels for trace in traces.values() if trace is not None), ()
    )
    trace_hashes = {name: infos[name].get("trace_hash", ()) for name in traces}
    manifest = Manifest.new(
        name=Path(out).resolve().name,
        device=False,
        kind=SAVED,
        **event_entries(results[0].seeds, trace_names, trace_hashes, node_labels or ()),
        warnings=[text for result in results for text in result.warnings],
        titles={name: title for title, name in file_names.items()},
    )
    for result in results:
        origin = result.place and result.place.step_size_origin
        manifest = manifest.with_method(result.name, computed_by=software_of(result), steps=origin)
    tuning = _tuning_of(results)
    with (
        _replacing_run(Path(out), manifest, overwrite) as path,
        RunWriter.create(path, manifest) as writer,
    ):
        if tuning and ranks.is_first():
            folders.write_json(writer.claim("tuning.json"), tuning)
        if tuned_spec and ranks.is_first():
            folders.write_bytes(writer.claim("tuned.toml"), tuned_spec.encode())
        writer.write_spec(_description(manifest, results))
        for name, trace in traces.items():
            if trace is not None:
                writer.write_trace(name, trace)
        for result in results:
            what_to_keep = result.session.setup.record.final if result.session else "checkpoint"
            writer.write_result(result, what_to_keep)
        writer.write_summary(results)
    return Path(out)


def software_of(result: Any) -> list[dict[str, Any]]:
    """Return the ``versions`` and the ``package_hash`` of all that has computed a result."""
    place = result.place
    return place.run.manifest.software_of(place.algorithm) if place else [dict(software())]


@contextlib.contextmanager
def _replacing_run(out: Path, manifest: Manifest, overwrite: bool) -> Iterator[Path]:
    """Yield a free folder, whose run is in ``out`` if the block succeeds."""
    ranks.barrier("the creation of a run folder")
    if not ranks.on_first(lambda: folders.require_free(out, overwrite), "the saving of a run"):
        yield out
        return
    replacement = out / folders.REPLACEMENT
    discard = ranks.first_only(folders.discard)
    mark_moving = partial(manifest.changed(identities={}).write, out)
    with locked_for_job(out):
        discard(replacement)  # A killed process may have left one.
        try:
            yield replacement
        except BaseException:
            discard(replacement)
            raise
        ranks.on_first(
            lambda: folders.replace_run(out, replacement, mark_moving), "the saving of a run"
        )


def _tuning_of(results: Sequence[Any]) -> dict[str, Any]:
    """Return the contents of ``tuning.json`` with the trials of all tuned results."""
    merged = {}
    for result in results:
        if result.session:
            tuning, name = result.session.setup.tuning or {}, result.session.setup.name
        elif result.place:
            run, name = result.place.run.locate(result.place.algorithm)
            tuning = run.tuning
        else:
            continue
        if entry := tuning.get("algorithms", {}).get(name):
            merged |= {"seeds": tuning.get("seeds"), "target": tuning.get("target")}
            merged.setdefault("algorithms", {})[result.name] = entry
    return merged


def _check_savable(results: Sequence[Any], out: str | os.PathLike) -> None:
    if any(
        result.place and result.place.run.path.resolve() == Path(out).resolve()
        for result in results
    ):
        message = (
            f"One of the results is already stored in {out}, so saving would overwrite it. "
            "Choose another folder."
        )
        raise Conflict("--out", message, str(out))
    if any(result.seeds != results[0].seeds for result in results):
        seeds = [result.seeds for result in results]
        message = (
            f"All results in a run folder must have the same seeds, but these have {seeds}. Save "
            "them separately."
        )
        raise Conflict("seeds", message, seeds)


def _description(manifest: Manifest, results: Sequence[Any]) -> bytes:
    """Return a ``spec.toml`` that describes saved results but cannot be run."""
    import tomli_w

    first = results[0]
    topology = {"description": first.topology}
    if first.info.get("workers"):
        topology["n"] = first.info["workers"]
    tables = {
        "name": manifest.name,
        "seeds": len(first.seeds),
        "topology": topology,
        "problem": {"description": first.problem},
        "algorithm": [{"name": result.name} for result in results],
    }
    return (NOT_RUNNABLE + tomli_w.dumps(tables)).encode()
