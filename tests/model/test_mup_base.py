"""Tests of the conversion of a user's model to the maximal update parametrization (µP)."""

from __future__ import annotations

import jax
import numpy as np
import pytest

import decentral as dc
from decentral.experiment.coordinate_check import coordinate_check
from decentral.problem import Role
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch")
nn = torch.nn

TOKENS = np.cumsum(np.random.default_rng(0).integers(1, 3, (64, 9)), axis=1) % 16
DATA = (TOKENS[:, :-1], TOKENS[:, 1:])
MULO = {"kind": "learned", "meta_parameters": "mulo_small"}


class Transformer(nn.Module):
    def __init__(self, width, heads=2, tied=False, vocabulary=16, length=8):
        super().__init__()
        torch.manual_seed(width)
        self.embedding = nn.Embedding(vocabulary, width)
        self.positions = nn.Parameter(torch.zeros(1, length, width))
        self.block = nn.TransformerEncoderLayer(
            width, heads, 2 * width, 0.0, batch_first=True, norm_first=True
        )
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, vocabulary)
        if tied:
            self.head.weight = self.embedding.weight

    def forward(self, tokens):
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1])
        return self.head(self.norm(self.block(self.embedding(tokens) + self.positions, mask)))


def problem_of(module, base=None, **options):
    return dc.Problem.from_torch(module, DATA, n=1, batch_size=16, mup_base=base, **options)


def train(problem, optimizer, steps):
    graph = dc.topology.named("complete", n=1)
    return dc.simulate(
        problem, graph, dc.SGD(optimizer), stop=dc.StopAtGradients(steps), record=dc.Record(count=1)
    )


def scales(problem):
    return {name: role.scale for name, role in problem.roles.items() if role.scale != 1}


def test_only_queries_and_the_output_of_a_standard_transformer_are_rescaled():
    module = Transformer(64)
    problem = problem_of(module, Transformer(16))
    expected = module.state_dict()
    expected["block.self_attn.in_proj_weight"][:64] /= 2
    expected["head.weight"] /= 2
    for name, value in problem.initial(jax.random.key(0)).items():
        np.testing.assert_allclose(value, expected[name], rtol=1e-6)
    at_base = problem_of(Transformer(16), Transformer(16))
    assert [role.kind for role in at_base.roles.values()] == [
        role.kind for role in problem.roles.values()
    ]


def test_a_layer_of_fixed_size_is_scaled_only_for_learned_optimizers():
    def network(width):
        return nn.Sequential(
            nn.Embedding(16, width),
            nn.Linear(width, 64),
            nn.Linear(64, width),
            nn.Linear(width, 16),
        )

    role = problem_of(network(16), network(4)).roles["2.weight"]
    assert [role.update_factor(kind) for kind in ("adam", "sgd", "learned")] == [1, 4, 1 / 64]


def test_a_scale_with_several_axes_is_not_an_output_weight():
    def network(width):
        return nn.Sequential(
            nn.Embedding(16, width),
            nn.Unflatten(2, (-1, 1, 1)),
            nn.LayerNorm([width, 1, 1]),
            nn.Flatten(2),
        )

    assert problem_of(network(32), network(16)).roles["2.weight"].kind == "vector"


def test_more_heads_need_no_correction_and_a_tied_output_scales_its_normalization():
    problem = problem_of(Transformer(64, heads=8, tied=True), Transformer(16, tied=True))
    assert scales(problem) == {"norm.weight": 0.25, "norm.bias": 0.25}


@pytest.mark.parametrize("numerator", [1, 3])
def test_multipliers_that_the_model_applies_itself_are_not_applied_twice(numerator):
    class Scaled(nn.Module):
        def __init__(self, width):
            super().__init__()
            self.embedding = nn.Embedding(16, width)
            self.query = nn.Linear(width, width)
            self.head = nn.Linear(width, 16)

        def forward(self, tokens):
            x = self.embedding(tokens)
            x = nn.functional.scaled_dot_product_attention(
                self.query(x), x, x, scale=1 / x.shape[-1]
            )
            return self.head(x) * numerator / x.shape[-1]

    roles = problem_of(Scaled(32), Scaled(8)).roles
    assert {role.folded_multiplier("adam", ()) for role in roles.values()} == {1}


def test_attention_that_cannot_be_corrected_gives_a_warning():
    class Bare(nn.Embedding):
        def forward(self, tokens):
            x = super().forward(tokens)
            return (x @ x.mT).softmax(-1) @ x

    with pytest.warns(UserWarning, match="head size"):
        problem_of(Bare(16, 64), Bare(16, 16))


def test_gpt2_gets_an_initialization_that_shrinks_with_the_width():
    transformers = pytest.importorskip("transformers")

    def gpt2(width):
        torch.manual_seed(0)
        return transformers.GPT2LMHeadModel(
            transformers.GPT2Config(vocab_size=16, n_positions=8, n_embd=width, n_layer=2, n_head=2)
        )

    problem = problem_of(gpt2(64), gpt2(16))
    name = "transformer.h.0.mlp.c_fc.weight"
    assert problem.roles[name] == Role("hidden", 64, 256, 16, 64)
    assert problem.initial(jax.random.key(0))[name].std() == pytest.approx(0.01, rel=0.05)
    assert scales(problem)["transformer.h.1.attn.c_attn.weight"] == 0.5
    assert scales(problem)["transformer.ln_f.weight"] == 0.25


@pytest.mark.parametrize(
    ("kind", "reference", "factors"), [("adamw", "AdamW", (1, 1 / 4, 1)), ("sgd", "SGD", (4, 1, 4))]
)
def test_training_equals_a_loop_with_an_explicit_multiplier(kind, reference, factors):
    """The loop follows the rules of the mup package for a model that is four times as
    wide as its base.
    """

    def network(width):
        torch.manual_seed(0)
        return nn.Sequential(
            nn.Embedding(16, width),
            nn.Linear(width, width, False),
            nn.Tanh(),
            nn.Linear(width, 16, False),
        )

    module = network(32)
    problem = problem_of(module, network(8))
    ours = train(
        problem,
        {"kind": kind, "learning_rate": 0.05, "weight_decay": 0.1, "parametrization": "mup"},
        3,
    ).model()
    module[3].weight.data *= 2
    optimizer = getattr(torch.optim, reference)(
        {"params": [weight], "lr": 0.05 * factor, "weight_decay": 0.1 / factor}
        for weight, factor in zip(module.parameters(), factors, strict=True)
    )
    for step in range(3):
        tokens, labels = map(torch.tensor, problem.batch(0, step)[0][0])
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(tokens).mT / 4, labels.long()).backward()
        optimizer.step()
    module[3].weight.data /= 4
    for name, value in module.state_dict().items():
        np.testing.assert_allclose(ours[name], value, atol=2e-5)


@pytest.mark.sample("optimizer0-True", "optimizer2-False")
@pytest.mark.parametrize(
    ("optimizer", "is_mup"),
    [
        ({"kind": "adam", "learning_rate": 0.003, "parametrization": "mup"}, True),
        (MULO, True),
        ({"kind": "adam", "learning_rate": 0.003}, False),
    ],
)
def test_a_transformer_passes_the_coordinate_check_only_in_mup(optimizer, is_mup):
    def build(width):
        return problem_of(Transformer(width), Transformer(32) if is_mup else None)

    slopes = coordinate_check(build, (32, 256), optimizer, steps=(3,), seeds=1).slopes()
    assert len(slopes) == 6
    steepest = np.abs([slope for slope, _ in slopes.values()]).max()
    assert steepest < 0.2 if is_mup else steepest > 0.7


def test_roles_can_be_given_and_bad_input_is_rejected():
    module = nn.Embedding(16, 16)
    roles = {"weight": Role("input", 16, 16)}
    assert problem_of(module, roles=roles).roles == roles
    with raises_invalid("roles"):
        problem_of(module, roles={})
    with raises_invalid("roles", "mup_base"):
        problem_of(module, module, roles=roles)
    with raises_invalid("mup_base", "bias"):
        problem_of(module, nn.Linear(2, 2))
    with raises_invalid("optimizer.parametrization", "mup_base"):
        train(problem_of(module), MULO, 1)
