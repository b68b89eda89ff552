"""User-defined protocols in live runs."""

import pytest

import decentral as d
from decentral import problem, topology
from decentral.cluster.compute import Constant
from decentral.live import Processes, live, verify
from tests.helpers.errors import raises_with
from tests.helpers.node_protocols import SGD, Pull, protocol_of, times_of, trace_of


def run_live(pool, protocol, faults=d.Faults()):  # noqa: B008  frozen
    cluster = d.Cluster(Constant(0.01), d.Links(latency_s=0.002), faults)
    objective, graph = problem.quadratic(n=3, d=3, noise=0.1), topology.named("ring", n=3)
    return live(
        objective,
        graph,
        d.Gossip(SGD),
        protocol,
        cluster,
        stop=d.StopAtGradients(300),
        record=d.Record(count=2),
        processes=Processes(pool),
    )


@pytest.mark.slow
def test_a_users_protocol_runs_live_with_faults_and_is_verified(pool):
    """A reply is applied only if its tag, a dictionary with a tuple, has survived
    the wire unchanged.
    """
    result = run_live(pool, Pull(timeout_s=0.2), d.Faults(loss=0.1, down=((1, 0.2, 0.4),)))
    assert result.trace.counts["receive"] > 0
    assert max(times_of(result.trace, "gradient_commit", 1)) > 0.4
    assert verify(result, launcher=pool)


@pytest.mark.slow
def test_a_mistake_in_a_live_run_names_the_node_and_the_time(pool):
    protocol = protocol_of(
        on_gradient_done=lambda self: self.ctx.compute() if self.ctx.rank != 1 else self.missing
    )
    with raises_with(d.RunFailed, "Custom", "worker 1", "<lambda>", "AttributeError"):
        run_live(pool, protocol)


@pytest.mark.slow
def test_a_worker_that_is_down_at_the_start_gets_the_same_handlers_as_in_a_simulation(pool):
    def on_start(self):
        self.seen = ["start"]
        self.ctx.compute()

    def on_recovery(self):
        if self.seen == ["start", "crash"]:
            self.ctx.send(self.ctx.neighbors[0])

    protocol = protocol_of(
        on_start=on_start, on_crash=lambda self: self.seen.append("crash"), on_recovery=on_recovery
    )
    faults = d.Faults(down=((1, 0.0, 0.2),))
    assert times_of(trace_of(protocol, d.Cluster(faults=faults)), "send", 1) == [0.2]
    assert len(times_of(run_live(pool, protocol, faults).trace, "send", 1)) == 1
