"""The loss and the jitter of single edges: how they are written, and what they do to a route."""

import math
import tracemalloc

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import Cluster, InvalidInput, Links, StopAtTime, load_cluster
from decentral.analysis.activity import activity
from decentral.protocol import Requirements, StepCosts
from decentral.topology import named

PUSHES = Requirements(patterns=("push",))
EXCHANGES = Requirements(patterns=("exchange",))


def path(**columns) -> nx.Graph:
    """Return a path of four sites, given each attribute's three values."""
    graph = nx.path_graph("abcd")
    for key, values in columns.items():
        for edge, value in zip(graph.edges, values, strict=True):
            if value is not None:
                graph.edges[edge][key] = value
    return graph


def test_own_losses_compound_and_the_general_loss_applies_once():
    sources, targets = np.array([(0, 1), (2, 0), (0, 3), (2, 3), (1, 1)]).T
    cluster = load_cluster(path(loss=[0.1, 0.2, None]), faults={"loss": 0.5})
    np.testing.assert_allclose(cluster.mean_loss(sources, targets), [0.1, 0.28, 0.64, 0.5, 0.5])
    cluster = load_cluster(path(loss=[0, None, None]), faults={"loss": 0.5})
    np.testing.assert_allclose(cluster.mean_loss(sources, targets), [0, 0.5, 0.5, 0.5, 0.5])


def test_each_direction_has_its_own_loss():
    cluster = load_cluster(nx.DiGraph([(0, 1, {"loss": 0.1}), (1, 0, {"loss": 0.3})]))
    assert cluster.mean_loss(np.array([0, 1]), np.array([1, 0])).tolist() == [0.1, 0.3]


def test_graphs_graph_files_and_cluster_files_agree(tmp_path):
    graph = path(latency_s=[0.1] * 3, loss=[0.1, None, 0.0], jitter_sigma=[None, 0.5, None])
    nx.write_graphml(graph, tmp_path / "mine.graphml")
    nx.write_gml(graph, tmp_path / "mine.gml")
    (tmp_path / "mine.csv").write_text(
        "source,target,latency_s,loss,jitter_sigma\na,b,0.1,0.1,\nb,c,0.1,,0.5\nc,d,0.1,0,\n"
    )
    (tmp_path / "mine.toml").write_text(
        """
        graph.sites = ["a", "b", "c", "d"]
        graph.edges = [["a", "b"], ["b", "c"], ["c", "d"]]
        graph.workers = 1
        links = {latency_s = 0.1, loss = [0.1, nan, 0], jitter_sigma = [nan, 0.5, nan]}
        """
    )
    for file in tmp_path.glob("mine.*"):
        cluster = load_cluster(file)
        assert (cluster.links, cluster.warnings) == (load_cluster(graph).links, ())


@pytest.mark.parametrize("loss", [3.5, -0.1, 1, "5%", True, math.nan])
def test_a_loss_must_be_a_probability(loss):
    with pytest.raises(InvalidInput, match=r"(?s)loss of the edge b - c.*probability"):
        load_cluster(path(loss=[0.1, loss, 0.1]))


@pytest.mark.parametrize(
    ("source", "links", "message"),
    [
        (path(loss=[0.1] * 3), {"loss": [0.1, 0.2, 0.1]}, "loss of the edge b - c"),
        (path(loss=[0.1] * 3), {"node_size": 2}, "describe the network"),
        (path(), {"loss": [0.1]}, "3 edges"),
        (path(), {"loss": 0.1}, "cluster.faults.loss"),
        ({"workers": 2}, {"jitter_sigma": [0.1]}, "graph.edges"),
        (nx.MultiGraph([(0, 1, {"loss": 0.1}), (0, 1, {})]), {}, "Parallel edges"),
    ],
)
def test_values_that_cannot_take_effect_are_rejected(source, links, message):
    with pytest.raises(InvalidInput, match=message):
        load_cluster(source, links=links)


@pytest.mark.slow
@pytest.mark.parametrize(("general", "general_variance"), [("none", 0.0), ("exponential", 1.0)])
def test_a_route_has_the_mean_and_the_variance_of_its_edges(general, general_variance):
    """With 10,000 messages per link, the tolerances are at least five standard errors."""
    latencies_s = np.array([0.1, 0.2, 0.1])
    graph = path(latency_s=latencies_s, jitter_sigma=[0.5, 0.2, None])
    variances = latencies_s**2 * [math.expm1(0.25), math.expm1(0.04), general_variance]
    protocol = decentral.Mailbox(peer="all")
    cluster = load_cluster(graph, links={"jitter": general})
    environment = protocol.environment(named("complete", n=4), PUSHES, cluster)
    sent = activity(protocol.timeline(environment, StopAtTime(10_000.9), 0)).messages
    for low, high in nx.complete_graph(4).edges:
        on_link = sent.where((sent.sender == low) & (sent.receiver == high))
        delays_s = on_link.end_s - on_link.start_s
        assert delays_s.mean() == pytest.approx(latencies_s[low:high].sum(), rel=0.05)
        assert delays_s.var() == pytest.approx(variances[low:high].sum(), rel=0.15)


def test_step_sizes_use_the_successful_exchanges_of_each_edge():
    losses = np.array([0.0, 0.5, 0.9])
    cluster = load_cluster(path(loss=losses))
    environment = decentral.Poisson().environment(named("path", n=4), EXCHANGES, cluster)
    requested = environment.undirected
    successful = requested.with_edge_rates(requested.edge_rates * (1 - losses) ** 2)
    assert environment.delayed.chi_1 == pytest.approx(successful.chi_1)
    assert environment.delayed.chi_2 == pytest.approx(successful.chi_2)
    with pytest.raises(InvalidInput, match="unequal losses"):
        decentral.Poisson(schedule="matchings").environment(requested, EXCHANGES, cluster)


@pytest.mark.slow
@pytest.mark.parametrize("stores_trace", [True, False])
def test_a_download_is_repeated_at_the_loss_of_its_own_edge(stores_trace):
    problem = decentral.problem.quadratic(n=4, d=2)
    alone = decentral.Poisson(exchanges_per_time_unit=0)
    cluster = {"faults": {"down": [[0, 1.0, 2.0]], "on_return": "copy"}}
    options = {"cluster": cluster, "stop": 5.0, "record": {"count": 1, "trace": stores_trace}}
    reliable, lossy = (
        decentral.simulate(problem, path(loss=loss), decentral.Gossip(0.1), alone, **options)
        for loss in ([0, 0, 0], [0.5, 0.9, 0.01])
    )
    assert lossy.metrics["bytes"][0, -1] == 2 * reliable.metrics["bytes"][0, -1] > 0
    assert "1% to 90%" in decentral.concat({1: lossy}, "run").table()


@pytest.mark.slow
def test_an_all_reduce_waits_for_its_worst_link_and_resends_the_bytes_of_each():
    def run(loss, cluster=None):
        graph = path(latency_s=[0.1] * 3, loss=loss)
        graph.add_node("router", workers=0)
        graph.add_edge("d", "router", latency_s=1.0, loss=0.99)
        problem = decentral.problem.quadratic(n=4, d=2)
        return decentral.simulate(problem, graph, decentral.SGD(0.1), cluster=cluster, stop=20.0)

    own = run([0.1, 0.5, 0.0])
    general = run([None] * 3, {"faults": {"loss": 0.5}})
    assert own.trace.hash == general.trace.hash != run([None] * 3).trace.hash
    mean_attempts = np.mean([1 / 0.9, 1 / 0.5, 1.0])
    np.testing.assert_allclose(own.metrics["bytes"], general.metrics["bytes"] * mean_attempts / 2)


def test_rounds_reject_a_feature_of_links_that_they_do_not_list(monkeypatch):
    monkeypatch.setattr(Cluster, "link_features", {"duplicates"})
    rounds = decentral.Rounds()
    environment = rounds.environment(named("ring", n=4), Requirements(patterns=("mix",)), Cluster())
    with pytest.raises(InvalidInput, match="duplicates"):
        rounds.timeline(environment, StopAtTime(2.0), 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "requirements"),
    [
        (decentral.Mailbox(), PUSHES),
        (decentral.Poisson(), EXCHANGES),
        (decentral.Rendezvous(), EXCHANGES),
    ],
)
def test_equal_links_take_little_memory(protocol, requirements):
    cluster = Cluster(links=Links(latency_s=0.05), faults={"loss": 0.1})

    def generate(n):
        costs = StepCosts(message_bytes=12)
        environment = protocol.environment(named("complete", n=n), requirements, cluster, costs)
        protocol.timeline(environment, StopAtTime(2.5), 0)

    generate(4)  # Compilation is not counted.
    tracemalloc.start()
    generate(1000)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 75 * 1000**2


@pytest.mark.parametrize("attribute", ["latency_s", "km", "loss", "jitter_sigma"])
def test_a_sequence_of_graphs_rejects_the_properties_of_links(attribute):
    graphs = [nx.cycle_graph(4), nx.complete_graph(4)]
    graphs[0].edges[0, 1][attribute] = 0.5
    with pytest.raises(decentral.InvalidInput, match=f"attribute '{attribute}'"):
        decentral.topology.Schedule.from_graphs(graphs)
