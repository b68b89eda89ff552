"""Protocols, which decide when workers compute and communicate.

A protocol turns a topology and a cluster into a trace of timed events. This package does not import JAX.
"""

from decentral.protocol.base import COMMUNICATION_PATTERNS, Environment, Protocol, Requirements, StepCosts
from decentral.protocol.context import Context, Message, Timer
from decentral.protocol.federated import Federated
from decentral.protocol.horizon import until
from decentral.protocol.mailbox import Mailbox
from decentral.protocol.node import Node, NodeProtocol
from decentral.protocol.pipeline import Pipeline
from decentral.protocol.poisson import Poisson
from decentral.protocol.recorded import Recorded
from decentral.protocol.rendezvous import Rendezvous
from decentral.protocol.server import Server
from decentral.protocol.spanning_tree import SpanningTree
from decentral.protocol.stop import (
    STOPS,
    AnyStop,
    Stop,
    StopAtEpochs,
    StopAtGradients,
    StopAtSamples,
    StopAtTime,
    StopAtTokens,
)
from decentral.protocol.synchronous.all_reduce import AllReduce
from decentral.protocol.synchronous.overlapped import Overlapped, rounds_of_counts
from decentral.protocol.synchronous.rounds import Rounds

PROTOCOLS = {
    "poisson": Poisson,
    "rendezvous": Rendezvous,
    "rounds": Rounds,
    "all_reduce": AllReduce,
    "overlapped": Overlapped,
    "pipeline": Pipeline,
    "mailbox": Mailbox,
    "server": Server,
    "spanning_tree": SpanningTree,
    "federated": Federated,
    "recorded": Recorded,
}
"""The protocol classes, by the value of ``protocol.kind`` in a spec."""

__all__ = [
    "COMMUNICATION_PATTERNS",
    "PROTOCOLS",
    "STOPS",
    "AllReduce",
    "AnyStop",
    "Context",
    "Environment",
    "Federated",
    "Mailbox",
    "Message",
    "Node",
    "NodeProtocol",
    "Overlapped",
    "Pipeline",
    "Poisson",
    "Protocol",
    "Recorded",
    "Rendezvous",
    "Requirements",
    "Rounds",
    "Server",
    "SpanningTree",
    "StepCosts",
    "Stop",
    "StopAtEpochs",
    "StopAtGradients",
    "StopAtSamples",
    "StopAtTime",
    "StopAtTokens",
    "Timer",
    "rounds_of_counts",
    "until",
]
