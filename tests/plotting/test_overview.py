"""The overview of a run shows timelines where they tell the methods apart."""

import networkx as nx
import numpy as np
import pytest
from matplotlib.text import Text

import decentral
from decentral.plotting.overview import overview_figure

pytestmark = pytest.mark.slow

CLUSTER = decentral.Cluster(links={"latency_s": 0.2}, slow_workers=1, slow_factor=2.0)
GOSSIP = decentral.Gossip(0.05)
ALL_REDUCE = decentral.SGD(0.05)


def overview(first, second, n=8, cluster=CLUSTER, stop=30.0, graph="ring", **options):
    """Return the timelines of a comparison's overview, and the titles of the other panels."""
    problem = decentral.problem.quadratic(n=n, d=2, noise=0.1)
    methods = {"First": first, "Second": second}
    runs = decentral.compare(problem, graph, methods, cluster=cluster, stop=stop, **options)
    figure = overview_figure(runs, "")
    figure.draw_without_rendering()
    assert "\n" not in figure.get_supxlabel()
    timelines = [axes for axes in figure.axes if "worker" in axes.get_ylabel()]
    for axes in timelines:
        assert axes.get_tightbbox().x1 <= figure.bbox.x1
    return timelines, {axes.get_title("left") for axes in figure.axes if axes not in timelines}


def names(timelines):
    return [axes.get_title("left").split()[0] for axes in timelines]


@pytest.mark.parametrize(
    ("asynchronous", "synchronous"),
    [
        (GOSSIP, ALL_REDUCE),
        (decentral.DGD(0.05), decentral.ACCO(0.05)),
        ((decentral.SGD(0.01), decentral.Server()), decentral.LocalSGD(0.05, local_steps=2)),
    ],
    ids=["gossip", "overlap", "server"],
)
def test_timelines_replace_the_consensus_distance(asynchronous, synchronous):
    (upper, lower), titles = overview(synchronous, asynchronous, seeds=2)
    assert names([upper, lower]) == ["Second", "First"]
    assert titles >= {"Network", "Suboptimality", "Suboptimality against bytes sent"}
    assert "Consensus distance" not in titles
    assert upper.get_xlim() == lower.get_xlim()
    rows = [[label.get_text() for label in axes.get_yticklabels()] for axes in (upper, lower)]
    assert rows[0] == rows[1]


@pytest.mark.parametrize(
    ("other", "expected"),
    [(decentral.A2CiD2(0.05), []), (decentral.DPSGD(0.05), ["First", "Second"])],
    ids=["asynchronous", "synchronous"],
)
def test_gossip_methods_alone_keep_the_consensus_distance(other, expected):
    timelines, titles = overview(GOSSIP, other)
    assert names(timelines) == expected
    assert "Consensus distance" in titles


def test_runs_in_ideal_time_keep_the_consensus_distance():
    timelines, titles = overview(GOSSIP, ALL_REDUCE, cluster=None)
    assert names(timelines) == ["First", "Second"]
    assert "Consensus distance" in titles


def test_the_legend_does_not_call_a_crashed_worker_idle():
    cluster = decentral.Cluster(links={"latency_s": 0.2}, faults={"down": [[0, 2.0, 8.0]]})
    (upper, _), _ = overview(GOSSIP, ALL_REDUCE, cluster=cluster)
    assert "down" in {text.get_text() for text in upper.figure.findobj(Text)}


def test_a_damaged_trace_leaves_the_curves(tmp_path):
    overview(GOSSIP, ALL_REDUCE, out=tmp_path / "run")
    next((tmp_path / "run").glob("trace_*.npz")).write_text("damaged")
    figure = overview_figure(decentral.load(tmp_path / "run"), "")
    titles = {axes.get_title("left") for axes in figure.axes}
    assert titles >= {"Suboptimality", "Consensus distance"}


def test_runs_without_a_trace_keep_the_consensus_distance():
    timelines, titles = overview(GOSSIP, ALL_REDUCE, record=decentral.Record(trace=False))
    assert not timelines
    assert "Consensus distance" in titles


@pytest.mark.parametrize(
    "stop", [300.0, decentral.StopAtGradients(1200)], ids=["time", "gradients"]
)
def test_the_timeline_of_long_rounds_shows_the_first_average(stop):
    (_, lower), _ = overview(GOSSIP, decentral.LocalSGD(0.05, local_steps=100), stop=stop)
    from_s, until_s = lower.get_xlim()
    assert from_s < 200 < until_s < from_s + 30
    _, communication = lower.containers
    np.testing.assert_allclose([bar.get_x() for bar in communication], [200] * 6)


@pytest.mark.parametrize("n", [1, 2000])
def test_any_number_of_workers_gets_an_overview(n):
    timelines, titles = overview(GOSSIP, ALL_REDUCE, n, decentral.Cluster(), stop=3.0)
    assert [len(axes.get_yticks()) for axes in timelines] == [min(n, 6)] * 2
    assert "Suboptimality" in titles


def test_long_names_leave_room_for_the_timelines():
    graph = nx.cycle_graph([f"gpu-node-{index}.us-east-1.compute.internal" for index in range(8)])
    (upper, _), _ = overview(GOSSIP, ALL_REDUCE, graph=graph)
    assert upper.get_position().width > 0.3
