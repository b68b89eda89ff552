"""Tests of the learned optimizer: agreement with the released code, the optax interface, and
meta-parameter files.
"""

from __future__ import annotations

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from safetensors.numpy import save_file

from decentral import Gossip, Trace, problem, replay
from decentral.experiment.spec import load_spec
from decentral.optimizer import blocks
from decentral.optimizer.base import Optimizer, as_optimizer
from decentral.optimizer.learned import learned, time_features
from decentral.optimizer.meta_parameters import (
    SHIPPED,
    MetaParameters,
    hand_made,
    initial_meta_parameters,
    load_meta_parameters,
    provenance,
    save_meta_parameters,
)
from decentral.simulation.hyperparameters import hyperparameters
from decentral.storage.formats import FORMAT, NewerFormat
from decentral.trace.merging import merge
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import DATA

TENSORS = ("w", "sq", "b", "conv", "s")
NUMBERS = {
    name: argument.default
    for name, argument in inspect.signature(learned).parameters.items()
    if name not in ("meta_parameters", "step_multiplier")
}
"""The numeric arguments of ``learned``.

They are always passed, so that most tests share one compiled program.
"""
with np.load(DATA / "mulo_update.npz") as file:
    recorded = dict(file)
    """Gradients and meta-parameters, with the results that the released code computed from them."""


@jax.jit
def _descend(meta, params, gradients, multipliers, numbers):
    transformation = learned(meta, **numbers)

    def step(carry, gradient):
        params, state = carry
        updates, state = transformation.update(gradient, state, params)
        updates = jax.tree.map(jnp.multiply, multipliers, updates)
        return (jax.tree.map(jnp.add, params, updates), state), updates

    (params, state), updates = jax.lax.scan(step, (params, transformation.init(params)), gradients)
    return params, state, updates


def descend(meta, params, gradients, multipliers=None, step_multiplier=0.001, **numbers):
    """Apply each tensor's stacked gradients, scaling the updates by its multiplier, and
    return ``(params, state, updates)``.
    """
    dtype = next(iter(params.values())).dtype
    numbers = {"step_multiplier": step_multiplier, **NUMBERS, **numbers}
    multipliers = multipliers or dict.fromkeys(params, 1.0)
    as_arrays = jax.tree.map(lambda number: np.asarray(number, dtype), (multipliers, numbers))
    return _descend(meta, params, gradients, *as_arrays)


def some():
    """Return parameter tensors of three different ranks and three gradients for
    each, in float64.
    """
    rng = np.random.default_rng(0)
    shapes = {"kernel": (2, 5, 4), "bias": (6,), "scale": ()}
    params = {name: jnp.asarray(rng.standard_normal(shape)) for name, shape in shapes.items()}
    gradients = {
        name: jnp.asarray(rng.standard_normal((3, *shape))) for name, shape in shapes.items()
    }
    return params, gradients


def some_meta(seed: int = 0) -> MetaParameters:
    """Return meta-parameters with random weights, biases and decays."""
    rng = np.random.default_rng(seed)
    meta = initial_meta_parameters(jax.random.key(seed), 4)
    return jax.tree.map(
        lambda leaf: np.float32(leaf + 0.05 * rng.standard_normal(leaf.shape)), meta
    )


def close(found, expected, tolerance: float) -> None:
    for a, b in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(a, b, rtol=tolerance, atol=tolerance)


# -- agreement with the released code --------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "theta", "step_multiplier", "scale"),
    [
        ("sp4", "sp4", 0.001, 1.0),
        ("sp32", "sp32", 0.001, 1.0),
        ("mu32", "sp32", 0.01, 1.0),
        ("mu32small", "sp32", 0.01, 1e-4),
    ],
)
def test_six_steps_are_those_of_the_released_code(case, theta, step_multiplier, scale):
    """The steps were recorded from AdafacMLPLOpt (google/learned_optimization) and MuAdafacMLPLOpt
    (µLO) in float32.

    They cover five tensor shapes.
    """
    params = {name: jnp.asarray(recorded[f"p0_{name}"]) for name in TENSORS}
    multipliers = {
        name: float(recorded[f"mult_{name}"]) if case.startswith("mu") else 1.0 for name in TENSORS
    }
    gradients = {
        n: np.stack([recorded[f"g{t}_{n}"] for t in range(6)]) * np.float32(scale) for n in TENSORS
    }
    layers = tuple(
        (recorded[f"{theta}_theta_w{k}"], recorded[f"{theta}_theta_b{k}"]) for k in range(3)
    )
    decays = (recorded[f"{theta}_theta_{name}_decays"] for name in ("momentum", "rms", "adafactor"))
    meta = MetaParameters(layers, *decays)
    found, state, _ = descend(meta, params, gradients, multipliers, step_multiplier)
    for name in TENSORS:
        moved = recorded[f"{case}_p6_{name}"] - recorded[f"p0_{name}"]
        error = np.linalg.norm(found[name] - recorded[f"{case}_p6_{name}"]) / np.linalg.norm(moved)
        assert found[name].dtype == np.float32
        assert error < 1e-4, (name, error)
        averages = {"m": state.momentum[name], "rms": state.rms[name][None]}
        kinds = ("vrow", "vcol") if len(state.adafactor[name]) == 2 else ("vdiag",)
        for key, average in (
            averages | dict(zip(kinds, state.adafactor[name], strict=True))
        ).items():
            expected = recorded[f"{case}_{key}_{name}"]
            np.testing.assert_allclose(
                np.moveaxis(average, 0, -1), expected, rtol=1e-4, atol=1e-7 * scale
            )


@pytest.mark.slow
def test_features_of_time_are_those_of_the_released_code():
    for count, expected in zip((0, 1, 10, 1000), recorded["tanh_embedding_t0_t10"], strict=True):
        np.testing.assert_allclose(time_features(np.int32(count), np.float32), expected, rtol=1e-6)


@pytest.mark.slow
def test_without_epsilons_the_update_does_not_see_the_scale_of_gradients():
    params, gradients = some()
    smaller = jax.tree.map(lambda g: g * 1e-6, gradients)
    no_epsilons = {name: 0.0 for name in NUMBERS if name.endswith("_epsilon")}
    updates = [descend(some_meta(), params, g, **no_epsilons)[2] for g in (gradients, smaller)]
    close(updates[1], updates[0], 1e-12)
    assert float(jnp.abs(updates[0]["kernel"]).max()) > 1e-5


@pytest.mark.slow
def test_the_hand_made_one_is_momentum_over_its_root_mean_square():
    params, gradients = some()
    found = descend(hand_made(), params, gradients, step_multiplier=0.1)[0]
    for name, expected in params.items():
        expected, momentum, square = np.asarray(expected), 0.0, 0.0
        for gradient in np.asarray(gradients[name]):
            momentum, square = 0.9 * momentum + 0.1 * gradient, 0.999 * square + 0.001 * gradient**2
            ratio = momentum / np.sqrt(square + 1e-6)
            expected = expected - 0.1 * ratio / np.sqrt(1e-5 + np.mean(ratio**2))
        np.testing.assert_allclose(found[name], expected, rtol=1e-13, atol=1e-13)


@pytest.mark.slow
def test_blocks_of_a_tensor_are_the_tensor(monkeypatch):
    """Blockwise updates equal whole ones, for a kernel whose first axis is the largest
    and for a vector.

    There are two blocks along the rows and along the other axis, and the last blocks overlap
    their predecessors.
    """
    rng = np.random.default_rng(2)
    params = {
        name: jnp.asarray(rng.standard_normal(shape))
        for name, shape in (("kernel", (5, 3, 3)), ("bias", (19,)))
    }
    whole = learned(some_meta())
    state, updates = whole.init(params), []
    for size in (blocks.BLOCK, 10):
        monkeypatch.setattr(blocks, "BLOCK", size)
        updates.append(jax.jit(learned(some_meta()).update)(params, state, params))
    close(updates[1], updates[0], 1e-12)


@pytest.mark.slow
def test_zero_gradients_give_finite_updates():
    params, gradients = some()
    for value in (0.0, 1.0):
        params = jax.tree.map(lambda leaf, value=value: jnp.full_like(leaf, value), params)
        everything = descend(some_meta(), params, jax.tree.map(jnp.zeros_like, gradients))
        assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(everything))


# -- meta-parameters and their files ---------------------------------------------------------------


@pytest.mark.slow
def test_meta_training_starts_as_in_the_released_code():
    meta = initial_meta_parameters(jax.random.key(0), 32)
    assert sum(leaf.size for leaf in jax.tree.leaves(meta)) == 2409
    (weight, bias), *_ = meta.layers
    assert np.abs(weight).max() <= 2 / np.sqrt(39)
    # The weights are truncated at two standard deviations. The tolerance is five standard errors.
    assert np.std(weight) * np.sqrt(39) == pytest.approx(0.88, abs=5 * 0.6 / np.sqrt(weight.size))
    assert not np.any(bias)
    assert not np.any(meta.momentum_decays)


@pytest.mark.slow
def test_meta_parameters_come_back_from_their_file(tmp_path):
    meta, path = initial_meta_parameters(jax.random.key(1), 6), tmp_path / "mine.npz"
    origin = {"seed": 1, "spec": {"a": [1]}}
    save_meta_parameters(path, meta, origin)
    loaded = load_meta_parameters(path)
    assert provenance(path) == origin
    assert loaded == load_meta_parameters(str(path)) != hand_made()
    assert all(map(np.array_equal, jax.tree.leaves(loaded), jax.tree.leaves(meta)))
    for name in SHIPPED:
        assert load_meta_parameters(name).name == name
        assert provenance(name)


def test_a_file_names_its_format_and_a_newer_one_is_refused(tmp_path):
    path = tmp_path / "mine.npz"
    save_meta_parameters(path, hand_made(), {})
    with np.load(path) as file:
        assert file["format"] == FORMAT
    np.savez(path, format=FORMAT + 1)  # A later format may have other arrays.
    for read in (load_meta_parameters, provenance):
        with pytest.raises(NewerFormat, match=rf"mine\.npz has format {FORMAT + 1}.*Upgrade"):
            read(path)


def test_a_file_that_holds_something_else_is_rejected(tmp_path):
    save_meta_parameters(tmp_path / "good.npz", hand_made(), {})
    with np.load(tmp_path / "good.npz") as file:
        good = dict(file)
    for change, rejected in (
        ({"b1": None}, raises_invalid("meta_parameters", "w0")),
        ({"w0": good["w0"][:28]}, raises_invalid("meta_parameters.w0", "(39, 4)", got=(28, 4))),
        ({"rms_decays": np.float32([np.nan])}, raises_invalid("meta_parameters.rms_decays")),
        ({"w2": np.array([["a", "b"]] * 4)}, raises_invalid("meta_parameters", "w2")),
        ({"w0": np.array([{}], object)}, raises_invalid("meta_parameters", "(1,)", "object")),
        ({"provenance": np.array("{")}, raises_invalid("meta_parameters", "bad.npz")),
        ({"format": np.array([1, 2])}, raises_invalid("format", "bad.npz", "damaged")),
    ):
        arrays = {name: array for name, array in (good | change).items() if array is not None}
        np.savez(tmp_path / "bad.npz", **arrays)
        with rejected:
            load_meta_parameters(tmp_path / "bad.npz")


@pytest.mark.slow
def test_what_cannot_be_loaded_saved_or_used_is_named(tmp_path):
    (tmp_path / "text.npz").write_text("not this")
    diverged = jax.tree.map(lambda leaf: jnp.asarray(leaf) * jnp.nan, hand_made())
    transformation = learned(hand_made())
    for rejected, call in (
        (
            raises_invalid("meta_parameters", "text.npz", "BadZipFile"),
            lambda: load_meta_parameters(tmp_path / "text.npz"),
        ),
        (
            raises_invalid("meta_parameters", "'hand_made'", got="handmade"),
            lambda: load_meta_parameters("handmade"),
        ),
        (
            raises_invalid("meta_parameters", "meta_parameters.npz"),
            lambda: load_meta_parameters(tmp_path),
        ),
        (
            raises_invalid("path", "mine.pkl", ".npz"),
            lambda: save_meta_parameters(tmp_path / "mine.pkl", hand_made(), {}),
        ),
        (
            raises_invalid("meta_parameters.w0"),
            lambda: save_meta_parameters(tmp_path / "mine.npz", diverged, {}),
        ),
        (
            raises_invalid("meta_parameters.layers", 0, 3),
            lambda: MetaParameters((), *jax.tree.leaves(hand_made())[-3:]),
        ),
        (
            raises_invalid("params", got=None),
            lambda: transformation.update(jnp.ones(3), transformation.init(jnp.ones(3))),
        ),
    ):
        with rejected:
            call()
    assert not (tmp_path / "mine.npz").exists()


# -- as a local optimizer --------------------------------------------------------------------------

TABLE = {"kind": "learned", "meta_parameters": "hand_made", "step_multiplier": 0.05}


@pytest.mark.slow
def test_a_table_and_the_optimizer_are_equivalent():
    optimizer = as_optimizer(TABLE)
    assert optimizer.as_dict() == TABLE
    assert optimizer == Optimizer("learned", meta_parameters=hand_made(), step_multiplier=0.05)
    assert optimizer != Optimizer("learned", meta_parameters=hand_made(), step_multiplier=0.1)
    for parametrization, size in (("standard", 0.001), ("mup", 0.01)):
        plain = Optimizer("learned", meta_parameters="hand_made", parametrization=parametrization)
        assert plain.arguments["step_multiplier"] == size
    assert not optimizer.needs_learning_rate
    other = optimizer.with_meta_parameters(some_meta())
    assert other == Optimizer("learned", meta_parameters=some_meta(), step_multiplier=0.05)


@pytest.mark.slow
def test_arguments_that_do_not_fit_are_named():
    for arguments, rejected in (
        (
            {"meta_parameters": None},
            raises_invalid("optimizer.meta_parameters", "hand_made", got=None),
        ),
        ({"meta_parameters": 3}, raises_invalid("optimizer.meta_parameters", got=3)),
        (
            {"meta_parameters": "hand_mad"},
            raises_invalid("optimizer.meta_parameters", "hand_made", got="hand_mad"),
        ),
        ({"step_multiplyer": 1}, raises_invalid("optimizer.step_multiplyer", "'step_multiplier'")),
        (
            {"learning_rate": 0.1},
            raises_invalid("optimizer.learning_rate", "step_multiplier", got=0.1),
        ),
        ({"step_multiplier": -1}, raises_invalid("optimizer.step_multiplier", 0)),
        ({"rms_epsilon": float("nan")}, raises_invalid("optimizer.rms_epsilon")),
        ({"feature_epsilon": True}, raises_invalid("optimizer.feature_epsilon")),
        ({"parametrization": "mu"}, raises_invalid("optimizer.parametrization", got="mu")),
    ):
        with rejected:
            Optimizer("learned", **{"meta_parameters": "hand_made"} | arguments)
    for one, given in (
        (as_optimizer(TABLE), "mulo_small"),
        (Optimizer("sgd", learning_rate=0.1), some_meta()),
    ):
        with raises_invalid("optimizer.meta_parameters"):
            one.with_meta_parameters(given)


@pytest.mark.slow
def test_a_schedule_multiplies_the_steps_and_weight_decay_joins_the_gradient():
    params, gradients = some()
    params, gradients = {"bias": params["bias"]}, {"bias": gradients["bias"]}
    schedule = {"kind": "step", "milestones": [2], "decay": 0.5}
    optimizer = as_optimizer(TABLE | {"schedule": schedule, "weight_decay": 0.1})
    state, own = optimizer.transformation().init(params), params
    plain, expected = learned(hand_made(), step_multiplier=0.05), params
    memory = plain.init(params)
    step, plain_step = jax.jit(optimizer.descend), jax.jit(plain.update)
    for t in range(3):
        gradient = jax.tree.map(lambda g, t=t: g[t], gradients)
        own, state = step(own, gradient, state)
        decayed = jax.tree.map(lambda g, p: g + 0.1 * p, gradient, expected)
        steps, memory = plain_step(decayed, memory, expected)
        expected = jax.tree.map(lambda p, s, f=0.5 ** (t >= 2): p + f * s, expected, steps)
    close(own, expected, 1e-12)


@pytest.mark.slow
def test_seeds_may_differ_in_meta_parameters_and_multipliers():
    """Two seeds give the same results together as separately, because meta-parameters are
    ordinary hyperparameters.
    """
    times, workers = np.arange(6.0), np.array([[0, -1], [1, -1]] * 3)
    traces = [Trace.from_arrays(times, [0] * 6, workers, n_workers=2, seed=seed) for seed in (0, 1)]
    algorithms = [
        Gossip(
            optimizer=Optimizer("learned", meta_parameters=some_meta(seed), step_multiplier=size)
        )
        for seed, size in ((0, 0.1), (1, 0.03))
    ]
    quadratic = problem.quadratic(n=2, d=3, seed=0)
    together = np.asarray(replay(merge(traces), quadratic, algorithms).final.x)
    for k in range(2):
        alone = replay(traces[k], quadratic, algorithms[k]).final.x
        np.testing.assert_allclose(together[2 * k : 2 * k + 2], alone, rtol=1e-10)
        assert np.abs(alone).min() > 1e-3  # The parameters started at zero.


def test_a_spec_takes_it_with_overrides_and_a_grid():
    spec = {
        "name": "learned",
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "d": 3},
        "stop": {"kind": "gradients", "gradients": 8},
        "algorithm": [{"kind": "gossip", "optimizer": dict(TABLE)}],
    }
    chosen = load_spec(
        spec, overrides=["algorithm.gossip.optimizer.exponent_multiplier=0.5"]
    ).algorithms["gossip"]
    table = TABLE | {"exponent_multiplier": 0.5}
    assert chosen.optimizer == as_optimizer(table)
    assert hyperparameters([chosen, chosen])["optimizer"] == table
    grid = {"algorithm": {"gossip": {"optimizer": {"step_multiplier": [0.1, 0.2]}}}}
    assert load_spec(spec | {"tune": grid}).experiment().grids() == {
        "gossip": {"optimizer.step_multiplier": [0.1, 0.2]}
    }
    with raises_invalid("algorithm.gossip.optimizer.meta_parameters", "'hand_made'"):
        load_spec(spec, overrides=["algorithm.gossip.optimizer.meta_parameters=hand-made"])


# -- parametrization and published weights ---------------------------------------------------------


def test_weights_carry_their_parametrization(tmp_path):
    save_meta_parameters(tmp_path / "copy.npz", load_meta_parameters("mulo_small"), {})
    for source in ("mulo_small", tmp_path / "copy.npz"):
        assert Optimizer("learned", meta_parameters=source) == Optimizer(
            "learned", meta_parameters=source, parametrization="mup"
        )
    for source, other in (("mulo_small", "standard"), ("lo_small", "mup")):
        with raises_invalid("optimizer.parametrization", source):
            Optimizer("learned", meta_parameters=source, parametrization=other)
    with raises_invalid("optimizer.parametrization"):
        as_optimizer(TABLE).with_meta_parameters(load_meta_parameters("mulo_small"))


def test_a_file_in_the_format_of_pylo(tmp_path):
    """The published file was not available, so this one holds the recorded
    weights in its layout.
    """
    tensors = {}
    layers = [(recorded[f"sp32_theta_w{k}"], recorded[f"sp32_theta_b{k}"]) for k in range(3)]
    for name, (weight, bias) in zip(("input", "linear_0", "output"), layers, strict=True):
        tensors |= {f"network.{name}.weight": weight.T.copy(), f"network.{name}.bias": bias}
    save_file(tensors, tmp_path / "model.safetensors")
    meta = load_meta_parameters(tmp_path)
    close(meta.layers, layers, 0)
    assert meta.parametrization == "mup"
    assert 1 - 0.1 * np.exp(10 * meta.momentum_decays[0]) == pytest.approx(0.542, abs=1e-3)
    save_file(tensors | {"network.linear_1.bias": layers[1][1]}, tmp_path / "deeper.safetensors")
    with raises_invalid("meta_parameters", "linear_1"):
        load_meta_parameters(tmp_path / "deeper.safetensors")


@pytest.mark.slow
def test_both_precisions_work_in_one_process():
    transformation = learned(hand_made())
    programs = []  # JAX caches its conversion of a constant for as long as a program holds it.
    for dtype in ("float64", "float32"):
        with jax.enable_x64(dtype == "float64"):
            step = jax.make_jaxpr(lambda x: transformation.update(x, transformation.init(x), x)[0])
            programs.append(step(np.ones((2, 3), dtype)))
        assert programs[-1].out_avals[0].dtype == dtype
