"""Better hardware never slows a method, and two descriptions of one cluster cost the same."""

import contextlib
import functools
import json

import numpy as np
import pytest
from run_versus_cost import TOLERANCE, tiny_problem

import decentral
from decentral import cost
from tests.helpers.laws import (
    FEDERATED,
    GOSSIP,
    ON_CLUSTERS,
    OPTIONALLY_COMPRESSED,
    OVERLAPPED,
    PIPELINES,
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
    # The next test has the pipelines with experts.
    cluster = draw_machines(draw, models=MODELS[:2] if draw.method in PIPELINES else MODELS)
    price(draw.method, cluster)
    for layout in ({"sharding": "zero_3"}, draw.choice("layout", LAYOUTS)):
        fixed = cluster | {"parallelism": layout}
        with contextlib.suppress(decentral.InvalidInput):
            performance = price(draw.method, fixed).performance
            if performance.memory_bytes < 0.9 * performance.memory_capacity_bytes:
                assert_not_slower(draw.method, fixed, cluster)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="The search misses this layout.")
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


@pytest.mark.law(ON_CLUSTERS - PIPELINES, count=2, kept=[("sgd", 0), ("a2cid2", 0), ("acco", 0)])
def test_a_long_run_has_the_throughput_of_its_price(draw):
    method = draw.method
    cluster = draw_machines(draw)
    settings = {}
    if method in ("sgd", "acco", "diloco", "a2cid2", "dpsgd"):
        settings = draw.some(0.4, cuts=[{"stages": 2, "compressor": "int8"}])
    estimate = price(method, cluster, **settings)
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
