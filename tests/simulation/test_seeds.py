"""An algorithm that adapts to its cluster sees the draws of its own seed."""

import dataclasses

import pytest

import decentral
from decentral.simulation.api import prepare


@decentral.pytree
class SeedAware(decentral.Gossip):
    seen_seed: float = -1.0

    def resolve(self, problem, environment):
        return dataclasses.replace(
            super().resolve(problem, environment), seen_seed=float(environment.seed)
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    "protocol",
    [decentral.Poisson(), decentral.Mailbox(), decentral.Rounds()],
    ids=["poisson", "mailbox", "rounds"],
)
@pytest.mark.parametrize(
    "cluster",
    [
        decentral.Cluster(slow_workers=1, slow_factor=2.0),
        decentral.Cluster(speed_sigma=0.1),
        decentral.Cluster(links=decentral.Links(latency_s=0.01, latency_sigma=0.1)),
        decentral.Cluster(faults=decentral.Faults(crash_every_s=100.0, down_s=1.0)),
    ],
    ids=["stragglers", "speeds", "latencies", "crashes"],
)
def test_resolve_sees_each_seed(protocol, cluster):
    problem = decentral.problem.quadratic(n=4, d=2)
    run = prepare(
        problem, "ring", SeedAware(0.05), protocol, cluster=cluster, stop=8.0, seeds=[3, 5]
    )
    assert [algorithm.seen_seed for algorithm in run.algorithms] == [3, 5]
