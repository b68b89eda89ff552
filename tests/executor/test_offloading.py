"""The order of events when the states do not fit on the device."""

import jax
import numpy as np
import pytest

import decentral
from decentral import Cluster, Devices, Faults, Links, Record, simulate
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end

pytestmark = pytest.mark.slow

N_WORKERS = 8
MODEL_BYTES = 4 * 2**12
SMALL_DEVICE = Devices(1, memory_gib=18 * MODEL_BYTES / 2**30)
ADAM = {"kind": "adamw", "learning_rate": 0.01}
GRAPH = decentral.topology.named("complete", n=N_WORKERS)
DILOCO = decentral.DiLoCo(ADAM, local_steps=20)


@pytest.fixture(scope="module")
def problem():
    def loss(params, state, batch, key):
        return ((params - batch["x"].mean()) ** 2).mean(), state

    data = {"x": np.arange(512.0)}
    return decentral.Problem.from_loss(
        loss, np.zeros(MODEL_BYTES // 4), data, n=N_WORKERS, dtype="float32"
    )


def test_a_state_is_fetched_per_round_and_not_per_step(problem):
    stop = decentral.StopAtGradients(40 * N_WORKERS)
    result = simulate(
        problem, GRAPH, DILOCO, devices=SMALL_DEVICE, stop=stop, record=Record(count=1)
    )
    copies_per_gradient = result.info["fetched_from_host_bytes"] / MODEL_BYTES / (40 * N_WORKERS)
    assert 0 < copies_per_gradient < 0.5


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("algorithm", "protocol", "stop_s"),
    [(DILOCO, decentral.Rounds(), 60.0), (decentral.Gossip(ADAM), decentral.Rendezvous(), 12.0)],
)
def test_a_checkpoint_moves_between_small_and_large_devices(problem, algorithm, protocol, stop_s):
    cluster = Cluster(
        links=Links(latency_s=1.0), speed_sigma=0.3, faults=Faults(down=((1, 2.5, 9.0),))
    )
    options = {
        "cluster": cluster,
        "stop": stop_s,
        "record": Record(count=2),
        "executor": "sequential",
    }

    def start(devices):
        return prepare(problem, GRAPH, algorithm, protocol, devices=devices, seeds=2, **options)

    expected = run_to_end(start(None))
    for writer, reader in [(SMALL_DEVICE, None), (None, SMALL_DEVICE)]:
        interrupted = start(writer)
        for _ in range(5):
            interrupted.step()
        resumed = start(reader)
        resumed.restore(dict(interrupted.snapshot()))
        result = run_to_end(resumed)
        np.testing.assert_equal(dict(result.metrics), dict(expected.metrics))
        np.testing.assert_equal(jax.tree.leaves(result.final), jax.tree.leaves(expected.final))
