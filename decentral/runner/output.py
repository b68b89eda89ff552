"""The files that a run from a spec writes beside its results: its inputs at the start, and its figures at the end."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from decentral.errors import Conflict
from decentral.plotting.style import save_figure
from decentral.plotting.tuning import plot_tuning
from decentral.results import folder as folders
from decentral.results.arithmetic import arithmetic_settings
from decentral.results.comparison import Comparison
from decentral.results.result import RunFolder
from decentral.results.writer import RunWriter, event_entries
from decentral.simulation.setup import Setup
from decentral.spec.build import resolved_toml, step_size_origins
from decentral.spec.hashing import hash_of
from decentral.spec.spec import Spec


def manifest_events(setups: Sequence[Setup]) -> dict[str, Any]:
    """Return the manifest's entries for the seeds, the traces and their hashes."""
    hashes = {
        setup.name: setup.events.hashes
        for setup in setups
        if setup.events is not None and setup.trace_name == setup.name
    }
    labels = setups[0].environments[0].topology.labels
    return event_entries(
        setups[0].seeds, {setup.name: setup.trace_name for setup in setups}, hashes, labels or ()
    )


def write_inputs(writer: RunWriter, spec: Spec, setups: Sequence[Setup]) -> None:
    """Write the manifest, the spec with its derived values, and the events."""
    text = resolved_toml(spec, setups)
    writer.manifest.setdefault("steps", step_size_origins(spec, setups))
    # The user's code may have imported and configured PyTorch since the manifest was created.
    writer.update(spec_hash=hash_of(text), arithmetic=arithmetic_settings(), **manifest_events(setups))
    writer.write_spec(text)
    write_traces(writer, setups)


def write_traces(writer: RunWriter, setups: Sequence[Setup]) -> None:
    """Write each distinct trace, unless ``record.trace`` is false."""
    for setup in setups:
        if setup.record.trace and setup.trace_name == setup.name:
            writer.write_trace(setup.name, setup.trace)


def write_figures(results: Comparison) -> list[Path]:
    """Draw the overview, and the tuning figure if there is one, and return their paths."""
    assert results.folder is not None
    run = RunFolder(results.folder)
    paths = []
    try:
        paths.append(save_figure(results.plot(title=run.name), folders.claim(run.path, "overview.png")))
        if run.tuning:
            paths.append(
                plot_tuning(run.tuning, folders.claim(run.path, "tuning.png"), run.manifest.get("titles"))
            )
    except Conflict as error:  # The results are complete, so the run has not failed.
        warnings.warn(f"A figure was not saved. {error}", stacklevel=2)
    return paths
