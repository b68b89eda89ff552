"""GPU-specific behavior, as far as it can be tested without a GPU, and the GPU benchmark script."""

from __future__ import annotations

import os
import subprocess
import sys

import jax
import numpy as np
import pytest

import decentral
from decentral import topology
from decentral.executor.batched.waves import group_step
from decentral.problem import Quadratic
from decentral.simulation.api import prepare
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import ROOT


@pytest.mark.slow
def test_waves_are_kept_in_a_cache_on_a_cpu_alone(monkeypatch):
    n, d = 32, 50_000
    environment = decentral.Poisson(gradients_per_s=0.0).environment(
        topology.named("ring", n=n),
        decentral.Gossip().requirements(decentral.Environment(topology.named("ring", n=n))),
    )
    trace = decentral.Poisson(gradients_per_s=0.0).timeline(
        environment, decentral.StopAtTime(20.0), 0
    )
    problem = Quadratic.of(np.ones(n), np.zeros((n, d)), dtype="float32")

    def waves():
        record = decentral.Record(events=(0, len(trace)), evaluate=False)
        algorithm = decentral.Gossip(optimizer={"kind": "sgd", "learning_rate": 0.1})
        return Simulation(
            replay_setup(trace, problem, algorithm, environment=environment, record=record)
        ).executor.plan

    on_cpu = waves()
    assert max(on_cpu.widths) == 5  # Five pairs of states of 200 kB each fit into 2 MiB.
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    on_gpu = waves()
    assert max(on_gpu.widths) > 5  # Only the ring limits the width.
    assert on_gpu.n_waves < on_cpu.n_waves


@pytest.mark.slow
def test_a_batched_run_must_fit_on_the_device(monkeypatch):
    problem = Quadratic.of(np.ones(4), np.zeros((4, 1024)), dtype="float32")
    gossip = decentral.Gossip({"learning_rate": 0.1})
    trace = prepare(problem, "ring", gossip, stop=2.0).trace
    statistics = {"bytes_limit": 2**20, "bytes_in_use": 2**20 - 2**13}
    monkeypatch.setattr(type(jax.devices()[0]), "memory_stats", lambda self: statistics)
    with raises_invalid("memory", "device", "sequential"):
        decentral.simulate(problem, "ring", gossip, stop=2.0)
    with raises_invalid("memory", "device", "sequential"):
        decentral.replay(trace, problem, gossip)


@pytest.mark.slow
@pytest.mark.sample("quadratic")
@pytest.mark.parametrize("kind", ["quadratic", "least_squares", "logistic"])
def test_convex_gradients_and_their_mean_avoid_tf32(kind):
    problem = getattr(decentral.problem, kind)(n=3, d=2)
    run = prepare(
        problem, "ring", decentral.SGD({"learning_rate": 0.1}), decentral.AllReduce(), stop=2.0
    )
    wave = jax.tree.map(
        lambda column: column[0], run.executor.plan.group_inputs(0, 1, 1, run.dtype)
    )
    lowered = jax.jit(group_step, static_argnums=0).lower(
        run.layout.program, run.executor.banks, wave, run.layout.context
    )
    products = [line for line in lowered.as_text().splitlines() if "dot_general" in line]
    assert products
    assert all("HIGHEST" in product for product in products)


@pytest.mark.xslow
def test_a_run_on_a_gpu_warns_of_slow_or_inexact_arithmetic(monkeypatch, tmp_path):
    spec = {
        "name": "tiny",
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "quadratic", "d": 2},
        "algorithm": [{"kind": "gossip"}],
        "stop": {"kind": "time", "time_s": 4.0},
    }
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    with pytest.warns(UserWarning, match="float64"):
        decentral.run(spec, out=tmp_path / "float64", plot=False)
    runs = decentral.run(spec, problem={"dtype": "float32"}, out=tmp_path / "float32", plot=False)
    with pytest.warns(UserWarning, match="not deterministic"):
        decentral.resume(runs.folder, stop=6.0)
    with (
        jax.default_matmul_precision("highest"),
        pytest.warns(UserWarning, match="jax_matmul_precision"),
    ):
        decentral.resume(runs.folder, stop=8.0)


@pytest.mark.xslow
@pytest.mark.parametrize(("workload", "columns"), [("cnn", 8), ("digits_16", 5)])
def test_the_benchmark_prints_a_row_without_a_gpu(workload, columns):
    pytest.importorskip("torch")
    command = [sys.executable, str(ROOT / "benchmarks" / "gpu.py"), "--only", workload]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    _, *cells = done.stdout.splitlines()[-1].strip("| ").split(" | ")
    assert len(cells) == columns - 1
    assert float(cells[0].split()[0].replace(",", "")) > 0
