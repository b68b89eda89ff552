"""The network model as seen in simulations: shared resources, wide-area links, and the
saturation warning.
"""

import dataclasses
import json
import math
import tomllib
import warnings
from collections import defaultdict
from functools import partial

import numpy as np
import pytest

import decentral
from decentral import Cluster, Faults, Links, Node, NodeProtocol, load_cluster
from decentral.cluster import NodeLinks, TableLinks, cluster_names
from decentral.cluster.compute import Constant, Exponential, LogNormal
from decentral.cluster.traffic.transport import LinkTable, finish_times_ns
from decentral.protocol.gossip.mailbox import Mailbox
from decentral.protocol.gossip.poisson import Poisson
from decentral.protocol.gossip.rendezvous import Rendezvous
from decentral.protocol.pipelines.pipeline import Pipeline
from decentral.protocol.servers.federated import Federated
from decentral.protocol.servers.server import Server
from decentral.protocol.servers.spanning_tree import SpanningTree
from decentral.topology import named
from tests.helpers.errors import raises_invalid, warns_with
from tests.helpers.fair_sharing import reference_finish_s
from tests.helpers.paths import DATA
from tests.helpers.pipelines import shapes
from tests.helpers.timelines import rows, same_as_start, timeline

N = 6
SIZES = {"message_bytes": 100, "model_bytes": 150, "reply_bytes": 70, "error_bytes": 40}
COMPLETE, RING = named("complete", n=N), named("ring", n=N)
PIPELINES = named("pipelines", n=N, stages=3, broadcast=True)
PROTOCOLS = {
    "mailbox": (Mailbox(messages_per_gradient=2.0, reply=True), COMPLETE, {}),
    "rendezvous": (Rendezvous(), RING, {}),
    "poisson": (Poisson(max_utilization=0.7), COMPLETE, {}),
    "server": (Server(), COMPLETE, {"patterns": ("gradient",)}),
    "federated": (Federated(local_steps=1), COMPLETE, {"patterns": ("sync",)}),
    "regions": (Federated(local_steps=1, regions=3), COMPLETE, {"patterns": ("sync",)}),
    "spanning tree": (SpanningTree(everyone=True), COMPLETE, {"patterns": ("gradient",)}),
    "pipeline": (
        Pipeline("gpipe", micro_batches=8),
        PIPELINES,
        {"patterns": ("stages",), "stages": shapes(3), "local_steps": 8},
    ),
    "feedback": (Pipeline("dfa"), PIPELINES, {"patterns": ("feedback",), "stages": shapes(3)}),
}
"""Every node protocol, with a topology of N workers and the algorithm's requirements."""
ignores_saturation = pytest.mark.filterwarnings("ignore:.*is saturated")


@dataclasses.dataclass
class Transfer:
    """A message with a payload, as the nodes at its ends observe it."""

    link: object
    sent_ns: int
    arrived_ns: float = math.inf


def observe(protocol, topology, cluster, stop_s, seed=0, **requirements):
    """Simulate a protocol, and return the trace, the transfers in the order of sending, and the
    place of each rank.
    """
    transfers, places = {}, []

    def spy(create, ctx):
        transmit, node = ctx.transmit, create(ctx)
        on_arrival, places[:] = node.on_arrival, ctx.shared.places

        def note_sending(link, *arguments, **options):
            message = transmit(link, *arguments, **options)
            if link.message_bytes and not options.get("empty"):
                transfers[message] = Transfer(link, ctx.now_ns)
            return message

        def note_arrival(message):
            if message in transfers:
                transfers[message].arrived_ns = ctx.now_ns
            on_arrival(message)

        ctx.transmit, node.on_arrival = note_sending, note_arrival
        return node

    class Observed(type(protocol)):
        def nodes(self, environment, seed):
            return {
                rank: partial(spy, create)
                for rank, create in super().nodes(environment, seed).items()
            }

    observed = Observed(
        **{field.name: getattr(protocol, field.name) for field in dataclasses.fields(protocol)}
    )
    return (
        timeline(observed, topology, cluster, stop_s, seed, **requirements),
        list(transfers.values()),
        places,
    )


# -- every protocol follows the same rule ----------------------------------------------------------


def random_cluster(rng):
    """Return a cluster of N workers at three sites, or at one, whose network is about as slow
    as its gradients.
    """

    def rates(*shape):
        return rng.choice([100.0, 200.0, *rng.uniform(50, 600, 3), math.inf], shape).tolist()

    common = {
        "duplex": str(rng.choice(["full", "half"])),
        "latency_sigma": float(rng.choice([0.0, 0.5])),
    }
    latency_s, nics = float(rng.choice([0.0, 0.25])), tuple(rates(N))
    models = (
        Links(latency_s, rates(), nics, **common),
        Links(latency_s, rates(), up_bytes_per_s=nics, down_bytes_per_s=tuple(rates(2))),
        NodeLinks(2, 0.0, rates(), latency_s, rates(), float(rng.uniform(100, 400)), **common),
        TableLinks(
            tuple(map(tuple, latency_s * (1 - np.eye(3)))),
            tuple(map(tuple, rates(3, 3))),
            0.0,
            rates(),
            nics,
            **common,
        ),
    )
    faults = Faults(loss=0.2, crash_every_s=10.0, down_s=1.0) if rng.random() < 0.3 else Faults()
    compute = Constant(0.5) if rng.random() < 0.3 else LogNormal(0.5, 0.5)
    return Cluster(compute, models[rng.integers(4)].for_workers(N), faults)


def nic_rates_of(links, places, transfers):
    """Return the outgoing and incoming rates by rank. A server gets the fastest at its site."""
    rates = np.array(links.nic_rates(np.array(places)))
    for server in range(N, len(places)):
        clients = {transfer.link.source for transfer in transfers if transfer.link.target == server}
        workers = np.array([k for k in range(N) if server == N or k in clients], int)
        at_site = workers[links.site_of(workers) == links.site_of(np.array([places[server]]))]
        if len(at_site):
            rates[:, server] = rates[:, at_site].max(axis=1)
    return rates


def capacities_used(links, places, nic_rates, link):
    """Return the finite capacities that a link's messages use, by name.

    They are derived from the link model's settings.
    """
    ranks = link.source, link.target
    ends = np.array([places[rank] for rank in ranks])
    used = {("link", link.row): links.base(ends[:1], ends[1:])[1][0]}
    owners = links.site_of(ends).tolist() if isinstance(links, NodeLinks) else ranks
    if owners[0] != owners[1]:
        outgoing, incoming = nic_rates[:, list(ranks)]
        used["out", owners[0]] = outgoing[0]
        used["out" if links.duplex == "half" else "in", owners[1]] = incoming[1]
    return {name: capacity for name, capacity in used.items() if capacity < math.inf}


@pytest.mark.slow
@pytest.mark.sample("poisson", "spanning tree", "feedback")
@ignores_saturation
@pytest.mark.parametrize("name", PROTOCOLS)
def test_no_resource_carries_more_than_its_capacity_and_none_is_wasted(name):
    protocol, topology, requirements = PROTOCOLS[name]
    stop_s, slowed = 12.0, 0
    for seed in range(20):
        cluster = random_cluster(np.random.default_rng(seed))
        if isinstance(protocol, Pipeline):  # Pipelines do not support faults.
            cluster = dataclasses.replace(cluster, faults=Faults())
        _, transfers, places = observe(
            protocol, topology, cluster, stop_s, seed, **SIZES, **requirements
        )
        nic_rates = nic_rates_of(cluster.links, places, transfers)
        uses = [
            capacities_used(cluster.links, places, nic_rates, transfer.link)
            for transfer in transfers
        ]
        transfers, uses = (
            [t for t, used in zip(transfers, uses, strict=True) if used],
            list(filter(None, uses)),
        )
        sent_s = np.array([transfer.sent_ns for transfer in transfers]) / 1e9
        latency_s = np.array([transfer.link.latency_ns for transfer in transfers]) / 1e9
        finish_s = np.array([transfer.arrived_ns for transfer in transfers]) / 1e9 - latency_s
        sizes = np.array([transfer.link.message_bytes for transfer in transfers])
        capacities = {name: capacity for used in uses for name, capacity in used.items()}
        mask = np.array([[name in used for name in capacities] for used in uses], bool)
        if not capacities:
            continue

        # The messages that lie entirely within any interval must fit through each
        # resource in that time.
        for users, capacity in zip(mask.T, capacities.values(), strict=True):
            users = users & np.isfinite(finish_s)
            begin_s, end_s = sent_s[users], finish_s[users]
            carried = ((begin_s >= begin_s[:, None]) * sizes[users]) @ (end_s[:, None] <= end_s)
            assert (carried <= capacity * (np.maximum(end_s - begin_s[:, None], 0) + 1e-6)).all(), (
                seed
            )

        # No message is slower than under max-min fairness either.
        links, limits = (
            np.array([transfer.link.row for transfer in transfers]),
            np.array([*capacities.values()]),
        )
        expected_s = reference_finish_s(mask, limits, links, sent_s, sizes)
        due = expected_s + latency_s < stop_s - 1e-6
        np.testing.assert_allclose(
            finish_s[due], expected_s[due], rtol=0, atol=1e-6, err_msg=f"seed {seed}"
        )
        alone_s = sizes / np.where(mask, limits, np.inf).min(axis=1)
        slowed += np.count_nonzero((finish_s > sent_s + alone_s + 1e-3)[due])
    assert slowed > 10, "the clusters must produce contention"


@ignores_saturation
@pytest.mark.parametrize("name", PROTOCOLS)
def test_a_later_horizon_only_appends_events(name):
    protocol, topology, requirements = PROTOCOLS[name]
    links = NodeLinks(
        2, 0.0, 500.0, 0.1, nic_bytes_per_s=300.0, duplex="half", jitter="exponential"
    )
    cluster = Cluster(LogNormal(0.5, 0.5), links)
    short, longer = (
        timeline(protocol, topology, cluster, stop_s, **SIZES, **requirements)
        for stop_s in (17.3, 40.0)
    )
    same_as_start(longer, short, 17.3)


@dataclasses.dataclass(frozen=True)
class Scripted(NodeProtocol):
    """Workers send messages at given times.

    Each entry of ``script`` is ``(time_s, sender, receiver, has a payload)``.
    """

    script: tuple = ()

    class Worker(Node):
        def on_start(self):
            self.ctx.compute()
            for time_s, sender, *message in self.protocol.script:
                if sender == self.ctx.rank:
                    self.ctx.set_timer(time_s, message)

        def on_timer(self, tag):
            self.ctx.send(tag[0], model=tag[1])

        def on_message(self, message):
            if message.has_model:
                self.ctx.apply(message)
            else:
                self.ctx.send(message.sender)


SIMGRID = json.loads((DATA / "shared_cards.json").read_text())
"""Arrival times computed with SimGrid 3.32: model CM02, max-min sharing, no cross traffic
and no TCP window.
"""


@pytest.mark.parametrize("scenario", SIMGRID, ids=lambda scenario: scenario["name"])
def test_arrival_times_equal_those_of_simgrid(scenario):
    messages = sorted(scenario["messages"], key=lambda message: message["sent_s"])
    bandwidth = defaultdict(
        lambda: math.inf,
        {(m["source"], m["target"]): m["link_bytes_per_s"] or math.inf for m in messages},
    )

    class UnequalLinks(Links):
        def base(self, sources, targets):
            return np.zeros(len(sources)), np.array(
                [bandwidth[ends] for ends in zip(sources, targets, strict=True)]
            )

    nics = {
        key: tuple(rate or math.inf for rate in scenario[key])
        for key in ("up_bytes_per_s", "down_bytes_per_s")
    }
    protocol = Scripted(tuple((m["sent_s"], m["source"], m["target"], True) for m in messages))
    topology, cluster = (
        named("complete", n=len(nics["up_bytes_per_s"])),
        Cluster(links=UnequalLinks(**nics)),
    )
    trace = timeline(protocol, topology, cluster, 120.0, message_bytes=messages[0]["bytes"])
    sender = {slot: worker for _, _, worker, slot in rows(trace, "send")}
    arrived_s = {
        (sender[slot], worker): time_s for time_s, _, worker, slot in rows(trace, "receive")
    }
    assert arrived_s == pytest.approx(
        {(m["source"], m["target"]): m["arrived_s"] for m in messages}, abs=1e-4
    )


@pytest.mark.slow
def test_slow_clients_do_not_block_a_server_with_an_unlimited_nic():
    """Each of 20 clients computes for 10 s, uploads for 10 s and downloads for 10 s, which makes
    100 rounds in 3,000 s.
    """
    n = 20
    problem = decentral.Problem.from_sample_loss(
        lambda parameters, sample: 0.5 * ((parameters["w"] - sample["y"]) ** 2).sum(),
        {"w": np.zeros(249, np.float32)},  # With its version number, a message has 1,000 bytes.
        {"y": np.ones((n, 1))},
        dtype="float32",
    )
    algorithm = decentral.FedBuff({"kind": "sgd", "learning_rate": 0.1}, local_steps=10, buffer=5)
    cluster = Cluster(Constant(1.0), Links(bandwidth_bytes_per_s=100.0))
    result = decentral.simulate(
        problem,
        named("complete", n=n),
        algorithm,
        Federated(),
        cluster=cluster,
        stop=3000.5,
        record=decentral.Record(count=1),
    )
    assert result.trace.counts["answer"] == 2000


@pytest.mark.parametrize(
    "links", [Links(bandwidth_bytes_per_s=100.0), Links(nic_bytes_per_s=100.0)]
)
def test_a_queued_message_departs_when_its_predecessor_has_been_sent(links):
    departures_s = []

    class Burst(NodeProtocol):
        class Worker(Node):
            def on_start(self):
                self.ctx.compute()
                for _ in range(3 * (self.ctx.rank == 0)):
                    self.ctx.transmit(
                        self.ctx.link(1), None, None, on_departure=self.note_departure
                    )

            def note_departure(self, message):
                departures_s.append(self.ctx.now_s)

            def on_arrival(self, message):
                pass

    timeline(Burst(), named("complete", n=3), Cluster(links=links), 9.0, message_bytes=200)
    assert departures_s == [0, 2, 4]


def test_a_run_that_waits_only_for_a_shared_transmission_is_not_deadlocked():
    cluster = Cluster(links=Links(nic_bytes_per_s=1.0))
    assert (
        timeline(Server(), RING, cluster, 5.0, patterns=("gradient",), **SIZES).counts["pull"] == N
    )


# -- wide-area links -------------------------------------------------------------------------------

# iperf between cloud machines, as (round-trip time in ms, streams, Gb/s). Source: Erben, Mayer,
# Jacobsen: How can we train deep learning models across clouds and continents? (arXiv:2306.03163),
# cirquit/hivemind-multi-cloud at 654cc02.
ONE_STREAM = (
    (103.11, 1, 0.21),
    (157.09, 1, 0.13),
    (176.19, 1, 0.12),
    (253.1, 1, 0.08),
    (271.98, 1, 0.07),
    (131.45, 1, 0.16),
    (0.66, 1, 6.9),
    (15.3, 1, 1.52),
    (13.85, 1, 1.81),
    (51.22, 1, 0.45),
    (49.8, 1, 0.47),
)
MANY_STREAMS = (
    (0.665, 10, 6.84),
    (0.629, 1, 6.86),
    (0.63, 5, 6.75),
    (103.095, 10, 2.11),
    (103.137, 1, 0.21),
    (103.118, 20, 4.27),
    (103.084, 40, 6.17),
    (103.181, 5, 1.06),
    (103.134, 80, 6.22),
)


@pytest.mark.parametrize(("measurements", "mean_error"), [(ONE_STREAM, 0.07), (MANY_STREAMS, 0.04)])
def test_the_tcp_window_predicts_measured_throughput(measurements, mean_error):
    """The window of 2.7 MB and the NIC of 6.9 Gb/s were read from these measurements, so this
    tests the form of the law.
    """
    errors = []
    for round_trip_ms, streams, measured_gbit_per_s in measurements:
        links = Links(
            round_trip_ms / 2e3,
            nic_bytes_per_s=6.9e9 / 8,
            tcp_window_bytes=2.7e6,
            tcp_streams=streams,
        )
        gigabit_ns = LinkTable.between(links, [0], [1], 1e9 / 8, 0).transmission_ns[0]
        errors.append(abs(1e9 / gigabit_ns / measured_gbit_per_s - 1))
    assert np.mean(errors) < mean_error


def test_the_round_trip_time_adds_the_latencies_of_both_directions_but_no_host_costs():
    links = TableLinks(
        ((0.0, 0.1), (0.4, 0.0)), tcp_window_bytes=50.0, tcp_streams=2, host_s_per_message=3.0
    )
    table = LinkTable.between(links.placed([0, 1, 0]), [0, 1, 0], [1, 0, 2], 200.0, 0)
    np.testing.assert_allclose(table.transmission_ns, [1e9, 1e9, 0])


def test_host_costs_delay_messages_without_occupying_the_link():
    links = Links(0.5, 100.0, host_s_per_message=0.25, host_s_per_byte=0.02)
    script = (0.0, 0, 1, True), (0.0, 0, 1, True), (10.0, 1, 0, False)
    trace = timeline(
        Scripted(script), named("path", n=2), Cluster(links=links), 20.0, message_bytes=100
    )
    # The last message is the reply to a request, which has no cost per byte.
    assert [row[0] for row in rows(trace, "receive")] == [1 + 2.75, 2 + 2.75, 10.75 + 1 + 2.75]


def test_a_network_file_sets_nics_and_wide_area_costs():
    tables = tomllib.loads(cluster_names()["wan_five"].read_text())
    tables["links"] = tables["links"] | {
        "nic_bytes_per_s": [1, 2, 3, 4, 5],
        "tcp_window_bytes": 1e6,
        "tcp_streams": 4,
    }
    links = load_cluster(tables).links
    assert links.nic_rates(np.arange(5))[0].tolist() == [1, 2, 3, 4, 5]
    assert links.for_workers(10).nic_rates(np.arange(10))[0].tolist() == [
        1,
        1,
        2,
        2,
        3,
        3,
        4,
        4,
        5,
        5,
    ]
    assert (links.tcp_window_bytes, links.tcp_streams) == (1e6, 4)


@pytest.mark.parametrize(
    "settings",
    [
        {"tcp_window_bytes": 0.0},
        {"tcp_window_bytes": math.nan},
        {"tcp_streams": 0},
        {"tcp_streams": 1.5},
        {"host_s_per_message": -1.0},
        {"host_s_per_byte": math.inf},
        {"duplex": "half", "up_bytes_per_s": 1.0},
    ],
)
def test_invalid_settings_are_rejected(settings):
    with raises_invalid(f"cluster.links.{next(iter(settings))}"):
        Links(**settings)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("links", "message"),
    [
        (Links(tcp_window_bytes=1e6), "tcp_window_bytes .*latency"),
        (Links(0.1, jitter="exponential", jitter_sigma=0.5), "jitter_sigma .*log_normal"),
        (Links(0.1, 1e6, duplex="half"), "duplex .*nic_bytes_per_s"),
    ],
)
def test_settings_without_effect_are_reported(links, message):
    problem, algorithm = (
        decentral.problem.quadratic(n=N, d=2),
        decentral.ADPSGD({"kind": "sgd", "learning_rate": 0.1}),
    )
    with pytest.warns(UserWarning, match=message):
        decentral.simulate(
            problem, RING, algorithm, Mailbox(), cluster=Cluster(links=links), stop=3.0
        )


def test_a_gpu_of_a_packaged_node_sends_at_the_rate_of_its_port():
    table = LinkTable.between(load_cluster("nvlink_node").links, [0] * 7, range(1, 8), 360e9, 0)
    np.testing.assert_allclose(finish_times_ns(table, np.arange(7)) / 1e9, 7.0)


@pytest.mark.parametrize("links", [Links(nic_bytes_per_s=1e-9), Links(0.0, 1e-9), Links(1e12)])
def test_a_server_names_a_network_that_is_too_slow(links):
    with pytest.raises(decentral.RunFailed, match=r"^server: .*e\+\d+ s"):
        timeline(Server(), RING, Cluster(links=links), 10.0, patterns=("gradient",), **SIZES)


# -- saturation ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("graph", "links", "message"),
    [
        ("star", Links(0.0, 50.0), r"worker 1\D*worker 0\D*100 bytes/s\D*2\D*50"),
        ("star", Links(nic_bytes_per_s=400.0), r"incoming NIC\D*0 .* 1\.2\d"),
        (
            "ring",
            Links(up_bytes_per_s=(1e3, 1e3, 1e3, 1e3, 80.0, 1e3)),
            r"outgoing NIC\D*4 .* 1\.2\d",
        ),
        ("ring", Links(nic_bytes_per_s=150.0, duplex="half"), r"half-duplex NIC\D*\d .* 1\.3\d"),
        ("ring", NodeLinks(3, nic_bytes_per_s=50.0), r"NIC\D*\d \(\D*1\D*\)"),
        ("star", Links(1.0, tcp_window_bytes=100.0), r"worker 1\D*worker 0 .* tcp_streams"),
    ],
)
def test_the_warning_names_the_saturated_resource(graph, links, message):
    with pytest.warns(UserWarning, match=message):
        timeline(
            Mailbox(peer="cyclic"),
            named(graph, n=N),
            Cluster(links=links),
            1000.0,
            message_bytes=100,
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "nic_bytes_per_s", "stop_s"), [(64, 100.0, 60.0), (200, 500.0, 20.0)]
)
def test_an_overload_is_found_although_no_link_holds_two_messages(n, nic_bytes_per_s, stop_s):
    cluster = Cluster(links=Links(nic_bytes_per_s=nic_bytes_per_s))
    with warns_with(UserWarning, "NIC", "bytes/s"):
        timeline(
            Mailbox(peer="cyclic"), named("complete", n=n), cluster, stop_s, message_bytes=1000
        )


@pytest.mark.parametrize("nic_bytes_per_s", [10.0, 500.0])
def test_an_overload_is_found_although_it_ends_early(nic_bytes_per_s):
    faults = Faults(down=tuple((worker, 45.0, math.inf) for worker in range(N)))
    cluster = Cluster(links=Links(nic_bytes_per_s=nic_bytes_per_s), faults=faults)
    with warns_with(UserWarning, "NIC", "bytes/s"):
        timeline(Mailbox(), RING, cluster, 100.0, message_bytes=1000)


def test_a_protocol_of_the_user_is_warned_too():
    script = tuple((0.5 * k, 0, 1, True) for k in range(100))
    with pytest.warns(UserWarning, match=r"worker 0\D*worker 1\b.*bytes/s"):
        timeline(Scripted(script), RING, Cluster(links=Links(0.0, 100.0)), 50.0, message_bytes=100)


@pytest.mark.slow
@pytest.mark.sample("pipeline", "poisson", "spanning tree")
@pytest.mark.parametrize("name", sorted(PROTOCOLS.keys() - {"mailbox"}))
def test_bounded_queues_raise_no_alarm(name):
    """The network is the bottleneck of all these runs, but their senders wait for replies or
    limit their rates.
    """
    protocol, topology, requirements = PROTOCOLS[name]
    cluster = Cluster(LogNormal(0.1, 0.5), NodeLinks(2, 0.0, 400.0, nic_bytes_per_s=100.0))
    with warnings.catch_warnings(action="error"):
        # This is true of the shortest runs.
        warnings.filterwarnings("ignore", ".*longer than the whole run")
        for stop_s in np.geomspace(1, 500, 25).tolist():
            timeline(protocol, topology, cluster, stop_s, **SIZES, **requirements)


def test_clients_that_pile_up_at_a_server_raise_no_alarm():
    cluster = Cluster(Exponential(100.0), Links(down_bytes_per_s=150.0))
    with warnings.catch_warnings(action="error"):
        trace = timeline(
            Server(), named("ring", n=300), cluster, 50.0, patterns=("gradient",), **SIZES
        )
    assert trace.counts["evaluate"] - trace.counts["push"] > 50


@pytest.mark.slow
@pytest.mark.parametrize("stop_s", [30.0, 300.0])
def test_random_queues_below_full_load_raise_no_alarm(stop_s):
    cluster = Cluster(Exponential(1.0), Links(nic_bytes_per_s=100 / 0.8))
    with warnings.catch_warnings(action="error"):
        timeline(Mailbox(), named("ring", n=64), cluster, stop_s, message_bytes=100)
