"""Gossip, A2CiD2 and DADAO on clusters with unequal links and speeds: edge clocks, step sizes
and fair pairing.
"""

import dataclasses
import itertools
import math

import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest
from scipy.optimize import minimize

import decentral as d
from decentral import problem, topology
from decentral.cluster import NodeLinks, TableLinks
from decentral.cluster.compute import Constant, Exponential, LogNormal, Markov
from decentral.cluster.loading.placement import as_cluster
from decentral.protocol import Requirements, StepCosts
from decentral.trace.merging import joined
from tests.helpers.errors import raises_invalid, warns_with

SGD = {"kind": "sgd", "learning_rate": 0.02}
STEADY = LogNormal(1.0, 0.1)
LOSSY = d.Faults(loss=0.2)
slow = pytest.mark.slow


def with_edges(graph, **attributes):
    """Return the topology of a graph whose sorted edges have the given attribute values in turn."""
    graph = graph.copy()
    for name, values in attributes.items():
        nx.set_edge_attributes(graph, dict(zip(sorted(graph.edges), itertools.cycle(values))), name)
    return d.Topology.from_graph(graph)


def alternating_ring(n, slow_s):
    graph = nx.cycle_graph(n)
    for i in range(n):
        graph.edges[i, (i + 1) % n]["latency_s"] = slow_s if i % 2 else 0.05
    return d.Topology.from_graph(graph)


def environment_of(graph, cluster=None, protocol=None, **sizes):
    return (protocol or d.Poisson()).environment(
        graph, Requirements(), as_cluster(cluster or d.Cluster(), graph), StepCosts(**sizes)
    )


def events(trace, name):
    """Return the times, operands and durations of one op's events."""
    chosen = trace.op == [op.name for op in trace.ops].index(name)
    return trace.time_s[chosen], trace.operands[chosen], trace.duration_s[chosen]


def exchanges_per_edge(trace, graph):
    ends = events(trace, "exchange_start")[1][:, :2]
    return np.array([(ends == edge).all(axis=1).sum() for edge in graph.edges])


def reduction(result):
    error = result.metrics["distance_to_optimum"]
    return (error[:, -1] / error[:, 0]).max()


# -- events ----------------------------------------------------------------------------------------


def test_edges_tick_as_without_a_cluster_and_messages_take_their_latency():
    ring = alternating_ring(4, 5.0)
    trace = d.Poisson().timeline(
        environment_of(ring, d.Cluster(speeds=(1.5, 0.5))), d.StopAtTime(100.0), 3
    )
    ideal = d.Poisson().timeline(
        d.Poisson().environment(ring, Requirements()), d.StopAtTime(100.0), 3
    )
    start_s, started, _ = events(trace, "exchange_start")
    np.testing.assert_array_equal(start_s, ideal.time_s[ideal.op == 1])
    np.testing.assert_array_equal(started[:, :2], ideal.operands[ideal.op == 1])

    commit_s, committed, _ = events(trace, "exchange_commit")
    arrival_s = dict(zip(map(tuple, committed[:, :2].tolist()), commit_s, strict=True))
    for time_s, (i, j, to_i, to_j) in zip(start_s[start_s < 95], started.tolist(), strict=False):
        due_s = time_s + (0.05 if (i, j) in ((0, 1), (2, 3)) else 5.0)
        assert (arrival_s[i, to_i], arrival_s[j, to_j]) == pytest.approx((due_s, due_s))
    time_s, operands, _ = events(trace, "gradient_commit")
    np.testing.assert_allclose(time_s[operands[:, 0] == 1], np.arange(2.0, 101.0, 2.0))


@pytest.mark.slow
@pytest.mark.parametrize(
    "graph", [topology.named("grid", n=6), topology.named("ring", n=1)], ids=["grid", "alone"]
)
@pytest.mark.parametrize(
    ("protocol", "cluster"),
    [
        (d.Poisson(), d.Cluster()),
        (
            d.Poisson(),
            d.Cluster(LogNormal(1.0, 0.5), d.Links(0.3, latency_sigma=0.5), speeds=(1.0, 0.3)),
        ),
        (d.Poisson(), d.Cluster(Markov(0.4, 1.7, 0.2, 0.4), NodeLinks(2, inter_latency_s=2.0))),
        # Most events share their nanosecond with others, which checks the order of ties.
        (
            d.Poisson(),
            d.Cluster(Constant(3e-9), NodeLinks(2, inter_latency_s=4e-9), speeds=(1.0, 3.0)),
        ),
        (d.Poisson(0.0), d.Cluster(links=d.Links(0.25))),
        (d.Poisson(), d.Cluster(faults=LOSSY)),
        (
            d.Poisson(),
            d.Cluster(STEADY, d.Links(0.3, bandwidth_bytes_per_s=8.0), faults=LOSSY),
        ),
        (
            d.Poisson(),
            d.Cluster(STEADY, d.Links(0.3, latency_sigma=1.0, nic_bytes_per_s=16.0), faults=LOSSY),
        ),
        # Only some links are limited, and a transfer takes only a nanosecond.
        (
            d.Poisson(),
            d.Cluster(
                Constant(3e-9),
                NodeLinks(2, nic_bytes_per_s=8e9),
                faults=LOSSY,
            ),
        ),
    ],
)
def test_events_in_bulk_equal_those_of_the_event_loop(protocol, cluster, graph, monkeypatch):
    environment, stop_s = (
        environment_of(graph, cluster, protocol, message_bytes=8),
        150 * cluster.compute.mean_s,
    )
    looped = joined(list(d.NodeProtocol.run(protocol, environment, 3, stop_s, 1000)))
    monkeypatch.setattr(d.NodeProtocol, "run", None)  # The loop must not be compared with itself.
    for size in (9, 100_000):
        bulk = joined(list(protocol.stream(environment, d.StopAtTime(stop_s), 3).pieces(size)))
        for column in ("time_s", "op", "operands", "duration_s"):
            np.testing.assert_array_equal(getattr(bulk, column), getattr(looped, column))


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["bandwidth_bytes_per_s", "nic_bytes_per_s"])
def test_events_in_bulk_warn_of_saturation_like_the_event_loop(limit):
    class EventLoop(d.Poisson):
        run = d.NodeProtocol.run

    # The links are replaced afterward, because the protocol would lower its rates to fit them.
    environment = environment_of(topology.named("ring", n=4), message_bytes=8)
    environment = dataclasses.replace(environment, cluster=d.Cluster(links=d.Links(**{limit: 1.0})))
    with pytest.warns(UserWarning, match="is saturated") as expected:
        looped = EventLoop().timeline(environment, d.StopAtTime(80.0), 0)
    for size in (50, 100_000):
        with pytest.warns(UserWarning, match="is saturated") as actual:
            bulk = joined(list(d.Poisson().stream(environment, d.StopAtTime(80.0), 0).pieces(size)))
        assert str(actual[0].message) == str(expected[0].message)
        np.testing.assert_array_equal(bulk.time_s, looped.time_s)


def test_a_later_stop_only_appends_events_so_that_runs_can_be_resumed():
    cluster = d.Cluster(STEADY, d.Links(0.3, nic_bytes_per_s=16.0), faults=LOSSY)
    environment = environment_of(topology.named("ring", n=6), cluster, message_bytes=8)
    whole = d.Poisson().timeline(environment, d.StopAtTime(40.0), 0)
    beginning = d.Poisson().timeline(environment, d.StopAtTime(17.0), 0)
    for column in ("time_s", "op", "operands", "duration_s"):
        np.testing.assert_array_equal(
            getattr(beginning, column), getattr(whole, column)[whole.time_s <= 17.0]
        )


@pytest.mark.slow
def test_a_changing_graph_runs_on_a_cluster_with_instant_links():
    protocol, graph = (
        d.Poisson(schedule="random_geometric", radius=0.9, switch_s=2.0),
        topology.named("ring", n=6),
    )
    environment = environment_of(graph, d.Cluster(), protocol)
    ideal = protocol.timeline(protocol.environment(graph, Requirements()), d.StopAtTime(50.0), 1)
    for trace in (
        protocol.timeline(environment, d.StopAtTime(50.0), 1),
        joined(list(d.NodeProtocol.run(protocol, environment, 1, 50.0, 1000))),
    ):
        np.testing.assert_allclose(
            events(trace, "exchange_start")[0], ideal.time_s[ideal.op == 1], atol=2e-9
        )
    with raises_invalid("protocol.schedule", "cluster.links"):
        environment_of(graph, d.Cluster(links=d.Links(0.1)), protocol)


def test_a_gradient_longer_than_any_run_does_not_overflow():
    environment = environment_of(topology.named("ring", n=3), d.Cluster(speeds=(1.0, 1e-15, 1.0)))
    time_s, operands, _ = events(
        d.Poisson().timeline(environment, d.StopAtTime(10.0), 0), "gradient_commit"
    )
    assert (len(time_s), set(operands[:, 0])) == (20, {0, 2})


def test_no_exchange_starts_with_a_worker_that_is_down_or_across_a_partition():
    faults = d.Faults(down=((1, 10.0, 30.0),), partitions=((40.0, 60.0, 2),))
    graph = topology.named("complete", n=4)
    healthy, failing = (
        events(
            d.Poisson().timeline(environment_of(graph, cluster), d.StopAtTime(80.0), 0),
            "exchange_start",
        )
        for cluster in (d.Cluster(links=d.Links(0.5)), d.Cluster(links=d.Links(0.5), faults=faults))
    )
    time_s, (low, high) = healthy[0], healthy[1][:, :2].T
    is_down = (abs(time_s - 20) < 10) & ((low == 1) | (high == 1))
    is_separated = (abs(time_s - 50) < 10) & (low < 2) & (high >= 2)
    assert is_down.any()
    assert is_separated.any()
    np.testing.assert_array_equal(failing[0], time_s[~is_down & ~is_separated])


@pytest.mark.slow
def test_the_mean_is_conserved_under_delays_losses_and_crashes():
    # The final partition lets all exchanges finish. Without it, one end of an exchange might not
    # have applied it yet.
    partitions = tuple((60.0, 100.0, k) for k in range(1, 5))
    faults = d.Faults(loss=0.2, crash_every_s=8.0, down_s=2.0, partitions=partitions)
    cluster = d.Cluster(links=d.Links(1.5, 200.0, latency_sigma=0.8), faults=faults)
    start = np.arange(15.0).reshape(5, 3) ** 2
    result = d.simulate(
        problem.quadratic(n=5, d=3),
        topology.named("complete", n=5),
        d.Gossip(SGD),
        d.Poisson(0.0),
        cluster=cluster,
        stop=90.0,
        initial=start,
    )
    assert result.trace.counts["cancel"] > 10
    np.testing.assert_allclose(result.final.x.mean(axis=0), start.mean(axis=0), rtol=1e-12)
    assert (result.final.x.std(axis=0) < 0.05 * start.std(axis=0)).all()


# -- capacities ------------------------------------------------------------------------------------


def test_edge_rates_stay_within_the_capacity_of_links_and_nics():
    # A message of 100 bytes takes 4 s on the first edge, and 0.01 s on the others.
    path = with_edges(nx.path_graph(4), bandwidth_bytes_per_s=[25.0, 1e4, 1e4])
    np.testing.assert_allclose(
        environment_of(path, message_bytes=100).topology.edge_rates, [0.5 / 4, 2 / 3, 2 / 3]
    )
    # The hub's NIC needs a second for each message, and a half-duplex one needs two
    # for each exchange.
    for duplex, total in (("full", 0.8), ("half", 0.4)):
        cluster = d.Cluster(links=d.Links(nic_bytes_per_s=100.0, duplex=duplex))
        environment = environment_of(
            topology.named("star", n=9), cluster, d.Poisson(max_utilization=0.8), message_bytes=100
        )
        np.testing.assert_allclose(environment.topology.edge_rates, total / 8)


@pytest.mark.slow
def test_simulate_limits_the_rates_by_the_size_of_the_algorithms_messages():
    cluster, ring = d.Cluster(links=d.Links(bandwidth_bytes_per_s=4.0)), topology.named("ring", n=4)
    with pytest.warns(UserWarning, match=r"exchanges_per_time_unit\D*3\D*0\.2"):
        result = d.simulate(
            problem.quadratic(n=4, d=5),
            ring,
            d.Gossip(SGD),
            d.Poisson(exchanges_per_time_unit=3.0),
            cluster=cluster,
            stop=2000.0,
        )
    np.testing.assert_allclose(
        exchanges_per_edge(result.trace, ring), 2000 * 0.5 * 4 / 20, rtol=0.2
    )
    # An M/D/1 queue at a utilization of 1/2 adds half a transmission time.
    assert events(result.trace, "exchange_commit")[2].mean() == pytest.approx(1.5 * 5, rel=0.1)


@pytest.mark.slow
def test_optimal_rates_are_optimal_under_the_capacities():
    graph = nx.wheel_graph(6)
    bandwidths = np.resize([10.0, 1e3, 40.0, 1e3], len(graph.edges))
    nx.set_edge_attributes(
        graph, dict(zip(sorted(graph.edges), bandwidths, strict=True)), "bandwidth_bytes_per_s"
    )
    optimal = d.Topology.from_graph(graph, rates="optimal")
    rated, limits = environment_of(optimal, message_bytes=100).topology, 0.5 * bandwidths / 100
    assert (rated.edge_rates <= limits * (1 + 1e-9)).all()
    assert rated.total_rate <= 3 * (1 + 1e-9)

    def laplacian_constants(rates):
        graph = optimal.with_edge_rates(rates)
        return np.linalg.eigvalsh(graph.laplacian.toarray())[1:], graph.effective_resistances()

    def slack(x):
        eigenvalues, resistances = laplacian_constants(x[2:])
        return np.concatenate([eigenvalues - x[0], 1 / resistances - x[1], [3 - x[2:].sum()]])

    reference = minimize(
        lambda x: -np.log(x[:2]).sum(),
        np.append([0.01, 0.01], np.minimum(limits, 0.2)),
        method="SLSQP",
        bounds=[(1e-3, None)] * 2 + [(1e-6, limit) for limit in limits],
        constraints={"type": "ineq", "fun": slack},
    )
    best = optimal.with_edge_rates(reference.x[2:])
    clipped = optimal.with_edge_rates(np.minimum(optimal.edge_rates, limits))
    root = [math.sqrt(each.chi_1 * each.chi_2) for each in (rated, best, clipped)]
    assert root[0] < 1.02 * root[1]
    assert root[0] < 0.85 * root[2]


# -- step sizes ------------------------------------------------------------------------------------


@d.pytree
class SumsWeights(d.Algorithm):
    """Adds up the weights of its exchanges, and counts them, by partner."""

    def init(self, params, key):
        return {"x": params, "seen": jnp.zeros((2, 7))}

    def update(self, state, gradient, key):
        return state

    def message(self, state, local, key):
        return local.worker, state

    def receive(self, state, message, mine, weight):
        return state | {"seen": state["seen"].at[:, message].add(jnp.array([weight, 1.0]))}

    def eval_params(self, state):
        return state["x"]


@pytest.mark.slow
def test_receive_gets_the_weight_of_its_edge_in_every_seed():
    cluster = d.Cluster(links=d.Links(2.0, latency_sigma=0.7))
    graph, quadratic = d.Topology.from_graph(nx.wheel_graph(7)), problem.quadratic(n=7, d=2)
    result = d.simulate(quadratic, graph, SumsWeights(), cluster=cluster, stop=100.0, seeds=2)
    i, j = graph.edges.T
    weights = [environment.delayed.weights for environment in result.environments]
    assert not np.allclose(*weights)
    for seen, expected in zip(np.reshape(result.final["seen"], (2, 7, 2, 7)), weights, strict=True):
        np.testing.assert_allclose(seen[i, 0, j] / seen[i, 1, j], expected)
        np.testing.assert_allclose(seen[j, 0, i] / seen[j, 1, i], expected)


def test_the_expected_delay_is_that_of_a_processor_sharing_queue():
    """A message takes 1 s alone, and each link carries one every 4 s."""
    gradient_s = 2.0
    cluster = d.Cluster(Constant(gradient_s), d.Links(bandwidth_bytes_per_s=1000.0))
    delayed = environment_of(topology.named("ring", n=8), cluster, message_bytes=1000).delayed
    np.testing.assert_allclose(delayed.delays * gradient_s, 1 / (1 - 1 / 4))


def test_weights_and_constants_of_a_ring_have_closed_forms():
    n, rate, delay = 8, 0.5, 3.0  # The gradients take 2 s, so 6 s are three time units.
    delayed = environment_of(
        topology.named("ring", n=n), d.Cluster(Constant(2.0), d.Links(6.0))
    ).delayed
    weight = 1 / (1 + 2 * rate * delay)
    np.testing.assert_allclose(delayed.weights, weight)
    assert delayed.chi_1 == pytest.approx(1 / (rate * weight * (2 - 2 * math.cos(2 * math.pi / n))))
    assert delayed.chi_2 == pytest.approx(
        ((n - 1) / n / rate + delay / (1 - 0.23 * 4 * rate * weight * delay)) / 2
    )

    ring = alternating_ring(n, delay)
    is_slow = np.array([i % 2 == 1 or j > i + 1 for i, j in ring.edges])
    expected = np.where(is_slow, 1 / (1 + rate * (delay + 0.05)), 1 / (1 + 2 * rate * 0.05))
    np.testing.assert_allclose(environment_of(ring).delayed.weights, expected)


def test_the_weighted_exchanges_in_flight_are_bounded_for_any_spread_of_delays():
    star = with_edges(nx.star_graph(40), latency_s=2.0 ** np.linspace(0, 20, 40))
    delayed = environment_of(star).delayed
    in_flight = star.with_edge_rates(star.edge_rates * delayed.weights * delayed.delays)
    assert 1.5 < np.linalg.eigvalsh(in_flight.laplacian.toarray())[-1] < 2 + 1e-9


def test_faults_do_not_raise_the_weights():
    """Between outages and bursts of losses, the edges run at their full rates."""
    ring, faults = alternating_ring(8, 2.0), d.Faults(loss=0.3, crash_every_s=300.0, down_s=150.0)
    healthy, failing = (
        environment_of(ring, d.Cluster(faults=each)).delayed for each in (d.Faults(), faults)
    )
    np.testing.assert_array_equal(failing.weights, healthy.weights)
    assert failing.chi_1 == pytest.approx(healthy.chi_1 / (0.7 * 2 / 3) ** 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "graph", [nx.random_regular_graph(4, 200, seed=0), nx.circular_ladder_graph(100)]
)
def test_the_effective_delay_of_large_graphs_is_that_of_the_dense_calculation(graph, monkeypatch):
    graph = with_edges(graph, latency_s=[100.0] + [0.05] * 500)
    dense = environment_of(graph).delayed.effective_delay
    monkeypatch.setattr(topology.spectra, "DENSE_EIGENVALUES_MAX_N", 10)
    assert environment_of(graph).delayed.effective_delay == pytest.approx(dense, rel=0.02)
    assert dense < 20


@pytest.mark.parametrize("links", [d.Links(latency_s=1e6), d.Links(nic_bytes_per_s=1e-3)])
def test_exchanges_that_take_longer_than_the_run_are_reported(links):
    environment = environment_of(
        topology.named("ring", n=4), d.Cluster(links=links), message_bytes=24
    )
    with warns_with(UserWarning, "4 of 4"):
        d.Poisson().timeline(environment, d.StopAtTime(100.0), 0)


def test_dadao_warns_if_it_was_resolved_for_a_faster_cluster():
    fast, slower = (environment_of(alternating_ring(8, latency_s)) for latency_s in (2.0, 20.0))
    with warns_with(UserWarning, "DADAO", "time_unit"):
        d.DADAO(mu=0.1, L=1.0).resolve(None, fast).resolve(None, slower)


def test_a_slow_link_that_is_bypassed_does_not_slow_dadao_down():
    def time_unit(graph):
        requirements = d.DADAO().requirements(d.Environment(graph))
        environment = d.Poisson().environment(graph, requirements, as_cluster(d.Cluster(), graph))
        return d.DADAO(mu=0.1, L=1.0).resolve(None, environment).time_unit

    assert time_unit(with_edges(nx.complete_graph(12), latency_s=[100.0] + [0.0] * 65)) < 2
    assert time_unit(with_edges(nx.path_graph(12), latency_s=[100.0] + [0.0] * 10)) > 50


@pytest.mark.parametrize("protocol", [d.Poisson(), d.Rendezvous(pairing="released")])
@pytest.mark.parametrize("method", [d.Gossip, d.A2CiD2, d.DADAO])
def test_without_delays_and_at_equal_speeds_the_constants_are_those_of_the_papers(method, protocol):
    graph, quadratic = topology.named("barbell", n=8), problem.quadratic(n=8, d=2)
    requirements = method().requirements(d.Environment(graph))
    if method is d.DADAO and isinstance(protocol, d.Rendezvous):
        with raises_invalid("protocol", "Poisson()", got="rendezvous"):
            protocol.environment(graph, requirements, d.Cluster())
        return
    environment = protocol.environment(
        graph, requirements, d.Cluster(LogNormal(0.37, 0.5), speeds=(1.3,))
    )
    ours = method().resolve(quadratic, environment)
    if method is d.DADAO:
        assert ours.gradient_time == d.PerWorker(np.ones(graph.n))
        ours = dataclasses.replace(ours, gradient_time=None)
    assert ours == method().resolve(quadratic, d.Poisson().environment(graph, requirements))
    assert environment.delayed.weights is None


@pytest.mark.parametrize("method", [d.Gossip, d.A2CiD2, d.DADAO])
def test_the_constants_of_the_papers_are_an_option_on_any_cluster(method):
    graph, quadratic = topology.named("barbell", n=8), problem.quadratic(n=8, d=2)
    paper, requirements = method(step_sizes="paper"), method().requirements(d.Environment(graph))
    environment = d.Poisson().environment(
        graph, requirements, d.Cluster(links=d.Links(2.0), speeds=(1.0, 0.2))
    )
    resolved = paper.resolve(quadratic, environment)
    assert resolved == paper.resolve(quadratic, d.Poisson().environment(graph, requirements))
    assert (
        dataclasses.replace(method().resolve(quadratic, environment), step_sizes="paper")
        != resolved
    )
    with raises_invalid("algorithm.step_sizes"):
        method(step_sizes="papers")


@pytest.mark.slow
def test_a_replay_needs_the_network_for_the_weights(tmp_path):
    quadratic, ring = problem.quadratic(n=4, d=2), alternating_ring(4, 2.0)
    result = d.simulate(quadratic, ring, d.Gossip(SGD), stop=30.0)
    again = d.replay(
        result.trace,
        quadratic,
        d.Gossip(SGD),
        environment=result.environments,
        executor="sequential",
    )
    np.testing.assert_allclose(again.final.x, result.final.x, rtol=1e-12)
    with pytest.raises(d.errors.Conflict, match=r"environment=result\.environments"):
        d.replay(result.trace, quadratic, d.Gossip(SGD), executor="sequential")
    result.trace.save(tmp_path / "trace.npz")
    with pytest.raises(d.errors.Conflict, match=r"environment=result\.environments"):
        d.simulate(
            quadratic, ring, d.Gossip(SGD), d.Recorded(str(tmp_path / "trace.npz")), stop=30.0
        )


@pytest.mark.slow
def test_a_replay_of_a_rendezvous_needs_no_weights():
    quadratic, cluster = problem.quadratic(n=4, d=2), d.Cluster(faults=d.Faults(loss=0.2))
    result = d.simulate(
        quadratic,
        alternating_ring(4, 2.0),
        d.Gossip(SGD),
        d.Rendezvous(),
        cluster=cluster,
        stop=30.0,
    )
    again = d.replay(result.trace, quadratic, d.Gossip(SGD), executor="sequential")
    np.testing.assert_allclose(again.final.x, result.final.x, rtol=1e-12)


def test_settings_that_need_ideal_clocks_are_rejected_on_a_cluster():
    quadratic, ring = problem.quadratic(n=4, d=2), topology.named("ring", n=4)
    with raises_invalid("cluster"):
        d.simulate(quadratic, ring, d.algorithm.Continuized(), cluster=d.Cluster(), stop=5.0)
    with raises_invalid("protocol.gradients_per_s", got=2.0):
        d.simulate(quadratic, ring, d.Gossip(), d.Poisson(2.0), cluster=d.Cluster(), stop=5.0)


# -- convergence -----------------------------------------------------------------------------------

SITES = TableLinks(((0, 0.05, 2.0), (0.3, 0, 1.0), (3.0, 0.5, 0)))


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("kind", "cluster", "condition_number"),
    [
        ("ring", d.Cluster(Exponential(1.0), SITES, speeds=(1.0, 0.125, 0.5)), 10),
        ("star", d.Cluster(STEADY, d.Links(3.0)), 10),
        ("path", d.Cluster(STEADY, d.Links(0.05)), 1000),
        (
            "ring",
            d.Cluster(STEADY, d.Links(0.05, 40.0, nic_bytes_per_s=60.0, jitter="exponential")),
            10,
        ),
        ("ring", d.Cluster(STEADY, d.Links(0.2), d.Faults(loss=0.3)), 10),
        ("grid", d.Cluster(STEADY, d.Links(0.2), d.Faults(crash_every_s=20.0, down_s=3.0)), 10),
        (
            "ring",
            d.Cluster(
                STEADY,
                d.Links(0.2),
                d.Faults(down=((3, 20.0, 60.0),), partitions=((80.0, 110.0, 4),)),
            ),
            10,
        ),
    ],
)
@pytest.mark.filterwarnings("ignore:.*its time_unit is")  # The first run only finds that unit.
def test_dadao_converges_at_the_rate_of_its_own_time_unit(kind, cluster, condition_number):
    quadratic, graph = (
        problem.quadratic(n=12, d=5, condition_number=condition_number),
        topology.named(kind, n=12),
    )
    first = d.simulate(quadratic, graph, d.DADAO(), cluster=cluster, stop=20.0, seeds=2)
    unit_s = max(
        d.DADAO().resolve(quadratic, environment).time_unit * environment.time_unit_s
        for environment in first.environments
    )
    stop_s = 130 * math.sqrt(condition_number) * unit_s
    assert (
        reduction(d.simulate(quadratic, graph, d.DADAO(), cluster=cluster, stop=stop_s, seeds=2))
        < 1e-6
    )


def settled_error(method, protocol, slow_s=None):
    result = d.simulate(
        problem.quadratic(n=16, d=5),
        "ring" if slow_s is None else alternating_ring(16, slow_s),
        method(SGD),
        protocol,
        cluster=d.Cluster(STEADY),
        stop=1500.0,
        seeds=3,
        record=d.Record(count=60),
    )
    return result.metrics["distance_to_optimum"][:, 30:].mean()


@pytest.mark.xslow
def test_a2cid2_keeps_its_gain_when_every_second_link_is_slow():
    errors = {slow_s: settled_error(d.A2CiD2, d.Poisson(), slow_s) for slow_s in (0.05, 2.0, 5.0)}
    instant_gain = settled_error(d.Gossip, d.Poisson()) / settled_error(d.A2CiD2, d.Poisson())
    for slow_s, error in errors.items():
        gain = settled_error(d.Gossip, d.Poisson(), slow_s) / error
        assert 0.6 * instant_gain < gain < 1.2 * instant_gain
    assert errors[2.0] < 3 * errors[0.05]


@pytest.mark.xslow
def test_a_distant_matchmaker_shrinks_the_gain_of_a2cid2_and_is_reported():
    def gain(slow_s):
        plain, accelerated = (
            settled_error(method, d.Rendezvous(), slow_s) for method in (d.Gossip, d.A2CiD2)
        )
        return plain / accelerated

    near = gain(0.05)
    assert near > 2.5
    for slow_s in (2.0, 5.0):
        # Worker 8 is four slow links away from the matchmaker at worker 0.
        with pytest.warns(d.RunWarning, match="Starved workers.*: 8 "):
            assert 1.5 < gain(slow_s) < near


# -- rendezvous ------------------------------------------------------------------------------------


def rendezvous_counts(graph, pairing, cluster=None, **sizes):
    protocol = d.Rendezvous(pairing=pairing)
    environment = environment_of(graph, cluster or d.Cluster(STEADY), protocol, **sizes)
    return exchanges_per_edge(protocol.timeline(environment, d.StopAtTime(600.0), 0), graph)


@pytest.mark.slow
@pytest.mark.parametrize(
    "graph",
    [
        with_edges(nx.cycle_graph(16), bandwidth_bytes_per_s=[20.0, 0.5, *[0.5, 20.0] * 7]),
        with_edges(nx.cycle_graph(16), bandwidth_bytes_per_s=[1.0]),
        with_edges(nx.grid_2d_graph(5, 5), bandwidth_bytes_per_s=[0.5, 20.0]),
        with_edges(nx.complete_graph(12), bandwidth_bytes_per_s=[0.5, 20.0]),
    ],
    ids=["ring", "equal ring", "grid", "complete"],
)
def test_fair_pairing_starves_no_edge_where_the_greedy_one_does(graph):
    # With latencies, the distance to the matchmaker would also make the edges unequal.
    fair = rendezvous_counts(graph, "fair", message_bytes=1)
    greedy = rendezvous_counts(graph, "greedy", message_bytes=1)
    assert greedy.min() < greedy.mean() / 3
    assert fair.min() > fair.mean() / 3
    assert fair.sum() > 0.9 * greedy.sum()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("latencies_s", "cluster"),
    [
        ([20.0] + [0.05] * 15, d.Cluster(STEADY)),
        ([0.2], d.Cluster(STEADY, slow_workers=1, slow_factor=50.0)),
        (
            [1.0],
            d.Cluster(
                STEADY,
                faults=d.Faults(down=((3, 10.0, math.inf),), partitions=((100.0, 400.0, 9),)),
            ),
        ),
    ],
    ids=["slow link", "straggler", "faults"],
)
def test_fair_pairing_does_not_make_everyone_wait_for_one(latencies_s, cluster):
    ring = with_edges(nx.cycle_graph(16), latency_s=latencies_s)
    assert (
        rendezvous_counts(ring, "fair", cluster).sum()
        > 0.85 * rendezvous_counts(ring, "greedy", cluster).sum()
    )


def test_fair_pairing_pairs_two_slow_neighbors():
    path, cluster = topology.named("path", n=4), d.Cluster(STEADY, speeds=(1.0, 0.25, 0.25, 1.0))
    fair, greedy = (rendezvous_counts(path, pairing, cluster) for pairing in ("fair", "greedy"))
    assert greedy[1] < 5
    assert fair.min() > fair.mean() / 4
