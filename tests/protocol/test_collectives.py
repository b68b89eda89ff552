"""Synchronous steps and collectives share links and NICs like every other message."""

import dataclasses
import math
from collections import Counter

import numpy as np
import pytest

import decentral
from decentral import AllReduce, Cluster, Faults, Links, Overlapped, Rounds, StopAtTime
from decentral.cluster import NodeLinks, Purpose, TableLinks
from decentral.cluster.random_streams import four_uniforms
from decentral.cluster.traffic.transport import LinkTable, finish_times_ns
from decentral.protocol import Requirements, StepCosts
from decentral.protocol.collectives import fastest_schedule, step_ns
from decentral.topology import named, named_directed
from tests.helpers.errors import raises_with

SIZE = 1000


class RandomNetwork:
    """A random link model, and the capacities that it stands for, which are derived
    without the library.
    """

    def __init__(self, rng, n):
        ties = rng.random() < 0.5

        def rates(*shape):
            return rng.choice([2e3, 4e3, 8e3], shape) if ties else rng.uniform(1e3, 1e4, shape)

        self.duplex, kind = str(rng.choice(["full", "half"])), rng.integers(3)
        self.site = rng.integers(3, size=n) if kind else np.zeros(n, int)
        self.nic, self.nic_rate = np.arange(n), rates(n)
        latency_s, window = rng.uniform(0.001, 0.02), float(rng.choice([math.inf, 50.0]))
        common = {"duplex": self.duplex, "tcp_window_bytes": window, "tcp_streams": 2}
        if kind == 0:
            bandwidth, latency = np.full((1, 1), rates()), np.full((1, 1), latency_s)
            self.links = Links(latency_s, float(bandwidth[0, 0]), tuple(self.nic_rate), **common)
        elif kind == 1:
            intra, inter, nic = rates(3).tolist()
            bandwidth, latency = (
                np.where(np.eye(3), intra, inter),
                np.where(np.eye(3), 1e-4, latency_s),
            )
            self.nic, self.nic_rate = self.site, np.full(3, nic)
            self.links = NodeLinks(
                None, 1e-4, intra, latency_s, inter, nic, placement=tuple(self.site), **common
            )
        else:
            bandwidth = np.where(np.eye(3), 9e3, rates(3, 3))
            latency = np.where(np.eye(3), 1e-4, rng.uniform(0.001, 0.02, (3, 3)))
            tables = (tuple(map(tuple, table.tolist())) for table in (latency, bandwidth))
            self.links = TableLinks(
                *tables, 1e-4, 9e3, tuple(self.nic_rate), placement=tuple(self.site), **common
            )
        self.link_rate = np.minimum(bandwidth, 2 * window / (latency + latency.T))

    def busiest_s(self, messages):
        """Return the seconds that the busiest link or NIC needs for some
        messages ``(source, target, bytes)``.
        """
        busy_s = Counter()
        for source, target, size in messages:
            busy_s["link", source, target] += (
                size / self.link_rate[self.site[source], self.site[target]]
            )
            out, into = self.nic[source], self.nic[target]
            if out != into:
                busy_s["out", out] += size / self.nic_rate[out]
                busy_s["in" if self.duplex == "full" else "out", into] += size / self.nic_rate[into]
        return max(busy_s.values(), default=0.0)

    def messages_of(self, collective, members):
        """Return the bytes that a collective sends over each link in total."""
        gathers = collective == "gather"
        kind = "auto" if gathers else collective
        ranks = np.array(sorted(members))
        schedule = fastest_schedule(self.links, ranks, SIZE, 0, kind, gathers=gathers)
        k = len(members)
        if k < 2:
            return []
        assert {*schedule.source} == {*schedule.target} == members
        total_bytes = SIZE * (k - 1) * (k if gathers else 2)
        assert schedule.sent_bytes.sum() == pytest.approx(total_bytes)
        return list(zip(schedule.source, schedule.target, schedule.sent_bytes, strict=True))


PROTOCOLS = {
    "mix": (Rounds(), "mix", None),
    "mix, overlap": (Rounds(overlap=True), "mix", None),
    "mix, push-sum": (Rounds(), "push_sum", None),
    "matchings": (Rounds("matchings"), "exchange", None),
    "random pairs": (Rounds("random_pairs"), "pairs", None),
    "average, ring": (Rounds(collective="ring"), "average", "ring"),
    "average, tree": (Rounds(collective="tree"), "average", "tree"),
    "average, gather": (Rounds(), "average", "gather"),
    "all-reduce, ring": (AllReduce(overlap=0.7, collective="ring"), "gradient", "ring"),
    "all-reduce, tree": (AllReduce(first=5, collective="tree"), "gradient", "tree"),
    "overlapped, ring": (Overlapped(collective="ring"), "batches", "ring"),
    "overlapped, tree": (Overlapped(collective="tree"), "batches", "tree"),
}


@pytest.mark.slow
@pytest.mark.sample(
    "average, gather-True", "all-reduce, tree-True", "overlapped, tree-True", "mix-False"
)
@pytest.mark.parametrize(
    ("name", "has_barrier"),
    [(name, True) for name in PROTOCOLS]
    + [(name, False) for name in PROTOCOLS if PROTOCOLS[name][2] is None],
)
def test_no_link_or_nic_carries_more_than_its_rate(name, has_barrier):
    """The busiest resource bounds each synchronization, or all of them together if
    they can overlap.
    """
    protocol, pattern, collective = PROTOCOLS[name]
    if collective is None:
        protocol = dataclasses.replace(protocol, barrier=has_barrier)
    requirements = Requirements(patterns=(pattern,), gathered=collective == "gather")
    costs = StepCosts(message_bytes=SIZE, model_bytes=SIZE)
    for seed in range(10):  # Each of the five graphs occurs with and without crashes.
        rng = np.random.default_rng(seed)
        n = int(rng.integers(5, 11))
        random = RandomNetwork(rng, n)
        crashes = seed % 2
        cluster = Cluster(
            # Short gradients keep the bound on the total tight.
            compute=1.0 if has_barrier else 0.2,
            links=random.links,
            faults=Faults(crash_every_s=15.0, down_s=2.0) if crashes else Faults(),
        )
        graph = named(("star", "ring", "complete", "path", "lollipop")[seed % 5], n=n)
        graph = named_directed("random_digraph", n=n, seed=seed) if pattern == "push_sum" else graph
        trace = protocol.timeline(
            protocol.environment(graph, requirements, cluster, costs), StopAtTime(80.0), seed
        )

        steps, op = {}, trace.ops[-1]
        for event in np.flatnonzero(trace.op == len(trace.ops) - 1):
            messages = steps.setdefault((trace.time_s[event], trace.duration_s[event]), [])
            operands = trace.operands[event, : len(op.operands)].tolist()
            if not op.is_group:
                messages += [(*operands, SIZE), (*operands[::-1], SIZE)]
                continue
            entries = slice(*trace.groups.start[operands[-1] : operands[-1] + 2])
            senders, receivers = trace.groups.sender[entries], trace.groups.addressee[entries]
            if collective is None:
                messages += [
                    (a, b, SIZE) for a, b in zip(senders, receivers, strict=True) if a != b
                ]
            else:
                messages += random.messages_of(
                    collective, set(senders[trace.groups.weight[entries] > 0].tolist())
                )
        assert len(steps) > 1
        free_s = 0.0
        if not has_barrier:
            delivered = [message for messages in steps.values() for message in messages]
            assert max(steps)[0] >= random.busiest_s(delivered) - 1e-6, seed
            continue
        for (end_s, duration_s), messages in steps.items():
            assert duration_s >= random.busiest_s(messages) - 1e-7, seed
            assert end_s - duration_s >= free_s - 1e-7, seed
            free_s = end_s


@pytest.mark.slow
def test_the_closed_form_of_a_step_equals_max_min_sharing():
    for seed in range(400):
        rng = np.random.default_rng(seed)
        n = int(rng.integers(2, 9))
        table = LinkTable.of_graph(RandomNetwork(rng, n).links, named("complete", n=n), SIZE, seed)
        links = np.flatnonzero(rng.random(len(table)) < rng.uniform(0.2, 1.2))
        expected_ns = (finish_times_ns(table, links) + table.latency_ns[links]).max(initial=0)
        assert step_ns(table, links) == pytest.approx(expected_ns, abs=20), seed


def test_messages_with_jitter_share_a_nic():
    """The hub's NIC is busy until it has sent, and received, all 8 messages, so a step takes the
    larger of two sums.
    """
    links = Links(nic_bytes_per_s=(1e3, *[math.inf] * 8), jitter="log_normal", jitter_sigma=0.3)
    environment = Rounds(barrier=True).environment(
        named("star", n=9),
        Requirements(patterns=("mix",)),
        Cluster(links=links),
        StepCosts(message_bytes=SIZE),
    )
    trace = Rounds(barrier=True).timeline(environment, StopAtTime(100.0), 0)

    def total_s(pairs, step):
        return sum(
            links.jitter_factor(four_uniforms(0, int(Purpose.LINK_JITTER), *pair, step))
            for pair in pairs
        )

    directions = [(0, leaf) for leaf in range(1, 9)], [(leaf, 0) for leaf in range(1, 9)]
    expected_s = [max(total_s(pairs, step) for pairs in directions) for step in range(8)]
    np.testing.assert_allclose(trace.duration_s[trace.op == 1][:8], expected_s, atol=1e-7)


def test_jitter_on_a_dense_graph_warns_that_it_is_slow():
    cluster = Cluster(links=Links(nic_bytes_per_s=1e3, jitter="exponential"))
    environment = Rounds().environment(
        named("complete", n=40),
        Requirements(patterns=("mix",)),
        cluster,
        StepCosts(message_bytes=SIZE),
    )
    with raises_with(
        UserWarning, "1,560", "cluster.links.jitter"
    ):  # The error spares the test the simulation.
        Rounds().timeline(environment, StopAtTime(1.0), 0)


def collective_s(links, n, kind, gathers=False):
    return fastest_schedule(links, np.arange(n), SIZE, 0, kind, gathers=gathers).duration_ns / 1e9


def test_collectives_pay_the_tcp_window_and_the_host_costs():
    """Two streams with windows of 50 bytes carry 1,000 bytes/s at a round-trip time of 0.1 s."""
    links = Links(
        0.05, tcp_window_bytes=50, tcp_streams=2, host_s_per_message=0.01, host_s_per_byte=1e-4
    )
    assert collective_s(links, 4, "ring") == pytest.approx(6 * (0.06 + 0.25 + 0.025))
    # The center of the star prepares three messages.
    assert collective_s(links, 4, "tree") == pytest.approx(2 * 0.06 + 1 + 3 * 0.1)
    assert collective_s(links, 4, "ring", gathers=True) == pytest.approx(3 * (0.06 + 1 + 0.1))


def test_a_gather_on_a_tree_sends_each_member_the_messages_that_it_lacks():
    schedule = fastest_schedule(Links(0.05), np.arange(6), SIZE, 0, "tree", gathers=True)
    assert np.bincount(schedule.target, schedule.sent_bytes).tolist() == [5 * SIZE] * 6


def test_the_messages_of_a_step_share_a_nic():
    half = Links(0.05, nic_bytes_per_s=1e3, duplex="half")
    assert collective_s(half, 4, "ring") == pytest.approx(6 * (0.05 + 2 * 0.25))
    # The sum of each node leaves it only once, while the mean arrives.
    assert collective_s(NodeLinks(3, nic_bytes_per_s=1e3), 6, "tree") == pytest.approx(1.0)


def diloco(compressor, links, collective="auto", n=16):
    """Return the duration of one mean of 4,096 float32 parameters, and the bytes that each
    worker sends for it.
    """
    problem = decentral.Problem.from_sample_loss(
        lambda w, sample: 0.5 * ((w - sample) ** 2).sum(),
        np.zeros(4096, np.float32),
        np.ones((n, 1)),
        dtype="float32",
    )
    algorithm = decentral.DiLoCo(
        {"kind": "sgd", "learning_rate": 0.05}, local_steps=1, compressor=compressor
    )
    result = decentral.simulate(
        problem,
        named("complete", n=n),
        algorithm,
        Rounds(collective=collective),
        cluster=Cluster(links=links),
        stop=decentral.StopAtGradients(n),
        record=decentral.Record(count=1),
    )
    trace = result.trace
    (duration_s,) = trace.duration_s[trace.op == len(trace.ops) - 1]
    return duration_s, result.metrics["bytes"][0, -1] / n


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compressor", "message_bytes", "messages"),
    [
        (None, 4 * 4096, 2 * 15 / 16),
        ("int8", 4096 + 4, 2 * 15 / 16),
        ("sign", 512 + 4, 2 * 15 / 16),
        ({"kind": "top_k", "fraction": 1 / 32}, 128 * 8, 15),
    ],
)
def test_quantized_messages_are_all_reduced_and_sparse_ones_gathered(
    compressor, message_bytes, messages
):
    duration_s, sent_bytes = diloco(compressor, Links(nic_bytes_per_s=4096.0))
    assert duration_s == pytest.approx(messages * message_bytes / 4096)
    assert sent_bytes == pytest.approx(messages * message_bytes)


@pytest.mark.slow
@pytest.mark.sample("links0-ring")
@pytest.mark.parametrize("collective", ["ring", "tree"])
@pytest.mark.parametrize(
    "links", [Links(0.1, 1e12), NodeLinks(4, inter_latency_s=0.01, nic_bytes_per_s=1e4)]
)
def test_8_bits_are_never_slower_than_32(links, collective):
    assert diloco("int8", links, collective)[0] < diloco(None, links, collective)[0]
