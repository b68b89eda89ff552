"""The decision whether to take, continue or compute each seed of a call's methods.

This module reads no file and runs no code of the user. A stored hash covers the events, so the
question whether a version fits may cost a simulation, and it is asked only if the answer matters.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from decentral.errors import Conflict
from decentral.experiment.study.records import Evidence, Request, Seeds, Version, Wanted
from decentral.storage.extent import Extent

_NO_STATES = (
    "its final states were not all kept, as in the batched runs of a sweep, or are shared with "
    "seeds that are left out"
)


class SeedGroup(NamedTuple):
    """Some seeds of a method that have the same fate.

    Attributes:
        seeds: The seeds. Those that continue are in the order of their stored state.
        action: What happens to them.
        reason: Why they are not taken, in a few words.
        source: The version that has their result or their state.
    """

    seeds: Seeds
    action: Literal["take", "continue", "compute"]
    reason: str = ""
    source: Version | None = None


@dataclasses.dataclass(frozen=True)
class MethodPlan:
    """What a call does for one method.

    Attributes:
        wanted: The method.
        groups: The fate of each seed. It is provisional until any search has chosen its values.
        run: The version with the call's seeds and stop, which may be unfinished.
        is_rescored: Whether the scores of that run are derived again.
        search: The version whose trials are reused.
        awaits_search: Whether trials remain to be run.
        leading: The result with other seeds or an earlier stop whose evaluation times are kept.
        restart_reason: Why seeds that such a result holds start again, or an empty string.
    """

    wanted: Wanted
    groups: tuple[SeedGroup, ...] = ()
    run: Version | None = None
    is_rescored: bool = False
    search: Version | None = None
    awaits_search: bool = False
    leading: Version | None = None
    restart_reason: str = ""

    @property
    def is_finished(self) -> bool:
        """Whether the method's result is stored."""
        return self.run is not None and self.run.is_finished

    @property
    def is_taken(self) -> bool:
        """Whether that result is returned without any computation."""
        return self.is_finished and not self.seeds_to("compute")

    @property
    def sources(self) -> list[Version]:
        """All versions from which something is taken."""
        versions = (self.run, self.search, self.leading, *(each.source for each in self.groups))
        return list(dict.fromkeys(filter(None, versions)))

    @property
    def stays(self) -> bool:
        """Whether the method's files are valid where they are."""
        if self.run is None or self.is_rescored or self.search not in (None, self.run):
            return False
        return (self.run.place, self.run.name) == ("folder", self.wanted.name)

    def seeds_to(self, action: str) -> set[int]:
        """Return the seeds of all groups with an action."""
        return {seed for group in self.groups if group.action == action for seed in group.seeds}


@dataclasses.dataclass(frozen=True)
class Plan:
    """What a call does with its methods and with those of its folder.

    Attributes:
        request: The call.
        versions: The stored work, with that of the folder's latest call first.
        methods: The plan of each method, by name.
        overwritten: The versions that are never reused from now on.
        unfinished_extent: The extent of an interrupted smaller call that must finish first,
            because only then do its checkpoints lead to this one.
    """

    request: Request
    versions: Sequence[Version]
    methods: Mapping[str, MethodPlan]
    overwritten: frozenset[Version] = frozenset()
    unfinished_extent: Extent | None = None

    @property
    def present(self) -> list[Version]:
        """The methods of the folder's latest call."""
        return _in(self.versions, "folder")

    @property
    def held(self) -> list[Version]:
        """These, followed by the methods that the folder keeps in backups."""
        return _in(self.versions, "folder", "backup")

    @property
    def kept(self) -> list[Version]:
        """Those of them that must stay in backups, because the call does not take them whole."""
        runs = [method.run for method in self.methods.values()]
        return [version for version in self.held if version not in runs]

    @property
    def trust_reason(self) -> str:
        """Why an edit of the reused work would go unnoticed, or an empty string."""
        return next((reason for _, reason in _doubts(self.methods.values())), "")

    @property
    def is_repetition(self) -> bool:
        """Whether the call is the folder's latest one, and all files stay where they are."""
        staying = {name for name, method in self.methods.items() if method.stays}
        reused = {name for name, method in self.methods.items() if method.run or method.search}
        present = {version.name for version in self.present}
        return self.request.repeats_latest and bool(present) and staying >= present | reused

    @property
    def extends_latest(self) -> bool:
        """Whether a method of the latest call gets a later stop."""
        stop = self.request.extent.stop
        leading = [method.leading for method in self.methods.values()]
        return any(each in leading and each.extent.stop != stop for each in self.present)

    def simulations(self, name: str) -> list[SeedGroup]:
        """Return a method's groups that must run, with all seeds that start at time 0 in one."""
        method = self.methods[name]
        seeds = tuple(filter(method.seeds_to("compute").__contains__, self.request.extent.seeds))
        continued = [group for group in method.groups if group.action == "continue"]
        return [*continued, SeedGroup(seeds, "compute")] if seeds else continued

    def kept_logs(self, stored: Sequence[str], requested: Sequence[str]) -> list[str]:
        """Return the latest call's logs that have no rows of a result which this call replaces."""
        if self.is_repetition:
            return list(stored)
        methods = self.methods.values()
        runs = [method.run for method in methods if not method.is_rescored]
        labels = [method.wanted.label for method in methods]
        ended = [version for version in self.present if not self._goes_on(version)]
        if self.request.overwrite or any(v.label in labels and v not in runs for v in ended):
            return []
        # The logs that this call asks for must have exactly its methods.
        is_extension = not ended and len(self.present) == len(methods)
        return [log for log in stored if is_extension or log not in requested]

    def _goes_on(self, version: Version) -> bool:
        """Return whether the call only adds later evaluations to a method of the latest call."""
        method = self.methods.get(version.name)
        if method is None:
            return False
        is_continued = method.run is None and method.leading is version
        return method.stays or (is_continued and version.extent.seeds == self.request.extent.seeds)


def plan_of(request: Request, versions: Sequence[Version], evidence: Evidence) -> Plan:
    """Decide what a call reuses. Of two versions that are equally useful, the first is preferred.

    Raises:
        Conflict: The folder has results only for other shared inputs, or the call would reuse work
            that may depend on an unnoticed edit.
    """
    held = _in(versions, "folder", "backup")
    if not request.overwrite:
        _require_same_shared_inputs(request, held, evidence)
    planners = [_Planner(request, wanted, versions, evidence) for wanted in request.methods]
    methods = {planner.wanted.name: planner.plan() for planner in planners}
    _require_trust(request, methods.values())
    overwritten = [
        version
        for version in held
        if version.is_overwritten or any(planner.overwrites(version) for planner in planners)
    ]
    unfinished = (
        version.extent
        for planner in planners
        if not methods[planner.wanted.name].is_finished
        for version in planner.interrupted_smaller_runs()
    )
    return Plan(request, versions, methods, frozenset(overwritten), next(unfinished, None))


def after_search(plan: Plan, chosen: Mapping[str, Mapping[str, Any]], evidence: Evidence) -> Plan:
    """Decide about the seeds of the tuned methods, given the values that each has chosen."""
    methods = dict(plan.methods)
    for name, values in chosen.items():
        method = dataclasses.replace(methods[name], awaits_search=False)
        planner = _Planner(plan.request, method.wanted, plan.versions, evidence)
        methods[name] = planner.with_groups(method, values)
    _require_trust(plan.request, methods.values())
    return dataclasses.replace(plan, methods=methods)


class _Planner:
    """The decisions about one method, which may be stored under any name."""

    def __init__(
        self, request: Request, wanted: Wanted, versions: Sequence[Version], evidence: Evidence
    ) -> None:
        self.wanted = wanted
        self._request = request
        self._extent = request.extent
        self._evidence = evidence
        self._starts_anew = request.overwrite and not request.resume
        listed = _in(versions, "folder", "backup", "donor")
        self._namesakes = [version for version in listed if version.label == wanted.label]
        others = [*listed, *_in(versions, "spare")]
        if wanted.unchecked_reason:  # Only the label and the user vouch for such code.
            others = listed if request.resume else []
        others = [each for each in others if not (each in self._namesakes or each.callback_effect)]
        usable = [version for version in self._namesakes + others if not version.is_overwritten]
        self._candidates = [] if self._starts_anew else usable

    def plan(self) -> MethodPlan:
        run = self._run()
        is_rescored = run is not None and run.is_finished and self._evidence.is_rescored(run)
        search = self._search(run) if self.wanted.is_tuned else None
        is_whole = search is not None and self._evidence.has_whole_search(self.wanted.name, search)
        method = MethodPlan(
            self.wanted, (), run, is_rescored, search, self.wanted.is_tuned and not is_whole
        )
        return self.with_groups(method, search.chosen if search and is_whole else None)

    def _fits(self, version: Version) -> bool:
        return not self._evidence.obstacle(self.wanted.name, version)

    def _is_worth_asking(self, version: Version) -> bool:
        """Return whether a version may fit, so that a folder's history costs no simulations."""
        # An edit may have left the program as it was, so the latest version is always examined.
        is_latest = version in self._namesakes[:1]
        return is_latest or self._evidence.resembles(self.wanted.name, version)

    def _has_same_run(self, version: Version) -> bool:
        extent = version.extent.or_else(self._extent)
        return (extent.seeds, extent.stop) == (self._extent.seeds, self._extent.stop)

    def _has_same_trials(self, version: Version) -> bool:
        extent = version.extent.or_else(self._extent)
        return not self.wanted.is_tuned or (
            extent.tuning_seeds == self._extent.tuning_seeds
            and extent.tuning_stop == self._extent.tuning_stop
            and self._evidence.has_same_trials(self.wanted.name, version)
        )

    def _run(self) -> Version | None:
        def usefulness(version: Version) -> tuple[bool, bool]:
            return version.is_finished, self._request.resume or not version.callback_effect

        equal = (
            version
            for version in sorted(self._candidates, key=usefulness, reverse=True)
            if self._has_same_run(version)
            and version.grid == self.wanted.grid
            and self._has_same_trials(version)
            and self._fits(version)
        )
        return next(filter(self._evidence.is_intact, equal), None)

    def _search(self, run: Version | None) -> Version | None:
        def usefulness(version: Version) -> tuple[bool, bool, int]:
            is_whole = self._evidence.has_whole_search(self.wanted.name, version)
            return is_whole, version is run, version.n_trials

        searches = [
            version
            for version in self._candidates
            if version.n_trials and (version is run or self._is_worth_asking(version))
        ]
        searches.sort(key=usefulness, reverse=True)
        return next(filter(self._has_same_trials, searches), None)

    def with_groups(self, method: MethodPlan, chosen: Mapping[str, Any] | None) -> MethodPlan:
        """Divide the seeds among the versions with the ``chosen`` values, if these are known."""
        seeds, run = self._extent.seeds, method.run
        if self._request.keeps_states and run:
            groups = (SeedGroup(seeds, "compute", "its states are not stored"),)
            return dataclasses.replace(method, groups=groups)
        if method.is_finished:
            return dataclasses.replace(method, groups=(SeedGroup(seeds, "take", source=run),))
        method = self._divided(method, chosen)
        # Finished results may have overtaken a run that was interrupted and then set aside.
        is_set_aside = run is not None and run.place != "folder" and run.checkpoint != "some"
        if run and is_set_aside and run.done_share < self._done_share(method.groups):
            return dataclasses.replace(method, run=None)
        if run and run.checkpoint == "all":
            groups = (SeedGroup(seeds, "continue", "unfinished", run),)
            return dataclasses.replace(method, groups=groups, restart_reason="")
        return method

    def _done_share(self, groups: Sequence[SeedGroup]) -> float:
        """Return the share of the run's work that some groups take from finished results."""
        done = sum(
            len(each.seeds) * max(each.source.extent.stop.values())
            for each in groups
            if each.source
        )
        return done and done / (len(self._extent.seeds) * max(self._extent.stop.values()))

    def _divided(self, method: MethodPlan, chosen: Mapping[str, Any] | None) -> MethodPlan:
        leading = None
        groups: list[SeedGroup] = []
        missing = set(self._extent.seeds)
        restarts: dict[int, tuple[str, str]] = {}  # The brief and the full reason, by seed.
        for part in self._parts(chosen):
            offered = missing.intersection(part.extent.seeds)
            usable = {seed for group in self._groups_of(part, offered) for seed in group.seeds}
            # A part matters if it supplies a seed, or is the first to explain why it cannot.
            if not (usable or offered - restarts.keys()) or not self._is_worth_asking(part):
                continue
            if not (self._fits(part) and self._evidence.is_intact(part)):
                continue
            leading = leading or part
            aligned, obstacle = self._evidence.aligned(self.wanted.name, leading, part)
            for group in self._groups_of(part, offered & aligned):
                groups.append(group)
                missing -= set(group.seeds)
            is_shorter = part.extent.stop != self._extent.stop
            brief = "again up to the later stop" if is_shorter else "other evaluation times"
            restarts = dict.fromkeys(offered, (brief, obstacle or _NO_STATES)) | restarts
        reasons = self._reasons(missing - restarts.keys(), has_part=leading is not None)
        reasons |= {seed: brief for seed, (brief, _) in restarts.items() if seed in missing}
        computed = [
            SeedGroup(
                tuple(seed for seed in self._extent.seeds if reasons.get(seed) == reason),
                "compute",
                reason,
            )
            for reason in dict.fromkeys(reasons.values())
        ]
        restart_reason = next((restarts[seed][1] for seed in restarts if seed in missing), "")
        return dataclasses.replace(
            method, groups=(*computed, *groups), leading=leading, restart_reason=restart_reason
        )

    def _parts(self, chosen: Mapping[str, Any] | None) -> list[Version]:
        """Return the results that may have some of the seeds, with the most useful one first."""
        seeds = set(self._extent.seeds)

        def usefulness(version: Version) -> tuple:
            shared = seeds.intersection(version.extent.seeds)
            return *version.extent.stop.values(), len(shared), -len(version.extent.seeds)

        parts = [
            version
            for version in self._candidates
            if version.is_finished and self._lies_within(version)
            if chosen is None or version.chosen == chosen
        ]
        return sorted(parts, key=usefulness, reverse=True)

    def _lies_within(self, version: Version) -> bool:
        """Return whether the run of a version, if unedited, is of use for the call's run."""
        extent = version.extent
        if self._request.keeps_states or not extent.ends_by(self._extent.stop):
            return False
        if version.callback_effect == "stopped":
            return extent.seeds == self._extent.seeds and extent.stop != self._extent.stop
        if self._request.counts_events:
            return extent.seeds == self._extent.seeds
        return not set(extent.seeds).isdisjoint(self._extent.seeds)

    def _groups_of(self, part: Version, seeds: set[int]) -> list[SeedGroup]:
        """Return what a part can supply of some seeds. A final state cannot be split."""
        if part.extent.stop == self._extent.stop:
            taken = tuple(filter(seeds.__contains__, self._extent.seeds))
            return [SeedGroup(taken, "take", source=part)] if taken else []
        # If a longer run exists, it is the earlier stop that makes finished steps run again.
        name = self.wanted.name
        alike = [each for each in self._namesakes if self._evidence.resembles(name, each)]
        longer = self._seeds_of_longer(alike)
        return [
            SeedGroup(
                group, "continue", "earlier stop" if longer >= {*group} else "later stop", part
            )
            for group in part.state_groups
            if seeds.issuperset(group)
        ]

    def _seeds_of_longer(self, versions: Iterable[Version]) -> set[int]:
        """Return the seeds of the versions that stop later than the call."""
        return {
            seed
            for extent in (version.extent for version in versions)
            if self._extent.ends_by(extent.stop) and extent.stop != self._extent.stop
            for seed in extent.seeds
        }

    def _reasons(self, seeds: set[int], *, has_part: bool) -> dict[int, str]:
        """Say for some seeds why no version has anything of use."""
        if not self._namesakes and not has_part:
            return dict.fromkeys(seeds, "new")
        if self._starts_anew:
            return dict.fromkeys(seeds, "again")
        extents = [version.extent for version in self._namesakes]
        longer = self._seeds_of_longer(self._namesakes)
        others, reason = seeds - longer, "new seeds"
        if not has_part and any(others.intersection(extent.seeds) for extent in extents):
            reason = self._evidence.obstacle(self.wanted.name, self._namesakes[0]) or "again"
        return dict.fromkeys(seeds & longer, "earlier stop") | dict.fromkeys(others, reason)

    def overwrites(self, version: Version) -> bool:
        """Return whether an unnoticed edit of a version may be the reason for overwriting."""
        is_unchecked = bool(self.wanted.unchecked_reason)
        if not self._starts_anew or not (is_unchecked or version.callback_effect):
            return False
        is_on_unchecked_problem = (
            is_unchecked
            and self._request.has_unchecked_problem
            and not self._evidence.shared_differences(self.wanted.name, version)
        )
        return is_on_unchecked_problem or self._fits(version)

    def interrupted_smaller_runs(self) -> Iterator[Version]:
        """Yield the method's run in the latest call, if it has begun a part of this one."""
        for version in _in(self._candidates, "folder"):
            if (
                (version.name, version.label) == (self.wanted.name, self.wanted.label)
                and version.checkpoint
                and not version.is_finished
                and not self._has_same_run(version)
                and self._lies_within(version)
                and set(version.extent.seeds) <= set(self._extent.seeds)
                and self._has_same_trials(version)
                and self._fits(version)
            ):
                yield version


def _in(versions: Sequence[Version], *places: str) -> list[Version]:
    return [version for version in versions if version.place in places]


def _require_same_shared_inputs(
    request: Request, held: Sequence[Version], evidence: Evidence
) -> None:
    """Reject a call for whose shared inputs the folder has no results, but only for others."""
    by_label = {wanted.label: wanted.name for wanted in request.methods}
    # A graph may describe its own cluster.
    has_several_clusters = any(
        len({each.cluster for each in methods}) > 1 for methods in (request.methods, held)
    )
    of_graph = ("graph", "cluster") if has_several_clusters else ("graph",)
    # Each method of the call is compared with the folder once, beginning with its own version.
    comparisons: dict[tuple[str, tuple[str, ...]], Version] = {}
    for version in held:
        name = by_label.get(version.label, request.methods[0].name)
        is_on_other_graph = request.has_several_graphs and version.label not in by_label
        comparisons.setdefault((name, of_graph if is_on_other_graph else ()), version)
    for (name, ignored), version in comparisons.items():
        changes = (
            [key for key in evidence.shared_differences(name, other) if key not in ignored]
            for other in (version, *held)
        )
        if (own_changes := next(changes)) and all(changes):
            message = (
                f"The folder {request.folder} holds a run that differs in the "
                f"{' and the '.join(own_changes)}. Choose another folder. To compute all "
                "methods again in this one, add --overwrite (overwrite=True in Python)."
            )
            raise Conflict("--out", message, request.folder)


def _doubts(methods: Iterable[MethodPlan]) -> Iterator[tuple[Version, str]]:
    """Yield the reused versions that may depend on an unnoticed edit, each with the reason."""
    for method in methods:
        for version in method.sources:
            if method.wanted.unchecked_reason:
                yield version, method.wanted.unchecked_reason
            elif version.callback_effect:
                yield version, f"a callback has {version.callback_effect} its run"


def _require_trust(request: Request, methods: Iterable[MethodPlan]) -> None:
    for version, reason in () if request.resume else _doubts(methods):
        raise Conflict(
            "resume",
            f"The folder {request.folder} holds {version.title}, but an edit of your code would go "
            f"unnoticed, because {reason}. If that code is unchanged, pass resume=True "
            "(--resume). To compute all methods again, pass overwrite=True (--overwrite).",
        )
