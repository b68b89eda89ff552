"""Saving results that are in memory to a new run folder.

A result's ``session`` holds the parts that exist only in memory, and is None if the result was
loaded from a folder.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral.errors import Conflict
from decentral.results import folder as folders
from decentral.results.writer import NOT_RUNNABLE, RunWriter, event_entries, new_manifest


def save_results(
    results: Sequence[Any], out: str | os.PathLike, *, overwrite: bool = False
) -> Path:
    """Write results to a new run folder and return its path. See :meth:`decentral.Result.save`."""
    # Results are stored under names that are safe in paths. The manifest keeps the
    # original ones as titles.
    file_names = folders.file_names([result.name for result in results])
    results = [dataclasses.replace(result, name=file_names[result.name]) for result in results]
    _check_savable(results, out)
    # Values that are computed on demand may fail, and an existing run must not be removed
    # before that is known.
    infos = {result.name: dict(result.info) for result in results}
    for result in results:
        _ = result.final_models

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
    manifest = new_manifest(
        Path(out).resolve().name,
        device=False,
        kind=folders.SAVED,
        **event_entries(results[0].seeds, trace_names, trace_hashes, node_labels or ()),
        warnings=[text for result in results for text in result.warnings],
        titles={name: title for title, name in file_names.items()},
    )
    with RunWriter.create(out, manifest, overwrite=overwrite) as writer:
        writer.write_spec(_description(manifest, results))
        for name, trace in traces.items():
            if trace is not None:
                writer.write_trace(name, trace)
        for result in results:
            what_to_keep = result.session.setup.record.final if result.session else "checkpoint"
            writer.write_result(result, what_to_keep)
        writer.write_summary(results)
    return writer.path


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


def _description(manifest: Mapping[str, Any], results: Sequence[Any]) -> bytes:
    """Return a ``spec.toml`` that describes saved results but cannot be run."""
    import tomli_w

    first = results[0]
    topology = {"description": first.topology}
    if first.info.get("workers"):
        topology["n"] = first.info["workers"]
    tables = {
        "name": manifest["name"],
        "seeds": len(first.seeds),
        "topology": topology,
        "problem": {"description": first.problem},
        "algorithm": [{"name": result.name} for result in results],
    }
    return (NOT_RUNNABLE + tomli_w.dumps(tables)).encode()
