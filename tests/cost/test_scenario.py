"""Cost scenarios with the algorithms of the simulator."""

import json
import subprocess
import sys

import numpy as np
import pytest

import decentral
from decentral import cost
from decentral.cost import SimulatedStrategy, load_scenario
from decentral.cost.report import data, evaluate_scenario
from tests.helpers.errors import raises_invalid

TABLES = {
    "model": {
        "layers": 2,
        "hidden": 64,
        "heads": 2,
        "ffn": 256,
        "vocab": 50304,
        "sequence": 64,
        "tied": True,
    },
    "cluster": {
        "hardware": {"device": "L40S"},
        "devices": 32,
        "links": {"kind": "nodes", "node_size": 1, "nic_bytes_per_s": 1.25e9},
    },
    "parallelism": {"dp": 32, "global_batch": 128, "micro_batch": 4},
}
FAILURES = {"device_mtbf_s": 32 * 1800 / 28, "restart_s": 149.0}
MODEL = cost.Transformer(layers=24, hidden=2048, heads=16, ffn=8192, vocab=50368, sequence=2048)
pytestmark = pytest.mark.slow


def numbers(*algorithms, **tables):
    return data(evaluate_scenario(load_scenario(TABLES | {"algorithm": list(algorithms)} | tables)))[
        "algorithms"
    ]


def machine(node_bytes_per_s):
    return cost.of_device(decentral.cluster.device("H100-SXM5"), 32, 8, node_bytes_per_s)


def test_diloco_survives_failures_that_restart_a_synchronous_job():
    found = numbers(
        {"kind": "diloco", "local_steps": 100}, {"kind": "ddp"}, {"kind": "choco"}, failures=FAILURES
    )
    assert found["diloco"]["useful_share"] == pytest.approx(2057 / (2057 + 149), abs=0.015)
    assert found["choco"]["useful_share"] == pytest.approx(found["ddp"]["useful_share"])
    assert found["ddp"]["useful_share"] < 0.1


def test_sparse_methods_have_their_own_message_sizes():
    found = numbers(
        {"kind": "sparse_loco", "workers": 2},
        {"kind": "demo", "workers": 2},
        {"kind": "diloco", "workers": 2, "local_steps": 15},
    )
    sent = {name: one["sent_bytes_per_device_and_step"]["between workers"] for name, one in found.items()}
    assert 0 < sent["sparse_loco"] < sent["diloco"] / 20
    assert 0 < sent["demo"] < 15 * sent["diloco"] / 20


@pytest.mark.parametrize(("workers", "rate"), [(4, 1e9), (2, 1e10), (32, 1e9)])
def test_the_closed_form_of_ddp_agrees_with_the_simulated_all_reduce(workers, rate):
    layout = cost.Layout(dp=32, workers=workers, global_batch=256)
    conditions = cost.Conditions(cost.Spread("lognormal", cv=0.2))
    closed, simulated = (
        cost.estimate(MODEL, layout, machine(rate), strategy, conditions)
        for strategy in (cost.Strategy("ddp", overlap=False), SimulatedStrategy("sgd"))
    )
    for part in ("between workers", "stragglers"):
        assert simulated.parts[part] == pytest.approx(closed.parts[part], rel=0.05)
    assert simulated.link_bytes["network"] == pytest.approx(closed.link_bytes["network"], rel=0.01)


def test_arrays_of_machines_are_priced_one_by_one():
    layout, strategy = cost.Layout(dp=32, workers=4, global_batch=256), SimulatedStrategy("local_sgd")
    both = cost.estimate(MODEL, layout, machine(np.array([1e8, 1e10])), strategy).step_s
    assert both[0] > both[1] == cost.estimate(MODEL, layout, machine(1e10), strategy).step_s


@pytest.mark.parametrize(("kind", "buffers"), [("a2cid2", 2), ("diloco", 0), ("local_sgd", 0)])
def test_memory_is_what_a_simulated_worker_holds(kind, buffers):
    n, d = 4, 1000
    result = decentral.simulate(
        decentral.problem.quadratic(n, d=d, structure="diagonal", dtype="float32"),
        {"kind": "complete", "n": n},
        {"kind": kind, "optimizer": {"kind": "sgd", "learning_rate": 0.01}},
        stop=50.0,
    )
    strategy = SimulatedStrategy({"kind": kind, "optimizer": {"kind": "adam"}})
    parts = cost.memory(
        cost.Measured(d, 1.0), cost.Layout(dp=n, global_batch=n), machine(1e9), strategy
    ).parts
    state_bytes = parts["algorithm"] - buffers * 2 * d
    assert state_bytes + 4 * d == pytest.approx(result.info["memory_bytes"]["worker"], abs=80)


def test_a_search_prices_its_best_layouts_by_simulation():
    scenario = load_scenario(TABLES | {"algorithm": {"kind": "local_sgd", "workers": 8}})
    best = evaluate_scenario(scenario, searched=True).found[0]
    again = cost.estimate(scenario.model, best.layout, scenario.cluster, scenario.algorithms[0])
    assert best.tokens_per_s == again.tokens_per_s >= scenario.estimates()[0].tokens_per_s
    assert again.parts["between workers"] > 0


@pytest.mark.parametrize(
    ("table", "name"),
    [
        ({"kind": "diloco", "protocol": "rendezvous"}, "protocol"),
        (
            {"kind": "diloco", "protocol": {"kind": "rounds", "local_step": 3}},
            "algorithm.protocol.local_step",
        ),
        ({"kind": "gossip", "topology": "rung"}, "topology.kind"),
        ({"kind": "gossip", "topology": {"kind": "ring", "n": 5}}, "topology.n"),
        ({"kind": "gossip", "message_bits": 0}, "algorithm.message_bits"),
        ({"kind": "continuized"}, "cluster"),
    ],
)
def test_invalid_tables(table, name):
    with raises_invalid(name):
        load_scenario(TABLES | {"algorithm": table})


def test_the_command_prices_an_imported_algorithm(tmp_path):
    (tmp_path / "mine.py").write_text(
        "import decentral\n"
        "@decentral.register('algorithm', 'rare')\n"
        "@decentral.pytree\n"
        "class Rare(decentral.LocalSGD):\n"
        "    def requirements(self, environment):\n"
        "        return decentral.protocol.Requirements(patterns=('average',), local_steps=40)\n"
    )
    words = [
        "cost",
        "plain",
        "--import",
        str(tmp_path / "mine.py"),
        "--json",
        "--set",
        "algorithm.kind=rare",
        "algorithm.workers=2",
    ]
    output = subprocess.run(
        [sys.executable, "-m", "decentral.cli", *words], capture_output=True, check=True
    ).stdout
    found = json.loads(output)
    one = found["algorithms"]["rare"]
    sent = one["sent_bytes_per_device_and_step"]["between workers"] * one["devices_per_worker"]
    assert sent == pytest.approx(2 * found["model"]["parameters"] / 40, rel=0.01)
