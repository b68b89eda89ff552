"""Tests that training does not depend on how a framework stores and names its weights."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import optax
import optax.contrib
import pytest

import decentral as dc
from decentral.optimizer.base import as_optimizer

pytestmark = pytest.mark.slow

torch = pytest.importorskip("torch")
nn = torch.nn

X = np.random.default_rng(0).normal(size=(32, 4)).astype(np.float32)
DATA = (X, X[:, :3].argmax(1))
MUON = {"kind": "muon", "learning_rate": 0.02}
SKETCH = {
    "kind": "sketch",
    "projector": "optical",
    "refresh": "signs",
    "calibrated": True,
    "fraction": 0.5,
}


def network(width=8, bias=True):
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(4, width, bias),
        nn.Tanh(),
        nn.Linear(width, width, bias),
        nn.Tanh(),
        nn.Linear(width, 3, bias),
    )


def as_jax(state_dict):
    """Return transposed weights under names that sort in another order."""
    return {
        name: (
            np.array(state_dict[f"{index}.weight"].tolist(), "f").T,
            np.array(state_dict[f"{index}.bias"].tolist(), "f"),
        )
        for name, index in (("stem", 0), ("middle", 2), ("head", 4))
    }


def jax_loss(params, batch):
    x, labels = batch
    for weight, bias in (params["stem"], params["middle"]):
        x = jnp.tanh(x @ weight + bias)
    return optax.softmax_cross_entropy_with_integer_labels(
        x @ params["head"][0] + params["head"][1], labels
    ).mean()


def trained(problem, algorithm, gradients):
    graph = dc.topology.named("complete", n=problem.n_workers)
    return dc.simulate(
        problem, graph, algorithm, stop=dc.StopAtGradients(gradients), record=dc.Record(count=1)
    ).model()


ALGORITHMS = {
    "outer muon": lambda: dc.DiLoCo(1.0, local_steps=2, outer_optimizer=MUON),
    "mulo": lambda: dc.SGD({"kind": "learned", "meta_parameters": "mulo_small"}),
    "sketch": lambda: dc.DiLoCo(0.1, local_steps=2, compressor=SKETCH),
    "demo": lambda: dc.DeMo(
        outer_optimizer=0.1, compressor={"kind": "block_top_k", "k": 2, "transform": "dct"}
    ),
}


@pytest.mark.xslow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_pytorch_and_jax_train_to_the_same_parameters(name):
    options = {"n": 2, "batch_size": 16}
    in_torch = dc.Problem.from_torch(network(), DATA, mup_base=network(4), **options)
    in_jax = dc.Problem.from_loss(
        jax_loss,
        lambda _: as_jax(network().state_dict()),
        DATA,
        mup_base=as_jax(network(4).state_dict()),
        **options,
    )
    expected = trained(in_jax, ALGORITHMS[name](), 10)
    actual = as_jax(trained(in_torch, ALGORITHMS[name](), 10))
    assert (
        np.abs(expected["middle"][0] - in_jax.initial(jax.random.key(0))["middle"][0]).max() > 1e-3
    )
    jax.tree.map(
        lambda one, other: np.testing.assert_allclose(one, other, atol=5e-6), actual, expected
    )


@pytest.mark.parametrize(
    "optimizer",
    [
        MUON,
        optax.inject_hyperparams(optax.contrib.muon, static_args="ns_steps")(0.02),
        optax.contrib.muon(
            0.02, muon_weight_dimension_numbers=optax.contrib.MuonDimensionNumbers(1, 0)
        ),
    ],
)
def test_muon_takes_the_steps_of_pytorch(optimizer):
    """PyTorch orthogonalizes in bfloat16, which limits the agreement."""
    module = network(16, bias=False)
    problem = dc.Problem.from_torch(module, DATA, n=1)
    params = problem.initial(jax.random.key(0))
    for parameter in module.parameters():
        parameter.grad = torch.randn_like(parameter)
    gradient = {
        name: jnp.array(parameter.grad.numpy()) for name, parameter in module.named_parameters()
    }
    ours = as_optimizer(optimizer).bound_to(problem).transformation()
    steps = jax.jit(lambda: ours.update(gradient, ours.init(params), params)[0])()
    torch.optim.Muon(module.parameters(), lr=0.02, weight_decay=0.0).step()
    for name, after in module.state_dict().items():
        assert np.linalg.norm(after.numpy() - params[name] - steps[name]) < 0.06 * np.linalg.norm(
            steps[name]
        )


def standard_shapes(problem):
    return {name: layout.standard_shape for name, layout in problem.layouts.items()}.items()


@pytest.mark.parametrize("compute_dtype", [None, "bfloat16"])
def test_layouts_of_pytorch_layers(compute_dtype):
    class Layers(nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding = nn.Embedding(3, 4)
            self.recurrent = nn.GRU(4, 6, batch_first=True)
            self.attention = nn.MultiheadAttention(6, 2, batch_first=True)
            self.down = nn.Conv1d(6, 5, 2)
            self.up = nn.ConvTranspose1d(5, 7, 2)
            self.weight = nn.Parameter(torch.ones(7, 8))
            self.table = nn.Parameter(torch.ones(3, 8))
            self.unused = nn.LSTM(2, 3)

        def forward(self, tokens):
            x = self.recurrent(self.embedding(tokens))[0]
            x = self.up(self.down(self.attention(x, x, x)[0].mT)).mT
            return x @ self.weight @ self.table.T

    tokens = np.arange(8).reshape(2, 4) % 3
    expected = {
        "embedding.weight": (3, 4),
        "recurrent.weight_hh_l0": (6, 18),
        "attention.in_proj_weight": (6, 18),
        "down.weight": (2, 6, 5),
        "up.weight": (2, 5, 7),
        "weight": (7, 8),
        "table": (8, 3),
        "unused.weight_ih_l0": (2, 12),
    }
    problem = dc.Problem.from_torch(Layers(), (tokens, tokens), n=1, compute_dtype=compute_dtype)
    assert expected.items() <= standard_shapes(problem)


def test_layouts_and_roles_of_flax_attention():
    linen = pytest.importorskip("flax.linen")

    class Network(linen.Module):
        width: int

        @linen.compact
        def __call__(self, x):
            x = linen.Conv(self.width, (3,))(x[..., None])
            return linen.Dense(3)(linen.MultiHeadAttention(2, name="attention")(x).mean(1))

    variables = jax.jit(Network(64).init)(jax.random.key(0), X)
    problem = dc.Problem.from_flax(Network(64), DATA, variables=variables, n=1, mup_base=Network(8))
    expected = {
        "attention.key.kernel": (64, 64),
        "attention.key.bias": (64,),
        "attention.out.kernel": (64, 64),
    }
    assert expected.items() <= standard_shapes(problem)
    assert [
        problem.roles[f"{name}.kernel"].kind for name in ("Conv_0", "attention.out", "Dense_0")
    ] == [
        "input",
        "hidden",
        "output",
    ]
    scales = {name: role.scale for name, role in problem.roles.items() if role.scale != 1}
    assert scales == pytest.approx(
        {"attention.query.kernel": 8**-0.5, "attention.query.bias": 8**-0.5}, rel=1e-4
    )


def test_layouts_and_roles_of_equinox_layers():
    eqx = pytest.importorskip("equinox")
    key = jax.random.key(0)

    def build(width):
        return eqx.nn.Sequential(
            [
                eqx.nn.Conv1d(1, width, 4, key=key),
                eqx.nn.Lambda(jnp.ravel),
                eqx.nn.Linear(width, 3, key=key),
            ]
        )

    problem = dc.Problem.from_equinox(build(6), (X[:, None], DATA[1]), n=1, mup_base=build(2))
    assert {
        "layers.0.weight": (4, 1, 6),
        "layers.0.bias": (6,),
        "layers.2.weight": (6, 3),
    }.items() <= standard_shapes(problem)
    assert problem.roles["layers.2.weight"] == dc.problem.Role("output", 6, 3, 2, 3)


def test_layouts_of_a_jax_function_follow_its_products():
    def loss(params, batch):
        x = jax.nn.relu(jax.vmap(lambda sample: params["left"] @ sample)(batch[0]))
        x, _ = jax.lax.scan(
            jax.checkpoint(lambda x, weight: (x @ weight.T, None)), x, params["stack"]
        )
        return (x @ params["right"]).mean()

    params = {"left": np.ones((5, 4)), "stack": np.ones((2, 5, 5)), "right": np.ones((5, 3))}
    layouts = dc.Problem.from_loss(loss, params, DATA, n=1).layouts
    assert {name: layout.inputs + layout.outputs for name, layout in layouts.items()} == {
        "left": (1, 0),
        "stack": (2, 1),
        "right": (0, 1),
    }
