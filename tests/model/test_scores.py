"""A score that is no mean over samples is exact or gets a warning, in every framework."""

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
