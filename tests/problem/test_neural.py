"""Tests of the built-in neural networks: gradients, causality, expert routing, shuffling, shared
data and training.

Statistical tests have fixed seeds; their false-alarm rate for another seed is stated.
"""

from __future__ import annotations

import functools
import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.flatten_util import ravel_pytree

import decentral
from decentral import A2CiD2, Gossip, Record
from decentral.model.zoo import layers
from decentral.optical.feedback import Feedback
from decentral.problem import (
    PROBLEMS,
    from_sample_loss,
    gradient_noise,
    heterogeneity,
    stack_shards,
)
from decentral.problem.linear import accuracy, cross_entropy
from decentral.problem.sampling import batch_indices, shuffled
from decentral.trace.merging import merge
from tests.helpers.errors import raises_invalid

KEY = jax.random.key(0)
LANGUAGE = {
    "vocabulary": 4,
    "order": 1,
    "length": 8,
    "sequences": 128,
    "validation_sequences": 32,
    "width": 8,
    "blocks": 1,
}
TEXT = {"width": 8, "layers": 1, "heads": 2, "sequence_length": 8}
SMALL = {
    "mlp": {"hidden": (8,)},
    "transformer": LANGUAGE,
    "moe": LANGUAGE | {"experts": 3, "expert_width": 4},
}
KINDS = ["mlp", "transformer", "moe"]
LANGUAGE_KINDS = ["moe", "transformer"]
SHUFFLED = {"partition": "shared", "batch_size": 4, "sampling": "shuffle"}


def small(kind: str, n: int = 4, **options):
    return PROBLEMS[kind](n, **SMALL[kind] | options)


def outputs(problem, params, inputs):
    """Return the logits and the other intermediate values of a network, by name."""
    return jax.jit(problem.model.named_activations)(params, (inputs, None))


def validation_batch(problem):
    return problem.validation.read(np.arange(len(problem.validation)))


def row(problem, worker: int = 0):
    return jax.tree.map(lambda leaf: leaf[worker], problem.shards)


# -- models ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.sample("mlp")
@pytest.mark.parametrize("kind", KINDS)
def test_gradients_match_directional_derivatives(kind):
    problem = small(kind, dtype="float64", batch_size=8)
    flat, unravel = ravel_pytree(problem.initial(KEY))
    assert flat.dtype == np.float64
    rng = np.random.default_rng(1)
    flat = flat + 0.1 * rng.normal(size=flat.size)
    direction, step = rng.normal(size=flat.size), 1e-6
    drawn = batch_indices("replacement", 8, KEY, jnp.uint32(3), row(problem, 1)["count"])
    batch = jax.tree.map(lambda leaf: leaf[drawn], row(problem, 1)["samples"])

    @jax.jit
    def loss(x):
        return problem.model.network.loss(unravel(x), problem.model.initial_state(), batch, KEY)[0]

    gradient = jax.jit(problem.gradient)(
        unravel(flat), problem.shards, jnp.int32(1), KEY, jnp.uint32(3)
    )
    derivative = ravel_pytree(gradient)[0] @ direction
    ends = [loss(flat + sign * step * direction) for sign in (1, -1)]
    assert derivative == pytest.approx(float(ends[0] - ends[1]) / (2 * step), rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_at_first_every_class_is_about_as_likely(kind):
    """The loss is averaged over all possible labels."""
    problem = small(kind)
    assert problem.dtype == np.float32
    params, classes = problem.initial(KEY), 10 if kind == "mlp" else 4
    evaluate = functools.partial(
        jax.jit(problem.model.network.evaluate), params, problem.model.initial_state()
    )
    inputs, targets = validation_batch(problem)
    values = [evaluate((inputs, np.full_like(targets, label))) for label in range(classes)]
    losses = [float(metrics["loss"]) for metrics in values]
    assert np.mean(losses) == pytest.approx(math.log(classes), abs=0.3)
    assert {leaf.dtype for leaf in jax.tree.leaves(values)} == {np.dtype("float32")}


@pytest.mark.slow
def test_sizes_are_the_documented_ones():
    def size(kind, **options):
        shapes = jax.eval_shape(PROBLEMS[kind](1, **options).initial, KEY)
        return sum(leaf.size for leaf in jax.tree.leaves(shapes))

    assert size("mlp") == 2410
    assert size("transformer") == 26_504
    assert size("moe") == 14_024


@pytest.mark.slow
@pytest.mark.parametrize("name", layers.INITIALIZATIONS)
def test_initializations_have_the_variance_of_their_name(name):
    fan_in, fan_out = 300, 200
    expected = {
        "pytorch": 1 / (3 * fan_in),
        "he": 2 / fan_in,
        "lecun": 1 / fan_in,
        "glorot": 2 / 500,
    }
    first = layers.Linear(name).init(KEY, (fan_in, fan_out))
    weight = np.asarray(first["weight"], np.float64)
    # The tolerance is six standard deviations of the variance of 60,000 draws, each below 0.6 %.
    assert weight.var() == pytest.approx(expected[name.split("_")[0]], rel=0.035)
    if name == "pytorch":
        assert np.abs(weight).max() <= fan_in**-0.5
        assert 0.8 * fan_in**-0.5 < np.abs(first["bias"]).max() <= fan_in**-0.5
    else:
        assert not np.any(first["bias"])


@pytest.mark.slow
def test_convolution_is_the_librarys():
    rng = np.random.default_rng(0)
    x, kernel = rng.normal(size=(3, 5, 6, 2)), rng.normal(size=(3, 3, 2, 4))
    layout = ("NHWC", "HWIO", "NHWC")
    params = {"weight": jnp.asarray(kernel), "bias": jnp.arange(4.0)}
    for stride in (1, 2):
        expected = jax.lax.conv_general_dilated(
            x, kernel, (stride, stride), ((1, 1), (1, 1)), dimension_numbers=layout
        )
        got = layers.convolution(params, jnp.asarray(x), stride)
        np.testing.assert_allclose(got, expected + np.arange(4), rtol=1e-12, atol=1e-12)
    half = layers.halved(jnp.asarray(x))
    np.testing.assert_array_equal(half[0, 1, 2], x[0, 2:4, 4:6].max((0, 1)))
    assert half.shape == (3, 2, 3, 2)  # the odd fifth row is left out


@pytest.mark.slow
def test_cross_entropy_and_accuracy_leave_out_what_has_no_label():
    scores, labels = np.random.default_rng(0).normal(size=(3, 4)), np.array([2, -1, 0])
    log = scores - np.log(np.exp(scores).sum(1, keepdims=True))
    assert float(cross_entropy(scores, labels)) == pytest.approx(-(log[0, 2] + log[2, 0]) / 2)
    right = [scores[0].argmax() == 2, scores[2].argmax() == 0]
    assert float(accuracy(scores, labels)) == np.mean(right)


@pytest.mark.slow
@pytest.mark.sample("transformer")
@pytest.mark.parametrize("kind", LANGUAGE_KINDS)
def test_no_token_affects_earlier_predictions(kind):
    problem = small(kind, vocabulary=5, length=7, blocks=2)
    params = problem.initial(KEY)
    x = jnp.array([0, 3, 1, 4, 2, 2, 0])
    apply = jax.jit(lambda x: outputs(problem, params, x[None])["logits"][0])
    before = apply(x)
    for t in (2, 6):
        after = apply(x.at[t].set((x[t] + 1) % 5))
        np.testing.assert_array_equal(after[:t], before[:t])
        # every later position is affected
        assert np.abs(after[t:] - before[t:]).max(1).min() > 1e-7


@pytest.mark.slow
def test_tokens_go_to_the_experts_of_the_largest_probabilities_and_none_is_dropped():
    experts, k = 5, 2
    problem = small("moe", length=6, blocks=2, experts=experts, top_k=k)
    params = problem.initial(KEY)
    # After a normalization with scale 0, every token equals the bias, so the router's
    # probabilities are known.
    seen = np.random.default_rng(0).normal(size=8).astype(np.float32)
    params[2]["norm_2"] = {"scale": jnp.zeros(8), "bias": jnp.asarray(seen)}
    inside = outputs(problem, params, jnp.array([[0, 1, 2, 3, 0, 1]]))
    scores = seen @ np.asarray(params[2]["feed_forward"]["router"])
    wanted = np.isin(np.arange(experts), np.argsort(scores)[-k:])
    np.testing.assert_allclose(inside["load_expert 2"][0], wanted, rtol=1e-6)
    np.testing.assert_allclose(inside["load_expert 1"].sum(), k, rtol=1e-6)


@pytest.mark.slow
def test_one_expert_is_the_transformer():
    dense, mixture = (
        small("transformer", length=6, blocks=2),
        small("moe", length=6, blocks=2, experts=1, top_k=1, expert_width=32),
    )
    params = mixture.initial(KEY)

    def of_the_expert(block):
        own = {
            k: jax.tree.map(lambda leaf: leaf[0], block["feed_forward"][k]) for k in ("in", "out")
        }
        return block | {"feed_forward": own}

    same = [params[0], *map(of_the_expert, params[1:-1]), params[-1]]
    x = jnp.array([[0, 1, 2, 3, 0, 1]])
    np.testing.assert_allclose(
        outputs(mixture, params, x)["logits"],
        outputs(dense, same, x)["logits"],
        rtol=1e-5,
        atol=1e-6,
    )
    np.testing.assert_allclose(outputs(mixture, params, x)["balance 1"], 1, rtol=1e-6)


@pytest.mark.slow
def test_recorded_loads_add_up_and_balance_is_part_of_the_objective_only():
    weight = 0.5
    problem = small("moe", blocks=2, balance=weight)
    params = problem.initial(KEY)
    values = problem.evaluate_model(params, None, None)
    batch = validation_batch(problem)
    loads = [float(values[f"validation_load_expert_{e}"]) for e in range(6)]
    assert sum(loads[:3]) == pytest.approx(2, rel=1e-5)
    assert sum(loads[3:]) == pytest.approx(2, rel=1e-5)
    inside = outputs(problem, params, batch[0])
    balance = (inside["balance 1"] + inside["balance 2"]).mean() / 2
    extra = (
        jax.jit(problem.model.network.loss)(params, None, batch, KEY)[0] - values["validation_loss"]
    )
    assert values["validation_auxiliary_loss"] == pytest.approx(float(extra), rel=1e-4)
    assert float(extra) == pytest.approx(weight * float(balance), rel=1e-4)


@pytest.mark.slow
@pytest.mark.sample("image_classifier-options2")
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("moe", SMALL["moe"] | {"balance": 10.0}),
        ("language_model", TEXT | {"dropout": 0.3, "reversible": True}),
        (
            "image_classifier",
            {"network": {"kind": "resnet18", "widths": (2, 3), "blocks_per_group": 1}},
        ),
    ],
)
def test_stages_compute_the_objective_and_the_state_of_the_whole_network(kind, options):
    problem = PROBLEMS[kind](2, batch_size=4, **options)
    (batch,), key = problem.batch(0, 0)

    @jax.jit
    def both(*arguments):
        of_stages = problem.stages.objective(*arguments), problem.stages.forward(*arguments).state
        return of_stages, problem.model.network.loss(*arguments)

    results = both(problem.initial(KEY), problem.model.initial_state(), batch, key)
    jax.tree.map(functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-7), *results)


@pytest.mark.xslow
@pytest.mark.parametrize("method", ["petra", "dfa", "mulo"])
def test_the_language_model_trains_by_stages_and_with_mup(method):
    adam = {"kind": "adam", "learning_rate": 0.01}
    algorithm, protocol, options = {
        "petra": (
            decentral.PETRA(optimizer=adam),
            decentral.Pipeline(),
            {"reversible": True, "compute_dtype": "bfloat16"},
        ),
        "dfa": (
            Gossip(optimizer=adam, feedback=Feedback()),
            decentral.Poisson(),
            {"tie_embeddings": True},
        ),
        "mulo": (
            Gossip(optimizer={"kind": "learned", "meta_parameters": "mulo_small"}),
            decentral.Poisson(),
            {"parametrization": "mup"},
        ),
    }[method]
    problem = PROBLEMS["language_model"](3, dropout=0.1, **TEXT | options)
    graph = decentral.topology.named("path", n=3)
    result = decentral.simulate(
        problem, graph, algorithm, protocol, stop=200.0, record=Record(count=1)
    )
    first, last = result.metrics["validation_loss"][0]
    assert last < first - 1


@pytest.mark.slow
def test_a_batch_is_one_product_per_layer():
    problem = small("mlp", hidden=(32,), **SHUFFLED)
    params = jax.eval_shape(problem.initial, KEY)
    lowered = jax.jit(problem.gradient).lower(
        params, problem.shards, jnp.int32(0), KEY, jnp.uint32(0)
    )
    products = [line for line in lowered.as_text().splitlines() if "dot_general" in line]
    # There are two forward products, two for the weight gradients, and one backward through
    # the second layer.
    assert len(products) == 5
    assert not any("batching_dims" in line for line in products)


# -- shuffling -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 8, 61, 1438])
def test_a_shuffle_is_a_permutation(size):
    keys = jax.random.split(KEY, 50)
    orders = jax.jit(jax.vmap(lambda key: shuffled(key, jnp.arange(size, dtype=jnp.uint32), size)))(
        keys
    )
    np.testing.assert_array_equal(
        np.sort(orders, axis=1), np.broadcast_to(np.arange(size), orders.shape)
    )
    if size > 50:
        assert len(np.unique(np.asarray(orders), axis=0)) == 50


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 4])
def test_every_order_is_equally_likely(size):
    draws, orders = 48_000, math.factorial(size)
    keys = jax.random.split(jax.random.key(7), draws)
    drawn = jax.jit(jax.vmap(lambda key: shuffled(key, jnp.arange(size, dtype=jnp.uint32), size)))(
        keys
    )
    _, counts = np.unique(np.asarray(drawn), axis=0, return_counts=True)
    assert len(counts) == orders
    # Chi-squares with 5 and 23 degrees of freedom exceed 45 and 80 for one seed in 7e7 and in 3e7.
    limit = {3: 45, 4: 80}[size]
    assert ((counts - draws / orders) ** 2).sum() / (draws / orders) < limit


@pytest.mark.slow
def test_adjacent_positions_of_a_shuffle_are_uniformly_distributed():
    """All 132 pairs of values at positions 0 and 1 of a shuffle of 12 are equally likely, with
    keys derived as in a run.
    """
    pairs = jax.jit(
        jax.vmap(
            lambda epoch: shuffled(
                jax.random.fold_in(KEY, epoch), jnp.arange(2, dtype=jnp.uint32), 12
            )
        )
    )(jnp.arange(66_000, dtype=jnp.uint32))
    _, counts = np.unique(np.asarray(pairs), axis=0, return_counts=True)
    assert len(counts) == 132
    # A chi-square with 131 degrees of freedom exceeds 230 for one seed in 5e6.
    assert ((counts - 500) ** 2).sum() / 500 < 230


@pytest.mark.slow
def test_epochs_of_workers_with_unequal_shards():
    counts, batch, epochs = [5, 9, 12], 4, 6
    keys = jax.random.split(KEY, 3)
    rows = jax.jit(batch_indices, static_argnums=(0, 1))
    orders = {}
    for worker, size in enumerate(counts):
        batches = size // batch
        for epoch in range(epochs):
            drawn = [
                np.asarray(rows("shuffle", batch, keys[worker], jnp.uint32(c), jnp.int32(size)))
                for c in range(epoch * batches, (epoch + 1) * batches)
            ]
            together = np.concatenate(drawn)
            assert together.dtype == np.int32
            assert len(np.unique(together)) == batches * batch  # distinct
            assert together.min() >= 0
            assert together.max() < size
            orders[worker, epoch] = tuple(together)
    # The epochs of a worker differ. With 12 samples, two orders coincide for only one seed in 3e7.
    assert len({orders[2, epoch] for epoch in range(epochs)}) == epochs
    # The omitted samples change between epochs. Of 5 samples, the same one is always omitted for
    # one seed in 3,000.
    assert len({frozenset(orders[0, epoch]) for epoch in range(epochs)}) > 1


def identity(n=4, m=6, unit=1.0):
    """Return a problem in which a sample is its own gradient.

    The samples are 1, 10, 100, ... times ``unit``.
    """
    data = [unit * np.array([[10.0**k] for k in range(m)])]
    return from_sample_loss(
        lambda x, s: jnp.vdot(x, s), np.zeros(1), data, batch_size=1, sampling="shuffle", sharing=n
    )


def gradients_only(n, each, seed):
    workers = np.tile(np.arange(n), each)
    operands = np.stack([workers, np.full(n * each, -1)], axis=1)
    return decentral.Trace.from_arrays(
        np.arange(n * each, dtype=float), [0] * (n * each), operands, n_workers=n, seed=seed
    )


@pytest.mark.slow
def test_a_run_goes_through_the_samples_epoch_by_epoch():
    """After each epoch a worker's sum of gradients is the sum of all samples.

    Within an epoch, workers and seeds differ.
    """
    n, m = 4, 6
    still = Gossip(optimizer={"kind": "sgd", "learning_rate": 1.0})

    def after(gradients, seed=0):
        trace = gradients_only(n, gradients, seed)
        result = decentral.replay(trace, identity(n, m), still)
        return -np.asarray(result.final.x)[:, 0]

    for epoch in (1, 2):
        np.testing.assert_array_equal(after(epoch * m), epoch * 111_111)
    # Sums of powers of ten identify the samples. Four equal workers, or two equal collections of
    # sets, occur for one seed in 10^4.
    half = after(3), after(3, seed=1), after(m + 3) - 111_111
    for sums in half:
        digits = np.array([[int(d) for d in f"{int(s):06d}"] for s in sums])
        assert set(digits.ravel()) == {0, 1}
        np.testing.assert_array_equal(digits.sum(1), 3)
        assert len(set(sums)) > 1
    assert all(not np.array_equal(a, b) for a, b in itertools.combinations(half, 2))


# -- shared data -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_shared_data_are_stored_once_for_all_workers():
    few, many = (small("mlp", n, **SHUFFLED) for n in (2, 50))
    assert (few.n_workers, many.n_workers) == (2, 50)
    for a, b in zip(jax.tree.leaves(few.shards), jax.tree.leaves(many.shards), strict=True):
        np.testing.assert_array_equal(a, b)
        assert len(b) == 1
    assert many.samples_per_gradient == 4
    assert many.gradient_bytes == 4 * (64 * 4 + 4)
    x = many.initial(KEY)
    whole = jax.jit(many.full_gradient)(x, row(many))
    full = small("mlp", 50, partition="shared")
    for worker in (0, 49):
        one = jax.jit(full.gradient)(x, full.shards, jnp.int32(worker), KEY, jnp.uint32(0))
        jax.tree.map(
            functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-7), one, whole
        )
    assert heterogeneity(many, x) == 0


@pytest.mark.slow
def test_noise_of_shuffled_batches_is_that_of_drawing_without_replacement():
    """sigma^2 = S^2 (1/B - 1/m), S^2 the unbiased variance of the sample gradients (Cochran,
    Sampling Techniques, 2.3).
    """
    data = [np.random.default_rng(0).normal(size=(12, 3))]
    problem = from_sample_loss(
        lambda x, s: jnp.vdot(x, s), np.zeros(3), data, batch_size=4, sampling="shuffle", sharing=5
    )
    expected = data[0].var(0, ddof=1).sum() * (1 / 4 - 1 / 12)
    # The tolerance is six standard errors of 5 x 3,000 draws with a coefficient of variation
    # below 1. The three draws of an epoch are dependent.
    found = gradient_noise(problem, jnp.zeros(3), KEY, draws=3000)
    assert found == pytest.approx(expected, rel=6 * np.sqrt(3 / 15_000))


@pytest.mark.slow
def test_the_optimum_of_shared_data_does_not_depend_on_weights():
    data = [np.array([[1.0], [3.0]])]
    problem = from_sample_loss(
        lambda x, s: 0.5 * jnp.sum((x - s) ** 2), np.zeros(1), data, mu=1.0, L=1.0, sharing=3
    )
    for weights in (np.ones(3), np.array([0.5, 0.5, 2.0])):
        np.testing.assert_allclose(problem.weighted_optimum(weights), [2.0], rtol=1e-14)
    assert problem.optimal_value == pytest.approx(0.5)


@pytest.mark.slow
def test_seeds_with_shared_data_of_their_own():
    """After an epoch, x is minus the sum of the seed's own samples, and the loss
    is taken on them.
    """
    n, m, units = 3, 6, np.array([1.0, 2.0])
    problems = [identity(n, m, unit) for unit in units]
    assert len(stack_shards(problems)["count"]) == 2
    trace = merge([gradients_only(n, m, seed) for seed in (0, 1)])
    still = Gossip(optimizer={"kind": "sgd", "learning_rate": 1.0})
    result = decentral.replay(trace, problems, still, record=Record(count=1))
    np.testing.assert_array_equal(np.asarray(result.final.x)[:, 0], -111_111 * np.repeat(units, n))
    np.testing.assert_allclose(
        result.metrics["loss"][:, -1], -((111_111 * units) ** 2) / m, rtol=1e-14
    )


# -- runs ------------------------------------------------------------------------------------------

MOMENTUM = {"kind": "sgd", "learning_rate": 0.05, "momentum": 0.9}


@pytest.mark.slow
def test_fewer_recorded_workers_leave_the_averaged_model_alone():
    graph, algorithm = decentral.topology.named("ring", n=4), A2CiD2(optimizer=MOMENTUM)
    problem = decentral.problem.quadratic(4, d=2, dtype="float32")
    one, every = (
        decentral.simulate(
            problem, graph, algorithm, stop=5.0, record=Record(count=1, workers=k)
        ).metrics
        for k in (1, 16)
    )
    np.testing.assert_allclose(one["loss"], every["loss"], rtol=1e-6)
    assert one["loss_workers"][0, -1] == one["loss_worst"][0, -1]
    assert every["loss_workers"][0, -1] < every["loss_worst"][0, -1]
    with raises_invalid("record.workers"):
        Record(workers=-1)
    none = decentral.simulate(
        problem, graph, algorithm, stop=5.0, record=Record(count=1, workers=0)
    ).metrics
    assert set(every) - set(none) == {
        "loss_workers",
        "loss_worst",
        "suboptimality_workers",
        "suboptimality_worst",
    }
    np.testing.assert_allclose(none["loss"], every["loss"], rtol=1e-6)


@pytest.mark.slow
def test_single_deep_models_are_recorded_on_held_out_data():
    graph, algorithm = decentral.topology.named("ring", n=4), A2CiD2(optimizer=MOMENTUM)
    for fraction in (None, 0.0):
        problem = small("mlp", validation_fraction=fraction, **SHUFFLED)
        metrics = decentral.simulate(
            problem, graph, algorithm, stop=5.0, record=Record(count=1)
        ).metrics
        of_one = {"loss_workers", "loss_worst", "train_accuracy_workers"}
        assert {"loss", "train_accuracy"} <= set(metrics)
        if fraction is None:
            assert {"validation_loss_workers", "validation_accuracy_worst"} <= set(metrics)
            assert not of_one & set(metrics)
        else:  # there are no held-out samples to evaluate
            assert of_one <= set(metrics)


@pytest.mark.slow
def test_large_data_sets_are_evaluated_in_chunks():
    """Means cover all samples, even if their number exceeds the chunk size and is not
    a multiple of it.
    """
    problem = small("mlp", dtype="float64", partition="shared")
    params, shard = problem.initial(KEY), row(problem)
    assert len(shard["samples"][1]) == 1438
    expected = jax.jit(problem.model.network.evaluate)(params, None, shard["samples"])
    assert float(jax.jit(problem.loss)(params, shard)) == pytest.approx(
        float(expected["loss"]), rel=1e-12
    )
    metrics = problem.evaluate_model(params, None, None)
    assert metrics["loss"] == pytest.approx(float(expected["loss"]), rel=1e-12)
    assert metrics["train_accuracy"] == pytest.approx(float(expected["accuracy"]), rel=1e-12)


def trained(problem, steps: int, learning_rate: float):
    """Adam on one worker's gradients."""
    adam = optax.adam(learning_rate)

    @jax.jit
    def learn(params):
        def step(carry, count):
            params, state = carry
            gradient = problem.gradient(params, problem.shards, jnp.int32(0), KEY, count)
            change, state = adam.update(gradient, state, params)
            return (optax.apply_updates(params, change), state), None

        return jax.lax.scan(step, (params, adam.init(params)), jnp.arange(steps, dtype=jnp.uint32))[
            0
        ][0]

    return learn(problem.initial(KEY))


@pytest.mark.slow
def test_the_mlp_reads_digits():
    problem = PROBLEMS["mlp"](2, partition="shared", batch_size=32, sampling="shuffle")
    metrics = problem.evaluate_model(trained(problem, 400, 3e-3), None, None)
    assert metrics["validation_loss"] < 0.25  # from log(10) = 2.3
    assert metrics["validation_accuracy"] > 0.93


@pytest.mark.xslow
def test_a_network_learns_a_language_up_to_its_entropy_and_not_beyond():
    language = LANGUAGE | {
        "sequences": 1024,
        "validation_sequences": 512,
        "width": 16,
        "concentration": 0.5,
    }
    problem = PROBLEMS["moe"](2, partition="shared", batch_size=16, sampling="shuffle", **language)
    params = trained(problem, 300, 1e-2)
    inputs, targets = validation_batch(problem)
    losses = jax.vmap(cross_entropy)(outputs(problem, params, inputs)["logits"], targets)
    found = problem.evaluate_model(params, None, None)["validation_loss"]
    # The tolerance is five standard errors of the mean of 512 sequences, which fails for one
    # seed in two million.
    error = 5 * float(losses.std()) / np.sqrt(len(losses))
    assert problem.best_loss - error < found < problem.best_loss + 0.05 + error
    assert problem.best_loss + 0.05 + error < math.log(4) - 0.2


# -- bad input -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options", "rejected"),
    [
        ("mlp", {"data": "digit"}, raises_invalid("problem.data", "'digits'", got="digit")),
        ("mlp", {"data": "markov"}, raises_invalid("problem.data", got="markov")),
        ("transformer", {"data": "digits"}, raises_invalid("problem.data", got="digits")),
        ("mlp", {"data": "libsvm"}, raises_invalid("problem.path", got=None)),
        (
            "mlp",
            {"data": "libsvm", "path": "nowhere.svm"},
            raises_invalid("problem.path", got="nowhere.svm"),
        ),
        (
            "mlp",
            {"data": "cifar10", "path": "nowhere"},
            raises_invalid("problem.path", got="nowhere"),
        ),
        ("mlp", {"path": "here"}, raises_invalid("problem.path", "'digits'", got="here")),
        ("mlp", {"partition": "share"}, raises_invalid("problem.partition", "'shared'")),
        ("mlp", {"sampling": "shuffled"}, raises_invalid("problem.sampling", "'shuffle'")),
        ("mlp", {"initialization": "he"}, raises_invalid("problem.initialization", got="he")),
        ("mlp", {"initial": "zeros"}, raises_invalid("problem.initial", got="zeros")),
        ("mlp", {"hidden": (0,)}, raises_invalid("problem.hidden", got=0)),
        ("mlp", {"partition": "shared", "n": 0}, raises_invalid("problem.n", got=0)),
        ("mlp", {"reversible": True}, raises_invalid("problem.blocks", got=0)),
        ("transformer", {"width": 9}, raises_invalid("problem.heads", 9)),
        ("moe", {"experts": 2, "top_k": 3}, raises_invalid("problem.top_k", 1, 2)),
        ("moe", {"balance": -1.0}, raises_invalid("problem.balance", got=-1.0)),
    ],
)
def test_bad_arguments(kind, options, rejected):
    with rejected:
        PROBLEMS[kind](**{"n": 4} | options)


def test_sharing_is_for_the_data_of_one():
    with raises_invalid("sharing", got=2):
        from_sample_loss(lambda x, s: jnp.vdot(x, s), np.zeros(1), np.ones((2, 3, 1)), sharing=2)
