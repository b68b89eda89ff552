"""Equinox models learn with BatchNorm and dropout, are evaluated in inference
mode, and load back.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral import Problem, Record, simulate, topology
from tests.helpers import training_loops as loops
from tests.helpers.errors import raises_invalid

eqx = pytest.importorskip("equinox")
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def default_settings():
    with jax.enable_x64(False):
        yield


def network():
    first, last = jax.random.split(jax.random.key(0))
    layers = [
        eqx.nn.Linear(6, 16, key=first),
        eqx.nn.BatchNorm(16, "samples", momentum=0.8, mode="batch"),
        eqx.nn.Lambda(jnp.tanh),
        eqx.nn.Dropout(0.1),
        eqx.nn.Linear(16, 3, key=last),
    ]
    return eqx.nn.make_with_state(eqx.nn.Sequential)(layers)


def loss(model, state, batch, key):
    apply = jax.vmap(
        lambda x, key: model(x, state, key=key), out_axes=(0, None), axis_name="samples"
    )
    logits, state = apply(batch[0], jax.random.split(key, len(batch[0])))
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1]).mean(), state


def first_gradient(problem):
    params, state = problem.initial(None), problem.model.initial_state()
    return problem.model.gradient(params, state, *problem.batch(0, 0), jax.devices("cpu")[0])


@pytest.mark.xslow
def test_it_learns_with_batch_norm_and_loads_from_a_folder(tmp_path):
    model, state = network()
    problem = Problem.from_equinox(
        model,
        loops.DATA,
        state=state,
        frozen="layers.0.bias",
        n=2,
        batch_size=16,
        validation=loops.DATA,
    )
    algorithm = decentral.Gossip({"kind": "adamw", "learning_rate": 0.05})
    result = simulate(
        problem, topology.named("complete", n=2), algorithm, stop=80.0, record=Record(count=1)
    )
    assert result.metrics["validation_accuracy"][0, -1] > 0.8
    result.save(tmp_path / "run")
    (saved,) = decentral.load(tmp_path / "run")
    trained, trained_state = saved.load_into(network())
    value, _ = loss(eqx.nn.inference_mode(trained), trained_state, loops.DATA, jax.random.key(1))
    assert result.metrics["validation_loss"][0, -1] == pytest.approx(float(value), rel=1e-4)
    np.testing.assert_array_equal(trained.layers[0].bias, model.layers[0].bias)
    with raises_invalid("model", "load_into((model, state))"):
        saved.load_into(model)


@pytest.mark.parametrize("given", [loss, None])
def test_the_gradient_equals_that_of_equinox(given):
    model, state = network()
    problem = Problem.from_equinox(
        eqx.nn.inference_mode(model), loops.DATA, given, state=state, n=2
    )
    _, gradient, new_state = first_gradient(problem)
    (batch,), key = problem.batch(0, 0)
    expected, expected_state = eqx.filter_jit(eqx.filter_grad(loss, has_aux=True))(
        model, state, batch, key
    )
    np.testing.assert_allclose(gradient["layers.0.weight"], expected.layers[0].weight, atol=1e-6)
    for found, wanted in zip(new_state.values(), jax.tree.leaves(expected_state), strict=True):
        np.testing.assert_allclose(found, wanted, rtol=1e-5)
    with raises_invalid("state"):
        Problem.from_equinox(model, loops.DATA, given, n=2)


def test_shared_parameters_are_stored_once():
    pair = [eqx.nn.Linear(6, 6, use_bias=False, key=jax.random.key(seed)) for seed in (0, 1)]
    model = eqx.nn.Shared(pair, lambda pair: pair[1].weight, lambda pair: pair[0].weight)

    def tied_loss(model, batch):
        first, second = model()
        return jnp.mean(jax.vmap(lambda x: second(first(x)))(batch[0]) ** 2)

    problem = Problem.from_equinox(model, loops.DATA, tied_loss, n=2)
    (found,) = first_gradient(problem)[1].values()
    (expected,) = jax.tree.leaves(eqx.filter_grad(tied_loss)(model, problem.batch(0, 0)[0][0]))
    np.testing.assert_allclose(found, expected, atol=1e-6)
