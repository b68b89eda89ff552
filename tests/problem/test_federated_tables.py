"""Samples come as one CSV file per worker or with a column of workers, and with a test file."""

import numpy as np
import pytest

import decentral
from decentral.problem import csv, mlp
from tests.helpers.errors import raises_invalid

SIZES = {"a": 12, "b": 1, "c": 20}
SOILS = {"a": "clay", "b": "sand", "c": "loam", "test": "Sand"}


def rows_of(name, count):
    return [f"{k},{(7 * k) % 5}.5,{SOILS[name]},{('no', 'yes')[k % 2]}" for k in range(count)]


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    header = "id,size,soil,label"
    for name, count in SIZES.items():
        (tmp_path / f"{name}.csv").write_text("\n".join([header, *rows_of(name, count)]))
    # The test file has another order of columns, and labels that end with a period.
    (tmp_path / "test.csv").write_text("soil,label,size,id\nSand,yes.,0.5,0\nclay,no.,1.5,1\n")
    joined = [
        f"{number},{row.partition(',')[2]}"
        for number, name in ((10, "c"), (1, "a"), (2, "b"))
        for row in rows_of(name, SIZES[name])
    ]
    (tmp_path / "all.csv").write_text("\n".join(["client,size,soil,label", *joined]))
    return [f"{name}.csv" for name in SIZES]


def test_each_file_or_name_is_a_worker(files):
    options = {"validation_fraction": 0}
    of_files = csv(3, path=files, **options)
    of_column = csv(3, path="all.csv", worker="client", **options)
    assert of_files.shard_sizes.tolist() == list(SIZES.values())
    for name, values in of_files.shards["samples"].items():
        np.testing.assert_allclose(of_column.shards["samples"][name], values, atol=1e-6)
    assert "a.csv and 2 more from 4 features" in of_files.notes[0]


@pytest.mark.parametrize("seed", range(5))
def test_no_worker_loses_all_its_samples_to_the_validation_set(files, seed):
    assert csv(3, path=files, validation_fraction=0.8, seed=seed).shard_sizes.min() >= 1


def test_the_test_file_shares_the_encoding_and_adds_nothing_to_the_statistics(files):
    without, problem = (csv(3, path=files, test=test) for test in (None, "test.csv"))
    features, labels = problem.shards["samples"].values()
    np.testing.assert_array_equal(features, next(iter(without.shards["samples"].values())))
    test_features, test_labels = problem.held_out()["test"].values()
    np.testing.assert_allclose(test_features[0], features[1, 0])
    assert (test_labels.tolist(), labels[1, 0]) == ([1, 0], 0)


def test_a_partition_divides_the_samples_anew(files):
    assert np.ptp(csv(2, path=files, partition="iid").shard_sizes) <= 1
    with raises_invalid("problem.n", 3, "problem.partition"):
        csv(2, path=files)


def test_row_numbers_that_start_again_for_each_worker_are_found(files, tmp_path):
    rows = [f"{name},{row}" for name in "ac" for row in rows_of(name, SIZES[name])]
    (tmp_path / "all.csv").write_text("\n".join(["client,id,size,soil,label", *rows]))
    assert "row numbers: 'id'" in csv(2, path="all.csv", worker="client").notes[0]


def test_a_test_file_with_other_classes_is_refused(files, tmp_path):
    (tmp_path / "test.csv").write_text("id,size,soil,label\n0,1.5,sand,0\n")
    with raises_invalid("problem.test", "'0'"):
        csv(3, path=files, test="test.csv")


def test_a_fault_names_its_file(files, tmp_path):
    (tmp_path / "b.csv").write_text("id,size,soil,label\n0,1.5,sand,no\n1,big,sand,no\n")
    with raises_invalid("problem.path", "row 2 (line 3 of b.csv)"):
        csv(3, path=files)
    (tmp_path / "test.csv").write_text("id,size,label\n0,1.5,no\n")
    with raises_invalid("problem.test", "'soil'"):
        csv(2, path=files[::2], test="test.csv")


@pytest.mark.slow
def test_a_network_and_a_spec_take_the_same_files(files, tmp_path, monkeypatch):
    network = mlp(3, data="csv", path=files, test="test.csv", validation_fraction=0, hidden=(2,))
    assert network.shard_sizes.tolist() == list(SIZES.values())
    (tmp_path / "spec.toml").write_text(
        f'name = "s"\ntopology = {{ kind = "ring", n = 3 }}\nstop = 3.0\n'
        f'problem = {{ path = {files}, test = "test.csv" }}\nalgorithm = [{{ kind = "gossip" }}]\n'
    )
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    (result,) = decentral.run(tmp_path / "spec.toml", out="run")
    assert np.isfinite(result.metrics["test_loss"]).all()
