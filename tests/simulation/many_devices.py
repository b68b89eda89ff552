"""A script that tests/simulation/test_sharding.py runs in a separate process with four CPU devices. It prints JSON."""

import gc
import json

import jax
import numpy as np

import decentral
from decentral import Cluster, Faults, InvalidInput, Links, Record, problem
from decentral.cluster.compute import Exponential
from decentral.executor.batched.rows import row_loops
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from decentral.topology import named

SGD = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.9}
CLUSTER = Cluster(compute=Exponential(1.0), links=Links(latency_s=0.3))
FAULTS = Cluster(
    compute=Exponential(1.0),
    links=Links(latency_s=0.3),
    faults=Faults(loss=0.1, crash_every_s=15.0, down_s=3.0),
)
FAMILIES = {
    "a2cid2": (decentral.A2CiD2(), None, None),
    "rendezvous": (decentral.A2CiD2(optimizer=SGD), decentral.Rendezvous(), FAULTS),
    "mailbox": (decentral.ADPSGD(optimizer=SGD), decentral.Mailbox(), CLUSTER),
    "mix": (decentral.DPSGD(optimizer=SGD), decentral.Rounds(), CLUSTER),
    "average": (decentral.LocalSGD(optimizer=SGD), decentral.Rounds(), CLUSTER),
    "continuized": (decentral.Continuized(), None, None),  # messages hold a gradient
}


def difference(got, expected, scale):
    """Relative to the largest number, or to ``scale``."""
    got, expected = np.asarray(got, float), np.asarray(expected, float)
    return float(np.abs(got - expected).max() / max(np.abs(expected).max(), scale))


def worst(name, dtype):
    """The worst difference of metrics and final states between four devices and one."""
    algorithm, protocol, cluster = FAMILIES[name]
    task = problem.quadratic(n=16, d=5, noise=0.3, initial="per_worker", dtype=dtype)
    options = {"cluster": cluster, "stop": 12.0, "seeds": 2, "record": Record(count=3)}
    one, many = (
        decentral.simulate(task, named("ring", n=16), algorithm, protocol, devices=devices, **options)
        for devices in (None, 4)
    )
    assert many.info["devices"]["count"] == 4
    # a suboptimality is the difference of two losses: as exact as these
    loss = float(np.abs(one.metrics["loss"]).max())
    scales = {"suboptimality": loss}
    metrics = [
        difference(many.metrics[key], one.metrics[key], scales.get(key, 1e-300)) for key in one.metrics
    ]
    leaves = zip(jax.tree.leaves(many.final), jax.tree.leaves(one.final), strict=True)
    return max(*metrics, *(difference(a, b, 1e-3) for a, b in leaves))


def resumed():
    """Whether a run taken up from a snapshot ends as a whole one, bit for bit."""
    make = lambda: prepare(  # noqa: E731
        problem.quadratic(n=16, d=5, noise=0.3), named("ring", n=16), decentral.A2CiD2(optimizer=SGD), decentral.Rendezvous(),
        cluster=FAULTS, stop=12.0, record=Record(count=4), devices=4,
    )  # fmt: skip
    whole, first, second = make(), make(), make()
    result = run_to_end(whole)
    first.step()
    first.step()
    second.restore({key: value.copy() for key, value in first.snapshot().items()})
    again = run_to_end(second)
    pairs = [(result.metrics[key], again.metrics[key]) for key in result.metrics]
    pairs += zip(jax.tree.leaves(result.final), jax.tree.leaves(again.final), strict=True)
    return all(np.array_equal(one, other) for one, other in pairs)


def rejection(algorithm, protocol=None, **options):
    """What the message says where there is nothing to share out."""
    quadratic = problem.quadratic(n=8, d=3)
    run = prepare(quadratic, named("ring", n=8), algorithm, protocol, stop=5.0)
    try:
        Simulation(replay_setup(run.trace, quadratic, algorithm, environment=run.environments, **options))
    except InvalidInput as error:
        return str(error)


def memory(devices, n=4096):
    """Bytes on the fullest device: what lives there during a run, and what the compiled loop and a record add to it."""
    task = problem.logistic(n=n, d=50, samples_per_worker=20, dtype="float32")
    run = prepare(
        task, named("ring", n=n), decentral.A2CiD2(), stop=2.0, record=Record(count=1), devices=devices
    )
    if devices > 1:
        del task  # its data are in the host's memory, and in blocks on the devices
    gc.collect()
    run.warm_up()
    live = dict.fromkeys(jax.devices(), 0)
    for array in jax.live_arrays():
        for shard in array.addressable_shards:
            live[shard.device] += shard.data.nbytes
    rows = run.executor.plan.rows(0, 0, run.executor.capacity, run.dtype)
    loop = row_loops(run.program).run_rows.lower(run.executor.banks, rows, 0, 0, run.context)
    elapsed = np.zeros(n, run.dtype)
    record = jax.jit(run.executor.recorder).lower(run.executor.banks, elapsed, run.context, run.targets)
    added = [lowered.compile().memory_analysis() for lowered in (loop, record)]
    return [max(live.values())] + [
        max(live.values()) + a.temp_size_in_bytes + a.output_size_in_bytes - a.alias_size_in_bytes
        for a in added
    ]


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    gossip = decentral.Gossip(optimizer=SGD)
    found = {
        "memory": [memory(devices) for devices in (4, 1)],
        "float64": {name: worst(name, "float64") for name in FAMILIES},
        "float32": {name: worst(name, "float32") for name in ("rendezvous", "mix")},
        "resumed": resumed(),
        "global model": rejection(decentral.SGD(optimizer=SGD), decentral.AllReduce(), devices=4),
        "uneven": rejection(gossip, devices=3),
    }
    print(json.dumps(found))
