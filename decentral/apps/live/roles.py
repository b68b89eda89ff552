"""The protocols that can run live, and the class of each of their processes."""

from __future__ import annotations

import contextlib
from typing import Any, NamedTuple

from decentral.apps.live import gossip, host, leaders, rounds
from decentral.apps.live.coordinator import Coordinator
from decentral.apps.live.job import Job, Tensors
from decentral.apps.live.process import Disconnected
from decentral.apps.live.wire import Wire, facing
from decentral.apps.live.worker import Holder
from decentral.errors import Conflict, InvalidInput
from decentral.protocol import AllReduce, Environment, Federated, NodeProtocol, Rendezvous, Rounds
from decentral.protocol.base import kind_of
from decentral.protocol.context import COORDINATOR
from decentral.protocol.node import GRADIENT_OPS, raise_in_node
from decentral.trace import ops

SIMULATED_ONLY = {
    Federated: ("regions", "concurrency"),
    Rounds: ("round_s", "participants", "overlap"),
    AllReduce: ("no_sync",),
}
"""The settings of each protocol that must keep their default in a live run."""


class Roles(NamedTuple):
    """The process classes and the event types with which a live run implements one protocol.

    Attributes:
        ops: The event types that can occur in the run. The first must be one that reads the state of a worker or the server,
            because the initial states are obtained by setting up a simulation with one event of that type.
        worker: The class of the worker processes.
        coordinator: The class of the process that supervises the run.
        server: The class of the server process, or None if the protocol has no server.
    """

    ops: tuple[ops.Op, ...]
    worker: type[Holder]
    coordinator: type[Coordinator] = Coordinator
    server: type[Holder] | None = None


def check_protocol(protocol: Any) -> None:
    """Raise an :class:`InvalidInput` if a protocol, or one of its settings, exists only in the simulator."""
    if not (
        protocol.runs_live if isinstance(protocol, NodeProtocol) else isinstance(protocol, Rounds | AllReduce)
    ):
        allowed = "poisson, rendezvous, mailbox, server, federated, rounds, all_reduce or your own NodeProtocol in a live run"
        advice = "This protocol cannot run on real processes. Choose another one, or use simulate."
        raise InvalidInput("protocol", kind_of(type(protocol).__name__), allowed, advice)
    for kind, names in SIMULATED_ONLY.items():
        for name in names if isinstance(protocol, kind) else ():
            if getattr(protocol, name) != getattr(kind, name):
                value = getattr(protocol, name)
                raise Conflict(
                    f"protocol.{name}",
                    f"{kind.__name__} supports {name} = {value!r} only in the simulator. Remove this setting for a live run.",
                    value,
                )
    if isinstance(protocol, Rendezvous) and protocol.messages == "atomic":
        advice = (
            "An atomic exchange updates both workers at the same instant, which two real processes cannot do."
        )
        raise InvalidInput("protocol.messages", "atomic", "'paired' or 'stale' in a live run", advice)


_MEMBERSHIP_OPS = (ops.LEAVE, ops.JOIN, ops.FETCH)


def _live_ops(simulated: tuple[ops.Op, ...]) -> tuple[ops.Op, ...]:
    """Return the types of events that a protocol logs on real processes, given those that it uses in the simulator.

    The two lists differ for two reasons:

    * A simulated event can access the states of several workers at once, but a real process has only its own state. Such
      events are split up or removed.
    * A real process can die, and its replacement needs a model. Events that copy or reset a model are added for this purpose.
    """
    replaced = {ops.EXCHANGE_START: (ops.OFFER, ops.MATCH), ops.SYNC: (), ops.RELAY: (), ops.ADOPT: ()}
    replaced |= {ops.DOWNLOAD: (), ops.DISCARD: ()}
    own = [each for op in simulated for each in replaced.get(op, (op,))]
    if any(op.is_of_workers for op in own):  # A process that replaces a dead one needs a model.
        own += [ops.COPY, ops.RESET]
    own += _MEMBERSHIP_OPS
    return tuple(sorted(dict.fromkeys(own), key=lambda op: op.is_mark))


def roles_of(protocol: Any, environment: Environment) -> Roles:
    """Return the process classes (worker, server and coordinator) and the event types with which a live run executes a protocol.

    Call :func:`check_protocol` first, because this function assumes that live runs support the protocol.

    Raises:
        InvalidInput: The protocol has more than one server.
    """
    if isinstance(protocol, NodeProtocol):
        ranks, n = protocol.nodes(environment, 0).keys(), environment.topology.n
        if max(ranks) > n:
            raise Conflict(
                "protocol",
                f"The protocol has {max(ranks) - n + 1} servers, but a live run supports at most one. Use simulate.",
            )
        coordinator = host.CoordinatorHost if COORDINATOR in ranks else Coordinator
        server = host.ServerHost if n in ranks else None
        return Roles(_live_ops(protocol.ops(environment)), host.WorkerHost, coordinator, server)
    if isinstance(protocol, AllReduce):
        return Roles((ops.STEP, ops.WORK, *_MEMBERSHIP_OPS), rounds.AllReduceWorker, leaders.AllReduceLeader)
    pattern = environment.requirements.patterns[0]
    if pattern in ("exchange", "pairs"):
        own = _live_ops(rounds.PairwiseExchanges().ops(environment))
    else:
        mean = ops.GATHER if environment.requirements.gathered else ops.AVERAGE
        own = (mean if pattern == "average" else ops.MIX, *GRADIENT_OPS, *_MEMBERSHIP_OPS)
    if pattern == "average":
        return Roles(own, rounds.RoundsWorker, leaders.RoundsLeader)
    return Roles(own, gossip.GossipWorker, gossip.GossipLeader)


def take_part(job: Job, node: int, attempt: int, state: Tensors) -> Tensors | Disconnected | None:
    """Run one worker or the server of a live run until the run ends. This is the entry point of every launched process.

    Args:
        job: The description of the run.
        node: The rank of the worker or server.
        attempt: The number of earlier launches of this node.
        state: The initial state.

    Returns:
        The final state, None if no event updated the state, or the reason why the process was cut off.

    Raises:
        ProtocolError: A handler of the protocol raised an exception.
    """
    roles = roles_of(job.protocol, job.environment)
    role = roles.server if node == job.n and roles.server else roles.worker
    with contextlib.closing(Wire(job.key, facing(job.address))) as wire:
        try:
            return role(job, node, wire, state).run(attempt)
        except Disconnected as reason:
            return reason
        except Exception as error:
            raise_in_node(error, "time")
            raise
