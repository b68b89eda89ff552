"""Tests of real networks: sources of the values, latencies from distances, TopoHub,
and invalid input.
"""

from __future__ import annotations

import json
import sys
import tomllib
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from decentral import load_cluster
from decentral.cluster.loading.cluster_files import TAGS, cluster_names, read_cluster
from decentral.cluster.loading.placement import network_topology
from decentral.cluster.loading.topohub import _from_node_link
from decentral.errors import MissingExtra
from decentral.topology import Topology
from tests.helpers.errors import raises_invalid, raises_with, warns_with
from tests.helpers.networks import latencies_s

MINE = """
name = "mine"
description = "three sites"
[graph]
kind = "sites"
sites = ["a", "b", "c"]
edges = [["a", "b"], ["b", "c"], ["a", "c"], ["c", "a"]]
[links]
kind = "sites"
km = [1000, 200, 4000, 3000]
bandwidth_bytes_per_s = 1e9
[sources]
links.km = "assumed: for the test"
"""


def changed(*changes: tuple[str, str], name: str | None = None) -> dict:
    """The tables of MINE, or of a packaged network, after replacements in the text."""
    text = MINE if name is None else cluster_names()[name].read_text()
    for old, new in changes:
        assert old in text
        text = text.replace(old, new)
    return tomllib.loads(text)


# -- packaged networks -----------------------------------------------------------------------------


def test_the_packaged_networks():
    assert set(cluster_names()) >= {
        "nvlink_node",
        "jean_zay_a100",
        "a40_25gbe",
        "wan_five",
        "home_broadband",
    }


@pytest.mark.parametrize("name", cluster_names())
def test_every_number_has_a_source_and_the_graph_is_a_topology(name):
    network = read_cluster(name)
    tables = tomllib.loads(cluster_names()[name].read_text())
    assert (network.name, tables["name"]) == (name, name)
    used = {f"{table}.{key}" for table in ("links", "hardware") for key in tables[table]} - {
        "links.kind"
    }
    used |= {f"optical_units.{key}" for key in tables.get("optical_units", ())}
    assert used <= network.sources.keys()
    assert {text.partition(":")[0] for text in network.sources.values()} <= set(TAGS)
    assert network.topology(rate=2.0).rate == pytest.approx(2)


def test_jean_zay_is_measured_at_a_third_of_its_nic_rate():
    links = load_cluster("jean_zay_a100").links
    assert links.node_size == 8
    assert links.nic_bytes_per_s * 8 == 135e9
    assert links.port_bytes_per_s > 10 * links.nic_bytes_per_s


def test_nodes_form_a_ring_and_are_complete_inside():
    network = read_cluster("a40_25gbe")
    expected = nx.cartesian_product(nx.cycle_graph(3), nx.complete_graph(4))
    expected = nx.relabel_nodes(expected, lambda node: 4 * node[0] + node[1])
    assert nx.utils.edges_equal(network.graph(12).edges, expected.edges)
    assert nx.utils.graphs_equal(
        nx.Graph(read_cluster("a40_25gbe").graph(4).edges), nx.complete_graph(4)
    )
    assert read_cluster("a40_25gbe").graph(8).number_of_edges() == 16


def test_delays_of_the_five_sites_follow_from_where_they_are():
    network = read_cluster("wan_five")
    longitude, latitude = np.radians(
        [network.graph().nodes[site.name]["pos"] for site in network.sites]
    ).T
    cosines = np.sin(latitude)[:, None] * np.sin(latitude) + np.cos(latitude)[:, None] * np.cos(
        latitude
    ) * np.cos(longitude[:, None] - longitude)
    seconds = 1.5 * 6371 * np.arccos(np.clip(cosines, -1, 1)) / 200_000
    np.testing.assert_allclose(np.array(network.base.links.latency_s), seconds, atol=1e-4)
    assert np.array(network.base.links.bandwidth_bytes_per_s).shape == (5, 5)


def test_homes_send_less_than_they_receive_and_lines_repeat():
    up, down = load_cluster("home_broadband", workers=6).links.nic_rates(np.arange(6))
    assert up.shape == down.shape == (6,)
    assert np.all(up < down)
    assert up[5] == up[1]


def test_networks_are_a_kind_of_topology():
    assert network_topology(None, n=5, name="wan_five").summary()["edges"] == 10
    assert network_topology("jean_zay_a100", n=16).n == 16  # two nodes of Jean-Zay


# -- files and kilometers --------------------------------------------------------------------------


def test_a_file_of_your_own_with_lengths(tmp_path):
    (tmp_path / "mine.toml").write_text(MINE)
    network = read_cluster(tmp_path / "mine.toml")
    # a and c use their own cable, although the 1200 km via b are shorter.
    np.testing.assert_allclose(
        latencies_s(network.base, 3) * 200_000, [[0, 1000, 3000], [1000, 0, 200], [3000, 200, 0]]
    )
    assert list(network.graph()) == ["a", "b", "c"]
    assert network.graph().number_of_edges() == 3  # parallel cables are one edge


def test_the_shorter_of_parallel_cables_counts_in_any_order():
    for lengths in ("[1000, 9000, 4000, 3000]", "[1000, 9000, 3000, 4000]"):
        latency = latencies_s(load_cluster(changed(("[1000, 200, 4000, 3000]", lengths))), 3)
        np.testing.assert_allclose(latency[0] * 200_000, [0, 1000, 3000])


# -- TopoHub ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_topohub_delays_are_its_shortest_paths():
    import topohub

    network = read_cluster("topohub:topozoo/Geant2012")
    assert (len(network.sites), network.graph().number_of_edges()) == (37, 58)
    assert network.name == "topohub:topozoo/Geant2012"
    file = Path(topohub.__file__).parent / "data/topozoo/Geant2012.json"
    data = nx.node_link_graph(json.loads(file.read_text()), edges="edges")
    assert latencies_s(network.base, 37).max() * 200_000 == pytest.approx(
        data.graph["stats"]["diameter_len"]
    )
    lengths = dict(nx.all_pairs_dijkstra_path_length(data, weight="dist"))
    expected = [[lengths[a][b] / 200_000 for b in data] for a in data]
    np.testing.assert_allclose(latencies_s(network.base, 37), expected, rtol=1e-12)
    assert network.sites[0].name == data.nodes["0"]["name"]
    assert network_topology(None, n=37, name="topohub:topozoo/Geant2012").n == 37


@pytest.mark.slow
def test_both_ways_to_a_collections_network_agree():
    import topohub

    by_name = read_cluster("topohub:topozoo/Abilene")
    file = Path(topohub.__file__).parent / "data/topozoo/Abilene.json"
    by_graph = Topology.from_graph(nx.node_link_graph(json.loads(file.read_text()), edges="edges"))
    np.testing.assert_array_equal(by_name.topology().edges, by_graph.edges)
    assert by_name.topology().labels == tuple(site.name for site in by_name.sites)
    assert by_graph.labels[2] == "2"


@pytest.mark.slow
def test_an_unknown_topohub_cluster_names_the_nearest():
    with raises_invalid("cluster.file", "'topozoo/Geant2012'", got="topohub:topozoo/Geant2013"):
        read_cluster("topohub:topozoo/Geant2013")
    with raises_invalid("cluster.file", got="topohub:../../secret"):
        read_cluster("topohub:../../secret")


def test_without_topohub_the_message_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "topohub", None)
    with raises_with(MissingExtra, "topohub", "decentral[networks]"):
        read_cluster("topohub:topozoo/Geant2012")


def test_a_disconnected_collection_loses_its_smaller_parts_with_a_warning():
    data = {
        "nodes": [
            {"id": k, "name": "None" if k < 3 else f"city {k}", "pos": [k, 0.5]} for k in range(5)
        ],
        "edges": [
            {"source": 0, "target": 1, "dist": 0.0},
            {"source": 1, "target": 4, "dist": 30.0},
            {"source": 4, "target": 1, "dist": 20.0},
            {"source": 2, "target": 3, "dist": 1.0},
            {"source": 4, "target": 4, "dist": 1.0},
        ],
    }
    with warns_with(UserWarning, "x", "3 of 5", "2 components"):
        network = read_cluster(_from_node_link("x", data))
    assert tuple(network.graph()) == ("None (0)", "None (1)", "city 4")
    np.testing.assert_allclose(
        latencies_s(network.base, 3) * 200_000, [[0, 0, 20], [0, 0, 20], [20, 20, 0]]
    )
    assert network.graph().nodes["city 4"]["pos"] == (4.0, 0.5)


# -- invalid input ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "rejected"),
    [
        (("jean_zay",), raises_invalid("cluster.file", "'jean_zay_a100'", got="jean_zay")),
        (("jean_zay_a100", 12), raises_invalid("topology.n", 8, got=12)),
        (("home_broadband", 3), raises_invalid("topology.degree", got=4)),
    ],
)
def test_invalid_networks_are_rejected(arguments, rejected):
    with rejected:
        read_cluster(arguments[0]).graph(*arguments[1:])


@pytest.mark.parametrize(
    ("name", "old", "new", "rejected"),
    [
        (None, "km = [", "latency_s = 0.1\nkm = [", raises_invalid("cluster.links", "latency_s")),
        (
            None,
            "[1000, 200, 4000, 3000]",
            "[1000]",
            raises_invalid("cluster.links.km", "(1,)", "(4,)"),
        ),
        (
            None,
            "[1000, 200, 4000, 3000]",
            "[1000, 200, -1, 1]",
            raises_invalid("cluster.links.km", got=-1.0),
        ),
        (None, '["b", "c"]', '["b", "x"]', raises_invalid("cluster.graph.edges", "graph.sites")),
        (
            None,
            'edges = [["a", "b"], ["b", "c"], ["a", "c"], ["c", "a"]]',
            "",
            raises_invalid("cluster.graph.edges", "links.km"),
        ),
        (None, '"c"]\n', '"b"]\n', raises_invalid("cluster.graph.sites")),
        (
            None,
            '["b", "c"], ["a", "c"], ["c", "a"]',
            '["a", "b"], ["a", "b"], ["b", "a"]',
            raises_invalid("cluster.graph.edges"),
        ),
        (
            None,
            'kind = "sites"\nkm',
            'kind = "site"\nkm',
            raises_invalid("cluster.links.kind", "'sites'"),
        ),
        (
            None,
            "bandwidth_bytes_per_s = 1e9",
            "bandwidth_byte_per_s = 1e9",
            raises_invalid("cluster.links.bandwidth_byte_per_s", "'bandwidth_bytes_per_s'"),
        ),
        (
            None,
            "bandwidth_bytes_per_s = 1e9",
            "bandwidth_bytes_per_s = 0",
            raises_invalid("cluster.links.bandwidth_bytes_per_s", got=0.0),
        ),
        (None, "assumed: for", "guessed: for", raises_invalid("cluster.sources.links.km")),
        ("wan_five", "[0.0, 0.0282", "[0.1, 0.0282", raises_invalid("cluster.links.latency_s")),
        (
            "nvlink_node",
            "node_size = 8\n",
            "node_size = 0\n",
            raises_invalid("cluster.links.node_size", 1),
        ),
        (
            "wan_five",
            'kind = "sites"\nsites',
            'kind = "nodes"\nsites',
            raises_invalid("cluster.graph.kind", got="nodes"),
        ),
        (
            "nvlink_node",
            "[hardware]",
            "[hardware]\nefficiency = 46",
            raises_invalid("cluster.hardware.efficiency", 1, got=46),
        ),
        (
            "home_broadband",
            "random_regular",
            "random_regula",
            raises_invalid("cluster.graph.kind", "'random_regular'", got="random_regula"),
        ),
        (
            "home_broadband",
            "degree = 4",
            "degre = 4",
            raises_invalid("cluster.graph.degre", "random_regular"),
        ),
        (
            "home_broadband",
            "[62.5e6, 5e6, 2.5e6, 2.5e6]",
            "[1e6, 0]",
            raises_invalid("cluster.links.up_bytes_per_s", 0),
        ),
    ],
)
def test_files_that_are_not_networks(name, old, new, rejected):
    with rejected:
        load_cluster(changed((old, new), name=name))


def test_a_file_that_is_not_toml(tmp_path):
    (tmp_path / "x.toml").write_text("name = ")
    with raises_invalid("cluster.file", "x.toml"):
        read_cluster(tmp_path / "x.toml")


def test_duplicate_edges_do_not_pass_for_a_complete_graph(tmp_path):
    text = MINE.replace('["b", "c"], ["a", "c"], ["c", "a"]', '["a", "b"], ["b", "a"]').replace(
        ", 3000]", "]"
    )
    (tmp_path / "mine.toml").write_text(text)
    with raises_invalid("cluster.graph.edges", "connected"):
        read_cluster(tmp_path / "mine.toml")
