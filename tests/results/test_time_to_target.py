"""The model, the data and the target by which a comparison is judged, and how it is reported."""

import dataclasses
import json

import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral.algorithm import ALGORITHMS, ServerAlgorithm
from decentral.algorithm.base import declared_requirements
from decentral.cli.main import main
from decentral.simulation.api import prepare
from decentral.simulation.shapes import state_vectors
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.slow

CENTERS = np.array([[-2.0, 1.0], [0.0, 1.0], [2.0, 1.0], [4.0, 1.0]])
PROBLEM = decentral.problem.Quadratic.of(np.ones(4), CENTERS)
SLOW_LINKS = decentral.Cluster(links=decentral.Links(latency_s=1.0))
EVERY_SECOND = decentral.Record(count=30)


def has_one_model(kind):
    """Return whether a method has a server, or averages whole models or gradients over everyone."""
    if issubclass(ALGORITHMS[kind], ServerAlgorithm):
        return True
    pattern = declared_requirements(ALGORITHMS[kind]()).patterns[0]
    return pattern in ("average", "gradient", "batches") and kind != "sparta"


@pytest.mark.sample("local_sgd", "streaming_diloco", "fedbuff")
@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
@pytest.mark.parametrize("kind", list(filter(has_one_model, ALGORITHMS)))
def test_a_global_model_does_not_move_before_any_byte_is_sent(kind):
    method = {"kind": kind, "optimizer": 0.1}
    if kind == "demo":
        method["outer_optimizer"] = 0.1
    if kind == "halos":  # With its default period, no update reaches the global server in time.
        method["local_steps"] = 2
    record = decentral.Record(count=300)
    result = decentral.simulate(
        PROBLEM, "complete", method, cluster=SLOW_LINKS, stop=150.0, record=record
    )
    is_silent = result.metrics["bytes"] == 0
    assert is_silent[0, 1]
    assert not is_silent.all()
    has_server = issubclass(ALGORITHMS[kind], ServerAlgorithm)
    assert ("consensus_distance" in result.metrics) != has_server
    for metric in ("suboptimality", "distance_to_optimum"):
        values = result.metrics[metric]
        assert (values[is_silent] == values[0, 0]).all()
        assert values[0, -1] != values[0, 0]


@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_a_stop_between_two_averages_reports_the_earlier_one(executor, tmp_path):
    method = decentral.LocalSGD(0.1, local_steps=10)
    options = {"cluster": SLOW_LINKS, "stop": 30.0, "record": EVERY_SECOND, "executor": executor}
    result = decentral.simulate(PROBLEM, "complete", method, **options)
    # A round takes 10 s and an all-reduce of 2 s, so the run has two averages and six more steps.
    average = (1 - 0.9**20) * CENTERS.mean(0)
    saved = decentral.load(result.save(tmp_path / "run"))[0]
    for reported in (result, saved):
        np.testing.assert_allclose(reported.model(), average, rtol=1e-12)
        own = CENTERS[0] + 0.9**6 * (average - CENTERS[0])
        np.testing.assert_allclose(reported.model(worker=0), own, rtol=1e-12)
    assert result.metrics["suboptimality"][0, -1] == pytest.approx(0.9**40)
    # The first average meets this target, and nothing before it does.
    assert result.time_to_target("suboptimality", 0.9)[0] == 12
    assert (
        result.time_to_target("suboptimality", 0.9, axis="bytes") == result.metrics["bytes"][0, 12]
    )
    assert result.metrics["consensus_distance"][0, -1] > 0.1
    assert result.info["memory_bytes"]["worker"] == average.nbytes
    assert state_vectors(method) == 1


@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_the_global_model_has_the_statistics_of_its_average(executor):
    def loss(params, state, batch, key):
        mean = 0.9 * state + 0.1 * batch.mean()
        return jnp.mean((params + state - batch) ** 2), mean

    def evaluate(params, state, batch):
        return jnp.mean((params + state - batch) ** 2)

    data = np.linspace(0, 1, 64)
    problem = decentral.Problem.from_loss(
        loss, np.zeros(()), data, n=4, state=np.zeros(()), validation=data[::8], evaluate=evaluate
    )
    method = decentral.LocalSGD(0.1, local_steps=10)
    options = {"cluster": SLOW_LINKS, "stop": 30.0, "record": EVERY_SECOND, "executor": executor}
    result = decentral.simulate(problem, "complete", method, **options)
    assert len(np.unique(result.metrics["validation_loss"])) == 3
    params, state = result.model(), result.model_state()
    metrics = problem.evaluate_model(params, state, jnp.zeros(()).device)
    assert metrics["validation_loss"] == pytest.approx(result.metrics["validation_loss"][0, -1])

    # Each batch is a whole shard. The shards have unequal means, so an outage after the average
    # would change the mean of statistics that were copied before the average.
    faults = decentral.Faults(down=((0, 25.0, 99.0),))
    options["cluster"] = dataclasses.replace(SLOW_LINKS, faults=faults)
    result = decentral.simulate(problem, "complete", method, **options)
    assert result.model_state() == pytest.approx((1 - 0.9**20) * data.mean(), rel=1e-12)


def test_a_worker_that_returns_without_the_average_is_not_part_of_the_global_model():
    faults = decentral.Faults(down=((0, 5.0, 15.0),), on_return="reset")
    cluster = dataclasses.replace(SLOW_LINKS, faults=faults)
    method = decentral.LocalSGD(0.1, local_steps=10)
    record = decentral.Record(count=60)
    result = decentral.simulate(
        PROBLEM, "complete", method, cluster=cluster, stop=60.0, record=record
    )
    changes = np.abs(np.diff(result.metrics["suboptimality"][0])) > 1e-12
    assert changes.tolist() == (np.diff(result.metrics["rounds"][0]) > 0).tolist()


ABSENCES = {
    "keep": {"down": [(3, 1.5, 17.0)], "on_return": "keep"},
    "reset": {"down": [(3, 1.5, 17.0)], "on_return": "reset"},
    "all others down": {
        "down": [(3, 1.5, 17.0), (0, 21.0, 99.0), (1, 21.0, 99.0), (2, 21.0, 99.0)],
        "on_return": "keep",
    },
}


@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
@pytest.mark.parametrize("executor", ["batched", "sequential"])
@pytest.mark.parametrize("faults", ABSENCES.values(), ids=ABSENCES)
def test_the_global_model_is_that_of_the_group_that_averaged(faults, executor):
    method = decentral.LocalSGD(0.2, local_steps=5)
    options = {"cluster": {"faults": faults}, "stop": 22.0, "record": {"count": 2}}
    result = decentral.simulate(PROBLEM, "complete", method, executor=executor, **options)
    average = (1 - 0.8**20) * CENTERS[:3].mean(0)
    np.testing.assert_allclose(result.model(), average, atol=1e-12)
    distance = ((average - CENTERS.mean(0)) ** 2).sum()
    assert result.metrics["distance_to_optimum"][0, -1] == pytest.approx(distance)


def test_a_replayed_average_may_omit_a_worker_that_is_up():
    method = decentral.LocalSGD(0.2, local_steps=5)
    trace = prepare(PROBLEM, "complete", method, stop=7.0).trace
    receiver = np.where(trace.groups.receiver == 3, -1, trace.groups.receiver)
    trace = dataclasses.replace(trace, groups=dataclasses.replace(trace.groups, receiver=receiver))
    result = decentral.replay(trace, PROBLEM, method)
    np.testing.assert_allclose(result.model(), (1 - 0.8**5) * CENTERS.mean(0), rtol=1e-12)


def test_a_subclass_with_its_own_receive_has_a_global_model():
    @decentral.pytree
    class OwnAverage(decentral.LocalSGD):
        def receive(self, state, message, mine, weight):
            return state._replace(x=message.x)

    result = decentral.simulate(PROBLEM, "complete", OwnAverage(0.1, local_steps=4), stop=10.0)
    np.testing.assert_allclose(result.model(), (1 - 0.9**8) * CENTERS.mean(0), rtol=1e-12)


@pytest.mark.parametrize(
    "method",
    [decentral.LocalSGD(0.1, local_steps=4), decentral.SGD(0.1), decentral.DPSGD(0.1)],
    ids=lambda method: type(method).__name__,
)
def test_the_time_to_a_target_hardly_depends_on_the_stop(method):
    # The suboptimality after k steps is 0.81^k, so the target takes 12 steps of one second.
    target = 0.81**11.5
    tolerance = 0.1 if isinstance(method, decentral.DPSGD) else 1e-12
    for factor in (1.1, 2, 7, 31, 100):
        result = decentral.simulate(
            PROBLEM, "ring", method, stop=12.0 * factor, record={"target": target}
        )
        costs = result.info["to_target"]
        assert costs["time_s"]["mean"] == pytest.approx(12, rel=tolerance)
        assert costs["gradients"]["mean"] == pytest.approx(4 * 12, rel=tolerance)
        assert costs["rounds"]["mean"] == 12 / getattr(method, "local_steps", 1)


@pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning")
@pytest.mark.parametrize("keeps_trace", [True, False])
def test_tables_and_tuning_credit_a_target_at_the_end_of_its_round(keeps_trace, tmp_path):
    # The first round ends at 50 s, and the first evaluation is at 95 s.
    record = decentral.Record(count=4, spacing="linear", target=0.5, trace=keeps_trace)
    methods = [decentral.LocalSGD(0.1, local_steps=50)]
    options = {"record": record, "tune": {"learning_rate": [0.05, 0.1]}, "out": tmp_path}
    runs = decentral.compare(PROBLEM, "ring", methods, stop=380.0, **options)
    assert runs[0].metrics["last_average_s"].tolist() == [[0, 50, 150, 250, 350]]
    table = runs.table(["time_s_to_target", "rounds_to_target", "gradients_to_target"])
    assert list(map(float, table.splitlines()[2].split()[-3:])) == [50, 1, 200]
    (search,) = json.loads((tmp_path / "tuning.json").read_text())["algorithms"].values()
    assert [trial["score"] for trial in search["trials"]] == [50, 50]


def test_few_evaluations_are_spaced_quadratically_also_in_a_continued_run():
    inputs = PROBLEM, "ring", decentral.DPSGD(0.1)
    record = decentral.Record(count=4, target=0.1)
    short = decentral.simulate(*inputs, stop=16.0, record=record)
    longer = decentral.simulate(*inputs, stop=36.0, record=record, resume_from=short)
    assert longer.metrics["time_s"][0].tolist() == pytest.approx([0, 1, 4, 9, 16, 25, 36])


def test_only_the_user_sets_a_target():
    record = {"target_metric": "distance_to_optimum"}
    runs = decentral.compare(PROBLEM, "ring", [decentral.SGD(0.1)], stop=24.0, record=record)
    assert "to_target" not in runs[0].info
    assert "time to" not in runs.table()
    assert "workers'" not in runs.table()
    assert "distance to the optimum 0.5" in runs.table("time_s_to_target", target=0.5)
    with raises_invalid("columns", "no target"):
        runs.table("time_s_to_target")
    with raises_invalid("target", "needs a value"):
        runs.table(target_metric="loss")


@pytest.mark.parametrize("n", [1, 4])
def test_a_run_that_ends_before_its_first_average_says_so(n):
    problem = decentral.problem.quadratic(n=n, d=2)
    with pytest.warns(decentral.RunWarning, match="before its first average"):
        decentral.simulate(problem, "complete", decentral.DiLoCo(0.1), stop=5.0)


def test_each_round_has_its_own_evaluation():
    stop, record = decentral.StopAtRounds(60), decentral.Record(count=60)
    result = decentral.simulate(PROBLEM, "ring", decentral.DPSGD(0.1), stop=stop, record=record)
    assert result.metrics["rounds"][0].tolist() == list(range(61))


@pytest.mark.filterwarnings("ignore::decentral.errors.GridEdgeWarning")
@pytest.mark.parametrize("kind", ["finite sum", "model"])
def test_tuning_never_sees_the_test_set_that_the_table_reports(kind):
    generator = np.random.default_rng(0)

    def samples(count, sign=1.0):
        inputs = generator.normal(size=(count, 3))
        return inputs, sign * inputs.sum(1)

    def loss(weights, batch):
        return jnp.mean((batch[0] @ weights - batch[1]) ** 2)

    training, validation = samples(64), samples(16)

    def compared(test):
        held_out = {"validation": validation, "test": test}
        if kind == "model":
            problem = decentral.Problem.from_loss(loss, np.zeros(3), training, n=4, **held_out)
        else:
            shards = tuple(array.reshape(4, 16, *array.shape[1:]) for array in training)
            problem = decentral.problem.from_sample_loss(loss, np.zeros(3), shards, **held_out)
        record = decentral.Record(count=4, target=0.1, target_metric="test_loss")
        tune = {"learning_rate": [0.001, 0.01, 0.1], "seeds": 1}
        return decentral.compare(problem, "ring", ["dpsgd"], stop=20.0, record=record, tune=tune)

    honest, reversed_labels = compared(samples(8)), compared(samples(8, sign=-1.0))
    assert honest[0].info["tuned"] == reversed_labels[0].info["tuned"]
    assert honest[0].info["tuned"] == {"optimizer.learning_rate": 0.1}
    table = reversed_labels.table()
    assert "test loss" in table
    assert "not reached" in table
    assert "tuned for the time to validation loss 0.1" in table


@pytest.mark.parametrize(
    "table",
    [
        {"kind": "digits", "test_fraction": 0.1},
        {"kind": "mlp", "test_fraction": 0.1},
        {"kind": "image_classifier", "test_fraction": 0.1},
    ],
    ids=lambda table: table["kind"],
)
def test_a_built_in_test_set_comes_from_the_training_samples(table):
    arguments = {key: value for key, value in table.items() if key != "kind"}
    build = decentral.problem.PROBLEMS[table["kind"]]
    with_test, without = build(4, **arguments), build(4)
    assert without.test is None
    assert with_test.samples_per_epoch == without.samples_per_epoch - 180
    with raises_invalid("problem.test_fraction"):
        build(4, test_fraction=0.85)


@pytest.fixture(scope="module")
def race(tmp_path_factory):
    methods = {
        "adpsgd": decentral.ADPSGD(0.3),
        "dadao": decentral.DADAO(),
        "never": decentral.Gossip(1e-4),
    }
    problem = decentral.problem.quadratic(n=20, d=3)
    record = decentral.Record(count=50, target=0.05)
    out = tmp_path_factory.mktemp("race") / "run"

    def compared(methods=methods, seeds=4, topology="ring"):
        options = {"stop": 30.0, "seeds": seeds, "record": record, "out": out}
        return decentral.compare(problem, topology, methods, **options)

    compared()
    return methods, compared


def test_a_missed_target_is_shown_and_loses(race):
    _, compared = race
    runs = compared().only("adpsgd", "never")
    header, _, winner, loser, *_ = runs.table().splitlines()
    assert "time to suboptimality 0.05" in header
    assert winner.startswith("AD-PSGD")
    assert "not reached" in loser
    assert "mathbf" in runs.table(["time_s_to_target"], format="latex")
    assert "not reached" in runs.only("never").table()
    assert runs.table(format="csv").splitlines()[1].startswith("adpsgd,")


def test_another_target_needs_no_new_run(race, capsys):
    _, compared = race
    runs = compared()
    table = runs.table("time_s_to_target", target=0.5, target_metric="distance_to_optimum")
    time_s = runs["adpsgd"].time_to_target("distance_to_optimum", 0.5).mean()
    assert "time to squared distance to the optimum 0.5" in table
    (row,) = (line for line in table.splitlines() if line.startswith("AD-PSGD "))
    assert float(row.split()[1]) == pytest.approx(time_s, abs=0.5)
    options = ["--target", "0.5", "--target-metric", "distance_to_optimum"]
    main(["compare", str(runs.folder), "--columns", "time_s_to_target", *options])
    assert capsys.readouterr().out == table
    with raises_invalid("target_metric"):
        runs.table(target=0.9, target_metric="test_accuracy")


def test_tables_and_plots_name_the_sample_the_traffic_and_the_target(race):
    _, compared = race
    runs = compared()
    name = "oss of the worst of 16 sampled workers"
    assert name in runs.table(["loss_worst"], format="latex")
    assert name in runs.plot("loss_worst").axes[0].get_title("left")
    assert "DADAO sent" in runs.table()
    lines = runs.plot("suboptimality", venue="icml").axes[0].lines
    assert any(list(line.get_ydata()) == [0.05, 0.05] for line in lines)


@pytest.mark.xslow
def test_a_folder_accepts_another_order_and_names_what_differs(race):
    methods, compared = race
    backward = dict(reversed(methods.items()))
    assert list(compared(backward).keys()) == list(backward)
    assert {len(result.seeds) for result in compared(seeds=2)} == {2}
    with pytest.raises(decentral.InvalidInput, match="differs in the graph"):
        compared(topology="star")


def test_a_divergence_under_rescale_names_the_factor():
    cluster = decentral.Cluster(speeds=(1.0, 1.0, 1.0, 0.01))
    method = decentral.Gossip(0.5, rescale="realized_rate")
    with pytest.raises(decentral.Diverged, match=r"worker \(3\) were multiplied by 7\d"):
        decentral.simulate(PROBLEM, "ring", method, cluster=cluster, stop=30_000.0)
