"""The load per link: closed forms for each kind of protocol, and its section of the report."""

import base64
import re

import matplotlib
import numpy as np
import pytest

import decentral
from decentral import Cluster, Links, problem, topology
from decentral.analysis.link_load import link_load
from decentral.plotting.link_load import link_load_figure
from decentral.plotting.report.document import report
from decentral.simulation.api import prepare

SGD = {"kind": "sgd", "learning_rate": 0.01}
MODEL_BYTES = 80


def load_of(graph, method, protocol, links=None, stop=100.0):
    """Return the load of a run with a model of twenty 32-bit parameters and gradients of one
    second, and its trace.
    """
    cluster = None if links is None else Cluster(links=links)
    run = prepare(
        problem.quadratic(n=graph.n, d=20), graph, method, protocol, cluster=cluster, stop=stop
    )
    return link_load(run.trace, protocol, run.environments[0]), run.trace


def rates(load):
    return dict(
        zip(
            zip(load.source.tolist(), load.target.tolist(), strict=True),
            load.bytes_per_s.tolist(),
            strict=True,
        )
    )


@pytest.mark.slow
def test_an_exchange_loads_both_directions_of_its_edge():
    load, trace = load_of(topology.named("ring", n=6), decentral.Gossip(SGD), decentral.Poisson())
    realized, found = trace.realized_topology(), rates(load)
    assert len(found) == 12
    for (i, j), rate in zip(realized.edges.tolist(), realized.edge_rates, strict=True):
        assert found[i, j] == found[j, i] == pytest.approx(rate * MODEL_BYTES)
    assert np.isnan(load.utilization).all()
    assert np.isnan(load.nic_utilization).all()


@pytest.mark.slow
def test_mixing_rounds_use_their_links_while_they_do_not_compute():
    # A round takes one second to compute and one to transmit.
    links = Links(bandwidth_bytes_per_s=MODEL_BYTES)
    load, _ = load_of(topology.named("path", n=2), decentral.DPSGD(SGD), decentral.Rounds(), links)
    assert load.bytes_per_s == pytest.approx(np.full(2, MODEL_BYTES / 2))
    assert load.utilization == pytest.approx(np.full(2, 0.5))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
def test_a_saturated_link_carries_its_capacity():
    links = Links(bandwidth_bytes_per_s=MODEL_BYTES / 4)
    load, _ = load_of(
        topology.named("path", n=2), decentral.Gossip(SGD), decentral.Mailbox(), links, 400.0
    )
    assert (load.utilization <= 1).all()
    assert load.utilization == pytest.approx([1, 1], abs=0.02)


@pytest.mark.slow
def test_the_nic_of_a_server_carries_the_traffic_of_all_workers():
    links = Links(nic_bytes_per_s=800 * MODEL_BYTES)
    load, _ = load_of(topology.named("ring", n=4), decentral.SGD(SGD), decentral.Server(), links)
    assert set(rates(load)) == {ends for worker in range(4) for ends in ((worker, 4), (4, worker))}
    assert load.bytes_per_s == pytest.approx(np.full(8, MODEL_BYTES), rel=0.03)
    assert load.nic_utilization[4] == pytest.approx(4 / 800, rel=0.03)
    assert np.isnan(load.utilization).all()


@pytest.mark.slow
def test_regional_servers_have_links_of_their_own():
    protocol = decentral.Federated(local_steps=1, regions=2, region_steps=4)
    load, _ = load_of(
        topology.named("ring", n=4), decentral.HALoS(SGD), protocol, Links(latency_s=1e-3), 200.0
    )
    message_bytes = rates(load)[0, 5]  # HALoS sends a few bytes besides the model.
    assert MODEL_BYTES <= message_bytes < 1.1 * MODEL_BYTES
    # Two workers send one message per second each, and every fourth of them is passed on.
    uplinks = {(0, 5): 1, (1, 5): 1, (2, 6): 1, (3, 6): 1, (5, 4): 0.5, (6, 4): 0.5}
    expected = {
        ends: share * message_bytes
        for (i, j), share in uplinks.items()
        for ends in ((i, j), (j, i))
    }
    assert rates(load) == pytest.approx(expected, rel=0.03)
    assert load.omitted_messages == 0


@pytest.mark.slow
def test_a_spanning_tree_loads_only_its_own_edges():
    protocol = decentral.SpanningTree(root=0)
    load, trace = load_of(
        topology.named("path", n=3), decentral.SGD(SGD), protocol, Links(latency_s=0.01)
    )
    assert set(rates(load)) == {(0, 1), (1, 0), (1, 2), (2, 1)}
    assert load.bytes_per_s.sum() == pytest.approx(trace.counts["hop"] * MODEL_BYTES / 100)


@pytest.mark.slow
def test_the_links_of_a_pipeline_carry_activations_of_their_own_size():
    task = problem.mlp(n=3, data="clusters", hidden=(8,), blocks=1, reversible=True, batch_size=4)
    protocol = decentral.Pipeline()
    run = prepare(
        task, topology.named("path", n=3), decentral.PETRA(optimizer=SGD), protocol, stop=200.0
    )
    found, sizes = (
        rates(link_load(run.trace, protocol, run.environments[0])),
        run.environments[0].costs.activation_bytes,
    )
    batches_per_s = run.trace.gradients_of_workers.sum() / 200
    for stage, (forward_bytes, backward_bytes) in enumerate(sizes):
        assert found[stage, stage + 1] == pytest.approx(forward_bytes * batches_per_s, rel=0.05)
        assert found[stage + 1, stage] == pytest.approx(backward_bytes * batches_per_s, rel=0.05)


@pytest.mark.slow
def test_the_messages_of_collectives_are_reported_as_omitted():
    load, _ = load_of(topology.named("ring", n=4), decentral.SGD(SGD), decentral.AllReduce())
    assert len(load.source) == 0
    assert load.omitted_messages == 100 * 2 * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "n", "cells"), [("ring", 8, None), ("complete", 40, 40), ("ring", 1000, 200)]
)
def test_large_and_dense_graphs_are_drawn_as_matrices(kind, n, cells):
    load, trace = load_of(
        topology.named(kind, n=n), decentral.Gossip(SGD), decentral.Poisson(), stop=5.0
    )
    panel, color_bar = link_load_figure(load, trace.names).axes
    assert color_bar.get_ylim()[1] == load.bytes_per_s.max()
    if cells is None:
        is_used = load.bytes_per_s > 0
        expected = matplotlib.colormaps["viridis"](load.bytes_per_s / load.bytes_per_s.max())
        np.testing.assert_allclose(panel.collections[0].get_colors()[is_used], expected[is_used])
    else:
        image = panel.images[0].get_array()
        assert image.shape == (cells, cells, 4)
        busiest, block = load.bytes_per_s.argmax(), n // cells
        color = image[load.source[busiest] // block, load.target[busiest] // block]
        assert tuple(color) == matplotlib.colormaps["viridis"](1.0)


@pytest.mark.xslow
def test_the_report_draws_links_and_notes_missing_data(tmp_path):
    tables = {
        "name": "links",
        "topology": {"kind": "path", "n": 2},
        "problem": {"kind": "quadratic", "d": 10, "dtype": "float64"},
        "stop": {"kind": "time", "time_s": 20.0},
        "record": {"count": 2},
        "cluster": {"links": {"bandwidth_bytes_per_s": MODEL_BYTES}},
        "algorithm": [
            {"kind": "dpsgd", "optimizer": SGD, "protocol": {"kind": "rounds"}},
            {"kind": "sgd", "optimizer": SGD, "protocol": {"kind": "all_reduce"}},
        ],
    }
    page = report(decentral.run(tables, out=tmp_path / "run").folder).read_text()
    assert "carried 40.0 B/s. The highest utilization of a link is 50%" in page
    assert re.search(r"<h3>sgd</h3><p>The load of \d+ messages is not available per link", page)
    (image,) = re.findall('<img src="data:image/png;base64,([^"]+)"', page)
    assert base64.b64decode(image).startswith(b"\x89PNG")

    tables["record"]["trace"] = False
    page = report(decentral.run(tables, out=tmp_path / "no_trace").folder).read_text()
    assert "The load per link is not available" in page
