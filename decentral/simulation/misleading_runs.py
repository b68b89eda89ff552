"""Warnings about runs that finish normally, but do not measure what the user intended."""

from __future__ import annotations

import warnings

import jax
import numpy as np

from decentral.algorithm import A2CiD2, Algorithm, Gossip
from decentral.algorithm.base import innermost
from decentral.algorithm.compression import is_coarse
from decentral.simulation.setup import Setup
from decentral.trace import ops
from decentral.trace.stream import Stream
from decentral.trace.trace import Trace

_DELIVERIES = (
    *(ops.EXCHANGE, ops.EXCHANGE_COMMIT, ops.RECEIVE, ops.AVERAGE, ops.GATHER, ops.MIX),
    *(ops.PUSH, ops.STEP, ops.REDUCE, ops.SYNC, ops.ANSWER, ops.RESPOND, ops.DELIVER),
)
"""The events in which a model receives the work of another worker."""


def no_communication_warning(events: Trace | Stream) -> str | None:
    """Return a warning if some seed trained, but ended before any message was applied."""
    if events.n_workers == 1 or events.has_stages or not events.gradients_of_workers.any():
        return None
    seeds = len(events.replicas)
    if isinstance(events, Stream):  # Its counts are totals over all seeds.
        silent_seeds = 0 if any(events.counts.get(op.name) for op in _DELIVERIES) else seeds
    else:
        is_delivery = np.array([op in _DELIVERIES for op in events.ops])[events.op]
        deliveries = np.bincount(events.replica_of_event[is_delivery], minlength=seeds)
        silent_seeds = np.count_nonzero(deliveries == 0)
    if not silent_seeds:
        return None
    where = f" in {silent_seeds} of {seeds} seeds" if seeds > 1 else ""
    return (
        f"the run ended at {events.horizon_s:.6g} s before its first communication had completed{where}, so it shows only "
        "local training. Use a later stop."
    )


def compression_warning(setup: Setup) -> str | None:
    """Return a warning if a compressor distorts the models that the workers average."""
    algorithm = innermost(setup.given)
    averages_models = isinstance(algorithm, Gossip | A2CiD2) and setup.problems[0].n_workers > 1
    if not averages_models or not is_coarse(algorithm.compressor):
        return None
    return (
        f"{algorithm.compressor!r} is applied to whole models, so its error grows with the parameters and does not vanish at the "
        "optimum. Use the compressor 'int8', 'fp16' or 'bf16', or use CHOCO, which compresses differences."
    )


def ignored_start_warning(setup: Setup) -> str | None:
    """Return a warning if the user chose initial parameters for a method that iterates on dual variables."""
    if setup.given.oracle != "dual" or not _has_warm_start(setup):
        return None
    return (
        "this method iterates on dual variables, which start at zero, so it ignores the initial parameters. For a warm "
        "start, use a method that computes gradients, such as DADAO or ADOM."
    )


def _has_warm_start(setup: Setup) -> bool:
    """Return whether the initial parameters are neither zero nor drawn by the problem."""
    initial = setup.initial
    if initial is None:
        initial = setup.problems[0].initial(jax.random.key(0))
        other_draw = setup.problems[0].initial(jax.random.key(1))
        if not jax.tree.all(jax.tree.map(np.array_equal, initial, other_draw)):
            return False
    return any(np.any(leaf) for leaf in jax.tree.leaves(initial))


def warn_of_missing_weights(trace: Trace, algorithm: Algorithm) -> None:
    """Warn if ``step_sizes="cluster"`` needs weights that a replayed trace does not store."""
    has_own_unit = trace.duration_s is not None and getattr(algorithm, "time_unit", 1.0) != 1.0
    if algorithm.step_sizes == "cluster" and (has_own_unit or _overlaps(trace)):
        warnings.warn(
            "These events have overlapping exchanges or unequal speeds, but a trace does not store the weights that the step "
            "sizes need for them. All weights are 1, so the results differ and may diverge. Use decentral.replay with "
            "environment=result.environments, or simulate on the original cluster.",
            stacklevel=3,
        )


def _overlaps(trace: Trace) -> bool:
    """Return whether some worker begins a pairwise exchange before its previous one has been applied or canceled."""

    def events(*wanted: ops.Op) -> np.ndarray:
        return np.flatnonzero(np.isin(trace.op, [code for code, op in enumerate(trace.ops) if op in wanted]))

    started = events(ops.EXCHANGE_START)
    # In a live run (real processes), each worker begins its side of an exchange with an offer.
    offered = events(ops.OFFER)
    ended = events(ops.EXCHANGE_COMMIT, ops.CANCEL)
    if not len(ended):
        return False
    # An exchange starts at both of its workers at once, and ends at each of them separately.
    first_worker = trace.operands[:, 0]
    second_worker = trace.operands[:, 1]
    event = np.concatenate([started, started, offered, ended])
    worker = np.concatenate(
        [first_worker[started], second_worker[started], first_worker[offered], first_worker[ended]]
    )
    # Each beginning adds 1 to its worker's exchanges in flight, and each end subtracts 1.
    n_beginnings = len(event) - len(ended)
    change = np.repeat([1, -1], [n_beginnings, len(ended)])
    by_worker_then_event = np.lexsort((event, worker))
    in_flight = _cumsum_per_worker(change[by_worker_then_event], worker[by_worker_then_event])
    # In a live run, the next exchange of a rendezvous can overtake the cancellation of the previous one.
    is_live = len(offered) > 0
    return bool(in_flight.max() > (2 if is_live else 1))


def _cumsum_per_worker(values: np.ndarray, sorted_workers: np.ndarray) -> np.ndarray:
    """Return a cumulative sum that restarts at each worker's first value."""
    total = np.cumsum(values)
    first_of_worker = np.searchsorted(sorted_workers, sorted_workers)
    return total - (total - values)[first_of_worker]
