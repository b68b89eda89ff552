"""The sequential executor's records and final models, in one process and on several ranks."""

import dataclasses
from unittest import mock

import jax
import numpy as np
import optax
import pytest

import decentral
from decentral import Record, ranks
from decentral.errors import NotHeld
from decentral.simulation.api import prepare
from decentral.topology import named
from tests.helpers import models
from tests.helpers.errors import raises_invalid
from tests.helpers.ranks import run_ranks

N = 4
SGD = {"kind": "sgd", "learning_rate": 0.01}
RECORD = Record(count=2, workers=3)
REPLICATED_BYTES = "decentral.executor.sequential.final.REPLICATED_BYTES"
AVAILABLE_BYTES = "decentral._internal.host_memory.available_bytes"


def simulate(problem, record=RECORD, **options):
    """Run three seeds, of which two ranks share the second."""
    options = {"stop": 4.0, "seeds": 3, "executor": "sequential"} | options
    return decentral.simulate(
        problem, named("ring", n=N), decentral.A2CiD2(SGD), record=record, **options
    )


def assert_close(first, second):
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-6), first, second)


@pytest.mark.slow
@pytest.mark.parametrize("final", ["model", "none"])
def test_large_models_are_averaged_on_their_devices_and_fetched_only_on_request(
    final, monkeypatch, tmp_path
):
    problem = decentral.problem.quadratic(n=N, d=3)
    expected = simulate(problem)
    monkeypatch.setattr(REPLICATED_BYTES, 0)
    monkeypatch.setattr("decentral.executor.sequential.final.KEPT_STATE_BYTES", 0)
    result = simulate(problem, dataclasses.replace(RECORD, final=final))
    assert_close(result.model(seed=1), expected.model(seed=1))
    with pytest.raises(NotHeld):
        _ = result.final

    result.final_models.save(tmp_path / "models.safetensors", result.seeds)
    loaded = result.final_models.load(tmp_path / "models.safetensors", result.seeds)
    np.testing.assert_array_equal(loaded.select(1, None), result.model(seed=1))
    if final == "model":
        np.testing.assert_array_equal(loaded.select(1, 2), expected.model(2, seed=1))
    else:
        with pytest.raises(NotHeld, match="only the average"):
            loaded.select(1, 2)


@decentral.pytree
class Reporting(decentral.Gossip):
    def metrics(self, state):
        norm = optax.tree.norm(state.x)
        return {"norm": norm, "norm_accuracy": -norm}


@pytest.mark.slow
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_an_algorithms_metric_has_the_mean_and_the_worst_of_the_workers_that_are_up(executor):
    cluster = decentral.Cluster(faults=decentral.Faults(down=((0, 3.0, 100.0),)))
    problem = decentral.problem.quadratic(n=N, d=3)
    result = decentral.simulate(
        problem, "ring", Reporting(), cluster=cluster, stop=9.0, executor=executor
    )
    norms = [np.linalg.norm(result.model(worker)) for worker in range(1, N)]
    assert_close(result.metrics["norm"][0, -1], np.mean(norms))
    assert_close(result.metrics["norm_worst"][0, -1], max(norms))
    assert_close(result.metrics["norm_accuracy_worst"], -result.metrics["norm_worst"])


@pytest.mark.xslow
def test_ranks_share_evaluations_results_and_errors():
    run_ranks(2, ["-W", "error", "-m", "tests.executor.test_measurement"])


def check_shared_evaluation(problem, result):
    """The metrics are those of the final models, and each batch is evaluated by one rank."""
    own_models = [result.model(worker, seed=1) for worker in range(N)]
    variances = jax.tree.map(lambda *leaves: np.var(leaves, axis=0).sum(), *own_models)
    assert_close(result.metrics["consensus_distance"][1, -1], sum(jax.tree.leaves(variances)))
    arguments = (
        result.model(seed=1),
        result.model_state(seed=1),
        ["validation"],
        jax.local_devices()[0],
    )
    evaluator = problem.batch_evaluator
    assert_close(
        result.metrics["validation_loss"][1, -1], evaluator.metrics(*arguments)["validation_loss"]
    )
    assert evaluator.batchwise_metrics(*arguments, is_shared=True) == evaluator.batchwise_metrics(
        *arguments
    )
    (source,) = evaluator.sources["validation"]
    with (
        mock.patch.object(evaluator, "batch_size", -(-source.samples // 4)),
        mock.patch.object(evaluator, "is_compiled", False),
        mock.patch.object(evaluator.model, "evaluate", wraps=evaluator.model.evaluate) as evaluate,
    ):
        shared = evaluator.batchwise_metrics(*arguments, is_shared=True)
        assert evaluate.call_count == 2
        assert shared == evaluator.batchwise_metrics(*arguments)
        assert evaluate.call_count == 2 + 4


@mock.patch(REPLICATED_BYTES, 0)
def check_large_results(problem, expected):
    """Only rank 0 gets the workers' own models, and only if they fit into its memory."""
    result = simulate(problem)
    assert_close(result.model(seed=1), expected.model(seed=1))
    if ranks.is_first():
        assert_close(
            (result.model(3, seed=1), result.final), (expected.model(3, seed=1), expected.final)
        )
    else:
        with pytest.raises(NotHeld):
            result.model(3)

    with (
        mock.patch(AVAILABLE_BYTES, return_value=2**40) as available,
        mock.patch("warnings.warn") as warn,
    ):
        result = simulate(problem, callback=lambda _: available.configure_mock(return_value=0))
    assert ("has the average model" in str(warn.call_args_list)) == ranks.is_first()
    assert_close(result.model(seed=1), expected.model(seed=1))
    with pytest.raises(NotHeld):
        result.model(3)


def check_common_errors(problem, result):
    """What only the last rank can see stops all ranks."""
    states = jax.tree.map(np.copy, result.final)
    states.algorithm.x["head"][-1] = np.finfo(states.algorithm.x["head"].dtype).max
    with pytest.raises(decentral.Diverged):
        decentral.replay(
            result.trace,
            problem,
            decentral.A2CiD2(SGD),
            environment=named("ring", n=N),
            record=RECORD,
            states=states,
        )

    wide = models.network(N, 2**12)
    own_bytes = prepare(
        wide, named("ring", n=N), decentral.A2CiD2(SGD), stop=4.0, seeds=3
    ).executor.estimated_bytes
    # This is enough for either rank, but they are on the same machine.
    free_bytes = 2**40 if ranks.is_first() else 1.5 * own_bytes
    with mock.patch(AVAILABLE_BYTES, return_value=free_bytes), raises_invalid("memory") as error:
        simulate(wide)
    assert "rank 1" in str(error.value)


if __name__ == "__main__":
    ranks.initialize()
    network = models.network(N, dtype="float32")
    reference = simulate(network)
    check_shared_evaluation(network, reference)
    check_large_results(network, reference)
    check_common_errors(network, reference)
