"""Rounds as a counter, an axis and a stop."""

import pytest

import decentral
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.filterwarnings("ignore::decentral.RunWarning")
SGD = {"kind": "sgd", "learning_rate": 0.05}
PROBLEM = decentral.problem.quadratic(n=4, d=2)


def run(algorithm, protocol=None, stop=None, **options):
    stop = stop or decentral.StopAtRounds(5)
    return decentral.simulate(
        PROBLEM, "ring", algorithm, protocol, stop=stop, record={"count": 2}, **options
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "protocol", "op", "events"),
    [
        (decentral.DPSGD(SGD), None, "mix", 5),
        (decentral.DPSGD(SGD), decentral.Rounds(overlap=True), "mix", 5),
        (decentral.FedAvg(SGD, local_steps=3, clients=2), None, "aggregate", 5),
        (decentral.Gossip(SGD), decentral.Rounds("matchings"), "exchange", 10),
        (decentral.SGD(SGD), decentral.AllReduce(accumulate=2), "step", 5),
    ],
)
def test_a_run_ends_with_its_last_round(algorithm, protocol, op, events):
    result = run(algorithm, protocol, cluster={"speeds": [1.0, 2.0]})
    assert result.metrics["rounds"][0, -1] == 5
    assert result.trace.counts[op] == events


@pytest.mark.slow
def test_a_round_may_have_several_mixing_steps():
    result = run(decentral.MSDA(mixings=3))
    assert (result.metrics["rounds"][0, -1], result.trace.counts["mix"]) == (5, 15)


@pytest.mark.slow
def test_rounds_are_an_axis_and_a_kind_of_stop():
    result = run(decentral.DPSGD(SGD), stop={"kind": "rounds", "rounds": 5})
    (axes,) = result.plot("loss", against="rounds").axes
    assert axes.get_xlabel() == "rounds"
    assert decentral.resume(result, stop=decentral.StopAtRounds(8)).metrics["rounds"][0, -1] == 8


@pytest.mark.slow
def test_an_asynchronous_run_has_no_rounds():
    with raises_invalid("stop.rounds", "Poisson"):
        run(decentral.Gossip(SGD))
    with pytest.raises(decentral.InvalidInput, match="rounds"):
        run(decentral.Gossip(SGD), stop=5.0).plot("loss", against="rounds")
