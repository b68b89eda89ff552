"""A user's graph as the description of a cluster: its attributes, names, files and mistakes."""

import dataclasses
import json
import shutil

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import Cluster, Faults, Links, Topology, cost, live, load_cluster
from decentral.cli.main import main
from decentral.cluster import LinkTable, TableLinks
from tests.helpers.errors import raises_invalid, warns_with
from tests.helpers.networks import joined, latencies_s, random_network, shuffled, written

ZOO = """graph [
  node [ id 0 label "A" Longitude 0.0 Latitude 0.0 ]
  node [ id 1 label "None" Longitude 90.0 Latitude 0.0 ]
  node [ id 2 label "None" ]
  edge [ source 0 target 1 LinkSpeed "8" LinkSpeedUnits "G" LinkSpeedRaw 8000000000.0 ]
  edge [ source 0 target 1 ]
  edge [ source 1 target 2 ]
  edge [ source 2 target 2 ]
]"""


@pytest.fixture
def cities():
    graph = nx.Graph()
    graph.add_node("Oslo", speed=2.0)
    graph.add_edge("Oslo", "Paris", latency_s=0.25, bandwidth_bytes_per_s=8.0)
    graph.add_edge("Paris", "Lima", km=1e5, bandwidth_bytes_per_s=4.0)
    return graph


def message_s(cluster, source, target, size_bytes=8):
    table = LinkTable.between(cluster.links, [source], [target], size_bytes, 0)
    return (table.latency_ns[0] + table.transmission_ns[0]) / 1e9


@pytest.mark.parametrize(
    ("cluster", "expected_s"),
    [
        (None, 2.75),
        ({"latency_factor": 4}, 5),
        ({"bandwidth_factor": 0.1}, 20.75),
        ({"links": {"host_s_per_message": 1.0}}, 3.75),
        ({"links": {"latency_s": 9.0, "line_bytes_per_s": 1.0}}, 2.75),
        (Cluster(links=Links(9.0, nic_bytes_per_s=2.0)), 4.75),
        (Cluster(links=Links(bandwidth_bytes_per_s=1.0)), 8.75),
        (Cluster(links=Links(up_bytes_per_s=(1.0, 9.0))), 8.75),
    ],
)
def test_other_settings_add_to_the_attributes(cities, cluster, expected_s):
    for topology in (cities, Topology.from_graph(cities, rates="degree")):
        _, resolved = joined(topology, cluster)
        assert message_s(resolved, 0, 2) == expected_s
        assert resolved.speeds == (2, 1, 1)
        assert not resolved.warnings


def test_a_graph_without_attributes_keeps_ideal_time():
    assert joined(nx.random_geometric_graph(5, 2.0, seed=0))[1] is None
    assert joined(nx.karate_club_graph())[1] is None


@pytest.mark.parametrize(
    "default",
    [{"speed": 1.0}, {"workers": 1}, {"optical_units": 0}, {"workers": 1, "speed": 1}],
    ids=str,
)
@pytest.mark.parametrize(
    "cluster",
    [None, {"links": {"latency_s": 0.02}}, Cluster(links=Links(0.02)), "wan_five"],
    ids=["ideal time", "table", "object", "other network"],
)
def test_a_default_value_on_a_node_changes_nothing(default, cluster):
    plain = nx.path_graph(5)
    explicit = plain.copy()
    explicit.nodes[0].update(default)
    assert joined(explicit, cluster)[1] == joined(plain, cluster)[1]
    assert load_cluster(explicit).links == load_cluster(plain).links


def test_the_general_value_is_a_default_too():
    graph = nx.path_graph(4)
    graph.nodes[1].update(nic_bytes_per_s=1e6, devices_per_worker=1, speed=1.0)
    _, cluster = joined(graph, {"links": {"nic_bytes_per_s": 1e6}, "speeds": [2.0]})
    assert cluster.links == Links(nic_bytes_per_s=1e6)
    assert cluster.speeds == (2, 1, 2, 2)


@pytest.mark.parametrize("edges", [{}, {"latency_s": 0.01}], ids=["speeds only", "routed"])
def test_a_changed_cluster_keeps_each_value_on_its_worker(edges):
    network = nx.Graph()
    nx.add_path(network, "cab", **edges)
    with_speed = network.copy()
    with_speed.nodes["c"]["speed"] = 4.0
    plain = nx.path_graph("abc")
    fast_node = plain.copy()
    fast_node.nodes["c"]["speed"] = 4.0
    loaded = load_cluster(with_speed)
    for topology, cluster in (
        (plain, loaded),
        (fast_node, load_cluster(network)),
        (fast_node, Cluster()),
    ):
        changed = dataclasses.replace(cluster.faster(2), faults=Faults(loss=0.1))
        _, placed = joined(topology, changed)
        assert placed.speeds == (2, 2, 8)
        assert placed.faults.loss == 0.1
    for changes in ({"speeds": (5.0, 1.0, 2.0)}, {"links": Links(0.1)}):
        with raises_invalid("cluster", "c, a, b"):
            joined(plain, dataclasses.replace(loaded, **changes))


def test_a_speed_multiplies_the_rate_of_the_device(cities):
    cities.nodes["Lima"].update(peak_flops_per_s=3e12, devices_per_worker=np.int64(2))
    cluster = load_cluster(
        cities, hardware={"peak_flops_per_s": 1e12, "efficiency": 1.0}, flops_per_gradient=6e12
    )
    np.testing.assert_allclose(cluster.gradient_s(3, 0), [3, 6, 1])


def test_a_graph_that_is_given_twice_counts_once(cities):
    loaded = dataclasses.replace(
        load_cluster(shuffled(cities), latency_factor=2), faults=Faults(0.1)
    )
    _, cluster = joined(cities, loaded)
    assert (cluster.speeds, cluster.faults.loss, message_s(cluster, 0, 1)) == ((2, 1, 1), 0.1, 1.5)
    network = random_network(0)
    assert joined(nx.minimum_spanning_tree(network), network)[1] == load_cluster(network)


@pytest.mark.parametrize(
    ("cluster", "key"),
    [
        (Cluster(speeds=(1.0, 3.0)), "cluster.speeds"),
        ({"sites": {"Oslo": {"speed": 3.0}}}, "cluster.sites.Oslo.speed"),
        (Cluster(links=TableLinks(((0, 0.25, 1), (0.25, 0, 0.6), (1, 0.6, 0)))), "cluster.links"),
        ("jean_zay_a100", "cluster.links"),
        ("wan_five", "graph"),
    ],
)
def test_two_specific_values_must_agree(cities, cluster, key):
    with raises_invalid(key):
        joined(cities, cluster)


def test_a_packaged_network_as_the_topology_keeps_its_links():
    expected = load_cluster("aws_eight_regions").links.latency_s
    for cluster in (None, Cluster(0.001), {"links": {"latency_s": 1.0}}, "aws_eight_regions"):
        np.testing.assert_array_equal(
            latencies_s(joined("aws_eight_regions", cluster)[1], 8), expected
        )
    with raises_invalid("cluster.links", "two networks"):
        joined("aws_eight_regions", "wan_five")


def test_workers_are_adjacent_within_a_site_and_across_routers():
    network = nx.path_graph("abcde")
    nx.set_node_attributes(network, {"a": 2, "b": 0, "c": 0}, "workers")
    for topology, _ in (joined(network), joined("network", network)):
        assert topology.labels == ("a/0", "a/1", "d", "e")
        assert topology.edges.tolist() == [[0, 1], [0, 2], [1, 2], [2, 3]]
    assert joined("ring", network)[0].n == 4
    with raises_invalid("topology.n", 4, 6):
        joined("ring", network, n=6)


@pytest.mark.parametrize("load", [str, load_cluster])
def test_workers_are_placed_by_name_and_numbers_by_value(load):
    def sites_of(nodes):
        return (
            joined(nx.path_graph(nodes), load("wan_five"))[1]
            .links.site_of(np.arange(len(nodes)))
            .tolist()
        )

    assert sites_of(["Singapore", "Oregon", "Ireland"]) == [4, 0, 2]
    assert sites_of([30, 10, 9, 40, 50]) == [0, 1, 2, 3, 4]
    with raises_invalid("topology", "Irland", "Ireland"):
        sites_of(["Singapore", "Irland"])


@pytest.mark.parametrize(
    ("part", "name", "remedy"),
    [
        *(("edges", name, "latency_s") for name in ("latency_std_ms", "length", "dist")),
        *(
            ("edges", name, "bandwidth_bytes_per_s")
            for name in ("capacity", "LinkSpeed", "LinkSpeedRaw", "speed")
        ),
        ("edges", "packet_loss", "Convert it to 'loss'"),
        ("nodes", "compute_s", "speed"),
        ("nodes", "n_gpus", "devices_per_worker"),
        ("nodes", "optical", "optical_units"),
    ],
)
def test_an_attribute_that_looks_like_ours_gets_one_warning(part, name, remedy):
    graph = nx.cycle_graph(4)
    for attributes in getattr(graph, part).values():
        attributes.update({name: 5.0, "relation_mapping": "harmless"})
    with warns_with(UserWarning, name, remedy) as caught:
        joined(graph)
    assert load_cluster(graph).warnings == tuple(str(warning.message) for warning in caught)
    assert len(caught) == 1


def test_a_file_of_topology_zoo(tmp_path):
    path = tmp_path / "zoo.gml"
    path.write_text(ZOO)
    (warning,) = load_cluster(path, links={"latency_s": 0.5}).warnings
    assert "cluster.graph.bandwidth.attribute=LinkSpeedRaw" in warning
    bandwidth = {"attribute": "LinkSpeedRaw", "unit": "b/s"}
    topology, cluster = joined(
        path,
        {"graph": {"bandwidth": bandwidth}, "links": {"latency_s": 0.5, "line_bytes_per_s": 3e9}},
    )
    assert topology.labels == ("A", "None (1)", "None (2)")
    # a quarter of the equator
    assert message_s(cluster, 0, 1, 4e9) == pytest.approx(1 + 10_007.5 / 200_000)
    assert message_s(cluster, 1, 2, 3e9) == 1.5
    assert not cluster.warnings


def test_measurements_in_both_directions_do_not_double_a_line(tmp_path):
    path = tmp_path / "ping.csv"
    path.write_text("src,dst,rtt,bandwidth_bytes_per_s\n1,0,500,8\n0,1,1000,4\n")
    cluster = load_cluster(
        path, graph={"latency": {"attribute": "rtt", "unit": "ms", "round_trip": True}}
    )
    assert [message_s(cluster, 0, 1), message_s(cluster, 1, 0)] == [2.5, 1.25]


@pytest.mark.parametrize("suffix", ["graphml", "gml", "json", "csv"])
@pytest.mark.parametrize("latency", [-1.0, "5 kg", "", "cut"])
def test_a_bad_file_is_named_with_its_edge(suffix, latency, tmp_path):
    network = random_network(0)
    network.edges["Paris", "Oslo"]["latency_s"] = 0.1 if latency == "cut" else latency
    path = tmp_path / f"mine.{suffix}"
    written(network, path)
    if latency == "cut":
        path.write_text(path.read_text()[:-9])
    with pytest.raises(
        decentral.InvalidInput,
        match=path.name if latency == "cut" else f"Paris - Oslo in .*{path.name}",
    ):
        joined(path)


@pytest.mark.parametrize("attributes", [{"speed": 0}, {"workers": 1.5}, {"device": "H1000"}])
def test_a_bad_node_is_named_with_its_file(cities, attributes, tmp_path):
    cities.nodes["Lima"].update(attributes)
    with pytest.raises(decentral.InvalidInput, match=r"Lima.*mine\.gml"):
        joined(written(cities, tmp_path / "mine.gml"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-le"])
@pytest.mark.parametrize("first", ['"ha"', 'SYSTEM "file:///etc/hostname"'])
def test_xml_entities_are_not_expanded(first, encoding, tmp_path):
    nested = "".join(f'<!ENTITY e{level + 1} "{f"&e{level};" * 10}">' for level in range(3))
    body = (
        '<graphml xmlns="http://graphml.graphdrawing.org/xmlns"><desc>&e3;</desc><graph><node '
        'id="a"/></graph></graphml>'
    )
    path = tmp_path / "mine.graphml"
    path.write_text(f"<!DOCTYPE graphml [<!ENTITY e0 {first}>{nested}]>{body}", encoding)
    with pytest.raises(decentral.InvalidInput, match=path.name):
        load_cluster(path)


@pytest.mark.slow
def test_each_graph_of_a_comparison_has_its_own_cluster(cities):
    problem = decentral.problem.quadratic(n=3, d=1)
    graphs = {"plain": nx.path_graph(3), "cities": cities}
    results = decentral.compare(
        problem, graphs, [decentral.DPSGD(0.1)], stop=decentral.StopAtRounds(4)
    )
    assert [result.metrics["time_s"][0, -1] for result in results] == [4, 4 * 2.5]


@pytest.mark.slow
@pytest.mark.sample('topology = "ring"\\ncluster = "mine.toml"')
@pytest.mark.parametrize(
    "lines", ['topology = "mine.graphml"', 'topology = "ring"\ncluster = "mine.toml"']
)
def test_a_run_folder_needs_no_graph_file(lines, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    inputs = tmp_path / "inputs"
    inputs.mkdir()
    written(random_network(0), inputs / "mine.graphml")
    (inputs / "mine.toml").write_text('file = "mine.graphml"\nlatency_factor = 2')
    (inputs / "spec.toml").write_text(
        f'name = "mine"\n{lines}\nproblem = {{kind = "quadratic", d = 2}}\n'
        'stop = {kind = "time", time_s = 20.0}\nalgorithm = [{kind = "gossip"}]'
    )
    whole = decentral.run("inputs/spec.toml", plot=False)["gossip"]
    decentral.run("inputs/spec.toml", stop={"time_s": 10.0}, out="short", plot=False)
    shutil.rmtree(inputs)
    shutil.move("short", "moved")
    np.testing.assert_array_equal(
        decentral.resume("moved", stop=20.0, plot=False)["gossip"].model(), whole.model()
    )
    assert main(["report", "moved"]) == 0


@pytest.mark.slow
def test_a_graph_has_one_price_wherever_it_is_given(tmp_path):
    network = random_network(0)
    nx.set_node_attributes(network, "A100-SXM4-80GB", "device")
    nx.set_edge_attributes(network, 1e9, "bandwidth_bytes_per_s")
    network.nodes["Oslo"]["workers"] = 3
    path = written(network, tmp_path / "mine.gml")
    expected_s = cost.price("dpsgd", {"model": "300m"}, topology=network).step_s
    for source in (network, path, {"topology": path}, {"topology": "network", "cluster": network}):
        report = cost.compare_methods(
            source, algorithms=["dpsgd"], overrides=["cluster.model=300m"]
        )
        assert report.prices["dpsgd"].step_s == expected_s


@pytest.mark.slow
def test_a_live_run_rejects_shared_lines(cities):
    problem = decentral.problem.quadratic(n=3, d=1)
    with raises_invalid("cluster.links", "share a physical link"):
        live.live(problem, "complete", decentral.Gossip(0.1), cluster=cities, stop=1.0)


@pytest.mark.slow
def test_a_faster_device_raises_the_throughput_but_not_the_mfu():
    node = nx.empty_graph(["Oslo"])
    cluster = {"file": node, "model": "300m", "hardware": {"device": "A100-SXM4-80GB"}}
    usual = cost.price("all_reduce", cluster).performance
    node.nodes["Oslo"]["speed"] = 3.0
    fast = cost.price("all_reduce", cluster).performance
    assert (fast.tokens_per_s, fast.mfu) == pytest.approx((3 * usual.tokens_per_s, usual.mfu))


def test_measured_latencies_replace_a_general_distribution(cities):
    for network in (cities, "wan_five"):
        assert (
            joined(network, {"links": {"latency_s": 0.02, "latency_sigma": 1.0}})[
                1
            ].links.latency_sigma
            == 0
        )
        assert joined(network, {"links": {"latency_sigma": 1.0}})[1].links.latency_sigma == 1


def test_an_edited_cluster_keeps_the_speeds_of_its_sites():
    graph = random_network(0, 3)
    graph.nodes["Paris"]["speed"] = 2.0
    loaded = decentral.load_cluster(graph)
    edited = dataclasses.replace(
        loaded, links=dataclasses.replace(loaded.links, nic_bytes_per_s=1e6)
    )
    _, cluster = joined(nx.path_graph(["Lima", "Oslo", "Paris"]), edited)
    assert cluster.speeds == (1, 1, 2)
    assert cluster.links.nic_bytes_per_s == 1e6
    general = dataclasses.replace(
        decentral.load_cluster({"compute": 0.1, "workers": 3}), speeds=(3.0,)
    )
    assert joined(graph, general)[1].speeds == (2, 3, 3)


def test_an_unused_router_changes_no_price():
    graph = nx.Graph()
    graph.add_node("Paris", workers=8, scaleup_bytes_per_s=1e9)
    cluster = {"file": graph, "hardware": {"device": "H100-SXM5"}, "model": "1b", "batch": 1}
    alone_s = decentral.cost.price("all_reduce", cluster).step_s
    graph.add_node("Oslo", workers=0)
    graph.add_edge("Paris", "Oslo", bandwidth_bytes_per_s=1e9)
    assert decentral.cost.price("all_reduce", cluster).step_s == pytest.approx(alone_s)


@pytest.mark.parametrize(
    ("nodes", "problem"), [("abb", "(?i)several nodes have the ID 'b'"), ("abc", "Add edges")]
)
def test_repeated_and_isolated_nodes_are_rejected(nodes, problem, tmp_path):
    path = tmp_path / "mine.json"
    path.write_text(
        json.dumps(
            {"nodes": [{"id": node} for node in nodes], "edges": [{"source": "a", "target": "b"}]}
        )
    )
    with pytest.raises(decentral.InvalidInput, match=problem) as error:
        joined(str(path))
    assert "mine.json" in str(error.value)
