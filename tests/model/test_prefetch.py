"""Prefetching changes when and where batches are read, but never which batches a run sees."""

import pickle
import threading

import cloudpickle
import numpy as np
import pytest

from decentral import Gossip, Problem, Record, simulate
from decentral.problem import Dataset, Tokens


class Logged(Dataset):
    def __init__(self, prefetch):
        self.prefetch = prefetch
        self.threads = []
        self.fails_in_background = False

    def __len__(self):
        return 64

    def read(self, indices, seed=0):
        self.threads.append(threading.current_thread())
        if self.fails_in_background and threading.current_thread().name.startswith("decentral"):
            raise OSError("unreadable")
        return np.random.default_rng(seed).normal(indices)[:, None]


def loss(params, batch):
    return ((batch[0] - params) ** 2).mean()


def make(data):
    return Problem.from_loss(loss, np.zeros(1), data, n=2, batch_size=4)


@pytest.mark.slow
def test_the_next_batch_is_read_once_by_a_thread_that_ends():
    datasets = [Logged(prefetch=False), Logged(prefetch=True)]
    plain, prefetched = map(make, datasets)
    datasets[1].threads.clear()
    for step in range(3):
        for worker, seed in [(0, 0), (1, 0), (0, 1)]:
            expected, _ = plain.batch(worker, step, seed=seed)
            np.testing.assert_array_equal(prefetched.batch(worker, step, seed=seed)[0], expected)
    caller = threading.current_thread()
    assert set(datasets[0].threads) == {caller}
    assert datasets[1].threads.count(caller) == 3
    for thread in set(datasets[1].threads) - {caller}:
        thread.join(60)
        assert not thread.is_alive()
    assert len(datasets[1].threads) <= 12


@pytest.mark.slow
def test_an_error_is_raised_when_its_batch_is_needed():
    dataset = Logged(prefetch=True)
    problem = make(dataset)
    dataset.fails_in_background = True
    problem.batch(0, 0)
    with pytest.raises(OSError, match="unreadable"):
        problem.batch(0, 1)


@pytest.mark.slow
def test_a_problem_can_be_sent_while_it_reads_a_token_file(tmp_path):
    np.save(tmp_path / "tokens.npy", np.arange(500))
    tokens = Tokens(tmp_path / "tokens.npy", 4)
    assert tokens.prefetch
    problem = make(tokens)
    problem.batch(0, 0)
    copied = pickle.loads(cloudpickle.dumps(problem))
    np.testing.assert_array_equal(copied.batch(0, 1)[0], problem.batch(0, 1)[0])


@pytest.mark.slow
def test_a_batch_survives_the_next_read_into_the_same_array():
    class Reusing(Logged):
        output = np.zeros((64, 1), np.float32)

        def read(self, indices, seed=0):
            self.output[: len(indices), 0] = indices
            return self.output[: len(indices)]

    problem = make(Reusing(prefetch=False))
    batches, _ = problem.batch(0, 0)
    expected = np.array(batches)
    problem.batch(1, 0)
    np.testing.assert_array_equal(batches, expected)


@pytest.mark.slow
def test_a_run_does_not_use_batches_that_were_prefetched_before_it():
    dataset = Logged(prefetch=True)
    problem = make(dataset)
    dataset.read = lambda indices, seed=0: np.ones((len(indices), 1))
    problem.batch(0, 0)  # Like the last gradient of a run, this prefetches the next batch.
    for thread in threading.enumerate():
        if thread.name == "decentral-prefetch":
            thread.join()
    dataset.read = lambda indices, seed=0: np.zeros((len(indices), 1))
    result = simulate(
        problem, "path", Gossip(0.1), stop=8.0, record=Record(count=1), executor="sequential"
    )
    np.testing.assert_array_equal(result.model(), 0)
