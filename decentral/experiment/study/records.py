"""What the planner knows: the request, the stored versions, and the questions that it may ask."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, Literal, Protocol

from decentral.storage.extent import Extent

Seeds = tuple[int, ...]
EDITED = "edited"
"""The beginning of each reason that blames the user's edit of a method."""
OTHER_RECORD = "another record"


@dataclasses.dataclass(frozen=True)
class Wanted:
    """A method of a call.

    Attributes:
        name: The name of its files.
        label: Its key in the call, by which its earlier versions are known.
        title: The name that the user sees.
        is_tuned: Whether it has a search.
        grid: The values that the user has listed for that search, by dotted key.
        cluster: The hash of its cluster.
        unchecked_reason: Why an edit of its code would go unnoticed, or an empty string.
    """

    name: str
    label: str
    title: str
    is_tuned: bool = False
    grid: Mapping[str, list] = dataclasses.field(default_factory=dict)
    cluster: str | None = None
    unchecked_reason: str = ""


@dataclasses.dataclass(frozen=True)
class Request:
    """What a call asks of a folder.

    Attributes:
        folder: The path, for messages.
        methods: The methods in their order.
        extent: The seeds and the stops.
        overwrite: Whether the shared inputs may have changed. All methods are then computed,
            unless ``resume`` is set too.
        resume: Whether the user states that the code which cannot be identified is unchanged.
        repeats_latest: Whether the folder's latest call had the same methods and inputs.
        has_several_graphs: Whether each method has its own graph.
        has_unchecked_problem: Whether an edit of the problem would go unnoticed.
        keeps_states: Whether the record asks for the states at all evaluations, which no file has.
        counts_events: Whether the evaluations are placed by the events of all seeds together.
    """

    folder: str
    methods: Sequence[Wanted]
    extent: Extent
    overwrite: bool = False
    resume: bool = False
    repeats_latest: bool = False
    has_several_graphs: bool = False
    has_unchecked_problem: bool = False
    keeps_states: bool = False
    counts_events: bool = False


@dataclasses.dataclass(frozen=True, eq=False)
class Version:
    """The stored work of some method, which may be unfinished.

    Attributes:
        name: As in :class:`Wanted`, in the call that has stored it.
        label: Likewise.
        title: Likewise.
        extent: The seeds and the stops of that call.
        place: ``"folder"`` for the latest call, ``"backup"`` for a result that the folder keeps,
            ``"spare"`` for any other copy in a backup, and ``"donor"`` for another folder.
        grid: As in :class:`Wanted`.
        cluster: As in :class:`Wanted`.
        is_finished: Whether it has a result.
        is_overwritten: Whether it may predate an unnoticed edit, so that it is never reused.
        checkpoint: Whether it has a checkpoint of ``"all"`` its seeds, or only of ``"some"``.
        done_share: The share of its stop that such a checkpoint has reached.
        callback_effect: What a callback has done to it, such as "stopped", or an empty string.
        n_trials: The number of finished trials of its search.
        chosen: The values that its search has chosen, or None.
        state_groups: The seeds of each final state that it has kept.
    """

    name: str
    label: str
    title: str
    extent: Extent
    place: Literal["folder", "backup", "spare", "donor"] = "folder"
    grid: Mapping[str, list] = dataclasses.field(default_factory=dict)
    cluster: str | None = None
    is_finished: bool = True
    is_overwritten: bool = False
    checkpoint: Literal["all", "some"] | None = None
    done_share: float = 0.0
    callback_effect: str = ""
    n_trials: int = 0
    chosen: Mapping[str, Any] | None = None
    state_groups: Sequence[Seeds] = ()


class Evidence(Protocol):
    """The questions whose answers need files, traced code or events. ``name`` is the call's."""

    def shared_differences(self, name: str, version: Version) -> list[str]:
        """Name the inputs of all methods that the user is known to have changed."""
        ...

    def resembles(self, name: str, version: Version) -> bool:
        """Return whether no stated setting differs. Unlike the next answers, this one is cheap."""
        ...

    def obstacle(self, name: str, version: Version) -> str:
        """Say why a version's run does not fit, whatever its seeds and stop, or return ``""``."""
        ...

    def has_same_trials(self, name: str, version: Version) -> bool:
        """Return whether a version's trials would have the same scores now."""
        ...

    def has_whole_search(self, name: str, version: Version) -> bool:
        """Return whether a version has finished a search over the same values."""
        ...

    def is_intact(self, version: Version) -> bool:
        """Return whether a version has the files that the call needs."""
        ...

    def is_rescored(self, version: Version) -> bool:
        """Return whether the problem's function ``derived`` changes a result's scores."""
        ...

    def aligned(self, name: str, leading: Version, version: Version) -> tuple[set[int], str]:
        """Return a version's seeds whose evaluations fit, and why any others cannot be used.

        They must be the first evaluations of a run that keeps those of ``leading``.
        """
        ...
