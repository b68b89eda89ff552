"""Only messages move between devices.

Dry runs count the bytes, so they can list one device several times.
"""

import jax
import pytest

import decentral as dc
from decentral.executor.sequential.initial import start_interpreter
from decentral.executor.sequential.store import Store
from decentral.simulation.api import prepare

ADAM = {"kind": "adamw", "learning_rate": 0.01}
LATENCY = dc.Cluster(links=dc.Links(latency_s=0.1))
SIZE = 200


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "protocol", "cluster", "n_workers", "event", "copies"),
    [
        (dc.A2CiD2(ADAM), dc.Poisson(), None, 2, "exchange", 2),
        (dc.A2CiD2(ADAM), dc.Poisson(), LATENCY, 2, "exchange_start", 2),
        (dc.A2CiD2(ADAM, compressor="int8"), dc.Poisson(), None, 2, "exchange", 2 / 8),
        (dc.DiLoCo(ADAM, local_steps=2), dc.Rounds(), None, 8, "average", 2),
        (dc.SGD(ADAM), dc.AllReduce(), None, 8, "step", 2),
        (dc.DPSGD(ADAM), dc.Rounds(), None, 8, "mix", 4),
        # Half of the workers share the server's device.
        (dc.FedBuff(ADAM, local_steps=1, buffer=1), dc.Federated(), LATENCY, 2, "answer", 1),
    ],
)
def test_model_copies_per_event(algorithm, protocol, cluster, n_workers, event, copies):
    problem = dc.problem.quadratic(n=n_workers, d=SIZE)
    topology = "complete" if n_workers == 2 else "ring"
    run = prepare(
        problem, topology, algorithm, protocol, cluster=cluster, stop=60.0, executor="sequential"
    )
    layout = run.layout
    store = Store(jax.devices()[:1] * 2, is_dry=True)
    start_interpreter(layout, layout.trace, store).advance(0, len(layout.trace))
    assert store.transferred_bytes / (8 * SIZE) == pytest.approx(
        copies * layout.trace.counts[event], rel=0.1
    )
