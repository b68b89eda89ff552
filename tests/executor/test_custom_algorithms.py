"""An executor either computes the right value for a user's algorithm or raises a clear error."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral import Record, Trace, problem, replay, simulate, topology
from decentral.algorithm import PETRA, ServerAlgorithm
from decentral.protocol import AllReduce, Federated, Mailbox, Pipeline, Rounds
from decentral.simulation.api import prepare
from decentral.simulation.driver import run_to_end
from tests.helpers.chains import reversible_mlp
from tests.helpers.custom_algorithms import (
    QUADRATIC,
    RING,
    AddsOnUpdate,
    AveragesRanks,
    KeepsKey,
    N,
    Probe,
    assert_keys_advanced,
)
from tests.helpers.errors import raises_invalid

GRADIENTS = Trace.from_arrays([1.0, 2.0, 3.0, 4.0], [0] * 4, [[0, -1]] * 4, n_workers=N, seed=0)
"""Worker 0 computes four gradients."""
EXECUTORS = pytest.mark.parametrize("executor", ["batched", "sequential"])


# -- dtypes and shapes -----------------------------------------------------------------------------


@decentral.pytree
class AddsOnReceive(Probe):
    def receive(self, state, message, mine, weight):
        return state | {"seen": state["seen"] + 0.5}


@pytest.mark.slow
@EXECUTORS
def test_float_update_of_an_integer_state_raises(executor):
    assert (
        replay(GRADIENTS, QUADRATIC, AddsOnUpdate("float"), executor=executor).final["seen"][0]
        == 2.0
    )
    with raises_invalid("state['seen']", "int64[]", got="float64[]"):
        replay(GRADIENTS, QUADRATIC, AddsOnUpdate("int"), executor=executor)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [(AddsOnReceive("int", "mix"), Rounds()), (AddsOnUpdate("int", "gradient"), AllReduce())],
    ids=["rounds", "all-reduce"],
)
def test_float_update_of_an_integer_state_raises_in_collectives(algorithm, protocol):
    with raises_invalid("state['seen']", "int64[]", got="float64[]"):
        simulate(QUADRATIC, RING, algorithm, protocol, stop=3.0)


@pytest.mark.slow
def test_given_states_are_not_truncated():
    states = {"x": np.zeros((N, 3)), "seen": np.full(N, 0.5)}
    with raises_invalid("states['seen']", got="float64[4]"):
        replay(GRADIENTS, QUADRATIC, Probe("int"), states=states)


@pytest.mark.slow
@EXECUTORS
def test_a_state_that_changes_its_shape_raises(executor):
    @decentral.pytree
    class Shrinks(Probe):
        def update(self, state, gradient, key):
            return state | {"x": gradient.sum()}

    with raises_invalid("state['x']", "[3]", got="float64[]"):
        replay(GRADIENTS, QUADRATIC, Shrinks(), executor=executor)


@pytest.mark.slow
def test_the_mean_of_integer_messages_is_not_truncated():
    result = simulate(QUADRATIC, RING, AveragesRanks(pattern="average"), Rounds(), stop=3.0)
    np.testing.assert_array_equal(result.final["seen"], [1.5] * N)


# -- random keys are used once ---------------------------------------------------------------------


@decentral.pytree
class Draws(Probe, ServerAlgorithm):
    """Sends a random number.

    A worker records the numbers it draws when it sends and when it receives.
    """

    def init(self, params, key):
        return {"x": params, "sent": jnp.zeros(8), "mine": jnp.zeros(8)}

    def message(self, state, local, key):
        number = jax.random.uniform(key)
        return number, state | {"sent": appended(state["sent"], number)}

    def receive(self, state, message, mine, weight):
        return state | {"mine": appended(state["mine"], mine)}

    def serve(self, server, message, key):
        return server, message


def appended(log, number):
    """Store a number at the first zero of ``log``, unless the log is full."""
    return log.at[jnp.sum(log != 0)].set(number, mode="drop")


@pytest.mark.slow
def test_a_message_key_is_independent_of_the_gradient_noise():
    @decentral.pytree
    class Compares(Probe):
        def requirements(self, environment):
            return decentral.protocol.Requirements(patterns=("dual_exchange",))

        def message(self, state, local, key):
            noise = local.gradient(jnp.zeros(1))[0]
            return state["x"], state | {"seen": jnp.stack([noise, jax.random.normal(key, (1,))[0]])}

        def init(self, params, key):
            return {"x": params, "seen": jnp.zeros(2)}

    n = 400
    pairs = np.arange(n).reshape(-1, 2)
    trace = Trace.from_arrays(np.ones(n // 2), np.ones(n // 2, int), pairs, n_workers=n, seed=0)
    centered = problem.Quadratic.of(np.ones((n, 1)), np.zeros((n, 1)), noise=1.0)
    noise, drawn = replay(trace, centered, Compares()).final["seen"].T
    # Both bounds are at four standard errors or more, so the false-alarm rate is below 1e-4.
    assert abs(noise.std() - 1) < 0.15
    assert abs(np.corrcoef(noise, drawn)[0, 1]) < 0.21


@pytest.mark.slow
def test_receiving_does_not_repeat_the_keys_of_sending():
    final = simulate(QUADRATIC, RING, Draws(pattern="push"), Mailbox(), stop=40.0).final
    assert np.unique([final["sent"], final["mine"]]).size == 2 * 8 * N


@pytest.mark.slow
def test_servers_do_not_repeat_the_keys_of_workers():
    drawn = []

    @decentral.pytree
    class Reports(Probe, ServerAlgorithm):
        def init(self, params, key):
            jax.debug.callback(
                lambda words: drawn.append(tuple(words.tolist())), jax.random.key_data(key)
            )
            return super().init(params, key)

        def message(self, state, local, key):
            return jax.random.uniform(key), state

        def serve(self, server, message, key):
            jax.debug.callback(lambda number: drawn.append(float(number)), message)
            return server, message

    protocol = Federated(regions=2, region_steps=1)
    trace = simulate(QUADRATIC, RING, Draws(pattern="sync"), protocol, stop=5.0).trace
    assert trace.counts["relay"] > 0
    replay(trace, QUADRATIC, Reports(pattern="sync"), executor="sequential")
    assert len(set(drawn)) == len(drawn) == N + 3 + trace.counts["answer"]


@pytest.mark.xslow
def test_pipeline_stages_do_not_share_message_keys():
    drawn = []

    @decentral.pytree
    class Reports(PETRA):
        def message(self, state, local, key):
            jax.debug.callback(lambda number: drawn.append(float(number)), jax.random.uniform(key))
            return super().message(state, local, key)

    model, graph = reversible_mlp(6, stages=3, hidden=2), topology.named("pipelines", n=6, stages=3)
    optimizer = {"kind": "sgd", "learning_rate": 0.01}
    trace = simulate(
        model, graph, PETRA(optimizer), Pipeline(gossip_every=2), stop=20.0, executor="sequential"
    ).trace
    replay(trace, model, Reports(optimizer), executor="sequential")
    exchanges = sum(count for name, count in trace.counts.items() if name.startswith("exchange"))
    assert len(set(drawn)) == len(drawn) == 2 * exchanges > 0


@pytest.mark.slow
def test_optimizer_noise_is_independent_of_the_keys_of_init():
    @decentral.pytree
    class KeepsKeys(Probe):
        def init(self, params, key):
            noisy = optax.noisy_sgd(0.1, key=0).init(params)
            return {
                "x": params,
                "seen": jax.random.key_data(jax.random.split(key)),
                "optimizer": noisy,
            }

    final = replay(GRADIENTS, QUADRATIC, KeepsKeys()).final
    keys = np.concatenate([final["seen"].reshape(-1, 2), final["optimizer"][0].rng_key])
    assert len(np.unique(keys, axis=0)) == 3 * N


# -- random keys and empty arrays in a state -------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample("mix-protocol1")
@pytest.mark.parametrize(
    ("preferred", "protocol"), [("push", Mailbox()), ("mix", Rounds()), ("gradient", AllReduce())]
)
def test_a_state_may_hold_keys_and_empty_arrays(preferred, protocol):
    algorithm = KeepsKey(pattern=preferred)
    assert_keys_advanced(simulate(QUADRATIC, RING, algorithm, protocol, stop=5.0, seeds=2).final)
    decentral.testing.check_algorithm(algorithm, problem=QUADRATIC)


@pytest.mark.slow
@EXECUTORS
def test_a_final_state_with_keys_starts_another_run(executor):
    first = replay(
        GRADIENTS, QUADRATIC, KeepsKey(), executor=executor, record=Record(events=(2,), states=True)
    )
    final = replay(GRADIENTS, QUADRATIC, KeepsKey(), executor=executor, states=first.final).final
    assert final["steps"][0] == 8
    assert_keys_advanced(first.states[0])
    assert_keys_advanced(final)


@pytest.mark.slow
def test_a_checkpoint_restores_keys():
    stopped, resumed = (
        prepare(QUADRATIC, RING, KeepsKey(pattern="push"), Mailbox(), stop=5.0) for _ in range(2)
    )
    for _ in range(60):
        stopped.step()
    resumed.restore(stopped.snapshot())
    assert_keys_advanced(run_to_end(resumed).final)


# -- static fields ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_int_bool_and_str_fields_stay_python_values():
    @decentral.pytree
    class Sized(Probe):
        size: int = 3
        shape: "tuple[int, ...] | None" = (2,)
        doubled: bool = True
        function: str = "ones"
        rate: float = 2
        either: int | float = 3

        def init(self, params, key):
            values = getattr(jnp, self.function)((self.size, *self.shape)) * self.rate * self.either
            return {"x": params, "seen": 2 * values if self.doubled else values}

    assert jax.tree.leaves(Sized()) == [2, 3]
    seen = simulate(QUADRATIC, RING, Sized(), stop=2.0).final["seen"]
    np.testing.assert_array_equal(seen, np.full((N, 3, 2), 12.0))


@pytest.mark.slow
def test_mixing_steps_may_differ_between_seeds():
    graphs = [topology.named(kind, n=N) for kind in ("path", "complete")]
    result = simulate(QUADRATIC, graphs, decentral.MSDA(), Rounds(), stop=2.0, seeds=2)
    assert [algorithm.mixings for algorithm in result.algorithms] == [2, 1]


# -- documented conventions ------------------------------------------------------------------------


@pytest.mark.slow
def test_flow_counts_in_time_units_and_converts_to_seconds_as_documented():
    @decentral.pytree
    class Stopwatch(Probe):
        unit_s: float = 1.0

        def resolve(self, problem, environment):
            return dataclasses.replace(self, unit_s=environment.time_unit_s)

        def init(self, params, key):
            return {"x": params, "seen": jnp.zeros(2)}

        def flow(self, state, dt):
            return state | {"seen": state["seen"] + jnp.stack([dt, dt * self.unit_s])}

    cluster = decentral.Cluster(decentral.cluster.compute.Constant(0.1))
    result = simulate(
        QUADRATIC, RING, Stopwatch(pattern="mix"), Rounds(), cluster=cluster, stop=1.05
    )
    np.testing.assert_allclose(result.final["seen"], [[10.0, 1.0]] * N)


@pytest.mark.slow
def test_mixing_weights_are_in_the_message_and_weight_is_one():
    @decentral.pytree
    class KeepsWeight(AveragesRanks):
        def init(self, params, key):
            return {"x": params, "seen": jnp.zeros(2)}

        def receive(self, state, message, mine, weight):
            return state | {"seen": jnp.stack([message, weight])}

    seen = simulate(QUADRATIC, RING, KeepsWeight(pattern="mix"), Rounds(), stop=3.0).final["seen"]
    np.testing.assert_allclose(seen, np.stack([np.array([4, 3, 6, 5]) / 3, np.ones(N)], axis=1))
