"""User-defined algorithms that are tested both in simulations and in live runs."""

import jax
import jax.numpy as jnp
import numpy as np

import decentral
from decentral import problem, topology
from decentral.protocol import Requirements

N = 4
RING = topology.named("ring", n=N)
QUADRATIC = problem.quadratic(n=N, d=3)


@decentral.pytree
class Probe(decentral.Algorithm):
    """An algorithm that never changes its parameters ``x``.

    Subclasses store the value that a test inspects in ``seen``.
    """

    start: str = decentral.static(default="float")
    pattern: str = decentral.static(default="exchange")

    def requirements(self, environment):
        return Requirements(patterns=(self.pattern,))

    def init(self, params, key):
        return {"x": params, "seen": 0 if self.start == "int" else 0.0}

    def update(self, state, gradient, key):
        return state

    def message(self, state, local, key):
        return state["x"], state

    def receive(self, state, message, mine, weight):
        return state

    def eval_params(self, state):
        return state["x"]


@decentral.pytree
class AddsOnUpdate(Probe):
    def update(self, state, gradient, key):
        return state | {"seen": state["seen"] + 0.5}


@decentral.pytree
class AveragesRanks(Probe):
    def message(self, state, local, key):
        return local.worker, state

    def receive(self, state, message, mine, weight):
        return state | {"seen": message}


@decentral.pytree
class KeepsKey(Probe):
    """A probe that advances a random key in its state at every gradient, and stores and
    sends an empty array.
    """

    def init(self, params, key):
        return {"x": params, "key": jax.random.key(7), "empty": jnp.zeros((0, 2)), "steps": 0}

    def update(self, state, gradient, key):
        return state | {"key": jax.random.split(state["key"])[0], "steps": state["steps"] + 1}

    def message(self, state, local, key):
        return (state["empty"], state["key"] if self.pattern == "push" else ()), state

    def receive(self, state, message, mine, weight):
        return state | {"empty": message[0]}


def assert_keys_advanced(final):
    keys = [jax.random.key(7)]
    for _ in range(final["steps"].max()):
        keys.append(jax.random.split(keys[-1])[0])
    assert len(keys) > 2
    np.testing.assert_array_equal(
        final["key"], jax.random.key_data(jnp.stack(keys))[final["steps"]]
    )
    assert final["empty"].shape == (len(final["steps"]), 0, 2)
