"""The memory check counts gradients and messages in flight."""

import ctypes
import mmap
import platform
from functools import partial
from pathlib import Path

import jax
import numpy as np
import pytest

from decentral import ADPSGD, Cluster, Links, Record, problem, replay, simulate, topology
from decentral._internal import host_memory
from decentral.protocol import Mailbox
from decentral.trace import stream
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.filterwarnings("ignore:.*is saturated")

N, D = 4, 5000
MODEL_BYTES = 8 * D
QUADRATIC = problem.quadratic(n=N, d=D, structure="scalar", dtype="float64")
ALGORITHM = ADPSGD({"kind": "sgd", "learning_rate": 0.01}, reply=False)


def run(bytes_per_s, *, trace=True):
    cluster = Cluster(links=Links(nic_bytes_per_s=bytes_per_s))
    ring, record = topology.named("ring", n=N), Record(count=2, trace=trace, final="model")
    return simulate(
        QUADRATIC, ring, ALGORITHM, Mailbox(), cluster=cluster, stop=100.0, record=record
    )


@pytest.mark.xslow
@pytest.mark.parametrize("kind", ["kept", "streamed", "replayed"])
def test_a_saturated_link_raises_before_messages_are_allocated(kind, monkeypatch):
    slow = MODEL_BYTES / 10  # A worker sends one message per second, and each takes ten seconds.
    result = run(slow)
    peak = result.info["slots_in_flight"]["message"]
    assert peak > 0.8 * 100 * N

    # There is enough memory for 50 times the state, which is less than the queued messages take.
    monkeypatch.setattr(
        "decentral._internal.host_memory.available_bytes", lambda: 50 * N * MODEL_BYTES
    )
    monkeypatch.setattr(stream, "window_events", lambda total_workers: 100)
    run(100 * MODEL_BYTES, trace=kind != "streamed")
    again = partial(replay, result.trace, QUADRATIC, ALGORITHM)
    saturated = again if kind == "replayed" else partial(run, slow, trace=kind == "kept")
    with raises_invalid("memory", 366) as caught:
        saturated()
    assert caught.traceback  # Keeps the frames of the failed run, and so its arrays, alive.
    assert (peak, D) not in [array.shape for array in jax.live_arrays()]


@pytest.mark.slow
@pytest.mark.skipif(
    platform.libc_ver()[0] != "glibc", reason="It tests the allocator of the GNU C library."
)
def test_memory_that_an_earlier_run_has_freed_counts_as_available(monkeypatch):
    def resident_bytes():
        return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE

    ctypes.CDLL(None).malloc_trim(0)
    limit_bytes = resident_bytes() + 2**27
    monkeypatch.setattr(
        "decentral._internal.host_memory.available_bytes", lambda: limit_bytes - resident_bytes()
    )
    # The few arrays that survive keep the allocator from shrinking its heap by itself.
    survivors = [np.ones(2**13) for _ in range(2**12)][63::64]
    assert host_memory.available_bytes() < 0
    assert host_memory.require_memory({"states": 2**26}, "") == 2**26
    del survivors
