"""The test whether stored work belongs to a method of a call.

Within one version of decentral and its libraries, the hashes of the two identities decide. Another
version or another kind of device may trace other programs, so an input then counts as changed only
if its settings differ too. A version's repairs and its events tell whether it would compute another
result.
"""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Mapping
from itertools import filterfalse
from typing import Any

from decentral._internal.config.plugins import named_in
from decentral.errors import InvalidInput, collected_warnings
from decentral.experiment.experiment import Experiment
from decentral.experiment.spec import validate
from decentral.experiment.study.identity.extents import extent_of, with_extent
from decentral.experiment.study.identity.input_files import require_same_inputs
from decentral.experiment.study.identity.methods import (
    LARGE_DATA,
    OWN_CODE,
    OWN_INPUTS,
    CallIdentity,
    events_hash,
    identities_of,
    input_of,
    is_hashed_alike,
    other_settings,
    shared_identity,
    traced_methods,
    with_part_of_grid,
)
from decentral.experiment.study.records import EDITED, OTHER_RECORD
from decentral.experiment.tuning.trials import scores_alike
from decentral.protocol.defaults import describe_protocol
from decentral.results.record import Record
from decentral.simulation.descriptions import Description, describe
from decentral.simulation.fingerprint import tree_hash
from decentral.simulation.setup import Setup
from decentral.simulation.traces import generating_once
from decentral.storage.checkpoint import read_checkpoint
from decentral.storage.faults import faults_of
from decentral.storage.formats import (
    current_spec,
    defaults_since,
    has_algorithms,
    may_differ_in_format_0,
    repairs_since,
)
from decentral.storage.manifest import Manifest
from decentral.storage.methods import StoredMethod
from decentral.storage.provenance import software

RECORD = "record"
"""The input that all methods share, but that may change between the calls of a folder."""
_OWN_SETTING = r"(algorithm|protocol)(?!\.numbers).*"
_SHOWN_SETTINGS = 3


class Recognizer:
    """The comparison of stored work with the methods of a call, whatever its seeds and stop.

    The hashes of a stored method cover its events, and the problems and graphs of its seeds. They
    are therefore compared with those that the call's method has with the same extent.
    """

    def __init__(
        self, experiment: Experiment, identities: Mapping[str, CallIdentity], manifest: Manifest
    ) -> None:
        self._experiment = experiment
        self._identities = identities
        self._manifest = manifest
        self._extent = extent_of(experiment)
        self._known: dict[str, CallIdentity | None] = {}
        self._of_specs: dict[tuple, dict[str, str]] = {}
        self._generate = generating_once()

    def resembles(self, name: str, stored: StoredMethod) -> bool:
        """Return whether a stored method agrees with ``name`` in the settings that both state."""
        identity = self._identities[name]
        own, others = identity.settings, stored.identity.settings
        # A search is described by its first trial, which depends on the grid.
        pattern = _OWN_SETTING if identity.grid == stored.identity.grid else "algorithm"
        return all(
            own[key] == others[key] or own[key] is None or others[key] is None
            for key in own.keys() & others.keys()
            if re.fullmatch(pattern, key)
        )

    def obstacle(self, name: str, stored: StoredMethod) -> str:
        """Say briefly why a stored method's run is not that of ``name``, or return ``""``."""
        return OTHER_RECORD if self._has_other_record(name, stored) else self._cause(name, stored)

    def fits_search(self, name: str, stored: StoredMethod) -> bool:
        """Return whether a stored method's trials are those of ``name``, whatever it records."""
        if self._has_other_record(name, stored):
            record = _stored_record(self._experiment.record, stored.identity.settings)
            if record is None or not scores_alike(self._experiment, record):
                return False
        return not self._cause(name, stored)

    def _has_other_record(self, name: str, stored: StoredMethod) -> bool:
        return RECORD in stored.identity.hashes and RECORD in self.differences(name, stored)

    def _cause(self, name: str, stored: StoredMethod) -> str:
        """Name what has changed in the code, the settings or the shared inputs, if anything."""
        identity = self._identity(name, stored, is_whole=True)
        if identity is None:
            return EDITED
        manifest = stored.run.manifest
        changed = self._differences(identity, stored)
        if self._has_other_record(name, stored):
            changed.remove(RECORD)
        repairs = repairs_since(manifest.revision, identity.settings)
        if not changed:
            repairs += [fault.value for fault in faults_of(stored, identity.settings)]
        if repairs or not changed:
            return " and ".join(repairs)
        spec = self._experiment.tables or {}
        if defaults := defaults_since(manifest.revision, identity.settings, spec):
            return " and ".join(defaults)
        if changed == ["events"] and not manifest.is_of_this_version:
            return "this version gives it other events"
        names = [
            name for name in self._other_settings(identity, stored) if input_of(name) in changed
        ]
        names = [name for name in names if name != "events"]
        is_unsure = not stored.identity.settings or all(map(_is_of_code, names))
        if is_unsure and not manifest.is_of_this_version:
            return f"{EDITED}, or stored by a version that cannot be compared"
        return _account(identity, stored, names)

    def differences(self, name: str, stored: StoredMethod) -> list[str]:
        """Return the names of the inputs in which a stored method differs, with its extent."""
        return self._differences(self._identities[name], stored)

    def _differences(self, identity: CallIdentity, stored: StoredMethod) -> list[str]:
        changed = _other_hashes(identity, stored.identity.hashes)
        if not changed or is_hashed_alike(stored.identity, stored.run.manifest):
            return changed
        if stored.identity.settings:
            inputs = set(map(input_of, self._other_settings(identity, stored)))
            return [key for key in changed if key in inputs]
        if may_differ_in_format_0(self._experiment.problem_at(0).value):
            return changed
        changed = _other_hashes(identity, self._present_hashes(stored))
        if OWN_CODE in changed and identity.built_in and _has_run(stored, identity.built_in):
            changed.remove(OWN_CODE)
        return changed

    def shared_differences(self, name: str, stored: StoredMethod) -> list[str]:
        """Return the names of the shared inputs that the user is known to have changed."""
        manifest = stored.run.manifest
        if _is_plain_spec(manifest) and not manifest.is_of_this_version:
            # The call may state the defaults that have changed since, or omit them.
            request, stored_request = (
                (current_spec(each.source, manifest.revision), each.input_hashes)
                for each in (self._manifest, manifest)
            )
            if request == stored_request:
                return []  # The new version has made any change, so another folder would not help.
        identity = self._identity(name, stored, is_whole=False)
        if identity is None:
            return []
        changed = self._differences(identity, stored)
        if not manifest.is_of_this_version and stored.identity.settings:
            # Code may only seem edited, so it is computed again instead of being refused.
            certain = filterfalse(_is_of_code, self._other_settings(identity, stored))
            changed = list(filter(set(map(input_of, certain)).__contains__, changed))
        elif manifest.versions.get("jax") != software()["versions"]["jax"]:
            changed = [key for key in changed if key != "problem"]  # It has a program in its hash.
        return [key for key in changed if key not in (*OWN_INPUTS, RECORD)]

    def _other_settings(self, identity: CallIdentity, stored: StoredMethod) -> list[str]:
        settings = Description(identity.settings, identity.defaults)
        return other_settings(self._experiment, settings, stored.identity)

    def _identity(self, name: str, stored: StoredMethod, *, is_whole: bool) -> CallIdentity | None:
        """Return a method's identity with a stored extent, or None if it cannot run with that."""
        extent = stored.hashed_extent.or_else(self._extent)
        if name not in self._experiment.grids():
            extent = self._extent._replace(seeds=extent.seeds, stop=extent.stop)
        searching = with_part_of_grid(self._experiment, name, stored.identity.grid)
        if extent == self._extent and searching is self._experiment:
            return self._identities[name]
        key = repr((name, extent, searching.grids().get(name), is_whole))
        if key not in self._known:
            self._known[key] = None
            with collected_warnings(), contextlib.suppress(InvalidInput, ValueError):
                other = with_extent(searching, extent)
                self._known[key] = (
                    self._identity_of(other, name) if is_whole else shared_identity(other, name)
                )
        return self._known[key]

    def _present_hashes(self, stored: StoredMethod) -> dict[str, str]:
        """Return the hashes that this version gives to a method without settings, by its spec."""
        manifest, hashes = stored.run.manifest, stored.identity.hashes
        key = stored.run.path, stored.name
        if key not in self._of_specs and _is_plain_spec(manifest):
            self._of_specs[key] = hashes
            with collected_warnings(), contextlib.suppress(InvalidInput, ValueError, KeyError):
                source = current_spec(manifest.source, manifest.revision)
                require_same_inputs(source, manifest.input_hashes)
                experiment = validate(source).experiment(self._experiment.cache)
                experiment = with_extent(experiment, stored.hashed_extent)
                if manifest.measured_s is not None:
                    experiment = experiment.with_measurement(manifest.measured_s)
                trace_hashes = manifest.trace_hash.get(manifest.trace[stored.name], ())
                # A spec does not tell whether its events or its large files have changed.
                kept = {"events": events_hash(trace_hashes)}
                kept |= {key: hashes[key] for key in ("events", LARGE_DATA) if key in hashes}
                self._of_specs[key] = self._identity_of(experiment, stored.name).hashes | kept
        return self._of_specs.get(key, hashes)

    def _identity_of(self, experiment: Experiment, name: str) -> CallIdentity:
        traced = traced_methods(experiment, [], {}, [name], self._generate)
        return identities_of(experiment, traced)[name]


def _stored_record(own: Record, settings: Mapping[str, Any]) -> Record | None:
    """Return the record with some stored settings, or None if these do not determine it."""
    fields = {key.split(".")[1] for key in describe(RECORD, own).differences(settings)}
    with contextlib.suppress(InvalidInput, KeyError):
        values = {field: settings[f"{RECORD}.{field}"] for field in fields - {"events"}}
        if values.get("times_s"):  # A long list has only a hash, and an empty one is rejected.
            values["times_s"] = [x for key, x in settings.items() if "record.times_s." in key]
        return dataclasses.replace(own, events=None, **values) if settings else None
    return None


def _has_run(stored: StoredMethod, setup: Setup) -> bool:
    """Return whether the final state of a method without settings is that of a built-in one."""
    summary = stored.summary
    if not (summary and setup.protocol and stored.final_states):
        return False
    arrays = read_checkpoint(stored.final_states[0].file)
    has_same_protocol = summary.get("protocol") == describe_protocol(setup.protocol)
    return has_same_protocol and has_algorithms(arrays, setup.algorithms, tree_hash)


def _is_plain_spec(manifest: Manifest) -> bool:
    """Return whether a run has a spec that names none of the user's code."""
    return (
        bool(manifest.source) and "import" not in manifest.source and not named_in(manifest.source)
    )


def _other_hashes(identity: CallIdentity, stored: Mapping[str, str]) -> list[str]:
    # Older folders have only the hash of a sample of large data.
    known = {LARGE_DATA: identity.hashes.get(LARGE_DATA), **stored}
    return [name for name, own in identity.hashes.items() if known.get(name) != own]


def _is_of_code(setting: str) -> bool:
    return setting.endswith((".code", ".numbers"))


def _account(identity: CallIdentity, stored: StoredMethod, names: list[str]) -> str:
    """Name some changed settings if all of them now have their default."""
    if not names or not identity.defaults.issuperset(names):
        return EDITED
    return ", ".join(
        f"{name} was {stored.identity.settings.get(name)!r} and is now {identity.settings[name]!r}"
        for name in names[:_SHOWN_SETTINGS]
    )
