"""Token files: their formats, their errors, and the memory that a large one needs."""

from __future__ import annotations

import pickle
import subprocess
import sys

import numpy as np
import pytest

from decentral.problem import Tokens
from tests.helpers.errors import raises_invalid

TOKENS = np.random.default_rng(0).integers(0, 200, 403)


def with_header(magic, tokens):
    header = np.zeros(256, np.int32)
    header[:3] = magic, 1, len(tokens)
    return header.tobytes() + tokens.tobytes()


def assert_windows(dataset, *sequences):
    inputs, targets = dataset.read(np.arange(len(dataset))[::-1])
    for found, shift in ((inputs, 0), (targets, 1)):
        expected = [own[shift : (len(own) - 1) // 4 * 4 + shift] for own in sequences]
        np.testing.assert_array_equal(found[::-1], np.concatenate(expected).reshape(-1, 4))
        assert found.dtype == np.int64


@pytest.mark.parametrize(
    ("content", "dtype"),
    [
        (TOKENS.astype("uint16").tobytes(), None),
        (TOKENS.astype("uint8").tobytes(), "uint8"),
        (TOKENS.astype("uint32").tobytes(), np.uint32),
        (with_header(20240520, TOKENS.astype("uint16")), None),
        (with_header(20240801, TOKENS.astype("uint32")), None),
    ],
    ids=["nanoGPT", "uint8", "uint32", "llm.c GPT-2", "llm.c Llama 3"],
)
def test_file_formats(tmp_path, content, dtype):
    (tmp_path / "train.bin").write_bytes(content)
    assert_windows(Tokens(tmp_path / "train.bin", 4, dtype, vocabulary_size=200), TOKENS)


def test_arrays_lists_and_npy_files(tmp_path):
    np.save(tmp_path / "train.npy", TOKENS.astype("int32"))
    for source in (TOKENS, TOKENS.tolist(), str(tmp_path / "train.npy")):
        assert_windows(Tokens(source, 4), TOKENS)


def test_windows_stay_within_each_of_several_files(tmp_path):
    parts = np.split(TOKENS, [100, 102, 203])
    paths = [tmp_path / f"{k}.bin" for k in range(len(parts))]
    for part, path in zip(parts, paths, strict=True):
        part.astype("uint16").tofile(path)
    assert_windows(Tokens(paths, 4), *parts)


def test_a_pickle_does_not_contain_the_file(tmp_path):
    np.tile(TOKENS, 100).astype("uint16").tofile(tmp_path / "train.bin")
    pickled = pickle.dumps(Tokens(tmp_path / "train.bin", 4))
    assert len(pickled) < 2000
    assert_windows(pickle.loads(pickled), np.tile(TOKENS, 100))


@pytest.mark.parametrize(
    ("content", "dtype", "error"),
    [
        (None, None, raises_invalid("source", "train.bin")),
        (b"", None, raises_invalid("source", "train.bin")),
        (TOKENS.astype("uint16").tobytes()[:-1], None, raises_invalid("source", 805)),
        (bytes(8), None, raises_invalid("source", 4, 5)),
        (
            with_header(20240520, TOKENS.astype("uint16"))[:-2],
            None,
            raises_invalid("source", 1830, 1828),
        ),
        (
            with_header(20240520, TOKENS.astype("uint16")),
            "uint32",
            raises_invalid("dtype", "uint16"),
        ),
        (b"PK\x03\x04" + bytes(100), None, raises_invalid("source", "tofile")),
        (b"To be, or not to be.\n" * 10, None, raises_invalid("dtype", "uint8")),
        (TOKENS.astype("uint32").tobytes(), None, raises_invalid("dtype", "uint32")),
        (TOKENS.astype("int64").tobytes(), None, raises_invalid("dtype", "int64")),
        (bytes(100), "float32", raises_invalid("dtype", got="float32")),
    ],
    ids=[
        "missing",
        "empty",
        "odd",
        "short",
        "truncated",
        "conflict",
        "zip",
        "text",
        "uint32",
        "int64",
        "float",
    ],
)
def test_unusable_files_are_rejected(tmp_path, content, dtype, error):
    if content is not None:
        (tmp_path / "train.bin").write_bytes(content)
    with error:
        Tokens(tmp_path / "train.bin", 4, dtype)


@pytest.mark.parametrize(
    "source", [TOKENS / 2, TOKENS[:400].reshape(4, 100), [[1, 2], [3]], TOKENS - 100, []]
)
def test_unusable_arrays_are_rejected(source):
    with raises_invalid("source"):
        Tokens(source, 4)


def test_a_token_beyond_the_vocabulary_is_found_at_once_or_when_it_is_read(tmp_path):
    with raises_invalid("source", 199, 403, got=200):
        Tokens(np.append(TOKENS, [200, 0]), 4, vocabulary_size=200)
    large = np.memmap(tmp_path / "train.bin", np.uint16, "w+", shape=2**26)
    large[5001] = 200
    dataset = Tokens(tmp_path / "train.bin", 4, vocabulary_size=200)
    with raises_invalid("source", 5001, "train.bin", got=200):
        dataset.read(np.array([0, 1250]))


MEASURE_MEMORY = """
import os, re, sys, threading, time
import jax.numpy as jnp, numpy as np, optax
import decentral

def anonymous_bytes():
    return 1024 * int(re.search(r"RssAnon:\\s+(\\d+)", open("/proc/self/status").read())[1])

def watch():
    while True:
        seen.append(anonymous_bytes())
        time.sleep(0.005)

def loss(params, state, batch, key):
    return optax.softmax_cross_entropy_with_integer_labels(params[batch[0]], batch[1]).mean(), state

def train(size):
    path = os.path.join(sys.argv[1], f"{size}.bin")
    with open(path, "wb") as file:
        file.truncate(size)
    tokens = decentral.problem.Tokens(path, 32, vocabulary_size=16)
    problem = decentral.Problem.from_loss(loss, jnp.zeros((16, 16)), tokens, n=4, validation=tokens, eval_samples=64)
    result = decentral.simulate(
        problem, decentral.topology.named("ring", n=4), decentral.Gossip(optimizer={"kind": "sgd", "learning_rate": 1.0}),
        stop=decentral.StopAtTokens(1e5), record=decentral.Record(count=2), executor="sequential",
    )
    result.save(path + ".run")
    assert result.metrics["validation_loss"][0, -1] < result.metrics["validation_loss"][0, 0]

train(2**16)
seen = [anonymous_bytes()]
threading.Thread(target=watch, daemon=True).start()
train(2**32)
print(max(seen) - seen[0])
"""  # noqa: E501


@pytest.mark.xslow
@pytest.mark.skipif(sys.platform != "linux", reason="RssAnon is read from /proc.")
def test_a_file_of_4_gib_adds_less_than_200_mb(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", MEASURE_MEMORY, tmp_path],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    print(f"RssAnon grew by {int(done.stdout) / 1e6:.0f} MB.")
    assert int(done.stdout) < 200e6
