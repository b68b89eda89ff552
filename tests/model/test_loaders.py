"""PyTorch's loaders as the data of a problem, and workers that cannot fill a batch."""

from __future__ import annotations

import copy
import math
import pickle

import jax
import numpy as np
import pytest

import decentral as dc
from tests.helpers.errors import raises_invalid

X = np.random.default_rng(0).normal(size=(50, 4)).astype(np.float32)
Y = np.arange(50) % 3
PARTS = [range(3), range(3, 8), range(8, 29), range(29, 50)]
"""With batches of 8, the first two workers take all their samples."""


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


@pytest.fixture
def utils(torch):
    return torch.utils.data


@pytest.fixture
def whole(torch, utils):
    return utils.TensorDataset(torch.tensor(X), torch.tensor(Y))


@pytest.fixture
def clients(utils, whole):
    return [utils.DataLoader(utils.Subset(whole, part), 8, shuffle=True) for part in PARTS]


@pytest.fixture
def module(torch):
    torch.manual_seed(0)
    nn = torch.nn
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 3))


def squared_error(params, batch):
    return ((batch[0] @ params - batch[1]) ** 2).mean()


def regression(data, **options):
    return dc.Problem.from_loss(squared_error, np.zeros(4, np.float32), data, **options)


def rows_of(problem, worker, steps=1):
    """Return the rows of ``X`` in a worker's first batches, in ascending order."""
    inputs = np.concatenate([problem.batch(worker, step)[0][0][0] for step in range(steps)])
    return sorted(np.nonzero(inputs[:, :1] == X[:, 0])[1].tolist())


def run(problem, algorithm, stop, **options):
    return dc.simulate(problem, "complete", algorithm, stop=stop, record={"count": 1}, **options)


def doubled(samples):
    inputs, labels = map(np.stack, zip(*samples, strict=True))
    return 2 * inputs, labels


class Noisy:
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        import torch

        return torch.tensor(X[index]) + torch.randn(4), int(Y[index])


def test_a_small_worker_takes_all_its_samples():
    problem = regression([(X[part], Y[part]) for part in PARTS], batch_size=8, accumulate=2)
    assert problem.samples_of_workers.tolist() == [6, 10, 16, 16]
    assert problem.batches_per_epoch.tolist() == [1, 1, 2, 2]
    assert rows_of(problem, 1, steps=2) == sorted(2 * list(PARTS[1]))
    assert len(set(rows_of(problem, 2))) == 8


@pytest.mark.slow
def test_a_jax_model_trains_on_small_workers():
    problem = regression((X, Y), partition=PARTS[:2], batch_size=8)
    result = run(problem, dc.SGD(0.1), dc.StopAtEpochs(1))
    expected = np.mean([0.2 * Y[part] @ X[part] / len(part) for part in PARTS[:2]], axis=0)
    np.testing.assert_allclose(result.model(), expected, atol=1e-6)


@pytest.mark.slow
def test_a_loader_of_tensors_is_read_as_arrays(torch, utils, whole):
    split, _ = utils.random_split(whole, [30, 20], torch.Generator().manual_seed(0))
    joined = utils.ConcatDataset([utils.Subset(split, range(5, 25)), whole])
    for dataset in whole, split, joined, utils.Subset(joined, [60, 3, -1, 25, 19, 20, 0, 7]):
        tensors = tuple(utils.default_collate([dataset[row] for row in range(len(dataset))]))
        loaded = regression(utils.DataLoader(dataset, 4), n=2)
        plain = regression(tensors, n=2, batch_size=4)
        np.testing.assert_equal(loaded.batch(1, 9)[0], plain.batch(1, 9)[0])
        assert not loaded.untraceable_reason


@pytest.mark.slow
def test_other_data_sets_are_collated_as_in_pytorch(utils, whole):
    class Negated(utils.TensorDataset):
        def __getitem__(self, index):
            return -self.tensors[0][index], self.tensors[1][index]

    problem = regression([utils.DataLoader(Negated(*whole.tensors), 50)])
    np.testing.assert_array_equal(np.sort(problem.batch(0, 0)[0][0][0], 0), np.sort(-X, 0))
    nested = utils.DataLoader([((x, x), {"y": y}) for x, y in zip(X, Y, strict=True)], 5)
    problem = dc.Problem.from_loss(
        lambda params, batch: squared_error(params, (batch[0][1], batch[1]["y"])), X[0], nested, n=2
    )
    assert jax.tree.map(np.shape, problem.batch(0, 0)[0]) == [(((5, 4), (5, 4)), {"y": (5,)})]


@pytest.mark.slow
def test_a_sampler_selects_a_subset(torch, utils, whole):
    rows = range(10, 18)
    for options in (
        {"sampler": utils.SubsetRandomSampler(torch.tensor(rows)), "batch_size": 4},
        {"sampler": list(rows), "batch_size": 4},
        {"batch_sampler": utils.BatchSampler(rows, 4, drop_last=False)},
    ):
        assert rows_of(regression(utils.DataLoader(whole, **options), n=1), 0, 2) == list(rows)
    loader = utils.DataLoader(whole, 4, sampler=utils.RandomSampler(whole, True, 400))
    problem = regression(loader, n=2)
    assert (problem.sampling, problem.batches_per_epoch.tolist()) == ("replacement", [50, 50])
    assert regression(loader, n=2, sampling="shuffle").sampling == "shuffle"


@pytest.mark.slow
@pytest.mark.parametrize("drop_last", [False, True])
def test_an_epoch_is_rounded_as_the_loader_rounds(utils, whole, drop_last):
    def loader(batch_size, sampler=None):
        return utils.DataLoader(whole, batch_size, sampler=sampler, drop_last=drop_last)

    ranks = [loader(4, utils.DistributedSampler(whole, 4, rank)) for rank in range(4)]
    for data in ranks, ranks[0]:
        assert regression(data).batches_per_epoch.tolist() == list(map(len, ranks))
    shares = [loader(13, utils.DistributedSampler(whole, 4, rank)) for rank in range(4)]
    problem = regression(shares)
    assert sorted(row for worker in range(4) for row in rows_of(problem, worker)) == list(range(50))
    rounded = math.floor if drop_last else math.ceil
    expected = [max(1, rounded(len(part) / 8)) for part in PARTS]
    assert regression(loader(8), partition=PARTS).batches_per_epoch.tolist() == expected


@pytest.mark.slow
def test_loaders_may_have_unequal_batch_sizes(utils, whole):
    sizes = [3, 5, 8, 4]
    loaders = [
        utils.DataLoader(whole, size, sampler=part) for size, part in zip(sizes, PARTS, strict=True)
    ]
    problem = regression(loaders)
    assert problem.samples_of_workers.tolist() == sizes
    assert problem.batches_per_epoch.tolist() == list(map(len, loaders))
    assert len(set(rows_of(problem, 3, steps=5))) == 20
    assert regression(loaders[:3], batch_size=8, n=3).batch_size == 8


@pytest.mark.slow
def test_each_loader_keeps_its_collate_function(utils, whole):
    training = utils.DataLoader(whole, 8, collate_fn=doubled)
    test = utils.DataLoader(whole, 7, collate_fn=doubled, drop_last=True)
    for validation in utils.DataLoader(whole, 16), (X, Y):
        problem = regression(training, n=2, validation=validation, test=test)
        metrics = problem.evaluate_model(X[0], None, jax.devices()[0])
        assert metrics["validation_loss"] == pytest.approx(squared_error(X[0], (X, Y)), rel=1e-5)
        assert metrics["test_loss"] == pytest.approx(squared_error(X[0], (2 * X, Y)), rel=1e-5)
    assert np.isin(problem.batch(0, 0)[0][0][0], 2 * X).all()
    with pytest.warns(UserWarning, match="not applied to the validation set"):
        regression(training, n=2, validation=whole)


@pytest.mark.slow
def test_a_validation_set_that_is_no_single_batch_has_its_loaders_batches(torch, utils, whole):
    ragged = [(torch.ones(length, 4), torch.ones(length)) for length in (2, 3)]
    problem = regression(utils.DataLoader(whole, 8), n=2, validation=utils.DataLoader(ragged))
    assert problem.eval_batch_size == 1


@pytest.mark.slow
def test_what_cannot_be_honored_is_refused(utils, whole, clients):
    class OnDevice(utils.DataLoader):
        def __iter__(self):
            yield from super().__iter__()

    loader = utils.DataLoader(whole, 8)
    weighted = utils.WeightedRandomSampler(Y + 1, 50)
    distributed = utils.DataLoader(whole, sampler=utils.DistributedSampler(whole, 4, 0))
    for data, options, name, remedy in (
        (utils.DataLoader(whole, sampler=weighted), {"n": 2}, "data", "Subset"),
        (utils.DataLoader(whole, batch_sampler=[[0, 1]]), {"n": 2}, "data", "batch_size"),
        (utils.DataLoader(whole, batch_size=None), {"n": 2}, "data", "batch_size"),
        (utils.DataLoader(utils.ChainDataset([])), {"n": 2}, "data", "__getitem__"),
        ([loader, OnDevice(whole)], {}, "data[1]", "plain DataLoader"),
        ([loader, utils.DataLoader(whole, sampler=[])], {}, "data[1]", "leave it out"),
        ([loader, whole], {}, "data", "every worker"),
        ({"train": loader}, {}, "data", "a list"),
        (loader, {}, "data", "n="),
        (loader, {"n": 2, "batch_size": 4}, "problem.batch_size", "Omit batch_size"),
        (loader, {"n": 2, "collate": doubled}, "problem.collate", "omit collate"),
        (loader, {"n": 2, "validation": clients}, "validation", "ConcatDataset"),
        (distributed, {"n": 2}, "problem.n", "Omit n"),
        (clients, {"n": 2}, "problem.n", "Omit n"),
        (clients, {"partition": "iid"}, "problem.partition", "Omit partition"),
    ):
        with raises_invalid(name, remedy):
            regression(data, **options)


@pytest.mark.slow
def test_small_clients_train_as_in_pytorch(torch, module, clients):
    problem = dc.Problem.from_torch(module, clients[:2], weights="samples")
    result = run(problem, dc.FedAvg(0.1, local_steps=3), dc.StopAtRounds(1))
    expected = dict.fromkeys(dict(module.named_parameters()), 0)
    for loader in clients[:2]:
        local = copy.deepcopy(module)
        optimizer = torch.optim.SGD(local.parameters(), lr=0.1)
        for inputs, labels in [*loader, *loader, *loader]:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(local(inputs), labels).backward()
            optimizer.step()
        for name, tensor in local.named_parameters():
            expected[name] += tensor.detach().numpy() * len(loader.dataset) / 8
    for name, tensor in result.model().items():
        np.testing.assert_allclose(tensor, expected[name], atol=1e-5)
    assert result.metrics["samples"][0, -1] == 3 * 8


@pytest.mark.slow
@pytest.mark.sample("all_reduce")
@pytest.mark.parametrize(
    "algorithm", [dc.SGD(0.1), dc.FedAvg(0.1, local_steps=5)], ids=["all_reduce", "fedavg"]
)
def test_a_stop_in_epochs_counts_the_samples_of_small_clients(module, clients, algorithm):
    result = run(dc.Problem.from_torch(module, clients), algorithm, dc.StopAtEpochs(15))
    epoch = sum(len(loader) * min(8, len(loader.dataset)) for loader in clients)
    assert result.metrics["samples"][0, -1] == 15 * epoch == 35 * (3 + 5 + 8 + 8)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [dc.Gossip(0.1), dc.FedAvg(0.1, clients=2)])
def test_a_stop_in_epochs_is_refused_if_chance_decides_whose_batches_count(
    module, clients, algorithm
):
    with raises_invalid("stop.epochs", "batch_size"):
        run(dc.Problem.from_torch(module, clients), algorithm, dc.StopAtEpochs(1))


@pytest.mark.slow
@pytest.mark.xslow
def test_gossip_counts_the_samples_of_each_worker(utils, whole, module):
    problem = dc.Problem.from_torch(module, utils.DataLoader(whole, 8), partition=PARTS)
    result = run(problem, dc.Gossip(0.1), dc.StopAtGradients(40))
    assert result.metrics["samples"][0, -1] == result.trace.gradients_of_workers @ [3, 5, 8, 8]


@pytest.mark.slow
def test_a_client_of_one_sample_that_batch_norm_rejects_is_named(module, utils, whole):
    loader = utils.DataLoader(whole, 8)
    with raises_invalid("data", "Worker 1", "one sample"):
        dc.Problem.from_torch(module, loader, partition=[range(49), [49]])


@pytest.mark.slow
def test_an_augmented_loader_is_reproducible_and_can_be_pickled(torch, utils, module):
    problem = dc.Problem.from_torch(module, utils.DataLoader(Noisy(), 8, shuffle=True), n=2)
    first = problem.batch(1, 3)[0]
    torch.manual_seed(1)
    np.testing.assert_equal(pickle.loads(pickle.dumps(problem)).batch(1, 3)[0], first)
    assert not np.isin(problem.batch(1, 3, seed=1)[0][0][0], first[0][0]).any()


@pytest.mark.slow
def test_a_folder_continues_to_a_later_stop_and_notices_drop_last(utils, module, tmp_path):
    def compare(gradients, out, drop_last=False, **options):
        loader = utils.DataLoader(Noisy(), 8, shuffle=True, drop_last=drop_last)
        problem = dc.Problem.from_torch(module, loader, partition=PARTS)
        options |= {"stop": dc.StopAtGradients(gradients), "record": {"count": 1}, "out": out}
        return dc.compare(problem, "complete", {"sgd": dc.SGD(0.1)}, **options)["sgd"]

    compare(8, tmp_path)
    np.testing.assert_equal(compare(16, tmp_path, resume=True).model(), compare(16, None).model())
    with pytest.raises(dc.InvalidInput, match="differs in the problem"):
        compare(16, tmp_path, drop_last=True, resume=True)
