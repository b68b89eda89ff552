"""Parameters of tests."""

from __future__ import annotations

import dataclasses
from collections.abc import Container, Iterable

import numpy as np
import pytest

from decentral.engine.groups import Groups
from decentral.engine.trace import Trace
from decentral.timing import Cluster


def mostly_slow(cases: Iterable, fast: Container) -> list:
    """All cases, those not in ``fast`` marked slow: for tests that mostly compile."""

    def slow(case):
        return pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.slow)

    return [case if case in fast else slow(case) for case in cases]


def durations_ns(cluster: Cluster, n: int, seed: int, horizon_s: float) -> tuple[np.ndarray, np.ndarray]:
    """``(start, ns)``: worker i's gradients take ``ns[start[i]:start[i + 1]]``, until they fill the horizon."""
    speeds, parts = cluster.speed_of(n, seed), []
    for worker in range(n):
        ends, count = np.zeros(1), 16
        while ends[-1] < horizon_s * 1e9:
            seconds = cluster.compute.draw(seed, worker, 0, count, n)
            ns = np.maximum(np.rint(seconds / speeds[worker] * 1e9), 1).astype(np.int64)
            ends, count = np.cumsum(ns), 2 * count
        parts.append(ns[: np.searchsorted(ends, horizon_s * 1e9) + 1])
    return np.cumsum([0, *map(len, parts)]), np.concatenate(parts)


def unfolded(trace: Trace) -> Trace:
    """The same with a table for each event that has one, in order: equal ones are kept once."""
    last = np.array([len(op.operands) - 1 for op in trace.ops])[trace.op]
    rows = np.flatnonzero(np.array([op.is_group for op in trace.ops])[trace.op])
    columns = [getattr(trace.groups, name) for name in ("receiver", "sender", "weight", "duration_s")]
    start = trace.groups.start
    tables = [
        tuple(column[start[table] : start[table + 1]] for column in columns)
        for table in trace.operands[rows, last[rows]]
    ]
    operands = trace.operands.copy()
    operands[rows, last[rows]] = np.arange(rows.size)
    return dataclasses.replace(trace, operands=operands, groups=Groups.of(tables))
