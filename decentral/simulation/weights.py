"""The weights of a run's workers and edges in the objective, in averages and in step sizes."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from decentral.algorithm import Algorithm
from decentral.executor.edge_weights import EdgeWeights
from decentral.problem import Problem
from decentral.protocol import Environment
from decentral.trace.ops import AVERAGE
from decentral.trace.trace import Trace


def worker_weights(problems: Sequence[Problem], n: int) -> np.ndarray | None:
    """Return the workers' weights in the objective, ``(total_workers,)``, or None if equal."""
    of_seeds = [problem.worker_weights(problem.shards) for problem in problems]
    if of_seeds[0] is None:
        return None
    return np.concatenate([np.broadcast_to(np.asarray(weights), n) for weights in of_seeds])


def unequal_samples(problems: Sequence[Problem]) -> np.ndarray | None:
    """Return the samples per gradient, ``(total_workers,)``, or None if equal within each seed."""
    samples = np.stack([problem.samples_of_workers for problem in problems])
    return samples.ravel() if np.ptp(samples, axis=1).any() else None


def with_objective_weights(trace: Trace, weights: np.ndarray | None) -> Trace:
    """Return a trace whose averages weigh each model like its worker's loss in the objective.

    The second operand of an averaging event selects a group table in ``trace.groups``, with one
    entry (sender, weight) per participant. ``weights`` covers the workers of all seeds.
    """
    average_code = next(
        (code for code, op in enumerate(trace.ops) if op.pattern == AVERAGE.pattern), None
    )
    if weights is None or average_code is None:
        return trace
    # Seeds may share a table of participants, but weigh them differently. So each gets a copy,
    # after the originals.
    average_events = np.flatnonzero(trace.op == average_code)
    n_originals = len(trace.groups)
    # Encode each pair (seed, table) as one integer, to find the distinct pairs.
    uses = (
        trace.seed_of_event[average_events].astype(np.int64) * n_originals
        + trace.operands[average_events, 1]
    )
    distinct_uses, copy_of_average = np.unique(uses, return_inverse=True)
    seed_of_copy, original_of_copy = np.divmod(distinct_uses, max(1, n_originals))
    groups = trace.groups.taken(np.concatenate([np.arange(n_originals), original_of_copy]))

    # Reweight the entries of each copy, and keep their sum.
    table_of_entry = np.repeat(np.arange(len(groups)), groups.sizes)
    first_worker = trace.n_workers * np.concatenate([np.zeros(n_originals, np.int64), seed_of_copy])
    # Senders are numbered within their seed, whereas `weights` numbers the workers of all seeds.
    reweighted = groups.weight * weights[first_worker[table_of_entry] + groups.sender]
    old_sums = np.bincount(table_of_entry, groups.weight, len(groups))
    new_sums = np.bincount(table_of_entry, reweighted, len(groups))
    is_in_copy = table_of_entry >= n_originals
    weight = np.where(is_in_copy, reweighted * (old_sums / new_sums)[table_of_entry], groups.weight)
    operands = trace.operands.copy()
    operands[average_events, 1] = n_originals + copy_of_average
    return dataclasses.replace(
        trace, operands=operands, groups=dataclasses.replace(groups, weight=weight)
    )


def relative_rates(trace: Trace, models: int) -> np.ndarray:
    """Return each worker's gradients relative to the mean, of shape ``(seeds, workers)``.

    The stages of each of the ``models`` pipelines share their mean. A seed without
    gradients gets ones.
    """
    applied = trace.gradients_of_workers.reshape(len(trace.seed_runs), -1).astype(float)
    if trace.has_stages:
        by_pipeline = applied.reshape(len(applied), models, -1)
        applied = np.broadcast_to(by_pipeline.mean(2, keepdims=True), by_pipeline.shape).reshape(
            applied.shape
        )
    mean = applied.mean(1, keepdims=True)
    return np.where(mean > 0, applied / np.maximum(mean, 1e-300), 1.0)


def exchange_weights(
    algorithms: Sequence[Algorithm], environments: Sequence[Environment | None], dtype
) -> EdgeWeights | None:
    """Return the factors that keep the exchanges on edges with delays stable, or None for ones."""
    known = [environment for environment in environments if environment is not None]
    if len(known) < len(environments) or algorithms[0].step_sizes != "cluster":
        return None
    # Only asynchronous exchanges on a cluster have weights, and only they set exchanges_overlap.
    weights = [None if each.exchanges_overlap is None else each.delayed.weights for each in known]
    if all(of_seed is None for of_seed in weights):
        return None
    edges = [environment.undirected.edges for environment in known]
    return EdgeWeights.of(known[0].topology.n, edges, weights, dtype)
