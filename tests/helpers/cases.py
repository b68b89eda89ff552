"""Helpers for parametrizing tests and for normalizing their inputs."""

from __future__ import annotations

import dataclasses
from collections.abc import Container, Iterable

import numpy as np
import pytest

from decentral.cluster import Cluster
from decentral.trace.groups import Groups
from decentral.trace.trace import Trace


def mostly_slow(cases: Iterable, fast: Container) -> list:
    """Return the test cases with all except those in ``fast`` marked as slow, for tests
    dominated by compilation.
    """

    def slow(case):
        return pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.slow)

    return [case if case in fast else slow(case) for case in cases]


def durations_ns(
    cluster: Cluster, n: int, seed: int, horizon_s: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return ``(start, ns)``, where ``ns[start[i]:start[i + 1]]`` are the durations of worker
    i's gradients up to the horizon.
    """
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
    """Return a copy of a trace in which every group event has its own table, in order, instead
    of sharing equal tables.
    """
    last = np.array([len(op.operands) - 1 for op in trace.ops])[trace.op]
    rows = np.flatnonzero(np.array([op.is_group for op in trace.ops])[trace.op])
    columns = [
        getattr(trace.groups, name) for name in ("receiver", "sender", "weight", "duration_s")
    ]
    start = trace.groups.start
    tables = [
        tuple(column[start[table] : start[table + 1]] for column in columns)
        for table in trace.operands[rows, last[rows]]
    ]
    operands = trace.operands.copy()
    operands[rows, last[rows]] = np.arange(rows.size)
    return dataclasses.replace(trace, operands=operands, groups=Groups.of(tables))
