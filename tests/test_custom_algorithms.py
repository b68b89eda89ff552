"""The engine either computes the right value for a user's algorithm or raises a clear error."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import InvalidInput, Record, Trace, problem, replay, simulate, topology
from decentral.protocol import AllReduce, Demand, Rounds

N = 4
RING = topology.named("ring", n=N)
QUADRATIC = problem.quadratic(n=N, d=3)
GRADIENTS = Trace.from_arrays([1.0, 2.0, 3.0, 4.0], [0] * 4, [[0, -1]] * 4, n_workers=N, seed=0)
"""Worker 0 computes four gradients."""
EXECUTORS = pytest.mark.parametrize("executor", ["rows", "eager"])


@decentral.pytree
class Probe(decentral.Algorithm):
    """Never changes its parameters ``x``. Subclasses keep what a test looks at in ``seen``."""

    start: Any = decentral.static(default=0.0)
    meeting: str = decentral.static(default="exchange")

    def demand(self, network):
        return Demand(meetings=(self.meeting,))

    def init(self, params, key):
        return {"x": params, "seen": self.start}

    def update(self, state, gradient, key):
        return state

    def message(self, state, local, key):
        return state["x"], state

    def receive(self, state, message, mine, weight):
        return state

    def estimate(self, state):
        return state["x"]


# -- dtypes and shapes -------------------------------------------------------------------------------------------------

TRUNCATED = r"state\['seen'\]: got 'float64\[\]'; allowed: int64\[\].*start as 0.0"


@decentral.pytree
class AddsOnUpdate(Probe):
    def update(self, state, gradient, key):
        return state | {"seen": state["seen"] + 0.5}


@decentral.pytree
class AddsOnReceive(Probe):
    def receive(self, state, message, mine, weight):
        return state | {"seen": state["seen"] + 0.5}


@EXECUTORS
def test_float_update_of_an_integer_state_raises(executor):
    assert replay(GRADIENTS, QUADRATIC, AddsOnUpdate(0.0), executor=executor).final["seen"][0] == 2.0
    with pytest.raises(InvalidInput, match=TRUNCATED):
        replay(GRADIENTS, QUADRATIC, AddsOnUpdate(0), executor=executor)


@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [(AddsOnReceive(0, "mix"), Rounds()), (AddsOnUpdate(0, "gradient"), AllReduce())],
    ids=["rounds", "all-reduce"],
)
def test_float_update_of_an_integer_state_raises_in_collectives(algorithm, protocol):
    with pytest.raises(InvalidInput, match=TRUNCATED):
        simulate(QUADRATIC, RING, algorithm, protocol, stop=3.0)


def test_float_update_of_an_integer_state_raises_in_a_live_run():
    with pytest.raises(InvalidInput, match=TRUNCATED):
        decentral.live(QUADRATIC, RING, AddsOnUpdate(0), stop=1.0)


def test_given_states_are_not_truncated():
    states = {"x": np.zeros((N, 3)), "seen": np.full(N, 0.5)}
    with pytest.raises(InvalidInput, match=r"states\['seen'\]: got 'float64\[4\]'"):
        replay(GRADIENTS, QUADRATIC, Probe(0), states=states)


@EXECUTORS
def test_a_state_that_changes_its_shape_raises(executor):
    @decentral.pytree
    class Shrinks(Probe):
        def update(self, state, gradient, key):
            return state | {"x": gradient.sum()}

    with pytest.raises(InvalidInput, match=r"state\['x'\]: got 'float64\[\]'; allowed: float64\[3\]"):
        replay(GRADIENTS, QUADRATIC, Shrinks(), executor=executor)


@decentral.pytree
class AveragesRanks(Probe):
    def message(self, state, local, key):
        return local.worker, state

    def receive(self, state, message, mine, weight):
        return state | {"seen": message}


def test_the_mean_of_integer_messages_is_not_truncated():
    result = simulate(QUADRATIC, RING, AveragesRanks(meeting="average"), Rounds(), stop=3.0)
    np.testing.assert_array_equal(result.final["seen"], [1.5] * N)
