"""Combine the traces of several replicas (seeds), or the consecutive parts of one trace."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from decentral.errors import Conflict
from decentral.trace.groups import GROUP_COLUMNS, Groups
from decentral.trace.trace import (
    REQUIRED_COLUMNS,
    Replica,
    Trace,
    as_replica,
    bank_mask,
    select_events,
    with_own_tables,
)


def merge(traces: Sequence[Trace]) -> Trace:
    """Combine the traces of independent runs, usually one per seed, into one trace with their events interleaved in time.

    The r-th trace becomes replica r, and its workers are renumbered accordingly. The IDs of gradients and messages are unchanged.
    """
    if len(traces) == 1:
        return traces[0]
    first = traces[0]
    for trace in traces:
        if (trace.n_workers, trace.ops, trace.banks) != (first.n_workers, first.ops, first.banks):
            one, other = (
                f"{each.n_workers} workers, the event types {[op.name for op in each.ops]} and the state arrays {each.persistent}"
                for each in (first, trace)
            )
            raise Conflict(
                "traces",
                f"Traces can be merged only if they have the same structure, but one has {one}, and another has {other}.",
            )
    replicas = tuple(replica for trace in traces for replica in trace.replicas)
    before = np.cumsum([0, *(len(trace.replicas) for trace in traces)])
    return in_order(
        [among(trace, int(index), replicas) for trace, index in zip(traces, before, strict=False)]
    )


def among(trace: Trace, index: int, replicas: tuple[Replica, ...]) -> Trace:
    """Return a copy of one seed's trace with its workers renumbered, so that it can be merged with the traces of other seeds.

    Args:
        trace: The events of one seed, with n workers.
        index: The position of this seed among all seeds. Worker i becomes worker ``index * n + i``.
        replicas: The descriptions of all seeds of the merged trace, which replace ``trace.replicas`` in the copy.
    """
    return dataclasses.replace(as_replica(trace, index), replicas=replicas)


def in_order(parts: Sequence[Trace]) -> Trace:
    """Merge the traces of several replicas (seeds) into one trace, with the events in order of time.

    The workers are not renumbered here. Call :func:`among` on each trace first, so that the replicas have distinct worker
    indices.
    """
    whole = joined(parts)
    order = np.argsort(whole.time_s if whole.one_horizon else whole.progress, kind="stable")
    return select_events(whole, order)


def joined(parts: Sequence[Trace]) -> Trace:
    """Concatenate traces that hold consecutive ranges of one run's events into a single trace.

    Duplicate and unused tables of participants of all-reduces and mixing steps are removed.
    """
    grouped = any(op.is_group for op in parts[0].ops)
    if len(parts) == 1 and not grouped:
        return parts[0]
    names = (
        *REQUIRED_COLUMNS,
        *(("duration_s",) if all(part.duration_s is not None for part in parts) else ()),
    )
    columns = {name: np.concatenate([getattr(part, name) for part in parts]) for name in names}
    if any(part.lag_s is not None for part in parts):
        lags_s = [np.zeros(len(part)) if part.lag_s is None else part.lag_s for part in parts]
        columns["lag_s"] = np.concatenate(lags_s)
    whole = dataclasses.replace(parts[0], **{"duration_s": None} | columns)
    if not grouped:
        return whole
    groups = [part.groups for part in parts]
    before = np.cumsum([0, *map(len, groups)])
    starts = np.cumsum([0, *(each.start[-1] for each in groups)])
    tables = bank_mask(whole, "group")
    whole.operands[tables] += np.repeat(before[:-1], [int(bank_mask(part, "group").sum()) for part in parts])
    everything = Groups(
        np.concatenate([[0], *(each.start[1:] + start for each, start in zip(groups, starts, strict=False))]),
        *(np.concatenate([getattr(each, name) for each in groups]) for name, _ in GROUP_COLUMNS[1:]),
    )
    return with_own_tables(dataclasses.replace(whole, groups=everything))
