"""A cost table describes the given cluster, with the notes without which a row would mislead."""

import re

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import cost
from decentral._internal.units import format_number
from decentral.cost import what_if
from decentral.storage.formats import FORMAT

pytestmark = pytest.mark.slow
NODE = {"device": "H100-SXM5", "devices_per_worker": 8}
WIDE = {"file": "wan_five", "model": "350m"}


def report_of(cluster, *algorithms):
    return cost.compare_methods({"cluster": cluster, "algorithm": list(algorithms)})


def ring_of(devices, bytes_per_s=12.5e9):
    network = nx.Graph()
    for site, count in enumerate(devices):
        network.add_node(f"site{site}", device="H100-SXM5", devices_per_worker=int(count))
    nx.add_cycle(network, list(network), latency_s=0.005, bandwidth_bytes_per_s=bytes_per_s)
    return {"file": network, "model": "350m"}


def test_synchronous_methods_get_a_balanced_row_with_the_same_batch_and_period(monkeypatch):
    given = {"kind": "diloco", "name": "given", "protocol": {"kind": "rounds"}}
    kinds = [{"kind": kind} for kind in ("all_reduce", "diloco", "gossip", "extra")]
    report = report_of(ring_of([4, 1, 1], 1e11), *kinds, given)
    assert [name for name in report.results if "balanced" in report.label(name)] == [
        "all_reduce_balanced",
        "diloco_balanced",
    ]
    for name in ("all_reduce", "diloco"):
        plain, balanced = report.prices[name], report.prices[f"{name}_balanced"]
        assert balanced.performance.tokens_per_s > 1.6 * plain.performance.tokens_per_s
        assert balanced.update_batch == pytest.approx(plain.update_batch, rel=0.05)
        assert balanced.mixing_time == pytest.approx(plain.mixing_time, rel=0.05)
    monkeypatch.setenv("COLUMNS", "80")
    assert report.table().count("\nmethod ") == 1
    assert "tcp_window_bytes" in report.table()
    assert list(report_of(ring_of([1, 1, 1]), *kinds[:2]).results) == ["all_reduce", "diloco"]


@pytest.mark.slow
def test_a_balanced_all_reduce_does_not_split_its_batch_too_finely():
    cluster = ring_of([32, 16, 16, 16], 12.5e9) | {"model": "7b"}
    for site in list(cluster["file"])[1:3]:
        cluster["file"].nodes[site]["device"] = "A100-SXM4-80GB"
    chosen = report_of(cluster, {"kind": "all_reduce"}).prices["all_reduce_balanced"]
    by_hand = cost.price(
        "all_reduce",
        cluster | {"global_batch": 640},
        decentral.AllReduce(batches="speed", per_round=10),
    )
    assert chosen.performance.tokens_per_s > 0.95 * by_hand.performance.tokens_per_s


@pytest.mark.slow
def test_a_balanced_row_neither_idles_a_small_site_nor_stretches_the_period():
    kinds = [{"kind": "all_reduce"}, {"kind": "diloco", "local_steps": 2}]
    prices = report_of(ring_of([32, 1, 1], 1e11), *kinds).prices
    assert list(prices) == ["all_reduce", "all_reduce_balanced", "diloco"]
    balanced = prices["all_reduce_balanced"]
    trace = balanced.protocol.timeline(
        balanced.environment, decentral.StopAtTime(3 * balanced.update_s), 0
    )
    assert trace.gradients_of_workers.min() > 0


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.xslow)])
def test_removing_gpus_never_raises_a_default_batch(seed):
    generator = np.random.default_rng(seed)
    devices = np.full(3, generator.integers(6, 12))
    kinds = [{"kind": kind} for kind in ("all_reduce", "gossip")]
    batch = 8 * devices.sum()
    for site in range(2):
        devices[site] -= generator.integers(1, 5)
        prices = report_of(ring_of(devices), *kinds).prices
        assert all(price.update_batch <= 1.05 * batch for price in prices.values())
        batch = prices["all_reduce"].update_batch
        assert batch == pytest.approx(8 * devices.sum(), abs=3)


@pytest.mark.parametrize("settings", [{"batches": "speed", "per_round": 14}, {"accumulate": 4}, {}])
def test_the_gradients_of_a_round_divide_the_global_batch(settings):
    cluster = ring_of([1, 1, 1]) | {"global_batch": 1024}
    price = cost.price("all_reduce", cluster, decentral.AllReduce(**settings))
    assert price.update_batch == pytest.approx(1024, rel=0.01)


@pytest.mark.sample("a2cid2", "diloco", "halos", "choco", "gossip", "dpsgd")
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
    ],
    ids=lambda settings: settings["kind"],
)
def test_a_method_that_hardly_communicates_gets_a_note(settings):
    report = report_of(WIDE, settings | {"name": "rare"})
    assert report.prices["rare"].mixing_time != np.inf  # JSON cannot hold it.
    assert "rare: The mixing time is above 100 updates." in report.notes()
    assert ("entries" in " ".join(report.notes())) == ("compressor" in settings)


def test_dadao_needs_a_convex_problem_even_if_the_spec_has_one():
    assert "convex" in cost.compare_methods("eight_regions", algorithms=["dadao"]).notes()[0]


def test_a_row_shows_the_energy_and_the_load_of_opus(monkeypatch):
    report = cost.compare_methods("opu_sites")
    exact, digital, optical = (price.performance.tokens_per_s for price in report.prices.values())
    assert optical < digital < exact < 1.05 * digital
    monkeypatch.setenv("COLUMNS", "80")
    assert re.search(r"\nmethod .*tokens/s .*MFU .*J/token +OPU use\n", report.table())


def test_regional_servers_mix_no_faster_than_they_reach_the_global_server():
    halos = {"kind": "halos", "merge": 1.0}
    cluster = WIDE | {"bandwidth_factor": 1000.0, "latency_factor": 0.001}
    protocol = {"kind": "federated", "regions": 5, "region_steps": 4}
    near = cost.price(halos, cluster, protocol)
    far = cost.price(halos, cluster | {"latency_factor": 1000.0}, protocol)
    assert near.mixing_time == pytest.approx(4 * 8, rel=0.05)  # A reply takes 8 local steps.
    assert far.step_s == pytest.approx(near.step_s, rel=0.05)
    assert far.mixing_time > 4 * near.mixing_time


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
        (
            {
                "file": "aws_eight_regions",
                "model": "7b",
                "batch": 4096,
                "parallelism": {"tp": 16},
                "hardware": {"device": "B200", "node_size": 1, "devices_per_worker": 16},
            },
            "cluster.hardware.node_bytes_per_s",
            400e9,
        ),
    ],
    ids=["PCIe", "uplink", "NICs"],
)
def test_an_assumed_value_that_decides_the_step_is_named_until_it_is_given(cluster, key, value):
    for overrides in ([], [f"{key}={value}"]):
        report = cost.compare_methods(
            {"cluster": cluster}, algorithms=["all_reduce"], overrides=overrides
        )
        assert (f"value of {key}" in " ".join(report.notes())) == (not overrides)


def test_a_layout_leaves_a_tenth_of_the_memory_free_or_says_so():
    for memory_bytes, is_marginal in ((48e9, False), (22.5e9, True)):
        hardware = {"device": "H100-SXM5", "memory_bytes": memory_bytes}
        report = report_of({"model": "1b", "workers": 1, "hardware": hardware}, {"kind": "sgd"})
        used_bytes = report.prices["sgd"].performance.memory_bytes
        assert (used_bytes > 0.9 * memory_bytes) == is_marginal
        assert ("may run out of memory" in " ".join(report.notes(why=True))) == is_marginal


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


def test_the_default_table_uses_opus_and_its_details_fit_a_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")
    network = nx.cycle_graph("abc")
    for site, device in zip(
        network.nodes.values(), ["H100-SXM5", "A100-SXM4-80GB", "L40S"], strict=True
    ):
        site.update(device=device, devices_per_worker=2, optical_units=1)
    nx.set_edge_attributes(network, 1e10, "bandwidth_bytes_per_s")
    cluster = {"file": network, "model": "1b", "optical_units": {"device": "LightOn OPU Gen-3"}}
    report = cost.compare_methods({"cluster": cluster})
    assert report.prices["optical_dfa"].time_shares["idle"] > 0.9
    text = report.table(why=True)
    assert max(map(len, text.splitlines())) <= 100
    assert text.count("\nDiLoCo: 2 x ") == 3
    assert "The topology of gossip is 'network'." in " ".join(text.split())


@pytest.mark.slow
def test_dividing_a_batch_more_finely_does_not_average_out_its_random_time():
    cluster = ring_of([1] * 8, 1e11) | {
        "global_batch": 128,
        "compute": {"kind": "log_normal", "sigma": 0.3},
    }
    protocols = decentral.AllReduce(), decentral.AllReduce(batches="speed", per_round=128)
    plain, divided = (cost.price("all_reduce", cluster, protocol) for protocol in protocols)
    assert divided.update_s == pytest.approx(plain.update_s, rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"parallelism": {"dp": 8}}, {"speed_sigma": 0.01}], ids=str)
def test_a_fixed_layout_or_random_speeds_keep_the_balanced_row(settings):
    cluster = ring_of([8] * 3, 1e11) | {"speeds": [1, 1, 0.4]} | settings
    plain, balanced = report_of(cluster, {"kind": "all_reduce"}).prices.values()
    assert balanced.update_s < 0.7 * plain.update_s


@pytest.mark.slow
def test_communication_is_not_taken_for_idling_if_the_slowest_site_is_down():
    cluster = ring_of([1] * 3, 1e9) | {"speeds": [1, 1, 0.1], "faults": {"down": [[2, 0, np.inf]]}}
    slow, fast = (
        cost.price("all_reduce", cluster | {"bandwidth_factor": factor}) for factor in (1, 1e4)
    )
    assert slow.time_shares["between workers"] > 0.5 * (1 - fast.step_s / slow.step_s) > 0.1


@pytest.mark.slow
def test_against_and_plan_show_a_given_price_and_the_best_case():
    overrides = ["cluster.model=1b", "cluster.tokens=1e11", "cluster.prices.device_hour=2"]
    options = {"algorithms": ["all_reduce"], "overrides": overrides}
    report = cost.compare_methods("nvlink_node", **options)
    (row,) = what_if.against(report, ["cluster.prices.device_hour=3"]).rows.values()
    hours = 1e11 / report.prices["all_reduce"].performance.tokens_per_s / 3600
    assert float(row["price"].replace(",", "")) == pytest.approx(8 * 3 * hours, rel=0.01)
    plan = cost.plan("nvlink_node", **options)
    assert report.data()["format"] == plan.data()["format"] == FORMAT
    values = plan.data()["algorithms"]["all_reduce"]
    assert values["highest_price"] == pytest.approx(8 * 2 * values["most_hours"])
    assert "price" in plan.table()
    for text in (report.table(), report.table(why=True), plan.table()):
        assert " ".join(text.split()).count("The code is tuned") == 1


@pytest.mark.slow
@pytest.mark.parametrize(("sharding", "factor"), [("none", 2), ("zero_1", 1.5), ("zero_3", 4 / 3)])
def test_one_worker_sends_gradients_with_message_bits(sharding, factor):
    def priced(bits, method="sgd"):
        layout = {"dp": 16, "sharding": sharding, "micro_batch": 1}
        cluster = {"file": "a40_25gbe", "model": "1b", "devices": 16, "workers": 1, "batch": 16}
        cluster |= {"parallelism": layout, "message_bits": bits, "bandwidth_factor": 0.01}
        return cost.price(method, cluster)

    assert priced(32).step_s == pytest.approx(factor * priced(16).step_s, rel=0.02)
    assert priced(32).between_sites_bytes == pytest.approx(factor * priced(16).between_sites_bytes)
    assert priced(8, "diloco").step_s == priced(16, "diloco").step_s  # It sends no gradients.


@pytest.mark.slow
def test_a_balanced_all_reduce_relieves_the_straggler_of_each_seed():
    def run(**speeds):
        cluster = {"file": "a40_25gbe", "model": "1b", "batch": 16, **speeds}
        protocol = decentral.AllReduce(batches="speed", per_round=32)
        problem = decentral.problem.quadratic(n=4, d=3)
        options = {"cluster": cluster, "stop": 600.0, "seeds": range(4), "record": {"count": 1}}
        return decentral.simulate(problem, "ring", decentral.SGD(0.01), protocol, **options)

    listed = run(speeds=[1, 1, 1, 0.4]).performance
    drawn = run(slow_workers=1, slow_factor=2.5).performance
    assert drawn.tokens_per_s == pytest.approx(listed.tokens_per_s, rel=0.01)
    assert drawn.overhead == pytest.approx(listed.overhead, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("speeds", [[2], [2, 1.99], [1, 0.5]])
def test_the_speeds_of_nodes_do_not_change_their_network(speeds):
    def update_s(**changes):
        cluster = {"file": "a40_25gbe", "model": "1b", "devices": 16, "global_batch": 16}
        cluster |= {"parallelism": {"tp": 1, "pp": 1}, "bandwidth_factor": 0.05} | changes
        report = cost.compare_methods({"cluster": cluster}, algorithms=["all_reduce"])
        return report.prices["all_reduce"].update_s

    assert update_s(speeds=speeds) == pytest.approx(update_s(), rel=0.03)


@pytest.mark.slow
def test_the_price_is_the_sum_of_the_fees_for_devices_and_traffic():
    prices = {"device_hour": 2.0, "traffic_gb": 0.02}
    spec = {"cluster": {"file": "wan_five", "model": "125m", "tokens": 1e10, "prices": prices}}
    report = cost.compare_methods(spec, algorithms=["all_reduce"])
    (name, result), *_ = report.prices.items()
    totals = report.data()["algorithms"][name]["totals"]
    assert min(totals["money"], totals["traffic_money"]) > 0
    assert totals["price"] == pytest.approx(totals["money"] + totals["traffic_money"])
    assert report.further_cells(result)["price"] == format_number(totals["price"])
    assert "fee" not in report.table()
    assert "device fee" in report.table(why=True)

    # On these fast links, the plan uses both sites, and so pays for traffic.
    site = {"device": "H100-SXM", "workers": 1}
    cluster = {
        "sites": {"east": site, "west": site},
        "links": {"latency_s": 0.001, "bandwidth_bytes_per_s": 1e10},
        "model": "125m",
        "tokens": 1e10,
        "prices": prices,
    }
    plan = cost.plan({"cluster": cluster}, algorithms=["all_reduce"])
    values = plan.data()["algorithms"][name]
    assert values["lowest_traffic_fee"] > 0
    fees = values["lowest_device_fee"] + values["lowest_traffic_fee"]
    assert values["lowest_price"] == pytest.approx(fees)
    assert "traffic fee" not in plan.table()
    assert "traffic fee" in plan.table(why=True)
