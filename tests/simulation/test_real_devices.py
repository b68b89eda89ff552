"""Runs on real devices derive their durations from the workload, and report
throughput, MFU and memory.
"""

import numpy as np
import pytest

import decentral
from decentral import load_cluster, problem
from decentral.cost.failures import restart_goodput
from decentral.protocol import StopAtGradients
from decentral.results.table import table
from tests.helpers.chains import reversible_mlp
from tests.helpers.devices import environment_on, step_on
from tests.helpers.errors import mentions, raises_invalid

TWO_NODES = {"file": "opu_rack", "model": "7b", "batch": 64, "devices": 16, "workers": 2}
SGD = {"kind": "sgd", "learning_rate": 0.01}
OPTICAL = decentral.Gossip(
    SGD, feedback={"kind": "dfa", "matrix": "optical", "error": "ternary", "threshold": 0.2}
)


def test_the_bandwidth_factor_reaches_the_server_and_the_inside_of_a_worker():
    cluster = load_cluster("a40_25gbe", workers=2, bandwidth_factor=0.5, server_nic_bytes_per_s=1e9)
    assert cluster.server_nic_bytes_per_s == 0.5e9
    halved = {"nic_bytes_per_s": 3.125e9 / 2, "port_bytes_per_s": 24.8e9 / 2}
    assert cluster.hardware == load_cluster("a40_25gbe", workers=2, links=halved).hardware


@pytest.mark.slow
def test_the_layout_leaves_room_for_the_state_of_the_algorithm():
    dadao = step_on(TWO_NODES, "dadao")
    assert dadao.memory.fits
    assert dadao.step_s > step_on(TWO_NODES).step_s
    replicated = {"dp": 4, "tp": 2, "sharding": "none"}
    assert step_on(TWO_NODES, parallelism=replicated).memory.fits
    with raises_invalid("cluster.model"):
        step_on(TWO_NODES, "dadao", parallelism=replicated)


@pytest.mark.parametrize(
    ("workers", "served"),
    [(1, [(0,), (0,)]), (2, [(0,), (1,)]), (16, [tuple(range(8)), tuple(range(8, 16))])],
)
def test_opus_are_counted_per_device(workers, served):
    assert [
        unit.serves for unit in load_cluster(TWO_NODES, workers=workers).optical_units
    ] == served


@pytest.mark.slow
def test_projections_have_the_size_of_the_priced_model():
    environment = environment_on(TWO_NODES, OPTICAL, "rendezvous")
    # A token needs 4 frames of at least 50 microseconds.
    assert environment.gradients_per_s * environment.worker_step.tokens <= 5000
    assert (
        step_on(TWO_NODES, decentral.Gossip(SGD, feedback="dfa")).step_s
        > 1.1 * environment.worker_step.step_s
    )
    with raises_invalid("cluster.optical_units"):
        step_on(TWO_NODES | {"file": "nvlink_node"}, OPTICAL, "rendezvous")


@pytest.mark.slow
def test_idle_devices_and_opus_cost_power_and_money():
    prices = {"device_hour": 2.0, "opu_hour": 5.0, "load_power_w": 1000.0, "pue": 1.5}
    environment = environment_on(TWO_NODES, OPTICAL, "rendezvous", prices=prices)
    totals = environment.worker_step.performance([environment], np.zeros((1, 2)), 1).totals(3600.0)
    opu_w = environment.optical_units[0].hardware.power_w
    assert totals["kwh"] == pytest.approx(1.5 * (16 * 300 + 2 * opu_w) / 1000)
    assert totals["money"] == pytest.approx(16 * 2 + 2 * 5)
    assert totals["kg_co2"] is None


@pytest.mark.slow
def test_a_worker_waits_for_its_slowest_replica():
    environment = environment_on(TWO_NODES, compute={"kind": "exponential"}, parallelism={"dp": 4})
    slowdown = environment.cluster.compute.mean_s / environment.worker_step.step_s
    assert slowdown == pytest.approx(1 + 1 / 2 + 1 / 3 + 1 / 4)


def test_slow_storage_stalls_checkpoints():
    fast, slow = (
        restart_goodput(
            load_cluster(TWO_NODES, failures={"device_mtbf_s": 1e7, "storage_bytes_per_s": rate}),
            7e9,
        )
        for rate in (1e11, 1e8)
    )
    assert slow < 0.96 < fast < 1


def test_a_learned_optimizer_costs_time_and_memory():
    layout = {"dp": 8, "sharding": "zero_1", "micro_batch": 1, "recompute": "none"}
    adam, learned = (
        step_on(TWO_NODES, name, parallelism=layout) for name in ("all_reduce", "mulo")
    )
    assert learned.step_s > adam.step_s
    assert learned.memory.total_bytes > adam.memory.total_bytes


@pytest.mark.xslow
@pytest.mark.parametrize("streams", [1, 2])
def test_a_pipeline_runs_at_the_rate_of_its_price(streams):
    proxy = reversible_mlp(4, data="digits", stages=4, hidden=4, batch_size=4)
    cluster = {"file": "nvlink_node", "model": "7b", "workers": 4}
    result = decentral.simulate(
        proxy,
        "path",
        decentral.PETRA(SGD),
        {"streams": streams},
        cluster=cluster,
        stop=StopAtGradients(200),
    )
    price = decentral.cost.price("petra", cluster, {"streams": streams})
    step = price.environment.worker_step
    # The run includes the filling of the pipeline, and counts batches whose backward passes are
    # still under way.
    assert 0.9 < result.performance.tokens_per_s / price.performance.tokens_per_s <= 1.02
    assert result.metrics["bytes"][0, -1] > 200 * step.tokens * 4096 * 2


@pytest.mark.slow
@pytest.mark.sample("cluster1")
@pytest.mark.parametrize(
    "cluster",
    ["a40_25gbe", decentral.Cluster(decentral.cluster.DeviceTime("A40", efficiency=1e-6))],
)
def test_a_run_of_the_users_problem_reports_its_performance(cluster):
    own = problem.mlp(n=2, data="digits", hidden=(4,), batch_size=4, dtype="float32")
    result = decentral.simulate(
        own, "ring", decentral.SGD(SGD), cluster=cluster, stop=StopAtGradients(8)
    )
    assert result.performance.samples_per_s == pytest.approx(
        8 * 4 / result.metrics["time_s"][0, -1]
    )
    assert 0 < result.performance.mfu < 0.5
    assert mentions(table([result]), "samples/s", "MFU", "evidence")
    assert mentions(
        table([result], ["memory_bytes", "layout"]), "memory", result.performance.layout
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "expected"),
    [("sgd", 12), (SGD | {"momentum": 0.9}, 8), ("adamw", 12), ("amsgrad", 16)],
)
@pytest.mark.parametrize("kind", ["sgd", "petra"])
def test_the_memory_is_that_of_the_chosen_optimizer(kind, optimizer, expected):
    step = step_on(TWO_NODES, {"kind": kind, "optimizer": optimizer}, parallelism={"dp": 8})
    assert step.estimate.method.optimizer_bytes == expected


@pytest.mark.slow
def test_a_cluster_with_explicit_times_needs_an_opu_too():
    own = problem.mlp(n=2, data="digits", hidden=(4,), batch_size=4, dtype="float32")
    with raises_invalid("cluster.optical_units"):
        decentral.simulate(own, "ring", OPTICAL, cluster={"compute": 0.1}, stop=1.0)
