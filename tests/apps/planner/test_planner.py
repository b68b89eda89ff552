"""Tests of the planner and of runs with a large model's timings. validation/plans.py compares the planner with papers."""

import json
from pathlib import Path

import jax
import numpy as np
import pytest

import decentral as d
from decentral import problem, topology
from decentral.algorithm import Annealed
from decentral.apps.planner.candidates import METHODS, Candidate, candidates, distinct, estimate
from decentral.apps.planner.question import SMALL, ask
from decentral.apps.planner.race import Finalist, Race, leaders
from decentral.apps.planner.trials import Law, Trial, _simulate_events, slowdown, tune
from decentral.cli.main import main
from decentral.cluster.compute import Constant
from decentral.config.overrides import packaged
from decentral.cost.workload.config import model_from
from decentral.problem import Quadratic
from decentral.runner.launchers import launcher_from
from tests.helpers.cases import mostly_slow
from tests.helpers.errors import raises_invalid

FOUR_NODES = {"file": "a40_25gbe", "model": "300m", "devices": 16}
ADAM = {"kind": "adam", "learning_rate": 0.01}


@pytest.mark.parametrize(("name", "parameters"), [("125m", 125e6), ("1b", 1e9), ("7B", 7e9), ("0.4t", 4e11)])
def test_a_size_names_a_model(name, parameters):
    assert model_from(name).parameters == pytest.approx(parameters, rel=0.04)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("compressor", "bytes_each", "passes"), [(None, 2, 2 * 7 / 8), ("int8", 1, 2 * 7 / 8)]
)
def test_a_run_has_the_seconds_bytes_and_cost_of_the_large_model(compressor, bytes_each, passes):
    cluster = d.load_cluster("a40_25gbe", model="1b", batch=64, compute={"kind": "constant"})
    algorithm, size = (
        d.DiLoCo(ADAM, local_steps=5, compressor=compressor),
        bytes_each * model_from("1b").parameters,
    )
    gradient_s = d.cost.price(algorithm, cluster).compute_s
    round_s = 5 * gradient_s + passes * size / 3.125e9
    result = d.simulate(
        problem.proxy(8),
        topology.named("ring", n=8),
        algorithm,
        d.Rounds(),
        cluster=cluster,
        stop=10.001 * round_s,
    )
    assert result.trace.time_s[-1] == pytest.approx(10 * round_s, rel=1e-4)
    assert result.metrics["bytes"][0, -1] == pytest.approx(10 * 8 * passes * size, rel=1e-4)
    assert result.metrics["loss"][0, -1] < result.metrics["loss"][0, 0] / 2
    cost = result.info["cost"]
    assert cost["tokens"] == pytest.approx(50 * 8 * 64 * 2048)
    assert cost["waiting"] == pytest.approx(1 - 5 * gradient_s / round_s, abs=1e-3)
    assert cost["device_hours"] == pytest.approx(32 * 10.001 * round_s / 3600)
    assert 0.3 * 0.366 < cost["kwh"] / cost["device_hours"] < 0.366  # 1.22 x 300 W under load
    with raises_invalid("topology.n", 8, got=4):
        d.simulate(
            problem.proxy(4), topology.named("ring", n=4), algorithm, d.Rounds(), cluster=cluster, stop=1.0
        )


@pytest.mark.slow
@pytest.mark.parametrize(("inner", "protocol"), [(d.SGD, d.AllReduce()), (d.LocalSGD, d.Rounds())])
def test_an_annealed_rate_falls_with_the_clock(inner, protocol):
    """The gradient is -1, and the steps at 0.5, 1, 1.5, 2 and 2.5 s of a 2 s schedule add up to 3/4 + 1/2 + 1/4."""
    linear, alone = Quadratic.of(np.array([1e-9]), np.array([[1e9]])), topology.named("ring", n=1)
    algorithm = Annealed(inner({"kind": "sgd", "learning_rate": 1.0}), until_s=2.0)
    result = d.simulate(linear, alone, algorithm, protocol, cluster=d.Cluster(Constant(0.5)), stop=2.5)
    assert result.final.inner.x.item() == pytest.approx(1.5)


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_the_proxy_has_the_times_of_the_real_run_and_the_estimate_knows_them(name):
    question = ask(FOUR_NODES | {"links": {"nic_bytes_per_s": 1e8}})
    one = Candidate(name, steps=METHODS[name].steps[-1] if METHODS[name].gossips else METHODS[name].steps[0])
    trial = Trial(one, SMALL, estimate(question, one).pass_s, length=1.0, learning_rate=0.01)
    assert question.stride > 5
    for stride in (1.0, question.stride):
        trace = _simulate_events(trial.spec(question, stride), range(1), question)[0]
        tokens = trace.gradients_of_workers.sum() * stride * one.gradient_batch(question) * 2048
        assert tokens == pytest.approx(question.tokens, rel=0.05)


def test_a_shortened_all_reduce_counts_the_links_within_a_worker_once():
    question = ask(FOUR_NODES | {"links": {"port_bytes_per_s": 4e9}}, batch=64)
    baseline = Trial(Candidate("all_reduce"), SMALL, question.baseline_s, length=1.0, learning_rate=0.01)
    trace, *_ = _simulate_events(baseline.spec(question, question.stride), range(1), question)
    assert question.stride > 5
    assert trace.counts["step"] * question.stride == pytest.approx(question.steps, rel=0.01)


@pytest.mark.parametrize("name", mostly_slow(METHODS, ["sparse_loco"]))
def test_the_planner_can_simulate_every_method_and_an_unchanged_cluster_is_no_slower(name):
    question = ask(FOUR_NODES)
    one = Candidate(name, steps=METHODS[name].steps[0])
    trial = Trial(one, SMALL, estimate(question, one).pass_s, length=1.0, learning_rate=0.01)
    assert slowdown(question, None, trial, {}) == pytest.approx(1.0)  # type: ignore[arg-type]  # No loss is needed.


@pytest.mark.parametrize("name", mostly_slow(packaged("topologies"), ["opu_rack"]))
def test_every_packaged_network_has_candidates_and_a_budget_sets_the_target(name):
    question = ask({"file": name, "model": "1b"}, "3h")
    assert question.ideal_s == pytest.approx(3 * 3600)
    fit = distinct(
        question,
        {
            one: estimate(question, one)
            for one in candidates(question.workers, ["all_reduce", "diloco:100:plain"], batches=[1.0])
        },
    )
    assert {"all_reduce", "diloco"} <= {one.name for one in fit}


def finalist(seconds):
    return Finalist(tuple(Trial(Candidate("acco"), SMALL, 1.0, 1.0, seconds=row) for row in seconds), seconds)


def test_a_finalist_that_is_faster_than_a_leader_is_a_leader():
    field = [finalist(np.outer(both, np.ones(12))) for both in ([1, 1], [1.1, 1.1], [1, 1.5], [2, 2])]
    assert leaders(field) == field[:3]


@pytest.mark.slow
def test_with_a_slow_worker_a_method_that_dropped_out_overtakes_those_that_wait():
    question = ask(FOUR_NODES, batch=1024)
    both = {
        one: estimate(question, one) for one in candidates(4, ["all_reduce", "gossip:1:ring:plain"], [1.0])
    }
    with launcher_from("inline", Path()) as where:
        race = Race(question, where, print, progress=False)
        worse = race.what_if([one for one in race.run(both, named=True) if one.candidate.waits])
    (waiting,), others_s = worse["one worker half as fast"]
    assert others_s[Candidate("gossip")] < 0.85 * waiting.mean_s


@pytest.mark.parametrize(
    ("small", "large", "spread", "decided"),
    [(1.3, 1.3, 0.1, True), (1.5, 0.95, 0.0, False), (1.02, 1.02, 0.0, False), (1.1, 1.1, 0.5, False)],
)
def test_a_winner_is_significantly_faster_on_both_proxies(small, large, spread, decided):
    first = finalist(np.ones((2, 12)))
    second = finalist(np.outer([small, large], np.exp([spread, -spread] * 6)))
    assert leaders([second, first]) == ([first] if decided else [first, second])


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("a40_25gbe", "--model"),
        ("a40_25gbe --model 1b --algorithms petra", "cannot rank"),
        ("a40_25gb --model 1b", "a40_25gbe"),
        ("a40_25gbe --model 1x", "k, m, b, t"),
        ("a40_25gbe --model 1t", "cluster.model"),
        ("a40_25gbe --model 1b --target 2.5", "--target"),
        ("a40_25gbe --model 1b --budget 3", "--budget"),
        ("a40_25gbe --model 1b --algorithms dilco", "diloco"),
        ("a40_25gbe --model 1b --algorithms diloco:ring", "'diloco:ring'"),
        ("a40_25gbe --model 1b --batch 7", "--batch"),
        ("a40_25gbe --model 1b --set cluster.workers=3", "1, 2, 4, 8, 16, 32"),
        ("a40_25gbe --model 1b --set cluster.workers=1", "workers"),
        ("a40_25gbe --model 1b --set cluster.worker=4", "workers"),
        pytest.param("wan_five --model 1b --algorithms gossip:1", "'gossip:1'", marks=pytest.mark.slow),
    ],
)
def test_bad_input_gets_one_message_and_nothing_is_written(arguments, expected, tmp_path, capsys):
    assert main(["plan", *arguments.split(), "--out", str(tmp_path / "plan")]) == 2
    assert expected in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_on_a_slow_network_diloco_beats_all_reduce_and_its_spec_runs(tmp_path, capsys):
    arguments = "plan a40_25gbe --model 300m --batch 1024 --price 2 --algorithms diloco:30:plain,all_reduce"
    arguments += f" --devices 8 --set cluster.links.nic_bytes_per_s=9.375e6 cluster.prices.traffic_gb=0.5 --out {tmp_path}"
    assert main(arguments.split()) == 0
    printed = capsys.readouterr()
    assert printed.err.index("tokens/s") < printed.err.index("A first estimate")
    assert "Result: method 1 is fastest. Method 1 is DiLoCo every 30 steps" in printed.out
    stored = json.loads((tmp_path / "plan.json").read_text())
    diloco, all_reduce = stored["ranking"]
    assert all_reduce["tokens"] == pytest.approx(
        stored["tokens"], rel=0.15
    )  # This is the definition of the target.
    assert all_reduce["money"] == pytest.approx(2 * 8 * all_reduce["seconds"] / 3600)
    assert all_reduce["what_if_s"]["half the bandwidth"] / all_reduce["seconds"] == pytest.approx(
        1 + all_reduce["waiting"], rel=0.05
    )
    cost = d.run(tmp_path / "winner.toml", out=tmp_path / "winner")["diloco"].info["cost"]
    assert cost["device_hours"] == pytest.approx(diloco["device_hours"], rel=0.01)
    assert cost["traffic_money"] == pytest.approx(diloco["traffic_money"], rel=0.1)
    assert cost["tokens"] == pytest.approx(diloco["tokens"], rel=0.05)
    assert main(arguments.split()) == 2  # nothing is overwritten


@pytest.mark.slow
@pytest.mark.parametrize("method", ["local_sgd", "gossip"])
def test_the_candidates_of_a_method_share_their_compiled_programs(method, caplog):
    question = ask(FOUR_NODES, batch=512)

    def run(candidate):
        first_estimate = estimate(question, candidate)
        tune(question, Law(0.01, 1.0), Trial(candidate, SMALL, first_estimate.pass_s, first_estimate.length))

    run(Candidate(method, steps=16, batch=2.0))
    with jax.log_compiles():
        run(Candidate(method, steps=64, batch=4.0))
    assert "Compiling" not in caplog.text
