"""The manifest of a run folder, which says what was asked for, by whom, and how it ended."""

from __future__ import annotations

import dataclasses
import itertools
import types
import typing
from collections.abc import Mapping
from dataclasses import field
from pathlib import Path
from typing import Any, Literal

from decentral._internal import files, ranks
from decentral.storage import folder as folders
from decentral.storage import formats
from decentral.storage.extent import Extent
from decentral.storage.provenance import is_present, provenance, software

META_TRAINING = "meta-training"
"""The kind of a meta-training. An ordinary run has no kind."""
SAVED = "saved"
"""The kind of results that were made from Python objects, and have no runnable spec."""


@dataclasses.dataclass(frozen=True)
class Identity:
    """Everything on which the result of one method depends. The method's name is no part of it.

    Attributes:
        hashes: The hash of each input, by the name that error messages use. They notice every
            edit, but another version of decentral or JAX may give other hashes.
        grid: The values that the user has listed for the search, by dotted key.
        unchecked_reason: Why an edit of the user's code may leave the hashes unchanged, or an
            empty string.
        settings: The inputs by their documented names, by which other versions recognize the
            method. Formats 0 and 1 have none.
    """

    hashes: dict[str, str]
    grid: dict[str, list]
    unchecked_reason: str = ""
    settings: dict[str, Any] = field(default_factory=dict)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Manifest:
    """The contents of ``manifest.json``, whose keys ``docs/file_formats.md`` explains.

    Entries about single methods are keyed by the names that the methods' files have. ``source``
    is the spec as it was stored, which ``formats.current_spec`` migrates. ``outdated`` lists the
    overwritten methods.
    """

    format: int = formats.FORMAT
    revision: int = 0
    status: Literal["running", "finished", "failed", "interrupted"] | None = None
    kind: str | None = None
    name: str = ""
    start: str | None = None
    end: str | None = None
    error: str | None = None
    diverged: bool = False
    needs_update: bool = False
    warnings: list[str] = field(default_factory=list)
    warning_kinds: dict[str, str] = field(default_factory=dict)

    # The provenance.
    versions: dict[str, str | None] = field(default_factory=dict)
    commit: dict[str, Any] | None = None
    package_hash: str | None = None
    command_line: list[str] | None = None
    arithmetic: dict[str, Any] = field(default_factory=dict)
    host: dict[str, Any] = field(default_factory=dict)
    device: dict[str, Any] = field(default_factory=dict)
    ranks: int = 1
    flags: dict[str, Any] = field(default_factory=dict)
    resumed: list[dict[str, Any]] = field(default_factory=list)
    mixes_versions: bool = False
    computed_by: dict[str, list[dict[str, Any]]] = field(default_factory=dict)

    # The request.
    source: dict[str, Any] = field(default_factory=dict)
    source_hash: str | None = None
    spec_hash: str | None = None
    input_hashes: dict[str, str] = field(default_factory=dict)
    working_directory: str | None = None
    identities: Mapping[str, Identity] | None = None
    extent: Extent = field(default_factory=Extent)
    hashed_stop: dict[str, float] = field(default_factory=dict)
    inherited_tuning_seeds: list[int] = field(default_factory=list)
    measured_s: float | None = None
    titles: dict[str, str] = field(default_factory=dict)
    entry_labels: dict[str, str] = field(default_factory=dict)
    log: list[str] = field(default_factory=list)
    live: dict[str, Any] | None = None

    # The work of earlier calls.
    run_id: str | None = None
    extended: list[dict[str, Any]] = field(default_factory=list)
    shorter_runs: dict[str, dict[str, Any]] = field(default_factory=dict)
    grows_from: dict[str, str] = field(default_factory=dict)
    omitted: list[str] = field(default_factory=list)
    outdated: list[str] = field(default_factory=list)

    # The runs.
    seeds: list[int] = field(default_factory=list)
    labels: list[str] = field(default_factory=list)
    paired: Literal["trace", "random_streams"] | None = None
    trace: dict[str, str] = field(default_factory=dict)
    trace_hash: dict[str, list[str]] = field(default_factory=dict)
    steps: dict[str, str] = field(default_factory=dict)
    callback_effects: dict[str, str] = field(default_factory=dict)
    merged_with: list[str] = field(default_factory=list)
    wall_s: dict[str, Any] = field(default_factory=dict)
    tuning_wall_s: dict[str, float] = field(default_factory=dict)
    devices: int | None = None
    cost: dict[str, float] = field(default_factory=dict)

    @classmethod
    def new(
        cls, command_line: list[str] | None = None, *, device: bool = True, **entries: Any
    ) -> Manifest:
        """Return the manifest of a run that starts now, with any further ``entries``."""
        begun = {"status": "running", "start": folders.now(), "revision": len(formats.CHANGES)}
        return cls(**begun, **provenance(command_line, device=device), **entries)

    @classmethod
    def read(cls, folder: Path) -> Manifest:
        """Return the manifest of a run folder of any format up to the current one."""
        return cls.from_json(folders.read_json(folder / folders.MANIFEST, "manifest"), folder)

    @classmethod
    def from_json(cls, stored: dict[str, Any], folder: Path) -> Manifest:
        """Return the manifest with the entries that a folder stores."""
        path = folder / folders.MANIFEST
        formats.require_known(stored, path)
        with files.blaming(path, "manifest", folders.INTACT, folders.DAMAGED):
            entries = formats.current_manifest(stored, folder)
            entries = {key: entries[key] for key in _TYPES if key in entries}
            for key, value in entries.items():
                if not isinstance(value, _TYPES[key]):
                    raise ValueError(f"{key} is {value!r}")
            for used in itertools.chain(*entries.get("computed_by", {}).values()):
                if not isinstance(used["versions"], dict) or "package_hash" not in used:
                    raise ValueError(f"computed_by has {used!r}")
            entries["extent"] = _extent(entries.get("extent", {}))
            if entries.get("identities"):
                entries["identities"] = {
                    name: _identity(name, entry, entries.get("revision", 0))
                    for name, entry in entries["identities"].items()
                }
        return cls(**entries)

    def as_json(self) -> dict[str, Any]:
        """Return the entries as they are stored. Most are left out if they have their default."""
        empty = Manifest()
        entries = {
            key: value._asdict() if isinstance(value, Extent) else value
            for key, value in vars(self).items()
            if key in _ALWAYS_STORED or value != getattr(empty, key)
        }
        if self.identities:
            keys = [each.name for each in dataclasses.fields(Identity)]
            entries["identities"] = {
                name: {key: getattr(identity, key) for key in keys}
                for name, identity in self.identities.items()
            }
        return folders.in_json(entries)

    def write(self, folder: Path) -> None:
        """Replace the manifest of a folder."""
        folders.write_json(folders.claim(folder, folders.MANIFEST), self.as_json())

    def changed(self, **entries: Any) -> Manifest:
        """Return a copy with other entries."""
        return dataclasses.replace(self, **entries)

    def with_method(self, name: str, **entries: Any) -> Manifest:
        """Return a copy with other values for one method. None removes a value."""
        tables = {key: getattr(self, key) | {name: value} for key, value in entries.items()}
        for table in tables.values():
            if table[name] is None:
                del table[name]
        return self.changed(**tables)

    def resumed_now(self) -> Manifest:
        """Return the manifest of a run that is running again, which logs the time and versions."""
        current = provenance(None)
        resumption = {"start": folders.now(), "commit": current["commit"], **software()}
        if ranks.count() > 1:
            resumption["ranks"] = ranks.count()
        if current["device"] != self.device:
            resumption["device"] = current["device"]
        return self.changed(
            resumed=[*self.resumed, resumption],
            mixes_versions=self.mixes_versions or self.package_hash != current["package_hash"],
            status="running",
            end=None,
            error=None,
            diverged=False,
            needs_update=False,
        )

    @property
    def is_of_this_version(self) -> bool:
        """Whether the present code and libraries began the run."""
        return is_present(self._software)

    @property
    def _software(self) -> dict[str, Any]:
        return {"versions": self.versions, "package_hash": self.package_hash}

    @property
    def is_moving(self) -> bool:
        """Whether the folder's files are being replaced, so that its newest backup stands in."""
        return self.identities == {}

    @property
    def checkpoint_owner(self) -> str:
        """The name in the run's checkpoints, which a call may inherit from an earlier one."""
        # The hash of a spec's text changes during tuning, and only a meta-training has no other.
        return self.run_id or f"{self.start} {self.source_hash or self.spec_hash} {self.flags}"

    def title_of(self, name: str) -> str:
        """Return the user's label of a method, given the name that its files use."""
        return str(self.titles.get(name, name))

    def label_of(self, name: str) -> str:
        """Return a method's key in its call. Unlike the name of its files, it is any text."""
        return self.entry_labels.get(name, name)

    def software_of(self, name: str) -> list[dict[str, Any]]:
        """Return the ``versions`` and the ``package_hash`` of all that has computed a method."""
        return self.computed_by.get(name, [self._software])


_ALWAYS_STORED = (
    *("format", "revision", "end", "error", "warnings", "warning_kinds"),
    *("commit", "command_line", "input_hashes", "paired"),
)


def _stored_types(hint: Any) -> tuple[type, ...]:
    """Return the types that JSON may have for a field."""
    origin = typing.get_origin(hint) or hint
    if origin in (types.UnionType, typing.Union):
        return tuple(kind for option in typing.get_args(hint) for kind in _stored_types(option))
    in_json = {Literal: (str,), Extent: (dict,), Mapping: (dict,), float: (float, int)}
    return in_json.get(origin, (origin,))


_TYPES = {name: _stored_types(hint) for name, hint in typing.get_type_hints(Manifest).items()}


def _extent(entry: Mapping[str, Any]) -> Extent:
    extent = Extent(**entry)
    return Extent(
        tuple(map(int, extent.seeds)),
        dict(extent.stop),
        tuple(map(int, extent.tuning_seeds)),
        dict(extent.tuning_stop),
    )


def _identity(name: str, entry: Any, revision: int) -> Identity:
    match entry:
        case {"hashes": dict(), "grid": dict(grid)} if folders.is_file_name(name):
            identity = Identity(**entry)
            has_lists = all(isinstance(values, list) for values in grid.values())
            if has_lists and isinstance(identity.settings, dict):
                settings = formats.current_settings(identity.settings, revision)
                return dataclasses.replace(identity, settings=settings)
    raise ValueError(f"the identity of {name} is {entry!r}")
