"""Every protocol honors the properties of links, however the user has written them."""

from dataclasses import replace

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import Federated, Mailbox, Poisson, Rendezvous, Rounds, Server
from decentral.analysis.traffic import bytes_per_link
from decentral.protocol import Requirements, StepCosts
from decentral.protocol.engine.event_loop import SimulatedContext
from decentral.simulation.api import prepare
from tests.helpers.laws import (
    ALL,
    FEDERATED,
    N_WORKERS,
    ON_CLUSTERS,
    PIPELINES,
    Draw,
    draw_algorithm,
)
from tests.helpers.laws import network as network_of_stages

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


def uniform_descriptions(draw: Draw, n: int) -> list[dict]:
    """Return one random network as general values, as a table and as a complete graph."""
    latency_s = 10 ** draw.uniform("latency", -3, -0.5)
    nics = [10 ** draw.uniform(f"NIC {worker}", 2, 4) for worker in range(n)]
    common = draw.some(
        0.4,
        bandwidth_bytes_per_s=[10 ** draw.uniform("bandwidth", 2, 4)],
        nic_bytes_per_s=[nics[0], nics],
        duplex=["half"],
        handshake=[True],
        host_s_per_message=[0.003],
        host_s_per_byte=[1e-4],
    )
    graph = nx.complete_graph(n)
    nx.set_edge_attributes(graph, latency_s, "latency_s")
    return [
        {"links": common | {"latency_s": latency_s}},
        {"links": common | {"latency_s": (latency_s * (1 - np.eye(n))).tolist()}},
        {"links": common, "file": graph},
    ]


@pytest.mark.law(
    ON_CLUSTERS - FEDERATED,
    count=len(ALL),
    kept=[(method, seed) for method in ("sgd", "demo") for seed in range(1, 9)],
)
def test_general_values_a_table_and_a_complete_graph_give_the_same_times(draw):
    n = N_WORKERS if draw.method in PIPELINES else draw.choice("workers", [2, 3, 5, 12, 17])
    problem = decentral.problem.quadratic(n, d=40)
    if draw.method in PIPELINES:
        problem = network_of_stages()
    settings = {"speeds": [1.0, 0.7], "compute": {"kind": "log_normal", "mean_s": 1.0}}
    general, *others = (
        prepare(
            problem,
            "path" if draw.method == "relay_sgd" else "complete",
            draw_algorithm(draw),
            cluster=description | settings,
            stop=30.0,
            record={"count": 1, "trace": True},
        ).trace
        for description in uniform_descriptions(draw, n)
    )
    for other in others:
        np.testing.assert_allclose(other.time_s, general.time_s, rtol=0, atol=1e-7)


@pytest.mark.law({"sgd"}, kept=[("sgd", seed) for seed in range(1, 40)])
def test_a_further_lossy_link_does_not_slow_an_all_reduce(draw):
    n = draw.choice("sites", range(5, 50))
    graphs = [
        nx.cycle_graph(n),
        nx.random_labeled_tree(n, seed=draw.seed),
        nx.connected_watts_strogatz_graph(n + 1, 4, 0.3, seed=draw.seed),
        nx.convert_node_labels_to_integers(nx.grid_2d_graph(2 + n % 5, 2 + n // 6)),
    ]
    graph = draw.choice("graph", graphs)
    least_s = draw.choice("least latency", [0.001, 0.1])
    for ends, edge in graph.edges.items():
        edge["latency_s"] = draw.uniform(f"latency {ends}", least_s, 0.1)

    def all_reduce_s():
        price = decentral.cost.price("sgd", graph, parameters=100)
        return price.step_s - price.compute_s

    before_s = all_reduce_s()
    ends = draw.choice("ends", list(nx.non_edges(graph)))
    graph.add_edge(*ends, latency_s=draw.uniform("its latency", 0.0, 0.1), loss=0.9)
    assert all_reduce_s() <= 1.1 * before_s
