"""Tests of compute times, links, faults and clusters: distributions, independence of draws,
and invalid input.

Statistical tests have fixed seeds. The stated false-alarm rates would apply to a new seed.
"""

import inspect
import itertools
import math
import subprocess
import sys
import time
import typing

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats

from decentral import InvalidInput
from decentral.cluster import (
    COMPUTE,
    LINKS,
    Cluster,
    Faults,
    Links,
    NodeLinks,
    Purpose,
    TableLinks,
    uniforms,
)
from decentral.cluster.compute import (
    Constant,
    DeviceTime,
    Exponential,
    Gamma,
    LogNormal,
    Markov,
    MeasuredTime,
    Normal,
    Pareto,
    RecordedTimes,
    ShiftedExponential,
)
from decentral.cluster.faults import Partitions
from decentral.cluster.limits import LONGEST_NS
from decentral.cluster.loading.placement import as_cluster
from decentral.cluster.traffic.transport import Link, LinkTable
from tests.helpers.cases import durations_ns
from tests.helpers.errors import raises_invalid

LOG = (0.5, 2.0, 1.0, 4.0, 0.25)
MODELS = {
    "constant": Constant(0.5),
    "exponential": Exponential(2.0),
    "shifted_exponential": ShiftedExponential(0.5, 2.0),
    "log_normal": LogNormal(2.0, 0.5),
    "gamma": Gamma(2.0, 3.0),
    "normal": Normal(2.0, 0.3),
    "pareto": Pareto(2.0, 5.0),
    "markov": Markov(1.0, 5.0, 0.1, 0.3),
    "recorded": RecordedTimes(values=LOG),
    "device": DeviceTime("A100-SXM4-80GB", 312e12),
    "measured": MeasuredTime(2.0, 1.0),
}
LAWS = {
    "exponential": stats.expon(scale=2.0),
    "shifted_exponential": stats.expon(0.5, 1.5),
    "log_normal": stats.lognorm(0.5, scale=2.0 * math.exp(-0.125)),
    "gamma": stats.gamma(3.0, scale=2.0 / 3.0),
    "normal": stats.norm(2.0, 0.3),
    "pareto": stats.pareto(5.0, scale=1.6),
}
models = pytest.mark.parametrize("kind", sorted(COMPUTE))


# -- laws of compute times -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(LAWS))
def test_a_model_has_the_law_it_is_named_for(kind):
    """200,000 draws pass a Kolmogorov-Smirnov test, and their mean and variance are within 5
    standard errors.

    The false-alarm rate is 1e-4 per law. The variance of Pareto draws is not checked, because at
    alpha = 5 its error is far from normal, although the fourth moment is finite.
    """
    law, model = LAWS[kind], MODELS[kind]
    draws = model.draw(1, np.arange(10), 0, 20_000, 10)
    assert model.mean_s == pytest.approx(law.mean(), rel=1e-12)
    assert stats.kstest(draws, law.cdf).pvalue > 1e-4
    mean, variance, _, excess = law.stats("mvsk")
    assert abs(draws.mean() - mean) < 5 * np.sqrt(variance / draws.size)
    if kind != "pareto":
        assert abs(draws.var() - variance) < 5 * variance * np.sqrt((excess + 2) / draws.size)
    probabilities = np.array([0.01, 0.3, 0.5, 0.9, 0.999])
    np.testing.assert_allclose(model.quantile(probabilities), law.ppf(probabilities), rtol=1e-9)


def test_stragglers_may_be_asked_for_in_parts_and_in_any_order():
    """The Markov chain continues from its last position, and restarts if earlier
    draws are requested.
    """
    model, n, count = Markov(1.0, 5.0, 0.2, 0.3), 3, 101
    whole = model.draw(7, np.arange(n), 0, count, n).reshape(n, count)
    assert {1.0, 5.0} == set(whole.ravel())
    rng = np.random.default_rng(0)
    for _ in range(50):
        workers = rng.permutation(n)[: rng.integers(1, n + 1)]
        first = rng.integers(0, count, len(workers))
        draws = rng.integers(0, count - first + 1)
        parts = np.split(model.draw(7, workers, first, draws, n), np.cumsum(draws)[:-1])
        for worker, begin, part in zip(workers, first, parts, strict=True):
            np.testing.assert_array_equal(part, whole[worker, begin : begin + len(part)])


@pytest.mark.slow
def test_stragglers_of_many_seeds_cost_as_much_each():
    """Many seeds advance together, one part at a time.

    Restarting the chain for every part would cost 40 times as much.
    """

    def seconds(seeds, model):
        began = time.process_time()
        for first in range(0, 8000, 100):
            for seed in range(seeds):
                model.draw(seed, np.arange(4), first, 100, 4)
        return time.process_time() - began

    seconds(1, Markov(1.0, 5.0, 0.2, 0.3))  # This call compiles.
    assert seconds(80, Markov(1.0, 5.0, 0.2, 0.3)) < 10 * seconds(40, Markov(1.0, 5.0, 0.2, 0.3))


def test_fixed_times():
    assert set(Constant(0.5).draw(0, [3, 4], 0, 5, 8)) == {0.5}
    assert DeviceTime("a100-sxm4-80", 312e12).mean_s == pytest.approx(2.5), (
        "312 TFLOP at 40 % of 312 TFLOP/s"
    )
    assert DeviceTime("V100", 125e12, 1.0, "fp16").mean_s == pytest.approx(1.0)


def test_a_normal_time_is_never_negative():
    widest = Normal(1.0, 0.25)
    assert widest.quantile(np.array([0.0]))[0] == 0.01
    share = stats.norm(1, 0.25).expect(lambda t: 0.01 - t, lb=-10, ub=0.01)
    assert share < 1e-5, "what the cut adds to the mean, as documented"


@pytest.mark.slow
@given(st.floats(0.0, 1.0, exclude_max=True))
def test_times_are_positive_and_finite_for_all_draws(uniform):
    for kind in LAWS:
        (seconds,) = MODELS[kind].quantile(np.array([uniform]))
        assert 0 <= seconds < math.inf


@pytest.mark.slow
def test_markov_switches_at_its_rates():
    """The share of slow steps and the switching rates of 400,000 steps are within 5 sigma
    (false-alarm rate 2e-6).

    The standard error of the share is 2.1 times that of a binomial.
    """
    model = MODELS["markov"]
    slow = (model.draw(2, np.arange(20), 0, 20_000, 20) == 5.0).reshape(20, -1)
    assert model.mean_s == pytest.approx(2.0)
    correlation = math.sqrt((1 + 0.6) / (1 - 0.6))
    assert abs(slow.mean() - 0.25) < 5 * correlation * math.sqrt(0.25 * 0.75 / slow.size)
    before, after = slow[:, :-1].ravel(), slow[:, 1:].ravel()
    for was, rate in ((False, 0.1), (True, 0.3)):
        switches = after[before == was] != was
        assert abs(switches.mean() - rate) < 5 * math.sqrt(rate * (1 - rate) / switches.size)


@pytest.mark.slow
def test_markov_starts_stationary():
    """The first states of 20,000 workers have the stationary distribution, within 5 sigma."""
    first = MODELS["markov"].draw(3, np.arange(20_000), 0, 1, 20_000) == 5.0
    assert abs(first.mean() - 0.25) < 5 * math.sqrt(0.25 * 0.75 / first.size)


def test_a_recorded_log_is_cycled_from_each_workers_offset():
    shared = RecordedTimes(values=LOG)
    assert shared.mean_s == pytest.approx(1.55)
    np.testing.assert_array_equal(shared.draw(0, 1, 0, 7, 2), np.resize(np.roll(LOG, -2), 7))
    np.testing.assert_array_equal(shared.draw(0, [0, 1], [3, 1], [2, 1], 2), [4.0, 0.25, 4.0])


@pytest.mark.parametrize("form", ["npy", "npz", "csv", "header"])
def test_recorded_files(tmp_path, form):
    log = np.array([[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]])
    path = tmp_path / f"log.{'csv' if form == 'header' else form}"
    if form == "npy":
        np.save(path, log)
    elif form == "npz":
        np.savez(path, seconds=log)
    else:
        np.savetxt(
            path, log, delimiter=",", header="rank0,rank1" if form == "header" else "", comments=""
        )
    model = RecordedTimes(str(path))
    np.testing.assert_array_equal(model.draw(0, [0, 1], 0, 4, 2), [1.0, 3, 5, 1, 2, 4, 6, 2])
    with raises_invalid("cluster.compute.path", 3):
        model.draw(0, 0, 0, 1, 3)


@pytest.mark.parametrize(
    ("text", "rejected"),
    [
        ("1.0\n-2.0\n", raises_invalid("cluster.compute.path", 1, 0, got=-2.0)),
        ("1.0,2.0\n3.0,\n", raises_invalid("cluster.compute.path", "Line 2", "column 2")),
        ("1.0,2.0\n3.0\n", raises_invalid("cluster.compute.path", "log.csv")),
        ("", raises_invalid("cluster.compute.path", "empty")),
        ("w0,w1\n", raises_invalid("cluster.compute.path", "(0, 2)")),
        ("0.0\n", raises_invalid("cluster.compute.path", got=0.0)),
    ],
)
def test_bad_logs_are_rejected(tmp_path, text, rejected):
    path = tmp_path / "log.csv"
    path.write_text(text)
    with rejected:
        RecordedTimes(str(path))


def test_unreadable_logs_are_rejected(tmp_path):
    for name in ("log.npy", "log.npz"):
        (tmp_path / name).write_bytes(b"")
    np.savez(tmp_path / "two.npz", a=[1.0], b=[1.0])
    for path in ("missing.csv", "log.npy", "log.npz", "two.npz", "log.txt"):
        with raises_invalid("cluster.compute.path"):
            RecordedTimes(str(tmp_path / path))
    for arguments in ({}, {"path": "a.csv", "values": (1.0,)}, {"values": ()}, {"values": ("x",)}):
        with pytest.raises(InvalidInput):
            RecordedTimes(**arguments)


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 3, 8, 32, 128, 512])
def test_the_slowest_of_n(n):
    """The expected maximum of n times is within 3 % of Blom's formula if they are normal, and of
    mean x H_n if exponential.

    The standard error is below 0.6 %, so the false-alarm rate is below 1e-4. Blom's own error is
    below 0.5 % here.
    """
    rounds = 20_000 if n <= 32 else 6_000

    def slowest(model):
        draws = model.draw(7, np.arange(n), 0, rounds, n)
        return draws.reshape(n, rounds).max(axis=0).mean()

    blom = 1.0 + 0.25 * stats.norm.ppf((n - 0.375) / (n + 0.25))
    assert slowest(Normal(1.0, 0.25)) == pytest.approx(blom, rel=0.03)
    harmonic = (1 / np.arange(1, n + 1)).sum()
    assert slowest(Exponential(2.0)) == pytest.approx(2.0 * harmonic, rel=0.03)


# -- draws depend on nothing else ------------------------------------------------------------------


@models
def test_draw_k_of_a_worker_does_not_depend_on_the_request(kind):
    model = MODELS[kind]
    whole = model.draw(5, np.arange(6), 0, 40, 6).reshape(6, 40)
    np.testing.assert_array_equal(model.draw(5, 4, 13, 20, 6), whole[4, 13:33])
    np.testing.assert_array_equal(
        model.draw(5, [5, 0], [39, 3], [1, 2], 6), [whole[5, 39], *whole[0, 3:5]], "in any order"
    )
    if kind != "recorded":
        np.testing.assert_array_equal(model.draw(5, 4, 0, 40, 1000), whole[4], "n does not matter")
    if kind not in ("recorded", "constant", "device", "measured"):
        assert not np.array_equal(model.draw(6, 4, 0, 40, 6), whole[4])
        assert not np.array_equal(whole[3], whole[4])


# -- links -----------------------------------------------------------------------------------------


def arcs(n):
    pairs = np.array(list(itertools.permutations(range(n), 2)))
    return pairs[:, 0], pairs[:, 1]


def link_times(links, sources, targets, seed):
    """Return each link's latency and its time per byte without contention, in nanoseconds."""
    table = LinkTable.between(links, sources, targets, 1, seed)
    return table.latency_ns, table.transmission_ns


def test_a_message_gets_the_smallest_bandwidth_on_its_path():
    links = Links(latency_s=1e-3, bandwidth_bytes_per_s=1e9, nic_bytes_per_s=(2e9, 1e8, 5e8))
    latency, per_byte = link_times(links, [0, 0, 2, 3], [3, 1, 0, 2], 0)
    assert latency.tolist() == [10**6] * 4
    np.testing.assert_allclose(per_byte, [1.0, 10.0, 2.0, 2.0])
    assert link_times(Links(), [0], [1], 0)[1].tolist() == [0.0], "infinitely fast"


def test_latency_is_drawn_once_per_directed_link():
    """The mean and the standard deviation of the log latency over 9,900 links are within 5
    standard errors.
    """
    links = Links(latency_s=0.02, latency_sigma=0.5)
    sources, targets = arcs(100)
    latency, _ = link_times(links, sources, targets, 4)
    np.testing.assert_array_equal(
        link_times(links, sources[50:60], targets[50:60], 4)[0], latency[50:60]
    )
    back, _ = link_times(links, targets, sources, 4)
    assert (back != latency).all(), "each way its own"
    logs = np.log(latency / 0.02e9)
    assert abs(logs.mean() + 0.125) < 5 * 0.5 / np.sqrt(logs.size)
    assert abs(logs.std() - 0.5) < 5 * 0.5 / np.sqrt(2 * logs.size)
    assert not np.array_equal(link_times(links, sources, targets, 5)[0], latency)


@pytest.mark.slow
@pytest.mark.parametrize(("jitter", "law"), [("exponential", stats.expon()), ("log_normal", None)])
def test_jitter_has_mean_1_and_its_law(jitter, law):
    """Kolmogorov-Smirnov of 100,000 messages: false-alarm rate 1e-4."""
    links = Links(bandwidth_bytes_per_s=1.0, jitter=jitter, jitter_sigma=0.6)
    law = law or stats.lognorm(0.6, scale=math.exp(-0.18))
    factors = _messages(Cluster(links=links), 3, 1, 2, 100_000)[0]
    assert law.mean() == pytest.approx(1.0)
    assert stats.kstest(factors, law.cdf).pvalue > 1e-4
    assert factors[77] != _messages(Cluster(links=links), 3, 2, 1, 78)[0][77]


def _messages(cluster, seed, i, j, count):
    """Return the seconds that each of a link's messages of one byte takes to transmit, and
    whether it is lost.
    """
    link = Link(LinkTable.between(cluster.links, [i], [j], 1, seed), 0, cluster, seed)
    transmission_ns, lost = np.array([link.draw() for _ in range(count)]).T
    return transmission_ns / 1e9, lost.astype(bool)


def test_no_jitter_is_1():
    assert (_messages(Cluster(links=Links(bandwidth_bytes_per_s=1.0)), 0, 1, 2, 3)[0] == 1.0).all()


def test_nodes():
    links = NodeLinks(
        4,
        intra_latency_s=1e-6,
        intra_bytes_per_s=3e11,
        inter_latency_s=1e-5,
        inter_bytes_per_s=1e11,
        nic_bytes_per_s=5e10,
    )
    latency, per_byte = link_times(links, [0, 0, 7], [3, 4, 4], 0)
    assert latency.tolist() == [1000, 10_000, 1000]
    np.testing.assert_allclose(per_byte, [1 / 300, 1 / 50, 1 / 300])


def test_sites():
    links = TableLinks(
        ((0.0, 0.01), (0.03, 0.0)),
        bandwidth_bytes_per_s=((0.0, 1e8), (2e8, 0.0)),
        same_latency_s=1e-4,
        same_bytes_per_s=1e9,
        nic_bytes_per_s=(1e12, 1e12, 5e7),
        placement=(0, 1, 0, 1),
    )
    latency, per_byte = link_times(links, [0, 1, 0, 1], [1, 0, 2, 3], 0)
    assert latency.tolist() == [10_000_000, 30_000_000, 100_000, 100_000]
    np.testing.assert_allclose(per_byte, [10.0, 5.0, 20.0, 1.0])


@pytest.mark.parametrize("sites", [1, 2, 120])
def test_the_diagonal_of_the_bandwidths_is_not_used(sites):
    bandwidth = np.full((sites, sites), math.inf)
    np.fill_diagonal(bandwidth, 0.0)
    latency = np.where(np.eye(sites, dtype=bool), 0.0, 0.5)
    links = TableLinks(*(tuple(map(tuple, table.tolist())) for table in (latency, bandwidth)))
    links = links.placed([*range(sites), 0])
    latency_ns, per_byte = link_times(links, [0, 0], [sites, sites - 1], 0)
    assert latency_ns.tolist() == [0, 0 if sites == 1 else 500_000_000]
    assert not per_byte.any()


@pytest.mark.parametrize(
    "build",
    [
        lambda: Links(latency_s=-1.0),
        lambda: Links(latency_s=math.inf),
        lambda: Links(latency_sigma=-0.1),
        lambda: Links(jitter_sigma=math.nan),
        lambda: Links(bandwidth_bytes_per_s=0.0),
        lambda: Links(bandwidth_bytes_per_s=-1.0),
        lambda: Links(bandwidth_bytes_per_s=math.nan),
        lambda: Links(nic_bytes_per_s=(1e9, 0.0)),
        lambda: Links(nic_bytes_per_s=()),
        lambda: Links(duplex="both"),
        lambda: Links(jitter="gaussian"),
        lambda: NodeLinks(0),
        lambda: NodeLinks(2, inter_bytes_per_s=0.0),
        lambda: NodeLinks(2, intra_latency_s=-1.0),
        lambda: TableLinks(()),
        lambda: TableLinks(((0.0, 1.0),)),
        lambda: TableLinks(((0.0, -1.0), (1.0, 0.0))),
        lambda: TableLinks(((0.0, 1.0), (1.0, 0.0)), bandwidth_bytes_per_s=0.0),
        lambda: TableLinks(
            ((0.0, 1.0), (1.0, 0.0)), bandwidth_bytes_per_s=((1.0, 0.0), (1.0, 1.0))
        ),
        lambda: TableLinks(((0.0, 1.0), (1.0, 0.0)), bandwidth_bytes_per_s=((1.0,),)),
        lambda: TableLinks(((0.0, 1.0), (1.0, 0.0)), same_bytes_per_s=-1.0),
    ],
)
def test_bad_links_are_rejected(build):
    with pytest.raises(InvalidInput, match=r"cluster\.links\."):
        build()


# -- losses ----------------------------------------------------------------------------------------


def _losses(faults, seed, i, j, messages):
    """Return whether each of a link's messages is lost, and whether it is in a burst."""
    found = [(False, False)]
    for count, draws in enumerate(
        uniforms(seed, Purpose.LOSS, (i, j), 0, 4 * messages).reshape(-1, 4).tolist()
    ):
        found.append(faults.step_losses(draws, count == 0, found[-1][1]))
    lost, in_burst = np.array(found[1:]).T
    np.testing.assert_array_equal(lost[:100], _messages(Cluster(faults=faults), seed, i, j, 100)[1])
    return lost, in_burst


@pytest.mark.slow
def test_independent_losses():
    """On two links with 100,000 messages each, the loss rate is within 5 sigma and successive
    losses are uncorrelated.
    """
    for i, j in ((0, 1), (1, 0)):
        gone, states = _losses(Faults(loss=0.1), 1, i, j, 100_000)
        assert abs(gone.mean() - 0.1) < 5 * math.sqrt(0.09 / gone.size)
        assert not states.any()
        assert abs(np.corrcoef(gone[1:], gone[:-1])[0, 1]) < 5 / math.sqrt(gone.size)
    assert not _losses(Faults(), 1, 0, 1, 100)[0].any()


@pytest.mark.slow
def test_gilbert_and_elliotts_chain():
    """Over 400,000 messages, the shares of bursts and losses and the mean burst length are
    within 5 standard errors.
    """
    faults = Faults(loss=0.01, burst_start=0.02, burst_end=0.1, burst_loss=0.8)
    gone, bad = _losses(faults, 2, 3, 4, 400_000)
    share, memory = 0.02 / 0.12, math.sqrt((1 + 0.88) / (1 - 0.88))
    assert faults.mean_loss == pytest.approx(share * 0.8 + (1 - share) * 0.01)
    error = memory * math.sqrt(share * (1 - share) / bad.size)
    assert abs(bad.mean() - share) < 5 * error
    assert abs(gone.mean() - faults.mean_loss) < 5 * error
    assert abs(gone[bad].mean() - 0.8) < 5 * math.sqrt(0.16 / bad.sum())
    assert abs(gone[~bad].mean() - 0.01) < 5 * math.sqrt(0.01 / (~bad).sum())
    ends = (~bad[1:] & bad[:-1]).sum()
    assert bad.sum() / ends == pytest.approx(10.0, rel=5 / math.sqrt(ends))


def test_the_chain_starts_stationary():
    """The first messages of 20,000 links have the stationary distribution, within 5 sigma."""
    draws = np.random.default_rng(0).random((4, 20_000))
    first = Faults(burst_start=0.1, burst_end=0.3).step_losses(draws, True, False)[1]
    assert abs(first.mean() - 0.25) < 5 * math.sqrt(0.25 * 0.75 / first.size)


# -- outages ---------------------------------------------------------------------------------------


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    seed=st.integers(0, 2**63 - 1),
    every=st.one_of(st.just(math.inf), st.floats(0.1, 50.0)),
    down_s=st.just(0.0) | st.floats(1e-9, 20.0),
    explicit=st.lists(
        st.tuples(st.integers(0, 2), st.integers(0, 30), st.integers(1, 20)), max_size=6
    ),
    horizon=st.integers(0, 60_000).map(lambda ms: ms / 1000),
)
def test_outages_are_sorted_apart_and_cover_what_was_asked(seed, every, down_s, explicit, horizon):
    down = tuple(
        (worker, float(begin), float(begin + length)) for worker, begin, length in explicit
    )
    faults = Faults(crash_every_s=every, down_s=down_s, down=down)
    start, down_ns, up_ns = faults.outages(seed, 4, horizon)
    assert start.shape == (5,)
    assert start[-1] == down_ns.size == up_ns.size
    for worker in range(4):
        mine = slice(start[worker], start[worker + 1])
        begin, end = down_ns[mine], up_ns[mine]
        assert (begin < end).all()
        assert (begin[1:] > end[:-1]).all()
        assert (begin < horizon * 1e9).all()
        for which, from_s, until_s in down:
            if which == worker and from_s < horizon:
                assert ((begin <= from_s * 1e9) & (until_s * 1e9 <= end)).any()


def test_crashes_have_the_stated_rates_whatever_the_horizon_and_n():
    """The mean uptime and downtime of about 33,000 outages are within 5 standard errors."""
    faults = Faults(crash_every_s=20.0, down_s=10.0)
    start, down_ns, up_ns = faults.outages(3, 10, 100_000.0)
    down = (up_ns - down_ns) / 1e9
    assert down.mean() == pytest.approx(10.0, rel=5 / math.sqrt(down.size))
    up = (down_ns[1:] - up_ns[:-1])[np.diff(np.repeat(np.arange(10), np.diff(start))) == 0] / 1e9
    assert up.mean() == pytest.approx(20.0, rel=5 / math.sqrt(up.size))
    one = start[1]
    correlation = np.corrcoef(down_ns[1:one] - up_ns[: one - 1], (up_ns - down_ns)[1:one])[0, 1]
    assert abs(correlation) < 5 / math.sqrt(one), (
        "a downtime is independent of the preceding uptime"
    )
    few, few_down, few_up = faults.outages(3, 4, 1000.0)
    for worker in range(4):
        mine = few_down[few[worker] : few[worker + 1]]
        np.testing.assert_array_equal(down_ns[start[worker] :][: mine.size], mine)
        np.testing.assert_array_equal(
            up_ns[start[worker] :][: mine.size], few_up[few[worker] :][: mine.size]
        )


def test_explicit_outages():
    faults = Faults(down=((1, 2.0, 3.0), (1, 1.0, 2.0), (1, 8.0, math.inf), (0, 20.0, 21.0)))
    start, down, up = faults.outages(0, 3, 10.0)
    assert start.tolist() == [0, 0, 2, 2]
    assert down.tolist() == [10**9, 8 * 10**9]
    assert up.tolist() == [3 * 10**9, LONGEST_NS]


def test_partitions():
    partitions = Partitions(Faults(partitions=((1.0, 2.0, 2), (1.5, math.inf, 3))), 4)

    def apart(i, j, time_s):
        return partitions.healed_ns(int(time_s * 1e9), i, j) > int(time_s * 1e9)

    assert not apart(1, 2, 0.999)
    assert apart(1, 2, 1.0)
    assert apart(2, 1, 1.999)
    assert not apart(1, 2, 2.0)
    assert not apart(0, 1, 1.7)
    assert apart(2, 3, 1e6)
    assert partitions.healed_ns(10**9, 1, 2) == 2 * 10**9
    assert partitions.healed_ns(10**9, 0, 3) == LONGEST_NS


@pytest.mark.parametrize(
    "arguments",
    [
        {"loss": 1.0},
        {"loss": -0.1},
        {"loss": math.nan},
        {"burst_loss": 1.5},
        {"burst_start": 2.0},
        {"burst_start": 0.1, "burst_end": 0.0},
        {"crash_every_s": 0.0},
        {"crash_every_s": 10.0, "down_s": math.inf},
        {"down_s": -1.0},
        {"down": ((0, 2.0, 1.0),)},
        {"down": ((0, 1.0, 1.0),)},
        {"down": ((0, -1.0, 1.0),)},
        {"down": ((-1, 0.0, 1.0),)},
        {"down": ((0, math.inf, math.inf),)},
        {"down": ((0, 1.0),)},
        {"partitions": ((2.0, 1.0, 3),)},
        {"partitions": ((0.0, 1.0, 0),)},
        {"on_return": "forget"},
    ],
)
def test_bad_faults_are_rejected(arguments):
    with pytest.raises(InvalidInput, match=r"cluster\.faults\."):
        Faults(**arguments)


def test_faults_that_fit_no_cluster_of_this_size_are_rejected():
    with raises_invalid("cluster.faults.down", 2, got=3):
        Faults(down=((3, 0.0, 1.0),)).outages(0, 3, 10.0)
    with raises_invalid("cluster.faults.partitions", 3, got=4):
        Partitions(Faults(partitions=((0.0, 1.0, 4),)), 4)
    everyone = Faults(down=((0, 3.0, math.inf), (1, 2.0, 7.0), (1, 6.0, 50.0)))
    assert everyone.outages(0, 2, 10.0)[0].tolist() == [0, 1, 2], "all are down at the end"
    assert everyone.outages(0, 3, 10.0)[0].tolist() == [0, 1, 2, 2], "one is left"
    assert everyone.outages(0, 2, 100.0)[0].tolist() == [0, 1, 2], "one returns"
    with raises_invalid("cluster.faults.crash_every_s", got=1e-06):
        Faults(crash_every_s=1e-6).outages(0, 100, 1e4)


# -- clusters --------------------------------------------------------------------------------------


def test_speeds():
    assert Cluster(speeds=(1.0, 2.0)).speed_of(5, 0).tolist() == [1, 2, 1, 2, 1]
    slowed = Cluster(slow_workers=3, slow_factor=4.0)
    speeds = slowed.speed_of(16, 1)
    assert sorted(speeds) == [0.25] * 3 + [1.0] * 13
    np.testing.assert_array_equal(speeds, slowed.speed_of(16, 1))
    assert any((slowed.speed_of(16, seed) != speeds).any() for seed in range(2, 6))


def test_persistent_speeds_are_log_normal_of_mean_1():
    """The means over 20,000 workers are within 5 standard errors, and a worker's speed does
    not depend on n.
    """
    spread = Cluster(speed_sigma=0.4)
    speeds = spread.speed_of(20_000, 2)
    assert abs(np.log(speeds).mean() + 0.08) < 5 * 0.4 / math.sqrt(20_000)
    assert abs(speeds.mean() - 1) < 5 * math.sqrt(math.expm1(0.16) / 20_000)
    np.testing.assert_array_equal(spread.speed_of(7, 2), speeds[:7])


@pytest.mark.xslow
def test_the_expected_rate_is_the_one_realized():
    """With 64 workers, 2,000 s and four seeds, the rate is within 3 % (the standard
    error is 0.6 %).
    """
    cluster = Cluster(
        Gamma(0.5, 2.0), speeds=(1.0, 3.0), slow_workers=16, slow_factor=2.0, speed_sigma=0.1
    )
    assert cluster.gradient_rate(64) == pytest.approx(2.0 * (0.75 + 0.125) / 0.5)
    counts = [durations_ns(cluster, 64, seed, 2000.0)[1].size for seed in range(4)]
    assert np.mean(counts) / 64 / 2000 == pytest.approx(cluster.gradient_rate(64), rel=0.03)


def test_clusters_from_tables():
    table = {
        "kind": "uniform",
        "compute": {"kind": "log_normal", "mean_s": 0.2},
        "links": {"kind": "nodes", "node_size": 4, "jitter": "exponential"},
        "faults": {"loss": 0.1, "down": [[1, 0.0, 5.0]]},
        "speeds": [1, 2],
        "slow_workers": 1,
        "slow_factor": 2,
    }
    assert as_cluster(table, 4) == Cluster(
        LogNormal(0.2),
        NodeLinks(4, jitter="exponential"),
        Faults(loss=0.1, down=((1, 0.0, 5.0),)),
        (1, 2),
        slow_workers=1,
        slow_factor=2,
    )
    assert as_cluster({}, 4) == Cluster()
    sites = {"links": {"kind": "table", "latency_s": [[0.0, 1.0], [1.0, 0.0]]}}
    assert as_cluster(sites).links == TableLinks(((0.0, 1.0), (1.0, 0.0)))
    assert as_cluster({"links": {"latency_s": 1.0}}, 4).links == Links(latency_s=1.0)


@pytest.mark.parametrize(
    ("table", "rejected"),
    [
        ({"speed": [1.0]}, raises_invalid("cluster.speed", "'speeds'")),
        ({"kind": "uniforn"}, raises_invalid("cluster.kind", "'uniform'")),
        (
            {"compute": {"kind": "lognormal"}},
            raises_invalid("cluster.compute.kind", "'log_normal'"),
        ),
        ({"compute": {}}, raises_invalid("cluster.compute.kind")),
        ({"compute": {"kind": "gamma", "mean_s": 1.0}}, raises_invalid("cluster.compute.shape")),
        (
            {"compute": {"kind": "constant", "mean": 1.0}},
            raises_invalid("cluster.compute.mean", "'mean_s'"),
        ),
        ({"compute": -3}, raises_invalid("cluster.compute")),
        ({"links": {"latncy_s": 1.0}}, raises_invalid("cluster.links.latncy_s", "'latency_s'")),
        ({"links": {"kind": "node"}}, raises_invalid("cluster.links.kind", "'nodes'")),
        ({"faults": {"los": 0.1}}, raises_invalid("cluster.faults.los", "'loss'")),
        ([], raises_invalid("cluster", got=[])),
    ],
)
def test_bad_tables_are_rejected_with_the_nearest_name(table, rejected):
    with rejected:
        as_cluster(table)


@pytest.mark.parametrize(
    "build",
    [
        lambda: Cluster(speeds=()),
        lambda: Cluster(speeds=(1.0, 0.0)),
        lambda: Cluster(slow_workers=-1),
        lambda: Cluster(slow_factor=0.5),
        lambda: Cluster(speed_sigma=-1.0),
        lambda: Cluster(slow_workers=5).speed_of(4, 0),
        lambda: Cluster(slow_workers=5).gradient_rate(4),
        lambda: Constant(0.0),
        lambda: Constant(True),
        lambda: Exponential(-1.0),
        lambda: ShiftedExponential(2.0, 1.0),
        lambda: ShiftedExponential(-1.0, 1.0),
        lambda: LogNormal(1.0, -0.1),
        lambda: Gamma(1.0, 0.0),
        lambda: Normal(1.0, 0.26),
        lambda: Normal(1.0, -0.1),
        lambda: Pareto(1.0, 1.0),
        lambda: Markov(1.0, 2.0, 0.0, 0.0),
        lambda: Markov(1.0, 2.0, 0.1, 1.1),
        lambda: Markov(0.0, 2.0, 0.1, 0.1),
        lambda: DeviceTime("A100", 1e12),
        lambda: DeviceTime("V100", 1e12, dtype="bf16"),
        lambda: DeviceTime("H200", 1e12, efficiency=1.1),
        lambda: DeviceTime("H200", 0.0),
    ],
)
def test_bad_clusters_are_rejected(build):
    with pytest.raises(InvalidInput, match=r"cluster\."):
        build()


def _plain(hint):
    if typing.get_origin(hint) is tuple:
        return all(map(_plain, typing.get_args(hint)))
    parts = typing.get_args(hint) or (hint,)
    return all(
        part in (int, float, str, bool, type(None), ...) or _plain(part)
        for part in parts
        if part != hint
    )


@pytest.mark.parametrize("build", [*COMPUTE.values(), *LINKS.values(), Faults])
def test_every_argument_can_stand_in_a_spec(build):
    hints = typing.get_type_hints(build.__init__)
    for name in inspect.signature(build).parameters:
        assert _plain(hints[name]), (build, name)


def test_no_jax():
    code = "import decentral.cluster, sys; assert not {'jax', 'jaxlib'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_outages_and_partitions_may_be_lists():
    given = Faults(down=[(1, 2.0, 3.0)], partitions=[[0.0, 1.0, 2]])  # type: ignore[arg-type]
    assert {given} == {Faults(down=((1, 2.0, 3.0),), partitions=((0.0, 1.0, 2),))}
