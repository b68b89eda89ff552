"""Optical processing units (OPUs) in a cluster: their assignment to workers, their queues and
their service times.
"""

from __future__ import annotations

import dataclasses
import math

import jax
import numpy as np
import pytest

from decentral import ADPSGD, Record, replay, simulate
from decentral.analysis.activity import Outcome, activity
from decentral.analysis.optical_units import unit_accounts
from decentral.cluster import Cluster, Faults, optical_unit, optical_units_from
from decentral.cluster.compute import Constant, Exponential
from decentral.optical.feedback import Feedback
from decentral.plotting import gantt_figure
from decentral.protocol import (
    Mailbox,
    Poisson,
    Rendezvous,
    Requirements,
    StepCosts,
    StopAtGradients,
    StopAtTime,
)
from decentral.protocol.optical_requests import Service, gradient_rate, request_cost
from decentral.simulation.environment import environment_of
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from decentral.topology import named
from decentral.trace.trace import Trace
from decentral.workload.step.optical import RandomProjection
from tests.helpers.chains import reversible_mlp
from tests.helpers.errors import raises_invalid

GEN_2, GEN_3 = "LightOn OPU Gen-2", "LightOn OPU Gen-3"


# -- in a cluster ----------------------------------------------------------------------------------


def rack_of(n, units):
    return Cluster(optical_units=optical_units_from(units, n))


def graph_of(rack):
    n = rack.optical_units[-1].serves[-1] + 1
    return named("complete" if n < 3 else "ring", n=n)


def with_units(cluster, rack):
    return dataclasses.replace(cluster or Cluster(), optical_units=rack.optical_units)


def test_workers_are_dealt_out_in_blocks():
    two = optical_units_from({"device": GEN_3, "count": 2, "latency_s": 1e-5}, 5)
    assert [unit.serves for unit in two] == [(0, 1, 2), (3, 4)]
    assert two[0].bandwidth_bytes_per_s == optical_unit(GEN_3).link_bytes_per_s
    three = optical_units_from([{"device": GEN_2, "devices_per_unit": 2}], 5)
    assert [unit.serves for unit in three] == [(0, 1), (2, 3), (4,)]
    many = optical_units_from({"device": GEN_3, "count": 6}, [1, 2])
    assert [unit.serves for unit in many] == [(0,)] * 2 + [(1,)] * 4


@pytest.mark.parametrize(
    ("units", "rejected"),
    [
        (
            {"device": "LightOn OPU Gen-9"},
            raises_invalid("optical_unit.name", got="LightOn OPU Gen-9"),
        ),
        ({"device": GEN_2, "count": 0}, raises_invalid("cluster.optical_units.count", 0)),
        ({"device": GEN_2, "serves": []}, raises_invalid("cluster.optical_units", 0)),
        ({"device": GEN_2, "serves": [4]}, raises_invalid("cluster.optical_units", 0, 3)),
        ({"device": GEN_2, "serves": [1, 1]}, raises_invalid("cluster.optical_units", 0)),
        (
            {"device": GEN_2, "serves": [0], "count": 1},
            raises_invalid("cluster.optical_units", "serves", "count"),
        ),
        (
            {"device": GEN_2, "latency": 1},
            raises_invalid("cluster.optical_units.latency", "latency_s"),
        ),
        ({"device": GEN_2, "latency_s": -1.0}, raises_invalid("cluster.optical_units.latency_s")),
        (
            {"device": GEN_2, "bandwidth_bytes_per_s": 0.0},
            raises_invalid("cluster.optical_units.bandwidth_bytes_per_s"),
        ),
        (
            [
                {"device": GEN_2, "name": "a", "serves": [0]},
                {"device": GEN_2, "name": "a", "serves": [1]},
            ],
            raises_invalid("cluster.optical_units"),
        ),
        ("LightOn", raises_invalid("cluster.optical_units", got="LightOn")),
    ],
)
def test_invalid_opus_are_rejected(units, rejected):
    with rejected:
        rack_of(4, units)


# -- a timeline by hand ----------------------------------------------------------------------------


def served(
    n=2, *, device=GEN_2, latency_s=1e-3, bandwidth=1e6, batch=100, before=0.25, after=0.5, **task
):
    """Return a cluster of n workers with one OPU, and a service of ``batch`` frames with 1,000
    bits in and 500 bytes out.
    """
    units = {"device": device, "latency_s": latency_s, "bandwidth_bytes_per_s": bandwidth}
    rack = rack_of(n, units)
    sizes = {"inputs": 1000, "outputs": 500} | task
    return rack, Service(RandomProjection(batch=batch, **sizes), before, after)


def traced(protocol, rack, service, horizon_s, cluster=None, seed=0):
    environment = protocol.environment(
        graph_of(rack), Requirements(), with_units(cluster, rack), StepCosts(service=service)
    )
    return protocol.timeline(environment, StopAtTime(horizon_s), seed)


def events_of(trace, *names):
    """``[(name, ns, worker, duration in ns)]`` of some ops, in order."""
    return [
        (trace.ops[op].name, round(t * 1e9), int(who[0]), round(d * 1e9))
        for op, t, who, d in zip(
            trace.op, trace.time_s, trace.operands, trace.duration_s, strict=True
        )
        if trace.ops[op].name in names
    ]


@pytest.mark.parametrize("protocol", [Mailbox(), Rendezvous(count="fixed")])
def test_two_workers_queue_for_one_unit_to_the_nanosecond(protocol):
    # A draw of 1 s gives 0.25 s before the request and 0.5 s after it. The 100 frames of 1,000 bits
    # are 12,500 bytes, or 12.5 ms at 1 MB/s. The OPU takes 50 ms at 2 kHz, and the reply of 50,000
    # bytes takes 50 ms. The latency is 1 ms each way.
    rack, service = served()
    trace = traced(protocol, rack, service, 2.0)
    ms = 10**6
    first = [
        ("gradient_start", 0, 0, 0),
        ("gradient_start", 0, 1, 0),
        ("request", 263_500_000, 0, 13_500_000),  # 250 + 12.5 + 1
        ("request", 276 * ms, 1, 26 * ms),  # waits 12.5 for the link
        ("serve", 313_500_000, 0, 50 * ms),
        ("serve", 363_500_000, 1, 50 * ms),  # waits 37.5 for the OPU
        ("gradient_commit", 864_500_000, 0, 500 * ms),  # 313.5 + 50 + 1 + 500
        ("gradient_start", 864_500_000, 0, 0),
        ("gradient_commit", 914_500_000, 1, 500 * ms),
        ("gradient_start", 914_500_000, 1, 0),
        ("request", 1_128 * ms, 0, 13_500_000),
        ("serve", 1_178 * ms, 0, 50 * ms),
        ("request", 1_178 * ms, 1, 13_500_000),  # the OPU becomes free at this instant
        ("serve", 1_228 * ms, 1, 50 * ms),
    ]
    names = ("gradient_start", "gradient_commit", "request", "serve")
    found = events_of(trace, *names)[: len(first)]
    # At 1,178 ms, the arrival is ordered before the completion.
    first[11], first[12] = first[12], first[11]
    assert found == first
    assert (
        trace.operands[
            np.isin(trace.op, [trace.ops.index(op) for op in trace.ops if op.name == "serve"]), 1
        ].max()
        == 0
    )


def test_an_exposure_or_frame_rate_is_the_hardwares():
    rack, service = served(device=GEN_3, batch=8, inputs=1000, outputs=500)
    turn = request_cost(service.task, rack.optical_units[0])
    assert turn.frames == 8
    assert math.isclose(turn.serve_s, 8 / 8000)
    signed = dataclasses.replace(service.task, bits=6, signed=True, mode="anchor")
    assert request_cost(signed, rack.optical_units[0]).frames == 8 * 6 * 2 * 2
    with raises_invalid("cluster.optical_units", "2,000,000", "1,039,680"):
        request_cost(dataclasses.replace(service.task, inputs=2_000_000), rack.optical_units[0])


# -- queues ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [Mailbox(), Rendezvous()])
def test_many_workers_saturate_the_unit(protocol):
    # 64 workers compute for 0.75 s and need the OPU for 50 ms. It is never idle after the first
    # request, and serves 20 per second.
    rack, service = served(64, latency_s=0.0, bandwidth=math.inf)
    trace = traced(protocol, rack, service, 40.0)
    assert trace.counts["serve"] == math.floor((40.0 - 0.25) / 0.05 + 1e-9)
    assert math.isclose(gradient_rate(graph_of(rack), service, rack) * 64, 20.0)
    # Four workers do not saturate it. Their requests become staggered, and no worker waits.
    rack, service = served(4, latency_s=0.0, bandwidth=math.inf)
    trace = traced(protocol, rack, service, 80.0)
    assert math.isclose(
        trace.counts["gradient_commit"] / 320,
        gradient_rate(graph_of(rack), service, rack),
        rel_tol=0.02,
    )
    assert math.isclose(gradient_rate(graph_of(rack), service, rack), 1 / 0.8)


@pytest.mark.slow
def test_the_waiting_time_is_that_of_a_queue_with_one_server():
    # Many workers send rare requests at random times, so arrivals are nearly Poisson and service is
    # deterministic. An M/D/1 queue waits rho / (2 (1 - rho)) service times on average. Here it is a
    # little less, as waiting workers send no requests.
    n, rho, serve_s = 200, 0.5, 0.01
    rack, service = served(n, latency_s=0.0, bandwidth=math.inf, batch=20, before=1.0, after=0.0)
    cluster = Cluster(Exponential(n * serve_s / rho))
    trace = traced(Mailbox(), rack, service, 600.0, cluster)
    request = trace.time_s[trace.op == [op.name for op in trace.ops].index("request")]
    serve = trace.time_s[trace.op == [op.name for op in trace.ops].index("serve")]
    waits = serve - serve_s - request[: serve.size]
    busy = serve.size * serve_s / 600
    assert abs(busy - rho) < 0.02
    theory = serve_s * busy / (2 * (1 - busy))
    assert 0.85 * theory < waits.mean() < 1.1 * theory


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [Mailbox(), Rendezvous()])
def test_crashed_workers_requests_are_served_and_their_replies_lost(protocol):
    rack, service = served(8, latency_s=1e-3)
    cluster = Cluster(faults=Faults(crash_every_s=2.0, down_s=0.5))
    trace = traced(protocol, rack, service, 60.0, cluster, seed=3)
    requests, serves = events_of(trace, "request"), events_of(trace, "serve")
    lost = trace.counts["abandon"]
    assert lost > 20
    # Requests are served in order of arrival, and those not served are still queued at the end.
    assert [who for _, _, who, _ in serves] == [who for _, _, who, _ in requests][: len(serves)]
    done = trace.counts["gradient_commit"]
    assert done < len(serves) <= len(requests) <= done + lost + 8
    later = traced(protocol, rack, service, 61.0, cluster, seed=3)
    assert np.array_equal(later.operands[: len(trace)], trace.operands)


@pytest.mark.slow
def test_events_do_not_depend_on_companions_and_only_units_change_a_trace():
    rack, service = served(8)
    cluster = Cluster(Exponential(1.0))
    for protocol in (Mailbox(), Rendezvous()):
        one = traced(protocol, rack, service, 20.0, cluster, seed=5)
        assert traced(protocol, rack, service, 20.0, cluster, seed=5).hash == one.hash
        plain = protocol.timeline(
            protocol.environment(named("ring", n=8), Requirements(), cluster), StopAtTime(20.0), 5
        )
        idle = traced(protocol, rack, None, 20.0, cluster, seed=5)
        assert idle.hash == plain.hash != one.hash
        clocks = [
            protocol.environment(
                graph_of(rack), Requirements(), units, StepCosts(service=service)
            ).timing_key
            for units in (rack, served(8, latency_s=2e-3)[0])
        ]
        assert clocks[0] != clocks[1]


def test_a_stop_by_gradients_counts_what_the_units_let_through():
    rack, service = served(32, latency_s=0.0, bandwidth=math.inf)
    environment = Mailbox().environment(
        graph_of(rack), Requirements(), rack, StepCosts(service=service)
    )
    trace = Mailbox().timeline(environment, StopAtGradients(500), 0)
    assert trace.gradients_of_events.sum() == 500
    assert abs(trace.horizon_s - 500 / 20) < 1.0


@pytest.mark.slow
def test_a_thousand_workers_and_ten_units():
    rack = rack_of(1000, {"device": GEN_3, "count": 10, "latency_s": 5e-6})
    service = Service(RandomProjection(inputs=1000, outputs=4096, batch=64))
    trace = traced(Mailbox(), rack, service, 10.0, Cluster(Constant(0.5)))
    units = trace.operands[trace.op == [op.name for op in trace.ops].index("serve"), 1]
    assert np.bincount(units).tolist() == [len(units) // 10] * 10


# -- with an algorithm -----------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class Optical(Feedback):
    """A feedback on an OPU, for 16 samples of 10 ternary errors in anchor mode."""

    def projection(self, problem):
        return RandomProjection(10, 64, batch=16, mode="anchor", signed=True)


@pytest.fixture(scope="module")
def layered():
    return reversible_mlp(4, data="digits", stages=3, hidden=4, batch_size=16)


@pytest.mark.slow
def test_feedback_determines_the_request_of_a_gradient(layered):
    cluster = Cluster(Constant(3.0))
    plain = Cluster()
    units = rack_of(4, {"device": GEN_2, "latency_s": 1e-3})

    def environment(rack, feedback, protocol=None, cluster=cluster):
        protocol = protocol or Mailbox()
        algorithm = ADPSGD(optimizer={"learning_rate": 0.1}, feedback=feedback)
        return environment_of(
            protocol, named("ring", n=4), algorithm, layered, with_units(cluster, rack)
        )

    assert environment(plain, None).gradients_per_s == 1 / 3.0
    # In this narrow model, the random projection costs more than the feedback saves.
    assert 3.0 < 1 / environment(plain, "dfa").gradients_per_s < 3.3
    assert 1.0 < 1 / environment(plain, "shallow").gradients_per_s < 2.0
    assert environment(plain, "backprop").timing_key == environment(plain, None).timing_key
    # Without OPUs, a request takes no time.
    assert environment(plain, Optical()).timing_key == environment(plain, "dfa").timing_key
    asked = environment(units, Optical())
    turn = request_cost(asked.costs.service.task, units.optical_units[0])
    assert turn.frames == 16 * 2 * 2
    compute_s = 1 / environment(plain, Optical()).gradients_per_s
    assert math.isclose(asked.gradients_per_s, 1 / (compute_s + turn.seconds))
    assert turn.seconds > 0.034  # 64 frames at 2 kHz, and 2 ms
    assert environment(units, Optical(), Poisson(), None).costs.service == asked.costs.service
    some = rack_of(4, {"device": GEN_2, "serves": [0, 2]})
    with raises_invalid("cluster.optical_units", 1):
        environment(some, Optical())
    assert environment(some, "dfa").costs.service is None


def test_a_gradient_asks_for_a_projection_of_every_error(layered):
    # The stem and the block each output two streams of width 4, so an error of 10 classes is
    # projected onto 8 + 8 pixels.
    optical = Feedback(matrix="optical", error="ternary", threshold=0.2)
    assert optical.projection(layered) == RandomProjection(
        10, 16, 16, "anchor", bits=1, signed=True
    )
    assert Feedback(matrix="optical").projection(layered).bits == 6
    assert Feedback().projection(layered) is None
    (unit,) = rack_of(4, {"device": GEN_3}).optical_units
    assert request_cost(optical.projection(layered), unit).frames == 16 * 2 * 2


@pytest.mark.slow
def test_workers_have_the_matrix_of_their_unit(layered):
    cluster = Cluster(Constant(0.1))
    optical = ADPSGD(
        optimizer={"learning_rate": 0.1},
        feedback=Feedback(matrix="optical", error="ternary", threshold=0.2),
    )

    def keys(units, algorithm=optical):
        rack = rack_of(4, units)
        environment = environment_of(
            Mailbox(),
            named("ring", n=4),
            algorithm,
            layered,
            with_units(cluster, rack) if units else None,
        )
        trace = Mailbox().timeline(environment, StopAtTime(1.5), 7)
        return jax.random.key_data(
            Simulation(replay_setup(trace, layered, algorithm)).layout.context.feedback_keys
        ).tolist()

    one, none = keys({"device": GEN_3}), keys(())
    assert one == none
    assert len({tuple(key) for key in one}) == 1
    two = keys({"device": GEN_3, "count": 2})
    assert two[0] == two[1] == one[0]
    assert two[2] == two[3] != one[0]


# -- usage of the OPUs -----------------------------------------------------------------------------


def test_an_account_of_the_timeline_by_hand():
    # This is the timeline of test_two_workers_queue..., cut at 1.2 s. The OPU has served workers 0,
    # 1 and 0, and has been serving worker 1 since 1.178 s.
    rack, service = served()
    trace = traced(Mailbox(), rack, service, 1.2)
    (account,) = unit_accounts(trace, rack, service)
    assert (account.requests, account.served, account.frames) == (4, 3, 300)
    assert math.isclose(account.busy_s, 0.15 + 0.022)
    assert math.isclose(account.utilization, account.busy_s / 1.2)
    # The second request waited for 37.5 ms, and the others did not wait.
    assert math.isclose(account.wait_max_s, 0.0375)
    assert math.isclose(account.wait_mean_s, 0.0375 / 4)
    watts = optical_unit(GEN_2).power_w
    assert math.isclose(account.frames_j, watts * account.busy_s)
    assert math.isclose(account.on_j, watts * 1.2)
    for word in (GEN_2, "simulated", "batch 100", "intensity", "real rows", "without its host"):
        assert word in account.description
    assert unit_accounts(trace, rack, None) == ()
    with raises_invalid("cluster.optical_units", 0):
        unit_accounts(trace, Cluster(), service)


def test_busy_time_is_frames_taken_and_no_request_is_lost_to_the_count():
    rack = rack_of(12, {"device": GEN_3, "count": 3})
    service = Service(RandomProjection(200_000, 1000, batch=500, mode="anchor"))
    cluster = Cluster(Exponential(0.2), faults=Faults(crash_every_s=1.0, down_s=0.2))
    trace = traced(Rendezvous(), rack, service, 30.0, cluster)
    accounts, serve_s = (
        unit_accounts(trace, rack, service),
        request_cost(service.task, rack.optical_units[0]).serve_s,
    )
    assert sum(account.requests for account in accounts) == trace.counts["request"]
    assert sum(account.served for account in accounts) == trace.counts["serve"]
    for account in accounts:
        assert account.frames == 1000 * account.served
        assert 0 <= account.busy_s - account.served * serve_s <= serve_s
        assert 0.3 < account.utilization <= 1.0


def test_waiting_for_a_unit_is_not_computing():
    # A gradient computes for 0.25 s, waits for the OPU, and computes for 0.5 s. Its chart has two
    # bars with a gap.
    rack, service = served()
    trace = traced(Mailbox(messages_per_gradient=0.01), rack, service, 2.0)
    busy = activity(trace).compute
    first = np.flatnonzero((busy.worker == 0) & (busy.outcome == Outcome.DONE))
    spans = sorted(zip(busy.start_s[first].round(9), busy.end_s[first].round(9), strict=True))
    assert spans[:2] == [(0.0, 0.25), (0.3645, 0.8645)]
    under_way = np.flatnonzero((busy.worker == 0) & (busy.outcome == Outcome.IN_PROGRESS))
    assert [busy.start_s[under_way[0]].round(9), busy.end_s[under_way[0]].round(9)] == [
        1.729,
        1.979,
    ]


@pytest.mark.slow
def test_units_have_a_row_in_charts():
    rack, service = served(3)
    rows = gantt_figure(traced(Mailbox(), rack, service, 5.0)).axes[0].get_yticklabels()
    assert [row.get_text() for row in rows] == ["0", "1", "2", "OPU 0"]


@pytest.mark.xslow
def test_a_run_reports_opu_usage_and_executors_agree(layered, tmp_path):
    rack = rack_of(4, {"device": GEN_2, "count": 2, "latency_s": 1e-5})
    algorithm = ADPSGD(optimizer={"learning_rate": 0.1}, feedback=Optical())
    arguments = {"cluster": with_units(Cluster(Exponential(0.1)), rack), "stop": 2.0, "seeds": 2}
    result = simulate(layered, "ring", algorithm, Mailbox(), **arguments)
    assert [len(units) for units in result.optical_units] == [2, 2]
    served_by_all = sum(unit.served for units in result.optical_units for unit in units)
    assert served_by_all == result.trace.counts["serve"] > 10
    assert result.summary()["optical_units"][0][0]["hardware"] == GEN_2
    # Requests are not part of any batch of events, so the executors never see them.
    eager = replay(result.trace, layered, algorithm, executor="sequential")
    np.testing.assert_allclose(
        eager.metrics["loss"][:, -1], result.metrics["loss"][:, -1], rtol=1e-4
    )
    waves = result.info["waves"]
    assert [
        width for op, width in zip(result.trace.ops, waves["widths"], strict=True) if op.is_mark
    ] == [
        0,
        0,
    ]
    untraced = simulate(
        layered, "ring", algorithm, Mailbox(), record=Record(trace=False), **arguments
    )
    assert untraced.optical_units == result.optical_units
    np.testing.assert_array_equal(untraced.metrics["loss"], result.metrics["loss"])
    path = tmp_path / "trace.npz"
    result.trace.save(path)
    assert Trace.load(path).hash == result.trace.hash
