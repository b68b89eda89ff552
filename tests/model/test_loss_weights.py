"""Gradients and metrics do not depend on how padded data are batched."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import Problem
from decentral.problem import WeightedMean, classification_metrics

CPU = jax.devices("cpu")[0]
TABLE = np.log(np.array([[0.9, 0.1]], np.float32))
# The sequences have one label of probability 0.1, no label, and nine labels of probability 0.9.
DATA = np.zeros((3, 9), int), np.array([[1] + [-100] * 8, [-100] * 9, [0] * 9])
PERPLEXITY = (0.1 * 0.9**9) ** -0.1


def _jax(**options):
    def loss(params, batch):
        mask = batch[1] >= 0
        losses = -(jax.nn.log_softmax(params[batch[0]]) * jax.nn.one_hot(batch[1], 2)).sum(-1)
        return WeightedMean((losses * mask).sum() / mask.sum() + (params**2).sum(), mask.sum())

    def evaluate(params, state, batch):
        return classification_metrics(params[batch[0]], batch[1])

    return Problem.from_loss(loss, TABLE, DATA, evaluate=evaluate, **options)


def _torch(loss=None, **options):
    torch = pytest.importorskip("torch")
    module = torch.nn.Embedding.from_pretrained(torch.tensor(TABLE), freeze=False)
    return Problem.from_torch(module, DATA, loss, **options)


def _torch_with_smoothing(**options):
    torch = pytest.importorskip("torch")
    criterion = torch.nn.CrossEntropyLoss(torch.tensor([1.0, 3.0]), label_smoothing=0.2)

    def loss(module, batch):
        return criterion(module(batch[0]).transpose(1, 2), batch[1]) + module.weight.square().sum()

    return _torch(loss, **options)


def _flax(**options):
    linen = pytest.importorskip("flax.linen")
    return Problem.from_flax(
        linen.Embed(1, 2), DATA, variables={"params": {"embedding": TABLE}}, **options
    )


def _gradient(problem, *micro_batches):
    key = jax.random.key(0)
    batches = [problem.data[0].dataset.read(np.array(rows)) for rows in micro_batches]
    loss, gradient, _ = problem.model.gradient(problem.initial(key), None, batches, key, CPU)
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves((loss, gradient))])


def _metrics(problem):
    return problem.evaluate_model(problem.initial(jax.random.key(0)), None, CPU)


@pytest.mark.slow
@pytest.mark.parametrize("build", [_jax, _torch, _torch_with_smoothing, _flax])
def test_batching_changes_neither_gradients_nor_metrics(build):
    single, whole = (
        build(n=1, batch_size=size, validation=DATA, tokens_per_sample=9) for size in (1, 3)
    )
    np.testing.assert_allclose(
        _gradient(single, [1], [0], [2]), _gradient(whole, [0, 1, 2]), atol=1e-5
    )
    assert not _gradient(single, [1], [1], [1]).any()
    metrics = _metrics(single)
    assert metrics == pytest.approx(_metrics(whole), rel=1e-5)
    assert metrics["validation_perplexity"] == pytest.approx(PERPLEXITY, rel=1e-5)
    if build is not _torch_with_smoothing:
        assert metrics["validation_accuracy"] == pytest.approx(0.9)


@pytest.mark.slow
def test_a_hugging_face_model_is_weighted_by_its_shifted_labels():
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    sizes = {
        "hidden_size": 8,
        "intermediate_size": 8,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
    }
    config = transformers.MixtralConfig(
        vocab_size=8, num_hidden_layers=1, router_aux_loss_coef=1.0, **sizes
    )
    module = transformers.MixtralForCausalLM(config)
    ids = torch.randint(8, (3, 8))
    data = {
        "input_ids": ids,
        "labels": ids.masked_fill(torch.arange(8) >= torch.tensor([[1], [3], [8]]), -100),
    }
    problem = Problem.from_torch(module, data, n=1, batch_size=1)
    np.testing.assert_allclose(
        _gradient(problem, [0], [1], [2]), _gradient(problem, [0, 1, 2]), atol=1e-5
    )

    cross_entropy = module(**data).loss.item()
    module.config.output_router_logits = True
    metrics = _metrics(Problem.from_torch(module, data, n=1, batch_size=1))
    assert metrics["loss"] > cross_entropy + 0.5
    assert metrics["train_perplexity"] == pytest.approx(np.exp(cross_entropy), rel=1e-5)


@pytest.mark.slow
def test_a_plain_loss_on_ignored_labels_warns_and_has_no_perplexity():
    with pytest.warns(UserWarning, match="WeightedMean"):
        problem = Problem.from_loss(
            lambda params, batch: params.sum(), TABLE, DATA, n=1, tokens_per_sample=9
        )
    assert set(_metrics(problem)) == {"loss"}


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [10, "full"])
def test_unequal_shards_are_not_padded_for_a_model_with_batch_statistics(batch_size):
    def loss(scale, x):
        return jnp.mean((scale * (x - x.mean()) / x.std() - x) ** 2)

    data = [np.resize([-1.0, 1.0], (size, 1)) for size in (10, 24)]
    problem = Problem.from_loss(loss, np.float32(1), data, batch_size=batch_size)
    sgd = decentral.Gossip({"kind": "sgd", "learning_rate": 0.05})
    graph = decentral.topology.named("complete", n=2)
    result = decentral.simulate(
        problem, graph, sgd, stop=5.0, record=decentral.Record(count=1, workers=2)
    )
    assert result.metrics["loss_worst"][0, -1 if batch_size == "full" else 0] < 1e-9


@pytest.mark.slow
def test_a_pytorch_batch_without_labels_leaves_the_model_unchanged():
    problem = _torch(n=1, batch_size=1)
    result = decentral.simulate(
        problem, "complete", decentral.SGD(0.1), stop=3.0, record={"count": 3}
    )
    # One of the three sequences of an epoch has no label.
    assert np.count_nonzero(np.diff(result.metrics["loss"][0])) == 2
