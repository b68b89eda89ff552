"""The sequential executor: agreement with the batched one, sharing of arrays, offloading,
checkpoints and its memory estimate.
"""

import collections
import dataclasses
import functools
import os
import subprocess
import sys
import warnings

import jax
import numpy as np
import pytest

import decentral
from decentral import Cluster, Devices, Links, Record, simulate
from decentral.errors import NotHeld
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end
from decentral.topology import named
from tests.helpers import golden, models
from tests.helpers.errors import raises_invalid

ADAM = {"kind": "adamw", "learning_rate": 0.01}
DILOCO = decentral.DiLoCo(ADAM, local_steps=2)
LATENCY = Cluster(links=Links(latency_s=0.3), speed_sigma=0.3)
# Each kind of protocol, with algorithms that compress, split or extend the model.
CELLS_WITH_MODEL_STATE = (
    "a2cid2 | recorded",
    "acco | overlapped",
    "async_local_sgd | regions",
    "choco | rounds",
    "dadao | recorded",
    "demo | pairs",
    "gossip | edge clocks",
    "gossip | mailbox",
    "gossip | rendezvous",
    "halos | quorum",
    "ringleader | federated",
    "sgd | all-reduce",
    "sgd | server",
    "sgd | server, batch",
    "sgd | spanning tree",
    "sparse_loco | pairs",
    "streaming_diloco | pairs",
)


@functools.cache
def network():
    return models.network(
        golden.N, partition=[np.arange(12 * k, 12 * k + 9 + k) for k in range(golden.N)]
    )


def assert_same(one, other, tolerance=0.0):
    assert one.metrics.keys() == other.metrics.keys()
    for name, values in one.metrics.items():
        np.testing.assert_allclose(
            values, other.metrics[name], rtol=tolerance, atol=tolerance, err_msg=name
        )
    for first, second in zip(jax.tree.leaves(one.final), jax.tree.leaves(other.final), strict=True):
        np.testing.assert_allclose(first, second, rtol=tolerance, atol=tolerance)


@pytest.mark.slow
@pytest.mark.sample("sgd | spanning tree")
@pytest.mark.parametrize("cell", CELLS_WITH_MODEL_STATE)
def test_both_executors_agree_on_a_model_with_state(cell):
    protocol, cluster = golden.WAYS[cell.partition(" | ")[2]]
    arguments = network(), named("grid", n=golden.N), golden.algorithm_of(cell), protocol
    options = {"cluster": cluster, "stop": 8.0, "seeds": 2, "record": Record(count=2, workers=2)}
    with warnings.catch_warnings(action="ignore"):
        assert_same(
            *(simulate(*arguments, **options, executor=name) for name in ("batched", "sequential")),
            1e-8,
        )


@pytest.mark.slow
@pytest.mark.sample("algorithm1-protocol1-reset")
@pytest.mark.parametrize(
    ("algorithm", "protocol", "on_return"),
    [
        (decentral.Gossip(ADAM), decentral.Rendezvous(), "copy"),
        (decentral.DPSGD(ADAM), decentral.Rounds(), "reset"),
        (DILOCO, decentral.Rounds(), None),
        (decentral.ACCO(ADAM), decentral.Overlapped(), None),
    ],
)
def test_overwriting_every_array_changes_no_result_and_leaks_nothing(
    algorithm, protocol, on_return, monkeypatch
):
    # Only large arrays are normally donated. The model is new, so that no routine is
    # taken from the cache.
    monkeypatch.setattr("decentral.executor.sequential.runner.SMALLEST_DONATED_BYTES", 0)
    faults = decentral.Faults(down=((1, 2.0, 5.0), (0, 4.0, 6.0)), on_return=on_return)
    arguments = models.network(4, width=5), named("ring", n=4), algorithm, protocol
    options = {
        "cluster": dataclasses.replace(LATENCY, faults=faults),
        "stop": 14.0,
        "record": Record(count=2),
    }
    run = prepare(*arguments, **options, executor="sequential")
    assert_same(run_to_end(run), simulate(*arguments, **options, executor="batched"), 1e-8)
    store = run.executor.interpreter.store
    held = collections.Counter(buffer for element in store.elements.values() for buffer in element)
    assert all(buffer.holders == count for buffer, count in held.items())
    assert sum(store.resident_bytes) == sum(buffer.nbytes for buffer in held)


@pytest.mark.slow
def test_the_executor_follows_from_the_size_of_the_model():
    def chosen(problem):
        return prepare(problem, named("ring", n=3), decentral.Gossip(ADAM), stop=1e-3).executor.name

    with warnings.catch_warnings(action="ignore"):
        assert (
            chosen(models.network(3)) == chosen(decentral.problem.quadratic(n=3, d=5)) == "batched"
        )
        assert chosen(models.network(3, width=2**18)) == "sequential"


@pytest.mark.slow
def test_data_that_python_reads_cannot_be_batched():
    samples = [{"x": x, "y": y} for x, y in zip(*models.data().values(), strict=True)]

    class Samples:
        __len__, __getitem__ = samples.__len__, samples.__getitem__

    problem = decentral.Problem.from_loss(
        models.loss,
        models.parameters(),
        Samples(),
        state=models.statistics(),
        evaluate=models.evaluate,
        n=3,
    )
    with raises_invalid("executor"):
        simulate(problem, named("ring", n=3), decentral.Gossip(ADAM), stop=1.0, executor="batched")


@pytest.mark.slow
def test_diloco_stores_its_common_state_once():
    n, width = 6, 1000
    run = prepare(
        models.network(n, width),
        named("complete", n=n),
        DILOCO,
        decentral.Rounds(),
        stop=5.0,
        executor="sequential",
    )
    run_to_end(run)
    stored = sum(
        values.nbytes for name, values in run.state_arrays().items() if name.startswith("state_")
    )
    # Each worker has its parameters, two moments, and statistics of half their size. The anchor,
    # its momentum and the statistics with which it is evaluated are common.
    assert stored / (8 * 4 * width) == pytest.approx(3.5 * n + 2.5, abs=0.1)


@pytest.mark.xslow
def test_the_initial_parameters_and_earlier_results_are_never_overwritten():
    # Only large arrays are donated, and such a wide network needs a small learning rate.
    problem, algorithm = (
        models.network(3, 2**16, batch_size=2),
        decentral.Gossip(ADAM | {"learning_rate": 1e-6}),
    )
    arguments = problem, named("ring", n=3), algorithm, decentral.Rendezvous()
    options = {"cluster": LATENCY, "record": Record(count=1), "executor": "sequential"}
    first = simulate(*arguments, stop=3.0, **options)
    before = jax.tree.map(np.copy, first.final)
    longer = simulate(*arguments, stop=6.0, resume_from=first, **options)
    whole = simulate(*arguments, stop=6.0, **options)
    jax.tree.map(np.testing.assert_array_equal, (before, longer.final), (first.final, whole.final))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [
        (DILOCO, decentral.Rounds()),
        (decentral.A2CiD2(ADAM), decentral.Rendezvous()),
        (decentral.ACCO(ADAM), decentral.Overlapped()),
    ],
)
def test_a_checkpoint_resumes_exactly(algorithm, protocol, tmp_path):
    def start():
        graph, record = named("complete", n=golden.N), Record(count=4)
        return prepare(
            network(),
            graph,
            algorithm,
            protocol,
            cluster=LATENCY,
            stop=12.0,
            record=record,
            executor="sequential",
        )

    whole, resumed = start(), start()
    while len(whole.recorded) < 3:
        whole.step()
    np.savez(tmp_path / "checkpoint.npz", **whole.snapshot())
    with np.load(tmp_path / "checkpoint.npz") as arrays:
        resumed.restore(dict(arrays))
    assert_same(run_to_end(resumed), run_to_end(whole))


@pytest.mark.slow
@pytest.mark.sample("algorithm2-protocol2")
@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [
        (DILOCO, decentral.Rounds()),
        (decentral.Gossip(ADAM), decentral.Rendezvous()),
        (decentral.DPSGD(ADAM), decentral.Rounds()),
    ],
)
def test_states_that_do_not_fit_on_the_device_stay_on_the_host(algorithm, protocol):
    n, width = 12, 4096
    arguments, copy_bytes = (
        (models.network(n, width, batch_size=2), named("ring", n=n), algorithm, protocol),
        32 * width,
    )
    options = {
        "cluster": LATENCY,
        "stop": 10.0,
        "record": Record(count=2),
        "executor": "sequential",
    }
    run = prepare(*arguments, **options, devices=Devices(1, memory_gib=20 * copy_bytes / 2**30))
    limited = run_to_end(run)
    # With any memory limit, a gradient is compiled apart from its update, which XLA may round
    # differently. Offloading itself changes no bit.
    roomy = simulate(*arguments, **options, devices=Devices(1, memory_gib=1.0))
    assert "fetched_from_host_bytes" not in roomy.info
    assert_same(limited, roomy)
    assert_same(limited, simulate(*arguments, **options), tolerance=1e-12)
    assert run.executor.interpreter.store.peak_device_bytes <= 20 * copy_bytes
    assert (
        0
        < limited.info["fetched_from_host_bytes"]
        < 8 * copy_bytes * limited.metrics["gradients"][0, -1]
    )
    with raises_invalid("memory"):
        simulate(*arguments, **options, devices=Devices(1, memory_gib=2 * copy_bytes / 2**30))


@pytest.mark.slow
def test_a_run_that_cannot_fit_is_rejected_before_its_states_exist(monkeypatch):
    # Each rejection first collects garbage, which takes seconds late in a test session.
    monkeypatch.setattr("decentral._internal.host_memory.release_unused_memory", lambda: None)
    problem = models.network(12, 2**14, batch_size=2)
    monkeypatch.setattr("decentral._internal.host_memory.available_bytes", lambda: 2**24)
    with raises_invalid("memory"):
        prepare(
            problem,
            named("complete", n=12),
            DILOCO,
            decentral.Rounds(),
            stop=5.0,
            executor="sequential",
        )


@pytest.mark.slow
def test_a_large_state_is_kept_only_on_request(monkeypatch):
    monkeypatch.setattr("decentral.results.result.KEPT_STATE_BYTES", 100)
    arguments, record = (
        (network(), named("complete", n=golden.N), DILOCO, decentral.Rounds()),
        Record(count=1),
    )
    dropped = simulate(*arguments, stop=2.0, record=record, executor="sequential")
    kept = simulate(
        *arguments,
        stop=2.0,
        record=dataclasses.replace(record, final="checkpoint"),
        executor="sequential",
    )
    np.testing.assert_array_equal(dropped.model()["head"], kept.final.algorithm.x["head"][0])
    with pytest.raises(NotHeld):
        _ = dropped.final


SEVERAL_DEVICES = """
import jax, numpy as np, decentral
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end
from tests.helpers import models
adam, problem = {"kind": "adamw", "learning_rate": 0.01}, models.network(5, dtype="float32")
for algorithm, protocol in (
    (decentral.DiLoCo(adam, local_steps=2), decentral.Rounds()), (decentral.A2CiD2(adam), decentral.Rendezvous()),
    (decentral.SGD(adam), decentral.AllReduce()), (decentral.FedBuff(adam, local_steps=2), decentral.Federated()),
):
    arguments = problem, decentral.topology.named("ring", n=5), algorithm, protocol
    options = {"stop": 7.0, "record": decentral.Record(count=2), "executor": "sequential"}
    run = prepare(*arguments, **options, devices=3)
    spread, alone = run_to_end(run), decentral.simulate(*arguments, **options)
    # A collective adds one partial sum per device, which changes the rounding.
    tolerance = 1e-4 if isinstance(protocol, decentral.Rounds | decentral.AllReduce) else 0
    check = lambda ours, expected: np.testing.assert_allclose(ours, expected, tolerance, tolerance)
    jax.tree.map(check, (spread.final, spread.metrics), (alone.final, alone.metrics))
    used = {device for element in run.executor.interpreter.store.elements.values() for buffer in element
            if isinstance(buffer.value, jax.Array) for device in buffer.value.devices()}
    assert len(used) == (1 if isinstance(algorithm, decentral.SGD) else 3), (algorithm, used)
"""  # noqa: E501


@pytest.mark.xslow
def test_workers_are_spread_over_several_devices():
    flags = os.environ.get("XLA_FLAGS", "") + " --xla_force_host_platform_device_count=3"
    subprocess.run(
        [sys.executable, "-W", "error", "-c", SEVERAL_DEVICES],
        env=os.environ | {"XLA_FLAGS": flags},
        check=True,
    )
