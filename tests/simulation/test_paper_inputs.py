"""What a paper needs: cool-downs, functions as rates, budgets of bytes, and the algorithm's own
state and metrics.
"""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral import DPSGD, SGD, Gossip, Record, StopAtBytes, StopAtRounds, simulate
from decentral.testing import check_algorithm
from tests.helpers.errors import raises_invalid

SLOPE = decentral.Problem.from_sample_loss(
    lambda x, sample: -(x * sample).sum(), np.zeros(1), np.ones((2, 1, 1))
)
"""A problem whose gradient is -1, so that the model is the sum of the learning rates."""
BOWLS = decentral.problem.quadratic(n=4, d=2)
BRIEF = Record(count=2, evaluate=False)
COOL_DOWN = {"schedule": {"kind": "wsd", "steps": 40, "decay_steps": 10}}


def descend(steps, earlier=None, executor="auto", **settings):
    algorithm = SGD({"kind": "sgd", "learning_rate": 1.0, **settings})
    options = {"record": BRIEF, "resume_from": earlier, "executor": executor}
    return simulate(SLOPE, "complete", algorithm, stop=StopAtRounds(steps), **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "executor", "expected"),
    [
        (COOL_DOWN, "batched", 35.5),
        (COOL_DOWN, "sequential", 35.5),
        ({"weight_decay": 0.01}, "batched", 100 - 80 * 0.99**20),
        ({"clip": 0.5}, "batched", 30.0),
    ],
)
def test_a_run_continues_with_an_added_setting(settings, executor, expected):
    continued = descend(40, descend(20, executor=executor), executor, **settings)
    assert continued.model()[0] == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["adam", "rprop"])
def test_an_asynchronous_cool_down_equals_a_run_that_had_it_from_the_start(kind, tmp_path):
    def run(time_s, earlier=None, **settings):
        algorithm = Gossip({"kind": kind, "learning_rate": 0.125, **settings})
        return simulate(BOWLS, "ring", algorithm, stop=time_s, record=BRIEF, resume_from=earlier)

    continued = run(40.0, run(10.0), **COOL_DOWN)
    continued = run(45.0, continued, **COOL_DOWN)
    np.testing.assert_allclose(continued.model(), run(45.0, **COOL_DOWN).model(), rtol=1e-10)
    segment, _ = decentral.load(continued.save(tmp_path / "run"))[0].info["earlier_segments"]
    assert segment["until_s"] == 10.0
    assert "schedule" not in segment["hyper_parameters"]["optimizer"]


@pytest.mark.slow
def test_a_rejected_continuation_names_what_differs():
    with pytest.raises(decentral.InvalidInput, match="momentum"):
        descend(40, descend(20), momentum=0.9)


@pytest.mark.slow
def test_a_function_of_the_step_is_a_learning_rate():
    schedule = optax.linear_schedule(1.0, 0.0, 10)
    assert descend(20, learning_rate=schedule).model()[0] == pytest.approx(5.5)
    with raises_invalid("tune.optimizer.learning_rate"):
        decentral.compare(
            SLOPE, "complete", [SGD(schedule)], stop=2.0, tune={"learning_rate": [0.1, 0.2]}
        )
    result = simulate(
        SLOPE, "complete", SGD(lambda step: 2.0**-step), stop=StopAtRounds(3), record=BRIEF
    )
    assert result.model()[0] == pytest.approx(1.75)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [Gossip(0.1), DPSGD(0.1)], ids=["gossip", "dpsgd"])
def test_a_run_stops_at_a_budget_of_bytes(algorithm):
    cluster = decentral.Cluster(speed_sigma=0.3)
    result = simulate(
        BOWLS, "ring", algorithm, cluster=cluster, stop=StopAtBytes(5000), seeds=8, record=BRIEF
    )
    round_bytes = 8 * 2 * 8
    sent_bytes = result.metrics["bytes"][:, -1]
    assert np.all((sent_bytes >= 5000) & (sent_bytes < 5000 + round_bytes))


@decentral.pytree
class Counting(Gossip):
    """Gossip with a metric of its own."""

    def metrics(self, state):
        return {"length": jnp.abs(state.x).sum()}


@pytest.mark.slow
def test_a_callback_sees_the_state_on_a_network_and_a_metric_can_be_the_axis():
    data = np.ones((16, 2), np.float32)
    problem = decentral.Problem.from_loss(
        lambda x, batch: ((batch @ x - 1) ** 2).mean(), 0 * data[0], data, n=2, batch_size=2
    )
    seen = []
    options = {
        "stop": 4.0,
        "record": Record(count=2),
        "callback": lambda evaluation: seen.append(evaluation.states.x),
    }
    result = simulate(problem, "complete", Counting(0.05), **options)
    np.testing.assert_allclose(
        np.abs(seen[-1]).sum(1).mean(), result.metrics["length"][0, -1], rtol=1e-6
    )
    baseline = simulate(problem, "complete", Gossip(0.05), stop=4.0, record=Record(count=2))
    (axes,) = (
        decentral.Comparison({"own": result, "baseline": baseline})
        .plot("loss", against="length")
        .axes
    )
    np.testing.assert_array_equal(axes.lines[0].get_xdata(), result.metrics["length"][0])


def test_a_metric_that_is_no_scalar_is_named():
    @decentral.pytree
    class Logged(Gossip):
        def metrics(self, state):
            return {"squares": state.x**2}

    with raises_invalid("algorithm.metrics['squares']"):
        simulate(BOWLS, "ring", Logged(0.1), stop=2.0)


@pytest.mark.slow
def test_a_state_may_start_with_a_python_float():
    @decentral.pytree
    class Averaging(decentral.Algorithm):
        def init(self, params, key):
            return params, 0.0

        def update(self, state, gradient, key):
            return optax.tree.add_scale(state[0], -0.05, gradient), state[1] + 1

        def message(self, state, local, key):
            return state[0], state

        def receive(self, state, message, mine, weight):
            return optax.tree.add_scale(state[0], weight / 2, optax.tree.sub(message, mine)), state[
                1
            ]

        def eval_params(self, state):
            return state[0]

    check_algorithm(Averaging())


def test_an_image_classifier_takes_the_users_partition():
    data = np.zeros((12, 4, 4, 1), np.float32), np.arange(12) % 2
    settings = {
        "data": data,
        "network": "mlp",
        "batch_size": 2,
        "partition": [range(8), range(8, 12)],
    }
    problem = decentral.problem.image_classifier(2, validation=data, **settings)
    assert [len(shard) for shard in problem.data] == [8, 4]
    with raises_invalid("problem.partition"):
        decentral.problem.image_classifier(2, **settings)


def test_an_unknown_name_suggests_the_nearest():
    with pytest.raises(AttributeError, match="StopAtBytes"):
        _ = decentral.StopAtByte
    with pytest.raises(AttributeError, match="image_classifier"):
        _ = decentral.problem.image_classifer
