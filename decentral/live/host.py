"""Processes of a live run that each execute one node of a :class:`~decentral.NodeProtocol`.

A node holds the protocol's logic for one worker, server or coordinator. Its host passes messages
to its handlers.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from decentral.live.context import LiveContext, decode_plain
from decentral.live.coordinator import Coordinator
from decentral.live.job import Tensors
from decentral.live.process import Process
from decentral.live.worker import Holder, Worker
from decentral.protocol.engine.context import COORDINATOR
from decentral.trace.ops import RESET


class Host(Process):
    """A process that executes one node."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.ctx = LiveContext(self)
        shared = self.shared
        self.ctx._attach(shared.protocol.nodes(shared.environment, shared.seed)[self.number])
        # The calls to or from the matchmaker whose emulated latency has not elapsed.
        self._calls_in_flight: list[Callable[[], None]] = []

    def settle(self) -> None:
        """Run the calls that the node has deferred."""
        self.ctx.settle()

    def on_call(self, sender: int, method: str, arguments: list, called_ns: int) -> None:
        """Call the node's method that another process has requested with ``ctx.notify``."""
        values = decode_plain(arguments)
        if self.shared.environment.matchmaker is None:
            self.ctx.run_call(method, values, called_ns)
            return
        inbound_ns, outbound_ns = self.shared.coordinator_latencies_ns
        latency_ns = outbound_ns[self.number] if sender == COORDINATOR else inbound_ns[sender]
        if method == "begin_exchange":  # An exchange starts when both workers know of it.
            partner, _ = values
            latency_ns = max(latency_ns, outbound_ns[partner])
        call = partial(getattr(self.ctx.node, method), *values)
        self._calls_in_flight.append(call)
        self.at(called_ns + latency_ns, self._deliver, call)

    def _deliver(self, call: Callable[[], None]) -> None:
        if call in self._calls_in_flight:
            self._calls_in_flight.remove(call)
            call()

    def _tell_of_loss(self, worker: int) -> None:
        # A call that arrived after this news could start an exchange with the dead process.
        for call in list(self._calls_in_flight):
            self._deliver(call)
        self.ctx.node.on_process_lost(worker)

    def on_arrival(self, sender: int, tensors: Tensors, **fields: Any) -> None:
        """Give the node a message whose emulated delay has elapsed."""
        self.ctx.node.on_arrival(self.ctx.unpack(sender, tensors, **fields))

    def on_returned(self, sender: int, tensors: Tensors, **fields: Any) -> None:
        """Tell the protocol that one of its messages was not delivered and has come back."""
        self.ctx.node.on_returned(self.ctx.unpack(self.number, tensors, **fields))

    def gone(self, worker: int) -> None:
        """Tell the node that a worker's process has died."""
        super().gone(worker)
        self._tell_of_loss(worker)


class CoordinatorHost(Host, Coordinator):
    """The coordinator of a protocol that has central logic, such as the pairing of workers."""

    def lead(self) -> None:
        """Start the protocol's coordinator logic, and pass messages to it until the run stops."""
        self.ctx._start()
        super().lead()


class ServerHost(Host, Holder):
    """The process of the parameter server."""

    def begin(self, late: bool) -> None:
        self.ctx._start()


class WorkerHost(Host, Worker):
    """The process of a worker. A replacement obtains a model before it starts its node."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        ops = self.protocol.ops(self.job.environment)
        self._has_model = any(op.is_of_workers for op in ops)
        self._restores = RESET in ops
        self.ctx.is_up = self._has_started = False

    def begin(self, late: bool) -> None:
        """Start the node. As in the simulator, it starts even if an outage begins at time 0."""
        super().begin(late)
        if self.in_outage and not late:
            self.proceed()
            self.interrupt()

    def gone(self, worker: int) -> None:
        """Tell the local node, if it has started, that the process of ``worker`` has died."""
        Worker.gone(self, worker)
        if self._has_started:
            self._tell_of_loss(worker)

    def come_back(self, how: str) -> None:
        """Restore the model after an outage, as the simulator does, and bring the worker up."""
        if not self._has_model:
            self.go_up()
        elif self.stateless or (self._restores and not self.requirements.common_state):
            super().come_back(how)
        else:
            super().come_back("keep")

    def proceed(self) -> None:
        if self._has_started:
            self.ctx._recover()
        else:
            self.ctx.is_up = self._has_started = True
            self.ctx._start()

    def interrupt(self) -> None:
        if self.ctx.is_up:
            self.ctx.crash()

    def on_returned(self, sender: int, tensors: Tensors, **fields: Any) -> None:
        """Give the node an undelivered message, unless this process has no model yet."""
        if not self.stateless:
            super().on_returned(sender, tensors, **fields)
