"""What a trace says of a pipeline: delays, batches in flight, memory, when steps end.

Everything measured has the shape (pipelines, stages): worker d J + j holds stage j (from 0) of pipeline d.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike

from decentral.analysis.events import require_one_replica, slots_of, spans_s, where
from decentral.engine.trace import Trace
from decentral.errors import InvalidInput, check_integer

__all__ = ["Delays", "InFlight", "batch_ends_s", "delays", "in_flight", "stage_bytes"]


def shape_of(trace: Trace) -> tuple[int, int]:
    """``(pipelines, stages)`` of a trace: every pipeline has one last stage.

    Raises:
        InvalidInput: several replicas, or no trace of a pipeline.
    """
    require_one_replica(trace)
    last = next((op for op in trace.ops if op.kind and op.gradients), None)
    if last is None:
        raise InvalidInput("trace", "no turn and no error of a last stage", "a pipeline's trace")
    pipelines = dict(trace.banks)[last.operands[1].bank]
    return pipelines, trace.n_workers // pipelines


def broadcasts_errors(trace: Trace) -> bool:
    """The last stage sends its error to all others, and nothing goes backward."""
    return any(operand.bank == "error" for op in trace.ops for operand in op.operands)


def changes_of(trace: Trace) -> str:
    """What changes the parameters of whoever holds them, in words."""
    if broadcasts_errors(trace):
        return "update passes"
    return "backward passes" if trace.has_stages else "updates"


def passes(trace: Trace) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Every batch at every stage: ``(worker, forward, backward)``, in order of the worker and the forward pass.

    ``forward`` and ``backward`` are events, ``backward`` -1 where the batch is not back; a turn is both. An ``error`` is a
    forward pass, an ``update`` counts as a backward one.
    """
    kept = slots_of(trace, "stash")
    turns = np.flatnonzero(where(trace, lambda op: op.instruction == "turn"))
    forward, backward = np.append(kept.opened, turns), np.append(kept.used, turns)
    worker = trace.operands[forward, 0].astype(np.int64)
    order = np.lexsort((forward, worker))
    return worker[order], forward[order], backward[order]


@dataclass(frozen=True, eq=False)
class Delays:
    """How old parameters of the forward pass were at the backward pass, one entry per batch and stage.

    Attributes:
        worker: int64 ``(passes,)``.
        batch: int64 ``(passes,)``, number among those of its worker.
        updates: int64 ``(passes,)``: updates of the stage in between.
        seconds: float64 ``(passes,)`` from the start of forward to the end of backward.
        shape: (pipelines, stages).
    """

    worker: np.ndarray
    batch: np.ndarray
    updates: np.ndarray
    seconds: np.ndarray
    shape: tuple[int, int]

    def steady(self) -> np.ndarray:
        """Float64 ``(pipelines, stages)``: mean updates over the later half of the batches that every stage has back.

        NaN where there is none.
        """
        count = int(np.bincount(self.worker, minlength=math.prod(self.shape)).min())
        if not count:
            return np.full(self.shape, np.nan)
        later = (self.batch >= count // 2) & (self.batch < count)
        sums = np.bincount(self.worker[later], self.updates[later], math.prod(self.shape))
        return (sums / (count - count // 2)).reshape(self.shape)


def delays(trace: Trace, k: int = 1) -> Delays:
    """Updates of a stage between a batch's two passes, where every ``k``-th backward pass is an update.

    In lock-step, with a window of 2 J - 1: 2 (J - j) / k at stage j of J, counted from 1. Without backward passes (``dfa``),
    with two streams and equal passes: (J - j + 1) / k.

    Raises:
        InvalidInput: no trace of a pipeline; ``k`` is no positive integer.
    """
    check_integer("k", k, 1)
    shape = shape_of(trace)
    worker, forward, backward = (column[passes(trace)[2] >= 0] for column in passes(trace))
    first = np.searchsorted(worker, worker)
    keys = np.sort(worker * len(trace) + backward)
    done, begun = (
        (np.searchsorted(keys, worker * len(trace) + event) - first) // k for event in (backward, forward)
    )
    seconds = trace.time_s[backward] - spans_s(trace)[0][forward]
    return Delays(worker, np.arange(worker.size) - first, done - begun, seconds, shape)


def batch_ends_s(trace: Trace) -> np.ndarray:
    """Float64 ``(pipelines, batches)``: when the last stage to update for a batch has done so; only batches that all have done.

    The makespan of m batches is the largest of the first m. With several pipelines, as many as each has.
    """
    shape = shape_of(trace)
    worker, _, backward = passes(trace)
    ends_s = [trace.time_s[backward[(worker == w) & (backward >= 0)]] for w in range(trace.n_workers)]
    count = min(map(len, ends_s))
    return np.array([mine[:count] for mine in ends_s]).reshape(*shape, count).max(axis=1)


@dataclass(frozen=True, eq=False)
class InFlight:
    """The most there was at one time, int64 ``(pipelines, stages)`` each.

    Attributes:
        batches: that a stage had begun and not got back: what it has to remember, if it has to remember.
        activations: activations it had sent (or was still computing) that the next stage had not taken.
        activation_gradients: gradients it had sent that the stage before had not gone backward with.
        errors: of batches that the last stage had gone forward with and it had not updated for, if it sends them to all.
    """

    batches: np.ndarray
    activations: np.ndarray
    activation_gradients: np.ndarray
    errors: np.ndarray


def in_flight(trace: Trace) -> InFlight:
    """What was open at most; in lock-step a stage has 2 (J - j) + 1 batches, counted from 1."""
    shape = shape_of(trace)
    worker, forward, backward = passes(trace)
    sent = [slots_of(trace, kind) for kind in ("token", "cotoken")]
    waits = [np.zeros(0, np.int64)] * 3
    if broadcasts_errors(
        trace
    ):  # batch b of a stage has had its error since the last stage went forward with batch b
        first, last = (
            np.searchsorted(worker, each) for each in (worker, worker // shape[1] * shape[1] + shape[1] - 1)
        )
        made = last + np.arange(worker.size) - first
        came = made < np.searchsorted(worker, worker // shape[1] * shape[1] + shape[1])
        waits = [worker[came], forward[made[came]], backward[came]]
    parts = (
        (worker, forward, backward), *((trace.operands[each.opened, 0], each.opened, each.used) for each in sent), waits,
    )  # fmt: skip
    return InFlight(*(_most_open(trace, *part).reshape(shape) for part in parts))


def _most_open(trace: Trace, worker: np.ndarray, opened: np.ndarray, closed: np.ndarray) -> np.ndarray:
    """``(n_workers,)`` the most that each worker had open at one time; what one event opens and closes counts."""
    closed = np.where(closed < 0, len(trace), closed)
    at = np.append(opened, np.maximum(closed, opened + 0.5))
    worker, change = np.append(worker, worker), np.repeat([1, -1], len(opened))
    order = np.lexsort((at, worker))
    most = np.zeros(trace.n_workers, np.int64)
    np.maximum.at(most, worker[order], np.cumsum(change[order]))  # the changes of each worker sum to 0
    return most


def stage_bytes(
    flying: InFlight, parameters: ArrayLike, stash: ArrayLike = 0, activation: ArrayLike = 0,
    activation_gradient: ArrayLike = 0, error: ArrayLike = 0,
) -> np.ndarray:  # fmt: skip
    """Bytes at each stage, ``(pipelines, stages)``: what stays, and what was in flight at most.

    Args:
        flying: of the trace.
        parameters: bytes of a stage's parameters and its optimizer's state; a number or ``(stages,)``, like the others.
        stash: of what it remembers of a batch; 0 for a reversible stage of PETRA.
        activation: of a message up, held until it is taken.
        activation_gradient: of a message down.
        error: of one that goes to all, held from when the last stage makes it until the stage's update.
    """
    sizes = stash, activation, activation_gradient, error
    most = flying.batches, flying.activations, flying.activation_gradients, flying.errors
    moving = sum(np.asarray(size) * number for size, number in zip(sizes, most, strict=True))
    return np.asarray(parameters) + moving
