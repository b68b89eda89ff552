"""Defaults do not distort a comparison, and a run says so if its settings do."""

import functools
import math

import jax
import numpy as np
import optax
import pytest

import decentral
from decentral.errors import RunWarning
from decentral.model.stages.pipelines import with_cuts

pytestmark = pytest.mark.slow
CUTS = decentral.algorithm.Cuts(2, {"kind": "subspace", "fraction": 0.25})
SPEC = {
    "name": "tiny",
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 2},
    "stop": {"kind": "time", "time_s": 10.0},
    "record": {"count": 2},
    "algorithm": [{"kind": "gossip", "optimizer": {"kind": "sgd", "learning_rate": 0.05}}],
}


@pytest.fixture(scope="module")
def problem():
    return decentral.problem.quadratic(n=4, d=2)


@pytest.mark.filterwarnings("ignore:.*realized communication graph")
@pytest.mark.parametrize("method", [decentral.Gossip, decentral.DPSGD])
def test_a_later_outage_does_not_change_rescaled_steps(problem, method):
    def error(*down):
        cluster = decentral.Cluster(speeds=(1.0, 0.5), faults=decentral.Faults(down=down))
        gossip = method(0.2, rescale="realized_rate")
        record = {"times_s": [19.0]}
        result = decentral.simulate(
            problem, "ring", gossip, cluster=cluster, stop=200.0, record=record, seeds=2
        )
        return result.metrics["distance_to_optimum"][:, 0]

    assert error((3, 21.5, math.inf), (0, 30.2, 150.0)) == pytest.approx(error())


def test_a_later_partition_does_not_change_the_rescaled_steps_of_workers_that_wait(problem):
    def error(*partitions):
        cluster = decentral.Cluster(faults=decentral.Faults(partitions=partitions))
        gossip = decentral.Gossip(0.2, rescale="realized_rate")
        options = {"cluster": cluster, "stop": 400.0, "record": {"times_s": [19.0]}}
        result = decentral.simulate(
            problem, "complete", gossip, decentral.Rendezvous(wait=True), **options
        )
        return result.metrics["distance_to_optimum"]

    assert error((25.0, 380.0, 1)) == pytest.approx(error())


def test_a_schedule_of_own_steps_is_reported_on_unequal_workers(problem):
    def run(optimizer):
        cluster = decentral.Cluster(speeds=(1.0, 0.5))
        return decentral.simulate(
            problem,
            "ring",
            decentral.Gossip(optimizer, rescale="realized_rate"),
            cluster=cluster,
            stop=40.0,
        )

    named = {"kind": "sgd", "learning_rate": 0.05, "schedule": {"kind": "cosine", "steps": 40}}
    for optimizer in (named, optax.adam(lambda count: 0.1 / (1 + count))):
        with pytest.warns(RunWarning, match="ends at (0|51)% of the rate.*'budget'"):
            run(optimizer)
    assert not run(optax.sgd(optax.linear_schedule(0.0, 0.05, 10))).warnings


@pytest.mark.parametrize(("exchanges", "sigma"), [(8.0, 0.1), (2.0, 1.0)])
def test_a2cid2_is_stable_and_quiet_with_bursts_of_exchanges(exchanges, sigma):
    problem = decentral.problem.quadratic(n=64, d=2)
    cluster = decentral.Cluster(decentral.cluster.LogNormal(1.0, sigma), decentral.Links(0.01))
    protocol = decentral.Rendezvous(exchanges)
    result = decentral.simulate(
        problem, "ring", decentral.A2CiD2(0.02), protocol, cluster=cluster, stop=150.0
    )
    errors = result.metrics["distance_to_optimum"][0]
    assert errors[-1] < 0.2 * errors[0]
    assert not result.warnings


@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
@pytest.mark.parametrize(
    ("links", "worse", "better"),
    [
        ({"nic_bytes_per_s": 8.0}, "Poisson", "Rendezvous"),
        ({"latency_s": 8.0}, "Rendezvous", "Poisson"),
        ({"host_s_per_byte": 0.3}, "Rendezvous", None),
    ],
)
def test_a_note_names_a_protocol_only_if_it_uses_slow_links_better(problem, links, worse, better):
    methods = {name: (decentral.Gossip(0.01), name.lower()) for name in ("Poisson", "Rendezvous")}
    results = decentral.compare(problem, "ring", methods, cluster={"links": links}, stop=400.0)
    table = results.table()
    assert f"{worse}: the links carry" in table
    assert table.count("would mix") == bool(better)
    if better:
        assert f"{better} would mix" in table
        distances = {result.name: result.metrics["consensus_distance"].mean() for result in results}
        assert 2 * distances[better] < distances[worse]


def test_dadao_reports_a_time_unit_that_leaves_it_few_steps(problem):
    with pytest.warns(RunWarning, match="its time_unit is"):
        decentral.simulate(
            problem, "ring", decentral.DADAO(), cluster={"links": {"latency_s": 30.0}}, stop=100.0
        )


def test_tuning_for_a_target_avoids_divergence_and_reports_that_target():
    centers = 1 + 0.02 * np.random.default_rng(0).normal(size=(8, 6))
    problem = decentral.problem.Quadratic.of(
        np.tile(np.logspace(-2.5, 0, 6), (8, 1)), centers, noise=0.003
    )
    cluster = decentral.Cluster(speed_sigma=0.3, links=decentral.Links(0.05))
    gossip = decentral.Gossip("sgd", rescale="realized_rate")
    tune = {"learning_rate": [0.5, 1.0], "target": 0.003, "seeds": 8}
    with pytest.warns(RunWarning) as caught:
        (result,) = decentral.compare(
            problem, "ring", [gossip], cluster=cluster, stop=80.0, tune=tune
        )
    assert result.info["tuned"] == {"optimizer.learning_rate": 0.5}
    assert result.info["to_target"]["target"] == 0.003
    assert any("which diverged" in str(warning.message) for warning in caught)


def test_the_table_marks_early_and_lost_targets():
    problem = decentral.problem.quadratic(n=4, d=2, heterogeneity=0.0)
    methods = {
        "fast": decentral.Gossip(0.5),
        "slow": decentral.Gossip(0.05),
        "hopeless": decentral.Gossip(0.003),
    }
    record = decentral.Record(count=4, spacing="linear", target=0.01)
    results = decentral.compare(problem, "ring", methods, stop=120.0, record=record)
    fast, slow, hopeless = results.table(columns=["time_s_to_target"]).splitlines()[2:5]
    assert "< 30" in fast
    assert "<" not in slow
    assert "not reached" in hopeless
    assert "lost" not in results.table()
    errors = results["fast"].metrics["suboptimality"]
    errors[0, -1] = errors[0, 0]
    assert "the target was lost again in 1 of 1 seeds" in results.table()


def test_separable_data_run_without_an_optimum():
    features = np.random.default_rng(0).normal(size=(4, 50, 3))
    problem = decentral.problem.logistic_from_arrays(features, np.sign(features.sum(-1)), l2=0.0)
    results = decentral.compare(problem, "ring", [decentral.Gossip(0.1)], stop=5.0)
    assert "no unique optimum" in results.table()


@pytest.mark.parametrize("framework", ["linen", "nnx", "equinox"])
def test_a_mask_sees_the_tree_of_the_framework(framework):
    linen = pytest.importorskip("flax.linen")
    nnx = pytest.importorskip("flax.nnx")
    eqx = pytest.importorskip("equinox")
    key = jax.random.key(0)
    data = (np.ones((8, 2), "float32"), np.zeros(8, int))
    options = {"n": 2, "frozen": "*1.bias"}
    if framework == "linen":
        module = linen.Sequential([linen.Dense(2), linen.Dense(2)])
        tree = module.init(key, data[0])["params"]
        problem = decentral.Problem.from_flax(module, data, variables={"params": tree}, **options)
    elif framework == "nnx":
        module = nnx.Sequential(*(nnx.Linear(2, 2, rngs=nnx.Rngs(0)) for _ in range(2)))
        tree = nnx.state(module, nnx.Param)
        problem = decentral.Problem.from_flax(module, data, **options)
    else:
        module = eqx.nn.MLP(2, 2, 2, 1, jax.nn.tanh, key=key)
        tree = eqx.filter(module, eqx.is_inexact_array)
        problem = decentral.Problem.from_equinox(module, data, **options)
    labels = jax.tree.map(lambda leaf: "trained" if leaf.ndim == 2 else "frozen", tree)
    optimizer = optax.multi_transform(
        {"trained": optax.adam(0.01), "frozen": optax.set_to_zero()}, lambda _: labels
    )
    trained = decentral.simulate(problem, "path", decentral.Gossip(optimizer), stop=5.0).model()
    for before, after in zip(
        jax.tree.leaves(problem.initial(key)), jax.tree.leaves(trained), strict=True
    ):
        assert np.allclose(before, after) == (before.ndim == 1)


@decentral.pytree
class WithAttacker(decentral.Gossip):
    is_honest: float = 1.0

    def model_priority(self, state):
        return self.is_honest


@pytest.mark.filterwarnings("ignore::decentral.errors.RestartWarning")
@pytest.mark.parametrize("executor", ["batched", "sequential"])
def test_an_algorithm_names_the_workers_of_its_model(problem, executor):
    method = WithAttacker(0.1, is_honest=decentral.PerWorker([1.0, 0.0, 1.0, 1.0]))
    cluster = decentral.Cluster(faults=decentral.Faults(down=[(2, 6.5, math.inf)]))
    short = decentral.simulate(
        problem, "complete", method, cluster=cluster, stop=5.0, executor=executor
    )
    for result, members in ((short, [0, 2, 3]), (decentral.resume(short, stop=9.0), [0, 3])):
        models = np.asarray(result.final.x)[members]
        np.testing.assert_allclose(result.model(), models.mean(axis=0))
        assert result.metrics["consensus_distance"][0, -1] == pytest.approx(
            models.var(axis=0).sum()
        )


def staged_problem(framework, data):
    """Return a classifier of two stages with dropout, which is validated on its own data
    in other batches.
    """
    options = {"n": 2, "batch_size": 4, "validation": data, "eval_batch_size": 6}
    key = jax.random.key(0)
    if framework == "torch":
        nn = pytest.importorskip("torch.nn")
        layers = [nn.Linear(3, 8, bias=False), nn.Dropout(0.5), nn.Linear(8, 2, bias=False)]
        return decentral.Problem.from_torch(nn.Sequential(*layers), data, **options)
    if framework == "nnx":
        nnx = pytest.importorskip("flax.nnx")
        linear = functools.partial(nnx.Linear, use_bias=False, rngs=nnx.Rngs(0))
        module = nnx.Sequential(linear(3, 8), nnx.Dropout(0.5, rngs=nnx.Rngs(0)), linear(8, 2))
        return decentral.Problem.from_flax(module, data, **options)
    nn = pytest.importorskip("equinox.nn")
    linear = functools.partial(nn.Linear, use_bias=False, key=key)
    return decentral.Problem.from_equinox(
        nn.Sequential([linear(3, 8), nn.Dropout(0.5), linear(8, 2)]), data, **options
    )


@pytest.mark.parametrize("framework", ["torch", "nnx", "equinox"])
def test_evaluation_passes_through_the_forward_compressor_without_dropout(framework):
    inputs = np.random.default_rng(0).normal(size=(19, 3)).astype("float32")
    labels = (inputs[:, 0] > 0).astype(int)
    problem = with_cuts(staged_problem(framework, (inputs, labels)), CUTS)
    params = problem.initial(jax.random.key(0))
    first, second = (
        weight if framework == "nnx" else weight.T for weight in jax.tree.leaves(params)
    )
    logits = CUTS.received_activations(inputs @ first, jax.random.key(0)) @ second
    metrics = problem.evaluate_model(params, None, jax.devices()[0])
    expected = optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()
    assert metrics["validation_loss"] == pytest.approx(float(expected), rel=1e-5)
    assert metrics["validation_accuracy"] == pytest.approx(
        float(np.mean(logits.argmax(axis=1) == labels))
    )


@pytest.mark.xslow
def test_a_network_that_was_trained_in_a_subspace_is_reported_with_its_accuracy():
    problem = decentral.problem.mlp(2, hidden=(64,), batch_size=32)
    method = decentral.Gossip({"kind": "adam", "learning_rate": 0.01}, cuts=CUTS)
    result = decentral.simulate(problem, "path", method, stop=300.0, record={"count": 1})
    uncompressed = problem.evaluate_model(result.model(), None, jax.devices()[0])
    assert result.metrics["validation_accuracy"][0, -1] > 0.93
    assert result.metrics["loss"][0, -1] < 0.8 * uncompressed["loss"]
