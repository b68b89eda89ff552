"""Exchanges that nodes start, random latencies, subclasses of protocols and lists of graphs."""

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import Cluster, Faults, Links
from decentral.protocol import Requirements, StepCosts
from decentral.testing import AlgorithmCheckFailed, check_algorithm
from decentral.topology import named
from tests.helpers.node_protocols import RandomPartner, protocol_of, times_of


def events(protocol, graph, cluster=None, stop_s=10.0):
    environment = protocol.environment(graph, Requirements(), cluster, StepCosts(message_bytes=1))
    return protocol.timeline(environment, decentral.StopAtTime(stop_s), 0)


# -- exchanges -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("overlap", "faults", "expected"),
    [
        (False, {}, {1: 2.0, 2: 3.0, 3: 4.0}),
        (True, {}, {1: 2.0, 2: 2.0, 3: 2.0}),
        (False, {"down": [(2, 1.5, 5.0)]}, {1: 2.0, 3: 3.0}),
        (False, {"partitions": [(0.5, 5.0, 2)]}, {1: 2.0}),
        (False, {"loss": 0.999}, {}),
    ],
)
def test_both_ends_learn_of_the_exchanges_that_complete(overlap, faults, expected):
    ends_s = {}

    class AskHub(decentral.PairwiseProtocol):
        class Worker(decentral.Node):
            def on_gradient_done(self):
                if self.ctx.rank and self.ctx.now_s == 1:
                    self.ctx.exchange(0, overlap=overlap)
                self.ctx.compute()

            def on_exchange_done(self, partner):
                ends_s[self.ctx.rank, partner] = self.ctx.now_s

    events(AskHub(), named("star", n=4), Cluster(links=Links(1.0), faults=Faults(**faults)))
    assert ends_s == {
        pair: end_s for leaf, end_s in expected.items() for pair in [(0, leaf), (leaf, 0)]
    }


@pytest.mark.slow
@pytest.mark.parametrize("overlap", [False, True])
def test_exchanges_conserve_the_mean_under_all_faults(overlap):
    class Invite(decentral.PairwiseProtocol):
        class Worker(decentral.Node):
            def on_gradient_done(self):
                if self.ctx.now_s < 280:  # No exchange is half applied at the end.
                    self.ctx.send(self.ctx.random.choice(self.ctx.neighbors), model=False)
                self.ctx.compute()

            def on_message(self, message):
                self.ctx.exchange(message.sender, overlap=overlap)

    initial = np.random.default_rng(0).normal(size=(8, 3))
    faults = Faults(loss=0.2, crash_every_s=20.0, down_s=3.0, partitions=[(2.0, 9.0, 3)])
    links = Links(0.1, nic_bytes_per_s=500.0, jitter="exponential")
    options = {"cluster": Cluster(links=links, faults=faults), "initial": initial, "stop": 300.0}
    problem = decentral.problem.quadratic(n=8, d=3)
    result = decentral.simulate(problem, "ring", decentral.Gossip(1e-30), Invite(), **options)
    np.testing.assert_allclose(result.final.x.mean(0), initial.mean(0), atol=1e-14, rtol=0)
    assert result.metrics["consensus_distance"][0, -1] < 1e-8


def test_exchanges_that_pile_up_are_reported():
    with pytest.warns(UserWarning, match="faster than they finish"):
        events(RandomPartner(), named("ring", n=4), Cluster(links=Links(2.0)), 50.0)


def test_an_exchange_in_another_protocol_names_the_base_class():
    protocol = protocol_of(on_start=lambda self: self.ctx.exchange(self.ctx.neighbors[0]))
    with pytest.raises(decentral.ProtocolError, match="PairwiseProtocol"):
        events(protocol, named("ring", n=4))


# -- random latencies ------------------------------------------------------------------------------

LIMITS = [{}, {"bandwidth_bytes_per_s": 1e7}, {"nic_bytes_per_s": 1e7}]


@pytest.mark.parametrize("limits", LIMITS)
@pytest.mark.parametrize("model", [False, True])
def test_jitter_varies_the_latency_and_lets_messages_overtake_unless_the_order_is_kept(
    limits, model
):
    def arrivals_s(keeps_order):
        times_s = np.zeros(2000)

        def on_start(self):
            self.ctx.compute()
            for number in range(0 if self.ctx.rank else len(times_s)):
                self.ctx.send(1, number, model=model)

        def on_message(self, message):
            times_s[message.tag] = self.ctx.now_s
            self.ctx.hold(message)

        protocol = protocol_of(on_start=on_start, on_message=on_message)
        type(protocol).keeps_order = keeps_order
        links = Links(2.0, jitter="exponential", host_s_per_message=1.0, **limits)
        events(protocol, named("ring", n=3), Cluster(links=links), 50.0)
        return times_s

    free_s = arrivals_s(keeps_order=False)
    np.testing.assert_allclose([free_s.min(), free_s.mean(), free_s.std()], [1, 3, 2], rtol=0.08)
    np.testing.assert_array_equal(arrivals_s(keeps_order=True), np.maximum.accumulate(free_s))


def test_a_barrier_waits_for_the_latest_of_the_random_arrivals():
    cluster = Cluster(links=Links(1.0, jitter="exponential"))
    trace = events(decentral.Rounds(barrier=True), named("ring", n=3), cluster, 3000.0)
    latest_of_six_s = np.sum(1 / np.arange(1, 7))
    assert 3000 / trace.counts["mix"] == pytest.approx(1 + latest_of_six_s, rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize("limits", LIMITS)
def test_rounds_without_a_barrier_have_the_times_of_nodes_that_wait_for_their_neighbors(limits):
    class Waiting(decentral.NodeProtocol):
        class Worker(decentral.Node):
            def on_start(self):
                self.steps = 0
                self.received = []
                self.ctx.compute()

            def on_gradient_done(self):
                self.steps += 1
                for neighbor in self.ctx.neighbors:
                    self.ctx.send(neighbor, self.steps, model=False)
                self.resume()

            def on_message(self, message):
                self.received.append(message.tag)
                self.resume()

            def resume(self):
                if self.received.count(self.steps) == 2:
                    self.ctx.compute()

    cluster = Cluster(links=Links(1.0, jitter="exponential", **limits))
    nodes = events(Waiting(), named("ring", n=5), cluster, 100.0)
    rounds = events(decentral.Rounds(), named("ring", n=5), cluster, 100.0)
    ends_s = np.max([times_of(nodes, "gradient_start", rank)[1:21] for rank in range(5)], axis=0)
    np.testing.assert_allclose(times_of(rounds, "mix", 0)[:20], ends_s, atol=1e-4)


# -- subclasses ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name",
    [
        "Poisson",
        "Rendezvous",
        "Server",
        "Federated",
        "SpanningTree",
        "Pipeline",
        "Rounds",
        "AllReduce",
        "Overlapped",
    ],
)
def test_a_worker_class_that_would_not_run_is_rejected(name):
    with pytest.raises(decentral.ProtocolError, match="Worker would never run"):
        type("Mine", (getattr(decentral, name),), {"Worker": decentral.Node})


def test_a_subclass_of_poisson_runs_its_own_nodes_or_asks_for_a_cluster():
    class WithRelay(decentral.Poisson):
        def nodes(self, environment, seed):
            nodes = super().nodes(environment, seed)
            return nodes | {0: type("Relay", (nodes[0],), {"on_gradient_done": lambda self: None})}

    trace = events(WithRelay(), named("ring", n=3), Cluster())
    assert trace.gradients_of_workers.tolist() == [1, 10, 10]
    with pytest.raises(decentral.InvalidInput, match="only on a cluster"):
        events(WithRelay(), named("ring", n=3))


# -- lists of graphs -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["dcba", range(4)])
@pytest.mark.parametrize("cluster", [None, Cluster()])
def test_exchanges_use_the_edges_of_the_current_graph(nodes, cluster):
    orders = [(2, 0, 3, 1), (1, 0, 2, 3)]
    graphs = [nx.path_graph(nodes[k] for k in order) for order in orders]
    protocol = decentral.Poisson(schedule=graphs, switch_s=2.0)
    problem = decentral.problem.quadratic(n=4, d=2)
    result = decentral.simulate(
        problem, nx.path_graph(nodes), decentral.DADAO(), protocol, cluster=cluster, stop=300.0
    )
    assert result.metrics["distance_to_optimum"][0, -1] < 1e-5
    trace = result.trace
    names = np.array([op.name for op in trace.ops])[trace.op]
    is_exchange = np.isin(names, ["exchange", "exchange_start"])
    for number, order in enumerate(orders):
        pairs = trace.operands[is_exchange & (trace.time_s // 2 % 2 == number), :2].tolist()
        assert set(map(frozenset, pairs)) == set(map(frozenset, nx.path_graph(order).edges))


@pytest.mark.parametrize(
    ("graphs", "message"),
    [
        ([], "list of undirected"),
        (nx.path_graph(3), "list of undirected"),
        ([nx.cycle_graph(3, nx.DiGraph)], "list of undirected"),
        ([nx.path_graph(4)], "is for 4 workers"),
        ([nx.path_graph(3), nx.path_graph(2)], "graph 1 of the schedule"),
        ([nx.path_graph(3), nx.empty_graph(3)], "graph 1 of the schedule"),
        ([nx.Graph([(0, 1, {"rate": 2}), (1, 2)])], "attribute 'rate'"),
    ],
)
def test_unsuitable_graphs_are_rejected(graphs, message):
    with pytest.raises(decentral.InvalidInput, match=message):
        events(decentral.Poisson(schedule=graphs), named("ring", n=3))


# -- advice ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "call"),
    [("ringmaster", "max_delay=R"), ("Rennala", "batch=B"), ("fragile_sgd", "SpanningTree")],
)
def test_the_name_of_a_method_that_is_a_protocol_shows_the_call(name, call):
    with pytest.raises(decentral.InvalidInput, match=call):
        decentral.simulate("quadratic", named("ring", n=3), name, stop=1.0)


def test_the_check_of_a_method_for_one_vector_names_the_argument_problem():
    @decentral.pytree
    class ForVectors(decentral.Gossip):
        def update(self, state, gradient, key):
            return super().update(state, gradient / 2, key)

    with pytest.raises(AlgorithmCheckFailed, match="problem="):
        check_algorithm(ForVectors())
