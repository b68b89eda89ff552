"""Tests of the stages of plain JAX models, and of pipelines and feedback alignment on them."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral import DFA, PETRA, SGD, Pipeline, Problem, Record, simulate
from decentral.cluster import Cluster
from decentral.cluster.compute import DeviceTime, MeasuredTime
from decentral.optical.feedback import Feedback
from decentral.problem import Stage, StageOutput, WeightedMean, from_stages, pipelined, reversible
from decentral.protocol import StopAtGradients
from tests.helpers.errors import raises_invalid

RNG = np.random.default_rng(0)
LAST = Record(count=1)


def weights(*shape):
    return RNG.normal(0, 0.5, shape).astype(np.float32)


TOKENS = RNG.integers(5, size=(64, 3))
LABELS = np.where(RNG.random((64, 3)) < 0.7, -100, TOKENS)
PARAMS = {"embed": weights(5, 4), "blocks": [weights(2, 2), weights(2, 2)], "head": weights(4, 5)}
STATE = {
    "blocks": [{"mean": np.zeros(2, np.float32), "batches": np.int32(0)}] * 2,
    "unused": np.float32(7),
}
PAIRS = (weights(32, 3), weights(32, 3))
LAYERS = [weights(3, 3) for _ in range(3)]


def linear(weight, x):
    return x @ weight


@reversible
def block(weight, state, x, key):
    h = x @ weight
    state = {"mean": 0.9 * state["mean"] + 0.1 * h.mean((0, 1)), "batches": state["batches"] + 1}
    return jnp.tanh(h - h.mean((0, 1))) * jax.random.bernoulli(key, 0.8, x.shape), state


def token_loss(params, state, batch, key):
    tokens, labels = batch
    h = params["embed"][tokens]
    states = []
    for j in range(2):
        h, new = block(params["blocks"][j], state["blocks"][j], h, jax.random.fold_in(key, j + 1))
        states.append(new)
    losses = optax.softmax_cross_entropy_with_integer_labels(
        h @ params["head"], jnp.maximum(labels, 0)
    )
    return WeightedMean(losses.mean(where=labels >= 0), (labels >= 0).sum()), state | {
        "blocks": states
    }


def token_problem(n, data=(TOKENS, LABELS), **options):
    """Return a model with dropout, running statistics and so many padded labels that some
    batches have none.
    """
    return Problem.from_loss(
        token_loss,
        PARAMS,
        data,
        n=n,
        batch_size=2,
        state=STATE,
        evaluate=lambda params, state, batch: token_loss(params, state, batch, jax.random.key(0))[
            0
        ],
        stages={
            "embed": lambda table, tokens: table[tokens],
            "blocks": [block, block],
            "head": linear,
        },
        **options,
    )


def mlp_loss(params, batch):
    first, second, third = jax.tree.leaves(params)
    return jnp.mean((jnp.tanh(batch[0] @ first) @ second @ third - batch[1]) ** 2)


def mlp_problem(stages=(linear, jnp.tanh, linear, linear), params=LAYERS, n=3, data=PAIRS):
    return Problem.from_loss(mlp_loss, params, data, n=n, batch_size=4, stages=stages)


def assert_close(actual, expected):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=2e-6), actual, expected)


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("executor", "n", "method"),
    [("batched", 4, PETRA), ("sequential", 2, PETRA), ("sequential", 4, DFA)],
)
def test_one_batch_at_a_time_equals_a_single_worker(executor, n, method):
    options = {"stop": StopAtGradients(6), "record": LAST, "executor": executor}
    feedback = "dfa" if method is DFA else None
    expected = simulate(
        token_problem(1, accumulate=2), "complete", SGD(0.3, feedback=feedback), **options
    )
    protocol = Pipeline("backprop", forward=1.0)
    if method is DFA:
        protocol = Pipeline("dfa", micro_batches=1, forward=1.0)
    # Every stage must finish the sixth batch. With DFA, the stages' work gives 8.14 s per batch.
    options["stop"] = 6 * (8.14 if method is DFA else 3 * n) + 0.5
    actual = simulate(token_problem(n, accumulate=2), "complete", method(0.3), protocol, **options)
    assert_close(actual.model(), expected.model())
    assert_close(actual.model_state(), expected.model_state())
    assert actual.model_state()["blocks"][1]["batches"] == 12
    for metric in ("loss", "batch_loss", "batch_gradient_norm"):
        assert_close(actual.metrics[metric][0, -1], expected.metrics[metric][0, -1])


@pytest.mark.xslow
def test_a_flush_weights_its_batches_by_their_labels():
    task = token_problem(2, list(zip(TOKENS, LABELS, strict=True)))  # Python reads these samples.
    gpipe, protocol = decentral.GPipe(0.3, accumulate=8), Pipeline(forward=1.0)
    result = simulate(task, "path", gpipe, protocol, stop=34.0, record=LAST)
    batches = [pipelined(task).batch(0, step) for step in range(8)]

    def loss(params):
        means = [
            token_loss(params, STATE, batch, key)[0]
            for (batch,), key in batches
            if (batch[1] >= 0).any()
        ]
        return sum(mean.value * mean.weight for mean in means) / sum(mean.weight for mean in means)

    assert_close(
        result.model(),
        jax.tree.map(lambda x, g: x - 0.3 * g, PARAMS, jax.jit(jax.grad(loss))(PARAMS)),
    )


@pytest.mark.xslow
def test_pipelines_average_their_running_statistics():
    task = token_problem(8)

    def gap(protocol):
        result = simulate(task, "complete", PETRA(0.0), protocol, stop=60.0, record=LAST)
        return np.ptp(result.final.model_state["blocks"][0]["mean"], axis=0).max()

    assert gap(Pipeline(gossip_every=100)) > 1e-3
    assert gap(Pipeline()) < 1e-6


@pytest.mark.xslow
def test_each_seed_reads_its_own_data():
    tasks = [mlp_problem(), mlp_problem(data=PAIRS[::-1])]
    options = {"stop": 30.0, "record": LAST, "seeds": 2}
    batched = simulate(tasks, "path", PETRA(0.1), **options)
    sequential = simulate(tasks, "path", PETRA(0.1), executor="sequential", **options)
    assert_close(batched.metrics["loss"], sequential.metrics["loss"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "stages",
    [
        {"a": lambda weight, x: jnp.tanh(x @ weight), "b": linear, "c": linear},
        [
            lambda p, batch: jnp.tanh(batch[0] @ p["a"]),
            lambda p, x: x @ p["b"],
            lambda p, x: x @ p["c"],
        ],
    ],
)
def test_stages_take_their_own_entry_or_all_parameters(stages):
    task = mlp_problem(stages, dict(zip("abc", LAYERS, strict=True)))
    assert task.stages.params.owners() == {"a": [0], "b": [1], "c": [2]}


@pytest.mark.slow
def test_only_equal_programs_share_a_kind():
    def scaled(factor):
        return Stage(
            lambda key: LAYERS[0], lambda weight, x: x @ weight * np.full(3, factor, np.float32)
        )

    definitions = {"one": scaled(1), "same": scaled(1), "two": scaled(2)}
    task = from_stages(
        definitions, ["one", "one", "two", "same", "one"], (PAIRS[0], np.zeros(32, int)), n=5
    )
    assert task.stages.kinds == ["stage0", "stage1", "stage2", "stage1", "stage4"]


@pytest.mark.slow
def test_pipelines_use_the_data_of_all_their_workers():
    task = pipelined(
        mlp_problem(n=4, data=[(PAIRS[0][k : k + 8], PAIRS[1][k : k + 8]) for k in range(0, 32, 8)])
    )
    assert (task.n_workers, task.workers_per_model) == (4, 2)
    rows = np.random.default_rng(0).permutation(16)
    np.testing.assert_array_equal(task.data[1].read(rows)[0], PAIRS[0][16 + rows])


@pytest.mark.xslow
def test_masks_frozen_stages_and_auxiliary_losses():
    def first(weight, x):
        return StageOutput((x @ weight, x > 0), jnp.sum(weight**2))

    def second(x, frozen):
        return x[0] @ frozen, x[1]

    def third(weight, x):
        return (x[0] * x[1]) @ weight

    def output_loss(output, batch):
        return jnp.mean((output - batch[1]) ** 2)

    def loss(params, state, batch, key, frozen):
        h, penalty, _ = first(params[0], batch[0])
        return output_loss(third(params[1], second(h, frozen)), batch) + penalty, state

    params = LAYERS[:2]
    task = Problem.from_loss(
        loss,
        params,
        PAIRS,
        n=3,
        frozen=LAYERS[2],
        stages=[first, second, third],
        output_loss=output_loss,
    )
    protocol = Pipeline("backprop", forward=1.0)
    result = simulate(task, "path", PETRA(0.1), protocol, stop=9.5, record=LAST)
    (batch,), key = pipelined(task).batch(0, 0)
    gradient, _ = jax.jit(jax.grad(loss, has_aux=True))(params, None, batch, key, LAYERS[2])
    assert_close(result.model(), jax.tree.map(lambda x, g: x - 0.1 * g, params, gradient))


@pytest.mark.slow
def test_tied_weights_are_summed_under_feedback_and_rejected_in_pipelines():
    def loss(weight, batch):
        return jnp.mean((batch[0] @ weight @ weight - batch[1]) ** 2)

    task = Problem.from_loss(loss, LAYERS[0], PAIRS, n=2, stages=[linear, linear])
    arguments = (LAYERS[0], task.device_shards, 0, jax.random.key(0), 0)
    assert_close(
        jax.jit(task.oracle(Feedback("backprop")))(*arguments), jax.jit(task.gradient)(*arguments)
    )
    with raises_invalid("algorithm", "untie"):
        simulate(task, "path", PETRA(0.1), stop=9.0)


@pytest.mark.slow
def test_state_that_no_stage_updates_is_reported():
    def loss(params, state, batch, key):
        return mlp_loss(params, batch), state | {"mean": batch[0].mean()}

    with pytest.warns(UserWarning, match="updates mean, but no stage"):
        Problem.from_loss(
            loss,
            LAYERS,
            PAIRS,
            n=3,
            state={"mean": 0.0, "key": jax.random.key(0)},
            evaluate=lambda params, state, batch: mlp_loss(params, batch),
            stages=[linear, jnp.tanh, linear, linear],
        )


@pytest.mark.slow
def test_invalid_stages():
    with raises_invalid("stages", "reproduce"):
        mlp_problem([linear, linear, linear])
    with raises_invalid("stages", "No stage uses"):
        mlp_problem([linear, jnp.tanh, linear])
    with raises_invalid("stages", "inverse"):
        mlp_problem([linear, jnp.tanh, Stage(None, linear, linear), linear])
    with raises_invalid("stages[1]"):
        mlp_problem([linear, lambda weight, x: x.T @ weight, linear])
    with raises_invalid("problem.n", got=5):
        pipelined(mlp_problem(n=5))
    with raises_invalid("problem", "PETRA"):
        simulate(mlp_problem(None), "path", PETRA(0.1), stop=9.0)
    with raises_invalid("problem", "feedback"):
        simulate(mlp_problem(None), "path", SGD(0.1, feedback="dfa"), stop=9.0)


@pytest.mark.xslow
@pytest.mark.parametrize("compute", [DeviceTime("A100-SXM4-40GB", efficiency=1e-6), MeasuredTime()])
def test_each_stage_takes_the_time_of_its_own_workload(compute):
    task = mlp_problem(params=[weights(3, 4), weights(4, 12), weights(12, 3)])
    protocol = Pipeline("backprop")
    result = simulate(
        task,
        "path",
        PETRA(0.01),
        protocol,
        cluster=Cluster(compute),
        stop=StopAtGradients(3),
        record=LAST,
    )
    first, second = result.trace.duration_s[:2]
    # A stage's times follow its total work. The second matrix is four times as large, and takes
    # part in three products instead of two, because the first stage needs no input gradient.
    assert second / first == pytest.approx(4 * 3 / 2, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    "compute", [DeviceTime("A100-SXM4-40GB", efficiency=1e-6), MeasuredTime(measured_s=1.0)]
)
def test_the_time_of_a_whole_gradient_is_divided_among_stages_with_given_passes(compute):
    default, given = (
        simulate(
            mlp_problem(params=[weights(3, 4), weights(4, 12), weights(12, 3)]),
            "path",
            PETRA(0.01),
            protocol,
            cluster=Cluster(compute),
            stop=StopAtGradients(3),
            record=LAST,
        )
        for protocol in (Pipeline("backprop"), Pipeline("backprop", forward=1.0))
    )
    np.testing.assert_array_equal(given.trace.time_s, default.trace.time_s)


@pytest.mark.xslow
def test_a_pipeline_queues_for_an_optical_unit():
    algorithm = DFA(0.1, feedback={"matrix": "optical"})
    result = simulate(
        mlp_problem(data=(PAIRS[0], PAIRS[0])),
        "complete",
        algorithm,
        cluster="opu_rack",
        stop=StopAtGradients(20),
        record=LAST,
    )
    assert result.trace.counts["request"] >= 20
    assert result.metrics["loss"][0, -1] < result.metrics["loss"][0, 0]


@pytest.mark.parametrize("order", [[], ["without_init"]])
def test_missing_stages_and_missing_initializers_are_each_rejected(order):
    with raises_invalid("definitions"):
        from_stages(
            {"without_init": Stage(init=None, apply=lambda params, x: x)}, order, PAIRS, n=1
        )
