"""The predictions of a run's size, and the warnings about overloaded or starved networks, equal
the stored ones.
"""

import pytest

import decentral
from decentral import Cluster, Faults, Links, StopAtGradients, StopAtTime
from decentral.cluster import NodeLinks
from decentral.simulation.api import prepare
from decentral.simulation.diagnostics.poor_mixing import mixing_warning
from decentral.simulation.memory import check_memory
from tests.helpers import golden
from tests.helpers.outputs import outcome

STRAINED = {
    "slow links": Cluster(golden.COMPUTE, Links(0.1, 170.0)),
    "nearly enough": Cluster(golden.COMPUTE, NodeLinks(node_size=2, nic_bytes_per_s=2100.0)),
    "long delays": Cluster(golden.COMPUTE, Links(latency_s=9.0, latency_sigma=1.5)),
    "heavy losses": Cluster(golden.COMPUTE, Links(latency_s=0.1), Faults(0.85)),
    "a straggler": Cluster(golden.COMPUTE, Links(latency_s=0.1), slow_workers=1, slow_factor=70.0),
    "cut in two": Cluster(
        golden.COMPUTE, Links(latency_s=0.1), Faults(partitions=((1.0, 300.0, 2),))
    ),
}


def test_expected_sizes(golden_output):
    def size(name, cluster, stop, may_stream):
        protocol, environment = golden.asked(name, golden.CLUSTERS[cluster])
        record = decentral.Record(count=7, trace=not may_stream)
        return check_memory(
            protocol, stop, record, environment, n_seeds=3, may_stream=may_stream, n=golden.N
        )

    cases = [("ideal", StopAtTime(700.0), False), ("unequal", StopAtGradients(900), True)]
    golden_output([outcome(size, name, *case) for name in golden.PROTOCOLS for case in cases])


@pytest.mark.parametrize("cluster", STRAINED)
def test_warnings_about_the_network(cluster, golden_output):
    def poor_mixing(name):
        protocol, environment = golden.asked(name, STRAINED[cluster])
        trace = protocol.timeline(environment, StopAtTime(250.0), 1)
        return mixing_warning(trace, [environment], protocol) or "no warning"

    names = [
        "poisson",
        "rendezvous",
        "mailbox",
        "mailbox, answered",
        "rounds",
        "server",
        "pipeline, petra",
    ]
    golden_output({name: outcome(poor_mixing, name) for name in names})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "cell", ["a2cid2 | rendezvous", "diloco | rounds", "acco | overlapped", "halos | regions"]
)
def test_planned_memory(cell, golden_output, monkeypatch):
    # As with many workers.
    monkeypatch.setattr("decentral.executor.sequential.memory.DRY_RUN_EVENTS", 1)
    protocol, cluster = golden.WAYS[cell.partition(" | ")[2]]
    problem = decentral.problem.quadratic(golden.N, d=70, structure="diagonal")
    options = {"cluster": cluster, "stop": 9.0, "seeds": 2}
    sequential, batched = (
        prepare(problem, "ring", golden.algorithm_of(cell), protocol, executor=executor, **options)
        for executor in ("sequential", "batched")
    )
    golden_output(
        {
            "sizes": [sequential.setup.size, batched.setup.size],
            "peak": sequential.executor.estimated_bytes,
        }
    )
