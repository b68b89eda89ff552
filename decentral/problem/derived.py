"""The scores that the user's function ``derived`` computes from the means on a held-out set.

A simulation stores only the *measured* metrics, so no checkpoint depends on that function. They
include the held-out scores of each evaluated worker, because a mean of derived scores cannot be
computed from the mean of the workers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from decentral._internal.memoization import SameObject, results_about
from decentral._internal.metrics import HELD_OUT, is_of_workers
from decentral.problem.evaluation import with_worker_metrics

EACH_WORKER = "@each_of_the_workers"
"""The suffix of a measured metric whose last axis has the evaluated workers."""
FROM_CALLBACK = "@from_a_callback"
"""The suffix of a measured metric that a callback has named like a held-out score."""


def can_derive_scores(problem: Any) -> bool:
    """Return whether a problem takes a function ``derived``, and has a held-out set for it."""
    return problem.model is not None and bool(problem.held_out())


def of_each_worker(of_workers: Mapping[str, Any], is_up: Any, count: int) -> dict[str, np.ndarray]:
    """Return the held-out scores of ``count`` workers, with NaN for those that are down."""
    scores = {}
    for name, values in of_workers.items():
        if name.startswith(HELD_OUT):
            padded = scores[name + EACH_WORKER] = np.full(count, np.nan)
            padded[: len(values)] = values if is_up is None else np.where(is_up, values, np.nan)
    return scores


def with_derived_scores(derived: Callable | None, metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Add the derived scores to the metrics of one model."""
    scores = dict(metrics)
    for prefix in HELD_OUT:
        means = {
            name.removeprefix(prefix): mean
            for name, mean in metrics.items()
            if name.startswith(prefix)
        }
        if derived is not None and means:
            scores |= {prefix + name: score for name, score in derived(means).items()}
    return scores


def reported_metrics(
    problems: Sequence[Any], measured: Mapping[str, np.ndarray]
) -> dict[str, np.ndarray]:
    """Return the metrics that a result shows, given those that were measured.

    The first axis of the arrays has one entry for each of the seeds' ``problems``.
    """
    metrics = {
        name.removesuffix(FROM_CALLBACK): values
        for name, values in measured.items()
        if not name.endswith(EACH_WORKER)
    }
    names = [
        name
        for name in metrics
        if name.startswith(HELD_OUT)
        and name in measured
        and not (is_of_workers(name) and name.rpartition("_")[0] in metrics)
    ]
    if not names or not can_derive_scores(problems[0]) or problems[0].derived is None:
        return metrics
    shape = metrics[names[0]].shape
    columns = defaultdict(lambda: np.full(shape, np.nan))
    inputs = sorted(name for name in measured if name.startswith(HELD_OUT))
    for index in np.ndindex(shape):
        problem = problems[index[0]]
        # Checking, reusing and reporting a result all need its scores, which may be slow to derive.
        known = results_about(problem)
        values = ((name, measured[name][index].tobytes()) for name in inputs)
        key = _scores_at, SameObject(problem.derived), *values
        if key not in known:
            known[key] = _scores_at(problem.derived, measured, names, index)
        for name, score in known[key].items():
            columns[name][index] = score
    # The derived scores follow the measured scores of the average model.
    order = list(metrics)
    position = order.index(names[-1])
    order[position + 1 : position + 1] = [name for name in columns if name not in metrics]
    return {name: columns[name] if name in columns else metrics[name] for name in order}


def _scores_at(
    derived: Callable, measured: Mapping[str, np.ndarray], names: Sequence[str], index: tuple
) -> dict[str, Any]:
    """Return the held-out scores of one evaluation of one seed."""
    of_mean = with_derived_scores(derived, {name: measured[name][index] for name in names})
    of_workers = {
        name: measured[name + EACH_WORKER][index]
        for name in names
        if name + EACH_WORKER in measured
    }
    if not of_workers:
        return of_mean
    # The first score is a loss. Its mean is NaN if a worker has diverged, or none was evaluated.
    loss = next(iter(of_workers))
    rows = [
        with_derived_scores(derived, {name: values[worker] for name, values in of_workers.items()})
        for worker in np.flatnonzero(~np.isnan(of_workers[loss]))
    ]
    if np.isnan(measured[f"{loss}_workers"][index]):
        rows = [dict.fromkeys(of_mean, np.nan)]
    stacked = {name: np.array([row[name] for row in rows], np.float64) for name in rows[0]}
    return with_worker_metrics(of_mean, stacked)
