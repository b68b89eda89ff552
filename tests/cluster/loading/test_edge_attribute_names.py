"""An edge's attribute is read if its name gives a quantity and a unit, and is never lost."""

import warnings

import networkx as nx
import pytest

import decentral
from decentral import load_cluster
from decentral.cli.main import main
from tests.helpers.errors import mentions, raises_invalid


def ring(**attributes):
    graph = nx.cycle_graph(4)
    for edge in graph.edges.values():
        edge.update(attributes)
    return graph


@pytest.mark.parametrize(
    ("attributes", "latency_s", "bytes_per_s"),
    [
        ({"latency_ms": 8, "bandwidth_mbps": 8}, 0.008, 1e6),
        ({"RTT (ms)": 8, "capacity_Gbps": 8, "latency_ms": 4}, 0.004, 1e9),
        ({"rtt_p50_ms": 8, "rtt_std_ms": 1, "max_bandwidth_mbps": 8}, 0.004, 1e6),
        ({"delay": "8 us", "bw_MBps": 8}, 8e-6, 8e6),
        ({"length_km": 200, "linkSpeedMbps": 8}, 0.001, 1e6),
        ({"length_km": 200, "km": 200, "avg_delay_ms": 3, "mbps": 8}, 0.003, 1e6),
        ({"latency_s": 0.5, "rtt": 3, "rtt_ms": 3, "bandwidth": "8 Mb/s"}, 0.5, 1e6),
    ],
)
def test_a_unit_in_the_name_is_read(attributes, latency_s, bytes_per_s):
    cluster = load_cluster(ring(**attributes, weight=3.0))
    assert cluster.links.line_latency_s == pytest.approx([latency_s] * 8)
    assert cluster.links.line_bytes_per_s == pytest.approx([bytes_per_s] * 8)
    assert not cluster.warnings


@pytest.mark.parametrize(
    ("name", "quantity", "links"),
    [
        ("latency", "latency", {"latency_s": 0.0}),
        ("RTT", "latency", {"latency_s": 0.1}),
        ("bandwidth", "bandwidth", {"bandwidth_bytes_per_s": float("inf")}),
        ("bw_mb_s", "bandwidth", {"line_bytes_per_s": 1e6}),
    ],
)
def test_a_name_without_a_clear_unit_needs_the_cluster_s_own_value(name, quantity, links, tmp_path):
    graph = ring(**{name: 5.0})
    problem = decentral.problem.quadratic(n=4, d=2)
    for cluster in (None, decentral.Cluster(0.1), {"links": {"nic_bytes_per_s": 1e6}}):
        with raises_invalid(f"cluster.graph.{quantity}", repr(name), "unit"):
            decentral.simulate(problem, graph, "gossip", cluster=cluster, stop=1.0)
    assert mentions(load_cluster(graph, links=links).warnings, repr(name), "no effect")
    nx.write_graphml(graph, tmp_path / "mine.graphml")
    with warnings.catch_warnings(action="ignore"):
        assert main(["topology", str(tmp_path / "mine.graphml")]) == 0


def test_the_cluster_s_own_value_and_a_named_attribute_come_first():
    graph = ring(latency_ms=8, rtt_ms=2)
    with raises_invalid("graph", "latency_ms and rtt_ms", "disagree"):
        load_cluster(graph)
    assert set(load_cluster(graph, links={"latency_s": 0.5}).links.line_latency_s) == {0.5}
    named = {"latency": {"attribute": "rtt_ms", "unit": "ms"}}
    assert set(load_cluster(graph, graph=named).links.line_latency_s) == {0.001}
    one_way = {"latency": named["latency"] | {"round_trip": False}}
    assert set(load_cluster(graph, graph=one_way).links.line_latency_s) == {0.002}
    with raises_invalid("cluster.graph.latency.unit", "'rtt_ms'"):
        load_cluster(graph, graph={"latency": {"attribute": "rtt_ms", "unit": "s"}})


def test_an_edge_without_a_measured_latency_keeps_its_length():
    graph = ring(km=2000)
    graph.edges[0, 1]["latency_ms"] = 30
    cluster = load_cluster(graph)
    assert sorted(set(cluster.links.line_latency_s)) == pytest.approx([0.01, 0.03])
    assert not cluster.warnings


@pytest.mark.parametrize("attributes", [{"latency_ms": 9, "delay_ms": 5}, {"capacity_mbps": 0}])
def test_a_graph_that_a_run_refuses_can_be_shown(attributes, tmp_path):
    nx.write_graphml(ring(**attributes), tmp_path / "mine.graphml")
    with warnings.catch_warnings(action="ignore"):
        assert main(["topology", str(tmp_path / "mine.graphml")]) == 0
