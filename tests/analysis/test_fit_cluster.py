"""A cluster that is fitted to PyTorch profiles reproduces their step time when it is simulated."""

import gzip
import json

import numpy as np
import pytest

import decentral
from decentral import topology
from decentral.analysis.fit_cluster import write_cluster
from decentral.cli.main import main
from decentral.trace.import_trace import import_trace
from tests.helpers import golden
from tests.helpers.errors import raises_invalid
from tests.helpers.paths import DATA

OLD = {
    "step": "Operator",
    "op": "Operator",
    "launch": "Runtime",
    "kernel": "Kernel",
    "copy": "Memcpy",
}
NEW = {
    "step": "user_annotation",
    "op": "cpu_op",
    "launch": "cuda_driver",
    "kernel": "kernel",
    "copy": "gpu_memcpy",
}
REDUCE = "all-reduce"
STEP_MS = 200


def host_bound(rank):
    return [*(("gemm", 19 * k, 4) for k in range(10)), (REDUCE, 190, 10)]


def slow_data_loader(rank):
    return [("copy", 100, 10), ("gemm", 110, 50), (REDUCE, 160, 20), ("adam", 180, 15)]


def overlapped_buckets(rank):
    return [
        ("gemm", 0, 150),
        (REDUCE, 60, 40),
        (REDUCE, 100, 40),
        (REDUCE, 150, 30),
        ("adam", 180, 20),
    ]


def straggler(rank):
    """Rank 1 waits 80 ms for its data.

    All ranks copy the first bucket back while the second is reduced.
    """
    late = 80 * (rank == 1)
    buckets = [
        (REDUCE, 40 + late, 100 - late),
        (REDUCE, max(140, 80 + late), 60 - 20 * (rank == 1)),
    ]
    return [("gemm", late, 80), *buckets, ("unpack", 170, 1)]


def write_profiles(folder, work, *, ranks=2, steps=4, old=False, first_ms=0):
    """Write one profile per rank, each with its own clock.

    ``work(rank)`` lists a step's (name, start, duration) in ms.
    """
    categories = OLD if old else NEW
    reduce = (
        "ncclKernel_AllReduce_RING_LL_Sum_float(ncclWorkElem)" if old else "ncclDevKernel_Generic"
    )
    folder.mkdir()
    for rank in range(ranks):
        rows = []
        for step in range(steps):
            start, warm_up = STEP_MS * step, first_ms * (step == 0)
            rows.append(
                (categories["step"], f"ProfilerStep#{step}", start - warm_up, STEP_MS + warm_up, {})
            )
            if not old:
                rows.append(
                    ("gpu_user_annotation", f"ProfilerStep#{step}", start + 1, STEP_MS - 1, {})
                )
            for name, at, length in work(rank):
                args = {"correlation": len(rows)} | (
                    {} if old else {"Collective name": "allreduce"}
                )
                category = categories["copy" if name == "copy" else "kernel"]
                rows.append((categories["op"], "aten::mm", start + at + 0.01, 0.01, {}))
                rows.append(
                    (categories["launch"], "cudaLaunchKernel", start + at + 0.01, 0.01, args)
                )
                rows.append(
                    (category, reduce if name == REDUCE else name, start + at, length, args)
                )
        zero_us = 1.6e15 * old + 7e6 * rank
        ids = {"pid": "1", "tid": "stream 7"} if old else {"pid": 1, "tid": 7}
        log = {
            "traceEvents": [
                dict(
                    ids,
                    ph="X",
                    cat=category,
                    name=name,
                    ts=zero_us + 1e3 * at,
                    dur=1e3 * length,
                    args=args,
                )
                for category, name, at, length, args in rows
            ]
        }
        if old:
            (folder / f"worker{rank}.pt.trace.json.gz").write_bytes(
                gzip.compress(json.dumps(log).encode())
            )
        else:
            log |= {
                "distributedInfo": {"rank": rank, "world_size": ranks},
                "baseTimeNanoseconds": 17 * 10**17,
            }
            (folder / f"{ranks - rank}.json").write_text(json.dumps(log))
    return folder


def fitted(logs, folder):
    assert not main(["trace", str(logs), "--cluster", str(folder / "fitted.toml")])
    return decentral.load_cluster(folder / "fitted.toml")


def simulated_step_s(cluster, n, protocol=None, algorithm=None):
    protocol, graph = protocol or decentral.AllReduce(), topology.named("complete", n=n)
    requirements = (algorithm or decentral.SGD()).requirements(decentral.Environment(graph))
    trace = protocol.timeline(
        protocol.environment(graph, requirements, cluster), decentral.StopAtTime(20.0), 0
    )
    return trace.time_s[-1] / trace.gradients_of_workers.mean()


@pytest.mark.parametrize(("ranks", "steps", "old"), [(2, 4, True), (8, 2, False), (2, 1, False)])
@pytest.mark.parametrize("work", [host_bound, slow_data_loader, overlapped_buckets, straggler])
def test_the_fitted_cluster_reproduces_the_step_time(tmp_path, work, ranks, steps, old):
    cluster = fitted(
        write_profiles(tmp_path / "logs", work, ranks=ranks, steps=steps, old=old), tmp_path
    )
    assert simulated_step_s(cluster, ranks) == pytest.approx(STEP_MS / 1e3, rel=0.002)


@pytest.mark.parametrize("old", [False, True], ids=["new", "old"])
def test_waiting_for_a_straggler_does_not_count_as_compute_time(tmp_path, old):
    cluster = fitted(write_profiles(tmp_path / "logs", straggler, ranks=12, old=old), tmp_path)
    np.testing.assert_allclose(
        cluster.gradient_s(12, 0), 0.081 + 0.08 * (np.arange(12) == 1), rtol=0.01
    )


def test_a_single_gpu_keeps_its_wait_for_the_host(tmp_path):
    logs = write_profiles(tmp_path / "logs", lambda rank: host_bound(rank)[:-1], ranks=1)
    assert fitted(logs, tmp_path).compute.mean_s == pytest.approx(STEP_MS / 1e3, rel=0.002)


@pytest.mark.parametrize("name", ["ddp", "local"])
def test_real_gloo_profiles_are_reproduced(tmp_path, name):
    logs = DATA / "torch_profiler" / name
    events = json.loads(gzip.decompress((logs / "rank1.json.gz").read_bytes()))["traceEvents"]
    step_s = (
        np.mean([event["dur"] for event in events if event["name"].startswith("ProfilerStep")])
        / 1e6
    )
    local = (decentral.Rounds(local_steps=2), decentral.LocalSGD()) if name == "local" else ()
    assert simulated_step_s(fitted(logs, tmp_path), 2, *local) == pytest.approx(step_s, rel=0.03)


@pytest.mark.slow
def test_a_run_with_the_written_file_has_the_profiled_rate(tmp_path):
    fitted(write_profiles(tmp_path / "logs", host_bound), tmp_path)
    (tmp_path / "spec.toml").write_text(
        'problem = {kind = "quadratic", d = 2}\ntopology = {kind = "complete", n = 2}\nstop = '
        '{kind = "time", time_s = 10.1}\n'
        'name = "fitted"\nprotocol = {kind = "all_reduce"}\n'
        'algorithm = [{kind = "sgd", optimizer = {kind = "sgd", learning_rate = 0.01}}]\n'
    )
    options = ["--cluster", str(tmp_path / "fitted.toml"), "--out", str(tmp_path / "run")]
    assert not main(["run", str(tmp_path / "spec.toml"), *options])
    assert decentral.load(tmp_path / "run")["sgd"].trace.counts["step"] == 50


def test_a_warm_up_step_that_distorts_the_mean_gives_a_warning(tmp_path):
    trace = import_trace(write_profiles(tmp_path / "logs", host_bound, first_ms=3000))
    with pytest.warns(UserWarning, match="0.95 s"):
        write_cluster(trace, tmp_path / "fitted.toml")


def test_a_step_time_that_the_cluster_cannot_reproduce_gives_a_warning(tmp_path):
    """Slow workers take fewer steps in timed rounds, which a cluster file cannot express."""
    protocol, graph = decentral.Rounds(round_s=4.0), topology.named("complete", n=8)
    requirements = decentral.LocalSGD().requirements(decentral.Environment(graph))
    environment = protocol.environment(graph, requirements, decentral.Cluster(speeds=(1.0, 0.5)))
    with pytest.warns(UserWarning, match="fitted cluster"):
        write_cluster(
            protocol.timeline(environment, decentral.StopAtTime(50.0), 0), tmp_path / "fitted.toml"
        )


@pytest.mark.slow
def test_each_unsupported_kind_of_trace_is_rejected_with_its_reason(tmp_path, monkeypatch):
    with raises_invalid("trace", "pipeline-parallel"):
        write_cluster(golden.timeline("pipeline, gpipe", "unequal", 0), tmp_path / "cluster.toml")
    gossip = golden.timeline("mailbox", "unequal", 0)
    monkeypatch.setattr("decentral.analysis.fit_cluster.MOST_WORKERS", golden.N - 1)
    with raises_invalid("trace", f"{golden.N} workers"):
        write_cluster(gossip, tmp_path / "cluster.toml")
    monkeypatch.setattr("decentral.analysis.fit_cluster.MOST_WORKERS", golden.N)
    write_cluster(gossip, tmp_path / "cluster.toml")


@pytest.mark.slow
def test_a_cluster_fitted_to_collectives_repeats_the_run_and_states_its_limits(tmp_path):
    def trace_on(cluster, protocol):
        problem = decentral.problem.quadratic(n=7, d=2)
        method = decentral.SGD(0.1)
        options = {"cluster": cluster, "stop": 20.0, "record": {"count": 1, "trace": True}}
        return decentral.simulate(problem, "complete", method, protocol, **options).trace

    measured = trace_on({"links": {"latency_s": 0.01}}, decentral.AllReduce(collective="ring"))
    path = tmp_path / "fitted.toml"
    description = write_cluster(measured, path)
    assert decentral.load_cluster(str(path)).links.latency_s == pytest.approx(0.06)
    np.testing.assert_allclose(trace_on(str(path), None).time_s, measured.time_s)
    limits = "neither for other protocols nor for other numbers of workers"
    assert limits in description
    assert limits in path.read_text()


def test_the_discarded_work_of_stragglers_is_no_compute_time(tmp_path):
    with raises_invalid("trace", "Worker 4 has no completed gradient"):
        write_cluster(golden.timeline("all-reduce, first", "ideal", 0), tmp_path / "fitted.toml")
