"""Tests of `decentral cost`: its options, its output, and its errors for invalid input."""

import json
import re

import pytest
from decentral.cost.scenario import load_scenario
from decentral.topology.cluster_file import KNOWN_CLUSTERS

from decentral.cli.main import main
from decentral.cluster import device
from decentral.config.overrides import packaged
from decentral.cost.report import PART_LABELS, data, evaluate_scenario, text, why
from decentral.plotting.cost import COLORS
from decentral.spec.build import measured_workload
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT

SMALL = {
    "model": {"layers": 8, "hidden": 512, "heads": 8, "ffn": 2048, "vocab": 32000, "sequence": 1024},
    "cluster": {
        "hardware": {"device": "A100-SXM4-80GB"},
        "devices": 16,
        "links": {"node_size": 8, "nic_bytes_per_s": 188e9},
    },
    "parallelism": {"dp": 16, "global_batch": 64, "micro_batch": 2},
}


def with_(**tables):
    return {key: table for key, table in (SMALL | tables).items() if table is not None}


@pytest.mark.parametrize("name", packaged("cost_specs"))
def test_packaged_projections_are_legal_and_say_where_the_time_goes(name):
    done = evaluate_scenario(load_scenario(name))
    output, numbers = text(done), data(done)
    json.dumps(numbers, allow_nan=False)
    for one in done.estimates:
        found = numbers["algorithms"][one.algorithm.label]
        assert sum(found["parts_s"].values()) == pytest.approx(found["step_s"])
        assert 0 < found["mfu"] < 0.8
        assert found["trust"]
        assert set(found["parts_s"]) <= set(PART_LABELS) == set(COLORS)
    best = numbers["best_attainable"]["mfu"]
    assert best >= float(done.estimates[0].mfu) * (1 - 1e-9), "no less than that of a synchronous row"
    for words in (name, "workers", "16 bits", "Accuracy and notes:", "Best attainable MFU"):
        assert words in output, words
    assert len(output.splitlines()) < 60
    assert "compute at peak" in why(done)


def test_the_report_says_what_is_not_known_and_the_waterfall_ends_at_the_mfu(capsys):
    assert main(["list", "cost_specs"]) == 0
    assert "llama3_70b" in capsys.readouterr().out
    assert main(["cost", "llama3_70b", "--set", "parallelism.pp=2", "parallelism.dp=16"]) == 0
    output = capsys.readouterr().out
    for words in (
        "tp 8, pp 2, cp 1, dp 16", "MFU (6N+causal)", "80 % prediction interval", "energy of the run", "6N+full",
        "communication of acco: not validated against any measurement", "low communication: 28 measurements from one source",
    ):  # fmt: skip
        assert words in output, words
    assert re.search(r"80 % prediction interval .* s +not known +not known +not known", output)
    done = evaluate_scenario(load_scenario(with_(stragglers={"kind": "lognormal", "cv": 0.1})))
    last = next(line for line in why(done).splitlines() if line.startswith("stragglers"))
    assert last.endswith(f"{100 * float(done.estimates[0].mfu):.1f} %")


@pytest.mark.slow
def test_search_sensitivity_and_picture(tmp_path, capsys):
    plot = tmp_path / "bars.png"
    command = ["cost", "slow_network", "--search", "--sensitivity", "--set", "search.devices=[32,64]"]
    assert main([*command, "--json", "--plot", str(plot)]) == 0
    numbers = json.loads(capsys.readouterr().out)
    assert numbers["search"]["legal"] > len(numbers["search"]["pareto"]) > 0
    assert numbers["sensitivity"]["ddp"]["node_bytes_per_s"] < -0.5
    assert plot.stat().st_size > 10_000
    assert main(command) == 0
    output = capsys.readouterr().out
    assert re.search(r"^32 ", output, re.MULTILINE)
    assert re.search(r"^64 ", output, re.MULTILINE)
    assert re.search(r"^node_bytes_per_s +-0\.[5-9]", output, re.MULTILINE)


@pytest.mark.slow
def test_each_analysis_option_prints_its_section(capsys):
    """The analyses of FP8, of an attention window and of what fits in memory each print less than one screen."""

    def answer(*words):
        assert main(["cost", *words]) == 0
        output = capsys.readouterr().out
        assert len(output.splitlines()) < 40
        return output

    eight = answer("llama3_70b", "--against", "parallelism.precision=fp8")
    assert 1.1 < float(re.search(r"ddp .* ([\d.]+) times as fast", eight)[1]) < 2
    window = answer(
        "llama3_70b", "--against", "model.window=1024", "--set", "model.sequence=65536", "parallelism.cp=1"
    )
    assert float(re.search(r"ddp .* ([\d.]+) times as fast", window)[1]) > 1.5
    experts = answer("deepseek_v3", "--most", "model.moe.experts")
    assert re.search(r"within a factor of two: model\.moe\.experts = \d+. Limited by: memory", experts)
    assert "Limited by: plain: parallelism: " in answer("plain", "--most", "parallelism.dp")
    assert "model.layers = 8. Limited" in answer(
        "plain", "--most", "model.layers", "--set", "parallelism.sharding=none"
    )
    assert "ddp, diloco" in answer(
        "plain", "--set", "parallelism.sharding=none", "--against", "algorithm.kind=diloco", "algorithm.local_steps=9"
    )  # fmt: skip
    full = "llama3_70b", "--set", "training.convention=6N+full"
    mfu = re.search(r"has an MFU of ([\d.]+ %)\. The largest overheads", answer(*full, "--why"))[1]
    assert re.search(rf"MFU \(6N\+full\) +{mfu}", answer(*full))
    assert main(["cost", "plain", "--against", "model.layers=16", "--json"]) == 2
    assert "--against cannot be combined with --json" in capsys.readouterr().err
    for key in ("model.name", "nothing", "model.moe.experts"):
        assert main(["cost", "llama3_70b", "--most", key]) == 2
        assert "e.g. model.moe.experts" in capsys.readouterr().err


@pytest.mark.slow
def test_the_answers_to_questions_are_those_of_now(capsys):
    """Each command in docs/questions.md gives the step time that the page states."""
    page = (ROOT / "docs" / "questions.md").read_text()
    found = re.findall(r"A step takes ([\d.]+) s\.\n\n```sh\ndecentral cost (.+?)```", page, re.DOTALL)
    answers = re.findall(r"^\| \[\d+\].*? \| (.*?) \|", page, re.MULTILINE)
    assert len(found) == len(answers) == 10
    for (seconds, command), answer in zip(found, answers, strict=True):
        words = command.replace("\\\n", " ").partition("--against")[0].split()
        assert main(["cost", *words, "--json"]) == 0
        now = json.loads(capsys.readouterr().out)
        one, cluster = now["algorithms"]["ddp"], now["cluster"]
        assert one["step_s"] == pytest.approx(float(seconds), rel=0.005), command
        rates = {
            "TFLOP/s": one["mfu_by_convention"]["6N+full"] * cluster["peak_flops_per_s"] / 1e12,
            "tokens/s per GPU": one["tokens_per_s"] / cluster["devices"],
        }
        number, _, unit = answer.partition(" ")
        if unit.partition(";")[0] in rates:
            output = float(number.replace(",", ""))
            assert rates[unit.partition(";")[0]] == pytest.approx(output, rel=0.005), command


# -- devices and models -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", [name for name, entry in KNOWN_CLUSTERS.items() if entry["device"] != "any"])
def test_every_named_cluster_can_be_used_or_says_what_it_lacks(name):
    devices = KNOWN_CLUSTERS[name]["gpus_per_node"] * 4
    precision = "fp16" if "fp16" in device(KNOWN_CLUSTERS[name]["device"]).peaks else "bf16"
    tables = with_(
        cluster={"file": name, "devices": devices},
        parallelism={"dp": devices, "global_batch": 64, "precision": precision},
    )
    if isinstance(KNOWN_CLUSTERS[name].get("inter_node_Gbps_per_node"), int | float):
        assert load_scenario(tables).cluster.name == name
    else:
        with raises_invalid("cluster.links.nic_bytes_per_s"):
            evaluate_scenario(load_scenario(tables, measure=measured_workload))


def test_a_device_that_does_not_exist_yet():
    twice = {"device": "A100-SXM4-80GB", "peaks": {"bf16": 624e12}}
    plain, double = (
        evaluate_scenario(load_scenario(with_(cluster=SMALL["cluster"] | {"hardware": device}))).estimates[0]
        for device in ({"device": "A100-SXM4-80GB"}, twice)
    )
    assert float(double.cluster.ceiling_flops) == pytest.approx(2 * float(plain.cluster.ceiling_flops))
    assert 0.5 < float(double.step_s / plain.step_s) < 1
    for change, rejected in (
        ({"speed": 1}, raises_invalid("cluster.hardware.speed")),
        ({"ceilings": {"bf16": 1e18}}, raises_invalid("cluster.hardware.ceilings.bf16")),
        ({"device": "A300"}, raises_invalid("cluster.hardware.memory_bytes")),
    ):
        with rejected:
            evaluate_scenario(load_scenario(with_(cluster=SMALL["cluster"] | {"hardware": twice | change})))


@pytest.mark.slow
@pytest.mark.parametrize(
    "tables",
    [
        {"problem": {"kind": "mlp"}},
        {"problem": {"kind": "logistic"}},  # in float64
        {"model": {"kind": "resnet", "depth": 50}},
        {"model": {"kind": "measured", "parameters": 1e8, "forward_flops": 2e9}},
    ],
)
def test_workloads_without_tokens_are_priced(tables):
    done = evaluate_scenario(load_scenario(with_(**{"model": None} | tables), measure=measured_workload))
    assert "samples/s" in text(done)
    assert "not validated" in text(done)
    if tables == {"problem": {"kind": "mlp"}}:
        assert float(done.scenario.model.parameters) == 64 * 32 + 32 + 32 * 10 + 10


# -- invalid input -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "rejected"),
    [
        ({"parallelism": {"dp": 8, "global_batch": 64}}, raises_invalid("parallelism", 8, 16)),
        ({"parallelism": {"dp": 16, "global_batch": 0}}, raises_invalid("parallelism.global_batch", got=0)),
        ({"parallelism": {"dp": 16, "global_batch": 40, "micro_batch": 2}}, raises_invalid("parallelism", "micro_batch", 32)),
        ({"parallelism": {"dp": 4, "pp": 4, "global_batch": 64, "virtual": 3}}, raises_invalid("parallelism", 12)),
        ({"parallelism": {"tp": 16, "global_batch": 64}}, raises_invalid("parallelism", 16, 8)),
        ({"parallelism": {"dp": 16, "ep": 4, "global_batch": 64}}, raises_invalid("parallelism.ep")),
        ({"parallelism": {"dp": 16, "global_batch": 64, "precision": "fp8"}},
         raises_invalid("parallelism.precision", "A100", got="fp8")),
        ({"parallelism": {"dp": 16, "global_batch": 64, "precision": "int3"}},
         raises_invalid("parallelism.precision", got="int3")),
        ({"parallelism": {"dp": 16.5, "global_batch": 64}}, raises_invalid("parallelism.dp", got=16.5)),
        ({"parallelism": {"dp": "all", "global_batch": 64}}, raises_invalid("parallelism.dp", got="all")),
        ({"parallelism": {"dp": 16, "global_batch": 64, "zero": 3}}, raises_invalid("parallelism.zero")),
        ({"cluster": SMALL["cluster"] | {"hardware": {"device": "H900"}}}, raises_invalid("cluster.hardware.device", got="H900")),
        ({"cluster": SMALL["cluster"] | {"links": {"node_size": 8}}}, raises_invalid("cluster.links.nic_bytes_per_s")),
        ({"cluster": SMALL["cluster"] | {"devices": 0}}, raises_invalid("cluster.devices", got=0)),
        ({"cluster": SMALL["cluster"] | {"links": {"node_size": 8, "nic_bytes_per_s": -1}}},
         raises_invalid("cluster.links.nic_bytes_per_s", got=-1.0)),
        ({"cluster": SMALL["cluster"] | {"links": {"node_size": 8, "inter_latency_s": float("inf")}}},
         raises_invalid("cluster.links.inter_latency_s", got=float("inf"))),
        ({"cluster": {"file": "Selena", "devices": 16}}, raises_invalid("cluster.file", "'Selene'")),
        ({"cluster": 3}, raises_invalid("cluster", got=3)),
        ({"model": SMALL["model"] | {"layers": 0}}, raises_invalid("model.layers", got=0)),
        ({"model": SMALL["model"] | {"hidden": 10**400}}, raises_invalid("model.hidden")),
        ({"model": {"name": "llama4"}}, raises_invalid("model.name", "'llama3_405b'")),
        ({"model": {"kind": "transformr"}}, raises_invalid("model.kind", got="transformr")),
        ({"model": None}, raises_invalid("model", "[model]", "[problem]", got=None)),
        ({"model": SMALL["model"] | {"moe": {"experts": 6, "top_k": 2, "ffn": 64}},
          "parallelism": {"dp": 16, "ep": 4, "global_batch": 64}}, raises_invalid("parallelism", 4, 6)),
        ({"model": SMALL["model"] | {"moe": {"experts": 4, "top_k": 8, "ffn": 64}}}, raises_invalid("model.moe", "top_k", 8, 4)),
        ({"model": SMALL["model"] | {"moe": 8}}, raises_invalid("model.moe", got=8)),
        ({"model": {"kind": "resnet"}, "algorithm": {"kind": "dfa"}}, raises_invalid("model", "dfa")),
        ({"model": None, "problem": {"kind": "revnet", "pipeline": True}}, raises_invalid("problem.n", got=2)),
        ({"algorithm": {"kind": "a3cid3"}}, raises_invalid("algorithm.kind", "'a2cid2'")),
        ({"algorithm": {"kind": "ddp", "local_steps": 3}}, raises_invalid("algorithm.local_steps")),
        ({"algorithm": {"kind": "diloco", "local_steps": -3}}, raises_invalid("algorithm.local_steps", got=-3)),
        ({"algorithm": {"kind": "diloco", "workers": 5}}, raises_invalid("algorithm.workers", 5, 16)),
        ({"algorithm": {"kind": "diloco", "workers": 1}}, raises_invalid("algorithm.workers", 1)),
        ({"algorithm": {"kind": "petra"}}, raises_invalid("parallelism.pp", 2)),
        ({"algorithm": {"kind": "fsdp"}}, raises_invalid("parallelism.sharding", '"zero_3"')),
        ({"algorithm": [{"kind": "ddp"}, {"kind": "ddp"}]}, raises_invalid("algorithm.name", "'ddp'")),
        ({"stragglers": {"kind": "normal", "cv": 3}}, raises_invalid("stragglers.cv", got=3.0)),
        ({"prices": {"pue": "low"}}, raises_invalid("prices.pue", got="low")),
        ({"failures": {"storage": "floppy"}}, raises_invalid("failures.storage")),
        ({"failures": {"device_mtbf_s": 1.0}}, raises_invalid("scenario")),
        ({"training": {"convention": "5N"}}, raises_invalid("training.convention", got="5N")),
        ({"training": {"convention": "8N"}}, raises_invalid("training.convention", got="8N")),
        ({"topologies": {"kind": "ring"}}, raises_invalid("topologies")),
        ({"evidence": {"run": "runs/a"}}, raises_invalid("evidence")),
        ({"search": {"devices": 64}}, raises_invalid("search.devices", got=64)),
    ],
)  # fmt: skip
def test_impossible_input(change, rejected):
    with rejected:
        evaluate_scenario(load_scenario(with_(**change), measure=measured_workload))


def test_all_problems_are_reported_at_once(tmp_path, capsys):
    """Errors in layers, experts, devices, precision, bandwidth and batch size are reported together."""
    file = tmp_path / "bad.toml"
    file.write_text(
        "[model]\nlayers = 31\nhidden = 512\nheads = 8\nffn = 2048\nvocab = 32000\nsequence = 1024\n"
        "[model.moe]\nexperts = 10\ntop_k = 2\nffn = 64\n"
        '[cluster]\nhardware.device = "A100-SXM4-80GB"\ndevices = 64\nlinks.node_size = 8\nlinks.nic_bytes_per_s = 1e9\n'
        '[parallelism]\ndp = 7\npp = 4\ntp = 2\nep = 4\nglobal_batch = 0\nprecision = "fp8"\n'
        '[prices]\nusd = 3\n[[algorithm]]\nkind = "dilocoo"\n'
    )
    assert main(["cost", str(file)]) == 2
    output = capsys.readouterr().err
    assert "Traceback" not in output
    for words in (
        "56 devices", "64", "31 layers", "10 experts", "parallelism.precision", "fp16",
        "parallelism.global_batch:", "prices.usd", "dilocoo",
    ):  # fmt: skip
        assert words in output, words


def test_one_node_needs_no_network(capsys, tmp_path):
    file = tmp_path / "node.toml"
    file.write_text(
        "[model]\nlayers = 8\nhidden = 512\nheads = 8\nffn = 2048\nvocab = 32000\nsequence = 1024\n"
        '[cluster]\nhardware.device = "A100-SXM4-80GB"\ndevices = 8\n[parallelism]\ndp = 8\nglobal_batch = 8\n'
    )
    assert main(["cost", str(file), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["cluster"]["node_bytes_per_s"] is None


@pytest.mark.parametrize(
    ("words", "output"),
    [
        (["nothing.toml"], "slow_network"),
        (["experiments/quickstart.toml"], "decentral run"),
        (["slow_network", "--plot", "no/such/folder/x.png"], "--plot"),
        (["slow_network", "--plot", "x.xyz"], "--plot"),
    ],
)
def test_invalid_commands_are_rejected(capsys, words, output):
    assert main(["cost", *words]) == 2
    assert output in capsys.readouterr().err
