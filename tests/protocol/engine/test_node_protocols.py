"""User-defined node protocols: the guarantees of the context, and the errors for
common mistakes.
"""

import dataclasses
import pdb
import re
import tracemalloc
from io import StringIO

import numpy as np
import pytest

import decentral as d
from decentral import problem, topology
from decentral.cluster.compute import LogNormal
from decentral.protocol import Requirements
from decentral.protocol.engine import event_loop
from decentral.simulation.api import prepare
from tests.helpers.errors import raises_with, warns_with
from tests.helpers.node_protocols import RING, SGD, Pull, protocol_of, times_of, trace_of

PAIR = topology.named("complete", n=2)
SLOW_LINKS = d.Links(latency_s=0.25, bandwidth_bytes_per_s=1000.0)


# -- what the context promises ---------------------------------------------------------------------


def test_the_defaults_compute_back_to_back():
    trace = trace_of(protocol_of(), d.Cluster(speeds=(1.0, 0.5)))
    assert trace.gradients_of_workers.tolist() == [10, 5, 10, 5]


def test_a_model_takes_latency_and_transmission_and_a_bare_tag_only_latency():
    arrivals = []

    def on_start(self):
        self.ctx.compute()
        if self.ctx.rank == 0:
            self.ctx.send(1, "first")
            self.ctx.send(1, "second")
            self.ctx.send(1, "bare", model=False)

    def on_message(self, message):
        arrivals.append((message.tag, message.sender, message.has_model, self.ctx.now_s))
        d.Node.on_message(self, message)

    trace = trace_of(
        protocol_of(on_start=on_start, on_message=on_message), d.Cluster(links=SLOW_LINKS)
    )
    assert arrivals == [
        ("bare", 0, False, 0.25),
        ("first", 0, True, 0.75),
        ("second", 0, True, 1.25),
    ]
    assert trace.counts["send"] == trace.counts["receive"] == 2


def test_simultaneous_events_are_handled_in_the_documented_order():
    seen = []

    def on_start(self):
        self.ctx.compute()
        if self.ctx.rank == 0:
            self.ctx.send(1, model=False)
        else:
            self.ctx.set_timer(1.0)

    def noting(name):
        return lambda self, *_: (
            seen.append((name, self.ctx.now_s)) if self.ctx.rank == 1 else self.ctx.compute()
        )

    handlers = {
        name: noting(name)
        for name in ("on_message", "on_gradient_done", "on_crash", "on_recovery", "on_timer")
    }
    cluster = d.Cluster(links=d.Links(latency_s=1.0), faults=d.Faults(down=((1, 1.0, 3.0),)))
    trace_of(protocol_of(on_start=on_start, **handlers), cluster, PAIR)
    assert seen == [
        ("on_message", 1),
        ("on_gradient_done", 1),
        ("on_crash", 1),
        ("on_recovery", 3),
        ("on_timer", 3),
    ]


def test_an_outage_restarts_the_gradient_and_drops_messages():
    def on_gradient_done(self):
        self.ctx.send(1 - self.ctx.rank)
        self.ctx.compute()

    cluster = d.Cluster(faults=d.Faults(down=((1, 1.5, 3.25),)))
    trace = trace_of(protocol_of(on_gradient_done=on_gradient_done), cluster, PAIR, 6.0)
    assert times_of(trace, "abandon", 1) == [1.5]
    assert times_of(trace, "gradient_commit", 1) == [1.0, 4.25, 5.25]
    assert times_of(trace, "drop", 1) == [2.0, 3.0]


def test_a_worker_that_was_waiting_does_not_compute_after_an_outage():
    def on_start(self):
        if self.ctx.rank == 0:
            self.ctx.compute()

    trace = trace_of(
        protocol_of(on_start=on_start), d.Cluster(faults=d.Faults(down=((1, 1.0, 2.0),))), PAIR
    )
    assert trace.gradients_of_workers.tolist() == [10, 0]


def test_nothing_is_sent_across_a_partition():
    def on_gradient_done(self):
        self.ctx.send(1 - self.ctx.rank)
        self.ctx.compute()

    cluster = d.Cluster(faults=d.Faults(partitions=((2.0, 4.0, 1),)))
    trace = trace_of(protocol_of(on_gradient_done=on_gradient_done), cluster, PAIR, 5.0)
    assert times_of(trace, "send", 0) == [1.0, 4.0, 5.0]


def test_a_held_message_is_applied_later():
    def on_start(self):
        self.inbox = []
        self.ctx.send(1 - self.ctx.rank)
        self.ctx.compute()

    def on_message(self, message):
        self.ctx.hold(message)
        self.inbox.append(message)

    def on_gradient_done(self):
        while self.inbox:
            self.ctx.apply(self.inbox.pop())
        self.ctx.compute()

    protocol = protocol_of(
        on_start=on_start, on_message=on_message, on_gradient_done=on_gradient_done
    )
    assert times_of(trace_of(protocol, d.Cluster(links=SLOW_LINKS), PAIR), "receive", 0) == [1.0]


def test_push_sum_gets_a_discarded_message_back():
    def on_start(self):
        self.ctx.compute()
        if self.ctx.rank == 0:
            self.ctx.send(1)

    protocol = protocol_of(
        on_start=on_start, on_message=lambda self, message: self.ctx.discard(message)
    )
    trace = trace_of(protocol, d.Cluster(links=SLOW_LINKS), PAIR, returns_lost=True)
    assert (times_of(trace, "receive", 0), trace.counts["drop"]) == ([0.75], 0)


def test_a_tag_is_copied_and_numpy_scalars_become_plain():
    received = []

    def on_start(self):
        tag = {"seen": [np.int64(3)]}
        self.ctx.send(1 - self.ctx.rank, tag, model=False)
        tag["seen"].append(4)
        self.ctx.compute()

    trace_of(
        protocol_of(
            on_start=on_start, on_message=lambda self, message: received.append(message.tag)
        ),
        graph=PAIR,
    )
    assert repr(received) == "[{'seen': [3]}, {'seen': [3]}]"


def test_random_streams_depend_on_the_seed_and_the_rank_only():
    def draws(seed, graph):
        found = {}

        def on_start(self):
            found[self.ctx.rank] = self.ctx.random.random()
            self.ctx.compute()

        trace_of(protocol_of(on_start=on_start), graph=graph, seed=seed)
        return found

    assert len({*draws(0, RING).values(), *draws(1, RING).values()}) == 8
    assert draws(0, PAIR).items() <= draws(0, RING).items()


@pytest.mark.slow
def test_a_worker_may_send_any_number_of_messages_at_once():
    def on_start(self):
        for _ in range(5000):
            self.ctx.send(self.ctx.neighbors[0])
        self.ctx.compute()

    assert trace_of(protocol_of(on_start=on_start)).counts["receive"] == 4 * 5000


@pytest.mark.slow
def test_retries_keep_a_protocol_going_under_all_faults_and_the_model_learns():
    faults = d.Faults(loss=0.2, crash_every_s=20.0, down_s=2.0, partitions=((10.0, 20.0, 2),))
    cluster = d.Cluster(LogNormal(1.0, 0.3), d.Links(latency_s=0.1), faults)
    objective = problem.quadratic(n=4, d=3, heterogeneity=1.0)
    alone, result = (
        d.simulate(objective, RING, d.Gossip(SGD), protocol, cluster=cluster, stop=200.0)
        for protocol in (protocol_of(), Pull())
    )
    assert all(max(times_of(result.trace, "receive", worker)) > 180 for worker in range(4))
    assert (
        result.metrics["consensus_distance"][0, -1]
        < 0.1 * alone.metrics["consensus_distance"][0, -1]
    )


@pytest.mark.slow
def test_a_stream_has_the_events_of_the_timeline():
    cluster = d.Cluster(LogNormal(1.0, 0.3), d.Links(latency_s=0.1), d.Faults(loss=0.2))
    environment = Pull().environment(RING, Requirements(patterns=("push",)), cluster)
    pieces = list(Pull().stream(environment, d.StopAtTime(100.0), 3).pieces(50))
    assert len(pieces) > 10
    np.testing.assert_array_equal(
        np.concatenate([piece.operands for piece in pieces]),
        Pull().timeline(environment, d.StopAtTime(100.0), 3).operands,
    )


@pytest.mark.xslow
def test_the_memory_of_a_stream_does_not_grow_with_its_length():
    cluster = d.Cluster(LogNormal(1.0, 0.3), d.Links(latency_s=0.1), d.Faults(loss=0.2))
    environment = Pull().environment(PAIR, Requirements(patterns=("push",)), cluster)

    def peak_bytes(stop_s):
        tracemalloc.start()
        for _ in Pull().stream(environment, d.StopAtTime(stop_s), 3).pieces(500):
            pass
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return peak

    peak_bytes(1.0)  # This run loads what is compiled.
    # The longer run has over 30,000 more events, so keeping 24 bytes of each would fail. The bound
    # is absolute because the interpreter itself occasionally allocates 100 kB, which is half
    # of the whole peak.
    assert peak_bytes(10_000.0) < peak_bytes(1000.0) + 500_000


# -- mistakes --------------------------------------------------------------------------------------


def apply_twice(self, message):
    self.ctx.apply(message)
    self.ctx.apply(message)


def greet(self, **options):
    self.ctx.compute()
    self.ctx.send(self.ctx.neighbors[0], **options)


@pytest.mark.parametrize(
    ("handlers", "expected"),
    [
        (
            {"on_gradient_done": lambda self: 1 / (self.ctx.rank - 2)},
            r"worker 2 .* 1 s.*<lambda>.*ZeroDivisionError",
        ),
        (
            {"on_gradient_done": lambda self: self.ctx.send(2)},
            r"worker 0 .* 1 s .*\b2\b.*1, 3",
        ),
        ({"on_start": lambda self: self.ctx.send([1])}, r"worker 0 .* 0 s .*\[1\]"),
        ({"on_start": lambda self: self.ctx.send(-1)}, "-1.*1, 3"),
        ({"on_start": lambda self: greet(self, tag=np.zeros(2))}, "ndarray"),
        ({"on_start": lambda self: self.ctx.set_timer(-1.0)}, r"-1\.0"),
        ({"on_start": lambda self: self.ctx.set_timer(float("nan"))}, r"\bnan\b"),
        ({"on_start": lambda self: self.ctx.set_timer(2.0)}, r"worker 0 .* 2 s.*on_timer"),
        (
            {"on_start": greet, "on_message": lambda self, message: None},
            r"worker 1 .* 0.75 s.*ctx\.discard",
        ),
        ({"on_start": greet, "on_message": lambda self: None}, r"worker 1 .* 0.75 s.*TypeError"),
        ({"on_start": greet, "on_message": apply_twice}, r"worker 1 .* 0.75 s.*apply"),
        (
            {"on_start": lambda self: greet(self, model=False), "on_message": apply_twice},
            "model=False",
        ),
        ({"on_crash": greet}, r"worker 3 .* 5 s .*on_recovery"),
        ({"__init__": lambda self, ctx: None}, r"super\(\).__init__\(ctx\)"),
    ],
)
def test_a_mistake_names_the_node_and_the_time(handlers, expected):
    cluster = d.Cluster(links=SLOW_LINKS, faults=d.Faults(down=((3, 5.0, 6.0),)))
    with pytest.raises(d.ProtocolError, match=expected) as caught:
        trace_of(protocol_of(**handlers), cluster)
    assert re.match(r"Custom: worker \d\b.* [\d.]+ s\b", str(caught.value))


def test_the_debugger_stops_in_the_handler():
    def on_gradient_done(self):
        raise KeyError(self.ctx.rank)

    with pytest.raises(d.ProtocolError) as caught:
        trace_of(protocol_of(on_gradient_done=on_gradient_done))
    debugger = pdb.Pdb(
        stdin=StringIO("p 'rank', self.ctx.rank, self.ctx.now_s\nq\n"),
        stdout=(shown := StringIO()),
        readrc=False,
    )
    debugger.reset()
    debugger.interaction(None, caught.tb)
    assert "('rank', 0, 1.0)" in shown.getvalue()


def waits_like_simpy(self):
    yield


@pytest.mark.parametrize(
    ("define", "expected"),
    [
        (lambda: protocol_of(on_receive=greet), "on_receive.*on_message"),
        (lambda: protocol_of(onGradientDone=greet), "onGradientDone"),
        (lambda: protocol_of(on_start=waits_like_simpy), "on_start.*yield"),
        (
            lambda: type("Custom", (d.NodeProtocol,), {"on_start": greet}),
            "on_start.*Worker",
        ),
    ],
)
def test_a_handler_that_would_never_run_is_rejected(define, expected):
    with pytest.raises(d.ProtocolError, match=expected):
        define()


def test_randomness_that_does_not_come_from_the_seed_is_detected_in_a_stream():
    shared = np.random.default_rng(0)

    def on_gradient_done(self):
        self.ctx.send(shared.choice(self.ctx.neighbors))
        self.ctx.compute()

    protocol = protocol_of(on_gradient_done=on_gradient_done)
    source = protocol.stream(protocol.environment(RING, Requirements()), d.StopAtTime(20.0), 0)
    list(source.pieces(50))
    with raises_with(d.ProtocolError, "ctx.random"):
        list(source.pieces(50))


def test_a_new_default_without_the_decorator_is_rejected():
    class Impatient(Pull):
        timeout_s: float = 0.5

    with raises_with(d.ProtocolError, "timeout_s"):
        trace_of(Impatient())


@pytest.mark.slow
def test_step_sizes_that_depend_on_undeclared_rates_are_warned_of():
    def prepared(algorithm):
        return prepare(problem.quadratic(n=4, d=2), RING, algorithm, Pull(), stop=2.0)

    with warns_with(UserWarning, "Pull", "alpha_tilde"):
        prepared(d.A2CiD2(SGD))
    prepared(d.A2CiD2(SGD, eta=0.1, alpha_tilde=0.5))


@pytest.mark.slow
def test_a_mutable_protocol_serves_several_algorithms_of_a_spec(monkeypatch, tmp_path):
    @dataclasses.dataclass
    class Mutable(d.NodeProtocol):
        Worker = d.Node

    monkeypatch.setitem(d.protocol.PROTOCOLS, "mutable", Mutable)
    spec = {
        "name": "mutable",
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "d": 2},
        "protocol": {"kind": "mutable"},
        "stop": {"kind": "time", "time_s": 3.0},
        "algorithm": [{"kind": kind, "optimizer": SGD} for kind in ("gossip", "adpsgd")],
    }
    runs = d.run(spec, out=tmp_path / "run")
    assert [runs[name].metrics["gradients"][0, -1] for name in ("gossip", "adpsgd")] == [12, 12]


def test_a_protocol_without_workers_is_rejected():
    with pytest.raises(d.ProtocolError, match=r"class Worker\(decentral.Node\)"):
        trace_of(d.NodeProtocol())


@pytest.mark.parametrize("faults", [d.Faults(), d.Faults(down=((1, 3.0, 4.0),), on_return="reset")])
def test_a_deadlock_is_reported_with_its_time_despite_outages_and_canceled_timers(faults):
    protocol = protocol_of(on_gradient_done=lambda self: self.ctx.set_timer(100.0).cancel())
    with raises_with(d.RunFailed, "1 s", "ctx.compute"):
        trace_of(protocol, d.Cluster(faults=faults))


def test_a_long_standstill_is_warned_of_if_a_recovery_might_still_end_it():
    cluster = d.Cluster(faults=d.Faults(down=((1, 9.0, 11.0),)))
    with warns_with(UserWarning, "1 s", "ctx.compute"):
        trace_of(protocol_of(on_gradient_done=lambda self: None), cluster)


@pytest.mark.slow
@pytest.mark.parametrize(("latency_s", "expected"), [(0.0, r" 0 s\b"), (0.1, r"\d\d,\d{3}")])
def test_flooding_is_stopped_before_it_exhausts_memory(latency_s, expected, monkeypatch):
    def flood(self, *_):
        for neighbor in self.ctx.neighbors:
            self.ctx.send(neighbor, model=False)

    monkeypatch.setattr(event_loop, "_STEPS_PER_INSTANT", 1000 if latency_s == 0 else 10**9)
    monkeypatch.setattr(event_loop, "_MOST_PENDING", 50_000)
    with pytest.raises(d.ProtocolError, match=expected):
        trace_of(
            protocol_of(on_start=flood, on_message=flood),
            d.Cluster(links=d.Links(latency_s=latency_s)),
        )


@pytest.mark.slow
def test_an_endless_loop_at_one_instant_is_reported():
    def on_message(self, message):
        self.ctx.send(message.sender, model=False)

    with raises_with(d.ProtocolError, "Custom", "0 s"):
        trace_of(protocol_of(on_start=lambda self: greet(self, model=False), on_message=on_message))
