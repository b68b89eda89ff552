"""A verdict follows from the cluster and the methods, and names the defaults that decide it."""

import re

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import cost

pytestmark = pytest.mark.slow
NODE = {"device": "H100-SXM5", "devices_per_worker": 8}
WIDE = {"file": "wan_five", "model": "350m"}


def report_of(cluster, *algorithms):
    return cost.compare_methods({"cluster": cluster, "algorithm": list(algorithms)})


def all_reduce_on(network, model="350m"):
    return report_of({"file": network, "model": model, "hardware": NODE}, {"kind": "all_reduce"})


def best_tokens_per_s(report):
    return max(price.performance.tokens_per_s for price in report.prices.values())


@pytest.mark.xslow
def test_nearby_sites_train_without_a_distant_one():
    network = nx.Graph()
    nx.add_cycle(network, ["Bern", "Graz", "Lyon"], km=150, bandwidth_bytes_per_s=50e9)
    nearby = all_reduce_on(network)
    network.add_edge("Lyon", "Lima", km=5900, bandwidth_bytes_per_s=1.25e8)
    report = all_reduce_on(network)
    assert report.label("best_sites") == "All-reduce at Bern, Graz and Lyon"
    assert best_tokens_per_s(report) == pytest.approx(best_tokens_per_s(nearby))
    cluster = {"file": network, "model": "350m", "hardware": NODE, "global_batch": 256}
    indivisible = report_of(cluster, {"kind": "all_reduce"}).prices["best_sites"]
    assert (indivisible.workers, indivisible.update_batch) == (3, pytest.approx(240))
    plan = cost.plan(
        {"cluster": {"file": network, "model": "350m", "hardware": NODE}}, algorithms=["all_reduce"]
    )
    assert plan.forecasts[plan.winner].price.workers == 3


def test_workers_with_fast_nics_train_without_the_others():
    links = {"latency_s": 1e-5, "nic_bytes_per_s": [50e9, 1e8]}
    report = report_of(
        {"model": "350m", "hardware": NODE, "workers": 6, "links": links}, {"kind": "all_reduce"}
    )
    assert "Only the workers 0, 2 and 4 train" in " ".join(report.notes())


def test_a_straggler_at_the_only_site_is_left_out():
    network = nx.Graph()
    network.add_node("Bern", workers=4)
    cluster = {"file": network, "model": "350m", "hardware": NODE, "speeds": [1, 1, 1, 0.2]}
    report = report_of(cluster | {"links": {"nic_bytes_per_s": 50e9}}, {"kind": "all_reduce"})
    assert report.label("best_sites") == "All-reduce on 3 workers"
    assert "Only the workers 0, 1 and 2 train" in " ".join(report.notes())


@pytest.mark.parametrize("seed", range(4))
def test_a_site_with_narrower_and_longer_links_never_lowers_the_best_throughput(seed):
    generator = np.random.default_rng(seed)
    network = nx.relabel_nodes(nx.connected_watts_strogatz_graph(5, 2, 0.5, seed=seed), str)
    for edge in network.edges.values():
        edge["latency_s"] = generator.uniform(1e-3, 2e-3)
        edge["bandwidth_bytes_per_s"] = 10 ** generator.uniform(9.5, 11)
    network.nodes["2"]["workers"] = seed % 3  # This site is a router, or has one or two workers.
    before = best_tokens_per_s(all_reduce_on(network))
    for site in ("0", "3"):  # The new site is a shortcut for some routes.
        network.add_edge(site, "new", latency_s=2.1e-3, bandwidth_bytes_per_s=1e8)
    assert best_tokens_per_s(all_reduce_on(network)) > 0.999 * before


@pytest.mark.parametrize(
    "weakness",
    [
        {"devices_per_worker": 1},
        {"device": "V100-SXM2-32GB"},
        {"speed": 0.2},
        {"memory_bytes": 2.1e9},
    ],
    ids=str,
)
def test_a_weak_site_on_equally_fast_links_only_forwards_messages(weakness):
    network = nx.Graph()
    nx.add_star(network, ["Hub", "Bern", "Graz", "Lyon"], km=50, bandwidth_bytes_per_s=50e9)
    network.add_node("Hub", workers=0)
    with_router = all_reduce_on(network)
    network.add_node("Hub", workers=1, **weakness)
    report = all_reduce_on(network)
    assert report.label("best_sites") == "All-reduce at Bern, Graz and Lyon"
    assert best_tokens_per_s(report) == pytest.approx(best_tokens_per_s(with_router))


@pytest.mark.sample("a2cid2", "diloco", "halos", "choco", "gossip", "dpsgd", "all_reduce0")
@pytest.mark.parametrize(
    "settings",
    [
        {"kind": "a2cid2", "protocol": {"kind": "rendezvous", "exchanges_per_gradient": 0.001}},
        {"kind": "adpsgd", "protocol": {"kind": "rendezvous", "exchanges_per_gradient": 1e-6}},
        {"kind": "diloco", "local_steps": 5000},
        {"kind": "halos"},
        {"kind": "choco", "compressor": {"kind": "top_k", "fraction": 1e-6}},
        {"kind": "gossip", "compressor": {"kind": "block_top_k", "k": 1}},
        {"kind": "dpsgd", "protocol": {"kind": "rounds", "local_steps": 5000}},
        {"kind": "all_reduce", "protocol": {"kind": "all_reduce", "accumulate": 200}},
        pytest.param(
            {"kind": "all_reduce", "protocol": {"kind": "all_reduce", "accumulate": 5000}},
            marks=pytest.mark.xslow,
        ),
    ],
    ids=lambda settings: settings["kind"],
)
def test_communicating_less_wins_no_verdict(settings):
    report = report_of(WIDE, settings | {"name": "rare"})
    assert report.prices["rare"].performance.tokens_per_s == best_tokens_per_s(report)
    assert "rare" not in " ".join(report.verdict())
    assert report.prices["rare"].steps_to_agree != np.inf  # JSON cannot hold it.
    assert any(re.match("rare: The mixing time|rare: One update", note) for note in report.notes())


def test_regional_servers_mix_no_faster_than_they_reach_the_global_server():
    halos = {"kind": "halos", "merge": 1.0}
    cluster = WIDE | {"bandwidth_factor": 1000.0, "latency_factor": 0.001}
    protocol = {"kind": "federated", "regions": 5, "region_steps": 4}
    near = cost.price(halos, cluster, protocol)
    far = cost.price(halos, cluster | {"latency_factor": 1000.0}, protocol)
    assert near.steps_to_agree == pytest.approx(4 * 8, rel=0.05)  # A reply takes 8 local steps.
    assert far.step_s == pytest.approx(near.step_s, rel=0.05)
    assert far.steps_to_agree > 4 * near.steps_to_agree


def test_the_verdict_names_the_batch_of_a_worker_if_the_workers_differ():
    sites = {"Oregon": {"devices_per_worker": 16}}
    report = report_of(WIDE | {"sites": sites}, {"kind": "diloco"})
    batch = report.prices["diloco"].environment.worker_step.tokens
    assert f"default batch of {batch:,.0f} tokens per worker" in " ".join(report.verdict())


def test_the_verdict_names_a_batch_and_a_period_only_if_they_are_defaults():
    *_, last = verdict = list(report_of(WIDE, {"kind": "diloco"}).verdict())
    assert len(verdict) <= 3
    assert "default batch of 16,384 tokens per GPU and the default period of 50" in last
    chosen = report_of(WIDE | {"batch": 64}, {"kind": "diloco", "local_steps": 50})
    assert list(chosen.verdict()) == verdict[:-1]


@pytest.mark.parametrize(
    ("name", "period_decides"), [("wan_five", False), ("home_broadband", True)]
)
def test_the_verdict_names_a_default_period_only_if_a_ranked_one_changes_it(name, period_decides):
    cluster = {"file": name, "model": "350m", "batch": 8}
    default = " ".join(report_of(cluster, {"kind": "diloco"}).verdict())
    longest = " ".join(report_of(cluster, {"kind": "diloco", "local_steps": 100}).verdict())
    assert default.startswith("All-reduce at")
    assert longest.startswith("All-reduce at") != period_decides
    assert ("default period" in default) == period_decides


@pytest.mark.xslow
def test_workers_compute_nine_tenths_of_the_time_with_the_suggested_period_or_rate():
    waiting = {"kind": "rendezvous", "wait": True}
    report = report_of(WIDE, {"kind": "diloco"}, {"kind": "gossip", "protocol": waiting})
    notes = " ".join(report.notes())
    period = int(re.search(r"period of about ([\d,]+)", notes)[1].replace(",", ""))
    rate = float(re.search(r"below ([\d.]+) exchanges per step", notes)[1])
    diloco = cost.price({"kind": "diloco", "local_steps": period}, WIDE)
    gossip = cost.price("gossip", WIDE, waiting | {"exchanges_per_gradient": rate})
    assert diloco.goodput == pytest.approx(0.9, abs=0.01)
    assert 0.8 < gossip.goodput < 0.91  # The rate of blocking gossip is an upper bound.
    with_straggler = report_of(WIDE | {"speeds": [1, 0.5]}, {"kind": "diloco"})
    assert "period of about" not in " ".join(with_straggler.notes())


@pytest.mark.parametrize(
    ("cluster", "key", "value"),
    [
        (
            {
                "model": "7b",
                "devices": 8,
                "workers": 1,
                "global_batch": 8,
                "hardware": {"device": "new", "peak_flops_per_s": 1e15, "memory_bytes": 200e9},
            },
            "cluster.hardware.scaleup_bytes_per_s",
            31e9,
        ),
        ({"file": "home_broadband", "model": "125m"}, "cluster.links.up_bytes_per_s", 2.5e6),
    ],
    ids=["PCIe", "uplink"],
)
def test_an_assumed_value_that_decides_the_step_is_named_until_it_is_given(cluster, key, value):
    for overrides in ([], [f"{key}={value}"]):
        report = cost.compare_methods(
            {"cluster": cluster}, algorithms=["all_reduce"], overrides=overrides
        )
        assert (f"assumed value of {key}" in " ".join(report.notes())) == (not overrides)


def test_a_layout_leaves_a_tenth_of_the_memory_free_or_says_so():
    for memory_bytes, is_marginal in ((48e9, False), (22.5e9, True)):
        hardware = {"device": "H100-SXM5", "memory_bytes": memory_bytes}
        report = report_of({"model": "1b", "workers": 1, "hardware": hardware}, {"kind": "sgd"})
        used_bytes = report.prices["sgd"].performance.memory_bytes
        assert (used_bytes > 0.9 * memory_bytes) == is_marginal
        assert ("may run out of memory" in " ".join(report.notes())) == is_marginal


@pytest.mark.parametrize(("vocab", "part"), [(2_000_000, "logits"), (1000, "optimizer's state")])
def test_a_model_that_does_not_fit_names_its_largest_part(vocab, part):
    model = {"name": "7b", "vocab": vocab, "sequence": 8192}
    cluster = {"model": model, "workers": 1, "hardware": {"device": "H100-SXM5"}}
    if part == "logits":
        model |= {"layers": 2, "hidden": 256, "heads": 4, "ffn": 1024}
    assert f"GB for the {part}" in report_of(cluster, {"kind": "sgd"}).notes()[0]


def test_a_geforce_card_has_its_measured_speed():
    # IST-DASLab/llmq (commit b77d969, benchmarks/4090x4.md) measured 10.0 s for Qwen2.5-1.5B.
    model = {"layers": 28, "hidden": 1536, "heads": 12, "kv_heads": 2, "ffn": 8960, "vocab": 151936}
    layout = {"dp": 4, "micro_batch": 8, "sharding": "zero_1", "logit_bytes": 0}

    def step_s(hardware, precision="bf16"):
        cluster = {
            "model": model | {"sequence": 1024, "gated": True, "tied": True},
            "hardware": hardware,
            "devices": 4,
            "workers": 1,
            "global_batch": 512,
            "optimizer_bytes": 4,
            "parallelism": layout | {"recompute": "none", "precision": precision},
        }
        return cost.price("all_reduce", cluster).step_s

    listed_s = step_s({"device": "RTX 4090"})
    assert 0.7 < 10.0 / listed_s < 1.25
    assert step_s({"device": "RTX 4090"}, "fp8") < 0.8 * listed_s
    same = {"peak_flops_per_s": 165e12, "memory_bytes": 26e9}
    assert step_s(same | {"device": "RTX 5080"}) == pytest.approx(listed_s, rel=0.03)
    assert step_s(same | {"device": "RTX 5000 Ada"}) > 1.3 * listed_s


def test_similar_measurements_had_as_many_workers_and_sites():
    def evidence(**changes):
        cluster = {"file": "jean_zay_a100", "model": "2b", "devices": 32} | changes
        return report_of(cluster, {"kind": "diloco"}).evidence("diloco")

    assert evidence() == "similar validated"
    assert evidence(devices=64) == "extrapolated"
    sites = nx.Graph([("Bern", "Graz", {"bandwidth_bytes_per_s": 1e12})])
    assert evidence(file=sites, hardware=NODE, devices=16) == "extrapolated"


@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
@pytest.mark.parametrize("kind", ["dadao", "a2cid2", "gossip", "adpsgd"])
def test_a_run_on_the_priced_graph_has_the_priced_throughput_between_two_sites(kind):
    links = {"kind": "sites", "latency_s": [[0.0, 2e-5], [2e-5, 0.0]]}
    links |= {"bandwidth_bytes_per_s": 8.5e8, "same_bytes_per_s": 2e11}
    cluster = {"model": "3b", "hardware": NODE, "workers": 8, "batch": 16, "links": links}
    price = cost.price(kind, cluster)
    algorithm = {"kind": kind}
    if kind != "dadao":
        algorithm["optimizer"] = {"kind": "sgd", "learning_rate": 1e-4}
    result = decentral.simulate(
        decentral.problem.quadratic(8, d=4, dtype="float32"),
        price.topology,
        algorithm,
        cluster=cluster,
        stop=200.5 * price.step_s,
        record=decentral.Record(count=1, evaluate=False),
    )
    assert result.performance.tokens_per_s == pytest.approx(
        price.performance.tokens_per_s, rel=0.07
    )


def test_the_note_on_an_assumed_value_names_the_key_that_applies_to_a_site():
    chip = {"device": "Chip", "peak_flops_per_s": 9e14, "memory_bytes": 3e10}
    network = nx.Graph()
    network.add_nodes_from(["Bern", "Graz"], devices_per_worker=8, **chip)
    network.add_edge("Bern", "Graz", km=50, bandwidth_bytes_per_s=50e9)
    cluster = {"file": network, "model": "7b"}
    with pytest.warns(UserWarning, match="hardware.scaleup_bytes_per_s is not used: every site"):
        ignored = report_of(
            cluster | {"hardware": {"scaleup_bytes_per_s": 4e11}}, {"kind": "diloco"}
        )
    assert "cluster.sites.Bern.scaleup_bytes_per_s" in " ".join(ignored.notes())
    sites = {name: {"scaleup_bytes_per_s": 4e11} for name in network}
    given = report_of(cluster | {"sites": sites}, {"kind": "diloco"})
    assert "scaleup_bytes_per_s" not in " ".join(given.notes())
