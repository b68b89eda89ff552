"""The time of an all-reduce matches recorded programs, and obeys laws on random networks."""

import json
import math
import random

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import AllReduce, Cluster, Links, cost
from decentral.cluster import NodeLinks
from tests.helpers.networks import joined
from tests.helpers.paths import DATA
from tests.helpers.timelines import rows, timeline

# These are message programs without a barrier between their steps, timed by SimGrid.
RECORDINGS = json.loads((DATA / "all_reduces.json").read_text())
TOLERANCES = {"small": 0.05, "mixed": 0.25, "large": 0.10}
RATE = "bandwidth_bytes_per_s"
H100 = {"model": "125m", "hardware": {"device": "H100-SXM5"}}
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 16))]
pytestmark = pytest.mark.filterwarnings("ignore::decentral.RunWarning")


def all_reduce_s(cluster, size_bytes, collective="auto", topology="network", n=None):
    """Return the duration of the first all-reduce of a run whose gradients take one second."""
    trace = timeline(
        AllReduce(collective=collective),
        *joined(topology, cluster, n),
        decentral.StopAtGradients(1),
        patterns=("gradient",),
        model_bytes=size_bytes,
    )
    return rows(trace, "step")[0][0] - 1


def random_graph(rng):
    n = rng.randint(3, 20)
    seed = rng.randrange(10**6)
    graphs = [
        nx.cycle_graph(2 * n),
        nx.star_graph(n),
        nx.complete_graph(min(n, 9)),
        nx.random_labeled_tree(n, seed=seed),
        nx.grid_2d_graph(2 + n % 3, 2 + n // 6),
        nx.connected_watts_strogatz_graph(n + 2, 4, 0.4, seed=seed),
    ]
    graph = nx.convert_node_labels_to_integers(rng.choice(graphs))
    latency_decades = rng.choice([0, 1, 2])
    rate_decades = rng.choice([0, 1, 3])
    for edge in graph.edges.values():
        edge["latency_s"] = 0.1 * 10 ** -rng.uniform(0, latency_decades)
        edge[RATE] = 1e10 * 10 ** -rng.uniform(0, rate_decades)
    return graph


def test_times_match_recorded_programs():
    errors = []
    for row in RECORDINGS:
        graph = nx.Graph()
        for source, target, latency_s, rate in row["lines"]:
            graph.add_edge(source, target, latency_s=latency_s, **{RATE: rate or math.inf})
        nx.set_node_attributes(
            graph, {site: row["placement"].count(site) for site in graph}, "workers"
        )
        nic_bytes_per_s = row["nic_bytes_per_s"] or math.inf
        links = {"handshake": row["handshake"], "nic_bytes_per_s": nic_bytes_per_s}
        cluster = {"file": graph, "links": links}
        seconds = all_reduce_s(cluster, row["message_bytes"], row["collective"], "complete")
        errors.append(abs(seconds / row["seconds"] - 1))
        assert errors[-1] <= TOLERANCES[row["regime"]], row["name"]
    assert np.mean(errors) < 0.06


@pytest.mark.parametrize("handshake", [False, True])
def test_a_member_of_a_ring_waits_only_for_its_predecessor(handshake):
    latencies_s = np.array([0.2] + [0.01] * 7)
    graph = nx.Graph((k, (k + 1) % 8, {"latency_s": latencies_s[k]}) for k in range(8))
    ready_s = np.zeros(8)
    for _ in range(14):
        ready_s = np.maximum(ready_s, np.roll(ready_s + latencies_s, 1))
    # With a handshake, each step takes a round trip on the longest link. gloo took 5.63 s.
    expected_s = 14 * 0.4 if handshake else ready_s.max()
    cluster = {"file": graph, "links": {"handshake": handshake}}
    assert all_reduce_s(cluster, 8, "ring") == pytest.approx(expected_s)


@pytest.mark.parametrize("seed", SEEDS)
def test_no_schedule_beats_physics_and_auto_beats_every_schedule(seed):
    rng = random.Random(seed)
    graph = random_graph(rng)
    if seed % 3 == 0:
        workers = {node: rng.choice([0, 0, 1, 3]) for node in list(graph)[2:]}
        nx.set_node_attributes(graph, workers, "workers")
    sites = [node for node, workers in graph.nodes(data="workers", default=1) if workers]
    cluster = {"file": graph, "links": {"nic_bytes_per_s": rng.choice([math.inf, 1e9])}}
    size_bytes = round(10 ** rng.uniform(3, 10))
    distances_s = dict(nx.all_pairs_dijkstra_path_length(graph, weight="latency_s"))
    diameter_s = max(distances_s[source][target] for source in sites for target in sites)
    # Each side of a cut needs one whole message from the other side.
    cut = min(nx.minimum_cut_value(graph, sites[0], site, capacity=RATE) for site in sites[1:])
    auto_s, ring_s, tree_s, by_rank_s = (
        all_reduce_s(cluster, size_bytes, kind) for kind in ("auto", "ring", "tree", "ring_by_rank")
    )
    assert min(auto_s, by_rank_s) >= max(diameter_s, size_bytes / cut) - 1e-6
    assert auto_s <= min(ring_s, tree_s)


@pytest.mark.parametrize("seed", SEEDS)
def test_auto_follows_the_widest_tree_and_ignores_a_narrow_line(seed):
    rng = random.Random(seed)
    graph = random_graph(rng)
    size_bytes = round(10 ** rng.uniform(3, 10))
    narrowest = min(nx.get_edge_attributes(nx.maximum_spanning_tree(graph, RATE), RATE).values())
    wide = nx.Graph(edge for edge in graph.edges(data=True) if edge[2][RATE] >= narrowest)
    auto_s = all_reduce_s(graph, size_bytes)
    assert auto_s <= 1.25 * (2 * nx.diameter(wide, weight="latency_s") + size_bytes / narrowest)
    for ends in list(nx.non_edges(graph))[:1]:
        graph.add_edge(*ends, latency_s=10 ** -rng.uniform(0, 3), **{RATE: narrowest / 100})
        assert all_reduce_s(graph, size_bytes) <= 1.25 * auto_s


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("devices", [1, 8])
def test_naming_the_hardware_does_not_change_the_time_between_sites(seed, devices):
    graph = random_graph(random.Random(seed))
    hardware = {"device": "H100-SXM5", "devices_per_worker": devices}
    cluster = {"file": graph, "model": "125m", "hardware": hardware}
    price = cost.price("all_reduce", cluster, AllReduce(overlap=0.0))
    without_network = cost.price("all_reduce", cluster, AllReduce(overlap=0.0, collective_s=0.0))
    expected_s = all_reduce_s(graph, price.environment.costs.model_bytes)
    assert price.step_s - without_network.step_s == pytest.approx(expected_s, rel=0.02)


@pytest.mark.parametrize("seed", SEEDS)
def test_auto_is_the_fastest_schedule_in_one_data_center(seed):
    rng = random.Random(seed)
    n = rng.randint(2, 40)
    latency_s = 10 ** -rng.uniform(1, 5)
    common = {"handshake": rng.random() < 0.3, "duplex": rng.choice(["full", "half"])}
    for links in (
        Links(latency_s, 1e9, nic_bytes_per_s=(2e9, 5e8), latency_sigma=0.5, **common),
        NodeLinks(rng.randint(1, 8), 1e-6, 1e11, latency_s, nic_bytes_per_s=1e9, **common),
    ):
        for size_bytes in (10**2, 10**6, 10**9):
            auto_s, ring_s, tree_s = (
                all_reduce_s(Cluster(links=links), size_bytes, kind, "complete", n)
                for kind in ("auto", "ring", "tree")
            )
            assert auto_s <= min(ring_s, tree_s)


def test_a_ring_queues_at_its_narrowest_link_even_if_another_one_is_longer():
    latency_s = np.array([1.5, 0, 0, 0, 0, 0])
    piece_s = np.array([0.01, 0.01, 0.01, 1.0, 0.01, 0.01])
    graph = nx.Graph(
        (k, (k + 1) % 6, {"latency_s": latency_s[k], RATE: 1e6 / piece_s[k]}) for k in range(6)
    )
    arrived_s = sent_s = np.zeros(6)
    for _ in range(10):
        sent_s = np.maximum(sent_s, arrived_s) + piece_s
        arrived_s = np.roll(sent_s + latency_s, 1)
    assert all_reduce_s(graph, 6e6, "ring_by_rank") == pytest.approx(arrived_s.max())


def test_a_ring_of_sites_waits_for_its_largest_site():
    links = NodeLinks(placement=(0, 0, 1, 1, 1, 1), intra_latency_s=0.01, inter_latency_s=1.0)
    # The large site takes 2 * 3 steps for its ring, and 2 more to reach the members that send.
    assert all_reduce_s(Cluster(links=links), 8, "auto", "complete", 6) == pytest.approx(2.08)


@pytest.mark.parametrize("racks", [0, 2])
@pytest.mark.parametrize("machines", [1, 4, 24])
@pytest.mark.parametrize("sites", [nx.path_graph(2), nx.path_graph(4), nx.star_graph(3)])
def test_drawing_the_switches_of_sites_does_not_slow_down_auto(sites, machines, racks):
    plain = nx.Graph()
    plain.add_edges_from(sites.edges, latency_s=0.02, **{RATE: 1.25e6})
    drawn = plain.copy()
    plain.add_nodes_from(sites, workers=machines)
    local = {"latency_s": 1e-5, RATE: 12.5e6}
    for machine in range(machines):
        for site in sites:
            switches = [site, f"rack {machine % racks} at {site}"] if racks else [site]
            drawn.add_nodes_from(switches, workers=0)
            nx.add_path(drawn, [*switches, f"machine {machine} at {site}"], **local)
    assert all_reduce_s(drawn, 1e6) == pytest.approx(all_reduce_s(plain, 1e6), rel=0.02)


@pytest.mark.parametrize("k", [2, 5, 16])
def test_identical_links_give_the_textbook_times(k):
    cluster = Cluster(links=Links(0.02, 1e8))
    ring_s, tree_s = (all_reduce_s(cluster, 8e6, kind, "path", k) for kind in ("ring", "tree"))
    assert ring_s == pytest.approx(2 * (k - 1) * (0.02 + 0.08 / k))
    assert tree_s == pytest.approx(2 * math.ceil(math.log2(k)) * (0.02 + 0.08))


@pytest.mark.slow
def test_a_result_names_its_schedule_and_the_edges_that_it_lacks():
    problem = decentral.problem.quadratic(n=8, d=2)
    network = nx.path_graph(8)
    nx.set_edge_attributes(network, 0.5, "latency_s")
    on_network, on_uniform_links, ideal = (
        decentral.simulate(problem, graph, decentral.LocalSGD(0.05), cluster=cluster, stop=30.0)
        for graph, cluster in (
            (network, None),
            (nx.path_graph(8), Cluster(links=Links(0.5))),
            (nx.path_graph(8), None),
        )
    )
    assert on_network.info["collective"] == on_uniform_links.info["collective"] == "tree"
    assert list(on_network.info["notes"]) == ["the all-reduce runs as a tree"]
    assert "not neighbors in the topology" in on_uniform_links.info["notes"][1]
    assert not {"collective", "notes"} & ideal.info.keys()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["all_reduce", "diloco", "gossip", "dpsgd", "fedbuff"])
def test_why_names_the_line_that_limits_a_step(method):
    network = nx.Graph()
    nx.add_path(network, ["Oslo", "Lima", "Accra"], latency_s=0.005, **{RATE: 1e10})
    network.edges["Lima", "Accra"][RATE] = 1e7
    report = cost.compare_methods({"cluster": {"file": network} | H100}, algorithms=[method])
    # The best group of sites, which leaves Accra out, has a busiest link of its own.
    notes = [note for note in report.notes(why=True) if not note.startswith("All-reduce at")]
    (note,) = [note for note in notes if "busiest part" in note]
    assert "link from Lima to Accra" in note or "link from Accra to Lima" in note
    assert "10 MB/s" in note
