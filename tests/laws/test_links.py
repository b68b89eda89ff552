"""Every protocol honors the loss and the jitter of each edge, or rejects them."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import Federated, Mailbox, Poisson, Rendezvous, Rounds, Server
from decentral.analysis.traffic import bytes_per_link
from decentral.protocol import Requirements, StepCosts
from decentral.protocol.engine.event_loop import SimulatedContext
from tests.helpers.laws import Draw

pytestmark = pytest.mark.slow

EXCHANGES = Requirements(patterns=("exchange",))
MIXES = Requirements(patterns=("mix",))
GRADIENTS = decentral.SGD().requirements(None)
SENDERS = {
    "poisson": (Poisson(), EXCHANGES),
    "rendezvous": (Rendezvous(), EXCHANGES),
    "mailbox": (Mailbox(), Requirements(patterns=("push",))),
    "rounds": (Rounds(), MIXES),
    "barrier": (Rounds(barrier=True), MIXES),
    "matchings": (Rounds(mixing="matchings"), EXCHANGES),
    "pairs": (Rounds(), Requirements(patterns=("pairs",))),
    "server": (Server(), GRADIENTS),
    "federated": (Federated(), decentral.FedBuff().requirements(None)),
    "spanning_tree": (decentral.SpanningTree(), GRADIENTS),
}
COLLECTIVES = {
    "all_reduce": (decentral.AllReduce(), GRADIENTS),
    "averages": (Rounds(), Requirements(patterns=("average",))),
    "overlapped": (decentral.Overlapped(), decentral.ACCO().requirements(None)),
}
PROTOCOLS = SENDERS | COLLECTIVES
LINKS = {
    "instant": {},
    "latency": {"latency_s": 0.05},
    "shared": {"latency_s": 0.05, "nic_bytes_per_s": 2000.0},
}
HUB = 4


@pytest.fixture
def draw(request, name) -> Draw:
    return Draw(name, request.config.getoption("--law-seed"))


def network(**attributes) -> nx.Graph:
    """Return four workers and a site for a server, between which no message is routed."""
    graph = nx.Graph()
    graph.add_edges_from(nx.complete_graph(5).edges, **attributes)
    graph.nodes[HUB]["workers"] = 0
    return graph


def trace_of(draw: Draw, graph: nx.Graph, stop_s: float, **settings) -> decentral.Trace:
    protocol, requirements = PROTOCOLS[draw.method]
    cluster = decentral.load_cluster(graph, server_site=HUB, **settings)
    cluster = replace(cluster, compute=decentral.cluster.LogNormal(1.0, 0.2))
    costs = StepCosts(message_bytes=100, model_bytes=100, reply_bytes=100, state_bytes=300)
    topology = decentral.topology.named("complete", n=4)
    environment = protocol.environment(topology, requirements, cluster, costs)
    return protocol.timeline(environment, decentral.StopAtTime(stop_s), draw.seed)


@pytest.mark.parametrize("links", LINKS.values(), ids=LINKS)
@pytest.mark.parametrize("name", PROTOCOLS)
def test_one_value_on_all_edges_equals_the_general_value(draw, links):
    loss = draw.uniform("loss", 0.1, 0.4)
    sigma = draw.uniform("sigma", 0.1, 1.0)
    other_faults = [{}]
    if draw.method != "pairs":
        other_faults.append({"burst_start": 0.1, "burst_end": 0.4, "burst_loss": 0.9})
    if draw.method != "spanning_tree":
        other_faults.append({"down": [[1, 5.0, 9.0]], "on_return": "copy"})
    for faults in other_faults:
        general = trace_of(draw, network(), 40.0, links=links, faults=faults | {"loss": loss})
        own = trace_of(draw, network(loss=loss), 40.0, links=links, faults=faults)
        assert own.hash == general.hash

    jitter = {"jitter": "log_normal", "jitter_sigma": sigma}
    general = trace_of(draw, network(), 40.0, links=links | jitter)
    assert trace_of(draw, network(jitter_sigma=sigma), 40.0, links=links).hash == general.hash


@pytest.mark.parametrize("links", ["latency", "shared"])
@pytest.mark.parametrize("name", SENDERS)
def test_each_edge_loses_its_share_of_messages(draw, links, monkeypatch):
    """The tolerance of five standard deviations gives a false alarm in 1 of 10,000 seeds."""
    graph = network()
    for edge in graph.edges:
        graph.edges[edge]["loss"] = draw.uniform(f"loss {edge}", 0.05, 0.5)
    expected = nx.to_numpy_array(graph, weight="loss")
    sent, lost = np.zeros((2, *expected.shape))
    transmit = SimulatedContext.transmit

    def counted(context, link, *arguments, **options):
        message = transmit(context, link, *arguments, **options)
        sent[link.source, link.target] += 1
        lost[link.source, link.target] += message.lost
        return message

    # The traces of these protocols do not say which message was lost.
    has_retries = draw.method in ("server", "federated", "spanning_tree")
    if has_retries:
        monkeypatch.setattr(SimulatedContext, "transmit", counted)
    stop_s = 40_000.0 if draw.method == "federated" else 3000.0
    trace = trace_of(draw, graph, stop_s, links=LINKS[links], faults={"loss": 0.9})
    if not has_retries:
        traffic = bytes_per_link(trace, 1.0)
        sent[traffic.sender, traffic.receiver] = traffic.messages
        lost[traffic.sender, traffic.receiver] = traffic.lost
        # In rounds, the messages of a failed exchange are recorded as hops.
        is_hop = np.array([op.name == "hop" for op in trace.ops])[trace.op]
        np.add.at(lost, tuple(trace.operands[is_hop, :2].T), 1)
    if draw.method in ("poisson", "rendezvous", "matchings", "pairs"):
        expected = 1 - (1 - expected) ** 2  # An exchange needs both of its messages.
    sent, lost, expected = (values[sent > 0] for values in (sent, lost, expected))
    assert sent.min() > 200
    deviation = np.sqrt(expected * (1 - expected) / sent)
    np.testing.assert_array_less(abs(lost / sent - expected), 5 * deviation)
