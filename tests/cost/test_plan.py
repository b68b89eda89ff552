"""A plan multiplies seconds per token by published factors, and chooses each method's sites."""

import itertools
import json
import math
import re

import networkx as nx
import numpy as np
import pytest

from decentral import cost
from decentral.cli.main import main
from decentral.cost.tokens import batch_factors, replica_factor
from tests.helpers.errors import raises_invalid

CLUSTER = {"file": "a40_25gbe", "model": "1b", "devices": 16, "workers": 4, "global_batch": 128}
SLOW = {"links": {"nic_bytes_per_s": 1e8}}


def plan_of(cluster, *algorithms, **options):
    return cost.plan({"cluster": cluster}, algorithms=algorithms, **options)


@pytest.mark.parametrize(
    ("method", "parameters", "replicas", "factor"),
    [
        ("diloco", 180e6, 8, 1.35),
        ("diloco", 10e9, 4, 1.1),
        ("diloco", 914e6, 16, 1.9),
        ("muloco", 416e6, 16, 1.19),
    ],
)
def test_published_runs_have_the_factors_that_their_losses_imply(
    method, parameters, replicas, factor
):
    published = replica_factor(method, parameters, replicas, 30)
    assert (published.low + published.high) / 2 == pytest.approx(factor, rel=0.03)
    assert not published.extrapolations


def test_a_factor_spans_the_surrounding_runs_and_flags_extrapolation():
    between = replica_factor("diloco", 1.3e9, 6, 30)
    assert between.low == replica_factor("diloco", 1.3e9, 4, 30).low
    assert between.high == replica_factor("diloco", 1.3e9, 8, 30).high
    assert "outside 35M to 10B" in replica_factor("diloco", 70e9, 2, 30).extrapolations[0]
    assert (
        replica_factor("diloco", 1.3e9, 32, 30).high
        == replica_factor("diloco", 1.3e9, 2, 500).high
        == math.inf
    )


def test_the_critical_batch_about_doubles_the_tokens():
    critical = 2048 * 0.0471 * 20e9**0.462
    assert batch_factors(critical, 20e9) == pytest.approx([1.82, 1.73], abs=0.03)
    assert batch_factors(1000, 20e9).tolist() == [1, 1]


@pytest.mark.slow
def test_hours_are_seconds_per_token_times_tokens_times_the_factor():
    plan = plan_of(CLUSTER | SLOW, "all_reduce", "diloco")
    diloco = plan.on_all_sites["diloco"]
    published = replica_factor("diloco", 1e9, 4, 30)
    assert plan.tokens == pytest.approx(20e9, rel=0.01)
    plain_hours = plan.tokens / diloco.price.performance.tokens_per_s / 3600
    assert diloco.hours[0] == pytest.approx(
        [plain_hours * published.low, plain_hours * published.high]
    )
    assert list(plan.forecasts) == ["diloco", "all_reduce"]


@pytest.mark.slow
def test_a_method_comes_last_until_its_tokens_are_measured():
    cluster = on_network(nearby_sites()) | {"batch": 64}
    plan = plan_of(cluster, "gossip", "all_reduce")
    assert list(plan.forecasts) == ["all_reduce", "gossip"]
    assert re.search(r"\n- The hours of Gossip \([\d,]+ tokens/s\) are unknown", plan.table())
    measured = plan_of(cluster, "all_reduce", "gossip", factors={"gossip": 0.5})
    assert list(measured.forecasts) == ["gossip", "all_reduce"]


@pytest.mark.slow
def test_rows_are_sorted_by_the_pessimistic_end_of_their_hours():
    def forecasts(factor):
        cluster = on_network(nearby_sites()) | {"batch": 64}
        return plan_of(cluster, "diloco", "gossip", factors={"gossip": factor}).forecasts

    plain = forecasts(1.0)
    nested = forecasts(plain["diloco"].hours.mean() / plain["gossip"].hours.mean())
    assert nested["diloco"].hours.min() < nested["gossip"].hours.min()
    assert nested["diloco"].hours.max() > nested["gossip"].hours.max()
    assert list(nested) == ["gossip", "diloco"]


@pytest.mark.slow
def test_settings_without_evidence_have_no_factor():
    spec = {"cluster": CLUSTER, "algorithm": [{"kind": "diloco", "compressor": "int8"}]}
    assert cost.plan(spec).forecasts["diloco"].factor is None


@pytest.mark.slow
def test_all_reduce_enlarges_its_batch_on_slow_links_between_unequal_sites():
    network = nearby_sites(1e9)
    network.add_node("Bern", devices_per_worker=2)
    forecast = plan_of(on_network(network), "all_reduce").on_all_sites["all_reduce"]
    assert forecast.price.update_batch > 4 * 8 * 4


@pytest.mark.slow
def test_a_plan_balances_sites_with_unequal_devices():
    network = nearby_sites()
    network.add_node("Bern", device="A100-SXM4-80GB")
    forecast = plan_of(on_network(network), "all_reduce").on_all_sites["all_reduce"]
    assert forecast.price.label == "All-reduce, balanced"


def test_bad_input():
    with raises_invalid("--factor"):
        plan_of(CLUSTER, "gossip", factors={"gosip": 1.2})
    with raises_invalid("--factor"):
        plan_of(CLUSTER, "gossip", factors={"gossip": -1})
    with raises_invalid("cluster.tokens"):
        plan_of(CLUSTER | {"model": {"kind": "resnet"}}, "all_reduce")


def on_network(network):
    return {"file": network, "model": "350m", "hardware": {"device": "H100-SXM5"}}


def nearby_sites(bytes_per_s=50e9):
    network = nx.Graph()
    nx.add_cycle(network, ["Bern", "Graz", "Lyon"], km=150, bandwidth_bytes_per_s=bytes_per_s)
    return network


@pytest.mark.slow
def test_every_method_with_known_tokens_leaves_a_distant_site_out(tmp_path, capsys):
    network = nearby_sites()
    network.add_edge("Lyon", "Lima", km=5900, bandwidth_bytes_per_s=1e6)
    nx.set_node_attributes(network, "H100-SXM5", "device")
    nx.write_graphml(network, tmp_path / "sites.graphml")
    command = ["plan", str(tmp_path / "sites.graphml"), "--model", "350m", "--json"]
    assert main([*command, "--set", "cluster.global_batch=256"]) == 0
    for name, row in json.loads(capsys.readouterr().out)["algorithms"].items():
        assert row["idle_sites"] == ([] if name in ("gossip", "a2cid2") else ["Lima"]), name


@pytest.mark.slow
def test_leaving_a_site_out_does_not_remove_the_outages_of_the_others():
    links = {"latency_s": 1e-5, "nic_bytes_per_s": [1e6, 50e9]}
    cluster = {"model": "350m", "hardware": {"device": "H100-SXM5"}, "workers": 6, "links": links}
    faults = {"down": [[2, 1.0, 2.0], [3, 5.0, 6.0]]}
    plan = plan_of(cluster | {"batch": 8, "faults": faults}, "all_reduce")
    assert "3 of 6" in plan.table()
    assert plan.forecasts["all_reduce"].price.environment.cluster.faults.down == ((1, 5.0, 6.0),)


@pytest.mark.slow
@pytest.mark.sample("0", "1", "2", "3", "12")
@pytest.mark.parametrize("seed", range(16))
def test_offering_another_site_never_makes_a_plan_slower(seed):
    generator = np.random.default_rng(seed)

    def random_link(lowest):
        rate = 10 ** generator.uniform(lowest, 10.5)
        return {"latency_s": 10 ** generator.uniform(-3, -1.5), "bandwidth_bytes_per_s": rate}

    def hours():
        plan = plan_of(on_network(network.copy()), method)
        return plan.forecasts[method].hours.max()

    method = ("all_reduce", "diloco", "acco")[seed % 3]
    sites = "abcd"[: generator.integers(2, 5)]
    network = nx.Graph([(*ends, random_link(8.5)) for ends in itertools.pairwise(sites)])
    before = hours()
    weakness = [{}, {"speed": 0.1}, {"device": "V100-SXM2-32GB"}, {"memory_bytes": 2.1e9}][seed % 4]
    network.add_node("new", **weakness)
    for site in (sites[0], sites[-1]):  # The new site may be a narrow shortcut for some routes.
        network.add_edge(site, "new", **random_link(7))
    assert hours() <= 1.02 * before


def sites_of(devices, latency_s=0.005, bytes_per_s=12.5e9):
    """Return sites with direct links, given the number of H100 GPUs at each."""
    network = nx.Graph()
    network.add_edges_from(
        itertools.combinations("abcde"[: len(devices)], 2),
        latency_s=latency_s,
        bandwidth_bytes_per_s=bytes_per_s,
    )
    nx.set_node_attributes(network, dict(zip(network, devices, strict=True)), "devices_per_worker")
    return network


def hours_on(network, method="all_reduce", **cluster):
    plan = plan_of(on_network(network.copy()) | {"model": "1b"} | cluster, method)
    return plan.forecasts[method].hours.max()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:cluster.hardware.device is not used")
@pytest.mark.sample("7", "22")
@pytest.mark.parametrize("seed", range(24))
def test_a_plan_is_as_fast_as_those_without_one_of_its_unequal_sites(seed):
    generator = np.random.default_rng(seed)
    devices = generator.choice([4, 8, 8, 16, 24], generator.integers(3, 5)).tolist()
    network = sites_of(devices, 0.02, 10 ** generator.uniform(8.7, 10.3))
    for site in generator.choice(list(network), 2):
        network.nodes[site]["device"] = "A100-SXM4-80GB"
    method = ("all_reduce", "diloco", "all_reduce", "acco")[seed % 4]
    parts = [nx.restricted_view(network, [site], []) for site in network]
    assert hours_on(network, method) <= 1.02 * min(hours_on(part, method) for part in parts)


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [{}, {"global_batch": 16}])
def test_a_plan_leaves_out_a_site_that_costs_overlap_or_cannot_share_the_batch(cluster):
    network = sites_of([8, 8, 8], 0.02, 1.25e9)
    network.nodes["c"]["device"] = "A100-SXM4-80GB"
    assert hours_on(network, **cluster) <= 1.02 * hours_on(network.subgraph("ab"), **cluster)


@pytest.mark.slow
def test_one_missing_gpu_costs_a_plan_little():
    whole, broken = (hours_on(sites_of([64, 64, last]), model="7b") for last in (64, 63))
    assert broken < 1.04 * whole


@pytest.mark.slow
def test_a_single_site_has_all_its_workers_and_only_their_price():
    network = nx.Graph([("small", "large", {"bandwidth_bytes_per_s": 1e7})])
    network.nodes["large"]["workers"] = 4
    plan = plan_of(on_network(network) | {"batch": 8, "prices": {"device_hour": 2.0}}, "all_reduce")
    assert plan.forecasts["all_reduce"].price.performance.money_per_hour == 8


def test_only_an_unpublished_optimizer_makes_the_hours_unknown():
    optimizers = {"rate": 0.2, "adamw": {"kind": "adamw", "learning_rate": 1e-3}, "lion": "lion"}
    tables = [
        {"kind": "all_reduce", "name": name, "optimizer": optimizer}
        for name, optimizer in optimizers.items()
    ]
    cluster = {"file": "nvlink_node", "model": "1b", "global_batch": 64}
    forecasts = cost.plan({"cluster": cluster, "algorithm": tables}).forecasts
    assert {name for name in forecasts if forecasts[name].is_bounded} == {"rate", "adamw"}


def test_a_measured_factor_accounts_for_slow_mixing():
    network = nx.complete_graph("abc")
    nx.set_edge_attributes(network, 1.25e7, "bandwidth_bytes_per_s")
    cluster = on_network(network) | {"model": "1b", "global_batch": 192}
    plan = cost.plan({"cluster": cluster}, algorithms=["a2cid2"], factors={"a2cid2": 1.3})
    assert plan.on_all_sites["a2cid2"].price.mixes_slowly
    assert plan.forecasts["a2cid2"].hours.max() <= plan.on_all_sites["a2cid2"].hours.max()
