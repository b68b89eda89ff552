"""A plan multiplies simulated seconds per token by published factors, and names a winner only
over the whole range.
"""

import json
import math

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
    diloco = plan.forecasts["diloco"]
    published = replica_factor("diloco", 1e9, 4, 30)
    assert plan.tokens == pytest.approx(20e9, rel=0.01)
    plain_hours = plan.tokens / diloco.price.performance.tokens_per_s / 3600
    assert diloco.hours[0] == pytest.approx(
        [plain_hours * published.low, plain_hours * published.high]
    )
    assert plan.winner == "diloco"


@pytest.mark.slow
def test_an_unknown_factor_gives_the_break_even_and_a_measured_one_a_verdict():
    cluster = CLUSTER | {"slow_workers": 1, "slow_factor": 2.0}
    plan = plan_of(cluster, "all_reduce", "gossip")
    break_even = plan.break_even("gossip")
    # The rival is the all-reduce without the straggler.
    hours = {name: forecast.plain_hours for name, forecast in plan.forecasts.items()}
    assert break_even == pytest.approx(hours["best_sites"] / hours["gossip"])
    assert plan.safest == "best_sites"
    assert plan.winner == "best_sites"  # It beats the only other method with a known factor.
    assert (
        f"Gossip is faster than {plan.report.label('best_sites')} unless it needs over "
        f"{break_even:.3g} times the tokens of all-reduce at the same batch"
    ) in " ".join(str(plan).split())
    below, above = 0.8 * break_even, 1.2 * break_even
    for factor, winner in ((below, "gossip"), (above, "best_sites"), ((below, above), None)):
        assert plan_of(cluster, "all_reduce", "gossip", factors={"gossip": factor}).winner == winner


@pytest.mark.slow
def test_settings_without_evidence_have_no_factor():
    spec = {"cluster": CLUSTER, "algorithm": [{"kind": "diloco", "compressor": "int8"}]}
    assert cost.plan(spec).forecasts["diloco"].factor is None


@pytest.mark.slow
def test_all_reduce_may_enlarge_its_batch_on_a_slow_network(capsys):
    command = [
        "plan",
        "a40_25gbe",
        "--model",
        "1b",
        "--devices",
        "8",
        "--algorithms",
        "all_reduce",
        "--json",
    ]
    assert main([*command, "--set", "cluster.workers=2", "cluster.links.nic_bytes_per_s=1e8"]) == 0
    row = json.loads(capsys.readouterr().out)["algorithms"]["all_reduce"]
    assert row["batch_per_update"] >= 8 * 64
    assert row["fewest_hours"] > 20e9 / row["tokens_per_s"] / 3600


def test_bad_input():
    with raises_invalid("--factor"):
        plan_of(CLUSTER, "gossip", factors={"gosip": 1.2})
    with raises_invalid("--factor"):
        plan_of(CLUSTER, "gossip", factors={"gossip": -1})
    with raises_invalid("cluster.tokens"):
        plan_of(CLUSTER | {"model": {"kind": "resnet"}}, "all_reduce")


@pytest.mark.slow
def test_a_method_with_an_unbounded_range_hides_no_gap():
    cluster = CLUSTER | {"links": {"nic_bytes_per_s": 1e8}}
    algorithms = [
        {"kind": "all_reduce"},
        {"kind": "diloco"},
        {"kind": "local_sgd", "local_steps": 100},
    ]
    plan = cost.plan({"cluster": cluster, "algorithm": algorithms}, factors={"diloco": (1.0, 1.2)})
    verdict = plan.data()["notes"][0]
    limit = plan.break_even("diloco", "best_sites")
    assert limit > 2
    assert verdict.startswith(
        f"DiLoCo is faster than All-reduce at one site unless it needs over {limit:.3g} times"
    )
    assert "Local SGD is faster than DiLoCo unless" in verdict
