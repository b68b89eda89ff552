"""Running statistics advance once per forward pass, and local statistics stay on their worker."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import optax.contrib
import pytest

import decentral as dc

GRAPH = dc.topology.named("complete", n=2)
ONCE = dc.Record(count=1)
SLOW_LINKS = dc.Cluster(links=dc.Links(latency_s=2.4))


def counting(**options):
    """Return a problem whose state counts forward passes, and whose two workers pull the
    bias to 1 and to -1.
    """

    def evaluate(params, state, batch):
        return jnp.mean((params["bias"] - batch["y"]) ** 2) + jnp.sum((params["weight"] - 1) ** 2)

    def loss(params, state, batch, key):
        return evaluate(params, state, batch), jax.tree.map(lambda leaf: leaf + 1, state)

    params = {"bias": np.zeros(1), "weight": np.zeros(3)}
    state = {"passes": np.zeros(()), "counter": np.int32(0)}
    data = {"y": np.array([[[1.0]] * 4, [[-1.0]] * 4])}
    return dc.Problem.from_loss(loss, params, data, state=state, evaluate=evaluate, **options)


@pytest.mark.slow
@pytest.mark.sample("algorithm0-protocol0-batched", "algorithm1-protocol1-sequential")
@pytest.mark.parametrize(
    ("algorithm", "protocol", "executor"),
    [
        (dc.ACCO(0.01), dc.Overlapped(), "batched"),
        (dc.SGD(0.01), dc.Server(), "sequential"),
        (dc.FedBuff(0.01, local_steps=1), dc.Federated(), "batched"),
        (dc.DPU(0.01), dc.Overlapped(), "sequential"),
        (dc.SGD(0.01), dc.Server(batch=6), "batched"),
        (dc.Ringleader(0.01), None, "sequential"),
        (dc.Gossip(0.01), dc.Rendezvous(), "batched"),
    ],
)
def test_statistics_advance_once_per_forward_pass(algorithm, protocol, executor):
    result = dc.simulate(
        counting(),
        GRAPH,
        algorithm,
        protocol,
        cluster=SLOW_LINKS,
        stop=200.0,
        record=ONCE,
        executor=executor,
    )
    passes = result.metrics["gradients"][0, -1] / 2
    assert result.model_state()["passes"] == pytest.approx(passes, rel=0.04)
    assert result.model_state()["counter"] == pytest.approx(passes, rel=0.04)


@pytest.mark.slow
def test_a_stale_gradient_does_not_turn_back_the_statistics_of_the_server():
    cluster = dc.Cluster(speeds=(1.0, 0.095))
    result = dc.simulate(
        counting(), GRAPH, dc.SGD(0.01), dc.Server(), cluster=cluster, stop=10.9, record=ONCE
    )
    assert result.model_state() == {"passes": 5, "counter": 10}


@pytest.mark.slow
@pytest.mark.sample("algorithm2-None-sequential", "algorithm3-None-batched")
@pytest.mark.parametrize(
    ("algorithm", "protocol", "executor"),
    [
        (dc.FedBuff(0.1, local_steps=2), None, "sequential"),
        (dc.FedAvg(0.1, local_steps=2, clients=1), None, "batched"),
        (dc.DiLoCo(0.1, local_steps=2), None, "sequential"),
        (dc.A2CiD2(0.1, step_sizes="paper"), None, "batched"),
        (dc.GradientTracking(0.1), None, "sequential"),
    ],
)
def test_local_statistics_count_their_own_forward_passes(algorithm, protocol, executor):
    problem = counting(local=["passes"])
    result = dc.simulate(
        problem, GRAPH, algorithm, protocol, stop=16.0, record=ONCE, executor=executor
    )
    steps = result.trace.gradients_of_workers
    assert steps.all()
    np.testing.assert_array_equal([result.model_state(k)["passes"] for k in (0, 1)], steps)
    assert result.model()["weight"].min() > 0.5


@pytest.mark.parametrize("patterns", ["*", "bias", "pases"])
def test_local_must_select_only_statistics(patterns):
    with pytest.raises(dc.InvalidInput, match="local"):
        counting(local=patterns)


@pytest.mark.slow
def test_the_warning_about_stale_statistics_gives_their_pace_and_a_remedy():
    def run(problem):
        return dc.simulate(
            problem,
            GRAPH,
            dc.ADPSGD(0.01),
            dc.Mailbox(),
            cluster=SLOW_LINKS,
            stop=40.5,
            seeds=2,
            record=ONCE,
        )

    with pytest.warns(UserWarning, match="normal pace"):
        result = run(counting())
    assert f"{result.model_state()['passes'] / 40:.0%}" in result.warnings[-1]
    assert run(counting(model_state="local", local=[])).model_state()["passes"] == 40


@pytest.mark.slow
def test_statistics_of_another_iterate_cause_a_warning():
    with pytest.warns(UserWarning, match="schedule-free"):
        dc.simulate(
            counting(), GRAPH, dc.SGD(optax.contrib.schedule_free_sgd(0.1)), stop=2.0, record=ONCE
        )
