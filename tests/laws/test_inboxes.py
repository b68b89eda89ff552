"""An inbox holds the same messages in both executors, however the workers are numbered."""

import dataclasses

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest

import decentral

pytestmark = pytest.mark.slow
N = 12
METHODS = ("dgd", "rfast")
ONCE = decentral.Record(count=1)


@decentral.pytree
class ReadsEverything(decentral.algorithm.WithInbox):
    """A method that reads the ages, the ports without neighbors, and messages that it replaces."""

    def step(self, x, gradient, inbox):
        equal = jnp.ones_like(inbox.weights) / (1 + len(inbox.weights))
        clipped = dataclasses.replace(inbox, messages=jnp.clip(inbox.messages, -1, 1))
        points = [inbox.mix(weights=equal * 0.8**inbox.ages), inbox.messages.max(0), clipped.mix()]
        return sum(points) / 3 - 0.05 * gradient

    def metrics(self, state):
        return {"oldest": state.ages.max()}


def graph_with_hubs(draw):
    graph = nx.barabasi_albert_graph(N, 1, seed=draw.stream("graph"))
    graph.add_edges_from((0, worker) for worker in range(1, N - 2))
    return graph


@pytest.mark.parametrize("in_rounds", [False, True])
@pytest.mark.parametrize("is_built_in", [True, False])
@pytest.mark.law(METHODS)
def test_both_executors_keep_the_same_messages(draw, is_built_in, in_rounds, monkeypatch):
    monkeypatch.setattr("decentral.executor.sequential.inboxes.LARGE_INBOX_PARAMETERS", 0)
    rng = np.random.default_rng(draw.seed)
    problem = decentral.problem.Quadratic.of(rng.uniform(0.3, 1, (N, 3)), rng.normal(size=(N, 3)))
    protocols = [None, decentral.Mailbox(2.0), decentral.Mailbox(0.5, peer="all", reply=True)]
    if in_rounds:
        protocols = [decentral.Rounds(), decentral.Rounds(overlap=True)]
    algorithm = {"kind": draw.method, "optimizer": 0.05} if is_built_in else ReadsEverything()
    arguments = problem, graph_with_hubs(draw), algorithm, draw.choice("protocol", protocols)
    outages = ((0, 8.0, 14.0), (draw.choice("absent", range(1, N)), 20.0, 27.0))
    cluster = decentral.Cluster(
        {"kind": "exponential", "mean_s": 1.0},
        {"latency_s": 1.5, "jitter": "exponential"},
        faults={"loss": 0.2, "down": outages, "on_return": "reset"},
    )
    options = {"cluster": cluster, "stop": 60.0, "seeds": 3, "initial": rng.normal(size=(N, 3))}
    batched, sequential = (
        decentral.simulate(*arguments, **options, record=ONCE, executor=executor)
        for executor in ("batched", "sequential")
    )
    assert batched.trace.counts["reset"]

    def observed(result):
        final = result.final
        return final.own, final.messages, final.ages, sum(final.clock), dict(result.metrics)

    jax.tree.map(
        lambda ours, expected: np.testing.assert_allclose(ours, expected, rtol=0, atol=1e-10),
        observed(sequential),
        observed(batched),
    )


def with_running_mean(values, momentum=0.9):
    """Return a problem whose running mean follows one constant value per worker."""

    def loss(params, state, batch, key):
        mean = momentum * state["mean"] + (1 - momentum) * batch["x"].mean()
        return (params**2).sum(), {"mean": mean}

    return decentral.Problem.from_loss(
        loss,
        np.ones(2),
        {"x": np.repeat(values[:, None, None], 4, axis=1)},
        state={"mean": np.zeros(())},
        evaluate=lambda params, state, batch: (params**2).sum(),
        batch_size=2,
    )


def running_means(result):
    return np.array([result.model_state(worker=worker)["mean"] for worker in range(N)])


@pytest.mark.law(METHODS)
def test_running_statistics_do_not_depend_on_the_numbers_of_the_workers(draw):
    rng = np.random.default_rng(draw.seed)
    graph = graph_with_hubs(draw)
    # Equal latencies make messages arrive together, and then in the order of their senders.
    latencies_s = {edge: rng.choice([0.01, 0.3, 1.7]) for edge in graph.edges}
    nx.set_edge_attributes(graph, latencies_s, "latency_s")
    values = rng.normal(size=N)
    order = rng.permutation(N)
    renumbered = nx.relabel_nodes(graph, {int(old): new for new, old in enumerate(order)})
    method = {"kind": draw.method, "optimizer": 0.05}

    def means(graph, values, stop, **options):
        problem = with_running_mean(values)
        result = decentral.simulate(problem, graph, method, stop=stop, record=ONCE, **options)
        return running_means(result)

    expected = means(graph, values, 20.5)[order]
    for executor in ("batched", "sequential"):
        ours = means(renumbered, values[order], 20.5, executor=executor)
        np.testing.assert_allclose(ours, expected, rtol=0, atol=1e-10)
    assert means(graph, values, 500.5).mean() == pytest.approx(values.mean(), abs=1e-8)


def test_statistics_survive_faults_in_both_executors_and_other_broadcasts_warn():
    graph = nx.star_graph(N - 1)
    problem = with_running_mean(np.arange(float(N)))
    cluster = decentral.Cluster(
        {"kind": "exponential", "mean_s": 1.0},
        {"latency_s": 1.5, "jitter": "exponential"},
        faults={"loss": 0.2, "down": ((0, 8.0, 14.0),), "on_return": "reset"},
    )
    options = {"cluster": cluster, "stop": 30.0, "record": ONCE}
    for protocol in (None, decentral.Rounds()):
        batched, sequential = (
            decentral.simulate(problem, graph, decentral.DGD(0.05), protocol, **options, executor=e)
            for e in ("batched", "sequential")
        )
        np.testing.assert_allclose(running_means(sequential), running_means(batched), atol=1e-10)
    for method in (decentral.Gossip(0.05), decentral.SGP(0.05)):
        result = decentral.simulate(problem, graph, method, decentral.Mailbox(peer="all"), stop=5.0)
        assert any("arrives last" in warning for warning in result.warnings)


@pytest.mark.parametrize(
    ("protocol", "speeds"), [(decentral.Mailbox(0.1, peer="all"), [1.0]), (None, [1, 1, 1, 0.05])]
)
def test_statistics_do_not_wait_for_rare_messages_and_reach_the_mean(protocol, speeds):
    values = 100 + np.arange(float(N))
    arguments = with_running_mean(values), "complete", decentral.DGD(0.05), protocol
    options = {"cluster": {"speeds": speeds}, "record": ONCE}
    early, late = (decentral.simulate(*arguments, **options, stop=s) for s in (60.5, 4000.5))
    assert running_means(early).mean() > 100
    # Every forward pass counts once, so the data of slow workers count less.
    expected = np.average(values, weights=np.resize(speeds, N))
    tolerance = 1e-6 if len(speeds) == 1 else 0.01
    assert running_means(late).mean() == pytest.approx(expected, abs=tolerance)


@pytest.mark.parametrize(
    ("protocol", "cluster", "least_pace"),
    [
        (decentral.Mailbox(0.1, peer="all"), {}, 0.9),
        (None, {"speeds": [0.05] + [1] * (N - 1)}, 0.8),
        (None, {"links": {"latency_s": 20.0}}, 0.5),
    ],
)
def test_statistics_keep_their_pace_for_any_momentum(protocol, cluster, least_pace):
    problem = with_running_mean(np.ones(N), momentum=0.999)
    arguments = problem, "ring", decentral.DGD(0.05), protocol
    result = decentral.simulate(*arguments, cluster=cluster, stop=600.5, record=ONCE)
    passes = np.log1p(-np.median(running_means(result))) / np.log(0.999)
    assert passes > least_pace * 600


def test_a_fast_worker_does_not_dominate_the_statistics():
    problem = with_running_mean(np.eye(N)[0], momentum=0.99)
    cluster = {"speeds": [10] + [1] * (N - 1)}
    result = decentral.simulate(
        problem, "ring", decentral.DGD(0.05), cluster=cluster, stop=600.5, record=ONCE
    )
    # By its share of the gradients, the fast worker would have over five times its weight.
    assert running_means(result).mean() < 2 / N
