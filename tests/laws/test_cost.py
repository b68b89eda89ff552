"""Better hardware never slows a method, and two descriptions of one cluster cost the same."""

import contextlib
import functools
import json

import networkx as nx
import numpy as np
import pytest
from run_versus_cost import TOLERANCE, tiny_problem
from shorter_plans import unequal_sites

import decentral
from decentral import cost
from tests.helpers.laws import (
    FEDERATED,
    GOSSIP,
    ON_CLUSTERS,
    OPTIONALLY_COMPRESSED,
    OVERLAPPED,
    PIPELINES,
    WITH_INBOX,
    WITH_OPTIMIZER,
    Draw,
    having,
)

pytestmark = pytest.mark.slow

PRICED = ON_CLUSTERS | {"optical_dfa"}
ALL_REDUCES = [("sgd", seed) for seed in range(8)]
"""Past faults of the all-reduce showed on only about one cluster in five."""
DENSE = {"layers": 16, "hidden": 2048, "heads": 16, "ffn": 8192, "vocab": 32000, "sequence": 2048}
EXPERTS = DENSE | {"layers": 8, "moe": {"experts": 8, "top_k": 2, "ffn": 4096}}
MODELS = (DENSE, DENSE | {"layers": 32, "hidden": 3072}, EXPERTS)
H100 = {"device": "H100-SXM5-80GB"}
LAYOUTS = [
    {"tp": 2},
    {"pp": 2},
    {"pp": 2, "recompute": "full"},
    {"micro_batch": 1},
    {"sharding": "none"},
    {"sharding": "zero_1", "micro_batch": 1},
]


def links_of(kind: str, workers: int, latency_s: float, bytes_per_s: float) -> dict:
    if kind == "uniform":
        return {"kind": kind, "latency_s": latency_s, "nic_bytes_per_s": bytes_per_s}
    if kind == "nodes":
        return {"node_size": 8, "inter_latency_s": latency_s / 30, "nic_bytes_per_s": bytes_per_s}
    sites = np.arange(2 if kind == "sites" else workers)
    distances = np.abs(sites[:, None] - sites)
    return {
        "kind": kind,
        "latency_s": (latency_s * distances).tolist(),
        "bandwidth_bytes_per_s": (bytes_per_s / np.maximum(distances, 1)).tolist(),
        "same_bytes_per_s": 2e11,
    }


def draw_machines(draw: Draw, kinds=("sites", "table", "uniform", "nodes"), models=MODELS) -> dict:
    """Return a cluster of GPUs. A worker is a part of a node, a node or several nodes."""
    workers = draw.choice("workers", [2, 4, 4, 8])
    model = draw.choice("model", models)
    # The largest model must fit into memory with the state of any method.
    devices = draw.choice("devices", [8, 16, 64] if model["layers"] > 16 else [2, 8, 16, 32])
    latency_s = 10 ** draw.uniform("latency", -5, -1.5)
    bytes_per_s = 10 ** draw.uniform("bandwidth", 8.5, 11)
    cluster = {
        "model": model,
        "hardware": H100,
        "workers": workers,
        "devices": workers * devices,
        "batch": devices * draw.choice("batch", [2, 8]),
        "links": links_of(draw.choice("links", kinds), workers, latency_s, bytes_per_s),
    }
    if draw.method == "optical_dfa":
        count = draw.choice("optical units", [2, 512])
        cluster["optical_units"] = {"device": "LightOn OPU Gen-3", "count": count}
    return cluster | draw.some(0.3, speeds=[[1.0, 0.6]])


def price(method: str, cluster: dict, **settings) -> cost.Price:
    print(method, settings, cluster)  # pytest shows this if the test fails.
    return _price(json.dumps([{"kind": method, **settings}, cluster]))


@functools.cache
def _price(inputs: str) -> cost.Price:
    method, cluster = json.loads(inputs)
    return cost.price(method, cluster, topology="path" if method["kind"] == "relay_sgd" else None)


def assert_not_slower(method: str, worse: dict, better: dict, **better_settings) -> None:
    # Methods that never wait exchange more on a better cluster, which costs some of their compute.
    # In a pipeline, faster stages can make more messages share a NIC.
    least_ratio = 0.85 if method in GOSSIP | OVERLAPPED | PIPELINES else 0.97
    before = price(method, worse).performance
    after = price(method, better, **better_settings).performance
    assert after.tokens_per_s / before.tokens_per_s > least_ratio, (before.layout, after.layout)


def assert_search_matches(method: str, cluster: dict, layout: dict) -> None:
    """Assert that the searched layout is as fast as a fixed one, if that one is valid and fits."""
    price(method, cluster)
    fixed = cluster | {"parallelism": layout}
    with contextlib.suppress(decentral.InvalidInput):
        performance = price(method, fixed).performance
        if performance.memory_bytes < 0.9 * performance.memory_capacity_bytes:
            assert_not_slower(method, fixed, cluster)


def assert_equally_fast(method: str, first: dict, second: dict) -> None:
    assert_not_slower(method, first, second)
    assert_not_slower(method, second, first)


@pytest.mark.law(PRICED, kept=ALL_REDUCES)
def test_better_links_never_slow_a_method(draw):
    cluster = draw_machines(draw)
    for factor in (2.0, 4.0, 16.0):
        assert_not_slower(draw.method, cluster, cluster | {"bandwidth_factor": factor})
    assert_not_slower(draw.method, cluster, cluster | {"latency_factor": 0.1})


@pytest.mark.law(PRICED, kept=[("optical_dfa", 0), ("acco", 0), ("sgd", 0)])
def test_better_devices_never_slow_a_method(draw):
    cluster = draw_machines(draw)
    values = {"peak_flops_per_s": 10 ** draw.uniform("peak", 14, 15), "memory_bytes": 80e9}
    if "node_size" not in cluster["links"]:
        values["node_bytes_per_s"] = 10 ** draw.uniform("inner bandwidth", 10, 11.6)
    cluster["hardware"] = H100 | values
    for name, value in values.items():
        doubled = cluster["hardware"] | {name: 2 * value}
        assert_not_slower(draw.method, cluster, cluster | {"hardware": doubled})
    if "speeds" in cluster:
        assert_not_slower(draw.method, cluster, cluster | {"speeds": [1.0]})


@pytest.mark.law(PRICED, count=2)
def test_newer_devices_at_either_site_never_slow_a_method(draw):
    cluster = draw_machines(draw, kinds=["sites"]) | {"speeds": [1.0]}
    older = {"device": "A100-SXM4-80GB"}
    first = cluster | {"sites": {"a": older, "b": {}}}
    assert_not_slower(draw.method, first, cluster)
    if draw.method not in FEDERATED | PIPELINES:  # A server or the first stage is at site a.
        assert_equally_fast(draw.method, first, cluster | {"sites": {"a": {}, "b": older}})


@pytest.mark.law(OPTIONALLY_COMPRESSED)
def test_smaller_messages_never_slow_a_method(draw):
    cluster = draw_machines(draw)
    assert_not_slower(draw.method, cluster, cluster, compressor="int8")


@pytest.mark.law(PRICED, kept=ALL_REDUCES)
def test_the_searched_layout_is_as_fast_as_a_fixed_one_that_fits(draw):
    cluster = draw_machines(draw)
    for layout in ({"sharding": "zero_3"}, draw.choice("layout", LAYOUTS)):
        assert_search_matches(draw.method, cluster, layout)


@pytest.mark.law(PRICED, kept=ALL_REDUCES[:4])
def test_the_search_finds_micro_batches_that_are_no_power_of_two(draw):
    cluster = draw_machines(draw, models=[DENSE])
    micro_batch = draw.choice("micro-batch", [5, 7, 11])
    cluster["batch"] = 9 * micro_batch * cluster["devices"] // cluster["workers"]
    assert_search_matches(draw.method, cluster, {"micro_batch": micro_batch})


@pytest.mark.parametrize("method", ["pipedream", "gpipe"])
def test_the_searched_layout_of_a_pipeline_with_experts_is_as_fast_as_a_fixed_one(method):
    cluster = {"model": EXPERTS, "hardware": H100, "workers": 4, "devices": 128, "batch": 256}
    cluster["links"] = {"node_size": 8, "inter_latency_s": 2.4e-4, "nic_bytes_per_s": 3.25e9}
    assert_not_slower(method, cluster | {"parallelism": {"micro_batch": 1}}, cluster)


@pytest.mark.law(PRICED - FEDERATED)  # A server shares a site, whereas uniform links have none.
def test_uniform_links_cost_the_same_as_sites_of_one_worker(draw):
    cluster = draw_machines(draw, kinds=["uniform"])
    links = cluster["links"]
    latencies_s = links["latency_s"] * (1 - np.eye(cluster["workers"]))
    sites = links | {"kind": "sites", "latency_s": latencies_s.tolist()}
    assert_equally_fast(draw.method, cluster, cluster | {"links": sites})


@pytest.mark.law({"sgd", "diloco", "acco", "demo"}, kept=ALL_REDUCES)
def test_on_named_devices_a_collective_takes_as_long_on_uniform_links_as_on_their_table(draw):
    cluster = draw_machines(draw, kinds=["uniform"])
    links = cluster["links"]
    links |= draw.some(0.5, bandwidth_bytes_per_s=[1e8], up_bytes_per_s=[[1e9, 1e7, 3e7]])
    latencies_s = links["latency_s"] * (1 - np.eye(cluster["workers"]))
    table = links | {"kind": "table", "latency_s": latencies_s.tolist()}
    expected_s = price(draw.method, cluster).step_s
    assert price(draw.method, cluster | {"links": table}).step_s == pytest.approx(expected_s)


@pytest.mark.law({"sgd", "diloco", "dpsgd", "optical_dfa"}, count=2)
def test_totals_cost_the_same_as_the_values_per_worker(draw):
    file = draw.choice("file", ["a40_25gbe", "jean_zay_a100", "nvlink_node"])
    clusters = [draw_machines(draw)]
    if draw.method != "optical_dfa":
        clusters.append({"file": file, "model": DENSE, "workers": 4, "batch": 16, "devices": 32})
    for cluster in clusters:
        reworded = dict(cluster)
        devices = {"devices_per_worker": reworded.pop("devices") // cluster["workers"]}
        reworded["hardware"] = cluster.get("hardware", {}) | devices
        reworded["global_batch"] = reworded.pop("batch") * cluster["workers"]
        same = price(draw.method, reworded)
        assert same.performance.devices == cluster["devices"]
        assert same.step_s == pytest.approx(price(draw.method, cluster).step_s, rel=1e-6)


@pytest.mark.law({"sgd", "local_sgd", "diloco"})
def test_the_bytes_between_nodes_hardly_depend_on_whether_a_worker_is_a_node_or_half(draw):
    cluster = draw_machines(draw, kinds=["nodes"]) | {"devices": 32, "batch": 16, "model": DENSE}
    whole, half = (
        workers * price(draw.method, cluster | {"workers": workers}).between_sites_bytes
        for workers in (4, 8)
    )
    assert whole == pytest.approx(half, rel=0.25)


@pytest.mark.parametrize("devices", [8, 64, 256])
@pytest.mark.parametrize("links", ["sites", "uniform", "table"])
def test_a_slow_link_between_two_sites_carries_the_gradient_once(links, devices):
    cluster = {"model": DENSE, "workers": 2, "hardware": H100 | {"devices_per_worker": devices}}
    cluster["links"] = links_of(links, 2, 1e-5, 1e7)
    gradient_bytes = 2 * cost.model_from(DENSE).parameters
    assert 1 <= price("sgd", cluster).step_s / (gradient_bytes / 1e7) < 1.1


@pytest.mark.law(
    ON_CLUSTERS - PIPELINES,
    count=2,
    kept=[(name, 0) for name in ("sgd", "a2cid2", "acco", "dgd", "rfast")],
)
def test_a_long_run_has_the_throughput_of_its_price(draw):
    method = draw.method
    cluster = draw_machines(draw)
    settings = {}
    if method in ("sgd", "acco", "diloco", "a2cid2", "dpsgd"):
        settings = draw.some(0.4, cuts=[{"stages": 2, "compressor": "int8"}])
    estimate = price(method, cluster, **settings)
    assert not any("queue without bound" in note for note in estimate.notes)
    if method in WITH_INBOX:  # These links are slow enough to make the workers skip messages.
        cluster["links"] = links_of(
            draw.choice("slow", ["uniform", "table"]), estimate.workers, 1e-3, 1e7
        )
        estimate = price(method, cluster)
        assert any("left out" in note for note in estimate.notes)
    if method in WITH_OPTIMIZER:
        settings["optimizer"] = 1e-4
    elif method in having("learning_rate"):
        settings["learning_rate"] = 1e-4
    elif method == "demo":
        settings["outer_optimizer"] = {"kind": "sign_sgd", "learning_rate": 1e-4}
    period = max(estimate.environment.requirements.local_steps, estimate.gradients_per_update)
    problem = decentral.problem.quadratic(estimate.workers, d=4, dtype="float32")
    if "cuts" in settings:
        problem = tiny_problem(method, estimate.workers, has_cuts=True)
    result = decentral.simulate(
        problem,
        estimate.topology,
        {"kind": method, **settings},
        cluster=cluster,
        stop=100.5 * period * estimate.step_s,
        record={"count": 1, "evaluate": False},
    )
    expected = pytest.approx(estimate.performance.tokens_per_s, rel=TOLERANCE)
    assert result.performance.tokens_per_s == expected


def rows_on(graph: nx.Graph, method: str, **settings) -> list[cost.Price]:
    """Return a method's row, and its balanced row if it has one."""
    cluster = {"file": graph, "model": DENSE, **settings}
    if method == "optical_dfa":
        cluster["optical_units"] = {"device": "LightOn OPU Gen-3", "count": 64}
    spec = {"cluster": cluster, "algorithm": [{"kind": method}]}
    if method == "relay_sgd":
        spec["topology"] = "path"
    return list(cost.compare_methods(spec).prices.values())


@pytest.mark.law(
    PRICED,
    count=2,
    kept=[("sgd", 1), ("diloco", 2), ("a2cid2", 3), ("dadao", 136), ("gpipe", 1), ("1f1b", 2)],
)
def test_the_shares_of_the_time_explain_the_mfu_and_the_gain_from_free_links(draw):
    graph = unequal_sites(draw.seed)
    rows = rows_on(graph, draw.method)
    free_rows = rows_on(graph, draw.method, bandwidth_factor=1e5, latency_factor=1e-5)
    peak_flops = sum(
        site["devices_per_worker"] * decentral.cluster.device(site["device"]).peak_flops("bf16")
        for site in graph.nodes.values()
    )
    for row in rows + free_rows:
        shares = row.time_shares
        assert sum(shares.values()) == pytest.approx(1)
        assert min(shares.values()) > -0.01
        flops_per_s = row.workers * row.environment.worker_step.flops / row.step_s
        assert shares["peak"] == row.performance.mfu == pytest.approx(flops_per_s / peak_flops)
        lost = sum(
            shares[part] for part in ("between nodes", "between workers", "idle", "failures")
        )
        assert row.performance.overhead == pytest.approx(lost, abs=1e-9)
    for row in free_rows:
        assert row.time_shares["between workers"] + row.time_shares["between nodes"] < 0.01
    gain = 1 - rows[0].performance.mfu / free_rows[0].performance.mfu
    assert rows[0].time_shares["between workers"] == pytest.approx(gain, abs=0.1)


@pytest.mark.law(PIPELINES - {"dfa"}, count=4, kept=[("1f1b", 1), ("gpipe", 1), ("gpipe", 2)])
def test_on_slow_links_a_pipeline_gets_the_best_micro_batches_and_its_whole_overhead(draw):
    graph = nx.path_graph(draw.choice("sites", [2, 3]))
    nx.set_edge_attributes(graph, 10 ** draw.uniform("latency", -3, -1), "latency_s")
    nx.set_edge_attributes(graph, 10 ** draw.uniform("rate", 8.7, 10.7), "bandwidth_bytes_per_s")
    hardware = H100 | {"devices_per_worker": 32}
    cluster = {"file": graph, "model": DENSE, "hardware": hardware, "global_batch": 128}
    chosen = cost.price(draw.method, cluster).performance
    for count in (2, 8, 32):
        fixed = cost.price({"kind": draw.method, "accumulate": count}, cluster).performance
        assert chosen.tokens_per_s > 0.95 * fixed.tokens_per_s
    free = cost.price(draw.method, cluster | {"bandwidth_factor": 1e5, "latency_factor": 1e-5})
    # The overhead also includes the idling that remains on free links.
    remaining = chosen.tokens_per_s / free.performance.tokens_per_s
    expected = 1 - remaining * (1 - free.performance.overhead)
    assert chosen.overhead == pytest.approx(expected, abs=0.03)


@pytest.mark.law(PIPELINES, kept=[("petra", 0), ("1f1b", 1), ("gpipe", 177), ("gpipe", 178)])
def test_the_order_of_the_sites_hardly_changes_the_price_of_a_pipeline(draw):
    sites = draw.choice("sites", [3, 4, 6, 8])
    tree = nx.random_labeled_tree(sites, seed=draw.seed)
    network = draw.choice("network", [tree, nx.path_graph(sites), nx.cycle_graph(sites)])
    for ends, link in network.edges.items():
        link["latency_s"] = draw.uniform(f"latency {ends}", 0.002, 0.05)
        link["bandwidth_bytes_per_s"] = 10 ** draw.uniform(f"rate {ends}", 8, 10)

    def tokens_per_s(listing):
        graph = nx.empty_graph([f"site {site}" for site in listing])
        graph.update(nx.relabel_nodes(network, "site {}".format))
        cluster = {"file": graph, "model": DENSE, "hardware": H100, "global_batch": 64}
        return cost.price(draw.method, cluster).performance.tokens_per_s

    shuffled = np.random.default_rng(draw.seed).permutation(sites)
    slower, faster = sorted(map(tokens_per_s, (range(sites), shuffled)))
    assert slower > 0.95 * faster


@pytest.mark.law({"sgd"}, kept=ALL_REDUCES[:4])
def test_no_update_is_shorter_than_its_narrowest_site_needs_to_send_it(draw):
    graph = unequal_sites(draw.seed)
    batch = len(graph) * draw.choice("batch", [4, 24, 256])
    plain, *balanced = rows_on(graph, "sgd", global_batch=batch)
    narrowest_bytes_per_s = min(rate for _, rate in graph.degree(weight="bandwidth_bytes_per_s"))
    sending_s = 2 * cost.model_from(DENSE).parameters / narrowest_bytes_per_s
    assert plain.update_s > sending_s
    for row in balanced:
        assert sending_s < row.update_s < plain.update_s
        assert row.update_batch == pytest.approx(batch)
        assert row.protocol.steps(row.environment, 0).all()


@pytest.mark.law({"sgd"}, kept=ALL_REDUCES)
def test_behind_routers_a_narrow_site_sends_its_gradient_only_once(draw):
    graph = nx.Graph()
    routers = [f"router {index}" for index in range(draw.choice("routers", [2, 3, 5]))]
    graph.add_nodes_from(routers, workers=0)
    nx.add_cycle(graph, routers, latency_s=0.004, bandwidth_bytes_per_s=1e10)
    for site in range(draw.choice("sites", [7, 20, 36])):
        rate = draw.choice(f"rate {site}", [1e8, 1e9, 1e9]) if site else 1e8
        router = draw.choice(f"router {site}", routers)
        graph.add_edge(f"site {site}", router, latency_s=0.002, bandwidth_bytes_per_s=rate)
    row = cost.price("sgd", graph, parameters=1e9, message_bits=16)
    assert row.step_s - row.compute_s == pytest.approx(2e9 / 1e8, rel=0.03)


@pytest.mark.law({"sgd"}, kept=[("sgd", 125)])
def test_a_run_with_the_settings_of_a_balanced_row_takes_its_time(draw):
    graph = unequal_sites(draw.seed)
    graph.nodes[0]["speed"] = 0.3
    settings = {"bandwidth_factor": 100, "global_batch": 240}
    _, row = rows_on(graph, "sgd", **settings)
    result = decentral.simulate(
        decentral.problem.quadratic(len(graph), d=2),
        graph,
        decentral.SGD(0.01),
        row.protocol,
        cluster={"model": DENSE, **settings},
        stop=400 * row.update_s,  # An unfinished last update then costs at most 0.25%.
    )
    assert result.performance.tokens_per_s == pytest.approx(row.performance.tokens_per_s, rel=0.01)
    assert result.performance.overhead == pytest.approx(row.performance.overhead, abs=0.01)


def all_reduce_rows(cluster: dict, **changes) -> list[cost.Price]:
    print(cluster, changes)  # pytest shows this if the test fails.
    report = cost.compare_methods({"cluster": cluster | changes}, algorithms=["all_reduce"])
    return list(report.prices.values())


def draw_nodes(draw: Draw, factor: float = 1.0) -> dict:
    """Return a data center in which ``cost`` chooses the number of workers."""
    bytes_per_s = factor * 10 ** draw.uniform("bandwidth", 9.5, 11)
    return {
        "model": draw.choice("model", ["1b", "llama3_8b", EXPERTS]),
        "hardware": H100,
        "devices": draw.choice("devices", [16, 32, 64]),
        "links": {"node_size": 8, "nic_bytes_per_s": bytes_per_s},
    }


def draw_sites(draw: Draw, factor: float = 1.0, **of_every_site) -> dict:
    """Return random sites. ``factor`` speeds up their links, but not those within a node."""
    graph = unequal_sites(draw.seed)
    for site in graph.nodes.values():
        site.update(of_every_site)
    for link in graph.edges.values():
        link["bandwidth_bytes_per_s"] *= factor
        link["latency_s"] /= factor
    batch = len(graph) * draw.choice("batch", [32, 192])
    return {"file": graph, "model": DENSE, "global_batch": batch}


@pytest.mark.law({"sgd"}, kept=ALL_REDUCES[:3])
@pytest.mark.parametrize("kind", ["nodes", "equal sites", "unequal sites"])
def test_the_overhead_of_an_all_reduce_is_what_the_network_costs(draw, kind):
    cluster_of = {
        "nodes": draw_nodes,
        "equal sites": functools.partial(draw_sites, **H100, devices_per_worker=8),
        "unequal sites": draw_sites,
    }[kind]
    factors = (1e5, 10, 3, 1, 0.3, 0.1)
    rows = [all_reduce_rows(cluster_of(draw, factor))[0].performance for factor in factors]
    overheads = np.array([row.overhead for row in rows])
    # Each estimate averages the random times of another number of steps.
    assert np.diff(overheads).min() > -0.003
    if kind != "unequal sites":
        losses = [1 - row.tokens_per_s / rows[0].tokens_per_s for row in rows]
        np.testing.assert_allclose(overheads, losses, atol=0.03)


@pytest.mark.law({"sgd"}, kept=ALL_REDUCES[:3])
@pytest.mark.parametrize("cluster_of", [draw_nodes, draw_sites])
def test_a_tiny_change_of_a_speed_changes_the_throughput_only_a_little(draw, cluster_of):
    def throughputs(**changes):
        rows = all_reduce_rows(cluster_of(draw), **changes)
        return rows[0].performance.tokens_per_s, rows[-1].performance.tokens_per_s

    expected = pytest.approx(throughputs(), rel=0.02)
    assert throughputs(speed_sigma=1e-6) == expected
    assert throughputs(speeds=[1, 1 - 1e-6]) == expected
    assert throughputs(slow_workers=1, slow_factor=1 + 1e-6) == expected


@pytest.mark.law({"sgd"}, kept=ALL_REDUCES[:3])
def test_a_balanced_all_reduce_beats_a_schedule_without_overlap(draw):
    *_, free = all_reduce_rows(draw_sites(draw, 1e5))
    cluster = draw_sites(draw, 3)
    *_, row = all_reduce_rows(cluster)
    network = nx.Graph(cluster["file"].edges(data=True))
    alone = cost.price("sgd", network, parameters=cost.model_from(DENSE).parameters)
    assert row.update_s < 1.02 * (free.update_s + alone.step_s - alone.compute_s)
