"""The stages of PyTorch modules."""

import jax
import numpy as np
import pytest

import decentral as dc
from decentral.optical.feedback import Feedback
from decentral.problem import Reversible, Tokens, pipelined
from tests.helpers.staged_models import (
    DATA,
    X,
    assert_close,
    assert_stages_equal_model,
    backpropagated,
    stages_of,
)

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch")
nn = torch.nn
F = nn.functional
TEXT = np.tile(np.random.default_rng(0).permutation(16), 64)


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def problem_of(net, data=DATA, n=3, **options):
    return dc.Problem.from_torch(net, data, n=n, batch_size=8, **options)


def normalized():
    return nn.Sequential(
        nn.Flatten(),
        *(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(inplace=True)),
        *(nn.Linear(8, 8), nn.Tanh(), nn.BatchNorm1d(8)),
        nn.Linear(8, 3),
    )


def reversible(dropout):
    blocks = [
        nn.Sequential(
            nn.ReLU(inplace=True), nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(dropout)
        )
        for _ in range(2)
    ]
    return nn.Sequential(
        nn.Linear(6, 8), *map(Reversible, blocks), nn.LayerNorm(8), nn.Linear(8, 3)
    )


class Transformer(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.tokens = nn.Embedding(16, 16)
        self.positions = nn.Parameter(torch.zeros(8, 16))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(16, 2, 32, dropout, batch_first=True) for _ in range(2)
        )
        self.norm = nn.LayerNorm(16)
        self.head = nn.Linear(16, 16)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(8))

    def embed(self, tokens):
        return self.tokens(tokens) + self.positions

    def forward(self, tokens, targets=None):
        x = self.embed(tokens)
        for block in self.blocks:
            x = block(x, self.mask)
        logits = self.head(self.norm(x))
        return logits, F.cross_entropy(logits.flatten(0, 1), targets.flatten())


def transformer_problem(dropout=0.0, **options):
    return problem_of(
        Transformer(dropout), Tokens(TEXT, 8), n=4, transposed_activations=False, **options
    )


@pytest.mark.parametrize("compute_dtype", [None, "bfloat16"])
def test_a_sequential_needs_no_list(compute_dtype):
    problem = problem_of(normalized(), compute_dtype=compute_dtype)
    stages = assert_stages_equal_model(problem, 3)
    assert sum(operations.flops for operations in stages.operations) == problem.gradient_flops


def test_the_blocks_are_found_or_named():
    for stages in (None, "blocks", ["blocks.0", "blocks.1"]):
        assert_stages_equal_model(transformer_problem(stages=stages), 4)
    assert_stages_equal_model(transformer_problem(stages=["blocks.1"]), 3)


def test_frozen_parameters_and_a_custom_loss():
    net = normalized()
    net[1:3].requires_grad_(False)

    def loss(module, batch):
        return F.mse_loss(module(2 * batch["signal"]).sum(1), batch["level"])

    assert_stages_equal_model(problem_of(net, {"signal": X, "level": X[:, 0]}, loss=loss), 3)


class Irregular(nn.Module):
    """Three layers, which ``forward`` may use in a way that no pipeline can."""

    def __init__(self, forward):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(6, 6) for _ in range(3))
        self.function = forward

    def forward(self, x):
        return self.function(*self.layers, x)


@pytest.mark.parametrize(
    ("forward", "message"),
    [
        (lambda a, b, c, x: c(b(b(a(x)))), "once and in order"),
        (lambda a, b, c, x: c(a(b(x))), "once and in order"),
        (lambda a, b, c, x: c(a(x)), "once and in order"),
        (lambda a, b, c, x: c(b(a(x)) + x), "first argument"),
        (lambda a, b, c, x: c(b(hidden := a(x))) + hidden, "first argument"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*no gradient")
def test_a_model_that_is_not_a_chain_is_rejected(forward, message):
    with pytest.raises(dc.InvalidInput, match=message):
        stages_of(problem_of(Irregular(forward)))


def test_the_code_between_blocks_joins_the_earlier_stage():
    problem = problem_of(Irregular(lambda a, b, c, x: 2 * c(b(a(x).relu()).tanh())))
    stages = assert_stages_equal_model(problem, 3)
    key = jax.random.key(0)
    (hidden, integers) = stages.forward(
        problem.initial(key), None, (X[:8], DATA[1][:8]), key
    ).output[1]
    assert hidden.min() == 0
    assert integers == []


def test_inversion_and_recomputation_repeat_the_dropout_masks():
    assert_stages_equal_model(problem_of(reversible(0.0)), 4)
    problem = problem_of(reversible(0.5))
    stages = stages_of(problem)
    assert [stage.is_reversible for stage in stages.stages] == [False, True, True, False]
    assert_close(backpropagated(problem, stages), backpropagated(problem, stages, invert=False))

    problem = problem_of(nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.5), nn.Linear(8, 3)))
    stages = stages_of(problem)
    key = jax.random.key(1)
    arguments = (stages.params.split(problem.initial(key))[0], {}, (X[:8], DATA[1][:8]), key)
    y, _ = stages[0].forward(*arguments).output
    assert_close(
        stages[0].backward(*arguments, np.ones_like(y), 1.0).params["0.bias"], 2 * (y != 0).sum(0)
    )


@pytest.mark.parametrize(
    ("listed", "message"),
    [
        (lambda net: [net[:4], net[4:]], "submodules"),
        (lambda net: [net[1], torch.relu], "submodules"),
        (lambda net: [net[7], net[1]], "once and in order"),
        (lambda net: ["stem"], "no submodule"),
        (lambda net: 3, "a list of"),
    ],
)
def test_wrong_stages_are_rejected(listed, message):
    net = normalized()
    with pytest.raises(dc.InvalidInput, match=message):
        stages_of(problem_of(net, stages=listed(net)))


def test_a_weight_penalty_is_rejected_only_when_stages_are_needed():
    def loss(module, batch):
        return F.cross_entropy(module(batch[0]), batch[1]) + 1e-9 * module[1].weight.square().sum()

    problem = problem_of(normalized(), loss=loss)
    with pytest.raises(dc.InvalidInput, match="weight decay"):
        stages_of(problem)


def decoder(family, **options):
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 16, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    if family == "gpt2":
        sizes |= {"n_positions": 8, "resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    else:
        sizes |= {"intermediate_size": 32, "num_key_value_heads": 1}
    config = transformers.AutoConfig.for_model(family, **sizes)
    return transformers.AutoModelForCausalLM.from_config(config, **options)


def padded_text():
    tokens = TEXT[:256].reshape(32, 8)
    mask = np.arange(8) >= np.arange(32)[:, None] % 4
    return {
        "input_ids": tokens,
        "attention_mask": mask.astype(int),
        "labels": np.where(mask, tokens, -100),
    }


@pytest.mark.sample("llama-sdpa", "gpt_neox-eager")
@pytest.mark.parametrize(
    ("family", "attention"),
    [("gpt2", "sdpa"), ("gemma", "eager"), ("llama", "sdpa"), ("gpt_neox", "eager")],
)
def test_hugging_face_decoders(family, attention):
    for data in (Tokens(TEXT, 8), padded_text()):
        model = decoder(family, attn_implementation=attention)
        if family == "llama":
            model.gradient_checkpointing_enable()
        assert_stages_equal_model(problem_of(model, data), 4)


def test_a_hugging_face_classifier_of_images():
    transformers = pytest.importorskip("transformers")
    sizes = {
        "hidden_size": 8,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "intermediate_size": 8,
    }
    config = transformers.ViTConfig(
        **sizes, image_size=2, patch_size=1, num_channels=1, num_labels=3
    )
    data = {"pixel_values": X[:, :4].reshape(-1, 1, 2, 2), "labels": DATA[1]}
    problem = problem_of(transformers.ViTForImageClassification(config), data)
    stages = assert_stages_equal_model(problem, 4)
    assert sum(operations.flops for operations in stages.operations) == problem.gradient_flops


@pytest.mark.xslow
@pytest.mark.parametrize("method", [dc.SGD(0.3, feedback="dfa"), dc.DFA(0.3)])
def test_feedback_does_not_depend_on_the_order_of_the_axes(method):
    class Tagger(nn.Module):
        def __init__(self, axis):
            super().__init__()
            torch.manual_seed(0)
            self.axis = axis
            self.layers = nn.ModuleList([nn.Embedding(16, 4), nn.Linear(4, 4), nn.Linear(4, 16)])

        def forward(self, tokens):
            hidden = self.layers[0](tokens.transpose(0, self.axis))
            return self.layers[2](self.layers[1](hidden).tanh()).transpose(0, self.axis)

    def trained(axis, **options):
        problem = problem_of(Tagger(axis), Tokens(TEXT, 8), **options)
        return dc.simulate(
            problem, "complete", method, stop=10.0, record=dc.Record(count=1)
        ).model()

    assert_close(
        trained(1, transposed_activations=True), trained(0, transposed_activations=False), 1e-6
    )
    with pytest.warns(UserWarning, match="transposed_activations"):
        trained(1)


# -- training --------------------------------------------------------------------------------------

METHODS = {
    "petra": lambda optimizer: (dc.PETRA(optimizer), 150.0),
    "dfa": lambda optimizer: (dc.DFA(optimizer), 150.0),
    "optical": lambda optimizer: (
        dc.Gossip(optimizer, feedback=Feedback(matrix="optical", error="ternary", threshold=0.4)),
        40.0,
    ),
}


def train(problem, method, optimizer=0.05):
    algorithm, stop = METHODS[method](optimizer)
    return dc.simulate(problem, "complete", algorithm, stop=stop, record=dc.Record(count=2))


@pytest.mark.xslow
def test_a_flushed_pipeline_equals_a_pytorch_loop():
    net = reversible(0.0)
    problem = problem_of(net, n=2)
    stop = dc.StopAtGradients(6)  # These are the backward passes of three flushes.
    result = dc.simulate(
        problem, "path", dc.GPipe(0.1, accumulate=2), stop=stop, record=dc.Record(count=1)
    )
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for step in range(6):
        ((x, labels),), _ = pipelined(problem).batch(0, step)
        (F.cross_entropy(net(torch.tensor(x)), torch.tensor(labels).long()) / 2).backward()
        if step % 2:
            optimizer.step()
            optimizer.zero_grad()
    assert_close(result.load_into(reversible(0.0)).state_dict(), net.state_dict(), 1e-6)


@pytest.mark.xslow
def test_a_pipeline_without_flushes_needs_untied_embeddings():
    model = decoder("gpt2")
    with pytest.raises(dc.InvalidInput, match="untie"):
        train(problem_of(model, padded_text(), n=4), "petra")
    model.lm_head.weight = nn.Parameter(model.lm_head.weight.detach().clone())
    first, last = train(problem_of(model, padded_text(), n=4), "petra").metrics["loss"][0, [0, -1]]
    assert last < first


def test_a_mask_of_floats_is_rejected_even_if_the_first_batch_has_no_padding():
    batch = {name: np.asarray(values) for name, values in padded_text().items()}
    batch["attention_mask"] = np.ones(batch["input_ids"].shape, np.float32)
    problem = dc.Problem.from_torch(decoder("llama"), batch, n=2, batch_size=2)
    with pytest.raises(dc.InvalidInput, match="Store masks"):
        pipelined(problem)


def test_the_first_and_the_last_stage_draw_the_same_mixup():
    def mixup(net, batch):
        inputs, labels = batch
        share = float(torch.rand(()))
        scores = net(share * inputs + (1 - share) * inputs.flip(0))
        losses = [
            nn.functional.cross_entropy(scores, targets) for targets in (labels, labels.flip(0))
        ]
        return share * losses[0] + (1 - share) * losses[1]

    net = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))
    data = (torch.randn(16, 6), torch.randint(0, 3, (16,)))
    assert len(pipelined(dc.Problem.from_torch(net, data, mixup, n=2, batch_size=4)).stages) == 2
