"""A server's NIC does not follow the order of the workers, and a note says if it limits a run."""

import itertools
from dataclasses import replace

import networkx as nx
import pytest

import decentral
from decentral import Cluster, Links
from decentral.protocol import StepCosts
from tests.helpers.networks import joined, server_site

COSTS = StepCosts(message_bytes=1000, reply_bytes=1000, model_bytes=1000)
PROTOCOLS = {
    "server": (decentral.Server(), decentral.SGD()),
    "federated": (decentral.Federated(), decentral.FedBuff(local_steps=1)),
}


def gradients(name, topology, cluster):
    protocol, algorithm = PROTOCOLS[name]
    environment = protocol.environment(topology, algorithm.requirements(None), cluster, COSTS)
    return protocol.timeline(environment, decentral.StopAtTime(100.0), 0).gradients_of_workers.sum()


@pytest.mark.parametrize("name", PROTOCOLS)
def test_the_order_of_the_workers_does_not_change_the_throughput(name):
    topology = decentral.topology.named("complete", n=3)
    counts = [
        gradients(name, topology, Cluster(links=Links(0.1, up_bytes_per_s=rates)))
        for rates in itertools.permutations([1e5, 1e3, 2e3])
    ]
    assert counts == pytest.approx([counts[0]] * 6, rel=0.02)


@pytest.mark.parametrize("fast_site", range(4))
def test_the_server_takes_the_site_with_the_fastest_nic(fast_site):
    graph = nx.path_graph(4)
    nx.set_edge_attributes(graph, 0.1, "latency_s")
    nx.set_node_attributes(graph, 1e3, "nic_bytes_per_s")
    graph.nodes[fast_site]["nic_bytes_per_s"] = 1e5
    assert server_site(*joined(graph)) == fast_site


def test_each_regional_server_takes_the_fastest_nic_of_its_region():
    protocol = decentral.Federated(regions=2)
    environment = protocol.environment(
        decentral.topology.named("complete", n=4),
        decentral.HALoS().requirements(None),
        Cluster(links=Links(nic_bytes_per_s=(1.0, 2.0, 4.0, 3.0))),
        COSTS,
    )
    table = protocol.links(environment, 0)
    receivers_nics = table.capacity_bytes_per_s[table.resources[:, 2]]
    assert [receivers_nics[table.target == server][0] for server in (4, 5, 6)] == [4.0, 2.0, 4.0]
    # The side of a partition does not depend on the NICs.
    assert list(protocol.server_places(environment)) == [0, 0, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("up_bytes_per_s", "server_bytes_per_s", "has_note"),
    [(8.0, None, True), (8.0, 8.0, False), (1e5, None, False)],
)
def test_a_note_names_the_setting_if_the_default_nic_limits_a_run(
    up_bytes_per_s, server_bytes_per_s, has_note
):
    cluster = Cluster(
        {"kind": "exponential"},
        Links(up_bytes_per_s=up_bytes_per_s),
        server_nic_bytes_per_s=server_bytes_per_s,
    )
    problem = decentral.problem.quadratic(n=8, d=2)
    methods = [decentral.FedBuff(0.01, local_steps=1)]
    runs = decentral.compare(problem, "complete", methods, cluster=cluster, stop=100.0)
    assert ("cluster.server_nic_bytes_per_s" in runs.table()) == has_note


def test_a_server_gets_the_fastest_rate_of_each_direction():
    protocol, algorithm = PROTOCOLS["server"]
    cluster = Cluster(links=Links(up_bytes_per_s=(1.0, 2.0), down_bytes_per_s=(20.0, 3.0)))
    topology = decentral.topology.named("complete", n=2)
    table = protocol.links(
        protocol.environment(topology, algorithm.requirements(None), cluster, COSTS), 0
    )
    capacities = table.capacity_bytes_per_s[table.resources]
    assert (capacities[table.source == 2, 1] == 2.0).all()
    assert (capacities[table.target == 2, 2] == 20.0).all()


@pytest.mark.parametrize("narrow_site", [0, 3])
def test_a_server_avoids_the_site_with_narrow_lines_even_if_that_is_more_central(narrow_site):
    graph = nx.complete_graph(5)
    for *ends, edge in graph.edges(data=True):
        is_narrow = narrow_site in ends
        edge["latency_s"] = 0.019 if is_narrow else 0.02
        edge["bandwidth_bytes_per_s"] = 100.0 if is_narrow else 1e9
    assert server_site(*joined(graph)) != narrow_site
    topology, cluster = joined(graph)
    assert server_site(topology, replace(cluster, server_site=narrow_site)) == narrow_site


def test_the_shortlist_of_a_large_network_has_the_center_and_the_widest_site():
    graph = nx.path_graph(101)
    nx.set_edge_attributes(graph, 0.01, "latency_s")
    assert server_site(*joined(graph)) == 50
    nx.set_node_attributes(graph, 1e3, "nic_bytes_per_s")
    graph.nodes[99]["nic_bytes_per_s"] = 1e5
    assert server_site(*joined(graph)) == 99
