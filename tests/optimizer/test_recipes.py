"""Schedules, clipping, weight decay, low-precision messages and optimizer resets, compared with
optax and with formulas.
"""

import re
import tomllib
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import decentral
from decentral import Cluster, Federated, Links, Problem, Record, Rounds, StopAtGradients, simulate
from decentral._internal.arrays import size_of
from decentral.algorithm import COMPRESSORS, GASLoC, NoLoCo
from decentral.algorithm.compression.registry import decompress
from decentral.cost import price
from decentral.optimizer import LearningRateSchedule, Optimizer, optimizers
from decentral.optimizer.catalog import CONTRIBUTED
from decentral.simulation.shapes import bytes_per_parameter
from decentral.topology import named
from tests.helpers.errors import raises_invalid

PAGE = Path(__file__).parents[2] / "docs" / "optimizers.md"
RNG = np.random.default_rng(0)
START = {"weight": jnp.asarray(RNG.normal(size=(3, 2))), "bias": jnp.asarray(RNG.normal(size=2))}
DATA = {"x": RNG.normal(size=(4, 6, 3)), "y": RNG.normal(size=(4, 6, 2))}
ADAM = {"kind": "adam", "learning_rate": 0.1, "schedule": {"kind": "linear", "steps": 12}}


def loss(params, sample):
    return 0.5 * jnp.sum((sample["x"] @ params["weight"] + params["bias"] - sample["y"]) ** 2)


def mean_loss(params, data):
    return jax.vmap(loss, (None, 0))(params, data).mean()


def final_loss(algorithm, protocol, gradients, n=4, **options):
    problem = Problem.from_sample_loss(loss, START, jax.tree.map(lambda leaf: leaf[:n], DATA))
    options |= {"stop": StopAtGradients(gradients), "record": Record(count=1)}
    return simulate(problem, named("complete", n=n), algorithm, protocol, **options).metrics[
        "loss"
    ][0, -1]


def diloco_by_hand(inner, outer, rounds, steps, n=4, wire=lambda leaf: leaf):
    """Return the loss after DiLoCo.

    ``inner(k)`` is the optimizer of a round that starts at step k, or None to keep it.
    """
    shards = [jax.tree.map(lambda leaf, i=i: leaf[i], DATA) for i in range(n)]
    anchor, outer_state, states = START, outer.init(START), []
    gradient = jax.jit(jax.grad(mean_loss))
    for number in range(rounds):
        if (fresh := inner(number * steps)) is not None:
            update, states = jax.jit(fresh.update), [fresh.init(anchor)] * n
        changes = []
        for i, shard in enumerate(shards):
            x = anchor
            for _ in range(steps):
                step, states[i] = update(gradient(x, shard), states[i], x)
                x = optax.apply_updates(x, step)
            changes.append(jax.tree.map(lambda a, b: wire(a - b), anchor, x))
        step, outer_state = outer.update(
            jax.tree.map(lambda *all_: sum(all_) / n, *changes), outer_state
        )
        anchor = optax.apply_updates(anchor, step)
    return np.mean([mean_loss(anchor, shard) for shard in shards])


def first_step(optimizer, params, gradient):
    return optimizer.descend(params, gradient, optimizer.transformation().init(params))[0]


@pytest.mark.slow
@pytest.mark.sample("sequential")
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_the_documented_diloco_recipe_equals_an_optax_loop(executor):
    spec = tomllib.loads(re.findall(r"```toml\n(.*?)```", PAGE.read_text(), re.DOTALL)[0])
    (table,) = spec["algorithm"]
    protocol, cluster = table.pop("protocol"), Cluster(links=Links(**spec["cluster"]["links"]))
    found = final_loss(
        table, protocol, spec["stop"]["gradients"], cluster=cluster, executor=executor
    )

    rate = optax.warmup_cosine_decay_schedule(0.0, 0.01, 6, 60, 0.001)
    adamw = optax.adamw(
        lambda count: rate(count.astype(float)),
        b2=0.95,
        weight_decay=0.1,
        mask={"weight": True, "bias": False},
    )
    inner, outer = (
        optax.chain(optax.clip_by_global_norm(1.0), adamw),
        optax.sgd(0.7, 0.9, nesterov=True),
    )
    expected = diloco_by_hand(
        lambda k: None if k else inner,
        outer,
        6,
        10,
        wire=lambda leaf: leaf.astype(jnp.bfloat16).astype(float),
    )
    assert found == pytest.approx(expected, rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "arguments", "expected"),
    [
        ("constant", {}, [0, 0.5, 1, 1, 1, 1, 1, 1]),
        ("cosine", {"steps": 5, "final": 0.2}, [0, 0.5, 1, 0.8, 0.4, 0.2, 0.2, 0.2]),
        ("linear", {"steps": 6, "final": 0.2}, [0, 0.5, 1, 0.8, 0.6, 0.4, 0.2, 0.2]),
        ("wsd", {"steps": 6, "decay_steps": 2}, [0, 0.5, 1, 1, 1, 0.5, 0, 0]),
        ("step", {"milestones": [4, 6], "decay": 0.5}, [0, 0.5, 1, 1, 0.5, 0.5, 0.25, 0.25]),
    ],
)
def test_schedules_follow_a_warm_up(kind, arguments, expected):
    schedule = LearningRateSchedule(kind, warmup_steps=2, **arguments)
    np.testing.assert_allclose(schedule(np.arange(8)), expected, atol=1e-12)


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ({"schedule": {"kind": "cosine", "steps": 5, "warmup_steps": 5}}, "schedule.steps"),
        (
            {"schedule": {"kind": "wsd", "steps": 5, "warmup_steps": 2, "decay_steps": 4}},
            "schedule.steps",
        ),
        ({"schedule": {"kind": "wsd", "steps": 5, "decay_steps": 0}}, "schedule.decay_steps"),
        ({"clip": 0}, "clip"),
        ({"clip": True}, "clip"),
        ({"decoupled": True}, "decoupled"),
        ({"decoupled": "yes", "weight_decay": 0.1}, "decoupled"),
        ({"kind": "adamw", "decay": "matrices", "mask": lambda params: True}, "decay"),
    ],
)
def test_invalid_recipes_are_rejected(arguments, name):
    with raises_invalid(f"optimizer.{name}"):
        Optimizer(learning_rate=0.1, **arguments)


@pytest.mark.slow
def test_clipping_uses_the_global_norm_and_precedes_weight_decay():
    optimizer = Optimizer("sgd", learning_rate=1.0, clip=1, weight_decay=0.5)
    found = first_step(optimizer, [jnp.asarray(2.0)] * 2, [jnp.asarray(3.0), jnp.asarray(4.0)])
    np.testing.assert_allclose(found, [0.4, 0.2])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "protocol"), [(decentral.DPSGD, Rounds()), (decentral.SGD, decentral.Server())]
)
def test_clipping_that_would_undo_the_weights_of_workers_is_rejected(algorithm, protocol):
    data = [jax.tree.map(lambda leaf, size=size: leaf[0, :size], DATA) for size in (2, 6)]
    problem = Problem.from_sample_loss(loss, START, data, weights="samples")
    clipped = algorithm({"kind": "sgd", "learning_rate": 0.1, "clip": 1.0})
    with raises_invalid("problem.weights", "optimizer.clip"):
        simulate(problem, named("complete", n=2), clipped, protocol, stop=3.0)


@pytest.mark.slow
@pytest.mark.sample("noisy_sgd", "novograd", "rmsprop", "rprop", "muon")
@pytest.mark.parametrize(
    "kind", [kind for kind in optimizers() if kind not in ("learned", *CONTRIBUTED)]
)
def test_every_optimizer_has_masked_decay_of_both_kinds_and_a_schedule(kind):
    gradient = jax.tree.map(jnp.cos, START)
    table = {"learning_rate": 0.2, "schedule": {"kind": "goyal", "warmup_steps": 0, "factor": 0.5}}

    @jax.jit
    def steps():
        def after(gradient=gradient, **arguments):
            return first_step(Optimizer(kind, **table, **arguments), START, gradient)

        decay = {"weight_decay": 0.3, "decay": "matrices"}
        penalized = gradient | {"weight": gradient["weight"] + 0.3 * START["weight"]}
        decayed = [after(**decay, decoupled=choice) for choice in (None, True, False)]
        return after(weight_decay=0.0), after(penalized, weight_decay=0.0), *decayed

    plain, penalized, default, decoupled, coupled = steps()
    for found in (default, decoupled, coupled):
        np.testing.assert_allclose(found["bias"], plain["bias"], rtol=1e-6)
    np.testing.assert_allclose(
        decoupled["weight"], plain["weight"] - 0.03 * START["weight"], rtol=1e-6
    )
    np.testing.assert_allclose(coupled["weight"], penalized["weight"], rtol=1e-6)
    assert not np.array_equal(default["weight"], plain["weight"])


@pytest.mark.slow
def test_the_mask_reaches_the_arrays_that_muon_leaves_to_adam():
    params = {"weight": jnp.ones((2, 2)), "kernel": jnp.ones((2, 2, 2)), "bias": jnp.ones(2)}
    optimizer = Optimizer(
        "muon", learning_rate=0.1, weight_decay=1, adam_weight_decay=2.0, decay="matrices"
    )
    found = first_step(optimizer, params, jax.tree.map(jnp.zeros_like, params))
    assert {name: leaf.mean() for name, leaf in found.items()} == pytest.approx(
        {"weight": 0.9, "kernel": 0.8, "bias": 1.0}
    )


def decayed_paths(params):
    optimizer = Optimizer("sgd", learning_rate=1.0, weight_decay=1.0, decay="matrices")
    ones = jax.tree.map(jnp.ones_like, params)
    found = jax.tree.leaves_with_path(
        first_step(optimizer, ones, jax.tree.map(jnp.zeros_like, ones))
    )
    return {
        jax.tree_util.keystr(path, simple=True, separator=".")
        for path, leaf in found
        if not leaf.any()
    }


@pytest.mark.slow
def test_the_mask_recognizes_stacked_biases_and_norms_by_name():
    decayed = {
        "h.0.mlp.weight",
        "head.weight",
        "normal.weight",
        "norm_block.dense.kernel",
        "lora.b",
    }
    kept = {
        "h.0.ln_1.weight",
        "attn.bias_k",
        "attn.in_proj_bias",
        "input_layernorm.weight",
        "norms.2.weight",
    }
    params = dict.fromkeys(decayed | kept, jnp.ones((3, 1)))
    params["LayerNorm_0"] = {"scale": jnp.ones((2, 3)), "bias": {"value": jnp.ones((2, 3))}}
    assert decayed_paths(params) == decayed


@pytest.mark.slow
def test_the_mask_skips_the_biases_of_flax_attention_and_equinox_convolutions():
    nnx, eqx = pytest.importorskip("flax.nnx"), pytest.importorskip("equinox")
    attention = nnx.state(nnx.MultiHeadAttention(2, 4, decode=False, rngs=nnx.Rngs(0)), nnx.Param)
    assert {path.split(".")[1] for path in decayed_paths(attention)} == {"kernel"}
    assert decayed_paths(eqx.nn.Conv2d(2, 2, 1, key=jax.random.key(0))) == {"weight"}


def round_trip(kind, leaf, seed=0):
    payload = jax.jit(COMPRESSORS[kind]().compress)(leaf, jax.random.key(seed))
    return np.asarray(decompress(payload)), size_of(payload)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "size"), [("bf16", 202), ("fp16", 203), ("int4", 55), ("e3m0", 55)]
)
def test_low_precision_messages_have_their_size_in_runs_and_in_pricing(kind, size):
    found, sent = round_trip(kind, jnp.zeros(101, jnp.float32))
    assert (sent, found.dtype, found.any()) == (size, np.float32, False)
    diloco = decentral.DiLoCo(ADAM, compressor=kind).resolve(None, None)
    for bits in (16, 32):
        priced = bytes_per_parameter(diloco, bits)["message_bytes"]
        assert priced == pytest.approx(2 if "16" in kind else 0.5, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("scale", [1.0, 2.0**-60, 2.0**20, 2.0**120])
def test_fp16_neither_overflows_nor_underflows(scale):
    values = np.array([1.2345678, -3.3333333, 0.001, 0.0], np.float32)
    expected = values.astype(np.float16).astype(np.float32) * np.float32(scale)
    np.testing.assert_array_equal(round_trip("fp16", values * np.float32(scale))[0], expected)


@pytest.mark.slow
def test_four_bit_formats_round_to_their_levels():
    found, _ = round_trip("e3m0", jnp.array([-64.0, 47.0, 49.0, -2.9, 0.6, 0.4, 0.0]))
    np.testing.assert_array_equal(found, [-64, 32, 64, -2, 1, 0, 0])
    found, _ = round_trip("int4", jnp.full(4001, -2.25).at[0].set(7.0))
    assert set(found) == {7, -2, -3}
    assert found[1:].mean() == pytest.approx(-2.25, abs=0.03)


@pytest.mark.slow
def test_fedavg_clients_start_each_round_without_momentum():
    problem = Problem.from_sample_loss(
        lambda p, s: 0.5 * (p["w"] - s["y"]) ** 2, {"w": np.float64(1)}, {"y": np.zeros((2, 1))}
    )
    optimizer = {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.9}
    fedavg = decentral.LocalSGD(optimizer, local_steps=3, accumulators="reset")
    result = simulate(
        problem, named("complete", n=2), fedavg, Rounds(), stop=6.5, record=Record(count=1)
    )
    x = 1.0
    for _ in range(2):
        momentum = 0.0
        for _ in range(3):
            momentum = 0.9 * momentum + x
            x -= 0.1 * momentum
    assert result.metrics["loss"][0, -1] == pytest.approx(x * x / 2)


RESET = {"optimizer": ADAM, "local_steps": 3, "accumulators": "reset"}
PLAIN = RESET | {"outer_learning_rate": 1.0, "outer_momentum": 0.0}


@pytest.mark.slow
@pytest.mark.sample("GASLoC-Rounds-int", "HALoS-Federated-int")
@pytest.mark.parametrize(
    ("algorithm", "protocol", "n"),
    [
        (decentral.DiLoCo(**PLAIN), Rounds(), 2),
        (decentral.StreamingDiLoCo(**PLAIN, fragments=1, delay=0, keep=0.0), Rounds(), 2),
        (NoLoCo(**PLAIN), Rounds(), 2),
        (GASLoC(**RESET, gossip_step=1.0, momentum=0.0), Rounds(), 2),
        (decentral.DecoupledDiLoCo(**PLAIN, fragments=1, merge="mean"), Federated(quorum=2), 2),
        (decentral.FedBuff(**PLAIN), Federated(), 1),
        (decentral.HALoS(**PLAIN, buffer=1), Federated(), 1),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_reset_restarts_bias_correction_but_not_the_schedule(algorithm, protocol, n):
    def inner(first):
        return optax.adam(lambda count: 0.1 * (1 - (first + count.astype(float)) / 12))

    expected = diloco_by_hand(inner, optax.sgd(1.0), 3, 3, n)
    assert final_loss(algorithm, protocol, 9 * n, n) == pytest.approx(expected, rel=1e-9)


@pytest.mark.slow
def test_a_reset_does_not_repeat_noise():
    optimizer, x = Optimizer("noisy_sgd", learning_rate=1.0, gamma=0.0), jnp.zeros(3)
    first, state = optimizer.descend(x, x, optimizer.transformation().init(x))
    second, _ = optimizer.descend(x, x, optimizer.reset(x, state))
    np.testing.assert_array_equal(second, optimizer.descend(x, x, state)[0])
    assert not np.allclose(first, second)


@pytest.mark.slow
@pytest.mark.sample("gasloc")
@pytest.mark.parametrize(
    "algorithm",
    [
        NoLoCo(**PLAIN | {"accumulators": "average"}),
        GASLoC(**RESET | {"accumulators": "average"}, gossip_step=1.0, momentum=0.0),
    ],
    ids=["noloco", "gasloc"],
)
def test_two_gossiping_workers_average_accumulators_like_local_sgd(algorithm):
    expected = final_loss(
        decentral.LocalSGD(ADAM, local_steps=3, accumulators="average"), Rounds(), 18, 2
    )
    assert final_loss(algorithm, Rounds(), 18, 2) == pytest.approx(expected, rel=1e-9)


@pytest.mark.parametrize("algorithm", [decentral.FedBuff, decentral.StreamingDiLoCo])
def test_averaged_accumulators_need_whole_models_at_one_time(algorithm):
    with raises_invalid("algorithm.accumulators", "reset", got="average"):
        algorithm(ADAM, accumulators="average")


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("kind", "protocol"),
    [
        (decentral.AsyncLocalSGD, Federated(overlap=True)),
        (decentral.FedBuff, Federated(concurrency=2)),
        (decentral.HALoS, Federated(regions=2)),
        (decentral.DecoupledDiLoCo, Federated(quorum=2)),
    ],
    ids=["overlap", "concurrency", "halos", "decoupled"],
)
def test_a_lossless_compressor_changes_nothing_at_an_asynchronous_server(kind, protocol):
    cluster = Cluster(
        links=Links(latency_s=0.7), faults=decentral.Faults(crash_every_s=9.0, down_s=2.0)
    )
    sgd = {"kind": "sgd", "learning_rate": 0.05}
    plain, compressed = (
        final_loss(kind(sgd, local_steps=3, compressor=compressor), protocol, 60, cluster=cluster)
        for compressor in (None, {"kind": "top_k", "fraction": 1.0})
    )
    assert compressed == pytest.approx(plain, rel=1e-10)


@pytest.mark.slow
@pytest.mark.sample("downloads")
@pytest.mark.parametrize(
    "protocol", [Federated(), Federated(concurrency=1)], ids=["replies", "downloads"]
)
def test_a_client_does_not_keep_what_its_compressor_dropped(protocol):
    sgd, shared = {"kind": "sgd", "learning_rate": 0.05}, {"local_steps": 3, "compressor": "sign"}
    found = final_loss(decentral.FedBuff(sgd, **shared), protocol, 12, n=1)
    assert found == pytest.approx(
        final_loss(decentral.DiLoCo(sgd, 1.0, 0.0, **shared), Rounds(), 12, n=1)
    )


@pytest.mark.slow
@pytest.mark.parametrize("kind", [decentral.LocalSGD, decentral.FedBuff, decentral.DecoupledDiLoCo])
def test_16_bit_messages_of_fedavg_and_of_asynchronous_clients_are_priced(kind):
    algorithm = kind(ADAM, compressor="bf16")
    found = price(algorithm, Cluster(), workers=4, parameters=1e9, message_bits=32)
    assert found.environment.costs.message_bytes == pytest.approx(2e9, rel=1e-3)


@pytest.mark.slow
def test_local_sgd_averages_rounded_models():
    sgd = {"kind": "sgd", "learning_rate": 0.0}
    rounded = jax.tree.map(lambda leaf: leaf.astype(jnp.bfloat16).astype(leaf.dtype), START)
    expected = float(jax.vmap(mean_loss, (None, 0))(rounded, DATA).mean())
    found = final_loss(decentral.LocalSGD(sgd, 1, compressor="bf16"), Rounds(), 4)
    assert found == pytest.approx(expected, rel=1e-10)


def test_local_sgd_rejects_compressors_that_would_destroy_a_model():
    with raises_invalid("algorithm.compressor", "diloco"):
        decentral.LocalSGD(ADAM, compressor="top_k")
