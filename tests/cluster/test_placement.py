"""Tests that the link model places the workers, and that regions, servers and collectives
follow this placement.
"""

import math

import numpy as np
import pytest

import decentral
from decentral import AllReduce, Cluster, Faults, Federated, Links, Server, StopAtTime
from decentral.cluster import NodeLinks, TableLinks
from decentral.cluster.loading.placement import as_cluster
from decentral.protocol import Requirements, StepCosts
from decentral.topology import named
from tests.helpers.errors import raises_invalid, warns_with
from tests.helpers.networks import server_site

TABLE = ((0.0, 0.1, 0.4), (0.1, 0.0, 0.2), (0.4, 0.2, 0.0))


def environment_of(protocol, cluster, n):
    requirements = Requirements(patterns=(protocol.pattern,))
    costs = StepCosts(message_bytes=100, reply_bytes=100, model_bytes=100)
    return protocol.environment(named("complete", n=n), requirements, cluster, costs)


def events(protocol, cluster, n, op, stop_s=5.0):
    """Return the times, operands and durations of the events of one op."""
    trace = protocol.timeline(environment_of(protocol, cluster, n), StopAtTime(stop_s), 0)
    mine = trace.op == [each.name for each in trace.ops].index(op)
    return trace.time_s[mine], trace.operands[mine], trace.duration_s[mine]


def upload_s(protocol, cluster, n):
    """Return how long the first message of each worker takes to the server."""
    _, operands, duration_s = events(
        protocol, cluster, n, "push" if isinstance(protocol, Server) else "answer"
    )
    return duration_s[np.unique(operands[:, 0], return_index=True)[1]]


def regions_of(links, n, regions):
    """Return the server that replies to each worker."""
    _, operands, _ = events(
        Federated(regions=regions, region_steps=1000), Cluster(links=links), n, "answer"
    )
    return operands[np.unique(operands[:, 0], return_index=True)[1], 1].tolist()


@pytest.mark.parametrize(
    ("links", "n", "sites"),
    [
        (Links(), 3, [0, 0, 0]),
        (NodeLinks(2), 6, [0, 0, 1, 1, 2, 2]),
        (TableLinks(TABLE), 6, [0, 0, 1, 1, 2, 2]),
        (TableLinks(TABLE), 4, [0, 0, 1, 2]),
        (TableLinks(TABLE), 2, [0, 1]),
        (NodeLinks(placement=(1, 0, 1)), 3, [1, 0, 1]),
        (TableLinks(TABLE, placement=(2, 2, 0, 2)), 4, [2, 2, 0, 2]),
    ],
)
def test_sites(links, n, sites):
    assert (
        environment_of(Server(), Cluster(links=links), n)
        .cluster.links.site_of(np.arange(n))
        .tolist()
        == sites
    )


@pytest.mark.parametrize(
    ("protocol", "op"),
    [
        (Server(), "push"),
        (Federated(regions=3), "answer"),
        (AllReduce(collective="ring"), "step"),
        (decentral.Mailbox(), "receive"),
    ],
)
def test_nodes_and_a_table_of_the_same_cluster_agree(protocol, op):
    nodes = NodeLinks(2, intra_latency_s=0.01, inter_latency_s=0.3)
    table = TableLinks(((0, 0.3, 0.3), (0.3, 0, 0.3), (0.3, 0.3, 0)), same_latency_s=0.01)
    first, second = (events(protocol, Cluster(links=links), 6, op)[0] for links in (nodes, table))
    assert len(first)
    assert first.tolist() == second.tolist()


@pytest.mark.parametrize(
    ("links", "regions", "expected"),
    [
        (Links(0.1), 4, [1, 1, 2, 3, 3, 4]),
        (TableLinks(TABLE), 3, [1, 1, 2, 2, 3, 3]),
        (TableLinks(TABLE, placement=(2, 0, 2, 0, 0, 0)), 2, [2, 1, 2, 1, 1, 1]),
        (NodeLinks(2), 2, [1, 1, 1, 1, 2, 2]),
        (NodeLinks(placement=(1, 0, 1, 0, 1, 1)), 4, [3, 1, 3, 2, 4, 4]),
    ],
)
def test_regions_follow_the_sites(links, regions, expected):
    assert regions_of(links, 6, regions) == expected


def test_a_regional_server_is_at_the_site_of_its_workers():
    links = TableLinks(TABLE, same_latency_s=0.01, placement=(0, 1, 2, 0, 1, 2))
    np.testing.assert_allclose(upload_s(Federated(regions=3), Cluster(links=links), 6), 0.01)


def test_the_central_site_has_the_shortest_round_trips_on_asymmetric_links():
    for latencies_s in np.random.default_rng(0).uniform(size=(20, 5, 5)) * (1 - np.eye(5)):
        links = TableLinks(latencies_s.tolist())
        expected = (latencies_s + latencies_s.T).max(axis=1).argmin()
        site = server_site(named("ring", n=5), Cluster(links=links))
        assert site == links.central_worker(5) == expected


def test_a_ring_crosses_between_two_nodes_only_once_in_each_direction():
    """Each of the 6 steps sends 25 bytes through each NIC, however the workers are numbered."""
    for placement in ((0, 0, 1, 1), (0, 1, 0, 1)):
        cluster = Cluster(links=NodeLinks(nic_bytes_per_s=100.0, placement=placement))
        np.testing.assert_allclose(
            events(AllReduce(collective="ring"), cluster, 4, "step")[2], 6 * 0.25
        )


@pytest.mark.parametrize("protocol", [Server(), Federated()])
class TestServers:
    @pytest.mark.parametrize("site", [0, 1, 2])
    def test_site(self, protocol, site):
        """Site 1 has no worker."""
        cluster = Cluster(links=TableLinks(TABLE, placement=(2, 0, 2)), server_site=site)
        np.testing.assert_allclose(upload_s(protocol, cluster, 3), np.array(TABLE)[[2, 0, 2], site])

    @pytest.mark.parametrize(("rate", "expected_s"), [(None, 0.4), (math.inf, 0.1), (500.0, 0.8)])
    def test_nic(self, protocol, rate, expected_s):
        """Four workers with NICs of 1,000 bytes/s upload 100 bytes each at the same time."""
        cluster = Cluster(links=Links(nic_bytes_per_s=1000.0), server_nic_bytes_per_s=rate)
        np.testing.assert_allclose(upload_s(protocol, cluster, 4), expected_s)

    @pytest.mark.parametrize("n", [3, 4])
    def test_nic_at_a_site_without_workers(self, protocol, n):
        links = TableLinks(TABLE, site_nic_bytes_per_s=(1e9, 1e9, 1000.0), placement=(0,) * n)
        np.testing.assert_allclose(
            upload_s(protocol, Cluster(links=links, server_site=2), n), 0.4 + n * 0.1
        )

    def test_nodes(self, protocol):
        """A server in a node of its own receives all four messages through that node's NIC,
        unless it has a faster one.
        """
        links = NodeLinks(2, nic_bytes_per_s=1000.0)
        np.testing.assert_allclose(upload_s(protocol, Cluster(links=links, server_site=2), 4), 0.4)
        faster = Cluster(links=links, server_site=2, server_nic_bytes_per_s=math.inf)
        np.testing.assert_allclose(upload_s(protocol, faster, 4), 0.2)
        inside = Cluster(links=NodeLinks(4, nic_bytes_per_s=1.0), server_nic_bytes_per_s=2000.0)
        np.testing.assert_allclose(upload_s(protocol, inside, 4), 0.2)

    def test_side_of_a_partition(self, protocol):
        faults = Faults(partitions=((0.0, 100.0, 2),))
        cluster = Cluster(links=NodeLinks(2, 0.1), faults=faults, server_site=1)
        op = "push" if isinstance(protocol, Server) else "answer"
        assert set(events(protocol, cluster, 4, op)[1][:, 0].tolist()) == {2, 3}


@pytest.mark.parametrize(
    ("build", "rejected"),
    [
        (lambda: NodeLinks(), raises_invalid("cluster.links.node_size", got=None)),
        (lambda: NodeLinks(2, placement=(0, 0)), raises_invalid("cluster.links.node_size", got=2)),
        (
            lambda: TableLinks(TABLE, placement=(0, 3)),
            raises_invalid("cluster.links.placement", 2, got=3),
        ),
        (lambda: TableLinks(TABLE, placement=1), raises_invalid("cluster.links.placement", got=1)),
        (
            lambda: TableLinks(((0.3, 0.1), (0.1, 0.3))),
            raises_invalid("cluster.links.latency_s", "same_latency_s"),
        ),
        (
            lambda: TableLinks(TABLE, site_nic_bytes_per_s=(1.0, 2.0)),
            raises_invalid("cluster.links.site_nic_bytes_per_s", "(3,)"),
        ),
        (
            lambda: upload_s(
                Server(),
                Cluster(links=TableLinks(TABLE, nic_bytes_per_s=(1e3, 1e4)), server_site=2),
                2,
            ),
            raises_invalid("cluster.server_nic_bytes_per_s", 2, got=None),
        ),
        (
            lambda: Cluster(server_nic_bytes_per_s=0.0),
            raises_invalid("cluster.server_nic_bytes_per_s", got=0.0),
        ),
        (
            lambda: environment_of(Server(), Cluster(links=NodeLinks(placement=(0, 1))), 3),
            raises_invalid("cluster.links.placement", 2, 3),
        ),
        (
            lambda: environment_of(Server(), Cluster(server_site=1), 3),
            raises_invalid("cluster.server_site", 0),
        ),
        (
            lambda: environment_of(Federated(), Cluster(links=TableLinks(TABLE), server_site=3), 3),
            raises_invalid("cluster.server_site", 0, 2),
        ),
        (lambda: regions_of(NodeLinks(2), 6, 4), raises_invalid("protocol.regions", 3, got=4)),
        (
            lambda: regions_of(NodeLinks(placement=(0, 1, 1, 1)), 4, 4),
            raises_invalid("protocol.regions", 2, got=4),
        ),
    ],
)
def test_contradictions_are_rejected(build, rejected):
    with rejected:
        build()


def test_a_spec_states_the_placement():
    table = {
        "links": {"kind": "nodes", "placement": [1, 0]},
        "server_site": 1,
        "server_nic_bytes_per_s": 1e3,
    }
    assert as_cluster(table) == Cluster(
        links=NodeLinks(placement=(1, 0)), server_site=1, server_nic_bytes_per_s=1e3
    )


@pytest.mark.slow
def test_server_settings_without_a_server_warn():
    run = (
        decentral.problem.quadratic(n=2, d=2),
        named("path", n=2),
        decentral.SGD({"kind": "sgd", "learning_rate": 0.1}),
    )
    options = {"cluster": Cluster(server_nic_bytes_per_s=1e3), "stop": 3.0}
    decentral.simulate(*run, Server(), **options)
    with warns_with(UserWarning, "server_nic_bytes_per_s"):
        decentral.simulate(*run, AllReduce(), **options)
