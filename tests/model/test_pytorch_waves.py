"""The batched executor gives a PyTorch model the results of the sequential one."""

import dataclasses
import random
import traceback
from unittest import mock

import jax
import numpy as np
import pytest

import decentral as dc
from decentral._internal import host_memory
from decentral.experiment.checkpoints import Checkpoints
from decentral.simulation.inputs import setup_of
from tests.helpers.errors import raises_invalid

torch = pytest.importorskip("torch")
checkpoint = pytest.importorskip("torch.utils.checkpoint").checkpoint
nn, functional = torch.nn, torch.nn.functional
# Some of these modules are random in their evaluation too.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*depend on the batches")]

N = 6
SGD = {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.5}
CLUSTER = dc.Cluster(speed_sigma=0.3, links=dc.Links(latency_s=0.05))
SETTINGS = {"noise": 0.0}


class Network(nn.Module):
    """Layers with statistics, between which a function of the module and the activations acts."""

    def __init__(self, function):
        super().__init__()
        self.first = nn.Sequential(nn.Conv1d(2, 4, 2), nn.BatchNorm1d(4), nn.Tanh(), nn.Flatten())
        self.table = nn.Embedding(5, 8, padding_idx=0)
        self.last = nn.Linear(8, 3)
        self.register_buffer("total", torch.tensor(0))
        self.alias = self.last
        self.decayed = [self.last.weight]
        self.function = function

    def forward(self, inputs):
        return self.last(self.function(self, self.first(inputs)) + self.table.weight[1])


def dropout(module, hidden):
    return functional.dropout(hidden, 0.3, module.training)


def transposed_dropout(module, hidden):
    channels = functional.dropout1d(hidden.view(-1, 4, 2), 0.3, module.training)
    return dropout(module, channels.flatten(1).T).T


def attention(module, hidden):
    heads = hidden.view(-1, 1, 2, 4)
    rate = 0.3 * module.training
    return functional.scaled_dot_product_attention(heads, heads, heads, dropout_p=rate).flatten(1)


def padded_tokens(module, hidden):
    return hidden + module.table((hidden[:, 0].detach() * 2.4).round().long() + 2)


def assigned_buffer(module, hidden):
    module.total = module.total + (hidden > 0).sum()
    return hidden


def edited_by_a_callback(module, hidden):
    return hidden + SETTINGS["noise"] * torch.randn_like(hidden) if SETTINGS["noise"] else hidden


def noise(module, hidden):
    return hidden + 0.1 * torch.randn_like(hidden)


def python_random(module, hidden):
    return hidden * (0.5 if random.random() < 0.1 else 1.0)


def branch(module, hidden):
    return hidden if hidden[0, 0] > 0 else 0.5 * hidden


def clipped_backward(module, hidden):
    if hidden.requires_grad:
        hidden.register_hook(lambda gradient: gradient.clamp(-0.06, 0.06))
    return hidden


def recomputation(module, hidden):
    return checkpoint(dropout, module, hidden, use_reentrant=False)


def listed_parameter(module, hidden):
    return hidden * (1 + 1e-6 * module.decayed[0].square().sum())


def notices_mapping(module, hidden):
    return hidden * (1.0 if isinstance(module.last.weight, nn.Parameter) else 1.01)


IS_MAPPED = {
    **dict.fromkeys((dropout, transposed_dropout, attention, padded_tokens, assigned_buffer), True),
    **dict.fromkeys((noise, python_random, branch, clipped_backward, recomputation), False),
    **dict.fromkeys((listed_parameter, notices_mapping), False),
}


def samples(count=N * 16):
    inputs = np.random.default_rng(0).normal(size=(count, 2, 3)).astype(np.float32)
    return inputs, inputs[:, 0].argmax(1)


def problem_of(function=dropout, data=None, **options):
    torch.manual_seed(0)
    options = {"n": N, "batch_size": 8} | options
    return dc.Problem.from_torch(Network(function), data or samples(), **options)


def trained(problem, algorithm=None, executor="batched", stop=8.0, **options):
    times_s = [time_s for time_s in (0.0, 4.0, 8.0, 12.0) if time_s <= stop]
    options = {"cluster": CLUSTER, "record": dc.Record(times_s=times_s)} | options
    algorithm = algorithm or dc.Gossip(SGD)
    return dc.simulate(problem, "ring", algorithm, stop=stop, executor=executor, **options)


def assert_agree(actual, expected, tolerance=2e-5):
    def values(result):
        metrics = {name: result.metrics[name] for name in ("loss", "batch_loss")}
        return jax.tree.leaves((result.model(), result.model_state(), metrics))

    for ours, theirs in zip(values(actual), values(expected), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=tolerance, atol=tolerance)


def rows_by_loop(problem, algorithm=None, **options):
    """Compare both executors, and return how many gradients the waves took one by one."""
    expected = trained(problem, algorithm, "sequential", **options)
    with mock.patch.object(torch.Tensor, "backward", autospec=True, wraps=None) as backward:
        backward.side_effect = lambda loss, *vector: torch.autograd.backward(loss, *vector)
        actual = trained(problem, algorithm, **options)
    assert actual.info["executor"] == "batched"
    assert_agree(actual, expected)
    trial_passes = 4  # These examine the module, and compare the two routes.
    return max(0, sum(not call.args[0].ndim for call in backward.call_args_list) - 2 * trial_passes)


@pytest.mark.sample(
    *("transposed_dropout-gossip", "padded_tokens-gossip", "assigned_buffer-sgd"),
    *("python_random-gossip", "clipped_backward-sgd", "listed_parameter-sgd"),
    "notices_mapping-sgd",
)
@pytest.mark.parametrize("kind", ["gossip", "sgd"])
@pytest.mark.parametrize("function", IS_MAPPED)
def test_a_module_is_mapped_only_if_that_changes_nothing(function, kind):
    looped = rows_by_loop(problem_of(function), {"kind": kind, "optimizer": SGD})
    assert (looped == 0) == IS_MAPPED[function]


METHODS = {
    "a2cid2": (dc.A2CiD2(SGD), None),
    "dpsgd": (dc.DPSGD(SGD), None),
    "fedavg": (dc.FedAvg(SGD, local_steps=2, clients=4), None),
    "diloco": (dc.DiLoCo(SGD, local_steps=2), None),
    "acco": (dc.ACCO(SGD), None),
    "parameter_server": (dc.SGD(SGD), dc.Server()),
    "gradient_tracking": ({"kind": "gradient_tracking", "optimizer": SGD}, None),
    "dgd": (dc.DGD(SGD), None),
}


@pytest.mark.sample("fedavg", "acco")
@pytest.mark.parametrize("name", METHODS)
def test_methods_with_weighted_workers_on_several_seeds(name):
    algorithm, protocol = METHODS[name]
    inputs, labels = samples(200)
    cuts = [10, 24, 60, 110, 130]
    shards = list(zip(np.split(inputs, cuts), np.split(labels, cuts), strict=True))
    problem = problem_of(data=shards, weights="samples")
    # The fastest workers of ACCO add a few gradients that no others accompany.
    assert rows_by_loop(problem, algorithm, protocol=protocol, seeds=2) <= 4 * (name == "acco")


def class_weighted(module, batch):
    return functional.cross_entropy(module(batch[0]), batch[1], torch.tensor([1.0, 2.0, 5.0]))


@pytest.mark.sample("gossip-2", "sgd-1")
@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("kind", ["gossip", "sgd"])
def test_ignored_labels_and_smaller_batches(kind, accumulate):
    inputs, labels = samples()
    labels[np.random.default_rng(1).random(len(labels)) < 0.7] = -100
    cuts = [16, 21, 40, 60, 80]
    shards = list(zip(np.split(inputs, cuts), np.split(labels, cuts), strict=True))
    loss = class_weighted if accumulate > 1 else None
    problem = problem_of(data=shards, loss=loss, accumulate=accumulate)
    assert rows_by_loop(problem, {"kind": kind, "optimizer": SGD}, stop=12.0)


def test_one_row_without_labels_among_others():
    inputs, labels = (array.reshape(N, -1, *array.shape[1:]) for array in samples())
    labels[3] = -100
    problem = problem_of(data=list(zip(inputs, labels, strict=True)))
    assert_agree(*(trained(problem, dc.DPSGD(SGD), name) for name in ("batched", "sequential")))


def test_a_loss_that_can_be_mapped_only_while_it_is_watched():
    def smoothed(module, batch):
        weight = torch.tensor([1.0, 2.0, 5.0])
        return functional.cross_entropy(module(batch[0]), batch[1], weight, label_smoothing=0.1)

    assert not rows_by_loop(problem_of(assigned_buffer, loss=smoothed), dc.SGD(SGD))


@pytest.mark.xslow
def test_two_gradients_may_share_a_batch():
    @dc.pytree
    class Twice(dc.DPSGD):
        def requirements(self, *arguments):
            options = {"local_steps": 2, "exact_rounds": True, "gradients_per_batch": 2}
            return dataclasses.replace(super().requirements(*arguments), **options)

    assert not rows_by_loop(problem_of(), Twice(SGD))


def test_an_all_reduce_passes_the_statistics_through_each_workers_batches():
    assert not rows_by_loop(problem_of(), dc.SGD(SGD), protocol=dc.AllReduce(accumulate=3))


def test_each_seed_has_its_own_problem():
    problems = [problem_of(), problem_of(attention, samples(N * 20))]
    trace = trained(problems[0], seeds=2).trace
    actual, expected = (
        dc.replay(trace, problems, dc.Gossip(SGD), executor=executor)
        for executor in ("batched", "sequential")
    )
    assert_agree(actual, expected)


def test_a_callback_may_switch_noise_on(monkeypatch):
    monkeypatch.setitem(SETTINGS, "noise", 0.0)

    def switch(evaluation):
        SETTINGS["noise"] = 0.3 * (evaluation.record == 1)

    assert rows_by_loop(problem_of(edited_by_a_callback), callback=switch)


def test_code_that_keeps_its_tensors_sees_every_batch():
    seen = []

    def keeping(module, hidden):
        seen.extend([hidden.detach()] * module.training)
        return hidden

    result = trained(problem_of(keeping))
    assert len(seen) >= result.metrics["gradients"][0, -1]
    assert torch.cat(seen).isfinite().all()


# -- errors ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("lookup", "error"), [("table", IndexError), ("one_hot", RuntimeError)])
def test_an_error_keeps_its_type_and_traceback(lookup, error):
    def overflowing(module, hidden):
        module.total += module.training
        indices = module.total.expand(len(hidden)) // 3
        if lookup == "table":
            return hidden + module.table(indices * module.training)
        return hidden + functional.one_hot(indices * module.training, 8)

    with pytest.raises(error) as raised:
        trained(problem_of(overflowing), stop=60.0)
    assert "overflowing" in [frame.name for frame in traceback.extract_tb(raised.tb)]


def test_a_buffer_is_not_narrowed():
    def growing(module, hidden):
        module.total += 2**29
        return hidden

    with raises_invalid("module", "total", "int32"):
        trained(problem_of(growing))


def test_what_cannot_run_in_waves_is_refused():
    module = Network(dropout)
    problem = dc.Problem.from_torch(module, samples(), n=N, batch_size=8)
    own_step = dc.Gossip(torch.optim.RMSprop(module.parameters()))
    with raises_invalid("executor", "own step"):
        trained(problem, own_step)
    assert trained(problem, own_step, "auto", 4.0).info["executor"] == "sequential"
    with raises_invalid("executor", "not computed by JAX"):
        trained(problem_of(data=torch.utils.data.StackDataset(*map(list, samples()))))


# -- PyTorch's optimizers --------------------------------------------------------------------------


@pytest.mark.parametrize("function", [dropout, noise])
def test_a_parameter_that_is_never_used_stays(function):
    torch.manual_seed(0)
    module = Network(function)
    module.spare = nn.Parameter(torch.ones(2))
    problem = dc.Problem.from_torch(module, samples(), n=N, batch_size=8)
    result = trained(problem, dc.SGD(torch.optim.AdamW(module.parameters(), eps=0.01)))
    assert result.info["executor"] == "batched"
    assert result.model()["spare"].tolist() == [1, 1]


def test_a_run_starts_again_with_the_own_step_if_it_misses_a_parameter(monkeypatch):
    monkeypatch.setitem(SETTINGS, "is_used", True)

    def early(module, hidden):
        return hidden * module.scale if SETTINGS["is_used"] else hidden

    def switch(evaluation):
        SETTINGS["is_used"] = evaluation.record == 0

    module = Network(early)
    module.scale = nn.Parameter(torch.ones(8))
    problem = dc.Problem.from_torch(module, samples(), n=N, batch_size=8)
    algorithm = dc.Gossip(torch.optim.Adam(module.parameters()))
    result = trained(problem, algorithm, callback=switch)
    assert result.info["executor"] == "sequential"
    assert result.info["optimizer_steps"] == {"optimizer": "own"}


# -- continued runs, searches and the choice -------------------------------------------------------


def test_an_extended_or_resumed_run_has_the_bits_of_an_uninterrupted_one(tmp_path, monkeypatch):
    problem = problem_of(n=12)
    whole = trained(problem, stop=12.0)
    extended = trained(problem, stop=12.0, resume_from=trained(problem, stop=4.0))
    assert_agree(extended, whole, 0)
    other_cuts = trained(problem, stop=12.0, record=dc.Record(times_s=(0.0, 4.0, 4.3, 8.0, 12.0)))
    assert other_cuts.info["waves"]["widths"] == whole.info["waves"]["widths"]
    np.testing.assert_equal(other_cuts.model(), whole.model())

    def compare(**options):
        options |= {"cluster": CLUSTER, "record": dc.Record(times_s=(0.0, 4.0, 8.0, 12.0))}
        method = [dc.Gossip(SGD)]
        return dc.compare(problem, "ring", method, stop=12.0, executor="batched", **options)

    def interrupt(evaluation):
        if evaluation.record == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr(Checkpoints, "after_step", Checkpoints.write)
    with pytest.raises(KeyboardInterrupt):
        compare(out=tmp_path / "run", callback=interrupt)
    (resumed,) = compare(out=tmp_path / "run", resume=True)
    assert_agree(resumed, whole, 0)


@pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning")
def test_the_trials_of_a_search_share_their_waves():
    def search(executor):
        tune = {"learning_rate": [0.01, 0.1, 0.3], "seeds": 1}
        method = [dc.DPSGD("sgd")]
        (result,) = dc.compare(problem_of(), "ring", method, stop=6.0, tune=tune, executor=executor)
        return result

    with mock.patch.object(torch, "vmap", wraps=torch.vmap) as vmap:
        rows = []
        vmap.side_effect = lambda function, **options: (
            lambda *leaves: (
                rows.append(len(leaves[0])) or torch.func.vmap(function, **options)(*leaves)
            )
        )
        actual = search("batched")
    assert 3 * N in rows
    assert_agree(actual, search("sequential"))


def perceptron(inputs=6, hidden=8, n=32, batch_size=4, layer=nn.Tanh, n_small=0):
    module = nn.Sequential(nn.Linear(inputs, hidden), layer(), nn.Linear(hidden, 3))
    sizes = [batch_size - (k >= n - n_small) for k in range(n)]
    data = [(np.ones((size, inputs), np.float32), np.zeros(size, int)) for size in sizes]
    return dc.Problem.from_torch(module, data, n=n, batch_size=batch_size)


@pytest.mark.parametrize(
    ("changes", "kind", "options", "executor"),
    [
        ({}, "dpsgd", {}, "batched"),
        ({}, "dpsgd", {"stop": 100.0}, "sequential"),
        ({}, "dpsgd", {"stop": 100.0, "seeds": 2}, "batched"),
        ({"n": 4}, "dpsgd", {"stop": 1e4}, "sequential"),
        ({"n": 4}, "dpsgd", {"stop": 1e3, "seeds": 3}, "batched"),
        ({"n": 4}, "sgd", {"stop": 1e3, "seeds": 3}, "sequential"),
        ({"n": 8}, "gossip", {"stop": 1e4}, "sequential"),
        ({}, "gossip", {"cluster": dc.Cluster(speeds=[100.0] + 31 * [1.0])}, "sequential"),
        ({"inputs": 784, "hidden": 64}, "gossip", {}, "batched"),
        ({"inputs": 784, "hidden": 128}, "gossip", {}, "sequential"),
        ({"inputs": 784, "hidden": 128}, "dpsgd", {}, "batched"),
        ({"inputs": 784, "hidden": 128, "batch_size": 128}, "dpsgd", {}, "sequential"),
        ({"inputs": 784, "hidden": 128, "n": 1000}, "dpsgd", {}, "sequential"),
        ({"inputs": 2, "hidden": 512, "batch_size": 512}, "dpsgd", {}, "sequential"),
        ({"n_small": 10}, "dpsgd", {}, "batched"),
        ({"n_small": 20}, "dpsgd", {}, "sequential"),
        ({"layer": nn.RReLU}, "dpsgd", {}, "sequential"),
    ],
)
def test_the_automatic_choice(changes, kind, options, executor):
    algorithm = {"kind": kind, "optimizer": SGD}
    setup = setup_of(perceptron(**changes), "ring", algorithm, **{"stop": 200.0} | options)
    assert setup.executor == executor


@pytest.mark.xslow
def test_a_run_whose_waves_do_not_fit_is_sequential(monkeypatch):
    def stop(evaluation):
        raise dc.StopRun

    def executor(available_bytes):
        monkeypatch.setattr(host_memory, "available_bytes", lambda: available_bytes)
        # The messages of twenty steps are in flight, which only the events reveal.
        cluster = dc.Cluster(links=dc.Links(latency_s=20.0))
        problem = perceptron(inputs=784, hidden=32)
        options = {"cluster": cluster, "stop": 200.0, "callback": stop}
        return dc.simulate(problem, "ring", dc.SGP(SGD), dc.Mailbox(), **options).info["executor"]

    assert [executor(size) for size in (2**31, 2**27)] == ["batched", "sequential"]
