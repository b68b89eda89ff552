"""``Federated(concurrency=...)``: a limited number of sampled clients train at a time."""

import numpy as np
import pytest

from decentral import (
    Cluster,
    DecoupledDiLoCo,
    Faults,
    FedBuff,
    Federated,
    Links,
    Problem,
    Record,
    StopAtTime,
    simulate,
)
from decentral.analysis.staleness import staleness
from decentral.analysis.traffic import bytes_per_link
from decentral.cluster.compute import LogNormal
from decentral.problem import quadratic
from decentral.protocol import Requirements
from decentral.topology import named
from tests.helpers.errors import raises_invalid

SGD = {"kind": "sgd", "learning_rate": 0.05}
SLOW = {"compute": LogNormal(1.0, 0.5), "links": Links(latency_s=0.3)}


def events(concurrency, n=8, stop_s=400.0, seed=0, **cluster):
    protocol = Federated(concurrency=concurrency)
    requirements = Requirements(patterns=("sync", "quorum"), local_steps=2)
    environment = protocol.environment(named("complete", n=n), requirements, Cluster(**cluster))
    return protocol.timeline(environment, StopAtTime(stop_s), seed)


def where(trace, *names):
    return np.isin(trace.op, [code for code, op in enumerate(trace.ops) if op.name in names])


def computing(trace):
    return np.cumsum(
        where(trace, "gradient_start").astype(int) - where(trace, "gradient_commit", "abandon")
    )


@pytest.mark.slow
def test_clients_are_drawn_uniformly_up_to_the_limit():
    trace = events(3, stop_s=2000.0)
    assert computing(trace).max() == 3
    assert trace.gradients_of_workers.sum() == 3 * 2000
    np.testing.assert_allclose(trace.gradients_of_workers, 750, rtol=0.15)
    assert trace.hash == events(3, stop_s=2000.0).hash != events(3, stop_s=2000.0, seed=1).hash


def test_a_single_client_at_a_time_is_never_stale():
    trace = events(1, **SLOW)
    assert not staleness(trace).server_steps.any()
    assert (
        bytes_per_link(trace, 1.0).messages.sum()
        == trace.counts["upload"] + trace.counts["download"]
    )


def test_the_limit_holds_under_crashes_and_losses():
    trace = events(3, faults=Faults(crash_every_s=8.0, down_s=3.0, loss=0.2), **SLOW)
    assert (
        min(trace.counts[name] for name in ("abandon", "discard", "upload_again", "answer_again"))
        > 0
    )
    assert computing(trace).max() == computing(trace)[-200:].max() == 3


def test_clients_that_stay_down_are_replaced():
    trace = events(2, n=4, faults=Faults(down=[(0, 0.5, np.inf), (1, 0.5, np.inf)]))
    assert trace.gradients_of_workers[:2].sum() == 0
    assert trace.gradients_of_workers[2:].min() >= 399


@pytest.mark.slow
@pytest.mark.sample("slow")
@pytest.mark.parametrize("cluster", [None, Cluster(**SLOW)], ids=["ideal", "slow"])
def test_a_limit_of_all_clients_changes_nothing(cluster):
    fedbuff, options = FedBuff(SGD, local_steps=2, buffer=2), {"cluster": cluster, "stop": 20.0}
    limited, plain = (
        simulate(
            quadratic(n=3, d=2),
            named("complete", n=3),
            fedbuff,
            Federated(concurrency=limit),
            **options,
        )
        for limit in (3, None)
    )
    for metric in ("loss", "bytes"):
        np.testing.assert_allclose(limited.metrics[metric], plain.metrics[metric], rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_a_sampled_client_starts_from_the_current_model(executor):
    targets = np.arange(5.0)
    problem = Problem.from_sample_loss(
        lambda w, y: 0.5 * (w - y) ** 2, np.float64(9), targets[:, None]
    )
    result = simulate(
        problem,
        named("complete", n=5),
        FedBuff(SGD, local_steps=2, buffer=1, discount=0.0),
        Federated(concurrency=2),
        cluster=Cluster(**SLOW, faults=Faults(crash_every_s=6.0, down_s=2.0)),
        stop=60.0,
        record=Record(count=1),
        executor=executor,
    )
    trace, server, starts = result.trace, 9.0, np.full(5, 9.0)
    assert trace.counts["abandon"] > 0
    for code, worker in zip(trace.op, trace.operands[:, 0], strict=True):
        if trace.ops[code].name == "download":
            starts[worker] = server
        elif trace.ops[code].name == "deliver":
            server -= (1 - 0.95**2) * (starts[worker] - targets[worker])
    assert result.metrics["loss"][0, -1] == pytest.approx(
        np.mean(0.5 * (server - targets) ** 2), rel=1e-10
    )


@pytest.mark.parametrize(
    "others",
    [{"regions": 2}, {"quorum": 3}, {"grace_s": 1.0}, {"overlap": True}, {"concurrency": 0}],
)
def test_unsupported_settings_are_rejected(others):
    with raises_invalid("protocol.concurrency"):
        Federated(**{"concurrency": 2} | others)


@pytest.mark.parametrize(("algorithm", "limit"), [(FedBuff(SGD), 4), (DecoupledDiLoCo(SGD), 2)])
def test_too_few_workers_and_algorithms_that_need_all_are_rejected(algorithm, limit):
    with raises_invalid("protocol.concurrency", got=limit):
        simulate(
            quadratic(n=3, d=2),
            named("complete", n=3),
            algorithm,
            Federated(concurrency=limit),
            stop=5.0,
        )
