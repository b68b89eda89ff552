"""Tests of the regime map: the settings of its cells, the choice of winners, and the positions
of real clusters.
"""

import numpy as np
import pytest

from decentral._internal.arrays import size_of
from decentral.cluster.traffic.transport import LinkTable
from decentral.simulation.shapes import shapes_of
from paper_figures.methods import regime_map


class Run:
    """A stand-in for a cell's run folder, in which each method reaches the target at the given
    time on each seed.
    """

    def __init__(self, times, edges=()):
        self.tuning = {"algorithms": {name: {"edge": name in edges} for name in times}}
        self.algorithms, self._times = list(times), times
        self.metrics = {
            name: {key: self.metric(name, key) for key in ("time_s", "loss")} for name in times
        }

    def metric(self, name, what):
        """Return the times 0, 1, ..., 100 s, or a loss that crosses the target at the given
        time of each seed.
        """
        time_s = np.tile(np.arange(101.0), (len(self._times[name]), 1))
        if what == "time_s":
            return time_s
        return regime_map.TARGET * np.exp((np.array(self._times[name])[:, None] - time_s) / 10)


def everyone(time_s, **others):
    """Return the same time on five seeds for all methods, except for those given as keywords,
    such as ``ad_psgd=[...]``.
    """
    others = {name.replace("_", "-"): times for name, times in others.items()}
    return {
        name: others.get(name, [time_s] * 5)
        for name in (*regime_map.SYNCHRONOUS, *regime_map.ASYNCHRONOUS)
    }


NEVER = float("inf")


@pytest.mark.slow
def test_every_cell_has_its_stated_ratio_and_spread():
    for (partition, ratio, spread), experiment in regime_map.CELLS.items():
        spec = experiment.load_spec()
        assert {*spec.algorithm_names()} == {*regime_map.SYNCHRONOUS, *regime_map.ASYNCHRONOUS}
        assert {len(*grid.values()) for grid in spec.experiment().grids().values()} == {5}
        assert spec.problem.partition == partition
        assert spec.record.target == spec.tune.target == regime_map.TARGET
        cluster = spec.experiment().cluster
        speeds = cluster.speed_of(spec.topology.n, seed=3)
        assert speeds.max() / speeds.min() == pytest.approx(spread, rel=1e-6)
        assert cluster.gradient_rate(spec.topology.n) == pytest.approx(
            1 / regime_map.GRADIENT_S, rel=1e-6
        )
        message_ns = LinkTable.between(
            cluster.links, [0], [1], regime_map.MESSAGE_BYTES, 3
        ).transmission_ns[0]
        assert message_ns / 1e9 == pytest.approx(ratio * regime_map.GRADIENT_S)


@pytest.mark.slow
def test_the_problem_sends_what_the_ratio_assumes_and_leaves_no_worker_without_data():
    spec = regime_map.PLAIN.load_spec()
    problem = spec.problem_of(spec.seed)
    assert size_of(shapes_of(problem, spec.algorithms["gossip"]).params) == regime_map.MESSAGE_BYTES
    for seed in range(spec.seed, spec.seed + spec.seeds + spec.tune.seeds):
        spec.problem_of(seed)  # This raises if a worker has no samples.


@pytest.mark.parametrize(
    ("name", "ratio"),
    [
        # bytes x seconds per byte over (FLOPs x tokens) / FLOP rate, all per parameter
        ("nvlink_node", 2 / 360e9 / (6 * 16384 / (989.5e12 * 0.46))),
        ("a40_25gbe", 2 * 4 / 3.125e9 / (6 * 16384 / (150e12 * 0.4))),  # Four workers share a NIC.
        ("jean_zay_a100", 2 * 8 / 16.875e9 / (6 * 16384 / (312e12 * 0.64))),
        # Two of the ten pairs of sites are on the same continent.
        ("wan_five", 2 * (0.8 / 62.5e6 + 0.2 / 500e6) / (6 * 16384 / (989.5e12 * 0.433))),
    ],
)
def test_real_clusters(name, ratio):
    assert regime_map.message_over_gradient(name) == pytest.approx(ratio)


def test_a_home_sends_no_faster_than_its_neighbor_receives():
    ratio = regime_map.message_over_gradient("home_broadband")
    per_second = 165e12 * 0.4 / (6 * 16384) * 2
    assert per_second / 62.5e6 < ratio < per_second / 2.5e6


@pytest.mark.parametrize(
    ("above", "accepted", "decides"),
    [
        ([NEVER] * 5, (1.5, None), True),  # 100 s, when the records end, over 20
        ([NEVER] * 5, (6.0, None), False),
        ([NEVER] * 5, (None, 3.0), True),
        ([NEVER] * 5, (None, 6.0), False),
        ([NEVER, 15, 15, 15, 15], (1.0, None), False),  # 1.1 in the mean, by one seed
    ],
)
def test_a_claim_takes_the_bound_where_the_target_was_never_reached(above, accepted, decides):
    run = Run(everyone(NEVER, all_reduce=above, gossip=[20.0] * 5))
    pair, label, undecided = regime_map.compared([(run, "all-reduce"), (run, "gossip")], accepted)
    assert pair.ratio == pytest.approx(np.prod(np.minimum(above, 100) / 20) ** (1 / 5))
    assert (not undecided) == decides
    assert label.endswith(f"{above.count(NEVER)} and 0")
    inverse = tuple(end and 1 / end for end in reversed(accepted))
    assert (not regime_map.compared([(run, "gossip"), (run, "all-reduce")], inverse)[2]) == decides
    assert regime_map.compared([(run, "all-reduce"), (run, "d-psgd")], accepted)[2].endswith(
        "from 0 to inf"
    )


@pytest.mark.slow
def test_the_map_is_drawn_and_every_claim_checked():
    """Cover a clear winner, a tie with a method on the edge of its grid, no winner, and a class
    that misses the target.
    """
    spread = np.array([-0.4, -0.2, 0.0, 0.2, 0.4])
    cells = [
        everyone(40.0, gossip=20 + spread, d_psgd=25 + spread),
        everyone(40.0, gossip=20 + 20 * spread, d_psgd=25 - 20 * spread),
        everyone(NEVER, ringmaster=[1, 1, 1, 1, NEVER]),
        everyone(NEVER, balanced=[30.0] * 5),
    ]
    runs = Opened(
        {
            experiment: Run(cells[k % 4], edges=["d-psgd"])
            for k, experiment in enumerate(regime_map.EXPERIMENTS)
        }
    )
    left, right = regime_map.draw(runs).axes
    label = [text.get_text() for text in left.texts]
    times = {text: label.count(text) for text in ("gossip", "gossip ≈\nd-psgd", "none", "balanced")}
    assert set(times.values()) == {len(regime_map.HORIZON_S) * len(regime_map.SPREADS) / len(cells)}
    assert {"20 s *\nS ×1.25", "30 s\nA: missed"} < {*label}
    assert left.get_title(loc="left") != right.get_title(loc="left")
    assert len(regime_map.claims(runs)) == 10


class Opened(dict):
    """A mapping from experiments to their run folders."""

    smoke = False
