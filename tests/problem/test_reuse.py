"""Arrays and problems that outlive a run or a change of JAX's precision."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral.problem import from_loss, from_sample_loss
from tests.helpers.errors import raises_invalid


@pytest.mark.slow
def test_a_float32_loss_with_64_bit_constants_has_an_exact_optimum():
    order = np.array([1, 0])
    center = np.array([0.1, 0.7])

    def loss(params, sample):
        return jnp.sum(jnp.subtract(params[order], center) ** 2) * sample

    with jax.enable_x64(False):
        problem = from_sample_loss(loss, np.zeros(2), np.ones((2, 2)), mu=2.0)
        np.testing.assert_allclose(np.asarray(problem.optimum), [0.7, 0.1], rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["data", "validation"])
def test_arrays_that_were_modified_in_place_are_rejected(name):
    arrays = {"data": np.ones((200, 2)), "validation": np.ones((200, 2))}
    problem = from_loss(
        lambda params, batch: jnp.mean((batch["x"] - params) ** 2),
        np.zeros(2),
        {"x": arrays["data"]},
        n=3,
        validation={"x": arrays["validation"]},
    )
    arrays[name][1, 1] = 2.0
    with raises_invalid(name, "modified"):
        decentral.simulate(problem, "ring", decentral.Gossip({"learning_rate": 0.1}), stop=2.0)


@pytest.mark.slow
def test_accumulated_batches_continue_the_sequence_of_single_ones():
    def batches(accumulate, steps):
        data = np.arange(50.0)[:, None]
        problem = from_loss(
            lambda w, x: (x @ w).mean(), np.zeros(1), data, n=1, batch_size=4, accumulate=accumulate
        )
        return [batch for step in range(steps) for batch in problem.batch(0, step)[0]]

    np.testing.assert_array_equal(batches(accumulate=3, steps=2), batches(accumulate=1, steps=6))
