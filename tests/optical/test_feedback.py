"""Tests of direct feedback alignment: signals, gradients, supported problems, and accuracy."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import DPSGD, SGD, Record, problem, simulate, topology
from decentral.experiment.spec import load_spec
from decentral.optical import OpticalUnit
from decentral.optical.feedback import NOISE, REGION, Feedback, as_feedback
from decentral.problem import PROBLEMS, Stage, from_stages
from decentral.protocol import AllReduce, Rounds, StopAtGradients
from tests.helpers.errors import raises_invalid

UNIT, OTHER = jax.random.key(1), jax.random.key(2)
TANH = {"activation": "tanh", "initialization": "lecun_normal"}
OPTIMIZER = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.9}
SMALL = {
    "mlp": {"hidden": (6, 5), "activation": "tanh", "batch_size": 8},
    "transformer": {"width": 8, "sequences": 32, "validation_sequences": 8, "batch_size": 8},
    "moe": {"width": 8, "sequences": 32, "validation_sequences": 8, "batch_size": 8},
}


def errors(rows=12, scores=10, seed=0):
    """Return the gradient of a mean softmax cross-entropy with respect to random logits."""
    rng = np.random.default_rng(seed)
    chances = jax.nn.softmax(jnp.asarray(rng.normal(size=(rows, scores))))
    return (chances - jax.nn.one_hot(rng.integers(scores, size=rows), scores)) / rows


# -- the signal ------------------------------------------------------------------------------------


def matrix(feedback, width, layer=0, unit=UNIT, scores=10):
    """Return the feedback matrix B_l, shape ``(width, scores)``, by applying the feedback to
    each unit vector.
    """
    return np.asarray(feedback.signal(jnp.eye(scores), width, layer, unit, OTHER)).T


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "variance"), [("gaussian", 1 / 10), ("shared_slice", 1 / 10), ("uniform", 1 / 3 / 400)]
)
def test_matrices_of_layers_and_units(kind, variance):
    """The entries have the documented variance.

    Layers share a matrix depending on the kind, and different OPUs never do.

    The tolerance of 7 % is more than two standard errors.
    """
    feedback = Feedback(matrix=kind)
    rows, other = matrix(feedback, 400), matrix(feedback, 400, 1)
    assert rows.var() == pytest.approx(variance, rel=0.07)
    assert abs(rows.mean()) < 4 * (variance / rows.size) ** 0.5
    assert np.array_equal(rows, other) is (kind != "gaussian")
    assert not np.allclose(rows, matrix(feedback, 400, unit=OTHER), rtol=0.1)
    error = errors()
    mapped = jax.vmap(lambda layer: feedback.signal(error, 400, layer, UNIT, OTHER))(jnp.arange(2))
    np.testing.assert_allclose(mapped[1], error @ other.T, rtol=1e-4, atol=1e-7)
    if kind != "uniform":
        np.testing.assert_allclose(matrix(feedback, 30), rows[:30], rtol=1e-5)


@pytest.mark.slow
def test_layers_that_share_an_optical_projection_read_the_pixels_of_the_first():
    shared = Feedback(matrix="shared_optical")
    np.testing.assert_array_equal(
        matrix(shared, 400, 2), matrix(Feedback(matrix="optical"), 400, 0)
    )


@pytest.mark.slow
def test_optical_feedback_matches_the_matrix_of_the_opu():
    """The feedback is the component of the field along the anchor's field, at the
    layer's own pixels.

    Pixels where the anchor is dark are excluded, because 8 bits cannot resolve them.
    """
    unit = OpticalUnit(UNIT, 10, 400, first=2 * REGION)
    along, rows = np.asarray(unit.field(np.ones(10, bool)))[:, None], np.asarray(unit.rows())
    expected = (2 / 10) ** 0.5 * (np.conj(along) * rows).real / np.abs(along)
    for feedback in (
        Feedback(matrix="optical"),
        Feedback(matrix="optical", error="ternary", threshold=0.2),
    ):
        found = matrix(feedback, 400, 2)
        seen = (found != 0).all(1) & (np.abs(along[:, 0]) ** 2 > 3)
        assert seen.mean() > 0.5
        assert np.linalg.norm((found - expected)[seen]) < 0.06 * np.linalg.norm(expected[seen])


@pytest.mark.slow
def test_top_k_and_ternary_compress_the_error():
    """Each sample's error is compressed separately, whatever the batch."""
    error = jnp.array([[0.5, -0.3, 0.1, -0.3], [0.0, 0.2, 0.6, -0.8]])

    def sent(**arguments):
        feedback = Feedback(**arguments)
        back = np.linalg.inv(matrix(Feedback(), 4, scores=4)).T
        once = feedback.signal(error / 2, 4, 0, UNIT, OTHER) @ back
        twice = feedback.signal(jnp.concatenate([error, error]) / 4, 4, 0, UNIT, OTHER) @ back
        np.testing.assert_allclose(2 * twice[:2], once, atol=1e-3)
        return 2 * once

    np.testing.assert_allclose(
        sent(error="top_k", k=1), [[0.5, 0, 0, 0], [0, 0, 0, -0.8]], atol=1e-3
    )
    ties = sent(error="top_k", k=2)  # Of two equal values, the first is kept.
    np.testing.assert_allclose(ties, [[0.5, -0.3, 0, 0], [0, 0, 0.6, -0.8]], atol=1e-3)
    mean = (0.5 + 0.3 + 0.3) / 3
    np.testing.assert_allclose(
        sent(error="ternary", threshold=0.26),
        [[mean, -mean, 0, -mean], [0, 0, 0.7, -0.7]],
        atol=1e-3,
    )


@pytest.mark.slow
def test_noise_has_the_amplitude_it_should():
    error = errors(500)
    clean, noisy = (Feedback(snr=snr).signal(error, 60, 0, UNIT, OTHER) for snr in (None, 0.5))
    size = jnp.sqrt(jnp.mean(clean**2, -1, keepdims=True))
    assert float(jnp.std((noisy - clean) / size)) == pytest.approx(2.0, rel=0.02)


# -- gradients -------------------------------------------------------------------------------------


def chain(widths=(5, 4, 4, 4, 3)):
    """Return the problem, the parameters and a batch of a hand-built tanh network."""

    def dense(a, b):
        return Stage(
            lambda key: {"w": jax.random.normal(key, (a, b))}, lambda p, x: jnp.tanh(x @ p["w"])
        )

    kinds = {
        "first": dense(*widths[:2]),
        "inner": dense(4, 4),
        "head": Stage(
            lambda key: {"w": jax.random.normal(key, widths[-2:])}, lambda p, x: x @ p["w"]
        ),
    }
    rng = np.random.default_rng(0)
    data = [(rng.normal(size=(9, widths[0])), rng.integers(widths[-1], size=9).astype(np.int32))]
    task = from_stages(kinds, ["first", "inner", "inner", "head"], data, n=1, batch_size=9)
    x, labels = data[0]
    return task, task.initial(jax.random.key(3)), jnp.asarray(x, jnp.float32), jnp.asarray(labels)


@pytest.mark.slow
def test_gradients_follow_the_dfa_rule():
    """d_l = (B_l e) f'(a_l), dW_l = h_(l-1)^T d_l; the last layer's are exact."""
    task, params, x, labels = chain()
    feedback = Feedback()
    updates = feedback.gradients(task.stages, params, None, (x, labels), OTHER, UNIT, OTHER).tensors
    weights = [layer["w"] for layer in params]
    passed = [x]
    for weight in weights[:-1]:
        passed.append(jnp.tanh(passed[-1] @ weight))
    scores = passed[-1] @ weights[-1]
    error = (jax.nn.softmax(scores) - jax.nn.one_hot(labels, 3)) / len(x)
    found = [layer["w"] for layer in updates]
    for layer in range(3):
        delta = error @ matrix(feedback, 4, layer, scores=3).T * (1 - passed[layer + 1] ** 2)
        np.testing.assert_allclose(found[layer], passed[layer].T @ delta, rtol=1e-4, atol=1e-6)
    np.testing.assert_allclose(found[3], passed[3].T @ error, rtol=1e-4, atol=1e-6)


@pytest.mark.slow
def test_the_controls_and_the_alignment():
    """ "shallow" updates only the last layer, "backprop" gives the exact gradient, and alignments
    are cosines with the latter.
    """
    task, params, x, labels = chain()
    exact = jax.grad(lambda p: task.stages.objective(p, None, (x, labels), OTHER))(params)
    shallow, backprop, ours = (
        Feedback(kind)
        .gradients(
            task.stages, params, None, (x, labels), OTHER, UNIT, jax.random.fold_in(UNIT, NOISE)
        )
        .tensors
        for kind in ("shallow", "backprop", "dfa")
    )
    assert not any(np.asarray(layer["w"]).any() for layer in shallow[:-1])
    np.testing.assert_allclose(shallow[-1]["w"], exact[-1]["w"], rtol=1e-5)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5), backprop, exact)
    a, b = ours[2]["w"].ravel(), exact[2]["w"].ravel()
    cosine = float(a @ b / jnp.linalg.norm(a) / jnp.linalg.norm(b))
    for kind, expected in (("dfa", cosine), ("backprop", 1), ("shallow", 0)):
        cosines = Feedback(kind).alignment(task.stages, params, None, (x, labels), UNIT)
        assert cosines.shape == (3,)
        assert float(cosines[2]) == pytest.approx(expected, rel=1e-4)


@pytest.mark.slow
@pytest.mark.sample("mlp-optical")
@pytest.mark.parametrize(
    ("kind", "matrix"),
    list(zip(SMALL, itertools.cycle(["optical", "gaussian"]))),
)
def test_every_network_takes_feedback(kind, matrix):
    task = PROBLEMS[kind](2, **SMALL[kind])
    params = task.initial(jax.random.key(0))
    arguments = (params, task.shards, jnp.int32(1), jax.random.key(4), jnp.uint32(0))
    exact = jax.jit(task.gradient)(*arguments)
    updates = jax.jit(task.oracle(Feedback(matrix=matrix)))(*arguments, UNIT)
    assert jax.tree.map(jnp.shape, updates) == jax.tree.map(jnp.shape, exact)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-3, atol=1e-5), updates[-1], exact[-1]
    )
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(updates))


@pytest.mark.slow
def test_feedback_of_a_token_is_of_its_own_error():
    """Changing the error of the last token changes only that token's feedback."""
    task = PROBLEMS["transformer"](1, **SMALL["transformer"])
    error = jax.random.normal(UNIT, task.stages.scores.shape)
    outputs = task.stages.boundaries[0]
    one, other = (
        Feedback().cotangent(e, outputs, 0, UNIT, OTHER) for e in (error, error.at[:, -1].mul(-1))
    )
    np.testing.assert_allclose(one[:, :-1], other[:, :-1], rtol=1e-6)
    np.testing.assert_allclose(one[:, -1], -other[:, -1], rtol=1e-6)


# -- supported problems ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "rejected"),
    [
        ({"kind": "dfe"}, raises_invalid("feedback.kind")),
        ({"error": "top_k"}, raises_invalid("feedback.k")),
        ({"k": 3}, raises_invalid("feedback.k")),
        ({"snr": 0.0}, raises_invalid("feedback.snr")),
        ({"kind": "shallow", "matrix": "uniform"}, raises_invalid("feedback", "'shallow'")),
        ({"kind": "intensity", "matrix": "optical"}, raises_invalid("feedback.matrix")),
    ],
)
def test_inapplicable_settings_are_rejected(arguments, rejected):
    with rejected:
        Feedback(**arguments)


def test_a_table_of_unknown_keys_is_rejected_with_the_nearest():
    assert as_feedback("shallow") == Feedback("shallow")
    assert as_feedback(Feedback(snr=2.0).as_dict()) == Feedback(snr=2.0)
    with raises_invalid("feedback.matrx", "'matrix'"):
        as_feedback({"kind": "dfa", "matrx": "gaussian"})


def mlp(n=2, **options):
    return problem.mlp(n, **TANH | {"hidden": (16, 16), "batch_size": 16} | options)


def trained(feedback, task=None, *, gradients=40, seeds=1, algorithm=SGD, **options):
    task = mlp() if task is None else task
    protocol = AllReduce() if algorithm is SGD else Rounds()
    return simulate(
        task,
        topology.named("complete", n=task.n_workers),
        algorithm(optimizer=OPTIMIZER, feedback=feedback),
        protocol=protocol,
        stop=StopAtGradients(gradients),
        seeds=seeds,
        record=Record(count=2, **options),
    )


@pytest.mark.xslow
def test_unsupported_problems_and_algorithms_are_rejected():
    for task in (
        problem.mlp(2, hidden=(), batch_size=4),
        problem.quadratic(2, d=3, dtype="float32"),
    ):
        with raises_invalid("problem", "feedback"):
            trained(Feedback(), task)
    with raises_invalid("problem.batch_size", got="full"):
        trained(Feedback(), problem.mlp(4))
    duals, ring = problem.quadratic(3, d=3, dtype="float32"), topology.named("ring", n=3)
    with raises_invalid("feedback", "'dual'", got="dfa"):
        simulate(duals, ring, decentral.MSDA(feedback=Feedback()), protocol=Rounds(), stop=3.0)
    with pytest.warns(decentral.errors.RunWarning, match="feedback.threshold = 0.1"):
        trained(Feedback(error="ternary", threshold=0.1))
    with raises_invalid("problem", 65537):
        trained(Feedback(matrix="optical"), mlp(hidden=(REGION + 1,)))


def tables(**feedbacks):
    return {
        "name": "t",
        "topology": {"kind": "ring", "n": 3},
        "problem": {"kind": "mlp", "hidden": [4], "batch_size": 8},
        "stop": {"kind": "time", "time_s": 2.0},
        "algorithm": [
            {"name": name, "kind": "adpsgd", "optimizer": {"learning_rate": 0.1}, "feedback": table}
            for name, table in feedbacks.items()
        ],
    }


def test_spec_reads_feedback_and_asks_for_the_control():
    spec = load_spec(tables(ours={"kind": "dfa", "snr": 3.0}, shallow={"kind": "shallow"}))
    assert spec.algorithms["ours"].feedback == Feedback(snr=3.0)
    with raises_invalid("algorithm", "[[algorithm]]", '"shallow"', '"adpsgd"'):
        load_spec(tables(ours={"kind": "dfa"}))
    with raises_invalid("algorithm.ours.feedback.matrix"):
        load_spec(tables(ours={"matrix": "gauss"}, shallow={"kind": "shallow"}))
    load_spec(tables(ours={"kind": "backprop"}))


# -- runs ------------------------------------------------------------------------------------------


def final(result):
    return jax.tree.map(lambda leaf: np.asarray(leaf)[:], result.states[-1].algorithm)


@pytest.mark.xslow
def test_private_opus_differ_and_shared_ones_do_not():
    """Two workers with the same full batch have the same first gradient of the first layer only
    if they share an OPU.
    """
    task = mlp(partition="shared", batch_size=1437, sampling="shuffle", validation_fraction=0.2)
    for units, same in (("shared", True), ("private", False)):
        result = trained(Feedback(units=units), task, gradients=2, algorithm=DPSGD, states=True)
        first, second = np.asarray(final(result).optimizer[0].trace[0]["weight"])
        cosine = np.vdot(first, second) / np.linalg.norm(first) / np.linalg.norm(second)
        assert bool(cosine > 0.99) is same  # The batches are summed in different orders.


@pytest.mark.slow
def test_backprop_as_feedback_is_the_run_without():
    none, backprop = (trained(feedback, states=True) for feedback in (None, Feedback("backprop")))
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), final(none), final(backprop)
    )


@pytest.mark.xslow
def test_alignment_is_recorded_for_random_and_optical_feedback():
    light = Feedback(matrix="optical", error="ternary", threshold=0.2)
    result = trained(light, gradients=200)
    assert {name for name in result.metrics if name.startswith("alignment")} == {
        "alignment_0",
        "alignment_1",
    }
    assert np.abs(result.metrics["alignment_0"]).max() <= 1
    assert result.metrics["validation_accuracy"][0, -1] > 0.5
    assert not [
        name for name in trained(Feedback("shallow")).metrics if name.startswith("alignment")
    ]


# The following targets and tolerances come from the reference study, which used five seeds.


@pytest.mark.xslow
def test_digits_are_learned_and_the_shallow_control_is_far_below():
    """A 64-32-32-10 tanh network is trained for 40 epochs of 39 batches (claims T11 and T13).

    The reference has 96.3 % for DFA, 97.2 % for backpropagation and 86.3 % for the shallow control.
    Our features are centered, so the control reaches 90.7 % and a margin of 5 points
    cannot be guaranteed.
    """
    task = problem.mlp(
        2, hidden=(32, 32), validation_fraction=0.3, batch_size=16, partition="shared", **TANH
    )
    runs = {
        feedback.kind: trained(feedback, task, gradients=2 * 40 * 39, seeds=3)
        for feedback in (Feedback("backprop"), Feedback(), Feedback("shallow"))
    }
    accuracy = {
        kind: float(run.metrics["validation_accuracy"][:, -1].mean()) for kind, run in runs.items()
    }
    assert accuracy["dfa"] >= accuracy["backprop"] - 0.025
    assert accuracy["dfa"] >= accuracy["shallow"] + 0.03
    for layer in (0, 1):
        assert runs["dfa"].metrics[f"alignment_{layer}"][:, -1].mean() > 0.3


@pytest.mark.xslow
def test_parity_needs_the_first_layer_and_intensity_does_not_teach_it():
    """DFA learns the parity of 3 of 20 bits, but the shallow control and the feedback |B e|^2 do
    not (claim T11).
    """
    task = problem.mlp(2, data="parity", hidden=(128,), batch_size=16, partition="shared", **TANH)
    accuracy = {
        kind: float(
            trained(Feedback(kind), task, gradients=6000).metrics["validation_accuracy"][0, -1]
        )
        for kind in ("dfa", "shallow", "intensity")
    }
    assert accuracy["dfa"] > 0.97
    assert accuracy["shallow"] < 0.65
    assert accuracy["intensity"] < 0.65


def test_two_classes_accept_their_default_threshold():
    assert callable(
        mlp(data="parity", hidden=(4,)).oracle(Feedback(error="ternary", threshold=0.5))
    )
