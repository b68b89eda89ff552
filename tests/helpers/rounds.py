"""Clusters and timeline checks for the tests of synchronous protocols and servers."""

import numpy as np
from hypothesis import strategies as st

from decentral.cluster import Cluster, Faults, Links, NodeLinks
from decentral.cluster.compute import Constant, Exponential, LogNormal
from decentral.executor.batched.schedule import make_plan
from decentral.protocol import StopAtTime
from decentral.topology import Schedule, spectra


def rows(trace):
    """Return every event of a trace as a tuple that includes the senders and weights of
    its group table.
    """
    groups, rows = trace.groups, []
    for time_s, op, operands in zip(trace.time_s, trace.op, trace.operands, strict=True):
        row = (time_s, trace.ops[op].name, *operands)
        if trace.ops[op].is_group:
            g = operands[len(trace.ops[op].operands) - 1]
            entries = slice(groups.start[g], groups.start[g + 1])
            row = (*row[:-1], groups.sender[entries].tobytes(), groups.weight[entries].tobytes())
        rows.append(row)
    return rows


def check_timeline(protocol, environment, seed, horizon_s):
    """Check that a timeline is deterministic, that a longer one extends it, and that no worker's
    computations overlap.
    """
    trace = protocol.timeline(environment, StopAtTime(horizon_s), seed)
    assert trace.hash == protocol.timeline(environment, StopAtTime(horizon_s), seed).hash
    trace.validate()
    make_plan(trace)
    assert trace.time_s.max(initial=0) <= horizon_s
    longer = rows(protocol.timeline(environment, StopAtTime(1.7 * horizon_s), seed))
    assert rows(trace) == longer[: len(trace)]
    assert all(row[0] > horizon_s for row in longer[len(trace) :])
    computing = [
        k
        for k, op in enumerate(trace.ops)
        if op.name in ("gradient", "gradient_commit", "evaluate")
    ]
    computes = np.isin(trace.op, computing)
    for worker in range(trace.n_workers):
        mine = computes & (trace.operands[:, 0] == worker)
        ends, took = trace.actual_time_s[mine], trace.duration_s[mine]
        assert (ends - took >= np.concatenate([[0.0], ends])[:-1] - 1e-9).all()
    return trace


FAULTS = st.builds(
    Faults,
    loss=st.sampled_from([0.0, 0.2]),
    crash_every_s=st.sampled_from([float("inf"), 4.0]),
    down_s=st.sampled_from([0.5, 5.0]),
    down=st.sampled_from([(), ((1, 2.0, 3.5),)]),
    partitions=st.sampled_from([(), ((1.0, 3.0, 2),)]),
    on_return=st.sampled_from(["keep", "reset", "copy"]),
)
CLUSTERS = st.builds(
    Cluster,
    compute=st.sampled_from([Constant(1.0), LogNormal(1.0, 0.5), Exponential(0.7)]),
    links=st.sampled_from(
        [
            Links(),
            Links(
                latency_s=0.05, bandwidth_bytes_per_s=1e4, latency_sigma=0.5, jitter="exponential"
            ),
            NodeLinks(node_size=2, inter_latency_s=0.1, inter_bytes_per_s=5e3, duplex="half"),
        ]
    ),
    faults=FAULTS,
    speeds=st.sampled_from([(1.0,), (1.0, 0.3)]),
)


def in_turn(n: int, *graphs) -> Schedule:
    """Return the schedule that cycles through some lists of edges, with Metropolis weights."""
    edges = [np.sort(np.array(graph, np.int64).reshape(-1, 2), axis=1) for graph in graphs]
    return Schedule("in turn", n, tuple(spectra.metropolis(n, pairs) for pairs in edges))
