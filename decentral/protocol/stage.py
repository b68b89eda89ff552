"""The nodes of :class:`~decentral.Pipeline`, each of which holds one stage of a model.

The data of batch b at worker w (activations, stashed inputs, a gradient or an error) is kept in buffer slot ``b * n + w``.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from dataclasses import dataclass, field

from decentral.cluster.durations import ComputeTimes
from decentral.protocol.context import Context, Message
from decentral.protocol.node import Node
from decentral.protocol.simulator import SimulatedContext
from decentral.trace.ops import Op


@dataclass(frozen=True, eq=False)
class StagePlan:
    """The settings and bookkeeping that all stages of one pipeline-parallel run share.

    Attributes:
        ops: The event types that the run can record, by name.
        compute_times: The source of the workers' random compute times. A worker draws one such time per batch.
        costs: Three factors that convert this time to the duration of a pass. They are for a forward pass, a backward pass, and
            the fused forward and backward pass of the last stage.
        two_streams: Whether a stage can run a forward and a backward pass at the same time.
        flush: The number of batches after which the pipeline is flushed (drained).
        fills: Whether a stage runs all forward passes between two flushes before the first backward pass, as in GPipe.
        limits: For each stage, the largest number of batches that it may have in flight.
        feedback_ns: The time for the random projection of one batch's output error. Only direct feedback alignment uses it.
        error_readers: A count of the stages that have read each output error, keyed by the error's buffer. Direct feedback
            alignment frees the buffer when all stages have read it.
    """

    ops: dict[str, Op]
    compute_times: ComputeTimes
    costs: tuple[float, float, float]
    two_streams: bool
    flush: int
    fills: bool
    limits: list[int]
    feedback_ns: int
    error_readers: Counter[int] = field(default_factory=Counter)


class StageNode(Node):
    """Base class of the workers in pipeline-parallel training, each of which runs one stage of the model.

    This class decides when the stage's forward and backward passes begin. A subclass records the passes in the trace and sends
    their results.

    Attributes:
        index: The position of the stage in its pipeline, from 0.
        element: The index of this stage's state in a stacked array. Stages that compute the same function, such as identical
            blocks of layers, share one such array.
        forward_inputs: The number of batches whose activations have arrived from the previous stage. It is infinite at the first
            stage, which never waits for input.
        backward_inputs: The number of batches whose input for the backward pass has arrived.
        forwards: The number of forward passes begun.
        done: The number of backward passes finished.
    """

    def __init__(self, ctx: Context, plan: StagePlan) -> None:
        super().__init__(ctx)
        self.plan = plan
        self.kinds = [stage.kind for stage in ctx.environment.costs.stages]
        self.index = ctx.rank % len(self.kinds)
        self.is_first, self.is_last = self.index == 0, self.index == len(self.kinds) - 1
        self.element = self._element_of(ctx.rank)
        self.forward_inputs, self.backward_inputs = math.inf if self.is_first else 0, 0
        self.forwards = self.done = 0
        self._in_forward = self._in_backward = self._is_queued = False
        scales = ctx.environment.costs.stage_scales
        costs = [cost * (scales[self.index] if scales else 1) for cost in self.costs()]
        self._has_forward = len(costs) == 2
        self._durations_ns = [
            plan.compute_times.scaled_ns(ctx.rank, draws, cost)
            for cost, draws in zip(
                costs, itertools.tee(plan.compute_times.draws_s(ctx.rank), len(costs)), strict=True
            )
        ]
        peers = [other for other in ctx.neighbors if other % len(self.kinds) == self.index]
        self._peers = itertools.cycle(peers) if peers and self.protocol.gossip_every else None

    def _element_of(self, worker: int) -> int:
        kind = self.kinds[self.index]
        return worker // len(self.kinds) * self.kinds.count(kind) + self.kinds[: self.index].count(kind)

    def record(self, instruction: str, *slots: int, took_ns: int = 0) -> None:
        """Add an event of this pipeline stage, such as a forward pass, to the run's trace (its list of events).

        Args:
            instruction: The name of the event, such as ``"forward"``.
            *slots: The identifiers of the buffers that the event reads and writes, such as those of a batch's activations.
            took_ns: The duration of the event in nanoseconds.
        """
        op = self.plan.ops[f"{instruction}:{self.kinds[self.index]}"]
        self.ctx.execute(op, self.ctx.rank, self.element, *slots, took_ns=took_ns)

    def costs(self) -> tuple[float, ...]:
        """Return the relative durations of this pipeline stage's backward and forward pass for one batch.

        Multiplying them by the compute time that the cluster model draws for this worker gives the actual durations.

        Returns:
            The pair ``(backward, forward)``. A subclass that fuses both passes into one returns a tuple with a single duration.
        """
        forward, backward, _ = self.plan.costs
        return backward, forward

    def on_start(self) -> None:
        """Begin the first batch, if this is the first stage."""
        if self.is_first:
            self.wake()

    def wake(self) -> None:
        """Schedule this stage to begin the passes whose inputs are ready, after all other events at the current time."""
        if not self._is_queued:
            self._is_queued = True
            self.ctx.defer(self._begin_passes)

    def _begin_passes(self) -> None:
        ctx, plan, self._is_queued = self.ctx, self.plan, False
        is_free = not self._in_forward and (plan.two_streams or not self._in_backward)
        is_flushed = self.done >= self.forwards // plan.flush * plan.flush
        is_below_limit = self.forwards - self.done < plan.limits[self.index]
        if self.forwards < self.forward_inputs and is_free and is_flushed and is_below_limit:
            took_ns = next(self._durations_ns[1])
            ctx.call_at(ctx.now_ns + took_ns, self._end_forward, order=2 * ctx.rank)
            self.record_forward(self.forwards * ctx.n_workers + ctx.rank, took_ns)
            self._in_forward, self.forwards = True, self.forwards + 1
        is_free = not self._in_backward and (plan.two_streams or not self._in_forward)
        is_filled = (
            self.is_last or not plan.fills or self.forwards >= (self.done // plan.flush + 1) * plan.flush
        )
        if self.done < self.backward_inputs and is_free and is_filled:
            took_ns = next(self._durations_ns[0])
            ctx.call_at(ctx.now_ns + took_ns, self._end_backward, took_ns, order=2 * ctx.rank + 1)
            self._in_backward = True

    def _end_forward(self, _: None) -> None:
        self._in_forward = False
        self.send_forward()
        self.wake()

    def _end_backward(self, took_ns: int) -> None:
        self.finish_backward(self.done * self.ctx.n_workers + self.ctx.rank, took_ns)
        self._in_backward, self.done = False, self.done + 1
        if self._peers is not None and self.done % self.protocol.gossip_every == 0:
            self.record("exchange", self._element_of(next(self._peers)))
        self.wake()

    def on_arrival(self, message: Message) -> None:
        """Handle the arrival of the input for a forward or backward pass, and begin that pass if this pipeline stage is free."""
        if message.sender < self.ctx.rank and self._has_forward:
            self.forward_inputs += 1
        else:
            self.backward_inputs += 1
        self.wake()

    def record_forward(self, slot: int, took_ns: int) -> None:
        """Record the start of a forward pass in the trace. ``slot`` identifies the buffer for this batch's data at this stage."""
        self.record("forward", *([] if self.is_first else [slot - 1]), slot, slot, took_ns=took_ns)

    def send_forward(self) -> None:
        """Send the activations of this pipeline stage's finished forward pass to the next stage."""
        self.ctx.transmit(self.ctx.link(self.ctx.rank + 1), None, None)

    def finish_backward(self, slot: int, took_ns: int) -> None:
        """Record the end of a backward pass in the trace, and send its result.

        ``slot`` identifies the buffer for this batch's data at this stage.
        """
        raise NotImplementedError


class BackpropagationStage(StageNode):
    """A pipeline stage that is trained by backpropagation, and thus sends gradients to the previous stage.

    The last stage runs the forward and the backward pass of a batch as a single event, which is named ``turn``.
    """

    def costs(self) -> tuple[float, ...]:
        """Return the relative durations of this pipeline stage's backward and forward pass for one batch.

        Multiplying them by the compute time that the cluster model draws for this worker gives the actual durations.

        Returns:
            The pair ``(backward, forward)``. The last stage fuses its forward and backward pass, so it returns a tuple with only
            the duration of the fused pass.
        """
        return self.plan.costs[2:] if self.is_last else super().costs()

    def finish_backward(self, slot: int, took_ns: int) -> None:
        """Record a backward pass, and send the gradient of the inputs to the previous stage."""
        if self.is_last:
            self.record("turn", slot - 1, slot, took_ns=took_ns)
        else:
            self.record("backward", slot + 1, slot, *([] if self.is_first else [slot]), took_ns=took_ns)
        if not self.is_first:
            self.ctx.transmit(self.ctx.link(self.ctx.rank - 1), None, None)


class FeedbackStage(StageNode):
    """A pipeline stage that is trained by direct feedback alignment.

    The last stage broadcasts the output error of each batch, and every stage computes its update from that error.
    """

    _unit_free_ns = 0

    def record_forward(self, slot: int, took_ns: int) -> None:
        """Record a forward pass in the trace. At the last stage, the pass also computes the batch's output error."""
        if self.is_last:
            self.record("error", slot - 1, slot, slot, took_ns=took_ns)
        else:
            super().record_forward(slot, took_ns)

    def send_forward(self) -> None:
        """Send the result of this pipeline stage's forward pass, in training by direct feedback alignment.

        The last stage broadcasts the output error to all other stages. Every other stage sends its activations to the next one.
        If a separate device computes the random projection of the error, the broadcast waits until that device has finished.
        """
        ctx = self.ctx
        if not self.is_last:
            super().send_forward()
            return
        if ctx.environment.costs.service is None:
            self.backward_inputs += 1
            ready_ns = ctx.now_ns
        else:
            assert isinstance(ctx, SimulatedContext)
            ready_ns = ctx.request_projection(self.forwards * ctx.n_workers + ctx.rank)
        self._unit_free_ns = max(ready_ns, self._unit_free_ns) + self.plan.feedback_ns
        if self._unit_free_ns > ctx.now_ns:
            ctx.call_at(self._unit_free_ns, self._broadcast, order=2 * ctx.n_workers + ctx.rank)
        else:
            self._broadcast(None)

    def _broadcast(self, _: None) -> None:
        if self.ctx.environment.costs.service is not None:
            # This stage's update counts as the batch's gradient, so it must not run ahead of the OPU.
            self.backward_inputs += 1
            self.wake()
        for worker in range(self.ctx.rank - self.index, self.ctx.rank):
            self.ctx.transmit(self.ctx.link(worker), None, None)

    def finish_backward(self, slot: int, took_ns: int) -> None:
        """Record this pipeline stage's parameter update for one batch in direct feedback alignment.

        All stages compute their updates from the batch's output error. The buffer of that error is freed once all of them have
        used it.
        """
        error, readers = slot - self.index + len(self.kinds) - 1, self.plan.error_readers
        self.record("update", error, slot, took_ns=took_ns)
        readers[error] += 1
        if readers[error] == len(self.kinds):
            del readers[error]
            self.ctx.execute(self.plan.ops[f"release:{self.kinds[-1]}"], self.ctx.rank, error)
