"""The emulation of links in live runs.

Stand-ins for the processes share a virtual clock, so no time is measured.
"""

import heapq
import itertools
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from decentral.cluster import Cluster, Links, NodeLinks
from decentral.cluster.traffic.transport import LinkTable, Transport, finish_times_ns
from decentral.live import support
from decentral.live.links import EmulatedLinks
from decentral.problem import quadratic
from decentral.protocol import Environment
from decentral.topology import named


class VirtualProcesses:
    """The part of ``Process`` that the emulation uses, for all ranks at once and with
    an instant wire.
    """

    def __init__(self, table, cluster, n):
        self.cause_ns, self.agenda, self.numbers, self.silent = 0, [], itertools.count(), False
        self.transports = [Transport(table, cluster, 0) for _ in range(n)]
        self.links = [EmulatedLinks(self, transport) for transport in self.transports]
        self.arrivals_ns = {}

    def new_slot(self):
        return str(next(self.numbers))

    def at(self, time_ns, function, *arguments):
        heapq.heappush(self.agenda, (time_ns, next(self.numbers), partial(function, *arguments)))

    def send_to(self, to, what, **fields):
        if not self.silent:
            self.at(self.cause_ns, partial(getattr(self.links[to], what), **fields))

    def send(self, message, source, target, at_departure=False):
        def deliver():
            self.arrivals_ns[message] = self.cause_ns

        def post(route):
            self.at(self.cause_ns, self.links[target].receive, source, route, deliver)

        link = self.transports[source].open(source, target)
        self.links[source].send(link, link.draw()[0], post, at_departure=at_departure)

    def run(self):
        while self.agenda:
            self.cause_ns, _, function = heapq.heappop(self.agenda)
            function()


@pytest.mark.parametrize("at_departure", [False, True])
@pytest.mark.parametrize(
    "links",
    [
        Links(0.25, 100.0),
        Links(0.25, nic_bytes_per_s=(300.0, 50.0, 100.0, 400.0, 200.0)),
        Links(0.25, 150.0, (300.0, 1e3, 1e3, 1e3, 1e3), duplex="half"),
    ],
)
def test_a_star_is_emulated_exactly(links, at_departure):
    rng, table = np.random.default_rng(0), LinkTable.of_graph(links, named("star", n=5), 100, 0)
    rows, start_ns = rng.integers(len(table), size=60), rng.integers(0, 15 * 10**9, 60)
    processes = VirtualProcesses(table, Cluster(links=links), 5)
    for message, row in enumerate(rows):
        ends = int(table.source[row]), int(table.target[row])
        processes.at(int(start_ns[message]), processes.send, message, *ends, at_departure)
    processes.run()
    expected_ns = finish_times_ns(table, rows, start_ns) + table.latency_ns[rows]
    assert (
        expected_ns > start_ns + table.latency_ns[rows] + table.transmission_ns[rows] + 1e6
    ).sum() > 10
    np.testing.assert_allclose(
        [processes.arrivals_ns[k] for k in range(60)], expected_ns, rtol=0, atol=100
    )


def test_a_posted_message_arrives_although_its_sender_has_died():
    links = Links(0.25, nic_bytes_per_s=100.0)
    processes = VirtualProcesses(
        LinkTable.of_graph(links, named("ring", n=4), 100, 0), Cluster(links=links), 4
    )
    processes.silent = True
    processes.send("last words", 0, 1)
    processes.at(500_000_000, processes.links[1].forget, 0)
    processes.run()
    assert processes.arrivals_ns == {"last words": 1_250_000_000}


@pytest.mark.parametrize(
    ("node_size", "nic_bytes_per_s", "count"),
    [(2, 1e6, 1), (2, np.inf, 0), (1, 1e6, 0), (4, 1e6, 0)],
)
def test_only_a_nic_that_workers_would_share_causes_a_warning(
    node_size, nic_bytes_per_s, count, recwarn
):
    cluster = Cluster(links=NodeLinks(node_size=node_size, nic_bytes_per_s=nic_bytes_per_s))
    run = SimpleNamespace(
        known_environments=[Environment(named("ring", n=4), cluster=cluster)],
        problems=[quadratic(4, d=1)],
    )
    support._warn_of_shared_nics(run)
    assert sum("NIC" in str(warning.message) for warning in recwarn) == count
