"""Combine the traces of several seeds, or the consecutive parts of one trace."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from decentral.errors import Conflict
from decentral.trace.groups import GROUP_COLUMNS, Groups
from decentral.trace.trace import (
    REQUIRED_COLUMNS,
    SeedRun,
    Trace,
    as_seed,
    bank_mask,
    select_events,
    with_own_tables,
)


def merge(traces: Sequence[Trace]) -> Trace:
    """Interleave the traces of independent runs as the seeds of one trace.

    Workers are renumbered, but the IDs of gradients and messages are not.
    """
    if len(traces) == 1:
        return traces[0]
    first = traces[0]
    for trace in traces:
        if (trace.n_workers, trace.ops, trace.banks) != (first.n_workers, first.ops, first.banks):
            raise Conflict(
                "traces",
                "Traces can be merged only if they have the same structure, but one has "
                f"{_describe_structure(first)}, and another has {_describe_structure(trace)}.",
            )
    seed_runs = tuple(seed_run for trace in traces for seed_run in trace.seed_runs)
    first_indices = np.cumsum([0, *(len(trace.seed_runs) for trace in traces)])
    return in_order(
        [
            among(trace, int(index), seed_runs)
            for trace, index in zip(traces, first_indices, strict=False)
        ]
    )


def _describe_structure(trace: Trace) -> str:
    names = [op.name for op in trace.ops]
    return (
        f"{trace.n_workers} workers, the event types {names} and the state "
        f"arrays {trace.persistent}"
    )


def among(trace: Trace, index: int, seed_runs: tuple[SeedRun, ...]) -> Trace:
    """Renumber a trace as the seed ``index`` of a trace with the given ``seed_runs``."""
    return dataclasses.replace(as_seed(trace, index), seed_runs=seed_runs)


def in_order(parts: Sequence[Trace]) -> Trace:
    """Interleave traces that :func:`among` has renumbered, in order of time."""
    whole = joined(parts)
    order = np.argsort(whole.time_s if whole.one_horizon else whole.progress, kind="stable")
    return select_events(whole, order)


def joined(parts: Sequence[Trace]) -> Trace:
    """Concatenate consecutive parts of a trace, without duplicate or unused group tables."""
    has_groups = any(op.is_group for op in parts[0].ops)
    if len(parts) == 1 and not has_groups:
        return parts[0]
    names: list[str] = list(REQUIRED_COLUMNS)
    if all(part.duration_s is not None for part in parts):
        names.append("duration_s")
    columns = {name: np.concatenate([getattr(part, name) for part in parts]) for name in names}
    if any(part.lag_s is not None for part in parts):
        lags_s = [np.zeros(len(part)) if part.lag_s is None else part.lag_s for part in parts]
        columns["lag_s"] = np.concatenate(lags_s)
    # Durations are dropped unless every part has them.
    whole = dataclasses.replace(parts[0], **{"duration_s": None} | columns)
    if not has_groups:
        return whole

    # A group event (an all-reduce or mixing step) has an operand that indexes its table of
    # participants. The tables are concatenated, so these indices shift by the number of tables
    # in earlier parts.
    table_offsets = np.cumsum([0, *(len(part.groups) for part in parts[:-1])])
    group_events_per_part = [int(bank_mask(part, "group").sum()) for part in parts]
    whole.operands[bank_mask(whole, "group")] += np.repeat(table_offsets, group_events_per_part)
    groups = _joined_groups([part.groups for part in parts])
    return with_own_tables(dataclasses.replace(whole, groups=groups))


def _joined_groups(parts: Sequence[Groups]) -> Groups:
    start = np.cumsum(np.concatenate([[0], *(part.sizes for part in parts)]))
    columns = [
        np.concatenate([getattr(part, name) for part in parts]) for name, _ in GROUP_COLUMNS[1:]
    ]
    return Groups(start, *columns)
