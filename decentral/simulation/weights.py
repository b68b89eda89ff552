"""The weights of a run's workers and edges in the objective, in averages and in step sizes."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm import Algorithm
from decentral.executor.edge_weights import EdgeWeights
from decentral.problem import Problem
from decentral.protocol import Environment
from decentral.trace.ops import AVERAGE
from decentral.trace.trace import Trace


def worker_weights(problems: Sequence[Problem], n: int) -> np.ndarray | None:
    """Return the weight of each worker's loss in the global objective, or None if all weights are equal.

    The array has the shape ``(total_workers,)``, with the ``n`` workers of each seed one after another.
    """
    of_seeds = [problem.worker_weights(problem.shards) for problem in problems]
    if of_seeds[0] is None:
        return None
    return np.concatenate([np.broadcast_to(np.asarray(weights), n) for weights in of_seeds])


def unequal_samples(problems: Sequence[Problem]) -> np.ndarray | None:
    """Return each worker's number of samples per gradient, or None if all workers of a seed have the same number.

    The array has the shape ``(total_workers,)``, with the workers of all seeds one after another.
    """
    samples = np.stack([problem.samples_of_workers for problem in problems])
    return samples.ravel() if np.ptp(samples, axis=1).any() else None


def with_objective_weights(trace: Trace, weights: np.ndarray | None) -> Trace:
    """Return a copy of a trace whose averaging events compute weighted averages of the workers' models.

    Each model gets the weight that its worker's loss has in the global objective.

    Args:
        trace: The events of the run.
        weights: The weight of each worker's loss in the objective, of shape ``(total_workers,)``, or None if all are equal.
    """
    code = next((code for code, op in enumerate(trace.ops) if op.pattern == AVERAGE.pattern), None)
    if weights is None or code is None:
        return trace
    # Replicas may share a table, but not when they weigh their workers differently.
    means, count = np.flatnonzero(trace.op == code), len(trace.groups)
    pairs, number = np.unique(
        trace.replica_of_event[means].astype(np.int64) * count + trace.operands[means, 1], return_inverse=True
    )
    groups = trace.groups.taken(np.concatenate([np.arange(count), pairs % max(1, count)]))
    table = np.repeat(np.arange(len(groups)), groups.sizes)
    first = trace.n_workers * np.concatenate([np.zeros(count, np.int64), pairs // max(1, count)])
    own = groups.weight * weights[first[table] + groups.sender]
    before, after = (np.bincount(table, each, len(groups)) for each in (groups.weight, own))
    weight = np.where(table >= count, own * (before / after)[table], groups.weight)
    operands = trace.operands.copy()
    operands[means, 1] = count + number
    return dataclasses.replace(trace, operands=operands, groups=dataclasses.replace(groups, weight=weight))


def relative_rates(trace: Trace, models: int) -> np.ndarray:
    """Return how many gradients each worker applied relative to the mean over workers, with shape ``(seeds, workers)``.

    A seed without any gradients gets the value 1 for all workers.

    ``models`` matters only for pipeline parallelism, where it is the number of pipelines per seed. All workers (stages) of one
    pipeline get the same value, which is their mean.
    """
    applied = trace.gradients_of_workers.reshape(len(trace.replicas), -1).astype(float)
    if trace.has_stages:
        whole = applied.reshape(len(applied), models, -1)
        applied = np.broadcast_to(whole.mean(2, keepdims=True), whole.shape).reshape(applied.shape)
    mean = applied.mean(1, keepdims=True)
    return np.where(mean > 0, applied / np.maximum(mean, 1e-300), 1.0)


def step_weights(
    algorithms: Sequence[Algorithm], environments: Sequence[Environment | None], dtype
) -> tuple[EdgeWeights | None, jax.Array | None]:
    """Collect the per-edge and per-worker factors with which an algorithm adapts its step sizes to a cluster.

    For example, an algorithm may give less weight to exchanges over edges with long delays, in order to stay stable.

    Returns:
        A pair ``(edge_factors, worker_factors)``. The first is a lookup table with the factor for the exchanges on each edge. The
        second is an array with the factor for each worker's updates, listing the workers seed by seed. Either is None if no such
        scaling is needed.
    """
    known = [
        environment
        for environment in environments
        if environment is not None and environment.exchanges_overlap is not None
    ]
    if len(known) < len(environments):
        return None, None
    pairs = list(zip(algorithms, known, strict=True))
    exchanges = [algorithm.exchange_weights(environment) for algorithm, environment in pairs]
    updates = [algorithm.update_weights(environment) for algorithm, environment in pairs]
    n, of_edges, of_workers = known[0].topology.n, None, None
    if any(weights is not None for weights in exchanges):
        of_edges = EdgeWeights.of(
            n, [environment.undirected.edges for environment in known], exchanges, dtype
        )
    if any(weights is not None for weights in updates):
        of_workers = jnp.asarray(
            np.concatenate([np.ones(n) if each is None else each for each in updates]), dtype
        )
    return of_edges, of_workers
