"""GPU-specific behavior, as far as it can be tested without a GPU, and the GPU benchmark script."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from types import SimpleNamespace
from unittest import mock

import jax
import numpy as np
import pytest

import decentral
from decentral import topology
from decentral._internal import gpu_code
from decentral._internal.arrays import DATA_SHARE
from decentral._internal.gpu_code import WITH_CONVOLUTION_GRAPHS, WITHOUT_CUDA_GRAPHS
from decentral.executor.batched.waves import group_step
from decentral.executor.choice import GPU_BYTES_PER_PARAMETER
from decentral.executor.memory import activation_bytes
from decentral.model.zoo import layers, resnet
from decentral.problem import Quadratic
from decentral.simulation.api import prepare
from decentral.simulation.inputs import setup_of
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


def small_resnet(n, **options):
    rng = np.random.default_rng(0)
    data = rng.normal(size=(96 * n, 8, 8, 3)).astype(np.float32), rng.integers(3, size=96 * n)
    network = {"kind": "resnet18", "widths": [4, 8], "blocks_per_group": 1}
    return decentral.problem.image_classifier(n, network=network, data=data, **options)


@pytest.mark.slow
def test_a_gpu_computes_a_small_resnet_on_many_workers_in_waves(monkeypatch):
    many, few = (small_resnet(n, batch_size=64) for n in (16, 8))

    def executor(problem, algorithm, **options):
        return setup_of(problem, "ring", algorithm, stop=5000.0, **options).executor

    assert executor(many, decentral.DPSGD(0.1)) == "sequential"
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    assert executor(many, decentral.DPSGD(0.1)) == "batched"
    assert executor(many, decentral.Gossip(0.1)) == "batched"
    assert executor(few, decentral.Gossip(0.1)) == "sequential"
    # Nothing would limit the memory of these.
    assert executor(many, decentral.SGD(0.1)) == "sequential"
    statistics = {"bytes_limit": 4 * many.copied_bytes + 2**20}
    monkeypatch.setattr(type(jax.devices()[0]), "memory_stats", lambda self: statistics)
    assert not many.untraceable_reason
    assert executor(many, decentral.Gossip(0.1)) == "sequential"
    # The states of one seed fit, but not those of two.
    statistics["bytes_limit"] = 1.5 * GPU_BYTES_PER_PARAMETER * many.n_parameters * 16 / DATA_SHARE
    assert executor(many, decentral.Gossip(0.1)) == "batched"
    assert executor(many, decentral.Gossip(0.1), seeds=2) == "sequential"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*computes in float64")
def test_waves_on_a_gpu_fit_their_activations_and_compute_the_same_resnet(monkeypatch):
    def run():
        return decentral.simulate(
            small_resnet(8, batch_size=64, dtype="float64"),
            "ring",
            decentral.DPSGD(0.1),
            stop=2.0,
            record=decentral.Record(count=1, evaluate=False),
            executor="batched",
        )

    on_cpu = run()
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    gradient_bytes = activation_bytes(small_resnet(8, batch_size=64))
    statistics = {"bytes_limit": 4 * gradient_bytes / DATA_SHARE}
    monkeypatch.setattr(type(jax.devices()[0]), "memory_stats", lambda self: statistics)
    with mock.patch.object(resnet, "convolution", wraps=resnet.convolution) as as_product:
        on_gpu = run()
    assert as_product.called
    assert max(on_gpu.info["waves"]["widths"]) == 4
    jax.tree.map(partial(np.testing.assert_allclose, atol=1e-12), on_gpu.model(), on_cpu.model())


@pytest.mark.parametrize("options", [WITH_CONVOLUTION_GRAPHS, WITHOUT_CUDA_GRAPHS])
def test_xla_knows_the_options_for_a_gpu(options):
    assert jax.jit(lambda x: x + 1).lower(1.0).compile(options)(1.0) == 2


def test_a_cpu_counts_flops_in_the_trace_that_it_has():
    function = mock.Mock(wraps=lambda x: x)
    jitted = jax.jit(lambda x: function(x))
    jitted.trace(1.0)
    with gpu_code.without_fused_kernels():
        jitted.trace(1.0)
    assert function.call_count == 1


@pytest.mark.slow
def test_fused_attention_stays_out_of_the_flops_and_off_the_cpu(monkeypatch):
    def transformer():
        return decentral.problem.language_model(
            2, sequence_length=128, width=8, heads=1, layers=1, compute_dtype="bfloat16"
        )

    flops = transformer().gradient_flops
    client = SimpleNamespace(platform_version="cuda 13000")
    device = SimpleNamespace(client=client, compute_capability="9.0")
    monkeypatch.setattr(gpu_code, "default_device", lambda: device)
    monkeypatch.setattr(gpu_code, "default_platform", lambda: "gpu")
    assert gpu_code.may_use_fused_kernels()
    # Without cuDNN, tracing the fused kernel is an error.
    problem = transformer()
    assert problem.gradient_flops == flops
    assert problem.working_bytes(jax.devices("cpu")[0]) > 0


@pytest.mark.slow
def test_fused_attention_gets_the_mask_and_the_scale_of_the_plain_one(monkeypatch):
    attention = jax.nn.dot_product_attention
    monkeypatch.setattr(layers, "may_use_fused_kernels", lambda: True)
    monkeypatch.setattr(
        jax.nn, "dot_product_attention", lambda *a, implementation, **k: attention(*a, **k)
    )

    @jax.jit
    def both(mixed):
        plain = layers.attended(layers.attention_scores(mixed, 2, -1.0), mixed, 2)
        return layers.fused_attention(mixed, 2, -1.0), plain

    mixed = np.random.default_rng(0).normal(size=(1, 128, 48)).astype(jax.numpy.bfloat16)
    np.testing.assert_allclose(*np.array(both(mixed), np.float32), atol=0.03)
