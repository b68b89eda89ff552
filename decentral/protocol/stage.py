"""The nodes of :class:`~decentral.Pipeline`, each of which holds one stage of a model.

The data of batch b at worker w (activations, stashed inputs, a gradient or an error) is kept in buffer slot ``b * n + w``.

At a flush, a stage finishes all its batches before it begins another. With *two streams*, it can run a
forward and a backward pass at the same time.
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

_BACKWARD, _FORWARD = range(2)
"""The positions of the passes in :meth:`StageNode.costs`."""


@dataclass(frozen=True, eq=False)
class StagePlan:
    """The settings and bookkeeping that all stages of a run share.

    Attributes:
        costs: The durations of a forward pass, a backward pass and a turn, relative to a batch's compute time.
        batches_per_flush: The number of batches between two flushes.
        forwards_first: Whether all forward passes between two flushes precede the backward passes, as in GPipe.
        most_in_flight: The largest number of batches in flight at each stage.
        feedback_ns: The time for the projection of one batch's error.
        error_readers: For the slot of each error, the number of stages that have read it.
    """

    ops: dict[str, Op]
    compute_times: ComputeTimes
    costs: tuple[float, float, float]
    two_streams: bool
    batches_per_flush: int
    forwards_first: bool
    most_in_flight: list[int]
    feedback_ns: int
    error_readers: Counter[int] = field(default_factory=Counter)


class StageNode(Node):
    """Base class of stages, which decides when their forward and backward passes begin.

    Attributes:
        index: The position of the stage in its pipeline.
        element: The index of its state in the bank of all stages of the same kind.
        forward_inputs: The number of batches whose activations have arrived. It is infinite at the first stage.
        backward_inputs: The number of batches whose gradient or error has arrived.
        forwards: The number of forward passes begun.
        done: The number of backward passes finished.
    """

    def __init__(self, ctx: Context, plan: StagePlan) -> None:
        super().__init__(ctx)
        self.plan = plan
        self.kinds = [stage.kind for stage in ctx.environment.costs.stages]
        self.index = ctx.rank % len(self.kinds)
        self.is_first = self.index == 0
        self.is_last = self.index == len(self.kinds) - 1
        self.element = self._element_of(ctx.rank)
        self.forward_inputs = math.inf if self.is_first else 0
        self.backward_inputs = 0
        self.forwards = self.done = 0
        self._in_forward = self._in_backward = False
        self._is_queued = False  # whether a call of _begin_passes is scheduled

        scales = ctx.environment.costs.stage_scales  # the stages' relative compute times
        scale = scales[self.index] if scales else 1
        pass_costs = self.costs()
        self._has_forward = len(pass_costs) == 2  # A last stage may have one fused pass instead.
        # Both passes of a batch scale the same random compute time.
        draws_of_passes = itertools.tee(plan.compute_times.draws_s(ctx.rank), len(pass_costs))
        # There is one iterator of durations per type of pass, indexed by _BACKWARD and _FORWARD.
        self._durations_ns = [
            plan.compute_times.scaled_ns(ctx.rank, draws, cost * scale)
            for cost, draws in zip(pass_costs, draws_of_passes, strict=True)
        ]

        # A stage gossips in turn with the neighbors that hold the same stage of other pipelines.
        peers = [other for other in ctx.neighbors if other % len(self.kinds) == self.index]
        self._gossip_partners = itertools.cycle(peers) if peers and self.protocol.gossip_every else None

    def _element_of(self, worker: int) -> int:
        kind = self.kinds[self.index]
        pipeline = worker // len(self.kinds)
        return pipeline * self.kinds.count(kind) + self.kinds[: self.index].count(kind)

    def record(self, instruction: str, *slots: int, took_ns: int = 0) -> None:
        """Execute an event of this stage, such as ``"forward"``."""
        op = self.plan.ops[f"{instruction}:{self.kinds[self.index]}"]
        self.ctx.execute(op, self.ctx.rank, self.element, *slots, took_ns=took_ns)

    def costs(self) -> tuple[float, ...]:
        """Return the relative durations ``(backward, forward)``, or that of a fused pass."""
        forward, backward, _ = self.plan.costs
        return backward, forward

    def on_start(self) -> None:
        """Begin the first batch, if this is the first stage."""
        if self.is_first:
            self.wake()

    def wake(self) -> None:
        """Begin the passes that are ready, after the other events of this instant."""
        if not self._is_queued:
            self._is_queued = True
            self.ctx.defer(self._begin_passes)

    def _begin_passes(self) -> None:
        """Begin the next forward pass and the next backward pass, each if its input and the schedule allow."""
        ctx = self.ctx
        plan = self.plan
        self._is_queued = False

        is_forward_free = not self._in_forward and (plan.two_streams or not self._in_backward)
        batches_at_last_flush = self.forwards // plan.batches_per_flush * plan.batches_per_flush
        is_below_limit = self.forwards - self.done < plan.most_in_flight[self.index]
        # A forward pass also waits for the backward passes of all batches before the last flush.
        if (
            self.forwards < self.forward_inputs
            and is_forward_free
            and self.done >= batches_at_last_flush
            and is_below_limit
        ):
            took_ns = next(self._durations_ns[_FORWARD])
            # Passes that end at the same instant are ordered by rank, and then forward before backward.
            ctx.call_at(ctx.now_ns + took_ns, self._end_forward, order=2 * ctx.rank)
            slot = self.forwards * ctx.n_workers + ctx.rank
            self.record_forward(slot, took_ns)
            self._in_forward = True
            self.forwards += 1

        is_backward_free = not self._in_backward and (plan.two_streams or not self._in_forward)
        batches_at_next_flush = (self.done // plan.batches_per_flush + 1) * plan.batches_per_flush
        # In GPipe, backward passes wait until all forward passes before the next flush have begun.
        is_filling = plan.forwards_first and not self.is_last and self.forwards < batches_at_next_flush
        if self.done < self.backward_inputs and is_backward_free and not is_filling:
            took_ns = next(self._durations_ns[_BACKWARD])
            ctx.call_at(ctx.now_ns + took_ns, self._end_backward, took_ns, order=2 * ctx.rank + 1)
            self._in_backward = True

    def _end_forward(self, _: None) -> None:
        self._in_forward = False
        self.send_forward()
        self.wake()

    def _end_backward(self, took_ns: int) -> None:
        self.finish_backward(self.done * self.ctx.n_workers + self.ctx.rank, took_ns)
        self._in_backward = False
        self.done += 1
        if self._gossip_partners is not None and self.done % self.protocol.gossip_every == 0:
            self.record("exchange", self._element_of(next(self._gossip_partners)))
        self.wake()

    def on_arrival(self, message: Message) -> None:
        """Count the input of a forward or backward pass."""
        if message.sender < self.ctx.rank and self._has_forward:
            self.forward_inputs += 1
        else:
            self.backward_inputs += 1
        self.wake()

    def record_forward(self, slot: int, took_ns: int) -> None:
        """Record the start of a forward pass."""
        if self.is_first:
            self.record("forward", slot, slot, took_ns=took_ns)
        else:
            self.record("forward", slot - 1, slot, slot, took_ns=took_ns)

    def send_forward(self) -> None:
        """Send the activations of this pipeline stage's finished forward pass to the next stage."""
        self.ctx.transmit(self.ctx.link(self.ctx.rank + 1), None, None)

    def finish_backward(self, slot: int, took_ns: int) -> None:
        """Record the end of a backward pass in the trace, and send its result."""
        raise NotImplementedError


class BackpropagationStage(StageNode):
    """A stage that sends gradients back. The last one fuses its two passes into a ``turn``."""

    def costs(self) -> tuple[float, ...]:
        """Return the relative durations of the passes, of which the last stage has only one."""
        return self.plan.costs[2:] if self.is_last else super().costs()

    def finish_backward(self, slot: int, took_ns: int) -> None:
        """Record a backward pass, and send the gradient of the inputs to the previous stage."""
        if self.is_last:
            self.record("turn", slot - 1, slot, took_ns=took_ns)
        elif self.is_first:
            self.record("backward", slot + 1, slot, took_ns=took_ns)
        else:
            self.record("backward", slot + 1, slot, slot, took_ns=took_ns)
        if not self.is_first:
            self.ctx.transmit(self.ctx.link(self.ctx.rank - 1), None, None)


class FeedbackStage(StageNode):
    """A pipeline stage that is trained by direct feedback alignment.

    The last stage broadcasts the output error of each batch, and every stage computes its update from that error.
    """

    _projected_ns = 0

    def record_forward(self, slot: int, took_ns: int) -> None:
        """Record a forward pass in the trace. At the last stage, the pass also computes the batch's output error."""
        if self.is_last:
            self.record("error", slot - 1, slot, slot, took_ns=took_ns)
        else:
            super().record_forward(slot, took_ns)

    def send_forward(self) -> None:
        """Send the activations on. The last stage broadcasts the error once it is projected."""
        ctx = self.ctx
        if not self.is_last:
            super().send_forward()
            return
        # Without an optical processing unit, this stage's own update can begin at once.
        if ctx.environment.costs.service is None:
            self.backward_inputs += 1
            ready_ns = ctx.now_ns
        else:
            assert isinstance(ctx, SimulatedContext)
            unique_serial = self.forwards * ctx.n_workers + ctx.rank
            ready_ns = ctx.request_projection(unique_serial)
        # Errors are projected one after the other, and _projected_ns is when the latest one is done.
        self._projected_ns = max(ready_ns, self._projected_ns) + self.plan.feedback_ns
        if self._projected_ns > ctx.now_ns:
            # This order is after the passes that end at the same instant, which use two orders per worker.
            ctx.call_at(self._projected_ns, self._broadcast, order=2 * ctx.n_workers + ctx.rank)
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
        """Record an update, and free the error's slot once all stages have read it."""
        error_slot = slot - self.index + len(self.kinds) - 1
        readers = self.plan.error_readers
        self.record("update", error_slot, slot, took_ns=took_ns)
        readers[error_slot] += 1
        if readers[error_slot] == len(self.kinds):
            del readers[error_slot]
            self.ctx.execute(self.plan.ops[f"release:{self.kinds[-1]}"], self.ctx.rank, error_slot)
