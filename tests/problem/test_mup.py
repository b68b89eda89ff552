"""Tests of µP: the models match µLO's code, the update factors are right, and activation changes
do not depend on width.
"""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy import stats

import decentral
from decentral import Optimizer
from decentral.experiment.coordinate_check import coordinate_check
from decentral.model.zoo import layers
from decentral.model.zoo.mlp import MLP
from decentral.plotting import plot_coordinate_check
from decentral.plotting.coordinate_check import CoordinateCheck, coordinate_figure
from decentral.problem import Role, from_sample_loss, mlp, transformer
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import DATA

KEY = jax.random.key(0)
LANGUAGE = {"sequences": 64, "validation_sequences": 16, "batch_size": 8}


def student(width: int, parametrization: str = "mup"):
    return mlp(
        1, data="teacher", hidden=(width,) * 3, batch_size=64, parametrization=parametrization
    )


def speaker(width: int, parametrization: str = "mup", **options):
    return transformer(1, width=width, parametrization=parametrization, **LANGUAGE | options)


def hand_made(parametrization: str = "mup") -> Optimizer:
    """The step sizes of target U3."""
    size = {"mup": 0.1, "standard": 0.003}[parametrization]
    return Optimizer(
        "learned",
        meta_parameters="hand_made",
        step_multiplier=size,
        parametrization=parametrization,
    )


# -- models ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("width", [16, 64])
def test_the_mlp_is_that_of_the_released_code(width):
    """Recorded from MuMLP of µLO (three hidden layers, 20 inputs, 10 outputs), its last layer
    not 0 but N(0, 1).
    """
    recorded = np.load(DATA / "mulo_mumlp.npz")
    network = MLP(20, (width,) * 3, 10, layers.Linear(parametrization="mup"), "relu")
    names = [{"weight": f"w{k}_{width}", "bias": f"b{k}_{width}"} for k in range(4)]
    params = jax.tree.map(lambda name: recorded[name], names)
    scores = network.apply(params, None, recorded[f"x_{width}"]).value
    np.testing.assert_allclose(scores, recorded[f"y_{width}"], rtol=0, atol=1e-6)
    assert np.abs(recorded[f"y_{width}"]).max() > 0.1
    roles = jax.tree.leaves(network.roles())
    own = jax.tree.map(lambda role: role.update_factor("learned"), network.roles())
    assert own == jax.tree.map(lambda name: float(recorded[f"mult_{name}"]), names)
    assert [role.kind for role in roles if role.kind != "vector"] == [
        "input",
        "hidden",
        "hidden",
        "output",
    ]


@pytest.mark.slow
def test_the_mlp_begins_as_in_the_released_code():
    """The standard deviations are within 2 %, which is 5 standard errors for 64 x
    512 values or more.
    """
    params = mlp(1, hidden=(512, 1024), parametrization="mup").initial(KEY)
    cut = stats.truncnorm(-2, 2).std()
    for layer, fan_in in zip(params[:2], (64, 512), strict=True):
        np.testing.assert_allclose(layer["weight"].std(), cut * fan_in**-0.5, rtol=0.02)
        assert np.abs(layer["weight"]).max() <= 2 * fan_in**-0.5
    biases = np.concatenate([layer["bias"] for layer in params[:2]])
    assert stats.kstest(biases, "norm").pvalue > 1e-4
    assert not any(np.any(leaf) for leaf in jax.tree.leaves(params[2]))


@pytest.mark.slow
def test_the_teachers_classes_begin_with_the_same_score_and_none_is_most_of_them():
    problem = student(16)
    metrics = problem.evaluate_model(problem.initial(KEY), None, None)
    np.testing.assert_allclose(metrics["validation_loss"], np.log(8), rtol=1e-5)
    labels = problem.shards["samples"][1][0]
    assert len(labels) == 16384
    assert len(problem.validation) == 4096
    shares = np.bincount(labels, minlength=8) / len(labels)
    assert 0.02 < shares.min() < shares.max() < 0.4
    again = student(16).shards["samples"][0]
    np.testing.assert_array_equal(problem.shards["samples"][0], again)


@pytest.mark.slow
def test_the_transformers_attention_is_divided_by_the_size_of_a_head():
    """The standard parametrization divides by the square root of that size instead.

    In µP, logits are divided by the width.
    """
    tokens = jnp.arange(6) % 5
    build = functools.partial(speaker, 32, heads=2, blocks=1, length=6)
    rng = np.random.default_rng(0)
    shapes = jax.eval_shape(build().initial, KEY)
    params = jax.tree.map(lambda leaf: jnp.float32(0.3 * rng.normal(size=leaf.shape)), shapes)
    for name, divisor in {"mup": 16.0, "standard": 4.0}.items():
        seen = jax.jit(build(parametrization=name).model.named_activations)(
            params, (tokens[None], None)
        )
        seen = {layer: values[0] for layer, values in seen.items()}
        _, block, head = params
        mixed = layers.dense(block["mix"], layers.layer_norm(block["norm_1"], seen["embedding"]))
        # These belong to the second of the two heads.
        query, key = mixed[:, 16:32], mixed[:, 48:64]
        np.testing.assert_allclose(seen["scores"][1], query @ key.T / divisor, atol=1e-5)
        h = seen["embedding"] + seen["attention"] + seen["feed-forward"]
        plain = layers.dense(head["dense"], layers.layer_norm(head["norm"], h))
        np.testing.assert_allclose(
            seen["logits"], plain / (32 if name == "mup" else 1), rtol=1e-4, atol=1e-4
        )


# -- factors ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "factors"), [("adam", (1.0, 1 / 32, 1.0, 1.0)), ("sgd", (32.0, 1.0, 32.0, 32.0))]
)
def test_updates_are_multiplied_as_tensor_programs_v_has_it(kind, factors):
    """The factors of weights and biases are those of table 8 in Tensor Programs V (not checked
    against the paper).
    """
    model = mlp(1, hidden=(32, 32), parametrization="mup")
    rng = np.random.default_rng(0)
    params, gradient = (
        jax.tree.map(
            lambda leaf: jnp.float32(rng.normal(size=leaf.shape)),
            jax.eval_shape(model.initial, KEY),
        )
        for _ in range(2)
    )
    own = Optimizer(kind, learning_rate=0.1, parametrization="mup").bound_to(model)
    plain = getattr(optax, kind)(0.1)
    scaled, update = (
        jax.jit(lambda one=one: one.update(gradient, one.init(params), params)[0])()
        for one in (own.transformation(), plain)
    )
    places = [(0, "weight"), (1, "weight"), (2, "weight"), (1, "bias")]
    for (layer, name), factor in zip(places, factors, strict=True):
        np.testing.assert_allclose(scaled[layer][name], factor * update[layer][name], rtol=1e-5)


@pytest.mark.slow
def test_a_users_own_roles_reach_the_optimizer():
    def loss(params, x):
        return jnp.sum((params["a"] @ x) ** 2) + params["b"] ** 2

    params = {"a": np.ones((3, 4)), "b": np.float64(1)}
    roles = {"a": Role("hidden", 4, 3), "b": Role("vector")}
    problem = from_sample_loss(loss, params, np.ones((2, 5, 4)), dtype="float32", roles=roles)
    optimizer = Optimizer("sign_sgd", learning_rate=0.1, parametrization="mup")
    ring = decentral.topology.named("ring", n=2)
    result = decentral.simulate(problem, ring, decentral.Gossip(optimizer), stop=3.0)
    moved = jax.tree.map(lambda leaf: 1 - leaf.reshape(2, -1), result.final.x)
    assert moved["b"].min() > 0.05
    np.testing.assert_allclose(moved["a"], 0.25 * np.repeat(moved["b"], 12, axis=1), rtol=1e-5)


# -- coordinate check ------------------------------------------------------------------------------


def scaled(width: int):
    """Return a model with ``width`` outputs w * x and the loss (sum w x)^2 / 2.

    From w = 1, one step of SGD moves every weight by lr * width * x^2.
    """
    return from_sample_loss(
        lambda w, x: jnp.sum(w * x) ** 2 / 2,
        np.ones(width),
        np.ones((1, 4)),
        validation=np.array([1.0, 3.0]),
        dtype="float32",
        activations=lambda w, x: {"z": w * x, "a": x * jnp.arange(width)},
    )


@pytest.mark.slow
def test_a_coordinate_check_measures_the_spread_of_the_change():
    """The samples 1 and 3 change by -0.01 width and -0.03 width, a standard
    deviation of 0.01 width.

    Layers keep their order.
    """
    check = coordinate_check(
        scaled, (2, 4, 8), Optimizer("sgd", learning_rate=0.01), steps=(1, 2), seeds=2
    )
    assert check.layers == ("z", "a")
    assert check.change.shape == (3, 2, 2, 2)
    np.testing.assert_allclose(
        check.change[:, 0, :, 0], 0.01 * np.array([[2, 2], [4, 4], [8, 8]]), rtol=1e-4
    )
    slopes = check.slopes(1)
    np.testing.assert_allclose(slopes["z"], (1.0, 0.0), atol=1e-4)
    assert np.isnan(slopes["a"]).all()  # This layer does not change.


def test_slopes_are_fitted_for_each_seed():
    widths = np.array([16.0, 32.0, 64.0, 128.0])
    powers = np.array([[0.4, -0.1], [0.6, 0.1], [0.5, 0.3]])  # (seeds, layers)
    change = 3.0 * widths[:, None, None, None] ** powers
    check = CoordinateCheck(("a", "b"), (16, 32, 64, 128), (10,), change)
    half = stats.t.ppf(0.975, 2) * 0.1 / 3**0.5
    np.testing.assert_allclose(check.slopes()["a"], (0.5, half))
    np.testing.assert_allclose(check.slopes()["b"], (0.1, 2 * half))


@pytest.mark.slow
def test_the_figure_has_a_panel_for_each_check_and_the_slopes(tmp_path):
    change = np.array([16.0, 64.0])[:, None, None, None] ** np.array([[0.5, 0.0], [0.5, 0.0]])
    check = CoordinateCheck(("first", "last"), (16, 64), (10,), change)
    panels = coordinate_figure({"one": check, "two": check}).axes
    assert [panel.get_title(loc="left") for panel in panels] == ["one, step 10", "two, step 10"]
    labels = [text.get_text() for text in panels[0].get_legend().get_texts()]
    assert labels == ["first: +0.50 ± 0.00", "last: +0.00 ± 0.00"]
    assert plot_coordinate_check({"one": check}, tmp_path / "a.png").is_file()


SETTINGS = {
    "hand-made": {"mup": hand_made("mup"), "standard": hand_made("standard")},
    "adam": {
        name: Optimizer("adam", learning_rate=rate, parametrization=name)
        for name, rate in (("mup", 0.03), ("standard", 0.003))
    },
    "sgd": {"mup": Optimizer("sgd", learning_rate=1.0, momentum=0.5, parametrization="mup")},
}


@pytest.mark.slow
@pytest.mark.sample("sgd")
@pytest.mark.parametrize("kind", SETTINGS)
def test_activation_changes_are_independent_of_the_width_only_in_mup(kind):
    """This checks claim U6 on three fixed seeds.

    Other seeds change the slopes by a few hundredths, or a tenth for the logits.
    """
    widths = (16, 64, 256)
    for name, optimizer in SETTINGS[kind].items():
        check = coordinate_check(lambda width, name=name: student(width, name), widths, optimizer)
        slopes = {layer: slope for layer, (slope, _) in check.slopes().items()}
        if name == "mup":
            assert all(abs(slope) < 0.1 for slope in slopes.values()), slopes
            assert check.change[:, -1].min() > 0.05  # The activations do change.
        else:
            assert slopes["layer 2"] > 0.4, slopes
            assert slopes["layer 3"] > 0.4, slopes
            assert slopes["logits"] > 0.4, slopes


@pytest.mark.xslow
def test_activation_changes_of_transformer_blocks_are_independent_of_the_width():
    """Attention scores are excluded, because they grow from order 1 / sqrt(d) to order 1 as
    queries and keys align.
    """
    begin = speaker(16, blocks=1).initial(KEY)
    assert not any(np.any(leaf) for leaf in jax.tree.leaves(begin[-1]["dense"]))
    np.testing.assert_allclose(begin[0]["tokens"].std(), 1.0, rtol=0.25)
    for name, rate in (("mup", 0.01), ("standard", 0.003)):
        optimizer = Optimizer("adam", learning_rate=rate, parametrization=name)
        check = coordinate_check(
            lambda width, name=name: speaker(width, name, blocks=1, length=8),
            (16, 128),
            optimizer,
            seeds=2,
        )
        slopes = {layer: slope for layer, (slope, _) in check.slopes().items()}
        blocks = [slopes["attention"], slopes["feed-forward"]]
        if name == "mup":
            assert all(
                abs(slope) < 0.15 for slope in [*blocks, slopes["embedding"], slopes["logits"]]
            ), slopes
        else:
            assert all(slope > 0.4 for slope in blocks), slopes


# -- bad input -------------------------------------------------------------------------------------

ADAM = {"learning_rate": 0.1, "parametrization": "mup"}
OWN = {
    "loss": lambda p, x: jnp.sum(p["a"] * x),
    "params": {"a": np.ones(2)},
    "data": np.ones((1, 3, 2)),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "rejected"),
    [
        (lambda: student(8, "mu"), raises_invalid("problem.parametrization", got="mu")),
        (
            lambda: mlp(1, hidden=(), parametrization="mup"),
            raises_invalid("problem.hidden", got=[]),
        ),
        (
            lambda: mlp(1, initialization="he_normal", parametrization="mup"),
            raises_invalid("problem.initialization", got="he_normal"),
        ),
        (
            lambda: speaker(8, initialization="he_normal"),
            raises_invalid("problem.initialization", got="he_normal"),
        ),
        (
            lambda: Optimizer("lamb", **ADAM),
            raises_invalid("optimizer.parametrization", "'standard'", "lamb", got="mup"),
        ),
        (
            lambda: Optimizer("adam", **ADAM).bound_to(student(8, "standard")),
            raises_invalid("optimizer.parametrization", "mlp_teacher", got="mup"),
        ),
        (lambda: Role("inner"), raises_invalid("role.kind", got="inner")),
        (lambda: Role("hidden", 0), raises_invalid("role.fan_in", got=0)),
        (lambda: from_sample_loss(**OWN, roles={"b": Role("vector")}), raises_invalid("roles")),
        (lambda: from_sample_loss(**OWN, roles={"a": 0.5}), raises_invalid("roles")),
        (
            lambda: coordinate_check(scaled, (8,), Optimizer("sgd", learning_rate=1.0)),
            raises_invalid("widths", 2, got=[8]),
        ),
        (
            lambda: coordinate_check(scaled, (8, 4), Optimizer("sgd", learning_rate=1.0)),
            raises_invalid("widths", got=[8, 4]),
        ),
        (
            lambda: coordinate_check(scaled, (4, 8), Optimizer("sgd")),
            raises_invalid("optimizer.learning_rate", got=None),
        ),
        (
            lambda: coordinate_check(
                lambda w: from_sample_loss(**OWN), (4, 8), Optimizer("sgd", learning_rate=1.0)
            ),
            raises_invalid("build"),
        ),
        (
            lambda: CoordinateCheck(("a",), (1, 2), (10,), np.ones((2, 1, 1, 1))).slopes(3),
            raises_invalid("step", got=3),
        ),
        (lambda: plot_coordinate_check({}, "a.png"), raises_invalid("checks")),
    ],
)
def test_bad_input(call, rejected):
    with rejected:
        call()
