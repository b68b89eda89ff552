"""A GPU has the CPU's events, and its results up to rounding."""

import dataclasses

import jax
import numpy as np
import pytest

import decentral
from tests.gpu.comparison import (
    BFLOAT16,
    FLOAT32,
    MARKS,
    TF32,
    WITH_RELU,
    assert_agree,
    assert_devices_agree,
    gpu,
    on,
    relative_difference,
)
from tests.gpu.workloads import (
    METHODS,
    NETWORKS,
    images,
    jax_network,
    settings,
    simulate,
    torch_network,
)

pytestmark = MARKS

EXECUTORS = ("batched", "sequential")


@pytest.mark.sample("a2cid2-batched")
@pytest.mark.parametrize("executor", EXECUTORS)
@pytest.mark.parametrize("method", METHODS)
def test_a_jax_model(method, executor, report):
    network = NETWORKS["revnet" if method == "petra" else "jax"]
    limit = WITH_RELU if method == "petra" else TF32
    assert_devices_agree(lambda: simulate(network(), method, executor=executor), limit, report)


@pytest.mark.sample("acco-torch_dropout")
@pytest.mark.parametrize(
    ("method", "network"),
    [(method, "torch") for method in METHODS]
    + [(method, "torch_dropout") for method in ("a2cid2", "acco", "petra")],
)
def test_a_pytorch_model(method, network, report):
    assert_devices_agree(lambda: simulate(NETWORKS[network](), method), TF32, report)


@pytest.mark.xslow
@pytest.mark.parametrize("method", ["a2cid2", "all_reduce", "fedavg"])
def test_a_pytorch_model_in_waves(method, report):
    assert_devices_agree(
        lambda: simulate(torch_network(), method, executor="batched"), TF32, report
    )
    # Each device has its own masks, which both executors must draw.
    problem = on(gpu(), lambda: torch_network("device"))
    actual, expected = (
        on(gpu(), lambda executor=executor: simulate(problem, method, executor=executor))
        for executor in EXECUTORS
    )
    assert_agree(actual, expected, TF32, report)
    with jax.default_device(gpu()):
        assert problem.wave_oracle.can_map(is_sum=method == "all_reduce")


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("network", "executor"),
    [("jax", "batched"), ("resnet", "batched"), ("resnet", "sequential"), ("torch", "sequential")],
)
def test_without_tf32_only_the_last_bits_differ(network, executor, monkeypatch, report):
    if network == "torch":
        monkeypatch.setattr(pytest.importorskip("torch").backends.cudnn, "allow_tf32", False)
    # Even the last bit can switch a ReLU, but rarely does.
    limit = TF32 if network == "resnet" else FLOAT32
    with jax.default_matmul_precision("float32"):
        assert_devices_agree(
            lambda: simulate(NETWORKS[network](), "a2cid2", executor=executor), limit, report
        )


@pytest.mark.xslow
@pytest.mark.parametrize("network", [jax_network, torch_network], ids=["jax", "torch"])
def test_a_network_in_bfloat16(network, report):
    assert_devices_agree(
        lambda: simulate(network(compute_dtype="bfloat16"), "diloco"), BFLOAT16, report
    )


@pytest.mark.xslow
@pytest.mark.parametrize("executor", EXECUTORS)
@pytest.mark.parametrize("method", ["diloco", "all_reduce"])
def test_the_transformer_in_bfloat16(method, executor, report):
    def compute():
        # A GPU fuses the attention of such heads and sequences.
        problem = decentral.problem.language_model(
            4,
            sequence_length=128,
            width=32,
            heads=2,
            layers=1,
            batch_size=2,
            eval_samples=8,
            compute_dtype="bfloat16",
        )
        # The simulated times follow from the FLOPs, which the fused kernel must not hide.
        cluster = {"hardware": {"device": "H200"}}
        stop = decentral.StopAtGradients(48)
        return simulate(problem, method, executor=executor, cluster=cluster, stop=stop)

    losses = assert_devices_agree(compute, BFLOAT16, report).metrics["validation_loss"][0]
    assert losses[-1] < losses[0]


@pytest.mark.xslow
def test_pytorchs_own_dropout_is_repeatable_and_learns(report):
    first, second, without = (
        on(gpu(), lambda dropout=dropout: simulate(torch_network(dropout), "a2cid2", stop=30.0))
        for dropout in ("device", "device", None)
    )
    assert_agree(second, first, 10 * FLOAT32, report)
    effect = relative_difference(first.model(), without.model())
    report(f"dropout changes the model by {effect:.1e}")
    assert effect > 30 * FLOAT32
    losses = first.metrics["validation_loss"][0]
    assert losses[-1] < 0.5 * losses[0]


@pytest.mark.xslow
@pytest.mark.parametrize(("network", "method"), [("jax", "diloco"), ("torch", "a2cid2")])
def test_states_in_host_memory(network, method, report):
    def compute():
        problem = NETWORKS[network](n=16)
        # The device holds fewer copies of the model than the states of 16 workers have.
        devices = decentral.Devices(1, memory_gib=32 * 4 * problem.n_parameters / 2**30)
        return simulate(problem, method, devices=devices, stop=7.0)

    assert assert_devices_agree(compute, TF32, report).info["fetched_from_host_bytes"] > 0


@pytest.mark.xslow
def test_a_convex_problem_has_full_precision(report):
    def compute():
        problem = decentral.problem.logistic(n=4, d=16, dtype="float32")
        return simulate(problem, "a2cid2", seeds=2)

    result = assert_devices_agree(compute, FLOAT32, report)
    assert np.all(result.metrics["loss"][:, -1] < result.metrics["loss"][:, 0])


@pytest.mark.xslow
@pytest.mark.parametrize("kind", ["diloco", "a2cid2"])
def test_an_optimizer_that_runs_its_own_step(kind, report):
    torch = pytest.importorskip("torch")

    def compute():
        torch.manual_seed(0)
        layers = (
            torch.nn.Flatten(),
            torch.nn.Linear(48, 16),
            torch.nn.Tanh(),
            torch.nn.Linear(16, 3),
        )
        module = torch.nn.Sequential(*layers)
        optimizer = torch.optim.RMSprop(module.parameters(), eps=0.1)
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=100)
        scheduled = decentral.Optimizer(optimizer, schedule={"kind": scheduler, "every": 1})
        data, options = images()
        problem = decentral.Problem.from_torch(module, data, **options)
        algorithm = dataclasses.replace(METHODS[kind], optimizer=scheduled)
        return decentral.simulate(problem, "ring", algorithm, **settings(stop=40.0))

    result = assert_devices_agree(compute, FLOAT32, report)
    assert result.info["optimizer_steps"] == {"optimizer": "own"}
