"""Two descriptions of one training run give one result."""

import functools
from dataclasses import replace

import jax.numpy as jnp
import networkx as nx
import numpy as np
import pytest
import tomli_w

import decentral
from decentral.cli.main import main
from tests.helpers.laws import (
    ALL,
    DIMENSION,
    DUAL,
    FEDERATED,
    FLUSHED,
    LEARNING_RATE,
    N_WORKERS,
    ON_CLUSTERS,
    OPTIONALLY_COMPRESSED,
    OVERLAPPED,
    PIPELINES,
    ROUNDS,
    SCHEDULED,
    START,
    SYNCHRONOUS,
    WITH_OPTIMIZER,
    Draw,
    Run,
    assert_close,
    assert_same_metrics,
    assert_same_models,
    draw_algorithm,
    draw_run,
    draw_synchronous_run,
    flat_model,
    having,
    network,
    quadratics,
)

pytestmark = pytest.mark.slow

# -- time ------------------------------------------------------------------------------------------


@pytest.mark.law(SYNCHRONOUS)
def test_synchronous_iterates_do_not_depend_on_speeds_or_links(draw):
    run, result = draw_synchronous_run(draw).accepted()
    assert_same_models(result, run.simulate(cluster=decentral.Cluster()))


UNITS_PER_GRADIENT = {"gradients": 1, "samples": 2, "epochs": 2 / 96, "tokens": 10}
IN_LOCKSTEP = {
    "gossip": decentral.Rounds(mixing="matchings", local_steps=3),
    "adpsgd": decentral.Rounds(mixing="random_pairs"),
    "fedavg": decentral.Federated(concurrency=2, quorum=2),
    "async_local_sgd": decentral.Federated(quorum=N_WORKERS),
    "decoupled_diloco": decentral.Federated(quorum=N_WORKERS),
    "dfa": decentral.Pipeline(micro_batches=2),
}
"""Further protocols under which a method is synchronous."""


@functools.cache
def regression() -> decentral.Problem:
    """Return a non-IID problem with random batches, two stages and ``UNITS_PER_GRADIENT``."""
    generator = np.random.default_rng(0)
    features = generator.normal(size=(96, 3))
    targets = features @ generator.normal(size=(3, 3)) + np.linspace(-1, 1, 96)[:, None]
    return decentral.Problem.from_loss(
        lambda params, batch: ((batch[0] @ params[0] @ params[1] - batch[1]) ** 2).mean() / 5,
        [np.eye(3), np.eye(3)],
        (features, targets),
        n=N_WORKERS,
        partition="contiguous",
        batch_size=2,
        tokens_per_sample=5,
        stages=[lambda weights, inputs: inputs @ weights] * 2,
    )


def sometimes_with_adam(run: Run, draw: Draw) -> Run:
    if draw.method in WITH_OPTIMIZER and draw.chance("adam", 0.3):
        return run.with_algorithm(optimizer={"kind": "adam", "learning_rate": 0.01})
    return run


@pytest.mark.law(
    SYNCHRONOUS & SCHEDULED | IN_LOCKSTEP.keys(),
    count=2,
    kept=[("extra", 0), ("local_sgd", 0), ("async_local_sgd", 0)],
)
def test_synchronous_schedules_and_budgets_do_not_depend_on_speeds_or_links(draw):
    run = sometimes_with_adam(draw_synchronous_run(draw), draw)
    run = replace(run, protocol=IN_LOCKSTEP.get(draw.method, run.protocol))
    if draw.method in PIPELINES:
        run = replace(run, edges=list(nx.complete_graph(N_WORKERS).edges))
    gradients = draw.choice("budget", range(41, 80, 2))  # An odd budget divides a step.
    lengths = {unit: gradients * size for unit, size in UNITS_PER_GRADIENT.items()}
    stop_unit = draw.choice("unit of the stop", list(lengths))
    run = replace(run, stop={"kind": stop_unit, stop_unit: lengths[stop_unit]})

    unit, steps = draw.choice("unit of the schedule", [*lengths.items(), ("budget", 1.0)])
    schedule = {"kind": "cosine", "unit": unit, "steps": steps, "warmup_steps": steps / 10}
    run = run.with_optimizer(schedule=schedule | {"final": 0.2})
    if draw.method in having("outer_optimizer") - {"demo"}:
        outer = {"kind": "sgd", "learning_rate": 0.7, "schedule": schedule | {"final": 0.2}}
        run = run.with_algorithm(outer_optimizer=outer)
    run, result = run.accepted(problem=regression())
    assert_same_models(result, run.simulate(regression(), cluster=decentral.Cluster()), 1e-9)


def stretched(table: dict, factor: float) -> dict:
    """Multiply all durations in a cluster's table by a factor."""
    scaled = {}
    for key, value in table.items():
        if isinstance(value, dict):
            value = stretched(value, factor)
        elif key.endswith("_per_s"):
            value = value / factor
        elif key.endswith(("_s", "_s_per_message")):
            value = value * factor
        elif key == "down":
            value = [[worker, start * factor, end * factor] for worker, start, end in value]
        elif key == "partitions":
            value = [[start * factor, end * factor, cut] for start, end, cut in value]
        scaled[key] = value
    return scaled


@pytest.mark.law(ON_CLUSTERS)
def test_the_unit_of_time_changes_neither_the_iterates_nor_the_traffic(draw):
    run, result = draw_run(draw).accepted()
    factor = draw.choice("factor", [1 / 16, 64.0])
    other = run.simulate(cluster=stretched(run.cluster, factor), stop=run.stop * factor)
    assert_same_metrics(result, other, "gradients", "bytes")
    assert_same_models(result, other, 1e-5)  # Times are rounded to nanoseconds.

    more_work_and_speed = run.with_cluster(
        speeds=[4 * speed for speed in run.cluster["speeds"]],
        compute=run.cluster["compute"] | {"mean_s": 4.0},
    )
    assert_same_models(result, more_work_and_speed.simulate(), 1e-5)


@pytest.mark.law(ALL)
def test_recording_more_and_stopping_later_change_no_earlier_value(draw):
    run, short = draw_run(draw).accepted()
    times_s = [3.1, 9.4, run.stop, 40.0]
    record = decentral.Record(times_s=times_s, evaluate=False, trace=draw.chance("trace", 0.5))
    long = run.simulate(stop=40.0, record=record)
    for name in short.metrics.keys() & long.metrics.keys():
        if "weighted" not in name:  # The weights are the rates of the whole run.
            assert_close(short.metrics[name][0, -1], long.metrics[name][0, 2], name=name)


@pytest.mark.law(ON_CLUSTERS - FEDERATED)
def test_a_stop_in_gradients_equals_the_stop_at_its_time(draw):
    run = draw_synchronous_run(draw) if draw.method in SYNCHRONOUS else draw_run(draw)
    run, result = replace(run.without("faults"), stop=decentral.StopAtGradients(48)).accepted()
    assert_same_models(result, run.simulate(stop=result.metrics["time_s"][0, -1]))


@pytest.mark.law(ON_CLUSTERS - PIPELINES, count=2, kept=[("dgd", 0)])
def test_other_seeds_and_a_fault_after_the_stop_change_nothing(draw):
    # Each seed has its own start, so a state that comes from another seed shows.
    problem = decentral.problem.Quadratic.of(
        quadratics().shards["matrix"], quadratics().shards["center"], initial="common"
    )
    run, result = draw_run(draw).without("faults").accepted(problem=problem)
    faults = draw.choice("late fault", [{"down": [[0, 1e6, 2e6]]}, {"partitions": [[1e6, 2e6, 1]]}])
    _, other = run.with_cluster(faults=faults).accepted(problem=problem, seeds=[101, 0])
    for name in ("gradients", "bytes", "distance_to_optimum"):
        assert_close(result.metrics[name][0], other.metrics[name][1], 1e-5, name)


# -- the order of the workers ----------------------------------------------------------------------

EQUAL_LINKS = {"latency_s": 0.0731, "bandwidth_bytes_per_s": 317.0}


def simulate_renumbered(run: Run, order: tuple[int, ...]) -> decentral.Result:
    """Simulate a run after giving the number k to the worker ``order[k]``."""
    run = replace(run, edges=[(order.index(i), order.index(j)) for i, j in run.edges])
    run = run.with_cluster(speeds=[run.cluster["speeds"][worker] for worker in order])
    if faults := run.cluster.get("faults"):
        down = [[order.index(worker), *times_s] for worker, *times_s in faults["down"]]
        run = run.with_cluster(faults=faults | {"down": down})
    return run.simulate(quadratics(order=order))


@pytest.mark.law((ROUNDS | FEDERATED | OVERLAPPED | {"sgd"}) - {"noloco", "halos"})
def test_without_random_choices_the_workers_numbers_do_not_matter(draw):
    run = replace(draw_run(draw).without("faults"), protocol=None)
    run = run.with_cluster(compute=1.0, links=EQUAL_LINKS)
    order = draw.choice("order", [(2, 0, 3, 1), (3, 0, 2, 1), (1, 0, 3, 2)])
    if draw.chance("outage", 0.5):
        # Worker 0 remains the first of those that stay up. The next test shows why that matters.
        run = run.with_cluster(faults={"down": [[order[0], 4.31, 9.17]], "on_return": "keep"})
    run, result = run.accepted()
    other = simulate_renumbered(run, order)
    assert_same_models(result, other)
    assert_same_metrics(result, other, "bytes")


@pytest.mark.parametrize(
    ("method", "speeds"),
    [("diloco", [1.785, 0.69, 1.704, 1.392]), ("sparse_loco", [1.902, 0.88, 1.337, 1.323])],
)
def test_the_numbers_decide_only_whose_state_a_returning_worker_downloads(method, speeds):
    """That state includes an inner momentum, and on equal links, all sources are tied."""
    cluster = {"speeds": speeds, "links": EQUAL_LINKS, "faults": {"down": [[1, 4.31, 9.17]]}}
    run = Run(draw_algorithm(Draw(method, 0)) | {"accumulators": "local"}, cluster=cluster)
    from_worker_0 = run.simulate()
    from_worker_3 = simulate_renumbered(run, (1, 3, 2, 0))
    assert not np.allclose(flat_model(from_worker_0), flat_model(from_worker_3))
    assert_same_models(from_worker_0, simulate_renumbered(run, (1, 0, 3, 2)))
    assert_same_models(from_worker_3, simulate_renumbered(run, (3, 0, 1, 2)))


CITIES = ("Lisbon", "Paris", "Oslo", "Tokyo")


@pytest.mark.law(ON_CLUSTERS - PIPELINES, count=2, kept=[("a2cid2", 0), ("fedbuff", 0)])
def test_the_order_of_named_nodes_changes_no_expected_rate(draw):
    run = replace(draw_run(draw), cluster={"compute": {"kind": "log_normal", "mean_s": 0.2}})
    protocols = {"a2cid2": "rendezvous", "halos": None}
    run = replace(run, protocol=protocols.get(draw.method, run.protocol), executor="batched")

    def graph_of(cities):
        graph = nx.Graph()
        for city in cities:
            graph.add_node(city, speed=draw.uniform(f"speed of {city}", 0.7, 1.4))
        for i, j in run.edges:
            latency_s = draw.uniform(f"latency {i} {j}", 0.02, 0.04) * j**2
            graph.add_edge(CITIES[i], CITIES[j], latency_s=latency_s)
        return graph

    # Workers that start at their common optimum cannot diverge.
    problem = decentral.problem.Quadratic.of(np.ones((4, DIMENSION)), np.zeros((4, DIMENSION)))
    run, result = run.accepted(problem=problem, graph=graph_of(CITIES), stop=600.0)
    other = run.simulate(problem, graph_of(CITIES[::-1]), stop=600.0)
    for name in ("gradients", "messages"):
        # The counts are in the thousands, so 10% is more than three standard deviations.
        assert other.metrics[name][0, -1] == pytest.approx(result.metrics[name][0, -1], rel=0.1)


# -- the problem and the optimizer -----------------------------------------------------------------


@pytest.mark.law(WITH_OPTIMIZER - PIPELINES - OVERLAPPED - {"ringleader"})
def test_without_staleness_coupled_weight_decay_equals_its_term_in_the_loss(draw):
    run = replace(draw_synchronous_run(draw), protocol=None, cluster=None)
    run = sometimes_with_adam(run, draw)
    in_loss = run.simulate(quadratics(l2=0.5))
    assert_same_models(in_loss, run.with_optimizer(weight_decay=0.5).simulate())


@pytest.mark.law(WITH_OPTIMIZER)
def test_a_schedule_of_one_half_equals_half_the_learning_rate(draw):
    run, result = draw_run(draw).accepted()
    schedule = {"kind": "step", "unit": "seconds", "milestones": [1e-6], "decay": 0.5}
    scheduled = run.with_optimizer(learning_rate=2 * LEARNING_RATE, schedule=schedule)
    assert_same_models(result, scheduled.simulate())


@pytest.mark.law(OPTIONALLY_COMPRESSED, count=2)
def test_on_instant_links_a_lossless_compressor_equals_none(draw):
    run = draw_run(draw).without("links")
    # Some protocols reject a compressor, so the run that has one decides.
    compressed, result = run.with_algorithm(
        compressor={"kind": "top_k", "fraction": 1.0}
    ).accepted()
    assert_same_models(result, replace(compressed, algorithm=run.algorithm).simulate())


@pytest.mark.law(FLUSHED, count=1)
@pytest.mark.parametrize("has_schedule", [False, True])
def test_a_flushed_pipeline_equals_all_reduce_with_the_same_batch(draw, has_schedule):
    run = draw_synchronous_run(draw).with_algorithm(accumulate=N_WORKERS)
    run = replace(run, stop=decentral.StopAtGradients(5 * N_WORKERS))
    if has_schedule:  # The run goes on after the learning rate has reached 0.
        schedule = {"kind": "linear", "unit": "samples", "steps": 3 * N_WORKERS}
        run = run.with_optimizer(schedule=schedule)
    all_reduce = replace(run, algorithm={"kind": "sgd", "optimizer": run.algorithm["optimizer"]})
    assert_same_models(all_reduce.simulate(network()), run.simulate())


ARRAY_BY_ARRAY = {"choco", "demo", "sparse_loco", "sparta", "streaming_diloco", "decoupled_diloco"}


@pytest.mark.law(SCHEDULED - PIPELINES - ARRAY_BY_ARRAY, count=2)
def test_a_users_loss_of_two_arrays_equals_the_built_in_quadratic(draw):
    def loss(params, batch):
        errors = jnp.concatenate(params) - batch["center"]
        return (batch["matrix"] * errors**2).sum(1).mean() / 2

    data = {key: np.asarray(quadratics().shards[key])[:, None] for key in ("matrix", "center")}
    problem = decentral.Problem.from_loss(loss, np.split(START, [1]), data, batch_size=1)
    run, result = draw_run(draw).accepted()
    assert_same_models(result, run.simulate(problem))


@pytest.mark.law(ALL - PIPELINES - DUAL)
def test_moving_the_problem_and_the_start_moves_the_iterates(draw):
    run, result = draw_run(draw).accepted()
    assert_same_models(result, run.simulate(quadratics(shift=50.0)), shift=50.0)


@pytest.mark.law(ALL - PIPELINES - {"lt_admm"})
def test_the_learning_rate_cancels_the_scale_of_the_loss(draw):
    run, result = draw_run(draw).accepted()
    # The other methods derive their step sizes from the problem.
    if draw.method in having("optimizer") | having("learning_rate"):
        run = run.with_optimizer(learning_rate=LEARNING_RATE / 8)
    assert_same_models(result, run.simulate(quadratics(scale=8.0)))


@pytest.mark.law(ROUNDS - {"choco", "sgp", "relay_sgd", "lt_admm", "streaming_diloco"})
def test_workers_with_the_same_data_agree_after_a_round(draw):
    run = replace(draw_synchronous_run(draw), is_directed=False)
    _, result = run.accepted(problem=quadratics(order=(0,) * N_WORKERS))
    assert result.metrics["consensus_distance"][0, -1] < 1e-14


# -- two routes ------------------------------------------------------------------------------------


@pytest.mark.law(ALL)
def test_the_batched_and_the_sequential_executor_agree(draw):
    run, result = draw_run(draw).accepted(executor="batched")
    other = run.simulate(executor="sequential")
    assert_same_models(result, other)
    assert_same_metrics(result, other, "bytes")


@pytest.mark.law(ALL - {"dfa"}, count=1)  # A spec with DFA needs a baseline too.
def test_a_saved_run_of_the_command_line_equals_the_call_in_python(draw, tmp_path):
    problem = {"kind": "quadratic", "d": DIMENSION, "noise": 0.0 if draw.method in DUAL else 0.1}
    if draw.method in PIPELINES:
        problem = {"kind": "mlp", "hidden": [2, 2, 2], "batch_size": 2}
    problem["dtype"] = "float64"
    topology = {"kind": "complete" if draw.method == "noloco" else "path", "n": N_WORKERS}
    run = draw_run(draw)
    if not isinstance(run.protocol, dict):  # A spec cannot hold an object.
        run = replace(run, protocol=None)
    run, direct = run.accepted(problem=problem, graph=topology, executor="batched")
    spec = {
        "name": "law",
        "problem": problem,
        "topology": topology,
        "stop": run.stop,
        "record": {"count": 1, "evaluate": False},
        "algorithm": [run.algorithm | ({"protocol": run.protocol} if run.protocol else {})],
    }
    if run.cluster:
        spec["cluster"] = run.cluster
    (tmp_path / "law.toml").write_text(tomli_w.dumps(spec))
    assert main(["run", str(tmp_path / "law.toml"), "--out", str(tmp_path / "out")]) == 0
    (loaded,) = decentral.load(tmp_path / "out")
    assert_same_models(direct, loaded)
    assert_same_metrics(direct, loaded, *direct.metrics)
