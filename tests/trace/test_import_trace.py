"""The import of event logs: valid logs, invalid logs, and the round trip through
an exported file.
"""

import numpy as np
import pytest

import decentral
from decentral import Gossip, problem, topology
from decentral.analysis.activity import activity
from decentral.protocol import Requirements, StopAtTime
from decentral.simulation.api import prepare
from decentral.trace.import_trace import import_trace
from tests.helpers.errors import raises_invalid, warns_with
from tests.helpers.example_traces import trace_of

RATE = {"kind": "sgd", "learning_rate": 0.1}
GOSSIP = Gossip(optimizer=RATE)
PAIR = topology.named("path", n=2)


def read(tmp_path, text, n_workers=None):
    path = tmp_path / "log.csv"
    path.write_text(text.strip().replace(" ", "") + "\n")
    return import_trace(path, n_workers)


def events(trace):
    """Return ``(time, op, *operands)`` for every event."""
    return [
        (time_s, trace.ops[code].name, *operands[: len(trace.ops[code].operands)])
        for time_s, code, operands in zip(
            trace.time_s.tolist(), trace.op, trace.operands.tolist(), strict=True
        )
    ]


JOINED = """
time_s, op, worker, peer, id
0.0, gradient_start,  0,  , a
0.2, send,            1, 0,
0.5, exchange,        1, 2,
0.9, receive,         0, 1,
1.0, gradient_commit, 0,  , a
"""


def test_the_example(tmp_path):
    trace = read(tmp_path, JOINED)
    assert events(trace) == [
        (0.0, "gradient_start", 0, 0),
        (0.2, "send", 1, 1),
        (0.5, "exchange", 1, 2),
        (0.9, "receive", 0, 1),
        (1.0, "gradient_commit", 0, 0),
    ]
    assert trace.n_workers == 3
    np.testing.assert_allclose(trace.duration_s, [0, 0, 0, 0.7, 1.0])
    done = activity(trace)
    pairs = zip(done.messages.sender.tolist(), done.messages.receiver.tolist(), strict=True)
    assert sorted(pairs) == [(1, 0), (1, 2), (2, 1)]


@pytest.mark.slow
def test_it_can_be_replayed(tmp_path):
    task = problem.quadratic(n=3, d=2, condition_number=1.0, seed=0)
    result = decentral.replay(
        read(tmp_path, JOINED), task, Gossip(optimizer={"kind": "sgd", "learning_rate": 0.1})
    )
    assert np.isfinite(result.metrics["loss"]).all()


def test_first_in_first_out_and_by_id(tmp_path):
    """Sends and receives between the same two workers are matched in order without ids, and
    by id otherwise.
    """
    trace = read(
        tmp_path,
        """
        time, op, worker, peer
        0, send, 0, 1
        1, send, 0, 1
        1, send, 2, 1
        2, receive, 1, 2
        3, receive, 1, 0
        4, drop, 1, 0
    """,
    )
    assert [event[-1] for event in events(trace)] == [0, 1, 2, 2, 0, 1]
    assert trace.duration_s.tolist() == [0, 0, 0, 1, 3, 3]
    trace = read(
        tmp_path,
        """
        time, op, worker, peer, id
        0, send, 0, 1, x
        1, send, 0, , y
        1, send, 2, 1, z
        2, receive, 1, , y
        3, receive, 1, 0, x
        3, send, 0, 1, y
    """,
    )
    assert [event[-1] for event in events(trace)] == [0, 1, 2, 1, 0, 3]


def test_exchanges_have_two_ends(tmp_path):
    trace = read(
        tmp_path,
        """
        time_s, op, worker, peer, id
        0, exchange_start, 0, 1,
        0, exchange_start, 2, 3, q
        1, exchange_commit, 1, 0,
        1, cancel, 3, , q
        2, cancel, 2, 3, q
        2, exchange_commit, 0, 1,
    """,
    )
    assert events(trace)[2:] == [
        (1.0, "exchange_commit", 1, 1),
        (1.0, "cancel", 3, 3),
        (2.0, "cancel", 2, 2),
        (2.0, "exchange_commit", 0, 0),
    ]
    assert trace.duration_s.tolist() == [0, 0, 1, 0, 0, 2]


def test_a_push_is_evaluated(tmp_path):
    trace = read(
        tmp_path,
        """
        time_s, op, worker, duration_s
        0, pull, 0,
        0, pull, 1,
        2, evaluate, 1, 1.5
        3, push, 0,
        3, push, 1,
        3, pull, 0,
        4, abandon, 0,
    """,
    )
    assert events(trace)[2:6] == [
        (2, "evaluate", 1, 1),
        (3, "evaluate", 0, 0),
        (3, "push", 0, 0, 0),
        (3, "push", 1, 0, 1),
    ]
    assert trace.duration_s.tolist() == [0, 0, 1.5, 3, 0, 1, 0, 0]


def test_npz(tmp_path):
    np.savez(
        tmp_path / "log.npz",
        time=[0.5, 1.0, 1.0],
        op=["gradient", "send", "receive"],
        worker=[0, 0, 1],
        peer=[-1, 1, 0],
        id=[-1, 7, 7],
    )
    # Times are counted from the first event.
    assert events(import_trace(tmp_path / "log.npz")) == [
        (0.0, "gradient", 0),
        (0.5, "send", 0, 0),
        (0.5, "receive", 1, 0),
    ]


CLOCK = """
time_s, op, worker, peer, duration_s
{}.5, gradient, 0, , 0.5
{}.625000002, exchange, 0, 1,
{}.750000003, gradient, 1, , 0.75
"""


@pytest.mark.parametrize("second", [0, 60, 10_000, 1_731_000_000])
def test_the_clock_of_a_log_does_not_matter(second, tmp_path):
    """Times count from the start of the first gradient, to the nanosecond.

    A stop may use this clock or that of the log.
    """
    text = CLOCK.format(second, second, second)
    trace = read(tmp_path, text)
    np.testing.assert_allclose(trace.time_s, [0.5, 0.625000002, 0.750000003], rtol=1e-15)
    protocol = decentral.Recorded(str(tmp_path / "log.csv"))
    # one gradient each
    assert protocol.environment(PAIR, Requirements()).time_unit_s == pytest.approx(0.75)
    for stop, end_s, counts in (
        (0.7, 0.7, [1, 1]),
        (second + 0.7, 0.7, [1, 1]),
        (second + 0.750000003, 0.75, [2, 1]),
    ):
        found = protocol.timeline(protocol.environment(PAIR, Requirements()), StopAtTime(stop), 0)
        assert list(found.counts.values()) == counts
        assert found.horizon_s == pytest.approx(end_s, abs=1e-6)
    with raises_invalid("stop.time_s", "0.75"):
        protocol.timeline(protocol.environment(PAIR, Requirements()), StopAtTime(second + 2.0), 0)


def test_a_start_row_sets_the_beginning_of_a_log(tmp_path):
    declared = "time_s, op, worker, peer\n7.5, start, 0,\n"
    trace = read(tmp_path, declared + "8, exchange, 0, 1\n9.5, gradient, 1,")
    assert events(trace) == [(0.5, "exchange", 0, 1), (2.0, "gradient", 1)]


@pytest.mark.slow
def test_a_run_without_a_gradient_does_not_succeed_silently(tmp_path):
    task = problem.quadratic(n=2, d=1)
    trace = read(tmp_path, "time_s, op, worker, peer\n1, gradient_start, 0,\n2, exchange, 0, 1")
    with warns_with(UserWarning, "1 s"):
        decentral.replay(trace, task, GOSSIP)
    recorded = decentral.Recorded(str(tmp_path / "log.csv"))
    for protocol in (recorded, decentral.Rendezvous(), decentral.Mailbox(), decentral.Rounds()):
        with warns_with(UserWarning, "0.5 s"):
            prepare(task, PAIR, GOSSIP, protocol, stop=0.5)
    # There is no warning if no gradients were requested.
    prepare(task, PAIR, GOSSIP, decentral.Poisson(gradients_per_s=0.0), stop=9.0)


def test_worker_states_and_a_global_model_do_not_mix():
    for op, rejected in (
        ("gradient", raises_invalid("trace", "gradient")),
        ("exchange", raises_invalid("trace", "exchange")),
    ):
        trace = trace_of(*[(1.0, 0, "pull", 0, 0, 0), (2.0, 0, op, 0, 1)])
        with rejected:
            decentral.replay(trace, problem.quadratic(n=3, d=1), GOSSIP)
    trace = trace_of((1.0, 0, "gradient", 0), (2.0, 0, "exchange", 0, 1))
    with raises_invalid("trace", "SGD"):
        decentral.replay(trace, problem.quadratic(n=3, d=1), decentral.SGD(optimizer=RATE))


HEAD = "time_s, op, worker, peer, id\n"


@pytest.mark.parametrize(
    ("text", "rejected"),
    [
        (HEAD + "1,gradient,0,,\n0.5,gradient,1,,", raises_invalid("time_s", "0.5", "1.0", 2)),
        (HEAD + "1,gradient,0,,\nnan,gradient,1,,", raises_invalid("time_s", 2, "nan")),
        (HEAD + "-1,gradient,0,,", raises_invalid("time_s", 0, 1)),
        (HEAD + "soon,gradient,0,,", raises_invalid("time_s", 1, got="soon")),
        (
            HEAD + "1,gradient,0,,\n1,gradeint,1,,",
            raises_invalid("op", 2, "'gradient'", got="gradeint"),
        ),
        (HEAD + "1,average,0,,\n1,gradient,1,,", raises_invalid("op", 1, got="average")),
        (HEAD + "1,send,0,1,\n2,receive,1,0,\n3,receive,1,0,", raises_invalid("op", 1, 0, 3)),
        (HEAD + "1,send,0,1,a\n2,receive,1,0,b", raises_invalid("op", 1, 0, 2)),
        (HEAD + "1,send,0,1,a\n2,receive,2,0,a", raises_invalid("op", 2, "receive", "send")),
        (HEAD + "1,send,0,1,a\n2,send,1,0,a", raises_invalid("id", 2, got="a")),
        (HEAD + "1,gradient_commit,0,,\n1,gradient,1,,", raises_invalid("op", "gradient_start", 1)),
        (
            HEAD + "1,pull,0,,\n1,gradient_commit,0,,\n1,gradient,1,,",
            raises_invalid("op", "gradient_start", 2),
        ),
        (HEAD + "1,exchange_commit,0,1,", raises_invalid("op", "exchange_start", 1)),
        (HEAD + "1,exchange,0,,\n1,gradient,1,,", raises_invalid("peer", 1, "exchange")),
        (HEAD + "1,send,0,,\n1,gradient,1,,", raises_invalid("peer", 1, "send")),
        (HEAD + "1,exchange,1,1,\n1,gradient,0,,", raises_invalid("peer", got=1)),
        (HEAD + "1,gradient,-1,,", raises_invalid("worker", got=-1)),
        (HEAD + "1,gradient,0.5,,", raises_invalid("worker", 1, got="0.5")),
        (HEAD + "1,gradient,zero,,", raises_invalid("worker", 1, got="zero")),
        (HEAD + "1,gradient,0,,\n2,gradient,3,,", raises_invalid("worker", 3, 1)),
        (
            HEAD + "1,gradient,0,,\n2,gradient,1",
            raises_invalid("trace file", "Line 3", "3 cells", 5),
        ),
        (
            "time_s,op,wroker\n1,gradient,0",
            raises_invalid("columns", "'worker'", got=["op", "time_s", "wroker"]),
        ),
        (
            "t,op,worker\n1,gradient,0",
            raises_invalid("columns", "'time_s'", got=["op", "t", "worker"]),
        ),
        ("", raises_invalid("trace file", "empty")),
        (
            HEAD.strip() + ",duration_s\n1,gradient,0,,,-2",
            raises_invalid("duration_s", 1, got=-2.0),
        ),
    ],
)
def test_invalid_logs_are_rejected(text, rejected, tmp_path):
    with rejected:
        read(tmp_path, text)


def test_the_number_of_workers(tmp_path):
    text = HEAD + "1,gradient,0,,\n2,gradient,3,,"
    assert read(tmp_path, text, n_workers=5).n_workers == 5
    with raises_invalid("n_workers", 2, got=3):
        read(tmp_path, text, n_workers=3)


def test_files_that_cannot_be_read(tmp_path):
    with raises_invalid("trace file", "no.csv"):
        import_trace(tmp_path / "no.csv")
    (tmp_path / "bad.npz").write_text("no archive")
    with raises_invalid("trace file", "bad.npz", "BadZipFile"):
        import_trace(tmp_path / "bad.npz")
    with raises_invalid("trace file", "log.xml", ".csv"):
        import_trace(tmp_path / "log.xml")
    np.savez(tmp_path / "uneven.npz", time=[0.5, 1.0], op=["gradient"], worker=[0])
    with raises_invalid("column 'time_s'"):
        import_trace(tmp_path / "uneven.npz")


def test_one_sided_messages_are_rejected_if_the_algorithm_conserves_a_sum(tmp_path):
    read(
        tmp_path,
        "time_s, op, worker, peer, id\n1, gradient, 0,,\n1, send, 0,, 7\n2, receive, 1,, 7",
    )
    recorded = decentral.Recorded(str(tmp_path / "log.csv"))
    recorded.environment(PAIR, Requirements(patterns=("push",)))
    with raises_invalid("protocol"):
        recorded.environment(PAIR, Requirements(patterns=("push",), conserved_sum=True))
