"""The results in a run folder."""

from __future__ import annotations

from functools import cached_property

from decentral._internal import files
from decentral.results.result import Place, Result, with_new_name
from decentral.storage import folder as folders
from decentral.storage.contents import FolderContents
from decentral.storage.methods import StoredMethod

_NOT_INFO = ("seeds", "problem", "topology", "final", "trace", "method", "settings")
"""The entries of an algorithm in ``summary.json`` that are not part of ``Result.info``."""


class RunFolder(FolderContents):
    """A run folder whose contents are also available as results."""

    @cached_property
    def results(self) -> dict[str, Result]:
        """The result of every algorithm that has recorded metrics, by name."""
        return {name: result_of(StoredMethod(self, name), name) for name in self.with_results}


def result_of(method: StoredMethod, name: str) -> Result:
    """Return a stored method's result so far, under the name that it has in some call."""
    run, stored_name = method.run, method.name
    with files.blaming(run.path / "summary.json", "summary", advice=folders.DAMAGED):
        entry = run.summary["algorithms"][stored_name]
        result = Result(
            stored_name,
            tuple(entry["seeds"]),
            run.metrics[stored_name],
            {key: value for key, value in entry.items() if key not in _NOT_INFO},
            dict(run.wall_s.get(stored_name, {})),
            problem=str(entry.get("problem", run.spec.get("problem", {}).get("kind", ""))),
            topology=str(entry.get("topology", run.spec.get("topology", {}).get("kind", ""))),
            place=Place(run, stored_name),
            settings=dict(entry.get("settings", {})),
            method=str(entry.get("method", "")),
        )
    return result if name == stored_name else with_new_name(result, name)
