"""A reader takes the column that is clearly meant and says which, or it asks."""

import random

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.cluster import RecordedTimes, read_bandwidths, read_latencies, read_outages
from tests.helpers.errors import raises_invalid


@pytest.fixture
def write(tmp_path):
    def write(text, name="table.csv"):
        (tmp_path / name).write_text(text, encoding="utf-8")
        return str(tmp_path / name)

    return write


def steps(header, row, count=12):
    """Return a log whose rows are a template of the step ``k`` and a falling ``loss``."""
    return "\n".join([header, *(row.format(k=k, loss=4 - k / 10) for k in range(count))])


# -- logs of compute times -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "options", "first_row"),
    [
        (steps("step,loss,dt,tok/sec,norm,lr", "{k},{loss},0.5,6400.0,1.5,0.001"), {}, [0.5]),
        (steps("step,sec_per_step,loss", "{k},0.5,{loss}"), {}, [0.5]),
        (steps("step,loss,ms_per_step", "{k},{loss},500"), {}, [0.5]),
        (steps("iter,ms/batch,it/s", "{k},500,2.0"), {}, [0.5]),
        (steps("step,step_time,comm_time", "{k},0.5,0.1"), {}, [0.5]),
        (steps("step,elapsed time per iteration (ms)", "{k},500"), {}, [0.5]),
        (steps("step,a100", "{k},0.5"), {}, [0.5]),
        (steps("step,Value", "{k}.0,0.5", 6), {}, [0.5]),
        (steps("epoch,rank,time_s", "0,0,0.5"), {}, [0.5]),
        (steps("gpu0_sec_per_step,gpu1_sec_per_step", "1,4"), {}, [1, 4]),
        (steps("Paris seconds per batch,Oslo seconds per batch", "1,4"), {}, [1, 4]),
        (steps("Paris (ms),Oslo (ms)", "100,400"), {}, [0.1, 0.4]),
        (steps("step,perplexity,rank0,rank1", "{k},80.5,0.1,0.4"), {}, [0.1, 0.4]),
        (steps("w10,gpu2_memory,w2,gpu10_memory", "0.4,9,0.1,9"), {}, [0.1, 0.4]),
        ("Step times (ms)\n\n" + steps("w0,w1", "100,400"), {}, [0.1, 0.4]),
        ("Logged every 10 ms in the US\n\n" + steps("w0,w1", "1,4"), {}, [1, 4]),
        (steps("fast,slow,loss", "1,4,{loss}"), {"column": ["slow", "fast"]}, [4, 1]),
        (steps("us-east,east_us,s", "1,2,3"), {"column": ["us-east", "east_us", "s"]}, [1, 2, 3]),
        (steps("step,took,loss", "{k},2,{loss}"), {"column": "took", "unit": "min"}, [120]),
        (steps("step,paris_ms,New York_ms", "{k},100,400"), {}, [0.1, 0.4]),
        (steps("node1_gpu0,node0_gpu1", "4,1"), {}, [1, 4]),
        (steps("iteration,loss,elapsed time per iteration (ms)", "{k},{loss},500"), {}, [0.5]),
        ("# in us-east-1, ns=prod, by Ms Smith\n" + steps("step,time", "{k},2"), {}, [2]),
        ("# unit: us\n" + steps("step,time", "{k},2"), {}, [2e-6]),
        ("step,rank,time_s\n" + steps("", "{k},0,1", 250) + steps("", "{k},1,4", 250), {}, [1, 4]),
        ("step,worker,time_s\n0,w10,4\n0,w2,1\n", {}, [1, 4]),
        ("step,time_s\n0,1\n1,2\n1,3\n", {"worker": ""}, [1]),
        ("100,400\n", {"unit": "ms"}, [0.1, 0.4]),
        ("round,client_id,time_s\n0,10,4\n0,2,1\n1,2,2\n", {}, [1, 4]),
        ("step,who,time_s\n0,Oslo,4\n0,Lyon,1\n1,oslo,5\n", {"worker": "who"}, [4, 1]),
    ],
)
def test_the_times_of_a_log(write, text, options, first_row):
    assert RecordedTimes(write(text), **options).log[0].tolist() == pytest.approx(first_row)


def test_a_worker_with_fewer_rows_starts_again_sooner(write):
    log = RecordedTimes(write("rank,time_s\n1,4\n0,1\n0,2\n1,5\n0,3\n")).log
    assert log.T.tolist() == [[1, 2, 3], [4, 5, 4]]


@pytest.mark.parametrize(
    ("text", "options", "key", "phrase"),
    [
        (steps("fast,slow", "1,4"), {}, "column", "fast, slow"),
        (steps("forward_ms,backward_ms", "1,4"), {}, "column", "backward_ms, forward_ms"),
        (steps("step,w0,w1,w2 (slow)", "{k},1,1,4"), {}, "column", "w2 (slow)"),
        (steps("rank0_ms,rank1_ms,straggler_ms", "1,1,4"), {}, "column", "straggler_ms"),
        (steps("step,loss,it_s", "{k},{loss},2.0"), {}, "column", "it_s"),
        (steps("step,loss,took", "{k},{loss},0:00:02"), {}, "column", "took"),
        ("step,elapsed_s\n0,1\n1,1\n2,2\n3,2\n", {}, "column", "clock"),
        ("step,time\n0,1760000000\n1,1760000001\n", {}, "column", "clock"),
        ("step,rank,phase,time_s\n0,0,f,1\n0,0,b,2\n0,1,f,1\n0,1,b,2\n", {}, "worker", "rank"),
        ("step,gpu,time_s\n0,97,1\n1,99,1\n2,97,1\n", {}, "worker", "gpu"),
        ("w0,w1\n1,2\n", {"column": 3}, "column", "text"),
        (steps("time_p90,time_p99", "1,4"), {}, "column", "time_p90"),
        (steps("gpu0,gpu1,step_time", "1,1,2"), {}, "column", "step_time"),
        (steps("step,total_time_ms,loss", "{k},5,{loss}"), {}, "column", "total_time_ms"),
        (steps("step,elapsed_s", "{k},{k}.5", 3), {}, "column", "clock"),
        (steps("step,elapsed_s", "{k},{k}.5"), {"column": "elapsed_s"}, "column", "clock"),
        (steps("step,time,loss", "{k},{k}.5,{loss}"), {}, "column", "clock"),
        (steps("step,it/s", "{k},2.0"), {}, "column", "rate"),
        (steps("step,time_min", "{k},2"), {}, "unit", "'min', 's'"),
        (steps("step,time_ms", "{k},2"), {"unit": "s"}, "unit", "time_ms"),
        (steps("Paris (ms),Oslo", "1,2"), {"column": ["Paris (ms)", "Oslo"]}, "unit", "'ms', 's'"),
        ("step,who,time_s\n0,a,4\n0,b,1\n", {}, "worker", "who"),
        ("step,id,time_s\n0,0,4\n0,1,1\n1,0,4\n1,1,1\n", {}, "worker", "id"),
        ("step,node,local_rank,time_s\n0,0,0,4\n0,0,1,1\n0,1,0,1\n", {}, "worker", "local_rank"),
    ],
)
def test_an_unclear_log_is_refused_with_the_key_to_set(write, text, options, key, phrase):
    with raises_invalid(f"cluster.compute.{key}", phrase):
        RecordedTimes(write(text), **options)


@pytest.mark.parametrize(
    "text", ["lyon,loss,Oslo\n1,2.5,4\n", "Lyon_s,oslo_s\n1,4\n", "site,time_s\nlyon,1\nOslo,4\n"]
)
def test_the_times_of_sites_are_matched_by_name(write, text):
    compute = {"kind": "recorded", "path": write(text)}
    cluster = {"compute": compute, "sites": {"Oslo": {"workers": 2}, "Lyon": {}}}
    assert decentral.load_cluster(cluster).compute.log.tolist() == [[4, 4, 1]]


# -- measurements and outages ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("latency_s", "src,dst,mean_ms,rtt_std_ms\na,b,20,0.35\n", 0.02),
        ("latency_s", "src,dst,ping_count,avg_ms,time\na,b,5,20,1760000000\n", 0.02),
        ("latency_s", "src,dst,min,avg,max,mdev\na,b,0.01,0.02,0.03,0.001\n", 0.02),
        ("latency_s", "src,dst,latency_ms,time_s\na,b,20,60\n", 0.02),
        ("latency_s", "Latency in us-east\n\nsrc,dst,value\na,b,0.02\n", 0.02),
        ("latency_s", "a,b,20 ms\n", 0.02),
        ("latency_s", "Round-trip times in ms\n,a,b,c\na,0,40,1\nb,40,0,1\nc,1,1,0\n", 0.02),
        ("latency_s", "# in ms\n,a,b\na,0,20\nb,20,0\n", 0.02),
        ("latency_s", "US regions, every 5 ms\n\n,a,b,c\na,0,.02,1\nb,.02,0,1\nc,1,1,0\n", 0.02),
        ("bandwidth_bytes_per_s", "src,dst,bitrate,retransmits\na,b,8 Mbits/sec,12\n", 1e6),
        ("bandwidth_bytes_per_s", "src,dst,transfer,bitrate\na,b,10 MBytes,8 Mbits/sec\n", 1e6),
        ("bandwidth_bytes_per_s", "src,dst,loss_rate,speed (Mb/s)\n1b,2b,0.1,8\n", 1e6),
        ("bandwidth_bytes_per_s", "In bits per second\n\nsrc,dst,value\na,b,8e6\n", 1e6),
    ],
)
def test_the_values_of_measurements(write, key, text, value):
    links = decentral.load_cluster({"links": {key: write(text)}}).links
    assert getattr(links, key)[0][1] == pytest.approx(value)


@pytest.mark.parametrize(
    ("text", "key", "phrase"),
    [
        ("src,dst,rtt_std_ms,total_time_ms\na,b,1,2\n", ".column", "rtt_std_ms, total_time_ms"),
        ("src,dst,time_ms,icmp_rtt_ms\na,b,1,2\n", ".column", "icmp_rtt_ms"),
        (",a,b,Average\na,0,4,2\nb,4,0,2\n", "", "'Average'"),
        (",a,b,All\na,0,4,2\nb,4,0,2\nAll,2,2,2\n", "", "'All'"),
        ("Times in s\n\nsrc,dst,rtt\na,b,1\n", ".unit", "Times in s"),
    ],
)
def test_unclear_measurements_are_refused(write, text, key, phrase):
    with raises_invalid(f"links.latency_s{key}", phrase):
        read_latencies(write(text), "ms", True)


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("worker,start_s,end_s\n0,1760000000,1760000060\n1,1760000030,1760000150\n", {}),
        ("worker,from_ms,to_ms\n0,1760000000e3,1760000060e3\n1,1760000030e3,1760000150e3\n", {}),
        (
            "node,start,end\n0,1760000000,1760000070\n1,1760000040,1760000160\n",
            {"start": 1760000010, "unit": "s"},
        ),
        ("worker,start_s,time_to_repair_s\n0,0,60\n1,30,120\n", {}),
        ("worker,start_s,end_s,duration_min\n0,0,60,1m\n1,30,150,2\n", {}),
        ("worker,start_s,duration\n0,0,60\n1,30,120\n", {}),
        ("node,start,duration_min\n0,2026-03-01 10:00,1\n1,2026-03-01 10:00:30,2\n", {}),
        (
            "who,a,b\n0,0,60\n1,30,120\n",
            {"unit": "s", "columns": {"worker": "who", "from": "a", "duration": "b"}},
        ),
    ],
)
def test_the_times_of_outages(write, text, options):
    assert read_outages(write(text), 2, **options) == ((0, 0, 60), (1, 30, 150))


def test_unclear_outages_are_refused(write):
    with raises_invalid("faults.trace.columns.until", "time_to_detect_s", "columns.duration"):
        read_outages(write("worker,start_s,time_to_detect_s\n0,0,60\n"), 1)
    with raises_invalid("faults.trace.columns.until"):
        read_outages(write("worker,start_h,time_to_failure_h\n0,0,60\n"), 1)
    with raises_invalid("faults.trace.unit"):
        read_outages(write("node,start,duration_min\n0,1760000000,1\n"), 1)
    with raises_invalid("faults.trace.unit"):
        read_outages(write("node,start,duration\n0,2026-03-01 10:00,1\n"), 1)


@pytest.mark.parametrize(
    ("name", "key", "value"),
    [
        ("rttms", "line_latency_s", 0.004),
        ("latencyms", "line_latency_s", 0.008),
        ("avgpingms", "line_latency_s", 0.004),
        ("bandwidthmbps", "line_bytes_per_s", 1e6),
    ],
)
def test_an_attribute_without_its_underscores_is_read(name, key, value):
    graph = nx.Graph([("a", "b", {name: 8})])
    assert getattr(decentral.load_cluster(graph).links, key)[0] == pytest.approx(value)


def test_a_final_period_makes_no_other_name(write):
    file = write("src,dst,rtt_ms\nNY,Oslo.,2\nOslo,NY.,2\n")
    assert read_latencies(file).sites == ("NY", "Oslo")


# -- further columns -------------------------------------------------------------------------------

WORDS = [
    *("loss", "mfu", "norm", "count", "std", "max", "total", "data", "comm", "queue", "tok"),
    *("time", "ms", "s", "per", "step", "rate", "rtt", "ping", "gpu", "to", "end", "start", "mbps"),
]
CLEAN = {
    "log": (lambda path: RecordedTimes(path).log, {"step": range(12), "time_ms": [5, 7, 6] * 4}),
    "workers": (lambda path: RecordedTimes(path).log, {"rank0": [0.5, 0.7], "rank1": [2.5, 1.5]}),
    "rows of workers": (
        lambda path: RecordedTimes(path).log,
        {"round": [0, 0, 1, 1], "client": [0, 1, 0, 1], "sec_per_step": [1.5, 4, 2.5, 3]},
    ),
    "latencies": (
        lambda path: read_latencies(path).values,
        {"src": "aab", "dst": "bcc", "rtt_ms": [10, 30, 20]},
    ),
    "bandwidths": (
        lambda path: read_bandwidths(path).values,
        {"src": "aab", "dst": "bcc", "bitrate": ["9 Mbits/sec", "1 Gbits/sec", "5 Mbits/sec"]},
    ),
    "outages": (
        lambda path: read_outages(path, 2),
        {"worker": [0, 1], "start_s": [10, 20], "end_s": [50, 70]},
    ),
    "durations": (
        lambda path: read_outages(path, 2),
        {"node_id": [0, 1], "start_s": [10, 20], "duration_s": [50, 70]},
    ),
}


@pytest.mark.parametrize("kind", CLEAN)
def test_further_columns_give_the_clean_result_or_a_refusal(write, kind):
    read, clean = CLEAN[kind]

    def text_of(columns):
        rows = [columns, *zip(*columns.values(), strict=True)]
        return "\n".join(",".join(map(str, row)) for row in rows)

    expected = read(write(text_of(clean)))
    length = len(next(iter(clean.values())))
    rng = random.Random(0)
    accepted = 0
    for _ in range(400):
        added = {}
        for _ in range(rng.randint(1, 3)):
            name = rng.choice("_/ ").join(rng.sample(WORDS, rng.randint(1, 3)))
            added[name] = [round(rng.uniform(1, 900), rng.choice([0, 2])) for _ in range(length)]
        columns = list((added | clean).items())
        text = text_of(dict(rng.sample(columns, len(columns))))
        try:
            np.testing.assert_array_equal(read(write(text)), expected, text)
            accepted += 1
        except decentral.InvalidInput:
            pass
    assert accepted > 200


@pytest.mark.slow
def test_a_run_says_what_it_has_read(write):
    cluster = {
        "compute": {"kind": "recorded", "path": write("step,time_ms\n0,100\n1,300\n", "log.csv")},
        "links": {"latency_s": write("src,dst,rtt_ms,loss\n0,1,30,0\n", "ping.csv")},
        "faults": {"trace": {"file": write("node,from_s,to_s\n0,1,1.5\n", "down.csv")}},
    }
    problem = decentral.problem.quadratic(n=2, d=2)
    runs = decentral.compare(problem, "path", [decentral.Gossip(0.1)], cluster=cluster, stop=3.0)
    table = " ".join(runs.table().split())
    assert "'time_ms' of log.csv, with a mean of 200 ms" in table
    assert "'rtt_ms' of ping.csv, with a mean of 30 ms" in table
    assert "'from_s', 'to_s' of down.csv, with a mean of 0.5 s" in table
