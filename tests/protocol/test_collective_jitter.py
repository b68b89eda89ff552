"""Under jitter, a collective takes the mean time of a simulation of its single messages."""

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import AllReduce, cost
from tests.helpers.networks import joined
from tests.helpers.pipelines import shapes
from tests.helpers.timelines import rows, timeline

SIZE_BYTES = 10**6
LATENCY_S = 1e-5
JITTERS = {
    "exponential": {"jitter": "exponential"},
    "narrow": {"jitter": "log_normal", "jitter_sigma": 0.3},
    "wide": {"jitter": "log_normal", "jitter_sigma": 1.0},
}
RATES = {"latency": np.inf, "mixed": 1e10, "bandwidth": 1e7}
pytestmark = pytest.mark.filterwarnings("ignore::decentral.RunWarning")


def duration_s(cluster, collective, n=None, topology="complete", gathered=False):
    trace = timeline(
        AllReduce(collective=collective),
        *joined(topology, cluster, n),
        decentral.StopAtGradients(1),
        patterns=("gradient",),
        model_bytes=SIZE_BYTES,
        gathered=gathered,
    )
    return rows(trace, "step")[0][0] - 1


def factors_of(jitter, repetitions=2000):
    """Return a function that draws the factors of some messages, shape (*shape, repetitions)."""
    rng = np.random.default_rng(0)
    sigma = jitter.get("jitter_sigma")
    if sigma is None:
        return lambda *shape: rng.exponential(size=(*shape, repetitions))
    return lambda *shape: rng.lognormal(-(sigma**2) / 2, sigma, (*shape, repetitions))


def ring_s(latencies_s, sending_s, steps, factors):
    """Send each piece once the previous one has arrived and the link is free."""
    received_s = free_s = 0 * factors(len(latencies_s))
    for _ in range(steps):
        free_s = np.maximum(received_s, free_s) + sending_s * factors(len(latencies_s))
        arrivals_s = free_s + latencies_s[:, None] * factors(len(latencies_s))
        received_s = np.maximum(received_s, np.roll(arrivals_s, 1, axis=0))
    return received_s.max(axis=0).mean()


def tree_s(tree, factors, chunks=50):
    """Send the chunks of a message to the root 0 and back. A link draws once for all of them."""

    def arrivals_s(ready_s, edge):
        chunk_s = SIZE_BYTES / chunks / edge.get("bandwidth_bytes_per_s", np.inf) * factors()
        sent_s = [0.0]
        for chunk_ready_s in ready_s:
            sent_s.append(np.maximum(sent_s[-1], chunk_ready_s) + chunk_s)
        return np.array(sent_s[1:]) + edge["latency_s"] * factors()

    edges = list(nx.bfs_edges(tree, 0))
    ready_s = dict.fromkeys(tree, 0 * factors(chunks))
    for parent, child in reversed(edges):
        up_s = arrivals_s(ready_s[child], tree[child][parent])
        ready_s[parent] = np.maximum(ready_s[parent], up_s)
    for parent, child in edges:
        ready_s[child] = arrivals_s(ready_s[parent], tree[child][parent])
    return np.max([times_s[-1] for times_s in ready_s.values()], axis=0).mean()


@pytest.mark.parametrize("jitter", JITTERS.values(), ids=JITTERS)
@pytest.mark.parametrize("rate", RATES.values(), ids=RATES)
@pytest.mark.parametrize(("k", "longest"), [(2, 1), (5, 1), (16, 1), (16, 100), (90, 1)])
def test_a_ring_takes_the_mean_time_of_its_messages(k, longest, rate, jitter):
    latencies_s = LATENCY_S * np.array([1] * (k - 1) + [longest])
    # The table holds the ring's links, and no detour shortens them.
    table_s = np.tile(latencies_s[:, None], k) * (1 - np.eye(k))
    links = {"latency_s": table_s.tolist(), "bandwidth_bytes_per_s": rate} | jitter
    factors = factors_of(jitter, 20_000 // k)
    expected_s = ring_s(latencies_s, SIZE_BYTES / k / rate, 2 * k - 2, factors)
    assert duration_s({"links": links}, "ring_by_rank", k) == pytest.approx(expected_s, rel=0.15)
    expected_s = ring_s(latencies_s, SIZE_BYTES / rate, k - 1, factors)
    gather_s = duration_s({"links": links}, "ring_by_rank", k, gathered=True)
    assert gather_s == pytest.approx(expected_s, rel=0.15)


@pytest.mark.parametrize("jitter", JITTERS.values(), ids=JITTERS)
@pytest.mark.parametrize("rate", RATES.values(), ids=RATES)
@pytest.mark.parametrize(("branches", "depth"), [(15, 1), (2, 3), (4, 3)])
@pytest.mark.parametrize("has_own_jitter", [False, True])
def test_a_tree_takes_the_mean_time_of_its_messages(branches, depth, rate, jitter, has_own_jitter):
    tree = nx.balanced_tree(branches, depth)
    nx.set_edge_attributes(tree, 5 * LATENCY_S, "latency_s")
    nx.set_edge_attributes(tree, rate, "bandwidth_bytes_per_s")
    cluster = {"file": tree, "links": jitter}
    if has_own_jitter and "jitter_sigma" in jitter:
        nx.set_edge_attributes(tree, jitter["jitter_sigma"], "jitter_sigma")
        cluster = {"file": tree}
    expected_s = tree_s(tree, factors_of(jitter, 500))
    assert duration_s(cluster, "tree", topology="network") == pytest.approx(expected_s, rel=0.15)


class Ring(decentral.NodeProtocol):
    """Pass on the pieces of one all-reduce in the simulator's event loop, and then compute."""

    keeps_order = True

    class Worker(decentral.Node):
        sent = 0

        def on_start(self):
            k = self.ctx.n_workers
            if self.sent < 2 * k - 2:
                self.ctx.send((self.ctx.rank + 1) % k)
            else:
                self.ctx.compute()
            self.sent += 1

        def on_message(self, message):
            self.ctx.apply(message)
            self.on_start()


@pytest.mark.parametrize("jitter", JITTERS.values(), ids=JITTERS)
@pytest.mark.parametrize(("k", "nodes"), [(4, 2), (12, 2), (12, 4)])
def test_a_ring_whose_messages_share_nics_matches_the_event_loop(k, nodes, jitter):
    placement = [worker % nodes for worker in range(k)]
    links = {"kind": "nodes", "placement": placement, "nic_bytes_per_s": 1e7} | jitter
    network = joined("ring", {"links": links}, k)
    settings = {"patterns": ("push",), "message_bytes": SIZE_BYTES / k}
    traces = [timeline(Ring(), *network, 8.0, seed, **settings) for seed in range(400 // k)]
    starts_s = [{row[2]: row[0] for row in rows(trace, "gradient_start")[::-1]} for trace in traces]
    expected_s = np.mean([max(by_worker.values()) for by_worker in starts_s])
    assert duration_s({"links": links}, "ring_by_rank", k) == pytest.approx(expected_s, rel=0.15)


def test_jitter_can_change_the_fastest_schedule():
    links = {"latency_s": 0.01, "bandwidth_bytes_per_s": 1e6, "nic_bytes_per_s": 4e6}
    for jitter, winner in (({}, "tree"), (JITTERS["wide"], "ring")):
        times_s = {
            kind: duration_s({"links": links | jitter}, kind, 32)
            for kind in ("auto", "ring", "tree")
        }
        assert times_s["auto"] == times_s[winner] == min(times_s.values())


@pytest.mark.parametrize("collective", ["ring", "tree"])
def test_the_replicas_of_a_pipeline_count_the_jitter_once(collective):
    links = {"latency_s": 0.1, "bandwidth_bytes_per_s": 1e6} | JITTERS["exponential"]
    trace = timeline(
        decentral.Pipeline(collective=collective),
        *joined("complete", {"links": links}, 16),
        60.0,
        patterns=("stages",),
        stages=shapes(2),
        stage_bytes=(SIZE_BYTES, SIZE_BYTES),
    )
    is_pool = np.array([op.instruction == "pool" for op in trace.ops])[trace.op]
    assert is_pool.sum() > 14
    assert trace.duration_s[is_pool] == pytest.approx(duration_s({"links": links}, collective, 8))


@pytest.mark.parametrize("method", ["all_reduce", "local_sgd"])
@pytest.mark.parametrize("kind", ["nodes", "table"])
def test_a_price_on_named_devices_counts_the_jitter(method, kind):
    def step_s(**jitter):
        links = {"kind": "nodes", "node_size": 1, "inter_latency_s": 0.5}
        if kind == "table":
            links = {"latency_s": (0.5 * (1 - np.eye(8))).tolist()}
        cluster = {"model": "125m", "hardware": {"device": "H100-SXM5"}, "links": links | jitter}
        return cost.price(method, cluster, workers=8).step_s

    steady_s = step_s()
    assert step_s(jitter="log_normal", jitter_sigma=1e-4) == pytest.approx(steady_s, rel=1e-3)
    assert step_s(jitter="exponential") > 1.5 * steady_s
