"""Every registered algorithm can train a user's model, or says why it cannot."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral.algorithm import ALGORITHMS, StageAlgorithm
from decentral.simulation.api import prepare
from tests.helpers import golden
from tests.helpers.errors import raises_with

pytestmark = pytest.mark.slow

DUAL_METHODS = ("msda", "continuized")
PROTOCOLS = {"halos": decentral.Federated(regions=2, region_steps=2)}
PARAMS = [np.eye(3), np.eye(3)]
DATA = np.random.default_rng(0).normal(size=(32, 3)), np.zeros((32, 3))


def layer(weights, inputs):
    return jnp.tanh(inputs @ weights)


def loss(params, batch):
    inputs, targets = batch
    return jnp.mean((layer(params[1], layer(params[0], inputs)) - targets) ** 2)


def normalized_layer(weights, state, inputs, key):
    mean = inputs.mean(0)
    state = {"mean": 0.9 * state["mean"] + 0.1 * mean, "batches": state["batches"] + 1}
    return layer(weights, inputs - mean), state


def normalized_loss(params, state, batch, key):
    inputs, targets = batch
    hidden, first = normalized_layer(params[0], state[0], inputs, key)
    outputs, second = normalized_layer(params[1], state[1], hidden, key)
    return jnp.mean((outputs - targets) ** 2), [first, second]


def problem_for(algorithm, has_state):
    is_pipeline = isinstance(algorithm, StageAlgorithm)
    if not has_state:
        stages = [layer, layer] if is_pipeline else None
        return decentral.Problem.from_loss(loss, PARAMS, DATA, n=4, evaluate=loss, stages=stages)
    return decentral.Problem.from_loss(
        normalized_loss,
        PARAMS,
        DATA,
        n=4,
        state=[{"mean": np.zeros(3), "batches": np.int32(0)}] * 2,
        evaluate=lambda params, state, batch: loss(params, batch),
        stages=[normalized_layer] * 2 if is_pipeline else None,
    )


def trace_all_ops(kind, has_state):
    algorithm = golden.ALGORITHMS[kind]
    problem = problem_for(algorithm, has_state)
    graph = "path" if kind == "relay_sgd" else "complete"
    simulation = prepare(
        problem, graph, algorithm, PROTOCOLS.get(kind), stop=40.0, executor="batched"
    )
    jax.eval_shape(simulation.executor.compile)  # Under eval_shape, the loop is only traced.
    return simulation.trace


@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
@pytest.mark.parametrize("has_state", [False, True], ids=["stateless", "batch_norm"])
@pytest.mark.parametrize("kind", ALGORITHMS)
def test_all_ops_accept_a_model_of_the_user(kind, has_state):
    if kind in DUAL_METHODS:
        with raises_with(decentral.InvalidInput, "needs the conjugate"):
            trace_all_ops(kind, has_state)
        return
    trace = trace_all_ops(kind, has_state)
    assert trace.gradients_of_workers.any()
    assert trace.messages_of_events.any()
    assert kind != "halos" or trace.counts["adopt"]
