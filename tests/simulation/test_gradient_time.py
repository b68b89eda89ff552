"""Gradient durations that follow from the problem: measured on this machine, or
derived from its FLOPs.
"""

from __future__ import annotations

import json
import time
import tomllib

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import Cluster, Gossip, Problem, Record, Rendezvous, StopAtGradients, simulate
from decentral.cluster import DeviceTime, MeasuredTime
from decentral.experiment.sweep_plan import plan_sweep
from tests.helpers.errors import raises_invalid, warns_with

pytestmark = pytest.mark.slow
MEASURED = {"kind": "measured", "speedup": 1e-4}


def linear_model(before=lambda x: x):
    def loss(params, state, batch, key):
        return jnp.mean((before(batch["x"]) @ params) ** 2), state

    return Problem.from_loss(
        loss, jnp.ones((16, 8)), {"x": np.ones((40, 16))}, n=5, batch_size=4, accumulate=3
    )


def gradient_s(problem, cluster, **options):
    """Return the duration of a gradient in the events of a short run, after checking that the
    result reports it.
    """
    result = simulate(
        problem,
        decentral.topology.named("complete", n=5),
        Gossip(optimizer={"kind": "sgd", "learning_rate": 0.01}),
        Rendezvous(),
        cluster=cluster,
        stop=StopAtGradients(1),
        record=Record(count=1, evaluate=False),
        **options,
    )
    seconds = result.metrics["time_s"][0, -1]
    assert result.info["gradient_s"] == pytest.approx(seconds, abs=1e-9)
    return seconds


def test_a_gradient_is_timed_once_with_all_its_micro_batches():
    def slowly(x):
        return jax.pure_callback(lambda x: (time.sleep(0.02), x)[1], x, x, vmap_method="sequential")

    problem = linear_model(slowly)
    measured_s = gradient_s(problem, {"compute": {"kind": "measured"}}, executor="sequential")
    assert 0.06 <= measured_s < 0.6
    faster_s = gradient_s(problem, Cluster(MeasuredTime(speedup=4)), executor="sequential")
    assert faster_s == pytest.approx(measured_s / 4, abs=1e-9)


def test_a_device_takes_the_flops_of_the_problem_on_a_named_network():
    compute = {"kind": "device", "name": "A100-SXM4-80GB", "efficiency": 1e-9}
    found_s = gradient_s(linear_model(), {"file": "wan_five", "compute": compute})
    # Each of 3 micro-batches needs one product of 4 x 16 x 8 in the forward pass, and one in the
    # backward pass. The exchanges overlap with all of it, which slows it down.
    slowdown = 1 + decentral.cost.Constants().interference
    assert found_s == pytest.approx(slowdown * 3 * 2 * (2 * 4 * 16 * 8) / (312e12 * 1e-9))


@pytest.mark.parametrize("compute", [MeasuredTime(), DeviceTime("A100-SXM4-80GB")])
def test_the_time_is_unknown_without_a_problem(compute):
    with raises_invalid(
        f"cluster.compute.{'flops' if isinstance(compute, DeviceTime) else 'measured_s'}"
    ):
        Cluster(compute).gradient_rate(4)


SPEC = {
    "name": "measured",
    "topology": {"kind": "ring", "n": 5},
    "problem": {"kind": "least_squares", "batch_size": 5, "dtype": "float32"},
    "algorithm": {"kind": "gossip"},
    "protocol": {"kind": "rendezvous"},
    "cluster": {"compute": MEASURED},
    "stop": {"kind": "epochs", "epochs": 0.5},
    "record": {"count": 2},
}


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning")
def test_tuning_and_the_tuned_run_share_one_measurement(tmp_path):
    tune = {"seeds": 1, "algorithm": {"optimizer": {"learning_rate": [0.001, 0.01]}}}
    spec = SPEC | {"algorithm": {"kind": "gossip", "optimizer": {"kind": "sgd"}}, "tune": tune}
    (result,) = decentral.run(spec, out=tmp_path / "run", plot=False)
    trials = json.loads((tmp_path / "run" / "tuning.json").read_text())["spec"]
    assert trials["cluster"]["compute"]["measured_s"] / 1e-4 == result.info["gradient_s"]


def test_a_sweep_warns_that_its_runs_are_timed_separately(tmp_path):
    with warns_with(UserWarning, "cluster.compute.measured_s"):
        plan_sweep(SPEC, {"seed": [0, 1]}, out=tmp_path)


@pytest.mark.sample("file")
@pytest.mark.parametrize("kind", ["network", "file"])
def test_a_run_folder_stores_the_measurement(tmp_path, kind):
    (tmp_path / "cluster.toml").write_text('[compute]\nkind = "measured"\nspeedup = 1e-4\n')
    tables = {
        "network": {"file": "wan_five", "compute": MEASURED},
        "file": {"file": str(tmp_path / "cluster.toml")},
    }
    algorithms = [{"kind": "gossip"}, {"kind": "gossip", "name": "again"}]
    spec = SPEC | {"algorithm": algorithms, "cluster": tables[kind]}
    first, second = decentral.run(spec, out=tmp_path / "a", plot=False)
    stored = tomllib.loads((tmp_path / "a" / "spec.toml").read_text())["cluster"]["compute"]
    assert stored["measured_s"] / 1e-4 == first.info["gradient_s"] == second.info["gradient_s"]
    repeated = decentral.run(tmp_path / "a" / "spec.toml", out=tmp_path / "b", plot=False)[0]
    assert repeated.info["trace_hash"] == first.info["trace_hash"]
    if kind == "network":
        longer = decentral.resume(tmp_path / "a", stop=decentral.StopAtEpochs(1), plot=False)[0]
        assert longer.info["gradient_s"] == first.info["gradient_s"]
