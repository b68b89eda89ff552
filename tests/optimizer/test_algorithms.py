"""Tests of the learned optimizer in decentralized algorithms."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import problem, topology
from decentral.optimizer.base import Optimizer
from tests.helpers.errors import raises_invalid

N = 4
LEARNED = Optimizer(
    "learned", meta_parameters="hand_made", step_multiplier=0.1, parametrization="mup"
)


@pytest.mark.slow
def test_averages_of_a_learned_optimizer_mix_and_its_count_stays():
    gossip = decentral.Gossip(
        Optimizer("learned", meta_parameters="hand_made"), accumulators="average"
    )
    params = {"weight": jnp.ones((2, 3)), "scale": jnp.ones(())}
    ours = gossip.init(params, None)
    theirs = jax.tree.map(lambda leaf: leaf + 1, ours)
    (message, _), (mine, _) = gossip.message(theirs, None, None), gossip.message(ours, None, None)
    # A message has the model, 3 averages of the gradient, 1 of its square, and 3 row and column
    # averages. A scalar has 3 more averages of its square instead of the last.
    assert sum(leaf.size for leaf in jax.tree.leaves(message)) == 7 * (1 + 3 + 1) + 3 * (2 + 3) + 3
    after = gossip.receive(ours, message, mine, 1.0)
    assert after.optimizer.count == 0
    for half in jax.tree.leaves(after.optimizer[1:]):
        np.testing.assert_array_equal(half, 0.5)
    assert after.x["scale"] == 1.5


@pytest.mark.slow
def test_a_model_without_roles_has_no_learned_optimizer_in_mup():
    digits, ring = (
        problem.mlp(n=N, data="digits", hidden=(4,), partition="shared"),
        topology.named("ring", n=N),
    )
    outer = decentral.DiLoCo({"kind": "sgd", "learning_rate": 0.1}, outer_optimizer=LEARNED)
    for algorithm, protocol in ((decentral.Gossip(LEARNED), None), (outer, decentral.Rounds())):
        with raises_invalid("optimizer.parametrization", "'standard'", "mlp_digits", got="mup"):
            decentral.simulate(digits, ring, algorithm, protocol, stop=1.0)
