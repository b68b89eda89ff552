"""A call whose experiment has been checked and traced, and whose reuse has been planned."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from decentral._internal import ranks
from decentral.experiment.checkpoints import CHECKPOINT_EVERY_S
from decentral.experiment.experiment import Experiment, checked_setups
from decentral.experiment.settings import check_distinct_periods
from decentral.experiment.study.identity.extents import as_begun, extent_of
from decentral.experiment.study.identity.methods import (
    CallIdentity,
    identities_of,
    traced_methods,
    unchecked_reason_of,
)
from decentral.experiment.study.identity.recognition import Recognizer
from decentral.experiment.study.plan import Plan, after_search, plan_of
from decentral.experiment.study.records import Request, Version, Wanted
from decentral.experiment.study.survey import Survey, donated, versions_in
from decentral.experiment.tuning.search import first_rounds
from decentral.experiment.tuning.trials import SearchRound
from decentral.simulation.setup import Setup
from decentral.simulation.simulation import Simulation
from decentral.simulation.traces import with_events
from decentral.storage import folder as folders
from decentral.storage.contents import FolderContents
from decentral.storage.formats import unless_damaged
from decentral.storage.manifest import Manifest
from decentral.storage.methods import StoredMethod, readable_methods
from decentral.storage.writer import require_shared


@dataclasses.dataclass(frozen=True)
class Destination:
    """The run folder and what is written to it. The fields are arguments of ``run``.

    ``donors`` are further run folders, whose stored work is reused too. ``is_unattended`` is true
    if nobody reads the line on reuse or the returned results, as in a sweep.
    """

    out: str | Path | None
    overwrite: bool = False
    command_line: list[str] | None = None
    log: Sequence[str] = ()
    plot: bool = True
    checkpoint_every_s: float = CHECKPOINT_EVERY_S
    resume: bool = False
    donors: Sequence[Path] = ()
    is_unattended: bool = False


@dataclasses.dataclass(frozen=True)
class Call:
    """An experiment with its plan. Creating it changes no file.

    Attributes:
        experiment: The experiment, with any measured gradient time and tuned values.
        destination: The folder and the options, or None if nothing is to be written.
        manifest: The description of the call.
        plan: What is taken, continued and computed.
        survey: The stored work to which the plan refers.
        rounds: The first round of each method's search.
        setups: The runs, which are known only after any tuning.
        prepared: The simulation of the first run, which was built to report errors early. It is
            removed when it is used, so that its states are freed before the next are allocated.
        latest: The manifest of the folder's latest call, or None if there is none.
        exists: Whether the folder has contents that must be backed up.
    """

    experiment: Experiment
    destination: Destination | None
    manifest: Manifest
    plan: Plan
    survey: Survey
    rounds: Mapping[str, SearchRound] = dataclasses.field(default_factory=dict)
    setups: Sequence[Setup] = ()
    prepared: dict[Setup, Simulation] = dataclasses.field(default_factory=dict)
    latest: Manifest | None = None
    exists: bool = False

    @property
    def tuning(self) -> dict[str, Any]:
        """The finished and the unfinished searches that are reused, as in ``tuning.json``."""
        tuning: dict[str, Any] = {}
        for name, method in self.plan.methods.items():
            if method.search is not None:
                stored = self.survey.stored[method.search]
                tuning = {"algorithms": {}, "unfinished": {}} | tuning
                tuning["unfinished" if method.awaits_search else "algorithms"][name] = stored.search
                tuning |= {key: stored.run.tuning.get(key) for key in ("seeds", "target")}
        return tuning

    def after_search(self, experiment: Experiment, setups: Sequence[Setup]) -> Call:
        """Return the call with the values that its searches have chosen."""
        self.survey.setups = {setup.name: setup for setup in setups}
        chosen = {
            each.name: folders.in_json(each.tuned) for each in setups if each.name in self.rounds
        }
        plan = after_search(self.plan, chosen, self.survey)
        return dataclasses.replace(self, experiment=experiment, setups=setups, plan=plan)


def planned(
    experiment: Experiment,
    destination: Destination | None,
    manifest: Manifest,
    *,
    batch_size: int = 1,
    is_dry: bool = False,
) -> Call:
    """Check and trace all methods, and decide what they reuse. The caller selects the device.

    ``batch_size`` is the number of runs that may be computed together with this one. A dry call
    skips the checks, and cannot be executed.
    """
    latest, exists, donors = None, False, []
    if destination is not None:
        latest, exists = _latest_call(destination)
        donors = [method for folder in destination.donors for method in readable_methods(folder)]
        runs = dict.fromkeys([latest, *(method.run for method in donors)])
        experiment, seeds = as_begun(experiment, [run.manifest for run in runs if run])
        manifest = manifest.changed(inherited_tuning_seeds=seeds)
    rounds, setups, prepared = {}, [], {}
    if not is_dry:
        rounds = checked_rounds(experiment)
        setups = [] if rounds else runnable_setups(experiment, batch_size)
        first = next(iter(rounds.values())).setups[0][0] if rounds else setups[0]
        if first.measured_s is not None:
            manifest = manifest.changed(measured_s=first.measured_s)
            experiment = experiment.with_measurement(first.measured_s)
        if setups and batch_size == 1:
            prepared[first] = Simulation(first, tolerant=True)
    traced = traced_methods(experiment, setups, rounds)
    identities, stored = {}, donated(donors)
    if destination is not None:
        identities = identities_of(experiment, traced)
        manifest = manifest.changed(identities=identities, extent=extent_of(experiment))
        if exists:
            path = Path(str(destination.out))
            stored = versions_in(path, latest, skips_damage=destination.overwrite) | stored
    known = {name: each.setups[0] for name, each in traced.items() if each.first_round is None}
    call = call_of(experiment, destination, manifest, identities, stored, known, latest)
    return dataclasses.replace(call, rounds=rounds, setups=setups, prepared=prepared, exists=exists)


def call_of(
    experiment: Experiment,
    destination: Destination | None,
    manifest: Manifest,
    identities: Mapping[str, CallIdentity] = {},
    stored: Mapping[Version, StoredMethod] = {},
    setups: Mapping[str, Setup] = {},
    latest: FolderContents | None = None,
) -> Call:
    """Return a call with its plan, which computes everything unless there is ``stored`` work."""
    options = destination or Destination(None)
    recognizer = Recognizer(experiment, identities, manifest)
    survey = Survey(stored, experiment, recognizer, skips_damage=options.overwrite)
    survey.setups = dict(setups)
    grids = experiment.grids()
    methods = [
        Wanted(
            name,
            manifest.label_of(name),
            manifest.title_of(name),
            name in grids,
            identity.grid,
            identity.hashes.get("cluster"),
            identity.unchecked_reason,
        )
        for name in experiment.by_name
        for identity in [identities.get(name, CallIdentity({}, {}))]
    ]
    is_in_doubt = options.overwrite and stored and any(each.unchecked_reason for each in methods)
    request = Request(
        str(Path(str(options.out))),
        methods,
        extent_of(experiment),
        options.overwrite,
        options.resume,
        repeats_latest=latest is not None and _inputs(manifest) == _inputs(latest.manifest),
        has_several_graphs=experiment.methods[0].topology is not None,
        has_unchecked_problem=bool(
            is_in_doubt and unchecked_reason_of(experiment.problem_at(0).value)
        ),
        keeps_states=experiment.record.states,
        counts_events=experiment.record.events is not None,
    )
    plan = plan_of(request, list(stored), survey)
    return Call(experiment, destination, manifest, plan, survey, latest=latest and latest.manifest)


def plan_with_donors(experiment: Experiment, donors: Sequence[Path]) -> Plan:
    """Return the plan of a sweep's run that has no folder yet, without checking the run."""
    destination = Destination(None, overwrite=True, resume=True, donors=donors)
    with experiment.on_device():
        return planned(experiment, destination, Manifest(), is_dry=True).plan


def checked_rounds(experiment: Experiment) -> dict[str, SearchRound]:
    """Find the errors that are known before tuning, and return the first round of each search."""
    check_distinct_periods(experiment.methods)
    return first_rounds(experiment) if experiment.tune else {}


def runnable_setups(experiment: Experiment, batch_size: int = 1) -> list[Setup]:
    """Return the setup of each method with its events."""
    if batch_size > 1:
        return with_events(
            [setup.among(batch_size, batch_size) for setup in checked_setups(experiment)]
        )
    return with_events(checked_setups(experiment, may_stream=experiment.devices is None))


def _latest_call(destination: Destination) -> tuple[FolderContents | None, bool]:
    """Return the folder if a call has written it, and whether it has any contents."""
    latest = None
    if destination.out is not None and Path(destination.out, folders.CLAIMS).is_file():
        with unless_damaged():
            folder = FolderContents(destination.out)
            latest = None if folder.manifest.identities is None else folder
    # The ranks may not all see the folder, so the first one decides.
    if ranks.broadcast(latest is not None, "the start of a run"):
        require_shared(Path(str(destination.out)))
        return latest, True
    require_free = partial(folders.require_free, destination.out, destination.overwrite)
    return None, ranks.on_first(require_free, "the start of a run")


def _inputs(manifest: Manifest) -> str:
    """Return a text that is equal for calls with the same methods in the same order."""
    methods = {name: (each.hashes, each.grid) for name, each in (manifest.identities or {}).items()}
    return str([methods, manifest.titles, manifest.entry_labels, manifest.source_hash])
