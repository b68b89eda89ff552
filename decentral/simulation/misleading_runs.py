"""Warnings about runs that finish normally, but do not measure what the user intended."""

from __future__ import annotations

import jax
import numpy as np

from decentral.algorithm import A2CiD2, Gossip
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
    """Return a warning if the workers of some seed computed gradients, but the run ended before any message was applied."""
    if events.n_workers == 1 or events.has_stages or not events.gradients_of_workers.any():
        return None
    seeds = len(events.replicas)
    if isinstance(events, Stream):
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
