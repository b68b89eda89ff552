"""Flax NNX and Linen models train as in hand-written loops, are evaluated in evaluation
mode, and load back.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral import Problem, simulate, topology
from decentral.problem import Tokens
from tests.helpers import training_loops as loops
from tests.helpers.errors import raises_invalid

nnx, linen = pytest.importorskip("flax.nnx"), pytest.importorskip("flax.linen")
pytestmark = pytest.mark.slow
CPU = jax.devices("cpu")[0]


@pytest.fixture(autouse=True)
def default_settings():
    with jax.enable_x64(False):
        yield


def cross_entropy(logits, labels):
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def first_gradient(problem, step=0):
    params, state = problem.initial(None), problem.model.initial_state()
    return problem.model.gradient(params, state, *problem.batch(0, step), CPU)


class Net(nnx.Module):
    def __init__(self, width=8):
        rngs = nnx.Rngs(0)
        self.first, self.last = nnx.Linear(6, width, rngs=rngs), nnx.Linear(width, 3, rngs=rngs)
        self.norm, self.dropout = (
            nnx.BatchNorm(width, momentum=0.8, rngs=rngs),
            nnx.Dropout(0.3, rngs=rngs),
        )

    def __call__(self, x):
        return self.last(self.dropout(jnp.tanh(self.norm(self.first(x)))))


def by_name(state):
    return {".".join(path): variable for path, variable in nnx.to_flat_state(state)}


@nnx.jit
def nnx_gradient(module, x, y, key):
    nnx.reseed(module, default=jax.random.fold_in(key, 0))
    return nnx.grad(lambda module: cross_entropy(module(x), y))(module)


class Replica:
    def __init__(self):
        self.module = Net()
        self.optimizer = nnx.Optimizer(
            self.module, optax.sgd(loops.LEARNING_RATE, loops.MOMENTUM), wrt=nnx.Param
        )

    def arrays(self):
        states = nnx.state(self.module, nnx.Param, nnx.BatchStat)
        return [
            {name: np.array(variable[...]) for name, variable in by_name(state).items()}
            for state in states
        ]

    def assign(self, arrays):
        for name, value in arrays.items():
            layer, attribute = name.split(".")
            getattr(getattr(self.module, layer), attribute)[...] = jnp.asarray(value)

    def gradient(self, batch, key):
        return {
            name: value[...]
            for name, value in by_name(nnx_gradient(self.module, *batch, key)).items()
        }

    def step(self, gradient):
        flat = {
            tuple(name.split(".")): nnx.Param(jnp.asarray(value))
            for name, value in gradient.items()
        }
        self.optimizer.update(self.module, nnx.from_flat_state(flat))


@pytest.mark.xslow
@pytest.mark.parametrize(("method", "n"), [("all_reduce", 3), ("gossip", 3)])
def test_a_run_equals_a_hand_written_loop(method, n):
    module = Net()
    module.eval()
    problem = Problem.from_flax(module, loops.DATA, n=n, batch_size=8, validation=loops.DATA)
    result = loops.assert_equals_hand_written_loop(method, problem, [Replica() for _ in range(n)])
    np.testing.assert_array_equal(module.first.kernel[...], Net().first.kernel[...])
    assert result.load_into(module) is module
    loss = cross_entropy(module(loops.X), loops.DATA[1])
    assert result.metrics["validation_loss"][0, -1] == pytest.approx(float(loss), rel=1e-5)
    with raises_invalid("model", "first.bias"):
        result.load_into(Net(9))


def test_nnx_layers_get_different_masks_and_keep_a_deliberate_mode():
    class Twice(Net):
        def __init__(self):
            super().__init__()
            self.other = nnx.Dropout(0.3, rngs=nnx.Rngs(0))

    def loss(module, batch):
        hidden = module.norm(module.first(batch[0]))
        return jnp.abs(module.dropout(hidden) - module.other(hidden)).mean()

    module = Twice()
    module.norm.eval()
    value, _, state = first_gradient(Problem.from_flax(module, loops.DATA, loss, n=2))
    assert value > 0.1
    assert set(state) == {"norm.mean", "norm.var"}
    assert not state["norm.mean"].any()


def test_nnx_tied_and_frozen_parameters():
    class Tied(nnx.Module):
        def __init__(self):
            self.embed, self.mix = (
                nnx.Embed(8, 8, rngs=nnx.Rngs(0)),
                nnx.Linear(8, 8, rngs=nnx.Rngs(1)),
            )
            self.head, self.scale = self.embed.embedding, jnp.full(8, 2.0)

        def __call__(self, tokens):
            return self.scale * self.mix(self.embed(tokens)) @ self.head[...].T

    module = Tied()
    problem = Problem.from_flax(module, Tokens(np.arange(401) % 7, 4), n=2, frozen="mix.*")
    _, gradient, state = first_gradient(problem)
    ((inputs, targets),) = problem.batch(0, 0)[0]
    expected = nnx.grad(lambda module: cross_entropy(module(inputs), targets))(module)
    assert (problem.n_parameters, state) == (64, None)
    np.testing.assert_allclose(
        gradient["embed.embedding"], expected["embed"]["embedding"][...], atol=1e-6
    )
    with raises_invalid("frozen", "mix.kernel", got="mixer.*"):
        Problem.from_flax(module, loops.DATA, n=2, frozen="mixer.*")


class LinenNet(linen.Module):
    @linen.compact
    def __call__(self, x, train):
        x = linen.BatchNorm(use_running_average=not train, momentum=0.8)(linen.Dense(16)(x))
        return linen.Dense(3)(linen.Dropout(0.1, deterministic=not train)(jnp.tanh(x)))


def test_a_linen_loss_equals_apply_and_must_allow_evaluation():
    module = LinenNet()
    variables = module.init(jax.random.key(0), loops.X, train=False)

    def loss(module, batch, train):
        return cross_entropy(module(batch[0], train), batch[1])

    problem = Problem.from_flax(module, loops.DATA, loss, variables=variables, n=2)
    value, _, state = first_gradient(problem)
    ((x, y),), key = problem.batch(0, 0)
    logits, updated = module.apply(variables, x, True, rngs={"dropout": key}, mutable="batch_stats")
    assert value == pytest.approx(float(cross_entropy(logits, y)), rel=1e-5)
    expected = updated["batch_stats"]["BatchNorm_0"]["var"]
    np.testing.assert_allclose(state["batch_stats.BatchNorm_0.var"], expected, rtol=1e-5)
    with raises_invalid("evaluate", "train"):
        Problem.from_flax(
            module, loops.DATA, lambda net, batch: loss(net, batch, True), variables=variables, n=2
        )
    with raises_invalid("variables"):
        Problem.from_flax(module, loops.DATA, n=2)


def test_the_default_loss_ignores_padding_and_does_not_hide_bad_labels():
    module, x = nnx.Linear(6, 3, rngs=nnx.Rngs(0)), loops.X[:2]
    problem = Problem.from_flax(module, loops.DATA, n=2)

    def loss(*labels):
        return problem.model.evaluate(problem.initial(None), None, (x, np.array(labels)), CPU)[
            "loss"
        ].value

    assert loss(1, -100) == pytest.approx(float(cross_entropy(module(x[:1]), np.array([1]))))
    assert np.isnan([loss(1, 3), loss(1, -1)]).all()
    with raises_invalid("loss"):
        Problem.from_flax(module, (loops.X, loops.X[:, 0]), n=2)


def test_labels_that_start_at_one_are_not_blamed_on_the_step_size():
    data = np.ones((12, 6), np.float32), np.arange(12) % 3 + 1
    problem = decentral.problem.from_flax(
        nnx.Linear(6, 3, rngs=nnx.Rngs(0)), data, n=2, batch_size=2
    )
    with pytest.raises(decentral.Diverged, match=r"before the first update.*labels"):
        simulate(
            problem,
            topology.named("ring", n=2),
            decentral.Gossip({"learning_rate": 1e-9}),
            stop=2.0,
        )
