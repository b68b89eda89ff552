"""FedAvg equals its loop, and servers weight and count their clients."""

import jax
import numpy as np
import optax
import pytest

import decentral as dc
from decentral.analysis.staleness import staleness
from tests.helpers.errors import raises_invalid
from tests.helpers.laws import events_of

pytestmark = pytest.mark.slow
N = 12
SIZES = 2 + 3 * np.arange(N) ** 2
CURVATURES = 1 + np.arange(N) / 8
ONCE = dc.Record(count=1)
UNEVEN = {"compute": {"kind": "exponential"}, "speed_sigma": 0.5, "links": {"latency_s": 0.3}}
CRASHES = {"crash_every_s": 20.0, "down_s": 5.0, "loss": 0.1}


def clients(weights="samples"):
    """Return a problem in which client i pulls the model and its running mean toward i."""

    def loss(params, state, batch, key):
        center = batch["x"].mean()
        value = 0.5 * (1 + center / 8) * ((params - center) ** 2).sum()
        return value, {"mean": 0.9 * state["mean"] + 0.1 * center, "passes": state["passes"] + 1}

    return dc.Problem.from_loss(
        loss,
        np.zeros(1),
        [{"x": np.full((size, 1), float(client))} for client, size in enumerate(SIZES)],
        batch_size=2,
        weights=weights,
        state={"mean": np.zeros(()), "passes": np.zeros(())},
        evaluate=lambda params, state, batch: loss(params, state, batch, None)[0],
    )


def rounds_of(trace):
    """Return the clients whose uploads each finished round has applied."""
    names = np.array([op.name for op in trace.ops])[trace.op]
    is_upload = names == "deposit"
    round_of_upload = np.cumsum(names == "aggregate")[is_upload]
    uploaders = trace.operands[is_upload, 0]
    return [uploaders[round_of_upload == k] for k in range(trace.counts["aggregate"])]


@pytest.mark.parametrize(
    ("settings", "outer", "executor"),
    [
        ({"outer_learning_rate": 0.7, "outer_momentum": 0.5}, optax.sgd(0.7, 0.5), "batched"),
        (
            {"outer_optimizer": {"kind": "adam", "learning_rate": 0.3}},
            optax.adam(0.3),
            "sequential",
        ),
    ],
)
def test_fedavg_equals_its_loop_under_crashes_and_losses(settings, outer, executor):
    momentum = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.5}
    result = dc.simulate(
        clients(),
        "complete",
        dc.FedAvg(momentum, local_steps=3, clients=4, **settings),
        cluster=UNEVEN | {"faults": CRASHES},
        stop=80.0,
        record=ONCE,
        executor=executor,
    )
    assert result.trace.counts["abandon"]
    x, mean, outer_state = 0.0, 0.0, outer.init(0.0)
    for drawn in rounds_of(result.trace):
        assert len(set(drawn)) == len(drawn) == 4
        models, velocities = np.full(4, x), np.zeros(4)
        for _ in range(3):
            velocities = 0.5 * velocities + CURVATURES[drawn] * (models - drawn)
            models -= 0.05 * velocities
        step, outer_state = outer.update(x - np.average(models, weights=SIZES[drawn]), outer_state)
        x += float(step)
        mean = np.average(drawn + (mean - drawn) * 0.9**3, weights=SIZES[drawn])
    np.testing.assert_allclose([result.model()[0], result.model_state()["mean"]], [x, mean], 1e-9)


def test_a_round_ends_without_the_clients_that_nobody_can_replace():
    """Client 0 returns during the second round, which does not wait for it."""
    cluster = {"faults": {"down": [(0, 1.5, 2.5), (1, 0.5, 99.0)]}, "speeds": (1.0, 1.0, 2.0)}
    arguments = dc.problem.quadratic(n=3, d=2), "complete", dc.FedAvg(0.1, local_steps=2), None
    trace, _, _ = events_of(*arguments, cluster=cluster, stop=5.6)
    assert [drawn.tolist() for drawn in rounds_of(trace)] == [[2], [2], [2, 0]]


def test_training_resumes_after_all_clients_were_down():
    cluster = {"faults": {"down": [(0, 0.5, 10.0), (1, 0.5, 10.0)]}}
    arguments = dc.problem.quadratic(n=2, d=2), "complete", dc.FedAvg(0.1, local_steps=1), None
    trace, _, _ = events_of(*arguments, cluster=cluster, stop=12.5)
    assert trace.counts["aggregate"] == 2


def test_one_client_per_round_moves_two_models():
    problem = dc.problem.quadratic(n=4, d=250, dtype="float32")
    fedavg = dc.FedAvg(0.01, local_steps=2, clients=1)
    result = dc.simulate(problem, "complete", fedavg, stop=dc.StopAtRounds(10), record=ONCE)
    assert result.metrics["bytes"][0, -1] == pytest.approx(10 * 2000, rel=0.005)


@pytest.mark.parametrize(
    ("settings", "protocol", "name"),
    [
        ({"clients": 5}, None, "algorithm.clients"),
        ({}, dc.Federated(), "protocol"),
        ({"clients": 2}, dc.Federated(concurrency=3, quorum=3), "protocol"),
        ({"outer_momentum": 0.9, "outer_optimizer": 0.1}, None, "algorithm.outer_momentum"),
    ],
)
def test_a_setting_that_could_not_take_effect_is_rejected(settings, protocol, name):
    problem = dc.problem.quadratic(n=4, d=2)
    with raises_invalid(name):
        dc.simulate(problem, "complete", dc.FedAvg(0.1, **settings), protocol, stop=1.0)


@dc.pytree
class OwnStep(dc.FedBuff):
    """A server whose parent only counts the uploads."""

    def collect(self, server, message, key):
        server = super().collect(server, message._replace(value=0 * message.value), key)
        return server._replace(x=server.x - message.value / N)


@dc.pytree
class OwnCollect(dc.FedBuff):
    """A server that ignores the weights, although the whole message passes through a jit."""

    def collect(self, server, message, key):
        step = jax.jit(lambda x, change, weight: x - change / N)
        return server._replace(x=step(server.x, message.value, self.client_weight))


@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [
        (OwnStep(0.02, local_steps=1, buffer=N), dc.Federated(quorum=N)),
        (OwnCollect(0.02, local_steps=1, buffer=N), dc.Federated(quorum=N)),
        (dc.FedBuff(0.02 / N, local_steps=1, buffer=1, discount=0.0), dc.Federated(quorum=N)),
    ],
)
def test_a_server_that_takes_no_weighted_mean_gets_scaled_gradients(algorithm, protocol):
    result = dc.simulate(clients(), "complete", algorithm, protocol, stop=1.0, record=ONCE)
    gradient = np.average(-CURVATURES * np.arange(N), weights=SIZES)
    np.testing.assert_allclose(result.model(), -0.02 * gradient)


def test_a_saved_trace_replays_with_the_same_weights(tmp_path):
    fedavg = dc.FedAvg(0.05, local_steps=3, clients=4)
    result = dc.simulate(clients(), "complete", fedavg, stop=dc.StopAtRounds(3), record=ONCE)
    result.trace.save(tmp_path / "trace.npz")
    replayed = dc.replay(dc.Trace.load(tmp_path / "trace.npz"), clients(), fedavg, record=ONCE)
    np.testing.assert_allclose(replayed.model(), result.model(), 1e-12)
    assert staleness(result.trace).server_steps.tolist() == [0] * 12


def test_the_price_of_a_sample_has_the_batch_of_the_sample():
    cluster = {"file": "a40_25gbe", "model": "125m", "workers": 8, "global_batch": 64}
    everyone, sample = (
        dc.cost.price({"kind": "fedavg", "clients": clients}, cluster) for clients in (8, 2)
    )
    assert [everyone.update_batch, sample.update_batch] == pytest.approx([64, 16])


@pytest.mark.parametrize(
    ("protocol", "executor"),
    [(dc.AllReduce(accumulate=2), "sequential"), (dc.Server(), "batched")],
)
def test_the_statistics_of_a_global_model_are_weighted(protocol, executor):
    options = {"stop": 300.0, "record": ONCE, "executor": executor}
    result = dc.simulate(clients(), "complete", dc.SGD(0.01), protocol, **options)
    expected = np.average(np.arange(N), weights=SIZES)
    assert result.model_state()["mean"] == pytest.approx(expected, rel=0.01)


MOSTLY_DOWN = {"faults": {"down": [(client, 0.5, 1e3) for client in range(2, N)]}}
FEDBUFF = dc.FedBuff(0.01, local_steps=1, buffer=2)


@pytest.mark.parametrize(
    ("algorithm", "protocol", "cluster"),
    [
        (FEDBUFF, dc.Federated(concurrency=2), None),
        (FEDBUFF, None, MOSTLY_DOWN),
        (dc.HALoS(0.01, local_steps=1), dc.Federated(regions=3, region_steps=2), MOSTLY_DOWN),
        (dc.SGD(0.01), dc.Server(), {"faults": {"partitions": [(0.5, 1e3, 2)]}}),
        (dc.SGD(0.01), dc.Server(max_delay=4), {"speeds": (1.0, 1.0, *[0.011] * (N - 2))}),
        (dc.SGD(0.01), dc.Server(max_delay=4), None),
    ],
)
@pytest.mark.filterwarnings("ignore::decentral.errors.RunWarning")
def test_statistics_advance_like_those_of_one_client(algorithm, protocol, cluster):
    options = {"cluster": cluster, "stop": 100.0, "record": ONCE}
    result = dc.simulate(clients("workers"), "complete", algorithm, protocol, **options)
    # A stale client cannot move the statistics beyond its own, which slows a sample a little.
    fewest_passes = 80 if getattr(protocol, "concurrency", None) else 95
    assert fewest_passes < result.model_state()["passes"] < 101


def counts_at(trace, times_s):
    """Return the number of clients that the server counts at each of the times."""
    names = np.array([op.name for op in trace.ops])[trace.op]
    changes = (names == "enroll").astype(int) - (names == "withdraw")
    return [changes[trace.time_s <= time_s].sum() for time_s in times_s]


@pytest.mark.parametrize("method", [(FEDBUFF, None), (dc.SGD(0.01), dc.Server())])
def test_the_count_follows_each_outage_and_partition(method):
    faults = {"down": [(1, 5.5, 25.5), (2, 10.5, 15.5)], "partitions": [(30.5, 35.5, 4)]}
    trace, _, _ = events_of(clients(), "complete", *method, cluster={"faults": faults}, stop=40.0)
    assert counts_at(trace, range(4, 40, 5)) == [N, N - 1, N - 2, N - 1, N - 1, N, 4, N]


def test_a_worker_is_no_longer_counted_once_its_gradients_are_too_stale():
    """The slow workers are in time only while the fast one is down."""
    cluster = {"speeds": (1.0, *[0.05] * (N - 1)), "faults": {"down": [(0, 0.5, 30.0)]}}
    method = dc.SGD(0.01), dc.Server(max_delay=N)
    trace, _, _ = events_of(clients(), "complete", *method, cluster=cluster, stop=70.0)
    assert counts_at(trace, [25.0, 70.0]) == [N - 1, 1]


def test_the_draws_do_not_depend_on_the_speeds():
    arguments = clients(), "complete", dc.FedAvg(0.05, local_steps=3, clients=4), None
    traces = [
        events_of(*arguments, cluster=cluster, stop=dc.StopAtRounds(10))[0]
        for cluster in (None, UNEVEN)
    ]
    np.testing.assert_array_equal(*(np.sort(rounds_of(trace)) for trace in traces))


def test_fedavg_returns_the_evaluation_parameters_of_its_outer_optimizer():
    problem = dc.problem.quadratic(n=4, d=2)
    outer = optax.contrib.schedule_free_sgd(1.0)
    ours, expected = (
        dc.simulate(problem, "complete", algorithm, stop=dc.StopAtRounds(5), record=ONCE).model()
        for algorithm in (
            dc.FedAvg(0.05, local_steps=3, outer_optimizer=outer),
            dc.DiLoCo(0.05, local_steps=3, outer_optimizer=outer),
        )
    )
    np.testing.assert_allclose(ours, expected, 1e-6)


def test_a_server_that_steps_after_each_upload_of_a_sample_gets_scaled_gradients():
    settings = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "local_steps": 2}
    method = dc.MomentumLookAhead(0.05, **settings), dc.Federated(concurrency=4, quorum=4)
    result = dc.simulate(clients(), "complete", *method, stop=dc.StopAtRounds(1), record=ONCE)
    (drawn,) = rounds_of(result.trace)
    rates = 0.05 * (CURVATURES * SIZES / SIZES.mean())[drawn]
    np.testing.assert_allclose(result.model(), np.sum(drawn * (1 - (1 - rates) ** 2)))


def test_the_statistics_of_a_region_are_not_weighted_a_second_time():
    """Weighting each region by the worker at its server would give a mean of over 9."""
    method = dc.HALoS(0.01, local_steps=1), dc.Federated(regions=3, region_steps=2)
    result = dc.simulate(clients(), "complete", *method, stop=300.0, record=ONCE)
    expected = np.average(np.arange(N), weights=SIZES)
    assert result.model_state()["mean"] == pytest.approx(expected, rel=0.02)
