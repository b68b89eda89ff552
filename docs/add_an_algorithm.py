"""A template for a new algorithm, here asynchronous gossip with heavy-ball momentum.

Copy it, edit it and run it::

    python docs/add_an_algorithm.py

An algorithm is a frozen dataclass of hyperparameters with a few pure functions of one worker's
state. Methods that you do not define keep their defaults: ``flow`` leaves the state unchanged
between events, ``query_point`` computes gradients at ``eval_params``, and ``resolve`` fills in no
step sizes. See docs/write_an_algorithm.md for a guide.
"""

from typing import NamedTuple

import jax

import decentral
from decentral import problem, topology
from decentral.testing import check_algorithm


class State(NamedTuple):
    x: jax.Array
    velocity: jax.Array


@decentral.pytree  # Makes the class a frozen dataclass whose float fields JAX can trace.
class HeavyBallGossip(decentral.Algorithm):
    learning_rate: float = 0.05
    momentum: float = 0.9

    def init(self, params, key):
        return State(params, jax.tree.map(jax.numpy.zeros_like, params))

    def update(self, state, gradient, key):
        velocity = jax.tree.map(lambda v, g: self.momentum * v + g, state.velocity, gradient)
        return State(jax.tree.map(lambda x, v: x - self.learning_rate * v, state.x, velocity), velocity)

    def message(self, state, local, key):
        return state.x, state  # The message, and the sender's state after sending it.

    def receive(self, state, message, mine, weight):
        x = jax.tree.map(lambda x, theirs, ours: x - 0.5 * weight * (ours - theirs), state.x, message, mine)
        return state._replace(x=x)

    def eval_params(self, state):
        return state.x


def main() -> None:
    # Raises an error if the algorithm fails a conformance check.
    check_algorithm(HeavyBallGossip())
    ring = topology.named("ring", n=16)
    quadratic = problem.quadratic(n=16, d=5, dtype="float32")
    result = decentral.simulate(quadratic, ring, HeavyBallGossip(), stop=200.0, seeds=3)
    mean, half_width = result.interval("suboptimality")
    print(f"suboptimality after 200 s: {mean[-1]:.3g} ± {half_width[-1]:.2g} (3 seeds)")


if __name__ == "__main__":
    main()
