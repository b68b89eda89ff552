"""Runs and cost estimates agree, and neither exceeds what the hardware can deliver."""

import os

import numpy as np
import pytest
from run_versus_cost import METHODS, TOLERANCE, run

import decentral
from decentral import cost
from decentral.algorithm import ALGORITHMS
from decentral.protocol.optical_requests import request_cost

DRAWS = range(int(os.environ.get("DECENTRAL_DRAWS", 1)))  # Further draws are xslow.
MODEL = {"layers": 8, "hidden": 1024, "heads": 8, "ffn": 4096, "vocab": 8000, "sequence": 512}
LAYOUT = {"tp": 1, "pp": 1, "micro_batch": 1, "sharding": "zero_1", "recompute": "none"}


def random_cluster(seed, latency=1.0, bandwidth=1.0, peak=1.0):
    """Return four workers of one or two nodes. The keyword arguments multiply the drawn values."""
    random = np.random.default_rng(seed)
    return {
        "model": MODEL,
        "devices": int(random.choice([8, 16])),
        "workers": 4,
        "batch": int(random.choice([4, 64])),
        "parallelism": LAYOUT,
        "hardware": {
            "device": "H100-SXM5",
            "peak_flops_per_s": peak * 10 ** random.uniform(13.5, 15),
        },
        "links": {
            "node_size": 2,
            "nic_bytes_per_s": bandwidth * 10 ** random.uniform(8.5, 11.5),
            "inter_latency_s": latency * 10 ** random.uniform(-6, -2),
        },
        "optical_units": {"device": "LightOn OPU Gen-3", "count": int(random.choice([1, 2, 8]))},
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", DRAWS)
def test_both_commands_agree_and_no_rate_exceeds_the_hardware(seed):
    method = METHODS[(3 * seed - 1) % len(METHODS)]
    cluster = random_cluster(seed)
    price = cost.price(method, cluster)
    achieved = run(method, cluster, price)
    assert achieved.tokens_per_s == pytest.approx(price.performance.tokens_per_s, rel=TOLERANCE)
    assert achieved.memory_bytes == pytest.approx(price.performance.memory_bytes, rel=1e-3)
    for performance in (price.performance, achieved):
        gradients_per_s = performance.samples_per_s / cluster["batch"]
        passes = 2 if method == "optical_dfa" else 3
        flops_per_s = performance.tokens_per_s * passes * cost.model_from(MODEL).forward_flops
        assert flops_per_s < cluster["devices"] * cluster["hardware"]["peak_flops_per_s"]
        nics = cluster["devices"] / 2
        assert (
            gradients_per_s * price.sent_bytes < 1.01 * nics * cluster["links"]["nic_bytes_per_s"]
        )
        if method == "optical_dfa":
            units = price.environment.optical_units
            busy_s = request_cost(price.environment.costs.service.task, units[0]).serve_s
            assert gradients_per_s * busy_s < 1.01 * cluster["optical_units"]["count"]


def check_capacities(price, cluster):
    """Check that a price needs no more FLOP/s, bandwidth, OPU time and memory than
    the cluster has.
    """
    achieved = price.performance
    environment = price.environment
    gradients_per_s = achieved.samples_per_s / achieved.batch
    assert 0 < achieved.mfu < 1
    assert not environment.worker_step.memory.too_large
    # A server has a NIC of its own.
    nics = cluster["devices"] / 2 + environment.has_server
    # The two stages of a worker with two devices share a node.
    leaving_bytes = price.sent_bytes - (cluster["devices"] == 8) * environment.costs.cut_bytes
    assert gradients_per_s * leaving_bytes < 1.01 * nics * cluster["links"]["nic_bytes_per_s"]
    assert price.exchanges is None or price.fewest_exchanges <= price.exchanges
    service = environment.costs.service
    if service is not None and service.task is not None:
        busy_s = request_cost(service.task, environment.optical_units[0]).serve_s
        assert gradients_per_s * busy_s < 1.02 * cluster["optical_units"]["count"]


@pytest.mark.slow
@pytest.mark.sample("dadao-0", "sgd-0", "demo-0", "ringleader-0", "choco-0", "1f1b-0")
@pytest.mark.parametrize("seed", DRAWS)
@pytest.mark.parametrize("kind", [kind for kind in ALGORITHMS if kind != "continuized"])
def test_no_method_exceeds_a_capacity_with_local_steps_feedback_cuts_or_faults(kind, seed):
    cluster = random_cluster(seed + len(kind))
    topology = "path" if kind == "relay_sgd" else None
    plain = cost.price(kind, cluster, topology=topology)
    check_capacities(plain, cluster)
    faults = {"crash_every_s": 200 * plain.step_s, "down_s": 20 * plain.step_s, "loss": 0.02}
    optical = {"feedback": {"kind": "dfa", "matrix": "optical", "error": "ternary"}}
    cuts = {"cuts": {"stages": 2, "compressor": "int4"}}
    variants = (
        (optical, {}),
        ({"local_steps": 12}, {}),
        ({}, {"faults": faults}),
        (cuts, {"parallelism": {}}),
    )
    for settings, changes in variants:
        try:
            price = cost.price({"kind": kind} | settings, cluster | changes, topology=topology)
        except decentral.InvalidInput:  # Not every method has these settings or tolerates faults.
            continue
        check_capacities(price, cluster)


def steps_s(method, cluster):
    """Return the step time of the estimate and of a run of three rounds."""
    algorithm = {"kind": method, "optimizer": {"kind": "sgd", "learning_rate": 1e-3}}
    problem = decentral.problem.quadratic(4, d=2)
    stop = decentral.StopAtGradients(12)
    result = decentral.simulate(
        problem, "ring", algorithm, cluster=cluster, stop=stop, record={"count": 1}
    )
    run_s = 4 * result.performance.batch / result.performance.samples_per_s
    return np.array([cost.price(method, cluster).step_s, run_s])


@pytest.mark.slow
@pytest.mark.parametrize("seed", DRAWS)
def test_a_synchronous_step_is_continuous_and_independent_of_the_description(seed):
    method = ("all_reduce", "dpsgd")[seed % 2]
    cluster = random_cluster(seed)
    before = steps_s(method, cluster)
    for parameter in ("latency", "bandwidth", "peak"):
        assert steps_s(method, random_cluster(seed, **{parameter: 1.01})) == pytest.approx(
            before, rel=0.02
        )
    reworded = random_cluster(seed, latency=0.5) | {"latency_factor": 2.0}
    reworded["global_batch"] = 4 * reworded.pop("batch")
    reworded["graph"] = {"n": reworded.pop("devices")}
    assert steps_s(method, reworded) == pytest.approx(before, rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["a2cid2", "all_reduce"])
def test_both_commands_agree_with_unequal_speeds_and_links_and_with_faults(method):
    cluster = random_cluster(1) | {"speeds": [1.0, 0.5, 0.8, 1.0]}
    cluster["links"]["latency_sigma"] = 0.5
    step_s = cost.price(method, cluster).step_s
    outages = [[2, 30 * step_s, 80 * step_s], [0, 110 * step_s, 115 * step_s]]
    cluster["faults"] = {"loss": 0.05, "down": outages}
    price = cost.price(method, cluster)
    assert price.useful_share < 0.9
    achieved = run(method, cluster, price)
    assert achieved.tokens_per_s == pytest.approx(price.performance.tokens_per_s, rel=TOLERANCE)


@pytest.mark.parametrize("workers", [2, 4, 16])
def test_gradients_cross_the_link_between_two_nodes_once_however_the_workers_are_grouped(workers):
    links = {"node_size": 8, "nic_bytes_per_s": 1e6}
    cluster = {
        "model": MODEL,
        "devices": 16,
        "workers": workers,
        "global_batch": 16,
        "parallelism": LAYOUT,
    }
    cluster = decentral.load_cluster(
        cluster | {"hardware": {"device": "H100-SXM5"}, "links": links}
    )
    gradient_bytes = 2 * cluster.workload.model.parameters
    assert cost.price("all_reduce", cluster).step_s == pytest.approx(
        gradient_bytes / 0.92e6, rel=0.01
    )


def test_a_reversible_model_still_stores_its_logits():
    model = MODEL | {"hidden": 64, "ffn": 256, "vocab": 1_000_000, "sequence": 4096}
    price = cost.price("petra", random_cluster(0) | {"model": model})
    assert price.performance.memory_bytes > 2 * model["vocab"] * model["sequence"]


def test_feedback_matrices_that_the_layers_share_cost_the_same():
    def step_s(matrix):
        return cost.price({"kind": "sgd", "feedback": {"matrix": matrix}}, random_cluster(0)).step_s

    assert step_s("uniform") == step_s("shared_slice") < step_s("gaussian")
