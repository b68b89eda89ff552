"""Every protocol ends, or continues, while all workers are down."""

import math

import numpy as np
import pytest

import decentral
from decentral import Cluster, Faults, InvalidInput, Links, StopAtGradients, StopAtTime
from decentral.cluster.compute import Constant, LogNormal
from decentral.protocol import Requirements
from decentral.topology import named
from tests.helpers import golden
from tests.helpers.errors import raises_invalid

LINKS = Links(latency_s=0.05, nic_bytes_per_s=1e4)


def everyone(from_s, until_s, n=golden.N, stagger_s=0.0):
    return Faults(down=tuple((worker, from_s + worker * stagger_s, until_s) for worker in range(n)))


def supports_outages(name):
    try:
        golden.asked(name, Cluster(links=LINKS, faults=Faults(down=((0, 1.0, 2.0),))))
    except InvalidInput:
        return False
    return name != "recorded"


PROTOCOLS = [name for name in golden.PROTOCOLS if supports_outages(name)]


def timeline(name, faults, stop):
    protocol, environment = golden.asked(name, Cluster(LogNormal(0.5, 0.3), LINKS, faults))
    return protocol.timeline(environment, stop, 0)


def events(trace, until_s):
    early = trace.time_s <= until_s
    return trace.time_s[early].tolist(), trace.op[early].tolist(), trace.operands[early, 0].tolist()


def gradients(trace, from_s, until_s=math.inf):
    return trace.gradients_of_events[(trace.time_s > from_s) & (trace.time_s <= until_s)].sum()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["all-reduce", "rounds", "server", "rounds, push-sum"])
def test_a_long_round_of_communication_is_not_mistaken_for_the_end_of_all_gradients(name):
    protocol, environment = golden.asked(name, Cluster(Constant(1.0), Links(latency_s=1e6)))
    trace = protocol.timeline(environment, StopAtGradients(3 * golden.N), 0)
    assert trace.gradients_of_events.sum() == 3 * golden.N


def test_a_slow_link_to_the_server_of_a_single_worker_is_waited_for():
    cluster = Cluster(Constant(1.0), Links(latency_s=1e6))
    protocol, pattern = golden.PROTOCOLS["server"]
    environment = protocol.environment(
        named("complete", n=1), Requirements(patterns=(pattern,)), cluster
    )
    assert protocol.timeline(environment, StopAtGradients(3), 0).gradients_of_events.sum() == 3


def test_a_permanent_outage_after_the_stop_does_not_end_the_wait_for_a_long_round():
    cluster = Cluster(Constant(1.0), Links(latency_s=1e6), everyone(1e9, math.inf))
    protocol, environment = golden.asked("all-reduce", cluster)
    trace = protocol.timeline(environment, StopAtGradients(golden.N), 0)
    assert trace.gradients_of_events.sum() == golden.N


def test_all_down_intervals():
    down = (0, 1.0, 4.0), (1, 2.0, 3.0), (1, 3.5, 6.0), (0, 6.0, math.inf), (1, 8.0, math.inf)
    assert Faults(down=down).all_down_s(2).tolist() == [[2.0, 3.0], [3.5, 4.0], [8.0, math.inf]]
    assert Faults(down=down).all_down_s(3).shape == (0, 2)
    assert Faults(down=down[:1]).all_down_s(1).tolist() == [[1.0, 4.0]]


@pytest.mark.slow
@pytest.mark.sample(
    "rendezvous",
    "all-reduce",
    "rounds, push-sum",
    "rounds, common state",
    "server, batch and slow optimizer",
    "federated, optical",
    "spanning tree, everyone at a given root",
)
@pytest.mark.parametrize("name", PROTOCOLS)
def test_a_run_ends_or_continues(name):
    """The events until the stop do not depend on whether the workers recover after it."""
    stagger_s = 0.13 * (list(PROTOCOLS).index(name) % 2)
    temporary, permanent = (
        everyone(10.0, until_s, stagger_s=stagger_s) for until_s in (40.0, math.inf)
    )
    continued = timeline(name, temporary, StopAtTime(55.0))
    assert gradients(continued, 0.0, 10.0) > 0
    assert gradients(continued, 45.0) > 0
    assert gradients(continued, 15.0, 40.0) == 0
    for faults in (temporary, permanent):
        ended = timeline(name, faults, StopAtTime(30.0))
        assert ended.horizon_s == 30.0
        assert events(ended, 30.0) == events(continued, 30.0)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROTOCOLS)
def test_a_stop_by_gradients_waits_for_the_recovery(name):
    recovery_s = 2e3 if name.startswith("poisson") else 1e9  # Edge clocks tick during an outage.
    trace = timeline(name, everyone(2.0, recovery_s), StopAtGradients(100))
    assert trace.gradients_of_events.sum() >= 100
    assert recovery_s < trace.horizon_s < recovery_s + 100


@pytest.mark.parametrize("name", PROTOCOLS)
@pytest.mark.slow
@pytest.mark.sample(
    "rounds, push-sum",
    "rounds, tree",
    "all-reduce",
    "spanning tree, everyone",
    "rendezvous, rate of the algorithm",
    "poisson, optical",
    "federated, lockstep",
)
def test_a_stop_by_gradients_before_or_after_a_permanent_outage(name, monkeypatch):
    """Gradients that were sent before the outage count even if they are applied during it."""
    faults = everyone(10.0, math.inf)
    possible = int(timeline(name, faults, StopAtTime(30.0)).gradients_of_events.sum())
    assert timeline(name, faults, StopAtGradients(possible)).gradients_of_events.sum() == possible
    if name != "rendezvous":  # One protocol suffices to test the default.
        monkeypatch.setattr("decentral.protocol.horizon.PATIENCE", 4)  # Shorten the futile search.
    with raises_invalid("stop.gradients", possible, "10 s"):
        timeline(name, faults, StopAtGradients(possible + 1))


ALONE = {
    "rendezvous": (decentral.Rendezvous(), "exchange"),
    "mailbox": (decentral.Mailbox(), "push"),
    "rounds, mix": (decentral.Rounds(), "mix"),
    "rounds, average": (decentral.Rounds(), "average"),
    "all-reduce": (decentral.AllReduce(), "gradient"),
    "overlapped": (decentral.Overlapped(), "batches"),
    "server": (decentral.Server(), "gradient"),
    "federated": (decentral.Federated(), "sync"),
    "spanning tree": (decentral.SpanningTree(batch=1), "gradient"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ALONE)
def test_a_single_worker(name):
    protocol, pattern = ALONE[name]

    def gradient_times_s(faults, stop):
        environment = protocol.environment(
            named("complete", n=1), Requirements(patterns=(pattern,)), Cluster(faults=faults)
        )
        trace = protocol.timeline(environment, stop, 0)
        return trace.time_s.repeat(trace.gradients_of_events).tolist()

    assert gradient_times_s(everyone(2.5, math.inf, n=1), StopAtTime(9.0)) == [1.0, 2.0]
    assert gradient_times_s(everyone(0.0, math.inf, n=1), StopAtTime(9.0)) == []
    assert gradient_times_s(everyone(2.5, 7.0, n=1), StopAtTime(9.0)) == [1.0, 2.0, 8.0, 9.0]
    assert gradient_times_s(everyone(2.5, 7.0, n=1), StopAtGradients(3)) == [1.0, 2.0, 8.0]
    assert len(gradient_times_s(Faults(crash_every_s=5.0, down_s=1e6), StopAtGradients(30))) == 30


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [
        (decentral.Gossip, decentral.Rendezvous()),
        (decentral.DPSGD, decentral.Rounds()),
        (decentral.SGD, decentral.Server()),
        (decentral.SGD, decentral.AllReduce()),
    ],
)
def test_metrics_stay_constant_while_all_workers_are_down(algorithm, protocol):
    result = decentral.simulate(
        decentral.problem.quadratic(n=4, d=2),
        named("ring", n=4),
        algorithm({"kind": "sgd", "learning_rate": 0.05}),
        protocol,
        cluster=Cluster(Constant(1.0), faults=everyone(4.5, math.inf, n=4)),
        stop=10.0,
        record=decentral.Record(count=10),
    )
    assert result.metrics["gradients"][0, -1] == 16
    loss = result.metrics["loss"][0]
    assert np.isfinite(loss).all()
    assert (loss[5:] == loss[-1]).all()
    assert loss[-1] < loss[0]
