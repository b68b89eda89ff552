"""A user's rates, numbered nodes and scores mean what they say, in every form and method."""

from dataclasses import replace

import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest

import decentral
from tests.helpers.laws import (
    GOSSIP,
    N_WORKERS,
    ON_CLUSTERS,
    PIPELINES,
    ROUNDS,
    WITH_OPTIMIZER,
    assert_same_metrics,
    assert_same_models,
    draw_run,
)

pytestmark = pytest.mark.slow


def saved(graph: nx.Graph, folder) -> str:
    nx.write_graphml(graph, folder / "mine.graphml")
    return str(folder / "mine.graphml")


@pytest.mark.law(GOSSIP, count=2)
def test_each_edge_exchanges_at_its_written_rate(draw, tmp_path):
    run = draw_run(draw).without("faults").without("links")
    run = replace(run, protocol=None, executor="batched", stop=300.0)
    graph = run.graph
    rates = np.array([draw.uniform(f"rate {edge}", 2, 8) for edge in sorted(graph.edges)])
    nx.set_edge_attributes(graph, dict(zip(sorted(graph.edges), rates, strict=True)), "rate")

    def assert_rates(result, expected):
        realized = result.trace.realized_topology(unit_s=result.info["time_unit_s"]).edge_rates
        # An edge has about 400 exchanges or more, so this is over four standard deviations.
        np.testing.assert_allclose(realized, expected, rtol=0.25)

    for form in (graph, saved(graph, tmp_path), graph.to_directed()):
        assert_rates(run.simulate(graph=form), rates)
    assert_rates(run.simulate(graph=decentral.topology.named("ring", n=4, rate=6.0)), 3.0)
    doubled = replace(run, protocol={"exchanges_per_time_unit": 4 * rates.sum() / N_WORKERS})
    assert_rates(doubled.simulate(graph=graph), 2 * rates)


@pytest.mark.law(ON_CLUSTERS, count=2)
def test_any_protocol_but_poisson_says_that_it_ignores_written_rates(draw):
    run = draw_run(draw)
    graph = run.graph
    nx.set_edge_attributes(graph, {edge: 0.1 * sum(edge) for edge in graph.edges}, "rate")
    _, result = run.accepted(graph=graph)
    is_told = any("does not follow the rates" in text for text in result.warnings)
    assert is_told != isinstance(result.protocol, decentral.Poisson)


@pytest.mark.law(GOSSIP | ROUNDS, count=1, kept=[("dadao", 0)])
def test_saving_a_graph_without_written_rates_changes_nothing(draw, tmp_path):
    run = replace(draw_run(draw), is_directed=False)
    rule = draw.choice("rule", ["uniform", "degree"])
    topology = decentral.Topology.from_graph(run.graph, rates=rule)
    run, result = run.accepted(graph=topology)
    other = run.simulate(graph=saved(topology.to_networkx(), tmp_path))
    assert_same_models(result, other)
    assert other.warnings == result.warnings


@pytest.mark.law(ON_CLUSTERS, count=2)
def test_numbered_nodes_are_ordered_by_their_values(draw, tmp_path):
    run, result = draw_run(draw).accepted()
    convert = draw.choice("type", [int, str])
    names = list(
        map(convert, draw.choice("numbers", [(0, 1, 2, 3), (1, 2, 3, 4), (-1, 2, 10, 11)]))
    )
    graph = type(run.graph)()
    for worker in (3, 1, 0, 2):
        graph.add_node(names[worker], speed=run.cluster["speeds"][worker])
    graph.add_edges_from((names[i], names[j]) for i, j in run.edges)
    for form in (graph, saved(graph, tmp_path)):
        other = run.without("speeds").simulate(graph=form)
        assert_same_models(result, other)
        assert_same_metrics(result, other, "gradients", "bytes")


@pytest.mark.law(WITH_OPTIMIZER - PIPELINES, count=1)
def test_a_score_is_that_of_the_whole_held_out_set_or_the_run_warns(draw):
    def loss(params, batch):
        return ((params - batch) ** 2).mean()

    def evaluate(params, batch):
        return {"loss": loss(params, batch), "rmse": jnp.sqrt(loss(params, batch))}

    generator = np.random.default_rng(draw.seed)
    training, validation = generator.exponential(size=(2, 101, 1)) * np.ones(4)
    options = {"n": N_WORKERS, "validation": validation, "evaluate": evaluate}
    options["batch_size"] = draw.choice("batch", [1, 3, 8])
    whole = decentral.Problem.from_loss(loss, np.zeros(4), training, **options)
    run, result = draw_run(draw).without("faults").accepted(problem=whole, record={"count": 1})
    expected = evaluate(result.model(), validation)["rmse"]
    assert result.metrics["validation_rmse"][0, -1] == pytest.approx(expected)
    if "global_model" not in result.info:
        scores = [evaluate(result.model(worker), validation)["rmse"] for worker in range(N_WORKERS)]
        assert result.metrics["validation_rmse_workers"][0, -1] == pytest.approx(np.mean(scores))
    assert not any("rmse" in text for text in result.warnings)

    size = draw.choice("evaluated batch", [1, 7, 64])
    cut = decentral.Problem.from_loss(loss, np.zeros(4), training, eval_batch_size=size, **options)
    warnings = run.simulate(cut, record={"count": 1}).warnings
    assert any("validation_rmse" in text for text in warnings)
