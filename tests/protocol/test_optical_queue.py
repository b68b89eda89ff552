"""Gradients queue for optical processing units (OPUs) under every protocol."""

import dataclasses

import numpy as np
import pytest

from decentral.analysis.activity import activity, served
from decentral.cluster import Cluster, Faults
from decentral.cluster.compute import Constant, Exponential
from decentral.cluster.optical_units import optical_units_from
from decentral.protocol import (
    AllReduce,
    Federated,
    Mailbox,
    Overlapped,
    Poisson,
    Rendezvous,
    Requirements,
    Rounds,
    Server,
    SpanningTree,
    StepCosts,
    StopAtGradients,
    StopAtTime,
)
from decentral.protocol.optical_requests import Service, request_cost
from decentral.topology import named
from decentral.trace.merging import joined
from decentral.workload.step.optical import RandomProjection

SERVICE = Service(RandomProjection(1000, 1000, batch=500, mode="anchor", signed=True))
PROTOCOLS = [
    (AllReduce(), "gradient"),
    (AllReduce(first=3, accumulate=2), "gradient"),
    (AllReduce(batches="speed", per_round=9), "gradient"),
    (Overlapped(group=2), "batches"),
    (Rounds(local_steps=3), "average"),
    (Rounds(round_s=30.0), "average"),
    (Rounds(), "mix"),
    (Rounds(overlap=True), "mix"),
    (Server(), "gradient"),
    (SpanningTree(batch=16), "gradient"),
    (Federated(), "sync"),
    (Mailbox(), "push"),
    (Poisson(), "exchange"),
    (Rendezvous(), "exchange"),
]


def environment_with_opu(protocol, pattern, cluster, service=SERVICE, **unit):
    topology = named("ring", n=4)
    cluster = dataclasses.replace(
        cluster, optical_units=optical_units_from({"device": "LightOn OPU Gen-2", **unit}, 4)
    )
    return protocol.environment(
        topology, Requirements(patterns=(pattern,)), cluster, StepCosts(service=service)
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:With OPUs")
@pytest.mark.parametrize("faults", [Faults(), Faults(crash_every_s=40.0, down_s=2.0)])
@pytest.mark.parametrize(("protocol", "pattern"), PROTOCOLS)
def test_no_protocol_exceeds_the_rate_of_its_opu(protocol, pattern, faults):
    if isinstance(protocol, SpanningTree):
        faults = Faults()
    environment = environment_with_opu(
        protocol, pattern, Cluster(Exponential(0.3), speeds=(1.0, 0.5), faults=faults)
    )
    trace = protocol.timeline(environment, StopAtTime(100.0), 0)
    capacity = 100 / request_cost(SERVICE.task, environment.optical_units[0]).serve_s
    assert 0.5 * capacity < trace.gradients_of_events.sum() <= trace.counts["serve"] <= capacity
    assert (np.diff(trace.time_s) >= 0).all()
    computing = activity(trace).compute
    assert (computing.end_s - computing.start_s).sum() < 60  # Waiting is not computing.
    pieces = protocol.stream(environment, StopAtTime(100.0), 0).pieces(16)
    assert np.array_equal(joined(list(pieces)).time_s, trace.time_s)


def test_a_synchronous_step_waits_for_all_requests():
    environment = environment_with_opu(
        AllReduce(), "gradient", Cluster(Constant(3.0)), latency_s=0.01
    )
    cost = request_cost(SERVICE.task, environment.optical_units[0])
    trace = AllReduce().timeline(environment, StopAtGradients(8), 0)
    assert trace.horizon_s == pytest.approx(2 * (2.0 + cost.seconds + 3 * cost.serve_s))


def test_a_straggler_does_not_block_an_idle_opu():
    cluster = Cluster(Constant(3000.0), speeds=(1.0, 1.0, 1.0, 0.1))
    trace = Overlapped().timeline(
        environment_with_opu(Overlapped(), "batches", cluster), StopAtTime(1e5), 0
    )
    assert np.bincount(served(trace).worker)[0] >= 40


@pytest.mark.parametrize(
    ("protocol", "pattern"),
    [(Rounds(local_steps=5), "average"), (Federated(local_steps=5), "sync")],
)
def test_one_request_follows_the_local_steps(protocol, pattern):
    environment = environment_with_opu(
        protocol, pattern, Cluster(Constant(100.0)), dataclasses.replace(SERVICE, every=5)
    )
    trace = protocol.timeline(environment, StopAtGradients(40), 0)
    assert trace.counts["serve"] == 8
