"""Cluster files that are easy to get wrong lead to a warning or an error, and not
to a wrong number.
"""

import pytest

import decentral
from decentral import load_cluster
from decentral._internal.config.overrides import overridden
from decentral.cluster import read_cluster
from decentral.cost import price
from tests.helpers.devices import step_on
from tests.helpers.errors import mentions, raises_invalid

MODEL = {"layers": 4, "hidden": 512, "heads": 8, "ffn": 2048, "vocab": 32000, "sequence": 512}
A100 = {"device": "A100-SXM4-80GB"}
NODES = {"hardware": A100, "devices": 16, "links": {"node_size": 4, "nic_bytes_per_s": 1e9}}
UNIFORM = {"hardware": A100, "workers": 4, "links": {"nic_bytes_per_s": 1e9}}


def with_model(cluster, changes):
    return load_cluster(overridden(cluster, changes), model=MODEL)


def warns_of(cluster, *data):
    return any(mentions(message, *data) for message in cluster.warnings)


@pytest.mark.parametrize(
    ("single", "shared"),
    [("inter_bytes_per_s", "nic_bytes_per_s"), ("intra_bytes_per_s", "port_bytes_per_s")],
)
def test_the_rate_of_single_links_is_not_mistaken_for_a_shared_one(single, shared):
    old = NODES | {"links": {"node_size": 4, single: 1e9}}
    assert warns_of(load_cluster(old), single, shared)
    assert not warns_of(
        load_cluster(old, links={"node_size": 4, single: 1e9, shared: float("inf")}), single
    )
    assert warns_of(load_cluster({"file": "a40_25gbe", "links": {single: 1e12}}), single, shared)


def test_unlimited_links_between_nodes_warn():
    cluster = load_cluster(NODES | {"links": {"node_size": 4}}, workers=16, model=MODEL, batch=4)
    assert warns_of(cluster, "cluster.links.nic_bytes_per_s")


@pytest.mark.parametrize(
    ("cluster", "key", "value"),
    [
        (UNIFORM, "latency_s", 50.0),
        (UNIFORM, "nic_bytes_per_s", 10.0),
        (NODES, "nic_bytes_per_s", 400.0),
    ],
)
def test_links_in_a_wrong_unit_warn(cluster, key, value):
    assert warns_of(with_model(cluster, {f"links.{key}": value}), f"cluster.links.{key}")


@pytest.mark.parametrize("key", ["peak_flops_per_s", "memory_bytes", "memory_bytes_per_s"])
def test_devices_in_a_wrong_unit_are_rejected(key):
    with raises_invalid(f"cluster.hardware.{key}", got=25.5):
        with_model(NODES, {f"hardware.{key}": 25.5})


def test_a_site_does_not_turn_a_data_center_into_one_worker():
    with raises_invalid("cluster.links.node_size"):
        with_model(NODES, {"sites.a.prices.device_hour": 2.0})


@pytest.mark.slow
def test_only_a_given_memory_changes_the_capacity():
    def verdict(**hardware):
        return step_on(NODES | {"hardware": A100 | hardware}, model=MODEL).memory.verdict

    assert verdict(power_w=300.0) == verdict() != verdict(memory_bytes=80e9)


def test_devices_per_worker_groups_the_devices_of_a_data_center():
    assert (
        max(
            decentral.cluster.read_cluster(
                NODES, hardware=A100 | {"devices_per_worker": 2}
            ).worker_counts()
        )
        == 8
    )


def test_the_interconnect_of_the_devices_applies_between_workers_without_a_warning():
    slow = with_model(NODES, {"hardware.scaleup_bytes_per_s": 1e8, "workers": 16})
    assert slow.links.port_bytes_per_s < 1e8
    assert not slow.warnings


@pytest.mark.parametrize(
    ("cluster", "key"),
    [
        ({"sites": {"a": {"efficiency": 0.1}, "b": {}}}, "sites.a.efficiency"),
        ({"hardware": A100, "compute": 1.0, "sites": {"a": {"workers": 4}}}, "hardware.device"),
        (overridden(NODES, {"workers": 4, "links.intra_latency_s": 0.1}), "links.intra_latency_s"),
    ],
)
def test_a_run_warns_of_keys_without_an_effect(cluster, key):
    assert warns_of(
        read_cluster(cluster).cluster(read_cluster(cluster).workers or 4), f"cluster.{key}"
    )


@pytest.mark.slow
def test_a_cluster_that_makes_no_progress_is_rejected():
    size = {"workers": 4, "parameters": 1e9}
    with raises_invalid("cluster.faults.crash_every_s"):
        price("diloco", decentral.Cluster(faults={"crash_every_s": 1e-3, "down_s": 60.0}), **size)
    with raises_invalid("cluster.links"):
        price("diloco", decentral.Cluster(links={"nic_bytes_per_s": 1e-3}), **size)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "links", "paid"),
    [
        # Of the 14 models that the all-reduce sends, one leaves site a.
        ("sgd", {"latency_s": [[0, 0.01], [0.01, 0]]}, 1 / 14),
        # Six of the eight workers are at site a, and two of their seven neighbors are not.
        ("gossip", {"latency_s": 0.01}, 6 / 8 * 2 / 7),
        # The server is at site a, so only its replies to the two other workers have a price.
        ("fedbuff", {"latency_s": 0.01}, 2 / 16),
    ],
)
def test_traffic_is_priced_along_the_routes_of_the_messages(algorithm, links, paid):
    sites = {
        "a": {"workers": 6, "prices": {"traffic_gb": 1.0}},
        "b": {"workers": 2, "prices": {"traffic_gb": 0.0}},
    }
    cluster = load_cluster({"sites": sites, "links": links})
    found = price(algorithm, cluster, topology="complete", workers=8, parameters=1e9)
    assert found.traffic_money == pytest.approx(paid * 8 * found.sent_bytes / 1e9, rel=0.1)


def test_a_restart_time_without_failures_is_rejected():
    with raises_invalid("cluster.failures.device_mtbf_s"):
        with_model(NODES, {"failures.restart_s": 60.0})
