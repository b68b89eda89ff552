"""Ordinary inputs take effect as their authors intend, or get a message."""

import networkx as nx
import numpy as np
import optax
import pytest

import decentral
from tests.helpers.networks import joined, server_site

PROBLEM = decentral.problem.quadratic(n=4, d=2)


@pytest.mark.slow
def test_delays_give_a2cid2_no_factor_of_its_own_and_the_table_states_their_weight():
    methods = [decentral.A2CiD2(0.02), decentral.Gossip(0.02, step_sizes="paper")]
    cluster = {"links": {"latency_s": 1.0}}
    runs = decentral.compare(PROBLEM, "ring", methods, cluster=cluster, stop=10.0)
    graph = runs[0].environments[0].delayed
    assert runs[0].algorithm.eta == pytest.approx(0.5 / np.sqrt(graph.chi_1 * graph.chi_2))
    assert runs[0].algorithm.alpha_tilde == pytest.approx(0.5 * np.sqrt(graph.chi_1 / graph.chi_2))
    assert "exchange weight of 0.5 for A2CiD2; Poisson() for Gossip" in runs.table()


@pytest.mark.slow
def test_a_spec_takes_a_rate_and_warns_if_the_links_cannot_carry_it(tmp_path):
    spec = {"name": "rate", "problem": {"kind": "quadratic", "d": 2}, "algorithm": ["gossip"]}
    spec |= {"topology": {"kind": "ring", "n": 4, "rate": 50.0}, "stop": 10.0}
    spec["cluster"] = {"links": {"bandwidth_bytes_per_s": 80.0}}
    with pytest.warns(decentral.RunWarning, match="is 50, but the links and NICs carry only 10 "):
        decentral.run(spec, out=tmp_path, plot=False)


@pytest.mark.slow
def test_a_target_on_an_own_metric_implies_its_direction():
    def loss(x, batch):
        return ((x - batch) ** 2).mean() / 2

    def evaluate(x, batch):  # After k steps, the error is 0.9^k.
        return {"loss": loss(x, batch), "error": abs(x - batch).mean(), "progress": x.mean()}

    ones = np.ones((8, 1))
    problem = decentral.Problem.from_loss(
        loss, np.zeros(1), ones, n=4, validation=ones, evaluate=evaluate
    )
    record = {"target": 0.5, "target_metric": "validation_progress"}
    tune = {"learning_rate": [0.01, 0.1], "seeds": 1}
    with pytest.warns(decentral.errors.GridEdgeWarning):
        runs = decentral.compare(problem, "ring", ["sgd"], stop=20.0, record=record, tune=tune)
    assert runs[0].info["to_target"]["time_s"]["mean"] == 7
    assert runs[0].time_to_target("validation_error", 0.5) == 7
    assert "not reached" in runs.table(target=0.01, target_metric="validation_error")
    (axes,) = runs.plot("validation_error", target=0.3).axes
    assert [0.3, 0.3] in [list(line.get_ydata()) for line in axes.lines]

    # Without an evaluation at the start, a run that gets worse must not count as successful.
    record = {"target": 0.5, "target_metric": "validation_error", "times_s": [2.0, 5.0]}
    worse = decentral.simulate(problem, "ring", decentral.SGD(2.1), stop=5.0, record=record)
    assert worse.info["to_target"]["direction"] == "below"
    with pytest.raises(decentral.InvalidInput, match="direction"):
        worse.time_to_target("validation_progress", 0.5)


def test_a_quote_in_a_csv_file_must_be_closed(tmp_path):
    path = tmp_path / "mine.csv"
    path.write_text('source,target,latency_s\n"a" ,b,1\nb,c,1\nc,d,1\n')
    assert len(decentral.load_cluster(path).links.sites) == 4
    path.write_text('source,target\na,b\nb,"c\nc,d\n')
    with pytest.raises(decentral.InvalidInput, match="quotes in line 3"):
        decentral.load_cluster(path)


@pytest.mark.parametrize("name", ["lattency_s", "latncy", "bnadwidth", "rates", "sped"])
def test_a_misspelled_attribute_is_named(name):
    graph = nx.path_graph(4)
    set_attributes = nx.set_node_attributes if name == "sped" else nx.set_edge_attributes
    set_attributes(graph, 0.5, name)
    nx.set_edge_attributes(graph, "today", "date")
    (message,) = decentral.load_cluster(graph).warnings
    assert repr(name) in message


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('algorithm = [{ kind = "gossip" }, { kind = "gossip" }]', "2 algorithms have this name"),
        ('algorithm = [{ kind = "gossip" }, 3]', "algorithm.1"),
        ('algorithm = ["gossip"]\n[protokoll]\nkind = "rendezvous"', "protokoll: unknown key"),
    ],
)
def test_compare_validates_a_file_of_methods(text, message, tmp_path):
    (tmp_path / "methods.toml").write_text(text)
    with pytest.raises(decentral.InvalidInput, match=message):
        decentral.compare(PROBLEM, "ring", tmp_path / "methods.toml", stop=1.0)


@pytest.mark.slow
def test_a_global_model_that_explodes_is_reported_without_evaluations():
    problem = decentral.Problem.from_sample_loss(
        lambda x, sample: ((x - sample) ** 2).sum(), np.zeros(1), np.ones((4, 1, 1))
    )
    with pytest.warns(UserWarning, match="diverged"):
        decentral.simulate(
            problem, "ring", decentral.SGD(30.0), "server", stop=20.0, record={"evaluate": False}
        )


@pytest.mark.parametrize(("with_nic", "site"), [("", 1), ("ab", 0), ("arb", 1)])
def test_the_default_server_is_on_a_router_only_if_it_escapes_no_limit(with_nic, site):
    graph = nx.Graph()
    nx.add_path(graph, "arb", latency_s=0.1)
    graph.nodes["r"]["workers"] = 0
    nx.set_node_attributes(graph, dict.fromkeys(with_nic, 10.0), "nic_bytes_per_s")
    assert server_site(*joined(graph), size_bytes=1) == site


def test_an_argument_of_an_optimizer_function_cannot_shadow_a_setting():
    with pytest.raises(decentral.InvalidInput, match="Rename the argument"):
        decentral.Optimizer(lambda learning_rate, clip=1.0: optax.sgd(learning_rate), clip=0.1)


@pytest.mark.slow
def test_rates_on_a_graph_that_is_only_the_cluster_are_reported():
    graph = nx.Graph()
    nx.add_cycle(graph, range(4), rate=10.0, latency_s=0.1)
    problem = decentral.problem.quadratic(n=4, d=2)
    with pytest.warns(UserWarning, match="Pass that graph as the topology"):
        decentral.simulate(problem, "ring", "gossip", cluster=graph, stop=20.0)


def test_a_directed_topology_keeps_its_rates_as_a_networkx_graph():
    arcs = np.array([[0, 1], [1, 2], [2, 0]])
    ring = decentral.topology.DirectedTopology("ring", 3, arcs, arc_rates=np.array([1.0, 2.0, 3.0]))
    assert list(ring.to_networkx().edges(data="rate")) == [(0, 1, 1), (1, 2, 2), (2, 0, 3)]
