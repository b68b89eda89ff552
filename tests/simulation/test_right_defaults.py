"""Ordinary calls give the result that their user means, or a refusal that says what is missing."""

import dataclasses

import numpy as np
import optax
import pytest

import decentral as dc
from tests.helpers.errors import raises_invalid, warns_with

pytestmark = pytest.mark.slow
RECORD = dc.Record(count=1)


@pytest.fixture(scope="module")
def problem():
    return dc.problem.quadratic(n=4, d=3, noise=0.3, heterogeneity=1.0)


# -- running statistics ----------------------------------------------------------------------------


def running_mean(algorithm, protocol=None, shards=((60, 0.0), (30, 0.0), (10, 10.0)), **options):
    data = [np.full((size, 1), value) for size, value in shards]

    def loss(params, state, batch, key):
        return ((params - batch) ** 2).mean(), {"mean": 0.95 * state["mean"] + 0.05 * batch.mean()}

    def evaluate(params, state, batch):
        return {"loss": ((params - batch) ** 2).mean(), "mean": state["mean"]}

    problem = dc.Problem.from_loss(
        loss,
        np.zeros(1),
        data,
        state={"mean": 0.0},
        evaluate=evaluate,
        weights="samples",
        batch_size=2,
    )
    options = {"stop": 300.0, "record": RECORD} | options
    result = dc.simulate(problem, "complete", algorithm, protocol, **options)
    return result.metrics["train_mean"][0, -1]


@pytest.mark.parametrize(
    ("algorithm", "executor"),
    [
        (dc.Gossip(0.01), "batched"),
        (dc.Gossip(0.01), "sequential"),
        (dc.DPSGD(0.01), "batched"),
        (dc.DGD(0.01), "batched"),
        (dc.SGD(0.01), "batched"),
        (dc.FedAvg(0.01, local_steps=2), "batched"),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
def test_statistics_have_the_weights_of_the_objective(algorithm, executor):
    # Equal weights would give 3.3.
    assert running_mean(algorithm, executor=executor) == pytest.approx(1.0, abs=0.3)


@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_one_large_shard_does_not_keep_statistics_near_their_initial_values(executor):
    shards = [(1000, 5.0)] + [(10, 5.0)] * 7
    mean = running_mean(dc.Gossip(0.01), shards=shards, stop=90.0, executor=executor)
    assert mean == pytest.approx(5.0, abs=0.15)


# -- replays ---------------------------------------------------------------------------------------


def test_overlapping_exchanges_are_not_replayed_without_their_weights(problem, tmp_path):
    cluster = {"links": {"latency_s": 2.0}}
    run = dc.simulate(problem, "ring", dc.A2CiD2(0.05), cluster=cluster, stop=20.0, record=RECORD)
    with raises_invalid("environment", "result.environments"):
        dc.replay(run.trace, problem, run.algorithm)
    run.trace.save(tmp_path / "trace.npz")
    recorded = {"kind": "recorded", "path": str(tmp_path / "trace.npz")}
    with raises_invalid("environment"):
        dc.simulate(problem, "ring", dc.Gossip(0.05), recorded, stop=20.0)
    again = dc.replay(
        run.trace, problem, run.algorithm, environment=run.environments, record=RECORD
    )
    np.testing.assert_array_equal(again.model(), run.model())
    # A log of a real cluster has no environment that its user could pass.
    (seed_run,) = run.trace.seed_runs
    log = dataclasses.replace(run.trace, seed_runs=(dataclasses.replace(seed_run, seed=None),))
    with warns_with(dc.RunWarning, "All weights are 1"):
        dc.replay(log, problem, dc.Gossip(0.05, alpha=0.1), record=RECORD)


# -- injected hyperparameters ----------------------------------------------------------------------


@pytest.mark.parametrize("executor", ["batched", "sequential"])
@pytest.mark.parametrize("method", [dc.Gossip, dc.SGD])
def test_a_continued_run_gets_the_new_injected_constants(problem, method, executor):
    faults = {"down": [(1, 2.0, 3.0), (2, 7.0, 8.0)]}
    cluster = {"faults": faults | ({"on_return": "reset"} if method is dc.Gossip else {})}

    def model(sgd):
        result = None
        for stop_s, rate, momentum in ((5.0, 0.2, 0.5), (12.0, 0.02, 0.8)):
            options = {"cluster": cluster, "executor": executor, "resume_from": result}
            algorithm = method(sgd(learning_rate=rate, momentum=momentum))
            result = dc.simulate(problem, "ring", algorithm, stop=stop_s, record=RECORD, **options)
        return result.model()

    np.testing.assert_allclose(model(optax.inject_hyperparams(optax.sgd)), model(optax.sgd))


@dc.pytree
class Halving(dc.Gossip):
    """Gossip that halves its injected learning rate in every step."""

    def update(self, state, gradient, key):
        state = super().update(state, gradient, key)
        rate = optax.tree.get(state, "learning_rate")
        return optax.tree.set(state, learning_rate=rate / 2)


def test_an_unchanged_algorithm_keeps_the_hyperparameters_that_it_has_adapted(problem):
    def until(stop_s, **options):
        algorithm = Halving(optax.inject_hyperparams(optax.sgd)(0.2))
        return dc.simulate(problem, "ring", algorithm, stop=stop_s, record=RECORD, **options)

    np.testing.assert_allclose(until(8.0, resume_from=until(4.0)).model(), until(8.0).model())


# -- lists of learning rates -----------------------------------------------------------------------


@dc.pytree
class Mine(dc.algorithm.WithInbox):
    step_size: float = 0.001

    def step(self, x, gradient, inbox):
        return inbox.mix() - self.step_size * gradient


@dc.pytree
class Derived(Mine):
    step_size: float | None = None
    fraction: float = 0.1

    def resolve(self, problem, environment):
        resolved = super().resolve(problem, environment)
        return dataclasses.replace(resolved, step_size=self.fraction / problem.L)


def tuned(problem, method, **lists):
    tune = {"learning_rate": [0.01, 0.1], "seeds": 1} | lists
    methods = {"own": method, "gossip": dc.Gossip(0.01)}
    return dc.compare(problem, "ring", methods, tune=tune, stop=10.0, record=RECORD)


@dc.pytree
class WithRadius(Mine):
    beta: float = 0.5
    radius: float | None = None

    def resolve(self, problem, environment):
        return dataclasses.replace(super().resolve(problem, environment), radius=1.0)


@dc.pytree
class Clipped(dc.DADAO):
    clip: float = 10.0


@pytest.mark.parametrize(
    ("method", "lists"),
    [(Mine(), {}), (WithRadius(), {}), (WithRadius(), {"own.beta": [0.1, 0.2]})],
)
def test_a_list_of_rates_does_not_skip_the_step_size_of_an_own_method(problem, method, lists):
    with raises_invalid("tune", "own.step_size"):
        tuned(problem, method, **lists)


@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
def test_a_method_that_has_its_own_list_or_derives_its_steps_runs_beside_the_list(problem):
    assert (
        tuned(problem, Mine(), **{"own.step_size": [0.002, 0.1]})["own"].algorithm.step_size == 0.1
    )
    assert tuned(problem, Derived())["own"].algorithm.step_size == 0.1 / problem.L
    assert len(tuned(problem, dc.DADAO())) == len(tuned(problem, Clipped())) == 2
