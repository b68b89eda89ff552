"""The time of an all-reduce matches recorded programs, and obeys laws on random networks."""

import json
import math
import random

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import AllReduce, Cluster, Links, cost
from decentral.cluster import NodeLinks, TableLinks
from decentral.protocol import StepCosts
from tests.helpers.networks import joined, server_site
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
    links = NodeLinks(
        placement=(0, 0, 1, 1, 1, 1), intra_latency_s=0.01, inter_latency_s=1.0, inter_bytes_per_s=1
    )
    # The large site takes 2 * 3 steps for its ring, and 2 more to reach the members that send.
    # Between the sites, two rings each pass on two pieces of 2 bytes.
    assert all_reduce_s(Cluster(links=links), 8, "auto", "complete", 6) == pytest.approx(6.08)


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
def test_a_ring_on_identical_links_has_its_textbook_time(k):
    ring_s = all_reduce_s(Cluster(links=Links(0.02, 1e8)), 8e6, "ring", "path", k)
    assert ring_s == pytest.approx(2 * (k - 1) * (0.02 + 0.08 / k))


@pytest.mark.parametrize(("k", "depth"), [(16, 4), (17, 5), (64, 6)])
def test_with_nics_two_binary_trees_send_the_message_twice(k, depth):
    cluster = Cluster(links=Links(0.001, nic_bytes_per_s=1e6))
    tree_s = all_reduce_s(cluster, 1e6, "tree", "path", k)
    assert tree_s == pytest.approx(2 * depth * 0.001 + 2.0)


@pytest.mark.parametrize("fast_worker", range(4))
def test_the_worker_with_a_fast_nic_is_the_center_of_a_star(fast_worker):
    nics = tuple(np.where(np.arange(4) == fast_worker, 1e7, 1e6))
    cluster = Cluster(links=Links(0.1, nic_bytes_per_s=nics))
    assert all_reduce_s(cluster, 1e6, "auto", "path", 4) == pytest.approx(2 * 0.1 + 1.0)


def test_the_tree_starts_at_the_center_of_a_grid():
    graph = nx.convert_node_labels_to_integers(nx.grid_2d_graph(4, 4))
    nx.set_edge_attributes(graph, 0.1, "latency_s")
    assert all_reduce_s(graph, 8) == pytest.approx(2 * 4 * 0.1)


@pytest.mark.parametrize("seed", range(3))
def test_the_ring_of_a_table_does_not_follow_its_rows(seed):
    generator = np.random.default_rng(seed)
    places = generator.random((20, 2))
    times_s = []
    for _ in range(3):
        places = generator.permutation(places)
        table_s = np.linalg.norm(places[:, None] - places, axis=2)
        times_s.append(all_reduce_s(Cluster(links=TableLinks(table_s)), 8, "ring", "path", 20))
    graph = nx.from_numpy_array(table_s, edge_attr="latency_s")
    assert times_s == pytest.approx([all_reduce_s(graph, 8, "ring")] * 3, rel=0.05)


def test_the_regions_of_a_table_follow_its_rows():
    continent = np.arange(4) % 2
    table_s = np.where(continent[:, None] == continent, 0.001, 0.1) * (1 - np.eye(4))
    protocol = decentral.Federated(regions=2)
    environment = protocol.environment(
        decentral.topology.named("complete", n=4),
        decentral.HALoS().requirements(None),
        Cluster(links=TableLinks(table_s)),
    )
    assert list(protocol.server_places(environment))[1:] == [0, 2]


def radios(seed, n=30):
    """Return a network whose longer links lose more, and have random bandwidths."""
    rng = random.Random(seed)
    graph = nx.random_geometric_graph(n, 0.45, seed=seed)
    for source, target, edge in graph.edges(data=True):
        distance = math.dist(graph.nodes[source]["pos"], graph.nodes[target]["pos"]) / 0.45
        edge.update(latency_s=0.01, loss=0.95 * distance**3 * rng.random())
        edge[RATE] = 10 ** rng.uniform(6, 8)
    return graph


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [8, 1e6])
@pytest.mark.parametrize("seed", range(3))
def test_deleting_lossy_links_hardly_speeds_up_an_all_reduce(seed, size_bytes):
    graph = radios(seed)
    whole_s = all_reduce_s(graph, size_bytes)
    for most_loss in (0.5, 0.3, 0.2):
        lossy = [(*ends,) for *ends, loss in graph.edges(data="loss") if loss > most_loss]
        graph.remove_edges_from(lossy)
        if nx.is_connected(graph):
            assert whole_s < 1.1 * all_reduce_s(graph, size_bytes)


def test_the_tree_prefers_edges_whose_own_loss_is_below_the_general_one():
    graph = nx.complete_graph(5)
    nx.set_edge_attributes(graph, 0.1, "latency_s")
    nx.add_path(graph, range(5), loss=0.0)
    assert all_reduce_s({"file": graph, "faults": {"loss": 0.9}}, 8) == pytest.approx(4 * 0.1)


def ring_with(n, **of_one_edge):
    graph = nx.cycle_graph(n)
    graph.edges[2, 3].update(of_one_edge)
    return graph


def notes_of(graph, protocol=None, **links):
    cluster = {"links": {"latency_s": 0.1} | links}
    return " ".join(cost.price("sgd", cluster, protocol, graph, parameters=100).notes)


@pytest.mark.slow
def test_only_the_bytes_on_a_lossy_edge_are_sent_again():
    graph = nx.star_graph(15)
    nx.set_edge_attributes(graph, 0.1, "latency_s")
    reliable = cost.price("sgd", graph, parameters=100)
    graph.edges[0, 1]["loss"] = 0.5
    lossy = cost.price("sgd", graph, parameters=100)
    assert lossy.sent_bytes == pytest.approx(16 / 15 * reliable.sent_bytes)


@pytest.mark.slow
def test_a_note_names_a_lossy_link_that_more_than_doubles_the_time():
    ring = AllReduce(collective="ring")
    assert "from 2 to 3, which loses 90%" in notes_of(ring_with(8, loss=0.9), ring)
    assert "loses" not in notes_of(ring_with(8, loss=0.4), ring)
    assert "loses" not in notes_of(ring_with(8, loss=0.9))


@pytest.mark.slow
@pytest.mark.parametrize("attribute", ["loss", "jitter_sigma"])
def test_a_note_says_if_only_noise_makes_the_graph_a_slower_network(attribute):
    graph = ring_with(16, **{attribute: 0.001})
    assert f"attribute {attribute} makes the graph a physical network" in notes_of(graph)
    assert "1.6 s instead of 0.2 s" in notes_of(graph)
    problem = decentral.problem.quadratic(n=16, d=2)
    cluster = Cluster(links=Links(0.1))
    result = decentral.simulate(problem, graph, decentral.SGD(0.1), cluster=cluster, stop=9.0)
    assert "physical network" in decentral.Comparison([result]).table()

    assert "physical" not in notes_of(nx.compose(nx.complete_graph(16), graph))
    nx.set_edge_attributes(graph, 0.1, "latency_s")
    assert "physical" not in notes_of(graph)


@pytest.mark.parametrize("lossy_worker", [0, 5])
@pytest.mark.parametrize("latency_s", [0.0, 0.1])
def test_a_server_and_a_spanning_tree_avoid_lossy_links(lossy_worker, latency_s):
    graph = nx.complete_graph(8)
    for *ends, edge in graph.edges(data=True):
        edge.update(latency_s=latency_s, loss=0.5 * (lossy_worker in ends), **{RATE: 1e4})
    graph.edges[1, 2]["loss"] = 0.9
    topology, cluster = joined(graph)
    assert server_site(topology, cluster) not in (lossy_worker, 1, 2)

    protocol = decentral.SpanningTree(root=1)
    requirements = decentral.SGD().requirements(None)
    environment = protocol.environment(topology, requirements, cluster, StepCosts(model_bytes=100))
    assert protocol.parents(environment, 0)[2] not in (1, lossy_worker)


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
@pytest.mark.parametrize(("collective", "shape"), [("auto", "tree"), ("ring", "ring")])
def test_a_note_names_the_schedule_of_a_gather(collective, shape):
    cluster = {"compute": 1.0, "links": {"latency_s": 0.5}}
    protocol = decentral.Rounds(collective=collective)
    price = decentral.cost.price("sparse_loco", cluster, protocol, workers=8, parameters=1e6)
    assert price.network_notes[0].endswith(f"so they are gathered along a {shape}.")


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
