"""A method's result for other seeds or a later stop, built from the results that a folder holds.

A *part* is a finished result of the same method, with other seeds or an earlier stop. Seeds are
independent, so the rows of parts can be joined. The other seeds are computed in *pieces*: one for
each final state that is continued, and one for the seeds that start at time 0.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from decentral.errors import collected_warnings
from decentral.experiment.experiment import Experiment, checked_setups
from decentral.experiment.extents import with_seeds
from decentral.results.record import Record
from decentral.results.result import Result
from decentral.results.stored_methods import FinalState, StoredMethod
from decentral.simulation.continuation import UNEQUAL_ENDS, ExtendedRecord, extended
from decentral.simulation.setup import Setup
from decentral.simulation.traces import with_events
from decentral.storage import folder as folders
from decentral.storage.provenance import distinct, software
from decentral.trace.stream import Stream

_ALL_EVENTS = sys.maxsize
"""The number of events before an earlier stop, if it is known only for other seeds."""


class Piece(NamedTuple):
    """Some seeds that are computed together.

    Attributes:
        seeds: The seeds.
        start: The final state from which they continue, or None.
        part: The result that has this state.
    """

    seeds: tuple[int, ...]
    start: FinalState | None = None
    part: Result | None = None

    @property
    def wall_s(self) -> dict[str, float]:
        """The wall time that the part has spent on these seeds, by stage."""
        if self.part is None:
            return {}
        share = len(self.seeds) / len(self.part.seeds)
        return {stage: share * seconds for stage, seconds in self.part.wall_s.items()}


@dataclasses.dataclass
class Growth:
    """What a method takes from its parts, and what it computes.

    Attributes:
        setup: The run of all seeds, with the evaluation times and the executor of the parts.
        stored: The result that holds each finished seed.
        final_states: The final states of these seeds, as far as the parts have them.
        pieces: The simulations that remain.
        restart_reason: Why seeds that a part holds start again at time 0, or an empty string.
        used: The parts that contribute to the result.
    """

    setup: Setup
    stored: dict[int, Result] = dataclasses.field(default_factory=dict)
    final_states: list[FinalState] = dataclasses.field(default_factory=list)
    pieces: list[Piece] = dataclasses.field(default_factory=list)
    restart_reason: str = ""
    used: list[StoredMethod] = dataclasses.field(default_factory=list)

    @property
    def is_one_piece(self) -> bool:
        """Whether one simulation computes all seeds."""
        return [piece.seeds for piece in self.pieces] == [self.setup.seeds]

    @property
    def software(self) -> list[dict[str, Any]]:
        """The versions that compute the result."""
        return distinct(*(part.software for part in self.used), [software()] if self.pieces else [])


def growth_of(setup: Setup, parts: Sequence[StoredMethod]) -> Growth:
    """Divide the seeds of a run among its parts, of which the first ones are preferred."""
    tuned = folders.in_json(setup.tuned or None)
    results = {index: part.result_named(setup.name) for index, part in enumerate(parts)}
    results = {
        index: result for index, result in results.items() if result.info.get("tuned") == tuned
    }
    if not results:
        return Growth(setup, pieces=[Piece(setup.seeds)])
    leading = next(iter(results.values()))
    growth = Growth(like_result(setup, leading))
    missing = list(setup.seeds)
    for index, result in results.items():
        taken = _take(growth, result, parts[index].final_states, missing)
        missing = [seed for seed in missing if seed not in taken]
        if taken:
            growth.used.append(parts[index])
    for result in results.values():
        if set(missing) & set(result.seeds):
            growth.restart_reason = growth.restart_reason or _obstacle(growth.setup, result)
    if missing:
        growth.pieces.append(Piece(tuple(missing)))
    return growth


def _take(
    growth: Growth, result: Result, states: Sequence[FinalState], missing: Sequence[int]
) -> set[int]:
    """Add to a growth what one part has of the missing seeds, and return these seeds."""
    fitting = _fitting_seeds(growth.setup, result) & set(missing)
    states = [state for state in states if fitting.issuperset(state.seeds)]
    if _is_shorter(result, growth.setup):
        growth.pieces += [Piece(state.seeds, state, result) for state in states]
        return {seed for state in states for seed in state.seeds}
    growth.stored |= dict.fromkeys(fitting, result)
    growth.final_states += states
    return fitting


def _fitting_seeds(setup: Setup, result: Result) -> set[int]:
    """Return the seeds of a part whose evaluations are the run's, or the run's first ones."""
    assert setup.events is not None
    times_s, _ = setup.record.schedule(setup.events)
    if _is_shorter(result, setup):
        times_s = times_s[:, : result.metrics["time_s"].shape[1]]
    of_seed = dict(zip(setup.seeds, times_s, strict=True))
    rows = zip(result.seeds, result.metrics["time_s"], strict=True)
    return {seed for seed, row in rows if np.array_equal(row, of_seed.get(seed, ()))}


def _obstacle(setup: Setup, result: Result) -> str:
    """Say why a part cannot supply all its seeds that the run needs."""
    assert setup.events is not None
    if _is_shorter(result, setup) and not setup.events.one_horizon:
        return UNEQUAL_ENDS
    if not _fitting_seeds(setup, result) >= set(result.seeds) & set(setup.seeds):
        return "its seeds have other evaluation times"
    return (
        "its final states were not all kept, as in the batched runs of a sweep, or are shared with "
        "seeds that are left out"
    )


def _is_shorter(result: Result, setup: Setup) -> bool:
    return result.info["stop"] != vars(setup.given_stop)


def _shorter_run(setup: Setup, result: Result) -> dict[str, Any] | None:
    """Describe the run that a part is or has continued, if this run keeps its evaluation times."""
    assert setup.events is not None
    times_s = result.metrics["time_s"]
    stops = list(result.info.get("earlier_stops", ()))
    if _is_shorter(result, setup):
        stops.append((times_s.shape[1] - 1, result.info["events"]))
    if not stops or not setup.events.one_horizon:
        return None
    if result.seeds != setup.seeds or "seed_groups" in result.info:
        stops = [(last, _ALL_EVENTS) for last, _ in stops]
    times_s = times_s[:, : stops[-1][0] + 1]
    if (times_s != times_s[0]).any() or times_s[0, -1] >= setup.events.horizon_s:
        return None
    return shorter_run_entry(times_s[0].tolist(), stops)


def shorter_run_entry(times_s: Sequence[float], stops: Sequence[tuple[int, int]]) -> dict[str, Any]:
    """Return an item of the manifest's ``shorter_runs``, given the fields of an extended record."""
    return {"record_times_s": [times_s], "events": stops[-1][1], "earlier_stops": stops[:-1]}


def like_result(setup: Setup, result: Result) -> Setup:
    """Return a setup with the evaluation times and the executor of a part."""
    return like_stored(setup, _shorter_run(setup, result), result.info["executor"])


def like_stored(setup: Setup, shorter_run: Mapping[str, Any] | None, executor: str) -> Setup:
    """Return a setup with the evaluation times of a shorter run, and with a stored executor."""
    changed = _with_executor(setup, executor)
    if shorter_run is not None:
        changed = extended(
            changed, shorter_run["record_times_s"], {**shorter_run, "executor": executor}
        )
    if (changed.record, changed.executor) == (setup.record, setup.executor):
        return setup
    if not isinstance(setup.events, Stream):
        return changed
    # A stream knows its evaluations, and only the batched executor takes one.
    with collected_warnings():  # The setup has issued them.
        return dataclasses.replace(changed, events=with_events([changed], checks=())[0].events)


def _with_executor(setup: Setup, executor: str) -> Setup:
    """Use an earlier executor if possible, since the ranks and the free memory may have changed."""
    if executor == "sequential":  # It takes every run.
        return dataclasses.replace(setup, executor=executor)
    return setup.continuing(executor)


def with_event_counts(record: Record, events_at: Mapping[int, int]) -> Record:
    """Give a record's earlier stops the numbers of events of other seeds, by their evaluation."""
    if not isinstance(record, ExtendedRecord):
        return record
    stops = tuple((last, events_at.get(last, _ALL_EVENTS)) for last, _ in record.earlier_stops)
    return dataclasses.replace(record, earlier_stops=stops)


def setup_of_piece(experiment: Experiment, whole: Setup, piece: Piece) -> Setup:
    """Return the run of some seeds, which has the evaluation times of the ``whole`` run."""
    if piece.seeds == whole.seeds and piece.start is None:
        return whole
    executor = whole.executor
    events_at = {}
    if piece.start is not None and piece.part is not None:
        run = piece.start.run
        last = piece.part.metrics["time_s"].shape[1] - 1
        executor = run["executor"]
        events_at = dict(run.get("earlier_stops", ())) | {last: run["events"]}
    record = with_event_counts(whole.record, events_at)
    if piece.seeds == whole.seeds and executor == whole.executor:
        return dataclasses.replace(whole, record=record)
    method = experiment.by_name[whole.name]
    alone = with_seeds(experiment.with_methods([method]), piece.seeds)
    with collected_warnings():  # The whole run has issued them.
        (setup,) = checked_setups(alone, may_stream=whole.may_stream)
        setup = dataclasses.replace(_with_executor(setup, executor), record=record)
        return with_events([setup], checks=())[0]
