"""The stages of Flax and Equinox models."""

import jax
import jax.numpy as jnp
import pytest

import decentral as dc
from decentral.problem import Reversible
from tests.helpers.staged_models import (
    DATA,
    X,
    assert_close,
    assert_stages_equal_model,
    backpropagated,
    stages_of,
)

eqx = pytest.importorskip("equinox")
nnx = pytest.importorskip("flax.nnx")
linen = pytest.importorskip("flax.linen")
pytestmark = pytest.mark.slow
OPTIONS = {"n": 3, "batch_size": 8}


def nnx_sequential(rate):
    rngs = nnx.Rngs(0)
    block = nnx.Sequential(
        nnx.Linear(4, 4, rngs=rngs), nnx.BatchNorm(4, rngs=rngs), nnx.Dropout(rate, rngs=rngs)
    )
    stem = (nnx.Linear(6, 8, rngs=rngs), nnx.BatchNorm(8, rngs=rngs), nnx.relu)
    return dc.Problem.from_flax(
        nnx.Sequential(*stem, Reversible(block), nnx.Linear(8, 3, rngs=rngs)), DATA, **OPTIONS
    )


def linen_sequential(rate):
    block = linen.Sequential(
        [linen.Dense(4), linen.BatchNorm(False), linen.Dropout(rate, deterministic=False)]
    )
    net = linen.Sequential(
        [linen.Dense(8), linen.BatchNorm(False), linen.relu, Reversible(block), linen.Dense(3)]
    )
    return dc.Problem.from_flax(net, DATA, variables=net.init(jax.random.key(0), X[:8]), **OPTIONS)


def equinox_sequential(rate):
    def linear(inputs, outputs):
        return eqx.nn.Linear(inputs, outputs, dtype=jnp.float32, key=jax.random.key(inputs))

    def network():
        block = eqx.nn.Sequential([linear(4, 4), norm(4), eqx.nn.Dropout(rate)])
        return eqx.nn.Sequential(
            [linear(6, 8), norm(8), eqx.nn.Lambda(jax.nn.relu), Reversible(block), linear(8, 3)]
        )

    def norm(width):
        return eqx.nn.BatchNorm(width, "samples", mode="batch", dtype=jnp.float32)

    net, state = eqx.nn.make_with_state(network)()
    return dc.Problem.from_equinox(net, DATA, state=state, **OPTIONS)


SEQUENTIALS = [nnx_sequential, linen_sequential, equinox_sequential]


@pytest.mark.xslow
@pytest.mark.parametrize("make", SEQUENTIALS)
def test_a_sequential_needs_no_list(make):
    assert_stages_equal_model(make(0.0), 3)
    problem = make(0.5)
    stages = stages_of(problem)
    assert stages[1].is_reversible
    assert_close(backpropagated(problem, stages), backpropagated(problem, stages, invert=False))


def test_an_nnx_list_with_frozen_parameters_and_a_custom_loss():
    class Net(nnx.Module):
        def __init__(self, rngs):
            self.stem = nnx.Linear(6, 8, rngs=rngs)
            self.blocks = nnx.List([nnx.Linear(8, 8, rngs=rngs)])
            self.norm = nnx.BatchNorm(8, rngs=rngs)
            self.head = nnx.Linear(8, 3, rngs=rngs)

        def __call__(self, x):
            return self.head(self.norm(self.blocks[0](nnx.relu(self.stem(x)))))

    def loss(module, batch):
        return jnp.mean((module(batch[0]).sum(1) - batch[1]) ** 2)

    net = Net(nnx.Rngs(0))
    stages = [lambda x: nnx.relu(net.stem(x)), net.blocks, nnx.Sequential(net.norm, net.head)]
    assert_stages_equal_model(
        dc.Problem.from_flax(net, DATA, loss, frozen="stem.*", stages=stages, **OPTIONS), 3
    )


class Compact(linen.Module):
    @linen.compact
    def __call__(self, x, train=False):
        x = linen.BatchNorm()(linen.Dense(8)(x), use_running_average=not train)
        return linen.Dense(3)(linen.relu(x))


class WithSetup(linen.Module):
    def setup(self):
        self.stem = linen.Dense(8)
        self.blocks = [linen.Dense(8)]
        self.head = linen.Dense(3)

    def __call__(self, x):
        return self.head(self.blocks[0](linen.relu(self.stem(x))))


@pytest.mark.parametrize(
    ("net", "stages"),
    [
        (Compact(), [linen.Dense(8), linen.BatchNorm(), linen.relu, linen.Dense(3)]),
        (WithSetup(), [lambda module, x: linen.relu(module.stem(x)), "blocks", "head"]),
    ],
)
def test_a_linen_list(net, stages):
    variables = net.init(jax.random.key(0), X[:8])
    assert_stages_equal_model(
        dc.Problem.from_flax(net, DATA, variables=variables, stages=stages, **OPTIONS), 3
    )


@pytest.mark.xslow
def test_an_equinox_list():
    net = eqx.nn.MLP(6, 3, 8, 2, key=jax.random.key(0))
    middle = eqx.nn.Sequential([net.layers[1], eqx.nn.Lambda(jax.nn.relu)])
    stages = [net.layers[0], jax.nn.relu, middle, lambda x: net.layers[2](x)]
    assert_stages_equal_model(dc.Problem.from_equinox(net, DATA, stages=stages, **OPTIONS), 3)


@pytest.mark.xslow
def test_petra_trains_with_dropout_and_batch_norm():
    result = dc.simulate(
        nnx_sequential(0.1), "path", dc.PETRA(0.05), stop=600.0, record=dc.Record(count=2)
    )
    assert result.metrics["loss"][0, -1] < 0.6
