"""A folder notices an edit of data that the hash of a problem only samples."""

import hashlib
import os
import shutil
import tracemalloc
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import Problem
from decentral.experiment.experiment import Experiment
from decentral.experiment.study.identity import hashing
from decentral.experiment.study.identity.hashing import large_data_hash
from decentral.experiment.study.identity.input_files import large_file_times
from decentral.problem import Tokens, image_classifier

pytestmark = pytest.mark.slow

ROWS = 400
UNSAMPLED = 2
"""A row that the 64 evenly spaced samples leave out, also in one half of the data."""


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr("decentral.data.datasets.SCANNED_BYTES", 1000)
    monkeypatch.setattr("decentral.data.datasets.SMALL_COLUMNS_BYTES", 0)
    monkeypatch.setattr("decentral.experiment.study.identity.input_files.HASHED_BYTES", 1000)
    monkeypatch.setattr("decentral.experiment.study.identity.input_files._BLOCK_BYTES", 1)
    monkeypatch.setattr("decentral.experiment.study.identity.hashing.CHUNK_BYTES", 500)


@pytest.fixture
def hashed_sizes(monkeypatch):
    """List the size in bytes of each part of an array that is hashed for a folder."""
    sizes = []

    def sha256(start):
        digest = hashlib.sha256(start)

        def update(content):
            if isinstance(content, memoryview):
                sizes.append(content.nbytes)
            digest.update(content)

        return SimpleNamespace(update=update, hexdigest=digest.hexdigest)

    monkeypatch.setattr(hashing, "hashlib", SimpleNamespace(sha256=sha256))
    return sizes


def loss(params, batch):
    return jnp.mean((params - jax.tree.leaves(batch)[0]) ** 2)


def problem_of(data, n=2, **options):
    return Problem.from_loss(loss, np.float32(0), data, n=n, **options)


def hash_of(problem, **options):
    return large_data_hash(Experiment.of(problem, "path", stop=1.0, **options))


def ones():
    return np.ones((ROWS, 4), np.float32)


def torch():
    return pytest.importorskip("torch")


def tensors(x):
    return torch().utils.data.TensorDataset(torch().from_numpy(x))


def ragged(x):
    return np.array([row[: 1 + index % 2].tolist() for index, row in enumerate(x)], object)


def first_values(samples):
    return np.array([sample[0] for sample in samples])


class Lazy:
    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        return np.ones(4, np.float32)


FORMS = {
    "array": problem_of,
    "view": lambda x: problem_of(x[:, ::2]),
    "transposed": lambda x: problem_of(np.asfortranarray(x)),
    "columns": lambda x: problem_of({"a": ones(), "b": (ones(), x)}),
    "jax": lambda x: problem_of(jnp.array(x)),
    "jax with collate": lambda x: problem_of(jnp.array(x), collate=np.stack),
    "list of workers": lambda x: problem_of([ones(), x], n=None),
    "axis of workers": lambda x: problem_of(x.reshape(2, -1, 4), n=None),
    "list of samples": lambda x: problem_of([{"x": row} for row in x]),
    "ragged lists": lambda x: problem_of(ragged(x).tolist(), collate=first_values),
    "ragged array": lambda x: problem_of(ragged(x), collate=first_values),
    "validation": lambda x: problem_of(ones(), validation=x),
    "test": lambda x: problem_of(ones(), test=x),
    "tokens": lambda x: problem_of(Tokens(x.astype(int).ravel(), 4)),
    "tensor": lambda x: problem_of(torch().from_numpy(x)),
    "bfloat16": lambda x: problem_of(torch().from_numpy(x).bfloat16()),
    "TensorDataset": lambda x: problem_of(tensors(x)),
    "Subset": lambda x: problem_of(torch().utils.data.Subset(tensors(x), range(200))),
    "ConcatDataset": lambda x: problem_of(tensors(x) + tensors(ones())),
    "held-out fraction": lambda x: image_classifier(
        2, data=(x.reshape(-1, 2, 2), np.arange(ROWS) % 2), network="mlp"
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_data_in_memory_is_hashed_completely(form):
    edited = ones()
    edited[UNSAMPLED] = 2
    problem = FORMS[form](ones())
    assert hash_of(problem) == hash_of(FORMS[form](ones())) != hash_of(FORMS[form](edited))
    assert not problem.has_sampled_digest


def test_small_and_lazy_data_add_no_hash():
    small, lazy = problem_of(ones()[:10]), problem_of(Lazy())
    assert hash_of(small) == hash_of(lazy) == hash_of(decentral.problem.quadratic(2)) == ""
    assert lazy.has_sampled_digest
    assert not small.has_sampled_digest


def test_data_that_seeds_and_workers_share_are_hashed_once(hashed_sizes):
    x = ones()

    def build(seed):
        return problem_of([x[:], x[:]], n=None, seed=seed)

    several = hash_of([build(seed) for seed in range(3)], seeds=range(3))
    assert sum(hashed_sizes) == x.nbytes
    assert several == hash_of(build(5), seeds=[5])


def test_a_view_is_not_copied(monkeypatch):
    monkeypatch.setattr("decentral.experiment.study.identity.hashing.CHUNK_BYTES", 2**16)
    view = np.ones((2**16, 64), np.float32)[:, ::2]
    problem = problem_of(view)
    tracemalloc.start()
    try:
        hash_of(problem)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < view.nbytes / 4


FILES = {
    "memory map": lambda path: problem_of(np.load(path, mmap_mode="r").reshape(-1, 4)),
    "tokens": lambda path: problem_of(Tokens(path, 4)),
}


@pytest.mark.parametrize("form", FILES)
@pytest.mark.parametrize("is_large", [False, True])
def test_only_large_files_count_by_their_time(form, is_large, tmp_path, monkeypatch):
    if not is_large:
        monkeypatch.setattr("decentral.experiment.study.identity.input_files.HASHED_BYTES", 10**6)
    path = tmp_path / "data.npy"
    values = np.ones(4 * ROWS, np.int32)
    np.save(path, values)
    problem = FILES[form](path)
    before = hash_of(problem)
    assert not problem.has_sampled_digest
    assert hash_of(FILES[form](shutil.copy2(path, tmp_path / "copy.npy"))) == before
    os.utime(path, ns=(1, 1))
    assert (hash_of(problem) != before) == is_large
    assert large_file_times({"problem": {"data": str(path)}}) == ([1] if is_large else [])
    values[4 * UNSAMPLED] = 2
    np.save(path, values)
    os.utime(path, ns=(2, 2))
    assert hash_of(FILES[form](path)) != before


def test_an_edit_of_a_copy_on_write_mapping_is_noticed(tmp_path):
    np.save(tmp_path / "x.npy", ones())
    x = np.load(tmp_path / "x.npy", mmap_mode="c")
    problem = problem_of(x)
    before = hash_of(problem)
    x[UNSAMPLED] = 2
    assert hash_of(problem) != before


def test_only_a_call_with_a_folder_reads_all_data(tmp_path, hashed_sizes, capsys):
    x = ones()
    problem = problem_of(x, batch_size=ROWS // 2)

    def model(**options):
        methods = [decentral.SGD(0.2)]
        runs = decentral.compare(problem, "path", methods, stop=6.0, record={"count": 1}, **options)
        return runs[0].model()

    before = model()
    assert not hashed_sizes
    assert model(out=tmp_path) == before
    assert sum(hashed_sizes) == x.nbytes
    assert model(out=tmp_path) == before
    line = capsys.readouterr().err
    assert "Reused" in line
    assert "Only a sample" not in line
    x[UNSAMPLED] = 100
    with pytest.raises(decentral.InvalidInput, match="large data"):
        model(out=tmp_path)
    assert model(out=tmp_path, overwrite=True) == model() != before
