"""Small runs of every protocol family.

As a script, ``FOLDER CASE...`` saves each rank's results in the folder.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import decentral as dc
from decentral import ranks
from decentral.executor.sequential import runner, transfers
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end
from tests.helpers import models
from tests.helpers.chains import reversible_mlp

N = 5
ADAM = {"kind": "adamw", "learning_rate": 0.01}
UNEQUAL = dc.Cluster(links=dc.Links(latency_s=0.2, latency_sigma=0.5), speed_sigma=0.3)


def failing(on_return: str | None = None, loss: float = 0.0) -> dc.Cluster:
    faults = dc.Faults(loss, down=((4, 1.5, 3.0), (0, 3.5, 4.5)), on_return=on_return)
    return dataclasses.replace(UNEQUAL, faults=faults)


@functools.cache
def network():
    return models.network(N)


@functools.cache
def quadratic():
    return dc.problem.quadratic(n=N, d=3, noise=0.1)


@functools.cache
def staged():
    return reversible_mlp(8, stages=4, hidden=2, batch_size=4)


@functools.cache
def pytorch():
    import torch
    from torch import nn

    torch.manual_seed(0)
    module = nn.Sequential(
        nn.Linear(3, 4, bias=False), nn.BatchNorm1d(4), nn.Dropout(0.1), nn.Tanh(), nn.Linear(4, 2)
    )
    data = models.data()
    return dc.Problem.from_torch(
        module.double(), (data["x"], (data["y"] > 0).astype(int)), n=N, batch_size=8
    )


@dc.pytree
class UnusualMessages(dc.Gossip):
    """Sends a second tensor, a random key, a flag and an empty array along with the model."""

    def message(self, state, local, key):
        sent, state = super().message(state, local, key)
        return (sent, 2 * sent.x, key, local.worker > 1, sent.x[:0]), state

    def decode(self, message):
        sent, gradient, key, flag, empty = message
        noise = jnp.where(flag, jax.random.uniform(key), empty.sum())
        return super().decode(sent._replace(x=sent.x - 0.01 * noise * gradient))


@dataclasses.dataclass(frozen=True)
class Case:
    """One run. If it ``has_collectives``, its rounding depends on the number of ranks."""

    problem: Callable[[], Any]
    algorithm: Any
    protocol: Any
    cluster: dc.Cluster | None = UNEQUAL
    topology: str = "ring"
    seeds: int = 1
    stop_s: float = 8.0
    initial: Any = None
    devices: dc.Devices | None = None
    has_collectives: bool = False


DILOCO = dc.DiLoCo(ADAM, local_steps=2)
CASES = {
    "edge_clocks": Case(network, dc.A2CiD2(ADAM), dc.Poisson(), failing("copy", loss=0.1)),
    "poisson": Case(quadratic, UnusualMessages(0.05), dc.Poisson(), None, initial=np.eye(N, 3)),
    "rendezvous": Case(quadratic, dc.Gossip(0.05), dc.Rendezvous(), failing("reset"), seeds=2),
    "mailbox": Case(quadratic, dc.SGP(0.05), dc.Mailbox(), failing(loss=0.1)),
    "mixing": Case(quadratic, dc.DPSGD(0.05), dc.Rounds(), failing()),
    "relay_sgd": Case(quadratic, dc.RelaySGD(0.05), dc.Rounds(), failing(loss=0.1), "path"),
    "clipped_gossip": Case(quadratic, dc.ClippedGossip(0.05), dc.Mailbox(), failing(loss=0.1)),
    "diloco": Case(
        network, DILOCO, dc.Rounds(), failing(), "complete", stop_s=16.0, has_collectives=True
    ),
    "all_reduce": Case(
        network, dc.SGD(ADAM), dc.AllReduce(accumulate=2), stop_s=16.0, has_collectives=True
    ),
    "overlapped": Case(
        quadratic, dc.ACCO(ADAM), dc.Overlapped(), seeds=2, stop_s=16.0, has_collectives=True
    ),
    "spanning_tree": Case(
        quadratic, dc.SGD(0.05), dc.SpanningTree(everyone=True), has_collectives=True
    ),
    "server": Case(quadratic, dc.SGD(0.05), dc.Server()),
    "federated": Case(quadratic, dc.FedBuff(0.05, local_steps=2), dc.Federated(), None),
    "regions": Case(
        quadratic, dc.HALoS(0.05, local_steps=1), dc.Federated(regions=2, region_steps=2), failing()
    ),
    "pipelines": Case(
        staged, dc.PETRA(0.05), dc.Pipeline(gossip_every=2), None, "complete", stop_s=16.0
    ),
    "two_workers": Case(
        functools.partial(dc.problem.quadratic, n=2, d=3),
        dc.Gossip(0.05),
        dc.Poisson(),
        None,
        "complete",
    ),
    "offloading": Case(
        functools.partial(models.network, 18, 2**10, batch_size=2),
        dc.Gossip(ADAM),
        dc.Rendezvous(),
        stop_s=4.0,
        devices=dc.Devices(memory_gib=28 * 2**15 / 2**30),
    ),
    "pytorch_a2cid2": Case(pytorch, dc.A2CiD2(ADAM), dc.Poisson()),
    "pytorch_cuts": Case(
        pytorch, dc.Gossip(ADAM, cuts={"stages": 2, "compressor": "int8"}), dc.Poisson()
    ),
    "pytorch_diloco": Case(pytorch, DILOCO, dc.Rounds(), stop_s=12.0, has_collectives=True),
}


def run_case(case: Case) -> dict[str, np.ndarray]:
    """Return the metrics, the final states and the model of a run, and check what the store
    holds at its end.
    """
    with warnings.catch_warnings(action="ignore"):
        run = prepare(
            case.problem(),
            case.topology,
            case.algorithm,
            case.protocol,
            cluster=case.cluster,
            stop=case.stop_s,
            seeds=case.seeds,
            initial=case.initial,
            devices=case.devices,
            record=dc.Record(count=2),
            executor="sequential",
        )
        result = run_to_end(run)
    assert case.devices is None or run.executor.interpreter.store.capacity_bytes < np.inf
    _check_store(run.executor.interpreter)
    values = {"metrics": dict(result.metrics), "final": result.final, "model": result.model()}
    return {
        jax.tree_util.keystr(path): np.asarray(leaf)
        for path, leaf in jax.tree.leaves_with_path(values)
    }


def _check_store(interpreter) -> None:
    """Check that every state is on its own rank only, and that no buffer has leaked."""
    store = interpreter.store
    assert (store.transferred_bytes > 0) == (ranks.count() > 1)
    held = collections.Counter()
    for place, element in store.elements.items():
        held.update(element)
        home = interpreter.placement.of_place(place)
        assert home is None or all(buffer.owner in (home, None) for buffer in element), place
    for buffer in held:
        assert (buffer.value is not None) == (buffer.owner in (ranks.rank(), None))
    assert sum(store.resident_bytes) == sum(
        buffer.nbytes for buffer in held if buffer.value is not None
    )


def main(folder: str, *names: str) -> None:
    ranks.initialize()
    jax.config.update("jax_enable_x64", True)
    # These tiny arrays are then overwritten and acknowledged as those of a large model are.
    runner.SMALLEST_DONATED_BYTES = 0
    transfers.RECEIPT_INTERVAL_BYTES = 0
    for name in names:
        print(name)
        np.savez(
            Path(folder) / f"{name}_{ranks.rank()}_of_{ranks.count()}.npz", **run_case(CASES[name])
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
