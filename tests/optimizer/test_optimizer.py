"""Tests of weight decay, its masks and learning-rate schedules against explicit recursions."""

from __future__ import annotations

import functools
import inspect
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from decentral import A2CiD2, Gossip, Record, Trace, problem, replay, simulate
from decentral.algorithm import DiLoCo
from decentral.experiment.spec import load_spec
from decentral.optimizer import LearningRateSchedule, Optimizer, optimizers
from decentral.optimizer.base import as_optimizer
from decentral.optimizer.catalog import CONTRIBUTED
from decentral.problem import moe
from decentral.simulation.hyperparameters import hyperparameters
from decentral.topology import named
from decentral.trace.merging import merge
from tests.helpers.compiler import usual_jit
from tests.helpers.errors import raises_invalid

GOYAL = {"kind": "goyal", "warmup_steps": 10, "factor": 4.0, "milestones": [20, 35], "decay": 0.1}
SGD = {
    "kind": "sgd",
    "learning_rate": 0.1,
    "momentum": 0.9,
    "weight_decay": 0.05,
    "schedule": GOYAL,
}


def goyal(k: int) -> float:
    """Return the factor of the learning rate at update k in the schedule of Goyal et al."""
    if k < 10:
        return 1 + 3 * k / 10
    return 4.0 * 0.1 ** ((k >= 20) + (k >= 35))


def by_hand(
    x: np.ndarray, gradients: np.ndarray, learning_rate: float, decayed: bool = True
) -> np.ndarray:
    """Run PyTorch's SGD, whose momentum buffer accumulates gradient + weight_decay * x."""
    buffer = np.zeros_like(x)
    for k, gradient in enumerate(gradients):
        buffer = 0.9 * buffer + gradient + 0.05 * x * decayed
        x = x - learning_rate * goyal(k) * buffer
    return x


def descend(optimizer: Optimizer, params, gradients):
    """Return the parameters after a jitted step for each gradient, and the number of times that
    the step was traced.
    """
    traced = []

    @usual_jit
    def step(optimizer, params, state, gradient):
        traced.append(1)
        return optimizer.descend(params, gradient, state)

    state = optimizer.transformation().init(params)
    for gradient in gradients:
        params, state = step(optimizer, params, state, gradient)
    return params, len(traced)


@pytest.mark.slow
def test_sgd_with_decay_momentum_and_goyal_is_the_recursion():
    rng = np.random.default_rng(0)
    x, gradients = rng.standard_normal(7), rng.standard_normal((50, 7))
    found, traced = descend(as_optimizer(SGD), jnp.asarray(x), gradients)
    np.testing.assert_allclose(found, by_hand(x, gradients, 0.1), rtol=1e-12, atol=1e-12)
    assert traced == 1


@pytest.mark.slow
@pytest.mark.parametrize("decay", ["all", "matrices"])
def test_the_mask_leaves_out_vectors(decay):
    rng = np.random.default_rng(1)
    shapes = {"bias": (4,), "weights": (4, 3), "kernel": (2, 2, 1, 3), "scale": ()}
    x = {name: rng.standard_normal(shape) for name, shape in shapes.items()}
    gradients = [
        {name: rng.standard_normal(shape) for name, shape in shapes.items()} for _ in range(30)
    ]
    found, _ = descend(
        as_optimizer(SGD | {"decay": decay}), jax.tree.map(jnp.asarray, x), gradients
    )
    for name, shape in shapes.items():
        expected = by_hand(
            x[name], [g[name] for g in gradients], 0.1, decay == "all" or len(shape) >= 2
        )
        np.testing.assert_allclose(found[name], expected, rtol=1e-11, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sgd", "adamw"])
def test_the_stacked_biases_of_a_mixtures_experts_are_biases(kind):
    """With a zero gradient, a step multiplies a tensor by 1 - 0.1 * 0.5 if it has weight decay,
    and by 1 otherwise.
    """
    shapes = jax.eval_shape(moe(1, width=8, experts=3, sequences=64).initial, jax.random.key(0))
    ones, zeros = (
        jax.tree.map(lambda leaf, fill=fill: jnp.full(leaf.shape, fill), shapes)
        for fill in (1.0, 0.0)
    )
    optimizer = Optimizer(kind, learning_rate=0.1, weight_decay=0.5, decay="matrices")
    found, _ = descend(optimizer, ones, [zeros])
    leaves = jax.tree_util.tree_leaves_with_path(found)
    assert any(path[-1].key == "bias" and leaf.ndim == 2 for path, leaf in leaves), "there is one"
    for path, leaf in leaves:
        decayed = leaf.ndim >= 2 and path[-1].key != "bias"
        np.testing.assert_allclose(leaf, 0.95 if decayed else 1.0, rtol=1e-6, err_msg=str(path))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "mask"), [("adamw", "mask"), ("lamb", "mask"), ("lars", "weight_decay_mask")]
)
def test_optimizers_with_a_decay_of_their_own_keep_it(kind, mask):
    rng = np.random.default_rng(2)
    x = {
        "bias": jnp.asarray(rng.standard_normal(3)),
        "weights": jnp.asarray(rng.standard_normal((3, 2))),
    }
    gradients = [jax.tree.map(jnp.sin, x), jax.tree.map(jnp.cos, x), x]
    ours, _ = descend(
        Optimizer(kind, learning_rate=0.1, weight_decay=0.3, decay="matrices"), x, gradients
    )
    own = getattr(optax, kind)(0.1, weight_decay=0.3, **{mask: {"bias": False, "weights": True}})
    theirs, _ = descend(Optimizer(own), x, gradients)
    jax.tree.map(np.testing.assert_array_equal, ours, theirs)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ({"kind": "constant"}, lambda k: 1.0),
        (
            {"kind": "step", "milestones": [3, 5], "decay": 0.5},
            lambda k: 0.5 ** ((k >= 3) + (k >= 5)),
        ),
        (
            {"kind": "cosine", "steps": 8, "final": 0.2},
            lambda k: 0.2 + 0.4 * (1 + np.cos(np.pi * min(k, 8) / 8)),
        ),
        (
            {"kind": "goyal", "warmup_steps": 4, "factor": 0.5, "milestones": [4]},
            lambda k: 1 - k / 8 if k < 4 else 0.05,
        ),
        ({"kind": "goyal", "warmup_steps": 0, "factor": 2.0}, lambda k: 2.0),
    ],
)
def test_schedules_are_their_formulas(table, expected):
    schedule = LearningRateSchedule(**table)
    np.testing.assert_allclose(
        [float(schedule(k)) for k in range(12)], [expected(k) for k in range(12)], rtol=1e-14
    )


# -- in runs ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_seeds_with_different_hyperparameters_equal_single_runs():
    quadratic = problem.quadratic(n=4, d=3, seed=0)
    numbers = itertools.product((0.01, 0.02), (1.0, 3.0))
    tables = [
        SGD | {"learning_rate": rate, "schedule": GOYAL | {"factor": f}} for rate, f in numbers
    ]
    algorithms = [Gossip(optimizer=as_optimizer(table)) for table in tables]
    first = simulate(quadratic, named("ring", n=4), algorithms[0], stop=30.0, seeds=[0, 1, 2, 3])
    together = replay(first.trace, quadratic, algorithms)
    for index, algorithm in enumerate(algorithms):
        alone = replay(first.trace.of_seed(index), quadratic, algorithm)
        for name in ("distance_to_optimum", "consensus_distance"):
            np.testing.assert_allclose(
                together.metrics[name][index], alone.metrics[name][0], rtol=1e-10, atol=1e-13
            )


@pytest.mark.slow
def test_decay_and_schedule_reach_both_variables_of_a2cid2():
    """Without exchanges, x and x_tilde take the same steps, whose weight decay is
    computed from x.
    """
    algorithm = A2CiD2(optimizer=as_optimizer(SGD), eta=0.1, alpha_tilde=0.5)
    rng = np.random.default_rng(3)
    x, gradients = rng.standard_normal(5), rng.standard_normal((40, 5))
    key = jax.random.key(0)
    state = algorithm.init(jnp.asarray(x), key)
    for gradient in gradients:
        state = algorithm.update(state, jnp.asarray(gradient), key)
    for found in (state.x, state.x_tilde):
        np.testing.assert_allclose(found, by_hand(x, gradients, 0.1), rtol=1e-11, atol=1e-12)


@pytest.mark.slow
def test_the_schedule_multiplies_the_theorys_step():
    quadratic = problem.quadratic(n=4, d=3, seed=0)
    open_rate = {"kind": "sgd", "schedule": {"kind": "step", "milestones": [5]}}
    result = simulate(
        quadratic,
        named("ring", n=4),
        Gossip(optimizer=as_optimizer(open_rate)),
        stop=1.0,
        seeds=[0],
    )
    found = result.algorithms[0].optimizer
    assert found.arguments["learning_rate"] > 0
    assert found.arguments["schedule"] == LearningRateSchedule("step", milestones=[5])


# -- in files --------------------------------------------------------------------------------------


def test_a_spec_makes_it_and_gets_it_back():
    table = SGD | {"decay": "matrices"}
    tables = {
        "name": "decayed",
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "d": 3},
        "stop": {"kind": "time", "time_s": 1.0},
        "algorithm": [{"kind": "gossip", "optimizer": table}],
    }
    (algorithm,) = load_spec(tables).algorithms.values()
    given = hyperparameters([algorithm])["optimizer"]
    assert given == table
    again = load_spec(tables | {"algorithm": [{"kind": "gossip", "optimizer": given}]})
    assert again.algorithms["gossip"] == algorithm


def test_flattening_gives_back_what_was_there():
    optimizer = as_optimizer(SGD | {"decay": "matrices"})
    leaves, tree = jax.tree.flatten(optimizer)
    assert jax.tree.unflatten(tree, leaves) == optimizer
    assert sorted(leaves) == [0.05, 0.1, 0.1, 0.9, 4.0]
    assert jax.tree.structure(as_optimizer(SGD | {"decay": "matrices", "learning_rate": 1})) == tree


@pytest.mark.parametrize(
    ("table", "rejected"),
    [
        (
            {"schedule": {"kind": "goyl", "warmup_steps": 1}},
            raises_invalid("optimizer.schedule.kind", "'goyal'"),
        ),
        ({"schedule": {}}, raises_invalid("optimizer.schedule.kind", got=None)),
        ({"schedule": "goyal"}, raises_invalid("optimizer.schedule")),
        (
            {"schedule": GOYAL | {"warmup": 3}},
            raises_invalid("optimizer.schedule.warmup", "'warmup_steps'"),
        ),
        ({"schedule": {"kind": "step"}}, raises_invalid("optimizer.schedule.milestones")),
        (
            {"schedule": GOYAL | {"milestones": [30, 20]}},
            raises_invalid("optimizer.schedule.milestones", got=[30, 20]),
        ),
        (
            {"schedule": GOYAL | {"milestones": [5]}},
            raises_invalid("optimizer.schedule.milestones", 10, got=[5]),
        ),
        (
            {"schedule": GOYAL | {"milestones": 30}},
            raises_invalid("optimizer.schedule.milestones", got=30),
        ),
        (
            {"schedule": GOYAL | {"milestones": [-1, 20]}},
            raises_invalid("optimizer.schedule.milestones", got=-1),
        ),
        (
            {"schedule": GOYAL | {"warmup_steps": -1}},
            raises_invalid("optimizer.schedule.warmup_steps", got=-1),
        ),
        (
            {"schedule": GOYAL | {"factor": -1.0}},
            raises_invalid("optimizer.schedule.factor", got=-1.0),
        ),
        (
            {"schedule": {"kind": "cosine", "steps": 0}},
            raises_invalid("optimizer.schedule.steps", got=0),
        ),
        ({"weight_decay": -0.1}, raises_invalid("optimizer.weight_decay", got=-0.1)),
        (
            {"weight_decay": 0.1, "decay": "matrix"},
            raises_invalid("optimizer.decay", "'matrices'", got="matrix"),
        ),
        ({"decay": "matrices"}, raises_invalid("optimizer.decay", "weight_decay", got="matrices")),
        ({"wieght_decay": 0.1}, raises_invalid("optimizer.wieght_decay", "'weight_decay'")),
        ({"momentum": 1.0}, raises_invalid("optimizer.momentum", 1, got=1.0)),
        ({"momentum": float("nan")}, raises_invalid("optimizer.momentum", got=float("nan"))),
        ({"nesterov": "maybe"}, raises_invalid("optimizer.nesterov", got="maybe")),
        (
            {"kind": "adam", "mu_dtype": 0.1},
            raises_invalid("optimizer.mu_dtype", "bfloat16", got=0.1),
        ),
        (
            {"kind": "adam", "mu_dtype": "bfloat"},
            raises_invalid("optimizer.mu_dtype", "bfloat16", got="bfloat"),
        ),
        ({"kind": "adamw", "mask": True}, raises_invalid("optimizer.mask", '"matrices"', got=True)),
        ({"kind": "noisy_sgd", "key": 0.5}, raises_invalid("optimizer.key", got=0.5)),
        ({"kind": "scale_by_rprop"}, raises_invalid("optimizer.kind", got="scale_by_rprop")),
    ],
)
def test_bad_input_is_rejected(table, rejected):
    with rejected:
        as_optimizer(table)


def test_a_decay_of_the_functions_own_stays_a_number():
    assert Optimizer("rmsprop", learning_rate=0.1, decay=0.5).arguments["decay"] == 0.5


@pytest.mark.slow
@pytest.mark.sample("adafactor", "noisy_sgd", "rmsprop", "sign_sgd", "muon")
@pytest.mark.parametrize(
    "kind", [kind for kind in optimizers() if kind not in ("learned", *CONTRIBUTED)]
)
def test_every_optimizer_descends_and_takes_its_own_defaults(kind):
    """The optimizer is jitted as in a run, so its numeric arguments are traced."""
    accepted = inspect.signature(optimizers()[kind]).parameters
    given = {name: p.default for name, p in accepted.items() if name != "learning_rate"}
    start = {"weights": jnp.ones((3, 2)), "bias": jnp.ones(2)}

    @jax.jit
    def after(optimizer):
        def step(_, carry):
            x, state = carry
            return optimizer.descend(x, x, state)  # the gradient of |x|^2 / 2

        return jax.lax.fori_loop(0, 3, step, (start, optimizer.transformation().init(start)))[0]

    plain, same = (after(Optimizer(kind, learning_rate=0.01, **own)) for own in ({}, given))
    assert all((leaf < 1).all() for leaf in jax.tree.leaves(plain)) or kind == "noisy_sgd"
    jax.tree.map(functools.partial(np.testing.assert_allclose, rtol=1e-12), plain, same)


def test_the_moments_may_have_fewer_bits():
    optimizer = Optimizer("adam", learning_rate=0.1, mu_dtype="bfloat16")
    dtypes = {
        str(leaf.dtype) for leaf in jax.tree.leaves(optimizer.transformation().init(jnp.ones(2)))
    }
    assert dtypes == {"int32", "bfloat16", "float64"}


@pytest.mark.slow
def test_noisy_workers_draw_noise_of_their_own():
    """After one zero gradient, each worker's parameters are N(0, eta) noise.

    The false-alarm rate at 5 sigma is 1e-6.
    """
    n, d = 8, 1000
    flat = problem.Quadratic.of(np.zeros(n), np.zeros((n, d)))
    trace = merge(
        [
            Trace.from_arrays(np.ones(n), np.zeros(n), np.arange(n)[:, None], n_workers=n, seed=s)
            for s in (0, 1)
        ]
    )
    noisy = {"kind": "noisy_sgd", "learning_rate": 1.0, "eta": 4.0}
    x = np.asarray(replay(trace, flat, Gossip(optimizer=noisy), record=Record(count=1)).final.x)
    assert x.shape == (2 * n, d)
    products = x @ x.T / (4.0 * d)
    np.testing.assert_allclose(products, np.eye(2 * n), atol=5 * (2 / d) ** 0.5)


def test_an_outer_step_has_no_noise_of_its_own():
    noisy = {"kind": "noisy_sgd", "learning_rate": 1.0}
    with raises_invalid("outer_optimizer.kind"):
        DiLoCo(optimizer=SGD, outer_optimizer=noisy).resolve(None, None)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sign_sgd", "signum", "rprop"])
def test_weight_decay_of_sign_based_optimizers_is_decoupled(kind):
    params, gradient = (
        {"w": jnp.full((1, 1), 3.0), "b": jnp.full(1, 3.0)},
        {"w": -jnp.ones((1, 1)), "b": -jnp.ones(1)},
    )

    def stepped(**arguments):
        optimizer = Optimizer(kind, learning_rate=0.1, **arguments)
        return optimizer.descend(params, gradient, optimizer.transformation().init(params))[0]

    plain, decayed = stepped(), stepped(weight_decay=2.0, decay="matrices")
    np.testing.assert_allclose(decayed["w"], plain["w"] - 0.1 * 2.0 * 3.0)
    np.testing.assert_allclose(decayed["b"], plain["b"])


@pytest.mark.slow
def test_decoupled_weight_decay_follows_the_schedule():
    schedule = {"kind": "step", "milestones": [1], "decay": 0.5}
    optimizer = Optimizer("sign_sgd", learning_rate=0.1, weight_decay=2.0, schedule=schedule)
    x = jnp.ones(1)
    state = optimizer.transformation().init(x)
    for _ in range(2):
        x, state = optimizer.descend(x, jnp.zeros(1), state)
    np.testing.assert_allclose(x, 0.8 * 0.9)


@pytest.mark.parametrize(
    "arguments", [{"shape_scaling": "wide"}, {"shape_scaling": "ratio", "consistent_rms": 0.2}]
)
def test_invalid_shape_scaling_of_muon(arguments):
    with raises_invalid("optimizer.shape_scaling"):
        Optimizer("muon", learning_rate=0.1, **arguments)
