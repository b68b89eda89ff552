"""The federated protocol: workers take local steps on their own models and synchronize with a server asynchronously."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar

import numpy as np

from decentral.cluster import Cluster, Purpose
from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.transport import LinkTable
from decentral.errors import Conflict, InvalidInput, Needs, check_choice, check_integer, check_number
from decentral.protocol.base import Environment, Requirements, StepCosts
from decentral.protocol.context import Context, Message, Slot
from decentral.protocol.node import Node, NodeProtocol
from decentral.protocol.server import server_place, star_links
from decentral.topology import DirectedTopology, Topology
from decentral.trace.ops import (
    ABANDON,
    ACCEPT,
    ADOPT,
    ANSWER,
    ANSWER_AGAIN,
    COLLECT,
    DELIVER,
    DISCARD,
    DOWNLOAD,
    GRADIENT_COMMIT,
    GRADIENT_START,
    RELAY,
    RESPOND,
    SYNC,
    UPLOAD,
    UPLOAD_AGAIN,
    Op,
)

STEPS = ("equal", "speed")
ROUNDINGS = ("down", "up")
GRACES = ("wait", "lookahead")
_OPS = (
    *(GRADIENT_START, GRADIENT_COMMIT, ABANDON, UPLOAD, ANSWER, ACCEPT),
    *(UPLOAD_AGAIN, ANSWER_AGAIN, SYNC, RELAY, ADOPT),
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


@dataclass(frozen=True)
class Federated(NodeProtocol):
    """Asynchronous federated training, in which workers take local steps and then upload a message to a server.

    The server replies either at once, or after enough workers (a quorum) have uploaded.

    The server is a separate node, located at the site ``Cluster.server_site``. (A site is a location in the communication
    network, such as a data center.) The topology supplies only the number of workers, and its edges are ignored.

    A worker computes its message after its last local step. The server applies the message on arrival, and the worker applies the
    reply on arrival. Uploads and replies queue at the server's network interface (NIC). If messages take no time, an upload and
    its reply are recorded as a single event (``sync``).

    By default a worker is idle until the reply arrives, as in asynchronous local SGD. With ``overlap``, it begins its next local
    steps at once. It then waits only if it finishes these steps before the reply arrives.

    *Faults.* The cluster's faults have these effects:

    * A lost upload or reply is sent again at the time when it would have arrived.
    * A crash loses the gradient in progress. A worker that recovers downloads the server's model and begins its local steps
      anew, unless a reply is still to come. With ``Faults(on_return="keep")``, it continues from its own model, and a reply that
      it has missed is sent again. So it does in live runs, and if the algorithm's ``Requirements.on_return`` is ``"keep"``.
    * A message across a network partition waits until the partition ends. The global server is on the same side as the first
      worker at its site, or as worker 0 if the site has no worker. A regional server is on the side of its region's first worker.

    *Quorum.* With ``quorum`` or ``grace_s``, the server holds its replies until ``quorum`` workers have uploaded and a further
    ``grace_s`` seconds (the grace window) have passed. It replies earlier if all workers have uploaded. If ``quorum`` equals the
    number of workers, training is synchronous, and a single worker that is down blocks all others.

    *Regions.* With ``regions`` above 1, the workers are divided into regions, and each worker uploads to the server of its
    region. A regional server is located at the site of the region's first worker. After every ``region_steps`` replies, the
    regional server uploads its own message to the global server, and continues to serve its workers meanwhile. Metrics are
    computed on the global server's model.

    ``cluster.links`` assigns each worker to a site. The regions are formed from the sites that have workers:

    * With as many regions as sites, each site is one region.
    * With fewer regions than sites, each region consists of consecutive whole sites.
    * With more regions than sites, every site is divided into the same number of regions, each a block of consecutive workers.
      This case applies to the basic link model :class:`~decentral.Links`, which has only one site.

    *Concurrency.* With ``concurrency``, at most that many workers download, train or upload at a time, as in FedBuff. Whenever an
    upload arrives, the server selects a random worker and sends it the current model. All workers that are idle and up are
    equally likely, including the one that has just uploaded. The workers that are selected at the start use the initial model
    without a download. A worker drops out if it crashes during its local steps or is down when its download arrives. Its steps
    are lost, and another worker takes its place. This setting cannot be combined with regions, a quorum or ``overlap``, and it is
    not available in live runs (real processes).

    Args:
        local_steps: The number of gradients between two uploads of a worker. The default is the algorithm's choice.
        steps: ``"equal"`` gives all workers the same number of steps. With ``"speed"``, the fastest worker takes ``local_steps``
            steps, and slower workers take proportionally fewer, but at least one (dynamic local updates).
        overlap: Whether a worker computes while its message and the reply are in flight.
        regions: The number of regional servers. With 1, all workers use the global server.
        region_steps: The number of replies that a regional server sends between two uploads to the global server. The default is
            the number of workers in its region.
        quorum: The number of workers that the server waits for. It cannot be combined with regions.
        grace_s: The seconds that the server waits for further workers after it has a quorum.
        concurrency: The largest number of workers that train at a time. With None, all workers train all the time.
        grace: The rule for ending the grace window early. With ``"wait"``, the window ends early only if all workers have
            uploaded. With ``"lookahead"``, it also ends as soon as the server expects no further worker to finish its local steps
            within the window. The server predicts the finishing times from the workers' mean compute times, and ignores link
            delays. A worker that is later than predicted is still expected.
        steps_rounding: Whether a worker's number of steps under ``steps="speed"`` is rounded ``"down"`` or ``"up"``. None takes
            the algorithm's choice, which is ``"up"`` for :class:`~decentral.HALoS` and ``"down"`` for the others.

    Raises:
        InvalidInput: An argument is out of range, or two arguments cannot be combined.

    Example:
        One worker is four times faster than the others. With ``steps="speed"``, it takes 8 local steps per upload and they take
        2, so all four upload every 2 seconds.

        >>> import decentral
        >>> problem = decentral.problem.quadratic(n=4, d=3)
        >>> workers = decentral.topology.named("complete", n=4)
        >>> cluster = decentral.Cluster(speeds=(4.0, 1.0, 1.0, 1.0))
        >>> algorithm = decentral.AsyncLocalSGD(optimizer={"kind": "sgd", "learning_rate": 0.01})
        >>> protocol = decentral.Federated(local_steps=8, steps="speed")
        >>> result = decentral.simulate(problem, workers, algorithm, protocol, cluster=cluster, stop=10.0)
        >>> result.trace.gradients_of_workers.tolist(), result.trace.counts["sync"]
        ([40, 10, 10, 10], 20)

    References:
        Liu et al.: Asynchronous local-SGD training for language modeling, 2024, https://arxiv.org/abs/2401.09135. For regions,
        Kim et al.: HALoS: Hierarchical asynchronous local SGD over slow networks, ICML 2025, https://arxiv.org/abs/2506.04531,
        and its code. For the quorum, Douillard et al.: Decoupled DiLoCo, 2026, https://arxiv.org/abs/2604.21428.

        Liu et al. round the number of steps down, and the code of HALoS rounds it up. The rule ``grace="lookahead"`` comes from
        the released notebook of Liu et al., which uses the exact finishing times instead of predictions. The two versions give
        the same results if compute times are constant and links are instant.
    """

    has_server: ClassVar = True
    needs: ClassVar[Needs] = {
        "cluster.faults.on_return": (
            "under the protocol 'federated', a worker is never reset, and downloads the model only if the algorithm can",
            lambda self, environment: (
                environment.on_return == ("copy" if self.downloads_on_return(environment) else "keep")
            ),
        ),
        "steps": (
            "all workers of the cluster have the same speed",
            lambda self, environment: environment.cluster.unequal,
        ),
        "overlap": (
            "messages take no time on this cluster, so there is nothing to overlap",
            lambda self, environment: not self._is_instant(environment, 0),
        ),
        "grace": ("it applies only if grace_s is above 0", lambda self, environment: self.grace_s > 0),
        "steps_rounding": (
            "it applies only with steps = 'speed'",
            lambda self, environment: self.steps == "speed",
        ),
        "region_steps": ("it applies only if regions is above 1", lambda self, environment: self.regions > 1),
    }
    pattern: ClassVar = "sync"
    local_steps: int | None = None
    steps: str = "equal"
    overlap: bool = False
    regions: int = 1
    region_steps: int | None = None
    quorum: int = 1
    grace_s: float = 0.0
    concurrency: int | None = None
    grace: str = "wait"
    steps_rounding: str | None = None

    def __post_init__(self) -> None:
        for name in ("local_steps", "regions", "region_steps", "quorum", "concurrency"):
            if getattr(self, name) is not None or name in ("regions", "quorum"):
                check_integer(f"protocol.{name}", getattr(self, name), 1)
        check_choice("protocol.steps", self.steps, STEPS)
        check_choice("protocol.grace", self.grace, GRACES)
        if self.steps_rounding is not None:
            check_choice("protocol.steps_rounding", self.steps_rounding, ROUNDINGS)
        if not isinstance(self.overlap, bool):
            raise InvalidInput("protocol.overlap", self.overlap, "true or false")
        check_number("protocol.grace_s", self.grace_s, 0, LONGEST_NS / 2e9)
        if self._holds and self.regions > 1:
            raise Conflict(
                "protocol.regions",
                "With protocol.quorum or protocol.grace_s, the server waits for several workers before it replies. "
                f"This needs a single server, but regions is {self.regions}. "
                "Set regions to 1, or remove protocol.quorum and protocol.grace_s.",
                got=self.regions,
            )
        if self.concurrency is not None and (self._holds or self.regions > 1 or self.overlap):
            raise Conflict(
                "protocol.concurrency",
                "Client sampling (concurrency) cannot be combined with regions, quorum, grace_s or overlap, because a sampled "
                "worker uploads to the global server and gets no reply. Remove either concurrency or those settings.",
                got=self.concurrency,
            )

    @property
    def buffers_message(self) -> bool:
        """Whether a worker keeps a copy of its message while it computes, which is the case with ``overlap``."""
        return self.overlap

    @property
    def completes_rounds(self) -> bool:
        """Whether a run that stops after a number of gradients still delivers pending uploads and replies. It is always True."""
        return True

    @property
    def has_independent_clients(self) -> bool:
        """Whether workers wait for a server's reply but not for each other, which excludes ``overlap`` and quorums."""
        return not (self.overlap or self._holds)

    @property
    def _holds(self) -> bool:
        return self.quorum > 1 or self.grace_s > 0

    def downloads_on_return(self, environment: Environment) -> bool:
        """Return whether a worker starts from the server's model after an outage.

        Args:
            environment: The run's cluster and the algorithm's requirements.
        """
        requirements = environment.requirements
        can_download = requirements.on_return == "copy" and "quorum" in requirements.patterns
        return self.concurrency is not None or (can_download and environment.on_return != "keep")

    def _steps(self, requirements: Requirements) -> int:
        return requirements.local_steps if self.local_steps is None else self.local_steps

    def environment(
        self,
        topology: Topology | DirectedTopology,
        requirements: Requirements,
        cluster: Cluster | None = None,
        costs: StepCosts = StepCosts(),
    ) -> Environment:
        """Check that the protocol's settings suit the topology and the algorithm, and return the run's ``Environment``.

        The environment holds the given graph, requirements and cluster, plus the expected gradient rate.

        Args:
            topology: The communication graph.
            requirements: The communication that the algorithm needs, such as gossip or all-reduce.
            cluster: The compute times, links and faults, or None for the default cluster. There, a gradient takes one second,
                messages are instant and nothing fails.
            costs: The message sizes and the additional durations of the algorithm's steps.
        """
        check_integer("protocol.regions", self.regions, 1, topology.n)
        check_integer("protocol.quorum", self.quorum, 1, topology.n)
        environment = super().environment(topology, requirements, cluster, costs)
        if self.regions > 1 and requirements.one_server:
            raise Conflict(
                "protocol.regions",
                f"{requirements.algorithm_name} needs a single server, but regions is {self.regions}. Set it to 1.",
                got=self.regions,
            )
        if self._holds and "quorum" not in requirements.patterns:
            raise Conflict(
                "protocol",
                f"{requirements.algorithm_name} needs a server that replies to each message at once, but quorum = "
                f"{self.quorum} and grace_s = {self.grace_s:g} delay the replies. Remove protocol.quorum and protocol.grace_s.",
            )
        if self.concurrency is None:
            return environment
        check_integer("protocol.concurrency", self.concurrency, 1, topology.n)
        if requirements.one_server or "quorum" not in requirements.patterns:
            raise Conflict(
                "protocol.concurrency",
                f"{requirements.algorithm_name} needs all workers to keep training, but concurrency = {self.concurrency} "
                "lets only a sample train at a time. Remove this setting, or use FedBuff, AsyncLocalSGD or MomentumLookAhead.",
                got=self.concurrency,
            )
        return replace(
            environment, gradients_per_s=environment.gradients_per_s * self.concurrency / topology.n
        )

    def message_rate(self, environment: Environment) -> float:
        """Return the number of uploads of a worker per gradient."""
        return 1 / self._steps(environment.requirements)

    def events_per_gradient(self, environment: Environment) -> float:
        """Return the expected number of trace events per gradient, including uploads and replies, for estimates of memory."""
        return (
            2
            + 2 * (environment.costs.service is not None)
            + (3 + (self._holds or self.concurrency is not None)) / self._steps(environment.requirements)
        )

    def ops(self, environment: Environment) -> tuple[Op, ...]:
        """Return the event types (ops) that the run's trace can contain: local gradients, and messages to and from servers."""
        if self.concurrency is not None:
            return (*_OPS, DELIVER, DOWNLOAD, DISCARD)
        ops = (*_OPS, COLLECT, RESPOND) if self._holds else _OPS
        if environment.cluster_or_default.faults.outage and self.downloads_on_return(environment):
            return (*ops, DOWNLOAD, DISCARD)
        return ops

    def banks(self, environment: Environment) -> tuple[tuple[str, int], ...]:
        """Return the name and length of the array in which the run stores the states of the servers.

        Returns:
            ``(("server", regions + 1),)`` if there are several regions. The array holds one state per regional server and one for
            the global server. With a single server, the result is an empty tuple, because every run already allocates one
            server's state.
        """
        return (("server", self.regions + 1),) if self.regions > 1 else ()

    def _region_of(self, environment: Environment) -> np.ndarray:
        """Return the number of each worker's server, shape ``(n,)``. The global server is 0, and regional servers count from 1.

        Raises:
            InvalidInput: The number of regions does not fit the cluster's sites (locations in the network). Either each region
                must consist of whole sites, or every site must be divided into the same number of regions.
        """
        n, regions = environment.topology.n, self.regions
        sites = environment.cluster_or_default.links.site_of(np.arange(n))
        _, site, sizes = np.unique(sites, return_inverse=True, return_counts=True)
        if regions <= len(sizes):
            return site * regions // len(sizes) + (regions > 1)
        parts, remainder = divmod(regions, len(sizes))
        if remainder or parts > sizes.min():
            allowed = f"at most {len(sizes)}, or a multiple of {len(sizes)} up to {len(sizes) * sizes.min()}"
            advice = (
                f"cluster.links places the workers at {len(sizes)} sites. A region consists of whole sites, or every site "
                "is divided into the same number of regions. (A site is a location in the network, such as a data center.)"
            )
            raise InvalidInput("protocol.regions", regions, allowed, advice)
        position = np.argsort(np.argsort(site, kind="stable")) - (np.cumsum(sizes) - sizes)[site]
        return site * parts + position * parts // sizes[site] + 1

    def server_places(self, environment: Environment) -> Sequence[int]:
        """Return the location of each server, given as the rank of a worker at the same site (such as a data center).

        The location matters during a network partition, when a server is on the same side as that worker. The global server is
        listed first, followed by the regional servers. If no worker is at the global server's site, worker 0 is used.
        """
        first_workers = np.unique(self._region_of(environment), return_index=True)[1].tolist()
        return [server_place(environment), *(first_workers if self.regions > 1 else ())]

    def links(self, environment: Environment, seed: int) -> LinkTable:
        """Return the table of network links between clients and their servers, in both directions.

        The clients are the workers and, if there are several regions, the regional servers.
        """
        n = environment.topology.n
        costs = environment.costs
        places = self.server_places(environment)
        clients = [*range(n), *range(n + 1, n + len(places))]
        servers = [*(n + self._region_of(environment)).tolist(), *[n] * (len(places) - 1)]
        return star_links(
            environment,
            clients,
            servers,
            places,
            (costs.message_bytes, costs.reply_bytes),
            seed,
        )

    def _is_instant(self, environment: Environment, seed: int) -> bool:
        """Return whether the round trip from a worker to the server and back always takes zero time."""
        links, faults = self.links(environment, seed), environment.cluster_or_default.faults
        delayed = (
            links.latency_ns.any() or links.transmission_ns.any() or faults.mean_loss or faults.partitions
        )
        return not (delayed or self._holds)

    def nodes(self, environment: Environment, seed: int) -> Mapping[int, Callable[[Context], Node]]:
        """Return a dictionary from ranks to the functions that create the nodes of the workers and the servers.

        With n workers, the global server has the rank n, and the regional servers follow.
        """
        n = environment.topology.n
        speeds, region = environment.cluster_or_default.speed_of(n, seed), self._region_of(environment)
        shares = speeds / speeds.max() if self.steps == "speed" else np.ones(n)
        exact = np.round(self._steps(environment.requirements) * shares, 9)
        rounding = self.steps_rounding or environment.requirements.steps_rounding
        steps = np.maximum(np.ceil(exact) if rounding == "up" else np.floor(exact), 1)
        samples = self.concurrency is not None
        instant = self.regions == 1 and not samples and self._is_instant(environment, seed)
        kind = SampledWorker if samples else FederatedWorker
        nodes: dict[int, Callable[[Context], Node]] = {
            worker: partial(kind, server=n + int(region[worker]), steps=int(steps[worker]), instant=instant)
            for worker in range(n)
        }
        if self._holds:
            work_ns = np.round(1e9 * steps * environment.cluster_or_default.gradient_s(n, seed))
            nodes[n] = partial(QuorumServer, work_ns=work_ns)
        else:
            nodes[n] = SamplingServer if samples else FederatedServer
        for number, size in enumerate(np.bincount(region).tolist()[1:], 1):
            nodes[n + number] = partial(RegionalServer, server=n, steps=self.region_steps or size)
        return nodes
