"""The problem ``language_model``: its network, its default text and the user's files."""

import math
import tracemalloc

import jax
import numpy as np
import pytest

from decentral.problem import CausalTransformer, language_model
from tests.helpers.errors import raises_invalid

TINY = {"width": 8, "layers": 1, "heads": 2, "sequence_length": 4}
KEY = jax.random.key(0)


def tiny(**options):
    return language_model(2, **TINY | {"batch_size": 2, "partition": "contiguous"} | options)


def token_file(path, tokens, dtype="uint16") -> str:
    np.asarray(tokens, dtype).tofile(path)
    return str(path)


def inputs_of(samples) -> list[int]:
    return samples.read(np.arange(len(samples)))[0].ravel().tolist()


def size_of(network: CausalTransformer) -> int:
    return sum(leaf.size for leaf in jax.tree.leaves(jax.eval_shape(network.init, KEY)))


@pytest.mark.slow
def test_sizes_are_those_of_gpt2():
    gpt2 = {
        "vocabulary_size": 50257,
        "sequence_length": 1024,
        "width": 768,
        "layers": 12,
        "heads": 12,
    }
    assert size_of(CausalTransformer(**gpt2, tie_embeddings=True)) == 124_439_808
    assert size_of(CausalTransformer(**gpt2)) == 124_439_808 + 50257 * 768


@pytest.mark.slow
def test_network_is_causal_and_drops_only_in_training():
    network, tokens = (
        CausalTransformer(**TINY, dropout=0.5),
        np.array([[1, 2, 3, 4], [1, 2, 9, 4], [256] * 4]),
    )
    params = jax.jit(network.init)(KEY)
    logits = jax.jit(
        lambda params, tokens, key=None: network.apply(params, None, tokens, key).value
    )
    first, changed, outside = np.asarray(logits(params, tokens))
    np.testing.assert_allclose(first[:2], changed[:2], atol=1e-6)
    assert np.abs(first[3] - changed[3]).max() > 1e-4
    assert np.isnan(outside).all()
    assert not np.allclose(*(logits(params, tokens[:1], jax.random.key(seed)) for seed in (0, 1)))
    batch = tokens[:2], tokens[:2] + 1
    without = float(jax.jit(CausalTransformer(**TINY).loss)(params, None, batch, KEY)[0])
    assert float(jax.jit(network.evaluate)(params, None, batch)["loss"]) == pytest.approx(
        without, rel=1e-6
    )
    assert without == pytest.approx(math.log(256), abs=0.5)


@pytest.mark.xslow
def test_problem_computes_the_gradient_of_the_public_network_also_in_bfloat16():
    problem, network, device = (
        tiny(dropout=0.1),
        CausalTransformer(**TINY, dropout=0.1),
        jax.devices()[0],
    )
    params, (batches, key) = problem.initial(KEY), problem.batch(1, 3)
    expected = jax.jit(jax.grad(network.loss, has_aux=True))(
        network.init(KEY), None, batches[0], key
    )[0]
    errors = []
    for model in (problem.model, tiny(dropout=0.1, compute_dtype="bfloat16").model):
        found = model.gradient(params, None, batches, key, device)[1]
        errors.append(
            max(
                jax.tree.leaves(jax.tree.map(lambda a, b: float(abs(a - b).max()), found, expected))
            )
        )
    assert errors[0] < 1e-6 < errors[1] < 0.05


def test_default_text_does_not_repeat_validation_paragraphs_in_training():
    problem = tiny(sequence_length=64)
    training, validation = (
        bytes(inputs_of(problem.data[0].dataset)),
        bytes(inputs_of(problem.validation)),
    )
    assert len(training) > 200_000
    paragraphs = validation.split(b"\n\n")[1:-1]
    assert len(paragraphs) > 20
    assert not set(paragraphs) & set(training.split(b"\n\n"))


@pytest.mark.slow
def test_seeds_share_one_compiled_model():
    first, second = (tiny(seed=seed, partition="iid") for seed in (0, 1))
    assert first.model is second.model
    assert first.data[0].indices != second.data[0].indices
    assert tiny(dropout=0.5).model is not first.model


def test_tail_of_a_token_file_is_held_out(tmp_path):
    problem = tiny(
        data=token_file(tmp_path / "train.bin", 300 + np.arange(41)), validation_fraction=0.2
    )
    assert [inputs_of(shard) for shard in problem.data] == [[*range(300, 316)], [*range(316, 332)]]
    assert inputs_of(problem.validation) == [*range(332, 340)]
    assert jax.eval_shape(problem.initial, KEY)[0]["tokens"].shape == (341, 8)


def test_text_files_are_read_as_bytes(tmp_path):
    (tmp_path / "train.txt").write_text("déjà vu " * 9, encoding="utf-8")
    (tmp_path / "other.md").write_text("held out!")
    problem = tiny(data=str(tmp_path / "train.txt"), validation=str(tmp_path / "other.md"))
    assert bytes(inputs_of(problem.data[0].dataset)) == ("déjà vu " * 9).encode()[:88]
    assert bytes(inputs_of(problem.validation)) == b"held out"
    assert jax.eval_shape(problem.initial, KEY)[0]["tokens"].shape == (256, 8)


@pytest.mark.slow
def test_large_file_is_not_copied_and_its_rarest_token_is_in_the_vocabulary(tmp_path):
    tokens = np.memmap(tmp_path / "large.bin", "uint16", "w+", shape=2**26)
    tokens[:4096], tokens[2**25 + 12345] = 1000 + np.arange(4096), 60_000
    tokens.flush()
    tracemalloc.start()
    try:
        problem = tiny(data=str(tmp_path / "large.bin"))
        assert tracemalloc.get_traced_memory()[1] < tokens.nbytes / 4
    finally:
        tracemalloc.stop()
    assert jax.eval_shape(problem.initial, KEY)[0]["tokens"].shape == (60_001, 8)


def test_bad_files_are_rejected(tmp_path):
    tokens, text = token_file(tmp_path / "a.bin", 300 + np.arange(99)), tmp_path / "text.bin"
    text.write_text("plain text " * 20)
    with raises_invalid("problem.data", 349, got=350):
        tiny(data=tokens, vocabulary_size=350)
    with raises_invalid("problem.validation", got=500):
        tiny(data=tokens, validation=token_file(tmp_path / "b.bin", [500] * 9), vocabulary_size=400)
    with raises_invalid("problem.validation", got=tokens):
        tiny(validation=tokens)
    with raises_invalid("problem.data", "problem.token_dtype"):
        tiny(data=token_file(tmp_path / "tokens.dat", np.arange(99)))
    with raises_invalid("problem.token_dtype", "token_dtype='uint8'"):
        tiny(data=str(text))
    with raises_invalid("problem.data", got="missing.txt"):
        tiny(data="missing.txt")
    with raises_invalid("problem.data"):
        tiny(data=token_file(tmp_path / "short.bin", range(6)))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("heads", 3),
        ("layers", 10**6),
        ("dropout", 1.0),
        ("validation_fraction", 0.0),
        ("sequence_length", 0),
        ("token_dtype", "uint16"),
        ("partition", "dirichlet"),
        ("compute_dtype", "float16"),
    ],
)
def test_bad_arguments_are_rejected(name, value):
    with raises_invalid(f"problem.{name}", got=value):
        tiny(**{name: value})
