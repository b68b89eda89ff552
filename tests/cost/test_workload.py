"""A model costs the same whether it is named, configured or given as code."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from decentral import Problem, cost, problem
from decentral.cluster import device
from decentral.errors import RunWarning
from decentral.workload.of_problem import workload_of
from decentral.workload.step.model import step as step_of
from tests.helpers.errors import raises_invalid, warns_with

MACHINE = cost.of_device(
    device("A100-SXM4-80GB"), devices=16, node_size=8, node_bytes_per_s=25e9 / 8
)
LAYOUT = cost.Layout(global_batch=1024, micro_batch=1024)
TOKENS = problem.Tokens(np.arange(999) % 128, 64)
SHAPE = {"vocab_size": 128, "hidden_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


def mfu_and_bytes(model):
    step = step_of(model, LAYOUT, MACHINE)
    return float(step.model_flops / step.total_s / MACHINE.peak_flops), float(
        cost.memory(model, LAYOUT, MACHINE).allocated_bytes
    )


def of_loss(loss, shape, data=None, **options):
    data = np.ones((4, 5, 8), np.float32) if data is None else data
    model = workload_of(
        Problem.from_loss(loss, np.ones(shape, np.float32), data, **{"n": 1} | options)
    )
    assert isinstance(model, cost.Measured)
    return model


def test_zero_2_reduces_after_every_micro_batch():
    model = cost.model_from("7b")

    def step(**options):
        return step_of(model, cost.Layout(dp=16, global_batch=256, **options), MACHINE)

    once = step(sharding="zero_1")
    always = step(sharding="zero_2")
    assert always.sent_bytes["data parallel"] == pytest.approx(
        17 / 2 * once.sent_bytes["data parallel"]
    )
    assert once.total_s < 17 * model.parameters / (25e9 / 8) < always.total_s
    assert step(sharding="zero_2", defer_reduction=True).total_s == once.total_s


def test_lora_needs_gradients_state_and_messages_only_for_its_adapters():
    full = cost.model_from({"name": "llama3_8b", "sequence": 512})
    lora = cost.model_from({"name": "llama3_8b", "sequence": 512, "lora_rank": 16})
    adapters = 32 * 16 * (2 * (4096 + 4096) + 2 * (4096 + 1024) + 3 * (4096 + 14336))
    assert lora.trainable_parameters == lora.parameters - full.parameters == adapters
    assert lora.gradient_flops / full.gradient_flops == pytest.approx(2 / 3, abs=0.01)
    layout = cost.Layout(dp=2, workers=1, global_batch=2)
    parts = cost.memory(lora, layout, MACHINE).parts
    assert (parts["parameters"], parts["optimizer"]) == pytest.approx(
        (2 * lora.parameters, 12 * adapters)
    )
    step = step_of(lora, layout, MACHINE)
    assert step.sent_bytes["data parallel"] == pytest.approx(2 * adapters)
    assert step.parts["peak"] * MACHINE.peak_flops == pytest.approx(lora.gradient_flops)


def test_lora_adapts_neither_routers_nor_experts():
    shape = {
        "layers": 2,
        "hidden": 64,
        "heads": 4,
        "ffn": 32,
        "vocab": 100,
        "sequence": 16,
        "lora_rank": 3,
    }
    model = cost.Transformer(**shape, moe=cost.MoE(experts=4, top_k=2, ffn=32))
    # Four matrices of attention per layer.
    assert model.trainable_parameters == 2 * 4 * 3 * (64 + 64)


@pytest.mark.slow
def test_stages_add_up_to_the_model():
    for model in (
        cost.model_from("mixtral_8x7b"),
        workload_of(problem.transformer(1, batch_size=2)),
    ):
        shares, parameters, output_bytes, layers = zip(*model.stages(3), strict=True)
        assert sum(layers) == model.stages(1)[0].layers
        assert (sum(shares), sum(parameters)) == pytest.approx((1, model.parameters))
        assert output_bytes[0] > output_bytes[-1] == 0
        assert model.projection is not None
        assert model.projection.vectors == model.tokens_per_sample
        with raises_invalid("model", "fewer stages"):
            model.stages(33)


def test_a_scan_counts_every_step_and_a_grouped_product_one_expert_per_row():
    def recurrent(weights, batch):
        def advance(state, inputs):
            return jnp.tanh(jax.vmap(lambda row: weights @ row)(state) + inputs), None

        return jax.lax.scan(advance, jnp.zeros((4, 8)), batch.swapaxes(0, 1))[0].sum()

    def experts(weights, batch):
        return jax.lax.ragged_dot(batch.reshape(20, 8), weights, jnp.array([5, 15])).sum()

    model = of_loss(recurrent, (8, 8))
    assert (model.products, model.gradient_flops) == (((1, 8, 8, 5),), 6 * 5 * 8 * 8)
    assert of_loss(experts, (2, 8, 3)).gradient_flops == 4 * 5 * 8 * 3


def test_an_operation_of_unknown_cost_warns_and_is_not_free():
    with warns_with(RunWarning, "fft"):
        model = of_loss(lambda weights, batch: (jnp.fft.fft(batch).real @ weights).sum(), (8, 3))
    assert model.gradient_flops > 4 * 5 * 8 * 3


@pytest.mark.slow
def test_time_follows_the_mean_length_of_all_workers_and_memory_the_longest():
    lengths = np.arange(1, 65)

    class Sorted:
        def __len__(self):
            return len(lengths)

        def __getitem__(self, index):
            return {"input_ids": np.zeros(lengths[index], np.int32)}

    def loss(weights, batch):
        return (weights[batch["input_ids"]] @ weights).mean()

    model = of_loss(loss, (8, 8), Sorted(), n=2, partition="contiguous", batch_size=1)
    assert model.tokens_per_sample == pytest.approx(lengths.mean())
    assert model.gradient_flops == pytest.approx(6 * 8 * 8 * lengths.mean())
    assert model.activation_bytes == 8 * 8 * lengths.max()


@pytest.mark.slow
@pytest.mark.sample("llama")
@pytest.mark.parametrize("kind", ["gpt2", "llama", "mixtral"])
def test_a_module_costs_what_its_configuration_costs(torch, kind):
    transformers = pytest.importorskip("transformers")
    widths = {} if kind == "gpt2" else {"intermediate_size": 448, "num_key_value_heads": 1}
    config = transformers.AutoConfig.for_model(kind, **SHAPE, **widths)
    module = transformers.AutoModelForCausalLM.from_config(config)
    expected = cost.model_from(config.to_dict() | {"sequence": 64})
    assert workload_of(Problem.from_torch(module, TOKENS, n=1, batch_size=2)) == expected
    anonymous = Problem.from_torch(module, TOKENS, n=1, batch_size=2)
    assert isinstance(anonymous, problem.ModelProblem)
    anonymous.model.config = None
    if kind == "mixtral":
        with warns_with(RunWarning, "mixture of experts"):
            assert workload_of(anonymous).gradient_flops == pytest.approx(
                expected.gradient_flops, rel=0.01
            )
    else:
        assert mfu_and_bytes(workload_of(anonymous)) == pytest.approx(
            mfu_and_bytes(expected), rel=0.2
        )


@pytest.mark.slow
def test_frozen_weights_of_a_module_are_held_but_not_trained(torch):
    transformers = pytest.importorskip("transformers")

    class Adapted(torch.nn.Module):
        def __init__(self, base):
            super().__init__()
            self.base = base
            self.adapter = torch.nn.Sequential(
                torch.nn.Linear(128, 4, False), torch.nn.Linear(4, 128, False)
            )

        def forward(self, inputs):
            return self.base(inputs) + self.adapter(inputs)

    config = transformers.LlamaConfig(**SHAPE | {"num_hidden_layers": 4}, intermediate_size=448)
    module = transformers.LlamaForCausalLM(config).requires_grad_(False)
    module.lm_head.requires_grad_(True)
    head_only = workload_of(Problem.from_torch(module, TOKENS, n=1, batch_size=2))
    assert isinstance(head_only, cost.Measured)
    assert head_only.backward_flops == 2 * 64 * head_only.trainable_parameters
    module.requires_grad_(False)
    for layer in module.model.layers:
        layer.self_attn.q_proj = Adapted(layer.self_attn.q_proj)
    lora = workload_of(Problem.from_torch(module, TOKENS, n=1, batch_size=2))
    assert (lora.trainable_parameters, lora.parameters) == pytest.approx(
        (4 * 1024, module.num_parameters())
    )
    assert lora.gradient_flops < 0.7 * dataclasses.replace(lora, lora_rank=None).gradient_flops


@pytest.mark.slow
@pytest.mark.parametrize("dropout", [0.0, 0.1])
def test_a_hand_written_transformer_costs_about_what_its_shape_costs(torch, dropout):
    blocks = [
        torch.nn.TransformerEncoderLayer(128, 2, 512, dropout, batch_first=True) for _ in range(2)
    ]
    module = torch.nn.Sequential(torch.nn.Embedding(128, 128), *blocks, torch.nn.Linear(128, 128))
    own = Problem.from_torch(
        module, TOKENS, loss=lambda module, batch: module(batch[0]).mean(), n=1, batch_size=4
    )
    shape = cost.Transformer(
        layers=2, hidden=128, heads=2, ffn=512, vocab=128, sequence=64, causal=False
    )
    assert workload_of(own).gradient_flops == pytest.approx(shape.gradient_flops)
    assert mfu_and_bytes(workload_of(own)) == pytest.approx(mfu_and_bytes(shape), rel=0.05)


@pytest.mark.slow
def test_recurrent_layers_are_counted_and_other_costly_operators_warn(torch):
    def workload(module, loss):
        return workload_of(
            Problem.from_torch(module, np.ones((4, 5, 8), np.float32), loss=loss, n=1)
        )

    for layer, gates in ((torch.nn.LSTM, 4), (torch.nn.GRU, 3)):
        model = workload(
            layer(8, 16, batch_first=True), lambda module, batch: module(batch)[0].sum()
        )
        assert model.forward_flops == 2 * 5 * gates * 16 * (8 + 16)
    with warns_with(RunWarning, "aten._trilinear"):
        workload(torch.nn.Bilinear(8, 8, 2), lambda module, batch: module(batch, batch).sum())


@pytest.mark.slow
def test_the_built_in_mixture_of_experts_warns_about_its_routing():
    with pytest.warns(RunWarning, match="mixture of experts"):
        workload_of(problem.moe(1, width=8, experts=3, sequences=64))
