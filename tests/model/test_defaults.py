"""The defaults of a problem depend neither on its smallest shard nor on its constructor."""

import numpy as np
import pytest

from decentral import Gossip, Problem
from decentral.simulation.api import prepare
from tests.helpers.errors import raises_invalid

CONSTRUCTORS = [Problem.from_loss, Problem.from_sample_loss]


def loss(params, batch):
    return ((params - batch["x"]) ** 2).mean()


def shards(*sizes):
    return [{"x": np.ones((size, 2))} for size in sizes]


@pytest.mark.parametrize(
    ("sizes", "sampling", "batch_size"),
    [
        ((1, 20, 50), "replacement", 20),
        ((33, 40, 50), "shuffle", 32),
        ((2, 40, 50), "shuffle", 32),
        ((12, 13, 13), "shuffle", 12),
    ],
)
def test_the_default_batch_follows_the_median_shard(sizes, sampling, batch_size):
    problem = Problem.from_loss(loss, np.zeros(2), shards(*sizes), sampling=sampling)
    assert problem.batch_size == batch_size


@pytest.mark.slow
@pytest.mark.parametrize("constructor", CONSTRUCTORS)
@pytest.mark.parametrize(("dtype", "value_bytes"), [(None, 4), ("float64", 8)])
def test_only_a_chosen_dtype_changes_the_bytes(constructor, dtype, value_bytes):
    problem = constructor(loss, np.zeros(2), shards(4, 4), dtype=dtype)
    (environment,) = prepare(problem, "complete", Gossip(0.1), stop=9.0).environments
    assert environment.costs.message_bytes == 2 * value_bytes


@pytest.mark.parametrize("constructor", CONSTRUCTORS)
@pytest.mark.parametrize("name", ["validation", "test"])
@pytest.mark.parametrize("sizes", [(4, 5, 6), (4, 4, 4)])
def test_a_list_of_held_out_sets_gets_the_advice_to_join_them(constructor, name, sizes):
    with raises_invalid(name, "Join the sets"):
        constructor(loss, np.zeros(2), shards(4, 4, 4), **{name: shards(*sizes)})


def test_a_list_of_held_out_samples_is_one_set():
    problem = Problem.from_loss(loss, np.zeros(2), shards(4, 4, 4), test=[{"x": np.ones(2)}] * 3)
    assert len(problem.test) == 3
