"""Poisson clocks: event counts, edge rates, stopping conditions, and random streams that all
algorithms share.
"""

import os
import subprocess
import sys

import numpy as np
import pytest
from scipy import stats

from decentral import DADAO, A2CiD2, Environment, Gossip, Poisson, StopAtGradients, StopAtTime
from decentral.protocol import Requirements
from decentral.topology import Topology, named
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT
from tests.helpers.timelines import ticks


def environment(kind="ring", n=16, requirements=None, **rates):
    return Poisson(**rates).environment(named(kind, n=n), requirements or Requirements())


# -- event counts ----------------------------------------------------------------------------------


@pytest.mark.parametrize("rate", [1.0, 2.0])
@pytest.mark.parametrize("kind", ["ring", "complete", "exponential"])
def test_c10_counts(kind, rate):
    """There are n T gradients and (T/2) Tr(Lambda) = n T rate / 2 exchanges, within 4
    sigma (claim C10).

    With n = 16 and T = 60, these are 960 and 480 at rate 1. The 36 comparisons have a total
    false-alarm rate of 0.2 %, and the seeds are fixed.
    """
    clocks = environment(kind, exchanges_per_time_unit=rate)
    assert clocks.topology.laplacian.trace() == pytest.approx(16 * rate)
    for seed in range(3):
        counts = Poisson().timeline(clocks, StopAtTime(60.0), seed).counts
        for op, expected in (("gradient", 960.0), ("exchange", 480.0 * rate)):
            assert abs(counts[op] - expected) <= 4 * np.sqrt(expected)


def test_counts_at_dadaos_rates():
    """The total rate is sqrt(2 chi_1 chi_2), which is n - 1 = 15 per second on the star.

    The false-alarm rate is 6e-5.
    """
    topology = named("star", n=16)
    clocks = Poisson().environment(topology, DADAO().requirements(Environment(topology)))
    counts = Poisson().timeline(clocks, StopAtTime(200.0), 1).counts
    assert abs(counts["exchange"] - 15 * 200) <= 4 * np.sqrt(15 * 200)


def test_every_worker_and_edge_ticks_in_proportion_to_its_rate():
    """Chi-square tests check gradients per worker and exchanges per edge (rates 1 to 8), each at
    a false-alarm rate of 1e-4.
    """
    topology = named("random_regular", n=12, degree=4, seed=0)
    rates = np.linspace(1.0, 8.0, len(topology.edges))
    clocks = Poisson(exchanges_per_time_unit=6.0).environment(
        topology.with_edge_rates(rates), Requirements()
    )
    trace = Poisson().timeline(clocks, StopAtTime(500.0), 5)
    _, workers = ticks(trace, "gradient")
    assert stats.chisquare(np.bincount(workers[:, 0], minlength=12)).pvalue > 1e-4
    _, pairs = ticks(trace, "exchange")
    edge = {tuple(pair): k for k, pair in enumerate(topology.edges.tolist())}
    # An exchange on a missing edge would raise a KeyError.
    counts = np.bincount([edge[tuple(pair)] for pair in pairs.tolist()], minlength=len(edge))
    assert stats.chisquare(counts, rates * counts.sum() / rates.sum()).pvalue > 1e-4
    assert stats.chisquare(counts).pvalue < 1e-9, "and the test would notice uniform rates"


def test_a_doubled_edge_ticks_twice_as_often():
    """As in the authors' code, the exponential graph's edge at distance n/2 is doubled.

    The false-alarm rate is 6e-5.
    """
    _, pairs = ticks(
        Poisson().timeline(environment("exponential"), StopAtTime(1000.0), 2), "exchange"
    )
    opposite = int((pairs[:, 1] - pairs[:, 0] == 8).sum())
    share = 8 * 2 / (16 * 3 + 8 * 2)  # 8 doubled edges, 16 at each of the distances 1, 2, 4
    assert abs(opposite - share * len(pairs)) <= 4 * np.sqrt(len(pairs) * share * (1 - share))


def test_ticks_are_in_order_and_within_the_horizon():
    trace = Poisson().timeline(environment(), StopAtTime(25.0), 0)
    trace.validate()
    assert trace.horizon_s == 25.0
    assert 24.0 < trace.time_s[-1] <= 25.0
    assert [op.name for op in trace.ops] == ["gradient", "exchange"]
    assert trace.n_workers == 16
    assert trace.seed_runs[0].seed == 0
    np.testing.assert_array_equal(trace.time_s, np.rint(trace.time_s * 1e9) / 1e9)


def test_gossip_alone_has_no_gradients():
    counts = (
        Poisson(gradients_per_s=0.0)
        .timeline(environment(gradients_per_s=0.0), StopAtTime(10.0), 0)
        .counts
    )
    assert counts["gradient"] == 0
    assert counts["exchange"] > 0


# -- stops -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 37, 1000])
def test_stop_by_gradients(count):
    """The trace has exactly the requested gradients, ends with the last one, and is a prefix of
    a trace with a stop by time.
    """
    clocks = environment()
    trace = Poisson().timeline(clocks, StopAtGradients(count), 3)
    assert trace.counts["gradient"] == count
    assert ticks(trace, "gradient")[0][-1] == trace.horizon_s
    longer = Poisson().timeline(clocks, StopAtTime(trace.horizon_s + 5.0), 3)
    for column in ("time_s", "op", "operands"):
        np.testing.assert_array_equal(getattr(trace, column), getattr(longer, column)[: len(trace)])
    assert longer.time_s[len(trace)] > trace.horizon_s


# -- random streams --------------------------------------------------------------------------------


def test_algorithms_on_one_graph_share_random_streams():
    """A2CiD2 and DADAO have the same gradient times, and each edge's exchanges use one random
    stream, scaled by the rates.
    """
    topology = named("ring", n=8)
    clocks = [
        Poisson().environment(topology, a.requirements(Environment(topology)))
        for a in (A2CiD2(), DADAO())
    ]
    slow, fast = (Poisson().timeline(each, StopAtTime(40.0), 7) for each in clocks)
    for one, other in zip(ticks(slow, "gradient"), ticks(fast, "gradient"), strict=True):
        np.testing.assert_array_equal(one, other)
    stretch = clocks[1].topology.total_rate / clocks[0].topology.total_rate
    assert stretch > 1.5
    for edge in topology.edges:
        own = [
            time_s[(pairs == edge).all(1)]
            for time_s, pairs in (ticks(t, "exchange") for t in (slow, fast))
        ]
        both = min(map(len, own))
        assert both > 5
        # rounded to ns
        np.testing.assert_allclose(own[0][:both], stretch * own[1][:both], rtol=0, atol=3e-9)


def test_gossip_and_a2cid2_share_the_trace():
    topology = named("ring", n=8)
    hashes = {
        Poisson()
        .timeline(
            Poisson().environment(topology, a.requirements(Environment(topology))),
            StopAtTime(20.0),
            1,
        )
        .hash
        for a in (Gossip(), A2CiD2())
    }
    assert len(hashes) == 1


def test_more_workers_and_edges_change_no_tick():
    """A path of 5 is compared with a ring of 9 that contains it, with all edges at rate 1."""
    path, ring = named("path", n=5), named("ring", n=9)
    small, large = (
        Poisson().timeline(
            Environment(each.with_edge_rates(np.ones(len(each.edges)))), StopAtTime(30.0), 4
        )
        for each in (path, ring)
    )
    for op, entities in (("gradient", [[i, -1] for i in range(5)]), ("exchange", path.edges)):
        for entity in entities:
            own = [
                time_s[(who == entity).all(1)]
                for time_s, who in (ticks(t, op) for t in (small, large))
            ]
            assert len(own[0]) > 5
            np.testing.assert_array_equal(own[0], own[1])


def test_an_edge_of_rate_zero_never_ticks():
    ring = named("ring", n=6)
    rates = np.ones(6)
    rates[2] = 0.0
    _, pairs = ticks(
        Poisson().timeline(Environment(ring.with_edge_rates(rates)), StopAtTime(50.0), 0),
        "exchange",
    )
    assert not (pairs == ring.edges[2]).all(1).any()
    assert len(np.unique(pairs, axis=0)) == 5


def test_seeds_give_different_random_streams():
    clocks = environment()
    hashes = [
        Poisson().timeline(clocks, StopAtTime(20.0), seed).hash for seed in (0, 1, 2**31 - 1, 0)
    ]
    assert len(set(hashes)) == 3
    assert hashes[0] == hashes[3]


@pytest.mark.slow
def test_the_same_in_another_process_without_jax():
    """The same seed gives the same hash, and generating a timeline does not import JAX."""
    code = (
        "import sys; from decentral import Poisson, StopAtTime; from decentral.protocol import "
        "Requirements; from decentral.topology import named; p = Poisson(); trace = "
        "p.timeline(p.environment(named('exponential', n=16), Requirements()), StopAtTime(30.0), "
        "12); print(trace.hash, 'jax' in sys.modules)"
    )
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "1"}
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=env,
        capture_output=True,
        text=True,
        check=True,
        timeout=120,
    )
    here = Poisson().timeline(environment("exponential"), StopAtTime(30.0), 12)
    assert done.stdout.split() == [here.hash, "False"]


# -- arguments -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make", "rejected"),
    [
        (
            lambda: Poisson(gradients_per_s=-1.0),
            raises_invalid("protocol.gradients_per_s", got=-1.0),
        ),
        (
            lambda: Poisson(gradients_per_s=float("nan")),
            raises_invalid("protocol.gradients_per_s", got=float("nan")),
        ),
        (
            lambda: Poisson(gradients_per_s="fast"),
            raises_invalid("protocol.gradients_per_s", got="fast"),
        ),
        (
            lambda: Poisson(gradients_per_s=True),
            raises_invalid("protocol.gradients_per_s", got=True),
        ),
        (
            lambda: Poisson(exchanges_per_time_unit=float("inf")),
            raises_invalid("protocol.exchanges_per_time_unit", got=float("inf")),
        ),
        (
            lambda: Poisson(exchanges_per_time_unit=-2),
            raises_invalid("protocol.exchanges_per_time_unit", got=-2),
        ),
        (
            lambda: StopAtTime(0.0),
            raises_invalid("stop.time_s", "4.6e+09", got=0.0),
        ),
        (lambda: StopAtTime(float("nan")), raises_invalid("stop.time_s", got=float("nan"))),
        (lambda: StopAtTime(float("inf")), raises_invalid("stop.time_s", got=float("inf"))),
        (lambda: StopAtTime("long"), raises_invalid("stop.time_s", got="long")),
        (lambda: StopAtTime(True), raises_invalid("stop.time_s", got=True)),
        (lambda: StopAtGradients(0), raises_invalid("stop.gradients", got=0)),
        (lambda: StopAtGradients(1.5), raises_invalid("stop.gradients", got=1.5)),
        (lambda: StopAtGradients(True), raises_invalid("stop.gradients", got=True)),
        (lambda: StopAtGradients(float("nan")), raises_invalid("stop.gradients", got=float("nan"))),
        (lambda: StopAtGradients("many"), raises_invalid("stop.gradients", got="many")),
        (
            lambda: Poisson().timeline(environment(gradients_per_s=0.0), StopAtGradients(5), 0),
            raises_invalid("stop.gradients", got=5),
        ),
        (
            lambda: Topology("pair", 2, np.array([[0, 1]]), np.array([np.nan])),
            raises_invalid("edge_rates", got=float("nan")),
        ),
        (
            lambda: named("ring", n=4).with_edge_rates(-np.ones(4)),
            raises_invalid("edge_rates", got=-1.0),
        ),
    ],
)
def test_bad_arguments_are_named(make, rejected):
    with rejected:
        make()


def test_an_integer_number_of_gradients_may_be_written_as_a_float():
    assert Poisson().timeline(environment(), StopAtGradients(20.0), 0).counts["gradient"] == 20
