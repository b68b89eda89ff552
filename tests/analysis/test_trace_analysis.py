"""The analysis of traces: activity, utilization, staleness, traffic, tables, charts and the
Perfetto export.
"""

import base64
import json
import zlib

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.analysis.activity import Outcome, activity, served, utilization
from decentral.analysis.perfetto import write_perfetto
from decentral.analysis.staleness import staleness
from decentral.analysis.trace_summary import summary_of, trace_table
from decentral.analysis.traffic import bytes_per_link
from decentral.plotting import gantt_figure, save_figure
from decentral.plotting.report.timeline import timeline_view
from decentral.protocol import Poisson, Requirements, StopAtTime
from decentral.topology import named
from decentral.trace.groups import Groups
from decentral.trace.merging import merge
from decentral.trace.ops import OPS, SERVER, UNKNOWN, Op, Operand
from decentral.trace.trace import Trace
from tests.helpers.errors import raises_invalid
from tests.helpers.example_traces import COME_BACK, IDEAL, ONE_SIDED, PAIRED, SERVED, trace_of
from tests.helpers.random_traces import ANSWERED as SERVER_OPS
from tests.helpers.random_traces import traces

DONE, LOST, OPEN = Outcome


def rows(part, columns=4):
    """Return the sorted tuples ``(worker, start, end, outcome)``.

    With 6 columns, ``sender`` and ``receiver`` are appended.
    """
    columns = part.worker, part.start_s, part.end_s, part.outcome, *part[5:][: columns - 4]
    return sorted(zip(*(column.tolist() for column in columns), strict=True))


TABLES = Groups.of(
    [
        ([-1] * 4, [0, 0, 1, 2], [0.25] * 4, [1.0, 0.5, 1.0, 2.0]),
        ([-1] * 2, [0, 1], [0.5] * 2, [1.0, 1.5]),
        ([0, 0, 1, 1, 2], [0, 1, 1, 0, 2], [0.5, 0.5, 0.5, 0.5, 1.0]),
        ([0, 1, -1], [0, 1, 2], [1 / 3] * 3),
    ]
)
GROUPED = trace_of(
    (2.5, 0.5, "step", 0, 0, 0),
    (4.5, 0.25, "step", 0, 0, 1),
    (5.0, 0.5, "mix", 0, 2),
    (6.0, 0.5, "average", 0, 3),
    horizon_s=8.0,
    groups=TABLES,
)
SUBMITTED = trace_of(
    (1.5, 1.0, "submit", 0),
    (2.0, 1.5, "submit", 1),
    (2.0, 0, "step", 0, 0, 0),
    (3.0, 2.0, "submit", 2),
    (4.0, 1.0, "work", 2),
    horizon_s=4.0,
    groups=Groups.of([([-1] * 2, [0, 1], [0.5] * 2)]),
)
OVERLAPPED = trace_of(
    (0.0, 0, "load", 0, 0, 0),
    (1.5, 0, "load", 0, 0, 1),
    (2.0, 0.5, "reduce", 0, 0, 0, 1),
    (3.0, 0, "load", 0, 0, 2),
    (3.5, 0.5, "reduce", 0, 0, 1, 1),
    horizon_s=4.0,
    groups=TABLES,
)
ASKED = trace_of(
    (0.0, 0, "gradient_start", 0, 0),
    (0.0, 0, "gradient_start", 1, 1),
    (1.5, 0.5, "request", 0, 0),
    (2.5, 0.5, "request", 1, 0),
    (2.5, 1.0, "serve", 0, 0),
    (3.0, 0, "abandon", 1, 1),
    (3.5, 1.0, "serve", 1, 0),
    (4.0, 1.0, "gradient_commit", 0, 0),
    (4.0, 0, "gradient_start", 0, 2),
    (4.5, 0.25, "request", 0, 0),
    horizon_s=5.0,
)
ANSWERED = trace_of(
    (1.0, 0, "upload", 0, 0),
    (2.0, 1.0, "upload_again", 0, 0),
    (3.0, 1.0, "answer", 0, 0, 0, 0),
    (3.0, 0, "relay", 1, 0, 1),
    (4.0, 1.0, "answer_again", 0, 0),
    (4.0, 1.0, "answer", 1, 0, 1, 1),
    (5.0, 1.0, "accept", 0, 0),
    (5.0, 1.0, "adopt", 1, 0, 1),
    (5.5, 0, "sync", 2, 0),
    horizon_s=6.0,
)
HELD = trace_of(
    (1.0, 0, "upload", 0, 0),
    (2.0, 1.0, "collect", 0, 0, 0, 0),
    (3.0, 1.0, "respond", 0, 0, 0, 0),
    (4.0, 1.0, "accept", 0, 0),
)
SAMPLED = trace_of(
    (1.0, 0, "upload", 0, 0),
    (2.0, 1.0, "deliver", 0, 0, 0),
    (2.0, 0, "download", 1, 0, 0),
    (3.0, 1.0, "discard", 1, 0),
    (3.0, 0, "download", 2, 0, 1),
    (4.0, 1.0, "accept", 2, 1),
)
FEDERATED_ROUND = trace_of(
    (1.0, 0, "upload", 0, 0),
    (2.0, 0, "enroll", 0, 0),
    (2.0, 1.0, "deposit", 0, 0, 0),
    (2.0, 0, "aggregate", 0, 0),
    (3.0, 0, "withdraw", 0, 0),
)
GATHERED = trace_of(
    (1.0, 1.0, "hop", 1, 2),
    (2.0, 1.0, "gather", 0, 0),
    groups=Groups.of([([0, 1], [0, 1], [0.5, 0.5])]),
)
OFFERED = trace_of(
    (1.0, 0, "offer", 0, 0),
    (1.1, 0, "offer", 1, 1),
    (1.1, 0, "match", 0, 1, 0, 1),
    (2.0, 1.0, "exchange_commit", 1, 1),
    (2.1, 1.0, "exchange_commit", 0, 0),
    horizon_s=3.0,
)
REJOINED = trace_of(
    (0.5, 0, "leave", 1),
    (1.0, 1.0, "gradient", 0),
    (2.0, 0.5, "fetch", 1, 0),
    (2.0, 0, "join", 1),
    horizon_s=3.0,
)
EVERY = {
    "rejoined": REJOINED,
    "offered": OFFERED,
    "sampled": SAMPLED,
    "round": FEDERATED_ROUND,
    "paired": PAIRED,
    "one_sided": ONE_SIDED,
    "served": SERVED,
    "grouped": GROUPED,
    "back": COME_BACK,
    "ideal": IDEAL,
    "submitted": SUBMITTED,
    "unused": trace_of((1.0, 0.0, "unused_pull", 0)),
    "overlapped": OVERLAPPED,
    "asked": ASKED,
    "answered": ANSWERED,
    "held": HELD,
    "gathered": GATHERED,
}


# -- activity --------------------------------------------------------------------------------------


COMPUTED = {
    "paired": [(0, 0.0, 2.0, DONE), (1, 4.5, 6.0, OPEN), (2, 3.0, 4.0, LOST)],
    "served": [(0, 0.5, 1.5, DONE), (0, 2.0, 3.5, DONE), (1, 0.5, 2.5, DONE)],
    # A worker does not compute while it waits for an OPU. Worker 1 crashes while its
    # request is queued.
    "asked": [(0, 0.0, 1.0, DONE), (0, 3.0, 4.0, DONE), (0, 4.0, 4.25, OPEN), (1, 0.0, 2.0, LOST)],
    # Worker 1 computes 1.5 s before the second collective begins; worker 0's two gradients
    # are one interval.
    "grouped": [
        (0, 0.0, 1.5, 0),
        (0, 2.5, 3.5, 0),
        (1, 0.0, 1.0, 0),
        (1, 2.5, 4.0, 0),
        (2, 0.0, 2.0, 0),
    ],
    # A submit event contributes its own computation, and the step contributes a gradient
    # of zero duration.
    "submitted": [
        (0, 0.5, 1.5, 0),
        (0, 2.0, 2.0, 0),
        (1, 0.5, 2.0, 0),
        (1, 2.0, 2.0, 0),
        (2, 1.0, 3.0, 0),
        (2, 3.0, 4.0, 0),
    ],
}
SENT = {
    "one_sided": [
        (0, 1.0, 2.5, DONE, 0, 2),
        (1, 1.0, 3.0, LOST, 1, 2),
        (2, 3.5, 4.0, OPEN, 2, UNKNOWN),
    ],
    "served": [
        (0, 0.0, 0.5, DONE, SERVER, 0),
        (0, 1.5, 2.0, DONE, 0, SERVER),
        (0, 2.0, 2.0, DONE, SERVER, 0),
        (0, 3.5, 4.0, LOST, 0, SERVER),
        (1, 0.0, 0.5, DONE, SERVER, 1),
        (1, 2.5, 3.5, DONE, 1, SERVER),
    ],
    "submitted": [
        (0, 0.5, 0.5, 0, SERVER, 0),
        (0, 1.5, 1.5, 0, 0, SERVER),
        (1, 0.5, 0.5, 0, SERVER, 1),
        (1, 2.0, 2.0, 0, 1, SERVER),
        (2, 1.0, 1.0, 0, SERVER, 2),
        (2, 3.0, 3.0, 0, 2, SERVER),
    ],
    "grouped": [(0, 4.5, 5.0, 0, 0, 1), (1, 4.5, 5.0, 0, 1, 0)],
    "answered": [  # Lost messages are resent. Incoming messages also keep a worker busy.
        (0, 1.0, 2.0, LOST, 0, SERVER),
        (0, 2.0, 3.0, DONE, 0, SERVER),
        (0, 3.0, 4.0, LOST, SERVER, 0),
        (0, 4.0, 5.0, DONE, SERVER, 0),
        (1, 3.0, 4.0, DONE, 1, SERVER),
        (1, 4.0, 5.0, DONE, SERVER, 1),
        (2, 5.5, 5.5, DONE, SERVER, 2),
        (2, 5.5, 5.5, DONE, 2, SERVER),
    ],
    "asked": [],
}


@pytest.mark.slow
def test_activity_intervals():
    for name, expected in COMPUTED.items():
        assert rows(activity(EVERY[name]).compute) == expected, name
    for name, expected in SENT.items():
        assert rows(activity(EVERY[name]).messages, 6) == expected, name
    assert rows(activity(PAIRED).communication) == [  # An exchange keeps both workers busy.
        (0, 0.5, 1.5, DONE),
        (0, 4.5, 5.0, DONE),
        (0, 4.5, 6.0, OPEN),
        (1, 0.5, 1.5, DONE),
        (1, 1.0, 2.5, LOST),
        (1, 4.5, 5.0, DONE),
        (2, 1.0, 2.5, LOST),
        (2, 4.5, 6.0, OPEN),
    ]
    everyone, two = [(2.0, 2.5), (5.5, 6.0)], [(4.25, 4.5), (4.5, 5.0)]
    assert rows(activity(GROUPED).communication) == sorted(
        (worker, *span, DONE) for worker in range(3) for span in everyone + two * (worker < 2)
    )
    busy = utilization(PAIRED)
    np.testing.assert_allclose(busy.compute_s, [2, 1.5, 1])
    np.testing.assert_allclose(busy.communication_s, [2.5, 2.5, 3.0])
    np.testing.assert_allclose(busy.idle_share, [2.5 / 6, 2.5 / 6, 2 / 6])


def test_gradients_of_a_step_are_done_by_its_end():
    """Worker 1's gradient lasts longer than the time since the previous step."""
    table = Groups.of([([-1, -1], [0, 1], [0.5, 0.5], [1.0, 2.5])])
    trace = trace_of((3.0, 1.0, "step", 0, 0, 0), (5.0, 1.0, "step", 0, 0, 0), n=2, groups=table)
    assert rows(activity(trace).compute)[2:] == [(1, 0.0, 2.5, DONE), (1, 2.5, 5.0, DONE)]


def test_requests_at_an_optical_unit():
    """Worker 1's request is served although the worker has crashed.

    The last request is in progress at the end.
    """
    asked = served(ASKED)
    assert (asked.unit.tolist(), asked.worker.tolist()) == ([0, 0, 0], [0, 1, 0])
    np.testing.assert_allclose(asked.start_s, [1.5, 2.5, 4.5])
    np.testing.assert_allclose(asked.end_s, [2.5, 3.5, np.inf])


def test_slot_ids_may_be_reused():
    trace = trace_of(
        (0.0, 0, "send", 0, 0),
        (1.0, 1, "receive", 1, 0),
        (1.0, 0, "send", 1, 0),
        (3.0, 2, "receive", 2, 0),
    )
    assert rows(activity(trace).messages, 6) == [(0, 0.0, 1.0, 0, 0, 1), (1, 1.0, 3.0, 0, 1, 2)]


def test_one_seed_at_a_time_and_slots_that_were_opened():
    with raises_invalid("trace", 2):
        activity(merge([trace_of((1.0, 1, "gradient", 0), seed=s) for s in (0, 1)]))
    with raises_invalid("trace", 1):
        activity(trace_of((1.0, 0, "send", 0, 0), (1.0, 0, "receive", 1, 1)))


# -- staleness and traffic -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "updates", "delay_s", "message_age_s"),
    [
        ("paired", [1], [2.0], [1.0, 1.0]),  # One exchange happened during the gradient.
        ("one_sided", [0, 0, 0], [1, 1, 1], [1.5]),
        ("served", [0, 1], [2.0, 3.5], []),
        ("grouped", [0] * 6, [2.5, 2.5, 2.5, 2.5, 2.0, 2.0], []),
    ],
)
def test_staleness(name, updates, delay_s, message_age_s):
    stale = staleness(EVERY[name])
    assert stale.updates.tolist() == updates
    assert stale.delay_s.tolist() == delay_s
    assert stale.message_age_s.tolist() == message_age_s


def test_staleness_of_messages_to_a_server():
    assert staleness(ANSWERED).server_steps.tolist() == [0, 1, 2]


def links(traffic):
    columns = (column.tolist() for column in traffic[:4])
    return {(a, b): (sent, lost) for a, b, sent, lost in zip(*columns, strict=True)}


def test_bytes_per_link():
    traffic = bytes_per_link(PAIRED, 10)
    assert links(traffic) == {
        (0, 1): (2, 0),
        (1, 0): (2, 0),
        (0, 2): (1, 0),
        (2, 0): (1, 0),
        (1, 2): (1, 1),
        (2, 1): (1, 1),
    }
    assert (traffic.bytes_sent.sum(), traffic.bytes_lost.sum()) == (
        10 * PAIRED.messages_of_events.sum(),
        20,
    )
    assert links(bytes_per_link(ONE_SIDED, 10)) == {(0, 2): (1, 0), (1, 2): (1, 1)}
    traffic = bytes_per_link(SERVED, 10, model_bytes=40)
    assert links(traffic) == {(SERVER, k): (2 - k, 0) for k in (0, 1)} | {
        (0, SERVER): (2, 1),
        (1, SERVER): (1, 0),
    }
    assert traffic.bytes_sent.sum() == 240
    assert bytes_per_link(SUBMITTED, 10, model_bytes=40).bytes_sent.sum() == 240
    traffic = bytes_per_link(GROUPED, 10, model_bytes=40)
    assert links(traffic) == {(0, 1): (1, 0), (1, 0): (1, 0)}
    assert traffic.collectives == {
        "step": {"events": 2, "messages": 6, "bytes": 240},
        "average": {"events": 1, "messages": 4, "bytes": 40},
    }


SERVED_OPS = ("pull", "evaluate", "push", "abandon", "step", "work")
BATCHED_OPS = ("submit", "work", "step")
OF_BOTH = (*SERVER_OPS, "gradient", "gradient_start", "gradient_commit")
TIMED = [
    name for name in OPS if name not in ("step", "push", "evaluate", "pull", "abandon", *SERVER_OPS)
]


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(
    st.one_of(traces(TIMED), traces(SERVED_OPS), traces(BATCHED_OPS), traces(OF_BOTH)),
    st.integers(0, 99),
)
def test_invariants_of_any_trace(tmp_path_factory, trace, entropy):
    """Every message is counted, all intervals lie within the run, and the staleness
    matches a naive count.
    """
    duration_s = np.random.default_rng(entropy).uniform(0, 3, len(trace))
    object.__setattr__(trace, "duration_s", duration_s)
    done, traffic = activity(trace), bytes_per_link(trace, 1)
    for part in (done.compute, done.communication, done.messages):
        assert (part.start_s >= 0).all()
        assert (part.start_s <= part.end_s).all()
        assert (part.end_s <= trace.horizon_s).all()
    collectives = sum(each["messages"] for each in traffic.collectives.values())
    under_way = (done.messages.receiver == UNKNOWN).sum()
    assert traffic.messages.sum() + under_way + collectives == trace.messages_of_events.sum()
    busy, stale = utilization(trace), staleness(trace)
    assert ((busy.idle_share >= 0) & (busy.idle_share <= 1)).all()
    assert np.bincount(stale.worker, minlength=4).tolist() == trace.gradients_of_workers.tolist()
    assert sorted(stale.updates.tolist()) == sorted(naive_staleness(trace))
    path = tmp_path_factory.mktemp("any") / "x.json"
    write_perfetto({"a": trace, "b": merge([trace, trace])}, path)
    assert len(shown(path)[0]) == 3 * trace.n_workers + 3 * (1 + served(trace).unit.max(initial=-1))


def naive_staleness(trace):
    """Return how often the state changed between the start and the application of each gradient,
    by a loop over the events.
    """
    changes, server, read, found = [0] * trace.n_workers, 0, {}, []
    for code, operands in zip(trace.op, trace.operands.tolist(), strict=True):
        name = trace.ops[code].name
        first, last = operands[0], operands[len(trace.ops[code].operands) - 1]
        if name in ("gradient_start", "pull", "load"):
            read[last] = [*changes, server]  # any worker may commit it
        elif name in ("gradient_commit", "push"):
            which = first if name == "gradient_commit" else -1
            found.append([*changes, server][which] - read[last][which])
        elif name == "gradient":
            found.append(0)
        elif name == "step":
            found += [0] * trace.groups.sizes[last]
        elif name == "reduce":
            found += [server - read[operands[2]][-1]] * trace.groups.sizes[last]
        own = (
            "gradient",
            "gradient_commit",
            "exchange_commit",
            "receive",
            "copy",
            "reset",
            "sync",
            "accept",
        )
        changed = [first] if name in own else []
        if name in ("mix", "average", "gather"):
            entries = slice(trace.groups.start[last], trace.groups.start[last + 1])
            changed = {
                receiver for receiver in trace.groups.receiver[entries].tolist() if receiver >= 0
            }
        elif name == "exchange":
            changed = [first, last]
        for worker in changed:
            changes[worker] += 1
        server += name in ("push", "step", "reduce")
    return found


def test_user_defined_ops():
    """Worker 0 posts two letters, of which the second is lost, and swaps its state with worker 2
    while it computes.
    """
    letter = (
        Operand("letter", reads=False, opens=True),
        Operand("letter", writes=False, closes=True),
    )
    worker, who = Operand("worker"), Operand("worker", reads=False, writes=False)
    own = (
        Op("post", (Operand("worker", writes=False), letter[0]), messages=1),
        Op("deliver", (worker, letter[1])),
        Op("burn", (who, Operand("letter", reads=False, writes=False, closes=True))),
        Op("swap", (worker, worker), messages=2),
    )
    events = [
        (0.0, "post", 0, 0),
        (1.0, "post", 0, 1),
        (1.0, "gradient_start", 0, 0),
        (2.0, "swap", 0, 2),
        (2.5, "deliver", 1, 0),
        (3.0, "gradient_commit", 0, 0),
        (4.0, "burn", 2, 1),
    ]
    time_s, op, *operands = zip(*events, strict=True)
    trace = Trace.from_arrays(
        time_s,
        op,
        np.transpose(operands),
        ops=("gradient_start", "gradient_commit", *own),
        n_workers=3,
        duration_s=np.array([0, 0, 0, 0.5, 2.5, 2, 0]),
    )
    assert rows(activity(trace).messages, 6) == [
        (0, 0.0, 2.5, DONE, 0, 1),
        (0, 1.0, 4.0, LOST, 0, 2),
        (0, 1.5, 2.0, DONE, 2, 0),
        (2, 1.5, 2.0, DONE, 0, 2),
    ]
    stale = staleness(trace)
    assert (stale.updates.tolist(), stale.message_age_s.tolist()) == ([1], [2.5])
    assert links(bytes_per_link(trace, 10)) == {(0, 1): (1, 0), (0, 2): (2, 1), (2, 0): (1, 0)}


# -- statistics, tables, charts --------------------------------------------------------------------


def test_summary():
    numbers = summary_of(ONE_SIDED)
    assert json.loads(json.dumps(numbers)) == numbers
    assert numbers["utilization_mean"] == pytest.approx(0.25)
    assert (numbers["utilization_min"], numbers["idle_max"]) == (0, pytest.approx(3.5 / 4))
    assert (numbers["staleness_s_mean"], numbers["messages"], numbers["messages_lost"]) == (1, 3, 1)
    assert (summary_of(IDEAL)["utilization_mean"], summary_of(IDEAL)["staleness_max"]) == (None, 0)
    copies = [
        trace_of((1.0, x, "gradient", 0), n=2, horizon_s=2.0, seed=s)
        for s, x in enumerate((0.5, 1.0))
    ]
    numbers = summary_of(merge(copies))  # over all seeds
    assert (numbers["utilization_mean"], numbers["staleness_s_max"]) == (
        pytest.approx((0.25 + 0.5) / 4),
        1.0,
    )


def test_tables():
    first, second, last = trace_table({"x": PAIRED}).split("\n\n")
    words = {line.split("  ")[0]: line.split() for line in (first + "\n" + second).splitlines()}
    assert words["x, exchange_start"][-2:] == ["3", "0.5000"]
    assert words["trace, quantity"][-6:] == ["count", "mean", "min", "median", "p95", "max"]
    assert words["x, idle (fraction of time)"][-6:] == [
        "3",
        "0.3889",
        "0.3333",
        "0.4167",
        "0.4167",
        "0.4167",
    ]
    assert words["x, staleness (updates)"][-6:] == ["1", "1", "1", "1", "1", "1"]
    assert last == f"x: 8 messages sent, 2 lost\nx: hash {PAIRED.hash[:12]}\n"
    assert "idle" not in trace_table({"x": IDEAL})


def shown(path):
    """Return ``(processes, slices)`` of a file in the trace event format.

    A slice is ``(process, name, start, end, details)``.
    """
    entries = json.loads(path.read_text())["traceEvents"]
    titles = {entry["pid"]: entry["args"]["name"] for entry in entries if entry["ph"] == "M"}
    begun = {(entry["cat"], entry["id"]): entry for entry in entries if entry["ph"] == "b"}
    ended = {(entry["cat"], entry["id"]): entry for entry in entries if entry["ph"] == "e"}
    assert begun.keys() == ended.keys()
    assert len(titles) + 2 * len(begun) == len(entries)
    slices = []
    for key, start in begun.items():
        end = ended[key]
        assert start["ts"] <= end["ts"]
        assert (start["pid"], start["name"]) == (end["pid"], end["name"])
        slices.append(
            (titles[start["pid"]], start["name"], start["ts"] / 1e6, end["ts"] / 1e6, start["args"])
        )
    return list(titles.values()), slices


def test_perfetto(tmp_path):
    write_perfetto({"x": PAIRED, "y": ASKED}, tmp_path / "x.json")
    processes, slices = shown(tmp_path / "x.json")
    workers = [f"worker {worker}" for worker in range(3)]
    assert processes == [f"x, seed 0: {who}" for who in workers] + [
        f"y, seed 0: {who}" for who in [*workers, "unit 0"]
    ]
    message = {"from": "worker 0", "to": "worker 1", "event": "exchange", "outcome": "done"}
    for expected in (
        ("x, seed 0: worker 0", "gradient", 0.0, 2.0, {"outcome": "done"}),
        ("x, seed 0: worker 1", "message", 0.5, 1.5, message),
        ("x, seed 0: worker 1", "gradient", 4.5, 6.0, {"outcome": "in progress at the end"}),
        ("y, seed 0: unit 0", "frames", 2.5, 3.5, {"for": "worker 1"}),
    ):
        assert expected in slices


@pytest.mark.slow
@pytest.mark.sample("asked", "offered", "grouped", "unused")
@pytest.mark.parametrize("name", EVERY)
def test_a_chart_of_every_kind_of_trace(name):
    gantt_figure(EVERY[name], title=name, message_bytes=100).draw_without_rendering()
    assert timeline_view(EVERY[name])["workers"] == 3


@pytest.mark.slow
def test_a_chart_is_reproducible(tmp_path):
    files = [
        save_figure(gantt_figure(EVERY["paired"]), tmp_path / name) for name in ("a.png", "b.png")
    ]
    assert files[0].read_bytes() == files[1].read_bytes()


def test_a_chart_rejects_invalid_arguments():
    assert {op.name for trace in EVERY.values() for op in trace.ops} == set(OPS), (
        "and the traces here hold every op"
    )
    with raises_invalid("until_s"):
        gantt_figure(IDEAL, until_s=0)


# -- the timeline of a page ------------------------------------------------------------------------


def table(text, columns):
    """Decode a packed table, whose starts and lengths are in ticks of the run."""
    found = (
        np.frombuffer(zlib.decompress(base64.b64decode(text)), "<u4")
        .reshape(columns, -1)
        .astype(np.int64)
    )
    found[0] = np.cumsum(found[0])
    return found


def shares(view):
    cells = np.frombuffer(zlib.decompress(base64.b64decode(view["shares"])), np.uint8) / 255
    return cells.reshape(len(view["lanes"]), len(view["rows"]), view["bins"])


def ideal(n, horizon_s):
    return Poisson().timeline(
        Poisson().environment(named("ring", n=n), Requirements()), StopAtTime(horizon_s), 0
    )


def test_every_event_of_a_small_trace_is_on_the_page():
    trace = ideal(6, 20.0)
    view, is_gradient = timeline_view(trace), trace.op == 0
    start, _, _, row, _, label = table(view["slices"], 6)
    # A gradient has one slice, and an exchange has one for each of its two workers.
    assert np.bincount(label).tolist() == [is_gradient.sum(), 2 * (~is_gradient).sum()]
    assert (row[label == 0] == trace.operands[is_gradient, 0]).all()
    assert start[label == 0] / (2**32 - 2) * 20.0 == pytest.approx(
        trace.time_s[is_gradient], abs=1e-8
    )
    assert table(view["lines"], 5).shape[1] == 2 * (~is_gradient).sum()
    assert (view["exact_until_s"], view["timed"], view["busy"]) == (20.0, False, None)
    assert shares(view).max() == 1
    few = timeline_view(trace, slices=20)  # The view reports what it had to omit.
    start = table(few["slices"], 6)[0]
    assert start.size == 20
    assert start[-1] / (2**32 - 2) * 20.0 <= few["exact_until_s"] < 20.0


def test_shares_of_time_on_the_page():
    """Worker 0 computes during 0-3 s and 5-6 s of 8 s, and worker 1 during 2-8 s.

    Overlapping intervals count once.
    """
    trace = trace_of(
        (3.0, 3.0, "gradient", 0),
        (6.0, 1.0, "gradient", 0),
        (7.0, 5.0, "gradient", 1),
        (8.0, 4.0, "gradient", 1),
        n=2,
    )
    view = timeline_view(trace, cells=1)
    found = shares(view)
    assert found[0, 0] == pytest.approx([1] * 24 + [0] * 16 + [1] * 8 + [0] * 16)
    assert found[0, 1] == pytest.approx([0] * 16 + [1] * 48)
    assert not found[1].any()
    assert view["busy"]["compute"] == [0.5, 0.75]


def test_a_page_of_many_workers():
    view = timeline_view(ideal(300, 5.0))
    assert len(view["rows"]) == 128
    assert "128 of 300 workers" in view["note"]
