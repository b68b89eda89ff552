"""The size of the data decides where they are kept, but not the result."""

# The test of the global generators has to use them.
# ruff: noqa: NPY002

import random

import numpy as np
import optax
import pytest

import decentral
from decentral._internal import arrays
from decentral.data import device_copy
from decentral.problem import stack_shards

ROWS = 1001
GOSSIP = decentral.Gossip(0.1)
RECORD = decentral.Record(count=2)
GENERATOR = np.random.default_rng(0)
DATA = GENERATOR.normal(size=(ROWS, 20)), GENERATOR.integers(3, size=ROWS)


def loss(weights, batch):
    inputs, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(inputs @ weights, labels).mean()


def softmax(seed=0, data=DATA):
    initial = np.zeros((data[0].shape[1], 3))
    return decentral.Problem.from_loss(loss, initial, data, n=4, batch_size=8, seed=seed)


def test_data_of_the_size_of_mnist_stay_on_the_device():
    data = np.zeros((60_000, 784), np.float32), np.zeros(60_000, np.int32)
    assert not softmax(data=data).untraceable_reason


def test_the_copy_holds_the_samples_of_every_seed(monkeypatch):
    monkeypatch.setattr(device_copy, "CHUNK_BYTES", 5000)
    problems = [softmax(seed) for seed in range(2)]
    stacked = stack_shards(problems)
    shards = [shard for problem in problems for shard in problem.data]
    assert stacked["count"].tolist() == list(map(len, shards))
    for inputs, shard in zip(stacked["samples"][0], shards, strict=True):
        np.testing.assert_array_equal(inputs[: len(shard)], shard.read_all()[0])


@pytest.mark.xslow
def test_copies_that_do_not_fit_are_read_from_the_host_with_the_same_result(monkeypatch):
    def run():
        problems = [softmax(seed) for seed in range(2)]
        # Each worker makes more gradients than one block of random numbers serves.
        return decentral.simulate(problems, "ring", GOSSIP, stop=50.0, seeds=2, record=RECORD)

    on_device = run()
    room_for_one_copy = 1.5 * softmax().copied_bytes / arrays.DATA_SHARE
    monkeypatch.setattr(arrays, "total_bytes", lambda: room_for_one_copy)
    from_host = run()
    assert "notes" not in on_device.info
    assert "read from the host" in from_host.info["notes"][0]
    np.testing.assert_allclose(from_host.metrics["loss"], on_device.metrics["loss"], rtol=1e-10)


@pytest.mark.slow
def test_a_run_restores_the_global_generators_that_a_data_set_uses():
    class Noisy:
        def __len__(self):
            return ROWS

        def __getitem__(self, index):
            return DATA[0][index] + np.random.normal() + random.random(), DATA[1][index]

    problem = decentral.Problem.from_loss(loss, np.zeros((20, 3)), Noisy(), n=2, eval_samples=8)
    losses = []
    for seed in range(2):
        np.random.seed(seed)
        state = random.getstate()
        result = decentral.simulate(problem, "complete", GOSSIP, stop=5.0, record=RECORD)
        losses.append(result.metrics["loss"])
        assert np.random.random() == np.random.RandomState(seed).random()
        assert random.getstate() == state
    np.testing.assert_array_equal(*losses)
