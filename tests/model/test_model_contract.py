"""``Problem.from_loss``: a loss on batches with a key and a state, checked against
hand-written loops.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral import Cluster, Links, Problem, Record, simulate
from decentral.topology import named
from tests.helpers import models
from tests.helpers.errors import raises_invalid, warns_with
from tests.helpers.training_loops import exchanged_statistics

N, SGD = 3, {"kind": "sgd", "learning_rate": 0.05}
GRAPH, ONCE = named("complete", n=N), Record(count=1)
EXECUTORS = pytest.mark.parametrize("executor", ["batched", "sequential"])
differentiated = jax.jit(jax.value_and_grad(models.loss, has_aux=True))


def gradient_of(problem, worker, step, params, state):
    (batch,), key = problem.batch(worker, step)
    (loss, state), gradient = differentiated(params, state, batch, key)
    return loss, gradient, state


def mean_of(trees):
    return jax.tree.map(lambda *leaves: np.mean(leaves, axis=0), *trees)


def descend(params, gradient):
    return jax.tree.map(lambda x, g: x - SGD["learning_rate"] * g, params, gradient)


def assert_close(found, expected, tolerance=1e-10):
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=tolerance, atol=tolerance),
        found,
        expected,
    )


@pytest.mark.slow
@pytest.mark.sample("sequential")
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_all_reduce_equals_a_hand_written_loop(executor):
    problem, params, state = models.network(N), models.parameters(), models.statistics()
    result = simulate(
        problem,
        GRAPH,
        decentral.SGD(SGD),
        decentral.AllReduce(),
        stop=6.0,
        record=ONCE,
        executor=executor,
    )
    for step in range(6):
        loss, gradient, state = mean_of(
            [gradient_of(problem, k, step, params, state) for k in range(N)]
        )
        params = descend(params, gradient)
    assert_close((result.model(), result.model_state()), (params, state))
    expected = models.evaluate(params, state, models.data(32, seed=1))
    expected = {f"validation_{name}": value for name, value in expected.items()}
    expected |= {"batch_loss": loss, "batch_gradient_norm": optax.tree.norm(gradient)}
    assert_close({name: result.metrics[name][0, -1] for name in expected}, expected)
    assert np.isnan(result.metrics["batch_loss"][0, 0])
    assert "loss" not in result.metrics


@pytest.mark.slow
@pytest.mark.parametrize(("executor", "rule"), [("batched", "average"), ("sequential", "local")])
def test_local_sgd_averages_the_model_state_only_if_asked(executor, rule):
    problem = models.network(N, model_state=rule)
    algorithm = decentral.LocalSGD(SGD, local_steps=2)
    result = simulate(
        problem, GRAPH, algorithm, decentral.Rounds(), stop=4.0, record=ONCE, executor=executor
    )
    params, states = [models.parameters()] * N, [models.statistics()] * N
    for step in range(4):
        for k in range(N):
            _, gradient, states[k] = gradient_of(problem, k, step, params[k], states[k])
            params[k] = descend(params[k], gradient)
        if step % 2:
            params, states = (
                [mean_of(params)] * N,
                [mean_of(states)] * N if rule == "average" else states,
            )
    assert_close(
        [(result.model(k), result.model_state(k)) for k in range(N)],
        list(zip(params, states, strict=True)),
    )
    assert result.info["message_bytes"] == 4 * (
        problem.n_parameters + (rule == "average") * 2 * models.WIDTH
    )


@pytest.mark.slow
@pytest.mark.sample("sequential")
@EXECUTORS
def test_gossip_with_latency_equals_a_hand_written_loop(executor):
    problem, cluster = (
        models.network(N),
        Cluster(links=Links(latency_s=0.4), speeds=(1.0, 0.7, 1.6)),
    )
    result = simulate(
        problem,
        GRAPH,
        decentral.Gossip(SGD),
        decentral.Rendezvous(),
        cluster=cluster,
        stop=8.0,
        record=ONCE,
        executor=executor,
    )
    params, states, steps, points, pairs = (
        [models.parameters()] * N,
        [models.statistics()] * N,
        [0] * N,
        {},
        {},
    )
    for op, (a, b, c, d) in zip(result.trace.op, result.trace.operands.tolist(), strict=True):
        match result.trace.ops[op].name:
            case "gradient_start":
                points[b] = params[a]
            case "gradient_commit":
                _, gradient, states[a] = gradient_of(problem, a, steps[a], points[b], states[a])
                params[a], steps[a] = descend(params[a], gradient), steps[a] + 1
            case "exchange_start":
                pairs[c] = params[b], params[a], states[b], states[a]
                pairs[d] = params[a], params[b], states[a], states[b]
            case "exchange_commit":
                theirs, mine, their_state, sent_state = pairs[b]
                params[a] = jax.tree.map(lambda x, t, m: x + (t - m) / 2, params[a], theirs, mine)
                states[a] = exchanged_statistics(states[a], their_state, sent_state) | {
                    "batches": states[a]["batches"]
                }
    assert len(pairs) > 10
    assert_close(
        [(result.model(k), result.model_state(k)) for k in range(N)],
        list(zip(params, states, strict=True)),
    )


@pytest.mark.slow
@pytest.mark.sample("sequential")
@EXECUTORS
def test_accumulation_takes_the_mean_of_consecutive_micro_batches(executor):
    problem = models.network(1, accumulate=3)
    result = simulate(
        problem,
        named("complete", n=1),
        decentral.SGD(SGD),
        decentral.AllReduce(),
        stop=1.0,
        record=ONCE,
        executor=executor,
    )
    (batches, key), state, gradients = problem.batch(0, 0), models.statistics(), []
    for index, batch in enumerate(batches):
        (_, state), gradient = differentiated(
            models.parameters(), state, batch, jax.random.fold_in(key, index) if index else key
        )
        gradients.append(gradient)
    assert_close(
        (result.model(), result.model_state()),
        (descend(models.parameters(), mean_of(gradients)), state),
    )
    assert result.metrics["samples"][0, -1] == 24
    assert_close(batches[2], models.network(1).batch(0, 2)[0][0])


@pytest.mark.slow
def test_an_epoch_visits_every_sample_once():
    problem = models.network(N)
    seen = [problem.batch(k, step)[0][0]["y"] for k in range(N) for step in range(4)]
    np.testing.assert_array_equal(np.sort(np.concatenate(seen)), np.sort(models.data()["y"]))
    assert not np.array_equal(problem.batch(0, 0, seed=1)[0][0]["y"], seen[0])


@pytest.mark.slow
@EXECUTORS
def test_frozen_parameters_are_neither_trained_nor_sent(executor):
    def loss(params, state, batch, key, frozen):
        return jnp.mean((batch["x"] @ frozen @ params - batch["y"]) ** 2), state

    frozen, start = models.parameters()["hidden"] / 10, np.ones(models.WIDTH)
    problem = Problem.from_loss(loss, start, models.data(), frozen=frozen, n=N)
    result = simulate(
        problem,
        GRAPH,
        decentral.SGD(SGD),
        decentral.AllReduce(),
        stop=1.0,
        record=ONCE,
        executor=executor,
    )
    gradient = jax.grad(lambda params: loss(params, None, models.data(), None, frozen)[0])(start)
    assert_close(result.model(), descend(start, gradient))
    assert result.info["message_bytes"] == 4 * start.size
    assert result.model_state() is None
    assert_close(
        result.metrics["loss"][0, -1], loss(result.model(), None, models.data(), None, frozen)[0]
    )


@pytest.mark.slow
def test_bfloat16_parameters_are_trained_with_a_float32_master_copy():
    seen = []

    def loss(params, state, batch, key):
        seen.append((params.dtype, batch["x"].dtype))
        return params.sum(), state

    problem = Problem.from_loss(loss, jnp.ones(2, jnp.bfloat16), models.data(), n=N)
    algorithm = decentral.SGD({"kind": "sgd", "learning_rate": 1e-4})
    result = simulate(problem, GRAPH, algorithm, decentral.AllReduce(), stop=5.0, record=ONCE)
    assert set(seen) == {(jnp.dtype("bfloat16"),) * 2}
    # Each step is far below the resolution of bfloat16 at 1.
    np.testing.assert_allclose(result.model(), 1 - 5e-4, rtol=1e-6)


@pytest.mark.slow
def test_the_model_state_is_saved_and_loaded(tmp_path):
    algorithm, problem = decentral.Gossip(SGD), models.network(N, model_state="local")
    result = simulate(
        problem,
        GRAPH,
        algorithm,
        stop=4.0,
        record=Record(count=1, workers=2),
        executor="sequential",
    )
    loaded = decentral.load(result.save(tmp_path / "run"))[0]
    for worker in (None, 2):
        assert_close(
            (loaded.model(worker), loaded.model_state(worker)),
            (result.model(worker), result.model_state(worker)),
            0,
        )
    assert_close(
        result.model_state()["mean"], mean_of([result.model_state(k)["mean"] for k in range(N)])
    )
    assert (
        result.metrics["validation_loss_worst"][0, -1]
        > result.metrics["validation_loss_workers"][0, -1]
    )


@pytest.mark.slow
def test_a_stochastic_loss_without_an_evaluation_function_warns():
    with warns_with(UserWarning, "evaluate"):
        models.network(N, evaluate=None)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("loss", {"loss": lambda params: 0.0}),
        ("loss", {"loss": lambda params, state, batch, key: params.sum()}),
        ("loss", {"loss": lambda params, state, batch, key: (batch["y"], state)}),
        (
            "state",
            {"loss": lambda params, state, batch, key: (params.sum(), {"mean": batch["x"].mean()})},
        ),
        ("evaluate", {"evaluate": lambda params, state, batch: {"accuracy": 1.0}}),
        ("evaluate", {"evaluate": lambda params, state, batch: batch["y"]}),
        ("params", {"params": np.arange(3)}),
        ("params", {"params": np.full(3, np.nan)}),
        ("problem.compute_dtype", {"compute_dtype": "float16"}),
        ("problem.batch_size", {"batch_size": 0}),
        ("problem.model_state", {"model_state": "shared"}),
        ("problem.accumulate", {"accumulate": 0}),
    ],
)
def test_invalid_arguments_are_rejected(name, arguments):
    valid = {"loss": lambda params, state, batch, key: (params.sum(), state), "params": np.zeros(3)}
    with raises_invalid(name):
        Problem.from_loss(**valid | arguments, data=models.data(), n=N)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "protocol"),
    [
        (decentral.PETRA(SGD), decentral.Pipeline()),
        (decentral.Continuized(mu=1.0, L=2.0), None),
        (decentral.Gossip(SGD, feedback="dfa"), None),
    ],
)
def test_algorithms_that_need_more_than_a_gradient_are_rejected(algorithm, protocol):
    needs_stages = not isinstance(algorithm, decentral.Continuized)
    with (
        raises_invalid("problem", "stages=")
        if needs_stages
        else raises_invalid("algorithm", "Continuized")
    ):
        simulate(models.network(N), GRAPH, algorithm, protocol, stop=1.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"weights": "samples"},
        {"model_state": "local"},
        {"width": 5},
        {"validation": None},
    ],
)
def test_the_problems_of_several_seeds_must_have_the_same_structure(options):
    problems = [models.network(3), models.network(3, **options)]
    algorithm = decentral.Gossip({"kind": "sgd", "learning_rate": 0.01})
    with raises_invalid("problem"):
        decentral.simulate(problems, {"kind": "ring", "n": 3}, algorithm, stop=5.0, seeds=2)
