"""Streaming and tie-breaking in the synchronous protocols Rounds, AllReduce and Overlapped."""

import tracemalloc

import numpy as np
import pytest

from decentral.cluster import Cluster, Faults
from decentral.cluster.compute import Constant, Exponential, Markov
from decentral.protocol import AllReduce, Overlapped, Requirements, Rounds, StopAtTime
from decentral.protocol.synchronous import compute_times
from decentral.topology import named
from decentral.trace.merging import joined


def environment_of(protocol, pattern, cluster, n=4):
    return protocol.environment(named("ring", n=n), Requirements(patterns=(pattern,)), cluster)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "pattern"),
    [
        (Rounds(round_s=30.0), "average"),
        (Rounds(local_steps=40), "mix"),
        (Rounds(overlap=True), "mix"),
        (AllReduce(first=3, accumulate=20), "gradient"),
        (Overlapped(group=3, collective_s=20.0), "batches"),
    ],
)
def test_block_and_piece_sizes_do_not_change_the_trace(protocol, pattern, monkeypatch):
    cluster = Cluster(
        Markov(0.25, 1.0, 0.3, 0.4),
        faults=Faults(crash_every_s=60.0, down_s=3.0),
        speeds=(1.0, 2.0),
    )
    environment = environment_of(protocol, pattern, cluster)
    whole = protocol.timeline(environment, StopAtTime(300.0), 1)
    monkeypatch.setattr(compute_times, "BUFFERED_DRAWS", 1)
    again = joined(list(protocol.stream(environment, StopAtTime(300.0), 1).pieces(7)))
    assert again.hash == whole.hash
    np.testing.assert_array_equal(again.duration_s, whole.duration_s)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [Rounds(round_s=1e6), Rounds(local_steps=10**9)])
def test_one_long_round_streams_in_bounded_memory(protocol, monkeypatch):
    monkeypatch.setattr(compute_times, "BUFFERED_DRAWS", 1024)
    environment, peaks = (
        environment_of(protocol, "average", Cluster(Exponential(1.0), speeds=(1.0, 0.1))),
        [],
    )
    for time_s in (5e3, 5e3, 5e4):  # the first run warms up caches
        tracemalloc.start()
        events = sum(
            len(piece) for piece in protocol.stream(environment, StopAtTime(time_s), 0).pieces(500)
        )
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        assert events == pytest.approx(2.2 * time_s, rel=0.05)
    assert peaks[2] < 1.5 * peaks[1]


def test_gradients_in_tables_count_toward_the_size_of_a_piece():
    protocol = Overlapped(collective_s=50.0)
    pieces = list(
        protocol.stream(environment_of(protocol, "batches", Cluster()), StopAtTime(5e3), 0).pieces(
            1000
        )
    )
    assert len(pieces) > 15
    assert max(len(piece) + len(piece.groups.sender) for piece in pieces) <= 1000


@pytest.mark.parametrize("slow", [0, 1])
def test_simultaneous_crashes_do_not_depend_on_the_numbering(slow):
    """Workers 0 and 1 crash together while one of them is the last to compute.

    Neither is in the step.
    """
    speeds = tuple(0.25 if worker == slow else 1.0 for worker in range(4))
    cluster = Cluster(
        Constant(1.0), faults=Faults(down=((0, 2.0, 9.0), (1, 2.0, 9.0))), speeds=speeds
    )
    trace = AllReduce().timeline(
        environment_of(AllReduce(), "gradient", cluster), StopAtTime(2.5), 0
    )
    assert trace.time_s.tolist() == [2.0]
    assert trace.groups.sender.tolist() == [2, 3]


@pytest.mark.parametrize(
    ("protocol", "pattern"),
    [
        (Rounds(local_steps=5), "mix"),
        (AllReduce(accumulate=5), "gradient"),
        (Overlapped(5, 1), "batches"),
    ],
)
def test_extremely_slow_workers_do_not_overflow_the_clock(protocol, pattern):
    environment = environment_of(protocol, pattern, Cluster(Constant(1e6), speeds=(1.0, 1e-4)))
    trace = protocol.timeline(environment, StopAtTime(1e8), 0)
    trace.validate()
    assert trace.counts[trace.ops[-1].name] == 0
