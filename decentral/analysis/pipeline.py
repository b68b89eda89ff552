"""The delays, batches in flight, memory and completion times in the trace of a pipeline.

Results per stage have the shape ``(pipelines, stages)``. With J stages, worker d * J + j holds
stage j of pipeline d, where both are counted from 0.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike

from decentral.analysis.events import require_one_seed, slots_of, sort_keys, spans_s, where
from decentral.errors import Conflict, check_integer
from decentral.trace.trace import Trace

__all__ = ["Delays", "InFlight", "batch_ends_s", "delays", "in_flight", "stage_bytes"]


def shape_of(trace: Trace) -> tuple[int, int]:
    """Return the number of pipelines and the number of stages per pipeline in a trace."""
    require_one_seed(trace)
    last_stage_op = next((op for op in trace.ops if op.is_of_pipeline and op.gradients), None)
    if last_stage_op is None:
        raise Conflict(
            "trace",
            "This analysis needs a pipeline-parallel trace, but the trace has no events of "
            "pipeline stages. Pass the trace of a run with the Pipeline protocol.",
        )
    pipelines = dict(trace.banks)[last_stage_op.operands[1].bank]
    return pipelines, trace.n_workers // pipelines


def broadcasts_errors(trace: Trace) -> bool:
    """Return whether the last stage sends its error to all stages, as in feedback alignment."""
    return any(operand.bank == "error" for op in trace.ops for operand in op.operands)


def passes(trace: Trace) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the worker, forward event and backward event of each batch and stage, in sorted order.

    The backward event is -1 if the run ended before it. In direct feedback alignment,
    it is the update.
    """
    stashes = slots_of(trace, "stash")
    turns = np.flatnonzero(where(trace, lambda op: op.instruction == "turn"))
    forward = np.append(stashes.opened, turns)
    backward = np.append(stashes.used, turns)
    worker = trace.operands[forward, 0].astype(np.int64)
    order = np.lexsort((forward, worker))
    return worker[order], forward[order], backward[order]


@dataclass(frozen=True, eq=False)
class Delays:
    """The delays between the forward and the backward pass in pipeline parallelism.

    Each array has one entry per completed backward pass of a batch at a stage.

    Attributes:
        worker: The worker that holds the stage, int64 of shape ``(passes,)``.
        batch: The index of the batch, counted from 0 at each stage, int64 of shape ``(passes,)``.
        updates: The number of updates of the stage between the two passes, int64 of
            shape ``(passes,)``.
        seconds: The time from the start of the forward pass to the end of the backward pass,
            float64 of shape ``(passes,)``.
        shape: The layout of the workers, as a pair ``(number of pipelines, stages per pipeline)``.
    """

    worker: np.ndarray
    batch: np.ndarray
    updates: np.ndarray
    seconds: np.ndarray
    shape: tuple[int, int]

    def steady(self) -> np.ndarray:
        """Return each stage's steady-state delay, float64 of shape ``(pipelines, stages)``.

        The delay is the number of updates of the stage between a batch's forward pass and its
        backward pass. It is averaged over the batches that all stages have completed, skipping the
        first half of these batches as warm-up. The result is NaN if no batch is complete.
        """
        count = int(np.bincount(self.worker, minlength=math.prod(self.shape)).min())
        if not count:
            return np.full(self.shape, np.nan)
        later = (self.batch >= count // 2) & (self.batch < count)
        sums = np.bincount(self.worker[later], self.updates[later], math.prod(self.shape))
        return (sums / (count - count // 2)).reshape(self.shape)


def delays(trace: Trace, k: int | None = None) -> Delays:
    """Return the delay between the forward and the backward pass of each batch and stage.

    The delay is measured both in seconds and as the number of parameter updates that the stage
    makes between the two passes.

    For example, consider stages j = 1, ..., J that each update their parameters once
    every ``k`` batches:

    - With backpropagation, stage j has a delay of 2 (J - j) / k updates. This assumes that the
      stages run in lockstep, with up to 2 J - 1 batches in flight.
    - With direct feedback alignment, a stage's update takes the place of its backward pass, and the
      delay is (J - j + 1) / k updates. This assumes that all passes take equally long, and that a
      stage can run two passes at once (the protocol setting ``streams=2``).

    Args:
        trace: A pipeline-parallel trace with one seed.
        k: The number of backward passes that are accumulated into one update. The default is that
            of the run. With 1, the delays count backward passes.

    Returns:
        A :class:`Delays` with one entry per completed backward pass of a batch at a stage.

    Raises:
        InvalidInput: The trace is not pipeline-parallel or has several seeds, or ``k`` is not a
            positive integer.
    """
    if k is None:
        k = trace.seed_runs[0].batches_per_update or 1
    check_integer("k", k, 1)
    shape = shape_of(trace)
    # There is one entry per batch and stage. The backward event is -1 if the run ended before it.
    worker, forward_event, backward_event = passes(trace)
    is_complete = backward_event >= 0
    worker = worker[is_complete]
    forward_event = forward_event[is_complete]
    backward_event = backward_event[is_complete]
    updates_at_forward = _earlier_passes(trace, worker, backward_event, before=forward_event) // k
    updates_at_backward = _earlier_passes(trace, worker, backward_event, before=backward_event) // k
    start_s, _ = spans_s(trace)
    return Delays(
        worker=worker,
        batch=_batch_indices(worker),
        updates=updates_at_backward - updates_at_forward,
        seconds=trace.time_s[backward_event] - start_s[forward_event],
        shape=shape,
    )


def _batch_indices(worker: np.ndarray) -> np.ndarray:
    """Number the passes of each worker from 0. ``worker`` is sorted."""
    first_of_worker = np.searchsorted(worker, worker)
    return np.arange(worker.size) - first_of_worker


def _earlier_passes(
    trace: Trace, worker: np.ndarray, events: np.ndarray, before: np.ndarray
) -> np.ndarray:
    """Count, for each i, the ``events`` of ``worker[i]`` that precede ``before[i]``.

    ``worker`` is sorted.
    """
    # Keys sort by worker and then by event, so a search also counts all events of lower workers.
    keys = np.sort(sort_keys(trace, worker, events))
    of_lower_workers = np.searchsorted(worker, worker)
    return np.searchsorted(keys, sort_keys(trace, worker, before)) - of_lower_workers


def batch_ends_s(trace: Trace) -> np.ndarray:
    """Return the time in seconds at which each batch of a pipeline was finished.

    A batch is finished when every stage has completed its backward pass or, with direct feedback
    alignment, its update.

    The total time needed for the first m batches (their makespan) is the maximum of
    the first m values.

    Args:
        trace: A pipeline-parallel trace with one seed.

    Returns:
        A float64 array of shape ``(pipelines, batches)``. It includes only as many batches as every
        stage of every pipeline has completed.

    Raises:
        InvalidInput: The trace is not pipeline-parallel or has several seeds.
    """
    shape = shape_of(trace)
    worker, _, backward = passes(trace)
    ends_s = [
        trace.time_s[backward[(worker == index) & (backward >= 0)]]
        for index in range(trace.n_workers)
    ]
    count = min(map(len, ends_s))
    return np.array([series[:count] for series in ends_s]).reshape(*shape, count).max(axis=1)


@dataclass(frozen=True, eq=False)
class InFlight:
    """The most batches and messages in flight, each int64 of shape ``(pipelines, stages)``.

    Attributes:
        batches: The number of batches between the start of their forward pass and the end of their
            backward pass at the stage. A stage that stores activations needs memory
            for each of them.
        activations: The number of output activations that the next stage has not consumed yet,
            including those that are still being computed.
        activation_gradients: The number of sent activation gradients that the previous stage
            has not used yet.
        errors: The number of broadcast error vectors that the stage has not yet used in an update.
            These exist only in direct feedback alignment, where the last stage sends the model's
            output error to all stages. With backpropagation, the number is 0.
    """

    batches: np.ndarray
    activations: np.ndarray
    activation_gradients: np.ndarray
    errors: np.ndarray


def in_flight(trace: Trace) -> InFlight:
    """Return the peak numbers of batches and messages in flight at each stage of a pipeline.

    In a lock-step pipeline with J stages, stage j (counted from 1) has 2 (J - j) + 1
    batches in flight.

    Args:
        trace: A pipeline-parallel trace with one seed.

    Returns:
        An :class:`InFlight`, whose arrays have the shape ``(pipelines, stages)``.

    Raises:
        InvalidInput: The trace is not pipeline-parallel or has several seeds.
    """
    shape = shape_of(trace)
    return InFlight(
        batches=_most_open(trace, *passes(trace)).reshape(shape),
        activations=_most_unused(trace, "token").reshape(shape),
        activation_gradients=_most_unused(trace, "cotoken").reshape(shape),
        errors=_most_errors(trace, stages=shape[1]).reshape(shape),
    )


def _most_unused(trace: Trace, kind: str) -> np.ndarray:
    """Return each worker's peak number of sent messages of a kind that are not used yet."""
    slots = slots_of(trace, kind)
    return _most_open(trace, trace.operands[slots.opened, 0], slots.opened, slots.used)


def _most_errors(trace: Trace, stages: int) -> np.ndarray:
    """Return each worker's peak number of broadcast errors that wait for their update."""
    if not broadcasts_errors(trace):
        return np.zeros(trace.n_workers, np.int64)
    worker, forward, update = passes(trace)
    batch = _batch_indices(worker)
    # The error of a batch is available to every stage from the last stage's forward
    # pass of that batch.
    last_stage = worker // stages * stages + stages - 1
    last_pass = np.searchsorted(worker, last_stage) + batch
    has_error = last_pass < np.searchsorted(worker, last_stage + 1)
    return _most_open(trace, worker[has_error], forward[last_pass[has_error]], update[has_error])


def _most_open(
    trace: Trace, worker: np.ndarray, opened: np.ndarray, closed: np.ndarray
) -> np.ndarray:
    """Return the most items that each worker holds at once, between the events that bound them.

    ``closed`` is -1 for an item that is never released.
    """
    closed = np.where(closed < 0, len(trace), closed)
    # The offset of 0.5 makes an item count even if the same event creates and releases it.
    events = np.append(opened, np.maximum(closed, opened + 0.5))
    worker = np.append(worker, worker)
    change = np.repeat([1, -1], len(opened))
    order = np.lexsort((events, worker))
    peaks = np.zeros(trace.n_workers, np.int64)
    # The changes of each worker sum to 0.
    np.maximum.at(peaks, worker[order], np.cumsum(change[order]))
    return peaks


def stage_bytes(
    flying: InFlight,
    parameters: ArrayLike,
    stash: ArrayLike = 0,
    activation: ArrayLike = 0,
    activation_gradient: ArrayLike = 0,
    error: ArrayLike = 0,
) -> np.ndarray:
    """Return each stage's peak bytes for its parameters, batches and messages in flight.

    Each argument except ``flying`` is a size in bytes, given as a scalar or an array of
    shape ``(stages,)``.

    Args:
        flying: The peak numbers of batches and messages in flight at each stage, as
            :func:`in_flight` returns them.
        parameters: The bytes of a stage's parameters and optimizer state.
        stash: The bytes that a stage saves per batch for its backward pass. Pass 0 for a reversible
            stage, which reconstructs its inputs instead of saving them (as in the algorithm PETRA).
        activation: The bytes of the activations that a stage sends for one batch. They occupy the
            sender's memory until the next stage consumes them.
        activation_gradient: The bytes of the activation gradient sent to the previous stage.
        error: The bytes of one batch's output error, which the last stage broadcasts in direct
            feedback alignment. The error occupies memory at each stage from the moment it is
            computed until that stage has used it in an update.

    Returns:
        An array of shape ``(pipelines, stages)``.
    """
    in_flight_bytes = (
        np.asarray(stash) * flying.batches
        + np.asarray(activation) * flying.activations
        + np.asarray(activation_gradient) * flying.activation_gradients
        + np.asarray(error) * flying.errors
    )
    return np.asarray(parameters) + in_flight_bytes
