"""A score that is no mean over samples is exact or gets a warning, in every framework."""

import warnings

import jax
import numpy as np
import pytest

import decentral

pytestmark = pytest.mark.slow

INPUTS = np.random.default_rng(0).normal(size=(600, 3)).astype("float32")
LABELS = (INPUTS[:, 0] > 1.3).astype("float32")
DATA = INPUTS[:300], LABELS[:300]
HELD_OUT = INPUTS[300:], LABELS[300:]


def scores(outputs, labels):
    predicted = 1.0 * (outputs[:, 0] > 0.3)
    hits, claims = (predicted * labels).mean(), (predicted + labels).mean()
    loss = ((outputs[:, 0] - labels) ** 2).mean()
    return {"loss": loss, "hits": hits, "claims": claims, "f1": 2 * hits / (claims + 1e-9)}


def problem_in(framework, **options):
    options |= {"n": 2, "batch_size": 8, "validation": HELD_OUT}
    options["derived"] = lambda means: {"exact": 2 * means["hits"] / means["claims"]}

    def evaluate(model, batch):
        inputs, labels = batch
        if framework == "jax":
            return scores(inputs @ model, labels)
        return scores(jax.vmap(model)(inputs) if framework == "equinox" else model(inputs), labels)

    options["evaluate"] = evaluate
    options["loss"] = lambda model, batch: evaluate(model, batch)["loss"]
    if framework == "jax":
        return decentral.Problem.from_loss(options.pop("loss"), np.zeros((3, 1)), DATA, **options)
    if framework == "torch":
        torch = pytest.importorskip("torch")
        torch.manual_seed(0)
        return decentral.Problem.from_torch(torch.nn.Linear(3, 1), DATA, **options)
    if framework == "flax":
        nnx = pytest.importorskip("flax.nnx")
        return decentral.Problem.from_flax(nnx.Linear(3, 1, rngs=nnx.Rngs(0)), DATA, **options)
    linear = pytest.importorskip("equinox").nn.Linear(3, 1, key=jax.random.key(0))
    return decentral.Problem.from_equinox(linear, DATA, **options)


def final_metrics(problem):
    result = decentral.simulate(
        problem, "path", decentral.Gossip(0.05), stop=40.0, record={"count": 1}
    )
    return {name: values[0, -1] for name, values in result.metrics.items()}


@pytest.mark.sample("torch")
@pytest.mark.parametrize("framework", ["jax", "torch", "flax", "equinox"])
def test_an_f1_score_is_exact_unless_a_warning_names_it(framework):
    whole = final_metrics(problem_in(framework))
    with pytest.warns(
        decentral.RunWarning, match="of validation_f1 depend.*eval_batch_size.*derived="
    ):
        cut = final_metrics(problem_in(framework, eval_batch_size=8))
    for suffix in ("", "_workers"):
        exact = cut[f"validation_exact{suffix}"]
        assert whole[f"validation_f1{suffix}"] == pytest.approx(exact, rel=1e-5)
        assert cut[f"validation_f1{suffix}"] < 0.9 * exact


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (lambda x, batch: (x * batch).mean(), 40_000),
        (lambda x, batch: (x * (batch[:, None] > batch)).mean(), 8),
        (lambda x, batch: (x * batch.reshape(2, 4)).mean(), 8),
    ],
    ids=["cheap", "all pairs", "fixed batch"],
)
def test_a_held_out_set_is_one_batch_only_if_memory_and_the_code_allow_it(loss, expected):
    data = np.zeros(40_000)
    problem = decentral.Problem.from_loss(
        loss, np.zeros(()), data, n=2, batch_size=8, validation=data
    )
    assert problem.eval_batch_size == expected


SAMPLES = 8192
"""The size of a held-out set whose float32 pairs take 256 MiB, the limit of one batch."""


def problem_with_pairs(framework, reduce, held_out, **options):
    """Return a problem whose loss holds 8,192 numbers per sample, and reduces one of them."""
    options |= {"n": 2, "batch_size": 8}
    options |= {"validation": np.resize(INPUTS, (held_out, 3))} if held_out else {}
    if framework == "jax":

        def loss(params, batch):
            wide = (batch @ params - 1) ** 2 * np.ones(SAMPLES, "float32")
            return getattr(wide.mean(1), reduce)() + 0.01 * (params**2).sum()

        return decentral.Problem.from_loss(loss, np.ones((3, 1), "float32"), INPUTS, **options)
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)

    def torch_loss(module, batch):
        return getattr(((module(batch) - 1) ** 2).repeat(1, SAMPLES).mean(1), reduce)()

    module = torch.nn.Sequential(torch.nn.Dropout(0.3), torch.nn.Linear(3, 1))
    return decentral.Problem.from_torch(module, INPUTS, torch_loss, **options)


def short_run(problem):
    record = {"count": 1, "workers": 0}
    return decentral.simulate(problem, "path", decentral.DPSGD(1e-3), stop=2.0, record=record)


@pytest.mark.parametrize(("framework", "fitting"), [("jax", SAMPLES), ("torch", 8100)])
def test_a_summed_loss_gets_a_warning_unless_it_has_the_scale_of_training(framework, fitting):
    def final_loss(result):
        return result.metrics["validation_loss"][0, -1]

    with pytest.warns(decentral.RunWarning, match="eval_batch_size=8") as caught:
        whole = short_run(problem_with_pairs(framework, "sum", fitting))
    chosen = short_run(problem_with_pairs(framework, "sum", fitting, eval_batch_size=8))
    (warning,) = caught
    assert f"{final_loss(whole):.4g}" in str(warning.message)
    assert f"{final_loss(chosen):.4g}" in str(warning.message)

    too_large = problem_with_pairs(framework, "sum", round(1.03 * fitting))
    assert too_large.eval_batch_size == 8
    assert final_loss(short_run(too_large)) == pytest.approx(final_loss(chosen), rel=0.02)
    assert not short_run(problem_with_pairs(framework, "mean", 600)).warnings
    assert not short_run(problem_with_pairs(framework, "sum", 600, eval_batch_size=600)).warnings
    with pytest.warns(decentral.RunWarning, match="metric loss is"):
        short_run(problem_with_pairs(framework, "sum", held_out=0))


@pytest.mark.filterwarnings("ignore:.*evaluate")
@pytest.mark.parametrize("held_out", [24, 600])
def test_dropout_during_evaluation_is_not_taken_for_a_dependence_on_the_batch(held_out):
    def loss(params, state, batch, key):
        kept = jax.random.bernoulli(key, 0.3, batch.shape)
        return (((kept * batch / 0.3) @ params) ** 2).mean(), state

    problem = decentral.Problem.from_loss(
        loss, np.ones(3), INPUTS, n=2, batch_size=2, validation=INPUTS[:held_out]
    )
    assert not any("eval_batch_size" in text for text in short_run(problem).warnings)


def test_the_flops_of_an_evaluation_do_not_split_it():
    data = np.zeros((4000, 512), "float32")
    problem = decentral.Problem.from_loss(
        lambda x, batch: (batch @ x).mean(), data[:512], data[:64], n=2, validation=data
    )
    assert problem.has_costly_evaluation
    assert problem.eval_batch_size == 4000


def test_a_leaf_file_is_a_held_out_set():
    users = {"a": {"x": [[1.0], [2.0]], "y": [1, 1]}, "b": {"x": [[3.0], [4.0]], "y": [2.0, 2.0]}}
    leaf = {"users": ["a", "b"], "user_data": users}

    def loss(weights, batch):
        return ((batch["x"] @ weights - batch["y"]) ** 2).mean()

    for build in (decentral.Problem.from_loss, decentral.Problem.from_sample_loss):
        result = short_run(build(loss, np.zeros(1), leaf, validation=leaf))
        assert result.metrics["validation_loss"][0, 0] == pytest.approx(2.5)


@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_a_derived_score_of_the_workers_leaves_out_those_that_are_down(executor):
    problem = decentral.Problem.from_loss(
        lambda weights, batch: scores(batch[0] @ weights, batch[1])["loss"],
        np.zeros((3, 1)),
        DATA,
        n=3,
        batch_size=8,
        validation=HELD_OUT,
        derived=lambda means: {"twice": 2 * means["loss"]},
    )
    cluster = decentral.Cluster(faults={"down": [[2, 0.5, 1000.0]]})
    with warnings.catch_warnings(action="ignore", category=decentral.RunWarning):
        result = decentral.simulate(
            problem,
            "complete",
            decentral.Gossip(0.05),
            cluster=cluster,
            stop=40.0,
            executor=executor,
        )
    losses = [scores(HELD_OUT[0] @ result.model(k), HELD_OUT[1])["loss"] for k in range(3)]
    assert losses[2] > 1.1 * max(losses[:2])
    twice = result.metrics["validation_twice_workers"][0, -1]
    assert twice == pytest.approx(2 * np.mean(losses[:2]), rel=1e-5)


@pytest.mark.parametrize(("reduction", "scale"), [("mean", 1), ("sum", 32)])
def test_only_a_summed_loss_warns_of_its_batch_after_an_exact_fit(reduction, scale):
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(512, 20)).astype("float32")

    def loss(params, batch):
        return getattr((batch[0] @ params - batch[1]) ** 2, reduction)()

    def evaluate(params, batch):
        return {"loss": loss(params, batch), "error": abs(batch[0] @ params - batch[1]).mean()}

    data = inputs, inputs @ rng.normal(size=20).astype("float32")
    options = {"n": 4, "batch_size": 32, "evaluate": evaluate}
    problem = decentral.Problem.from_loss(loss, np.zeros(20, "float32"), data, **options)
    with warnings.catch_warnings(action="ignore"):
        method = decentral.SGD(0.2 / scale)
        result = decentral.simulate(problem, "ring", method, stop=600.0, record={"count": 1})
    assert result.metrics["loss"][0, -1] < 1e-8
    assert len(result.warnings) == (reduction == "sum")
    assert all("size of its batch" in warning for warning in result.warnings)


def test_a_reused_result_derives_the_scores_of_each_model_once(tmp_path):
    calls = []
    problem = problem_in("jax", eval_batch_size=300)
    problem.derived = lambda means: calls.append(1) or {"root": means["loss"] ** 0.5}
    options = {"stop": 5.0, "record": {"count": 5, "workers": 2}, "out": tmp_path / "run"}
    for _ in range(2):
        calls.clear()
        decentral.compare(problem, "path", [decentral.Gossip(0.1)], **options)
    assert 0 < len(calls) <= 6 * (1 + 2)
