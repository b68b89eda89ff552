"""A graph file is read exactly or rejected, and ``decentral topology`` shows what was read."""

import json

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import load_cluster
from decentral.cli.main import main
from decentral.plotting.network import drawn_graph, network_figure
from tests.helpers.errors import raises_invalid, warns_with
from tests.helpers.networks import joined

RATE = "bandwidth_bytes_per_s"


def graphml(body):
    return f'<graphml xmlns="http://graphml.graphdrawing.org/xmlns">{body}</graphml>'


def pair(source, target, inside=""):
    nodes = f'<node id="{source}"/><node id="{target}">{inside}</node>'
    return f'<graph>{nodes}<edge source="{source}" target="{target}"/></graph>'


def json_path(*nodes):
    ids = [node["id"] for node in nodes]
    links = [{"source": source, "target": target} for source, target in nx.utils.pairwise(ids)]
    return json.dumps({"nodes": nodes, "links": links})


def write_with_igraph(graph, path):
    igraph = pytest.importorskip("igraph")
    copy = igraph.Graph(list(graph.edges))
    for key in ("latency_s", RATE):
        copy.es[key] = list(nx.get_edge_attributes(graph, key).values())
    copy.write(str(path), format=path.suffix[1:])


def write_with_networkx(graph, path):
    getattr(nx, f"write_{path.suffix[1:]}")(graph, path)


@pytest.mark.parametrize("suffix", ["gml", "graphml"])
@pytest.mark.parametrize(
    "write", [write_with_networkx, pytest.param(write_with_igraph, marks=pytest.mark.slow)]
)
def test_numbers_are_read_to_their_printed_precision(write, suffix, tmp_path):
    random = np.random.default_rng(0)
    # Round numbers such as 5e-05 are printed without a decimal point.
    values = np.append(10 ** random.uniform(-9, 12, 100), 5 * 10.0 ** np.arange(-9, 12)).tolist()
    graph = nx.Graph()
    for site, value in enumerate(values):
        graph.add_edge(site, site + 1, latency_s=value, **{RATE: values[-1 - site]})
    write(graph, tmp_path / f"path.{suffix}")
    links = load_cluster(tmp_path / f"path.{suffix}").links
    is_forward = np.diff(links.lines).ravel() > 0
    np.testing.assert_allclose(np.array(links.line_latency_s)[is_forward], values, rtol=1e-14)
    np.testing.assert_allclose(links.routing.bytes_per_s[is_forward], values[::-1], rtol=1e-14)


def test_gml_keeps_its_strings_and_skips_missing_values(tmp_path):
    (tmp_path / "pair.gml").write_text("""# graph [ 1e5
        graph [ node [ id 0 label "1e5 graph [" speed 5e-1 ] node [ id 1 label "b" speed NaN ]
        edge [ source 0 target 1 latency_s 5E-05 bandwidth_bytes_per_s Inf ] ]""")
    cluster = load_cluster(tmp_path / "pair.gml")
    assert cluster.links.sites == ("1e5 graph [", "b")
    assert (cluster.speeds, cluster.links.line_latency_s) == ((0.5, 1), (5e-5, 5e-5))


DAMAGED = {
    "labels.json": (
        json_path(*({"id": k, "label": name} for k, name in enumerate(["x", "x", "x (0)"]))),
        "x (0)",
    ),
    "ids.json": (json_path({"id": 1}, {"id": "b"}, {"id": "1"}), "ID '1'"),
    "floats.json": (json_path({"id": 1}, {"id": "b"}, {"id": 1.0}), "equal IDs"),
    "surrogate.json": (json_path({"id": "a", "note": "\ud800"}, {"id": "b"}), "ud800"),
    "nested.graphml": (graphml(pair("a", "b", inside=pair("c", "d"))), "nested"),
    "two.graphml": (graphml(pair("a", "b") + pair("c", "d")), "several graphs"),
    "nested.gml": ("graph [ node [ id 0 graph [ node [ id 1 ] ] ] ]", "nested"),
    "dtd.graphml": (
        '<!DOCTYPE g SYSTEM "a>b" [<!ATTLIST node a CDATA "b">]>' + graphml(pair("a", "b")),
        "DTD",
    ),
    "case.csv": ("source,target\nnodeA,nodea", "differ only in case"),
    "hash.csv": ("source,target\na,b\n#1,b", "Line 3"),
}


@pytest.mark.parametrize("name", DAMAGED)
def test_a_file_that_would_lose_nodes_or_memory_is_rejected(name, tmp_path):
    text, phrase = DAMAGED[name]
    (tmp_path / name).write_text(text)
    with raises_invalid("graph", phrase):
        load_cluster(tmp_path / name)


def test_repeated_rows_are_measurements_of_one_edge(tmp_path):
    rows = [f"{pair},{rate}" for pair in ('"#a",b', 'b,"#a"') for rate in (0.5e9, 1e9, 1.1e9)]
    (tmp_path / "iperf.csv").write_text("\n".join([f"src,dst,{RATE}", "# a,b,7", *rows]))
    with warns_with(UserWarning, "#a - b", "median"):
        assert load_cluster(tmp_path / "iperf.csv").links.line_bytes_per_s == (1e9, 1e9)


def test_values_may_carry_their_units():
    graph = nx.Graph()
    graph.add_edge("a", "b", rtt="20 ms", **{RATE: "8 Mbps"})
    graph.add_edge("b", "c", rtt="500µs", **{RATE: "2 GB/s"})
    graph.add_edge("c", "d", rtt=4, **{RATE: "1 Gbit"})
    latency = {"attribute": "rtt", "unit": "s", "round_trip": True}
    lines = load_cluster(graph, graph={"latency": latency}).links.routing
    assert sorted(set(lines.latency_s)) == pytest.approx([250e-6, 0.01, 2])
    assert sorted(set(lines.bytes_per_s)) == [1e6, 1.25e8, 2e9]


def test_arrows_become_cables_with_the_key_that_the_error_names():
    drawing = nx.DiGraph()
    nx.add_path(drawing, "abcb", latency_s=0.01, **{RATE: 1e6})
    with raises_invalid("graph", "cluster.graph.directed=false"):
        load_cluster(drawing)
    topology, cluster = joined(drawing, {"graph": {"directed": False}})
    assert topology.edges.tolist() == [[0, 1], [1, 2]]
    assert cluster.links.line_bytes_per_s == (1e6,) * 4
    assert not cluster.warnings


def test_the_command_shows_what_was_read(tmp_path, capsys):
    graph = nx.MultiGraph()
    graph.add_node("a", color="red", speed=2.0)
    graph.add_edge("a", "b", latency_s=0.001, **{RATE: 1e6})
    graph.add_edge("a", "b", latency_s=0.002, cost=3, **{RATE: 1e9})
    graph.add_edge("b", "c", **{RATE: 1e8})
    nx.write_graphml(graph, tmp_path / "mine.graphml")
    command = ["topology", str(tmp_path / "mine.graphml"), "--json"]
    assert main([*command, "--set", "links.latency_s=0.5"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert summary["latency_s"] == {"smallest": 0.001, "median": 0.002, "largest": 0.5}
    assert summary[RATE] == {"smallest": 1e6, "median": 1e8, "largest": 1e9}
    assert (summary["edges_with_default_latency"], summary["merged_edges"]) == (1, 1)
    assert summary["unused_edge_attributes"] == ["cost"]
    assert summary["unused_node_attributes"] == ["color"]
    assert main(command) == 0
    assert json.loads(capsys.readouterr().out)["edges_without_latency"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("n", [7, 500])
def test_the_map_stays_if_a_node_has_no_coordinates(n):
    longitudes = np.random.default_rng(0).permutation(n - 1) / 10
    graph = nx.path_graph(n)
    for site, longitude in enumerate(longitudes):
        graph.add_node(site, Longitude=longitude, Latitude=45.0)
    drawn = drawn_graph(graph, {"links": {"latency_s": 0.005}})
    from_west = np.argsort([drawn.nodes[site]["pos"][0] for site in range(n - 1)])
    assert from_west.tolist() == longitudes.argsort().tolist()


@pytest.mark.slow
def test_wider_edges_have_more_bandwidth_and_large_graphs_have_no_labels():
    graph = nx.Graph((site, site + 1, {RATE: 10.0 ** (6 + site % 3)}) for site in range(600))
    (axes,) = network_figure(graph).axes
    (edges, _) = axes.collections
    assert len(set(edges.get_linewidths())) == 3
    assert edges.get_linewidths()[0] == min(edges.get_linewidths())
    assert not axes.texts


@pytest.mark.slow
def test_dollar_signs_and_control_characters_in_names_can_be_drawn(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    name = "a$b{$.json"
    (tmp_path / name).write_text(json_path({"id": "a\x01$^{$"}, {"id": "b"}))
    device = ["--model", "125m", "--set", "cluster.hardware.device=H100-SXM5"]
    device += ["cluster.links.line_bytes_per_s=1e9", "--algorithms", "all_reduce"]
    assert main(["cost", name, "--plot", "bars.png", *device]) == 0
    assert main(["topology", name, "--plot", "network.svg"]) == 0
    assert "\x01" not in (tmp_path / "network.svg").read_text()


def test_repeated_rows_with_units_get_their_median(tmp_path):
    path = tmp_path / "pings.csv"
    path.write_text("source,target,latency_s\na,b,90 ms\na,b,10 ms\na,b,11 ms\n")
    with pytest.warns(decentral.RunWarning, match="median"):
        cluster = decentral.load_cluster(path)
    assert cluster.links.line_latency_s == pytest.approx((0.011, 0.011))


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("a.csv", "source,target,latency_s\na,b,1 s\na,b,10 ms\n", "different units"),
        ("a.csv", "source,target,latency_s,latency_s\na,b,1,2\n", "Several columns"),
        (
            "a.graphml",
            '<graphml xmlns="http://graphml.graphdrawing.org/xmlns">'
            '<key id="d" attr.name="latency_s" attr.type="double"><default>0.5</default></key>'
            '<graph><node id="a"/><node id="b"/><edge source="a" target="b"/></graph></graphml>',
            'for="edge"',
        ),
    ],
)
def test_values_that_would_be_lost_are_rejected(name, text, reason, tmp_path):
    (tmp_path / name).write_text(text)
    with pytest.raises(decentral.InvalidInput, match=reason):
        decentral.load_cluster(tmp_path / name)
