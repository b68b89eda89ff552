"""Logs of the PyTorch profiler, Chakra and torchft; data/foreign_logs/README.md says how each was made."""

import gzip
import json
import sys
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral import files, problem, topology
from decentral.analysis.timeline import summary_of, utilisation
from decentral.cli import main
from decentral.engine.import_trace import import_trace
from decentral.errors import InvalidInput, MissingExtra

DATA = Path(__file__).parent / "data" / "foreign_logs"
REDUCE = "ncclDevKernel_AllReduce_Sum_f32_RING_LL"
KERNELS = (
    [("gemm", 0, 4), (REDUCE, 2, 5), (REDUCE, 5, 10)],
    [("gemm", 0, 2), ("gemm", 3, 8), (REDUCE, 4, 5), (REDUCE, 8, 10)],
)
"""Name, start and end in a step of 10 s, by rank: rank 0 waits for two buckets, one overlaps on rank 1."""


def on_gpus(folder, *more, skew_s=0.0, change=("", "")):
    """Two steps, both launched before the first kernel runs."""
    for rank, kernels in enumerate(KERNELS):
        rows = []
        for step in range(2):
            rows.append(("user_annotation", f"ProfilerStep#{step}", step, 1, {}))
            rows.append(("cpu_op", "aten::mm", step + 0.75, 0.1, {}))
            for name, start_s, end_s, *told in (*kernels, *more):
                args = dict(*told, correlation=len(rows))
                rows.append(("cuda_runtime", "cudaLaunchKernel", step + 0.5, 0, args))
                rows.append(("kernel", name, 2 + 10 * step + start_s, end_s - start_s, args))
        events = [
            dict(ph="X", cat=cat, name=name, ts=1e6 * (at_s + rank * skew_s), dur=1e6 * for_s, args=args)
            for cat, name, at_s, for_s, args in rows
        ]
        log = {"distributedInfo": {"rank": rank, "world_size": 2}, "traceEvents": events}
        (folder / f"host{1 - rank}.json").write_text(json.dumps(log).replace(*change))
    return folder


def commits(folder, *rows):
    """One file for all, of ``(second, replica, step, result)``; each replica has two ranks."""
    text = ""
    for second, name, step, result in rows:
        for rank in range(2):
            said = dict(replica_id=name, rank=rank, quorum_id=1, step=step, commit_result=result)
            record = dict(body="", attributes=said, timestamp=f"2026-01-01T00:00:{second:02}Z")
            text += "".join(f"[rank{rank}]:{line}\n" for line in json.dumps(record, indent=4).splitlines())
    (folder / "job.out").write_text(text)
    return folder / "job.out"


def members(trace):
    tables = trace.operands[[trace.ops[code].is_group for code in trace.op], 1]
    return [trace.groups.taken(np.array([table])).sender.tolist() for table in tables]


@pytest.mark.parametrize(("name", "averages"), [("ddp", 4), ("local", 2)])
def test_a_real_profile_shows_that_the_fast_rank_waits(name, averages):
    trace = import_trace(DATA / name)
    assert trace.counts == {"gradient": 8, "average": averages}
    busy = utilisation(trace)
    others_s = busy.compute_s / 4 - [0.05, 0.1]  # of a step, beside the operator that sleeps
    assert ((others_s > 0) & (others_s < 0.015)).all()
    np.testing.assert_allclose(busy.idle_share, [0.5, 0], atol=0.06)


def test_chakra_and_the_profiler_tell_the_same_of_one_run():
    linked, profiled = import_trace(DATA / "linked"), import_trace(DATA / "ddp")
    # The host trace of rank 1 lacks the last all-reduce, so clocks are set by three instead of four.
    assert linked.counts == {"gradient": 6, "average": 3}
    np.testing.assert_allclose(linked.time_s, profiled.time_s[:9], atol=1e-3)
    np.testing.assert_allclose(linked.duration_s, profiled.duration_s[:9], atol=1e-3)


@pytest.mark.parametrize("skew_s", [0, 1234.5])
def test_kernels_keep_their_seconds_and_their_overlap_whatever_the_clocks(tmp_path, skew_s):
    ignored = (REDUCE, 2, 3, {"In msg nelems": 1}), ("ncclDevKernel_Broadcast_RING_LL", 2, 3)
    busy = utilisation(import_trace(on_gpus(tmp_path, *ignored, skew_s=skew_s)))
    np.testing.assert_allclose(busy[:3], [[8, 14], [6, 6], [0.3, 0.1]])


def test_protobuf_tells_the_same_as_the_profiler(tmp_path):
    timed, profiled = import_trace(DATA / "timed"), import_trace(on_gpus(tmp_path))
    assert timed.hash == profiled.hash
    np.testing.assert_allclose(timed.duration_s, profiled.duration_s)


def test_protobuf_is_an_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "google.protobuf", None)
    with pytest.raises(MissingExtra, match=r"decentral\[logs\]"):
        import_trace(DATA / "timed")


def test_a_replica_that_is_down_is_missing_and_shares_are_unknown():
    trace = import_trace(DATA / "torchft")
    assert trace.names == ("train_0", "train_1", "train_2")
    assert members(trace) == 4 * [[0, 1, 2]] + 7 * [[0, 1]] + 9 * [[0, 1, 2]]
    assert trace.counts["copy"] == 1
    assert summary_of(trace)["idle_mean"] is None


def test_a_failed_commit_is_no_step(tmp_path):
    path = commits(tmp_path, (1, "a", 0, True), (1, "b", 0, True), (2, "a", 1, True), (2, "b", 1, False))
    assert members(import_trace(path)) == [[0, 1], [0]]


@pytest.mark.parametrize(("name", "method"), [("local", "LocalSGD"), ("torchft", "DiLoCo")])
def test_methods_are_replayed_and_agree_after_the_last_average(name, method):
    protocol = decentral.Recorded(str(DATA / name))
    n, stop_s = protocol.trace.n_workers, protocol.trace.horizon_s
    algorithm = getattr(decentral, method)(optimizer={"kind": "sgd", "learning_rate": 0.01})
    task, graph = problem.quadratic(n=n, d=2), topology.named("complete", n=n)
    result = decentral.simulate(task, graph, algorithm, protocol, stop=stop_s)
    assert result.trace.counts == protocol.trace.counts
    assert result.metrics["consensus_distance"][..., -1].max() < 1e-20


def test_the_command_takes_a_folder(capsys):
    assert not main(["trace", str(DATA / "ddp")])
    assert "ddp, idle (share)" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda _: DATA / "converted.0.et.gz", "with start times"),
        (lambda _: DATA / "ddp" / "rank0.json.gz", "one file of each"),
        (lambda _: DATA / "timed" / "job.0.et.gz", "one file of each"),
        (lambda at: on_gpus(at, ("ncclDevKernel_SendRecv", 0, 1)), "SendRecv.*pipeline"),
        (lambda at: on_gpus(at, ("ncclKernel_AllGather_RING_LL", 0, 1)), "AllGather.*FSDP"),
        (lambda at: on_gpus(at, (REDUCE, 0, 1, {"Group size": 4})), "process groups"),
        (lambda at: on_gpus(at, (REDUCE, 9, 19)), "beside the next step"),
        (lambda at: on_gpus(at, ("gemm", 0, np.nan)), "lasts nan"),
        (lambda at: on_gpus(at, change=("aten::mm", "autograd::engine")), "before the backward"),
        (lambda at: on_gpus(at, change=("ProfilerStep", "other")), "no steps"),
        (lambda at: commits(at), "TORCHFT_USE_OTEL"),
        (lambda at: commits(at, (1, None, 0, True)), "a name for each"),
        (lambda at: commits(at, (1, "a", 0, True), (2, "a", 0, True)), "two commits"),
        (lambda at: commits(at, (1, "a", 0, True), (2, "a", 2, True)), "no gaps"),
        (lambda at: commits(at, (2, "a", 0, True), (1, "a", 1, True)), "clocks"),
    ],
)
def test_what_would_give_wrong_numbers_is_refused(tmp_path, make, words):
    with pytest.raises(InvalidInput, match=words):
        import_trace(make(tmp_path))


@pytest.mark.parametrize("name", ["ddp", "linked", "timed", "torchft"])
def test_a_file_that_was_cut_is_named(tmp_path, name):
    source = min((DATA / name).iterdir())
    for data in (source.read_bytes(), gzip.decompress(source.read_bytes())):
        (tmp_path / source.name).write_bytes(data[:-9])
        with pytest.raises(InvalidInput, match="Reading it failed") as refused:
            import_trace(tmp_path)
        assert refused.value.got.endswith(source.name)


def test_a_file_does_not_grow_without_bound(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "EXPANDED_BYTES", 1000)
    (tmp_path / "a.json.gz").write_bytes(gzip.compress(b" " * 10**6))
    with pytest.raises(InvalidInput, match="would become more"):
        import_trace(tmp_path)


def test_the_last_record_of_a_replica_that_was_killed_is_left_out(tmp_path):
    log = commits(tmp_path, *((step + 1, name, step, True) for step in range(3) for name in "ab"))
    whole = members(import_trace(log))
    log.write_text(log.read_text() + '[rank0]:{\n[rank0]:    "body": "", "attri')
    with pytest.warns(UserWarning, match="cut off"):
        assert members(import_trace(log)) == whole
