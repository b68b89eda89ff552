"""Every optimizer of optax equals a plain optax loop or is rejected, and masks work with
every algorithm.
"""

import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from optax import contrib

import decentral as dc
from decentral.optimizer import Optimizer, optimizers
from decentral.optimizer.support import REJECTED

START = {"body": np.array([[1.0, -2.0, 0.3], [0.5, 3.0, 0.7]]), "head": np.array([0.5, -1.0])}
STEPS = 5
SLOW = pytest.mark.slow
GROUPS = optax.partition(
    {"on": optax.adam(0.1), "off": optax.set_to_zero()}, {"body": "off", "head": "on"}
)


def objective(params):
    return jnp.sum(params["body"] ** 2) + jnp.sum(params["head"] ** 4)


@functools.cache
def problem():
    def loss(params, state, batch, key):
        return objective(params) * batch.mean(), state

    return dc.Problem.from_loss(
        loss, START, np.ones(4), n=2, validation=np.ones(2), dtype="float64"
    )


def simulate(algorithm, steps=STEPS):
    graph = dc.topology.named("complete", n=2)
    stop = dc.StopAtGradients(2 * steps)
    return dc.simulate(problem(), graph, algorithm, stop=stop, record=dc.Record(count=1))


def plain_loop(transformation, steps=STEPS, params=START):
    @jax.jit
    def step(params, state):
        gradient = jax.grad(objective)(getattr(params, "fast", params))
        updates, state = transformation.update(gradient, state, params)
        return optax.apply_updates(params, updates), state

    state = transformation.init(params)
    for _ in range(steps):
        params, state = step(params, state)
    if isinstance(state, contrib.ScheduleFreeState):
        return contrib.schedule_free_eval_params(state, params)
    return params


def assert_same_steps(params, expected):
    for name, start in START.items():
        np.testing.assert_allclose(
            params[name] - start, expected[name] - start, rtol=1e-4, atol=1e-12
        )


def assert_trains_to(result, expected):
    assert_same_steps(result.model(), expected)
    assert result.metrics["validation_loss"][0, -1] == pytest.approx(
        float(objective(expected)), rel=1e-5
    )


def test_every_optimizer_of_optax_has_been_reviewed():
    names = {
        name
        for module in (optax, contrib)
        for name, function in vars(module).items()
        if inspect.isfunction(getattr(function, "func", function))
        and not name.startswith(("_", "scale_by_"))
        if any(
            key.endswith(("learning_rate", "_optimizer"))
            for key in inspect.signature(function).parameters
        )
    }
    assert names == {*optimizers(), *REJECTED} - {"learned", "reduce_on_plateau"}


@SLOW
@pytest.mark.sample("acprop", "adabelief", "adadelta", "muon", "rmsprop", "schedule_free_sgd")
@pytest.mark.parametrize("kind", sorted(set(optimizers()) - {"learned", "noisy_sgd"}))
def test_a_name_equals_a_plain_loop(kind):
    """The hyperparameters are traced and the state is carried through a loop, as in a run."""
    transformation = (vars(optax) | vars(contrib))[kind](learning_rate=0.05)
    dc.SGD(transformation).resolve(problem(), None)

    @jax.jit
    def train(algorithm):
        def step(_, state):
            return algorithm.update(state, jax.grad(objective)(algorithm.query_point(state)), None)

        return algorithm.eval_params(jax.lax.fori_loop(0, STEPS, step, algorithm.init(START, None)))

    algorithm = dc.SGD({"kind": kind, "learning_rate": 0.05}).resolve(problem(), None)
    assert_same_steps(train(algorithm), plain_loop(transformation))


@SLOW
@pytest.mark.sample("transformation0", "transformation1")
@pytest.mark.parametrize(
    "transformation",
    [
        optax.MultiSteps(optax.adam(0.1), 2),
        optax.chain(optax.sgd(0.1), optax.ema(0.5)),
        contrib.mechanize(optax.adam(1.0)),
        optax.lbfgs(0.1, linesearch=None),
        optax.apply_if_finite(optax.inject_hyperparams(optax.adam)(0.1), 3),
    ],
)
def test_wrappers_equal_a_plain_loop(transformation):
    assert_trains_to(simulate(dc.SGD(transformation)), plain_loop(transformation))


@pytest.mark.slow
@pytest.mark.parametrize(
    "method",
    [
        lambda given: dc.LocalSGD(given, local_steps=1, accumulators="average"),
        lambda given: dc.DiLoCo(1.0, local_steps=1, outer_optimizer=given),
        lambda given: dc.SGD(optax.partition({0: given, 1: given}, {"body": 0, "head": 1})),
    ],
)
def test_schedule_free_is_evaluated_at_its_average(method):
    transformation = contrib.schedule_free_adamw(0.1)
    assert_trains_to(simulate(method(transformation)), plain_loop(transformation))


@SLOW
def test_lookahead_and_sam_are_evaluated_at_their_last_full_step():
    lookahead = optax.lookahead(optax.adam(0.1), 2, 0.5)
    expected = plain_loop(lookahead, params=optax.LookaheadParams.init_synced(START)).slow
    assert_trains_to(simulate(dc.SGD(lookahead)), expected)
    sam = contrib.sam(optax.sgd(0.1), optax.sgd(0.05))
    assert_trains_to(simulate(dc.SGD(sam)), plain_loop(sam, STEPS - 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "reason"),
    [
        ("polyak_sgd", "needs the loss"),
        (contrib.momo, "needs the loss"),
        (optax.polyak_sgd(), "needs the loss"),
        (optax.lbfgs(), "needs the loss"),
        (contrib.momo_adam(), "needs the loss"),
        (contrib.sophia(0.1), "needs the loss"),
        (contrib.sam(optax.sgd(0.1), optax.sgd(0.1), opaque_mode=True), "needs the loss"),
        (optax.chain(optax.sgd(0.1), contrib.reduce_on_plateau()), "needs the loss"),
        (contrib.dpsgd(0.1, 1.0, 1.0, 0), "per example"),
        (optax.chain(optax.lookahead(optax.sgd(0.1), 2, 0.5)), "outermost"),
        (optax.masked(optax.sgd(0.1), {"tail": True}), "structure of the model"),
        ("cocob", "would undo"),
        ("schedule_free_sgd", "would undo"),
        (contrib.madgrad(0.1), "would undo"),
        ("prodigy", "reset would"),
    ],
)
def test_unusable_optimizers_are_rejected(optimizer, reason):
    with pytest.raises(dc.InvalidInput, match=reason):
        simulate(dc.LocalSGD(optimizer, accumulators="reset"))


@pytest.mark.slow
def test_a_reset_keeps_gradients_that_wait_for_a_step():
    optimizer = Optimizer(optax.MultiSteps(optax.sgd(1.0), 2))
    x = jnp.ones(2)
    _, state = optimizer.descend(x, x, optimizer.transformation().init(x))
    np.testing.assert_allclose(optimizer.descend(x, 3 * x, optimizer.reset(x, state))[0], -1)


@SLOW
@pytest.mark.parametrize("accumulators", ["reset", "average"])
def test_a_mask_may_be_a_tree(accumulators):
    arguments = {"learning_rate": 0.1, "weight_decay": 0.5, "mask": {"body": True, "head": False}}
    algorithm = dc.LocalSGD(
        Optimizer("adamw", **arguments), local_steps=STEPS, accumulators=accumulators
    )
    assert_trains_to(simulate(algorithm), plain_loop(optax.adamw(**arguments)))


@SLOW
@pytest.mark.parametrize(
    "algorithm",
    [
        dc.A2CiD2(GROUPS, rescale="realized_rate"),
        dc.ACCO(GROUPS),
        dc.DiLoCo(0.1, local_steps=2, outer_optimizer=GROUPS),
        dc.StreamingDiLoCo(GROUPS, local_steps=2, fragments=2, accumulators="reset"),
    ],
)
def test_groups_freeze_and_train(algorithm):
    params = simulate(algorithm, steps=6).model()
    np.testing.assert_allclose(params["body"], START["body"])
    assert objective(params) < objective(START) - 0.1
