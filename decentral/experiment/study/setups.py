"""The setups of runs that join or continue stored results, whose evaluation times they keep."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from decentral.errors import collected_warnings
from decentral.experiment.experiment import Experiment, checked_setups
from decentral.experiment.study.identity.extents import with_seeds
from decentral.results.record import Record
from decentral.results.result import Result
from decentral.simulation.continuation import UNEQUAL_ENDS, ExtendedRecord, extended
from decentral.simulation.setup import Setup
from decentral.simulation.traces import events_within, with_events
from decentral.storage.methods import FinalState
from decentral.trace.stream import Stream

_ALL_EVENTS = sys.maxsize
"""The number of events before an earlier stop, if it is known only for other seeds."""


def aligned_seeds(setup: Setup, result: Result) -> tuple[set[int], str]:
    """Return the seeds of a result that has a run's first evaluations, and any obstacle."""
    assert setup.events is not None
    times_s, _ = setup.record.schedule(setup.events)
    is_shorter = _is_shorter(result, setup)
    if is_shorter:
        times_s = times_s[:, : result.metrics["time_s"].shape[1]]
    of_seed = dict(zip(setup.seeds, times_s, strict=True))
    rows = zip(result.seeds, result.metrics["time_s"], strict=True)
    aligned = {seed for seed, row in rows if np.array_equal(row, of_seed.get(seed, ()))}
    if is_shorter and not setup.events.one_horizon:
        return aligned, UNEQUAL_ENDS
    has_all = aligned >= of_seed.keys() & result.seeds
    return aligned, "" if has_all else "its seeds have other evaluation times"


def _is_shorter(result: Result, setup: Setup) -> bool:
    return result.info["stop"] != vars(setup.given_stop)


def _shorter_run(setup: Setup, result: Result) -> dict[str, Any] | None:
    """Describe the run that a result is or has continued, if this run keeps its evaluations."""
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
    """Return a setup with the evaluation times and the executor of a stored result."""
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


def setup_of_seeds(
    experiment: Experiment, whole: Setup, seeds: tuple[int, ...], start: FinalState | None = None
) -> Setup:
    """Return the run of some seeds, which has the evaluation times of the ``whole`` run.

    ``start`` is the final state from which they continue, if there is one.
    """
    if seeds == whole.seeds and start is None:
        return whole
    executor = whole.executor
    events_at = {}
    if start is not None:
        executor = start.run["executor"]
        events_at = dict(start.run.get("earlier_stops", ()))
        events_at[start.last_evaluation] = start.run["events"]
    record = with_event_counts(whole.record, events_at)
    if seeds == whole.seeds and executor == whole.executor:
        return dataclasses.replace(whole, record=record)
    method = experiment.by_name[whole.name]
    alone = with_seeds(experiment.with_methods([method]), seeds)
    with collected_warnings():  # The whole run has issued them.
        (setup,) = checked_setups(alone, may_stream=whole.may_stream)
        setup = dataclasses.replace(_with_executor(setup, executor), record=record)
        return with_events([setup], checks=(), generate=partial(events_within, whole))[0]
