"""The workers and servers of :class:`~decentral.Federated`."""

from __future__ import annotations

import numpy as np

from decentral.cluster import Purpose
from decentral.protocol.context import Context, Message, Slot
from decentral.protocol.node import Node
from decentral.trace.ops import (
    ACCEPT,
    ADOPT,
    ANSWER,
    ANSWER_AGAIN,
    COLLECT,
    DELIVER,
    DISCARD,
    DOWNLOAD,
    RELAY,
    RESPOND,
    SYNC,
    UPLOAD,
    UPLOAD_AGAIN,
    Op,
)


class Endpoint(Node):
    """Base class of the clients and servers in federated learning, which retransmits their messages until they arrive.

    A message is either a client's upload or the server's reply to it. Both carry the metadata ``(client, since_ns)``: the rank of
    that client, and the time at which the message was ready to be sent.
    """

    def place_of(self, rank: int) -> int:
        """Return the rank of the worker that represents the node ``rank`` in the run's event trace.

        The trace attributes events to workers, so a server needs a worker as its stand-in. A regional server is represented by
        the first worker of its region. A worker represents itself.
        """
        return self.ctx.shared.places[rank]

    @property
    def is_budget_spent(self) -> bool:
        """Whether the run has computed all the gradients that it was asked for, and only waits for the messages in flight.

        Crashes and recoveries then trigger no new messages.
        """
        return self.ctx.shared.gradients_left == 0

    def send_reliably(self, to: int, slot: Slot | None, client: int) -> None:
        """Send a client's upload or a server's reply, after waiting for any network partition between the two to end.

        Args:
            to: The rank of the receiver.
            slot: The identifier of the buffer that holds the message.
            client: The rank of the client, which is the sender of an upload or the receiver of a reply.
        """
        ctx, flight = self.ctx, (to, slot, (client, self.ctx.now_ns))
        healed_ns = ctx.healed_ns(ctx.rank, to)
        if healed_ns > ctx.now_ns:
            # When the partition ends, all uploads go first and then all replies, each in the order of the clients.
            ctx.call_at(
                healed_ns, self._transmit, flight, order=client + (client == to) * 2 * (ctx.n_workers + 1)
            )
        else:
            self._transmit(flight)

    def _transmit(self, flight: tuple) -> None:
        to, slot, tag = flight
        self.ctx.transmit(self.ctx.link(to), slot, tag)

    def retransmit(self, message: Message, to: int, op: Op) -> None:
        """Retransmit a message that was lost or whose receiver was down, and record this as an event of the type ``op``."""
        client, since_ns = message.tag
        took_ns = self.ctx.now_ns - since_ns if message.lost else 0
        self.ctx.execute(op, self.place_of(client), message.slot, took_ns=took_ns)
        self.send_reliably(to, message.slot, client)


class Client(Endpoint):
    """Base class of the nodes that upload to a server in federated learning.

    A client is either a worker or, in hierarchical federated learning, a regional server that uploads to the global server. It
    uploads after a fixed number of steps, and never before its previous upload has been answered.

    Attributes:
        server: The rank of the server to which it uploads.
        steps: The number of steps between two uploads. A worker counts its gradients as steps, and a regional server counts its
            replies to workers.
        done: The number of steps since the last upload.
        slot: The identifier of the buffer that holds the unanswered upload, or None if there is none.
    """

    def __init__(self, ctx: Context, server: int, steps: int) -> None:
        super().__init__(ctx)
        self.server, self.steps, self.done = server, steps, 0
        self.slot: Slot | None = None

    def record(self, op: Op, took_ns: int = 0) -> None:
        """Add an event of this federated client, such as an upload or the receipt of a reply, to the run's trace.

        ``op`` is the type of the event, and ``took_ns`` its duration. The event refers to the client's current upload, whose
        buffer is ``self.slot``.
        """
        ctx = self.ctx
        if ctx.rank < ctx.n_workers:
            ctx.execute(op, ctx.rank, self.slot, took_ns=took_ns)
        else:
            ctx.execute(op, self.place_of(ctx.rank), ctx.rank - ctx.n_workers, self.slot, took_ns=took_ns)

    def upload_if_due(self, op: Op) -> None:
        """Compute this client's message and upload it to the server, if an upload is due.

        An upload is due when all local steps are done and the previous upload has been answered. ``op`` is the event type under
        which the trace records the upload.
        """
        if self.done >= self.steps and self.slot is None:
            self.done, self.slot = 0, self.ctx.new_slot("message")
            self.record(op)
            self.send_reliably(self.server, self.slot, self.ctx.rank)

    def take_reply(self, message: Message, op: Op) -> None:
        """Apply the server's reply to this client's state, by executing an event of the type ``op``."""
        self.record(op, self.ctx.now_ns - message.tag[1])
        self.slot = None
        if self.ctx.environment.requirements.restarts:
            self.done = 0


class FederatedWorker(Client):
    """A worker of :class:`Federated`, which takes local steps, uploads its message and applies the server's reply.

    The argument ``instant`` is true if messages take no time. A simulation then records each upload and its reply as a single
    event.
    """

    def __init__(self, ctx: Context, server: int, steps: int, instant: bool) -> None:
        super().__init__(ctx, server, steps)
        self._instant = instant and not ctx.is_live
        self._missed: Message | None = None

    def on_gradient_done(self) -> None:
        """Count a finished local step, and then upload this worker's message to the server or start the next step."""
        self.done += 1
        self._advance()

    def _advance(self) -> None:
        if self._instant and self.done >= self.steps:
            self.done = 0
            self.ctx.execute(SYNC, self.ctx.rank, 0)
        self.upload_if_due(UPLOAD)
        if self.done < self.steps and (self.slot is None or self.protocol.overlap):
            self.ctx.compute()

    def on_arrival(self, message: Message) -> None:
        """Apply the server's reply. If it was lost or this worker is down, arrange for its retransmission."""
        ctx = self.ctx
        if message.slot != self.slot:  # The reply is for a process that this one has replaced.
            return
        if message.lost:
            ctx.return_to_sender(message)
        elif ctx.recovery_ns(ctx.rank) > ctx.now_ns:
            self._missed = message
        else:
            self.take_reply(message, ACCEPT)
            self._advance()

    def on_returned(self, message: Message) -> None:
        """Upload a lost message again."""
        if message.slot == self.slot:
            self.retransmit(message, self.server, UPLOAD_AGAIN)

    def on_recovery(self) -> None:
        """Download the server's model, or else ask again for a reply that arrived while this worker was down."""
        if self.is_budget_spent:
            return
        ctx = self.ctx
        awaits_reply = self.slot is not None and self._missed is None
        if self.protocol.downloads_on_return(ctx.environment) and not ctx.is_live and not awaits_reply:
            if self._missed is not None:
                self.record(DISCARD)
            ctx.stay_idle_after_outage()
            self.done = 0
            self.slot = ctx.new_slot("message")  # Replies are numbered like the uploads that they answer.
            ctx.notify(self.server, "send_model", ctx.rank, self.slot)
        elif self._missed is not None:
            ctx.return_to_sender(self._missed)
        self._missed = None


class FederatedServer(Endpoint):
    """A server of :class:`Federated` that replies to each message at once."""

    def on_start(self) -> None:
        """Do nothing, because a server computes no gradients."""

    def on_arrival(self, message: Message) -> None:
        """Process a client's message, or request its retransmission if it was lost."""
        if message.lost:
            self.ctx.return_to_sender(message)
        else:
            self.serve(message.sender, message.slot, self.ctx.now_ns - message.tag[1])

    def serve(self, client: int, slot: Slot | None, took_ns: int) -> None:
        """Update the server's state with a client's message, and reply."""
        ctx = self.ctx
        ctx.execute(ANSWER, self.place_of(client), ctx.rank - ctx.n_workers, slot, slot, took_ns=took_ns)
        self.send_reliably(client, slot, client)

    def send_model(self, worker: int, slot: Slot) -> None:
        """Send the current model to a worker that has uploaded nothing."""
        self.ctx.execute(DOWNLOAD, worker, self.ctx.rank - self.ctx.n_workers, slot)
        self.send_reliably(worker, slot, worker)

    def on_returned(self, message: Message) -> None:
        """Send the server's reply again, because it was lost or its receiver was down."""
        self.retransmit(message, message.tag[0], ANSWER_AGAIN)


class QuorumServer(FederatedServer):
    """A federated server that delays its replies until enough workers (a quorum) have uploaded their messages.

    Once it has a quorum, it waits up to ``protocol.grace_s`` seconds (the grace window) for further uploads. It replies earlier
    if it expects no further upload.

    Args:
        ctx: The node's context.
        work_ns: The mean time that each worker needs for its local steps, shape ``(n,)``. The server uses it to predict when the
            next uploads arrive.
    """

    def __init__(self, ctx: Context, work_ns: np.ndarray) -> None:
        super().__init__(ctx)
        self._work_ns = work_ns
        self._expected_ns = work_ns.copy()  # when each worker's next message is expected at the earliest
        self._deadline_ns: int | None = None  # the end of the grace window, if one is open
        self._held: list[tuple[int, Slot | None, int]] = []
        self._present: set[int] = set()

    def serve(self, client: int, slot: Slot | None, took_ns: int) -> None:
        """Collect a worker's upload, and schedule the replies once enough workers (the quorum) have uploaded."""
        ctx, n = self.ctx, self.ctx.n_workers
        ctx.execute(COLLECT, client, 0, slot, slot, took_ns=took_ns)
        self._held.append((client, slot, ctx.now_ns))
        self._present.add(client)  # A dead process and its replacement count as one worker.
        if len(self._present) < self.protocol.quorum:
            return
        deadline_ns = self._deadline_ns
        if deadline_ns is None:
            deadline_ns = ctx.now_ns + round(self.protocol.grace_s * 1e9)
        if not self._expects_more(deadline_ns):
            ctx.call_at(ctx.now_ns, self._respond, self._held, order=4 * (n + 1))
        elif self._deadline_ns is None:
            ctx.call_at(deadline_ns, self._respond, self._held, order=4 * (n + 1))
        self._deadline_ns = deadline_ns

    def _expects_more(self, deadline_ns: int) -> bool:
        """Return whether the server should keep waiting, because a further worker may upload its message by ``deadline_ns``."""
        if self.protocol.grace == "wait":
            return len(self._present) < self.ctx.n_workers
        return not self._present.issuperset(np.flatnonzero(self._expected_ns <= deadline_ns).tolist())

    def _respond(self, held: list[tuple[int, Slot | None, int]]) -> None:
        if held is not self._held:  # This grace window was closed early.
            return
        self._held, self._present, self._deadline_ns = [], set(), None
        for worker, slot, since_ns in held:
            begins_ns = since_ns if self.protocol.overlap else self.ctx.now_ns
            self._expected_ns[worker] = begins_ns + self._work_ns[worker]
            self.ctx.execute(RESPOND, worker, 0, slot, slot, took_ns=self.ctx.now_ns - since_ns)
            self.send_reliably(worker, slot, worker)


class RegionalServer(FederatedServer, Client):
    """The server of one region, which is also a client of the global server."""

    def on_arrival(self, message: Message) -> None:
        """Serve a worker of the region, or apply the global server's reply."""
        if message.sender == self.server and not message.lost:
            self.take_reply(message, ADOPT)
        else:
            super().on_arrival(message)
            self.done += not message.lost
        self.upload_if_due(RELAY)

    def on_returned(self, message: Message) -> None:
        """Retransmit an undelivered message, which is either an upload to the global server or a reply to a worker."""
        if message.tag[0] == self.ctx.rank:
            self.retransmit(message, self.server, UPLOAD_AGAIN)
        else:
            super().on_returned(message)


class SampledWorker(FederatedWorker):
    """A federated worker that trains only when a :class:`SamplingServer` selects it. After its upload, it is idle again."""

    is_training = False

    def on_start(self) -> None:
        """Do nothing until the server selects this worker."""

    def train(self) -> None:
        """Begin the local steps, after the server has selected this worker."""
        self.done, self.slot, self.is_training = 0, None, True
        self.ctx.compute()

    def on_gradient_done(self) -> None:
        """Count a finished local step. After the last local step, upload this worker's message to the server."""
        super().on_gradient_done()
        self.is_training = self.slot is None

    def on_arrival(self, message: Message) -> None:
        """Start local training on the model that the server has sent.

        If this worker is down, it drops out and the server selects another one. A lost message is returned to the server for
        retransmission.
        """
        ctx = self.ctx
        if message.lost:
            ctx.return_to_sender(message)
            return
        is_down = ctx.recovery_ns(ctx.rank) > ctx.now_ns
        ctx.execute(
            DISCARD if is_down else ACCEPT, ctx.rank, message.slot, took_ns=ctx.now_ns - message.tag[1]
        )
        if is_down:
            ctx.notify(self.server, "drop_out", ctx.rank)
        else:
            self.train()

    def on_crash(self) -> None:
        """Drop out if this worker crashes during its local steps, so that the server selects another worker."""
        if self.is_training:
            self.is_training = False
            self.ctx.stay_idle_after_outage()
            self.ctx.notify(self.server, "drop_out", self.ctx.rank)

    def on_recovery(self) -> None:
        """Handle this worker's recovery by asking the server to select idle workers for training.

        The server selects workers only if fewer than ``protocol.concurrency`` are training.
        """
        if not self.is_budget_spent:
            self.ctx.notify(self.server, "fill_places")


class SamplingServer(FederatedServer):
    """A federated server with client sampling, which keeps ``protocol.concurrency`` workers training at a time.

    It replaces each worker that finishes by a random idle one.
    """

    def on_start(self) -> None:
        """Select the workers that train first. No model is sent to them, because they already hold the initial model."""
        self._idle = list(range(self.ctx.n_workers))
        self._uniforms = self.ctx.uniforms(Purpose.CLIENTS)
        for worker in sorted(self._sample()):
            self.ctx.notify(worker, "train")

    def serve(self, client: int, slot: Slot | None, took_ns: int) -> None:
        """Apply a worker's message, mark that worker as idle, and select a replacement."""
        self.ctx.execute(DELIVER, client, 0, slot, took_ns=took_ns)
        self._idle.append(client)
        self.fill_places()

    def drop_out(self, worker: int) -> None:
        """Handle the dropout of a selected worker that has crashed: mark it as idle, and select a replacement."""
        self._idle.append(worker)
        if not self.is_budget_spent:
            self.fill_places()

    def fill_places(self) -> None:
        """Select idle workers until ``protocol.concurrency`` workers are busy, and send the current model to each of them."""
        for worker in self._sample():
            self.send_model(worker, self.ctx.new_slot("reply"))

    def _sample(self) -> list[int]:
        """Select random idle workers to train next, and return their ranks.

        Workers that are up are drawn uniformly, until ``protocol.concurrency`` workers are busy or no candidate is left.
        """
        ctx, idle = self.ctx, self._idle
        selected, down = [], []
        free = self.protocol.concurrency - (ctx.n_workers - len(idle))
        while idle and len(selected) < free:
            index = int(next(self._uniforms) * len(idle))
            idle[index], idle[-1] = idle[-1], idle[index]
            worker = idle.pop()
            (down if ctx.recovery_ns(worker) > ctx.now_ns else selected).append(worker)
        idle += down
        return selected
