"""The context that turns a protocol's actions into kernel calls, log entries and real messages.

Events of *unrecorded* ops are executed, but left out of the trace.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.traffic.transport import Link
from decentral.errors import ProtocolError
from decentral.live.job import Tensors
from decentral.live.kernels import APPLY_MEAN, parts_of
from decentral.protocol.engine.context import Context, Message, Slot, Tag, plain_copy
from decentral.trace.ops import EVALUATE, OFFER, PULL, SEND, STEP, Op

_CONTAINERS: dict[str, Callable] = {"tuple": tuple, "list": list, "set": set, "dict": dict}


def encode_plain(value: Any) -> Any:
    """Encode containers for JSON, as lists that start with the name of their type."""
    kind = type(value).__name__
    if kind not in _CONTAINERS:
        return value
    return [kind, *map(encode_plain, value.items() if kind == "dict" else value)]


def decode_plain(value: Any) -> Any:
    """Invert :func:`encode_plain`."""
    return _CONTAINERS[value[0]](map(decode_plain, value[1:])) if isinstance(value, list) else value


class LiveContext(Context):
    """A :class:`~decentral.protocol.Context` whose actions really happen.

    ``slots`` holds the tensors of each gradient and message in this process, by the unique
    name of its buffer.
    """

    is_live = True

    def __init__(self, process: Any) -> None:
        super().__init__(process.shared, process.number)
        self._process = process
        self.slots: dict[Slot | None, Tensors] = {}
        # this worker's own messages of unfinished exchanges
        self._offered: dict[Slot, Tensors] = {}
        self._senders: dict[Slot, int] = {}  # The origins of the gradients that wait for a step.
        self._recorded_ops = {op.name for op in self.protocol.ops(self.environment)}
        self._unrecorded_ops = {op.name for op in self.protocol.unrecorded_ops(self.environment)}
        # run by settle(), after the handler
        self._deferred_calls: deque[tuple[Callable, tuple]] = deque()
        self._start_requested_gradient: Callable[[], None] | None = None
        self._computes_at_own_model = False  # as opposed to a point in a slot
        self._gradient_started_ns = 0
        # when another process requested the call that is running
        self._called_ns: int | None = None

    @property
    def now_ns(self) -> int:
        return self._process.cause_ns

    def settle(self) -> None:
        """Run the deferred calls, and then start the requested gradient, if any."""
        while self._deferred_calls:
            function, arguments = self._deferred_calls.popleft()
            function(*arguments)
        start = self._start_requested_gradient
        self._start_requested_gradient = None
        if start is not None:
            self._gradient_started_ns = self.now_ns
            start()

    # -- ops ---------------------------------------------------------------------------------------

    def new_slot(self, bank: str) -> str:
        return self._process.new_slot()

    def execute(
        self,
        op: Op,
        a: Slot | None,
        b: Slot | None = -1,
        c: Slot | None = -1,
        d: Slot | None = -1,
        e: Slot | None = -1,
        took_ns: int = 0,
    ) -> None:
        if op.name not in self._recorded_ops and op.name not in self._unrecorded_ops:
            raise ProtocolError(
                f"The op {op.name!r} is not among those that the protocol's ops() returns. A "
                "protocol must declare every op (event type) that it executes, so add "
                "this one to ops()."
            )
        self._execute(op, (a, b, c, d, e), took_ns=took_ns)

    def _execute(self, op: Op, operands: Sequence[Any], **fields: Any) -> None:
        """Compute and log one event. ``fields`` are added to its log entry.

        An operand is a worker, the server or a slot. The event fills the slots that it opens, and
        frees those that it closes.
        """
        logged_operands = []
        inputs = []
        output_slots = []
        for operand, value in zip(op.operands, operands, strict=False):
            if operand.bank in ("worker", "server"):
                logged_operands.append(int(value))
                continue
            logged_operands.append(str(value))
            if operand.closes:
                # An exchange reads the partner's message, followed by this worker's own.
                tensors = self.slots.pop(value, []) + self._offered.pop(value, [])
                if operand.reads:
                    inputs.append(tensors)
            elif operand.opens:
                output_slots.append(value)

        process = self._process
        is_recorded = op.name not in self._unrecorded_ops
        # The gradient of an evaluate event has been computed by compute_at, in the
        # worker's other thread.
        needs_kernel = op.name != EVALUATE.name and bool(parts_of(op))
        if needs_kernel:
            # This also logs and counts the event.
            outputs = process.do(op, logged_operands, *inputs, recorded=is_recorded, **fields)
            self.slots.update(zip(output_slots, outputs, strict=True))
            if op.name == PULL.name:
                # A pull copies the global model, whose BatchNorm statistics and other model state
                # lack the worker's gradients of the current step.
                self._continue_model_state(int(operands[0]), output_slots[0])
        elif is_recorded:
            process.log(process.stamp(), op.name, *logged_operands, **fields)
            process.counts[op.name, logged_operands[0]] += 1

    def _continue_model_state(self, worker: int, point: Slot) -> None:
        """Give a pulled point the model state of the worker's last gradient of this step."""
        self._senders = {
            slot: sender for slot, sender in self._senders.items() if slot in self.slots
        }
        for slot, sender in reversed(self._senders.items()):
            if sender == worker:
                self.slots[point] = self._process.kernels.with_model_state(
                    self.slots[point], self.slots[slot]
                )
                return

    def step(
        self,
        workers: Sequence[int],
        weights: Sequence[float],
        slots: Sequence[Slot],
        took_ns: int = 0,
    ) -> None:
        process = self._process
        mean = process.kernels.mean_gradient(
            workers, weights, [self.slots.pop(slot) for slot in slots]
        )
        time_ns = process.stamp()
        table = ([-1] * len(workers), workers, weights)
        count = process.counts[STEP.name, 0]
        elapsed = process.elapsed(time_ns)
        (state,) = process.kernels(APPLY_MEAN, 0, count, process.state, mean, elapsed=elapsed)
        process.write(state, time_ns, STEP.name, 0, 0, took_ns=took_ns, table=table)
        process.counts[STEP.name, 0] += 1
        process.gradients += len(workers)

    # -- scheduling --------------------------------------------------------------------------------

    def notify(self, to: int, method: str, *arguments: Any) -> None:
        if to == self.rank:
            self.defer(getattr(self.node, method), *arguments)
        else:
            encoded = encode_plain(plain_copy(arguments))
            self._process.send_to(
                to, "call", method=method, arguments=encoded, called_ns=self._origin_ns
            )

    @property
    def _origin_ns(self) -> int:
        """The time at which the current handler would run if calls between nodes took no time."""
        return self.now_ns if self._called_ns is None else self._called_ns

    def run_call(self, method: str, arguments: Sequence[Any], called_ns: int) -> None:
        """Call the method of the node that another process has requested with ``notify``.

        A simulated ``notify`` takes no time. Its real delay is therefore counted in the transit
        time of the messages that it triggers, where a calibration finds it.
        """
        self._called_ns = called_ns
        getattr(self.node, method)(*arguments)
        self.settle()
        self._called_ns = None

    def call_at(
        self, time_ns: int, function: Callable[[Any], None], argument: Any = None, order: int = 0
    ) -> None:
        self._process.at(time_ns, function, argument)

    def defer(self, function: Callable[..., None], *arguments: Any, first: bool = False) -> None:
        if first:
            self._deferred_calls.appendleft((function, arguments))
        else:
            self._deferred_calls.append((function, arguments))

    def recovery_ns(self, worker: int) -> int:
        if worker != self.rank:
            raise ProtocolError(
                "In a live run, a node cannot know when another worker recovers from an outage. "
                "Call ctx.recovery_ns only with the node's own rank, or use decentral.simulate."
            )
        return self.now_ns if self.is_up else LONGEST_NS

    # -- messages ----------------------------------------------------------------------------------

    def send(self, to: int, tag: Tag = None, *, model: bool = True) -> None:
        # A message to a process that is known to be dead would stay in flight forever.
        if self.link(to).target in self._process.peers:
            super().send(to, tag, model=model)

    def push(self, link: Link, slot: Slot, tag: Tag) -> Message:
        self._execute(SEND, (self.rank, slot), to=link.target)
        return self.transmit(link, slot, tag)

    def offer(self, link: Link, outbound: int, inbound: int) -> None:
        ends = sorted([(self.rank, str(inbound)), (link.target, str(outbound))])
        match = [*(end for end, _ in ends), *(slot for _, slot in ends)]
        # The kernel returns two copies of the message.
        (copies,) = self._process.do(OFFER, [self.rank, str(inbound)], match=match)
        self.slots[outbound] = self._offered[inbound] = copies[: len(copies) // 2]

    def transmit(
        self,
        link: Link,
        slot: Slot | None,
        tag: Tag,
        *,
        empty: bool = False,
        on_departure: Callable[[Message], None] | None = None,
    ) -> Message:
        """Send a slot's tensors over an emulated link.

        An ``empty`` message takes no transmission time.

        ``on_departure(message)`` is called when the transmission begins, before the slot is read.
        """
        process = self._process
        transmission_ns, is_lost = link.draw()
        original_receiver = process.peers.get(link.target)
        message = Message(self.rank, slot, tag, self._origin_ns, is_lost)

        def post(route: dict) -> None:
            """Really send the message.

            ``route`` has the timing with which the receiver delays it.
            """
            if on_departure is not None:
                on_departure(message)
            # Even a lost message carries its tensors, because the receiver may hand it back.
            tensors = self.slots.pop(message.slot, [])
            # The receiver's process may have died or been replaced while the message was queued.
            if process.peers.get(link.target) == original_receiver:
                process.send_to(
                    link.target,
                    "link",
                    tensors,
                    what="arrival",
                    route=route,
                    fields=_fields_of(message),
                )

        process.links.send(
            link, None if empty else transmission_ns, post, at_departure=on_departure is not None
        )
        return message

    def return_to_sender(self, message: Message) -> None:
        self._process.send_to(
            message.sender, "returned", self.slots.pop(message.slot, []), **_fields_of(message)
        )

    def unpack(
        self, sender: int, tensors: Tensors, slot: Slot | None, tag: Any, sent_ns: int, lost: bool
    ) -> Message:
        """Store a received payload under its slot, and return the ``Message`` that refers to it."""
        if slot is not None:
            self.slots[slot] = tensors
            if STEP.name in self._recorded_ops and self.rank == self._process.job.n:
                self._senders[slot] = sender
        return Message(sender, slot, decode_plain(tag), sent_ns, lost)

    # -- gradients ---------------------------------------------------------------------------------

    def compute(self) -> None:
        if not self.is_up:
            self._computes_after_outage = True
        elif not self.is_computing:
            self.is_computing = self._computes_at_own_model = True
            self._start_requested_gradient = lambda: self._process.start_gradient(self._commit)

    def _commit(self) -> None:
        self.is_computing = False
        self.node.on_gradient_done()

    def compute_at(
        self, slot: Slot, on_done: Callable[[int], None], index: int | None = None
    ) -> None:
        def finish(gradient: Tensors, took_ns: int) -> None:
            self.is_computing = False
            self.slots[slot] = gradient
            on_done(took_ns)

        if self.is_up and not self.is_computing:
            count = self._process.counts[EVALUATE.name, self.rank] if index is None else index
            self.is_computing = True
            self._computes_at_own_model = False
            self._start_requested_gradient = lambda: self._process.compute(
                slot, self.slots[slot], count, finish
            )

    def stop_gradient(self) -> int | None:
        had_begun = self.is_computing and self._start_requested_gradient is None
        self.is_computing = False
        self._start_requested_gradient = None
        self._process.cancel_gradient()
        return self.now_ns - self._gradient_started_ns if had_begun else None

    def crash(self) -> None:
        """Begin an outage.

        A gradient at the worker's own model is discarded, and restarts afterwards.
        """
        interrupted = self.is_computing and self._computes_at_own_model
        if interrupted:
            self._process.lose_gradient()
            self.stop_gradient()
        self._crash(interrupted)


def _fields_of(message: Message) -> dict[str, Any]:
    tag = encode_plain(plain_copy(message.tag))
    return {"slot": message.slot, "tag": tag, "sent_ns": message.sent_ns, "lost": message.lost}
