"""Workers that are down do not count in the model, and workers that return pay for the state
that they download.
"""

import numpy as np
import pytest

import decentral as dc
from decentral.protocol import Requirements, StepCosts

SGD = {"kind": "sgd", "learning_rate": 0.1}
CENTERS = np.arange(8.0).reshape(4, 2) ** 2
PROBLEM = dc.problem.Quadratic.of(np.ones((4, 2)), CENTERS)
RING = dc.topology.named("ring", n=4)
EXECUTORS = ["batched", "sequential"]


def loss_of(x):
    return 0.5 * ((x - CENTERS) ** 2).sum(axis=1).mean()


def times_of(trace, name):
    return trace.time_s[np.array([op.name == name for op in trace.ops])[trace.op]].tolist()


def timeline(protocol, requirements, down, *, links=None, message_bytes=0, n=4):
    """Return 30 s of a run in which a state takes 4 s on an idle network."""
    cluster = dc.Cluster(
        links=links or dc.Links(nic_bytes_per_s=100.0), faults=dc.Faults(down=down)
    )
    costs = StepCosts(message_bytes=message_bytes, state_bytes=400)
    environment = protocol.environment(
        dc.topology.named("complete", n=n), requirements, cluster, costs
    )
    return protocol.timeline(environment, dc.StopAtTime(30.0), 0)


@pytest.mark.slow
@pytest.mark.parametrize("executor", EXECUTORS)
def test_metrics_and_saved_models_describe_the_workers_that_are_up(executor, tmp_path):
    """From 5.5 s on all workers are down, and workers 0 and 3 have left last."""
    down = [(0, 1.5, 3.5), (1, 2.5, np.inf), (2, 4.5, np.inf), (0, 5.5, np.inf), (3, 5.5, np.inf)]
    members = [[0, 1, 2, 3], [0, 1, 2, 3], [1, 2, 3], [2, 3], [0, 2, 3], [0, 3], [0, 3]]
    options = {"record": dc.Record(count=6, states=True, workers=3), "executor": executor}
    cluster = dc.Cluster(faults=dc.Faults(down=down))
    result = dc.simulate(
        PROBLEM, RING, dc.Gossip(SGD), cluster=cluster, stop=6.0, seeds=2, **options
    )
    for record, state in enumerate(result.states):
        models = state.x[4:][members[round(result.metrics["time_s"][1, record])]]
        expected = {
            "loss": loss_of(models.mean(axis=0)),
            "consensus_distance": models.var(axis=0).sum(),
        }
        if len(models) <= 3:
            expected["loss_workers"] = np.mean([loss_of(x) for x in models])
            expected["loss_worst"] = max(map(loss_of, models))
        assert {name: result.metrics[name][1, record] for name in expected} == pytest.approx(
            expected
        )

    result.save(tmp_path / "run")
    loaded = dc.load(tmp_path / "run")[result.name]
    replayed = dc.replay(
        loaded.trace, PROBLEM, result.algorithm, environment=result.environments, **options
    )
    for run in (result, loaded, replayed):
        np.testing.assert_allclose(run.model(seed=1), models.mean(axis=0))


@pytest.mark.slow
@pytest.mark.sample("sequential")
@pytest.mark.parametrize("executor", EXECUTORS)
@pytest.mark.filterwarnings("ignore:The loss draws random numbers")
def test_a_worker_does_not_count_while_it_downloads(executor):
    """Each step adds 1 to the parameter and to the model state.

    Worker 1 downloads both from 6 s to 10 s.
    """

    def loss(x, steps, batch, key):
        return -(x[0] + steps[0]) * batch.mean(), steps + 1

    problem = dc.Problem.from_loss(
        loss, np.zeros(1), np.ones(8), state=np.zeros(1), n=2, dtype="float64"
    )
    cluster = dc.Cluster(
        links=dc.Links(nic_bytes_per_s=4.0), faults=dc.Faults(down=[(1, 0.5, 5.5)])
    )
    algorithm = dc.LocalSGD(SGD | {"learning_rate": 1.0}, local_steps=2)
    options = {"cluster": cluster, "record": dc.Record(count=1), "executor": executor}
    for stop_s, sent_bytes in ((9.9, 0), (10.1, 16)):
        result = dc.simulate(problem, "complete", algorithm, stop=stop_s, **options)
        assert result.model() == result.model_state() == 6
        assert result.metrics["loss"][0, -1] == -12
        assert result.metrics["bytes"][0, -1] == sent_bytes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("protocol", "pattern"),
    [
        (dc.Rounds(), "average"),
        (dc.Rounds(), "mix"),
        (dc.AllReduce(), "gradient"),
        (dc.Overlapped(), "batches"),
        (dc.Mailbox(), "push"),
        (dc.Rendezvous(), "exchange"),
        (dc.Poisson(), "exchange"),
    ],
)
def test_a_download_takes_time_and_starts_over_after_a_crash(protocol, pattern):
    requirements = Requirements(patterns=(pattern,), on_return="copy")
    trace = timeline(protocol, requirements, [(1, 0.0, 5.0), (1, 7.0, 10.0)])
    assert times_of(trace, "fetch") == [14.0]
    assert trace.gradients_of_workers[1] == 16
    if pattern not in ("gradient", "batches"):
        assert times_of(trace, "leave") == [0.0]
        assert times_of(trace, "join") == [14.0]


@pytest.mark.parametrize(
    ("protocol", "pattern"), [(dc.Rounds(), "average"), (dc.Rendezvous(), "exchange")]
)
@pytest.mark.parametrize(
    ("limit", "arrival_s"), [("nic_bytes_per_s", 13.5), ("bandwidth_bytes_per_s", 9.5)]
)
def test_downloads_from_one_worker_share_its_nic(protocol, pattern, limit, arrival_s):
    requirements = Requirements(patterns=(pattern,), on_return="copy")
    links = dc.Links(latency_s=0.5, **{limit: 100.0})
    down = [(1, 0.0, 5.0), (2, 0.0, 5.0)]
    trace = timeline(protocol, requirements, down, links=links, message_bytes=1, n=3)
    assert times_of(trace, "join") == pytest.approx([arrival_s] * 2)


@pytest.mark.xslow
def test_a_federated_worker_downloads_the_model_without_the_incomplete_quorum():
    cluster = dc.Cluster(links=dc.Links(latency_s=0.1), faults=dc.Faults(down=[(1, 3.5, 6.0)]))
    algorithm = dc.DecoupledDiLoCo(SGD, local_steps=2)
    protocol = dc.Federated(quorum=4)
    result = dc.simulate(PROBLEM, RING, algorithm, protocol, cluster=cluster, stop=8.25)
    assert times_of(result.trace, "download") == [6.0]
    assert times_of(result.trace, "respond")[-1] == 8.2
    without_outage = dc.simulate(PROBLEM, RING, algorithm, protocol, stop=4.5)
    np.testing.assert_allclose(result.model(), without_outage.model())
