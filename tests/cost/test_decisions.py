"""Cost tables give every method the same freedom, say what happened, and can be calibrated."""

import csv
import dataclasses
import io
import json

import numpy as np
import pytest

import decentral
from decentral import cost
from decentral.cli.main import main
from decentral.cost.trust import MEASURED_DEVICES, MEASURED_PARAMETERS
from tests.helpers.errors import raises_invalid

H100 = decentral.cluster.device("H100-SXM5")
NODE = cost.of_device(H100, devices=8, node_size=8, node_bytes_per_s=400e9)
SMALL = {"file": "a40_25gbe", "model": "1b", "devices": 16}


def report_of(cluster, *algorithms):
    return cost.compare_methods({"cluster": cluster}, algorithms=algorithms)


def text_of(report):
    return " ".join(str(report).split())


# -- no impossible number --------------------------------------------------------------------------


@pytest.mark.parametrize("efficiency", [None, 0.5])
def test_a_step_takes_at_least_its_kernel_launches(efficiency):
    machine = dataclasses.replace(NODE, devices=1, efficiency=efficiency)
    step_s = cost.estimate(
        cost.Measured(parameters=2, forward_flops=4), cost.Layout(), machine
    ).step_s
    assert step_s >= 6 * cost.Constants().launch_s


@pytest.mark.parametrize(("schedule", "round_trips"), [("gpipe", 1), ("1f1b", 8)])
def test_micro_batches_in_flight_together_share_the_latency(schedule, round_trips):
    model = cost.model_from({"name": "1b", "layers": 16, "tied": False})
    layout = cost.Layout(pp=8, global_batch=64, schedule=schedule)
    machine = cost.of_device(
        H100, devices=8, node_size=1, node_bytes_per_s=1e9, latency_s=np.array([0.01, 0.05])
    )
    near_s, far_s = cost.estimate(model, layout, machine).step_s
    assert far_s - near_s == pytest.approx(round_trips * 2 * 7 * 0.04)


def test_selective_recomputation_saves_nothing_of_the_routed_experts():
    def activation_bytes(top_k, recompute):
        model = cost.model_from({"name": "mixtral_8x7b", "moe": {"top_k": top_k}})
        layout = cost.Layout(dp=8, global_batch=8, recompute=recompute, logit_bytes=0)
        return cost.memory(model, layout, NODE).parts["activations"]

    saved = [
        activation_bytes(top_k, "selective") - activation_bytes(top_k, "full") for top_k in (1, 4)
    ]
    assert saved[0] == pytest.approx(saved[1])


def test_state_that_leaves_no_room_for_the_runtime_does_not_fit():
    parts = dict.fromkeys(("parameters", "gradients", "optimizer", "algorithm"), 6.2e9) | {
        "fragmentation": 0.0
    }
    assert cost.Memory(parts | {"runtime": 2e9}, available_bytes=25.8e9).too_large


@pytest.mark.slow
def test_notes_name_the_assumptions_about_crashes_and_convexity():
    cluster = decentral.Cluster(faults={"crash_every_s": 100.0, "down_s": 1.0})
    assert "discard" in " ".join(cost.price("all_reduce", cluster, workers=4, parameters=1e6).notes)
    dadao = report_of(SMALL, "dadao").data()["algorithms"]["dadao"]
    assert "convex" in " ".join(dadao["notes"])
    assert dadao["memory_parts_bytes"]["optimizer"] <= 4 * dadao["parameters"]


def test_an_unknown_key_of_a_configuration_causes_a_warning():
    with pytest.warns(UserWarning, match="ignored.*: extra_ffn_size, num_experts"):
        cost.model_from(
            {"model_type": "llama", "num_experts": 8, "extra_ffn_size": 64, "rms_norm_eps": 1e-5}
        )


# -- the same freedom ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "parameters", "layers"), [("1b", 1e9, 20), ("7b", 7e9, 32), ("70b", 70e9, 80)]
)
def test_named_sizes_have_usual_depths(name, parameters, layers):
    model = cost.model_from(name)
    assert model.layers == layers
    assert model.parameters == pytest.approx(parameters, rel=0.01)


def test_an_uneven_pipeline_has_the_pace_and_the_memory_of_its_fullest_stage():
    layout = cost.Layout(pp=8, global_batch=512)
    uneven, even = (
        cost.estimate(cost.model_from({"name": "7b", "layers": layers, "vocab": 128}), layout, NODE)
        for layers in (25, 32)
    )
    assert uneven.step_s == pytest.approx(even.step_s, rel=0.01)
    assert uneven.memory.total_bytes == pytest.approx(even.memory.total_bytes, rel=0.01)
    assert cost.search(uneven.model, NODE, 512, fixed={"pp": 8}).layout.pp == 8


@pytest.mark.slow
def test_all_reduce_shards_its_optimizer_like_acco_unless_workers_crash():
    def optimizer_bytes(method, **changes):
        price = cost.price(method, {"file": "home_broadband", "model": "300m"} | changes)
        return price.environment.worker_step.memory.parts["optimizer"]

    whole = optimizer_bytes("all_reduce", faults={"down": [[0, 1.0, 2.0]]})
    assert optimizer_bytes("all_reduce") == optimizer_bytes("acco") == whole / 16


def test_outer_state_is_offloaded_when_it_does_not_fit_and_that_takes_time():
    estimate = cost.price(
        "diloco", {"file": "home_broadband", "model": "1b"}
    ).environment.worker_step.estimate
    assert estimate.layout.offload_state
    assert estimate.memory.parts["algorithm"] == 0
    # The anchor and the momentum have 4 bytes each, and cross PCIe twice in 50 steps.
    assert estimate.parts["offloading"] == pytest.approx(
        2 * 8 * estimate.model.parameters / 31e9 / 50
    )


@pytest.mark.parametrize(("name", "batch"), [("1b", 512), ("13b", 64), ("30b", 64)])
def test_the_search_loses_to_no_fixed_recomputation(name, batch):
    model = cost.model_from(name)
    best_s = cost.search(model, NODE, batch).step_s
    for recompute in ("selective", "full"):
        fixed = cost.search(model, NODE, batch, fixed={"recompute": recompute})
        assert best_s <= fixed.step_s or not fixed.memory.surely_fits


def test_the_layout_is_the_best_for_the_step_with_its_all_reduce():
    cluster = {
        "hardware": {"device": "H100-SXM5"},
        "links": {"kind": "uniform", "nic_bytes_per_s": 3e9},
        "model": "1b",
        "workers": 4,
        "batch": 32,
    }
    chosen_s = cost.price("all_reduce", cluster).step_s
    for micro_batch in (2, 8, 16):
        fixed = cluster | {"parallelism": {"micro_batch": micro_batch}}
        assert chosen_s <= 1.005 * cost.price("all_reduce", fixed).step_s


@pytest.mark.slow
def test_a_method_that_cannot_run_gets_a_row_with_the_reason():
    report = report_of(SMALL, "all_reduce", "optical_dfa")
    assert list(report.prices) == ["all_reduce"]
    assert "Optical DFA: " in text_of(report)
    assert "the cluster has none" in text_of(report)
    with raises_invalid("cluster.optical_units"):
        report_of(SMALL, "optical_dfa")


# -- a row says what happened ----------------------------------------------------------------------


@pytest.mark.slow
def test_the_global_batch_is_that_of_one_update_for_every_method():
    cluster = SMALL | {"global_batch": 128, "links": {"nic_bytes_per_s": 1e12}}
    report = report_of(cluster, "all_reduce", "acco", "diloco", "a2cid2", "gpipe", "petra")
    for price in report.prices.values():
        assert price.update_batch == pytest.approx(128, rel=0.01)
    assert [price.graph for price in report.prices.values()] == [
        *["all"] * 3,
        "exponential",
        *["pipeline"] * 2,
    ]


@pytest.mark.slow
def test_a_row_shows_the_batch_to_which_slow_links_enlarge_an_update():
    report = report_of(SMALL | {"global_batch": 128, "links": {"nic_bytes_per_s": 1e8}}, "acco")
    price = report.prices["acco"]
    # Each of the four workers has reduced its own gradients first.
    all_reduce_s = 2 * 3 / 4 * 2e9 / 1e8
    assert price.update_s == pytest.approx(2 * all_reduce_s, rel=0.03)
    assert f" {price.update_batch:,.0f} " in text_of(report)


def test_the_slowest_worker_has_only_the_exchanges_that_its_link_allows():
    def price_with(rates):
        return cost.price(
            "gossip", decentral.Cluster(links={"nic_bytes_per_s": rates}), workers=8, parameters=1e6
        )

    uneven = price_with((1e5, *[1e9] * 7))
    assert 0 < uneven.fewest_exchanges <= 1e5 / 2e6 < uneven.exchanges / 2
    even = price_with(1e9)
    assert even.fewest_exchanges == even.exchanges


def test_gossip_has_one_worker_per_node():
    assert report_of(SMALL | {"devices": 256}, "a2cid2").prices["a2cid2"].workers == 64


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [["--why"], ["--format", "latex"], ["--format", "markdown"], ["--format", "csv"]]
)
def test_caveats_survive_every_option(options, capsys):
    assert (
        main(
            [
                "cost",
                "a40_25gbe",
                "--model",
                "1b",
                "--devices",
                "8",
                "--algorithms",
                "acco",
                *options,
            ]
        )
        == 0
    )
    output = capsys.readouterr().out
    assert "not validated" in " ".join(output.lower().replace("\n%", "\n").split())
    if "csv" in options:
        (row,) = csv.DictReader(io.StringIO(output))
        assert float(row["tokens_per_s"]) * float(row["update_s"]) == pytest.approx(
            2048 * float(row["batch_per_update"])
        )
    if "latex" in options:
        assert all(
            line.startswith(("%", "\\")) or line.endswith(r"\\")
            for line in output.splitlines()
            if line
        )
    if "markdown" in options:
        assert "\n| ACCO | " in output


# -- accuracy --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "has_interval"),
    [({}, True), ({"model": "125m"}, False), ({"parallelism": {"precision": "tf32"}}, False)],
)
def test_an_interval_is_printed_only_for_what_was_measured(changes, has_interval):
    report = report_of(
        {"file": "jean_zay_a100", "devices": 8, "model": "2b"} | changes, "all_reduce"
    )
    text = " ".join(report.notes(why=True))
    assert report.evidence("all_reduce") == (
        "similar validated" if has_interval else "extrapolated"
    )
    assert ("80 % of" in text) == has_interval
    assert ("not validated against any measurement" in text) != has_interval


@pytest.mark.xslow
def test_the_validated_sizes_are_those_of_the_measurements():
    from validate_cost import cases

    measurements, _ = cases()
    for regime, sizes in MEASURED_PARAMETERS.items():
        parameters = [one.model.parameters for _, one in measurements if one.regime == regime]
        assert sizes == pytest.approx((min(parameters), max(parameters)), rel=0.01)
        devices = [one.cluster.devices for _, one in measurements if one.regime == regime]
        assert MEASURED_DEVICES[regime] == max(devices)


@pytest.mark.slow
def test_a_calibration_reproduces_the_measured_step_and_slows_all_methods():
    layout = {"dp": 8, "micro_batch": 2, "sharding": "zero_1", "recompute": "none"}
    calibration = layout | {"global_batch": 32, "step_s": 4.0}
    same_job = SMALL | {"devices": 8, "workers": 1, "global_batch": 32, "parallelism": layout}
    assert cost.price(
        "all_reduce", same_job | {"calibration": calibration}
    ).step_s == pytest.approx(4.0, rel=1e-3)
    report = report_of(SMALL | {"calibration": calibration}, "diloco")
    assert report.prices["diloco"].step_s > 3 * report_of(SMALL, "diloco").prices["diloco"].step_s
    assert "overlap of communication with computation were not measured" in " ".join(
        report.notes(why=True)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("calibration", "key"),
    [
        ({"global_batch": 32, "step_s": 0.01}, "step_s"),
        ({"global_batch": 32, "step_s": 1e6}, "step_s"),
        ({"global_batch": 32}, "step_s"),
        ({"step_s": 1.0}, "global_batch"),
    ],
)
def test_an_impossible_or_incomplete_calibration_is_rejected(calibration, key):
    with raises_invalid(f"cluster.calibration.{key}"):
        report_of(SMALL | {"calibration": calibration}, "all_reduce")


def test_float32_has_its_own_peak_and_doubles_messages_and_activations():
    def price_in(precision):
        layout = {
            "precision": precision,
            "tp": 1,
            "pp": 1,
            "micro_batch": 1,
            "sharding": "zero_1",
            "recompute": "none",
        }
        return cost.price("local_sgd", SMALL | {"parallelism": layout})

    half, single = price_in("bf16"), price_in("fp32")
    assert single.sent_bytes == pytest.approx(2 * half.sent_bytes, rel=0.01)
    assert 0.4 * 37.4 / 150 < single.performance.mfu < 37.4 / 150
    half_bytes, single_bytes = (
        price.environment.worker_step.memory.parts for price in (half, single)
    )
    assert single_bytes["activations"] == 2 * half_bytes["activations"]
    assert single_bytes["parameters"] == single_bytes["gradients"] == 2 * half_bytes["parameters"]
    assert single_bytes["optimizer"] == pytest.approx(8 / 12 * half_bytes["optimizer"])


# -- the inverse question --------------------------------------------------------------------------


@pytest.mark.xslow
def test_the_needed_bandwidth_is_that_of_the_closed_form(capsys, tmp_path):
    figure = tmp_path / "bandwidth.svg"
    command = [
        "cost",
        "a40_25gbe",
        "--model",
        "1b",
        "--devices",
        "8",
        "--algorithms",
        "local_sgd",
        "--json",
    ]
    assert main([*command, "--utilization", "0.5", "--plot", str(figure)]) == 0
    data = json.loads(capsys.readouterr().out)
    row = data["algorithms"]["local_sgd"]
    # Half of the time is spent waiting if two workers exchange their 16-bit models in the
    # time of 8 steps.
    compute_s = row["step_s"] - row["parts_s"]["between workers"]
    expected = 2 * row["parameters"] / (8 * compute_s)
    assert data["utilization"]["local_sgd"]["bytes_per_s"] == pytest.approx(expected, rel=0.04)
    assert "utilization" in figure.read_text()


@pytest.mark.slow
def test_a_calibration_stays_that_of_the_measured_cluster_in_a_what_if(capsys):
    calibration = "cluster.calibration={step_s=7, global_batch=32, dp=4, micro_batch=4}"
    command = [
        "cost",
        "a40_25gbe",
        "--model",
        "1b",
        "--devices",
        "8",
        "--algorithms",
        "diloco",
        "--json",
    ]
    assert (
        main(
            [*command, "--set", calibration, "--against", "cluster.hardware.device=H100-SXM5-80GB"]
        )
        == 0
    )
    assert json.loads(capsys.readouterr().out)["against"]["diloco"]["speedup"] > 4


def test_a_calibration_has_the_precision_of_the_job_and_stays_within_a_site():
    calibration = {"step_s": 7.0, "global_batch": 32, "dp": 4, "micro_batch": 4}
    cluster = SMALL | {"parallelism": {"precision": "fp32"}, "calibration": calibration}
    assert cost.price("diloco", cluster).step_s == pytest.approx(7.0, rel=0.1)
    with raises_invalid("cluster.calibration"):
        cost.price(
            "diloco", {"file": "home_broadband", "model": "300m", "calibration": calibration}
        )


@pytest.mark.slow
def test_a_what_if_can_change_the_calibration(capsys):
    calibration = "cluster.calibration={step_s=7, global_batch=32, dp=4, micro_batch=4}"
    command = [
        "cost",
        "a40_25gbe",
        "--model",
        "1b",
        "--devices",
        "8",
        "--algorithms",
        "diloco",
        "--json",
    ]
    assert (
        main([*command, "--set", calibration, "--against", "cluster.calibration.step_s=3.5"]) == 0
    )
    assert json.loads(capsys.readouterr().out)["against"]["diloco"]["speedup"] == pytest.approx(
        2, rel=0.05
    )


SITES = {
    "model": "3b",
    "hardware": {"device": "H100-SXM5", "devices_per_worker": 8},
    "workers": 4,
    "global_batch": 256,
    "links": {"latency_s": 0.02, "nic_bytes_per_s": 125e6},
}


def test_the_default_report_has_one_table_and_few_notes():
    report = cost.compare_methods(
        {"cluster": SITES}, algorithms=["all_reduce", "diloco", "decoupled_diloco"]
    )
    text = text_of(report)
    assert len(report.table().splitlines()) <= 20
    assert "Not validated: Decoupled DiLoCo." in text
    assert "Decoupled DiLoCo: The link of one server limits" in " ".join(report.notes(why=True))
    assert report.table().count("\nmethod ") == 1 < report.table(why=True).count("\nmethod ")
    assert "cross-validated" in " ".join(report.table(why=True).split())
    assert "cross-validated" not in text
    assert list(map(report.evidence, report.prices)) == [
        "extrapolated",
        "extrapolated",
        "not validated",
    ]


def test_a_calibration_carries_over_to_other_devices_as_a_relative_speed():
    plain = {
        "file": "nvlink_node",
        "hardware": {"device": "A100-SXM4-80GB"},
        "model": "3b",
        "global_batch": 64,
    }
    calibrated = plain | {
        "calibration": {"step_s": 2.4, "global_batch": 64, "dp": 8, "micro_batch": 4}
    }
    speeds = []
    changes = ["cluster.hardware.device=H100-SXM5", "cluster.calibration.micro_batch=4"]
    for overrides, evidence in (([], "calibrated"), (changes, "extrapolated")):
        report = cost.compare_methods(
            {"cluster": calibrated}, algorithms=["all_reduce"], overrides=overrides
        )
        speeds.append(report.prices["all_reduce"].environment.worker_step.estimate.machine.speed)
        assert report.evidence("all_reduce") == evidence
        assert any(
            "A100" in note and f"{speeds[0]:.2f}" in note and "overlap" in note
            for note in report.notes(why=True)
        )
    assert speeds[0] == speeds[1] < 1


@pytest.mark.slow
@pytest.mark.parametrize("method", ["1f1b", "gpipe"])
def test_a_pipeline_gets_the_fastest_number_of_micro_batches_unless_it_has_one(method):
    cluster = SITES | {"model": "1b", "hardware": {"device": "H100-SXM5"}, "global_batch": 32}
    tables = [{"kind": method, "accumulate": count} for count in (4, 8, 16, 32)]
    fixed = [cost.price(table, cluster) for table in tables]
    assert [price.performance.batch for price in fixed] == [8, 4, 2, 1]
    chosen = cost.compare_methods({"cluster": cluster}, algorithms=[method]).prices[method]
    assert chosen.update_s == cost.price(method, cluster).update_s
    assert chosen.update_s == pytest.approx(min(price.update_s for price in fixed), rel=0.03)


def test_float32_on_a_v100_and_the_launches_of_a_small_resnet_are_priced():
    cluster = {"model": {"kind": "resnet", "depth": 50, "side": 32}, "workers": 1, "batch": 1}
    cluster |= {"hardware": {"device": "V100-SXM2-32GB"}, "parallelism": {"precision": "fp32"}}
    assert cost.price("sgd", cluster).step_s > 3e-3


def test_demo_has_no_moments_of_adam_in_its_memory():
    def optimizer_bytes(method):
        return cost.price(method, SITES).environment.worker_step.estimate.method.optimizer_bytes

    assert optimizer_bytes("demo") == optimizer_bytes("diloco") - 8


def test_an_own_opu_serves_tokens_at_its_frame_rate():
    unit = {"frames_per_s": 400.0, "max_inputs": 1e5, "max_outputs": 1e4, "power_w": 5.0}
    cluster = {"file": "opu_rack", "model": "3b", "optical_units": unit}
    # A ternary error has two binary vectors, and each takes two frames.
    price = cost.price("optical_dfa", cluster)
    assert price.opu_utilization == pytest.approx(1, abs=0.01)
    assert price.performance.tokens_per_s == pytest.approx(400 / 4, rel=0.01)
    with raises_invalid("cluster.optical_units", "shared_optical"):
        cost.price({"kind": "sgd", "feedback": {"matrix": "optical"}}, cluster)
