"""Data and checks for the stages of models from any framework."""

import jax
import numpy as np

from decentral._internal.random_keys import stage_key

X = np.random.default_rng(0).normal(size=(64, 6)).astype(np.float32)
DATA = (X, X[:, :3].argmax(1))


def assert_close(actual, expected, tolerance=2e-5):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=tolerance), actual, expected)


def first_batch(problem):
    (batch,), key = problem.batch(0, 0)
    return batch, key


def stages_of(problem):
    return problem.model.stages(first_batch(problem)[0]).without_parameter_free()


def backpropagated(problem, stages, *, invert=True):
    """Return the loss, the gradient and the new state of the first batch,
    computed stage by stage.
    """
    batch, key = first_batch(problem)
    params = problem.initial(key)
    state = problem.model.initial_state()
    batch = jax.tree.map(
        lambda leaf, shape: jax.numpy.asarray(leaf, shape.dtype), batch, stages.batch
    )
    activations, auxiliary_loss, _ = stages.forward(params, state, batch, key)
    loss, _, cotangent = stages.error(activations[-1], batch)
    parts = stages.params.split(params)
    states = stages.state.split(state)
    for j in reversed(range(len(stages))):
        own_key = stage_key(key, stages.streams[j])
        x = activations[j]
        if invert and stages[j].is_reversible:
            x = stages[j].inverse(parts[j], states[j], activations[j + 1], own_key)
        parts[j], cotangent, states[j] = stages[j].backward(
            parts[j], states[j], x, own_key, cotangent, 1.0
        )
    return (
        loss + auxiliary_loss,
        stages.params.join(parts, add=True),
        stages.state.join(states, state),
    )


def assert_stages_equal_model(problem, count, tolerance=2e-5):
    stages = stages_of(problem)
    assert len(stages) == count
    batch, key = first_batch(problem)
    model = problem.model
    expected = model.gradient(
        problem.initial(key), model.initial_state(), [batch], key, jax.devices()[0]
    )
    assert_close(backpropagated(problem, stages), tuple(expected), tolerance)
    return stages
