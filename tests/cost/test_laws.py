"""The laws of cost hold for ``price`` on drawn clusters with every kind of links, OPUs and
mixtures of experts.
"""

import os

import numpy as np
import pytest
from run_versus_cost import TOLERANCE, run

import decentral
from decentral import cost

DRAWS = range(int(os.environ.get("DECENTRAL_DRAWS", 48)))
LINKS = ("sites", "nodes", "uniform", "table")
SYNCHRONOUS = (
    "all_reduce",
    "diloco",
    "all_reduce",
    "optical_dfa",
    "local_sgd",
    "all_reduce",
    "dpsgd",
)
OTHERS = ("acco", "a2cid2", "1f1b", "acco", "gossip", "gpipe", "petra")
DENSE = {"layers": 16, "hidden": 2048, "heads": 16, "ffn": 8192, "vocab": 32000, "sequence": 1024}
FIXED_LAYOUTS = (
    {"sharding": "zero_1", "micro_batch": 1},
    {"sharding": "zero_3"},
    {"tp": 2},
    {"pp": 2, "recompute": "full"},
)


def links_of(kind, workers, latency_s, bytes_per_s):
    if kind == "nodes":
        return {"node_size": 4, "inter_latency_s": latency_s, "nic_bytes_per_s": bytes_per_s}
    if kind == "uniform":
        return {"latency_s": latency_s, "nic_bytes_per_s": bytes_per_s}
    distances = np.abs(np.subtract.outer(range(workers), range(workers)))
    return {
        "kind": kind,
        "latency_s": (latency_s * distances).tolist(),
        "bandwidth_bytes_per_s": (bytes_per_s / np.maximum(distances, 1)).tolist(),
    }


def drawn_cluster(seed, latency=1.0, bandwidth=1.0, peak=1.0, memory=1.0, inner_bandwidth=1.0):
    """Return two or four workers of 2 to 64 GPUs.

    The keyword arguments multiply the drawn values.
    """
    random = np.random.default_rng(seed)
    kind = LINKS[seed % len(LINKS)]
    workers = int(random.choice([2, 4]))
    devices = int(random.choice([2, 4, 16, 64]))
    latency_s = latency * 10 ** random.uniform(-5.5, -1.5)
    bytes_per_s = bandwidth * 10 ** random.uniform(8.5, 11.5)
    hardware = {
        "device": "H100-SXM5",
        "devices_per_worker": devices,
        "peak_flops_per_s": peak * 10 ** random.uniform(14, 15),
        "memory_bytes": memory * float(random.choice([48e9, 80e9])),
    }
    if kind != "nodes":
        hardware["node_bytes_per_s"] = inner_bandwidth * 10 ** random.uniform(10, 11.6)
    experts = {"moe": {"experts": 8, "top_k": 2, "ffn": 2048}} if random.random() < 0.3 else {}
    return {
        "model": DENSE | experts,
        "workers": workers,
        "global_batch": workers * devices * int(random.choice([4, 16])),
        "hardware": hardware,
        "links": links_of(kind, workers, latency_s, bytes_per_s),
        "optical_units": {"devices_per_unit": 2},
    }


def sample_s(method, cluster):
    """Return the seconds per sample, or infinity if the method does not fit into memory."""
    try:
        return 1 / cost.price(method, cluster).performance.samples_per_s
    except decentral.InvalidInput as error:
        if "does not fit into the memory" not in str(error):
            raise
        return np.inf


def draws(quick):
    slow = [pytest.param(seed, marks=pytest.mark.slow) for seed in DRAWS[quick:16]]
    xslow = [pytest.param(seed, marks=pytest.mark.xslow) for seed in DRAWS[16:]]
    return [*DRAWS[:quick], *slow, *xslow]


def check_better_hardware(method, seed, tolerance):
    before_s = sample_s(method, drawn_cluster(seed))
    assert before_s < np.inf
    factors = {
        "latency": 0.25,
        "bandwidth": 2.0,
        "inner_bandwidth": 2.0,
        "peak": 1.5,
        "memory": 2.0,
    }
    for parameter, factor in factors.items():
        assert (
            sample_s(method, drawn_cluster(seed, **{parameter: factor})) < tolerance * before_s
        ), parameter


@pytest.mark.parametrize("seed", draws(quick=1))
def test_better_hardware_never_slows_a_synchronous_method(seed):
    check_better_hardware(SYNCHRONOUS[seed % len(SYNCHRONOUS)], seed, 1.03)


@pytest.mark.parametrize("seed", draws(quick=0))
def test_better_hardware_hardly_slows_acco_gossip_or_a_pipeline(seed):
    check_better_hardware(OTHERS[seed % len(OTHERS)], seed, 1.15)


@pytest.mark.parametrize("seed", draws(quick=1))
def test_a_searched_layout_is_as_fast_as_a_fixed_one_and_the_description_does_not_matter(seed):
    method = SYNCHRONOUS[seed % len(SYNCHRONOUS)]
    cluster = drawn_cluster(seed)
    searched = cost.price(method, cluster)
    for layout in FIXED_LAYOUTS:
        fixed_s = sample_s(method, cluster | {"parallelism": layout})
        assert 1 / searched.performance.samples_per_s < 1.03 * fixed_s, layout

    reworded = drawn_cluster(seed, latency=0.5) | {"latency_factor": 2.0}
    reworded["devices"] = reworded["hardware"].pop("devices_per_worker") * reworded["workers"]
    reworded["batch"] = reworded.pop("global_batch") // reworded["workers"]
    same = cost.price(method, reworded)
    assert same.performance.devices == searched.performance.devices == reworded["devices"]
    assert same.step_s == pytest.approx(searched.step_s, rel=1e-6)


@pytest.mark.parametrize("devices", [8, 64, 256])
@pytest.mark.parametrize("links", ["sites", "uniform", "table"])
def test_a_slow_link_between_two_sites_carries_the_gradient_once_however_large_they_are(
    links, devices
):
    cluster = {
        "model": DENSE,
        "workers": 2,
        "hardware": {"device": "H100-SXM5", "devices_per_worker": devices},
        "links": links_of(links, 2, 1e-5, 1e7),
    }
    gradient_bytes = 2 * cost.model_from(DENSE).parameters
    assert 1 <= cost.price("all_reduce", cluster).step_s / (gradient_bytes / 1e7) < 1.1


@pytest.mark.slow
@pytest.mark.sample("0", "3", "5", "6")
@pytest.mark.parametrize("seed", DRAWS)
def test_a_run_has_the_throughput_of_its_price(seed):
    method = ("all_reduce", "acco", "diloco", "a2cid2", "dpsgd")[seed % 5]
    cluster = drawn_cluster(seed)
    settings = {"cuts": {"stages": 2, "compressor": "int8"}} if seed % 3 == 0 else {}
    price = cost.price({"kind": method, **settings}, cluster)
    achieved = run(method, cluster, price, **settings)
    assert achieved.tokens_per_s == pytest.approx(price.performance.tokens_per_s, rel=TOLERANCE)
